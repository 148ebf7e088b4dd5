//! Histories under random crashes, partitions, bad disks, slow paths and changes of the list.

use std::collections::BTreeMap;
use std::fs;

use distribute::sim::Conditions;
use fastrand::Rng;
use kit::{World, ip, millis, print_measurement, secs, within};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::history::History;
use crate::site::{CLIENT, Mode, Site, VOTERS, claim_shards, has_power_cuts, put, save};

const SERVERS: [u8; 5] = [1, 2, 3, 4, 5];
const CLIENTS: [u8; 3] = [CLIENT, CLIENT + 1, CLIENT + 2];

const EVENTS: [&str; 11] = [
    "crash",
    "power cut",
    "restart",
    "freeze",
    "partition",
    "one way",
    "wipe",
    "list",
    "damage",
    "slow path",
    "full disk",
];

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn histories_under_random_faults_are_linearizable() {
    for seed in kit::test_env::seeds(0..4) {
        println!("seed {seed}");
        // Only `power_cut.c` can fill a disk.
        search(seed, if has_power_cuts() { &EVENTS } else { &EVENTS[..10] }).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn histories_with_damaged_files_are_linearizable() {
    for seed in kit::test_env::seeds(0..2) {
        println!("seed {seed}");
        search(seed, &["damage"]).await;
    }
}

mod slow_disks {
    use super::*;

    /// It runs in real time, because virtual time waits for each transaction.
    #[tokio::test]
    #[ignore = "needs power_cut.c"]
    async fn histories_with_slow_disks_are_linearizable() {
        for seed in kit::test_env::seeds(0..1).take(2) {
            search(seed, &["slow disk", "slow disk", "full disk", "crash"]).await;
        }
    }
}

async fn search(seed: u64, kinds: &[&str]) {
    let mut random = Rng::with_seed(seed);
    let mut site = Site::on(if random.bool() { World::new(seed) } else { World::with_fallback(seed) }).await;
    let mut list = VOTERS.to_vec();
    site.start_all(&[&SERVERS[..], &CLIENTS].concat(), &list, Mode::Open).await;
    claim_shards(&site.store(CLIENT)).await;
    let history = History::default();
    let mut callers = JoinSet::new();
    for host in CLIENTS.repeat(2) {
        callers.spawn(history.clone().call(site.store(host), random.u64(..)));
    }
    callers.spawn(history.clone().watch(site.store(CLIENT)));
    let network = site.world.network.clone();
    let mut events = BTreeMap::<&str, u32>::new();
    for round in 1..=16 {
        let host = if random.bool() { site.leader().await.1 } else { list[random.usize(..list.len())] };
        let event = kinds[random.usize(..kinds.len())];
        *events.entry(event).or_default() += 1;
        match event {
            "crash" => site.crash(&[host]).await,
            "power cut" => site.crash(&SERVERS).await,
            "restart" => site.stop(&[host]).await,
            "freeze" => network.freeze(ip(host)),
            // A former leader keeps a client.
            "partition" => {
                let minority = [host, CLIENT];
                let others = SERVERS.into_iter().chain(CLIENTS).filter(|other| !minority.contains(other));
                network.partition(&minority.map(ip), &Vec::from_iter(others.map(ip)));
            }
            "one way" => SERVERS.into_iter().filter(|other| *other != host).for_each(|other| {
                network.cut_one_way(ip(other), ip(host));
            }),
            // The store survives the loss of only one disk at a time.
            "wipe" => {
                deploy(&mut site, &list, &SERVERS).await;
                site.settle().await;
                site.crash(&[host]).await;
                site.wipe(host);
            }
            "damage" => {
                deploy(&mut site, &list, &SERVERS).await;
                site.settle().await;
                damage(&mut site, &list, host, &mut random).await;
            }
            "slow path" | "slow disk" | "full disk" => {
                deploy(&mut site, &list, &SERVERS).await;
                site.settle().await;
                let host = if random.bool() { site.leader().await.1 } else { host };
                hamper(&site, host, event, round, &mut random).await;
            }
            _ => {
                let mut servers = SERVERS;
                random.shuffle(&mut servers);
                list = servers[..[3, 3, 5][random.usize(..3)]].to_vec();
                deploy(&mut site, &list, &servers[random.usize(..3)..]).await;
            }
        }
        sleep(millis(random.u64(..3000))).await;
        network.thaw(ip(host));
        network.heal_all();
        for host in SERVERS {
            if !site.is_running(host) {
                site.start(host, &list, Mode::OpenExisting).await;
            }
        }
        sleep(millis(random.u64(100..3000))).await;
    }
    deploy(&mut site, &list, &SERVERS).await;
    site.settle().await;
    assert!(callers.try_join_next().is_none(), "a caller has failed");
    callers.shutdown().await;
    let writes = history.check(&site.store(CLIENT)).await;
    print_measurement(format!("seed {seed}: {writes} writes, {events:?}"));
    assert!(writes > 100);
    site.assert_equal_states(&list).await;
}

/// Damages one file of a voter, while another one lags and all are down. The intact ones start last.
async fn damage(site: &mut Site, list: &[u8], host: u8, random: &mut Rng) {
    let lagging = *list.iter().find(|other| **other != host).unwrap();
    site.kill(&[lagging]).await;
    put(&site.store(CLIENT), "served", "by a quorum").await;
    site.kill(&Vec::from_iter(SERVERS.into_iter().filter(|other| *other != lagging))).await;

    let suffix = random.choice(["", "-wal", "-wal", "-shm", "-receipt", "-reserve"]).unwrap();
    let mut bytes = fs::read(site.file(host, suffix)).unwrap_or_default();
    let place = random.usize(..bytes.len().max(1));
    match random.u8(..4) {
        0 => bytes.iter_mut().skip(place).take(1).for_each(|byte| *byte ^= 1 << random.u8(..8)),
        1 => bytes.iter_mut().skip(place & !511).take(512).for_each(|byte| *byte = 0),
        2 => bytes.truncate(place),
        _ => bytes.clear(),
    }
    for copy in ["", ".synced"] {
        fs::write(site.file(host, &format!("{suffix}{copy}")), &bytes).unwrap();
    }

    for host in [lagging, host] {
        site.start(host, list, Mode::OpenExisting).await;
    }
    sleep(secs(5)).await;
    if !site.is_waiting(host)
        && let Err(error) = site.opened(host).await
    {
        println!("store.db{suffix}: {error}");
        site.stop(&[host]).await;
        site.wipe(host);
    }
}

/// Lets the disk or the paths of one server be bad during some writes, which the others must serve.
async fn hamper(site: &Site, host: u8, event: &str, round: u64, random: &mut Rng) {
    let set_paths = |conditions: Conditions| {
        for other in SERVERS {
            site.world.network.set_conditions_between(ip(host), ip(other), conditions.clone());
        }
    };
    let usual = Conditions::default().latency(millis(1));
    let marker = site.directory(host).join(if event == "full disk" { "full" } else { "slow" });
    match event {
        "slow path" => set_paths(usual.clone().bandwidth(random.u64(100_000..1_000_000))),
        _ => fs::write(&marker, vec![0; random.usize(100..2500)]).unwrap(),
    }
    let store = site.store(CLIENT);
    for step in 0..4 {
        let size = random.usize(..500_000);
        let saved = async { while save(&store, &format!("{round} {step}"), 1, size).await.is_err() {} };
        within(secs(30), saved).await;
    }
    set_paths(usual);
    let _ = fs::remove_file(marker);
}

/// Restarts servers with a list, and waits for none of them.
async fn deploy(site: &mut Site, list: &[u8], hosts: &[u8]) {
    for &host in hosts {
        site.stop(&[host]).await;
        site.start(host, list, Mode::OpenExisting).await;
    }
}
