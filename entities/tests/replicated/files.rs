//! Files that `open` and `backup` must reject, and leave unchanged.

use std::assert_matches;
use std::fs;
use std::path::Path;

use distribute_entities::{ReplicatedStore, SqliteStore, StoreError};
use kit::{secs, within};

use crate::site::{Mode, Site, VOTERS, claim_shards, connect, get, names, put, save};

/// Returns a site whose only voter has stopped.
pub(crate) async fn stopped_voter() -> Site {
    let mut site = Site::empty().await;
    site.start_all(&[1], &[1], Mode::Open).await;
    put(&site.store(1), "a", "first").await;
    claim_shards(&site.store(1)).await;
    save(&site.store(1), "large", 7, 100_000).await.unwrap();
    site.stop(&[1]).await;
    site
}

pub(crate) async fn rejection(site: &Site, host: u8, path: &Path) -> StoreError {
    let before = fs::read(path).ok();
    let node = site.start_node(host).await;
    let error = within(secs(30), ReplicatedStore::open(&node, path, names(&[host]))).await.unwrap_err();
    node.shutdown().await;
    assert!(fs::read(path).ok() == before, "the file has changed after: {error}");
    error
}

#[tokio::test(start_paused = true)]
async fn foreign_damaged_and_newer_files_are_rejected() {
    let site = stopped_voter().await;
    let path = site.path(1);
    let whole = fs::read(&path).unwrap();
    // A shorter match could be an unused copy within a page.
    let state = whole.windows(4090).position(|bytes| bytes == [7; 4090]).unwrap();
    let mut flipped = whole.clone();
    flipped[state] ^= 1;
    let mut zeroed = whole.clone();
    zeroed[4096..8192].fill(0);
    let contents =
        [&b"x"[..], &[b'x'; 4096], &whole[..whole.len() - 1], &whole[..whole.len() - 4096], &flipped, &zeroed];
    for (case, content) in contents.into_iter().enumerate() {
        println!("case {case}");
        site.wipe(1);
        fs::write(&path, content).unwrap();
        let error = rejection(&site, 1, &path).await;
        assert_matches!(error, StoreError::InvalidContent(_));
    }

    site.wipe(1);
    fs::write(&path, &whole).unwrap();
    connect(&path).execute("UPDATE distribute_store_format SET version = 2", []).unwrap();
    assert_eq!(rejection(&site, 1, &path).await, StoreError::NewerFormat { found: 2, supported: 1 });

    site.wipe(1);
    rusqlite::Connection::open(&path).unwrap().execute("CREATE TABLE orders (id)", []).unwrap();
    assert!(rejection(&site, 1, &path).await.to_string().contains("another program"));
}

#[tokio::test(start_paused = true)]
async fn file_of_another_node_and_a_wrong_path_are_rejected() {
    let site = stopped_voter().await;
    let mistakes = [
        (site.path(1), "belongs to the node n@10.0.0.1:4370, and not to n@10.0.0.2:4370; start this node under that"),
        (site.directory(2), "is a directory; name a file in it"),
        (site.directory(2).join("unmounted/store.db"), "is missing; create or mount it"),
    ];
    for (path, text) in mistakes {
        let error = rejection(&site, 2, &path).await;
        assert_matches!(&error, StoreError::InvalidLocation(reason) if reason.contains(text));
    }
    assert!(!site.root.path().join("2-voter").exists());
}

#[cfg(unix)]
#[tokio::test(start_paused = true)]
async fn links_to_a_file_that_does_not_exist_yet_share_its_lock() {
    use std::os::unix::fs::symlink;

    let mut site = Site::empty().await;
    symlink("../3/store.db", site.path(2)).unwrap();
    symlink(site.path(2), site.path(1)).unwrap();
    site.directory(3);
    site.start_all(&[1], &[1], Mode::Open).await;
    let node = site.start_node(2).await;
    for host in [1, 2, 3] {
        let error = ReplicatedStore::open(&node, site.path(host), names(&[2])).await.unwrap_err();
        assert!(error.to_string().contains("locked by another voter"), "{host}: {error}");
    }
}

