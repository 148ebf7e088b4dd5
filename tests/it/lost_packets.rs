//! A lost packet delays only the traffic that must follow it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribute::sim::Conditions;
use distribute::{Method, Node};
use kit::{World, millis, secs};
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const ECHO: Method<u64, u64> = Method::new("echo");
const RTT: Duration = Duration::from_millis(40);
const INTERVAL: Duration = Duration::from_millis(5);
const COUNT: u64 = 500;

/// Returns connected nodes on a path that loses 3 % of the packets in each direction.
async fn lossy_pair() -> (World, Node, Node) {
    let world = World::new(kit::test_env::seeds(1..2).start);
    let path = Conditions::default().latency(RTT / 2);
    world.network.set_conditions(path.clone());
    let (from, to) = world.pair_without_probes().await;
    to.handle(ECHO, |n| async move { n }).unwrap();
    from.call(to.name(), ECHO, 0).await.unwrap();
    sleep(secs(1)).await;
    world.network.set_conditions(path.loss(0.03));
    (world, from, to)
}

/// Starts calls that do not wait for each other. Each task returns its latency.
async fn start_calls(from: &Node, to: &Node) -> JoinSet<Duration> {
    let mut calls = JoinSet::new();
    for n in 0..COUNT {
        let from = from.clone();
        let to = to.name().clone();
        calls.spawn(async move {
            let start = Instant::now();
            assert_eq!(from.call(&to, ECHO, n).await, Ok(n));
            start.elapsed()
        });
        sleep(INTERVAL).await;
    }
    calls
}

/// Returns the percentage of the latencies that exceed that of the path by half a round trip.
fn percent_late(latencies: &[Duration], path: Duration) -> usize {
    let percent = 100 * latencies.iter().filter(|latency| **latency > path + RTT / 2).count() / latencies.len();
    kit::print_measurement(format!("{percent} % are late"));
    percent
}

/// 6 % of the calls lose a packet of their own.
#[tokio::test(start_paused = true)]
async fn calls_do_not_wait_for_each_other_also_after_a_pause() {
    let (_world, from, to) = lossy_pair().await;
    for _ in 0..2 {
        let latencies = start_calls(&from, &to).await.join_all().await;
        assert!(percent_late(&latencies, RTT) < 15);
        sleep(secs(7)).await;
    }
    assert_eq!(from.stats().events.sessions_ended, 0);
}

#[tokio::test(start_paused = true)]
async fn calls_do_not_wait_for_each_other_after_their_route_has_become_longer() {
    let world = World::new(kit::test_env::seeds(1..2).start);
    let (from, to) = world.pair().await;
    to.handle(ECHO, |n| async move { n }).unwrap();
    from.call(to.name(), ECHO, 0).await.unwrap();
    world.network.set_conditions(Conditions::default().latency(RTT / 2).loss(0.03));
    for _ in 0..2 {
        start_calls(&from, &to).await.join_all().await;
    }
    let latencies = start_calls(&from, &to).await.join_all().await;
    assert!(percent_late(&latencies, RTT) < 15);
}

