//! Backups of a database. All functions block.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use rusqlite::Connection;

use super::files::file_error;
use super::opening::{IfMissing, connect};
use super::{digest, store_error};
use crate::error::StoreError;
use crate::store::backup_file::BackupFile;

/// Lets `fill` write a database into an empty file, which then becomes the backup `target`.
pub(crate) fn write<T>(
    source: &Path,
    target: &Path,
    fill: impl FnOnce(&Path) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let failed = |error| file_error(target, &error);
    let backup = BackupFile::create(target).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => StoreError::InvalidLocation(error.to_string()),
        _ => failed(error),
    })?;
    // Some file systems have no permissions.
    let _ = backup.file.set_permissions(writable(source.metadata().map_err(failed)?.permissions()));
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

/// The owner must be able to write the copy, also of a source that is read-only.
#[cfg(unix)]
fn writable(source: fs::Permissions) -> fs::Permissions {
    use std::os::unix::fs::PermissionsExt;
    fs::Permissions::from_mode(source.mode() | 0o600)
}

#[cfg(not(unix))]
#[allow(clippy::permissions_set_readonly_false, reason = "that opens the file to all users only on Unix")]
fn writable(mut source: fs::Permissions) -> fs::Permissions {
    source.set_readonly(false);
    source
}
