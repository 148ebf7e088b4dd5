//! Statistics of publishers, as `distribute feeds` shows them.

use distribute::{MailboxId, Message, NodeId};
use serde::{Deserialize, Serialize};

/// State of a publisher, from [`Publisher::stats`](crate::Publisher::stats).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.stats")]
#[non_exhaustive]
pub struct PublisherStats {
    /// The publisher.
    pub id: MailboxId,
    /// Number of its values and removals so far.
    pub published: u64,
    /// Number of the newest ones that the history has.
    pub history: u64,
    /// Number of the keys with a latest value.
    pub keys: u64,
    /// Memory of these values in bytes, as it counts towards [`Feed::max_latest_size`](crate::Feed::max_latest_size).
    pub latest_size: u64,
    /// Whether the feed has [`Feed::show_values`](crate::Feed::show_values).
    pub shows_values: bool,
    /// The live nodes that subscribe to the feed.
    pub subscribers: Vec<SubscriberStats>,
}

/// A subscribing node, as one publisher sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SubscriberStats {
    /// The node.
    pub node: NodeId,
    /// Whether it has a call to the publisher.
    pub is_connected: bool,
    /// Number of publications, matching or not, by which the buffer of its slowest subscription is behind. A node reports
    /// its progress at most 100 ms late. A lag above [`PublisherStats::history`] can cause a gap.
    pub lag: u64,
}
