//! The task that equal watches of one node share.
//!
//! It subscribes to the changes of a key, and calls the method after each one. Calls are linearizable, so their results are
//! saved and in order, also across hosts. Without a subscription, it polls.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use distribute::__companion::{Backoff, BackoffPolicy};
use distribute::error::{CallError, SendError};
use distribute::message::Envelope;
use distribute::node::WeakNode;
use distribute::{Bytes, Effect, Node, NodeId};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::{CallFuture, Client, MIN_DELAY};
use crate::key::Key;
use crate::router::Obstacle;
use crate::{LONGEST, lock, protocol};

/// Least time after which a watcher without a result gets the error of a call. It exceeds the recovery from a crash.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest time between two attempts, and the time between two checks of the owner.
const INTERVAL: Duration = Duration::from_secs(1);

const ATTEMPTS: BackoffPolicy = BackoffPolicy { operation: "watch", first: MIN_DELAY, longest: INTERVAL };

/// Time without a packet after which a host may have failed. A quiet connection is pinged sooner, and a lease lasts longer.
const MAX_SILENCE: Duration = Duration::from_millis(4500);

/// Factor by which the timeout grows after it has expired, and its limit. Many watches would otherwise fill a slow line with
/// responses that are all too late.
const TIMEOUT_GROWTH: u32 = 4;
const MAX_TIMEOUT: Duration = Duration::from_secs(300);

const SHUTDOWN: CallError = CallError::NotSent(SendError::Shutdown);

/// An item of [`watch_events`](crate::EntityCall::watch_events).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent<R> {
    /// The present result of the method.
    Current(R),
    /// The entity cannot be read for this reason, so the last result may be outdated. The watch keeps trying.
    CutOff(CallError),
}

/// The part of a watch that depends on its method.
pub(super) trait Source: Send + Sync {
    fn read(&self, timeout: Duration, is_first: bool) -> CallFuture<Envelope>;

    /// Compares with `PartialEq`. Returns false if the type lacks it.
    fn is_equal(&self, one: &Envelope, other: &Envelope, node: &Node) -> bool;
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct WatchId {
    pub(super) method: &'static str,
    pub(super) key: Key,
    pub(super) arguments: Bytes,
    pub(super) timeout: Duration,
}

#[derive(Default)]
struct SharedWatches(Mutex<HashMap<WatchId, Weak<SharedWatch>>>);

/// Stops its task when the last watcher drops it.
struct SharedWatch {
    id: WatchId,
    watches: Arc<SharedWatches>,
    demand: Arc<Demand>,
    task: AbortHandle,
}

struct Demand {
    /// An error until the first result.
    latest: watch::Receiver<Latest>,
    /// Watchers that need a call which starts after them. The last result may lack a change that they have made.
    joiners: Mutex<Vec<Joiner>>,
    needs_call: Notify,
    /// Reason why the last call has no result.
    outage: watch::Sender<Option<CallError>>,
}

type Joiner = oneshot::Sender<watch::Receiver<Latest>>;

type Latest = Result<Arc<Envelope>, CallError>;

impl SharedWatch {
    fn find_or_start(watches: &Arc<SharedWatches>, id: WatchId, client: Client, source: Box<dyn Source>) -> Arc<Self> {
        let mut running = lock(&watches.0);
        if let Some(shared) = running.get(&id).and_then(Weak::upgrade) {
            return shared;
        }
        let (results, latest) = watch::channel(Err(SHUTDOWN));
        let outage = watch::Sender::default();
        let demand = Arc::new(Demand { latest, joiners: Mutex::default(), needs_call: Notify::new(), outage });
        let task = Task { client, source, demand: demand.clone(), timeout: id.timeout };
        let task = tokio::spawn(async move { tokio::join!(biased; task.follow_changes(), task.make_calls(results)) });
        let shared = Arc::new(Self { id: id.clone(), watches: watches.clone(), demand, task: task.abort_handle() });
        running.insert(id, Arc::downgrade(&shared));
        shared
    }
}

impl Drop for SharedWatch {
    fn drop(&mut self) {
        self.task.abort();
        let mut running = lock(&self.watches.0);
        if running.get(&self.id).is_some_and(|listed| listed.strong_count() == 0) {
            running.remove(&self.id);
        }
    }
}

#[derive(Clone)]
pub(super) struct Watcher {
    shared: Arc<SharedWatch>,
    node: WeakNode,
    /// `None` until the first result, and after a reported outage.
    latest: Option<watch::Receiver<Latest>>,
    is_cut_off: bool,
}

impl Watcher {
    pub(super) fn new(id: WatchId, client: Client, source: Box<dyn Source>) -> Result<Self, CallError> {
        let node = client.router.node.clone();
        let watches = node.upgrade().ok_or(SHUTDOWN)?.extension(SharedWatches::default);
        Ok(Self {
            shared: SharedWatch::find_or_start(&watches, id, client, source),
            node,
            latest: None,
            is_cut_off: false,
        })
    }

