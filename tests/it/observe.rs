//! Observability of a node: trace contexts that cross nodes, and the log.

use std::assert_matches;

use distribute::actor::from_fn;
use distribute::error::{CallError, ConnectError, SendError};
use distribute::node::{DisconnectReason, SessionChange};
use distribute::rpc::MailboxCall;
use distribute::trace::{TraceContext, TraceId};
use distribute::{
    ActorContext, Address, CallContext, Config, Cookie, Group, Message, Method, Name, Node, ReplyTo, Restart, Topic,
};
use kit::log::Log;
use kit::{Sessions, World, config_without_probes, down, ip, millis, next, retype, secs};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::time::{sleep, timeout};
use tracing::Level;

use crate::stats::{peer, wait_for_stats};

const NOTE: Method<u64, ()> = Method::new("note");
const NEVER: Method<u64, u64> = Method::new("never");
const MISSING: Method<u64, u64> = Method::new("nowhere");

// Trace contexts.

#[derive(Serialize, Deserialize)]
struct Request {
    reply_to: ReplyTo<String>,
}

impl Message for Request {
    const TAG: &'static str = "request";
    const VERSION: u32 = 1;
}

/// A call to a second node, whose handler sends a message to a third, which calls the first. All steps carry the same
/// id, and each node logs it in the span of the call or message.
#[tokio::test(start_paused = true)]
async fn trace_id_is_propagated_over_three_nodes() {
    const ORDER: Method<(), ()> = Method::new("order");
    const STOCK: Method<(), String> = Method::new("stock");
    let world = World::new(1);
    let (log, _guard) = Log::capture(Level::INFO);
    let (a, b, c) = (world.node("a", 1).await, world.node("b", 2).await, world.node("c", 3).await);
    let mut requests = a.mailbox::<Request>();
    let mut inbox = c.mailbox::<u64>();
    let remote = inbox.address().bind(&b);
    b.handle(ORDER, move |()| {
        let remote = remote.clone();
        async move {
            assert_eq!(CallContext::current().unwrap().trace(), TraceContext::current());
            remote.send(7).await.unwrap();
        }
    })
    .unwrap();
    a.handle(STOCK, |()| async { TraceId::current().unwrap().to_string() }).unwrap();
    let to_requests = requests.address().bind(&c);
    let (caller, a_name) = (c.clone(), a.name().clone());
    let third = tokio::spawn(async move {
        let received = inbox.recv_from().await.unwrap();
        let seen = received.trace.map(|trace| trace.trace_id());
        let call: MailboxCall<_, String> = to_requests.call(|reply_to| Request { reply_to });
        let reply = received.scope(call.into_future()).await.unwrap();
        let called = received.scope(caller.call(&a_name, STOCK, ()).into_future()).await.unwrap();
        (seen, reply, called)
    });

    let id = TraceId::generate();
    id.scope(async { a.call(b.name(), ORDER, ()).await }).await.unwrap();
    let request = requests.recv_from().await.unwrap();
    assert_eq!((request.trace.map(|trace| trace.trace_id()), request.from.clone()), (Some(id), c.id()));
    request.message.reply_to.reply("here".into()).await.unwrap();
    let (seen, reply, called) = third.await.unwrap();
    assert_eq!((seen, reply.as_str(), called), (Some(id), "here", id.to_string()));

    let spans = log.spans("call");
    let has_span = |method: &str, caller: &Node| {
        let caller = caller.id().to_string();
        spans
            .iter()
            .any(|span| span["method"] == method && span["caller"] == caller && span["trace_id"] == id.to_string())
    };
    assert!(spans.len() == 2 && has_span("order", &a) && has_span("stock", &c), "{spans:#?}");
    assert!(TraceId::current().is_none() && TraceContext::current().is_none(), "the trace ends with its scope");
}

