//! The handles of a subscription.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use distribute::__companion::{decode_body, report_undecodable};
use distribute::{Bytes, MailboxId, Message, Node};
use futures_core::Stream;
use tokio::task::coop;

use crate::error::{FeedError, check_node};
use crate::event::{Change, FeedEvent, Gap};
#[cfg(feature = "guests")]
use crate::guests::subscriber::GateEvents;
use crate::item::{Content, Item};
use crate::key::check_pattern;
use crate::protocol::SubscriptionId;
use crate::queue::{Entry, Kind, pop_item};
use crate::resumption::Resumption;
use crate::subscriber::{Subscriber, start};
use crate::{BoxFuture, TARGET};

/// The start of a subscription, created by [`Feed::subscribe`](crate::Feed::subscribe). Await it.
///
/// It waits until the node is [ready](Node::ready), without a timeout. On a guest, this includes the wait for a gate
/// and for a valid credential. It then waits for each known publisher, so that the subscription gets each publication
/// after that wait.
///
/// It does not wait for a publisher whose node is unresponsive. On a fast network, it continues without that publisher
/// after about a second at most, and it allows more time on paths with long round trips. The subscription reports the
/// publisher as [`Change::Interrupted`], and its values follow later.
///
/// # The first values
///
/// A publisher that is known and reachable first sends its latest values, if the feed [keeps
/// them](crate::Feed::keep_latest). With [`replay`](Self::replay), it also sends its history.
///
/// A publisher that appears or responds later sends its latest values, and its publications since the start of the
/// subscription. With `replay`, it sends all its publications. If some of them are no longer in its history, the
/// subscription receives a gap in their place.
///
/// The nodes find that start by comparing ages, so their clocks may differ. The start can be early by the time that one
/// message takes, so a publication from just before the subscription may arrive too.
///
/// # Errors
/// [`FeedError::InvalidPattern`], [`FeedError::HiddenNode`], [`FeedError::Registry`] or [`FeedError::Shutdown`]. On a
/// guest also [`FeedError::Refused`].
///
/// # Cancel safety
/// Dropping the future ends the subscription.
#[must_use = "a subscription starts when it is awaited"]
pub struct Subscribe<T> {
    pub(crate) options: Options,
    value: PhantomData<fn() -> T>,
}

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) node: Node,
    pub(crate) feed: String,
    pub(crate) pattern: String,
    pub(crate) kind: Kind,
    pub(crate) is_untyped: bool,
    pub(crate) is_for_guest: bool,
    pub(crate) resumption: Option<Box<Resumption>>,
}

/// Lets a subscription to a feed of any type receive named bodies. A body is empty if the publisher cannot write it.
pub fn untyped(mut subscribe: Subscribe<Bytes>) -> Subscribe<Bytes> {
    subscribe.options.is_untyped = true;
    subscribe
}

/// Returns whether a subscription starts with the history of each publisher.
pub fn replays<T>(subscription: &Subscription<T>) -> bool {
    subscription.raw.kind == Kind::Replay
}

/// Polls for the next event, and also returns whether it is the last one of its publisher.
pub fn poll_with_end<T: Message>(
    subscription: &mut Subscription<T>,
    context: &mut Context<'_>,
) -> Poll<Option<(FeedEvent<T>, bool)>> {
    subscription.poll_event(context, |content| matches!(content, Content::Ended))
}

impl<T> Subscribe<T> {
    pub(crate) fn new(node: &Node, feed: &str, pattern: &str) -> Self {
        let node = node.clone();
        let options = Options {
            node,
            feed: feed.to_owned(),
            pattern: pattern.to_owned(),
            kind: Kind::Live,
            is_untyped: false,
            is_for_guest: false,
            resumption: None,
        };
        Self { options, value: PhantomData }
    }

    /// Also delivers the earlier publications that the [history](crate::Feed::history_size) of each publisher still has.
    pub fn replay(mut self) -> Self {
        self.options.kind = Kind::Replay;
        self
    }

    pub(crate) fn for_map(mut self) -> Self {
        self.options.kind = Kind::Map;
        self
    }

    /// Also returns the publishers that were known, and unless it is a map, not interrupted.
    pub(crate) async fn start(self) -> Result<(Subscription<T>, Vec<MailboxId>), FeedError> {
        let (raw, publishers) = RawSubscription::start(self.options).await?;
        Ok((Subscription { raw, value: PhantomData }, publishers))
    }
}

