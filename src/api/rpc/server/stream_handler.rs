//! Handlers of methods that stream their requests or responses.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use tokio::task::JoinHandle;
use tokio::task::coop::poll_proceed;

use super::context::{CallScope, EndGuard};
use super::handler::{decode_request, encoded, end, register, span, types, unencodable};
use crate::api::message::coder::Coder;
use crate::api::message::reading::{check_items, read};
use crate::api::message::types::Message;
use crate::api::node::handle::Node;
use crate::api::rpc::method::Coders;
use crate::api::rpc::{Method, ServiceHandle};
use crate::error::{RegistryError, RequestStreamError, SendError};
use crate::proto::calls::LargeItem;
use crate::session::calls::items::{CallEnd, CallKind};
use crate::session::calls::streams::{ItemReader, ItemWriter};
use crate::session::handlers::CallState;
use crate::session::schemas::TypeInfo;
use crate::shared::methods::{HandlerFuture, HandlerRequest, MethodHandler, Responder, supervise};
use crate::shared::{Shared, with_decoding_node};
use crate::sync::lock;
use crate::wire::{CallSchema, CallStatus, Cause, Explanation};

impl Node {
    /// Serves a method that returns a stream of responses. Otherwise like [`handle`](Self::handle).
    ///
    /// The handler sends the responses to the [`StreamSender`], which waits if the caller reads too slowly. The stream
    /// ends when the handler returns. [`RpcConfig::max_streams`](crate::config::RpcConfig::max_streams) limits the number
    /// of running handlers.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const COUNT: Method<u64, u64> = Method::new("count");
    ///
    /// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
    /// node.handle_stream(COUNT, |to, mut numbers| async move {
    ///     for n in 0..to {
    ///         if numbers.send(n).await.is_err() {
    ///             return;
    ///         }
    ///     }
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
    /// [`RegistryError::MethodTaken`] if the node already serves a method with this name.
    pub fn handle_stream<Q, R, F, Fut>(&self, method: Method<Q, R>, handler: F) -> Result<ServiceHandle, RegistryError>
    where
        Q: Message,
        R: Message,
        F: Fn(Q, StreamSender<R>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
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
    /// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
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
    /// [`RegistryError::MethodTaken`] if the node already serves a method with this name.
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
    /// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
    /// node.handle_bidi_stream(SHOUT, |(), mut lines, mut shouts| async move {
    ///     while let Some(Ok(line)) = lines.next().await {
    ///         if shouts.send(line.to_uppercase()).await.is_err() {
    ///             return;
    ///         }
    ///     }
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
    /// [`RegistryError::MethodTaken`] if the node already serves a method with this name.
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
        Fut: Future<Output = ()> + Send + 'static,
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
pub(super) fn streaming<Q: Send + 'static, R: Send + 'static, Fut: Future<Output = ()> + Send + 'static>(
    coders: Coders<Q, R>,
    handler: impl Fn(Q, StreamSender<R>) -> Fut + Send + Sync + 'static,
) -> Arc<dyn MethodHandler> {
    let handler = move |request, call| {
        without_response(handler(request, StreamSender { call: CallHandle(call), coder: coders.1 }))
    };
    Arc::new(Streaming { handler, coders, kind: CallKind::ServerStream, items: None })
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
    let handler = move |request, call| {
        let response = handler(request, RequestStream::new(call, items));
        async move { Some(response.await) }
    };
    Arc::new(Streaming { handler, coders, kind: CallKind::ClientStream, items: Some(items.kind) })
}

/// Returns the handler of a method with streams in both directions.
pub(super) fn bidi_streaming<
    Q: Send + 'static,
    I: 'static,
    R: Send + 'static,
    Fut: Future<Output = ()> + Send + 'static,
>(
    coders: Coders<Q, R>,
    items: Coder<I>,
    handler: impl Fn(Q, RequestStream<I>, StreamSender<R>) -> Fut + Send + Sync + 'static,
) -> Arc<dyn MethodHandler> {
    let handler = move |request, call: Arc<StreamedCall>| {
        without_response(handler(
            request,
            RequestStream::new(call.clone(), items),
            StreamSender { call: CallHandle(call), coder: coders.1 },
        ))
    };
    Arc::new(Streaming { handler, coders, kind: CallKind::BidiStream, items: Some(items.kind) })
}

async fn without_response<R>(handler: impl Future<Output = ()>) -> Option<R> {
    handler.await;
    None
}

/// Handler of a method with a stream. It returns a response if the responses are not streamed.
struct Streaming<F, Q, R> {
    handler: F,
    coders: Coders<Q, R>,
    kind: CallKind,
    /// Type of the streamed requests.
    items: Option<TypeInfo>,
}

impl<Q, R, F, Fut> MethodHandler for Streaming<F, Q, R>
where
    Q: Send + 'static,
    R: Send + 'static,
    F: Fn(Q, Arc<StreamedCall>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Option<R>> + Send + 'static,
{
    fn handle(self: Arc<Self>, request: HandlerRequest, reply: Responder) -> Option<HandlerFuture> {
        Some(Box::pin(async move {
            let (over, span) = (EndGuard(request.call.clone()), span(&request));
            let HandlerRequest { call: state, signature, body, items } = request;
            let ending = Ending(Arc::new(StreamedCall { reply, state, signature, faults: Mutex::default() }));
            let call = &ending.0;
            let outcome = {
                let work = std::pin::pin!(CallScope::of(call.state.clone()).run(async {
                    let request = decode_request(&call.reply, &call.state, &self.coders, &call.signature, body)?;
                    items.zip(self.items).map_or(Ok(()), |(sent, own)| call.accept_requests(&sent, own))?;
                    let response = (self.handler)(request, call.clone()).await;
                    call.check_complete()?;
                    if let Some(response) = response {
                        let response = encoded(&call.reply, &call.state, &self.coders.1, response)?;
                        if let Some(response) = call.reply.send_now(response) {
                            call.reply.send(response).await;
                        }
                    }
                    Ok(())
                }));
                supervise(work, &over.0, |poll| span.in_scope(poll)).await
            };
            end(&call.reply, &span, outcome);
        }))
    }

    fn kind(&self) -> CallKind {
        self.kind
    }
}

/// State that a handler shares with its streams.
struct StreamedCall {
    reply: Responder,
    state: Arc<CallState>,
    signature: Arc<CallSchema>,
    faults: Mutex<Faults>,
}

/// Reasons why a call must fail although its handler returns normally.
#[derive(Default)]
struct Faults {
    /// A stream broke off.
    interruption: Option<Explanation>,
    /// The last response was not sent. Callers of version 0.1.0 receive only the status.
    last_response: Option<(CallStatus, Option<Explanation>)>,
    has_open_writer: bool,
}

impl StreamedCall {
    /// Lets the caller send its streamed requests, if this node can read their type.
    fn accept_requests(&self, sent: &CallSchema, own: TypeInfo) -> Result<(), CallStatus> {
        if let Err(error) = check_items(&sent.schema, own) {
            let explanation = Explanation::new(Cause::Incompatible, &format!("streamed requests: {error}"));
            self.log_undecodable(&explanation.reason);
            self.reply.explain(CallStatus::BadRequest, explanation);
            return Err(CallStatus::BadRequest);
        }
        self.reply.requests().inspect(|requests| requests.start());
        Ok(())
    }

    fn log_undecodable(&self, reason: &str) {
        self.reply.shared().event_log.undecodable_request(&self.state.caller, &self.signature.method, reason);
    }

    fn interrupt(&self, reason: &str) {
        lock(&self.faults).interruption.get_or_insert_with(|| Explanation::new(Cause::Interrupted, reason));
    }

    /// Ends the call with an error if one of its streams is incomplete.
    fn check_complete(&self) -> Result<(), CallStatus> {
        if lock(&self.faults).has_open_writer {
            self.interrupt("handler did not shut down its writer");
        }
        let Faults { interruption, last_response, .. } = std::mem::take(&mut *lock(&self.faults));
        let interruption = interruption.map(|explanation| (CallStatus::Cancelled, Some(explanation)));
        let Some((status, explanation)) = interruption.or(last_response) else { return Ok(()) };
        self.reply.explain(status, explanation);
        Err(CallStatus::Cancelled)
    }
}

/// Ends the streams with their handler, even if other tasks still have them.
struct Ending(Arc<StreamedCall>);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.reply.end(CallStatus::Cancelled);
        self.0.reply.requests().inspect(|requests| requests.cut(CallEnd::Status(CallStatus::Cancelled)));
    }
}

