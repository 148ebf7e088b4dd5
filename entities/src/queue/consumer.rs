//! The handle of a consumer.

use std::error::Error;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use distribute::Message;
use distribute::message::Envelope;

use super::item::decode;
use super::protocol::{Command, LetterAction};
use super::requests::Requests;
use super::untyped::Untyped;
use super::worker::{self, Handler, Settings};
use super::{ConsumerStats, DeadLetter, DeadLetters, Job, QueueError};
use crate::LONGEST;
use crate::key::Key;

/// A named receiver of all messages of a queue, with the settings for a worker of it.
/// See [`Queues::consumer`](super::Queues::consumer).
///
/// A new consumer starts at the oldest message that the queue [retains](super::Queues::set_retention). From then on, the queue keeps
/// each message for it, even while it has no worker.
pub struct Consumer<T> {
    untyped: Untyped,
    settings: Settings,
    message: PhantomData<fn() -> T>,
}

impl<T: Message> Consumer<T> {
    pub(super) fn new(requests: &Requests, queue: &str, name: String) -> Self {
        let untyped = Untyped { requests: requests.clone(), queue: queue.to_owned(), name };
        Self { untyped, settings: Settings::default(), message: PhantomData }
    }

    /// Sets the number of messages that this worker handles at once, from 1 to 65,536. The default is 16.
    #[must_use]
    pub fn concurrency(mut self, jobs: usize) -> Self {
        self.settings.concurrency = jobs;
        self
    }

    /// Sets the number of attempts after which a message becomes a [`DeadLetter`], and the next one of its key starts. The
    /// default is 20, which take an hour. With `None`, only [`JobError::permanent`](super::JobError::permanent) ends a message, so
    /// the order is strict. The setting of the newest connected worker applies to all.
    ///
    /// An error, a panic or a timeout ends an attempt, and the next one follows after 1 s, 2 s and so on, up to 5 min. Messages that
    /// fail together are spread over up to twice these times. A message that keeps losing its workers runs beside fewer and fewer
    /// others, and each loss while it runs alone is an attempt. A message also dies if no worker can decode it for 24 hours.
    #[must_use]
    pub fn attempts(mut self, attempts: impl Into<Option<u32>>) -> Self {
        self.settings.max_attempts = attempts.into();
        self
    }

