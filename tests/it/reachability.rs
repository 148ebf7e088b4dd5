//! Health and log of a node that other members cannot reach under its name.

use std::net::SocketAddr;

use distribute::Node;
use distribute::membership::HealthIssue;
use distribute::node::NodeBuilder;
use distribute::sim::Nat;
use kit::log::Log;
use kit::{World, ip, secs, until, within};
use tokio::time::sleep;
use tracing::Level;

const WARNING: &str = "node not reachable under its name";

fn reason(node: &Node) -> Option<&'static str> {
    node.health().issues().iter().find_map(|issue| match issue {
        HealthIssue::Unreachable { reason, .. } => Some(*reason),
        _ => None,
    })
}

/// Starts a node that listens on all addresses, and waits until it has joined the node on host 1.
async fn join(builder: NodeBuilder) -> Node {
    let node = builder.bind("0.0.0.0:4370".parse().unwrap()).join("10.0.0.1").start().await.unwrap();
    within(secs(10), node.ready()).await.unwrap();
    node
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn container_hostnames_are_reported_until_they_resolve() {
    let world = World::new(1);
    let (log, _guard) = Log::capture(Level::INFO);
    let seed = world.node("seed", 1).await;
    let a = join(world.builder_named("a@container-a", ip(2))).await;
    let b = join(world.builder_named("b@container-b", ip(3))).await;
    a.connect(b.name()).await.unwrap_err();
    sleep(secs(59)).await;
    assert_eq!([&a, &b].map(reason), [None; 2], "after two failures");
    sleep(secs(2)).await;
    assert_eq!([&a, &b].map(reason), [Some("the host does not resolve there"); 2]);
    assert_eq!(reason(&seed), None);
    sleep(secs(100)).await;
    assert_eq!(log.with_message(WARNING).len(), 2, "once for each node");

    world.network.set_dns("container-a", &[ip(2)]);
    within(secs(21), until("a is reached", || reason(&a).is_none())).await;
    log.only("node reachable under its name again");
    assert!(reason(&b).is_some());
}

#[tokio::test(start_paused = true)]
async fn wrong_address_is_reported_while_the_peer_is_a_member() {
    for (name, expected) in [("a@172.17.0.2", "no node responds"), ("a@seed-host", "another node responds")] {
        let world = World::new(1);
        world.network.set_dns("seed-host", &[ip(1)]);
        let seed = world.node("seed", 1).await;
        let node = join(world.builder_named(name, ip(2))).await;
        within(secs(70), until(name, || reason(&node).is_some())).await;
        let text = node.health().issues()[0].to_string();
        assert!(text.contains(expected) && text.contains(seed.name().as_str()), "{text}");
        seed.shutdown().await;
        within(secs(1), until("the issue ends", || reason(&node).is_none())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn misnamed_seed_is_reported_although_it_is_dialled() {
    let world = World::new(1);
    let seed = world.node_at("seed@container", ip(1)).await;
    let _node = join(world.builder("a", 2)).await;
    within(secs(61), until("the issue", || reason(&seed).is_some())).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn reached_name_is_checked_again_after_ten_minutes() {
    let world = World::new(1);
    world.network.set_dns("pod", &[ip(2)]);
    let _seed = world.node("seed", 1).await;
    let node = join(world.builder_named("a@pod", ip(2))).await;
    sleep(secs(21)).await;
    world.network.set_dns("pod", &[]);
    sleep(secs(630)).await;
    assert_eq!(reason(&node), None);
    within(secs(40), until("the issue", || reason(&node).is_some())).await;
}

/// The NAT sends from another port than the published one.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn node_behind_published_port_is_reported_only_with_its_private_address() {
    let private: SocketAddr = "172.17.0.2:4370".parse().unwrap();
    for (name, is_reported) in [("a@10.0.0.2:5000", false), ("a@172.17.0.2:4370", true)] {
        let world = World::new(1);
        let _seed = world.node("seed", 1).await;
        let container = world.network.nat(ip(2), Nat::hard().forward(5000, private)).host(private.ip());
        let node = join(world.builder_named(name, ip(9)).network(&container)).await;
        sleep(secs(120)).await;
        assert_eq!(reason(&node).is_some(), is_reported, "{name}");
        assert_eq!(node.stats().events.sessions_lost, 0);
        assert_eq!(node.stats().events.connections_rejected, 0);
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn outbound_only_and_advertising_nodes_are_not_reported() {
    let world = World::new(1);
    let (log, _guard) = Log::capture(Level::WARN);
    let _seed = world.node("seed", 1).await;
    let _laptop = join(world.builder_named("a@laptop", ip(2)).outbound_only()).await;
    let _container = join(world.builder_named("b@container", ip(3)).advertise((ip(3), 4370).into())).await;
    sleep(secs(120)).await;
    assert!(log.with_message(WARNING).is_empty(), "{log:?}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn partition_and_restart_with_late_dns_are_not_reported() {
    let world = World::new(1);
    let (log, _guard) = Log::capture(Level::WARN);
    world.network.set_dns("pod", &[ip(2)]);
    let _seed = world.node("seed", 1).await;
    let old = join(world.builder_named("a@pod", ip(2))).await;
    sleep(secs(19)).await;
    world.network.cut_one_way(ip(1), ip(2));
    sleep(secs(120)).await;
    world.network.heal_all();
    within(secs(60), old.membership().wait_for_alive(2)).await;
    old.shutdown().await;

    let new = join(world.builder_named("a@pod", ip(3))).await;
    sleep(secs(55)).await;
    world.network.set_dns("pod", &[ip(3)]);
    sleep(secs(120)).await;
    assert!(new.health().is_healthy());
    assert!(log.with_message(WARNING).is_empty(), "{log:?}");
}
