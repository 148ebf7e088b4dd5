//! Best-effort publication of small values to all live nodes.

mod shapes;

use crate::event_log::Reason;
use std::cell::LazyCell;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use self::shapes::{KnownShapes, published};
use crate::api::message::reading::{Slot, Unread, read};
use crate::api::message::types::{Message, decoders, type_info};
use crate::error::{CodecError, ParseError, SendError};
use crate::id::NodeId;
use crate::names::{Label, typed_name};
use crate::proto::membership;
use crate::session::schemas::TypeInfo;
use crate::shared::commands::MemberCommand;
use crate::shared::{Shared, with_decoding_node};
use crate::views::publications::QueuedPublication;
use crate::views::subscription::{Queue, Subscription};
use crate::wire::Schema;

/// Maximum length of a topic name, in bytes.
pub const MAX_TOPIC_LEN: usize = membership::MAX_TOPIC_LEN;

/// Maximum size of a publication, in bytes, including its [`Envelope`](crate::message::Envelope).
pub const MAX_PUBLICATION_SIZE: usize = membership::MAX_PUBLICATION_SIZE;

/// Name of a topic, with the type of its publications.
///
/// ```
/// use distribute::Topic;
///
/// const PRICE: Topic<u64> = Topic::new("shop.price");
/// assert_eq!(PRICE.name(), "shop.price");
///
/// let price: Topic<u64> = Topic::parse(format!("shop.price.{}", 42))?;
/// # Ok::<(), distribute::Error>(())
/// ```
///
/// An invalid name in a constant is a compile-time error:
///
/// ```compile_fail
/// # use distribute::Topic;
/// const PRICE: Topic<u64> = Topic::new("");
/// ```
pub struct Topic<T> {
    name: Label,
    types: PhantomData<fn(T) -> T>,
}

typed_name!(Topic<T>, MAX_TOPIC_LEN);

/// Publishes values to all live nodes. Cheap to clone.
///
/// Use gossip for small values that change rarely and may arrive late or not at all: a load level, or another hint that its
/// sender repeats. No receiver learns of a value that the network has lost, so use a feed to invalidate a cache.
/// Publications spread from node to node with the gossip of membership, within some gossip intervals.
///
/// Delivery is best effort. Each live node receives a publication at most once, and almost always once. Nodes that join
/// later, are disconnected or die do not receive it afterwards. Publications are not ordered, neither across topics nor
/// from one node. Use messages for values that must arrive or must arrive in order. Use [`Membership::set_metadata`] or
/// a call for values that nodes need when they join later.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Node, Topic};
///
/// const PRICE: Topic<(String, u64)> = Topic::new("shop.price");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let mut prices = node.gossip().subscribe(PRICE);
/// node.gossip().publish(PRICE, &("tea".into(), 3)).await?;
/// let price = prices.next().await;
/// assert_eq!(price.map(|price| (price.from, price.value)), Some((node.id(), ("tea".into(), 3))));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// [`Membership::set_metadata`]: crate::membership::Membership::set_metadata
#[derive(Clone, Debug)]
#[doc(alias = "broadcast")]
pub struct Gossip {
    shared: Arc<Shared>,
}

