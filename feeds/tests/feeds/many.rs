//! Thousands of publishers and patterns on one node.

use std::time::{Duration, Instant};

use distribute::Config;
use futures_util::future::join_all;
use kit::{World, millis, secs, start_cluster, until};
use tokio::time::sleep;

use crate::Change::Current;
use crate::{Feed, PRICES, read_until};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn maps_of_3000_feeds_work_with_a_small_memory_budget() {
    let world = World::new(1);
    let mut config = Config::default();
    config.memory_budget = Some(256 << 20);
    let nodes = start_cluster([1, 2].map(|host| world.builder("n", host).config(config.clone()))).await;
    let feeds = Vec::from_iter((0..3000).map(|number| Feed::<u64>::parse(number.to_string()).unwrap().keep_latest()));
    let publishers = Vec::from_iter(feeds.iter().map(|feed| feed.publisher(&nodes[0]).unwrap()));
    publishers.iter().for_each(|publisher| publisher.publish("k", &1).unwrap());
    sleep(secs(3)).await;
    let maps = join_all(feeds.iter().map(|feed| feed.latest(&nodes[1], "*"))).await;
    assert_eq!(maps.iter().flatten().filter_map(|map| map.get("k")).count(), 3000);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn health_reports_publishers_beyond_the_limit_of_streams() {
    let nodes = World::new(1).cluster(2).await;
    let mut publishers = Vec::from_iter((0..16_385).map(|_| PRICES.publisher(&nodes[0]).unwrap()));
    sleep(secs(3)).await;
    let _map = PRICES.latest(&nodes[1], "*").await.unwrap();
    assert!(nodes[1].health().issues()[0].to_string().contains("limit of streams"));
    drop(publishers.swap_remove(0));
    until("the issue ends", || nodes[1].health().issues().is_empty()).await;
}

async fn time_of_publishers(count: usize) -> Duration {
    let nodes = World::new(1).cluster(2).await;
    let mut map = PRICES.latest(&nodes[1], "**").await.unwrap();
    let start = Instant::now();
    let mut publishers = Vec::new();
    for number in 0..count {
        publishers.push(PRICES.publisher(&nodes[0]).unwrap());
        publishers[number].publish(number.to_string(), &1).unwrap();
        if number % 10 == 0 {
            sleep(millis(1)).await;
        }
    }
    for _ in 0..count {
        assert_eq!(map.next().await.unwrap().1, Some(1));
    }
    drop(publishers);
    for _ in 0..count {
        assert_eq!(map.next().await.unwrap().1, None);
    }
    start.elapsed()
}

/// Each removal uncovers the value of the next publisher.
async fn time_of_one_key(count: u64) -> Duration {
    let nodes = World::new(1).cluster(2).await;
    let publishers = Vec::from_iter((0..count).map(|_| PRICES.publisher(&nodes[0]).unwrap()));
    sleep(secs(3)).await;
    let mut map = PRICES.latest(&nodes[1], "**").await.unwrap();
    let start = Instant::now();
    for number in 0..count {
        publishers[number as usize].publish("k", &number).unwrap();
        assert_eq!(map.next().await.unwrap().1, Some(number));
    }
    for number in (0..count).rev() {
        publishers[number as usize].remove("k").unwrap();
        assert_eq!(map.next().await.unwrap().1, number.checked_sub(1));
    }
    start.elapsed()
}

#[tokio::test(start_paused = true)]
#[ignore = "measures real time"]
async fn time_grows_linearly_with_the_publishers_of_one_key() {
    let [few, many] = [time_of_one_key(300).await, time_of_one_key(3000).await];
    println!("{few:?}, {many:?}");
    assert!(many < 25 * few);
}

async fn time_of_patterns(count: usize) -> Duration {
    let nodes = World::new(1).cluster(2).await;
    let publisher = PRICES.publisher(&nodes[0]).unwrap();
    sleep(secs(1)).await;
    let start = Instant::now();
    (0..count).for_each(|user| publisher.publish(format!("room{user}/user{user}"), &1).unwrap());
    let read = async |user| {
        let mut events = PRICES.subscribe(&nodes[1], format!("*/user{user}")).await.unwrap();
        let map = PRICES.latest(&nodes[1], format!("*/user{user}")).await.unwrap();
        assert_eq!([read_until(&mut events, Current).await.len(), map.to_map().len()], [1, 1]);
        (events, map)
    };
    drop(join_all((0..count).map(read)).await);
    start.elapsed()
}

#[tokio::test(start_paused = true)]
#[ignore = "measures real time"]
async fn time_grows_linearly_with_publishers_and_patterns() {
    let publishers = [time_of_publishers(500).await, time_of_publishers(5000).await];
    let patterns = [time_of_patterns(500).await, time_of_patterns(5000).await];
    println!("publishers: {publishers:?}, patterns: {patterns:?}");
    assert!([publishers, patterns].iter().all(|[few, many]| *many < 25 * *few));
}
