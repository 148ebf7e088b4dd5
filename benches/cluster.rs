//! Cost of an idle cluster: real nodes over loopback, all in this process, which join through one seed.
//!
//! `cargo bench --bench cluster [-- --quick] [SIZE...]`. The default sizes are 5, 10, 20, 50 and 100. For each size,
//! the benchmark prints the time until every node sees all others. Then it prints, per node, the bytes per second on
//! loopback (with IP headers, both directions counted at the sender), the membership packets, the connections and the
//! CPU time. Idle connections close after 60 s, so the measurement starts after 75 s and takes 30 s. With `--quick`,
//! both times are a tenth.
//!
//! In a small cluster, the probes keep a full mesh of connections open. Beyond about 60 members, each node keeps only
//! the connections that probes used in the last minute, regardless of the cluster size.

use std::time::{Duration, Instant};

use distribute::stats::MembershipStats;
use distribute::{Cookie, Node};

const SETTLE: Duration = Duration::from_secs(75);
const MEASURE: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(120);

fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let is_quick = arguments.iter().any(|argument| argument == "--quick");
    let mut sizes: Vec<usize> = arguments.iter().filter_map(|argument| argument.parse().ok()).collect();
    if sizes.is_empty() {
        sizes = vec![5, 10, 20, 50, 100];
    }
    let (settle, measure) = if is_quick { (SETTLE / 10, MEASURE / 10) } else { (SETTLE, MEASURE) };
    println!("cluster: default settings, one process, loopback; after {settle:?} without traffic, over {measure:?}\n");
    println!(
        "{:>6} {:>12} {:>14} {:>12} {:>12} {:>8} {:>10} {:>10}",
        "nodes", "full view", "bytes/s/node", "packets/s", "membership", "conns", "ms CPU/s", "suspicions"
    );
    for size in sizes {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(cluster(size, settle, measure));
    }
}

async fn cluster(size: usize, settle: Duration, measure: Duration) {
    let cookie = Cookie::generate();
    let started = Instant::now();
    let seed = Node::builder("n0@127.0.0.1:0").cookie(cookie.clone()).start().await.unwrap();
    let mut nodes = vec![seed];
    for n in 1..size {
        let builder = Node::builder(format!("n{n}@127.0.0.1:0")).cookie(cookie.clone()).join(nodes[0].name());
        nodes.push(builder.start().await.unwrap());
    }
    for node in &nodes {
        let membership = node.membership();
        tokio::time::timeout(TIMEOUT, membership.wait_for_alive(size)).await.expect("a full view in time");
    }
    let full_view = started.elapsed();
    tokio::time::sleep(settle).await;
    let (before, bytes_before, cpu, since) = (total(&nodes), loopback_bytes(), cpu_time(), Instant::now());
    tokio::time::sleep(measure).await;
    let time = since.elapsed().as_secs_f64() * size as f64;
    let (after, bytes, cpu) = (total(&nodes), loopback_bytes() - bytes_before, cpu_time() - cpu);
    let mut connections = 0;
    for node in &nodes {
        connections += node.stats().peers.iter().filter(|peer| peer.connection.is_some()).count();
    }
    println!(
        "{size:>6} {:>10.2} s {:>14.0} {:>12.2} {:>10.0} B {:>8.1} {:>10.2} {:>10}",
        full_view.as_secs_f64(),
        bytes as f64 / time,
        (after.packets_sent - before.packets_sent) as f64 / time,
        (after.bytes_sent - before.bytes_sent) as f64 / time,
        connections as f64 / size as f64,
        cpu.as_secs_f64() * 1e3 / time,
        after.suspicions,
    );
    let shutdowns: Vec<_> = nodes.into_iter().map(|node| tokio::spawn(async move { node.shutdown().await })).collect();
    for shutdown in shutdowns {
        shutdown.await.unwrap();
    }
}

/// Returns the sum of the counters of all nodes.
fn total(nodes: &[Node]) -> MembershipStats {
    let mut total = MembershipStats::default();
    for node in nodes {
        let counters = node.stats().membership;
        total.packets_sent += counters.packets_sent;
        total.bytes_sent += counters.bytes_sent;
        total.suspicions += counters.suspicions;
    }
    total
}

/// Returns the number of bytes sent on the loopback device, by all processes. The machine should be idle.
fn loopback_bytes() -> u64 {
    let devices = std::fs::read_to_string("/proc/net/dev").unwrap();
    let line = devices.lines().find_map(|line| line.trim().strip_prefix("lo:")).expect("a loopback device");
    line.split_whitespace().nth(8).unwrap().parse().unwrap()
}

/// Returns the CPU time of this process.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<_> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    // On Linux, a tick is 10 ms, regardless of the timer frequency of the kernel.
    Duration::from_millis(10 * ticks)
}
