//! Scans of the keys.

use rusqlite::types::Type;
use rusqlite::{Error, Result, Row, params};

use super::Tables;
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

impl Tables<'_> {
    pub(crate) fn scan_keys(self, scan: &KeyScan) -> Result<Vec<Key>> {
        self.page(STORED, scan)
    }

    pub(crate) fn remove_tombstones(self, scan: &KeyScan) -> Result<Option<Key>> {
        let Some(last) = self.page(ALL, scan)?.pop() else { return Ok(None) };
        self.connection.execute(REMOVE, params![self.kind, scan.start.as_bytes(), last.as_bytes()])?;
        Ok(Some(last))
    }

    fn page(self, query: &str, scan: &KeyScan) -> Result<Vec<Key>> {
        let arguments = params![self.kind, scan.start.as_bytes(), scan.end(), scan.limit];
        self.connection.prepare_cached(query)?.query_map(arguments, key)?.collect()
    }
}
