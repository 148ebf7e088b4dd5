//! Listing, export and import of keys, and the removal of deleted ones.

use std::assert_matches;

use distribute::{Cookie, Message, Node};
use distribute_entities::store::{Fault, Store, StoreOperation, TransferError, abandon_import, export, import, keys};
use distribute_entities::{Entities, Key, MemoryStore, SqliteStore, StoreError};
use kit::{secs, until};
use tokio::time::sleep;

use crate::alarm::{Alarm, World};
use crate::cluster::{Cluster, KIND};
use crate::stores::{claim, state, write};

async fn exported(store: &impl Store, kind: &str) -> Vec<u8> {
    let mut file = Vec::new();
    export(store, kind, &mut file, drop).await.unwrap();
    file
}

async fn listed(store: &impl Store, kind: &str, prefix: &str) -> Vec<String> {
    let mut stream = keys(store, kind, prefix);
    let mut listed = Vec::new();
    while let Some(key) = stream.next().await {
        listed.push(key.unwrap().to_string());
    }
    listed
}

async fn store_with(keys: &[impl AsRef<str>]) -> MemoryStore {
    let store = MemoryStore::new();
    for key in keys.iter().map(AsRef::as_ref) {
        store.save(KIND, &[write(key, claim(&store, KIND, key).await, 1, Some("state"))]).await.unwrap();
    }
    store
}

/// Moves an application with a pending timer from SQLite to an empty store.
pub(crate) async fn application_moves_from_sqlite(target: impl Store + Clone) {
    let directory = tempfile::tempdir().unwrap();
    let source = SqliteStore::open(directory.path().join("store.db")).await.unwrap();
    let start = async || Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
    let world = World::new();
    let node = start().await;
    world.host(&node, source.clone()).await.unwrap();
    Entities::<Alarm>::new(&node).get("a").set(1, secs(3600)).timeout(secs(60)).await.unwrap();
    node.shutdown().await;

    let file = exported(&source, Alarm::TAG).await;
    assert!(import(&target, Alarm::TAG, &file[..file.len() - 1], drop).await.is_err());
    assert_eq!(import(&target, Alarm::TAG, &file[..], drop).await, Ok(1));
    *world.origin.lock().unwrap() += secs(3600);
    let node = start().await;
    world.host(&node, target).await.unwrap();
    until("the timer runs", || !world.runs("ring").is_empty()).await;
    assert_eq!(Entities::<Alarm>::new(&node).get("a").rung().timeout(secs(60)).await, Ok(vec![1]));
    node.shutdown().await;
}

#[tokio::test]
async fn application_moves_with_its_timers() {
    application_moves_from_sqlite(MemoryStore::new()).await;
}

#[tokio::test]
async fn all_keys_are_listed_and_moved_on_both_sides_of_a_page() {
    for count in [999, 1000, 1001] {
        let keys: Vec<_> = (0..count).map(|number| format!("{number:04}")).collect();
        let source = store_with(&keys).await;
        while claim(&source, KIND, "0000").await < 9 {}
        let target = MemoryStore::new();
        let mut progress = Vec::new();
        assert_eq!(
            import(&target, KIND, &exported(&source, KIND).await[..], |keys| progress.push(keys)).await,
            Ok(count)
        );
        assert_eq!([progress[0], *progress.last().unwrap()], [count.min(1000), count]);
        assert_eq!(listed(&target, KIND, "").await, keys);
        assert_eq!(listed(&target, KIND, "001").await, keys[10..20]);
        assert_eq!(claim(&target, KIND, "0000").await, 10);
    }
}

/// These bytes never change: all later versions must read them.
#[tokio::test]
async fn format_1_is_read_and_any_damage_is_found() {
    let file = include_bytes!("format-1/log.export");
    let store = MemoryStore::new();
    for at in 0..file.len() {
        let mut damaged = *file;
        damaged[at] ^= 1;
        for input in [&file[..at], &damaged, &[file, &file[..=at]].concat()] {
            assert_matches!(import(&store, KIND, input, drop).await, Err(TransferError::InvalidExport(_)), "{at}");
        }
    }
    assert_eq!(import(&store, KIND, &file[..], drop).await, Ok(1));
    assert_eq!(state(&store, KIND, "a").await.unwrap(), "state");
    assert_eq!(store.load_timed(KIND, &["a".into()]).await.unwrap()[0].due, Some(7));
}

