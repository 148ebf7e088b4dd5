//! The issues that members report in their health.

use std::collections::{BTreeMap, BTreeSet};

use distribute::NodeName;
use distribute::inspect::{IssueKind, NodeInfo};

use super::finding::Finding;
use super::finding::Severity::{Problem, Warning};
use super::{paths, store};
use crate::output::some_of;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Issue<'a> {
    text: &'a str,
    kind: IssueKind,
    peers: Vec<&'a str>,
    error: Option<&'a str>,
}

impl<'a> Issue<'a> {
    fn all_of(node: &'a NodeInfo) -> Vec<Self> {
        let issues = node.issues.iter().enumerate().map(|(at, text)| match node.issue_details.get(at) {
            Some(details) => Self {
                text,
                kind: details.kind,
                peers: details.peers.iter().map(NodeName::as_str).collect(),
                error: details.error.as_deref(),
            },
            None => Self { text, kind: IssueKind::Other, peers: Vec::new(), error: None },
        });
        issues.collect()
    }
}

/// Adds the issues of these nodes, unless other findings cover them. The absence of the `excused` members is no issue.
pub(super) fn add<'a>(
    findings: &mut BTreeSet<Finding>,
    nodes: impl IntoIterator<Item = &'a NodeInfo>,
    excused: &[&str],
) {
    let mut reporters: BTreeMap<&str, (Issue<'_>, Vec<&str>)> = BTreeMap::new();
    for node in nodes {
        for issue in Issue::all_of(node) {
            let (_, members) = reporters.entry(issue.text).or_insert((issue, Vec::new()));
            members.push(node.id.name().as_str());
        }
    }
    for (issue, members) in reporters.into_values() {
        add_issue(findings, &issue, &members, excused);
    }
}

fn add_issue(findings: &mut BTreeSet<Finding>, issue: &Issue<'_>, members: &[&str], excused: &[&str]) {
    let subject = some_of(members);
    let finding = match issue.kind {
        IssueKind::Suspected | IssueKind::Died if issue.peers.iter().all(|peer| excused.contains(peer)) => return,
        IssueKind::Relayed | IssueKind::NoPath if add_to_pairs(findings, issue, members) => return,
        IssueKind::CannotSend => paths::cannot_send(subject, &issue.text.replacen("this host", "its host", 1)),
        IssueKind::WrongSource => paths::wrong_source(subject, issue.text),
        IssueKind::Outage => Finding::new(Problem, "store-outage", subject, issue.text, store::ADVICE),
        IssueKind::TypeRejected => {
            let advice = "Two builds disagree about this type. Correct the edit or roll it back: see \"Changing a type\" in the guide.";
            Finding::new(Problem, "type-rejected", subject, issue.text, advice)
        }
        IssueKind::TypeOutdated => {
            let advice =
                "This is normal during an update. If it persists afterwards, see \"Changing a type\" in the guide.";
            Finding::new(Warning, "type-outdated", subject, issue.text, advice)
        }
        _ => {
            let advice = "The documentation of `membership::HealthIssue` explains the causes.";
            Finding::new(Warning, "reported", subject, issue.text, advice)
        }
    };
    findings.insert(finding);
}

/// Adds the error of a failed path to the findings of its pairs. Returns false unless each member has such a finding.
fn add_to_pairs(findings: &mut BTreeSet<Finding>, issue: &Issue<'_>, members: &[&str]) -> bool {
    let (&[peer], Some(error)) = (&issue.peers[..], issue.error) else { return false };
    let pair_of = |member| {
        let subject = format!("{member} -> {peer}");
        findings.iter().find(|finding| finding.cause == "unreachable-pair" && finding.subject == subject).cloned()
    };
    let Some(pairs) = members.iter().map(pair_of).collect::<Option<Vec<_>>>() else { return false };
    for pair in pairs {
        findings.remove(&pair);
        findings.insert(Finding { text: format!("{} ({error})", pair.text), ..pair });
    }
    true
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, issue: &str, details: Value) -> NodeInfo {
        let info = json!({
            "id": { "name": format!("{name}@h:1"), "generation": 1 },
            "cluster": "default",
            "version": "",
            "time": SystemTime::UNIX_EPOCH,
            "uptime": Duration::ZERO,
            "ready": true,
            "issues": [issue],
            "issue_details": [details],
            "limits": [],
        });
        serde_json::from_value(info).unwrap()
    }

    fn summary(findings: &BTreeSet<Finding>) -> Vec<String> {
        let mut lines: Vec<_> = findings.iter().map(|it| format!("{} {}: {}", it.cause, it.subject, it.text)).collect();
        lines.sort();
        lines
    }

    #[test]
    fn failed_path_is_reported_only_if_no_finding_names_its_pair() {
        let pair = |subject| Finding::new(Problem, "unreachable-pair", subject, "ping failed", "");
        let mut findings = BTreeSet::from([pair("a@h:1 -> c@h:1"), pair("b@h:1 -> c@h:1")]);
        let details = json!({ "kind": "NoPath", "peers": ["c@h:1"], "error": "timeout" });
        let nodes = [
            node("a", "any text", details.clone()),
            node("b", "a third text", json!({ "kind": "Relayed", "peers": ["c@h:1"], "error": "refused" })),
            node("d", "another text", details),
        ];
        add(&mut findings, &nodes, &[]);
        assert_eq!(
            summary(&findings),
            [
                "reported d@h:1: another text",
                "unreachable-pair a@h:1 -> c@h:1: ping failed (timeout)",
                "unreachable-pair b@h:1 -> c@h:1: ping failed (refused)",
            ]
        );
    }

    #[test]
    fn issue_without_details_is_reported() {
        let mut node = node("a", "first", json!({ "kind": "Other", "peers": [], "error": null }));
        node.issues.push("second".to_owned());
        let mut findings = BTreeSet::new();
        add(&mut findings, &[node], &[]);
        assert_eq!(summary(&findings), ["reported a@h:1: first", "reported a@h:1: second"]);
    }

    #[test]
    fn only_an_outage_is_a_problem() {
        let severity = |kind| {
            let mut findings = BTreeSet::new();
            add(&mut findings, &[node("a", "text", json!({ "kind": kind, "peers": [], "error": null }))], &[]);
            findings.pop_first().unwrap().severity
        };
        assert_eq!(["Outage", "Other"].map(severity), [Problem, Warning]);
    }

    #[test]
    fn absence_of_excused_members_is_not_reported() {
        let nodes = [
            node("a", "any text", json!({ "kind": "Died", "peers": ["x@h:1"], "error": null })),
            node("b", "suspected members: x@h:1", json!({ "kind": "Suspected", "peers": ["x@h:1"], "error": null })),
            node(
                "c",
                "suspected members: x@h:1, y@h:1",
                json!({ "kind": "Suspected", "peers": ["x@h:1", "y@h:1"], "error": null }),
            ),
            node("d", "a new issue", json!({ "kind": "Later", "peers": ["x@h:1"], "error": null })),
        ];
        let mut findings = BTreeSet::new();
        add(&mut findings, &nodes, &["x@h:1"]);
        assert_eq!(
            summary(&findings),
            ["reported c@h:1: suspected members: x@h:1, y@h:1", "reported d@h:1: a new issue"]
        );
    }
}
