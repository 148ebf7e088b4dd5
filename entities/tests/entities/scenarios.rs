//! Failures that users of other systems with entities have reported. Scenarios 14 and 15 are in `versions`.

use std::assert_matches;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::CallError;
use distribute::sim::{Conditions, Network};
use distribute::{Bytes, Effect, Retry};
use distribute_entities::stats::HostStatus;
use distribute_entities::store::{Fault, StoreOperation};
use distribute_entities::{Entities, MemoryStore, StoreError};
use kit::{ip, millis, secs, until};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Host, RECOVERY, SEED, balanced, eager};
use crate::history::Load;
use crate::log::Log;

/// Lets the next `count` saves of a host have a fault.
fn fail_saves(host: &Host, mut count: usize, fault: Fault) {
    host.store.set_faults(move |operation| {
        count = count.checked_sub(1).filter(|_| matches!(operation, StoreOperation::Save(_)))?;
        Some(fault.clone())
    });
}

fn load_from(callers: &[&Entities<Log>], keys: usize, interval: Duration) -> Load {
    let mut load = Load::new(keys, interval);
    (0..).zip(callers).for_each(|(seed, logs)| load.add_caller(logs, seed));
    load
}

async fn assert_no_failure(load: Load, cluster: &Cluster, calls: usize) {
    let summary = load.check(&cluster.logs).await;
    assert_eq!(summary.failures, []);
    assert!(summary.acknowledged >= calls, "{summary:?}");
}

#[tokio::test(start_paused = true)]
async fn s01_paused_host_neither_saves_nor_reads() {
    let cluster = Cluster::new().await.with_served_store().await;
    let hosts = cluster.hosts(2).await;
    let (paused, key) = (&hosts[0], cluster.key_on(hosts[0].node.name()).await);
    let (local, remote) = (paused.logs.get(&key), cluster.logs.get(&key));
    assert_eq!(local.append(1).await, Ok(1));

    // Its tasks continue, so a caller on the same node can still reach the entity.
    cluster.network.freeze(paused.ip);
    let resume = Instant::now() + secs(20);
    let reader = tokio::spawn({
        let local = local.clone();
        async move {
            let mut last_read = None;
            while Instant::now() < resume {
                last_read = local.numbers().timeout(millis(200)).await.map_or(last_read, |_| Some(Instant::now()));
                sleep(millis(100)).await;
            }
            last_read.unwrap()
        }
    });
    assert_eq!(remote.numbers().idempotent().timeout(secs(10)).await, Ok(vec![1]));
    assert_eq!(remote.append(2).await, Ok(2));
    let written = Instant::now();
    assert_eq!(local.append(3).await.unwrap_err().effect(), Effect::NotDone);
    assert!(reader.await.unwrap() < written, "the paused host has answered a read");

    cluster.network.thaw(paused.ip);
    assert_eq!(local.numbers().timeout(secs(60)).await, Ok(vec![1, 2]));
    assert_eq!(cluster.stored(&key).await, Some(vec![1, 2]));
    balanced(&hosts).await;
    assert_eq!((paused.stats().counters.expired_leases, hosts[1].stats().counters.evictions), (1, 1));
}

