//! A guest that sends raw frames, or misuses its credential.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::fake::{Closed, Fake, Joined, call, call_frame, closed, literal_schema, next_stream, number_schema};
use crate::api::guest::credential::GuestCredential;
use crate::api::guest::gate::Gate;
use crate::api::node::handle::Node;
use crate::api::rpc::Method;
use crate::config::Config;
use crate::error::{AuthError, ConnectError, GuestRefusal};
use crate::identity::guest::Revocations;
use crate::identity::{Cookie, ResetKey};
use crate::transport::Endpoint;
use crate::transport::connection::CloseReason;
use crate::transport::sim::Network;
use crate::transport::tls::Tls;
use crate::wire::{
    CallFrame, CallHeader, CallSchema, CallSchemaRef, CallStatus, CloseCode, ControlFrame, Frame, Hello, Purpose,
    RequestOptions, ResponseMode, SKIPPABLE, StreamKind, WireError,
};

const SECOND: Duration = Duration::from_secs(1);
const VIOLATION: Option<CloseCode> = Some(CloseCode::PROTOCOL_VIOLATION);

struct Scene {
    network: Network,
    cookie: Cookie,
    gate: Gate,
    credential: GuestCredential,
    guest: Fake,
}

impl Scene {
    async fn new() -> Self {
        let network = Network::new(1);
        let cookie = Cookie::generate();
        let member = Node::member("a@10.0.0.1", cookie.clone()).network(&network.host([10, 0, 0, 1]));
        let gate = member.start().await.unwrap().gate("gate@10.0.0.1:4371", cookie.clone()).start().await.unwrap();
        gate.set_revocations(Revocations::default());
        let fake = Fake::new(&network, &cookie, "default", "pump@10.0.0.9");
        let credential = GuestCredential::builder(fake.name(), None).call("Meter.*").issue(&cookie).unwrap();
        let guest = Fake { tls: Tls::of_guest(&credential.0, fake.name()), ..fake };
        Self { network, cookie, gate, credential, guest }
    }

    async fn join(&self) -> Joined {
        join(&self.guest, self.gate.node(), |_| {}).await.unwrap()
    }
}

async fn join(fake: &Fake, node: &Node, modify: impl FnOnce(&mut Hello)) -> Result<Joined, Closed> {
    // A gate admits one connection per second.
    sleep(SECOND).await;
    let as_hidden = |hello: &mut Hello| {
        hello.purpose = Purpose::Hidden;
        hello.generation += node.stats().events.sessions_started;
        modify(hello);
    };
    fake.join_as(node, as_hidden).await
}

/// Returns the code with which the node closes the connection, or `None` if it stays open.
async fn outcome(joined: &Joined) -> Option<CloseCode> {
    timeout(SECOND, closed(&joined.connection)).await.ok().map(|closed| closed.code)
}

/// Returns a frame that is well-formed if its type is known, so that only a decision can refuse it.
fn frame(stream: u8, kind: u8) -> Vec<u8> {
    let is_usable = |body: &Vec<u8>| {
        let frame = Frame { kind, body: Bytes::copy_from_slice(body) };
        let error = if stream == 1 { ControlFrame::decode(frame).err() } else { CallFrame::decode(frame).err() };
        matches!(error, None | Some(WireError::UnknownFrame(_)))
    };
    let uniform = [0, 1, 4].into_iter().flat_map(|byte| (0..64).map(move |len| vec![byte; len]));
    let mut rng = fastrand::Rng::with_seed(1);
    let random = (0..1_000_000).map(|_| (0..rng.u8(..16)).map(|_| [0, 1, 2, b'a'][rng.usize(..4)]).collect());
    let mut bodies = uniform.chain(random);
    let body = bodies.find(is_usable).unwrap_or_else(|| panic!("no sample of the frame {kind:#x} on stream {stream}"));
    [vec![kind, body.len() as u8], body].concat()
}

async fn send(fake: &Fake, node: &Node, stream: u8, kind: u8) -> Option<CloseCode> {
    let mut joined = join(fake, node, |_| {}).await.unwrap();
    let mut opened = match StreamKind::from_byte(stream) {
        Some(StreamKind::Control) => None,
        Some(StreamKind::Items) => Some(joined.connection.open_items().await.unwrap()),
        _ => Some(joined.open(&[]).await),
    };
    if let Some(opened) = &mut opened {
        opened.write(&[stream]).await.unwrap();
    }
    let _ = opened.as_mut().unwrap_or(&mut joined.control).write(&frame(stream, kind)).await;
    let outcome = outcome(&joined).await;
    joined.connection.close(CloseCode::NORMAL, b"");
    outcome
}

