//! The room on the disk that a store needs to open, to acknowledge and to delete.
//!
//! Even a deletion appends to the log. The log starts again only after a checkpoint, and that needs space for the new pages of
//! the database: the *debt*. A commit therefore adds pages only if the reserve covers the debt and a minimal log. An addition
//! must also leave room for the growth of upkeep. When the disk is full, the reserve releases the space for each of these steps.

use std::path::{Path, PathBuf};

use rusqlite::{Connection, TransactionBehavior, ffi};

use super::files::file_error;
use super::reserve::Reserve;
use super::{column, store_error};
use crate::TARGET;
use crate::error::StoreError;
use crate::store::backup_file::with_suffix;
use crate::store::{RecordWrite, Write};

/// Size that the log can always reach, in bytes.
const LOG_SIZE: u64 = 1 << 20;

/// Growth of the database that additions may not use, and the part of it that replacements may not use either, in bytes.
const UPKEEP_SIZE: u64 = 1280 << 10;
const MIN_UPKEEP_SIZE: u64 = 192 << 10;

/// Space for the index of the log, or for the metadata of a growing file, in bytes.
const MARGIN_SIZE: u64 = 64 << 10;

/// Unneeded space from which the reserve shrinks, in bytes. It is above the debt between two ordinary checkpoints.
const MAX_SURPLUS_SIZE: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// States of entities, and records.
    Addition,
    /// Records without which others cannot be removed.
    Replacement,
    /// Leases, acknowledgements and deletions.
    Upkeep,
}

impl Purpose {
    pub(crate) fn of_writes<'a>(writes: impl IntoIterator<Item = &'a Write>) -> Self {
        let adds_data = writes.into_iter().any(|write| write.state.is_some());
        if adds_data { Self::Addition } else { Self::Upkeep }
    }

    pub(crate) fn of_records(writes: &[RecordWrite]) -> Self {
        // A section of a queue acknowledges with a state alone.
        let adding = || writes.iter().filter(|write| !write.records.is_empty());
        match adding().next() {
            None => Self::Upkeep,
            Some(_) if adding().all(|write| write.is_replacement) => Self::Replacement,
            Some(_) => Self::Addition,
        }
    }
}

/// The pages of a database, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Pages {
    all: u64,
    pub(crate) free: u64,
}

impl Pages {
    pub(crate) fn used(self) -> u64 {
        self.all.saturating_sub(self.free)
    }
}

/// The source of the space by which the log grows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Disk,
    Reserve,
}

/// It must outlive the connections, because its drop takes the space of the log that the last one removes.
#[derive(Debug)]
pub(crate) struct Room {
    path: PathBuf,
    log: PathBuf,
    reserve: Reserve,
    page_size: u64,
}

fn reserve_of(path: &Path) -> Result<Reserve, StoreError> {
    let database = path.canonicalize().map_err(|error| file_error(path, &error))?;
    Ok(Reserve { path: with_suffix(&database, "-reserve"), database })
}

/// Opens a store, with space from its reserve if the disk is full.
pub(crate) fn open<T>(path: &Path, attempt: impl Fn() -> Result<T, StoreError>) -> Result<T, StoreError> {
    let opened = attempt();
    if is_full(&opened)
        && let Ok(reserve) = reserve_of(path)
    {
        reserve.release(MARGIN_SIZE);
        return attempt();
    }
    opened
}

/// SQLite reports a quota like any other failed write, so a write to the reserve must show the cause.
pub(super) fn exceeds_quota(path: &Path, error: &rusqlite::Error) -> bool {
    if error.sqlite_error().is_none_or(|error| i32::from(error.extended_code) != ffi::SQLITE_IOERR_WRITE) {
        return false;
    }
    let Ok(reserve) = reserve_of(path) else { return false };
    let size = reserve.size();
    let grown = reserve.grow_to(size + MARGIN_SIZE);
    reserve.shrink_to(size);
    grown.is_err_and(|error| error.kind() == std::io::ErrorKind::QuotaExceeded)
}

fn is_full<T>(result: &Result<T, StoreError>) -> bool {
    matches!(result, Err(StoreError::Full(_)))
}

impl Room {
    pub(crate) fn new(path: &Path, connection: &Connection) -> Result<Self, StoreError> {
        let page_size = number(connection, "PRAGMA page_size").map_err(|error| store_error(path, &error))?;
        let reserve = reserve_of(path)?;
        Ok(Self { path: path.to_owned(), log: with_suffix(&reserve.database, "-wal"), reserve, page_size })
    }

    /// Fills the reserve as far as the disk allows. A store without one can still be read.
    pub(crate) fn prepare(&self, connection: &Connection) -> Result<(), StoreError> {
        if let Err(error) = self.refill(self.debt(self.pages(connection)?)) {
            tracing::warn!(target: TARGET, path = %self.reserve.path.display(), error = error.to_string(), "cannot reserve disk space");
        }
        Ok(())
    }

