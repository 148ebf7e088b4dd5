//! The jobs of each worker. They outlast its call, and the host of the section.
//!
//! A worker *claims* its jobs at the start of each call, and in reports while it has none. The annex lists the workers and their long
//! runs, so that the next host waits for them too.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use distribute::NodeId;

use super::CallId;
use super::retries::Grace;
use crate::key::Key;
use crate::queue::item::MessageId;
use crate::queue::protocol::work::{Announcement, LONG_RUN, Outcome};
use crate::queue::stored::{Millis, Position, StoredHolder, WorkerId};

#[derive(Default)]
pub(super) struct Holders {
    all: BTreeMap<WorkerId, Holder>,
    /// The workers of the previous host that have not announced their jobs.
    awaited: BTreeSet<WorkerId>,
    /// Jobs whose messages have no place yet.
    claimed: BTreeMap<Position, Claimed>,
    /// Keys whose cancelled job may still run.
    busy_keys: HashSet<Key>,
    changes: u64,
}

struct Holder {
    node: NodeId,
    call: Option<CallId>,
    /// The number in its last announcement.
    last_call: u64,
    /// Number of the change of the window that adds it to the annex.
    listed_by: u64,
    grace: Grace,
    is_stopping: bool,
    jobs: BTreeMap<Position, Job>,
    /// The jobs whose next outcome has no effect.
    revoked: BTreeMap<Position, Revoked>,
}

impl Holder {
    fn new(node: NodeId, grace: Grace) -> Self {
        let (jobs, revoked) = Default::default();
        Self { node, call: None, last_call: 0, listed_by: 0, grace, is_stopping: false, jobs, revoked }
    }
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
    pub(super) worker: WorkerId,
    /// A mark has none, because it is from the same store.
    pub(super) id: Option<MessageId>,
    pub(super) outcome: Option<Outcome>,
}

/// The effect of an outcome.
pub(super) enum Ended {
    Run(Outcome),
    /// A cancelled job has ended, so its key can continue.
    Cancelled(Key),
}

impl Holders {
    /// Takes the workers of the previous host, with the marked jobs whose messages are unfinished.
    pub(super) fn inherit(&mut self, stored: &[StoredHolder], is_unfinished: impl Fn(Position) -> bool) {
        for StoredHolder { id, node, min_grace, marks, cancelled } in stored {
            let mut holder = Holder::new(node.clone(), Grace::new(*min_grace, None));
            for &(position, started) in marks.iter().filter(|(position, _)| is_unfinished(*position)) {
                holder.jobs.insert(position, Job { started, has_mark: true });
                self.claimed.insert(position, Claimed { worker: *id, id: None, outcome: None });
            }
            for (position, started, key) in cancelled.iter().cloned() {
                self.busy_keys.insert(key.clone());
                holder.revoked.insert(position, Revoked { started: Some(started), key: Some(key) });
            }
            self.all.insert(*id, holder);
            self.awaited.insert(*id);
        }
    }

