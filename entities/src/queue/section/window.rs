//! The unfinished messages of one consumer that a section has in memory.
//!
//! Only the first message of each key can run. Its successor follows after the save of its outcome.
//!
//! | file | work |
//! |---|---|
//! | this one | saves the progress |
//! | `loading` | selects the messages for the memory |
//! | `places` | decides when a message runs, runs again, or dies |
//! | `calls` | offers and sends messages to the connected workers |
//! | `failing` | keeps new messages from broken workers |
//! | `holders` | keeps the jobs of each worker, also between its calls |
//! | `discards` | cancels and purges |

mod calls;
mod discards;
mod failing;
mod holders;
mod loading;
mod places;
mod positions;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use self::calls::Call;
pub(in crate::queue) use self::calls::{Departure, Terms};
use self::failing::Failing;
use self::holders::{Claimed, Holder};
pub(in crate::queue) use self::holders::{HostCondition, Presence};
use self::loading::Line;
pub(super) use self::loading::MANY_RANGES;
use self::places::{Place, Repetition};
use self::positions::{Positions, join};
use crate::key::Key;
use crate::queue::cause::RunError;
use crate::queue::item::Item;
use crate::queue::stats::ConsumerStats;
use crate::queue::stored::{Amount, ConsumerId, Dead, Millis, Note, Position, Progress, Runs, WorkerId};

/// Number of inherited messages beyond the stored cursor that are marked before they run.
const EXTRA_MARKS: usize = 256;

/// Identifies one call of a worker. Later calls have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::queue) struct CallId(pub(in crate::queue) u64);

/// Positions in the order of a time.
type Schedule = BTreeSet<(Millis, Position)>;

#[derive(Default)]
pub(in crate::queue) struct Window {
    consumer: ConsumerId,
    /// Unfinished messages below the cursor that were not read yet.
    unread: Positions,
    cursor: Position,
    /// Boxed, because the nodes of the tree are half empty.
    entries: BTreeMap<Position, Box<Entry>>,
    /// Size of the entries, in bytes.
    size: usize,
    lines: HashMap<Key, Line>,
    /// Messages that were read, and left in the store because their keys have enough entries.
    skipped: Positions,
    /// Number of the ranges in which the lines list them.
    skipped_ranges: usize,
    /// The next positions of the lines that have no entry.
    exhausted: BTreeSet<Position>,
    notes: BTreeMap<Position, Note>,
    inherited: Inherited,

    ready: Schedule,
    delayed: Schedule,
    parked: Schedule,
    /// Times from which all suitable workers may take a reserved message.
    reservations: Schedule,
    acknowledged: Vec<Position>,
    dying: Vec<Position>,
    /// The discarded messages without an entry that are not saved yet.
    discarded: Amount,
    /// Keys whose unread messages below a position are discarded when they are read.
    cancelled_below: BTreeMap<Key, Position>,
    last_failure: Option<(Millis, Position)>,

    calls: BTreeMap<CallId, Call>,
    failing: Failing,
    holders: BTreeMap<WorkerId, Holder>,
    /// Jobs whose messages have no place yet.
    claimed: BTreeMap<Position, Claimed>,
    /// Keys whose cancelled job may still run.
    busy_keys: HashSet<Key>,
    repeated_runs: u64,
    /// The part of them that is not logged yet.
    repetitions: BTreeMap<Repetition, u64>,

    /// The setting of the newest worker, or of the last one that has left.
    max_attempts: Option<u32>,
    is_closing: bool,
    /// Number of the changes that need a save, and of the saved ones.
    changes: u64,
    saved_changes: u64,
    /// Whether the last save has left the annex outdated.
    lacks_marks: bool,
}

struct Entry {
    item: Item,
    time: Millis,
    /// Time since which it is the first message of its key. Keys with a backlog thus take turns with the others.
    first_since: Millis,
    /// The next entry of its key.
    next: Option<Position>,
    place: Place,
    last_call: CallId,
    failed_by: Option<CallId>,
    /// Connected workers that cannot decode it.
    unsuitable: Vec<CallId>,
    error: Option<Box<RunError>>,
}

