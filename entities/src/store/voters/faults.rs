//! The faults of the voters, for the health, for errors and for the tool. Each text names a cause and its remedy.

use std::collections::BTreeSet;

use distribute::NodeName;

use super::status::{Leader, List, MIN_FREE_SIZE, STALL_TIME, VoterStatus};
use super::statuses::{Absence, Statuses};
use super::stored::{Members, Position, StoreId, VoterId};
use crate::error::StoreError;

pub(crate) const RECOVERY: &str = "only if the files of most voters are lost for good, restore a backup";

/// The progress of a store at some time. A voter that still lacks it is behind.
#[derive(Clone, Copy, Default)]
pub(crate) struct Expected {
    /// The newest entry that any voter has applied.
    pub(crate) applied: Option<Position>,
    /// The last entry of the leader. No voter applies it while the paths to all followers are slow.
    pub(crate) appended: Option<u64>,
}

impl Expected {
    fn is_met_by(self, voter: &VoterStatus) -> bool {
        voter.applied >= self.applied && voter.appended.is_none_or(|last| Some(last) >= self.appended)
    }
}

pub(crate) fn of_failure(voter: &str, error: &StoreError) -> String {
    let remedy = match error {
        StoreError::Full(_) => "free space on its disk",
        StoreError::InvalidContent(_) | StoreError::InvalidLocation(_) => {
            "if the other voters work, stop it, delete its files, and start it again"
        }
        _ => "it tries again",
    };
    format!("{voter} cannot use its file: {error}; {remedy}")
}

/// Returns the reason why a store cannot serve.
pub(crate) fn of_outage(store: StoreId, statuses: &Statuses) -> Option<String> {
    match statuses.foremost(store) {
        Some(foremost) => of_quorum(store, &foremost.members, statuses),
        None => Some(format!("no voter with the state responds; start the voters with their files; {RECOVERY}")),
    }
}

/// Returns the faults of the members of a store.
pub(crate) fn of_members(store: StoreId, statuses: &Statuses, expected: Expected) -> Vec<String> {
    let Some(VoterStatus { members, .. }) = statuses.foremost(store) else { return Vec::new() };
    let faults: Vec<_> =
        members.nodes.iter().filter_map(|(id, name)| of_member(store, *id, name, statuses, expected)).collect();
    // A voter that lacks the last step of a change still needs the former voters for its quorum.
    let is_current =
        |(id, _)| statuses.running(store, members, id).is_some_and(|it| it.members.voters == members.voters);
    let is_settled = members.voters.len() == 1 && members.voting().all(is_current);
    if faults.is_empty() && !is_settled {
        return vec!["the voters are changing; stop none of them until that has ended".to_owned()];
    }
    faults
}

/// Returns the reasons why the voters of a store differ from the list of a node.
pub(crate) fn of_list(store: StoreId, node: &str, list: &List, members: &Members, statuses: &Statuses) -> Vec<String> {
    let voters = members.voter_names();
    if voters == *list {
        return Vec::new();
    }
    let has_other_list = |name: &&NodeName| statuses.get(name).is_some_and(|status| status.report.list != *list);
    let others = joined(voters.union(list).filter(has_other_list));
    let remedy = match others.is_empty() {
        true => "the change ends when all have this list, and the added nodes have caught up".to_owned(),
        false => format!("deploy one list to all nodes, because that of {others} differs"),
    };
    let difference =
        format!("the voters are {}, but the list of {node} is {}; {remedy}", joined(&voters), joined(list));
    let candidates = list.difference(&voters).filter_map(|name| of_candidate(store, name, statuses));
    [difference].into_iter().chain(candidates).collect()
}