impl<T: Message> IntoFuture for Subscribe<T> {
    type Output = Result<Subscription<T>, FeedError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(self.start().await?.0) })
    }
}

impl<T> fmt::Debug for Subscribe<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Subscribe").field(&self.options).finish()
    }
}

pub(crate) struct RawSubscription {
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) id: SubscriptionId,
    kind: Kind,
    /// Whether it counts as a map in the health of the node. A guest must not change that.
    is_own_map: bool,
    batch: VecDeque<Entry>,
    has_logged_undecodable: bool,
    /// On a guest, whose router finds no publishers.
    #[cfg(feature = "guests")]
    from_gate: Option<GateEvents>,
}

impl RawSubscription {
    pub(crate) async fn start(options: Options) -> Result<(Self, Vec<MailboxId>), FeedError> {
        let Options { node, feed, pattern, kind, is_untyped, is_for_guest, resumption } = options;
        check_pattern(&pattern)?;
        check_node(&node)?;
        node.ready().await.map_err(FeedError::of_registry)?;
        let subscriber = Subscriber::find_or_start(&node, &feed, is_untyped)?;
        subscriber.update_publishers();
        let now = subscriber.state.now();
        let (id, publishers) = subscriber
            .state
            .with_router(|router| router.subscribe(pattern.clone(), kind, is_for_guest, resumption, now));
        let is_own_map = kind == Kind::Map && !is_for_guest;
        if is_own_map {
            subscriber.state.change_health(|health| health.maps += 1);
        }
        let subscription = Self {
            subscriber,
            id,
            kind,
            is_own_map,
            batch: VecDeque::new(),
            has_logged_undecodable: false,
            #[cfg(feature = "guests")]
            from_gate: None,
        };
        #[cfg(feature = "guests")]
        if distribute::__companion::is_guest(&node) {
            let mut subscription = subscription;
            let (events, publishers) = GateEvents::start(node, feed, pattern, kind).await?;
            subscription.from_gate = Some(events);
            return Ok((subscription, publishers));
        }
        start::wait(&subscription.subscriber.state, id).await?;
        Ok((subscription, publishers))
    }

    #[inline]
    pub(crate) fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        if self.batch.is_empty() {
            ready!(self.poll_batch(context));
        }
        Poll::Ready(pop_item(&mut self.batch))
    }

    #[cfg_attr(not(feature = "guests"), allow(clippy::needless_pass_by_ref_mut))]
    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<()> {
        #[cfg(feature = "guests")]
        if let Some(events) = &mut self.from_gate {
            return events.poll_batch(context, &mut self.batch);
        }
        let state = &self.subscriber.state;
        state.with_router(|router| {
            router.take(self.id, &mut self.batch);
            if !self.batch.is_empty() || state.has_stopped() {
                return Poll::Ready(());
            }
            router.queues.get(self.id).waker = Some(context.waker().clone());
            Poll::Pending
        })
    }

    /// The log has no key and no cause, because both may contain data of users.
    fn record(&mut self, publisher: &MailboxId, gap: &Gap) {
        #[cfg(feature = "metrics")]
        self.subscriber.gaps.count(gap);
        let Gap::Undecodable { error, .. } = gap else { return };
        let state = &self.subscriber.state;
        report_undecodable(&state.node, &format_args!("a value of the feed `{}`", state.feed), error);
        if !std::mem::replace(&mut self.has_logged_undecodable, true) {
            tracing::warn!(target: TARGET, feed = state.feed, %publisher, "cannot decode a value of a feed");
        }
    }
}

impl Drop for RawSubscription {
    fn drop(&mut self) {
        self.subscriber.state.with_router(|router| router.unsubscribe(self.id));
        if self.is_own_map {
            self.subscriber.state.change_health(|health| health.maps -= 1);
        }
    }
}

