//! The digest of a backup. SQLite has no checksums, so a flipped bit would otherwise be restored as data.
//!
//! Earlier releases change a backup, and copy it, without knowing its digest. It therefore applies only to a file that no store
//! has opened, and whose schema has the same version. Each copy by `VACUUM` and each conversion raises that version.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension, Result};
use sha2::{Digest, Sha256};

use super::files::beside;
use super::opening::{Reading, connect_read_only, has_log, has_table, open_error};
use super::write_lock::WriteLock;
use super::{column, damaged};
use crate::error::StoreError;

pub(crate) const TABLE: &str = "distribute_entities_digest";

/// The tables that the digest covers, with an order of their rows. This list is a part of the format.
const COVERED: [(&str, &str); 6] = [
    ("sqlite_schema", "name"),
    ("distribute_entities_format", "version"),
    ("distribute_entities_rows", "kind, name"),
    ("distribute_entities_states", "rowid"),
    ("distribute_entities_timers", "kind, key"),
    ("distribute_entities_records", "rowid"),
];

/// Adds the digest to a complete backup, which is deleted after an error.
pub(super) fn add(connection: &Connection) -> Result<()> {
    connection.execute_batch(&format!(
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
        DROP TABLE IF EXISTS {TABLE};
        CREATE TABLE {TABLE} (schema_version INTEGER NOT NULL, digest BLOB NOT NULL) STRICT;"
    ))?;
    let statement = format!("INSERT INTO {TABLE} SELECT schema_version, ?1 FROM pragma_schema_version");
    connection.execute(&statement, [compute(connection)?]).map(drop)
}

/// Fails for a backup that differs from its digest. Reads the whole file if it has one.
pub(crate) fn verify(path: &Path, connection: &Connection) -> Result<(), StoreError> {
    let verify = || {
        if has_log(connection)? {
            return Ok(());
        }
        let Some(expected) = stored(connection)? else { return Ok(()) };
        verify_pages(connection)?;
        if compute(connection)? == expected { Ok(()) } else { Err(damaged("its content differs from its digest")) }
    };
    verify().map_err(|error| match open_error(path, &error) {
        StoreError::InvalidContent(reason) => StoreError::InvalidContent(format!(
            "{reason}; this backup is damaged or was edited, so restore another one; to use it although some values may be \
             wrong, run `DROP TABLE {TABLE}` on it with sqlite3"
        )),
        error => error,
    })
}

/// Ends the protection of a file that a store begins to change.
pub(super) fn remove(path: &Path, connection: &Connection, lock: Option<&WriteLock>) -> Result<(), StoreError> {
    let failed = |error| open_error(path, &error);
    if has_table(connection, TABLE).map_err(failed)? {
        let _held = lock.map(WriteLock::take).transpose()?;
        connection.execute_batch(&format!("DROP TABLE IF EXISTS {TABLE}")).map_err(failed)?;
        // Otherwise each further start would read the header of the file.
        column::<i64>(connection, "PRAGMA wal_checkpoint(PASSIVE)").map_err(failed)?;
    }
    Ok(())
}

/// Fails for a backup beside the log of the file that it has replaced. SQLite would mix their pages.
pub(crate) fn reject_old_log(path: &Path) -> Result<(), StoreError> {
    let log = beside(path, "-wal");
    let has_digest = || connect_read_only(path, Reading::WithoutLog).and_then(|file| stored(&file));
    if log.metadata().is_ok_and(|log| log.len() > 0) && matches!(has_digest(), Ok(Some(_))) && has_never_had_a_log(path)
    {
        let index = beside(path, "-shm");
        return Err(StoreError::InvalidLocation(format!(
            "{} is a backup, but {} belongs to an earlier file; move that log and {} away",
            path.display(),
            log.display(),
            index.display()
        )));
    }
    Ok(())
}

/// Only the header tells that beside a log. It is false if a store before 0.1.6 has opened the backup.
fn has_never_had_a_log(path: &Path) -> bool {
    let Ok(mut file) = File::open(path) else { return false };
    let mut header = [0; 20];
    let is_unused = file.read_exact(&mut header).is_ok() && header[18..] == [1, 1];
    if !is_unused && cfg!(unix) {
        // Closing it would release the locks of any connection that this process has to the file.
        std::mem::forget(file);
    }
    is_unused
}

/// Reads the whole file, and fails if a page or an index is malformed.
pub(crate) fn verify_pages(connection: &Connection) -> Result<()> {
    match column::<String>(connection, "PRAGMA main.integrity_check(1)")?.pop() {
        Some(finding) if finding != "ok" => Err(damaged(finding)),
        _ => Ok(()),
    }
}

fn stored(connection: &Connection) -> Result<Option<Vec<u8>>> {
    if !has_table(connection, TABLE)? {
        return Ok(None);
    }
    let query = format!("SELECT digest FROM {TABLE} JOIN pragma_schema_version USING (schema_version)");
    connection.query_row(&query, [], |row| row.get(0)).optional()
}

fn compute(connection: &Connection) -> Result<Vec<u8>> {
    let mut hasher = Sha256::new();
    for (table, order) in COVERED {
        if !has_table(connection, table)? {
            continue;
        }
        hasher.update(table);
        let mut query = connection.prepare(&format!("SELECT * FROM {table} ORDER BY {order}"))?;
        let len = query.column_count();
        let mut rows = query.query([])?;
        while let Some(row) = rows.next()? {
            for index in 0..len {
                feed(row.get_ref(index)?, |bytes| hasher.update(bytes));
            }
        }
    }
    Ok(hasher.finalize().to_vec())
}

/// Passes a value to a hash function. The bytes are a part of the formats of backups and of voters.
pub(crate) fn feed(value: ValueRef<'_>, mut update: impl FnMut(&[u8])) {
    let (kind, number, bytes): (u8, u64, &[u8]) = match value {
        ValueRef::Null => (0, 0, &[]),
        ValueRef::Integer(number) => (1, number.cast_unsigned(), &[]),
        ValueRef::Real(number) => (2, number.to_bits(), &[]),
        ValueRef::Text(text) => (3, text.len() as u64, text),
        ValueRef::Blob(blob) => (4, blob.len() as u64, blob),
    };
    update(&[kind]);
    update(&number.to_le_bytes());
    update(bytes);
}
