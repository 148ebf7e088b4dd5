//! The values of Raft, as files and messages have them. Files store their encoding, so it may never change.

use distribute::{Bytes, Message, NodeName};
use serde::{Deserialize, Serialize};

pub(super) use crate::store::voters::stored::{Commits, Members, Position, Run, StoreId, VoterId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.identity")]
pub(super) struct Identity {
    pub(super) node: NodeName,
    pub(super) voter: VoterId,
    /// `None` while the file is blank. Afterwards it never changes.
    pub(super) store: Option<StoreId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.vote")]
pub(super) struct Vote {
    pub(super) term: u64,
    pub(super) candidate: VoterId,
    /// Whether a quorum has elected the candidate.
    pub(super) is_committed: bool,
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
