//! Saves that are skipped, refused, divided or brought forward.

use std::sync::Arc;

use distribute::message::Envelope;
use distribute::{Config, Message, Node};
use distribute_entities::store::{Change, Fault, Store, StoreOperation};
use distribute_entities::{Entities, EntityContext, RemoteStore, StoreError, entity};
use kit::{ip, millis, secs, until};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, KIND, eager};
use crate::stores::{state, write};

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.lot")]
struct Lot {
    best: u64,
    text: String,
}

#[entity]
impl Lot {
    fn activated(&mut self, context: &EntityContext) {
        self.best += u64::from(context.key() == "hooked");
    }

    fn bid(&mut self, amount: u64) -> u64 {
        self.best = self.best.max(amount);
        self.best
    }

    fn fill(&mut self, len: usize) -> usize {
        std::mem::replace(&mut self.text, "x".repeat(len)).len()
    }
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "test.lot")]
struct NarrowLot {
    best: u32,
    text: String,
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "test.token")]
struct Token(u64);

impl Default for Token {
    fn default() -> Self {
        Self(fastrand::u64(..))
    }
}

#[entity]
impl Token {
    #[allow(clippy::needless_pass_by_ref_mut, reason = "it asks for a save")]
    fn issue(&mut self) -> u64 {
        self.0
    }
}

#[tokio::test(start_paused = true)]
async fn only_state_that_differs_from_the_store_is_written() {
    let cluster = Cluster::new().await;
    let lots = Entities::<Lot>::new(&cluster.seed);
    lots.host(cluster.store.clone()).idle_timeout(secs(1)).await.unwrap();
    let saves_of_bid = async |key, amount| {
        let before = lots.stats().unwrap().counters.saves;
        lots.get(key).bid(amount).await.unwrap();
        lots.stats().unwrap().counters.saves - before
    };
    assert_eq!([saves_of_bid("a", 0).await, saves_of_bid("a", 5).await, saves_of_bid("a", 4).await], [0, 1, 0]);
    until("it is passivated", || lots.stats().unwrap().active == 0).await;
    assert_eq!([saves_of_bid("a", 4).await, saves_of_bid("hooked", 0).await], [0, 1]);

    // The body is the same in both shapes.
    let narrow = Envelope::new(&NarrowLot { best: 5, text: String::new() }).unwrap().to_bytes();
    cluster.store.save("test.lot", &[write("narrow", 1, 0, Some(narrow))]).await.unwrap();
    assert_eq!([saves_of_bid("narrow", 0).await, saves_of_bid("narrow", 0).await], [1, 0]);

    // A stored key that returns to the default is written.
    assert_eq!((lots.get("b").fill(1).await, lots.get("b").fill(0).await), (Ok(0), Ok(1)));
    until("it is passivated", || lots.stats().unwrap().active == 0).await;
    assert_eq!(lots.get("b").fill(0).await, Ok(0));

    let tokens = Entities::<Token>::new(&cluster.seed);
    tokens.host(cluster.store.clone()).await.unwrap();
    tokens.get("a").issue().await.unwrap();
    assert!(state(&cluster.store, "test.token", "a").await.is_some());
}

#[tokio::test(start_paused = true)]
async fn method_without_a_change_waits_for_earlier_changes_and_needs_the_lease() {
    let cluster = Cluster::new().await;
    let lots = Entities::<Lot>::new(&cluster.seed);
    lots.host(cluster.store.clone()).await.unwrap();
    assert_eq!((lots.get("a").bid(1).await, lots.get("b").bid(1).await), (Ok(1), Ok(1)));
    cluster.store.set_faults(|_| Some(Fault::Hang));
    let (higher, lower) = tokio::join!(biased; lots.get("a").bid(9).into_future(), lots.get("a").bid(2).into_future());
    assert!(higher.is_err() && lower.is_err(), "{lower:?}");
    assert!(lots.get("b").bid(0).await.unwrap_err().to_string().contains("has no lease"));
}

#[tokio::test(start_paused = true)]
async fn active_entity_does_not_overwrite_a_restored_state() {
    let cluster = Cluster::new().await;
    let store = Arc::new(cluster.store.clone());
    cluster.logs.host(store.clone()).await.unwrap();
    let log = cluster.logs.get("a");
    log.append(1).await.unwrap();
    let backup = cluster.stored_bytes("a").await;
    let last = Arc::new(std::sync::Mutex::new(0));
    let seen = last.clone();
    store.set_faults(move |operation| {
        if let StoreOperation::Save([write]) = operation {
            *seen.lock().unwrap() = write.sequence;
        }
        None
    });
    // The write to another key uses up a sequence, which the restored state then gets.
    let restore = async || {
        cluster.logs.get("other").append(0).await.unwrap();
        let sequence = *last.lock().unwrap();
        store.save(KIND, &[write("a", 1, sequence, backup.clone())]).await.unwrap();
    };
    log.append(2).await.unwrap();
    restore().await;
    assert!(log.append(3).await.unwrap_err().to_string().contains("has changed since it was loaded"));
    assert_eq!((log.append(4).await, cluster.stored("a").await), (Ok(2), Some(vec![1, 4])));

    // With the rows of the backup, the host stops.
    restore().await;
    let row = store.rows(KIND, "host/").await.unwrap().remove(0);
    for (version, value) in [(row.version, None), (0, Some(row.value))] {
        assert_eq!(store.swap(KIND, &[Change { name: row.name.clone(), version, value }]).await, Ok(vec![true]));
    }
    until("the entities have left memory", || cluster.logs.stats().unwrap().active == 0).await;
    assert!(log.numbers().await.unwrap_err().to_string().contains("it has gone back"));
}

