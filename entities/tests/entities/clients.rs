//! Clients that call rarely, are idle, are cut off, or host by mistake.

use std::assert_matches;

use distribute::Node;
use distribute::sim::Conditions;
use distribute_entities::store::Fault;
use distribute_entities::{Entities, HostError, MemoryStore, WatchEvent};
use kit::{ip, millis, print_measurement, secs, until, within};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, RECOVERY, SEED};
use crate::log::Log;

const SHOP: u8 = 100;
const SERVERS: [u8; 4] = [1, 2, 3, SEED];

/// Starts a client with a round trip of 100 ms.
async fn shop(cluster: &Cluster) -> Node {
    let path = Conditions::default().latency(millis(50));
    for server in SERVERS {
        cluster.network.set_conditions_between(ip(SHOP), ip(server), path.clone());
        cluster.network.set_conditions_between(ip(server), ip(SHOP), path.clone());
    }
    let builder = Node::member(format!("shop@{}", ip(SHOP)), cluster.cookie.clone()).client();
    builder.network(&cluster.network.host(ip(SHOP))).join(cluster.seed.name()).start().await.unwrap()
}

/// Returns the bytes of a node in five minutes.
async fn traffic(node: &Node) -> f64 {
    let connections = || node.stats().peers.into_iter().filter_map(|peer| peer.connection);
    let bytes = || connections().map(|it| it.bytes_sent + it.bytes_received).sum::<u64>();
    sleep(secs(20)).await;
    let before = bytes();
    sleep(secs(300)).await;
    (bytes() - before) as f64
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn idle_watches_add_at_most_a_tenth_to_the_traffic() {
    let cluster = Cluster::new().await;
    let hosts = cluster.hosts(3).await;
    let shop = shop(&cluster).await;
    let without = traffic(&shop).await;
    let mut watches = Vec::new();
    for host in &hosts {
        let mut watch = Entities::<Log>::new(&shop).get(cluster.key_on(host.node.name()).await).numbers().watch();
        assert_eq!(watch.next().await, Some(Ok(vec![])));
        watches.push(watch);
    }
    let ratio = traffic(&shop).await / without;
    print_measurement(format!("traffic of a client with an idle watch on each host: {ratio:.2} times"));
    assert!(ratio <= 1.1);
}

#[tokio::test(start_paused = true)]
async fn idle_watch_follows_its_key_from_a_failed_host() {
    for is_frozen in [false, true] {
        let cluster = Cluster::new().await;
        let hosts = cluster.hosts(2).await;
        let key = cluster.key_on(hosts[0].node.name()).await;
        let mut watch = cluster.logs.get(&key).numbers().watch();
        assert_eq!(watch.next().await, Some(Ok(vec![])));
        sleep(secs(60)).await;
        hosts[0].store.set_faults(|_| Some(Fault::Hang));
        if is_frozen {
            cluster.network.freeze(hosts[0].ip);
        }
        sleep(secs(5)).await;
        hosts[1].logs.get(&key).append(1).timeout(RECOVERY).await.unwrap();
        assert_eq!(within(secs(1), watch.next()).await, Some(Ok(vec![1])));
    }
}

#[tokio::test(start_paused = true)]
async fn rare_call_takes_one_round_trip() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    let shop = shop(&cluster).await;
    let log = Entities::<Log>::new(&shop).get("a");
    log.append(1).await.unwrap();
    for _ in 0..10 {
        sleep(secs(20)).await;
        within(millis(110), log.numbers().idempotent()).await.unwrap();
        sleep(secs(20)).await;
        shop.ping(host.node.name()).await.unwrap();
        within(millis(110), log.append(1)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn rare_call_waits_for_the_successor_of_a_failed_host() {
    for is_idempotent in [false, true] {
        for delay in [3600, 4200, 6500] {
            let cluster = Cluster::new().await;
            let hosts = cluster.hosts(2).await;
            let call = cluster.logs.get(cluster.key_on(hosts[0].node.name()).await).append(1);
            sleep(secs(20)).await;
            hosts[0].store.set_faults(|_| Some(Fault::Hang));
            cluster.network.freeze(hosts[0].ip);
            let failed = Instant::now();
            sleep(millis(delay)).await;
            let result = if is_idempotent { call.idempotent() } else { call }.await;
            let case = format!("idempotent: {is_idempotent}, after {delay} ms");
            assert!(
                result == Ok(1) && failed.elapsed() < millis(delay.max(5000) + 200),
                "{case}: {result:?} {:?}",
                failed.elapsed()
            );
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn client_with_its_own_store_disturbs_neither_hosts_nor_callers() {
    for count in [2, 1] {
        let cluster = Cluster::new().await;
        let mut hosts = cluster.hosts(count).await;
        cluster.logs.get("a").append(1).await.unwrap();
        cluster.network.partition(&[ip(SHOP)], &SERVERS.map(ip));
        let shop = shop(&cluster).await;
        let mistaken = Entities::<Log>::new(&shop);
        mistaken.host(MemoryStore::new()).await.unwrap();
        let mut watch = mistaken.get("a").numbers().watch();
        assert_eq!(watch.next().await, Some(Ok(vec![])));
        cluster.network.heal_all();
        until("the conflict is reported", || hosts[0].stats().other_stores == Some(vec![shop.id()])).await;

        hosts.remove(0).node.shutdown().await;
        let restarted = cluster.host(1).await;
        until("it is still reported", || restarted.stats().other_stores == Some(vec![shop.id()])).await;
        assert_eq!(within(secs(5), watch.next()).await, Some(Ok(vec![1])));
        let newcomer = cluster.node(3).await;
        for caller in [&newcomer, &cluster.seed, &shop].repeat(10) {
            assert_eq!(Entities::<Log>::new(caller).get("a").numbers().await, Ok(vec![1]));
            sleep(secs(2)).await;
        }
        let third_store = Entities::<Log>::new(&newcomer).host(MemoryStore::new()).await;
        assert_matches!(third_store, Err(HostError::OtherStore(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn server_with_an_unused_store_does_not_displace_a_client() {
    let cluster = Cluster::new().await;
    let shop = shop(&cluster).await;
    Entities::<Log>::new(&shop).host(cluster.store.connect()).await.unwrap();
    assert_eq!(cluster.logs.get("a").append(1).await, Ok(1));
    assert_eq!(cluster.logs.host(MemoryStore::new()).await, Err(HostError::OtherStore(shop.name().clone())));

    // A client that shares the store replaces a server without a lease.
    let server = cluster.host(1).await;
    sleep(secs(5)).await;
    assert_eq!(cluster.logs.get("a").append(1).await, Ok(2));
    server.store.set_faults(|_| Some(Fault::Hang));
    sleep(2 * RECOVERY).await;
    assert_eq!(cluster.logs.get("a").append(1).await, Ok(3));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn watch_events_report_each_outage_once_and_then_the_present_result() {
    for call_timeout in [secs(5), secs(60)] {
        let cluster = Cluster::new().await;
        let _host = cluster.host(1).await;
        cluster.network.partition(&[ip(SHOP)], &SERVERS.map(ip));
        let shop = shop(&cluster).await;
        let mut events = Entities::<Log>::new(&shop).get("a").numbers().timeout(call_timeout).watch_events();
        for numbers in [vec![], vec![], vec![7]] {
            assert_matches!(within(secs(11), events.next()).await, Some(Ok(WatchEvent::CutOff(_))));
            for number in &numbers {
                cluster.logs.get("a").append(*number).await.unwrap();
            }
            assert!(timeout(secs(100), events.next()).await.is_err());
            cluster.network.heal_all();
            assert_eq!(within(secs(20), events.next()).await, Some(Ok(WatchEvent::Current(numbers))));
            assert!(timeout(secs(30), events.next()).await.is_err());
            cluster.network.partition(&[ip(SHOP)], &SERVERS.map(ip));
        }
        shop.shutdown().await;
        assert!(within(secs(2), events.next()).await.unwrap().is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn watches_catch_up_if_their_results_need_longer_than_the_timeout_together() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    let shop = shop(&cluster).await;
    let line = Conditions::default().latency(millis(50)).bandwidth(16_000).queue(8000);
    cluster.network.set_conditions_between(host.ip, ip(SHOP), line);
    Entities::<Page>::new(&host.node).host(MemoryStore::new()).await.unwrap();
    let mut watches = Vec::new();
    for key in 0..30 {
        let mut watch = Entities::<Page>::new(&shop).get(key).text().watch();
        assert_eq!(watch.next().await, Some(Ok(String::new())));
        watches.push(watch);
    }
    let start = Instant::now();
    for key in 0..30 {
        Entities::<Page>::new(&host.node).get(key).write("x".repeat(10_000)).await.unwrap();
    }
    for mut watch in watches {
        assert_eq!(within(secs(60), watch.next()).await.unwrap().unwrap().len(), 10_000);
    }
    assert!(start.elapsed() < secs(60), "the line needs 19 s");
}

#[derive(Default, serde::Serialize, serde::Deserialize, distribute::Message)]
#[message(tag = "test.page")]
struct Page(String);

#[distribute_entities::entity]
impl Page {
    fn write(&mut self, text: String) {
        self.0 = text;
    }

    fn text(&self) -> String {
        self.0.clone()
    }
}
