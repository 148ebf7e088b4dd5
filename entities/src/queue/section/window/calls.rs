//! The connected workers. The host offers messages, the worker takes as many as it can start, and the host sends those. So no message
//! waits behind a slow handler while another worker is idle.

use std::collections::BTreeMap;

use super::failing::Failing;
use super::{CallId, Entry};
use crate::queue::protocol::work::{Outcome, ToWorker};
use crate::queue::stored::{Millis, Position, WorkerId};

/// The settings of a worker.
#[derive(Clone, Copy, Default)]
pub(in crate::queue) struct Terms {
    pub(in crate::queue) max_attempts: Option<u32>,
    /// Maximum size of several jobs in one response, in bytes.
    pub(in crate::queue) page_size: usize,
}

#[derive(Default)]
pub(super) struct Calls {
    all: BTreeMap<CallId, Call>,
    failing: Failing,
    /// The setting of the newest worker, or of the last one that has left.
    max_attempts: Option<u32>,
    is_closing: bool,
}

#[derive(Default)]
struct Call {
    terms: Terms,
    /// Present after its announcement.
    worker: Option<WorkerId>,
    turn: Turn,
    /// Ordinary messages and suspects have separate offers, so that they do not wait for each other.
    is_offered: [bool; 2],
    /// The revocations that are not sent yet.
    revoked: Vec<Position>,
    /// A heartbeat, and the number of the changes before it.
    heartbeat: Option<(u64, u64)>,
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

/// The next response of a call.
pub(super) enum Next {
    Response(ToWorker),
    /// An offer, if there are messages for it.
    Offer,
    Jobs(Vec<Position>),
}

impl Calls {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn has(&self, id: CallId) -> bool {
        self.all.contains_key(&id)
    }

    pub(super) fn first(&self) -> Option<CallId> {
        self.all.keys().next().copied()
    }

    pub(super) fn terms(&self, id: CallId) -> Terms {
        self.all[&id].terms
    }

    pub(super) fn worker(&self, id: CallId) -> Option<WorkerId> {
        self.all[&id].worker
    }

    pub(super) fn is_settling(&self, id: CallId) -> bool {
        matches!(self.all[&id].turn, Turn::Settling(_))
    }

    pub(super) fn max_attempts(&self) -> Option<u32> {
        self.max_attempts
    }

    pub(super) fn suitable_for(&self, entry: &Entry) -> impl Iterator<Item = CallId> {
        self.all.keys().copied().filter(|id| !entry.unsuitable.contains(id))
    }

    pub(super) fn keeps_failing(&self, id: CallId) -> bool {
        self.failing.keeps_failing(id)
    }

    /// Returns whether a call gets only retries.
    pub(super) fn is_paused(&self, id: CallId) -> bool {
        self.failing.is_paused(id, self.all.len())
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing
    }

    pub(super) fn close(&mut self) {
        self.is_closing = true;
    }

    fn call(&mut self, id: CallId) -> &mut Call {
        self.all.get_mut(&id).expect("the caller has checked that it is attached")
    }

    pub(super) fn attach(&mut self, id: CallId, terms: Terms) {
        self.max_attempts = terms.max_attempts;
        self.all.insert(id, Call { terms, ..Call::default() });
    }

    /// Returns the worker, and the messages that it has taken but not received.
    pub(super) fn detach(&mut self, id: CallId) -> (Option<WorkerId>, Vec<Position>) {
        let Call { turn, worker, .. } = self.all.remove(&id).unwrap_or_default();
        self.failing.forget(id);
        if let Some(newest) = self.all.values().next_back() {
            self.max_attempts = newest.terms.max_attempts;
        }
        match turn {
            Turn::Taken(unsent, _) => (worker, unsent),
            _ => (worker, Vec::new()),
        }
    }

    pub(super) fn on_announced(&mut self, id: CallId, worker: WorkerId) {
        self.call(id).worker = Some(worker);
    }

    /// Confirms a heartbeat once this many changes are saved.
    pub(super) fn on_heartbeat(&mut self, id: CallId, number: u64, changes: u64) {
        // A later one would wait for later changes, and on a slow store forever.
        self.call(id).heartbeat.get_or_insert((number, changes));
    }

