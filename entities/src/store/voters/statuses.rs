//! The statuses of several nodes, and the facts that follow from them.

use std::collections::BTreeMap;

use distribute::NodeName;
use distribute::error::CallError;

use super::status::{Leader, Status, VoterStatus};
use super::stored::{Members, StoreId, VoterId};
use crate::error::explain;

/// Most nodes that are asked because another one names them as members: two sets of five voters, and five learners.
pub(crate) const MAX_MEMBERS: usize = 15;

/// The reason why a node has reported no status.
#[derive(Clone, Debug)]
pub enum Absence {
    /// The node runs, but has no open file.
    NoFile,
    /// The call has failed with this error.
    NoResponse(String),
}

impl From<CallError> for Absence {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NoSuchMethod(_) => Self::NoFile,
            error => Self::NoResponse(explain(&error)),
        }
    }
}

/// The result of the last call to each node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Statuses(pub(crate) BTreeMap<NodeName, Result<Status, Absence>>);

impl Statuses {
    pub(crate) fn get(&self, name: &NodeName) -> Option<&Status> {
        self.0.get(name)?.as_ref().ok()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&NodeName, &Status)> {
        self.0.iter().filter_map(|(name, status)| Some((name, status.as_ref().ok()?)))
    }

    pub(crate) fn voters(&self, store: StoreId) -> impl Iterator<Item = &VoterStatus> {
        let of_store = self.iter().filter(move |(_, status)| status.report.content.store() == Some(store));
        of_store.filter_map(|(_, status)| status.voter.as_ref())
    }

    /// Returns the voter that has applied the most entries, unless none has the state.
    pub(crate) fn foremost(&self, store: StoreId) -> Option<&VoterStatus> {
        self.voters(store).filter(|voter| voter.has_state()).max_by_key(|voter| voter.applied)
    }

    pub(crate) fn leader(&self, store: StoreId) -> Option<&Leader> {
        self.voters(store).filter_map(|voter| voter.leader.as_ref()).max_by_key(|leader| leader.term)
    }

    pub(crate) fn of_leader(&self, store: StoreId) -> Option<&VoterStatus> {
        self.get(&self.leader(store)?.node)?.voter.as_ref()
    }

    /// Returns the status of a member, if its node runs Raft on the file with this id.
    pub(crate) fn running(&self, store: StoreId, members: &Members, id: VoterId) -> Option<&VoterStatus> {
        let status = self.get(members.nodes.get(&id)?)?;
        status.voter.as_ref().filter(|_| status.report.content.id_in(store) == Some(id))
    }

    /// Returns whether a quorum of the voters runs. They may still lack a leader.
    pub(crate) fn has_quorum(&self, store: StoreId) -> bool {
        let Some(VoterStatus { members, .. }) = self.foremost(store) else { return false };
        members.has_quorum(|id| self.running(store, members, id).is_some())
    }

    /// Returns the number of applied entries that a voter lacks.
    pub(crate) fn lag(&self, store: StoreId, voter: &VoterStatus) -> Option<u64> {
        let newest = self.foremost(store)?.applied?;
        Some(newest.index.saturating_sub(voter.applied.map_or(0, |applied| applied.index)))
    }

    /// Returns a store that serves.
    pub(crate) fn adopted_store(&self) -> Option<StoreId> {
        let (_, status) = self.iter().find(|(_, status)| status.voter.as_ref().is_some_and(|it| it.is_adopted))?;
        status.report.content.store()
    }
}
