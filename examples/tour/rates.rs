//! Rates and latencies, which only a release build prints.

use std::hint::black_box;
use std::time::{Duration, Instant};

use crate::Result;
use crate::cluster::Cluster;
use crate::messages::COUNTERS;
use crate::output::grouped;
use crate::service::{self, CALCULATORS, CalculatorClient};

const CALL_FOR: Duration = Duration::from_secs(1);
const LOOKUPS: u32 = 200_000;

/// Measures calls and lookups, and prints them with the results of earlier parts.
pub(super) async fn measure(cluster: &Cluster, messages_per_second: u64, registration: Duration) -> Result<()> {
    say!("Messages: {} per second, counting included.", grouped(messages_per_second));
    let latencies = call_latencies(cluster).await?;
    let percentile = |percent: usize| latencies[latencies.len() * percent / 100].as_micros();
    say!("Calls, one at a time: median {} µs, 99th percentile {} µs.", percentile(50), percentile(99));
    let lookup = lookup_time(cluster)?;
    say!("Names: {} µs for a registration, and {} ns for a lookup.", registration.as_micros(), lookup.as_nanos());
    Ok(())
}

/// Returns the sorted latencies of at least one call.
async fn call_latencies(cluster: &Cluster) -> Result<Vec<Duration>> {
    let client = CalculatorClient::new(&cluster.node, CALCULATORS);
    let end = Instant::now() + CALL_FOR;
    let mut latencies = Vec::new();
    while latencies.is_empty() || Instant::now() < end {
        let began = Instant::now();
        service::call(&client, latencies.len() as u64).await?;
        latencies.push(began.elapsed());
    }
    latencies.sort_unstable();
    Ok(latencies)
}

fn lookup_time(cluster: &Cluster) -> Result<Duration> {
    let registry = cluster.node.registry();
    let name = COUNTERS.name(cluster.replicas[0].name.local())?;
    let began = Instant::now();
    for _ in 0..LOOKUPS {
        black_box(registry.lookup(name.clone())?);
    }
    Ok(began.elapsed() / LOOKUPS)
}
