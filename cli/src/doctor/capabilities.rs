//! Members that read types by position. Their version does not show this, because 0.1.1 reports itself as 0.1.0.

use distribute::NodeName;
use distribute::inspect::InspectionClient;

use super::finding::Finding;
use super::finding::Severity::Note;
use crate::cluster::{Cluster, Unanswered, each};

/// Names the `reachable` members that read by position. The `inspected` ones have answered queries.
pub(super) async fn findings(cluster: &Cluster, reachable: &[NodeName], inspected: &[&NodeName]) -> Vec<Finding> {
    let peers = cluster.node.stats().peers;
    let (by_name, by_position): (Vec<_>, Vec<_>) = peers.iter().partition(|peer| peer.reads_by_name);
    let by_position = by_position.iter().map(|peer| peer.id.name()).filter(|name| reachable.contains(name));
    let mut findings: Vec<_> = by_position.map(|name| finding(name, READS)).collect();

    // The tool has no handshake with an outbound-only member. Exactly the nodes that read by name serve and forward
    // the query for scopes.
    let has_inspection =
        |name: &&NodeName| cluster.is_guest() || inspected.contains(name) || **name == cluster.contact();
    let forwarder = by_name.iter().map(|peer| peer.id.name()).find(has_inspection);
    let outbound_only = inspected.iter().copied().filter(|name| cluster.forwarder(name).is_some());
    let answers = each(outbound_only.cloned(), async |name| {
        Some(cluster.ask_through(forwarder?.clone(), cluster.timeout, name, InspectionClient::SCOPES, ()).await)
    });
    for (name, answer) in answers.await {
        match answer {
            Some(Ok(_)) => {}
            Some(Err(Unanswered::Off)) => findings.push(finding(&name, READS)),
            Some(Err(_)) | None => findings.push(finding(&name, MAY_READ)),
        }
    }
    findings
}

const READS: &str = "it reads fields and variants by position";
const MAY_READ: &str = "it may read by position: it is outbound-only, and no member could ask it";

fn finding(member: &NodeName, text: &str) -> Finding {
    let advice = "Upgrade the library on these members before you edit the type of a message or a method. They can \
                  misread an edited type without an error.";
    Finding::new(Note, "reads-by-position", member, text, advice)
}
