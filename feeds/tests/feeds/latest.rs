//! The map of latest values.

use distribute::sim::Conditions;
use distribute_feeds::Latest;
use futures_util::FutureExt;
use kit::{World, ip, millis, secs, until, within};
use tokio::time::{sleep, timeout};

use crate::{Feed, PRICES};

async fn next(map: &mut Latest<u64>) -> (Option<u64>, bool) {
    let (key, value) = within(secs(60), map.next()).await.unwrap();
    (value, map.is_outdated(&key))
}

#[tokio::test(start_paused = true)]
async fn key_of_two_publishers_has_the_last_value_of_a_current_one() {
    let world = World::new(1);
    let nodes = world.cluster(3).await;
    let [first, second] = [1, 2].map(|at| PRICES.publisher(&nodes[at]).unwrap());
    let mut map = PRICES.latest(&nodes[0], "*").await.unwrap();
    first.publish("k", &1).unwrap();
    assert_eq!(next(&mut map).await, (Some(1), false));
    second.publish("k", &2).unwrap();
    assert_eq!(next(&mut map).await, (Some(2), false));
    world.network.partition(&[ip(3)], &[ip(1), ip(2)]);
    assert_eq!(next(&mut map).await, (Some(1), false));
    first.remove("k").unwrap();
    assert_eq!(next(&mut map).await, (Some(2), true));
    world.network.heal_all();
    assert_eq!(next(&mut map).await, (Some(2), false));
    drop(second);
    assert_eq!(next(&mut map).await, (None, false));
    nodes[0].shutdown().await;
    assert_eq!(map.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn map_starts_complete_and_loses_only_removed_keys_in_a_long_outage() {
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    let publisher = PRICES.history_size(1000).publisher(&nodes[0]).unwrap();
    (0..10_000).for_each(|key| publisher.publish(key.to_string(), &key).unwrap());
    sleep(secs(1)).await;
    let mut map = PRICES.latest(&nodes[1], "*").await.unwrap();
    assert_eq!(map.to_map().len(), 10_000);
    world.network.cut(ip(1), ip(2));
    sleep(secs(30)).await;
    (0..100).for_each(|key| publisher.remove(key.to_string()).unwrap());
    world.network.heal_all();
    while map.get("0").is_some() {
        within(secs(60), map.next()).await;
        assert_eq!(map.get("9999"), Some(9999));
    }
    assert!(map.to_map().len() == 9900 && !map.is_outdated("100"));
}

#[tokio::test(start_paused = true)]
async fn slow_reader_gets_each_changed_key_once() {
    let node = World::new(1).node("a", 1).await;
    let publisher = PRICES.publisher(&node).unwrap();
    let mut map = PRICES.latest(&node, "*").await.unwrap();
    for (key, price) in [("b", 1), ("gone", 2), ("a", 3), ("b", 4)] {
        publisher.publish(key, &price).unwrap();
        publisher.flush().await.unwrap();
    }
    publisher.remove("gone").unwrap();
    sleep(secs(1)).await;
    let changes = Vec::from_iter(std::iter::from_fn(|| map.next().now_or_never()?));
    assert_eq!(changes, [("b".to_owned(), Some(4)), ("a".to_owned(), Some(3))]);
}

#[tokio::test(start_paused = true)]
async fn replaced_value_returns_only_while_its_publisher_is_alive() {
    for (fate, ends) in ["alive", "killed", "paused"].into_iter().flat_map(|fate| [(fate, false), (fate, true)]) {
        let world = World::new(1);
        let nodes = world.cluster(3).await;
        let [first, second] = [1, 2].map(|at| PRICES.publisher(&nodes[at]).unwrap());
        let mut map = PRICES.latest(&nodes[0], "*").await.unwrap();
        first.publish("k", &1).unwrap();
        assert_eq!(next(&mut map).await, (Some(1), false));
        sleep(secs(1)).await;
        match fate {
            "killed" => world.network.kill(ip(2)),
            "paused" => world.network.freeze(ip(2)),
            _ => {}
        }
        second.publish("k", &2).unwrap();
        assert_eq!(next(&mut map).await, (Some(2), false));
        match ends {
            true => drop(second),
            false => second.remove("k").unwrap(),
        }
        assert_eq!(within(secs(1), next(&mut map)).await, ((fate == "alive").then_some(1), false), "{fate}");
        if fate == "paused" {
            world.network.thaw(ip(2));
            assert_eq!(within(secs(1), next(&mut map)).await, (Some(1), false));
        }
        assert!(timeout(secs(60), map.next()).await.is_err(), "{fate}");
    }
}

#[tokio::test(start_paused = true)]
async fn skipped_value_also_replaces_that_of_a_dead_publisher() {
    let world = World::new(1);
    let nodes = world.cluster(3).await;
    let [first, second] = [1, 2].map(|at| PRICES.publisher(&nodes[at]).unwrap());
    let mut map = PRICES.latest(&nodes[0], "*").await.unwrap();
    first.publish("k", &1).unwrap();
    assert_eq!(next(&mut map).await, (Some(1), false));
    sleep(secs(1)).await;
    world.network.kill(ip(2));
    second.publish("k", &2).unwrap();
    second.remove("k").unwrap();
    assert_eq!(within(secs(1), next(&mut map)).await, (None, false));
}

#[tokio::test(start_paused = true)]
async fn health_names_a_publisher_without_latest_values_while_a_map_needs_them() {
    let nodes = World::new(1).cluster(2).await;
    let publisher = Feed::<u64>::new("prices").publisher(&nodes[0]).unwrap();
    let _events = PRICES.subscribe(&nodes[1], "*").await.unwrap();
    sleep(secs(1)).await;
    drop(PRICES.latest(&nodes[1], "*").await);
    until("no map is left", || nodes[1].health().issues().is_empty()).await;
    let mut map = PRICES.latest(&nodes[1], "*").await.unwrap();
    let issue = nodes[1].health().issues()[0].to_string();
    assert!(issue.contains("keep_latest") && issue.contains(&publisher.id().to_string()), "{issue}");
    publisher.publish("k", &1).unwrap();
    assert_eq!(next(&mut map).await, (Some(1), false));
    assert!(!map.is_complete());
    drop(publisher);
    until("no publisher is left", || nodes[1].health().issues().is_empty()).await;
    until("the map is complete", || map.is_complete()).await;
}

#[tokio::test(start_paused = true)]
async fn removal_uncovers_the_value_of_a_live_publisher_below_many_dead_ones() {
    let world = World::new(1);
    let nodes = world.cluster(3).await;
    let mut map = PRICES.latest(&nodes[0], "*").await.unwrap();
    let mut publishers = Vec::new();
    for price in 0..=20 {
        let publisher = PRICES.publisher(&nodes[if price % 20 == 0 { 1 } else { 2 }]).unwrap();
        publisher.publish("k", &price).unwrap();
        assert_eq!(next(&mut map).await, (Some(price), false));
        publishers.push(publisher);
    }
    sleep(secs(1)).await;
    world.network.kill(ip(3));
    publishers[20].remove("k").unwrap();
    assert_eq!(within(secs(1), next(&mut map)).await, (Some(0), false));
}

#[tokio::test(start_paused = true)]
async fn many_skipped_values_replace_those_of_a_dead_publisher_on_a_slow_path() {
    let world = World::new(1);
    let conditions = || Conditions::default().latency(millis(10));
    world.network.set_conditions(conditions());
    let nodes = world.cluster(3).await;
    let feed = Feed::<String>::new("texts").keep_latest();
    let [first, second] = [1, 2].map(|at| feed.publisher(&nodes[at]).unwrap());
    let keys = || (0..1000).map(|key| format!("{key:060}"));
    keys().for_each(|key| first.publish(key, &String::new()).unwrap());
    sleep(secs(2)).await;
    let map = feed.latest(&nodes[0], "*").await.unwrap();
    assert_eq!(map.to_map().len(), 1000);
    world.network.set_conditions_between(ip(3), ip(1), conditions().bandwidth(32_000).queue(16_000));
    world.network.kill(ip(2));
    keys().for_each(|key| second.publish(key, &"x".repeat(100)).unwrap());
    sleep(secs(1)).await;
    keys().for_each(|key| second.remove(key).unwrap());
    sleep(secs(15)).await;
    assert_eq!(map.to_map().len(), 0);
}
