//! Tests of the directory channel of a session: between honest nodes, and with protocol violations of a member.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::task::{Context, Wake, Waker};

use super::fake::{Fake, Frames, Joined, closed, directory_frame};
use super::*;
use crate::proto::node::directory::Input;
use crate::session::Session;
use crate::shared::commands::SessionCommand;
use crate::transport::connection::Sender;
use crate::wire::directory::monitor::{DeliveryPoint, MAX_DELIVERY_POINTS, MailboxEnd};
use crate::wire::directory::replication::OwnLogSummary;
use crate::wire::directory::{DirectoryFrame, MAX_NUMBERED, MonitorFrame, ReplicationFrame};
use crate::wire::{CloseCode, ControlFrame, StreamKind, put_varint};

const DIRECTORY: &[u8] = &[7];

/// Returns a mark: a frame that cancels a monitor that does not exist. It has no effect, and tests recognize it.
fn mark(n: u64) -> DirectoryFrame {
    DirectoryFrame::Monitor(MonitorFrame::Stop { serial: n, mailbox: None })
}

fn marks(numbers: std::ops::Range<u64>) -> Vec<u8> {
    numbers.flat_map(|n| directory_frame(n, &mark(n))).collect()
}

/// The marks that a node has received, from all peers.
fn received_marks(node: &Node) -> Vec<u64> {
    marks_of(&node.shared().directory_inputs.borrow())
}

fn marks_of(inputs: &[Input]) -> Vec<u64> {
    let mark = |input: &Input| match input {
        Input::Frame { frame: DirectoryFrame::Monitor(MonitorFrame::Stop { serial, mailbox: None }), .. } => {
            Some(*serial)
        }
        _ => None,
    };
    inputs.iter().filter_map(mark).collect()
}

/// Waits until a node has received `count` marks.
async fn wait_for_marks(node: &Node, count: usize) -> Vec<u64> {
    let mut inputs = node.shared().directory_inputs.subscribe();
    let received = inputs.wait_for(|inputs| marks_of(inputs).len() >= count);
    let received = timeout(secs(60), received).await.expect("the marks arrive").unwrap();
    marks_of(&received)
}

/// Waits until the node task is notified that a tracked mailbox has closed.
async fn wait_for_close(node: &Node, mailbox: u64) -> MailboxEnd {
    let closed = |inputs: &[Input]| {
        inputs.iter().find_map(|input| match input {
            Input::Closed { serial, gone, .. } if *serial == mailbox => Some(*gone),
            _ => None,
        })
    };
    let mut inputs = node.shared().directory_inputs.subscribe();
    let inputs = timeout(secs(60), inputs.wait_for(|inputs| closed(inputs).is_some()))
        .await
        .expect("the close is reported")
        .unwrap();
    closed(&inputs).unwrap()
}

async fn pair() -> (Network, Node, Node) {
    let network = Network::new(7);
    let cookie = Cookie::generate();
    let a = node(&network, &cookie, "a@10.0.0.1:4370", Config::default()).await;
    let b = node(&network, &cookie, "b@10.0.0.2:4370", Config::default()).await;
    b.connect(a.name()).await.unwrap();
    // Wait until A also has the session.
    a.connect(b.name()).await.unwrap();
    (network, a, b)
}

fn session(node: &Node, peer: &Node) -> Arc<Session> {
    node.shared().session(peer.name()).expect("a session")
}

