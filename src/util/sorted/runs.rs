//! Storage of a sorted map: a list of short sorted runs.

use std::borrow::Borrow;
use std::ops::Bound;

/// Maximum number of entries in a run, and thus of the entries that a change moves.
pub(super) const MAX_RUN: usize = 64;

/// Number of entries for which an empty map keeps its memory. Many maps gain and lose an entry with each call.
pub(super) const MAX_IDLE_CAPACITY: usize = 8;

pub(super) type Run<K, V> = Vec<(K, V)>;

/// Position of an entry, or of the gap before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) run: usize,
    pub(super) at: usize,
}

/// No run is empty, unless it is the only one. Two neighbours together have more than `MAX_RUN / 2` entries, which bounds
/// the memory for any order of changes. A run in the middle is split or merged only after about that many changes.
#[derive(Clone)]
pub(super) struct Runs<K, V> {
    pub(super) list: Vec<Run<K, V>>,
    pub(super) len: usize,
}

// `inline(never)` keeps one copy of a function for each type of map.
impl<K, V> Runs<K, V> {
    pub(super) const fn new() -> Self {
        Self { list: Vec::new(), len: 0 }
    }

    pub(super) fn get(&self, place: Place) -> &(K, V) {
        &self.list[place.run][place.at]
    }

    pub(super) fn get_mut(&mut self, place: Place) -> &mut (K, V) {
        &mut self.list[place.run][place.at]
    }

    /// Returns the gap after the last entry.
    pub(super) fn end(&self) -> Place {
        match self.list.last() {
            Some(last) => Place { run: self.list.len() - 1, at: last.len() },
            None => Place::default(),
        }
    }

    /// Returns the place of a key, or else the gap for it.
    #[inline(never)]
    pub(super) fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Place, Place>
    where
        K: Borrow<Q>,
    {
        let [_, later @ ..] = self.list.as_slice() else { return Err(Place::default()) };
        let run = later.partition_point(|run| run[0].0.borrow() <= key);
        match self.list[run].binary_search_by(|entry| entry.0.borrow().cmp(key)) {
            Ok(at) => Ok(Place { run, at }),
            Err(at) => Err(Place { run, at }),
        }
    }

    /// Returns the gaps around a range of keys. A reversed range is empty.
    pub(super) fn find_range<Q: Ord + ?Sized>(&self, start: Bound<&Q>, end: Bound<&Q>) -> [Place; 2]
    where
        K: Borrow<Q>,
    {
        let before = |key| self.find(key).unwrap_or_else(|gap| gap);
        let after = |key| match self.find(key) {
            Ok(place) => Place { at: place.at + 1, ..place },
            Err(gap) => gap,
        };
        let start = match start {
            Bound::Included(key) => before(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => Place::default(),
        };
        let end = match end {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => before(key),
            Bound::Unbounded => self.end(),
        };
        [start, end.max(start)]
    }

    #[inline(never)]
    pub(super) fn insert(&mut self, mut gap: Place, key: K, value: V) -> &mut V {
        if self.list.is_empty() {
            self.list = vec![Vec::new()];
        }
        if self.list[gap.run].len() == MAX_RUN {
            // Ascending keys leave full runs.
            let kept = if gap == self.end() { MAX_RUN } else { MAX_RUN / 2 };
            let upper = self.list[gap.run].split_off(kept);
            self.list.insert(gap.run + 1, upper);
            if gap.at >= kept {
                gap = Place { run: gap.run + 1, at: gap.at - kept };
            }
        }
        self.list[gap.run].insert(gap.at, (key, value));
        self.len += 1;
        &mut self.get_mut(gap).1
    }

    #[inline(never)]
    pub(super) fn remove(&mut self, place: Place) -> (K, V) {
        let entry = self.list[place.run].remove(place.at);
        self.len -= 1;
        for first in place.run.saturating_sub(1)..place.run + 1 {
            if let [lower, upper, ..] = &mut self.list[first..]
                && try_merge(lower, upper)
            {
                self.list.remove(first + 1);
                break;
            }
        }
        self.release_if_empty();
        entry
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        let repair = Repair(self);
        for run in &mut repair.0.list {
            run.retain_mut(|(key, value)| keep(key, value));
        }
    }

    fn release_if_empty(&mut self) {
        if let [only] = self.list.as_slice()
            && only.is_empty()
            && only.capacity() > MAX_IDLE_CAPACITY
        {
            self.list = Vec::new();
        }
    }
}

/// Restores the invariants after any removals, also during a panic.
struct Repair<'a, K, V>(&'a mut Runs<K, V>);

impl<K, V> Drop for Repair<'_, K, V> {
    #[inline(never)]
    fn drop(&mut self) {
        let runs = &mut *self.0;
        runs.list.dedup_by(|upper, lower| try_merge(lower, upper));
        runs.len = runs.list.iter().map(Vec::len).sum();
        runs.release_if_empty();
    }
}

/// Moves the entries of `upper` to `lower`, unless both are large enough to stay. Returns whether it has done so.
fn try_merge<K, V>(lower: &mut Run<K, V>, upper: &mut Run<K, V>) -> bool {
    let must_merge = lower.is_empty() || upper.is_empty() || lower.len() + upper.len() <= MAX_RUN / 2;
    if must_merge {
        lower.append(upper);
    }
    must_merge
}
