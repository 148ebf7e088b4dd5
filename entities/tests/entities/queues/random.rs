//! Senders, entities, a local outbox, hosts and workers under random faults, checked by the oracle.
//!
//! `SEEDS=n` sets the number of runs, and `SEED=n` repeats one.

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distribute::sim::Network;
use distribute::{Effect, Message, Node};
use distribute_entities::store::Fault;
use distribute_entities::{Entities, EntityContext, Job, LocalOutbox, MemoryStore, Queue, QueueError, Queues, entity};
use fastrand::Rng;
use kit::{ip, millis, secs};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::oracle::{Event, Faults, History, Sent, Worker};
use super::{Events, Member, dead_letters, drained, records, stored_chunks};
use crate::cluster::{Cluster, SEED};
use crate::random::inject;

const QUEUE: Queue<Sent> = Queue::new("random");
const CONSUMERS: [&str; 2] = ["one", "other"];
const ATTEMPTS: u32 = 3;

/// The senders that are entities which count their messages.
const COUNTERS: [u64; 2] = [10, 11];

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.counter")]
struct Counter(u64);

#[entity]
impl Counter {
    /// `is_invalid` adds a message whose key is too long.
    fn count(&mut self, context: &EntityContext, is_invalid: bool) -> u64 {
        for is_second in [false, true] {
            let message = Sent { sender: context.key().parse().unwrap(), number: self.0 };
            let width = if is_invalid && is_second { 256 } else { 1 };
            context.send(QUEUE, format!("{:width$}", message.key()), &message);
            self.0 += 1;
        }
        self.0
    }

    #[allow(clippy::needless_pass_by_ref_mut, reason = "methods that may change the state take another path")]
    fn pass_on(&mut self, context: &EntityContext, message: Sent) {
        context.send(QUEUE, message.key(), &message);
    }

    fn total(&self) -> u64 {
        self.0
    }
}

/// Senders on the seed.
#[derive(Clone)]
struct Senders {
    node: Node,
    sends: Events<(Sent, Effect)>,
    stored_at: Events<(Sent, Instant)>,
    is_over: Arc<AtomicBool>,
}

impl Senders {
    async fn pause(&self, random: &mut Rng) -> bool {
        sleep(millis(if random.bool() { 0 } else { random.u64(..1500) })).await;
        !self.is_over.load(Ordering::Relaxed)
    }

    fn record(&self, message: Sent, result: Result<(), QueueError>) {
        self.sends.add((message, result.map_or_else(|error| error.effect(), |()| Effect::Done)));
    }

    /// Sender 0 uses an entity whose state never changes.
    async fn send(self, sender: u64, mut random: Rng) {
        let mut message = Sent { sender, number: 0 };
        while self.pause(&mut random).await {
            let result = match sender {
                0 => Entities::<Counter>::new(&self.node).get(0).pass_on(message).await.map_err(Into::into),
                _ => Queues::new(&self.node).send(QUEUE, message.key(), &message).timeout(secs(sender * 3)).await,
            };
            if sender > 0 && result.is_ok() {
                self.stored_at.add((message, Instant::now()));
            }
            self.record(message, result);
            message.number += 1;
        }
    }

    async fn count(self, sender: u64, mut random: Rng) {
        while self.pause(&mut random).await {
            if let Ok(total) = Entities::<Counter>::new(&self.node).get(sender).count(random.u8(..10) == 0).await {
                self.record(Sent { sender, number: total - 1 }, Ok(()));
            }
        }
    }

    async fn send_through_outbox(self, faults: Faults, mut random: Rng) {
        let store = MemoryStore::new();
        let mut outbox = LocalOutbox::open(&self.node, store.connect()).await.unwrap();
        let mut message = Sent { sender: 20, number: 0 };
        while self.pause(&mut random).await {
            self.record(message, outbox.send(QUEUE, message.key(), &message).await);
            message.number += 1;
            if random.u8(..6) == 0 {
                sleep(millis(random.u64(..5))).await;
                let handle = store.connect();
                outbox = LocalOutbox::open(&self.node, handle.clone()).await.unwrap();
                inject(&handle, if faults == Faults::None { 0.0 } else { 0.05 }, random.u64(..));
            }
        }
        let last = LocalOutbox::open(&self.node, store).await.unwrap();
        timeout(secs(300), last.flush()).await.expect("oracle: the local outbox stays full").unwrap();
    }
}

struct Run {
    cluster: Cluster,
    random: Rng,
    faults: Faults,
    /// The first three are hosts of queues and entities, and the last three have workers.
    members: Vec<Member>,
    next_number: u8,
    events: [Events<Event>; 2],
}

