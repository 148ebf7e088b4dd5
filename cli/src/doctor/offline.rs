//! Outbound-only members that do not respond, such as sleeping laptops. They are no fault of the cluster.

use std::collections::BTreeSet;

use distribute::NodeName;
use distribute::membership::Member;

use super::finding::Finding;
use super::finding::Severity::Note;

/// Beginnings of the issues that list unresponsive members.
const ISSUES: [&str; 2] = ["suspected members: ", "members declared dead within the last minute: "];

/// Replaces the findings about the absence of such members by one note for each.
pub(super) fn excuse(findings: &mut BTreeSet<Finding>, members: &[Member], reachable: &[NodeName]) {
    let outbound_only = members.iter().filter(|member| member.outbound_only).map(|member| member.id.name());
    let offline: Vec<_> = outbound_only.filter(|name| !reachable.contains(name)).map(NodeName::as_str).collect();
    findings.retain(|finding| match finding.cause {
        "no-response" | "suspected" => !offline.contains(&finding.subject.as_str()),
        "reported" => {
            let listed = ISSUES.iter().find_map(|issue| finding.text.strip_prefix(issue));
            !listed.is_some_and(|names| names.split(", ").all(|name| offline.contains(&name)))
        }
        _ => true,
    });
    let text =
        "it is outbound-only and does not respond: its host sleeps or has no network, or its process has stopped";
    let advice = "It returns by itself when it runs and has a network. `distribute force-leave` removes a dead member.";
    findings.extend(offline.iter().map(|name| Finding::new(Note, "offline", name, text, advice)));
}
