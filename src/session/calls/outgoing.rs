//! Calls of this node that wait for responses of the peer.

use std::collections::hash_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::buffer::Size;
use super::items::{CallEnd, CallerItems};
use crate::id::BySerial;
use crate::wire::{CallSchema, CloseCode};

/// Result of a call.
#[derive(Debug)]
pub(crate) enum CallOutcome {
    Answered { call_schema: Arc<CallSchema>, body: Bytes },
    Ended(CallEnd),
}

/// Call whose outcome has not been passed to its caller yet.
#[derive(Debug)]
pub(crate) struct CompletedCall {
    pub(super) done: oneshot::Sender<CallOutcome>,
    pub(super) outcome: CallOutcome,
}

impl CompletedCall {
    pub(crate) fn wake_caller(self) {
        let _ = self.done.send(self.outcome);
    }
}

/// Reason why a request was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestError {
    Overloaded,
    SessionEnded,
}

#[derive(Debug)]
pub(super) enum PendingCall {
    /// `size` is that of the request.
    Unary {
        done: oneshot::Sender<CallOutcome>,
        size: Size,
    },
    Items(CallerItems),
}

impl PendingCall {
    /// Ends the call, because its session has ended.
    pub(super) fn cut(self, end: CallEnd) {
        match self {
            Self::Unary { done, .. } => drop(done.send(CallOutcome::Ended(end))),
            Self::Items(items) => {
                items.responses.cut(end);
                items.stop_requests();
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct OutgoingCalls {
    last: u64,
    pub(super) waiting: BySerial<PendingCall>,
    /// Number of the streaming calls among them, for each account.
    streams: [usize; 2],
    has_ended: bool,
}

impl OutgoingCalls {
    pub(super) fn streams(&self) -> usize {
        self.streams.iter().sum()
    }

    /// Returns the id of a new call.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Adds a call, and returns its id. `max` limits the unary calls, and separately the streams of each account.
    pub(super) fn start(&mut self, call: PendingCall, max: usize) -> Result<u64, RequestError> {
        if self.has_ended {
            return Err(RequestError::SessionEnded);
        }
        let pending = match &call {
            PendingCall::Items(items) => self.streams[items.account as usize],
            PendingCall::Unary { .. } => self.waiting.len() - self.streams(),
        };
        if pending >= max {
            return Err(RequestError::Overloaded);
        }
        let id = self.next_id();
        if let PendingCall::Items(items) = &call {
            self.streams[items.account as usize] += 1;
        }
        self.waiting.insert(id, call);
        Ok(id)
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<PendingCall> {
        let call = self.waiting.remove(&id)?;
        if let PendingCall::Items(items) = &call {
            self.streams[items.account as usize] -= 1;
        }
        debug_assert!(self.streams() <= self.waiting.len(), "each counted stream is a waiting call");
        Some(call)
    }

    /// Removes a unary call, or returns the items of a streaming one. Returns `None` if the call was cancelled.
    pub(super) fn complete(&mut self, id: u64) -> Option<PendingCall> {
        let Entry::Occupied(call) = self.waiting.entry(id) else { return None };
        Some(if let PendingCall::Items(items) = call.get() { PendingCall::Items(items.clone()) } else { call.remove() })
    }

    /// Returns the items of a streaming call, or `None` if it was cancelled.
    pub(super) fn items(&self, id: u64) -> Result<Option<CallerItems>, CloseCode> {
        match self.waiting.get(&id) {
            Some(PendingCall::Items(items)) => Ok(Some(items.clone())),
            Some(PendingCall::Unary { .. }) => Err(CloseCode::PROTOCOL_VIOLATION),
            None => Ok(None),
        }
    }

    /// Ends all calls, and returns them.
    pub(super) fn end(&mut self) -> BySerial<PendingCall> {
        self.has_ended = true;
        self.streams = [0; 2];
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::calls::items::CallKind;
    use crate::session::handlers::Account;

    fn unary() -> PendingCall {
        PendingCall::Unary { done: oneshot::channel().0, size: Size::Short }
    }

    fn streaming() -> PendingCall {
        PendingCall::Items(CallerItems::new(CallKind::ServerStream, Account::Application, 1024, None))
    }

    #[test]
    fn unary_and_streaming_calls_have_separate_limits() {
        let mut calls = OutgoingCalls::default();
        let stream = calls.start(streaming(), 1).unwrap();
        calls.start(unary(), 1).unwrap();
        assert_eq!(calls.start(streaming(), 1), Err(RequestError::Overloaded));
        calls.remove(stream).unwrap();
        assert_eq!(calls.start(unary(), 1), Err(RequestError::Overloaded));
        assert!(calls.start(streaming(), 1).unwrap() > stream);
    }

    #[test]
    fn outcome_removes_a_unary_call_but_not_a_stream() {
        let mut calls = OutgoingCalls::default();
        let ids = [unary(), streaming()].map(|call| calls.start(call, 1).unwrap());
        assert_eq!(ids.map(|id| calls.complete(id).is_some()), [true, true]);
        assert_eq!(ids.map(|id| calls.complete(id).is_some()), [false, true]);
    }

    #[test]
    fn item_for_a_unary_call_is_a_violation_until_the_call_ends() {
        let mut calls = OutgoingCalls::default();
        let id = calls.start(unary(), 1).unwrap();
        assert_eq!(calls.items(id).unwrap_err(), CloseCode::PROTOCOL_VIOLATION);
        assert_eq!(calls.end().len(), 1);
        assert!(calls.items(id).unwrap().is_none());
        assert_eq!(calls.start(unary(), 1), Err(RequestError::SessionEnded));
    }
}
