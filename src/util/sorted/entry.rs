//! Access to one key of a sorted map, without a second search.

use super::runs::{Place, Runs};

pub(crate) enum Entry<'a, K, V> {
    Occupied(OccupiedEntry<'a, K, V>),
    Vacant(VacantEntry<'a, K, V>),
}

impl<'a, K, V> Entry<'a, K, V> {
    pub(crate) fn and_modify(mut self, change: impl FnOnce(&mut V)) -> Self {
        if let Self::Occupied(entry) = &mut self {
            change(entry.get_mut());
        }
        self
    }

    pub(crate) fn or_insert_with_key(self, create: impl FnOnce(&K) -> V) -> &'a mut V {
        match self {
            Self::Occupied(entry) => &mut entry.runs.get_mut(entry.place).1,
            Self::Vacant(entry) => {
                let value = create(&entry.key);
                entry.insert(value)
            }
        }
    }

    pub(crate) fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        self.or_insert_with_key(|_| create())
    }

    pub(crate) fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with_key(|_| value)
    }

    pub(crate) fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with_key(|_| V::default())
    }
}

pub(crate) struct VacantEntry<'a, K, V> {
    pub(super) runs: &'a mut Runs<K, V>,
    pub(super) gap: Place,
    pub(super) key: K,
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    pub(crate) fn insert(self, value: V) -> &'a mut V {
        self.runs.insert(self.gap, self.key, value)
    }
}

pub(crate) struct OccupiedEntry<'a, K, V> {
    pub(super) runs: &'a mut Runs<K, V>,
    pub(super) place: Place,
}

impl<K, V> OccupiedEntry<'_, K, V> {
    pub(crate) fn key(&self) -> &K {
        &self.runs.get(self.place).0
    }

    pub(crate) fn get(&self) -> &V {
        &self.runs.get(self.place).1
    }

    pub(crate) fn get_mut(&mut self) -> &mut V {
        &mut self.runs.get_mut(self.place).1
    }

    pub(crate) fn remove(self) -> V {
        self.remove_entry().1
    }

    pub(crate) fn remove_entry(self) -> (K, V) {
        self.runs.remove(self.place)
    }
}
