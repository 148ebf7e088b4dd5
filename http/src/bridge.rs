//! The builder of the router.

use std::any::type_name;
use std::fmt;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use distribute::error::CallError;
use distribute::{Effect, Node};
use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::MAX_TIMEOUT;
use crate::endpoint::{Action, Endpoint, Handler, Shared};
use crate::failure::{Code, Failure, Rejection, Route, json_response};
use crate::openapi::{self, Output, Signature};
use crate::request::decode;
use crate::rules::Rules;
use crate::slots::{Slots, semaphore};
use crate::stop::Stop;
use crate::stream::unless_refused;
use crate::warnings::WarningLimit;

const DOCUMENT: &str = "openapi.json";

/// Builder of an axum router whose routes are typed handlers. `U` is the type of an authenticated user.
///
/// Each route is `POST /NAME` with a JSON body, and an empty body counts as `null`. Each request runs a clone of its
/// handler, with the user and the decoded body. A valid header `traceparent` continues its trace. Only the handlers
/// that you add are exposed.
///
/// A route for `()` or [`Empty`](crate::Empty) accepts `{}`, `[]`, `null` and no body. A request without a body needs no
/// `Content-Type`, unless it may come from a foreign page. NaN and infinite floats arrive as `null`.
///
/// # Rules
///
/// A request gets status 400 if it breaks a range, a length or a pattern of its schema, such as `#[schemars(range(min = 1))]`, or
/// the format of a URL or an IP address. In a pattern, `\w` and `\d` match only ASCII. A rule also applies under each alias of its
/// field. Within a flattened, tagged or untagged type, the alias of a variant must obey the rules of all variants with the same
/// structure. The attribute `required`, and an `enum` or another `format` on a plain text, only describe a request.
///
/// The tag of an enum must be a string. A request with a tagged enum must not have a list in place of an object.
///
/// # Security
///
/// The function `authenticate` of [`new`](Self::new) only identifies the user. Each handler must decide whether that
/// user may make its request.
///
/// - Callees see only the node of the bridge as their caller, so pass the user as an argument.
/// - Build keys and patterns from [`Segment`](crate::Segment)s, so that a user cannot add a wildcard.
/// - If users share a key of a queue, put the user into each message id. Otherwise one user can suppress the message of
///   another.
/// - An exposed bridge can run on a guest, whose credential then limits what it can do. It cannot reach entities from
///   there. A gate allows each guest only 16 calls and 16 streams at once, so give the bridge a gate with a higher
///   `rpc.max_handlers_per_peer`, `rpc.max_streams_per_peer` and `max_rate`.
///
/// # Deployment
///
/// The bridge has no TLS, no CORS, and no limits on the requests or connections of each client. Add them with `tower`
/// or at the ingress. **Use HTTP/2 at the ingress.** With HTTP/1.1, six open streams in the tabs of a browser block
/// each further request to that host.
///
/// The values that a handler publishes to a feed belong to the node of the bridge, and end with it. Two bridges behind
/// a load balancer would keep different latest values for one key. So publish latest values through one node, or keep
/// them in an entity.
///
/// # Cancel safety
/// A handler is dropped at the [timeout](Self::timeout), and when its client disconnects. Let it make one change, as
/// its last step. The effect of its failure is then also the effect of the request. If you need to change a state and
/// send a message, let an entity do both in one call, with `EntityContext::send`.
///
/// # Panics
/// Adding a route panics if its name is taken or invalid. A name starts with an ASCII letter, and continues with
/// letters, digits, `_`, `-`, `.` and `/`. It also panics if the request has a rule that the bridge cannot check, such as `email` or
/// a pattern with lookaround.
#[must_use = "a bridge does nothing until its router is served"]
pub struct Bridge<U> {
    shared: Shared<U>,
    routes: Vec<(Signature, Action<U>)>,
}

