//! Handlers of methods that stream their requests or responses.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tracing::Instrument;

use super::context::EndGuard;
use super::handler::{Responded, decode_request, encoded, end, register, span, types};
use super::request_stream::RequestStream;
use super::stream_sender::{StreamResult, StreamSender};
use super::streamed_call::{Ending, StreamedCall};
use crate::api::message::coder::Coder;
use crate::api::message::types::Message;
use crate::api::node::handle::Node;
use crate::api::rpc::method::Coders;
use crate::api::rpc::{Method, ServiceHandle};
use crate::error::RegistryError;
use crate::session::calls::items::CallKind;
use crate::session::schemas::TypeInfo;
use crate::shared::current::CallScope;
use crate::shared::methods::{HandlerFuture, HandlerRequest, MethodHandler, Responder, supervise};
use crate::wire::CallStatus;

impl Node {
    /// Serves a method that returns a stream of responses. Otherwise like [`handle`](Self::handle).
    ///
    /// The handler sends the responses to the [`StreamSender`], which waits if the caller reads too slowly. The stream
    /// is complete when the handler returns `Ok`. [`RpcConfig::max_streams`](crate::config::RpcConfig::max_streams) limits the number
    /// of running handlers.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const COUNT: Method<u64, u64> = Method::new("count");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// node.handle_stream(COUNT, |to, mut numbers| async move {
    ///     for n in 0..to {
    ///         numbers.send(n).await?;
    ///     }
    ///     Ok(())
    /// })?;
    /// let mut numbers = node.call_stream(node.name(), COUNT, 3).await?;
    /// while let Some(number) = numbers.next().await {
    ///     println!("{}", number?);
    /// }
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RegistryError::MethodTaken`] if the node already serves a method with this name, and
    /// [`RegistryError::Shutdown`] if it has shut down.
    pub fn handle_stream<Q, R, F, Fut>(&self, method: Method<Q, R>, handler: F) -> Result<ServiceHandle, RegistryError>
    where
        Q: Message,
        R: Message,
        F: Fn(Q, StreamSender<R>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = StreamResult> + Send + 'static,
    {
        register(self.shared(), method.name(), types(method.coders()), streaming(method.coders(), handler))
    }

    /// Serves a method that takes a stream of requests and returns one response, for example an upload. Otherwise like
    /// [`handle`](Self::handle).
    ///
    /// The handler gets the request that starts the call, and the [`RequestStream`] with the following ones.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::rpc::RequestStream;
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const SUM: Method<u64, Option<u64>, RequestStream<u64>> = Method::new("sum");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// node.handle_client_stream(SUM, |mut sum, mut numbers| async move {
    ///     while let Some(number) = numbers.next().await {
    ///         sum = sum.checked_add(number.ok()?)?;
    ///     }
    ///     Some(sum)
    /// })?;
    /// let (mut numbers, sum) = node.call_client_stream(node.name(), SUM, 100).await?;
    /// numbers.send(1).await?;
    /// numbers.send(2).await?;
    /// numbers.finish()?;
    /// assert_eq!(sum.await?, Some(103));
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RegistryError::MethodTaken`] if the node already serves a method with this name, and
    /// [`RegistryError::Shutdown`] if it has shut down.
    pub fn handle_client_stream<Q, I, R, F, Fut>(
        &self,
        method: Method<Q, R, RequestStream<I>>,
        handler: F,
    ) -> Result<ServiceHandle, RegistryError>
    where
        Q: Message,
        I: Message,
        R: Message,
        F: Fn(Q, RequestStream<I>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = R> + Send + 'static,
    {
        register(
            self.shared(),
            method.name(),
            types(method.coders()),
            client_streaming(method.coders(), Coder::of(), handler),
        )
    }

    /// Serves a method that streams in both directions. Otherwise like
    /// [`handle_client_stream`](Self::handle_client_stream) and [`handle_stream`](Self::handle_stream).
    ///
    /// The two streams are independent. The responses can continue after the last request, and the call ends when the
    /// handler returns.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::rpc::RequestStream;
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const SHOUT: Method<(), String, RequestStream<String>> = Method::new("shout");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// node.handle_bidi_stream(SHOUT, |(), mut lines, mut shouts| async move {
    ///     while let Some(line) = lines.next().await {
    ///         shouts.send(line?.to_uppercase()).await?;
    ///     }
    ///     Ok(())
    /// })?;
    /// let (mut lines, mut shouts) = node.call_bidi_stream(node.name(), SHOUT, ()).await?;
    /// lines.send("hello".into()).await?;
    /// assert_eq!(shouts.next().await.transpose()?.as_deref(), Some("HELLO"));
    /// lines.finish()?;
    /// assert_eq!(shouts.next().await, None);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RegistryError::MethodTaken`] if the node already serves a method with this name, and
    /// [`RegistryError::Shutdown`] if it has shut down.
    pub fn handle_bidi_stream<Q, I, R, F, Fut>(
        &self,
        method: Method<Q, R, RequestStream<I>>,
        handler: F,
    ) -> Result<ServiceHandle, RegistryError>
    where
        Q: Message,
        I: Message,
        R: Message,
        F: Fn(Q, RequestStream<I>, StreamSender<R>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = StreamResult> + Send + 'static,
    {
        register(
            self.shared(),
            method.name(),
            types(method.coders()),
            bidi_streaming(method.coders(), Coder::of(), handler),
        )
    }
}

/// Returns the handler of a method with a stream of responses.
pub(super) fn streaming<Q: Send + 'static, R: Send + 'static, Fut: Future<Output = StreamResult> + Send + 'static>(
    coders: Coders<Q, R>,
    handler: impl Fn(Q, StreamSender<R>) -> Fut + Send + Sync + 'static,
) -> Arc<dyn MethodHandler> {
    let start = move |call: &Arc<StreamedCall>, body, accept: Accept<'_>| -> Result<Running, CallStatus> {
        let request = decode_request(&call.reply, &call.state, &coders, &call.call_schema, body)?;
        accept()?;
        let sender = StreamSender::new(call.clone(), coders.1);
        Ok(Running::WithoutResponse(Box::pin(handler(request, sender))))
    };
    supervised(Box::new(start), CallKind::ServerStream, None)
}

