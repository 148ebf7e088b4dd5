//! An index of keys or patterns by their segments.

use std::collections::HashMap;

use crate::key::{ONE, REST, Segments};

/// Memory of a node with few children, in bytes.
const BRANCH_SIZE: usize = 320;

/// A search has used up its steps.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooManySteps;

/// A map from valid keys or patterns to values. Their length limits the depth of its recursions.
pub(crate) struct Tree<V> {
    root: Node<V>,
    branches: usize,
}

struct Node<V> {
    value: Option<V>,
    children: Option<Box<Children<V>>>,
}

struct Children<V> {
    literal: HashMap<Box<[u8]>, Node<V>>,
    one: Node<V>,
    rest: Node<V>,
}

impl<V> Default for Tree<V> {
    fn default() -> Self {
        Self { root: Node::EMPTY, branches: 0 }
    }
}

impl<V> Tree<V> {
    /// Returns the memory of the inner nodes, in bytes.
    pub(crate) fn inner_size(&self) -> usize {
        self.branches * BRANCH_SIZE
    }

    pub(crate) fn get_mut(&mut self, path: &[u8]) -> Option<&mut V> {
        let mut node = &mut self.root;
        for segment in Segments(path) {
            node = node.children.as_mut()?.get_mut(segment)?;
        }
        node.value.as_mut()
    }

    pub(crate) fn get_or_insert(&mut self, path: &[u8], value: V) -> &mut V {
        let mut node = &mut self.root;
        for segment in Segments(path) {
            self.branches += usize::from(node.children.is_none());
            let children = node.children.get_or_insert_with(Children::new);
            node = match segment {
                ONE => &mut children.one,
                REST => &mut children.rest,
                _ => children.literal.entry(segment.into()).or_insert(Node::EMPTY),
            };
        }
        node.value.get_or_insert(value)
    }

    pub(crate) fn remove(&mut self, path: &[u8]) -> Option<V> {
        self.root.remove(Segments(path), &mut self.branches)
    }

    /// Visits the values of the patterns that match a key.
    pub(crate) fn patterns_for(&self, key: &[u8], steps: usize, visit: impl FnMut(&V)) -> Result<(), TooManySteps> {
        self.root.patterns_for(Segments(key), &mut Search { steps, visit })
    }

    /// Visits the values of the patterns that [overlap](crate::key::overlaps) with another one.
    pub(crate) fn overlapping(&self, pattern: &[u8], mut visit: impl FnMut(&V)) {
        self.root.overlapping(Segments(pattern), &mut visit);
    }

    /// Visits the values of the keys that a pattern matches, in any order.
    pub(crate) fn keys_for(&self, pattern: &[u8], steps: usize, visit: impl FnMut(&V)) -> Result<(), TooManySteps> {
        self.root.keys_for(Segments(pattern), &mut Search { steps, visit })
    }
}

struct Search<F> {
    steps: usize,
    visit: F,
}

impl<F> Search<F> {
    fn step(&mut self) -> Result<(), TooManySteps> {
        self.steps = self.steps.checked_sub(1).ok_or(TooManySteps)?;
        Ok(())
    }
}

impl<V> Children<V> {
    fn new() -> Box<Self> {
        Box::new(Self { literal: HashMap::new(), one: Node::EMPTY, rest: Node::EMPTY })
    }

    fn literal(&self, segment: &[u8]) -> Option<&Node<V>> {
        // Most patterns have no sibling, and a comparison is faster than a hash.
        if self.literal.len() == 1 {
            return self.literal.iter().find(|(only, _)| ***only == *segment).map(|(_, child)| child);
        }
        self.literal.get(segment)
    }

    fn get_mut(&mut self, segment: &[u8]) -> Option<&mut Node<V>> {
        match segment {
            ONE => Some(&mut self.one),
            REST => Some(&mut self.rest),
            _ => self.literal.get_mut(segment),
        }
    }
}

impl<V> Node<V> {
    const EMPTY: Self = Self { value: None, children: None };

    fn is_empty(&self) -> bool {
        self.value.is_none() && self.children.is_none()
    }

    fn remove(&mut self, mut path: Segments<'_>, branches: &mut usize) -> Option<V> {
        let Some(segment) = path.next() else { return self.value.take() };
        let children = self.children.as_mut()?;
        let child = children.get_mut(segment)?;
        let value = child.remove(path, branches);
        if child.is_empty() {
            children.literal.remove(segment);
            children.literal.shrink_to(2 * children.literal.len());
        }
        if children.literal.is_empty() && children.one.is_empty() && children.rest.is_empty() {
            self.children = None;
            *branches -= 1;
        }
        value
    }

    fn visit(&self, search: &mut Search<impl FnMut(&V)>) {
        if let Some(value) = &self.value {
            (search.visit)(value);
        }
    }

    fn patterns_for(&self, mut key: Segments<'_>, search: &mut Search<impl FnMut(&V)>) -> Result<(), TooManySteps> {
        search.step()?;
        if key.0.is_empty() {
            self.visit(search);
        }
        let Some(children) = &self.children else { return Ok(()) };
        children.rest.visit(search);
        let Some(segment) = key.next() else { return Ok(()) };
        children.one.patterns_for(key, search)?;
        children.literal(segment).map_or(Ok(()), |child| child.patterns_for(key, search))
    }

