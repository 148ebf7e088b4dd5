//! The error of all handlers, and its JSON.

use std::error::Error;
use std::fmt;
use std::panic::AssertUnwindSafe;

use axum::http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use distribute::__companion::explain;
use distribute::Effect;
use distribute::trace::TraceId;
use futures_util::FutureExt;
use schemars::JsonSchema;
use serde::Serialize;

use crate::JSON;
use crate::warnings::{WarningLimit, warn_limited};

/// Characters that are kept of each end of an error of serde, which can quote the whole request.
const KEPT_CHARACTERS: usize = 300;

/// A request has failed. The client receives a status, and the JSON object `{code, message, effect}`.
///
/// The [effect](Effect) is `not_done`, `unknown` or `done`. **A client must decide by the effect whether it can repeat
/// a request, and never by the status**, because a proxy also sends statuses such as 503. If a response has no such
/// body, its effect is unknown.
///
/// **A browser may send a request twice**, if its connection breaks before the response. The page learns only the result
/// and the effect of the second one. So give each change an id, by which its handler recognizes a repetition.
///
/// The constructors send their message as it is, and have the effect `NotDone` unless they state another. Plain axum
/// handlers can also return a `Failure`.
///
/// # Errors of the cluster
///
/// `?` converts the errors of `distribute`, entities and feeds, and keeps their effect. Their texts name nodes, keys
/// and files, so the client receives only a fixed message with a trace id. The log has that id and the cause, in the
/// warning `request failed` of the target `distribute::http`. An error that only describes a mistake in the request,
/// with status 400 or 413, is sent as it is.
///
/// Each route logs at most ten of these warnings in a minute, and further failures at the level debug. The field `omitted` of
/// its next warning counts them.
///
/// # Statuses and codes
///
/// | status | `code` | cause |
/// |---|---|---|
/// | 400 | `invalid` | The JSON, a key or a pattern is invalid, or a value breaks a [rule](crate::Bridge#rules) of its schema. Also [`Failure::invalid`]. |
/// | 401 | `unauthenticated` | [`Failure::unauthenticated`] |
/// | 403 | `denied` | [`Failure::denied`] |
/// | 404 | `not_found` | [`Failure::not_found`], or an unknown route of [`serve`](crate::serve). |
/// | 405 | `wrong_method` | The method is not `POST`, or not `GET` for the OpenAPI document. |
/// | 408 | `too_slow` | The body has not arrived within the [timeout](crate::Bridge::timeout). |
/// | 409 | `conflict` | [`Failure::conflict`] |
/// | 413 | `too_large` | The body exceeds a [limit of the bridge](crate::Bridge::max_body_size), or a message or an entity's state one of the cluster. |
/// | 415 | `not_json` | The request lacks `Content-Type: application/json`, or its body is compressed. |
/// | 422 | `rejected` | The `Err` of a [`try_call`](crate::Bridge::try_call), which is in the field `error`. |
/// | 429 | `too_many_requests` | [`Failure::too_many_requests`] |
/// | 502 | `failed` | Any other error of the cluster, a panic, or [`Failure::other`]. |
/// | 503 | `unavailable` | Nothing was done, and a later attempt may succeed. For example, a queue is full. |
/// | 504 | `timeout` | There was no response in time. |
#[derive(Debug)]
pub struct Failure {
    code: Code,
    message: String,
    effect: Effect,
    cause: Option<Box<dyn Error + Send + Sync>>,
}

/// The route of a bridge, as the log of failures needs it.
pub(crate) struct Route {
    pub(crate) name: String,
    pub(crate) warnings: WarningLimit,
}

/// The kind of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "FailureCode")]
pub(crate) enum Code {
    Invalid,
    Unauthenticated,
    Denied,
    NotFound,
    WrongMethod,
    TooSlow,
    TooLarge,
    NotJson,
    Rejected,
    Failed,
    Unavailable,
    Timeout,
    Conflict,
    TooManyRequests,
}

impl Code {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::Invalid => StatusCode::BAD_REQUEST,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Denied => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::WrongMethod => StatusCode::METHOD_NOT_ALLOWED,
            Self::TooSlow => StatusCode::REQUEST_TIMEOUT,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::NotJson => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::Rejected => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Failed => StatusCode::BAD_GATEWAY,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Self::Conflict => StatusCode::CONFLICT,
            Self::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
        }
    }
}

/// Whether the failed operation took effect. Only `not_done` is always safe to repeat.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum FailureEffect {
    NotDone,
    Unknown,
    Done,
}

/// A request has failed.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Failure")]
pub(crate) struct FailureBody {
    code: Code,
    message: String,
    effect: FailureEffect,
}

/// The operation has run, and has returned an error of the application.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "FailureWith{E}")]
pub(crate) struct Rejection<E> {
    #[serde(flatten)]
    failure: FailureBody,
    error: E,
}

