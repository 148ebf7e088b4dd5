//! Start of the handlers for requests of peers and of this node.

use std::mem::DropGuard;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::responder::{ResponseTarget, admit};
use super::{Found, Handler, HandlerRequest, Methods};
use crate::config::LONGEST;
use crate::session::Session;
use crate::session::calls::items::{CallEnd, CallKind, CalleeItems, CallerItems};
use crate::session::calls::outgoing::CallOutcome;
use crate::session::calls::streams::Streams;
use crate::session::handlers::{Account, CallState};
use crate::session::lane::Direction;
use crate::session::schemas::PeerSchemas;
use crate::shared::Shared;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::spawn_boxed;
use crate::wire::{CallFrame, CallHeader, CallStatus, CloseCode, RequestOptions, ResponseMode};

/// Handles a request of a peer: passes the method's handler to `run`, or rejects the call. Never waits.
///
/// # Errors
/// The code to close the connection with, if the peer leaves too many rejections unread.
pub(crate) fn serve(
    shared: &Arc<Shared>,
    session: &Arc<Session>,
    schemas: &PeerSchemas,
    CallFrame { head, body }: CallFrame,
    arrived: Instant,
    run: impl FnOnce(Handler),
) -> Result<(), CloseCode> {
    let (id, call_schema, items, timeout_ms, RequestOptions { mode, trace }) = match head {
        CallHeader::Request { id, call_schema, timeout_ms, options } => (id, call_schema, None, timeout_ms, options),
        CallHeader::StreamingRequest { id, call_schema, items, timeout_ms, options } => {
            (id, call_schema, Some(schemas.read(items)?), timeout_ms, options)
        }
        _ => unreachable!("{head:?} starts no call"),
    };
    let (kind, limit) = match (mode, &items) {
        (ResponseMode::Unary, None) => (Some(CallKind::Unary), 0),
        (ResponseMode::Unary, Some(_)) => (Some(CallKind::ClientStream), 0),
        (ResponseMode::Stream { limit }, None) => (Some(CallKind::ServerStream), limit),
        (ResponseMode::Stream { limit }, Some(_)) => (Some(CallKind::BidiStream), limit),
        (ResponseMode::None, None) => (None, 0),
        (ResponseMode::None, Some(_)) => return Err(CloseCode::PROTOCOL_VIOLATION),
    };
    session.calls().count_received(Direction::Request, body.len());
    let call_schema = schemas.read(call_schema)?;
    let deadline = arrived + Duration::from_millis(timeout_ms).min(LONGEST);
    let methods = &shared.methods;
    let handler = find_for(shared, session, &call_schema.method, kind);
    let call = CallState::new(shared.members.raise(session.peer.clone()), false, deadline, trace);
    let account = Account::of(&call_schema.method);
    let cast_schema = kind.is_none().then(|| call_schema.clone());
    let request = HandlerRequest { call: call.clone(), call_schema, body, items };
    let start = |to| admit(shared, handler, request, to, arrived, run);
    let Some(kind) = kind else {
        let is_started = methods.cast(shared, call, Some(session.clone()), start);
        let rejected = cast_schema.filter(|_| !is_started);
        return rejected.map_or(Ok(()), |schema| session.messages().report_discarded_cast(&schema.method));
    };
    let items = CalleeItems::new(kind, limit, shared.config.rpc.stream_window as u64, session);
    let streams = (kind != CallKind::Unary).then(|| Box::new(items.streams(session, id, account)));
    session
        .calls()
        .serve(id, call, items, |call| start(ResponseTarget::Peer { session: session.clone(), call, streams }))
}

/// Checks the permission first, so that a guest cannot find out which methods exist.
#[inline(always)]
#[cfg_attr(not(feature = "guests"), expect(unused_variables))]
fn find_for(shared: &Shared, session: &Session, method: &str, kind: Option<CallKind>) -> Result<Found, CallStatus> {
    #[cfg(feature = "guests")]
    if !shared.may_serve(session, method) {
        shared.refuse_guest(session.peer.name(), "permission", &format!("the credential does not list {method:?}"));
        return Err(CallStatus::PermissionDenied);
    }
    shared.methods.find(shared, method, kind)
}

