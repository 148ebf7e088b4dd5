//! Messages for the next save of their sender.

use std::collections::BTreeSet;
use std::fmt;

use distribute::{Message, Node};

use super::PREFIX;
use crate::queue::item::{Item, decode};
use crate::queue::name::SectionKey;
use crate::queue::stored::seal;
use crate::queue::{Queue, QueueError};
use crate::store::Record;

/// Upper bound for the size of a record without its item and the key of its section, in bytes.
const RECORD_OVERHEAD: usize = 112;

#[derive(Default)]
pub(crate) struct Outgoing {
    messages: Vec<(SectionKey, Item)>,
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
            Ok((section, item)) => Self::one(section, item),
            Err(error) => Self { error: Some(Box::new(error)), ..Self::default() },
        }
    }

    pub(in crate::queue) fn one(section: SectionKey, item: Item) -> Self {
        let size = section.key().len() + item.size() + RECORD_OVERHEAD;
        Self { messages: vec![(section, item)], size, error: None }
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

    fn complete(&self) -> Result<&[(SectionKey, Item)], QueueError> {
        self.error.as_deref().cloned().map_or(Ok(&self.messages), Err)
    }

    pub(super) fn queues(&self) -> Result<BTreeSet<&str>, QueueError> {
        Ok(self.complete()?.iter().map(|(section, _)| section.queue()).collect())
    }

    pub(crate) fn decode<T: Message>(&self, queue: &Queue<T>) -> Result<Vec<(String, T)>, QueueError> {
        let of_queue = self.complete()?.iter().filter(|(section, _)| section.queue() == queue.name());
        of_queue.map(|(_, item)| Ok((item.key.to_string(), decode(&item.envelope()?, None)?))).collect()
    }

    /// The names of the records increase with each write of their sender.
    pub(crate) fn into_records(self, shard: u16, epoch: u64, sequence: u64) -> Vec<Record> {
        assert!(self.error.is_none(), "the messages are checked before their save");
        let record = |(index, (section, item))| {
            let name = format!("{PREFIX}{section} {epoch:016x} {sequence:016x} {index:08x} {shard:03x}");
            Record { shard, value: seal(&name, &item), name }
        };
        self.messages.into_iter().enumerate().map(record).collect()
    }
}