/// A scope with the id of the current trace keeps that trace. A scope with another id starts a new trace, which ends
/// with the scope.
#[tokio::test]
async fn scope_starts_new_trace_only_for_other_trace_id() {
    let trace: TraceContext = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap();
    let other = TraceId::generate();
    let scoped = trace.scope(async {
        let same = trace.trace_id().scope(async { TraceContext::current() }).await;
        let inner = other.scope(async { TraceContext::current().unwrap() }).await;
        (same, inner, TraceContext::current())
    });
    let (same, inner, after) = scoped.await;
    assert_eq!((same, after), (Some(trace), Some(trace)));
    assert_eq!((inner.trace_id(), inner.is_sampled()), (other, false));
}

// The log.

/// Events of a handler are inside the span of its call, for every kind of call. The span records the outcome.
#[tokio::test(start_paused = true)]
async fn handler_logs_within_the_span_of_its_call() {
    strict_tokio::expect_panics("deliberate panic");
    const LATER: Method<u64, u64> = Method::new("later");
    const INLINE: Method<u64, u64> = Method::new("inline");
    const STREAM: Method<u64, u64> = Method::new("stream");
    const PANICS: Method<u64, u64> = Method::new("panics");
    let world = World::new(2);
    let (log, _guard) = Log::capture(Level::INFO);
    let (a, b) = world.pair_without_probes().await;
    let log_number = |n: u64| tracing::info!(target: "distribute::test", n, "handler event");
    b.handle(LATER, move |n| async move {
        // Two handlers run at a time, and alternate.
        for _ in 0..3 {
            log_number(n);
            tokio::task::yield_now().await;
        }
        n
    })
    .unwrap();
    b.handle_inline(INLINE, move |n| (log_number(n), n).1).unwrap();
    b.handle_stream(STREAM, move |n, mut sink| async move {
        log_number(n);
        sink.send(n).await.unwrap();
        Ok(())
    })
    .unwrap();
    b.handle(PANICS, move |n| async move { if n == 3 { panic!("deliberate panic") } else { n } }).unwrap();
    let ids: Vec<_> = (0..5).map(|_| TraceId::generate()).collect();
    let first = ids[0].scope(a.call(b.name(), LATER, 0).into_future());
    let second = ids[1].scope(a.call(b.name(), LATER, 1).into_future());
    assert_eq!(tokio::join!(first, second), (Ok(0), Ok(1)));
    assert_eq!(ids[2].scope(a.call(b.name(), INLINE, 2).into_future()).await, Ok(2));
    assert_eq!(ids[3].scope(a.call(b.name(), PANICS, 3).into_future()).await, Err(CallError::Panicked));
    let mut responses = ids[4].scope(a.call_stream(b.name(), STREAM, 4).into_future()).await.unwrap();
    assert_eq!((responses.next().await, responses.next().await), (Some(Ok(4)), None));

    let lines = log.with_message("handler event");
    assert_eq!(lines.len(), 3 + 3 + 1 + 1);
    for line in lines {
        let n: usize = line.field("n").parse().unwrap();
        let [(name, span)] = &line.spans[..] else { panic!("{line:?}") };
        assert_eq!((*name, &span["trace_id"]), ("call", &ids[n].to_string()), "{line:?}");
        assert_eq!(span["caller"], a.id().to_string());
    }
    let panicked = log.only("handler panicked");
    assert_eq!((panicked.level, panicked.target.as_str()), (Level::WARN, "distribute::call"));
    assert_eq!(panicked.spans[0].1["method"], "panics");
    let outcomes: Vec<_> = log.spans("call").into_iter().map(|span| span["outcome"].clone()).collect();
    assert_eq!(outcomes, ["Ok", "Ok", "Ok", "Panicked", "Ok"]);
    assert_eq!(b.stats().events.handler_panics, 1);
}

