//! The digest of a backup. SQLite has no checksums, so a flipped bit would otherwise be restored as data.
//!
//! Earlier releases change a backup, and copy it, without knowing its digest. It therefore applies only to a file that no store
//! has opened, and whose schema has the same version. Each copy by `VACUUM` and each conversion raises that version.

use std::path::Path;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension, Result};
use sha2::{Digest, Sha256};

use super::opening::{has_log, open_error};
use super::{column, damaged};
use crate::error::StoreError;

const TABLE: &str = "distribute_entities_digest";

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
        let Some(expected) = stored(connection)? else { return Ok(()) };
        verify_pages(connection)?;
        if compute(connection)? == expected { Ok(()) } else { Err(damaged("its content differs from its digest")) }
    };
    verify().map_err(|error| match open_error(path, &error) {
        StoreError::InvalidContent(reason) => StoreError::InvalidContent(format!(
            "{reason}; restore another backup, or accept the content with `DROP TABLE {TABLE}`"
        )),
        error => error,
    })
}

/// Reads the whole file, and fails if a page or an index is malformed.
pub(crate) fn verify_pages(connection: &Connection) -> Result<()> {
    match column::<String>(connection, "PRAGMA main.integrity_check(1)")?.pop() {
        Some(finding) if finding != "ok" => Err(damaged(finding)),
        _ => Ok(()),
    }
}

fn stored(connection: &Connection) -> Result<Option<Vec<u8>>> {
    if has_log(connection)? || !has_table(connection, TABLE)? {
        return Ok(None);
    }
    let query = format!("SELECT digest FROM {TABLE} JOIN pragma_schema_version USING (schema_version)");
    connection.query_row(&query, [], |row| row.get(0)).optional()
}

fn has_table(connection: &Connection, name: &str) -> Result<bool> {
    connection.prepare("SELECT 1 FROM pragma_table_info(?1)")?.exists([name])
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
