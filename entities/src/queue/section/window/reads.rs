//! Messages enter the window from the store, or are discarded.
//!
//! A discarded message counts as acknowledged. No draft may exist while messages are cancelled or purged.

use super::Window;
use super::backlog::{Loaded, TooManyGaps};
use super::places::Place;
use crate::key::Key;
use crate::queue::stored::{Amount, Chunk, Millis, Position};

/// Number of ready messages, and size of all, at which the next read is not urgent.
const ENOUGH_READY: usize = 512;
const ENOUGH_SIZE: usize = 1 << 20;

impl Window {
    /// Returns the position from which the window needs new messages now. `end` is that of the log.
    pub(in crate::queue) fn wanted(&self, end: Position) -> Option<Position> {
        let next = self.backlog.next_unread();
        let ready = self.places.ready_len();
        let is_short = ready == 0 || ready < ENOUGH_READY && self.backlog.size() < ENOUGH_SIZE;
        // Unread messages may be older than the retries that are ready.
        let has_only_retries =
            self.places.first_ready().is_some_and(|position| self.retries.note(position).retry_at > 0);
        let is_needed = (is_short || has_only_retries) && self.has_workers();
        let is_claimed = self.holders.claims().range(next..).next().is_some();
        // Without workers, the first message only shows the age of the backlog.
        let is_wanted = !self.backlog.has_keys() || self.backlog.has_room() && (is_needed || is_claimed);
        Some(next).filter(|position| is_wanted && *position < end)
    }

    /// Returns the position of a skipped message that the window needs now.
    pub(in crate::queue) fn wanted_again(&self) -> Option<Position> {
        self.backlog.wanted_again()
    }

    pub(in crate::queue) fn needs_read(&self, end: Position) -> bool {
        self.wanted(end).is_some() || self.wanted_again().is_some()
    }

    /// Takes the unfinished messages of consecutive chunks. The first one has the [wanted](Self::wanted) position.
    pub(in crate::queue) fn load(&mut self, chunks: &[Chunk], now: Millis) {
        for (position, loaded) in self.backlog.load(chunks, now) {
            self.on_loaded(position, loaded, now);
        }
    }

    /// Takes the skipped messages of these chunks for which it is time.
    pub(in crate::queue) fn reload(&mut self, chunks: &[Chunk], now: Millis) {
        for (position, loaded) in self.backlog.reload(chunks, now) {
            self.on_loaded(position, loaded, now);
        }
    }

    fn on_loaded(&mut self, position: Position, loaded: Loaded, now: Millis) {
        match loaded {
            Loaded::First => self.place(position, now),
            Loaded::Behind => self.log_place(position, Place::Behind),
            Loaded::Dropped => self.forget(position),
        }
    }

    /// Returns the first position from this one that the window has not read.
    pub(in crate::queue) fn unread_from(&self, position: Position) -> Position {
        self.backlog.unread_from(position)
    }

    /// Returns whether a message has neither an outcome that ends it, nor was discarded. Without its key, a cancelled message may
    /// count as unfinished until it is read.
    pub(in crate::queue) fn is_unfinished(&self, key: Option<&Key>, position: Position) -> bool {
        match self.backlog.get(position) {
            Some(_) => self.places.of(position) != Place::Acknowledged,
            None => {
                self.backlog.is_unloaded(position) && !key.is_some_and(|key| self.backlog.is_cancelled(key, position))
            }
        }
    }

    /// Discards the saved `backlog`, and returns the number of its unfinished messages. `end` is that of the log.
    pub(in crate::queue) fn purge(&mut self, backlog: Amount, end: Position) -> u64 {
        let read: u64 = self.backlog.keys().iter().map(|key| self.discard_read(key)).sum();
        let unread = self.backlog.discard_all_unread(backlog, end);
        self.forget_discarded();
        read + unread
    }

    /// Discards the messages of a key that the window has read, and returns their number.
    pub(in crate::queue) fn cancel(&mut self, key: &Key) -> u64 {
        let count = self.discard_read(key);
        self.forget_discarded();
        count
    }

    /// Discards the unread messages of a key in these chunks, and returns their number.
    pub(in crate::queue) fn cancel_unread(&mut self, key: &Key, chunks: &[Chunk]) -> Result<u64, TooManyGaps> {
        let count = self.backlog.discard_unread(key, chunks)?;
        self.forget_discarded();
        Ok(count)
    }

    fn discard_read(&mut self, key: &Key) -> u64 {
        let mut count = self.backlog.discard_skipped(key);
        for position in self.backlog.entries_of(key) {
            match self.places.of(position) {
                Place::Acknowledged => continue,
                Place::Running(worker) => {
                    self.revoke(worker, position, Some(key.clone()));
                    self.set_place(position, Place::Acknowledged);
                }
                // Also a dying message, because a full store may never take its dead letter.
                _ => self.withdraw(position, Place::Acknowledged),
            }
            self.refuse_claim(position);
            count += 1;
        }
        count
    }

    /// Removes the notes and claims of the discarded messages that had no entry.
    fn forget_discarded(&mut self) {
        let known = self.retries.notes().keys().chain(self.holders.claims().keys()).copied();
        let is_discarded =
            |position: &Position| self.backlog.get(*position).is_none() && !self.backlog.is_unloaded(*position);
        for position in Vec::from_iter(known.filter(is_discarded)) {
            self.forget(position);
        }
    }

    fn forget(&mut self, position: Position) {
        self.retries.forget(position);
        self.refuse_claim(position);
    }
}
