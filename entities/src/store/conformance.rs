//! Tests for implementations of [`Store`]. They write to the store, so give them an empty one of their own.
//!
//! ```
//! use distribute_entities::store::{MemoryStore, conformance};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! let store = MemoryStore::new();
//! conformance::check(store.connect(), store.connect()).await;
//! conformance::check_conflicts(store.connect(), store).await; // if it implements `save_checked`
//! # }
//! ```

mod records;
mod scans;

use std::sync::Arc;

use distribute::Bytes;
use tokio::task::JoinSet;

pub use self::records::check_records;
pub use self::scans::{check_keys, check_timers};
use super::{BATCH_SIZE, Change, CheckedWrite, Row, SaveOutcome, Store, TimerChange, Write, digest, shard_row};
use crate::key::{Key, SHARDS};

/// Checks the four required methods through two handles of one store, which should have separate connections. It cannot
/// check that changes are durable.
///
/// # Panics
/// Panics if the store fails or breaks a rule.
pub async fn check<S: Store>(store: S, other: S) {
    let [store, other] = [store, other].map(Arc::new);
    assert_eq!(store.rows("rows", "").await, Ok(vec![]), "the store must be empty");
    rows_change_only_with_their_version(&store).await;
    writes_are_fenced_by_the_epoch(&store).await;
    writes_are_ordered_by_the_sequence(&store).await;
    keys_and_kinds_are_plain_data(&store).await;
    large_states_and_many_rows_are_whole(&store).await;
    one_of_concurrent_swaps_wins(&store, &other).await;
    save_precedes_a_concurrent_claim_or_is_fenced(&store, &other).await;
}

/// Like [`check`], for a store that implements [`Store::save_checked`].
///
/// # Panics
/// Panics if the store fails or breaks a rule.
pub async fn check_conflicts<S: Store>(store: S, other: S) {
    writes_replace_only_the_expected_state(&store).await;
    one_of_concurrent_writes_wins(&store, &other).await;
}

fn change(name: &str, version: u64, value: Option<&'static str>) -> Change {
    Change { name: name.to_owned(), version, value: value.map(Bytes::from) }
}

fn write(key: &str, epoch: u64, sequence: u64, state: Option<impl Into<Bytes>>) -> Write {
    Write { key: key.into(), epoch, sequence, state: state.map(Into::into) }
}

/// Starts the next epoch of the shard of a key, and returns it.
async fn claim(store: &impl Store, kind: &str, key: &str) -> u64 {
    let name = write(key, 0, 0, Some("")).shard_row();
    let epoch = store.rows(kind, &name).await.unwrap().first().map_or(0, |row| row.version);
    assert_eq!(store.swap(kind, &[change(&name, epoch, Some("owner"))]).await, Ok(vec![true]));
    epoch + 1
}

async fn state(store: &impl Store, kind: &str, key: &str) -> Option<Bytes> {
    store.load(kind, &[key.into()]).await.unwrap().remove(0)
}

fn checked(write: Write, expected: Option<impl AsRef<[u8]>>) -> CheckedWrite {
    CheckedWrite { write, expected: expected.map(|state| digest(state.as_ref())), timer: TimerChange::Keep }
}

