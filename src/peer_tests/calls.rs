//! Tests of callers and handlers that violate the protocol of calls.

use std::assert_matches;

use bytes::Bytes;

use super::fake::{Fake, Frames, Joined, MAX_VARINT, call, call_as, call_frame, closed, literal_schema, next_stream};
use super::*;
use crate::api::rpc::{RequestStream, ResponseStream};
use crate::error::{CallError, CodecError};
use crate::transport::connection::Sender;
use crate::wire::{CallFrame, CallHeader, CallStatus, CloseCode, RequestOptions, ResponseMode, StreamKind};

const CALLS: &[u8] = &[3];
const LARGE: &[u8] = &[5];

fn item(id: u64, number: u64, body: &[u8]) -> Vec<u8> {
    call_frame(&CallHeader::StreamItem { id, number, call_schema: literal_schema("") }, body)
}

fn end(id: u64, items: u64) -> Vec<u8> {
    call_frame(&CallHeader::End { id, status: CallStatus::Ok, items }, &[])
}

fn response(id: u64) -> Vec<u8> {
    call_frame(&CallHeader::Response { id, call_schema: literal_schema("") }, &[1])
}

fn cancel(id: u64) -> Vec<u8> {
    call_frame(&CallHeader::Cancel { id }, &[])
}

/// Waits for a call from the node. Dropping the stream would reset it, which also ends the session.
async fn next_request(joined: &Joined) -> (u64, ResponseMode, Frames) {
    loop {
        let mut frames = next_stream(&joined.connection).await.unwrap();
        let frame = frames.next_call().await;
        if let Some(CallFrame { head: CallHeader::Request { id, options, .. }, .. }) = frame {
            assert_eq!(frames.kind(), Some(StreamKind::Calls));
            return (id, options.mode, frames);
        }
    }
}

/// Makes a streaming call from A to the peer. Returns its responses, its id and the peer's reader.
async fn stream(world: &World, fake: &Fake, joined: &Joined) -> (ResponseStream<u64>, u64, Frames) {
    let stream = world.a.call_stream(fake.name(), DOUBLE, 1).timeout(secs(60)).await.unwrap();
    let (id, mode, frames) = next_request(joined).await;
    assert_eq!(mode, ResponseMode::Stream { limit: Config::default().rpc.stream_window as u64 });
    (stream, id, frames)
}

/// Sends frames on a stream for items and on a stream of calls. The node has handled the first before it gets the second.
async fn send_in_turn(joined: &Joined, [items, calls]: [Vec<u8>; 2], are_items_first: bool) -> [Sender; 2] {
    let mut streams = [joined.open_items(&[]).await, joined.open(CALLS).await];
    let mut turns = [(0, items), (1, calls)];
    turns.rotate_left(usize::from(!are_items_first));
    for (stream, frames) in turns.into_iter().filter(|(_, frames)| !frames.is_empty()) {
        assert!(joined.connection.is_open(), "the frames before the last ones are valid");
        let _ = streams[stream].write(&frames).await;
        sleep(Duration::from_millis(100)).await;
    }
    streams
}

async fn expect_close(
    world: &mut World,
    fake: &Fake,
    joined: Joined,
    case: &str,
    code: CloseCode,
    down: DisconnectReason,
) {
    assert_eq!(closed(&joined.connection).await.code, code, "{case}");
    world.expect_up_then_down(&fake.id, down, case).await;
    world.wait_for_traffic().await;
}