impl Gossip {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: shared.clone() }
    }

    /// Publishes a value to the subscribers of its topic on all live nodes, including this one.
    ///
    /// The maximum size is [`MAX_PUBLICATION_SIZE`] bytes, including the tag of the type and 11 bytes of overhead.
    /// The [shape](Message#changes-between-builds) of the type travels with each value, and does not count.
    /// Returns once this node has started to spread the publication.
    ///
    /// # Errors
    /// Returns a [`SendError`] if nothing was published. The error is [`SendError::Full`] while
    /// [`MembershipConfig::max_publications`](crate::config::MembershipConfig::max_publications) publications wait to
    /// be spread.
    ///
    /// # Cancel safety
    /// If the future is dropped, the value was either published or not.
    pub fn publish<T: Message>(
        &self,
        topic: Topic<T>,
        value: &T,
    ) -> impl Future<Output = Result<(), SendError>> + Send + 'static + use<T> {
        let shared = self.shared.clone();
        let topic = topic.name().to_owned();
        let body = published(value);
        async move {
            tokio::task::consume_budget().await;
            if shared.config.role.is_restricted() {
                return Err(SendError::OnlyCalls);
            }
            let body = body?;
            SendError::check_size(body.envelope.len(), MAX_PUBLICATION_SIZE)?;
            if shared.is_drained() || shared.members.is_closed() {
                return Err(SendError::Shutdown);
            }
            match shared.query(|done| MemberCommand::Publish { topic, body, done }).await {
                Some(true) => Ok(()),
                Some(false) => Err(SendError::Full),
                None => Err(SendError::Shutdown),
            }
        }
    }

    /// Subscribes to future publications of a topic.
    ///
    /// A subscriber with more than [`Config::event_capacity`](crate::Config::event_capacity) unread publications loses
    /// the oldest ones. [`Publication::missed`] of the next publication contains their number. Publications of another
    /// type or version and malformed ones are skipped, logged and counted.
    pub fn subscribe<T: Message>(&self, topic: Topic<T>) -> Subscription<Publication<T>> {
        let Some(queue) = self.shared.publications.subscribe(topic.name()) else { return Subscription::ended() };
        let mut subscriber =
            TopicSubscriber { shared: self.shared.clone(), topic, queue, shapes: KnownShapes::default(), missed: 0 };
        Subscription::new(move |context| subscriber.poll_next(context))
    }
}

/// A received publication.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Publication<T> {
    /// Node that published the value.
    pub from: NodeId,
    /// Published value.
    pub value: T,
    /// Number of publications of this topic that have reached this node since the previous one, and that this subscriber was
    /// too slow for or could not decode. Publications that the network has lost are not counted, so zero does not prove that
    /// nothing is missing.
    #[doc(alias = "lagged")]
    pub missed: u64,
}

/// A subscription to one topic.
struct TopicSubscriber<T> {
    shared: Arc<Shared>,
    topic: Topic<T>,
    queue: Arc<Queue<QueuedPublication>>,
    shapes: KnownShapes,
    /// Publications that were dropped or undecodable since the last one that was returned.
    missed: u64,
}

/// Decodes a publication, and logs a failure.
fn read_publication(
    shared: &Arc<Shared>,
    topic: &str,
    from: &NodeId,
    opened: Result<(Schema, Bytes), CodecError>,
    own: TypeInfo,
    slot: &mut dyn Slot,
) -> Result<(), CodecError> {
    let report = |reason: Reason<'_>| {
        let reason = LazyCell::new(reason);
        shared.event_log.publication_undecodable(from, topic, &mut || reason.clone());
        shared.record_type_fault(&format_args!("a publication of `{topic}`"), &mut || reason.clone());
    };
    let (sent, body) = opened.inspect_err(|error| report(&mut || error.to_string()))?;
    let decoded = with_decoding_node(shared, || read(&sent, own, body.clone(), slot));
    let mut unread = Unread { sent: &sent, own, body: &body, slot };
    decoded.inspect_err(|error| report(&mut || unread.cause(error)))
}

impl<T: Message> TopicSubscriber<T> {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Publication<T>>> {
        while let Some(QueuedPublication { from, body, missed }) = ready!(self.queue.poll_next(context)) {
            self.missed += missed;
            let opened = self.shapes.open(body);
            let read = |slot: &mut dyn Slot| {
                read_publication(&self.shared, self.topic.name(), &from, opened, type_info::<T>(), slot)
            };
            if let Ok(value) = decoders().run(read) {
                let missed = std::mem::take(&mut self.missed);
                return Poll::Ready(Some(Publication { from, value, missed }));
            }
            self.missed += 1;
        }
        Poll::Ready(None)
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use bytes::Bytes;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::api::message::envelope::Envelope;
    use crate::api::node::handle::Node;
    use crate::identity::Cookie;
    use crate::sim::Network;

    const PRICE: Topic<Price> = Topic::new("price");

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Price(u64);

    impl Message for Price {
        const TAG: &'static str = "shop.price";
        const VERSION: u32 = 1;
    }

