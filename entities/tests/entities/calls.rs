//! Calls, limits and settings.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distribute::error::{CallError, RegistryError, SendError};
use distribute::{Address, CallContext, Effect, Message};
use distribute_entities::stats::{HostStats, HostStatus};
use distribute_entities::store::{Fault, Store, StoreOperation};
use distribute_entities::{Entities, EntityContext, HostError, RemoteStore, StoreError, entity};
use kit::{millis, secs, until};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, KIND};
use crate::log::Log;

fn assert_fails<T: std::fmt::Debug>(result: Result<T, CallError>, effect: Effect, cause: &str) {
    let error = result.unwrap_err();
    assert!(error.effect() == effect && error.to_string().contains(cause), "{error:?}");
}

fn delay_saves(operation: StoreOperation<'_>) -> Option<Fault> {
    matches!(operation, StoreOperation::Save(_)).then_some(Fault::Delay(millis(100)))
}

#[tokio::test(start_paused = true)]
async fn response_follows_the_save_and_reads_need_no_store() {
    let cluster = Cluster::new().await;
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    assert_eq!((log.numbers().await, cluster.stored("a").await), (Ok(vec![]), None));
    hosts[0].store.set_faults(delay_saves);
    let write = tokio::spawn(log.append(1).into_future());
    sleep(millis(20)).await;
    // A read of a change that is not saved waits too.
    assert_eq!((log.numbers().await, cluster.stored("a").await), (Ok(vec![1]), Some(vec![1])));
    assert_eq!(write.await.unwrap(), Ok(1));

    hosts[0].store.set_faults(|_| Some(Fault::Hang));
    assert_eq!(log.numbers().await, Ok(vec![1]));
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_saves_and_batches() {
    let cluster = Cluster::new().await;
    let hosts = cluster.hosts(1).await;
    hosts[0].store.set_faults(delay_saves);
    let calls = (0..1000).map(|number| hosts[0].logs.get(number % 100).append(number).into_future());
    assert!(calls.collect::<JoinSet<_>>().join_all().await.iter().all(Result::is_ok));
    let counters = hosts[0].stats().counters;
    assert!(counters.saves <= 300 && counters.save_batches <= 12, "{counters:?}");
    assert_eq!(cluster.stored("7").await.unwrap().len(), 10);
}

#[tokio::test(start_paused = true)]
async fn earlier_call_does_not_wait_for_a_slow_method() {
    let cluster = Cluster::new().await;
    let (_hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    log.numbers().await.unwrap();
    let started = Instant::now();
    let fast = async { (log.append_slowly(1, millis(10)).await, started.elapsed()) };
    let ((fast, elapsed), slow) = tokio::join!(biased; fast, log.append_slowly(2, secs(3)).into_future());
    assert_eq!((fast, slow), (Ok(1), Ok(2)));
    assert!(elapsed < millis(50), "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn panic_or_timeout_undoes_only_its_own_change() {
    strict_tokio::expect_panics("panic on purpose");
    let mut cluster = Cluster::new().await;
    cluster.settings = |hosting| hosting.method_timeout(secs(1));
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    log.numbers().await.unwrap();
    let results = tokio::join!(biased;
        log.append(1).into_future(), log.append_and_panic(2).into_future(), log.append(3).into_future());
    assert_eq!(results, (Ok(1), Err(CallError::Panicked), Ok(2)));
    assert_fails(log.append_slowly(4, secs(2)).await, Effect::Unknown, "has not ended within 1s");
    assert_eq!((log.numbers().await, cluster.stored("a").await), (Ok(vec![1, 3]), Some(vec![1, 3])));
    let counters = hosts[0].stats().counters;
    assert_eq!((counters.panics, counters.aborted_calls), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn cancellation_skips_a_queued_call_but_not_a_running_one() {
    let cluster = Cluster::new().await;
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    log.numbers().await.unwrap();
    let calls =
        async { tokio::join!(biased; log.append_slowly(1, secs(1)).into_future(), log.append(2).into_future()) };
    assert!(timeout(millis(100), calls).await.is_err());
    assert_eq!((log.numbers().await, cluster.stored("a").await), (Ok(vec![1]), Some(vec![1])));
    assert_eq!(hosts[0].stats().waiting, 0);
}

#[tokio::test(start_paused = true)]
async fn any_key_within_the_limit_works_and_a_longer_one_is_refused() {
    let cluster = Cluster::new().await;
    let _hosts = cluster.hosts(1).await;
    for key in ["", "\0", "'; DROP TABLE x; --", &"ä".repeat(127), &"k".repeat(255)] {
        assert_eq!(cluster.logs.get(key).append(1).await, Ok(1));
    }
    let result = cluster.logs.get("ä".repeat(128)).append(1).await;
    assert!(result.as_ref().is_err_and(CallError::is_permanent));
    assert_fails(result, Effect::NotDone, "key has 256 bytes, at most 255");
}

#[tokio::test(start_paused = true)]
async fn call_to_itself_fails_at_once() {
    let cluster = Cluster::new().await;
    let _hosts = cluster.hosts(1).await;
    let result = cluster.logs.get("a").relay(vec!["a".to_owned()]).timeout(millis(500)).await;
    assert!(result.unwrap().unwrap_err().contains("cannot call itself"));
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.odd")]
struct Odd {
    text: String,
    nested: Option<Box<Self>>,
    subscriber: Option<Address<String>>,
    #[serde(deserialize_with = "refuse_true")]
    is_spoilt: bool,
}

fn refuse_true<'de, D: serde::Deserializer<'de>>(format: D) -> Result<bool, D::Error> {
    if bool::deserialize(format)? { Err(serde::de::Error::custom("spoilt")) } else { Ok(false) }
}

#[entity]
impl Odd {
    async fn activated(&self) {
        tokio::task::yield_now().await;
    }

    fn fill(&mut self, len: usize) -> usize {
        std::mem::replace(&mut self.text, "x".repeat(len)).len()
    }

    fn spoil(&mut self) {
        self.is_spoilt = true;
    }

    fn nest(&mut self, levels: usize) {
        (0..levels).for_each(|_| self.nested = Some(Box::new(Self { nested: self.nested.take(), ..Self::default() })));
    }

    fn subscribe(&mut self, address: Address<String>) {
        self.subscriber = Some(address);
    }

    async fn notify(&self, context: &EntityContext, r#type: String) -> Result<(), String> {
        let (caller, greeting) = (CallContext::current().unwrap(), context.shared::<&str>().unwrap());
        let text = format!("{greeting} {type} from {} to {}", caller.caller().name().local(), context.key());
        self.subscriber.as_ref().ok_or("none")?.send(text).await.map_err(|error| error.to_string())
    }

    #[idempotent]
    async fn wait(&self, duration: Duration) {
        sleep(duration).await;
    }

    /// The names of the generated code are free.
    fn names(&self, key: u8, call: u8, state: u8, context: u8) -> [u8; 4] {
        assert!(key > 0, "panic on purpose");
        [key, call, state, context]
    }

    #[cfg(any())]
    fn disabled(&self, missing: Missing) {}
}

#[tokio::test(start_paused = true)]
async fn state_that_is_too_large_or_unreadable_is_not_saved() {
    strict_tokio::expect_panics("panic on purpose");
    let cluster = Cluster::new().await;
    let odds = Entities::<Odd>::new(&cluster.seed);
    odds.host(cluster.store.clone()).await.unwrap();
    let odd = odds.get("a");
    assert_eq!(odd.fill(1_000_000).await, Ok(0));
    assert_fails(odd.fill(1 << 20).await, Effect::Unknown, "not saved: state has 1048584 bytes, at most 1048576");
    assert_fails(odd.nest(100).await, Effect::Unknown, "not saved: cannot encode the state: value is nested");
    assert_fails(odd.spoil().await, Effect::Unknown, "not saved: the state could not be read again");
    // The text of the type's own error may quote a value.
    assert!(!odd.spoil().await.unwrap_err().to_string().contains("spoilt"));
    assert_eq!(odd.fill(1).await, Ok(1_000_000));
    assert_eq!(odd.names(0, 0, 0, 0).await, Err(CallError::Panicked));
    assert_eq!(odd.names(1, 2, 3, 4).await, Ok([1, 2, 3, 4]));
}

#[tokio::test(start_paused = true)]
async fn unreadable_state_fails_its_call_and_keeps_the_deferred_changes() {
    let cluster = Cluster::new().await;
    let odds = Entities::<Odd>::new(&cluster.seed);
    odds.host(cluster.store.clone()).save_every(secs(10)).await.unwrap();
    let odd = odds.get("a");
    assert_eq!(odd.fill(7).await, Ok(0));
    assert_fails(odd.spoil().await, Effect::Unknown, "the state could not be read again");
    sleep(secs(20)).await;
    assert_eq!(odd.fill(1).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn large_states_are_loaded_and_saved_through_a_remote_store() {
    let cluster = Cluster::new().await.with_served_store().await;
    let node = cluster.node(1).await;
    let odds = Entities::<Odd>::new(&node);
    odds.host(RemoteStore::new(&node, cluster.seed.name())).idle_timeout(secs(1)).await.unwrap();
    // Together they exceed the size of a message.
    for (len, earlier) in [(1_000_000, 0), (1, 1_000_000)] {
        let calls: JoinSet<_> = (0..18).map(|key| odds.get(key).fill(len).into_future()).collect();
        assert_eq!(calls.join_all().await, vec![Ok(earlier); 18]);
        until("all are passivated", || odds.stats().unwrap().active == 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stored_address_works_on_the_next_host_and_idempotent_call_follows() {
    let cluster = Cluster::new().await;
    let nodes = [cluster.node(1).await, cluster.node(2).await];
    for node in &nodes {
        Entities::<Odd>::new(node).host(cluster.store.clone()).shared("bye").shared("hello").await.unwrap();
    }
    let (odd, mut mailbox) = (Entities::<Odd>::new(&cluster.seed).get("a"), cluster.seed.mailbox());
    odd.subscribe(mailbox.address()).await.unwrap();
    let waiting = tokio::spawn(odd.wait(secs(3)).timeout(secs(10)).into_future());
    sleep(millis(100)).await;
    nodes[0].shutdown().await;
    assert_eq!(waiting.await.unwrap(), Ok(()));
    assert_eq!(odd.notify("news".to_owned()).await, Ok(Ok(())));
    assert_eq!(mailbox.recv().await.as_deref(), Some("hello news from seed to a"));
}

#[tokio::test(start_paused = true)]
async fn full_store_names_the_cause_and_changes_nothing() {
    let cluster = Cluster::new().await;
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    assert_eq!(log.append(1).await, Ok(1));
    let full = Fault::Fail(StoreError::Full("no space".to_owned()));
    hosts[0].store.set_faults(move |operation| {
        matches!(operation, StoreOperation::Save(_) | StoreOperation::Swap(_)).then(|| full.clone())
    });
    assert_fails(log.append(2).await, Effect::Unknown, "the change was not saved: store is full: no space");
    assert_eq!(log.numbers().await, Ok(vec![1]));
    sleep(secs(10)).await;
    assert_fails(log.append(3).await, Effect::NotDone, "has no lease: store is full: no space");
    hosts[0].store.clear_faults();
    assert_eq!((log.append(4).await, cluster.stored("a").await), (Ok(2), Some(vec![1, 4])));
}

#[tokio::test(start_paused = true)]
async fn write_that_may_still_arrive_is_repeated_while_the_store_is_full() {
    let cluster = Cluster::new().await;
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    assert_eq!(log.append(1).await, Ok(1));
    let (is_first, has_room_at) = (AtomicBool::new(true), Instant::now() + secs(2));
    hosts[0].store.set_faults(move |operation| match operation {
        StoreOperation::Save(_) if is_first.swap(false, Ordering::Relaxed) => Some(Fault::Late(secs(20))),
        StoreOperation::Save(_) if Instant::now() < has_room_at => Some(Fault::Fail(StoreError::Full(String::new()))),
        _ => None,
    });
    assert_eq!((log.append(2).await, cluster.stored("a").await), (Ok(2), Some(vec![1, 2])));
}

#[tokio::test(start_paused = true)]
async fn failing_loads_are_repeated_and_then_name_the_cause() {
    let cluster = Cluster::new().await;
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    let fail_loads = |fault: Fault, end: Instant| {
        hosts[0].store.set_faults(move |operation| {
            (matches!(operation, StoreOperation::Load(_)) && Instant::now() < end).then(|| fault.clone())
        });
    };
    fail_loads(Fault::Fail(StoreError::Unavailable("down".to_owned())), Instant::now() + secs(7));
    assert_fails(log.append(1).await, Effect::NotDone, "cannot load the state: store is unavailable: down");
    assert_eq!(log.append(2).await, Ok(1));

    // An entity whose callers have gone does not stay in memory.
    fail_loads(Fault::Hang, Instant::now() + secs(1000));
    assert_fails(cluster.logs.get("b").append(1).await, Effect::Unknown, "no response within 5s");
    sleep(secs(1)).await;
    assert_eq!(hosts[0].stats().active, 1);
}

#[tokio::test(start_paused = true)]
async fn method_is_dropped_when_the_lease_expires() {
    let cluster = Cluster::new().await;
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    log.numbers().await.unwrap();
    hosts[0].store.set_faults(|_| Some(Fault::Hang));
    let started = Instant::now();
    assert_fails(log.append_slowly(1, secs(20)).timeout(secs(30)).await, Effect::Unknown, "has no lease");
    assert!(started.elapsed() <= secs(5) && cluster.probe.seen().methods.open.is_empty());
}

#[tokio::test(start_paused = true)]
async fn deferred_saves_happen_at_the_interval_for_room_and_at_a_move() {
    strict_tokio::expect_panics("panic on purpose");
    let mut cluster = Cluster::new().await;
    cluster.settings = |hosting| hosting.save_every(secs(10)).max_active(1);
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    for number in 1..=9 {
        assert_eq!((log.append(number).await, cluster.stored("a").await), (Ok(number as usize), None));
        sleep(secs(1)).await;
    }
    sleep(secs(2)).await;
    assert_eq!((cluster.stored("a").await.unwrap().len(), hosts[0].stats().counters.saves), (9, 1));

    assert_eq!((log.append(10).await, log.append_and_panic(0).await), (Ok(10), Err(CallError::Panicked)));
    assert_eq!(log.append(11).await, Ok(11));
    assert_eq!(cluster.logs.get("b").append(1).timeout(secs(1)).await, Ok(1));
    assert_eq!((cluster.stored("a").await.unwrap().len(), cluster.stored("b").await), (11, None));
    hosts[0].node.shutdown().await;
    assert_eq!(cluster.stored("b").await, Some(vec![1]));
}

#[tokio::test(start_paused = true)]
async fn entities_are_passivated_in_the_order_of_their_last_calls() {
    let mut cluster = Cluster::new().await;
    cluster.settings = |hosting| hosting.max_active(3);
    let hosts = cluster.hosts(1).await;
    let active = || cluster.probe.seen().activations.open.keys().cloned().collect::<std::collections::BTreeSet<_>>();
    for key in ["a", "b", "c", "b", "a", "d"] {
        cluster.logs.get(key).numbers().await.unwrap();
    }
    assert_eq!(Vec::from_iter(active()), ["a", "b", "d"]);
    sleep(secs(100)).await;
    cluster.logs.get("b").numbers().await.unwrap();
    sleep(secs(22)).await;
    assert_eq!((Vec::from_iter(active()), hosts[0].stats().counters.passivations), (vec!["b".to_owned()], 3));
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_the_first_host_and_fails_without_one() {
    let cluster = Cluster::new().await;
    let log = cluster.logs.get("a");
    assert_fails(log.append(1).await, Effect::NotDone, "no live member hosts the kind \"test.log\"");
    let (result, host) = tokio::join!(log.append(2).into_future(), cluster.host(1));
    assert_eq!(result, Ok(1));

    // The last host leaves no row, so the next one starts at once.
    host.node.shutdown().await;
    assert_eq!(cluster.store.rows(KIND, "host/").await, Ok(vec![]));
    assert_eq!(host.logs.get("a").numbers().await, Err(SendError::Shutdown.into()));
    let _next = cluster.host(2).await;
    assert_eq!(log.append(3).timeout(secs(1)).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn failed_or_cancelled_start_leaves_nothing() {
    let cluster = Cluster::new().await;
    let (logs, store) = (&cluster.logs, cluster.store.connect());
    let invalid = logs.host(store.clone()).lease_duration(Duration::MAX).await.unwrap_err();
    assert_matches!(invalid, HostError::InvalidSetting(rule) if rule.contains("lease_duration"));
    for error in [StoreError::Denied("password".to_owned()), StoreError::Unavailable("refused".to_owned())] {
        let fault = Fault::Fail(error.clone());
        let broken = store.connect();
        broken.set_faults(move |_| Some(fault.clone()));
        assert_eq!(logs.host(broken).await, Err(HostError::Store(error)));
    }
    let error =
        distribute::Error::from(logs.host(RemoteStore::new(&cluster.seed, cluster.seed.name())).await.unwrap_err());
    assert!(error.to_string().contains("serves no store") && error.effect() == Effect::NotDone, "{error}");

    store.set_faults(|_| Some(Fault::Delay(millis(10))));
    assert!(timeout(millis(55), logs.host(store.clone())).await.is_err());
    sleep(secs(1)).await;
    assert_eq!((cluster.store.rows(KIND, "host/").await, logs.stats()), (Ok(vec![]), None));

    logs.host(store.clone()).idle_timeout(Duration::MAX).await.unwrap();
    assert_matches!(logs.host(store.clone()).await, Err(HostError::MethodTaken(_)));
    assert_eq!(logs.get("a").append(1).timeout(Duration::MAX).await, Ok(1));
    let other = cluster.node(1).await;
    let error = Entities::<Log>::new(&other).host(distribute_entities::MemoryStore::new()).await;
    assert_eq!(error, Err(HostError::OtherStore(cluster.seed.name().clone())));
    cluster.seed.drain().await;
    assert_eq!(Entities::<Odd>::new(&cluster.seed).host(store).await, Err(HostError::Node(RegistryError::Shutdown)));
}

#[tokio::test(start_paused = true)]
async fn host_does_not_keep_its_node_running() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    cluster.logs.get("a").append(1).await.unwrap();
    let (node, logs) = (host.node.downgrade(), host.logs.clone());
    drop(host);
    until("the entities are dropped", || cluster.probe.seen().activations.open.is_empty()).await;
    assert!(node.upgrade().is_none() && logs.stats().unwrap().lease.is_zero());
}

/// The other host must not give its shards to the dead one, although it sees only half of the hosts.
#[tokio::test(start_paused = true)]
async fn survivor_of_two_hosts_is_not_isolated() {
    let network = distribute::sim::Network::new(1);
    network.report_closed_ports();
    let cluster = Cluster::on(network, Default::default(), crate::cluster::SEED).await;
    let mut hosts = cluster.hosts(2).await;
    let released = hosts[0].stats().counters.shards_released;
    cluster.crash(hosts.remove(1));
    until("the survivor has all shards", || {
        assert_eq!(hosts[0].stats().status, HostStatus::Active);
        hosts[0].stats().shards == 1024
    })
    .await;
    assert_eq!(hosts[0].stats().counters.shards_released, released);
}

#[tokio::test(start_paused = true)]
async fn statistics_reach_other_nodes_and_the_recorder() {
    let recorder = kit::recorder::Recorder::default();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::new().await;
    let hosts = cluster.hosts(2).await;
    cluster.logs.get(cluster.key_on(hosts[0].node.name()).await).append(1).await.unwrap();
    sleep(secs(5)).await;

    let stats = cluster.seed.call(hosts[0].node.name(), HostStats::method(KIND).unwrap(), ()).await.unwrap();
    assert_eq!((stats.shards, stats.unowned_shards, stats.counters.saves), (512, 0, 1));
    assert!(stats.hosts.len() == 2 && stats.hosts.iter().all(|host| host.shards == 512 && host.is_renewing));
    let values = recorder.values();
    let value = |name| {
        let key = format!("distribute_entities_{name} n1@10.0.0.1:4370 test.log");
        values[&key]
    };
    assert_eq!(
        (value("saves_total"), value("shards_released_total"), f64::from_bits(value("shards"))),
        (1, 512, 512.0)
    );
    let documentation = include_str!("../../src/stats.rs");
    for name in values.keys().filter_map(|key| key.strip_prefix("distribute_entities_")?.split(' ').next()) {
        assert!(documentation.contains(&format!("`{name}`")), "the module `stats` does not list the metric {name}");
    }
    assert!(Entities::<Log>::new(&cluster.seed).stats().is_none());
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_the_successor_of_a_silent_host() {
    let cluster = Cluster::new().await;
    let mut hosts = cluster.hosts(3).await;
    let host = hosts.remove(1);
    let key = cluster.key_on(host.node.name()).await;
    cluster.logs.get(&key).append(0).await.unwrap();
    cluster.network.freeze(host.ip);
    host.store.set_faults(|_| Some(Fault::Hang));
    let mut writes = Vec::new();
    for number in 1..=100 {
        writes.push(tokio::spawn(cluster.logs.get(&key).append(number).timeout(secs(20)).into_future()));
        sleep(millis(50)).await;
    }
    for write in writes.drain(10..) {
        write.await.unwrap().unwrap();
    }
}
