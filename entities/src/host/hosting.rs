//! The settings and the start of a host.

use std::any::Any;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use distribute::__companion::set_type_names;
use distribute::node::WeakNode;
use tokio::sync::{Notify, Semaphore, watch};

use super::activations::Activations;
use super::changes::Watched;
use super::kind::Kind;
use super::timers::Timers;
use super::{Host, HostSlot};
use crate::context::Environment;
use crate::entity::{Entity, Operation, Visitor};
use crate::error::HostError;
use crate::queue::outbox::Outbox;
use crate::shards::inspection::KeyRequest;
use crate::shards::{Phases, Served, Startup, StoredKind};
use crate::store::DynStore;
use crate::{LONGEST, protocol};

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) max_active: usize,
    pub(super) idle_timeout: Duration,
    pub(super) method_timeout: Duration,
    pub(super) max_state_size: usize,
    pub(super) max_waiting: usize,
    pub(super) max_waiting_per_entity: usize,
    pub(super) save_interval: Option<Duration>,
    pub(super) accepts_newer_state: bool,
    pub(super) shows_state: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            max_active: 100_000,
            idle_timeout: Duration::from_secs(120),
            method_timeout: Duration::from_secs(30),
            max_state_size: 1 << 20,
            max_waiting: 2048,
            max_waiting_per_entity: 256,
            save_interval: None,
            accepts_newer_state: false,
            shows_state: false,
        }
    }
}

impl Settings {
    fn validate(&self) -> Result<(), HostError> {
        let counts = 1..=1 << 28;
        let rules = [
            (counts.contains(&self.max_active), "`max_active` must be between 1 and 2^28"),
            (counts.contains(&self.max_waiting), "`max_waiting` must be between 1 and 2^28"),
            (self.max_waiting_per_entity > 0, "`max_waiting_per_entity` must not be 0"),
            (self.max_state_size <= 8 << 20, "`max_state_size` must be at most 8 MiB"),
            (!self.method_timeout.is_zero(), "`method_timeout` must not be 0"),
        ];
        rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(HostError::InvalidSetting(rule)))
    }
}

/// Future returned by [`Entities::host`](crate::Entities::host). It ends when the node is a host.
///
/// The host takes the shards that have no owner at once. It gets its share of the others when a host leaves, or after the
/// [`balance_delay`](Self::balance_delay). Durations above one year count as one year.
///
/// If an owner has crashed, the future waits for the end of its lease, so that the first call succeeds. The leases
/// of the other kinds on that store end meanwhile, so a program with several kinds waits about once. While hosts of
/// another cluster own the shards, the node is a host without shards, and logs an error.
///
/// # Ownership
/// Two hosts must never change the same key, even if one of them only seems to be dead. The store enforces that:
/// - The keys of a kind hash to 1,024 *shards*. The store records which host owns each shard.
/// - A host runs methods only while it has a [*lease*](Self::lease_duration), which it keeps renewing in the store.
/// - If a host stops renewing its lease, another host *evicts* it once the lease has ended. The remaining hosts then
///   take its shards.
/// - Each change of the owner gives a shard a higher number, its *epoch*. The store rejects writes with another epoch,
///   so a former owner cannot overwrite newer state.
///
/// The clocks of the hosts need not agree. They only have to run at similar speeds, within
/// [`max_clock_drift_ppm`](distribute::config::ElectionConfig::max_clock_drift_ppm). A read can be outdated only if the
/// clock of a paused host stops too, as it does in some suspended virtual machines.
///
/// # Failures
/// The times in this section apply to the default settings.
///
/// **A host shuts down or drains.** All its shards move at once, and calls follow them. No call fails if the running
/// methods end within the [`move_timeout`](Self::move_timeout), even if they call other entities. The last host of a
/// kind keeps serving until the other work on its own node has ended.
///
/// **A host crashes or is paused.** Its keys respond again within 8 s, with all acknowledged changes. Calls that were
/// already sent to it fail with the effect `Unknown`, unless they are [idempotent](crate::EntityCall::idempotent). If
/// the host continues later, the store rejects its writes. A host that is paused while it writes to a shared SQLite
/// file blocks all the other hosts.
///
/// **The store is unreachable.** Changes wait for it, and reads continue until the lease ends. After that, calls fail
/// with the effect `NotDone`. If no host reaches the store, none is evicted. If the others still reach it, they take
/// the shards of this host, as after a crash.
///
/// **The store is full.** A change fails with that cause, and the entity continues with its stored state. But if an
/// earlier attempt to save the change may have reached the store, the entity waits for space instead. `SqliteStore`
/// keeps room for leases and deletions. If another store cannot even renew the lease, all calls fail with the effect
/// `NotDone` after 5 s.
///
/// # Partitions
/// In a partition, hosts may reach the store but not each other. A host notices this when another one keeps renewing
/// its lease, although it is not a live member of the cluster. A host that is cut off from at least half of the hosts
/// is *isolated*.
/// - If one side has most of the hosts, such as two of three, the isolated hosts release their shards, and the larger
///   side serves all keys.
/// - If no side has most of them, such as with two and two, all hosts are isolated. Each keeps an equal share, so each
///   side serves a part of the keys.
///
/// A call fails if the host of its key is on the other side. Hosts give no shards to an isolated host that they have
/// never seen as a member.
///
/// # Two clusters with one store
/// A new host may find that the shards have running owners, none of which it has ever seen as a member. These probably
/// belong to another cluster, so the new host takes no shards as long as they renew their leases. Both sides log this.
/// The same happens to a host that starts during a partition, on a side that has no owners.
///
/// # One cluster with two stores
/// Hosts with different stores would serve the same keys with different state. The start therefore fails with
/// [`HostError::OtherStore`] if a running host of the kind uses another store. There are two exceptions:
/// - Another running host uses the same store as the new one.
/// - All hosts with other stores are [clients](distribute::node::NodeBuilder::client), the new host is not a client,
///   and its store has been used for this kind before. This lets the only server of a cluster restart.
///
/// Running hosts with different stores log an error, and list each other in
/// [`HostStats::other_stores`](crate::stats::HostStats::other_stores). Callers prefer the hosts that are not clients.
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
    startup: Startup,
    kind: Kind,
    serve_methods: fn(&mut Methods<'_, '_>),
    settings: Settings,
    environment: Environment,
    /// Receives the host.
    slot: Arc<HostSlot>,
}