/// The events of all publishers of a feed for one pattern. Also a [`Stream`]. Dropping it unsubscribes.
///
/// It receives the matching publications of each publisher once and in order. If some may be missing, it receives a
/// [`Change::Gap`] before the next one, and continues. Publishers have no common order.
///
/// Keep your state separately for each [publisher](FeedEvent::publisher), because two of them can have the same key.
/// Each publisher causes events about its state, even if none of its keys matches the pattern. Like a [`Node`], a
/// subscription keeps its node running.
///
/// # Slow readers
///
/// A subscription buffers 4 MiB, and a little more for each publisher whose values are already on their way. A slower
/// reader continues from the [histories](crate::Feed::history_size) of the publishers. It delays neither the publishers
/// nor other subscriptions, also on a slow path. While the buffer is full, one [`Gap::PublisherLost`] stands for all
/// publishers that start and end.
///
/// # Outages
///
/// A subscription that was cut off also continues from the histories. After an outage of any length, only the latest
/// values and a [replay](Subscribe::replay) can arrive a second time, and [`Change::Cleared`] precedes them. A
/// publisher that both starts and ends during a partition causes no event on the other side.
///
/// The values of a publisher are also missing while one of the two nodes is at its limit of streams, such as
/// `rpc.max_streams_per_peer`. [`Node::health`] then names that publisher, and the node logs the warning `values of a
/// feed are missing`.
#[must_use = "dropping a subscription ends it"]
pub struct Subscription<T> {
    raw: RawSubscription,
    value: PhantomData<fn() -> T>,
}

impl<T: Message> Subscription<T> {
    /// Waits for the next event. Returns `None` only after the node has stopped.
    ///
    /// # Cancel safety
    /// No event is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<FeedEvent<T>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Keeps only the values and the gaps.
    pub fn values(self) -> Values<T> {
        Values(self)
    }

    pub(crate) fn lacks_latest(&self, publisher: &MailboxId) -> bool {
        self.raw.subscriber.state.lacks_latest(publisher)
    }

    /// Also returns the result of `examine` for the undecoded event.
    pub(crate) fn poll_event<R>(
        &mut self,
        context: &mut Context<'_>,
        examine: impl FnOnce(&Content) -> R,
    ) -> Poll<Option<(FeedEvent<T>, R)>> {
        let budget = ready!(coop::poll_proceed(context));
        let Some(Item { publisher, content, .. }) = ready!(self.raw.poll_item(context)) else {
            return Poll::Ready(None);
        };
        budget.made_progress();
        let examined = examine(&content);
        let change = match content {
            Content::Value { key, header, body } => match decode_body(&header, body, &self.raw.subscriber.state.node) {
                Ok(value) => Change::Value { key, value },
                Err(error) => Change::Gap(Gap::Undecodable { key, error }),
            },
            Content::Removed { key } => Change::Removed { key },
            Content::Overrun | Content::Incomplete => Change::Gap(Gap::Overrun),
            Content::Position(_) => unreachable!("only a gate reads a buffer for a guest"),
            Content::Lost => Change::Gap(Gap::PublisherLost),
            #[cfg(feature = "guests")]
            Content::Reconnected => Change::Gap(Gap::Reconnected),
            Content::Interrupted => Change::Interrupted,
            Content::Current => Change::Current,
            Content::Reset | Content::Ended => Change::Cleared,
        };
        if let Change::Gap(gap) = &change {
            self.raw.record(&publisher, gap);
        }
        Poll::Ready(Some((FeedEvent { publisher, change }, examined)))
    }
}

impl<T: Message> Stream for Subscription<T> {
    type Item = FeedEvent<T>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<FeedEvent<T>>> {
        self.poll_event(context, |_| ()).map(|polled| polled.map(|(event, _)| event))
    }
}

impl<T> fmt::Debug for Subscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("feed", &self.raw.subscriber.state.feed).finish_non_exhaustive()
    }
}

/// The keys and values of a subscription, with the gaps between them. Created by [`Subscription::values`]. Also a [`Stream`].
///
/// The values continue after a gap. Only then can earlier values arrive again: see [`Change::Cleared`].
#[derive(Debug)]
#[must_use = "dropping a subscription ends it"]
pub struct Values<T>(Subscription<T>);

impl<T: Message> Values<T> {
    /// Waits for the next value or gap. Returns `None` only after the node has stopped.
    ///
    /// # Cancel safety
    /// Nothing is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<(String, T), Gap>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<T: Message> Stream for Values<T> {
    type Item = Result<(String, T), Gap>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some((event, _)) = ready!(self.0.poll_event(context, |_| ())) {
            match event.change {
                Change::Value { key, value } => return Poll::Ready(Some(Ok((key, value)))),
                Change::Gap(gap) => return Poll::Ready(Some(Err(gap))),
                _ => {}
            }
        }
        Poll::Ready(None)
    }
}
