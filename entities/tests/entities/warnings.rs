//! Warnings about missing protections of stored values.

use std::any::type_name;
use std::sync::Arc;

use distribute::sim::Network;
use distribute::{Cookie, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, MemoryStore, Queue, Queues};
use kit::ip;
use tracing::Level;

use crate::cluster::Cluster;
use crate::log::Log;
use crate::plain::Plain;

const UNCHECKED: &str = "store saves without a check for conflicts";
const NUMBERS: Queue<u64> = Queue::new("numbers");

async fn save_twice(node: &Node, store: impl Store) {
    let logs = Entities::<Log>::new(node);
    logs.host(store).await.unwrap();
    logs.get("a").append(1).await.unwrap();
    logs.get("a").append(2).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn member_with_a_complete_store_does_not_warn() {
    let (log, _guard) = kit::log::Log::capture(Level::WARN);
    let host = Network::new(1).host(ip(1));
    let node = Node::member("a@10.0.0.1", Cookie::generate()).network(&host).start().await.unwrap();
    save_twice(&node, Arc::new(MemoryStore::new())).await;
    let queues = Queues::new(&node);
    queues.host(MemoryStore::new()).await.unwrap();
    queues.send(NUMBERS, "k", &1).await.unwrap();
    assert!(log.lines().is_empty(), "{log:?}");
}

#[tokio::test(start_paused = true)]
async fn store_without_checked_saves_warns_once() {
    let (log, _guard) = kit::log::Log::capture(Level::WARN);
    let cluster = Cluster::new().await;
    // No other test may use this type, because a process warns once.
    save_twice(&cluster.seed, Plain(Arc::new(MemoryStore::new()))).await;
    assert_eq!(log.only(UNCHECKED).field("store"), type_name::<Plain<Arc<MemoryStore>>>());
}
