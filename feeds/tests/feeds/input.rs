//! Invalid input, limits, and types of other builds.

use std::assert_matches;

use distribute::message::Shapes;
use distribute::{Address, Bytes, Config, Message};
use distribute_feeds::{FeedError, FeedShapes};
use futures_util::future::join_all;
use kit::{World, secs, start_cluster};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::Change::{self, Current};
use crate::{Feed, Gap, PRICES, TICKS, read_until, value};

#[tokio::test(start_paused = true)]
async fn invalid_keys_patterns_and_nodes_get_their_errors() {
    let world = World::new(1);
    let node = world.node("a", 1).await;
    let publisher = PRICES.publisher(&node).unwrap();
    let invalid = ["", "/a", "a/", "a//b", "a*", "**/a", "a/***", &"a".repeat(256)];
    for key in invalid.into_iter().chain(["*", "a/**"]) {
        assert_matches!(publisher.publish(key, &1), Err(FeedError::InvalidKey(_)), "{key}");
        assert_matches!(publisher.remove(key), Err(FeedError::InvalidKey(_)), "{key}");
    }
    for pattern in invalid {
        assert_matches!(PRICES.subscribe(&node, pattern).await, Err(FeedError::InvalidPattern(_)), "{pattern}");
    }
    for key in ["茶/+/# \n", &"a".repeat(255), &["a"; 128].join("/")] {
        publisher.publish(key, &1).unwrap();
        assert_eq!(PRICES.latest(&node, key).await.unwrap().to_map(), [(key.to_owned(), 1)].into());
    }
    assert!(Feed::<u8>::parse("n".repeat(200)).unwrap().publisher(&node).is_ok());
    assert!(Feed::<u8>::parse("n".repeat(201)).is_err() && Feed::<u8>::parse("").is_err());
    assert_eq!(TICKS.latest(&node, "*").await.err(), Some(FeedError::NoLatestValues));

    let hidden = world.builder("b", 2).hidden().start().await.unwrap();
    assert_eq!(TICKS.publisher(&hidden).err(), Some(FeedError::HiddenNode));
    assert_eq!(TICKS.subscribe(&hidden, "*").await.err(), Some(FeedError::HiddenNode));
    node.drain().await;
    assert_eq!(TICKS.publisher(&node).err(), Some(FeedError::Shutdown));
}

#[tokio::test(start_paused = true)]
async fn largest_value_passes_nodes_with_small_messages() {
    const FILES: Feed<Bytes> = Feed::new("files");
    let world = World::new(1);
    let mut config = Config::default();
    config.max_message_size = 1024;
    let nodes = start_cluster([world.builder("a", 1), world.builder("b", 2).config(config)]).await;
    for (from, to) in [(0, 1), (1, 0)] {
        let mut values = FILES.subscribe(&nodes[to], to.to_string()).await.unwrap().values();
        let publisher = FILES.publisher(&nodes[from]).unwrap();
        let max = 1 << 20;
        let file = Bytes::from_iter((0..=max).map(|at| (at % 251) as u8));
        assert_eq!(publisher.publish("k", &file), Err(FeedError::TooLarge { size: max + 1, max }));
        publisher.publish(to.to_string(), &file.slice(1..)).unwrap();
        assert!(values.next().await.unwrap().unwrap().1 == file[1..]);
    }
}

#[tokio::test(start_paused = true)]
async fn full_publisher_keeps_its_values_and_takes_updates() {
    let node = World::new(1).node("a", 1).await;
    let max = 320 + 2 * (1 + 2 + 162);
    let publisher = PRICES.max_latest_size(max).publisher(&node).unwrap();
    for (key, price, fits) in [("a", 1, true), ("b", 2, true), ("c", 3, false), ("a", 4, true), ("a", 1000, false)] {
        assert_eq!(publisher.publish(key, &price), if fits { Ok(()) } else { Err(FeedError::Full { max }) });
    }
    publisher.remove("b").unwrap();
    publisher.publish("c", &5).unwrap();
    assert_eq!(
        read_until(&mut PRICES.subscribe(&node, "*").await.unwrap(), Current).await,
        [value("a", 4), value("c", 5)]
    );
}

