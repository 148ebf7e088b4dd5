//! The exchange between a window and its connected workers. A worker takes messages only when it can start them, so none waits
//! behind a slow handler while another worker is idle.

use super::places::MAX_BACKOFF;
use super::{CallId, Place, Schedule, Window};
use crate::queue::item::Items;
use crate::queue::protocol::work::{
    Announcement, CRASHES_OF_SUSPECT, FromWorker, MAX_OFFER, Offer, Outcome, Run, ToWorker,
};
use crate::queue::stored::{Millis, Note, Position, WorkerId};

/// The end of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::queue) enum Departure {
    /// The worker has stopped.
    Orderly,
    /// The section moves, or its host has no lease.
    Suspended,
    Lost,
}

/// The settings of a worker.
#[derive(Clone, Copy, Default)]
pub(in crate::queue) struct Terms {
    pub(in crate::queue) max_attempts: Option<u32>,
    /// Maximum size of several jobs in one response, in bytes.
    pub(in crate::queue) page_size: usize,
    /// An id for a worker of 0.1.3, which announces none.
    pub(in crate::queue) old_worker: Option<WorkerId>,
}

#[derive(Default)]
pub(super) struct Call {
    terms: Terms,
    /// Present after its announcement.
    worker: Option<WorkerId>,
    turn: Turn,
    ordinary: Reserved,
    suspects: Reserved,
    /// The revocations that are not sent yet.
    revoked: Vec<Position>,
    /// A heartbeat, and the number of the changes before it.
    heartbeat: Option<(u64, u64)>,
}

/// Messages that not every worker may take. Each of the two sorts has its own offer, so that they do not wait for each other.
#[derive(Default)]
struct Reserved {
    messages: Schedule,
    is_offered: bool,
}

impl Call {
    fn reserved(&mut self, is_suspect: bool) -> &mut Reserved {
        if is_suspect { &mut self.suspects } else { &mut self.ordinary }
    }