/// Returns the handler of a method with a stream of requests.
pub(super) fn client_streaming<
    Q: Send + 'static,
    I: 'static,
    R: Send + 'static,
    Fut: Future<Output = R> + Send + 'static,
>(
    coders: Coders<Q, R>,
    items: Coder<I>,
    handler: impl Fn(Q, RequestStream<I>) -> Fut + Send + Sync + 'static,
) -> Arc<dyn MethodHandler> {
    let start = move |call: &Arc<StreamedCall>, body, accept: Accept<'_>| -> Result<Running, CallStatus> {
        let request = decode_request(&call.reply, &call.state, &coders, &call.call_schema, body)?;
        accept()?;
        let response = handler(request, RequestStream::new(call.clone(), items));
        let call = call.clone();
        Ok(Running::WithResponse(Box::pin(async move {
            let response = response.await;
            call.check_complete()?;
            encoded(&call.reply, &call.state, &coders.1, response)
        })))
    };
    supervised(Box::new(start), CallKind::ClientStream, Some(items.kind))
}

/// Returns the handler of a method with streams in both directions.
pub(super) fn bidi_streaming<
    Q: Send + 'static,
    I: 'static,
    R: Send + 'static,
    Fut: Future<Output = StreamResult> + Send + 'static,
>(
    coders: Coders<Q, R>,
    items: Coder<I>,
    handler: impl Fn(Q, RequestStream<I>, StreamSender<R>) -> Fut + Send + Sync + 'static,
) -> Arc<dyn MethodHandler> {
    let start = move |call: &Arc<StreamedCall>, body, accept: Accept<'_>| -> Result<Running, CallStatus> {
        let request = decode_request(&call.reply, &call.state, &coders, &call.call_schema, body)?;
        accept()?;
        let requests = RequestStream::new(call.clone(), items);
        let sender = StreamSender::new(call.clone(), coders.1);
        Ok(Running::WithoutResponse(Box::pin(handler(request, requests, sender))))
    };
    supervised(Box::new(start), CallKind::BidiStream, Some(items.kind))
}

/// Decodes the first request, and calls the function of the user.
type Start = Box<dyn Fn(&Arc<StreamedCall>, Bytes, Accept<'_>) -> Result<Running, CallStatus> + Send + Sync>;

/// Lets the caller send its streamed requests. A call with an undecodable first request must not do that.
type Accept<'a> = &'a dyn Fn() -> Result<(), CallStatus>;

/// Future of the user's function.
enum Running {
    WithResponse(Pin<Box<dyn Future<Output = Responded> + Send>>),
    WithoutResponse(Pin<Box<dyn Future<Output = StreamResult> + Send>>),
}

impl Running {
    async fn finish(self, call: &StreamedCall) -> Result<(), CallStatus> {
        match self {
            Self::WithResponse(response) => {
                let (response, verdict) = response.await?;
                if !call.reply.send_now(&response, verdict) {
                    call.reply.send(response).await;
                }
                Ok(())
            }
            Self::WithoutResponse(handler) => {
                if let Err(error) = handler.await {
                    call.fail(&*error);
                }
                call.check_complete()
            }
        }
    }
}

/// Supervises the handlers of all methods with a stream.
struct Streaming {
    start: Start,
    kind: CallKind,
    /// Type of the streamed requests.
    items: Option<TypeInfo>,
}

fn supervised(start: Start, kind: CallKind, items: Option<TypeInfo>) -> Arc<dyn MethodHandler> {
    Arc::new(Streaming { start, kind, items })
}

impl MethodHandler for Streaming {
    fn handle(self: Arc<Self>, request: HandlerRequest, reply: Responder) -> Option<HandlerFuture> {
        Some(Box::pin(async move {
            let over = EndGuard(request.call.clone());
            let span = span(&request);
            let HandlerRequest { call: state, call_schema, body, items } = request;
            let ending = Ending(Arc::new(StreamedCall { reply, state, call_schema, faults: Mutex::default() }));
            let call = &ending.0;
            let outcome = {
                let work = CallScope::of(call.state.clone()).run(async {
                    let accept =
                        || items.as_ref().zip(self.items).map_or(Ok(()), |(sent, own)| call.accept_requests(sent, own));
                    let running = (self.start)(call, body, &accept)?;
                    running.finish(call).await
                });
                supervise(pin!(work.instrument(span.clone())), &over.0).await
            };
            end(&call.reply, &span, outcome);
        }))
    }

    fn kind(&self) -> CallKind {
        self.kind
    }
}
