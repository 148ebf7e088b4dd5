//! Shows that the file of a voter has lost commits. SQLite silently drops the rest of a write-ahead log after any damage.
//!
//! Each transaction counts itself in the file. After its sync, the voter copies that count to a *receipt* beside the file. The
//! receipt needs no sync: an old one is a lower bound too, and a missing, torn or foreign one is none. All functions block.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use rusqlite::Connection;

use super::connections::connect_read_only;
use super::format::{Commits, VoterId};
use super::schema;
use crate::TARGET;
use crate::error::StoreError;
use crate::store::sqlite::files::beside;
use crate::store::sqlite::opening::{Reading, open_error};

/// The id, the count, and the CRC-32 of both, in little-endian order.
type Encoded = [u8; 20];

pub(super) struct Receipt {
    path: PathBuf,
    voter: VoterId,
    /// `None` until the first write has succeeded.
    file: Option<File>,
}

impl Receipt {
    pub(super) fn new(database: &Path, voter: VoterId) -> Self {
        Self { path: beside(database, "-receipt"), voter, file: None }
    }

    fn encode(&self, Commits(count): Commits) -> Encoded {
        let mut encoded = Encoded::default();
        encoded[..8].copy_from_slice(&self.voter.to_le_bytes());
        encoded[8..16].copy_from_slice(&count.to_le_bytes());
        let checksum = crc32fast::hash(&encoded[..16]);
        encoded[16..].copy_from_slice(&checksum.to_le_bytes());
        encoded
    }

    fn read(&self) -> Option<Commits> {
        let mut encoded = Encoded::default();
        File::open(&self.path).and_then(|mut file| file.read_exact(&mut encoded)).ok()?;
        let commits = Commits(u64::from_le_bytes(*encoded[8..].first_chunk()?));
        (encoded == self.encode(commits)).then_some(commits)
    }

    /// A voter also works without a receipt, for example on a full disk.
    pub(super) fn write(&mut self, synced: Commits) {
        if let Err(error) = self.try_write(synced) {
            tracing::debug!(target: TARGET, path = %self.path.display(), error = error.to_string(), "cannot write the receipt of a commit");
        }
    }

    fn try_write(&mut self, synced: Commits) -> io::Result<()> {
        let mut file = match self.file.take() {
            Some(file) => file,
            None => File::options().write(true).create(true).truncate(false).open(&self.path)?,
        };
        file.rewind()?;
        file.write_all(&self.encode(synced))?;
        self.file = Some(file);
        Ok(())
    }
}

/// Returns the count in the database without its log. A checkpoint has synced it.
///
/// A damaged log can also end before that count. Its pages then hide newer ones, so that the tables are from different times.
pub(super) fn checkpointed(path: &Path) -> Option<Commits> {
    // A crash during a checkpoint leaves a database that only its log makes readable.
    schema::get(&connect_read_only(path, Reading::WithoutLog).ok()?).ok()?
}

pub(super) fn present(path: &Path, connection: &Connection) -> Result<Commits, StoreError> {
    Ok(schema::get(connection).map_err(|error| open_error(path, &error))?.unwrap_or_default())
}

/// Fails if the file of a voter has fewer commits than it has had on the disk.
pub(super) fn check(path: &Path, connection: &Connection, voter: VoterId) -> Result<(), StoreError> {
    let Commits(synced) = Receipt::new(path, voter).read().max(checkpointed(path)).unwrap_or_default();
    let Commits(present) = present(path, connection)?;
    if present >= synced {
        return Ok(());
    }
    Err(StoreError::InvalidContent(format!(
        "{} has lost its last {} commits, so it must not vote: it is an older copy, or {} is damaged or missing; if most \
         voters are intact, empty its directory and start it again; otherwise back up each voter, and restore the newest backup",
        path.display(),
        synced - present,
        beside(path, "-wal").display()
    )))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_a_whole_receipt_of_the_same_voter_counts() {
        let directory = tempfile::tempdir().unwrap();
        let database = directory.path().join("store.db");
        let mut receipt = Receipt::new(&database, 7);
        assert_eq!(receipt.read(), None);
        receipt.write(Commits(1));
        receipt.write(Commits(300));
        assert_eq!(receipt.read(), Some(Commits(300)));
        assert_eq!(Receipt::new(&database, 8).read(), None);

        let whole = fs::read(&receipt.path).unwrap();
        for index in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[index] ^= 4;
            for content in [&flipped, &whole[..index]] {
                fs::write(&receipt.path, content).unwrap();
                assert_eq!(receipt.read(), None);
            }
        }
    }
}
