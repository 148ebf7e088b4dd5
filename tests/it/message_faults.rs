//! Effects of network faults on small and large messages.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribute::error::{SendError, TryRecvError};
use distribute::node::{DisconnectReason, SessionChange};
use distribute::sim::Conditions;
use distribute::{Address, Bytes, Config, Mailbox, Method, Node};
use kit::test_env::is_long;
use kit::{
    Sessions, World, config_without_probes, down, ip, lossy, millis, next, no_event_within, secs, send_all, within,
};
use tokio::task::JoinSet;
use tokio::time::Instant;

const MIB: usize = 1 << 20;
const ECHO: Method<u64, u64> = Method::new("echo");

/// Creates a body with its number at both ends.
fn numbered(n: u64, size: usize) -> Bytes {
    let mut body = vec![n as u8; size];
    body[..8].copy_from_slice(&n.to_le_bytes());
    body[size - 8..].copy_from_slice(&n.to_le_bytes());
    body.into()
}

fn is_numbered(body: &Bytes, n: u64, size: usize) -> bool {
    let matching = body.iter().skip(8).step_by(4093).take_while(|byte| **byte == n as u8).count();
    body.len() == size
        && body[..8] == n.to_le_bytes()
        && body[size - 8..] == n.to_le_bytes()
        && matching + 1 >= (size - 8).div_ceil(4093)
}

/// Sends `count` numbered bodies from a new task, and returns the task.
fn send_numbered(remote: &Address<Bytes>, count: u64, size: usize) -> tokio::task::JoinHandle<()> {
    let remote = remote.clone();
    tokio::spawn(async move { send_all(&remote, (0..count).map(|n| numbered(n, size))).await.unwrap() })
}

/// Opens a mailbox on one node and binds its address to another.
fn inbox(owner: &Node, from: &Node) -> (Mailbox<Bytes>, Address<Bytes>) {
    let inbox = owner.mailbox();
    let remote = inbox.address().bind(from);
    (inbox, remote)
}

/// A bulk transfer over a path of 100 Mbit/s with a queue of 100 ms: no message is lost, the session stays up, and a
/// small call takes little longer than the queue delay. `LONG_TESTS=1` transfers half a gigabyte. The default is
/// smaller, but fills the queue to the same level within two seconds.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn calls_stay_fast_during_bulk_transfer() {
    let messages = if is_long() { 512 } else { 64 };
    let world = World::new(201);
    let (a, b) = world.pair().await;
    b.handle(ECHO, |n| async move { n }).unwrap();
    let mut events = Sessions::of(&a);
    assert_eq!(a.call(b.name(), ECHO, 0).await, Ok(0));
    world.network.set_conditions(Conditions::default().latency(millis(10)).bandwidth(12_500_000).queue(1_250_000));
    let (mut inbox, remote) = inbox(&b, &a);
    let started = Instant::now();
    let sending = send_numbered(&remote, messages, MIB);
    let reading = tokio::spawn(async move {
        for n in 0..messages {
            let body = within(secs(10), inbox.recv()).await.unwrap();
            assert!(is_numbered(&body, n, MIB), "message {n}");
        }
        started.elapsed()
    });
    let mut latencies = Vec::new();
    while !reading.is_finished() {
        let called = Instant::now();
        assert_eq!(a.call(b.name(), ECHO, 1).await, Ok(1));
        latencies.push(called.elapsed());
        tokio::time::sleep(millis(50)).await;
    }
    sending.await.unwrap();
    let total = reading.await.unwrap();
    latencies.sort_unstable();
    let [p50, p99, max] =
        [latencies.len() / 2, latencies.len() * 99 / 100, latencies.len() - 1].map(|at| latencies[at]);
    let rate = messages as f64 * MIB as f64 * 8.0 / total.as_secs_f64() / 1e6;
    println!(
        "{messages} MiB in {total:?}, {rate:.1} Mbit/s; {} calls beside it: p50 {p50:?}, p99 {p99:?}, max {max:?}; {:?}",
        latencies.len(),
        world.network.stats()
    );
    assert!(rate > 80.0, "{rate} Mbit/s");
    // The queue delay is 100 ms, and the round trip 20 ms.
    assert!(p99 <= millis(150), "{p99:?}");
    assert!(max <= millis(500), "lost packets of a call are resent soon: {max:?}");
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert!(no_event_within(&mut events, secs(5)).await, "the session stays open");
    for node in [&a, &b] {
        let counters = node.stats().membership;
        assert!(counters.probes >= total.as_secs(), "{counters:?}");
        assert_eq!((counters.failures, counters.suspicions), (0, 0), "no probe fails: {counters:?}");
    }
}

