//! Tests of generations: each name has one live generation.

use std::assert_matches;

use super::fake::{Fake, closed, control_frame, encode, open, open_handshake, read_hello};
use super::*;
use crate::error::SendError;
use crate::identity::HandshakeRole;
use crate::transport::connection::CloseReason;
use crate::wire::{CloseCode, ControlFrame};

/// Ten years in microseconds.
const DECADE: u64 = 10 * 365 * 86_400 * 1_000_000;

/// Another process uses the node's own name.
#[tokio::test(start_paused = true)]
async fn peer_with_own_node_name_is_rejected() {
    let mut world = World::new().await;
    let at = "10.0.0.9:4370".parse().unwrap();
    let duplicate = Fake::at(&world.network, at, &world.cookie, "default", world.a.name().clone());
    let close = duplicate.join_as(&world.a, |_| {}).await.err().unwrap();
    assert_eq!(close.code, CloseCode::NAME_IN_USE);
    let live = world.a.id();
    assert_eq!(
        world.next_event().await,
        SessionChange::DuplicateRejected { live: live.clone(), rejected: duplicate.id.clone() }
    );
    // Even with the same generation it is not the same node, because its key differs.
    let generation = world.a.id().generation();
    let close = duplicate.join_as(&world.a, |hello| hello.generation = generation).await.err().unwrap();
    assert_eq!(close.code, CloseCode::NAME_IN_USE);
    assert_eq!(world.next_event().await, SessionChange::DuplicateRejected { live: live.clone(), rejected: live });
    world.assert_unharmed().await;
}

/// A node that accepts its own dial recognizes its own key.
#[tokio::test(start_paused = true)]
async fn connection_to_self_is_rejected() {
    let mut world = World::new().await;
    let shared = world.a.shared().clone();
    let connection = shared.endpoint().unwrap().dial(&shared.tls, world.a.local_addr(), world.a.name()).await.unwrap();
    let mut own = world.member("x@10.0.0.9:4370");
    own.tls = shared.tls.clone();
    own.id = world.a.id();
    let _handshake_stream = open_handshake(&connection, &encode(&own.hello(&connection, HandshakeRole::Dialler))).await;
    let code = closed(&connection).await.code;
    assert_eq!(code, CloseCode::TO_SELF);
    world.assert_unharmed().await;
}

/// A second generation is rejected while the first one responds, and the event is reported. The first one is not
/// affected.
#[tokio::test(start_paused = true)]
async fn duplicate_node_is_rejected_while_original_responds() {
    let mut world = World::new().await;
    let at = "10.0.0.9:4370".parse().unwrap();
    let mut duplicate = Fake::at(&world.network, at, &world.cookie, "default", world.b.name().clone());
    for generation in [1, world.b.id().generation(), world.a.id().generation() + DECADE] {
        duplicate.id = NodeId::new(world.b.name().clone(), generation);
        let close = duplicate.join_as(&world.a, |_| {}).await.err().unwrap();
        // An older generation receives the number of the live generation.
        let live = world.b.id().generation();
        let reason = if generation < live { live.to_be_bytes().to_vec() } else { Vec::new() };
        assert_eq!((close.code, close.reason), (CloseCode::NAME_IN_USE, reason));
        let conflict = SessionChange::DuplicateRejected { live: world.b.id(), rejected: duplicate.id.clone() };
        assert_eq!(world.next_event().await, conflict);
    }
    world.assert_unharmed().await;
}

/// Many processes use the name of B at once. Each is rejected as a duplicate or by a limit.
#[tokio::test(start_paused = true)]
async fn concurrent_duplicate_nodes_are_rejected() {
    let mut world = World::new().await;
    let mut dials = tokio::task::JoinSet::new();
    for n in 0..20u8 {
        let at = ([10, 0, 1, n], 4370).into();
        let duplicate = Fake::at(&world.network, at, &world.cookie, "default", world.b.name().clone());
        let a = world.a.clone();
        dials.spawn(async move { duplicate.join_as(&a, |_| {}).await.err().unwrap().code });
    }
    let codes = dials.join_all().await;
    assert!(codes.iter().all(|code| [CloseCode::NAME_IN_USE, CloseCode::LIMIT_REACHED].contains(code)), "{codes:?}");
    for _ in codes.iter().filter(|code| **code == CloseCode::NAME_IN_USE) {
        assert_matches!(world.next_event().await, SessionChange::DuplicateRejected { .. });
    }
    world.assert_unharmed().await;
}

