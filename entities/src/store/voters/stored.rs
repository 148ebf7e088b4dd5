//! The values that both a status and the file of a voter have. Files store their encoding, so it may never change.

use std::collections::{BTreeMap, BTreeSet};

use distribute::{Message, NodeName};
use serde::{Deserialize, Serialize};

/// A random number that a file gets when it is created. With an id that depends on the name of the node, a wiped disk
/// would vote again, although it has lost its votes and its log.
pub(crate) type VoterId = u64;

/// A random number that a store gets when it is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct StoreId(pub(crate) u64);

/// The number of transactions that have changed a file. Release 0.1.5 neither counts its own, nor removes this value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.commits")]
pub(crate) struct Commits(pub(crate) u64);

/// The term and the index of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.position")]
pub(crate) struct Position {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// The commits of a voter since it has opened its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// A random number.
    pub(crate) id: u64,
    /// The count that the voter has found in its file.
    pub(crate) first: Commits,
    pub(crate) synced: Commits,
}

/// The voters and the learners of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Members {
    /// One set of voters. During a change, the old and the new set.
    pub(crate) voters: Vec<BTreeSet<VoterId>>,
    /// The node of each voter and learner.
    pub(crate) nodes: BTreeMap<VoterId, NodeName>,
}

impl Members {
    pub(crate) fn is_voter(&self, id: VoterId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Returns the voters of both sets.
    pub(crate) fn voting(&self) -> impl Iterator<Item = (VoterId, &NodeName)> {
        self.nodes.iter().map(|(id, name)| (*id, name)).filter(|(id, _)| self.is_voter(*id))
    }

    pub(crate) fn voter_names(&self) -> BTreeSet<NodeName> {
        self.voting().map(|(_, name)| name.clone()).collect()
    }

    /// Returns whether a condition holds for a majority of each set of voters.
    pub(crate) fn has_quorum(&self, holds: impl Fn(VoterId) -> bool) -> bool {
        self.voters.iter().all(|voters| 2 * voters.iter().filter(|id| holds(**id)).count() > voters.len())
    }
}
