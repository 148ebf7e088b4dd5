//! Effects of network faults on sessions, messages and calls.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use distribute::error::{CallError, SendError};
use distribute::node::{DisconnectReason, SessionChange};
use distribute::sim::Conditions;
use distribute::{Bytes, Effect, Method};
use kit::test_env::is_long;
use kit::{Sessions, World, down, ip, lossy, millis, next, no_event_within, secs, within};
use tokio::time::Instant;

const ECHO: Method<u64, u64> = Method::new("echo");

/// 100,000 messages arrive exactly once and in order, through 5 % packet loss with jitter, reordering and duplicates.
/// `LONG_TESTS=1` sends a million.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn messages_arrive_once_and_in_order_under_packet_loss() {
    let messages = if is_long() { 1_000_000 } else { 200_000 };
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let mut inbox = b.mailbox::<u64>();
    let mut events = Sessions::of(&b);
    world.network.set_conditions(lossy());
    let remote = inbox.address().bind(&a);
    let sending = tokio::spawn(async move {
        for n in 0..messages {
            remote.send(n).await.unwrap();
        }
    });
    for n in 0..messages {
        assert_eq!(inbox.recv().await, Some(n));
    }
    sending.await.unwrap();
    assert_eq!(next(&mut events).await, SessionChange::Up(a.id()));
    assert!(no_event_within(&mut events, secs(5)).await, "the session stays open");
    let counters = world.network.stats();
    assert!(counters.lost > 100 && counters.duplicated > 20 && counters.reordered > 50, "{counters:?}");
}

/// The address of the dialling node changes every two seconds. No message is lost or duplicated, and the session stays
/// open.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn address_change_loses_no_message() {
    const MESSAGES: u64 = 150_000;
    let world = World::new(2);
    let (a, b) = world.pair_with_nat().await;
    let mut inbox = b.mailbox::<u64>();
    let mut events = Sessions::of(&b);
    // 100 KB/s: the messages take long enough to be affected by many address changes.
    world.network.set_conditions(Conditions::default().latency(millis(5)).bandwidth(100_000));
    let remote = inbox.address().bind(&a);
    let sending = tokio::spawn(async move {
        for n in 0..MESSAGES {
            remote.send(n).await.unwrap();
        }
    });
    let network = world.network.clone();
    let rebinds = Arc::new(AtomicU64::new(0));
    let count = rebinds.clone();
    let rebinding = tokio::spawn(async move {
        loop {
            tokio::time::sleep(secs(2)).await;
            network.rebind(ip(1));
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    for n in 0..MESSAGES {
        assert_eq!(inbox.recv().await, Some(n));
    }
    sending.await.unwrap();
    rebinding.abort();
    assert!(rebinds.load(Ordering::Relaxed) >= 3, "{rebinds:?}");
    assert_eq!(next(&mut events).await, SessionChange::Up(a.id()));
    assert!(no_event_within(&mut events, secs(5)).await);
}

/// A partition that is shorter than the liveness timeout delays messages and has no other effect.
#[tokio::test(start_paused = true)]
async fn short_partition_only_delays_messages() {
    let world = World::new(3);
    let (a, b) = world.pair_without_probes().await;
    let mut inbox = b.mailbox::<u64>();
    let mut events = Sessions::of(&a);
    let remote = inbox.address().bind(&a);
    remote.send(0).await.unwrap();
    assert_eq!(inbox.recv().await, Some(0));

    world.network.cut(ip(1), ip(2));
    let cut = Instant::now();
    remote.send(1).await.unwrap();
    tokio::time::sleep(secs(9)).await;
    world.network.heal_all();
    assert_eq!(inbox.recv().await, Some(1));
    println!("a message sent into a cut of 9 s arrived {:?} after the cut began", cut.elapsed());
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert!(no_event_within(&mut events, secs(30)).await);
}

/// A longer partition ends the session on the side that waits for an acknowledgement, within the liveness timeout. The
/// next send fails with `SessionEnded`, and the one after it succeeds.
#[tokio::test(start_paused = true)]
async fn long_partition_ends_the_session_with_an_error() {
    let world = World::new(4);
    let (a, b) = world.pair_without_probes().await;
    let mut inbox = b.mailbox::<u64>();
    let mut events = Sessions::of(&a);
    let remote = inbox.address().bind(&a);
    remote.send(0).await.unwrap();
    assert_eq!(inbox.recv().await, Some(0));
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));

    world.network.cut(ip(1), ip(2));
    tokio::time::sleep(millis(1500)).await;
    let sent = Instant::now();
    remote.send(1).await.unwrap();
    assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::ConnectionLost));
    println!("a session with a write outstanding was lost after {:?}", sent.elapsed());
    assert!(sent.elapsed() >= secs(7) && sent.elapsed() <= secs(12), "{:?}", sent.elapsed());
    assert_eq!(remote.send(2).await, Err(SendError::SessionEnded(b.id())));
    world.network.heal_all();
    remote.send(3).await.unwrap();
    assert_eq!(inbox.recv().await, Some(3), "the lost message is not resent");
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
}