#[tokio::test(start_paused = true)]
async fn cancelled_handler_is_dropped_within_its_span() {
    const STREAM: Method<u64, u64> = Method::new("stream");
    struct Cleanup;
    impl Drop for Cleanup {
        fn drop(&mut self) {
            tracing::info!(target: "distribute::test", "cleanup");
        }
    }
    async fn hang<T>(_held: impl Sized) -> T {
        let _cleanup = Cleanup;
        std::future::pending().await
    }
    let world = World::new(2);
    let (log, _guard) = Log::capture(Level::INFO);
    let (a, b) = world.pair_without_probes().await;
    b.handle(NEVER, hang).unwrap();
    b.handle_stream(STREAM, |_, responses| hang(responses)).unwrap();
    a.call(b.name(), NEVER, 0).await.unwrap_err();
    let first_response = async { a.call_stream(b.name(), STREAM, 0).await.unwrap().next().await };
    timeout(secs(1), first_response).await.unwrap_err();
    kit::until("both are dropped", || log.with_message("cleanup").len() == 2).await;
    let spans = log.with_message("cleanup").into_iter().flat_map(|line| line.spans);
    let methods: Vec<_> = spans.map(|(_, span)| span["method"].clone()).collect();
    assert_eq!(methods, ["never", "stream"]);
}

/// Each end of a connection has a span that names both nodes and the dialling side. The span of a claim records its
/// outcome.
#[tokio::test(start_paused = true)]
async fn connections_and_claims_have_spans() {
    const NAME: Name<u64> = Name::new("service");
    let world = World::new(3);
    let (log, _guard) = Log::capture(Level::DEBUG);
    let (a, b) = (world.node_without_probes("a", 1).await, world.node_without_probes("b", 2).await);
    b.connect(a.name()).await.unwrap();
    wait_for_stats(&a, |stats| stats.peers.len() == 1).await;
    let connections = log.spans("connection");
    let count_spans = |peer: &Node, role: &str| {
        let peer = peer.id().to_string();
        connections.iter().filter(|span| span.get("peer") == Some(&peer) && span["role"] == role).count()
    };
    assert_eq!((count_spans(&a, "dialler"), count_spans(&b, "responder")), (1, 1), "{connections:#?}");
    assert!(connections.iter().all(|span| span["connection"].parse::<u64>().is_ok()), "{connections:#?}");

    let (one, other) = (a.mailbox::<u64>(), a.mailbox::<u64>());
    a.ready().await.unwrap();
    a.registry().register(NAME, &one).await.unwrap();
    a.registry().register(NAME, &other).await.unwrap_err();
    let claims = log.spans("register");
    let outcomes: Vec<_> = claims.iter().map(|claim| (claim["name"].as_str(), claim["outcome"].as_str())).collect();
    assert_eq!(outcomes, [("service", "granted"), ("service", "taken")]);
}

/// The complete log of a normal node at the default level: few events, and no warnings.
#[tokio::test(start_paused = true)]
async fn node_logs_five_events_from_start_to_stop() {
    let world = World::new(4);
    let (log, _guard) = Log::capture(Level::INFO);
    let (a, b) = world.pair().await;
    b.connect(a.name()).await.unwrap();
    b.shutdown().await;
    a.shutdown().await;
    let lines: Vec<_> = log
        .lines()
        .into_iter()
        .filter(|line| {
            line.spans.iter().any(|(_, node)| node["node"] == b.name().as_str())
                || line.field("node") == b.id().to_string()
        })
        .collect();
    let logged: Vec<_> = lines.iter().map(|line| (line.target.as_str(), line.message.as_str())).collect();
    let expected = [
        ("distribute::node", "node started"),
        ("distribute::session", "session started"),
        ("distribute::node", "node stopping"),
        ("distribute::session", "session ended"),
        ("distribute::node", "node stopped"),
    ];
    assert_eq!(logged, expected);
    assert!(log.lines().iter().all(|line| line.level == Level::INFO), "{log:#?}");
}

