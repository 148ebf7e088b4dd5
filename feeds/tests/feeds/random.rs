//! A seeded search with whole nodes: faults, NATs, a tunnel and slow readers, beside calls and transfers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use distribute::sim::{Conditions, Host, Nat};
use distribute::{Bytes, MailboxId, Method, Node};
use distribute_feeds::{FeedEvent, Publisher};
use fastrand::Rng;
use kit::{World, ip, millis, secs};
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, sleep};

use crate::oracle::{PATTERNS, Truth, View, random_key};
use crate::{Change, Feed};

/// Its number in the list of the oracle, and padding.
type Value = (u64, Bytes);

const FEED: Feed<Value> = Feed::new("random");
const ECHO: Method<Bytes, Bytes> = Method::new("echo");

/// The first host is the seed, and never stops. The last three have an easy NAT, a hard one and a tunnel.
const HOSTS: u8 = 6;

/// A subscription may start too early by the delay of one message, which a short cut prolongs.
const MAX_AGE_AT_START: Duration = Duration::from_secs(12);

#[derive(Default)]
struct Record {
    truths: BTreeMap<MailboxId, Truth>,
    /// The time of each publication.
    times: BTreeMap<MailboxId, Vec<Instant>>,
    readers: Vec<Reader>,
    events: usize,
}

struct Reader {
    pattern: &'static str,
    views: BTreeMap<MailboxId, View>,
    has_started: bool,
    /// Its task has a clone.
    is_running: Arc<()>,
}

impl Reader {
    fn view(&mut self, publisher: &MailboxId) -> &mut View {
        self.views.entry(publisher.clone()).or_insert_with(|| View::new(self.pattern, 0))
    }
}

impl Record {
    /// Returns a reader and a publisher that have not settled.
    fn unsettled(&mut self) -> Option<(usize, MailboxId)> {
        let running =
            self.readers.iter_mut().enumerate().filter(|(_, reader)| Arc::strong_count(&reader.is_running) > 1);
        for (at, reader) in running {
            if let Some((id, _)) =
                self.truths.iter().find(|(id, truth)| !reader.has_started || !reader.view(id).is_settled(truth))
            {
                return Some((at, id.clone()));
            }
        }
        None
    }
}

struct Member {
    host: Host,
    node: Node,
    publisher: Option<Publisher<Value>>,
    readers: JoinSet<()>,
    _load: JoinSet<()>,
}

impl Member {
    async fn start(world: &World, number: u8, host: Host) -> Self {
        let builder = world.builder_on(&host, &format!("n{number}"));
        let seed = format!("n1@{}", ip(1));
        let builder = match number {
            1 => builder.listen_for_tunnels(([0, 0, 0, 0], 80).into()),
            2 | 3 => builder.join(&seed[..]),
            4 | 5 => builder.join(&seed[..]).client().outbound_only(),
            _ => builder.join(&seed[..]).client().outbound_only().tunnel(format!("ws://{}", ip(1))),
        };
        let node = builder.start().await.unwrap();
        node.handle_inline(ECHO, |bytes| bytes).unwrap();
        let mut _load = JoinSet::new();
        _load.spawn(call_others(node.clone()));
        Self { host, node, publisher: None, readers: JoinSet::new(), _load }
    }

    fn take_publisher(&mut self, record: &Mutex<Record>) -> Option<Publisher<Value>> {
        self.publisher.take().inspect(|it| record.lock().unwrap().truths.get_mut(&it.id()).unwrap().has_ended = true)
    }

    fn publish(&mut self, rng: &mut Rng, record: &Mutex<Record>) {
        let Record { truths, times, .. } = &mut *record.lock().unwrap();
        let publisher = self.publisher.get_or_insert_with(|| {
            let truth = Truth { keeps_latest: rng.usize(..4) > 0, keeps_all: rng.bool(), ..Truth::default() };
            let feed = if truth.keeps_latest { FEED.keep_latest() } else { FEED };
            let publisher =
                feed.history_size(if truth.keeps_all { usize::MAX } else { 1000 }).publisher(&self.node).unwrap();
            truths.insert(publisher.id(), truth);
            publisher
        });
        let list = &mut truths.get_mut(&publisher.id()).unwrap().list;
        // A rare burst fills the buffer of a slow reader.
        let size = if rng.usize(..60) == 0 { 500_000 } else { 10 };
        for _ in 0..rng.usize(1..20) {
            let (key, is_value) = (random_key(rng), rng.usize(..3) > 0);
            times.entry(publisher.id()).or_default().push(Instant::now());
            list.push((key.clone(), is_value));
            match is_value {
                true => publisher.publish(key, &(list.len() as u64, vec![0; size].into())).unwrap(),
                false => publisher.remove(key).unwrap(),
            }
        }
    }

    fn check_readers(&mut self) {
        if let Some(Err(error)) = self.readers.try_join_next() {
            assert!(error.is_cancelled(), "{error}");
        }
    }
}

