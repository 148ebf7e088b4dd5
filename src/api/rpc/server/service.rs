//! Services: methods that are served and called together.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;

use super::handler::{register, types, unary};
use super::stream_handler::{bidi_streaming, client_streaming, streaming};
use crate::api::message::coder::Coder;
use crate::api::node::handle::Node;
use crate::api::rpc::destination::Route;
use crate::api::rpc::method::Coders;
use crate::api::rpc::{
    BidiStreamingCall, Call, CallParts, ClientStreamingCall, Destination, Method, RequestStream, ServiceHandle,
    StreamResult, StreamSender, StreamingCall,
};
use crate::error::RegistryError;
use crate::names::{Group, Name};
use crate::session::schemas::TypeInfo;
use crate::shared::Shared;
use crate::shared::methods::MethodHandler;

/// A service for [`Node::serve`]. Implemented by the servers that [`service`](crate::service) generates.
pub trait Service: Send + Sync + Sized + 'static {
    #[doc(hidden)]
    fn add_methods(self, methods: &mut Methods<'_>);
}

/// Wraps the handler of each method of a service.
pub(super) type Middleware = Box<dyn Fn(Arc<dyn MethodHandler>) -> Arc<dyn MethodHandler> + Send>;

/// Serves the methods of a [`Service`], one after the other.
#[doc(hidden)]
pub struct Methods<'a> {
    shared: &'a Arc<Shared>,
    middleware: Option<Middleware>,
    served: Served,
    error: Option<RegistryError>,
}

impl fmt::Debug for Methods<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Methods").field("served", &self.served).finish_non_exhaustive()
    }
}

