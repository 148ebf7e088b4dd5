//! The oldest unfinished messages of one consumer, which a section has in memory.
//!
//! Only the first message of each key has a *place*: it is ready, delayed, parked, reserved for a worker, running, or finished
//! and not saved. Its successor gets a place after that save.

mod workers;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use self::workers::Worker;
pub(in crate::queue) use self::workers::{Departure, WorkerId};
use crate::key::Key;
use crate::queue::item::Item;
use crate::queue::stats::ConsumerStats;
use crate::queue::stored::{Chunk, ConsumerId, Dead, Millis, Note, Position, Progress};

/// Number and size of the messages at which no more are read. A read may add a tenth, and complete its chunk.
const MAX_LEN: usize = 10_000;
const MAX_SIZE: usize = 16 << 20;

/// Number of ready messages, and size of all, at which the next read is not urgent.
const ENOUGH_READY: usize = 512;
const ENOUGH_SIZE: usize = 1 << 20;

/// Bounds of the delay after an attempt.
const MIN_BACKOFF: Millis = 1000;
const MAX_BACKOFF: Millis = 300_000;

/// Time after which a message that no worker can decode is dead.
const MAX_UNDECODABLE_TIME: Millis = 24 * 3600 * 1000;

/// Number of crashes after which a message runs alone.
const CRASHES_UNTIL_ALONE: u8 = 2;

/// Number of inherited messages beyond the stored cursor that are marked before they run.
const EXTRA_MARKS: usize = 256;

const LOST: &str = "its worker or its host was lost while it ran alone";

pub(in crate::queue) struct Window {
    consumer: ConsumerId,
    /// Unfinished messages below the cursor that are not in memory yet.
    unread: VecDeque<Range<Position>>,
    cursor: Position,
    entries: BTreeMap<Position, Entry>,
    /// Size of the entries, in bytes.
    size: usize,
    last_of_key: HashMap<Key, Position>,
    notes: BTreeMap<Position, Note>,
    inherited: Inherited,

    /// Messages that any worker may take.
    ready: BTreeSet<Position>,
    /// By the end of their backoff.
    delayed: BTreeSet<(Millis, Position)>,
    /// Messages that lack a suitable worker, by the time of their death.
    parked: BTreeSet<(Millis, Position)>,
    /// Times from which all suitable workers may take a reserved message.
    reservations: BTreeSet<(Millis, Position)>,
    acknowledged: Vec<Position>,
    dying: Vec<Position>,

    workers: BTreeMap<WorkerId, Worker>,
    /// The setting of the newest worker, or of the last one that has left.
    max_attempts: Option<u32>,
    is_closing: bool,
    /// Number of the changes that need a save, and of the saved ones.
    changes: u64,
    saved_changes: u64,
}

struct Entry {
    item: Item,
    time: Millis,
    /// The next message of its key.
    next: Option<Position>,
    last_worker: WorkerId,
    /// Connected workers that cannot decode it.
    unsuitable: Vec<WorkerId>,
    error: Option<Box<str>>,
}

/// The messages from the previous host, of which one may have crashed it. They are marked in the store before they run, so
/// that further crashes count. Other messages need no save before their start.
#[derive(Default)]
struct Inherited {
    cursor: Position,
    end: Position,
    extra_marks: usize,
}

impl Inherited {
    fn take_mark(&mut self, position: Position) -> bool {
        let is_extra = (self.cursor..self.end).contains(&position) && self.extra_marks > 0;
        self.extra_marks -= usize::from(is_extra);
        position < self.cursor || is_extra
    }
}

/// The changes of a window that a draft contains.
#[derive(Clone, Copy)]
pub(super) struct Checkpoint {
    changes: u64,
    acknowledged: usize,
    dead: usize,
}

impl Note {
    fn is_alone(&self) -> bool {
        self.crashes >= CRASHES_UNTIL_ALONE
    }

    /// Returns the delay after the next attempt.
    fn backoff(&self) -> Millis {
        MIN_BACKOFF.saturating_mul(2u64.saturating_pow(self.attempts)).min(MAX_BACKOFF)
    }

    fn count_attempt(&mut self, now: Millis) {
        self.retry_at = now + self.backoff();
        self.attempts = self.attempts.saturating_add(1);
    }

