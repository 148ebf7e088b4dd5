//! Start, connect, ping, restart and shutdown of nodes.

use std::assert_matches;
use std::net::SocketAddr;

use distribute::error::{ConnectError, ParseError, SendError, StartError};
use distribute::node::{DisconnectReason, SessionChange};
use distribute::{Cookie, Node};
use kit::{Sessions, World, down, ip, millis, next, no_event_within, secs, within};
use tokio::time::Instant;

/// Five connected nodes without load send fewer than ten packets per second each.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn idle_nodes_send_few_packets() {
    let world = World::new(1);
    let mut nodes = Vec::new();
    for host in 1..=5 {
        nodes.push(world.node("n", host).await);
    }
    for one in &nodes {
        for other in &nodes {
            one.connect(other.name()).await.unwrap();
        }
    }
    let before = world.network.stats().sent;
    tokio::time::sleep(secs(60)).await;
    let sent = world.network.stats().sent - before;
    println!("five idle nodes sent {sent} datagrams in a minute");
    assert!(sent < 5 * 60 * 10, "{sent}");
    for node in &nodes {
        assert_eq!(node.sessions().len(), 4, "the sessions stay open");
    }
}

/// A ping returns the round-trip time or a typed error. It never ends a session.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn ping_measures_latency_and_never_ends_session() {
    let world = World::new(2);
    let (a, b) = world.pair().await;
    let mut events = Sessions::of(&a);
    assert_eq!(a.ping(a.name()).timeout(secs(1)).await, Ok(secs(0)));
    a.connect(b.name()).await.unwrap();
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    world.network.set_conditions(distribute::sim::Conditions::default().latency(millis(50)));
    let elapsed = a.ping(b.name()).timeout(secs(1)).await.unwrap();
    assert!((100..=110).contains(&elapsed.as_millis()), "{elapsed:?}");
    world.network.cut(ip(1), ip(2));
    assert_eq!(a.ping(b.name()).timeout(secs(2)).await, Err(ConnectError::Timeout(secs(2))));
    world.network.heal_all();
    assert!(a.ping(b.name()).timeout(secs(9)).await.is_ok());
    assert!(no_event_within(&mut events, secs(30)).await);
    let absent = "nobody@10.0.0.99".parse().unwrap();
    for _ in 0..1024 {
        let error = a.ping(&absent).timeout(millis(100)).await.unwrap_err();
        assert_matches!(error, ConnectError::Timeout(_));
        assert!(a.ping(b.name()).timeout(secs(1)).await.is_ok());
    }
    assert!(no_event_within(&mut events, secs(30)).await);
}

/// Connection attempts to 256 unknown nodes time out and do not delay a connection to an existing node.
#[tokio::test(start_paused = true)]
async fn connecting_to_unknown_names_leaves_no_state() {
    let world = World::new(3);
    let (a, b) = world.pair().await;
    let mut dials = tokio::task::JoinSet::new();
    for n in 0..256 {
        let name = format!("nobody-{n}@10.0.1.{n}").parse().unwrap();
        dials.spawn(a.connect(&name).into_future());
    }
    assert_eq!(a.connect(b.name()).await, Ok(b.id()));
    while let Some(dial) = dials.join_next().await {
        assert_matches!(dial.unwrap(), Err(ConnectError::Timeout(_)));
    }
    assert_eq!(a.sessions(), [b.id()]);
}

/// Connecting to the local node, or to a connected one, has no effect.
#[tokio::test(start_paused = true)]
async fn repeated_connect_has_no_effect() {
    let world = World::new(4);
    let (a, b) = world.pair().await;
    let mut events = Sessions::of(&a);
    assert_eq!(a.connect(a.name()).await, Ok(a.id()));
    assert_eq!(a.sessions(), []);
    for _ in 0..3 {
        assert_eq!(a.connect(b.name()).await, Ok(b.id()));
    }
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert!(no_event_within(&mut events, secs(1)).await);
}