    /// The same type in a later version of the program.
    #[derive(Serialize, Deserialize)]
    struct Later(u64);

    impl Message for Later {
        const TAG: &'static str = "shop.price";
        const VERSION: u32 = 2;
    }

    async fn node() -> Node {
        let name = "a@10.0.0.1:4370";
        let host = Network::new(1).host([10, 0, 0, 1]);
        Node::member(name, Cookie::generate()).network(&host).start().await.unwrap()
    }

    #[test]
    fn topic_name_must_have_1_to_64_bytes() {
        assert_eq!(Topic::<u64>::parse("x".repeat(64)).unwrap().name().len(), MAX_TOPIC_LEN);
        assert_eq!(
            Topic::<u64>::parse("x".repeat(65)).unwrap_err(),
            ParseError::TooLong { len: 65, max: MAX_TOPIC_LEN }
        );
        assert_eq!(Topic::<u64>::parse("").unwrap_err(), ParseError::Empty);
        assert_eq!(format!("{:?}", PRICE.clone()), "Topic(\"price\")");
    }

    #[test]
    #[should_panic(expected = "name is too long")]
    fn topic_new_panics_on_too_long_name() {
        Topic::<u64>::new("a topic that has a few bytes more than the sixty-four that one may have");
    }

    /// Publications of another type, another version and malformed ones.
    #[tokio::test(start_paused = true)]
    async fn undecodable_publications_are_skipped_and_counted() {
        let node = node().await;
        let mut prices = node.gossip().subscribe(PRICE);
        let wrapped = |envelope: Result<Envelope, _>| envelope.map(|envelope| envelope.to_bytes()).unwrap();
        let bodies = [
            wrapped(Envelope::new(&7u64)),
            wrapped(Envelope::new(&Later(7))),
            Bytes::from_static(b"noise"),
            wrapped(Envelope::new(&Price(7))).slice(..21),
            wrapped(Envelope::new(&Price(8))),
        ];
        for body in bodies {
            node.shared().publications.deliver(node.id(), "price", body.into());
        }
        assert_eq!(prices.next().await, Some(Publication { from: node.id(), value: Price(8), missed: 4 }));
        assert_eq!(node.stats().events.undecodable_publications, 4);
        node.shutdown().await;
        assert_eq!(prices.next().await, None);
    }

    /// An undecodable publication counts too, and so do those before it.
    #[tokio::test(start_paused = true)]
    async fn next_publication_reports_missed_ones() {
        let node = node().await;
        let mut prices = node.gossip().subscribe(PRICE);
        let max = node.shared().config.event_capacity as u64;
        node.shared().publications.deliver(node.id(), "price", Bytes::from_static(b"lost").into());
        node.shared().publications.deliver(node.id(), "price", Bytes::from_static(b"noise").into());
        for price in 1..=max - 1 {
            let body = Envelope::new(&Price(price)).unwrap().to_bytes();
            node.shared().publications.deliver(node.id(), "price", body.into());
        }
        let received = [prices.next().await.unwrap(), prices.next().await.unwrap()]
            .map(|publication| (publication.value.0, publication.missed));
        assert_eq!(received, [(1, 2), (2, 0)]);
    }

    /// The size limit includes the bytes around the body.
    #[tokio::test(start_paused = true)]
    async fn publication_over_1024_bytes_is_rejected() {
        const RAW: Topic<Bytes> = Topic::new("raw");
        let node = node().await;
        let around = "bytes".len() + 11;
        let fits = Bytes::from(vec![0; MAX_PUBLICATION_SIZE - around]);
        assert_eq!(node.gossip().publish(RAW, &fits).await, Ok(()));
        let larger = Bytes::from(vec![0; MAX_PUBLICATION_SIZE - around + 1]);
        let error = SendError::TooLarge { size: 1025, max: 1024 };
        assert_eq!(node.gossip().publish(RAW, &larger).await, Err(error));
        node.shutdown().await;
        assert_eq!(node.gossip().publish(RAW, &fits).await, Err(SendError::Shutdown));
    }
}
