//! The entities that a host has in memory, by shard and key. An idle one has no task, queue or timer.
//!
//! States are returned to the caller to be dropped, because their drop may take long or panic.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::task::Waker;
use std::time::Duration;

use distribute::__companion::Loss;
use distribute::{CallContext, NodeId};
use hashbrown::HashTable;
use slab::Slab;
use tokio::sync::{oneshot, watch};
use tracing::Span;

use super::kind::{State, Value};
use crate::BoxFuture;
use crate::context::EntityContext;
use crate::key::{Key, SHARDS};
use crate::phase::Phase;
use crate::protocol::{self, Rejection};
use crate::store::{Digest, TimedState};

pub(super) type Run = Box<dyn for<'a> FnOnce(&'a mut State, &'a EntityContext) -> BoxFuture<'a, Value> + Send>;

pub(super) type Reply = oneshot::Sender<Result<Value, Rejection>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    /// Always writes the index of timers. An entity has at most two such jobs, which need no room in the queue.
    Timer,
    /// A later read of a watch. Its activation saves nothing.
    Refresh,
}

impl Access {
    pub(super) fn of_request(key: Key, is_mutable: bool) -> (Key, Self) {
        match protocol::refreshed(&key) {
            _ if is_mutable => (key, Self::Write),
            Some(key) => (key, Self::Refresh),
            None => (key, Self::Read),
        }
    }

    pub(super) fn is_mutable(self) -> bool {
        matches!(self, Self::Write | Self::Timer)
    }
}

/// A call that waits for its entity.
pub(super) struct Job {
    pub(super) run: Run,
    pub(super) access: Access,
    pub(super) call: Option<CallContext>,
    /// Span of the call or timer, with its method and key.
    pub(super) span: Span,
    /// Is closed when the call is cancelled or expires.
    pub(super) reply: Reply,
}

/// Calls that a closing shard accepts. Times are from the lease clock.
pub(super) struct Admissions {
    pub(super) calls: Vec<(Key, NodeId)>,
    /// Last time for the calls of methods that delay no move. Their number has no other limit.
    pub(super) open_until: Duration,
    /// Time at which running methods are dropped.
    pub(super) deadline: Duration,
}

impl Admissions {
    /// Uses the admission of a call, if it has one.
    pub(super) fn take(&mut self, key: &Key, job: &Job) -> bool {
        let Some(call) = &job.call else { return false };
        let at = self.calls.iter().position(|(admitted, caller)| admitted == key && caller == call.caller());
        at.map(|at| self.calls.swap_remove(at)).is_some()
    }
}

/// The right to work on a busy entity. A shard is idle once it has none of these.
pub(super) struct Activation {
    pub(super) key: Key,
    pub(super) epoch: u64,
    /// Position of the entry. It is valid if the shard is not stopped after the lock of the entries was taken.
    entry: u32,
    pub(super) phase: watch::Receiver<Phase>,
}

impl Activation {
    pub(super) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Waits for a phase or a later one.
    pub(super) async fn reached(&self, phase: Phase) {
        let _ = self.phase.clone().wait_for(|present| *present >= phase).await;
    }
}

/// An entity in memory.
pub(super) struct Loaded {
    pub(super) state: State,
    /// Identifies the bytes of its last load or save. It is `None` if the store has no state.
    pub(super) stored: Option<Digest>,
    /// Present if this host must not save it.
    pub(super) partial: Option<Box<Partial>>,
}

/// A stored state with a field that this build does not know.
pub(super) struct Partial {
    pub(super) loss: Loss,
    pub(super) stored: TimedState,
}

/// An entity that has become busy, and needs a runner.
pub(super) struct Start {
    pub(super) activation: Activation,
    /// `None` if it must be loaded.
    pub(super) state: Option<Loaded>,
    /// Delay after the last failed activation, or zero.
    pub(super) backoff: Duration,
    /// The entity that has made room for this one.
    pub(super) passivated: Option<Slot>,
}

/// A failed activation, with which calls are rejected for a time.
pub(super) struct Failure {
    pub(super) rejection: Rejection,
    pub(super) backoff: Duration,
    pub(super) retry_at: Duration,
}

/// Condition of an entity after the work on it.
pub(super) enum Rest {
    Idle(Loaded),
    /// The next call loads the state again.
    Unloaded,
    Failed(Box<Failure>),
}

impl Rest {
    pub(super) fn into_state(self) -> Option<Loaded> {
        if let Self::Idle(state) = self { Some(state) } else { None }
    }
}

pub(super) enum Slot {
    Idle(Loaded),
    Failed(Box<Failure>),
    /// The waker is that of a runner which waits for calls until its deferred save.
    Busy(VecDeque<Job>, Option<Waker>),
}

const BUSY: Slot = Slot::Busy(VecDeque::new(), None);

/// Position of no entry.
const NONE: u32 = u32::MAX;

struct Entry {
    key: Key,
    shard: u16,
    slot: Slot,
    /// Unless it is busy: its neighbours in the list by idle time, and the start of that time in milliseconds.
    older: u32,
    newer: u32,
    idle_since: u64,
}