/// Streamed responses without credit, duplicates, responses after the end, or several responses to a unary call end the
/// session, and the caller receives an error.
#[tokio::test(start_paused = true)]
async fn invalid_response_sequence_ends_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let large = vec![0; 60_000];
    // The frames on the stream of the items, and those among the calls.
    type Attack<'a> = (&'a str, &'a dyn Fn(u64) -> [Vec<u8>; 2]);
    let attacks: [Attack<'_>; _] = [
        ("an item twice", &|id| [item(id, 0, &[1]).repeat(2), vec![]]),
        ("an early item twice", &|id| [item(id, 7, &[1]).repeat(2), vec![]]),
        ("items beyond the credit", &|id| [(0..6).flat_map(|n| item(id, n, &large)).collect(), vec![]]),
        ("early items beyond the credit", &|id| [(1..7).flat_map(|n| item(id, n, &large)).collect(), vec![]]),
        ("empty items beyond the credit", &|id| [(1..5000).flat_map(|n| item(id, n, &[])).collect(), vec![]]),
        ("an item after the end", &|id| [item(id, 1, &[1]), end(id, 1)]),
        ("an end before its items", &|id| [item(id, 5, &[1]), end(id, 5)]),
        ("two ends", &|id| [vec![], end(id, 3).repeat(2)]),
        ("a unary response to a streaming call", &|id| [vec![], response(id)]),
        ("the highest number, then the end", &|id| [item(id, MAX_VARINT, &[1]), end(id, MAX_VARINT)]),
    ];
    for (case, attack) in attacks {
        let joined = fake.join(&world.a).await;
        let (mut stream, id, _frames) = stream(&world, &fake, &joined).await;
        let _streams = send_in_turn(&joined, attack(id), case != "an item after the end").await;
        expect_close(
            &mut world,
            &fake,
            joined,
            case,
            CloseCode::PROTOCOL_VIOLATION,
            DisconnectReason::ProtocolViolation,
        )
        .await;
        let mut last = stream.next().await;
        while let Some(Ok(_) | Err(CallError::BadResponse { .. })) = last {
            last = stream.next().await;
        }
        assert_matches!(last, Some(Err(CallError::Disconnected(_))) | None, "{case}");
    }
    let joined = fake.join(&world.a).await;
    let calling = tokio::spawn(world.a.call(fake.name(), DOUBLE, 1).timeout(secs(60)).into_future());
    let (id, mode, _frames) = next_request(&joined).await;
    assert_eq!(mode, ResponseMode::Unary);
    let _items = joined.open_items(&item(id, 0, &[1])).await;
    expect_close(
        &mut world,
        &fake,
        joined,
        "a streamed response to a unary call",
        CloseCode::PROTOCOL_VIOLATION,
        DisconnectReason::ProtocolViolation,
    )
    .await;
    assert_eq!(calling.await.unwrap(), Err(CallError::Disconnected(fake.id.clone())));
    world.assert_unharmed().await;
}

