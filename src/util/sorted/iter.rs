//! Iterators of sorted maps. They need less code than `Flatten`.

use std::mem::take;
use std::vec;

use super::runs::{Place, Run};

/// The rest of the first run, the whole runs after it, and the rest of the last run.
pub(crate) struct Iter<'a, K, V> {
    front: &'a [(K, V)],
    middle: &'a [Run<K, V>],
    back: &'a [(K, V)],
}

impl<'a, K, V> Iter<'a, K, V> {
    pub(super) fn all(runs: &'a [Run<K, V>]) -> Self {
        Self { front: &[], middle: runs, back: &[] }
    }

    pub(super) fn between(runs: &'a [Run<K, V>], [start, end]: [Place; 2]) -> Self {
        match runs.get(start.run..=end.run) {
            Some([only]) => Self { front: &only[start.at..end.at], middle: &[], back: &[] },
            Some([first, middle @ .., last]) => Self { front: &first[start.at..], middle, back: &last[..end.at] },
            Some([]) | None => Self::all(&[]),
        }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() {
            self.front = match self.middle.split_off_first() {
                Some(run) => run,
                None => take(&mut self.back),
            };
        }
        let (key, value) = self.front.split_off_first()?;
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() {
            self.back = match self.middle.split_off_last() {
                Some(run) => run,
                None => take(&mut self.front),
            };
        }
        let (key, value) = self.back.split_off_last()?;
        Some((key, value))
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

/// The rest of the first run, the whole runs after it, and the rest of the last run.
pub(crate) struct IterMut<'a, K, V> {
    front: &'a mut [(K, V)],
    middle: &'a mut [Run<K, V>],
    back: &'a mut [(K, V)],
}

impl<'a, K, V> IterMut<'a, K, V> {
    pub(super) fn all(runs: &'a mut [Run<K, V>]) -> Self {
        Self { front: &mut [], middle: runs, back: &mut [] }
    }

    pub(super) fn between(runs: &'a mut [Run<K, V>], [start, end]: [Place; 2]) -> Self {
        match runs.get_mut(start.run..=end.run) {
            Some([only]) => Self { front: &mut only[start.at..end.at], middle: &mut [], back: &mut [] },
            Some([first, middle @ .., last]) => {
                Self { front: &mut first[start.at..], middle, back: &mut last[..end.at] }
            }
            Some([]) | None => Self::all(&mut []),
        }
    }
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() {
            self.front = match self.middle.split_off_first_mut() {
                Some(run) => run,
                None => take(&mut self.back),
            };
        }
        let (key, value) = self.front.split_off_first_mut()?;
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for IterMut<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() {
            self.back = match self.middle.split_off_last_mut() {
                Some(run) => run,
                None => take(&mut self.front),
            };
        }
        let (key, value) = self.back.split_off_last_mut()?;
        Some((key, value))
    }
}

pub(crate) struct IntoIter<K, V> {
    front: vec::IntoIter<(K, V)>,
    later: vec::IntoIter<Run<K, V>>,
}

impl<K, V> IntoIter<K, V> {
    pub(super) fn all(runs: Vec<Run<K, V>>) -> Self {
        Self { front: vec::IntoIter::default(), later: runs.into_iter() }
    }
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        if self.front.len() == 0 {
            self.front = self.later.next()?.into_iter();
        }
        self.front.next()
    }
}

/// The keys of an iterator of entries.
#[derive(Clone)]
pub(crate) struct Keys<I>(pub(super) I);

impl<K, V, I: Iterator<Item = (K, V)>> Iterator for Keys<I> {
    type Item = K;

    fn next(&mut self) -> Option<K> {
        Some(self.0.next()?.0)
    }
}

impl<K, V, I: DoubleEndedIterator<Item = (K, V)>> DoubleEndedIterator for Keys<I> {
    fn next_back(&mut self) -> Option<K> {
        Some(self.0.next_back()?.0)
    }
}

/// The values of an iterator of entries.
#[derive(Clone)]
pub(crate) struct Values<I>(pub(super) I);

impl<K, V, I: Iterator<Item = (K, V)>> Iterator for Values<I> {
    type Item = V;

    fn next(&mut self) -> Option<V> {
        Some(self.0.next()?.1)
    }
}

impl<K, V, I: DoubleEndedIterator<Item = (K, V)>> DoubleEndedIterator for Values<I> {
    fn next_back(&mut self) -> Option<V> {
        Some(self.0.next_back()?.1)
    }
}