/// A node whose session ends in a partition logs one warning with the reason.
#[tokio::test(start_paused = true)]
async fn lost_session_is_logged_once() {
    let world = World::new(5);
    let (log, _guard) = Log::capture(Level::INFO);
    let (a, b) = world.pair_without_probes().await;
    let mut events = Sessions::of(&a);
    let remote = b.mailbox::<u64>().address().bind(&a);
    a.connect(b.name()).await.unwrap();
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    world.network.cut(ip(1), ip(2));
    remote.send(1).await.unwrap();
    assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::ConnectionLost));
    let lost = log.only("session lost");
    assert_eq!((lost.level, lost.target.as_str()), (Level::WARN, "distribute::session"));
    assert_eq!((lost.field("peer"), lost.field("reason")), (b.id().to_string().as_str(), "ConnectionLost"));
    let counters = a.stats().events;
    assert_eq!((counters.sessions_started, counters.sessions_ended, counters.sessions_lost), (1, 1, 1));
    assert_eq!((counters.forced_disconnects, counters.frames_rejected), (0, 0));
    assert!(log.with_message("session ended").is_empty() && log.with_message("disconnecting peer").is_empty());
}

/// A node that forces a disconnect logs a warning. Its peer logs none.
#[tokio::test(start_paused = true)]
async fn forced_disconnect_is_logged_once() {
    let world = World::new(6);
    let (log, _guard) = Log::capture(Level::INFO);
    let (a, b) = world.pair_without_probes().await;
    let mut events = Sessions::of(&b);
    a.connect(b.name()).await.unwrap();
    tokio::join!(a.disconnect(b.name()), a.disconnect(b.name()));
    a.disconnect(b.name()).await;
    assert_eq!(next(&mut events).await, SessionChange::Up(a.id()));
    assert_eq!(next(&mut events).await, down(&a.id(), DisconnectReason::Disconnected));
    let forced = log.only("disconnecting peer");
    assert_eq!((forced.level, forced.field("peer")), (Level::WARN, b.name().as_str()));
    assert_eq!(forced.field("cause"), "user request");
    assert_eq!(log.with_message("session ended").len(), 2, "one at each end");
    assert_eq!([&a, &b].map(|node| node.stats().events.forced_disconnects), [1, 0]);
    assert_eq!([&a, &b].map(|node| node.stats().events.sessions_lost), [0, 0]);
}

/// An idle session is evicted for a new one, and logged with the reason.
#[tokio::test(start_paused = true)]
async fn evicted_session_is_logged_once() {
    let world = World::new(17);
    let mut config = config_without_probes();
    config.max_sessions = 1;
    let a = world.builder("a", 1).config(config).start().await.unwrap();
    let (b, c) = (world.node_without_probes("b", 2).await, world.node_without_probes("c", 3).await);
    b.connect(a.name()).await.unwrap();
    // The idle connection closes, and the session continues.
    sleep(secs(90)).await;
    assert_eq!(a.stats().peers.len(), 1);
    let (log, _guard) = Log::capture(Level::WARN);
    c.connect(a.name()).await.unwrap();
    wait_for_stats(&a, |stats| stats.peers.iter().any(|peer| peer.id == c.id())).await;
    let forced = log.only("disconnecting peer");
    let logged = [forced.field("peer"), forced.field("cause")];
    assert_eq!(logged, [&*b.id().to_string(), "evicted for a new session"]);
    assert_eq!(log.only("session lost").field("reason"), "LimitReached");
    let counters = a.stats().events;
    assert_eq!((counters.forced_disconnects, counters.sessions_lost), (1, 1));
}

