//! A fixed place for each key that has a value or a kept removal, and an index of these places by segment.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::key::{ONE, REST, Segments};
use crate::protocol::{Encoded, Record};

/// Number of the first segments of a key that the index has. It limits the memory of a key.
const INDEXED_SEGMENTS: usize = 8;

/// Both numbers are 0 in a free slot.
#[derive(Clone, Copy, Default)]
pub(super) struct Slot {
    /// Numbers of the first and the last publication of the key.
    pub(super) first: u64,
    pub(super) last: u64,
}

#[derive(Default)]
pub(super) struct Slots {
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// The slots of the removed keys, by the record of the removal.
    removed: BTreeMap<Encoded, u32>,
    /// Pairs of a [term](terms) and a slot.
    index: BTreeSet<(u32, u32)>,
}

/// Returns a hash of each segment with its depth, except for wildcards.
fn terms(path: &[u8]) -> impl Iterator<Item = u32> {
    let segments = Segments(path).take(INDEXED_SEGMENTS).enumerate();
    segments.filter(|(_, segment)| ![ONE, REST].contains(segment)).map(|term| {
        let mut hasher = DefaultHasher::new();
        term.hash(&mut hasher);
        hasher.finish() as u32
    })
}

impl Slots {
    pub(super) fn get(&self, slot: u32) -> Slot {
        self.slots[slot as usize]
    }

    /// Returns the slot for a publication whose key has no value.
    pub(super) fn occupy(&mut self, key: &[u8], number: u64) -> u32 {
        if !self.removed.is_empty()
            && let Some(slot) = self.removed.remove(&Record::Removed { key }.encode())
        {
            return slot;
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            u32::try_from(self.slots.len()).expect("memory ends before the slots") - 1
        });
        self.slots[slot as usize].first = number;
        self.index.extend(terms(key).map(|term| (term, slot)));
        slot
    }

    pub(super) fn on_published(&mut self, slot: u32, number: u64, record: &Encoded) {
        self.slots[slot as usize].last = number;
        if record.is_removal() {
            self.removed.insert(record.clone(), slot);
        }
    }

    /// Frees the slot, unless its key has a later publication.
    pub(super) fn on_removal_discarded(&mut self, slot: u32, number: u64, record: &Encoded) {
        if self.get(slot).last != number {
            return;
        }
        self.removed.remove(record);
        for term in terms(record.key()) {
            self.index.remove(&(term, slot));
        }
        self.slots[slot as usize] = Slot::default();
        self.free.push(slot);
    }

    /// Returns the slots from `slot` on that may match a pattern, in ascending order. Also returns the slot at which the search
    /// continues, if it has used up its steps.
    pub(super) fn search(&self, pattern: &[u8], mut slot: u32, steps: usize) -> (Vec<u32>, Option<u32>) {
        let terms: Vec<_> = terms(pattern).collect();
        let mut found = Vec::new();
        for _ in 0..steps {
            let next_with = |from, term: &u32| Some(self.index.range((*term, from)..=(*term, u32::MAX)).next()?.1);
            match terms.iter().try_fold(slot, next_with).filter(|next| (*next as usize) < self.slots.len()) {
                None => return (found, None),
                Some(next) if next > slot => slot = next,
                Some(_) => {
                    found.push(slot);
                    slot += 1;
                }
            }
        }
        (found, Some(slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_of_a_search_do_not_depend_on_other_keys() {
        let mut slots = Slots::default();
        for user in 0..5000 {
            slots.occupy(format!("room{user}/user{user}/state").as_bytes(), user + 1);
        }
        for pattern in ["*/user7/*", "*/user7/state", "room7/**"] {
            assert_eq!(slots.search(pattern.as_bytes(), 0, 3), (vec![7], None));
        }
        assert_eq!(slots.search(b"*/*/state", 5, 3), (vec![5, 6, 7], Some(8)));
    }
}
