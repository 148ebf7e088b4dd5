//! Protocol violations after a successful handshake. They end the session of the misbehaving member, and no other.

use std::assert_matches;

use bytes::Bytes;

use super::fake::{
    FREE_CREDIT, Fake, Joined, MAX_VARINT, after_gaps, broadcast_batch_frame, broadcast_frame, call, call_frame,
    closed, control_frame, frame, header, literal_schema, mailbox_call_frame, message_frame, next_stream,
    number_schema, open, schema_frame,
};
use super::*;
use crate::session::outbox::{Body, OutgoingMessage};
use crate::transport::connection::Sender;
use crate::wire::credit::{CreditDemand, ReadReport, Tier};
use crate::wire::{
    AttemptId, CallFrame, CallHeader, CallSchema, CallSchemaRef, CallStatus, CloseCode, ControlFrame, MAX_CONTROL,
    MAX_OVERHEAD, MailboxCallHeader, ReplyFailure, Schema, StreamKind,
};

const MESSAGES: &[u8] = &[2];
const CALLS: &[u8] = &[3];
const LARGE_MESSAGE: &[u8] = &[4];
const LARGE_CALL: &[u8] = &[5];

/// Data on one stream, and the close code with which the node ends the session.
struct Attack {
    name: &'static str,
    bytes: Vec<u8>,
    code: CloseCode,
    down: DisconnectReason,
}

fn violation(name: &'static str, parts: &[&[u8]]) -> Attack {
    Attack {
        name,
        bytes: parts.concat(),
        code: CloseCode::PROTOCOL_VIOLATION,
        down: DisconnectReason::ProtocolViolation,
    }
}

fn too_large(name: &'static str, parts: &[&[u8]]) -> Attack {
    Attack { code: CloseCode::FRAME_TOO_LARGE, ..violation(name, parts) }
}

fn over_limit(name: &'static str, parts: &[&[u8]]) -> Attack {
    Attack { code: CloseCode::LIMIT_REACHED, down: DisconnectReason::LimitReached, ..violation(name, parts) }
}

fn schema(id: u64) -> Vec<u8> {
    schema_frame(id, &number_schema())
}

fn call_schema(method: &str) -> CallSchema {
    CallSchema { method: method.to_owned(), schema: number_schema(), response: None }
}

fn tagged(tag: &str) -> Schema {
    Schema { tag: tag.to_owned(), ..number_schema() }
}

/// Runs each attack on a stream of its own, in a session of its own.
async fn run_attacks(world: &mut World, attacks: Vec<Attack>) {
    let fake = world.member("x@10.0.0.9:4370");
    for Attack { name, bytes, code, down } in attacks {
        let joined = fake.join(&world.a).await;
        let _stream = joined.open(&bytes).await;
        expect_close(world, &fake, joined, name, code, down).await;
    }
}