impl Methods<'_> {
    pub fn add<Q, R, F, Fut>(&mut self, method: Method<Q, R>, handler: F)
    where
        Q: Send + 'static,
        R: Send + 'static,
        F: Fn(Q) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = R> + Send + 'static,
    {
        self.serve(method.name(), types(method.generated_coders()), unary(method.generated_coders(), handler));
    }

    pub fn add_stream<Q, R, F, Fut>(&mut self, method: Method<Q, R>, handler: F)
    where
        Q: Send + 'static,
        R: Send + 'static,
        F: Fn(Q, StreamSender<R>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = StreamResult> + Send + 'static,
    {
        self.serve(method.name(), types(method.generated_coders()), streaming(method.generated_coders(), handler));
    }

    pub fn add_client_stream<Q, I, R, F, Fut>(
        &mut self,
        method: Method<Q, R, RequestStream<I>>,
        items: Coder<I>,
        handler: F,
    ) where
        Q: Send + 'static,
        I: 'static,
        R: Send + 'static,
        F: Fn(Q, RequestStream<I>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = R> + Send + 'static,
    {
        self.serve(
            method.name(),
            types(method.generated_coders()),
            client_streaming(method.generated_coders(), items, handler),
        );
    }

    pub fn add_bidi_stream<Q, I, R, F, Fut>(
        &mut self,
        method: Method<Q, R, RequestStream<I>>,
        items: Coder<I>,
        handler: F,
    ) where
        Q: Send + 'static,
        I: 'static,
        R: Send + 'static,
        F: Fn(Q, RequestStream<I>, StreamSender<R>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = StreamResult> + Send + 'static,
    {
        self.serve(
            method.name(),
            types(method.generated_coders()),
            bidi_streaming(method.generated_coders(), items, handler),
        );
    }

    fn serve(&mut self, name: &str, types: [TypeInfo; 2], mut handler: Arc<dyn MethodHandler>) {
        if self.error.is_some() {
            return;
        }
        if let Some(middleware) = &self.middleware {
            handler = middleware(handler);
        }
        match register(self.shared, name, types, handler) {
            Ok(method) => self.served.0.push(method),
            Err(error) => self.error = Some(error),
        }
    }
}

/// Methods that are served until this value is dropped.
#[derive(Debug, Default)]
struct Served(Vec<ServiceHandle>);

impl Drop for Served {
    fn drop(&mut self) {
        self.0.drain(..).for_each(ServiceHandle::stop);
    }
}

impl Node {
    /// Serves all methods of a service. Await the returned [`Serve`].
    ///
    /// It returns as soon as the service can be called, and the node then runs the handlers concurrently in the
    /// background. [`handle`](Self::handle) describes their limits, and when they are cancelled. The service runs until
    /// the node shuts down or you call [`ServiceHandle::stop`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Group, Node};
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
    /// const GREETERS: Group<()> = Group::new("greeters");
    ///
    /// let node = Node::member("shop@127.0.0.1:0", Cookie::generate()).start().await?;
    /// node.serve(GreeterServer::new(MyGreeter)).in_group(GREETERS).await?; // on every server
    ///
    /// let greeter = GreeterClient::new(&node, GREETERS); // on any node
    /// assert_eq!(greeter.hello("Ann".into()).await?, "Hello, Ann!");
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn serve<S: Service>(&self, service: S) -> Serve {
        Serve {
            node: self.clone(),
            add_methods: Box::new(|methods| service.add_methods(methods)),
            middleware: None,
            name: None,
            groups: Vec::new(),
        }
    }
}

/// Future returned by [`Node::serve`]. Await it to serve the service.
///
/// # Errors
/// [`RegistryError::MethodTaken`] if the node already serves a method with the name of one of the methods,
/// [`RegistryError::Shutdown`] if it has shut down, and the errors of [`Registry::register`](crate::registry::Registry::register) and
/// [`Groups::join`](crate::groups::Groups::join). Nothing is served then.
///
/// # Cancel safety
/// If the future is dropped, nothing is served.
#[must_use = "a service is served when it is awaited"]
pub struct Serve {
    node: Node,
    add_methods: Box<dyn FnOnce(&mut Methods<'_>) + Send>,
    pub(super) middleware: Option<Middleware>,
    name: Option<Name<()>>,
    groups: Vec<Group<()>>,
}

impl Serve {
    /// Registers the service under a name, so that it can be called by this name. A second call replaces the name.
    pub fn named(mut self, name: Name<()>) -> Self {
        self.name = Some(name);
        self
    }

    /// Adds the service to a group, so that calls to the group are balanced over its members. Each call adds
    /// another group. [`ServiceHandle`] can change them later.
    ///
    /// The node need not be ready for this. Serve before you await [`Node::ready`], so that callers learn of this server as
    /// early as possible.
    pub fn in_group(mut self, group: Group<()>) -> Self {
        self.groups.push(group);
        self
    }

    async fn run(self) -> Result<ServiceHandle, RegistryError> {
        let Self { node, add_methods, middleware, name, groups } = self;
        let mut methods = Methods { shared: node.shared(), middleware, served: Served::default(), error: None };
        add_methods(&mut methods);
        let Methods { mut served, error, .. } = methods;
        if let Some(error) = error {
            return Err(error);
        }
        let mailbox = (name.is_some() || !groups.is_empty()).then(|| node.mailbox::<()>());
        if let Some(mailbox) = &mailbox {
            if let Some(name) = name {
                // Calls to the name go to the winner of a conflict, and the mailbox also stands for the groups.
                node.registry().register(name, mailbox).keep_open_on_loss().await?;
            }
            for group in groups {
                node.groups().join(group, mailbox)?;
            }
        }
        Ok(ServiceHandle::combine(node.shared(), std::mem::take(&mut served.0), mailbox))
    }
}

impl fmt::Debug for Serve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Serve").field("name", &self.name).field("groups", &self.groups).finish_non_exhaustive()
    }
}

impl IntoFuture for Serve {
    type Output = Result<ServiceHandle, RegistryError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// Common part of the clients that [`service`](crate::service) generates.
#[doc(hidden)]
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    to: Route,
}

impl Client {
    pub fn new(node: &Node, to: impl Destination) -> Self {
        Self { shared: node.shared().clone(), to: to.into_route() }
    }

    pub fn call<Q, R>(&self, method: Method<Q, R>, request: Q) -> Call<Q, R> {
        self.call_with(method.generated_coders(), method, request)
    }

    /// Calls a method that no macro has generated.
    pub(crate) fn call_with<Q, R>(&self, coders: Coders<Q, R>, method: Method<Q, R>, request: Q) -> Call<Q, R> {
        Call::new(CallParts::new(&self.shared, coders, method, request), self.to.clone())
    }

    pub fn call_stream<Q, R>(&self, method: Method<Q, R>, request: Q) -> StreamingCall<Q, R> {
        self.call_stream_with(method.generated_coders(), method, request)
    }

    pub(crate) fn call_stream_with<Q, R>(
        &self,
        coders: Coders<Q, R>,
        method: Method<Q, R>,
        request: Q,
    ) -> StreamingCall<Q, R> {
        StreamingCall::new(CallParts::new(&self.shared, coders, method, request), self.to.clone())
    }

    pub fn call_client_stream<Q, I, R>(
        &self,
        method: Method<Q, R, RequestStream<I>>,
        items: Coder<I>,
        request: Q,
    ) -> ClientStreamingCall<Q, I, R> {
        let parts = CallParts::new(&self.shared, method.generated_coders(), method.retyped(), request);
        ClientStreamingCall::new(parts, self.to.clone(), items)
    }

    pub fn call_bidi_stream<Q, I, R>(
        &self,
        method: Method<Q, R, RequestStream<I>>,
        items: Coder<I>,
        request: Q,
    ) -> BidiStreamingCall<Q, I, R> {
        let parts = CallParts::new(&self.shared, method.generated_coders(), method.retyped(), request);
        BidiStreamingCall::new(parts, self.to.clone(), items)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("to", &self.to).finish_non_exhaustive()
    }
}
