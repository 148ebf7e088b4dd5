//! Outbound-only members that do not respond, such as sleeping laptops. They are no fault of the cluster.

use std::collections::BTreeSet;

use distribute::NodeName;
use distribute::membership::Member;

use super::finding::Finding;
use super::finding::Severity::Note;

/// Returns the names of such members.
pub(super) fn find<'a>(members: &'a [Member], reachable: &[NodeName]) -> Vec<&'a str> {
    let outbound_only = members.iter().filter(|member| member.outbound_only).map(|member| member.id.name());
    outbound_only.filter(|name| !reachable.contains(name)).map(NodeName::as_str).collect()
}

/// Replaces the findings about the absence of these members by one note for each.
pub(super) fn excuse(findings: &mut BTreeSet<Finding>, offline: &[&str]) {
    findings.retain(|finding| match finding.cause {
        "no-response" | "suspected" => !offline.contains(&finding.subject.as_str()),
        _ => true,
    });
    let text = "it is outbound-only and does not respond: its host sleeps or has no network, its process has stopped, \
         or it is revoked";
    let advice = "It returns by itself when it runs and has a network. `distribute force-leave` removes a dead member. \
                  A revoked node can still reach the members that lack the new list.";
    findings.extend(offline.iter().map(|name| Finding::new(Note, "offline", name, text, advice)));
}