#[tokio::test(start_paused = true)]
async fn graceful_close_ends_all_call_streams() {
    let (world, from, to) = lossy_pair().await;
    start_calls(&from, &to).await.join_all().await;
    world.network.set_conditions(Conditions::default().latency(RTT / 2));
    let start = Instant::now();
    from.disconnect(to.name()).await;
    assert!(start.elapsed() < millis(500), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn casts_between_calls_keep_their_order() {
    const NOTE: Method<u64, ()> = Method::new("note");
    let (_world, from, to) = lossy_pair().await;
    let (notes, mut received) = unbounded_channel();
    to.handle_inline(NOTE, move |n| notes.send(n).unwrap()).unwrap();
    let casting = async {
        for n in 0..COUNT {
            from.call(to.name(), NOTE, n).cast().await.unwrap();
            sleep(millis(3)).await;
        }
    };
    tokio::join!(casting, start_calls(&from, &to)).1.join_all().await;
    for n in 0..COUNT {
        assert_eq!(received.recv().await, Some(n));
    }
}

#[tokio::test(start_paused = true)]
async fn call_stays_behind_a_cast() {
    const SWAP: Method<u64, u64> = Method::new("swap");
    let (_world, from, to) = lossy_pair().await;
    let value = AtomicU64::new(0);
    to.handle_inline(SWAP, move |n| value.swap(n, Ordering::Relaxed)).unwrap();
    // These calls open the further streams.
    start_calls(&from, &to).await.join_all().await;
    for n in 1..200 {
        from.call(to.name(), SWAP, n).cast().await.unwrap();
        // The call gets another packet.
        sleep(millis(1)).await;
        assert_eq!(from.call(to.name(), SWAP, 0).await, Ok(n));
    }
}

/// QUIC repeats the cast with growing delays, so it can arrive long after the path has returned.
#[tokio::test(start_paused = true)]
async fn call_stays_behind_a_cast_that_falls_into_a_gap() {
    const SWAP: Method<u64, u64> = Method::new("swap");
    let world = World::new(kit::test_env::seeds(1..2).start);
    let path = Conditions::default().latency(millis(5));
    world.network.set_conditions(path.clone().loss(0.03));
    let (from, to) = world.pair_without_probes().await;
    let value = AtomicU64::new(0);
    to.handle_inline(SWAP, move |n| value.swap(n, Ordering::Relaxed)).unwrap();
    to.handle(ECHO, |n| async move { n }).unwrap();
    for (n, gap) in (1..).zip([100, 150, 400, 1500].map(millis)) {
        // These calls open the further streams.
        start_calls(&from, &to).await.join_all().await;
        world.network.set_conditions(path.clone().loss(1.0));
        from.call(to.name(), SWAP, n).cast().await.unwrap();
        sleep(gap).await;
        world.network.set_conditions(path.clone());
        sleep(millis(10)).await;
        assert_eq!(from.call(to.name(), SWAP, 0).await, Ok(n), "gap of {gap:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_stop_waiting_for_each_other_when_a_cast_has_arrived() {
    let (_world, from, to) = lossy_pair().await;
    from.call(to.name(), ECHO, 0).cast().await.unwrap();
    let latencies = start_calls(&from, &to).await.join_all().await;
    assert!(percent_late(&latencies, RTT) < 15);
}

/// Sends messages to a number of mailboxes in turn, and returns the percentage of the late ones.
async fn late_messages(mailboxes: usize) -> usize {
    let (_world, from, to) = lossy_pair().await;
    let start = Instant::now();
    let mut readers = JoinSet::new();
    let mut addresses = Vec::new();
    for _ in 0..mailboxes {
        let mut mailbox = to.mailbox::<Duration>();
        addresses.push(mailbox.address().bind(&from));
        readers.spawn(async move {
            let mut latencies = Vec::new();
            for _ in 0..COUNT as usize / mailboxes {
                let sent = mailbox.recv().await.unwrap();
                latencies.push(start.elapsed() - sent);
            }
            latencies
        });
    }
    for address in addresses.iter().cycle().take(COUNT as usize) {
        address.send(start.elapsed()).await.unwrap();
        sleep(INTERVAL).await;
    }
    percent_late(&readers.join_all().await.concat(), RTT / 2)
}

#[tokio::test(start_paused = true)]
async fn mailboxes_do_not_wait_for_each_other() {
    assert!(2 * late_messages(20).await < late_messages(1).await);
}

/// Like [`late_messages`], for the responses of streaming calls.
async fn late_responses(streams: u32) -> usize {
    const TIMES: Method<(), Duration> = Method::new("times");
    let (_world, from, to) = lossy_pair().await;
    let start = Instant::now();
    to.handle_stream(TIMES, move |(), mut times| async move {
        for _ in 0..COUNT as u32 / streams {
            times.send(start.elapsed()).await.unwrap();
            sleep(INTERVAL * streams).await;
        }
        Ok(())
    })
    .unwrap();
    let mut readers = JoinSet::new();
    for _ in 0..streams {
        let from = from.clone();
        let to = to.name().clone();
        readers.spawn(async move {
            let mut times = from.call_stream(&to, TIMES, ()).await.unwrap();
            let mut latencies = Vec::new();
            while let Some(sent) = times.next().await {
                latencies.push(start.elapsed() - sent.unwrap());
            }
            latencies
        });
        sleep(INTERVAL).await;
    }
    percent_late(&readers.join_all().await.concat(), RTT / 2)
}

#[tokio::test(start_paused = true)]
async fn streaming_calls_do_not_wait_for_each_other() {
    assert!(2 * late_responses(10).await < late_responses(1).await);
}