    /// Returns the last result of the shared task, unless that has failed for good.
    pub(super) fn present(&self) -> Option<(Arc<Envelope>, Node)> {
        let result = self.shared.demand.latest.borrow().clone().ok()?;
        Some((result, self.node.upgrade()?))
    }

    pub(super) fn outage(&self) -> Option<CallError> {
        self.shared.demand.outage.borrow().clone()
    }

    pub(super) async fn next(&mut self) -> Result<(Arc<Envelope>, Node), CallError> {
        let is_first = self.latest.is_none();
        let cause = self.shared.demand.next_outage();
        let start_timeout = self.shared.id.timeout.clamp(MIN_START_TIMEOUT, LONGEST);
        let failure = async {
            sleep(start_timeout).await;
            cause.await
        };
        tokio::select! {
            biased;
            result = self.next_result() => result,
            Some(cause) = failure, if is_first => Err(cause),
        }
    }

    pub(super) async fn next_event(&mut self) -> Result<WatchEvent<(Arc<Envelope>, Node)>, CallError> {
        let cause = self.shared.demand.next_outage();
        let was_cut_off = std::mem::take(&mut self.is_cut_off);
        tokio::select! {
            biased;
            result = self.next_result() => result.map(WatchEvent::Current),
            Some(cause) = cause, if !was_cut_off => {
                self.is_cut_off = true;
                self.latest = None;
                Ok(WatchEvent::CutOff(cause))
            }
        }
    }

    async fn next_result(&mut self) -> Result<(Arc<Envelope>, Node), CallError> {
        let latest = match &mut self.latest {
            Some(latest) => latest,
            None => self.latest.insert(self.shared.demand.join().await?),
        };
        latest.changed().await.map_err(|_| SHUTDOWN)?;
        let result = latest.borrow_and_update().clone()?;
        Ok((result, self.node.upgrade().ok_or(SHUTDOWN)?))
    }
}

impl Demand {
    /// Returns the cause of the present or the next outage.
    fn next_outage(&self) -> impl Future<Output = Option<CallError>> + use<> {
        let mut outage = self.outage.subscribe();
        async move { outage.wait_for(Option::is_some).await.ok()?.clone() }
    }

