//! Messages between the hosts of queues and their senders, workers and tools. `docs/protocol.md` describes their order.
#![allow(missing_docs, reason = "the public items are hidden")]

use std::ops::Range;
use std::time::Duration;

use distribute::rpc::RequestStream;
use distribute::{Message, Method};
use serde::{Deserialize, Serialize};

use super::item::{Item, Items, MessageId};
use super::stats::QueueStats;
use super::stored::{HoldId, Millis, Position};
use crate::error::StoreError;
use crate::key::Key;
use crate::protocol::{Kept, Rejection};

// Methods that start with `distribute.` share their limits with served stores, so waiting senders would delay leases.
pub(super) const REQUEST: Method<Request, Result<Reply, Failure>> = Method::new("distribute-queues.request");
pub(super) const WORK: Method<Open, ToWorker, RequestStream<FromWorker>> = Method::new("distribute-queues.work");

/// Returns the sections of a host.
pub const QUEUE_STATS: Method<(), Vec<SectionStats>> = Method::new("distribute.queues.stats");

/// Only hosts with `manage_dead_letters` serve it.
pub const DEAD_LETTERS: Method<LetterRequest, Result<LetterPage, String>> =
    Method::new("distribute-queues.dead-letters");

/// Maximum length of the text of a handler's error, in bytes.
pub(super) const MAX_ERROR_LEN: usize = 1024;

/// Maximum number of jobs in an offer.
pub(super) const MAX_OFFER: usize = 256;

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
#[message(tag = "distribute.queues.open")]
pub(super) struct Open {
    pub(super) section: Key,
    pub(super) consumer: String,
    pub(super) max_attempts: Option<u32>,
    pub(super) max_message_size: u64,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.to-worker")]
pub(super) enum ToWorker {
    /// The first response.
    Opened(Result<(), Failure>),
    /// The only response if the section lacks the consumer.
    NoConsumer,
    /// Messages are ready. The worker responds with [`FromWorker::Take`] when it has room. One offer of each sort may be open.
    Offer(Offer),
    /// The response to that. It is empty if other workers were faster.
    Jobs(Vec<Run>, Items),
    /// The outcome of the job that ran alone is saved, so a crash no longer counts against it.
    Settled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Offer {
    UpTo(u32),
    /// One message, beside which the worker runs no other.
    Alone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) position: Position,
    pub(super) attempt: u32,
}

/// The regular end of these requests returns the remaining jobs. Any other end counts as a crash.
#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.from-worker")]
pub(super) enum FromWorker {
    /// Accepts an offer, or a part of it.
    Take(Offer),
    Outcomes(Vec<(Position, Outcome)>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Outcome {
    Done,
    Failed(String),
    Undecodable(String),
}

impl Outcome {
    pub(super) fn shortened(mut self) -> Self {
        if let Self::Failed(error) | Self::Undecodable(error) = &mut self
            && let Some(end) = (0..=MAX_ERROR_LEN).rev().find(|end| error.is_char_boundary(*end))
        {
            *error = error[..end].to_owned();
        }
        self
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
    use super::*;

    #[test]
    fn messages_stay_compatible() {
        let of_nodes = distribute::message::Shapes::new().strict().method(REQUEST).method(WORK).message::<FromWorker>();
        let shapes = of_nodes.method(QUEUE_STATS).method(DEAD_LETTERS);
        shapes.check(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/queue-shapes.txt")).unwrap();
    }
}
