//! Starts, stops and crashes of programs that have no code for them.

use std::time::Duration;

use distribute::sim::Network;
use distribute::{Cookie, Message, Node, Retry};
use distribute_entities::stats::HostStatus;
use distribute_entities::store::{Fault, Store};
use distribute_entities::{Entities, EntityContext, Key, MemoryStore, entity};
use kit::{ip, millis, secs, until};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::Level;

use crate::cluster::{Cluster, balanced, eager};
use crate::log::Log;

#[tokio::test(start_paused = true)]
async fn first_call_succeeds_after_each_crash_of_a_single_host() {
    let network = Network::new(1);
    let store = MemoryStore::new();
    for (run, (number, lease)) in [(1, 5), (1, 60), (2, 5), (2, 5)].into_iter().enumerate() {
        let cluster = Cluster::on(network.clone(), store.connect(), number).await;
        cluster.logs.host(cluster.store.clone()).lease_duration(secs(lease)).await.unwrap();
        assert_eq!(cluster.logs.get("a").append(1).timeout(millis(500)).await, Ok(run + 1));
        network.kill(ip(number));
        cluster.store.set_faults(|_| Some(Fault::Hang));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn idempotent_call_with_retries_survives_a_kill_or_a_freeze() {
    for round in 0..20 {
        let cluster = Cluster::new().await.with_served_store().await;
        let mut hosts = cluster.hosts(2).await;
        let log = cluster.logs.get(cluster.key_on(hosts[0].node.name()).await);
        sleep(millis(50 * round)).await;
        log.append(1).await.unwrap();
        match round % 2 {
            0 => cluster.crash(hosts.remove(0)),
            _ => cluster.network.freeze(hosts[0].ip),
        }
        let once = log.append(2).retry(Retry::new()).into_future();
        let (read, once) = tokio::join!(log.numbers().idempotent().retry(Retry::new()).into_future(), once);
        assert_eq!((read, once.is_err()), (Ok(vec![1]), true), "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn retries_stop_at_the_budget_of_the_node() {
    let cluster = Cluster { settings: |hosting| hosting.max_waiting(1), ..Cluster::new().await };
    let host = cluster.host(1).await;
    tokio::spawn(cluster.logs.get("a").append_slowly(1, secs(4)).into_future());
    until("the method runs", || cluster.probe.seen().methods.started == 1).await;
    let calls: JoinSet<_> =
        (0..200).map(|key| cluster.logs.get(key).append(1).retry(Retry::new()).into_future()).collect();
    assert!(calls.join_all().await.iter().all(Result::is_err));
    let attempts = host.stats().counters.overloaded_calls;
    assert!((201..300).contains(&attempts), "{attempts}");
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.hop")]
struct Hop;

#[entity]
impl Hop {
    /// Waits, and calls the next key. The last one appends to a log.
    async fn pass(&self, context: &EntityContext, delay: Duration, mut keys: Vec<u64>) -> Result<(), String> {
        sleep(delay).await;
        let result = match keys.pop() {
            Some(next) => Entities::<Self>::new(context.node()).get(next).pass(delay, keys).await,
            None => Entities::<Log>::new(context.node()).get(context.key()).append(1).await.map(|_| Ok(())),
        };
        result.map_err(|error| error.to_string())?
    }
}

fn in_same_shard(key: u64) -> u64 {
    let shard = |key: u64| Key::from(key.to_string()).shard();
    (100_000 * (key + 1)..).find(|other| shard(*other) == shard(key)).unwrap()
}

/// The chains return to their first shard directly, or through any other shard and host.
#[tokio::test(start_paused = true)]
async fn stop_completes_methods_that_call_other_entities() {
    stop_during_chains(1, 200).await;
}

/// With few chains, some hosts have left before a chain needs their shards.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn stop_of_all_hosts_completes_methods_that_call_other_entities() {
    for chains in [2, 4, 200] {
        stop_during_chains(3, chains).await;
    }
}

async fn stop_during_chains(hosts_at_once: usize, chains: u64) {
    let cluster = Cluster::new().await;
    let hosts = cluster.hosts(3).await;
    let kinds: Vec<_> = hosts.iter().map(|host| Entities::<Hop>::new(&host.node)).collect();
    for hops in &kinds {
        eager(hops.host(cluster.store.clone())).await.unwrap();
    }
    until("equal shares", || kinds.iter().all(|hops| hops.stats().unwrap().shards > 340)).await;
    let hops = Entities::<Hop>::new(&cluster.seed);
    for stopped in hosts.chunks(hosts_at_once) {
        let chain = |key: u64| [in_same_shard(key), 1000 + key][..1 + key as usize % 2].to_vec();
        let calls: JoinSet<_> =
            (0..chains).map(|key| hops.get(key).pass(millis(400), chain(key)).into_future()).collect();
        until("all run", || kinds.iter().map(|hops| hops.stats().unwrap().waiting).sum::<u64>() >= chains).await;
        sleep(millis(50)).await;
        stopped.iter().map(|host| host.node.shutdown().into_future()).collect::<JoinSet<_>>().join_all().await;
        assert_eq!(calls.join_all().await, vec![Ok(Ok(())); chains as usize], "{}", stopped[0].node.name());
    }
    assert_eq!(cluster.store.rows("test.hop", "host/").await, Ok(vec![]));
}

#[tokio::test(start_paused = true)]
async fn endless_nested_calls_do_not_keep_a_shard_from_moving() {
    let cluster = Cluster::new().await;
    let nodes = [cluster.node(1).await, cluster.node(2).await];
    cluster.logs.host(cluster.store.clone()).await.unwrap();
    for node in &nodes {
        Entities::<Hop>::new(node).host(cluster.store.clone()).await.unwrap();
    }
    let end = Instant::now() + secs(8);
    let caller = |key: u64| {
        let hop = Entities::<Hop>::new(&cluster.seed).get(key);
        async move {
            while Instant::now() < end {
                assert_eq!(hop.pass(millis(150), vec![0]).await, Ok(Ok(())));
            }
        }
    };
    let callers: JoinSet<_> = (1..=6).map(caller).collect();
    sleep(secs(1)).await;
    kit::within(secs(4), nodes[0].shutdown()).await;
    callers.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn hosts_of_another_cluster_wait_and_both_sides_log_it() {
    let (log, _guard) = kit::log::Log::capture_target("distribute::entities", Level::WARN);
    let ours = Cluster::new().await;
    let theirs = Cluster::on(ours.network.clone(), ours.store.clone(), 251).await;
    let mut hosts = ours.hosts(2).await;
    let strangers = [theirs.host(11).await, theirs.host(12).await, theirs.host(13).await];
    sleep(secs(30)).await;
    assert_eq!(log.with_message("waiting, because another cluster owns the shards").len(), 6);
    assert_eq!(log.with_message("host of another cluster uses the store").len(), 6);
    assert!(theirs.logs.get("a").append(1).await.unwrap_err().to_string().contains("another cluster"));

    // The owners keep their shards through an outage of the store, a new cookie, a crash and a restart.
    hosts.iter().chain(&strangers).for_each(|host| host.store.set_faults(|_| Some(Fault::Hang)));
    sleep(secs(20)).await;
    hosts.iter().chain(&strangers).for_each(|host| host.store.clear_faults());
    let ours = Cluster { cookie: Cookie::generate(), ..ours };
    let trusts = [&ours.seed, &hosts[0].node, &hosts[1].node].map(Node::trust);
    for trust in &trusts {
        trust.accept(&ours.cookie).await.unwrap();
    }
    for trust in &trusts {
        trust.present(&ours.cookie).await.unwrap();
    }
    ours.crash(hosts.remove(0));
    hosts.push(ours.host(3).await);
    balanced(&hosts).await;
    hosts.remove(0).node.shutdown().await;
    sleep(secs(30)).await;
    assert_eq!(ours.logs.get("a").append(2).await, Ok(1));
    for stats in strangers.iter().map(|host| host.stats()) {
        assert_eq!((stats.status, stats.counters.shards_gained), (HostStatus::Joining, 0));
    }
    ours.crash(hosts.remove(0));
    balanced(&strangers).await;
    assert_eq!(theirs.logs.get("a").numbers().await, Ok(vec![2]));
    assert!(!log.text().contains("another store"), "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn hosts_that_start_together_with_different_stores_report_it() {
    let (log, _guard) = kit::log::Log::capture_target("distribute::entities", Level::ERROR);
    let cluster = Cluster::new().await;
    let nodes = [cluster.node(1).await, cluster.node(2).await];
    let logs = nodes.each_ref().map(Entities::<Log>::new);
    let [first, second] = logs.each_ref().map(|logs| logs.host(MemoryStore::new()).into_future());
    tokio::try_join!(first, second).unwrap();
    let others = |at: usize| logs[at].stats().unwrap().other_stores.unwrap();
    kit::within(secs(1), until("both report it", || others(0) == [nodes[1].id()] && others(1) == [nodes[0].id()]))
        .await;
    sleep(secs(10)).await;
    assert_eq!(log.with_message("host uses another store, and serves the same keys").len(), 2);
    nodes[1].shutdown().await;
    until("the report ends", || others(0).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn moves_of_shards_are_logged() {
    let cluster = Cluster::new().await;
    let mut hosts = cluster.hosts(1).await;
    let (log, _guard) = kit::log::Log::capture_target("distribute::entities", Level::DEBUG);
    hosts.push(cluster.host(2).await);
    balanced(&hosts).await;
    let moved = hosts[1].stats().counters.shards_gained as usize;
    assert!(moved > 0);
    assert_eq!(["shard closing", "shard opened"].map(|message| log.with_message(message).len()), [moved; 2]);
}
