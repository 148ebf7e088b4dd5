//! `distribute feeds` and `distribute subscribe`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use distribute::{Bytes, Message};
use distribute_feeds::Feed;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Cluster, texts};

#[derive(Serialize, Deserialize, Message)]
struct Price {
    cents: u64,
}

const PRICES: Feed<Price> = Feed::new("shop.prices").keep_latest().show_values();
const FILES: Feed<Bytes> = Feed::new("shop.files").show_values();

/// Returns the events of the tool up to the end of a publisher. `then` runs when the tool is current.
fn subscribe(cluster: &Cluster, arguments: &str, then: impl FnOnce()) -> Vec<Value> {
    let mut tool = cluster.command(&format!("subscribe {arguments}")).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(tool.stdout.take().unwrap()).lines();
    let mut events = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    let mut all: Vec<_> = events.by_ref().take_while(|line| line["event"] != "current").collect();
    then();
    all.extend(events.take_while(|line| line["event"] != "cleared"));
    tool.kill().unwrap();
    tool.wait().unwrap();
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_of_subscribers_is_listed_also_for_outbound_only_publishers() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    assert!(cluster.json("feeds").is_empty());
    let office = cluster.join(cluster.member("office@127.0.0.1:0")).await;
    let _unread = FILES.subscribe(&office, "*").await.unwrap();
    cluster.until("feeds", |rows| rows.len() == 1 && rows[0]["publisher"].is_null());
    let till = cluster.join(cluster.member("till@127.0.0.1:0").client().outbound_only()).await;
    let (files, _prices) = (FILES.publisher(&till).unwrap(), PRICES.publisher(&office).unwrap());
    (0..6).for_each(|_| files.publish("k", &vec![0; 1 << 20].into()).unwrap());
    cluster.until("feeds", |rows| rows.len() == 2 && rows[0]["lag"] == 2);
    let rows = cluster.json("feeds shop.f");
    assert_eq!(
        [texts(&rows, "publisher"), texts(&rows, "subscriber")],
        [[till.name().as_str()], [office.name().as_str()]]
    );
    let (status, out, _) = cluster.run("feeds");
    assert!(status == 0 && out.starts_with("FEED ") && out.lines().count() == 3, "{out}");
}

#[tokio::test(flavor = "multi_thread")]
async fn values_are_printed_only_if_the_publisher_allows_it() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let node = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let (prices, files) = (PRICES.publisher(&node).unwrap(), FILES.publisher(&node).unwrap());
    let secrets = Feed::new("secrets").keep_latest().publisher(&node).unwrap();
    secrets.publish("pin", &1234u32).unwrap();
    let (status, out, error) = cluster.run("subscribe secrets");
    assert!(status == 1 && out.is_empty() && error.contains("show_values"), "{out}{error}");
    let (status, _, error) = cluster.run("subscribe shop.prices eu*");
    assert!(status == 2 && error.contains("invalid pattern"), "{error}");

    for key in ["eu/tea", "us/tea"] {
        prices.publish(key, &Price { cents: 499 }).unwrap();
    }
    let publisher = prices.id().to_string();
    let expected = [
        json!({"event": "value", "key": "eu/tea", "value": {"cents": 499}, "publisher": publisher}),
        json!({"event": "removed", "key": "eu/tea", "publisher": publisher}),
    ];
    assert_eq!(subscribe(&cluster, "shop.prices eu/*", move || prices.remove("eu/tea").unwrap()), expected);
    files.publish("k", &vec![1, 2].into()).unwrap();
    assert_eq!(subscribe(&cluster, "shop.files --replay", || drop(files))[0]["value"], json!([1, 2]));
}
