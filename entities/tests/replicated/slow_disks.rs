//! Disks that are slow or stalled, by means of `power_cut.c`.

use std::fs;
use std::path::PathBuf;

use kit::{print_measurement, secs};
use tokio::time::Instant;

use crate::load::Load;
use crate::site::{CLIENT, Site, VOTERS, claim_shards, get, put};
use crate::snapshots::{log, write_mib};

/// Keeps the syncs of a host waiting until it is dropped. Its tests run in real time, because virtual time waits for each
/// transaction.
struct Stall(PathBuf);

impl Stall {
    fn new(site: &Site, host: u8) -> Self {
        let path = site.directory(host).join("stall");
        fs::write(&path, "").unwrap();
        Self(path)
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        fs::remove_file(&self.0).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs power_cut.c"]
async fn leader_with_a_stalled_disk_hands_over() {
    let site = Site::new().await;
    let (_, leader) = site.leader().await;
    let stall = Stall::new(&site, leader);
    let began = Instant::now();
    put(&site.store(CLIENT), "a", "first").await;
    assert!(began.elapsed() < secs(5));
    assert_ne!(site.leader().await.1, leader);
    drop(stall);
    site.assert_equal_states(&VOTERS).await;
}

#[tokio::test]
#[ignore = "needs power_cut.c"]
async fn health_names_the_stalled_disks_of_a_quorum() {
    let site = Site::new().await;
    let (_, leader) = site.leader().await;
    let followers = VOTERS.into_iter().filter(|host| *host != leader);
    let stalls: Vec<_> = followers.map(|host| Stall::new(&site, host)).collect();
    let load = Load::start(site.store(CLIENT));
    site.await_stall(leader, "are stalled; check these disks").await;
    drop(stalls);
    load.finish().await;
}

/// The installation of a large snapshot is such a stall.
#[tokio::test]
#[ignore = "needs power_cut.c"]
async fn leader_keeps_its_log_for_a_follower_with_a_stalled_disk() {
    let site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    let (_, leader) = site.leader().await;
    let stall = Stall::new(&site, site.follower().await);
    write_mib(&site, "a", 36).await;
    // Many rounds pass until the health has the stall.
    site.await_stall(leader, "is stalled").await;
    assert!(log(&site, leader).1 >= 36);
    drop(stall);
    site.assert_equal_states(&VOTERS).await;
}

/// Lets each sync of a host take this time, in milliseconds.
fn slow_down(site: &Site, host: u8, millis: usize) {
    fs::write(site.directory(host).join("slow"), vec![0; millis]).unwrap();
}

#[tokio::test]
#[ignore = "needs power_cut.c"]
async fn survivors_with_slow_disks_elect_a_leader() {
    for delays in [[350, 350], [0, 900], [900, 900]] {
        let mut site = Site::new().await;
        put(&site.store(CLIENT), "a", "first").await;
        site.assert_equal_states(&VOTERS).await;
        let (term, leader) = site.leader().await;
        for (host, millis) in VOTERS.into_iter().filter(|host| *host != leader).zip(delays) {
            slow_down(&site, host, millis);
        }
        let began = Instant::now();
        site.crash(&[leader]).await;
        put(&site.store(CLIENT), "a", "second").await;
        let elections = site.leader().await.0 - term;
        print_measurement(format!("syncs of {delays:?} ms: {:?}, {elections} elections", began.elapsed()));
        assert_eq!(get(&site.store(CLIENT), "a").await.unwrap(), "second");
    }
}

#[tokio::test]
#[ignore = "needs power_cut.c"]
async fn health_names_disks_that_are_too_slow_for_an_election() {
    let mut site = Site::new().await;
    let (_, leader) = site.leader().await;
    let survivors: Vec<_> = VOTERS.into_iter().filter(|host| *host != leader).collect();
    survivors.iter().for_each(|host| slow_down(&site, *host, 3000));
    site.crash(&[leader]).await;
    site.await_stall(survivors[0], "disks").await;
    survivors.iter().for_each(|host| slow_down(&site, *host, 0));
    put(&site.store(CLIENT), "a", "first").await;
}
