//! Queues, which keep messages in a [store](crate::store) until their consumers have handled them.
//!
//! Each named [`Consumer`] receives all messages of its [`Queue`]. The nodes that run it are its competing *workers*.
//!
//! | sender | a message is safe once it is stored |
//! |---|---|
//! | [`Queues::send`] | in the queue |
//! | [`EntityContext::send`](crate::EntityContext::send) | together with the state of the entity |
//! | [`LocalOutbox::send`] | on the sending machine, also while that is offline |
//!
//! # Guarantees
//! - Each consumer handles a stored message at least once, or keeps it as a [`DeadLetter`].
//! - A message first starts after the previous one of its key is acknowledged or dead. Outboxes keep the order of each sender.
//! - A full queue refuses senders, and never discards an unacknowledged message.
//!
//! A worker can crash between an effect and its acknowledgement, so handlers must tolerate repetitions. The chapter
//! `docs/guide/queues.md` of `distribute` has examples.

mod cause;
mod consumer;
mod dead_letters;
mod error;
#[cfg(feature = "guests")]
mod gate;
#[cfg(feature = "guests")]
mod guest;
mod item;
mod job;
mod local_outbox;
mod lost_runs;
mod name;
pub(crate) mod outbox;
pub(crate) mod protocol;
mod queues;
mod requests;
mod section;
mod sending;
mod server;
mod stats;
mod stored;
mod untyped;
mod worker;

pub use self::cause::Cause;
pub use self::consumer::Consumer;
pub use self::dead_letters::{DeadLetter, DeadLetters};
pub use self::error::QueueError;
pub use self::item::MessageId;
pub use self::job::{Job, JobError};
pub use self::local_outbox::LocalOutbox;
pub use self::name::{Queue, QueueShapes};
pub use self::outbox::RefusedMessage;
pub use self::queues::Queues;
pub use self::sending::Sending;
pub use self::server::QueueHosting;
pub use self::stats::{ConsumerStats, OutboxStats, QueueStats};

/// The kind under which a store keeps all queues, for [`export`](crate::store::export) and
/// [`import`](crate::store::import).
pub const KIND: &str = crate::protocol::QUEUE_KIND;

/// Target of the log events.
const TARGET: &str = "distribute::queues";
