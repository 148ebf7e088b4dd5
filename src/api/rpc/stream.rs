//! Calls with a stream of responses.

use std::fmt;
use std::future::{Future, IntoFuture, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::coop::{cooperative, poll_proceed};
use tokio::time::{Instant, Sleep};

use super::balance::{Attempt, Attempts, Plan};
use super::call::{Callee, decode_response, encode_request, ended, local_request, resolve, unsent};
use super::destination::{Route, Target};
use super::{CallParts, within_call};
use crate::api::message::coder::Coder;
use crate::config::LONGEST;
use crate::error::CallError;
use crate::id::NodeId;
use crate::proto::balance::{Kind, MethodKey};
use crate::session::Session;
use crate::session::calls::outgoing::RequestError;
use crate::session::calls::{EncodedValue, OutgoingRequest};
use crate::session::handlers::CallState;
use crate::session::response_stream::{CallEnd, ResponseStreamCredit, ResponseStreamState};
use crate::session::schemas::TypeInfo;
use crate::session::traffic::CallCounters;
use crate::shared::Shared;
use crate::shared::methods::{EndOnDrop, stream_local};
use crate::sync::lock;
use crate::trace::TraceContext;
use crate::wire::CallStatus;

/// A streaming call, created by [`Node::call_stream`](crate::Node::call_stream). It is made when it is awaited, and
/// returns a [`ResponseStream`].
///
/// Returns when the request is accepted, before the handler starts. If a member of a group then rejects the call, the
/// first read of the stream repeats it on another member.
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
}

impl<Q, R> StreamingCall<Q, R> {
    pub(super) fn new(parts: CallParts<Q, R>, to: Route) -> Self {
        Self { parts, to, total_timeout: LONGEST }
    }

    /// Sets the timeout for connecting, and then for each response. The default is
    /// [`Config::call_timeout`](crate::Config::call_timeout), which is 5 seconds by default. The maximum is one year.
    ///
    /// The time between two reads of the stream does not count.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.parts.options.set_timeout(timeout);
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

    /// Declares that the handler may run more than once: see [`Call::idempotent`](crate::rpc::Call::idempotent). A call
    /// to a group is repeated only until its first response, and not because that response takes long.
    pub fn idempotent(mut self) -> Self {
        self.parts.options.is_idempotent = true;
        self
    }
}

impl<Q, R> fmt::Debug for StreamingCall<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { parts, to, total_timeout } = self;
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
    async fn run(self) -> Result<ResponseStream<R>, CallError> {
        let Self { parts: CallParts { shared, method, coders, request, options }, to, total_timeout } = self;
        let now = Instant::now();
        let deadline = within_call(now + total_timeout);
        let total = deadline.saturating_duration_since(now);
        let opening = Opening {
            request: encode_request(&coders, request, to.is_group())?,
            coder: coders.1,
            shared,
            to,
            method: method.name().to_owned(),
            trace: options.trace.or_else(TraceContext::current),
            timeout: options.timeout,
            total,
            deadline,
        };
        let open_by = now + options.timeout.min(total);
        if let Route::Node(target) = &opening.to {
            return Ok(ResponseStream(State::Open(opening.open(target, open_by).await?)));
        }
        let (method, is_idempotent) = (MethodKey::of(method.name()), options.is_idempotent);
        let plan = Plan { method, kind: Kind::Stream, is_idempotent, deadline: open_by };
        let mut attempts = Attempts::new(&opening.shared, opening.to.clone(), plan);
        let mut attempt = attempts.first()?;
        let responses = loop {
            match opening.open(&Target::Id(attempt.callee.clone()), attempt.connect_by).await {
                Ok(responses) => break responses,
                Err(error) => attempt = attempts.after_failure(attempt, error).ok_or_else(|| attempts.error())?,
            }
        };
        Ok(ResponseStream(State::First(Mutex::new(Box::pin(opening.first_response(responses, attempt, attempts))))))
    }
}

/// Request of a streaming call.
struct Opening<R> {
    shared: Arc<Shared>,
    to: Route,
    method: String,
    request: EncodedValue,
    coder: Coder<R>,
    trace: Option<TraceContext>,
    /// Timeout for each response. `total` is the timeout for the whole stream, which ends at `deadline`.
    timeout: Duration,
    total: Duration,
    deadline: Instant,
}