/// Waits until the session has a connection, or has none.
async fn wait_until_connected(session: &Session, expected: bool) {
    let waiting = async {
        while session.connection().is_some() != expected {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(secs(120), waiting).await.expect("the connection state changes");
}

/// The first connection reaches its idle timeout. Frames that are sent afterwards cause a new dial.
#[tokio::test(start_paused = true)]
async fn frames_keep_their_order_after_reconnect() {
    let (_network, a, b) = pair().await;
    let to_a = session(&b, &a);
    for n in 0..300 {
        assert!(to_a.push_directory_frame(mark(n)));
    }
    assert_eq!(wait_for_marks(&a, 300).await, (0..300).collect::<Vec<_>>());
    wait_until_connected(&to_a, false).await;
    for n in 300..600 {
        assert!(to_a.push_directory_frame(mark(n)));
    }
    assert_eq!(wait_for_marks(&a, 600).await, (0..600).collect::<Vec<_>>());
    assert!(Arc::ptr_eq(&to_a, &session(&b, &a)), "the session is the same");
}

/// Frames are queued shortly before the connection reaches its idle timeout, while it closes, and afterwards.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn frames_sent_during_graceful_close_arrive() {
    let (_network, a, b) = pair().await;
    let to_a = session(&b, &a);
    let mut connections = BTreeSet::new();
    let mut sent = 0;
    for round in 0..30 {
        for _ in 0..20 {
            to_a.push_directory_frame(mark(sent));
            sent += 1;
            tokio::task::yield_now().await;
        }
        wait_until_connected(&to_a, true).await;
        assert_eq!(wait_for_marks(&a, sent as usize).await, (0..sent).collect::<Vec<_>>());
        connections.extend(to_a.connection().map(|connection| connection.id()));
        sleep(Duration::from_millis(59_850 + 10 * round)).await;
    }
    assert!(
        (2..30).contains(&connections.len()),
        "expected some rounds with and some without a reconnect: {}",
        connections.len()
    );
    assert!(Arc::ptr_eq(&to_a, &session(&b, &a)), "the session is the same");
}

/// A node sends its last frames and leaves gracefully. All of them are received before its session ends.
#[tokio::test(start_paused = true)]
async fn sent_frames_are_processed_before_the_session_ends() {
    let (_network, a, b) = pair().await;
    let mut events = Sessions::of(&a);
    let to_a = session(&b, &a);
    for n in 0..2000 {
        to_a.push_directory_frame(mark(n));
    }
    let id = b.id();
    b.shutdown().await;
    loop {
        if timeout(secs(60), events.next()).await.unwrap().unwrap() == down(&id, DisconnectReason::Left) {
            break;
        }
    }
    assert_eq!(received_marks(&a), (0..2000).collect::<Vec<_>>());
}

/// The node task is kept busy until the connection that carried the frames has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn busy_node_processes_frames_before_session_end() {
    /// Reports the wake-up on the first channel, then blocks the waking task until the second channel has a value.
    struct BlockingWaker(tokio::sync::mpsc::UnboundedSender<()>, std::sync::Mutex<std::sync::mpsc::Receiver<()>>);
    impl Wake for BlockingWaker {
        fn wake(self: Arc<Self>) {
            self.0.send(()).unwrap();
            let _ = lock(&self.1).recv();
        }
    }
    let (_network, a, b) = pair().await;
    let mut events = Sessions::of(&a);
    let (to_a, id) = (session(&b, &a), b.id());
    let connection = session(&a, &b).connection().unwrap().transport().clone();
    // The connection's tasks are running, and none of them waits for the thread that is about to be blocked.
    to_a.push_directory_frame(mark(20));
    assert_eq!(wait_for_marks(&a, 1).await, [20]);
    a.ping(b.name()).timeout(secs(60)).await.unwrap();
    b.ping(a.name()).timeout(secs(60)).await.unwrap();
    let (blocked, mut is_blocked) = tokio::sync::mpsc::unbounded_channel();
    let (release, released) = std::sync::mpsc::channel();
    let waker = Waker::from(Arc::new(BlockingWaker(blocked, released.into())));
    let (done, mut connected) = tokio::sync::oneshot::channel();
    assert!(Pin::new(&mut connected).poll(&mut Context::from_waker(&waker)).is_pending());
    a.shared().command(SessionCommand::Connect { peer: b.name().clone(), urgent: false, done: Some(done) });
    is_blocked.recv().await.unwrap();
    for n in 0..20 {
        to_a.push_directory_frame(mark(n));
    }
    let stopping = tokio::spawn(async move { b.shutdown().await });
    timeout(secs(60), connection.closed()).await.expect("the connection closes without the node task");
    // Give the connection's task time to report the close. If it is late, the test passes without covering the race.
    sleep(Duration::from_millis(50)).await;
    assert_eq!(received_marks(&a), [20]);
    release.send(()).unwrap();
    let end = SessionChange::Down { node: id, reason: DisconnectReason::Left };
    while timeout(secs(60), events.next()).await.expect("the session ends").unwrap() != end {}
    assert_eq!(received_marks(&a)[1..], (0..20).collect::<Vec<_>>());
    stopping.await.unwrap();
}

