//! Streaming calls without type parameters: their start, and their responses before these are decoded.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::coop::{cooperative, poll_proceed};
use tokio::time::{Instant, timeout_at};

use super::attempts::{Plan, run_route};
use super::outcome::{CallTally, Decoder, Failure, RawFuture, ended, unsent};
use super::read_timer::{Pauses, ReadTimer};
use super::retries::with_retries;
use super::send::{Request, Sent, StartedCall, millis_until};
use super::span::ClientSpan;
use crate::api::retry::Retry;
use crate::api::rpc::destination::{Route, Target};
use crate::error::{CallError, CodecError};
use crate::id::NodeId;
use crate::proto::balance::{Kind, MethodKey};
use crate::session::Session;
use crate::session::calls::items::{CallEnd, CallKind, CallerItems, Item};
use crate::session::calls::streams::{ItemReader, ItemWriter};
use crate::session::calls::{EncodedValue, OutgoingRequest};
use crate::session::handlers::{Account, CallState};
use crate::session::schemas::{TypeInfo, Usage};
use crate::shared::Shared;
use crate::shared::method_stats::Verdict;
use crate::shared::methods::{HandlerRequest, stream_local};
use crate::util::sync::lock;
use crate::util::tasks::spawn_boxed;
use crate::wire::CallStatus;

/// Request of a streaming call.
pub(super) struct Opening {
    pub(super) shared: Arc<Shared>,
    pub(super) to: Route,
    pub(super) method: String,
    pub(super) request: Result<EncodedValue, CodecError>,
    pub(super) kind: CallKind,
    /// Type of the streamed requests.
    pub(super) items: Option<TypeInfo>,
    /// Has the timeout of the whole stream.
    pub(super) started: StartedCall,
    pub(super) retry: Option<Retry>,
    pub(super) start_timeout: Duration,
    pub(super) idle_timeout: Duration,
    pub(super) pauses: Pauses,
    pub(super) span: Option<ClientSpan>,
}

/// Both directions of a call on the side of its caller.
type Opened = (Box<Responses>, Option<Requests>);

impl Opening {
    /// Runs the attempts of the call. `confirm` waits until the callee of an attempt is the final one.
    async fn run<F>(&self, deadline: Instant, confirm: impl Fn(Opened) -> F + Sync) -> Result<Opened, CallError>
    where
        F: Future<Output = Result<(Opened, Verdict), CallError>> + Send,
    {
        let tally = CallTally::start(self.shared.clone());
        let end = |tally: CallTally<_>, result: Result<Opened, CallError>| {
            ClientSpan::end(self.span.clone(), result.as_ref().err());
            tally.end(result)
        };
        let timeout = self.start_timeout.min(self.started.timeout);
        let request = match self.request.clone() {
            Ok(value) => Request { shared: &self.shared, method: &self.method, value, timeout },
            Err(error) => return end(tally, Err(error.into())),
        };
        let is_idempotent = self.started.is_idempotent;
        let plan = Plan { method: MethodKey::of(&self.method), kind: Kind::Stream, is_idempotent, timeout, deadline };
        let request = &request;
        let confirm = &confirm;
        let attempt = |target, send_by| async move {
            let opened = self.open(request, &target, send_by).await?;
            Ok(confirm(opened).await?)
        };
        match self.repeat(&|| Box::pin(run_route(&self.shared, &self.to, plan, attempt))).await {
            Ok((mut responses, requests)) if responses.source.is_some() => {
                responses.tally = Some(tally);
                responses.span = self.span.clone();
                Ok((responses, requests))
            }
            ended => end(tally, ended),
        }
    }

    async fn repeat<'a>(
        &self,
        attempt: &(dyn Fn() -> RawFuture<'a, Result<Opened, CallError>> + Sync),
    ) -> Result<Opened, CallError> {
        let Some(retry) = self.retry else { return attempt().await };
        let retry = retry.within(self.started.timeout);
        Box::pin(with_retries(&self.shared, retry, self.started.is_idempotent, attempt)).await
    }

