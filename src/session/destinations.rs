//! The destinations to which a session has accepted messages.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};
use std::num::NonZeroU64;

use foldhash::quality::FixedState;

use crate::id::{MailboxId, NodeName};

/// Number of the most recent destinations that a [`Recent`] keeps at least. It has at most twice as many.
pub(crate) const KEPT_DESTINATIONS: usize = 32_768;

/// Hash of something by which a sender finds its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Destination(pub(crate) NonZeroU64);

impl Destination {
    fn of(kind: u8, parts: impl Hash) -> Self {
        Self(NonZeroU64::MIN | FixedState::default().hash_one((kind, parts)))
    }

    pub(crate) fn mailbox(mailbox: &MailboxId) -> Self {
        Self::of(0, mailbox)
    }

    pub(crate) fn name(scope: &str, name: &str) -> Self {
        Self::of(1, (scope, name))
    }

    pub(crate) fn group(scope: &str, group: &str) -> Self {
        Self::of(2, (scope, group))
    }

    /// The members of a group on one node, in any of its generations.
    pub(crate) fn members_on(scope: &str, group: &str, node: &NodeName) -> Self {
        Self::of(5, (scope, group, node))
    }

    /// `callee` is the name of a node, an owner or a group.
    pub(crate) fn method(callee: &str, method: &str) -> Self {
        Self::of(3, (callee, method))
    }

    /// Stands for the destinations on a node that were forgotten.
    pub(crate) fn others_on(node: &NodeName) -> Self {
        Self::of(4, node)
    }
}

/// A map that forgets the destinations which were not used for the longest time.
#[derive(Debug)]
pub(crate) struct Recent<V> {
    newer: HashMap<Destination, V, FixedState>,
    older: HashMap<Destination, V, FixedState>,
}

impl<V> Default for Recent<V> {
    fn default() -> Self {
        Self { newer: HashMap::default(), older: HashMap::default() }
    }
}

impl<V> Recent<V> {
    /// Makes room for a further destination, and returns the values that are forgotten for it.
    pub(crate) fn make_room(&mut self) -> Option<impl Iterator<Item = V> + use<V>> {
        let forgotten = (self.newer.len() >= KEPT_DESTINATIONS)
            .then(|| std::mem::replace(&mut self.older, std::mem::take(&mut self.newer)))?;
        (!forgotten.is_empty()).then(|| forgotten.into_values())
    }

    /// Makes a destination the most recent one.
    pub(crate) fn entry(&mut self, destination: Destination, new: impl FnOnce() -> V) -> &mut V {
        self.newer.entry(destination).or_insert_with(|| self.older.remove(&destination).unwrap_or_else(new))
    }

    pub(crate) fn contains(&self, destination: Destination) -> bool {
        self.newer.contains_key(&destination) || self.older.contains_key(&destination)
    }

    pub(crate) fn remove(&mut self, destination: Destination) -> Option<V> {
        self.newer.remove(&destination).or_else(|| self.older.remove(&destination))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.newer.is_empty() && self.older.is_empty()
    }

    /// Removes all entries, and returns the older ones first.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = (Destination, V)> + use<V> {
        let Self { newer, older } = std::mem::take(self);
        older.into_iter().chain(newer)
    }
}

#[derive(Debug, Default)]
pub(crate) struct SentTo {
    /// Number of the addresses or casts for each destination.
    pub(crate) senders: Recent<u64>,
    /// Destinations of the casts that name the peer. It refuses them during an orderly shutdown.
    pub(crate) casts_to_node: Recent<u64>,
    pub(crate) has_forgotten: bool,
    /// Whether the session has ended with a possible loss, so that its node has taken over the destinations.
    pub(crate) is_lost: bool,
}
