//! A store in a file of SQLite.

pub(super) mod backup;
pub(super) mod completeness;
pub(super) mod digest;
pub(super) mod files;
pub(super) mod opening;
mod reserve;
pub(super) mod room;
pub(super) mod tables;
mod write_lock;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use distribute::Bytes;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, TransactionBehavior};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use self::completeness::Marker;
use self::files::Files;
use self::opening::{Format, IfMissing, absolute, connect, connect_checked, open_error};
use self::room::{Purpose, Room};
use self::tables::Tables;
use self::write_lock::WriteLock;
use super::operations::{SyncFuture, boxed_operations};
use super::{
    Change, CheckedWrite, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, Row, SaveOutcome, Store, TimedState,
    TimerScan, Write,
};
use crate::error::StoreError;
use crate::key::Key;
use crate::{BoxFuture, TARGET};

/// Time between two attempts to get the lock of the file. SQLite's own delays grow, so a busy process would keep it.
const LOCK_INTERVAL: Duration = Duration::from_micros(500);
const LOCK_ATTEMPTS: i32 = 3000;

/// Size of the smallest database, in bytes.
const MIN_FILE_SIZE: u64 = 512;

pub(super) const FORMAT_TABLE: &str = "
    CREATE TABLE distribute_entities_format (version INTEGER NOT NULL) STRICT;
    INSERT INTO distribute_entities_format VALUES (1);";

/// A store in one file, which the processes of one machine can share. Cheap to clone.
///
/// Each change is on the disk before it is confirmed. On Unix, only the owner can read a new store or a backup.
///
/// One process writes at a time. If it is suspended during a write, for example by SIGSTOP or a debugger, the others
/// cannot write until it continues or ends. Hosts that use the file through a [`RemoteStore`](super::RemoteStore) do
/// not block each other.
///
/// # Files
/// A store `rooms.db` consists of that file, `rooms.db-wal` and `rooms.db-shm`. If one of the three is deleted or
/// replaced while the store is open, all operations fail.
///
/// While nodes use the store, and after a crash, `rooms.db-wal` has confirmed changes. So mount the directory instead of the
/// file, and copy the store with [`backup`](Self::backup). After a graceful shutdown of all these nodes, `rooms.db` is
/// complete. The other two files remain until the last clone of the store is dropped.
///
/// **A `rooms.db` that lacks the changes of its log does not open**, neither here nor in a `ReplicatedStore`. To accept the loss,
/// run `DROP TABLE distribute_entities_commit_floor` on it with sqlite3. The file cannot show the loss if a release of 0.1 has
/// written it last, or if the log is only shortened. Rarely, a full disk or a long read prevents that for a while.
///
/// The store does not open if the two files are likely to part: if `rooms.db` is a mount point, has several hard links, or is
/// missing beside its log. On Linux, it also refuses a network file system, where each machine would have its own index of the log.
///
/// # A full disk
/// A fourth file, `rooms.db-reserve`, has no data. It occupies a little more than 2 MiB, plus the space that SQLite
/// needs to move its log into the main file. A write that adds data fails with [`StoreError::Full`] if it would use up
/// this reserve.
///
/// Thanks to the reserve, the store still opens, renews leases, acknowledges jobs and deletes data on a full disk. That
/// also holds after a restart, and if other files have filled the disk. New data then reuses the space of deleted data,
/// but the file never shrinks. The reserve has these limits:
/// - It lets the database grow by only about 1 MiB, for leases, for the states of queues, and for messages that move to
///   a queue from an outbox, a handler or their delay. A single write of more than 1 MiB may need free space.
/// - The store releases reserved space just before it writes. Another program that writes at that moment can take it.
/// - It is no guarantee on a file system that needs space to overwrite data, such as Btrfs or ZFS, or while a long read
///   such as a backup keeps SQLite from emptying its log.
///
/// # Versions of SQLite
/// A program can link only one SQLite, so sqlx, diesel or rusqlite in your program may decide on its version. This
/// crate builds beside sqlx 0.8 and 0.9, diesel 2.4, and rusqlite 0.32 to 0.44. If Cargo reports a conflict of
/// `libsqlite3-sys` with an existing lock file, run `cargo update rusqlite`. To omit SQLite, use
/// `default-features = false, features = ["postgres", "aws-lc-rs"]`.
///
/// **SQLite before 3.51.3 can lose commits if two processes write**, and sqlx 0.8 selects such a version. The store
/// then logs a warning, and protects itself by locking the file `rooms.db-lock` for each write. Other programs, and
/// builds with a later SQLite, do not take that lock, so they must not write to the same store.
#[derive(Clone, Debug)]
pub struct SqliteStore {
    files: Arc<Files>,
    reader: Arc<Mutex<Handle>>,
    writer: Arc<Mutex<Handle>>,
}

