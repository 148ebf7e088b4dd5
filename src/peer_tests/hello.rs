//! Tests of peers that have the cookie but violate the HELLO exchange or its time limit.

use std::assert_matches;

use super::fake::{Closed, Fake, closed, control_frame, encode, open, open_handshake, read_hello};
use super::*;
use crate::api::membership::health::HealthIssue;
use crate::connection::establish::{Accepted, identify_address};
use crate::error::{AuthError, ConnectError};
use crate::identity::HandshakeRole;
use crate::transport::Connection;
use crate::wire::{CloseCode, ControlFrame, Hello, Mode, StreamKind};

/// Covers an invalid proof and each invalid field of a HELLO.
#[tokio::test(start_paused = true)]
async fn responder_rejects_invalid_hello() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let other_proof = fake.hello(&fake.dial(&world.b).await, HandshakeRole::Dialler).proof;
    type Forge<'a> = &'a dyn Fn(&mut Hello);
    let forged: [(&str, Forge<'_>, CloseCode); 4] = [
        ("no proof", &|hello| hello.proof = [0; 32], CloseCode::INVALID_PROOF),
        ("a bit is wrong", &|hello| hello.proof[31] ^= 1, CloseCode::INVALID_PROOF),
        ("the proof of another connection", &|hello| hello.proof = other_proof, CloseCode::INVALID_PROOF),
        ("another generation than proved", &|hello| hello.generation += 1, CloseCode::INVALID_PROOF),
    ];
    for (case, forge, code) in forged {
        let connection = fake.dial(&world.a).await;
        let mut hello = fake.hello(&connection, HandshakeRole::Dialler);
        forge(&mut hello);
        let _handshake_stream = open_handshake(&connection, &encode(&hello)).await;
        assert_rejected(&connection, code, case).await;
    }
    for (n, (case, modify, code, _)) in invalid_hellos().into_iter().enumerate() {
        // Each from another address, because ten rejections block an address.
        let fake = world.member(&format!("x@10.0.3.{n}:4370"));
        let connection = fake.dial(&world.a).await;
        let mut hello = fake.hello(&connection, HandshakeRole::Dialler);
        modify(&mut hello);
        fake.prove(&connection, &mut hello);
        let _handshake_stream = open_handshake(&connection, &encode(&hello)).await;
        assert_rejected(&connection, code, case).await;
    }
    world.assert_unharmed().await;
}