/// After each of ten restarts, with pauses of up to 15 seconds, the peers of a node have a session with its newest
/// generation only.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn peers_keep_only_newest_generation_after_restart() {
    let world = World::new(5);
    let (a, c) = (world.node("a", 1).await, world.node("c", 3).await);
    let mut rng = fastrand::Rng::with_seed(5);
    let mut generations = Vec::new();
    for round in 0..10 {
        let b = world.node("b", 2).await;
        for peer in [&a, &c] {
            // After the pong, the session is up on both sides.
            b.ping(peer.name()).timeout(secs(20)).await.unwrap();
            assert_eq!(peer.sessions().iter().filter(|peer| peer.name() == b.name()).count(), 1);
            assert!(peer.sessions().contains(&b.id()), "round {round}");
        }
        assert!(!generations.contains(&b.id()));
        generations.push(b.id());
        if rng.bool() {
            b.shutdown().await;
        }
        drop(b);
        tokio::time::sleep(millis(rng.u64(0..15_000))).await;
    }
}

/// The session is disconnected twenty times while messages are sent. Every subscriber receives alternating up and down
/// events.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn session_up_and_down_events_alternate() {
    let world = World::new(6);
    let (a, b) = world.pair().await;
    let mut subscribers: Vec<_> = (0..10_000).map(|_| Sessions::of(&a)).collect();
    let mut inbox = b.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    let sending = tokio::spawn(async move {
        loop {
            if remote.send(0).await.is_err() {
                tokio::time::sleep(millis(1)).await;
            }
        }
    });
    let reading = tokio::spawn(async move { while inbox.recv().await.is_some() {} });
    for _ in 0..20 {
        while a.sessions().is_empty() {
            tokio::time::sleep(millis(1)).await;
        }
        a.disconnect(b.name()).await;
    }
    sending.abort();
    reading.abort();
    a.shutdown().await;
    for events in &mut subscribers {
        let (mut up, mut ends) = (false, 0);
        while let Some(event) = events.next().await {
            match event {
                SessionChange::Up(node) => {
                    assert!(!up && node == b.id());
                    up = true;
                }
                SessionChange::Down { .. } => {
                    assert!(up);
                    (up, ends) = (false, ends + 1);
                }
                other => panic!("{other:?}"),
            }
        }
        assert!(!up && ends >= 20, "{ends}");
    }
}

/// A second node with the name of a running one is rejected, and the first one is not disturbed.
#[tokio::test(start_paused = true)]
async fn duplicate_node_name_is_rejected() {
    let world = World::new(7);
    let (a, b) = world.pair().await;
    b.connect(a.name()).await.unwrap();
    let mut events = Sessions::of(&a);
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    // A node on another host uses the same name.
    let duplicate =
        world.builder("b", 2).network(&world.network.host(ip(9))).bind((ip(9), 4370).into()).start().await.unwrap();
    assert_eq!(duplicate.name(), b.name());
    assert_eq!(duplicate.connect(a.name()).await, Err(ConnectError::NameInUse));
    assert_eq!(next(&mut events).await, SessionChange::DuplicateRejected { live: b.id(), rejected: duplicate.id() });
    assert!(no_event_within(&mut events, secs(20)).await);
    assert_eq!(a.sessions(), [b.id()]);
    assert!(b.ping(a.name()).timeout(secs(1)).await.is_ok());
}

/// Shutdown flushes accepted messages, is reported to peers as a leave, and ends all pending operations.
#[tokio::test(start_paused = true)]
async fn shutdown_delivers_messages_and_reports_leave() {
    let world = World::new(8);
    let a = world.node("a", 1).await;
    // The window has room for all messages unread.
    let mut config = distribute::Config::default();
    config.flow_control.initial_window = 128 << 10;
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    world.network.set_conditions(distribute::sim::Conditions::default().latency(millis(30)).loss(0.05));
    let mut inbox = b.mailbox::<u64>();
    let mut own = a.mailbox::<u64>();
    let mut events = Sessions::of(&b);
    let remote = inbox.address().bind(&a);
    for n in 0..500 {
        remote.send(n).await.unwrap();
    }
    let stopping = Instant::now();
    a.shutdown().await;
    println!("a shutdown with 500 messages to flush took {:?}", stopping.elapsed());
    for n in 0..500 {
        assert_eq!(within(secs(1), inbox.recv()).await, Some(n));
    }
    assert_eq!(next(&mut events).await, SessionChange::Up(a.id()));
    assert_eq!(next(&mut events).await, down(&a.id(), DisconnectReason::Left));
    assert_eq!(own.recv().await, None);
    assert_matches!(remote.send(1).await, Err(SendError::SessionEnded(_)));
    assert_eq!(remote.send(1).await, Err(SendError::Shutdown));
    assert_eq!(a.connect(b.name()).await, Err(ConnectError::Shutdown));
    a.shutdown().await;
}

