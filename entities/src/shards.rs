//! The shards of one kind that a node owns: its lease, their epochs, and the loads and saves of their keys. Entities and
//! queues are the [users](ShardUser) of this module.
//!
//! | task | file | work |
//! |---|---|---|
//! | driver | `driver` | runs the state machine of ownership, and opens and closes the shards in `owned` |
//! | loads, saves | `batcher` | combine the operations on many keys |
//! | on the owner of shard 0 | `tombstones` | removes the rows of deleted keys |
//! | for each shard that moves away | `closing` | waits for the work on its keys |

pub(crate) mod batcher;
mod closing;
mod departure;
mod driver;
mod history;
pub(crate) mod inspection;
mod later_kinds;
mod other_stores;
mod owned;
mod owned_key;
mod rows;
mod start;
mod tombstones;
mod user;

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use distribute::__companion::remember_warning;
use distribute::Node;
use distribute::node::{LeaseClock, WeakNode};
use tokio::sync::{Notify, watch};

use self::batcher::Batcher;
pub(crate) use self::closing::Closing;
use self::closing::WaitingMethods;
pub(crate) use self::departure::Phases;
use self::history::History;
pub(crate) use self::owned::Epochs;
use self::owned::OwnedShards;
pub(crate) use self::owned_key::{OwnedKey, SaveFailure};
pub(crate) use self::start::{Served, ShardSettings, Startup, StoredKind};
pub(crate) use self::user::ShardUser;
use crate::error::StoreError;
use crate::key::Key;
use crate::protocol::{Rejection, Table, TableRequest};
use crate::stats::{HostCounters, HostStats, HostStatus};
use crate::store::{BATCH_SIZE, CheckedWrite, DynStore, RecordWrite, SaveOutcome, TimedState};
use crate::{TARGET, lock};

/// Minimum time between two warnings of one subject.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Shards {
    kind: StoredKind,
    settings: ShardSettings,
    pub(crate) node: WeakNode,
    pub(crate) store: Arc<dyn DynStore>,
    pub(crate) clock: LeaseClock,
    /// End of the lease in nanoseconds of the clock.
    lease_end: AtomicU64,
    owned: Mutex<OwnedShards>,
    pub(crate) methods: Arc<WaitingMethods>,
    /// Sequence of the next write.
    sequence: AtomicU64,
    /// Size up to which items are added to a batch, in bytes.
    batch_size: usize,
    loads: Batcher<Key, TimedState>,
    saves: Batcher<CheckedWrite, SaveOutcome>,
    saves_with_records: Batcher<RecordWrite, SaveOutcome>,
    /// The open shards.
    epochs: watch::Sender<Epochs>,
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
    history: Mutex<History>,
    store_warnings: WarningLimit,
}

/// Values that the host shows to others.
struct Report {
    table: Arc<Table>,
    is_stranger: bool,
    /// Without the gauges that [`Shards::stats`] adds.
    stats: HostStats,
    store_error: Option<(Duration, StoreError)>,
}

impl Shards {
    fn new(node: &Node, store: Arc<dyn DynStore>, kind: StoredKind, settings: ShardSettings) -> Self {
        let stats = HostStats {
            kind: kind.name.to_owned(),
            node: node.id(),
            state_version: kind.version,
            status: HostStatus::Joining,
            lease: Duration::ZERO,
            shards: 0,
            active: 0,
            max_active: 0,
            waiting: 0,
            counters: HostCounters::default(),
            store_error: None,
            activation_error: None,
            unreadable: None,
            timers: None,
            outbox: None,
            hosts: Vec::new(),
            unowned_shards: 0,
            other_stores: Some(Vec::new()),
        };
        // Any start would do within an epoch. This one also works if the shard rows were deleted, and epochs repeat.
        let sequence = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64 % (1 << 62);
        Self {
            kind,
            settings,
            node: node.downgrade(),
            store,
            clock: node.lease_clock(),
            lease_end: AtomicU64::new(0),
            owned: Mutex::default(),
            methods: node.extension(Default::default),
            sequence: AtomicU64::new(sequence),
            // The store may be on another node.
            batch_size: BATCH_SIZE.min(node.config().max_message_size / 2),
            loads: Batcher::default(),
            saves: Batcher::default(),
            saves_with_records: Batcher::default(),
            epochs: watch::Sender::default(),
            hint: Notify::new(),
            drain: Notify::new(),
            takes_work: watch::Sender::new(true),
            methods_until: Mutex::default(),
            has_stopped: watch::Sender::new(false),
            report: Mutex::new(Report { table: Arc::default(), is_stranger: false, stats, store_error: None }),
            history: Mutex::default(),
            store_warnings: WarningLimit::default(),
        }
    }

