//! The records of an outbox, as they are read. [`Outgoing`](crate::queue::outgoing::Outgoing) writes the record of each message.
//!
//! Such a name has a prefix, the section, and the *order*: the [`Stamp`], an index and the shard.

use crate::error::StoreError;
use crate::key::Key;
use crate::queue::item::Item;
use crate::queue::name::SectionKey;
use crate::queue::outgoing::{DELAYED_PREFIX, Stamp};
use crate::queue::stored::{Delay, DelayedItem, Reading, seal, unseal};
use crate::shards::Epochs;
use crate::store::{Record, RecordRemoval};

/// These names have no space, so no release takes them for messages.
pub(super) const READING_PREFIX: &str = "outbox-time/";

/// The start of that prefix and of [`DELAYED_PREFIX`].
pub(super) const TIMED_PREFIX: &str = "outbox-";

/// The record of a message.
pub(super) enum Stored {
    Message(Waiting),
    Damaged(Record, StoreError),
}

pub(super) struct Waiting {
    pub(super) record: Record,
    pub(super) item: Item,
    pub(super) delay: Option<Delay>,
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

fn content(record: &Record) -> Result<(Item, Option<Delay>), StoreError> {
    if !is_delayed(record) {
        return Ok((unseal(&record.name, &record.value)?, None));
    }
    let DelayedItem { item, delay } = unseal(&record.name, &record.value)?;
    Ok((item, Some(delay)))
}

pub(super) fn is_delayed(record: &Record) -> bool {
    record.name.starts_with(DELAYED_PREFIX)
}

/// Returns `None` also for a damaged record.
pub(super) fn delay(record: &Record) -> Option<Delay> {
    if is_delayed(record) { content(record).ok()?.1 } else { None }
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

/// Returns an [`order`] that is above the series of a record, and below the next one.
pub(super) fn end_of_series(record: &Record) -> String {
    format!("{}~", order(record).split(' ').next().unwrap_or_default())
}

pub(super) fn series(record: &Record) -> Option<u64> {
    numbers(record).next()
}

/// Returns `None` for a record of a release before 0.1.5, which has no time.
pub(super) fn stamp(record: &Record) -> Option<Stamp> {
    let [series, due, sequence, _index, _shard] = numbers(record).collect::<Vec<_>>()[..] else { return None };
    Some(Stamp { series, due, sequence })
}

fn numbers(record: &Record) -> impl Iterator<Item = u64> {
    order(record).split(' ').map_while(|number| u64::from_str_radix(number, 16).ok())
}

pub(super) fn of_reading(shard: u16, reading: Reading) -> Record {
    let name = format!("{READING_PREFIX}{:016x}/{:012x}/{shard:03x}", reading.series, reading.time);
    Record { shard, value: seal(&name, &reading), name }
}

/// The store refuses the result if the shard is not among the epochs.
pub(super) fn removal(record: &Record, epochs: &Epochs) -> RecordRemoval {
    let epoch = epochs.get(&record.shard).copied().unwrap_or(0);
    RecordRemoval { shard: record.shard, epoch, name: record.name.clone() }
}
