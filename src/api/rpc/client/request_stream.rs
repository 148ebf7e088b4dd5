//! Calls whose caller streams requests.

use std::fmt;
use std::future::{Future, IntoFuture, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use futures_sink::Sink;
use tokio::time::{Instant, timeout_at};

use super::responses::{Requests, RunningHandler};
use crate::api::message::coder::Coder;
use crate::api::message::types::Message;
use crate::api::node::handle::Node;
use crate::api::outline::{Outlined, outline};
use crate::api::rpc::destination::Route;
use crate::api::rpc::{CallParts, Destination, Method, RequestStream, ResponseStream, StreamingCall};
use crate::error::{CallError, CodecError, SendError};
use crate::session::calls::EncodedValue;
use crate::session::calls::items::{CallEnd, CallKind};
use crate::session::calls::streams::{ItemReader, ItemWriter};
use crate::shared::Shared;
use crate::trace::TraceContext;
use crate::wire::{CallStatus, Cause, Explanation};

impl Node {
    /// Calls a method that takes a stream of requests and returns one response. Await the returned
    /// [`ClientStreamingCall`]. See [`Node::handle_client_stream`] for an example.
    pub fn call_client_stream<Q: Message, I: Message, R: Message>(
        &self,
        to: impl Destination,
        method: Method<Q, R, RequestStream<I>>,
        request: Q,
    ) -> ClientStreamingCall<Q, I, R> {
        let parts = CallParts::new(self.shared(), method.coders(), method.retyped(), request);
        ClientStreamingCall::new(parts, to.into_route(), Coder::of())
    }

    /// Calls a method that streams in both directions. Await the returned [`BidiStreamingCall`]. See
    /// [`Node::handle_bidi_stream`] for an example.
    pub fn call_bidi_stream<Q: Message, I: Message, R: Message>(
        &self,
        to: impl Destination,
        method: Method<Q, R, RequestStream<I>>,
        request: Q,
    ) -> BidiStreamingCall<Q, I, R> {
        let parts = CallParts::new(self.shared(), method.coders(), method.retyped(), request);
        BidiStreamingCall::new(parts, to.into_route(), Coder::of())
    }
}

/// Declares the builder of a call with streamed requests.
macro_rules! builder {
    ($(#[$doc:meta])* $name:ident: $kind:ident -> $responses:ident, $wrap:expr) => {
        $(#[$doc])*
        ///
        /// Returns when the handler starts, which takes one round trip. No streamed request is sent before that, so a
        /// call to a group goes on to another member if one rejects it. It stays with the member that has accepted it.
        ///
        /// The call then has no timeout by default, except within a handler, whose deadline also ends it. It fails
        /// when the session with the callee ends.
        ///
        /// # Errors
        /// [`CallError`] if the handler did not start.
        ///
        /// # Cancel safety
        /// If the future is dropped, the call is cancelled, and the callee drops the handler if it has started.
        #[must_use = "a call is made when it is awaited"]
        pub struct $name<Q, I, R> {
            call: StreamingCall<Q, R>,
            items: Coder<I>,
        }

        impl<Q, I, R> $name<Q, I, R> {
            pub(in crate::api::rpc) fn new(parts: CallParts<Q, R>, to: Route, items: Coder<I>) -> Self {
                Self { call: StreamingCall::new(parts, to).idle_timeout(None), items }
            }

            /// Sets the time within which the handler must start, including the time to connect. The default is
            /// [`Config::call_timeout`](crate::Config::call_timeout), which is 5 seconds by default.
            pub fn start_timeout(self, timeout: Duration) -> Self {
                Self { call: self.call.timeout(timeout), ..self }
            }

            /// Sets the timeout for the whole call, after which the handler is dropped. The maximum is one year.
            pub fn total_timeout(self, timeout: Duration) -> Self {
                Self { call: self.call.total_timeout(timeout), ..self }
            }

            /// Sets the timeout for each wait for a response. It starts when the caller begins to wait.
            pub fn idle_timeout(self, timeout: impl Into<Option<Duration>>) -> Self {
                Self { call: self.call.idle_timeout(timeout), ..self }
            }

            /// Sets the trace context of the call. See [`Call::trace`](crate::rpc::Call::trace).
            pub fn trace(self, trace: TraceContext) -> Self {
                Self { call: self.call.trace(trace), ..self }
            }

            /// Selects the member of a group by a key: see [`Call::key`](crate::rpc::Call::key).
            pub fn key(self, key: impl fmt::Display) -> Self {
                Self { call: self.call.key(key), ..self }
            }

            /// Declares that the handler may start more than once: see
            /// [`Call::idempotent`](crate::rpc::Call::idempotent). Only one handler receives the streamed requests.
            pub fn idempotent(self) -> Self {
                Self { call: self.call.idempotent(), ..self }
            }
        }

        impl<Q, I, R> fmt::Debug for $name<Q, I, R> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($name)).field(&self.call).finish()
            }
        }

        impl<Q: Send + 'static, I: 'static, R: Send + 'static> IntoFuture for $name<Q, I, R> {
            type Output = Result<(RequestSender<I>, $responses<R>), CallError>;
            type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

            fn into_future(self) -> Self::IntoFuture {
                let Self { call, items } = self;
                Box::pin(async move {
                    let (requests, responses) = call.start_with_requests(CallKind::$kind, items.kind).await?;
                    Ok((RequestSender { raw: RawRequestSender::new(requests), coder: items }, $wrap(responses)))
                })
            }
        }
    };
}