/// Two running nodes use one name. The node that rejects the second logs it once, and the rejected node gets an error.
#[tokio::test(start_paused = true)]
async fn duplicate_node_is_logged_once() {
    let world = World::new(7);
    let (log, _guard) = Log::capture(Level::INFO);
    let (a, b) = world.pair().await;
    b.connect(a.name()).await.unwrap();
    let duplicate = world.builder("b", 2).network(&world.network.host(ip(9))).bind((ip(9), 4370).into());
    let duplicate = duplicate.start().await.unwrap();
    assert_eq!(duplicate.connect(a.name()).await, Err(ConnectError::NameInUse));
    sleep(secs(1)).await;
    let conflict = log.only("duplicate node rejected");
    assert_eq!((conflict.level, conflict.target.as_str()), (Level::WARN, "distribute::conflict"));
    assert_eq!(
        (conflict.field("live"), conflict.field("rejected")),
        (&*b.id().to_string(), &*duplicate.id().to_string())
    );
    assert_eq!([&a, &b].map(|node| node.stats().events.duplicate_nodes_rejected), [1, 0]);
    let warnings = log.lines().into_iter().filter(|line| line.level <= Level::WARN).count();
    assert_eq!(warnings, 1, "{log:?}");
}

/// Both sides of a partition register the same name. After the heal only the loser's node logs the conflict, once.
#[tokio::test(start_paused = true)]
async fn name_conflict_is_logged_once() {
    const NAME: Name<u64> = Name::new("service");
    let world = World::new(8);
    let (log, _guard) = Log::capture(Level::INFO);
    let (a, b) = (world.node("a", 1).await, world.node("b", 2).await);
    let (one, other) = (a.mailbox::<u64>(), b.mailbox::<u64>());
    let first = a.registry().register(NAME, &one).await.unwrap();
    let second = b.registry().register(NAME, &other).await.unwrap();
    b.connect(a.name()).await.unwrap();
    let lost = timeout(secs(60), async {
        tokio::select! { _ = first.lost() => (&a, &one), _ = second.lost() => (&b, &other) }
    });
    let (loser, mailbox) = lost.await.expect("one registration is lost");
    sleep(secs(60)).await;
    let winner = if loser.id() == a.id() { other.id() } else { one.id() };
    let logged = log.only("name lost in conflict");
    assert_eq!((logged.level, logged.target.as_str()), (Level::WARN, "distribute::conflict"));
    let expected = ["service".to_owned(), mailbox.id().serial().to_string(), winner.to_string()];
    assert_eq!(["name", "mailbox", "winner"].map(|field| logged.field(field).to_owned()), expected);
    assert_eq!([&a, &b].map(|node| node.stats().registry.lost).iter().sum::<u64>(), 1);
    assert_eq!(loser.stats().registry.lost, 1);
}

