//! The rules of the trait `Store`, for all stores.

use distribute::Bytes;
use distribute_entities::store::{BATCH_SIZE, Change, Row, Store, Write};
use distribute_entities::{Key, MemoryStore, RemoteStore};
use tokio::task::JoinSet;

use crate::cluster::Cluster;

fn change(name: &str, version: u64, value: Option<&'static str>) -> Change {
    Change { name: name.to_owned(), version, value: value.map(Bytes::from) }
}

pub(crate) fn write(key: &str, epoch: u64, sequence: u64, state: Option<impl Into<Bytes>>) -> Write {
    Write { key: key.into(), epoch, sequence, state: state.map(Into::into) }
}

/// Starts the next epoch of the shard of a key, and returns it.
pub(crate) async fn claim(store: &impl Store, kind: &str, key: &str) -> u64 {
    let name = write(key, 0, 0, Some("")).shard_row();
    let epoch = store.rows(kind, &name).await.unwrap().first().map_or(0, |row| row.version);
    assert_eq!(store.swap(kind, &[change(&name, epoch, Some("owner"))]).await, Ok(vec![true]));
    epoch + 1
}

pub(crate) async fn state(store: &impl Store, kind: &str, key: &str) -> Option<Bytes> {
    store.load(kind, &[key.into()]).await.unwrap().remove(0)
}

/// Checks an empty store through two handles, which should have separate connections.
pub(crate) async fn conforms<S: Store + Clone>(store: S, other: S) {
    rows_change_only_with_their_version(&store).await;
    writes_are_fenced_by_the_epoch(&store).await;
    writes_are_ordered_by_the_sequence(&store).await;
    keys_and_kinds_are_plain_data(&store).await;
    loads_stop_at_the_size_of_a_batch(&store).await;
    one_of_concurrent_swaps_wins(&store, &other).await;
    save_precedes_a_concurrent_claim_or_is_fenced(&store, &other).await;
    crate::types::any_state_survives_edits(store, other).await;
}

