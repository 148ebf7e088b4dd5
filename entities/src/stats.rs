//! Statistics of hosts, for programs, metrics and the command-line tool.
//!
//! [`Entities::stats`](crate::Entities::stats) returns the [`HostStats`] of one host. The command `distribute entities`
//! shows them for the whole cluster, and `distribute doctor` explains their faults. Queues have [metrics and log events
//! of their own](crate::queue::QueueStats#metrics).
//!
//! # Metrics
//! With the feature `metrics`, each host publishes these metrics every 5 s. Their names start with
//! `distribute_entities_`, and their labels are `node` and `kind`. The names that end in `_total` are counters, and the
//! others are gauges.
//!
//! | metric | meaning |
//! |---|---|
//! | `lease_seconds` | remaining time of the lease |
//! | `expired_leases_total` | times that the lease has expired |
//! | `evictions_total` | other hosts that this host has evicted |
//! | `hosts` | hosts that the store lists |
//! | `shards` | shards that this host serves |
//! | `unowned_shards` | shards without an owner |
//! | `shards_gained_total`, `shards_released_total` | shards that this host has received, and has given away |
//! | `active` | entities in memory |
//! | `activations_total` | entities that were loaded or created |
//! | `failed_activations_total` | activations that have failed, because of unreadable state or in `activated` |
//! | `passivations_total` | idle entities that were removed from memory |
//! | `unreadable` | keys whose stored state is unreadable |
//! | `waiting_calls` | calls that wait for their entity or for its save |
//! | `overloaded_calls_total` | calls that were rejected because of a limit |
//! | `aborted_calls_total` | methods that were stopped, or whose change was not saved |
//! | `panics_total` | methods that have panicked |
//! | `timer_runs_total` | runs of timers |
//! | `timer_failures_total` | runs of timers that must be repeated |
//! | `timer_delay_seconds` | delay of the oldest timer that is overdue |
//! | `saves_total` | changes and deletions that the store has confirmed |
//! | `save_batches_total` | operations of the store that contained these saves |
//! | `fenced_saves_total` | saves that the store has rejected, usually because the shard had another owner |
//! | `store_errors_total` | operations of the store that have failed |
//! | `other_stores` | hosts of this kind that use another store |
//! | `outbox_bytes` | size of the messages that are not in their queues yet |
//!
//! Only kinds with timers have the metrics of timers. Each method of an entity is also a method of its node, with a
//! name such as `chat.room.post`. Its calls and latencies are thus in the [statistics of the node](distribute::stats).
//!
//! # Log events
//! The target of these events is `distribute::entities`. Events about one entity contain its key. The events that your
//! own methods log are in the span `call`, with the fields `method`, `key` and `trace_id`. Those of your timers are in
//! the span `timer`, with `kind`, `key` and `method`.
//!
//! ## Errors
//! - `deferred changes lost`: changes that [`save_every`](crate::Hosting::save_every) had acknowledged were not saved.
//! - `host uses another store, and serves the same keys`: see [One cluster with two
//!   stores](crate::Hosting#one-cluster-with-two-stores).
//! - `waiting, because another cluster owns the shards`: see [Two clusters with one
//!   store](crate::Hosting#two-clusters-with-one-store).
//!
//! ## Warnings about hosts
//! - `waiting for the store`: a host with [`wait_for_store`](crate::Hosting::wait_for_store) cannot start yet.
//! - `host cannot hand its shards over`: a host that stops has not released its shards in time, so the other hosts wait
//!   for the end of its lease.
//! - `lease expired`: this host has not renewed its [lease](crate::Hosting#ownership) in time, and rejects calls.
//! - `host evicted`: this host has evicted another one, whose lease had ended.
//! - `evicted by another host; joining again`: another host has evicted this one.
//! - `isolated from the other hosts`: see [Partitions](crate::Hosting#partitions).
//! - `host of another cluster uses the store`: the owners log this when two clusters share a store.
//!
//! ## Warnings about operations
//! Each of these is logged at most once per second: `store operation failed`, `activation failed`, `call aborted`,
//! `change refused` and `timer failed`.
//!
//! ## Warnings about the store
//! - `part of the state is stored by position`: a part of the type has no shape, so a later build cannot read it by
//!   name.
//! - `store saves without a check for conflicts`: the store lacks [`save_checked`](crate::store::Store::save_checked).
//! - `store has an earlier content; loading again`: the store has lost changes, as in a restore or a failover.
//! - `cannot remove deleted keys`: the removal of the [rows of deleted keys](crate::store#tables) has failed.
//! - `checkpoint of the store failed`: the store could not move its log into its main file.
//!
//! Only `SqliteStore` logs these:
//! - `cannot reserve disk space`: the store lacks the reserve with which it keeps working on a full disk.
//! - `no write-ahead log; loads and saves block each other`: SQLite could not enable its log for this file.
//! - `this SQLite can lose commits beside writers of other builds`: the program has a SQLite before 3.51.3.
//!
//! Only `PostgresStore` logs these:
//! - `commits wait for a synchronous standby`: the primary cannot commit until a standby responds.
//! - `store is not in the first schema of the search path`: the store uses the tables of a later schema.
//! - `timers lack their index by kind`: the index could not be built. The event contains its SQL statement.
//! - `cannot read the new TLS files`: a file of certificates, keys or revocations has become unreadable.
//! - `no current revocation list`: the list of an authority is expired, or is missing from `sslcrl`.