    pub(crate) fn lease_duration(&self) -> Duration {
        self.settings.lease_duration
    }

    pub(crate) fn check_lease(&self) -> Result<(), Rejection> {
        if self.has_lease() { Ok(()) } else { Err(self.no_lease()) }
    }

    pub(crate) fn has_lease(&self) -> bool {
        self.has_lease_at(self.clock.now())
    }

    pub(crate) fn has_lease_at(&self, now: Duration) -> bool {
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
    pub(crate) fn lease(&self) -> Duration {
        Duration::from_nanos(self.lease_end.load(Ordering::Acquire)).saturating_sub(self.clock.now())
    }

    pub(crate) fn no_lease(&self) -> Rejection {
        Rejection::Unavailable(self.no_lease_reason())
    }

    pub(crate) fn no_lease_reason(&self) -> String {
        let report = lock(&self.report);
        let cause = self.store_error(&report).map_or_else(String::new, |error| format!(": {error}"));
        format!("host {} has no lease{cause}", report.stats.node.name())
    }

    fn store_error<'a>(&self, report: &'a Report) -> Option<&'a StoreError> {
        let (time, error) = report.store_error.as_ref()?;
        (self.clock.now() < *time + self.settings.lease_duration).then_some(error)
    }

    /// Runs an operation of the store with a time limit, and records its failure.
    pub(crate) async fn ask_store<T>(
        &self,
        timeout: Duration,
        operation: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let late = |_| Err(StoreError::Unavailable(format!("no response within {timeout:?}")));
        let result = tokio::time::timeout(timeout, operation).await.unwrap_or_else(late);
        if let Err(error) = &result {
            self.count(|counters| counters.store_errors += 1);
            lock(&self.report).store_error = Some((self.clock.now(), error.clone()));
            if self.store_warnings.allows(self.clock.now()) {
                tracing::warn!(target: TARGET, kind = self.kind.name, error = error.to_string(), "store operation failed");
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

    pub(crate) fn count(&self, change: impl FnOnce(&mut HostCounters)) {
        change(&mut lock(&self.report).stats.counters);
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

    /// Returns the statistics without the values of the user.
    pub(crate) fn stats(&self) -> HostStats {
        let shards = self.epochs.borrow().len() as u64;
        let report = lock(&self.report);
        let store_error = self.store_error(&report).map(ToString::to_string);
        HostStats { lease: self.lease(), shards, store_error, ..report.stats.clone() }
    }
}

/// The time from which a subject may be logged again.
#[derive(Default)]
pub(crate) struct WarningLimit(Mutex<Duration>);

impl WarningLimit {
    pub(crate) fn allows(&self, now: Duration) -> bool {
        let mut next = lock(&self.0);
        let is_due = now >= *next;
        if is_due {
            *next = now + WARNING_INTERVAL;
        }
        is_due
    }
}

/// The place through which handlers find the shards of a started host. It keeps neither them nor their store.
#[derive(Default)]
pub(crate) struct ShardsSlot(Mutex<Weak<Shards>>);

impl ShardsSlot {
    pub(crate) fn set(&self, shards: &Arc<Shards>) {
        *lock(&self.0) = Arc::downgrade(shards);
    }

    pub(crate) fn get(&self) -> Option<Arc<Shards>> {
        lock(&self.0).upgrade()
    }
}
