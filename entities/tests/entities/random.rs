//! Histories of calls, timers and watches under random crashes, restarts, pauses, partitions and faults of the store.
//!
//! `SEEDS=n` sets the number of runs, and `SEED=n` repeats one.

mod alarms;

use std::collections::BTreeMap;

use distribute::Effect;
use distribute::sim::Network;
use distribute_entities::store::{Fault, StoreOperation};
use distribute_entities::{MemoryStore, StoreError};
use fastrand::Rng;
use kit::{ip, millis, secs, until};
use tokio::time::sleep;

use self::alarms::Alarms;
use crate::cluster::{Cluster, SEED};
use crate::history::Load;

/// Lets a share of the operations have a random fault.
pub(crate) fn inject(store: &MemoryStore, share: f64, seed: u64) {
    let mut random = Rng::with_seed(seed);
    store.set_faults(move |operation| {
        let delay = millis(if random.bool() { random.u64(..300) } else { random.u64(..12_000) });
        (random.f64() < share).then(|| match random.u8(..7) {
            0 => Fault::Delay(delay),
            1 => Fault::DelayResponse(delay),
            2 => Fault::LoseResponse,
            3 => Fault::Hang,
            4 if matches!(operation, StoreOperation::Save(_) | StoreOperation::SaveRecords(_)) => {
                Fault::Fail(StoreError::Full("injected".to_owned()))
            }
            4 => Fault::Fail(StoreError::Unavailable("injected".to_owned())),
            _ => Fault::Late(delay),
        })
    });
}

/// Counts of the events of all runs.
type Counts = BTreeMap<&'static str, u64>;

async fn run(seed: u64, with_store: impl AsyncFn(Cluster, u64) -> Cluster, counts: &mut Counts) {
    let (mut random, network) = (Rng::with_seed(seed), Network::new(seed));
    network.relay_around_cuts();
    if random.bool() {
        network.report_closed_ports();
    }
    let mut cluster = with_store(Cluster::on(network, MemoryStore::new(), SEED).await, seed).await;
    cluster.settings = |hosting| hosting.balance_delay(secs(1)).max_moves(256).idle_timeout(secs(2));
    let (mut hosts, mut load) = (cluster.hosts(3).await, Load::new(6, millis(250)));
    load.method_time = millis(100);
    for logs in hosts.iter().map(|host| &host.logs).chain([&cluster.logs; 2]) {
        load.add_caller(logs, random.u64(..));
    }
    let alarms = Alarms::start(&cluster, seed);
    for host in &hosts {
        alarms.add_host(&cluster, host).await;
    }
    let mut count = |event, number| *counts.entry(event).or_default() += number;
    let mut next_number = 4;
    for _ in 0..4 {
        #[cfg(feature = "replicated")]
        if let Some(voters) = &mut cluster.voters {
            count(voters.disturb(&mut random).await, 1);
        }
        let at = random.usize(..hosts.len());
        let (host, duration) = (&hosts[at], millis(random.u64(500..12_000)));
        let store = cluster.served.clone().unwrap_or_else(|| host.store.clone());
        if random.bool() {
            inject(&store, 0.05, random.u64(..));
        }
        let event = ["crashes", "restarts", "pauses", "partitions", "store faults"][random.usize(..5)];
        match event {
            "crashes" => cluster.crash(hosts.remove(at)),
            "restarts" => hosts.remove(at).node.shutdown().await,
            "pauses" => {
                // Its operations of the store arrive when the pause ends.
                let end = tokio::time::Instant::now() + duration;
                host.store.set_faults(move |_| Some(Fault::Delay(end - tokio::time::Instant::now())));
                cluster.network.freeze(host.ip);
            }
            "partitions" => {
                let others = hosts.iter().map(|other| other.ip).chain([ip(SEED)]);
                let others: Vec<_> = others.filter(|other| *other != host.ip && random.u8(..4) > 0).collect();
                cluster.network.partition(&[host.ip], &others);
            }
            _ => inject(&store, random.f64(), random.u64(..)),
        }
        count(event, 1);
        sleep(duration).await;

        cluster.network.heal_all();
        cluster.served.iter().for_each(MemoryStore::clear_faults);
        for host in &hosts {
            cluster.network.thaw(host.ip);
            host.store.clear_faults();
        }
        #[cfg(feature = "replicated")]
        if let Some(voters) = &mut cluster.voters {
            voters.repair().await;
        }
        if hosts.len() < 3 {
            hosts.push(cluster.host(next_number).await);
            load.add_caller(&hosts[2].logs, random.u64(..));
            alarms.add_host(&cluster, &hosts[2]).await;
            next_number += 1;
        }
        sleep(millis(random.u64(..3000))).await;
    }
    // Late operations of the store take effect before the last reads.
    sleep(secs(12)).await;
    until("all shards are served", || {
        let stats: Vec<_> = hosts.iter().map(|host| host.stats()).collect();
        stats.iter().all(|host| !host.lease.is_zero()) && stats.iter().map(|host| host.shards).sum::<u64>() == 1024
    })
    .await;
    let summary = load.check(&cluster.logs).await;
    count("timers", alarms.check(&cluster).await);
    let not_done = summary.failures.iter().filter(|error| error.effect() == Effect::NotDone).count();
    count("acknowledged changes", summary.acknowledged as u64);
    count("reads", summary.reads as u64);
    count("calls not done", not_done as u64);
    count("calls with unknown effect", (summary.failures.len() - not_done) as u64);
    count("unknown changes that were stored", summary.stored_unknown as u64);
    for counters in hosts.iter().map(|host| host.stats().counters) {
        count("evictions", counters.evictions);
        count("expired leases", counters.expired_leases);
        count("fenced saves", counters.fenced_saves);
    }
}

/// Returns the number of runs, and their counts.
fn search(with_store: impl AsyncFn(Cluster, u64) -> Cluster) -> (usize, Counts) {
    let (seeds, mut counts) = (kit::test_env::seeds(0..4), Counts::new());
    for seed in seeds.clone() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let run = std::panic::AssertUnwindSafe(|| runtime.block_on(run(seed, &with_store, &mut counts)));
        assert!(std::panic::catch_unwind(run).is_ok(), "failed with SEED={seed}");
    }
    println!("seeds {seeds:?}: {counts:?}");
    assert!(counts["acknowledged changes"] > 0 && counts["reads"] > 0 && counts["timers"] > 0);
    (seeds.count(), counts)
}

#[test]
#[ignore = "slow"]
fn histories_under_random_faults_are_linearizable() {
    let (runs, counts) =
        search(async |cluster, seed| if seed % 2 == 1 { cluster.with_served_store().await } else { cluster });
    if runs >= 100 {
        assert!(counts.len() == 14 && counts.values().all(|count| *count > 0), "an event never occurred: {counts:?}");
    }
}

#[cfg(feature = "replicated")]
#[test]
#[ignore = "slow"]
fn histories_on_a_replicated_store_are_linearizable() {
    search(async |cluster, _| cluster.with_voters().await);
}
