//! The calls between the handles and the voters of a store.

use distribute::rpc::RequestStream;
use distribute::{Bytes, Message, Method};
use serde::{Deserialize, Serialize};

use super::format::{Entry, Members, Position, StoreId, Vote, VoterId};
use super::operation::{Output, Query};
use crate::error::StoreError;
use crate::store::voters::status::Space;

pub(super) const EXECUTE: Method<Request, Result<Response, Rejection>> = Method::new("distribute.store.execute");
pub(super) const RAFT: Method<RaftRequest, Result<RaftResponse, Rejection>> = Method::new("distribute.store.raft");

/// Sends a part of a large entry.
pub(super) const PART: Method<PartRequest, Result<PartResponse, Rejection>> = Method::new("distribute.store.part");

/// Streams the bytes of a snapshot. The response has the vote of the receiver. If that is higher, it may not have installed them.
pub(super) const SNAPSHOT: Method<SnapshotRequest, Result<Vote, Rejection>, RequestStream<Bytes>> =
    Method::new("distribute.store.snapshot");

/// Returns the offset at which an interrupted snapshot can continue.
pub(super) const SNAPSHOT_OFFSET: Method<SnapshotRequest, Option<u64>> =
    Method::new("distribute.store.snapshot-offset");

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.request")]
pub(super) struct Request {
    pub(super) store: StoreId,
    pub(super) operation: Operation,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Operation {
    /// The envelope of an [`Update`](super::operation::Update).
    Update(Bytes),
    Query {
        kind: String,
        query: Query,
    },
    Summary,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.response")]
pub(super) enum Response {
    Output(Output),
    Summary(Summary),
}

/// The state of the whole store.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) applied: Option<Position>,
    pub(super) members: Members,
    /// The kinds that have had hosts.
    pub(super) kinds: Vec<String>,
}

/// The reason why a node has not completed a request. Only after `Failed` may it have had an effect.
#[derive(Clone, Debug, Serialize, Deserialize, Message, thiserror::Error)]
#[message(tag = "distribute.store.rejection")]
pub(super) enum Rejection {
    #[error("it runs no voter of this store with the expected id")]
    NoVoter,
    #[error("it does not lead a quorum")]
    NoLeader,
    #[error("its store has not adopted a list yet")]
    NotAdopted,
    #[error("an election is under way")]
    Electing,
    #[error(transparent)]
    Failed(StoreError),
}

/// The file for which a request of Raft is meant.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Recipient {
    pub(super) store: StoreId,
    pub(super) voter: VoterId,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.raft-request")]
pub(super) struct RaftRequest {
    pub(super) recipient: Recipient,
    /// The vote of the sender.
    pub(super) vote: Vote,
    pub(super) call: RaftCall,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RaftCall {
    Append { previous: Option<Position>, entries: Vec<Entry>, committed: Option<Position> },
    Vote { is_pre_vote: bool, last: Option<Position>, transfer_from: Option<Vote> },
    Transfer { successor: VoterId, last: Option<Position> },
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.raft-response")]
pub(super) struct RaftResponse {
    pub(super) result: RaftResult,
    /// The space of the recipient. A status would be too old for a fast disk.
    pub(super) space: Space,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RaftResult {
    Appended(Option<Position>),
    Conflict(Position),
    HigherVote(Vote),
    Voted { vote: Vote, is_granted: bool, last: Option<Position> },
    Transferred,
}

/// A [`RaftCall::Append`] with a part of one entry.
#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.part-request")]
pub(super) struct PartRequest {
    pub(super) recipient: Recipient,
    pub(super) vote: Vote,
    pub(super) previous: Option<Position>,
    pub(super) committed: Option<Position>,
    pub(super) part: Part,
}

/// Some bytes of an entry with an update.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) position: Position,
    pub(super) time: u64,
    /// Size of the whole update.
    pub(super) size: u64,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.part-response")]
pub(super) enum PartResponse {
    /// The recipient has this number of bytes.
    Incomplete(u64),
    Complete(RaftResponse),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.snapshot-request")]
pub(super) struct SnapshotRequest {
    pub(super) recipient: Recipient,
    pub(super) vote: Vote,
    /// A random number for the sender's copy of the state. It is always present.
    pub(super) id: Option<u64>,
    /// Position of the stream's first byte in that copy. It is zero, or the result of [`SNAPSHOT_OFFSET`].
    pub(super) offset: u64,
}

#[cfg(test)]
mod tests {
    use distribute::message::Shapes;

    use super::super::operation::Update;
    use super::*;
    use crate::store::voters::backup::BACKUP;
    use crate::store::voters::status::STATUS;

    #[test]
    fn messages_stay_compatible() {
        let shapes = Shapes::new().method(STATUS).method(EXECUTE).stored::<Update>();
        let shapes = shapes.method(RAFT).method(PART).method(SNAPSHOT).method(SNAPSHOT_OFFSET).method(BACKUP);
        shapes.check(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/replicated-shapes.txt")).unwrap();
    }
}
