//! Scans of the keys.

use rusqlite::types::Type;
use rusqlite::{Connection, Error, Result, Row, params};

use crate::key::Key;
use crate::store::KeyScan;

const STORED: &str = "
    SELECT key FROM distribute_entities_states WHERE kind = ?1 AND key >= ?2 AND key < ?3 AND typeof(state) <> 'null'
    ORDER BY key LIMIT ?4";

const ALL: &str =
    "SELECT key FROM distribute_entities_states WHERE kind = ?1 AND key >= ?2 AND key < ?3 ORDER BY key LIMIT ?4";

const REMOVE: &str = "
    DELETE FROM distribute_entities_states WHERE kind = ?1 AND key BETWEEN ?2 AND ?3 AND typeof(state) = 'null'
        AND epoch < (SELECT version FROM distribute_entities_rows WHERE kind = ?1 AND name = printf('shard/%04d', shard))";

/// Reads the first column.
pub(super) fn key(row: &Row<'_>) -> Result<Key> {
    let text = String::from_utf8(row.get(0)?);
    text.map(Key::from).map_err(|error| Error::FromSqlConversionFailure(0, Type::Blob, error.into()))
}

fn page(connection: &Connection, query: &str, kind: &str, scan: &KeyScan) -> Result<Vec<Key>> {
    connection.prepare(query)?.query_map(params![kind, scan.start.as_bytes(), scan.end(), scan.limit], key)?.collect()
}

pub(super) fn scan(connection: &Connection, kind: &str, scan: &KeyScan) -> Result<Vec<Key>> {
    page(connection, STORED, kind, scan)
}

pub(super) fn remove_tombstones(connection: &Connection, kind: &str, scan: &KeyScan) -> Result<Option<Key>> {
    let Some(last) = page(connection, ALL, kind, scan)?.pop() else { return Ok(None) };
    connection.execute(REMOVE, params![kind, scan.start.as_bytes(), last.as_bytes()])?;
    Ok(Some(last))
}