impl<R: Send> Opening<R> {
    /// Waits for the first response, and repeats the call on other nodes as long as it is not executed.
    async fn first_response(
        self,
        responses: Responses<R>,
        attempt: Attempt<Route>,
        mut attempts: Attempts<Route>,
    ) -> Result<(Responses<R>, Option<R>), CallError> {
        attempts.plan.deadline = self.deadline.min(Instant::now() + self.timeout);
        let (mut opened, opening) = (Some(responses), &self);
        let read = |node, connect_by| {
            let opened = opened.take();
            async move {
                let mut responses = match opened {
                    Some(responses) => responses,
                    None => opening.open(&Target::Id(node), connect_by).await?,
                };
                let first = poll_fn(|context| responses.poll_item(context)).await.transpose()?;
                Ok((responses, first))
            }
        };
        attempts.run(attempt, read, |(_, first)| first.as_ref().is_some_and(self.coder.is_failure)).await
    }

    /// Sends the request to a node.
    async fn open(&self, target: &Target, by: Instant) -> Result<Responses<R>, CallError> {
        let Self { ref shared, ref method, ref request, trace, total, deadline, .. } = *self;
        let timeout = by.saturating_duration_since(Instant::now());
        let window = shared.config.rpc.stream_window as u64;
        let opening = async {
            loop {
                let items = ResponseStreamState::new(window);
                match resolve(shared, target, method, request.body.len()).await? {
                    Callee::Local(callee) => {
                        let call = CallState::new(callee.clone(), true, deadline, trace);
                        let request = local_request(call, method, request.clone());
                        let (_running, out) = stream_local(shared, request, &items, window);
                        return Ok((Source::Local { _running, out }, callee, items));
                    }
                    Callee::Peer(session, room) => {
                        let timeout_ms = deadline.saturating_duration_since(Instant::now()).as_millis() as u64;
                        let outgoing = OutgoingRequest { method, request, timeout_ms, trace };
                        match session.calls().request_items(room, outgoing, items.clone(), window) {
                            Ok((id, _wanted)) => {
                                let callee = session.peer.clone();
                                return Ok((Source::Peer { session, id, _wanted }, callee, items));
                            }
                            Err(RequestError::Overloaded) => return Err(CallError::Overloaded),
                            // The session is closing, and `resolve` waits for the next one.
                            Err(RequestError::SessionEnded) => {}
                        }
                    }
                }
            }
        };
        let opened = shared.in_runtime(|| tokio::time::timeout_at(by, opening)).await;
        let (source, callee, items) = opened.map_err(|_| unsent(shared, target.name(), timeout))??;
        CallCounters::count(&shared.counters.made);
        Ok(Responses {
            shared: shared.clone(),
            source: Some(source),
            callee,
            method: method.clone(),
            request: request.kind,
            items,
            timeout: self.timeout,
            total,
            deadline,
            timer: Box::pin(shared.in_runtime(|| tokio::time::sleep_until(deadline))),
            is_waiting: false,
            coder: self.coder,
        })
    }
}

/// Responses of a streaming call, in the order in which they were sent. Also a [`Stream`](futures_core::Stream).
///
/// The callee can send up to one window of unread responses
/// ([`RpcConfig::stream_window`](crate::config::RpcConfig::stream_window), 256 KiB by default) and then waits. The
/// stream ends with `None`, or after the first error. Dropping it cancels the call.
///
/// See [`Node::handle_stream`](crate::Node::handle_stream) for an example.
pub struct ResponseStream<R>(State<R>);

enum State<R> {
    /// A call to a name or a group, before its first response. The mutex only makes the type `Sync`.
    First(Mutex<FirstResponse<R>>),
    Open(Responses<R>),
    /// No callee has responded.
    Failed,
}

type Item<R> = Option<Result<R, CallError>>;
type FirstResponse<R> = Pin<Box<dyn Future<Output = Result<(Responses<R>, Option<R>), CallError>> + Send>>;

/// Responses of one callee.
struct Responses<R> {
    shared: Arc<Shared>,
    /// `None` once the stream has ended.
    source: Option<Source>,
    callee: NodeId,
    method: String,
    request: TypeInfo,
    items: Arc<ResponseStreamState>,
    /// Timeout for each response. `total` is the timeout for the whole stream.
    timeout: Duration,
    total: Duration,
    deadline: Instant,
    timer: Pin<Box<Sleep>>,
    is_waiting: bool,
    coder: Coder<R>,
}

/// Origin of the responses. Dropping it cancels the call.
#[derive(Debug)]
enum Source {
    Local { _running: EndOnDrop, out: Arc<ResponseStreamCredit> },
    Peer { session: Arc<Session>, id: u64, _wanted: Option<oneshot::Receiver<()>> },
}

impl Source {
    fn credit(&self, limit: u64) {
        match self {
            Self::Local { out, .. } => out.grant(limit),
            Self::Peer { session, id, .. } => session.calls().credit(*id, limit),
        }
    }

