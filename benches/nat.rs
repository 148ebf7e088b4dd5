//! Connections through NATs, compared with direct connections.
//!
//! ```text
//! cargo bench --bench nat                 all parts
//! cargo bench --bench nat -- routes cpu   some of them
//! ```
//!
//! | part | subject |
//! |---|---|
//! | `routes` | first call, time until the connection is direct, and pauses after failures |
//! | `transfer` | throughput and pings on paths with 100 Mbit/s |
//! | `idle` | traffic and connections of 200 idle members |
//! | `cpu` | throughput on loopback, and CPU time of the relay |
//!
//! All parts but `cpu` use the in-memory network and virtual time, so they do not depend on the speed of the machine. A
//! round trip between the two nodes takes 40 ms, directly and through a relay.

use std::net::IpAddr;
use std::time::Duration;

use distribute::node::NodeBuilder;
use distribute::sim::{Conditions, Nat, Network};
use distribute::stats::Route;
use distribute::{Bytes, Config, Cookie, Method, Node};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep};

const ECHO: Method<u64, u64> = Method::new("echo");
const ROUND_TRIP: Duration = Duration::from_millis(40);
const MESSAGE_SIZE: usize = 32 << 10;
const SECOND: Duration = Duration::from_secs(1);

/// Host numbers of the two sites.
const HOME: u8 = 101;
const OFFICE: u8 = 102;

fn main() {
    let selected: Vec<_> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let parts: [(&str, fn()); 4] = [("routes", routes), ("transfer", transfer), ("idle", idle), ("cpu", cpu)];
    for (name, run) in parts {
        if selected.is_empty() || selected.iter().any(|selected| selected == name) {
            run();
            println!();
        }
    }
}

fn simulate<T>(future: impl Future<Output = T>) -> T {
    Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(future)
}

fn public_ip(host: u8) -> IpAddr {
    [203, 0, 113, host].into()
}

/// Returns the default configuration without the rate limits of relays, which are below 100 Mbit/s.
fn config() -> Config {
    let mut config = Config::default();
    (config.relay.max_rate_per_member, config.relay.max_rate) = (u64::MAX, u64::MAX);
    config
}

/// Members on an in-memory network.
struct Cluster {
    network: Network,
    cookie: Cookie,
    nodes: Vec<Node>,
}

impl Cluster {
    fn new(path: &Conditions) -> Self {
        let network = Network::new(1);
        network.set_conditions(path.clone().latency(ROUND_TRIP / 4));
        for (from, to) in [(HOME, OFFICE), (OFFICE, HOME)] {
            network.set_conditions_between(public_ip(from), public_ip(to), path.clone().latency(ROUND_TRIP / 2));
        }
        Self { network, cookie: Cookie::generate(), nodes: Vec::new() }
    }

    /// Adds a member with this public address. Later members have greater names.
    async fn add(&mut self, host: u8, nat: Option<Nat>) -> Node {
        let (number, is_behind_nat) = (self.nodes.len() as u8 + 1, nat.is_some());
        let host = match nat {
            Some(nat) => self.network.nat(public_ip(host), nat).host([192, 168, 1, number]),
            None => self.network.host(public_ip(host)),
        };
        let builder = Node::member(format!("n{number:03}@{}", host.ip()), self.cookie.clone());
        let node = start(builder.config(config()).network(&host), self.nodes.first(), is_behind_nat).await;
        self.nodes.push(node.clone());
        node
    }

    /// Starts three relays, and two members without a session. The first one is at [`HOME`].
    async fn pair(path: &Conditions, [first, second]: [Option<Nat>; 2], site: u8) -> (Self, Node, Node) {
        let mut cluster = Self::new(path);
        for host in 1..=3 {
            cluster.add(host, None).await;
        }
        let (a, b) = (cluster.add(HOME, first).await, cluster.add(site, second).await);
        sleep(10 * SECOND).await;
        a.disconnect(b.name()).await;
        (cluster, a, b)
    }
}

async fn start(builder: NodeBuilder, seed: Option<&Node>, is_outbound_only: bool) -> Node {
    let builder = seed.into_iter().fold(builder, |builder, seed| builder.join(seed.name()));
    let node = if is_outbound_only { builder.outbound_only() } else { builder }.start().await.unwrap();
    node.handle(ECHO, std::future::ready).unwrap();
    node
}

fn route(from: &Node, to: &Node) -> Option<Route> {
    from.stats().peers.into_iter().find(|peer| peer.id == to.id())?.route
}

/// Returns the time until a call has succeeded.
async fn call(from: &Node, to: &Node) -> Duration {
    let start = Instant::now();
    while let Err(error) = from.call(to.name(), ECHO, 7).await {
        assert!(start.elapsed() < 60 * SECOND, "{error}");
        sleep(ROUND_TRIP).await;
    }
    start.elapsed()
}