impl Hosting {
    pub(crate) fn new<E: Entity>(node: WeakNode, store: Arc<dyn DynStore>, slot: Arc<HostSlot>) -> Self {
        let kind = Kind::of::<E>();
        let settings = Settings::default();
        let environment = Environment::new(node.upgrade().as_ref());
        let stored = StoredKind { name: kind.name, version: kind.version, has_timers: kind.has_timers };
        Self {
            startup: Startup::new(node, store, stored, Phases::OF_ENTITIES),
            kind,
            serve_methods: |methods| E::__visit(methods),
            settings,
            environment,
            slot,
        }
    }

    /// Adds a value that methods get from [`EntityContext::shared`](crate::EntityContext::shared), such as the client of
    /// another service. It replaces an earlier value of the same type. A `Node` in it keeps the node running.
    pub fn shared(mut self, value: impl Any + Send + Sync) -> Self {
        self.environment.values.push(Arc::new(value));
        self
    }

    /// Sets the clock of timers and of [`EntityContext::now`](crate::EntityContext::now), for example to test a certain date.
    /// The host reads it at least once per second, so it may jump. Leases do not use it.
    ///
    /// The default is `SystemTime::now`. On an in-memory network, it instead follows the clock of tokio, which a test can pause. The
    /// delays of queues do that too.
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

    /// Sets the time that running methods get when their shard moves. A method that takes longer is dropped, with its
    /// change. The default is 2 s. Keep it below [`Config::shutdown_timeout`](distribute::Config::shutdown_timeout),
    /// and below the timeouts of calls.
    ///
    /// The shard still accepts the calls of running methods. If they come from a shard that stays, the time can double.
    pub fn move_timeout(mut self, timeout: Duration) -> Self {
        self.startup.settings.move_timeout = timeout.min(LONGEST);
        self
    }

    /// Sets the maximum size of an encoded state without its shape, in bytes. The default is 1 MiB, the maximum 8 MiB.
    /// A call that leaves a larger state fails with `Aborted`, and the stored state stays as it is.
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

