//! Messages that are stored beside their sender, until their queues have them.
//!
//! Each message is a record. The records for one section are a *lane*, which has a task while it is not empty. That task
//! reads the first records whose keys have no obstacle, sends them, and removes exactly these.

mod forwarder;
mod obstacles;
mod reader;
mod readings;
mod timeline;
mod waiting;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::__companion::BackoffPolicy;
use distribute::Node;
use distribute::node::LeaseClock;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::forwarder::Forwarder;
use self::obstacles::Obstacles;
pub use self::obstacles::RefusedMessage;
use self::timeline::Timelines;
use super::name::SectionKey;
use super::outgoing::{DELAYED_PREFIX, Outgoing, PREFIX};
use super::requests::Requests;
use super::{OutboxStats, QueueError, TARGET};
use crate::error::{StoreError, explain};
use crate::shards::Epochs;
use crate::store::{DynStore, Record, RecordRemoval, RecordScan};

/// Size of the records for one queue from which no more are accepted, in bytes.
const MAX_SIZE: u64 = 64 << 20;

const STORE_TIMEOUT: Duration = Duration::from_secs(10);

const AFTER_FAILURE: BackoffPolicy =
    BackoffPolicy { operation: "forward messages", first: Duration::from_millis(50), longest: Duration::from_secs(2) };

/// Time after a failed scan of gained shards. A store that lacks records may get them with an update of its server.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(30);

pub(crate) struct Outbox {
    store: Arc<dyn DynStore>,
    kind: &'static str,
    epochs: watch::Receiver<Epochs>,
    clock: LeaseClock,
    timelines: Mutex<Timelines>,
    /// Lets the lanes share one scan for the timelines of gained shards.
    resuming: tokio::sync::Mutex<()>,
    requests: Requests,
    max_message_size: usize,
    /// Receivers learn when a lane ends or fails.
    lanes: watch::Sender<BTreeMap<SectionKey, Lane>>,
    has_new_lanes: Notify,
    /// Reports that the store has refused an epoch.
    pub(super) fenced: Notify,
}

#[derive(Default)]
struct Lane {
    /// Size of the records by shard, and its sum. It can drift, but ends with the lane.
    sizes: BTreeMap<u16, u64>,
    size: u64,
    /// The lowest [`order`] of the records that were added or unblocked since the start of the last read.
    unread: Option<String>,
    has_delayed: bool,
    /// Reason why delayed messages stay here until they are due.
    delay_error: Option<QueueError>,
    obstacles: Obstacles,
    /// Whether all records wait behind obstacles.
    is_blocked: bool,
    /// Wakes the task of a blocked lane.
    has_unread: Arc<Notify>,
    has_task: bool,
    error: Option<QueueError>,
}

/// Returns the part of a record's name that orders it within its lane.
fn order(name: &str) -> &str {
    name.splitn(3, ' ').nth(2).unwrap_or_default()
}

impl Lane {
    fn read_from(&mut self, order: &str) {
        if self.unread.as_deref().is_none_or(|unread| order < unread) {
            self.unread = Some(order.to_owned());
        }
        if std::mem::take(&mut self.is_blocked) {
            self.has_unread.notify_one();
        }
    }

    fn error(&self) -> Option<&QueueError> {
        self.error.as_ref().or_else(|| self.obstacles.first_error()).or(self.delay_error.as_ref())
    }

    fn remove(&mut self, shard: u16, size: u64) {
        let of_shard = self.sizes.entry(shard).or_default();
        let size = size.min(*of_shard);
        *of_shard -= size;
        self.size -= size;
    }
}

