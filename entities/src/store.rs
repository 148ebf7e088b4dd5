//! Stores, which keep the state of entities and decide which host owns them.
//!
//! | store | use |
//! |---|---|
//! | `SqliteStore` | processes on one machine, or the node that serves a [`RemoteStore`] |
//! | `PostgresStore` | clusters that must survive the loss of any machine |
//! | `ReplicatedStore` | the same without a database server; it is new |
//! | [`RemoteStore`] | one node serves its store to the others |
//! | [`MemoryStore`] | tests, with injected faults |
//!
//! Implement [`Store`] for another database, and test it with [`conformance`]. The library does not encrypt the stored
//! state.
//!
//! # Backups
//! A backup of the database contains the entities, the queues and the outboxes. For SQLite, use `SqliteStore::backup`.
//! To move to another kind of store, use [`export`] and [`import`].
//!
//! Stop all hosts before you restore a backup. After a restore, the messages of queues that were unfinished at the time of the
//! backup run again.
//!
//! A running host notices within a fifth of its lease that its store has *gone back*: that it is older than before, or empty. The
//! host then stops all work, and reports that in its health and in the errors of calls. A new host of its cluster refuses that
//! store too. All continue when the right store returns. Until a host has noticed it, its saves replace only the state that it has
//! loaded, provided that the store implements [`Store::save_checked`].
//!
//! # Tables
//! The stores for SQLite and PostgreSQL create their tables when they first need them. All later versions of this crate
//! can open these tables.
//!
//! | table | content | created by |
//! |---|---|---|
//! | `distribute_entities_states` | a row for each stored key | the first use of the store |
//! | `distribute_entities_rows` | the hosts, and the owners of the shards | the first use of the store |
//! | `distribute_entities_format` | the version of the format | the first use of the store |
//! | `distribute_entities_timers` | the times of the timers | the first host of a kind with timers |
//! | `distribute_entities_records` | the messages of queues and outboxes | the first use of a queue |
//! | `distribute_entities_commits`, `distribute_entities_commit_floor` | numbers which show that a file lacks its log | the first write to SQLite |
//!
//! A deleted key keeps a row whose `state` is `NULL`, so that the store can reject late writes to it. One of the hosts
//! removes such rows in the background, after their [shard](crate::Hosting#ownership) has moved. A shard with many
//! deletions moves for this purpose, at a time when none of its entities is busy.

#[cfg(any(feature = "sqlite", feature = "_voters"))]
pub(crate) mod backup_file;
mod checked;
mod checkpoint;
pub mod conformance;
pub(crate) mod host_row;
mod keys;
mod memory;
mod operations;
#[cfg(feature = "postgres")]
mod postgres;
mod records;
mod remote;
mod repeat;
#[cfg(feature = "replicated")]
mod replicated;
mod scans;
#[cfg(feature = "sqlite")]
mod sqlite;
mod transfer;
mod users;
#[cfg(feature = "_voters")]
pub(crate) mod voters;

use std::any::type_name;
use std::future::ready;

use distribute::{Bytes, Message};
use serde::{Deserialize, Serialize};

pub use self::checked::{CheckedWrite, SaveOutcome};
pub(crate) use self::checked::{Digest, digest};
pub(crate) use self::checkpoint::Checkpoint;
pub use self::keys::{Keys, keys};
pub use self::memory::{Fault, MemoryStore, StoreOperation};
pub(crate) use self::operations::DynStore;
#[cfg(feature = "postgres")]
pub use self::postgres::PostgresStore;
pub use self::records::{Record, RecordRemoval, RecordScan, RecordWrite};
pub use self::remote::RemoteStore;
pub(crate) use self::repeat::{Cause, WriteFailure, repeat_write};
#[cfg(feature = "replicated")]
pub use self::replicated::{BackupInfo, ReplicatedStore};
pub use self::scans::{KeyScan, TimedState, TimerChange, TimerScan};
#[cfg(feature = "sqlite")]
pub use self::sqlite::SqliteStore;
pub use self::transfer::{abandon_import, export, import};
use crate::BoxFuture;
use crate::error::StoreError;
pub use crate::error::TransferError;
use crate::key::Key;
use crate::warnings::warn_of_unchecked_saves;

/// Size of the states in one load or save, in bytes, from which no more are added.
pub const BATCH_SIZE: usize = 4 << 20;

