//! Adds the stored keys to the index of timers. A build with other timers, or with none, has saved them without their times.
//!
//! Each set of timers has a row in the store, whose name is `timers/` and a hash of the set. Its value has 8 bytes for each shard,
//! in big-endian order: the last epoch in which the index was complete for this set. An owner continues from the epoch before
//! its own. Any other owner in between leaves a gap, and the keys of the shard are then read again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use distribute::Bytes;
use distribute::message::Envelope;
use futures_util::{StreamExt, stream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{RETRY_DELAY, write_index};
use crate::error::StoreError;
use crate::host::Host;
use crate::key::{Key, SHARDS};
use crate::protocol::Rejection;
use crate::shards::Epochs;
use crate::store::{Change, KeyScan, Row, TimedState, digest};
use crate::{TARGET, catch_panic};

const PREFIX: &str = "timers/";

/// Number of the entities that are activated at a time.
const CONCURRENCY: usize = 64;

/// Limit of the time before the next pass over shards with failing keys. It doubles from [`RETRY_DELAY`].
const MAX_PAUSE: Duration = Duration::from_hours(1);

pub(in crate::host) async fn run(host: Arc<Host>) {
    let kind = host.kind.name;
    let mut changes = host.shards.epochs();
    // The shards whose index is complete.
    let complete = watch::Sender::new(Epochs::new());
    // A pass can take long, and the next owner needs the continued epochs.
    let incomplete = watch::Sender::new(Epochs::new());
    let note = async {
        let mut completions = complete.subscribe();
        loop {
            let owned = changes.borrow_and_update().clone();
            let indexed = completions.borrow_and_update().clone();
            let Ok(missing) = note_complete(&host, owned, &indexed).await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            incomplete.send_replace(missing);
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                _ = completions.changed() => {}
            }
        }
    };
    let index = async {
        let mut wanted = incomplete.subscribe();
        let mut pause = RETRY_DELAY;
        loop {
            let mut shards = wanted.borrow_and_update().clone();
            shards.retain(|shard, epoch| complete.borrow().get(shard) != Some(epoch));
            if shards.is_empty() {
                pause = RETRY_DELAY;
                let _ = wanted.changed().await;
                continue;
            }
            match pass(&host, &shards).await {
                Ok(failed) => {
                    shards.retain(|shard, _| !failed.contains(shard));
                    if !shards.is_empty() {
                        complete.send_modify(|complete| complete.extend(shards));
                    }
                    if !failed.is_empty() {
                        tracing::warn!(target: TARGET, kind, shards = failed.len(), "cannot index the timers of some stored keys");
                        let _ = timeout(pause, host.shards.epochs().changed()).await;
                        pause = MAX_PAUSE.min(2 * pause);
                    }
                }
                Err(error) => {
                    return tracing::warn!(target: TARGET, kind, error = error.to_string(), "cannot index the timers of the stored keys");
                }
            }
        }
    };
    tokio::select! {
        biased;
        never = note => never,
        () = index => {}
    }
}

fn epochs_of(row: Option<&Row>) -> Vec<u64> {
    let value = row.map_or(&[][..], |row| &row.value);
    let mut epochs: Vec<_> = value.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
    epochs.resize(SHARDS.into(), 0);
    epochs
}

