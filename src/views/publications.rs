//! Subscriptions to publications that arrive by gossip.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use crate::id::NodeId;
use crate::util::sync::lock;
use crate::views::subscription::{Queue, Subscribers};
use crate::wire::membership::Published;

/// The subscribers of one node, by topic.
#[derive(Debug)]
pub(crate) struct PublicationView {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    topics: HashMap<String, Subscribers<QueuedPublication>>,
    is_closed: bool,
}

/// A publication that is not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueuedPublication {
    pub(crate) from: NodeId,
    pub(crate) body: Published,
    /// Number of publications that were dropped directly before this one, because the subscriber was too slow.
    pub(crate) missed: u64,
}

impl PublicationView {
    /// Creates an empty table, with a limit on the unread publications of each subscriber.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, state: Mutex::default() }
    }

    /// Subscribes to the publications that arrive from now on. Returns `None` if the node has stopped.
    pub(crate) fn subscribe(&self, topic: &str) -> Option<Arc<Queue<QueuedPublication>>> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return None;
        }
        // Removed here, because a topic without subscribers may never receive another publication.
        if state.topics.len() == state.topics.capacity() {
            state.topics.retain(|_, subscribers| !subscribers.are_all_dropped());
            let len = state.topics.len();
            state.topics.reserve(len);
        }
        Some(state.topics.entry(topic.to_owned()).or_default().add(None))
    }

    /// Delivers a publication. A subscriber whose queue is full loses its oldest one.
    pub(crate) fn deliver(&self, from: NodeId, topic: &str, body: Published) {
        let mut state = lock(&self.state);
        let Some(subscribers) = state.topics.get_mut(topic) else { return };
        let publication = QueuedPublication { from, body, missed: 0 };
        subscribers.push(&publication, self.capacity, |unread, publication| {
            let missed = unread.pop_front().map_or(0, |oldest| oldest.missed + 1);
            unread.push_back(publication);
            unread[0].missed += missed;
        });
    }

    /// Ends all subscriptions after their remaining publications.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.topics.drain().for_each(|(_, mut subscribers)| subscribers.close());
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use bytes::Bytes;

    use super::*;

    fn node() -> NodeId {
        NodeId::new("a@h".parse().unwrap(), 1)
    }

    fn deliver(view: &PublicationView, topic: &str, body: &'static [u8]) {
        view.deliver(node(), topic, body.into());
    }

    /// Returns the payload of the next publication and the number of those dropped before it, or `None` if the queue is
    /// empty.
    fn next(subscriber: &Queue<QueuedPublication>) -> Option<(Bytes, u64)> {
        match subscriber.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(publication)) => Some((publication.body.envelope, publication.missed)),
            Poll::Ready(None) => panic!("the subscription has ended"),
            Poll::Pending => None,
        }
    }

    #[test]
    fn publication_reaches_only_subscribers_of_its_topic() {
        let view = PublicationView::new(8);
        deliver(&view, "price", b"before");
        let (one, two, other) =
            (view.subscribe("price").unwrap(), view.subscribe("price").unwrap(), view.subscribe("prices").unwrap());
        deliver(&view, "price", b"3");
        let three = Some((Bytes::from_static(b"3"), 0));
        assert_eq!([&one, &two, &other].map(|subscriber| next(subscriber)), [three.clone(), three, None]);
        assert_eq!(next(&one), None, "once");
    }

    /// The oldest publications are dropped, and their number is reported once, at their position.
    #[test]
    fn slow_subscriber_loses_the_oldest_publications() {
        let view = PublicationView::new(2);
        let reader = view.subscribe("t").unwrap();
        for body in [b"1", b"2", b"3", b"4"] {
            deliver(&view, "t", body);
        }
        let read = |missed: u64, body| Some((Bytes::from_static(body), missed));
        assert_eq!(next(&reader), read(2, b"3"));
        deliver(&view, "t", b"5");
        assert_eq!([next(&reader), next(&reader), next(&reader)], [read(0, b"4"), read(0, b"5"), None]);
    }

    #[test]
    fn dropped_subscriptions_are_removed() {
        let view = PublicationView::new(2);
        let has_subscribers = |topic: &str| lock(&view.state).topics.get(topic).map(|topic| !topic.are_all_dropped());
        drop(view.subscribe("gone").unwrap());
        let subscriber = view.subscribe("t").unwrap();
        (0..1000).for_each(|topic| drop(view.subscribe(&topic.to_string())));
        assert!(lock(&view.state).topics.len() < 10);
        assert_eq!((has_subscribers("gone"), has_subscribers("t")), (None, Some(true)));
        drop(subscriber);
        deliver(&view, "t", b"1");
        assert_eq!(has_subscribers("t"), Some(false));
    }

    #[test]
    fn queued_publications_are_readable_after_shutdown() {
        let view = PublicationView::new(2);
        let reader = view.subscribe("t").unwrap();
        deliver(&view, "t", b"1");
        view.close();
        deliver(&view, "t", b"2");
        assert_eq!(next(&reader), Some((Bytes::from_static(b"1"), 0)));
        let mut context = Context::from_waker(Waker::noop());
        assert_eq!(reader.poll_next(&mut context), Poll::Ready(None));
        assert!(view.subscribe("t").is_none());
    }
}
