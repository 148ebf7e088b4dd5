//! Calls of every kind, on an in-memory network with a virtual clock, so that deadlines do not depend on the machine.

use std::assert_matches;
use std::collections::HashSet;
use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use distribute::error::{CallError, RegistryError, SendError};
use distribute::trace::TraceContext;
use distribute::{CallContext, Config, Effect, Mailbox, Message, Method, Node, NodeName, ReplyTo};
use kit::World;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

const DOUBLE: Method<u64, u64> = Method::new("double");
const NEVER: Method<u64, u64> = Method::new("never");
const PANIC: Method<u64, u64> = Method::new("panic");
const COUNT: Method<u64, u64> = Method::new("count");

async fn pair() -> (Node, Node) {
    World::new(1).pair().await
}

async fn three_nodes() -> (Node, Node, Node) {
    let world = World::new(1);
    (world.node("a", 1).await, world.node("b", 2).await, world.node("c", 3).await)
}

fn serve_all(node: &Node) {
    node.handle(DOUBLE, |n| async move { n.wrapping_mul(2) }).unwrap();
    node.handle(NEVER, |_| pending()).unwrap();
    node.handle(PANIC, |_| async { panic!("deliberate panic") }).unwrap();
    node.handle_stream(COUNT, |to, mut sink| async move {
        for n in 0..to {
            sink.send(n).await.unwrap();
        }
        Ok(())
    })
    .unwrap();
}