/// Stores the epochs of the owned shards whose index is complete, and returns the other shards.
async fn note_complete(host: &Host, mut owned: Epochs, indexed: &Epochs) -> Result<Epochs, StoreError> {
    let (shards, kind) = (&host.shards, host.kind.name);
    let hash = u128::from_be_bytes(digest(format!("{} {:?}", host.kind.version, host.kind.timers).as_bytes()));
    let name = format!("{PREFIX}{hash:032x}");
    while !owned.is_empty() {
        let rows = shards.ask_store(shards.lease_duration(), shards.store.rows(kind, PREFIX)).await?;
        let row = rows.iter().find(|row| row.name == name);
        let stored = epochs_of(row);
        let mut noted = stored.clone();
        let mut missing = Epochs::new();
        for (&shard, &epoch) in &owned {
            let last = &mut noted[usize::from(shard)];
            if *last >= epoch || *last > 0 && *last + 1 == epoch || indexed.get(&shard) == Some(&epoch) {
                *last = epoch.max(*last);
            } else {
                missing.insert(shard, epoch);
            }
        }
        if noted == stored {
            return Ok(missing);
        }
        let value = Bytes::from_iter(noted.iter().flat_map(|epoch| epoch.to_be_bytes()));
        let mut changes =
            vec![Change { name: name.clone(), version: row.map_or(0, |row| row.version), value: Some(value) }];
        // No owner can continue from these rows.
        let is_obsolete =
            |row: &&Row| row.name != name && epochs_of(Some(row)).iter().zip(&noted).all(|(old, new)| old < new);
        changes.extend(rows.iter().filter(is_obsolete).map(|row| Change {
            name: row.name.clone(),
            version: row.version,
            value: None,
        }));
        if shards.ask_store(shards.lease_duration(), shards.store.swap(kind, &changes)).await?.first() == Some(&true) {
            return Ok(missing);
        }
        owned.retain(|shard, epoch| shards.epochs().borrow().get(shard) == Some(epoch));
    }
    Ok(owned)
}

/// Indexes the keys of some shards, and returns the shards with a key that has failed. Fails only for a lasting reason.
async fn pass(host: &Arc<Host>, shards: &Epochs) -> Result<BTreeSet<u16>, StoreError> {
    let mut failed = BTreeSet::new();
    let mut scan = KeyScan::new("");
    let mut count = 0;
    loop {
        let started = Instant::now();
        let mut keys = match host.shards.scan_keys(&scan).await {
            Ok(keys) => keys,
            Err(error @ StoreError::Unsupported(_)) => return Err(error),
            Err(_) => {
                sleep(RETRY_DELAY).await;
                continue;
            }
        };
        let Some(last) = keys.last() else { break };
        scan.continue_after(last);
        keys.retain(|key| shards.contains_key(&key.shard()));
        let index = |key: Key| {
            let (host, epoch) = (host.clone(), shards[&key.shard()]);
            async move { (key.shard(), index_key(&host, key, epoch).await) }
        };
        let mut results = stream::iter(keys).map(index).buffer_unordered(CONCURRENCY);
        while let Some((shard, result)) = results.next().await {
            match result {
                Some(is_written) => count += u64::from(is_written),
                None => _ = failed.insert(shard),
            }
        }
        // Calls get at least half of the store.
        sleep(started.elapsed()).await;
    }
    if count > 0 {
        tracing::info!(target: TARGET, kind = host.kind.name, keys = count, "timers of stored keys indexed");
    }
    Ok(failed)
}

/// Returns whether the key has needed a write, or `None` if it has failed.
async fn index_key(host: &Arc<Host>, key: Key, epoch: u64) -> Option<bool> {
    while host.shards.epochs().borrow().get(&key.shard()) == Some(&epoch) {
        match host.shards.load(key.clone()).await {
            Ok(stored) if !is_late(host, &key, &stored)? => return Some(false),
            // Only the entity may write, because the store would take any other write for a later one.
            Ok(_) => match write_index(host, &key).await {
                Ok(()) => return Some(true),
                Err(Rejection::Refused { .. } | Rejection::Aborted(_)) => return None,
                Err(_) => {}
            },
            Err(error) if error.is_permanent() => return None,
            Err(_) => {}
        }
        sleep(RETRY_DELAY).await;
    }
    // The epoch has ended, so it is no longer noted.
    Some(false)
}

/// Returns whether the index lacks the time of a key, or has a later one. Returns `None` if its state is unreadable.
fn is_late(host: &Host, key: &Key, TimedState { state, due }: &TimedState) -> Option<bool> {
    let Some(state) = state else { return Some(false) };
    let envelope = Envelope::from_bytes(state.clone()).ok()?;
    let node = host.shards.node.upgrade()?;
    let times =
        catch_panic(|| (host.kind.decode)(&envelope, &node).map(|state| (host.kind.times)(&state))).ok()?.ok()?;
    Some(host.timers.due(key, &times).is_some_and(|time| due.is_none_or(|due| time < due)))
}
