//! Monitors of mailboxes and nodes: reasons and timing of down notifications, over the in-memory network.

use std::assert_matches;
use std::future::Future;

use distribute::error::{SendError, TryRecvError};
use distribute::monitor::{Down, DownReason, MonitorTarget};
use distribute::node::{DisconnectReason, SessionChange};
use distribute::sim::Conditions;
use distribute::{Address, Config, Mailbox, MailboxId, Message, Name, NodeId, NodeName};
use kit::{Sessions, World, down, ip, lossy, millis, next, secs, within};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

/// Messages of a monitoring mailbox.
#[derive(Debug, Serialize, Deserialize)]
enum Event {
    Number(u64),
    #[serde(skip)]
    Down(Down),
}

impl Message for Event {
    const TAG: &'static str = "test.event";
    const VERSION: u32 = 1;
}

/// Waits for the down notification and returns its reason.
async fn down_reason(monitor: impl Future<Output = Down>) -> DownReason {
    timeout(secs(120), monitor).await.expect("a down notification").reason
}

/// Returns whether the monitor is still pending after a while.
async fn is_pending(monitor: &mut (impl Future<Output = Down> + Unpin)) -> bool {
    timeout(secs(30), monitor).await.is_err()
}

async fn expect_numbers(inbox: &mut Mailbox<Event>, numbers: std::ops::Range<u64>) {
    for number in numbers {
        match within(secs(300), inbox.recv()).await {
            Some(Event::Number(received)) => assert_eq!(received, number),
            other => panic!("expected {number}, got {other:?}"),
        }
    }
}

async fn recv_down_reason(inbox: &mut Mailbox<Event>) -> DownReason {
    match within(secs(300), inbox.recv()).await {
        Some(Event::Down(down)) => down.reason,
        other => panic!("expected a down notification, got {other:?}"),
    }
}

/// Returns the mailbox id with the same serial number on another generation of the node.
fn with_node(mailbox_id: &MailboxId, node: &NodeId) -> MailboxId {
    let mut value = serde_json::to_value(mailbox_id).unwrap();
    value["node"] = serde_json::to_value(node).unwrap();
    serde_json::from_value(value).unwrap()
}

/// A monitor of a remote mailbox or node fires when the target ends, with the reason. It does not fire earlier, even
/// if an idle connection is closed.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn down_notification_contains_the_reason() {
    strict_tokio::expect_panics("deliberate panic");
    let world = World::new(501);
    let (a, b) = world.pair_without_probes().await;
    for observer in [&a, &b] {
        let (closes, panics, stays) = (b.mailbox::<u64>(), b.mailbox::<u64>(), b.mailbox::<u64>());
        let (mut closed, mut panicked, mut other) =
            (observer.monitor(&closes), observer.monitor(&panics), observer.monitor(&stays));
        let target = MonitorTarget::Mailbox(closes.id());
        assert!(is_pending(&mut closed).await && is_pending(&mut panicked).await);
        tokio::time::sleep(secs(300)).await;
        drop(closes);
        assert_eq!(timeout(secs(1), &mut closed).await.expect("a down notification").target, target);
        let task = tokio::spawn(async move {
            let _held = panics;
            panic!("deliberate panic");
        });
        assert!(task.await.unwrap_err().is_panic());
        assert_eq!(down_reason(&mut panicked).await, DownReason::Panicked);
        assert!(is_pending(&mut other).await);
    }
    let last = b.mailbox::<u64>();
    let (node_monitor, mailbox_monitor) = (a.monitor(b.id()), a.monitor(&last));
    // A leave is only sent over an open connection, and the last one was closed as idle.
    a.ping(b.name()).timeout(secs(5)).await.unwrap();
    b.ping(a.name()).timeout(secs(5)).await.unwrap();
    b.shutdown().await;
    assert_eq!(down_reason(node_monitor).await, DownReason::NodeLeft);
    assert_eq!(down_reason(mailbox_monitor).await, DownReason::NodeLeft);
}