/// The handler does not read, so the peer has no permission for a large request.
#[tokio::test(start_paused = true)]
async fn invalid_streamed_requests_end_session() {
    const HOLD: Method<u64, (), RequestStream<u64>> = Method::new("hold");
    let mut world = World::new().await;
    let hold = |_, requests| async move {
        let _requests = requests;
        std::future::pending().await
    };
    world.a.handle_client_stream(HOLD, hold).unwrap();
    let fake = world.member("x@10.0.0.9:4370");
    let start = |mode| {
        let (call_schema, items) = (literal_schema("hold"), literal_schema(""));
        let options = RequestOptions { mode, trace: None };
        call_frame(&CallHeader::StreamingRequest { id: 1, call_schema, items, timeout_ms: 600_000, options }, &[1])
    };
    let item = |number, size| {
        call_frame(&CallHeader::RequestItem { id: 1, number, call_schema: literal_schema("") }, &vec![0; size])
    };
    let end = |items| call_frame(&CallHeader::RequestEnd { id: 1, items }, &[]);
    let blocked = call_frame(&CallHeader::RequestBlocked { id: 1, number: 0, size: MAX_VARINT }, &[]);
    let attacks = [
        ("items beyond the credit", [(0..300).flat_map(|number| item(number, 0)).collect(), vec![]], true),
        ("a large item", [item(0, 40_000), blocked], false),
        ("an item twice", [item(0, 1).repeat(2), vec![]], true),
        ("an item after the end", [item(0, 1), end(0)], false),
        ("an end before its items", [item(MAX_VARINT, 1), end(MAX_VARINT)], true),
        ("a cast with items", [vec![], start(ResponseMode::None)], true),
    ];
    for (case, attack, are_items_first) in attacks {
        let joined = fake.join(&world.a).await;
        let _call = joined.open(&[CALLS, &start(ResponseMode::Unary)].concat()).await;
        sleep(Duration::from_millis(100)).await;
        let _streams = send_in_turn(&joined, attack, are_items_first).await;
        expect_close(
            &mut world,
            &fake,
            joined,
            case,
            CloseCode::PROTOCOL_VIOLATION,
            DisconnectReason::ProtocolViolation,
        )
        .await;
    }
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn streams_for_items_are_limited_by_the_calls_and_carry_only_items() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let mut streams = Vec::new();
    while let Ok(stream) = timeout(secs(1), joined.connection.open_items()).await {
        streams.push(stream.unwrap());
        streams.last_mut().unwrap().write(&[StreamKind::Items.to_byte()]).await.unwrap();
        assert!(streams.len() <= 8);
    }
    streams[0].write(&call(1, "double", 1000)).await.unwrap();
    expect_close(
        &mut world,
        &fake,
        joined,
        "a request",
        CloseCode::PROTOCOL_VIOLATION,
        DisconnectReason::ProtocolViolation,
    )
    .await;
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn readers_of_item_streams_share_a_budget() {
    const CALLS_OPEN: u64 = 6;
    let config = Config::with(|config| {
        (config.rpc.max_pending_calls, config.rpc.max_handlers_per_peer) = (4, CALLS_OPEN as usize);
        (config.flow_control.large_message_budget, config.flow_control.large_message_budget_per_peer) = (0, 0);
    });
    let mut world = World::with(config).await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let requests: Vec<u8> = (0..CALLS_OPEN).flat_map(|id| call(id, "never", 600_000)).collect();
    let (_calls, mut streams) = (joined.open(&[CALLS, &requests].concat()).await, Vec::new());
    // The calls allow 20 streams, and the budget has space for 10 readers.
    while let Ok(Ok(mut stream)) = timeout(secs(1), joined.connection.open_items()).await {
        stream.write(&[StreamKind::Items.to_byte()]).await.unwrap();
        streams.push(stream);
        // A stream waits for memory until the `stream_timeout`.
        sleep(secs(11)).await;
    }
    assert_eq!((streams.len(), closed(&joined.connection).await.code), (11, CloseCode::LIMIT_REACHED));
    assert_matches!(world.next_event().await, SessionChange::Up(_));
    assert_matches!(world.next_event().await, SessionChange::Down { .. });
    assert_eq!(world.attacker_calls.swap(0, Ordering::Relaxed), CALLS_OPEN as usize);
    world.assert_unharmed().await;
}

/// The peer allows no streams for items, and cancels each call after its first item.
#[tokio::test(start_paused = true)]
async fn cancelled_calls_do_not_accumulate_while_they_wait_for_a_stream() {
    const ONE: Method<u64, u64> = Method::new("one");
    let world = World::new().await;
    let one = |_, mut items: crate::api::rpc::StreamSender<u64>| async move {
        items.send(1).await.unwrap();
        std::future::pending().await
    };
    world.a.handle_stream(ONE, one).unwrap();
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let (mut calls, mut most) = (joined.open(CALLS).await, 0);
    for id in 0..600 {
        calls.write(&call_as(id, "one", 600_000, ResponseMode::Stream { limit: 10_000 }, &[1])).await.unwrap();
        sleep(Duration::from_millis(5)).await;
        calls.write(&cancel(id)).await.unwrap();
        most = most.max(world.a.shared().session(fake.name()).unwrap().calls().queued_streams());
    }
    assert_eq!(most, 256);
}

/// The loop never waits, so no frame is written, as if the peer did not read.
#[tokio::test(start_paused = true)]
async fn unread_frames_without_a_body_are_bounded() {
    let world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    sleep(secs(1)).await;
    let session = world.a.shared().session(fake.name()).unwrap();
    let (connection, head) = (driver(&session), CallHeader::MaxStreamData { id: MAX_VARINT, limit: MAX_VARINT });
    let (size, mut queued) = (call_frame(&head, &[]).len(), 0);
    while !connection.connection.is_closed() {
        session.calls().push_header(0, &head);
        queued += size;
        assert!(queued < 6 << 20);
    }
    assert!(queued > 4 << 20, "{queued}");
    assert_eq!(closed(&joined.connection).await.code, CloseCode::LIMIT_REACHED);
}

/// The connection has ended, and the session has not detected it yet.
#[tokio::test(start_paused = true)]
async fn call_on_closed_connection_reports_not_done() {
    const LARGE_BODY: Method<Bytes, u64> = Method::new("large");
    let world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    for is_large in [false, true] {
        let joined = fake.join(&world.a).await;
        let connection = world.a.shared().session(fake.name()).and_then(|session| session.connection()).unwrap();
        connection.transport().close(CloseCode::TOO_SLOW, b"");
        let (a, to) = (&world.a, fake.name());
        let error = if is_large {
            a.call(to, LARGE_BODY, vec![0; 1 << 20].into()).timeout(secs(1)).await.unwrap_err()
        } else {
            a.call(to, DOUBLE, 1).timeout(secs(1)).await.unwrap_err()
        };
        assert_eq!(error.effect(), crate::error::Effect::NotDone, "large: {is_large}, {error:?}");
        drop(joined);
    }
}

/// Unusual sequences that are allowed: responses out of order, an early end, an undecodable payload.
#[tokio::test(start_paused = true)]
async fn unusual_response_sequences_are_accepted() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    let (mut first, id, _frames) = stream(&world, &fake, &joined).await;
    let mut calls = joined.open(&[CALLS, &end(id, 3)].concat()).await;
    let _items = joined.open_items(&[item(id, 2, &[12]), item(id, 1, &[11])].concat()).await;
    let _own = joined.open(&[LARGE, &item(id, 0, &[10])].concat()).await;
    for n in 10..13 {
        assert_eq!(first.next().await, Some(Ok(n)));
    }
    assert_eq!(first.next().await, None);

    let cases: [(Vec<u8>, CallError); 4] = [
        (
            call_frame(&CallHeader::Response { id: 0, call_schema: literal_schema("") }, b"no number"),
            CallError::BadResponse { method: "double".into(), source: CodecError::TooDeep },
        ),
        (call_frame(&CallHeader::End { id: 0, status: CallStatus::Ok, items: 7 }, &[]), CallError::Cancelled),
        (call_frame(&CallHeader::End { id: 0, status: CallStatus::Overloaded, items: 0 }, &[]), CallError::Overloaded),
        (
            call_frame(&CallHeader::End { id: 0, status: CallStatus::DeadlineExceeded, items: 0 }, &[]),
            CallError::Timeout(secs(60)),
        ),
    ];
    for (index, (bytes, expected)) in cases.into_iter().enumerate() {
        // Ids increase by one and take one byte. The id follows the type and the length.
        let mut bytes = bytes;
        bytes[2] = (id + 1) as u8 + index as u8;
        let responding = calls.write(&bytes);
        let (result, _) = tokio::join!(world.a.call(fake.name(), DOUBLE, 1).timeout(secs(60)).into_future(), async {
            sleep(Duration::from_millis(100)).await;
            responding.await.unwrap();
        });
        match expected {
            CallError::BadResponse { .. } => {
                assert_matches!(result, Err(CallError::BadResponse { .. }))
            }
            expected => assert_eq!(result, Err(expected)),
        }
    }
    assert!(joined.responds_to_ping(1).await);
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    world.assert_unharmed().await;
}

