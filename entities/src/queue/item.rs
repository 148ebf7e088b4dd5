//! A message without its type, as it is sent and stored.

use std::fmt;

use distribute::__companion::as_stored;
use distribute::error::{CodecError, ParseError};
use distribute::message::Envelope;
use distribute::trace::{TraceContext, TraceId};
use distribute::{Bytes, Message, Node};
use serde::{Deserialize, Serialize};

use super::name::SectionKey;
use super::{Queue, QueueError};
use crate::key::{Key, MAX_KEY_LEN};
use crate::store::digest;

/// Maximum size of an encoded message without its header, in bytes.
const MAX_BODY_SIZE: usize = 1 << 20;

/// Upper bound for the tag and the shape of a message, in bytes.
const MAX_HEADER_SIZE: usize = 32 << 10;

/// Upper bound for the id, the trace context and the lengths of an encoded item, in bytes.
const ITEM_OVERHEAD: usize = 56;

/// Space that a request needs beside its only item, in bytes.
const REQUEST_OVERHEAD: usize = 256;

/// Size from which no items are added to a record, a read or a request, in bytes.
pub(super) const PAGE_SIZE: usize = 256 << 10;

/// Maximum number of items in a record or a request.
pub(super) const PAGE_LEN: usize = 1000;

/// Maximum number of messages in one request of a guest, whose rate is limited.
pub(super) const GUEST_PAGE_LEN: usize = 100;

/// A part of each random id. It spares a section the work for ids that a sender may choose again.
const RANDOM_MARK: [u8; 4] = [0x9d, 0x2c, 0x56, 0x80];

/// Identifies a message among all queues. It is the same in each repetition, and is printed as 32 hexadecimal digits.
///
/// It also stays the same after the retry of a dead letter, and after the restore of a backup. To ignore repetitions,
/// store it together with the effect of the message: in a unique column, as the idempotency key of a payment API, or in
/// the state of an entity. Keep each id for longer than the oldest backup or dead letter that you may still use. With
/// the default [`max_state_size`](crate::Hosting::max_state_size), an entity has room for about 30,000 ids with their
/// times.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.id")]
pub struct MessageId(u64, u64);

impl MessageId {
    pub(super) fn random() -> Self {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the operating system has random numbers");
        bytes[8..12].copy_from_slice(&RANDOM_MARK);
        Self::from_bytes(bytes)
    }

    /// It is also true for the ids of guests and of senders of 0.1.
    pub(super) fn may_be_chosen(self) -> bool {
        self.1.to_be_bytes()[..4] != RANDOM_MARK
    }

    /// Derives the id from the sender's own id. Stored ids depend on this function.
    pub(super) fn chosen(queue: &str, key: &Key, id: &dyn fmt::Display) -> Self {
        Self::from_bytes(digest(format!("{queue} {} {key}{id}", key.len()).as_bytes()))
    }

    /// Returns the id as which the gate passes this one on. No other sender can choose it, because no queue has an empty name.
    #[cfg(feature = "guests")]
    pub(super) fn of_guest(self, guest: &distribute::NodeName) -> Self {
        Self::from_bytes(digest(format!(" {guest} {self}").as_bytes()))
    }

    /// Like [`of_guest`](Self::of_guest), but all results for one guest have the same [`family`](Self::family).
    #[cfg(feature = "guests")]
    pub(super) fn in_family_of(self, guest: &distribute::NodeName) -> Self {
        Self(Self(0, 0).of_guest(guest).0, self.of_guest(guest).1)
    }

    pub(super) fn family(self) -> u64 {
        self.0
    }