/// Shutdown ends within its deadline even if no peer responds.
#[tokio::test(start_paused = true)]
async fn shutdown_with_unreachable_peer_keeps_deadline() {
    let world = World::new(9);
    let (a, b) = world.pair().await;
    let inbox = b.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    remote.send(0).await.unwrap();
    world.network.cut(ip(1), ip(2));
    remote.send(1).await.unwrap();
    let started = Instant::now();
    a.shutdown().await;
    assert!(started.elapsed() <= secs(6) + millis(10), "{:?}", started.elapsed());
}

/// A shutdown leaves no tasks, and the process can start a node again with the same or another name.
#[tokio::test(start_paused = true)]
async fn shutdown_leaves_no_tasks() {
    let world = World::new(10);
    let baseline = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    for name in ["a", "a", "other"] {
        let (a, b) = (world.node(name, 1).await, world.node("b", 2).await);
        let mut inbox = b.mailbox::<Vec<u8>>();
        let remote = inbox.address().bind(&a);
        remote.send(vec![1; 300_000]).await.unwrap();
        assert_eq!(inbox.recv().await.map(|message| message.len()), Some(300_000));
        a.shutdown().await;
        b.shutdown().await;
        assert!(inbox.recv().await.is_none());
        let left = || tokio::runtime::Handle::current().metrics().num_alive_tasks() - baseline;
        let deadline = Instant::now() + secs(10);
        while left() > 0 {
            assert!(Instant::now() < deadline, "{} tasks are left", left());
            tokio::time::sleep(millis(100)).await;
        }
    }
}

/// Dropping the last handle closes the connections without waiting.
#[tokio::test(start_paused = true)]
async fn dropping_last_handle_stops_node() {
    let world = World::new(11);
    let (a, b) = world.pair().await;
    a.connect(b.name()).await.unwrap();
    let mut events = Sessions::of(&b);
    assert_eq!(next(&mut events).await, SessionChange::Up(a.id()));
    let (id, mut kept) = (a.id(), a.mailbox::<u64>());
    drop(a);
    assert_eq!(next(&mut events).await, SessionChange::Down { node: id, reason: DisconnectReason::Left });
    assert_eq!(kept.recv().await, None);
}

/// An outbound-only node keeps its connections open and is reachable only through them.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn outbound_only_node_keeps_connections_open() {
    let world = World::new(12);
    let a = world.node("a", 1).await;
    let outbound = world.builder("outbound", 2).outbound_only().start().await.unwrap();
    let mut inbox = outbound.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    outbound.connect(a.name()).await.unwrap();
    tokio::time::sleep(secs(300)).await;
    remote.send(1).await.unwrap();
    assert_eq!(inbox.recv().await, Some(1));
    outbound.disconnect(a.name()).await;
    let mut events = Sessions::of(&a);
    while !a.sessions().is_empty() {
        next(&mut events).await;
    }
    let error = a.connect(outbound.name()).await.unwrap_err();
    assert_eq!(error, ConnectError::OutboundOnly(outbound.name().clone()));
}

/// DNS names are resolved for every dial, so a node that moves is found again.
#[tokio::test(start_paused = true)]
async fn dns_name_is_resolved_for_each_dial() {
    let world = World::new(13);
    world.network.set_dns("b.example", &[ip(2)]);
    // Node a does not probe. Otherwise, a pending dial to the old address could delay the next one.
    let a = world.node_without_probes("a", 1).await;
    let b = world.node_at("b@b.example", ip(2)).await;
    a.connect(b.name()).await.unwrap();
    b.shutdown().await;
    world.network.set_dns("b.example", &[ip(3)]);
    let moved = world.node_at("b@b.example", ip(3)).await;
    assert_eq!(a.connect(moved.name()).await, Ok(moved.id()));
}