async fn call_others(node: Node) {
    for round in 0..usize::MAX {
        sleep(secs(1)).await;
        let alive = node.membership().alive();
        let request = Bytes::from(vec![7; if round % 20 == 0 { 200_000 } else { 10 }]);
        if let Some(callee) = alive.get(round % usize::from(HOSTS)) {
            let _ = node.call(callee, ECHO, request).await;
        }
    }
}

async fn read(node: Node, mut rng: Rng, record: Arc<Mutex<Record>>) {
    let (pattern, is_replay, is_slow) = (rng.choice(PATTERNS).unwrap(), rng.bool(), rng.bool());
    let is_running = Arc::new(());
    let at = record.lock().unwrap().readers.len();
    record.lock().unwrap().readers.push(Reader {
        pattern,
        views: BTreeMap::new(),
        has_started: false,
        is_running: is_running.clone(),
    });
    if !is_replay {
        let Record { truths, readers, times, .. } = &mut *record.lock().unwrap();
        for id in truths.keys() {
            readers[at].view(id).began_after = times[id].partition_point(|time| time.elapsed() > MAX_AGE_AT_START);
        }
    }
    let subscribe = FEED.subscribe(&node, pattern);
    let mut events = if is_replay { subscribe.replay() } else { subscribe }.await.unwrap();
    {
        let Record { truths, readers, .. } = &mut *record.lock().unwrap();
        readers[at].has_started = true;
        for (id, truth) in truths.iter().filter(|(_, truth)| truth.has_ended || !(is_replay && truth.keeps_all)) {
            readers[at].view(id).owed_after = truth.list.len();
        }
    }
    loop {
        if is_slow && rng.usize(..100) == 0 {
            sleep(secs(15)).await;
        }
        let FeedEvent { publisher, change } = events.next().await.unwrap();
        let change = match change {
            Change::Value { key, value } => Change::Value { key, value: value.0 as usize },
            Change::Removed { key } => Change::Removed { key },
            Change::Gap(gap) => Change::Gap(gap),
            Change::Interrupted => Change::Interrupted,
            Change::Current => Change::Current,
            Change::Cleared => Change::Cleared,
        };
        let Record { truths, readers, events, .. } = &mut *record.lock().unwrap();
        readers[at].view(&publisher).check(change, &truths[&publisher]);
        *events += 1;
    }
}

async fn run(seed: u64) {
    let (world, rng, record) = (World::with_fallback(seed), &mut Rng::with_seed(seed), Arc::<Mutex<Record>>::default());
    let network = &world.network;
    network.set_conditions(Conditions::default().latency(millis(rng.u64(1..30))).loss([0.0, 0.01][rng.usize(..2)]));
    network.block_udp(ip(HOSTS), true);
    let mut members = Vec::new();
    for number in 1..=HOSTS {
        let host = match number {
            4 => network.nat(ip(number), Nat::easy()).host([192, 168, 0, number]),
            5 => network.nat(ip(number), Nat::hard()).host([192, 168, 0, number]),
            _ => network.host(ip(number)),
        };
        members.push(Member::start(&world, number, host).await);
    }
    for _ in 0..200 {
        let (number, other) = (rng.u8(1..=HOSTS), ip(rng.u8(1..=HOSTS)));
        let member = &mut members[usize::from(number) - 1];
        match rng.usize(..100) {
            0..2 => network.cut(ip(number), other),
            2..4 => network.cut_one_way(ip(number), other),
            4..6 => network.partition(&[ip(number)], &Vec::from_iter((1..=HOSTS).filter(|it| *it != number).map(ip))),
            6..9 => network.heal_all(),
            action @ 9..13 if number > 1 => {
                let _ends_with_its_node = member.take_publisher(&record);
                member.readers.shutdown().await;
                if action < 11 {
                    member.host.network().kill(member.host.ip());
                }
                member.node.shutdown().await;
                *member = Member::start(&world, number, member.host.clone()).await;
            }
            13..16 => drop(member.take_publisher(&record)),
            16..18 => member.readers.shutdown().await,
            18..30 => _ = member.readers.spawn(read(member.node.clone(), rng.fork(), record.clone())),
            _ => member.publish(rng, &record),
        }
        sleep(millis([0, 1, 30, 1500][rng.usize(..4)])).await;
        members.iter_mut().for_each(Member::check_readers);
    }
    network.heal_all();
    for seconds in 0.. {
        sleep(secs(1)).await;
        members.iter_mut().for_each(Member::check_readers);
        let Some(unsettled) = record.lock().unwrap().unsettled() else { break };
        assert!(seconds < 400, "oracle: {unsettled:?} has not settled");
    }
    assert!(record.lock().unwrap().events > 100);
}

#[test]
#[ignore = "slow"]
fn subscriptions_keep_their_guarantees_during_random_faults() {
    for seed in kit::test_env::seeds(0..3) {
        println!("seed {seed}");
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(run(seed));
    }
}