/// A monitor of a target that has already ended fires soon. So does one of an unregistered name.
#[tokio::test(start_paused = true)]
async fn monitor_of_an_ended_target_resolves_at_once() {
    let world = World::new(502);
    let (a, b) = world.pair().await;
    for (observer, owner) in [(&a, &b), (&a, &a)] {
        let closed = owner.mailbox::<u64>().id();
        let started = Instant::now();
        assert_eq!(down_reason(observer.monitor(&closed)).await, DownReason::NotFound);
        assert_eq!(down_reason(observer.monitor_until_dead(&closed)).await, DownReason::NotFound);
        let mut inbox = observer.mailbox::<Event>();
        inbox.monitor(&closed, Event::Down);
        assert_eq!(recv_down_reason(&mut inbox).await, DownReason::NotFound);
        assert!(started.elapsed() < secs(1), "{:?}", started.elapsed());
    }
    let absent = MonitorTarget::Name { scope: String::new(), name: "nobody".into() };
    let down = a.monitor(absent.clone()).await;
    assert_eq!((down.target, down.reason), (absent.clone(), DownReason::NotFound));
    let mut inbox = a.mailbox::<Event>();
    inbox.monitor(absent, Event::Down);
    assert_eq!(recv_down_reason(&mut inbox).await, DownReason::NotFound);
    let outsider: NodeName = "x@10.0.0.9:4370".parse().unwrap();
    assert_eq!(down_reason(a.monitor(&outsider)).await, DownReason::Disconnected);
}

/// A node stops responding. `monitor` fires when the connection is lost, and `monitor_until_dead` when the members
/// declare the node dead. Both reasons differ from that of a node that left.
#[tokio::test(start_paused = true)]
async fn unresponsive_node_is_reported_by_session_and_membership() {
    let world = World::new(503);
    let mut nodes = world.cluster(4).await;
    let target = nodes[3].mailbox::<u64>();
    let id = nodes[3].id();
    let mut inbox = nodes[0].mailbox::<Event>();
    inbox.monitor(&target, Event::Down);
    let until_dead = nodes[0].monitor_until_dead(&target);
    let node_until_dead = nodes[1].monitor_until_dead(&id);
    let node = nodes[1].monitor(&id);
    tokio::time::sleep(secs(5)).await;
    world.network.freeze(ip(4));
    let started = Instant::now();
    assert_matches!(down_reason(node).await, DownReason::Disconnected | DownReason::NodeDead);
    assert_matches!(recv_down_reason(&mut inbox).await, DownReason::Disconnected | DownReason::NodeDead);
    assert_eq!(down_reason(until_dead).await, DownReason::NodeDead);
    assert_eq!(down_reason(node_until_dead).await, DownReason::NodeDead);
    println!("the monitors of an unresponsive node fired after {:?}", started.elapsed());
    assert!(started.elapsed() < secs(30), "{:?}", started.elapsed());
    assert_eq!(down_reason(nodes[0].monitor(&id)).await, DownReason::NodeDead, "a new monitor fires too");

    let leaves = nodes.remove(2);
    let (plain, until_dead) = (nodes[0].monitor(leaves.id()), nodes[0].monitor_until_dead(leaves.id()));
    tokio::time::sleep(secs(1)).await;
    leaves.shutdown().await;
    assert_eq!(down_reason(plain).await, DownReason::NodeLeft);
    assert_eq!(down_reason(until_dead).await, DownReason::NodeLeft);
}

