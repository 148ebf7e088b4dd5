//! Disks that are damaged, and files that another program changes.

use distribute_entities::Key;
use distribute_entities::store::Store;
use kit::secs;
use tokio::time::sleep;

use crate::load::Load;
use crate::site::{CLIENT, KIND, Mode, Site, VOTERS, connect, put, save};

/// Changes a file, and keeps the checksum of the row.
fn damage(site: &Site, host: u8, table: &str, change: &str) {
    let connection = connect(&site.path(host));
    let checksum: i64 = connection.query_row(&format!("SELECT checksum FROM {table}"), [], |row| row.get(0)).unwrap();
    let flags = rusqlite::functions::FunctionFlags::SQLITE_DETERMINISTIC;
    connection.create_scalar_function("row_checksum", -1, flags, move |_| Ok(checksum)).unwrap();
    assert_eq!(connection.execute(&format!("UPDATE {table} SET {change}"), []), Ok(1));
}

#[tokio::test(start_paused = true)]
async fn voter_with_a_damaged_row_stops_and_changes_no_result() {
    let damages = [
        ("distribute_entities_states", "state = x'03'"),
        ("distribute_entities_states", "sequence = 65"),
        ("distribute_entities_rows", "version = 3"),
    ];
    for ((table, change), is_leader) in damages.into_iter().flat_map(|damage| [(damage, true), (damage, false)]) {
        let mut site = Site::new().await;
        let store = site.store(CLIENT);
        put(&store, &format!("shard/{:04}", Key::from("a").shard()), "").await;
        save(&store, "a", 1, 1).await.unwrap();
        site.assert_equal_states(&VOTERS).await;
        let host = if is_leader { site.leader().await.1 } else { site.follower().await };
        damage(&site, host, table, change);
        assert_eq!(store.load(KIND, &["a".into()]).await.unwrap(), [Some(vec![1].into())]);
        // The leader stops while it applies the first attempt.
        if save(&store, "a", 2, 1).await.is_err() {
            save(&store, "a", 2, 1).await.unwrap();
        }
        assert_eq!(store.load(KIND, &["a".into()]).await.unwrap(), [Some(vec![2].into())]);
        site.await_stall(host, "wrong checksum").await;
        site.await_stall(host % 3 + 1, "delete its files").await;
        site.stop(&[host]).await;
        site.wipe(host);
        site.start_all(&[host], &VOTERS, Mode::OpenExisting).await;
        site.assert_equal_states(&VOTERS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn voter_whose_files_are_deleted_stops_and_creates_none() {
    let site = Site::new().await;
    let load = Load::start(site.store(CLIENT));
    let (_, leader) = site.leader().await;
    site.wipe(leader);
    site.await_stall(leader, "cannot use its file").await;
    sleep(secs(30)).await;
    assert!(!site.path(leader).exists());
    load.finish().await;
}

#[tokio::test]
async fn leader_whose_file_is_locked_stops_and_returns() {
    let site = Site::new().await;
    let (_, leader) = site.leader().await;
    let blocker = connect(&site.path(leader));
    blocker.busy_timeout(secs(60)).unwrap();
    blocker.execute_batch("BEGIN IMMEDIATE").unwrap();
    put(&site.store(CLIENT), "a", "first").await;
    site.await_stall(leader, "locked").await;
    drop(blocker);
    site.assert_equal_states(&VOTERS).await;
}
