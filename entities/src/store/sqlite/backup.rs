//! Backups of a database. All functions block.

use std::io::ErrorKind;
use std::path::Path;

use rusqlite::Connection;

use super::files::file_error;
use super::opening::{IfMissing, connect};
use super::{digest, store_error};
use crate::error::StoreError;
use crate::store::backup_file::BackupFile;

/// Lets `fill` write a database into an empty file, which then becomes the backup `target`.
pub(crate) fn write<T>(target: &Path, fill: impl FnOnce(&Path) -> Result<T, StoreError>) -> Result<T, StoreError> {
    let failed = |error| file_error(target, &error);
    let backup = BackupFile::create(target).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => StoreError::InvalidLocation(error.to_string()),
        _ => failed(error),
    })?;
    let filled = fill(backup.path())?;
    seal(backup.path()).map_err(|error| store_error(target, &error))?;
    backup.finish().map_err(failed)?;
    Ok(filled)
}

/// Adds the digest to a complete copy.
pub(crate) fn seal(copy: &Path) -> rusqlite::Result<()> {
    digest::add(&connect(copy, IfMissing::Fail)?)
}

/// Writes one snapshot of a database into an empty file.
pub(crate) fn copy_database(source: &Connection, target: &Path) -> rusqlite::Result<()> {
    source.execute("VACUUM INTO CAST(?1 AS TEXT)", [target.as_os_str().as_encoded_bytes()]).map(drop)
}
