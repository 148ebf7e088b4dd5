//! Cancelling and purging. A discarded message counts as acknowledged. These functions must not run while a draft exists.

use super::loading::MANY_RANGES;
use super::{Place, Positions, Window};
use crate::key::Key;
use crate::queue::stored::{Amount, Chunk, Position};

/// Number of gaps from which cancelled messages stay in the backlog until they are read, and the number of such keys.
const MAX_GAPS: usize = MANY_RANGES / 4;
const MAX_CANCELLED_KEYS: usize = 256;

/// The backlog has too many cancelled messages between others for a save.
#[derive(Debug)]
pub(in crate::queue) struct TooManyGaps;

impl Window {
    /// Discards the saved `backlog`, and returns the number of its unfinished messages. `end` is that of the log.
    pub(in crate::queue) fn purge(&mut self, mut backlog: Amount, end: Position) -> u64 {
        let keys = Vec::from_iter(self.lines.keys().cloned());
        let count: u64 = keys.iter().map(|key| self.discard_line(key)).sum();
        backlog.remove_all(self.discarded);
        self.entries.values().for_each(|entry| backlog.remove(entry.item.size()));
        self.discarded.add_all(backlog);
        self.unread = Positions::default();
        self.cursor = end;
        self.cancelled_below.clear();
        self.on_discarded();
        count + backlog.len
    }

    /// Discards the messages of a key that the window has read, and returns their number.
    pub(in crate::queue) fn cancel(&mut self, key: &Key) -> u64 {
        let count = self.discard_line(key);
        if count > 0 {
            self.on_discarded();
        }
        count
    }

    /// Returns the first position from this one that the window has not read.
    pub(in crate::queue) fn unread_from(&self, position: Position) -> Position {
        self.unread.first_from(position).unwrap_or_else(|| self.cursor.max(position))
    }

    /// Discards the unread messages of a key in these chunks, and returns their number.
    pub(in crate::queue) fn cancel_unread(&mut self, key: &Key, chunks: &[Chunk]) -> Result<u64, TooManyGaps> {
        let mut found = Vec::new();
        for chunk in chunks.iter().filter(|chunk| self.receives(chunk)) {
            for (position, item) in chunk.positions().zip(&chunk.items.0) {
                if item.key == *key && self.unread_from(position) == position && !self.is_cancelled(key, position) {
                    found.push((position, item.size(), chunk.positions().end));
                }
            }
        }
        let Some(&(_, _, end)) = found.last() else { return Ok(0) };
        if self.unread.ranges().len() >= MAX_GAPS {
            if self.cancelled_below.len() >= MAX_CANCELLED_KEYS && !self.cancelled_below.contains_key(key) {
                return Err(TooManyGaps);
            }
            self.cancelled_below.insert(key.clone(), end);
            self.changes += 1;
            return Ok(found.len() as u64);
        }
        if self.cursor < end {
            self.unread.insert(self.cursor..end);
            self.cursor = end;
        }
        for &(position, size, _) in &found {
            self.unread.remove(position..position + 1);
            self.discarded.add(size);
        }
        self.on_discarded();
        Ok(found.len() as u64)
    }

    pub(super) fn is_cancelled(&self, key: &Key, position: Position) -> bool {
        self.cancelled_below.get(key).is_some_and(|end| position < *end)
    }

    /// Discards a [cancelled](Self::is_cancelled) message that was just read.
    pub(super) fn discard_read(&mut self, position: Position, size: usize) {
        self.discarded.add(size);
        self.notes.remove(&position);
        self.refuse_claim(position);
        self.changes += 1;
    }

    fn discard_line(&mut self, key: &Key) -> u64 {
        let Some(line) = self.lines.get_mut(key) else { return 0 };
        let mut next = line.first();
        let mut count = 0;
        if let Some(skipped) = line.skipped.take() {
            self.exhausted.remove(&skipped.ranges[0].start);
            self.skipped_ranges -= skipped.ranges.len();
            skipped.ranges.into_iter().for_each(|range| self.skipped.remove(range));
            self.discarded.add_all(skipped.amount);
            count += skipped.amount.len;
        }
        if next.is_none() {
            self.lines.remove(key);
        }
        while let Some(position) = next {
            next = self.entries[&position].next;
            count += u64::from(self.discard_entry(position, key));
        }
        count
    }

    /// Returns false if the message is acknowledged already.
    fn discard_entry(&mut self, position: Position, key: &Key) -> bool {
        match self.entries[&position].place {
            // A full store may never take its dead letter.
            Place::Finished => match self.dying.iter().position(|dying| *dying == position) {
                Some(at) => _ = self.dying.swap_remove(at),
                None => return false,
            },
            Place::Running(worker) => self.revoke(worker, position, Some(key.clone())),
            _ => self.move_to(position, Place::Finished),
        }
        self.refuse_claim(position);
        self.acknowledge(position);
        true
    }

    /// Removes the notes and claims of the discarded messages that had no entry.
    fn on_discarded(&mut self) {
        let is_discarded = |position: &Position| !self.entries.contains_key(position) && !self.is_unloaded(*position);
        for position in Vec::from_iter(self.notes.keys().chain(self.claimed.keys()).copied().filter(is_discarded)) {
            self.notes.remove(&position);
            self.refuse_claim(position);
        }
        self.changes += 1;
    }
}
