//! Tests with a peer of the next minor version. It sends unknown data and stays connected.

use super::fake::{
    Fake, Frames, Joined, call, call_frame, control_frame, encode, literal_schema, message_frame, next_stream,
    number_schema, open, open_handshake, read_hello, schema_frame,
};
use super::*;
use crate::error::ConnectError;
use crate::identity::HandshakeRole;
use crate::wire::{CallFrame, CallHeader, ControlFrame, MAX_CONTROL, MINOR, MessageStreamFrame, StreamKind};

/// A HELLO with another minor version, more capabilities, and additional fields at its end.
fn newer_hello(
    fake: &Fake,
    connection: &crate::transport::Connection,
    role: HandshakeRole,
    peer_hello: Option<&crate::wire::Hello>,
) -> Vec<u8> {
    let mut hello = fake.hello(connection, role);
    hello.minor = MINOR + 1;
    hello.capabilities = u64::MAX;
    hello.codecs.extend([9, 77, 255]);
    if let Some(peer_hello) = peer_hello {
        (hello.known_generation, hello.sessions_ended, hello.peer_sessions_ended) =
            (peer_hello.generation, peer_hello.peer_sessions_ended, peer_hello.sessions_ended);
    }
    fake.prove(connection, &mut hello);
    let frame = encode(&hello);
    // The length of a HELLO takes two bytes.
    let body = [&frame[3..], &[0xab; 500]].concat();
    [&frame[..1], &(body.len() as u16 | 0x4000).to_be_bytes(), &body].concat()
}

/// Unknown frames that may be skipped, one of them large.
fn unknown_frames() -> Vec<u8> {
    [&[0x40, 0][..], &[0x41, 1, 7], &[0x7f, 0x4f, 0xff], &[0x55; 0xfff]].concat()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn dialler_of_newer_version_stays_connected() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let connection = fake.dial(&world.a).await;
    let (send, mut recv) =
        open_handshake(&connection, &newer_hello(&fake, &connection, HandshakeRole::Dialler, None)).await;
    let hello = read_hello(&mut recv).await.expect("the node accepts the HELLO");
    connection.raise_limits(1000, u64::MAX);
    let first = [&[1][..], &unknown_frames(), &control_frame(ControlFrame::HelloAck), &unknown_frames()].concat();
    let control = open(&connection, &first).await;
    let frames = Frames::new(connection.accept().await.unwrap(), MAX_CONTROL);
    exchange_for_a_minute(
        &mut world,
        &fake,
        Joined { connection, control, frames, hello, _handshake_stream: (send, recv) },
    )
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn responder_of_newer_version_stays_connected() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let responding = async {
        let connection = fake.accept().await;
        let (mut send, mut recv) = connection.accept_control().await.unwrap();
        let hello = read_hello(&mut recv).await.unwrap();
        send.write(&newer_hello(&fake, &connection, HandshakeRole::Responder, Some(&hello))).await.unwrap();
        connection.raise_limits(1000, u64::MAX);
        let mut frames = Frames::new(connection.accept().await.unwrap(), MAX_CONTROL);
        assert_eq!(frames.next_control().await, Some(ControlFrame::HelloAck));
        let control = open(&connection, &[&[1][..], &unknown_frames()].concat()).await;
        Joined { connection, control, frames, hello, _handshake_stream: (send, recv) }
    };
    let (joined, dialled) = tokio::join!(responding, world.connect(fake.name()));
    assert_eq!(dialled, Ok(fake.id.clone()));
    exchange_for_a_minute(&mut world, &fake, joined).await;
}