/// A forced disconnect fires `monitor`. `monitor_until_dead` continues in the next session, and reports there how the
/// target ended.
#[tokio::test(start_paused = true)]
async fn monitor_until_dead_continues_in_next_session() {
    let world = World::new(504);
    let (a, b) = world.pair().await;
    let target = b.mailbox::<u64>();
    let mut inbox = a.mailbox::<Event>();
    let plain = a.monitor(&target);
    let mut until_dead = a.monitor_until_dead(&target);
    inbox.monitor_until_dead(&target, Event::Down);
    let node = a.monitor(b.id());
    a.connect(b.name()).await.unwrap();
    let mut events = Sessions::of(&a);
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    a.disconnect(b.name()).await;
    assert_eq!(down_reason(plain).await, DownReason::Disconnected);
    assert_eq!(down_reason(node).await, DownReason::Disconnected);
    assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::Disconnected));
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert!(is_pending(&mut until_dead).await);
    drop(target);
    assert_eq!(down_reason(until_dead).await, DownReason::Closed);
    assert_eq!(recv_down_reason(&mut inbox).await, DownReason::Closed);
}

/// The target closes during a partition. `monitor_until_dead` fires after the heal, with the reason `NotFound`.
#[tokio::test(start_paused = true)]
async fn mailbox_close_during_a_partition_is_reported_after_it() {
    let world = World::new(505);
    let (a, b) = world.pair_without_probes().await;
    let target = b.mailbox::<u64>();
    let mut until_dead = a.monitor_until_dead(&target);
    a.connect(b.name()).await.unwrap();
    // Both nodes are members, so the end of a session alone does not declare one of them dead.
    a.membership().wait_for_alive(2).await.unwrap();
    assert!(is_pending(&mut until_dead).await);
    let lost = a.monitor(&target);
    let mut events = Sessions::of(&a);
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    world.network.cut(ip(1), ip(2));
    drop(target);
    assert_matches!(next(&mut events).await, SessionChange::Down { .. });
    assert_eq!(down_reason(lost).await, DownReason::Disconnected);
    world.network.heal_all();
    assert_eq!(down_reason(until_dead).await, DownReason::NotFound);
}

/// A monitor of an unreachable node fires within the connect timeout.
#[tokio::test(start_paused = true)]
async fn monitor_of_unreachable_node_fires() {
    let world = World::new(506);
    let (a, b) = world.pair_without_probes().await;
    let target = b.mailbox::<u64>();
    world.network.cut(ip(1), ip(2));
    let started = Instant::now();
    let (plain, until_dead) = (a.monitor(&target), a.monitor_until_dead(&target));
    assert_eq!(down_reason(plain).await, DownReason::Disconnected);
    assert_eq!(down_reason(until_dead).await, DownReason::NodeDead);
    let limit = Config::default().connect_timeout + secs(1);
    assert!(started.elapsed() <= limit, "{:?}", started.elapsed());
}

/// An address of an earlier generation is never valid again: neither monitors nor messages reach a new mailbox with
/// the same serial number.
#[tokio::test(start_paused = true)]
async fn address_of_earlier_generation_stays_invalid() {
    let world = World::new(507);
    let a = world.node("a", 1).await;
    let b = world.node("b", 2).await;
    let (old_inbox, old) = (b.mailbox::<u64>(), b.id());
    let (kept, serial) = (old_inbox.address().bind(&a), old_inbox.id().serial());
    kept.send(1).await.unwrap();
    b.shutdown().await;
    let b = world.node("b", 2).await;
    a.connect(b.name()).await.unwrap();
    let mut inbox = b.mailbox::<u64>();
    assert_eq!(inbox.id().serial(), serial);
    let mut current = a.monitor(&inbox);
    for _ in 0..2 {
        assert_eq!(down_reason(a.monitor(&kept)).await, DownReason::Superseded);
        assert_eq!(down_reason(a.monitor_until_dead(&old)).await, DownReason::Superseded);
    }
    let mut events = a.mailbox::<Event>();
    events.monitor(kept.id(), Event::Down);
    assert_eq!(recv_down_reason(&mut events).await, DownReason::Superseded);
    assert_matches!(kept.send(2).await, Err(SendError::SessionEnded(_)));
    assert_matches!(kept.send(3).await, Err(SendError::NotConnected { .. }));
    assert!(is_pending(&mut current).await);
    assert_eq!(inbox.try_recv(), Err(TryRecvError::Empty));
}