async fn expect_close(
    world: &mut World,
    fake: &Fake,
    joined: Joined,
    name: &str,
    code: CloseCode,
    down: DisconnectReason,
) {
    let closed = closed(&joined.connection).await;
    assert_eq!((closed.code, &closed.reason[..]), (code, &b""[..]), "{name}");
    world.expect_up_then_down(&fake.id, down, name).await;
    world.wait_for_traffic().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn garbage_on_message_stream_ends_the_session() {
    let mut world = World::new().await;
    let victim = world.victim.id().serial();
    let many_schemas: Vec<u8> = (0..4097).flat_map(|id| schema_frame(id, &tagged(&id.to_string()))).collect();
    let huge = header(0x11, (16 << 20) + MAX_OVERHEAD as u64 + 1);
    let batch = |number, bodies: &[u8]| frame(0x15, &[&[victim as u8, number, 0], bodies].concat());
    let early = || message_frame(victim, 1, 0, &[7]);
    let many_gaps: Vec<_> = (0..4097).map(|mailbox| (mailbox, 1)).collect();
    let attacks = vec![
        violation("malformed data", &[MESSAGES, &[0x1d; 100]]),
        violation("an empty message", &[MESSAGES, &frame(0x11, &[])]),
        violation("an empty traced message", &[MESSAGES, &frame(0x12, &[])]),
        violation("an empty schema", &[MESSAGES, &frame(0x10, &[])]),
        violation("a trace cut off", &[MESSAGES, &schema(0), &frame(0x12, &[1, 0, 0, 7, 7])]),
        violation("an unknown frame", &[MESSAGES, &frame(0x1f, &[])]),
        violation("an empty call to a mailbox", &[MESSAGES, &frame(0x16, &[])]),
        violation("a call of an undeclared schema", &[MESSAGES, &mailbox_call_frame(victim, 0, 0, &[7])]),
        violation(
            "a call that repeats a message number",
            &[MESSAGES, &schema(0), &early(), &mailbox_call_frame(victim, 1, 0, &[7])],
        ),
        violation("a frame of the control stream", &[MESSAGES, &control_frame(ControlFrame::Ping { seq: 1 })]),
        violation("a frame of calls", &[MESSAGES, &call(0, "double", 1000)]),
        violation("HELLO again", &[MESSAGES, &frame(0x01, &[0; 100])]),
        violation("a schema with trailing bytes", &[MESSAGES, &frame(0x10, &[0, 1, b'x', 1, 1, 1, 0])]),
        violation("a tag that is not UTF-8", &[MESSAGES, &frame(0x10, &[0, 1, 0xff, 1, 1, 1])]),
        violation("an undeclared schema", &[MESSAGES, &message_frame(victim, 0, 0, &[7])]),
        violation("a schema declared twice", &[MESSAGES, &schema(0), &schema_frame(0, &tagged("u32"))]),
        over_limit("a schema above the limit", &[MESSAGES, &schema_frame(4096, &number_schema())]),
        over_limit("4097 schemas", &[MESSAGES, &many_schemas]),
        violation(
            "a repeated early message",
            &[MESSAGES, &schema(0), &message_frame(victim, 1, 0, &[7]), &message_frame(victim, 1, 0, &[7])],
        ),
        violation("over credit", &[MESSAGES, &schema(0), &message_frame(victim, 1, 0, &vec![0; FREE_CREDIT - 127])]),
        too_large("a message over the limit", &[MESSAGES, &huge]),
        too_large("a skippable frame over the limit", &[MESSAGES, &header(0x7f, 1 << 40)]),
        too_large("the maximum length", &[MESSAGES, &header(0x11, MAX_VARINT)]),
        violation("a broadcast without receivers", &[MESSAGES, &schema(0), &broadcast_frame(1, 0, vec![], &[7])]),
        violation("a truncated broadcast", &[MESSAGES, &schema(0), &frame(0x13, &[1, 0, 2, 1, 0])]),
        violation(
            "a broadcast with too many receivers",
            &[MESSAGES, &schema(0), &broadcast_frame(1, 0, vec![(victim, 0); 4097], &[7])],
        ),
        violation("a broadcast of an undeclared schema", &[MESSAGES, &broadcast_frame(1, 0, vec![(victim, 0)], &[7])]),
        violation(
            "a broadcast over credit",
            &[MESSAGES, &schema(0), &broadcast_frame(1, 0, vec![(victim, 1)], &vec![0; FREE_CREDIT - 127])],
        ),
        violation(
            "many broadcast messages over credit",
            &[MESSAGES, &schema(0), &broadcast_frame(1, 0, (1..=1537).map(|number| (victim, number)).collect(), &[])],
        ),
        violation(
            "a broadcast that repeats a message number",
            &[
                MESSAGES,
                &schema(0),
                &message_frame(victim, 1, 0, &[7]),
                &broadcast_frame(1, 0, vec![(victim, 1)], &[7]),
            ],
        ),
        violation(
            "a number twice in a broadcast",
            &[MESSAGES, &schema(0), &broadcast_frame(1, 0, vec![(victim, 1); 2], &[7])],
        ),
        too_large(
            "a broadcast over the limit",
            &[LARGE_MESSAGE, &schema(0), &header(0x13, (16 << 20) + MAX_OVERHEAD as u64 + 1)],
        ),
        violation("a batch without messages", &[MESSAGES, &schema(0), &batch(0, &[])]),
        violation("a truncated batch", &[MESSAGES, &schema(0), &batch(0, &[0, 1, 7, 0, 2, 7])]),
        violation("a batch of an undeclared schema", &[MESSAGES, &batch(0, &[0, 1, 7])]),
        violation("a batch over credit", &[MESSAGES, &schema(0), &batch(1, &[0; 2 * 1537])]),
        violation("batches that overlap", &[MESSAGES, &schema(0), &batch(2, &[0; 2]), &batch(1, &[0; 4])]),
        too_large("a batch over the limit", &[MESSAGES, &schema(0), &batch(0, &[0; 4094])]),
        violation(
            "a batch of broadcasts without messages",
            &[MESSAGES, &schema(0), &broadcast_batch_frame(0, &[(victim, 1)], &[])],
        ),
        violation(
            "a batch of broadcasts without receivers",
            &[MESSAGES, &schema(0), &broadcast_batch_frame(0, &[], &[&[7]])],
        ),
        violation(
            "receivers whose batches overlap",
            &[MESSAGES, &schema(0), &broadcast_batch_frame(0, &[(victim, 1), (victim, 2)], &[&[7], &[7]])],
        ),
        too_large(
            "a batch of broadcasts over the limit",
            &[MESSAGES, &schema(0), &broadcast_batch_frame(0, &[(victim, 1)], &[&[0; 4095]])],
        ),
        violation("an empty list of gaps", &[MESSAGES, &schema(0), &frame(0x19, &[&[0], &early()[..]].concat())]),
        violation("too many gaps", &[MESSAGES, &schema(0), &after_gaps(&many_gaps, early())]),
        violation("gaps out of order", &[MESSAGES, &schema(0), &after_gaps(&[(2, 1), (1, 1)], early())]),
        violation("gaps within gaps", &[MESSAGES, &schema(0), &after_gaps(&[(1, 1)], after_gaps(&[(2, 1)], early()))]),
        violation("gaps before a skippable frame", &[MESSAGES, &after_gaps(&[(1, 1)], frame(0x7f, &[]))]),
        violation("gaps before two frames", &[MESSAGES, &after_gaps(&[(1, 1)], [schema(0), schema(1)].concat())]),
        violation("a malformed large message", &[LARGE_MESSAGE, &[0x1d; 100]]),
        too_large("a large message over the limit", &[LARGE_MESSAGE, &schema(0), &huge]),
        too_large("a large message of the maximum length", &[LARGE_MESSAGE, &schema(0), &header(0x11, MAX_VARINT)]),
    ];
    run_attacks(&mut world, attacks).await;
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn repeated_message_number_ends_the_session() {
    let mut world = World::new().await;
    let victim = world.victim.id().serial();
    let twice = [message_frame(victim, 0, 0, &[7]), message_frame(victim, 0, 0, &[8])].concat();
    run_attacks(&mut world, vec![violation("a number twice", &[MESSAGES, &schema(0), &twice])]).await;
    assert_eq!(world.victim.recv().await, Some(7));
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn garbage_among_calls_ends_the_session() {
    let mut world = World::new().await;
    let bad_flag = frame(0x20, &[0, 0, 1, b'x', 1, b'x', 1, 1, 1, 1, 6]);
    let declare =
        |number, method: &str| call_frame(&CallHeader::Schema { number, call_schema: call_schema(method) }, &[]);
    let many_schemas: Vec<u8> = (1..4098).flat_map(|number| declare(number, &number.to_string())).collect();
    let undeclared =
        |number| call_frame(&CallHeader::Response { id: 0, call_schema: CallSchemaRef::Indexed(number) }, &[1]);
    let attacks = vec![
        violation("malformed data", &[CALLS, &[0x1d; 100]]),
        violation("an empty call", &[CALLS, &frame(0x20, &[])]),
        violation("an empty response", &[CALLS, &frame(0x21, &[])]),
        violation("an empty cancel", &[CALLS, &frame(0x22, &[])]),
        violation("a cancel with trailing bytes", &[CALLS, &frame(0x22, &[0, 0])]),
        violation("an unknown frame", &[CALLS, &frame(0x3f, &[])]),
        violation("an empty type mismatch", &[CALLS, &frame(0x28, &[])]),
        violation("a frame of message streams", &[CALLS, &schema(0)]),
        violation("an unknown status", &[CALLS, &frame(0x21, &[0, 99])]),
        violation("unknown call flags", &[CALLS, &bad_flag]),
        violation("an undeclared schema", &[CALLS, &undeclared(1)]),
        violation("the greatest undeclared schema", &[CALLS, &undeclared(MAX_VARINT)]),
        violation("a schema without a number", &[CALLS, &frame(0x24, &[0, 0, 1, b'x', 1, 1, 1])]),
        violation("a method declared twice", &[CALLS, &declare(1, "double"), &declare(1, "never")]),
        over_limit("a schema above the limit", &[CALLS, &declare(4097, "double")]),
        over_limit("the greatest schema", &[CALLS, &declare(MAX_VARINT, "double")]),
        over_limit("4097 schemas", &[CALLS, &many_schemas]),
        violation("a cancel on a stream of its own", &[LARGE_CALL, &call_frame(&CallHeader::Cancel { id: 1 }, &[])]),
        violation("malformed data on a stream of its own", &[LARGE_CALL, &[0x1d; 100]]),
        violation(
            "two frames on the stream of a large call",
            &[
                LARGE_CALL,
                &call(0, "nothing", 1000),
                &call_frame(&CallHeader::Response { id: 0, call_schema: literal_schema("") }, &[1]),
            ],
        ),
        too_large("a large call over the limit", &[LARGE_CALL, &header(0x20, (16 << 20) + MAX_OVERHEAD as u64 + 1)]),
        too_large("a call over the limit", &[CALLS, &header(0x20, (16 << 20) + MAX_OVERHEAD as u64 + 1)]),
    ];
    run_attacks(&mut world, attacks).await;
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn unknown_or_incomplete_stream_ends_the_session() {
    let mut world = World::new().await;
    let attacks = vec![
        violation("kind 0", &[&[0]]),
        violation("kind 8", &[&[8, 1, 2, 3]]),
        violation("kind 0x80", &[&[0x80]]),
        violation("a second control stream", &[&[1]]),
        violation("HELLO_ACK again", &[&[1], &control_frame(ControlFrame::HelloAck)]),
    ];
    run_attacks(&mut world, attacks).await;

    // The attacker responds to pings only, and not to the graceful close of its idle connection.
    let fake = world.member("z@10.0.0.11:4370");
    let mut joined = fake.join(&world.a).await;
    while let Some(frame) = joined.frames.next_control().await {
        if let ControlFrame::Ping { seq } = frame {
            joined.control(ControlFrame::Pong { seq }).await;
        }
    }
    expect_close(&mut world, &fake, joined, "no GOAWAY_ACK", CloseCode::TOO_SLOW, DisconnectReason::LimitReached).await;

    let fake = world.member("y@10.0.0.10:4370");
    let cases: [(&str, &[u8], bool); 4] = [
        ("ends without data", &[], true),
        ("is reset before its first frame", &[2], false),
        ("is reset in the middle of a frame", &[2, 0x11, 40, 1, 2], false),
        ("ends in the middle of a frame", &[2, 0x11, 40, 1, 2], true),
    ];
    for (name, bytes, finish) in cases {
        let joined = fake.join(&world.a).await;
        let stream = joined.open(bytes).await;
        sleep(Duration::from_millis(20)).await;
        if finish {
            stream.finish()
        } else {
            drop(stream)
        }
        expect_close(
            &mut world,
            &fake,
            joined,
            name,
            CloseCode::PROTOCOL_VIOLATION,
            DisconnectReason::ProtocolViolation,
        )
        .await;
    }
    // A stream that was reset before it was read may have contained anything.
    let mut joined = fake.join(&world.a).await;
    drop(joined.open(&[]).await);
    drop(joined.open(&[0x47]).await);
    assert!(joined.responds_to_ping(1).await);
    joined.connection.close_as(0, b"");
    world.expect_up_then_down(&fake.id, DisconnectReason::Disconnected, "reset streams").await;
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn garbage_on_control_stream_ends_the_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let victim = world.victim.id().serial();
    let demand = |first| {
        let demand = CreditDemand { tier: Tier::Any, seq: 1, first, total: first };
        control_frame(ControlFrame::SharedCreditWanted { demand })
    };
    let returned = |total| control_frame(ControlFrame::SharedCreditReturned { total });
    let attacks = vec![
        violation("malformed data", &[&[0x1d; 100]]),
        violation("HELLO_ACK again", &[&control_frame(ControlFrame::HelloAck)]),
        violation("an unknown frame", &[&frame(0x3f, &[])]),
        violation("the unused type 0x03", &[&frame(0x03, &[1, 1, 1])]),
        violation("the unused type 0x0a", &[&frame(0x0a, &[1, 1, 1])]),
        violation("the unused type 0x0b", &[&frame(0x0b, &[1, 1])]),
        violation("the unused type 0x0c", &[&frame(0x0c, &[])]),
        violation("the unused type 0x3a", &[&frame(0x3a, &[1, 1, 1])]),
        violation("the unused type 0x3b", &[&frame(0x3b, &[1, 1, 1])]),
        violation("an ack of an unknown broadcast", &[&frame(0x0e, &[1, 0])]),
        violation("an ack with trailing bytes", &[&frame(0x0e, &[1, 0, 0])]),
        violation("an empty ping", &[&frame(0x06, &[])]),
        violation("a ping with trailing bytes", &[&frame(0x06, &[1, 1])]),
        violation(
            "a GOAWAY with an invalid code",
            &[&frame(0x08, &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0])],
        ),
        too_large("a frame over the limit", &[&header(0x06, MAX_CONTROL as u64 + 1)]),
        violation("credit beyond a message", &[&demand((16 << 20) + (64 << 10) + 129)]),
        violation("the maximum credit", &[&demand(MAX_VARINT)]),
        violation("an unknown tier", &[&frame(0x31, &[3, 1, 1, 1])]),
        violation("an unknown state of a reader", &[&frame(0x33, &[1, 1, 0, 0, 0, 0, 5])]),
        violation(
            "more sent than asked for",
            &[&control_frame(ControlFrame::Blocked { mailbox: victim, seq: 1, sent: 2, limit: 1 })],
        ),
        violation("an invalid boolean", &[&frame(0x3c, &[1, 2])]),
        violation("an unknown decode failure", &[&frame(0x0d, &[0, 1])]),
        violation("more credit returned than granted", &[&demand(1 << 20), &returned(MAX_VARINT)]),
    ];
    for Attack { name, bytes, code, down } in attacks {
        let mut joined = fake.join(&world.a).await;
        joined.control.write(&bytes).await.unwrap();
        expect_close(&mut world, &fake, joined, name, code, down).await;
    }
    for finish in [false, true] {
        let Joined { connection, control, frames, hello, _handshake_stream } = fake.join(&world.a).await;
        let replaced = open(&connection, &[0x47]).await;
        if finish {
            control.finish()
        } else {
            drop(control)
        }
        let joined = Joined { connection, control: replaced, frames, hello, _handshake_stream };
        expect_close(
            &mut world,
            &fake,
            joined,
            "no control stream any more",
            CloseCode::PROTOCOL_VIOLATION,
            DisconnectReason::ProtocolViolation,
        )
        .await;
    }
    world.assert_unharmed().await;
}

/// Pings that arrive faster than their responses are read do not fill memory.
#[tokio::test(start_paused = true)]
async fn flood_of_pings_ends_the_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    let pings: Vec<u8> = (0..1000).flat_map(|seq| control_frame(ControlFrame::Ping { seq: 1 << 30 | seq })).collect();
    while joined.control.write(&pings).await.is_ok() {}
    expect_close(
        &mut world,
        &fake,
        joined,
        "a flood of pings",
        CloseCode::LIMIT_REACHED,
        DisconnectReason::LimitReached,
    )
    .await;
    world.assert_unharmed().await;
}

/// The same for messages to unknown mailboxes and calls of unknown methods whose rejections are not read.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn flood_of_unread_rejections_ends_the_session() {
    // The count of sent frames includes those in the window.
    let mut world = World::with(Config::with(|config| config.quic.stream_window = 1_250_000)).await;
    let fake = world.member("x@10.0.0.9:4370");
    for name in ["messages to unknown mailboxes", "BLOCKED for unknown mailboxes", "calls of an unknown method"] {
        let mut joined = fake.join(&world.a).await;
        joined.take_credit().await;
        let mut messages = joined.open(&[MESSAGES, &schema(0)].concat()).await;
        let mut calls = joined.open(CALLS).await;
        let mut at = 1_000_000;
        let written = async {
            loop {
                let frames = (at..at + 1000).flat_map(|n| match name {
                    "messages to unknown mailboxes" => message_frame(n, 0, 0, &[]),
                    "calls of an unknown method" => call(n, "nothing", MAX_VARINT),
                    _ => control_frame(ControlFrame::Blocked { mailbox: n, seq: 1, sent: 0, limit: 1 << 20 }),
                });
                let frames: Vec<u8> = frames.collect();
                at += 1000;
                let stream = match name {
                    "messages to unknown mailboxes" => &mut messages,
                    "calls of an unknown method" => &mut calls,
                    _ => &mut joined.control,
                };
                if stream.write(&frames).await.is_err() {
                    return at;
                }
            }
        };
        let sent = timeout(secs(300), written).await.expect(name);
        assert!(sent < 1_700_000, "{name}: {sent}");
        expect_close(&mut world, &fake, joined, name, CloseCode::LIMIT_REACHED, DisconnectReason::LimitReached).await;
    }
    world.assert_unharmed().await;
}

/// Reports beyond the limit are dropped, so the node must not claim at its shutdown that it has reported all calls. A
/// rejection cannot be dropped, and ends the session.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn unread_reports_of_mailbox_calls_are_bounded() {
    const FLOOD: u64 = 300_000;
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for calls in [10, FLOOD] {
        let joined = fake.join(&world.a).await;
        sleep(secs(1)).await;
        let session = world.a.shared().session(fake.name()).unwrap();
        // Each call is dropped unread. Its report has more than 10 bytes.
        let reject = |calls| {
            for attempt in MAX_VARINT - calls..MAX_VARINT {
                let id = AttemptId { serial: 0, attempt };
                session.receive_mailbox_call(
                    1,
                    MailboxCallHeader { id, timeout_us: 1, remaining_us: 1, has_copies: false },
                );
            }
        };
        reject(calls);
        let (mut frames, mut reports) = (next_stream(&joined.connection).await.unwrap(), 0);
        while let Ok(frame) = timeout(secs(1), frames.next_call()).await {
            assert_matches!(frame.unwrap().head, CallHeader::NoReply { .. });
            reports += 1;
        }
        session.close_mailbox_calls();
        let is_complete = timeout(secs(1), frames.next_call()).await.is_ok();
        assert_eq!((reports == calls, is_complete), (calls < FLOOD, calls < FLOOD), "{reports} of {calls}");
        // The writer takes a part of the first flood, and is then blocked.
        for _ in 0..3 {
            reject(FLOOD);
            sleep(secs(1)).await;
        }
        let _calls = joined.open(&[CALLS, &call(0, "nothing", MAX_VARINT)].concat()).await;
        expect_close(&mut world, &fake, joined, "full", CloseCode::LIMIT_REACHED, DisconnectReason::LimitReached).await;
    }
    world.assert_unharmed().await;
}

