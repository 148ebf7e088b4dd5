//! The builder of the router.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use distribute::{Effect, Node};
use futures_util::{FutureExt, Stream, StreamExt};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::endpoint::{Action, Endpoint, Handler, Shared};
use crate::failure::{Code, Failure, Rejection, json_response};
use crate::openapi::{self, Output, Signature};
use crate::request::decode;
use crate::slots::{Slots, semaphore};
use crate::stop::Stop;

const DOCUMENT: &str = "openapi.json";

/// Keeps the sum of a time and the timeout from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// Builder of an axum router whose routes are typed handlers. `U` is the type of an authenticated user.
///
/// Each route is `POST /NAME` with a JSON body; an empty one counts as `null`. Each request runs a clone of its handler, with the user and the decoded body.
/// A valid header `traceparent` continues its trace.
///
/// # Cancel safety
/// A handler is dropped at the [timeout](Self::timeout), and when its client disconnects. Let it make one change, as its last
/// step. The effect of its failure is then also the effect of the request.
///
/// # Panics
/// Adding a route panics if its name is taken or invalid. A name starts with an ASCII letter, and continues with letters,
/// digits, `_`, `-`, `.` and `/`.
#[must_use = "a bridge does nothing until its router is served"]
pub struct Bridge<U> {
    shared: Shared<U>,
    routes: Vec<(Signature, Action<U>)>,
}