/// Waits until a node has no pending calls and no running handlers.
async fn wait_until_idle(node: &Node) {
    let settling = async {
        loop {
            let stats = node.stats().calls;
            if (stats.pending, stats.pending_mailbox_calls, stats.handlers, stats.handler_bytes) == (0, 0, 0, 0) {
                return;
            }
            tokio::task::yield_now().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let settled = tokio::time::timeout(Duration::from_secs(60), settling).await;
    assert!(settled.is_ok(), "{:?}", node.stats().calls);
}

/// Local and remote calls have the same results: a response, an application error, a panic, a timeout, a missing
/// method.
#[tokio::test(start_paused = true)]
async fn local_and_remote_calls_have_the_same_results() {
    strict_tokio::expect_panics("deliberate panic");
    const HALF: Method<u64, Result<u64, String>> = Method::new("half");
    const WRONG: Method<String, u64> = Method::new("double");
    const COUNT_ONE: Method<u64, u64> = Method::new("count");
    const DOUBLES: Method<u64, u64> = Method::new("double");
    let (a, b) = pair().await;
    let short = Duration::from_millis(30);
    for callee in [&a, &b] {
        serve_all(callee);
        let half = |n: u64| async move { if n.is_multiple_of(2) { Ok(n / 2) } else { Err(format!("{n} is odd")) } };
        callee.handle(HALF, half).unwrap();
        for timeout in [Duration::from_secs(5), Duration::MAX] {
            assert_eq!(a.call(callee.name(), DOUBLE, 4).timeout(timeout).await, Ok(8));
            assert_eq!(a.call(callee.id(), DOUBLE, 4).timeout(timeout).await, Ok(8));
        }
        assert_eq!(a.call(callee.name(), HALF, 4).await, Ok(Ok(2)));
        assert_eq!(a.call(callee.name(), HALF, 5).await, Ok(Err("5 is odd".to_owned())));
        let errors = [
            (a.call(callee.name(), PANIC, 1).await, CallError::Panicked, Effect::Unknown),
            (a.call(callee.name(), NEVER, 1).timeout(short).await, CallError::Timeout(short), Effect::Unknown),
            (
                a.call(callee.name(), Method::new("missing"), 1).await,
                CallError::NoSuchMethod("missing".to_owned()),
                Effect::NotDone,
            ),
            (
                a.call(callee.name(), WRONG, "text".to_owned()).await,
                CallError::TypeMismatch { method: "double".into(), expected: "string".into(), found: "u64".into() },
                Effect::NotDone,
            ),
            (a.call(callee.name(), COUNT_ONE, 1).await, CallError::StreamMismatch("count".to_owned()), Effect::NotDone),
        ];
        for (outcome, error, effect) in errors {
            assert_eq!((outcome.as_ref(), error.effect()), (Err(&error), effect));
        }
        let mut stream = a.call_stream(callee.name(), DOUBLES, 1).await.unwrap();
        assert_eq!(stream.next().await, Some(Err(CallError::StreamMismatch("double".to_owned()))));
        assert_eq!(stream.next().await, None);
        wait_until_idle(callee).await;
    }
    wait_until_idle(&a).await;
}

/// If a task on which a handler depends panics or is aborted, the call fails at once and not at its deadline.
#[tokio::test(start_paused = true)]
async fn panicked_handlers_fail_their_calls_at_once() {
    strict_tokio::expect_panics("deliberate panic");
    strict_tokio::expect_panics("the helper task failed");
    const HELPER: Method<bool, u64> = Method::new("helper");
    let (a, b) = pair().await;
    b.handle(HELPER, |aborts| async move {
        let helper = tokio::spawn(async move { if aborts { pending().await } else { panic!("deliberate panic") } });
        if aborts {
            helper.abort();
        }
        helper.await.expect("the helper task failed")
    })
    .unwrap();
    for aborts in [true, false] {
        // At the deadline, the error would be `Timeout`.
        let timeout = Duration::from_secs(60);
        assert_eq!(a.call(b.name(), HELPER, aborts).timeout(timeout).await, Err(CallError::Panicked));
    }
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
}

/// The tasks that a handler spawns are notified when the handler returns or the call times out.
#[tokio::test(start_paused = true)]
async fn handler_tasks_are_notified_when_the_call_ends() {
    const SPAWN: Method<bool, ()> = Method::new("spawn");
    let (a, b) = pair().await;
    let (ends, mut ended) = mpsc::unbounded_channel();
    b.handle(SPAWN, move |returns| {
        let ends = ends.clone();
        async move {
            let call = CallContext::current().unwrap();
            assert!(!call.is_cancelled());
            let helper = call.clone();
            tokio::spawn(async move {
                helper.cancelled().await;
                let _ = ends.send(helper.is_cancelled());
            });
            if !returns {
                pending::<()>().await;
            }
        }
    })
    .unwrap();
    a.call(b.name(), SPAWN, true).await.unwrap();
    assert_eq!(ended.recv().await, Some(true), "the handler returned");
    let short = Duration::from_millis(20);
    let error = a.call(b.name(), SPAWN, false).timeout(short).await.unwrap_err();
    assert_eq!(error, CallError::Timeout(short));
    assert_eq!(ended.recv().await, Some(true), "the call timed out");
    wait_until_idle(&b).await;
}

/// A handler has the context of its call. Nested calls inherit the trace and the remaining time.
#[tokio::test(start_paused = true)]
async fn nested_calls_inherit_deadline_and_trace() {
    const OUTER: Method<(), (u64, u64)> = Method::new("outer");
    const INNER: Method<(), (u64, String)> = Method::new("inner");
    let (a, b, c) = three_nodes().await;
    let trace: TraceContext = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap();
    c.handle(INNER, move |()| async move {
        let call = CallContext::current().unwrap();
        let remaining = call.deadline().saturating_duration_since(tokio::time::Instant::now());
        (remaining.as_millis() as u64, call.trace().map_or_else(String::new, |trace| trace.to_string()))
    })
    .unwrap();
    let (callee, to, caller) = (b.clone(), c.name().clone(), a.id());
    b.handle(OUTER, move |()| {
        let call = CallContext::current().unwrap();
        let (callee, to) = (callee.clone(), to.clone());
        assert_eq!((call.caller(), call.trace()), (&caller, Some(trace)));
        assert!(!call.is_local());
        async move {
            let hour = Duration::from_hours(1);
            let (inherited, seen) = callee.call(&to, INNER, ()).timeout(hour).await.unwrap();
            assert_eq!(seen, trace.to_string());
            let inner = || callee.call(&to, INNER, ()).timeout(hour).into_future();
            let detached = tokio::spawn(inner());
            let (detached, seen) = detached.await.unwrap().unwrap();
            assert_eq!(seen, "", "a spawned task belongs to no call");
            assert!(detached > 3_000_000, "a spawned task inherits no deadline");
            let (scoped, seen) = tokio::spawn(call.scope(inner())).await.unwrap().unwrap();
            assert_eq!(seen, trace.to_string());
            (inherited, scoped)
        }
    })
    .unwrap();
    let timeout = Duration::from_secs(20);
    let (inherited, scoped) = a.call(b.name(), OUTER, ()).timeout(timeout).trace(trace).await.unwrap();
    assert!((10_000..=20_000).contains(&inherited), "{inherited} ms of 20 s");
    assert!((10_000..=inherited).contains(&scoped), "{scoped} ms");

    let is_local = || CallContext::current().is_some_and(|call| call.is_local());
    a.handle_inline(INNER, move |()| (u64::from(is_local()), String::new())).unwrap();
    assert_eq!(a.call(a.name(), INNER, ()).await, Ok((1, String::new())));
    assert!(CallContext::current().is_none());
}

/// A multicall returns its results in the order of the node names, which may include the local node and duplicates. The
/// calls run concurrently.
#[tokio::test(start_paused = true)]
async fn multicall_returns_results_in_argument_order() {
    strict_tokio::expect_panics("deliberate panic");
    const WORK: Method<u64, u64> = Method::new("work");
    let world = World::new(1);
    let mut nodes = Vec::new();
    for host in 1..=5 {
        nodes.push(world.node("n", host).await);
    }
    let [a, b, c, d, e] = &nodes[..] else { unreachable!() };
    let gate = Arc::new(tokio::sync::Barrier::new(4));
    for node in [a, b] {
        let gate = gate.clone();
        node.handle(WORK, move |n| {
            let gate = gate.clone();
            // The handlers wait for each other, which shows that they run concurrently.
            async move {
                gate.wait().await;
                n + 1
            }
        })
        .unwrap();
    }
    c.handle(WORK, |_| async { panic!("deliberate panic") }).unwrap();
    let dead = e.name().clone();
    e.shutdown().await;
    let names: Vec<&NodeName> = vec![a.name(), b.name(), &dead, c.name(), d.name(), b.name(), a.name()];
    let responses = a.multicall(names, WORK, 7).timeout(Duration::from_secs(10)).await;
    assert_eq!(responses.len(), 7);
    for index in [0, 1, 5, 6] {
        assert_eq!(responses[index], Ok(8), "position {index}");
    }
    assert_matches!(responses[2], Err(CallError::NotSent(SendError::NotConnected { .. })));
    assert_eq!(responses[3], Err(CallError::Panicked));
    assert_eq!(responses[4], Err(CallError::NoSuchMethod("work".to_owned())));
    assert_eq!(a.multicall(Vec::<&NodeName>::new(), WORK, 7).await, []);
    for node in [a, b, c, d] {
        wait_until_idle(node).await;
    }
}

/// A cast runs once and has no response. The callee counts missing methods and panics. Arguments that cannot be sent
/// are errors at the caller.
#[tokio::test(start_paused = true)]
async fn casts_run_once_and_callee_counts_failures() {
    strict_tokio::expect_panics("deliberate panic");
    const NOTIFY: Method<u64, ()> = Method::new("notify");
    let (a, b) = pair().await;
    let (sender, mut received) = mpsc::unbounded_channel();
    b.handle(NOTIFY, move |n| {
        let _ = sender.send(n);
        async {}
    })
    .unwrap();
    serve_all(&b);
    for n in 0..1000 {
        a.call(b.name(), NOTIFY, n).cast().await.unwrap();
    }
    let mut seen = Vec::new();
    for _ in 0..1000 {
        seen.extend(received.recv().await);
    }
    seen.sort_unstable();
    assert!(seen.into_iter().eq(0..1000), "each cast runs once");
    a.call(b.name(), PANIC, 1).cast().await.unwrap();
    a.call(b.name(), Method::<u64, u64>::new("missing"), 1).cast().await.unwrap();
    a.call(b.name(), COUNT, 3).cast().await.unwrap();
    while b.stats().calls.failed_casts < 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    wait_until_idle(&b).await;
    assert_eq!((b.stats().calls.failed_casts, a.stats().calls.casts), (2, 1003));
    assert!(received.try_recv().is_err());

    let absent: NodeName = "nobody@10.0.0.9".parse().unwrap();
    let timeout = Duration::from_millis(50);
    let error = a.call(&absent, NOTIFY, 1).timeout(timeout).cast().await.unwrap_err();
    assert_matches!(error, SendError::NotConnected { .. } | SendError::Timeout(_));
    assert!(Method::<u64, u64>::parse("x".repeat(256)).is_err());
    let large = a.call(b.name(), Method::<Bytes, ()>::new("notify"), vec![0; 17 << 20].into()).cast().await;
    assert_matches!(large, Err(SendError::TooLarge { .. }));
    // A cast to the local node behaves in the same way.
    b.call(b.name(), NOTIFY, 7).cast().await.unwrap();
    assert_eq!(received.recv().await, Some(7));
    b.call(b.name(), PANIC, 7).cast().await.unwrap();
    wait_until_idle(&b).await;
    assert_eq!(b.stats().calls.failed_casts, 3);
}

/// A call is a future that can be polled repeatedly until it is ready. Several calls can be awaited in any order.
#[tokio::test(start_paused = true)]
async fn concurrent_calls_complete_in_any_order() {
    const WAIT: Method<u64, u64> = Method::new("wait");
    let (a, b) = pair().await;
    let release = Arc::new(tokio::sync::Semaphore::new(0));
    let gate = release.clone();
    b.handle(WAIT, move |n| {
        let gate = gate.clone();
        async move {
            gate.acquire().await.unwrap().forget();
            n
        }
    })
    .unwrap();
    serve_all(&b);
    let mut slow = pin!(a.call(b.name(), WAIT, 1).into_future());
    for n in 0..100 {
        let not_yet = poll_fn(|context| Poll::Ready(slow.as_mut().poll(context).is_pending())).await;
        assert!(not_yet);
        // Other calls complete in the meantime.
        assert_eq!(a.call(b.name(), DOUBLE, n).await, Ok(2 * n));
    }
    release.add_permits(1);
    assert_eq!(slow.await, Ok(1));
    let mut calls: Vec<_> = (0..10).map(|n| Box::pin(a.call(b.name(), DOUBLE, n).into_future())).collect();
    while let Some(call) = calls.pop() {
        let n = calls.len() as u64;
        assert_eq!(call.await, Ok(2 * n), "awaited in reverse order");
    }
    wait_until_idle(&a).await;
}

/// Streamed responses arrive completely and in order, with large ones among small ones, and for many concurrent
/// callers.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn streamed_responses_arrive_completely_and_in_order() {
    const SIZES: Method<u64, Bytes> = Method::new("sizes");
    let (a, b) = pair().await;
    for callee in [&a, &b] {
        serve_all(callee);
        callee
            .handle_stream(SIZES, |items, mut sink| async move {
                for n in 0..items {
                    let size = if n % 3 == 0 { 300_000 } else { n as usize };
                    sink.send(vec![n as u8; size].into()).await.unwrap();
                }
                Ok(())
            })
            .unwrap();
        let mut streams = tokio::task::JoinSet::new();
        for _ in 0..8 {
            let (a, to) = (a.clone(), callee.name().clone());
            streams.spawn(async move {
                let mut numbers = a.call_stream(&to, COUNT, 2000).await.unwrap();
                for n in 0..2000 {
                    assert_eq!(numbers.next().await, Some(Ok(n)));
                }
                assert_eq!(numbers.next().await, None);
                assert_eq!(numbers.next().await, None);
                let mut sizes = a.call_stream(&to, SIZES, 12).await.unwrap();
                for n in 0..12u8 {
                    let item = sizes.next().await.unwrap().unwrap();
                    let size = if n % 3 == 0 { 300_000 } else { usize::from(n) };
                    assert!(item.len() == size && item.iter().all(|byte| *byte == n));
                }
                assert_eq!(sizes.next().await, None);
            });
        }
        while let Some(done) = streams.join_next().await {
            done.unwrap();
        }
        wait_until_idle(callee).await;
    }
    wait_until_idle(&a).await;
}

/// A handler waits when its caller has a full window of unread responses. Dropping the stream drops the handler.
#[tokio::test(start_paused = true)]
async fn streaming_handler_waits_when_window_is_full() {
    const FLOOD: Method<(), Vec<u8>> = Method::new("flood");
    struct DropSignal(mpsc::UnboundedSender<()>);
    impl Drop for DropSignal {
        fn drop(&mut self) {
            let _ = self.0.send(());
        }
    }
    let (a, b) = pair().await;
    let sent = Arc::new(AtomicU64::new(0));
    let (drops, mut dropped) = mpsc::unbounded_channel();
    let counter = sent.clone();
    let flood = move |(), mut sink: distribute::rpc::StreamSender<Vec<u8>>| {
        let (counter, dropped) = (counter.clone(), DropSignal(drops.clone()));
        async move {
            let _dropped = dropped;
            loop {
                sink.send(vec![1; 1000]).await.unwrap();
                counter.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    b.handle_stream(FLOOD, flood).unwrap();
    serve_all(&b);
    for callee in [&b] {
        let mut stream = a.call_stream(callee.name(), FLOOD, ()).await.unwrap();
        assert!(stream.next().await.unwrap().is_ok());
        // Wait until the handler is blocked. Other calls continue to work.
        let mut before = u64::MAX;
        while before != sent.load(Ordering::Relaxed) {
            before = sent.load(Ordering::Relaxed);
            for n in 0..50 {
                assert_eq!(a.call(callee.name(), DOUBLE, n).await, Ok(2 * n));
            }
        }
        let window = 256 * 1024 / 1000;
        assert!((200..window + 10).contains(&before), "{before} unread responses of 1000 bytes");
        for _ in 0..1000 {
            assert!(stream.next().await.unwrap().is_ok());
        }
        drop(stream);
        dropped.recv().await.unwrap();
    }
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
    assert_eq!(a.stats().calls.cancelled, 1);
}

/// A stream ends after its last response when the handler panics, does not respond, or returns while its sender is
/// still in use.
#[tokio::test(start_paused = true)]
async fn streaming_call_reports_handler_panic_and_timeout() {
    strict_tokio::expect_panics("deliberate panic");
    const ENDS: Method<u64, u64> = Method::new("ends");
    let (a, b) = pair().await;
    let (results, mut late_results) = mpsc::unbounded_channel();
    b.handle_stream(ENDS, move |ending, mut sink| {
        let results = results.clone();
        async move {
            sink.send(1).await.unwrap();
            sink.send(2).await.unwrap();
            match ending {
                0 => panic!("deliberate panic"),
                1 => pending().await,
                _ => {
                    let detached = sink;
                    tokio::spawn(async move {
                        let mut detached = detached;
                        while detached.send(3).await.is_ok() {
                            tokio::task::yield_now().await;
                        }
                        let _ = results.send(detached.send(4).await);
                    });
                }
            }
            Ok(())
        }
    })
    .unwrap();
    let short = Duration::from_millis(50);
    for ending in 0..3 {
        let mut stream = a.call_stream(b.name(), ENDS, ending).timeout(short).await.unwrap();
        assert_eq!(stream.next().await, Some(Ok(1)));
        assert_eq!(stream.next().await, Some(Ok(2)));
        let mut last = stream.next().await;
        while last == Some(Ok(3)) {
            last = stream.next().await;
        }
        match ending {
            0 => assert_eq!(last, Some(Err(CallError::Panicked))),
            1 => assert_eq!(last, Some(Err(CallError::Timeout(short)))),
            _ => std::assert_matches!(last, Some(Err(CallError::StreamInterrupted { .. }))),
        }
        assert_eq!(stream.next().await, None);
    }
    assert_eq!(late_results.recv().await, Some(Err(SendError::StreamClosed)));
    let mut stream = a.call_stream(b.name(), ENDS, 1).total_timeout(short).await.unwrap();
    while let Some(Ok(_)) = stream.next().await {}
    drop(stream);
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
    assert_eq!(a.stats().calls.pending, 0);
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Request {
    n: u64,
    reply_to: ReplyTo<u64>,
}

impl Message for Request {
    const TAG: &'static str = "test.request";
    const VERSION: u32 = 1;
}

/// A reply may come from the node of the mailbox, from a third node to which the request was forwarded, or from the
/// caller's own node. Only the first reply counts.
#[tokio::test(start_paused = true)]
async fn mailbox_call_accepts_reply_from_any_node() {
    let (a, b, c) = three_nodes().await;
    let mut at_b: Mailbox<Request> = b.mailbox();
    let mut at_c: Mailbox<Request> = c.mailbox();
    let remote = at_b.address().bind(&a);
    let forward_to = at_c.address().bind(&b);
    let serving_b = tokio::spawn(async move {
        while let Some(request) = at_b.recv().await {
            if request.n % 2 == 0 {
                request.reply_to.reply(request.n).await.unwrap();
            } else {
                forward_to.send(request).await.unwrap();
            }
        }
    });
    let serving_c = tokio::spawn(async move {
        while let Some(Request { n, reply_to }) = at_c.recv().await {
            let again = reply_to.clone();
            reply_to.reply(n).await.unwrap();
            again.try_reply(n + 1).unwrap();
        }
    });
    for n in 0..50 {
        assert_eq!(remote.call(move |reply_to| Request { n, reply_to }).await, Ok(n));
    }
    while a.stats().calls.late_responses < 25 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(a.stats().calls.late_responses, 25, "each second reply is dropped, and counted");

    let mut own: Mailbox<Request> = a.mailbox();
    let local = own.address();
    let call = local.call(|reply_to| Request { n: 5, reply_to });
    let (reply, ()) = tokio::join!(call.into_future(), async {
        let Request { n, reply_to } = own.recv().await.unwrap();
        reply_to.reply(n + 1).await.unwrap();
    });
    assert_eq!(reply, Ok(6));
    wait_until_idle(&a).await;
    serving_b.abort();
    serving_c.abort();
}

/// A message can be cast although it contains a `ReplyTo`. A reply to it is not sent.
#[tokio::test(start_paused = true)]
async fn reply_to_a_cast_is_not_sent() {
    let (a, b) = pair().await;
    let mut requests: Mailbox<Request> = b.mailbox();
    requests.address().bind(&a).call(|reply_to| Request { n: 1, reply_to }).cast().await.unwrap();
    let Request { n, reply_to } = requests.recv().await.unwrap();
    assert_eq!((n, reply_to.try_reply(1), reply_to.reply(1).await), (1, Ok(()), Ok(())));
    assert_eq!(b.stats().traffic.sent.responses, 0);
    assert_eq!(a.stats().calls.made, 0);
}

/// A call shares the session state of its address, so the end of a session is reported only once.
#[tokio::test(start_paused = true)]
async fn call_reports_the_end_of_the_session_of_its_address() {
    let (a, b) = pair().await;
    let mut inbox = b.mailbox();
    let remote = inbox.address().bind(&a);
    let call = remote.call(|reply_to: ReplyTo<u64>| Some(reply_to));
    remote.send(None).await.unwrap();
    assert!(inbox.recv().await.unwrap().is_none());
    a.disconnect(b.name()).await;
    assert_eq!(call.await, Err(SendError::SessionEnded(b.id()).into()));
    assert_eq!(remote.send(None).await, Ok(()));
}

/// A call to a mailbox fails at once if the mailbox is closed or its node disconnects. Late replies are dropped.
#[tokio::test(start_paused = true)]
async fn mailbox_call_fails_at_once_if_mailbox_closes() {
    let (a, b) = pair().await;
    // At the deadline, each error would be `Timeout`.
    let timeout = Duration::from_secs(60);
    let closed = b.mailbox::<Request>().address();
    for address in [closed.bind(&a), closed] {
        let result = address.call(|reply_to: ReplyTo<u64>| Request { n: 1, reply_to }).timeout(timeout).await;
        assert_matches!(result, Err(CallError::MailboxClosed(_) | CallError::NotSent(_)));
    }
    for node in [&b, &a] {
        let mut inbox: Mailbox<Request> = node.mailbox();
        let remote = inbox.address().bind(&a);
        let call = remote.call(|reply_to| Request { n: 1, reply_to }).timeout(timeout).into_future();
        let (result, ()) = tokio::join!(call, async {
            assert!(inbox.recv().await.is_some());
            drop(inbox);
        });
        let error = result.unwrap_err();
        assert_eq!((&error, error.effect()), (&CallError::MailboxClosed(remote.id().clone()), Effect::Unknown));
    }
    // The node drops late replies. They never reach a mailbox.
    let mut inbox: Mailbox<Request> = b.mailbox();
    let remote = inbox.address().bind(&a);
    let short = Duration::from_millis(30);
    let mut late = Vec::new();
    for n in 0..10 {
        let result = remote.call(move |reply_to| Request { n, reply_to }).timeout(short).await;
        assert_eq!(result, Err(CallError::Timeout(short)));
        late.push(inbox.recv().await.unwrap());
    }
    let mut other: Mailbox<u64> = a.mailbox();
    for Request { n, reply_to } in late {
        reply_to.reply(n).await.unwrap();
    }
    while a.stats().calls.late_responses < 10 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(other.try_recv().is_err());

    let call = remote.call(|reply_to| Request { n: 1, reply_to }).timeout(timeout).into_future();
    let (result, ()) = tokio::join!(call, async {
        let _unanswered = inbox.recv().await.unwrap();
        a.disconnect(b.name()).await;
    });
    assert_eq!(result, Err(CallError::Disconnected(b.id())));
    wait_until_idle(&a).await;
}

/// Large requests and responses work beside small ones. A large call that is dropped while it is being sent is
/// cancelled.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn large_calls_succeed_and_can_be_cancelled() {
    const ECHO: Method<Bytes, Bytes> = Method::new("echo");
    let (a, b) = pair().await;
    let runs = Arc::new(AtomicU64::new(0));
    let counter = runs.clone();
    b.handle(ECHO, move |bytes| {
        counter.fetch_add(1, Ordering::Relaxed);
        async move { bytes }
    })
    .unwrap();
    serve_all(&b);
    for size in [65_500, 65_536, 65_600, 3 << 20] {
        let response = a.call(b.name(), ECHO, vec![size as u8; size].into()).await.unwrap();
        assert!(response.len() == size && response.iter().all(|byte| *byte == size as u8), "{size}");
    }
    let large = a.call(b.name(), ECHO, vec![0; (16 << 20) + 1].into()).await;
    assert_matches!(large, Err(CallError::NotSent(SendError::TooLarge { .. })));
    for _ in 0..10 {
        // The call is polled until its first bytes are sent, and then dropped.
        let mut call = Box::pin(a.call(b.name(), ECHO, vec![1; 8 << 20].into()).into_future());
        assert!(poll_fn(|context| Poll::Ready(call.as_mut().poll(context).is_pending())).await);
        assert_eq!(a.call(b.name(), DOUBLE, 4).await, Ok(8));
        drop(call);
        assert_eq!(a.call(b.name(), DOUBLE, 5).await, Ok(10));
    }
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
    assert!(runs.load(Ordering::Relaxed) <= 14, "{runs:?}");
    assert_eq!(a.sessions(), [b.id()], "the session stays open");
}

/// One peer cannot use all handlers or the complete memory budget for requests. Calls beyond its limit are rejected at
/// once and not queued.
#[tokio::test(start_paused = true)]
async fn one_peer_cannot_use_all_handlers() {
    const HOLD: Method<Bytes, ()> = Method::new("hold");
    let world = World::new(1);
    let mut config = Config::default();
    (config.max_handlers, config.rpc.max_handlers_per_peer) = (8, 4);
    (config.rpc.max_request_bytes, config.rpc.max_request_bytes_per_peer) = (1_500_000, 1_000_000);
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    let (a, c) = (world.node("a", 1).await, world.node("c", 3).await);
    b.handle(HOLD, |_| pending()).unwrap();
    serve_all(&b);
    let hold = |from: &Node, size: usize| {
        tokio::spawn(from.call(b.name(), HOLD, vec![0; size].into()).timeout(Duration::from_secs(60)).into_future())
    };
    let wait_for_handlers = async |count| {
        while b.stats().calls.handlers != count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let held: Vec<_> = (0..4).map(|_| hold(&a, 10)).collect();
    wait_for_handlers(4).await;
    assert_eq!(a.call(b.name(), DOUBLE, 1).await, Err(CallError::Overloaded));
    assert_eq!(c.call(b.name(), DOUBLE, 1).await, Ok(2), "another peer has its share");
    held.iter().for_each(tokio::task::JoinHandle::abort);
    wait_for_handlers(0).await;

    // The first request is accepted even if it exceeds the budget. Then the budget of the peer applies, and then that
    // of the node.
    let first = hold(&a, 1_200_000);
    wait_for_handlers(1).await;
    assert_eq!(hold(&a, 1).await.unwrap(), Err(CallError::Overloaded));
    let second = hold(&c, 250_000);
    wait_for_handlers(2).await;
    assert_eq!(hold(&c, 250_000).await.unwrap(), Err(CallError::Overloaded));
    assert_eq!(b.stats().calls.handler_bytes, 1_450_000);
    first.abort();
    second.abort();
    wait_until_idle(&b).await;
    assert_eq!(b.stats().calls.overloaded, 3);
}

/// Handlers run in the task that reads the requests. After two slow calls, the next 64 calls of its method on the same
/// stream get their own tasks.
#[tokio::test(start_paused = true)]
async fn only_handlers_of_slow_methods_get_their_own_tasks() {
    const FAST: Method<(), String> = Method::new("fast");
    const SLOW: Method<(), String> = Method::new("slow");
    let (a, b) = pair().await;
    b.handle(FAST, |()| async { tokio::task::id().to_string() }).unwrap();
    b.handle(SLOW, |()| async {
        tokio::time::advance(Duration::from_millis(2)).await;
        tokio::task::id().to_string()
    })
    .unwrap();
    let (mut fast, mut slow) = (HashSet::new(), Vec::new());
    for _ in 0..67 {
        slow.push(a.call(b.name(), SLOW, ()).await.unwrap());
        fast.insert(a.call(b.name(), FAST, ()).await.unwrap());
    }
    assert_eq!(fast.len(), 1);
    assert!([0, 1, 66].iter().all(|at| fast.contains(&slow[*at])));
    let own: HashSet<_> = slow[2..66].iter().collect();
    assert_eq!(own.len(), 64);
    assert!(own.iter().all(|task| !fast.contains(*task)));
}

#[tokio::test(start_paused = true)]
async fn slow_call_is_forgotten_after_sixteen_fast_ones() {
    const WORK: Method<bool, String> = Method::new("work");
    for (fast_calls, is_forgotten) in [(15, false), (16, true)] {
        let (a, b) = pair().await;
        b.handle(WORK, |is_slow| async move {
            if is_slow {
                tokio::time::advance(Duration::from_millis(2)).await;
            }
            tokio::task::id().to_string()
        })
        .unwrap();
        let reader = a.call(b.name(), WORK, true).await.unwrap();
        for call in 0..=fast_calls {
            assert_eq!(a.call(b.name(), WORK, call == fast_calls).await.unwrap(), reader);
        }
        assert_eq!(a.call(b.name(), WORK, false).await.unwrap() == reader, is_forgotten);
    }
}

/// The first handler takes 2 ms. The later ones arrive with it, so none of them may delay the reader again.
#[tokio::test(start_paused = true)]
async fn slow_handler_runs_in_the_reader_once_per_read() {
    const SLOW: Method<(), String> = Method::new("slow");
    let (a, b) = World::new(1).pair_without_probes().await;
    b.handle(SLOW, |()| async {
        let task = tokio::task::id().to_string();
        tokio::time::advance(Duration::from_millis(2)).await;
        task
    })
    .unwrap();
    a.connect(b.name()).await.unwrap();
    let tasks = a.multicall([b.name(); 100], SLOW, ()).await;
    assert_eq!(tasks.into_iter().map(Result::unwrap).collect::<HashSet<_>>().len(), 100);
}

/// The caller can handle the first responses while the callee runs the handlers of later requests.
#[tokio::test(start_paused = true)]
async fn responses_are_sent_after_each_batch_of_requests() {
    const SENT: Method<(), u64> = Method::new("sent");
    let (a, b) = World::new(1).pair_without_probes().await;
    let callee = b.clone();
    b.handle_inline(SENT, move |()| callee.stats().peers[0].connection.as_ref().unwrap().bytes_sent).unwrap();
    a.call(b.name(), SENT, ()).await.unwrap();
    let sent = a.multicall([b.name(); 64], SENT, ()).await;
    let batches: Vec<_> = sent.chunk_by(|one, next| one == next).map(<[_]>::len).collect();
    assert_eq!(batches, [32, 32]);
}

/// The network is down, so that the callee does not report the deadlines.
#[tokio::test(start_paused = true)]
async fn concurrent_calls_time_out_at_their_own_deadlines() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    a.connect(b.name()).await.unwrap();
    world.network.set_conditions(distribute::sim::Conditions::default().loss(1.0));
    let mut calls = tokio::task::JoinSet::new();
    for n in 0..40 {
        let timeout = Duration::from_millis([3000, 250, 201, 200, 20][n % 5]);
        let call = a.call(b.name(), NEVER, 0).timeout(timeout);
        calls.spawn(async move {
            tokio::time::sleep(Duration::from_millis(11 * n as u64)).await;
            let start = tokio::time::Instant::now();
            assert_eq!(call.await, Err(CallError::Timeout(timeout)));
            assert_eq!(start.elapsed(), timeout);
        });
    }
    calls.join_all().await;
}

/// Inline handlers return small and large responses, and handle panics, requests of another type, casts and local
/// calls.
#[tokio::test(start_paused = true)]
async fn inline_handlers_return_responses_and_errors() {
    strict_tokio::expect_panics("deliberate panic");
    const DOUBLE: Method<u64, u64> = Method::new("inline.double");
    const FILL: Method<u64, Bytes> = Method::new("inline.fill");
    let (a, b) = pair().await;
    let (sender, mut received) = mpsc::unbounded_channel();
    let double = move |n: u64| {
        let call = CallContext::current().unwrap();
        let _ = sender.send((call.caller().clone(), n));
        if n == 13 {
            panic!("deliberate panic");
        }
        2 * n
    };
    b.handle_inline(DOUBLE, double).unwrap();
    b.handle_inline(FILL, |size| vec![7; size as usize].into()).unwrap();
    assert_matches!(b.handle_inline(FILL, |_| Bytes::new()), Err(RegistryError::MethodTaken(_)));

    assert_eq!(a.call(b.name(), DOUBLE, 4).await, Ok(8));
    assert_eq!(received.recv().await, Some((a.id(), 4)));
    assert_eq!(b.call(b.name(), DOUBLE, 5).await, Ok(10));
    assert_eq!(a.call(b.name(), DOUBLE, 13).await, Err(CallError::Panicked));
    assert_eq!(a.call(b.name(), FILL, 1 << 20).await, Ok(vec![7; 1 << 20].into()));
    let too_large = a.call(b.name(), FILL, 17 << 20).await;
    assert_eq!(too_large, Err(CallError::ResponseTooLarge));
    let other = Method::<String, u64>::new("inline.double");
    assert_matches!(a.call(b.name(), other, "4".into()).await, Err(CallError::TypeMismatch { .. }));
    a.call(b.name(), DOUBLE, 6).cast().await.unwrap();
    while received.recv().await != Some((a.id(), 6)) {}
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
}

/// A small request or response does not keep the buffer of the packet in which it arrived.
#[tokio::test(start_paused = true)]
async fn small_payloads_do_not_retain_the_packet_buffer() {
    const ECHO: Method<Bytes, Bytes> = Method::new("echo");
    const ECHOES: Method<Bytes, Bytes> = Method::new("echoes");
    let (a, b) = pair().await;
    let sizes = Arc::new(std::sync::Mutex::new(Vec::new()));
    let size = {
        let sizes = sizes.clone();
        move |case: &str, body: Bytes| {
            let size = body.try_into_mut().map_or(usize::MAX, |body| body.capacity());
            sizes.lock().unwrap().push((case.to_owned(), size));
        }
    };
    let at_callee = size.clone();
    b.handle(ECHO, move |body| {
        at_callee("request", body);
        async { Bytes::from_static(b"0123456789") }
    })
    .unwrap();
    b.handle_stream(ECHOES, |body, mut sink| async move {
        for _ in 0..3 {
            sink.send(body.clone()).await.unwrap();
        }
        Ok(())
    })
    .unwrap();
    let body = Bytes::from_static(b"0123456789");
    for _ in 0..3 {
        size("response", a.call(b.name(), ECHO, body.clone()).await.unwrap());
    }
    let mut stream = a.call_stream(b.name(), ECHOES, body).await.unwrap();
    while let Some(item) = stream.next().await {
        size("streamed response", item.unwrap());
    }
    let sizes = std::mem::take(&mut *sizes.lock().unwrap());
    assert_eq!(sizes.len(), 9);
    assert!(sizes.iter().all(|(_, size)| *size < 64), "{sizes:?}");
    a.shutdown().await;
    b.shutdown().await;
}