/// A delivery point contains the number of messages in the flow of a mailbox.
#[tokio::test(start_paused = true)]
async fn down_frame_contains_message_count_of_each_flow() {
    let (_network, a, b) = pair().await;
    let (mut used, unused) = (a.mailbox::<u64>(), a.mailbox::<u64>());
    let to = used.address().bind(&b);
    for n in 0..3 {
        to.send(n).await.unwrap();
    }
    let point = |mailbox: &Mailbox<u64>| DeliveryPoint { mailbox: mailbox.id().serial(), number: 99 };
    let points = vec![point(&used), point(&unused)];
    let down = |gone, delivery_points| DirectoryFrame::Monitor(MonitorFrame::Down { serial: 5, gone, delivery_points });
    let to_a = session(&b, &a);
    to_a.push_directory_frame(down(MailboxEnd::Panicked, points));
    to.send(3).await.unwrap();
    to_a.push_directory_frame(down(MailboxEnd::Closed, vec![point(&used)]));
    to_a.push_directory_frame(down(MailboxEnd::Closed, vec![]));
    // More than fit one frame.
    let many =
        (0..=MAX_DELIVERY_POINTS as u64).map(|n| DeliveryPoint { mailbox: 1000 + n, number: 0 }).collect::<Vec<_>>();
    to_a.push_directory_frame(down(MailboxEnd::Closed, many.clone()));
    to_a.push_directory_frame(mark(0));
    wait_for_marks(&a, 1).await;
    let downs: Vec<_> = a
        .shared()
        .directory_inputs
        .borrow()
        .iter()
        .filter_map(|input| match input {
            Input::Frame { frame: frame @ DirectoryFrame::Monitor(MonitorFrame::Down { .. }), from }
                if *from == b.id() =>
            {
                Some(frame.clone())
            }
            _ => None,
        })
        .collect();
    let point_at = |mailbox: &Mailbox<u64>, number| DeliveryPoint { mailbox: mailbox.id().serial(), number };
    assert_eq!(
        downs,
        [
            down(MailboxEnd::Panicked, vec![point_at(&used, 3), point_at(&unused, 0)]),
            down(MailboxEnd::Closed, vec![point_at(&used, 4)]),
            down(MailboxEnd::Closed, vec![]),
            down(MailboxEnd::Closed, many[..MAX_DELIVERY_POINTS].to_vec()),
            down(MailboxEnd::Closed, many[MAX_DELIVERY_POINTS..].to_vec()),
        ]
    );
    for n in 0..4 {
        assert_eq!(used.recv().await, Some(n));
    }
}

/// The connection sends pings as long as a monitor exists. Then it reaches its idle timeout.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn connection_with_monitors_is_kept_alive() {
    let (network, a, b) = pair().await;
    let to_b = session(&a, &b);
    to_b.set_monitor_count(2);
    let connection = to_b.connection().unwrap().id();
    sleep(secs(600)).await;
    assert_eq!(to_b.connection().map(|connection| connection.id()), Some(connection), "neither side has closed it");
    assert!(session(&b, &a).connection().is_some());
    to_b.set_monitor_count(0);
    wait_until_connected(&to_b, false).await;

    // The reverse case: monitors that start without a connection cause a dial, and its loss is detected.
    to_b.set_monitor_count(1);
    to_b.push_directory_frame(mark(0));
    wait_until_connected(&to_b, true).await;
    wait_for_marks(&b, 1).await;
    let mut events = Sessions::of(&a);
    network.cut(a.local_addr().ip(), b.local_addr().ip());
    let lost = timeout(secs(20), async {
        while events.next().await.unwrap() != down(&b.id(), DisconnectReason::ConnectionLost) {}
    });
    lost.await.expect("the pings fail");
}

