//! The changes of a store during an import. Its row keeps hosts away, and its epochs fence earlier imports.

use std::collections::BTreeMap;

use distribute::Bytes;

use super::{has_records, load_some, next_records};
use crate::error::TransferError;
use crate::key::{Key, SHARDS};
use crate::store::keys::next_page;
use crate::store::scans::PAGE_LEN;
use crate::store::{
    Change, CheckedWrite, DynStore, HOST_PREFIX, IMPORT_ROW, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite,
    Row, SaveOutcome, TimedState, TimerChange, Write, digest, parts, shard_row,
};

/// Values of the row of an import. Only after the check are all keys certainly its own.
const CHECKING: Bytes = Bytes::from_static(b"checking");
const WRITING: Bytes = Bytes::from_static(b"writing");

/// Value of a shard row with an owner that does not exist.
const UNOWNED: Bytes = Bytes::from_static(&[0; 12]);

/// Size of the keys and states from which a batch is saved, in bytes.
const FULL_BATCH_SIZE: usize = 512 << 10;

const DISPLACED: TransferError = TransferError::InUse("another import has started");

type Result<T> = std::result::Result<T, TransferError>;

pub(super) struct Importer<'a> {
    store: &'a dyn DynStore,
    kind: &'a str,
    /// Versions of the rows, by name.
    versions: BTreeMap<String, u64>,
    batch: Vec<CheckedWrite>,
    records: Vec<RecordWrite>,
    batch_size: usize,
}

impl<'a> Importer<'a> {
    /// Also returns whether an unfinished import may have written keys.
    async fn open(store: &'a dyn DynStore, kind: &'a str) -> Result<(Self, bool)> {
        let rows = store.rows(kind, "").await?;
        let has_written = rows.iter().any(|row| row.name == IMPORT_ROW && row.value == WRITING);
        let versions = rows.into_iter().map(|row| (row.name, row.version)).collect();
        Ok((Self { store, kind, versions, batch: Vec::new(), records: Vec::new(), batch_size: 0 }, has_written))
    }

    pub(super) async fn start(store: &'a dyn DynStore, kind: &'a str) -> Result<Self> {
        let (mut importer, has_written) = Self::open(store, kind).await?;
        if !has_written {
            importer.reserve().await?;
        }
        importer.take_over().await?;
        Ok(importer)
    }

    /// Keeps hosts away from an unused kind. An import that is running continues.
    pub(super) async fn block(store: &'a dyn DynStore, kind: &'a str) -> Result<()> {
        let (mut importer, _) = Self::open(store, kind).await?;
        if importer.versions.contains_key(IMPORT_ROW) {
            return Ok(());
        }
        importer.reserve().await?;
        importer.mark(Some(WRITING)).await
    }

    pub(super) async fn abandon(store: &'a dyn DynStore, kind: &'a str) -> Result<bool> {
        let (mut importer, has_written) = Self::open(store, kind).await?;
        if !importer.versions.contains_key(IMPORT_ROW) {
            return Ok(false);
        }
        if has_written {
            importer.take_over().await?;
            importer.remove_refused_hosts().await?;
        }
        importer.mark(None).await?;
        Ok(true)
    }

    async fn take_over(&mut self) -> Result<()> {
        self.mark(Some(WRITING)).await?;
        self.swap((0..SHARDS).map(|shard| (shard_row(shard), Some(UNOWNED))).collect()).await?;
        if has_records(self.store, self.kind).await? {
            self.clear_records().await?;
        }
        self.clear().await
    }

    /// A host writes its row before it finds that of the import, and then cannot leave. It has no shards.
    async fn remove_refused_hosts(&self) -> Result<()> {
        let hosts = self.versions.iter().filter(|(name, _)| name.starts_with(HOST_PREFIX) && *name != IMPORT_ROW);
        let changes: Vec<_> =
            hosts.map(|(name, &version)| Change { name: name.clone(), version, value: None }).collect();
        self.store.swap(self.kind, &changes).await?;
        Ok(())
    }

    async fn reserve(&mut self) -> Result<()> {
        if !self.versions.contains_key(IMPORT_ROW) {
            // Also before the row exists, because it would interrupt running hosts.
            self.check_unused().await?;
        }
        self.mark(Some(CHECKING)).await?;
        let checked = self.check_unused().await;
        if checked.is_err() {
            self.mark(None).await?;
        }
        checked
    }

    async fn check_unused(&self) -> Result<()> {
        let hosts = self.store.rows(self.kind, HOST_PREFIX).await?;
        if !self.store.scan_keys(self.kind, &KeyScan::new("")).await?.is_empty() {
            return Err(TransferError::InUse("it has keys"));
        }
        if has_records(self.store, self.kind).await? {
            return Err(TransferError::InUse("it has messages for queues"));
        }
        if hosts.iter().any(|row| row.name != IMPORT_ROW) {
            return Err(TransferError::InUse("it has a host; if that has crashed, start one and shut it down"));
        }
        Ok(())
    }