/// A node is dialled at its advertised address, even if its name does not resolve to it.
#[tokio::test(start_paused = true)]
async fn advertised_address_is_dialled() {
    let world = World::new(15);
    let a = world.node("a", 1).await;
    let builder = world.builder("b", 2).network(&world.network.host(ip(5))).bind((ip(5), 77).into());
    let b = builder.advertise((ip(5), 77).into()).start().await.unwrap();
    assert_matches!(a.connect(b.name()).await, Err(ConnectError::Timeout(_)), "the address in its name is unused");
    b.ping(a.name()).timeout(secs(5)).await.unwrap();
    a.disconnect(b.name()).await;
    let started = Instant::now();
    assert_eq!(a.connect(b.name()).await, Ok(b.id()));
    assert!(started.elapsed() < millis(300), "{:?}", started.elapsed());
}

/// One of five nodes leaves. The others are notified of the leave and keep their sessions.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn leave_is_reported_and_other_sessions_continue() {
    let world = World::new(16);
    let mut nodes = Vec::new();
    for host in 1..=5 {
        nodes.push(world.node("n", host).await);
    }
    for one in &nodes {
        for other in &nodes {
            one.ping(other.name()).timeout(secs(5)).await.unwrap();
        }
    }
    let leaver = nodes.pop().unwrap();
    let mut events: Vec<_> = nodes.iter().map(Sessions::of).collect();
    for events in &mut events {
        for _ in 0..4 {
            assert_matches!(next(events).await, SessionChange::Up(_));
        }
    }
    let id = leaver.id();
    leaver.shutdown().await;
    assert_eq!(leaver.sessions(), []);
    for events in &mut events {
        assert_eq!(next(events).await, down(&id, DisconnectReason::Left));
        assert!(no_event_within(events, secs(15)).await);
    }
    let again = world.node("n", 5).await;
    assert!(again.id() > id);
    assert_eq!(again.connect(nodes[0].name()).await, Ok(nodes[0].id()));
}

#[tokio::test(start_paused = true)]
async fn ipv6_nodes_connect() {
    let world = World::new(14);
    let start = async |name: &str, last: u16| {
        let ip = std::net::Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last);
        world.node_at(&format!("{name}@[{ip}]"), ip.into()).await
    };
    let (a, b) = (start("a", 1).await, start("b", 2).await);
    assert_eq!(a.connect(b.name()).await, Ok(b.id()));
}

/// A start with invalid settings fails with a typed error.
#[tokio::test]
async fn start_with_invalid_settings_returns_error() {
    let start = |name: &'static str| Node::member(name, Cookie::generate()).start();
    assert_matches!(start("nameless").await, Err(StartError::InvalidName { .. }));
    let mut config = distribute::Config::default();
    config.quic.message_streams = 0;
    let bad = Node::member("a@127.0.0.1:0", Cookie::generate()).config(config).start().await;
    assert_matches!(bad, Err(StartError::Config(_)));
    let first = start("a@127.0.0.1:0").await.unwrap();
    let taken = Node::member(first.name(), Cookie::generate()).start().await;
    assert_matches!(taken, Err(StartError::Bind { .. }));
    let cluster = Node::member("a@127.0.0.1:0", Cookie::generate()).cluster("No Such").start().await;
    assert_matches!(cluster, Err(StartError::InvalidName { .. }));
}

/// Peers reject a name of more than 255 bytes, and the node could not read its own votes.
#[tokio::test]
async fn name_that_is_too_long_with_its_chosen_port_is_rejected_at_start() {
    let start = |len: usize| {
        let name = format!("{:a>len$}", "@127.0.0.1:0");
        Node::member(name, Cookie::generate()).start()
    };
    let error = start(255).await.unwrap_err();
    assert_matches!(error, StartError::InvalidName { source: ParseError::TooLong { max: 255, .. }, .. });
    let longest = start(251).await.unwrap();
    assert_eq!(longest.name().as_str().parse().as_ref(), Ok(longest.name()));
}