/// The frames exceed the receive window of the connection several times.
#[tokio::test(start_paused = true)]
async fn frames_that_wait_for_the_node_task_block_no_call() {
    const ECHO: Method<u64, u64> = Method::new("echo");
    let (_network, a, b) = pair().await;
    a.handle(ECHO, |n| async move { n }).unwrap();
    let (to_a, to_b) = (session(&b, &a), session(&a, &b));
    let busy = to_b.directory_turn.lock().await;
    let large = DirectoryFrame::Replication(ReplicationFrame::Status {
        scopes: vec![OwnLogSummary { scope: "s".repeat(60).into(), version: 1, digest: 1 }; 900],
    });
    assert!(to_a.push_directory_frame(mark(0)));
    sleep(Duration::from_millis(10)).await;
    assert!((0..30).all(|_| to_a.push_directory_frame(large.clone())) && to_a.push_directory_frame(mark(1)));
    sleep(secs(2)).await;
    assert_eq!(b.call(a.name(), ECHO, 7).timeout(Duration::from_millis(100)).await, Ok(7));
    drop(busy);
    assert_eq!(wait_for_marks(&a, 2).await, [0, 1]);
}

/// Frames to a peer that reads nothing are limited.
#[tokio::test(start_paused = true)]
async fn queue_of_a_peer_is_bounded() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let session = world.a.shared().session(fake.name()).unwrap();
    let large = DirectoryFrame::Replication(ReplicationFrame::Status {
        scopes: vec![OwnLogSummary { scope: "s".repeat(60).into(), version: 1, digest: 1 }; 900],
    });
    let mut accepted = 0;
    while session.push_directory_frame(large.clone()) {
        accepted += 1;
        assert!(accepted < 1000, "the queue has no limit");
    }
    assert!(accepted > 200, "{accepted}");
    drop(session);
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn close_of_a_tracked_mailbox_is_reported() {
    let (_network, a, _b) = pair().await;
    let (tracked, other, panics) = (a.mailbox::<u64>(), a.mailbox::<u64>(), a.mailbox::<u64>());
    let [tracked_serial, other_serial, panics_serial] =
        [&tracked, &other, &panics].map(|mailbox| mailbox.id().serial());
    let mailboxes = &a.shared().mailboxes;
    assert!(mailboxes.track(tracked_serial) && mailboxes.track(tracked_serial) && mailboxes.track(panics_serial));
    drop(other);
    drop(tracked);
    assert_eq!(wait_for_close(&a, tracked_serial).await, MailboxEnd::Closed);
    assert!(!mailboxes.track(tracked_serial) && !mailboxes.track(other_serial), "closed mailboxes cannot be tracked");
    let panicked = std::thread::spawn(move || {
        let _panics = panics;
        std::panic::resume_unwind(Box::new(()));
    });
    assert!(panicked.join().is_err());
    assert_eq!(wait_for_close(&a, panics_serial).await, MailboxEnd::Panicked);
    let closed =
        a.shared().directory_inputs.borrow().iter().filter(|input| matches!(input, Input::Closed { .. })).count();
    assert_eq!(closed, 2, "only tracked mailboxes are reported, each once");
}

/// Either the mailbox was tracked and its end is reported, or it was already closed.
#[tokio::test(start_paused = true)]
async fn mailbox_that_closes_while_being_tracked_is_reported_or_rejected() {
    let (_network, a, _b) = pair().await;
    let mut tracked = Vec::new();
    for _ in 0..300 {
        let mailbox = a.mailbox::<u64>();
        let serial = mailbox.id().serial();
        let closing = std::thread::spawn(move || drop(mailbox));
        if a.shared().mailboxes.track(serial) {
            tracked.push(serial);
        }
        closing.join().unwrap();
    }
    for serial in &tracked {
        wait_for_close(&a, *serial).await;
    }
    let closed =
        a.shared().directory_inputs.borrow().iter().filter(|input| matches!(input, Input::Closed { .. })).count();
    assert_eq!(closed, tracked.len());
}