/// Interrupts the call if a panic drops it. The handler may have passed its sender to another task.
struct CallHandle(Arc<StreamedCall>);

impl Drop for CallHandle {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.interrupt("task of the handler panicked");
        }
    }
}

/// Sends the responses of a streaming call, see [`Node::handle_stream`].
///
/// The stream ends when its handler returns. If the sender is moved to another task and outlives the handler, it still
/// counts as a running handler.
pub struct StreamSender<R> {
    call: CallHandle,
    coder: Coder<R>,
}

impl<R> StreamSender<R> {
    /// Sends a response. Waits while the caller has a full window of unread responses, and for buffer space.
    ///
    /// Responses arrive in order and without gaps, as long as the session with the caller lasts. This function returns
    /// when the response is accepted, which does not mean that the caller has read it.
    ///
    /// # Errors
    /// [`SendError`] if the response was not sent. The stream continues, except after [`SendError::StreamClosed`]. If
    /// the handler returns without sending another response, the caller gets
    /// [`CallError::ResponseTooLarge`](crate::error::CallError::ResponseTooLarge) or
    /// [`CallError::UnencodableResponse`](crate::error::CallError::UnencodableResponse) instead of a regular end.
    ///
    /// # Cancel safety
    /// If the future is dropped, the response is not sent.
    pub async fn send(&mut self, item: R) -> Result<(), SendError> {
        tokio::task::consume_budget().await;
        let StreamedCall { reply, state, faults, .. } = &*self.call.0;
        let fail = |status, explanation| lock(faults).last_response = Some((status, explanation));
        let value = self.coder.encode(item).and_then(|value| reply.check_codec(value));
        let value =
            value.inspect_err(|error| fail(CallStatus::Panicked, Some(unencodable(reply, &state.caller, error))))?;
        SendError::check_size(value.body.len(), reply.max_size())
            .inspect_err(|_| fail(CallStatus::ResponseTooLarge, None))?;
        if !reply.item(value).await {
            return Err(SendError::StreamClosed);
        }
        lock(faults).last_response = None;
        Ok(())
    }

