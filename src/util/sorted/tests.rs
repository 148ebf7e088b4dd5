use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};

use fastrand::Rng;

use super::runs::{MAX_IDLE_CAPACITY, MAX_RUN};
use super::{SortedMap, SortedSet};
use crate::test_env::seeds;

fn assert_invariants<K, V>(map: &SortedMap<K, V>) {
    let lengths: Vec<_> = map.runs.list.iter().map(Vec::len).collect();
    assert_eq!(lengths.iter().sum::<usize>(), map.len());
    assert!(lengths == [0] || lengths.iter().all(|len| (1..=MAX_RUN).contains(len)), "{lengths:?}");
    assert!(lengths.windows(2).all(|pair| pair[0] + pair[1] > MAX_RUN / 2), "{lengths:?}");
}

/// Reads both iterators from random ends.
fn assert_same<T: PartialEq + std::fmt::Debug>(
    rng: &mut Rng,
    mut ours: impl DoubleEndedIterator<Item = T>,
    mut expected: impl DoubleEndedIterator<Item = T>,
) {
    loop {
        let [item, expected_item] =
            if rng.bool() { [ours.next(), expected.next()] } else { [ours.next_back(), expected.next_back()] };
        assert_eq!(item, expected_item);
        if item.is_none() {
            return;
        }
    }
}

fn random_range(rng: &mut Rng, start: u32) -> (Bound<u32>, Bound<u32>) {
    let end = start + rng.u32(1..300);
    [start, end].map(|key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][rng.usize(..3)]).into()
}

#[test]
fn map_equals_btree_map_after_random_changes() {
    for seed in seeds(0..6) {
        println!("SEED={seed}");
        let mut rng = Rng::with_seed(seed);
        let mut map = SortedMap::new();
        let mut expected = BTreeMap::new();
        let keys = [10, 150, 2000][seed as usize % 3];
        for step in 0..6000 {
            let key = rng.u32(..keys);
            let is_growing = step % 3000 < 1000;
            match rng.u8(..100) {
                0..40 if is_growing => assert_eq!(map.insert(key, step), expected.insert(key, step)),
                40..80 if is_growing => assert_eq!(map.entry(key).or_insert(step), expected.entry(key).or_insert(step)),
                0..85 => assert_eq!(map.remove(&key), expected.remove(&key)),
                85..90 => assert_eq!(map.pop_first(), expected.pop_first()),
                90..95 => assert_eq!(map.pop_last(), expected.pop_last()),
                95 if step % 8 == 0 => {
                    let keep = |other: &u32, _: &mut u32| other.abs_diff(key) > keys / 8 && other % 3 != key % 3;
                    map.retain(keep);
                    expected.retain(keep);
                }
                _ => {
                    let range = random_range(&mut rng, key);
                    assert_same(&mut rng, map.range(range), expected.range(range));
                    assert_same(&mut rng, map.range_mut(range), expected.range_mut(range));
                }
            }
            assert_invariants(&map);
            assert_eq!(map.len(), expected.len());
            assert_eq!(map.get(&key), expected.get(&key));
            assert_eq!(map.get_mut(&(key + 1)), expected.get_mut(&(key + 1)));
            if step % 500 == 0 {
                assert_same(&mut rng, map.keys(), expected.keys());
                assert_same(&mut rng, map.values_mut(), expected.values_mut());
                assert!(map.clone().into_iter().eq(expected.clone()));
                assert_eq!(format!("{map:?}"), format!("{expected:?}"));
            }
        }
    }
}

#[test]
fn set_equals_btree_set() {
    let mut rng = Rng::with_seed(1);
    for len in [0, 1, 70, 500] {
        let keys = Vec::from_iter((0..len).map(|_| rng.u32(..600)));
        let mut set = SortedSet::from_iter(keys.clone());
        let mut expected = BTreeSet::from_iter(keys);
        assert_eq!([set.first(), set.last()], [expected.first(), expected.last()]);
        for key in (0..len).map(|_| rng.u32(..600)) {
            assert_eq!(set.insert(key), expected.insert(key));
            assert_eq!(set.take(&(key + 1)), expected.take(&(key + 1)));
        }
        assert_same(&mut rng, set.range(100..400), expected.range(100..400));
        assert_eq!(format!("{set:?}"), format!("{expected:?}"));
    }
}

#[test]
fn equality_and_hash_do_not_depend_on_the_runs() {
    let ascending = SortedSet::from_iter(0..200);
    let descending = SortedSet::from_iter((0..200).rev());
    assert_eq!(ascending, descending);
    assert_ne!(ascending, SortedSet::from_iter(1..201));
    let hasher = RandomState::new();
    assert_eq!(hasher.hash_one(ascending), hasher.hash_one(descending));
}

#[test]
fn full_run_is_split_at_any_gap() {
    let full = SortedMap::from_iter((0..MAX_RUN).map(|at| (2 * at + 1, ())));
    assert_eq!(full.runs.list.len(), 1);
    for at in 0..=MAX_RUN {
        let mut map = full.clone();
        map.insert(2 * at, ());
        assert_invariants(&map);
        assert!(map.keys().is_sorted());
        assert_eq!(map.keys().nth(at), Some(&(2 * at)));
    }
}

/// A peer that chooses the keys could otherwise keep a whole run for each entry.
#[test]
fn memory_follows_the_entries_in_both_orders_of_removal() {
    let ascending = Vec::from_iter(0..40 * MAX_RUN);
    let descending = ascending.iter().rev().copied().collect();
    for keys in [ascending, descending] {
        let mut map = SortedMap::from_iter(keys.iter().map(|key| (*key, ())));
        for key in keys.iter().filter(|key| *key % MAX_RUN != 0) {
            map.remove(key);
            assert_invariants(&map);
        }
        assert!(map.runs.list.len() <= 3);
    }
}

#[test]
fn empty_map_keeps_only_a_small_run() {
    for (len, runs) in [(MAX_IDLE_CAPACITY, 1), (MAX_IDLE_CAPACITY + 1, 0), (1000, 0)] {
        let mut map = SortedMap::from_iter((0..len).map(|key| (key, ())));
        while map.pop_first().is_some() {}
        assert_eq!(map.runs.list.capacity(), runs);
    }
}

#[test]
fn panic_in_retain_leaves_a_valid_map() {
    let mut map = SortedMap::from_iter((0..200).map(|key| (key, ())));
    let keep = |key: &u32, _: &mut ()| {
        assert!(*key < 140);
        *key < 64
    };
    catch_unwind(AssertUnwindSafe(|| map.retain(keep))).unwrap_err();
    assert_invariants(&map);
    assert!(map.into_keys().eq((0..64).chain(140..200)));
}