/// A member sends invalid data on its directory stream. Its session ends, and other nodes are not affected.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn garbage_among_directory_frames_ends_the_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let framed = |kind: u8, body: &[u8]| {
        let mut bytes = vec![kind];
        put_varint(&mut bytes, body.len() as u64);
        [&bytes, body].concat()
    };
    let header = |len: u64| {
        let mut bytes = vec![0x8f];
        put_varint(&mut bytes, len);
        bytes
    };
    let protocol = |case, parts: &[&[u8]]| (case, parts.concat(), CloseCode::PROTOCOL_VIOLATION);
    let attacks = vec![
        protocol("malformed data", &[&[0x1d; 100]]),
        protocol("an empty frame", &[&framed(0x8f, &[])]),
        protocol("a number and nothing else", &[&framed(0x8f, &[0])]),
        protocol("a service frame without its number", &[&framed(0x80, &[])]),
        protocol("an unknown service", &[&framed(0x8f, &[0, 0xa3, 0])]),
        protocol("a length beyond the frame", &[&framed(0x8f, &[0, 0x80, 1])]),
        protocol("a frame with trailing bytes", &[&framed(0x8f, &[0, 0x80, 0, 0])]),
        protocol("READY with a body", &[&framed(0x8f, &[0, 0x80, 1, 0])]),
        protocol("an empty name", &[&framed(0x8f, &[0, 0x90, 6, 0, 0, 3, 0, 0, 9])]),
        protocol("entries with a reversed version range", &[&framed(0x8f, &[0, 0x82, 4, 0, 0, 5, 4])]),
        protocol("a valid frame, then an invalid one", &[&marks(0..1), &framed(0x8f, &[1, 0xa0, 1, 5])]),
        protocol("a repeated frame", &[&marks(0..1), &marks(0..1)]),
        protocol("a repeated early frame", &[&marks(5..6), &marks(5..6)]),
        protocol("4097 early frames", &[&marks(1..4098)]),
        ("a frame over the limit", header(MAX_NUMBERED as u64 + 1), CloseCode::FRAME_TOO_LARGE),
        ("the maximum length", header((1 << 62) - 1), CloseCode::FRAME_TOO_LARGE),
    ];
    for (case, bytes, code) in attacks {
        let joined = fake.join(&world.a).await;
        let _stream = joined.open(&[DIRECTORY, &bytes].concat()).await;
        expect_close(&mut world, &fake, &joined, case, code).await;
    }
    assert_eq!(received_marks(&world.a), [0, 0], "only the valid first frames are processed");
    world.assert_unharmed().await;
}

async fn expect_close(world: &mut World, fake: &Fake, joined: &Joined, case: &str, code: CloseCode) {
    assert_eq!(closed(&joined.connection).await.code, code, "{case}");
    world.expect_up_then_down(&fake.id, DisconnectReason::ProtocolViolation, case).await;
    world.wait_for_traffic().await;
}

/// Large early frames are also limited in bytes.
#[tokio::test(start_paused = true)]
async fn flood_of_early_frames_ends_the_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let mut stream = joined.open(DIRECTORY).await;
    let large = DirectoryFrame::Replication(ReplicationFrame::Status {
        scopes: vec![OwnLogSummary { scope: "s".repeat(60).into(), version: 1, digest: 1 }; 900],
    });
    let flooding = async {
        for number in 1..4000 {
            if stream.write(&directory_frame(number, &large)).await.is_err() {
                return number;
            }
        }
        panic!("early frames have no limit");
    };
    let written = timeout(secs(60), flooding).await.expect("the writes complete");
    assert!((64..256).contains(&written), "{written}");
    expect_close(&mut world, &fake, &joined, "a flood", CloseCode::PROTOCOL_VIOLATION).await;
    world.assert_unharmed().await;
}

/// The maximum number of early frames is accepted, and all are processed once the first frame arrives.
#[tokio::test(start_paused = true)]
async fn reordered_frames_are_processed_in_order_across_streams() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let early = joined.open(&[DIRECTORY, &marks(1..4097)].concat()).await;
    assert!(joined.responds_to_ping(1).await);
    world.wait_for_traffic().await;
    assert!(received_marks(&world.a).is_empty());
    let first = joined.open(&[DIRECTORY, &marks(0..1)].concat()).await;
    assert_eq!(wait_for_marks(&world.a, 4097).await, (0..4097).collect::<Vec<_>>());
    // A frame that may be skipped also has its place in the order.
    let mut unknown = vec![0x8f, 5];
    put_varint(&mut unknown, 4097);
    unknown.extend([0xc3, 1, 7]);
    let mut early = early;
    early.write(&[unknown, marks(4098..4099)].concat()).await.unwrap();
    assert_eq!(wait_for_marks(&world.a, 4098).await.last(), Some(&4098));
    disconnect(&mut world, &fake, joined, vec![early, first]).await;
    world.assert_unharmed().await;
}