#[derive(Debug)]
struct Handle {
    connection: Connection,
    lock: Option<WriteLock>,
    files: Arc<Files>,
    room: Arc<Room>,
    marker: Marker,
}

impl Drop for Handle {
    fn drop(&mut self) {
        // SQLite would copy the holes of the log into the database.
        if self.files.has_damaged_log() {
            let _ = self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
        }
    }
}

impl SqliteStore {
    /// Opens a store. Creates the file if it does not exist, but not its directory.
    ///
    /// # Errors
    /// [`StoreError`] if the file cannot be opened, has other content, lacks its log, is a damaged backup, or has a newer format.
    /// It is unchanged then.
    pub async fn open(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        let path = absolute(path)?;
        Self::open_boxed(path, IfMissing::Create).await
    }

    /// Opens a store that must exist. Use it for a file on a volume: if that is not mounted, [`open`](Self::open) creates
    /// an empty store, and all entities start as `Default`.
    ///
    /// # Errors
    /// [`StoreError::InvalidLocation`] if the file is missing or empty, and the errors of `open`.
    pub async fn open_existing(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        let path = absolute(path)?;
        Self::open_boxed(path, IfMissing::Fail).await
    }

    /// Copies one snapshot of the store to a new file, while the hosts continue. The copy has all changes that were
    /// confirmed before this call. It gets its name when it is complete and on the disk.
    ///
    /// To restore it, stop all hosts, and put the copy in the place of the store. **First remove all three
    /// [files](Self#files) of the store**, because SQLite would apply the old log to the copy.
    ///
    /// The copy has a digest, which the first store that opens it verifies. That ends the protection, and so does a
    /// change of its schema, so inspect only copies of a backup. A backup also deletes the partial files of killed
    /// ones in the directory of its target.
    ///
    /// ```
    /// use distribute_entities::{SqliteStore, StoreError};
    ///
    /// async fn back_up(day: &str) -> Result<(), StoreError> {
    ///     let store = SqliteStore::open_existing("/var/lib/chat/rooms.db").await?; // fails if the volume is missing
    ///     store.backup(format!("/var/backups/rooms-{day}.db")).await // a new file; the hosts continue
    /// }
    /// ```
    ///
    /// # Errors
    /// [`StoreError`] if the file already exists, or cannot be written.
    ///
    /// # Cancel safety
    /// If the future is dropped, the copy continues.
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<(), StoreError> {
        let target = absolute(path)?;
        let files = self.files.clone();
        let backup = move || {
            files.check().map_err(StoreError::InvalidLocation)?;
            backup::write(&target, |copy| {
                let source = connect(&files.path, IfMissing::Fail).map_err(|error| store_error(&files.path, &error))?;
                backup::copy_database(&source, copy).map_err(|error| store_error(&target, &error))
            })
        };
        spawn_blocking(backup).await.map_err(stopped)?
    }

