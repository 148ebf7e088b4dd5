//! Entities, queues and the replicated store.

use std::time::{Duration, SystemTime};

use distribute::Message;
use distribute_entities::store::Store;
use distribute_entities::{Entities, EntityContext, Job, MemoryStore, Queue, Queues, ReplicatedStore, entity};
use serde::{Deserialize, Serialize};

use crate::run::{PATIENCE, Run, all, row};

const JOBS: Queue<u64> = Queue::new("jobs");

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "counter")]
pub(crate) struct Counter(u64);

#[entity]
impl Counter {
    pub(crate) fn add(&mut self) {
        self.0 += 1;
    }

    #[idempotent]
    fn sum(&self) -> u64 {
        self.0
    }
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "alarm")]
struct Alarm {
    at: Option<SystemTime>,
}

#[entity]
impl Alarm {
    fn set(&mut self, context: &EntityContext) {
        self.at = Some(context.now() + Duration::from_millis(1));
    }

    #[timer(at = self.at)]
    fn ring(&mut self, context: &EntityContext) {
        self.at = None;
        context.send(JOBS, context.key(), &0);
    }
}

/// Also creates the consumer `worker`.
async fn host_queues(run: &Run, store: impl Store) -> Queues {
    let queues = Queues::new(&run.nodes[0]);
    queues.host(store).await.unwrap();
    queues.consumer(JOBS, "worker").create().await.unwrap();
    queues
}

/// Makes each node a voter.
async fn open_replicated(run: &Run) -> Vec<ReplicatedStore> {
    let open = |node| {
        let path = run.directory.path().join(distribute::Node::name(node).local()).join("store.db");
        ReplicatedStore::open(node, path, run.nodes.iter().map(|voter| voter.name()))
    };
    all(usize::MAX, run.nodes.iter().map(open)).await
}

async fn fill_replicated(run: &mut Run, at_once: usize) -> Vec<ReplicatedStore> {
    let voters = open_replicated(run).await;
    let counters = Entities::<Counter>::new(&run.nodes[0]);
    counters.host(voters[0].clone()).await.unwrap();
    run.begin();
    all(at_once, (0..run.size).map(|key| counters.get(key).add().timeout(PATIENCE))).await;
    voters
}

/// Waits until a worker has handled this many jobs.
async fn work(queues: &Queues, count: u64) {
    let (done, mut jobs) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(queues.consumer(JOBS, "worker").concurrency(32).run(async move |job: Job<u64>| done.send(job.value)));
    for _ in 0..count {
        jobs.recv().await.unwrap();
    }
}

pub(crate) async fn entities() {
    row("call entities, 100 at a time", 1000, async |run| {
        let counters = Entities::<Counter>::new(&run.nodes[0]);
        counters.host(MemoryStore::new()).await.unwrap();
        run.begin();
        all(100, (0..run.size).map(|key| counters.get(key).add().timeout(PATIENCE))).await;
        run.end(());
    })
    .await;
    row("watch entities", 200, async |run| {
        Entities::<Counter>::new(&run.nodes[0]).host(MemoryStore::new()).await.unwrap();
        let counters = Entities::<Counter>::new(&run.nodes[1]);
        run.begin();
        let mut watches = run.each(|key| counters.get(key).sum().watch());
        all(100, watches.iter_mut().map(async |watch| watch.next().await.unwrap())).await;
        run.end(watches);
    })
    .await;
    row("run timers that send to a queue", 500, async |run| {
        let queues = host_queues(run, run.file().await).await;
        let alarms = Entities::<Alarm>::new(&run.nodes[0]);
        alarms.host(MemoryStore::new()).await.unwrap();
        run.begin();
        all(100, (0..run.size).map(|key| alarms.get(key).set().timeout(PATIENCE))).await;
        work(&queues, run.size).await;
        run.end(());
    })
    .await;
}

pub(crate) async fn queues() {
    row("fill and drain a backlog of keys", 3000, async |run| {
        let queues = host_queues(run, run.file().await).await;
        run.begin();
        all(100, (0..run.size).map(|key| queues.send(JOBS, key, &key))).await;
        work(&queues, run.size).await;
        run.end(());
    })
    .await;
    row("send with an id", 2000, async |run| {
        let queues = host_queues(run, run.file().await).await;
        run.begin();
        all(100, (0..run.size).map(|key| queues.send(JOBS, key, &key).id(key))).await;
        run.end(());
    })
    .await;
    row("cancel every 100th delayed message", 5000, async |run| {
        let queues = host_queues(run, run.file().await).await;
        all(500, (0..run.size).map(|key| queues.send(JOBS, key, &key).delay(PATIENCE))).await;
        let consumer = queues.consumer(JOBS, "worker");
        run.begin();
        let counts = all(1, (0..run.size).step_by(100).map(|key| consumer.cancel(key))).await;
        assert!(counts.iter().all(|count| *count == 1));
        run.end(());
    })
    .await;
}

pub(crate) async fn replicated() {
    for (name, size, at_once) in [("one at a time", 50, 1), ("2,000 at a time", 2000, 2000)] {
        row(&format!("save entities in the replicated store, {name}"), size, async |run| {
            let voters = fill_replicated(run, at_once).await;
            run.end(voters);
        })
        .await;
    }
    row("fill and drain a queue in the replicated store", 500, async |run| {
        let voters = open_replicated(run).await;
        let queues = host_queues(run, voters[0].clone()).await;
        run.begin();
        all(100, (0..run.size).map(|key| queues.send(JOBS, key, &key))).await;
        work(&queues, run.size).await;
        run.end(voters);
    })
    .await;
}
