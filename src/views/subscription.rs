//! Subscriptions, and the queues between them and the state of a node.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};

use tokio::task::coop::poll_proceed;

use crate::util::sync::lock;

/// Item of a [`Subscription`] to state: a snapshot, then every change.
///
/// A subscriber that applies all events always has the complete state, as far as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<S, C> {
    /// The complete state. This is the first event, and the one after [`Lagged`](Self::Lagged).
    Snapshot(S),
    /// One change after the last snapshot. Each change is delivered once, in the order in which this node learned of
    /// it.
    Change(C),
    /// The subscriber was too slow: it had [`Config::event_capacity`](crate::Config::event_capacity) unread events,
    /// which were dropped. A snapshot follows.
    Lagged,
}

/// A subscription, which is also a [`Stream`](futures_core::Stream). Dropping it unsubscribes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::membership::MemberChange;
/// use distribute::{Cookie, Event, Node};
///
/// let cookie = Cookie::generate();
/// let one = Node::member("one@127.0.0.1:0", cookie.clone()).start().await?;
/// let mut members = one.membership().subscribe();
/// assert!(matches!(members.next().await, Some(Event::Snapshot(members)) if members.len() == 1));
///
/// let two = Node::member("two@127.0.0.1:0", cookie).join(one.name()).start().await?;
/// assert!(matches!(members.next().await, Some(Event::Change(MemberChange::Joined(two))) if two.id.name().local() == "two"));
/// # two.shutdown().await;
/// # one.shutdown().await;
/// # Ok(()) }
/// ```
#[must_use = "dropping a subscription ends it"]
pub struct Subscription<T> {
    poll_next: Box<PollNext<T>>,
}

type PollNext<T> = dyn FnMut(&mut Context<'_>) -> Poll<Option<T>> + Send;

impl<T> Subscription<T> {
    pub(crate) fn new(poll_next: impl FnMut(&mut Context<'_>) -> Poll<Option<T>> + Send + 'static) -> Self {
        Self { poll_next: Box::new(poll_next) }
    }

    /// Waits for the next item. Returns `None` when all items are read and the node was shut down.
    ///
    /// # Cancel safety
    /// This method is cancel safe. No item is lost.
    pub async fn next(&mut self) -> Option<T> {
        poll_fn(|context| (self.poll_next)(context)).await
    }
}

impl<T: Send + 'static> Subscription<T> {
    /// Returns a subscription without items, for a node that has stopped.
    pub(crate) fn ended() -> Self {
        let queue = Subscribers::default().add(None);
        queue.close();
        queue.into()
    }
}

impl<T: Send + 'static> From<Arc<Queue<T>>> for Subscription<T> {
    fn from(queue: Arc<Queue<T>>) -> Self {
        Self::new(move |context| queue.poll_next(context))
    }
}

impl<T> futures_core::Stream for Subscription<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        (self.poll_next)(context)
    }
}

impl<T> fmt::Debug for Subscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").finish_non_exhaustive()
    }
}

/// Unread items of one subscriber.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    state: Mutex<QueueState<T>>,
}

#[derive(Debug)]
struct QueueState<T> {
    unread: VecDeque<T>,
    reader: Option<Waker>,
    is_closed: bool,
}

impl<T> Queue<T> {
    /// Adds an item. If the queue is full, `on_full` adds it instead, and drops others.
    fn push(&self, item: T, capacity: usize, on_full: impl FnOnce(&mut VecDeque<T>, T)) {
        let mut state = lock(&self.state);
        if state.unread.len() < capacity {
            state.unread.push_back(item);
        } else {
            on_full(&mut state.unread, item);
        }
        state.wake();
    }

    /// Drops all unread items.
    pub(crate) fn clear(&self) {
        lock(&self.state).unread.clear();
    }

