//! Clusters with more nodes or names than the limits of a node allow.

use std::assert_matches;

use distribute::discovery::JoinResult;
use distribute::error::{ConnectError, RegistryError};
use distribute::membership::{Health, HealthIssue};
use distribute::registry::NameFamily;
use distribute::{Config, Name, Node};
use kit::{World, secs, within};
use tokio::time::timeout;

const SERVICE: Name<u64> = Name::new("service");

async fn start(world: &World, host: u8, max_members: usize, seed: Option<&Node>) -> Node {
    let mut config = Config::default();
    config.membership.max_members = max_members;
    let builder = seed.into_iter().fold(world.builder("n", host), |builder, seed| builder.join(seed.name()));
    builder.config(config).start().await.unwrap()
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn nodes_without_room_are_not_ready_and_get_no_name() {
    let world = World::new(50);
    let first = start(&world, 1, 2, None).await;
    let second = start(&world, 2, 2, Some(&first)).await;
    second.ready().await.unwrap();
    let mut surplus = Vec::new();
    for host in 3..=6 {
        surplus.push(start(&world, host, 2, Some(if host % 2 == 0 { &first } else { &second })).await);
    }
    assert!(timeout(secs(600), surplus[0].ready()).await.is_err());

    let owner = first.mailbox();
    first.registry().register(SERVICE, &owner).await.unwrap();
    let taken = second.registry().register(SERVICE, &second.mailbox()).await;
    assert_matches!(taken, Err(RegistryError::Taken { .. }));
    for node in &surplus {
        let claim = node.registry().register(SERVICE, &node.mailbox()).await;
        assert_eq!(claim.err(), Some(RegistryError::NotReady));
        assert_eq!(node.health(), Health::Isolated(vec![HealthIssue::Alone, HealthIssue::MemberListFull]));
        assert_eq!(node.join_report().await.seeds[0].1, JoinResult::Failed(ConnectError::MemberListFull));
    }
    assert_eq!(first.health(), Health::Degraded(vec![HealthIssue::MemberListFull]));
}

#[tokio::test(start_paused = true)]
async fn node_without_room_joins_when_a_member_leaves() {
    let world = World::new(51);
    let first = start(&world, 1, 2, None).await;
    let second = start(&world, 2, 2, Some(&first)).await;
    second.ready().await.unwrap();
    let third = start(&world, 3, 2, Some(&first)).await;
    assert!(timeout(secs(60), third.ready()).await.is_err());
    second.shutdown().await;
    within(secs(15), third.ready()).await.unwrap();
    assert!(third.health().is_healthy(), "{:?}", third.health());
}

/// The names of the members for which the node has no room would be free in its view.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn node_whose_limit_is_below_the_size_of_the_cluster_is_not_ready() {
    let world = World::new(52);
    let first = start(&world, 1, 100, None).await;
    let mut others = Vec::new();
    for host in 2..=4 {
        others.push(start(&world, host, 100, Some(&first)).await);
    }
    first.membership().wait_for_alive(4).await.unwrap();
    let small = start(&world, 5, 3, Some(&first)).await;
    assert!(timeout(secs(120), small.ready()).await.is_err());
    for other in &others[1..] {
        other.shutdown().await;
    }
    within(secs(120), small.ready()).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn simultaneous_joiners_do_not_share_the_last_slot() {
    let world = World::new(53);
    let first = start(&world, 1, 2, None).await;
    let mut joiners = Vec::new();
    for host in 2..=6 {
        joiners.push(start(&world, host, 2, Some(&first)).await);
    }
    let _ = timeout(secs(60), first.membership().wait_for_alive(3)).await;
    assert_eq!(joiners.iter().filter(|node| node.is_ready()).count(), 1);
    assert_eq!(first.sessions().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn node_without_room_for_names_is_degraded_until_they_fit() {
    let world = World::new(54);
    let (first, mut config) = (world.node("n", 1).await, Config::default());
    let owner = first.mailbox::<u64>();
    for number in 0..100 {
        first.registry().register(NameFamily::new("number").name(number).unwrap(), &owner).await.unwrap();
    }
    (config.registry.max_names, config.registry.max_entries_per_peer, config.registry.max_entries) = (10, 110, 110);
    let small = world.builder("n", 2).config(config).join(first.name()).start().await.unwrap();
    small.ready().await.unwrap();
    // Health follows within `registry.sync_interval`.
    tokio::time::sleep(secs(2)).await;
    assert_eq!(small.health(), Health::Degraded(vec![HealthIssue::RegistryFull]));
    drop(owner);
    tokio::time::sleep(secs(5)).await;
    assert_eq!(small.health(), Health::Healthy);
}