/// Frames without a meaning, or that refer to something that has ended, are not violations: they may have crossed its
/// end.
#[tokio::test(start_paused = true)]
async fn late_frames_are_ignored() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    for frame in [
        ControlFrame::MailboxRead {
            mailbox: 77,
            report: ReadReport { seq: 1, window: MAX_VARINT, ..ReadReport::default() },
        },
        ControlFrame::MailboxClosed { mailbox: 77 },
        ControlFrame::SharedCreditReturned { total: 0 },
        ControlFrame::BroadcastsReceived { total: MAX_VARINT },
        ControlFrame::PauseStream { stream: MAX_VARINT, on: false },
        ControlFrame::Pong { seq: 77 },
        ControlFrame::Pong { seq: MAX_VARINT },
    ] {
        joined.control(frame).await;
    }
    let calls = [
        CALLS,
        &call_frame(&CallHeader::Response { id: 7, call_schema: literal_schema("") }, &[1]),
        &call_frame(
            &CallHeader::NoReply { id: AttemptId { serial: 7, attempt: 7 }, failure: ReplyFailure::MailboxClosed },
            &[],
        ),
        &call_frame(&CallHeader::End { id: MAX_VARINT, status: CallStatus::Panicked, items: 0 }, &[]),
        &call_frame(&CallHeader::End { id: 7, status: CallStatus::Ok, items: MAX_VARINT }, &[]),
        &call_frame(&CallHeader::MaxStreamData { id: 7, limit: MAX_VARINT }, &[]),
        &call_frame(&CallHeader::Reply { serial: 1, secret: [7; 8], call_schema: literal_schema("") }, &[1]),
        &call_frame(&CallHeader::Cancel { id: MAX_VARINT }, &[]),
    ];
    let mut stream = joined.open(&calls.concat()).await;
    let item = CallHeader::StreamItem { id: 7, number: MAX_VARINT, call_schema: literal_schema("") };
    let _items = joined.open_items(&call_frame(&item, &[1])).await;
    assert!(joined.responds_to_ping(1).await);

    // A call with an id that is in use does not start a second call, and a cancel ends the first.
    stream.write(&call(5, "never", MAX_VARINT)).await.unwrap();
    stream.write(&call(5, "double", 1000)).await.unwrap();
    stream.write(&call(6, "nothing", MAX_VARINT)).await.unwrap();
    stream.write(&call(7, "nothing", 0)).await.unwrap();
    let mut frames = next_stream(&joined.connection).await.unwrap();
    for id in [6, 7] {
        let rejection = frames.next_call().await.unwrap().head;
        assert_eq!(rejection, CallHeader::End { id, status: CallStatus::NoSuchMethod, items: 0 });
    }
    assert_eq!(frames.kind(), Some(StreamKind::Calls));
    assert_eq!(world.attacker_calls.load(Ordering::Relaxed), 1);
    stream.write(&call_frame(&CallHeader::Cancel { id: 5 }, &[])).await.unwrap();
    stream.write(&call(5, "double", MAX_VARINT)).await.unwrap();
    let response = frames.next_call().await;
    let CallFrame { head, body } = response.unwrap();
    assert!(matches!(head, CallHeader::Response { id: 5, .. }) && body[..] == [42], "{head:?}");
    assert_eq!(world.attacker_calls.load(Ordering::Relaxed), 2);
    world.attacker_calls.store(0, Ordering::Relaxed);
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    world.assert_unharmed().await;
}

