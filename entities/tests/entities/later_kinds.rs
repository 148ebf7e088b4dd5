//! Programs that start several kinds in turn, after a crash of all hosts.

use std::time::Duration;

use distribute::{Message, Node};
use distribute_entities::store::Fault;
use distribute_entities::{Entities, MemoryStore, Queues, entity};
use futures_util::future::join_all;
use kit::{ip, millis, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;

macro_rules! kinds {
    ($($name:ident: $tag:literal,)*) => {$(
        #[derive(Clone, Default, Serialize, Deserialize, Message)]
        #[message(tag = $tag)]
        struct $name(u64);

        #[entity]
        impl $name {
            fn add(&mut self) -> u64 {
                self.0 += 1;
                self.0
            }
        }
    )*};
}

kinds! {
    First: "test.first",
    Second: "test.second",
    Third: "test.third",
}

/// Starts a node with four kinds.
async fn start(cluster: &Cluster, number: u8) -> (Node, MemoryStore) {
    let node = cluster.node(number).await;
    let store = cluster.store.connect();
    Entities::<First>::new(&node).host(store.clone()).await.unwrap();
    Entities::<Second>::new(&node).host(store.clone()).await.unwrap();
    Queues::new(&node).host(store.clone()).await.unwrap();
    Entities::<Third>::new(&node).host(store.clone()).await.unwrap();
    (node, store)
}

#[tokio::test(start_paused = true)]
async fn four_kinds_wait_for_one_lease_and_get_equal_shares() {
    let cluster = Cluster::new().await;
    let numbers = [1, 2, 3];
    let mut hosts = join_all(numbers.map(|number| start(&cluster, number))).await;
    for round in 1..=2 {
        assert_eq!(Entities::<Third>::new(&hosts[0].0).get("k").add().await, Ok(round));
        for (number, (_, store)) in numbers.into_iter().zip(&hosts) {
            cluster.network.kill(ip(number));
            store.set_faults(|_| Some(Fault::Hang));
        }
        let began = Instant::now();
        hosts = join_all(numbers.map(|number| start(&cluster, number))).await;
        assert!((secs(5)..secs(8)).contains(&began.elapsed()), "{:?}", began.elapsed());
        sleep(secs(2)).await;
        for (node, _) in &hosts {
            let shards = Entities::<Third>::new(node).stats().unwrap().shards;
            assert!((341..=342).contains(&shards), "{shards}");
        }
    }
}

/// The other node is no member, and only its first kind loses the store.
#[tokio::test(start_paused = true)]
async fn later_kind_keeps_the_lease_of_a_host_that_has_renewed_since() {
    for renewing in [millis(1500), secs(4), secs(60)] {
        let cluster = Cluster::new().await;
        let old = cluster.node(1).await;
        let stores = [cluster.store.connect(), cluster.store.connect()];
        Entities::<First>::new(&old).host(stores[0].clone()).await.unwrap();
        let second = Entities::<Second>::new(&old);
        second.host(stores[1].clone()).await.unwrap();
        let other = Cluster::on(cluster.network.clone(), cluster.store.connect(), 200).await;
        stores[0].set_faults(|_| Some(Fault::Hang));
        let store = stores[1].clone();
        tokio::spawn(async move {
            sleep(renewing).await;
            store.set_faults(|_| Some(Fault::Hang));
        });
        Entities::<First>::new(&other.seed).host(other.store.clone()).await.unwrap();
        let successor = Entities::<Second>::new(&other.seed);
        tokio::spawn(successor.host(other.store.clone()).into_future());
        while successor.stats().is_none_or(|stats| stats.shards == 0) {
            sleep(millis(10)).await;
        }
        assert_eq!(second.stats().unwrap().lease, Duration::ZERO, "{renewing:?}");
    }
}
