//! Lets a program wait only once for the leases of crashed hosts, although it starts its kinds in turn.
//!
//! A store cannot list its kinds. So it has an empty row of the kind [`LIST`] for each kind that a node has started after another
//! one. While the first host waits, its node reads the host rows of those kinds, and their leases end meanwhile.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use distribute::{Bytes, Node};
use tokio::time::timeout;

use super::Shards;
use crate::error::StoreError;
use crate::ownership::{HostId, Sighting, Sightings};
use crate::store::{Change, HOST_PREFIX};
use crate::{TARGET, lock};

const LIST: &str = "distribute.kinds";

/// Most kinds whose rows a node reads in advance.
const MAX_KINDS: usize = 256;

/// An extension of the node.
#[derive(Default)]
pub(super) struct LaterKinds {
    has_host: AtomicBool,
    sightings: Mutex<BTreeMap<String, Sightings>>,
}

impl LaterKinds {
    pub(super) fn of(node: &Node) -> Arc<Self> {
        node.extension(Self::default)
    }

    pub(super) fn take_sightings(&self, kind: &str) -> Sightings {
        lock(&self.sightings).remove(kind).unwrap_or_default()
    }

    /// Lists the kind of a host that has started, unless it is the first of its node.
    pub(super) async fn on_start(&self, shards: &Shards) {
        if !self.has_host.swap(true, Ordering::Relaxed) {
            return;
        }
        // It has no effect if the row exists.
        let changes = [Change { name: shards.kind.name.to_owned(), version: 0, value: Some(Bytes::new()) }];
        attempt(shards, shards.store.swap(LIST, &changes)).await;
    }

    /// Reads the host rows of the other listed kinds.
    pub(super) async fn look_ahead(self: Arc<Self>, shards: Arc<Shards>) {
        let kinds = attempt(&shards, shards.store.rows(LIST, "")).await.unwrap_or_default();
        for kind in kinds.into_iter().map(|row| row.name).filter(|kind| kind != shards.kind.name).take(MAX_KINDS) {
            let Some(rows) = attempt(&shards, shards.store.rows(&kind, HOST_PREFIX)).await else { return };
            let time = shards.clock.now();
            let sightings = rows.iter().filter_map(|row| {
                let id = HostId::from_str_radix(row.name.strip_prefix(HOST_PREFIX)?, 16).ok()?;
                Some((id, Sighting { version: row.version, time }))
            });
            lock(&self.sightings).entry(kind).or_insert_with(|| sightings.collect());
        }
    }
}

/// A failure only makes a later start slower, so it does not count as an error of the host.
async fn attempt<T>(shards: &Shards, operation: impl Future<Output = Result<T, StoreError>>) -> Option<T> {
    let result = timeout(shards.settings.lease_duration / 2, operation).await.ok()?;
    result
        .inspect_err(|error| tracing::debug!(target: TARGET, error = error.to_string(), "cannot use the list of kinds"))
        .ok()
}
