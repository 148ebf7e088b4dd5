//! Shares of transfers, and the latency of small traffic beside them.

use distribute::Config;
use kit::test_env::is_long;
use kit::{millis, secs, within};
use tokio::time::sleep;

use super::flows::{Kind, Plan, Traffic};

const KIB: usize = 1024;

fn reversed(plan: Plan) -> Plan {
    Plan { from: plan.to, to: plan.from, ..plan }
}

/// Asserts that each transfer gets half of an equal share, and that small traffic of each kind takes three round trips.
/// A batch of transfers has their number, their kind and the size of their values.
async fn assert_fair(mbit: u64, rtt: u64, seconds: u64, batches: &[(usize, Kind, usize)]) {
    assert!(least_share(Config::default(), mbit, rtt, seconds, batches).await >= 0.5);
}

/// Like [`assert_fair`], but returns the least share instead of checking it.
async fn least_share(config: Config, mbit: u64, rtt: u64, seconds: u64, batches: &[(usize, Kind, usize)]) -> f64 {
    let mut traffic =
        Traffic::new(kit::test_env::seeds(1..2).start, mbit, millis(rtt), &[config.clone(), config]).await;
    let start = |(count, kind, size): &(_, _, _)| traffic.start_many(*count, Plan::endless(*kind, *size));
    let transfers: Vec<_> = batches.iter().flat_map(start).collect();
    sleep(secs(1)).await;
    let plans = Kind::ALL.map(Plan::probe).into_iter().flat_map(|plan| [plan, reversed(plan)]);
    let probes: Vec<_> = plans.map(|plan| traffic.start(plan)).collect();
    sleep(secs(seconds) / 4).await;
    let before: Vec<_> = transfers.iter().map(|flow| flow.bytes_read()).collect();
    sleep(secs(seconds)).await;
    traffic.stop().await;

    let equal = (mbit * 125_000 * seconds) as f64 / transfers.len() as f64;
    let shares =
        transfers.iter().zip(before).map(|(flow, before)| ((flow.bytes_read() - before) as f64 / equal, flow.plan));
    let (share, transfer) = shares.min_by(|one, other| one.0.total_cmp(&other.0)).unwrap();
    let medians = probes.iter().map(|probe| (probe.median_latency(), probe.plan));
    let (latency, probe) = medians.max_by_key(|(latency, _)| *latency).unwrap();
    let round_trips = latency.div_duration_f64(millis(rtt));
    println!("{mbit} Mbit/s, {batches:?}: least share {share:.2}, small traffic {round_trips:.2} round trips");
    println!("slowest transfer: {transfer:?}");
    assert!(round_trips <= 3.0, "{probe:?}");
    share
}

#[tokio::test(start_paused = true)]
async fn large_message_arrives_beside_uploads() {
    let mut traffic = Traffic::new(1, 10, millis(20), &[Config::default(), Config::default()]).await;
    let message = traffic.start(Plan { values: 1, ..Plan::endless(Kind::Message, 1024 * KIB) });
    traffic.start_many(16, Plan::endless(Kind::Pipe, 8 * KIB));
    // An equal share takes 14.3 s.
    within(secs(20), message.has_read(1)).await;
    traffic.stop().await;
}

/// A round of the downloads takes longer than the timeout.
#[tokio::test(start_paused = true)]
async fn frame_that_waits_for_its_turn_does_not_time_out() {
    let mut config = Config::default();
    config.connection.frame_timeout = secs(2);
    let mut traffic = Traffic::new(1, 1, millis(100), &[config.clone(), config]).await;
    for flow in traffic.start_many(300, Plan { values: 1, ..Plan::endless(Kind::Download, 8 * KIB) }) {
        within(secs(60), flow.has_read(1)).await;
    }
    traffic.stop().await;
}

