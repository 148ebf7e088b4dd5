//! Records. Their first write creates their table.

use rusqlite::{Connection, Result, Row, params};

use super::room::Purpose;
use super::{SqliteStore, States, timers};
use crate::error::StoreError;
use crate::store::checked::has_timers;
use crate::store::{Record, RecordRemoval, RecordScan, RecordWrite, SaveOutcome};

const TABLE: &str = "
    CREATE TABLE IF NOT EXISTS distribute_entities_records (
        kind TEXT NOT NULL, name TEXT NOT NULL, shard INTEGER NOT NULL, value BLOB NOT NULL,
        PRIMARY KEY (kind, name)
    ) STRICT";

const HAS_TABLE: &str = "SELECT 1 FROM sqlite_schema WHERE name = 'distribute_entities_records'";
const ADD: &str = "INSERT INTO distribute_entities_records VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO NOTHING";
const REMOVE: &str = "DELETE FROM distribute_entities_records WHERE kind = ?1 AND name = ?2";
const SCAN: &str = "SELECT shard, name, value FROM distribute_entities_records WHERE kind = ?1 AND name >= ?2 AND name < ?3 ORDER BY name";

impl SqliteStore {
    pub(super) async fn add_records(&self, kind: &str, writes: &[RecordWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let kind = kind.to_owned();
        let writes = writes.to_vec();
        // A section of a queue acknowledges with a state alone.
        let adding = || writes.iter().filter(|write| !write.records.is_empty());
        let purpose = match adding().next() {
            None => Purpose::Upkeep,
            Some(_) if adding().all(|write| write.is_replacement) => Purpose::Replacement,
            Some(_) => Purpose::Addition,
        };
        self.write(purpose, move |connection| save(connection, &kind, &writes)).await
    }

    pub(super) async fn read_records(&self, kind: &str, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        let kind = kind.to_owned();
        let scan = scan.clone();
        self.read(move |connection| read(connection, &kind, &scan)).await
    }

    /// Uses several transactions if the log has no room for one.
    pub(super) async fn delete_records(&self, kind: &str, removals: &[RecordRemoval]) -> Result<Vec<bool>, StoreError> {
        let mut passed = Vec::new();
        let mut max_len = removals.len();
        while passed.len() < removals.len() {
            let kind = kind.to_owned();
            let part: Vec<_> = removals[passed.len()..].iter().take(max_len).cloned().collect();
            match self.write(Purpose::Upkeep, move |connection| remove(connection, &kind, &part)).await {
                Ok(results) => passed.extend(results),
                Err(StoreError::Full(_)) if max_len > 1 => max_len /= 2,
                Err(error) if passed.is_empty() => return Err(error),
                Err(error) => return Err(StoreError::Unavailable(format!("only some records were removed: {error}"))),
            }
        }
        Ok(passed)
    }
}

fn save(connection: &Connection, kind: &str, writes: &[RecordWrite]) -> Result<Vec<SaveOutcome>> {
    connection.execute_batch(TABLE)?;
    let mut states = States::new(connection, kind)?;
    let mut add = connection.prepare(ADD)?;
    let mut replaced = Vec::new();
    let save = |write: &RecordWrite| {
        if !states.is_owner(&write.shard_row(), write.epoch)? {
            return Ok(SaveOutcome::Fenced);
        }
        if let Some(state) = &write.state {
            let stored = states.last_write(&state.write.key)?;
            if !state.may_replace(stored.as_ref()) {
                return Ok(SaveOutcome::Conflict);
            }
            if stored.is_some_and(|stored| write.repeats(&stored)) {
                return Ok(SaveOutcome::Saved);
            }
            states.put(&state.write)?;
            replaced.push(state.clone());
        }
        for record in &write.records {
            add.execute(params![kind, record.name, record.shard, &record.value[..]])?;
        }
        Ok(SaveOutcome::Saved)
    };
    let outcomes = writes.iter().map(save).collect::<Result<_>>()?;
    if has_timers(&replaced) {
        timers::change(connection, kind, &replaced, &vec![SaveOutcome::Saved; replaced.len()])?;
    }
    Ok(outcomes)
}

fn read(connection: &Connection, kind: &str, scan: &RecordScan) -> Result<Vec<Record>> {
    if !connection.prepare(HAS_TABLE)?.exists([])? {
        return Ok(Vec::new());
    }
    let wanted = |row: &Row<'_>| {
        let shard = row.get(0)?;
        if !scan.has_shard(shard) {
            return Ok(None);
        }
        Ok(Some(Record { shard, name: row.get(1)?, value: row.get::<_, Vec<u8>>(2)?.into() }))
    };
    let mut statement = connection.prepare(SCAN)?;
    scan.page(statement.query_map(params![kind, scan.start, scan.end], wanted)?.filter_map(Result::transpose))
}

fn remove(connection: &Connection, kind: &str, removals: &[RecordRemoval]) -> Result<Vec<bool>> {
    connection.execute_batch(TABLE)?;
    let mut states = States::new(connection, kind)?;
    let mut statement = connection.prepare(REMOVE)?;
    let remove = |removal: &RecordRemoval| {
        let is_owner = states.is_owner(&removal.shard_row(), removal.epoch)?;
        if is_owner {
            statement.execute(params![kind, removal.name])?;
        }
        Ok(is_owner)
    };
    removals.iter().map(remove).collect()
}
