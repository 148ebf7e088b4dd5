//! The texts for the health and for errors that only a node can have. `voters::faults` has those that the tool shares.

use distribute::NodeName;

use super::format::StoreId;
use super::rules::Obstacle;
use crate::store::voters::faults::{RECOVERY, absence, joined, of_failure, of_listed, of_outage};
use crate::store::voters::status::List;
use crate::store::voters::statuses::Statuses;

pub(super) const SUBJECT: &str = "the replicated store";

pub(super) const UNLISTED_VOTER: &str = "this node is a voter, but has no file and is not in its own list; correct the list, or deploy it to the other voters";

pub(super) fn of_creation(obstacle: &Obstacle, statuses: &Statuses) -> String {
    match obstacle {
        Obstacle::NotReady => "this node has not joined a cluster; check its seeds".to_owned(),
        Obstacle::Unlisted => "this node has a blank file, but is not in its list; delete the file".to_owned(),
        Obstacle::Store(other) => {
            let store = statuses.get(other).and_then(|status| status.report.content.store());
            let outage = store.and_then(|store| of_outage(store, statuses));
            let cause = outage.unwrap_or_else(|| "a new voter needs its list on the present voters too".to_owned());
            format!("the file of this node is blank, and the store of {other} has not added it yet: {cause}")
        }
        Obstacle::Handle(other) => format!(
            "no listed node that responds has a store, but {other} uses one; start its voters, and give them this list; \
             {RECOVERY}"
        ),
        Obstacle::NoReport(other) => format!("a new store needs all listed nodes, but {}", of_listed(other, statuses)),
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

pub(super) fn of_rivals(names: &[NodeName]) -> Option<String> {
    let remedy = "find out which store is right, delete the files of the other, and deploy one list to all nodes";
    (!names.is_empty()).then(|| format!("this cluster has a second store, on {}; {remedy}", joined(names)))
}

/// Returns the reason why a handle reaches no quorum.
pub(super) fn of_handle(store: Option<StoreId>, list: &List, statuses: &Statuses) -> Option<String> {
    if let Some(store) = store
        && statuses.foremost(store).is_some()
    {
        return of_outage(store, statuses);
    }
    let cause = |name: &NodeName| match statuses.get(name).map(|status| (status.report.content.store(), status)) {
        None => absence(name, statuses),
        Some((None, _)) => format!("{name} has no store yet"),
        Some((other, _)) if store.is_some() && other != store => {
            format!("{name} has another store than this handle has used, so restart this process")
        }
        Some((_, status)) => match &status.failure {
            Some(error) => of_failure(name.as_str(), error),
            None if status.voter.as_ref().is_some_and(|voter| voter.applied.is_none()) => {
                format!("{name} has not received the state")
            }
            None => format!("the store of {name} does not serve yet"),
        },
    };
    let mut causes: Vec<_> = list.iter().map(cause).collect();
    match store {
        Some(_) => causes.push(RECOVERY.to_owned()),
        None if statuses.iter().next().is_none() => causes.push("if the voters run, correct the list".to_owned()),
        None => {}
    }
    Some(causes.join("; "))
}
