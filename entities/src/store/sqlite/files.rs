//! The files of a store. SQLite continues to write into files that were deleted or replaced.
//!
//! Of a running store, only the log is opened here. Closing one of the other files would release the locks of this process.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::MIN_FILE_SIZE;
use crate::error::StoreError;
use crate::store::backup_file::with_suffix;

const SUFFIXES: [&str; 2] = ["-wal", "-shm"];

const NETWORK_FILE_SYSTEMS: [&str; 11] = [
    "afs",
    "ceph",
    "cifs",
    "fuse.gcsfuse",
    "fuse.glusterfs",
    "fuse.s3fs",
    "fuse.sshfs",
    "lustre",
    "nfs",
    "nfs4",
    "smb3",
];

/// Number of symbolic links that Linux follows in one path.
const MAX_LINKS: usize = 40;

/// Device and number of a file.
type FileId = (u64, u64);

/// Changes with each checkpoint: the time of the main file, and the header of the log.
pub(super) type Stamp = (SystemTime, [u8; 32]);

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

    /// Returns `None` if there is no log, or an empty one.
    pub(super) fn stamp(&self) -> Option<Stamp> {
        let mut header = [0; 32];
        File::open(&self.log).and_then(|mut log| log.read_exact(&mut header)).ok()?;
        Some((self.path.metadata().and_then(|file| file.modified()).ok()?, header))
    }

    /// A checkpoint may empty the log, and the next commit then writes its header. Otherwise that commit leaves a hole.
    pub(crate) fn has_damaged_log(&self) -> bool {
        let mut start = [0; 4];
        File::open(&self.log).and_then(|mut log| log.read_exact(&mut start)).is_ok() && start == [0; 4]
    }
}

/// Returns the reason why a database and its log have parted, or are likely to, with the remedy.
pub(crate) fn separation(path: &Path) -> Option<String> {
    let database = resolve(path);
    let log = with_suffix(&database, "-wal");
    let file = database.metadata().ok().filter(Metadata::is_file);
    let has_content = |file: &Metadata| file.len() > 0;
    // The condition ends with a repeated question, because another process may open or close the store meanwhile.
    let is_log_alone = log.metadata().is_ok_and(|log| has_content(&log))
        && !database.metadata().is_ok_and(|database| has_content(&database));
    let path = path.display();
    let log = log.display();
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let (is_mount_point, file_system) = mount_of(&String::from_utf8_lossy(&mounts), &database).unzip();
    if let Some(file_system) = file_system.filter(|name| NETWORK_FILE_SYSTEMS.contains(&name.as_str())) {
        Some(format!(
            "{path} is on a network file system ({file_system}), where SQLite loses changes; move it to a local disk"
        ))
    } else if file.is_some() && is_mount_point == Some(true) {
        Some(format!("{path} is mounted alone, so its volume lacks {log}; mount the directory of the file instead"))
    } else if file.is_some_and(|file| link_count(&file) > 1) {
        Some(format!("{path} has several hard links, and each name gets another log; remove the other links"))
    } else if is_log_alone {
        Some(format!(
            "{log} is left without its database; put {path} back, or delete all files that start with its name"
        ))
    } else {
        None
    }
}

/// Returns whether a file is mounted alone, and the type of its file system. The format is in proc_pid_mountinfo(5).
///
/// The device of a file tells nothing, because overlayfs also gives files other devices.
fn mount_of(mounts: &str, file: &Path) -> Option<(bool, String)> {
    // The directory of a new file may be a link too.
    let file = file.parent()?.canonicalize().ok()?.join(file.file_name()?);
    file.ancestors().find_map(|place| {
        let text = place.to_string_lossy();
        let escaped = text.replace('\\', r"\134").replace(' ', r"\040").replace('\t', r"\011").replace('\n', r"\012");
        let line = mounts.lines().rfind(|line| line.split(' ').nth(4) == Some(&escaped))?;
        Some((place == file, line.split_once(" - ")?.1.split(' ').next()?.to_owned()))
    })
}

/// Returns the path of a file that belongs to a database. All paths of the database lead to the same one, as in SQLite.
pub(crate) fn beside(database: &Path, suffix: &str) -> PathBuf {
    with_suffix(&resolve(database), suffix)
}

/// Follows symbolic links, also if their target does not exist yet.
fn resolve(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let Ok(target) = path.read_link() else { break };
        path.pop();
        path.push(target);
    }
    path.canonicalize().unwrap_or(path)
}

/// Returns the size of a database in bytes, unless a log or a journal may complete it.
pub(super) fn size_at_rest(path: &Path) -> Option<u64> {
    let path = path.canonicalize().ok()?;
    let size = path.metadata().ok()?.len();
    ["-wal", "-journal"].iter().all(|suffix| !with_suffix(&path, suffix).exists()).then_some(size)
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

#[cfg(unix)]
fn link_count(file: &Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::nlink(file)
}

#[cfg(not(unix))]
fn link_count(_: &Metadata) -> u64 {
    1
}

pub(crate) fn file_error(path: &Path, error: &io::Error) -> StoreError {
    let reason = format!("{}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => StoreError::Full(reason),
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => StoreError::Denied(reason),
        _ => StoreError::InvalidLocation(reason),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn innermost_and_latest_mount_counts() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let shown = root.display();
        let mounts = format!(
            "1 0 8:1 / {shown} rw - ext4 /dev/a rw\n2 1 0:9 / {shown} rw shared:1 - nfs4 h:/ rw\n\
             3 2 8:1 /a {shown}/a\\040b rw - xfs /dev/b rw"
        );
        assert_eq!(mount_of(&mounts, &root.join("a")), Some((false, "nfs4".to_owned())));
        assert_eq!(mount_of(&mounts, &root.join("a b")), Some((true, "xfs".to_owned())));
    }
}
