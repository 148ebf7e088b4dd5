//! Publishers that a subscription reaches only after its start.

use distribute::sim::Conditions;
use futures_util::FutureExt;
use kit::{World, ip, millis, secs, within};
use tokio::time::sleep;

use crate::Change::{self, Cleared, Current, Interrupted};
use crate::{Gap, PRICES, TICKS, read_until, value};

#[tokio::test(start_paused = true)]
async fn restarted_seed_gets_the_publications_since_its_subscription() {
    let all = [value("old", 1), value("old", 2), value("new", 3), value("new", 4)];
    // A history of 140 bytes has the last two.
    let overrun = [Change::Gap(Gap::Overrun), value("new", 4)];
    let cases = [
        (TICKS, &all[2..]),
        (PRICES, &all[1..]),
        (TICKS.history_size(140), &all[2..]),
        (TICKS.history_size(139), &overrun),
    ];
    for (feed, expected) in cases {
        let world = World::new(1);
        world.network.set_conditions(Conditions::default().latency(millis(20)));
        let nodes = world.cluster(2).await;
        let publisher = feed.publisher(&nodes[1]).unwrap();
        nodes[0].shutdown().await;
        (1..=2).for_each(|value| publisher.publish("old", &value).unwrap());
        sleep(millis(100)).await;
        let seed = world.node("n", 1).await;
        let mut events = feed.subscribe(&seed, "*").await.unwrap();
        let mut replay = feed.subscribe(&seed, "*").replay().await.unwrap();
        (3..=4).for_each(|value| publisher.publish("new", &value).unwrap());
        assert_eq!(read_until(&mut events, Current).await, expected);
        assert!(read_until(&mut replay, Current).await.ends_with(&all[4 - publisher.stats().history as usize..]));
    }
}

#[tokio::test(start_paused = true)]
async fn forgotten_publisher_repeats_only_latest_values_and_replays() {
    let all = [value("a", 1), value("a", 2), value("b", 3), value("b", 4)];
    for (feed, expected) in [(TICKS, &all[2..]), (PRICES, &all[1..])] {
        let world = World::new(1);
        let nodes = world.cluster(2).await;
        let mut events = feed.subscribe(&nodes[1], "*").await.unwrap();
        let mut replay = feed.subscribe(&nodes[1], "*").replay().await.unwrap();
        let publisher = feed.publisher(&nodes[0]).unwrap();
        (1..=2).for_each(|value| publisher.publish("a", &value).unwrap());
        assert_eq!(read_until(&mut events, Current).await, all[..2]);
        world.network.cut(ip(1), ip(2));
        (3..=4).for_each(|value| publisher.publish("b", &value).unwrap());
        read_until(&mut events, Cleared).await;
        read_until(&mut replay, Cleared).await;
        world.network.heal_all();
        assert_eq!(read_until(&mut events, Current).await, expected, "oracle: an event is repeated");
        assert_eq!(read_until(&mut replay, Current).await, all);
    }
}

#[tokio::test(start_paused = true)]
async fn map_that_starts_during_an_outage_gets_only_the_latest_value() {
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    let publisher = PRICES.publisher(&nodes[0]).unwrap();
    (0..5000).for_each(|price| publisher.publish("k", &price).unwrap());
    world.network.cut(ip(1), ip(2));
    sleep(secs(30)).await;
    let mut map = PRICES.latest(&nodes[1], "*").await.unwrap();
    (5000..=10_000).for_each(|price| publisher.publish("k", &price).unwrap());
    world.network.heal_all();
    assert_eq!(within(secs(60), map.next()).await, Some(("k".to_owned(), Some(10_000))));
}

#[tokio::test(start_paused = true)]
async fn unresponsive_publisher_delays_no_values_of_others_and_loses_none() {
    for (has_call, pause) in [(false, 1), (true, 1), (true, 30)] {
        let world = World::new(1);
        let nodes = world.cluster(3).await;
        let [frozen, other] = [1, 2].map(|at| PRICES.publisher(&nodes[at]).unwrap());
        (1..=2).for_each(|price| frozen.publish("old", &price).unwrap());
        other.publish("other", &3).unwrap();
        let _earlier = PRICES.subscribe(&nodes[0], "*").await.ok().filter(|_| has_call);
        sleep(secs(1)).await;
        world.network.freeze(ip(2));
        let mut events = within(millis(500), PRICES.subscribe(&nodes[0], "*")).await.unwrap();
        assert_eq!(read_until(&mut events, Interrupted).now_or_never().unwrap(), [value("other", 3), Current]);
        let map = within(millis(60), PRICES.latest(&nodes[0], "*")).await.unwrap();
        assert_eq!(map.get("other"), Some(3));
        (4..=5).for_each(|price| frozen.publish("new", &price).unwrap());
        sleep(secs(pause)).await;
        world.network.thaw(ip(2));
        assert_eq!(read_until(&mut events, Current).await, [value("old", 2), value("new", 4), value("new", 5)]);
        kit::until("the map is complete", || map.to_map().len() == 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn map_waits_for_a_short_pause_and_for_its_only_publisher() {
    for (count, pause) in [(2, 300), (1, 2000)] {
        let world = World::new(1);
        let nodes = world.cluster(2).await;
        let publishers = Vec::from_iter(nodes[..count].iter().map(|node| PRICES.publisher(node).unwrap()));
        publishers[0].publish("k", &1).unwrap();
        sleep(secs(1)).await;
        world.network.freeze(ip(1));
        let thaw = sleep(millis(pause)).map(|()| world.network.thaw(ip(1)));
        let price = async { PRICES.latest(&nodes[1], "*").await.unwrap().get("k") };
        assert_eq!(tokio::join!(price, thaw).0, Some(1));
    }
}

#[tokio::test(start_paused = true)]
async fn map_is_incomplete_while_a_publisher_is_unresponsive_interrupted_or_dead() {
    for outage in [0, 12, 60] {
        let world = World::new(1);
        let nodes = world.cluster(3).await;
        let [frozen, _other] = [2, 1].map(|at| PRICES.publisher(&nodes[at]).unwrap());
        frozen.publish("k", &1).unwrap();
        sleep(secs(1)).await;
        let earlier = PRICES.latest(&nodes[0], "*").await.unwrap();
        assert!(earlier.is_complete());
        world.network.freeze(ip(3));
        sleep(secs(outage)).await;
        let map = within(millis(500), PRICES.latest(&nodes[0], "*")).await.unwrap();
        assert!(!map.is_complete(), "{outage}");
        world.network.thaw(ip(3));
        kit::until("the map is complete", || map.is_complete()).await;
        assert_eq!(map.get("k"), Some(1));
        nodes[0].shutdown().await;
        kit::until("the map has stopped", || !map.is_complete()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn outage_during_the_hello_delivers_no_earlier_event() {
    let world = World::new(1);
    world.network.set_conditions(Conditions::default().latency(millis(10)));
    let nodes = world.cluster(2).await;
    let publisher = TICKS.publisher(&nodes[0]).unwrap();
    publisher.publish("old", &1).unwrap();
    sleep(secs(1)).await;
    world.network.cut_one_way(ip(1), ip(2));
    let mut events = TICKS.subscribe(&nodes[1], "*").await.unwrap();
    publisher.publish("new", &2).unwrap();
    sleep(secs(2)).await;
    world.network.heal_all();
    assert_eq!(read_until(&mut events, Current).await, [Interrupted, value("new", 2)]);
}
