//! A seeded search. Each seed draws a path, settings and two rounds of flows. The flows of the first round become idle,
//! and stay open beside the second one.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use distribute::Config;
use distribute::internals::limits::{thresholds, used_budgets};
use fastrand::Rng;
use kit::{millis, secs, until};
use tokio::time::{Instant, timeout_at};

use super::flows::{Flow, Kind, Plan, Reader, SLOW_READ, Traffic};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// Rates in Mbit/s, and round trips in milliseconds.
const PATHS: [(u64, u64); 6] = [(1, 150), (10, 20), (10, 100), (100, 10), (100, 40), (1000, 10)];

/// A number of equal flows.
type Batch = (usize, Plan);

struct Search {
    rng: Rng,
    /// Bytes per second.
    rate: f64,
    rtt: Duration,
    /// Settings of node 0. Each flow starts or ends there.
    config: Config,
    peers: usize,
    /// Maximum number of bytes in a batch. It determines the time of a seed.
    volume: usize,
    /// Numbers of further streams, and of further unread bytes, for which the nodes have memory.
    streams: usize,
    unread: usize,
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}

fn draw_config(rng: &mut Rng) -> Config {
    let mut config = Config::default();
    match rng.u8(..3) {
        0 => {}
        1 => {
            config.memory_budget = Some(128 * MIB);
            config.max_message_size = 4 * MIB;
        }
        // Little traffic exhausts these budgets.
        _ => {
            config.max_message_size = 256 * KIB;
            config.flow_control.large_message_budget = 4 * MIB;
            config.flow_control.large_message_budget_per_peer = 512 * KIB;
            config.flow_control.window_budget = 4 * MIB;
            config.flow_control.window_budget_per_peer = MIB;
        }
    }
    config
}

impl Search {
    /// Returns a size at a threshold, with or without the overhead of a message or an item.
    fn draw_size(&mut self) -> usize {
        let max = self.config.max_message_size.min(self.volume);
        let mut sizes = thresholds(&self.config).sizes;
        sizes.retain(|size| *size <= max);
        let size = pick(&mut self.rng, &sizes).saturating_sub(pick(&mut self.rng, &[0, 0, 64, 128]));
        (size + self.rng.usize(..3)).saturating_sub(1).clamp(8, max)
    }

    /// Returns a count at a threshold, or one at which values of this size reach a threshold together.
    fn draw_count(&mut self, size: usize, max: usize) -> usize {
        let thresholds = thresholds(&self.config);
        let mut counts = thresholds.counts;
        counts.extend(thresholds.sizes.iter().map(|total| total / size));
        counts.retain(|count| (1..=max).contains(count));
        counts.sort_unstable();
        counts.dedup();
        (pick(&mut self.rng, &counts) + self.rng.usize(..3) - 1).min(max).max(1)
    }

    fn draw_batch(&mut self, readers: &[Reader]) -> Batch {
        let mut kind = pick(&mut self.rng, &Kind::ALL);
        if self.rng.bool() {
            kind = pick(&mut self.rng, &[Kind::Message, Kind::Upload, Kind::Download]);
        }
        if kind.is_stream() && self.streams == 0 {
            kind = Kind::Message;
        }
        let mut size = self.draw_size();
        if kind == Kind::Actor {
            // The message also contains its `ReplyTo`.
            size = size.min(self.config.max_message_size - KIB);
        }
        // Beyond these numbers, `Full` and `Overloaded` are right. A round has at most three batches.
        let max_flows = match kind {
            Kind::TrySend | Kind::Broadcast => (self.config.flow_control.send_buffer_size / 3 / size).min(129),
            Kind::Request | Kind::Response | Kind::Cast => {
                let bytes = self.config.rpc.max_request_bytes_per_peer / 4;
                size = size.min(bytes);
                (bytes / size).min(self.config.rpc.max_handlers_per_peer / 4)
            }
            Kind::Message | Kind::Actor => self.config.flow_control.max_mailboxes_per_peer / 7,
            Kind::Upload | Kind::Download | Kind::Pipe => self.streams,
        };
        // Opening a flow takes about the time of 4 KiB.
        let flows = self.draw_count(size, max_flows.min(self.volume / size.max(4 * KIB)).max(1));
        let max_values = (self.volume / flows / size.max(KIB)).clamp(1, if kind.is_pipelined() { 1025 } else { 5 });
        let values = self.draw_count(size, max_values) as u32;
        let mut reader = pick(&mut self.rng, readers);
        if reader == Reader::Stuck {
            match self.unread.checked_sub(flows * size) {
                Some(rest) => self.unread = rest,
                None => reader = Reader::Quiet,
            }
        }
        if kind.is_stream() {
            self.streams -= flows;
        }
        let peer = self.rng.usize(1..=self.peers);
        let (from, to) = if self.rng.u8(..4) == 0 { (0, peer) } else { (peer, 0) };
        (flows, Plan { kind, reader, from, to, size, values })
    }

