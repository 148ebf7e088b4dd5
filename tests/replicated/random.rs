//! Histories under random crashes, partitions, wiped disks and changes of the list.

use std::collections::BTreeMap;

use kit::{World, ip, millis, print_measurement};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::history::History;
use crate::site::{CLIENT, Mode, Site, VOTERS};

const SERVERS: [u8; 5] = [1, 2, 3, 4, 5];
const CLIENTS: [u8; 3] = [CLIENT, CLIENT + 1, CLIENT + 2];

#[tokio::test(start_paused = true)]
async fn histories_under_random_faults_are_linearizable() {
    for seed in kit::test_env::seeds(0..4) {
        println!("seed {seed}");
        search(seed).await;
    }
}

async fn search(seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut site = Site::on(if random.bool() { World::new(seed) } else { World::with_fallback(seed) }).await;
    let mut list = VOTERS.to_vec();
    site.start_all(&[&SERVERS[..], &CLIENTS].concat(), &list, Mode::Open).await;
    let history = History::default();
    let mut callers = JoinSet::new();
    for host in CLIENTS.repeat(2) {
        callers.spawn(history.clone().call(site.store(host), random.u64(..)));
    }
    callers.spawn(history.clone().watch(site.store(CLIENT)));
    let network = site.world.network.clone();
    let mut events = BTreeMap::<&str, u32>::new();
    for _ in 0..16 {
        let host = if random.bool() { site.leader().await.1 } else { list[random.usize(..list.len())] };
        let kinds = ["crash", "power cut", "restart", "freeze", "partition", "one way", "wipe", "list"];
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

/// Restarts servers with a list, and waits for none of them.
async fn deploy(site: &mut Site, list: &[u8], hosts: &[u8]) {
    for &host in hosts {
        site.stop(&[host]).await;
        site.start(host, list, Mode::OpenExisting).await;
    }
}