impl Methods {
    /// Starts the handler of a cast. Returns false if the cast is rejected.
    fn cast(
        &self,
        shared: &Shared,
        call: Arc<CallState>,
        from: Option<Arc<Session>>,
        start: impl FnOnce(ResponseTarget) -> Result<(), CallStatus>,
    ) -> bool {
        let max_running = shared.config.rpc.max_handlers_per_peer.min(shared.config.max_handlers);
        if shared.groups.has_zone() && lock(&self.casts).needs_report(&call.caller, max_running, now()) {
            match &from {
                Some(session) => session.messages().push_control(|control| control.casts_pile_up = true),
                None => lock(&shared.node_balancer).on_casts_piled_up(&call.caller, now()),
            }
        }
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        // The call is added first, because its handler may end immediately.
        lock(&self.casts).start(id, call, now());
        let is_started = start(ResponseTarget::Cast { id, from }).is_ok();
        if !is_started {
            lock(&self.casts).running.remove(&id);
            shared.counters.cast_failed();
        }
        is_started
    }

    /// Stops the handler of a call of this node, unless it has ended.
    pub(crate) fn cancel_local(&self, call: &CallState) {
        call.vacate(&self.load, None);
        call.end();
    }

    fn start_local(
        &self,
        shared: &Arc<Shared>,
        kind: Option<CallKind>,
        request: HandlerRequest,
        to: ResponseTarget,
    ) -> Result<(), CallStatus> {
        let handler = self.find(shared, &request.call_schema.method, kind);
        let run = |handler: Handler| match kind {
            None | Some(CallKind::Unary) => handler.spawn(),
            Some(_) => spawn_until_stop(shared.clone(), handler),
        };
        shared.in_runtime(|| admit(shared, handler, request, to, Instant::now(), run))
    }
}

/// Runs the handler of a local stream, which neither a deadline nor the end of a session would stop.
fn spawn_until_stop(shared: Arc<Shared>, handler: Handler) {
    let Some(work) = handler.start() else { return };
    spawn_boxed(async move {
        tokio::select! {
            biased;
            () = shared.closing() => {}
            () = work => {}
        }
    });
}

/// Calls a method of this node.
pub(crate) async fn call_local(shared: &Arc<Shared>, request: HandlerRequest) -> CallOutcome {
    let (done, response) = oneshot::channel();
    // Stops the handler when its caller no longer waits.
    let _running = DropGuard::new(request.call.clone(), |call| shared.methods.cancel_local(&call));
    let to = ResponseTarget::Local(Mutex::new(Some(done)));
    if let Err(status) = shared.methods.start_local(shared, Some(CallKind::Unary), request, to) {
        return CallOutcome::Ended(CallEnd::Status(status));
    }
    response.await.unwrap_or(CallOutcome::Ended(CallEnd::Status(CallStatus::Cancelled)))
}

/// Starts the handler of a streaming call to a method of this node.
pub(crate) fn stream_local(
    shared: &Arc<Shared>,
    request: HandlerRequest,
    kind: CallKind,
    items: &CallerItems,
    streams: Streams,
) {
    let to = ResponseTarget::LocalItems(Box::new((items.clone(), streams)));
    if let Err(status) = shared.methods.start_local(shared, Some(kind), request, to) {
        let _ = items.finish(0, CallEnd::Status(status));
    }
}

/// Sends a cast to a method of this node. Returns false if the cast is rejected.
pub(crate) fn cast_local(shared: &Arc<Shared>, request: HandlerRequest) -> bool {
    let methods = &shared.methods;
    methods.cast(shared, request.call.clone(), None, |to| methods.start_local(shared, None, request, to))
}