    /// Any of the running messages may be the cause, so a crash is an attempt only for one that ran alone.
    fn count_crash(&mut self, now: Millis) {
        if self.is_alone() {
            self.count_attempt(now);
        } else {
            self.crashes += 1;
        }
    }
}

impl Window {
    pub(super) fn new(progress: &Progress) -> Self {
        Self {
            consumer: progress.id,
            unread: progress.unfinished.clone().into(),
            cursor: progress.cursor,
            entries: BTreeMap::new(),
            size: 0,
            last_of_key: HashMap::new(),
            notes: progress.notes.clone(),
            inherited: Inherited::default(),
            ready: BTreeSet::new(),
            delayed: BTreeSet::new(),
            parked: BTreeSet::new(),
            reservations: BTreeSet::new(),
            acknowledged: Vec::new(),
            dying: Vec::new(),
            workers: BTreeMap::new(),
            max_attempts: None,
            is_closing: false,
            changes: 0,
            saved_changes: 0,
        }
    }

    /// Continues the work of another host. `end` is that of the log.
    pub(super) fn resume(progress: &Progress, end: Position, now: Millis) -> Self {
        let mut window = Self::new(progress);
        window.inherited = Inherited { cursor: progress.cursor, end, extra_marks: EXTRA_MARKS };
        for note in window.notes.values_mut().filter(|note| note.is_marked) {
            note.is_marked = false;
            note.count_crash(now);
            window.changes += 1;
        }
        window
    }

    fn next_unread(&self) -> Position {
        self.unread.front().map_or(self.cursor, |range| range.start)
    }

    /// Returns the position from which the window needs messages now. `end` is that of the log.
    pub(in crate::queue) fn wanted(&self, end: Position) -> Option<Position> {
        let has_room = self.entries.len() < MAX_LEN && self.size < MAX_SIZE;
        let is_short = self.ready.is_empty() || self.ready.len() < ENOUGH_READY && self.size < ENOUGH_SIZE;
        // Without workers, the first message only shows the age of the backlog.
        let is_wanted = self.entries.is_empty() || has_room && is_short && self.has_workers();
        Some(self.next_unread()).filter(|position| is_wanted && *position < end)
    }

    /// Takes the unfinished messages of consecutive chunks. The first one has the [wanted](Self::wanted) position.
    pub(in crate::queue) fn load(&mut self, chunks: &[Chunk], now: Millis) {
        for chunk in chunks {
            assert!(chunk.first <= self.next_unread(), "a window skips no message");
            if self.entries.len() >= MAX_LEN + MAX_LEN / 10 || self.size >= MAX_SIZE + MAX_SIZE / 10 {
                return;
            }
            for (position, item) in chunk.positions().zip(&chunk.items.0) {
                if position != self.next_unread() {
                    continue;
                }
                match self.unread.front_mut() {
                    Some(range) if range.start + 1 < range.end => range.start += 1,
                    Some(_) => _ = self.unread.pop_front(),
                    None => self.cursor += 1,
                }
                if chunk.only_for.is_none_or(|consumer| consumer == self.consumer) {
                    self.insert(position, item.clone(), chunk.time, now);
                }
            }
        }
    }

    fn insert(&mut self, position: Position, item: Item, time: Millis, now: Millis) {
        self.size += item.size();
        let previous = self.last_of_key.insert(item.key.clone(), position);
        let entry = Entry { item, time, next: None, last_worker: WorkerId(0), unsuitable: Vec::new(), error: None };
        self.entries.insert(position, entry);
        match previous {
            Some(previous) => self.entry(previous).next = Some(position),
            None => self.place(position, now),
        }
    }

    fn entry(&mut self, position: Position) -> &mut Entry {
        self.entries.get_mut(&position).expect("an entry stays until it is finished and saved")
    }

    fn note(&self, position: Position) -> Note {
        self.notes.get(&position).copied().unwrap_or_default()
    }

    fn set_note(&mut self, position: Position, note: Note) {
        self.changes += u64::from(note != self.note(position));
        if note == Note::default() {
            self.notes.remove(&position);
        } else {
            self.notes.insert(position, note);
        }
    }

