//! The metrics that Prometheus gets through the exporters for both versions of the crate `metrics`.

extern crate strict_tokio as tokio;

use std::assert_matches;
use std::collections::BTreeSet;

use distribute::Message;
use distribute_entities::{Entities, MemoryStore, Queue, Queues, entity};
use distribute_feeds::{Feed, Gap};
use kit::gates::Site;
use kit::secs;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const ORDERS: Queue<u64> = Queue::new("orders");
const PRICES: Feed<u64> = Feed::new("prices");

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "cart")]
struct Cart(u64);

#[entity]
impl Cart {
    fn add(&mut self) {
        self.0 += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn both_exporters_get_the_same_metrics_of_all_libraries() {
    let old = prometheus_0_18::PrometheusBuilder::new().install_recorder().unwrap();
    let new = prometheus_0_19::PrometheusBuilder::new().install_recorder().unwrap();
    let site = Site::start(2, 1).await;
    let node = &site.members[0];

    let carts = Entities::<Cart>::new(node);
    carts.host(MemoryStore::new()).await.unwrap();
    carts.get("ann").add().await.unwrap();

    let queues = Queues::new(node);
    queues.host(MemoryStore::new()).await.unwrap();
    queues.send(ORDERS, "ann", &1).delay(secs(3600)).await.unwrap();

    let publisher = PRICES.publisher(node).unwrap();
    let mut texts = Feed::<String>::new("prices").subscribe(node, "*").await.unwrap().values();
    publisher.publish("tea", &3).unwrap();
    assert_matches!(texts.next().await, Some(Err(Gap::Undecodable { .. })));

    // Longer than the interval of the exports.
    sleep(secs(6)).await;
    let old = old.render();
    let new = new.render();
    let expected = [
        "# HELP distribute_messages_sent_total Messages sent to other nodes",
        r#"distribute_sessions{node="n@10.0.0.1:4370"} 1"#,
        r#"distribute_rtt_seconds_count{node="n@10.0.0.1:4370"} 1"#,
        r#"distribute_guests{node="gate@10.0.0.2:4371"} 0"#,
        r#"distribute_entities_saves_total{node="n@10.0.0.1:4370",kind="cart"} 1"#,
        r#"distribute_queues_delayed{node="n@10.0.0.1:4370",queue="orders"} 1"#,
        r#"distribute_feeds_history{node="n@10.0.0.1:4370",feed="prices"} 1"#,
        r#"distribute_feeds_gaps_total{node="n@10.0.0.1:4370",feed="prices",reason="undecodable"} 1"#,
    ];
    for (version, page) in [("0.18", &old), ("0.19", &new)] {
        for line in expected {
            assert!(page.lines().any(|found| found == line), "exporter {version} lacks {line}:\n{page}");
        }
    }
    assert_eq!(lasting_lines(&old), lasting_lines(&new));
}

/// Returns the lines of a page without the quantiles, which expire in real time.
fn lasting_lines(page: &str) -> BTreeSet<&str> {
    page.lines().filter(|line| !line.contains("quantile=")).collect()
}