/// The dialling node checks the same, and its caller receives the reason.
#[tokio::test(start_paused = true)]
async fn dialler_rejects_invalid_hello() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for (case, modify, code, error) in invalid_hellos() {
        let (rejected, dialled) = tokio::join!(fake.admit_as(modify), world.connect(fake.name()));
        assert_eq!(dialled, Err(error), "{case}");
        let closed = rejected.err().expect(case);
        assert_eq!((closed.code, &closed.reason[..]), (code, &b""[..]), "{case}");
    }
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn old_node_does_not_block_its_address() {
    let world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for _ in 0..30 {
        let refused = fake.join_as(&world.a, |hello| hello.minor = 1).await;
        assert_eq!(refused.err().map(|closed| closed.code), Some(CloseCode::UNSUPPORTED_VERSION));
    }
    assert!(fake.join_as(&world.a, |_| {}).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn health_names_an_old_node_for_a_minute_after_each_refusal() {
    let world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let address = "10.0.0.9:4370".parse().unwrap();
    let old: Modify = |hello| hello.minor = 1;
    let assert_reported = async || {
        sleep(secs(59)).await;
        assert_eq!(world.a.health().issues(), [HealthIssue::UnsupportedVersion { address }]);
        sleep(secs(2)).await;
        assert!(world.a.health().is_healthy());
    };
    assert!(fake.join_as(&world.a, old).await.is_err());
    assert_reported().await;
    let (_, dialled) = tokio::join!(fake.admit_as(old), world.connect(fake.name()));
    assert_eq!(dialled, Err(ConnectError::UnsupportedVersion));
    assert_reported().await;
    let seed = identify_address(world.a.shared(), address, Accepted::Authenticated);
    assert_eq!(tokio::join!(fake.admit_as(old), seed).1, Err(ConnectError::UnsupportedVersion));
    assert_reported().await;
}

type Modify = fn(&mut Hello);

/// HELLOs with a valid proof of invalid content: the field, the close code, and the error for the caller of a dial.
fn invalid_hellos() -> Vec<(&'static str, Modify, CloseCode, ConnectError)> {
    let protocol = ConnectError::ProtocolViolation;
    let mismatch = ConnectError::Auth(AuthError::NameMismatch);
    vec![
        ("the wrong role", |hello| hello.role = 3 - hello.role, CloseCode::PROTOCOL_VIOLATION, protocol.clone()),
        ("no role", |hello| hello.role = 0, CloseCode::PROTOCOL_VIOLATION, protocol.clone()),
        ("another cluster", |hello| hello.cluster = "other".into(), CloseCode::NAME_MISMATCH, mismatch.clone()),
        (
            "another name than certified",
            |hello| hello.name = NodeName::parse("z@10.0.0.9:4370").unwrap(),
            CloseCode::NAME_MISMATCH,
            mismatch,
        ),
        (
            "another mode",
            |hello| hello.mode = Mode::Pki,
            CloseCode::MODE_MISMATCH,
            ConnectError::Auth(AuthError::ModeMismatch),
        ),
        ("no codec", |hello| hello.codecs.clear(), CloseCode::UNSUPPORTED_VERSION, ConnectError::UnsupportedVersion),
        ("an old version", |hello| hello.minor = 1, CloseCode::UNSUPPORTED_VERSION, ConnectError::UnsupportedVersion),
        (
            "a missing capability",
            |hello| hello.capabilities &= !1,
            CloseCode::UNSUPPORTED_VERSION,
            ConnectError::UnsupportedVersion,
        ),
        ("no generation", |hello| hello.generation = 0, CloseCode::PROTOCOL_VIOLATION, protocol.clone()),
        (
            "generation out of range",
            |hello| hello.generation = 1 << 62,
            CloseCode::PROTOCOL_VIOLATION,
            protocol.clone(),
        ),
        (
            "session count out of range",
            |hello| hello.sessions_ended = u64::MAX,
            CloseCode::PROTOCOL_VIOLATION,
            protocol.clone(),
        ),
        (
            "peer session count out of range",
            |hello| hello.peer_sessions_ended = u64::MAX,
            CloseCode::PROTOCOL_VIOLATION,
            protocol,
        ),
    ]
}

#[tokio::test(start_paused = true)]
async fn frame_other_than_hello_is_rejected() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let whole = |connection: &Connection| encode(&fake.hello(connection, HandshakeRole::Dialler));
    type Bytes<'a> = &'a dyn Fn(&Connection) -> Vec<u8>;
    let wrong: [(&str, Bytes<'_>, CloseCode); 9] = [
        ("cut off", &|connection| whole(connection)[..100].to_vec(), CloseCode::PROTOCOL_VIOLATION),
        ("nothing", &|_| vec![], CloseCode::PROTOCOL_VIOLATION),
        (
            "too short inside",
            &|connection| reframed(&whole(connection), |body| body.truncate(body.len() - 1)),
            CloseCode::PROTOCOL_VIOLATION,
        ),
        (
            "too long inside",
            &|connection| reframed(&whole(connection), |body| body.push(0)),
            CloseCode::PROTOCOL_VIOLATION,
        ),
        ("no magic", &|connection| reframed(&whole(connection), |body| body[0] = 0), CloseCode::PROTOCOL_VIOLATION),
        ("too large", &|_| [&[1][..], &0x8000_1001u32.to_be_bytes()].concat(), CloseCode::FRAME_TOO_LARGE),
        ("far too large", &|_| [[1].as_slice(), &[0xff; 8]].concat(), CloseCode::FRAME_TOO_LARGE),
        ("HELLO_ACK first", &|_| control_frame(ControlFrame::HelloAck), CloseCode::PROTOCOL_VIOLATION),
        ("a frame that could be skipped elsewhere", &|_| vec![0x41, 0], CloseCode::PROTOCOL_VIOLATION),
    ];
    for (case, bytes, code) in wrong {
        let connection = fake.dial(&world.a).await;
        let (send, _recv) = open_handshake(&connection, &bytes(&connection)).await;
        send.finish();
        assert_rejected(&connection, code, case).await;
    }
    world.assert_unharmed().await;
}

/// A node's own HELLO is rejected when it is sent back, and so is its proof under the attacker's name.
#[tokio::test(start_paused = true)]
async fn echoed_hello_or_proof_is_rejected() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    type Mix = fn(&mut Hello, Hello);
    let mixes: [(Mix, CloseCode, ConnectError); 3] = [
        (|echo, own| *echo = own, CloseCode::PROTOCOL_VIOLATION, ConnectError::ProtocolViolation),
        (
            |echo, own| *echo = Hello { role: 2, ..own },
            CloseCode::NAME_MISMATCH,
            ConnectError::Auth(AuthError::NameMismatch),
        ),
        (|echo, own| echo.proof = own.proof, CloseCode::INVALID_PROOF, ConnectError::Auth(AuthError::InvalidProof)),
    ];
    for (mix, code, error) in mixes {
        let responding = async {
            let connection = fake.accept().await;
            let (mut send, mut recv) = connection.accept_control().await.unwrap();
            let own = read_hello(&mut recv).await.unwrap();
            let mut hello = fake.hello(&connection, HandshakeRole::Responder);
            mix(&mut hello, own);
            send.write(&encode(&hello)).await.unwrap();
            closed(&connection).await.code
        };
        let (rejected, dialled) = tokio::join!(responding, world.connect(fake.name()));
        assert_eq!((rejected, dialled), (code, Err(error)));
    }
    world.assert_unharmed().await;
}

/// Before HELLO, a peer can open only the handshake stream.
#[tokio::test(start_paused = true)]
async fn peer_can_open_only_handshake_stream_before_hello() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let connection = fake.dial(&world.a).await;
    for kind in [StreamKind::Control, StreamKind::Messages, StreamKind::Calls, StreamKind::LargeMessage] {
        let opened = timeout(secs(1), connection.open(kind)).await;
        assert!(opened.is_err(), "{kind:?}");
    }
    let mut sent = 0;
    while sent < 1000 && connection.send_datagram(vec![0x55; 1000].into()) {
        sent += 1;
        tokio::task::yield_now().await;
    }
    assert_eq!(sent, 1000);
    let (_send, _recv) = open_handshake(&connection, &[]).await;
    assert!(timeout(secs(1), connection.open_control()).await.is_err(), "a second control stream");
    world.wait_for_traffic().await;
    assert_eq!(closed(&connection).await.code, CloseCode::HELLO_TIMEOUT);
    world.assert_unharmed().await;
}

