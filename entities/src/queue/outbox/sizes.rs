//! The size of the records for one section, in bytes.

use std::collections::BTreeMap;

use crate::shards::Epochs;
use crate::store::Record;

/// A record may be counted twice, or not at all. Such an error ends with the forwarder.
#[derive(Default)]
pub(super) struct Sizes {
    by_shard: BTreeMap<u16, u64>,
    total: u64,
}

impl Sizes {
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn add(&mut self, record: &Record) {
        *self.by_shard.entry(record.shard).or_default() += record.value.len() as u64;
        self.total += record.value.len() as u64;
    }

    pub(super) fn remove(&mut self, record: &Record) {
        let of_shard = self.by_shard.entry(record.shard).or_default();
        let size = (record.value.len() as u64).min(*of_shard);
        *of_shard -= size;
        self.total -= size;
    }

    pub(super) fn keep_shards(&mut self, epochs: &Epochs) {
        self.by_shard.retain(|shard, _| epochs.contains_key(shard));
        self.total = self.by_shard.values().sum();
    }
}