    fn overlapping(&self, mut pattern: Segments<'_>, visit: &mut impl FnMut(&V)) {
        let segment = if pattern.0 == REST { Some(REST) } else { pattern.next() };
        if let (None | Some(REST), Some(value)) = (segment, &self.value) {
            visit(value);
        }
        let Some(children) = &self.children else { return };
        if let Some(value) = &children.rest.value {
            visit(value);
        }
        let Some(segment) = segment else { return };
        children.one.overlapping(pattern, visit);
        if let ONE | REST = segment {
            children.literal.values().for_each(|child| child.overlapping(pattern, visit));
        } else if let Some(child) = children.literal.get(segment) {
            child.overlapping(pattern, visit);
        }
    }

    fn keys_for(&self, mut pattern: Segments<'_>, search: &mut Search<impl FnMut(&V)>) -> Result<(), TooManySteps> {
        search.step()?;
        let segment = if pattern.0 == REST { Some(REST) } else { pattern.next() };
        if let None | Some(REST) = segment {
            self.visit(search);
        }
        let (Some(children), Some(segment)) = (&self.children, segment) else { return Ok(()) };
        match segment {
            ONE | REST if children.literal.len() > search.steps => Err(TooManySteps),
            ONE | REST => children.literal.values().try_for_each(|child| child.keys_for(pattern, search)),
            _ => children.literal.get(segment).map_or(Ok(()), |child| child.keys_for(pattern, search)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::key::{check_pattern, matches, overlaps, widen};

    /// Returns random paths, and a tree that has had others too.
    fn random(rng: &mut fastrand::Rng, segments: &[&str]) -> (BTreeSet<String>, Tree<String>) {
        let (mut paths, mut tree) = (BTreeSet::new(), Tree::default());
        for _ in 0..200 {
            let path = (0..rng.usize(1..5)).map(|_| *rng.choice(segments).unwrap()).collect::<Vec<_>>().join("/");
            if check_pattern(&path).is_ok() && rng.bool() {
                tree.get_or_insert(path.as_bytes(), path.clone());
                paths.insert(path);
            } else {
                assert_eq!(tree.remove(path.as_bytes()), paths.take(&path));
            }
        }
        (paths, tree)
    }

    #[test]
    fn both_searches_find_each_match_once() {
        for seed in 0..20 {
            let rng = &mut fastrand::Rng::with_seed(seed);
            let (keys, key_tree) = random(rng, &["a", "b", "ab"]);
            let (patterns, mut pattern_tree) = random(rng, &["a", "b", "*", "**"]);
            let (mut by_key, mut by_pattern, mut expected) = (Vec::new(), Vec::new(), Vec::new());
            for key in &keys {
                pattern_tree.patterns_for(key.as_bytes(), 1000, |it| by_key.push((key.clone(), it.clone()))).unwrap();
                let matching = patterns.iter().filter(|pattern| matches(pattern.as_bytes(), key.as_bytes()));
                expected.extend(matching.map(|pattern| (key.clone(), pattern.clone())));
            }
            for pattern in &patterns {
                key_tree
                    .keys_for(pattern.as_bytes(), 1000, |it| by_pattern.push((it.clone(), pattern.clone())))
                    .unwrap();
                pattern_tree.remove(pattern.as_bytes());
            }
            by_key.sort();
            by_pattern.sort();
            assert_eq!((&by_key, &by_pattern, pattern_tree.inner_size()), (&expected, &expected, 0), "seed {seed}");
        }
    }

    #[test]
    fn patterns_overlap_if_they_have_a_common_key() {
        let (patterns, tree) = random(&mut fastrand::Rng::with_seed(1), &["a", "b", "*", "**"]);
        let key = |len, bits: usize| Vec::from_iter((0..len).map(|bit| ["a", "b"][bits >> bit & 1])).join("/");
        let keys = Vec::from_iter((1..5).flat_map(|len| (0..1 << len).map(move |bits| key(len, bits))));
        let keys_of =
            |pattern: &str| BTreeSet::from_iter(keys.iter().filter(|key| matches(pattern.as_bytes(), key.as_bytes())));
        for one in &patterns {
            let mut found = Vec::new();
            tree.overlapping(one.as_bytes(), |other| found.push(other.clone()));
            for other in &patterns {
                let has_common_key = !keys_of(one).is_disjoint(&keys_of(other));
                assert_eq!([overlaps(one.as_bytes(), other.as_bytes()), found.contains(other)], [has_common_key; 2]);
            }
            for key in &keys {
                let wider = keys_of(&widen(one, key));
                assert!(wider.contains(key) && wider.is_superset(&keys_of(one)), "{one} {key}");
            }
        }
    }

    #[test]
    fn search_takes_one_step_for_each_node() {
        let mut tree = Tree::default();
        tree.get_or_insert(b"a/b", ());
        assert_eq!([2, 3].map(|steps| tree.keys_for(b"**", steps, |()| ())), [Err(TooManySteps), Ok(())]);
    }
}
