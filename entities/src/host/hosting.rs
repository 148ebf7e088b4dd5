//! The settings and the start of a host.

use std::any::Any;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use distribute::__private::{Phase, add_duty, report_stall, serve_until_drained, set_type_names};
use distribute::Node;
use distribute::error::RegistryError;
use distribute::node::WeakNode;
use distribute::rpc::ServiceHandle;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::activations::Activations;
use super::batcher::Batcher;
use super::changes::Watched;
use super::driver::Driver;
use super::inspection::{KeyRequest, KeysRequest};
use super::kind::Kind;
use super::other_stores::check_store;
use super::timers::{self, Timers};
use super::{Host, HostSlot, Phases, Report, owned_key};
use crate::context::Environment;
use crate::entity::{Entity, Operation, Visitor};
use crate::error::{HostError, StoreError};
use crate::queue::outbox::Outbox;
use crate::stats::{HostCounters, HostStats, HostStatus};
use crate::store::{BATCH_SIZE, DynStore, HOST_PREFIX};
use crate::{LONGEST, TARGET, protocol};

const SHUTDOWN: HostError = HostError::Node(RegistryError::Shutdown);

/// Time between two attempts of a host that waits for its store, and between two of its warnings.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) max_active: usize,
    pub(super) idle_timeout: Duration,
    pub(super) method_timeout: Duration,
    pub(super) move_timeout: Duration,
    pub(super) max_state_size: usize,
    pub(super) max_waiting: usize,
    pub(super) max_waiting_per_entity: usize,
    pub(super) save_interval: Option<Duration>,
    pub(super) accepts_newer_state: bool,
    pub(super) shows_state: bool,
    pub(super) lease_duration: Duration,
    pub(super) balance_delay: Duration,
    pub(super) max_moves: usize,
    pub(super) phases: Phases,
    waits_for_store: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            max_active: 100_000,
            idle_timeout: Duration::from_secs(120),
            method_timeout: Duration::from_secs(30),
            move_timeout: Duration::from_secs(2),
            max_state_size: 1 << 20,
            max_waiting: 2048,
            max_waiting_per_entity: 256,
            save_interval: None,
            accepts_newer_state: false,
            shows_state: false,
            lease_duration: Duration::from_secs(5),
            balance_delay: Duration::from_secs(10),
            max_moves: 16,
            phases: Phases::OF_ENTITIES,
            waits_for_store: false,
        }
    }
}

impl Settings {
    fn validate(&self) -> Result<(), HostError> {
        let counts = 1..=1 << 28;
        let leases = Duration::from_millis(100)..=Duration::from_secs(3600);
        let rules = [
            (counts.contains(&self.max_active), "`max_active` must be between 1 and 2^28"),
            (counts.contains(&self.max_waiting), "`max_waiting` must be between 1 and 2^28"),
            (self.max_waiting_per_entity > 0, "`max_waiting_per_entity` must not be 0"),
            (self.max_state_size <= 8 << 20, "`max_state_size` must be at most 8 MiB"),
            (!self.method_timeout.is_zero(), "`method_timeout` must not be 0"),
            (leases.contains(&self.lease_duration), "`lease_duration` must be between 100 ms and 1 hour"),
        ];
        rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(HostError::InvalidSetting(rule)))
    }
}

/// Future returned by [`Entities::host`](crate::Entities::host). It ends when the node is a host.
///
/// The host takes the shards that have no owner at once. It gets its share of the others when a host leaves, or after the
/// [`balance_delay`](Self::balance_delay). Durations above one year count as one year.
///
/// If an owner has crashed, the future waits for the end of its lease, so that the first call succeeds. While hosts of
/// another cluster own the shards, the node is a host without shards, and logs an error.
///
/// # Errors
/// [`HostError`] if a setting is invalid, if the node already hosts the kind or is draining, if a running host has
/// another store, or if the store fails or lacks the timers of the kind. An unavailable store is tried for the duration of a
/// lease, unless [`wait_for_store`](Self::wait_for_store) is set.
///
/// # Cancel safety
/// If the future is dropped, the node gives back the shards that it has taken, and is no host.
#[must_use = "the node becomes a host when this is awaited"]
pub struct Hosting {
    node: WeakNode,
    store: Arc<dyn DynStore>,
    kind: Kind,
    serve_methods: fn(&mut Served<'_>),
    settings: Settings,
    environment: Environment,
    /// Receives the host.
    slot: Arc<HostSlot>,
}

impl Hosting {
    pub(crate) fn new<E: Entity>(node: WeakNode, store: Arc<dyn DynStore>, slot: Arc<HostSlot>) -> Self {
        let kind = Kind::of::<E>();
        let settings = Settings::default();
        Self {
            node,
            store,
            kind,
            serve_methods: |served| E::__visit(served),
            settings,
            environment: Environment::default(),
            slot,
        }
    }

