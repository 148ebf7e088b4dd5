//! The methods that nodes serve, with their load.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use distribute::NodeName;
use distribute::inspect::{InspectionClient, PageRequest};
use distribute::stats::{Latencies, MethodStats};
use serde::Serialize;

use crate::access::seconds;
use crate::cluster::{Cluster, each};
use crate::output::{Failure, Output, latency};
use crate::show::answers;

/// Options of `distribute services`.
#[derive(Args)]
pub(crate) struct Options {
    /// The nodes. The default is all members.
    nodes: Vec<String>,
    /// Time over which the calls per second are measured, in seconds.
    #[arg(long, default_value = "1", value_parser = seconds)]
    interval: Duration,
    /// Counts only the calls, failures and latencies of the interval, instead of all since the start of the node.
    #[arg(long)]
    recent: bool,
    /// Also lists the internal methods of entities, queues and feeds. The JSON always has them.
    #[arg(long)]
    all: bool,
}

fn is_internal(method: &str) -> bool {
    ["distribute.", "distribute-queues."].iter().any(|prefix| method.starts_with(prefix))
}

/// Returns the calls of a method after an earlier reading. Without one, the method was not served yet.
pub(crate) fn since(method: &MethodStats, earlier: &[MethodStats]) -> MethodStats {
    let mut recent = method.clone();
    if let Ok(at) = earlier.binary_search_by(|earlier| earlier.name.cmp(&method.name)) {
        recent.calls = method.calls.saturating_sub(earlier[at].calls);
        recent.failures = method.failures.saturating_sub(earlier[at].failures);
        recent.latency = method.latency.since(&earlier[at].latency);
    }
    recent
}

/// Returns the type of the response of a method.
pub(crate) fn response(method: &MethodStats) -> String {
    if method.streaming { format!("stream of {}", method.response) } else { method.response.clone() }
}

/// Returns p50 and p99 as text.
pub(crate) fn percentiles(latencies: &Latencies) -> [String; 2] {
    [0.5, 0.99].map(|share| latencies.quantile(share).map_or_else(|| "-".to_owned(), latency))
}

#[derive(Serialize)]
struct Served {
    node: NodeName,
    method: String,
    request: String,
    response: String,
    streaming: bool,
    calls: u64,
    calls_per_second: f64,
    failures: u64,
    p50: Option<Duration>,
    p99: Option<Duration>,
    #[serde(skip)]
    stats: MethodStats,
}

pub(crate) async fn run(cluster: &Cluster, options: &Options, output: &Output) -> Result<(), Failure> {
    let read = async |node: &NodeName| {
        let methods = cluster.list(node, InspectionClient::METHODS, PageRequest::default()).await;
        methods.map(|methods| (Instant::now(), methods))
    };
    let is_selected = !options.nodes.is_empty();
    let (first, first_done) = answers(each(cluster.find_or_live(&options.nodes).await?, read).await, is_selected);
    let first: BTreeMap<_, _> = first.into_iter().filter(|(_, (_, methods))| !methods.is_empty()).collect();
    if !first.is_empty() {
        tokio::time::sleep(options.interval).await;
    }
    let (second, done) = answers(each(first.keys().cloned(), read).await, is_selected);

    let mut served = Vec::new();
    for (node, (at, methods)) in second {
        let (before, earlier) = &first[&node];
        served.extend(methods.into_iter().map(|method| {
            let recent = since(&method, earlier);
            let calls_per_second = recent.calls as f64 / (at - *before).as_secs_f64();
            let stats = if options.recent { recent } else { method };
            Served {
                node: node.clone(),
                method: stats.name.clone(),
                request: stats.request.clone(),
                response: stats.response.clone(),
                streaming: stats.streaming,
                calls: stats.calls,
                calls_per_second,
                failures: stats.failures,
                p50: stats.latency.quantile(0.5),
                p99: stats.latency.quantile(0.99),
                stats,
            }
        }));
    }
    if !options.all && !output.json {
        served.retain(|served| !is_internal(&served.method));
    }
    let headings = ["NODE", "METHOD", "REQUEST", "RESPONSE", "CALLS", "CALLS/S", "FAILURES", "P50", "P99"];
    output.list(&served, headings, |Served { node, calls_per_second, stats, .. }| {
        let [p50, p99] = percentiles(&stats.latency);
        let calls = stats.calls.to_string();
        let rate = format!("{calls_per_second:.1}");
        let failures = stats.failures;
        let name = stats.name.clone();
        let request = stats.request.clone();
        [node.to_string(), name, request, response(stats), calls, rate, failures.to_string(), p50, p99]
    })?;
    first_done.and(done)
}
