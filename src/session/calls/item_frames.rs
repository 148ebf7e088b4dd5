//! Frames about the items of open streaming calls: the items themselves, their credit and their end.

use std::sync::Arc;

use super::Calls;
use super::items::{CallEnd, CallerItems, Item, ReceivedItems};
use super::outgoing::PendingCall;
use crate::proto::streams::{LargeItem, Notice, Unused};
use crate::session::lane::Direction;
use crate::util::sync::lock;
use crate::wire::{CallHeader, CallStatus, CloseCode};

impl Calls<'_> {
    /// Handles a streamed request or response. Returns false if its call has ended.
    pub(crate) fn on_item(self, direction: Direction, id: u64, number: u64, item: Item) -> Result<bool, CloseCode> {
        let Some(items) = self.received(direction, id)? else { return Ok(false) };
        items.arrived(number, item).map(|()| true).map_err(|violation| self.on_violation(violation))
    }

    /// Returns the items that this node reads in a direction, or `None` if their call has ended.
    fn received(self, direction: Direction, id: u64) -> Result<Option<Arc<ReceivedItems>>, CloseCode> {
        let items = match direction {
            Direction::Request => self.requests_of(id),
            Direction::Response => match lock(&self.state.outgoing).items(id)? {
                Some(call) if !call.kind.streams_responses() => return Err(CloseCode::PROTOCOL_VIOLATION),
                call => call.map(|call| call.responses),
            },
        };
        Ok(items)
    }

    fn requests_of(self, id: u64) -> Option<Arc<ReceivedItems>> {
        lock(&self.state.incoming).running.get(&id)?.items.requests.clone()
    }

    pub(crate) fn on_request_end(self, id: u64, items: u64) -> Result<(), CloseCode> {
        let Some(requests) = self.requests_of(id) else { return Ok(()) };
        requests.finish(items, CallEnd::Status(CallStatus::Ok)).map_err(|violation| self.on_violation(violation))
    }

    pub(crate) fn on_request_blocked(self, id: u64, item: LargeItem) {
        if let Some(requests) = self.requests_of(id) {
            requests.on_blocked(item);
        }
    }

    /// Handles a notice about the items that this node sends in a direction.
    pub(crate) fn on_notice(self, direction: Direction, id: u64, notice: Notice) -> Result<(), CloseCode> {
        let items = match direction {
            Direction::Request => lock(&self.state.outgoing).items(id)?.and_then(|call| call.requests),
            Direction::Response => {
                lock(&self.state.incoming).running.get(&id).and_then(|call| call.items.responses.clone())
            }
        };
        if let Some(items) = items {
            items.on_notice(notice);
        }
        Ok(())
    }

    pub(crate) fn on_stop_requests(self, id: u64) -> Result<(), CloseCode> {
        let call = lock(&self.state.outgoing).items(id)?;
        if let Some(call) = call {
            call.stop_requests();
        }
        Ok(())
    }

    pub(crate) fn on_request_withdrawn(self, id: u64, item: LargeItem) {
        if let Some(requests) = self.requests_of(id) {
            requests.on_withdrawn(item);
        }
    }

    /// Handles the end of the responses of a call whose handler continues.
    pub(crate) fn on_response_end(self, id: u64, items: u64) -> Result<(), CloseCode> {
        let Some(call) = lock(&self.state.outgoing).items(id)? else { return Ok(()) };
        call.end_responses(items).map_err(|violation| self.on_violation(violation))
    }

    pub(crate) fn on_credit_returned(self, direction: Direction, id: u64, bytes: u64) -> Result<(), CloseCode> {
        let Some(items) = self.received(direction, id)? else { return Ok(()) };
        if let Some(notice) = items.on_credit_returned(bytes).map_err(|violation| self.on_violation(violation))? {
            self.push_notice(direction, id, notice);
        }
        Ok(())
    }

    /// Sends a notice about the items that this node reads in a direction.
    pub(super) fn push_notice(self, direction: Direction, id: u64, notice: Notice) {
        let head = match (notice, direction) {
            (Notice::Limit(limit), Direction::Response) => CallHeader::MaxStreamData { id, limit },
            (Notice::Limit(limit), Direction::Request) => CallHeader::MaxRequestData { id, limit },
            (Notice::Awaited(LargeItem { number, size }), _) => CallHeader::RequestAwaited { id, number, size },
        };
        self.push_header(id, &head);
    }

    /// Returns the credit that the streams of this node have not needed since the last call, in linear time.
    pub(crate) fn return_idle_credit(self) {
        let mut streams = Vec::new();
        for (id, call) in &lock(&self.state.outgoing).waiting {
            if let PendingCall::Items(CallerItems { requests: Some(requests), .. }) = call {
                streams.push((*id, Direction::Request, requests.clone()));
            }
        }
        for (id, call) in &lock(&self.state.incoming).running {
            streams.extend(call.items.responses.clone().map(|responses| (*id, Direction::Response, responses)));
        }
        for (id, direction, items) in streams {
            let head = match (items.take_unused(), direction) {
                (None, _) => continue,
                (Some(Unused::Credit(bytes)), Direction::Request) => CallHeader::RequestCreditReturned { id, bytes },
                (Some(Unused::Credit(bytes)), Direction::Response) => CallHeader::ResponseCreditReturned { id, bytes },
                (Some(Unused::Permission(LargeItem { number, size })), _) => {
                    CallHeader::RequestWithdrawn { id, number, size }
                }
            };
            self.push_header(id, &head);
        }
    }
}
