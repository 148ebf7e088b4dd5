//! The jobs of each worker. They outlast its call, and the host of the section.
//!
//! A worker *claims* its jobs at the start of each call, and in reports while it has none. A worker without contact keeps them
//! for their [`grace`]. The annex lists the workers and their long runs, so that the next host waits for them too.

mod invariants;

use std::collections::{BTreeMap, BTreeSet};

use distribute::NodeId;

use super::loading::MAX_LEN;
use super::{CallId, Departure, Place, Repetition, Window};
use crate::key::Key;
use crate::queue::item::MessageId;
use crate::queue::protocol::work::{Announcement, Claim, LONG_RUN, MAX_PARTITION, Outcome, grace};
use crate::queue::stored::{Millis, Note, Position, Runs, StoredHolder, WorkerId};

/// Time by which the grace ends later on the host than on the worker.
const MARGIN: Millis = 1000;

/// Maximum number of claims in an announcement, and of all that wait for their messages. No window has more jobs.
const MAX_CLAIMS: usize = 4 * MAX_LEN;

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

#[derive(Default)]
pub(super) struct Holder {
    /// A worker of 0.1.3 has none. Its jobs end with its call.
    node: Option<NodeId>,
    call: Option<CallId>,
    /// The number in its last announcement.
    last_call: u64,
    /// Number of the change that adds it to the annex.
    listed_by: u64,
    min_grace: Millis,
    /// Start of the grace. It is `None` until the host has a lease, because the worker could not call before.
    contact: Option<Millis>,
    /// Time at which the host was first cut off during this absence.
    partition_start: Option<Millis>,
    is_stopping: bool,
    jobs: BTreeMap<Position, Job>,
    /// The jobs whose next outcome has no effect.
    revoked: BTreeMap<Position, Revoked>,
}

#[derive(Clone, Copy)]
struct Job {
    started: Millis,
    has_mark: bool,
}

#[derive(Default)]
struct Revoked {
    started: Option<Millis>,
    /// The key that waits for its end.
    key: Option<Key>,
}

/// A job that is checked when its message gets a place.
pub(super) struct Claimed {
    worker: WorkerId,
    /// A mark has none, because it is from the same store.
    id: Option<MessageId>,
    outcome: Option<Outcome>,
}

impl Holder {
    pub(super) fn on_call(&mut self, call: CallId) {
        let earlier = self.call.replace(call);
        assert_eq!(earlier, None, "a worker has one call at a time");
    }

    pub(super) fn on_stopping(&mut self) {
        self.is_stopping = true;
    }

    pub(super) fn on_contact(&mut self, now: Millis) {
        self.contact = Some(now);
    }

    /// Returns whether the worker has announced the call with this number, or a later one.
    pub(super) fn has_announced(&self, call: u64) -> bool {
        self.last_call >= call
    }

    pub(super) fn listed_by(&self) -> u64 {
        self.listed_by
    }

    pub(super) fn add_job(&mut self, position: Position, started: Millis) {
        self.jobs.entry(position).or_insert(Job { started, has_mark: false });
    }

    fn start_of_grace(&mut self, host: HostCondition, now: Millis) -> Millis {
        let is_suspended = match host {
            HostCondition::Working => false,
            HostCondition::Unknown => return now,
            HostCondition::CutOff => now < *self.partition_start.get_or_insert(now) + MAX_PARTITION,
            HostCondition::NoLease => true,
        };
        if is_suspended {
            self.contact = None;
            return now;
        }
        *self.contact.get_or_insert(now)
    }

    fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.revoked.is_empty()
    }
}

impl Window {
    pub(super) fn resume_runs(&mut self, runs: &Runs) {
        self.repeated_runs = runs.repeated;
        self.cancelled_below.clone_from(&runs.cancelled_below);
        for StoredHolder { id, node, min_grace, marks, cancelled } in &runs.holders {
            let mut holder = Holder { node: Some(node.clone()), min_grace: *min_grace, ..Holder::default() };
            for &(position, started) in marks {
                if self.is_unloaded(position) {
                    holder.jobs.insert(position, Job { started, has_mark: true });
                    self.claimed.insert(position, Claimed { worker: *id, id: None, outcome: None });
                }
            }
            for (position, started, key) in cancelled.iter().cloned() {
                self.busy_keys.insert(key.clone());
                holder.revoked.insert(position, Revoked { started: Some(started), key: Some(key) });
            }
            self.holders.insert(*id, holder);
            self.inherited.awaited.insert(*id);
        }
    }