/// Messages of 1 B and 8 MiB in turn, to one mailbox, arrive in the order of sending despite packet loss.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn small_and_large_messages_keep_order_under_packet_loss() {
    let world = World::new(202);
    let (a, b) = world.pair().await;
    let (mut inbox, remote) = inbox(&b, &a);
    world.network.set_conditions(lossy());
    let body = |n: u8| if n.is_multiple_of(2) { Bytes::from(vec![n]) } else { numbered(n.into(), 8 * MIB) };
    let sending = tokio::spawn(async move { send_all(&remote, (0..8).map(body)).await });
    for n in 0..8 {
        assert!(within(secs(300), inbox.recv()).await.unwrap() == body(n), "message {n}");
    }
    sending.await.unwrap().unwrap();
    assert!(world.network.stats().lost > 100);
}

/// The sender's address changes every second during a transfer of large messages. No message is lost, changed or
/// repeated.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn address_changes_during_transfer_lose_no_message() {
    let world = World::new(203);
    let (a, b) = world.pair_with_nat().await;
    let mut events = Sessions::of(&b);
    let (mut inbox, remote) = inbox(&b, &a);
    world.network.set_conditions(Conditions::default().latency(millis(5)).bandwidth(2_000_000));
    let sending = send_numbered(&remote, 20, MIB);
    let (network, rebinds) = (world.network.clone(), Arc::new(AtomicU64::new(0)));
    let count = rebinds.clone();
    let rebinding = tokio::spawn(async move {
        loop {
            tokio::time::sleep(secs(1)).await;
            network.rebind(ip(1));
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    for n in 0..20 {
        assert!(is_numbered(&within(secs(60), inbox.recv()).await.unwrap(), n, MIB), "message {n}");
    }
    sending.await.unwrap();
    rebinding.abort();
    assert!(rebinds.load(Ordering::Relaxed) >= 8, "{rebinds:?}");
    assert_eq!(next(&mut events).await, SessionChange::Up(a.id()));
    assert!(no_event_within(&mut events, secs(5)).await);
}

/// A thousand sends that start during the handshake each arrive once, in the order of their start, and after the event
/// that the session is up.
#[tokio::test(start_paused = true)]
async fn sends_during_the_handshake_arrive_in_order() {
    let world = World::new(204);
    let (a, b) = world.pair().await;
    world.network.set_conditions(Conditions::default().latency(millis(50)));
    let mut inbox = b.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    let mut events = Sessions::of(&b);
    let mut sends = JoinSet::new();
    for n in 0..1000 {
        let remote = remote.clone();
        sends.spawn(async move { remote.send(n).await });
        // The handshake takes about 300 ms.
        if n % 20 == 0 {
            tokio::time::sleep(millis(1)).await;
        }
    }
    assert_eq!(a.sessions(), [], "the handshake is not complete");
    assert!(sends.try_join_next().is_none());
    assert_eq!(inbox.recv().await, Some(0));
    let event = tokio::time::timeout(Duration::ZERO, events.next()).await;
    assert_eq!(event, Ok(Some(SessionChange::Up(a.id()))), "the event precedes the first message");
    for n in 1..1000 {
        assert_eq!(within(secs(5), inbox.recv()).await, Some(n));
    }
    while let Some(sent) = sends.join_next().await {
        assert_eq!(sent.unwrap(), Ok(()));
    }
    assert!(no_event_within(&mut events, secs(5)).await);
    assert_eq!(inbox.try_recv(), Err(TryRecvError::Empty));
}

/// Two mailboxes are full, one with small and one with large messages. Other mailboxes of the session still get the
/// full bandwidth, and the latency of calls does not change.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn full_mailboxes_do_not_slow_down_others() {
    let world = World::new(205);
    let (a, b) = world.pair().await;
    b.handle(ECHO, |n| async move { n }).unwrap();
    world.network.set_conditions(Conditions::default().latency(millis(10)).bandwidth(12_500_000).queue(1_250_000));
    // As many mailboxes as message streams, so that one of them shares its stream with a full mailbox.
    let transfer = async |size: usize| {
        let started = Instant::now();
        let mut readers = JoinSet::new();
        let mut senders = Vec::new();
        for _ in 0..Config::default().quic.message_streams {
            let (mut inbox, remote) = inbox(&b, &a);
            let count = (2 * MIB / size) as u64;
            senders.push(send_numbered(&remote, count, size));
            readers.spawn(async move {
                for n in 0..count {
                    assert!(is_numbered(&within(secs(60), inbox.recv()).await.unwrap(), n, size), "message {n}");
                }
            });
        }
        while let Some(read) = readers.join_next().await {
            read.unwrap();
        }
        started.elapsed()
    };
    let call = async || {
        let called = Instant::now();
        assert_eq!(a.call(b.name(), ECHO, 1).await, Ok(1));
        called.elapsed()
    };
    transfer(10_000).await;
    let baseline = [transfer(10_000).await, transfer(256 << 10).await, call().await];
    let full = [inbox(&b, &a), inbox(&b, &a)];
    let mut filling = JoinSet::new();
    for ((_, remote), size) in full.iter().zip([1000, MIB]) {
        for _ in 0..100 {
            let remote = remote.clone();
            filling.spawn(async move { remote.send(numbered(7, size)).await });
        }
    }
    tokio::time::sleep(secs(5)).await;
    let loaded = [transfer(10_000).await, transfer(256 << 10).await, call().await];
    println!(
        "16 MiB in small messages, in large ones, and a call: {baseline:?} alone, {loaded:?} beside full mailboxes"
    );
    for (baseline, loaded) in baseline.into_iter().zip(loaded) {
        assert!(loaded <= baseline + baseline / 10 + millis(2), "{baseline:?} became {loaded:?}");
    }
    assert!(filling.len() > 100, "the sends wait");
}

/// The peer is frozen and all buffers are full. `try_send` returns `Full` at once, and `send` waits and can be
/// cancelled. Casts, local mailboxes and method registration do not block. After the thaw all accepted messages arrive
/// in order, and no cancelled ones.
#[tokio::test(start_paused = true)]
async fn frozen_peer_with_full_buffers_blocks_only_sends() {
    const NOTE: Method<u64, ()> = Method::new("note");
    let mut config = config_without_probes();
    // With small buffers and a single message stream, the buffers are full before the mailboxes run out of credit.
    (config.quic.message_streams, config.quic.stream_window, config.flow_control.send_buffer_size) =
        (1, 64 << 10, 64 << 10);
    config.flow_control.initial_window = 64 << 10;
    let world = World::new(206);
    let a = world.builder("a", 1).config(config.clone()).start().await.unwrap();
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    let mut events = Sessions::of(&a);
    let (notes, mut noted) = tokio::sync::mpsc::unbounded_channel();
    b.handle(NOTE, move |n| {
        let _ = notes.send(n);
        async {}
    })
    .unwrap();
    a.connect(b.name()).await.unwrap();
    tokio::time::sleep(secs(10)).await;
    world.network.freeze(ip(2));
    let frozen = Instant::now();
    let mut mailboxes: Vec<_> = (0..20).map(|_| inbox(&b, &a)).collect();
    let mut accepted = vec![0; mailboxes.len()];
    for round in 0..3 {
        for ((_, remote), accepted) in mailboxes.iter().zip(&mut accepted) {
            while remote.try_send(numbered(*accepted, 1000)).is_ok() {
                *accepted += 1;
            }
        }
        assert!(round == 2 || frozen.elapsed() <= millis(2 * round));
        tokio::time::sleep(millis(1)).await;
    }
    let (buffered, fresh) = (accepted.iter().sum::<u64>(), mailboxes.last().unwrap());
    assert!((100..=300).contains(&buffered), "{buffered}");
    assert!(accepted.ends_with(&[0]), "the buffers are full before the credit is used: {accepted:?}");
    assert_eq!(fresh.1.try_send(numbered(0, 8)).unwrap_err().error, SendError::Full);
    let mut waiting = JoinSet::new();
    for n in 0..100 {
        let remote = fresh.1.clone();
        waiting.spawn(async move { remote.send(numbered(1_000_000 + n, 8)).await });
    }
    let started = Instant::now();
    for n in 0..100 {
        a.call(b.name(), NOTE, n).cast().await.unwrap();
    }
    let (own, to_own) = inbox(&a, &a);
    to_own.send(numbered(0, 8)).await.unwrap();
    a.handle(ECHO, |n| async move { n }).unwrap();
    let subscription = Sessions::of(&a);
    assert_eq!(a.sessions(), [b.id()]);
    assert_eq!(started.elapsed(), Duration::ZERO, "none of these operations waits");
    drop((own, subscription));
    tokio::time::sleep(secs(2)).await;
    assert!(waiting.try_join_next().is_none(), "the sends wait");
    waiting.shutdown().await;

    world.network.thaw(ip(2));
    let last = tokio::spawn({
        let remote = fresh.1.clone();
        async move { remote.send(numbered(0, 8)).await }
    });
    for ((inbox, _), accepted) in mailboxes.iter_mut().zip(&accepted) {
        for n in 0..*accepted {
            assert!(is_numbered(&within(secs(20), inbox.recv()).await.unwrap(), n, 1000));
        }
    }
    let (inbox, _) = mailboxes.last_mut().unwrap();
    assert_eq!(within(secs(5), inbox.recv()).await, Some(numbered(0, 8)), "cancelled messages are not sent");
    last.await.unwrap().unwrap();
    let mut seen = Vec::new();
    for _ in 0..100 {
        seen.extend(noted.recv().await);
    }
    seen.sort_unstable();
    assert!(seen.into_iter().eq(0..100), "each cast ran once");
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert!(no_event_within(&mut events, secs(20)).await);
}

/// Sends that wait for credit fail when the peer becomes unreachable, even without other traffic.
#[tokio::test(start_paused = true)]
async fn waiting_sends_fail_when_connection_is_lost() {
    let world = World::new(207);
    let (a, b) = world.pair_without_probes().await;
    let mut events = Sessions::of(&a);
    let (_inbox, remote) = inbox(&b, &a);
    a.connect(b.name()).await.unwrap();
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    while remote.try_send(numbered(0, 1000)).is_ok() {}
    let mut waiting = JoinSet::new();
    for size in [8, 1000, MIB] {
        let remote = remote.clone();
        waiting.spawn(async move { remote.send(numbered(0, size)).await });
    }
    tokio::time::sleep(secs(5)).await;
    world.network.cut(ip(1), ip(2));
    let cut = Instant::now();
    while let Some(sent) = waiting.join_next().await {
        assert_eq!(sent.unwrap(), Err(SendError::SessionEnded(b.id())));
    }
    println!("waiting sends failed {:?} after the cut", cut.elapsed());
    assert!(cut.elapsed() <= secs(75), "{:?}", cut.elapsed());
    assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::ConnectionLost));
}

