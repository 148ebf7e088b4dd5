//! The records of an outbox, as they are read. [`Outgoing`](crate::queue::outgoing::Outgoing) writes the record of each message.
//!
//! Such a name has a prefix, the section, and the *order*: the epoch and the sequence of its save, an index and the shard.

use crate::error::StoreError;
use crate::key::Key;
use crate::queue::item::Item;
use crate::queue::name::SectionKey;
use crate::queue::outgoing::DELAYED_PREFIX;
use crate::queue::stored::{DelayedItem, Millis, unseal};
use crate::shards::Epochs;
use crate::store::{Record, RecordRemoval};

/// The record of a message.
pub(super) enum Stored {
    Message(Waiting),
    Damaged(Record, StoreError),
}

pub(super) struct Waiting {
    pub(super) record: Record,
    pub(super) item: Item,
    /// It is zero for a plain message.
    pub(super) delay: Millis,
}

impl Stored {
    pub(super) fn decode(record: Record) -> Self {
        match content(&record) {
            Ok((item, delay)) => Self::Message(Waiting { record, item, delay }),
            Err(error) => Self::Damaged(record, error),
        }
    }

    pub(super) fn record(&self) -> &Record {
        match self {
            Self::Message(Waiting { record, .. }) | Self::Damaged(record, _) => record,
        }
    }
}

fn content(record: &Record) -> Result<(Item, Millis), StoreError> {
    if !is_delayed(record) {
        return Ok((unseal(&record.name, &record.value)?, 0));
    }
    let DelayedItem { item, delay } = unseal(&record.name, &record.value)?;
    Ok((item, delay.length))
}

pub(super) fn is_delayed(record: &Record) -> bool {
    record.name.starts_with(DELAYED_PREFIX)
}

/// Returns `None` for a damaged record.
pub(super) fn key(record: &Record) -> Option<Key> {
    content(record).ok().map(|(item, _)| item.key)
}

pub(super) fn section(record: &Record) -> Option<SectionKey> {
    record.name.split(' ').nth(1).and_then(SectionKey::parse)
}

/// Returns the part of the name that orders the records for one section.
pub(super) fn order(record: &Record) -> &str {
    record.name.splitn(3, ' ').nth(2).unwrap_or_default()
}

/// Returns the lowest [`order`] above that of a record.
pub(super) fn after(record: &Record) -> String {
    format!("{} ", order(record))
}

/// The store refuses the result if the shard is not among the epochs.
pub(super) fn removal(record: &Record, epochs: &Epochs) -> RecordRemoval {
    let epoch = epochs.get(&record.shard).copied().unwrap_or(0);
    RecordRemoval { shard: record.shard, epoch, name: record.name.clone() }
}