async fn disconnect(world: &mut World, fake: &Fake, joined: Joined, streams: Vec<Sender>) {
    drop(streams);
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
}

/// After simultaneous dials, directory frames are processed in the order of their numbers, even if they arrive on two
/// connections.
#[tokio::test(start_paused = true)]
async fn frames_of_two_connections_are_processed_in_order() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let first = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let known = world.a.id().generation();
    let second = fake
        .join_as(&world.a, |hello| hello.known_generation = known)
        .await
        .expect("a second connection of the session");
    let mut on_second = second.open(&[DIRECTORY, &marks(2..4)].concat()).await;
    world.wait_for_traffic().await;
    assert!(received_marks(&world.a).is_empty(), "early frames wait");
    let mut on_first = first.open(&[DIRECTORY, &marks(0..1)].concat()).await;
    assert_eq!(wait_for_marks(&world.a, 1).await, [0]);
    on_first.write(&marks(1..2)).await.unwrap();
    assert_eq!(wait_for_marks(&world.a, 4).await, [0, 1, 2, 3]);
    on_second.write(&marks(3..4)).await.unwrap();
    assert_eq!(
        closed(&second.connection).await.code,
        CloseCode::PROTOCOL_VIOLATION,
        "a number of the other connection"
    );
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::ProtocolViolation));
    drop((first, on_first));
    world.assert_unharmed().await;
}

/// The session ends if a frame is still missing after its connection has closed gracefully.
#[tokio::test(start_paused = true)]
async fn missing_frame_ends_the_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    for round in 0..2 {
        let bytes = if round == 0 { marks(1..2) } else { Vec::new() };
        joined.open(&[DIRECTORY, &bytes].concat()).await.finish();
        joined.control(ControlFrame::GoAway { code: CloseCode::IDLE, streams: 1 }).await;
        while let Some(frame) = joined.frames.next_control().await {
            match frame {
                ControlFrame::GoAway { .. } => joined.control(ControlFrame::GoAwayAck).await,
                ControlFrame::Ping { seq } => joined.control(ControlFrame::Pong { seq }).await,
                _ => {}
            }
        }
        if round == 0 {
            // The node dials again, because it still expects the frame.
            joined = fake.admit().await;
        }
    }
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    assert!(received_marks(&world.a).is_empty());
    world.assert_unharmed().await;
}

/// A flood of valid frames uses no more memory than one connection may, and A and B are not affected.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn flood_of_valid_frames_does_not_disturb_others() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let mut stream = joined.open(DIRECTORY).await;
    for round in 0..50 {
        stream.write(&marks(1000 * round..1000 * (round + 1))).await.unwrap();
        if round % 10 == 0 {
            world.wait_for_traffic().await;
        }
    }
    let received = wait_for_marks(&world.a, 50_000).await;
    assert!(received.is_sorted() && received.len() == 50_000);
    disconnect(&mut world, &fake, joined, vec![stream]).await;
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn directory_frames_are_numbered_from_zero() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let session = world.a.shared().session(fake.name()).unwrap();
    session.push_directory_frame(mark(7));
    session.push_directory_frame(mark(8));
    let mut frames = loop {
        let mut frames = Frames::new(joined.connection.accept().await.unwrap(), MAX_NUMBERED);
        frames.read_kind().await.unwrap();
        if frames.kind() == Some(StreamKind::Directory) {
            break frames;
        }
    };
    let mut next = 0;
    let mut read = Vec::new();
    while read.len() < 2 {
        let frame = frames.next().await.unwrap();
        let (number, frame) = crate::wire::directory::numbered(frame).unwrap().unwrap();
        assert_eq!(number, next);
        next += 1;
        read.extend(
            DirectoryFrame::decode(frame).unwrap().filter(|directory| *directory == mark(7) || *directory == mark(8)),
        );
    }
    assert_eq!(read, [mark(7), mark(8)]);
    drop(session);
    disconnect(&mut world, &fake, joined, vec![]).await;
    world.assert_unharmed().await;
}
