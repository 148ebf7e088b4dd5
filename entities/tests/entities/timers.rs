//! Durable timers.

use std::assert_matches;
use std::sync::Arc;

use distribute::message::Envelope;
use distribute::{Bytes, Cookie, Message, Node};
use distribute_entities::store::{Fault, Store, StoreOperation, TimedState};
use distribute_entities::{Entities, HostError, Hosting, MemoryStore, RemoteStore, StoreError};
use kit::{ip, millis, secs, until};
use tokio::time::{sleep, sleep_until};

use crate::alarm::{Alarm, Flaw, World};
use crate::cluster::Cluster;
use crate::plain::Plain;
use crate::stores::write;

/// A caller, and a host whose entities are passive after a second.
struct Site {
    cluster: Cluster,
    world: World,
    alarms: Entities<Alarm>,
    host: Node,
    /// The handle of the host.
    store: MemoryStore,
}

impl Site {
    async fn new(settings: fn(Hosting) -> Hosting) -> Self {
        let cluster = Cluster::new().await;
        let host = cluster.node(1).await;
        let store = cluster.store.connect();
        let world = World::new();
        settings(world.host(&host, store.clone()).idle_timeout(secs(1))).await.unwrap();
        Self { alarms: Entities::new(&cluster.seed), cluster, world, host, store }
    }

    async fn add_successor(&self) -> Node {
        let node = self.cluster.node(2).await;
        self.world.host(&node, self.cluster.store.clone()).await.unwrap();
        node
    }

    async fn until_second(&self, second: u64) {
        sleep_until(self.world.started + secs(second)).await;
    }

    async fn stored(&self, key: &str) -> TimedState {
        self.cluster.store.load_timed(Alarm::TAG, &[key.into()]).await.unwrap().remove(0)
    }

    /// Writes like a host that knows no timers.
    async fn plant(&self, key: &str, sequence: u64, state: Option<Bytes>) {
        assert_eq!(self.cluster.store.save(Alarm::TAG, &[write(key, 1, sequence, state)]).await, Ok(vec![true]));
    }

    fn oldest_overdue(&self) -> Option<(String, u64)> {
        let timers = Entities::<Alarm>::new(&self.host).stats().unwrap().timers.unwrap();
        timers.oldest_overdue.map(|(key, delay)| (key, delay.as_secs()))
    }
}

/// Runs a timer of a passive entity after a restart, on any store.
pub(crate) async fn timer_survives_a_restart(store: impl Store + Clone) {
    let world = World::new();
    for is_first in [true, false] {
        let node = Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
        world.host(&node, store.clone()).await.unwrap();
        let alarm = Entities::<Alarm>::new(&node).get("a");
        if is_first {
            alarm.set(1, secs(3600)).timeout(secs(60)).await.unwrap();
        } else {
            until("the timer runs", || !world.runs("ring").is_empty()).await;
            assert_eq!(alarm.rung().timeout(secs(60)).await, Ok(vec![1]));
        }
        node.shutdown().await;
        *world.origin.lock().unwrap() += secs(3600);
    }
}

#[tokio::test(start_paused = true)]
async fn passive_entities_run_on_time_on_both_sides_of_the_horizon() {
    let site = Site::new(|hosting| hosting).await;
    let delays = [0, 5, 29, 31, 59, 60, 61, 200];
    for delay in delays.into_iter().chain([1 << 36]) {
        site.alarms.get(delay).set(1, secs(delay)).await.unwrap();
    }
    site.until_second(300).await;
    assert_eq!(site.world.runs("ring"), delays);
    assert_eq!(site.stored("200").await.due, None);
    assert_eq!(Entities::<Alarm>::new(&site.host).stats().unwrap().active, 0);
}