/// Undecodable messages, unknown methods and overload each log an event. At most one per second is a warning, so that
/// a peer cannot flood the log.
#[tokio::test(start_paused = true)]
async fn rejections_are_counted_and_logged_as_warning_once_per_second() {
    let world = World::new(9);
    let (log, _guard) = Log::capture(Level::DEBUG);
    let a = world.node_without_probes("a", 1).await;
    let mut config = config_without_probes();
    config.max_handlers = 1;
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    let mut numbers = b.mailbox::<u64>();
    let wrong: Address<String> = retype(&numbers.address(), &a);
    for _ in 0..100 {
        wrong.send("no number".into()).await.unwrap();
    }
    numbers.address().bind(&a).send(7).await.unwrap();
    assert_eq!(numbers.recv().await, Some(7), "the mailbox stays open");
    let logged = log.with_message("undecodable message");
    assert_eq!(logged.len(), 100);
    assert_eq!(logged.iter().filter(|line| line.level == Level::WARN).count(), 1);
    assert_eq!((logged[0].field("from"), logged[0].field("tag")), (&*a.id().to_string(), "string"));
    assert_eq!((logged[0].field("reason"), logged[0].level), ("Tag", Level::WARN));
    assert_eq!((b.stats().events.undecodable_messages, peer(&b).undecodable), (100, 100));
    wait_for_stats(&a, |stats| stats.traffic.rejected == 100).await;

    b.handle(NEVER, |_| std::future::pending()).unwrap();
    let running = tokio::spawn(a.call(b.name(), NEVER, 1).timeout(secs(3600)).into_future());
    wait_for_stats(&b, |stats| stats.calls.handlers == 1).await;
    for _ in 0..10 {
        assert_eq!(a.call(b.name(), NEVER, 2).await, Err(CallError::Overloaded));
    }
    sleep(secs(1)).await;
    assert_eq!(a.call(b.name(), NEVER, 2).await, Err(CallError::Overloaded));
    let logged = log.with_message("call rejected");
    let warned = logged.iter().filter(|line| line.level == Level::WARN).count();
    assert_eq!((logged.len(), warned), (11, 2), "a second later the next is a warning again");
    assert_eq!((logged[0].field("method"), logged[0].field("status")), ("never", "Overloaded"));
    assert_eq!((b.stats().calls.overloaded, b.stats().calls.rejected), (11, 0));
    assert_eq!(a.call(b.name(), MISSING, 2).await, Err(CallError::NoSuchMethod("nowhere".into())));
    assert_eq!((b.stats().calls.overloaded, b.stats().calls.rejected), (11, 1));
    running.abort();

    for _ in 0..5 {
        a.call(b.name(), NOTE, 1).cast().await.unwrap();
    }
    wait_for_stats(&b, |stats| stats.calls.failed_casts == 5).await;
    let logged = log.with_message("cast failed");
    assert_eq!((logged.len(), logged[0].field("method"), logged[0].field("status")), (5, "note", "NoSuchMethod"));
}

/// A node logs an unauthenticated peer once, with its address and the error.
#[tokio::test(start_paused = true)]
async fn rejected_connection_is_logged_once() {
    let world = World::new(10);
    let (log, _guard) = Log::capture(Level::INFO);
    let a = world.node_without_probes("a", 1).await;
    let outsider =
        world.with_cookie(Cookie::generate()).builder("b", 2).config(config_without_probes()).start().await.unwrap();
    assert_matches!(outsider.connect(a.name()).await, Err(ConnectError::Auth(_)));
    sleep(secs(1)).await;
    let rejected = log.only("connection rejected");
    assert_eq!((rejected.level, rejected.target.as_str()), (Level::WARN, "distribute::connection"));
    assert!(rejected.field("address").starts_with("10.0.0.2:"), "{rejected:?}");
    assert_eq!([&a, &outsider].map(|node| node.stats().events.connections_rejected), [1, 0]);
    assert_eq!([&a, &outsider].map(|node| node.stats().events.dials_failed), [0, 1]);
}

// Data that must not be logged.

const PAYLOAD: &str = "pAyLoAd-xq7";
const SECRET: &str = "cOoKiE-of-this-cluster-zv9-with-many-words";
const OTHER_SECRET: &str = "cOoKiE-of-another-cluster-kk3-with-many-words";

/// A type whose errors quote the input, as serde errors may.
#[derive(Debug)]
struct Quoting(String);

impl Serialize for Quoting {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.strip_prefix("unsendable") {
            Some(rest) => Err(serde::ser::Error::custom(format!("cannot send {rest}"))),
            None => self.0.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Quoting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Err(serde::de::Error::custom(format!("cannot read {text}")))
    }
}

impl Message for Quoting {
    const TAG: &'static str = "quoting";
    const VERSION: u32 = 1;
}

async fn panic_with_text(_: &mut (), text: String, _: &ActorContext<String>) {
    panic!("an actor that quotes {text}")
}

/// At the most verbose level, including QUIC and TLS, the log contains neither user data nor the cookie. The test
/// covers small and large messages, all kinds of calls, broadcasts, names, publications, rejections, panics and
/// unauthenticated peers.
#[test]
#[cfg(feature = "full")]
fn log_contains_no_payload_and_no_secret() {
    // Runs in a separate process, because a subscriber at this level makes all threads create all events.
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "observe::child", "--nocapture"])
        .env(CHILD, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let has_passed = output.status.success() && text.contains("test result: ok. 1 passed");
    assert!(has_passed, "{text}\n{}", String::from_utf8_lossy(&output.stderr));
}