    /// Makes a call to a node, and returns when the request is queued.
    pub(super) fn until_sent(&self) -> RawFuture<'_, Result<Opened, CallError>> {
        Box::pin(self.run(self.started.deadline, |opened| async { Ok((opened, Verdict::Success)) }))
    }

    /// Makes a call with streamed requests, and returns when its handler starts.
    pub(super) fn until_started(&self) -> RawFuture<'_, Result<Opened, CallError>> {
        let timeout = self.start_timeout.min(self.started.timeout);
        let deadline = Instant::now() + timeout;
        Box::pin(cooperative(self.run(deadline, move |(mut responses, requests)| async move {
            let writer = &requests.as_ref().expect("the call streams requests").writer;
            let Ok(has_credit) = self.shared.in_runtime(|| timeout_at(deadline, writer.started())).await else {
                return Err(responses.timed_out(timeout));
            };
            // A response may also have overtaken the credit.
            if !has_credit && let Some(end) = responses.items.take_failure() {
                responses.on_end(end)?;
            }
            Ok(((responses, requests), Verdict::Success))
        })))
    }

    /// Makes a call to a name or a group, and returns when the decoder has its first response, or at its end.
    ///
    /// When the first request is queued, the future sets `is_sent` and pauses without a wake-up, until the stream is read.
    pub(super) fn until_first_response<'a>(
        &'a self,
        decoder: &'a dyn Decoder,
        is_sent: &'a AtomicBool,
    ) -> RawFuture<'a, Result<Opened, CallError>> {
        Box::pin(self.run(self.started.deadline, move |(mut responses, requests)| async move {
            poll_fn(|_| if is_sent.swap(true, Ordering::Relaxed) { Poll::Ready(()) } else { Poll::Pending }).await;
            let verdict = match poll_fn(|context| responses.poll_item(context)).await? {
                Some((schema, body)) => decoder.decode(&self.shared, &self.method, &schema, body)?,
                None => Verdict::Success,
            };
            Ok(((responses, requests), verdict))
        }))
    }

    /// Sends the request to a node.
    async fn open(&self, request: &Request<'_>, target: &Target, by: Instant) -> Result<Opened, Failure> {
        let Self { ref shared, ref method, kind, .. } = *self;
        let StartedCall { timeout: total_timeout, deadline, trace, .. } = self.started;
        let window = shared.config.rpc.stream_window as u64;
        let account = Account::of(method);
        let sent = request.send(target, by, |session, room| {
            let timeout_ms = millis_until(deadline);
            let outgoing = OutgoingRequest { method, request: &request.value, timeout_ms, trace, items: self.items };
            let items = CallerItems::new(kind, account, window, Some(session));
            let (id, _wanted) = session.calls().request_items(room, outgoing, &items)?;
            let source = Source { callee: RunningHandler::Peer { session: session.clone(), id }, _wanted };
            Ok((source, session.peer.clone(), items.to_peer(session, id)))
        });
        let (source, callee, (writer, items)) = match sent.await? {
            Sent::Queued(queued) => queued,
            Sent::Local(node) => {
                let call = CallState::new(node.clone(), true, deadline, trace);
                let schema = self.items.map(|kind| Arc::new(kind.call_schema(Usage::Response)));
                let request = HandlerRequest { items: schema, ..request.to_local(call.clone()) };
                let items = CallerItems::new(kind, account, window, None);
                let (streams, of_handler) = items.to_own_node(window);
                stream_local(shared, request, kind, &items, of_handler);
                (Source { callee: RunningHandler::Local(shared.clone(), call), _wanted: None }, node, streams)
            }
        };
        let requests = writer.map(|writer| Requests {
            shared: shared.clone(),
            writer,
            responses: items.clone(),
            callee: source.callee.clone(),
            deadline,
            total_timeout,
        });
        let responses = Responses {
            shared: shared.clone(),
            source: Some(source),
            tally: None,
            span: None,
            callee,
            method: method.clone(),
            request: request.value.kind,
            is_single: !kind.streams_responses(),
            items,
            total_timeout,
            timer: shared.in_runtime(|| ReadTimer::new(self.idle_timeout, deadline, self.pauses.clone())),
        };
        Ok((Box::new(responses), requests))
    }
}

/// Parts of a call that the sender of its streamed requests needs.
pub(super) struct Requests {
    pub(super) shared: Arc<Shared>,
    pub(super) writer: ItemWriter,
    pub(super) responses: ItemReader,
    pub(super) callee: RunningHandler,
    pub(super) deadline: Instant,
    pub(super) total_timeout: Duration,
}

/// Origin of the responses. Dropping it cancels the call.
#[derive(Debug)]
struct Source {
    callee: RunningHandler,
    /// Cancels the transfer of a large request. It is dropped after the request was withdrawn.
    _wanted: Option<oneshot::Receiver<()>>,
}

impl Source {
    /// Removes a call that has ended, without a notification of the callee.
    fn forget(self) {
        if let RunningHandler::Peer { session, id } = &self.callee {
            session.calls().forget(*id);
        }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.callee.cancel();
    }
}

