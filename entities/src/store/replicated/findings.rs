//! The texts for the health and for errors. Each names a cause and its remedy.

use std::collections::BTreeSet;

use distribute::NodeName;
use distribute::error::CallError;

use super::disk::STALL_TIME;
use super::format::{Members, Position, StoreId, VoterId};
use super::protocol::{Leader, VoterStatus};
use super::rules::{List, Obstacle};
use super::space::MIN_FREE_SIZE;
use super::survey::Statuses;
use crate::error::{StoreError, explain};
use crate::store::sqlite::room::Purpose;

pub(super) const SUBJECT: &str = "the replicated store";

pub(super) const UNLISTED_VOTER: &str = "this node is a voter, but has no file and is not in its own list; correct the list, or deploy it to the other voters";

const RECOVERY: &str = "only if the files of most voters are lost for good, restore a backup";

/// The progress of a store at some time. A voter that still lacks it is behind.
#[derive(Clone, Copy)]
pub(super) struct Expected {
    /// The newest entry that any voter has applied.
    pub(super) applied: Option<Position>,
    /// The last entry of the leader. No voter applies it while the paths to all followers are slow.
    pub(super) appended: Option<u64>,
}

impl Expected {
    fn is_met_by(self, voter: &VoterStatus) -> bool {
        voter.applied >= self.applied && voter.appended.is_none_or(|last| Some(last) >= self.appended)
    }
}

pub(super) fn of_creation(obstacle: &Obstacle, statuses: &Statuses) -> String {
    match obstacle {
        Obstacle::NotReady => "this node has not joined a cluster; check its seeds".to_owned(),
        Obstacle::Unlisted => "this node has a blank file, but is not in its list; delete the file".to_owned(),
        Obstacle::Store(other) => {
            let store = statuses.get(other).and_then(|status| status.report.content.store());
            let outage = store.and_then(|store| of_quorum(store, &statuses.foremost(store)?.members, statuses));
            let cause = outage.unwrap_or_else(|| "a new voter needs its list on the present voters too".to_owned());
            format!("the file of this node is blank, and the store of {other} has not added it yet: {cause}")
        }
        Obstacle::Handle(other) => format!(
            "no listed node that responds has a store, but {other} uses one; start its voters, and give them this list; \
             {RECOVERY}"
        ),
        Obstacle::NoReport(other) => format!("a new store needs all listed nodes, but {}", absence(other, statuses)),
        Obstacle::OtherList(other) => format!("{other} has another list; start all nodes with the same one"),
        Obstacle::SecondPlain(other) => {
            format!("this node and {other} both have the file of a `SqliteStore`; remove one of the files")
        }
        Obstacle::MustExist(other) => format!(
            "all files are blank, and {other} has called `open_existing`; mount the volumes or restore a backup, or \
             call `open` for the first start"
        ),
        Obstacle::Founder(other) => format!("{other} creates the store; see its health"),
    }
}

pub(super) fn of_failure(voter: &str, error: &StoreError) -> String {
    let remedy = match error {
        StoreError::Full(_) => "free space on its disk",
        StoreError::InvalidContent(_) | StoreError::InvalidLocation(_) => {
            "if the other voters work, stop it, delete its files, and start it again"
        }
        _ => "it tries again",
    };
    format!("{voter} cannot use its file: {error}; {remedy}")
}

/// Returns the faults of the members of a store.
pub(super) fn of_members(store: StoreId, statuses: &Statuses, expected: Expected) -> Vec<String> {
    let Some(foremost) = statuses.foremost(store).filter(|voter| voter.applied.is_some()) else {
        return vec![format!("no voter with the state responds; start the voters; {RECOVERY}")];
    };
    let members = &foremost.members;
    let mut findings = Vec::from_iter(of_quorum(store, members, statuses));
    findings.extend(members.nodes.iter().filter_map(|(id, name)| of_member(store, *id, name, statuses, expected)));
    findings
}

/// Returns the reasons why the voters of a store differ from the list of this node.
pub(super) fn of_list(store: StoreId, list: &List, statuses: &Statuses) -> Vec<String> {
    let Some(foremost) = statuses.foremost(store) else { return Vec::new() };
    let voters = foremost.members.voter_names();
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
        format!("the voters are {}, but the list of this node is {}; {remedy}", joined(&voters), joined(list));
    let candidates = list.difference(&voters).filter_map(|name| of_candidate(store, name, statuses));
    [difference].into_iter().chain(candidates).collect()
}

pub(super) fn of_rivals(names: &[NodeName]) -> Option<String> {
    let remedy = "find out which store is right, delete the files of the other, and deploy one list to all nodes";
    (!names.is_empty()).then(|| format!("this cluster has a second store, on {}; {remedy}", joined(names)))
}

/// Returns the reason why a handle reaches no quorum.
pub(super) fn of_handle(store: Option<StoreId>, list: &List, statuses: &Statuses) -> Option<String> {
    if let Some(store) = store
        && let Some(foremost) = statuses.foremost(store)
    {
        return of_quorum(store, &foremost.members, statuses);
    }
    let cause = |name: &NodeName| match statuses.get(name).map(|status| (status.report.content.store(), status)) {
        None => absence(name, statuses),
        Some((None, _)) => format!("{name} has no store yet"),
        Some((other, _)) if store.is_some() && other != store => {
            format!("{name} has another store than this handle has used, so restart this process")
        }
        Some((_, status)) => match &status.failure {
            Some(error) => of_failure(name.as_str(), error),
            None => format!("the store of {name} does not serve yet"),
        },
    };
    Some(list.iter().map(cause).collect::<Vec<_>>().join("; "))
}

pub(super) fn is_running(store: StoreId, id: VoterId, name: &NodeName, statuses: &Statuses) -> bool {
    statuses.get(name).is_some_and(|status| status.report.content.id_in(store) == Some(id) && status.voter.is_some())
}

fn of_quorum(store: StoreId, members: &Members, statuses: &Statuses) -> Option<String> {
    let missing = |id| members.nodes.get(&id).filter(|name| !is_running(store, id, name, statuses));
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
        return Some(format!("a voter is missing, because {}", absence(name, statuses)));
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
        Some(voter) if !voter.space.allows(Purpose::Addition) => {
            Some(format!("{name} is full; a voter needs {} MiB of free space on its disk", MIN_FREE_SIZE >> 20))
        }
        Some(voter) if voter.is_stalled => Some(format!("the disk of {name} is stalled or installs a snapshot")),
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
        None => Some(absence(name, statuses)),
        Some(status) if status.report.content.id_in(store).is_none() => {
            Some(format!("{name} has the file of another store; find out which store is right, and delete the other"))
        }
        Some(_) => None,
    }
}

fn absence(name: &NodeName, statuses: &Statuses) -> String {
    match statuses.0.get(name) {
        Some(Err(CallError::NoSuchMethod(_))) => {
            format!("{name} still verifies its file, or has not opened the store with its own name in the list")
        }
        Some(Err(error)) => format!("{name} does not respond ({}); start it, or correct the list", explain(error)),
        _ => format!("{name} has not responded yet"),
    }
}

/// Sorts the names, because the members of a store are in the order of their random ids.
pub(super) fn joined<'a>(names: impl IntoIterator<Item = &'a NodeName>) -> String {
    let sorted: BTreeSet<_> = names.into_iter().collect();
    sorted.into_iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}