fn of_quorum(store: StoreId, members: &Members, statuses: &Statuses) -> Option<String> {
    let missing = |id| members.nodes.get(&id).filter(|_| statuses.running(store, members, id).is_none());
    let status_of = |id| statuses.get(members.nodes.get(&id)?)?.voter.as_ref();
    if members.has_quorum(|id| missing(id).is_none()) {
        let is_stalled = |id| status_of(id).is_some_and(|voter| voter.is_stalled);
        if !members.has_quorum(|id| missing(id).is_none() && !is_stalled(id)) {
            let names = joined(members.voting().filter(|(id, _)| is_stalled(*id)).map(|(_, name)| name));
            return Some(format!("there is no quorum while the disks of {names} are stalled; check these disks"));
        }
        if let Some(Leader { node, .. }) = statuses.leader(store) {
            return statuses
                .get(node)
                .is_none()
                .then(|| format!("the leader is missing, because {}", absence(node, statuses)));
        }
        let is_slow = |id| status_of(id).is_some_and(|voter| voter.sync_time > STALL_TIME);
        let slow = joined(members.voting().filter(|(id, _)| is_slow(*id)).map(|(_, name)| name));
        return Some(match slow.is_empty() {
            true => "the voters have no leader; check the network between them".to_owned(),
            false => format!(
                "the voters have no leader, because a sync takes over {STALL_TIME:?} on {slow}; use faster disks"
            ),
        });
    }
    let names = joined(members.voting().filter_map(|(id, _)| missing(id)));
    Some(format!("there is no quorum without {names}; start them with their files; {RECOVERY}"))
}

fn of_member(store: StoreId, id: VoterId, name: &NodeName, statuses: &Statuses, expected: Expected) -> Option<String> {
    let Some(status) = statuses.get(name) else {
        return Some(format!(
            "a voter is missing, because {}; keep the others running until it is back",
            absence(name, statuses)
        ));
    };
    if let Some(error) = &status.failure {
        return Some(of_failure(name.as_str(), error));
    }
    if status.report.content.id_in(store) != Some(id) {
        let replacement = || format!("{name} has lost its file; it votes again when a quorum has filled its new one");
        return Some(of_candidate(store, name, statuses).unwrap_or_else(replacement));
    }
    if statuses.voters(store).any(|voter| voter.reverted.contains(&id)) {
        return Some(format!(
            "{name} has returned with an older file, such as from a disk image, so confirmed writes may be lost; first \
             back up each voter, because one that stays behind may have their only copy; then stop {name}, delete its files, \
             and start it again"
        ));
    }
    match &status.voter {
        Some(voter) if voter.space.is_full() => {
            Some(format!("{name} is full; a voter needs {} MiB of free space on its disk", MIN_FREE_SIZE >> 20))
        }
        Some(voter) if voter.is_stalled => Some(format!("the disk of {name} is stalled or installs a snapshot")),
        Some(voter) if voter.is_stopping => {
            Some(format!("{name} is drained or stops; keep the others running until it is back"))
        }
        Some(voter) if expected.is_met_by(voter) => None,
        _ => Some(match statuses.of_leader(store).and_then(|leader| leader.snapshot_failure.as_ref()) {
            Some((recipient, cause)) if *recipient == id => {
                format!("{name} is behind, because the leader cannot send it a snapshot: {cause}")
            }
            _ => format!("{name} is behind; if that lasts, check its disk and its path to the leader"),
        }),
    }
}

/// Returns the reason why the file of a node cannot become a voter.
fn of_candidate(store: StoreId, name: &NodeName, statuses: &Statuses) -> Option<String> {
    match statuses.get(name) {
        None => Some(of_listed(name, statuses)),
        Some(status) if status.report.content.id_in(store).is_none() => {
            Some(format!("{name} has the file of another store; find out which store is right, and delete the other"))
        }
        Some(_) => None,
    }
}

/// Describes a listed node without a status that has never been a voter, so its name may be mistyped.
pub(crate) fn of_listed(name: &NodeName, statuses: &Statuses) -> String {
    format!("{}; start it, or correct the list", absence(name, statuses))
}

pub(crate) fn absence(name: &NodeName, statuses: &Statuses) -> String {
    match statuses.0.get(name) {
        Some(Err(Absence::NoFile)) => {
            format!("{name} still verifies its file, or has not opened the store with its own name in the list")
        }
        Some(Err(Absence::NoResponse(error))) => format!("{name} does not respond ({error})"),
        _ => format!("{name} has not responded yet"),
    }
}

/// Sorts the names, because the members of a store are in the order of their random ids.
pub(crate) fn joined<'a>(names: impl IntoIterator<Item = &'a NodeName>) -> String {
    let sorted: BTreeSet<_> = names.into_iter().collect();
    sorted.into_iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}
