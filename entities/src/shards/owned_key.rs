//! A key whose state and records a task of this crate manages itself, instead of a runner. Sections of queues are such keys.

use std::sync::Arc;

use distribute::{Bytes, Effect};
use tokio::sync::watch;

use super::Shards;
use crate::error::StoreError;
use crate::key::Key;
use crate::phase::Phase;
use crate::store::{
    Cause, CheckedWrite, Digest, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, TimerChange, Write, digest,
    parts,
};

/// The right to change a key in one epoch. A move of its shard waits until this is dropped.
pub(crate) struct OwnedKey {
    shards: Arc<Shards>,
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

impl Shards {
    /// Returns `None` unless the shard is open. The caller makes sure that a key has one owner per epoch.
    pub(crate) fn own(self: &Arc<Self>, key: &Key) -> Option<OwnedKey> {
        let (epoch, phase) = self.enter(key.shard())?;
        Some(OwnedKey { shards: self.clone(), key: key.clone(), epoch, phase, stored: None })
    }

    pub(crate) fn max_write_size(&self) -> usize {
        self.store.max_write_size()
    }

    pub(crate) async fn scan_keys(&self, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        self.ask_store(2 * self.settings.lease_duration, self.store.scan_keys(self.kind.name, scan)).await
    }
}

impl OwnedKey {
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) async fn load(&mut self) -> Result<Option<Bytes>, StoreError> {
        let state = self.shards.load(self.key.clone()).await?.state;
        self.stored = state.as_deref().map(digest);
        Ok(state)
    }

    /// Repeats one write until the store has responded to it.
    pub(crate) async fn save(
        &mut self,
        state: Bytes,
        records: Vec<Record>,
        is_replacement: bool,
    ) -> Result<(), SaveFailure> {
        let new = digest(&state);
        let state = Some(state);
        let write = Write { key: self.key.clone(), epoch: self.epoch, sequence: self.shards.next_sequence(), state };
        let write =
            RecordWrite::with_state(CheckedWrite { write, expected: self.stored, timer: TimerChange::Keep }, records);
        let write = RecordWrite { is_replacement, ..write };
        let saved = self.shards.save(write, |error, _| error.effect() == Effect::NotDone).await;
        saved.map_err(|failure| match failure.cause {
            Cause::Fenced | Cause::Conflict => SaveFailure::Outdated,
            Cause::Store(error) => SaveFailure::Refused(error, failure.effect),
        })?;
        self.stored = Some(new);
        Ok(())
    }

    pub(crate) async fn scan(&self, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        let shards = &self.shards;
        shards.ask_store(2 * shards.settings.lease_duration, shards.store.scan_records(shards.kind.name, scan)).await
    }

    /// Returns the number of the records, if all are removed.
    pub(crate) fn remove(&self, names: Vec<String>) -> impl Future<Output = Option<usize>> + use<> {
        let shards = self.shards.clone();
        let shard = self.key.shard();
        let removals: Vec<_> = names.into_iter().map(|name| RecordRemoval { shard, epoch: self.epoch, name }).collect();
        async move {
            for part in parts(&removals, shards.max_batch_size(), RecordRemoval::encoded_size) {
                let removal = shards.store.remove_records(shards.kind.name, part);
                if shards.ask_store(2 * shards.settings.lease_duration, removal).await != Ok(vec![true; part.len()]) {
                    return None;
                }
            }
            Some(removals.len())
        }
    }
}