/// Single bytes do not count as progress, for any frame.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn frame_sent_byte_by_byte_times_out() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for (name, prefix) in [
        ("a message stream", [MESSAGES, &header(0x11, 1 << 20)].concat()),
        ("calls", [CALLS, &header(0x20, 1 << 20)].concat()),
        ("a large message", [LARGE_MESSAGE, &header(0x11, 1 << 20)].concat()),
        ("a skippable frame", [MESSAGES, &header(0x7f, 1 << 20)].concat()),
    ] {
        let joined = fake.join(&world.a).await;
        let stream = joined.open(&prefix).await;
        let trickling = tokio::spawn(trickle(stream));
        let started = tokio::time::Instant::now();
        expect_close(&mut world, &fake, joined, name, CloseCode::TOO_SLOW, DisconnectReason::LimitReached).await;
        let elapsed = started.elapsed();
        assert!((secs(29)..secs(33)).contains(&elapsed), "{name}: {elapsed:?}");
        trickling.abort();
    }
    world.assert_unharmed().await;
}

async fn trickle(mut stream: Sender) {
    while stream.write(&[0]).await.is_ok() {
        sleep(Duration::from_millis(500)).await;
    }
}

/// An invalid graceful close ends the attacker's session, and the node does not wait for it forever.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn invalid_goaway_ends_the_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for code in [
        CloseCode::IDLE,
        CloseCode::DUPLICATE_CONNECTION,
        CloseCode::NORMAL,
        CloseCode::NAME_IN_USE,
        CloseCode(u32::MAX),
    ] {
        let mut joined = fake.join(&world.a).await;
        joined.control(ControlFrame::GoAway { code, streams: MAX_VARINT }).await;
        let closed = closed(&joined.connection).await;
        assert_eq!(closed.code, CloseCode::TOO_SLOW, "{code:?}");
        assert!(closed.after < secs(35), "{code:?}: {:?}", closed.after);
        world.expect_up_then_down(&fake.id, DisconnectReason::LimitReached, "GOAWAY").await;
    }
    let mut joined = fake.join(&world.a).await;
    joined.control(ControlFrame::GoAwayAck).await;
    joined.control(ControlFrame::GoAway { code: CloseCode::NORMAL, streams: 0 }).await;
    assert_eq!(closed(&joined.connection).await.code, CloseCode::NORMAL, "GOAWAY_ACK before GOAWAY");
    world.expect_up_then_down(&fake.id, DisconnectReason::Disconnected, "GOAWAY_ACK before GOAWAY").await;
    world.assert_unharmed().await;
}

