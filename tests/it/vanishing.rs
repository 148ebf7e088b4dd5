//! Clients that vanish without a shutdown, and without a report of their closed port.

use std::net::IpAddr;
use std::time::Duration;

use distribute::Node;
use distribute::node::NodeBuilder;
use distribute::sim::Conditions;
use kit::{World, ip, millis, print_measurement, secs, until};
use tokio::time::{Instant, sleep};

type Kind = fn(NodeBuilder) -> NodeBuilder;

/// Replaces a client at each interval.
async fn churn(world: &World, seed: &Node, kind: Kind, interval: Duration) {
    for [high, low] in (0..).map(u16::to_be_bytes) {
        let host = IpAddr::from([10, 1, high, low]);
        let builder = kind(world.builder_on(&world.network.host(host), "client"));
        let _client = builder.join(seed.name()).start().await.unwrap();
        sleep(interval).await;
        world.network.kill(host);
    }
}

/// Returns the time until the other servers and a lasting client have declared a frozen server dead.
async fn detection_time(seed: u64, servers: u8, kind: Kind, interval: Duration) -> Duration {
    let world = World::with_fallback(seed);
    let mut observers = world.cluster(servers).await;
    let frozen = observers.pop().unwrap();
    observers.push(kind(world.builder("lasting", 100)).join(frozen.name()).start().await.unwrap());
    let is_live = |observer: &Node, node: &Node| observer.membership().member(node.name()).unwrap().state.is_live();
    let detection = async {
        sleep(secs(40)).await;
        world.network.freeze(ip(servers));
        let start = Instant::now();
        until("the server is dead", || observers.iter().all(|observer| !is_live(observer, &frozen))).await;
        assert!(observers.iter().all(|node| is_live(&observers[0], node)));
        start.elapsed()
    };
    tokio::select! {
        biased;
        time = detection => time,
        () = churn(&world, &observers[0], kind, interval) => unreachable!(),
    }
}

async fn assert_timely_detection(kind: Kind) {
    for seed in kit::test_env::seeds(2..3) {
        for (servers, interval) in [(3, 500), (2, 500), (6, 500), (3, 3000), (3, 200)] {
            let time = detection_time(seed, servers, kind, millis(interval)).await;
            print_measurement(format!("{servers} servers, a client vanishes each {interval} ms: dead after {time:?}"));
            assert!(time <= secs(10), "seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn frozen_server_is_detected_while_clients_vanish() {
    assert_timely_detection(NodeBuilder::client).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn frozen_server_is_detected_while_outbound_only_nodes_vanish() {
    assert_timely_detection(NodeBuilder::outbound_only).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn frozen_server_is_detected_beside_clients_on_poor_links() {
    for seed in kit::test_env::seeds(1..4) {
        let world = World::with_fallback(seed);
        let servers = world.cluster(3).await;
        let path = Conditions::default().latency(millis(700)).loss(0.3);
        let mut clients = Vec::new();
        for host in 100..108 {
            clients.push(world.builder("client", host).outbound_only().join(servers[0].name()).start().await.unwrap());
            sleep(secs(3)).await;
            for server in 1..=3 {
                world.network.set_conditions_between(ip(host), ip(server), path.clone());
                world.network.set_conditions_between(ip(server), ip(host), path.clone());
            }
        }
        sleep(secs(60)).await;
        world.network.freeze(ip(3));
        let start = Instant::now();
        let is_dead = |node: &Node| !node.membership().member(servers[2].name()).unwrap().state.is_live();
        until("the server is dead", || servers[..2].iter().all(is_dead)).await;
        print_measurement(format!("beside clients on poor links: dead after {:?}", start.elapsed()));
        assert!(start.elapsed() <= secs(10), "seed {seed}");
    }
}
