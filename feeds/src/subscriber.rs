//! The tasks of a node that subscribes to a feed: one finds the publishers, and one calls each of them.

mod call;
mod discovery;
mod health;
pub(crate) mod start;
pub(crate) mod state;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;

use distribute::{Mailbox, Node};

use self::discovery::Discovery;
use self::state::State;
use crate::error::FeedError;
use crate::lock;
use crate::protocol::{SUBSCRIBERS_PREFIX, group};
use crate::task::Task;

/// The subscribers of a node, by feed and by whether they are untyped.
#[derive(Default)]
struct Subscribers(Mutex<BTreeMap<(String, bool), Weak<Subscriber>>>);

/// Shared by the subscriptions of a node to one feed. Its tasks end with the last one.
pub(crate) struct Subscriber {
    pub(crate) state: Arc<State>,
    #[cfg(feature = "metrics")]
    pub(crate) gaps: crate::metrics::Gaps,
    discovery: Arc<Mutex<Discovery>>,
    _task: Task,
    /// Member of the group of subscribers. The mutex makes it `Sync`.
    _mailbox: Mutex<Mailbox<()>>,
}

impl Subscriber {
    pub(crate) fn find_or_start(node: &Node, feed: &str, is_untyped: bool) -> Result<Arc<Self>, FeedError> {
        let subscribers = node.extension(Subscribers::default);
        let mut subscribers = lock(&subscribers.0);
        let key = (feed.to_owned(), is_untyped);
        if let Some(running) = subscribers.get(&key).and_then(Weak::upgrade) {
            return Ok(running);
        }
        let mailbox = node.mailbox();
        // Publishers do not wait for a tool.
        if !is_untyped {
            node.groups().join(group(SUBSCRIBERS_PREFIX, feed), &mailbox).map_err(FeedError::of_registry)?;
        }
        let state = Arc::new(State::new(node, feed, is_untyped));
        let discovery = Arc::new(Mutex::new(Discovery::new(state.clone())));
        let subscriber = Arc::new(Self {
            _task: Task::spawn(node, discover(Arc::downgrade(&discovery), state.clone())),
            state,
            #[cfg(feature = "metrics")]
            gaps: crate::metrics::Gaps::new(node, feed),
            discovery,
            _mailbox: Mutex::new(mailbox),
        });
        subscribers.insert(key, Arc::downgrade(&subscriber));
        Ok(subscriber)
    }

    /// Calls the publishers that the node knows by now.
    pub(crate) fn update_publishers(&self) {
        if lock(&self.discovery).poll().is_ready() {
            self.state.stop();
        }
    }
}

async fn discover(discovery: Weak<Mutex<Discovery>>, state: Arc<State>) {
    let stopped = poll_fn(|context| {
        let Some(discovery) = discovery.upgrade() else { return Poll::Ready(()) };
        let mut discovery = lock(&discovery);
        discovery.waker.clone_from(context.waker());
        discovery.poll()
    });
    stopped.await;
    state.stop();
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let subscribers = self.state.node.extension(Subscribers::default);
        let mut subscribers = lock(&subscribers.0);
        if let Entry::Occupied(entry) = subscribers.entry((self.state.feed.clone(), self.state.is_untyped))
            && entry.get().strong_count() == 0
        {
            entry.remove();
        }
    }
}
