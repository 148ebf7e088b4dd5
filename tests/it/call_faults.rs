//! Effects of network faults on calls, streaming calls and mailbox calls.

use std::assert_matches;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use distribute::error::{CallError, ConnectError, SendError};
use distribute::node::SessionChange;
use distribute::sim::Conditions;
use distribute::{Config, Effect, Mailbox, Message, Method, Node, NodeName, ReplyTo};
use kit::{Sessions, World, ip, lossy, millis, next, no_event_within, secs, within};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

const ECHO: Method<u64, u64> = Method::new("echo");
const NEVER: Method<u64, u64> = Method::new("never");
const COUNT: Method<u64, u64> = Method::new("count");

/// Sends a message when it is dropped.
struct DropSignal(mpsc::UnboundedSender<()>);

impl Drop for DropSignal {
    fn drop(&mut self) {
        let _ = self.0.send(());
    }
}

fn serve_all(node: &Node) -> mpsc::UnboundedReceiver<()> {
    let (drops, dropped) = mpsc::unbounded_channel();
    node.handle(ECHO, |n| async move { n }).unwrap();
    node.handle(NEVER, move |_| {
        let dropped = DropSignal(drops.clone());
        async move {
            let _dropped = dropped;
            pending().await
        }
    })
    .unwrap();
    node.handle_stream(COUNT, |to, mut sink| async move {
        for n in 0..to {
            if sink.send(n).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    })
    .unwrap();
    dropped
}

/// Waits up to a virtual minute until the node has no pending calls and no running handlers.
async fn wait_until_idle(node: &Node) {
    let deadline = Instant::now() + secs(60);
    loop {
        let stats = node.stats().calls;
        if (stats.pending, stats.pending_mailbox_calls, stats.handlers, stats.handler_bytes) == (0, 0, 0, 0) {
            return;
        }
        assert!(Instant::now() < deadline, "{stats:?}");
        tokio::time::sleep(millis(10)).await;
    }
}

/// If the callee freezes before the request is written, calls of all kinds end within 200 ms of their deadline.
#[tokio::test(start_paused = true)]
async fn frozen_callee_delays_no_call_beyond_its_timeout() {
    let world = World::new(101);
    let (a, b) = world.pair().await;
    serve_all(&b);
    let inbox: Mailbox<Request> = b.mailbox();
    let remote = inbox.address().bind(&a);
    assert_eq!(a.call(b.name(), ECHO, 1).await, Ok(1));
    world.network.freeze(ip(2));
    for timeout in [millis(1), millis(500), secs(3)] {
        let started = Instant::now();
        let check_elapsed = |case: &str| {
            let elapsed = started.elapsed();
            assert!(elapsed >= timeout && elapsed <= timeout + millis(200), "{case}: {elapsed:?} of {timeout:?}");
        };
        let call = async {
            let error = a.call(b.name(), ECHO, 2).timeout(timeout).await;
            assert_eq!(error, Err(CallError::Timeout(timeout)));
            check_elapsed("call");
        };
        let large = async {
            let echo = Method::<Bytes, u64>::new("echo");
            let error = a.call(b.name(), echo, vec![0; 10 << 20].into()).timeout(timeout).await;
            assert_eq!(error, Err(CallError::Timeout(timeout)));
            check_elapsed("large call");
        };
        let multicall = async {
            let responses = a.multicall([b.name(), a.name(), b.name()], ECHO, 2).timeout(timeout).await;
            assert_eq!(responses[0], Err(CallError::Timeout(timeout)));
            assert_eq!(responses[1], Err(CallError::NoSuchMethod("echo".to_owned())));
            check_elapsed("multicall");
        };
        let stream = async {
            let mut stream = a.call_stream(b.name(), COUNT, 3).timeout(timeout).await.unwrap();
            assert_eq!(stream.next().await, Some(Err(CallError::Timeout(timeout))));
            check_elapsed("stream");
        };
        let mailbox_call = async {
            let result = remote.call(|reply_to| Request { n: 1, reply_to }).timeout(timeout).await;
            assert_eq!(result, Err(CallError::Timeout(timeout)));
            check_elapsed("mailbox call");
        };
        let spawned = async {
            let waiting = tokio::spawn({
                let (a, to) = (a.clone(), b.name().clone());
                async move { a.call(&to, ECHO, 2).timeout(timeout).await }
            });
            assert_eq!(waiting.await.unwrap(), Err(CallError::Timeout(timeout)));
            check_elapsed("a call in a task");
        };
        tokio::join!(call, large, multicall, stream, mailbox_call, spawned);
    }
    world.network.thaw(ip(2));
    assert_eq!(a.call(b.name(), ECHO, 3).await, Ok(3));
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
}

/// A thousand calls time out, and then all responses arrive late. They are dropped, and no state remains.
#[tokio::test(start_paused = true)]
async fn late_responses_are_dropped() {
    let world = World::new(102);
    let (a, b) = world.pair().await;
    serve_all(&b);
    assert_eq!(a.call(b.name(), ECHO, 1).await, Ok(1));
    // The requests arrive, but the responses are held back.
    world.network.cut_one_way(ip(2), ip(1));
    let mut calls = tokio::task::JoinSet::new();
    for n in 0..1000 {
        calls.spawn(a.call(b.name(), ECHO, n).timeout(secs(2)).into_future());
    }
    while let Some(call) = calls.join_next().await {
        assert_eq!(call.unwrap(), Err(CallError::Timeout(secs(2))));
    }
    world.network.heal_all();
    for n in 5000..5100 {
        assert_eq!(a.call(b.name(), ECHO, n).await, Ok(n), "a late response completes no other call");
    }
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
    let stats = a.stats().calls;
    println!("{stats:?}");
    assert_eq!((stats.timed_out, stats.late_responses), (1000, 1000));
}

/// A call to a node that dies fails when the connection is lost, not at its own later deadline. A callee that shuts
/// down finishes running calls and rejects new ones.
#[tokio::test(start_paused = true)]
async fn calls_fail_when_callee_dies_and_finish_when_it_stops() {
    const SLOW: Method<u64, u64> = Method::new("slow");
    let world = World::new(103);
    let (a, b) = world.pair().await;
    let mut dropped = serve_all(&b);
    let started = Instant::now();
    let call = tokio::spawn(a.call(b.name(), NEVER, 1).timeout(secs(60)).into_future());
    let stream = a.call_stream(b.name(), COUNT, 1_000_000).timeout(secs(60));
    let stream = tokio::spawn(async move {
        let mut stream = stream.await.unwrap();
        while let Some(item) = stream.next().await {
            if let Err(error) = item {
                return error;
            }
            tokio::time::sleep(millis(1)).await;
        }
        panic!("the stream ended without an error")
    });
    tokio::time::sleep(secs(1)).await;
    world.network.cut(ip(1), ip(2));
    assert_eq!(call.await.unwrap(), Err(CallError::Disconnected(b.id())));
    assert_eq!(stream.await.unwrap(), CallError::Disconnected(b.id()));
    println!("a call to a dead node failed after {:?}", started.elapsed());
    assert!(started.elapsed() <= secs(15), "{:?}", started.elapsed());
    tokio::time::timeout(secs(14), dropped.recv()).await.expect("the handler ends as well").unwrap();
    world.network.heal_all();
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;

    let c = world.node("c", 3).await;
    let (start_sender, mut starts) = mpsc::unbounded_channel();
    c.handle(SLOW, move |n| {
        let _ = start_sender.send(());
        async move {
            tokio::time::sleep(secs(2)).await;
            n
        }
    })
    .unwrap();
    let running = tokio::spawn(a.call(c.name(), SLOW, 7).timeout(secs(60)).into_future());
    starts.recv().await.unwrap();
    let stopping = tokio::spawn({
        let c = c.clone();
        async move { c.shutdown().await }
    });
    tokio::time::sleep(millis(100)).await;
    let rejected = a.call(c.name(), SLOW, 8).timeout(secs(60)).await;
    assert_eq!(rejected, Err(CallError::ShuttingDown));
    assert_eq!(running.await.unwrap(), Ok(7), "the running call finishes");
    stopping.await.unwrap();
    wait_until_idle(&a).await;
}

/// A call to a node that does not exist or cannot be reached fails with `NotConnected` within the connect timeout.
#[tokio::test(start_paused = true)]
async fn call_to_unreachable_node_fails_as_not_connected() {
    let world = World::new(104);
    let (a, b) = world.pair().await;
    serve_all(&b);
    let absent: NodeName = "nobody@10.0.0.99".parse().unwrap();
    let no_host: NodeName = "nobody@no.such.host".parse().unwrap();
    world.network.cut(ip(1), ip(2));
    for name in [&absent, &no_host, b.name()] {
        let started = Instant::now();
        let error = a.call(name, ECHO, 1).timeout(secs(60)).await.unwrap_err();
        assert_matches!(error, CallError::NotSent(SendError::NotConnected { .. }));
        assert_eq!(error.effect(), Effect::NotDone);
        assert!(started.elapsed() <= secs(5) + millis(10), "{:?}", started.elapsed());
        let opened = a.call_stream(name, COUNT, 1).timeout(secs(60)).await;
        assert_matches!(opened, Err(CallError::NotSent(SendError::NotConnected { .. })));
    }
    // An old generation of a node that has restarted.
    world.network.heal_all();
    assert_eq!(a.call(b.name(), ECHO, 1).await, Ok(1));
    let old = b.id();
    b.shutdown().await;
    drop(b);
    tokio::time::sleep(secs(1)).await;
    let b = world.node("b", 2).await;
    serve_all(&b);
    assert_eq!(a.call(b.name(), ECHO, 2).await, Ok(2));
    let error = a.call(&old, ECHO, 3).await;
    let source = Some(ConnectError::Superseded(old.clone()));
    assert_eq!(error, Err(CallError::NotSent(SendError::NotConnected { node: b.name().clone(), source })));
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
}

/// A handler is dropped when its caller times out, drops the call or dies. The same applies to handlers of streaming
/// calls.
#[tokio::test(start_paused = true)]
async fn handler_is_dropped_when_its_call_ends() {
    const ENDLESS: Method<u64, u64> = Method::new("endless");
    let world = World::new(105);
    let (a, b) = world.pair().await;
    let mut dropped = serve_all(&b);
    let (drops, mut streams_dropped) = mpsc::unbounded_channel();
    b.handle_stream(ENDLESS, move |_, mut sink| {
        let dropped = DropSignal(drops.clone());
        async move {
            let _dropped = dropped;
            let _ = sink.send(1).await;
            pending().await
        }
    })
    .unwrap();
    let short = secs(1);
    let _ = a.call(b.name(), NEVER, 1).timeout(short).await;
    tokio::time::timeout(millis(200), dropped.recv()).await.expect("at the deadline").unwrap();
    let call = tokio::time::timeout(short, a.call(b.name(), NEVER, 1).timeout(secs(60)).into_future()).await;
    assert!(call.is_err());
    tokio::time::timeout(millis(200), dropped.recv()).await.expect("when the call is dropped").unwrap();
    let mut stream = a.call_stream(b.name(), ENDLESS, 1).await.unwrap();
    assert_eq!(stream.next().await, Some(Ok(1)));
    drop(stream);
    tokio::time::timeout(millis(200), streams_dropped.recv()).await.expect("when the stream is dropped").unwrap();

    let _call = tokio::spawn(a.call(b.name(), NEVER, 1).timeout(secs(600)).into_future());
    let mut stream = a.call_stream(b.name(), ENDLESS, 1).timeout(secs(600)).await.unwrap();
    assert_eq!(stream.next().await, Some(Ok(1)));
    world.network.cut(ip(1), ip(2));
    tokio::time::timeout(secs(14), dropped.recv()).await.expect("when the node is lost").unwrap();
    tokio::time::timeout(secs(14), streams_dropped.recv()).await.expect("when the node is lost").unwrap();
    wait_until_idle(&b).await;
}

/// A call to a missing method fails at once, however often it is repeated, and the connection stays open.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn call_to_missing_method_fails_at_once() {
    let world = World::new(106);
    let (a, b) = world.pair().await;
    serve_all(&b);
    let mut events = Sessions::of(&a);
    for n in 0..5000 {
        let started = Instant::now();
        let method = Method::<u64, u64>::parse(format!("missing.{n}")).unwrap();
        let error = a.call(b.name(), method, n).timeout(secs(60)).await;
        assert_eq!(error, Err(CallError::NoSuchMethod(format!("missing.{n}"))));
        assert!(started.elapsed() < secs(1));
    }
    // There were more method names than a connection can number. Known methods still work.
    assert_eq!(a.call(b.name(), ECHO, 1).await, Ok(1));
    let named = Method::<u64, u64>::parse("late.comer").unwrap();
    b.handle(named.clone(), |n| async move { n + 1 }).unwrap();
    assert_eq!(a.call(b.name(), named, 1).await, Ok(2));
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert!(no_event_within(&mut events, secs(5)).await);
}

