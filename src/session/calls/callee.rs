//! Operations on the calls of the peer: their start, responses and end.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::buffer::{Reservation, Size};
use super::incoming::ServedId;
use super::items::{CallEnd, CalleeItems};
use super::outgoing::RequestError;
use super::{Calls, Delivery, EncodedValue, Written};
use crate::session::handlers::{CallState, HandlerLimits};
use crate::session::schemas::{TypeInfo, Usage};
use crate::util::sync::lock;
use crate::wire::{CallHeader, CallStatus, CloseCode, Explanation};

/// Maximum number of rejections that a peer may leave unread.
const MAX_UNREAD_REJECTIONS: usize = 64 * 1024;

impl Calls<'_> {
    /// Sends a reply to the sender of a message with a `ReplyTo`.
    pub(crate) fn reply(
        self,
        room: Reservation,
        serial: u64,
        secret: [u8; 8],
        value: &EncodedValue,
    ) -> Result<(), RequestError> {
        let head = |call_schema| CallHeader::Reply { serial, secret, call_schema };
        self.push(room, serial, Usage::Response, value, Delivery::Always, head).map(drop)
    }

    /// Queues a response. If the session has ended, the caller is notified of that.
    fn push_response(self, room: Reservation, ServedId { id, .. }: ServedId, value: &EncodedValue) -> Written {
        let head = |call_schema| CallHeader::Response { id, call_schema };
        self.push(room, id, Usage::Response, value, Delivery::Revocable, head).ok().flatten()
    }

    /// Sends a response if this is possible without waiting. Returns whether it was sent.
    pub(crate) fn try_respond(self, served: ServedId, value: &EncodedValue) -> bool {
        if self.state.buffers.size_of(value.body.len()) == Size::Large {
            return false;
        }
        let Some(room) = self.state.buffers.try_reserve(value.body.len()) else { return false };
        self.push_response(room, served, value);
        self.finish(served);
        true
    }

    /// Sends a response, and waits for buffer space. For a large response, it calls `on_accepted` when QUIC has accepted
    /// that, and waits for its acknowledgement.
    pub(crate) async fn respond(self, served: ServedId, value: EncodedValue, on_accepted: impl FnOnce()) {
        if let Some(mut room) = self.state.buffers.reserve(value.body.len()).await {
            let accepted = room.member.as_mut().map(|member| member.dropped());
            let written = self.push_response(room, served, &value);
            drop(value);
            if let Some((accepted, written)) = accepted.zip(written) {
                let _ = accepted.await;
                on_accepted();
                let _ = written.await;
            }
        }
        self.finish(served);
    }

    /// Ends a call without a response, or after `items` streamed responses, unless it was cancelled. The status is
    /// sent if there is no explanation, or no buffer space for it.
    pub(crate) fn end(self, served: ServedId, status: CallStatus, items: u64, explanation: Option<Explanation>) {
        let id = served.id;
        let explain = |explanation| self.push_report(id, &CallHeader::Explained { id, items, explanation });
        if self.finish(served) && !explanation.is_some_and(explain) {
            self.push_header(id, &CallHeader::End { id, status, items });
        }
    }

    /// Ends a call whose request has another type than the method takes, and sends the type that it takes. Returns false
    /// if there is no buffer space.
    pub(crate) fn reject_type(self, served: ServedId, expected: TypeInfo) -> bool {
        let id = served.id;
        self.push_type(id, expected, || self.finish(served), |call_schema| CallHeader::TypeMismatch { id, call_schema })
    }

    /// Removes an incoming call. Returns whether it was still open.
    fn finish(self, served: ServedId) -> bool {
        let was_open = lock(&self.state.incoming).finish(served);
        self.state.closed(was_open.into());
        was_open
    }

    /// Stops the handler of a call that the peer has cancelled.
    pub(crate) fn on_cancel(self, id: u64, node_limits: &HandlerLimits) {
        let running = lock(&self.state.incoming).cancel(id);
        if let Some(running) = running {
            self.state.closed(1);
            running.call.vacate(node_limits, Some(self.handlers()));
            running.stop(CallEnd::Status(CallStatus::Cancelled));
        }
    }

    /// Registers the handler of an incoming call, unless the session has ended, the id is in use, or the call was
    /// cancelled before it arrived.
    pub(crate) fn serve(
        self,
        id: u64,
        call: Arc<CallState>,
        items: CalleeItems,
        start: impl FnOnce(ServedId) -> Result<(), CallStatus>,
    ) -> Result<(), CloseCode> {
        // The call is added first, because its handler may end immediately.
        let mut incoming = lock(&self.state.incoming);
        let Some(served) = incoming.start(id, call, items) else { return Ok(()) };
        let before = self.state.open.fetch_add(1, Ordering::AcqRel);
        drop(incoming);
        if let Err(status) = start(served) {
            self.finish(served);
            return self.reject(id, status);
        }
        // Most handlers have already returned.
        if before == 0
            && self.state.open() > 0
            && let Some(connection) = self.session.connection()
        {
            connection.on_operation_started();
        }
        Ok(())
    }

    /// Rejects a call. Fails if the peer leaves too many rejections unread.
    fn reject(self, id: u64, status: CallStatus) -> Result<(), CloseCode> {
        // Each write resets the count, so only the limit of the size stops a peer that reads slowly.
        let is_queued = self.push_report(id, &CallHeader::End { id, status, items: 0 });
        let unread = self.state.rejections.fetch_add(1, Ordering::Relaxed);
        if !is_queued || unread > MAX_UNREAD_REJECTIONS { Err(CloseCode::LIMIT_REACHED) } else { Ok(()) }
    }
}
