//! The place of each message: when it runs, runs again, or dies.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::{CallId, Schedule, Window};
use crate::queue::cause::RunError;
use crate::queue::protocol::work::{CRASHES_OF_SUSPECT, Outcome};
use crate::queue::stored::{MAX_DELAY, Millis, Note, Position, WorkerId};

/// Bounds of the delay after an attempt.
const MIN_BACKOFF: Millis = 1000;
pub(super) const MAX_BACKOFF: Millis = 300_000;

/// Time after which a message that no worker can decode is dead.
const MAX_UNDECODABLE_TIME: Millis = 24 * 3600 * 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// It waits for its key.
    Behind,
    /// It waits for the workers of the previous host.
    Inherited,
    /// Any worker may take it, since this time.
    Ready(Millis),
    /// Some workers may take it, since this time.
    Reserved(Millis),
    /// It waits for this time.
    Delayed(Millis),
    /// It lacks a suitable worker, and dies at this time.
    Parked(Millis),
    /// It is about to be sent.
    Taken(CallId),
    Running(WorkerId),
    /// It is acknowledged, discarded or dead, and waits for the save of that.
    Finished,
}

/// The reason why a run has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(in crate::queue) enum Repetition {
    #[error("the worker has stopped, or has dropped the job")]
    Returned,
    #[error("the process of the worker has ended")]
    Ended,
    #[error("the worker is unresponsive")]
    Unresponsive,
    #[error("the worker is too old to keep its jobs through a move or a lost lease")]
    Suspended,
}

impl Repetition {
    fn may_be_crash(self) -> bool {
        matches!(self, Self::Ended | Self::Unresponsive)
    }
}

/// Any of the running messages may cause a crash, so that is an attempt only for a suspect that ran alone. Only such a suspect
/// is marked. The others count their crash in advance.
impl Note {
    pub(super) fn is_suspect(&self) -> bool {
        self.crashes >= CRASHES_OF_SUSPECT
    }

    /// Returns the delay after the next attempt.
    pub(super) fn backoff(&self) -> Millis {
        MIN_BACKOFF.saturating_mul(2u64.saturating_pow(self.attempts)).min(MAX_BACKOFF)
    }

    /// Returns the note of a suspect that runs beside other jobs.
    pub(super) fn accompanied(self) -> Self {
        Self { is_marked: false, crashes: self.crashes.saturating_add(1), ..self }
    }

    /// Returns the note from before a run that has shown nothing about its message.
    pub(super) fn returned(self) -> Self {
        let in_advance = u8::from(!self.is_marked && self.crashes > CRASHES_OF_SUSPECT);
        Self { is_marked: false, crashes: self.crashes - in_advance, ..self }
    }

    pub(super) fn crashed(mut self, now: Millis) -> Self {
        if !self.is_suspect() {
            self.crashes += 1;
        } else if self.is_marked {
            self.retry_at = now + self.backoff();
            self.attempts = self.attempts.saturating_add(1);
        }
        Self { is_marked: false, ..self }
    }
}

impl Window {
    /// Finds the place of a message that is the first of its key, and is in no other place.
    pub(super) fn place(&mut self, position: Position, now: Millis) {
        if self.grant_claim(position, now) {
            return;
        }
        let place = if self.busy_keys.contains(&self.entries[&position].item.key) {
            Place::Behind
        } else if position < self.inherited.end && !self.inherited.awaited.is_empty() {
            self.inherited.waiting.insert(position);
            Place::Inherited
        } else {
            // It ran when the previous host was lost, and no worker has it.
            if self.note(position).is_marked {
                self.count_repetition(position, Repetition::Ended, now);
            }
            self.schedule(position, now)
        };
        self.entry(position).place = place;
    }

    fn schedule(&mut self, position: Position, now: Millis) -> Place {
        let note = self.note(position);
        let entry = &self.entries[&position];
        // A retry goes behind the messages that were ready before it was due.
        let since = entry.first_since.max(note.retry_at);
        let has_reason = note.is_suspect() || entry.error.is_some();
        if has_reason && self.max_attempts.is_some_and(|max| note.attempts >= max) {
            self.dying.push(position);
            Place::Finished
        } else if now < note.retry_at {
            self.delayed.insert((note.retry_at, position));
            Place::Delayed(note.retry_at)
        } else if note.attempts == 0 && !note.is_suspect() && note.undecodable_since.is_none() {
            self.ready.insert((since, position));
            Place::Ready(since)
        } else if self.reserve(since, position, now) {
            Place::Reserved(since)
        } else {
            let since = note.undecodable_since.filter(|_| self.has_workers() && self.max_attempts.is_some());
            let death = since.map_or(Millis::MAX, |since| since + MAX_UNDECODABLE_TIME);
            self.parked.insert((death, position));
            Place::Parked(death)
        }
    }