    /// Returns the part of the annex.
    pub(in crate::queue::section) fn runs(&self) -> Option<Runs> {
        let mut holders = Vec::new();
        for (id, holder) in &self.holders {
            let Some(node) = holder.node.clone() else { continue };
            let marked = holder.jobs.iter().filter(|(_, job)| job.has_mark);
            let marks = marked.map(|(position, job)| (*position, job.started)).collect();
            let cancelled = holder
                .revoked
                .iter()
                .filter_map(|(position, it)| Some((*position, it.started?, it.key.clone()?)))
                .collect();
            holders.push(StoredHolder { id: *id, node, min_grace: holder.min_grace, marks, cancelled });
        }
        let cancelled_below = self.cancelled_below.clone();
        let is_needed = !holders.is_empty() || !cancelled_below.is_empty() || self.repeated_runs > 0;
        is_needed.then_some(Runs { consumer: self.consumer, repeated: self.repeated_runs, holders, cancelled_below })
    }

    pub(in crate::queue) fn running(&self) -> usize {
        self.holders.values().map(|holder| holder.jobs.len()).sum()
    }

    /// Returns whether a worker that shuts down still has jobs.
    pub(in crate::queue) fn has_last_jobs(&self) -> bool {
        self.holders.values().any(|holder| holder.is_stopping && !holder.jobs.is_empty())
    }

    /// Returns whether a move could repeat jobs. A successor is a host that accepts their claims.
    pub(in crate::queue) fn delays_move(&self, may_lack_successor: bool) -> bool {
        self.holders.values().any(|holder| !holder.jobs.is_empty() && (may_lack_successor || holder.node.is_none()))
    }

    pub(in crate::queue) fn take_repetitions(&mut self) -> BTreeMap<Repetition, u64> {
        std::mem::take(&mut self.repetitions)
    }

    pub(super) fn holder(&mut self, worker: WorkerId) -> &mut Holder {
        self.holders.get_mut(&worker).expect("a worker stays while it has a call or a job")
    }

    pub(super) fn holder_of(&self, position: Position) -> Option<WorkerId> {
        match self.entries.get(&position).map(|entry| entry.place) {
            Some(Place::Running(worker)) => Some(worker),
            _ => self.claimed.get(&position).filter(|claimed| claimed.outcome.is_none()).map(|claimed| claimed.worker),
        }
    }

    /// Returns whether the end of a message waits for its save.
    fn is_finishing(&self, position: Position) -> bool {
        self.entries.get(&position).is_some_and(|entry| entry.place == Place::Finished)
            || matches!(self.claimed.get(&position), Some(Claimed { outcome: Some(Outcome::Done), .. }))
    }

    /// Returns whether an outcome of a worker waits until its message is read. No save has it before that, so the worker must
    /// keep it for the next host.
    pub(super) fn has_waiting_outcome(&self, worker: WorkerId) -> bool {
        self.claimed.values().any(|claimed| claimed.worker == worker && claimed.outcome.is_some())
    }

    pub(super) fn mark_long_jobs(&mut self, worker: WorkerId, now: Millis) {
        let lacks_marks = self.lacks_marks;
        let mut needs_save = false;
        for job in self.holder(worker).jobs.values_mut().filter(|job| now >= job.started + LONG_RUN) {
            needs_save |= lacks_marks || !job.has_mark;
            job.has_mark = true;
        }
        self.changes += u64::from(needs_save);
    }

    pub(super) fn mark_all_jobs(&mut self) {
        for job in self.holders.values_mut().flat_map(|holder| holder.jobs.values_mut()) {
            job.has_mark = true;
        }
    }

    /// Handles the report of a worker without a call. Returns the jobs that it must forget, or `None` if the report is late.
    pub(in crate::queue) fn on_report(
        &mut self,
        announcement: Announcement,
        outcomes: Vec<(Position, Outcome)>,
        now: Millis,
    ) -> Option<Vec<Position>> {
        let worker = announcement.worker;
        if self.holders.get(&worker).is_some_and(|holder| holder.last_call > announcement.call) {
            return None;
        }
        let mut refused = self.accept_claims(announcement, now);
        for (position, outcome) in outcomes {
            self.on_outcome(worker, position, outcome, now);
        }
        refused.retain(|position| !self.is_finishing(*position));
        self.mark_long_jobs(worker, now);
        self.stop_awaiting(worker, now);
        self.forget_if_idle(worker);
        Some(refused)
    }

