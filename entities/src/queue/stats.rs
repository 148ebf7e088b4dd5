//! Statistics of queues and outboxes.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// State of a queue. [`Queues::stats`](super::Queues::stats) returns it, and the command `distribute queues` shows it.
///
/// # Metrics
/// With the feature `metrics`, each host publishes gauges for its own [sections](crate::queue#sections) every 5 s. To
/// get the value for a whole queue, combine those of the hosts as the table shows. The names start with
/// `distribute_queues_`. All metrics have the labels `node` and `queue`.
///
/// | gauge | meaning | over the hosts |
/// |---|---|---|
/// | `size_bytes` | size that counts towards the limit | sum |
/// | `delayed` | messages whose delay has not ended | sum |
/// | `full` | 1 if the queue rejects the messages of some keys | maximum |
/// | `stopped` | 1 if a part of the queue is unreadable | maximum |
///
/// These gauges also have the label `consumer`:
///
/// | gauge | meaning | over the hosts |
/// |---|---|---|
/// | `backlog` | messages that are neither acknowledged nor dead | sum |
/// | `running` | messages that workers are handling | sum |
/// | `dead_letters` | dead letters | sum |
/// | `oldest_age_seconds` | age of the oldest message of the backlog | maximum |
/// | `workers` | connected workers | maximum |
///
/// Two counters with the same three labels count the runs that have ended without a result. Workers publish
/// `dropped_runs_total` for the handlers that they have dropped, and hosts publish `repeated_runs_total` for the
/// messages that they run again.
///
/// A host of queues also has the [metrics and log events of a host of entities](crate::stats), with the kind
/// `distribute.queues`.
///
/// # Log events
/// The target of these events is `distribute::queues`. The first one is an error, and the others are warnings.
/// - `section of a queue stopped`: a stored record is damaged or missing.
/// - `job failed`: an attempt has failed. A worker logs at most one of these per second, and the field `total` has the
///   number of all its failures.
/// - `jobs dropped` on a worker, and `jobs run again` on a host: runs have ended without a result. The field `cause`
///   has the reason.
/// - `jobs dropped at shutdown timeout`: handlers were still running when the time for the shutdown had ended.
/// - `dead letters stored`: messages have become dead letters.
/// - `worker cannot reach its queue`: a worker cannot connect to a section, and keeps trying.
/// - `running jobs of a section are unknown`: a host cannot read which jobs the workers of the previous host have.
/// - `outbox cannot forward messages` and `cannot read the outbox`: the messages stay in the outbox meanwhile.
///
/// A handler continues the trace of its sender. The events that it logs are in the span `job`, which has the target
/// `distribute::call` and the fields `queue`, `consumer`, `key` and `trace_id`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QueueStats {
    /// Name of the queue.
    pub name: String,
    /// Messages that a new consumer would receive.
    pub retained: u64,
    /// Size that counts towards the limit, in bytes.
    pub size: u64,
    /// The [limit](super::Queues::set_max_size), in bytes.
    pub max_size: u64,
    /// Whether the queue refuses the messages of some keys.
    pub is_full: bool,
    /// The [time](super::Queues::set_retention) for which finished messages stay.
    pub retention: Duration,
    /// Reason why a part of the queue has stopped, such as a damaged record.
    pub error: Option<String>,
    /// The consumers, by name.
    pub consumers: BTreeMap<String, ConsumerStats>,
    /// Messages whose [delay](super::Sending::delay) has not ended. They are in no backlog yet.
    #[serde(default)]
    pub delayed: u64,
}

/// State of a consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerStats {
    /// Messages that are neither acknowledged nor dead. This includes running messages and those that wait for a retry,
    /// but no delayed ones.
    pub backlog: u64,
    /// Size of the backlog and the dead letters, in bytes.
    pub size: u64,
    /// Time since the queue has stored the oldest message of the backlog.
    pub oldest_age: Option<Duration>,
    /// Messages that workers are handling.
    pub running: u64,
    /// Connected workers.
    pub workers: u64,
    /// Dead letters.
    pub dead_letters: u64,
    /// The error of a recent run, while the backlog has failed messages.
    pub error: Option<String>,
    /// How many of the 16 sections have no connected worker. While there are `workers`, these cannot reach a host.
    #[serde(default)]
    pub sections_without_workers: u64,
    /// Runs that have ended without a result, because their worker has stopped or was lost. Failed attempts do not count.
    #[serde(default)]
    pub repeated_runs: u64,
    /// How many of the 16 sections start no further keys, because too many of their keys wait for a retry. The limit is about
    /// 10,000 keys in each section, and lower if these keys have long backlogs.
    #[serde(default)]
    pub clogged_sections: u64,
}

/// The messages that the entities of a host, or a [`LocalOutbox`](super::LocalOutbox), have stored but not forwarded yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OutboxStats {
    /// Their approximate size, in bytes.
    pub size: u64,
    /// Reason why some of them cannot be forwarded at the moment.
    pub error: Option<String>,
}

impl QueueStats {
    /// Adds the statistics of another section of the same queue.
    #[doc(hidden)]
    pub fn merge(&mut self, other: Self) {
        self.name = other.name;
        self.retained = self.retained.saturating_add(other.retained);
        self.delayed = self.delayed.saturating_add(other.delayed);
        self.size = self.size.saturating_add(other.size);
        self.max_size = self.max_size.max(other.max_size);
        self.is_full |= other.is_full;
        self.retention = self.retention.max(other.retention);
        self.error = self.error.take().or(other.error);
        for (name, consumer) in other.consumers {
            self.consumers.entry(name).or_default().merge(consumer);
        }
    }
}

impl ConsumerStats {
    fn merge(&mut self, other: Self) {
        self.backlog = self.backlog.saturating_add(other.backlog);
        self.size = self.size.saturating_add(other.size);
        self.oldest_age = self.oldest_age.max(other.oldest_age);
        self.running = self.running.saturating_add(other.running);
        self.workers = self.workers.max(other.workers);
        self.sections_without_workers += u64::from(other.workers == 0);
        self.repeated_runs = self.repeated_runs.saturating_add(other.repeated_runs);
        self.clogged_sections = self.clogged_sections.saturating_add(other.clogged_sections);
        self.dead_letters = self.dead_letters.saturating_add(other.dead_letters);
        self.error = self.error.take().or(other.error);
    }
}
