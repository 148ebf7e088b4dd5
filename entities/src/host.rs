//! A node as the host of one kind of entity.
//!
//! | task | file | work |
//! |---|---|---|
//! | handler of a call | this one | queues the call and waits; runs a plain read of an idle entity itself |
//! | runner, for each busy entity | `runner` | loads the state, runs the methods, saves, and responds |
//! | loads, saves | `batcher` | combine the operations of many runners |
//! | driver | `driver` | runs the state machine of ownership, and opens and closes the shards in `activations` |
//! | timers | `timers` | reads the index of timers, and queues a job for each key that is due |
//! | outbox | `queue::outbox` | forwards the saved messages of entities to their queues |
//! | on the owner of shard 0 | `tombstones` | removes the rows of deleted keys |
//! | for each shard that moves away | `closing` | waits for its methods and saves |

mod activations;
mod batcher;
mod changes;
mod closing;
mod departure;
mod driver;
mod hosting;
pub(crate) mod inspection;
mod kind;
mod other_stores;
mod owned_key;
mod rows;
mod runner;
mod slot;
mod timers;
mod tombstones;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use distribute::__private::remember_warning;
use distribute::CallContext;
use distribute::node::{LeaseClock, WeakNode};
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tracing::Span;

use self::activations::{Access, Activation, Activations, Job, Loaded, Rest, Run};
use self::batcher::Batcher;
use self::changes::Watched;
use self::closing::WaitingMethods;
pub(crate) use self::departure::Phases;
pub use self::hosting::Hosting;
use self::hosting::Settings;
use self::kind::{Kind, State, Value};
pub(crate) use self::owned_key::{OwnedKey, SaveFailure};
pub(crate) use self::slot::HostSlot;
use self::timers::Timers;
use crate::context::Environment;
use crate::entity::Operation;
use crate::error::StoreError;
use crate::key::{Key, MAX_KEY_LEN};
use crate::phase::Phase;
use crate::protocol::{Rejection, Request, Table, TableRequest};
use crate::queue::outbox::{Epochs, Outbox};
use crate::stats::{HostCounters, HostStats};
use crate::store::{CheckedWrite, DynStore, RecordWrite, SaveOutcome, TimedState};
use crate::{LONGEST, TARGET, lock};

/// Minimum time between two warnings of one subject.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

const MAX_UNREADABLE: usize = 1000;

pub(crate) struct Host {
    kind: Kind,
    settings: Settings,
    environment: Arc<Environment>,
    timers: Timers,
    watched: Watched,
    node: WeakNode,
    store: Arc<dyn DynStore>,
    clock: LeaseClock,
    /// End of the lease in nanoseconds of the clock.
    lease_end: AtomicU64,
    activations: Mutex<Activations>,
    methods: Arc<WaitingMethods>,
    /// Has a permit for each further call that may wait.
    waiting: Semaphore,
    /// Sequence of the next write.
    sequence: AtomicU64,
    /// Size up to which items are added to a batch, in bytes.
    batch_size: usize,
    loads: Batcher<Key, TimedState>,
    saves: Batcher<CheckedWrite, SaveOutcome>,
    saves_with_records: Batcher<RecordWrite, SaveOutcome>,
    /// The open shards.
    epochs: watch::Sender<Epochs>,
    outbox: Arc<Outbox>,
    /// Asks the entities with deferred saves to save, so that they can be passivated.
    needs_room: Notify,
    /// Saves are deferred only under a lease that ends after this time. Each deferred save has a receiver.
    defers_from: watch::Sender<Duration>,
    /// Asks the driver to read the store.
    hint: Notify,
    /// Asks the driver to give all shards away.
    drain: Notify,
    /// Whether the host starts timers, deliveries of jobs, and the methods of other nodes.
    takes_work: watch::Sender<bool>,
    /// Time at which a shutdown needs the methods to end.
    methods_until: Mutex<Option<tokio::time::Instant>>,
    has_stopped: watch::Sender<bool>,
    report: Mutex<Report>,
}

/// Values that the host shows to others.
struct Report {
    table: Arc<Table>,
    is_stranger: bool,
    /// Shards and keys for [`HostStats::unreadable`]. They stay when a failed activation leaves memory.
    unreadable: BTreeSet<(u16, Key)>,
    /// Without the gauges that [`Host::stats`] adds.
    stats: HostStats,
    store_error: Option<(Duration, StoreError)>,
    /// Time from which each subject may be logged again.
    next_warnings: [Duration; 4],
}

#[derive(Clone, Copy)]
enum Warning {
    Store,
    Activation,
    Abort,
    Timer,
}