/// Each of these patterns takes 40 kB on the publisher.
#[tokio::test(start_paused = true)]
async fn subscriber_with_too_many_patterns_filters_for_itself() {
    const FILES: Feed<Bytes> = Feed::new("files");
    for (patterns, is_filtered) in [(400, true), (420, false)] {
        let world = World::new(1);
        let nodes = world.cluster(2).await;
        let publisher = FILES.publisher(&nodes[0]).unwrap();
        let key = |number| format!("{number:03}{}", "/a".repeat(126));
        let mut all = join_all((0..patterns).map(|number| FILES.subscribe(&nodes[1], key(number)).into_future())).await;
        sleep(secs(1)).await;
        let before = world.network.stats().bytes_delivered;
        publisher.publish("other", &vec![0; 100_000].into()).unwrap();
        publisher.publish(key(0), &Bytes::new()).unwrap();
        assert_eq!(all.remove(0).unwrap().values().next().await, Some(Ok((key(0), Bytes::new()))));
        assert_eq!(world.network.stats().bytes_delivered - before < 100_000, is_filtered);
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(tag = "price")]
struct Old {
    cents: u64,
    item: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(tag = "price")]
struct New {
    item: String,
    cents: u8,
}

/// The values alternate between bincode and named bodies.
#[tokio::test(start_paused = true)]
async fn edited_type_is_read_by_name_and_an_unreadable_value_is_a_gap() {
    const NEW: Feed<New> = Feed::new("prices").keep_latest();
    let nodes = World::new(1).cluster(2).await;
    let mut events = NEW.subscribe(&nodes[1], "*").await.unwrap();
    let map = NEW.latest(&nodes[1], "*").await.unwrap();
    let mut of_other_type = PRICES.subscribe(&nodes[1], "*").await.unwrap().values();
    let publisher = Feed::new("prices").keep_latest().publisher(&nodes[0]).unwrap();
    for (key, cents) in [("a", 1), ("a", 2), ("a", 300), ("b", 3)] {
        publisher.publish(key, &Old { cents, item: "tea".into(), note: (cents % 2 == 0).then(String::new) }).unwrap();
    }
    let mut changes = read_until(&mut events, Current).await;
    assert_matches!(changes.remove(2), Change::Gap(Gap::Undecodable { key, .. }) if key == "a");
    assert_eq!(
        changes,
        [("a", 1), ("a", 2), ("b", 3)].map(|(key, cents)| value(key, New { item: "tea".into(), cents }))
    );
    assert_matches!(of_other_type.next().await, Some(Err(Gap::Undecodable { .. })));
    sleep(secs(1)).await;
    assert_eq!(Vec::from_iter(map.to_map().into_keys()), ["b"]);
    assert!(!map.is_complete(), "it lacks a key that exists");

    publisher.publish("a", &Old { cents: 4, item: "tea".into(), note: None }).unwrap();
    kit::until("the map has the readable value", || map.is_complete()).await;
    publisher.publish("b", &Old { cents: 300, item: "tea".into(), note: None }).unwrap();
    kit::until("the map lacks a key", || !map.is_complete()).await;
    publisher.remove("b").unwrap();
    kit::until("that key is gone", || map.is_complete()).await;
}

#[test]
fn shapes_find_an_incompatible_edit_another_type_and_a_new_name() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("shapes.txt");
    for _ in 0..2 {
        Shapes::new().feed(Feed::<Old>::new("prices")).check(&file).unwrap();
    }
    assert!(
        Shapes::new().feed(Feed::<New>::new("prices")).check(&file).unwrap_err().to_string().contains("feed.prices")
    );
    assert!(Shapes::new().feed(PRICES).check(&file).is_err());
    assert!(Shapes::new().feed(Feed::<Old>::new("costs")).check(&file).is_err());
}

#[tokio::test(start_paused = true)]
async fn address_in_a_value_can_be_used() {
    const DESKS: Feed<Address<u8>> = Feed::new("desks");
    let nodes = World::new(1).cluster(2).await;
    let mut desks = DESKS.subscribe(&nodes[1], "*").await.unwrap().values();
    let (publisher, mut desk) = (DESKS.publisher(&nodes[0]).unwrap(), nodes[0].mailbox());
    publisher.publish("k", &desk.address()).unwrap();
    desks.next().await.unwrap().unwrap().1.send(7).await.unwrap();
    assert_eq!(desk.recv().await, Some(7));
}

/// A named body that its own type cannot read if `count` is 0.
#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
struct Stock {
    #[serde(skip_serializing_if = "is_zero")]
    count: u8,
}

fn is_zero(count: &u8) -> bool {
    *count == 0
}

#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(read_back = false)]
struct UncheckedStock(Stock);

#[tokio::test(start_paused = true)]
async fn unreadable_value_fails_at_the_publisher_unless_its_type_is_not_read_back() {
    const UNCHECKED: Feed<UncheckedStock> = Feed::new("unchecked");
    let nodes = World::new(1).cluster(2).await;
    let checked = Feed::new("checked").publisher(&nodes[0]).unwrap();
    assert_matches!(checked.publish("tea", &Stock { count: 0 }), Err(FeedError::Codec(_)));

    let mut values = UNCHECKED.subscribe(&nodes[1], "*").await.unwrap().values();
    let publisher = UNCHECKED.publisher(&nodes[0]).unwrap();
    for count in [0, 1] {
        publisher.publish("tea", &UncheckedStock(Stock { count })).unwrap();
    }
    assert_matches!(values.next().await, Some(Err(Gap::Undecodable { key, .. })) if key == "tea");
    assert_eq!(values.next().await, Some(Ok(("tea".to_owned(), UncheckedStock(Stock { count: 1 })))));
}
