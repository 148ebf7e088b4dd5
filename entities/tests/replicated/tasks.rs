//! The tasks of an operator, as the guide describes them, and their mistakes.

use std::assert_matches;
use std::fs;
use std::path::PathBuf;

use distribute_entities::store::Store;
use distribute_entities::{ReplicatedStore, SqliteStore, StoreError};
use kit::{ip, millis, secs};
use tokio::time::sleep;

use crate::load::Load;
use crate::site::{CLIENT, KIND, Mode, Site, VOTERS, claim_shards, get, put, save};

const ALL: [u8; 4] = [1, 2, 3, CLIENT];

/// Returns the backup with the highest term and index.
async fn newest_backup(site: &Site, hosts: &[u8]) -> PathBuf {
    let mut backups = Vec::new();
    for host in hosts {
        let target = site.root.path().join(format!("backup-{host}.db"));
        let info = ReplicatedStore::salvage(site.path(*host), &target).await.unwrap();
        backups.push((info.term, info.index, target));
    }
    backups.into_iter().max().unwrap().2
}

/// Checks that each of the voters can be lost.
async fn assert_all_vote(site: &mut Site, voters: &[u8]) {
    site.settle().await;
    for &host in voters {
        site.crash(&[host]).await;
        let other = voters.iter().find(|other| **other != host).unwrap();
        put(&site.store(*other), "without", &host.to_string()).await;
        site.start_all(&[host], voters, Mode::OpenExisting).await;
    }
    site.assert_equal_states(voters).await;
}

async fn assert_still_waiting(site: &Site, hosts: &[u8]) {
    sleep(secs(30)).await;
    assert!(hosts.iter().all(|host| site.is_waiting(*host)));
}

