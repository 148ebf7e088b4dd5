//! Records. Their first write creates their table.

use rusqlite::{Result, Row, params};

use super::{States, Tables};
use crate::store::checked::has_timers;
use crate::store::{Record, RecordRemoval, RecordScan, RecordWrite, SaveOutcome};

pub(crate) const TABLE: &str = "
    CREATE TABLE IF NOT EXISTS distribute_entities_records (
        kind TEXT NOT NULL, name TEXT NOT NULL, shard INTEGER NOT NULL, value BLOB NOT NULL,
        PRIMARY KEY (kind, name)
    ) STRICT";

const NAME: &str = "distribute_entities_records";
const ADD: &str = "INSERT INTO distribute_entities_records VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO NOTHING";
const REMOVE: &str = "DELETE FROM distribute_entities_records WHERE kind = ?1 AND name = ?2";
const SCAN: &str = "SELECT shard, name, value FROM distribute_entities_records WHERE kind = ?1 AND name >= ?2 AND name < ?3 ORDER BY name";

impl Tables<'_> {
    pub(crate) fn save_with_records(self, writes: &[RecordWrite]) -> Result<Vec<SaveOutcome>> {
        let Self { connection, kind } = self;
        connection.execute_batch(TABLE)?;
        let mut states = States::new(self)?;
        let mut add = connection.prepare_cached(ADD)?;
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
            self.change_timers(&replaced, &vec![SaveOutcome::Saved; replaced.len()])?;
        }
        Ok(outcomes)
    }

    pub(crate) fn scan_records(self, scan: &RecordScan) -> Result<Vec<Record>> {
        let Self { connection, kind } = self;
        if !self.has_table(NAME)? {
            return Ok(Vec::new());
        }
        let wanted = |row: &Row<'_>| {
            let shard = row.get(0)?;
            if !scan.has_shard(shard) {
                return Ok(None);
            }
            Ok(Some(Record { shard, name: row.get(1)?, value: row.get::<_, Vec<u8>>(2)?.into() }))
        };
        let mut statement = connection.prepare_cached(SCAN)?;
        scan.page(statement.query_map(params![kind, scan.start, scan.end], wanted)?.filter_map(Result::transpose))
    }

    pub(crate) fn remove_records(self, removals: &[RecordRemoval]) -> Result<Vec<bool>> {
        let Self { connection, kind } = self;
        connection.execute_batch(TABLE)?;
        let mut states = States::new(self)?;
        let mut statement = connection.prepare_cached(REMOVE)?;
        let remove = |removal: &RecordRemoval| {
            let is_owner = states.is_owner(&removal.shard_row(), removal.epoch)?;
            if is_owner {
                statement.execute(params![kind, removal.name])?;
            }
            Ok(is_owner)
        };
        removals.iter().map(remove).collect()
    }
}