/// Calls of all kinds succeed with 5 % packet loss, jitter, reordering and duplicates while the caller's address
/// changes. Each has one response, and streamed responses are in order.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn calls_succeed_despite_loss_and_address_changes() {
    let world = World::new(107);
    let (a, b) = world.pair_with_nat().await;
    serve_all(&b);
    let runs = Arc::new(AtomicU64::new(0));
    let counter = runs.clone();
    let large = Method::<Vec<u8>, Vec<u8>>::new("large");
    b.handle(large.clone(), move |bytes| {
        counter.fetch_add(1, Ordering::Relaxed);
        async move { bytes }
    })
    .unwrap();
    world.network.set_conditions(lossy());
    let mut inbox: Mailbox<Request> = b.mailbox();
    let remote = inbox.address().bind(&a);
    let replying = tokio::spawn(async move {
        while let Some(Request { n, reply_to }) = inbox.recv().await {
            reply_to.reply(n).await.unwrap();
        }
    });
    let timeout = secs(60);
    let mut work = tokio::task::JoinSet::new();
    for n in 0..300 {
        let (a, to, remote, large) = (a.clone(), b.name().clone(), remote.clone(), large.clone());
        work.spawn(async move {
            tokio::time::sleep(millis(30 * n)).await;
            assert_eq!(a.call(&to, ECHO, n).timeout(timeout).await, Ok(n));
            assert_eq!(remote.call(move |reply_to| Request { n, reply_to }).timeout(timeout).await, Ok(n));
            if n % 30 == 0 {
                let response = a.call(&to, large, vec![n as u8; 200_000]).timeout(timeout).await.unwrap();
                assert!(response.len() == 200_000 && response[0] == n as u8);
                let mut stream = a.call_stream(&to, COUNT, 5000).timeout(timeout).await.unwrap();
                for n in 0..5000 {
                    assert_eq!(stream.next().await, Some(Ok(n)));
                }
                assert_eq!(stream.next().await, None);
            }
        });
    }
    let network = world.network.clone();
    let rebinding = tokio::spawn(async move {
        loop {
            tokio::time::sleep(secs(2)).await;
            network.rebind(ip(1));
        }
    });
    while let Some(done) = work.join_next().await {
        done.unwrap();
    }
    rebinding.abort();
    replying.abort();
    assert_eq!(runs.load(Ordering::Relaxed), 10, "each handler ran once");
    assert_eq!(b.stats().calls.handled, 300 + 10 + 10);
    wait_until_idle(&a).await;
    wait_until_idle(&b).await;
}

