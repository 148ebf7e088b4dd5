//! The guarantees of a subscription, checked against the list of all publications of one publisher.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Change, Gap};

pub(crate) const PATTERNS: [&str; 7] = ["**", "a/*", "*/0", "b/**", "a/1", "*", "c/*/0"];

pub(crate) fn random_key(rng: &mut fastrand::Rng) -> String {
    // Some keys change rarely.
    let numbers = [2, 12][rng.usize(..2)];
    let number = rng.usize(..numbers);
    [format!("a/{number}"), format!("b/{number}"), format!("c/{number}/0"), "b".to_owned()][rng.usize(..4)].clone()
}

fn matches(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern, key) {
        (["**"], _) | ([], []) => true,
        ([wanted, pattern @ ..], [segment, key @ ..]) => (*wanted == "*" || wanted == segment) && matches(pattern, key),
        _ => false,
    }
}

/// The publications of one publisher. A value is its number in this list, from 1.
#[derive(Default)]
pub(crate) struct Truth {
    /// Each key, and whether it has got a value.
    pub(crate) list: Vec<(String, bool)>,
    pub(crate) keeps_latest: bool,
    pub(crate) keeps_all: bool,
    pub(crate) has_ended: bool,
}

/// The events of one publisher at one subscription.
pub(crate) struct View {
    pattern: Vec<&'static str>,
    /// Numbers of the matching publications among the first `scanned` ones.
    matching: Vec<usize>,
    scanned: usize,
    /// Each match after this number must arrive.
    pub(crate) owed_after: usize,
    /// Of the values up to this number, only the last one of each key may arrive.
    pub(crate) began_after: usize,
    /// Whether it needs only the last publication of each key. Its keys have no common order.
    pub(crate) is_map: bool,
    /// The highest value of each key so far.
    highest: BTreeMap<String, usize>,
    /// The numbers that the last publication may have had, because a removal shows none.
    last: BTreeSet<usize>,
    map: BTreeMap<String, usize>,
    has_gap: bool,
    /// The last event that was no publication.
    state: Option<Change<usize>>,
}

impl View {
    pub(crate) fn new(pattern: &'static str, owed_after: usize) -> Self {
        let (matching, scanned, map, has_gap, state) = Default::default();
        Self {
            pattern: pattern.split('/').collect(),
            matching,
            scanned,
            owed_after,
            began_after: 0,
            is_map: false,
            highest: BTreeMap::new(),
            last: [0].into(),
            map,
            has_gap,
            state,
        }
    }

    fn scan(&mut self, truth: &Truth) {
        for (key, _) in &truth.list[self.scanned..] {
            self.scanned += 1;
            if matches(&self.pattern, &key.split('/').collect::<Vec<_>>()) {
                self.matching.push(self.scanned);
            }
        }
    }

    /// Returns whether this number can follow the last publication.
    fn can_follow(&self, number: usize) -> bool {
        let Some(last) = self.last.range(..number).next_back() else { return false };
        let before = self.matching[..self.matching.partition_point(|other| *other < number)].last();
        self.has_gap || before.is_none_or(|before| *before <= self.owed_after.max(*last))
    }

    /// Returns the numbers before which the latest values equalled the map.
    fn times_of_map(&self, truth: &Truth) -> Vec<usize> {
        let (mut map, mut times) = (BTreeMap::new(), Vec::new());
        for &number in &self.matching {
            times.extend((map == self.map).then_some(number));
            match &truth.list[number - 1] {
                (key, true) => map.insert(key.clone(), number),
                (key, false) => map.remove(key),
            };
        }
        times.extend((map == self.map).then_some(usize::MAX));
        times
    }

    pub(crate) fn check(&mut self, change: Change<usize>, truth: &Truth) {
        self.scan(truth);
        if let Change::Value { key, value } = &change
            && *value <= self.began_after
        {
            let is_replaced = truth.list[*value..self.began_after].iter().any(|(other, _)| other == key);
            assert!(truth.keeps_latest && !is_replaced, "oracle: {change:?} is older than its subscription");
        }
        if self.is_map {
            return self.check_map(change, truth);
        }
        match &change {
            Change::Value { key, value } => {
                self.map.insert(key.clone(), *value);
                return self
                    .advance(&change, |number| number == *value && truth.list[number - 1] == (key.clone(), true));
            }
            Change::Removed { key } => {
                self.map.remove(key);
                return self
                    .advance(&change, |number| matches!(&truth.list[number - 1], (other, false) if other == key));
            }
            Change::Gap(gap) => {
                let is_true = *gap == Gap::Overrun && !truth.keeps_all || *gap == Gap::PublisherLost && truth.has_ended;
                assert!(is_true, "oracle: {gap:?} has no cause");
                self.has_gap = true;
            }
            Change::Interrupted => {}
            Change::Current => {
                let is_right =
                    !truth.keeps_latest || self.times_of_map(truth).into_iter().any(|next| self.can_follow(next));
                assert!(is_right, "oracle: {:?} is not current for {:?}", self.map, self.pattern);
            }
            Change::Cleared => {
                assert!(
                    self.has_gap || truth.has_ended && self.can_follow(usize::MAX),
                    "oracle: cleared without a gap"
                );
                self.last = [0].into();
                self.map.clear();
                self.owed_after = truth.list.len();
            }
        }
        self.state = Some(change);
    }

    fn check_map(&mut self, change: Change<usize>, truth: &Truth) {
        match &change {
            Change::Value { key, value } => {
                assert!(
                    self.matching.contains(value) && truth.list[value - 1] == (key.clone(), true),
                    "oracle: {change:?} is wrong"
                );
                assert!(self.highest.insert(key.clone(), *value) <= Some(*value), "oracle: {change:?} goes back");
                self.map.insert(key.clone(), *value);
                return;
            }
            Change::Removed { key } => {
                let value = self.map.remove(key).unwrap_or(0);
                assert!(truth.list[value..].contains(&(key.clone(), false)), "oracle: {change:?} goes back");
                return;
            }
            Change::Gap(gap) => assert!(truth.has_ended, "oracle: {gap:?} has no cause"),
            Change::Interrupted => {}
            Change::Current => {
                for &number in self.matching.iter().filter(|number| **number <= self.began_after) {
                    let key = &truth.list[number - 1].0;
                    let is_removed = || truth.list[number - 1..].contains(&(key.clone(), false));
                    assert!(self.map.contains_key(key) || is_removed(), "oracle: a current map lacks {key}");
                }
            }
            Change::Cleared => self.map.clear(),
        }
        self.state = Some(change);
    }

    fn advance(&mut self, change: &Change<usize>, is_it: impl Fn(usize) -> bool) {
        let next: BTreeSet<_> =
            self.matching.iter().copied().filter(|number| is_it(*number) && self.can_follow(*number)).collect();
        assert!(!next.is_empty(), "oracle: {change:?} cannot follow {:?} for {:?}", self.last, self.pattern);
        self.last = next;
        self.has_gap = false;
    }

    /// Returns whether the subscription has reached the state that must follow the last fault.
    pub(crate) fn is_settled(&mut self, truth: &Truth) -> bool {
        self.scan(truth);
        if truth.has_ended {
            return self.map.is_empty() && matches!(self.state, None | Some(Change::Cleared));
        }
        let has_latest = !truth.keeps_latest || self.times_of_map(truth).contains(&usize::MAX);
        self.state == Some(Change::Current) && (self.is_map || self.can_follow(usize::MAX)) && has_latest
    }
}
