//! The end of a publisher, which first delivers its last publications.

use std::time::Duration;

use distribute::__companion::{Duty, round_trip};
use distribute::Node;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::TARGET;
use crate::error::FeedError;
use crate::source::Source;

/// Time for which the publisher waits for its subscribers.
const LAST_FLUSH: Duration = Duration::from_secs(2);

/// Further round trips for a subscriber that has its call, and for one that must first connect through a relay.
const FLUSH_ROUND_TRIPS: u32 = 4;
const CONNECT_ROUND_TRIPS: u32 = 40;

/// Least lifetime of a publisher, and the same if its node drains. A node may have subscribed just before its start, and
/// the two must learn of each other. That also takes a round trip.
const MIN_LIFETIME: Duration = Duration::from_secs(1);
const MIN_LIFETIME_AT_DRAIN: Duration = Duration::from_millis(100);

pub(super) async fn run(node: &Node, source: &Source, duty: &Duty, started: Instant) {
    source.close();
    let _ = timeout_at(started + MIN_LIFETIME, duty.due()).await;
    // The rest of the phase is for the last pages.
    let overdue = async { sleep(duty.due().await.saturating_duration_since(Instant::now()) * 9 / 10).await };
    let delivered = tokio::select! {
        biased;
        delivered = deliver(node, source, started) => delivered,
        () = overdue => source.flush(node, source.newest(), Duration::ZERO).await,
    };
    if let Err(error) = delivered {
        tracing::warn!(target: TARGET, feed = source.feed, error = error.to_string(), "publisher ends before its subscribers have caught up");
    }
    source.end();
    source.has_ended.closed().await;
}

async fn deliver(node: &Node, source: &Source, started: Instant) -> Result<(), FeedError> {
    let limit = LAST_FLUSH.min(node.config().shutdown_timeout / 2);
    if source.newest() > 0 && !node.is_ready() {
        await_join(node, limit).await;
    }
    let path = longest_round_trip(node);
    sleep_until(started + MIN_LIFETIME_AT_DRAIN + path).await;
    // Without a session, a subscriber learns of the publisher only through other members, which takes seconds.
    let unconnected = source.unconnected_subscribers(node);
    let _dials: JoinSet<_> = unconnected.iter().map(|peer| node.connect(peer.name()).into_future()).collect();
    let round_trips = if unconnected.is_empty() { FLUSH_ROUND_TRIPS } else { CONNECT_ROUND_TRIPS };
    source.flush(node, source.newest(), limit + round_trips * path).await
}

/// Waits for a node that is still joining, unless no seed has responded.
async fn await_join(node: &Node, limit: Duration) {
    let overdue = async {
        if node.join_report().await.connected().next().is_some() {
            sleep(limit + CONNECT_ROUND_TRIPS * longest_round_trip(node)).await;
        }
    };
    tokio::select! {
        biased;
        _ = node.ready() => {}
        () = overdue => {}
    }
}

fn longest_round_trip(node: &Node) -> Duration {
    node.sessions().iter().map(|peer| round_trip(node, peer)).max().unwrap_or_default()
}