/// Storage for the entities of any number of kinds.
///
/// A kind has *rows*, which describe its hosts and shards, *states* by key, and *records*. Each operation must be
/// linearizable, and its changes durable when it returns. An operation that is dropped, or that fails with
/// [`Unavailable`](StoreError::Unavailable), may still take effect later, but only once. After other errors it has no
/// effect. A host treats a panic of an operation as `Unavailable`.
///
/// Values are [`distribute::Bytes`].
///
/// The methods with a default are optional. Timers need `save_checked`, `load_timed` and `scan_timers`. Queues, and
/// entities that send to them, need `scan_keys` and the three methods for records.
///
/// A process can be paused at any time, so an operation should not hold a lock between two steps of the client.
pub trait Store: Send + Sync + 'static {
    /// Returns the rows whose names start with `prefix`, in any order. They are from one snapshot.
    fn rows(&self, kind: &str, prefix: &str) -> impl Future<Output = Result<Vec<Row>, StoreError>> + Send;

    /// Makes each change whose row has the expected version, and returns for each whether it was made. The names of the
    /// changes differ from each other.
    fn swap(&self, kind: &str, changes: &[Change]) -> impl Future<Output = Result<Vec<bool>, StoreError>> + Send;

    /// Returns the states of the first keys, with `None` for a missing or deleted one. It returns at least one, and
    /// should stop once they have [`BATCH_SIZE`] bytes.
    fn load(&self, kind: &str, keys: &[Key]) -> impl Future<Output = Result<Vec<Option<Bytes>>, StoreError>> + Send;

    /// Makes each write whose epoch is the version of its [shard row](Write::shard_row), atomically with that check.
    /// Returns for each write whether the check has passed; otherwise the write is *fenced*.
    ///
    /// A write that passes is skipped if its key has a write of the same epoch with the same or a higher sequence. This
    /// also holds after a deletion.
    fn save(&self, kind: &str, writes: &[Write]) -> impl Future<Output = Result<Vec<bool>, StoreError>> + Send;

    /// Like [`save`](Self::save), but makes a write only if it [may replace](CheckedWrite::may_replace) the stored one,
    /// atomically with both checks. The keys of the writes of one epoch differ from each other. Hosts save with this
    /// method, so a store that wraps another one should forward it.
    ///
    /// The default calls `save`, and finds no conflicts. An entity can then overwrite state that it has not loaded: after
    /// the restore of a backup, or after a load from a former primary of the database. It logs a warning once.
    fn save_checked(
        &self,
        kind: &str,
        writes: &[CheckedWrite],
    ) -> impl Future<Output = Result<Vec<SaveOutcome>, StoreError>> + Send {
        async move {
            if checked::has_timers(writes) {
                return Err(unsupported("save_checked"));
            }
            warn_of_unchecked_saves(type_name::<Self>());
            self.save(kind, &checked::without_checks(writes)).await.map(checked::outcomes)
        }
    }

    /// Like [`load`](Self::load), with the time of each key in the index of timers, from the same snapshot. The default
    /// fails with [`StoreError::Unsupported`], as do the following defaults.
    fn load_timed(&self, kind: &str, keys: &[Key]) -> impl Future<Output = Result<Vec<TimedState>, StoreError>> + Send {
        let _ = (kind, keys);
        ready(Err(unsupported("load_timed")))
    }

    /// Returns the first times and keys of a page of the index of timers. Only an empty result ends a scan.
    fn scan_timers(
        &self,
        kind: &str,
        scan: &TimerScan,
    ) -> impl Future<Output = Result<Vec<(u64, Key)>, StoreError>> + Send {
        let _ = (kind, scan);
        ready(Err(unsupported("scan_timers")))
    }

    /// Returns the first keys of a page, without deleted ones. Only an empty result ends a scan.
    fn scan_keys(&self, kind: &str, scan: &KeyScan) -> impl Future<Output = Result<Vec<Key>, StoreError>> + Send {
        let _ = (kind, scan);
        ready(Err(unsupported("scan_keys")))
    }

    /// Examines a page of the stored and deleted keys, and returns the last one. Forgets each deleted key whose epoch is
    /// below the version of its shard row. Within its epoch, a deletion must still reject late writes.
    fn remove_tombstones(
        &self,
        kind: &str,
        scan: &KeyScan,
    ) -> impl Future<Output = Result<Option<Key>, StoreError>> + Send {
        let _ = (kind, scan);
        ready(Err(unsupported("remove_tombstones")))
    }

    /// Like [`save_checked`](Self::save_checked), and adds the records of each saved write atomically with its state. A write
    /// without a state is saved unless it is fenced. An existing record stays as it is.
    ///
    /// A write that [repeats](RecordWrite::repeats) the stored one is saved, but **adds no records**, because they may have
    /// been removed since.
    fn save_with_records(
        &self,
        kind: &str,
        writes: &[RecordWrite],
    ) -> impl Future<Output = Result<Vec<SaveOutcome>, StoreError>> + Send {
        let _ = (kind, writes);
        ready(Err(unsupported("save_with_records")))
    }

    /// Returns the first records of a page, from one snapshot. Only an empty result ends a scan.
    fn scan_records(
        &self,
        kind: &str,
        scan: &RecordScan,
    ) -> impl Future<Output = Result<Vec<Record>, StoreError>> + Send {
        let _ = (kind, scan);
        ready(Err(unsupported("scan_records")))
    }

    /// Makes each removal whose epoch is the version of its shard row, atomically with that check. Returns for each removal
    /// whether the check has passed, also if the record is missing.
    fn remove_records(
        &self,
        kind: &str,
        removals: &[RecordRemoval],
    ) -> impl Future<Output = Result<Vec<bool>, StoreError>> + Send {
        let _ = (kind, removals);
        ready(Err(unsupported("remove_records")))
    }

    /// Returns the maximum size of the keys and states in one save, in bytes. The default is unlimited. Hosts refuse a change
    /// whose state does not fit, so a store that wraps another one should forward this method.
    fn max_write_size(&self) -> usize {
        usize::MAX
    }

    /// Moves the changes so far from a log into the main file of the store, which stays usable. Hosts, outboxes and served
    /// stores call it when they end, so a store that wraps another one should forward it. The default does nothing.
    fn checkpoint(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        ready(Ok(()))
    }
}

