//! Export of a node's statistics to the `metrics` facade.
//!
//! Metrics are published periodically from [`NodeStats`] instead of being counted a second time. Both always agree, and
//! a message costs the same with and without the feature.

use std::sync::Arc;
use std::time::Duration;

use metrics::Unit;

use super::NodeStats;
use super::table::{METRICS, Value};
use crate::shared::Shared;

/// Interval between publications.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(5);

/// Histogram of the round-trip time of each connection, recorded at each publication.
const RTT: &str = "distribute_rtt_seconds";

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
        let node = self.id.name().to_string();
        for (name, _, value) in METRICS {
            match value {
                Value::Counter(value) => metrics::counter!(*name, "node" => node.clone()).absolute(value(self)),
                Value::Gauge(value) => metrics::gauge!(*name, "node" => node.clone()).set(value(self)),
            }
        }
        let rtt = metrics::histogram!(RTT, "node" => node);
        for connection in self.peers.iter().filter_map(|peer| peer.connection) {
            rtt.record(connection.rtt);
        }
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
            Value::Counter(_) => metrics::describe_counter!(*name, unit(name), *help),
            Value::Gauge(_) => metrics::describe_gauge!(*name, unit(name), *help),
        }
    }
    metrics::describe_histogram!(RTT, Unit::Seconds, "Smoothed round-trip times of connections");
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