    pub(super) fn revoke(&mut self, id: CallId, position: Position) {
        self.call(id).revoked.push(position);
    }

    pub(super) fn poll(&mut self, id: CallId, saved_changes: u64, has_marks: bool) -> Option<Next> {
        let call = self.call(id);
        // Before any job, which may have the same position.
        if !call.revoked.is_empty() {
            return Some(Next::Response(ToWorker::Revoke(std::mem::take(&mut call.revoked))));
        }
        if let Some((heartbeat, _)) = call.heartbeat.take_if(|(_, changes)| *changes <= saved_changes) {
            return Some(Next::Response(ToWorker::Saved { heartbeat, has_marks }));
        }
        let next = match &mut call.turn {
            Turn::Idle => Next::Offer,
            Turn::Taken(positions, changes) if *changes <= saved_changes => Next::Jobs(std::mem::take(positions)),
            Turn::Settling(changes) if *changes <= saved_changes => Next::Response(ToWorker::Settled),
            _ => return None,
        };
        call.turn = Turn::Idle;
        Some(next)
    }

    /// Returns false if such an offer is open already.
    pub(super) fn open_offer(&mut self, id: CallId, is_suspect: bool) -> bool {
        !std::mem::replace(&mut self.call(id).is_offered[usize::from(is_suspect)], true)
    }

    /// Returns false if the worker may not take such messages now. Otherwise [`on_taken`](Self::on_taken) must follow.
    pub(super) fn close_offer(&mut self, id: CallId, is_suspect: bool) -> bool {
        let call = self.call(id);
        matches!(call.turn, Turn::Idle) && std::mem::take(&mut call.is_offered[usize::from(is_suspect)])
    }

    /// The first message may pause a failing worker, so that it takes no second one.
    pub(super) fn on_taking(&mut self, id: CallId, now: Millis) {
        self.failing.on_taken(id, now);
    }

    /// Sends the messages once this many changes are saved.
    pub(super) fn on_taken(&mut self, id: CallId, positions: Vec<Position>, changes: u64) {
        self.call(id).turn = Turn::Taken(positions, changes);
    }

    pub(super) fn untake(&mut self, id: CallId, position: Position) {
        let Turn::Taken(positions, _) = &mut self.call(id).turn else { unreachable!("the call has taken the message") };
        positions.retain(|taken| *taken != position);
    }

    /// Sends no further message until this one has company, or its outcome is saved.
    pub(super) fn on_alone(&mut self, id: CallId, position: Position) {
        self.call(id).turn = Turn::Alone(position);
    }

    pub(super) fn on_accompanied(&mut self, id: CallId, position: Position) {
        self.end_alone(id, position, Turn::Idle);
    }

    /// `changes` includes the outcome.
    pub(super) fn on_ended(&mut self, id: CallId, position: Position, changes: u64) {
        self.end_alone(id, position, Turn::Settling(changes));
    }

    fn end_alone(&mut self, id: CallId, position: Position, next: Turn) {
        let turn = &mut self.call(id).turn;
        if matches!(*turn, Turn::Alone(alone) if alone == position) {
            *turn = next;
        }
    }

    /// Counts the outcome of a job for or against its worker.
    pub(super) fn rate(&mut self, id: CallId, entry: &mut Entry, outcome: &Outcome, now: Millis) {
        match outcome {
            Outcome::Done => self.failing.on_done(id, entry.failed_by, now),
            Outcome::Failed(_) | Outcome::FailedWith(..) => {
                entry.failed_by = Some(id);
                self.failing.on_failed(id);
            }
            Outcome::Undecodable(_) | Outcome::FailedForGood(_) | Outcome::Postponed(_) | Outcome::Dropped => {}
        }
    }

    pub(super) fn poll_timeout(&self, ready_since: Option<Millis>) -> Option<Millis> {
        self.failing.poll_timeout(ready_since)
    }

    pub(super) fn handle_timeout(&mut self, ready_since: Option<Millis>, now: Millis) {
        self.failing.handle_timeout(ready_since, now);
    }

    pub(super) fn assert_invariants(&self) {
        for call in self.all.values() {
            assert!(call.worker.is_some() || matches!(call.turn, Turn::Idle), "only a known worker takes messages");
        }
    }
}
