//! The hosts of entities, with their shards and leases.

use std::collections::{BTreeMap, BTreeSet};

use distribute::NodeName;
use distribute::inspect::{InspectionClient, PageRequest};
use distribute_entities::stats::{GROUP_PREFIX, HostStats, HostStatus};
use serde::Serialize;

use crate::cluster::{Cluster, Unanswered, each};
use crate::output::{FAILED, Failure, Output, duration, natural, warn};
use crate::show::answers;

/// Answers of the hosts of one kind.
pub(crate) type Answers = Vec<(NodeName, Result<HostStats, Unanswered>)>;

/// Asks the hosts of the kinds that start with a prefix. They are the members of groups in the view of the contact.
pub(crate) async fn collect(cluster: &Cluster, prefix: &str) -> Result<BTreeMap<String, Answers>, Unanswered> {
    let mut request = PageRequest::default();
    request.prefix = format!("{GROUP_PREFIX}{prefix}");
    let mut hosts: BTreeMap<String, BTreeSet<NodeName>> = BTreeMap::new();
    for group in cluster.list(&cluster.contact(), InspectionClient::GROUPS, request).await? {
        if let Some(kind) = group.name.strip_prefix(GROUP_PREFIX) {
            hosts.entry(kind.to_owned()).or_default().insert(group.node.name().clone());
        }
    }
    let mut kinds = BTreeMap::new();
    for (kind, nodes) in hosts {
        let Ok(method) = HostStats::method(&kind) else { continue };
        kinds.insert(kind, each(nodes, async |node| cluster.ask(node, method.clone(), ()).await).await);
    }
    Ok(kinds)
}

#[derive(Serialize)]
struct Host {
    kind: String,
    node: NodeName,
    status: HostStatus,
    state_version: u32,
    shards: u64,
    /// `None` for a host that only the other hosts have listed.
    stats: Option<HostStats>,
}

pub(crate) async fn run(cluster: &Cluster, prefix: &str, output: &Output) -> Result<(), Failure> {
    cluster.members().await?;
    let kinds = collect(cluster, prefix).await;
    let kinds = kinds.map_err(|error| Failure::Failed(FAILED, format!("{} {error}", cluster.contact())))?;
    let mut hosts = Vec::new();
    let mut done = Ok(());
    for (kind, asked) in kinds {
        let (answered, kind_done) = answers(asked, false);
        done = done.and(kind_done);
        let mut of_kind = BTreeMap::new();
        let mut add = |node: &NodeName, status, state_version, shards, stats| {
            let host = Host { kind: kind.clone(), node: node.clone(), status, state_version, shards, stats };
            of_kind.entry(natural(node)).or_insert(host);
        };
        for (node, stats) in &answered {
            add(node, stats.status, stats.state_version, stats.shards, Some(stats.clone()));
            if let Some(error) = &stats.store_error {
                warn(format_args!("warning: {kind} on {node}, within the last seconds: {error}"));
            }
        }
        for listed in answered.iter().flat_map(|(_, stats)| &stats.hosts) {
            add(listed.node.name(), listed.status, listed.state_version, listed.shards, None);
        }
        hosts.extend(of_kind.into_values());
    }
    let headings = ["KIND", "NODE", "STATUS", "VERSION", "LEASE", "SHARDS", "ACTIVE", "WAITING", "SAVES", "MOVES"];
    output.list(&hosts, headings, |host| {
        let column = |text: fn(&HostStats) -> String| host.stats.as_ref().map_or_else(|| "-".to_owned(), text);
        [
            host.kind.clone(),
            host.node.to_string(),
            format!("{:?}", host.status).to_lowercase(),
            host.state_version.to_string(),
            column(|stats| if stats.lease.is_zero() { "expired".to_owned() } else { duration(stats.lease) }),
            host.shards.to_string(),
            column(|stats| stats.active.to_string()),
            column(|stats| stats.waiting.to_string()),
            column(|stats| stats.counters.saves.to_string()),
            column(|stats| format!("{} in, {} out", stats.counters.shards_gained, stats.counters.shards_released)),
        ]
    })?;
    done
}
