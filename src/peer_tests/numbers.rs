//! Tests with the largest numbers that frames can carry.
//!
//! Tests are built with overflow checks, so a sum that overflows panics here.

use std::collections::HashMap;

use super::fake::{Fake, Joined, call_frame, closed, control_frame, number_schema, schema_frame};
use super::*;
use crate::api::message::mailbox::Address;
use crate::id::MailboxId;
use crate::transport::connection::Sender;
use crate::wire::credit::MailboxLimits;
use crate::wire::tests::greatest_numbers;
use crate::wire::{CallHeader, CallSchema, CloseCode, ControlFrame, DecodeFailure, StreamKind, put_packet, put_varint};

/// A session of the attacker, and its open streams.
struct Attack {
    joined: Joined,
    streams: HashMap<u8, Sender>,
    directory: u64,
}

impl Attack {
    /// Starts a session, and sends the declarations that the frames refer to.
    async fn start(attacker: &Fake, node: &Node) -> Self {
        let joined = attacker.join(node).await;
        let mut attack = Self { joined, streams: HashMap::new(), directory: 0 };
        attack.write(StreamKind::Messages, &schema_frame(3, &number_schema())).await;
        let call_schema = CallSchema { method: DOUBLE.name().to_owned(), schema: number_schema(), response: None };
        attack.write(StreamKind::Calls, &call_frame(&CallHeader::Schema { number: 3, call_schema }, &[])).await;
        attack
    }

    /// Sends a frame on its stream. Returns false if the session has ended.
    async fn send(&mut self, kind: StreamKind, frame: &[u8]) -> bool {
        let mut bytes = Vec::new();
        match kind {
            StreamKind::Membership => put_packet(&mut bytes, frame),
            // Election frames are also sent in packets.
            StreamKind::Directory if frame[0] == 0xb0 => {
                put_packet(&mut bytes, frame);
                return self.write(StreamKind::Membership, &bytes).await;
            }
            StreamKind::Directory => {
                let mut body = Vec::new();
                put_varint(&mut body, self.directory);
                body.extend_from_slice(frame);
                bytes.push(0x8f);
                put_varint(&mut bytes, body.len() as u64);
                bytes.extend_from_slice(&body);
                self.directory += 1;
            }
            // Repeated, because the node adds up the counts of some control frames.
            StreamKind::Control => bytes = frame.repeat(5),
            _ => bytes.extend_from_slice(frame),
        }
        self.write(kind, &bytes).await
    }

    async fn write(&mut self, kind: StreamKind, bytes: &[u8]) -> bool {
        if kind == StreamKind::Control {
            let _ = self.joined.control.write(bytes).await;
        } else if let Some(stream) = self.streams.get_mut(&kind.to_byte()) {
            let _ = stream.write(bytes).await;
        } else {
            let stream = self.joined.open(&[&[kind.to_byte()], bytes].concat()).await;
            self.streams.insert(kind.to_byte(), stream);
        }
        sleep(Duration::from_millis(2)).await;
        self.joined.connection.is_open()
    }
}

/// A member that sends the largest numbers can only end its own session. No task of the node panics, and other nodes
/// are not affected.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn largest_numbers_in_frames_cause_no_panic() {
    let started = std::time::Instant::now();
    let world = World::new().await;
    let attacker = world.member("x@10.0.0.9:4370");
    let (mut attack, mut frames, mut sessions) = (None, 0, 0);
    for (kind, frame) in greatest_numbers(&world.a.id()) {
        if attack.is_none() {
            attack = Some(Attack::start(&attacker, &world.a).await);
            sessions += 1;
        }
        let is_open = attack.as_mut().unwrap().send(kind, &frame).await;
        frames += 1;
        attack = attack.filter(|_| is_open);
    }
    drop(attack);
    println!("{frames} frames in {sessions} sessions took {:?}", started.elapsed());
    world.a.stats();
    let newcomer = node(&world.network, &world.cookie, "c@10.0.0.3:4370", Config::default()).await;
    assert_eq!(newcomer.call(world.a.name(), DOUBLE, 21).await, Ok(42));
}

/// The limits and counters of a peer may have any value.
#[tokio::test(start_paused = true)]
async fn extreme_numbers_in_hello_cause_no_panic() {
    let world = World::new().await;
    for (n, limit) in [0, 1, u32::MAX].into_iter().enumerate() {
        let attacker = world.member(&format!("x{n}@10.0.0.9:{}", 5000 + n));
        let joined = attacker.join_as(&world.a, |hello| {
            (hello.max_message, hello.initial_window, hello.max_mailboxes) = (limit, limit, limit);
            let large = u64::from(limit) << 30;
            hello.mailbox_limits = MailboxLimits { messages: large, bytes: large, flows: limit };
            (hello.capabilities, hello.known_generation) = (u64::MAX, u64::MAX);
            (hello.sessions_ended, hello.peer_sessions_ended) = ((1 << 62) - 1, (1 << 62) - 1);
        });
        let joined = joined.await.unwrap();
        let remote = Address::<Vec<u8>>::bound(MailboxId::new(attacker.id.clone(), u64::MAX >> 2), world.a.shared());
        for size in [0, 1, 100_000] {
            let _ = remote.try_send(vec![0; size]);
        }
        let _ = world.a.call(attacker.name(), DOUBLE, 1).timeout(Duration::from_millis(10)).await;
        joined.connection.close_as(0, b"");
    }
    world.wait_for_traffic().await;
}

/// A peer cannot reject more messages than it has received.
#[tokio::test(start_paused = true)]
async fn excess_count_of_undecodable_messages_ends_session() {
    let mut world = World::new().await;
    let attacker = world.member("x@10.0.0.9:4370");
    for messages in [1, (1 << 62) - 1] {
        let mut joined = attacker.join(&world.a).await;
        // Each sum fits 64 bits, but the sum of both does not.
        let reasons = [
            DecodeFailure::Tag,
            DecodeFailure::Tag,
            DecodeFailure::Tag,
            DecodeFailure::Version,
            DecodeFailure::Version,
        ];
        let frames = reasons.map(|reason| control_frame(ControlFrame::Undecodable { reason, messages })).concat();
        let _ = joined.control.write(&frames).await;
        assert_eq!(closed(&joined.connection).await.code, CloseCode::PROTOCOL_VIOLATION);
        world
            .expect_up_then_down(&attacker.id, DisconnectReason::ProtocolViolation, "more rejections than messages")
            .await;
        assert_eq!(world.a.stats().traffic.rejected, 0);
    }
    world.assert_unharmed().await;
}
