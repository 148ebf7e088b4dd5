//! Values that wait for their turn, and may leave early.

use std::collections::VecDeque;

/// A queue with ascending tickets. A node may have one for each mailbox, so it allocates less than a `BTreeMap` for one
/// value, and nothing when it is empty.
#[derive(Debug)]
pub(crate) struct Line<T> {
    /// The first and the last place, and at least half of all places, have a value.
    places: VecDeque<(u64, Option<T>)>,
    len: usize,
}

impl<T> Default for Line<T> {
    fn default() -> Self {
        Self { places: VecDeque::new(), len: 0 }
    }
}

impl<T> Line<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn push(&mut self, ticket: u64, value: T) {
        debug_assert!(self.places.back().is_none_or(|(last, _)| *last < ticket), "tickets ascend");
        if self.is_empty() {
            self.places.reserve_exact(1);
        }
        self.places.push_back((ticket, Some(value)));
        self.len += 1;
    }

    pub(crate) fn first(&self) -> Option<(u64, &T)> {
        self.iter().next()
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        self.remove_at(0)
    }

    pub(crate) fn get_mut(&mut self, ticket: u64) -> Option<&mut T> {
        let at = self.find(ticket)?;
        self.places[at].1.as_mut()
    }

    /// Returns the first value with a higher ticket.
    pub(crate) fn behind(&mut self, ticket: u64) -> Option<&mut T> {
        let at = self.places.partition_point(|(other, _)| *other <= ticket);
        self.places.range_mut(at..).find_map(|(_, value)| value.as_mut())
    }

    pub(crate) fn remove(&mut self, ticket: u64) -> Option<T> {
        self.remove_at(self.find(ticket)?)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.places.iter().filter_map(|(ticket, value)| Some((*ticket, value.as_ref()?)))
    }

    pub(crate) fn iter_mut(&mut self) -> impl DoubleEndedIterator<Item = (u64, &mut T)> {
        self.places.iter_mut().filter_map(|(ticket, value)| Some((*ticket, value.as_mut()?)))
    }

    /// Removes all values.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (u64, T)> + use<T> {
        std::mem::take(self).places.into_iter().filter_map(|(ticket, value)| Some((ticket, value?)))
    }

    fn find(&self, ticket: u64) -> Option<usize> {
        self.places.binary_search_by_key(&ticket, |(ticket, _)| *ticket).ok()
    }

    fn remove_at(&mut self, at: usize) -> Option<T> {
        let value = self.places.get_mut(at)?.1.take()?;
        self.len -= 1;
        while let Some((_, None)) = self.places.front() {
            self.places.pop_front();
        }
        while let Some((_, None)) = self.places.back() {
            self.places.pop_back();
        }
        if self.is_empty() {
            self.places = VecDeque::new();
        } else if self.places.len() > 2 * self.len {
            self.places.retain(|(_, value)| value.is_some());
        }
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn line_behaves_like_an_ordered_map() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut line = Line::default();
        let mut map = BTreeMap::new();
        for next in 1..5000_u64 {
            let ticket = next.saturating_sub(rng.u64(..12));
            match rng.u8(..8) {
                0..2 => {
                    line.push(next, next);
                    map.insert(next, next);
                }
                2 => assert_eq!(line.pop(), map.pop_first().map(|(_, value)| value)),
                _ => assert_eq!(line.remove(ticket), map.remove(&ticket)),
            }
            assert_eq!(line.get_mut(ticket), map.get_mut(&ticket));
            assert_eq!(line.behind(ticket), map.range_mut(ticket + 1..).next().map(|(_, value)| value));
            assert!(line.iter().eq(map.iter().map(|(ticket, value)| (*ticket, value))));
            assert!(line.places.len() <= 2 * map.len());
        }
    }
}
