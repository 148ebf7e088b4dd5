//! The tables in the file of a voter: the state, the log, and some single values. Each row has a checksum.
//! The functions run in a transaction of the caller.

use std::ops::Range;

use distribute::__companion::bare_envelope;
use distribute::message::Envelope;
use distribute::{Bytes, Message};
use rusqlite::{Connection, Error, OptionalExtension, Result, params, params_from_iter};

use super::format::{Applied, Commits, Entry, Identity, Position, Vote};
use super::witness::Witness;
use crate::store::sqlite::digest::{self, verify_pages};
use crate::store::sqlite::tables::{records, timers};
use crate::store::sqlite::{FORMAT_TABLE, column, completeness, damaged};

/// The first four tables must accept the statements of `SqliteStore`.
const TABLES: &str = "
    CREATE TABLE distribute_entities_rows (
        kind TEXT NOT NULL, name TEXT NOT NULL, version INTEGER NOT NULL, value BLOB NOT NULL,
        checksum INTEGER AS (row_checksum(kind, name, version, value)) STORED,
        PRIMARY KEY (kind, name)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE distribute_entities_states (
        kind TEXT NOT NULL, key BLOB NOT NULL, shard INTEGER NOT NULL, epoch INTEGER NOT NULL,
        sequence INTEGER NOT NULL, state BLOB,
        checksum INTEGER AS (row_checksum(kind, key, shard, epoch, sequence, state)) STORED,
        PRIMARY KEY (kind, key)
    ) STRICT;
    CREATE TABLE distribute_entities_timers (
        kind TEXT NOT NULL, key BLOB NOT NULL, shard INTEGER NOT NULL, due INTEGER NOT NULL,
        checksum INTEGER AS (row_checksum(kind, key, shard, due)) STORED,
        PRIMARY KEY (kind, key)
    ) STRICT, WITHOUT ROWID;
    CREATE INDEX distribute_entities_timers_by_time ON distribute_entities_timers (kind, due, key, shard);
    CREATE TABLE distribute_entities_records (
        kind TEXT NOT NULL, name TEXT NOT NULL, shard INTEGER NOT NULL, value BLOB NOT NULL,
        checksum INTEGER AS (row_checksum(kind, name, shard, value)) STORED,
        PRIMARY KEY (kind, name)
    ) STRICT;
    CREATE TABLE distribute_store_values (
        name TEXT PRIMARY KEY, value BLOB NOT NULL, checksum INTEGER AS (row_checksum(name, value)) STORED
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE distribute_store_log (
        position INTEGER PRIMARY KEY, entry BLOB NOT NULL, checksum INTEGER AS (row_checksum(position, entry)) STORED
    ) STRICT;
    CREATE TABLE distribute_store_format (version INTEGER NOT NULL) STRICT;
    INSERT INTO distribute_store_format VALUES (1);";

/// A table with a column `checksum`.
#[derive(Clone, Copy)]
pub(super) struct Table {
    pub(super) name: &'static str,
    /// The other columns.
    columns: &'static str,
}

impl Table {
    /// Returns a condition that fails for a damaged row.
    pub(super) fn is_intact(self) -> String {
        format!("verified(checksum, {})", self.columns)
    }
}

const ROWS: Table = Table { name: "distribute_entities_rows", columns: "kind, name, version, value" };
const STATES: Table = Table { name: "distribute_entities_states", columns: "kind, key, shard, epoch, sequence, state" };
const TIMERS: Table = Table { name: "distribute_entities_timers", columns: "kind, key, shard, due" };
const RECORDS: Table = Table { name: "distribute_entities_records", columns: "kind, name, shard, value" };
const VALUES: Table = Table { name: "distribute_store_values", columns: "name, value" };
const LOG: Table = Table { name: "distribute_store_log", columns: "position, entry" };

const STATE_TABLES: [Table; 4] = [ROWS, STATES, TIMERS, RECORDS];

/// A second copy of an index. A damaged index can hide a row, and the checksum of that row is then never read.
#[derive(Clone, Copy)]
pub(super) struct Twin {
    name: &'static str,
    pub(super) table: Table,
    pub(super) columns: &'static str,
}

/// The condition of each twin. It holds for all rows, and keeps the statements of `SqliteStore` on the first index.
const IN_TWIN: &str = "length(kind) >= 0";

impl Twin {
    /// Returns the part of a query that follows `FROM` and a schema.
    pub(super) fn source(self) -> String {
        format!("{} INDEXED BY {} WHERE {IN_TWIN}", self.table.name, self.name)
    }
}

pub(super) const ROW_NAMES: Twin = Twin { name: "distribute_store_row_names", table: ROWS, columns: "kind, name" };
pub(super) const STATE_KEYS: Twin = Twin { name: "distribute_store_state_keys", table: STATES, columns: "kind, key" };
pub(super) const TIMER_KEYS: Twin = Twin { name: "distribute_store_timer_keys", table: TIMERS, columns: "kind, key" };
pub(super) const TIMER_TIMES: Twin =
    Twin { name: "distribute_store_timer_times", table: TIMERS, columns: "kind, due, key, shard" };
pub(super) const RECORD_NAMES: Twin =
    Twin { name: "distribute_store_record_names", table: RECORDS, columns: "kind, name, shard" };

const TWINS: [Twin; 5] = [ROW_NAMES, STATE_KEYS, TIMER_KEYS, TIMER_TIMES, RECORD_NAMES];

/// A row of `distribute_store_values`.
pub(super) trait Value: Message {
    const NAME: &'static str;
}

impl Value for Identity {
    const NAME: &'static str = "identity";
}

impl Value for Vote {
    const NAME: &'static str = "vote";
}

impl Value for Applied {
    const NAME: &'static str = "applied";
}

impl Value for Commits {
    const NAME: &'static str = "commits";
}

impl Value for Witness {
    const NAME: &'static str = "witness";
}

/// The last entry that has left the log.
impl Value for Position {
    const NAME: &'static str = "purged";
}

pub(super) fn create(connection: &Connection) -> Result<()> {
    connection.execute_batch(TABLES)?;
    for Twin { name, table, columns } in TWINS {
        connection.execute_batch(&format!("CREATE INDEX {name} ON {} ({columns}) WHERE {IN_TWIN}", table.name))?;
    }
    Ok(())
}

/// Converts the tables of a `SqliteStore`, which rejects the result.
pub(super) fn from_plain(connection: &Connection) -> Result<()> {
    drop_views_and_triggers(connection)?;
    connection.execute_batch(&format!("DROP TABLE IF EXISTS {}", digest::TABLE))?;
    completeness::drop_tables(connection)?;
    connection.execute_batch(timers::TABLE)?;
    connection.execute_batch(records::TABLE)?;
    connection.execute_batch("DROP TABLE distribute_entities_format; DROP INDEX distribute_entities_timers_by_time")?;
    // SQLite cannot add a stored column to a table.
    for Table { name, .. } in STATE_TABLES {
        connection.execute_batch(&format!("ALTER TABLE {name} RENAME TO plain_{name}"))?;
    }
    create(connection)?;
    for table @ Table { name, .. } in STATE_TABLES {
        copy_rows(connection, &format!("plain_{name}"), table)?;
        connection.execute_batch(&format!("DELETE FROM plain_{name}; DROP TABLE plain_{name}"))?;
    }
    Ok(())
}

/// Converts the tables for a `SqliteStore`.
pub(super) fn into_plain(connection: &Connection) -> Result<()> {
    drop_views_and_triggers(connection)?;
    connection.execute_batch(
        "DROP TABLE distribute_store_format; DROP TABLE distribute_store_values; DROP TABLE distribute_store_log",
    )?;
    for Twin { name, .. } in TWINS {
        connection.execute_batch(&format!("DROP INDEX {name}"))?;
    }
    for Table { name, .. } in STATE_TABLES {
        connection.execute_batch(&format!("ALTER TABLE {name} DROP COLUMN checksum"))?;
    }
    connection.execute_batch(FORMAT_TABLE)
}

/// They would refer to the tables that a conversion drops, and SQLite then refuses to alter any table. Release 0.1.5 has left
/// such views in the files of voters.
fn drop_views_and_triggers(connection: &Connection) -> Result<()> {
    let query = r#"
        SELECT format('DROP %s IF EXISTS "%w"', type, name) FROM sqlite_schema WHERE type IN ('view', 'trigger')"#;
    column::<String>(connection, query)?.iter().try_for_each(|statement| connection.execute_batch(statement))
}

/// Like [`verify_pages`], and checks each checksum.
pub(super) fn verify(connection: &Connection) -> Result<()> {
    verify_pages(connection)?;
    for table in STATE_TABLES.iter().chain(&[VALUES, LOG]) {
        column::<i64>(connection, &format!("SELECT count({}) FROM main.{}", table.is_intact(), table.name))?;
    }
    Ok(())
}

/// Replaces the state by that of the attached database `source`.
pub(super) fn replace_state(connection: &Connection) -> Result<Applied> {
    let intact_rows = |table: Table| format!("source.{} WHERE {}", table.name, table.is_intact());
    for twin in [ROW_NAMES, STATE_KEYS, TIMER_KEYS, RECORD_NAMES] {
        connection.execute(&format!("DELETE FROM main.{}", twin.table.name), [])?;
        let copied = copy_rows(connection, &intact_rows(twin.table), twin.table)?;
        if column::<i64>(connection, &format!("SELECT count(*) FROM source.{}", twin.source()))? != [copied] {
            return Err(differing_index());
        }
    }
    connection.execute("DELETE FROM main.distribute_store_values WHERE name = ?1", [Applied::NAME])?;
    copy_rows(connection, &format!("{} AND name = '{}'", intact_rows(VALUES), Applied::NAME), VALUES)?;
    Ok(get(connection)?.unwrap_or_default())
}

/// Returns the number of rows. With one statement for all rows, SQLite would keep each page that it reuses in memory.
fn copy_rows(connection: &Connection, source: &str, Table { name, columns }: Table) -> Result<i64> {
    let mut select = connection.prepare(&format!("SELECT {columns} FROM {source}"))?;
    let len = select.column_count();
    let mut insert = connection.prepare(&format!("INSERT INTO main.{name} VALUES ({})", vec!["?"; len].join(", ")))?;
    let mut rows = select.query([])?;
    let mut count = 0;
    while let Some(row) = rows.next()? {
        let values: Vec<rusqlite::types::Value> = (0..len).map(|index| row.get(index)).collect::<Result<_>>()?;
        insert.execute(params_from_iter(values))?;
        count += 1;
    }
    Ok(count)
}

pub(super) fn get<V: Value>(connection: &Connection) -> Result<Option<V>> {
    let query = "SELECT value, verified(checksum, name, value) FROM main.distribute_store_values WHERE name = ?1";
    connection.query_row(query, [V::NAME], first_column).optional()
}

pub(super) fn set<V: Value>(connection: &Connection, value: &V) -> Result<()> {
    let statement = "REPLACE INTO distribute_store_values VALUES (?1, ?2)";
    connection.prepare_cached(statement)?.execute(params![V::NAME, &encode(value)?[..]]).map(drop)
}

/// Returns the index and the stored size of each entry.
pub(super) fn entry_sizes(connection: &Connection) -> Result<Vec<(u64, u32)>> {
    let size = |row: &rusqlite::Row<'_>| Ok((row.get::<_, i64>(0)?.cast_unsigned(), row.get(1)?));
    connection.prepare("SELECT position, length(entry) FROM distribute_store_log")?.query_map([], size)?.collect()
}

pub(super) fn entries(connection: &Connection, indexes: Range<u64>) -> Result<Vec<Entry>> {
    let query = "
        SELECT entry, verified(checksum, position, entry) FROM distribute_store_log
        WHERE position >= ?1 AND position < ?2 ORDER BY position";
    connection.prepare(query)?.query_map(bounds(indexes), first_column)?.collect()
}

pub(super) fn append(connection: &Connection, entries: &[Entry]) -> Result<()> {
    let mut statement = connection.prepare_cached("REPLACE INTO distribute_store_log VALUES (?1, ?2)")?;
    for entry in entries {
        statement.execute(params![entry.position.index.cast_signed(), &encode(entry)?[..]])?;
    }
    Ok(())
}

pub(super) fn remove_entries(connection: &Connection, indexes: Range<u64>) -> Result<()> {
    let statement = "DELETE FROM distribute_store_log WHERE position >= ?1 AND position < ?2";
    connection.execute(statement, bounds(indexes)).map(drop)
}

fn bounds(indexes: Range<u64>) -> [i64; 2] {
    [indexes.start, indexes.end].map(|index| index.try_into().unwrap_or(i64::MAX))
}

/// Returns the kinds that have had hosts.
pub(super) fn kinds(connection: &Connection) -> Result<Vec<String>> {
    column(connection, "SELECT DISTINCT kind FROM distribute_entities_rows")
}

fn encode(value: &impl Message) -> Result<Bytes> {
    Ok(bare_envelope(value).map_err(damaged)?.to_bytes())
}

fn first_column<M: Message>(row: &rusqlite::Row<'_>) -> Result<M> {
    decode(row.get::<_, Vec<u8>>(0)?.into())
}

pub(super) fn decode<M: Message>(encoded: Bytes) -> Result<M> {
    Envelope::from_bytes(encoded).and_then(|envelope| envelope.decode()).map_err(damaged)
}

pub(super) fn differing_index() -> Error {
    damaged("an index differs from its copy")
}