    /// Reads state of a newer version, if its `readable_since` allows it, and saves state with fields that this build does not
    /// know. Use it for a rollback. The next save erases these fields. By default, such calls are refused.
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
        self.startup.settings.lease_duration = duration;
        self
    }

    /// Sets the time for which the hosts must be the same before shards move to even out their numbers. The default is
    /// 10 s, so that a rolling restart needs few moves.
    pub fn balance_delay(mut self, delay: Duration) -> Self {
        self.startup.settings.balance_delay = delay.min(LONGEST);
        self
    }

    /// Sets the number of shards that this host gives away for balance with each renewal. The default is 16, which is
    /// that many per second. 0 turns balancing off. A drain moves all shards at once.
    pub fn max_moves(mut self, shards: usize) -> Self {
        self.startup.settings.max_moves = shards;
        self
    }

    /// Makes the start of the host wait for the store, however long that takes.
    ///
    /// Use this if your nodes can start before their store, as they may after a power cut. Without it, awaiting
    /// [`Entities::host`](crate::Entities::host) fails once the store has been unavailable for the duration of a
    /// [lease](Self::lease_duration), by default 5 s. With it, the future keeps trying while the store is unavailable
    /// or full, and ends when the node is a host. Meanwhile, the warning `waiting for the store` and
    /// [`Node::health`](distribute::Node::health) name the cause.
    ///
    /// The future still fails if waiting cannot help, for example because the password is wrong, or if the node drains
    /// or shuts down. The setting concerns only the start: a running host always waits for its store to return.
    ///
    /// With PostgreSQL, create the store with `PostgresStore::connect_lazy`, because `connect` itself fails if the
    /// database is not running.
    pub fn wait_for_store(mut self) -> Self {
        self.startup.settings.waits_for_store = true;
        self
    }

    async fn start(self) -> Result<(), HostError> {
        self.settings.validate()?;
        let host = self.startup.run(|served| self.new_host(served)).await?;
        self.slot.on_started(&host);
        Ok(())
    }

    fn new_host(&self, served: &mut Served<'_>) -> Arc<Host> {
        let Self { kind, settings, .. } = *self;
        let shards = served.shards;
        let host = Arc::new(Host {
            kind,
            settings,
            environment: Arc::new(self.environment.clone()),
            timers: Timers::new(settings.max_active),
            watched: Watched::default(),
            shards: shards.clone(),
            slot: self.slot.clone(),
            activations: Mutex::new(Activations::new(settings.max_active, settings.max_waiting_per_entity)),
            waiting: Semaphore::new(settings.max_waiting),
            outbox: Outbox::new(served.node, shards.store.clone(), kind.name, shards.epochs()),
            needs_room: Notify::new(),
            defers_from: watch::Sender::default(),
            unreadable: Mutex::default(),
            activation_error: Mutex::default(),
            is_store_full: false.into(),
            warnings: Default::default(),
        });
        let mut methods = Methods { served, host: &host };
        methods.add_own_methods();
        (self.serve_methods)(&mut methods);
        host
    }
}

/// Serves the methods of a host.
struct Methods<'a, 'b> {
    served: &'a mut Served<'b>,
    host: &'a Arc<Host>,
}

impl Methods<'_, '_> {
    fn add_own_methods(&mut self) {
        let host = self.host.clone();
        let kind = self.host.kind.name;
        let node = self.served.node;
        self.served.add(node.handle_inline(protocol::admit_method(kind), move |call| host.clone().admit(call)));
        let host = self.host.clone();
        let method = protocol::flush_method(kind).expect("kinds are checked at compile time");
        self.served.add(node.handle(method, move |stops_within| host.clone().flush(stops_within)));
        let host = self.host.clone();
        let handler = move |key: String, stream| host.clone().stream_changes(key.into(), stream);
        self.served.add(node.handle_stream(protocol::follow_method(kind), handler));
        if node.config().inspection {
            let host = self.host.clone();
            let method = KeyRequest::method(kind).expect("kinds are checked at compile time");
            self.served.add(node.handle(method, move |request| host.clone().inspect_key(request)));
        }
    }
}

impl Visitor for Methods<'_, '_> {
    fn visit<O: Operation>(&mut self) {
        let node = self.served.node;
        let host = self.host.clone();
        self.served.add(node.handle(O::method().clone(), move |request| host.clone().handle::<O>(request)));
        set_type_names(node, O::method().name(), O::TYPE_NAMES);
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
            .field("shards", &self.startup.settings)
            .finish_non_exhaustive()
    }
}
