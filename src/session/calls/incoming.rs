//! Calls of the peer whose handlers run on this node.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use super::items::{CallEnd, CalleeItems};
use crate::proto::streams::EarlyCancels;
use crate::session::handlers::CallState;

/// Number of blocks of [`EarlyCancels`], because a cancel may overtake a request on another stream. They cover 65,536
/// consecutive calls, which is four times the default `rpc.max_pending_calls`.
const CANCEL_BLOCKS: usize = 1024;

#[derive(Debug)]
pub(super) struct IncomingCalls {
    last: u64,
    pub(super) running: BTreeMap<u64, Running>,
    cancelled: EarlyCancels,
    has_ended: bool,
}

impl IncomingCalls {
    pub(super) fn new() -> Self {
        Self { last: 0, running: BTreeMap::new(), cancelled: EarlyCancels::new(CANCEL_BLOCKS), has_ended: false }
    }

    /// Adds a call, unless the session has ended, the id is in use, or the call was cancelled before it arrived.
    pub(super) fn start(&mut self, id: u64, call: Arc<CallState>, items: CalleeItems) -> Option<ServedId> {
        if self.has_ended || self.running.contains_key(&id) || self.cancelled.take(id) {
            return None;
        }
        self.last += 1;
        self.running.insert(id, Running { serial: self.last, call, items });
        Some(ServedId { id, serial: self.last })
    }

    /// Removes a call. Returns whether it was still open.
    pub(super) fn finish(&mut self, served: ServedId) -> bool {
        match self.running.entry(served.id) {
            Entry::Occupied(running) if running.get().serial == served.serial => {
                running.remove();
                true
            }
            _ => false,
        }
    }

    /// Removes a call that the peer has cancelled. Remembers the cancel if the call has not arrived.
    pub(super) fn cancel(&mut self, id: u64) -> Option<Running> {
        let running = self.running.remove(&id);
        if running.is_none() {
            self.cancelled.remember(id);
        }
        running
    }

    /// Ends all calls, and returns them.
    pub(super) fn end(&mut self) -> BTreeMap<u64, Running> {
        self.has_ended = true;
        std::mem::take(&mut self.running)
    }
}

/// Incoming call for which a handler was started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServedId {
    pub(crate) id: u64,
    serial: u64,
}

#[derive(Debug)]
pub(super) struct Running {
    /// Distinguishes handlers if the peer reuses the id of a finished call.
    serial: u64,
    pub(super) call: Arc<CallState>,
    pub(super) items: CalleeItems,
}

impl Running {
    /// Stops the handler, because its caller has gone.
    pub(super) fn stop(self, end: CallEnd) {
        // A handler that the end of its requests wakes must not run again.
        self.call.end();
        self.items.cut(end);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::id::NodeId;

    fn start(calls: &mut IncomingCalls, id: u64) -> Option<ServedId> {
        let caller = NodeId::new("caller@10.0.0.1".parse().unwrap(), 1);
        calls.start(id, CallState::new(caller, false, Instant::now(), None), CalleeItems::default())
    }

    #[test]
    fn cancel_that_overtakes_its_request_prevents_the_handler() {
        let mut calls = IncomingCalls::new();
        assert!(calls.cancel(1).is_none());
        assert!(start(&mut calls, 1).is_none());
        assert!(start(&mut calls, 2).is_some());
    }

    #[test]
    fn burst_of_65536_cancels_is_remembered() {
        for (count, is_remembered) in [(65_536, true), (65_537, false)] {
            let mut calls = IncomingCalls::new();
            for id in 0..count {
                calls.cancel(id);
            }
            assert_eq!(start(&mut calls, 0).is_none(), is_remembered);
        }
    }

    #[test]
    fn cancelled_handler_does_not_finish_a_later_call_with_its_id() {
        let mut calls = IncomingCalls::new();
        let first = start(&mut calls, 1).unwrap();
        assert!(start(&mut calls, 1).is_none(), "the id is in use");
        calls.cancel(1).unwrap();
        let second = start(&mut calls, 1).unwrap();
        assert!(!calls.finish(first));
        assert!(calls.finish(second));
    }

    #[test]
    fn no_call_starts_or_finishes_after_the_end() {
        let mut calls = IncomingCalls::new();
        let served = start(&mut calls, 1).unwrap();
        assert_eq!(calls.end().len(), 1);
        assert!(!calls.finish(served));
        assert!(start(&mut calls, 2).is_none());
    }
}
