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
//! A worker can crash between an effect and its acknowledgement, so handlers must tolerate repetitions. They can
//! recognize one by its [`MessageId`]. There are no priorities, there is no order across keys, and a consumer cannot
//! rewind.
//!
//! # Example
//! This test sends a message, and handles it in the fifth attempt. Delays and ages follow the clock of tokio, so with a
//! [`MemoryStore`](crate::MemoryStore) on the in-memory network it waits no real time for the retries. It needs the
//! features `sim` of `distribute` and `test-util` of tokio.
//!
//! ```
//! use distribute::{Cookie, Node, sim};
//! use distribute_entities::{Job, MemoryStore, Queue, Queues};
//!
//! const MAILS: Queue<u64> = Queue::new("mails");
//!
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> Result<(), distribute::Error> {
//!     let network = sim::Network::new(1);
//!     let node = Node::member("a@10.0.0.1", Cookie::generate()).network(&network.host([10, 0, 0, 1])).start().await?;
//!     let queues = Queues::new(&node);
//!     queues.host(MemoryStore::new()).await?;
//!     let (sender, mut sent) = tokio::sync::mpsc::unbounded_channel();
//!     tokio::spawn(queues.consumer(MAILS, "mailer").run(async move |job: Job<u64>| {
//!         if job.attempt < 5 {
//!             Err("the server is down")
//!         } else {
//!             sender.send(job.value).map_err(|_| "the test has ended")
//!         }
//!     }));
//!     queues.send(MAILS, "user/7", &42).await?;
//!     assert_eq!(sent.recv().await, Some(42));
//!     Ok(())
//! }
//! ```
//!
//! Unit tests need no node. [`Job::for_test`] makes a job for a handler, and
//! [`EntityContext::sent`](crate::EntityContext::sent) returns the messages that a method has sent.
//!
//! # Sections
//! The keys of a queue hash to 16 *sections*. Each section has one host at a time, and an equal part of the
//! [size](Queues::set_max_size) of the queue. Many limits and failures therefore concern only the keys of one section.
//!
//! # Failures
//! [`Consumer`](Consumer#when-a-worker-fails) describes the failures of workers, and [`RefusedMessage`] those of
//! outboxes. The times in this section apply to the default settings.
//!
//! **A host shuts down, or a new one joins.** Sections move to other hosts, and their jobs continue. A host that shuts
//! down first waits for the jobs of its own node, and then for the jobs of other nodes, up to its
//! [`move_timeout`](QueueHosting::move_timeout).
//!
//! **A host crashes.** Its sections continue on other hosts within 8 s. The workers report their running and finished
//! jobs to these hosts, so none of them is repeated.
//!
//! **The store pauses.** Once the [lease](crate::Hosting#ownership) of the host has ended, no more jobs start. Running
//! jobs continue, and their results are saved when the store returns.
//!
//! **The store is full.** Senders get its error. `SqliteStore` keeps a reserve, so workers continue, finished messages
//! are removed and outboxes forward, even after a restart. With another store, that works only if it can still change
//! its existing rows. A new dead letter waits until there is space, or until a [`purge`](Consumer::purge).
//!
//! **A stored record is damaged or missing.** Its section stops at that record and rejects senders, until you restore
//! the record. No message is skipped. [`QueueStats::error`] names the cause.
//!
//! **A backup of the store is restored.** The messages that were unfinished at the time of the backup run again.
//!
//! # Limits
//! | subject | limit | error beyond it |
//! |---|---|---|
//! | encoded message | 1 MiB | [`QueueError::TooLarge`] |
//! | key | 255 bytes | [`QueueError::InvalidKey`] |
//! | backlog and dead letters | 256 MiB, see [`Queues::set_max_size`] | [`QueueError::Full`] |
//! | delayed messages | the same size again | [`QueueError::TooManyDelayed`] |
//! | consumers of a queue | 16 | [`QueueError::TooManyConsumers`] |
//! | messages for one queue in a [`LocalOutbox`] | 64 MiB | [`QueueError::OutboxFull`] |
//! | sections with messages or workers on one host | 65,536 | `Overloaded` |
//!
//! When a host reaches its limit of sections, it removes the unused ones from its memory, and the command-line tool no
//! longer lists them. Entities have [limits of their own](crate::EntityContext::send) for the messages that they send.
//!
//! ## Keys that fall behind
//! A key that is full or far behind does not stop the other keys. That ends only in extreme cases, because the memory
//! of a section is bounded:
//! - If the first messages of 5,000 to 10,000 keys of a section are running, have failed or are postponed, the
//!   consumer's other keys in that section wait too. The same happens if 8 to 16 MiB of its messages are running.
//! - A section has to remember each gap that finished messages leave between unfinished ones. With many thousands of
//!   gaps, the keys with a large backlog get `Full`. With still more, the other keys wait.
//! - A section stores and removes its messages in small groups, so an unfinished message keeps a few finished ones in
//!   the store. These do not count towards the size, but a section that keeps many thousands of such groups is also
//!   `Full`.

mod cause;
mod clock;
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
pub(crate) mod outgoing;
pub(crate) mod protocol;
mod queues;
mod requests;
mod section;
mod sending;
mod server;
mod stats;
mod stored;
#[cfg(test)]
mod tests;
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
