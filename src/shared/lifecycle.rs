//! Phases of a node from its start to the end of its task, and the work for which each phase waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::{Shared, current};
use crate::id::NodeId;
use crate::util::clock::now;

/// Phase of a node. Each phase can use the parts that stop in later ones. A node may skip phases. It returns to one only if
/// a shutdown follows a drain: see `Lifecycle::reopen`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Running,
    /// Hooks run, and workers finish their jobs. The node works as usual.
    Prepare,
    /// Names and groups are withdrawn, and new calls are rejected. Handlers finish, and gates stop.
    Finish,
    StopActors,
    /// Outboxes forward their messages, and hosts of entities leave.
    HandOver,
    /// Publishers, hosts of queues and served stores end.
    Flush,
    /// The node serves no method.
    Drained,
    /// The connections are about to be closed, and stores complete their files.
    Closing,
    /// The node task has ended.
    Stopped,
}

/// Addresses of the lifecycles of the nodes in this process that have begun to stop, and still have their sockets.
static STOPPING: LazyLock<watch::Sender<BTreeSet<usize>>> = LazyLock::new(watch::Sender::default);

pub(crate) fn stopping_nodes() -> watch::Receiver<BTreeSet<usize>> {
    STOPPING.subscribe()
}

/// How far the shutdown of a node has come.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    /// The present phase with its deadline.
    phase: watch::Sender<(Phase, Instant)>,
    /// A copy of the phase, which each call reads.
    number: AtomicU8,
    /// Subjects of the unfinished duties.
    duties: watch::Sender<BTreeMap<DutyId, String>>,
    next_duty: AtomicU64,
    shutdown: OnceLock<Shutdown>,
    /// Whether a shutdown has begun, or waits for a drain.
    pub(crate) is_shutdown_requested: AtomicBool,
    /// Each drain has a receiver while it hands over.
    pub(crate) hand_overs: watch::Sender<()>,
    /// Each running drain has a receiver. The value belongs to the drain with the latest deadline.
    drains: watch::Sender<DrainTime>,
    /// Number of the handlers and actors for which the shutdown has not waited.
    pub(crate) cut_handlers: AtomicUsize,
    /// Number of the [`Job`]s that run, or that the stop of the node has cut.
    pub(crate) unfinished_jobs: AtomicUsize,
    is_reopened: AtomicBool,
    failure: OnceLock<Failure>,
}

/// The reason why a node stops without a request of its program.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    Superseded(NodeId),
    Aborted,
}

/// The one shutdown of a node.
#[derive(Debug)]
pub(crate) struct Shutdown {
    /// That of the first call.
    pub(crate) deadline: Instant,
    /// Each waiting call has a receiver.
    pub(crate) callers: watch::Sender<()>,
    /// Has a receiver until the task has ended.
    pub(crate) task: watch::Sender<()>,
}

type DutyId = (Phase, u64);

#[derive(Clone, Copy, Debug)]
pub(crate) struct DrainTime {
    pub(crate) start: Instant,
    pub(crate) deadline: Instant,
}

impl DrainTime {
    pub(crate) fn from_now(timeout: Duration) -> Self {
        let start = now();
        Self { start, deadline: start + timeout }
    }
}

impl Default for Lifecycle {
    fn default() -> Self {
        Self {
            phase: watch::Sender::new((Phase::Running, now())),
            number: AtomicU8::new(Phase::Running as u8),
            duties: watch::Sender::default(),
            next_duty: AtomicU64::new(0),
            shutdown: OnceLock::new(),
            is_shutdown_requested: AtomicBool::new(false),
            hand_overs: watch::Sender::default(),
            drains: watch::Sender::new(DrainTime::from_now(Duration::ZERO)),
            cut_handlers: AtomicUsize::new(0),
            unfinished_jobs: AtomicUsize::new(0),
            is_reopened: AtomicBool::new(false),
            failure: OnceLock::new(),
        }
    }
}

impl Lifecycle {
    /// Only the first call gets the receiver for [`Shutdown::task`].
    pub(crate) fn begin_shutdown(&self, deadline: Instant) -> (&Shutdown, Option<watch::Receiver<()>>) {
        self.list_as_stopping();
        let (task, running) = watch::channel(());
        let is_first = self.shutdown.set(Shutdown { deadline, callers: watch::Sender::default(), task }).is_ok();
        (self.shutdown().expect("a call has set it"), is_first.then_some(running))
    }

    pub(crate) fn list_as_stopping(&self) {
        STOPPING.send_if_modified(|nodes| !self.has_reached(Phase::Stopped) && nodes.insert(self.address()));
    }

    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    pub(crate) fn shutdown(&self) -> Option<&Shutdown> {
        self.shutdown.get()
    }