#[tokio::test(start_paused = true)]
async fn timer_that_is_cancelled_in_the_queue_does_not_run() {
    let site = Site::new(|hosting| hosting).await;
    site.alarms.get("a").set(1, secs(1)).await.unwrap();
    assert_eq!(site.alarms.get("a").cancel(1, secs(2)).await, Ok(true));
    site.until_second(100).await;
    assert!(site.world.runs("ring").is_empty() && site.world.runs("early").is_empty());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn failing_timer_backs_off_while_the_others_continue() {
    strict_tokio::expect_panics("panic on purpose");
    for flaw in [Flaw::Panics, Flaw::Fails, Flaw::KeepsItsTime, Flaw::Hangs] {
        let site = Site::new(|hosting| hosting.method_timeout(millis(30))).await;
        site.alarms.get("a").set(1, secs(100)).await.unwrap();
        site.alarms.get("a").set_flaw(Some(flaw)).await.unwrap();
        site.until_second(820).await;
        assert_eq!(site.world.runs("flawed"), [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 811], "{flaw:?}");
        assert_eq!(site.world.runs("ring"), [100]);
        assert_eq!(site.stored("a").await.due.unwrap() / 1000, 1_800_001_111);
        assert_eq!(site.oldest_overdue(), Some(("a".to_owned(), 819)));
        site.alarms.get("a").set_flaw(Some(flaw)).await.unwrap();
        site.until_second(822).await;
        assert!(site.world.runs("flawed").ends_with(&[820, 821]));
        site.alarms.get("a").set_flaw(None).await.unwrap();
        assert_eq!(site.oldest_overdue(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn change_of_a_timer_is_saved_once_through_a_crash_before_or_after_its_save() {
    for (fault, runs) in [(Fault::Hang, 2), (Fault::DelayResponse(secs(60)), 1), (Fault::Delay(secs(20)), 2)] {
        let site = Site::new(|hosting| hosting.save_every(secs(3600))).await;
        let _successor = site.add_successor().await;
        site.alarms.get("a").set(1, secs(1)).await.unwrap();
        site.store.set_faults(move |operation| matches!(operation, StoreOperation::Save(_)).then(|| fault.clone()));
        site.until_second(2).await;
        site.cluster.network.kill(ip(1));
        site.store.set_faults(|_| Some(Fault::Hang));
        site.until_second(10).await;
        assert_eq!(site.world.runs("ring").len(), runs);
        site.until_second(100).await;
        assert_eq!(site.alarms.get("a").rung().await, Ok(vec![1]));
    }
}

#[tokio::test(start_paused = true)]
async fn timer_that_a_move_interrupts_runs_on_the_next_host() {
    let site = Site::new(|hosting| hosting).await;
    let _successor = site.add_successor().await;
    site.alarms.get("slow").set(1, secs(0)).await.unwrap();
    site.until_second(1).await;
    site.host.shutdown().await;
    site.until_second(20).await;
    assert_matches!(site.world.runs("ring")[..], [0, 3..=5]);
    assert_eq!(site.alarms.get("slow").rung().await, Ok(vec![1]));
}

#[tokio::test(start_paused = true)]
async fn timers_follow_steps_of_the_clock() {
    let site = Site::new(|hosting| hosting).await;
    site.alarms.get("a").set(1, secs(10)).await.unwrap();
    site.alarms.get("b").set(1, secs(86_400)).await.unwrap();
    *site.world.origin.lock().unwrap() -= secs(100);
    site.until_second(200).await;
    *site.world.origin.lock().unwrap() += secs(86_400);
    site.until_second(202).await;
    assert_eq!(site.world.runs("ring"), [110, 200]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn backlog_after_an_outage_runs_beside_calls() {
    let site = Site::new(|hosting| hosting.max_active(300).max_waiting(1)).await;
    let local = Entities::<Alarm>::new(&site.host);
    for key in 0..2500 {
        local.get(key).set(1, secs(100)).await.unwrap();
    }
    site.store.set_faults(|_| Some(Fault::Fail(StoreError::Unavailable("outage".to_owned()))));
    site.until_second(200).await;
    site.store.set_faults(|_| Some(Fault::Delay(millis(50))));
    until("the backlog starts", || !site.world.runs("ring").is_empty()).await;
    assert_eq!(local.get("other").rung().timeout(millis(500)).await, Ok(vec![]));
    site.until_second(210).await;
    assert_eq!(site.world.runs("ring").len(), 2500);
}

#[tokio::test(start_paused = true)]
async fn time_from_the_hook_is_saved_and_a_deleted_entity_stays_deleted() {
    let site = Site::new(|hosting| hosting).await;
    site.alarms.get("session").rung().await.unwrap();
    assert!(site.stored("session").await.due.is_some());
    // A page from before the deletion arrives after it.
    site.until_second(89).await;
    site.store
        .set_faults(|operation| matches!(operation, StoreOperation::Scan).then_some(Fault::DelayResponse(secs(3))));
    site.until_second(99).await;
    *site.world.origin.lock().unwrap() += secs(60);
    site.until_second(400).await;
    assert_eq!(site.world.runs("expire").len(), 1);
    assert_eq!(site.stored("session").await, TimedState::default());
}

#[tokio::test(start_paused = true)]
async fn index_follows_the_writes_of_a_host_without_timers() {
    let site = Site::new(|hosting| hosting).await;
    site.alarms.get("a").set(1, secs(50)).await.unwrap();
    sleep(secs(5)).await;
    site.plant("unindexed", 0, site.stored("a").await.state).await;
    site.alarms.get("unindexed").rung().await.unwrap();
    site.host.shutdown().await;
    site.plant("a", 1 << 62, None).await;
    let _successor = site.add_successor().await;
    site.until_second(100).await;
    assert_eq!(site.world.runs("ring"), [50]);
    assert_eq!(site.stored("a").await, TimedState::default());
}

#[tokio::test(start_paused = true)]
async fn unreadable_state_is_kept_and_postponed() {
    let mut site = Site::new(|hosting| hosting).await;
    site.alarms.get("a").set(1, secs(10)).await.unwrap();
    site.host.shutdown().await;
    let unreadable = Envelope::new(&7_u8).unwrap().to_bytes();
    site.plant("a", 1 << 62, Some(unreadable.clone())).await;
    site.host = site.add_successor().await;
    site.until_second(200).await;
    let stored = site.stored("a").await;
    assert_eq!(stored.state, Some(unreadable));
    // Eight attempts, which also wait for the backoff of activations.
    assert!((1_800_000_265..1_800_000_275).contains(&(stored.due.unwrap() / 1000)));
    assert_eq!(site.oldest_overdue(), Some(("a".to_owned(), 189)));
}

#[tokio::test(start_paused = true)]
async fn backoff_outlasts_new_times_from_the_hook() {
    strict_tokio::expect_panics("panic on purpose");
    let site = Site::new(|hosting| hosting).await;
    site.alarms.get("restless").rung().await.unwrap();
    site.until_second(20).await;
    assert_eq!(site.world.runs("flawed"), [0, 1, 3, 7, 15]);
    site.host.shutdown().await;
    assert_eq!(site.oldest_overdue(), None);
}

#[tokio::test(start_paused = true)]
async fn failure_while_the_clock_is_ahead_does_not_strand_a_timer() {
    let site = Site::new(|hosting| hosting).await;
    site.alarms.get("a").set_flaw(Some(Flaw::Fails)).await.unwrap();
    *site.world.origin.lock().unwrap() += secs(86_400);
    site.until_second(5).await;
    *site.world.origin.lock().unwrap() -= secs(86_400);
    site.until_second(10).await;
    assert!(site.world.runs("flawed").pop() >= Some(5));
}

#[tokio::test(start_paused = true)]
async fn timer_that_makes_progress_repeats_at_once_up_to_a_limit() {
    let site = Site::new(|hosting| hosting).await;
    site.alarms.get("endless").set_many(1).await.unwrap();
    site.until_second(10).await;
    assert_eq!(site.world.runs("ring"), [vec![0; 129], vec![1, 3, 7]].concat());
    site.alarms.get("one by one").set_many(300).await.unwrap();
    site.until_second(11).await;
    assert_eq!(site.world.runs("ring")[132..], [10; 300]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn watch_neither_revives_a_key_nor_postpones_its_timer() {
    for key in ["session", "sliding"] {
        let site = Site::new(|hosting| hosting).await;
        let mut watch = site.alarms.get(key).rung().watch();
        assert_eq!(watch.next().await, Some(Ok(vec![])));
        site.until_second(50).await;
        let _successor = site.add_successor().await;
        site.host.shutdown().await;
        site.until_second(400).await;
        assert_eq!(site.world.runs("expire"), [100], "{key}");
        assert_eq!(site.stored(key).await, TimedState::default());

        site.alarms.get(key).set(1, secs(0)).await.unwrap();
        assert_eq!(watch.next().await, Some(Ok(vec![1])));
        assert_eq!(watch.next().await, Some(Ok(vec![])));
        assert_eq!(site.world.runs("expire"), [100, 500], "{key}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn hanging_timers_leave_room_for_others() {
    let site = Site::new(|hosting| hosting).await;
    let local = Entities::<Alarm>::new(&site.host);
    for key in 0..2600 {
        local.get(key).set_flaw(Some(Flaw::Hangs)).await.unwrap();
    }
    let delays = [1, 20, 32, 64];
    for delay in delays {
        local.get("a").set(delay, secs(delay)).await.unwrap();
    }
    site.until_second(70).await;
    assert_eq!(site.world.runs("ring"), delays);
}

#[tokio::test(start_paused = true)]
async fn store_without_timers_hosts_only_other_kinds() {
    let cluster = Cluster::new().await;
    let store = Arc::new(Plain(MemoryStore::new()));
    RemoteStore::serve(&cluster.seed, store.clone()).await.unwrap();
    let node = cluster.node(1).await;
    let lacking = Err(HostError::Store(StoreError::Unsupported("scan_timers".to_owned())));
    assert_eq!(World::new().host(&node, store.clone()).await, lacking);
    assert_eq!(World::new().host(&node, RemoteStore::new(&node, cluster.seed.name())).await, lacking);
    cluster.logs.host(store).await.unwrap();
    sleep(secs(130)).await;
    assert_eq!(cluster.logs.get("a").append(1).await, Ok(1));
    assert_eq!(cluster.logs.stats().unwrap().counters.store_errors, 0);
}

#[tokio::test(start_paused = true)]
async fn full_store_fails_no_read_of_an_entity_whose_timer_is_due() {
    let site = Site::new(|hosting| hosting).await;
    // The hook of the second key sets a time at each activation.
    let keys = ["a", "sliding"];
    for key in keys {
        site.alarms.get(key).set(1, secs(5)).await.unwrap();
    }
    let full = Fault::Fail(StoreError::Full("injected".to_owned()));
    site.store.set_faults(move |operation| matches!(operation, StoreOperation::Save(_)).then(|| full.clone()));
    site.until_second(6).await;
    for key in keys.repeat(200) {
        let alarm = site.alarms.get(key);
        let (before, write, after) = tokio::join!(alarm.rung(), alarm.set(2, secs(1)), alarm.rung());
        assert_eq!([before, after], [Ok(vec![]), Ok(vec![])], "{key}");
        assert!(write.unwrap_err().to_string().contains("full"));
        sleep(millis(37)).await;
    }
    site.store.set_faults(|_| None);
    sleep(secs(300)).await;
    assert_eq!(site.alarms.get("a").rung().await, Ok(vec![1]));
}

#[derive(Default, serde::Serialize, serde::Deserialize, distribute::Message)]
#[message(tag = "test.ticker")]
struct Ticker {
    ticks: u32,
    next: Option<std::time::SystemTime>,
}

#[distribute_entities::entity]
impl Ticker {
    #[timer(at = self.next)]
    fn tick(&mut self, context: &distribute_entities::EntityContext) {
        self.ticks += 1;
        self.next = Some(context.now() + secs(2));
    }

    fn start(&mut self, context: &distribute_entities::EntityContext) {
        self.next = Some(context.now());
    }

    fn ticks(&self) -> u32 {
        self.ticks
    }
}

#[tokio::test(start_paused = true)]
async fn timers_follow_virtual_time_by_default() {
    let cluster = Cluster::new().await;
    let tickers = Entities::<Ticker>::new(&cluster.seed);
    tickers.host(cluster.store.clone()).await.unwrap();
    tickers.get("k").start().await.unwrap();
    sleep(secs(201)).await;
    assert_eq!(tickers.get("k").ticks().await, Ok(101));
}