    /// Runs a transaction that writes. On a full disk, `work` runs up to three times.
    pub(crate) fn write<T>(
        &self,
        connection: &mut Connection,
        purpose: Purpose,
        work: impl Fn(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        let mut result = self.attempt(connection, purpose, Source::Disk, &work);
        if is_full(&result) {
            // A short log keeps its space, which other files could take otherwise.
            let has_surplus = file_size(&self.log) > 2 * LOG_SIZE;
            self.checkpoint(connection, if has_surplus { "TRUNCATE" } else { "RESTART" })?;
            result = self.attempt(connection, purpose, Source::Disk, &work);
        }
        if is_full(&result) {
            result = self.attempt(connection, purpose, Source::Reserve, &work);
        }
        result
    }

    /// Copies the log into the database, with space from the reserve if the disk is full.
    pub(crate) fn checkpoint(&self, connection: &Connection, mode: &str) -> Result<(), StoreError> {
        let statement = format!("PRAGMA wal_checkpoint({mode})");
        let copy = || column::<i64>(connection, &statement).map_err(|error| store_error(&self.path, &error));
        let pages = self.pages(connection)?;
        let mut copied = copy();
        if is_full(&copied) {
            tracing::debug!(target: TARGET, path = %self.path.display(), "checkpoint uses the reserve");
            self.reserve.release(self.debt(pages) + MARGIN_SIZE);
            copied = copy();
        }
        let debt = self.debt(pages);
        let _ = self.refill(debt);
        copied.map(drop).map_err(|error| match error {
            StoreError::Full(reason) => {
                StoreError::Full(format!("{reason}; free {} bytes on its disk", debt + MARGIN_SIZE))
            }
            error => error,
        })
    }

    fn attempt<T>(
        &self,
        connection: &mut Connection,
        purpose: Purpose,
        source: Source,
        work: impl Fn(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        let failed = |error| store_error(&self.path, &error);
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(failed)?;
        let before = self.pages(&transaction)?;
        let result = work(&transaction).map_err(failed)?;
        let after = self.pages(&transaction)?;
        if purpose != Purpose::Upkeep && after.used() > before.used() {
            let kept = if purpose == Purpose::Addition { UPKEEP_SIZE } else { MIN_UPKEEP_SIZE };
            // The database never shrinks, so the space that upkeep has used returns as free pages.
            self.require(self.debt(after) + (self.missing_log() + kept).saturating_sub(after.free))?;
        } else if after.all > before.all {
            self.require(self.debt(after) + self.missing_log())?;
        }
        let committed = match source {
            Source::Disk => transaction.commit(),
            Source::Reserve => self.lend_to_log(self.debt(after), || transaction.commit()),
        };
        committed.map_err(failed)?;
        Ok(result)
    }

    /// The log never gets the space for the debt, and that of upkeep only to reach its minimal size.
    fn lend_to_log<T>(&self, debt: u64, commit: impl FnOnce() -> T) -> T {
        tracing::debug!(target: TARGET, path = %self.path.display(), "commit uses the reserve");
        let rest = self.reserve.size().saturating_sub(self.missing_log());
        self.reserve.shrink_to(rest.clamp(debt, debt + UPKEEP_SIZE));
        let result = commit();
        let _ = self.refill(debt);
        result
    }

    /// Fails if the disk has no space for a reserve of this size. A store that may not write its reserve works without it.
    fn require(&self, size: u64) -> Result<(), StoreError> {
        let present = self.reserve.size();
        if present > size + MAX_SURPLUS_SIZE {
            self.reserve.shrink_to(size + LOG_SIZE + UPKEEP_SIZE);
        }
        if present >= size {
            return Ok(());
        }
        let grown = self.reserve.grow_to(size).map_err(|error| file_error(&self.path, &error));
        if !is_full(&grown) {
            return Ok(());
        }
        self.reserve.shrink_to(present);
        grown
    }

    fn refill(&self, debt: u64) -> std::io::Result<()> {
        self.reserve.grow_to(debt + LOG_SIZE + UPKEEP_SIZE)
    }

    fn debt(&self, pages: Pages) -> u64 {
        pages.all.saturating_sub(file_size(&self.path))
    }

    fn missing_log(&self) -> u64 {
        LOG_SIZE.saturating_sub(file_size(&self.log))
    }

    pub(crate) fn pages(&self, connection: &Connection) -> Result<Pages, StoreError> {
        let count = |query| number(connection, query).map_err(|error| store_error(&self.path, &error));
        let all = count("PRAGMA page_count")? * self.page_size;
        let free = count("PRAGMA freelist_count")? * self.page_size;
        Ok(Pages { all, free })
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        let _ = self.refill(0);
    }
}

fn number(connection: &Connection, query: &str) -> rusqlite::Result<u64> {
    connection.query_row(query, [], |row| row.get(0)).map(i64::cast_unsigned)
}

fn file_size(path: &Path) -> u64 {
    path.metadata().map_or(0, |file| file.len())
}
