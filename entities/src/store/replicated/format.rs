//! The values of Raft, as files and messages have them. Files store their encoding, so it may never change.

use std::collections::{BTreeMap, BTreeSet};

use distribute::{Bytes, Message, NodeName};
use serde::{Deserialize, Serialize};

/// A random number that a file gets when it is created. With an id that depends on the name of the node, a wiped disk
/// would vote again, although it has lost its votes and its log.
pub(super) type VoterId = u64;

/// A random number that a store gets when it is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct StoreId(pub(super) u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.identity")]
pub(super) struct Identity {
    pub(super) node: NodeName,
    pub(super) voter: VoterId,
    /// `None` while the file is blank. Afterwards it never changes.
    pub(super) store: Option<StoreId>,
}

/// The number of transactions that have changed a file. Release 0.1.5 neither counts its own, nor removes this value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.commits")]
pub(super) struct Commits(pub(super) u64);

/// The term and the index of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.position")]
pub(super) struct Position {
    pub(super) term: u64,
    pub(super) index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.vote")]
pub(super) struct Vote {
    pub(super) term: u64,
    pub(super) candidate: VoterId,
    /// Whether a quorum has elected the candidate.
    pub(super) is_committed: bool,
}

/// The voters and the learners of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Members {
    /// One set of voters. During a change, the old and the new set.
    pub(super) voters: Vec<BTreeSet<VoterId>>,
    /// The node of each voter and learner.
    pub(super) nodes: BTreeMap<VoterId, NodeName>,
}

impl Members {
    pub(super) fn is_voter(&self, id: VoterId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Returns the voters of both sets.
    pub(super) fn voting(&self) -> impl Iterator<Item = (VoterId, &NodeName)> {
        self.nodes.iter().map(|(id, name)| (*id, name)).filter(|(id, _)| self.is_voter(*id))
    }

    pub(super) fn voter_names(&self) -> BTreeSet<NodeName> {
        self.voting().map(|(_, name)| name.clone()).collect()
    }

    /// Returns whether a condition holds for a majority of each set of voters.
    pub(super) fn has_quorum(&self, holds: impl Fn(VoterId) -> bool) -> bool {
        self.voters.iter().all(|voters| 2 * voters.iter().filter(|id| holds(**id)).count() > voters.len())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.entry")]
pub(super) struct Entry {
    pub(super) position: Position,
    pub(super) payload: Payload,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Payload {
    /// The first entry of a leader.
    Blank,
    Members(Members),
    Command(Command),
}

/// A leader may propose a new variant only when all voters know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Command {
    /// The voters match a list for the first time, so the store begins to serve.
    Adopt,
    Update {
        /// Time of the leader, in milliseconds since 1970.
        time: u64,
        /// The envelope of an [`Update`](super::operation::Update).
        encoded: Bytes,
    },
}

/// The entries that the tables of a file reflect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.applied")]
pub(super) struct Applied {
    /// `None` until the file has received its first snapshot.
    pub(super) last: Option<Position>,
    /// The newest entry with members.
    pub(super) members: Option<(Position, Members)>,
    pub(super) is_adopted: bool,
    /// The time of the newest update.
    pub(super) time: Option<u64>,
}

impl Applied {
    pub(super) fn advance(&mut self, entry: &Entry) {
        self.last = Some(entry.position);
        match &entry.payload {
            Payload::Blank => {}
            Payload::Members(members) => self.members = Some((entry.position, members.clone())),
            Payload::Command(Command::Adopt) => self.is_adopted = true,
            Payload::Command(Command::Update { time, .. }) => self.time = Some(*time),
        }
    }
}
