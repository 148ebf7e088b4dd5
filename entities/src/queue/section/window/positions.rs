//! A set of positions, as ranges.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::queue::stored::Position;

/// The starts of the ranges, by their ends. No two ranges touch.
#[derive(Default)]
pub(super) struct Positions(BTreeMap<Position, Position>);

impl Positions {
    pub(super) fn ranges(&self) -> impl ExactSizeIterator<Item = Range<Position>> {
        self.0.iter().map(|(end, start)| *start..*end)
    }

    /// Returns the first range that ends after a position.
    fn range_from(&self, position: Position) -> Option<Range<Position>> {
        self.0.range(position.checked_add(1)?..).next().map(|(end, start)| *start..*end)
    }

    /// Returns the lowest position that is not below this one.
    pub(super) fn first_from(&self, position: Position) -> Option<Position> {
        self.range_from(position).map(|range| range.start.max(position))
    }

    pub(super) fn contains(&self, position: Position) -> bool {
        self.first_from(position) == Some(position)
    }

    pub(super) fn insert(&mut self, Range { start, end }: Range<Position>) {
        let next = self.range_from(start);
        assert!(start < end && next.as_ref().is_none_or(|next| end <= next.start), "the positions are new");
        let start = self.0.remove(&start).unwrap_or(start);
        let end = next.filter(|next| next.start == end).map_or(end, |next| next.end);
        self.0.insert(end, start);
    }

    pub(super) fn remove(&mut self, Range { start, end }: Range<Position>) {
        let around = self.range_from(start).filter(|around| around.start <= start && end <= around.end);
        let around = around.expect("the set has the positions");
        if end < around.end {
            self.0.insert(around.end, end);
        } else {
            self.0.remove(&end);
        }
        if around.start < start {
            self.0.insert(start, around.start);
        }
    }
}

/// Joins the ascending ranges that touch.
pub(super) fn join(ranges: impl Iterator<Item = Range<Position>>) -> Vec<Range<Position>> {
    let mut joined = Vec::<Range<Position>>::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => joined.push(range),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn positions_match_a_plain_set() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut positions = Positions::default();
        let mut plain = BTreeSet::new();
        for _ in 0..5000 {
            let start = random.u64(..40);
            let range = start..start + random.u64(1..4);
            assert_eq!(positions.first_from(start), plain.range(start..).next().copied());
            if range.clone().all(|position| plain.contains(&position)) {
                plain.retain(|position| !range.contains(position));
                positions.remove(range);
            } else if plain.range(range.clone()).next().is_none() {
                plain.extend(range.clone());
                positions.insert(range);
            }
            assert!(positions.ranges().flatten().eq(plain.iter().copied()));
            assert!(positions.ranges().all(|range| !plain.contains(&range.end)));
        }
    }
}
