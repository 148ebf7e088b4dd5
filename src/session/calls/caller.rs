//! Operations on the calls of this node: their start, cancellation and outcome.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use super::buffer::{Reservation, Size};
use super::items::{CallEnd, CallKind, CallerItems};
use super::outgoing::{CallOutcome, CompletedCall, PendingCall, RequestError};
use super::{Calls, Delivery, OutgoingRequest, Written, put_frame};
use crate::session::Session;
use crate::session::handlers::Class;
use crate::session::lane::Lane;
use crate::session::schemas::Usage;
use crate::util::sync::lock;
use crate::wire::{CallHeader, CloseCode, RequestOptions, ResponseMode};

/// Future of a response. Dropping it cancels the call.
#[derive(Debug)]
pub(crate) struct PendingResponse {
    pub(crate) session: Arc<Session>,
    id: u64,
    response: oneshot::Receiver<CallOutcome>,
    is_over: bool,
    /// Dropping it cancels the transfer of a large request.
    _wanted: Option<oneshot::Receiver<()>>,
}

impl Future for PendingResponse {
    type Output = CallOutcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CallOutcome> {
        let response = ready!(Pin::new(&mut self.response).poll(context));
        self.is_over = true;
        Poll::Ready(response.unwrap_or(CallOutcome::Ended(CallEnd::SessionEnded)))
    }
}

impl PendingResponse {
    /// Cancels the call. Returns whether the request was never sent, see [`Calls::cancel`].
    pub(crate) fn cancel_call(&mut self) -> bool {
        let is_unsent = !std::mem::replace(&mut self.is_over, true) && self.session.calls().cancel(self.id);
        // Dropped only after the request was withdrawn, because a writer also discards requests without a receiver.
        self._wanted = None;
        is_unsent
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        self.cancel_call();
    }
}

