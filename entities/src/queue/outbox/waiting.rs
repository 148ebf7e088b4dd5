//! A message that was read from the records of an outbox.

use crate::error::StoreError;
use crate::queue::item::Item;
use crate::queue::outgoing::DELAYED_PREFIX;
use crate::queue::stored::{Delay, DelayedItem, unseal};
use crate::store::Record;

pub(super) struct Waiting {
    pub(super) record: Record,
    pub(super) item: Item,
    pub(super) delay: Option<Delay>,
}

impl Waiting {
    pub(super) fn decode(record: &Record) -> Result<Self, StoreError> {
        let record = record.clone();
        if !record.name.starts_with(DELAYED_PREFIX) {
            return Ok(Self { item: unseal(&record.name, &record.value)?, delay: None, record });
        }
        let DelayedItem { item, delay } = unseal(&record.name, &record.value)?;
        Ok(Self { item, delay: Some(delay), record })
    }

    pub(super) fn delay_of(record: &Record) -> Option<Delay> {
        if record.name.starts_with(DELAYED_PREFIX) { Self::decode(record).ok()?.delay } else { None }
    }
}
