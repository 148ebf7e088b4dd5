//! The removals that a sweep has left out, because its map has never had their keys. They follow beside the shared pages, and
//! hide the values of dead publishers.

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
            self.records.shrink_to_fit();
        }
        keys
    }
}
