//! Server-sent events, and each way in which they end.

use std::future::pending;
use std::sync::{Arc, Mutex};

use axum::Router;
use distribute::Method;
use distribute::error::CallError;
use distribute_http::{Bridge, Empty, Failure};
use futures_util::{StreamExt, stream};
use kit::{World, millis, secs};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Events, bridge, head, node, post, send};

/// Adds the endless streams `quiet` and `busy`. The sender is closed while none of them exists.
fn endless(mut bridge: Bridge<String>) -> (Router, watch::Sender<()>) {
    let sources = watch::Sender::new(());
    for (name, len) in [("quiet", 0), ("busy", u64::MAX)] {
        let sources = sources.clone();
        bridge = bridge.events(name, async move |_, _: Empty| {
            let source = sources.subscribe();
            Ok(stream::iter(0..len)
                .chain(stream::pending())
                .map(move |n| source.has_changed().map(|_| n).map_err(Failure::other)))
        });
    }
    (bridge.router(), sources)
}

#[tokio::test(start_paused = true)]
async fn last_event_is_end_or_failure() {
    strict_tokio::expect_panics("divide by zero");
    let router = bridge(&node().await)
        .events("ends", async |_, _: Empty| Ok(stream::iter([Ok::<_, Failure>("a\n\nb")])))
        .events("fails", async |_, _: Empty| Ok(stream::iter([Ok(1), Err(CallError::Overloaded), Ok(2)])))
        .events("panics", async |_, _: Empty| Ok(stream::iter([1, 0]).map(|n| Ok::<_, Failure>(1 / n))))
        .router();
    let mut events = Events::open(&router, "ends").await;
    for expected in
        [Some(":\n\n"), Some("event: item\ndata: \"a\\n\\nb\"\n\n"), Some("event: end\ndata: null\n\n"), None]
    {
        assert_eq!(events.text().await.as_deref(), expected);
    }
    for route in ["fails", "panics"] {
        let mut events = Events::open(&router, route).await;
        assert_eq!(events.item().await, 1);
        assert_eq!(events.failure().await["code"], "failed");
    }
}

#[tokio::test(start_paused = true)]
async fn quiet_stream_has_a_comment_every_15_seconds() {
    let (router, _) = endless(bridge(&node().await));
    let mut events = Events::open(&router, "quiet").await;
    let start = Instant::now();
    for n in 0..10 {
        assert_eq!(events.text().await.unwrap(), ":\n\n");
        assert_eq!(start.elapsed().as_secs(), 15 * n);
    }
}

#[tokio::test(start_paused = true)]
async fn stream_is_dropped_after_30_seconds_without_a_read() {
    let (router, sources) = endless(bridge(&node().await).max_streams(1));
    let mut events = Events::open(&router, "busy").await;
    for n in 0..10 {
        sleep(secs(29)).await;
        assert_eq!(events.item().await, n);
    }
    timeout(secs(31), sources.closed()).await.unwrap();
    assert_eq!(Events::open(&router, "busy").await.item().await, 0);
    assert_eq!(events.failure().await["code"], "too_slow");
}

