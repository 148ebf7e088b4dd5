//! The handle of a publisher.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::{BodyEncoder, write_named};
use distribute::message::Envelope;
use distribute::{Bytes, MailboxId, Message, Node};
use tokio::sync::oneshot;

use crate::error::FeedError;
use crate::key::check_key;
use crate::log::Settings;
use crate::protocol::{MAX_PAGE_SIZE, MAX_VALUE_SIZE};
use crate::source::Source;
use crate::stats::PublisherStats;
use crate::{BoxFuture, serve};

/// Publishes values to a feed, created by [`Feed::publisher`](crate::Feed::publisher). Clones are the same publisher.
///
/// **The values are only in the memory of the publisher, and end with it.** Keep lasting state elsewhere, for example
/// in entities, and publish it again after a restart. Like a [`Node`], a publisher keeps its node running.
///
/// # The end of a publisher
///
/// The publisher ends when its last clone is dropped, or when its node has finished its work in a drain or shutdown. It
/// then waits for its subscribers to receive the last publications, for up to 2 seconds plus at most 40 round trips. If
/// they are still behind, it logs the warning `publisher ends before its subscribers have caught up`. A dropped
/// publisher also stays until it is 1 second old, so that recent subscribers find it.
///
/// A short program must therefore call [`Node::shutdown`] before it exits. If it has much data for a slow path, it
/// should first call [`flush`](Self::flush) with a longer [timeout](Flush::timeout).
#[must_use = "the values of a publisher end when it is dropped"]
pub struct Publisher<T> {
    pub(crate) raw: Arc<RawPublisher>,
    value: PhantomData<fn(&T)>,
}

pub(crate) struct RawPublisher {
    pub(crate) node: Node,
    pub(crate) source: Arc<Source>,
    encoder: BodyEncoder,
    _keeps_running: oneshot::Sender<()>,
}

impl<T: Message> Publisher<T> {
    pub(crate) fn start(node: &Node, feed: &str, settings: Settings) -> Result<Self, FeedError> {
        let (source, _keeps_running) = serve::start(node, feed, settings, untype::<T>)?;
        let raw = RawPublisher { node: node.clone(), source, encoder: BodyEncoder::new::<T>(), _keeps_running };
        Ok(Self { raw: Arc::new(raw), value: PhantomData })
    }

    /// Publishes a value under a key. Never waits, and works on any thread.
    ///
    /// A key has 1 to 255 bytes, and consists of segments with a `/` between them. A segment is any text without `/` and `*`,
    /// and is not empty. An encoded value has at most 1 MiB.
    ///
    /// # Errors
    /// [`FeedError::InvalidKey`], [`FeedError::Codec`], [`FeedError::TooLarge`], [`FeedError::Full`] or [`FeedError::Shutdown`].
    /// The key then keeps its earlier value.
    pub fn publish(&self, key: impl AsRef<str>, value: &T) -> Result<(), FeedError> {
        self.raw.encoder.encode(value, |header, body| self.raw.publish(key.as_ref(), header, body))?
    }

    /// Removes the latest value of a key, if it has one, and publishes the removal. Never waits.
    ///
    /// # Errors
    /// [`FeedError::InvalidKey`] or [`FeedError::Shutdown`].
    pub fn remove(&self, key: impl AsRef<str>) -> Result<(), FeedError> {
        self.raw.remove(key.as_ref())
    }

    /// Waits until the publications so far have reached the subscriptions of all live nodes. Await the returned [`Flush`].
    ///
    /// A burst that is larger than the [history](crate::Feed::history_size) overruns even fast subscribers, unless it
    /// flushes in between.
    ///
    /// ```rust
    /// use distribute_feeds::{FeedError, Publisher};
    ///
    /// async fn import(prices: &Publisher<u64>, rows: &[(String, u64)]) -> Result<(), FeedError> {
    ///     for chunk in rows.chunks(10_000) {
    ///         for (key, price) in chunk {
    ///             prices.publish(key, price)?;
    ///         }
    ///         if let Err(error) = prices.flush().await {
    ///             eprintln!("continuing without them: {error}");
    ///         }
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn flush(&self) -> Flush {
        Flush { raw: self.raw.clone(), number: self.raw.source.newest(), timeout: self.raw.node.config().call_timeout }
    }

    /// Returns the id of this publisher in [events](crate::FeedEvent). No other publisher ever has it.
    pub fn id(&self) -> MailboxId {
        self.raw.source.id.clone()
    }

    /// Returns the size of this publisher, and the lag of its subscribers.
    pub fn stats(&self) -> PublisherStats {
        self.raw.source.stats(&self.raw.node)
    }
}

/// Returns a value as a named body, or no bytes if that fails. The option also converts a type with an encoding of its own.
fn untype<T: Message>(envelope: &Envelope) -> Bytes {
    let named = envelope.decode::<T>().and_then(|value| write_named(|| Envelope::new(&Some(value))));
    named.ok().filter(|body| body.len() <= MAX_PAGE_SIZE - MAX_VALUE_SIZE).unwrap_or_default()
}

impl RawPublisher {
    pub(crate) fn publish(&self, key: &str, header: &Envelope, body: &[u8]) -> Result<(), FeedError> {
        check_key(key)?;
        if body.len() > MAX_VALUE_SIZE {
            return Err(FeedError::TooLarge { size: body.len(), max: MAX_VALUE_SIZE });
        }
        self.source.on_key_used(key);
        self.source.write(|log| log.publish(key.as_bytes(), header, body))
    }

    pub(crate) fn remove(&self, key: &str) -> Result<(), FeedError> {
        check_key(key)?;
        self.source.on_key_used(key);
        self.source.write(|log| {
            log.remove(key.as_bytes());
            Ok(())
        })
    }
}

impl<T> Clone for Publisher<T> {
    fn clone(&self) -> Self {
        Self { raw: self.raw.clone(), value: PhantomData }
    }
}

impl<T> fmt::Debug for Publisher<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher").field("feed", &self.raw.source.feed).field("id", &self.raw.source.id).finish()
    }
}

/// A wait for the subscribers, created by [`Publisher::flush`].
///
/// It ends when the buffer of each subscription has the publications, or a gap in their place. The subscriptions need not
/// have read them. It does not wait for dead nodes, or for nodes whose first subscription is not known here yet.
/// It never waits for guests. On a guest, it ends when the gate has the publications.
///
/// # Errors
/// [`FeedError::Timeout`] names the nodes that are behind. [`FeedError::Shutdown`] if the publisher has ended. On a guest,
/// [`FeedError::Refused`] reports the first publication that the gate has refused since the last flush.
///
/// # Cancel safety
/// Dropping the future has no effect on the publications.
#[must_use = "a flush waits when it is awaited"]
pub struct Flush {
    raw: Arc<RawPublisher>,
    number: u64,
    timeout: Duration,
}

impl Flush {
    /// Sets the timeout. The default is [`Config::call_timeout`](distribute::Config::call_timeout), which is 5 seconds by
    /// default.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

impl IntoFuture for Flush {
    type Output = Result<(), FeedError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.raw.source.flush(&self.raw.node, self.number, self.timeout).await })
    }
}

impl fmt::Debug for Flush {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flush")
            .field("feed", &self.raw.source.feed)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}
