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
use super::call::{self, decode_response, encode_request, ended, local_request, resolve, unsent};
use super::destination::{Route, Target};
use super::{CallParts, within_call};
use crate::api::message::coder::Coder;
use crate::config::LONGEST;
use crate::error::CallError;
use crate::id::NodeId;
use crate::proto::balance::{Kind, MethodKey};
use crate::session::Session;
use crate::session::calls::items::{CallEnd, CallKind, CallerItems};
use crate::session::calls::outgoing::RequestError;
use crate::session::calls::streams::{ItemReader, ItemWriter};
use crate::session::calls::{EncodedValue, OutgoingRequest};
use crate::session::handlers::CallState;
use crate::session::schemas::{TypeInfo, Usage};
use crate::session::traffic::CallCounters;
use crate::shared::Shared;
use crate::shared::methods::{HandlerRequest, stream_local};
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
    /// `None` for the timeout of `parts`.
    idle_timeout: Option<Duration>,
}

impl<Q, R> StreamingCall<Q, R> {
    pub(super) fn new(parts: CallParts<Q, R>, to: Route) -> Self {
        Self { parts, to, total_timeout: LONGEST, idle_timeout: None }
    }

    /// Sets the timeout for connecting, and then for each response. The default is
    /// [`Config::call_timeout`](crate::Config::call_timeout), which is 5 seconds by default. The maximum is one year.
    ///
    /// The time between two reads of the stream does not count. For a stream that may be quiet, also set
    /// [`idle_timeout`](Self::idle_timeout).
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
    /// Returns the request, and the plan for its attempts.
    fn prepare(self, kind: CallKind, items: Option<TypeInfo>) -> Result<(Opening<R>, Plan), CallError> {
        let Self { parts: CallParts { shared, method, coders, request, options }, to, total_timeout, idle_timeout } =
            self;
        let now = Instant::now();
        let deadline = within_call(now + total_timeout);
        let total = deadline.saturating_duration_since(now);
        let opening = Opening {
            request: encode_request(&coders, request, to.is_group())?,
            kind,
            items,
            coder: coders.1,
            shared,
            to,
            method: method.name().to_owned(),
            trace: options.trace.or_else(TraceContext::current),
            timeout: idle_timeout.unwrap_or(options.timeout),
            total,
            deadline,
        };
        let (method, is_idempotent) = (MethodKey::of(method.name()), options.is_idempotent);
        Ok((opening, Plan { method, kind: Kind::Stream, is_idempotent, deadline: now + options.timeout.min(total) }))
    }

    /// Makes a call with streamed requests of the type `items`, and waits until its handler starts.
    pub(super) async fn start_with_requests(
        self,
        kind: CallKind,
        items: TypeInfo,
    ) -> Result<(Requests, ResponseStream<R>), CallError> {
        let (opening, plan) = self.prepare(kind, Some(items))?;
        let (opening, timeout) = (&opening, plan.deadline.saturating_duration_since(Instant::now()));
        let start = |target: Target, connect_by| async move {
            let (mut responses, requests) = opening.open(&target, connect_by).await?;
            let requests = requests.expect("the call streams requests");
            match opening.shared.in_runtime(|| tokio::time::timeout_at(plan.deadline, requests.writer.started())).await
            {
                Err(_) => return Err(responses.timed_out(timeout)),
                Ok(true) => {}
                // A response may also have overtaken the credit.
                Ok(false) => responses.items.take_failure().and_then(|end| responses.ended(end)).map_or(Ok(()), Err)?,
            }
            Ok((requests, ResponseStream(State::Open(responses.into()))))
        };
        if let Route::Node(target) = &opening.to {
            return start(target.clone(), plan.deadline).await;
        }
        let mut attempts = Attempts::new(&opening.shared, opening.to.clone(), plan);
        let first = attempts.first()?;
        attempts.run(first, |node, connect_by| start(Target::Id(node), connect_by), |_| false).await
    }

