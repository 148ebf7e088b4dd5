//! The tasks of a node that subscribes to a feed: one finds the publishers, and one calls each of them.

mod call;
pub(crate) mod state;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};

use distribute::__companion::runtime;
use distribute::{Mailbox, MailboxId, Node, NodeId};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use self::state::State;
use crate::error::FeedError;
use crate::lock;
use crate::protocol::{PUBLISHERS_PREFIX, SUBSCRIBERS_PREFIX, group};

/// The subscribers of a node, by feed and by whether they are untyped.
#[derive(Default)]
struct Subscribers(Mutex<BTreeMap<(String, bool), Weak<Subscriber>>>);

/// Shared by the subscriptions of a node to one feed. Its tasks end with the last one.
pub(crate) struct Subscriber {
    pub(crate) state: Arc<State>,
    #[cfg(feature = "metrics")]
    pub(crate) gaps: crate::metrics::Gaps,
    /// A call stays here after its end until its publisher leaves the group, so that it does not start again.
    calls: Mutex<BTreeMap<MailboxId, Call>>,
    _discovery: Task,
    /// Member of the group of subscribers. The mutex makes it `Sync`.
    _mailbox: Mutex<Mailbox<()>>,
}

struct Call {
    /// Whether the group has the publisher.
    is_listed: watch::Sender<bool>,
    _task: Task,
}

/// A task that is aborted when this is dropped.
pub(crate) struct Task(AbortHandle);

impl Task {
    pub(crate) fn spawn(node: &Node, future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(runtime(node).spawn(future).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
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
        let subscriber = Arc::new_cyclic(|subscriber| Self {
            _discovery: Task::spawn(node, discover(subscriber.clone(), state.clone())),
            state,
            #[cfg(feature = "metrics")]
            gaps: crate::metrics::Gaps::new(node, feed),
            calls: Mutex::default(),
            _mailbox: Mutex::new(mailbox),
        });
        subscribers.insert(key, Arc::downgrade(&subscriber));
        Ok(subscriber)
    }

    /// Compares the calls with the group of publishers.
    pub(crate) fn update_publishers(&self) {
        let state = &self.state;
        let mut calls = lock(&self.calls);
        let members = state.node.groups().entries(group(PUBLISHERS_PREFIX, &state.feed));
        let listed: BTreeSet<_> = members.into_iter().map(|member| member.mailbox).collect();
        calls.retain(|publisher, call| {
            let is_listed = listed.contains(publisher);
            if call.is_listed.send_if_modified(|old| std::mem::replace(old, is_listed) != is_listed) {
                state.with_link(publisher, |link, _| link.is_listed = is_listed);
                // An ended call starts again if its publisher returns after all.
                return !call.is_listed.is_closed();
            }
            is_listed || !call.is_listed.is_closed()
        });
        for publisher in listed {
            if !calls.contains_key(&publisher) {
                self.end_predecessors(&mut calls, publisher.node());
                state.with_router(|router| router.add_publisher(publisher.clone()));
                let (is_listed, receiver) = watch::channel(true);
                let _task = Task::spawn(&state.node, call::follow(state.clone(), publisher.clone(), receiver));
                calls.insert(publisher, Call { is_listed, _task });
            }
        }
    }

    /// Ends the publishers that a node has had before its restart, so that their end precedes its new values.
    fn end_predecessors(&self, calls: &mut BTreeMap<MailboxId, Call>, node: &NodeId) {
        calls.retain(|publisher, call| {
            let is_replaced =
                publisher.node().name() == node.name() && publisher.node() != node && !*call.is_listed.borrow();
            if is_replaced {
                self.state.with_router(|router| router.remove_publisher(publisher, None));
            }
            !is_replaced
        });
    }
}

async fn discover(subscriber: Weak<Subscriber>, state: Arc<State>) {
    let mut changes = state.node.groups().subscribe(group(PUBLISHERS_PREFIX, &state.feed));
    while changes.next().await.is_some() {
        if let Some(subscriber) = subscriber.upgrade() {
            subscriber.update_publishers();
        }
    }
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