/// Data that was sent before HELLO is not processed afterwards either.
#[tokio::test(start_paused = true)]
async fn datagrams_before_hello_are_ignored() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let connection = fake.dial(&world.a).await;
    for _ in 0..100 {
        connection.send_datagram(vec![0; 500].into());
    }
    let (_send, mut recv) =
        open_handshake(&connection, &encode(&fake.hello(&connection, HandshakeRole::Dialler))).await;
    assert!(read_hello(&mut recv).await.is_some());
    connection.raise_limits(1000, u64::MAX);
    let _control = open(&connection, &[&[1][..], &control_frame(ControlFrame::HelloAck)].concat()).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    world.assert_unharmed().await;
}

/// Every kind of delay ends at the same time limit.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn incomplete_hello_exchange_times_out() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");

    let connection = fake.dial(&world.a).await;
    assert_timed_out(closed(&connection).await, "no stream");

    let connection = fake.dial(&world.a).await;
    let _handshake_stream =
        open_handshake(&connection, &encode(&fake.hello(&connection, HandshakeRole::Dialler))[..50]).await;
    assert_timed_out(closed(&connection).await, "half a HELLO");

    let connection = fake.dial(&world.a).await;
    let hello = encode(&fake.hello(&connection, HandshakeRole::Dialler));
    let trickle = async {
        let (mut send, _recv) = open_handshake(&connection, &[]).await;
        for byte in hello {
            if send.write(&[byte]).await.is_err() {
                break;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    assert_timed_out(tokio::join!(closed(&connection), trickle).0, "a byte at a time");

    for (case, first) in [("no control stream", &[][..]), ("no HELLO_ACK", &[1]), ("half a HELLO_ACK", &[1, 2])] {
        let (connection, _handshake_stream, started) = exchange_hellos(&fake, &world).await;
        let _control = if first.is_empty() { None } else { Some(open(&connection, first).await) };
        let closed = closed(&connection).await;
        assert_timed_out(Closed { after: started.elapsed(), ..closed }, case);
    }

    // HELLO_ACK arrives, but the node may not open its own control stream.
    let (connection, _handshake_stream, started) = exchange_hellos(&fake, &world).await;
    let _control = open(&connection, &[&[1][..], &control_frame(ControlFrame::HelloAck)].concat()).await;
    let closed = closed(&connection).await;
    assert_timed_out(Closed { after: started.elapsed(), ..closed }, "no room for the node's stream");
    world.assert_unharmed().await;
}

/// A dial ends within the time limit if the responder sends no HELLO, or does not accept the control stream.
#[tokio::test(start_paused = true)]
async fn dial_times_out_when_responder_stalls() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for sends_hello in [false, true] {
        let responding = async {
            let connection = fake.accept().await;
            let (mut send, mut recv) = connection.accept_control().await.unwrap();
            let peer_hello = read_hello(&mut recv).await.unwrap();
            if sends_hello {
                // Valid, except that the node may not open a stream.
                let hello = Hello {
                    known_generation: peer_hello.generation,
                    ..fake.hello(&connection, HandshakeRole::Responder)
                };
                send.write(&encode(&hello)).await.unwrap();
            }
            closed(&connection).await.code
        };
        let started = tokio::time::Instant::now();
        let (code, dialled) = tokio::join!(responding, world.connect(fake.name()));
        assert_eq!(code, CloseCode::HELLO_TIMEOUT, "{sends_hello}");
        let error = dialled.unwrap_err();
        assert_matches!(error, ConnectError::HandshakeTimeout | ConnectError::Timeout(_));
        assert!(started.elapsed() < secs(5) + Duration::from_millis(20));
    }
    world.assert_unharmed().await;
}

/// A stream that is reset or carries other data is rejected at once, not at the deadline.
#[tokio::test(start_paused = true)]
async fn broken_hello_exchange_is_rejected_at_once() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");

    let connection = fake.dial(&world.a).await;
    let (send, _recv) = open_handshake(&connection, &[1]).await;
    sleep(Duration::from_millis(10)).await;
    drop(send);
    assert_rejected(&connection, CloseCode::PROTOCOL_VIOLATION, "reset in HELLO").await;

    let connection = fake.dial(&world.a).await;
    let (mut send, recv) = open_handshake(&connection, &[]).await;
    recv.stop();
    sleep(Duration::from_millis(10)).await;
    send.write(&encode(&fake.hello(&connection, HandshakeRole::Dialler))).await.unwrap();
    assert_rejected(&connection, CloseCode::PROTOCOL_VIOLATION, "the response is not read").await;

    let first_streams: [(&str, &[u8]); 6] = [
        ("a message stream", &[2]),
        ("calls", &[3]),
        ("a large message", &[4]),
        ("a stream of a later version", &[0x47]),
        ("a frame other than HELLO_ACK", &[1, 0x06, 1, 9]),
        ("HELLO_ACK with a body", &[1, 0x02, 1, 0]),
    ];
    for (case, bytes) in first_streams {
        let (connection, _handshake_stream, _) = exchange_hellos(&fake, &world).await;
        let _stream = open(&connection, bytes).await;
        assert_rejected(&connection, CloseCode::PROTOCOL_VIOLATION, case).await;
    }
    let (connection, _handshake_stream, _) = exchange_hellos(&fake, &world).await;
    let stream = open(&connection, &[1]).await;
    sleep(Duration::from_millis(10)).await;
    drop(stream);
    assert_rejected(&connection, CloseCode::PROTOCOL_VIOLATION, "reset before HELLO_ACK").await;
    let (connection, _handshake_stream, _) = exchange_hellos(&fake, &world).await;
    open(&connection, &[1]).await.finish();
    assert_rejected(&connection, CloseCode::PROTOCOL_VIOLATION, "finished before HELLO_ACK").await;

    let responding = async {
        let connection = fake.accept().await;
        let (send, mut recv) = connection.accept_control().await.unwrap();
        read_hello(&mut recv).await.unwrap();
        drop(send);
        closed(&connection).await
    };
    let (rejected, dialled) = tokio::join!(responding, world.connect(fake.name()));
    assert_eq!((rejected.code, dialled), (CloseCode::PROTOCOL_VIOLATION, Err(ConnectError::ProtocolViolation)));
    assert!(rejected.after < secs(1));
    world.assert_unharmed().await;
}

