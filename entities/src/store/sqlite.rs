//! A store in a file of SQLite.

pub(super) mod files;
mod reserve;
pub(super) mod room;
pub(super) mod tables;
mod write_lock;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use distribute::Bytes;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, TransactionBehavior};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use self::files::Files;
use self::room::{Purpose, Room};
use self::tables::Tables;
use self::write_lock::WriteLock;
use super::{
    Change, CheckedWrite, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, Row, SaveOutcome, Store, SyncFuture,
    TimedState, TimerScan, Write, check_format, impl_store,
};
use crate::error::StoreError;
use crate::key::Key;
use crate::{BoxFuture, TARGET};

pub(super) const FORMAT_TABLE: &str = "
    CREATE TABLE distribute_entities_format (version INTEGER NOT NULL) STRICT;
    INSERT INTO distribute_entities_format VALUES (1);";

/// Time between two attempts to get the lock of the file. SQLite's own delays grow, so a busy process would keep it.
const LOCK_INTERVAL: Duration = Duration::from_micros(500);
const LOCK_ATTEMPTS: i32 = 3000;

/// Size of the smallest database, in bytes.
const MIN_FILE_SIZE: u64 = 512;

/// A store in one file, which the processes of one machine can share. Cheap to clone.
///
/// Each change is on the disk before it is confirmed. The file must not be on a network file system.
///
/// One process writes at a time. If it is suspended during a write, for example by SIGSTOP or a debugger, the others
/// cannot write until it continues or ends. Hosts that use the file through a [`RemoteStore`](super::RemoteStore) do
/// not block each other.
///
/// # Files
/// A store `rooms.db` consists of that file, `rooms.db-wal` and `rooms.db-shm`. If one of the three is deleted or
/// replaced while the store is open, all operations fail.
///
/// While nodes use the store, a plain copy of `rooms.db` lacks recent changes, so use [`backup`](Self::backup). After a
/// graceful shutdown of all these nodes, `rooms.db` is complete. The other two files remain until the last clone of the
/// store is dropped.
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
/// then logs a warning, and protects itself by locking the file `rooms.db-lock` for each write. Other programs, builds
/// with a later SQLite, and versions of this crate before 0.1.3 do not take that lock, so they must not write to the
/// same store.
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
}

impl Drop for Handle {
    fn drop(&mut self) {
        // SQLite would copy the holes of the log into the database.
        if self.files.has_damaged_log() {
            let _ = self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfMissing {
    Create,
    Fail,
}

impl SqliteStore {
    /// Opens a store. Creates the file if it does not exist, but not its directory.
    ///
    /// # Errors
    /// [`StoreError`] if the file cannot be opened, has other content, or has a newer format. It is unchanged then.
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
            files.backup(&target, |copy| {
                let source = connect(&files.path, IfMissing::Fail).map_err(|error| store_error(&files.path, &error))?;
                files::copy_database(&source, copy).map_err(|error| store_error(&target, &error))
            })
        };
        spawn_blocking(backup).await.map_err(stopped)?
    }

    fn open_boxed(path: PathBuf, if_missing: IfMissing) -> SyncFuture<'static, Result<Self, StoreError>> {
        let open = move || room::open(&path, || Self::open_blocking(path.clone(), if_missing));
        Box::pin(async move { spawn_blocking(open).await.map_err(stopped)? })
    }

