//! Statistics of hosts, for programs, metrics and the command-line tool.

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
    /// Keys in the shards of this host whose last activation could not read the stored state, counted up to 1,000. Hosts of
    /// version 0.1.1 report `None`.
    pub unreadable: Option<u64>,
    /// All hosts that had a row at the last read of the store, including this one.
    pub hosts: Vec<ListedHost>,
    /// Shards without an owner at that read.
    pub unowned_shards: u64,
    /// Hosts of this kind and cluster that use another store. They serve the same keys, so the data is split. Hosts of
    /// version 0.1.1 report `None`.
    pub other_stores: Option<Vec<NodeId>>,
    /// Present if the kind has timers.
    pub timers: Option<TimerStats>,
    /// Messages of the entities that are not in their queues yet. Hosts before version 0.1.3 report `None`.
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
