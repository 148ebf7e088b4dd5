//! The call of a worker starts, has a request or a response, or ends.

use super::calls::{Next, Terms};
use super::places::Place;
use super::retries::Repetition;
use super::{CallId, Window};
use crate::queue::TARGET;
use crate::queue::item::Items;
use crate::queue::protocol::work::{Announcement, FromWorker, MAX_OFFER, Offer, Outcome, Run, ToWorker};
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

impl Window {
    /// Returns whether any worker is connected.
    pub(in crate::queue) fn has_workers(&self) -> bool {
        !self.calls.is_empty()
    }

    pub(in crate::queue) fn has_call(&self, id: CallId) -> bool {
        self.calls.has(id)
    }

    pub(in crate::queue) fn is_settling(&self, id: CallId) -> bool {
        self.calls.is_settling(id)
    }

    /// Starts no further messages.
    pub(in crate::queue) fn close(&mut self) {
        self.calls.close();
    }

    pub(in crate::queue) fn attach(&mut self, id: CallId, terms: Terms, now: Millis) {
        tracing::debug!(target: TARGET, window = self.name, call = id.0, "worker connects");
        self.calls.attach(id, terms);
        for position in self.places.take_dependent() {
            self.place(position, now);
        }
    }

    pub(in crate::queue) fn detach(&mut self, id: CallId, departure: Departure, now: Millis) {
        tracing::debug!(target: TARGET, window = self.name, call = id.0, ?departure, "call of a worker ends");
        let (worker, unsent) = self.calls.detach(id);
        for position in &unsent {
            self.retries.on_unsent(*position);
        }
        for position in self.places.take_dependent().into_iter().chain(unsent) {
            self.place(position, now);
        }
        let Some(worker) = worker else { return };
        self.holders.on_call_ended(worker);
        match departure {
            Departure::Orderly => self.end_jobs(worker, Repetition::Returned, |_| true, now),
            Departure::Suspended => self.holders.grace(worker).suspend(),
            // It keeps its jobs until `check_absent` takes them.
            Departure::Lost => {}
        }
        self.holders.forget_if_idle(worker);
    }

    /// Ends all calls, and marks the running jobs for the next host.
    pub(in crate::queue) fn hand_over(&mut self, now: Millis) {
        while let Some(id) = self.calls.first() {
            self.detach(id, Departure::Suspended, now);
        }
        self.holders.mark_all_jobs();
    }

    pub(in crate::queue) fn poll_response(&mut self, id: CallId, now: Millis) -> Option<ToWorker> {
        match self.calls.poll(id, self.saved_changes, !self.lacks_marks)? {
            Next::Response(response) => Some(response),
            Next::Offer => self.offer(id, now).map(ToWorker::Offer),
            Next::Jobs(positions) => Some(self.start(id, positions, now)),
        }
    }

    fn next_for(&self, id: CallId, is_suspect: bool) -> Option<Position> {
        self.places.next_for(id, is_suspect, !self.calls.is_paused(id)).filter(|_| !self.calls.is_closing())
    }

    fn offer(&mut self, id: CallId, now: Millis) -> Option<Offer> {
        for is_suspect in [true, false] {
            let Some(next) = self.next_for(id, is_suspect) else { continue };
            if !self.calls.open_offer(id, is_suspect) {
                continue;
            }
            let count = MAX_OFFER.min(self.places.ordinary_len(id)) as u32;
            let Note { crashes, retry_at, .. } = self.retries.note(next);
            return Some(match is_suspect {
                true => Offer::Suspect(crashes),
                false if retry_at == 0 => Offer::UpTo(count),
                false => Offer::Retries { count, waited: now.saturating_sub(retry_at) },
            });
        }
        None
    }

    fn start(&mut self, id: CallId, positions: Vec<Position>, now: Millis) -> ToWorker {
        let worker = self.calls.worker(id).expect("only a known worker takes messages");
        let mut runs = Vec::new();
        let mut items = Vec::new();
        for position in positions {
            let note = self.retries.note(position);
            if note.is_suspect() && note.is_marked {
                self.calls.on_alone(id, position);
            }
            let former = self.set_place(position, Place::Running(worker));
            assert_eq!(former, Place::Taken(id), "a message starts only for the call that has taken it");
            self.holders.add_job(worker, position, now);
            let entry = self.backlog.entry_mut(position);
            entry.last_call = id;
            runs.push(Run { position, attempt: note.attempts.saturating_add(1) });
            items.push(entry.item.clone());
        }
        ToWorker::Jobs(runs, Items(items))
    }

