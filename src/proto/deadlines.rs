//! Deadlines by key. The node task asks for the earliest deadline after every event, so this must not need a scan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// At most one deadline for each key.
#[derive(Debug)]
pub(crate) struct Deadlines<K> {
    by_key: BTreeMap<K, Instant>,
    by_time: BTreeSet<(Instant, K)>,
}

impl<K: Clone + Ord> Deadlines<K> {
    pub(crate) fn new() -> Self {
        Self { by_key: BTreeMap::new(), by_time: BTreeSet::new() }
    }

    /// Replaces the deadline of a key. `None` removes it.
    pub(crate) fn set(&mut self, key: &K, due: Option<Instant>) {
        if let Some((key, previous)) = self.by_key.remove_entry(key) {
            self.by_time.remove(&(previous, key));
        }
        if let Some(due) = due {
            self.by_key.insert(key.clone(), due);
            self.by_time.insert((due, key.clone()));
        }
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.by_key.contains_key(key)
    }

    pub(crate) fn earliest(&self) -> Option<Instant> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Removes the deadlines up to `now`, and returns their keys, the earliest first.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<K> {
        let keys: Vec<K> = self.by_time.iter().take_while(|(due, _)| *due <= now).map(|(_, key)| key.clone()).collect();
        for key in &keys {
            self.set(key, None);
        }
        keys
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_the_last_deadline_of_a_key_counts() {
        let (mut deadlines, start) = (Deadlines::new(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (key, due) in [('a', Some(1)), ('b', Some(3)), ('c', Some(2)), ('d', Some(1)), ('a', Some(4)), ('d', None)]
        {
            deadlines.set(&key, due.map(at));
        }
        assert_eq!(deadlines.take_due(at(3)), ['c', 'b']);
        assert_eq!((deadlines.earliest(), deadlines.by_key.len()), (Some(at(4)), 1));
    }
}