#[tokio::test(start_paused = true)]
async fn import_keeps_away_from_used_kinds_and_hosts_from_an_unfinished_import() {
    let first = exported(&store_with(&["a", "b"]).await, KIND).await;
    let used = store_with(&["b", "c"]).await;
    let second = exported(&used, KIND).await;
    assert_eq!(import(&used, KIND, &first[..], drop).await, Err(TransferError::InUse("it has keys")));
    assert_eq!(exported(&used, KIND).await, second);
    assert_eq!(export(&used, "typo", Vec::new(), drop).await, Err(TransferError::UnknownKind("typo".to_owned())));

    let cluster = Cluster::new().await;
    let store = &cluster.store;
    let host = cluster.host(1).await;
    assert!(import(store, KIND, &first[..], drop).await.unwrap_err().to_string().contains("it has a host"));
    host.node.shutdown().await;
    store.set_faults(|operation| matches!(operation, StoreOperation::Save(_)).then_some(Fault::LoseResponse));
    assert_matches!(import(store, KIND, &first[..], drop).await, Err(TransferError::Store(StoreError::Unavailable(_))));
    store.clear_faults();
    assert!(cluster.logs.host(store.clone()).await.unwrap_err().to_string().contains("is unfinished"));
    store.set_faults(|it| {
        matches!(it, StoreOperation::Swap([last]) if last.value.is_none()).then_some(Fault::LoseResponse)
    });
    assert_eq!(import(store, KIND, &second[..], drop).await, Ok(2));
    assert_eq!(listed(store, KIND, "").await, ["b", "c"]);
    let _host = cluster.host(2).await;
    assert_eq!(cluster.logs.get("a").append(1).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn shard_gets_a_new_epoch_after_a_thousand_deletions_and_forgets_them() {
    let cluster = Cluster::new().await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store.db");
    cluster.logs.host(SqliteStore::open(&path).await.unwrap()).await.unwrap();
    let count = "SELECT count(*) FROM distribute_entities_states";
    let rows = || rusqlite::Connection::open(&path).unwrap().query_row(count, [], |row| row.get::<_, i64>(0)).unwrap();
    let mut keys = (0..).map(|number: u32| Key::from(number.to_string())).filter(|key| key.shard() == 7);
    let kept = cluster.logs.get(keys.next().unwrap());
    kept.append(1).await.unwrap();
    for (deletions, remaining) in [(999, 1000), (1, 1)] {
        let logs = keys.by_ref().take(deletions).map(|key| cluster.logs.get(key));
        let calls = logs.map(async |log| log.append(1).await.and(log.delete().await).unwrap());
        calls.collect::<tokio::task::JoinSet<_>>().join_all().await;
        sleep(secs(65)).await;
        assert_eq!(rows(), remaining);
    }
    assert_eq!(kept.numbers().await, Ok(vec![1]));
}

pub(crate) async fn many_keys_are_imported(store: &impl Store) {
    let keys: Vec<_> = (0..1000).map(|key| format!("{key:0250}")).collect();
    let file = exported(&store_with(&keys).await, KIND).await;
    assert_matches!(import(store, KIND, &file[..file.len() - 1], drop).await, Err(TransferError::InvalidExport(_)));
    assert_eq!(import(store, KIND, &file[..], drop).await, Ok(1000));
    assert_eq!(export(store, KIND, Vec::new(), drop).await, Ok(1000));
}

#[tokio::test(start_paused = true)]
async fn failed_import_blocks_hosts_until_it_is_abandoned() {
    let used = store_with(&Vec::from_iter((0..1001).map(|key| key.to_string()))).await;
    let file = exported(&used, KIND).await;
    for len in [0, 5, file.len() - 1] {
        let Cluster { store, logs, .. } = &Cluster::new().await;
        assert!(import(store, KIND, &file[..len], drop).await.unwrap_err().to_string().contains("abandon_import"));
        assert!(logs.host(store.clone()).await.unwrap_err().to_string().contains("abandon_import"));
        sleep(secs(60)).await;
        assert_eq!(abandon_import(store, KIND).await, Ok(true));
        assert_eq!(store.rows(KIND, "host/").await, Ok(vec![]));
        assert!(listed(store, KIND, "").await.is_empty());
        logs.host(store.clone()).await.unwrap();
        assert_eq!(logs.get(1).append(1).await, Ok(1));

        import(&used, KIND, &file[..len], drop).await.unwrap_err();
        assert_eq!(abandon_import(&used, KIND).await, Ok(false));
        assert_eq!(exported(&used, KIND).await, file);
    }
}