    /// Declares the stream as incomplete, for example because its source has failed.
    ///
    /// When the handler returns, the caller reads the responses so far, and then
    /// [`CallError::StreamInterrupted`](crate::error::CallError::StreamInterrupted) with the first 900 bytes of the
    /// reason. A caller of version 0.1.0 gets [`CallError::Cancelled`](crate::error::CallError::Cancelled).
    pub fn abort(self, reason: impl fmt::Display) {
        self.call.0.interrupt(&reason.to_string());
    }

    /// Returns `None` for a cast, whose responses are discarded.
    pub(in crate::api::rpc) fn writer(&self) -> Option<&ItemWriter> {
        self.call.0.reply.responses()
    }

    pub(in crate::api::rpc) fn shared(&self) -> &Arc<Shared> {
        self.call.0.reply.shared()
    }

    pub(in crate::api::rpc) fn max_size(&self) -> usize {
        self.call.0.reply.max_size()
    }

    pub(in crate::api::rpc) fn open_writer(&self) {
        lock(&self.call.0.faults).has_open_writer = true;
    }

    pub(in crate::api::rpc) fn close_writer(&self) {
        let mut faults = lock(&self.call.0.faults);
        faults.has_open_writer = false;
        let is_complete = faults.interruption.is_none() && faults.last_response.is_none();
        drop(faults);
        if is_complete {
            self.call.0.reply.end_responses_early();
        }
    }
}