/// A peer that stops reading data it must receive loses its session.
#[tokio::test(start_paused = true)]
async fn stopped_control_stream_ends_the_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let Joined { connection, control, frames, hello: _, _handshake_stream } = fake.join(&world.a).await;
    frames.stop();
    let pinging = async {
        let mut control = control;
        while control.write(&control_frame(ControlFrame::Ping { seq: 1 })).await.is_ok() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    let (closed, ()) = tokio::join!(closed(&connection), pinging);
    assert_eq!(closed.code, CloseCode::PROTOCOL_VIOLATION);
    world.expect_up_then_down(&fake.id, DisconnectReason::ProtocolViolation, "the control stream").await;
    world.assert_unharmed().await;
}

/// A peer gets no streams that the node does not read, because it could fill them.
#[tokio::test(start_paused = true)]
async fn bidirectional_streams_after_the_handshake_are_only_for_items() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let Joined { connection, control, frames, hello: _, _handshake_stream } = fake.join(&world.a).await;
    let (send, _recv) = _handshake_stream;
    send.finish();
    sleep(secs(1)).await;
    let mut streams = Vec::new();
    while let Ok(stream) = timeout(secs(1), connection.open_control()).await {
        streams.push(stream.unwrap());
        assert!(streams.len() <= 8);
    }
    // The node reads even the last one.
    streams.last_mut().unwrap().0.write(MESSAGES).await.unwrap();
    assert_eq!(closed(&connection).await.code, CloseCode::PROTOCOL_VIOLATION);
    world.expect_up_then_down(&fake.id, DisconnectReason::ProtocolViolation, "another kind").await;
    drop((control, frames));
    world.assert_unharmed().await;
}

