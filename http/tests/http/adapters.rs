//! Events of entities and feeds.

use distribute::Message;
use distribute_entities::{Entities, MemoryStore, entity};
use distribute_feeds::Feed;
use distribute_http::{Empty, events};
use futures_util::StreamExt;
use kit::{World, ip};
use serde::{Deserialize, Serialize};
use serde_json::json;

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
