//! The numbered publications of one publisher.
//!
//! The newest ones, the *history*, are complete. Of the older ones, only latest values and some removals remain.

mod slots;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Deref;
use std::time::Duration;

use distribute::message::Envelope;

use self::slots::Slots;
use crate::error::FeedError;
use crate::key::has_inner_wildcard;
use crate::protocol::{Cursor, Encoded, MAX_HEADERS, Position, Record, Sweep};
use crate::tree::Tree;

/// Memory of a publication beside its record, in bytes.
const ENTRY_OVERHEAD: usize = 64;

/// Memory of a key in the index, beside its text, in bytes.
const KEY_OVERHEAD: usize = 96;

/// Maximum number of entries that one read visits. It limits the time for which a reader holds the lock of the log.
const READ_STEPS: usize = 1024;

/// The same limit for the nodes of the index.
const INDEX_STEPS: usize = 4096;

/// Age from which a key that a map lacks makes it incomplete, in microseconds.
const OVERDUE_AGE: u64 = 1_000_000;

/// Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) history_size: usize,
    pub(crate) max_latest_size: usize,
    pub(crate) keeps_latest: bool,
    pub(crate) shows_values: bool,
    /// Whether it is the publisher of a gate.
    #[cfg_attr(not(feature = "guests"), allow(dead_code))]
    pub(crate) is_for_guests: bool,
}

/// The way to a log, which may change between two uses.
pub(crate) trait Access {
    fn get(&self) -> impl Deref<Target = Log>;
}

pub(crate) struct Log {
    settings: Settings,
    /// Envelopes without a body, to which the records refer.
    headers: Vec<Envelope>,
    newest: u64,
    history: VecDeque<Entry>,
    history_size: usize,
    older: BTreeMap<u64, Entry>,
    /// Numbers of the removals in `older`.
    removals: VecDeque<u64>,
    removals_size: usize,
    /// Number of the last discarded removal.
    lost_removal: u64,
    latest: Tree<LatestValue>,
    keys: usize,
    values_size: usize,
    slots: Slots,
    /// Age of the publisher, in microseconds.
    age: u64,
    /// Its age at the last publication before the history.
    age_before_history: u64,
}

struct Entry {
    record: Encoded,
    is_latest: bool,
    /// Has no meaning for a hole, or without latest values.
    slot: u32,
    /// The value of [`Log::age`] at the publication.
    age: u64,
}

#[derive(Clone, Copy)]
struct LatestValue {
    slot: u32,
    size: usize,
}

/// A record that a read returns.
pub(crate) struct Found {
    pub(crate) number: u64,
    pub(crate) record: Encoded,
    /// Whether the log keeps latest values, and the key has a later publication.
    pub(crate) is_replaced: bool,
}

/// The last publication of a key, as a sweep finds it.
pub(crate) struct Changed {
    pub(crate) slot: u32,
    /// Number of the first publication of the key.
    pub(crate) first: u64,
    pub(crate) number: u64,
    pub(crate) record: Encoded,
}

/// Result of one read.
pub(crate) struct Batch {
    pub(crate) records: Vec<Found>,
    /// Number of the last publication that the read has passed.
    pub(crate) end: u64,
    pub(crate) newest: u64,
}

/// Returns the memory of a publication, in bytes.
pub(crate) fn size_of_entry(record: &Encoded) -> usize {
    record.len() + ENTRY_OVERHEAD
}

