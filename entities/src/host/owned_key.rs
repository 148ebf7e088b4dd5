//! A key whose state and records a task of this crate manages itself, instead of a runner. Sections of queues are such keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use distribute::{Bytes, Effect};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Host;
use super::batcher::{self, MAX_SAVE_DELAY, MIN_SAVE_DELAY};
use crate::error::{HostError, StoreError};
use crate::key::Key;
use crate::lock;
use crate::phase::Phase;
use crate::protocol::Rejection;
use crate::queue::outbox::Epochs;
use crate::store::{
    CheckedWrite, Digest, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, SaveOutcome, TimerChange, Write,
    digest, parts,
};

/// The right to change a key in one epoch. A move of its shard waits until this is dropped.
pub(crate) struct OwnedKey {
    host: Arc<Host>,
    key: Key,
    epoch: u64,
    pub(crate) phase: watch::Receiver<Phase>,
    /// Identifies the bytes of the last load or save.
    stored: Option<Digest>,
}

pub(crate) enum SaveFailure {
    /// With the effect `Unknown`, an earlier attempt may take effect until the next save, which then is outdated.
    Refused(StoreError, Effect),
    /// The store has another state, or the shard another owner.
    Outdated,
}

impl Host {
    /// Returns `None` unless the shard is open. The caller makes sure that a key has one owner per epoch.
    pub(crate) fn own(self: &Arc<Self>, key: &Key) -> Option<OwnedKey> {
        let (epoch, phase) = lock(&self.activations).enter(key.shard())?;
        Some(OwnedKey { host: self.clone(), key: key.clone(), epoch, phase, stored: None })
    }

    pub(crate) fn check_lease(&self) -> Result<(), Rejection> {
        if self.has_lease() { Ok(()) } else { Err(self.no_lease()) }
    }

    pub(crate) fn epochs(&self) -> watch::Receiver<Epochs> {
        self.epochs.subscribe()
    }

    pub(crate) fn max_write_size(&self) -> usize {
        self.store.dyn_max_write_size()
    }

    pub(crate) async fn scan_keys(&self, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        self.ask_store(2 * self.settings.lease_duration, self.store.dyn_scan_keys(self.kind.name, scan)).await
    }
}

impl OwnedKey {
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) async fn load(&mut self) -> Result<Option<Bytes>, StoreError> {
        let state = batcher::submit(&self.host, self.key.clone()).await?.state;
        self.stored = state.as_deref().map(digest);
        Ok(state)
    }

    /// Repeats one write until the store has responded to it.
    pub(crate) async fn save(&mut self, state: Bytes, records: Vec<Record>) -> Result<(), SaveFailure> {
        let new = digest(&state);
        let sequence = self.host.sequence.fetch_add(1, Ordering::Relaxed);
        let write = Write { key: self.key.clone(), epoch: self.epoch, sequence, state: Some(state) };
        let write =
            RecordWrite::with_state(CheckedWrite { write, expected: self.stored, timer: TimerChange::Keep }, records);
        let mut delay = MIN_SAVE_DELAY;
        let mut effect = Effect::NotDone;
        loop {
            match batcher::submit(&self.host, write.clone()).await {
                Ok(SaveOutcome::Saved) => {
                    self.stored = Some(new);
                    return Ok(());
                }
                Ok(SaveOutcome::Fenced | SaveOutcome::Conflict) => {
                    self.host.hint.notify_one();
                    return Err(SaveFailure::Outdated);
                }
                Err(error) if error.effect() == Effect::NotDone => return Err(SaveFailure::Refused(error, effect)),
                Err(_) => effect = Effect::Unknown,
            }
            sleep(delay).await;
            delay = MAX_SAVE_DELAY.min(2 * delay);
        }
    }

    pub(crate) async fn scan(&self, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        let host = &self.host;
        host.ask_store(2 * host.settings.lease_duration, host.store.dyn_scan_records(host.kind.name, scan)).await
    }

    /// Returns the number of the records, if all are removed.
    pub(crate) fn remove(&self, names: Vec<String>) -> impl Future<Output = Option<usize>> + use<> {
        let host = self.host.clone();
        let shard = self.key.shard();
        let removals: Vec<_> = names.into_iter().map(|name| RecordRemoval { shard, epoch: self.epoch, name }).collect();
        async move {
            for part in parts(&removals, host.max_batch_size(), RecordRemoval::encoded_size) {
                let removal = host.store.dyn_remove_records(host.kind.name, part);
                if host.ask_store(2 * host.settings.lease_duration, removal).await != Ok(vec![true; part.len()]) {
                    return None;
                }
            }
            Some(removals.len())
        }
    }
}

/// Fails if the store cannot keep owned keys.
pub(super) async fn try_each_method(host: &Host) -> Result<(), StoreError> {
    crate::store::try_records(&*host.store, host.kind.name).await?;
    host.store.dyn_scan_keys(host.kind.name, &KeyScan { limit: 1, ..KeyScan::new("") }).await?;
    Ok(())
}

/// Outboxes accept messages without asking a host, so each host must be able to receive and to save the largest one.
pub(super) fn check_size(max_message_size: usize) -> Result<(), HostError> {
    if max_message_size < 4_000_000 {
        return Err(HostError::InvalidSetting(
            "hosts of queues and their store need a `max_message_size` of at least 4 MB",
        ));
    }
    Ok(())
}
