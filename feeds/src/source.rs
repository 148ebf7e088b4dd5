//! The state of a publisher that its handles and its calls share.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use distribute::__companion::is_guest;
use distribute::{Group, MailboxId, Node, NodeId};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::error::FeedError;
use crate::key::{matches, widen};
use crate::lock;
use crate::log::{Access, Log, Settings};
use crate::pager::Untype;
use crate::protocol::{SUBSCRIBERS_PREFIX, group};
use crate::stats::{PublisherStats, SubscriberStats};

pub(crate) struct Source {
    pub(crate) id: MailboxId,
    pub(crate) feed: String,
    pub(crate) settings: Settings,
    pub(crate) untype: Untype,
    pub(crate) started: Instant,
    log: Mutex<Log>,
    /// Whether publications are refused. It changes under the lock of `log`.
    is_closed: AtomicBool,
    /// Highest number for which a flush has waited.
    flush: AtomicU64,
    /// Notified when the calls may have a page to send.
    pub(crate) changed: Notify,
    /// Whether the calls must end. Each of them has a receiver.
    pub(crate) has_ended: watch::Sender<bool>,
    pub(crate) readers: watch::Sender<BTreeMap<NodeId, Reader>>,
    pub(crate) forwarded: watch::Sender<Forwarded>,
    /// On a guest, a pattern that matches all keys so far. It is empty before the first one.
    pub(crate) used_keys: Option<Mutex<String>>,
}

/// Progress of a publisher on a guest.
#[derive(Default)]
pub(crate) struct Forwarded {
    /// The newest publication that a gate has accepted or refused.
    pub(crate) number: u64,
    /// Reason for the first refusal that no flush has reported.
    pub(crate) refusal: Option<String>,
    /// Reason why the gate takes no publications at all.
    pub(crate) obstacle: Option<String>,
}

/// A node that has called the publisher.
#[derive(Default)]
pub(crate) struct Reader {
    /// Dropping it ends the call, so that a node has only one.
    pub(crate) call: Option<tokio::sync::oneshot::Sender<()>>,
    pub(crate) progress: u64,
}

impl Reader {
    fn is_connected(&self) -> bool {
        self.call.as_ref().is_some_and(|call| !call.is_closed())
    }
}

impl Access for Source {
    fn get(&self) -> impl Deref<Target = Log> {
        lock(&self.log)
    }
}

impl Source {
    pub(crate) fn new(id: MailboxId, feed: &str, settings: Settings, untype: Untype, is_on_guest: bool) -> Self {
        Self {
            id,
            feed: feed.to_owned(),
            settings,
            untype,
            started: Instant::now(),
            log: Mutex::new(Log::new(settings)),
            is_closed: AtomicBool::new(false),
            flush: AtomicU64::new(0),
            changed: Notify::new(),
            has_ended: watch::Sender::new(false),
            readers: watch::Sender::default(),
            forwarded: watch::Sender::default(),
            used_keys: is_on_guest.then(Mutex::default),
        }
    }

    pub(crate) fn on_key_used(&self, key: &str) {
        let Some(mut used) = self.used_keys.as_ref().map(lock) else { return };
        if used.is_empty() {
            used.push_str(key);
        } else if !matches(used.as_bytes(), key.as_bytes()) {
            *used = widen(&used, key);
        }
    }