    /// Finds the place of a message that is the first of its key, and does not run.
    fn place(&mut self, position: Position, now: Millis) {
        let note = self.note(position);
        let has_reason = note.is_alone() || self.entries[&position].error.is_some();
        if has_reason && self.max_attempts.is_some_and(|max| note.attempts >= max) {
            self.dying.push(position);
        } else if now < note.retry_at {
            self.delayed.insert((note.retry_at, position));
        } else if note.attempts == 0 && !note.is_alone() && note.undecodable_since.is_none() {
            self.ready.insert(position);
        } else if !self.reserve(position, now) {
            let since = note.undecodable_since.filter(|_| self.has_workers() && self.max_attempts.is_some());
            self.parked.insert((since.map_or(Millis::MAX, |since| since + MAX_UNDECODABLE_TIME), position));
        }
    }

    pub(in crate::queue) fn poll_timeout(&self) -> Option<Millis> {
        [self.delayed.first(), self.parked.first(), self.reservations.first()]
            .into_iter()
            .flatten()
            .map(|(time, _)| *time)
            .min()
    }

    pub(super) fn handle_timeout(&mut self, now: Millis) {
        while let Some(position) = pop_due(&mut self.delayed, now) {
            self.place(position, now);
        }
        while let Some(position) = pop_due(&mut self.reservations, now) {
            self.share_reservation(position);
        }
        while let Some(position) = pop_due(&mut self.parked, now) {
            self.dying.push(position);
        }
    }

    pub(in crate::queue) fn needs_save(&self) -> bool {
        self.changes > self.saved_changes
    }

    pub(in crate::queue) fn has_dead_letters(&self) -> bool {
        !self.dying.is_empty()
    }

    /// Returns one of the dead letters that are not saved yet.
    pub(super) fn dead_letter(&self, index: usize) -> Option<Dead> {
        let position = *self.dying.get(index)?;
        let Entry { item, time, error, .. } = &self.entries[&position];
        let error = error.as_deref().unwrap_or(LOST).to_owned();
        Some(Dead { item: item.clone(), position, time: *time, attempts: self.note(position).attempts, error })
    }

    /// Updates the saved progress with all acknowledgements, and with the first `dead` dead letters.
    pub(super) fn checkpoint(&self, dead: usize, progress: &mut Progress) -> Checkpoint {
        let finished: BTreeSet<_> = self.acknowledged.iter().chain(&self.dying[..dead]).collect();
        progress.cursor = self.cursor;
        progress.notes.clone_from(&self.notes);
        for position in &finished {
            progress.backlog.remove(self.entries[position].item.size());
            progress.notes.remove(position);
        }
        progress.unfinished.clear();
        let loaded = self.entries.keys().filter(|position| !finished.contains(position));
        for range in loaded.map(|position| *position..position + 1).chain(self.unread.iter().cloned()) {
            match progress.unfinished.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => progress.unfinished.push(range),
            }
        }
        Checkpoint { changes: self.changes, acknowledged: self.acknowledged.len(), dead }
    }

    pub(super) fn on_saved(&mut self, Checkpoint { changes, acknowledged, dead }: Checkpoint, now: Millis) {
        self.saved_changes = changes;
        let finished: Vec<_> = self.acknowledged.drain(..acknowledged).chain(self.dying.drain(..dead)).collect();
        for position in finished {
            let entry = self.entries.remove(&position).expect("a message finishes once");
            self.size -= entry.item.size();
            self.notes.remove(&position);
            match entry.next {
                Some(next) => self.place(next, now),
                None => _ = self.last_of_key.remove(&entry.item.key),
            }
        }
    }

    /// Returns the figures that the stored state lacks.
    pub(super) fn stats(&self, now: Millis) -> ConsumerStats {
        let oldest = self.entries.values().next();
        ConsumerStats {
            oldest_age: oldest.map(|entry| Duration::from_millis(now.saturating_sub(entry.time))),
            running: self.running() as u64,
            workers: self.workers.len() as u64,
            error: self
                .notes
                .keys()
                .find_map(|position| self.entries.get(position)?.error.as_deref())
                .map(str::to_owned),
            ..ConsumerStats::default()
        }
    }
}

fn pop_due(times: &mut BTreeSet<(Millis, Position)>, now: Millis) -> Option<Position> {
    times.first().filter(|(time, _)| *time <= now)?;
    times.pop_first().map(|(_, position)| position)
}
