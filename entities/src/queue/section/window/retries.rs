//! When a job runs again.
//!
//! | the run ends because | the message runs again | counts as |
//! |---|---|---|
//! | its handler fails | after a backoff, first on another worker | an attempt |
//! | its handler postpones it | after that delay | |
//! | the worker cannot decode it | at once on another worker, or it dies after a day without one | |
//! | the worker drops the job, stops or leaves | at once | |
//! | the process of the worker ends | at once | a crash |
//! | the worker has no call, and its [`Grace`] ends | at once | a crash |
//!
//! The [`grace`] is the worker's setting `Consumer::grace` plus the age of the job, and starts at their last contact. A worker that returns
//! later gets its job back, unless another one has started it.
//!
//! After [`CRASHES_OF_SUSPECT`] crashes in a row, a message is a *suspect*. The crash of a suspect that ran alone is an attempt,
//! with its backoff. A message dies after the last attempt that the workers allow.
//!
//! A new host starts no inherited message while it [awaits](Absence::is_awaited) the claims of a worker of the previous one.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::backlog::Backlog;
use super::calls::Calls;
use super::places::{Place, Reservation};
use super::{CallId, Entry};
use crate::queue::cause::RunError;
use crate::queue::protocol::work::{CRASHES_OF_SUSPECT, MAX_PARTITION, Outcome, grace};
use crate::queue::stored::{MAX_DELAY, Millis, Note, Position, Progress};

/// Bounds of the delay after an attempt.
const MIN_BACKOFF: Millis = 1000;
const MAX_BACKOFF: Millis = 300_000;

/// Time after which a message that no worker can decode is dead.
const MAX_UNDECODABLE_TIME: Millis = 24 * 3600 * 1000;

/// Number of inherited messages beyond the stored cursor that are marked before they run.
const EXTRA_MARKS: usize = 256;

/// Time by which the grace ends later on the host than on the worker.
const MARGIN: Millis = 1000;

/// The reason why a run has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(in crate::queue) enum Repetition {
    #[error("the worker has stopped, or has dropped the job")]
    Returned,
    #[error("the process of the worker has ended")]
    Ended,
    #[error("the worker is unresponsive")]
    Unresponsive,
}

impl Repetition {
    fn may_be_crash(self) -> bool {
        matches!(self, Self::Ended | Self::Unresponsive)
    }
}

/// Any of the running messages may cause a crash, so that is an attempt only for a suspect that ran alone. Such a suspect
/// is marked, while the other suspects count their crash in advance.
impl Note {
    pub(super) fn is_suspect(&self) -> bool {
        self.crashes >= CRASHES_OF_SUSPECT
    }

    /// Returns the delay after the next attempt.
    fn backoff(&self) -> Millis {
        MIN_BACKOFF.saturating_mul(2u64.saturating_pow(self.attempts)).min(MAX_BACKOFF)
    }

    /// Returns the note of a suspect that runs beside other jobs.
    fn accompanied(self) -> Self {
        Self { is_marked: false, crashes: self.crashes.saturating_add(1), ..self }
    }

    /// Returns the note from before a run that has shown nothing about its message.
    fn returned(self) -> Self {
        let in_advance = u8::from(!self.is_marked && self.crashes > CRASHES_OF_SUSPECT);
        Self { is_marked: false, crashes: self.crashes - in_advance, ..self }
    }

    fn crashed(mut self, now: Millis) -> Self {
        if !self.is_suspect() {
            self.crashes += 1;
        } else if self.is_marked {
            self.retry_at = now + self.backoff();
            self.attempts = self.attempts.saturating_add(1);
        }
        Self { is_marked: false, ..self }
    }
}

#[derive(Default)]
pub(super) struct Retries {
    /// A note with the default value is omitted.
    notes: BTreeMap<Position, Note>,
    inherited: Inherited,
    last_failure: Option<(Millis, Position)>,
    repeated_runs: u64,
    /// The part of them that is not logged yet.
    repetitions: BTreeMap<Repetition, u64>,
    changes: u64,
}

/// The messages from the previous host. Its workers may still run them, and one may have crashed it. They are marked in the
/// store before they run, so that further crashes count. Other messages need that save only after a crash.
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

impl Retries {
    pub(super) fn new(progress: &Progress) -> Self {
        Self { notes: progress.notes.clone(), ..Self::default() }
    }

    /// `end` is that of the log.
    pub(super) fn inherit(&mut self, cursor: Position, end: Position, repeated_runs: u64) {
        self.inherited = Inherited { cursor, end, extra_marks: EXTRA_MARKS };
        self.repeated_runs = repeated_runs;
    }

