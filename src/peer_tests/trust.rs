//! Tests of changes of trust during a handshake.

use std::assert_matches;

use super::fake::{Fake, closed, control_frame, encode, open, open_handshake, read_hello};
use super::*;
use crate::identity::{ClusterKeys, HandshakeRole, KeyFingerprint, ProofInput};
use crate::transport::Connection;
use crate::wire::{CloseCode, ControlFrame, Hello, StreamKind};

/// Returns whether a node's HELLO was made with this cookie, for this connection.
fn has_valid_proof(fake: &Fake, connection: &Connection, hello: &Hello, cookie: &Cookie) -> bool {
    let key = ClusterKeys::derive(cookie, &fake.cluster).hello;
    let peer = connection.peer(&fake.tls).unwrap();
    let input = ProofInput {
        exporter: &connection.exporter(),
        role: HandshakeRole::Responder,
        name: &hello.name,
        generation: hello.generation,
        own_spki: peer.spki(),
        peer_spki: &fake.tls.own_spki(),
    };
    key.verify(&input, &hello.proof)
}

/// The proof covers the certificate that the connection has used, even if the node uses a new one by then.
#[tokio::test(start_paused = true)]
async fn hello_proof_matches_certificate_of_connection() {
    let mut world = World::new().await;
    let (old, new) = (world.cookie.clone(), Cookie::generate());
    for node in [&world.a, &world.b] {
        node.trust().accept(&new).await.unwrap();
    }
    let fake = world.member("x@10.0.0.9:4370");
    fake.tls.accept(&ClusterKeys::derive(&new, &fake.cluster)).unwrap();
    let connection = fake.dial(&world.a).await;
    assert!(world.a.trust().present(&new).await.unwrap().outdated.is_empty());
    let (_send, mut recv) =
        open_handshake(&connection, &encode(&fake.hello(&connection, HandshakeRole::Dialler))).await;
    let hello = read_hello(&mut recv).await.unwrap();
    assert!(has_valid_proof(&fake, &connection, &hello, &old));
    assert!(!has_valid_proof(&fake, &connection, &hello, &new));
    // The next connection uses the new certificate.
    let next = fake.dial(&world.a).await;
    let (_send, mut recv) = open_handshake(&next, &encode(&fake.hello(&next, HandshakeRole::Dialler))).await;
    assert!(has_valid_proof(&fake, &next, &read_hello(&mut recv).await.unwrap(), &new));
    for connection in [connection, next] {
        connection.close_as(1, b"");
    }
    world.cookie = new;
    world.assert_unharmed().await;
}

/// A peer that loses its trust at any step of the handshake is not connected.
#[tokio::test(start_paused = true)]
async fn peer_that_loses_trust_during_handshake_is_rejected() {
    for step in 0..3 {
        let mut world = World::new().await;
        let (old, new) = (world.cookie.clone(), Cookie::generate());
        for node in [&world.a, &world.b] {
            node.trust().accept(&new).await.unwrap();
        }
        for node in [&world.a, &world.b] {
            node.trust().present(&new).await.unwrap();
        }
        let fake = world.member("x@10.0.0.9:4370");
        fake.tls.accept(&ClusterKeys::derive(&new, &fake.cluster)).unwrap();
        let forget = async || {
            for node in [&world.a, &world.b] {
                assert_eq!(node.trust().forget(&old).await.unwrap().disconnected, []);
            }
        };
        let connection = fake.dial(&world.a).await;
        if step == 0 {
            forget().await;
        }
        let (_send, mut recv) =
            open_handshake(&connection, &encode(&fake.hello(&connection, HandshakeRole::Dialler))).await;
        let mut control = None;
        if step > 0 {
            read_hello(&mut recv).await.unwrap();
            connection.raise_limits(1000, u64::MAX);
            if step == 1 {
                forget().await;
            }
            let hello_ack = [&[StreamKind::Control.to_byte()], &control_frame(ControlFrame::HelloAck)[..]].concat();
            control = Some(open(&connection, &hello_ack).await);
            if step == 2 {
                // The connection was established and is closed again.
                assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
                for (node, is_disconnected) in [(&world.a, true), (&world.b, false)] {
                    assert_eq!(
                        node.trust().forget(&old).await.unwrap().disconnected.len(),
                        usize::from(is_disconnected)
                    );
                }
                assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::TrustChanged));
            }
        }
        assert_eq!(closed(&connection).await.code, CloseCode::TRUST_CHANGED, "step {step}");
        drop(control);
        world.cookie = new;
        world.assert_unharmed().await;
    }
}

