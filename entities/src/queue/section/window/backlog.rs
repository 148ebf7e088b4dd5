//! The unfinished messages of a consumer, and the choice of those in memory.
//!
//! Each one is either *unread*, has an [`Entry`], or is *skipped*. Messages that wait for their key get half of the window, and
//! each key a part of that. Further ones are skipped: the window keeps only their positions, and reads them again when it is
//! their turn. No key can thus hide the others.

mod discards;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque, hash_map};
use std::ops::Range;

pub(super) use self::discards::TooManyGaps;
use super::Entry;
use super::positions::{Positions, join};
use crate::key::Key;
use crate::queue::item::Item;
use crate::queue::stored::{Amount, Chunk, ConsumerId, Millis, Position, Progress};

/// Number and size of the messages at which no more are read. A read may add a tenth, and complete its chunk.
pub(super) const MAX_LEN: usize = 10_000;
const MAX_SIZE: usize = 16 << 20;

/// One key gets this fraction of the free space for waiting messages.
const SHARE_OF_KEY: usize = 16;

/// Numbers of the ranges of unfinished messages, which each save writes. From the first one on, keys with a backlog add no
/// more. At the second one, no key does.
pub(in crate::queue::section) const MANY_RANGES: usize = 16_384;
const MAX_RANGES: usize = 28_000;

/// Number of the ranges in all lines at which no more messages are read. Each takes 16 bytes.
const MAX_SKIPPED_RANGES: usize = 1 << 18;

#[derive(Default)]
pub(super) struct Backlog {
    consumer: ConsumerId,
    /// All messages from here on are unread.
    cursor: Position,
    /// The unread messages below the cursor.
    unread: Positions,
    /// Boxed, because the nodes of the tree are half empty.
    entries: BTreeMap<Position, Box<Linked>>,
    /// Size of the entries, in bytes.
    size: usize,
    lines: HashMap<Key, Line>,
    skipped: Positions,
    /// Number of the ranges in which the lines list them.
    skipped_ranges: usize,
    /// The next positions of the lines that have no entry.
    exhausted: BTreeSet<Position>,
    /// The discarded messages without an entry that are not saved yet.
    discarded: Amount,
    /// Keys whose unread messages below a position are discarded when they are read.
    cancelled_below: BTreeMap<Key, Position>,
    changes: u64,
}

struct Linked {
    entry: Entry,
    /// The next entry of its key.
    next: Option<Position>,
}

/// The messages of one key that the window has read.
#[derive(Default)]
struct Line {
    /// The first and the last entry.
    ends: Option<(Position, Position)>,
    loaded: Amount,
    /// The messages after the entries.
    skipped: Option<Box<Skipped>>,
}

#[derive(Default)]
struct Skipped {
    ranges: VecDeque<Range<Position>>,
    amount: Amount,
}

impl Line {
    fn first(&self) -> Option<Position> {
        self.ends.map(|(first, _)| first)
    }

    fn next_skipped(&self) -> Option<Position> {
        Some(self.skipped.as_ref()?.ranges[0].start)
    }
}

/// The result of reading a message, unless it is skipped.
#[derive(Clone, Copy)]
pub(super) enum Loaded {
    /// It is the first entry of its key.
    First,
    Behind,
    /// It is cancelled, or for another consumer.
    Dropped,
}

impl Backlog {
    pub(super) fn new(progress: &Progress) -> Self {
        let mut unread = Positions::default();
        progress.unfinished.iter().for_each(|range| unread.insert(range.clone()));
        Self { consumer: progress.id, cursor: progress.cursor, unread, ..Self::default() }
    }

    pub(super) fn consumer(&self) -> ConsumerId {
        self.consumer
    }

