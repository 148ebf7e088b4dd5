//! Transfers on long, lossy and reordering paths. The rates are low, because the time of a test follows the number of
//! its packets. `cargo bench --bench paths` measures faster paths.

use std::ops::Range;
use std::time::Duration;

use distribute::config::CongestionControl;
use distribute::node::NodeBuilder;
use distribute::sim::Conditions;
use distribute::stats::ConnectionStats;
use distribute::{Config, Node};
use kit::runs::{Spread, spreads};
use kit::transfer::{Load, Transfer, call_for, path};
use kit::{World, config_without_probes, ip, millis, secs};
use tokio::time::sleep;

const MIB: usize = 1024 * 1024;
const SMALL: Load = Load::Messages(8 * 1024);
const LARGE: Load = Load::Messages(MIB);

fn connection(from: &Node, to: &Node) -> Option<ConnectionStats> {
    from.stats().peers.into_iter().find(|peer| peer.id == to.id())?.connection
}

fn world(conditions: &Conditions) -> World {
    let world = World::new(kit::test_env::seeds(1..2).start);
    world.network.set_conditions(conditions.clone());
    world
}

async fn start(world: &World, host: u8, change: impl FnOnce(&mut Config)) -> Node {
    let mut config = config_without_probes();
    change(&mut config);
    world.builder("n", host).config(config).start().await.unwrap()
}

type Flow = (Transfer, Node, Node);

/// Starts a transfer between two new nodes. All flows share one bottleneck.
async fn start_flow(world: &World, port: u16, control: CongestionControl, load: Load) -> Flow {
    let mut config = Config::default();
    config.quic.congestion_control = control;
    let node = |host| world.builder_at("n", (ip(host), port).into()).config(config.clone()).start();
    let from = node(1).await.unwrap();
    let to = node(2).await.unwrap();
    (Transfer::start(&from, &to, load), from, to)
}

/// Returns the share of the path that a transfer has after `warm_up`, and the median of calls beside it in round trips.
async fn measure(from: &Node, to: &Node, path: &Conditions, load: Load, [warm_up, time]: [Duration; 2]) -> (f64, f64) {
    let mut transfer = Transfer::start(from, to, load);
    sleep(warm_up).await;
    let before = transfer.received();
    let calls = call_for(from, to, time).await;
    assert!(connection(from, to).unwrap().bytes_sent > transfer.received(), "the connection was replaced");
    let rate = (transfer.received() - before) as f64 / time.as_secs_f64();
    (rate / path.bandwidth.unwrap() as f64, calls[calls.len() / 2].div_duration_f64(2 * path.latency))
}