    /// Sets the time after which a handler is dropped, and its attempt fails. The default is 5 min, and the maximum one year.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout.min(LONGEST);
        self
    }

    /// Runs a worker until its node drains or stops, and creates the consumer if it is new. It waits through outages.
    ///
    /// Each job runs a clone of the handler in a task of its own, within the trace of its sender. `Ok` acknowledges the message.
    /// A drain waits for the running handlers, until a fifth of its [timeout](distribute::Node::shutdown) or at most 2 s remain.
    ///
    /// Handlers continue while hosts restart, fail or lose their store. A worker that reaches no host drops each handler after its
    /// *grace*, and the message runs again. The grace is as long as the job has run, up to 60 s, plus half of the node's
    /// `liveness_timeout`, by default 5 s.
    ///
    /// # Errors
    /// [`QueueError`] if the name or a setting is invalid, if the queue has too many consumers, or if the consumer was removed
    /// while this worker was cut off.
    ///
    /// # Cancel safety
    /// Dropping the future drops the running handlers, and returns their messages to the queue.
    pub fn run<H, F, E>(&self, handler: H) -> impl Future<Output = Result<(), QueueError>> + Send + use<T, H, F, E>
    where
        H: FnOnce(Job<T>) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let handler: Handler = Arc::new(move |job: Job<Envelope>, node| {
            let Job { value, key, id, position, attempt } = job;
            let work = handler.clone()(Job { value: decode(&value, node)?, key, id, position, attempt });
            Ok(Box::pin(async move { work.await.map_err(Into::into) }))
        });
        worker::run(self.untyped.clone(), self.settings, handler)
    }

    /// Creates the consumer if it is new, so that the queue keeps its messages before its first worker starts.
    ///
    /// # Errors
    /// [`QueueError`] if the name is invalid, if the queue has too many consumers, or if a host cannot store it.
    pub async fn create(&self) -> Result<(), QueueError> {
        self.untyped.create().await
    }

    /// Removes the consumer if it exists. **This discards its dead letters, and its backlog counts as finished.**
    /// A later worker creates it again, with all retained messages. To get rid of a backlog, [`purge`](Self::purge) it.
    ///
    /// # Errors
    /// [`QueueError::HasWorkers`], or the error of a host.
    pub async fn remove(&self) -> Result<(), QueueError> {
        // A worker may be connected to only some sections, whose others would lose their backlog.
        if self.stats().await?.is_some_and(|stats| stats.workers > 0) {
            return Err(QueueError::HasWorkers);
        }
        self.untyped.requests.change(&self.untyped.queue, Command::RemoveConsumer(self.untyped.checked_name()?)).await
    }

    /// Discards the unfinished messages of a key for this consumer, including delayed ones, and returns their number. Dead
    /// letters stay.
    ///
    /// A running handler is dropped when its worker is notified, and later messages of the key wait for that. A worker of 0.1.3
    /// lets it finish. The host reads the backlog and the delayed messages of the key's section, so the time grows with them.
    ///
    /// # Errors
    /// [`QueueError`], such as `Unsupported`. Some messages may be discarded then, so repeat the call. If a host or its store fails
    /// meanwhile, the number can be too low.
    ///
    /// # Cancel safety
    /// If the future is dropped, some messages may be discarded.
    pub fn cancel(&self, key: impl fmt::Display) -> impl Future<Output = Result<u64, QueueError>> + Send {
        self.untyped.cancel(Key::format(&key))
    }

    /// Like [`cancel`](Self::cancel), for all keys. It reads only the delayed messages. A message that is sent meanwhile may stay.
    ///
    /// # Errors
    /// The errors of `cancel`.
    pub async fn purge(&self) -> Result<u64, QueueError> {
        self.untyped.purge().await
    }

    /// Returns the state of the consumer, or `None` if it does not exist.
    ///
    /// # Errors
    /// The errors of [`Queues::stats`](super::Queues::stats).
    pub async fn stats(&self) -> Result<Option<ConsumerStats>, QueueError> {
        Ok(self.untyped.requests.stats(&self.untyped.queue).await?.consumers.remove(&self.untyped.name))
    }

    /// Lists the dead letters, in order within each key.
    pub fn dead_letters(&self) -> DeadLetters<T> {
        DeadLetters::new(self.untyped.clone())
    }

    /// Returns a dead letter to the end of this consumer's backlog, with its id and new attempts. Does nothing if it was
    /// already retried or deleted.
    ///
    /// # Errors
    /// [`QueueError`] if its host cannot store the change.
    pub fn retry(&self, letter: &DeadLetter<T>) -> impl Future<Output = Result<(), QueueError>> + Send {
        self.untyped.resolve(&letter.key, letter.position, LetterAction::Retry)
    }

    /// Deletes a dead letter. Does nothing if it was already retried or deleted.
    ///
    /// # Errors
    /// [`QueueError`] if its host cannot store the change.
    pub fn delete(&self, letter: &DeadLetter<T>) -> impl Future<Output = Result<(), QueueError>> + Send {
        self.untyped.resolve(&letter.key, letter.position, LetterAction::Delete)
    }
}

impl<T> Clone for Consumer<T> {
    fn clone(&self) -> Self {
        Self { untyped: self.untyped.clone(), ..*self }
    }
}

impl<T> fmt::Debug for Consumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Untyped { queue, name, .. } = &self.untyped;
        f.debug_struct("Consumer").field("queue", queue).field("name", name).field("settings", &self.settings).finish()
    }
}
