//! The index of timers. The first write of a kind with timers creates its table.

use rusqlite::{OptionalExtension, Result, params};

use super::Tables;
use super::keys::key;
use crate::key::Key;
use crate::store::{CheckedWrite, SaveOutcome, TimedState, TimerChange, TimerScan};

pub(crate) const TABLE: &str = "
    CREATE TABLE IF NOT EXISTS distribute_entities_timers (
        kind TEXT NOT NULL, key BLOB NOT NULL, shard INTEGER NOT NULL, due INTEGER NOT NULL,
        PRIMARY KEY (kind, key)
    ) STRICT, WITHOUT ROWID;
    CREATE INDEX IF NOT EXISTS distribute_entities_timers_by_time ON distribute_entities_timers (kind, due, key, shard);";

const NAME: &str = "distribute_entities_timers";
const GET: &str = "SELECT due FROM distribute_entities_timers WHERE kind = ?1 AND key = ?2";
const SET: &str =
    "INSERT INTO distribute_entities_timers VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO UPDATE SET due = ?4 WHERE due <> ?4";
const REMOVE: &str = "DELETE FROM distribute_entities_timers WHERE kind = ?1 AND key = ?2";
const SCAN: &str = "
    SELECT key, due, shard FROM distribute_entities_timers WHERE kind = ?1 AND (due, key) > (?2, ?3) AND due <= ?4
    ORDER BY due, key";

impl Tables<'_> {
    pub(super) fn change_timers(self, writes: &[CheckedWrite], outcomes: &[SaveOutcome]) -> Result<()> {
        let Self { connection, kind } = self;
        connection.execute_batch(TABLE)?;
        let mut set = connection.prepare_cached(SET)?;
        let mut remove = connection.prepare_cached(REMOVE)?;
        for (checked, _) in writes.iter().zip(outcomes).filter(|(_, outcome)| **outcome == SaveOutcome::Saved) {
            let key = &checked.write.key;
            match checked.timer {
                TimerChange::Keep => continue,
                TimerChange::Remove => remove.execute(params![kind, key.as_bytes()])?,
                TimerChange::Set(due) => set.execute(params![kind, key.as_bytes(), key.shard(), due.cast_signed()])?,
            };
        }
        Ok(())
    }

    pub(crate) fn load_timed(self, keys: &[Key]) -> Result<Vec<TimedState>> {
        let Self { connection, kind } = self;
        let mut states: Vec<_> = self.load(keys)?.into_iter().map(TimedState::without_timer).collect();
        if self.has_table(NAME)? {
            let mut get = connection.prepare_cached(GET)?;
            for (state, key) in states.iter_mut().zip(keys) {
                let due = get.query_row(params![kind, key.as_bytes()], |row| row.get(0)).optional()?;
                state.due = due.map(i64::cast_unsigned);
            }
        }
        Ok(states)
    }

    pub(crate) fn scan_timers(self, scan: &TimerScan) -> Result<Vec<(u64, Key)>> {
        let Self { connection, kind } = self;
        let mut page = Vec::new();
        if !self.has_table(NAME)? {
            return Ok(page);
        }
        let TimerScan { shards, after, until, limit } = scan;
        let mut statement = connection.prepare_cached(SCAN)?;
        let mut rows =
            statement.query(params![kind, after.0.cast_signed(), after.1.as_bytes(), until.cast_signed()])?;
        while page.len() < usize::from(*limit)
            && let Some(row) = rows.next()?
        {
            if shards.binary_search(&row.get(2)?).is_ok() {
                page.push((row.get::<_, i64>(1)?.cast_unsigned(), key(row)?));
            }
        }
        Ok(page)
    }
}