/// A dead generation is superseded by the next one, after its end was reported.
#[tokio::test(start_paused = true)]
async fn new_generation_supersedes_unresponsive_one() {
    let mut world = World::new().await;
    let first = world.member("x@10.0.0.9:4370");
    let joined = first.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(first.id.clone()));
    world.network.cut(world.a.local_addr().ip(), first.host.ip());
    let at = "10.0.0.10:4370".parse().unwrap();
    let mut second = Fake::at(&world.network, at, &world.cookie, "default", first.name().clone());
    second.id = NodeId::new(first.name().clone(), 1_001);
    let started = tokio::time::Instant::now();
    let next = second.join(&world.a).await;
    assert!(started.elapsed() < Duration::from_millis(1100), "{:?}", started.elapsed());
    assert_eq!(world.next_event().await, down(&first.id, DisconnectReason::Superseded));
    assert_eq!(world.next_event().await, SessionChange::Up(second.id.clone()));
    next.connection.close_as(1, b"");
    assert_eq!(world.next_event().await, down(&second.id, DisconnectReason::Left));
    drop(joined);
    world.assert_unharmed().await;
}

/// A newcomer that times out during the probe of the old generation does not block the next one.
#[tokio::test(start_paused = true)]
async fn timed_out_generation_does_not_block_next_one() {
    let mut world = World::with(Config::with(|config| config.connection.generation_check_timeout = secs(7))).await;
    let name = NodeName::parse("x@10.0.0.9:4370").unwrap();
    let at = |at: &str| Fake::at(&world.network, at.parse().unwrap(), &world.cookie, "default", name.clone());
    let (first, mut second, mut third) = (at("10.0.0.8:4370"), at("10.0.0.10:4370"), at("10.0.0.9:4370"));
    let joined = first.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(first.id.clone()));
    world.network.cut(world.a.local_addr().ip(), first.host.ip());
    second.id = NodeId::new(name.clone(), 1_001);
    let connection = second.dial(&world.a).await;
    let _handshake_stream =
        open_handshake(&connection, &encode(&second.hello(&connection, HandshakeRole::Dialler))).await;
    assert_eq!(closed(&connection).await.code, CloseCode::HELLO_TIMEOUT);
    assert_eq!(world.next_event().await, down(&first.id, DisconnectReason::Superseded));
    drop(joined);
    world.network.heal_all();
    third.id = NodeId::new(third.name().clone(), 1_002);
    let (mut joined, dialled) = tokio::join!(third.admit(), world.connect(third.name()));
    assert_eq!(dialled, Ok(third.id.clone()));
    assert!(joined.responds_to_ping(1).await);
    assert_eq!(world.next_event().await, SessionChange::Up(third.id.clone()));
    joined.connection.close_as(1, b"");
    assert_eq!(world.next_event().await, down(&third.id, DisconnectReason::Left));
    world.assert_unharmed().await;
}

/// A newer process may have a lower generation, because a clock was behind. It replaces a generation that has ended.
#[tokio::test(start_paused = true)]
async fn lower_generation_is_accepted_after_old_one_left() {
    let mut world = World::new().await;
    let first = world.member("x@10.0.0.9:4370");
    let joined = first.join(&world.a).await;
    joined.connection.close_as(1, b"");
    world.expect_up_then_down(&first.id, DisconnectReason::Left, "the first generation").await;
    let at = "10.0.0.10:4370".parse().unwrap();
    let mut second = Fake::at(&world.network, at, &world.cookie, "default", first.name().clone());
    for generation in [1, 999, 1_001] {
        second.id = NodeId::new(second.name().clone(), generation);
        let joined = second.join(&world.a).await;
        joined.connection.close_as(1, b"");
        world.expect_up_then_down(&second.id, DisconnectReason::Left, "the second generation").await;
    }
    world.assert_unharmed().await;
}

/// A peer claims falsely that another generation of the node's own name responds. Nothing changes.
#[tokio::test(start_paused = true)]
async fn invalid_generation_in_close_reason_is_ignored() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let own = world.a.id().generation();
    let reasons: [&[u8]; 5] = [&[], &[1; 7], &[1; 9], &[0; 8], &[0xff; 8]];
    for reason in reasons {
        let responding = async {
            let connection = fake.accept().await;
            connection.accept_control().await.unwrap();
            connection.close_as(CloseCode::NAME_IN_USE.0.into(), reason);
        };
        let ((), dialled) = tokio::join!(responding, world.connect(fake.name()));
        assert!(dialled.is_err());
    }
    world.assert_unharmed().await;
    assert_eq!(world.a.id().generation(), own);
}