struct Shard {
    epoch: u64,
    phase: watch::Sender<Phase>,
    /// Positions of its entries, by the hashes of their keys. Is `None` once the shard is stopped.
    entries: Option<HashTable<u32>>,
    /// Present while the shard is closing.
    admissions: Option<Box<Admissions>>,
}

pub(super) struct Activations {
    shards: Vec<Option<Shard>>,
    entries: Slab<Entry>,
    hasher: RandomState,
    oldest: u32,
    newest: u32,
    max_active: usize,
    max_queue_len: usize,
}

impl Activations {
    pub(super) fn new(max_active: usize, max_queue_len: usize) -> Self {
        let shards = (0..SHARDS).map(|_| None).collect();
        let entries = Slab::new();
        let hasher = RandomState::new();
        Self { shards, entries, hasher, oldest: NONE, newest: NONE, max_active, max_queue_len }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn open_shards(&self) -> impl Iterator<Item = u16> {
        (0..SHARDS).filter(|shard| self.is_open(*shard))
    }

    pub(super) fn is_open(&self, shard: u16) -> bool {
        self.shards[usize::from(shard)].as_ref().is_some_and(|it| it.entries.is_some() && it.admissions.is_none())
    }

    pub(super) fn open(&mut self, shard: u16, epoch: u64, phase: watch::Sender<Phase>) {
        let opened = Shard { epoch, phase, entries: Some(HashTable::new()), admissions: None };
        self.shards[usize::from(shard)] = Some(opened);
    }

    /// Lets an open shard accept only admitted calls. Returns its queued calls.
    pub(super) fn close(&mut self, shard: u16, admissions: Admissions) -> Option<Vec<Job>> {
        let closed = self.shards[usize::from(shard)].as_mut()?;
        let mut jobs = Vec::new();
        for entry in closed.entries.as_ref()? {
            if let Slot::Busy(queue, _) = &mut self.entries[*entry as usize].slot {
                jobs.extend(queue.drain(..));
            }
        }
        closed.admissions = Some(Box::new(admissions));
        Some(jobs)
    }

    pub(super) fn admissions(&mut self, shard: u16) -> Option<&mut Admissions> {
        self.shards[usize::from(shard)].as_mut()?.admissions.as_deref_mut()
    }

    /// Returns the entities of a shard that has reached one of the last two phases.
    pub(super) fn stop(&mut self, shard: u16) -> Vec<Slot> {
        let Some(stopped) = &mut self.shards[usize::from(shard)] else { return Vec::new() };
        assert!(*stopped.phase.borrow() >= Phase::Stopped, "activations must not use the removed entries");
        stopped.admissions = None;
        stopped.entries.take().into_iter().flatten().map(|entry| self.remove(entry)).collect()
    }

    /// Makes an idle entity busy, and returns its state.
    pub(super) fn take_idle(&mut self, shard: u16, key: &Key) -> Option<(Activation, Loaded)> {
        let entry = self.find(shard, key)?;
        if !self.is_open(shard) || !matches!(self.entry(entry).slot, Slot::Idle(_)) {
            return None;
        }
        let (activation, Slot::Idle(state)) = self.occupy(entry) else { unreachable!("it is idle") };
        Some((activation, state))
    }

    /// Adds a call to the queue of an entity. Returns the entity if it was not busy.
    pub(super) fn enqueue(
        &mut self,
        shard: u16,
        key: Key,
        job: Job,
        now: Duration,
    ) -> Result<Option<Start>, (Rejection, Job)> {
        if !self.is_open(shard) && !self.admissions(shard).is_some_and(|admissions| admissions.take(&key, &job)) {
            return Err((Rejection::Moved, job));
        }
        let known = self.find(shard, &key);
        let (entry, passivated) = match known {
            Some(entry) => (entry, None),
            None if self.entries.len() < self.max_active => (self.insert(shard, key), None),
            None if self.oldest == NONE => return Err((Rejection::NoRoom, job)),
            None => {
                let passivated = self.passivate(self.oldest);
                (self.insert(shard, key), Some(passivated))
            }
        };
        let max_queue_len = self.max_queue_len;
        match &mut self.entry(entry).slot {
            Slot::Busy(queue, waker) if known.is_some() => {
                if queue.len() >= max_queue_len || queue.front().is_some_and(|first| first.reply.is_closed()) {
                    queue.retain(|job| !job.reply.is_closed());
                }
                if queue.len() >= max_queue_len && job.access != Access::Timer {
                    return Err((Rejection::Overloaded, job));
                }
                queue.push_back(job);
                if let Some(waker) = waker.take() {
                    waker.wake();
                }
                return Ok(None);
            }
            Slot::Failed(failure) if now < failure.retry_at => return Err((failure.rejection.clone(), job)),
            _ => {}
        }
        let (activation, slot) = self.occupy(entry);
        self.entry(entry).slot = Slot::Busy(VecDeque::from([job]), None);
        let (state, backoff) = match slot {
            Slot::Idle(state) => (Some(state), Duration::ZERO),
            Slot::Failed(failure) => (None, failure.backoff),
            Slot::Busy(..) => (None, Duration::ZERO),
        };
        Ok(Some(Start { activation, state, backoff, passivated }))
    }

    /// Returns the queue of a busy entity and the waker of its runner, unless its shard is stopped.
    pub(super) fn queue(&mut self, activation: &Activation) -> Option<(&mut VecDeque<Job>, &mut Option<Waker>)> {
        match &mut (activation.phase() < Phase::Stopped).then(|| self.entry(activation.entry))?.slot {
            Slot::Busy(queue, waker) => Some((queue, waker)),
            _ => unreachable!("an entity with an activation is busy"),
        }
    }

    /// Ends the work on an entity, and takes the content of `rest`. Returns true instead if calls are waiting.
    pub(super) fn park(&mut self, activation: &Activation, rest: &mut Rest, now: Duration) -> bool {
        let Some((queue, _)) = self.queue(activation) else { return false };
        if let Rest::Failed(failure) = rest {
            reject(queue.drain(..), &failure.rejection);
        }
        if queue.iter().any(|job| !job.reply.is_closed()) {
            return true;
        }
        let entry = activation.entry;
        self.entry(entry).slot = match std::mem::replace(rest, Rest::Unloaded) {
            Rest::Idle(state) => Slot::Idle(state),
            Rest::Failed(failure) => Slot::Failed(failure),
            Rest::Unloaded => {
                self.passivate(entry);
                return false;
            }
        };
        let older = self.newest;
        let parked = self.entry(entry);
        parked.older = older;
        parked.newer = NONE;
        parked.idle_since = now.as_millis() as u64;
        *(if older == NONE { &mut self.oldest } else { &mut self.entry(older).newer }) = entry;
        self.newest = entry;
        false
    }

    /// Removes the entity that has been idle longest, if it has been so since a time.
    pub(super) fn passivate_idle(&mut self, since: Duration) -> Option<Slot> {
        let oldest = self.entries.get(self.oldest as usize)?;
        (u128::from(oldest.idle_since) <= since.as_millis()).then(|| self.passivate(self.oldest))
    }

    fn table(&self, shard: u16) -> Option<&HashTable<u32>> {
        self.shards[usize::from(shard)].as_ref()?.entries.as_ref()
    }

    fn find(&self, shard: u16, key: &Key) -> Option<u32> {
        self.table(shard)?.find(self.hasher.hash_one(key), |entry| self.entries[*entry as usize].key == *key).copied()
    }

    fn entry(&mut self, entry: u32) -> &mut Entry {
        &mut self.entries[entry as usize]
    }

    /// Adds a busy entry.
    fn insert(&mut self, shard: u16, key: Key) -> u32 {
        let entry = Entry { key, shard, slot: BUSY, older: NONE, newer: NONE, idle_since: 0 };
        let entry = self.entries.insert(entry) as u32;
        let hash = |entry: &u32| self.hasher.hash_one(&self.entries[*entry as usize].key);
        open_table(&mut self.shards, shard).insert_unique(hash(&entry), entry, hash);
        entry
    }

    /// Makes an entry busy, and returns its former content.
    fn occupy(&mut self, entry: u32) -> (Activation, Slot) {
        let slot = self.unlink(entry);
        let Entry { key, shard, .. } = &self.entries[entry as usize];
        let shard = self.shards[usize::from(*shard)].as_ref().expect("the shard of an entry is open");
        (Activation { key: key.clone(), epoch: shard.epoch, entry, phase: shard.phase.subscribe() }, slot)
    }

    /// Takes the content of an entry, and removes it from the list by idle time.
    fn unlink(&mut self, entry: u32) -> Slot {
        let &mut Entry { ref mut slot, older, newer, .. } = self.entry(entry);
        let slot = std::mem::replace(slot, BUSY);
        if !matches!(slot, Slot::Busy(..)) {
            *(if older == NONE { &mut self.oldest } else { &mut self.entry(older).newer }) = newer;
            *(if newer == NONE { &mut self.newest } else { &mut self.entry(newer).older }) = older;
        }
        slot
    }

    fn remove(&mut self, entry: u32) -> Slot {
        let slot = self.unlink(entry);
        self.entries.remove(entry as usize);
        slot
    }

    fn passivate(&mut self, entry: u32) -> Slot {
        let Entry { key, shard, .. } = &self.entries[entry as usize];
        let listed = open_table(&mut self.shards, *shard).find_entry(self.hasher.hash_one(key), |it| *it == entry);
        listed.expect("each entry is in the table of its shard").remove();
        self.remove(entry)
    }
}

fn open_table(shards: &mut [Option<Shard>], shard: u16) -> &mut HashTable<u32> {
    let table = shards[usize::from(shard)].as_mut().and_then(|shard| shard.entries.as_mut());
    table.expect("the shard of an entry is open")
}

/// Rejects calls that have not started.
pub(super) fn reject(jobs: impl IntoIterator<Item = Job>, rejection: &Rejection) {
    for job in jobs {
        let _ = job.reply.send(Err(rejection.clone()));
    }
}
