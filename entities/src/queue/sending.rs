//! The sending of one message.

use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use distribute::Message;

use super::item::{Item, Items, MessageId};
use super::name::SectionKey;
use super::protocol::{Command, Source};
use super::requests::Requests;
use super::{Queue, QueueError};
use crate::BoxFuture;
use crate::context::IN_JOB;

/// Stores an item within a timeout.
type Save = dyn FnOnce(SectionKey, Item, Duration) -> BoxFuture<'static, Result<(), QueueError>> + Send + Sync;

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
        Self { requests: requests.clone(), destination, message, timeout: requests.default_timeout() }
    }

    /// Names the message, for example by the number of an order. The default is a random id.
    ///
    /// A later message with the same queue, key and id succeeds, but is not stored. Each of the 16 sections of a queue remembers
    /// its last 65,536 ids. [`Job::id`](super::Job::id) is a hash of the three values.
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

    async fn send(self) -> Result<(), QueueError> {
        let (section, item) = self.message?;
        let item = item.in_current_trace();
        if let Destination::Outbox(save) = self.destination {
            return save(section, item, self.timeout).await;
        }
        let source = if IN_JOB.try_with(|()| ()).is_ok() { Source::Handler } else { Source::Sender };
        self.requests.ask(&section, Command::Append { items: Items(vec![item]), source }, self.timeout).await.map(drop)
    }
}

impl IntoFuture for Sending {
    type Output = Result<(), QueueError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl fmt::Debug for Sending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
