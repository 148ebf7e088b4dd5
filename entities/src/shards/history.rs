//! Notices a store that has gone back: an empty one, or an older copy. The version of a row never decreases otherwise.

use std::collections::BTreeMap;
use std::sync::Arc;

use distribute::__companion::round_trip;
use distribute::{Message, Method, NodeId};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::Shards;
use super::rows::Rows;
use crate::error::StoreError;
use crate::ownership::{HostId, Request, Response};
use crate::protocol::GROUP_PREFIX;
use crate::router::STEP_ROUND_TRIPS;

/// The rows of a kind as a host has last read them.
#[derive(Clone, Debug, Default, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.history")]
pub(super) struct History {
    hosts: BTreeMap<HostId, u64>,
    /// The epoch and the owner of each shard. Both are 0 if it has no row.
    shards: Vec<(u64, HostId)>,
    /// Whether the host waits for a store that has these rows.
    pub(super) is_contradicted: bool,
}

impl History {
    /// Hosts of 0.1.6 lack this method.
    pub(super) fn method(kind: &str) -> Method<(), Self> {
        Method::parse(format!("{GROUP_PREFIX}{kind}/history")).expect("kinds are checked at compile time").idempotent()
    }

    /// Takes a later read, unless it contradicts the earlier ones.
    pub(super) fn advance(&mut self, response: &Response) -> Result<(), StoreError> {
        let Response::Rows { hosts, shards } = response else { return Ok(()) };
        let shards = shards
            .as_ref()
            .map(|rows| Vec::from_iter(rows.iter().map(|row| row.map_or((0, 0), |(epoch, row)| (epoch, row.owner)))));
        let has_older_host =
            hosts.iter().any(|host| self.hosts.get(&host.id).is_some_and(|known| host.version < *known));
        let is_older = |(read, known): (&(u64, HostId), &(u64, HostId))| read.0 <= known.0 && read != known;
        if has_older_host || shards.iter().flatten().zip(&self.shards).any(is_older) {
            self.is_contradicted = true;
            return Err(gone_back());
        }
        self.hosts = hosts.iter().map(|host| (host.id, host.version)).collect();
        if let Some(shards) = shards {
            self.shards = shards;
            self.is_contradicted = false;
        }
        Ok(())
    }
}

pub(super) fn gone_back() -> StoreError {
    let reason = "it has gone back, and lacks changes that a running host has seen; bring back the right store, or stop all \
                  hosts to continue with this one";
    StoreError::Unavailable(reason.to_owned())
}

/// Returns a selected history of these hosts that the store contradicts.
pub(super) async fn find_contradicted(
    shards: &Arc<Shards>,
    hosts: Vec<NodeId>,
    is_selected: fn(&History) -> bool,
) -> Result<Option<History>, StoreError> {
    let answers: JoinSet<_> = hosts.into_iter().map(|host| ask(shards.clone(), host)).collect();
    let mut histories: Vec<_> = answers.join_all().await.into_iter().flatten().filter(is_selected).collect();
    let Some((node, membership)) = shards.node.upgrade().map(|node| (node.id(), node.membership())) else {
        return Ok(None);
    };
    if histories.is_empty() {
        return Ok(None);
    }
    let rows = Rows { store: &*shards.store, kind: shards.kind.name, node: &node, membership: &membership };
    let read = rows.execute(Request::Read { with_shards: true });
    let (response, _) = shards.ask_store(shards.settings.lease_duration / 2, read).await?;
    histories.retain_mut(|history| history.advance(&response).is_err());
    Ok(histories.pop())
}

async fn ask(shards: Arc<Shards>, host: NodeId) -> Option<History> {
    let path_time = STEP_ROUND_TRIPS * round_trip(&shards.node.upgrade()?, &host);
    let call = shards.node.upgrade()?.call(&host, History::method(shards.kind.name), ());
    call.timeout(shards.settings.lease_duration / 5 + path_time).await.ok()
}