/// A node that cannot be dialled is disconnected without a test whether it accepts the new cookie. If it does not, it
/// has no session until it does.
#[tokio::test(start_paused = true)]
async fn outbound_only_node_needs_new_cookie_to_reconnect() {
    let (network, old, new) = (Network::new(9), Cookie::generate(), Cookie::generate());
    let open = node(&network, &old, "open@10.0.0.1:4370", Config::default()).await;
    let outbound =
        Node::member("outbound@10.0.0.2:4370", old).outbound_only().config(without_probes(Config::default()));
    let outbound = outbound.network(&network.host([10, 0, 0, 2])).start().await.unwrap();
    let mut events = Sessions::of(&outbound);
    outbound.connect(open.name()).await.unwrap();
    assert_eq!(events.next().await, Some(SessionChange::Up(open.id())));
    open.trust().accept(&new).await.unwrap();
    open.trust().present(&new).await.unwrap();
    assert_eq!(timeout(secs(30), events.next()).await, Ok(Some(down(&open.id(), DisconnectReason::ConnectionLost))));
    assert!(outbound.connect(open.name()).await.is_err());
    outbound.trust().accept(&new).await.unwrap();
    outbound.connect(open.name()).await.unwrap();
    assert_eq!(events.next().await, Some(SessionChange::Up(open.id())));
}

/// A peer without a connection is checked by name only. It remains a peer until the next connection.
#[tokio::test(start_paused = true)]
async fn disconnected_peer_is_checked_at_its_next_connection() {
    let (network, cookie) = (Network::new(10), Cookie::generate());
    let config = Config::with(|config| config.idle_timeout = secs(5));
    let a = node(&network, &cookie, "a@10.0.0.1:4370", config.clone()).await;
    let b = node(&network, &cookie, "b@10.0.0.2:4370", config).await;
    let mut events = Sessions::of(&a);
    a.connect(b.name()).await.unwrap();
    assert_eq!(events.next().await, Some(SessionChange::Up(b.id())));
    while a.shared().sessions()[0].connection().is_some() {
        sleep(secs(1)).await;
    }
    assert!(a.trust().block_key(b.trust().fingerprint()).await.unwrap().disconnected.is_empty());
    assert_eq!(a.sessions(), [b.id()]);
    assert!(b.connect(a.name()).await.is_err());
    assert!(a.connect(b.name()).await.is_err());
    assert_eq!(timeout(secs(30), events.next()).await, Ok(Some(down(&b.id(), DisconnectReason::ConnectionLost))));
}

/// Only a peer with another trusted connection gets time to finish pending writes. A peer that starts a graceful close
/// and never completes it does not.
#[tokio::test(start_paused = true)]
async fn blocked_peer_is_disconnected_during_graceful_close() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    joined.control(ControlFrame::GoAway { code: CloseCode::IDLE, streams: 1000 }).await;
    assert!(joined.responds_to_ping(1).await, "the node has read the GOAWAY");
    let changed = world.a.trust().block_key(KeyFingerprint::from_bytes(fake.tls.own_spki())).await.unwrap();
    assert_eq!(changed.disconnected, [fake.name().clone()]);
    let closed = closed(&joined.connection).await;
    assert_eq!((closed.code, closed.after < secs(1)), (CloseCode::TRUST_CHANGED, true));
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::TrustChanged));
    world.assert_unharmed().await;
}

/// A connection that was accepted before the change, and is established for the peer only, is included in the wait. It
/// uses the former cookie, which may be removed next.
#[tokio::test(start_paused = true)]
async fn presenting_cookie_waits_for_pending_connections() {
    for is_established in [false, true] {
        let mut world = World::new().await;
        let new = Cookie::generate();
        for node in [&world.a, &world.b] {
            node.trust().accept(&new).await.unwrap();
        }
        let fake = world.member("x@10.0.0.9:4370");
        fake.tls.accept(&ClusterKeys::derive(&new, &fake.cluster)).unwrap();
        let connection = fake.dial(&world.a).await;
        let (_send, mut recv) =
            open_handshake(&connection, &encode(&fake.hello(&connection, HandshakeRole::Dialler))).await;
        read_hello(&mut recv).await.unwrap();
        let trust = world.a.trust();
        let presenting = trust.present(&new);
        tokio::pin!(presenting);
        let short = Duration::from_millis(100);
        assert!(timeout(short, &mut presenting).await.is_err(), "`present` waits for the handshake");
        let mut control = None;
        if is_established {
            connection.raise_limits(1000, u64::MAX);
            let hello_ack = [&[StreamKind::Control.to_byte()], &control_frame(ControlFrame::HelloAck)[..]].concat();
            control = Some(open(&connection, &hello_ack).await);
            assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
            assert!(timeout(short, &mut presenting).await.is_err(), "`present` waits until the connection is replaced");
        }
        let started = tokio::time::Instant::now();
        connection.close_as(1, b"");
        assert_eq!(presenting.await.unwrap().outdated, [], "a closed connection is not outdated");
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
        drop(control);
        world.cookie = new.clone();
        if is_established {
            assert_matches!(world.next_event().await, SessionChange::Down { node: id, .. } if id == fake.id);
        }
        world.assert_unharmed().await;
    }
}