    async fn run(self) -> Result<ResponseStream<R>, CallError> {
        let (opening, plan) = self.prepare(CallKind::ServerStream, None)?;
        if let Route::Node(target) = &opening.to {
            return Ok(ResponseStream(State::Open(opening.open(target, plan.deadline).await?.0.into())));
        }
        let timeout = plan.deadline.saturating_duration_since(Instant::now());
        let mut attempts = Attempts::new(&opening.shared, opening.to.clone(), plan);
        let mut attempt = attempts.first()?;
        let responses = loop {
            match opening.open(&Target::Id(attempt.callee.clone()), attempt.connect_by).await {
                Ok((responses, _)) => break responses,
                Err(error) => attempt = attempts.after_failure(attempt, error).ok_or_else(|| attempts.error())?,
            }
        };
        Ok(ResponseStream(State::First(Mutex::new(Box::pin(
            opening.first_response(responses, attempt, attempts, timeout),
        )))))
    }
}

/// Request of a streaming call.
struct Opening<R> {
    shared: Arc<Shared>,
    to: Route,
    method: String,
    request: EncodedValue,
    kind: CallKind,
    /// Type of the streamed requests.
    items: Option<TypeInfo>,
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
        timeout: Duration,
    ) -> Result<(Responses<R>, Option<R>), CallError> {
        attempts.plan.deadline = self.deadline.min(Instant::now() + timeout);
        let (mut opened, opening) = (Some(responses), &self);
        let read = |node, connect_by| {
            let opened = opened.take();
            async move {
                let mut responses = match opened {
                    Some(responses) => responses,
                    None => opening.open(&Target::Id(node), connect_by).await?.0,
                };
                let first = poll_fn(|context| responses.poll_item(context)).await.transpose()?;
                Ok((responses, first))
            }
        };
        attempts.run(attempt, read, |(_, first)| first.as_ref().is_some_and(self.coder.is_failure)).await
    }

    /// Sends the request to a node.
    async fn open(&self, target: &Target, by: Instant) -> Result<(Responses<R>, Option<Requests>), CallError> {
        let Self { ref shared, ref method, ref request, kind, items: item_type, trace, total, deadline, .. } = *self;
        let timeout = by.saturating_duration_since(Instant::now());
        let window = shared.config.rpc.stream_window as u64;
        let opening = async {
            loop {
                match resolve(shared, target, method, request).await? {
                    call::Callee::Local(node) => {
                        let call = CallState::new(node.clone(), true, deadline, trace);
                        let schema = item_type.map(|kind| Arc::new(kind.signature(Usage::Response)));
                        let request =
                            HandlerRequest { items: schema, ..local_request(call.clone(), method, request.clone()) };
                        let items = CallerItems::new(kind, window, None);
                        let (streams, of_handler) = items.to_own_node(window);
                        stream_local(shared, request, kind, &items, of_handler);
                        return Ok((Source { callee: Callee::Local(call), _wanted: None }, node, streams));
                    }
                    call::Callee::Peer(session, room) => {
                        let timeout_ms = deadline.saturating_duration_since(Instant::now()).as_millis() as u64;
                        let outgoing = OutgoingRequest { method, request, timeout_ms, trace, items: item_type };
                        let (items, node) = (CallerItems::new(kind, window, Some(&session)), session.peer.clone());
                        match session.calls().request_items(room, outgoing, &items) {
                            Ok((id, _wanted)) => {
                                let streams = items.to_peer(&session, id);
                                return Ok((Source { callee: Callee::Peer { session, id }, _wanted }, node, streams));
                            }
                            Err(RequestError::Overloaded) => return Err(CallError::Overloaded),
                            Err(RequestError::Unsupported) => {
                                return Err(CallError::RequestStreamUnsupported(node.name().clone()));
                            }
                            // The session is closing, and `resolve` waits for the next one.
                            Err(RequestError::SessionEnded) => {}
                        }
                    }
                }
            }
        };
        let opened = shared.in_runtime(|| tokio::time::timeout_at(by, opening)).await;
        let (source, callee, (writer, items)) = opened.map_err(|_| unsent(shared, target.name(), timeout))??;
        CallCounters::count(&shared.counters.made);
        let requests = writer.map(|writer| Requests {
            shared: shared.clone(),
            writer,
            responses: items.clone(),
            callee: source.callee.clone(),
            deadline,
            total_timeout: total,
        });
        let responses = Responses {
            shared: shared.clone(),
            source: Some(source),
            callee,
            method: method.clone(),
            request: request.kind,
            is_single: !kind.streams_responses(),
            items,
            timeout: self.timeout,
            total,
            deadline,
            timer: Box::pin(shared.in_runtime(|| tokio::time::sleep_until(deadline))),
            is_waiting: false,
            coder: self.coder,
        };
        Ok((responses, requests))
    }
}

