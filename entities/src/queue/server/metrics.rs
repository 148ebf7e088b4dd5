//! Export to the `metrics` facade. Each host reports its own sections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::{Labels, Unit, describe_gauge};
use distribute::NodeName;
use tokio::time::timeout;

use super::Server;
use crate::queue::{ConsumerStats, QueueStats};
use crate::shards::Shards;

const INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn publish(server: Arc<Server>, host: Arc<Shards>, node: NodeName) {
    let mut reported = Vec::<QueueStats>::new();
    let mut has_stopped = false;
    while !has_stopped {
        has_stopped = timeout(INTERVAL, host.stopped()).await.is_ok();
        let present: Vec<_> =
            server.stats().into_iter().filter(|_| !has_stopped).map(|section| section.stats).collect();
        // The gauges of moved queues and removed consumers return to zero.
        let zeros = std::mem::replace(&mut reported, present.iter().map(only_names).collect());
        let mut queues = BTreeMap::<_, QueueStats>::new();
        for section in zeros.into_iter().chain(present) {
            queues.entry(section.name.clone()).or_default().merge(section);
        }
        queues.values().for_each(|queue| record(&node, queue));
    }
}

fn only_names(stats: &QueueStats) -> QueueStats {
    let consumers = stats.consumers.keys().map(|name| (name.clone(), ConsumerStats::default())).collect();
    QueueStats { name: stats.name.clone(), consumers, ..QueueStats::default() }
}

fn record(node: &NodeName, queue: &QueueStats) {
    let labels = Labels::of_node(module_path!(), node.as_str()).with("queue", &queue.name);
    set(&labels, "size_bytes", Unit::Bytes, "Size that counts towards the limit", queue.size as f64);
    set(&labels, "delayed", Unit::Count, "Messages whose delay has not ended", queue.delayed as f64);
    set(&labels, "full", Unit::Count, "1 if the queue refuses some keys", queue.is_full.into());
    set(&labels, "stopped", Unit::Count, "1 if a part of the queue is unreadable", queue.error.is_some().into());
    for (name, consumer) in &queue.consumers {
        let labels = labels.with("consumer", name);
        let age = consumer.oldest_age.unwrap_or_default().as_secs_f64();
        set(
            &labels,
            "backlog",
            Unit::Count,
            "Messages that are neither acknowledged nor dead",
            consumer.backlog as f64,
        );
        set(&labels, "oldest_age_seconds", Unit::Seconds, "Age of the oldest message of the backlog", age);
        set(&labels, "running", Unit::Count, "Messages that workers are handling", consumer.running as f64);
        set(&labels, "workers", Unit::Count, "Connected workers", consumer.workers as f64);
        set(&labels, "dead_letters", Unit::Count, "Dead letters", consumer.dead_letters as f64);
    }
}

fn set(labels: &Labels, name: &str, unit: Unit, help: &'static str, value: f64) {
    let name = format!("distribute_queues_{name}");
    describe_gauge(&name, unit, help);
    labels.set_gauge(&name, value);
}
