//! Arguments and results of the optional methods for records.

use distribute::Bytes;
use serde::{Deserialize, Serialize};

use super::scans::PAGE_LEN;
use super::{BATCH_SIZE, CheckedWrite, Write, shard_row};
use crate::key::SHARDS;

/// Maximum length of the name of a record, in bytes.
pub(super) const MAX_NAME_LEN: usize = 255;

/// Upper bound for the encoded numbers and lengths of a record or of its write, in bytes.
const OVERHEAD: usize = 20;

/// A stored value that never changes, such as messages of a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The shard whose owner has added it.
    pub shard: u16,
    /// Up to 255 printable ASCII characters, including spaces. It is unique within the kind.
    pub name: String,
    /// Content of the record.
    pub value: Bytes,
}

impl Record {
    pub(crate) fn encoded_size(&self) -> usize {
        self.name.len() + self.value.len() + OVERHEAD
    }
}

/// A write for [`Store::save_with_records`](super::Store::save_with_records).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordWrite {
    /// Shard of the records, and of the key of the state.
    pub shard: u16,
    /// Epoch in which the writer owns the shard. The state has the same one.
    pub epoch: u64,
    /// The state that is saved together with the records, if any.
    pub state: Option<CheckedWrite>,
    /// The new records.
    pub records: Vec<Record>,
    /// Whether the records replace others that are removed next. A full store may then use its reserve.
    #[serde(default)]
    pub(crate) is_replacement: bool,
}

impl RecordWrite {
    pub(crate) fn with_state(state: CheckedWrite, records: Vec<Record>) -> Self {
        Self {
            shard: state.write.key.shard(),
            epoch: state.write.epoch,
            state: Some(state),
            records,
            is_replacement: false,
        }
    }

    pub(crate) fn without_state(shard: u16, epoch: u64, records: Vec<Record>) -> Self {
        Self { shard, epoch, state: None, records, is_replacement: false }
    }

    /// Returns the name of the row whose version must be the epoch.
    pub fn shard_row(&self) -> String {
        shard_row(self.shard)
    }

    /// Returns whether the state of this write is already stored. `stored` is the last write of its key.
    pub fn repeats(&self, stored: &Write) -> bool {
        self.state.as_ref().is_some_and(|state| stored.epoch == self.epoch && stored.sequence == state.write.sequence)
    }

    pub(crate) fn encoded_size(&self) -> usize {
        let records: usize = self.records.iter().map(Record::encoded_size).sum();
        records + self.state.as_ref().map_or(0, CheckedWrite::encoded_size) + OVERHEAD
    }
}

/// A page of records, in the order of the bytes of their names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordScan {
    /// The shards of the records, in ascending order.
    pub shards: Vec<u16>,
    /// Lowest name.
    pub start: String,
    /// Text that is above all names.
    pub end: String,
    /// Maximum number of records.
    pub limit: u16,
    /// Size of the values from which no more records are added, in bytes.
    pub size: u32,
}

impl RecordScan {
    pub(crate) fn new(shards: Vec<u16>, prefix: &str) -> Self {
        Self {
            shards,
            start: prefix.to_owned(),
            end: format!("{prefix}\x7f"),
            limit: PAGE_LEN,
            size: BATCH_SIZE as u32,
        }
    }

    pub(crate) fn all() -> Self {
        Self::new((0..SHARDS).collect(), "")
    }

    pub(crate) fn continue_after(&mut self, record: &Record) {
        self.start = format!("{} ", record.name);
    }

    pub(super) fn has_shard(&self, shard: u16) -> bool {
        self.shards.binary_search(&shard).is_ok()
    }

    /// Takes records until they fill the page.
    pub(super) fn page<E>(&self, records: impl Iterator<Item = Result<Record, E>>) -> Result<Vec<Record>, E> {
        let mut page = Vec::new();
        let mut size = 0;
        for record in records.take(self.limit.into()) {
            let record = record?;
            size += record.value.len();
            page.push(record);
            if size >= BATCH_SIZE.min(self.size as usize) {
                break;
            }
        }
        Ok(page)
    }
}

/// A removal for [`Store::remove_records`](super::Store::remove_records).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordRemoval {
    /// Shard of the record.
    pub shard: u16,
    /// Epoch in which the caller owns the shard.
    pub epoch: u64,
    /// Name of the record.
    pub name: String,
}

impl RecordRemoval {
    pub(crate) fn encoded_size(&self) -> usize {
        self.name.len() + OVERHEAD
    }

    /// Returns the name of the row whose version must be the epoch.
    pub fn shard_row(&self) -> String {
        shard_row(self.shard)
    }
}