/// A monitor follows the owner of a name at the time of the call, even if the name moves to another mailbox later.
#[tokio::test(start_paused = true)]
async fn monitor_of_name_stays_with_owner_when_name_moves() {
    const NAME: Name<u64> = Name::new("counter");
    let world = World::new(518);
    let nodes = world.cluster(3).await;
    let (p, q) = (nodes[1].mailbox::<u64>(), nodes[1].mailbox::<u64>());
    let registry = nodes[1].registry();
    let first = registry.register(NAME, &p).await.unwrap();
    nodes[0].registry().wait_for(NAME).await.unwrap();
    let monitor_p = nodes[0].monitor(&NAME);
    assert_eq!(*monitor_p.target(), MonitorTarget::Mailbox(p.id()));
    let second = registry.register(NAME, &q).replace(p.id()).everywhere().await.unwrap();
    let mut monitor_q = nodes[0].monitor(&NAME);
    assert_eq!(*monitor_q.target(), MonitorTarget::Mailbox(q.id()));
    drop(p);
    assert_eq!(timeout(secs(5), monitor_p).await.expect("a down notification").reason, DownReason::Closed);
    assert!(is_pending(&mut monitor_q).await);
    drop(q);
    assert_eq!(down_reason(monitor_q).await, DownReason::Closed);
    // The name is free when the notification arrives.
    let r = nodes[0].mailbox::<u64>();
    nodes[0].registry().register(NAME, &r).await.unwrap();
    drop((first, second));
}

/// Of four monitors, one is cancelled before the target ends, and one afterwards, while its notification is already in
/// the mailbox.
#[tokio::test(start_paused = true)]
async fn cancelled_monitor_is_not_notified() {
    let world = World::new(508);
    let (a, b) = world.pair().await;
    for owner in [&a, &b] {
        let target = owner.mailbox::<u64>();
        let mut inboxes: Vec<_> = (0..4).map(|_| a.mailbox::<Event>()).collect();
        let handles: Vec<_> = inboxes.iter().map(|inbox| inbox.monitor(&target, Event::Down)).collect();
        let mut seen = a.monitor(&target);
        drop(a.monitor(&target));
        handles[0].cancel();
        assert!(is_pending(&mut seen).await);
        drop(target);
        assert_eq!(down_reason(seen).await, DownReason::Closed);
        tokio::time::sleep(secs(1)).await;
        handles[2].cancel();
        handles[2].cancel();
        for (n, inbox) in inboxes.iter_mut().enumerate() {
            if n % 2 == 0 {
                assert_matches!(inbox.try_recv(), Err(TryRecvError::Empty), "{n}");
            } else {
                assert_eq!(recv_down_reason(inbox).await, DownReason::Closed);
                assert_matches!(inbox.try_recv(), Err(TryRecvError::Empty), "mailbox {n} is notified once");
            }
        }
        handles.iter().for_each(distribute::monitor::MonitorHandle::cancel);
    }
}

/// A sender sends a thousand messages through two addresses and then closes. The monitoring mailbox receives all of
/// them in order, and then the notification. This holds with and without packet loss, and within one node.
#[tokio::test(start_paused = true)]
async fn down_notification_arrives_after_all_messages() {
    for (seed, conditions, is_local) in
        [(509, Conditions::default(), false), (510, lossy(), false), (511, Conditions::default(), true)]
    {
        let world = World::new(seed);
        let (a, b) = world.pair().await;
        world.network.set_conditions(conditions);
        let sender = if is_local { &a } else { &b };
        let mut inbox = a.mailbox::<Event>();
        let target = sender.mailbox::<u64>();
        inbox.monitor(&target, Event::Down);
        let plain = a.monitor(&target);
        let addresses: [Address<Event>; 2] = [inbox.address().bind(sender), inbox.address().bind(sender)];
        let sending = tokio::spawn(async move {
            // They exceed the mailbox, so the monitors arrive before the last one leaves.
            for n in 0..5000 {
                addresses[n as usize % 2].send(Event::Number(n)).await.unwrap();
            }
            drop(target);
        });
        expect_numbers(&mut inbox, 0..5000).await;
        assert_eq!(recv_down_reason(&mut inbox).await, DownReason::Closed);
        sending.await.unwrap();
        assert_eq!(down_reason(plain).await, DownReason::Closed);
    }
}

