//! The way of a request into the queue of a session, for calls, casts and streams.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::outcome::{Failure, unsent};
use crate::api::rpc::CallOptions;
use crate::api::rpc::destination::Target;
use crate::error::{CallError, SendError};
use crate::id::NodeId;
use crate::session::Session;
use crate::session::calls::EncodedValue;
use crate::session::calls::buffer::Reservation;
use crate::session::calls::outgoing::RequestError;
use crate::session::handlers::CallState;
use crate::session::schemas::Usage;
use crate::shared::Shared;
use crate::shared::current::within_call;
use crate::shared::methods::HandlerRequest;
use crate::trace::TraceContext;
use crate::wire::MAX_TAG;

impl CallOptions {
    /// Starts the timeout of a call, limited by the deadline of the current handler.
    pub(super) fn start(&self) -> StartedCall {
        let started = StartedCall::new(self.timeout, self.trace.or_else(TraceContext::current));
        StartedCall { is_idempotent: self.is_idempotent, ..started }
    }
}

/// Deadline and trace context of a running call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartedCall {
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
    /// `None` for a call to a mailbox, whose message has the trace context of its task.
    pub(super) trace: Option<TraceContext>,
    pub(super) is_idempotent: bool,
}

impl StartedCall {
    /// Starts the timeout of a call, limited by the deadline of the current handler.
    pub(crate) fn new(timeout: Duration, trace: Option<TraceContext>) -> Self {
        let now = Instant::now();
        let deadline = within_call(now + timeout);
        Self { timeout: deadline.saturating_duration_since(now), deadline, trace, is_idempotent: false }
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }
}

/// Returns the time until a deadline, for the callee.
pub(super) fn millis_until(deadline: Instant) -> u64 {
    deadline.saturating_duration_since(Instant::now()).as_millis() as u64
}

/// A request to a method.
pub(super) struct Request<'a> {
    pub(super) shared: &'a Arc<Shared>,
    pub(super) method: &'a str,
    pub(super) value: EncodedValue,
    /// The timeout that an error reports.
    pub(super) timeout: Duration,
}

/// Result of [`Request::send`].
pub(super) enum Sent<T> {
    Queued(T),
    /// The target is this node, with this id. Nothing was sent.
    Local(NodeId),
}

impl Request<'_> {
    /// Waits until `by` for a session with buffer space, and passes both to `queue`.
    pub(super) async fn send<T>(
        &self,
        target: &Target,
        by: Instant,
        queue: impl Fn(&Arc<Session>, Reservation) -> Result<T, RequestError>,
    ) -> Result<Sent<T>, Failure> {
        let mut ready = ready_session(self.shared, target, self.method, &self.value);
        loop {
            let (session, room) = match ready.take() {
                Some(ready) => ready,
                None => {
                    let resolving = || timeout_at(by, resolve(self.shared, target, self.method, &self.value));
                    // Boxed, because there usually is a session with buffer space.
                    let resolved = Box::pin(self.shared.in_runtime(resolving)).await;
                    match resolved.map_err(|_| unsent(self.shared, target.name(), self.timeout))?? {
                        Callee::Peer(session, room) => (session, room),
                        Callee::Local(own) => return Ok(Sent::Local(own)),
                    }
                }
            };
            match queue(&session, room) {
                Ok(queued) => return Ok(Sent::Queued(queued)),
                Err(RequestError::Overloaded) => return Err(Failure::PeerLimit),
                // The session is closing, and `resolve` waits for the next one.
                Err(RequestError::SessionEnded) => {}
            }
        }
    }

    /// Returns the request for a handler of this node.
    pub(super) fn to_local(&self, call: Arc<CallState>) -> HandlerRequest {
        let EncodedValue { kind, body, response } = &self.value;
        let call_schema = kind.call_schema(Usage::Request { method: self.method, response: *response });
        HandlerRequest { call, call_schema: Arc::new(call_schema), body: body.clone(), items: None }
    }
}

/// Returns the session for the call with reserved buffer space, if both are available without waiting.
#[inline]
pub(super) fn ready_session(
    shared: &Shared,
    target: &Target,
    method: &str,
    request: &EncodedValue,
) -> Option<(Arc<Session>, Reservation)> {
    // If the session is closing, it rejects the request later. That saves a lock here.
    let is_usable = |session: &Arc<Session>| {
        !shared.may_be_lost(session) && check(shared, session, target, method, request).is_ok()
    };
    let session = shared.session(target.name()).filter(is_usable)?;
    session.calls().buffers().try_reserve(request.body.len()).map(|room| (session, room))
}

/// Resolved destination of a call.
enum Callee {
    /// This node, with its current id.
    Local(NodeId),
    /// A peer, with its session and reserved buffer space.
    Peer(Arc<Session>, Reservation),
}

/// Resolves the destination of a call. Connects if there is no session, and waits for buffer space.
async fn resolve(
    shared: &Arc<Shared>,
    target: &Target,
    method: &str,
    request: &EncodedValue,
) -> Result<Callee, CallError> {
    let size = request.body.len();
    let name = target.name();
    loop {
        shared.outlast_pause(name).await.map_err(|error| SendError::not_connected(name, error))?;
        let session = match shared.open_session(name) {
            Some(session) => session,
            None => {
                SendError::check_size(size, shared.config.max_message_size)?;
                let own = shared.id();
                if name == own.name() {
                    return if target.is(&own) { Ok(Callee::Local(own)) } else { Err(other_generation(target, &own)) };
                }
                checked_name(method)?;
                let connected = shared.connect(name, false).await;
                connected.map_err(|error| SendError::not_connected(name, error))?
            }
        };
        check(shared, &session, target, method, request)?;
        // `None` means that the session has ended since.
        if let Some(room) = session.calls().buffers().reserve(size).await {
            return Ok(Callee::Peer(session, room));
        }
    }
}

/// Checks whether a call can be made in a session.
fn check(
    shared: &Shared,
    session: &Session,
    target: &Target,
    method: &str,
    request: &EncodedValue,
) -> Result<(), CallError> {
    if !target.is(&session.peer) {
        return Err(other_generation(target, &session.peer));
    }
    checked_name(method)?;
    // The gate refuses and counts the calls of a guest, but it could not report the refusal of a cast.
    #[cfg(feature = "guests")]
    if !shared.may_call(session, method) && (shared.gate().is_some() || request.response.is_none()) {
        return Err(CallError::PermissionDenied(method.to_owned()));
    }
    let size = request.body.len();
    SendError::check_size(size, shared.config.max_message_size)?;
    Ok(SendError::check_size(size, session.max_message)?)
}

/// No node can serve a method whose name is too long to be sent.
fn checked_name(method: &str) -> Result<(), CallError> {
    if method.len() > MAX_TAG { Err(CallError::NoSuchMethod(method.to_owned())) } else { Ok(()) }
}

fn other_generation(target: &Target, present: &NodeId) -> CallError {
    match target {
        Target::Name(name) => SendError::NotConnected { node: name.clone(), source: None }.into(),
        Target::Id(id) => SendError::other_generation(id, present).into(),
    }
}
