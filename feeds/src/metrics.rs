//! Export to the `metrics` facade, with the labels `node` and `feed`.

use distribute::__companion::{Counter, Labels, Unit, describe_counter, describe_gauge};
use distribute::Node;

use crate::event::Gap;
use crate::stats::PublisherStats;

fn labels(node: &Node, feed: &str) -> Labels {
    Labels::of_node(module_path!(), node.name().as_str()).with("feed", feed)
}

/// Records the highest values among a node's publishers of one feed.
pub(crate) fn record_publishers(node: &Node, feed: &str, publishers: &[PublisherStats]) {
    let labels = labels(node, feed);
    let record = |name: &'static str, unit, help: &'static str, value: fn(&PublisherStats) -> u64| {
        describe_gauge(name, unit, help);
        labels.set_gauge(name, publishers.iter().map(value).max().unwrap_or(0) as f64);
    };
    let lag = |it: &PublisherStats| it.subscribers.iter().map(|subscriber| subscriber.lag).max().unwrap_or(0);
    record("distribute_feeds_lag", Unit::Count, "Publications by which the slowest subscriber is behind", lag);
    record("distribute_feeds_history", Unit::Count, "Publications in the history", |it| it.history);
    record("distribute_feeds_subscribers", Unit::Count, "Subscribing nodes", |it| it.subscribers.len() as u64);
    record("distribute_feeds_latest_bytes", Unit::Bytes, "Memory of the latest values", |it| it.latest_size);
}

const REASONS: [&str; 4] = ["overrun", "undecodable", "publisher_lost", "reconnected"];

/// The counters of gaps. They exist before the first gap, so that it shows as an increase.
pub(crate) struct Gaps([Counter; REASONS.len()]);

impl Gaps {
    pub(crate) fn new(node: &Node, feed: &str) -> Self {
        const NAME: &str = "distribute_feeds_gaps_total";
        describe_counter(NAME, Unit::Count, "Gaps that subscriptions have received");
        let labels = labels(node, feed);
        Self(REASONS.map(|reason| labels.with("reason", reason).counter(NAME)))
    }

    pub(crate) fn count(&self, gap: &Gap) {
        let [overrun, undecodable, publisher_lost, reconnected] = &self.0;
        match gap {
            Gap::Overrun => overrun.increment(1),
            Gap::Undecodable { .. } => undecodable.increment(1),
            Gap::PublisherLost => publisher_lost.increment(1),
            Gap::Reconnected => reconnected.increment(1),
        }
    }
}