    /// Adds a publication, unless the publisher is closed.
    pub(crate) fn write(&self, change: impl FnOnce(&mut Log) -> Result<(), FeedError>) -> Result<(), FeedError> {
        let mut log = lock(&self.log);
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(FeedError::Shutdown);
        }
        log.set_age(self.started.elapsed());
        change(&mut log)?;
        drop(log);
        self.changed.notify_waiters();
        Ok(())
    }

    /// Refuses further publications.
    pub(crate) fn close(&self) {
        let _log = lock(&self.log);
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Lets the calls send their last pages.
    pub(crate) fn end(&self) {
        self.close();
        self.has_ended.send_replace(true);
        self.changed.notify_waiters();
    }

    pub(crate) fn newest(&self) -> u64 {
        lock(&self.log).newest()
    }

    pub(crate) fn flushed(&self) -> u64 {
        self.flush.load(Ordering::Acquire)
    }

    pub(crate) fn subscribers(&self) -> Group<()> {
        group(SUBSCRIBERS_PREFIX, &self.feed)
    }

    /// Returns the subscribing nodes, in ascending order.
    fn subscribing_nodes(&self, node: &Node) -> Vec<NodeId> {
        let mut nodes: Vec<_> =
            node.groups().entries(self.subscribers()).iter().map(|it| it.mailbox.node().clone()).collect();
        nodes.dedup();
        nodes
    }

    /// Returns the subscribing nodes that have no call to this publisher.
    pub(crate) fn unconnected_subscribers(&self, node: &Node) -> Vec<NodeId> {
        let mut nodes = self.subscribing_nodes(node);
        let readers = self.readers.borrow();
        nodes.retain(|id| !readers.get(id).is_some_and(Reader::is_connected));
        nodes
    }

    /// Waits until all subscribing nodes have the publications up to a number.
    pub(crate) async fn flush(&self, node: &Node, number: u64, limit: Duration) -> Result<(), FeedError> {
        if is_guest(node) {
            let flushed = timeout(limit, self.wait_for_gate(number)).await;
            return flushed.unwrap_or_else(|_| Err(FeedError::of_guest_timeout(node, limit)));
        }
        self.flush.fetch_max(number, Ordering::Release);
        self.changed.notify_waiters();
        let mut behind = Vec::new();
        let flushed = timeout(limit, self.wait_for_subscribers(node, number, &mut behind)).await;
        flushed.unwrap_or(Err(FeedError::Timeout { timeout: limit, behind }))
    }

    async fn wait_for_gate(&self, number: u64) -> Result<(), FeedError> {
        let mut forwarded = self.forwarded.subscribe();
        let mut has_ended = self.has_ended.subscribe();
        tokio::select! {
            biased;
            _ = has_ended.wait_for(|has_ended| *has_ended) => return Err(FeedError::Shutdown),
            _ = forwarded.wait_for(|it| it.number >= number || it.obstacle.is_some()) => {}
        }
        let mut reason = None;
        self.forwarded.send_modify(|it| reason = it.refusal.take().or_else(|| it.obstacle.clone()));
        reason.map_or(Ok(()), |reason| Err(FeedError::Refused(reason)))
    }

    async fn wait_for_subscribers(&self, node: &Node, number: u64, behind: &mut Vec<NodeId>) -> Result<(), FeedError> {
        if number == 0 && !node.is_ready() {
            return Ok(());
        }
        node.ready().await.map_err(FeedError::of_registry)?;
        let mut members = node.groups().subscribe(self.subscribers());
        let mut readers = self.readers.subscribe();
        loop {
            *behind = self.nodes_behind(node, number);
            if *self.has_ended.borrow() {
                return Err(FeedError::Shutdown);
            }
            if behind.is_empty() {
                return Ok(());
            }
            tokio::select! {
                biased;
                event = members.next() => drop(event.ok_or(FeedError::Shutdown)?),
                _ = readers.changed() => {}
            }
        }
    }

    fn nodes_behind(&self, node: &Node, number: u64) -> Vec<NodeId> {
        let mut nodes = self.subscribing_nodes(node);
        let readers = self.readers.borrow();
        // A call may arrive before the news that its node has joined the group.
        nodes.extend(readers.iter().filter(|(_, reader)| reader.is_connected()).map(|(id, _)| id.clone()));
        nodes.retain(|id| readers.get(id).is_none_or(|reader| reader.progress < number));
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// Removes the readers that neither have a call nor subscribe.
    pub(crate) fn forget_departed(&self, node: &Node) {
        let nodes = self.subscribing_nodes(node);
        self.readers
            .send_modify(|readers| readers.retain(|id, it| it.is_connected() || nodes.binary_search(id).is_ok()));
    }

    pub(crate) fn stats(&self, node: &Node) -> PublisherStats {
        let log = lock(&self.log);
        let mut stats = PublisherStats {
            id: self.id.clone(),
            published: log.newest(),
            history: log.newest() - log.before_history(),
            keys: log.keys() as u64,
            latest_size: log.latest_size() as u64,
            shows_values: self.settings.shows_values,
            subscribers: Vec::new(),
        };
        drop(log);
        for node in self.subscribing_nodes(node) {
            let readers = self.readers.borrow();
            let reader = readers.get(&node);
            let lag = stats.published.saturating_sub(reader.map_or(0, |reader| reader.progress));
            stats.subscribers.push(SubscriberStats {
                is_connected: reader.is_some_and(Reader::is_connected),
                lag,
                node,
            });
        }
        stats
    }
}
