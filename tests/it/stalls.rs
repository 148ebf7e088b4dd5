//! Two near nodes that send large values to each other do not wait for a probe timeout, which takes over 25 ms.

#![cfg(feature = "full")]

use std::time::Duration;

use distribute::sim::Conditions;
use distribute::{Bytes, Method, Node};
use futures_util::future::join_all;
use kit::transfer::{Load, Transfer};
use kit::{World, millis, secs};
use tokio::time::sleep;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const ECHO: Method<Bytes, Bytes> = Method::new("echo");

/// The timers round its round trip up to 2 ms, which is the longest one without stalls.
fn lan() -> Conditions {
    Conditions::default().bandwidth(125_000_000).latency(Duration::from_micros(250)).queue(250_000)
}

async fn pair(path: Conditions) -> (World, [Node; 2]) {
    let world = World::new(kit::test_env::seeds(1..2).start);
    world.network.set_conditions(path);
    let nodes: [Node; 2] = world.pair().await.into();
    for node in &nodes {
        node.handle_inline(ECHO, |bytes| bytes).unwrap();
    }
    nodes[0].connect(nodes[1].name()).await.unwrap();
    sleep(secs(1)).await;
    (world, nodes)
}

async fn echo(from: &Node, to: &Node, size: usize) {
    assert_eq!(from.call(to.name(), ECHO, vec![0; size].into()).await.unwrap().len(), size);
}

/// Returns the longest time in which no packet arrives during an exchange.
async fn longest_silence(world: &World, exchange: impl Future) -> Duration {
    let mut longest = Duration::ZERO;
    let listen = async {
        let mut silence = Duration::ZERO;
        loop {
            let before = world.network.stats().delivered;
            sleep(millis(1)).await;
            let is_silent = world.network.stats().delivered == before;
            silence = if is_silent { silence + millis(1) } else { Duration::ZERO };
            longest = longest.max(silence);
        }
    };
    tokio::select! {
        biased;
        _ = exchange => {}
        () = listen => {}
    }
    longest
}

/// Each node fills its window before it has a packet of the other one to acknowledge.
#[tokio::test(start_paused = true)]
async fn calls_that_cross_do_not_stall() {
    for (mtu, latency) in [(1500, 0), (1500, 1), (8972, 0), (8972, 1)] {
        for size in [16 * KIB, 64 * KIB, 256 * KIB, MIB, 4 * MIB] {
            let (world, [a, b]) = pair(Conditions::default().mtu(mtu).latency(millis(latency))).await;
            for round in 0..4 {
                let calls = async { tokio::join!(biased; echo(&a, &b, size), echo(&b, &a, size)) };
                let silence = longest_silence(&world, calls).await;
                assert!(silence < millis(10), "MTU {mtu}, {latency} ms, {size} bytes, round {round}: {silence:?}");
                sleep(millis(100)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_do_not_stall() {
    for (size, callers) in [(16 * KIB, 64), (256 * KIB, 8), (MIB, 4)] {
        let (world, [a, b]) = pair(lan()).await;
        let call = async |_| {
            for _ in 0..8 * MIB / size / callers {
                echo(&a, &b, size).await;
            }
        };
        let silence = longest_silence(&world, join_all((0..callers).map(call))).await;
        assert!(silence < millis(10), "{callers} callers with {size} bytes: {silence:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn transfers_in_both_directions_do_not_stall() {
    for load in [Load::Messages(16 * KIB), Load::Messages(MIB), Load::Stream] {
        assert_no_stall_in_both_directions(lan(), load, millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn transfers_that_overflow_both_queues_do_not_stall() {
    let path = lan().bandwidth(12_500_000).queue(32_000);
    assert_no_stall_in_both_directions(path, Load::Messages(MIB), secs(1)).await;
}

async fn assert_no_stall_in_both_directions(path: Conditions, load: Load, time: Duration) {
    let (world, [a, b]) = pair(path).await;
    let mut transfers = [Transfer::start(&a, &b, load), Transfer::start(&b, &a, load)];
    let silence = longest_silence(&world, sleep(time)).await;
    assert!(silence < millis(10), "{load:?}: {silence:?}");
    assert!(transfers.iter_mut().all(|transfer| transfer.received() > MIB as u64));
}