/// A peer accepts flows for a limited number of mailboxes. A send to one more fails at once, and succeeds after
/// another mailbox has closed. The open mailboxes are not affected.
#[tokio::test(start_paused = true)]
async fn send_beyond_mailbox_limit_fails_until_one_closes() {
    let world = World::new(209);
    let limit = 8000;
    let mut config = config_without_probes();
    config.flow_control.max_mailboxes_per_peer = limit as usize;
    let a = world.node_without_probes("a", 1).await;
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    let c = world.node_without_probes("c", 3).await;
    let mut events = Sessions::of(&a);
    let mut mailboxes: Vec<_> = (0..limit + 10).map(|_| b.mailbox::<u64>()).collect();
    let addresses: Vec<_> = mailboxes.iter().map(|inbox| inbox.address().bind(&a)).collect();
    let too_many = SendError::TooManyMailboxes(b.name().clone());
    for n in 0..limit {
        addresses[n as usize].send(n).await.unwrap();
    }
    for n in limit..limit + 10 {
        assert_eq!(addresses[n as usize].send(n).await, Err(too_many.clone()));
        assert_eq!(addresses[n as usize].try_send(n).unwrap_err().error, too_many);
        // The limit applies to each peer separately.
        mailboxes[n as usize].address().bind(&c).send(n).await.unwrap();
        assert_eq!(within(secs(5), mailboxes[n as usize].recv()).await, Some(n));
    }
    // A closed mailbox makes room for another.
    drop(mailboxes.remove(0));
    let last = (limit + 9) as usize;
    a.ping(b.name()).timeout(secs(5)).await.unwrap();
    addresses[last].send(7).await.unwrap();
    assert_eq!(addresses[last - 1].send(7).await, Err(too_many.clone()));
    assert_eq!(within(secs(5), mailboxes[last - 1].recv()).await, Some(7));
    for (n, inbox) in (1..limit).zip(&mut mailboxes) {
        assert_eq!(within(secs(5), inbox.recv()).await, Some(n));
    }
    drop(mailboxes);
    a.ping(b.name()).timeout(secs(5)).await.unwrap();
    let mut again = b.mailbox::<u64>();
    again.address().bind(&a).send(8).await.unwrap();
    assert_eq!(within(secs(5), again.recv()).await, Some(8));
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert!(no_event_within(&mut events, secs(5)).await);
}

/// While a send waits for credit, the connection is checked with pings. If the peer vanishes after a long time, the
/// send fails.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn send_that_waited_long_fails_when_the_session_ends() {
    let world = World::new(131);
    let (a, b) = world.pair().await;
    let inbox = b.mailbox::<Vec<u8>>();
    let remote = inbox.address().bind(&a);
    a.connect(b.name()).await.unwrap();
    while remote.try_send(vec![0; 1000]).is_ok() {}
    let waiting = tokio::spawn(async move { remote.send(vec![0; 1000]).await });
    tokio::time::sleep(secs(600)).await;
    assert!(!waiting.is_finished());
    world.network.cut(ip(1), ip(2));
    let cut = Instant::now();
    assert_matches!(waiting.await.unwrap(), Err(SendError::SessionEnded(_)));
    assert!(cut.elapsed() < secs(15), "{:?}", cut.elapsed());
}