impl Log {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            headers: Vec::new(),
            newest: 0,
            history: VecDeque::new(),
            history_size: 0,
            older: BTreeMap::new(),
            removals: VecDeque::new(),
            removals_size: 0,
            lost_removal: 0,
            latest: Tree::default(),
            keys: 0,
            values_size: 0,
            slots: Slots::default(),
            age: 0,
            age_before_history: 0,
        }
    }

    /// Sets the age of the publisher for the next publications.
    pub(crate) fn set_age(&mut self, age: Duration) {
        self.age = self.age.max(age.as_micros() as u64);
    }

    pub(crate) fn newest(&self) -> u64 {
        self.newest
    }

    pub(crate) fn headers(&self) -> &[Envelope] {
        &self.headers
    }

    /// Returns the number of the last publication before the history.
    pub(crate) fn before_history(&self) -> u64 {
        self.newest - self.history.len() as u64
    }

    pub(crate) fn keys(&self) -> usize {
        self.keys
    }

    pub(crate) fn latest_size(&self) -> usize {
        self.values_size + self.latest.inner_size()
    }

    /// Adds a value under a valid key.
    pub(crate) fn publish(&mut self, key: &[u8], header: &Envelope, body: &[u8]) -> Result<(), FeedError> {
        let record = Record::Value { key, header: self.number_of(header), body }.encode();
        let mut slot = 0;
        if self.settings.keeps_latest {
            slot = self.set_latest(key, size_of_entry(&record) + key.len() + KEY_OVERHEAD)?;
            self.slots.on_published(slot, self.newest + 1, &record);
        }
        self.append(Entry { record, is_latest: self.settings.keeps_latest, slot, age: self.age });
        Ok(())
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        let record = Record::Removed { key }.encode();
        let mut slot = 0;
        if self.settings.keeps_latest {
            slot = match self.latest.remove(key) {
                Some(old) => {
                    self.retire(old);
                    old.slot
                }
                None => self.slots.occupy(key, self.newest + 1),
            };
            self.slots.on_published(slot, self.newest + 1, &record);
        }
        self.append(Entry { record, is_latest: false, slot, age: self.age });
    }

    /// Adds a record in place of publications that a guest has discarded. The pattern is valid, and matches their keys.
    #[cfg(feature = "guests")]
    pub(crate) fn add_hole(&mut self, pattern: &[u8]) {
        self.append(Entry { record: Record::Discarded { pattern }.encode(), is_latest: false, slot: 0, age: self.age });
    }

    fn number_of(&mut self, header: &Envelope) -> u8 {
        let at = self.headers.iter().position(|known| known == header).unwrap_or(self.headers.len());
        if at == self.headers.len() {
            assert!(at < MAX_HEADERS, "a type has one header for each format");
            self.headers.push(header.clone());
        }
        at as u8
    }

    /// Returns the slot of the key.
    fn set_latest(&mut self, key: &[u8], size: usize) -> Result<u32, FeedError> {
        let max = self.settings.max_latest_size;
        let room = max.saturating_sub(self.latest_size());
        let slot = match self.latest.get_mut(key) {
            Some(latest) if size.saturating_sub(latest.size) <= room => {
                let old = *latest;
                latest.size = size;
                self.retire(old);
                old.slot
            }
            Some(_) => return Err(FeedError::Full { max }),
            None => {
                self.latest.get_or_insert(key, LatestValue { slot: 0, size });
                // The index may have grown too.
                if self.latest_size() + size > max {
                    self.latest.remove(key);
                    return Err(FeedError::Full { max });
                }
                let slot = self.slots.occupy(key, self.newest + 1);
                self.latest.get_mut(key).expect("it was inserted above").slot = slot;
                slot
            }
        };
        self.keys += 1;
        self.values_size += size;
        Ok(slot)
    }

    /// Records that a value is no longer the latest one of its key.
    fn retire(&mut self, old: LatestValue) {
        self.keys -= 1;
        self.values_size -= old.size;
        let number = self.slots.get(old.slot).last;
        match self.place_in_history(number) {
            Some(at) => self.history[at].is_latest = false,
            None => drop(self.older.remove(&number)),
        }
    }

    fn place_in_history(&self, number: u64) -> Option<usize> {
        number.checked_sub(self.before_history() + 1).map(|at| at as usize)
    }

    fn append(&mut self, entry: Entry) {
        self.history_size += size_of_entry(&entry.record);
        while self.history_size > self.settings.history_size
            && let Some(oldest) = self.history.pop_front()
        {
            self.history_size -= size_of_entry(&oldest.record);
            self.age_before_history = oldest.age;
            self.keep_if_needed(self.before_history(), oldest);
        }
        self.history.push_back(entry);
        self.newest += 1;
    }

    fn keep_if_needed(&mut self, number: u64, entry: Entry) {
        if self.settings.keeps_latest && entry.record.is_removal() {
            self.removals.push_back(number);
            self.removals_size += size_of_entry(&entry.record);
        } else if !entry.is_latest {
            return;
        }
        self.older.insert(number, entry);
        while self.removals_size > self.settings.history_size
            && let Some(oldest) = self.removals.pop_front()
        {
            let removal = self.older.remove(&oldest).expect("a removal stays until now");
            self.removals_size -= size_of_entry(&removal.record);
            self.lost_removal = oldest;
            self.slots.on_removal_discarded(removal.slot, oldest, &removal.record);
        }
    }

    pub(crate) fn cursor_of_latest(&self) -> Cursor {
        self.cursor_with_snapshot(self.newest)
    }

    fn cursor_with_snapshot(&self, snapshot: u64) -> Cursor {
        Cursor { after: if self.keys == 0 { snapshot } else { 0 }, snapshot, sweep: None }
    }

    /// Returns the number of the last publication before an age of the publisher, or 0 if later ones have left the history.
    fn last_before(&self, age: Duration) -> u64 {
        let is_before = |micros| u128::from(micros) < age.as_micros();
        if !is_before(self.age_before_history) {
            return 0;
        }
        self.before_history() + self.history.partition_point(|entry| is_before(entry.age)) as u64
    }

    /// Returns `None` if the position is beyond the newest publication.
    pub(crate) fn cursor_at(&self, position: Position) -> Option<Cursor> {
        let cursor = match position {
            Position::Latest => self.cursor_of_latest(),
            Position::History => Cursor::with_snapshot(self.before_history()),
            Position::At(cursor) => cursor,
            Position::Since { age, after } => self.cursor_with_snapshot(self.last_before(age).max(after)),
        };
        let until = cursor.sweep.map_or(0, |sweep| sweep.until);
        (cursor.complete_after().max(until) <= self.newest).then_some(cursor)
    }

    /// Returns the next records for a reader, or `None` if it could keep a key whose removal is discarded.
    ///
    /// A pattern only speeds up the read; the records may have other keys too.
    pub(crate) fn read(&self, cursor: Cursor, pattern: Option<&[u8]>) -> Option<Batch> {
        if self.lost_removal > cursor.complete_after() {
            return None;
        }
        let pattern = pattern.filter(|_| cursor.after < cursor.snapshot);
        Some(pattern.and_then(|pattern| self.look_up(cursor, pattern)).unwrap_or_else(|| self.scan(cursor)))
    }

    /// Reads the snapshot through the index, unless the pattern leads to many keys.
    fn look_up(&self, cursor: Cursor, pattern: &[u8]) -> Option<Batch> {
        let slots = self.slots_for(pattern)?;
        let mut numbers: Vec<_> = slots.into_iter().map(|slot| self.slots.get(slot).last).collect();
        numbers.retain(|number| cursor.after < *number && *number <= cursor.snapshot);
        numbers.sort_unstable();
        let entries = numbers.into_iter().map(|number| (number, self.entry(number)));
        let records = entries.filter(|(_, entry)| entry.is_latest).map(|(number, entry)| self.found(number, entry));
        Some(Batch { records: records.collect(), end: cursor.snapshot, newest: self.newest })
    }

    fn slots_for(&self, pattern: &[u8]) -> Option<Vec<u32>> {
        // The tree would visit each segment in the place of the wildcard.
        if has_inner_wildcard(pattern) {
            let (slots, rest) = self.slots.search(pattern, 0, INDEX_STEPS);
            return rest.is_none().then_some(slots);
        }
        let mut slots = Vec::new();
        self.latest.keys_for(pattern, INDEX_STEPS, |latest| slots.push(latest.slot)).ok()?;
        Some(slots)
    }

    fn scan(&self, cursor: Cursor) -> Batch {
        let mut batch = Batch { records: Vec::new(), end: cursor.after, newest: self.newest };
        for (number, entry) in self.entries_after(cursor.after).take(READ_STEPS) {
            batch.end = number;
            if entry.is_latest || number > cursor.snapshot {
                batch.records.push(self.found(number, entry));
            }
        }
        batch
    }

    /// Returns the next keys of a sweep, and the slot at which it continues. Otherwise like [`read`](Self::read).
    pub(crate) fn sweep(&self, cursor: Cursor, sweep: Sweep, pattern: &[u8]) -> Option<(Vec<Changed>, Option<u32>)> {
        // The next sweep notices the loss of a later removal.
        if self.lost_removal.min(sweep.until) > cursor.complete_after() {
            return None;
        }
        let (mut slots, mut rest) = self.slots.search(pattern, sweep.slot, READ_STEPS);
        if rest.is_some() && self.newest - cursor.after <= INDEX_STEPS as u64 {
            // The publications lead to the few changes among many keys.
            slots = self.entries_after(cursor.after).map(|(_, entry)| entry.slot).collect();
            slots.retain(|slot| *slot >= sweep.slot);
            slots.sort_unstable();
            slots.dedup();
            rest = None;
        }
        let mut changes = Vec::new();
        for slot in slots {
            let slots::Slot { first, last } = self.slots.get(slot);
            if last <= cursor.after || first > sweep.until {
                continue;
            }
            let entry = self.entry(last);
            if entry.is_latest || last > cursor.snapshot {
                changes.push(Changed { slot, first, number: last, record: entry.record.clone() });
            }
        }
        Some((changes, rest))
    }

    pub(crate) fn has_value(&self, key: &[u8]) -> bool {
        let mut is_found = false;
        self.latest.keys_for(key, usize::MAX, |_| is_found = true).is_ok() && is_found
    }

    /// Returns recent values whose keys were added after a number, and are overdue.
    pub(crate) fn overdue_after(&self, number: u64) -> Vec<Encoded> {
        let is_overdue = |entry: &Entry| entry.age + OVERDUE_AGE <= self.age;
        let end = self.history.partition_point(is_overdue);
        let start = self.place_in_history(number.saturating_add(1)).unwrap_or(0).min(end);
        let older = self.older.range(number.saturating_add(1)..).map(|(_, entry)| entry);
        let entries = older.chain(self.history.range(start..end)).rev().take(INDEX_STEPS);
        let added = entries.filter(|it| it.is_latest && is_overdue(it) && self.slots.get(it.slot).first > number);
        added.map(|entry| entry.record.clone()).collect()
    }

    fn entry(&self, number: u64) -> &Entry {
        self.place_in_history(number).map_or_else(|| &self.older[&number], |at| &self.history[at])
    }

    fn entries_after(&self, after: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let first = after + 1;
        let older = self.older.range(first..).map(|(number, entry)| (*number, entry));
        let skipped = self.place_in_history(first).unwrap_or(0);
        older.chain((first.max(self.before_history() + 1)..).zip(self.history.range(skipped..)))
    }

    fn found(&self, number: u64, entry: &Entry) -> Found {
        let has_slot = self.settings.keeps_latest && !entry.record.is_hole();
        let is_replaced = has_slot && self.slots.get(entry.slot).last != number;
        Found { number, record: entry.record.clone(), is_replaced }
    }
}
