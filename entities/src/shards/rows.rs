//! The rows of hosts and shards in a store. All later versions must read these formats.
//!
//! | name | value |
//! |---|---|
//! | `host/` and the id in 16 hexadecimal digits | an `Envelope` of [`StoredHost`], with its shape |
//! | `shard/` and the number in 4 decimal digits | the id of the owner in 8 bytes and its state version in 4, big-endian |
//!
//! Later versions may add fields, and append bytes to shard rows. Rows with other names are ignored.

use std::collections::BTreeMap;
use std::time::Duration;

use distribute::__companion::unmarked_envelope;
use distribute::membership::{MemberState, Membership};
use distribute::{Bytes, NodeId};

use crate::error::StoreError;
use crate::key::SHARDS;
use crate::ownership::{HostId, HostRow, ListedHost, Request, Response, ShardRow, Status};
use crate::stats::HostStatus;
use crate::store::host_row::{StoredHost, stored_host};
use crate::store::{Change, DynStore, HOST_PREFIX, IMPORT_ROW, Row, SHARD_PREFIX, shard_row};

/// The nodes of the hosts.
pub(super) type Nodes = BTreeMap<HostId, NodeId>;

/// The rows of one kind.
pub(super) struct Rows<'a> {
    pub(super) store: &'a dyn DynStore,
    pub(super) kind: &'a str,
    pub(super) node: &'a NodeId,
    pub(super) membership: &'a Membership,
}

impl Rows<'_> {
    /// Runs a request of the state machine. A read also returns the nodes.
    pub(super) async fn execute(&self, request: Request) -> Result<(Response, Option<Nodes>), StoreError> {
        let host_row = |id: HostId| format!("{HOST_PREFIX}{id:016x}");
        let changes: Vec<_> = match request {
            Request::Read { with_shards } => {
                let rows = self.store.rows(self.kind, if with_shards { "" } else { HOST_PREFIX }).await?;
                return self.read(rows, with_shards).map(|(response, nodes)| (response, Some(nodes)));
            }
            Request::Renew(id, (version, row)) => {
                vec![Change { name: host_row(id), version, value: Some(self.host_value(row)) }]
            }
            Request::Delete(hosts) => {
                hosts.into_iter().map(|(id, version)| Change { name: host_row(id), version, value: None }).collect()
            }
            Request::Assign(shards) => {
                let change = |(shard, (version, row)): (u16, (u64, ShardRow))| {
                    let value = [&row.owner.to_be_bytes()[..], &row.state_version.to_be_bytes()].concat();
                    Change { name: shard_row(shard), version, value: Some(value.into()) }
                };
                shards.into_iter().map(change).collect()
            }
        };
        Ok((Response::Swapped(self.store.swap(self.kind, &changes).await?), None))
    }

    fn host_value(&self, row: HostRow) -> Bytes {
        let HostRow { status, lease_duration, state_version, epochs } = row;
        // Rounded up, because the others must wait at least as long as the lease lasts.
        let lease_ms = lease_duration.as_nanos().div_ceil(1_000_000) as u32;
        let host = StoredHost { node: self.node.clone(), status: status.into(), lease_ms, state_version, epochs };
        unmarked_envelope(&host).expect("its fields are plain values").to_bytes()
    }

    /// Fails if a row is unreadable, because its host may still serve shards.
    fn read(&self, rows: Vec<Row>, with_shards: bool) -> Result<(Response, Nodes), StoreError> {
        let mut hosts = Vec::new();
        let mut nodes = Nodes::new();
        let mut shards = with_shards.then(|| vec![None; SHARDS.into()]);
        for Row { name, version, value } in rows {
            let invalid = || StoreError::InvalidContent(format!("row {name:?} of {:?} is unreadable", self.kind));
            if let (Some(number), Some(shards)) = (name.strip_prefix(SHARD_PREFIX), &mut shards) {
                let shard = number.parse().ok().and_then(|shard: usize| shards.get_mut(shard));
                let (shard, row) = shard.zip(shard_value(&value)).ok_or_else(invalid)?;
                *shard = Some((version, row));
            } else if name == IMPORT_ROW {
                return Err(StoreError::InvalidContent(format!(
                    "the import of {:?} is unfinished; repeat it, or call `store::abandon_import`",
                    self.kind
                )));
            } else if let Some(id) = name.strip_prefix(HOST_PREFIX) {
                let id = HostId::from_str_radix(id, 16).map_err(|_| invalid())?;
                let StoredHost { node, status, lease_ms, state_version, epochs } =
                    stored_host(value).ok_or_else(invalid)?;
                let lease_duration = Duration::from_millis(lease_ms.into());
                let row = HostRow { status: status.into(), lease_duration, state_version, epochs };
                let is_member = self
                    .membership
                    .member(node.name())
                    .is_some_and(|it| it.id == node && it.state == MemberState::Alive);
                hosts.push(ListedHost { id, version, row, is_member });
                nodes.insert(id, node);
            }
        }
        Ok((Response::Rows { hosts, shards }, nodes))
    }
}

fn shard_value(value: &[u8]) -> Option<ShardRow> {
    let (owner, rest) = value.split_first_chunk()?;
    Some(ShardRow { owner: u64::from_be_bytes(*owner), state_version: u32::from_be_bytes(*rest.first_chunk()?) })
}

impl From<Status> for HostStatus {
    fn from(status: Status) -> Self {
        match status {
            Status::Joining => Self::Joining,
            Status::Active => Self::Active,
            Status::Isolated => Self::Isolated,
            Status::Draining => Self::Draining,
        }
    }
}

impl From<HostStatus> for Status {
    fn from(status: HostStatus) -> Self {
        match status {
            HostStatus::Joining | HostStatus::Unknown => Self::Joining,
            HostStatus::Active => Self::Active,
            HostStatus::Isolated => Self::Isolated,
            HostStatus::Draining => Self::Draining,
        }
    }
}
