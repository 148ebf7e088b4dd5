//! Messages between the hosts of queues and their senders and tools. `docs/contributing/protocol.md` describes their
//! order.
#![allow(missing_docs, reason = "the public items are hidden")]

pub(super) mod work;

use std::ops::Range;
use std::time::Duration;

use distribute::message::Envelope;
use distribute::{Message, Method};
use serde::{Deserialize, Serialize};

use super::Cause;
use super::item::{Item, Items, MessageId};
use super::stats::QueueStats;
use super::stored::{HoldId, Millis, Position};
use crate::error::StoreError;
use crate::key::Key;
use crate::protocol::{Kept, Rejection};

// Methods that start with `distribute.` share their limits with served stores, so waiting senders would delay leases.
pub(super) const REQUEST: Method<Request, Result<Reply, Failure>> = Method::new("distribute-queues.request");

/// Returns the sections of a host.
pub const QUEUE_STATS: Method<(), Vec<SectionStats>> = Method::new("distribute.queues.stats");

/// Only hosts with `manage_dead_letters` serve it.
pub const DEAD_LETTERS: Method<LetterRequest, Result<LetterPage, String>> =
    Method::new("distribute-queues.dead-letters");

/// Returns the message of the first dead letter within the positions. Only hosts with `show_dead_letters` serve it.
pub const LETTER_CONTENT: Method<LetterRequest, Result<Option<Envelope>, String>> =
    Method::new("distribute-queues.dead-letter-content");

/// Runs one step of a cancel or a purge. Only hosts with `manage_dead_letters` serve it.
pub const DISCARD: Method<DiscardRequest, Result<Discarded, String>> = Method::new("distribute-queues.discard");

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.request")]
pub(super) struct Request {
    pub(super) section: Key,
    pub(super) command: Kept<Command>,
}

/// All commands are idempotent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Command {
    /// Accepts all items or none.
    Append {
        items: Items,
        source: Source,
    },
    Release(HoldId),
    SetMaxSize(u64),
    SetRetention(Millis),
    CreateConsumer(String),
    RemoveConsumer(String),
    Stats,
    /// Applies an action to the first dead letters within the positions.
    Letters {
        consumer: String,
        positions: Range<Position>,
        action: LetterAction,
        /// The limit of the caller, in bytes.
        max_message_size: u64,
    },
    AppendWith {
        items: Items,
        source: Source,
        options: Options,
    },
    Discard(Discard),
}

impl Command {
    /// Returns whether the removal of other records may wait for this command.
    pub(super) fn may_free_space(&self) -> bool {
        match self {
            Self::AppendWith { options, .. } if !options.delays.is_empty() => false,
            Self::Append { source, .. } | Self::AppendWith { source, .. } => !matches!(source, Source::Sender),
            other => matches!(other, Self::Discard(_)),
        }
    }

    /// Returns a plain `Append` for the default options.
    pub(super) fn append(items: Items, source: Source, options: Options) -> Self {
        if options == Options::default() {
            Self::Append { items, source }
        } else {
            Self::AppendWith { items, source, options }
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Options {
    /// The delays of the first items.
    pub(super) delays: Vec<Millis>,
    /// Asks for [`Reply::Duplicate`]. Without `request`, the section remembers it like an id, so that a repetition of this
    /// request is no duplicate.
    pub(super) receipt: Option<MessageId>,
    /// A random number for the send of one item with a chosen id. It asks for [`Reply::IdTaken`] and [`Reply::IdCancelled`].
    #[serde(default)]
    pub(super) request: Option<u32>,
    /// The job that sends the items to its own queue and key.
    #[serde(default)]
    pub(super) origin: Option<Origin>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) consumer: String,
    pub(super) position: Position,
}

/// One step in discarding the unfinished messages of a consumer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Discard {
    pub consumer: String,
    /// `None` selects all keys.
    pub key: Option<Key>,
    pub step: DiscardStep,
}

/// Each step discards all that it can, so it continues with `Start`. Only a host of 0.1.6 responds with the other variants.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub enum DiscardStep {
    #[default]
    Start,
    /// Continues after the record of this name.
    Delayed(String),
    /// Continues at this position.
    Backlog(u64),
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.discarded")]
pub struct Discarded {
    pub count: u64,
    pub next: Option<DiscardStep>,
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.discard-request")]
pub struct DiscardRequest {
    pub section: Key,
    pub discard: Discard,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Source {
    Sender,
    /// The handler of a message, which may be the only way to make room.
    Handler,
    /// The section keeps the ids until the outbox releases `hold`.
    Outbox {
        hold: HoldId,
        released: Option<HoldId>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LetterAction {
    List,
    Retry,
    Delete,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.reply")]
pub(super) enum Reply {
    Done,
    /// The command has done a part of its work, and must be repeated.
    Unfinished,
    Stats(QueueStats),
    /// Only a listing has the items.
    Letters(LetterPage, Vec<Listed>),
    /// Another request has stored the items.
    Duplicate,
    Discarded(Discarded),
    /// Another request has stored another value with this id.
    IdTaken,
    /// Another request has stored the item, and it was cancelled.
    IdCancelled,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Listed {
    Item(Item),
    /// The caller cannot receive the item. Sizes are in bytes.
    TooLarge {
        size: u32,
        max: u32,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.failure")]
pub(super) enum Failure {
    /// As for a call to an entity.
    Rejected(Rejection),
    Full {
        slowest: Option<String>,
    },
    TooManyConsumers(u32),
    HasWorkers,
    /// A refusal of the store, or damage.
    Store(StoreError),
    TooManyDelayed,
    /// The consumer was removed after the start of the worker.
    ConsumerRemoved,
}

impl Failure {
    pub(super) const MOVED: Self = Self::Rejected(Rejection::Moved);

    pub(super) fn invalid(part: &str) -> Self {
        Self::Rejected(Rejection::Refused { reason: format!("the request has an invalid {part}"), is_permanent: true })
    }

    /// Converts the error of an operation that has changed nothing.
    pub(super) fn of_store(error: StoreError) -> Self {
        match error {
            StoreError::Unavailable(_) => Self::Rejected(Rejection::Unavailable(error.to_string())),
            error => Self::Store(error),
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.section-stats")]
pub struct SectionStats {
    pub section: Key,
    pub stats: QueueStats,
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.letter-request")]
pub struct LetterRequest {
    pub section: Key,
    pub consumer: String,
    pub positions: Range<u64>,
    pub action: LetterAction,
}

#[derive(Debug, Default, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.letter-page")]
pub struct LetterPage {
    pub letters: Vec<LetterInfo>,
    /// The positions for the next request, without later messages. It is empty after the last page.
    pub rest: Range<u64>,
    /// One for each letter.
    pub(super) causes: Vec<Cause>,
}

impl LetterPage {
    pub fn into_letters(self) -> impl Iterator<Item = (LetterInfo, Cause)> {
        self.letters.into_iter().zip(self.causes)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LetterInfo {
    pub id: MessageId,
    pub key: Key,
    pub position: u64,
    pub age: Duration,
    pub attempts: u32,
    pub error: String,
}

#[cfg(test)]
mod tests {
    use super::work::{FromWorker, REPORT, WORK};
    use super::*;

    #[test]
    fn messages_stay_compatible() {
        let of_nodes = distribute::message::Shapes::new().method(REQUEST).method(WORK).message::<FromWorker>();
        let shapes = of_nodes.method(QUEUE_STATS).method(DEAD_LETTERS).method(REPORT).method(DISCARD);
        shapes.method(LETTER_CONTENT).check(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/queue-shapes.txt")).unwrap();
    }
}