/// Handler of a running call.
#[derive(Clone, Debug)]
pub(super) enum RunningHandler {
    Local(Arc<Shared>, Arc<CallState>),
    Peer { session: Arc<Session>, id: u64 },
}

impl RunningHandler {
    /// Cancels the call. Returns whether the request was never sent.
    pub(super) fn cancel(&self) -> bool {
        match self {
            Self::Local(shared, call) => shared.methods.cancel_local(call),
            Self::Peer { session, id } => return session.calls().cancel(*id),
        }
        false
    }
}

/// Responses of one callee.
pub(super) struct Responses {
    pub(super) shared: Arc<Shared>,
    /// `None` once the stream has ended.
    source: Option<Source>,
    /// Present once this callee is the final one.
    tally: Option<CallTally<Arc<Shared>>>,
    span: Option<ClientSpan>,
    pub(super) callee: NodeId,
    pub(super) method: String,
    request: TypeInfo,
    /// Whether the call ends with its first response.
    is_single: bool,
    items: ItemReader,
    total_timeout: Duration,
    timer: ReadTimer,
}

impl Responses {
    /// Cancels the call. Returns whether the request was never sent.
    pub(super) fn cancel(&mut self) -> bool {
        self.source.as_mut().is_some_and(|source| {
            let is_unsent = source.callee.cancel();
            source._wanted = None;
            is_unsent
        })
    }

    /// Returns the next response, or `None` at the end and after an error.
    pub(super) fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Item>, CallError>> {
        let coop = ready!(poll_proceed(context));
        if self.source.is_none() {
            coop.made_progress();
            return Poll::Ready(Ok(None));
        }
        if let Poll::Ready(item) = self.items.poll_next(context.waker()) {
            coop.made_progress();
            self.timer.on_response();
            return Poll::Ready(match item {
                Ok(item) => Ok(Some(item)),
                Err(end) => self.on_end(end).map(|()| None),
            });
        }
        let expired = self.timer.poll(context);
        if self.shared.groups.has_zone() && self.timer.is_late() {
            lock(&self.shared.node_balancer).on_late_response(&self.callee, MethodKey::of(&self.method));
        }
        let timeout = ready!(expired).unwrap_or(self.total_timeout);
        Poll::Ready(Err(self.timed_out(timeout)))
    }

    /// Records that a response was decoded, or the error.
    pub(super) fn on_decoded(&mut self, error: Option<&CallError>) {
        match error {
            Some(error) => self.close(Err(error.clone())),
            None if self.is_single => _ = self.on_end(CallEnd::Status(CallStatus::Ok)),
            None => {}
        }
    }

    fn timed_out(&mut self, timeout: Duration) -> CallError {
        let error = match self.cancel() {
            true => unsent(&self.shared, self.callee.name(), timeout).into(),
            false => CallError::Timeout(timeout),
        };
        self.close(Err(error.clone()));
        error
    }

    /// Handles the end of the responses.
    fn on_end(&mut self, mut end: CallEnd) -> Result<(), CallError> {
        if let Some(mut call_end) = self.items.take_call_end() {
            match call_end.try_recv() {
                // A failure that is known by now takes precedence.
                Ok(CallEnd::Status(CallStatus::Ok)) => {}
                Ok(failure) => end = failure,
                Err(_) => self.let_handler_finish(call_end),
            }
        }
        if let Some(source) = self.source.take() {
            source.forget();
        }
        let result = match end {
            CallEnd::Status(CallStatus::Ok) => Ok(()),
            end => Err(ended(end, &self.callee, (&self.method, self.request), self.total_timeout)),
        };
        self.close(result.clone());
        result
    }

    /// Keeps the call open until its end, because its handler has ended only the responses.
    fn let_handler_finish(&mut self, call_end: oneshot::Receiver<CallEnd>) {
        let Some(source) = self.source.take() else { return };
        let delays_drain = self.shared.methods.half_closed.subscribe();
        let finishing = async move {
            let _ = call_end.await;
            source.forget();
            drop(delays_drain);
        };
        self.shared.in_runtime(|| spawn_boxed(finishing));
    }

    fn close(&mut self, result: Result<(), CallError>) {
        self.source = None;
        self.items.discard();
        ClientSpan::end(self.span.take(), result.as_ref().err());
        if let Some(tally) = self.tally.take() {
            let _ = tally.end(result);
        }
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        if let Some(call_end) = self.items.take_call_end() {
            self.let_handler_finish(call_end);
            self.close(Ok(()));
        }
        // The sender of the requests also has the items.
        self.items.discard();
    }
}
