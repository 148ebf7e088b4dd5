//! The rules by which no message runs twice at a time.

use super::{Holder, Place, Window};
use crate::queue::stored::WorkerId;

impl Window {
    /// Visits each message in memory, so only debug builds call it.
    pub(in crate::queue::section) fn assert_holders(&self) {
        for (worker, holder) in &self.holders {
            self.assert_holder(*worker, holder);
        }
        for position in self.entries.keys().chain(self.claimed.keys()) {
            let Some(worker) = self.holder_of(*position) else { continue };
            assert!(self.holders[&worker].jobs.contains_key(position), "a running message is a job of its worker");
        }
        for (position, claimed) in &self.claimed {
            assert!(self.holders.contains_key(&claimed.worker), "the next host waits for the worker of a claim");
            let place = self.entries.get(position).map_or(Place::Behind, |entry| entry.place);
            assert_eq!(place, Place::Behind, "no other worker can take a claimed message");
        }
        let revoked = self.holders.values().flat_map(|holder| holder.revoked.values());
        let awaited_keys = Vec::from_iter(revoked.filter_map(|revoked| revoked.key.as_ref()));
        assert!(self.busy_keys.iter().all(|key| awaited_keys.contains(&key)), "the end of a job frees each busy key");
        let awaited = &self.inherited.awaited;
        assert!(awaited.iter().all(|worker| self.holders.contains_key(worker)), "an awaited worker has a grace");
        assert!(!awaited.is_empty() || self.inherited.waiting.is_empty(), "messages wait only for awaited workers");
    }

    fn assert_holder(&self, worker: WorkerId, holder: &Holder) {
        assert!(holder.call.is_none_or(|call| self.has_call(call)), "the call of a worker is attached");
        assert!(holder.call.is_some() || holder.node.is_some(), "a worker of 0.1.3 ends with its call");
        for position in holder.jobs.keys() {
            assert_eq!(self.holder_of(*position), Some(worker), "a job has one worker");
        }
    }
}