    /// Adds a value that methods get from [`EntityContext::shared`](crate::EntityContext::shared), such as the client of
    /// another service. It replaces an earlier value of the same type. A `Node` in it keeps the node running.
    pub fn shared(mut self, value: impl Any + Send + Sync) -> Self {
        self.environment.values.push(Arc::new(value));
        self
    }

    /// Sets the clock of timers and of [`EntityContext::now`](crate::EntityContext::now), for tests in virtual time. The
    /// default is `SystemTime::now`. The host reads it at least once per second, so it may jump. Leases do not use it.
    pub fn clock(mut self, now: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        self.environment.clock = Arc::new(now);
        self
    }

    /// Sets the maximum number of entities in memory. The default is 100,000.
    ///
    /// At the limit, the entity that has been idle longest is passivated. While all are busy, calls to others wait.
    pub fn max_active(mut self, entities: usize) -> Self {
        self.settings.max_active = entities;
        self
    }

    /// Sets the time without a call after which an entity leaves memory. The default is 2 minutes.
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.settings.idle_timeout = timeout.min(LONGEST);
        self
    }

    /// Sets the time after which a method or `activated` is dropped, with its change. The default is 30 s.
    pub fn method_timeout(mut self, timeout: Duration) -> Self {
        self.settings.method_timeout = timeout.min(LONGEST);
        self
    }

    /// Sets the time that running methods get when their shard moves. The default is 2 s. Keep it below
    /// [`Config::shutdown_timeout`](distribute::Config::shutdown_timeout), and below the timeouts of calls.
    ///
    /// The shard still accepts the calls of running methods. If they come from a shard that stays, the time can double.
    pub fn move_timeout(mut self, timeout: Duration) -> Self {
        self.settings.move_timeout = timeout.min(LONGEST);
        self
    }

    /// Sets the maximum size of an encoded state without its shape, in bytes. The default is 1 MiB, the maximum 8 MiB. A
    /// call that leaves a larger state fails, and changes nothing.
    pub fn max_state_size(mut self, bytes: usize) -> Self {
        self.settings.max_state_size = bytes;
        self
    }

    /// Sets the maximum number of calls that wait for all entities of the kind on this host. The default is 2,048.
    /// Further calls fail with `Overloaded`.
    pub fn max_waiting(mut self, calls: usize) -> Self {
        self.settings.max_waiting = calls;
        self
    }

    /// Sets the maximum number of calls in the queue of one entity. The default is 256. Further calls fail with
    /// `Overloaded`.
    pub fn max_waiting_per_entity(mut self, calls: usize) -> Self {
        self.settings.max_waiting_per_entity = calls;
        self
    }

    /// Responds before saving, and saves a change this much later, or after the method that runs then. By default, each
    /// response waits for its save.
    ///
    /// An entity also saves before it moves or leaves memory, and before the node of its
    /// [`RemoteStore`](crate::RemoteStore) stops. **A crash or an eviction of its host loses the changes of
    /// the interval, although their calls have succeeded.**
    pub fn save_every(mut self, interval: Duration) -> Self {
        self.settings.save_interval = Some(interval.min(LONGEST));
        self
    }

    /// Reads state of a newer version, if its `readable_since` allows it. Use it for a rollback. The next save erases the
    /// fields that this build lacks. By default, such state is refused.
    pub fn accept_newer_state(mut self) -> Self {
        self.settings.accepts_newer_state = true;
        self
    }

    /// Lets `distribute entity` print the stored state of a key. Every holder of the cookie can then read it. By default,
    /// [inspection](distribute::Config::inspection) shows only keys and their hosts.
    pub fn show_state(mut self) -> Self {
        self.settings.shows_state = true;
        self
    }

    /// Sets the duration of the lease. The default is 5 s, and it must be between 100 ms and 1 hour.
    ///
    /// The host renews the lease five times in this time. The shards of a failed host return a little later than it. A
    /// store or a process that stalls for longer interrupts the host. Use the same value on all hosts.
    pub fn lease_duration(mut self, duration: Duration) -> Self {
        self.settings.lease_duration = duration;
        self
    }

