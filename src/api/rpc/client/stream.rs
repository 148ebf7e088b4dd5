//! Calls with a stream of responses.

use std::fmt;
use std::future::{Future, IntoFuture, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::task::coop::cooperative;

use super::call::encode_request;
use super::outcome::{Response, decode_response};
use super::read_timer::Pauses;
use super::responses::{Opening, Requests, Responses};
use super::span::ClientSpan;
use crate::api::message::coder::Coder;
use crate::api::retry::Retry;
use crate::api::rpc::destination::Route;
use crate::api::rpc::{CallOptions, CallParts};
use crate::config::LONGEST;
use crate::error::CallError;
use crate::session::calls::items::CallKind;
use crate::session::schemas::TypeInfo;
use crate::trace::TraceContext;
use crate::util::sync::lock;

/// A streaming call, created by [`Node::call_stream`](crate::Node::call_stream). It is made when it is awaited, and
/// returns a [`ResponseStream`].
///
/// Returns when the request is accepted, before the handler starts. If a member of a group then rejects the call, the
/// first read of the stream repeats it on another member.
///
/// The call stays with the member that starts its handler, unless it is [`idempotent`](Self::idempotent).
///
/// # Errors
/// [`CallError`] if the request was not sent.
///
/// # Cancel safety
/// If the future is dropped, the request is not sent.
#[must_use = "a call is made when it is awaited"]
pub struct StreamingCall<Q, R> {
    parts: CallParts<Q, R>,
    to: Route,
    total_timeout: Duration,
    /// `None` for the timeout of `parts`.
    idle_timeout: Option<Duration>,
    retry: Option<Retry>,
}

impl<Q, R> StreamingCall<Q, R> {
    pub(in crate::api::rpc) fn new(parts: CallParts<Q, R>, to: Route) -> Self {
        Self { parts, to, total_timeout: LONGEST, idle_timeout: None, retry: None }
    }

    /// Sets the timeout for connecting, and then for each response. The default is
    /// [`Config::call_timeout`](crate::Config::call_timeout), which is 5 seconds by default. The maximum is one year.
    ///
    /// The time between two reads of the stream does not count, and the times of dropped reads add up. With `Stream` or
    /// `AsyncRead`, a pause counts if it is shorter than an eighth of the timeout plus 250 ms.
    ///
    /// For a stream that may be quiet, also set [`idle_timeout`](Self::idle_timeout).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.parts.options.set_timeout(timeout);
        self
    }

    /// Sets the timeout for each response, but not for connecting. With `None`, the stream may be quiet for any time,
    /// and still fails when the session with the callee ends. The default is the [`timeout`](Self::timeout).
    pub fn idle_timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.idle_timeout = Some(timeout.into().map_or(LONGEST, |timeout| timeout.min(LONGEST)));
        self
    }

    /// Sets the timeout for the whole stream, after which the handler is dropped. It includes the time between reads.
    /// There is no such timeout by default, except within a handler, whose deadline also ends its streaming calls.
    pub fn total_timeout(mut self, timeout: Duration) -> Self {
        self.total_timeout = timeout.min(LONGEST);
        self
    }

    /// Sets the trace context of the call. See [`Call::trace`](crate::rpc::Call::trace).
    pub fn trace(mut self, trace: TraceContext) -> Self {
        self.parts.options.trace = Some(trace);
        self
    }

    /// Selects the member of a group by a key: see [`Call::key`](crate::rpc::Call::key).
    pub fn key(mut self, key: impl fmt::Display) -> Self {
        self.to.set_key(&key.to_string());
        self
    }

    /// Repeats the call as long as no handler has started it, by the rules of [`Call::retry`](crate::rpc::Call::retry). An
    /// [`idempotent`](Self::idempotent) call is repeated until its first response. The default is a single attempt.
    ///
    /// A callee does not confirm the start of a stream. So if it rejects the request, the first read makes the further attempts,
    /// and returns the last error. The [`total_timeout`](Self::total_timeout) includes all attempts.
    pub fn retry(mut self, retry: Retry) -> Self {
        self.retry = Some(retry);
        self
    }

    /// Declares that the handler may run more than once: see [`Call::idempotent`](crate::rpc::Call::idempotent). A call
    /// to a group is repeated only until its first response, and not because that response takes long.
    pub fn idempotent(mut self) -> Self {
        self.parts.options.is_idempotent = true;
        self
    }
}

