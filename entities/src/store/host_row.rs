//! The value of a host's row. All later versions must read this format.

use std::time::Duration;

use distribute::message::Envelope;
use distribute::{Bytes, Message, NodeId};
use serde::{Deserialize, Serialize};

use super::{DynStore, HOST_PREFIX, Row};
use crate::error::StoreError;
use crate::stats::HostStatus;

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.host")]
pub(crate) struct StoredHost {
    pub(crate) node: NodeId,
    pub(crate) status: HostStatus,
    pub(crate) lease_ms: u32,
    pub(crate) state_version: u32,
    pub(crate) epochs: u64,
}

/// Returns the duration of the lease, if the row is a readable row of a host.
pub(super) fn lease_duration(row: &Row) -> Option<Duration> {
    stored_host(row.value.clone()).map(|host| Duration::from_millis(host.lease_ms.into()))
}

pub(crate) fn stored_host(value: Bytes) -> Option<StoredHost> {
    Envelope::from_bytes(value).ok()?.decode().ok()
}

/// Returns the hosts of a kind that have a readable row.
pub(crate) async fn listed_hosts(store: &dyn DynStore, kind: &str) -> Result<Vec<(NodeId, HostStatus)>, StoreError> {
    let rows = store.rows(kind, HOST_PREFIX).await?;
    Ok(rows.into_iter().filter_map(|row| stored_host(row.value)).map(|host| (host.node, host.status)).collect())
}
