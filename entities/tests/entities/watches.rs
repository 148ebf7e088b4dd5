//! Live views, and effects after a save.

use std::collections::{BTreeSet, HashMap};

use distribute::error::{CallError, SendError};
use distribute::trace::TraceId;
use distribute::{Message, Node};
use distribute_entities::store::{Fault, StoreOperation};
use distribute_entities::{Entities, EntityContext, MemoryStore, StoreError, WatchEvent, entity};
use kit::{millis, secs, within};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, RECOVERY};
use crate::log::Log;

fn fail_saves(store: &MemoryStore, fault: Fault) {
    store.set_faults(move |operation| matches!(operation, StoreOperation::Save(_)).then(|| fault.clone()));
}

fn reads(node: &Node) -> u64 {
    node.stats().methods.iter().find(|method| method.name == "test.log.numbers").unwrap().calls
}

#[tokio::test(start_paused = true)]
async fn watcher_sees_only_saved_changes_and_keeps_no_entity_active() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    let log = cluster.logs.get("a");
    let mut watch = log.numbers().watch();
    assert_eq!(watch.next().await, Some(Ok(vec![])));
    fail_saves(&host.store, Fault::Fail(StoreError::Full("injected".to_owned())));
    log.append(1).await.unwrap_err();
    assert!(timeout(secs(200), watch.next()).await.is_err());
    assert_eq!(host.stats().active, 0);
    fail_saves(&host.store, Fault::Delay(secs(2)));
    tokio::spawn(log.append(2).into_future());
    assert!(timeout(secs(2), watch.next()).await.is_err());
    assert_eq!(within(millis(20), watch.next()).await, Some(Ok(vec![2])));
    log.delete().await.unwrap();
    assert_eq!(within(millis(20), watch.next()).await, Some(Ok(vec![])));
}

#[tokio::test(start_paused = true)]
async fn equal_watches_share_their_calls_and_slow_ones_skip() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    let log = cluster.logs.get("a");
    let mut watches = Vec::new();
    for number in 1..=50 {
        log.append(number).await.unwrap();
        let mut watch = log.numbers().watch();
        assert_eq!(watch.next().await.unwrap().unwrap().last(), Some(&number));
        watches.push(watch);
    }
    sleep(secs(1)).await;
    let before = reads(&host.node);
    log.append(51).await.unwrap();
    sleep(secs(10)).await;
    assert_eq!(reads(&host.node) - before, 1);
    assert_eq!(host.node.stats().calls.handlers, 1);
    for mut watch in watches {
        assert_eq!(watch.next().await.unwrap().unwrap().len(), 51);
    }
    sleep(secs(1)).await;
    assert_eq!(host.node.stats().calls.handlers, 0);
}

