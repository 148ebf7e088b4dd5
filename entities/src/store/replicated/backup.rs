//! The conversion of a voter's file into one for `SqliteStore`.

use std::path::Path;
use std::time::{Duration, SystemTime};

use rusqlite::Connection;

use super::connections::{connect, connect_read_only, connect_without_checkpoint};
use super::format::{Applied, Identity};
use super::{operation, receipt, schema};
use crate::TARGET;
use crate::error::StoreError;
use crate::store::sqlite::backup::{self, copy_database};
use crate::store::sqlite::files::beside;
use crate::store::sqlite::opening::{Format, IfMissing, Reading, format};
use crate::store::sqlite::{digest, store_error};

/// The newest entry of the log that a [salvaged copy](super::ReplicatedStore::salvage) contains.
///
/// The term counts the elections of the store, and the index its entries. Of the backups of several voters, the newest has the
/// highest `(term, index)`. A restore starts both numbers again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupInfo {
    /// Term of the leader that has created the entry.
    pub term: u64,
    /// Position of the entry in the log.
    pub index: u64,
    /// Time of the newest write, by the clock of its leader. `None` if the store has had no write since its creation.
    pub time: Option<SystemTime>,
}

/// Blocks.
pub(super) fn backup(path: &Path, target: &Path) -> Result<BackupInfo, StoreError> {
    let source = connect_to_source(path)?;
    if let Some(Identity { voter, .. }) = schema::get(&source).map_err(|error| store_error(path, &error))?
        && let Err(error) = receipt::check(path, &source, voter)
    {
        tracing::warn!(target: TARGET, error = error.to_string(), "backup may lack confirmed writes");
    }
    let convert = |copy: &Path| {
        // A copy would no longer show that a damaged page hides rows.
        schema::verify(&source).map_err(|error| store_error(path, &error))?;
        copy_database(&source, copy).map_err(|error| store_error(path, &error))?;
        let converted = convert(&mut connect(copy, IfMissing::Fail)?).map_err(|error| store_error(path, &error))?;
        converted.ok_or_else(|| {
            StoreError::InvalidLocation(format!("{} has no state yet; back up another voter", path.display()))
        })
    };
    backup::write(target, convert)
}

/// Turns a snapshot into a backup, and verifies that as a restore does. Blocks.
pub(super) fn convert_snapshot(path: &Path) -> Result<(), StoreError> {
    let failed = |error| store_error(path, &error);
    convert(&mut connect(path, IfMissing::Fail)?).map_err(failed)?;
    backup::seal(path).map_err(failed)?;
    digest::verify(path, &connect(path, IfMissing::Fail)?)
}

fn connect_to_source(path: &Path) -> Result<Connection, StoreError> {
    // It is read first, because a running voter raises it.
    let checkpointed = receipt::checkpointed(path).unwrap_or_default();
    let lacks = |suffix| path.is_file() && !beside(path, suffix).exists();
    // A log that this connection creates must go with it, because the voter may run as another user.
    let connect = if lacks("-wal") { connect } else { connect_without_checkpoint };
    let source = match connect(path, IfMissing::Fail) {
        Ok(source) => source,
        Err(error @ StoreError::InvalidContent(_)) => return Err(error),
        // On a read-only or full volume, SQLite cannot create the log or its index. A running voter would have both.
        Err(_) if lacks("-wal") => connect_read_only(path, Reading::WithoutLog)?,
        Err(_) if lacks("-shm") => connect_read_only(path, Reading::WithLog)?,
        Err(error) => return Err(error),
    };
    if format(path, &source)? != Format::Voter {
        let reason = format!("{} is no file of a voter; for that of a `SqliteStore`, use its `backup`", path.display());
        return Err(StoreError::InvalidContent(reason));
    }
    if receipt::present(path, &source)? < checkpointed {
        tracing::warn!(target: TARGET, path = %path.display(), "backup ignores a damaged log that is older than its database");
        return connect_read_only(path, Reading::WithoutLog);
    }
    Ok(source)
}

fn convert(connection: &mut Connection) -> rusqlite::Result<Option<BackupInfo>> {
    // The copy is deleted after an error, and synced otherwise. The log has values that were deleted since.
    connection.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA secure_delete = ON")?;
    let transaction = connection.transaction()?;
    let mut applied: Applied = schema::get(&transaction)?.unwrap_or_default();
    let Some(mut last) = applied.last else { return Ok(None) };
    // A confirmed write may still wait in the log, because a follower learns later that it is committed.
    while let Some(entry) = schema::entries(&transaction, last.index + 1..last.index + 2)?.pop() {
        operation::apply(&transaction, &entry)?;
        applied.advance(&entry);
        last = entry.position;
    }
    schema::into_plain(&transaction)?;
    transaction.commit()?;
    let time = applied.time.and_then(|time| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(time)));
    Ok(Some(BackupInfo { term: last.term, index: last.index, time }))
}