builder! {
    /// A call with a stream of requests and one response, created by [`Node::call_client_stream`]. It is made when it is
    /// awaited, and returns a [`RequestSender`] and a [`ResponseFuture`].
    ClientStreamingCall: ClientStream -> ResponseFuture, ResponseFuture
}

builder! {
    /// A call with streams in both directions, created by [`Node::call_bidi_stream`]. It is made when it is awaited, and
    /// returns a [`RequestSender`] and a [`ResponseStream`].
    BidiStreamingCall: BidiStream -> ResponseStream, std::convert::identity
}

/// Sends the streamed requests of a call.
///
/// **End them with [`finish`](Self::finish).** If the sender is dropped without it, the call is cancelled, and its
/// response is [`CallError::StreamInterrupted`]. So the handler never takes a part of the requests for all of them.
///
/// The sender is also a [`Sink`], so a stream can be forwarded into it:
///
/// ```
/// use distribute::error::SendError;
/// use distribute::rpc::RequestSender;
/// use futures_util::{Stream, StreamExt};
///
/// async fn upload(lines: impl Stream<Item = String>, requests: RequestSender<String>) -> Result<(), SendError> {
///     lines.map(Ok).forward(requests).await // also finishes the requests
/// }
/// ```
#[must_use = "dropping the sender cancels the call"]
pub struct RequestSender<I> {
    pub(in crate::api::rpc) raw: Box<RawRequestSender>,
    coder: Coder<I>,
}

/// Sends encoded requests.
pub(in crate::api::rpc) struct RawRequestSender {
    pub(in crate::api::rpc) shared: Arc<Shared>,
    pub(in crate::api::rpc) writer: Arc<ItemWriter>,
    responses: ItemReader,
    callee: RunningHandler,
    pub(in crate::api::rpc) deadline: Instant,
    pub(in crate::api::rpc) total_timeout: Duration,
    /// Error of the last request, if it was not sent.
    failure: Option<SendError>,
    is_finished: bool,
    /// A request that the `Sink` has taken, and has not sent yet.
    buffered: Option<Outlined<'static, Result<(), SendError>>>,
}

impl RawRequestSender {
    fn new(Requests { shared, writer, responses, callee, deadline, total_timeout }: Requests) -> Box<Self> {
        Box::new(Self {
            shared,
            writer: Arc::new(writer),
            responses,
            callee,
            deadline,
            total_timeout,
            failure: None,
            is_finished: false,
            buffered: None,
        })
    }

    pub(in crate::api::rpc) fn max_size(&self) -> usize {
        match &self.callee {
            RunningHandler::Local(..) => self.shared.config.max_message_size,
            RunningHandler::Peer { session, .. } => session.max_message,
        }
    }