/// A cancel that overtakes its large request still cancels it, but the number of remembered cancels is limited.
#[tokio::test(start_paused = true)]
async fn cancel_that_overtakes_large_request_still_applies() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let mut calls = joined.open(&[CALLS, &cancel(5), &cancel(7)].concat()).await;
    sleep(Duration::from_millis(100)).await;
    let _five = joined.open(&[LARGE, &call(5, "double", 1000)].concat()).await;
    sleep(Duration::from_millis(100)).await;
    assert_eq!(world.attacker_calls.load(Ordering::Relaxed), 0);
    let many: Vec<u8> = (1000..2100).flat_map(|block| cancel(64 * block)).collect();
    calls.write(&many).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    let _seven = joined.open(&[LARGE, &call(7, "double", 1000)].concat()).await;
    let mut frames = next_stream(&joined.connection).await.unwrap();
    let CallFrame { head, body } = frames.next_call().await.unwrap();
    assert!(
        matches!(head, CallHeader::Response { id: 7, .. }) && body[..] == [42],
        "the cancel is forgotten, so the call runs: {head:?}"
    );
    assert_eq!(world.attacker_calls.swap(0, Ordering::Relaxed), 1);
    assert!(joined.responds_to_ping(1).await);
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    world.assert_unharmed().await;
}

