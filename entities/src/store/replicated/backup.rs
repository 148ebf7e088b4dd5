//! The conversion of a voter's file into one for `SqliteStore`.

use std::path::Path;
use std::time::{Duration, SystemTime};

use rusqlite::Connection;

use super::file::{self, Format, connect};
use super::format::Applied;
use super::{operation, schema};
use crate::error::StoreError;
use crate::store::sqlite::files::{Files, copy_database};
use crate::store::sqlite::{IfMissing, store_error};

/// The newest entry of the log that a [backup](super::ReplicatedStore::backup) contains.
///
/// Of the backups of several voters, the newest has the highest `(term, index)`. A restore starts both numbers again.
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
    let source = connect(path, IfMissing::Fail)?;
    if file::format(path, &source)? != Format::Voter {
        let reason = format!("{} is no file of a voter; for that of a `SqliteStore`, use its `backup`", path.display());
        return Err(StoreError::InvalidContent(reason));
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
    Files::of(path.to_owned())?.backup(target, convert)
}

fn convert(connection: &mut Connection) -> rusqlite::Result<Option<BackupInfo>> {
    // The copy is deleted after an error, and synced otherwise.
    connection.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")?;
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
