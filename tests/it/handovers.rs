//! A name that nodes release and claim in quick succession.

use distribute::Name;
use distribute::sim::Conditions;
use kit::{World, ip, millis, secs};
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