#[cfg(unix)]
#[tokio::test(start_paused = true)]
async fn file_that_has_parted_from_its_log_or_may_do_so_is_rejected() {
    let mut site = stopped_voter().await;
    let link = site.root.path().join("link.db");
    fs::hard_link(site.path(1), &link).unwrap();
    assert!(rejection(&site, 1, &site.path(1)).await.to_string().contains("remove the other links"));
    fs::remove_file(link).unwrap();

    site.start_all(&[1], &[1], Mode::OpenExisting).await;
    site.kill(&[1]).await;
    let image = site.image(1);
    fs::remove_file(site.path(1)).unwrap();
    assert!(rejection(&site, 1, &site.path(1)).await.to_string().contains("is left without its database"));
    assert!(site.image(1)["-wal"] == image["-wal"]);

    // The file of a `SqliteStore` has no receipt.
    let plain = SqliteStore::open(site.path(2)).await.unwrap();
    put(&plain, "a", "only in the log").await;
    for suffix in ["", "-shm"] {
        fs::copy(site.file(2, suffix), site.file(3, suffix)).unwrap();
    }
    assert!(rejection(&site, 3, &site.path(3)).await.to_string().contains("lacks confirmed changes"));
}

#[tokio::test(start_paused = true)]
async fn killed_voter_starts_after_a_reader_has_removed_its_log() {
    let mut site = stopped_voter().await;
    site.start_all(&[1], &[1], Mode::OpenExisting).await;
    put(&site.store(1), "a", "second").await;
    site.kill(&[1]).await;
    fs::write(site.file(1, "-shm"), [0; 32_768]).unwrap();
    let reader = rusqlite::Connection::open(site.path(1)).unwrap();
    reader.execute_batch("PRAGMA locking_mode = EXCLUSIVE").unwrap();
    reader.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(())).unwrap();
    drop(reader);
    assert!(site.file(1, "-shm").exists() && !site.file(1, "-wal").exists());
    site.start_all(&[1], &[1], Mode::OpenExisting).await;
    assert_eq!(get(&site.store(1), "a").await.unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn file_in_use_is_rejected() {
    let mut site = stopped_voter().await;
    site.start_all(&[1], &[1], Mode::OpenExisting).await;
    let node = site.start_node(2).await;
    let error = ReplicatedStore::open(&node, site.path(1), names(&[2])).await.unwrap_err();
    assert!(error.to_string().contains("locked by another voter"), "{error}");

    let plain = SqliteStore::open(site.path(2)).await.unwrap();
    put(&plain, "a", "plain").await;
    let error = ReplicatedStore::open(&node, site.path(2), names(&[2])).await.unwrap_err();
    assert!(error.to_string().contains("locked by a `SqliteStore`"), "{error}");
    assert_eq!(get(&plain, "a").await.unwrap(), "plain");
}

#[tokio::test(start_paused = true)]
async fn sqlite_store_rejects_the_file_of_a_voter() {
    let site = stopped_voter().await;
    let error = SqliteStore::open(site.path(1)).await.unwrap_err();
    assert_matches!(&error, StoreError::InvalidContent(reason) if reason.contains("ReplicatedStore::salvage"));
}

#[tokio::test(start_paused = true)]
async fn backup_needs_a_voter_with_state_and_a_new_target() {
    let mut site = stopped_voter().await;
    let target = site.root.path().join("backup.db");
    site.start(2, &VOTERS, Mode::Open).await;
    site.await_stall(2, "needs all listed nodes").await;
    assert!(ReplicatedStore::salvage(site.path(2), &target).await.unwrap_err().to_string().contains("no state"));
    assert!(ReplicatedStore::salvage(site.path(3), &target).await.is_err());
    assert!(!target.exists() && !site.path(3).exists());

    ReplicatedStore::salvage(site.path(1), &target).await.unwrap();
    assert!(!site.file(1, "-wal").exists());
    assert!(ReplicatedStore::salvage(site.path(1), &target).await.unwrap_err().to_string().contains("already exists"));
    assert_eq!(get(&SqliteStore::open_existing(&target).await.unwrap(), "a").await.unwrap(), "first");
}