impl Outbox {
    pub(crate) fn new(
        node: &Node,
        store: Arc<dyn DynStore>,
        kind: &'static str,
        epochs: watch::Receiver<Epochs>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            kind,
            epochs,
            clock: node.lease_clock(),
            timelines: Mutex::default(),
            resuming: tokio::sync::Mutex::default(),
            requests: Requests::of(node),
            max_message_size: node.config().max_message_size,
            lanes: watch::Sender::default(),
            has_new_lanes: Notify::new(),
            fenced: Notify::new(),
        })
    }

    /// Checks that the messages are valid, and that a save of `max_size` bytes and the outbox have room for them.
    pub(crate) fn check(&self, outgoing: &Outgoing, max_size: usize) -> Result<(), QueueError> {
        let queues = outgoing.queues()?;
        if outgoing.size() > max_size {
            return Err(QueueError::TooLarge { size: outgoing.size(), max: max_size });
        }
        let lanes = self.lanes.borrow();
        for queue in queues {
            let of_queue = lanes.iter().filter(|(section, _)| section.queue() == queue);
            if of_queue.map(|(_, lane)| lane.size).sum::<u64>() >= MAX_SIZE {
                return Err(QueueError::OutboxFull(queue.to_owned()));
            }
        }
        Ok(())
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<SectionKey, Lane>)) {
        self.lanes.send_if_modified(|lanes| {
            let before = lanes.len();
            change(lanes);
            lanes.len() < before
        });
    }

    /// Only the task of a lane may call this, because it alone removes the lane.
    fn with_lane<T>(&self, section: &SectionKey, change: impl FnOnce(&mut Lane) -> T) -> T {
        let mut result = None;
        self.change(|lanes| result = lanes.get_mut(section).map(change));
        result.expect("a lane stays while it has a task")
    }

    /// Starts to forward records that the store has, or may have.
    pub(crate) fn on_added(&self, records: &[Record]) {
        self.change(|lanes| {
            for record in records {
                let Some(lane) = self.mark_unread(lanes, record) else { continue };
                *lane.sizes.entry(record.shard).or_default() += record.value.len() as u64;
                lane.size += record.value.len() as u64;
            }
        });
    }

    /// Lets the lane of a record read it, and returns that lane.
    fn mark_unread<'a>(&self, lanes: &'a mut BTreeMap<SectionKey, Lane>, record: &Record) -> Option<&'a mut Lane> {
        let section = record.name.split(' ').nth(1).and_then(SectionKey::parse)?;
        let lane = lanes.entry(section).or_default();
        lane.has_delayed |= record.name.starts_with(DELAYED_PREFIX);
        lane.read_from(order(&record.name));
        if !lane.has_task {
            self.has_new_lanes.notify_one();
        }
        Some(lane)
    }

    pub(crate) fn stats(&self) -> OutboxStats {
        let lanes = self.lanes.borrow();
        let error = lanes.values().find_map(Lane::error).map(|error| explain(error));
        OutboxStats { size: lanes.values().map(|lane| lane.size).sum(), error }
    }

    pub(super) async fn emptied(&self) {
        let _ = self.lanes.subscribe().wait_for(BTreeMap::is_empty).await;
    }

    /// Waits until each lane is empty or has failed. Does not wait on a node that is offline, because the store keeps the
    /// messages.
    pub(crate) async fn flushed(&self) {
        if self.requests.is_online() {
            let _ = self
                .lanes
                .subscribe()
                .wait_for(|lanes| lanes.values().all(|lane| lane.error.is_some() || lane.is_blocked))
                .await;
        }
    }

    pub(crate) async fn forward(self: Arc<Self>) {
        tokio::select! {
            biased;
            never = self.run_lanes() => match never {},
            never = self.save_steps() => match never {},
        }
    }

    async fn run_lanes(self: &Arc<Self>) -> Infallible {
        let mut tasks = JoinSet::new();
        // A host that returns after a drain may have lanes from before.
        self.change(|lanes| lanes.values_mut().for_each(|lane| lane.has_task = false));
        loop {
            while tasks.try_join_next().is_some() {}
            self.change(|lanes| {
                for (section, lane) in lanes.iter_mut().filter(|(_, lane)| !lane.has_task) {
                    lane.has_task = true;
                    tasks.spawn(Forwarder::new(self.clone(), section.clone()).run());
                }
            });
            self.has_new_lanes.notified().await;
        }
    }

    /// Finds the records that earlier owners of the shards have left.
    pub(crate) async fn scan_gained_shards(self: Arc<Self>) {
        let mut changes = self.epochs.clone();
        let mut scanned = Epochs::new();
        loop {
            let epochs = changes.borrow_and_update().clone();
            scanned.retain(|shard, epoch| epochs.get(shard) == Some(epoch));
            self.change(|lanes| {
                for lane in lanes.values_mut() {
                    lane.sizes.retain(|shard, _| scanned.contains_key(shard));
                    lane.size = lane.sizes.values().sum();
                }
            });
            let _ = self.resume(&epochs).await;
            let gained = epochs.keys().copied().filter(|shard| !scanned.contains_key(shard)).collect();
            match self.add_stored(gained).await {
                Ok(()) if changes.changed().await.is_err() => return,
                Ok(()) => scanned = epochs,
                Err(StoreError::Unsupported(_)) => sleep(PAUSE_AFTER_REFUSAL).await,
                Err(error) if error.is_permanent() => {
                    tracing::warn!(target: TARGET, kind = self.kind, %error, "cannot read the outbox");
                    sleep(PAUSE_AFTER_REFUSAL).await;
                }
                Err(_) => sleep(PAUSE_AFTER_FAILURE).await,
            }
        }
    }

    /// Starts to forward the stored records of shards.
    pub(super) async fn add_stored(&self, shards: Vec<u16>) -> Result<(), StoreError> {
        // The start of all prefixes.
        self.scan(shards, PREFIX.trim_end(), |records| self.on_added(records)).await
    }

    async fn scan(&self, shards: Vec<u16>, prefix: &str, mut on_page: impl FnMut(&[Record])) -> Result<(), StoreError> {
        let mut scan = RecordScan::new(shards, prefix);
        loop {
            let records = self.read(&scan).await?;
            let Some(last) = records.last() else { return Ok(()) };
            scan.continue_after(last);
            on_page(&records);
        }
    }

    async fn remove(&self, section: &SectionKey, records: &[&Record], epochs: &Epochs) -> Result<(), QueueError> {
        self.remove_records(records, epochs).await?;
        self.change(|lanes| {
            let Some(lane) = lanes.get_mut(section) else { return };
            records.iter().for_each(|record| lane.remove(record.shard, record.value.len() as u64));
        });
        Ok(())
    }

    async fn remove_records(&self, records: &[&Record], epochs: &Epochs) -> Result<(), QueueError> {
        let removal = |Record { shard, name, .. }: &&Record| RecordRemoval {
            shard: *shard,
            epoch: epochs.get(shard).copied().unwrap_or(0),
            name: name.clone(),
        };
        let removals: Vec<_> = records.iter().map(removal).collect();
        let passed = within(STORE_TIMEOUT, self.store.remove_records(self.kind, &removals)).await?;
        if passed == vec![true; records.len()] { Ok(()) } else { Err(QueueError::Displaced) }
    }

    async fn read(&self, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        if scan.shards.is_empty() {
            return Ok(Vec::new());
        }
        within(STORE_TIMEOUT, self.store.scan_records(self.kind, scan)).await
    }
}

/// Runs an operation of a store with a time limit.
pub(super) async fn within<T>(
    limit: Duration,
    operation: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    timeout(limit, operation).await.map_err(|_| StoreError::Unavailable(format!("no response within {limit:?}")))?
}