    /// Ends the queue after its unread items.
    fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.wake();
    }

    /// Returns the next item, or `None` once the queue is closed and empty.
    pub(crate) fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<T>> {
        let coop = ready!(poll_proceed(context));
        let mut state = lock(&self.state);
        let next = state.unread.pop_front();
        if next.is_some() || state.is_closed {
            coop.made_progress();
            return Poll::Ready(next);
        }
        state.reader = Some(context.waker().clone());
        Poll::Pending
    }
}

impl<T> QueueState<T> {
    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// Subscribers to the same items. Dropped subscriptions are removed with the next change.
#[derive(Debug)]
pub(crate) struct Subscribers<T> {
    /// A dropped subscription stays in it until the next change, or until the list must grow.
    queues: Vec<Weak<Queue<T>>>,
    /// Number of queues that were added and not removed.
    open: usize,
}

impl<T> Default for Subscribers<T> {
    fn default() -> Self {
        Self { queues: Vec::new(), open: 0 }
    }
}

impl<T> Subscribers<T> {
    pub(crate) fn add(&mut self, first: Option<T>) -> Arc<Queue<T>> {
        let state = QueueState { unread: first.into_iter().collect(), reader: None, is_closed: false };
        let queue = Arc::new(Queue { state: Mutex::new(state) });
        if self.queues.len() == self.queues.capacity() {
            self.queues.retain(|queue| queue.strong_count() > 0);
            self.queues.reserve(self.queues.len());
        }
        self.open += 1;
        self.queues.push(Arc::downgrade(&queue));
        queue
    }

    /// Counts a subscription that is being dropped. Returns whether it was the last one.
    pub(crate) fn remove(&mut self) -> bool {
        self.open = self.open.saturating_sub(1);
        self.is_empty()
    }

    /// Is right only for subscriptions that [remove](Self::remove) themselves.
    pub(crate) fn is_empty(&self) -> bool {
        self.open == 0
    }

    pub(crate) fn are_all_dropped(&self) -> bool {
        self.queues.iter().all(|queue| queue.strong_count() == 0)
    }

    /// Adds an item to each queue. For full queues, `on_full` adds it instead, and drops others.
    pub(crate) fn push(&mut self, item: &T, capacity: usize, mut on_full: impl FnMut(&mut VecDeque<T>, T))
    where
        T: Clone,
    {
        self.queues.retain(|queue| {
            let Some(queue) = queue.upgrade() else { return false };
            queue.push(item.clone(), capacity, &mut on_full);
            true
        });
    }

    /// Ends all subscriptions after their unread items.
    pub(crate) fn close(&mut self) {
        self.queues.drain(..).filter_map(|queue| queue.upgrade()).for_each(|queue| queue.close());
    }
}

impl<S: Clone, C: Clone> Subscribers<Event<S, C>> {
    /// Publishes a change. Subscribers with full queues lose all unread events and receive a snapshot. Returns the
    /// number of these subscribers.
    pub(crate) fn publish(&mut self, change: &C, capacity: usize, snapshot: impl Fn() -> S) -> u64 {
        let mut lagged = 0;
        self.push(&Event::Change(change.clone()), capacity, |unread, _| {
            lagged += 1;
            *unread = [Event::Lagged, Event::Snapshot(snapshot())].into();
        });
        lagged
    }
}

#[cfg(test)]
mod tests {
    use futures_core::Stream;

    use super::*;

    /// A subscriber of a full queue restarts with a snapshot. The stream ends after the unread events.
    #[test]
    fn subscription_is_a_stream_of_all_events() {
        let mut subscribers = Subscribers::default();
        let mut subscription = Subscription::from(subscribers.add(Some(Event::Snapshot(0))));
        let lagged = [1, 2, 3, 4].map(|change| subscribers.publish(&change, 3, || change));
        assert_eq!(lagged, [0, 0, 1, 0]);
        subscribers.close();
        let mut context = Context::from_waker(Waker::noop());
        let events = [Event::Lagged, Event::Snapshot(3), Event::Change(4)];
        for event in events.into_iter().map(Some).chain([None, None]) {
            assert_eq!(Pin::new(&mut subscription).poll_next(&mut context), Poll::Ready(event));
        }
    }
}
