//! Export of a node's statistics to the `metrics` facade.
//!
//! Metrics are published periodically from [`NodeStats`] instead of being counted a second time. Both always agree, and
//! a message costs the same with and without the feature.

use std::sync::Arc;
use std::time::Duration;

use super::NodeStats;
use super::table::{METRICS, Value};
use crate::shared::Shared;
use crate::shared::method_stats::MethodStats;
use crate::util::recorders::{Labels, Unit, describe_counter, describe_gauge, describe_histogram};

/// Interval between publications.
pub(crate) const PUBLISH_INTERVAL: Duration = Duration::from_secs(5);

/// Histogram of the round-trip time of each connection, recorded at each publication.
const RTT: &str = "distribute_rtt_seconds";

const METHOD_CALLS: &str = "distribute_method_calls_total";
const METHOD_FAILURES: &str = "distribute_method_failures_total";
/// Buckets as counters, because a histogram of the facade takes only single samples.
const METHOD_DURATIONS: &str = "distribute_method_duration_seconds_bucket";

/// Names and descriptions of the counters of each method.
const METHOD_COUNTERS: [(&str, &str); 3] = [
    (METHOD_CALLS, "Calls of a served method that have ended"),
    (METHOD_FAILURES, "Calls of a served method that failed or returned an error"),
    (METHOD_DURATIONS, "Handlers that took less than `le` seconds"),
];

/// Returns the unit of a metric, which its name shows.
fn unit(name: &str) -> Unit {
    let units = [("bytes", Unit::Bytes), ("microseconds", Unit::Microseconds), ("seconds", Unit::Seconds)];
    units.into_iter().find(|(word, _)| name.split('_').any(|part| part == *word)).map_or(Unit::Count, |(_, unit)| unit)
}

impl NodeStats {
    /// Publishes all metrics to the recorder of the `metrics` facade, with the name of the node as the label `node`.
    ///
    /// A node does this every 5 seconds and once more when it stops. Call this method before a scrape that needs
    /// current values, and in tests.
    pub fn record(&self) {
        // Describe the metrics each time, because the recorder may have been installed since the last publication.
        describe();
        let labels = Labels::of_node(module_path!(), self.id.name().as_str());
        for (name, _, value) in METRICS {
            match value {
                Value::Counter(value) => labels.counter(name).absolute(value(self)),
                Value::Gauge(value) => labels.set_gauge(name, value(self)),
            }
        }
        for method in &self.methods {
            record_method(&labels, method);
        }
        let connections = self.peers.iter().filter_map(|peer| peer.connection);
        labels.add_samples(RTT, connections.map(|connection| connection.rtt.as_secs_f64()));
    }
}

fn record_method(node: &Labels, method: &MethodStats) {
    let labels = node.with("method", &method.name);
    labels.counter(METHOD_CALLS).absolute(method.calls);
    labels.counter(METHOD_FAILURES).absolute(method.failures);
    let count = method.latency.count();
    if count == 0 {
        return;
    }
    let limits = (4..=24).map(|bits| Duration::from_micros(1 << bits));
    let buckets = limits.map(|limit| ((limit.as_micros() as f64 / 1e6).to_string(), method.latency.count_below(limit)));
    for (limit, count) in buckets.chain([("+Inf".to_owned(), count)]) {
        labels.with("le", &limit).counter(METHOD_DURATIONS).absolute(count);
    }
}

/// Publishes the metrics of a node until it stops.
pub(crate) async fn publish(shared: Arc<Shared>) {
    let stopped = shared.stopped();
    tokio::pin!(stopped);
    loop {
        let has_stopped = tokio::time::timeout(PUBLISH_INTERVAL, &mut stopped).await.is_ok();
        super::node_stats(&shared).record();
        if has_stopped {
            return;
        }
    }
}

fn describe() {
    for (name, help, value) in METRICS {
        match value {
            Value::Counter(_) => describe_counter(name, unit(name), help),
            Value::Gauge(_) => describe_gauge(name, unit(name), help),
        }
    }
    for (name, help) in METHOD_COUNTERS {
        describe_counter(name, Unit::Count, help);
    }
    describe_histogram(RTT, Unit::Seconds, "Smoothed round-trip times of connections");
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The table in the documentation lists exactly the exported metrics, with their kinds.
    #[test]
    fn documentation_lists_all_exported_metrics() {
        let row = |name: &str, kind: &str, help: &str| format!("/// | `{name}` | {kind} | {help} |");
        let mut rows: BTreeSet<_> = METRICS
            .iter()
            .map(|(name, help, value)| match value {
                Value::Counter(_) => row(name, "counter", help),
                Value::Gauge(_) => row(name, "gauge", help),
            })
            .collect();
        assert_eq!(rows.len(), METRICS.len(), "no name twice");
        rows.insert(row(RTT, "histogram", "Smoothed round-trip times of connections"));
        rows.extend(METHOD_COUNTERS.map(|(name, help)| row(name, "counter", help)));
        let source = include_str!("../stats.rs");
        let found: BTreeSet<_> =
            source.lines().filter(|line| line.starts_with("/// | `distribute_")).map(str::to_owned).collect();
        let missing: Vec<_> = rows.difference(&found).collect();
        assert!(
            missing.is_empty(),
            "not documented:\n{}",
            missing.iter().map(|row| format!("{row}\n")).collect::<String>()
        );
        let superfluous: Vec<_> = found.difference(&rows).collect();
        assert!(superfluous.is_empty(), "{superfluous:#?}");
    }
}