    /// Ends the call if the request breaks the protocol.
    pub(in crate::queue) fn on_request(&mut self, id: CallId, request: FromWorker, now: Millis) {
        let Some(worker) = self.calls.worker(id) else {
            return match request {
                FromWorker::Announce(announcement) => self.on_announce(id, *announcement, now),
                _ => self.detach(id, Departure::Lost, now),
            };
        };
        self.holders.grace(worker).on_contact(now);
        match request {
            FromWorker::Announce(_) => self.detach(id, Departure::Lost, now),
            FromWorker::Take(accepted) => self.on_take(id, worker, accepted, now),
            FromWorker::Outcomes(outcomes) => self.on_outcomes(id, worker, outcomes, now),
            FromWorker::Heartbeat(number) => self.on_heartbeat(id, worker, number, now),
            FromWorker::Stopping => self.holders.on_stopping(worker),
            FromWorker::Accompanied(position) => self.on_accompanied(id, worker, position),
        }
    }

    fn on_announce(&mut self, id: CallId, announcement: Announcement, now: Millis) {
        let worker = announcement.worker;
        if self.holders.last_announced(worker).is_some_and(|last| last >= announcement.call) {
            return self.detach(id, Departure::Lost, now);
        }
        let refused = self.accept_claims(announcement, now);
        self.holders.on_call(worker, id);
        self.calls.on_announced(id, worker);
        for position in refused {
            self.revoke(worker, position, None);
        }
        self.stop_awaiting(worker, now);
    }

    fn on_take(&mut self, id: CallId, worker: WorkerId, accepted: Offer, now: Millis) {
        let (is_suspect, count, max_crashes) = match accepted {
            Offer::Alone => (true, 1, u8::MAX),
            Offer::Suspect(crashes) => (true, 1, crashes),
            Offer::UpTo(count) | Offer::Retries { count, .. } => (false, MAX_OFFER.min(count as usize), u8::MAX),
        };
        if !self.calls.close_offer(id, is_suspect) {
            return;
        }
        let page_size = self.calls.terms(id).page_size;
        let mut taken = Vec::new();
        let mut size = 0;
        // The next host waits only for the workers that the store lists.
        let mut awaited_changes = self.holders.listed_by(worker);
        while taken.len() < count
            && let Some(position) = self.next_for(id, is_suspect)
        {
            size += self.backlog.entry(position).item.size();
            if size > page_size && !taken.is_empty() || self.retries.note(position).crashes > max_crashes {
                break;
            }
            self.set_place(position, Place::Taken(id));
            if self.retries.on_taken(position, matches!(accepted, Offer::Suspect(_))) {
                awaited_changes = self.changes();
            }
            taken.push(position);
            self.calls.on_taking(id, now);
        }
        self.calls.on_taken(id, taken, awaited_changes);
    }

    fn on_outcomes(&mut self, id: CallId, worker: WorkerId, outcomes: Vec<(Position, Outcome)>, now: Millis) {
        for (position, outcome) in outcomes {
            if self.places.of(position) == Place::Running(worker) {
                self.calls.rate(id, self.backlog.entry_mut(position), &outcome, now);
            }
            self.on_outcome(worker, position, outcome, now);
            self.calls.on_ended(id, position, self.changes());
        }
    }

    fn on_heartbeat(&mut self, id: CallId, worker: WorkerId, number: u64, now: Millis) {
        self.holders.mark_long_jobs(worker, self.lacks_marks, now);
        if !self.holders.has_waiting_outcome(worker) {
            self.calls.on_heartbeat(id, number, self.changes());
        }
    }

    fn on_accompanied(&mut self, id: CallId, worker: WorkerId, position: Position) {
        if self.holder_of(position) == Some(worker) {
            self.retries.on_accompanied(position);
        }
        self.calls.on_accompanied(id, position);
    }
}
