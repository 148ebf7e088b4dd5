//! The sending of one message.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use distribute::Message;

use super::item::{Item, Items, MessageId};
use super::name::SectionKey;
use super::outgoing::Outgoing;
use super::protocol::{Command, Options, Origin, Reply, Source};
use super::requests::Requests;
use super::stored::{Position, delay_millis};
use super::untyped::Untyped;
use super::{Queue, QueueError};
use crate::BoxFuture;
use crate::key::Key;

/// Stores a message within a timeout.
type Save = dyn FnOnce(Outgoing, Duration) -> BoxFuture<'static, Result<(), QueueError>> + Send + Sync;

tokio::task_local! {
    /// Is set in the handler of a queue's message.
    pub(super) static JOB: RunningJob;
}

pub(super) struct RunningJob {
    pub(super) consumer: Arc<Untyped>,
    pub(super) key: Key,
    pub(super) position: Position,
}

impl RunningJob {
    /// Returns `None` unless a message goes to the queue and the key of this job.
    fn origin(&self, requests: &Requests, queue: &str, key: &Key) -> Option<Origin> {
        let consumer = &*self.consumer;
        // A queue of another cluster may have the same name.
        let is_own = self.key == *key && consumer.queue == queue && consumer.requests.has_node_of(requests);
        is_own.then(|| Origin { consumer: consumer.name.clone(), position: self.position })
    }
}

pub(super) enum Destination {
    Queue,
    Outbox(Box<Save>),
}

/// A message for a queue. It is sent when this is awaited, which returns when the message is stored.
///
/// If the host of the queue fails, the message is sent to the next one within the timeout, and is still stored once.
///
/// # Errors
/// [`QueueError`], such as `Full`. With the [effect](QueueError::effect) `NotDone`, this message is never delivered. With
/// `Unknown` it may be, so repeat it with the same [`id`](Self::id).
///
/// # Cancel safety
/// If the future is dropped, the message may still be stored.
#[must_use = "a message is sent when this is awaited"]
pub struct Sending {
    requests: Requests,
    destination: Destination,
    message: Result<(SectionKey, Item), QueueError>,
    delay: Duration,
    timeout: Duration,
}

impl Sending {
    pub(super) fn encode<T: Message>(
        requests: &Requests,
        destination: Destination,
        queue: &Queue<T>,
        key: &dyn fmt::Display,
        message: &T,
    ) -> Self {
        let message = Item::encode(queue, key, message, requests.node().upgrade().as_ref());
        Self {
            requests: requests.clone(),
            destination,
            message,
            delay: Duration::ZERO,
            timeout: requests.default_timeout(),
        }
    }

    /// Names the message, for example by the number of an order. The default is a random id.
    ///
    /// A later message with the same queue, key and id is not stored, even if the first one is finished or dead by then. Each
    /// key thus has its own ids. [`Job::id`](super::Job::id) is a hash of the three values.
    ///
    /// Such a send succeeds if it repeats the first one. It fails with [`QueueError::IdTaken`] if its encoded value differs, and
    /// with [`QueueError::IdCancelled`] if a consumer has cancelled the first one. Two equal `HashMap`s or `HashSet`s can have
    /// different encodings, so use `BTreeMap` and `BTreeSet` in such a message. [`if_new`](Self::if_new) returns false in all
    /// three cases. A send to an outbox cannot know of them, and the queue ignores its message.
    ///
    /// Each of the 16 [sections](crate::queue#sections) of a queue remembers its last 65,536 ids, and the id of each message that
    /// still waits. A message that is repeated later than that is stored again, with the same `Job::id`.
    pub fn id(mut self, id: impl fmt::Display) -> Self {
        if let Ok((section, item)) = &mut self.message {
            item.id = MessageId::chosen(section.queue(), &item.key, &id);
        }
        self
    }

    /// Sets the timeout. The default is 15 s, or [`Config::call_timeout`](distribute::Config::call_timeout) if that is longer.
    /// Within the handler of a call, its remaining time also limits [`Queues::send`](super::Queues::send).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Keeps the message from the consumers for this time. It is stored at once. The longest delay is 100 years, and a
    /// longer one counts as 100 years.
    ///
    /// The delay starts when the queue has the message, so the time in a [`LocalOutbox`](super::LocalOutbox) does not count.
    /// **When the message is due, it joins the end of its key's queue.** It thus holds up no later message, and messages with
    /// the same delay keep their order. Until it has run, [`Consumer::cancel`](super::Consumer::cancel) discards it.
    ///
    /// Setting the system's clock changes no running delay. That clock measures only the time between two hosts, and each
    /// step counts as a correction.
    ///
    /// Delayed messages have a [limit](super::Queues::set_max_size) of their own, beyond which the send fails with
    /// [`QueueError::TooManyDelayed`]. An outbox then keeps its delayed messages until they fit, and forwards the others.
    pub fn delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Sends the message, and returns false if an earlier send has stored its [`id`](Self::id).
    ///
    /// # Errors
    /// The errors of a plain send. An outbox does not know the ids of a queue, so it fails with
    /// [`QueueError::InvalidSetting`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may still be stored.
    pub async fn if_new(self) -> Result<bool, QueueError> {
        if matches!(self.destination, Destination::Outbox(_)) {
            return Err(QueueError::InvalidSetting("an outbox cannot recognize a duplicate; omit `if_new`"));
        }
        let reply = Box::pin(self.send(Some(MessageId::random()))).await?;
        Ok(!matches!(reply, Reply::Duplicate))
    }

    async fn send(self, receipt: Option<MessageId>) -> Result<Reply, QueueError> {
        let (section, item) = self.message?;
        let item = item.in_current_trace();
        if let Destination::Outbox(save) = self.destination {
            return save(Outgoing::one(section, item, self.delay), self.timeout).await.map(|()| Reply::Done);
        }
        let (source, origin) = JOB
            .try_with(|job| (Source::Handler, job.origin(&self.requests, section.queue(), &item.key)))
            .unwrap_or((Source::Sender, None));
        let delays = if self.delay.is_zero() { Vec::new() } else { vec![delay_millis(self.delay)] };
        let request =
            item.id.may_be_chosen().then(|| getrandom::u32().expect("the operating system has random numbers"));
        let command = Command::append(Items(vec![item]), source, Options { delays, receipt, request, origin });
        match self.requests.ask(&section, command, self.timeout).await? {
            Reply::IdTaken => Err(QueueError::IdTaken),
            Reply::IdCancelled => Err(QueueError::IdCancelled),
            reply => Ok(reply),
        }
    }
}

impl IntoFuture for Sending {
    type Output = Result<(), QueueError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { self.send(None).await.map(drop) })
    }
}

impl fmt::Debug for Sending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
