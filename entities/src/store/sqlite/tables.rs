//! The statements of each operation. They run in a transaction of the caller.

mod keys;
pub(crate) mod records;
pub(crate) mod timers;

use distribute::Bytes;
use rusqlite::{CachedStatement, Connection, OptionalExtension, Result, params};

use crate::key::Key;
use crate::store::checked::has_timers;
use crate::store::{Change, CheckedWrite, Row, SaveOutcome, Write, load_batch};

/// The tables that each store has from its start.
pub(crate) const FIRST_TABLES: &str = "
    CREATE TABLE distribute_entities_rows (
        kind TEXT NOT NULL, name TEXT NOT NULL, version INTEGER NOT NULL, value BLOB NOT NULL,
        PRIMARY KEY (kind, name)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE distribute_entities_states (
        kind TEXT NOT NULL, key BLOB NOT NULL, shard INTEGER NOT NULL, epoch INTEGER NOT NULL,
        sequence INTEGER NOT NULL, state BLOB,
        PRIMARY KEY (kind, key)
    ) STRICT;";

const ROWS: &str =
    "SELECT name, version, value FROM distribute_entities_rows WHERE kind = ?1 AND name >= ?2 AND name < ?2 || '~'";
const CREATE: &str = "INSERT INTO distribute_entities_rows VALUES (?1, ?2, ?3 + 1, ?4) ON CONFLICT DO NOTHING";
const REPLACE: &str =
    "UPDATE distribute_entities_rows SET version = ?3 + 1, value = ?4 WHERE kind = ?1 AND name = ?2 AND version = ?3";
const DELETE: &str = "DELETE FROM distribute_entities_rows WHERE kind = ?1 AND name = ?2 AND version = ?3";
const LOAD: &str = "SELECT state FROM distribute_entities_states WHERE kind = ?1 AND key = ?2";
const LAST_WRITE: &str = "SELECT epoch, sequence, state FROM distribute_entities_states WHERE kind = ?1 AND key = ?2";
const IS_OWNER: &str = "SELECT 1 FROM distribute_entities_rows WHERE kind = ?1 AND name = ?2 AND version = ?3";
const SAVE: &str = "
    INSERT INTO distribute_entities_states VALUES (?1, ?2, ?3, ?4, ?5, ?6)
    ON CONFLICT DO UPDATE SET epoch = ?4, sequence = ?5, state = ?6 WHERE epoch <> ?4 OR sequence < ?5";

/// The rows, states, timers and records of one kind. Each method implements its namesake in [`Store`](crate::store::Store).
#[derive(Clone, Copy)]
pub(crate) struct Tables<'a> {
    connection: &'a Connection,
    kind: &'a str,
}

impl<'a> Tables<'a> {
    pub(crate) fn new(connection: &'a Connection, kind: &'a str) -> Self {
        Self { connection, kind }
    }

    /// Uses the schema in memory. A damaged page of `sqlite_schema` could hide the table.
    fn has_table(self, name: &str) -> Result<bool> {
        self.connection.prepare(&format!("PRAGMA table_info({name})"))?.exists([])
    }

    pub(crate) fn rows(self, prefix: &str) -> Result<Vec<Row>> {
        let row = |row: &rusqlite::Row<'_>| {
            let version = row.get::<_, i64>(1)?.cast_unsigned();
            Ok(Row { name: row.get(0)?, version, value: row.get::<_, Vec<u8>>(2)?.into() })
        };
        self.connection.prepare_cached(ROWS)?.query_map([self.kind, prefix], row)?.collect()
    }

    pub(crate) fn swap(self, changes: &[Change]) -> Result<Vec<bool>> {
        let mut create = self.connection.prepare_cached(CREATE)?;
        let mut replace = self.connection.prepare_cached(REPLACE)?;
        let mut delete = self.connection.prepare_cached(DELETE)?;
        let swap = |Change { name, version, value }: &Change| {
            let version = version.cast_signed();
            let changed = match value.as_deref() {
                None => delete.execute(params![self.kind, name, version]),
                Some(value) if version == 0 => create.execute(params![self.kind, name, version, value]),
                Some(value) => replace.execute(params![self.kind, name, version, value]),
            };
            Ok(changed? == 1)
        };
        changes.iter().map(swap).collect()
    }

    pub(crate) fn load(self, keys: &[Key]) -> Result<Vec<Option<Bytes>>> {
        let mut statement = self.connection.prepare_cached(LOAD)?;
        load_batch(keys, |key| {
            let state = statement.query_row(params![self.kind, key.as_bytes()], |row| row.get::<_, Option<Vec<u8>>>(0));
            Ok(state.optional()?.flatten().map(Bytes::from))
        })
    }

    pub(crate) fn save(self, writes: &[Write]) -> Result<Vec<bool>> {
        let mut states = States::new(self)?;
        writes.iter().map(|write| states.save(write)).collect()
    }

    pub(crate) fn save_checked(self, writes: &[CheckedWrite]) -> Result<Vec<SaveOutcome>> {
        let mut states = States::new(self)?;
        let outcomes = writes.iter().map(|write| states.replace(write)).collect::<Result<Vec<_>>>()?;
        if has_timers(writes) {
            self.change_timers(writes, &outcomes)?;
        }
        Ok(outcomes)
    }
}

/// The statements for the writes of one kind.
struct States<'a> {
    kind: &'a str,
    is_owner: CachedStatement<'a>,
    last_write: CachedStatement<'a>,
    save: CachedStatement<'a>,
}

impl<'a> States<'a> {
    fn new(Tables { connection, kind }: Tables<'a>) -> Result<Self> {
        Ok(Self {
            kind,
            is_owner: connection.prepare_cached(IS_OWNER)?,
            last_write: connection.prepare_cached(LAST_WRITE)?,
            save: connection.prepare_cached(SAVE)?,
        })
    }

    fn save(&mut self, write: &Write) -> Result<bool> {
        let is_owner = self.is_owner(&write.shard_row(), write.epoch)?;
        if is_owner {
            self.put(write)?;
        }
        Ok(is_owner)
    }

    fn replace(&mut self, checked: &CheckedWrite) -> Result<SaveOutcome> {
        if !self.is_owner(&checked.write.shard_row(), checked.write.epoch)? {
            return Ok(SaveOutcome::Fenced);
        }
        if !checked.may_replace(self.last_write(&checked.write.key)?.as_ref()) {
            return Ok(SaveOutcome::Conflict);
        }
        self.put(&checked.write)?;
        Ok(SaveOutcome::Saved)
    }

    fn is_owner(&mut self, shard_row: &str, epoch: u64) -> Result<bool> {
        self.is_owner.exists(params![self.kind, shard_row, epoch.cast_signed()])
    }

    fn last_write(&mut self, key: &Key) -> Result<Option<Write>> {
        let write = |row: &rusqlite::Row<'_>| {
            Ok(Write {
                key: key.clone(),
                epoch: row.get::<_, i64>(0)?.cast_unsigned(),
                sequence: row.get::<_, i64>(1)?.cast_unsigned(),
                state: row.get::<_, Option<Vec<u8>>>(2)?.map(Bytes::from),
            })
        };
        self.last_write.query_row(params![self.kind, key.as_bytes()], write).optional()
    }

    fn put(&mut self, Write { key, epoch, sequence, state }: &Write) -> Result<()> {
        let values = params![
            self.kind,
            key.as_bytes(),
            key.shard(),
            epoch.cast_signed(),
            sequence.cast_signed(),
            state.as_deref()
        ];
        self.save.execute(values).map(drop)
    }
}
