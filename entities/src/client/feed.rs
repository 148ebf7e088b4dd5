//! The task that equal watches of one node share.
//!
//! It subscribes to the changes of a key, and calls the method after each one. Calls are linearizable, so their results are
//! saved and in order, also across hosts. Without a subscription, such as on a host of version 0.1.1, it calls each second.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use distribute::error::{CallError, SendError};
use distribute::message::Envelope;
use distribute::node::WeakNode;
use distribute::rpc::ResponseStream;
use distribute::{Bytes, Effect, Node, NodeId};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::{CallFuture, Client, MIN_DELAY};
use crate::key::Key;
use crate::{lock, protocol};

/// Time after which a watcher without a result gets the error of a call. It exceeds the recovery from a crash.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest time between two attempts, and the time between two checks of the owner.
const INTERVAL: Duration = Duration::from_secs(1);

const SHUTDOWN: CallError = CallError::NotSent(SendError::Shutdown);

/// The part of a watch that depends on its method.
pub(super) trait Source: Send + Sync {
    fn read(&self) -> CallFuture<Envelope>;

    /// Compares with `PartialEq`. Returns false if the type lacks it.
    fn is_equal(&self, one: &Envelope, other: &Envelope, node: &Node) -> bool;
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct FeedId {
    pub(super) method: &'static str,
    pub(super) key: Key,
    pub(super) arguments: Bytes,
    pub(super) timeout: Duration,
}

#[derive(Default)]
struct Feeds(Mutex<HashMap<FeedId, Weak<Feed>>>);

/// Stops its task when the last watcher drops it.
struct Feed {
    id: FeedId,
    feeds: Arc<Feeds>,
    demand: Arc<Demand>,
    task: AbortHandle,
}

#[derive(Default)]
struct Demand {
    /// Watchers that need a call which starts after them. The last result may lack a change that they have made.
    joiners: Mutex<Vec<Joiner>>,
    needs_call: Notify,
}

struct Joiner {
    since: Instant,
    reply: oneshot::Sender<Result<watch::Receiver<Latest>, CallError>>,
}

type Latest = Result<Arc<Envelope>, CallError>;

impl Feed {
    fn find_or_start(feeds: &Arc<Feeds>, id: FeedId, client: Client, source: Box<dyn Source>) -> Arc<Self> {
        let mut running = lock(&feeds.0);
        if let Some(feed) = running.get(&id).and_then(Weak::upgrade) {
            return feed;
        }
        let demand = Arc::<Demand>::default();
        let task = Task { client, source, demand: demand.clone() };
        let task = tokio::spawn(async move { tokio::join!(biased; task.follow_changes(), task.make_calls()) });
        let feed = Arc::new(Self { id: id.clone(), feeds: feeds.clone(), demand, task: task.abort_handle() });
        running.insert(id, Arc::downgrade(&feed));
        feed
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
        let mut running = lock(&self.feeds.0);
        if running.get(&self.id).is_some_and(|listed| listed.strong_count() == 0) {
            running.remove(&self.id);
        }
    }
}

pub(super) struct Watcher {
    _feed: Arc<Feed>,
    node: WeakNode,
    latest: watch::Receiver<Latest>,
}

impl Watcher {
    pub(super) fn join(id: FeedId, client: Client, source: Box<dyn Source>) -> CallFuture<Self> {
        Box::pin(async move {
            let node = client.router.node.clone();
            let feeds = node.upgrade().ok_or(SHUTDOWN)?.extension(Feeds::default);
            let feed = Feed::find_or_start(&feeds, id, client, source);
            let (reply, joined) = oneshot::channel();
            lock(&feed.demand.joiners).push(Joiner { since: Instant::now(), reply });
            feed.demand.needs_call.notify_one();
            let mut latest = joined.await.map_err(|_| SHUTDOWN)??;
            latest.mark_changed();
            Ok(Self { _feed: feed, node, latest })
        })
    }

