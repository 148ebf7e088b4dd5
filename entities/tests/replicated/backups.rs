//! Backups that are damaged or changed, and files with additions of their user.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};

use distribute_entities::{ReplicatedStore, SqliteStore, StoreError};

use crate::files::{rejection, stopped_voter};
use crate::site::{Mode, Site, connect, get, put};

/// Returns a backup of each store, in which the row `a` is "pay 1000".
async fn backups() -> (Site, [PathBuf; 2]) {
    let mut site = Site::empty().await;
    let targets = ["replicated.db", "plain.db"].map(|name| site.root.path().join(name));
    site.start_all(&[1], &[1], Mode::Open).await;
    put(&site.store(1), "a", "pay 1000").await;
    ReplicatedStore::salvage(site.path(1), &targets[0]).await.unwrap();
    site.stop(&[1]).await;
    let plain = SqliteStore::open(site.path(2)).await.unwrap();
    put(&plain, "a", "pay 1000").await;
    plain.backup(&targets[1]).await.unwrap();
    (site, targets)
}

/// Returns the row `a` of a store that is created from a file.
async fn restore(site: &mut Site, file: &Path) -> String {
    site.wipe(1);
    fs::copy(file, site.path(1)).unwrap();
    site.start_all(&[1], &[1], Mode::OpenExisting).await;
    let value = get(&site.store(1), "a").await.unwrap();
    site.stop(&[1]).await;
    value
}

#[tokio::test(start_paused = true)]
async fn damaged_backup_is_rejected_until_its_digest_is_dropped() {
    let (mut site, backups) = backups().await;
    for backup in backups {
        assert_eq!(restore(&mut site, &backup).await, "pay 1000");
        let mut bytes = fs::read(&backup).unwrap();
        // Free space can have older copies of the text.
        while let Some(place) = bytes.windows(8).position(|text| text == b"pay 1000") {
            bytes[place + 4] ^= 8;
        }
        site.wipe(1);
        fs::write(site.path(1), &bytes).unwrap();
        let errors = [rejection(&site, 1, &site.path(1)).await, SqliteStore::open(site.path(1)).await.unwrap_err()];
        for error in errors {
            assert_matches!(&error, StoreError::InvalidContent(text) if text.contains("its digest"));
        }
        assert!(fs::read(site.path(1)).unwrap() == bytes);

        fs::write(&backup, bytes).unwrap();
        connect(&backup).execute_batch("DROP TABLE distribute_entities_digest").unwrap();
        assert_eq!(restore(&mut site, &backup).await, "pay 9000");
    }
}

#[tokio::test(start_paused = true)]
async fn changed_backup_and_its_copies_move_in() {
    let (mut site, backups) = backups().await;
    for backup in backups {
        let plain = SqliteStore::open_existing(&backup).await.unwrap();
        put(&plain, "a", "changed").await;
        let new_copy = backup.with_extension("new");
        plain.backup(&new_copy).await.unwrap();
        drop(plain);
        // This is the backup of a `SqliteStore` before 0.1.6, which copies the outdated digest.
        let old_copy = backup.with_extension("old");
        connect(&backup).execute("VACUUM INTO ?1", [old_copy.to_str().unwrap()]).unwrap();
        for file in [backup, new_copy, old_copy] {
            assert_eq!(restore(&mut site, &file).await, "changed");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn file_with_views_and_triggers_moves_in_and_is_backed_up() {
    let (mut site, [backup, _]) = backups().await;
    let additions = r#"
        CREATE VIEW "all ""rows""" AS SELECT * FROM distribute_entities_rows;
        CREATE INDEX by_shard ON distribute_entities_states (shard);
        CREATE TABLE notes (text);
        CREATE TRIGGER clean AFTER INSERT ON notes BEGIN DELETE FROM distribute_entities_states; END;"#;
    connect(&backup).execute_batch(additions).unwrap();
    assert_eq!(restore(&mut site, &backup).await, "pay 1000");
    let again = site.root.path().join("again.db");
    ReplicatedStore::salvage(site.path(1), &again).await.unwrap();
    assert_eq!(restore(&mut site, &again).await, "pay 1000");
}

#[tokio::test(start_paused = true)]
async fn voter_with_a_view_that_an_earlier_release_has_broken_is_backed_up() {
    let mut site = stopped_voter().await;
    connect(&site.path(1)).execute_batch("CREATE VIEW v AS SELECT * FROM plain_distribute_entities_rows").unwrap();
    let backup = site.root.path().join("backup.db");
    ReplicatedStore::salvage(site.path(1), &backup).await.unwrap();
    assert_eq!(restore(&mut site, &backup).await, "first");
}

#[tokio::test(start_paused = true)]
async fn backup_is_rejected_beside_the_log_of_an_earlier_file_but_not_beside_its_own() {
    let (mut site, backups) = backups().await;
    let earlier = SqliteStore::open(site.path(2)).await.unwrap();
    put(&earlier, "a", "pay 2000").await;
    for backup in backups {
        site.wipe(1);
        fs::copy(&backup, site.path(1)).unwrap();
        fs::copy(site.file(2, "-wal"), site.file(1, "-wal")).unwrap();
        let errors = [rejection(&site, 1, &site.path(1)).await, SqliteStore::open(site.path(1)).await.unwrap_err()];
        for error in errors {
            assert!(error.to_string().contains("store.db-wal belongs to an earlier file"), "{error}");
        }

        // A store before 0.1.6 keeps the digest, and is killed.
        site.wipe(3);
        fs::copy(&backup, site.path(3)).unwrap();
        let old_store = connect(&site.path(3));
        old_store.pragma_update(None, "journal_mode", "WAL").unwrap();
        old_store.execute("UPDATE distribute_entities_rows SET value = CAST('changed' AS BLOB)", []).unwrap();
        let image = site.image(3);
        site.restore_image(1, &image);
        assert_eq!(get(&SqliteStore::open(site.path(1)).await.unwrap(), "a").await.unwrap(), "changed");
        site.restore_image(1, &image);
        site.start_all(&[1], &[1], Mode::OpenExisting).await;
        assert_eq!(get(&site.store(1), "a").await.unwrap(), "changed");
        site.stop(&[1]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn backup_has_no_overwritten_value() {
    let mut site = Site::empty().await;
    site.start_all(&[1], &[1], Mode::Open).await;
    for value in ["card 4711 ".repeat(2000), "card 4711".to_owned(), "deleted".to_owned()] {
        put(&site.store(1), "a", &value).await;
    }
    let backup = site.root.path().join("backup.db");
    ReplicatedStore::salvage(site.path(1), &backup).await.unwrap();
    let content = String::from_utf8_lossy(&fs::read(backup).unwrap()).into_owned();
    assert!(content.contains("deleted") && !content.contains("card 4711"));
}
