//! Faults of the replicated store. The tool asks the voters itself, because their health has a fault only if it lasts.

use std::collections::BTreeSet;

use distribute::NodeName;
use distribute_entities::__private::FaultKind;

use super::finding::Finding;
use super::finding::Severity::{Problem, Warning};
use crate::cluster::Cluster;
use crate::output::Failure;
use crate::store::{is_used, survey};

pub(super) const ADVICE: &str = "The guide's chapter on the replicated store has the steps for each task.";

const SUBJECT: &str = "store";

/// Replaces the findings with which the members report the same faults.
pub(super) async fn add(findings: &mut BTreeSet<Finding>, cluster: &Cluster, members: Vec<NodeName>) {
    let faults = match faults(cluster, members).await {
        Ok(faults) => faults,
        Err(Failure::Failed(_, reason)) => {
            let advice = "Let the tool connect to a member that responds, and that has the version of the tool.";
            findings.insert(Finding::new(Warning, "store-unchecked", SUBJECT, reason, advice));
            return;
        }
        Err(Failure::Output(_) | Failure::Reported) => unreachable!("a survey prints nothing"),
    };
    for (kind, text) in faults {
        let cause = match kind {
            FaultKind::Outage => "store-outage",
            FaultKind::Voter => "store-voter",
            FaultKind::List => "store-list",
        };
        findings.retain(|known| !known.text.ends_with(&text));
        findings.insert(Finding::new(Problem, cause, SUBJECT, text, ADVICE));
    }
}

async fn faults(cluster: &Cluster, members: Vec<NodeName>) -> Result<Vec<(FaultKind, String)>, Failure> {
    let overview = survey(cluster, members).await?;
    let has_store = !overview.is_empty() || is_used(cluster).await?;
    Ok(if has_store { overview.faults() } else { Vec::new() })
}
