//! Listing of the dead letters of a consumer.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use distribute::Message;
use distribute::error::CodecError;
use distribute::node::WeakNode;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};

use super::item::{MessageId, decode};
use super::name::SectionKey;
use super::protocol::{Command, LetterAction, LetterInfo, Listed, Reply};
use super::requests::unexpected_response;
use super::stored::Position;
use super::untyped::Untyped;
use super::{Cause, QueueError};
use crate::key::Key;

/// A message whose [attempts](super::Consumer::attempts) have all failed. It stays until it is
/// [retried](super::Consumer::retry) or [deleted](super::Consumer::delete), and counts towards the size of its queue.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter<T> {
    /// The message, if this build can decode it, and if it fits into the `max_message_size` of this node.
    pub value: Result<T, CodecError>,
    /// Its key.
    pub key: Key,
    /// Its [id](super::Job::id).
    pub id: MessageId,
    /// Its [position](super::Job::position).
    pub position: u64,
    /// Time since the queue has stored it.
    pub age: Duration,
    /// Number of its attempts.
    pub attempts: u32,
    /// The first 1,024 bytes of its last error.
    pub error: String,
    /// The sort of that error.
    pub cause: Cause,
}

type Undecoded = ((LetterInfo, Cause), Listed);

/// The [dead letters](super::Consumer::dead_letters) of a consumer. Also a [`Stream`].
#[must_use = "dead letters are read when the stream is polled"]
pub struct DeadLetters<T> {
    letters: BoxStream<'static, Result<Undecoded, QueueError>>,
    node: WeakNode,
    message: PhantomData<fn() -> T>,
}

impl<T: Message> DeadLetters<T> {
    pub(super) fn new(consumer: Untyped) -> Self {
        Self { node: consumer.requests.node().clone(), letters: list(consumer), message: PhantomData }
    }

    /// Returns the next dead letter. Returns `None` at the end, and after an error.
    ///
    /// # Cancel safety
    /// No dead letter is skipped if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<DeadLetter<T>, QueueError>> {
        StreamExt::next(self).await
    }
}

impl<T: Message> Stream for DeadLetters<T> {
    type Item = Result<DeadLetter<T>, QueueError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.letters.poll_next_unpin(context).map_ok(
            |((LetterInfo { id, key, position, age, attempts, error }, cause), listed)| {
                let envelope = match listed {
                    Listed::Item(item) => item.envelope(),
                    Listed::TooLarge { size, max } => {
                        Err(CodecError::TooLarge { body: size as usize, max: max as usize })
                    }
                };
                let value = envelope.and_then(|envelope| decode(&envelope, self.node.upgrade().as_ref()));
                DeadLetter { value, key, id, position, age, attempts, cause, error }
            },
        )
    }
}

impl<T> fmt::Debug for DeadLetters<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetters").finish_non_exhaustive()
    }
}

fn list(consumer: Untyped) -> BoxStream<'static, Result<Undecoded, QueueError>> {
    let unread: Vec<(_, Range<Position>)> =
        SectionKey::all(&consumer.queue).map(|section| (section, 0..Position::MAX)).collect();
    let pages = stream::try_unfold((consumer, unread), |(consumer, mut unread)| async move {
        let Some((section, positions)) = unread.pop() else { return Ok(None) };
        let requests = &consumer.requests;
        let command = Command::Letters {
            consumer: consumer.checked_name()?,
            positions,
            action: LetterAction::List,
            max_message_size: requests.max_message_size(),
        };
        let Reply::Letters(page, items) = requests.ask(&section, command, requests.default_timeout()).await? else {
            return Err(QueueError::from(unexpected_response()));
        };
        if !page.rest.is_empty() {
            unread.push((section, page.rest.clone()));
        }
        Ok(Some((stream::iter(page.into_letters().zip(items)).map(Ok), (consumer, unread))))
    });
    pages.try_flatten().fuse().boxed()
}
