//! Messages for the next save of their sender.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use distribute::{Message, Node};

use crate::queue::clock::system_time;
use crate::queue::item::{Item, decode};
use crate::queue::name::SectionKey;
use crate::queue::stored::{Delay, DelayedItem, Millis, delay_millis, seal};
use crate::queue::{Queue, QueueError};
use crate::store::Record;

/// Starts of the names of the records.
pub(super) const PREFIX: &str = "outbox ";
pub(super) const DELAYED_PREFIX: &str = "outbox-later ";

/// Upper bound for the size of a record without its item and the key of its section, in bytes.
const RECORD_OVERHEAD: usize = 125;
const DELAY_OVERHEAD: usize = 32;

/// A message with its delay.
type Addressed = (SectionKey, Item, Option<Millis>);

#[derive(Default)]
pub(crate) struct Outgoing {
    messages: Vec<Addressed>,
    /// Size of their records, in bytes.
    size: usize,
    /// Reason why a message is missing.
    error: Option<Box<QueueError>>,
}

impl Outgoing {
    pub(crate) fn encode<T: Message>(
        queue: &Queue<T>,
        key: &dyn fmt::Display,
        message: &T,
        node: Option<&Node>,
    ) -> Self {
        match Item::encode(queue, key, message, node) {
            Ok((section, item)) => Self::one(section, item, Duration::ZERO),
            Err(error) => Self { error: Some(Box::new(error)), ..Self::default() },
        }
    }

    pub(super) fn one(section: SectionKey, item: Item, delay: Duration) -> Self {
        let delay = (!delay.is_zero()).then(|| delay_millis(delay));
        let size = section.key().len() + item.size() + RECORD_OVERHEAD + delay.map_or(0, |_| DELAY_OVERHEAD);
        Self { messages: vec![(section, item, delay)], size, error: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.error.is_none()
    }

    pub(crate) fn size(&self) -> usize {
        self.size
    }

    pub(crate) fn append(&mut self, later: Self) {
        self.messages.extend(later.messages);
        self.size += later.size;
        self.error = self.error.take().or(later.error);
    }

    fn complete(&self) -> Result<&[Addressed], QueueError> {
        self.error.as_deref().cloned().map_or(Ok(&self.messages), Err)
    }

    pub(super) fn queues(&self) -> Result<BTreeSet<&str>, QueueError> {
        Ok(self.complete()?.iter().map(|(section, ..)| section.queue()).collect())
    }

    pub(crate) fn decode<T: Message>(&self, queue: &Queue<T>) -> Result<Vec<(String, T)>, QueueError> {
        let of_queue = self.complete()?.iter().filter(|(section, ..)| section.queue() == queue.name());
        of_queue.map(|(_, item, _)| Ok((item.key.to_string(), decode(&item.envelope()?, None)?))).collect()
    }

    /// The epoch and the sequence of the save order the records.
    pub(crate) fn into_records(self, shard: u16, epoch: u64, sequence: u64) -> Vec<Record> {
        assert!(self.error.is_none(), "the messages are checked before their save");
        let record = |(index, (section, item, delay)): (_, Addressed)| {
            let prefix = if delay.is_some() { DELAYED_PREFIX } else { PREFIX };
            let stamp = format_args!("{epoch:016x} {sequence:016x}");
            let name = format!("{prefix}{section} {stamp} {index:08x} {shard:03x}");
            let value = match delay {
                Some(length) => seal(&name, &DelayedItem { item, delay: Delay { start: system_time(), length } }),
                None => seal(&name, &item),
            };
            Record { shard, value, name }
        };
        self.messages.into_iter().enumerate().map(record).collect()
    }
}
