//! Faults of gates, and the checks that a guest cannot make.

use std::time::{Duration, SystemTime};

use distribute::NodeName;
use distribute::guest::GateStats;
use distribute::inspect::InspectionClient;

use super::finding::Finding;
use super::finding::Severity::{Note, Problem, Warning};
use crate::cluster::{Cluster, each};
use crate::guests::expiry;

const SOON: Duration = Duration::from_secs(3 * 24 * 3600);

pub(super) fn omitted() -> impl Iterator<Item = Finding> {
    let checks = [
        ("ports", "whether each member accepts connections from this host"),
        ("outsiders", "why the members reject other nodes, and whether former members still run"),
    ];
    let advice = "A guest reaches only its gate. Run `doctor` with the credentials of the cluster for these checks.";
    checks.into_iter().map(move |(subject, text)| Finding::new(Note, "not-checked", subject, text, advice))
}

pub(super) async fn findings(cluster: &Cluster, members: &[&NodeName]) -> Vec<Finding> {
    let ask = async |member: &NodeName| cluster.ask(member, InspectionClient::GATES, ()).await.unwrap_or_default();
    let gates: Vec<_> =
        each(members.iter().copied().cloned(), ask).await.into_iter().flat_map(|(_, gates)| gates).collect();
    let mut findings: Vec<_> = gates.iter().flat_map(of_gate).collect();
    let lists: Vec<_> = gates.iter().filter_map(|gate| Some((&gate.name, gate.revocations.as_ref()?))).collect();
    if lists.iter().any(|(_, digest)| *digest != lists[0].1) {
        let advice = "A revoked guest can use a gate with an older list. The last line of a file has its digest.";
        for (gate, digest) in lists {
            findings.push(Finding::new(Problem, "revocations-differ", gate, format!("its list is {digest}"), advice));
        }
    }
    findings
}

fn of_gate(gate: &GateStats) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(error) = &gate.revocations_error {
        let advice = "Restore the file from another gate, or check the code that calls `Gate::set_revocations`.";
        findings.push(Finding::new(Problem, "revocations-unavailable", &gate.name, error, advice));
    }
    if gate.earliest_expiry.is_some_and(|at| at < SystemTime::now() + SOON) {
        let text = format!("a credential expires at {}", expiry(gate.earliest_expiry));
        let advice = "`distribute guests` lists each expiry. An expired guest cannot connect for its renewal.";
        findings.push(Finding::new(Warning, "guest-expires", &gate.name, text, advice));
    }
    if let Some(last) = &gate.last_refusal {
        let counts: Vec<_> = gate.refusals.iter().map(|(cause, count)| format!("{cause} {count}")).collect();
        findings.push(Finding::new(
            Note,
            "guests-refused",
            &gate.name,
            format!("{}; the last was {last}", counts.join(", ")),
            "",
        ));
    }
    findings
}
