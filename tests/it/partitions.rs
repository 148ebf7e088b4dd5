//! Nodes that are repeatedly partitioned.

use std::net::IpAddr;
use std::time::Duration;

use distribute::membership::HealthIssue;
use distribute::{Config, Node};
use kit::{World, ip, secs, start_nodes};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Time limit after a partition until all nodes see each other again, with the default configuration.
const HEAL_TIMEOUT: Duration = secs(15);

/// Starts nodes on hosts 1 to `size`, joined through the first. Returns when all see each other.
async fn cluster(world: &World, size: u8, config: &Config) -> Vec<Node> {
    let nodes = start_nodes((1..=size).map(|host| world.builder("n", host).config(config.clone()))).await;
    wait_for_all_alive(&nodes, secs(60)).await;
    nodes
}

/// Heals the network and returns the time until each node saw all others. Also checks that this still holds later, at
/// [`HEAL_TIMEOUT`] and 30 s after it.
async fn heal(world: &World, nodes: &[Node]) -> Duration {
    let healed = Instant::now();
    world.network.heal_all();
    wait_for_all_alive(nodes, HEAL_TIMEOUT).await;
    let elapsed = healed.elapsed();
    // A suspicion from before the heal may still end in a death.
    for later in [HEAL_TIMEOUT, HEAL_TIMEOUT + secs(30)] {
        sleep_until(healed + later).await;
        wait_for_all_alive(nodes, Duration::ZERO).await;
    }
    elapsed
}

/// Waits until each node sees all others.
async fn wait_for_all_alive(nodes: &[Node], limit: Duration) {
    let started = Instant::now();
    for node in nodes {
        let remaining = limit.saturating_sub(started.elapsed());
        let seen = timeout(remaining, node.membership().wait_for_alive(nodes.len())).await;
        assert!(seen.is_ok(), "after {limit:?} {} sees only {:?}", node.name(), node.membership().alive());
    }
}

fn ips(hosts: &[u8]) -> Vec<IpAddr> {
    hosts.iter().copied().map(ip).collect()
}

/// In each partition both halves declare each other dead. After each heal all members return.
#[tokio::test(start_paused = true)]
async fn halves_see_each_other_after_each_of_five_partitions() {
    let world = World::new(401);
    let nodes = cluster(&world, 4, &Config::default()).await;
    for round in 1..=5 {
        world.network.partition(&ips(&[1, 2]), &ips(&[3, 4]));
        sleep(secs(30)).await;
        assert!(nodes.iter().all(|node| node.membership().alive().len() == 2), "each half is alone");
        let elapsed = heal(&world, &nodes).await;
        println!("partition {round}: healed after {elapsed:?}");
        for node in &nodes {
            let health = node.health();
            assert!(!health.issues().iter().any(|issue| matches!(issue, HealthIssue::Died(_))), "{health:?}");
        }
    }
}

/// The partitions last longer than the liveness timeout, than QUIC's idle timeout, and than dead members are
/// remembered.
#[tokio::test(start_paused = true)]
async fn members_return_after_short_and_long_partitions() {
    let world = World::new(402);
    let mut config = Config::default();
    config.membership.dead_retention = secs(165);
    let nodes = cluster(&world, 4, &config).await;
    for (length, side, others) in [(11, &[1][..], &[2, 3, 4][..]), (95, &[1, 4], &[2, 3]), (200, &[3, 4], &[1, 2])] {
        world.network.partition(&ips(side), &ips(others));
        sleep(secs(length)).await;
        let elapsed = heal(&world, &nodes).await;
        println!("a partition of {length} s with {side:?} on one side: healed after {elapsed:?}");
    }
}
