//! The place of each message, and the order of the messages in each place.

use std::collections::{BTreeMap, BTreeSet};

use super::CallId;
use crate::queue::stored::{Millis, Position, WorkerId};

/// Positions in the order of a time.
type Schedule = BTreeSet<(Millis, Position)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// It waits for its key. This is the place of each message that has no other one.
    Behind,
    /// It waits for the workers of the previous host.
    Inherited,
    /// Any worker may take it, since this time.
    Ready(Millis),
    Reserved(Reservation),
    /// It waits for this time, and may be unloaded meanwhile.
    Delayed(Millis),
    /// It lacks a suitable worker, and dies at this time.
    Parked(Millis),
    /// It is about to be sent.
    Taken(CallId),
    Running(WorkerId),
    /// It is done or discarded, and waits for the save of that.
    Acknowledged,
    /// It waits for the save of its dead letter.
    Dying,
}

/// One worker may take the message at first, and later all suitable ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reservation {
    pub(super) since: Millis,
    pub(super) call: CallId,
    pub(super) shared_at: Millis,
    pub(super) is_suspect: bool,
}

impl Place {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Behind => "waits for an earlier message or a cancelled job of its key",
            Self::Inherited => "waits for the workers of the previous host",
            Self::Ready(_) => "waits for any worker",
            Self::Reserved(_) => "waits for one worker",
            Self::Delayed(_) => "waits for its retry",
            Self::Parked(_) => "lacks a suitable worker",
            Self::Taken(_) => "is taken",
            Self::Running(_) => "runs",
            Self::Acknowledged => "is finished",
            Self::Dying => "becomes a dead letter",
        }
    }
}

#[derive(Default)]
pub(super) struct Places {
    /// Without [`Place::Behind`]. The other fields list the messages of one place.
    all: BTreeMap<Position, Place>,
    inherited: BTreeSet<Position>,
    ready: Schedule,
    /// For each call, the ordinary messages and the suspects.
    reserved: BTreeMap<(CallId, bool), Schedule>,
    /// The times at which reservations are shared. It also has some that have ended.
    reservations: Schedule,
    delayed: Schedule,
    parked: Schedule,
    acknowledged: Vec<Position>,
    dying: Vec<Position>,
    changes: u64,
}

