//! Publications of another build.

use distribute::{Message, Node, Topic};
use kit::{World, secs, start_cluster, within};

use super::types;

types! {
    #[message(tag = "price")]
    struct Old { bid: u32, ask: u32, #[serde(skip_serializing_if = "Option::is_none")] note: Option<String> }

    #[message(tag = "price")]
    struct New { ask: u32, bid: u32, note: Option<String> }
}

/// Publishes a value on the first node, and returns it as the others read it.
async fn published<W: Message, R: Message>(nodes: &[Node], value: &W) -> Vec<R> {
    let subscriptions: Vec<_> = nodes[1..].iter().map(|node| node.gossip().subscribe(Topic::new("t"))).collect();
    nodes[0].gossip().publish(Topic::new("t"), value).await.unwrap();
    let mut values = Vec::new();
    for mut subscription in subscriptions {
        values.push(within(secs(5), subscription.next()).await.unwrap().value);
    }
    values
}

/// With its shape, the longest value exceeds a datagram.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn forwarded_value_of_any_size_is_read_by_name() {
    #[derive(Debug, serde::Serialize, serde::Deserialize, Message)]
    #[message(tag = "price")]
    struct Wide {
        ask: u32,
        bid: u32,
        note: Option<String>,
        large_shape: Option<Box<(distribute::inspect::NodeInfo, distribute::inspect::SessionInfo)>>,
    }
    let world = World::new(45);
    let members = (1..8).map(|host| world.builder("member", host));
    let nodes = start_cluster(members.chain([world.builder("behind", 8).outbound_only()])).await;
    for note in [None, Some(String::new()), Some("x".repeat(1000))] {
        let old = Old { bid: 1, ask: 2, note: note.clone() };
        assert_eq!(published::<_, New>(&nodes, &old).await, vec![New { ask: 2, bid: 1, note: note.clone() }; 7]);
        assert_eq!(published::<_, Old>(&nodes, &Wide { ask: 2, bid: 1, note, large_shape: None }).await, vec![old; 7]);
    }
}

#[tokio::test(start_paused = true)]
async fn renamed_field_is_not_guessed() {
    types! {
        #[message(tag = "price")]
        struct Replaced { ask: u32, bid: u32, venue: Option<String> }
    }
    let read =
        published::<_, Replaced>(&World::new(34).cluster(2).await, &New { ask: 2, bid: 1, note: Some("x".into()) })
            .await;
    assert_eq!(read, [Replaced { ask: 2, bid: 1, venue: None }]);
}
