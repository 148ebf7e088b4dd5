//! Broadcasts to groups: the time until all nodes have acknowledged a broadcast, the time until the last member has
//! read it, and the bytes on the wire.
//!
//! `cargo bench --bench groups [-- ROUNDS]`. The times are measured over loopback in one process with a current-thread
//! runtime. The members are spread evenly over the nodes other than the sender. The bytes are the UDP payload of one
//! broadcast on the in-memory network, including acknowledgements, responses and credit.

use std::time::{Duration, Instant};

use distribute::internals::set_member;
use distribute::{Bytes, Config, Cookie, Group, Mailbox, Node, sim};
use measure::figures::{median, percentile};

const GROUP: Group<Bytes> = Group::new("bench");
const BODY: usize = 100;
const WARM_UP: usize = 20;

fn main() {
    let rounds = std::env::args().skip(1).find_map(|argument| argument.parse().ok()).unwrap_or(300);
    println!("groups: broadcasts of {BODY} bytes, {rounds} rounds each; one process, current-thread runtime\n");
    println!(
        "{:>6} {:>8} {:>14} {:>14} {:>14} {:>12} {:>14}",
        "nodes", "members", "acked p50", "p99", "read p50", "bytes", "bytes/node"
    );
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for members in [10, 100, 1000] {
        for nodes in 1..=5 {
            let bytes = runtime.block_on(bytes_per_broadcast(nodes, members));
            runtime.block_on(print_times(nodes, members, rounds, bytes));
        }
    }
}

/// A sender, and the nodes that host the members.
struct World {
    sender: Node,
    nodes: Vec<Node>,
    members: Vec<Mailbox<Bytes>>,
}

impl World {
    async fn new(nodes: usize, members: usize, host: impl Fn(usize) -> (String, Option<sim::Host>)) -> Self {
        let cookie = Cookie::generate();
        let mut all = Vec::new();
        for n in 0..=nodes {
            let (name, host) = host(n);
            // Disables periodic traffic, so that only broadcasts are measured.
            let day = Duration::from_hours(24);
            let mut config = Config::default();
            (config.membership.probe_interval, config.membership.sync_interval, config.membership.dead_retention) =
                (day, day, 200 * day);
            let mut builder = Node::member(name, cookie.clone()).config(config);
            if let Some(host) = host {
                builder = builder.network(&host);
            }
            all.push(builder.start().await.unwrap());
        }
        let sender = all.remove(0);
        for node in &all {
            sender.connect(node.name()).await.unwrap();
        }
        let members: Vec<_> = (0..members).map(|n| all[n % nodes].mailbox()).collect();
        members.iter().for_each(|member| set_member(&sender, &GROUP, member));
        Self { sender, nodes: all, members }
    }

    /// Sends a broadcast. Returns the time until all responses have arrived, and the time until the last member has
    /// read it.
    async fn round(&mut self) -> (f64, f64) {
        let body = Bytes::from_static(&[7; BODY]);
        let started = Instant::now();
        let report = self.sender.groups().broadcast(GROUP, &body).await.unwrap();
        let acked = started.elapsed();
        assert!(report.is_complete() && report.len() == self.members.len());
        for member in &mut self.members {
            assert_eq!(member.recv().await.map(|body| body.len()), Some(BODY));
        }
        (acked.as_secs_f64() * 1e6, started.elapsed().as_secs_f64() * 1e6)
    }

    async fn shutdown(self) {
        self.sender.shutdown().await;
        for node in self.nodes {
            node.shutdown().await;
        }
    }
}

async fn print_times(nodes: usize, members: usize, rounds: usize, bytes: u64) {
    let mut world = World::new(nodes, members, |n| (format!("n{n}@127.0.0.1:0"), None)).await;
    for _ in 0..WARM_UP {
        world.round().await;
    }
    let (mut acked, mut read) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let (until_acked, until_read) = world.round().await;
        acked.push(until_acked);
        read.push(until_read);
    }
    let p99 = percentile(acked.clone(), 99);
    println!(
        "{nodes:>6} {members:>8} {:>11.0} us {p99:>11.0} us {:>11.0} us {bytes:>12} {:>14}",
        median(acked),
        median(read),
        bytes / nodes as u64,
    );
    world.shutdown().await;
}

/// Returns the average number of bytes per broadcast.
async fn bytes_per_broadcast(nodes: usize, members: usize) -> u64 {
    const ROUNDS: usize = 20;
    let network = sim::Network::new(1);
    let host = |n: usize| (format!("n{n}@10.0.0.{}:4370", n + 1), Some(network.host([10, 0, 0, n as u8 + 1])));
    let mut world = World::new(nodes, members, host).await;
    for _ in 0..WARM_UP {
        world.round().await;
    }
    let before = network.stats();
    for _ in 0..ROUNDS {
        world.round().await;
    }
    let bytes = network.stats().bytes_delivered - before.bytes_delivered;
    world.shutdown().await;
    bytes / ROUNDS as u64
}
