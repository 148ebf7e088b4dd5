//! Connections to the files of voters and to snapshots, with the functions for their checksums. All functions block.

use std::path::Path;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::checksum;
use crate::error::StoreError;
use crate::store::sqlite::opening::{IfMissing, connect_checked, open_error};

pub(super) fn connect(path: &Path, if_missing: IfMissing) -> Result<Connection, StoreError> {
    prepare(path, connect_checked(path, if_missing)?)
}

/// Returns a connection that leaves both files as they are when it is closed. They may be damaged.
pub(super) fn connect_without_checkpoint(path: &Path, if_missing: IfMissing) -> Result<Connection, StoreError> {
    let connection = connect(path, if_missing)?;
    let configured = connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
    configured.map_err(|error| open_error(path, &error))?;
    Ok(connection)
}

#[derive(Clone, Copy)]
pub(super) enum Reading {
    WithLog,
    WithoutLog,
}

/// Returns a connection that creates no file, and takes no lock. Its results are only valid while nothing writes.
pub(super) fn connect_read_only(path: &Path, reading: Reading) -> Result<Connection, StoreError> {
    let encoded: String = path.as_os_str().as_encoded_bytes().iter().map(|byte| format!("%{byte:02x}")).collect();
    let options = match reading {
        Reading::WithLog if cfg!(windows) => "vfs=win32-none",
        Reading::WithLog => "vfs=unix-none",
        Reading::WithoutLog => "immutable=1",
    };
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let failed = |error| open_error(path, &error);
    let connection = Connection::open_with_flags(format!("file:{encoded}?{options}"), flags).map_err(failed)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(failed)?;
    // In this mode, the index of the log is in memory.
    connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE").map_err(failed)?;
    prepare(path, connection)
}

fn prepare(path: &Path, connection: Connection) -> Result<Connection, StoreError> {
    // The default holds fewer statements than the operations and their checks use.
    connection.set_prepared_statement_cache_capacity(64);
    let failed = |error| open_error(path, &error);
    // A container may have no temporary directory, and one large deletion would then stop all voters.
    connection.execute_batch("PRAGMA temp_store = MEMORY").map_err(failed)?;
    checksum::add_functions(&connection).map_err(failed)?;
    Ok(connection)
}