    fn send(&mut self, value: Result<EncodedValue, CodecError>) -> Outlined<'_, Result<(), SendError>> {
        outline(async move {
            poll_fn(|context| self.poll_flush(context)).await?;
            let result = self.sending(value).await;
            self.on_sent(result)
        })
    }

    fn sending(&self, value: Result<EncodedValue, CodecError>) -> impl Future<Output = Result<(), SendError>> + use<> {
        let value = value.map_err(SendError::from);
        let value = value.and_then(|value| SendError::check_size(value.body.len(), self.max_size()).map(|()| value));
        let shared = self.shared.clone();
        let writer = self.writer.clone();
        let Self { deadline, total_timeout, .. } = *self;
        async move {
            tokio::task::consume_budget().await;
            let value = value?;
            match shared.in_runtime(|| timeout_at(deadline, writer.send(value))).await {
                Ok(true) => Ok(()),
                Ok(false) => Err(SendError::StreamClosed),
                Err(_) => Err(SendError::Timeout(total_timeout)),
            }
        }
    }

    fn on_sent(&mut self, result: Result<(), SendError>) -> Result<(), SendError> {
        self.failure = result.clone().err().filter(|error| *error != SendError::StreamClosed);
        result
    }

    fn start_send(&mut self, value: Result<EncodedValue, CodecError>) {
        assert!(self.buffered.is_none(), "`poll_ready` must succeed before `start_send`");
        self.buffered = Some(outline(self.sending(value)));
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        let Some(sending) = &mut self.buffered else { return Poll::Ready(Ok(())) };
        let result = ready!(sending.as_mut().poll(context));
        self.buffered = None;
        Poll::Ready(self.on_sent(result))
    }

    fn finish(&mut self) -> Result<(), SendError> {
        if self.is_finished {
            return Ok(());
        }
        if self.buffered.is_some() {
            return Err(SendError::Full);
        }
        if let Some(error) = self.failure.clone() {
            return Err(error);
        }
        self.writer.finish();
        self.is_finished = true;
        Ok(())
    }
}

impl<I> RequestSender<I> {
    /// Sends a request. Waits while the handler has a full window of unread requests. A request above 16 KiB that does
    /// not fit the window waits until the handler asks for it.
    ///
    /// Requests arrive in order and without gaps. This function returns when the request is accepted, which does not
    /// mean that the handler has read it. If the handler also streams, read its responses at the same time, because it
    /// may wait for that.
    ///
    /// # Errors
    /// - [`SendError::StreamClosed`] if the handler reads no more requests, or the call has ended. The response of the
    ///   call has the reason.
    /// - [`SendError::Timeout`] at the deadline of the call.
    /// - [`SendError::TooLarge`] or [`SendError::Codec`] for this request. The stream continues.
    ///
    /// # Cancel safety
    /// If the future is dropped, the request is not sent.
    pub async fn send(&mut self, item: I) -> Result<(), SendError> {
        self.raw.send(self.coder.encode(item)).await
    }

    /// Ends the requests. The handler reads the remaining ones, and can still respond. Never waits.
    ///
    /// # Errors
    /// The error of the last [`send`](Self::send), unless that was [`SendError::StreamClosed`]. The requests are then
    /// incomplete, so the call is cancelled.
    pub fn finish(mut self) -> Result<(), SendError> {
        self.raw.finish()
    }
}

/// The sink buffers one request. Closing it flushes, and then [finishes](RequestSender::finish) the requests. If you
/// call `finish` yourself while a request is still buffered, it fails with [`SendError::Full`].
impl<I> Sink<I> for RequestSender<I> {
    type Error = SendError;

    fn poll_ready(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        self.poll_flush(context)
    }

    fn start_send(mut self: Pin<&mut Self>, item: I) -> Result<(), SendError> {
        let value = self.coder.encode(item);
        self.raw.start_send(value);
        Ok(())
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        self.raw.poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        ready!(self.raw.poll_flush(context))?;
        Poll::Ready(self.raw.finish())
    }
}

impl Drop for RawRequestSender {
    fn drop(&mut self) {
        if !self.is_finished && !self.writer.is_aborted() {
            let end = match Instant::now() < self.deadline {
                true => CallEnd::Explained(Explanation::new(Cause::Interrupted, "caller did not finish its requests")),
                false => CallEnd::Status(CallStatus::DeadlineExceeded),
            };
            // First, because the reader of the responses forgets a call that has ended.
            if matches!(self.callee, RunningHandler::Peer { .. }) {
                self.callee.cancel();
            }
            self.responses.cut(end);
            self.callee.cancel();
        }
    }
}

impl<I> fmt::Debug for RequestSender<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestSender").finish_non_exhaustive()
    }
}

/// Future of the response to a [`ClientStreamingCall`]. The handler may respond before it has read all requests.
///
/// # Errors
/// [`CallError`] if the call fails or its deadline passes.
///
/// # Cancel safety
/// Dropping the future cancels the call. To wait for it more than once, for example in `select!`, await a mutable
/// reference to it.
#[must_use = "dropping the response cancels the call"]
pub struct ResponseFuture<R>(ResponseStream<R>);

impl<R> Future for ResponseFuture<R> {
    type Output = Result<R, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll_next(context).map(|response| response.unwrap_or(Err(CallError::Cancelled)))
    }
}

impl<R> fmt::Debug for ResponseFuture<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ResponseFuture").field(&self.0).finish()
    }
}
