//! The store as the tool sees it, after one call to each node with a file.

use std::collections::{BTreeMap, BTreeSet};

use distribute::NodeName;
use serde::Serialize;

use super::faults::{self, Expected, absence, joined};
use super::status::{List, Status, VoterStatus};
use super::statuses::{Absence, MAX_MEMBERS, Statuses};
use super::stored::{Members, StoreId};

#[derive(Debug, Default)]
pub struct Overview(pub(crate) Statuses);

/// A node that is a member of the store, is in a list, or has a file. Sizes are in bytes.
#[derive(Debug, Serialize)]
pub struct VoterInfo {
    pub node: NodeName,
    pub role: Role,
    /// The applied entries of the foremost voter that this one lacks.
    pub behind: Option<u64>,
    pub state_size: Option<u64>,
    pub log_size: Option<u64>,
    pub free_size: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Follower,
    Leader,
    /// It receives the state, and does not vote yet.
    Learner,
    /// It has a file, but the store does not use that.
    Outside,
    /// It cannot use its file.
    Failed,
    /// It reports no status.
    Missing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The store serves no operation.
    Outage,
    Voter,
    /// The voters differ from a list.
    List,
}

impl Overview {
    pub fn add(&mut self, node: NodeName, status: Result<Status, Absence>) {
        self.0.0.insert(node, status);
    }

    pub fn is_empty(&self) -> bool {
        self.0.0.is_empty()
    }

    /// Returns the nodes that a status names, and that were not asked yet.
    pub fn unasked(&self) -> BTreeSet<NodeName> {
        let listed = self.0.iter().flat_map(|(_, status)| status.report.list.iter().take(MAX_MEMBERS));
        let members = self.members().into_iter().flat_map(|(_, members)| members.nodes.values().take(MAX_MEMBERS));
        listed.chain(members).filter(|name| !self.0.0.contains_key(name)).cloned().collect()
    }

    fn store(&self) -> Option<StoreId> {
        self.0.adopted_store().or_else(|| self.0.iter().find_map(|(_, status)| status.report.content.store()))
    }

    fn members(&self) -> Option<(StoreId, &Members)> {
        let store = self.store()?;
        Some((store, &self.0.foremost(store)?.members))
    }

    /// Returns whether a quorum runs without the voters that are leaving.
    pub fn keeps_quorum(&self) -> bool {
        let Some((store, members)) = self.members() else { return false };
        members.has_quorum(|id| self.0.running(store, members, id).is_some_and(|voter| !voter.is_stopping))
    }

    pub fn has_quorum(&self) -> bool {
        self.0.adopted_store().is_some_and(|store| self.0.has_quorum(store))
    }

    /// Returns whether voters of two stores serve.
    pub fn has_rivals(&self) -> bool {
        let mut serving =
            self.0.iter().filter(|(_, status)| status.voter.as_ref().is_some_and(|voter| voter.is_adopted));
        serving.any(|(_, status)| status.report.content.store() != self.store())
    }

    pub fn voters(&self) -> Vec<VoterInfo> {
        self.0.0.keys().map(|node| self.voter(node)).collect()
    }

    pub(crate) fn voter(&self, node: &NodeName) -> VoterInfo {
        let voter = self.0.get(node).and_then(|status| status.voter.as_ref());
        let role = self.role(node);
        let lag = self.store().zip(voter).and_then(|(store, voter)| self.0.lag(store, voter));
        let sizes = voter.and_then(|voter| voter.sizes);
        VoterInfo {
            node: node.clone(),
            role,
            behind: lag.filter(|_| role != Role::Outside),
            state_size: sizes.map(|sizes| sizes.state),
            log_size: sizes.map(|sizes| sizes.log),
            free_size: voter.map(|voter| voter.space.0),
        }
    }

    fn role(&self, node: &NodeName) -> Role {
        let Some(status) = self.0.get(node) else { return Role::Missing };
        if status.failure.is_some() {
            return Role::Failed;
        }
        let Some((store, members)) = self.members() else { return Role::Outside };
        let id = status.report.content.id_in(store).filter(|id| members.nodes.contains_key(id));
        // A leader keeps its term when it loses its quorum.
        let leads = self.0.has_quorum(store) && self.0.leader(store).is_some_and(|leader| leader.node == *node);
        match id {
            None => Role::Outside,
            Some(id) if !members.is_voter(id) => Role::Learner,
            Some(_) if leads => Role::Leader,
            Some(_) => Role::Follower,
        }
    }

    /// Returns the faults that one status of each node shows. A voter that is only behind has none.
    pub fn faults(&self) -> Vec<(FaultKind, String)> {
        let Some(store) = self.0.adopted_store() else { return vec![(FaultKind::Outage, self.lack_of_store())] };
        let mut found = Vec::from_iter(faults::of_outage(store, &self.0).map(|text| (FaultKind::Outage, text)));
        found.extend(
            faults::of_members(store, &self.0, Expected::default()).into_iter().map(|text| (FaultKind::Voter, text)),
        );
        let mut lists = BTreeMap::<&List, Vec<&NodeName>>::new();
        for (node, status) in self.0.iter() {
            lists.entry(&status.report.list).or_default().push(node);
        }
        let Some((_, members)) = self.members() else { return found };
        for (list, nodes) in lists {
            let differences = faults::of_list(store, &joined(nodes), list, members, &self.0);
            found.extend(differences.into_iter().map(|text| (FaultKind::List, text)));
        }
        found
    }

    fn lack_of_store(&self) -> String {
        let cause = |node: &NodeName| match self.0.get(node) {
            None => absence(node, &self.0),
            Some(Status { failure: Some(error), .. }) => faults::of_failure(node.as_str(), error),
            Some(Status { voter: Some(voter), .. }) if voter.has_state() => format!("{node} is creating the store"),
            Some(_) => format!("{node} has no state"),
        };
        let headline = "no voter with the state responds".to_owned();
        Vec::from_iter([headline].into_iter().chain(self.0.0.keys().map(cause))).join("; ")
    }

    /// Returns the absent voters if the store would lack a quorum without this node. Returns `None` for the only voter.
    ///
    /// Another voter that is full or stalled counts as absent, because it accepts no new data.
    pub fn absent_beside(&self, node: &NodeName) -> Option<String> {
        let store = self.0.get(node)?.report.content.store()?;
        let VoterStatus { members, .. } = self.0.foremost(store)?;
        let running = |id| self.0.running(store, members, id);
        let stays = |id| running(id).is_some_and(|voter| !voter.is_stopping);
        let is_fit = |id| running(id).is_some_and(|voter| voter.is_fit);
        let is_needed = members.voting().any(|(id, name)| name == node && stays(id))
            && !members.has_quorum(|id| is_fit(id) && members.nodes.get(&id) != Some(node));
        let absent = members.voting().filter(|(id, name)| *name != node && !is_fit(*id)).map(|(_, name)| name);
        (is_needed && members.voter_names().len() > 1).then(|| joined(absent))
    }
}
