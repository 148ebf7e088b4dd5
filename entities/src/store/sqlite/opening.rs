//! The steps with which both stores open and recognize a file. All functions block.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, ffi};

use super::files::{self, Files, beside};
use super::write_lock::WriteLock;
use super::{LOCK_ATTEMPTS, LOCK_INTERVAL, MIN_FILE_SIZE, column, store_error};
use crate::error::StoreError;
use crate::store::check_format;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfMissing {
    Create,
    Fail,
}

/// The format of a database, by its tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Empty,
    /// That of a `SqliteStore`.
    Plain,
    Voter,
}

/// SQLite gives some relative names a special meaning, such as `:memory:`.
pub(crate) fn absolute(path: impl AsRef<Path>) -> Result<PathBuf, StoreError> {
    std::path::absolute(path).map_err(|error| StoreError::InvalidLocation(error.to_string()))
}

pub(crate) fn reject_directory(path: &Path) -> Result<(), StoreError> {
    if !path.is_dir() {
        return Ok(());
    }
    let example = path.join("store.db");
    let reason = format!("{} is a directory; name a file in it, such as {}", path.display(), example.display());
    Err(StoreError::InvalidLocation(reason))
}

/// Like [`connect`], but rejects the files that SQLite would change although they are no complete database.
pub(crate) fn connect_checked(path: &Path, if_missing: IfMissing) -> Result<Connection, StoreError> {
    reject_directory(path)?;
    // SQLite would overwrite a file of one byte.
    if path.metadata().is_ok_and(|file| file.is_file() && (1..MIN_FILE_SIZE).contains(&file.len())) {
        return Err(StoreError::InvalidContent(format!("{}: file is not a database", path.display())));
    }
    let failed = |error| open_error(path, &error);
    let size = files::size_at_rest(path).unwrap_or(0);
    if if_missing == IfMissing::Create {
        create_private(path);
    }
    let connection = connect(path, if_missing).map_err(failed)?;
    // SQLite would fill the last page with zeros.
    let page_sizes = column::<u32>(&connection, "PRAGMA page_size").map_err(failed)?;
    if page_sizes.iter().any(|page_size| !size.is_multiple_of((*page_size).into())) {
        return Err(StoreError::InvalidContent(format!("{}: file is malformed or truncated", path.display())));
    }
    Ok(connection)
}

/// SQLite would let all users read a new database. Its log gets the same mode. Errors are left to SQLite.
fn create_private(path: &Path) {
    // Closing a file releases the locks of all threads on it, so none may connect meanwhile.
    static CREATION: Mutex<()> = Mutex::new(());
    let _creation = crate::lock(&CREATION);
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    drop(options.write(true).create_new(true).open(beside(path, "")));
}

pub(crate) fn connect(path: &Path, if_missing: IfMissing) -> rusqlite::Result<Connection> {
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

#[derive(Clone, Copy)]
pub(crate) enum Reading {
    #[cfg_attr(not(feature = "replicated"), expect(dead_code, reason = "only the files of voters are read with it"))]
    WithLog,
    WithoutLog,
}

/// Returns a connection that creates no file, and takes no lock. Its results are only valid while nothing writes.
pub(crate) fn connect_read_only(path: &Path, reading: Reading) -> rusqlite::Result<Connection> {
    let encoded: String = path.as_os_str().as_encoded_bytes().iter().map(|byte| format!("%{byte:02x}")).collect();
    let options = match reading {
        Reading::WithLog if cfg!(windows) => "vfs=win32-none",
        Reading::WithLog => "vfs=unix-none",
        Reading::WithoutLog => "immutable=1",
    };
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(format!("file:{encoded}?{options}"), flags)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    // In this mode, the index of the log is in memory.
    connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
    Ok(connection)
}

/// Fails for the database of another program, and for a newer format.
pub(crate) fn format(path: &Path, connection: &Connection) -> Result<Format, StoreError> {
    let failed = |error| open_error(path, &error);
    let tables: Vec<String> = column(connection, "SELECT name FROM sqlite_schema").map_err(failed)?;
    for (name, format) in [("distribute_store_format", Format::Voter), ("distribute_entities_format", Format::Plain)] {
        if tables.iter().any(|table| table == name) {
            check_format(&column(connection, &format!("SELECT version FROM {name}")).map_err(failed)?)?;
            return Ok(format);
        }
    }
    match tables.first() {
        None => Ok(Format::Empty),
        Some(table) => Err(StoreError::InvalidContent(format!(
            "{}: database of another program, with the table {table:?}",
            path.display()
        ))),
    }
}

/// Lets both connections of a store use the write-ahead log, if the file system allows that.
pub(crate) fn start_log(
    path: &Path,
    writer: &Connection,
    reader: &Connection,
    lock: Option<&WriteLock>,
) -> Result<Files, StoreError> {
    let failed = |error| open_error(path, &error);
    // This statement does not call the busy handler if that could deadlock with another process.
    let mut attempts = 0;
    while let Err(error) = column::<String>(writer, "PRAGMA journal_mode = WAL") {
        if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) || attempts == 10 {
            return Err(failed(error));
        }
        attempts += 1;
        std::thread::sleep(Duration::from_millis(10 * attempts));
    }
    // From its first read on, a connection keeps the log from being removed.
    for connection in [reader, writer] {
        column::<i64>(connection, "PRAGMA schema_version").map_err(failed)?;
    }
    let files = Files::of(path.to_owned())?;
    // A crash can leave a log without a header. SQLite ignores it, and the next commit starts it again.
    if files.has_damaged_log() {
        let _held = lock.map(WriteLock::take).transpose()?;
        writer.execute_batch("PRAGMA user_version = 0").map_err(failed)?;
    }
    Ok(files)
}

/// Returns whether the file uses a write-ahead log. That stays so once a store of any release has opened it.
pub(crate) fn has_log(connection: &Connection) -> rusqlite::Result<bool> {
    Ok(column::<String>(connection, "PRAGMA journal_mode")? == ["wal"])
}

pub(super) fn has_table(connection: &Connection, name: &str) -> rusqlite::Result<bool> {
    connection.prepare("SELECT 1 FROM pragma_table_info(?1)")?.exists([name])
}

/// Adds the causes that SQLite does not name.
pub(crate) fn open_error(path: &Path, error: &rusqlite::Error) -> StoreError {
    // The index of the log has no space. Within a commit, that error has an unknown effect.
    if error.sqlite_error().is_some_and(|error| i32::from(error.extended_code) == ffi::SQLITE_IOERR_SHMSIZE) {
        return StoreError::Full(format!("{}: {error}", path.display()));
    }
    let lacks_access = matches!(error.sqlite_error_code(), Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly));
    if lacks_access && let Err(error) = check_permission_of_log(path) {
        return error;
    }
    store_error(path, error)
}

pub(crate) fn check_permission_of_log(path: &Path) -> Result<(), StoreError> {
    let log = beside(path, "-wal");
    match File::options().read(true).write(true).open(&log) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && log.exists() => Err(StoreError::Denied(format!(
            "{}: {error}; let this user read and write it, and do not delete it, because it has confirmed changes",
            log.display()
        ))),
        _ => Ok(()),
    }
}
