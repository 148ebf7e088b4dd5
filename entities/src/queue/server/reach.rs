//! The side of a partition on which a host is. At first only the majority takes jobs from an absent worker, so a worker that
//! reaches half of the hosts may keep them.

use std::cmp::Ordering;
use std::sync::Mutex;
use std::time::Duration;

use distribute::__companion::{Grade, has_ended, responds, response_time};
use distribute::NodeId;
use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::lock;
use crate::shards::Shards;
use crate::stats::{HostStatus, ListedHost};

/// Time between two checks, and for which an unused result stays.
const INTERVAL: Duration = Duration::from_millis(500);
const KEPT_TIME: Duration = Duration::from_secs(2);

/// The part of the hosts that respond, including this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Majority,
    Half,
    Minority,
}

#[derive(Default)]
pub(super) struct Reach {
    side: Mutex<Option<Side>>,
    is_wanted: Notify,
}

impl Reach {
    /// Starts the checks, and returns `None` until the first one has ended.
    pub(super) fn side(&self) -> Option<Side> {
        self.is_wanted.notify_one();
        *lock(&self.side)
    }

    /// Also checks while the lease is short. The result must be ready when it ends, because another host then takes the sections.
    pub(super) async fn check_when_wanted(&self, host: &Shards) {
        loop {
            let until_short = host.lease().saturating_sub(host.lease_duration() / 2);
            if until_short.is_zero() || timeout(until_short.min(KEPT_TIME), self.is_wanted.notified()).await.is_ok() {
                let side = check(host).await;
                *lock(&self.side) = side;
                sleep(INTERVAL).await;
            } else {
                *lock(&self.side) = None;
            }
        }
    }
}

async fn check(host: &Shards) -> Option<Side> {
    let node = host.node.upgrade()?;
    let may_own = |listed: &ListedHost| {
        let has_given_up = listed.status == HostStatus::Isolated && listed.shards == 0;
        !has_given_up && !has_ended(&node, &listed.node)
    };
    let mut pings = Vec::new();
    for ListedHost { node: other, .. } in host.stats().hosts.into_iter().filter(may_own) {
        // Once for a dial, and once for the ping.
        let ping = responds(&node, other.clone(), 2 * response_time(&node, &other, Grade::Failed));
        pings.push(async move { ping.await || !still_counts(host, &other) });
    }
    drop(node);
    let results = join_all(pings).await;
    let missing = results.iter().filter(|has_responded| !**has_responded).count();
    Some(match (2 * missing).cmp(&results.len().max(1)) {
        Ordering::Less => Side::Majority,
        Ordering::Equal => Side::Half,
        Ordering::Greater => Side::Minority,
    })
}

/// A host may end or be evicted during its ping.
fn still_counts(host: &Shards, other: &NodeId) -> bool {
    let is_listed = host.stats().hosts.iter().any(|listed| listed.node == *other);
    is_listed && host.node.upgrade().is_some_and(|node| !has_ended(&node, other))
}