impl Places {
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn of(&self, position: Position) -> Place {
        self.all.get(&position).copied().unwrap_or(Place::Behind)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (Position, Place)> {
        self.all.iter().map(|(position, place)| (*position, *place))
    }

    /// Returns the former place. A message may leave [`Place::Dying`] only while no draft exists.
    pub(super) fn set(&mut self, position: Position, place: Place) -> Place {
        let former = match place {
            Place::Behind => self.all.remove(&position),
            _ => self.all.insert(position, place),
        };
        let former = former.unwrap_or(Place::Behind);
        self.unlist(position, former);
        self.list(position, place);
        former
    }

    fn list(&mut self, position: Position, place: Place) {
        match place {
            Place::Behind | Place::Taken(_) | Place::Running(_) => {}
            Place::Inherited => _ = self.inherited.insert(position),
            Place::Ready(since) => _ = self.ready.insert((since, position)),
            Place::Reserved(Reservation { since, call, shared_at, is_suspect }) => {
                self.reserved.entry((call, is_suspect)).or_default().insert((since, position));
                self.reservations.insert((shared_at, position));
            }
            Place::Delayed(end) => _ = self.delayed.insert((end, position)),
            Place::Parked(death) => _ = self.parked.insert((death, position)),
            Place::Acknowledged => {
                self.acknowledged.push(position);
                self.changes += 1;
            }
            Place::Dying => self.dying.push(position),
        }
    }

    fn unlist(&mut self, position: Position, place: Place) {
        match place {
            Place::Behind | Place::Taken(_) | Place::Running(_) => {}
            Place::Inherited => _ = self.inherited.remove(&position),
            Place::Ready(since) => _ = self.ready.remove(&(since, position)),
            Place::Reserved(Reservation { since, .. }) => {
                for messages in self.reserved.values_mut() {
                    messages.remove(&(since, position));
                }
            }
            Place::Delayed(end) => _ = self.delayed.remove(&(end, position)),
            Place::Parked(death) => _ = self.parked.remove(&(death, position)),
            Place::Acknowledged => unreachable!("only a save removes an acknowledged message"),
            Place::Dying => {
                let index = self.dying.iter().position(|dying| *dying == position).expect("it is listed");
                self.dying.swap_remove(index);
            }
        }
    }

    pub(super) fn acknowledged(&self) -> &[Position] {
        &self.acknowledged
    }

    pub(super) fn dying(&self) -> &[Position] {
        &self.dying
    }

    /// Returns the first messages of these two places. Each keeps its place until [`forget`](Self::forget).
    pub(super) fn take_saved(&mut self, acknowledged: usize, dead: usize) -> Vec<Position> {
        self.dying.drain(..dead).chain(self.acknowledged.drain(..acknowledged)).collect()
    }

    pub(super) fn forget(&mut self, position: Position) {
        self.all.remove(&position);
    }

    pub(super) fn inherited(&self) -> Vec<Position> {
        self.inherited.iter().copied().collect()
    }

    /// Removes the messages whose place depends on the workers.
    pub(super) fn take_dependent(&mut self) -> Vec<Position> {
        let mut dependent = std::mem::take(&mut self.parked);
        dependent.extend(std::mem::take(&mut self.reserved).into_values().flatten());
        self.reservations.clear();
        for (_, position) in &dependent {
            self.all.remove(position);
        }
        dependent.into_iter().map(|(_, position)| position).collect()
    }

    pub(super) fn first_ready(&self) -> Option<Position> {
        self.ready.first().map(|(_, position)| *position)
    }

    /// Returns the time since which that message waits.
    pub(super) fn ready_since(&self) -> Option<Millis> {
        self.ready.first().map(|(since, _)| *since)
    }

    /// Returns the number of the messages that any worker may take, now or after the wait for the previous workers.
    pub(super) fn ready_len(&self) -> usize {
        self.ready.len() + self.inherited.len()
    }

    /// Returns the number of the messages that wait for a retry or for a suitable worker.
    pub(super) fn stalled_len(&self) -> usize {
        self.delayed.len() + self.parked.len()
    }

    /// Returns the number of the messages for a call that are no suspects.
    pub(super) fn ordinary_len(&self, call: CallId) -> usize {
        self.reserved.get(&(call, false)).map_or(0, Schedule::len) + self.ready.len()
    }

    /// Returns the message of one sort that has waited longest for a call.
    pub(super) fn next_for(&self, call: CallId, is_suspect: bool, takes_ready: bool) -> Option<Position> {
        let reserved = self.reserved.get(&(call, is_suspect)).and_then(Schedule::first);
        let ready = self.ready.first().filter(|_| takes_ready && !is_suspect);
        reserved.into_iter().chain(ready).min().map(|(_, position)| *position)
    }

    pub(super) fn delayed(&self) -> impl DoubleEndedIterator<Item = Position> {
        self.delayed.iter().map(|(_, position)| *position)
    }

    pub(super) fn poll_timeout(&self) -> Option<Millis> {
        let firsts = [&self.delayed, &self.parked, &self.reservations].into_iter().filter_map(Schedule::first);
        firsts.map(|(time, _)| *time).min()
    }

    /// Removes a message whose delay has ended.
    pub(super) fn pop_delayed(&mut self, now: Millis) -> Option<Position> {
        let position = first_due(&self.delayed, now)?;
        self.set(position, Place::Behind);
        Some(position)
    }

    /// Returns a parked message whose time has ended.
    pub(super) fn first_expired(&self, now: Millis) -> Option<Position> {
        first_due(&self.parked, now)
    }

    /// Returns a reserved message that must be [shared](Self::share) now.
    pub(super) fn pop_reservation(&mut self, now: Millis) -> Option<Position> {
        loop {
            let position = first_due(&self.reservations, now)?;
            self.reservations.pop_first();
            if matches!(self.of(position), Place::Reserved(_)) {
                return Some(position);
            }
        }
    }

    pub(super) fn share(&mut self, position: Position, calls: impl Iterator<Item = CallId>) {
        let Place::Reserved(Reservation { since, is_suspect, .. }) = self.of(position) else { return };
        for call in calls {
            self.reserved.entry((call, is_suspect)).or_default().insert((since, position));
        }
    }

    pub(super) fn assert_invariants(&self) {
        let mut listed = 0;
        for (position, place) in self.all() {
            let is_listed = match place {
                Place::Behind => false,
                Place::Taken(_) | Place::Running(_) => continue,
                Place::Reserved(Reservation { since, call, is_suspect, .. }) => {
                    assert!(self.reserved[&(call, is_suspect)].contains(&(since, position)), "its worker can take it");
                    continue;
                }
                Place::Inherited => self.inherited.contains(&position),
                Place::Ready(since) => self.ready.contains(&(since, position)),
                Place::Delayed(end) => self.delayed.contains(&(end, position)),
                Place::Parked(death) => self.parked.contains(&(death, position)),
                Place::Acknowledged | Place::Dying => true,
            };
            assert!(is_listed, "message {position} is listed as {place:?}");
            listed += 1;
        }
        let finished = self.acknowledged.len() + self.dying.len();
        assert_eq!(listed, self.ready_len() + self.stalled_len() + finished, "a message has one place");
    }
}

fn first_due(schedule: &Schedule, now: Millis) -> Option<Position> {
    schedule.first().filter(|(time, _)| *time <= now).map(|(_, position)| *position)
}