    fn open_boxed(path: PathBuf, if_missing: IfMissing) -> SyncFuture<'static, Result<Self, StoreError>> {
        Box::pin(async move {
            let checked = path.clone();
            if let Some(reason) = spawn_blocking(move || files::separation(&checked)).await.map_err(stopped)? {
                return Err(StoreError::InvalidLocation(reason));
            }
            let open = move || room::open(&path, || Self::open_blocking(path.clone(), if_missing));
            spawn_blocking(open).await.map_err(stopped)?
        })
    }

    fn open_blocking(path: PathBuf, if_missing: IfMissing) -> Result<Self, StoreError> {
        let no_store = || StoreError::InvalidLocation(format!("{}: file is missing or empty", path.display()));
        if if_missing == IfMissing::Fail && path.try_exists().is_ok_and(|exists| !exists) {
            return Err(no_store());
        }
        let failed = |error| open_error(&path, &error);
        digest::reject_old_log(&path)?;
        let mut writer = connect_checked(&path, if_missing)?;
        // A reader first, because the write lock may be taken for long.
        for behavior in [TransactionBehavior::Deferred, TransactionBehavior::Immediate] {
            let transaction = writer.transaction_with_behavior(behavior).map_err(failed)?;
            match opening::format(&path, &transaction)? {
                Format::Plain => {
                    digest::verify(&path, &transaction)?;
                    completeness::check(&path, &transaction)?;
                    break;
                }
                Format::Voter => {
                    let path = path.display();
                    let reason = format!("{path}: file of a voter; convert it with `ReplicatedStore::salvage`");
                    return Err(StoreError::InvalidContent(reason));
                }
                Format::Empty if if_missing == IfMissing::Fail => return Err(no_store()),
                Format::Empty if matches!(behavior, TransactionBehavior::Immediate) => {
                    transaction.execute_batch(FORMAT_TABLE).map_err(failed)?;
                    transaction.execute_batch(tables::FIRST_TABLES).map_err(failed)?;
                    transaction.commit().map_err(failed)?;
                }
                Format::Empty => {}
            }
        }
        let reader = connect(&path, IfMissing::Fail).map_err(failed)?;
        let lock = WriteLock::of(&path, rusqlite::version_number())?;
        // A store that cannot write now still opens, and a file with a log is not verified again.
        if let Err(error) = digest::remove(&path, &writer, lock.as_ref()) {
            tracing::debug!(target: TARGET, path = %path.display(), error = error.to_string(), "cannot remove the digest of a backup");
        }
        let files = Arc::new(opening::start_log(&path, &writer, &reader, lock.as_ref())?);
        if !opening::has_log(&writer).map_err(failed)? {
            tracing::warn!(target: TARGET, path = %path.display(), "no write-ahead log; loads and saves block each other");
        }
        let room = Arc::new(Room::new(&path, &writer)?);
        room.prepare(&writer)?;
        let handle = |connection, lock| {
            Arc::new(Mutex::new(Handle {
                connection,
                lock,
                files: files.clone(),
                room: room.clone(),
                marker: Marker::default(),
            }))
        };
        Ok(Self { reader: handle(reader, None), writer: handle(writer, lock), files })
    }

    async fn read<T: Send + 'static>(
        &self,
        kind: &str,
        work: impl FnOnce(Tables<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let kind = kind.to_owned();
        let read = move |Handle { connection, files, .. }: &mut Handle| {
            let transaction = connection.transaction();
            let result = transaction.and_then(|transaction| work(Tables::new(&transaction, &kind)));
            result.map_err(|error| store_error(&files.path, &error))
        };
        run(&self.reader, read).await
    }

    async fn write<T: Send + 'static>(
        &self,
        kind: &str,
        purpose: Purpose,
        work: impl Fn(Tables<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let kind = kind.to_owned();
        let write = move |Handle { connection, files, room, marker, .. }: &mut Handle| {
            let result = room.write(connection, purpose, |transaction| {
                marker.count(transaction)?;
                work(Tables::new(transaction, &kind))
            })?;
            marker.renew(connection, files, room);
            Ok(result)
        };
        run(&self.writer, write).await
    }
}

/// Runs a transaction on a blocking thread.
async fn run<T: Send + 'static>(
    handle: &Arc<Mutex<Handle>>,
    transaction: impl FnOnce(&mut Handle) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let mut handle = handle.clone().lock_owned().await;
    let done = spawn_blocking(move || {
        handle.files.check().map_err(StoreError::InvalidLocation)?;
        let _held = handle.lock.as_ref().map(WriteLock::take).transpose()?;
        let result = transaction(&mut handle)?;
        // The change has an unknown effect, because the files may have only moved.
        handle.files.check().map_err(StoreError::Unavailable)?;
        Ok(result)
    });
    done.await.map_err(stopped)?
}

pub(super) fn column<T: rusqlite::types::FromSql>(connection: &Connection, query: &str) -> rusqlite::Result<Vec<T>> {
    connection.prepare(query)?.query_map([], |row| row.get(0))?.collect()
}

/// Returns an error that becomes [`StoreError::InvalidContent`].
pub(super) fn damaged(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> rusqlite::Error {
    rusqlite::Error::ToSqlConversionFailure(cause.into())
}

pub(super) fn stopped(error: tokio::task::JoinError) -> StoreError {
    StoreError::Unavailable(error.to_string())
}

pub(super) fn store_error(path: &Path, error: &rusqlite::Error) -> StoreError {
    let reason = format!("{}: {error}", path.display());
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => StoreError::Full(reason),
        Some(ErrorCode::SystemIoFailure) if room::exceeds_quota(path, error) => {
            StoreError::Full(format!("{}: disk quota exceeded", path.display()))
        }
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied) => StoreError::Denied(reason),
        Some(ErrorCode::CannotOpen) => StoreError::InvalidLocation(reason),
        // `Unknown` is the code of a missing table or column, and other errors are values of a wrong type.
        Some(
            ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt | ErrorCode::ConstraintViolation | ErrorCode::Unknown,
        )
        | None => StoreError::InvalidContent(reason),
        Some(ErrorCode::DatabaseBusy) => StoreError::Unavailable(format!("{reason} by another process")),
        Some(_) => StoreError::Unavailable(reason),
    }
}

