//! The status that a node with a file reports to the other nodes and to the tool.

use std::collections::BTreeSet;
use std::time::Duration;

use distribute::{Group, Message, Method, NodeName};
use serde::{Deserialize, Serialize};

use super::stored::{Members, Position, Run, StoreId, VoterId};
use crate::error::StoreError;

/// The nodes whose handle has found a store. While one of them runs, no other store is created.
pub const HANDLES: Group<()> = Group::new("distribute.store.handles");

pub const STATUS: Method<(), Status> = Method::new("distribute.store.status");

/// Space that a voter needs for new data, in bytes. Half of it suffices for a replacement: the largest entry takes 16 MiB
/// in the log and in the state, and as much again in the write-ahead log of SQLite.
pub(crate) const MIN_FREE_SIZE: u64 = 128 << 20;

/// Duration of a transaction from which a disk is stalled. A leader then hands over, because its heartbeats do not wait for it.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(1);

/// The names that a node has passed to `open`.
pub(crate) type List = BTreeSet<NodeName>;

/// The content of a node's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Content {
    /// Only an id.
    Blank(VoterId),
    /// The tables of a `SqliteStore`.
    Plain,
    Joined(VoterId, StoreId),
}

impl Content {
    pub(crate) fn voter(self) -> Option<VoterId> {
        match self {
            Self::Blank(voter) | Self::Joined(voter, _) => Some(voter),
            Self::Plain => None,
        }
    }

    pub(crate) fn store(self) -> Option<StoreId> {
        match self {
            Self::Joined(_, store) => Some(store),
            Self::Blank(_) | Self::Plain => None,
        }
    }

    /// Returns the id under which the file belongs to a store, or can join it.
    pub(crate) fn id_in(self, store: StoreId) -> Option<VoterId> {
        self.voter().filter(|_| self.store().is_none_or(|own| own == store))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) list: List,
    /// Whether the node has called `open`, and not `open_existing`.
    pub(crate) may_create: bool,
    pub(crate) content: Content,
}

/// The state of a node with a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.status")]
pub struct Status {
    pub(crate) report: Report,
    /// The last error of the file, until it works again.
    pub(crate) failure: Option<StoreError>,
    /// `None` while Raft does not run.
    pub(crate) voter: Option<VoterStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoterStatus {
    pub(crate) leader: Option<Leader>,
    pub(crate) members: Members,
    pub(crate) applied: Option<Position>,
    pub(crate) is_adopted: bool,
    pub(crate) space: Space,
    /// The duration of the last transaction with a sync.
    pub(crate) sync_time: Duration,
    /// Whether the present transaction takes too long.
    pub(crate) is_stalled: bool,
    /// The recipient and the cause of the last snapshot, if this node has failed to send it.
    pub(crate) snapshot_failure: Option<(VoterId, String)>,
    /// Whether the node should lead: it does not stop, and its disk is neither stalled nor full.
    pub(crate) is_fit: bool,
    /// The last entry of the log.
    pub(crate) appended: Option<u64>,
    pub(crate) run: Option<Run>,
    /// The other members that have returned with an older file.
    pub(crate) reverted: BTreeSet<VoterId>,
    /// Whether the node drains or shuts down.
    pub(crate) is_stopping: bool,
    pub(crate) sizes: Option<Sizes>,
}

impl VoterStatus {
    /// A new file lacks both its entries and its members. At a start, openraft publishes the members a moment later.
    pub(crate) fn has_state(&self) -> bool {
        self.applied.is_some() && !self.members.voters.is_empty()
    }
}

/// The used parts of a voter's file, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sizes {
    pub(crate) state: u64,
    pub(crate) log: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leader {
    pub(crate) term: u64,
    pub(crate) node: NodeName,
}

/// The space into which the file of a voter can grow, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Space(pub(crate) u64);

impl Space {
    /// Returns whether the voter lacks the space for new data.
    pub(crate) fn is_full(self) -> bool {
        self.0 < MIN_FREE_SIZE
    }
}