    pub(super) async fn next(&mut self) -> Result<(Arc<Envelope>, Node), CallError> {
        self.latest.changed().await.map_err(|_| SHUTDOWN)?;
        let result = self.latest.borrow_and_update().clone()?;
        Ok((result, self.node.upgrade().ok_or(SHUTDOWN)?))
    }
}

struct Task {
    client: Client,
    source: Box<dyn Source>,
    demand: Arc<Demand>,
}

impl Task {
    async fn make_calls(&self) {
        let latest = watch::Sender::<Latest>::new(Err(SHUTDOWN));
        let mut joiners = Vec::new();
        let mut delay = MIN_DELAY;
        loop {
            self.demand.needs_call.notified().await;
            joiners.append(&mut lock(&self.demand.joiners));
            // In a task, because the serde code of the result may panic.
            let mut call = tokio::task::JoinSet::from_iter([self.source.read()]);
            let result = call.join_next().await.and_then(Result::ok).unwrap_or(Err(CallError::Panicked));
            match result {
                Err(error) if !is_final(&error) => {
                    let is_over =
                        |joiner: &mut Joiner| joiner.since.elapsed() >= START_TIMEOUT || joiner.reply.is_closed();
                    for joiner in joiners.extract_if(.., is_over) {
                        let _ = joiner.reply.send(Err(error.clone()));
                    }
                    sleep(delay).await;
                    delay = INTERVAL.min(2 * delay);
                    self.demand.needs_call.notify_one();
                }
                result => {
                    let is_same = matches!((&*latest.borrow(), &result), (Ok(old), Ok(new)) if self.is_same(old, new));
                    if !is_same {
                        let _ = latest.send_replace(result.map(Arc::new));
                    }
                    for joiner in joiners.drain(..) {
                        let _ = joiner.reply.send(Ok(latest.subscribe()));
                    }
                    delay = MIN_DELAY;
                }
            }
        }
    }

    /// Each `HashMap` has another order. `PartialEq` alone would miss the changes of fields that it ignores.
    fn is_same(&self, old: &Envelope, new: &Envelope) -> bool {
        let is_reordered = || old.body_len() == new.body_len() && count_bytes(old) == count_bytes(new);
        let is_equal = || self.client.router.node.upgrade().is_some_and(|node| self.source.is_equal(old, new, &node));
        old == new || is_reordered() && is_equal()
    }

    /// Asks for a call after each change, and after each time without a subscription.
    async fn follow_changes(&self) {
        let mut delay = MIN_DELAY;
        loop {
            if let Some((host, mut changes)) = self.subscribe().await {
                let forward = async {
                    while let Some(Ok(())) = changes.next().await {
                        self.demand.needs_call.notify_one();
                        delay = MIN_DELAY;
                    }
                };
                tokio::select! {
                    biased;
                    () = forward => {}
                    () = self.replaced(&host) => {}
                }
            }
            // The call also finds the new owner.
            self.demand.needs_call.notify_one();
            sleep(delay).await;
            delay = INTERVAL.min(2 * delay);
        }
    }

    fn owner(&self) -> Option<NodeId> {
        Some(self.client.router.route(self.client.key.shard(), Instant::now()).ok()?.node().clone())
    }

    async fn subscribe(&self) -> Option<(NodeId, ResponseStream<()>)> {
        let Client { router, key } = &self.client;
        let host = self.owner()?;
        let call = router.node.upgrade()?.call_stream(&host, protocol::changes_method(router.kind), key.to_string());
        Some((host, call.idle_timeout(None).timeout(INTERVAL + router.path_time()).await.ok()?))
    }

    /// Waits until a host is no longer the working owner. A paused one cannot end its streams.
    async fn replaced(&self, host: &NodeId) {
        while self.owner().as_ref() == Some(host) {
            sleep(INTERVAL).await;
        }
    }
}

fn is_final(error: &CallError) -> bool {
    error.is_permanent() || error.effect() == Effect::Done || [CallError::Panicked, SHUTDOWN].contains(error)
}

fn count_bytes(result: &Envelope) -> [usize; 256] {
    let mut counts = [0; 256];
    for byte in result.to_bytes() {
        counts[usize::from(byte)] += 1;
    }
    counts
}