impl Store for SqliteStore {
    boxed_operations!(SqliteStore, SyncFuture);

    fn checkpoint(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        self.copy_log()
    }
}

impl SqliteStore {
    /// Waits for no other process. Their reads can keep a part of the log from being copied.
    fn copy_log(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let writer = self.writer.clone().lock_owned().await;
            let _reader = self.reader.lock().await;
            let done = spawn_blocking(move || {
                let Handle { connection, lock, files, room, .. } = &*writer;
                files.check().map_err(StoreError::InvalidLocation)?;
                let _held = lock.as_ref().map(WriteLock::take).transpose()?;
                room.checkpoint(connection, "PASSIVE")
            });
            done.await.map_err(stopped)?
        })
    }

    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        let prefix = prefix.to_owned();
        self.read(kind, move |tables| tables.rows(&prefix)).await
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        let changes = changes.to_vec();
        self.write(kind, Purpose::Upkeep, move |tables| tables.swap(&changes)).await
    }

    async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let keys = keys.to_vec();
        self.read(kind, move |tables| tables.load(&keys)).await
    }

    async fn load_timed(&self, kind: &str, keys: &[Key]) -> Result<Vec<TimedState>, StoreError> {
        let keys = keys.to_vec();
        self.read(kind, move |tables| tables.load_timed(&keys)).await
    }

    async fn scan_timers(&self, kind: &str, scan: &TimerScan) -> Result<Vec<(u64, Key)>, StoreError> {
        let scan = scan.clone();
        self.read(kind, move |tables| tables.scan_timers(&scan)).await
    }

    async fn scan_keys(&self, kind: &str, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        let scan = scan.clone();
        self.read(kind, move |tables| tables.scan_keys(&scan)).await
    }

    /// Examines fewer keys if the log has no room for their removal.
    async fn remove_tombstones(&self, kind: &str, scan: &KeyScan) -> Result<Option<Key>, StoreError> {
        let mut limit = scan.limit;
        loop {
            let scan = KeyScan { limit, ..scan.clone() };
            match self.write(kind, Purpose::Upkeep, move |tables| tables.remove_tombstones(&scan)).await {
                Err(StoreError::Full(_)) if limit > 1 => limit /= 2,
                result => return result,
            }
        }
    }

    async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        let writes = writes.to_vec();
        self.write(kind, Purpose::of_writes(&writes), move |tables| tables.save(&writes)).await
    }

    async fn save_checked(&self, kind: &str, writes: &[CheckedWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let writes = writes.to_vec();
        let purpose = Purpose::of_writes(writes.iter().map(|checked| &checked.write));
        self.write(kind, purpose, move |tables| tables.save_checked(&writes)).await
    }

    async fn save_with_records(&self, kind: &str, writes: &[RecordWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let writes = writes.to_vec();
        self.write(kind, Purpose::of_records(&writes), move |tables| tables.save_with_records(&writes)).await
    }

    async fn scan_records(&self, kind: &str, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        let scan = scan.clone();
        self.read(kind, move |tables| tables.scan_records(&scan)).await
    }

    /// Uses several transactions if the log has no room for one.
    async fn remove_records(&self, kind: &str, removals: &[RecordRemoval]) -> Result<Vec<bool>, StoreError> {
        let mut passed = Vec::new();
        let mut max_len = removals.len();
        while passed.len() < removals.len() {
            let part: Vec<_> = removals[passed.len()..].iter().take(max_len).cloned().collect();
            match self.write(kind, Purpose::Upkeep, move |tables| tables.remove_records(&part)).await {
                Ok(results) => passed.extend(results),
                Err(StoreError::Full(_)) if max_len > 1 => max_len /= 2,
                Err(error) if passed.is_empty() => return Err(error),
                Err(error) => return Err(StoreError::Unavailable(format!("only some records were removed: {error}"))),
            }
        }
        Ok(passed)
    }
}
