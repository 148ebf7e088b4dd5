//! Messages that a section has refused. The later messages of their keys are held back, while the other keys continue.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::{Duration, Instant};

use distribute::__companion::Backoff;
use distribute::error::{CallError, SendError};

use super::pace::{AFTER_FAILURE, AFTER_REFUSAL};
use crate::key::Key;
use crate::queue::QueueError;
use crate::queue::name::SectionKey;
use crate::store::{Digest, Record, RecordScan, digest};

/// Maximum number of the keys with a lasting refusal. Beyond it, all messages for the section wait.
const MAX_LASTING: usize = 10_000;

/// A section that is full for this many keys is full for all.
const MAX_FULL: usize = 8;

/// Bytes of records for each further millisecond before a retry. The reader passes them after each one.
const PASSED_SIZE_PER_MILLI: u64 = 16 << 10;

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

    pub(super) fn section(&self) -> &SectionKey {
        &self.section
    }

    /// Returns a scan that finds its record, unless that is removed.
    pub(super) fn scan(&self) -> RecordScan {
        RecordScan::new(vec![self.shard], &self.name)
    }

    /// Returns whether a record of that scan still has the refused content.
    pub(super) fn is_in(&self, record: &Record) -> bool {
        digest(&record.value) == self.content
    }
}

/// The kind of a refusal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    Lasting,
    /// The queue may have space for other keys.
    Full,
}

impl Refusal {
    pub(super) const ALL: [Self; 2] = [Self::Lasting, Self::Full];

    /// Returns `None` if the error concerns all messages for the section.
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

    /// Returns the kinds that follow it in [`ALL`](Self::ALL).
    pub(super) fn later(self) -> &'static [Self] {
        &Self::ALL[self as usize + 1..]
    }
}

/// The refused messages of each kind, in the order of [`Refusal::ALL`].
pub(super) struct Refusals([OfKind; 2]);

/// They are retried one at a time.
struct OfKind {
    /// The first message of each key.
    messages: BTreeMap<Option<Key>, RefusedMessage>,
    max_len: usize,
    backoff: Backoff,
    /// Time of the next retry. It is present if there are messages.
    due: Option<Instant>,
    last_retried: Option<RefusedMessage>,
}

impl OfKind {
    fn schedule(&mut self, size: u64, now: Instant) {
        let passing = Duration::from_millis(size / PASSED_SIZE_PER_MILLI);
        self.due.get_or_insert_with(|| now + self.backoff.next_delay().max(passing));
    }
}

impl Refusals {
    pub(super) fn new(seed: u64) -> Self {
        Self([(MAX_LASTING, AFTER_REFUSAL), (MAX_FULL, AFTER_FAILURE)].map(|(max_len, policy)| OfKind {
            messages: BTreeMap::new(),
            max_len,
            backoff: Backoff::with_seed(seed, policy),
            due: None,
            last_retried: None,
        }))
    }

    fn of(&mut self, refusal: Refusal) -> &mut OfKind {
        &mut self.0[refusal as usize]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(|kind| kind.messages.is_empty())
    }

    pub(super) fn holds_back(&self, key: &Key) -> bool {
        self.0.iter().any(|kind| kind.messages.contains_key(&Some(key.clone())))
    }

    pub(super) fn first_error(&self) -> Option<&QueueError> {
        self.0.iter().flat_map(|kind| kind.messages.values()).map(|message| &message.error).next()
    }

    pub(super) fn lasting(&self) -> impl Iterator<Item = &RefusedMessage> {
        self.0[Refusal::Lasting as usize].messages.values()
    }

    /// Fails with the error of the message if too many keys are held back. `size` is that of all records for the section.
    pub(super) fn add(
        &mut self,
        refusal: Refusal,
        message: RefusedMessage,
        size: u64,
        now: Instant,
    ) -> Result<(), QueueError> {
        let kind = self.of(refusal);
        if kind.messages.len() >= kind.max_len && message.key.is_some() {
            return Err(message.error);
        }
        kind.messages.insert(message.key.clone(), message);
        kind.schedule(size, now);
        Ok(())
    }

    pub(super) fn remove(&mut self, message: &RefusedMessage) {
        for kind in &mut self.0 {
            if kind.messages.get(&message.key).is_some_and(|first| first.name == message.name) {
                kind.messages.remove(&message.key);
            }
        }
    }

    pub(super) fn clear(&mut self, refusal: Refusal) {
        self.of(refusal).messages.clear();
    }

    /// Returns `None` if there is no refused message.
    pub(super) fn next_retry(&self) -> Option<Instant> {
        let kinds = self.0.iter().filter(|kind| !kind.messages.is_empty());
        kinds.map(|kind| kind.due.expect("each refused message has a retry")).min()
    }

    /// Returns the message whose turn it is, if a retry is due. That stays due until [`end_retry`](Self::end_retry).
    pub(super) fn start_retry(&mut self, refusal: Refusal, now: Instant) -> Option<RefusedMessage> {
        let kind = self.of(refusal);
        kind.due.filter(|due| *due <= now)?;
        let start = kind.last_retried.as_ref().map_or(Bound::Unbounded, |last| Bound::Excluded(&last.key));
        let next = kind.messages.range((start, Bound::Unbounded)).chain(&kind.messages).next();
        kind.last_retried = next.map(|(_, message)| message.clone());
        if kind.last_retried.is_none() {
            kind.due = None;
        }
        kind.last_retried.clone()
    }

    pub(super) fn on_retry_succeeded(&mut self, refusal: Refusal) {
        self.of(refusal).backoff.reset();
    }

    pub(super) fn end_retry(&mut self, refusal: Refusal, size: u64, now: Instant) {
        let kind = self.of(refusal);
        kind.due = None;
        if !kind.messages.is_empty() {
            kind.schedule(size, now);
        }
    }
}