#[cfg(feature = "metrics")]
mod metrics;

use std::time::Duration;

use distribute::error::ParseError;
use distribute::{Message, Method, NodeId};
use serde::{Deserialize, Serialize};

pub use crate::protocol::GROUP_PREFIX;
use crate::queue::OutboxStats;

/// State and counters of one host for one kind of entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.stats")]
#[non_exhaustive]
pub struct HostStats {
    /// Tag of the entities.
    pub kind: String,
    /// The node.
    pub node: NodeId,
    /// Version of the state in the build of this host.
    pub state_version: u32,
    /// Status of the host.
    pub status: HostStatus,
    /// Remaining time of the lease. Without a lease it is zero, and the host rejects all calls.
    pub lease: Duration,
    /// Shards that the host serves.
    pub shards: u64,
    /// Entities in memory.
    pub active: u64,
    /// The limit [`Hosting::max_active`](crate::Hosting::max_active).
    pub max_active: u64,
    /// Calls that wait for their entity or for its save.
    pub waiting: u64,
    /// Counters since the start of the host.
    pub counters: HostCounters,
    /// The last error of the store, if it is less than a lease old.
    pub store_error: Option<String>,
    /// The key and the reason of the last activation that has failed.
    pub activation_error: Option<String>,
    /// Keys in the shards of this host whose last activation could not read the stored state, counted up to 1,000. It is
    /// always present.
    pub unreadable: Option<u64>,
    /// All hosts that had a row at the last read of the store, including this one.
    pub hosts: Vec<ListedHost>,
    /// Shards without an owner at that read.
    pub unowned_shards: u64,
    /// Hosts of this kind and cluster that use another store. They serve the same keys, so the data is split. It is
    /// always present.
    pub other_stores: Option<Vec<NodeId>>,
    /// Present if the kind has timers.
    pub timers: Option<TimerStats>,
    /// Messages of the entities that are not in their queues yet.
    pub outbox: Option<OutboxStats>,
}

/// The timers of one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TimerStats {
    /// Runs since the start of the host.
    pub runs: u64,
    /// Runs that must be repeated, because they have failed or have left their time unchanged.
    pub failures: u64,
    /// Key and delay of the oldest timer that is due and has not completed.
    pub oldest_overdue: Option<(String, Duration)>,
}

impl HostStats {
    /// Returns the method with which a host of this kind returns its statistics to other nodes. It is not served if
    /// [`Config::inspection`](distribute::Config::inspection) is off.
    ///
    /// # Errors
    /// [`ParseError`] if the text cannot be a kind.
    pub fn method(kind: &str) -> Result<Method<(), Self>, ParseError> {
        Method::parse(format!("{GROUP_PREFIX}{kind}/stats"))
    }
}

/// Status of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum HostStatus {
    /// It is starting, or starting again after its eviction, or it waits because another cluster owns the shards.
    Joining,
    /// It takes its share of the shards.
    Active,
    /// It is cut off from at least half of the hosts, and gives its shards to the others unless they are isolated too.
    Isolated,
    /// It gives its shards away, or has done so.
    Draining,
    /// A status of a later version of this crate.
    #[serde(other)]
    Unknown,
}

/// A host as the store lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ListedHost {
    /// The node.
    pub node: NodeId,
    /// Its status.
    pub status: HostStatus,
    /// Version of the state in its build.
    pub state_version: u32,
    /// Shards that it owns.
    pub shards: u64,
    /// Whether it has renewed its lease within half of the lease duration.
    pub is_renewing: bool,
    /// Whether its node is a live member in the view of the reporting node, and is not suspected.
    pub is_member: bool,
}

/// Counters of a host. They only increase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostCounters {
    /// Entities that were loaded or created.
    pub activations: u64,
    /// Activations that have failed, because the state is unreadable or `activated` has failed.
    pub failed_activations: u64,
    /// Idle entities that were removed from memory.
    pub passivations: u64,
    /// Changes and deletions that the store has confirmed. One may contain several calls.
    pub saves: u64,
    /// Operations of the store that contained these saves.
    pub save_batches: u64,
    /// Saves that the store has rejected, because the shard had another owner, or the key another state.
    pub fenced_saves: u64,
    /// Operations of the store that have failed.
    pub store_errors: u64,
    /// Calls that were rejected because of a limit.
    pub overloaded_calls: u64,
    /// Methods that were stopped, or whose change was not saved.
    pub aborted_calls: u64,
    /// Methods that have panicked.
    pub panics: u64,
    /// Shards that the host has received.
    pub shards_gained: u64,
    /// Shards that it has given away.
    pub shards_released: u64,
    /// Times that its lease has expired.
    pub expired_leases: u64,
    /// Other hosts that it has evicted.
    pub evictions: u64,
}