/// The close reason of the peer is reported, even if the node was writing at the time.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn close_reason_of_peer_is_reported() {
    let mut world = World::new().await;
    for (id, (code, reason)) in (1_000..).zip([
        (CloseCode::SHUTDOWN, DisconnectReason::Left),
        (CloseCode::NORMAL, DisconnectReason::Disconnected),
        (CloseCode::LIMIT_REACHED, DisconnectReason::LimitReached),
        (CloseCode::LIVENESS_TIMEOUT, DisconnectReason::ConnectionLost),
        (CloseCode(0x7777_7777), DisconnectReason::ProtocolViolation),
    ]) {
        let mut fake = world.member("x@10.0.0.9:4370");
        fake.id = NodeId::new(fake.name().clone(), id);
        let mut joined = fake.join(&world.a).await;
        assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
        joined.grant(1 << 40).await;
        // The fake peer reads no messages, so the node is blocked in the middle of a stream.
        let session = world.a.shared().session(fake.name()).unwrap();
        let number = session.messages().declare(&number_schema());
        for mailbox in 0..400 {
            let _ = session.messages().offer(OutgoingMessage {
                mailbox,
                schema: number.unwrap(),
                trace: None,
                body: Body::Borrowed(&[0; 60_000]),
                wait: false,
                needs_connection: false,
                call: None,
            });
            sleep(Duration::from_millis(20)).await;
        }
        assert!(session.with_outbox(|outbox| outbox.buffered().0) > 0, "the writer is blocked");
        joined.connection.close_as(code.0.into(), b"");
        assert_eq!(world.next_event().await, down(&fake.id, reason), "{code:?}");
        drop((joined, fake));
        sleep(secs(10)).await;
    }
    world.assert_unharmed().await;
}

