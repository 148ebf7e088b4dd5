//! Order in which sessions end at the limit. A handshake visits the sessions in this order, up to the first unused one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{SessionId, SessionRecord};
use crate::id::{NodeName, Source};

/// Index of the established sessions. Remove a session before its source or `idle_since` changes, and insert it again.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(super) struct EvictionOrder {
    sessions: BTreeMap<(Source, SessionId), NodeName>,
    /// Sessions without a connection, by their source and `idle_since`.
    idle: BTreeMap<(Source, u64), NodeName>,
    /// Number of sessions of each source.
    counts: HashMap<Source, usize>,
    by_count: BTreeSet<(Reverse<usize>, Source)>,
    /// Sources with idle sessions, by their number of sessions and their earliest `idle_since`.
    with_idle: BTreeSet<(Reverse<usize>, u64, Source)>,
}

impl EvictionOrder {
    pub(super) fn insert(&mut self, name: &NodeName, session: &SessionRecord) {
        let &SessionRecord { id, source, idle_since, is_up: true, .. } = session else { return };
        let count = self.take_source(source);
        self.sessions.insert((source, id), name.clone());
        self.idle.extend(idle_since.map(|since| ((source, since), name.clone())));
        self.put_source(source, count + 1);
    }

    pub(super) fn remove(&mut self, session: &SessionRecord) {
        let &SessionRecord { id, source, idle_since, is_up: true, .. } = session else { return };
        let count = self.take_source(source);
        self.sessions.remove(&(source, id));
        idle_since.and_then(|since| self.idle.remove(&(source, since)));
        self.put_source(source, count - 1);
    }

    /// Returns the peers of the idle sessions: first by the number of sessions of their source, then by idle time.
    pub(super) fn idle(&self) -> impl Iterator<Item = &NodeName> {
        self.with_idle.iter().flat_map(|(.., source)| self.idle_of(*source)).map(|(_, name)| name)
    }

    /// Returns the peers of the source with the most sessions, newest first.
    pub(super) fn largest(&self) -> impl Iterator<Item = &NodeName> {
        let of = |source| self.sessions.range((source, SessionId(0))..=(source, SessionId(u64::MAX)));
        self.by_count.first().into_iter().flat_map(move |(_, source)| of(*source).rev()).map(|(_, name)| name)
    }

    /// Returns whether another source has at least two more sessions than this one.
    pub(super) fn has_larger_source_than(&self, source: Source) -> bool {
        let own = self.counts.get(&source).copied().unwrap_or_default();
        self.by_count.first().is_some_and(|(Reverse(count), _)| *count > own + 1)
    }

    fn idle_of(&self, source: Source) -> impl Iterator<Item = (u64, &NodeName)> {
        self.idle.range((source, 0)..=(source, u64::MAX)).map(|((_, since), name)| (*since, name))
    }

    fn idle_key(&self, source: Source, count: usize) -> Option<(Reverse<usize>, u64, Source)> {
        self.idle_of(source).next().map(|(since, _)| (Reverse(count), since, source))
    }

    /// Removes a source from the rankings. Returns its number of sessions.
    fn take_source(&mut self, source: Source) -> usize {
        let count = self.counts.remove(&source).unwrap_or_default();
        self.by_count.remove(&(Reverse(count), source));
        if let Some(key) = self.idle_key(source, count) {
            self.with_idle.remove(&key);
        }
        count
    }

    fn put_source(&mut self, source: Source, count: usize) {
        if count > 0 {
            self.counts.insert(source, count);
            self.by_count.insert((Reverse(count), source));
            self.with_idle.extend(self.idle_key(source, count));
        }
    }
}
