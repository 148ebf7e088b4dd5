//! Methods that use up tokio's budget in each poll.

use distribute::Message;
use distribute_entities::store::Store;
use distribute_entities::{Entities, RemoteStore, entity};
use kit::busy::{spin, with_running_clock};
use kit::secs;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::cluster::Cluster;

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.busy")]
struct Busy(u64);

#[entity]
impl Busy {
    fn count(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }

    async fn spin(&self) {
        spin().await;
    }
}

#[tokio::test(start_paused = true)]
async fn busy_method_ends_at_its_timeout() {
    let cluster = Cluster::new().await;
    let entities = Entities::<Busy>::new(&cluster.seed);
    entities.host(cluster.store.clone()).method_timeout(secs(1)).await.unwrap();
    let entity = entities.get("a");
    assert_eq!(entity.count().await, Ok(1));
    let error = with_running_clock(entity.spin()).await.unwrap_err();
    assert!(error.to_string().contains("has not ended within 1s"), "{error}");
    assert_eq!(entity.count().await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn deferred_change_is_saved_beside_a_busy_method_before_the_store_stops() {
    let cluster = Cluster::new().await;
    let server = cluster.node(1).await;
    RemoteStore::serve(&server, cluster.store.clone()).await.unwrap();
    let entities = Entities::<Busy>::new(&cluster.seed);
    entities.host(RemoteStore::new(&cluster.seed, server.name())).save_every(secs(3600)).await.unwrap();
    sleep(secs(12)).await;
    let is_stored = async || cluster.store.load(Busy::TAG, &["a".into()]).await.unwrap()[0].is_some();
    assert_eq!(entities.get("a").count().await, Ok(1));
    tokio::spawn(entities.get("a").spin().into_future());
    with_running_clock(sleep(secs(1))).await;
    assert!(!is_stored().await);
    with_running_clock(server.shutdown()).await;
    assert!(is_stored().await);
}