async fn rows_change_only_with_their_version(store: &impl Store) {
    const RULE: &str = "a row changes only with its version";
    let swap = async |changes: &[Change]| store.swap("rows", changes).await.unwrap();
    let rows = async |prefix| {
        let rows = store.rows("rows", prefix).await.unwrap().into_iter();
        let mut rows: Vec<_> = rows.map(|Row { name, version, value }| format!("{name} {version} {value:?}")).collect();
        rows.sort();
        rows
    };
    assert!(swap(&[]).await.is_empty() && rows("").await.is_empty(), "{RULE}");
    let created =
        [change("a/1", 0, Some("x")), change("a/2", 1, Some("x")), change("b", 0, Some("")), change("c", 0, None)];
    assert_eq!(swap(&created).await, [true, false, true, false], "{RULE}");
    assert_eq!(swap(&[change("b", 0, Some("y")), change("a/1", 1, Some("y"))]).await, [false, true], "{RULE}");
    assert_eq!(swap(&[change("a/1", 1, Some("z")), change("b", 2, None)]).await, [false, false], "{RULE}");
    assert_eq!(rows("").await, [r#"a/1 2 b"y""#, r#"b 1 b"""#], "{RULE}");
    assert_eq!((rows("a/").await.len(), rows("A").await.len(), rows("a/1").await.len()), (1, 0, 1), "{RULE}");
    assert_eq!(swap(&[change("a/1", 2, None), change("b", 0, None)]).await, [true, false], "{RULE}");
    assert_eq!(swap(&[change("a/1", 2, Some("z"))]).await, [false], "{RULE}");
    assert_eq!(rows("").await, [r#"b 1 b"""#], "{RULE}");
    assert_eq!(store.rows("other", "").await, Ok(vec![]), "{RULE}");
}

async fn writes_are_fenced_by_the_epoch(store: &impl Store) {
    const RULE: &str = "a write needs the epoch of its shard";
    let save = async |writes: &[Write]| store.save("fence", writes).await.unwrap();
    assert_eq!(
        save(&[write("a", 0, 1, Some("no row")), write("a", 1, 1, Some("no row"))]).await,
        [false, false],
        "{RULE}"
    );
    assert_eq!(claim(store, "fence", "a").await, 1, "{RULE}");
    assert_eq!(
        save(&[write("b", 1, 1, Some("other shard")), write("a", 1, 9, Some("first"))]).await,
        [false, true],
        "{RULE}"
    );
    // The new owner has not written yet.
    assert_eq!(claim(store, "fence", "a").await, 2, "{RULE}");
    assert_eq!(
        save(&[write("a", 1, 10, Some("late")), write("a", 3, 1, Some("early"))]).await,
        [false, false],
        "{RULE}"
    );
    assert_eq!(save(&[write("a", 1, 11, None::<Bytes>)]).await, [false], "{RULE}");
    assert_eq!(store.load("fence", &["b".into(), "a".into()]).await, Ok(vec![None, Some("first".into())]), "{RULE}");
    assert_eq!(
        save(&[write("a", 2, 1, Some("second")), write("a", 1, 12, Some("late"))]).await,
        [true, false],
        "{RULE}"
    );
    assert_eq!(state(store, "fence", "a").await.unwrap(), "second", "{RULE}");
}

async fn writes_are_ordered_by_the_sequence(store: &impl Store) {
    const RULE: &str = "the highest sequence of an epoch stays";
    let epoch = claim(store, "order", "a").await;
    let after = async |writes: &[(u64, Option<&'static str>)]| {
        let writes: Vec<_> = writes.iter().map(|(sequence, state)| write("a", epoch, *sequence, *state)).collect();
        assert_eq!(store.save("order", &writes).await, Ok(vec![true; writes.len()]), "{RULE}");
        state(store, "order", "a").await
    };
    assert_eq!(after(&[(2, Some("two"))]).await.unwrap(), "two", "{RULE}");
    assert_eq!(after(&[(1, Some("one"))]).await.unwrap(), "two", "{RULE}");
    assert_eq!(after(&[(2, Some("again"))]).await.unwrap(), "two", "{RULE}");
    assert_eq!(after(&[(3, Some("three")), (5, Some("five")), (4, None)]).await.unwrap(), "five", "{RULE}");
    assert_eq!(after(&[(7, None)]).await, None, "{RULE}");
    assert_eq!(after(&[(6, Some("six"))]).await, None, "{RULE}");
    assert_eq!(after(&[(i64::MAX as u64, Some(""))]).await.unwrap(), "", "{RULE}");
    assert_eq!(after(&[(i64::MAX as u64 - 1, Some("earlier"))]).await.unwrap(), "", "{RULE}");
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
        &long[1..],
        "1",
        "01",
        "1.0",
    ];
    let kinds = ["plain", "Plain", "'; DROP TABLE x; --%"];
    let value = |kind: &str, key: &str| Bytes::from([b"\0\xff", kind.as_bytes(), key.as_bytes()].concat());
    for (kind, key) in kinds.iter().flat_map(|kind| keys.map(|key| (kind, key))) {
        let write = write(key, claim(store, kind, key).await, 1, Some(value(kind, key)));
        assert_eq!(store.save(kind, &[write]).await, Ok(vec![true]));
    }
    for kind in kinds {
        let mut loaded = Vec::new();
        while loaded.len() < keys.len() {
            let states = store.load(kind, &keys.map(Key::from)[loaded.len()..]).await.unwrap();
            assert!(!states.is_empty(), "a load returns at least one state");
            loaded.extend(states);
        }
        for (key, state) in keys.into_iter().zip(loaded) {
            assert_eq!(state, Some(value(kind, key)), "the key {key:?} of the kind {kind:?} has a state of its own");
        }
    }
}

async fn large_states_and_many_rows_are_whole(store: &impl Store) {
    let large = Bytes::from(vec![7; BATCH_SIZE / 2]);
    let plain = write("a", claim(store, "large", "a").await, 1, Some(large.clone()));
    assert_eq!(store.save("large", &[plain]).await, Ok(vec![true]));
    let checked = checked(write("b", claim(store, "large", "b").await, 1, Some(large.clone())), None::<Bytes>);
    assert_eq!(store.save_checked("large", &[checked]).await, Ok(vec![SaveOutcome::Saved]));
    for key in ["a", "b"] {
        assert!(state(store, "large", key).await.as_ref() == Some(&large), "a large state has changed");
    }
    let loaded = store.load("large", &["missing", "a", "missing", "a", "b"].map(Key::from)).await.unwrap();
    let all = [false, true, false, true, true].map(|is_stored| is_stored.then(|| large.clone()));
    assert!(!loaded.is_empty() && all.starts_with(&loaded), "a load returns the states of the first keys");

    let shards: Vec<_> = (0..SHARDS).map(|shard| change(&shard_row(shard), 0, Some("owner"))).collect();
    assert!(store.swap("many", &shards).await.unwrap() == vec![true; shards.len()], "one swap creates all shards");
    assert_eq!(store.rows("many", "").await.unwrap().len(), shards.len(), "one read returns all rows");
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
    for _ in 0..40 {
        let owner = store.clone();
        let saves = tokio::spawn(async move {
            let mut last = state(&owner, "race", "a").await;
            for sequence in 1.. {
                let write = write("a", epoch, sequence, Some(format!("{epoch}/{sequence}")));
                let is_saved = if epoch % 2 == 0 {
                    owner.save("race", std::slice::from_ref(&write)).await.unwrap() == [true]
                } else {
                    owner.save_checked("race", &[checked(write.clone(), last.as_ref())]).await.unwrap()
                        == [SaveOutcome::Saved]
                };
                if !is_saved {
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

async fn writes_replace_only_the_expected_state(store: &impl Store) {
    use SaveOutcome::{Conflict, Fenced, Saved};
    let epoch = claim(store, "checked", "a").await;
    let mut stored = None;
    for (rule, sequence, expected, new, outcome) in [
        ("a missing state is not empty", 1, Some(""), Some("x"), Conflict),
        ("a new key has no state", 2, None, Some("one"), Saved),
        ("a repeated write succeeds", 2, None, Some("one"), Saved),
        ("a key with a state is not new", 3, None, Some("x"), Conflict),
        ("another state stays", 4, Some("other"), Some("x"), Conflict),
        ("another state is not deleted", 5, Some("other"), None, Conflict),
        ("the expected state is deleted", 6, Some("one"), None, Saved),
        ("a repeated deletion succeeds", 6, Some("one"), None, Saved),
        ("a late write revives nothing", 2, None, Some("one"), Conflict),
        ("a deleted key has no state", 7, None, Some(""), Saved),
        ("an empty state is not missing", 8, None, Some("x"), Conflict),
        ("the expected state is replaced", 9, Some(""), Some("two"), Saved),
        ("a late write replaces nothing", 8, Some("two"), Some("x"), Conflict),
    ] {
        let writes = [checked(write("a", epoch, sequence, new), expected)];
        assert_eq!(store.save_checked("checked", &writes).await, Ok(vec![outcome]), "{rule}");
        if outcome == Saved {
            stored = new.map(Bytes::from);
        }
        assert_eq!(state(store, "checked", "a").await, stored, "{rule}");
    }
    let writes = [
        write("b", claim(store, "checked", "b").await, 1, Some("x")),
        write("a", epoch, 10, Some("late")),
        write("a", claim(store, "checked", "a").await, 1, Some("three")),
    ];
    let outcomes = store.save_checked("checked", &writes.map(|write| checked(write, Some("two")))).await;
    assert_eq!(outcomes, Ok(vec![Conflict, Fenced, Saved]), "each write of a batch has its own outcome");
    assert_eq!(store.load("checked", &["a".into(), "b".into()]).await, Ok(vec![Some("three".into()), None]));
}

async fn one_of_concurrent_writes_wins(store: &impl Store, other: &impl Store) {
    for round in 0..20 {
        let key = format!("key/{}", round / 2);
        let epoch = claim(store, "rivals", &key).await;
        let before = state(store, "rivals", &key).await;
        let rival =
            |sequence| [checked(write(&key, epoch, sequence, Some(format!("{round}/{sequence}"))), before.as_ref())];
        let [first, second] = [1, 2].map(rival);
        let outcomes = tokio::join!(store.save_checked("rivals", &first), other.save_checked("rivals", &second));
        let [winner] = match [outcomes.0.unwrap()[0], outcomes.1.unwrap()[0]] {
            [SaveOutcome::Saved, SaveOutcome::Conflict] => first,
            [SaveOutcome::Conflict, SaveOutcome::Saved] => second,
            outcomes => panic!("two writes that expect the same state have the outcomes {outcomes:?}"),
        };
        assert_eq!(state(store, "rivals", &key).await, winner.write.state);
    }
}