    pub(super) fn is_inherited(&self, position: Position) -> bool {
        position < self.inherited.end
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn repeated_runs(&self) -> u64 {
        self.repeated_runs
    }

    pub(super) fn take_repetitions(&mut self) -> BTreeMap<Repetition, u64> {
        std::mem::take(&mut self.repetitions)
    }

    pub(super) fn notes(&self) -> &BTreeMap<Position, Note> {
        &self.notes
    }

    pub(super) fn note(&self, position: Position) -> Note {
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

    /// Removes the note of a message that has left the backlog.
    pub(super) fn forget(&mut self, position: Position) {
        self.notes.remove(&position);
    }

    /// Returns the place of a message that no worker has, and that waits for nothing but its own past. If its note is still
    /// marked, it ran when the previous host was lost, which counts as a crash.
    pub(super) fn decide(&mut self, position: Position, entry: &mut Entry, calls: &Calls, now: Millis) -> Place {
        if self.note(position).is_marked {
            self.on_lost(position, Some(entry), Repetition::Ended, now);
        }
        let note = self.note(position);
        // A retry goes behind the messages that were ready before it was due.
        let since = entry.first_since.max(note.retry_at);
        let has_reason = note.is_suspect() || entry.error.is_some();
        if has_reason && calls.max_attempts().is_some_and(|max| note.attempts >= max) {
            Place::Dying
        } else if now < note.retry_at {
            Place::Delayed(note.retry_at)
        } else if note.attempts == 0 && !note.is_suspect() && note.undecodable_since.is_none() {
            Place::Ready(since)
        } else if let Some(call) = next_worker(entry, calls) {
            Place::Reserved(Reservation {
                since,
                call,
                shared_at: now + reserved_time(note),
                is_suspect: note.is_suspect(),
            })
        } else {
            let since = note.undecodable_since.filter(|_| !calls.is_empty() && calls.max_attempts().is_some());
            Place::Parked(since.map_or(Millis::MAX, |since| since + MAX_UNDECODABLE_TIME))
        }
    }

    /// Records that a worker has taken a message. Returns whether it may start only after a save.
    pub(super) fn on_taken(&mut self, position: Position, is_accompanied: bool) -> bool {
        let note = self.note(position);
        let needs_save = self.inherited.take_mark(position) || note.crashes > 0;
        if needs_save {
            self.set_note(position, if is_accompanied { note.accompanied() } else { Note { is_marked: true, ..note } });
        }
        needs_save
    }

    /// Takes that back, because the message was not sent.
    pub(super) fn on_unsent(&mut self, position: Position) {
        self.set_note(position, self.note(position).returned());
    }

    /// Records that a running suspect is no longer alone.
    pub(super) fn on_accompanied(&mut self, position: Position) {
        if self.note(position).is_marked {
            self.set_note(position, self.note(position).accompanied());
        }
    }

    /// Records the end of a run. Returns the last place of the message if it does not run again.
    pub(super) fn on_outcome(
        &mut self,
        position: Position,
        outcome: &Outcome,
        backlog: &mut Backlog,
        now: Millis,
    ) -> Option<Place> {
        let before = self.note(position);
        let failed = Note { attempts: before.attempts.saturating_add(1), ..Note::default() };
        let entry = backlog.entry_mut(position);
        if let Some(error) = outcome.run_error() {
            entry.error = Some(error.into());
        }
        match outcome {
            Outcome::Done => return Some(Place::Acknowledged),
            Outcome::FailedForGood(_) => {
                self.set_note(position, failed);
                return Some(Place::Dying);
            }
            Outcome::Failed(_) | Outcome::FailedWith(..) => {
                let retry_at = now + self.retry_delay(position, backlog, now);
                self.set_note(position, Note { retry_at, ..failed });
            }
            Outcome::Postponed(delay) => {
                entry.error = None;
                let retry_at = now + MAX_DELAY.min(*delay);
                self.set_note(position, Note { attempts: before.attempts, retry_at, ..Note::default() });
            }
            Outcome::Undecodable(_) => {
                entry.unsuitable.push(entry.last_call);
                let undecodable_since = before.undecodable_since.or(Some(now));
                self.set_note(position, Note { undecodable_since, ..before.returned() });
            }
            Outcome::Dropped => self.on_lost(position, Some(entry), Repetition::Returned, now),
        }
        None
    }

    /// Spreads the retries of messages that fail within a second of each other, which would otherwise fail together again.
    fn retry_delay(&mut self, position: Position, backlog: &Backlog, now: Millis) -> Millis {
        let note = self.note(position);
        let previous = self.last_failure.replace((now, position));
        // The previous failure may be the last one of its predecessor.
        let is_together = |(time, other)| now < time + MIN_BACKOFF && backlog.get(other).is_some();
        if !previous.is_some_and(is_together) {
            return note.backoff();
        }
        let shortest = note.backoff().min(MAX_BACKOFF / 2);
        let mut hasher = DefaultHasher::new();
        (&backlog.entry(position).item.key, position, note.attempts).hash(&mut hasher);
        shortest + hasher.finish() % shortest
    }

    /// Records a run that has ended without a result. Its message need not have an entry.
    pub(super) fn on_lost(&mut self, position: Position, entry: Option<&mut Entry>, cause: Repetition, now: Millis) {
        let before = self.note(position);
        let note = if cause.may_be_crash() { before.crashed(now) } else { before.returned() };
        if let Some(entry) = entry.filter(|_| note.attempts > before.attempts) {
            entry.error = Some(RunError::crash().into());
        }
        self.set_note(position, note);
        self.repeated_runs += 1;
        *self.repetitions.entry(cause).or_default() += 1;
        self.changes += 1;
    }

    /// The worker of a lost run has returned, so the message has not crashed it.
    pub(super) fn take_back_crash(&mut self, position: Position) {
        let note = self.note(position);
        self.set_note(position, Note { crashes: note.crashes.saturating_sub(1), ..note });
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.notes.values().all(|note| *note != Note::default()), "a save has no empty notes");
        assert!(self.repetitions.values().sum::<u64>() <= self.repeated_runs);
    }
}

/// Returns the next suitable worker in turn, because a broken worker is often the fastest one. Workers that keep failing come last.
fn next_worker(entry: &mut Entry, calls: &Calls) -> Option<CallId> {
    entry.unsuitable.retain(|call| calls.has(*call));
    let turn = |call: &CallId| (*call == entry.last_call, calls.keeps_failing(*call), *call <= entry.last_call);
    calls.suitable_for(entry).min_by_key(turn)
}

/// Returns the time for which only that worker may take the message. It grows with each attempt, until it suffices for a busy worker.
fn reserved_time(note: Note) -> Millis {
    // A worker empties itself for such a suspect, which not all of them must do at once.
    if note.crashes >= CRASHES_OF_SUSPECT + 2 { MAX_BACKOFF } else { note.backoff() }
}

/// A worker whose node is in this condition, according to the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::queue) enum Presence {
    /// The node is alive or unknown.
    Expected,
    Unresponsive,
    /// Its process has ended without leaving.
    Ended,
    Left,
}