/// Splits hosts into sides, of which the first `with_store` reach the store. The seed is on the first one.
async fn split(sizes: &[usize], with_store: usize) {
    let cluster = Cluster::new().await;
    let hosts = cluster.hosts(sizes.iter().sum::<usize>() as u8).await;
    let load = load_from(&hosts.iter().map(|host| &host.logs).collect::<Vec<_>>(), 8, millis(300));
    load.progress(20).await;

    let mut rest = &hosts[..];
    let sides: Vec<_> = sizes.iter().map(|size| rest.split_off(..*size).unwrap()).collect();
    let ips = |side: &[Host]| side.iter().map(|host| host.ip).collect::<Vec<_>>();
    for (at, side) in sides.iter().enumerate() {
        sides[..at].iter().for_each(|other| cluster.network.partition(&ips(side), &ips(other)));
        if at > 0 {
            cluster.network.partition(&ips(side), &[ip(SEED)]);
        }
        side.iter().filter(|_| at >= with_store).for_each(|host| host.store.set_faults(|_| Some(Fault::Hang)));
    }
    sleep(secs(40)).await;

    let shards = |side: &[Host]| side.iter().map(|host| host.stats().shards).sum::<u64>();
    if with_store == 0 {
        assert!(hosts.iter().all(|host| host.stats().lease.is_zero() && host.stats().counters.evictions == 0));
    } else if with_store == 1 || 2 * sizes[0] > hosts.len() {
        assert_eq!(shards(sides[0]), 1024, "{sizes:?} with the store on {with_store}");
        load.read_all(&sides[0][0].logs).await;
        assert_eq!(sides[1][0].logs.get(0).append(0).await.unwrap_err().effect(), Effect::NotDone);
    } else {
        balanced(&hosts).await;
        for stats in hosts.iter().map(Host::stats) {
            assert_eq!((stats.status, stats.counters.evictions), (HostStatus::Isolated, 0));
            assert!(!stats.lease.is_zero());
        }
    }

    cluster.network.heal_all();
    hosts.iter().for_each(|host| host.store.clear_faults());
    cluster.seed.membership().wait_for_alive(hosts.len() + 1).await.unwrap();
    load.progress(20).await;
    let summary = load.check(&cluster.logs).await;
    assert!(!summary.failures.is_empty() && summary.acknowledged > 20, "{summary:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s02_split_3_2_loses_nothing() {
    for with_store in [0, 1, 2] {
        split(&[3, 2], with_store).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s02_split_2_2_loses_nothing() {
    for with_store in [0, 1, 2] {
        split(&[2, 2], with_store).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s02_split_2_2_1_loses_nothing() {
    for with_store in [0, 1, 3] {
        split(&[2, 2, 1], with_store).await;
    }
}

#[tokio::test(start_paused = true)]
async fn s02_two_clusters_on_one_store_lose_nothing() {
    let (network, store) = (Network::new(1), MemoryStore::new());
    let (small, large) =
        (Cluster::on(network.clone(), store.clone(), 251).await, Cluster::on(network, store, 252).await);
    let first = small.host(1).await;
    let load = load_from(&[&small.logs, &large.logs, &first.logs], 8, millis(100));
    load.progress(20).await;
    let others = [large.host(2).await, large.host(3).await];
    assert!(others[0].stats().hosts.iter().any(|host| !host.is_member));
    sleep(secs(30)).await;
    assert_eq!((first.stats().shards, first.stats().status), (1024, HostStatus::Active));
    load.progress(20).await;
    first.node.shutdown().await;
    balanced(&others).await;
    load.progress(20).await;
    assert!(load.check(&large.logs).await.acknowledged > 20);
}

#[tokio::test(start_paused = true)]
async fn s03_methods_never_overlap_while_hosts_join() {
    let mut cluster = Cluster::new().await;
    cluster.settings = |hosting| hosting.balance_delay(secs(1)).max_moves(128);
    let mut hosts = cluster.hosts(1).await;
    let mut load = Load::new(24, millis(100));
    load.method_time = millis(300);
    load.add_caller(&hosts[0].logs, 0);
    for number in 2..=6 {
        hosts.push(cluster.host(number).await);
        (0..2).for_each(|caller| load.add_caller(&hosts[hosts.len() - 1].logs, u64::from(2 * number + caller)));
        sleep(secs(3)).await;
    }
    balanced(&hosts).await;
    assert_no_failure(load, &cluster, 200).await;
    let seen = cluster.probe.seen();
    assert_eq!((seen.methods.overlaps, seen.activations.overlaps), (0, 0));
    assert!(seen.activations.started > 32, "few keys have moved");
}

#[tokio::test(start_paused = true)]
async fn s04_long_method_is_dropped_before_the_successor_starts() {
    let cluster = Cluster::new().await;
    let hosts = cluster.hosts(2).await;
    let log = cluster.logs.get(cluster.key_on(hosts[0].node.name()).await);
    let long = tokio::spawn(log.append_slowly(1, secs(60)).timeout(secs(120)).into_future());
    until("the method runs", || cluster.probe.seen().methods.started == 1).await;
    let queued = tokio::spawn(log.append_slowly(2, millis(1)).into_future());

    let started = Instant::now();
    hosts[0].node.shutdown().await;
    let error = long.await.unwrap().unwrap_err();
    assert_matches!(&error, CallError::Aborted { reason, .. } if reason.contains("moved"));
    assert_eq!((error.effect(), queued.await.unwrap()), (Effect::Unknown, Ok(1)));
    assert!((secs(2)..secs(3)).contains(&started.elapsed()), "{:?}", started.elapsed());
    assert_eq!((log.numbers().await, cluster.probe.seen().methods.overlaps), (Ok(vec![2]), 0));
}

#[tokio::test(start_paused = true)]
async fn s05_no_method_runs_before_its_claim_is_stored() {
    let unavailable = Fault::Fail(StoreError::Unavailable("down".to_owned()));
    // With the delay, both survivors claim the shard, and one claim conflicts.
    for fault in [Fault::Delay(millis(1500)), Fault::LoseResponse, Fault::Late(secs(3))] {
        let cluster = Cluster::new().await;
        let mut hosts = cluster.hosts(3).await;
        let key = cluster.key_on(hosts[2].node.name()).await;
        let (log, epoch, claims) = (cluster.logs.get(&key), cluster.epoch(&key).await, Arc::new(AtomicUsize::new(0)));
        let fail_claims = |hosts: &[Host], fault: &Fault| {
            for host in hosts {
                let (fault, claims) = (fault.clone(), claims.clone());
                host.store.set_faults(move |operation| {
                    let StoreOperation::Swap([first, ..]) = operation else { return None };
                    first.name.starts_with("shard/").then(|| claims.fetch_add(1, SeqCst)).map(|_| fault.clone())
                });
            }
        };
        cluster.crash(hosts.remove(2));
        fail_claims(&hosts, &unavailable);
        until("claims fail", || claims.load(SeqCst) > 4).await;
        let activations = cluster.probe.seen().activations.started;
        assert_eq!(log.append(1).await.unwrap_err().effect(), Effect::NotDone);
        assert_eq!(cluster.probe.seen().activations.started, activations);

        fail_claims(&hosts, &fault);
        let (_, used) = log.owner().timeout(secs(30)).await.unwrap();
        assert_eq!((used, cluster.epoch(&key).await), (epoch + 1, epoch + 1), "{fault:?}");
        assert_eq!((log.append(2).await, cluster.probe.seen().activations.overlaps), (Ok(1), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn s06_late_save_after_its_repetition_or_a_later_save_is_skipped() {
    let cluster = Cluster::new().await;
    let (hosts, log) = (cluster.hosts(1).await, cluster.logs.get("a"));
    fail_saves(&hosts[0], 1, Fault::Late(secs(1)));
    assert_eq!(log.append(1).await, Ok(1));
    sleep(secs(2)).await;
    assert_eq!(cluster.stored("a").await, Some(vec![1]));

    fail_saves(&hosts[0], 1, Fault::Late(secs(1)));
    assert_eq!((log.append(2).await, log.append(3).await), (Ok(2), Ok(3)));
    sleep(secs(2)).await;
    assert_eq!(cluster.stored("a").await, Some(vec![1, 2, 3]));
    assert_eq!(hosts[0].stats().counters.store_errors, 2);
}

#[tokio::test(start_paused = true)]
async fn s06_late_save_after_a_claim_is_fenced() {
    for does_successor_write in [false, true] {
        let cluster = Cluster::new().await;
        let mut hosts = cluster.hosts(2).await;
        let key = cluster.key_on(hosts[0].node.name()).await;
        let (log, mut expected) = (cluster.logs.get(&key), vec![1]);
        assert_eq!(log.append(1).await, Ok(1));
        fail_saves(&hosts[0], usize::MAX, Fault::Late(secs(15)));
        assert_eq!(log.append(2).timeout(secs(1)).await.unwrap_err().effect(), Effect::Unknown);

        cluster.crash(hosts.remove(0));
        assert_eq!(log.numbers().idempotent().timeout(secs(10)).await, Ok(vec![1]));
        if does_successor_write {
            assert_eq!(log.append(3).await, Ok(2));
            expected.push(3);
        }
        sleep(secs(15)).await;
        assert_eq!(cluster.stored(&key).await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn s07_write_after_a_deletion_survives_and_a_late_write_revives_nothing() {
    let cluster = Cluster::new().await;
    let mut hosts = cluster.hosts(2).await;
    let key = cluster.key_on(hosts[0].node.name()).await;
    let log = cluster.logs.get(&key);
    fail_saves(&hosts[0], 1, Fault::Late(secs(1)));
    assert_eq!((log.append(1).await, log.delete().await), (Ok(1), Ok(())));
    sleep(secs(2)).await;
    assert_eq!((cluster.stored(&key).await, log.numbers().await), (None, Ok(vec![])));

    assert_eq!((log.append(2).await, log.delete().await, log.append(3).await), (Ok(1), Ok(()), Ok(1)));
    cluster.crash(hosts.remove(0));
    assert_eq!(log.numbers().idempotent().timeout(secs(10)).await, Ok(vec![3]));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s08_no_call_fails_during_moves_and_passivations() {
    let mut cluster = Cluster::new().await;
    cluster.settings = |hosting| eager(hosting).idle_timeout(millis(40));
    let mut hosts = cluster.hosts(2).await;
    let load = load_from(&[&cluster.logs; 4], 4, millis(40));
    for number in 3..11 {
        hosts.push(cluster.host(number).await);
        balanced(&hosts).await;
        hosts.remove(0).node.shutdown().await;
    }
    load.progress(50).await;
    assert!(hosts.iter().map(|host| host.stats().counters.passivations).sum::<u64>() > 10);
    assert_no_failure(load, &cluster, 300).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s09_no_call_fails_while_twelve_hosts_are_replaced() {
    let mut cluster = Cluster::new().await;
    let mut hosts = cluster.hosts(12).await;
    cluster.settings = |hosting| hosting;
    let mut load = Load::new(64, millis(20));
    load.method_time = millis(50);
    (0..8).for_each(|seed| load.add_caller(&cluster.logs, seed));
    for round in 0..4 {
        load.progress(100).await;
        hosts.drain(..3).map(|host| host.node.shutdown().into_future()).collect::<JoinSet<_>>().join_all().await;
        for number in 0..3 {
            hosts.push(cluster.host(20 + 3 * round + number).await);
        }
    }
    load.progress(100).await;
    assert_no_failure(load, &cluster, 300).await;
}

/// The first host drains. A host is killed when one of its operations of the store starts.
async fn kill_during_move(victim: usize) {
    for step in 0.. {
        let cluster = Cluster::new().await;
        let mut hosts = cluster.hosts(3).await;
        let load = load_from(&[], 24, Duration::ZERO);
        load.read_all(&cluster.logs).await;
        let (reached, mut operations) = (Arc::new(Notify::new()), 0..);
        let signal = reached.clone();
        hosts[0].store.set_faults(move |_| {
            (operations.next() == Some(step)).then(|| signal.notify_one());
            Some(Fault::Delay(millis(5)))
        });
        let mut drain = tokio::spawn(hosts[0].node.drain().into_future());
        tokio::select! {
            biased;
            () = reached.notified() => {}
            _ = &mut drain => return assert!(step >= 6, "a move has only {step} steps"),
        }
        cluster.crash(hosts.remove(victim));
        let recovery = load.read_all(&cluster.logs).await;
        assert!(recovery <= RECOVERY, "{recovery:?} after step {step}");
        drain.abort();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s10_shards_answer_if_the_owner_is_killed_during_a_move() {
    kill_during_move(0).await;
}

/// Each of the other two hosts is the successor for half of the shards, and a bystander for the other half.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s10_shards_answer_if_a_successor_or_bystander_is_killed_during_a_move() {
    kill_during_move(1).await;
}

#[tokio::test(start_paused = true)]
async fn s11_slow_host_delays_no_other() {
    let cluster = Cluster::new().await;
    let mut hosts = cluster.hosts(3).await;
    let mut keys = Vec::new();
    for key in 0..30 {
        keys.extend((cluster.logs.get(key).owner().await.unwrap().0 != *hosts[0].node.name()).then_some(key));
    }
    hosts[0].store.set_faults(|_| Some(Fault::Delay(secs(4))));
    for other in [2, 3, 4, SEED] {
        cluster.network.set_conditions_between(ip(1), ip(other), Conditions::default().latency(secs(1)));
    }
    hosts.push(cluster.host(4).await);

    let (end, mut slowest) = (Instant::now() + secs(15), Duration::ZERO);
    while Instant::now() < end {
        for key in &keys {
            let started = Instant::now();
            cluster.logs.get(key).append(1).await.unwrap();
            slowest = slowest.max(started.elapsed());
            sleep(millis(20)).await;
        }
    }
    assert!(slowest <= millis(100), "{slowest:?}");
    let stats = hosts[0].stats();
    assert!(stats.lease.is_zero() && stats.store_error.as_ref().unwrap().contains("no response"), "{stats:?}");
    assert!(hosts[3].stats().shards >= 256);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s12_recovery_keeps_loads_bounded_and_leases_alive() {
    const DELAY: Duration = millis(200);
    let entities = if kit::test_env::is_long() { 100_000 } else { 3000 };
    let cluster = Cluster { settings: |hosting| hosting, ..Cluster::new().await };
    let call_all = async |logs: &Entities<Log>, expected: usize| {
        let callers = (0..1500).map(|first| {
            let logs = logs.clone();
            async move {
                for key in (first..entities).step_by(1500) {
                    let call = logs.get(key).append(1).timeout(secs(60)).retry(Retry::new());
                    assert_eq!(call.await, Ok(expected));
                }
            }
        });
        callers.collect::<JoinSet<_>>().join_all().await;
    };
    let victim = cluster.host(1).await;
    call_all(&victim.logs, 1).await;
    assert_eq!(victim.stats().active, entities);

    let (hosts, loads) = ([cluster.host(2).await, cluster.host(3).await], Arc::new(Mutex::new(Vec::new())));
    for (at, host) in hosts.iter().enumerate() {
        let loads = loads.clone();
        host.store.set_faults(move |operation| {
            if let StoreOperation::Load(keys) = operation {
                loads.lock().unwrap().push((at, Instant::now(), keys.len()));
            }
            Some(Fault::Delay(DELAY))
        });
    }
    cluster.crash(victim);
    until("the victim looks failed", || hosts[0].stats().hosts.iter().any(|host| !host.is_renewing)).await;
    sleep(secs(1)).await;
    call_all(&hosts[0].logs, 2).await;

    let mut loads = loads.lock().unwrap();
    loads.sort();
    assert!(loads.iter().all(|(.., keys)| *keys <= 256));
    assert!(loads.windows(5).all(|five| five[0].0 != five[4].0 || five[4].1 - five[0].1 >= DELAY), "{loads:?}");
    assert_eq!(loads.iter().map(|(.., keys)| *keys as u64).sum::<u64>(), entities);
    assert!(hosts.iter().all(|host| host.stats().counters.expired_leases == 0));
}

#[tokio::test(start_paused = true)]
async fn s12_outage_of_the_store_evicts_no_host() {
    for fault in [Fault::Hang, Fault::Fail(StoreError::Unavailable("connection refused".to_owned()))] {
        let cluster = Cluster::new().await;
        let cluster = Cluster { settings: |hosting| hosting.max_moves(1024), ..cluster };
        let (hosts, log) = (cluster.hosts(3).await, cluster.logs.get("a"));
        assert_eq!(log.append(1).await, Ok(1));
        let moves = cluster.moves().await;
        for (host, fault) in hosts.iter().zip(std::iter::repeat(fault)) {
            host.store.set_faults(move |_| Some(fault.clone()));
        }
        sleep(secs(3)).await;
        assert_eq!(log.numbers().await, Ok(vec![1]));
        sleep(secs(57)).await;
        let error = log.numbers().await.unwrap_err();
        assert!(error.effect() == Effect::NotDone && error.to_string().contains("store is unavailable"), "{error}");

        for host in &hosts {
            host.store.clear_faults();
            sleep(millis(700)).await;
        }
        assert_eq!(log.append(2).await, Ok(2));
        sleep(secs(10)).await;
        assert!(hosts.iter().all(|host| host.stats().counters.evictions == 0));
        assert_eq!((cluster.moves().await, cluster.probe.seen().activations.started), (moves, 1));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s13_rolling_restart_moves_shards_at_most_twice_and_ends_even() {
    for count in [3, 6] {
        let mut cluster = Cluster::new().await;
        cluster.settings = |hosting| hosting.max_moves(64);
        let mut hosts = cluster.hosts(count).await;
        let before = cluster.moves().await;
        cluster.settings = |hosting| hosting;
        for number in 1..=count {
            hosts.remove(0).node.shutdown().await;
            sleep(secs(2)).await;
            hosts.push(cluster.host(number).await);
            sleep(secs(3)).await;
        }
        balanced(&hosts).await;
        let moves = cluster.moves().await - before;
        assert!(moves <= 2 * 1024, "{moves} moves with {count} hosts");

        // A join moves only the share of the new host.
        hosts.push(cluster.host(count + 1).await);
        balanced(&hosts).await;
        assert_eq!(cluster.moves().await - before - moves, hosts[hosts.len() - 1].stats().shards);
    }
}

#[tokio::test(start_paused = true)]
async fn s16_failing_activations_report_their_reason_and_back_off() {
    strict_tokio::expect_panics("broken on purpose");
    let cluster = Cluster::new().await;
    let mut hosts = cluster.hosts(1).await;
    cluster.logs.get("broken").append(1).await.unwrap();
    hosts.remove(0).node.shutdown().await;
    let host = cluster.host(2).await;
    cluster.probe.seen().broken = Some("broken".to_owned());
    cluster.plant("corrupt", Bytes::from_static(b"\xe3noise")).await;
    let before = [cluster.stored_bytes("broken").await, cluster.stored_bytes("corrupt").await];

    let end = Instant::now() + secs(30);
    while Instant::now() < end {
        for (key, cause) in [("corrupt", "truncated"), ("broken", "broken on purpose"), ("refusing", "no licence")] {
            let error = cluster.logs.get(key).append(2).await.unwrap_err();
            assert!(error.effect() == Effect::NotDone && error.to_string().contains(cause), "{error}");
            assert_eq!(error.is_permanent(), key == "corrupt");
        }
        cluster.logs.get("other").append(1).await.unwrap();
        sleep(millis(100)).await;
    }
    // The delays are 0.1, 0.2, … 6.4, 10 and 10 s.
    assert_eq!(host.stats().counters.failed_activations, 3 * 9);
    assert!(host.stats().activation_error.is_some());
    assert_eq!([cluster.stored_bytes("broken").await, cluster.stored_bytes("corrupt").await], before);

    cluster.probe.seen().broken = None;
    let retry = Retry::new().attempts(20).max_elapsed(secs(20));
    assert_eq!(cluster.logs.get("broken").append(2).retry(retry).await, Ok(2));
}

/// Callers get no notices at all: they fetch the table when they need it.
#[tokio::test(start_paused = true)]
async fn s17_callers_find_the_owner_after_a_restart_at_the_same_address() {
    let cluster = Cluster::new().await;
    let (mut hosts, idle) = (cluster.hosts(2).await, cluster.node(9).await);
    let (key, idle_logs) = (cluster.key_on(hosts[0].node.name()).await, Entities::<Log>::new(&idle));
    assert_eq!((idle_logs.get(&key).append(1).await, hosts[1].logs.get(&key).append(2).await), (Ok(1), Ok(2)));

    cluster.crash(hosts.remove(0));
    let crashed = Instant::now();
    hosts.push(cluster.host(1).await);
    for logs in [&cluster.logs, &hosts[0].logs, &hosts[1].logs] {
        assert_eq!(logs.get(&key).numbers().idempotent().timeout(secs(10)).await, Ok(vec![1, 2]));
    }
    assert!(crashed.elapsed() <= RECOVERY);
    sleep(secs(90)).await;
    let started = Instant::now();
    assert_eq!(idle_logs.get(&key).append(3).await, Ok(3));
    assert!(started.elapsed() < millis(100), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn s18_removing_a_host_deactivates_nothing_on_the_others() {
    let cluster = Cluster::new().await;
    let (mut hosts, load) = (cluster.hosts(2).await, load_from(&[], 12, Duration::ZERO));
    let ended = |hosts: &[Host]| -> Vec<_> {
        hosts.iter().map(|host| cluster.probe.seen().activations.ended.get(host.node.name()).copied()).collect()
    };
    for _ in 0..50 {
        hosts.push(cluster.host(3).await);
        balanced(&hosts).await;
        load.read_all(&cluster.logs).await;
        let (removed, before) = (hosts.remove(2), ended(&hosts));
        removed.node.shutdown().await;
        load.read_all(&cluster.logs).await;
        assert_eq!((ended(&hosts), cluster.probe.seen().activations.open.len()), (before, 12));
    }
    let seen = cluster.probe.seen();
    assert!(seen.activations.overlaps == 0 && seen.activations.started > 100, "{}", seen.activations.started);
}

#[tokio::test(start_paused = true)]
async fn s19_memory_stays_bounded_and_only_the_flooded_key_is_overloaded() {
    let mut cluster = Cluster::new().await;
    cluster.settings = |hosting| hosting.max_active(100);
    let hosts = cluster.hosts(1).await;
    let flood = (0..600).map(|number| cluster.logs.get("hot").append_slowly(number, millis(10)).into_future());
    let flood: JoinSet<_> = flood.collect();
    // There are more callers than activations.
    let callers = (0..125).map(|first| {
        let logs = cluster.logs.clone();
        async move {
            for key in (first..1000).step_by(125) {
                assert_eq!(logs.get(key).append_slowly(1, millis(20)).await, Ok(1));
            }
        }
    });
    callers.collect::<JoinSet<_>>().join_all().await;

    let (done, failed): (Vec<_>, Vec<_>) = flood.join_all().await.into_iter().partition(Result::is_ok);
    assert!((256..300).contains(&done.len()), "{}", done.len());
    assert!(failed.iter().all(|result| *result == Err(CallError::Overloaded)));
    assert_eq!((cluster.probe.seen().activations.peak, hosts[0].stats().active), (100, 100));
}

#[tokio::test(start_paused = true)]
async fn s20_cycle_of_calls_ends_at_the_first_deadline() {
    let cluster = Cluster::new().await;
    let _hosts = cluster.hosts(3).await;
    let started = Instant::now();
    let result = cluster.logs.get("a").relay(["a", "c", "b"].map(str::to_owned).into()).timeout(secs(2)).await;
    assert!(!matches!(result, Ok(Ok(()))), "{result:?}");
    for key in ["a", "b", "c"] {
        assert_eq!(cluster.logs.get(key).append(1).await, Ok(1));
    }
    assert!(started.elapsed() < millis(2100), "{:?}", started.elapsed());
    assert_eq!(cluster.logs.get("a").relay(["c", "b"].map(str::to_owned).into()).await, Ok(Ok(())));
}
