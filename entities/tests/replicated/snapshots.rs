//! The purge of the log, and members that need a snapshot.

use distribute::sim::Conditions;
use distribute_entities::SqliteStore;
use kit::{millis, until};

use crate::site::{CLIENT, Mode, Site, VOTERS, claim_shards, connect, put, save};

const MIB: usize = 1 << 20;

/// Returns the index of the first entry, and the size of the log in MiB.
pub(crate) fn log(site: &Site, host: u8) -> (i64, i64) {
    let query = "SELECT coalesce(min(position), 0), coalesce(sum(length(entry)), 0) >> 20 FROM distribute_store_log";
    connect(&site.path(host)).query_row(query, [], |row| Ok((row.get(0)?, row.get(1)?))).unwrap()
}

fn snapshot_files(site: &Site, host: u8) -> usize {
    site.directory(host).join("store.db-snapshots").read_dir().map_or(0, Iterator::count)
}

pub(crate) fn has_snapshot_file(site: &Site, host: u8) -> bool {
    snapshot_files(site, host) > 0
}

pub(crate) async fn write_mib(site: &Site, key: &str, count: u64) {
    for sequence in 1..=count {
        save(&site.store(CLIENT), key, sequence, MIB).await.unwrap();
    }
}

/// Returns a store with 6 MiB of state, to whose node `slow` a snapshot takes about 30 s.
pub(crate) async fn site_with_slow_path(slow: u8) -> Site {
    let site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    save(&site.store(CLIENT), "state", 1, 6 * MIB).await.unwrap();
    site.set_rate(slow, 200_000);
    site
}

#[tokio::test(start_paused = true)]
async fn stopped_voter_catches_up_from_the_log_or_else_from_a_snapshot() {
    let mut site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    for (key, mib, needs_snapshot) in [("a", 28, false), ("b", 40, true)] {
        site.stop(&[3]).await;
        let (first, _) = log(&site, 3);
        write_mib(&site, key, mib).await;
        until("the log is purged", || [1, 2].into_iter().all(|host| log(&site, host).1 <= 33)).await;
        site.start_all(&[3], &VOTERS, Mode::OpenExisting).await;
        site.assert_equal_states(&VOTERS).await;
        let (new_first, size) = log(&site, 3);
        assert_eq!(new_first != first && size == 0, needs_snapshot);
    }
    assert!(!VOTERS.into_iter().any(|host| has_snapshot_file(&site, host)));
}

#[tokio::test(start_paused = true)]
async fn writes_during_a_slow_snapshot_need_no_second_one() {
    let mut site = site_with_slow_path(3).await;
    site.stop(&[3]).await;
    site.wipe(3);
    site.start(3, &VOTERS, Mode::OpenExisting).await;
    until("the transfer starts", || has_snapshot_file(&site, 3)).await;
    write_mib(&site, "a", 40).await;
    site.await_stall(1, "n@10.0.0.3:4370 is behind").await;
    assert!(has_snapshot_file(&site, 3));
    site.set_rate(3, 100_000_000);
    site.opened(3).await.unwrap();
    assert!(log(&site, 3).1 >= 32, "the voter has received the writes as entries");
    site.assert_equal_states(&VOTERS).await;
    until("the leader purges its log", || VOTERS.into_iter().all(|host| log(&site, host).1 <= 33)).await;
}

#[tokio::test(start_paused = true)]
async fn another_list_is_adopted_after_an_added_voter_is_lost_during_its_snapshot() {
    let mut site = site_with_slow_path(4).await;
    site.start(4, &[1, 2, 4], Mode::OpenExisting).await;
    for host in VOTERS {
        site.restart(host, &[1, 2, 4]).await;
    }
    until("the transfer starts", || has_snapshot_file(&site, 4)).await;
    site.crash(&[4]).await;
    site.start(5, &[1, 2, 5], Mode::OpenExisting).await;
    for host in VOTERS {
        site.restart(host, &[1, 2, 5]).await;
    }
    site.settle().await;
    site.crash(&[1, 3]).await;
    put(&site.store(2), "a", "later").await;
    site.assert_equal_states(&[2, 5]).await;
}

#[tokio::test(start_paused = true)]
async fn leader_has_only_one_copy_of_its_state_at_a_time() {
    const FIVE: [u8; 5] = [1, 2, 3, 4, 5];
    let mut site = Site::empty().await;
    let plain = SqliteStore::open(site.path(1)).await.unwrap();
    claim_shards(&plain).await;
    save(&plain, "state", 1, MIB).await.unwrap();
    drop(plain);
    site.world.network.set_conditions(Conditions::default().latency(millis(1)).bandwidth(1_000_000));
    for host in FIVE {
        site.start(host, &FIVE, Mode::OpenExisting).await;
    }
    let mut most_copies = 0;
    let has_opened = || {
        most_copies = most_copies.max(snapshot_files(&site, 1));
        !site.is_waiting(1)
    };
    until("the store serves", has_opened).await;
    assert_eq!(most_copies, 1);
}

#[tokio::test(start_paused = true)]
async fn health_names_the_cause_of_a_failed_snapshot() {
    let mut site = Site::new().await;
    let (_, leader) = site.leader().await;
    let follower = site.follower().await;
    let obstacle = site.directory(leader).join("store.db-snapshots");
    let _ = std::fs::remove_dir(&obstacle);
    std::fs::write(&obstacle, "").unwrap();
    site.stop(&[follower]).await;
    site.wipe(follower);
    site.start(follower, &VOTERS, Mode::OpenExisting).await;
    site.await_stall(follower, obstacle.to_str().unwrap()).await;
    std::fs::remove_file(obstacle).unwrap();
    site.opened(follower).await.unwrap();
}
