//! Tests of the optional methods for records.

use super::{checked, claim, state, write};
use crate::error::StoreError;
use crate::key::Key;
use crate::store::SaveOutcome::{Conflict, Fenced, Saved};
use crate::store::{CheckedWrite, Record, RecordRemoval, RecordScan, RecordWrite, Store, TimerChange};

/// Checks [`Store::save_with_records`], [`Store::scan_records`] and [`Store::remove_records`], through two handles of one
/// store.
///
/// # Panics
/// Panics if the store fails or breaks a rule.
pub async fn check_records<S: Store>(store: S, other: S) {
    assert_eq!(store.scan_records("records", &RecordScan::all()).await, Ok(vec![]), "the store must be empty");
    records_are_added_with_saved_writes(&store).await;
    removed_records_stay_removed(&store, &other).await;
    records_are_listed_in_order(&store).await;
    timers_change_beside_records(&store).await;
}

/// Returns a record in the shard of a key.
fn record(key: &str, name: &str) -> Record {
    Record { shard: Key::from(key).shard(), name: name.to_owned(), value: "\0value".into() }
}

fn removal(Record { shard, name, .. }: Record, epoch: u64) -> RecordRemoval {
    RecordRemoval { shard, epoch, name }
}

fn without_state(record: Record, epoch: u64) -> RecordWrite {
    RecordWrite::without_state(record.shard, epoch, vec![record])
}

async fn names(store: &impl Store, kind: &str) -> Vec<String> {
    let mut scan = RecordScan::all();
    let mut names = Vec::new();
    while let Some(first) = store.scan_records(kind, &scan).await.unwrap().first() {
        scan.continue_after(first);
        names.push(first.name.clone());
    }
    names
}

async fn records_are_added_with_saved_writes(store: &impl Store) {
    const RULE: &str = "records are added if their write is saved";
    claim(store, "records", "a").await;
    let steps = [
        ("created", 1, 2, None, Some("x"), Saved),
        ("late", 1, 1, Some("x"), Some("y"), Conflict),
        ("unexpected", 1, 3, Some("y"), Some("y"), Conflict),
        ("fenced", 2, 3, Some("x"), Some("y"), Fenced),
        ("same state", 1, 3, Some("x"), Some("x"), Saved),
        ("deleted", 1, 4, Some("x"), None, Saved),
    ];
    for (name, epoch, sequence, expected, new, outcome) in steps {
        let writes = [
            without_state(record("b", "unowned"), 1),
            RecordWrite::with_state(checked(write("a", epoch, sequence, new), expected), vec![record("a", name)]),
            without_state(record("a", "alone"), 1),
        ];
        assert_eq!(store.save_with_records("records", &writes).await, Ok(vec![Fenced, outcome, Saved]), "{RULE}");
        assert_eq!(state(store, "records", "a").await, new.map(|_| "x".into()), "{RULE}");
    }
    assert_eq!(names(store, "records").await, ["alone", "created", "deleted", "same state"], "{RULE}");

    let removals = [("alone", 2), ("created", 1), ("same", 1)].map(|(name, epoch)| removal(record("a", name), epoch));
    assert_eq!(store.remove_records("records", &removals).await, Ok(vec![false, true, true]), "removals are fenced");
    assert_eq!(names(store, "records").await, ["alone", "deleted", "same state"], "only exact names are removed");
}

async fn removed_records_stay_removed<S: Store>(store: &S, other: &S) {
    const RULE: &str = "a repeated write is saved, and restores no record";
    for key in (0..10).map(|number| number.to_string()) {
        let epoch = claim(store, "repeated", &key).await;
        for (sequence, expected) in [(1, None), (2, Some("x"))] {
            let record = record(&key, &format!("{key} {sequence}"));
            let state = checked(write(&key, epoch, sequence, Some("x")), expected);
            let writes = [RecordWrite::with_state(state, vec![record.clone()])];
            let save = async |store: &S| {
                assert_eq!(store.save_with_records("repeated", &writes).await, Ok(vec![Saved]), "{RULE}")
            };
            let save_and_remove = async {
                save(store).await;
                store.remove_records("repeated", &[removal(record, epoch)]).await.unwrap();
            };
            tokio::join!(save_and_remove, save(other));
            save(other).await;
            assert_eq!(names(store, "repeated").await, [""; 0], "{RULE}");
        }
    }
}

async fn records_are_listed_in_order(store: &impl Store) {
    const RULE: &str =
        "a scan returns the records of its kind, shards and range in the order of their bytes, within its limits";
    let epoch = claim(store, "listed", "a").await;
    claim(store, "listed", "b").await;
    let listed = [("a", "p"), ("b", "p "), ("a", "p%"), ("a", "pB"), ("b", "pa"), ("a", "p~~"), ("a", "q")];
    let writes = listed.iter().rev().map(|(key, name)| without_state(record(key, name), epoch));
    store.save_with_records("listed", &Vec::from_iter(writes)).await.unwrap();
    assert_eq!(names(store, "listed").await, listed.map(|(_, name)| name), "{RULE}");

    let of_shard = RecordScan::new(vec![Key::from("a").shard()], "p");
    for mut scan in [RecordScan { limit: 1, ..of_shard.clone() }, RecordScan { size: 6, ..of_shard }] {
        for expected in ["p", "p%", "pB", "p~~"].map(|name| record("a", name)) {
            assert_eq!(store.scan_records("listed", &scan).await, Ok(vec![expected.clone()]), "{RULE}");
            scan.continue_after(&expected);
        }
        assert_eq!(store.scan_records("listed", &scan).await, Ok(vec![]), "{RULE}");
    }
}

async fn timers_change_beside_records(store: &impl Store) {
    const RULE: &str = "a write with records also changes its timer";
    let keys = ["a".into()];
    if let Err(StoreError::Unsupported(_)) = store.load_timed("timed", &keys).await {
        return;
    }
    let write = write("a", claim(store, "timed", "a").await, 1, Some("x"));
    let state = CheckedWrite { write, expected: None, timer: TimerChange::Set(7) };
    store.save_with_records("timed", &[RecordWrite::with_state(state, vec![record("a", "sent")])]).await.unwrap();
    assert_eq!(store.load_timed("timed", &keys).await.unwrap()[0].due, Some(7), "{RULE}");
    assert_eq!(names(store, "timed").await, ["sent"], "{RULE}");
}
