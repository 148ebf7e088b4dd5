//! Errors of elections.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::ParseError;
use crate::id::{FencingToken, NodeName};

/// An operation of an election failed. The effect is [`Effect::NotDone`](crate::Effect::NotDone), except for
/// [`TransferTimeout`](Self::TransferTimeout).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ElectionError {
    /// The name of the election or of a voter is invalid.
    #[error("invalid name {name:?}")]
    InvalidName {
        /// The invalid name.
        name: String,
        /// The rule that the name breaks.
        source: ParseError,
    },
    /// The voters are invalid, for example because there are too many.
    #[error("{0}")]
    InvalidVoters(String),
    /// This node has voted under a newer version of the voters.
    #[error("version {version} of the voters is stale; this node has seen version {stored}")]
    StaleVoters {
        /// The given version.
        version: u64,
        /// The newest version that this node has seen.
        stored: u64,
    },
    /// The voters differ too much from the set that this node remembers: both sets could elect a leader at the same
    /// time.
    #[error(
        "version {version} of the voters conflicts with version {stored}: raise the version with every change, and \
         change one voter at a time or use `Voters::previous`"
    )]
    ConflictingVoters {
        /// The given version.
        version: u64,
        /// The version that this node remembers.
        stored: u64,
    },
    /// This node is a voter, but it has neither a directory for its vote nor permission to keep the vote in memory.
    #[error("a voter needs a directory for its vote; see `NodeBuilder::vote_dir` and `Voters::in_memory`")]
    NoVoteDir,
    /// Another node uses the directory, in this process or in another one.
    #[error("{} is in use by another node", .0.display())]
    VoteDirInUse(PathBuf),
    /// The vote of this node cannot be read or written.
    ///
    /// The node does not vote without it, because a voter that has lost its vote could elect a second leader. Files
    /// that cannot be read are never overwritten. If the other voters can continue without this one, it can be replaced
    /// by a new voter. Do not restore the file from a backup, because that vote may be outdated.
    #[error("{}: {reason}", path.display())]
    VoteFile {
        /// The file or directory.
        path: PathBuf,
        /// Description of the failure.
        reason: String,
    },
    /// The node is not a voter of the election, so it cannot lead. Also returned if a leader transfers the leadership
    /// to itself.
    #[error("{0} is not a voter of the election, or is the leader that transfers it")]
    NotAVoter(NodeName),
    /// This node is not the leader.
    #[error("node is not the leader")]
    NotLeader,
    /// This node has stepped down, but the other voter did not become leader in time. It may still do so, or another
    /// voter may. Effect: `Done`.
    #[error("{to} does not lead within {after:?}")]
    TransferTimeout {
        /// The requested leader.
        to: NodeName,
        /// Time for which this node has waited. The wait ends early if another voter leads, or if this node stops.
        after: Duration,
    },
    /// The node has reached its maximum number of elections.
    #[error("node has {max} elections already, the maximum")]
    LimitReached {
        /// Maximum number of elections.
        max: usize,
    },
    /// The election was opened again on this node with other voters.
    #[error("election was opened with other voters")]
    VotersChanged,
    /// This node is shutting down or has stopped.
    #[error("node is shutting down or has stopped")]
    Shutdown,
    /// The vote directory was emptied or unmounted after the start of the node, which does not vote meanwhile.
    #[error(
        "vote directory {} has become empty; mount its volume, or restart this node to recover its votes",
        .0.display()
    )]
    VoteDirEmpty(PathBuf),
}

retryable!(ElectionError {
    done: Self::TransferTimeout { .. },
    permanent: Self::InvalidName { .. }
        | Self::InvalidVoters(_)
        | Self::StaleVoters { .. }
        | Self::ConflictingVoters { .. }
        | Self::NoVoteDir
        | Self::VoteDirInUse(_)
        | Self::VoteDirEmpty(_)
        | Self::VoteFile { .. }
        | Self::NotAVoter(_)
        | Self::VotersChanged
        | Self::Shutdown
});

/// A request has the token of a former leader. It must not be executed, so its effect is always
/// [`Effect::NotDone`](crate::Effect::NotDone). Also a [`Message`](crate::Message), so a method can return it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("leadership {token} is stale; newest token is {newest}")]
#[non_exhaustive]
pub struct StaleToken {
    /// The rejected token.
    pub token: FencingToken,
    /// The newest token that the fence has seen.
    pub newest: FencingToken,
}

retryable!(StaleToken { permanent: _ });