#[tokio::test(start_paused = true)]
async fn streams_are_limited_and_free_their_slots_at_once() {
    let (router, sources) = endless(bridge(&node().await).call("call", async |_, _: Empty| Ok(())));
    for route in ["quiet", "busy"] {
        assert_eq!(post(&router, route, "invalid").await.status, 400);
        let open: Vec<_> = stream::iter(0..1024).then(|_| Events::open(&router, route)).collect().await;
        assert_eq!(post(&router, route, "{}").await.failure(), (503, "unavailable", "not_done"));
        assert_eq!(post(&router, "call", "{}").await.status, 200);
        drop(open);
        timeout(millis(1), sources.closed()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn stream_ends_with_its_credentials_also_while_it_is_stalled() {
    strict_tokio::expect_panics("in authenticate");
    for (later, code) in [("revoked", "denied"), ("other", "unauthenticated"), ("panic", "failed")] {
        let token = Arc::new(Mutex::new("user"));
        let read = token.clone();
        let authenticate = async move |_| match *read.lock().unwrap() {
            "revoked" => Err(Failure::denied("revoked")),
            "panic" => panic!("in authenticate"),
            user => Ok(user.to_owned()),
        };
        let (router, sources) = endless(Bridge::new(&node().await, authenticate));
        let mut events = Events::open(&router, "busy").await;
        let start = Instant::now();
        for _ in 0..5 {
            sleep(secs(20)).await;
            events.item().await;
        }
        *token.lock().unwrap() = later;
        sources.closed().await;
        assert_eq!(start.elapsed().as_secs(), 120);
        assert_eq!(events.failure().await["code"], code);
    }
}

#[tokio::test(start_paused = true)]
async fn drain_ends_open_and_starting_streams_but_no_calls() {
    let node = node().await;
    let start = |_, _: Empty| pending::<Result<stream::Empty<Result<(), Failure>>, _>>();
    let (router, sources) = endless(bridge(&node).events("start", start).call("call", async |_, _: Empty| Ok(())));
    let open = [Events::open(&router, "quiet").await, Events::open(&router, "busy").await];
    let (starting, _) = tokio::join!(biased; post(&router, "start", "{}"), node.drain());
    assert_eq!(starting.failure(), (502, "failed", "unknown"));
    timeout(millis(1), sources.closed()).await.unwrap();
    for events in open {
        assert_eq!(events.failure().await["message"], "the server is shutting down");
    }
    assert_eq!(post(&router, "call", "{}").await.status, 200);
    for router in [router, endless(bridge(&node)).0] {
        assert_eq!(post(&router, "quiet", "{}").await.failure(), (503, "unavailable", "not_done"));
    }
}

#[tokio::test(start_paused = true)]
async fn user_at_its_limit_leaves_streams_for_others() {
    let node = node().await;
    let [compared, hashed] = [bridge(&node), bridge(&node).hash_users()]
        .map(|bridge| endless(bridge.max_streams(3).max_streams_per_user(2)));
    for (router, sources) in [compared.clone(), compared, hashed.clone(), hashed] {
        let mut open = vec![Events::open(&router, "quiet").await, Events::open(&router, "busy").await];
        assert_eq!(post(&router, "quiet", "{}").await.message(), "the user has too many open streams");
        let mut other = head("quiet");
        other.headers_mut().unwrap().insert("authorization", "Bearer other".parse().unwrap());
        open.push(Events::of(send(&router, other, "{}").await));
        drop(open);
        sources.closed().await;
    }
}

#[tokio::test(start_paused = true)]
async fn events_are_ascii() {
    const TEXT: &str = "Zürich\u{85}\u{2028}😀\\ü";
    let router =
        bridge(&node().await).events("text", async |_, _: Empty| Ok(stream::iter([Ok::<_, Failure>(TEXT)]))).router();
    assert_eq!(Events::open(&router, "text").await.item().await, TEXT);
    let body = axum::body::to_bytes(send(&router, head("text"), "{}").await.into_body(), 1000).await.unwrap();
    assert!(body.is_ascii());
}

#[tokio::test(start_paused = true)]
async fn slow_reader_gets_recent_values_of_a_large_view() {
    let started = Instant::now();
    let views =
        move || stream::repeat_with(move || Ok::<_, Failure>((started.elapsed().as_secs(), "x".repeat(50_000))));
    let router = bridge(&node().await).events("view", async move |_, _: Empty| Ok(views())).router();
    let mut events = Events::open(&router, "view").await;
    for _ in 0..10 {
        sleep(secs(1)).await;
        let taken = events.item().await[0].as_u64().unwrap();
        assert_eq!(started.elapsed().as_secs() - taken, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_streaming_call_has_a_status() {
    const QUIET: Method<(), u32> = Method::new("quiet");
    let (web, callee) = World::new(0).pair().await;
    let name = callee.name().clone();
    let follow = async move |_, _: Empty| Ok(web.call_stream(&name, QUIET, ()).idle_timeout(None).await?);
    let router = bridge(&callee).events("follow", follow).router();
    assert_eq!(post(&router, "follow", "{}").await.failure(), (503, "unavailable", "not_done"));

    let late = async |(), mut items: distribute::rpc::StreamSender<u32>| {
        sleep(secs(10)).await;
        items.send(1).await.unwrap();
        Ok(())
    };
    callee.handle_stream(QUIET, late).unwrap();
    let mut events = timeout(millis(300), Events::open(&router, "follow")).await.unwrap();
    assert_eq!(events.item().await, 1);
    assert_eq!(events.next().await.0, "end");
}
