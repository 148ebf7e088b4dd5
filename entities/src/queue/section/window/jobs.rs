//! A job is claimed, ends, or is taken from its worker.

use std::collections::{BTreeMap, BTreeSet};

use distribute::NodeId;

use super::Window;
use super::backlog::MAX_LEN;
use super::holders::{Claimed, Ended};
use super::places::Place;
use super::requests::Departure;
use super::retries::{HostCondition, Presence, Repetition};
use crate::key::Key;
use crate::queue::TARGET;
use crate::queue::protocol::work::{Announcement, Claim, Outcome};
use crate::queue::stored::{Millis, Position, WorkerId};

/// Maximum number of claims in an announcement, and of all that wait for their messages. No window has more jobs.
const MAX_CLAIMS: usize = 4 * MAX_LEN;

impl Window {
    pub(in crate::queue) fn running(&self) -> usize {
        self.holders.running()
    }

    /// Returns whether a worker that shuts down still has jobs.
    pub(in crate::queue) fn has_last_jobs(&self) -> bool {
        self.holders.has_last_jobs()
    }

    pub(in crate::queue) fn take_repetitions(&mut self) -> BTreeMap<Repetition, u64> {
        self.retries.take_repetitions()
    }

    /// Returns whether the end of a message waits for its save.
    fn is_finishing(&self, position: Position) -> bool {
        matches!(self.places.of(position), Place::Acknowledged | Place::Dying)
            || matches!(self.holders.claims().get(&position), Some(Claimed { outcome: Some(Outcome::Done), .. }))
    }

    /// Handles the report of a worker without a call. Returns the jobs that it must forget, or `None` if the report is late.
    pub(in crate::queue) fn on_report(
        &mut self,
        announcement: Announcement,
        outcomes: Vec<(Position, Outcome)>,
        now: Millis,
    ) -> Option<Vec<Position>> {
        let worker = announcement.worker;
        if self.holders.last_announced(worker).is_some_and(|last| last > announcement.call) {
            return None;
        }
        let mut refused = self.accept_claims(announcement, now);
        for (position, outcome) in outcomes {
            self.on_outcome(worker, position, outcome, now);
        }
        refused.retain(|position| !self.is_finishing(*position));
        self.holders.mark_long_jobs(worker, self.lacks_marks, now);
        self.stop_awaiting(worker, now);
        self.holders.forget_if_idle(worker);
        Some(refused)
    }

    /// Ends the earlier call of a worker, and replaces its jobs. Returns the claims that are refused.
    pub(super) fn accept_claims(&mut self, announcement: Announcement, now: Millis) -> Vec<Position> {
        let worker = announcement.worker;
        if let Some(earlier) = self.holders.call_of(worker) {
            self.detach(earlier, Departure::Lost, now);
        }
        self.holders.on_announced(&announcement, self.changes(), now);

        let mut granted = BTreeSet::new();
        let mut refused = BTreeSet::new();
        for claim in announcement.claims.into_iter().take(MAX_CLAIMS) {
            let verdicts = if self.accept_claim(worker, claim, now) { &mut granted } else { &mut refused };
            verdicts.insert(claim.run.position);
        }
        let positions = self.holders.jobs(worker).map(|(position, _)| position);
        for position in Vec::from_iter(positions.filter(|position| !granted.contains(position))) {
            self.end_job(worker, position, Repetition::Returned, now);
        }
        for key in self.holders.end_revoked(worker, |position, _| !refused.contains(&position)) {
            self.continue_key(&key, now);
        }
        refused.difference(&granted).copied().collect()
    }

    fn accept_claim(&mut self, worker: WorkerId, Claim { run, id, age, is_dropped }: Claim, now: Millis) -> bool {
        let position = run.position;
        let place = match self.backlog.get(position) {
            Some(entry) if entry.item.id == id => self.places.of(position),
            // This host has sent no message without an entry.
            None if self.retries.is_inherited(position) && self.backlog.is_unloaded(position) => Place::Behind,
            _ => return false,
        };
        if self.is_finishing(position) || run.attempt <= self.retries.note(position).attempts {
            return false;
        }
        let holder = self.holder_of(position);
        if is_dropped {
            if holder != Some(worker) {
                self.on_dropped_claim(position, now);
            }
            return false;
        }
        if holder.is_some_and(|holder| holder != worker) || self.holders.claims().len() >= MAX_CLAIMS {
            return false;
        }
        match place {
            Place::Running(_) => {}
            Place::Behind => self.holders.add_claim(worker, position, id),
            Place::Inherited => self.withdraw(position, Place::Running(worker)),
            // The run was given up, but no other worker has started the message.
            _ => {
                self.withdraw(position, Place::Running(worker));
                self.retries.take_back_crash(position);
            }
        }
        self.holders.add_job(worker, position, now.saturating_sub(age));
        true
    }

