//! The choice of the messages that a window has in memory.
//!
//! Messages that wait for their key get half of the window, and each key a part of that. The window keeps only the positions
//! of further ones, and reads them again when it is their turn. No key can thus hide the others.

use std::collections::{VecDeque, hash_map};
use std::ops::Range;

use super::{CallId, Entry, Place, Window};
use crate::key::Key;
use crate::queue::item::Item;
use crate::queue::stored::{Amount, Chunk, Millis, Position};

/// Number and size of the messages at which no more are read. A read may add a tenth, and complete its chunk.
pub(super) const MAX_LEN: usize = 10_000;
const MAX_SIZE: usize = 16 << 20;

/// One key gets this fraction of the free space for waiting messages.
const SHARE_OF_KEY: usize = 16;

/// Number of ready messages, and size of all, at which the next read is not urgent.
const ENOUGH_READY: usize = 512;
const ENOUGH_SIZE: usize = 1 << 20;

/// Numbers of the ranges of unfinished messages, which each save writes. From the first one on, keys with a backlog add no
/// more. At the second one, no key does.
pub(in crate::queue::section) const MANY_RANGES: usize = 16_384;
const MAX_RANGES: usize = 28_000;

/// Number of the ranges in all lines at which no more messages are read. Each takes 16 bytes.
const MAX_SKIPPED_RANGES: usize = 1 << 18;

/// The messages of one key that the window has read.
#[derive(Default)]
pub(super) struct Line {
    /// The first and the last entry.
    ends: Option<(Position, Position)>,
    loaded: Amount,
    /// The messages after the entries.
    pub(super) skipped: Option<Box<Skipped>>,
}

#[derive(Default)]
pub(super) struct Skipped {
    pub(super) ranges: VecDeque<Range<Position>>,
    pub(super) amount: Amount,
}

impl Line {
    pub(super) fn first(&self) -> Option<Position> {
        self.ends.map(|(first, _)| first)
    }

    pub(super) fn next_skipped(&self) -> Option<Position> {
        Some(self.skipped.as_ref()?.ranges[0].start)
    }
}

impl Window {
    fn next_unread(&self) -> Position {
        self.unread.first_from(0).unwrap_or(self.cursor)
    }

    /// Returns whether a position is unfinished and has no entry, or is beyond the log.
    pub(super) fn is_unloaded(&self, position: Position) -> bool {
        position >= self.cursor || self.unread.contains(position) || self.skipped.contains(position)
    }

    /// Returns an upper bound for the number of the ranges that a save writes.
    pub(super) fn ranges(&self) -> usize {
        self.entries.len() + self.skipped.ranges().len() + self.unread.ranges().len()
    }

    fn has_room(&self) -> bool {
        self.entries.len() + self.exhausted.len() < MAX_LEN
            && self.lines.len() < MAX_LEN
            && self.size < MAX_SIZE
            && self.ranges() < MAX_RANGES
            && self.skipped_ranges < MAX_SKIPPED_RANGES
    }

    /// Returns whether messages that wait for a retry or for a suitable worker keep later ones from being read.
    pub(super) fn is_clogged(&self, end: Position) -> bool {
        let are_waiting = self.delayed.len() + self.parked.len() > self.lines.len() / 2;
        are_waiting && !self.has_room() && self.next_unread() < end
    }

    /// Returns the position from which the window needs new messages now. `end` is that of the log.
    pub(in crate::queue) fn wanted(&self, end: Position) -> Option<Position> {
        let next = self.next_unread();
        let ready = self.ready.len() + self.inherited.waiting.len();
        let is_short = ready == 0 || ready < ENOUGH_READY && self.size < ENOUGH_SIZE;
        // Unread messages may be older than the retries that are ready.
        let has_only_retries = self.ready.first().is_some_and(|(_, position)| self.note(*position).retry_at > 0);
        let is_needed = (is_short || has_only_retries) && self.has_workers();
        let is_claimed = self.claimed.range(next..).next().is_some();
        // Without workers, the first message only shows the age of the backlog.
        let is_wanted = self.lines.is_empty() || self.has_room() && (is_needed || is_claimed);
        Some(next).filter(|position| is_wanted && *position < end)
    }

