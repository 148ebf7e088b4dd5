//! Detection of hosts of the same kind and cluster that use another store.

use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::round_trip;
use distribute::{Node, NodeId};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Shards;
use super::history::{find_contradicted, gone_back};
use crate::error::HostError;
use crate::protocol::{self, TableRequest};
use crate::router::{STEP_ROUND_TRIPS, is_client};
use crate::store::SHARD_PREFIX;
use crate::store::host_row::listed_hosts;
use crate::{TARGET, lock};

/// A host that leaves deletes its row, and ends its lease within this time.
const DEPARTURE_TIME: Duration = Duration::from_millis(100);

/// Fails if the store has gone back for a running host. Also fails if such a host uses another store, unless that one is probably
/// wrong. A host that starts at the same time is left to [`watch_stores`].
pub(super) async fn check_store(shards: &Arc<Shards>, node: &Node) -> Result<(), HostError> {
    // Only a ready node knows the running hosts, but a host also works without them.
    let _ = timeout(shards.settings.lease_duration / 5, node.ready()).await;
    let members = members(shards, node);
    let others = find(shards, members.clone()).await;
    let of_this_store = members.iter().filter(|member| !others.contains(member)).cloned().collect();
    if find_contradicted(shards, of_this_store, |_| true).await?.is_some() {
        return Err(gone_back().into());
    }
    let Some(other) = others.first() else { return Ok(()) };
    let limit = shards.settings.lease_duration / 2;
    let listed = shards.ask_store(limit, listed_hosts(&*shards.store, shards.kind.name)).await?;
    if listed.iter().any(|(listed, _)| members.contains(listed)) {
        return Ok(());
    }
    // The only server may restart, but one with an unused store must not take the callers from the clients.
    let membership = node.membership();
    let is_preferred = !is_client(&membership, &node.id()) && others.iter().all(|other| is_client(&membership, other));
    if is_preferred && !shards.ask_store(limit, shards.store.rows(shards.kind.name, SHARD_PREFIX)).await?.is_empty() {
        return Ok(());
    }
    Err(HostError::OtherStore(other.name().clone()))
}

/// Reports the members of the group that use another store. If the store has gone back for one of them, this host waits too.
pub(super) async fn watch_stores(shards: &Arc<Shards>) {
    let kind = shards.kind.name;
    let Some(mut changes) = shards.node.upgrade().map(|node| node.groups().subscribe(protocol::group(kind))) else {
        return;
    };
    while !matches!(timeout(shards.settings.lease_duration / 5, changes.next()).await, Ok(None)) {
        let Some(mut unlisted) = shards.node.upgrade().map(|node| members(shards, &node)) else { return };
        unlisted.retain(|member| lock(&shards.report).stats.hosts.iter().all(|listed| listed.node != *member));
        let found = find(shards, unlisted.clone()).await;
        if !lock(&shards.history).is_contradicted
            && let Ok(Some(history)) = find_contradicted(shards, unlisted, |history| history.is_contradicted).await
        {
            *lock(&shards.history) = history;
            shards.hint.notify_one();
        }
        let logged = lock(&shards.report).stats.other_stores.replace(found.clone()).unwrap_or_default();
        for other in found.iter().filter(|other| !logged.contains(other)) {
            tracing::error!(target: TARGET, kind, host = %other, "host uses another store, and serves the same keys");
        }
    }
}

/// Returns the other nodes in the group of the hosts.
fn members(shards: &Shards, node: &Node) -> Vec<NodeId> {
    let entries = node.groups().entries(protocol::group(shards.kind.name));
    entries.iter().map(|entry| entry.mailbox.node().clone()).filter(|member| *member != node.id()).collect()
}

/// Returns the suspects that have no row in this store, although they have a lease before and after its read.
async fn find(shards: &Arc<Shards>, mut suspects: Vec<NodeId>) -> Vec<NodeId> {
    for _ in 0..2 {
        if suspects.is_empty() {
            break;
        }
        let read = shards.ask_store(shards.settings.lease_duration / 2, listed_hosts(&*shards.store, shards.kind.name));
        let Ok(listed) = read.await else { return Vec::new() };
        suspects.retain(|suspect| listed.iter().all(|(node, _)| node != suspect));
        let answers: JoinSet<_> = suspects.into_iter().map(|suspect| with_lease(shards.clone(), suspect)).collect();
        suspects = answers.join_all().await.into_iter().flatten().collect();
    }
    suspects.sort();
    suspects
}

/// Returns the other host if it has a lease, and does not list this one.
async fn with_lease(shards: Arc<Shards>, other: NodeId) -> Option<NodeId> {
    sleep(DEPARTURE_TIME).await;
    let request = TableRequest { known: None, has_failed: false };
    let call = shards.node.upgrade()?.call(&other, protocol::table_method(shards.kind.name), request);
    let path_time = STEP_ROUND_TRIPS * round_trip(&shards.node.upgrade()?, &other);
    let table = call.timeout(shards.settings.lease_duration / 5 + path_time).await.ok()?.ok()??;
    let own = lock(&shards.report).stats.node.clone();
    table.hosts.iter().all(|listed| listed.node != own).then_some(other)
}