    /// The worker of a lost run has returned without the job.
    fn on_dropped_claim(&mut self, position: Position, now: Millis) {
        // These places depend on the number of crashes.
        let must_move = matches!(self.places.of(position), Place::Reserved(_) | Place::Parked(_) | Place::Taken(_));
        if must_move {
            self.withdraw(position, Place::Behind);
        }
        self.retries.take_back_crash(position);
        if must_move {
            self.place(position, now);
        }
    }

    /// Returns whether a message that needs a place has a worker already.
    pub(super) fn grant_claim(&mut self, position: Position, now: Millis) -> bool {
        let id = self.holders.claims().get(&position).and_then(|claimed| claimed.id);
        if id.is_some_and(|id| id != self.backlog.entry(position).item.id) {
            self.refuse_claim(position);
        }
        let Some(Claimed { worker, outcome, .. }) = self.holders.take_claim(position) else { return false };
        self.set_place(position, Place::Running(worker));
        if let Some(outcome) = outcome {
            self.end_run(position, &outcome, now);
        }
        true
    }

    pub(super) fn refuse_claim(&mut self, position: Position) {
        if let Some(Claimed { worker, outcome: None, .. }) = self.holders.take_claim(position) {
            self.revoke(worker, position, None);
        }
    }

    /// Lets a worker drop a job. The next message of `key` waits for that.
    pub(super) fn revoke(&mut self, worker: WorkerId, position: Position, key: Option<Key>) {
        tracing::debug!(target: TARGET, window = self.name, position, ?worker, "job is revoked");
        self.holders.revoke(worker, position, key);
        if let Some(call) = self.holders.call_of(worker) {
            self.calls.revoke(call, position);
        }
    }

    pub(super) fn on_outcome(&mut self, worker: WorkerId, position: Position, outcome: Outcome, now: Millis) {
        match self.holders.on_outcome(worker, position, outcome) {
            Some(Ended::Run(outcome)) => self.end_run(position, &outcome, now),
            Some(Ended::Cancelled(key)) => self.continue_key(&key, now),
            None => {}
        }
    }

    fn end_run(&mut self, position: Position, outcome: &Outcome, now: Millis) {
        match self.retries.on_outcome(position, outcome, &mut self.backlog, now) {
            Some(last) => _ = self.set_place(position, last),
            None => self.place(position, now),
        }
    }

    /// Returns whether [`check_absent`](Self::check_absent) has work.
    pub(in crate::queue) fn has_absent(&self) -> bool {
        self.holders.absent().next().is_some()
    }

    /// Takes the jobs of workers whose grace or process has ended.
    pub(in crate::queue) fn check_absent(
        &mut self,
        presence: impl Fn(&NodeId) -> Presence,
        host: HostCondition,
        now: Millis,
    ) {
        let absent = Vec::from_iter(self.holders.absent().map(|(worker, node)| (worker, presence(node))));
        for (worker, presence) in absent {
            let absence = self.holders.grace(worker).check(presence, host, now);
            self.end_jobs(worker, absence.cause(), |started| absence.has_lost(started), now);
            if !absence.is_awaited() {
                self.stop_awaiting(worker, now);
            }
            self.holders.forget_if_idle(worker);
        }
    }

    /// Also ends revoked jobs. `has_ended` gets the start of each job, if that is known.
    pub(super) fn end_jobs(
        &mut self,
        worker: WorkerId,
        cause: Repetition,
        has_ended: impl Fn(Option<Millis>) -> bool,
        now: Millis,
    ) {
        let ended = self.holders.jobs(worker).filter(|(_, started)| has_ended(Some(*started)));
        for (position, _) in Vec::from_iter(ended) {
            self.end_job(worker, position, cause, now);
        }
        for key in self.holders.end_revoked(worker, |_, started| has_ended(started)) {
            self.continue_key(&key, now);
        }
    }

    fn end_job(&mut self, worker: WorkerId, position: Position, cause: Repetition, now: Millis) {
        tracing::debug!(target: TARGET, window = self.name, position, ?worker, cause = cause.to_string(), "job ends without a result");
        self.retries.on_lost(position, self.backlog.get_mut(position), cause, now);
        if self.holders.remove_job(worker, position) {
            self.place(position, now);
        }
    }

    pub(super) fn stop_awaiting(&mut self, worker: WorkerId, now: Millis) {
        if self.holders.stop_awaiting(worker) {
            for position in self.places.inherited() {
                self.place(position, now);
            }
        }
    }
}
