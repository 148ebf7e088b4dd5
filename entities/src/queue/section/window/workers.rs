//! The exchange between a window and its workers. A worker takes messages only when it can start them, so none waits behind
//! a slow handler while another worker is idle.

use std::collections::BTreeSet;

use super::{LOST, Window};
use crate::queue::item::Items;
use crate::queue::protocol::{MAX_OFFER, Offer, Outcome, Run, ToWorker};
use crate::queue::stored::{Millis, Note, Position};

/// Identifies one call of a worker. Later calls have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::queue) struct WorkerId(pub(in crate::queue) u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::queue) enum Departure {
    /// The worker or the host has ended the call on purpose.
    Orderly,
    Lost,
}

#[derive(Default)]
pub(super) struct Worker {
    turn: Turn,
    /// Maximum size of several jobs in one response, in bytes.
    page_size: usize,
    max_attempts: Option<u32>,
    ordinary: Reserved,
    alone: Reserved,
    running: BTreeSet<Position>,
}

/// Messages that not every worker may take. Each of the two sorts has its own offer, so that they do not wait for each other.
#[derive(Default)]
struct Reserved {
    positions: BTreeSet<Position>,
    is_offered: bool,
}

impl Worker {
    fn reserved(&mut self, is_alone: bool) -> &mut Reserved {
        if is_alone { &mut self.alone } else { &mut self.ordinary }
    }
}

#[derive(Default)]
enum Turn {
    #[default]
    Idle,
    /// The worker has taken these messages. They are sent once this many changes are saved.
    Taken(Vec<Position>, u64),
    Alone(Position),
    /// The message that ran alone has an outcome, which is among this many changes.
    Settling(u64),
}

impl Window {
    pub(in crate::queue) fn has_workers(&self) -> bool {
        !self.workers.is_empty()
    }

    pub(in crate::queue) fn has_worker(&self, id: WorkerId) -> bool {
        self.workers.contains_key(&id)
    }

    pub(in crate::queue) fn is_settling(&self, id: WorkerId) -> bool {
        matches!(self.workers[&id].turn, Turn::Settling(_))
    }

    pub(in crate::queue) fn running(&self) -> usize {
        self.workers.values().map(|worker| worker.running.len()).sum()
    }

    pub(in crate::queue) fn changes(&self) -> u64 {
        self.changes
    }

    pub(in crate::queue) fn has_saved(&self, changes: u64) -> bool {
        self.saved_changes >= changes
    }

    /// Starts no further messages.
    pub(in crate::queue) fn close(&mut self) {
        self.is_closing = true;
    }

    pub(in crate::queue) fn attach(&mut self, id: WorkerId, max_attempts: Option<u32>, page_size: usize, now: Millis) {
        self.max_attempts = max_attempts;
        self.workers.insert(id, Worker { page_size, max_attempts, ..Worker::default() });
        for position in self.take_waiting() {
            self.place(position, now);
        }
    }

    pub(in crate::queue) fn detach(&mut self, id: WorkerId, departure: Departure, now: Millis) {
        let waiting = self.take_waiting();
        let Worker { turn, running, .. } = self.workers.remove(&id).unwrap_or_default();
        if let Some(newest) = self.workers.values().next_back() {
            self.max_attempts = newest.max_attempts;
        }
        let unsent = if let Turn::Taken(positions, _) = turn { positions } else { Vec::new() };
        for position in waiting.into_iter().chain(unsent).chain(running.iter().copied()) {
            let mut note = Note { is_marked: false, ..self.note(position) };
            if departure == Departure::Lost && running.contains(&position) {
                if note.is_alone() {
                    self.entry(position).error = Some(LOST.into());
                }
                note.count_crash(now);
            }
            self.set_note(position, note);
            self.place(position, now);
        }
    }

    pub(in crate::queue) fn detach_all(&mut self, now: Millis) {
        while let Some(&id) = self.workers.keys().next() {
            self.detach(id, Departure::Orderly, now);
        }
    }

    /// Removes the messages whose place depends on the workers.
    fn take_waiting(&mut self) -> BTreeSet<Position> {
        let mut waiting: BTreeSet<_> =
            std::mem::take(&mut self.parked).into_iter().map(|(_, position)| position).collect();
        for worker in self.workers.values_mut() {
            waiting.append(&mut worker.ordinary.positions);
            waiting.append(&mut worker.alone.positions);
        }
        self.reservations.clear();
        waiting
    }

    /// Reserves a message for the next suitable worker in turn, because a broken worker is often the fastest one. The
    /// reservation gets longer with each attempt, until it suffices for a busy worker. Returns false if there is no worker.
    pub(super) fn reserve(&mut self, position: Position, now: Millis) -> bool {
        let note = self.note(position);
        let entry = self.entries.get_mut(&position).expect("only entries have a place");
        entry.unsuitable.retain(|id| self.workers.contains_key(id));
        let suitable = self.workers.iter_mut().filter(|(id, _)| !entry.unsuitable.contains(id));
        let Some((_, next)) = suitable.min_by_key(|(id, _)| **id <= entry.last_worker) else { return false };
        next.reserved(note.is_alone()).positions.insert(position);
        self.reservations.insert((now + note.backoff(), position));
        true
    }