/// A connection that ends at any step of the handshake leaves no state, and the next one is accepted.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn connection_closed_during_handshake_leaves_no_state() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for close in [0x00, 0x01, 0x02, 0x10, 0x1b, 0x1d, 0x1e, 0x1f, 0x77, 0xffff_ffff, (1 << 62) - 1] {
        for step in 0..4 {
            let connection = fake.dial(&world.a).await;
            let hello = encode(&fake.hello(&connection, HandshakeRole::Dialler));
            let mut streams = None;
            if step > 0 {
                streams = Some(open_handshake(&connection, if step == 1 { &hello[..9] } else { &hello }).await);
            }
            if step == 3 {
                assert!(read_hello(&mut streams.as_mut().unwrap().1).await.is_some());
            }
            sleep(Duration::from_millis(step)).await;
            connection.close_as(close, b"for no reason");
        }
        let responding = async {
            let connection = fake.accept().await;
            connection.accept_control().await.unwrap();
            connection.close_as(close, b"for no reason");
        };
        let ((), dialled) = tokio::join!(responding, world.connect(fake.name()));
        assert!(dialled.is_err(), "{dialled:?}");
    }
    world.assert_no_leak().await;
    let joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    world.assert_unharmed().await;
}

/// Returns a connection whose HELLO was answered, its handshake stream, and the time at which it was established.
async fn exchange_hellos(
    fake: &Fake,
    world: &World,
) -> (Connection, (crate::transport::connection::Sender, crate::transport::connection::Receiver), tokio::time::Instant)
{
    let connection = fake.dial(&world.a).await;
    let started = tokio::time::Instant::now();
    let (send, mut recv) = open_handshake(&connection, &encode(&fake.hello(&connection, HandshakeRole::Dialler))).await;
    assert!(read_hello(&mut recv).await.is_some());
    (connection, (send, recv), started)
}

async fn assert_rejected(connection: &Connection, code: CloseCode, case: &str) {
    let closed = closed(connection).await;
    assert_eq!((closed.code, &closed.reason[..]), (code, &b""[..]), "{case}");
    assert!(closed.after < secs(1), "{case}: {:?}", closed.after);
}

fn assert_timed_out(closed: Closed, case: &str) {
    assert_eq!((closed.code, &closed.reason[..]), (CloseCode::HELLO_TIMEOUT, &b""[..]), "{case}");
    // The two ends complete TLS half a round trip apart.
    let (min, max) = (secs(5) - Duration::from_millis(5), secs(5) + Duration::from_millis(5));
    assert!((min..=max).contains(&closed.after), "{case}: {:?}", closed.after);
}

/// Returns the same frame with another body.
fn reframed(frame: &[u8], modify: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    // The length of a HELLO takes two bytes.
    let mut body = frame[3..].to_vec();
    modify(&mut body);
    let len = (body.len() as u16 | 0x4000).to_be_bytes();
    [&frame[..1], &len, &body].concat()
}
