//! Middleware of `tower` for calls, on both sides.

use std::convert::Infallible;
use std::fmt;
use std::future::{IntoFuture, poll_fn};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use tower_layer::Layer;
use tower_service::Service;

use super::context::EndGuard;
use super::service::{Client, Serve};
use crate::api::message::types::Message;
use crate::api::node::handle::Node;
use crate::api::rpc::{Call, CallContext, Destination, Method};
use crate::error::CallError;
use crate::session::calls::items::CallKind;
use crate::shared::current::CallScope;
use crate::shared::methods::{HandlerFuture, HandlerRequest, MethodHandler, Responder, supervise};
use crate::util::sync::lock;
use crate::wire::CallStatus;

/// Error of a middleware, of any type.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Calls one method as a [`tower` service](Service), so that middleware can be added on the side of the caller. Cheap to
/// clone.
///
/// Requires the feature `tower`.
///
/// Each call has the timeout [`Config::call_timeout`](crate::Config::call_timeout). The service is always ready.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// use distribute::tower::MethodClient;
/// use distribute::{Cookie, Method, Node};
/// use tower::{Service, ServiceBuilder, ServiceExt};
///
/// const DOUBLE: Method<u64, u64> = Method::new("double");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// node.handle(DOUBLE, |n| async move { 2 * n })?;
///
/// let client = MethodClient::new(&node, node.name(), DOUBLE);
/// let mut limited = ServiceBuilder::new().concurrency_limit(16).service(client);
/// assert_eq!(limited.ready().await?.call(4).await?, 8);
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
pub struct MethodClient<Q, R> {
    client: Client,
    method: Method<Q, R>,
}

impl<Q: Message, R: Message> MethodClient<Q, R> {
    /// Creates a client for a method. The constants of generated clients, such as `GreeterClient::HELLO`, are methods.
    pub fn new(node: &Node, to: impl Destination, method: Method<Q, R>) -> Self {
        Self { client: Client::new(node, to), method }
    }
}

impl<Q: Message, R: Message> Service<Q> for MethodClient<Q, R> {
    type Response = R;
    type Error = CallError;
    type Future = <Call<Q, R> as IntoFuture>::IntoFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Q) -> Self::Future {
        self.client.call_with(self.method.coders(), self.method.clone(), request).into_future()
    }
}

impl<Q, R> Clone for MethodClient<Q, R> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), method: self.method.clone() }
    }
}

impl<Q, R> fmt::Debug for MethodClient<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MethodClient").field("client", &self.client).field("method", &self.method).finish()
    }
}

/// A received call whose handler has not started. Middleware of [`Serve::layer`] passes it to the inner service, or
/// returns an error to reject it.
///
/// Requires the feature `tower`.
pub struct ServedCall {
    handler: Arc<dyn MethodHandler>,
    request: HandlerRequest,
    /// Taken by the handler. If it remains, the call was rejected.
    responder: Arc<Mutex<Option<Responder>>>,
}

impl ServedCall {
    /// Returns the name of the method.
    pub fn method(&self) -> &str {
        &self.request.call_schema.method
    }

    /// Returns the caller, the deadline and the trace context.
    pub fn context(&self) -> CallContext {
        CallContext::new(self.request.call.clone())
    }
}

impl fmt::Debug for ServedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServedCall").field("method", &self.method()).field("context", &self.context()).finish()
    }
}

/// Denies a call. If middleware of [`Serve::layer`] returns this error, the caller gets
/// [`CallError::PermissionDenied`].
///
/// Requires the feature `tower`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("permission denied")]
pub struct PermissionDenied;

/// Runs the handlers of a service: the innermost service of [`Serve::layer`].
///
/// Requires the feature `tower`.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HandlerService;

impl Service<ServedCall> for HandlerService {
    type Response = ();
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<(), Infallible>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, ServedCall { handler, request, responder }: ServedCall) -> Self::Future {
        Box::pin(async move {
            let responder = lock(&responder).take();
            if let Some(work) = responder.and_then(|responder| handler.handle(request, responder)) {
                work.await;
            }
            Ok(())
        })
    }
}