    fn from_bytes(bytes: [u8; 16]) -> Self {
        let number = u128::from_be_bytes(bytes);
        Self((number >> 64) as u64, number as u64)
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.0, self.1)
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// It is stored by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "item")]
pub(super) struct Item {
    pub(super) id: MessageId,
    pub(super) key: Key,
    /// An envelope without a body.
    pub(super) header: Bytes,
    pub(super) body: Bytes,
    /// Trace id, parent and flags.
    pub(super) trace: Option<([u8; 16], [u8; 8], u8)>,
}

pub(super) fn decode<T: Message>(envelope: &Envelope, node: Option<&Node>) -> Result<T, CodecError> {
    as_stored(|| node.map_or_else(|| envelope.decode(), |node| envelope.decode_on(node)))
}

pub(super) fn check_key(key: &Key) -> Result<(), QueueError> {
    if key.len() > MAX_KEY_LEN {
        return Err(QueueError::InvalidKey(ParseError::TooLong { len: key.len(), max: MAX_KEY_LEN }));
    }
    Ok(())
}

impl Item {
    /// Returns an item with a random id in the current trace, and its section.
    pub(super) fn encode<T: Message>(
        queue: &Queue<T>,
        key: &dyn fmt::Display,
        message: &T,
        node: Option<&Node>,
    ) -> Result<(SectionKey, Self), QueueError> {
        let envelope = as_stored(|| Envelope::new(message))?;
        // A type may reject a value that it has written, which no worker could then handle.
        decode::<T>(&envelope, None)?;
        let item = Self::new(Key::format(key), envelope, node)?;
        Ok((SectionKey::of(queue.name(), &item.key), item))
    }

    fn new(key: Key, envelope: Envelope, node: Option<&Node>) -> Result<Self, QueueError> {
        check_key(&key)?;
        let body = envelope.body().clone();
        let header = envelope.with_body(Bytes::new()).to_bytes();
        let overhead = key.len() + header.len() + ITEM_OVERHEAD + REQUEST_OVERHEAD;
        let max_message_size = node.map_or(usize::MAX, |node| node.config().max_message_size);
        let max = MAX_BODY_SIZE.min(max_message_size.saturating_sub(overhead));
        if body.len() > max {
            return Err(QueueError::TooLarge { size: body.len(), max });
        }
        Ok(Self { id: MessageId::random(), key, header, body, trace: None }.in_current_trace())
    }

    /// Keeps its trace if the task has none.
    pub(super) fn in_current_trace(self) -> Self {
        let current =
            TraceContext::current().map(|trace| (trace.trace_id().to_bytes(), trace.parent_id(), trace.flags()));
        Self { trace: current.or(self.trace), ..self }
    }

    pub(super) fn is_valid(&self) -> bool {
        let has_header = (1..=MAX_HEADER_SIZE).contains(&self.header.len());
        has_header && self.key.len() <= MAX_KEY_LEN && self.body.len() <= MAX_BODY_SIZE
    }

    /// Returns the size that counts towards the limits, in bytes. Stored sums depend on this function.
    pub(super) fn size(&self) -> usize {
        self.key.len() + self.header.len() + self.body.len() + ITEM_OVERHEAD
    }

    /// Identifies the value. Stored fingerprints depend on this function.
    pub(super) fn digest(&self) -> u64 {
        (u128::from_be_bytes(digest(&self.body)) >> 64) as u64
    }

    pub(super) fn envelope(&self) -> Result<Envelope, CodecError> {
        Ok(Envelope::from_bytes(self.header.clone())?.with_body(self.body.clone()))
    }

    pub(super) fn trace(&self) -> Option<TraceContext> {
        let (id, parent, flags) = self.trace?;
        TraceContext::new(TraceId::from_bytes(id).ok()?, parent, flags).ok()
    }
}

/// A list of items. In its encoding, an empty header stands for the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Item>", into = "Vec<Item>")]
pub(super) struct Items(pub(super) Vec<Item>);

impl Items {
    pub(super) fn size(&self) -> usize {
        self.0.iter().map(Item::size).sum()
    }
}

impl From<Items> for Vec<Item> {
    fn from(Items(mut items): Items) -> Self {
        for at in (1..items.len()).rev() {
            if items[at].header == items[at - 1].header {
                items[at].header = Bytes::new();
            }
        }
        items
    }
}

impl From<Vec<Item>> for Items {
    fn from(mut items: Vec<Item>) -> Self {
        for at in 1..items.len() {
            if items[at].header.is_empty() {
                items[at].header = items[at - 1].header.clone();
            }
        }
        Self(items)
    }
}