/// The error message explains how to bind and advertise other addresses.
#[tokio::test]
async fn undialable_addresses_are_rejected_at_start() {
    let valid = || Node::member("a@127.0.0.1:0", Cookie::generate());
    let hosts = ["0.0.0.0", "0.1.2.3", "224.0.0.1", "239.1.1.1", "255.255.255.255", "[::]", "[ff02::1]", "[fe80::1]"];
    let mapped = ["[::ffff:0.0.0.0]", "[::ffff:224.0.0.1]", "[::ffff:255.255.255.255]"];
    for host in hosts.into_iter().chain(mapped) {
        let name = format!("a@{host}:4370");
        let address: SocketAddr = format!("{host}:4370").parse().unwrap();
        let builders = [
            Node::member(&name, Cookie::generate()),
            Node::member(format!("a@{host}:0"), Cookie::generate()),
            valid().join(&name),
            valid().advertise(address),
        ];
        for builder in builders {
            let error = builder.start().await.unwrap_err();
            assert_matches!(error, StartError::InvalidAddress(rejected) if rejected == address, "{host}");
            let text = error.to_string();
            assert!(text.contains("Builder::bind") && text.contains("Builder::advertise"), "{text}");
        }
    }
    for name in ["b@localhost:0", "b@example.org:0"] {
        let error = valid().join(name).start().await.unwrap_err();
        assert_matches!(
            error,
            StartError::InvalidName { source: ParseError::InvalidFormat { .. }, .. },
            "{name}: {error:?}"
        );
    }
    assert!(distribute::discovery::Dns::new("example.org:0").is_err());
    let no_port = valid().advertise("10.0.0.1:0".parse().unwrap()).start().await;
    assert_matches!(no_port, Err(StartError::InvalidAddress(_)));
}

/// Two senders share an address when its session ends. A sender that learns of this late does not hide the end of the
/// next session from the other one.
#[tokio::test(start_paused = true)]
async fn each_session_end_is_reported_to_a_shared_address() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let inbox = b.mailbox::<Vec<u8>>();
    let remote = inbox.address().bind(&a);
    let ended = Err(SendError::SessionEnded(b.id()));
    kit::send_all(&remote, vec![vec![0]; distribute::Config::default().mailbox_capacity]).await.unwrap();
    let mut early = Box::pin(remote.send(vec![0; 20_000]));
    let mut late = Box::pin(remote.send(vec![0; 20_000]));
    assert!(tokio::time::timeout(millis(100), &mut early).await.is_err(), "no credit");
    assert!(tokio::time::timeout(millis(100), &mut late).await.is_err(), "no credit");
    a.disconnect(b.name()).await;
    assert_eq!(early.await, ended);
    remote.send(vec![1]).await.unwrap();
    assert_eq!(late.await, ended);
    a.disconnect(b.name()).await;
    assert_eq!(remote.send(vec![2]).await, ended, "the end of the second session is reported too");
    remote.send(vec![3]).await.unwrap();
}

#[derive(Debug, PartialEq, serde::Serialize)]
struct PanicsOnOne(u64);

impl<'de> serde::Deserialize<'de> for PanicsOnOne {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let n = u64::deserialize(deserializer)?;
        assert_ne!(n, 1, "deliberate panic");
        Ok(Self(n))
    }
}

impl distribute::Message for PanicsOnOne {
    const TAG: &'static str = "panics-on-one";
    const VERSION: u32 = 1;
}

/// A decoder that panics loses only its own message.
#[tokio::test(start_paused = true)]
async fn panicking_decoder_loses_only_its_own_message() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let mut inbox = b.mailbox::<PanicsOnOne>();
    let remote = inbox.address().bind(&a);
    for n in 0..4 {
        remote.send(PanicsOnOne(n)).await.unwrap();
    }
    assert_eq!(inbox.recv().await, Some(PanicsOnOne(0)));
    let read = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| inbox.try_recv()));
    assert!(read.is_err());
    for n in 2..4 {
        assert_eq!(within(secs(1), inbox.recv()).await, Some(PanicsOnOne(n)));
    }
}