impl Calls<'_> {
    /// Starts a call with one response.
    pub(crate) fn request(
        self,
        room: Reservation,
        request: OutgoingRequest<'_>,
    ) -> Result<PendingResponse, RequestError> {
        let (done, response) = oneshot::channel();
        let call = PendingCall::Unary { done, size: room.size };
        let (id, _wanted) = self.start(room, call, request, ResponseMode::Unary)?;
        Ok(PendingResponse { session: self.session.clone(), id, response, is_over: false, _wanted })
    }

    /// Starts a streaming call. [`cancel`](Self::cancel) ends it.
    pub(crate) fn request_items(
        self,
        room: Reservation,
        request: OutgoingRequest<'_>,
        items: &CallerItems,
    ) -> Result<(u64, Written), RequestError> {
        if items.kind.streams_responses() && !items.responses.try_reserve(&self.session.readers, items.account) {
            return Err(RequestError::Overloaded);
        }
        let mode = match items.kind.streams_responses() {
            true => ResponseMode::Stream { limit: items.responses.limit() },
            false => ResponseMode::Unary,
        };
        self.start(room, PendingCall::Items(items.clone()), request, mode)
    }

    pub(crate) fn cast(self, mut room: Reservation, request: OutgoingRequest<'_>) -> Result<(), RequestError> {
        let id = lock(&self.state.outgoing).next_id();
        self.state.buffers.count_as_one(&mut room);
        self.push_request(room, id, request, ResponseMode::None).map(drop)
    }

    fn start(
        self,
        room: Reservation,
        call: PendingCall,
        request: OutgoingRequest<'_>,
        mode: ResponseMode,
    ) -> Result<(u64, Written), RequestError> {
        let class = Class::of(request.method, matches!(call, PendingCall::Items(_)));
        let is_exempt = matches!(class, Class::System | Class::LibraryStreaming);
        let max_calls = if is_exempt { usize::MAX } else { self.state.max_calls };
        let mut outgoing = lock(&self.state.outgoing);
        // Counted under the lock, so that the call cannot end first.
        let id = outgoing.start(call, max_calls);
        if id.is_ok() {
            self.state.open.fetch_add(1, Ordering::AcqRel);
        }
        drop(outgoing);
        let id = id.map_err(|error| if self.session.is_closing() { RequestError::SessionEnded } else { error })?;
        let written = self.push_request(room, id, request, mode).inspect_err(|_| _ = self.forget(id))?;
        Ok((id, written))
    }

    fn push_request(
        self,
        room: Reservation,
        id: u64,
        OutgoingRequest { method, request, timeout_ms, trace, items }: OutgoingRequest<'_>,
        mode: ResponseMode,
    ) -> Result<Written, RequestError> {
        let delivery = if mode == ResponseMode::None { Delivery::Always } else { Delivery::Revocable };
        let usage = Usage::Request { method, response: request.response };
        let options = RequestOptions { mode, trace };
        let items = items.map(|kind| lock(&self.session.sending).calls.schemas.refer(Usage::Response, kind));
        self.push(room, id, usage, request, delivery, |call_schema| match items {
            None => CallHeader::Request { id, call_schema, timeout_ms, options },
            Some(items) => CallHeader::StreamingRequest { id, call_schema, items, timeout_ms, options },
        })
    }

    /// Removes an outgoing call. Returns whether it was still open.
    pub(crate) fn forget(self, id: u64) -> bool {
        let call = lock(&self.state.outgoing).remove(id);
        if let Some(PendingCall::Items(items)) = &call {
            items.stop_requests();
        }
        self.state.closed(call.is_some().into());
        call.is_some()
    }

    /// Cancels a call: withdraws its request, or notifies the callee. Returns true if the request was never sent, so
    /// the handler will not run.
    pub(crate) fn cancel(self, id: u64) -> bool {
        if !self.forget(id) {
            return false;
        }
        let mut sending = lock(&self.session.sending);
        let withdraw = |size| Some((size, sending.calls.withdraw(id, size)?));
        let small = [Size::Short, Size::Medium].into_iter().find_map(withdraw);
        let large = sending.calls.withdraw_large(id);
        drop(sending);
        match (small, &large) {
            (Some((size, cost)), _) => self.state.buffers.release(size, cost),
            (None, Some(frame)) => self.state.buffers.release(Size::Large, frame.cost),
            (None, None) => self.push_cancel(id),
        }
        small.is_some() || large.is_some()
    }

    /// Queues a cancel on each lane with requests, because the next one may need the place of this call at the callee.
    fn push_cancel(self, id: u64) {
        let cancel = CallHeader::Cancel { id };
        self.push_header(id, &cancel);
        let _ = self.session.with_call_queue(None, |queue, connection| {
            for lane in queue.lanes_for_copies(id) {
                let announce = || {
                    let Some(connection) = connection else { return false };
                    connection.signal(Lane::Calls(lane));
                    true
                };
                queue.push(lane, 0, None, |_, out| put_frame(&cancel, &[], out), announce);
            }
        });
    }

    /// Handles the response of a call, or its end after `items` streamed responses. A unary call is added to
    /// `completed`. Returns false if the call was cancelled.
    pub(crate) fn on_outcome(
        self,
        id: u64,
        items: u64,
        outcome: CallOutcome,
        completed: &mut Vec<impl From<CompletedCall>>,
    ) -> Result<bool, CloseCode> {
        let call = lock(&self.state.outgoing).complete(id);
        let handled = match (call, outcome) {
            (None, _) => return Ok(false),
            (Some(PendingCall::Unary { done, size }), outcome) => {
                if size == Size::Short {
                    self.state.on_short_request_answered(id);
                }
                self.state.closed(1);
                completed.push(CompletedCall { done, outcome }.into());
                Ok(())
            }
            (Some(PendingCall::Items(call)), CallOutcome::Ended(end)) => call.finish(items, end),
            (Some(PendingCall::Items(call)), CallOutcome::Answered { call_schema, body }) => match call.kind {
                CallKind::ClientStream => call.respond((call_schema, body)),
                _ => return Err(CloseCode::PROTOCOL_VIOLATION),
            },
        };
        handled.map(|()| true).map_err(|violation| self.on_violation(violation))
    }
}