async fn assert_fills(path: &Conditions, load: Load, times: [Duration; 2], max_call: f64) {
    let world = world(path);
    let (from, to) = world.pair().await;
    let (share, call) = measure(&from, &to, path, load, times).await;
    assert!(share > 0.8 && call <= max_call, "{load:?}: {share} of the path, calls take {call} round trips");
    let stats = world.network.stats();
    assert!(stats.queue_full * 50 < stats.delivered, "{load:?}: {stats:?}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_fills_a_path_with_random_loss() {
    for load in [SMALL, Load::Messages(MIB / 4), Load::Stream] {
        assert_fills(&path(20, millis(40)).loss(0.01), load, [secs(2), secs(4)], 1.5).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_fills_a_path_that_reorders_packets() {
    assert_fills(&path(20, millis(40)).jitter(millis(5)), SMALL, [secs(1), secs(2)], 2.5).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_adapts_to_a_policer() {
    let path = path(20, millis(40)).policer(100_000);
    let run = async |world: World, offset| {
        world.network.set_conditions(path.clone());
        let (from, to) = world.pair().await;
        let (share, call) = measure(&from, &to, &path, SMALL, [secs(2) + offset, secs(10)]).await;
        let dropped = world.network.stats().queue_full as f64 / connection(&from, &to).unwrap().packets_sent as f64;
        [share, call, dropped]
    };
    let [share, call, dropped] = spreads(1..5, ["share at a policer", "call in round trips", "dropped"], run).await;
    assert!(share.min > 0.8 && call.max < 1.1);
    assert!(dropped.mean < 0.04 && dropped.max < 0.05);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_tolerates_loss_that_a_smaller_window_does_not_lower() {
    // With the last seed, bursts of losses cause several reductions in a row.
    for seeds in [1..3, 74..75] {
        assert_share_with_each_seed(&path(30, millis(60)).loss(0.03), seeds, 0.7).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_keeps_the_queue_short_for_calls() {
    let path = path(20, millis(40)).queue(200_000);
    let run = async |world: World, offset| {
        world.network.set_conditions(path.clone());
        let (from, to) = world.pair().await;
        measure(&from, &to, &path, SMALL, [secs(1) + offset, secs(3)]).await.into()
    };
    let [share, call] = spreads(1..5, ["share beside calls", "call in round trips"], run).await;
    assert!(share.min > 0.93 && call.max < 1.4);
}

/// Returns the ratio of two transfers over 15 s: one with the default controller, and one with plain CUBIC.
async fn ratio_to_cubic(path: Conditions, has_calls: bool) -> Spread {
    let run = async |world: World, offset: Duration| {
        world.network.set_conditions(path.clone());
        let (mut ours, from, to) = start_flow(&world, 1, CongestionControl::LossTolerant, SMALL).await;
        // A flow that starts later than the first round trips needs minutes for its share, also beside CUBIC.
        sleep(offset / 25).await;
        let mut cubic = start_flow(&world, 2, CongestionControl::Cubic, SMALL).await;
        if has_calls {
            call_for(&from, &to, secs(15)).await;
        } else {
            sleep(secs(15)).await;
        }
        [ours.received() as f64 / cubic.0.received() as f64]
    };
    let [ratio] = spreads(1..5, ["ratio to CUBIC"], run).await;
    ratio
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_beside_calls_keeps_its_share_against_plain_cubic() {
    let ratio = ratio_to_cubic(path(10, millis(40)), true).await;
    assert!((0.67..1.5).contains(&ratio.mean));
    assert!(ratio.min > 0.5 && ratio.max < 2.0);
}

/// Runs a transfer beside calls on each path in turn, for 3 s. Returns its share of the last one.
async fn share_after_changes(paths: &[Conditions]) -> Spread {
    let run = async |world: World, offset| {
        world.network.set_conditions(paths[0].clone());
        let (mut transfer, from, to) = start_flow(&world, 1, CongestionControl::LossTolerant, Load::Stream).await;
        call_for(&from, &to, offset).await;
        let mut share = 0.0;
        for path in paths {
            world.network.set_conditions(path.clone());
            let before = transfer.received();
            call_for(&from, &to, secs(3)).await;
            share = (transfer.received() - before) as f64 / (3 * path.bandwidth.unwrap()) as f64;
        }
        [share]
    };
    let [share] = spreads(1..7, [&format!("share of the last of {} paths", paths.len())], run).await;
    share
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_keeps_its_rate_when_a_lossy_route_becomes_longer() {
    let paths = [40, 80].map(|rtt| path(16, millis(rtt)).loss(0.01));
    assert!(share_after_changes(&paths).await.min > 0.5);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_beside_calls_speeds_up_on_a_slightly_longer_route() {
    let paths = [(5, 100), (5, 118), (16, 118), (16, 118)].map(|(mbit, rtt)| path(mbit, millis(rtt)).queue(200_000));
    let share = share_after_changes(&paths).await;
    assert!(share.mean > 0.8 && share.min > 0.6);
}

/// Asserts the share of the path that a transfer has with each seed, after its start.
async fn assert_share_with_each_seed(path: &Conditions, seeds: Range<u64>, min_share: f64) {
    for seed in kit::test_env::seeds(seeds) {
        let world = World::new(seed);
        world.network.set_conditions(path.clone());
        let (from, to) = world.pair().await;
        let (share, _) = measure(&from, &to, path, Load::Stream, [secs(2), secs(4)]).await;
        assert!(share > min_share, "seed {seed}: {share} of the path");
    }
}

/// With about half of the seeds, a reordered packet of the handshake ends the slow start of CUBIC.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn rate_with_jitter_does_not_depend_on_the_seed() {
    assert_share_with_each_seed(&path(30, millis(40)).jitter(millis(10)), 1..5, 0.85).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_fills_a_path_with_loss_jitter_and_late_packets() {
    assert_share_with_each_seed(&path(20, millis(40)).loss(0.01).jitter(millis(5)).reorder(0.05), 1..3, 0.8).await;
}

/// The path holds 7.5 MB. The measurement covers the losses at the end of slow start. A call whose packet is lost takes
/// four round trips, so it lasts long enough for a median of five calls.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn windows_grow_on_a_long_path() {
    let path = path(100, millis(600));
    for load in [SMALL, Load::Messages(MIB / 16), LARGE] {
        let world = world(&path);
        let (from, to) = world.pair().await;
        let (share, call) = measure(&from, &to, &path, load, [secs(15), secs(7)]).await;
        assert!(share > 0.5 && call <= 2.5, "{load:?}: {share} of the path, calls take {call} round trips");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn plain_cubic_slows_down_at_random_loss() {
    let path = path(20, millis(40)).loss(0.01);
    let world = world(&path);
    let from = start(&world, 1, |config| config.quic.congestion_control = CongestionControl::Cubic).await;
    let (share, _) = measure(&from, &world.node("b", 2).await, &path, SMALL, [secs(2), secs(4)]).await;
    assert!((0.05..0.3).contains(&share), "{share}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn congested_path_is_shared_with_plain_cubic() {
    let ratio = ratio_to_cubic(path(10, millis(40)), false).await;
    assert!(ratio.min > 0.5 && ratio.max < 2.0);
}

/// CUBIC keeps at least a quarter of the line.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn policed_path_is_shared_with_plain_cubic() {
    let ratio = ratio_to_cubic(path(20, millis(40)).policer(100_000), false).await;
    assert!(ratio.mean < 3.0 && ratio.min > 0.5);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn transfer_fills_a_path_with_heavy_random_loss() {
    for (mbit, rtt, loss) in [(20, 40, 0.05), (100, 150, 0.03)] {
        let path = path(mbit, millis(rtt)).loss(loss);
        let run = async |world: World, _| {
            world.network.set_conditions(path.clone());
            let (from, to) = world.pair().await;
            [measure(&from, &to, &path, Load::Stream, [secs(10), secs(10)]).await.0]
        };
        let [share] = spreads(1..4, [&format!("share of {mbit} Mbit/s at a loss of {loss}")], run).await;
        assert!(share.mean > 0.85 && share.min > 0.75);
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn transfers_empty_the_queue_of_a_path_that_has_slowed_down() {
    let fast = path(50, millis(40));
    for (load, connections) in [(SMALL, 1), (Load::Stream, 1), (Load::Messages(100_000), 1), (SMALL, 3)] {
        let world = world(&fast);
        let mut flows = Vec::new();
        for port in 1..=connections {
            flows.push(start_flow(&world, port, CongestionControl::LossTolerant, load).await);
        }
        sleep(secs(2)).await;
        world.network.set_conditions(fast.clone().bandwidth(62_500));
        sleep(secs(30)).await;
        let received = |flows: &mut [Flow]| flows.iter_mut().map(|flow| flow.0.received()).sum::<u64>();
        let before = received(&mut flows);
        let calls = call_for(&flows[0].1, &flows[0].2, secs(120)).await;
        let after = received(&mut flows);
        let share = (after - before) as f64 / (120.0 * 62_500.0);
        let median = calls[calls.len() / 2];
        kit::print_measurement(format!("{connections} x {load:?}: {share:.2} of the path, calls take {median:?}"));
        assert!(share > 0.85 && median <= secs(1) && calls.last() < Some(&secs(3)), "{:?}", calls.last());
        world.network.set_conditions(fast.clone());
        sleep(secs(3)).await;
        assert!(received(&mut flows) - after > 6_250_000, "the rate does not recover");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn long_queue_of_plain_cubic_does_not_starve_a_transfer() {
    let run = async |world: World, _| {
        world.network.set_conditions(path(1, millis(40)).queue(250_000));
        let mut ours = start_flow(&world, 1, CongestionControl::LossTolerant, SMALL).await;
        let mut cubic = start_flow(&world, 2, CongestionControl::Cubic, SMALL).await;
        sleep(secs(400)).await;
        [ours.0.received() as f64 / cubic.0.received() as f64]
    };
    let [ratio] = spreads(1..9, ["ratio to CUBIC in a queue of 2 s"], run).await;
    assert!((0.4..2.0).contains(&ratio.mean) && ratio.min > 0.2);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn each_window_setting_limits_a_transfer() {
    let changes: [fn(&mut Config); 4] = [
        |config| config.quic.stream_window = 100_000,
        |config| config.quic.send_window = 100_000,
        |config| config.flow_control.max_window = 100_000,
        |config| config.flow_control.window_budget_per_peer = 100_000,
    ];
    // The path holds 500 kB.
    let path = path(20, millis(200));
    for (index, change) in changes.into_iter().enumerate() {
        let world = world(&path);
        let (from, to) = (start(&world, 1, change).await, start(&world, 2, change).await);
        let (share, _) = measure(&from, &to, &path, SMALL, [secs(3), secs(2)]).await;
        assert!((0.05..0.22).contains(&share), "{index}: {share}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn peers_whose_transfers_have_ended_do_not_slow_down_the_next_one() {
    transfer_beside_idle_senders(|peer| peer).await;
}

/// Such members keep the connections to their relay open.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn outbound_only_members_whose_transfers_have_ended_do_not_slow_down_the_next_one() {
    transfer_beside_idle_senders(NodeBuilder::outbound_only).await;
}

/// The budgets are small, so that a few peers can exhaust them.
async fn transfer_beside_idle_senders(kind: fn(NodeBuilder) -> NodeBuilder) {
    let path = path(10, millis(100));
    let world = world(&path);
    let to = start(&world, 1, |config| {
        config.max_message_size = MIB / 4;
        let flow = &mut config.flow_control;
        (flow.large_message_budget, flow.large_message_budget_per_peer, flow.window_budget) = (MIB, MIB, MIB);
    })
    .await;
    let mut idle = Vec::new();
    for host in 2..8 {
        let from = kind(world.builder("n", host)).config(config_without_probes()).start().await.unwrap();
        let mut inbox = to.mailbox::<distribute::Bytes>();
        let address = inbox.address().bind(&from);
        let sending = kit::send_all(&address, vec![vec![0; 8192].into(); 150]);
        let reading = async {
            for _ in 0..150 {
                inbox.recv().await.unwrap();
            }
        };
        assert_eq!(tokio::join!(sending, reading).0, Ok(()));
        idle.push((from, inbox));
    }
    sleep(secs(6)).await;
    let (share, _) = measure(&start(&world, 9, |_| {}).await, &to, &path, SMALL, [secs(4), secs(2)]).await;
    assert!(share > 0.85, "{share}");
    for (from, _) in &idle {
        to.connect(from.name()).await.unwrap();
    }
    assert_eq!(to.stats().events.sessions_ended, 0);
}

/// Connects two nodes twice. Returns the MTU of each connection, and the bytes that the dialler has sent on it.
async fn search_mtu(interface: usize, path: usize, change: fn(&mut Config)) -> [(u16, u64); 2] {
    let world = world(&Conditions::default().mtu(interface));
    world.network.set_conditions_between(ip(1), ip(2), Conditions::default().mtu(path));
    let (from, to) = (start(&world, 1, change).await, start(&world, 2, change).await);
    let connect = async || {
        from.connect(to.name()).await.unwrap();
        sleep(secs(5)).await;
        let stats = connection(&from, &to).unwrap();
        from.disconnect(to.name()).await;
        (stats.mtu, stats.bytes_sent)
    };
    [connect().await, connect().await]
}

#[tokio::test(start_paused = true)]
async fn large_packets_are_found_and_only_the_first_search_is_expensive() {
    let [(mtu, ethernet), _] = search_mtu(1472, 1472, |_| {}).await;
    let [(_, limited), _] = search_mtu(8972, 8972, |config| config.quic.max_mtu = 1452).await;
    assert!(mtu == 1472 && ethernet < limited + 500, "{mtu}: {ethernet} and {limited} bytes");
    for (path, mtus) in [(8972, [6500, 6500]), (1472, [1446, 1472])] {
        let [first, second] = search_mtu(8972, path, |_| {}).await;
        assert_eq!([first.0, second.0], mtus);
        assert!(second.1 < ethernet + 1500 && first.1 < ethernet + 40_000, "{first:?} {second:?} {ethernet}");
    }
    assert!((3900..=4000).contains(&search_mtu(8972, 4000, |_| {}).await[1].0));
    assert_eq!(search_mtu(8972, 8972, |config| config.quic.max_mtu = 3000).await[0].0, 3000);
}

/// The search for large packets tries no size below 1281 bytes.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn narrow_path_behind_a_jumbo_interface_is_remembered() {
    for path in [1200, 1252, 1280, 1281] {
        let [_, ethernet] = search_mtu(1472, path, |_| {}).await;
        let [_, jumbo] = search_mtu(8972, path, |_| {}).await;
        assert!(jumbo.0 == ethernet.0 && jumbo.1 < ethernet.1 + 1500, "{path}: {jumbo:?} {ethernet:?}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfer_continues_when_the_path_stops_carrying_large_packets() {
    let path = path(20, millis(10));
    let world = world(&path.clone().mtu(8972));
    let (from, to) = world.pair().await;
    from.connect(to.name()).await.unwrap();
    sleep(secs(1)).await;
    let mut transfer = Transfer::start(&from, &to, SMALL);
    sleep(secs(1)).await;
    assert_eq!(connection(&from, &to).unwrap().mtu, 6500);
    world.network.set_conditions(path);
    let before = transfer.received();
    sleep(secs(2)).await;
    assert!(transfer.received() - before > 2_500_000, "{}", transfer.received() - before);
}