    /// Returns the position of a skipped message that the window needs now.
    pub(in crate::queue) fn wanted_again(&self) -> Option<Position> {
        self.exhausted.iter().copied().find(|position| self.may_reload(*position))
    }

    pub(in crate::queue) fn needs_read(&self, end: Position) -> bool {
        self.wanted(end).is_some() || self.wanted_again().is_some()
    }

    /// The oldest message always starts a range, so the window cannot get stuck.
    fn may_reload(&self, position: Position) -> bool {
        let previous = position - 1;
        let splits_range = || self.skipped.contains(previous) || self.entries.contains_key(&previous);
        self.size < MAX_SIZE && (self.ranges() < MANY_RANGES || !splits_range())
    }

    /// Takes the unfinished messages of consecutive chunks. The first one has the [wanted](Self::wanted) position.
    pub(in crate::queue) fn load(&mut self, chunks: &[Chunk], now: Millis) {
        for chunk in chunks {
            assert!(chunk.first <= self.next_unread(), "a window skips no message");
            let is_full = self.entries.len() >= MAX_LEN + MAX_LEN / 10 || self.size >= MAX_SIZE + MAX_SIZE / 10;
            if is_full || self.ranges() >= MAX_RANGES && !self.lines.is_empty() {
                return;
            }
            for (position, item) in chunk.positions().zip(&chunk.items.0) {
                if position != self.next_unread() {
                    continue;
                }
                if position == self.cursor {
                    self.cursor += 1;
                } else {
                    self.unread.remove(position..position + 1);
                }
                if !self.receives(chunk) {
                    self.refuse_claim(position);
                } else if self.is_cancelled(&item.key, position) {
                    self.discard_read(position, item.size());
                } else if self.lines.get(&item.key).is_none_or(|line| line.skipped.is_none() && self.has_room_in(line))
                {
                    self.insert(position, item.clone(), chunk.time, now);
                } else {
                    self.skip(position, item);
                }
            }
        }
        let next = self.next_unread();
        self.cancelled_below.retain(|_, end| next < *end);
    }

    /// Takes the skipped messages of these chunks for which it is time.
    pub(in crate::queue) fn reload(&mut self, chunks: &[Chunk], now: Millis) {
        for chunk in chunks {
            for (position, item) in chunk.positions().zip(&chunk.items.0) {
                let is_next = |line: &Line| line.next_skipped() == Some(position) && self.has_room_in(line);
                if self.lines.get(&item.key).is_some_and(is_next) && self.may_reload(position) {
                    self.unskip(position, item);
                    self.insert(position, item.clone(), chunk.time, now);
                }
            }
        }
    }

    pub(super) fn receives(&self, chunk: &Chunk) -> bool {
        chunk.only_for.is_none_or(|consumer| consumer == self.consumer)
    }

    fn has_room_in(&self, line: &Line) -> bool {
        let share = |limit: usize, used| ((limit / 2).saturating_sub(used) / SHARE_OF_KEY) as u64;
        line.loaded.len <= share(MAX_LEN, self.entries.len()) && line.loaded.size <= share(MAX_SIZE, self.size)
    }

    fn skip(&mut self, position: Position, item: &Item) {
        let line = self.lines.get_mut(&item.key).expect("the first message of a key gets an entry");
        let skipped = line.skipped.get_or_insert_default();
        skipped.amount.add(item.size());
        match skipped.ranges.back_mut() {
            Some(last) if last.end == position => last.end += 1,
            _ => {
                skipped.ranges.push_back(position..position + 1);
                self.skipped_ranges += 1;
            }
        }
        self.skipped.insert(position..position + 1);
    }

