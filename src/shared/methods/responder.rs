//! Admission of a handler within the limits, and the delivery of its result.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Found, Handler, HandlerRequest, Work};
use crate::codec::WantsNames;
use crate::id::NodeId;
use crate::session::Session;
use crate::session::calls::EncodedValue;
use crate::session::calls::incoming::ServedId;
use crate::session::calls::items::{CallEnd, CallerItems};
use crate::session::calls::outgoing::CallOutcome;
use crate::session::calls::streams::{ItemReader, ItemWriter, Streams};
use crate::session::handlers::{CallState, Class, HandlerLimits};
use crate::session::schemas::{TypeInfo, Usage};
use crate::shared::Shared;
use crate::shared::method_stats::{MethodCounters, Verdict};
use crate::util::sync::lock;
use crate::wire::{CallHeader, CallStatus, Explanation};

/// Sends the result of a handler to the caller, and counts towards the handler limits until it is dropped. If it is
/// dropped without a result, the caller is notified that the handler was stopped. A peer that does not read responses
/// therefore reaches its limit.
#[derive(Debug)]
pub(crate) struct Responder {
    shared: Arc<Shared>,
    to: ResponseTarget,
    call: Arc<CallState>,
    work: Work,
    is_over: AtomicBool,
    counters: Arc<MethodCounters>,
    arrived: Instant,
    is_counted: AtomicBool,
    wants_names: bool,
}

#[derive(Debug)]
pub(super) enum ResponseTarget {
    Peer { session: Arc<Session>, call: ServedId, streams: Option<Box<Streams>> },
    Local(Mutex<Option<oneshot::Sender<CallOutcome>>>),
    LocalItems(Box<(CallerItems, Streams)>),
    Cast { id: u64, from: Option<Arc<Session>> },
}

impl ResponseTarget {
    fn streams(&self) -> Option<&Streams> {
        match self {
            Self::Peer { streams, .. } => streams.as_deref(),
            Self::LocalItems(local) => Some(&local.1),
            Self::Local(_) | Self::Cast { .. } => None,
        }
    }

    /// Ends the streamed responses, and returns their number.
    fn end_responses(&self) -> u64 {
        self.streams().and_then(|streams| streams.writer.as_ref()).map_or(0, |writer| writer.end())
    }

    fn peer_limits(&self) -> Option<&HandlerLimits> {
        self.peer().map(|session| session.calls().handlers())
    }

    fn peer(&self) -> Option<&Arc<Session>> {
        match self {
            Self::Peer { session, .. } => Some(session),
            Self::Cast { from, .. } => from.as_ref(),
            Self::Local(_) | Self::LocalItems(_) => None,
        }
    }
}