    pub(super) fn cursor(&self) -> Position {
        self.cursor
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the size of the entries, in bytes.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn has_keys(&self) -> bool {
        !self.lines.is_empty()
    }

    pub(super) fn get(&self, position: Position) -> Option<&Entry> {
        self.entries.get(&position).map(|linked| &linked.entry)
    }

    pub(super) fn get_mut(&mut self, position: Position) -> Option<&mut Entry> {
        self.entries.get_mut(&position).map(|linked| &mut linked.entry)
    }

    pub(super) fn entry(&self, position: Position) -> &Entry {
        self.get(position).expect("an entry stays until it is finished and saved")
    }

    pub(super) fn entry_mut(&mut self, position: Position) -> &mut Entry {
        self.get_mut(position).expect("an entry stays until it is finished and saved")
    }

    pub(super) fn oldest(&self) -> Option<&Entry> {
        self.entries.values().next().map(|linked| &linked.entry)
    }

    pub(super) fn first_of(&self, key: &Key) -> Option<Position> {
        self.lines.get(key)?.first()
    }

    /// Returns the positions of the entries of a key, in their order.
    pub(super) fn entries_of(&self, key: &Key) -> Vec<Position> {
        std::iter::successors(self.first_of(key), |position| self.entries[position].next).collect()
    }

    /// Returns the first unread position from this one.
    pub(super) fn unread_from(&self, position: Position) -> Position {
        self.unread.first_from(position).unwrap_or_else(|| self.cursor.max(position))
    }

    pub(super) fn next_unread(&self) -> Position {
        self.unread_from(0)
    }

    /// Returns whether a position is unfinished and has no entry, or is beyond the log.
    pub(super) fn is_unloaded(&self, position: Position) -> bool {
        position >= self.cursor || self.unread.contains(position) || self.skipped.contains(position)
    }

    /// Returns an upper bound for the number of the ranges that a save writes.
    fn ranges(&self) -> usize {
        self.entries.len() + self.skipped.ranges().len() + self.unread.ranges().len()
    }

    pub(super) fn has_room(&self) -> bool {
        self.entries.len() + self.exhausted.len() < MAX_LEN
            && self.lines.len() < MAX_LEN
            && self.size < MAX_SIZE
            && self.ranges() < MAX_RANGES
            && self.skipped_ranges < MAX_SKIPPED_RANGES
    }

    fn has_room_in(&self, line: &Line) -> bool {
        let share = |limit: usize, used| ((limit / 2).saturating_sub(used) / SHARE_OF_KEY) as u64;
        line.loaded.len <= share(MAX_LEN, self.entries.len()) && line.loaded.size <= share(MAX_SIZE, self.size)
    }

    /// Returns whether this many stalled keys keep later messages from being read. `end` is that of the log.
    pub(super) fn is_clogged_by(&self, keys: usize, end: Position) -> bool {
        keys > self.lines.len() / 2 && !self.has_room() && self.next_unread() < end
    }

    /// Returns the position of a skipped message that must be read now.
    pub(super) fn wanted_again(&self) -> Option<Position> {
        self.exhausted.iter().copied().find(|position| self.may_reload(*position))
    }

    /// Asks for a message that [`unload`](Self::unload) has left in the store, unless it was discarded since.
    pub(super) fn want_again(&mut self, position: Position) {
        if self.skipped.contains(position) {
            self.exhausted.insert(position);
        }
    }

    /// The oldest message always starts a range, so the window cannot get stuck.
    fn may_reload(&self, position: Position) -> bool {
        let previous = position - 1;
        let splits_range = || self.skipped.contains(previous) || self.entries.contains_key(&previous);
        self.size < MAX_SIZE && (self.ranges() < MANY_RANGES || !splits_range())
    }

    /// Takes the unread messages of consecutive chunks. The first one has the [next](Self::next_unread) of them.
    pub(super) fn load(&mut self, chunks: &[Chunk], now: Millis) -> Vec<(Position, Loaded)> {
        let mut loaded = Vec::new();
        for chunk in chunks {
            assert!(chunk.first <= self.next_unread(), "a window omits no message");
            let is_full = self.entries.len() >= MAX_LEN + MAX_LEN / 10 || self.size >= MAX_SIZE + MAX_SIZE / 10;
            if is_full || self.ranges() >= MAX_RANGES && self.has_keys() {
                return loaded;
            }
            for (position, item) in chunk.positions().zip(&chunk.items.0) {
                if position == self.next_unread() {
                    loaded.extend(self.read(position, item, chunk, now).map(|result| (position, result)));
                }
            }
        }
        let next = self.next_unread();
        self.cancelled_below.retain(|_, end| next < *end);
        loaded
    }

    fn read(&mut self, position: Position, item: &Item, chunk: &Chunk, now: Millis) -> Option<Loaded> {
        if position == self.cursor {
            self.cursor += 1;
        } else {
            self.unread.remove(position..position + 1);
        }
        if !self.receives(chunk) {
            Some(Loaded::Dropped)
        } else if self.is_cancelled(&item.key, position) {
            self.discarded.add(item.size());
            self.changes += 1;
            Some(Loaded::Dropped)
        } else if self.lines.get(&item.key).is_none_or(|line| line.skipped.is_none() && self.has_room_in(line)) {
            Some(self.insert(position, item.clone(), chunk.time, now))
        } else {
            self.skip(position, item);
            None
        }
    }

    /// Takes the skipped messages of these chunks for which it is time.
    pub(super) fn reload(&mut self, chunks: &[Chunk], now: Millis) -> Vec<(Position, Loaded)> {
        let mut loaded = Vec::new();
        for chunk in chunks {
            for (position, item) in chunk.positions().zip(&chunk.items.0) {
                let is_next = |line: &Line| line.next_skipped() == Some(position) && self.has_room_in(line);
                if self.lines.get(&item.key).is_some_and(is_next) && self.may_reload(position) {
                    self.unskip(position, item);
                    loaded.push((position, self.insert(position, item.clone(), chunk.time, now)));
                }
            }
        }
        loaded
    }

    fn receives(&self, chunk: &Chunk) -> bool {
        chunk.only_for.is_none_or(|consumer| consumer == self.consumer)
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

    fn insert(&mut self, position: Position, item: Item, time: Millis, now: Millis) -> Loaded {
        self.size += item.size();
        let line = self.lines.entry(item.key.clone());
        let first_since = if matches!(line, hash_map::Entry::Vacant(_)) { time } else { now };
        let line = line.or_default();
        line.loaded.add(item.size());
        let previous = line.ends.replace((line.first().unwrap_or(position), position));
        self.entries.insert(position, Box::new(Linked { entry: Entry::new(item, time, first_since), next: None }));
        let Some((_, last)) = previous else { return Loaded::First };
        self.entries.get_mut(&last).expect("a line ends with an entry").next = Some(position);
        Loaded::Behind
    }

    /// Leaves the keys of these first messages in the store, as far as they take space from others. The oldest message stays for
    /// the statistics.
    pub(super) fn unload(&mut self, candidates: impl Iterator<Item = Position>) {
        if self.size < MAX_SIZE {
            return;
        }
        let oldest = self.entries.keys().next().copied();
        for position in candidates.filter(|position| Some(*position) != oldest) {
            if self.size > MAX_SIZE / 2
                && let Some(entry) = self.get(position)
            {
                self.unload_line(&entry.item.key.clone());
            }
        }
    }

    fn unload_line(&mut self, key: &Key) {
        let positions = self.entries_of(key);
        let line = self.lines.get_mut(key).expect("each entry has a line");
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

    /// Writes the progress without the finished entries. Returns the discarded messages that it no longer has either.
    pub(super) fn checkpoint(&self, finished: &BTreeSet<Position>, progress: &mut Progress) -> Amount {
        progress.cursor = self.cursor;
        progress.backlog.remove_all(self.discarded);
        for position in finished {
            progress.backlog.remove(self.entry(*position).item.size());
        }
        let loaded = self.entries.keys().filter(|position| !finished.contains(position));
        let mut unfinished = join(loaded.map(|position| *position..position + 1));
        unfinished.extend(self.skipped.ranges().chain(self.unread.ranges()));
        unfinished.sort_by_key(|range| range.start);
        progress.unfinished = join(unfinished.into_iter());
        self.discarded
    }

    pub(super) fn on_saved(&mut self, discarded: Amount) {
        self.discarded.remove_all(discarded);
    }

    /// Removes a message whose end is saved. Returns the next entry of its key.
    pub(super) fn remove(&mut self, position: Position) -> Option<Position> {
        let Linked { entry: Entry { item, .. }, next } =
            *self.entries.remove(&position).expect("a message finishes once");
        self.size -= item.size();
        let line = self.lines.get_mut(&item.key).expect("each entry has a line");
        assert_eq!(line.first(), Some(position), "the messages of a key finish in their order");
        line.loaded.remove(item.size());
        line.ends = next.zip(line.ends).map(|(next, (_, last))| (next, last));
        match (next, line.next_skipped()) {
            (Some(_), _) => {}
            (None, Some(skipped)) => _ = self.exhausted.insert(skipped),
            (None, None) => _ = self.lines.remove(&item.key),
        }
        next
    }

    pub(super) fn assert_invariants(&self) {
        let mut loaded = Amount::default();
        let mut skipped_ranges = 0;
        for line in self.lines.values() {
            assert!(line.ends.is_some() || line.skipped.is_some(), "a line has a message");
            loaded.add_all(line.loaded);
            skipped_ranges += line.skipped.as_ref().map_or(0, |skipped| skipped.ranges.len());
        }
        assert_eq!(
            (loaded.len as usize, loaded.size as usize),
            (self.entries.len(), self.size),
            "each entry is in a line"
        );
        assert_eq!(skipped_ranges, self.skipped_ranges);
        assert!(
            self.exhausted.iter().all(|position| self.skipped.contains(*position)),
            "only a skipped message is read again"
        );
        assert!(self.entries.keys().next_back().is_none_or(|last| *last < self.cursor), "each entry was read");
    }
}