/// Any number of incomplete large frames uses at most the memory budget of the peer.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn incomplete_frames_are_bounded() {
    const MIB: usize = 1 << 20;
    let mut config = Config::with(|config| {
        config.max_message_size = MIB;
        config.flow_control.large_message_budget_per_peer = 2 * MIB;
        config.quic.stream_window = 64 << 10;
    });
    config.connection.frame_timeout = secs(20);
    let mut world = World::with(config).await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let mut streams = tokio::task::JoinSet::new();
    let written = Arc::new(AtomicUsize::new(0));
    for n in 0..30 {
        let mut stream = joined.open(if n % 2 == 0 { MESSAGES } else { CALLS }).await;
        let written = written.clone();
        streams.spawn(async move {
            stream.write(&header(if n % 2 == 0 { 0x11 } else { 0x20 }, MIB as u64)).await.unwrap();
            for _ in 0..MIB / 1024 - 1 {
                if stream.write(&[1; 1024]).await.is_err() {
                    break;
                }
                written.fetch_add(1024, Ordering::Relaxed);
            }
            std::future::pending::<()>().await;
        });
    }
    sleep(secs(10)).await;
    let written = written.load(Ordering::Relaxed);
    assert!((MIB..2 * MIB + 30 * (64 << 10)).contains(&written), "{written}");
    expect_close(&mut world, &fake, joined, "incomplete frames", CloseCode::TOO_SLOW, DisconnectReason::LimitReached)
        .await;
    world.assert_unharmed().await;
}

