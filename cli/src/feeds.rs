//! The publishers and subscribers of feeds.

use std::collections::{BTreeMap, BTreeSet};

use distribute::NodeName;
use distribute::inspect::{InspectionClient, PageRequest};
use distribute_feeds::__private::{PUBLISHERS_PREFIX, STATS, SUBSCRIBERS_PREFIX};
use distribute_feeds::stats::PublisherStats;
use serde::Serialize;

use crate::access::Access;
use crate::cluster::{CONNECT_TIME, Cluster, Unanswered, each};
use crate::output::{FAILED, Failure, Output, natural};
use crate::show::answers;

/// A pair of a publisher and a subscribing node, or one of them without the other.
#[derive(Clone, Default, Serialize)]
struct Row {
    feed: String,
    publisher: Option<NodeName>,
    /// The counts are `None` if the publisher does not answer.
    published: Option<u64>,
    history: Option<u64>,
    keys: Option<u64>,
    subscriber: Option<NodeName>,
    connected: Option<bool>,
    lag: Option<u64>,
}

/// Returns the nodes of the feeds that start with a prefix, from one kind of group.
async fn nodes_by_feed(
    cluster: &Cluster,
    kind: &str,
    prefix: &str,
) -> Result<BTreeMap<String, Vec<NodeName>>, Failure> {
    let mut request = PageRequest::default();
    request.prefix = format!("{kind}{prefix}");
    let groups = cluster.list(&cluster.contact(), InspectionClient::GROUPS, request).await;
    let mut feeds = BTreeMap::<_, Vec<_>>::new();
    for group in groups.map_err(|error| Failure::Failed(FAILED, format!("{} {error}", cluster.contact())))? {
        if let Some(feed) = group.name.strip_prefix(kind) {
            feeds.entry(feed.to_owned()).or_default().push(group.node.name().clone());
        }
    }
    Ok(feeds)
}

fn rows_with_stats(row: &Row, stats: &PublisherStats) -> Vec<Row> {
    let row =
        Row { published: Some(stats.published), history: Some(stats.history), keys: Some(stats.keys), ..row.clone() };
    let mut rows = Vec::new();
    for it in &stats.subscribers {
        rows.push(Row {
            subscriber: Some(it.node.name().clone()),
            connected: Some(it.is_connected),
            lag: Some(it.lag),
            ..row.clone()
        });
    }
    if rows.is_empty() { vec![row] } else { rows }
}

fn rows_without_stats(row: Row, subscribers: &[NodeName]) -> Vec<Row> {
    if subscribers.is_empty() {
        return vec![row];
    }
    subscribers.iter().map(|node| Row { subscriber: Some(node.clone()), ..row.clone() }).collect()
}

/// If the tool has to become a member, `joined` gets the node that replaces the one of `hidden`.
pub(crate) async fn run(
    access: &Access,
    hidden: &Cluster,
    joined: &mut Option<Cluster>,
    prefix: &str,
    output: &Output,
) -> Result<(), Failure> {
    hidden.members().await?;
    let publishers = nodes_by_feed(hidden, PUBLISHERS_PREFIX, prefix).await?;
    let subscribers = nodes_by_feed(hidden, SUBSCRIBERS_PREFIX, prefix).await?;
    let needs_relay = publishers.values().flatten().any(|node| hidden.forwarder(node).is_some());
    let cluster = if needs_relay && !hidden.is_guest() { hidden.join(access, joined).await? } else { hidden };
    let mut rows = Vec::new();
    let ask = async |node: &NodeName| {
        let mut by_feed = BTreeMap::new();
        for (feed, _) in publishers.iter().filter(|(_, nodes)| nodes.contains(node)) {
            by_feed.insert(feed, stats(cluster, node, feed).await?);
        }
        Ok(by_feed)
    };
    let (answered, done) =
        answers(each(publishers.values().flatten().cloned().collect::<BTreeSet<_>>(), ask).await, false);
    for feed in publishers.keys().chain(subscribers.keys()).collect::<BTreeSet<_>>() {
        let [publishers, subscribers] =
            [&publishers, &subscribers].map(|all| all.get(feed).map_or(&[][..], Vec::as_slice));
        let row = |publisher| Row { feed: feed.clone(), publisher, ..Row::default() };
        if publishers.is_empty() {
            rows.extend(rows_without_stats(row(None), subscribers));
        }
        for node in publishers {
            let row = row(Some(node.clone()));
            match answered.iter().find(|(other, _)| other == node) {
                Some((_, all)) => rows.extend(all[feed].iter().flat_map(|stats| rows_with_stats(&row, stats))),
                None => rows.extend(rows_without_stats(row, subscribers)),
            }
        }
    }
    rows.sort_by_cached_key(|row| (row.feed.clone(), row.publisher.as_ref().map(natural)));
    output.list(&rows, ["FEED", "PUBLISHER", "PUBLISHED", "HISTORY", "KEYS", "SUBSCRIBER", "LAG"], |row| {
        let lag = cell(&row.lag) + if row.connected == Some(false) { " (not connected)" } else { "" };
        [
            row.feed.clone(),
            cell(&row.publisher),
            cell(&row.published),
            cell(&row.history),
            cell(&row.keys),
            cell(&row.subscriber),
            lag,
        ]
    })?;
    done
}

/// Asks a node for its publishers of a feed.
pub(crate) async fn stats(cluster: &Cluster, node: &NodeName, feed: &str) -> Result<Vec<PublisherStats>, Unanswered> {
    if cluster.is_guest() {
        return cluster.ask(node, STATS, feed.to_owned()).await;
    }
    if cluster.node.membership().member(node).is_some_and(|member| member.outbound_only) {
        // The node refuses a new member until it has heard of it. The call reports a failure.
        let _ = cluster.node.connect(node).timeout(CONNECT_TIME).await;
    }
    Ok(cluster.node.call(node, STATS, feed.to_owned()).timeout(cluster.timeout).await?)
}

fn cell(value: &Option<impl ToString>) -> String {
    value.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string)
}