impl<R> fmt::Debug for StreamSender<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamSender")
    }
}

/// Streamed requests of a call, in the order in which they were sent. Also a [`Stream`](futures_core::Stream).
///
/// The caller can send up to one window of unread requests, and then waits: see
/// [`RpcConfig::stream_window`](crate::config::RpcConfig::stream_window). If the handler drops the stream, the caller's
/// sends fail, and the call continues. If it is moved to another task and outlives the handler, it still counts as a
/// running handler.
///
/// See [`Node::handle_client_stream`] for an example.
pub struct RequestStream<I> {
    call: Arc<StreamedCall>,
    /// `None` after the end.
    reader: Option<ItemReader>,
    coder: Coder<I>,
    permission: Option<Permission>,
}

/// Waits for the memory of a request that exceeds the window. It has a task, because an unpolled wait would block other
/// streams.
struct Permission {
    item: LargeItem,
    task: JoinHandle<()>,
}

impl Permission {
    /// Starts to wait if the next request needs a permission.
    fn renew(current: &mut Option<Self>, shared: &Shared, reader: &ItemReader) {
        let Some(item) = reader.blocked() else { return };
        if current.as_ref().is_none_or(|current| current.item != item) {
            let task = shared.in_runtime(|| tokio::spawn(reader.clone().permit(item)));
            *current = Some(Self { item, task });
        }
    }
}

impl Drop for Permission {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<I> RequestStream<I> {
    fn new(call: Arc<StreamedCall>, coder: Coder<I>) -> Self {
        Self { reader: call.reply.requests().cloned(), call, coder, permission: None }
    }

    /// Waits for the next request. Returns `None` after the caller has [finished](crate::rpc::RequestSender::finish)
    /// its requests, and after an error.
    ///
    /// # Errors
    /// [`RequestStreamError`] if the requests are incomplete. If the call is cancelled, the handler is usually dropped
    /// before it sees this error, so undo partial work in a destructor.
    ///
    /// # Cancel safety
    /// No request is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<I, RequestStreamError>> {
        poll_fn(|context| self.poll_item(context)).await
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<I, RequestStreamError>>> {
        let coop = ready!(poll_proceed(context));
        let Some(reader) = &self.reader else { return Poll::Ready(None) };
        let Poll::Ready(item) = reader.poll_next(context.waker()) else {
            Permission::renew(&mut self.permission, self.call.reply.shared(), reader);
            return Poll::Pending;
        };
        self.permission = None;
        coop.made_progress();
        let error = match item {
            Ok((signature, body)) => {
                match with_decoding_node(self.call.reply.shared(), || {
                    self.coder.decode.run(|slot| read(&signature.schema, self.coder.kind, body, slot))
                }) {
                    Ok(item) => return Poll::Ready(Some(Ok(item))),
                    Err(error) => {
                        reader.stop();
                        self.call.log_undecodable(&format!("cannot read a streamed request: {}", error.kind()));
                        self.call.interrupt(&format!("callee cannot decode a streamed request: {error}"));
                        Some(RequestStreamError::Undecodable(error))
                    }
                }
            }
            Err(CallEnd::Status(CallStatus::Ok)) => None,
            Err(_) => Some(RequestStreamError::Interrupted),
        };
        self.reader = None;
        Poll::Ready(error.map(Err))
    }
}

impl<I> futures_core::Stream for RequestStream<I> {
    type Item = Result<I, RequestStreamError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_item(context)
    }
}

impl<I> Drop for RequestStream<I> {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader
            && !self.call.reply.is_over()
        {
            reader.stop();
        }
    }
}

impl<I> fmt::Debug for RequestStream<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RequestStream")
    }
}
