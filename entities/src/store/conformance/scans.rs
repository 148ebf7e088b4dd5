//! Tests of the optional methods for keys and timers.

use super::{checked, claim, state, write};
use crate::key::{Key, SHARDS};
use crate::store::{CheckedWrite, KeyScan, SaveOutcome, Store, TimedState, TimerChange, TimerScan};

const DELETED: Option<&str> = None;

/// Checks [`Store::scan_keys`] and [`Store::remove_tombstones`].
///
/// # Panics
/// Panics if the store fails or breaks a rule.
pub async fn check_keys(store: impl Store) {
    keys_are_listed_in_order(&store).await;
    tombstones_stay_within_their_epoch(&store).await;
    key_survives_a_concurrent_removal(&store).await;
}

async fn key_survives_a_concurrent_removal(store: &impl Store) {
    const RULE: &str = "a key that is created again is not forgotten";
    let scan = KeyScan::new("");
    for _ in 0..20 {
        store.save("revived", &[write("a", claim(store, "revived", "a").await, 1, DELETED)]).await.unwrap();
        let revival = [checked(write("a", claim(store, "revived", "a").await, 1, Some("new")), DELETED)];
        tokio::try_join!(store.save_checked("revived", &revival), store.remove_tombstones("revived", &scan)).unwrap();
        assert_eq!(state(store, "revived", "a").await, Some("new".into()), "{RULE}");
    }
}

async fn keys_are_listed_in_order(store: &impl Store) {
    const RULE: &str = "a scan returns the stored keys with the prefix, in the order of their bytes";
    let keys = ["", "%", "B", "a", "a\0", "a_", "ab", "a\u{10ffff}", "b", "ä"];
    for (key, state) in keys.into_iter().rev().map(|key| (key, Some(""))).chain([("aa", DELETED)]) {
        store.save("list", &[write(key, claim(store, "list", key).await, 1, state)]).await.unwrap();
    }
    for prefix in ["", "%", "a", "a_", "aa", "c"] {
        let mut scan = KeyScan { limit: 1, ..KeyScan::new(prefix) };
        for key in keys.into_iter().filter(|key| key.starts_with(prefix)).map(Key::from) {
            assert_eq!(store.scan_keys("list", &scan).await, Ok(vec![key.clone()]), "{RULE}");
            scan.continue_after(&key);
        }
        assert_eq!(store.scan_keys("list", &scan).await, Ok(vec![]), "{RULE}");
    }
}

async fn tombstones_stay_within_their_epoch(store: &impl Store) {
    const RULE: &str = "only the deletions of earlier epochs are forgotten";
    for (key, state) in [("a", Some("kept")), ("b", DELETED), ("c", DELETED)] {
        store.save("tombs", &[write(key, claim(store, "tombs", key).await, 2, state)]).await.unwrap();
    }
    claim(store, "tombs", "a").await;
    claim(store, "tombs", "c").await;
    for (limit, last) in [(1, "a"), (9, "c"), (9, "b")] {
        let scan = KeyScan { limit, ..KeyScan::new("") };
        assert_eq!(store.remove_tombstones("tombs", &scan).await, Ok(Some(last.into())), "{RULE}");
    }
    assert_eq!(store.remove_tombstones("tombs", &KeyScan::new("c")).await, Ok(None), "{RULE}");
    for key in ["b", "c"] {
        store.save("tombs", &[write(key, 1, 1, Some("late"))]).await.unwrap();
        assert_eq!(state(store, "tombs", key).await, None, "{RULE}");
    }
    assert_eq!(state(store, "tombs", "a").await, Some("kept".into()), "{RULE}");
}

/// Checks [`CheckedWrite::timer`], [`Store::load_timed`] and [`Store::scan_timers`].
///
/// # Panics
/// Panics if the store fails or breaks a rule.
pub async fn check_timers(store: impl Store) {
    assert_eq!(store.scan_timers("due", &TimerScan::new(vec![0], 9)).await, Ok(vec![]));
    assert_eq!(store.load_timed("due", &["a".into()]).await, Ok(vec![TimedState::default()]));
    times_change_with_saved_writes(&store).await;
    timers_are_listed_in_order(&store).await;
}

async fn times_change_with_saved_writes(store: &impl Store) {
    use SaveOutcome::{Conflict, Fenced, Saved};
    use TimerChange::{Keep, Remove, Set};
    const RULE: &str = "a time changes if its write is saved";
    const LAST: u64 = i64::MAX as u64;
    claim(store, "due", "a").await;
    let steps = [
        (1, 1, None, Set(LAST), Saved, Some(LAST)),
        (1, 3, Some("x"), Set(5), Saved, Some(5)),
        (1, 2, Some("x"), Set(6), Conflict, Some(5)),
        (1, 4, None, Remove, Conflict, Some(5)),
        (2, 4, Some("x"), Remove, Fenced, Some(5)),
        (1, 4, Some("x"), Keep, Saved, Some(5)),
        (1, 5, Some("x"), Remove, Saved, None),
    ];
    for (epoch, sequence, expected, timer, outcome, due) in steps {
        let timed = CheckedWrite { timer, ..checked(write("a", epoch, sequence, Some("x")), expected) };
        assert_eq!(store.save_checked("due", &[timed]).await, Ok(vec![outcome]), "{RULE}");
        let stored = TimedState { state: Some("x".into()), due };
        assert_eq!(store.load_timed("due", &["a".into()]).await, Ok(vec![stored]), "{RULE}");
    }
}

async fn timers_are_listed_in_order(store: &impl Store) {
    const RULE: &str = "a scan returns the timers of its kind and shards until its time, in order";
    let listed = [(1, ""), (1, "z"), (7, "B"), (7, "a"), (300, "b")];
    let mut writes = Vec::new();
    for (due, key) in listed.into_iter().rev().chain([(301, "later"), (2, "elsewhere")]) {
        let write = write(key, claim(store, "timers", key).await, 1, Some("x"));
        writes.push(CheckedWrite { write, expected: None, timer: TimerChange::Set(due) });
    }
    store.save_checked("timers", &writes).await.unwrap();
    let shards = (0..SHARDS).filter(|shard| *shard != Key::from("elsewhere").shard()).collect();
    let mut scan = TimerScan { limit: 1, ..TimerScan::new(shards, 300) };
    assert_eq!(store.scan_timers("due", &scan).await, Ok(vec![]), "{RULE}");
    for (due, key) in listed {
        assert_eq!(store.scan_timers("timers", &scan).await, Ok(vec![(due, key.into())]), "{RULE}");
        scan.after = (due, key.into());
    }
    assert_eq!(store.scan_timers("timers", &scan).await, Ok(vec![]), "{RULE}");
}