impl<U: Clone + PartialEq + Send + 'static> Bridge<U> {
    /// Creates a bridge without routes. It keeps the node running, and ends its streams when the node drains.
    ///
    /// `authenticate` gets the head of each request, before the body is read. [`bearer_token`](crate::bearer_token)
    /// reads a token from it. For a server without a login, listen on 127.0.0.1 and pass
    /// [`localhost`](crate::localhost).
    ///
    /// For an open stream, `authenticate` runs again every 60 seconds with the same head. The stream ends if it then
    /// fails, or returns a different user. The handler does not run again, so put the permissions into the user: a
    /// change of them then ends the stream. Cache the tokens if streams must outlast an outage of your accounts.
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
    ///
    /// A new stream compares its user with each one that has a stream. For thousands of them, add [`hash_users`](Self::hash_users).
    pub fn max_streams_per_user(mut self, streams: usize) -> Self {
        self.shared.slots.max_per_user = Some(streams);
        self
    }

    /// Lets [`max_streams_per_user`](Self::max_streams_per_user) find a user by its hash, in constant time.
    pub fn hash_users(mut self) -> Self
    where
        U: Hash,
    {
        let hasher = RandomState::new();
        self.shared.slots.hash = Box::new(move |user| hasher.hash_one(user));
        self
    }

    /// Adds a route that responds with the value of its handler.
    ///
    /// # Panics
    /// Panics if the value is a `Result`, whose `Err` would get status 200. That needs [`try_call`](Self::try_call).
    #[track_caller]
    pub fn call<H, R, F, T>(self, name: &str, handler: H) -> Self
    where
        H: FnOnce(U, R) -> F + Clone + Send + Sync + 'static,
        R: DeserializeOwned + JsonSchema,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: Serialize + JsonSchema + 'static,
    {
        let is_result = T::schema_id().trim_start_matches("Option<").starts_with("Result<");
        assert!(
            !is_result,
            "the value of the route {name:?} is a `Result`; add it with `try_call`, which gives an `Err` status 422"
        );
        let output = Output::Value(SchemaGenerator::subschema_for::<T>);
        let signature = Signature::new::<R>(name, output);
        let handler = erase(&signature, handler, |value| respond(StatusCode::OK, &value));
        self.add(signature, Action::Call(handler))
    }

    /// Adds a route whose value is a `Result`, such as that of a method with an error type of its own.
    ///
    /// `Ok` is the response. `Err` becomes the field `error` of a failure with status 422 and the code `rejected`. Its
    /// effect is `Done`, because the method has run, although it may have changed nothing.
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
        let signature = Signature::new::<R>(name, output);
        let handler = erase(&signature, handler, |result| match result {
            Ok(value) => respond(StatusCode::OK, &value),
            Err(error) => respond(Code::Rejected.status(), &Rejection::new(error)),
        });
        self.add(signature, Action::Call(handler))
    }

    /// Adds a route that responds with the stream of its handler, as server-sent events.
    ///
    /// The handler can return any stream of results. The module `events` has adapters for live views and feeds, with
    /// the features `entities` and `feeds`. A streaming call fails by default when it has been quiet for 5 seconds, so
    /// give it `idle_timeout(None)` if its responses can be rare.
    ///
    /// | event | data |
    /// |---|---|
    /// | `item` | One value of the stream, as JSON. |
    /// | `end` | `null`. The stream is complete, and this is its last event. |
    /// | `failure` | The JSON of a [`Failure`]. This is the last event too. |
    ///
    /// A response that ends without `end` or `failure` has also failed. A quiet stream has a comment every 15 seconds,
    /// so that clients and proxies see that it is alive.
    ///
    /// The data is ASCII, with escapes for other characters. If the stream is that of a call, the response waits up to 250 ms for its
    /// first value. A callee that refuses the call in that time causes a status, and later a `failure` event.
    ///
    /// The effect in a `failure` event is always `unknown`, because the handler has run. A stream that only reads can
    /// simply start again, but it misses the values in between. A receiver that needs each message should use a queue.
    ///
    /// The stream is dropped at its first error, when its client disconnects or takes no event for 30 seconds, when its
    /// [credentials](Self::new) end, when the node drains, and when [`serve`](crate::serve) stops.
    ///
    /// A streaming call fails after 5 s without a response, unless you turn that limit off:
    ///
    /// ```
    /// use distribute::rpc::{StreamResult, StreamSender};
    /// use distribute_http::{Bridge, Empty, Segment};
    ///
    /// #[distribute::service]
    /// trait Bank {
    ///     async fn follow(&self, account: String, balances: StreamSender<u32>) -> StreamResult;
    /// }
    ///
    /// fn add_route(bridge: Bridge<Segment>, bank: BankClient) -> Bridge<Segment> {
    ///     bridge.events("balance", async move |user, _: Empty| Ok(bank.follow(user.to_string()).idle_timeout(None).await?))
    /// }
    /// ```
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
        let signature = Signature::new::<R>(name, output);
        let mut handler =
            erase(&signature, handler, |items| Ok(items.map(|item| encode(&item.map_err(Into::into)?)).boxed()));
        // `TypeId` would need a further bound.
        if type_name::<E>() == type_name::<CallError>() {
            handler = Box::new(move |user, body| handler(user, body).and_then(unless_refused).boxed());
        }
        self.add(signature, Action::Events(handler))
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
    ///
    /// From this document, `openapi-python-client` and `openapi-typescript` generate typed clients for the calls. They
    /// work best if each request is a struct.
    pub fn openapi(&self) -> serde_json::Value {
        openapi::describe(self.routes.iter().map(|(signature, _)| signature))
    }

    /// Returns the router. Beside the routes it has only `GET /openapi.json`, which also needs authentication.
    ///
    /// Routes that you add to the router yourself are not authenticated.
    pub fn router(self) -> Router {
        let document = (DOCUMENT.to_owned(), Action::Document(self.openapi()));
        self.into_router(Some(document))
    }

    /// Returns the router without `GET /openapi.json`, so that it can be merged with the router of another bridge.
    pub fn router_without_openapi(self) -> Router {
        self.into_router(None)
    }

    fn into_router(self, document: Option<(String, Action<U>)>) -> Router {
        let routes = self.routes.into_iter().map(|(signature, action)| (signature.name, action));
        let shared = Arc::new(self.shared);
        let mut router = Router::new();
        for (name, action) in routes.chain(document) {
            let path = format!("/{name}");
            let method = if name == DOCUMENT { MethodFilter::GET } else { MethodFilter::POST };
            let route = Arc::new(Route { name, warnings: WarningLimit::default() });
            let endpoint = Arc::new(Endpoint { route, action, shared: shared.clone() });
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
#[track_caller]
fn erase<U, H, R, F, T, O>(signature: &Signature, handler: H, finish: fn(T) -> Result<O, Failure>) -> Handler<U, O>
where
    H: FnOnce(U, R) -> F + Clone + Send + Sync + 'static,
    R: DeserializeOwned,
    F: Future<Output = Result<T, Failure>> + Send + 'static,
    T: 'static,
    O: 'static,
{
    let rules = Rules::of::<R>(signature);
    Box::new(move |user, body| {
        let work = decode(&body, rules.as_ref()).map(|request| handler.clone()(user, request));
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
