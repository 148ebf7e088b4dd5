//! Events of entities and feeds.

use std::collections::BTreeSet;

use distribute::Message;
use distribute_entities::{Entities, MemoryStore, entity};
use distribute_feeds::Feed;
use distribute_http::events::{LatestEvent, ValueEvent};
use distribute_http::{Empty, events};
use futures_util::StreamExt;
use kit::gates::{Site, credential};
use kit::{World, ip, millis, secs};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use crate::client::{Events, bridge, node};

const LEVELS: Feed<u32> = Feed::new("levels").keep_latest();

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "counter")]
pub(crate) struct Counter(u32);

#[entity]
impl Counter {
    pub(crate) fn add(&mut self) {
        self.0 += 1;
    }

    fn get(&self) -> u32 {
        self.0
    }
}

#[tokio::test(start_paused = true)]
async fn adapters_report_an_outage_and_recover() {
    let world = World::new(0);
    let [web, host] = world.cluster(2).await.try_into().unwrap();
    Entities::<Counter>::new(&host).host(MemoryStore::new()).await.unwrap();
    let publisher = LEVELS.publisher(&host).unwrap();
    publisher.publish("a", &1).unwrap();
    sleep(secs(1)).await;
    let counter = Entities::<Counter>::new(&web).get("a");
    let reader = web.clone();
    let router = bridge(&web)
        .events("values", async move |_, _: Empty| Ok(events::values(LEVELS.subscribe(&reader, "b").await?)))
        .events("view", async move |_, _: Empty| Ok(events::view(counter.get().watch_events())))
        .events("map", async move |_, _: Empty| Ok(events::latest(LEVELS.latest(&web, "**").await?)))
        .router();
    let mut view = Events::open(&router, "view").await;
    let mut map = Events::open(&router, "map").await;
    let mut values = Events::open(&router, "values").await;
    let level = |is_outdated| json!({ "type": "value", "key": "a", "value": 1, "is_outdated": is_outdated });
    assert_eq!(view.item().await, json!({ "type": "current", "value": 0 }));
    assert_eq!([map.item().await, map.item().await], [json!({ "type": "reset" }), level(false)]);
    assert_eq!(map.item().await["type"], "complete");

    world.network.cut(ip(1), ip(2));
    assert_eq!(tokio::join!(view.item(), map.item()), (json!({ "type": "cut_off" }), level(true)));
    assert_eq!(map.item().await["type"], "incomplete");
    assert_eq!(values.item().await["type"], "interrupted");
    let mut late = Events::open(&router, "map").await;
    assert_eq!([late.item().await, late.item().await], [json!({ "type": "reset" }), json!({ "type": "incomplete" })]);
    Entities::<Counter>::new(&host).get("a").add().await.unwrap();
    world.network.heal_all();
    assert_eq!(tokio::join!(view.item(), map.item()), (json!({ "type": "current", "value": 1 }), level(false)));
    assert_eq!(map.item().await["type"], "complete");
    assert_eq!(values.item().await["type"], "resumed");
    publisher.remove("a").unwrap();
    assert_eq!(map.item().await, json!({ "type": "removed", "key": "a" }));
}

#[tokio::test(start_paused = true)]
async fn values_continue_after_a_gap() {
    let node = node().await;
    let publisher = LEVELS.publisher(&node).unwrap();
    let other_type = Feed::<String>::new("levels").publisher(&node).unwrap();
    let router = bridge(&node)
        .events("values", async move |_, _: Empty| Ok(events::values(LEVELS.subscribe(&node, "**").await?)))
        .router();
    let mut values = Events::open(&router, "values").await;
    other_type.publish("a", &"one".to_owned()).unwrap();
    assert_eq!(values.item().await, json!({ "type": "gap" }));
    publisher.publish("a", &1).unwrap();
    publisher.remove("a").unwrap();
    assert_eq!(values.item().await, json!({ "type": "value", "key": "a", "value": 1 }));
    assert_eq!(values.item().await, json!({ "type": "removed", "key": "a" }));
}

