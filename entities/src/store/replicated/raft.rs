//! The types and the settings of openraft. No file, message or public item has one of its types, because they change
//! between its releases.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use distribute::NodeName;
use openraft::impls::leader_id_std::LeaderId;
use openraft::type_config::alias::{EntryOf, LogIdOf, StoredMembershipOf, VoteOf};
use openraft::{Config, EntryPayload, LogId, Membership, SnapshotPolicy};

use super::format::{Command, Entry, Members, Payload, Position, Vote, VoterId};
use super::operation::Output;

openraft::declare_raft_types!(
    pub(super) Types: D = Command, R = Output, NodeId = VoterId, Node = Peer, LeaderId = LeaderId<u64, VoterId>
);

pub(super) const MAX_ELECTION_TIMEOUT: Duration = Duration::from_millis(600);

/// Bound for the terms and indexes of peers, so that no sum overflows, and SQLite can store them.
const MAX_NUMBER: u64 = 1 << 62;

pub(super) fn config() -> Config {
    let election_timeout_max = MAX_ELECTION_TIMEOUT.as_millis() as u64;
    let config = Config {
        heartbeat_interval: 100,
        election_timeout_min: election_timeout_max / 2,
        election_timeout_max,
        // A leader that only sends must let its followers elect another one.
        quorum_loss_probe_interval: Some(2 * election_timeout_max),
        enable_pre_vote: Some(true),
        // A leader whose disk has failed would otherwise take the leadership back each time that it reopens its file.
        enable_leader_restore: Some(false),
        // Without it, a voter from an old disk image never catches up.
        allow_log_reversion: Some(true),
        backoff: Some("50ms ...400ms".to_owned()),
        // The log is limited in bytes instead, by `Log`.
        max_payload_entries: 4096,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    };
    config.validate().expect("the settings are constant")
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Peer(pub(super) NodeName);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Adopt => f.write_str("adoption"),
            Self::Update { encoded, .. } => write!(f, "update of {} bytes", encoded.len()),
        }
    }
}

/// A value of a peer or of a file that Raft must not get.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("invalid term, index or members")]
pub(super) struct Invalid;

impl Position {
    pub(super) fn of(id: &LogIdOf<Types>) -> Self {
        Self { term: id.leader_id.term, index: id.index }
    }

    pub(super) fn to_raft(self) -> Result<LogIdOf<Types>, Invalid> {
        if self.term > MAX_NUMBER || self.index > MAX_NUMBER {
            return Err(Invalid);
        }
        Ok(LogId::new(self.term.into(), self.index))
    }
}

pub(super) fn position(id: Option<LogIdOf<Types>>) -> Option<Position> {
    id.as_ref().map(Position::of)
}

pub(super) fn log_id(position: Option<Position>) -> Result<Option<LogIdOf<Types>>, Invalid> {
    position.map(Position::to_raft).transpose()
}

impl Vote {
    pub(super) fn of(vote: &VoteOf<Types>) -> Self {
        Self { term: vote.leader_id.term, candidate: vote.leader_id.voted_for, is_committed: vote.committed }
    }

    pub(super) fn to_raft(self) -> Result<VoteOf<Types>, Invalid> {
        if self.term > MAX_NUMBER {
            return Err(Invalid);
        }
        let leader_id = LeaderId { term: self.term, voted_for: self.candidate };
        Ok(openraft::Vote { leader_id, committed: self.is_committed })
    }
}

impl Members {
    pub(super) fn of(membership: &Membership<VoterId, Peer>) -> Self {
        let nodes = membership.nodes().map(|(id, Peer(name))| (*id, name.clone())).collect();
        Self { voters: membership.get_joint_config().clone(), nodes }
    }

    pub(super) fn to_raft(&self) -> Result<Membership<VoterId, Peer>, Invalid> {
        let nodes: BTreeMap<_, _> = self.nodes.iter().map(|(id, name)| (*id, Peer(name.clone()))).collect();
        Membership::new(self.voters.clone(), nodes).map_err(|_| Invalid)
    }
}

pub(super) fn stored_membership(members: Option<&(Position, Members)>) -> Result<StoredMembershipOf<Types>, Invalid> {
    let Some((position, members)) = members else { return Ok(StoredMembershipOf::<Types>::default()) };
    Ok(StoredMembershipOf::<Types>::new(Some(position.to_raft()?), members.to_raft()?))
}

impl Entry {
    pub(super) fn of(entry: EntryOf<Types>) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Membership(membership) => Payload::Members(Members::of(&membership)),
            EntryPayload::Normal(command) => Payload::Command(command),
        };
        Self { position: Position::of(&entry.log_id), payload }
    }

    pub(super) fn into_raft(self) -> Result<EntryOf<Types>, Invalid> {
        let payload = match self.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Members(members) => EntryPayload::Membership(members.to_raft()?),
            Payload::Command(command) => EntryPayload::Normal(command),
        };
        Ok(openraft::Entry { log_id: self.position.to_raft()?, payload })
    }
}
