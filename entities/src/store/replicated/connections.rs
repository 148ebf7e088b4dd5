//! Connections to the files of voters and to snapshots, with the functions for their checksums. All functions block.

use std::path::Path;

use rusqlite::Connection;
use rusqlite::config::DbConfig;

use super::checksum;
use crate::error::StoreError;
use crate::store::sqlite::opening::{self, IfMissing, Reading, connect_checked, open_error};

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

/// Like [`opening::connect_read_only`].
pub(super) fn connect_read_only(path: &Path, reading: Reading) -> Result<Connection, StoreError> {
    prepare(path, opening::connect_read_only(path, reading).map_err(|error| open_error(path, &error))?)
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
