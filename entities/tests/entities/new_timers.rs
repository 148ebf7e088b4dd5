//! Timers for keys that a build without them has stored.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use distribute::{Message, Node};
use distribute_entities::store::{Store, StoreOperation, keys};
use distribute_entities::{Entities, EntityContext, MemoryStore, entity};
use futures_util::TryStreamExt;
use kit::{millis, secs, within};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::cluster::{Cluster, eager};

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.basket")]
struct Untimed {
    expires: Option<SystemTime>,
}

#[entity]
impl Untimed {
    fn expire_in(&mut self, context: &EntityContext, seconds: u64) {
        self.expires = Some(context.now() + secs(seconds));
    }
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.basket")]
struct Basket {
    expires: Option<SystemTime>,
}

#[entity]
impl Basket {
    fn has_time(&self) -> bool {
        self.expires.is_some()
    }

    #[timer(at = self.expires)]
    fn expire(&mut self, context: &EntityContext) {
        self.expires = None;
        context.delete();
    }
}

const DAY: u64 = 86_400;

/// Runs a host without the timer, which sets the times of the keys with these numbers.
async fn store_untimed(cluster: &Cluster, numbers: std::ops::Range<u64>, seconds: u64) {
    let node = cluster.node(1).await;
    let baskets = Entities::<Untimed>::new(&node);
    baskets.host(cluster.store.connect()).await.unwrap();
    for number in numbers {
        baskets.get(number).expire_in(seconds).await.unwrap();
    }
    node.shutdown().await;
}

async fn host(cluster: &Cluster, number: u8, store: MemoryStore) -> Node {
    let node = cluster.node(number).await;
    eager(Entities::<Basket>::new(&node).host(store)).await.unwrap();
    node
}

async fn count(cluster: &Cluster) -> usize {
    keys(&cluster.store, Basket::TAG, "").try_collect::<Vec<_>>().await.unwrap().len()
}

#[tokio::test(start_paused = true)]
async fn new_timer_runs_for_idle_keys_also_after_a_rollback() {
    let cluster = Cluster::new().await;
    store_untimed(&cluster, 0..1100, 20).await;
    store_untimed(&cluster, 2000..2100, DAY).await;
    let node = host(&cluster, 2, cluster.store.connect()).await;
    assert_eq!(within(millis(100), Entities::<Basket>::new(&node).get(2000).has_time()).await, Ok(true));
    sleep(secs(30)).await;
    assert_eq!(count(&cluster).await, 100);
    node.shutdown().await;

    // The index has a later time for half of these keys, and lacks the others.
    store_untimed(&cluster, 2050..2150, 1).await;
    let _node = host(&cluster, 2, cluster.store.connect()).await;
    sleep(secs(10)).await;
    assert_eq!(count(&cluster).await, 50);
}

#[tokio::test(start_paused = true)]
async fn stored_keys_are_read_only_once() {
    let cluster = Cluster::new().await;
    store_untimed(&cluster, 0..100, DAY).await;
    let mut last = host(&cluster, 2, cluster.store.connect()).await;
    let loads = Arc::new(AtomicUsize::new(0));
    for number in 3..6 {
        sleep(secs(10)).await;
        let (store, loads) = (cluster.store.connect(), loads.clone());
        store.set_faults(move |operation| {
            if let StoreOperation::Load(keys) = operation {
                loads.fetch_add(keys.iter().filter(|key| !key.is_empty()).count(), Ordering::Relaxed);
            }
            None
        });
        let next = host(&cluster, number, store).await;
        sleep(secs(10)).await;
        std::mem::replace(&mut last, next).shutdown().await;
    }
    sleep(secs(10)).await;
    assert_eq!(loads.load(Ordering::Relaxed), 0);
    assert_eq!(cluster.store.rows(Basket::TAG, "timers/").await.unwrap().len(), 1);
}