/// The monitoring mailbox is read late. Its window is full, and the notification arrives after all accepted messages.
#[tokio::test(start_paused = true)]
async fn down_notification_follows_messages_of_full_flow() {
    let world = World::new(512);
    let (a, b) = world.pair().await;
    let mut inbox = a.mailbox::<Event>();
    let address = inbox.address().bind(&b);
    let target = b.mailbox::<u64>();
    inbox.monitor(&target, Event::Down);
    let mut plain = a.monitor(&target);
    assert!(is_pending(&mut plain).await);
    let mut sent = 0;
    address.send(Event::Number(0)).await.unwrap();
    while address.try_send(Event::Number(sent + 1)).is_ok() {
        sent += 1;
    }
    drop(target);
    assert_eq!(down_reason(plain).await, DownReason::Closed);
    expect_numbers(&mut inbox, 0..sent + 1).await;
    assert_eq!(recv_down_reason(&mut inbox).await, DownReason::Closed);
}

/// The connection is full of large messages and the monitoring node is frozen when the target closes and another
/// monitor is cancelled. After the thaw the reason is the true one, not a lost session, and the cancelled monitor does
/// not fire.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn full_connection_does_not_change_down_reason() {
    let world = World::new(513);
    let (a, b) = world.pair().await;
    let bulk = a.mailbox::<Vec<u8>>();
    let (target, other) = (b.mailbox::<u64>(), b.mailbox::<u64>());
    let plain = a.monitor(&target);
    let mut inbox = a.mailbox::<Event>();
    inbox.monitor(&target, Event::Down);
    let cancelled = inbox.monitor(&other, Event::Down);
    tokio::time::sleep(secs(1)).await;
    let remote = bulk.address().bind(&b);
    let flood = tokio::spawn(async move { while remote.send(vec![7; 1 << 20]).await.is_ok() {} });
    world.network.freeze(ip(1));
    tokio::time::sleep(millis(500)).await;
    drop(target);
    cancelled.cancel();
    tokio::time::sleep(secs(1)).await;
    world.network.thaw(ip(1));
    assert_eq!(down_reason(plain).await, DownReason::Closed);
    assert_eq!(recv_down_reason(&mut inbox).await, DownReason::Closed);
    drop(other);
    tokio::time::sleep(secs(5)).await;
    assert_matches!(inbox.try_recv(), Err(TryRecvError::Empty));
    flood.abort();
    assert_eq!(a.sessions(), [b.id()]);
}

/// Ten thousand monitors of one mailbox on one node all fire within 3 s and cost less than 100 kB of traffic, both
/// when the mailbox closes and when its node leaves.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn ten_thousand_monitors_fire_with_little_traffic() {
    let world = World::new(514);
    let (a, b) = world.pair_without_probes().await;
    a.connect(b.name()).await.unwrap();
    for leaves in [false, true] {
        let target = b.mailbox::<u64>();
        let before = world.network.stats().bytes_delivered;
        let monitors: Vec<_> = (0..10_000).map(|_| a.monitor(&target)).collect();
        let mut last = a.monitor(&target);
        assert!(is_pending(&mut last).await);
        let started = Instant::now();
        let expected = if leaves { DownReason::NodeLeft } else { DownReason::Closed };
        if leaves {
            b.shutdown().await;
        } else {
            drop(target);
        }
        for monitor in monitors {
            assert_eq!(down_reason(monitor).await, expected);
        }
        assert_eq!(down_reason(last).await, expected);
        assert!(started.elapsed() < secs(3), "{:?}", started.elapsed());
        let bytes = world.network.stats().bytes_delivered - before;
        assert!(bytes < 100_000, "{bytes} B");
    }
}