    fn open_blocking(path: PathBuf, if_missing: IfMissing) -> Result<Self, StoreError> {
        let no_store = || StoreError::InvalidLocation(format!("{}: file is missing or empty", path.display()));
        if if_missing == IfMissing::Fail && path.try_exists().is_ok_and(|exists| !exists) {
            return Err(no_store());
        }
        let failed = |error| open_error(&path, &error);
        let mut writer = connect_checked(&path, if_missing)?;
        // A reader first, because the write lock may be taken for long.
        for behavior in [TransactionBehavior::Deferred, TransactionBehavior::Immediate] {
            let transaction = writer.transaction_with_behavior(behavior).map_err(failed)?;
            let tables: Vec<String> = column(&transaction, "SELECT name FROM sqlite_schema").map_err(failed)?;
            if tables.iter().any(|table| table == "distribute_entities_format") {
                check_format(&column(&transaction, "SELECT version FROM distribute_entities_format").map_err(failed)?)?;
                break;
            } else if tables.iter().any(|table| table == "distribute_store_format") {
                let reason = format!("{}: file of a voter; convert it with `ReplicatedStore::backup`", path.display());
                return Err(StoreError::InvalidContent(reason));
            } else if let Some(table) = tables.first() {
                let reason = format!("{}: database of another program, with the table {table:?}", path.display());
                return Err(StoreError::InvalidContent(reason));
            } else if if_missing == IfMissing::Fail {
                return Err(no_store());
            } else if matches!(behavior, TransactionBehavior::Immediate) {
                transaction.execute_batch(FORMAT_TABLE).map_err(failed)?;
                transaction.execute_batch(tables::FIRST_TABLES).map_err(failed)?;
                transaction.commit().map_err(failed)?;
            }
        }
        // This statement does not call the busy handler if that could deadlock with another process.
        let mut attempts = 0;
        while let Err(error) = column::<String>(&writer, "PRAGMA journal_mode = WAL") {
            if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) || attempts == 10 {
                return Err(failed(error));
            }
            attempts += 1;
            std::thread::sleep(Duration::from_millis(10 * attempts));
        }
        let reader = connect(&path, IfMissing::Fail).map_err(failed)?;
        // From its first read on, a connection keeps the log from being removed.
        for connection in [&reader, &writer] {
            column::<i64>(connection, "PRAGMA schema_version").map_err(failed)?;
        }
        if column::<String>(&writer, "PRAGMA journal_mode").map_err(failed)? != ["wal"] {
            tracing::warn!(target: TARGET, path = %path.display(), "no write-ahead log; loads and saves block each other");
        }
        let files = Arc::new(Files::of(path.clone())?);
        let lock = WriteLock::of(&path, rusqlite::version_number())?;
        // A crash can leave a log without a header. SQLite ignores it, and the next commit starts it again.
        if files.has_damaged_log() {
            let _held = lock.as_ref().map(WriteLock::take).transpose()?;
            writer.execute_batch("PRAGMA user_version = 0").map_err(failed)?;
        }
        let room = Arc::new(Room::new(&path, &writer)?);
        room.prepare(&writer)?;
        let handle = |connection, lock| {
            Arc::new(Mutex::new(Handle { connection, lock, files: files.clone(), room: room.clone() }))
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
        let work = move |connection: &Connection| work(Tables::new(connection, &kind));
        run(&self.writer, move |handle| handle.room.write(&mut handle.connection, purpose, work)).await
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

/// SQLite gives some relative names a special meaning, such as `:memory:`.
pub(super) fn absolute(path: impl AsRef<Path>) -> Result<PathBuf, StoreError> {
    std::path::absolute(path).map_err(|error| StoreError::InvalidLocation(error.to_string()))
}

/// Like [`connect`], but rejects the files that SQLite would change although they are no complete database.
pub(super) fn connect_checked(path: &Path, if_missing: IfMissing) -> Result<Connection, StoreError> {
    // SQLite would overwrite a file of one byte.
    if path.metadata().is_ok_and(|file| file.is_file() && (1..MIN_FILE_SIZE).contains(&file.len())) {
        return Err(StoreError::InvalidContent(format!("{}: file is not a database", path.display())));
    }
    let failed = |error| open_error(path, &error);
    let size = files::size_at_rest(path).unwrap_or(0);
    let connection = connect(path, if_missing).map_err(failed)?;
    // SQLite would fill the last page with zeros.
    let page_sizes = column::<u32>(&connection, "PRAGMA page_size").map_err(failed)?;
    if page_sizes.iter().any(|page_size| !size.is_multiple_of((*page_size).into())) {
        return Err(StoreError::InvalidContent(format!("{}: file is malformed or truncated", path.display())));
    }
    Ok(connection)
}

pub(super) fn connect(path: &Path, if_missing: IfMissing) -> rusqlite::Result<Connection> {
    let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    flags.set(OpenFlags::SQLITE_OPEN_CREATE, if_missing == IfMissing::Create);
    #[allow(unused_mut, reason = "only later versions of rusqlite need it")]
    let mut connection = Connection::open_with_flags(path, flags)?;
    connection.busy_handler(Some(|attempts| {
        std::thread::sleep(LOCK_INTERVAL);
        attempts < LOCK_ATTEMPTS
    }))?;
    connection.execute_batch("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON")?;
    Ok(connection)
}

pub(super) fn column<T: rusqlite::types::FromSql>(connection: &Connection, query: &str) -> rusqlite::Result<Vec<T>> {
    connection.prepare(query)?.query_map([], |row| row.get(0))?.collect()
}

pub(super) fn stopped(error: tokio::task::JoinError) -> StoreError {
    StoreError::Unavailable(error.to_string())
}

/// SQLite reports an error of I/O if the index of the log has no space. Within a commit, that has an unknown effect.
pub(super) fn open_error(path: &Path, error: &rusqlite::Error) -> StoreError {
    match error.sqlite_error().map(|error| i32::from(error.extended_code)) {
        Some(rusqlite::ffi::SQLITE_IOERR_SHMSIZE) => StoreError::Full(format!("{}: {error}", path.display())),
        _ => store_error(path, error),
    }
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

impl_store!(SqliteStore, SyncFuture; fn checkpoint(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
    self.copy_log()
});

impl SqliteStore {
    /// Waits for no other process. Their reads can keep a part of the log from being copied.
    fn copy_log(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let writer = self.writer.clone().lock_owned().await;
            let _reader = self.reader.lock().await;
            let done = spawn_blocking(move || {
                let Handle { connection, lock, files, room } = &*writer;
                files.check().map_err(StoreError::InvalidLocation)?;
                let _held = lock.as_ref().map(WriteLock::take).transpose()?;
                room.checkpoint(connection, "PASSIVE")
            });
            done.await.map_err(stopped)?
        })
    }

    async fn read_rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        let prefix = prefix.to_owned();
        self.read(kind, move |tables| tables.rows(&prefix)).await
    }