#[tokio::test(start_paused = true)]
async fn streams_share_a_path() {
    assert_fair(10, 20, 6, &[(32, Kind::Upload, 16 * KIB)]).await;
    assert_fair(10, 20, 6, &[(4, Kind::Download, 200), (4, Kind::Upload, 128 * KIB), (4, Kind::Pipe, KIB)]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn thousand_streams_share_a_path() {
    assert_fair(10, 20, 16, &[(500, Kind::Upload, KIB), (500, Kind::Download, 4 * KIB)]).await;
}

/// The first window of an upload has space for only one of these values.
#[tokio::test(start_paused = true)]
async fn windows_of_uploads_grow_beside_other_transfers() {
    let batches = [(20, Kind::Upload, 16 * KIB), (20, Kind::Download, 16 * KIB)];
    assert!(least_share(Config::default(), 20, 40, 6, &batches).await >= 0.8);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn mailboxes_share_a_path() {
    assert_fair(10, 20, 16, &[(10, Kind::Message, KIB), (10, Kind::Message, 32 * KIB), (20, Kind::Download, KIB)])
        .await;
}

#[tokio::test(start_paused = true)]
async fn calls_share_a_path() {
    assert_fair(10, 20, 10, &[(20, Kind::Request, 32 * KIB), (10, Kind::Response, 64 * KIB), (10, Kind::Upload, KIB)])
        .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn large_calls_of_different_sizes_share_a_path() {
    different_sizes_share_a_path(Kind::Request).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn large_messages_of_different_sizes_share_a_path() {
    different_sizes_share_a_path(Kind::Message).await;
}

async fn different_sizes_share_a_path(kind: Kind) {
    assert_fair(100, 20, 8, &[(20, kind, 1000 * KIB), (1, kind, 70 * KIB)]).await;
    if is_long() {
        assert_fair(100, 20, 12, &[(4, kind, 1000 * KIB), (20, kind, 70 * KIB)]).await;
        assert_fair(100, 20, 30, &[(4, kind, 4000 * KIB), (8, kind, 500 * KIB), (8, kind, 70 * KIB)]).await;
        // On both sides of the border between two size classes, and at both ends of one.
        assert_fair(100, 20, 8, &[(20, kind, 257 * KIB), (1, kind, 255 * KIB)]).await;
        assert_fair(100, 20, 8, &[(20, kind, 255 * KIB), (1, kind, 129 * KIB)]).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn large_calls_get_their_share_with_a_small_memory_budget() {
    let mut config = Config::default();
    config.memory_budget = Some(128 * 1024 * KIB);
    config.max_message_size = 4096 * KIB;
    let batches = [(30, Kind::Request, 200 * KIB), (30, Kind::Download, 200 * KIB)];
    assert!(least_share(config, 100, 20, 8, &batches).await >= 0.5);
}

#[tokio::test(start_paused = true)]
async fn one_flow_of_each_kind_shares_a_path() {
    let batches =
        [(1, Kind::Message, KIB), (1, Kind::Message, 64 * KIB), (1, Kind::Upload, KIB), (1, Kind::Download, KIB)];
    assert_fair(10, 40, 6, &batches).await;
}

#[tokio::test(start_paused = true)]
async fn transfers_share_slow_and_fast_paths() {
    assert_fair(1, 150, 40, &[(50, Kind::Pipe, 4 * KIB), (50, Kind::Download, 4 * KIB)]).await;
    if is_long() {
        assert_fair(1, 150, 200, &[(1000, Kind::Pipe, 4 * KIB)]).await;
        assert_fair(100, 40, 10, &[(1000, Kind::Pipe, 8 * KIB)]).await;
        assert_fair(100, 40, 20, &[(1000, Kind::Upload, 64 * KIB)]).await;
        assert_fair(100, 40, 10, &[(100, Kind::Upload, 16 * KIB), (100, Kind::Download, 16 * KIB)]).await;
        assert_fair(100, 40, 10, &[(1000, Kind::Message, 8 * KIB)]).await;
        assert_fair(1000, 40, 4, &[(500, Kind::Upload, 16 * KIB), (500, Kind::Download, 16 * KIB)]).await;
        // The budget has no usual window for each of these.
        assert_fair(1000, 40, 2, &[(1000, Kind::Upload, 16 * KIB)]).await;
    }
}

/// Each peer may have an eighth of the budget in incomplete frames.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn many_peers_share_the_memory_for_incomplete_frames() {
    let (log, _guard) = kit::log::Log::capture(tracing::Level::DEBUG);
    send_from_many_peers(&[(4, Kind::Request, 70 * KIB), (4, Kind::Download, 70 * KIB)]).await;
    let pauses = log.with_message("frame paused").len();
    assert!(pauses > 0);
    assert_eq!(log.with_message("frame resumed").len(), pauses);
    if is_long() {
        send_from_many_peers(
            &[Kind::Message, Kind::Request, Kind::Upload, Kind::Download].map(|kind| (2, kind, 250 * KIB)),
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn frames_on_shared_streams_end_while_many_peers_exhaust_their_budget() {
    let batches = |size| [(7, Kind::Message, size), (1, Kind::Request, size)];
    send_from_many_peers(&batches(60 * KIB)).await;
    if !is_long() {
        return;
    }
    let beside = [(3, Kind::Request, 200 * KIB), (2, Kind::Upload, 70 * KIB), (2, Kind::Broadcast, 60 * KIB)];
    send_from_many_peers(&[&batches(60 * KIB)[..], &beside].concat()).await;
    // With their headers, these frames exceed 64 KiB.
    let mut config = Config::default();
    config.quic.message_streams = 16;
    send_from_many_peers_with(config, &[(15, Kind::Message, 64 * KIB - 1), (1, Kind::Request, 64 * KIB - 1)]).await;
    for (large_from, size) in
        [(8 * KIB, 60 * KIB), (256 * KIB, 127 * KIB), (256 * KIB, 129 * KIB), (256 * KIB, 200 * KIB)]
    {
        let mut config = Config::default();
        config.flow_control.large_message_size = large_from;
        send_from_many_peers_with(config, &batches(size)).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn large_frames_on_shared_streams_pause_between_small_ones() {
    let mut config = Config::default();
    config.quic.message_streams = 4;
    config.flow_control.large_message_size = 200 * KIB;
    let batches = [
        (3, Kind::Message, 140 * KIB),
        (1, Kind::Request, 140 * KIB),
        (2, Kind::Request, 220 * KIB),
        (4, Kind::Message, 20 * KIB),
        (2, Kind::Response, 150 * KIB),
        (1, Kind::Upload, 150 * KIB),
    ];
    send_from_many_peers_with(config, &batches).await;
}

async fn send_from_many_peers(batches: &[(usize, Kind, usize)]) {
    send_from_many_peers_with(Config::default(), batches).await;
}

async fn send_from_many_peers_with(config: Config, batches: &[(usize, Kind, usize)]) {
    let peers = 30;
    let mut configs = vec![config; 1 + peers];
    configs[0] = Config::default();
    configs[0].max_message_size = 256 * KIB;
    configs[0].flow_control.large_message_budget = 4096 * KIB;
    configs[0].flow_control.large_message_budget_per_peer = 512 * KIB;
    let mut traffic = Traffic::new(1, 10, millis(20), &configs).await;
    let mut flows = Vec::new();
    for from in 1..=peers {
        for (count, kind, size) in batches {
            flows.extend(traffic.start_many(*count, Plan { from, to: 0, values: 4, ..Plan::endless(*kind, *size) }));
        }
    }
    for flow in flows {
        within(secs(60), flow.has_read(4)).await;
    }
    traffic.stop().await;
}
