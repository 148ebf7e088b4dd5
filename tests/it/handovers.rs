//! A name that nodes release and claim in quick succession.

use std::assert_matches;

use distribute::error::RegistryError;
use distribute::sim::Conditions;
use distribute::{Name, Node};
use kit::{World, ip, millis, secs};
use tokio::task::JoinSet;
use tokio::time::sleep;

const LOCK: Name<()> = Name::new("lock");

#[tokio::test(start_paused = true)]
async fn late_news_of_an_earlier_owner_is_no_conflict() {
    for (owners, observer, delay) in [(2, 3, 20), (2, 4, 20), (3, 4, 20), (3, 2, 20), (3, 4, 300)] {
        let world = World::new(1);
        let nodes = world.cluster(4).await;
        world.network.set_conditions_between(ip(1), ip(observer), Conditions::default().latency(millis(delay)));
        for (round, node) in (0..150).zip(nodes[..owners].iter().cycle()) {
            let mailbox = node.mailbox();
            node.registry().register(LOCK, &mailbox).await.unwrap();
            sleep(millis(round % 7)).await;
            node.registry().unregister(LOCK, &mailbox).await.unwrap();
        }
        sleep(secs(5)).await;
        let conflicts: Vec<_> = nodes.iter().map(|node| node.stats().registry.conflicts).collect();
        assert_eq!(conflicts, [0; 4], "{owners} owners, node {observer} is {delay} ms late");
        assert!(nodes.iter().all(|node| node.registry().lookup(LOCK).is_err()));
    }
}

/// A delayed claim is older than the bindings that have come and gone before its grant.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn competing_claims_on_uneven_paths_are_no_conflict() {
    for seed in kit::test_env::seeds(1..3) {
        let world = World::new(seed);
        let nodes = world.cluster(5).await;
        let mut claimants = JoinSet::new();
        for node in &nodes[2..] {
            claimants.spawn(compete(node.clone()));
        }
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..200 {
            let delay = Conditions::default().latency(millis([1, 1, 1, 20, 100][rng.usize(..5)]));
            world.network.set_conditions_between(ip(rng.u8(1..=5)), ip(rng.u8(1..=5)), delay);
            sleep(millis(50)).await;
        }
        assert!(claimants.try_join_next().is_none(), "seed {seed}");
        let conflicts: Vec<_> = nodes.iter().map(|node| node.stats().registry.conflicts).collect();
        assert_eq!(conflicts, [0; 5], "seed {seed}");
    }
}

async fn compete(node: Node) {
    loop {
        let mailbox = node.mailbox();
        match node.registry().register(LOCK, &mailbox).await {
            Ok(_) => sleep(millis(10)).await,
            Err(error) => assert_matches!(error, RegistryError::Taken { .. }),
        }
        drop(mailbox);
        sleep(millis(10)).await;
    }
}