    pub(super) fn stored(&self) -> Vec<StoredHolder> {
        let mut stored = Vec::new();
        for (id, holder) in &self.all {
            let node = holder.node.clone();
            let marked = holder.jobs.iter().filter(|(_, job)| job.has_mark);
            let marks = marked.map(|(position, job)| (*position, job.started)).collect();
            let revoked = holder.revoked.iter();
            let cancelled =
                revoked.filter_map(|(position, it)| Some((*position, it.started?, it.key.clone()?))).collect();
            stored.push(StoredHolder { id: *id, node, min_grace: holder.grace.min(), marks, cancelled });
        }
        stored
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    fn holder(&mut self, worker: WorkerId) -> &mut Holder {
        self.all.get_mut(&worker).expect("a worker stays while it has a call or a job")
    }

    // Workers

    pub(super) fn calls(&self) -> impl Iterator<Item = CallId> {
        self.all.values().filter_map(|holder| holder.call)
    }

    pub(super) fn call_of(&self, worker: WorkerId) -> Option<CallId> {
        self.all.get(&worker)?.call
    }

    /// Returns the number in the last announcement of a known worker.
    pub(super) fn last_announced(&self, worker: WorkerId) -> Option<u64> {
        self.all.get(&worker).map(|holder| holder.last_call)
    }

    pub(super) fn listed_by(&self, worker: WorkerId) -> u64 {
        self.all[&worker].listed_by
    }

    /// Returns the workers without a call.
    pub(super) fn absent(&self) -> impl Iterator<Item = (WorkerId, &NodeId)> {
        let absent = self.all.iter().filter(|(_, holder)| holder.call.is_none());
        absent.map(|(id, holder)| (*id, &holder.node))
    }

    pub(super) fn grace(&mut self, worker: WorkerId) -> &mut Grace {
        &mut self.holder(worker).grace
    }

    /// Takes an announcement without its claims. `changes` counts the changes of the window so far.
    pub(super) fn on_announced(&mut self, announcement: &Announcement, changes: u64, now: Millis) {
        let grace = || Grace::new(announcement.min_grace, Some(now));
        let holder = self.all.entry(announcement.worker).or_insert_with(|| {
            self.changes += 1;
            Holder { listed_by: changes + 1, ..Holder::new(announcement.node.clone(), grace()) }
        });
        holder.node = announcement.node.clone();
        holder.last_call = announcement.call;
        holder.grace = grace();
    }

    pub(super) fn on_call(&mut self, worker: WorkerId, call: CallId) {
        let earlier = self.holder(worker).call.replace(call);
        assert_eq!(earlier, None, "a worker has one call at a time");
    }

    pub(super) fn on_call_ended(&mut self, worker: WorkerId) {
        self.holder(worker).call = None;
    }

    pub(super) fn on_stopping(&mut self, worker: WorkerId) {
        self.holder(worker).is_stopping = true;
    }

    pub(super) fn awaits_workers(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns whether this was the last awaited worker.
    pub(super) fn stop_awaiting(&mut self, worker: WorkerId) -> bool {
        self.awaited.remove(&worker) && self.awaited.is_empty()
    }

    pub(super) fn forget_if_idle(&mut self, worker: WorkerId) {
        let holder = &self.all[&worker];
        let has_work = !holder.jobs.is_empty() || !holder.revoked.is_empty() || self.has_waiting_outcome(worker);
        if holder.call.is_none() && !has_work && !self.awaited.contains(&worker) {
            self.changes += 1;
            self.all.remove(&worker);
        }
    }

    // Jobs

    pub(super) fn all_jobs(&self) -> impl Iterator<Item = (WorkerId, Position)> {
        self.all.iter().flat_map(|(id, holder)| holder.jobs.keys().map(|position| (*id, *position)))
    }

    /// Returns the position and the start of each job.
    pub(super) fn jobs(&self, worker: WorkerId) -> impl Iterator<Item = (Position, Millis)> {
        self.all[&worker].jobs.iter().map(|(position, job)| (*position, job.started))
    }

    pub(super) fn has_job(&self, worker: WorkerId, position: Position) -> bool {
        self.all[&worker].jobs.contains_key(&position)
    }

    pub(super) fn running(&self) -> usize {
        self.all.values().map(|holder| holder.jobs.len()).sum()
    }

    pub(super) fn has_last_jobs(&self) -> bool {
        self.all.values().any(|holder| holder.is_stopping && !holder.jobs.is_empty())
    }

    pub(super) fn add_job(&mut self, worker: WorkerId, position: Position, started: Millis) {
        self.holder(worker).jobs.entry(position).or_insert(Job { started, has_mark: false });
    }

    /// Removes a job that has no outcome. Returns whether its message had a place.
    pub(super) fn remove_job(&mut self, worker: WorkerId, position: Position) -> bool {
        self.holder(worker).jobs.remove(&position);
        self.claimed.remove(&position).is_none()
    }

    /// Returns `None` if the outcome has no effect, or none until its message is read.
    pub(super) fn on_outcome(&mut self, worker: WorkerId, position: Position, outcome: Outcome) -> Option<Ended> {
        let holder = self.holder(worker);
        if let Some(revoked) = holder.revoked.remove(&position) {
            return self.free_key(revoked).map(Ended::Cancelled);
        }
        holder.jobs.remove(&position)?;
        let Some(claimed) = self.claimed.get_mut(&position) else { return Some(Ended::Run(outcome.shortened())) };
        claimed.outcome = Some(outcome.shortened());
        None
    }

    /// `lacks_marks` is set if the store may lack the earlier marks.
    pub(super) fn mark_long_jobs(&mut self, worker: WorkerId, lacks_marks: bool, now: Millis) {
        let mut needs_save = false;
        for job in self.holder(worker).jobs.values_mut().filter(|job| now >= job.started + LONG_RUN) {
            needs_save |= lacks_marks || !job.has_mark;
            job.has_mark = true;
        }
        self.changes += u64::from(needs_save);
    }

    pub(super) fn mark_all_jobs(&mut self) {
        for job in self.all.values_mut().flat_map(|holder| holder.jobs.values_mut()) {
            job.has_mark = true;
        }
    }

    // Claims of messages without a place

    pub(super) fn claims(&self) -> &BTreeMap<Position, Claimed> {
        &self.claimed
    }

    pub(super) fn is_claimed(&self, position: Position) -> bool {
        self.claimed.contains_key(&position)
    }

    /// Returns the worker that still runs such a message.
    pub(super) fn claimant(&self, position: Position) -> Option<WorkerId> {
        self.claimed.get(&position).filter(|claimed| claimed.outcome.is_none()).map(|claimed| claimed.worker)
    }

    /// Returns whether an outcome of a worker waits until its message is read. No save has it before that, so the worker must
    /// keep it for the next host.
    pub(super) fn has_waiting_outcome(&self, worker: WorkerId) -> bool {
        self.claimed.values().any(|claimed| claimed.worker == worker && claimed.outcome.is_some())
    }

    pub(super) fn add_claim(&mut self, worker: WorkerId, position: Position, id: MessageId) {
        self.claimed.insert(position, Claimed { worker, id: Some(id), outcome: None });
    }

    pub(super) fn take_claim(&mut self, position: Position) -> Option<Claimed> {
        self.claimed.remove(&position)
    }

    // Revoked jobs

    pub(super) fn is_busy(&self, key: &Key) -> bool {
        self.busy_keys.contains(key)
    }

    /// Takes a job from its worker. The next message of `key` waits until the worker has dropped it.
    pub(super) fn revoke(&mut self, worker: WorkerId, position: Position, key: Option<Key>) {
        let holder = self.all.get_mut(&worker).expect("the worker has announced the job");
        let revoked = holder.revoked.entry(position).or_default();
        if let Some(job) = holder.jobs.remove(&position) {
            revoked.started = Some(job.started);
        }
        if let Some(key) = key {
            self.busy_keys.insert(key.clone());
            revoked.key = Some(key);
        }
    }

    /// Returns the keys that can continue. `has_ended` gets the position and the start of each revoked job.
    pub(super) fn end_revoked(
        &mut self,
        worker: WorkerId,
        has_ended: impl Fn(Position, Option<Millis>) -> bool,
    ) -> Vec<Key> {
        let all = std::mem::take(&mut self.holder(worker).revoked).into_iter();
        let (ended, kept): (BTreeMap<_, _>, _) =
            all.partition(|(position, revoked)| has_ended(*position, revoked.started));
        self.holder(worker).revoked = kept;
        ended.into_values().filter_map(|revoked| self.free_key(revoked)).collect()
    }

    fn free_key(&mut self, revoked: Revoked) -> Option<Key> {
        let key = revoked.key?;
        self.busy_keys.remove(&key);
        self.changes += 1;
        Some(key)
    }

    pub(super) fn assert_invariants(&self) {
        for (position, claimed) in &self.claimed {
            assert!(self.all.contains_key(&claimed.worker), "the next host waits for the worker of a claim");
            assert!(
                claimed.outcome.is_some() || self.has_job(claimed.worker, *position),
                "a claim is a job of its worker"
            );
        }
        let revoked = self.all.values().flat_map(|holder| holder.revoked.values());
        let awaited_keys = Vec::from_iter(revoked.filter_map(|revoked| revoked.key.as_ref()));
        assert!(self.busy_keys.iter().all(|key| awaited_keys.contains(&key)), "the end of a job frees each busy key");
        assert!(self.awaited.iter().all(|worker| self.all.contains_key(worker)), "an awaited worker has a grace");
    }
}
