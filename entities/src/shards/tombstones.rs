//! Removal of the rows of deleted keys. Such a row rejects late writes until its shard has a new epoch.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Shards;
use crate::error::StoreError;
use crate::store::KeyScan;
use crate::{TARGET, lock};

/// Deletions after which a shard gets a new epoch. A stable cluster would otherwise keep its epochs.
const DELETIONS_PER_EPOCH: u64 = 1000;

/// Minimum time between two passes over the keys, and the time after a failure.
const PASS_INTERVAL: Duration = Duration::from_secs(60);

/// Pause after a page, in multiples of the time that the page took.
const PAUSE_FACTOR: u32 = 20;

/// Only an idle shard qualifies, because a move drops the methods that take long.
pub(super) fn shard_to_renew(shards: &Shards) -> Option<u16> {
    shards.idle_shard_with(DELETIONS_PER_EPOCH)
}

/// Goes through all keys whenever epochs have changed. One host does this for the kind.
pub(super) async fn remove(shards: Arc<Shards>) {
    let mut epochs_of_last_pass = 0;
    loop {
        sleep(PASS_INTERVAL).await;
        let epochs = lock(&shards.report).table.epochs;
        if std::mem::replace(&mut epochs_of_last_pass, epochs) == epochs {
            continue;
        }
        match pass(&shards).await {
            Ok(()) => {}
            Err(StoreError::Unsupported(_)) => {}
            Err(error) => {
                tracing::warn!(target: TARGET, kind = shards.kind.name, error = error.to_string(), "cannot remove deleted keys")
            }
        }
    }
}

async fn pass(shards: &Shards) -> Result<(), StoreError> {
    let mut scan = KeyScan::new("");
    while shards.is_open(0) {
        let started = Instant::now();
        match timeout(shards.settings.lease_duration, shards.store.remove_tombstones(shards.kind.name, &scan)).await {
            Ok(Ok(None)) => break,
            Ok(Ok(Some(last))) => {
                scan.continue_after(&last);
                sleep(PAUSE_FACTOR * started.elapsed()).await;
            }
            Ok(Err(error)) if error.is_permanent() => return Err(error),
            Ok(Err(_)) | Err(_) => sleep(PASS_INTERVAL).await,
        }
    }
    Ok(())
}