    /// Ends the earlier call of a worker, and replaces its jobs. Returns the claims that are refused.
    pub(super) fn accept_claims(&mut self, announcement: Announcement, now: Millis) -> Vec<Position> {
        let Announcement { worker, node, call, min_grace, mut claims } = announcement;
        claims.truncate(MAX_CLAIMS);
        if let Some(earlier) = self.holders.get(&worker).and_then(|holder| holder.call) {
            self.detach(earlier, Departure::Lost, now);
        }
        self.changes += u64::from(!self.holders.contains_key(&worker));
        let holder =
            self.holders.entry(worker).or_insert_with(|| Holder { listed_by: self.changes, ..Holder::default() });
        holder.node = Some(node);
        holder.last_call = call;
        holder.min_grace = min_grace;
        holder.contact = Some(now);
        holder.partition_start = None;

        let mut granted = BTreeSet::new();
        let mut refused = BTreeSet::new();
        for claim in claims {
            let verdicts = if self.accept_claim(worker, claim, now) { &mut granted } else { &mut refused };
            verdicts.insert(claim.run.position);
        }
        self.end_jobs(worker, Repetition::Returned, |position, _| !granted.contains(&position), now);
        self.end_revocations(worker, |position, _| !refused.contains(&position), now);
        refused.difference(&granted).copied().collect()
    }

    fn accept_claim(&mut self, worker: WorkerId, Claim { run, id, age, is_dropped }: Claim, now: Millis) -> bool {
        let position = run.position;
        let place = match self.entries.get(&position) {
            Some(entry) if entry.item.id == id => entry.place,
            // This host has sent no message without an entry.
            None if position < self.inherited.end && self.is_unloaded(position) => Place::Behind,
            _ => return false,
        };
        if self.is_finishing(position) || run.attempt <= self.note(position).attempts {
            return false;
        }
        let holder = self.holder_of(position);
        if is_dropped {
            if holder != Some(worker) {
                self.take_back_crash(position, now);
            }
            return false;
        }
        if holder.is_some_and(|holder| holder != worker) || self.claimed.len() >= MAX_CLAIMS {
            return false;
        }
        match place {
            Place::Running(_) => {}
            Place::Behind => _ = self.claimed.insert(position, Claimed { worker, id: Some(id), outcome: None }),
            Place::Inherited => self.move_to(position, Place::Running(worker)),
            _ => {
                self.move_to(position, Place::Running(worker));
                self.take_back_crash(position, now);
            }
        }
        self.holder(worker).add_job(position, now.saturating_sub(age));
        true
    }

    /// The worker of a lost run has returned, so the message has not crashed it.
    fn take_back_crash(&mut self, position: Position, now: Millis) {
        let place = self.entries.get(&position).map(|entry| entry.place);
        // These places depend on the number of crashes.
        let must_move = matches!(place, Some(Place::Reserved(_) | Place::Parked(_) | Place::Taken(_)));
        if must_move {
            self.move_to(position, Place::Behind);
        }
        let note = self.note(position);
        self.set_note(position, Note { crashes: note.crashes.saturating_sub(1), ..note });
        if must_move {
            self.place(position, now);
        }
    }

    /// Returns whether a message that needs a place has a worker already.
    pub(super) fn grant_claim(&mut self, position: Position, now: Millis) -> bool {
        let id = self.claimed.get(&position).and_then(|claimed| claimed.id);
        if id.is_some_and(|id| id != self.entries[&position].item.id) {
            self.refuse_claim(position);
        }
        let Some(Claimed { worker, outcome, .. }) = self.claimed.remove(&position) else { return false };
        self.entry(position).place = Place::Running(worker);
        if let Some(outcome) = outcome {
            self.apply_outcome(position, outcome, now);
        }
        true
    }

    pub(super) fn refuse_claim(&mut self, position: Position) {
        if let Some(Claimed { worker, outcome: None, .. }) = self.claimed.remove(&position) {
            self.revoke(worker, position, None);
        }
    }

    /// Lets a worker drop a job. The next message of `key` waits for that.
    pub(super) fn revoke(&mut self, worker: WorkerId, position: Position, key: Option<Key>) {
        let holder = self.holders.get_mut(&worker).expect("the worker has announced the job");
        let revoked = holder.revoked.entry(position).or_default();
        if let Some(job) = holder.jobs.remove(&position) {
            revoked.started = Some(job.started);
        }
        if let Some(key) = key {
            self.busy_keys.insert(key.clone());
            revoked.key = Some(key);
        }
        if let Some(call) = holder.call {
            self.call(call).revoke(position);
        }
    }

    pub(super) fn on_outcome(&mut self, worker: WorkerId, position: Position, outcome: Outcome, now: Millis) {
        let holder = self.holder(worker);
        if let Some(revoked) = holder.revoked.remove(&position) {
            return self.on_revoked_ended(revoked, now);
        }
        if holder.jobs.remove(&position).is_none() {
            return;
        }
        match self.claimed.get_mut(&position) {
            Some(claimed) => claimed.outcome = Some(outcome.shortened()),
            None => self.apply_outcome(position, outcome.shortened(), now),
        }
    }