/// Connections that are closed when idle, or dialled from both sides at once, do not disturb pending calls of any kind.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn pending_calls_survive_connection_changes() {
    const LATER: Method<u64, u64> = Method::new("later");
    let world = World::new(108);
    for round in 0..7 {
        let (a, b) = world.pair().await;
        world.network.set_conditions(Conditions::default().latency(millis(20)));
        for node in [&a, &b] {
            serve_all(node);
            node.handle(LATER, |n| async move {
                tokio::time::sleep(secs(130)).await;
                n
            })
            .unwrap();
        }
        let later = async |from: &Node, to: &Node| {
            tokio::time::sleep(millis(round)).await;
            let timeout = secs(200);
            let call = from.call(to.name(), LATER, round).timeout(timeout).await;
            assert_eq!(call, Ok(round), "round {round}");
        };
        let streams = async |from: &Node, to: &Node| {
            let mut stream = from.call_stream(to.name(), COUNT, 1000).timeout(secs(200)).await.unwrap();
            for n in 0..1000 {
                assert_eq!(stream.next().await, Some(Ok(n)), "round {round}");
                // This pause is longer than the idle timeout of a connection.
                if n % 500 == 300 {
                    tokio::time::sleep(secs(65)).await;
                }
            }
            assert_eq!(stream.next().await, None);
        };
        tokio::join!(later(&a, &b), later(&b, &a), streams(&a, &b), streams(&b, &a));
        // The connection has been idle until now, and this call starts while it is being closed.
        tokio::time::sleep(secs(60) + millis(20 * round)).await;
        assert_eq!(a.call(b.name(), ECHO, round).await, Ok(round));
        wait_until_idle(&a).await;
        wait_until_idle(&b).await;
        a.shutdown().await;
        b.shutdown().await;
        world.network.set_conditions(Conditions::default());
    }
}

