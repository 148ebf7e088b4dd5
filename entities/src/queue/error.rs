//! The error of all operations on queues.

use distribute::Effect;
use distribute::error::{CallError, CodecError, OtherError, ParseError, Retryable};

use crate::error::{StoreError, conversions};

/// An operation on a queue has failed. It had no effect, unless a variant states otherwise.
///
/// A change of a setting or of a consumer is not atomic, so repeat it after an error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueueError {
    /// The key has more than [`MAX_KEY_LEN`](crate::limits::MAX_KEY_LEN) bytes.
    #[error("invalid key: {0}")]
    InvalidKey(ParseError),
    /// The name of the consumer does not have 1 to 128 visible ASCII characters.
    #[error("invalid name of a consumer: {0}")]
    InvalidConsumer(ParseError),
    /// A setting breaks this rule.
    #[error("invalid setting: {0}")]
    InvalidSetting(&'static str),
    /// The message cannot be encoded, or its own type cannot read it again.
    #[error("cannot encode the message")]
    Codec(#[from] CodecError),
    /// The encoded message is too large.
    #[error("message has {size} bytes, at most {max} are allowed")]
    TooLarge {
        /// Size of the message, in bytes.
        size: usize,
        /// Maximum size, in bytes.
        max: usize,
    },
    /// The queue has reached its [size](super::Queues::set_max_size) for this key.
    #[error("queue {queue:?} is full, {}", describe_full(.slowest.as_deref()))]
    Full {
        /// Name of the queue.
        queue: String,
        /// The consumer whose backlog and dead letters take the most space, if the queue has consumers.
        slowest: Option<String>,
    },
    /// The outbox has 64 MiB of messages that this queue has not accepted yet.
    #[error("outbox for queue {0:?} is full")]
    OutboxFull(String),
    /// Another [`LocalOutbox`](super::LocalOutbox) has opened the store, and forwards its messages.
    #[error("another outbox has opened the store")]
    Displaced,
    /// The queue already has this many consumers, which is the limit.
    #[error("queue already has {0} consumers; remove one")]
    TooManyConsumers(u32),
    /// The consumer cannot be removed while it has workers.
    #[error("consumer has workers; stop them before you remove it")]
    HasWorkers,
    /// The store of the queue or of the outbox has failed, or has a damaged record. The effect is that of the cause.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The call to the host of the queue has failed. The effect is that of the cause.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The [delayed](super::Sending::delay) messages have reached the [size](super::Queues::set_max_size) of this queue.
    #[error("queue {0:?} has no space for more delayed messages")]
    TooManyDelayed(String),
    /// The consumer was [removed](super::Consumer::remove) while this worker could not reach its hosts.
    #[error("the consumer was removed")]
    ConsumerRemoved,
    /// A host of the queue, or the gate of this guest, has a version that lacks the operation.
    #[error("a host or gate of the queue is too old for this operation; update it")]
    Unsupported,
    /// An earlier message has this [id](super::Sending::id), and another value.
    #[error("an earlier message has this id, and another value; use a new id")]
    IdTaken,
    /// The message with this [id](super::Sending::id) was cancelled or purged.
    #[error("the message with this id was cancelled; use a new id")]
    IdCancelled,
}

fn describe_full(slowest: Option<&str>) -> String {
    match slowest {
        Some(consumer) => format!("mostly of the backlog or the dead letters of consumer {consumer:?}"),
        None => "and has no consumer".to_owned(),
    }
}

impl QueueError {
    /// Returns whether the failed operation may have taken effect.
    pub fn effect(&self) -> Effect {
        match self {
            Self::Store(error) => error.effect(),
            Self::Call(error) => error.effect(),
            _ => Effect::NotDone,
        }
    }

    /// Returns whether a retry would fail for the same reason.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Store(error) => error.is_permanent(),
            Self::Call(error) => error.is_permanent(),
            Self::Full { .. } | Self::TooManyDelayed(_) | Self::OutboxFull(_) | Self::HasWorkers => false,
            _ => true,
        }
    }

    pub(super) fn shutdown() -> Self {
        Self::Call(distribute::error::SendError::Shutdown.into())
    }
}

conversions!(QueueError);
