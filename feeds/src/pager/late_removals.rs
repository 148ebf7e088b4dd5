//! The removals that a sweep has left out. They follow a few at a time, beside the shared pages.
//!
//! A map does not need the removal of a key that this publisher has never sent it, and short-lived keys would fill a slow path
//! with such removals. But the map may have that key from a dead publisher, and would keep showing it without the removal.

use std::collections::VecDeque;

use crate::log::{Access, size_of_entry};
use crate::protocol::{Encoded, LATE_REMOVALS_LEN};

/// Memory from which further ones are dropped, in bytes.
const CAPACITY: usize = 2 << 20;

#[derive(Default)]
pub(super) struct LateRemovals {
    records: VecDeque<Encoded>,
    size: usize,
}

impl LateRemovals {
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn push(&mut self, record: Encoded) {
        assert!(record.is_removal());
        if self.size < CAPACITY {
            self.size += size_of_entry(&record);
            self.records.push_back(record);
        }
    }

    /// Returns the keys for one page, without the keys that have a value again.
    pub(super) fn take(&mut self, log: &impl Access) -> Vec<String> {
        let mut keys = Vec::new();
        for record in self.records.drain(..self.records.len().min(LATE_REMOVALS_LEN)) {
            self.size -= size_of_entry(&record);
            if !log.get().has_value(record.key()) {
                keys.push(String::from_utf8_lossy(record.key()).into_owned());
            }
        }
        if self.is_empty() {
            assert_eq!(self.size, 0, "each record has returned its memory");
            self.records.shrink_to_fit();
        }
        keys
    }
}
