//! The files of a store. SQLite continues to write into files that were deleted or replaced.
//!
//! Of a running store, only the log is opened here. Closing one of the other files would release the locks of this process.

use std::fs::{self, File, Metadata};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rusqlite::Connection;

use super::MIN_FILE_SIZE;
use crate::error::StoreError;

const SUFFIXES: [&str; 2] = ["-wal", "-shm"];

/// Device and number of a file.
type FileId = (u64, u64);

#[derive(Debug)]
pub(crate) struct Files {
    pub(crate) path: PathBuf,
    log: PathBuf,
    opened: Vec<(PathBuf, FileId)>,
}

impl Files {
    /// Identifies the files of an open database.
    pub(crate) fn of(path: PathBuf) -> Result<Self, StoreError> {
        let target = path.canonicalize().map_err(|error| file_error(&path, &error))?;
        let paths = [path.clone()].into_iter().chain(SUFFIXES.map(|suffix| with_suffix(&target, suffix)));
        let opened = paths.filter_map(|path| path.metadata().ok().map(|file| (path, file_id(&file)))).collect();
        Ok(Self { path, log: with_suffix(&target, "-wal"), opened })
    }

    /// Returns the reason why the next start would not read the open files.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (path, id) in &self.opened {
            let cause = match path.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => "deleted or moved",
                Err(error) => return Err(format!("{}: {error}", path.display())),
                Ok(file) if file_id(&file) != *id => "replaced",
                Ok(file) if *path == self.path && file.len() < MIN_FILE_SIZE => "emptied",
                Ok(_) if *path == self.log && self.has_damaged_log() => "emptied",
                Ok(_) => continue,
            };
            return Err(format!("{} was {cause} while the store was open", path.display()));
        }
        Ok(())
    }

    /// A checkpoint may empty the log, and the next commit then writes its header. Otherwise that commit leaves a hole.
    pub(crate) fn has_damaged_log(&self) -> bool {
        let mut start = [0; 4];
        File::open(&self.log).and_then(|mut log| log.read_exact(&mut start)).is_ok() && start == [0; 4]
    }

    /// Lets `fill` write an empty file, which gets the name `target` when it is complete and on the disk.
    pub(crate) fn backup<T>(
        &self,
        target: &Path,
        fill: impl FnOnce(&Path) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.check().map_err(StoreError::InvalidLocation)?;
        // SQLite would apply a remaining log to the copy.
        for path in ["", "-wal", "-journal"].map(|suffix| with_suffix(target, suffix)) {
            if path.symlink_metadata().is_ok() {
                return Err(StoreError::InvalidLocation(format!("{} already exists", path.display())));
            }
        }
        let partial = with_suffix(target, &format!(".{:016x}.partial", RandomState::new().hash_one(())));
        let copied = self.copy(&partial, target, fill);
        let _ = fs::remove_file(&partial);
        copied
    }

    fn copy<T>(
        &self,
        partial: &Path,
        target: &Path,
        fill: impl FnOnce(&Path) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let failed = |error| file_error(target, &error);
        let file = File::create_new(partial).map_err(failed)?;
        // Some file systems have no permissions.
        let _ = file.set_permissions(self.path.metadata().map_err(failed)?.permissions());
        let filled = fill(partial)?;
        file.sync_all().map_err(failed)?;
        drop(file);
        // Unlike a rename, a link replaces no file. Not all file systems have links.
        match fs::hard_link(partial, target) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                fs::rename(partial, target).map_err(failed)?
            }
            linked => linked.map_err(failed)?,
        }
        if let Some(directory) = target.parent().filter(|_| cfg!(unix)) {
            File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
        }
        Ok(filled)
    }
}

/// Writes one snapshot of a database into an empty file.
pub(crate) fn copy_database(source: &Connection, target: &Path) -> rusqlite::Result<()> {
    source.execute("VACUUM INTO CAST(?1 AS TEXT)", [target.as_os_str().as_encoded_bytes()]).map(drop)
}

/// Returns the size of a database in bytes, unless a log or a journal may complete it.
pub(super) fn size_at_rest(path: &Path) -> Option<u64> {
    let path = path.canonicalize().ok()?;
    let size = path.metadata().ok()?.len();
    ["-wal", "-journal"].iter().all(|suffix| !with_suffix(&path, suffix).exists()).then_some(size)
}

pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(unix)]
fn file_id(file: &Metadata) -> FileId {
    use std::os::unix::fs::MetadataExt;
    (file.dev(), file.ino())
}

/// On Windows, the open files of SQLite cannot be deleted or replaced.
#[cfg(not(unix))]
fn file_id(_: &Metadata) -> FileId {
    (0, 0)
}

pub(crate) fn file_error(path: &Path, error: &io::Error) -> StoreError {
    let reason = format!("{}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => StoreError::Full(reason),
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => StoreError::Denied(reason),
        _ => StoreError::InvalidLocation(reason),
    }
}
