//! A file that only occupies space, so that other files cannot take it. Any process of the store may resize it.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

/// Bytes that are appended at once.
const STEP_SIZE: u64 = 64 << 10;

#[derive(Debug)]
pub(super) struct Reserve {
    pub(super) path: PathBuf,
    pub(super) database: PathBuf,
}

impl Reserve {
    pub(super) fn size(&self) -> u64 {
        self.path.metadata().map_or(0, |file| file.len())
    }

    /// After an error, the file keeps the space that it has got.
    pub(super) fn grow_to(&self, size: u64) -> io::Result<()> {
        let mut missing = size.saturating_sub(self.size());
        if missing == 0 {
            return Ok(());
        }
        let permissions = self.database.metadata()?.permissions();
        let mut file = File::options().append(true).create(true).open(&self.path)?;
        // The file may belong to another user.
        let _ = file.set_permissions(permissions);
        while missing > 0 {
            // A file system may compress other content.
            let mut noise = vec![0; missing.min(STEP_SIZE) as usize];
            getrandom::fill(&mut noise).map_err(|error| io::Error::other(error.to_string()))?;
            file.write_all(&noise)?;
            missing -= noise.len() as u64;
        }
        Ok(())
    }

    /// A failure shows in the write that needs the space.
    pub(super) fn shrink_to(&self, size: u64) {
        let Ok(file) = File::options().write(true).open(&self.path) else { return };
        // If another process shrank it further meanwhile, the file would get a hole, which occupies nothing.
        if file.try_lock().is_ok() && self.size() > size {
            let _ = file.set_len(size);
        }
    }

    pub(super) fn release(&self, bytes: u64) {
        self.shrink_to(self.size().saturating_sub(bytes));
    }
}