/// Makes calls for this time, and returns the duration of the slowest one.
async fn slowest_call(from: &Node, to: &Node, time: Duration) -> Duration {
    let (end, mut slowest) = (Instant::now() + time, Duration::ZERO);
    while Instant::now() < end {
        slowest = slowest.max(call(from, to).await);
    }
    slowest
}

fn routes() {
    let (easy, hard) = (|| Some(Nat::easy()), || Some(Nat::hard()));
    println!("| networks | first call | round trips | afterwards |\n|---|---:|---:|---|");
    for (title, nats, site) in [
        ("no NAT", [None, None], OFFICE),
        ("hard NAT, the caller can be dialled", [None, hard()], OFFICE),
        ("easy and easy NAT", [easy(), easy()], OFFICE),
        ("same NAT", [easy(), easy()], HOME),
        ("easy and hard NAT", [easy(), hard()], OFFICE),
        ("hard and hard NAT", [hard(), hard()], OFFICE),
    ] {
        simulate(async {
            let (_cluster, a, b) = Cluster::pair(&Conditions::default(), nats, site).await;
            let (first, start) = (call(&a, &b).await, Instant::now());
            while route(&a, &b) != Some(Route::Direct) && start.elapsed() < 10 * SECOND {
                sleep(Duration::from_millis(1)).await;
            }
            let afterwards = match route(&a, &b).unwrap() {
                Route::Relayed { reason, .. } => format!("relayed: `{reason:?}`"),
                _ => format!("direct after {} ms", start.elapsed().as_millis()),
            };
            println!(
                "| {title} | {} ms | {:.1} | {afterwards} |",
                first.as_millis(),
                first.div_duration_f64(ROUND_TRIP)
            );
        });
    }
    println!("\n| failure | pause of calls, 10 runs | sessions that ended |\n|---|---:|---:|");
    // After hole punching, the dialling side is the node with the greater name.
    for (title, nat, moved) in [
        ("the relay dies", hard(), None),
        ("new NAT address, relayed connection", hard(), Some(OFFICE)),
        ("new NAT address of the side that dialled", easy(), Some(OFFICE)),
        ("new NAT address of the side that accepted", easy(), Some(HOME)),
    ] {
        let mut runs: Vec<_> = (0..10).map(|run| simulate(pause(nat.clone(), moved, run))).collect();
        runs.sort();
        let [least, most] = [runs[0], runs[9]].map(|(pause, _)| pause.as_secs_f64());
        println!("| {title} | {least:.1} to {most:.1} s | {} |", runs.iter().filter(|(_, ended)| *ended).count());
    }
}

/// Changes the ports of the NAT `moved`, or else stops the relay. Returns the pause, and whether the session has ended.
async fn pause(nat: Option<Nat>, moved: Option<u8>, run: u32) -> (Duration, bool) {
    let (cluster, a, b) = Cluster::pair(&Conditions::default(), [nat.clone(), nat], OFFICE).await;
    // Each run fails at another time between two pings.
    slowest_call(&a, &b, 5 * SECOND + run * SECOND / 6).await;
    let mut inbox = b.mailbox::<u64>();
    let address = inbox.address().bind(&a);
    address.send(1).await.unwrap();
    inbox.recv().await.unwrap();
    match (moved, route(&a, &b)) {
        (Some(nat), _) => cluster.network.rebind(public_ip(nat)),
        (None, Some(Route::Relayed { relay: Some(relay), .. })) => {
            cluster.network.freeze(relay.host().parse().unwrap())
        }
        (None, route) => panic!("no relay in {route:?}"),
    }
    // The first send after the end of a session fails.
    (slowest_call(&a, &b, 20 * SECOND).await, address.send(2).await.is_err())
}

/// Sends large messages, and returns their bytes per second in `time` after `warm_up`.
async fn throughput(from: &Node, to: &Node, warm_up: Duration, time: Duration) -> f64 {
    let mut inbox = to.mailbox::<Bytes>();
    let (address, message) = (inbox.address().bind(from), Bytes::from(vec![7; MESSAGE_SIZE]));
    let sending = tokio::spawn(async move { while address.send(message.clone()).await.is_ok() {} });
    let mut rate = 0.0;
    for time in [warm_up, time] {
        let (start, mut bytes) = (Instant::now(), 0);
        while start.elapsed() < time {
            bytes += inbox.recv().await.unwrap().len();
        }
        rate = bytes as f64 / start.elapsed().as_secs_f64();
    }
    sending.abort();
    rate
}

