//! Statistics of queues and outboxes.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// State of a queue.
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
    /// Messages that are neither acknowledged nor dead.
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
        self.dead_letters = self.dead_letters.saturating_add(other.dead_letters);
        self.error = self.error.take().or(other.error);
    }
}
