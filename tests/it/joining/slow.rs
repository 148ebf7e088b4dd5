//! Nodes that join over slow or lossy paths.

use std::time::Duration;

use distribute::registry::{NameFamily, NameFilter};
use distribute::sim::Conditions;
use distribute::{Mailbox, Node};
use kit::test_env::seeds;
use kit::{World, ip, millis, print_measurement, secs, within};
use tokio::time::Instant;

const NUMBERS: NameFamily<u64> = NameFamily::new("number");
const METADATA_SIZE: usize = 500;
const JOINER: u8 = 9;

fn narrow() -> Conditions {
    Conditions::default().latency(millis(10)).bandwidth(20 * 1024)
}

fn lossy() -> Conditions {
    Conditions::default().latency(millis(50)).loss(0.05)
}

struct Cluster {
    world: World,
    nodes: Vec<Node>,
    names: usize,
    _owners: Vec<Mailbox<u64>>,
}

impl Cluster {
    /// Starts one node for each item, which owns this number of names. The first node is the seed.
    async fn new(seed: u64, names: &[usize]) -> Self {
        let world = World::new(seed);
        let (mut nodes, mut owners, mut total) = (Vec::<Node>::new(), Vec::new(), 0);
        for (host, count) in (1..).zip(names) {
            let builder = nodes.first().into_iter().fold(world.builder("n", host), |node, seed| node.join(seed.name()));
            let node = builder.start().await.unwrap();
            node.ready().await.unwrap();
            let owner = node.mailbox();
            for number in total..total + count {
                let register = node.registry().register(NUMBERS.name(number).unwrap(), &owner);
                register.metadata(vec![7; METADATA_SIZE]).await.unwrap();
            }
            total += count;
            nodes.push(node);
            owners.push(owner);
        }
        for node in &nodes {
            let mut changes = node.registry().subscribe(NameFilter::all());
            while node.registry().count() < total {
                changes.next().await.unwrap();
            }
        }
        Self { world, nodes, names: total, _owners: owners }
    }

    async fn start_joiner(&self, path: &Conditions) -> Node {
        for host in 1..=self.nodes.len() as u8 {
            self.world.network.set_conditions_between(ip(host), ip(JOINER), path.clone());
            self.world.network.set_conditions_between(ip(JOINER), ip(host), path.clone());
        }
        self.world.builder("joiner", JOINER).join(self.nodes[0].name()).start().await.unwrap()
    }

    /// Returns the time until a new node is ready, and checks that it has received each name about once.
    async fn time_to_join(&self, path: &Conditions) -> Duration {
        let start = Instant::now();
        let joiner = self.start_joiner(path).await;
        within(secs(300), joiner.ready()).await.unwrap();
        assert_eq!(joiner.registry().count(), self.names);
        let received = joiner.stats().registry.entries_received as usize;
        assert!(received <= self.names * 5 / 4, "{received} entries for {} names", self.names);
        start.elapsed()
    }
}

/// Compares the time to join three nodes with the time to copy the same names from a single node.
async fn assert_joins_as_fast_as_one_copy(path: &Conditions, names: usize) {
    for seed in seeds(40..41) {
        let one_copy = Cluster::new(seed, &[names]).await.time_to_join(path).await;
        for owned in [[names / 3, names / 3, names - names / 3 * 2], [0, names, 0]] {
            let time = Cluster::new(seed, &owned).await.time_to_join(path).await;
            print_measurement(format!("join with {owned:?} names: {time:.1?}, one copy: {one_copy:.1?}"));
            assert!(time <= one_copy.mul_f64(1.5), "seed {seed}, {owned:?}: {time:?}, one copy {one_copy:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn node_on_narrow_path_joins_as_fast_as_one_copy() {
    assert_joins_as_fast_as_one_copy(&narrow(), 1000).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn node_on_lossy_path_joins_as_fast_as_one_copy() {
    assert_joins_as_fast_as_one_copy(&lossy(), 2000).await;
}

/// Several seconds pass between two frames, and two other nodes offer the same log.
#[tokio::test(start_paused = true)]
async fn log_of_unreachable_owner_is_copied_once_over_very_narrow_path() {
    // With the default seed, the joiner declares the owner dead for some seconds.
    for seed in seeds(76..77) {
        let cluster = Cluster::new(seed, &[0, 300, 0]).await;
        cluster.world.network.cut(ip(2), ip(JOINER));
        let time = cluster.time_to_join(&narrow().bandwidth(2 * 1024)).await;
        let payload = secs((300 * METADATA_SIZE / 2048) as u64);
        assert!(time <= payload.mul_f64(1.5), "seed {seed}: {time:?} for a payload of {payload:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn copy_continues_in_the_next_session() {
    let cluster = Cluster::new(42, &[1000]).await;
    let joiner = cluster.start_joiner(&narrow()).await;
    let mut changes = joiner.registry().subscribe(NameFilter::all());
    while joiner.registry().count() < 300 {
        within(secs(60), changes.next()).await.unwrap();
    }
    joiner.disconnect(cluster.nodes[0].name()).await;
    assert!(!joiner.is_ready());
    within(secs(120), joiner.ready()).await.unwrap();
    let received = joiner.stats().registry.entries_received;
    assert!(joiner.registry().count() == 1000 && received < 1100, "{received} entries");
}
