//! The sorted map.

use std::borrow::Borrow;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Index, RangeBounds};

use super::entry::{Entry, OccupiedEntry, VacantEntry};
use super::iter::{IntoIter, Iter, IterMut, Keys, Values};
use super::runs::{Place, Runs};

/// A map in the order of its keys, like `BTreeMap`.
#[derive(Clone)]
pub(crate) struct SortedMap<K, V> {
    pub(super) runs: Runs<K, V>,
}

impl<K, V> SortedMap<K, V> {
    pub(crate) const fn new() -> Self {
        Self { runs: Runs::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.runs.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.len == 0
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new();
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.runs.find(key).is_ok()
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(self.get_key_value(key)?.1)
    }

    pub(crate) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let place = self.runs.find(key).ok()?;
        let (key, value) = self.runs.get(place);
        Some((key, value))
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let place = self.runs.find(key).ok()?;
        Some(&mut self.runs.get_mut(place).1)
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_entry(key)?.1)
    }

    pub(crate) fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let place = self.runs.find(key).ok()?;
        Some(self.runs.remove(place))
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&K, &mut V) -> bool) {
        self.runs.retain(keep);
    }

    pub(crate) fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub(crate) fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub(crate) fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        if self.is_empty() { None } else { Some(OccupiedEntry { runs: &mut self.runs, place: Place::default() }) }
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        Some(self.first_entry()?.remove_entry())
    }

    #[cfg(any(test, feature = "macros"))]
    pub(crate) fn pop_last(&mut self) -> Option<(K, V)> {
        let end = self.runs.end();
        let last = Place { at: end.at.checked_sub(1)?, ..end };
        Some(self.runs.remove(last))
    }

    pub(crate) fn iter(&self) -> Iter<'_, K, V> {
        Iter::all(&self.runs.list)
    }

    pub(crate) fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut::all(&mut self.runs.list)
    }

    pub(crate) fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let gaps = self.runs.find_range(range.start_bound(), range.end_bound());
        Iter::between(&self.runs.list, gaps)
    }

    pub(crate) fn range_mut<Q: Ord + ?Sized, R: RangeBounds<Q>>(&mut self, range: R) -> IterMut<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let gaps = self.runs.find_range(range.start_bound(), range.end_bound());
        IterMut::between(&mut self.runs.list, gaps)
    }

    pub(crate) fn keys(&self) -> Keys<Iter<'_, K, V>> {
        Keys(self.iter())
    }

    pub(crate) fn values(&self) -> Values<Iter<'_, K, V>> {
        Values(self.iter())
    }

    pub(crate) fn values_mut(&mut self) -> Values<IterMut<'_, K, V>> {
        Values(self.iter_mut())
    }

    pub(crate) fn into_keys(self) -> Keys<IntoIter<K, V>> {
        Keys(self.into_iter())
    }

    pub(crate) fn into_values(self) -> Values<IntoIter<K, V>> {
        Values(self.into_iter())
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.runs.find(&key) {
            Ok(place) => Some(std::mem::replace(&mut self.runs.get_mut(place).1, value)),
            Err(gap) => {
                self.runs.insert(gap, key, value);
                None
            }
        }
    }

    pub(crate) fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        let runs = &mut self.runs;
        match runs.find(&key) {
            Ok(place) => Entry::Occupied(OccupiedEntry { runs, place }),
            Err(gap) => Entry::Vacant(VacantEntry { runs, gap, key }),
        }
    }

    /// Like `insert`, but also replaces an equal key.
    fn replace(&mut self, key: K, value: V) {
        match self.runs.find(&key) {
            Ok(place) => *self.runs.get_mut(place) = (key, value),
            Err(gap) => _ = self.runs.insert(gap, key, value),
        }
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Hash, V: Hash> Hash for SortedMap<K, V> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.len().hash(hasher);
        for entry in self {
            entry.hash(hasher);
        }
    }
}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        for (key, value) in entries {
            map.replace(key, value);
        }
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> Self::IntoIter {
        IntoIter::all(self.runs.list)
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}
