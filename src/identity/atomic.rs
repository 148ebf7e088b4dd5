//! Atomic replacement of files.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use crate::error::IdentityError;
use crate::identity::cookie::{sync_directory_of, temporary_path};
use crate::identity::mounts::is_mount_point;

/// The users that can read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// On Windows, the file inherits the permissions of its directory instead.
    Owner,
    /// The same as before, or the default for a new file.
    Unchanged,
}

/// Writes a file, which has either its old or its new content at any time. Follows symbolic links.
pub fn replace(path: &Path, text: &str, readers: Readers) -> Result<(), IdentityError> {
    let failed = |source| IdentityError::Create { path: path.into(), source };
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.into());
    let temporary = temporary_path(&target).map_err(failed)?;
    let replaced = write(&temporary, &target, text, readers).and_then(|()| fs::rename(&temporary, &target));
    if replaced.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    sync_directory_of(&target);
    replaced.map_err(|error| failed(with_hint(error, &target)))
}

fn with_hint(error: io::Error, target: &Path) -> io::Error {
    if !is_mount_point(target) {
        return error;
    }
    io::Error::new(error.kind(), format!("{error}; a mounted file cannot be replaced, so mount its directory"))
}

fn write(temporary: &Path, target: &Path, text: &str, readers: Readers) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    if readers == Readers::Owner {
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    }
    let mut file = options.open(temporary)?;
    if let Ok(old) = fs::metadata(target) {
        if !old.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        #[cfg(unix)]
        {
            use std::os::unix::fs::{MetadataExt, fchown};
            // Only root may keep the owner, and only a member of the group may keep that.
            let _ = fchown(&file, None, Some(old.gid()));
            let _ = fchown(&file, Some(old.uid()), None);
        }
        if readers == Readers::Unchanged {
            file.set_permissions(old.permissions())?;
        }
    }
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
