//! The router of a subscribing node, behind its lock.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Duration;

use distribute::{MailboxId, Node};
use tokio::time::Instant;

use super::health::Health;
use crate::lock;
use crate::queue::Queues;
use crate::router::Router;
use crate::router::link::Link;

pub(crate) struct State {
    pub(crate) node: Node,
    pub(crate) feed: String,
    pub(super) is_untyped: bool,
    router: Mutex<Router>,
    health: Mutex<Health>,
    started: Instant,
    /// Whether the node has stopped. It changes under the lock of `router`.
    has_stopped: AtomicBool,
}

impl State {
    pub(super) fn new(node: &Node, feed: &str, is_untyped: bool) -> Self {
        Self {
            node: node.clone(),
            feed: feed.to_owned(),
            is_untyped,
            router: Mutex::default(),
            health: Mutex::default(),
            started: Instant::now(),
            has_stopped: false.into(),
        }
    }

    /// Returns the time for the router.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns whether a publisher has declared its feed without `keep_latest`.
    pub(crate) fn lacks_latest(&self, publisher: &MailboxId) -> bool {
        lock(&self.health).lacks_latest(publisher)
    }

    pub(crate) fn change_health(&self, change: impl FnOnce(&mut Health)) {
        let mut health = lock(&self.health);
        change(&mut health);
        health.report(&self.node, &self.feed);
    }

    /// Uses the router, and then wakes the tasks that can continue.
    pub(crate) fn with_router<T>(&self, work: impl FnOnce(&mut Router) -> T) -> T {
        let mut router = lock(&self.router);
        let result = work(&mut router);
        let woken = std::mem::take(&mut router.queues.woken);
        drop(router);
        woken.into_iter().for_each(Waker::wake);
        result
    }

    /// Returns `None` if the publisher is removed.
    pub(super) fn with_link<T>(
        &self,
        publisher: &MailboxId,
        work: impl FnOnce(&mut Link, &mut Queues) -> T,
    ) -> Option<T> {
        self.with_router(|router| Some(work(router.links.get_mut(publisher)?, &mut router.queues)))
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.has_stopped.load(Ordering::Relaxed)
    }

    /// Ends the subscriptions after their buffered events.
    pub(super) fn stop(&self) {
        self.with_router(|Router { queues, links, .. }| {
            self.has_stopped.store(true, Ordering::Relaxed);
            links.clear();
            queues.woken.extend(queues.by_id.values_mut().filter_map(|queue| queue.waker.take()));
        });
    }
}
