//! After a short outage, a busy connection returns as fast as a quiet one.

use std::time::Duration;

use distribute::Node;
use distribute::sim::Conditions;
use kit::transfer::{Load, Transfer, path};
use kit::{World, ip, millis, secs};
use tokio::time::{Instant, sleep};

const SMALL: Load = Load::Messages(1024);

/// A path of 2 Mbit/s and 20 ms, whose queue makes the round trip of a transfer ten times as long.
fn slow_path() -> Conditions {
    path(2, millis(20)).queue(50_000)
}

fn world(seed: u64, path: &Conditions) -> World {
    let world = World::new(seed);
    world.network.set_conditions(path.clone());
    world
}

#[derive(Clone, Copy, Debug)]
enum Cut {
    BothWays,
    /// Only the data of the transfer is lost.
    Forward,
    /// Only its acknowledgements are lost.
    Backward,
}

/// Interrupts a transfer. Returns the time after the outage until further data arrives.
async fn pause_after(world: &World, [from, to]: [&Node; 2], load: Load, cut: Cut, outage: Duration) -> Duration {
    let mut transfer = Transfer::start(from, to, load);
    sleep(secs(2)).await;
    match cut {
        Cut::BothWays => world.network.cut(ip(1), ip(2)),
        Cut::Forward => world.network.cut_one_way(ip(1), ip(2)),
        Cut::Backward => world.network.cut_one_way(ip(2), ip(1)),
    }
    sleep(outage).await;
    world.network.heal_all();
    let healed = Instant::now();
    let before = transfer.received();
    while transfer.received() == before {
        sleep(millis(10)).await;
    }
    let pause = healed.elapsed();
    // A suspicion would end within this time.
    sleep(secs(3)).await;
    assert!(transfer.received() > before);
    assert_eq!([from, to].map(|node| node.stats().events.sessions_ended), [0, 0]);
    pause
}

async fn pause_of_members(seed: u64, path: &Conditions, load: Load, cut: Cut, outage: Duration) -> Duration {
    let world = world(seed, path);
    let nodes = world.cluster(2).await;
    pause_after(&world, [&nodes[0], &nodes[1]], load, cut, outage).await
}

#[tokio::test(start_paused = true)]
async fn upload_resumes_within_a_second() {
    let pause = pause_of_members(1, &slow_path(), SMALL, Cut::BothWays, secs(4)).await;
    assert!(pause < secs(1), "{pause:?}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn transfers_of_members_resume_within_a_second() {
    let mut late = Vec::new();
    for seed in kit::test_env::seeds(1..2) {
        for path in [slow_path(), path(2, millis(20)), path(4, millis(100))] {
            for load in [SMALL, Load::Stream] {
                for cut in [Cut::BothWays, Cut::Forward, Cut::Backward] {
                    for outage in [1200, 2300, 4000].map(millis) {
                        let pause = pause_of_members(seed, &path, load, cut, outage).await;
                        if pause >= secs(1) {
                            late.push(format!("seed {seed}, {path:?}, {load:?}, {cut:?}, {outage:?}: {pause:?}"));
                        }
                    }
                }
            }
        }
    }
    assert!(late.is_empty(), "\n{}\n", late.join("\n"));
}

/// Paths whose queue would hold a second or more.
#[cfg(feature = "full")]
fn deep_paths() -> [Conditions; 2] {
    [slow_path().queue(256 << 10), slow_path().bandwidth(16_000).queue(64 << 10)]
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn upload_hardly_delays_the_detection_of_a_crash() {
    for path in deep_paths() {
        let world = world(1, &path);
        let nodes = world.cluster(2).await;
        let _upload = Transfer::start(&nodes[0], &nodes[1], SMALL);
        sleep(secs(12)).await;
        world.network.kill(ip(2));
        sleep(secs(7)).await;
        let member = nodes[0].membership().member(nodes[1].name());
        assert!(member.is_none_or(|member| !member.state.is_live()), "{path:?}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn upload_moves_to_a_relay_despite_its_queue() {
    for (path, limit) in deep_paths().into_iter().zip([secs(3), secs(7)]) {
        let world = World::with_fallback(1);
        world.network.set_conditions(path.clone());
        let nodes = world.cluster(3).await;
        let mut upload = Transfer::start(&nodes[1], &nodes[2], SMALL);
        sleep(secs(12)).await;
        world.network.cut(ip(2), ip(3));
        sleep(secs(1)).await;
        let before = upload.received();
        sleep(limit - secs(1)).await;
        assert!(upload.received() > before, "{path:?}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn transfers_in_both_directions_cause_no_suspicion() {
    for seed in 0..3 {
        let world = World::with_fallback(seed);
        let nodes = world.cluster(3).await;
        world.network.set_conditions(path(1, millis(100)).bandwidth(16_000).queue(64 << 10));
        let _transfers =
            [(1, 2), (2, 1)].map(|(from, to)| Transfer::start(&nodes[from], &nodes[to], Load::Messages(8192)));
        sleep(secs(60)).await;
        assert!(nodes.iter().all(|node| node.stats().membership.suspicions == 0), "seed {seed}");
    }
}

/// As between the nodes of a large cluster that are no neighbours. Only the liveness timeout limits such an outage.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn transfers_without_probes_resume_within_a_second() {
    let mut late = Vec::new();
    for load in [SMALL, Load::Stream] {
        for cut in [Cut::BothWays, Cut::Forward, Cut::Backward] {
            for outage in [1000, 1700, 2300, 5000, 8500].map(millis) {
                let world = world(1, &slow_path());
                let (from, to) = world.pair_without_probes().await;
                let pause = pause_after(&world, [&from, &to], load, cut, outage).await;
                if pause >= secs(1) {
                    late.push(format!("{load:?}, {cut:?}, {outage:?}: {pause:?}"));
                }
            }
        }
    }
    assert!(late.is_empty(), "\n{}\n", late.join("\n"));
}