impl<Q, R> fmt::Debug for StreamingCall<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { parts, to, total_timeout, .. } = self;
        let mut output = parts.debug(f, "StreamingCall");
        output.field("to", to).field("total_timeout", total_timeout).finish_non_exhaustive()
    }
}

impl<Q: Send + 'static, R: Send + 'static> IntoFuture for StreamingCall<Q, R> {
    type Output = Result<ResponseStream<R>, CallError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(cooperative(self.run()))
    }
}

impl<Q: Send + 'static, R: Send + 'static> StreamingCall<Q, R> {
    fn prepare(self, kind: CallKind, items: Option<TypeInfo>) -> (Opening, Coder<R>) {
        let Self {
            parts: CallParts { shared, method, coders, request, options },
            to,
            total_timeout,
            idle_timeout,
            retry,
        } = self;
        let mut started = CallOptions { timeout: total_timeout, ..options }.start();
        let opening = Opening {
            span: ClientSpan::start(method.name(), &mut started.trace),
            request: encode_request(&coders, request, to.is_group()),
            kind,
            items,
            shared,
            to,
            method: method.name().to_owned(),
            started,
            retry,
            start_timeout: options.timeout,
            idle_timeout: idle_timeout.unwrap_or(options.timeout),
            pauses: Pauses::default(),
        };
        (opening, coders.1)
    }

    /// Makes a call with streamed requests of the type `items`, and waits until its handler starts.
    pub(super) async fn start_with_requests(
        self,
        kind: CallKind,
        items: TypeInfo,
    ) -> Result<(Requests, ResponseStream<R>), CallError> {
        let (opening, coder) = self.prepare(kind, Some(items));
        let (responses, requests) = opening.until_started().await?;
        let responses = ResponseStream { state: State::Open(responses), coder, pauses: opening.pauses };
        Ok((requests.expect("the call streams requests"), responses))
    }

    async fn run(self) -> Result<ResponseStream<R>, CallError> {
        let (opening, coder) = self.prepare(CallKind::ServerStream, None);
        let pauses = opening.pauses.clone();
        if matches!(opening.to, Route::Node(_)) && opening.retry.is_none() {
            let (responses, _) = opening.until_sent().await?;
            return Ok(ResponseStream { state: State::Open(responses), coder, pauses });
        }
        let is_sent = Arc::new(AtomicBool::new(false));
        let on_sent = is_sent.clone();
        let mut first: FirstResponse<R> = Box::pin(async move {
            let response = Response::new(coder);
            let (responses, _) = opening.until_first_response(&response, &on_sent).await?;
            Ok((responses, response.take()))
        });
        let sending = poll_fn(|context| match first.as_mut().poll(context) {
            Poll::Pending if is_sent.load(Ordering::Relaxed) => Poll::Ready(Ok(())),
            polled => polled.map_ok(|_| unreachable!("the call pauses before it reads")),
        });
        sending.await?;
        Ok(ResponseStream { state: State::First(Mutex::new(first)), coder, pauses })
    }
}