/// If only one side notices a partition, the other side is notified before the first message of the next session.
#[tokio::test(start_paused = true)]
async fn peer_is_notified_of_session_end_after_partition() {
    let world = World::new(5);
    let (a, b) = world.pair_without_probes().await;
    let mut inbox = b.mailbox::<u64>();
    let (mut at_a, mut at_b) = (Sessions::of(&a), Sessions::of(&b));
    let remote = inbox.address().bind(&a);
    remote.send(0).await.unwrap();
    assert_eq!(inbox.recv().await, Some(0));
    // Wait until node b has no unacknowledged data.
    tokio::time::sleep(secs(8)).await;

    world.network.cut(ip(1), ip(2));
    remote.send(1).await.unwrap();
    assert_eq!(next(&mut at_a).await, SessionChange::Up(b.id()));
    assert_eq!(next(&mut at_a).await, down(&b.id(), DisconnectReason::ConnectionLost));
    assert_eq!(next(&mut at_b).await, SessionChange::Up(a.id()));
    assert!(no_event_within(&mut at_b, secs(5)).await, "b has nothing outstanding and notices nothing");
    world.network.heal_all();
    assert_eq!(remote.send(2).await, Err(SendError::SessionEnded(b.id())));
    remote.send(3).await.unwrap();
    assert_eq!(inbox.recv().await, Some(3));
    assert_eq!(next(&mut at_b).await, down(&a.id(), DisconnectReason::EndedByPeer));
    assert_eq!(next(&mut at_b).await, SessionChange::Up(a.id()));
}

/// Packets are lost in one direction only. The session ends on the side that receives no responses, and both nodes
/// reconnect after the heal.
#[tokio::test(start_paused = true)]
async fn nodes_reconnect_after_one_way_partition() {
    let world = World::new(6);
    let (a, b) = world.pair_without_probes().await;
    let mut inbox = b.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    remote.send(0).await.unwrap();
    assert_eq!(inbox.recv().await, Some(0));
    world.network.cut_one_way(ip(2), ip(1));
    let mut events = Sessions::of(&a);
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    remote.send(1).await.unwrap();
    assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::ConnectionLost));
    world.network.heal_all();
    assert_eq!(remote.send(2).await, Err(SendError::SessionEnded(b.id())));
    remote.send(3).await.unwrap();
    // Message 1 arrived although its session was lost, because only the direction from b to a was cut.
    assert_eq!(inbox.recv().await, Some(1));
    assert_eq!(inbox.recv().await, Some(3));
}

/// If both nodes dial at the same time, with queued messages on both sides, there is one session and no message is
/// lost.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn simultaneous_dials_make_one_session() {
    let rounds = if is_long() { 1000 } else { 100 };
    let world = World::new(7);
    let (a, b) = world.pair().await;
    let (mut at_a, mut at_b) = (a.mailbox::<u64>(), b.mailbox::<u64>());
    let (to_a, to_b) = (at_a.address().bind(&b), at_b.address().bind(&a));
    let mut events = Sessions::of(&a);
    let mut rng = fastrand::Rng::with_seed(7);
    for round in 0..rounds {
        // One of the dials starts up to 6 ms earlier, which is about the duration of a dial.
        let (mut lead_a, mut lead_b) = (millis(0), millis(0));
        *(if rng.bool() { &mut lead_a } else { &mut lead_b }) = millis(rng.u64(0..6));
        let sends = async |to: &distribute::Address<u64>, lead| {
            tokio::time::sleep(lead).await;
            for n in 0..5 {
                match to.send(10 * round + n).await {
                    Ok(()) => {}
                    // The session of the previous round was disconnected. This is reported once, and the message was
                    // not sent.
                    Err(SendError::SessionEnded(_)) if n == 0 => to.send(10 * round).await.unwrap(),
                    Err(error) => panic!("round {round}: {error}"),
                }
            }
        };
        let receives = async |inbox: &mut distribute::Mailbox<u64>| {
            for n in 0..5 {
                assert_eq!(within(secs(20), inbox.recv()).await, Some(10 * round + n), "round {round}");
            }
        };
        tokio::join!(sends(&to_b, lead_a), sends(&to_a, lead_b), receives(&mut at_b), receives(&mut at_a));
        assert_eq!(next(&mut events).await, SessionChange::Up(b.id()), "round {round}");
        a.disconnect(b.name()).await;
        assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::Disconnected), "round {round}");
        while !b.sessions().is_empty() {
            tokio::time::sleep(millis(1)).await;
        }
    }
}

