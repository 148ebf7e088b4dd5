//! The handle of a consumer.

use std::error::Error;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::report_undecodable;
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

/// A named receiver of all messages of a queue, with the settings for a worker of it. See
/// [`Queues::consumer`](super::Queues::consumer).
///
/// A new consumer starts at the oldest message that the queue [retains](super::Queues::set_retention). If it must miss
/// none, [`create`](Self::create) it before the first send. From then on, the queue keeps each message for it, even
/// while it has no worker. So [`remove`](Self::remove) a consumer that you no longer need, or the queue fills up. A
/// queue without consumers keeps all new messages for the next one.
///
/// # When a worker fails
/// [`attempts`](Self::attempts) describes what happens if a handler fails. This section is about the worker itself, and
/// its times apply to the default settings. A job belongs to its worker, so it continues while
/// [hosts](crate::queue#failures) restart, crash or lose their store.
///
/// **The worker shuts down.** Its running handlers get 80% of the timeout of the
/// [shutdown](distribute::Node::shutdown), or all but its last 2 s if that is more. By default they get 4 s. To let
/// jobs of a minute finish, use `node.shutdown().timeout(Duration::from_secs(70))`. Unfinished messages go to other
/// workers, which does not count as an attempt.
///
/// **Its process ends.** Its messages run again as soon as the host learns of that, because the port of the worker is
/// closed, or because a node restarts under the same name. Until then, the worker counts as cut off.
///
/// **It is cut off from the hosts.** It drops each handler after the [grace](#the-grace) of that job, and keeps the
/// results of the finished ones. The messages run again shortly after that, but not before the session between the
/// worker and the host has ended. If the consumer was removed meanwhile, [`run`](Self::run) ends with
/// [`QueueError::ConsumerRemoved`].
///
/// **It loses only one host.** After a short pause, it finishes its jobs through the other hosts. It gets no new jobs
/// from the host that it has lost. [`ConsumerStats::sections_without_workers`] and `distribute doctor` show the
/// [sections](crate::queue#sections) that no worker reaches.
///
/// **It fails jobs that another worker completes.** For 10 s, it then gets only retries from that section. The pause
/// repeats if the worker keeps failing while others succeed. The first one ends early if a message has waited 1 s for the others.
///
/// **It cannot decode a message.** Other workers try the message, including those that start later. After 24 hours it
/// becomes a dead letter.
///
/// **A message crashes its process.** That message becomes a dead letter, and the messages that ran beside it do not.
/// Because a crash does not show which job has caused it, a message that has lost two workers in a row runs alone, or
/// beside fewer and fewer others. Only a crash while it runs alone counts as an attempt. No crash is counted if the
/// worker reconnects before another one has started the message.
///
/// # The grace
/// A worker that is cut off cannot know whether the host still waits for it. It therefore keeps each job only for a
/// limited time, the *grace*, and the host gives the message to another worker only after that time. If the section
/// moves meanwhile, its next host waits too.
///
/// The grace starts at the last contact between the worker and the section. It is half of the worker's
/// `liveness_timeout`, which makes 5 s by default, plus a few round trips, plus the time for which the job had already run, up to
/// 60 s. That last part counts only for a job that had run for more than a second or two. A younger job is dropped at
/// once if a host confirms that the worker is cut off from the section.
///
/// The grace does not run while the worker reaches any host, or while all hosts are known to have ended. A host does
/// not count for this if it is cut off itself: from most of the hosts, or from its store and half of the hosts. If the
/// host of the section is cut off and keeps the section, the grace waits for up to 60 s.
///
/// Two runs of one message can still overlap if a handler blocks its thread, or if its process was frozen. They can
/// also overlap if a worker is cut off together with a second fault:
/// - No host is running.
/// - The host fails during the first seconds of the job.
/// - Most of the hosts are cut off together with the worker, while the others keep the store.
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
    ///
    /// Any worker with room takes the next message, so set this to the number that its node can handle. It also limits
    /// the throughput: a worker handles at most this many messages per round trip to the hosts.
    #[must_use]
    pub fn concurrency(mut self, jobs: usize) -> Self {
        self.settings.concurrency = jobs;
        self
    }

    /// Sets the number of attempts after which a message becomes a [`DeadLetter`], and the next one of its key starts.
    /// The default is 20, which take about an hour. With `None`, only
    /// [`JobError::permanent`](super::JobError::permanent) ends a message, so the order is strict. The setting of the
    /// newest connected worker applies to all.
    ///
    /// An error, a panic or a [timeout](Self::timeout) ends an attempt. The next one follows after 1 s, 2 s and so on,
    /// up to 5 min, preferably on another worker. The later messages of the key wait meanwhile, and other keys
    /// continue. Messages that fail together are spread over up to twice these times, so that they do not all return at
    /// once. When a retry is due, it waits for the messages that were ready before it.
    ///
    /// A message can also become a dead letter because it [crashes its workers](Self#when-a-worker-fails), or because
    /// no worker can decode it.
    #[must_use]
    pub fn attempts(mut self, attempts: impl Into<Option<u32>>) -> Self {
        self.settings.max_attempts = attempts.into();
        self
    }

    /// Sets the time after which a handler is dropped, and its attempt fails. The default is 5 min, and the maximum one year.
    ///
    /// Dropping a handler ends neither its child processes nor its calls of `spawn_blocking`, so set `kill_on_drop` on
    /// a command. The same applies when a shutdown or [`cancel`](Self::cancel) drops a handler.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout.min(LONGEST);
        self
    }

    /// Runs a worker until its node drains or stops, and creates the consumer if it is new. It waits through outages.
    ///
    /// Each job runs a clone of the handler in a task of its own, within the trace of its sender. `Ok` acknowledges the
    /// message, and `Err` ends an [attempt](Self::attempts). The error may have any error type, or be a `String` or a
    /// [`JobError`](super::JobError). In a closure that uses `?`, name the type, as in
    /// `Ok::<_, distribute::Error>(())`. [When a worker fails](Self#when-a-worker-fails) describes what happens to the
    /// jobs in a shutdown, a crash or a partition.
    ///
    /// A worker opens one stream to each of the 16 [sections](crate::queue#sections) of its queue. If a host has
    /// reached its [limit of streams](distribute::config::RpcConfig::max_streams), further workers wait.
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
        let subject = format!("a job of the type `{}`", T::tag());
        let handler: Handler = Arc::new(move |job: Job<Envelope>, node| {
            let Job { value, key, id, position, attempt } = job;
            let report = |error: &_| node.into_iter().for_each(|node| report_undecodable(node, &subject, error));
            let work =
                handler.clone()(Job { value: decode(&value, node).inspect_err(report)?, key, id, position, attempt });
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

    /// Discards the unfinished messages of a key for this consumer, including delayed ones, and returns their number.
    /// Dead letters stay, and other consumers keep their messages. A consumer that does not exist yet has nothing to
    /// cancel, so [`create`](Self::create) it first.
    ///
    /// A running handler is dropped when its worker is notified, and later messages of the key wait for that. The queue also discards
    /// the messages that this handler still [sends](super::Queues::send) to the same queue and key. So a job that sends its own next
    /// run ends.
    ///
    /// A task that the handler has spawned continues, and its messages run. Messages that are still in an outbox run too. For a
    /// reminder of an entity, use its timer.
    ///
    /// The queue still remembers the [id](super::Sending::id) of a discarded message, so use a new id if you send it again.
    ///
    /// The time depends only on the messages of the key, because the host has an index of the waiting messages in memory. It
    /// reads them once for the first call in a [section](crate::queue#sections) that has moved, or that has more than 16,384.
    ///
    /// If cancelled messages have left thousands of gaps in the backlog of a section, further ones
    /// still count in the backlog until the workers have passed them. They do not run. A section allows that for up to
    /// 256 keys. For a further key, the call cancels only the first messages and fails, so repeat it when the backlog
    /// is shorter.
    ///
    /// # Errors
    /// [`QueueError`]. Some messages may be discarded then, so repeat the call. If a host or its store fails
    /// meanwhile, the number can be too low.
    ///
    /// # Cancel safety
    /// If the future is dropped, some messages may be discarded.
    pub fn cancel(&self, key: impl fmt::Display) -> impl Future<Output = Result<u64, QueueError>> + Send {
        self.untyped.cancel(Key::format(&key))
    }

    /// Like [`cancel`](Self::cancel), for all keys. A message that is sent meanwhile may stay.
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
    ///
    /// You can [`retry`](Self::retry) or [`delete`](Self::delete) each of them. This retries the messages that have
    /// timed out:
    ///
    /// ```
    /// use distribute_entities::QueueError;
    /// use distribute_entities::queue::{Cause, Consumer};
    ///
    /// async fn retry_timeouts(billing: &Consumer<u64>) -> Result<(), QueueError> {
    ///     let mut letters = billing.dead_letters();
    ///     while let Some(letter) = letters.next().await.transpose()? {
    ///         // `letter.value` is a `Result`, because the message may have a newer type.
    ///         println!("{:?} has failed {} times: {}", letter.value, letter.attempts, letter.error);
    ///         if letter.cause == Cause::Timeout {
    ///             billing.retry(&letter).await?; // or `delete`
    ///         }
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn dead_letters(&self) -> DeadLetters<T> {
        DeadLetters::new(self.untyped.clone())
    }

    /// Returns a dead letter to the end of this consumer's backlog. It keeps its id, and starts again at attempt 1.
    /// Other consumers do not receive it again. Does nothing if it was already retried or deleted.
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
