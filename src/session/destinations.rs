//! The destinations to which a session has accepted messages.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, Hash};
use std::num::NonZeroU64;

use foldhash::quality::FixedState;

use crate::id::{MailboxId, NodeName};

/// Number of the most recent destinations that a [`Recent`] keeps at least. It has at most twice as many.
pub(crate) const KEPT_DESTINATIONS: usize = 32_768;

/// Hash of something by which a sender finds its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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

/// Something on a node that takes messages or casts, and may discard them.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) enum Recipient<'a> {
    Mailbox(u64),
    Method(&'a str),
}

/// The destinations that have recently led to each recipient.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    newer: BTreeSet<(u64, Destination)>,
    older: BTreeSet<(u64, Destination)>,
    has_forgotten: bool,
}

impl Routes {
    pub(crate) fn add(&mut self, recipient: Recipient<'_>, destination: Destination) {
        if self.newer.len() >= KEPT_DESTINATIONS {
            self.has_forgotten |= !self.older.is_empty();
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert((FixedState::default().hash_one(recipient), destination));
    }

    /// Removes the destinations of a recipient on `node`.
    pub(crate) fn take(&mut self, recipient: Recipient<'_>, node: &NodeName) -> Vec<Destination> {
        let hash = FixedState::default().hash_one(recipient);
        let range = (hash, Destination(NonZeroU64::MIN))..=(hash, Destination(NonZeroU64::MAX));
        let routes =
            [&mut self.newer, &mut self.older].into_iter().flat_map(|it| it.extract_if(range.clone(), |_| true));
        let mut destinations: Vec<_> = routes.map(|(_, destination)| destination).collect();
        if destinations.is_empty() && self.has_forgotten {
            destinations.push(Destination::others_on(node));
        }
        destinations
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
    /// A route is added before its message is offered, so that no report of the peer can overtake it.
    pub(crate) routes: Routes,
    pub(crate) has_forgotten: bool,
    /// Whether the session has ended with a possible loss, so that its node has taken over the destinations.
    pub(crate) is_lost: bool,
}
