//! Atomic writes. A file is written beside its place, synced and renamed, so it is whole at any time.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use tempfile::{Builder, NamedTempFile};

use super::mounts::is_mount_point;
use crate::error::IdentityError;

/// The users that can read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// On Windows, the file inherits the permissions of its directory instead.
    Owner,
    /// The same as before, or the default for a new file.
    Unchanged,
}

/// Writes a new file for its [owner](Readers::Owner). Fails if the name is taken.
pub fn create(path: &Path, text: &str) -> io::Result<()> {
    draft(Builder::new(), path, text.as_bytes(), Readers::Owner)?.persist_noclobber(path)?;
    // Not all file systems can sync a directory.
    let _ = sync_name(path);
    Ok(())
}

/// Writes a new file, or replaces one. Follows symbolic links, and fails if their target is missing.
pub fn replace(path: &Path, text: &str, readers: Readers) -> Result<(), IdentityError> {
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.into());
    let replace = || match fs::metadata(&target) {
        Ok(old) if !old.is_file() => Err(io::Error::other("it is not a regular file")),
        Err(_) if target.is_symlink() => Err(io::Error::other("it is a symbolic link whose target is missing")),
        _ => Ok(draft(Builder::new(), &target, text.as_bytes(), readers)?.persist(&target)?),
    };
    replace().map_err(|error| IdentityError::Create { path: path.into(), source: with_hint(error, &target) })?;
    let _ = sync_name(&target);
    Ok(())
}

/// Replaces a file in a locked directory, and fails unless the change survives a power cut.
///
/// The draft has the extension `new`, so that the next write removes one that a crash has left.
pub(crate) fn replace_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let name = path.with_extension("new");
    let _ = fs::remove_file(&name);
    let mut builder = Builder::new();
    builder.prefix(name.file_name().unwrap_or_default()).rand_bytes(0);
    draft(builder, path, bytes, Readers::Unchanged)?.persist(path)?;
    sync_name(path)
}

/// Returns the directory of a file, also for a bare name.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

#[cfg_attr(not(unix), expect(unused_mut))]
fn draft(mut builder: Builder<'_, '_>, target: &Path, bytes: &[u8], readers: Readers) -> io::Result<NamedTempFile> {
    #[cfg(unix)]
    if readers == Readers::Unchanged {
        builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o666));
    }
    let mut draft = builder.tempfile_in(directory_of(target))?;
    let file = draft.as_file_mut();
    if let Ok(old) = fs::metadata(target) {
        #[cfg(unix)]
        {
            use std::os::unix::fs::{MetadataExt, fchown};
            // Only root may keep the owner, and only a member of the group may keep that.
            let _ = fchown(&*file, None, Some(old.gid()));
            let _ = fchown(&*file, Some(old.uid()), None);
        }
        // Some file systems have fixed modes, and refuse this call.
        if readers == Readers::Unchanged && file.metadata()?.permissions() != old.permissions() {
            file.set_permissions(old.permissions())?;
        }
    }
    file.write_all(bytes)?;
    file.sync_all()?;
    Ok(draft)
}

/// Makes a rename durable. Windows cannot open a directory as a file, but syncs a file with its metadata.
fn sync_name(path: &Path) -> io::Result<()> {
    let synced = if cfg!(windows) { path } else { directory_of(path) };
    File::options().read(true).write(cfg!(windows)).open(synced)?.sync_all()
}

fn with_hint(error: io::Error, target: &Path) -> io::Error {
    if !is_mount_point(target) {
        return error;
    }
    io::Error::new(error.kind(), format!("{error}; a mounted file cannot be replaced, so mount its directory"))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn link_is_never_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let [link, target] = ["link", "target"].map(|name| directory.path().join(name));
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let error = replace(&link, "new", Readers::Owner).unwrap_err();
        assert!(crate::util::text::explain(&error).ends_with("whose target is missing"));
        fs::write(&target, "old").unwrap();
        replace(&link, "new", Readers::Owner).unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read_to_string(target).unwrap(), "new");
    }
}