impl<U: Clone + PartialEq + Send + 'static> Bridge<U> {
    /// Creates a bridge without routes. It keeps the node running, and ends its streams when the node drains.
    ///
    /// `authenticate` gets the head of each request, before the body is read. For an open stream, it runs again every 60 s with
    /// the same head. The stream ends if it then fails, or returns an unequal user.
    pub fn new<A, F>(node: &Node, authenticate: A) -> Self
    where
        A: FnOnce(Parts) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<U, Failure>> + Send + 'static,
    {
        let shared = Shared {
            authenticate: Box::new(move |head| {
                let authenticate = authenticate.clone();
                async move { authenticate(head).await }.boxed()
            }),
            max_body_size: 1 << 20,
            timeout: Duration::from_secs(30),
            slots: Slots::new(1024),
            drain: Stop::at_drain(node),
            _node: node.clone(),
        };
        Self { shared, routes: Vec::new() }
    }

    /// Sets the maximum size of a request's body, in bytes. The default is 1 MiB.
    pub fn max_body_size(mut self, size: usize) -> Self {
        self.shared.max_body_size = size;
        self
    }

    /// Sets the time from the head of a request to the start of its response. The default is 30 s, and the maximum one year.
    /// The calls of a handler keep their own timeouts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.shared.timeout = timeout.min(MAX_TIMEOUT);
        self
    }

    /// Sets the maximum number of open streams of all routes and users. Further ones get status 503. The default is 1,024.
    pub fn max_streams(mut self, streams: usize) -> Self {
        self.shared.slots.all = semaphore(streams);
        self
    }

    /// Sets the maximum number of open streams of equal users. By default, one user can have all streams, because it may stand
    /// for many clients.
    pub fn max_streams_per_user(mut self, streams: usize) -> Self {
        self.shared.slots.max_per_user = Some(streams);
        self
    }

    /// Adds a route that responds with the value of its handler.
    #[track_caller]
    pub fn call<H, R, F, T>(self, name: &str, handler: H) -> Self
    where
        H: FnOnce(U, R) -> F + Clone + Send + Sync + 'static,
        R: DeserializeOwned + JsonSchema,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: Serialize + JsonSchema + 'static,
    {
        let output = Output::Value(SchemaGenerator::subschema_for::<T>);
        let handler = erase(handler, |value| respond(StatusCode::OK, &value));
        self.add(Signature::new::<R>(name, output), Action::Call(handler))
    }

    /// Adds a route whose value is a `Result`, such as that of a method with an error type of its own.
    ///
    /// `Ok` is the response. `Err` becomes the field `error` of a failure with status 422. Its effect is `Done`, because the
    /// method has run.
    #[track_caller]
    pub fn try_call<H, R, F, T, E>(self, name: &str, handler: H) -> Self
    where
        H: FnOnce(U, R) -> F + Clone + Send + Sync + 'static,
        R: DeserializeOwned + JsonSchema,
        F: Future<Output = Result<Result<T, E>, Failure>> + Send + 'static,
        T: Serialize + JsonSchema + 'static,
        E: Serialize + JsonSchema + 'static,
    {
        let output = Output::Result {
            value: SchemaGenerator::subschema_for::<T>,
            rejection: SchemaGenerator::subschema_for::<Rejection<E>>,
        };
        let handler = erase(handler, |result| match result {
            Ok(value) => respond(StatusCode::OK, &value),
            Err(error) => respond(Code::Rejected.status(), &Rejection::new(error)),
        });
        self.add(Signature::new::<R>(name, output), Action::Call(handler))
    }

    /// Adds a route that responds with the stream of its handler, as server-sent events.
    ///
    /// Each value is an event `item`, and a comment follows each 15 s of silence. The last event is `end`, or `failure` with the
    /// effect `Unknown`. A response without either has also failed.
    ///
    /// The stream is dropped at its first error, when its client disconnects or takes no event for 30 s, when its
    /// [credentials](Self::new) end, when the node drains, and when [`serve`](crate::serve) stops.
    #[track_caller]
    pub fn events<H, R, F, S, T, E>(self, name: &str, handler: H) -> Self
    where
        H: FnOnce(U, R) -> F + Clone + Send + Sync + 'static,
        R: DeserializeOwned + JsonSchema,
        F: Future<Output = Result<S, Failure>> + Send + 'static,
        S: Stream<Item = Result<T, E>> + Send + 'static,
        T: Serialize + JsonSchema,
        E: Into<Failure>,
    {
        let output = Output::Events(SchemaGenerator::subschema_for::<T>);
        let handler = erase(handler, |items| Ok(items.map(|item| encode(&item.map_err(Into::into)?)).boxed()));
        self.add(Signature::new::<R>(name, output), Action::Events(handler))
    }

    #[track_caller]
    fn add(mut self, signature: Signature, action: Action<U>) -> Self {
        let name = &signature.name;
        assert!(is_valid_name(name), "invalid name of a route: {name:?}; expected one like \"rooms/post\"");
        let is_taken = name == DOCUMENT || self.routes.iter().any(|(other, _)| other.name == *name);
        assert!(!is_taken, "the bridge already has a route {name:?}");
        self.routes.push((signature, action));
        self
    }

    /// Returns the description of the routes in OpenAPI 3.1.
    ///
    /// serde can read a type differently than it writes it. So the schema of `Order` is named `OrderInput` in requests. Types with
    /// equal names are numbered; name a generic one with `#[schemars(rename = "PageOf{T}")]`.
    pub fn openapi(&self) -> serde_json::Value {
        openapi::describe(self.routes.iter().map(|(signature, _)| signature))
    }

    /// Returns the router. Beside the routes it has only `GET /openapi.json`, which also needs authentication.
    pub fn router(self) -> Router {
        let document = (DOCUMENT.to_owned(), Action::Document(self.openapi()));
        let routes = self.routes.into_iter().map(|(signature, action)| (signature.name, action));
        let shared = Arc::new(self.shared);
        let mut router = Router::new();
        for (name, action) in routes.chain([document]) {
            let path = format!("/{name}");
            let method = if name == DOCUMENT { MethodFilter::GET } else { MethodFilter::POST };
            let endpoint = Arc::new(Endpoint { name: name.into(), action, shared: shared.clone() });
            let handler = async move |request: Request| endpoint.respond(request).await;
            // The endpoint rejects other methods itself, with a message.
            router = router.route(&path, on(method, handler.clone()).fallback(handler));
        }
        router
    }
}

impl<U> fmt::Debug for Bridge<U> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let routes: Vec<_> = self.routes.iter().map(|(signature, _)| &signature.name).collect();
        f.debug_struct("Bridge").field("routes", &routes).finish_non_exhaustive()
    }
}

fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-./".contains(c);
    name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.chars().all(is_allowed)
}

/// Puts a handler between the decoding of its request and the encoding of its value.
fn erase<U, H, R, F, T, O>(handler: H, finish: fn(T) -> Result<O, Failure>) -> Handler<U, O>
where
    H: FnOnce(U, R) -> F + Clone + Send + Sync + 'static,
    R: DeserializeOwned,
    F: Future<Output = Result<T, Failure>> + Send + 'static,
    T: 'static,
    O: 'static,
{
    Box::new(move |user, body| {
        let work = decode(&body).map(|request| handler.clone()(user, request));
        async move { finish(work?.await?) }.boxed()
    })
}

fn encode(value: &impl Serialize) -> Result<String, Failure> {
    let json = serde_json::to_string(value);
    json.map_err(|error| {
        Failure::other(format!("cannot write the response as JSON: {error}")).with_effect(Effect::Done)
    })
}

fn respond(status: StatusCode, value: &impl Serialize) -> Result<Response, Failure> {
    Ok(json_response(status, encode(value)?))
}
