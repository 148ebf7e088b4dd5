//! Queues with their consumers.

use std::collections::BTreeMap;

use distribute::error::CallError;
use distribute::{Message, Method, NodeName};
use distribute_entities::__private::{QUEUE_STATS, SectionStats};
use distribute_entities::Key;
use distribute_entities::queue::{ConsumerStats, KIND, QueueStats};
use distribute_entities::stats::{GROUP_PREFIX, HostStats};

use crate::cluster::{Cluster, Unanswered, each};
use crate::output::{FAILED, Failure, Output, duration, explain, warn};
use crate::show::answers;

/// The sections that one host has, and the number of its shards.
pub(crate) struct Share {
    sections: Vec<SectionStats>,
    shards: u64,
}

pub(crate) async fn ask_hosts(cluster: &Cluster) -> Result<Vec<(NodeName, Result<Share, Unanswered>)>, Failure> {
    let method = HostStats::method(KIND).expect("the kind is valid");
    let ask = async |host: &NodeName| {
        let shards = cluster.ask(host, method.clone(), ()).await?.shards;
        Ok(Share { shards, sections: cluster.ask(host, QUEUE_STATS, ()).await? })
    };
    Ok(each(cluster.group(&format!("{GROUP_PREFIX}{KIND}")).await?, ask).await)
}

/// Returns the shares of the hosts that answer. The result is an error unless they are complete.
async fn shares(cluster: &Cluster) -> Result<(Vec<(NodeName, Share)>, Result<(), Failure>), Failure> {
    cluster.members().await?;
    let (shares, done) = answers(ask_hosts(cluster).await?, false);
    let shards = shares.iter().fold(0, |sum: u64, (_, share)| sum.saturating_add(share.shards));
    if done.is_ok() && !shares.is_empty() && shards != u64::from(distribute_entities::limits::SHARDS) {
        let reason = "the result is incomplete, because parts of the queues are moving or have no host; try again";
        return Ok((shares, Err(Failure::Failed(FAILED, reason.to_owned()))));
    }
    Ok((shares, done))
}

#[derive(clap::Args)]
pub(crate) struct ConsumerName {
    /// The queue.
    pub(crate) queue: String,
    /// The consumer.
    pub(crate) consumer: String,
}

/// Returns the sections that have a consumer, with their hosts. The result is an error unless they are complete.
pub(crate) async fn sections(
    cluster: &Cluster,
    name: &ConsumerName,
) -> Result<(Vec<(NodeName, Key)>, Result<(), Failure>), Failure> {
    let ConsumerName { queue, consumer } = name;
    let (shares, done) = shares(cluster).await?;
    let mut sections = Vec::new();
    for (host, share) in shares {
        let found = share
            .sections
            .into_iter()
            .filter(|it| it.stats.name == *queue && it.stats.consumers.contains_key(consumer));
        sections.extend(found.map(|it| (host.clone(), it.section)));
    }
    if sections.is_empty() && done.is_ok() {
        return Err(Failure::Failed(
            FAILED,
            format!("no queue {queue:?} has a consumer {consumer:?}; see `distribute queues`"),
        ));
    }
    Ok((sections, done))
}

/// Calls a method that hosts serve only if they allow changes.
pub(crate) async fn manage<Q: Message, R>(
    cluster: &Cluster,
    host: &NodeName,
    method: Method<Q, Result<R, String>>,
    request: Q,
) -> Result<R, Failure>
where
    Result<R, String>: Message,
{
    let reason = match cluster.node.call(host, method, request).timeout(cluster.timeout).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(reason)) => reason,
        Err(CallError::NoSuchMethod(_)) => "it hosts queues without `manage_dead_letters`".to_owned(),
        Err(error) => explain(&error),
    };
    Err(Failure::Failed(FAILED, format!("{host}: {reason}")))
}

pub(crate) fn merge(shares: impl IntoIterator<Item = Share>) -> Vec<QueueStats> {
    let mut queues = BTreeMap::<_, QueueStats>::new();
    for SectionStats { stats, .. } in shares.into_iter().flat_map(|share| share.sections) {
        queues.entry(stats.name.clone()).or_default().merge(stats);
    }
    queues.into_values().collect()
}

pub(crate) async fn run(cluster: &Cluster, prefix: &str, output: &Output) -> Result<(), Failure> {
    const HEADINGS: [&str; 9] =
        ["QUEUE", "USED", "CONSUMER", "BACKLOG", "OLDEST", "WORKERS", "RUNNING", "DEAD", "DELAYED"];
    let (shares, done) = shares(cluster).await?;
    if shares.is_empty() && done.is_ok() {
        warn("warning: no member hosts queues");
    }
    let mut queues = merge(shares.into_iter().map(|(_, share)| share));
    queues.retain(|queue| queue.name.starts_with(prefix));
    let mut rows = Vec::new();
    for queue in &queues {
        if let Some(error) = &queue.error {
            warn(format_args!("warning: a part of {} has stopped: {error}", queue.name));
        }
        if queue.consumers.is_empty() {
            let mut unconsumed = ConsumerStats::default();
            unconsumed.backlog = queue.retained;
            rows.push(row(queue, "-", &unconsumed));
        }
        rows.extend(queue.consumers.iter().map(|(name, consumer)| row(queue, name, consumer)));
    }
    if output.json {
        output.list(&queues, [], |_| [])?;
    } else {
        output.list(&rows, HEADINGS, Clone::clone)?;
    }
    done
}

fn row(queue: &QueueStats, name: &str, consumer: &ConsumerStats) -> [String; 9] {
    let percent = queue.size.saturating_mul(100) / queue.max_size.max(1);
    [
        queue.name.clone(),
        format!("{percent} %{}", if queue.is_full { ", full" } else { "" }),
        name.to_owned(),
        consumer.backlog.to_string(),
        consumer.oldest_age.map_or_else(|| "-".to_owned(), duration),
        consumer.workers.to_string(),
        consumer.running.to_string(),
        consumer.dead_letters.to_string(),
        queue.delayed.to_string(),
    ]
}