/// A reply that is sent as a message cannot overtake earlier messages. State and reply, large and small, arrive in the
/// order of sending under packet loss.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn reply_message_does_not_overtake_earlier_messages() {
    #[derive(Debug, Serialize, Deserialize)]
    enum Update {
        State(u64, Vec<u8>),
        Reply(u64),
    }
    impl Message for Update {
        const TAG: &'static str = "test.update";
        const VERSION: u32 = 1;
    }
    const SUBSCRIBE: Method<(u64, distribute::Address<Update>), ()> = Method::new("subscribe");
    let world = World::new(109);
    let (a, b) = world.pair().await;
    world.network.set_conditions(lossy());
    b.handle(SUBSCRIBE, |(n, to)| async move {
        to.send(Update::State(n, vec![0; if n % 2 == 0 { 100_000 } else { 10 }])).await.unwrap();
        to.send(Update::Reply(n)).await.unwrap();
    })
    .unwrap();
    let mut inbox = a.mailbox();
    for n in 0..100 {
        let call = a.call(b.name(), SUBSCRIBE, (n, inbox.address())).timeout(secs(60)).into_future();
        // The mailbox must be read during the call, because a large state uses the credit that the reply needs.
        let (called, ()) = tokio::join!(call, async {
            assert_matches!(within(secs(60), inbox.recv()).await, Some(Update::State(seen, _)) if seen == n);
            assert_matches!(within(secs(60), inbox.recv()).await, Some(Update::Reply(seen)) if seen == n);
        });
        called.unwrap();
    }
}