    async fn swap_rows(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        let changes = changes.to_vec();
        self.write(kind, Purpose::Upkeep, move |tables| tables.swap(&changes)).await
    }

    async fn load_states(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let keys = keys.to_vec();
        self.read(kind, move |tables| tables.load(&keys)).await
    }

    async fn load_timed_states(&self, kind: &str, keys: &[Key]) -> Result<Vec<TimedState>, StoreError> {
        let keys = keys.to_vec();
        self.read(kind, move |tables| tables.load_timed(&keys)).await
    }

    async fn read_timers(&self, kind: &str, scan: &TimerScan) -> Result<Vec<(u64, Key)>, StoreError> {
        let scan = scan.clone();
        self.read(kind, move |tables| tables.scan_timers(&scan)).await
    }

    async fn read_keys(&self, kind: &str, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        let scan = scan.clone();
        self.read(kind, move |tables| tables.scan_keys(&scan)).await
    }

    /// Examines fewer keys if the log has no room for their removal.
    async fn delete_tombstones(&self, kind: &str, scan: &KeyScan) -> Result<Option<Key>, StoreError> {
        let mut limit = scan.limit;
        loop {
            let scan = KeyScan { limit, ..scan.clone() };
            match self.write(kind, Purpose::Upkeep, move |tables| tables.remove_tombstones(&scan)).await {
                Err(StoreError::Full(_)) if limit > 1 => limit /= 2,
                result => return result,
            }
        }
    }

    async fn save_states(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        let writes = writes.to_vec();
        self.write(kind, Purpose::of_writes(&writes), move |tables| tables.save(&writes)).await
    }

    async fn replace_states(&self, kind: &str, writes: &[CheckedWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let writes = writes.to_vec();
        let purpose = Purpose::of_writes(writes.iter().map(|checked| &checked.write));
        self.write(kind, purpose, move |tables| tables.save_checked(&writes)).await
    }

    async fn add_records(&self, kind: &str, writes: &[RecordWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let writes = writes.to_vec();
        self.write(kind, Purpose::of_records(&writes), move |tables| tables.save_with_records(&writes)).await
    }

    async fn read_records(&self, kind: &str, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        let scan = scan.clone();
        self.read(kind, move |tables| tables.scan_records(&scan)).await
    }

    /// Uses several transactions if the log has no room for one.
    async fn delete_records(&self, kind: &str, removals: &[RecordRemoval]) -> Result<Vec<bool>, StoreError> {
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