/// A node that restarts at once supersedes its old generation, whose end is reported first. Addresses of the old
/// generation are no longer valid.
#[tokio::test(start_paused = true)]
async fn restarted_node_supersedes_its_old_generation() {
    let world = World::new(8);
    let (a, b) = world.pair_without_probes().await;
    let mut inbox = b.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    remote.send(1).await.unwrap();
    assert_eq!(inbox.recv().await, Some(1));
    let mut events = Sessions::of(&a);
    let old = b.id();
    assert_eq!(next(&mut events).await, SessionChange::Up(old.clone()));

    // Simulates a crash: no packet of the old generation arrives any more.
    world.network.cut(ip(1), ip(2));
    drop((inbox, b));
    // The old generation needs this time to shut down and to release its socket.
    tokio::time::sleep(secs(7)).await;
    world.network.heal_all();
    let b = world.node_without_probes("b", 2).await;
    let new = b.id();
    assert!(new > old);
    b.connect(a.name()).await.unwrap();
    assert_eq!(next(&mut events).await, down(&old, DisconnectReason::Superseded));
    assert_eq!(next(&mut events).await, SessionChange::Up(new.clone()));
    assert_eq!(a.sessions(), [new]);
    assert_eq!(remote.send(2).await, Err(SendError::SessionEnded(old)));
    let error = remote.send(3).await.unwrap_err();
    assert_matches!(error, SendError::NotConnected { .. });
}

/// An idle connection is closed gracefully. The session and its addresses remain valid, and a message that is sent
/// during the close arrives.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn idle_close_loses_no_message() {
    let mut crossed = 0;
    let mut rng = fastrand::Rng::with_seed(9);
    for seed in 0..if is_long() { 20 } else { 10 } {
        let world = World::new(seed);
        let (a, b) = world.pair_without_probes().await;
        world.network.set_conditions(Conditions::default().latency(millis(20)));
        let mut inbox = b.mailbox::<u64>();
        let remote = inbox.address().bind(&a);
        let mut events = Sessions::of(&b);
        remote.send(0).await.unwrap();
        assert_eq!(inbox.recv().await, Some(0));
        assert_eq!(next(&mut events).await, SessionChange::Up(a.id()));
        // Wait until the membership lists are synchronized.
        tokio::time::sleep(secs(20)).await;
        remote.send(0).await.unwrap();
        assert_eq!(inbox.recv().await, Some(0));
        // The connection is idle from now on. Its close starts after about 60 s and takes four times 20 ms.
        tokio::time::sleep(secs(60) + millis(rng.u64(0..150))).await;
        let before = Instant::now();
        remote.send(1).await.unwrap();
        assert_eq!(within(secs(20), inbox.recv()).await, Some(1), "seed {seed}");
        crossed += u64::from(before.elapsed() > millis(50));
        remote.send(2).await.unwrap();
        assert_eq!(within(secs(20), inbox.recv()).await, Some(2), "seed {seed}");
        assert!(no_event_within(&mut events, secs(200)).await, "seed {seed}: the session stays open");
    }
    assert!(crossed >= 1, "no send coincided with the close");
}

/// A call to an unreachable node fails when the session ends, not at its own later deadline. It may have run.
#[tokio::test(start_paused = true)]
async fn call_fails_when_its_session_ends() {
    let world = World::new(10);
    let (a, b) = world.pair_without_probes().await;
    b.handle(ECHO, |n| async move { n }).unwrap();
    assert_eq!(a.call(b.name(), ECHO, 1).await, Ok(1));
    world.network.cut(ip(1), ip(2));
    let started = Instant::now();
    let error = a.call(b.name(), ECHO, 2).timeout(secs(60)).await.unwrap_err();
    assert_eq!(error, CallError::Disconnected(b.id()));
    assert_eq!(error.effect(), Effect::Unknown);
    assert!(started.elapsed() <= secs(12), "{:?}", started.elapsed());
}