/// Compares the gate with the table in `docs/contributing/protocol.md`. An accepted frame has the same effect as on a
/// member.
async fn check_table(inputs: impl Iterator<Item = (u8, u8)>) {
    let scene = Scene::new().await;
    let reference = Node::member("b@10.0.0.2", scene.cookie.clone()).network(&scene.network.host([10, 0, 0, 2]));
    let reference = reference.start().await.unwrap();
    let trusted = Fake::new(&scene.network, &scene.cookie, "default", "tool@10.0.0.8");
    let mailboxes = [scene.gate.node(), scene.gate.member()].map(Node::mailbox::<u64>);
    let mut differences = Vec::new();
    for (stream, kind) in inputs {
        let expected = match (stream, kind) {
            (1, 0x06..=0x09 | 0x3c | 0x4f | 0x54) | (3 | 5 | 8, 0x20..=0x26 | 0x28 | 0x2c | 0x2e..=0x38) => {
                send(&trusted, &reference, stream, kind).await
            }
            (1, 0x4a | 0x53) | (3, 0x2b) => None,
            (1, 0x4b..=0x4e | 0x50..=0x52) => VIOLATION,
            (1 | 3 | 5 | 8, _) if kind & SKIPPABLE != 0 => None,
            _ if stream & SKIPPABLE != 0 => None,
            _ => VIOLATION,
        };
        let actual = send(&scene.guest, scene.gate.node(), stream, kind).await;
        if actual != expected {
            differences.push(format!("stream {stream}, frame {kind:#x}: {actual:?} in place of {expected:?}"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
    sleep(SECOND).await;
    for node in [scene.gate.node(), scene.gate.member()] {
        assert_eq!((node.sessions().len(), node.membership().members().len()), (0, 1));
        assert_eq!((node.registry().count(), node.groups().names().len()), (0, 0));
        assert_eq!((node.stats().unread_messages, node.stats().calls.handled), (0, 0));
    }
    drop(mailboxes);
}

#[tokio::test(start_paused = true)]
async fn gate_accepts_skips_or_refuses_frames() {
    check_table(
        [(1, 0x06), (1, 0x53), (1, 0x05), (1, 0x31), (1, 0x51), (3, 0x20), (3, 0x27), (2, 0x7f), (6, 0x3f), (7, 0x7f)]
            .into_iter(),
    )
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_frame_on_each_kind_of_stream_has_its_decision() {
    let kinds = |stream| if StreamKind::from_byte(stream).is_some() { 0..=255 } else { 0x7f..=0x7f };
    check_table((0..=255).flat_map(|stream| kinds(stream).map(move |kind| (stream, kind)))).await;
}

#[tokio::test(start_paused = true)]
async fn gate_takes_no_datagrams_purposes_or_addresses() {
    let scene = Scene::new().await;
    let gate = scene.gate.node();
    for purpose in [Purpose::Session, Purpose::Relay, Purpose::Tunnel] {
        let refused = join(&scene.guest, gate, |hello| hello.purpose = purpose).await;
        assert_eq!(refused.err().map(|closed| closed.code), VIOLATION);
    }
    let joined =
        join(&scene.guest, gate, |hello| hello.addresses = vec![scene.gate.member().local_addr()]).await.unwrap();
    assert!(!joined.connection.try_send_datagram(Bytes::from_static(&[0])));
    assert_eq!(outcome(&joined).await, None);
    assert_eq!(gate.shared().advertised(scene.guest.name()), []);
    assert!(gate.shared().session(scene.guest.name()).unwrap().peer_flags.not_dialable);
}

#[tokio::test(start_paused = true)]
async fn permission_applies_to_each_form_of_a_request() {
    let scene = Scene::new().await;
    for (method, is_allowed) in [("MeterAdmin.reset", false), ("Meter.admin.reset", false), ("Meter.reset", true)] {
        scene.gate.node().handle(Method::<u64, ()>::new(method), async |_| ()).unwrap();
        let joined = scene.join().await;
        let declaration = CallHeader::Schema { number: 1, call_schema: CallSchema::new(method, number_schema()) };
        let mut streams = Vec::new();
        for kind in [StreamKind::Calls, StreamKind::LargeCall] {
            for schema in [CallSchemaRef::Indexed(1), literal_schema(method)] {
                for mode in [ResponseMode::Unary, ResponseMode::None, ResponseMode::Stream { limit: 9999 }] {
                    let options = RequestOptions { mode, trace: None };
                    let head = CallHeader::Request {
                        id: streams.len() as u64 + 1,
                        call_schema: schema.clone(),
                        timeout_ms: 999,
                        options,
                    };
                    let bytes =
                        [vec![kind.to_byte()], call_frame(&declaration, &[]), call_frame(&head, &[21])].concat();
                    streams.push(joined.open(&bytes).await);
                }
            }
        }
        let mut responses = next_stream(&joined.connection).await.unwrap();
        for _ in 0..8 {
            let head = responses.next_call().await.unwrap().head;
            assert_ne!(
                matches!(head, CallHeader::End { status: CallStatus::PermissionDenied, .. }),
                is_allowed,
                "{head:?}"
            );
        }
        assert_eq!(outcome(&joined).await, None);
        assert_eq!(scene.gate.node().stats().calls.handled, if is_allowed { 8 } else { 0 });
        joined.connection.close(CloseCode::NORMAL, b"");
    }
    assert_eq!(scene.gate.stats().refusals["permission"], 24);
}

#[tokio::test(start_paused = true)]
async fn guest_fails_with_another_name_with_edited_permissions_and_as_a_gate() {
    let mut scene = Scene::new().await;
    let renamed = join(&scene.guest, scene.gate.node(), |hello| hello.name = "other@10.0.0.9".parse().unwrap()).await;
    assert_eq!(GuestRefusal::from_reason(&renamed.err().unwrap().reason), Some(GuestRefusal::InvalidCredential));

    scene.guest.tls = scene.credential.0.with_edited_grant("Meter.*", "Admin.*");
    assert_eq!(scene.guest.dial(scene.gate.node()).await.closed().await, CloseReason::Auth(AuthError::WrongCookie));
    assert_eq!(scene.gate.node().stats().events.sessions_started, 0);

    let config = Config::default();
    let endpoint =
        Endpoint::bind((&scene.guest.host).into(), ([10, 0, 0, 9], 4371).into(), ResetKey::random(), &config).unwrap();
    endpoint.identify(&scene.credential.0.pose_as_gate(), &config);
    let victim = Node::guest(GuestCredential::builder("victim@site", None).issue(&scene.cookie).unwrap());
    let victim = victim.network(&scene.network.host([10, 0, 0, 7])).join("10.0.0.9:4371").start().await.unwrap();
    assert!(endpoint.accept().await.unwrap().accept().await.is_err());
    assert_eq!(
        victim.join_report().await.failed().next().unwrap().1,
        &ConnectError::Auth(AuthError::InvalidCertificate)
    );
}

/// Such a session would have no connection that a revocation could close.
#[tokio::test(start_paused = true)]
async fn idle_close_ends_the_session_and_its_handlers() {
    let scene = Scene::new().await;
    let gate = scene.gate.node();
    gate.handle(Method::<u64, ()>::new("Meter.hang"), |_| std::future::pending()).unwrap();
    let mut joined = scene.join().await;
    let calls = joined.open(&[vec![StreamKind::Calls.to_byte()], call(1, "Meter.hang", 1_000_000)].concat()).await;
    calls.finish();
    assert_eq!((outcome(&joined).await, gate.stats().calls.handlers), (None, 1));
    joined.control(ControlFrame::GoAway { code: CloseCode::IDLE, streams: 1 }).await;
    joined.control(ControlFrame::GoAwayAck).await;
    assert_eq!(outcome(&joined).await, Some(CloseCode::IDLE));
    sleep(SECOND).await;
    assert_eq!((gate.sessions().len(), gate.stats().calls.handlers), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn schemas_of_a_session_take_up_to_256_kib() {
    let scene = Scene::new().await;
    let joined = scene.join().await;
    // Each takes 512 bytes.
    let call_schema = CallSchema::new(&"m".repeat(253), number_schema());
    let declare = |number| call_frame(&CallHeader::Schema { number, call_schema: call_schema.clone() }, &[]);
    let mut stream = joined.open(&[StreamKind::Calls.to_byte()]).await;
    stream.write(&Vec::from_iter((1..=512).flat_map(declare))).await.unwrap();
    assert_eq!(outcome(&joined).await, None);
    stream.write(&declare(513)).await.unwrap();
    assert_eq!(outcome(&joined).await, Some(CloseCode::LIMIT_REACHED));
}