/// Parts of a call that the sender of its streamed requests needs.
pub(super) struct Requests {
    pub(super) shared: Arc<Shared>,
    pub(super) writer: ItemWriter,
    pub(super) responses: ItemReader,
    pub(super) callee: Callee,
    pub(super) deadline: Instant,
    pub(super) total_timeout: Duration,
}

/// Responses of a streaming call, in the order in which they were sent. Also a [`Stream`](futures_core::Stream).
///
/// The callee can send up to one window of unread responses, and then waits: see
/// [`RpcConfig::stream_window`](crate::config::RpcConfig::stream_window). A complete stream ends with `None`. One that
/// broke off ends with an error, which is followed by `None`. Dropping the stream cancels the call.
///
/// See [`Node::handle_stream`](crate::Node::handle_stream) for an example.
pub struct ResponseStream<R>(State<R>);

enum State<R> {
    /// A call to a name or a group, before its first response. The mutex only makes the type `Sync`.
    First(Mutex<FirstResponse<R>>),
    Open(Box<Responses<R>>),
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
    /// Whether the call ends with its first response.
    is_single: bool,
    items: ItemReader,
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
struct Source {
    callee: Callee,
    /// Cancels the transfer of a large request. It is dropped after the request was withdrawn.
    _wanted: Option<oneshot::Receiver<()>>,
}

impl Drop for Source {
    fn drop(&mut self) {
        self.callee.cancel();
    }
}

/// Handler of a running call.
#[derive(Clone, Debug)]
pub(super) enum Callee {
    Local(Arc<CallState>),
    Peer { session: Arc<Session>, id: u64 },
}

impl Callee {
    /// Cancels the call. Returns whether the request was never sent.
    pub(super) fn cancel(&self) -> bool {
        match self {
            Self::Local(call) => call.end(),
            Self::Peer { session, id } => return session.calls().cancel(*id),
        }
        false
    }
}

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
            Ok((responses, first)) => (State::Open(responses.into()), first.map(Ok)),
            Err(error) => (State::Failed, Some(Err(error))),
        };
        self.0 = state;
        Poll::Ready(item)
    }
}

impl<R> Responses<R> {
    /// Cancels the call. Returns whether the request was never sent.
    fn cancel(&mut self) -> bool {
        self.source.as_mut().is_some_and(|source| {
            let is_unsent = source.callee.cancel();
            source._wanted = None;
            is_unsent
        })
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<R, CallError>>> {
        let coop = ready!(poll_proceed(context));
        if self.source.is_none() {
            coop.made_progress();
            return Poll::Ready(None);
        }
        if let Poll::Ready(item) = self.items.poll_next(context.waker()) {
            coop.made_progress();
            self.is_waiting = false;
            return Poll::Ready(match item {
                Ok((signature, body)) => {
                    match decode_response(&self.shared, &self.method, &self.coder, &signature, body) {
                        Ok(item) => {
                            if self.is_single {
                                self.ended(CallEnd::Status(CallStatus::Ok));
                            }
                            Some(Ok(item))
                        }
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
        Poll::Ready(Some(Err(self.timed_out(timeout))))
    }

    fn timed_out(&mut self, timeout: Duration) -> CallError {
        let error = match self.cancel() {
            true => unsent(&self.shared, self.callee.name(), timeout).into(),
            false => CallError::Timeout(timeout),
        };
        self.fail(error)
    }

    /// Handles the end of the stream.
    fn ended(&mut self, end: CallEnd) -> Option<CallError> {
        if let Some(Source { callee: Callee::Peer { session, id }, .. }) = &self.source {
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
        if let State::Open(responses) = &self.0 {
            output.field("callee", &responses.callee).field("method", &responses.method);
        }
        output.finish_non_exhaustive()
    }
}
