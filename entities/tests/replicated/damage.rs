//! Voters whose files have less than they have confirmed.

use std::assert_matches;
use std::fs;

use distribute_entities::{ReplicatedStore, SqliteStore, StoreError};
use kit::secs;
use tokio::time::sleep;

use crate::files::{rejection, stopped_voter};
use crate::site::{CLIENT, Mode, Site, VOTERS, connect, get, put};

/// Sizes in the write-ahead log of SQLite, in bytes.
const HEADER: usize = 32;
const FRAME: usize = 24 + 4096;

#[derive(Clone, Copy, Debug)]
enum Damage {
    FlippedBit,
    FlippedHeader,
    ZeroedHeader,
    Truncated,
    Emptied,
    Deleted,
}

impl Damage {
    /// Damages the log of a host so that it loses a text.
    fn apply(self, site: &Site, host: u8, text: &str) {
        let path = site.file(host, "-wal");
        let mut log = fs::read(&path).unwrap();
        let place = log.windows(text.len()).position(|bytes| bytes == text.as_bytes()).unwrap();
        match self {
            Self::FlippedBit => log[place] ^= 1,
            Self::FlippedHeader => log[HEADER - 1] ^= 1,
            Self::ZeroedHeader => log[..HEADER].fill(0),
            Self::Truncated => log.truncate(place),
            Self::Emptied => log.clear(),
            Self::Deleted => return fs::remove_file(path).unwrap(),
        }
        fs::write(path, log).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn voter_with_a_damaged_log_forms_no_quorum_with_one_that_lacks_a_write() {
    use Damage::*;
    for damage in [FlippedBit, FlippedHeader, ZeroedHeader, Truncated, Emptied, Deleted] {
        println!("{damage:?}");
        let mut site = Site::new().await;
        site.kill(&[1]).await;
        put(&site.store(CLIENT), "a", "confirmed").await;
        site.kill(&[2, 3]).await;
        damage.apply(&site, 2, "confirmed");
        let damaged = site.image(2);
        site.start(1, &VOTERS, Mode::OpenExisting).await;
        for _ in 0..2 {
            site.start(2, &VOTERS, Mode::OpenExisting).await;
            let error = site.opened(2).await.unwrap_err();
            assert_matches!(&error, StoreError::InvalidContent(text) if text.contains("must not vote"));
            site.stop(&[2]).await;
        }
        ReplicatedStore::salvage(site.path(2), site.root.path().join("rest.db")).await.unwrap();
        for (suffix, content) in damaged {
            assert!(site.image(2)[suffix] == content, "store.db{suffix} has changed");
        }

        site.wipe(2);
        site.start(2, &VOTERS, Mode::OpenExisting).await;
        sleep(secs(10)).await;
        site.start_all(&[3], &VOTERS, Mode::OpenExisting).await;
        assert_eq!(get(&site.opened(2).await.unwrap(), "a").await.unwrap(), "confirmed");
        site.settle().await;
        site.assert_equal_states(&VOTERS).await;
    }
}

/// The pages in the rest of such a log would hide newer ones.
#[tokio::test(start_paused = true)]
async fn log_that_ends_before_its_checkpoint_is_rejected_without_a_receipt() {
    let mut site = stopped_voter().await;
    site.start_all(&[1], &[1], Mode::OpenExisting).await;
    put(&site.store(1), "a", "second").await;
    put(&site.store(1), "a", "third").await;
    connect(&site.path(1)).query_row("PRAGMA wal_checkpoint(FULL)", [], |_| Ok(())).unwrap();
    site.kill(&[1]).await;
    fs::remove_file(site.file(1, "-receipt")).unwrap();
    Damage::FlippedBit.apply(&site, 1, "third");
    assert!(rejection(&site, 1, &site.path(1)).await.to_string().contains("must not vote"));

    let backup = site.root.path().join("backup.db");
    ReplicatedStore::salvage(site.path(1), &backup).await.unwrap();
    assert_eq!(get(&SqliteStore::open_existing(backup).await.unwrap(), "a").await.unwrap(), "third");
}

#[tokio::test(start_paused = true)]
async fn voter_starts_after_a_power_cut_that_leaves_a_log_of_zeros() {
    for size in [4, HEADER, HEADER + FRAME, 1 << 20] {
        let mut site = stopped_voter().await;
        fs::write(site.file(1, "-wal"), vec![0; size]).unwrap();
        let backup = site.root.path().join("backup.db");
        ReplicatedStore::salvage(site.path(1), &backup).await.unwrap();
        assert_eq!(get(&SqliteStore::open_existing(backup).await.unwrap(), "a").await.unwrap(), "first");

        site.start_all(&[1], &[1], Mode::OpenExisting).await;
        put(&site.store(1), "b", "second").await;
        site.kill(&[1]).await;
        site.start_all(&[1], &[1], Mode::OpenExisting).await;
        assert_eq!(get(&site.store(1), "a").await.unwrap(), "first");
        assert_eq!(get(&site.store(1), "b").await.unwrap(), "second");
    }
}

#[tokio::test(start_paused = true)]
async fn receipt_of_an_earlier_file_is_no_bound() {
    let mut site = Site::new().await;
    site.stop(&[3]).await;
    fs::remove_file(site.path(3)).unwrap();
    site.start_all(&[3], &VOTERS, Mode::OpenExisting).await;
    site.settle().await;
}

#[tokio::test(start_paused = true)]
async fn voter_from_an_old_disk_image_catches_up_and_is_reported_until_its_disk_is_replaced() {
    for (is_leader, all_restart) in [(false, false), (true, false), (false, true)] {
        println!("is_leader: {is_leader}, all_restart: {all_restart}");
        let mut site = Site::new().await;
        let host = if is_leader { site.leader().await.1 } else { site.follower().await };
        let image = site.image(host);
        put(&site.store(CLIENT), "a", "later").await;
        site.settle().await;

        let stopped = if all_restart { &VOTERS[..] } else { &[host] };
        site.stop(stopped).await;
        site.restore_image(host, &image);
        site.start_all(stopped, &VOTERS, Mode::OpenExisting).await;
        site.assert_equal_states(&VOTERS).await;
        for voter in VOTERS {
            site.restart(voter, &VOTERS).await;
        }
        for voter in VOTERS {
            site.await_stall(voter, &format!("n@10.0.0.{host}:4370 has returned with an older file")).await;
        }

        site.stop(&[host]).await;
        site.wipe(host);
        site.start_all(&[host], &VOTERS, Mode::OpenExisting).await;
        site.settle().await;
    }
}