    /// Moves a message that does not run to a place that the caller keeps track of.
    pub(super) fn move_to(&mut self, position: Position, place: Place) {
        match std::mem::replace(&mut self.entry(position).place, place) {
            Place::Behind => {}
            Place::Inherited => _ = self.inherited.waiting.remove(&position),
            Place::Ready(since) => _ = self.ready.remove(&(since, position)),
            Place::Reserved(since) => self.unreserve(since, position),
            Place::Delayed(end) => _ = self.delayed.remove(&(end, position)),
            Place::Parked(death) => _ = self.parked.remove(&(death, position)),
            Place::Taken(call) => self.untake(call, position),
            former @ (Place::Running(_) | Place::Finished) => unreachable!("the message is {former:?}"),
        }
    }

    pub(in crate::queue) fn poll_timeout(&self) -> Option<Millis> {
        [self.delayed.first(), self.parked.first(), self.reservations.first()]
            .into_iter()
            .flatten()
            .map(|(time, _)| *time)
            .chain(self.failing.poll_timeout())
            .min()
    }

    pub(in crate::queue::section) fn handle_timeout(&mut self, now: Millis) {
        while let Some(position) = pop_due(&mut self.delayed, now) {
            match self.entries.get(&position).map(|entry| entry.place) {
                Some(Place::Delayed(end)) if end <= now => self.place(position, now),
                None if self.skipped.contains(position) => _ = self.exhausted.insert(position),
                // It was unloaded, and then discarded or read again.
                _ => {}
            }
        }
        self.unload_delayed();
        self.failing.handle_timeout(now);
        while let Some(position) = pop_due(&mut self.reservations, now) {
            self.share_reservation(position);
        }
        while let Some(position) = pop_due(&mut self.parked, now) {
            self.kill(position);
        }
    }

    fn kill(&mut self, position: Position) {
        self.entry(position).place = Place::Finished;
        self.dying.push(position);
    }

    pub(super) fn acknowledge(&mut self, position: Position) {
        self.entry(position).place = Place::Finished;
        self.acknowledged.push(position);
        self.changes += 1;
    }

    /// Ends the run of a message.
    pub(super) fn apply_outcome(&mut self, position: Position, outcome: Outcome, now: Millis) {
        let before = self.note(position);
        let failed = Note { attempts: before.attempts.saturating_add(1), ..Note::default() };
        if let Some(error) = outcome.run_error() {
            self.entry(position).error = Some(error.into());
        }
        match outcome {
            Outcome::Done => return self.acknowledge(position),
            Outcome::FailedForGood(_) => {
                self.set_note(position, failed);
                return self.kill(position);
            }
            Outcome::Failed(_) | Outcome::FailedWith(..) => {
                let retry_at = now + self.retry_delay(position, now);
                self.set_note(position, Note { retry_at, ..failed });
            }
            Outcome::Postponed(delay) => {
                self.entry(position).error = None;
                let retry_at = now + delay.min(MAX_DELAY);
                self.set_note(position, Note { attempts: before.attempts, retry_at, ..Note::default() });
            }
            Outcome::Undecodable(_) => {
                let entry = self.entry(position);
                entry.unsuitable.push(entry.last_call);
                let undecodable_since = before.undecodable_since.or(Some(now));
                self.set_note(position, Note { undecodable_since, ..before.returned() });
            }
            Outcome::Dropped => self.count_repetition(position, Repetition::Returned, now),
        }
        self.place(position, now);
    }

    /// Spreads the retries of messages that fail within a second of each other, which would otherwise fail together again.
    fn retry_delay(&mut self, position: Position, now: Millis) -> Millis {
        let note = self.note(position);
        let previous = self.last_failure.replace((now, position));
        // The previous failure may be the last one of its predecessor.
        let is_together = |(time, other)| now < time + MIN_BACKOFF && self.entries.contains_key(&other);
        if !previous.is_some_and(is_together) {
            return note.backoff();
        }
        let shortest = note.backoff().min(MAX_BACKOFF / 2);
        let mut hasher = DefaultHasher::new();
        (&self.entries[&position].item.key, position, note.attempts).hash(&mut hasher);
        shortest + hasher.finish() % shortest
    }

    /// Records a run that has ended without a result. Its message need not have an entry.
    pub(super) fn count_repetition(&mut self, position: Position, cause: Repetition, now: Millis) {
        let before = self.note(position);
        let note = if cause.may_be_crash() { before.crashed(now) } else { before.returned() };
        if let Some(entry) = self.entries.get_mut(&position).filter(|_| note.attempts > before.attempts) {
            entry.error = Some(RunError::crash().into());
        }
        self.set_note(position, note);
        self.repeated_runs += 1;
        *self.repetitions.entry(cause).or_default() += 1;
        self.changes += 1;
    }
}

fn pop_due(schedule: &mut Schedule, now: Millis) -> Option<Position> {
    schedule.first().filter(|(time, _)| *time <= now)?;
    schedule.pop_first().map(|(_, position)| position)
}
