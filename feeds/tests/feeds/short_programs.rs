//! Programs that publish one value and shut down.

use distribute::sim::{Conditions, Nat};
use futures_util::future::join_all;
use kit::{World, ip, millis, secs, within};
use tokio::time::timeout;

use crate::TICKS;

/// Returns the number of ten programs whose values arrive. Five of them run at the same time.
async fn delivered(round_trip: u64, subscriber_has_nat: bool, waits_until_ready: bool) -> usize {
    let world = World::new(kit::test_env::seeds(1..2).start);
    world.network.set_conditions(Conditions::default().latency(millis(round_trip / 2)));
    let servers = world.cluster(3).await;
    let behind_nat = async |host| {
        let machine = world.network.nat(ip(host), Nat::hard()).host([192, 168, 0, 2]);
        let builder = world.builder_on(&machine, &format!("program{host}"));
        builder.client().outbound_only().join(servers[0].name()).start().await.unwrap()
    };
    let subscriber = if subscriber_has_nat { behind_nat(50).await } else { servers[2].clone() };
    let mut values = TICKS.subscribe(&subscriber, "*").await.unwrap().values();
    let program = async |host| {
        let node = behind_nat(host).await;
        if waits_until_ready {
            node.ready().await.unwrap();
        }
        let publisher = TICKS.publisher(&node).unwrap();
        publisher.publish("k", &1).unwrap();
        within(secs(2) + 40 * millis(round_trip), node.shutdown()).await;
    };
    for host in 100..105 {
        program(host).await;
    }
    join_all((105..110).map(program)).await;
    let mut delivered = 0;
    while let Ok(Some(Ok(_))) = timeout(secs(1), values.next()).await {
        delivered += 1;
    }
    delivered
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn values_arrive_on_short_and_long_paths() {
    let mut losses = Vec::new();
    for round_trip in [2, 40, 300] {
        for (subscriber_has_nat, waits_until_ready) in [(false, false), (false, true), (true, false), (true, true)] {
            let delivered = delivered(round_trip, subscriber_has_nat, waits_until_ready).await;
            if delivered < 10 {
                losses.push((round_trip, subscriber_has_nat, waits_until_ready, delivered));
            }
        }
    }
    assert_eq!(losses, []);
}