    /// Sets the time for which the hosts must be the same before shards move to even out their numbers. The default is
    /// 10 s, so that a rolling restart needs few moves.
    pub fn balance_delay(mut self, delay: Duration) -> Self {
        self.settings.balance_delay = delay.min(LONGEST);
        self
    }

    /// Sets the number of shards that this host gives away for balance with each renewal. The default is 16, which is
    /// that many per second. 0 turns balancing off. A drain moves all shards at once.
    pub fn max_moves(mut self, shards: usize) -> Self {
        self.settings.max_moves = shards;
        self
    }

    /// Waits without a time limit while the store is unavailable or full, so that nodes and their store can start in any
    /// order. The log and [`Node::health`] name the cause meanwhile. A permanent error or a drain of the node ends the wait.
    pub fn wait_for_store(mut self) -> Self {
        self.settings.waits_for_store = true;
        self
    }

    pub(crate) fn phases(mut self, phases: Phases) -> Self {
        self.settings.phases = phases;
        self
    }

    fn node(&self) -> Result<Node, HostError> {
        self.node.upgrade().ok_or(SHUTDOWN)
    }

    async fn start(self) -> Result<(), HostError> {
        self.settings.validate()?;
        let subject = format!("host of {}", self.kind.name);
        let drain = add_duty(&self.node()?, Phase::Prepare, &subject).ok_or(SHUTDOWN)?;
        tokio::select! {
            biased;
            _ = drain.due() => Err(SHUTDOWN),
            started = self.start_when_available(&subject), if self.settings.waits_for_store => started,
            started = self.start_once(), if !self.settings.waits_for_store => started,
        }
    }

    async fn start_when_available(&self, subject: &str) -> Result<(), HostError> {
        // Longer than a dial, whose error names the cause.
        let limit = 2 * self.node()?.config().connect_timeout.max(self.settings.lease_duration);
        let mut _stall;
        let mut next_warning = Instant::now();
        loop {
            // A read finds the cause sooner than a start, and leaves no row.
            let started = match timeout(limit, self.store.dyn_rows(self.kind.name, HOST_PREFIX)).await {
                Ok(Ok(_)) => self.start_once().await,
                Ok(Err(error)) => Err(error.into()),
                Err(_) => Err(StoreError::Unavailable(format!("no response within {limit:?}")).into()),
            };
            let error = match started {
                Err(HostError::Store(error)) if !error.is_permanent() => error,
                started => return started,
            };
            _stall = report_stall(&self.node()?, subject, &error.to_string());
            if Instant::now() >= next_warning {
                next_warning = Instant::now() + WAIT_WARNING_INTERVAL;
                tracing::warn!(target: TARGET, kind = self.kind.name, %error, "waiting for the store");
            }
            sleep(WAIT_INTERVAL).await;
        }
    }

    async fn start_once(&self) -> Result<(), HostError> {
        let node = self.node()?;
        let host = Arc::new(Host::new(&node, self.store.clone(), self.kind, self.settings, self.environment.clone()));

        // Callers may arrive as soon as the host has a row.
        let mut served = Served { node: &node, host: &host, handles: Vec::new(), error: None, has_started: false };
        served.add_own_methods();
        (self.serve_methods)(&mut served);
        if let Some(error) = served.error.take() {
            return Err(match error {
                RegistryError::MethodTaken(method) => HostError::MethodTaken(method),
                error => HostError::Node(error),
            });
        }
        check_store(&host, &node).await?;
        if host.kind.has_timers {
            check_support(&host, || timers::try_each_method(&host)).await?;
        }
        if host.kind.name == protocol::QUEUE_KIND {
            check_support(&host, || owned_key::try_each_method(&host)).await?;
            owned_key::check_size(node.config().max_message_size.min(host.max_write_size()))?;
        }
        let started = Driver::spawn(&host, &node, self.slot.clone()).ok_or(SHUTDOWN)?;
        started.await.map_err(|_| SHUTDOWN)??;
        served.has_started = true;
        self.slot.on_started(&host);
        Ok(())
    }
}

/// Fails if the store lacks an optional method that the kind needs.
async fn check_support<F>(host: &Host, try_each_method: impl Fn() -> F) -> Result<(), StoreError>
where
    F: Future<Output = Result<(), StoreError>>,
{
    let lease = host.settings.lease_duration;
    let deadline = Instant::now() + lease;
    loop {
        match host.ask_store(lease, try_each_method()).await {
            Err(StoreError::Unavailable(_)) if Instant::now() < deadline => sleep(lease / 25).await,
            result => return result,
        }
    }
}