/// Environment variable that is set in the separate process.
const CHILD: &str = "DISTRIBUTE_TEST_LOG";

/// Entry point of the child process. Does nothing when it runs as a test.
#[tokio::test(start_paused = true)]
async fn child() {
    strict_tokio::expect_panics("that quotes");
    if std::env::var_os(CHILD).is_none() {
        return;
    }
    const TEXT: Method<String, String> = Method::new("text");
    const PANICS: Method<String, String> = Method::new("panics");
    const BAD: Method<String, Quoting> = Method::new("bad");
    const TEXTS: Group<String> = Group::new("texts");
    const NAME: Name<String> = Name::new("service");
    const NEWS: Topic<String> = Topic::new("news");
    let world = World::new(11);
    let (log, _guard) = Log::capture_target("", Level::TRACE);
    let cookie = || Cookie::from_passphrase(SECRET).unwrap();
    let a = world.with_cookie(cookie()).builder("a", 1).start().await.unwrap();
    let b = world.with_cookie(cookie()).builder("b", 2).join(a.name()).start().await.unwrap();
    let other = Cookie::from_passphrase(OTHER_SECRET).unwrap();
    let outsider = world.with_cookie(other).builder("c", 3).start().await.unwrap();
    assert!(outsider.connect(a.name()).await.is_err());
    b.ready().await.unwrap();

    let text = || PAYLOAD.to_owned();
    let large = || PAYLOAD.repeat(20_000);
    let mut texts = b.mailbox::<String>();
    b.registry().register(NAME, &texts).metadata(PAYLOAD).await.unwrap();
    b.groups().join(TEXTS, &texts).unwrap();
    b.membership().set_metadata(PAYLOAD).unwrap();
    let mut news = b.gossip().subscribe(NEWS);
    let remote = a.registry().wait_for(NAME).await.unwrap();
    for body in [text(), large()] {
        remote.send(body.clone()).await.unwrap();
        assert_eq!(texts.recv().await, Some(body));
    }
    let mut quoting = b.mailbox::<Quoting>();
    quoting.address().bind(&a).send(Quoting(text())).await.unwrap();
    assert!(timeout(secs(1), quoting.recv()).await.is_err());
    assert_eq!(quoting.undecodable(), 1);
    let unsendable = quoting.address().bind(&a).send(Quoting(format!("unsendable {PAYLOAD}"))).await;
    assert_matches!(unsendable, Err(SendError::Codec(_)));
    let joined = async {
        while a.groups().count(TEXTS) == 0 {
            sleep(millis(10)).await;
        }
    };
    timeout(secs(10), joined).await.unwrap();
    assert!(a.groups().broadcast(TEXTS, &text()).await.unwrap().is_complete());
    a.gossip().publish(NEWS, &text()).await.unwrap();
    assert_eq!(timeout(secs(10), news.next()).await.unwrap().map(|publication| publication.value), Some(text()));

    b.handle(TEXT, |text| async move { text }).unwrap();
    b.handle(PANICS, |text| async move { panic!("a panic that quotes {text}") }).unwrap();
    b.handle(BAD, |text| async move { Quoting(format!("unsendable {text}")) }).unwrap();
    for body in [text(), large()] {
        assert_eq!(a.call(b.name(), TEXT, body.clone()).await, Ok(body));
    }
    assert!(a.call(b.name(), PANICS, text()).await.is_err());
    assert!(a.call(b.name(), BAD, text()).await.is_err());
    assert!(a.call(b.name(), Method::<String, String>::new("nobody"), text()).await.is_err());
    let make_actor = || from_fn((), panic_with_text);
    let restart = Restart::on_panic().limit(1, secs(60));
    let actor = b.spawn(make_actor()).restart(restart, make_actor).await.unwrap();
    for _ in 0..2 {
        actor.address().bind(&a).send(text()).await.unwrap();
    }
    assert!(actor.wait().await.to_string().contains(PAYLOAD), "the exit contains the panic message");
    a.call(b.name(), PANICS, text()).cast().await.unwrap();
    wait_for_stats(&b, |stats| stats.calls.failed_casts == 1).await;
    sleep(secs(10)).await;
    b.shutdown().await;
    a.shutdown().await;
    outsider.shutdown().await;

    let output = log.text();
    let lines = log.lines();
    for target in ["distribute::", "quinn"] {
        assert!(lines.iter().any(|line| line.target.starts_with(target)), "no event of {target}");
    }
    assert!(lines.iter().any(|line| line.level == Level::TRACE && line.target.starts_with("distribute")));
    let expected = ["undecodable message", "handler panicked", "call rejected", "connection rejected"];
    for message in expected.into_iter().chain(["actor panicked", "actor restarting", "actor stopped"]) {
        assert!(!log.with_message(message).is_empty(), "{message}");
    }
    for forbidden in [PAYLOAD, SECRET, OTHER_SECRET] {
        let hex: String = forbidden.bytes().map(|byte| format!("{byte:02x}")).collect();
        let numbers: Vec<_> = forbidden.bytes().map(|byte| byte.to_string()).collect();
        for form in [forbidden.to_owned(), hex.clone(), hex.to_uppercase(), numbers.join(", ")] {
            let at = output.find(&form);
            let around = at.map(|at| String::from_utf8_lossy(&output.as_bytes()[at.saturating_sub(300)..at]));
            assert!(at.is_none(), "{form} is logged: {around:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failover_of_a_call_is_logged() {
    const WORKERS: Group<()> = Group::new("workers");
    let nodes = World::new(1).cluster(3).await;
    let mailboxes = [nodes[1].mailbox(), nodes[2].mailbox()];
    for (node, mailbox) in nodes[1..].iter().zip(&mailboxes) {
        node.groups().join(WORKERS, mailbox).unwrap();
    }
    kit::until("the caller has the group", || nodes[0].groups().count(WORKERS) == 2).await;
    let (log, _guard) = Log::capture(Level::DEBUG);
    nodes[0].call(WORKERS, MISSING, 1).await.unwrap_err();
    let line = log.only("call fails over");
    assert_eq!([line.field("destination"), line.field("reason")], ["workers", "Rejected"]);
    assert_ne!(line.field("from"), line.field("to"));
}

#[tokio::test(start_paused = true)]
async fn transfer_logs_few_changes_of_its_windows() {
    const UPLOAD: Method<Vec<u8>, ()> = Method::new("upload");
    let (a, b) = World::new(1).pair().await;
    b.handle(UPLOAD, |_| async {}).unwrap();
    let (log, _guard) = Log::capture(Level::DEBUG);
    a.call(b.name(), UPLOAD, vec![0; 2 << 20]).await.unwrap();
    for window in ["send", "receive"] {
        let changes = log.with_message("window changed").iter().filter(|line| line.field("window") == window).count();
        assert!((1..20).contains(&changes), "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn raised_setting_that_lowers_a_limit_is_logged_with_its_remedy() {
    let (log, _guard) = Log::capture(Level::WARN);
    let world = World::new(1);
    let mut config = Config::default();
    config.max_handlers = 8192;
    world.builder("warned", 1).config(config.clone()).start().await.unwrap();
    config.rpc.max_streams = Some(8192);
    world.builder("explicit", 2).config(config).start().await.unwrap();
    let line = log.only("raised setting lowers a limit");
    let fields = ["setting", "from", "to", "remedy"].map(|name| line.field(name));
    assert_eq!(fields, ["max_handlers", "32768", "8192", "set rpc.max_streams"]);
}
