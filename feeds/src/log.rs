//! The numbered publications of one publisher.
//!
//! The newest ones, the *history*, are complete. Of the older ones, only latest values and some removals remain.

use std::collections::{BTreeMap, VecDeque};

use distribute::message::Envelope;

use crate::error::FeedError;
use crate::protocol::{Cursor, Encoded, MAX_HEADERS, Position, Record};
use crate::tree::Tree;

/// Memory of a publication beside its record, in bytes.
const ENTRY_OVERHEAD: usize = 64;

/// Memory of a key in the index, beside its text, in bytes.
const KEY_OVERHEAD: usize = 96;

/// Maximum number of entries that one read visits. It limits the time for which a reader holds the lock of the log.
const READ_STEPS: usize = 1024;

/// The same limit for the nodes of the index.
const INDEX_STEPS: usize = 4096;

/// Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) history_size: usize,
    pub(crate) max_latest_size: usize,
    pub(crate) keeps_latest: bool,
    pub(crate) shows_values: bool,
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
}

struct Entry {
    record: Encoded,
    is_latest: bool,
}

#[derive(Clone, Copy)]
struct LatestValue {
    number: u64,
    size: usize,
}

/// Result of one read.
pub(crate) struct Batch {
    pub(crate) records: Vec<(u64, Encoded)>,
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
        }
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
    pub(crate) fn publish(&mut self, key: &[u8], header: Envelope, body: &[u8]) -> Result<(), FeedError> {
        let record = Record::Value { key, header: self.number_of(header), body }.encode();
        if self.settings.keeps_latest {
            let size = size_of_entry(&record) + key.len() + KEY_OVERHEAD;
            self.set_latest(key, LatestValue { number: self.newest + 1, size })?;
        }
        self.append(Entry { record, is_latest: self.settings.keeps_latest });
        Ok(())
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let Some(old) = self.latest.remove(key) {
            self.retire(old);
        }
        self.append(Entry { record: Record::Removed { key }.encode(), is_latest: false });
    }

    /// Adds a record in place of publications that a guest has discarded.
    #[cfg(feature = "guests")]
    pub(crate) fn add_hole(&mut self) {
        self.append(Entry { record: Record::Hole.encode(), is_latest: false });
    }

    /// Returns whether a value that a read has returned is no longer the latest one of its key.
    #[cfg(feature = "guests")]
    pub(crate) fn is_replaced(&self, number: u64) -> bool {
        self.place_in_history(number).is_some_and(|at| !self.history[at].is_latest)
    }

    fn number_of(&mut self, header: Envelope) -> u8 {
        let at = self.headers.iter().position(|known| *known == header).unwrap_or(self.headers.len());
        if at == self.headers.len() {
            assert!(at < MAX_HEADERS, "a type has one header for each format");
            self.headers.push(header);
        }
        at as u8
    }

    fn set_latest(&mut self, key: &[u8], new: LatestValue) -> Result<(), FeedError> {
        let max = self.settings.max_latest_size;
        let room = max.saturating_sub(self.latest_size());
        match self.latest.get_mut(key) {
            Some(latest) if new.size.saturating_sub(latest.size) <= room => {
                let old = std::mem::replace(latest, new);
                self.retire(old);
            }
            Some(_) => return Err(FeedError::Full { max }),
            None => {
                self.latest.get_or_insert(key, new);
                // The index may have grown too.
                if self.latest_size() + new.size > max {
                    self.latest.remove(key);
                    return Err(FeedError::Full { max });
                }
            }
        }
        self.keys += 1;
        self.values_size += new.size;
        Ok(())
    }

    /// Records that a value is no longer the latest one of its key.
    fn retire(&mut self, old: LatestValue) {
        self.keys -= 1;
        self.values_size -= old.size;
        match self.place_in_history(old.number) {
            Some(at) => self.history[at].is_latest = false,
            None => drop(self.older.remove(&old.number)),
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
            self.keep_if_needed(self.before_history(), oldest);
        }
        self.history.push_back(entry);
        self.newest += 1;
    }

    fn keep_if_needed(&mut self, number: u64, entry: Entry) {
        if self.settings.keeps_latest && matches!(entry.record.record(), Record::Removed { .. }) {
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
        }
    }

    pub(crate) fn cursor_of_latest(&self) -> Cursor {
        Cursor { after: if self.keys == 0 { self.newest } else { 0 }, snapshot: self.newest }
    }

    /// Returns `None` if the position is beyond the newest publication.
    pub(crate) fn cursor_at(&self, position: Position) -> Option<Cursor> {
        match position {
            Position::Latest => Some(self.cursor_of_latest()),
            Position::History => Some(Cursor { after: 0, snapshot: self.before_history() }),
            Position::At(cursor) => (cursor.complete_after() <= self.newest).then_some(cursor),
        }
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
        let mut numbers = Vec::new();
        self.latest.keys_for(pattern, INDEX_STEPS, |latest| numbers.push(latest.number)).ok()?;
        numbers.retain(|number| cursor.after < *number && *number <= cursor.snapshot);
        numbers.sort_unstable();
        let entry = |number| self.place_in_history(number).map_or_else(|| &self.older[&number], |at| &self.history[at]);
        let records = numbers.into_iter().map(|number| (number, entry(number).record.clone())).collect();
        Some(Batch { records, end: cursor.snapshot, newest: self.newest })
    }

    fn scan(&self, cursor: Cursor) -> Batch {
        let first = cursor.after + 1;
        let older = self.older.range(first..).map(|(number, entry)| (*number, entry));
        let skipped = self.place_in_history(first).unwrap_or(0);
        let history = (first.max(self.before_history() + 1)..).zip(self.history.range(skipped..));
        let mut batch = Batch { records: Vec::new(), end: cursor.after, newest: self.newest };
        for (number, entry) in older.chain(history).take(READ_STEPS) {
            batch.end = number;
            if entry.is_latest || number > cursor.snapshot {
                batch.records.push((number, entry.record.clone()));
            }
        }
        batch
    }
}