    /// Returns the time of a flow that gets half of an equal share. `others` are all batches on its path.
    fn time_limit(&self, plan: &Plan, others: &[Batch]) -> Duration {
        // A flow can wait for whole values of the others, and for the data that they have in its send buffer.
        let ahead = |other: &Plan| {
            let lead = if plan.kind.is_stream() || other.kind.is_stream() { 64 * KIB } else { 4 * MIB };
            let bytes = (other.bytes() + 2 * other.size).min(plan.bytes() + plan.values as usize * (other.size + lead));
            bytes + 200 * other.values as usize
        };
        let bytes: usize = others.iter().map(|(flows, other)| flows * ahead(other)).sum();
        // Exhausted budgets leave each flow 16 KiB per round trip, and make large values wait for each other.
        let exchanges = |plan: &Plan| match plan.kind.is_pipelined() {
            true => (plan.size + 128) * plan.values as usize / (16 * KIB),
            false => plan.values as usize + plan.bytes() / (64 * KIB),
        };
        let round_trips = 50 + 6 * exchanges(plan) + bytes / (64 * KIB);
        let reading =
            SLOW_READ * others.iter().filter(|(_, it)| it.reader == Reader::Slow).map(|(_, it)| it.values).sum();
        Duration::from_secs_f64(2.0 * bytes as f64 / self.rate) + self.rtt * round_trips as u32 + reading + secs(1)
    }

    /// Runs flows until their readers have all values.
    async fn run_round(&mut self, traffic: &mut Traffic, readers: &[Reader], earlier: &[Batch]) -> Vec<Batch> {
        let batches: Vec<_> = (0..self.rng.usize(1..=3)).map(|_| self.draw_batch(readers)).collect();
        println!("  {batches:?}");
        let start = Instant::now();
        // The unread values of the earlier round may still be on their way.
        let rest = earlier.iter().filter(|(_, plan)| plan.reader != Reader::Quiet);
        let others: Vec<_> =
            rest.map(|(flows, plan)| (*flows, Plan { values: 0, ..*plan })).chain(batches.clone()).collect();
        let mut running = Vec::new();
        for (flows, plan) in &batches {
            running.push((self.time_limit(plan, &others), traffic.start_many(*flows, *plan)));
        }
        running.sort_by_key(|(limit, _)| *limit);
        for (limit, flows) in running {
            for flow in flows {
                if timeout_at(start + limit, flow.has_read(flow.plan.values)).await.is_err() {
                    traffic.check();
                    panic!("{:?} has {} bytes after {limit:?}", flow.plan, flow.bytes_read());
                }
            }
        }
        traffic.check();
        batches
    }

    /// Starts small traffic of a random kind in the usual direction.
    async fn start_probe(&mut self, traffic: &mut Traffic) -> Arc<Flow> {
        let probe = traffic.start(Plan { from: 1, to: 0, ..Plan::probe(pick(&mut self.rng, &Kind::ALL)) });
        probe.has_read(1).await;
        probe
    }