async fn rows_change_only_with_their_version(store: &impl Store) {
    let swap = async |changes: &[Change]| store.swap("rows", changes).await.unwrap();
    let rows = async |prefix| {
        let rows = store.rows("rows", prefix).await.unwrap().into_iter();
        let mut rows: Vec<_> = rows.map(|Row { name, version, value }| format!("{name} {version} {value:?}")).collect();
        rows.sort();
        rows
    };
    assert!(swap(&[]).await.is_empty() && rows("").await.is_empty());
    let created =
        [change("a/1", 0, Some("x")), change("a/2", 1, Some("x")), change("b", 0, Some("")), change("c", 0, None)];
    assert_eq!(swap(&created).await, [true, false, true, false]);
    assert_eq!(swap(&[change("b", 0, Some("y")), change("a/1", 1, Some("y"))]).await, [false, true]);
    assert_eq!(swap(&[change("a/1", 1, Some("z")), change("b", 2, None)]).await, [false, false]);
    assert_eq!(rows("").await, [r#"a/1 2 b"y""#, r#"b 1 b"""#]);
    assert_eq!((rows("a/").await.len(), rows("A").await.len(), rows("a/1").await.len()), (1, 0, 1));
    assert_eq!(swap(&[change("a/1", 2, None), change("b", 0, None)]).await, [true, false]);
    assert_eq!(swap(&[change("a/1", 2, Some("z"))]).await, [false]);
    assert_eq!(rows("").await, [r#"b 1 b"""#]);
    assert_eq!(store.rows("other", "").await, Ok(vec![]));
}

async fn writes_are_fenced_by_the_epoch(store: &impl Store) {
    let save = async |writes: &[Write]| store.save("fence", writes).await.unwrap();
    assert_eq!(save(&[write("a", 0, 1, Some("no row")), write("a", 1, 1, Some("no row"))]).await, [false, false]);
    assert_eq!(claim(store, "fence", "a").await, 1);
    assert_eq!(save(&[write("b", 1, 1, Some("other shard")), write("a", 1, 9, Some("first"))]).await, [false, true]);
    // The new owner has not written yet.
    assert_eq!(claim(store, "fence", "a").await, 2);
    assert_eq!(save(&[write("a", 1, 10, Some("late")), write("a", 3, 1, Some("early"))]).await, [false, false]);
    assert_eq!(save(&[write("a", 1, 11, None::<Bytes>)]).await, [false]);
    assert_eq!(store.load("fence", &["b".into(), "a".into()]).await, Ok(vec![None, Some("first".into())]));
    assert_eq!(save(&[write("a", 2, 1, Some("second")), write("a", 1, 12, Some("late"))]).await, [true, false]);
    assert_eq!(state(store, "fence", "a").await.unwrap(), "second");
}

async fn writes_are_ordered_by_the_sequence(store: &impl Store) {
    let epoch = claim(store, "order", "a").await;
    let after = async |writes: &[(u64, Option<&'static str>)]| {
        let writes: Vec<_> = writes.iter().map(|(sequence, state)| write("a", epoch, *sequence, *state)).collect();
        assert_eq!(store.save("order", &writes).await, Ok(vec![true; writes.len()]));
        state(store, "order", "a").await
    };
    assert_eq!(after(&[(2, Some("two"))]).await.unwrap(), "two");
    assert_eq!(after(&[(1, Some("one"))]).await.unwrap(), "two");
    assert_eq!(after(&[(2, Some("again"))]).await.unwrap(), "two");
    assert_eq!(after(&[(3, Some("three")), (5, Some("five")), (4, None)]).await.unwrap(), "five");
    assert_eq!(after(&[(7, None)]).await, None);
    assert_eq!(after(&[(6, Some("six"))]).await, None);
    assert_eq!(after(&[(i64::MAX as u64, Some(""))]).await.unwrap(), "");
}

async fn keys_and_kinds_are_plain_data(store: &impl Store) {
    let long = "k".repeat(255);
    let keys = [
        "",
        "\0",
        "a\0b",
        "a",
        "A",
        "a ",
        "%",
        "_",
        "'); DROP TABLE x; --",
        "\\",
        "{\"}",
        "NULL",
        "é",
        "e\u{301}",
        &long,
    ];
    let kinds = ["plain", "Plain", "'; DROP TABLE x; --%"];
    let value = |kind: &str, key: &str| Bytes::from([b"\0\xff", kind.as_bytes(), key.as_bytes()].concat());
    for (kind, key) in kinds.iter().flat_map(|kind| keys.map(|key| (kind, key))) {
        let write = write(key, claim(store, kind, key).await, 1, Some(value(kind, key)));
        assert_eq!(store.save(kind, &[write]).await, Ok(vec![true]));
    }
    for kind in kinds {
        assert_eq!(store.load(kind, &keys.map(Key::from)).await, Ok(keys.map(|key| Some(value(kind, key))).into()));
    }
}

async fn loads_stop_at_the_size_of_a_batch(store: &impl Store) {
    let large = Bytes::from(vec![7; BATCH_SIZE / 2]);
    let write = write("a", claim(store, "large", "a").await, 1, Some(large.clone()));
    assert_eq!(store.save("large", &[write]).await, Ok(vec![true]));
    let loaded = store.load("large", &["missing", "a", "missing", "a", "a"].map(Key::from)).await.unwrap();
    assert!(loaded == [None, Some(large.clone()), None, Some(large)], "{} states", loaded.len());
}

async fn one_of_concurrent_swaps_wins<S: Store + Clone>(store: &S, other: &S) {
    for version in 0..4 {
        let swaps = [store, other, store, other].into_iter().cloned().enumerate().map(|(at, store)| async move {
            let mut changes: Vec<_> = (0..64).map(|row| change(&format!("r/{row}"), version, Some("x"))).collect();
            changes.rotate_left(16 * at);
            store.swap("swaps", &changes).await.unwrap().into_iter().filter(|is_done| *is_done).count()
        });
        assert_eq!(swaps.collect::<JoinSet<_>>().join_all().await.into_iter().sum::<usize>(), 64);
    }
}

async fn save_precedes_a_concurrent_claim_or_is_fenced<S: Store + Clone>(store: &S, other: &S) {
    let mut epoch = claim(store, "race", "a").await;
    for _ in 0..20 {
        let owner = store.clone();
        let saves = tokio::spawn(async move {
            let mut last = state(&owner, "race", "a").await;
            for sequence in 1.. {
                let write = write("a", epoch, sequence, Some(format!("{epoch}/{sequence}")));
                if owner.save("race", std::slice::from_ref(&write)).await.unwrap() == [false] {
                    break;
                }
                last = write.state;
                // Lets the other connection of SQLite get the lock.
                tokio::time::sleep(std::time::Duration::from_micros(sequence / 4)).await;
            }
            last
        });
        tokio::task::yield_now().await;
        epoch = claim(other, "race", "a").await;
        let loaded = state(other, "race", "a").await;
        assert_eq!(loaded, saves.await.unwrap(), "the new owner has missed an acknowledged write");
    }
}

#[tokio::test]
async fn memory_store_conforms() {
    let store = MemoryStore::new();
    conforms(store.connect(), store).await;
}

#[tokio::test(start_paused = true)]
async fn remote_store_conforms() {
    let cluster = Cluster::new().await.with_served_store().await;
    let nodes = [cluster.node(1).await, cluster.node(2).await];
    let [store, other] = nodes.each_ref().map(|node| RemoteStore::new(node, cluster.seed.name()));
    conforms(store, other).await;
}