/// Another generation claims the name of an idle session. The old generation is probed without a disturbance.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn idle_session_survives_duplicate_node() {
    let mut world = World::new().await;
    let c = node(&world.network, &world.cookie, "c@10.0.0.3:4370", Config::default()).await;
    let mut at_a = world.a.mailbox::<u64>();
    let from_c = at_a.address().bind(&c);
    // End one session first, so that the counters are not all zero.
    from_c.send(1).await.unwrap();
    c.disconnect(world.a.name()).await;
    assert_eq!(from_c.send(2).await, Err(SendError::SessionEnded(world.a.id())));
    from_c.send(3).await.unwrap();
    assert_eq!((at_a.recv().await, at_a.recv().await), (Some(1), Some(3)));
    for _ in 0..2 {
        world.next_event().await;
    }
    assert_eq!(world.next_event().await, SessionChange::Up(c.id()));
    sleep(secs(70)).await;
    assert_eq!(world.resources().entries, world.initial_resources.entries, "the connection to C has idled out");
    assert_eq!(world.resources().sessions, world.initial_resources.sessions + 1);

    let mut events = Sessions::of(&c);
    assert_eq!(events.next().await, Some(SessionChange::Up(world.a.id())));
    let at = "10.0.0.9:4370".parse().unwrap();
    let mut duplicate = Fake::at(&world.network, at, &world.cookie, "default", c.name().clone());
    duplicate.id = NodeId::new(c.name().clone(), c.id().generation() + 1);
    let close = duplicate.join_as(&world.a, |_| {}).await.err().unwrap();
    assert_eq!(close.code, CloseCode::NAME_IN_USE);
    let conflict = SessionChange::DuplicateRejected { live: c.id(), rejected: duplicate.id.clone() };
    assert_eq!(world.next_event().await, conflict);
    // The session continues at both ends.
    from_c.send(4).await.unwrap();
    assert_eq!(at_a.recv().await, Some(4));
    let mut at_c = c.mailbox::<u64>();
    at_c.address().bind(&world.a).send(5).await.unwrap();
    assert_eq!(at_c.recv().await, Some(5));
    assert!(timeout(secs(1), events.next()).await.is_err());
    c.shutdown().await;
    assert_eq!(world.next_event().await, down(&c.id(), DisconnectReason::Left));
    world.assert_unharmed().await;
}

/// A dial that is cancelled during its handshake leaves no state.
#[tokio::test(start_paused = true)]
async fn cancelled_dial_leaves_no_state() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for wait in 0..5 {
        let responding = async {
            let Ok(incoming) = timeout(secs(1), fake.endpoint.accept()).await else { return };
            let Ok(connection) = incoming.unwrap().accept().await else { return };
            let Ok((mut send, mut recv)) = connection.accept_control().await else { return };
            let Some(peer_hello) = read_hello(&mut recv).await else { return };
            let mut hello = fake.hello(&connection, HandshakeRole::Responder);
            (hello.known_generation, hello.sessions_ended, hello.peer_sessions_ended) =
                (peer_hello.generation, peer_hello.peer_sessions_ended, peer_hello.sessions_ended);
            fake.prove(&connection, &mut hello);
            send.write(&encode(&hello)).await.unwrap();
            let _ = timeout(secs(1), connection.closed()).await;
        };
        let name = fake.name().clone();
        let cancelling = async {
            sleep(Duration::from_millis(wait)).await;
            world.a.shared().command(crate::shared::commands::SessionCommand::Disconnect { peer: name.clone() });
        };
        let ((), dialled, ()) = tokio::join!(responding, world.connect(&name), cancelling);
        assert!(dialled.is_err(), "{dialled:?}");
        world.assert_no_leak().await;
    }
    world.assert_unharmed().await;
}

/// When the node closes an established connection, only the attacker's session ends.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn disconnect_ends_session_of_unresponsive_peer() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let connection = fake.dial(&world.a).await;
    let (_send, mut recv) =
        open_handshake(&connection, &encode(&fake.hello(&connection, HandshakeRole::Dialler))).await;
    assert!(read_hello(&mut recv).await.is_some());
    connection.raise_limits(1000, u64::MAX);
    let _control = open(&connection, &[&[1][..], &control_frame(ControlFrame::HelloAck)].concat()).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    // The attacker reads nothing, acknowledges nothing and keeps running.
    timeout(secs(60), world.a.disconnect(fake.name())).await.expect("the disconnect ends without the peer's response");
    assert_matches!(connection.closed().await, CloseReason::Closed { by_peer: true, .. });
    assert_matches!(world.next_event().await, SessionChange::Down { .. });
    world.assert_unharmed().await;
}