    /// Deletes the keys of an unfinished import, whose input may have been another or a damaged one.
    async fn clear(&mut self) -> Result<()> {
        let mut scan = KeyScan::new("");
        while let Some(mut keys) = next_page(self.store, self.kind, &mut scan).await? {
            while !keys.is_empty() {
                for (key, TimedState { state, due }) in load_some(self.store, self.kind, &mut keys).await? {
                    let write = Write { epoch: self.epoch(key.shard()), key, sequence: 0, state: None };
                    let timer = if due.is_some() { TimerChange::Remove } else { TimerChange::Keep };
                    self.batch.push(CheckedWrite { write, expected: state.as_deref().map(digest), timer });
                }
            }
            self.flush().await?;
        }
        Ok(())
    }

    async fn clear_records(&self) -> Result<()> {
        let mut scan = RecordScan::all();
        while let Some(records) = next_records(self.store, self.kind, &mut scan).await? {
            let removal = |Record { shard, name, .. }| RecordRemoval { shard, epoch: self.epoch(shard), name };
            let removals: Vec<_> = records.into_iter().map(removal).collect();
            for part in parts(&removals, self.store.max_write_size(), RecordRemoval::encoded_size) {
                if self.store.remove_records(self.kind, part).await?.contains(&false) {
                    return Err(DISPLACED);
                }
            }
        }
        Ok(())
    }

    /// Adds a record to the batch, and returns whether that is full.
    pub(super) fn add_record(&mut self, record: Record) -> bool {
        let shard = record.shard;
        self.batch_size += record.encoded_size();
        self.records.push(RecordWrite::without_state(shard, self.epoch(shard), vec![record]));
        self.records.len() >= PAGE_LEN.into() || self.batch_size >= FULL_BATCH_SIZE
    }

    /// Adds an entity to the batch, and returns whether that is full.
    pub(super) fn add(&mut self, key: Key, TimedState { state, due }: TimedState) -> bool {
        self.batch_size += key.len() + state.as_ref().map_or(0, Bytes::len);
        let write = Write { epoch: self.epoch(key.shard()), key, sequence: 1, state };
        self.batch.push(CheckedWrite { write, expected: None, timer: due.map_or(TimerChange::Keep, TimerChange::Set) });
        self.batch.len() >= PAGE_LEN.into() || self.batch_size >= FULL_BATCH_SIZE
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        let records = std::mem::take(&mut self.records);
        self.batch_size = 0;
        let max_size = self.store.max_write_size();
        for writes in parts(&records, max_size, RecordWrite::encoded_size) {
            if self.store.save_with_records(self.kind, writes).await? != vec![SaveOutcome::Saved; writes.len()] {
                return Err(DISPLACED);
            }
        }
        for writes in parts(&batch, max_size, CheckedWrite::encoded_size) {
            if self.store.save_checked(self.kind, writes).await? != vec![SaveOutcome::Saved; writes.len()] {
                return Err(DISPLACED);
            }
        }
        Ok(())
    }

    /// Raises each epoch to at least its exported value, and admits hosts.
    pub(super) async fn finish(mut self, mut shards: Vec<Row>) -> Result<()> {
        self.flush().await?;
        while !shards.is_empty() {
            self.swap(shards.iter().map(|shard| (shard.name.clone(), Some(shard.value.clone()))).collect()).await?;
            shards.retain(|shard| self.versions[&shard.name] < shard.version);
        }
        let removed = self.mark(None).await;
        // Without its row, the import is complete and cannot be repeated.
        if matches!(removed, Err(TransferError::Store(_))) && self.store.rows(self.kind, IMPORT_ROW).await?.is_empty() {
            return Ok(());
        }
        removed
    }

    fn epoch(&self, shard: u16) -> u64 {
        self.versions[&shard_row(shard)]
    }

    async fn mark(&mut self, value: Option<Bytes>) -> Result<()> {
        self.swap(vec![(IMPORT_ROW.to_owned(), value)]).await
    }

    async fn swap(&mut self, rows: Vec<(String, Option<Bytes>)>) -> Result<()> {
        let mut changes = Vec::new();
        for (name, value) in rows {
            let version = self.versions.entry(name.clone()).or_default();
            changes.push(Change { name, version: *version, value });
            *version += 1;
        }
        if self.store.swap(self.kind, &changes).await? == vec![true; changes.len()] { Ok(()) } else { Err(DISPLACED) }
    }
}