impl Host {
    fn new(node: &Node, store: Arc<dyn DynStore>, kind: Kind, settings: Settings, environment: Environment) -> Self {
        let stats = HostStats {
            kind: kind.name.to_owned(),
            node: node.id(),
            state_version: kind.version,
            status: HostStatus::Joining,
            lease: Duration::ZERO,
            shards: 0,
            active: 0,
            max_active: settings.max_active as u64,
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
        let epochs = watch::Sender::default();
        let outbox = Outbox::new(node, store.clone(), kind.name, epochs.subscribe());
        Self {
            kind,
            settings,
            environment: Arc::new(environment),
            timers: Timers::new(settings.max_active),
            watched: Watched::default(),
            node: node.downgrade(),
            store,
            clock: node.lease_clock(),
            lease_end: AtomicU64::new(0),
            activations: Mutex::new(Activations::new(settings.max_active, settings.max_waiting_per_entity)),
            methods: node.extension(Default::default),
            waiting: Semaphore::new(settings.max_waiting),
            sequence: AtomicU64::new(sequence),
            // The store may be on another node.
            batch_size: BATCH_SIZE.min(node.config().max_message_size / 2),
            loads: Batcher::default(),
            saves: Batcher::default(),
            saves_with_records: Batcher::default(),
            epochs,
            outbox,
            needs_room: Notify::new(),
            defers_from: watch::Sender::default(),
            hint: Notify::new(),
            drain: Notify::new(),
            takes_work: watch::Sender::new(true),
            methods_until: Mutex::default(),
            has_stopped: watch::Sender::new(false),
            report: Mutex::new(Report {
                table: Arc::default(),
                is_stranger: false,
                unreadable: Default::default(),
                stats,
                store_error: None,
                next_warnings: Default::default(),
            }),
        }
    }
}

/// The methods of a host. Unless it has started, the drop stops serving them and lets it drain.
struct Served<'a> {
    node: &'a Node,
    host: &'a Arc<Host>,
    handles: Vec<ServiceHandle>,
    error: Option<RegistryError>,
    has_started: bool,
}

impl Served<'_> {
    fn add(&mut self, served: Result<ServiceHandle, RegistryError>) {
        match served {
            Ok(handle) => {
                serve_until_drained(&handle);
                self.handles.push(handle);
            }
            Err(error) => _ = self.error.get_or_insert(error),
        }
    }

    fn add_own_methods(&mut self) {
        let host = self.host.clone();
        let kind = self.host.kind.name;
        self.add(self.node.handle_inline(protocol::table_method(kind), move |request| host.table(request)));
        let host = self.host.clone();
        self.add(self.node.handle_inline(protocol::admit_method(kind), move |call| host.clone().admit(call)));
        let host = self.host.clone();
        let method = protocol::flush_method(kind).expect("kinds are checked at compile time");
        self.add(self.node.handle(method, move |stops_within| host.clone().flush(stops_within)));
        let host = self.host.clone();
        let handler = move |key: String, stream| host.clone().stream_changes(key.into(), stream);
        self.add(self.node.handle_stream(protocol::changes_method(kind), handler.clone()));
        self.add(self.node.handle_stream(protocol::follow_method(kind), handler));
        if self.node.config().inspection {
            let host = self.host.clone();
            let method = HostStats::method(kind).expect("kinds are checked at compile time");
            self.add(self.node.handle_inline(method, move |()| host.stats()));
            let host = self.host.clone();
            let method = KeysRequest::method(kind).expect("kinds are checked at compile time");
            self.add(self.node.handle(method, move |request| host.clone().list_keys(request)));
            let host = self.host.clone();
            let method = KeyRequest::method(kind).expect("kinds are checked at compile time");
            self.add(self.node.handle(method, move |request| host.clone().inspect_key(request)));
        }
    }
}

impl Visitor for Served<'_> {
    fn visit<O: Operation>(&mut self) {
        let host = self.host.clone();
        self.add(self.node.handle(O::method().clone(), move |request| host.clone().handle::<O>(request)));
        set_type_names(self.node, O::method().name(), O::TYPE_NAMES);
    }
}

impl Drop for Served<'_> {
    fn drop(&mut self) {
        if !self.has_started {
            self.handles.drain(..).for_each(ServiceHandle::stop);
            self.host.drain.notify_one();
        }
    }
}

impl IntoFuture for Hosting {
    type Output = Result<(), HostError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

impl fmt::Debug for Hosting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosting")
            .field("kind", &self.kind.name)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}
