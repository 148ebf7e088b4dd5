//! The three rules that create a store, change its voters, and replace a disk. They have no I/O and no state.
//!
//! Any report may be outdated. That can delay a step, but never lose a write: a store serves only after it has adopted a
//! list, and each new voter must first catch up under the id of its present file.

use std::collections::{BTreeMap, BTreeSet};

use distribute::NodeName;

use super::format::{Members, StoreId, VoterId};
use crate::store::voters::status::{Content, List, Report};

/// The last report of each node that responds, including this one.
pub(super) type Reports = BTreeMap<NodeName, Report>;

/// The reason why a node without a store creates none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// This node has not joined its cluster, so it knows no handles yet.
    NotReady,
    /// This node is missing from its own list.
    Unlisted,
    /// A listed node has a store.
    Store(NodeName),
    /// A node uses a store.
    Handle(NodeName),
    NoReport(NodeName),
    OtherList(NodeName),
    /// This node and another one both have the file of a `SqliteStore`.
    SecondPlain(NodeName),
    /// All files are blank, and a node has called `open_existing`.
    MustExist(NodeName),
    /// Another node creates the store.
    Founder(NodeName),
}

/// The rule of creation. Succeeds if this node creates a store now, with itself as the only voter.
pub(super) fn check_creation(name: &NodeName, reports: &Reports, handle: Option<&NodeName>) -> Result<(), Obstacle> {
    let own = &reports[name];
    if !own.list.contains(name) {
        return Err(Obstacle::Unlisted);
    }
    let find = |holds: &dyn Fn(&NodeName, &Report) -> bool| {
        own.list.iter().find(|name| reports.get(name).is_some_and(|report| holds(name, report))).cloned()
    };
    if let Some(other) = find(&|_, report| report.content.store().is_some()) {
        return Err(Obstacle::Store(other));
    }
    if let Some(other) = handle {
        return Err(Obstacle::Handle(other.clone()));
    }
    if let Some(other) = own.list.iter().find(|name| !reports.contains_key(name)) {
        return Err(Obstacle::NoReport(other.clone()));
    }
    if let Some(other) = find(&|_, report| report.list != own.list) {
        return Err(Obstacle::OtherList(other));
    }
    let other_plain = find(&|other, report| other != name && report.content == Content::Plain);
    match (own.content, other_plain) {
        (Content::Plain, None) => return Ok(()),
        (Content::Plain, Some(other)) => return Err(Obstacle::SecondPlain(other)),
        (_, Some(other)) => return Err(Obstacle::Founder(other)),
        (_, None) => {}
    }
    if let Some(other) = find(&|_, report| !report.may_create) {
        return Err(Obstacle::MustExist(other));
    }
    match own.list.first() {
        Some(lowest) if lowest != name => Err(Obstacle::Founder(lowest.clone())),
        _ => Ok(()),
    }
}

/// The next entry of a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Members(Members),
    Adopt,
}

/// The knowledge of a leader whose newest members are committed.
pub(super) struct Leadership<'a> {
    pub(super) store: StoreId,
    pub(super) members: &'a Members,
    pub(super) is_adopted: bool,
    /// The list of the leader.
    pub(super) list: &'a List,
    pub(super) reports: &'a Reports,
    /// The members that respond, and have the recent entries. The leader is one of them.
    pub(super) caught_up: &'a BTreeSet<VoterId>,
}

/// A set of voters, with one id for each name.
type Voters = BTreeMap<NodeName, VoterId>;

impl Leadership<'_> {
    /// The rules of change and of replacement.
    pub(super) fn next_step(&self) -> Option<Step> {
        let Members { voters, nodes } = self.members;
        if let [_, new] = &voters[..] {
            return Some(Step::Members(self.finished(new)));
        }
        let present: Voters = self.members.voting().map(|(id, name)| (name.clone(), id)).collect();
        let is_agreed = self.runs_with_list(present.keys()) && self.runs_with_list(self.list.iter());
        let with_learners = self.with_learners(&present, is_agreed);
        if with_learners != *nodes {
            return Some(Step::Members(Members { voters: voters.clone(), nodes: with_learners }));
        }
        // A listed node keeps its present id until its new file has caught up.
        let choose = |name: &NodeName| {
            let id = self.ready_learner(name).or_else(|| present.get(name).copied())?;
            Some((name.clone(), id))
        };
        let listed: Option<Voters> = self.list.iter().map(choose).collect();
        let replaced: Voters = present.keys().filter_map(choose).collect();
        let mut candidates = listed.filter(|_| is_agreed).into_iter().chain([replaced]);
        let wanted = candidates.find(|voters| self.has_working_majority(voters));
        if let Some(wanted) = wanted.filter(|wanted| *wanted != present) {
            let voters = vec![present.into_values().collect(), wanted.into_values().collect()];
            return Some(Step::Members(Members { voters, nodes: with_learners }));
        }
        (!self.is_adopted && is_agreed && present.keys().eq(self.list)).then_some(Step::Adopt)
    }

    /// Each later entry needs a majority of the new voters, even one that would undo the change.
    fn has_working_majority(&self, voters: &Voters) -> bool {
        let works = |(name, id): &(&NodeName, &VoterId)| {
            let content = self.reports.get(name).map(|report| report.content);
            self.caught_up.contains(id) && content == Some(Content::Joined(**id, self.store))
        };
        2 * voters.iter().filter(works).count() > voters.len()
    }

    /// Returns the members after a change, which a former leader may have begun.
    fn finished(&self, new: &BTreeSet<VoterId>) -> Members {
        let mut nodes = self.members.nodes.clone();
        nodes.retain(|id, _| new.contains(id) || !self.members.is_voter(*id));
        Members { voters: vec![new.clone()], nodes }
    }

    /// Returns whether a majority of these nodes has the list of the leader.
    fn runs_with_list<'a>(&self, names: impl ExactSizeIterator<Item = &'a NodeName>) -> bool {
        let len = names.len();
        let agreeing = names.filter(|name| self.reports.get(name).is_some_and(|report| report.list == *self.list));
        2 * agreeing.count() > len
    }

    /// Returns the voters, and a learner for each file that should become a voter.
    fn with_learners(&self, present: &Voters, is_agreed: bool) -> BTreeMap<VoterId, NodeName> {
        let mut nodes = self.members.nodes.clone();
        // A learner without a report stays, so that a late response does not end the transfer of its snapshot.
        nodes.retain(|id, name| {
            let is_wanted = present.contains_key(name) || self.list.contains(name);
            let is_replaced = self.reports.get(name).is_some_and(|it| it.content.id_in(self.store) != Some(*id));
            self.members.is_voter(*id) || is_wanted && !is_replaced
        });
        for (name, report) in self.reports {
            let is_wanted = present.contains_key(name) || is_agreed && self.list.contains(name);
            if is_wanted && let Some(id) = report.content.id_in(self.store) {
                nodes.entry(id).or_insert_with(|| name.clone());
            }
        }
        nodes
    }

    fn ready_learner(&self, name: &NodeName) -> Option<VoterId> {
        let mut learners = self.members.nodes.iter().filter(|(id, _)| !self.members.is_voter(**id));
        learners.find(|(id, node)| *node == name && self.caught_up.contains(id)).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests;