    pub(super) fn share_reservation(&mut self, position: Position) {
        let is_alone = self.note(position).is_alone();
        if !self.workers.values_mut().any(|worker| worker.reserved(is_alone).positions.contains(&position)) {
            return;
        }
        let unsuitable = &self.entries[&position].unsuitable;
        for (_, worker) in self.workers.iter_mut().filter(|(id, _)| !unsuitable.contains(id)) {
            worker.reserved(is_alone).positions.insert(position);
        }
    }

    fn worker(&mut self, id: WorkerId) -> &mut Worker {
        self.workers.get_mut(&id).expect("the caller has checked that it is attached")
    }

    pub(in crate::queue) fn poll_response(&mut self, id: WorkerId) -> Option<ToWorker> {
        let (turn, response) = match &self.workers[&id].turn {
            Turn::Idle => (Turn::Idle, ToWorker::Offer(self.offer(id)?)),
            Turn::Taken(positions, changes) if self.has_saved(*changes) => self.start(id, positions.clone()),
            Turn::Settling(changes) if self.has_saved(*changes) => (Turn::Idle, ToWorker::Settled),
            _ => return None,
        };
        self.worker(id).turn = turn;
        Some(response)
    }

    fn next_for(&self, id: WorkerId, is_alone: bool) -> Option<Position> {
        let Worker { ordinary, alone, .. } = &self.workers[&id];
        let next = if is_alone {
            alone.positions.first()
        } else {
            ordinary.positions.first().into_iter().chain(self.ready.first()).min()
        };
        next.copied().filter(|_| !self.is_closing)
    }

    fn offer(&mut self, id: WorkerId) -> Option<Offer> {
        let count = MAX_OFFER.min(self.workers[&id].ordinary.positions.len() + self.ready.len());
        for (is_alone, offer) in [(true, Offer::Alone), (false, Offer::UpTo(count as u32))] {
            if self.next_for(id, is_alone).is_some() && !self.worker(id).reserved(is_alone).is_offered {
                self.worker(id).reserved(is_alone).is_offered = true;
                return Some(offer);
            }
        }
        None
    }

    pub(in crate::queue) fn on_take(&mut self, id: WorkerId, accepted: Offer) {
        let Worker { turn: Turn::Idle, page_size, .. } = self.workers[&id] else { return };
        let (is_alone, count) = match accepted {
            Offer::Alone => (true, 1),
            Offer::UpTo(count) => (false, MAX_OFFER.min(count as usize)),
        };
        if !std::mem::take(&mut self.worker(id).reserved(is_alone).is_offered) {
            return;
        }
        let mut taken = Vec::new();
        let mut size = 0;
        let mut awaited_changes = 0;
        while taken.len() < count
            && let Some(position) = self.next_for(id, is_alone)
        {
            let note = self.note(position);
            size += self.entries[&position].item.size();
            if size > page_size && !taken.is_empty() {
                break;
            }
            if !self.ready.remove(&position) {
                for worker in self.workers.values_mut() {
                    worker.reserved(is_alone).positions.remove(&position);
                }
            }
            if self.inherited.take_mark(position) || note.crashes > 0 {
                self.set_note(position, Note { is_marked: true, ..note });
                awaited_changes = self.changes;
            }
            taken.push(position);
        }
        self.worker(id).turn = Turn::Taken(taken, awaited_changes);
    }

    fn start(&mut self, id: WorkerId, positions: Vec<Position>) -> (Turn, ToWorker) {
        let mut turn = Turn::Idle;
        let mut runs = Vec::new();
        let mut items = Vec::new();
        for position in positions {
            let note = self.note(position);
            if note.is_alone() {
                turn = Turn::Alone(position);
            }
            self.worker(id).running.insert(position);
            let entry = self.entry(position);
            entry.last_worker = id;
            runs.push(Run { position, attempt: note.attempts.saturating_add(1) });
            items.push(entry.item.clone());
        }
        (turn, ToWorker::Jobs(runs, Items(items)))
    }

    pub(in crate::queue) fn on_outcome(&mut self, id: WorkerId, position: Position, outcome: Outcome, now: Millis) {
        if !self.worker(id).running.remove(&position) {
            return;
        }
        let before = self.note(position);
        match outcome.shortened() {
            Outcome::Done => {
                self.acknowledged.push(position);
                self.changes += 1;
            }
            Outcome::Failed(error) => {
                let mut note = Note { attempts: before.attempts, ..Note::default() };
                note.count_attempt(now);
                self.on_error(position, note, error, now);
            }
            Outcome::Undecodable(error) => {
                self.entry(position).unsuitable.push(id);
                let undecodable_since = before.undecodable_since.or(Some(now));
                self.on_error(position, Note { is_marked: false, undecodable_since, ..before }, error, now);
            }
        }
        if matches!(self.workers[&id].turn, Turn::Alone(alone) if alone == position) {
            self.worker(id).turn = Turn::Settling(self.changes);
        }
    }

    fn on_error(&mut self, position: Position, note: Note, error: String, now: Millis) {
        self.entry(position).error = Some(error.into());
        self.set_note(position, note);
        self.place(position, now);
    }
}