    pub(super) fn revoke(&mut self, position: Position) {
        if self.terms.old_worker.is_none() {
            self.revoked.push(position);
        }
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
    /// Returns whether any worker is connected.
    pub(in crate::queue) fn has_workers(&self) -> bool {
        !self.calls.is_empty()
    }

    pub(in crate::queue) fn has_call(&self, id: CallId) -> bool {
        self.calls.contains_key(&id)
    }

    pub(in crate::queue) fn is_settling(&self, id: CallId) -> bool {
        matches!(self.calls[&id].turn, Turn::Settling(_))
    }

    /// Starts no further messages.
    pub(in crate::queue) fn close(&mut self) {
        self.is_closing = true;
    }

    pub(in crate::queue) fn attach(&mut self, id: CallId, terms: Terms, now: Millis) {
        self.max_attempts = terms.max_attempts;
        self.calls.insert(id, Call { terms, worker: terms.old_worker, ..Call::default() });
        if let Some(worker) = terms.old_worker {
            self.holders.entry(worker).or_default().on_call(id);
        }
        for position in self.take_waiting() {
            self.place(position, now);
        }
    }

    pub(in crate::queue) fn detach(&mut self, id: CallId, departure: Departure, now: Millis) {
        let mut waiting = self.take_waiting();
        let Call { turn, worker, .. } = self.calls.remove(&id).unwrap_or_default();
        self.failing.forget(id);
        if let Some(newest) = self.calls.values().next_back() {
            self.max_attempts = newest.terms.max_attempts;
        }
        if let Turn::Taken(unsent, _) = turn {
            for position in unsent {
                self.set_note(position, self.note(position).returned());
                waiting.push(position);
            }
        }
        for position in waiting {
            self.place(position, now);
        }
        if let Some(worker) = worker {
            self.on_call_ended(worker, departure, now);
        }
    }

    /// Ends all calls, and marks the running jobs for the next host.
    pub(in crate::queue) fn hand_over(&mut self, now: Millis) {
        while let Some(&id) = self.calls.keys().next() {
            self.detach(id, Departure::Suspended, now);
        }
        self.mark_all_jobs();
    }

    /// Removes the messages whose place depends on the workers.
    fn take_waiting(&mut self) -> Vec<Position> {
        let mut waiting = std::mem::take(&mut self.parked);
        for call in self.calls.values_mut() {
            waiting.append(&mut call.ordinary.messages);
            waiting.append(&mut call.suspects.messages);
        }
        self.reservations.clear();
        waiting.into_iter().map(|(_, position)| position).collect()
    }

    /// Reserves a message for the next suitable worker in turn, because a broken worker is often the fastest one. Workers
    /// that keep failing come last. The reservation gets longer with each attempt, until it suffices for a busy worker.
    /// Returns false if there is no worker.
    pub(super) fn reserve(&mut self, since: Millis, position: Position, now: Millis) -> bool {
        let note = self.note(position);
        let entry = self.entries.get_mut(&position).expect("only entries have a place");
        entry.unsuitable.retain(|id| self.calls.contains_key(id));
        let suitable = self.calls.iter_mut().filter(|(id, _)| !entry.unsuitable.contains(id));
        let turn = |id: CallId| (id == entry.last_call, self.failing.keeps_failing(id), id <= entry.last_call);
        let Some((_, next)) = suitable.min_by_key(|(id, _)| turn(**id)) else { return false };
        next.reserved(note.is_suspect()).messages.insert((since, position));
        // A worker empties itself for such a suspect, which not all of them must do at once.
        let time = if note.crashes >= CRASHES_OF_SUSPECT + 2 { MAX_BACKOFF } else { note.backoff() };
        self.reservations.insert((now + time, position));
        true
    }

    pub(super) fn share_reservation(&mut self, position: Position) {
        let is_suspect = self.note(position).is_suspect();
        let Some(entry) = self.entries.get(&position) else { return };
        let Place::Reserved(since) = entry.place else { return };
        for (_, call) in self.calls.iter_mut().filter(|(id, _)| !entry.unsuitable.contains(id)) {
            call.reserved(is_suspect).messages.insert((since, position));
        }
    }

    pub(super) fn unreserve(&mut self, since: Millis, position: Position) {
        for call in self.calls.values_mut() {
            call.ordinary.messages.remove(&(since, position));
            call.suspects.messages.remove(&(since, position));
        }
    }

    pub(super) fn untake(&mut self, id: CallId, position: Position) {
        let Turn::Taken(positions, _) = &mut self.call(id).turn else { unreachable!("the call has taken the message") };
        positions.retain(|taken| *taken != position);
        self.set_note(position, self.note(position).returned());
    }

    pub(super) fn call(&mut self, id: CallId) -> &mut Call {
        self.calls.get_mut(&id).expect("the caller has checked that it is attached")
    }

    pub(in crate::queue) fn poll_response(&mut self, id: CallId, now: Millis) -> Option<ToWorker> {
        let saved_changes = self.saved_changes;
        let call = self.call(id);
        // Before any job, which may have the same position.
        if !call.revoked.is_empty() {
            return Some(ToWorker::Revoke(std::mem::take(&mut call.revoked)));
        }
        if let Some((heartbeat, _)) = call.heartbeat.take_if(|(_, changes)| *changes <= saved_changes) {
            return Some(ToWorker::Saved { heartbeat, has_marks: !self.lacks_marks });
        }
        let (turn, response) = match &self.calls[&id].turn {
            Turn::Idle => (Turn::Idle, ToWorker::Offer(self.offer(id, now)?)),
            Turn::Taken(positions, changes) if self.has_saved(*changes) => self.start(id, positions.clone(), now),
            Turn::Settling(changes) if self.has_saved(*changes) => (Turn::Idle, ToWorker::Settled),
            _ => return None,
        };
        self.call(id).turn = turn;
        Some(response)
    }

    fn next_for(&self, id: CallId, is_suspect: bool) -> Option<Position> {
        let Call { ordinary, suspects, .. } = &self.calls[&id];
        let next = if is_suspect {
            suspects.messages.first()
        } else if self.failing.is_paused(id, self.calls.len()) {
            ordinary.messages.first()
        } else {
            ordinary.messages.first().into_iter().chain(self.ready.first()).min()
        };
        next.map(|(_, position)| *position).filter(|_| !self.is_closing)
    }

    fn offer(&mut self, id: CallId, now: Millis) -> Option<Offer> {
        for is_suspect in [true, false] {
            let Some(next) = self.next_for(id, is_suspect) else { continue };
            if std::mem::replace(&mut self.call(id).reserved(is_suspect).is_offered, true) {
                continue;
            }
            let call = &self.calls[&id];
            let is_old = call.terms.old_worker.is_some();
            let count = MAX_OFFER.min(call.ordinary.messages.len() + self.ready.len()) as u32;
            let Note { crashes, retry_at, .. } = self.note(next);
            return Some(match is_suspect {
                true if is_old => Offer::Alone,
                true => Offer::Suspect(crashes),
                false if is_old || retry_at == 0 => Offer::UpTo(count),
                false => Offer::Retries { count, waited: now.saturating_sub(retry_at) },
            });
        }
        None
    }

    /// Ends the call if the request breaks the protocol.
    pub(in crate::queue) fn on_request(&mut self, id: CallId, request: FromWorker, now: Millis) {
        let Some(worker) = self.calls[&id].worker else {
            return match request {
                FromWorker::Announce(announcement) => self.on_announce(id, *announcement, now),
                _ => self.detach(id, Departure::Lost, now),
            };
        };
        self.holder(worker).on_contact(now);
        match request {
            FromWorker::Announce(_) => self.detach(id, Departure::Lost, now),
            FromWorker::Take(accepted) => self.on_take(id, worker, accepted, now),
            FromWorker::Outcomes(outcomes) => self.on_outcomes(id, worker, outcomes, now),
            FromWorker::Heartbeat(number) => self.on_heartbeat(id, worker, number, now),
            FromWorker::Stopping => self.holder(worker).on_stopping(),
            FromWorker::Accompanied(position) => self.on_accompanied(id, worker, position),
        }
    }

    fn on_heartbeat(&mut self, id: CallId, worker: WorkerId, number: u64, now: Millis) {
        self.mark_long_jobs(worker, now);
        if self.has_waiting_outcome(worker) {
            return;
        }
        let changes = self.changes;
        // A later one would wait for later changes, and on a slow store forever.
        self.call(id).heartbeat.get_or_insert((number, changes));
    }

    fn on_announce(&mut self, id: CallId, announcement: Announcement, now: Millis) {
        let worker = announcement.worker;
        if self.holders.get(&worker).is_some_and(|holder| holder.has_announced(announcement.call)) {
            return self.detach(id, Departure::Lost, now);
        }
        let refused = self.accept_claims(announcement, now);
        self.holder(worker).on_call(id);
        self.call(id).worker = Some(worker);
        for position in refused {
            self.revoke(worker, position, None);
        }
        self.stop_awaiting(worker, now);
    }

    fn on_take(&mut self, id: CallId, worker: WorkerId, accepted: Offer, now: Millis) {
        let Call { turn: Turn::Idle, terms, .. } = self.calls[&id] else { return };
        let (is_suspect, count, max_crashes) = match accepted {
            Offer::Alone => (true, 1, u8::MAX),
            Offer::Suspect(crashes) => (true, 1, crashes),
            Offer::UpTo(count) | Offer::Retries { count, .. } => (false, MAX_OFFER.min(count as usize), u8::MAX),
        };
        if !std::mem::take(&mut self.call(id).reserved(is_suspect).is_offered) {
            return;
        }
        let mut taken = Vec::new();
        let mut size = 0;
        // The next host waits only for the workers that the store lists.
        let mut awaited_changes = self.holder(worker).listed_by();
        while taken.len() < count
            && let Some(position) = self.next_for(id, is_suspect)
        {
            let note = self.note(position);
            size += self.entries[&position].item.size();
            if size > terms.page_size && !taken.is_empty() || note.crashes > max_crashes {
                break;
            }
            self.move_to(position, Place::Taken(id));
            if self.inherited.take_mark(position) || note.crashes > 0 {
                let is_accompanied = matches!(accepted, Offer::Suspect(_));
                self.set_note(
                    position,
                    if is_accompanied { note.accompanied() } else { Note { is_marked: true, ..note } },
                );
                awaited_changes = self.changes;
            }
            taken.push(position);
            self.failing.on_taken(id, now);
        }
        self.call(id).turn = Turn::Taken(taken, awaited_changes);
    }

    fn start(&mut self, id: CallId, positions: Vec<Position>, now: Millis) -> (Turn, ToWorker) {
        let worker = self.calls[&id].worker.expect("only a known worker takes messages");
        let mut turn = Turn::Idle;
        let mut runs = Vec::new();
        let mut items = Vec::new();
        for position in positions {
            let note = self.note(position);
            if note.is_suspect() && note.is_marked {
                turn = Turn::Alone(position);
            }
            self.holder(worker).add_job(position, now);
            let entry = self.entry(position);
            assert_eq!(entry.place, Place::Taken(id), "a message starts only for the call that has taken it");
            entry.place = Place::Running(worker);
            entry.last_call = id;
            runs.push(Run { position, attempt: note.attempts.saturating_add(1) });
            items.push(entry.item.clone());
        }
        (turn, ToWorker::Jobs(runs, Items(items)))
    }

    fn on_outcomes(&mut self, id: CallId, worker: WorkerId, outcomes: Vec<(Position, Outcome)>, now: Millis) {
        for (position, outcome) in outcomes {
            self.rate_worker(id, worker, position, &outcome, now);
            self.on_outcome(worker, position, outcome, now);
            if matches!(self.calls[&id].turn, Turn::Alone(alone) if alone == position) {
                self.call(id).turn = Turn::Settling(self.changes);
            }
        }
    }

    fn rate_worker(&mut self, id: CallId, worker: WorkerId, position: Position, outcome: &Outcome, now: Millis) {
        let Some(entry) = self.entries.get_mut(&position).filter(|it| it.place == Place::Running(worker)) else {
            return;
        };
        match outcome {
            Outcome::Done => self.failing.on_done(id, entry.failed_by, now),
            Outcome::Failed(_) | Outcome::FailedWith(..) => {
                entry.failed_by = Some(id);
                self.failing.on_failed(id);
            }
            Outcome::Undecodable(_) | Outcome::FailedForGood(_) | Outcome::Postponed(_) | Outcome::Dropped => {}
        }
    }

    fn on_accompanied(&mut self, id: CallId, worker: WorkerId, position: Position) {
        if self.holder_of(position) == Some(worker) && self.note(position).is_marked {
            self.set_note(position, self.note(position).accompanied());
        }
        if matches!(self.calls[&id].turn, Turn::Alone(alone) if alone == position) {
            self.call(id).turn = Turn::Idle;
        }
    }
}