    /// Cancels the call. Returns whether the request was never sent.
    fn cancel(&mut self) -> bool {
        match self {
            Self::Local { .. } => false,
            Self::Peer { session, id, _wanted } => {
                let is_unsent = session.calls().cancel(*id);
                *_wanted = None;
                is_unsent
            }
        }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl<R> ResponseStream<R> {
    /// Waits for the next response. Returns `None` at the end of the stream, and after an error.
    ///
    /// # Errors
    /// - [`CallError::Timeout`] if no response arrived in time.
    /// - [`CallError::Disconnected`] if the session ended.
    /// - [`CallError::BadResponse`] if the response cannot be decoded.
    /// - Other errors as reported by the callee.
    ///
    /// All responses before the error are returned first.
    ///
    /// # Cancel safety
    /// No response is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<R, CallError>> {
        poll_fn(|context| self.poll_item(context)).await
    }

    /// Cancels the call. Returns whether the request was never sent.
    #[cfg(all(test, feature = "sim"))]
    pub(crate) fn cancel(&mut self) -> bool {
        let State::Open(responses) = &mut self.0 else { panic!("not a call to a node") };
        responses.cancel()
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Item<R>> {
        let first = match &mut self.0 {
            State::Open(responses) => return responses.poll_item(context),
            State::First(first) => ready!(lock(first).as_mut().poll(context)),
            State::Failed => return Poll::Ready(None),
        };
        let (state, item) = match first {
            Ok((responses, first)) => (State::Open(responses), first.map(Ok)),
            Err(error) => (State::Failed, Some(Err(error))),
        };
        self.0 = state;
        Poll::Ready(item)
    }
}

impl<R> Responses<R> {
    /// Cancels the call. Returns whether the request was never sent.
    fn cancel(&mut self) -> bool {
        self.source.as_mut().is_some_and(Source::cancel)
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<R, CallError>>> {
        let coop = ready!(poll_proceed(context));
        let Some(source) = &self.source else {
            coop.made_progress();
            return Poll::Ready(None);
        };
        if let Poll::Ready((item, limit)) = self.items.poll_take(context) {
            coop.made_progress();
            self.is_waiting = false;
            if let Some(limit) = limit {
                source.credit(limit);
            }
            return Poll::Ready(match item {
                Ok((signature, body)) => {
                    match decode_response(&self.shared, &self.method, &self.coder, &signature, body) {
                        Ok(item) => Some(Ok(item)),
                        Err(error) => Some(Err(self.fail(error))),
                    }
                }
                Err(end) => self.ended(end).map(Err),
            });
        }
        if !std::mem::replace(&mut self.is_waiting, true) {
            let until = self.deadline.min(Instant::now() + self.timeout);
            self.timer.as_mut().reset(until);
        }
        ready!(self.timer.as_mut().poll(context));
        let timeout = if Instant::now() >= self.deadline { self.total } else { self.timeout };
        let error = match self.cancel() {
            true => unsent(&self.shared, self.callee.name(), timeout).into(),
            false => CallError::Timeout(timeout),
        };
        Poll::Ready(Some(Err(self.fail(error))))
    }

    /// Handles the end of the stream.
    fn ended(&mut self, end: CallEnd) -> Option<CallError> {
        if let Some(Source::Peer { session, id, .. }) = &self.source {
            session.calls().forget(*id);
        }
        match end {
            CallEnd::Status(CallStatus::Ok) => {
                self.source = None;
                CallCounters::count(&self.shared.counters.answered);
                None
            }
            end => Some(self.fail(ended(end, &self.callee, (&self.method, self.request), self.total))),
        }
    }

    /// Ends the stream with an error.
    fn fail(&mut self, error: CallError) -> CallError {
        self.source = None;
        let counters = &self.shared.counters;
        CallCounters::count(match error {
            CallError::Timeout(_) => &counters.timed_out,
            _ => &counters.failed,
        });
        error
    }
}

impl<R> futures_core::Stream for ResponseStream<R> {
    type Item = Result<R, CallError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_item(context)
    }
}

impl<R> Drop for Responses<R> {
    fn drop(&mut self) {
        if self.source.is_some() {
            CallCounters::count(&self.shared.counters.given_up);
        }
    }
}

impl<R> fmt::Debug for ResponseStream<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut output = f.debug_struct("ResponseStream");
        if let State::Open(Responses { callee, method, .. }) = &self.0 {
            output.field("callee", callee).field("method", method);
        }
        output.finish_non_exhaustive()
    }
}
