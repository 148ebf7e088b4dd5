//! `distribute queues`, `dead-letters`, `cancel` and `purge`.

use std::collections::BTreeMap;

use distribute::{Bytes, Message};
use distribute_entities::{MemoryStore, Queue, Queues};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Cluster;

const ORDERS: Queue<u32> = Queue::new("shop.orders");

#[tokio::test(flavor = "multi_thread")]
async fn backlog_without_workers_is_listed_and_is_a_problem() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    assert!(cluster.json("queues").is_empty());
    let node = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let queues = Queues::new(&node);
    queues.host(MemoryStore::new()).await.unwrap();
    for number in 0..5 {
        queues.send(ORDERS, number, &number).await.unwrap();
    }
    cluster.until("queues shop.", |rows| rows.len() == 1 && rows[0]["retained"] == 5);
    assert!(cluster.json("queues other").is_empty());
    assert!(cluster.run("doctor").1.contains("warning: queue-no-consumer"));

    queues.consumer(ORDERS, "billing").create().await.unwrap();
    queues.set_max_size(ORDERS, 16).await.unwrap();
    let billing = &cluster.json("queues")[0]["consumers"]["billing"];
    assert!(billing["backlog"] == 5 && billing["workers"] == 0 && !billing["oldest_age"].is_null(), "{billing}");
    let (status, out, _) = cluster.run("queues");
    assert!(status == 0 && out.starts_with("QUEUE ") && out.contains(", full  billing"), "{out}");
    let (status, out, _) = cluster.run("doctor");
    assert!(status == 1 && out.contains("problem: queue-no-workers\n  billing of shop.orders"), "{out}");
    assert!(out.contains("the slowest consumer is billing"), "{out}");
    for command in ["dead-letters shop.orders billing", "purge shop.orders billing"] {
        let (status, _, error) = cluster.run(command);
        assert!(status == 1 && error.contains("manage_dead_letters"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_listed_retried_and_deleted() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let node = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let queues = Queues::new(&node);
    queues.host(MemoryStore::new()).manage_dead_letters().await.unwrap();
    for number in 0..4 {
        queues.send(ORDERS, number / 2, &number).await.unwrap();
    }
    let billing = queues.consumer(ORDERS, "billing").attempts(1);
    let worker = tokio::spawn(billing.run(async |_| Err("card\u{1b}[2J declined")));
    cluster.until("queues", |rows| rows.len() == 1 && rows[0]["consumers"]["billing"]["dead_letters"] == 4);
    worker.abort();
    cluster.until("queues", |rows| rows[0]["consumers"]["billing"]["workers"] == 0);
    assert!(cluster.run("doctor").1.contains("warning: queue-dead-letters"));

    let run = |options: &str| cluster.run(format!("dead-letters shop.orders billing {options}").trim());
    let (status, out, _) = run("");
    assert!(status == 0 && out.matches("attempts 1: card\u{fffd}[2J declined\n").count() == 4, "{out}");
    assert_eq!(run("--json").1.matches(r#""cause":"error""#).count(), 4);
    let (status, _, error) = run("--content");
    assert!(status == 1 && error.contains("show_dead_letters"), "{error}");
    let ids: Vec<_> = out.lines().map(|line| &line[..32]).collect();
    let steps = [
        ("delete", ids[0], 0, 0, 3),
        ("retry", ids[0], 1, 0, 3),
        ("retry", ids[1], 0, 1, 2),
        ("retry", "all", 0, 3, 0),
    ];
    for (action, id, status, backlog, dead_letters) in steps {
        assert_eq!(run(&format!("--{action} {id}")).0, status);
        let stats = billing.stats().await.unwrap().unwrap();
        assert_eq!((stats.backlog, stats.dead_letters), (backlog, dead_letters));
    }
    assert_eq!(cluster.run("dead-letters shop.orders unknown").0, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_are_cancelled_and_purged() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let node = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let queues = Queues::new(&node);
    queues.host(MemoryStore::new()).manage_dead_letters().await.unwrap();
    queues.consumer(ORDERS, "billing").create().await.unwrap();
    for number in 0..6 {
        let delay = std::time::Duration::from_secs(u64::from(number % 2) * 3600);
        queues.send(ORDERS, number / 2, &number).delay(delay).await.unwrap();
    }
    cluster.until("queues", |rows| rows.len() == 1 && rows[0]["delayed"] == 3);
    assert_eq!(cluster.run("purge shop.orders unknown").0, 1);
    assert_eq!(cluster.run("cancel shop.orders billing 1").1, "messages discarded: 2\n");
    assert_eq!(cluster.run("--json purge shop.orders billing").1.trim(), r#"{"discarded":4}"#);
    let stats = queues.stats(ORDERS).await.unwrap();
    assert_eq!((stats.delayed, stats.consumers["billing"].backlog), (0, 0));
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "shop.order")]
struct Order {
    note: Option<String>,
    lines: BTreeMap<String, (i64, f64)>,
    payments: Vec<Payment>,
}

#[derive(Serialize, Deserialize)]
enum Payment {
    Cash,
    Card { number: u64 },
}

/// Returns the content of a dead letter in the JSON of the tool, and its line of text.
async fn content_of<T: Message>(
    cluster: &Cluster,
    queues: &Queues,
    queue: &'static str,
    message: T,
) -> (Value, String) {
    queues.send(Queue::new(queue), "key", &message).await.unwrap();
    let worker =
        tokio::spawn(queues.consumer(Queue::<T>::new(queue), "billing").attempts(1).run(async |_| Err("declined")));
    cluster.until(&format!("queues {queue}"), |rows| {
        rows.len() == 1 && rows[0]["consumers"]["billing"]["dead_letters"] == 1
    });
    worker.abort();
    let run = |options: &str| cluster.run(&format!("dead-letters {queue} billing {options}")).1;
    assert!(!run("--json").contains("content"));
    let letter: Value = serde_json::from_str(&run("--content --json")).unwrap();
    assert_eq!(letter.get("content_error"), None);
    (letter["content"].clone(), run("--content").lines().nth(1).unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn content_of_dead_letters_is_shown_on_request() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let node = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let queues = Queues::new(&node);
    queues.host(MemoryStore::new()).show_dead_letters().await.unwrap();
    let order = Order {
        note: Some("\u{1b}[2J".to_owned()),
        lines: [("tea".to_owned(), (-2, 1.5))].into(),
        payments: vec![Payment::Cash, Payment::Card { number: u64::MAX }],
    };
    let expected = serde_json::to_value(&order).unwrap();
    let (content, text) = content_of(&cluster, &queues, "orders", order).await;
    assert_eq!((&content, text), (&expected, format!("  {expected}")));
    assert_eq!(content_of(&cluster, &queues, "numbers", u128::MAX).await.1, format!("  {}", u128::MAX));
    assert_eq!(content_of(&cluster, &queues, "files", Bytes::from_static(b"ab")).await.0, json!([97, 98]));
    assert_eq!(content_of(&cluster, &queues, "texts", "tea".to_owned()).await.0, "tea");
}

#[tokio::test(flavor = "multi_thread")]
async fn store_commands_say_that_a_cluster_has_no_store() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let directory = tempfile::tempdir().unwrap();
    for command in ["store status".to_owned(), format!("store backup {}/backup.db", directory.path().display())] {
        let (status, _, error) = cluster.run(&command);
        assert!(status == 1 && error.contains("has opened the file of a replicated store"), "{error}");
    }
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}
