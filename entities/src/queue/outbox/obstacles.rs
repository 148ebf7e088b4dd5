//! Messages that stay in an outbox while the other keys of their lane continue.

use std::collections::BTreeMap;
use std::ops::Bound;

use distribute::error::{CallError, SendError};

use super::{Lane, Outbox};
use crate::error::StoreError;
use crate::key::Key;
use crate::queue::QueueError;
use crate::queue::name::SectionKey;
use crate::store::{Digest, Record, RecordScan, digest};

/// A message that an outbox cannot forward for a lasting reason. See [`LocalOutbox::refused`](crate::LocalOutbox::refused).
///
/// The later messages of its key wait, and are not listed. Other keys continue, unless 10,000 keys of one
/// [section](crate::queue#sections) have a refused message. The outbox keeps trying these messages one after another,
/// and tries all of them again after a success.
///
/// A damaged record of the outbox is listed too, without a key.
/// [`LocalOutbox::delete_refused`](crate::LocalOutbox::delete_refused) removes it like a message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedMessage {
    /// Name of its queue.
    pub queue: String,
    /// Its key, or `None` if the record is damaged. All later messages for its section then wait.
    pub key: Option<Key>,
    /// The reason.
    pub error: QueueError,
    section: SectionKey,
    shard: u16,
    name: String,
    /// Another outbox may have a record of the same name.
    content: Digest,
}

impl RefusedMessage {
    pub(super) fn new(section: &SectionKey, record: &Record, key: Option<Key>, error: QueueError) -> Self {
        let queue = section.queue().to_owned();
        let content = digest(&record.value);
        Self { queue, key, error, section: section.clone(), shard: record.shard, name: record.name.clone(), content }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    Lasting,
    /// The queue may have space for other keys.
    Full,
}

impl Obstacle {
    /// Returns `None` if the error concerns the whole lane.
    pub(super) fn of(error: &QueueError) -> Option<Self> {
        match error {
            QueueError::Full { .. } => Some(Self::Full),
            QueueError::Call(CallError::NotSent(SendError::TooLarge { .. })) | QueueError::Unsupported => {
                Some(Self::Lasting)
            }
            QueueError::Call(CallError::NotSent(_)) => None,
            QueueError::Call(error) if error.is_permanent() => Some(Self::Lasting),
            _ => None,
        }
    }
}

/// Maximum number of the blocked keys of a lane. Beyond it, the whole lane waits.
const MAX_BLOCKED: usize = 10_000;

/// A section that is full for this many keys is full for all.
const MAX_FULL: usize = 8;

/// The first message of each blocked key, for each sort of obstacle.
#[derive(Default)]
pub(super) struct Obstacles([BTreeMap<Option<Key>, RefusedMessage>; 2]);

impl Obstacles {
    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(BTreeMap::is_empty)
    }

    pub(super) fn has(&self, obstacle: Obstacle) -> bool {
        !self.0[obstacle as usize].is_empty()
    }

    pub(super) fn blocks(&self, key: &Key) -> bool {
        self.0.iter().any(|blocked| blocked.contains_key(&Some(key.clone())))
    }

    pub(super) fn first_error(&self) -> Option<&QueueError> {
        self.0.iter().flat_map(BTreeMap::values).map(|message| &message.error).next()
    }

    /// Returns false if too many keys are blocked.
    pub(super) fn add(&mut self, obstacle: Obstacle, message: RefusedMessage) -> bool {
        let max = if obstacle == Obstacle::Full { MAX_FULL } else { MAX_BLOCKED };
        let blocked = &mut self.0[obstacle as usize];
        let fits = blocked.len() < max || message.key.is_none();
        if fits {
            blocked.insert(message.key.clone(), message);
        }
        fits
    }

    /// Returns the message whose turn follows that of another one.
    pub(super) fn next(&self, obstacle: Obstacle, previous: Option<&RefusedMessage>) -> Option<RefusedMessage> {
        let blocked = &self.0[obstacle as usize];
        let start = previous.map_or(Bound::Unbounded, |previous| Bound::Excluded(&previous.key));
        blocked.range((start, Bound::Unbounded)).chain(blocked).map(|(_, message)| message.clone()).next()
    }
}

impl Lane {
    /// Lets the task try all keys with an obstacle again.
    pub(super) fn unblock_all(&mut self, obstacle: Obstacle) {
        self.obstacles.0[obstacle as usize].clear();
        self.read_from("");
    }

    pub(super) fn unblock(&mut self, message: &RefusedMessage) {
        for blocked in &mut self.obstacles.0 {
            if blocked.get(&message.key).is_some_and(|first| first.name == message.name) {
                blocked.remove(&message.key);
            }
        }
        self.read_from("");
    }
}

impl Outbox {
    pub(crate) fn refused(&self) -> Vec<RefusedMessage> {
        let lanes = self.lanes.borrow();
        lanes.values().flat_map(|lane| lane.obstacles.0[Obstacle::Lasting as usize].values()).cloned().collect()
    }

    pub(crate) async fn delete_refused(&self, message: &RefusedMessage) -> Result<(), QueueError> {
        let epochs = self.epochs.borrow().clone();
        if let Some(record) = self.read_refused(message).await? {
            self.remove(&message.section, &[&record], &epochs).await?;
        }
        self.change(|lanes| {
            if let Some(lane) = lanes.get_mut(&message.section) {
                lane.unblock(message);
            }
        });
        Ok(())
    }

    /// Returns `None` if the record is removed or repaired.
    pub(super) async fn read_refused(&self, message: &RefusedMessage) -> Result<Option<Record>, StoreError> {
        let records = self.read(&RecordScan::new(vec![message.shard], &message.name)).await?;
        Ok(records.into_iter().find(|record| digest(&record.value) == message.content))
    }
}