    /// Returns whether a shutdown has begun, and not only a drain.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown().is_some()
    }

    /// The drain counts as running until the receiver is dropped.
    pub(crate) fn begin_drain(&self, time: DrainTime) -> watch::Receiver<DrainTime> {
        let running = self.drains.subscribe();
        self.drains.send_modify(|longest| {
            if self.drains.receiver_count() == 1 || time.deadline > longest.deadline {
                *longest = time;
            }
        });
        running
    }

    /// Returns the time of the running drain with the latest deadline.
    pub(crate) fn running_drain(&self) -> Option<DrainTime> {
        (!self.drains.is_closed()).then(|| *self.drains.borrow())
    }

    pub(crate) async fn drains_ended(&self) {
        self.drains.closed().await;
    }

    /// Keeps the first reason.
    pub(crate) fn fail(&self, failure: Failure) {
        let _ = self.failure.set(failure);
    }

    pub(crate) fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// Begins a phase, unless it has begun.
    pub(crate) fn enter(&self, phase: Phase, deadline: Instant) {
        self.change(phase, deadline, &|present| present < phase);
        if phase == Phase::Stopped {
            STOPPING.send_if_modified(|nodes| nodes.remove(&self.address()));
        }
    }

    /// Returns a drained node to the phase that the drain has skipped, so that the hooks of its actors can use it. Other nodes
    /// still see it as drained.
    pub(crate) fn reopen(&self, deadline: Instant) {
        if self.has_reached(Phase::Drained) {
            self.is_reopened.store(true, Ordering::SeqCst);
            self.change(Phase::StopActors, deadline, &|present| present == Phase::Drained);
        }
    }

    pub(crate) fn is_reopened(&self) -> bool {
        self.is_reopened.load(Ordering::SeqCst)
    }

    fn change(&self, phase: Phase, deadline: Instant, may_follow: &dyn Fn(Phase) -> bool) {
        self.phase.send_if_modified(|present| {
            let changes = may_follow(present.0);
            if changes {
                self.number.store(phase as u8, Ordering::SeqCst);
                *present = (phase, deadline);
            }
            changes
        });
    }

    pub(crate) fn has_reached(&self, phase: Phase) -> bool {
        // Sequentially consistent with the handler counts, see `methods::Responder`.
        self.number.load(Ordering::SeqCst) >= phase as u8
    }

    /// Waits for this phase or a later one, and returns its deadline.
    pub(crate) async fn reached(&self, least: Phase) -> Instant {
        let mut phase = self.phase.subscribe();
        phase.wait_for(|(phase, _)| *phase >= least).await.expect("the lifecycle has the sender").1
    }

    pub(crate) async fn duties_ended(&self, phase: Phase) {
        let mut duties = self.duties.subscribe();
        let _ = duties.wait_for(|duties| duties.range((phase, 0)..=(phase, u64::MAX)).next().is_none()).await;
    }

    /// Removes the duties of a phase, so that no further drain waits for them. Returns their subjects.
    pub(crate) fn abandon_duties(&self, phase: Phase) -> Vec<String> {
        let mut subjects = Vec::new();
        self.duties.send_modify(|duties| {
            subjects.extend(duties.range((phase, 0)..=(phase, u64::MAX)).map(|(_, subject)| subject.clone()));
            duties.retain(|id, _| id.0 != phase);
        });
        subjects
    }
}

/// Work that belongs to one phase of the shutdown. The phase lasts until its duties are dropped, or until its deadline.
#[doc(hidden)]
#[derive(Debug)]
pub struct Duty {
    lifecycle: Arc<Lifecycle>,
    id: DutyId,
}

impl Duty {
    /// Waits for the phase of the duty, and returns its deadline.
    pub async fn due(&self) -> tokio::time::Instant {
        self.lifecycle.reached(self.id.0).await.into()
    }

    /// Waits until the node is in this phase or in a later one.
    pub async fn reached(&self, phase: Phase) {
        self.lifecycle.reached(phase).await;
    }

    /// Counts a part of this duty for the result of a drain.
    pub fn start_job(&self) -> Job {
        self.lifecycle.unfinished_jobs.fetch_add(1, Ordering::Relaxed);
        Job { lifecycle: self.lifecycle.clone(), is_finished: false }
    }
}

/// Work that stays in the result of a drain if a stopping node drops it before its end.
#[doc(hidden)]
#[derive(Debug)]
pub struct Job {
    lifecycle: Arc<Lifecycle>,
    is_finished: bool,
}

impl Job {
    /// Marks the end of the work.
    pub fn finish(mut self) {
        self.is_finished = true;
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if self.is_finished || !self.lifecycle.has_reached(Phase::Prepare) {
            self.lifecycle.unfinished_jobs.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Duty {
    fn drop(&mut self) {
        self.lifecycle.duties.send_modify(|duties| _ = duties.remove(&self.id));
    }
}

impl Shared {
    /// Adds a duty, unless its phase has begun. The log names the subject if the duty exceeds the deadline.
    pub(crate) fn add_duty(&self, phase: Phase, subject: String) -> Option<Duty> {
        let lifecycle = self.lifecycle.clone();
        let id = (phase, lifecycle.next_duty.fetch_add(1, Ordering::Relaxed));
        // Listed before the check, so that a phase which begins now cannot miss it.
        lifecycle.duties.send_modify(|duties| _ = duties.insert(id, subject));
        let duty = Duty { lifecycle, id };
        (!self.lifecycle.has_reached(phase)).then_some(duty)
    }

    /// Returns whether new work is rejected.
    pub(crate) fn is_stopping(&self) -> bool {
        self.lifecycle.has_reached(Phase::Finish)
    }

    /// Returns whether the time for accepted work has ended.
    pub(crate) fn is_drained(&self) -> bool {
        self.lifecycle.has_reached(Phase::Drained)
    }

    /// Returns whether the caller is a handler or an actor that finishes its work on a stopping node. It still reaches the
    /// methods of that node, also through their withdrawn names and groups.
    pub(crate) fn is_finishing_work(&self) -> bool {
        self.is_stopping() && !self.is_drained() && (current::call().is_some() || current::actor().is_some())
    }

    /// Returns whether the connections are about to be closed, or already are.
    pub(crate) fn is_closing(&self) -> bool {
        self.lifecycle.has_reached(Phase::Closing)
    }

    /// Returns whether the node task has ended.
    pub(crate) fn has_stopped(&self) -> bool {
        self.lifecycle.has_reached(Phase::Stopped)
    }

    /// Waits until the connections are about to be closed.
    pub(crate) async fn closing(&self) {
        self.lifecycle.reached(Phase::Closing).await;
    }

    /// Waits until the node task has ended.
    pub(crate) async fn stopped(&self) {
        self.lifecycle.reached(Phase::Stopped).await;
    }
}