/// Large messages of an honest peer wait for each other, and all arrive.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn concurrent_large_messages_all_arrive() {
    const MIB: usize = 1 << 20;
    let config = Config::with(|config| {
        config.max_message_size = MIB;
        config.flow_control.large_message_budget_per_peer = MIB;
        config.quic.call_streams = 8;
    });
    let mut world = World::with(config.clone()).await;
    let c = node(&world.network, &world.cookie, "c@10.0.0.3:4370", config).await;
    let length: Method<Bytes, u64> = Method::new("length");
    let _ = world.a.handle(length.clone(), |bytes| async move { bytes.len() as u64 });
    let mut work = tokio::task::JoinSet::new();
    for n in 0..12 {
        let mut inbox = world.a.mailbox::<Bytes>();
        let remote = inbox.address().bind(&c);
        work.spawn(async move {
            remote.send(vec![n; 900_000].into()).await.unwrap();
            assert_eq!(inbox.recv().await.map(|bytes| bytes.len()), Some(900_000));
        });
        let (c, a, length) = (c.clone(), world.a.name().clone(), length.clone());
        work.spawn(async move {
            let response = c.call(&a, length, vec![n; 900_000].into()).timeout(secs(60)).await;
            assert_eq!(response, Ok(900_000));
        });
    }
    timeout(secs(60), work.join_all()).await.expect("all messages and calls complete");
    assert_eq!(world.next_event().await, SessionChange::Up(c.id()));
    c.shutdown().await;
    assert_eq!(world.next_event().await, down(&c.id(), DisconnectReason::Left));
    world.assert_unharmed().await;
}