    fn unskip(&mut self, position: Position, item: &Item) {
        let line = self.lines.get_mut(&item.key).expect("a skipped message has a line");
        let skipped = line.skipped.as_mut().expect("its line lists it");
        skipped.amount.remove(item.size());
        skipped.ranges[0].start += 1;
        if skipped.ranges[0].is_empty() {
            skipped.ranges.pop_front();
            self.skipped_ranges -= 1;
        }
        if skipped.ranges.is_empty() {
            line.skipped = None;
        }
        self.skipped.remove(position..position + 1);
        self.exhausted.remove(&position);
    }

    fn insert(&mut self, position: Position, item: Item, time: Millis, now: Millis) {
        self.size += item.size();
        let line = self.lines.entry(item.key.clone());
        let first_since = if matches!(line, hash_map::Entry::Vacant(_)) { time } else { now };
        let line = line.or_default();
        line.loaded.add(item.size());
        let previous = line.ends.replace((line.first().unwrap_or(position), position));
        let place = Place::Behind;
        let entry = Entry {
            item,
            time,
            first_since,
            next: None,
            place,
            last_call: CallId(0),
            failed_by: None,
            unsuitable: Vec::new(),
            error: None,
        };
        self.entries.insert(position, Box::new(entry));
        match previous {
            Some((_, last)) => self.entry(last).next = Some(position),
            None => self.place(position, now),
        }
    }

    /// Leaves the keys whose retries are the furthest away in the store, if they take space from others. They stay in the
    /// schedule. The oldest message stays for the statistics.
    pub(super) fn unload_delayed(&mut self) {
        if self.size < MAX_SIZE {
            return;
        }
        let oldest = self.entries.keys().next().copied();
        for (time, position) in self.delayed.clone().into_iter().rev() {
            let is_loaded = self.entries.get(&position).is_some_and(|entry| entry.place == Place::Delayed(time));
            if is_loaded && self.size > MAX_SIZE / 2 && Some(position) != oldest {
                self.unload_line(position);
            }
        }
    }

    fn unload_line(&mut self, first: Position) {
        let positions = Vec::from_iter(std::iter::successors(Some(first), |position| self.entries[position].next));
        let line = self.lines.get_mut(&self.entries[&first].item.key).expect("each entry has a line");
        let loaded = std::mem::take(&mut line.loaded);
        line.ends = None;
        let skipped = line.skipped.get_or_insert_default();
        skipped.amount.add_all(loaded);
        self.size -= loaded.size as usize;
        for position in positions.into_iter().rev() {
            self.entries.remove(&position);
            skipped.ranges.push_front(position..position + 1);
            self.skipped_ranges += 1;
            self.skipped.insert(position..position + 1);
        }
    }

    /// Removes a message whose end is saved, and lets its key continue.
    pub(super) fn remove_entry(&mut self, position: Position, now: Millis) {
        let Entry { item, next, .. } = *self.entries.remove(&position).expect("a message finishes once");
        self.size -= item.size();
        let line = self.lines.get_mut(&item.key).expect("each entry has a line");
        assert_eq!(line.first(), Some(position), "the messages of a key finish in their order");
        line.loaded.remove(item.size());
        line.ends = next.zip(line.ends).map(|(next, (_, last))| (next, last));
        match (next, line.next_skipped()) {
            (Some(_), _) => self.continue_key(&item.key, now),
            (None, Some(skipped)) => _ = self.exhausted.insert(skipped),
            (None, None) => _ = self.lines.remove(&item.key),
        }
    }

    pub(super) fn continue_key(&mut self, key: &Key, now: Millis) {
        let first = self.lines.get(key).and_then(Line::first);
        if let Some(first) = first.filter(|first| self.entries[first].place == Place::Behind) {
            self.entry(first).first_since = now;
            self.place(first, now);
        }
    }
}
