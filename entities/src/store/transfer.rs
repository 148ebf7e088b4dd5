//! Export and import of one kind.

mod file;
mod importer;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep_until};

use self::file::{Reader, Writer};
use self::importer::Importer;
use super::keys::next_page;
use super::{DynStore, IMPORT_ROW, KeyScan, Record, RecordScan, Row, SHARD_PREFIX, Store, TimedState};
use crate::BoxFuture;
use crate::error::{StoreError, TransferError};
use crate::key::Key;
use crate::protocol::QUEUE_KIND;
use crate::store::host_row::lease_duration;

type Progress<'a> = &'a mut (dyn FnMut(u64) + Send);
type Transfer<'a> = BoxFuture<'a, Result<u64, TransferError>>;

/// Writes the keys, states, timers, records and epochs of a kind, and returns the number of keys. `progress` receives
/// that number after each page of up to 1,000 keys or records. The output is flushed, and all later versions can
/// [`import`] it. It has a checksum, so an import notices damage. Both functions use the store directly, and run in
/// constant memory.
///
/// To move an application, stop its hosts, move each kind, and start the hosts on the new store. The kind of an entity is its tag,
/// such as `Room::TAG`, and all queues together have the kind [`queue::KIND`](crate::queue::KIND).
///
/// An export fails if a host runs meanwhile, because each key would be from another moment. For a running application, export a
/// backup. If the store lists a crashed host, as a backup does, the export takes at least as long as the lease of that host.
///
/// # Example
/// This lists some keys of a kind, and moves the kind from SQLite to PostgreSQL. Files need the feature `fs` of tokio.
///
/// ```
/// use distribute_entities::{PostgresStore, SqliteStore, store};
/// use tokio::fs::File;
///
/// async fn print_rooms(rooms: &SqliteStore) -> Result<(), distribute::Error> {
///     let mut keys = store::keys(rooms, "chat.room", "team/"); // the keys with this prefix, in order
///     while let Some(key) = keys.next().await {
///         println!("{}", key?);
///     }
///     Ok(())
/// }
///
/// async fn move_rooms(old: &SqliteStore, new: &PostgresStore) -> Result<(), Box<dyn std::error::Error>> {
///     let file = File::create("rooms.export").await?;
///     let total = store::export(old, "chat.room", file, |keys| eprintln!("{keys} exported")).await?;
///     let file = File::open("rooms.export").await?;
///     store::import(new, "chat.room", file, |keys| eprintln!("{keys} of {total} imported")).await?;
///     Ok(())
/// }
/// ```
///
/// # Errors
/// [`TransferError`] if the store or the writer fails, if the store has never had the kind, or if the kind has a
/// running host.
///
/// # Cancel safety
/// If the future is dropped, the output is incomplete, and an import rejects it.
pub async fn export(
    store: &impl Store,
    kind: &str,
    mut output: impl AsyncWrite + Send + Unpin,
    mut progress: impl FnMut(u64) + Send,
) -> Result<u64, TransferError> {
    export_boxed(store, kind, Writer::new(&mut output), &mut progress).await
}

fn export_boxed<'a>(
    store: &'a dyn DynStore,
    kind: &'a str,
    mut file: Writer<'a>,
    progress: Progress<'a>,
) -> Transfer<'a> {
    Box::pin(async move {
        let rows = store.rows(kind, "").await?;
        if rows.is_empty() || rows.iter().any(|row| row.name == IMPORT_ROW) {
            return Err(TransferError::UnknownKind(kind.to_owned()));
        }
        let started = Instant::now();
        let has_records = has_records(store, kind).await?;
        file.start(kind, has_records).await?;
        if has_records {
            let mut scan = RecordScan::all();
            while let Some(records) = next_records(store, kind, &mut scan).await? {
                for record in &records {
                    file.record(record).await?;
                }
                progress(file.count());
            }
            file.end_records().await?;
        }
        let mut scan = KeyScan::new("");
        while let Some(mut keys) = next_page(store, kind, &mut scan).await? {
            while !keys.is_empty() {
                for (key, TimedState { state, due }) in load_some(store, kind, &mut keys).await? {
                    if let Some(state) = state {
                        file.entity(&key, &state, due).await?;
                    }
                }
            }
            progress(file.count());
        }
        if have_hosts_run(store, kind, &rows, started).await? {
            return Err(TransferError::HostsRunning(kind.to_owned()));
        }
        // Last, so that no state is from a later epoch.
        file.finish(&store.rows(kind, SHARD_PREFIX).await?).await
    })
}