/// A large request does not delay small calls, and neither does a large response.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn large_calls_do_not_delay_small_ones() {
    const SINK: Method<Bytes, Bytes> = Method::new("sink");
    let world = World::new(110);
    let (a, b) = world.pair().await;
    serve_all(&b);
    b.handle(SINK, |bytes| async move { bytes }).unwrap();
    assert_eq!(a.call(b.name(), ECHO, 0).await, Ok(0));
    // At 10 MB/s, each large call takes more than a second in each direction.
    world.network.set_conditions(Conditions::default().latency(millis(5)).bandwidth(10_000_000));
    let mut large = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let (a, to) = (a.clone(), b.name().clone());
        large.spawn(async move {
            a.call(&to, SINK, vec![7; 12 << 20].into()).timeout(secs(120)).await.map(|bytes| bytes.len())
        });
    }
    let mut worst = millis(0);
    let mut calls = 0;
    while !large.is_empty() {
        let started = Instant::now();
        assert_eq!(a.call(b.name(), ECHO, 1).await, Ok(1));
        worst = worst.max(started.elapsed());
        calls += 1;
        tokio::time::sleep(millis(50)).await;
        while let Some(done) = large.try_join_next() {
            assert_eq!(done.unwrap(), Ok(12 << 20));
        }
    }
    println!("{calls} small calls beside large ones; the slowest took {worst:?}");
    assert!(calls > 20 && worst < millis(500), "{calls}: {worst:?}");
}

#[derive(Serialize, Deserialize)]
struct Request {
    n: u64,
    reply_to: ReplyTo<u64>,
}

impl Message for Request {
    const TAG: &'static str = "test.request";
    const VERSION: u32 = 1;
}

/// Ten thousand pending calls do not delay another call. Calls beyond the limit are rejected, not queued.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn pending_calls_do_not_delay_other_calls() {
    const CALLS: usize = 10_000;
    let world = World::new(113);
    let mut config = Config::default();
    (config.max_handlers, config.rpc.max_handlers_per_peer) = (20_000, 20_000);
    let a = world.node("a", 1).await;
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    let c = world.node("c", 3).await;
    let _drops = [serve_all(&b), serve_all(&c)];
    let slowest_of = async |rounds: u64| {
        let mut slowest = Duration::ZERO;
        for n in 0..rounds {
            let started = Instant::now();
            assert_eq!(a.call(b.name(), ECHO, n).await, Ok(n));
            slowest = slowest.max(started.elapsed());
        }
        slowest
    };
    slowest_of(1).await; // connects
    let idle = slowest_of(100).await;
    let start_calls = |to: &Node| {
        let mut calls = tokio::task::JoinSet::new();
        for n in 0..CALLS as u64 {
            calls.spawn(a.call(to.name(), NEVER, n).timeout(secs(600)).into_future());
        }
        calls
    };
    let waiting = start_calls(&b);
    while b.stats().calls.handlers < CALLS {
        tokio::time::sleep(millis(1)).await;
    }
    let busy = slowest_of(100).await;
    assert!(busy <= idle + millis(1), "{idle:?} became {busy:?}");
    drop(waiting);
    wait_until_idle(&b).await;

    let mut waiting = start_calls(&c);
    let limit = Config::default().rpc.max_handlers_per_peer;
    for _ in 0..CALLS - limit {
        assert_eq!(waiting.join_next().await.unwrap().unwrap(), Err(CallError::Overloaded));
    }
    assert_eq!(c.stats().calls.handlers, limit);
    drop(waiting);
    wait_until_idle(&c).await;
    wait_until_idle(&a).await;
}