/// A large call that is reset halfway is ignored; one that ends halfway is a protocol violation.
#[tokio::test(start_paused = true)]
async fn large_call_may_be_reset_but_not_truncated() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    let whole = [LARGE, &call_as(9, "double", 1000, ResponseMode::Unary, &[0; 100_000])].concat();
    for length in [1, 2, 20, 50_000, whole.len() - 1] {
        let stream: Sender = joined.open(&whole[..length]).await;
        sleep(Duration::from_millis(50)).await;
        drop(stream);
    }
    assert!(joined.responds_to_ping(1).await);
    sleep(secs(1)).await;
    assert!(joined.responds_to_ping(2).await);
    joined.open(&whole[..50_000]).await.finish();
    expect_close(
        &mut world,
        &fake,
        joined,
        "half a large call",
        CloseCode::PROTOCOL_VIOLATION,
        DisconnectReason::ProtocolViolation,
    )
    .await;
    world.assert_unharmed().await;
}

/// Floods of meaningless frames are dropped and counted. They fill no buffers, and other calls of the same peer
/// continue.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn flood_of_frames_for_unknown_calls_is_dropped() {
    const FLOOD: u64 = 50_000;
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let mut calls = joined.open(CALLS).await;
    let call_schema = || literal_schema("");
    let kinds: [&dyn Fn(u64) -> Vec<u8>; _] = [
        &cancel,
        &|id| call_frame(&CallHeader::MaxStreamData { id, limit: MAX_VARINT }, &[]),
        &response,
        &|id| end(id, id),
        &|serial| {
            call_frame(&CallHeader::Reply { serial, secret: serial.to_be_bytes(), call_schema: call_schema() }, &[1])
        },
    ];
    let before = world.a.stats().calls.late_responses;
    let items: Vec<u8> = (1..=FLOOD).flat_map(|id| item(id, id, &[1])).collect();
    let _items = joined.open_items(&items).await;
    for kind in kinds {
        for from in (0..FLOOD).step_by(1000) {
            let frames: Vec<u8> = (from + 1..from + 1001).flat_map(kind).collect();
            calls.write(&frames).await.unwrap();
        }
    }
    calls.write(&call(MAX_VARINT, "double", 1000)).await.unwrap();
    let mut frames = next_stream(&joined.connection).await.unwrap();
    let CallFrame { head, .. } = frames.next_call().await.unwrap();
    assert_matches!(head, CallHeader::Response { id: MAX_VARINT, .. });
    assert_eq!(world.a.stats().calls.late_responses - before, 4 * FLOOD);
    assert_eq!(world.attacker_calls.swap(0, Ordering::Relaxed), 1);
    assert!(joined.responds_to_ping(1).await);
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    world.assert_unharmed().await;
}

/// Unread streaming calls hold at most their window, and the limits per peer bound their total.
#[tokio::test(start_paused = true)]
async fn unread_streaming_calls_are_bounded() {
    const FLOOD: Method<u64, Vec<u8>> = Method::new("flood");
    let config = Config::with(|config| config.rpc.max_handlers_per_peer = 16);
    let mut world = World::with(config).await;
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = sent.clone();
    let _ = world.a.handle_stream(FLOOD, move |_, mut sink| {
        let counter = counter.clone();
        async move {
            while sink.send(vec![0; 1000]).await.is_ok() {
                counter.fetch_add(1000, Ordering::Relaxed);
            }
            Ok(())
        }
    });
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    joined.connection.allow_item_streams(100);
    let request = |id, limit| call_as(id, "flood", MAX_VARINT, ResponseMode::Stream { limit }, &[1]);
    let frames: Vec<u8> = (0..100).flat_map(|id| request(id, if id < 8 { 10_000 } else { MAX_VARINT })).collect();
    let _calls = joined.open(&[CALLS, &frames].concat()).await;
    sleep(secs(5)).await;
    let stats = world.a.stats().calls;
    assert_eq!((stats.handlers, stats.overloaded), (16, 84));
    // Unread bytes are limited by the send buffers, regardless of the credit.
    let sent = sent.load(Ordering::Relaxed);
    assert!((1_250_000..8 * 11_000 + 12_000_000).contains(&sent), "{sent}");
    assert!(joined.responds_to_ping(1).await);
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    for _ in 0..1000 {
        if world.a.stats().calls.handlers == 0 {
            break;
        }
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(world.a.stats().calls.handlers, 0, "the handlers end with the session");
    world.assert_unharmed().await;
}

/// Four thousand concurrent calls of 32 KiB each stay within the memory limits. Runs in a process of its own, because
/// other tests also allocate memory.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn memory_of_concurrent_calls_is_bounded() {
    run_alone("peer_tests::calls::concurrent_calls", |command| command.env(ALONE, "1"));
}