impl<E> Rejection<E> {
    pub(crate) fn new(error: E) -> Self {
        let message = "the operation has returned an error; see the field `error`".to_owned();
        Self { failure: FailureBody { code: Code::Rejected, message, effect: FailureEffect::Done }, error }
    }
}

impl Failure {
    /// Status 400: the request has an invalid value.
    pub fn invalid(message: impl fmt::Display) -> Self {
        Self::new(Code::Invalid, message)
    }

    /// Status 401: the request has no valid credentials.
    pub fn unauthenticated(message: impl fmt::Display) -> Self {
        Self::new(Code::Unauthenticated, message)
    }

    /// Status 403: the user lacks a permission.
    pub fn denied(message: impl fmt::Display) -> Self {
        Self::new(Code::Denied, message)
    }

    /// Status 404: the subject of the request does not exist.
    pub fn not_found(message: impl fmt::Display) -> Self {
        Self::new(Code::NotFound, message)
    }

    /// Status 409: the request contradicts the present state, for example because a name is taken.
    pub fn conflict(message: impl fmt::Display) -> Self {
        Self::new(Code::Conflict, message)
    }

    /// Status 429: the user has exceeded a limit, and should try again later.
    pub fn too_many_requests(message: impl fmt::Display) -> Self {
        Self::new(Code::TooManyRequests, message)
    }

    /// Status 503: the same request may succeed later.
    pub fn unavailable(message: impl fmt::Display) -> Self {
        Self::new(Code::Unavailable, message)
    }

    /// Status 502 with the effect `Unknown`, for any other error or text. It is logged, and not sent.
    pub fn other(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::new(Code::Failed, "the operation has failed").with_effect(Effect::Unknown).with_cause(cause)
    }

    /// Replaces the effect, for a handler that has made a change before it fails. Status 503 needs `NotDone`, and otherwise
    /// becomes 502.
    #[must_use]
    pub fn with_effect(mut self, effect: Effect) -> Self {
        if self.code == Code::Unavailable && effect != Effect::NotDone {
            self.code = Code::Failed;
        }
        self.effect = effect;
        self
    }

    pub(crate) fn new(code: Code, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string(), effect: Effect::NotDone, cause: None }
    }

    pub(crate) fn timeout() -> Self {
        Self::new(Code::Timeout, "no response in time").with_effect(Effect::Unknown)
    }

    pub(crate) fn shutdown() -> Self {
        Self::unavailable("the server is shutting down")
    }

    pub(crate) fn cut(effect: Effect) -> Self {
        Self::shutdown().with_effect(effect).with_cause("the request has exceeded the stop timeout of the server")
    }

    pub(crate) fn with_cause(mut self, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.cause = Some(cause.into());
        self
    }

    /// Returns whether this is an error of the cluster without any effect.
    pub(crate) fn is_refusal(&self) -> bool {
        self.effect == Effect::NotDone && self.cause.is_some()
    }

    /// Logs the cause, and returns the JSON for the client.
    pub(crate) fn report(self, route: Option<&Route>) -> String {
        let mut message = self.message;
        if let Some(cause) = self.cause {
            let trace_id = TraceId::current().unwrap_or_else(TraceId::generate);
            let admitted = route.map_or_else(WarningLimit::admit_on_thread, |route| route.warnings.admit());
            let route = route.map(|route| route.name.as_str());
            warn_limited!(admitted, route, %trace_id, error = explain(&*cause), "request failed");
            message = format!("{message}; trace id {trace_id}");
        }
        let effect = match self.effect {
            Effect::NotDone => FailureEffect::NotDone,
            Effect::Done => FailureEffect::Done,
            _ => FailureEffect::Unknown,
        };
        serde_json::to_string(&FailureBody { code: self.code, message, effect }).expect("all fields are texts")
    }

    pub(crate) fn respond(self, route: Option<&Route>) -> Response {
        let mut response = json_response(self.code.status(), self.report(route));
        if response.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        self.respond(None)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for Failure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(self.cause.as_deref()?)
    }
}

/// Returns the failure for a request, with a cause of limited length.
pub(crate) fn invalid(subject: &str, cause: &str) -> Failure {
    let mut offsets = cause.char_indices().map(|(offset, _)| offset);
    match (offsets.nth(KEPT_CHARACTERS), offsets.nth_back(KEPT_CHARACTERS)) {
        (Some(from), Some(to)) => Failure::invalid(format!("invalid {subject}: {}...{}", &cause[..from], &cause[to..])),
        _ => Failure::invalid(format!("invalid {subject}: {cause}")),
    }
}

pub(crate) fn json_response(status: StatusCode, json: String) -> Response {
    let mut response = Response::new(json.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    response
}

/// Runs code of the user.
pub(crate) async fn catch_panic<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let result = AssertUnwindSafe(work).catch_unwind().await;
    result.unwrap_or_else(|_| Err(Failure::other("the handler or `authenticate` has panicked")))
}
