//! The call with which the tool fetches a backup.

use std::time::Duration;

use distribute::{Bytes, Message, Method};
use serde::{Deserialize, Serialize};

use crate::error::StoreError;

/// Streams a backup. Only voters with `Config::management` serve it.
pub const BACKUP: Method<(), BackupItem> = Method::new("distribute.store.backup");

/// Time between two items while the voter prepares the backup.
pub const BACKUP_INTERVAL: Duration = Duration::from_secs(1);

/// The variants are in the order of the stream.
#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.backup-item")]
pub enum BackupItem {
    Preparing,
    /// The file has `size` bytes, and the entries up to this term and index.
    Start {
        size: u64,
        term: u64,
        index: u64,
    },
    Chunk(Bytes),
    /// The SHA-256 of all chunks.
    End(Bytes),
    /// Ends the stream at any point.
    Failed(StoreError),
}