impl Responder {
    /// Reserves a handler for a request with `bytes` bytes. Returns false at a limit. The drop of its responder releases it.
    fn reserve(shared: &Shared, to: &ResponseTarget, call: &CallState, class: Class, bytes: usize) -> bool {
        let peer = to.peer_limits();
        let requests = to.streams().and_then(|streams| streams.reader.as_ref());
        let has_reader = requests.is_none_or(ItemReader::try_reserve);
        if !has_reader || !call.reserve(&shared.methods.load, peer, class, bytes) {
            return false;
        }
        if peer.is_none() {
            shared.methods.local_calls.fetch_add(1, Ordering::Relaxed);
            shared.methods.local_streams.fetch_add(to.streams().is_some().into(), Ordering::Relaxed);
        }
        true
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Selects the format of the response that is encoded next, until the result is dropped.
    pub(crate) fn select_format(&self) -> Option<WantsNames> {
        self.wants_names.then(WantsNames::new)
    }

    /// Returns the maximum size of a response in bytes.
    pub(crate) fn max_size(&self) -> usize {
        match &self.to {
            ResponseTarget::Peer { session, .. } => session.max_message,
            _ => self.shared.config.max_message_size,
        }
    }

    /// Returns the session with the caller, if that is a peer which waits for a response.
    pub(crate) fn session(&self) -> Option<&Arc<Session>> {
        if let ResponseTarget::Peer { session, .. } = &self.to { Some(session) } else { None }
    }

    /// Counts the call once, before its caller can receive the result.
    fn count(&self, verdict: Verdict) {
        // Only the task of the handler ends a call, so this needs no exchange.
        if !self.is_counted.load(Ordering::Relaxed) {
            self.is_counted.store(true, Ordering::Relaxed);
            self.counters.count_handled(verdict, self.arrived.elapsed());
        }
    }

    /// Sends a response if this is possible without waiting. Returns whether it was sent.
    pub(crate) fn send_now(&self, content: &EncodedValue, verdict: Verdict) -> bool {
        if content.body.len() > self.max_size() {
            return false;
        }
        self.count(verdict);
        let ResponseTarget::Peer { session, call, .. } = &self.to else { return false };
        let is_sent = session.calls().try_respond(*call, content);
        self.is_over.store(is_sent, Ordering::Relaxed);
        is_sent
    }

    /// Sends a response. Waits until it is sent.
    pub(crate) async fn send(&self, content: EncodedValue) {
        if content.body.len() > self.max_size() {
            return self.end(CallStatus::ResponseTooLarge);
        }
        match &self.to {
            ResponseTarget::Peer { session, call, .. } => {
                let on_accepted = || self.call.on_responded(&self.shared.methods.load, session.calls().handlers());
                session.calls().respond(*call, content, on_accepted).await;
                self.is_over.store(true, Ordering::Relaxed);
            }
            ResponseTarget::Local(done) => {
                let call_schema = content.kind.call_schema(Usage::Response);
                if let Some(done) = lock(done).take() {
                    let _ = done.send(CallOutcome::Answered { call_schema: Arc::new(call_schema), body: content.body });
                }
                self.is_over.store(true, Ordering::Relaxed);
            }
            ResponseTarget::LocalItems(local) => {
                let _ = local.0.respond((Arc::new(content.kind.call_schema(Usage::Response)), content.body));
                self.is_over.store(true, Ordering::Relaxed);
            }
            ResponseTarget::Cast { .. } => self.end(CallStatus::Ok),
        }
    }

    /// Sends a streamed response. Waits for credit and buffer space. Returns false if the call has ended.
    pub(crate) async fn item(&self, content: EncodedValue) -> bool {
        match self.responses() {
            Some(writer) => writer.send(content).await,
            // The response is discarded, but the handler of a cast continues.
            None => !self.is_over.load(Ordering::Relaxed),
        }
    }

    /// Returns the streamed responses of the call.
    pub(crate) fn responses(&self) -> Option<&ItemWriter> {
        self.to.streams()?.writer.as_ref()
    }

    /// Returns the streamed requests of the call.
    pub(crate) fn requests(&self) -> Option<&ItemReader> {
        self.to.streams()?.reader.as_ref()
    }

    /// Ends the streamed responses before the call, if its requests are open.
    pub(crate) fn end_responses_early(&self) {
        if self.is_over() || !self.requests().is_some_and(ItemReader::is_open) {
            return;
        }
        match &self.to {
            ResponseTarget::Peer { session, call, .. } => {
                let end = CallHeader::ResponseEnd { id: call.id, items: self.to.end_responses() };
                session.calls().push_header(call.id, &end);
            }
            ResponseTarget::LocalItems(local) => _ = local.0.end_responses(self.to.end_responses()),
            _ => {}
        }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Tells the sender of a cast from another node that its handler does not run.
    pub(crate) fn report_if_cast(&self, method: &str) {
        if let ResponseTarget::Cast { from: Some(session), .. } = &self.to {
            // The served methods limit these reports.
            let _ = session.messages().report_discarded_cast(method);
        }
    }

    /// Ends the call because its request has another type than the method takes.
    pub(crate) fn reject_type(&self, expected: TypeInfo) {
        self.count(Verdict::Failure);
        let is_over = match &self.to {
            ResponseTarget::Peer { session, call, .. } => session.calls().reject_type(*call, expected),
            // The caller does not wait. The failure is logged when the handler ends.
            ResponseTarget::Cast { .. } => false,
            _ => self.end_locally(CallEnd::TypeMismatch(Arc::new(expected.call_schema(Usage::Response)))),
        };
        self.is_over.store(is_over, Ordering::Relaxed);
    }

    /// Ends a call of this node. Returns false if it had ended.
    fn end_locally(&self, end: CallEnd) -> bool {
        match &self.to {
            ResponseTarget::Local(done) => {
                lock(done).take().is_some_and(|done| done.send(CallOutcome::Ended(end)).is_ok())
            }
            ResponseTarget::LocalItems(local) => local.0.finish(self.to.end_responses(), end).is_ok(),
            ResponseTarget::Peer { .. } | ResponseTarget::Cast { .. } => false,
        }
    }

    /// Ends the call without a response, or after the last streamed response.
    pub(crate) fn end(&self, status: CallStatus) {
        if !self.is_over() {
            self.explain(status, None);
        }
    }

    /// Like [`end`](Self::end). The caller receives the status only if it does not accept the explanation.
    pub(crate) fn explain(&self, status: CallStatus, explanation: impl Into<Option<Explanation>>) {
        if self.is_over.swap(true, Ordering::AcqRel) {
            return;
        }
        if status == CallStatus::DeadlineExceeded {
            self.call.vacate(&self.shared.methods.load, self.to.peer_limits());
        }
        let explanation = explanation.into();
        let is_success = status == CallStatus::Ok
            || status == CallStatus::Cancelled && self.to.streams().is_some_and(|streams| streams.writer.is_some());
        self.count(if is_success && explanation.is_none() { Verdict::Success } else { Verdict::Failure });
        match &self.to {
            ResponseTarget::Peer { session, call, .. } => {
                session.calls().end(*call, status, self.to.end_responses(), explanation);
            }
            ResponseTarget::Local(_) | ResponseTarget::LocalItems(_) => {
                _ = self.end_locally(explanation.map_or(CallEnd::Status(status), CallEnd::Explained))
            }
            ResponseTarget::Cast { id, .. } => {
                let call = lock(&self.shared.methods.casts).complete(*id, crate::util::clock::now());
                if status != CallStatus::Ok {
                    if let Some(call) = call {
                        self.shared.event_log.cast_failed(&call.caller, None, status);
                    }
                    self.shared.counters.cast_failed();
                }
            }
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.end(if std::thread::panicking() { CallStatus::Panicked } else { CallStatus::Cancelled });
        if self.to.peer().is_none() {
            self.shared.methods.local_calls.fetch_sub(1, Ordering::Relaxed);
            self.shared.methods.local_streams.fetch_sub(self.to.streams().is_some().into(), Ordering::Relaxed);
        }
        let methods = &self.shared.methods;
        self.call.release(&methods.load, self.to.peer_limits());
        if methods.running[self.work as usize].fetch_sub(1, Ordering::SeqCst) == 1 {
            methods.idle.notify();
        }
    }
}

/// Reserves a handler and passes it to `run`, if the method exists and the limits allow it.
#[inline]
pub(super) fn admit(
    shared: &Arc<Shared>,
    handler: Result<Found, CallStatus>,
    request: HandlerRequest,
    to: ResponseTarget,
    arrived: Instant,
    run: impl FnOnce(Handler),
) -> Result<(), CallStatus> {
    let is_cast = matches!(to, ResponseTarget::Cast { .. });
    let reject = |status| record_rejection(shared, &request.call.caller, &request.call_schema.method, is_cast, status);
    let (method, counters, work) = handler.map_err(reject)?;
    let admitted = || work.admit(shared, request.call.is_local, is_cast);
    let work = admitted().ok_or_else(|| reject(CallStatus::ShuttingDown))?;
    let bytes = request.body.len();
    let class = Class::of(&request.call_schema.method, to.streams().is_some());
    if !Responder::reserve(shared, &to, &request.call, class, bytes) {
        counters.count_rejected();
        return Err(reject(CallStatus::Overloaded));
    }
    shared.methods.running[work as usize].fetch_add(1, Ordering::SeqCst);
    // Checked again after the reservation: once the node is stopping and has no running handlers, none may start.
    let is_stopping = admitted().is_none();
    let reply = Responder {
        shared: shared.clone(),
        to,
        call: request.call.clone(),
        work,
        is_over: AtomicBool::new(is_stopping),
        counters,
        arrived,
        is_counted: AtomicBool::new(false),
        wants_names: request.call_schema.wants_names(),
    };
    if is_stopping {
        return Err(reject(CallStatus::ShuttingDown));
    }
    shared.counters.served();
    run(Handler { method, request, reply });
    Ok(())
}

/// Counts and logs a rejected request, and returns its status.
#[cold]
fn record_rejection(shared: &Shared, caller: &NodeId, method: &str, is_cast: bool, status: CallStatus) -> CallStatus {
    shared.counters.rejected(status);
    if is_cast {
        shared.event_log.cast_failed(caller, Some(method), status);
    } else {
        shared.event_log.call_rejected(caller, method, status);
    }
    status
}
