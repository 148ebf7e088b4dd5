//! Clusters whose nodes start, stop and crash while they use all features of the library. After each phase, the results
//! that were reported to the callers must match the state of the cluster.
//!
//! A seed determines the requests and the faults, but not every QUIC packet. The tests therefore check guarantees, not
//! timing.

mod connections;
mod model;
mod run;

use kit::test_env::{is_long, seeds};
use kit::{millis, secs};
use run::Run;

fn tasks() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

/// A cluster grows from one node to six and shrinks to one again, by shutdowns and crashes in turn, under load. The
/// state is checked after each step. `LONG_TESTS=1` repeats this with up to ten nodes.
#[tokio::test(start_paused = true)]
async fn cluster_stays_consistent_while_growing_and_shrinking() {
    let (cycles, max) = if is_long() { (10, 10) } else { (1, 6) };
    let baseline = tasks();
    for seed in seeds(146..147) {
        let mut run = Run::new(seed);
        run.start(1).await;
        let mut is_kill = false;
        for _ in 0..cycles {
            while run.nodes.len() < max {
                let host = run.free_host();
                run.start(host).await;
                run.run_load(secs(2)).await;
                run.settle_and_check().await;
            }
            while run.nodes.len() > 1 {
                let host = run.random_host();
                if is_kill {
                    run.kill(host)
                } else {
                    run.stop(host)
                }
                is_kill = !is_kill;
                run.run_load(secs(3)).await;
                run.settle_and_check().await;
            }
        }
        run.pause(millis(1)).await;
        run.end(baseline).await;
    }
}

/// Random requests and faults among three to seven nodes. At each check, the results that were reported to the callers
/// match the state of every node, and each mailbox has received the messages that were reported as delivered.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn reported_results_match_cluster_state_under_faults() {
    const MAX_NODES: usize = 7;
    for seed in seeds(1..2) {
        let mut run = Run::new(seed);
        let size = run.rng.usize(3..=MAX_NODES);
        while run.nodes.len() < size {
            let host = run.free_host();
            run.start(host).await;
        }
        run.settle_and_check().await;
        for _ in 0..3 {
            for _ in 0..80 {
                run.random_step(MAX_NODES).await;
            }
            run.settle_and_check().await;
        }
        run.end(0).await;
    }
}

/// Three to seven nodes are partitioned repeatedly under load. After the last heal they see each other and agree on all
/// names.
#[tokio::test(start_paused = true)]
async fn nodes_agree_after_repeated_partitions() {
    for seed in seeds(1..2) {
        let mut run = Run::new(seed);
        for host in 1..=run.rng.u8(3..=7) {
            run.start(host).await;
        }
        run.settle_and_check().await;
        let times = run.rng.u8(3..=6);
        run.partitions(times).await;
        run.end(0).await;
    }
}

/// Nine nodes are split into two sides and a single node, all of which continue. While they reconnect, one node shuts
/// down, one is killed, two start and one restarts. In the end, all nodes agree on the members and the names.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn nodes_agree_after_partition_crashes_and_restarts() {
    let mut run = Run::new(146);
    for host in 1..=9 {
        run.start(host).await;
    }
    run.settle_and_check().await;
    run.run_load(secs(2)).await;
    run.cut(&[1, 2, 3, 4], &[5, 6, 7, 8, 9]);
    run.cut(&[5, 6, 7, 8], &[9]);
    run.run_load(secs(2)).await;
    run.kill(4);
    // By now, each side has declared the other nodes dead.
    run.pause(secs(30)).await;
    run.run_load(secs(3)).await;
    run.heal();
    run.run_load(millis(200)).await;
    run.stop(2);
    run.kill(7);
    run.start(10).await;
    run.run_load(millis(500)).await;
    run.start(4).await;
    run.start(11).await;
    run.run_load(secs(5)).await;
    run.settle_and_check().await;
    assert_eq!(run.hosts(), [1, 3, 4, 5, 6, 8, 9, 10, 11]);
    let lost: u64 = run.nodes.values().map(|running| running.node.stats().registry.lost).sum();
    assert!(lost > 0, "SEED={}: no name conflict occurred", run.seed);
    run.end(0).await;
    println!("{lost} names were lost to an older claim");
}
