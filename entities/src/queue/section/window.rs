//! The unfinished messages of one consumer that a section has in memory.
//!
//! Only the first message of each key can run. Its successor follows after the save of its outcome.
//!
//! A window has five parts. Each has a file, keeps its fields private, and asserts its invariants. All but the calls count their
//! changes that need a save.
//!
//! | part | question |
//! |---|---|
//! | [`Backlog`] | Which messages are unfinished, and which of them are in memory? |
//! | [`Places`] | What does the first message of each key wait for? |
//! | [`Retries`] | When does a job run again? |
//! | [`Calls`] | Which workers are connected, and whose turn is it in each exchange? |
//! | [`Holders`] | Which worker has which jobs, also between its calls? |
//!
//! The other files pass the events to these parts.
//!
//! | file | events |
//! |---|---|
//! | this one | saves and timeouts; the first message of a key needs a place |
//! | `reads` | messages are read from the store, cancelled or purged |
//! | `requests` | a call starts, has a request, or ends |
//! | `jobs` | a job is claimed, ends, or loses its worker |

mod backlog;
mod calls;
mod failing;
mod holders;
mod jobs;
mod places;
mod positions;
mod reads;
mod requests;
mod retries;

use std::collections::BTreeSet;
use std::time::Duration;

use self::backlog::Backlog;
pub(super) use self::backlog::MANY_RANGES;
use self::calls::Calls;
pub(in crate::queue) use self::calls::Terms;
use self::holders::Holders;
use self::places::{Place, Places};
pub(in crate::queue) use self::requests::Departure;
use self::retries::Retries;
pub(in crate::queue) use self::retries::{HostCondition, Presence};
use crate::key::Key;
use crate::queue::TARGET;
use crate::queue::cause::RunError;
use crate::queue::item::Item;
use crate::queue::name::SectionKey;
use crate::queue::stats::ConsumerStats;
use crate::queue::stored::{Amount, Dead, Millis, Position, Progress, Runs, WorkerId};

/// Identifies one call of a worker. Later calls have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::queue) struct CallId(pub(in crate::queue) u64);

pub(in crate::queue) struct Window {
    /// The section and the consumer, for the log.
    name: String,
    backlog: Backlog,
    places: Places,
    retries: Retries,
    calls: Calls,
    holders: Holders,
    /// The number of [`changes`](Self::changes) in the last save.
    saved_changes: u64,
    /// Whether the last save has left the annex outdated.
    lacks_marks: bool,
}

/// A message in memory. The backlog keeps it, and the last four fields are the part of its past that no save has.
struct Entry {
    item: Item,
    time: Millis,
    /// Time since which it is the first message of its key. Keys with a backlog thus take turns with the others.
    first_since: Millis,
    last_call: CallId,
    failed_by: Option<CallId>,
    /// Connected workers that cannot decode it.
    unsuitable: Vec<CallId>,
    error: Option<Box<RunError>>,
}