#[tokio::test(start_paused = true)]
async fn adapters_fail_when_their_node_stops() {
    let node = node().await;
    let mut values = events::values(LEVELS.subscribe(&node, "**").await.unwrap());
    let mut map = events::latest(LEVELS.latest(&node, "**").await.unwrap()).skip(1);
    let mut view = events::view(Entities::<Counter>::new(&node).get("a").get().watch_events());
    node.shutdown().await;
    assert!(values.next().await.unwrap().is_err());
    assert!(map.next().await.unwrap().is_err());
    assert!(view.next().await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn complete_follows_all_keys_although_they_keep_changing() {
    let world = World::new(0);
    let [web, host] = world.cluster(2).await.try_into().unwrap();
    let publisher = LEVELS.publisher(&host).unwrap();
    let publish = move |keys: u32, value| (0..keys).for_each(|key| publisher.publish(key.to_string(), &value).unwrap());
    publish(300, 0);
    sleep(secs(1)).await;
    let mut map = events::latest(LEVELS.latest(&web, "**").await.unwrap());
    for (keys, round) in [(300, 0), (600, 1)] {
        let mut current = BTreeSet::new();
        loop {
            publish(10, round);
            sleep(millis(10)).await;
            match map.next().await.unwrap().unwrap() {
                LatestEvent::Value { key, value, is_outdated: false } if value == round => _ = current.insert(key),
                LatestEvent::Complete => break,
                _ => {}
            }
        }
        assert_eq!(current.len(), keys);
        world.network.cut(ip(1), ip(2));
        while map.next().await.unwrap().unwrap() != LatestEvent::Incomplete {}
        publish(600, 1);
        world.network.heal_all();
        sleep(secs(30)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn publisher_without_latest_values_leaves_a_map_incomplete() {
    let site = Site::start(2, 1).await;
    LEVELS.allow_subscribing(&site.gates[0], |_| ["**"]).unwrap();
    let _publisher = Feed::<u32>::new("levels").publisher(&site.members[0]).unwrap();
    sleep(secs(1)).await;
    let guest = site.guest(credential("web@shop").call("feed.levels.*")).await;
    for node in [&site.members[0], &site.members[1], &guest] {
        let map = events::latest(LEVELS.latest(node, "**").await.unwrap());
        let events: Vec<_> = map.map(Result::unwrap).take_until(sleep(secs(10))).collect().await;
        assert_eq!(events, [LatestEvent::Reset, LatestEvent::Incomplete], "{}", node.name());
    }
}

#[tokio::test(start_paused = true)]
async fn replay_repeats_values_only_after_a_reset() {
    const LINES: Feed<u32> = Feed::new("lines");
    for outage in [20, 1200] {
        let world = World::new(0);
        let [web, host] = world.cluster(2).await.try_into().unwrap();
        let publisher = LINES.publisher(&host).unwrap();
        publisher.publish("log", &1).unwrap();
        sleep(secs(1)).await;
        let events = events::values(LINES.subscribe(&web, "**").replay().await.unwrap());
        let events = tokio::spawn(events.map(Result::unwrap).take_until(sleep(secs(outage + 300))).collect::<Vec<_>>());
        sleep(secs(1)).await;
        world.network.cut(ip(1), ip(2));
        publisher.publish("log", &2).unwrap();
        sleep(secs(outage)).await;
        world.network.heal_all();

        let events = events.await.unwrap();
        let line = |value| ValueEvent::Value { key: "log".to_owned(), value };
        let rest = match outage {
            20 => vec![line(2), ValueEvent::Resumed],
            _ => vec![ValueEvent::Gap, ValueEvent::Resumed, ValueEvent::Reset, line(1), line(2)],
        };
        assert_eq!(events, [vec![line(1), ValueEvent::Interrupted], rest].concat());
    }
}

#[tokio::test(start_paused = true)]
async fn bridge_on_a_guest_serves_its_streams_with_the_settings_of_the_guide() {
    let mut site = Site::start(1, 0).await;
    let builder = site.gate_builder(0).max_rate(10_000, 16 << 20).configure(|config| {
        config.rpc.max_streams_per_peer = Some(1024);
        config.rpc.max_handlers_per_peer = 2048;
    });
    let gate = site.add(builder).await;
    LEVELS.allow_subscribing(&gate, |_| ["**"]).unwrap();
    let publisher = LEVELS.publisher(&site.members[0]).unwrap();
    let guest = site.guest(credential("web@shop").call("feed.levels.*")).await;
    let router = bridge(&guest)
        .events("values", async move |_, _: Empty| Ok(events::values(LEVELS.subscribe(&guest, "**").await?)))
        .router();
    let pages: Vec<_> = futures_util::stream::iter(0..1024).then(|_| Events::open(&router, "values")).collect().await;
    publisher.publish("a", &1).unwrap();
    for mut page in pages {
        assert_eq!(page.item().await["value"], 1);
    }
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_publisher_that_returns_after_it_was_forgotten_have_a_status() {
    let world = World::new(0);
    let [web, host] = world.cluster(2).await.try_into().unwrap();
    let publisher = LEVELS.publisher(&host).unwrap();
    (0..5).for_each(|key| publisher.publish(key.to_string(), &key).unwrap());
    sleep(secs(1)).await;
    let mut map = events::latest(LEVELS.latest(&web, "**").await.unwrap()).map(Result::unwrap);
    let mut values = events::values(LEVELS.subscribe(&web, "**").await.unwrap()).map(Result::unwrap);
    world.network.cut(ip(1), ip(2));
    map.by_ref().take_until(sleep(secs(1200))).count().await;
    world.network.heal_all();
    sleep(secs(300)).await;
    let events: Vec<_> = map.take_until(sleep(secs(1))).collect().await;
    assert_eq!((events.len(), &events[1], &events[6]), (7, &LatestEvent::Incomplete, &LatestEvent::Complete));

    publisher.publish("new", &1).unwrap();
    let events: Vec<_> = values.by_ref().take_until(sleep(secs(1))).collect().await;
    assert!(!events.contains(&ValueEvent::Reset), "without a replay, nothing repeats: {events:?}");
}