/// Set in the process that [`memory_of_concurrent_calls_is_bounded`] starts.
const ALONE: &str = "DISTRIBUTE_TEST_ALONE";

#[tokio::test(start_paused = true)]
async fn concurrent_calls() {
    const HOLD: Method<Bytes, ()> = Method::new("hold");
    const CONCURRENT_CALLS: u64 = 4_000;
    if std::env::var_os(ALONE).is_none() {
        return;
    }
    let mut world = World::new().await;
    let _ = world.a.handle(HOLD, |bytes| async move {
        std::future::pending::<()>().await;
        drop(bytes);
    });
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let schema = crate::api::message::types::schema::<Bytes>();
    let call_schema = crate::wire::CallSchema { method: "hold".to_owned(), schema, response: None };
    let mut body = Vec::new();
    crate::Message::encode(&Bytes::from(vec![7; 32 << 10]), &mut body).unwrap();
    let mut calls =
        joined.open(&[CALLS, &call_frame(&CallHeader::Schema { number: 1, call_schema }, &[])].concat()).await;
    let before = flood::resident_kib();
    for id in 0..CONCURRENT_CALLS {
        let call_schema = crate::wire::CallSchemaRef::Indexed(1);
        let head = CallHeader::Request {
            id,
            call_schema,
            timeout_ms: MAX_VARINT,
            options: RequestOptions { mode: ResponseMode::Unary, trace: None },
        };
        calls.write(&call_frame(&head, &body)).await.unwrap();
    }
    sleep(secs(1)).await;
    let stats = world.a.stats().calls;
    let grown = flood::resident_kib() - before;
    println!("{CONCURRENT_CALLS} calls of 32 KiB at once: {} KiB more, both ends in this process; {stats:?}", grown);
    assert_eq!(stats.handlers as u64 + stats.overloaded, CONCURRENT_CALLS);
    assert!(stats.handler_bytes <= Config::default().rpc.max_request_bytes_per_peer, "{stats:?}");
    assert!(grown < 80 << 10, "memory grows with the number of calls: {grown} KiB");
    world.wait_for_traffic().await;
    joined.connection.close_as(0, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Disconnected));
    sleep(secs(1)).await;
    assert_eq!(world.a.stats().calls.handler_bytes, 0);
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn nested_decoder_restores_the_decoding_node() {
    use crate::shared::{decoding_node, with_decoding_node};
    let world = World::new().await;
    let (a, b) = (&world.a, &world.b);
    let current = || decoding_node().map(|shared| shared.id());
    with_decoding_node(a.shared(), || {
        for inner in [b, a] {
            assert_eq!(with_decoding_node(inner.shared(), current), Some(inner.id()));
            assert_eq!(current(), Some(a.id()));
        }
    });
    assert_eq!(current(), None);
}

/// glibc serves allocations up to 1,032 bytes from a cache of the thread, and larger ones much more slowly.
#[tokio::test(start_paused = true)]
async fn futures_of_calls_are_small() {
    let world = World::new().await;
    let sizes = [world.a.call(world.b.name(), DOUBLE, 1), world.a.call(crate::Group::new("group"), DOUBLE, 1)]
        .map(|call| size_of_val(&*call.into_future()));
    assert!(sizes.iter().all(|size| *size <= 1032), "{sizes:?}");
}