/// A handler is dropped when its caller cancels the call, and when the node of its caller is lost.
#[tokio::test(start_paused = true)]
async fn handler_is_dropped_when_its_call_ends() {
    const WAIT: Method<(), ()> = Method::new("wait");
    struct DropSignal(tokio::sync::mpsc::UnboundedSender<()>);
    impl Drop for DropSignal {
        fn drop(&mut self) {
            let _ = self.0.send(());
        }
    }
    let world = World::new(11);
    let (a, b) = world.pair().await;
    let (dropped, mut ends) = tokio::sync::mpsc::unbounded_channel();
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    b.handle(WAIT, move |()| {
        let (dropped, started) = (DropSignal(dropped.clone()), started.clone());
        async move {
            let _dropped = dropped;
            let _ = started.send(());
            std::future::pending().await
        }
    })
    .unwrap();
    let call = || tokio::spawn(a.call(b.name(), WAIT, ()).timeout(secs(600)).into_future());
    let first = call();
    starts.recv().await.unwrap();
    first.abort();
    tokio::time::timeout(secs(1), ends.recv()).await.expect("cancelled").unwrap();

    let _second = call();
    starts.recv().await.unwrap();
    world.network.cut(ip(1), ip(2));
    tokio::time::timeout(secs(14), ends.recv()).await.expect("ended with the session").unwrap();
}

/// Large and small messages to one mailbox stay in order while packets are lost and another mailbox is full.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn large_and_small_messages_stay_in_order_under_loss() {
    let world = World::new(12);
    let (a, b) = world.pair().await;
    world.network.set_conditions(lossy());
    let full = b.mailbox::<Bytes>();
    let blocked = full.address().bind(&a);
    let filling = tokio::spawn(async move {
        loop {
            blocked.send(vec![0; 10_000].into()).await.unwrap();
        }
    });
    let mut inbox = b.mailbox::<Bytes>();
    let remote = inbox.address().bind(&a);
    let sending = tokio::spawn(async move {
        for n in 0..200u8 {
            let size = if n % 5 == 0 { 200_000 } else { 1 + usize::from(n) };
            remote.send(vec![n; size].into()).await.unwrap();
        }
    });
    for n in 0..200u8 {
        let message = within(secs(60), inbox.recv()).await.unwrap();
        assert_eq!(message[0], n);
        assert!(message.iter().all(|byte| *byte == n));
    }
    sending.await.unwrap();
    filling.abort();
}

/// A frozen node is not declared lost before the liveness timeout, and continues after it thaws.
#[tokio::test(start_paused = true)]
async fn short_freeze_does_not_end_the_session() {
    let world = World::new(13);
    let (a, b) = world.pair_without_probes().await;
    let mut inbox = b.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    let mut events = Sessions::of(&a);
    remote.send(0).await.unwrap();
    assert_eq!(inbox.recv().await, Some(0));
    world.network.freeze(ip(2));
    for n in 1..100 {
        remote.send(n).await.unwrap();
    }
    tokio::time::sleep(secs(8)).await;
    world.network.thaw(ip(2));
    for n in 1..100 {
        assert_eq!(within(secs(20), inbox.recv()).await, Some(n));
    }
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert!(no_event_within(&mut events, secs(30)).await);
}

/// A send to a host that drops all packets fails at the connect timeout.
#[tokio::test(start_paused = true)]
async fn send_to_unreachable_peer_fails_at_connect_timeout() {
    let world = World::new(14);
    let (a, b) = world.pair().await;
    let inbox = b.mailbox::<u64>();
    world.network.cut(ip(1), ip(2));
    let remote = inbox.address().bind(&a);
    let started = Instant::now();
    let error = remote.send(1).await.unwrap_err();
    assert_matches!(error, SendError::NotConnected { .. });
    assert!(started.elapsed() <= secs(5) + millis(2), "{:?}", started.elapsed());
    let error = remote.try_send(2).unwrap_err();
    assert_matches!(error.error, SendError::NotConnected { .. }, "{error:?}");
    assert_eq!(error.message, 2);
}