    fn on_revoked_ended(&mut self, revoked: Revoked, now: Millis) {
        if let Some(key) = revoked.key {
            self.busy_keys.remove(&key);
            self.changes += 1;
            self.continue_key(&key, now);
        }
    }

    pub(super) fn on_call_ended(&mut self, worker: WorkerId, departure: Departure, now: Millis) {
        let holder = self.holder(worker);
        holder.call = None;
        match (departure, &holder.node) {
            (Departure::Orderly, _) => self.end_all(worker, Repetition::Returned, now),
            (Departure::Suspended, None) => self.end_all(worker, Repetition::Suspended, now),
            (Departure::Lost, None) => self.end_all(worker, Repetition::Unresponsive, now),
            (Departure::Suspended, Some(_)) => holder.contact = None,
            (Departure::Lost, Some(_)) => {}
        }
        self.forget_if_idle(worker);
    }

    /// Returns whether [`check_absent`](Self::check_absent) has work.
    pub(in crate::queue) fn has_absent(&self) -> bool {
        self.holders.values().any(|holder| holder.call.is_none())
    }

    /// Takes the jobs of workers whose grace or process has ended.
    pub(in crate::queue) fn check_absent(
        &mut self,
        presence: impl Fn(&NodeId) -> Presence,
        host: HostCondition,
        now: Millis,
    ) {
        let absent = self.holders.iter().filter(|(_, holder)| holder.call.is_none());
        let absent: Vec<_> = absent.filter_map(|(id, holder)| Some((*id, presence(holder.node.as_ref()?)))).collect();
        for (worker, presence) in absent {
            let holder = self.holder(worker);
            let contact = holder.start_of_grace(host, now);
            let min_grace = holder.min_grace;
            let has_expired = |started| now >= contact + grace(min_grace, contact.saturating_sub(started)) + MARGIN;
            match presence {
                Presence::Left => self.end_all(worker, Repetition::Returned, now),
                Presence::Ended => self.end_all(worker, Repetition::Ended, now),
                Presence::Expected | Presence::Unresponsive => {
                    self.end_jobs(worker, Repetition::Unresponsive, |_, started| has_expired(started), now);
                    self.end_revocations(worker, |_, started| has_expired(started.unwrap_or(contact)), now);
                }
            }
            if presence != Presence::Expected || has_expired(contact) {
                self.stop_awaiting(worker, now);
            }
            self.forget_if_idle(worker);
        }
    }

    fn end_all(&mut self, worker: WorkerId, cause: Repetition, now: Millis) {
        self.end_jobs(worker, cause, |_, _| true, now);
        self.end_revocations(worker, |_, _| true, now);
    }

    /// `has_ended` gets the position and the start of each job.
    fn end_jobs(
        &mut self,
        worker: WorkerId,
        cause: Repetition,
        has_ended: impl Fn(Position, Millis) -> bool,
        now: Millis,
    ) {
        let jobs = self.holders[&worker].jobs.iter().filter(|(position, job)| has_ended(**position, job.started));
        for position in Vec::from_iter(jobs.map(|(position, _)| *position)) {
            self.holder(worker).jobs.remove(&position);
            self.count_repetition(position, cause, now);
            if self.claimed.remove(&position).is_none() {
                self.place(position, now);
            }
        }
    }

    fn end_revocations(&mut self, worker: WorkerId, has_ended: impl Fn(Position, Option<Millis>) -> bool, now: Millis) {
        let all = std::mem::take(&mut self.holder(worker).revoked).into_iter();
        let (ended, kept): (BTreeMap<_, _>, _) =
            all.partition(|(position, revoked)| has_ended(*position, revoked.started));
        self.holder(worker).revoked = kept;
        for revoked in ended.into_values() {
            self.on_revoked_ended(revoked, now);
        }
    }

    pub(super) fn stop_awaiting(&mut self, worker: WorkerId, now: Millis) {
        if self.inherited.awaited.remove(&worker) && self.inherited.awaited.is_empty() {
            for position in std::mem::take(&mut self.inherited.waiting) {
                self.place(position, now);
            }
        }
    }

    fn forget_if_idle(&mut self, worker: WorkerId) {
        let holder = &self.holders[&worker];
        let is_idle = holder.call.is_none() && holder.is_idle() && !self.has_waiting_outcome(worker);
        if is_idle && !self.inherited.awaited.contains(&worker) {
            self.changes += u64::from(holder.node.is_some());
            self.holders.remove(&worker);
        }
    }
}