/// The members declare a node dead that still runs behind a partition. Existing monitors fire, new ones fire at once,
/// and cancelled ones never do.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn monitors_of_member_declared_dead_fire() {
    let world = World::new(515);
    let nodes = world.cluster(4).await;
    let (a, x) = (&nodes[0], &nodes[3]);
    let target = x.mailbox::<u64>();
    let mut inbox = a.mailbox::<Event>();
    let cancelled = inbox.monitor_until_dead(x.id(), Event::Down);
    let (node_monitor, mailbox_monitor) = (a.monitor_until_dead(x.id()), a.monitor_until_dead(&target));
    cancelled.cancel();
    world.network.partition(&[ip(1), ip(2), ip(3)], &[ip(4)]);
    assert_eq!(down_reason(node_monitor).await, DownReason::NodeDead);
    assert_eq!(down_reason(mailbox_monitor).await, DownReason::NodeDead);
    let started = Instant::now();
    assert_eq!(down_reason(a.monitor(x.id())).await, DownReason::NodeDead);
    assert_eq!(down_reason(a.monitor_until_dead(&target)).await, DownReason::NodeDead);
    assert!(started.elapsed() < millis(1), "{:?}", started.elapsed());
    assert_matches!(inbox.try_recv(), Err(TryRecvError::Empty));
    // The node returns, and can be monitored again.
    world.network.heal_all();
    for node in &nodes {
        node.membership().wait_for_alive(4).await.unwrap();
    }
    let mut again = a.monitor(&target);
    assert!(is_pending(&mut again).await);
    drop(target);
    assert_eq!(down_reason(again).await, DownReason::Closed);
}

/// Monitors of generations that never existed all fire.
#[tokio::test(start_paused = true)]
async fn monitors_of_nonexistent_generations_fire() {
    let world = World::new(516);
    let (a, b) = world.pair_without_probes().await;
    a.connect(b.name()).await.unwrap();
    let mailbox_id = b.mailbox::<u64>().id();
    let id = serde_json::to_value(b.id()).unwrap();
    let live = b.id().generation();
    for n in (1..=1000).flat_map(|n| [live - n, live + n]) {
        let mut other = id.clone();
        other["generation"] = n.into();
        let other: NodeId = serde_json::from_value(other).unwrap();
        let expected = if n < live { DownReason::Superseded } else { DownReason::Disconnected };
        assert_eq!(down_reason(a.monitor(with_node(&mailbox_id, &other))).await, expected);
        assert_eq!(down_reason(a.monitor(other)).await, expected);
    }
}

/// All monitors of a node end when it shuts down.
#[tokio::test(start_paused = true)]
async fn monitors_fire_when_monitoring_node_shuts_down() {
    let world = World::new(517);
    let (a, b) = world.pair().await;
    let (remote, local) = (b.mailbox::<u64>(), a.mailbox::<u64>());
    let monitors = [a.monitor(&remote), a.monitor(&local), a.monitor_until_dead(b.id())];
    let mut inbox = a.mailbox::<Event>();
    inbox.monitor(&remote, Event::Down);
    tokio::time::sleep(secs(1)).await;
    a.shutdown().await;
    for monitor in monitors {
        assert_eq!(down_reason(monitor).await, DownReason::Disconnected);
    }
    assert_eq!(recv_down_reason(&mut inbox).await, DownReason::Disconnected);
    assert!(inbox.recv().await.is_none());
    assert_eq!(down_reason(a.monitor(&remote)).await, DownReason::Disconnected);
}