impl Host {
    /// Handles a call to a method.
    async fn handle<O: Operation>(self: Arc<Self>, request: Request<O>) -> Result<O::Response, Rejection> {
        let Request { key, arguments } = request;
        let (key, access) = Access::of_request(key, O::IS_MUTABLE);
        record_key(&key);
        let arguments = Arc::into_inner(arguments.0).expect("a decoded request is not shared");
        if let Some(read) = O::READ
            && let Some(loan) = self.borrow(&key)
        {
            let response = read(arguments, kind::of(loan.state()));
            return loan.finish().map(|()| response);
        }
        let run: Run = Box::new(move |state, context| {
            Box::pin(async move { Box::new(O::run(arguments, kind::of_mut(state), context).await) as Value })
        });
        let response = self.submit(key, access, run).await?;
        Ok(*response.downcast().expect("the job returns the response of its method"))
    }

    /// Takes the state of an idle entity.
    fn borrow(self: &Arc<Self>, key: &Key) -> Option<Loan<'_>> {
        let shard = self.has_lease().then(|| key.shard())?;
        let taken = lock(&self.activations).take_idle(shard, key)?;
        Some(Loan { host: self, taken: Some(taken) })
    }

    /// Queues a call, and waits for its result.
    async fn submit(self: &Arc<Self>, key: Key, access: Access, run: Run) -> Result<Value, Rejection> {
        key.check().map_err(|reason| Rejection::Refused { reason, is_permanent: true })?;
        let is_call = access != Access::Timer;
        let overloaded = |rejection| {
            self.count(|counters| counters.overloaded_calls += u64::from(is_call));
            rejection
        };
        let _waiting = self.waiting.try_acquire_many(is_call.into()).map_err(|_| overloaded(Rejection::Overloaded))?;
        let (reply, response) = oneshot::channel();
        let job = Job { run, access, call: CallContext::current(), span: Span::current(), reply };
        let shard = key.shard();
        let now = self.clock.now();
        if !self.has_lease_at(now) {
            return Err(if lock(&self.activations).is_open(shard) { self.no_lease() } else { Rejection::Moved });
        }
        if !self.takes_work() && self.is_new_work(shard, job.call.as_ref()) {
            return Err(Rejection::Unavailable("the last host of the kind is shutting down".to_owned()));
        }
        let queued = lock(&self.activations).enqueue(shard, key, job, now);
        match queued {
            Ok(None) => {}
            Ok(Some(start)) => {
                if let Some(passivated) = start.passivated {
                    self.count(|counters| counters.passivations += 1);
                    kind::drop_all([passivated]);
                }
                runner::spawn(self.clone(), start.activation, start.state, start.backoff);
            }
            Err((Rejection::Overloaded, _job)) => return Err(overloaded(Rejection::Overloaded)),
            Err((Rejection::NoRoom, _job)) => {
                self.needs_room.notify_waiters();
                return Err(overloaded(Rejection::NoRoom));
            }
            Err((rejection, _job)) => return Err(rejection),
        }
        response.await.unwrap_or_else(|_| Err(Rejection::Aborted("the entity has stopped".to_owned())))
    }

    /// Ends the work on an entity, or continues in a new runner if calls are waiting.
    fn release(self: &Arc<Self>, activation: Activation, mut rest: Rest, now: Duration) {
        let has_calls = lock(&self.activations).park(&activation, &mut rest, now);
        if has_calls {
            runner::spawn(self.clone(), activation, rest.into_state(), Duration::ZERO);
        }
    }

    /// Returns the time for timers.
    fn now(&self) -> SystemTime {
        (self.environment.clock)()
    }

    pub(crate) fn has_lease(&self) -> bool {
        self.has_lease_at(self.clock.now())
    }

    fn has_lease_at(&self, now: Duration) -> bool {
        now.as_nanos() < u128::from(self.lease_end.load(Ordering::Acquire))
    }

    /// Waits until the host has no lease.
    pub(crate) async fn lease_ended(&self) {
        while self.has_lease() {
            tokio::time::sleep(self.lease()).await;
        }
    }

    pub(crate) async fn stopped(&self) {
        let _ = self.has_stopped.subscribe().wait_for(|has_stopped| *has_stopped).await;
    }

    /// Returns the remaining time of the lease.
    fn lease(&self) -> Duration {
        Duration::from_nanos(self.lease_end.load(Ordering::Acquire)).saturating_sub(self.clock.now())
    }

    /// Checks that no other host can have changed an entity until a time.
    fn check_ownership(&self, activation: &Activation, now: Duration) -> Result<(), Rejection> {
        // In this order: a host that was evicted discards its shards before it gets another lease.
        match self.has_lease_at(now) {
            false => Err(Rejection::Interrupted(self.no_lease_reason())),
            true if activation.phase() == Phase::Ended => Err(self.moved_away()),
            true => Ok(()),
        }
    }

    fn moved_away(&self) -> Rejection {
        Rejection::Interrupted("the shard of the entity has moved to another host, or its host has stopped".to_owned())
    }

    fn no_lease(&self) -> Rejection {
        Rejection::Unavailable(self.no_lease_reason())
    }

    fn no_lease_reason(&self) -> String {
        let report = lock(&self.report);
        let cause = self.store_error(&report).map_or_else(String::new, |error| format!(": {error}"));
        format!("host {} has no lease{cause}", report.stats.node.name())
    }

    fn store_error<'a>(&self, report: &'a Report) -> Option<&'a StoreError> {
        let (time, error) = report.store_error.as_ref()?;
        (self.clock.now() < *time + self.settings.lease_duration).then_some(error)
    }

    /// Runs an operation of the store with a time limit, and records its failure.
    async fn ask_store<T>(
        &self,
        timeout: Duration,
        operation: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let late = |_| Err(StoreError::Unavailable(format!("no response within {timeout:?}")));
        let result = tokio::time::timeout(timeout, operation).await.unwrap_or_else(late);
        if let Err(error) = &result {
            self.count(|counters| counters.store_errors += 1);
            lock(&self.report).store_error = Some((self.clock.now(), error.clone()));
            if self.may_warn(Warning::Store) {
                tracing::warn!(target: TARGET, kind = self.kind.name, %error, "store operation failed");
                self.remember("store operation failed", None, error);
            }
        }
        result
    }

    /// Adds a logged warning to the events of the node.
    pub(crate) fn remember(&self, message: &str, key: Option<&str>, detail: impl Display) {
        let Some(node) = self.node.upgrade() else { return };
        let kind = self.kind.name;
        let subject = key.map_or_else(|| kind.to_owned(), |key| format!("{kind} {key:?}"));
        remember_warning(&node, message, &subject, &detail.to_string());
    }

    fn may_warn(&self, subject: Warning) -> bool {
        let (next, now) = (&mut lock(&self.report).next_warnings[subject as usize], self.clock.now());
        let is_due = now >= *next;
        *next = if is_due { now + WARNING_INTERVAL } else { *next };
        is_due
    }

    fn count(&self, change: impl FnOnce(&mut HostCounters)) {
        change(&mut lock(&self.report).stats.counters);
    }

    fn set_readable(&self, key: &Key, is_readable: bool) {
        let unreadable = &mut lock(&self.report).unreadable;
        if is_readable && !unreadable.is_empty() {
            unreadable.remove(&(key.shard(), key.clone()));
        } else if !is_readable && unreadable.len() < MAX_UNREADABLE {
            unreadable.insert((key.shard(), key.clone()));
        }
    }

    fn forget_unreadable(&self, shard: u16) {
        lock(&self.report).unreadable.retain(|(listed, _)| *listed != shard);
    }

    pub(crate) fn stats(&self) -> HostStats {
        let (shards, active) = lock(&self.activations).counts();
        let timers = self.kind.has_timers.then(|| self.timers.stats(self.now(), shards > 0));
        let report = lock(&self.report);
        HostStats {
            timers,
            outbox: Some(self.outbox.stats()),
            lease: self.lease(),
            shards: shards as u64,
            active: active as u64,
            waiting: (self.settings.max_waiting - self.waiting.available_permits()) as u64,
            store_error: self.store_error(&report).map(ToString::to_string),
            unreadable: Some(report.unreadable.len() as u64),
            ..report.stats.clone()
        }
    }

    /// Saves the deferred changes, because the store stops within a time. No save is deferred until a later renewal has
    /// shown that the store works again.
    async fn flush(self: Arc<Self>, stops_within: Duration) {
        let until = self.clock.now() + stops_within.min(LONGEST) + self.settings.lease_duration;
        self.defers_from.send_modify(|from| *from = until.max(*from));
        self.defers_from.closed().await;
    }

    /// Handles the request of a caller for the shard table.
    fn table(&self, request: TableRequest) -> Result<Option<Table>, String> {
        if request.has_failed {
            self.hint.notify_one();
        }
        if !self.has_lease() {
            return Err(self.no_lease_reason());
        }
        let report = lock(&self.report);
        if report.is_stranger {
            return Err(
                "the owners of the shards are no members: they have crashed, or are in another cluster".to_owned()
            );
        }
        let table = report.table.clone();
        drop(report);
        Ok((request.known != Some(table.digest)).then(|| Table::clone(&table)))
    }
}

/// Adds the key to the span of the call.
fn record_key(key: &Key) {
    Span::current().record("key", (key.len() <= MAX_KEY_LEN).then_some(&**key));
}

/// The state of an entity, while a handler reads it.
struct Loan<'a> {
    host: &'a Arc<Host>,
    taken: Option<(Activation, Loaded)>,
}

impl Loan<'_> {
    fn state(&self) -> &State {
        &self.taken.as_ref().expect("it is taken until the end").1.state
    }

    /// Returns the state, and checks that the read was current.
    fn finish(mut self) -> Result<(), Rejection> {
        let (activation, state) = self.taken.take().expect("it is taken until the end");
        let now = self.host.clock.now();
        let checked = self.host.check_ownership(&activation, now);
        self.host.release(activation, Rest::Idle(state), now);
        checked
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let Some((activation, state)) = self.taken.take() else { return };
        // The method has panicked. It could not change the state.
        self.host.count(|counters| counters.panics += 1);
        self.host.release(activation, Rest::Idle(state), self.host.clock.now());
    }
}
