//! The latest values that a gate keeps for its guests: the call that has written each, and the memory of each guest.

use std::collections::{HashMap, HashSet};

use distribute::NodeName;

/// Memory of a value and of each segment of its key, as [`Feed::max_latest_size`](crate::Feed::max_latest_size) counts it at most.
const KEY_OVERHEAD: usize = 162;
const SEGMENT_OVERHEAD: usize = 320;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct CallId(u64);

#[derive(Default)]
pub(super) struct Ledger {
    last_call: u64,
    calls: HashMap<CallId, Call>,
    keys: HashMap<String, Entry>,
    sizes: HashMap<NodeName, usize>,
}

struct Call {
    guest: NodeName,
    keys: HashSet<String>,
}

struct Entry {
    call: CallId,
    size: usize,
}

fn size_of_value(key: &str, body: usize) -> usize {
    body + 2 * key.len() + KEY_OVERHEAD + key.matches('/').count() * SEGMENT_OVERHEAD
}

impl Ledger {
    pub(super) fn start_call(&mut self, guest: NodeName) -> CallId {
        self.last_call += 1;
        self.calls.insert(CallId(self.last_call), Call { guest, keys: HashSet::new() });
        CallId(self.last_call)
    }

    /// The call must have no keys.
    pub(super) fn end_call(&mut self, call: CallId) {
        self.calls.remove(&call);
    }

    /// Removes the selected keys of a call that no other call has written since. Returns them in ascending order.
    pub(super) fn take_keys(&mut self, call: CallId, selects: impl Fn(&str) -> bool) -> Vec<String> {
        let mut keys: Vec<_> = self.calls[&call].keys.iter().filter(|key| selects(key)).cloned().collect();
        keys.sort();
        keys.iter().for_each(|key| self.remove(key));
        keys
    }

    /// Returns the memory that the guest of a call would take with a value.
    pub(super) fn size_with(&self, call: CallId, key: &str, body: usize) -> usize {
        let guest = &self.calls[&call].guest;
        let replaced = self.keys.get(key).filter(|old| self.calls[&old.call].guest == *guest);
        self.sizes.get(guest).unwrap_or(&0) - replaced.map_or(0, |old| old.size) + size_of_value(key, body)
    }

    pub(super) fn insert(&mut self, id: CallId, key: &str, body: usize) {
        self.remove(key);
        let size = size_of_value(key, body);
        let call = self.calls.get_mut(&id).expect("the call is running");
        call.keys.insert(key.to_owned());
        *self.sizes.entry(call.guest.clone()).or_default() += size;
        self.keys.insert(key.to_owned(), Entry { call: id, size });
    }

    pub(super) fn remove(&mut self, key: &str) {
        let Some(entry) = self.keys.remove(key) else { return };
        let call = self.calls.get_mut(&entry.call).expect("keys end with their call");
        call.keys.remove(key);
        match self.sizes.get_mut(&call.guest) {
            Some(size) if *size > entry.size => *size -= entry.size,
            _ => _ = self.sizes.remove(&call.guest),
        }
    }
}
