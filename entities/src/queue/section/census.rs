//! Space for other keys in a section that a few *heavy* keys have filled.
//!
//! The section keeps no sizes by key. When it is full, a *census* estimates them from a sample of the largest backlog.

use std::collections::{BTreeMap, BTreeSet};

use super::Section;
use crate::key::Key;
use crate::queue::item::Item;
use crate::queue::protocol::Source;
use crate::queue::stored::{Amount, Millis, Position, State};

const SAMPLES: u64 = 32;

/// A key is heavy if it has several messages, and this fraction of the space.
const HEAVY_FRACTION: u64 = 4;

/// A census is repeated after this time, or when the size has changed by this fraction of the limit.
const MAX_AGE: Millis = 10_000;
const MAX_CHANGE_FRACTION: u64 = 8;

pub(super) struct Census {
    time: Millis,
    used: u64,
    heavy_keys: BTreeSet<Key>,
    /// Size of their messages, in bytes.
    heavy_size: u64,
}

impl Section {
    /// `state` is that of the draft.
    pub(super) fn has_space(&self, state: &State, items: &[Item], source: Source) -> bool {
        match self.census.as_ref().filter(|census| !census.heavy_keys.is_empty()) {
            Some(census) if items.iter().any(|item| census.heavy_keys.contains(&item.key)) => {
                !state.is_crowded_for(source)
            }
            Some(census) => state.has_space_beside(census.heavy_size, source),
            None => !state.is_full_for(source),
        }
    }

    /// Returns the positions for a census, if an append to the draft with this state needs one.
    pub(in crate::queue) fn wanted_samples(&self, state: &State) -> Option<BTreeSet<Position>> {
        let is_current = |census: &Census| {
            let change = census.used.abs_diff(self.state.used());
            state.time < census.time + MAX_AGE && change <= state.limit() / MAX_CHANGE_FRACTION
        };
        if !state.is_crowded_for(Source::Sender) || self.census.as_ref().is_some_and(is_current) {
            return None;
        }
        let backlog = self.state.positions_of_largest_backlog();
        let len: u64 = backlog.iter().map(|range| range.end - range.start).sum();
        let sample = |number: u64| {
            // Equal distances could miss a key that takes turns with others.
            let offset = number * (number + 1) / 2 % len.div_ceil(SAMPLES).max(1);
            backlog.iter().cloned().flatten().nth((number * len / SAMPLES + offset) as usize)
        };
        Some((0..SAMPLES).filter_map(sample).collect())
    }

    /// Takes the keys and sizes of the sampled messages.
    pub(in crate::queue) fn on_samples(&mut self, samples: Vec<(Key, usize)>, now: Millis) {
        let mut amounts = BTreeMap::<_, Amount>::new();
        let mut total = Amount::default();
        for (key, size) in samples {
            amounts.entry(key).or_default().add(size);
            total.add(size);
        }
        let used = self.state.used();
        let mut census = Census { time: now, used, heavy_keys: BTreeSet::new(), heavy_size: 0 };
        for (key, amount) in amounts {
            let size = (self.state.largest_backlog() as f64 * amount.size as f64 / total.size as f64) as u64;
            if amount.len > 1 && size >= used.min(self.state.limit()) / HEAVY_FRACTION {
                census.heavy_keys.insert(key);
                census.heavy_size += size;
            }
        }
        self.census = Some(census);
    }
}
