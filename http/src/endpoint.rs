//! The steps from a request to its response.

use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{NestedPath, Request};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use distribute::{Effect, Node};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use crate::failure::{Code, Failure, Route, catch_panic, json_response};
use crate::request::{check_head, discard, read_body};
use crate::slots::Slots;
use crate::stop::{ServerStop, Stop, until};
use crate::stream::{EventStream, Items, in_trace};

/// Time between two checks of the credentials of a stream.
const AUTHENTICATION_INTERVAL: Duration = Duration::from_secs(60);

type Work<T> = BoxFuture<'static, Result<T, Failure>>;
pub(crate) type Authenticate<U> = Box<dyn Fn(Parts) -> Work<U> + Send + Sync>;

/// Takes the user and the body.
pub(crate) type Handler<U, T> = Box<dyn Fn(U, Vec<u8>) -> Work<T> + Send + Sync>;

pub(crate) enum Action<U> {
    Call(Handler<U, Response>),
    Events(Handler<U, Items>),
    Document(Value),
}

/// The state that all routes of a bridge share.
pub(crate) struct Shared<U> {
    pub(crate) authenticate: Authenticate<U>,
    pub(crate) max_body_size: usize,
    pub(crate) timeout: Duration,
    pub(crate) slots: Slots<U>,
    pub(crate) drain: Stop,
    pub(crate) _node: Node,
}

pub(crate) struct Endpoint<U> {
    pub(crate) route: Arc<Route>,
    pub(crate) action: Action<U>,
    pub(crate) shared: Arc<Shared<U>>,
}

impl<U: Clone + PartialEq + Send + 'static> Endpoint<U> {
    pub(crate) async fn respond(&self, request: Request) -> Response {
        let trace = request.headers().get("traceparent").and_then(|value| value.to_str().ok()?.parse().ok());
        let work = async {
            let result = catch_panic(self.run(request)).await;
            result.unwrap_or_else(|failure| failure.respond(Some(&self.route)))
        };
        in_trace(trace, work).await
    }

    async fn run(&self, request: Request) -> Result<Response, Failure> {
        let shared = &self.shared;
        let deadline = Instant::now() + shared.timeout;
        let (head, body) = request.into_parts();
        // Only `serve` adds this extension.
        let server = head.extensions.get::<ServerStop>().cloned();
        let server = server.as_ref();
        match &self.action {
            Action::Call(handler) => {
                let (user, body) = until_cut(server, Effect::NotDone, shared.accept(head, body, deadline)).await?;
                until_cut(server, Effect::Unknown, within(deadline, handler(user, body))).await
            }
            Action::Events(handler) => {
                let (user, body) =
                    until_cut(server, Effect::NotDone, shared.accept(head.clone(), body, deadline)).await?;
                let stops = [&shared.drain, server.map_or(&shared.drain, |server| &server.signal)].map(Stop::clone);
                if stops.iter().any(Stop::is_set) {
                    return Err(Failure::shutdown());
                }
                let slot = shared.slots.take(&user)?;
                let start = within(deadline, handler(user.clone(), body));
                let items = until(stops.clone(), start).await??;
                let interruption = until(stops, shared.clone().revocation(head, user)).unwrap_or_else(identity).boxed();
                Ok(EventStream { route: self.route.clone(), items, interruption, slot }.start())
            }
            Action::Document(document) => {
                shared.authenticate(head.clone(), deadline).await?;
                document_response(&head, document.clone())
            }
        }
    }
}

impl<U: PartialEq> Shared<U> {
    /// Returns the user and the body. Without valid credentials, a client gets no other failure.
    async fn accept(&self, head: Parts, body: Body, deadline: Instant) -> Result<(U, Vec<u8>), Failure> {
        let checked = check_head(&head, &body);
        match (self.authenticate(head, deadline).await, checked) {
            (Ok(user), Ok(())) => Ok((user, read_body(body, self.max_body_size, deadline).await?)),
            (Err(failure), _) | (_, Err(failure)) => {
                discard(body.into_data_stream());
                Err(failure)
            }
        }
    }

    async fn authenticate(&self, head: Parts, deadline: Instant) -> Result<U, Failure> {
        let result = within(deadline, catch_panic((self.authenticate)(head))).await;
        result.map_err(|failure| failure.with_effect(Effect::NotDone))
    }

    /// Waits until the credentials of a stream have ended.
    async fn revocation(self: Arc<Self>, head: Parts, user: U) -> Failure {
        loop {
            sleep(AUTHENTICATION_INTERVAL).await;
            match self.authenticate(head.clone(), Instant::now() + self.timeout).await {
                Ok(present) if present == user => {}
                Ok(_) => return Failure::unauthenticated("the user has changed"),
                Err(failure) => return failure,
            }
        }
    }
}

/// The server would cut the request at the same time, but without its effect and outside of the router's layers.
async fn until_cut<T>(
    server: Option<&ServerStop>,
    effect: Effect,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let Some(server) = server else { return work.await };
    server.before_timeout(work).await.unwrap_or_else(|| Err(Failure::cut(effect)))
}

async fn within<T>(deadline: Instant, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let result = timeout_at(deadline, work).await;
    result.unwrap_or_else(|_| Err(Failure::timeout().with_cause("the request has exceeded `Bridge::timeout`")))
}

fn document_response(head: &Parts, mut document: Value) -> Result<Response, Failure> {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return Err(Failure::new(Code::WrongMethod, "expected the method GET"));
    }
    if let Some(prefix) = head.extensions.get::<NestedPath>() {
        document["servers"] = json!([{ "url": prefix.as_str() }]);
    }
    Ok(json_response(StatusCode::OK, document.to_string()))
}