/// Responses of a streaming call, in the order in which they were sent. Also a [`Stream`](futures_core::Stream).
///
/// The callee can send up to one window of unread responses, and then waits: see
/// [`RpcConfig::stream_window`](crate::config::RpcConfig::stream_window). A complete stream ends with `None`. One that
/// broke off ends with an error, which is followed by `None`. Dropping the stream cancels the call, unless the handler has
/// [ended only its responses](crate::rpc::ByteWriter).
///
/// See [`Node::handle_stream`](crate::Node::handle_stream) for an example.
///
/// All transfers to one node share the network path, and small calls and messages go ahead of them.
///
/// # Streams that break off
/// The last value of the stream tells why it is incomplete:
/// - [`CallError::StreamInterrupted`] if the handler has returned an error, or has
///   returned without the `shutdown` of its [writer](crate::rpc::ByteWriter).
/// - The same error if the caller has dropped its [`RequestSender`](crate::rpc::RequestSender) without `finish`, or its
///   writer without `shutdown`. The handler is dropped then.
/// - The same error if the handler could not decode a streamed request. The handler gets the cause from
///   [`RequestStream::next`](crate::rpc::RequestStream::next).
/// - [`CallError::ResponseTooLarge`] or [`CallError::UnencodableResponse`] if the handler has returned after a response
///   that could not be sent. The handler gets the cause from [`StreamSender::send`](crate::rpc::StreamSender::send).
/// - [`CallError::Panicked`] if the handler has panicked.
/// - [`CallError::Timeout`] if a timeout has passed, and [`CallError::Disconnected`] if the session has ended. The
///   handler is dropped in both cases.
pub struct ResponseStream<R> {
    state: State<R>,
    coder: Coder<R>,
    pauses: Pauses,
}

/// A read of a stream. Dropping it pauses the timeout.
struct Read<'a, R> {
    stream: &'a mut ResponseStream<R>,
    is_waiting: bool,
}

impl<R> Drop for Read<'_, R> {
    fn drop(&mut self) {
        if self.is_waiting {
            self.stream.pauses.record();
        }
    }
}

enum State<R> {
    /// A call to a name or a group, or with retries, before its first response. The mutex only makes the type `Sync`.
    First(Mutex<FirstResponse<R>>),
    Open(Box<Responses>),
    /// No callee has responded.
    Failed,
}

type Item<R> = Option<Result<R, CallError>>;
type FirstResponse<R> = Pin<Box<dyn Future<Output = Result<(Box<Responses>, Option<R>), CallError>> + Send>>;

impl<R> ResponseStream<R> {
    /// Waits for the next response. Returns `None` at the end of the stream, and after an error.
    ///
    /// # Errors
    /// - [`CallError::Timeout`] if no response arrived in time.
    /// - [`CallError::Disconnected`] if the session ended.
    /// - [`CallError::BadResponse`] if the response cannot be decoded.
    /// - [`CallError::StreamInterrupted`], [`CallError::ResponseTooLarge`] or [`CallError::UnencodableResponse`] if the
    ///   handler could not send all responses.
    /// - Other errors as reported by the callee.
    ///
    /// All responses before the error are returned first.
    ///
    /// # Cancel safety
    /// No response is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<R, CallError>> {
        let mut read = Read { stream: self, is_waiting: false };
        poll_fn(|context| {
            let item = read.stream.poll_item(context);
            read.is_waiting = item.is_pending();
            item
        })
        .await
    }

    /// Cancels the call. Returns whether the request was never sent.
    #[cfg(all(test, feature = "sim"))]
    pub(crate) fn cancel(&mut self) -> bool {
        let State::Open(responses) = &mut self.state else { panic!("not a call to a node") };
        responses.cancel()
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Item<R>> {
        let first = match &mut self.state {
            State::Open(responses) => {
                let Some((schema, body)) = ready!(responses.poll_item(context))? else { return Poll::Ready(None) };
                let item = decode_response(&responses.shared, &responses.method, &self.coder, &schema, body);
                responses.on_decoded(item.as_ref().err());
                return Poll::Ready(Some(item));
            }
            State::First(first) => ready!(lock(first).as_mut().poll(context)),
            State::Failed => return Poll::Ready(None),
        };
        let (state, item) = match first {
            Ok((responses, first)) => (State::Open(responses), first.map(Ok)),
            Err(error) => (State::Failed, Some(Err(error))),
        };
        self.state = state;
        Poll::Ready(item)
    }
}

impl<R> futures_core::Stream for ResponseStream<R> {
    type Item = Result<R, CallError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_item(context)
    }
}

impl<R> fmt::Debug for ResponseStream<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut output = f.debug_struct("ResponseStream");
        if let State::Open(responses) = &self.state {
            output.field("callee", &responses.callee).field("method", &responses.method);
        }
        output.finish_non_exhaustive()
    }
}
