//! The file of a backup, which gets its name when it is complete and on the disk. All functions block.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;

use super::files::{file_error, with_suffix};
use super::opening::{IfMissing, connect};
use super::{digest, store_error};
use crate::TARGET;
use crate::error::StoreError;

/// Time without a write after which a partial file without a lock file is abandoned. Releases before 0.1.6 create no lock.
const MAX_PAUSE: Duration = Duration::from_secs(3600);

/// Lets `fill` write a database into an empty file, which then becomes the backup `target`.
pub(crate) fn write<T>(
    source: &Path,
    target: &Path,
    fill: impl FnOnce(&Path) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    // SQLite would apply a remaining log to the copy.
    for path in ["", "-wal", "-journal"].map(|suffix| with_suffix(target, suffix)) {
        if path.symlink_metadata().is_ok() {
            return Err(StoreError::InvalidLocation(format!(
                "{} already exists; give the backup a new name",
                path.display()
            )));
        }
    }
    let directory = target.parent().unwrap_or(target);
    remove_abandoned(directory);
    let failed = |error| file_error(target, &error);
    let partial = Partial::beside(target).map_err(failed)?;
    let file = File::create_new(&partial.path).map_err(failed)?;
    // Some file systems have no permissions.
    let _ = file.set_permissions(writable(source.metadata().map_err(failed)?.permissions()));
    let filled = fill(&partial.path)?;
    let sealed = connect(&partial.path, IfMissing::Fail).and_then(|connection| digest::add(&connection));
    sealed.map_err(|error| store_error(target, &error))?;
    file.sync_all().map_err(failed)?;
    drop(file);
    // Unlike a rename, a link replaces no file. Not all file systems have links.
    match fs::hard_link(&partial.path, target) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => fs::rename(&partial.path, target).map_err(failed)?,
        linked => linked.map_err(failed)?,
    }
    drop(partial);
    if cfg!(unix) {
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
    }
    Ok(filled)
}

/// Writes one snapshot of a database into an empty file.
pub(crate) fn copy_database(source: &Connection, target: &Path) -> rusqlite::Result<()> {
    source.execute("VACUUM INTO CAST(?1 AS TEXT)", [target.as_os_str().as_encoded_bytes()]).map(drop)
}

/// The name of a backup that is being written. Its files are deleted on drop.
struct Partial {
    path: PathBuf,
    /// It is a file of its own, because SQLite locks the database in another way. It exists before the database does.
    lock: Option<File>,
}

impl Partial {
    fn beside(target: &Path) -> std::io::Result<Self> {
        let path = with_suffix(target, &format!(".{:016x}.partial", RandomState::new().hash_one(())));
        let lock = File::create_new(with_suffix(&path, "-lock"))?;
        // Where this fails, so does the attempt of another backup, which then keeps the files.
        let _ = lock.try_lock();
        Ok(Self { path, lock: Some(lock) })
    }

    /// Returns `None` for any other file, and while its backup runs.
    fn abandoned(path: PathBuf) -> Option<Self> {
        let name = path.file_name()?.to_string_lossy();
        let (_, id) = name.strip_suffix(".partial")?.rsplit_once('.')?;
        if id.len() != 16 || !id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        let lock = match File::options().write(true).open(with_suffix(&path, "-lock")) {
            Ok(lock) if lock.try_lock().is_ok() => Some(lock),
            Err(error) if error.kind() == ErrorKind::NotFound && pause(&path)? > MAX_PAUSE => None,
            _ => return None,
        };
        Some(Self { path, lock })
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        let remove = |suffix| _ = fs::remove_file(with_suffix(&self.path, suffix));
        remove("-journal");
        remove("");
        self.lock = None;
        remove("-lock");
    }
}

/// Returns the time since the last write to a file.
fn pause(path: &Path) -> Option<Duration> {
    path.metadata().ok()?.modified().ok()?.elapsed().ok()
}

/// Deletes the files of killed backups. They can have any target, because its name often has a date.
fn remove_abandoned(directory: &Path) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for partial in entries.filter_map(|entry| Partial::abandoned(entry.path())) {
        tracing::debug!(target: TARGET, path = %partial.path.display(), "deleting the file of a killed backup");
    }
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