impl Entry {
    fn new(item: Item, time: Millis, first_since: Millis) -> Self {
        Self { item, time, first_since, last_call: CallId(0), failed_by: None, unsuitable: Vec::new(), error: None }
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
    pub(super) fn new(section: &SectionKey, consumer: &str, progress: &Progress) -> Self {
        Self {
            name: format!("{section} {consumer}"),
            backlog: Backlog::new(progress),
            places: Places::default(),
            retries: Retries::new(progress),
            calls: Calls::default(),
            holders: Holders::default(),
            saved_changes: 0,
            lacks_marks: false,
        }
    }

    /// Lets a new window continue the work of another host. `end` is that of the log.
    pub(super) fn inherit(&mut self, runs: &[Runs], end: Position) {
        let runs = runs.iter().find(|runs| runs.consumer == self.backlog.consumer());
        self.retries.inherit(self.backlog.cursor(), end, runs.map_or(0, |runs| runs.repeated));
        if let Some(Runs { holders, cancelled_below, .. }) = runs {
            self.backlog.inherit_cancellations(cancelled_below);
            self.holders.inherit(holders, |position| self.backlog.is_unloaded(position));
        }
    }

    /// Returns the part of the annex.
    pub(super) fn runs(&self) -> Option<Runs> {
        let holders = self.holders.stored();
        let cancelled_below = self.backlog.cancellations().clone();
        let repeated = self.retries.repeated_runs();
        let is_needed = !holders.is_empty() || !cancelled_below.is_empty() || repeated > 0;
        is_needed.then_some(Runs { consumer: self.backlog.consumer(), repeated, holders, cancelled_below })
    }

    /// Returns the number of all changes that have needed a save.
    pub(in crate::queue) fn changes(&self) -> u64 {
        self.backlog.changes() + self.places.changes() + self.retries.changes() + self.holders.changes()
    }

    pub(in crate::queue) fn has_saved(&self, changes: u64) -> bool {
        self.saved_changes >= changes
    }

    pub(in crate::queue) fn needs_save(&self) -> bool {
        !self.has_saved(self.changes())
    }

    pub(in crate::queue) fn has_dead_letters(&self) -> bool {
        !self.places.dying().is_empty()
    }

    /// Returns one of the dead letters that are not saved yet.
    pub(super) fn dead_letter(&self, index: usize) -> Option<Dead> {
        let position = *self.places.dying().get(index)?;
        let Entry { item, time, error, .. } = self.backlog.entry(position);
        let RunError { cause, text } = error.as_deref().cloned().unwrap_or_else(RunError::crash);
        let attempts = self.retries.note(position).attempts;
        Some(Dead { item: item.clone(), position, time: *time, attempts, error: text.into(), cause })
    }

    /// Updates the saved progress with all acknowledgements, and with the first `dead` dead letters.
    pub(super) fn checkpoint(&self, dead: usize, progress: &mut Progress) -> Checkpoint {
        let acknowledged = self.places.acknowledged();
        let finished: BTreeSet<_> = acknowledged.iter().chain(&self.places.dying()[..dead]).copied().collect();
        progress.notes.clone_from(self.retries.notes());
        progress.notes.retain(|position, _| !finished.contains(position));
        let discarded = self.backlog.checkpoint(&finished, progress);
        Checkpoint { changes: self.changes(), acknowledged: acknowledged.len(), dead, discarded }
    }

    pub(super) fn on_saved(&mut self, checkpoint: Checkpoint, has_annex: bool, now: Millis) {
        let Checkpoint { changes, acknowledged, dead, discarded } = checkpoint;
        self.saved_changes = changes;
        self.lacks_marks = !has_annex;
        self.backlog.on_saved(discarded);
        for position in self.places.take_saved(acknowledged, dead) {
            self.places.forget(position);
            self.retries.forget(position);
            if let Some(next) = self.backlog.remove(position) {
                self.continue_with(next, now);
            }
        }
    }

    /// Lets a key continue after the end of its cancelled job.
    fn continue_key(&mut self, key: &Key, now: Millis) {
        if let Some(first) = self.backlog.first_of(key) {
            self.continue_with(first, now);
        }
    }

    fn continue_with(&mut self, first: Position, now: Millis) {
        if self.places.of(first) == Place::Behind {
            self.backlog.entry_mut(first).first_since = now;
            self.place(first, now);
        }
    }

    /// Finds the place of a message that is the first of its key.
    fn place(&mut self, position: Position, now: Millis) {
        if self.grant_claim(position, now) {
            return;
        }
        let place = if self.holders.is_busy(&self.backlog.entry(position).item.key) {
            Place::Behind
        } else if self.retries.is_inherited(position) && self.holders.awaits_workers() {
            Place::Inherited
        } else {
            self.retries.decide(position, self.backlog.entry_mut(position), &self.calls, now)
        };
        self.set_place(position, place);
    }

    /// Returns the former place.
    fn set_place(&mut self, position: Position, place: Place) -> Place {
        self.log_place(position, place);
        self.places.set(position, place)
    }

    fn log_place(&self, position: Position, place: Place) {
        tracing::debug!(target: TARGET, window = self.name, position, key = ?self.backlog.entry(position).item.key, ?place, "message {}", place.describe());
    }

    /// Moves a message that does not run, also if a worker has taken it already.
    fn withdraw(&mut self, position: Position, place: Place) {
        match self.set_place(position, place) {
            Place::Taken(call) => {
                self.calls.untake(call, position);
                self.retries.on_unsent(position);
            }
            former @ (Place::Running(_) | Place::Acknowledged) => unreachable!("the message is {former:?}"),
            _ => {}
        }
    }

    fn holder_of(&self, position: Position) -> Option<WorkerId> {
        match self.places.of(position) {
            Place::Running(worker) => Some(worker),
            _ => self.holders.claimant(position),
        }
    }

    pub(in crate::queue) fn poll_timeout(&self) -> Option<Millis> {
        self.places.poll_timeout().into_iter().chain(self.calls.poll_timeout(self.places.ready_since())).min()
    }

    pub(super) fn handle_timeout(&mut self, now: Millis) {
        while let Some(position) = self.places.pop_delayed(now) {
            match self.backlog.get(position) {
                Some(_) => self.place(position, now),
                None => self.backlog.want_again(position),
            }
        }
        self.backlog.unload(self.places.delayed().rev());
        self.calls.handle_timeout(self.places.ready_since(), now);
        while let Some(position) = self.places.pop_reservation(now) {
            self.places.share(position, self.calls.suitable_for(self.backlog.entry(position)));
        }
        while let Some(position) = self.places.first_expired(now) {
            self.set_place(position, Place::Dying);
        }
    }

    /// Returns the figures that the stored state lacks. `end` is that of the log.
    pub(super) fn stats(&self, end: Position, now: Millis) -> ConsumerStats {
        let error = self.retries.notes().keys().find_map(|position| self.backlog.get(*position)?.error.as_deref());
        ConsumerStats {
            oldest_age: self.backlog.oldest().map(|entry| Duration::from_millis(now.saturating_sub(entry.time))),
            running: self.running() as u64,
            workers: self.calls.len() as u64,
            clogged_sections: self.backlog.is_clogged_by(self.places.stalled_len(), end).into(),
            repeated_runs: self.retries.repeated_runs(),
            error: error.map(|error| error.text.to_string()),
            ..ConsumerStats::default()
        }
    }

    /// Visits each message in memory, so only debug builds call it.
    pub(super) fn assert_invariants(&self) {
        self.backlog.assert_invariants();
        self.places.assert_invariants();
        self.retries.assert_invariants();
        self.calls.assert_invariants();
        self.holders.assert_invariants();

        for (position, place) in self.places.all() {
            let is_loaded = self.backlog.get(position).is_some();
            assert!(is_loaded || matches!(place, Place::Delayed(_)), "only a delayed message is unloaded");
            match place {
                Place::Running(worker) => assert!(self.holders.has_job(worker, position), "its worker has the job"),
                Place::Taken(call) => assert!(self.calls.has(call), "the call of a taken message is attached"),
                Place::Inherited => assert!(self.holders.awaits_workers(), "messages wait only for awaited workers"),
                _ => {}
            }
            assert!(!is_loaded || !self.holders.is_claimed(position), "no other worker can take a claimed message");
        }
        for (worker, position) in self.holders.all_jobs() {
            assert_eq!(self.holder_of(position), Some(worker), "a job has one worker");
        }
        assert!(self.holders.calls().all(|call| self.calls.has(call)), "the call of a worker is attached");
    }
}