impl Serve {
    /// Adds middleware around all methods of the service, for example to authorize callers or to limit the load. The
    /// layer added last is the outermost.
    ///
    /// Requires the feature `tower`.
    ///
    /// If the middleware returns an error before the handler starts, the call fails with
    /// [`CallError::PermissionDenied`] for the error [`PermissionDenied`], else with [`CallError::Overloaded`]. In both
    /// cases the request was not executed, and calls to a group go to another member if this one is overloaded. Calls
    /// that wait in the middleware count as running handlers, and end at their deadline.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::error::CallError;
    /// use distribute::tower::{PermissionDenied, ServedCall};
    /// use distribute::{Cookie, Node};
    /// use tower::ServiceBuilder;
    ///
    /// #[distribute::service]
    /// trait Greeter {
    ///     async fn hello(&self, name: String) -> String;
    /// }
    ///
    /// struct MyGreeter;
    ///
    /// impl Greeter for MyGreeter {
    ///     async fn hello(&self, name: String) -> String {
    ///         format!("Hello, {name}!")
    ///     }
    /// }
    ///
    /// /// With a cookie, members can choose any name. With certificates that contain node names, they cannot.
    /// fn authorize(call: ServedCall) -> Result<ServedCall, PermissionDenied> {
    ///     if call.context().caller().name().local() == "desk" { Ok(call) } else { Err(PermissionDenied) }
    /// }
    ///
    /// let cookie = Cookie::generate();
    /// let shop = Node::member("shop@127.0.0.1:0", cookie.clone()).start().await?;
    /// let desk = Node::member("desk@127.0.0.1:0", cookie).start().await?;
    ///
    /// // At most 64 handlers run at the same time. Without `load_shed`, further calls would wait.
    /// let middleware = ServiceBuilder::new().filter(authorize).load_shed().concurrency_limit(64);
    /// shop.serve(GreeterServer::new(MyGreeter)).layer(middleware).await?;
    ///
    /// assert_eq!(GreeterClient::new(&desk, shop.name()).hello("Ann".into()).await?, "Hello, Ann!");
    /// let denied = GreeterClient::new(&shop, shop.name()).hello("Ann".into()).await;
    /// assert_eq!(denied, Err(CallError::PermissionDenied("Greeter.hello".into())));
    /// # desk.shutdown().await;
    /// # shop.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn layer<L>(mut self, layer: L) -> Self
    where
        L: Layer<HandlerService>,
        L::Service: Service<ServedCall, Response = (), Error: Into<BoxError>, Future: Send> + Clone + Send + 'static,
    {
        let service = Arc::new(Mutex::new(layer.layer(HandlerService)));
        let inner = self.middleware.take();
        self.middleware = Some(Box::new(move |handler| {
            let handler = inner.as_ref().map_or_else(|| handler.clone(), |inner| inner(handler.clone()));
            Arc::new(Layered { handler, service: service.clone() })
        }));
        self
    }
}

/// Handler with middleware.
struct Layered<S> {
    handler: Arc<dyn MethodHandler>,
    /// The same for all methods of a service. The mutex only makes the type `Sync`.
    service: Arc<Mutex<S>>,
}

impl<S> MethodHandler for Layered<S>
where
    S: Service<ServedCall, Response = (), Error: Into<BoxError>, Future: Send> + Clone + Send + 'static,
{
    fn handle(self: Arc<Self>, request: HandlerRequest, responder: Responder) -> Option<HandlerFuture> {
        Some(Box::pin(async move {
            let state = EndGuard(request.call.clone());
            let responder = Arc::new(Mutex::new(Some(responder)));
            let call = ServedCall { handler: self.handler.clone(), request, responder: responder.clone() };
            let mut service = lock(&self.service).clone();
            let work = pin!(CallScope::of(state.0.clone()).run(async {
                poll_fn(|context| service.poll_ready(context)).await.map_err(status)?;
                service.call(call).await.map_err(status)
            }));
            let outcome = supervise(work, &state.0).await;
            let rejected = lock(&responder).take();
            if let Some(responder) = rejected {
                responder.end(outcome.err().unwrap_or(CallStatus::Cancelled));
            }
        }))
    }

    fn kind(&self) -> CallKind {
        self.handler.kind()
    }
}

/// Returns the status of a call that the middleware rejected.
fn status(error: impl Into<BoxError>) -> CallStatus {
    if error.into().is::<PermissionDenied>() { CallStatus::PermissionDenied } else { CallStatus::Overloaded }
}