fn unsupported(method: &str) -> StoreError {
    StoreError::Unsupported(method.to_owned())
}

/// A row that describes a host or a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.row")]
pub struct Row {
    /// Name of the row, of ASCII letters, digits and `/`.
    pub name: String,
    /// Is 1 for a new row, and increases by 1 with each change.
    pub version: u64,
    /// Content of the row.
    pub value: Bytes,
}

/// Conditional creation, replacement or deletion of a [`Row`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.change")]
pub struct Change {
    /// Name of the row.
    pub name: String,
    /// Version that the row must have, or 0 if it must not exist. A missing row cannot be deleted.
    pub version: u64,
    /// New content, or `None` to delete the row.
    pub value: Option<Bytes>,
}

/// A new state of an entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.write")]
pub struct Write {
    /// Key of the entity.
    pub key: Key,
    /// Epoch in which the writer owns the shard of the key. It is below 2<sup>63</sup>.
    pub epoch: u64,
    /// Orders the writes of one epoch. It is below 2<sup>63</sup>.
    pub sequence: u64,
    /// The state, or `None` to delete it.
    pub state: Option<Bytes>,
}

impl Write {
    /// Returns the name of the row whose version must be the epoch.
    pub fn shard_row(&self) -> String {
        shard_row(self.key.shard())
    }
}

pub(crate) const HOST_PREFIX: &str = "host/";

/// Row of an unfinished import. Hosts of all versions refuse to start, because it is no valid row of a host.
pub(crate) const IMPORT_ROW: &str = "host/import";

pub(crate) const SHARD_PREFIX: &str = "shard/";

pub(crate) fn shard_row(shard: u16) -> String {
    format!("{SHARD_PREFIX}{shard:04}")
}

pub(crate) type StoreFuture<'a, T> = BoxFuture<'a, Result<Vec<T>, StoreError>>;

/// Fails if a store lacks a method for records, or the permission for it.
pub(crate) async fn try_records(store: &dyn DynStore, kind: &str) -> Result<(), StoreError> {
    // No shard has the epoch 0, so the changes are fenced.
    store.save_with_records(kind, &[RecordWrite::without_state(0, 0, Vec::new())]).await?;
    store.remove_records(kind, &[RecordRemoval { shard: 0, epoch: 0, name: String::new() }]).await?;
    store.scan_records(kind, &RecordScan { limit: 1, ..RecordScan::all() }).await?;
    Ok(())
}

/// Divides items into parts of up to `max_size` bytes. A larger item is a part of its own.
pub(crate) fn parts<T>(mut items: &[T], max_size: usize, size_of: fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut size = 0;
        let fitting = items.iter().take_while(|item| {
            size += size_of(item);
            size <= max_size
        });
        items.split_off(..fitting.count().max(1))
    })
}

/// Loads the states of keys one by one, until they fill a batch.
fn load_batch<E>(
    keys: &[Key],
    mut load: impl FnMut(&Key) -> Result<Option<Bytes>, E>,
) -> Result<Vec<Option<Bytes>>, E> {
    let mut states = Vec::with_capacity(keys.len());
    let mut size = 0;
    while size < BATCH_SIZE
        && let Some(key) = keys.get(states.len())
    {
        let state = load(key)?;
        size += state.as_ref().map_or(0, Bytes::len);
        states.push(state);
    }
    Ok(states)
}

/// Checks the content of the table `distribute_entities_format`.
#[cfg(any(feature = "sqlite", feature = "postgres"))]
fn check_format(versions: &[i64]) -> Result<(), StoreError> {
    match *versions {
        [1] => Ok(()),
        [found] if found > 1 => Err(StoreError::NewerFormat { found: found.unsigned_abs(), supported: 1 }),
        _ => Err(StoreError::InvalidContent(format!("distribute_entities_format contains {versions:?}"))),
    }
}
