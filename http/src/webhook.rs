//! Passes the jobs of a queue to an HTTP server.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, DATE, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, Uri};
use axum::response::Response;
use distribute::error::ParseError;
use distribute::trace::TraceContext;
use distribute_entities::{Job, JobError};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::JSON;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Shorter than that of common servers. A server that closes a connection just as it is reused costs an attempt.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Bytes of a response that its error quotes, and the longest wait for them.
const EXCERPT_SIZE: usize = 200;
const EXCERPT_TIMEOUT: Duration = Duration::from_secs(1);

/// One run of a message, as a webhook receives it.
///
/// Requires the feature `entities`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct JobBody<T> {
    /// The key of the message.
    pub key: String,
    /// 32 hexadecimal digits, which are the same in each run of the message. Use them to ignore repetitions.
    pub id: String,
    /// Is higher for each later message of the key.
    pub position: u64,
    /// Number of this attempt, from 1. A run with the number 1 may also be a repetition.
    pub attempt: u32,
    /// The message.
    pub value: T,
}

impl<T> From<Job<T>> for JobBody<T> {
    fn from(job: Job<T>) -> Self {
        let Job { key, id, position, attempt, value, .. } = job;
        Self { key: key.to_string(), id: id.to_string(), position, attempt, value }
    }
}

/// Returns a handler for [`Consumer::run`](distribute_entities::queue::Consumer::run) that posts each job as a
/// [`JobBody`], with the header `Authorization: Bearer TOKEN`.
///
/// Requires the feature `entities`.
///
/// The queue still provides order, concurrency and retries. The server must check the token. The connection is not
/// encrypted and uses no proxy, so run the server beside the node. For TLS, post a [`JobBody`] with a client of your
/// own.
///
/// # Responses
///
/// **Only status 204 acknowledges the message**, because a login page or a default site returns 200. So the server must
/// also send 204 for a job that it gives up. Status 429 or 503 with `Retry-After` delays the message by 1 second to 1
/// hour, without using an attempt.
///
/// Each other result fails the attempt, including a redirect and no connection within 10 seconds. A long outage of the
/// server thus turns messages into dead letters, unless the consumer has `attempts(None)`.
///
/// A message can run more than once. Two runs overlap if the server continues after the consumer has given up, at its timeout or
/// in a deployment. So let the runs of a key wait for each other, and remember the [id](JobBody::id) of a job when it has ended.
///
/// # Errors
/// [`ParseError`] if the URL does not start with `http://` or has a user, or if the token is empty or not visible
/// ASCII.
pub fn webhook<T: Serialize>(
    url: &str,
    token: &str,
) -> Result<impl Fn(Job<T>) -> Run + Clone + Send + Sync + use<T>, ParseError> {
    let webhook = Arc::new(Webhook::new(url, token)?);
    Ok(move |job: Job<T>| {
        let body = serde_json::to_string(&JobBody::from(job));
        webhook.clone().post(body).boxed()
    })
}

type Run = BoxFuture<'static, Result<(), JobError>>;

struct Webhook {
    url: Uri,
    authorization: HeaderValue,
    client: Client<HttpConnector, String>,
}

impl Webhook {
    fn new(url: &str, token: &str) -> Result<Self, ParseError> {
        let expected = "a URL like http://127.0.0.1:9000/jobs, without TLS and without a user";
        let url = url.parse().ok().filter(is_plain_http).ok_or(ParseError::InvalidFormat { expected })?;
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ParseError::InvalidFormat {
                expected: "a token of visible ASCII, without spaces or a line break",
            });
        }
        let mut authorization = HeaderValue::try_from(format!("Bearer {token}")).expect("the token is ASCII");
        authorization.set_sensitive(true);

        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_nodelay(true);
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT);
        Ok(Self { url, authorization, client: builder.build(connector) })
    }

    async fn post(self: Arc<Self>, body: serde_json::Result<String>) -> Result<(), JobError> {
        let body = body.map_err(|error| JobError::new(format!("cannot write the message as JSON: {error}")))?;
        let mut request =
            Request::post(&self.url).header(CONTENT_TYPE, JSON).header(AUTHORIZATION, &self.authorization);
        if let Some(trace) = TraceContext::current() {
            request = request.header("traceparent", trace.to_string());
        }
        let response = self.client.request(request.body(body)?).await;
        let response =
            response.map_err(|error| JobError::new(format!("webhook has not responded: {}", JobError::new(error))))?;
        if response.status() == StatusCode::NO_CONTENT { Ok(()) } else { Err(to_error(response.map(Body::new)).await) }
    }
}

async fn to_error(response: Response) -> JobError {
    let status = response.status();
    let asks_to_wait = matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    if let Some(seconds) = retry_seconds(response.headers()).filter(|_| asks_to_wait) {
        return JobError::retry_after(Duration::from_secs(seconds.clamp(1, 3600)));
    }
    let mut chunks = response.into_body().into_data_stream();
    let first = timeout(EXCERPT_TIMEOUT, chunks.next()).await;
    let first = first.ok().flatten().and_then(Result::ok).unwrap_or_default();
    let excerpt = String::from_utf8_lossy(&first[..first.len().min(EXCERPT_SIZE)]);
    JobError::new(format!("webhook has responded with {status} instead of 204: {excerpt:?}"))
}

fn retry_seconds(headers: &HeaderMap) -> Option<u64> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(text.parse().unwrap_or(u64::MAX));
    }
    let time = httpdate::parse_http_date(text).ok()?;
    // The clock of the server may differ from ours.
    let now = headers.get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    let delay = time.duration_since(now.unwrap_or_else(SystemTime::now)).unwrap_or_default();
    Some(delay.as_secs() + u64::from(delay.subsec_nanos() > 0))
}

fn is_plain_http(url: &Uri) -> bool {
    let Some(authority) = url.authority() else { return false };
    // The client would replace an invalid port by 80.
    let has_valid_port = authority.port().is_some() || authority.as_str() == authority.host();
    let has_user = authority.as_str().contains('@');
    url.scheme_str() == Some("http") && !authority.host().is_empty() && has_valid_port && !has_user
}