    /// Returns the results from the next call on.
    async fn join(&self) -> Result<watch::Receiver<Latest>, CallError> {
        let (reply, joined) = oneshot::channel();
        lock(&self.joiners).push(reply);
        self.needs_call.notify_one();
        let mut latest = joined.await.map_err(|_| SHUTDOWN)?;
        latest.mark_changed();
        Ok(latest)
    }
}

struct Task {
    client: Client,
    source: Box<dyn Source>,
    demand: Arc<Demand>,
    timeout: Duration,
}

impl Task {
    async fn make_calls(&self, latest: watch::Sender<Latest>) {
        let mut joiners = Vec::new();
        let mut timeout = self.timeout;
        let mut backoff = Backoff::of_weak(&self.client.router.node, ATTEMPTS);
        loop {
            self.demand.needs_call.notified().await;
            joiners.append(&mut lock(&self.demand.joiners));
            let started = Instant::now();
            // In a task, because the serde code of the result may panic.
            let mut call = tokio::task::JoinSet::from_iter([self.source.read(timeout, latest.borrow().is_err())]);
            let result = tokio::select! {
                biased;
                ended = call.join_next() => ended.and_then(Result::ok).unwrap_or(Err(CallError::Panicked)),
                never = self.report_missing_host() => never,
            };
            timeout = match result {
                Err(CallError::Timeout(_)) => timeout.saturating_mul(TIMEOUT_GROWTH).min(MAX_TIMEOUT).max(self.timeout),
                Ok(_) if started.elapsed() > self.timeout => timeout,
                _ => self.timeout,
            };
            self.demand.outage.send_replace(result.as_ref().err().filter(|error| !is_final(error)).cloned());
            match result {
                Err(error) if !is_final(&error) => {
                    joiners.retain(|joiner| !joiner.is_closed());
                    backoff.wait(&error).await;
                    self.demand.needs_call.notify_one();
                }
                result => {
                    let is_same = matches!((&*latest.borrow(), &result), (Ok(old), Ok(new)) if self.is_same(old, new));
                    if !is_same {
                        let _ = latest.send_replace(result.map(Arc::new));
                    }
                    for joiner in joiners.drain(..) {
                        let _ = joiner.send(latest.subscribe());
                    }
                    backoff.reset();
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
        let mut backoff = Backoff::of_weak(&self.client.router.node, ATTEMPTS);
        loop {
            let end = self.follow_owner(&mut backoff).await;
            // The call also finds the new owner.
            self.demand.needs_call.notify_one();
            match end {
                Ok(()) => backoff.wait(&"the key has another host, or none").await,
                Err(error) => backoff.wait(&error).await,
            }
        }
    }

    async fn follow_owner(&self, backoff: &mut Backoff) -> Result<(), CallError> {
        let Ok(host) = self.owner() else { return Ok(()) };
        self.follow(&host, || {
            self.demand.needs_call.notify_one();
            backoff.reset();
        })
        .await
    }

    fn owner(&self) -> Result<NodeId, Obstacle> {
        Ok(self.client.router.route(self.client.key.shard(), false, Instant::now())?.node().clone())
    }

    /// Reads the changes while a host is the working owner. A paused one cannot end its streams, so the table is fetched
    /// after [`MAX_SILENCE`] without a packet.
    async fn follow(&self, host: &NodeId, mut on_change: impl FnMut()) -> Result<(), CallError> {
        let Client { router, key } = &self.client;
        let method = protocol::follow_method(router.kind);
        let call = router.node.upgrade().ok_or(SHUTDOWN)?.call_stream(host, method, key.to_string());
        let mut changes = call.idle_timeout(None).timeout(INTERVAL + router.path_time()).await?;
        loop {
            match timeout(INTERVAL, changes.next()).await {
                Ok(Some(change)) => change.map(|()| on_change())?,
                Ok(None) => return Ok(()),
                Err(_) if router.is_responsive(host, MAX_SILENCE + router.path_time().min(MAX_SILENCE)) => {}
                Err(_) if self.owner().is_ok() => {}
                Err(_) => return Ok(()),
            }
            if !router.is_owner(host, key.shard()) {
                return Ok(());
            }
        }
    }

    /// Reports an outage while a call with a long timeout waits for a host.
    async fn report_missing_host(&self) -> ! {
        let router = &self.client.router;
        loop {
            sleep(router.call_timeout + router.path_time()).await;
            if let Err(Obstacle::Wait(reason)) = self.owner() {
                let cause = CallError::Refused { method: router.kind.to_owned(), reason, is_permanent: false };
                self.demand.outage.send_replace(Some(cause));
            }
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