#[tokio::test(start_paused = true)]
async fn damaged_rows_fail_only_their_keys() {
    let errors = [StoreError::InvalidContent, StoreError::Denied, StoreError::Unavailable];
    for (error, fails_loads) in errors.into_iter().flat_map(|error| [(error, true), (error, false)]) {
        let cluster = Cluster::new().await;
        let host = cluster.host(1).await;
        host.store.set_faults(move |operation| {
            let is_damaged = match operation {
                StoreOperation::Load(keys) => fails_loads && keys.iter().any(|key| key.ends_with("77")),
                StoreOperation::Save(writes) => writes.iter().any(|write| write.key.ends_with("77")),
                _ => false,
            };
            Some(if is_damaged { Fault::Fail(error("damaged".to_owned())) } else { Fault::Delay(millis(2)) })
        });
        let calls: Vec<_> = (0..500).map(|key| tokio::spawn(host.logs.get(key).append(1).into_future())).collect();
        for (key, call) in calls.into_iter().enumerate() {
            let result = call.await.unwrap();
            assert_eq!(result.is_err(), key % 100 == 77, "{key}: {result:?}, {}", error(String::new()));
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn batches_fit_the_messages_of_the_host_and_of_the_server() {
    for (small_serves, defers) in [(false, false), (true, false), (false, true), (true, true)] {
        let cluster = Cluster::new().await;
        let mut config = Config::default();
        config.max_message_size = 128 * 1024;
        let builder = Node::member("small@10.0.0.1", cluster.cookie.clone()).config(config);
        let small = builder.network(&cluster.network.host(ip(1))).join(cluster.seed.name()).start().await.unwrap();
        let (server, host) = if small_serves { (&small, &cluster.seed) } else { (&cluster.seed, &small) };
        RemoteStore::serve(server, cluster.store.clone()).await.unwrap();
        let lots = Entities::<Lot>::new(host);
        let remote = RemoteStore::new(host, server.name());
        let hosting = lots.host(remote.clone()).idle_timeout(secs(1));
        if defers { hosting.save_every(secs(1)) } else { hosting }.await.unwrap();
        for (len, earlier) in [(20_000, 0), (130_000, 20_000), (1, 130_000)] {
            let calls: JoinSet<_> = (0..20).map(|key| lots.get(key).fill(len).into_future()).collect();
            assert_eq!(calls.join_all().await, vec![Ok(earlier); 20]);
            until("all are passivated", || lots.stats().unwrap().active == 0).await;
        }
        lots.get(0).fill(7).await.unwrap();
        assert!(lots.get(0).fill(132_000).await.unwrap_err().to_string().contains("was not saved"));
        assert_eq!(lots.get(0).fill(1).await, Ok(7));
        crate::transfers::many_keys_are_imported(&remote).await;
    }
}

#[tokio::test(start_paused = true)]
async fn deferred_changes_survive_a_stop_of_all_nodes_in_any_order() {
    for delay in [millis(0), millis(300), secs(2), secs(20)] {
        let mut cluster = Cluster::new().await.with_served_store().await;
        cluster.settings = |hosting| eager(hosting).save_every(secs(3600));
        let hosts = cluster.hosts(3).await;
        for key in 0..60 {
            hosts[0].logs.get(key).append(1).await.unwrap();
        }
        let running = tokio::spawn(hosts[0].logs.get(0).append_slowly(2, secs(25)).into_future());
        until("the method runs", || cluster.probe.seen().methods.started == 1).await;
        let mut stops = JoinSet::from_iter([cluster.seed.shutdown().into_future()]);
        sleep(delay).await;
        let late = hosts[0].logs.get("late").append(1).timeout(millis(100)).await;
        let later = hosts[0].logs.get(1).append(2).timeout(millis(100)).await;
        stops.extend(hosts.iter().map(|host| host.node.shutdown().into_future()));
        stops.join_all().await;
        for key in 0..60 {
            assert_eq!(cluster.stored(&key.to_string()).await.unwrap()[0], 1, "key {key} after {delay:?}");
        }
        assert_eq!(cluster.stored("late").await.is_some(), late.is_ok());
        assert_eq!(cluster.stored("1").await.unwrap().len(), later.unwrap_or(1));
        assert!(running.await.unwrap().is_err());
        assert_eq!(cluster.store.rows(KIND, "host/").await.unwrap().is_empty(), delay < millis(500));
    }
}

#[tokio::test(start_paused = true)]
async fn saves_are_deferred_again_after_a_restart_of_the_server() {
    let cluster = Cluster::new().await;
    let server = cluster.node(1).await;
    RemoteStore::serve(&server, cluster.store.clone()).await.unwrap();
    cluster.logs.host(RemoteStore::new(&cluster.seed, server.name())).save_every(secs(3600)).await.unwrap();
    let log = cluster.logs.get("a");
    log.append(1).await.unwrap();
    let started = Instant::now();
    server.shutdown().await;
    assert!(started.elapsed() < secs(1), "{:?}", started.elapsed());
    let server = cluster.node(1).await;
    RemoteStore::serve(&server, cluster.store.clone()).await.unwrap();
    sleep(secs(12)).await;
    assert_eq!((log.append(2).await, cluster.stored("a").await), (Ok(2), Some(vec![1])));
}

#[tokio::test(start_paused = true)]
async fn unreadable_key_is_counted_until_it_is_repaired() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    cluster.plant("a", "noise".into()).await;
    cluster.logs.get("a").numbers().await.unwrap_err();
    sleep(secs(130)).await;
    assert_eq!((host.stats().active, host.stats().unreadable), (0, Some(1)));
    cluster.store.save(KIND, &[write("a", 1, 1, None::<String>)]).await.unwrap();
    assert_eq!((cluster.logs.get("a").numbers().await, host.stats().unreadable), (Ok(vec![]), Some(0)));
}