/// Whether this host may take jobs from an unresponsive worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::queue) enum HostCondition {
    Working,
    /// It has not checked the other hosts yet.
    Unknown,
    /// It does not reach most hosts, which may let the worker continue.
    CutOff,
    NoLease,
}

/// The time for which a worker without a call keeps its jobs. It is longer for older jobs; see [`grace`].
pub(super) struct Grace {
    /// The setting of the worker.
    min: Millis,
    /// The last contact. It is `None` until the host has a lease, because the worker could not call before.
    start: Option<Millis>,
    /// Time at which the host was first cut off during this absence.
    partition_start: Option<Millis>,
}

impl Grace {
    pub(super) fn new(min: Millis, start: Option<Millis>) -> Self {
        Self { min, start, partition_start: None }
    }

    pub(super) fn min(&self) -> Millis {
        self.min
    }

    pub(super) fn on_contact(&mut self, now: Millis) {
        self.start = Some(now);
    }

    /// Lets it start again when the host works.
    pub(super) fn suspend(&mut self) {
        self.start = None;
    }

    pub(super) fn check(&mut self, presence: Presence, host: HostCondition, now: Millis) -> Absence {
        let is_suspended = match host {
            HostCondition::Working => false,
            HostCondition::Unknown => return Absence { presence, min: self.min, start: now, now },
            HostCondition::CutOff => now < *self.partition_start.get_or_insert(now) + MAX_PARTITION,
            HostCondition::NoLease => true,
        };
        self.start = if is_suspended { None } else { self.start.or(Some(now)) };
        Absence { presence, min: self.min, start: self.start.unwrap_or(now), now }
    }
}

/// The verdict on a worker without a call.
#[derive(Clone, Copy)]
pub(super) struct Absence {
    presence: Presence,
    min: Millis,
    start: Millis,
    now: Millis,
}

impl Absence {
    /// Returns whether the worker has lost a job. The start of a job may be unknown.
    pub(super) fn has_lost(self, started: Option<Millis>) -> bool {
        let age = started.map_or(0, |started| self.start.saturating_sub(started));
        matches!(self.presence, Presence::Left | Presence::Ended)
            || self.now >= self.start + grace(self.min, age) + MARGIN
    }

    pub(super) fn cause(self) -> Repetition {
        match self.presence {
            Presence::Left => Repetition::Returned,
            Presence::Ended => Repetition::Ended,
            Presence::Expected | Presence::Unresponsive => Repetition::Unresponsive,
        }
    }

    /// Returns whether a new host still waits for the claims of the worker.
    pub(super) fn is_awaited(self) -> bool {
        self.presence == Presence::Expected && !self.has_lost(None)
    }
}