#[tokio::test(start_paused = true)]
async fn watch_survives_a_move_a_pause_a_crash_and_a_time_without_hosts() {
    let cluster = Cluster::new().await;
    let mut owner = cluster.host(1).await;
    let log = cluster.logs.get("a");
    let mut watch = log.numbers().watch();
    assert_eq!(watch.next().await, Some(Ok(vec![])));
    for (event, number) in ["move", "pause", "crash", "gap"].into_iter().zip(2..) {
        match event {
            "crash" => cluster.crash(owner),
            "pause" => {
                owner.store.set_faults(|_| Some(Fault::Hang));
                cluster.network.freeze(owner.ip);
            }
            "move" => within(secs(1), owner.node.shutdown()).await,
            _ => owner.node.shutdown().await,
        }
        if event == "gap" {
            sleep(secs(120)).await;
        }
        owner = cluster.host(number).await;
        let len = owner.logs.get("a").append(1).timeout(RECOVERY).await.unwrap();
        assert_eq!(within(secs(3), watch.next()).await.unwrap().unwrap().len(), len, "{event}");
    }
    cluster.seed.shutdown().await;
    assert_eq!(within(secs(2), watch.next()).await, Some(Err(CallError::NotSent(SendError::Shutdown))));
    assert_eq!(watch.next().await, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn watches_of_many_keys_count_as_streams() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    let mut watches = Vec::new();
    for key in 0..host.node.config().rpc.max_handlers_per_peer + 10 {
        let mut watch = cluster.logs.get(key).numbers().watch();
        assert_eq!(watch.next().await, Some(Ok(vec![])));
        watches.push(watch);
    }
    sleep(secs(5)).await;
    assert!(host.node.stats().calls.handlers >= watches.len());
    assert_eq!(host.node.stats().calls.overloaded, 0);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn watching_nodes_retry_at_different_times_after_an_outage() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    let mut watchers = Vec::new();
    for number in 100..200 {
        let node = cluster.node(number).await;
        let mut watch = Entities::<Log>::new(&node).get("a").numbers().watch();
        assert_eq!(watch.next().await, Some(Ok(vec![])));
        watchers.push((node, watch));
    }
    host.node.shutdown().await;
    sleep(secs(5)).await;
    let (log, _guard) = kit::log::Log::capture_target("distribute::node", tracing::Level::DEBUG);
    let mut retries = Vec::new();
    for _ in 0..50 {
        sleep(millis(20)).await;
        retries.push(log.with_message("waiting to retry").len());
    }
    assert!(retries[49] >= watchers.len());
    assert!(BTreeSet::from_iter(&retries).len() >= 40, "most intervals have a retry: {retries:?}");
}

#[tokio::test(start_paused = true)]
async fn watch_that_cannot_start_names_the_cause() {
    let cluster = Cluster::new().await;
    let mut watch = cluster.logs.get("a").numbers().watch();
    assert!(timeout(secs(29), watch.next()).await.is_err());
    assert!(within(secs(7), watch.next()).await.unwrap().unwrap_err().to_string().contains("no live member hosts"));
    let _host = cluster.host(1).await;
    let error = cluster.logs.get("a").append(1).watch().next().await.unwrap().unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("`&self`"));
    assert_eq!(cluster.stored("a").await, None);
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.score")]
struct Score(u64);

/// Has neither `Clone` nor `PartialEq`.
#[derive(Serialize, Deserialize)]
struct Opaque(serde_json::Value);

#[entity]
impl Score {
    fn add(&mut self, context: &EntityContext, points: u64) {
        tracing::info!("adding");
        if let Some(saved) = context.shared::<UnboundedSender<u64>>().cloned() {
            context.after_save(move || saved.send(points).unwrap());
        }
        self.0 = self.0.checked_add(points).expect("the score is too high");
    }

    fn table(&self, unit: u64) -> HashMap<u64, u64> {
        (0..20).map(|key| (key, self.0 / unit)).collect()
    }

    async fn opaque(&self) -> Opaque {
        tokio::task::yield_now().await;
        Opaque((self.0 / 10).into())
    }
}

#[tokio::test(start_paused = true)]
async fn unchanged_results_are_not_repeated() {
    strict_tokio::expect_panics("divide by zero");
    let cluster = Cluster::new().await;
    let scores = Entities::<Score>::new(&cluster.seed);
    scores.host(MemoryStore::new()).await.unwrap();
    let score = scores.get("a");
    let [mut ones, mut tens, mut panicking] = [1, 10, 0].map(|unit| score.table(unit).watch());
    let mut opaque = score.opaque().watch();
    assert_eq!(panicking.next().await, Some(Err(CallError::Panicked)));
    for points in 0..12 {
        assert_eq!(ones.next().await.unwrap().unwrap()[&0], points);
        let changed = (points % 10 == 0).then_some(points / 10);
        assert_eq!(timeout(secs(1), tens.next()).await.ok().map(|table| table.unwrap().unwrap()[&0]), changed);
        assert_eq!(timeout(secs(1), opaque.next()).await.ok().and_then(|it| it.unwrap().unwrap().0.as_u64()), changed);
        score.add(1).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn effects_run_after_their_save_or_never() {
    strict_tokio::expect_panics("the score is too high");
    for is_deferred in [false, true] {
        let cluster = Cluster::new().await;
        let scores = Entities::<Score>::new(&cluster.seed);
        let (sender, mut saved) = unbounded_channel::<u64>();
        let hosting = scores.host(cluster.store.clone()).shared(sender);
        if is_deferred { hosting.save_every(secs(10)) } else { hosting }.await.unwrap();
        let score = scores.get("a");
        score.add(1).await.unwrap();
        score.add(2).await.unwrap();
        assert_eq!(saved.is_empty(), is_deferred);
        assert_eq!([saved.recv().await, saved.recv().await], [Some(1), Some(2)]);
        assert_eq!(score.add(u64::MAX).await, Err(CallError::Panicked));
        fail_saves(&cluster.store, Fault::Fail(StoreError::Full("injected".to_owned())));
        assert_eq!(score.add(3).await.is_ok(), is_deferred);
        assert!(timeout(secs(60), saved.recv()).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn log_events_of_a_method_have_its_trace_key_and_name() {
    let (log, _guard) = kit::log::Log::capture_target("", tracing::Level::INFO);
    let cluster = Cluster::new().await;
    let scores = Entities::<Score>::new(&cluster.seed);
    scores.host(MemoryStore::new()).await.unwrap();
    let id = TraceId::generate();
    id.scope(scores.get("a").add(1).into_future()).await.unwrap();
    let (_, span) = log.only("adding").spans.remove(0);
    assert_eq!(["method", "key", "trace_id"].map(|field| &*span[field]), ["test.score.add", "a", &id.to_string()]);
}

#[tokio::test(start_paused = true)]
async fn present_value_follows_the_entity_without_a_reader() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    let log = cluster.logs.get("a");
    let mut numbers = log.numbers().watch();
    let events = log.numbers().watch_events();
    assert_eq!(numbers.get(), None);
    for count in 1..=2 {
        log.append(7).await.unwrap();
        within(millis(200), kit::until("it has changed", || numbers.get() == Some(vec![7; count]))).await;
    }
    assert_eq!(numbers.next().await, Some(Ok(vec![7, 7])));
    assert_eq!(events.get(), Some(WatchEvent::Current(vec![7, 7])));

    host.node.shutdown().await;
    kit::until("it is cut off", || matches!(events.get(), Some(WatchEvent::CutOff(_)))).await;
    assert_eq!(numbers.get(), Some(vec![7, 7]));
    cluster.seed.shutdown().await;
    numbers.next().await.unwrap().unwrap_err();
    assert_eq!(numbers.get(), None);
}
