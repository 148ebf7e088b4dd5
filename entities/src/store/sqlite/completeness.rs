//! Lets a database show that it lacks its log. All functions block.
//!
//! Two tables have one number each. Each commit raises the *count*, and the *floor* is never above it. A checkpoint copies only the
//! last version of a page, and stops at the oldest snapshot. So a store raises the floor, takes a snapshot, raises the count, and
//! runs a checkpoint. The main file then has the new floor and an old count, until any program copies the whole log into it.
//!
//! No transaction ever sees that state while the log exists, so neither a crash nor another program can cause it.

use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Result, TransactionBehavior};

use super::files::{Files, Stamp, beside};
use super::opening::{IfMissing, Reading, connect, connect_read_only, has_table, open_error};
use super::room::{Purpose, Room};
use super::{LOCK_INTERVAL, column, store_error};
use crate::TARGET;
use crate::error::StoreError;

const COUNT: &str = "distribute_entities_commits";
const FLOOR: &str = "distribute_entities_commit_floor";

/// The snapshot of another reader can defeat an attempt. After the last one, that reader is a long one, such as a backup.
const ATTEMPTS: u32 = 5;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// Fails for a database whose log had further commits.
pub(crate) fn check(path: &Path, connection: &Connection) -> Result<(), StoreError> {
    if !lacks_commits(connection).map_err(|error| open_error(path, &error))? {
        return Ok(());
    }
    let log = beside(path, "-wal");
    // SQLite would delete a log that it cannot read.
    let _ = connection
        .set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, log.metadata().is_ok_and(|log| log.len() > 0));
    Err(StoreError::InvalidContent(format!(
        "{} lacks confirmed changes, which are in {}: that file is missing or damaged, or this is a copy of a running store; put \
         the log back, or restore a backup; to accept the loss, run `DROP TABLE {FLOOR}` on it with sqlite3",
        path.display(),
        log.display()
    )))
}

fn lacks_commits(connection: &Connection) -> Result<bool> {
    let query = format!("SELECT 1 FROM {COUNT} AS count, {FLOOR} AS floor WHERE count.number < floor.number");
    Ok(has_tables(connection)? && connection.prepare(&query)?.exists([])?)
}

fn has_tables(connection: &Connection) -> Result<bool> {
    Ok(has_table(connection, COUNT)? && has_table(connection, FLOOR)?)
}

#[cfg(feature = "replicated")]
pub(crate) fn drop_tables(connection: &Connection) -> Result<()> {
    connection.execute_batch(&format!("DROP TABLE IF EXISTS {COUNT}; DROP TABLE IF EXISTS {FLOOR}"))
}

fn raise_count(connection: &Connection) -> Result<()> {
    connection.prepare_cached(&format!("UPDATE {COUNT} SET number = number + 1"))?.execute([]).map(drop)
}

/// Keeps the main file of a writer marked as incomplete.
#[derive(Debug, Default)]
pub(super) struct Marker {
    has_tables: bool,
    /// The files when they last had the mark.
    marked: Option<Stamp>,
    failed_at: Option<Instant>,
}

impl Marker {
    /// Runs in each transaction that writes.
    pub(super) fn count(&self, transaction: &Connection) -> Result<()> {
        if self.has_tables { raise_count(transaction) } else { Ok(()) }
    }

    /// Runs between a commit and its confirmation. A store also works without the mark, for example on a full disk.
    pub(super) fn renew(&mut self, connection: &mut Connection, files: &Files, room: &Room) {
        let is_pausing = self.failed_at.is_some_and(|time| time.elapsed() < PAUSE_AFTER_FAILURE);
        // A checkpoint would copy the holes of a damaged log.
        if is_pausing || files.stamp().is_none_or(|stamp| Some(stamp) == self.marked) || files.check().is_err() {
            return;
        }
        match self.mark(connection, &files.path, room) {
            Ok(()) => self.marked = files.stamp(),
            Err(error) => {
                tracing::debug!(target: TARGET, error = error.to_string(), "cannot mark the database as incomplete");
                self.failed_at = Some(Instant::now());
            }
        }
    }

    fn mark(&mut self, connection: &mut Connection, path: &Path, room: &Room) -> Result<(), StoreError> {
        let failed = |error| store_error(path, &error);
        // A checkpoint of another process can leave the main file unreadable for a moment.
        let has = |what: fn(&Connection) -> Result<bool>| {
            connect_read_only(path, Reading::WithoutLog).and_then(|main| what(&main)).unwrap_or(false)
        };
        if !has(has_tables) {
            room.write(connection, Purpose::Upkeep, create_tables)?;
            room.checkpoint(connection, "PASSIVE")?;
        }
        self.has_tables = true;
        for attempt in 0..ATTEMPTS {
            if has(lacks_commits) {
                return Ok(());
            }
            std::thread::sleep(LOCK_INTERVAL * attempt.pow(2));
            copy_only_the_floor(connection, path).map_err(failed)?;
        }
        if has(lacks_commits) {
            Ok(())
        } else {
            Err(StoreError::Unavailable(format!("{} has a reader", path.display())))
        }
    }
}

fn create_tables(connection: &Connection) -> Result<()> {
    for table in [COUNT, FLOOR] {
        connection.execute_batch(&format!(
            "CREATE TABLE IF NOT EXISTS {table} (number INTEGER NOT NULL) STRICT;
            INSERT INTO {table} SELECT 0 WHERE NOT EXISTS (SELECT 1 FROM {table});"
        ))?;
    }
    Ok(())
}

fn copy_only_the_floor(connection: &mut Connection, path: &Path) -> Result<()> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    raise_count(&transaction)?;
    transaction.execute_batch(&format!("UPDATE {FLOOR} SET number = (SELECT number FROM {COUNT})"))?;
    transaction.commit()?;
    let snapshot = connect(path, IfMissing::Fail)?;
    snapshot.execute_batch("BEGIN")?;
    column::<i64>(&snapshot, "PRAGMA schema_version")?;
    raise_count(connection)?;
    column::<i64>(connection, "PRAGMA wal_checkpoint(PASSIVE)").map(drop)
}