/// A store without the methods for records has none, unless it hides the records of queues.
async fn has_records(store: &dyn DynStore, kind: &str) -> Result<bool, StoreError> {
    match store.scan_records(kind, &RecordScan { limit: 1, ..RecordScan::all() }).await {
        Err(StoreError::Unsupported(_)) if kind != QUEUE_KIND => Ok(false),
        records => Ok(!records?.is_empty()),
    }
}

async fn next_records(
    store: &dyn DynStore,
    kind: &str,
    scan: &mut RecordScan,
) -> Result<Option<Vec<Record>>, StoreError> {
    let records = store.scan_records(kind, scan).await?;
    let Some(last) = records.last() else { return Ok(None) };
    scan.continue_after(last);
    Ok(Some(records))
}

/// Returns whether the rows have changed since their read at `started`. A running host changes its row within its lease.
async fn have_hosts_run(
    store: &dyn DynStore,
    kind: &str,
    before: &[Row],
    started: Instant,
) -> Result<bool, StoreError> {
    sleep_until(started + before.iter().filter_map(lease_duration).max().unwrap_or_default()).await;
    let after = store.rows(kind, "").await?;
    Ok(after.len() != before.len() || after.iter().any(|row| !before.contains(row)))
}

/// Loads and removes the first keys.
async fn load_some(
    store: &dyn DynStore,
    kind: &str,
    keys: &mut Vec<Key>,
) -> Result<Vec<(Key, TimedState)>, StoreError> {
    let states = store.load_timed(kind, keys).await?;
    if !(1..=keys.len()).contains(&states.len()) {
        return Err(StoreError::Unavailable(format!("{} results for {} keys", states.len(), keys.len())));
    }
    Ok(keys.drain(..states.len()).zip(states).collect())
}

/// Reads an [`export`] into a store that has no keys, records or hosts of the kind, and returns the number of keys. `progress`
/// receives that number after each batch of up to 1,000 keys. No [epoch](crate::EntityContext::epoch) decreases.
///
/// # Errors
/// [`TransferError`] if the store or the reader fails, if the kind is in use, or if the input is incomplete, damaged or
/// of another kind.
///
/// # Cancel safety
/// If an import fails or is dropped after its start, hosts refuse the kind until another one has replaced it, or until
/// [`abandon_import`].
pub async fn import(
    store: &impl Store,
    kind: &str,
    mut input: impl AsyncRead + Send + Unpin,
    mut progress: impl FnMut(u64) + Send,
) -> Result<u64, TransferError> {
    import_boxed(store, kind, Reader::new(&mut input), &mut progress).await
}

fn import_boxed<'a>(
    store: &'a dyn DynStore,
    kind: &'a str,
    mut file: Reader<'a>,
    progress: Progress<'a>,
) -> Transfer<'a> {
    Box::pin(async move {
        if let Err(error) = file.start(kind).await {
            // A kind that is in use stays as it is.
            let _ = Importer::block(store, kind).await;
            return Err(error);
        }
        let mut importer = Importer::start(store, kind).await?;
        while let Some(record) = file.record().await? {
            if importer.add_record(record) {
                importer.flush().await?;
                progress(file.count());
            }
        }
        while let Some((key, state)) = file.entity().await? {
            if importer.add(key, state) {
                importer.flush().await?;
                progress(file.count());
            }
        }
        let shards = file.finish().await?;
        importer.finish(shards).await?;
        progress(file.count());
        Ok(file.count())
    })
}

/// Deletes the keys and records of an unfinished [`import`], so that hosts start with an empty kind. Returns false, and changes nothing,
/// if the kind has no such import.
///
/// # Errors
/// [`TransferError`] if the store fails, or if another import starts.
///
/// # Cancel safety
/// If the future is dropped, hosts may still refuse the kind. It can be repeated.
pub async fn abandon_import(store: &impl Store, kind: &str) -> Result<bool, TransferError> {
    Importer::abandon(store, kind).await
}
