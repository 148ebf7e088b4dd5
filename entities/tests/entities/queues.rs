//! Queues and outboxes.

mod delays;
mod delivery;
mod discards;
mod failures;
mod fairness;
#[cfg(unix)]
pub(crate) mod farm;
mod guests;
mod limits;
mod long_jobs;
#[cfg(unix)]
pub(crate) mod money;
mod oracle;
mod outboxes;
mod random;
mod runs;
mod slow_requests;
mod space;
pub(crate) mod stored;
mod workers;

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::{Bytes, Config, Message, Node};
use distribute_entities::queue::{Consumer, DeadLetter, KIND, Sending};
use distribute_entities::store::{Fault, Record, RecordScan, Store, StoreOperation};
use distribute_entities::{Job, Key, MemoryStore, Queue, Queues};
use futures_util::TryStreamExt;
use kit::{ip, millis, secs, within};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;

const NUMBERS: Queue<u64> = Queue::new("numbers");
const FILES: Queue<Bytes> = Queue::new("files");

/// A node with its own handle of the store.
struct Member {
    node: Node,
    number: u8,
    queues: Queues,
    store: MemoryStore,
}

impl Member {
    async fn start(cluster: &Cluster, number: u8) -> Self {
        let node = cluster.node(number).await;
        Self { queues: Queues::new(&node), node, number, store: cluster.store.connect() }
    }

    async fn host(cluster: &Cluster, number: u8) -> Self {
        let host = Self::start(cluster, number).await;
        host.queues.host(host.store.clone()).balance_delay(Duration::ZERO).max_moves(1024).await.unwrap();
        host
    }

    fn crash(self, cluster: &Cluster) {
        cluster.network.kill(ip(self.number));
        self.store.set_faults(|_| Some(Fault::Hang));
    }
}

/// Returns a cluster with one host, and the handle of its seed.
async fn start() -> (Cluster, Member, Queues) {
    let cluster = Cluster::new().await;
    let host = Member::host(&cluster, 1).await;
    let queues = Queues::new(&cluster.seed);
    (cluster, host, queues)
}

/// Sends each number under its own key.
async fn send_numbers(queues: &Queues, count: u64) {
    send_all((0..count).map(|number| queues.send(NUMBERS, number, &number))).await;
}

async fn send_all(sends: impl Iterator<Item = Sending>) {
    let sends = futures_util::stream::iter(sends.map(Ok));
    sends.try_for_each_concurrent(1000, Sending::into_future).await.unwrap();
}

async fn node_with_limit(cluster: &Cluster, number: u8, max_message_size: usize) -> Node {
    let mut config = Config::default();
    config.max_message_size = max_message_size;
    let builder = Node::member(format!("small@{}", ip(number)), cluster.cookie.clone()).config(config);
    let node = builder.network(&cluster.network.host(ip(number))).join(cluster.seed.name()).start().await.unwrap();
    node.ready().await.unwrap();
    node
}

/// Returns other keys of the same section.
fn neighbours(key: &str) -> impl Iterator<Item = String> {
    let section = |key: &str| Key::from(key).shard() % 16;
    (0..).map(|number| format!("{number}")).filter(move |other| section(other) == section(key))
}

/// A worker that acknowledges each job, and passes it on.
pub(crate) struct Inbox<T> {
    jobs: mpsc::UnboundedReceiver<Job<T>>,
    _worker: JoinSet<()>,
}

impl<T: Message> Inbox<T> {
    pub(crate) fn of(consumer: &Consumer<T>) -> Self {
        let (sender, jobs) = mpsc::unbounded_channel();
        let run = consumer.run(async move |job| sender.send(job).map_err(|_| "closed"));
        Self { jobs, _worker: JoinSet::from_iter([async { run.await.unwrap() }]) }
    }

    pub(crate) async fn next(&mut self) -> Job<T> {
        within(secs(120), self.jobs.recv()).await.unwrap()
    }

    /// Returns the values until none arrives for 15 s.
    async fn rest(&mut self) -> Vec<T> {
        let mut values = Vec::new();
        while let Ok(Some(job)) = timeout(secs(15), self.jobs.recv()).await {
            values.push(job.value);
        }
        values
    }
}

const DONE: Result<(), Infallible> = Ok(());

/// Waits until a consumer has no backlog.
pub(crate) async fn drained<T: Message>(consumer: &Consumer<T>) {
    let mut stats = consumer.create().await.map(|()| None);
    let waiting = async {
        loop {
            stats = consumer.stats().await;
            if matches!(&stats, Ok(Some(stats)) if stats.backlog == 0) {
                return;
            }
            sleep(millis(500)).await;
        }
    };
    assert!(timeout(secs(240), waiting).await.is_ok(), "oracle: the backlog stays: {stats:?}");
}

async fn dead_letters<T: Message>(consumer: &Consumer<T>) -> Vec<DeadLetter<T>> {
    consumer.dead_letters().try_collect().await.unwrap()
}

/// Returns the first records of a kind whose names contain a word.
pub(crate) async fn records(store: &impl Store, kind: &str, word: &str) -> Vec<Record> {
    let scan = serde_json::json!({ "shards": Vec::from_iter(0..1024), "start": "", "end": "~", "limit": 60_000, "size": u32::MAX });
    let scan: RecordScan = serde_json::from_value(scan).unwrap();
    let mut records = store.scan_records(kind, &scan).await.unwrap();
    records.retain(|record| record.name.contains(word));
    records
}

async fn stored_chunks(cluster: &Cluster) -> usize {
    records(&cluster.reader().await, KIND, " messages ").await.len()
}

/// Gives the next saves with records these faults. The last one stays.
fn fail_saves<const N: usize>(store: &MemoryStore, faults: [Option<Fault>; N]) {
    let mut faults = faults.clone().into_iter().chain(std::iter::repeat(faults[N - 1].clone()));
    store.set_faults(move |operation| match operation {
        StoreOperation::SaveRecords(writes) if writes.iter().any(|write| !write.records.is_empty()) => faults.next()?,
        _ => None,
    });
}

/// A list that handlers add to.
#[derive(Clone)]
struct Events<T>(Arc<Mutex<Vec<T>>>);

impl<T: Clone> Events<T> {
    fn new() -> Self {
        Self(Arc::default())
    }

    fn add(&self, event: T) {
        self.0.lock().unwrap().push(event);
    }

    fn all(&self) -> Vec<T> {
        self.0.lock().unwrap().clone()
    }
}
