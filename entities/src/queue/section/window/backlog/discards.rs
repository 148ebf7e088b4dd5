//! The removal of cancelled and purged messages that have no entry.

use std::collections::BTreeMap;

use super::{Backlog, MANY_RANGES, Positions};
use crate::key::Key;
use crate::queue::stored::{Amount, Chunk, Position};

/// Number of gaps from which cancelled messages stay in the backlog until they are read, and the number of such keys.
const MAX_GAPS: usize = MANY_RANGES / 4;
const MAX_CANCELLED_KEYS: usize = 256;

/// The backlog has too many cancelled messages between others for a save.
#[derive(Debug)]
pub(in crate::queue) struct TooManyGaps;

impl Backlog {
    pub(in crate::queue::section::window) fn keys(&self) -> Vec<Key> {
        self.lines.keys().cloned().collect()
    }

    pub(in crate::queue::section::window) fn cancellations(&self) -> &BTreeMap<Key, Position> {
        &self.cancelled_below
    }

    pub(in crate::queue::section::window) fn inherit_cancellations(
        &mut self,
        cancelled_below: &BTreeMap<Key, Position>,
    ) {
        self.cancelled_below.clone_from(cancelled_below);
    }

    pub(in crate::queue::section::window) fn is_cancelled(&self, key: &Key, position: Position) -> bool {
        self.cancelled_below.get(key).is_some_and(|end| position < *end)
    }

    /// Discards the skipped messages of a key, and returns their number.
    pub(in crate::queue::section::window) fn discard_skipped(&mut self, key: &Key) -> u64 {
        let Some(line) = self.lines.get_mut(key) else { return 0 };
        let Some(skipped) = line.skipped.take() else { return 0 };
        if line.ends.is_none() {
            self.lines.remove(key);
        }
        self.exhausted.remove(&skipped.ranges[0].start);
        self.skipped_ranges -= skipped.ranges.len();
        skipped.ranges.into_iter().for_each(|range| self.skipped.remove(range));
        self.discarded.add_all(skipped.amount);
        self.changes += 1;
        skipped.amount.len
    }

    /// Discards the unread messages of a key in these chunks, and returns their number.
    pub(in crate::queue::section::window) fn discard_unread(
        &mut self,
        key: &Key,
        chunks: &[Chunk],
    ) -> Result<u64, TooManyGaps> {
        let mut found = Vec::new();
        for chunk in chunks.iter().filter(|chunk| self.receives(chunk)) {
            for (position, item) in chunk.positions().zip(&chunk.items.0) {
                if item.key == *key && self.unread_from(position) == position && !self.is_cancelled(key, position) {
                    found.push((position, item.size(), chunk.positions().end));
                }
            }
        }
        let Some(&(_, _, end)) = found.last() else { return Ok(0) };
        if self.unread.ranges().len() < MAX_GAPS {
            if self.cursor < end {
                self.unread.insert(self.cursor..end);
                self.cursor = end;
            }
            for &(position, size, _) in &found {
                self.unread.remove(position..position + 1);
                self.discarded.add(size);
            }
        } else if self.cancelled_below.len() < MAX_CANCELLED_KEYS || self.cancelled_below.contains_key(key) {
            self.cancelled_below.insert(key.clone(), end);
        } else {
            return Err(TooManyGaps);
        }
        self.changes += 1;
        Ok(found.len() as u64)
    }

    /// Discards all unread messages, and returns their number. No message may be skipped. `saved` is the backlog in the store, and
    /// `end` that of the log.
    pub(in crate::queue::section::window) fn discard_all_unread(&mut self, saved: Amount, end: Position) -> u64 {
        let mut unread = saved;
        unread.remove_all(self.discarded);
        self.entries.values().for_each(|linked| unread.remove(linked.entry.item.size()));
        self.discarded.add_all(unread);
        self.unread = Positions::default();
        self.cursor = end;
        self.cancelled_below.clear();
        self.changes += 1;
        unread.len
    }
}
