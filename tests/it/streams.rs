//! Streamed requests, streams in both directions, streams of bytes, and streams that break off.

use std::assert_matches;
use std::future::pending;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribute::error::{CallError, RequestStreamError, SendError};
use distribute::rpc::{RequestStream, ResponseStream, StreamResult, StreamSender};
use distribute::sim::Conditions;
use distribute::{Bytes, CallContext, Config, Cookie, Effect, Group, Method, Node};
use kit::{World, config_without_probes, ip, lossy, millis, print_measurement, secs, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const MIB: usize = 1 << 20;

/// Methods that each test serves in its own way.
const UPLOAD: Method<u64, u64, RequestStream<Bytes>> = Method::new("upload");
const DOWNLOAD: Method<u64, Bytes> = Method::new("download");
const ECHO: Method<(), Bytes, RequestStream<Bytes>> = Method::new("echo");

#[distribute::service]
trait Maths {
    async fn sum(&self, start: u64, factor: u64, numbers: RequestStream<u64>) -> Result<u64, String>;
    /// Doubles each number, and sends their count after the last one.
    async fn double(&self, numbers: RequestStream<u64>, doubles: StreamSender<u64>) -> StreamResult;
    /// Its items are no messages.
    async fn count(&self, ids: RequestStream<uuid::Uuid>) -> u64;
}

struct Calculator;

impl Maths for Calculator {
    async fn sum(&self, mut sum: u64, factor: u64, mut numbers: RequestStream<u64>) -> Result<u64, String> {
        while let Some(number) = numbers.next().await {
            sum += factor * number.map_err(|error| error.to_string())?;
        }
        Ok(sum)
    }

    async fn double(&self, mut numbers: RequestStream<u64>, mut doubles: StreamSender<u64>) -> StreamResult {
        let mut count = 0;
        while let Some(Ok(number)) = numbers.next().await {
            count += 1;
            let _ = doubles.send(2 * number).await;
        }
        let _ = doubles.send(count).await;
        Ok(())
    }

    async fn count(&self, mut ids: RequestStream<uuid::Uuid>) -> u64 {
        let mut count = 0;
        while let Some(Ok(_)) = ids.next().await {
            count += 1;
        }
        count
    }
}

/// Returns bytes that depend on their position and on the size.
fn payload(size: usize) -> Bytes {
    let cycle: Vec<u8> = (0..251).map(|at| (at + size % 5) as u8).collect();
    Bytes::from(cycle.repeat(size / 251 + 1)).slice(..size)
}

fn serve_echo(node: &Node) {
    let echo = |(), mut requests: RequestStream<Bytes>, mut responses: StreamSender<Bytes>| async move {
        while let Some(Ok(bytes)) = requests.next().await {
            responses.send(bytes).await?;
        }
        Ok(())
    };
    node.handle_bidi_stream(ECHO, echo).unwrap();
}

/// Returns the number of responses, and the error after them.
async fn read_all<R>(mut responses: ResponseStream<R>) -> (usize, Option<CallError>) {
    let mut count = 0;
    loop {
        match responses.next().await {
            Some(Ok(_)) => count += 1,
            end => return (count, end.and_then(Result::err)),
        }
    }
}

fn reason(error: Option<CallError>) -> String {
    let Some(CallError::StreamInterrupted { reason, .. }) = error else { panic!("{error:?}") };
    reason
}

/// Reports its drop.
struct Dropped(mpsc::UnboundedSender<&'static str>);

impl Drop for Dropped {
    fn drop(&mut self) {
        let _ = self.0.send("dropped");
    }
}

#[tokio::test(start_paused = true)]
async fn services_stream_requests_and_both_directions() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    b.serve(MathsServer::new(Calculator)).await.unwrap();
    for caller in [&a, &b] {
        let maths = MathsClient::new(caller, b.name());
        for count in [0, 1, 3000] {
            let (mut numbers, sum) = maths.sum(7, 2).await.unwrap();
            for number in 1..=count {
                numbers.send(number).await.unwrap();
            }
            numbers.finish().unwrap();
            assert_eq!(sum.await, Ok(Ok(7 + count * (count + 1))));
        }

        let (mut numbers, mut doubles) = maths.double().await.unwrap();
        for number in [3, 4] {
            numbers.send(number).await.unwrap();
            assert_eq!(doubles.next().await, Some(Ok(2 * number)));
        }
        numbers.finish().unwrap();
        assert_eq!(
            [doubles.next().await, doubles.next().await],
            [Some(Ok(2)), None],
            "responses follow the half-close"
        );

        let (mut ids, count) = maths.count().await.unwrap();
        ids.send(uuid::Uuid::nil()).await.unwrap();
        ids.finish().unwrap();
        assert_eq!(count.await, Ok(1));
        let calls = caller.stats().calls;
        assert_eq!((calls.made, calls.completed, calls.pending), (5, 5, 0));
    }
    let shapes = distribute::message::Shapes::new().client::<MathsClient>().to_string();
    assert!(shapes.contains("request_item name=Maths.sum tag=u64"), "{shapes}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn items_of_all_sizes_arrive_in_order_while_packets_are_lost_and_connections_replaced() {
    const SIZES: [usize; 10] = [0, 1, 16_384, 16_385, 70_000, 3, 300_000, 40_000, 40_000, 0];
    let world = World::new(2);
    let (a, b) = world.pair().await;
    serve_echo(&b);
    let (mut requests, mut responses) = a.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
    world.network.set_conditions(lossy());
    let send = async {
        for _ in 0..3 {
            for size in SIZES {
                requests.send(payload(size)).await.unwrap();
            }
            let cookie = Cookie::generate();
            for node in [&a, &b] {
                node.trust().accept(&cookie).await.unwrap();
            }
            a.trust().present(&cookie).await.unwrap();
        }
        requests.finish().unwrap();
    };
    let receive = async {
        for size in SIZES.repeat(3) {
            assert!(responses.next().await == Some(Ok(payload(size))), "{size}");
        }
        assert_eq!(responses.next().await, None);
    };
    within(secs(600), async { tokio::join!(send, receive) }).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn sender_waits_for_a_handler_that_does_not_read() {
    let world = World::new(3);
    let (a, b) = world.pair().await;
    let gate = Arc::new(Semaphore::new(0));
    let waiting = gate.clone();
    b.handle_client_stream(UPLOAD, move |_, requests| {
        let gate = waiting.clone();
        async move {
            gate.acquire().await.unwrap().forget();
            tokio::io::copy(&mut requests.into_reader(), &mut tokio::io::sink()).await.unwrap()
        }
    })
    .unwrap();
    // A large request is not sent at all, and a cancelled send has no effect.
    for (caller, size, accepted) in [(&a, 1000, 16), (&a, MIB, 0), (&b, 1000, 247)] {
        let (mut requests, response) = caller.call_client_stream(b.name(), UPLOAD, 0).await.unwrap();
        let mut sent = 0;
        while timeout(secs(60), requests.send(payload(size))).await.is_ok() {
            sent += 1;
        }
        assert_eq!(sent, accepted);
        gate.add_permits(1);
        requests.send(payload(size)).await.unwrap();
        requests.finish().unwrap();
        assert_eq!(response.await, Ok((sent + 1) * size as u64));
    }
}

/// Each handler asks for a request but does not read it, and the budget of the host has space for two.
#[tokio::test(start_paused = true)]
async fn large_requests_of_all_streams_share_a_budget() {
    let world = World::new(15);
    let mut config = Config::default();
    config.max_message_size = 100_000;
    (config.flow_control.large_message_budget, config.flow_control.large_message_budget_per_peer) = (400_000, 400_000);
    let (a, b) = (world.node("a", 1).await, world.builder("b", 2).config(config).start().await.unwrap());
    let (hold, mut held) = mpsc::unbounded_channel();
    b.handle_client_stream(UPLOAD, move |_, mut requests| {
        let hold = hold.clone();
        async move {
            sleep(secs(1)).await;
            assert!(timeout(secs(0), requests.next()).await.is_err());
            hold.send(requests).unwrap();
            pending().await
        }
    })
    .unwrap();
    let mut streams = Vec::new();
    for _ in 0..5 {
        let (mut requests, response) = a.call_client_stream(b.name(), UPLOAD, 0).await.unwrap();
        tokio::spawn(async move { (requests.send(payload(100_000)).await, response.await) });
        streams.push(held.recv().await.unwrap());
    }
    for expected in [2, 2, 1] {
        sleep(secs(10)).await;
        let mut arrived = 0;
        for requests in &mut streams {
            arrived += usize::from(timeout(secs(0), requests.next()).await.is_ok());
        }
        assert_eq!(arrived, expected);
    }
}

/// There are more writers than batches, and none of them is polled after its write.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn written_bytes_arrive_without_a_flush() {
    let world = World::new(16);
    let (a, b) = world.pair_without_probes().await;
    serve_echo(&b);
    let mut calls = Vec::new();
    for _ in 0..300 {
        let (requests, responses) = a.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
        calls.push((requests.into_writer(), responses));
    }
    for (writer, _) in &mut calls {
        tokio::task::unconstrained(writer.write_all(b"line")).await.unwrap();
    }
    for (_, responses) in &mut calls {
        assert_eq!(within(secs(5), responses.next()).await, Some(Ok("line".into())));
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn slow_stream_continues_while_casts_fill_the_path() {
    const FLOOD: Method<Bytes, ()> = Method::new("flood");
    let world = World::new(17);
    let (a, b) = world.pair().await;
    serve_echo(&b);
    b.handle_inline(FLOOD, drop).unwrap();
    let (mut requests, mut responses) = a.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
    world.network.set_conditions(Conditions::default().latency(millis(5)).bandwidth(200_000).queue(16_000));
    let flood = async {
        loop {
            let _ = a.call(b.name(), FLOOD, payload(30_000)).cast().await;
        }
    };
    let chat = async {
        for _ in 0..5 {
            sleep(secs(1)).await;
            requests.send(payload(10)).await.unwrap();
            assert_eq!(within(secs(2), responses.next()).await, Some(Ok(payload(10))));
        }
    };
    tokio::select! {
        () = flood => {}
        () = chat => {}
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_requests_never_look_complete() {
    let world = World::new(4);
    let (a, b) = world.pair().await;
    let (report, mut reports) = mpsc::unbounded_channel();
    b.handle_client_stream(UPLOAD, move |_, requests| {
        // A task outlives the handler, so it sees the end of the stream.
        let (report, _dropped) = (report.clone(), Dropped(report.clone()));
        let reading = tokio::spawn(async move {
            let mut reader = requests.into_reader();
            let first = reader.read_to_end(&mut Vec::new()).await.unwrap_err();
            assert_eq!(first.downcast::<RequestStreamError>().unwrap(), RequestStreamError::Interrupted);
            reader.read(&mut [0]).await.unwrap_err();
            report.send("failed").unwrap();
        });
        async move {
            let _dropped = _dropped;
            reading.await.unwrap();
            pending().await
        }
    })
    .unwrap();
    let mut expect_failure = async || {
        let mut seen = [reports.recv().await.unwrap(), reports.recv().await.unwrap()];
        seen.sort_unstable();
        assert_eq!(seen, ["dropped", "failed"]);
    };
    for caller in [&a, &b] {
        let start = async |total| {
            let (mut requests, response) =
                caller.call_client_stream(b.name(), UPLOAD, 0).total_timeout(total).await.unwrap();
            requests.send(payload(100)).await.unwrap();
            (requests, response)
        };

        let (requests, response) = start(secs(60)).await;
        drop(requests);
        assert_eq!(reason(response.await.err()), "caller did not finish its requests");
        within(secs(1), expect_failure()).await;

        let (mut requests, response) = start(secs(60)).await;
        let error = requests.send(payload(17 * MIB)).await.unwrap_err();
        assert_matches!(error, SendError::TooLarge { .. });
        assert_eq!(requests.finish(), Err(error));
        assert_eq!(response.await.unwrap_err().effect(), Effect::Unknown);
        within(secs(1), expect_failure()).await;

        let (mut requests, response) = start(secs(60)).await;
        drop(response);
        within(secs(1), expect_failure()).await;
        assert_eq!(requests.send(payload(1)).await, Err(SendError::StreamClosed));

        let (_requests, response) = start(secs(20)).await;
        assert_eq!(response.await, Err(CallError::Timeout(secs(20))));
        within(secs(1), expect_failure()).await;
    }

    let (requests, response) = a.call_client_stream(b.name(), UPLOAD, 0).await.unwrap();
    world.network.cut(ip(1), ip(2));
    let error = requests.into_writer().write_all(&payload(MIB)).await.unwrap_err();
    assert_eq!((error.kind(), response.await), (ErrorKind::BrokenPipe, Err(CallError::Disconnected(b.id()))));
    within(secs(60), expect_failure()).await;
}

#[tokio::test(start_paused = true)]
async fn responses_that_broke_off_never_look_complete() {
    strict_tokio::expect_panics("deliberate panic");
    let world = World::new(5);
    let (a, b) = world.pair().await;
    b.handle_stream(DOWNLOAD, |case, mut responses| async move {
        for _ in 0..2 {
            responses.send(payload(10)).await.unwrap();
        }
        match case {
            0 => _ = responses.send(payload(17 * MIB)).await.unwrap_err(),
            1 => {
                responses.send(payload(17 * MIB)).await.unwrap_err();
                responses.send(payload(10)).await.unwrap();
            }
            2 => return Err("disk failed".into()),
            3 => responses.into_writer().write_all(b"half").await.unwrap(),
            _ => {
                let task = tokio::spawn(async move {
                    let _responses = responses;
                    panic!("deliberate panic");
                });
                task.await.unwrap_err();
            }
        }
        Ok(())
    })
    .unwrap();
    for caller in [&a, &b] {
        let read = async |case| read_all(caller.call_stream(b.name(), DOWNLOAD, case).await.unwrap()).await;
        assert_eq!(read(0).await, (2, Some(CallError::ResponseTooLarge)));
        assert_eq!(read(1).await, (3, None), "the handler has replaced the response");
        let reasons = ["disk failed", "handler did not shut down its writer", "task of the handler panicked"];
        for ((case, items), expected) in [(2, 2), (3, 3), (4, 2)].into_iter().zip(reasons) {
            let (count, error) = read(case).await;
            assert_eq!((count, &*reason(error)), (items, expected));
        }
        let (mut reader, mut bytes) =
            (caller.call_stream(b.name(), DOWNLOAD, 3).await.unwrap().into_reader(), Vec::new());
        reader.read_to_end(&mut bytes).await.unwrap_err();
        reader.read(&mut [0]).await.unwrap_err();
        assert_eq!(bytes.len(), 24);
    }
}

#[tokio::test(start_paused = true)]
async fn bytes_are_copied_in_both_directions() {
    let world = World::new(6);
    let (a, b) = world.pair().await;
    b.handle_bidi_stream(ECHO, |(), requests, responses| async move {
        let mut writer = responses.into_writer();
        tokio::io::copy(&mut requests.into_reader(), &mut writer).await.unwrap();
        writer.shutdown().await.unwrap();
        Ok(())
    })
    .unwrap();
    for (caller, size) in [(&a, 0), (&a, MIB + 1), (&b, MIB + 1)] {
        let (mut requests, responses) = caller.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
        requests.send(Bytes::new()).await.unwrap();
        let (mut writer, mut reader, mut echoed) = (requests.into_writer(), responses.into_reader(), Vec::new());
        let write = async {
            writer.write_all(&payload(size)).await?;
            writer.shutdown().await
        };
        tokio::try_join!(write, reader.read_to_end(&mut echoed)).unwrap();
        assert!(echoed == payload(size));
        assert_eq!(writer.write(b"late").await.unwrap_err().kind(), ErrorKind::BrokenPipe);
    }
}

#[tokio::test(start_paused = true)]
async fn writes_are_joined_within_the_size_limit_of_the_peer() {
    let world = World::new(18);
    let mut config = Config::default();
    config.max_message_size = 5000;
    let (a, b) = (world.node("a", 1).await, world.builder("b", 2).config(config).start().await.unwrap());
    serve_echo(&b);
    let (requests, mut responses) = a.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
    let (mut writer, sent, mut received) = (requests.into_writer(), payload(100_000), Vec::new());
    for chunk in sent.chunks(100) {
        writer.write_all(chunk).await.unwrap();
    }
    writer.shutdown().await.unwrap();
    while let Some(bytes) = responses.next().await {
        received.push(bytes.unwrap());
    }
    assert!(received.concat() == sent && received.len() < 100, "{}", received.len());
    assert_eq!(a.stats().traffic.sent.requests, b.stats().traffic.received.requests);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn handler_may_respond_or_stop_reading_before_the_end() {
    let world = World::new(7);
    let (a, b) = world.pair().await;
    b.handle_client_stream(UPLOAD, |response, _| async move { response }).unwrap();
    b.handle_bidi_stream(ECHO, |(), requests, mut responses| async move {
        drop(requests);
        sleep(secs(60)).await;
        responses.send(payload(1)).await.unwrap();
        Ok(())
    })
    .unwrap();
    for caller in [&a, &b] {
        let (mut requests, response) = caller.call_client_stream(b.name(), UPLOAD, 9).await.unwrap();
        while requests.send(payload(1000)).await.is_ok() {}
        assert_eq!((requests.finish(), response.await), (Ok(()), Ok(9)));

        let (mut requests, responses) = caller.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
        within(secs(1), async { while requests.send(payload(MIB)).await.is_ok() {} }).await;
        drop(requests);
        assert_eq!(read_all(responses).await, (1, None));
    }
}

#[tokio::test(start_paused = true)]
async fn calls_of_another_kind_or_type_fail_before_their_handler() {
    let world = World::new(8);
    let (a, b) = world.pair().await;
    b.handle_client_stream(UPLOAD, |_, _| async { unreachable!() }).unwrap();
    b.handle_stream(DOWNLOAD, |_, _| async { unreachable!() }).unwrap();
    let mismatch = |name: &str| CallError::StreamMismatch(name.into());
    for caller in [&a, &b] {
        let to = b.name();
        assert_eq!(caller.call(to, Method::<u64, u64>::new("upload"), 0).await, Err(mismatch("upload")));
        assert_eq!(caller.call_bidi_stream(to, UPLOAD, 0).await.unwrap_err(), mismatch("upload"));
        let download = Method::<u64, Bytes, RequestStream<Bytes>>::new("download");
        assert_eq!(caller.call_bidi_stream(to, download, 0).await.unwrap_err(), mismatch("download"));
        assert_eq!(caller.call_bidi_stream(to, ECHO, ()).await.unwrap_err(), CallError::NoSuchMethod("echo".into()));
        let texts = Method::<u64, u64, RequestStream<String>>::new("upload");
        let error = caller.call_client_stream(to, texts, 0).await.unwrap_err();
        assert_matches!(&error, CallError::Incompatible { reason, .. } if reason.starts_with("streamed requests"));
    }
}

#[tokio::test(start_paused = true)]
async fn undecodable_request_fails_the_call_even_if_the_handler_ignores_it() {
    #[derive(serde::Serialize, serde::Deserialize, distribute::Message)]
    #[message(tag = "kind")]
    enum Old {
        Known,
    }
    #[derive(serde::Serialize, serde::Deserialize, distribute::Message)]
    #[message(tag = "kind")]
    enum New {
        Known,
        Added,
    }
    let world = World::new(9);
    let (a, b) = world.pair().await;
    b.handle_client_stream(Method::new("kinds"), |(), mut kinds: RequestStream<Old>| async move {
        while let Some(Ok(_)) = kinds.next().await {}
    })
    .unwrap();
    let method = Method::<(), (), RequestStream<New>>::new("kinds");
    for (last, is_readable) in [(New::Known, true), (New::Added, false)] {
        let (mut kinds, response) = a.call_client_stream(b.name(), method.clone(), ()).await.unwrap();
        kinds.send(New::Known).await.unwrap();
        kinds.send(last).await.unwrap();
        kinds.finish().unwrap();
        match response.await {
            Ok(()) => assert!(is_readable),
            Err(error) => assert!(!is_readable && reason(Some(error)).contains("Added")),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_group_are_balanced_and_skip_members_that_reject_them() {
    const STORES: Group<()> = Group::new("stores");
    let world = World::new(10);
    let caller = world.node("caller", 1).await;
    let mut members = Vec::new();
    for host in 2..5 {
        let node = world.builder(&format!("n{host}"), host).join(caller.name()).start().await.unwrap();
        if host > 2 {
            let handler = move |_, mut requests: RequestStream<Bytes>| async move {
                assert_eq!(requests.next().await, Some(Ok(payload(5))));
                u64::from(host)
            };
            node.handle_client_stream(UPLOAD, handler).unwrap();
        }
        let mailbox = node.mailbox();
        node.groups().join(STORES, &mailbox).unwrap();
        members.push((node, mailbox));
    }
    let mut changes = caller.groups().subscribe(STORES);
    while caller.groups().count(STORES) < 3 {
        changes.next().await;
    }
    let (mut open, mut counts) = (Vec::new(), [0; 5]);
    for _ in 0..40 {
        open.push(caller.call_client_stream(STORES, UPLOAD, 0).await.unwrap());
    }
    for (mut requests, response) in open {
        requests.send(payload(5)).await.unwrap();
        requests.finish().unwrap();
        counts[response.await.unwrap() as usize] += 1;
    }
    assert!(counts[3] >= 15 && counts[4] >= 15, "{counts:?}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn quiet_streams_end_only_at_their_timeouts() {
    let world = World::new(11);
    let (a, b) = world.pair().await;
    serve_echo(&b);
    b.handle_stream(DOWNLOAD, |quiet, mut lines| async move {
        sleep(secs(quiet)).await;
        let _ = lines.send(payload(1)).await;
        Ok(())
    })
    .unwrap();
    b.handle_client_stream(UPLOAD, |_, _requests| async move {
        (CallContext::current().unwrap().deadline() - Instant::now()).as_secs()
    })
    .unwrap();
    let follow = |quiet| a.call_stream(b.name(), DOWNLOAD, quiet);
    assert_eq!(read_all(follow(60).await.unwrap()).await, (0, Some(CallError::Timeout(secs(5)))));
    assert_eq!(read_all(follow(600).idle_timeout(None).await.unwrap()).await, (1, None));
    assert_eq!(
        read_all(follow(600).idle_timeout(secs(90)).await.unwrap()).await,
        (0, Some(CallError::Timeout(secs(90))))
    );

    let (mut requests, mut responses) = a.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
    timeout(secs(600), responses.next()).await.unwrap_err();
    requests.send(payload(1)).await.unwrap();
    assert_eq!(responses.next().await, Some(Ok(payload(1))));
    let (_requests, remaining) = a.call_client_stream(b.name(), UPLOAD, 0).total_timeout(millis(30_500)).await.unwrap();
    assert_eq!(remaining.await, Ok(30));

    world.network.cut(ip(1), ip(2));
    let unanswered = a.call_bidi_stream(b.name(), ECHO, ()).start_timeout(secs(1)).await;
    assert_eq!(unanswered.unwrap_err(), CallError::Timeout(secs(1)));
    assert_eq!(responses.next().await, Some(Err(CallError::Disconnected(b.id()))));
}

/// QUIC's limit of streams follows the calls, and the streams of a shutdown are written to their end.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn thousand_streams_run_at_once_and_end_before_a_shutdown() {
    let world = World::new(12);
    let (a, b) = world.pair_without_probes().await;
    serve_echo(&b);
    let exchange = async |count| {
        let mut calls = JoinSet::new();
        for _ in 0..count {
            let call = a.call_bidi_stream(b.name(), ECHO, ());
            calls.spawn(async move {
                let (mut requests, mut responses) = call.await.unwrap();
                requests.send(payload(1)).await.unwrap();
                assert_eq!(responses.next().await, Some(Ok(payload(1))));
                (requests, responses)
            });
        }
        within(secs(5), calls.join_all()).await
    };
    let open = exchange(1000).await;
    for _ in 0..300 {
        exchange(1).await;
    }
    let mut calls = JoinSet::new();
    for (mut requests, responses) in open {
        calls.spawn(async move {
            requests.send(payload(100)).await.unwrap();
            requests.finish().unwrap();
            assert_eq!(read_all(responses).await, (1, None));
        });
    }
    tokio::join!(b.shutdown(), calls.join_all());
}

/// Streams items of 16 KiB from `b` to `a`, or the other way. Returns the number of bytes that were read.
async fn start_transfer(a: &Node, b: &Node, is_upload: bool) -> Arc<AtomicU64> {
    let (read, item) = (Arc::new(AtomicU64::new(0)), payload(16 * 1024));
    let count = {
        let read = read.clone();
        move |bytes: Bytes| read.fetch_add(bytes.len() as u64, Ordering::Relaxed)
    };
    if is_upload {
        b.handle_client_stream(UPLOAD, move |_, mut requests| {
            let count = count.clone();
            async move {
                while let Some(Ok(bytes)) = requests.next().await {
                    count(bytes);
                }
                0
            }
        })
        .unwrap();
        let (mut requests, response) = a.call_client_stream(b.name(), UPLOAD, 0).await.unwrap();
        tokio::spawn(async move {
            while requests.send(item.clone()).await.is_ok() {}
            response.await
        });
    } else {
        b.handle_stream(DOWNLOAD, move |_, mut responses| {
            let item = item.clone();
            async move {
                while responses.send(item.clone()).await.is_ok() {}
                Ok(())
            }
        })
        .unwrap();
        let mut responses = a.call_stream(b.name(), DOWNLOAD, 0).await.unwrap();
        tokio::spawn(async move {
            while let Some(Ok(bytes)) = responses.next().await {
                count(bytes);
            }
        });
    }
    read
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn small_calls_do_not_wait_for_the_lost_packets_of_a_stream() {
    const PING: Method<(), ()> = Method::new("ping");
    for is_upload in [false, true] {
        let world = World::new(13);
        let (a, b) = world.pair().await;
        b.handle_inline(PING, |()| ()).unwrap();
        world
            .network
            .set_conditions(Conditions::default().latency(millis(20)).loss(0.01).bandwidth(1_000_000).queue(16_000));
        let read = start_transfer(&a, &b, is_upload).await;
        let mut times: Vec<Duration> = Vec::new();
        for _ in 0..60 {
            let start = Instant::now();
            a.call(b.name(), PING, ()).await.unwrap();
            times.push(start.elapsed());
        }
        times.sort_unstable();
        print_measurement(format_args!("call beside a stream, upload: {is_upload}: p50 {:?}", times[30]));
        assert!(times[30] <= millis(60) && read.load(Ordering::Relaxed) > 500_000, "{times:?} {read:?}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn window_grows_to_fill_a_long_path_within_the_budget() {
    const RATE: u64 = 400_000;
    for (is_upload, budget, shares) in [(false, 32 * MIB, 85..=105), (true, 32 * MIB, 85..=105), (false, 1024, 5..=25)]
    {
        let world = World::new(14);
        let mut config: Config = config_without_probes();
        config.rpc.stream_window = 32 * 1024;
        (config.flow_control.window_budget, config.flow_control.window_budget_per_peer) = (budget, budget);
        let a = world.builder("a", 1).config(config.clone()).start().await.unwrap();
        let b = world.builder("b", 2).config(config).start().await.unwrap();
        world.network.set_conditions(Conditions::default().latency(millis(200)).bandwidth(RATE).queue(256 * 1024));
        let read = start_transfer(&a, &b, is_upload).await;
        sleep(secs(4)).await;
        let before = read.load(Ordering::Relaxed);
        sleep(secs(20)).await;
        let share = 100 * (read.load(Ordering::Relaxed) - before) / (20 * RATE);
        assert!(shares.contains(&share), "upload: {is_upload}, budget: {budget}: {share} %");
    }
}