    /// Checks the median, unless the time was too short for it.
    fn check_probe(&self, probe: &Flow, time: Duration) {
        let median = probe.median_latency();
        let is_fast = median <= 3 * self.rtt + millis(2);
        assert!(is_fast || time < secs(2) + 60 * self.rtt, "{:?} takes {median:?}", probe.plan.kind);
    }
}

async fn run(seed: u64, has_tunnel: bool) {
    let mut rng = Rng::with_seed(seed);
    let (mbit, rtt) = pick(&mut rng, &PATHS);
    let config = draw_config(&mut rng);
    let peers = pick(&mut rng, &[1, 1, 1, 3]);
    let mut configs = vec![config.clone(); 1 + peers];
    if rng.bool() {
        configs[1..].fill(Config::default());
    }
    let volume = match rng.u8(..100) {
        0 => 132 * MIB,
        1..8 => 17 * MIB,
        _ => 4 * MIB + KIB,
    };
    println!("seed {seed}: {mbit} Mbit/s, {rtt} ms, {peers} peers, messages up to {}", config.max_message_size);
    let rtt = millis(rtt);
    let mut traffic = Traffic::with(seed, mbit, rtt, &configs, has_tunnel).await;
    let streams = if config == Config::default() { 10_000 } else { 1200 };
    let unread = config.max_message_size / 8;
    let mut search = Search { rng, rate: mbit as f64 * 125_000.0, rtt, config, peers, volume, streams, unread };

    let probe = search.start_probe(&mut traffic).await;
    let start = Instant::now();
    let idle = search.run_round(&mut traffic, &[Reader::Quiet, Reader::Stuck, Reader::Dropped], &[]).await;
    search.run_round(&mut traffic, &[Reader::Fast, Reader::Fast, Reader::Slow, Reader::Dropped], &idle).await;
    search.check_probe(&probe, start.elapsed());

    traffic.stop().await;
    // The others belong to sessions and connections.
    let is_of_flows = |(name, _): &(String, usize)| {
        !matches!(&**name, "Declarations" | "ReceiveWindows" | "WaitingData" | "MailboxWindows" | "LargeMessages")
    };
    for node in &traffic.nodes {
        until("the budgets of the flows are empty", || !used_budgets(node).iter().any(is_of_flows)).await;
        until("the handlers end", || node.stats().calls.handlers == 0).await;
    }
    traffic.check();
    for peer in &traffic.nodes[1..] {
        peer.shutdown().await;
    }
    until("all budgets are empty", || used_budgets(&traffic.nodes[0]).is_empty()).await;
}

#[test]
fn mixed_traffic_makes_progress_and_returns_its_memory() {
    for_each_seed(0..12, |seed| run(seed, false));
}

#[test]
#[ignore = "slow"]
fn mixed_traffic_passes_through_a_tunnel() {
    for_each_seed(0..12, |seed| run(seed, true));
}

#[tokio::test(start_paused = true)]
async fn small_traffic_stays_fast_in_a_tunnel_that_is_full_in_both_directions() {
    // This seed draws 4 MiB in each direction, on a path with 10 Mbit/s and 20 ms.
    run(124, true).await;
}

#[tokio::test(start_paused = true)]
async fn small_traffic_stays_fast_in_a_tunnel_while_transfers_start() {
    // This seed draws short transfers on three new connections, on a path with 10 Mbit/s and 20 ms.
    run(835, true).await;
}

/// Runs each seed in a runtime of its own, with a paused clock.
pub(super) fn for_each_seed<F: Future<Output = ()>>(default: Range<u64>, run: fn(u64) -> F) {
    let mut failed = Vec::new();
    for seed in kit::test_env::seeds(default) {
        let outcome = std::panic::catch_unwind(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
            runtime.unwrap().block_on(run(seed));
        });
        if outcome.is_err() {
            failed.push(seed);
        }
    }
    assert_eq!(failed, [0_u64; 0], "repeat one with SEED");
}