fn transfer() {
    println!("| 100 Mbit/s, 40 ms | direct | relayed | ratio |\n|---|---:|---:|---:|");
    // UDP payloads with IPv4 and with IPv6.
    for (mtu, payload) in [(1500, 1472), (1280, 1232)] {
        let path = Conditions::default().bandwidth(12_500_000).mtu(payload);
        let [direct, relayed] = [None, Some(Nat::hard())].map(|nat| {
            simulate(async {
                let (_cluster, a, b) = Cluster::pair(&path, [nat.clone(), nat], OFFICE).await;
                let mut pings = Vec::new();
                let pinging = async {
                    sleep(2 * SECOND).await;
                    loop {
                        pings.push(a.ping(b.name()).await.unwrap());
                    }
                };
                let rate = tokio::select! {
                    rate = throughput(&a, &b, 2 * SECOND, 30 * SECOND) => rate,
                    never = pinging => never,
                };
                pings.sort();
                [rate * 8e-6, pings[pings.len() * 99 / 100].as_secs_f64() * 1e3]
            })
        });
        compare(&format!("MTU {mtu}: Mbit/s"), direct[0], relayed[0]);
        compare(&format!("MTU {mtu}: p99 of pings meanwhile, ms"), direct[1], relayed[1]);
    }
}

fn compare(title: &str, baseline: f64, value: f64) {
    println!("| {title} | {baseline:.1} | {value:.1} | {:.2} |", value / baseline);
}

fn idle() {
    let [public, mixed] = [0, 50].map(|behind_nats| {
        simulate(async {
            let mut cluster = Cluster::new(&Conditions::default());
            for host in 1..=200 {
                cluster.add(host, (host > 200 - behind_nats).then(Nat::easy)).await;
                sleep(SECOND / 10).await;
            }
            // Connections from the start of the cluster close meanwhile.
            sleep(100 * SECOND).await;
            let before = cluster.network.stats();
            sleep(60 * SECOND).await;
            let after = cluster.network.stats();
            assert!(cluster.nodes.iter().all(|node| node.membership().members().len() == 200));
            let stats: Vec<_> = cluster.nodes.iter().map(Node::stats).collect();
            assert_eq!(stats.iter().map(|stats| stats.membership.deaths).sum::<u64>(), 0);
            let connections = stats
                .iter()
                .map(|stats| stats.peers.iter().filter(|peer| peer.connection.is_some()).count() + stats.relay.members);
            [
                (after.sent - before.sent) as f64 / 200.0 / 60.0,
                (after.bytes_delivered - before.bytes_delivered) as f64 / 200.0 / 60e3,
                connections.clone().sum::<usize>() as f64 / 200.0,
                connections.max().unwrap() as f64,
            ]
        })
    });
    println!("| 200 idle members, per member | no NATs | 50 behind NATs | ratio |\n|---|---:|---:|---:|");
    for (at, title) in ["packets/s", "kB/s", "connections, mean", "connections, maximum"].iter().enumerate() {
        compare(title, public[at], mixed[at]);
    }
}

/// The two nodes share a runtime with a thread for each core. The relay has one more thread.
fn cpu() {
    println!("| loopback | direct, Gbit/s | relayed, Gbit/s | CPU time of the relay per GB |\n|---|---:|---:|---:|");
    for run in 1..=3 {
        let [(direct, _), (relayed, cpu)] = [false, true].map(|is_relayed| {
            let (cookie, mut config) = (Cookie::generate(), config());
            config.relay.hole_punching = false;
            let builder = |name| Node::member(format!("{name}@127.0.0.1:0"), cookie.clone()).config(config.clone());
            let relay_thread = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
            let relay = relay_thread.block_on(start(builder("relay"), None, false));
            Runtime::new().unwrap().block_on(async {
                let a = start(builder("a"), Some(&relay), is_relayed).await;
                let b = start(builder("b"), Some(&relay), is_relayed).await;
                a.membership().wait_for_alive(3).await.unwrap();
                call(&a, &b).await;
                assert_eq!(route(&a, &b) != Some(Route::Direct), is_relayed);
                let receiver = b.clone();
                let rate = tokio::spawn(async move { throughput(&a, &b, SECOND, 3 * SECOND).await }).await.unwrap();
                let cpu = relay_thread.spawn(async { clock_gettime(ClockId::ThreadCPUTime) }).await.unwrap();
                let gigabytes = receiver.stats().traffic.received.messages as f64 * MESSAGE_SIZE as f64 / 1e9;
                (rate * 8e-9, (cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9) / gigabytes)
            })
        });
        println!("| run {run} | {direct:.2} | {relayed:.2} | {cpu:.1} s |");
    }
}