impl Run {
    async fn start_member(&mut self, at: usize) {
        self.next_number += 1;
        let member = Member::start(&self.cluster, self.next_number).await;
        if at < 3 {
            let store = self.cluster.store_for(&member.node, &member.store).await;
            member.queues.host(store.clone()).balance_delay(secs(1)).max_moves(256).await.unwrap();
            let counters = Entities::<Counter>::new(&member.node).host(store);
            counters.balance_delay(secs(1)).max_moves(256).save_every(secs(3)).await.unwrap();
        }
        for (name, events) in CONSUMERS.into_iter().zip(self.events.clone()).filter(|_| at > 0) {
            let worker = Worker { node: member.number, concurrency: self.random.usize(1..6) };
            let consumer = member.queues.consumer(QUEUE, name).attempts(ATTEMPTS).concurrency(worker.concurrency);
            tokio::spawn(consumer.run(move |job| handle(job, worker, events)));
        }
        self.members.insert(at, member);
    }

    /// Returns the name of the fault.
    async fn disturb(&mut self) -> &'static str {
        let Self { cluster, random, members, faults, events, .. } = self;
        let names = ["restarts", "crashes", "store faults", "pauses", "partitions"];
        let name = names[random.usize(..[1, 3, 5][*faults as usize])];
        let at = random.usize(..members.len());
        let address = ip(members[at].number);
        let end = Instant::now() + millis(random.u64(500..12_000));
        for member in members.iter().filter(|_| *faults > Faults::None) {
            inject(&member.store, if random.bool() { 0.0 } else { 0.05 }, random.u64(..));
        }
        sleep(millis(random.u64(..2000))).await;
        for events in events.iter().filter(|_| name != "store faults") {
            events.add(Event::Disturbed(members[at].number));
        }
        match name {
            "restarts" => members.remove(at).node.shutdown().await,
            "crashes" => members.remove(at).crash(cluster),
            "store faults" => inject(&members[at].store, random.f64(), random.u64(..)),
            "pauses" => {
                members[at].store.set_faults(move |_| Some(Fault::Delay(end - Instant::now())));
                cluster.network.freeze(if random.u8(..5) == 0 { ip(SEED) } else { address });
            }
            _ => {
                let others = members.iter().map(|other| ip(other.number)).chain([ip(SEED)]);
                cluster.network.partition(
                    &[address],
                    &Vec::from_iter(others.filter(|other| *other != address && random.u8(..4) > 0)),
                );
            }
        }
        tokio::time::sleep_until(end).await;

        cluster.network.heal_all();
        cluster.network.thaw(ip(SEED));
        for member in members.iter() {
            cluster.network.thaw(ip(member.number));
            member.store.clear_faults();
        }
        #[cfg(feature = "replicated")]
        if let Some(voters) = &mut cluster.voters {
            voters.repair().await;
        }
        if members.len() < 4 {
            self.start_member(at).await;
        }
        name
    }

    /// An entity has sent exactly the numbers below its count.
    async fn add_counted(&self, sends: &mut BTreeMap<Sent, Effect>) {
        for sender in COUNTERS {
            let total = Entities::<Counter>::new(&self.cluster.seed)
                .get(sender)
                .total()
                .idempotent()
                .timeout(secs(60))
                .await
                .unwrap();
            assert!(
                sends.keys().all(|sent| sent.sender != sender || sent.number < total),
                "oracle: a confirmed count is lost"
            );
            sends.extend((0..total).map(|number| (Sent { sender, number }, Effect::Done)));
        }
        let store = self.cluster.reader().await;
        let emptied = async {
            while !records(&store, Counter::TAG, "").await.is_empty() {
                sleep(secs(1)).await;
            }
        };
        timeout(secs(300), emptied).await.expect("oracle: the outbox of the entities stays full");
    }
}

async fn handle(job: Job<Sent>, worker: Worker, events: Events<Event>) -> Result<(), &'static str> {
    let Job { value: message, id, position, attempt, .. } = job;
    events.add(Event::Started { message, id, position, worker, at: Instant::now() });
    let _end = DropGuard::new((), |()| events.add(Event::Ended { message, worker, at: Instant::now() }));
    let is_long = (message.sender * 7 + message.number) % 150 == 40;
    sleep(if is_long { secs(7) } else { millis(message.number % 4 * 100) }).await;
    if message.always_fails() || message.number % 13 == 5 && attempt == 1 {
        events.add(Event::Failed(message));
        return Err("planned");
    }
    events.add(Event::Succeeded(message));
    Ok(())
}

