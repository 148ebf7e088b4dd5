//! The free space that each kind of write needs.
//!
//! A voter cannot reject an entry, so the leader rejects a write before it proposes it. It does so early enough that the
//! entries under way, the log, and the writes that free space still fit.

use crate::store::sqlite::room::Purpose;
use crate::store::voters::status::{MIN_FREE_SIZE, Space};

/// The sizes of a voter's file and disk, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    /// Free space on the disk.
    pub(super) on_disk: u64,
    /// Free pages of the file.
    pub(super) in_file: u64,
    /// Pages of the state and of the log.
    pub(super) used: u64,
}

impl Usage {
    pub(super) fn space(self) -> Space {
        Space::new(self.on_disk, self.in_file)
    }

    /// Returns the space that would remain beside another file of this size.
    pub(super) fn space_beside(self, size: u64) -> Space {
        Space::new(self.on_disk.saturating_sub(size), self.in_file)
    }

    /// Returns the part of that space beyond the minimum for new data.
    pub(super) fn spare_beside(self, size: u64) -> u64 {
        self.space_beside(size).0.saturating_sub(MIN_FREE_SIZE)
    }
}

impl Space {
    /// The free pages of the database count only up to the space on the disk, because the write-ahead log cannot use them.
    pub(super) fn new(on_disk: u64, in_file: u64) -> Self {
        Self(on_disk.saturating_add(in_file.min(on_disk)))
    }

    pub(super) fn allows(self, purpose: Purpose) -> bool {
        match purpose {
            Purpose::Addition => !self.is_full(),
            Purpose::Replacement => self.0 >= MIN_FREE_SIZE / 2,
            Purpose::Upkeep => true,
        }
    }
}
