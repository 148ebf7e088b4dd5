//! Export of a voter's status to the `metrics` facade.

use distribute::__companion::{Labels, Unit, describe_gauge};
use distribute::NodeName;

use crate::store::voters::overview::{Overview, Role};
use crate::store::voters::statuses::Statuses;

/// Publishes the row that `distribute store status` has for this node.
pub(super) fn record(node: &NodeName, statuses: Statuses) {
    let own = Overview(statuses).voter(node);
    let votes = matches!(own.role, Role::Leader | Role::Follower);
    let gauges = [
        ("voter", Unit::Count, "1 if the node votes", u64::from(votes)),
        ("leader", Unit::Count, "1 if the node leads a quorum", u64::from(own.role == Role::Leader)),
        ("behind_entries", Unit::Count, "Applied entries that the voter lacks", own.behind.unwrap_or(0)),
        ("state_bytes", Unit::Bytes, "Size of the state in the voter's file", own.state_size.unwrap_or(0)),
        ("log_bytes", Unit::Bytes, "Size of the log in the voter's file", own.log_size.unwrap_or(0)),
        ("free_bytes", Unit::Bytes, "Space into which the voter's file can grow", own.free_size.unwrap_or(0)),
    ];
    let labels = Labels::of_node(module_path!(), node.as_str());
    for (name, unit, help, value) in gauges {
        let name = format!("distribute_store_{name}");
        describe_gauge(&name, unit, help);
        labels.set_gauge(&name, value as f64);
    }
}