/// Counts of the events of all runs.
type Counts = BTreeMap<&'static str, usize>;

async fn run(seed: u64, prepare: impl AsyncFn(Cluster, u64) -> (Cluster, Faults), counts: &mut Counts) {
    let mut random = Rng::with_seed(seed);
    let network = Network::new(seed);
    network.relay_around_cuts();
    if random.bool() {
        network.report_closed_ports();
    }
    let (cluster, faults) = prepare(Cluster::on(network, MemoryStore::new(), SEED).await, seed).await;
    let queues = Queues::new(&cluster.seed);
    let senders =
        Senders { node: cluster.seed.clone(), sends: Events::new(), stored_at: Events::new(), is_over: Arc::default() };
    let events = [Events::new(), Events::new()];
    let mut run = Run { cluster, random: random.fork(), faults, members: Vec::new(), next_number: 0, events };
    for at in 0..4 {
        run.start_member(at).await;
    }
    for name in CONSUMERS {
        queues.consumer(QUEUE, name).create().await.unwrap();
    }
    queues.set_retention(QUEUE, if random.bool() { Duration::ZERO } else { secs(5) }).await.unwrap();
    queues.set_max_size(QUEUE, if random.bool() { 30_000 } else { 1 << 20 }).await.unwrap();

    let mut tasks = JoinSet::new();
    tasks.extend((0..5).map(|sender| senders.clone().send(sender, random.fork())));
    tasks.extend(COUNTERS.map(|sender| senders.clone().count(sender, random.fork())));
    tasks.spawn(senders.clone().send_through_outbox(faults, random.fork()));
    let mut count = |event, number| *counts.entry(event).or_default() += number;
    for _ in 0..4 {
        #[cfg(feature = "replicated")]
        if let Some(voters) = &mut run.cluster.voters {
            count(voters.disturb(&mut random).await, 1);
        }
        count(run.disturb().await, 1);
    }
    senders.is_over.store(true, Ordering::Relaxed);
    // Late operations of the store take effect before the checks. Dead letters may have filled a section.
    sleep(secs(25)).await;
    queues.set_max_size(QUEUE, 1 << 30).await.expect("oracle: all sections respond after the faults");
    tasks.join_all().await;
    let mut sends: BTreeMap<_, _> = senders.sends.all().into_iter().collect();
    run.add_counted(&mut sends).await;

    for (name, events) in CONSUMERS.into_iter().zip(&run.events) {
        let consumer = queues.consumer(QUEUE, name);
        drained(&consumer).await;
        let dead = dead_letters(&consumer).await.into_iter().map(|letter| letter.value.unwrap()).collect();
        let stored_at = senders.stored_at.all().into_iter().collect();
        let history =
            History { sends: &sends, stored_at, events: events.all(), dead, attempts: ATTEMPTS as usize, faults };
        count("repetitions", history.check());
        count("dead letters", history.dead.len());
    }
    sleep(secs(8)).await;
    assert_eq!(stored_chunks(&run.cluster).await, 0, "oracle: finished messages stay beyond the retention");
    for (name, effect) in [("confirmed", Effect::Done), ("refused", Effect::NotDone), ("unknown", Effect::Unknown)] {
        count(name, sends.values().filter(|sent| **sent == effect).count());
    }
}

/// Returns the number of runs, and their counts.
fn search(prepare: impl AsyncFn(Cluster, u64) -> (Cluster, Faults)) -> (usize, Counts) {
    let seeds = kit::test_env::seeds(0..3);
    let mut counts = Counts::new();
    for seed in seeds.clone() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let run = std::panic::AssertUnwindSafe(|| runtime.block_on(run(seed, &prepare, &mut counts)));
        assert!(std::panic::catch_unwind(run).is_ok(), "failed with SEED={seed}");
    }
    println!("seeds {seeds:?}: {counts:?}");
    assert!(counts["confirmed"] > 0);
    (seeds.count(), counts)
}

#[test]
#[ignore = "slow"]
fn queues_keep_their_guarantees_under_random_faults() {
    let faults = [Faults::None, Faults::Crashes, Faults::All, Faults::All, Faults::Crashes];
    let (runs, counts) = search(async |cluster, seed| (cluster, faults[seed as usize % 5]));
    if runs >= 30 {
        assert!(counts.len() == 10 && counts.values().all(|count| *count > 0), "an event never occurred: {counts:?}");
    }
}

#[cfg(feature = "replicated")]
#[test]
#[ignore = "slow"]
fn queues_on_a_replicated_store_keep_their_guarantees() {
    search(async |cluster, _| (cluster.with_voters().await, Faults::All));
}
