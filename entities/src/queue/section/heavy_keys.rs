//! Space for other keys in a section that a few *heavy* keys have filled.
//!
//! The section keeps no sizes by key. It estimates them from samples of the bytes that it accepts while it is filling.

use std::collections::BTreeMap;

use super::Draft;
use crate::key::Key;
use crate::queue::item::Item;
use crate::queue::protocol::Source;
use crate::queue::stored::{Amount, Position, Sample};
use crate::store::digest;

/// A sample stands for this fraction of the used space, so their number grows with its logarithm.
const SAMPLE_FRACTION: u64 = 32;
const MAX_SAMPLES: usize = 1024;

/// No samples are taken below this size in bytes, or below a sixteenth of the limit. Most saves thus need no annex.
const MIN_SAMPLED_SIZE: u64 = 1 << 20;

/// A key is heavy if it has several samples, and this fraction of the space.
const HEAVY_FRACTION: u64 = 4;

/// Number of the limits that heavy keys may take in addition. One key reaches it if a handler sends.
const EXTRA_LIMITS: u64 = 2;

fn hash(key: &Key) -> u32 {
    u32::from_be_bytes(*digest(key.as_bytes()).first_chunk().expect("a digest has 16 bytes"))
}

fn take_sample(unsampled: &mut u64, item: &Item, at: u64, used: u64, limit: u64) -> Option<Sample> {
    if used < MIN_SAMPLED_SIZE.min(limit / 16) {
        return None;
    }
    *unsampled += item.size() as u64;
    let is_due = *unsampled >= used / SAMPLE_FRACTION;
    is_due.then(|| Sample { at, key: hash(&item.key), size: std::mem::take(unsampled), is_dead: false })
}

/// Returns the size of all heavy keys, or `None` if one of the items has such a key.
fn size_of_other_keys<'a>(samples: impl Iterator<Item = &'a Sample>, space: u64, items: &[Item]) -> Option<u64> {
    let mut amounts = BTreeMap::<_, Amount>::new();
    for sample in samples {
        amounts.entry(sample.key).or_default().add_all(Amount { len: 1, size: sample.size });
    }
    amounts.retain(|_, amount| amount.len > 1 && amount.size >= space / HEAVY_FRACTION);
    let are_light = items.iter().all(|item| !amounts.contains_key(&hash(&item.key)));
    are_light.then(|| amounts.values().map(|amount| amount.size).sum())
}

fn fits_beside(heavy_size: u64, used: u64, limit: u64, factor: u64) -> bool {
    used.saturating_sub(heavy_size.min(EXTRA_LIMITS * limit)) / factor < limit
}

impl Draft {
    pub(super) fn sample_message(&mut self, item: &Item) {
        let Self { state, annex, unsampled, .. } = self;
        let sample = take_sample(&mut unsampled.backlog, item, state.log.positions.end, state.used(), state.limit());
        if sample.is_some() || state.used() == 0 {
            annex.samples.retain(|sample| sample.is_dead && state.used() > 0 || state.is_unfinished(sample.at));
            annex.samples.extend(sample);
            annex.samples.truncate(MAX_SAMPLES);
        }
    }

    pub(super) fn set_sample_dead(&mut self, position: Position, is_dead: bool) {
        if let Some(sample) = self.annex.samples.iter_mut().find(|sample| sample.at == position) {
            sample.is_dead = is_dead;
        }
    }

    pub(super) fn sample_delayed(&mut self, item: &Item, due: u64) {
        let Self { state, annex, unsampled, .. } = self;
        annex.delayed_samples.extend(take_sample(&mut unsampled.delayed, item, due, annex.delayed.size, state.limit()));
        annex.delayed_samples.truncate(MAX_SAMPLES);
    }

    pub(super) fn remove_delayed_sample(&mut self, item: &Item, due: u64) {
        let key = hash(&item.key);
        self.annex.delayed_samples.retain(|sample| (sample.at, sample.key) != (due, key));
    }

    pub(super) fn has_space(&self, items: &[Item], source: Source) -> bool {
        let state = &self.state;
        if !state.is_crowded_for(source) {
            return true;
        }
        let samples = self.annex.samples.iter().filter(|sample| sample.is_dead || state.is_unfinished(sample.at));
        match size_of_other_keys(samples, state.used().min(state.limit()), items) {
            None => false,
            Some(0) => !state.is_full_for(source),
            Some(size) => fits_beside(size, state.used(), state.limit(), source.factor()) && state.can_pin(),
        }
    }

    /// Delayed messages have a limit of their own, so that they take no space from the others.
    pub(super) fn has_space_for_delayed(&self, items: &[Item]) -> bool {
        let used = self.annex.delayed.size;
        let limit = self.state.limit();
        let heavy_size = || size_of_other_keys(self.annex.delayed_samples.iter(), limit, items);
        used < limit || heavy_size().is_some_and(|size| fits_beside(size, used, limit, 1))
    }

    /// Messages that are due join a full backlog too, so short delays must not bypass its limit for long.
    pub(super) fn has_space_later(&self) -> bool {
        self.state.used() / EXTRA_LIMITS < self.state.limit()
    }
}