#[tokio::test(start_paused = true)]
async fn each_disk_is_replaced_in_turn_without_a_lost_write() {
    let mut site = Site::new().await;
    let load = Load::start(site.store(CLIENT));
    for host in VOTERS {
        load.progress().await;
        site.crash(&[host]).await;
        site.wipe(host);
        site.start_all(&[host], &VOTERS, Mode::OpenExisting).await;
    }
    load.finish().await;
    assert_all_vote(&mut site, &VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn wiped_voter_forms_no_quorum_with_one_that_lacks_a_write() {
    let mut site = Site::new().await;
    site.crash(&[1]).await;
    put(&site.store(CLIENT), "a", "confirmed").await;
    site.crash(&[2, 3]).await;
    site.wipe(2);
    site.start(1, &VOTERS, Mode::OpenExisting).await;
    site.start(2, &VOTERS, Mode::OpenExisting).await;
    assert_still_waiting(&site, &[1, 2]).await;
    site.start_all(&[3], &VOTERS, Mode::OpenExisting).await;
    assert_eq!(get(&site.opened(2).await.unwrap(), "a").await.unwrap(), "confirmed");
}

#[tokio::test(start_paused = true)]
async fn voters_change_to_other_nodes_and_back() {
    let mut site = Site::new().await;
    let load = Load::start(site.store(CLIENT));
    for (old, new) in [(VOTERS, [4, 5, 6]), ([4, 5, 6], VOTERS)] {
        for host in new {
            site.start(host, &new, Mode::OpenExisting).await;
        }
        for host in old {
            site.restart(host, &new).await;
        }
        for host in new {
            site.opened(host).await.unwrap();
        }
        site.settle().await;
        site.stop(&old).await;
        load.progress().await;
    }
    load.finish().await;
    assert_all_vote(&mut site, &VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn list_of_one_voter_changes_nothing_and_is_reported() {
    let mut site = Site::new().await;
    for host in [site.follower().await, site.leader().await.1] {
        site.restart(host, &[host]).await;
        assert!(site.stalls(host).iter().any(|stall| stall.contains("but the list of this node is")));
        site.restart(host, &VOTERS).await;
    }
    assert_all_vote(&mut site, &VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn store_shrinks_to_one_voter_and_grows_with_the_old_files() {
    let mut site = Site::new().await;
    for host in VOTERS {
        site.restart(host, &[2]).await;
    }
    site.settle().await;
    site.stop(&[1, 3]).await;
    put(&site.store(2), "a", "alone").await;
    site.start_all(&[1, 3], &VOTERS, Mode::OpenExisting).await;
    site.restart(2, &VOTERS).await;
    assert_all_vote(&mut site, &VOTERS).await;
    assert_eq!(get(&site.store(CLIENT), "a").await.unwrap(), "alone");
}

#[tokio::test(start_paused = true)]
async fn store_is_created_from_the_file_of_a_sqlite_store_on_any_voter() {
    for owner in [1, 3] {
        let mut site = Site::empty().await;
        put(&SqliteStore::open(site.path(owner)).await.unwrap(), "a", "old").await;
        site.start_all(&VOTERS, &VOTERS, Mode::OpenExisting).await;
        site.crash(&[owner]).await;
        assert_eq!(get(&site.store(2), "a").await.unwrap(), "old");
    }
}

#[tokio::test(start_paused = true)]
async fn newest_backup_of_crashed_voters_has_the_last_confirmed_write() {
    let mut site = Site::new().await;
    let (_, leader) = site.leader().await;
    let follower = site.follower().await;
    site.crash(&[follower]).await;
    put(&site.store(leader), "a", "last").await;
    // The other follower has the entry, but does not know that it is committed.
    let other = 6 - leader - follower;
    site.crash(&[leader, other]).await;
    let backup = newest_backup(&site, &[follower, other]).await;
    assert_eq!(get(&SqliteStore::open_existing(backup).await.unwrap(), "a").await.unwrap(), "last");
}

#[tokio::test(start_paused = true)]
async fn backup_of_a_running_voter_is_restored() {
    let mut site = Site::new().await;
    put(&site.store(CLIENT), "a", "first").await;
    let backup = newest_backup(&site, &VOTERS).await;
    put(&site.store(CLIENT), "a", "second").await;
    site.stop(&ALL).await;
    VOTERS.into_iter().for_each(|host| site.wipe(host));
    fs::copy(backup, site.path(2)).unwrap();
    site.start_all(&ALL, &VOTERS, Mode::OpenExisting).await;
    assert_eq!(get(&site.store(CLIENT), "a").await.unwrap(), "first");
    assert_all_vote(&mut site, &VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn two_wiped_voters_create_no_store_and_the_survivor_recovers_it() {
    let mut site = Site::new().await;
    put(&site.store(3), "a", "first").await;
    site.assert_equal_states(&VOTERS).await;
    site.crash(&[1, 2]).await;
    for host in [1, 2] {
        site.wipe(host);
        site.start(host, &VOTERS, Mode::Open).await;
    }
    site.await_stall(1, "restore a backup").await;
    site.await_stall(3, "no quorum without").await;
    assert_still_waiting(&site, &[1, 2]).await;

    site.stop(&ALL).await;
    let backup = newest_backup(&site, &[3]).await;
    VOTERS.into_iter().for_each(|host| site.wipe(host));
    fs::copy(backup, site.path(3)).unwrap();
    site.start_all(&VOTERS, &VOTERS, Mode::OpenExisting).await;
    assert_eq!(get(&site.store(1), "a").await.unwrap(), "first");
}

#[tokio::test(start_paused = true)]
async fn three_wiped_voters_create_no_store_while_a_handle_runs() {
    let mut site = Site::new().await;
    site.crash(&VOTERS).await;
    for host in VOTERS {
        site.wipe(host);
        site.start(host, &VOTERS, Mode::Open).await;
    }
    site.await_stall(1, "n@10.0.0.100:4370 uses one").await;
    assert_still_waiting(&site, &VOTERS).await;
    let error = site.store(CLIENT).rows(KIND, "").await.unwrap_err();
    assert!(error.to_string().contains("has no store yet"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn handle_rejects_a_second_store() {
    let mut site = Site::new().await;
    site.world.network.freeze(ip(CLIENT));
    site.stop(&VOTERS).await;
    VOTERS.into_iter().for_each(|host| site.wipe(host));
    site.start_all(&VOTERS, &VOTERS, Mode::Open).await;
    site.world.network.thaw(ip(CLIENT));
    sleep(secs(10)).await;
    let error = site.store(CLIENT).rows(KIND, "").await.unwrap_err();
    assert!(error.to_string().contains("has another store"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn creation_waits_for_each_condition_and_names_it() {
    let mut site = Site::empty().await;
    site.start(1, &VOTERS, Mode::Open).await;
    site.start(2, &VOTERS, Mode::Open).await;
    site.start(CLIENT, &VOTERS, Mode::Open).await;
    site.await_stall(1, "n@10.0.0.3:4370 does not respond").await;
    site.await_stall(CLIENT, "n@10.0.0.1:4370 has no store yet").await;
    site.start(3, &[2, 3, 4], Mode::Open).await;
    site.await_stall(1, "n@10.0.0.3:4370 has another list").await;
    site.stop(&[3]).await;
    site.start(3, &VOTERS, Mode::OpenExisting).await;
    site.await_stall(1, "n@10.0.0.3:4370 has called `open_existing`").await;
    assert!(site.has_outage(1) && site.has_outage(CLIENT));
    assert_still_waiting(&site, &ALL).await;
    site.stop(&[3]).await;
    site.start_all(&[3], &VOTERS, Mode::Open).await;
    site.opened(CLIENT).await.unwrap();
    site.settle().await;
}

#[tokio::test(start_paused = true)]
async fn creation_continues_after_a_crash_at_any_time() {
    for delay in (0..2400).step_by(150) {
        let mut site = Site::empty().await;
        put(&SqliteStore::open(site.path(1)).await.unwrap(), "a", "old").await;
        for host in VOTERS {
            site.start(host, &VOTERS, Mode::Open).await;
        }
        sleep(millis(delay)).await;
        site.crash(&VOTERS).await;
        site.start_all(&VOTERS, &VOTERS, Mode::Open).await;
        assert_eq!(get(&site.store(3), "a").await.unwrap(), "old", "crash after {delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn old_backup_beside_a_running_store_is_rejected_and_unchanged() {
    let mut site = Site::new().await;
    put(&site.store(CLIENT), "a", "first").await;
    let backup = newest_backup(&site, &VOTERS).await;
    put(&site.store(CLIENT), "a", "second").await;
    site.stop(&[1]).await;
    site.wipe(1);
    for host in [1, 4] {
        fs::copy(&backup, site.path(host)).unwrap();
        site.start(host, &VOTERS, Mode::Open).await;
        let error = site.opened(host).await.unwrap_err();
        assert_matches!(error, StoreError::InvalidLocation(_));
        assert!(fs::read(site.path(host)).unwrap() == fs::read(&backup).unwrap());
    }
    assert_eq!(get(&site.store(CLIENT), "a").await.unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn shorter_list_waits_for_a_working_majority() {
    const FIVE: [u8; 5] = [1, 2, 3, 4, 5];
    for (old, new, lost) in [(&VOTERS[..], &[3][..], &[3][..]), (&FIVE, &[3, 4, 5], &[4, 5])] {
        for has_new_disks in [true, false] {
            let mut site = Site::empty().await;
            site.start_all(old, old, Mode::Open).await;
            put(&site.store(1), "a", "first").await;
            claim_shards(&site.store(1)).await;
            save(&site.store(1), "state", 1, 1 << 20).await.unwrap();
            let kept: Vec<_> = old.iter().copied().filter(|host| !lost.contains(host)).collect();
            site.stop(old).await;
            for &host in lost {
                site.wipe(host);
                // Its snapshot takes 10 s, during which the list is agreed.
                site.set_rate(host, 100_000);
            }
            for &host in if has_new_disks { old } else { &kept } {
                site.start(host, new, Mode::OpenExisting).await;
            }
            sleep(secs(30)).await;
            put(&site.opened(1).await.unwrap(), "b", "second").await;
            if !has_new_disks {
                site.start_all(lost, new, Mode::OpenExisting).await;
            }
            site.settle().await;
            site.stop(&[1, 2]).await;
            assert_eq!(get(&site.opened(3).await.unwrap(), "a").await.unwrap(), "first");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_stores_in_one_cluster_are_reported() {
    let mut site = Site::empty().await;
    let lists = [VOTERS, [4, 5, 6]];
    for list in lists {
        for host in list {
            site.start(host, &list, Mode::Open).await;
        }
    }
    site.await_stall(1, "a second store, on n@10.0.0.4:4370, n@10.0.0.5:4370, n@10.0.0.6:4370").await;
    site.await_stall(5, "a second store, on n@10.0.0.1:4370").await;
    site.stop(&lists[1]).await;
    site.settle().await;
}