/// Messages and calls in both directions, mixed with unknown frames and streams, for longer than any timeout.
async fn exchange_for_a_minute(world: &mut World, fake: &Fake, joined: Joined) {
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let victim = world.victim.id().serial();
    let Joined { connection, mut control, frames, hello, _handshake_stream } = joined;
    assert_eq!(hello.minor, MINOR);
    let unknown = unknown_frames();
    let mut messages = open(&connection, &[&[2][..], &unknown, &schema_frame(0, &number_schema())].concat()).await;
    let mut calls = open(&connection, &[&[3][..], &unknown].concat()).await;

    // The peer responds to the node's messages and calls.
    let (from_a, mut arrived) = tokio::sync::mpsc::unbounded_channel();
    let (call_sender, mut call_frames) = tokio::sync::mpsc::unbounded_channel();
    let mut streams = tokio::task::JoinSet::new();
    let accepting = connection.clone();
    let (pings, mut pinged) = tokio::sync::mpsc::unbounded_channel();
    let mut control_frames = frames;
    streams.spawn(async move {
        while let Some(frame) = control_frames.next_control().await {
            if let ControlFrame::Ping { seq } = frame {
                let _ = pings.send(seq);
            }
        }
    });
    let reader = tokio::spawn(async move {
        let mut readers = tokio::task::JoinSet::new();
        while let Some(mut frames) = next_stream(&accepting).await {
            let (from_a, call_sender) = (from_a.clone(), call_sender.clone());
            readers.spawn(async move {
                while let Some(frame) = frames.next().await {
                    match frames.kind() {
                        Some(StreamKind::Messages) => drop(from_a.send(MessageStreamFrame::decode(frame).unwrap())),
                        Some(StreamKind::Calls) => match CallFrame::decode(frame).unwrap().unwrap() {
                            CallFrame { head: CallHeader::Schema { .. }, .. } => {}
                            frame => drop(call_sender.send(frame)),
                        },
                        kind => panic!("{kind:?}"),
                    }
                }
            });
        }
    });
    let remote = crate::id::MailboxId::new(fake.id.clone(), 1);
    let remote = crate::api::message::mailbox::Address::<u64>::bound(remote, world.a.shared());
    let started = tokio::time::Instant::now();
    let mut number = 0;
    while started.elapsed() < secs(60) {
        messages.write(&[unknown.clone(), message_frame(victim, number, 0, &[7])].concat()).await.unwrap();
        assert_eq!(within(secs(1), world.victim.recv()).await, Some(7));
        calls.write(&[unknown.clone(), call(number, "double", 1000)].concat()).await.unwrap();
        let response = timeout(secs(1), call_frames.recv()).await.unwrap().unwrap();
        assert!(matches!(response.head, CallHeader::Response { .. }) && response.body[..] == [42], "{response:?}");
        remote.send(9).await.unwrap();
        let message = async {
            loop {
                if let Some(Some(MessageStreamFrame::Message(message))) = arrived.recv().await {
                    return message;
                }
            }
        };
        let message = timeout(secs(1), message).await.unwrap();
        assert_eq!((message.head.mailbox, message.head.number, &message.body[..]), (1, number, &[9][..]));
        let responding = async {
            let Some(CallFrame { head: CallHeader::Request { id, .. }, .. }) = call_frames.recv().await else {
                panic!("expected a request")
            };
            let response = call_frame(&CallHeader::Response { id, call_schema: literal_schema("") }, &[11]);
            calls.write(&[unknown.clone(), response].concat()).await.unwrap();
        };
        let calling = async { world.a.call(fake.name(), DOUBLE, 5).await };
        let ((), response) = tokio::join!(responding, calling);
        assert_eq!(response, Ok(11));
        // Streams of unknown kinds: one is finished, and one is reset.
        for kind in [0x40, 0x47, 0x7f, 0xc1] {
            let unfinished = open(&connection, &[&[kind][..], &unknown].concat()).await;
            open(&connection, &[kind]).await.finish();
            drop(unfinished);
        }
        control.write(&unknown).await.unwrap();
        while let Ok(seq) = pinged.try_recv() {
            control.write(&control_frame(ControlFrame::Pong { seq })).await.unwrap();
        }
        number += 1;
        sleep(secs(2)).await;
    }
    assert!(number > 20);
    let (pong, ()) = tokio::join!(world.a.ping(fake.name()).timeout(secs(2)).into_future(), async {
        let seq = pinged.recv().await.unwrap();
        control.write(&control_frame(ControlFrame::Pong { seq })).await.unwrap();
    });
    assert!(!matches!(pong, Err(ConnectError::ConnectionLost)), "{pong:?}");
    world.assert_no_event().await;
    world.attacker_calls.store(0, Ordering::Relaxed);
    drop((messages, calls));
    connection.close_as(1, b"");
    reader.await.unwrap();
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Left));
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn consecutive_messages_are_sent_in_batches() {
    let world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let remote = crate::id::MailboxId::new(fake.id.clone(), 1);
    let remote = crate::api::message::mailbox::Address::<u64>::bound(remote, world.a.shared());
    remote.send(0).await.unwrap();
    (1..10).for_each(|n| remote.try_send(n).unwrap());
    let mut frames = next_stream(&joined.connection).await.unwrap();
    let (mut single, mut batched) = (0, 0);
    while single + batched < 10 {
        match MessageStreamFrame::decode(frames.next().await.unwrap()).unwrap() {
            Some(MessageStreamFrame::Message(_)) => single += 1,
            Some(MessageStreamFrame::Batch(batch)) => batched += batch.messages,
            _ => {}
        }
    }
    assert!(batched > 0);
}