/// The messages from the previous host. Its workers may still run them, and one may have crashed it. They are marked in the
/// store before they run, so that further crashes count. Other messages need no save before their start.
#[derive(Default)]
struct Inherited {
    cursor: Position,
    end: Position,
    extra_marks: usize,
    /// The workers of the previous host that have not announced their jobs.
    awaited: BTreeSet<WorkerId>,
    /// The messages that wait for them.
    waiting: BTreeSet<Position>,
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
    discarded: Amount,
}

impl Window {
    pub(super) fn new(progress: &Progress) -> Self {
        let mut unread = Positions::default();
        progress.unfinished.iter().for_each(|range| unread.insert(range.clone()));
        Self {
            consumer: progress.id,
            unread,
            cursor: progress.cursor,
            notes: progress.notes.clone(),
            ..Self::default()
        }
    }

    /// Continues the work of another host. `end` is that of the log.
    pub(super) fn resume(progress: &Progress, runs: &[Runs], end: Position) -> Self {
        let mut window = Self::new(progress);
        window.inherited = Inherited { cursor: progress.cursor, end, extra_marks: EXTRA_MARKS, ..Inherited::default() };
        if let Some(runs) = runs.iter().find(|runs| runs.consumer == progress.id) {
            window.resume_runs(runs);
        }
        window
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

    pub(in crate::queue) fn changes(&self) -> u64 {
        self.changes
    }

    pub(in crate::queue) fn has_saved(&self, changes: u64) -> bool {
        self.saved_changes >= changes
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
        let Entry { item, time, error, .. } = &*self.entries[&position];
        let RunError { cause, text } = error.as_deref().cloned().unwrap_or_else(RunError::crash);
        let attempts = self.note(position).attempts;
        Some(Dead { item: item.clone(), position, time: *time, attempts, error: text.into(), cause })
    }

    /// Updates the saved progress with all acknowledgements, and with the first `dead` dead letters.
    pub(super) fn checkpoint(&self, dead: usize, progress: &mut Progress) -> Checkpoint {
        let finished: BTreeSet<_> = self.acknowledged.iter().chain(&self.dying[..dead]).collect();
        progress.cursor = self.cursor;
        progress.notes.clone_from(&self.notes);
        progress.backlog.remove_all(self.discarded);
        for position in &finished {
            progress.backlog.remove(self.entries[position].item.size());
            progress.notes.remove(position);
        }
        let loaded = self.entries.keys().filter(|position| !finished.contains(position));
        let mut unfinished = join(loaded.map(|position| *position..position + 1));
        unfinished.extend(self.skipped.ranges().chain(self.unread.ranges()));
        unfinished.sort_by_key(|range| range.start);
        progress.unfinished = join(unfinished.into_iter());
        Checkpoint { changes: self.changes, acknowledged: self.acknowledged.len(), dead, discarded: self.discarded }
    }

    pub(super) fn on_saved(&mut self, checkpoint: Checkpoint, has_annex: bool, now: Millis) {
        let Checkpoint { changes, acknowledged, dead, discarded } = checkpoint;
        self.saved_changes = changes;
        self.lacks_marks = !has_annex;
        self.discarded.remove_all(discarded);
        let finished: Vec<_> = self.dying.drain(..dead).chain(self.acknowledged.drain(..acknowledged)).collect();
        for position in finished {
            self.notes.remove(&position);
            self.remove_entry(position, now);
        }
    }

    /// Returns the figures that the stored state lacks. `end` is that of the log.
    pub(super) fn stats(&self, end: Position, now: Millis) -> ConsumerStats {
        let oldest = self.entries.values().next();
        ConsumerStats {
            oldest_age: oldest.map(|entry| Duration::from_millis(now.saturating_sub(entry.time))),
            running: self.running() as u64,
            workers: self.calls.len() as u64,
            clogged_sections: self.is_clogged(end).into(),
            repeated_runs: self.repeated_runs,
            error: self
                .notes
                .keys()
                .find_map(|position| self.entries.get(position)?.error.as_deref())
                .map(|error| error.text.to_string()),
            ..ConsumerStats::default()
        }
    }
}
