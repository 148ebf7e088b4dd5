//! Requests, their limits, and authentication.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::routing::get;
use distribute::Method;
use distribute::error::CallError;
use distribute::trace::TraceId;
use distribute_http::{Bridge, Empty, Failure, Segment, bearer_token, localhost};
use futures_util::stream;
use kit::{World, millis, secs};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{Events, Reply, bridge, head, node, post, send};

#[derive(Deserialize, JsonSchema)]
struct Visit {
    rooms: Vec<Segment>,
}

/// Also returns the number of runs of the handler.
async fn visits() -> (Router, impl Fn() -> u32) {
    let runs = Arc::new(AtomicU32::new(0));
    let counted = runs.clone();
    let bridge = bridge(&node().await).call("visit", async move |user, visit: Visit| {
        counted.fetch_add(1, Ordering::Relaxed);
        Ok((user, visit.rooms))
    });
    let bridge = bridge.events("numbers", async |_, _: Empty| Ok(stream::iter([Ok::<_, Failure>(1)])));
    (bridge.router(), move || runs.load(Ordering::Relaxed))
}

#[tokio::test(start_paused = true)]
async fn handler_gets_user_and_request() {
    let (router, _) = visits().await;
    let rooms = json!(["a", "é".repeat(32)]);
    assert_eq!(post(&router, "visit", json!({ "rooms": rooms })).await.value(), json!(["user", rooms]));
    assert_eq!(post(&router, "visit", "\u{feff}{\"rooms\":[]}\r\n").await.value(), json!(["user", []]));
}

#[tokio::test(start_paused = true)]
async fn body_in_utf_16_is_read_and_one_in_a_code_page_is_refused() {
    let (router, _) = visits().await;
    let post = async |body: Vec<u8>| Reply::of(send(&router, head("visit"), body).await).await;
    let wide = "\u{feff}{\"rooms\":[\"é\"]}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(post(wide).await.value(), json!(["user", ["é"]]));
    let refused = post(b"{\n\"rooms\":[\"\xe9\"]}".into()).await;
    assert_eq!(refused.status, 400);
    assert!(refused.json.to_string().contains("line 2 is not UTF-8"), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn invalid_json_names_its_cause_and_reaches_no_handler() {
    let (router, runs) = visits().await;
    let with_room = |room: Value| json!({ "rooms": ["a", room] }).to_string();
    for (body, cause) in [
        (String::new(), "invalid type: null"),
        ("{".to_owned(), "EOF while parsing"),
        ("{}".to_owned(), "missing field `rooms`"),
        (r#"{"rooms":[]} {}"#.to_owned(), "trailing characters"),
        (r#"{"rooms":[],"rooms":[]}"#.to_owned(), "duplicate field"),
        (with_room(json!(1)), "rooms[1]: invalid type: integer"),
        (with_room(json!("")), "rooms[1]: the text is empty"),
        (with_room(json!("*")), "rooms[1]: expected a text without"),
        (with_room(json!("a/b")), "rooms[1]: expected a text without"),
        (with_room(json!("é".repeat(32) + "a")), "65 bytes, at most 64"),
        (json!({ "rooms": "é".repeat(5000) }).to_string(), "expected a sequence"),
    ] {
        let reply = post(&router, "visit", body).await;
        assert_eq!(reply.failure(), (400, "invalid", "not_done"));
        assert!(reply.message().contains(cause) && reply.message().len() < 1300, "{reply:?}");
    }
    assert_eq!(runs(), 0);
}

#[tokio::test(start_paused = true)]
async fn only_posted_json_is_accepted() {
    let (router, runs) = visits().await;
    let untyped = || Request::post("/visit").header("authorization", "Bearer user");
    for (head, status) in [
        (untyped().header("content-type", "Application/JSON; charset=utf-8"), 200),
        (untyped(), 415),
        (untyped().header("content-type", "text/plain; application/json"), 415),
        (untyped().header("content-type", "application/x-www-form-urlencoded"), 415),
        (head("visit").header("content-encoding", "gzip"), 415),
        (head("visit").method("GET"), 405),
        (head("openapi.json"), 405),
    ] {
        let response = send(&router, head, r#"{"rooms":[]}"#).await;
        assert_eq!(response.headers().contains_key("allow"), status == 405);
        assert_eq!(Reply::of(response).await.status, status);
    }
    assert_eq!(runs(), 1);
}

#[tokio::test(start_paused = true)]
async fn request_without_a_body_needs_a_type_only_from_a_foreign_page() {
    let router = bridge(&node().await).call("ping", async |_, _: Empty| Ok(())).router();
    let untyped = || Request::post("/ping").header("authorization", "Bearer user");
    let of_page = || untyped().header("origin", "https://example.com");
    for (head, status) in [
        (untyped(), 200),
        (untyped().header("content-type", "application/x-www-form-urlencoded"), 200),
        (of_page().header("sec-fetch-site", "same-origin"), 200),
        (of_page().header("sec-fetch-site", "same-site"), 415),
        (of_page(), 415),
    ] {
        assert_eq!(send(&router, head, "").await.status(), status);
    }
}

#[tokio::test(start_paused = true)]
async fn size_of_body_is_limited_with_and_without_a_length() {
    let node = node().await;
    for (bridge, limit) in [(bridge(&node), 1 << 20), (bridge(&node).max_body_size(10), 10)] {
        let router = bridge.call("empty", async |_, _: Empty| Ok(())).router();
        for (size, status) in [(limit, 200), (limit + 1, 413)] {
            let chunks = ["{}".to_owned(), " ".repeat(size - 2)];
            assert_eq!(post(&router, "empty", chunks.concat()).await.status, status);
            let body = Body::from_stream(stream::iter(chunks.map(Ok::<_, Infallible>)));
            assert_eq!(send(&router, head("empty"), body).await.status(), status);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rest_of_a_large_body_is_read_for_a_limited_time() {
    let node = node().await;
    let router = bridge(&node).max_body_size(1).call("empty", async |_, _: Empty| Ok(())).router();
    let (chunks, mut receiver) = tokio::sync::mpsc::channel::<Result<_, Infallible>>(1);
    let body = Body::from_stream(stream::poll_fn(move |context| receiver.poll_recv(context)));
    chunks.send(Ok("{}")).await.unwrap();
    assert_eq!(send(&router, head("empty"), body).await.status(), 413);
    let rejected = tokio::time::Instant::now();
    for _ in 0..10 {
        chunks.send(Ok(" ")).await.unwrap();
    }
    kit::within(millis(5001), chunks.closed()).await;
    assert_eq!(rejected.elapsed(), millis(5000));
}

#[tokio::test(start_paused = true)]
async fn each_route_demands_a_token_before_its_body() {
    let (router, _) = visits().await;
    for path in ["/visit", "/numbers", "/openapi.json"] {
        for method in ["GET", "POST", "OPTIONS"] {
            let body = stream::pending::<Result<String, Infallible>>();
            let head = Request::post(path).method(method).header("content-type", "application/json");
            let response = send(&router, head, Body::from_stream(body)).await;
            assert_eq!(response.headers()["www-authenticate"], "Bearer");
            assert_eq!(Reply::of(response).await.failure(), (401, "unauthenticated", "not_done"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_has_unknown_effect_only_after_the_handler_has_started() {
    let node = node().await;
    let wait = async |_, time: u64| {
        tokio::time::sleep(millis(time)).await;
        Ok(())
    };
    let router = bridge(&node).call("wait", wait).router();
    assert_eq!(post(&router, "wait", 29_999).await.status, 200);
    assert_eq!(post(&router, "wait", 30_001).await.failure(), (504, "timeout", "unknown"));

    let stalled = Body::from_stream(stream::pending::<Result<String, Infallible>>());
    assert_eq!(Reply::of(send(&router, head("wait"), stalled).await).await.failure(), (408, "too_slow", "not_done"));

    let router = Bridge::new(&node, |_| pending()).call("wait", wait).router();
    assert_eq!(post(&router, "wait", 0).await.failure(), (504, "timeout", "not_done"));
    let router = Bridge::new(&node, async |_| Err(CallError::Timeout(secs(1)).into())).call("wait", wait).router();
    assert_eq!(post(&router, "wait", 0).await.failure(), (504, "timeout", "not_done"));

    let router = bridge(&node).timeout(Duration::MAX).max_streams(usize::MAX).call("wait", wait).router();
    assert_eq!(post(&router, "wait", 31_000).await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn traceparent_reaches_callees_and_streams() {
    const TRACE: Method<(), Option<String>> = Method::new("trace");
    let current = || TraceId::current().map(|id| id.to_string());
    let (web, callee) = World::new(0).pair().await;
    callee.handle(TRACE, move |()| async move { current() }).unwrap();
    let router = bridge(&web)
        .call("call", async move |_, _: Empty| Ok(web.call(callee.name(), TRACE, ()).await?))
        .events("stream", async move |_, _: Empty| Ok(stream::repeat_with(move || Ok::<_, Failure>(current()))))
        .router();
    let id = "4bf92f3577b34da6a3ce929d0e0e4736";
    for (header, expected) in [(format!("00-{id}-00f067aa0ba902b7-01"), json!(id)), (format!("00-{id}"), Value::Null)] {
        let respond = |route| send(&router, head(route).header("traceparent", &header), "{}");
        assert_eq!(Reply::of(respond("call").await).await.value(), expected);
        assert_eq!(Events::of(respond("stream").await).item().await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn plain_routes_merge_with_the_router() {
    let plain = Router::new().route("/visit", get(async || Failure::not_found("closed"))).fallback("other");
    let router = visits().await.0.merge(plain);
    assert_eq!(post(&router, "visit", r#"{"rooms":[]}"#).await.status, 200);
    assert_eq!(Reply::of(send(&router, Request::get("/visit"), "").await).await.message(), "closed");
}

#[tokio::test]
async fn localhost_rejects_other_hosts() {
    let admits = async |uri, host| {
        localhost(Request::get(uri).header("host", host).body(()).unwrap().into_parts().0).await.is_ok()
    };
    for host in ["localhost", "app.LOCALHOST:80", "127.0.0.1:8080", "[::1]:8080"] {
        assert!(admits("/", host).await, "{host}");
    }
    for host in ["", "example.com", "localhost.example.com", "127.0.0.1.example.com", "0.0.0.0", "10.0.0.1"] {
        assert!(!admits("/", host).await, "{host}");
    }
    assert!(admits("http://localhost/", "").await);
    assert!(!admits("http://example.com/", "localhost").await);
}

#[test]
fn bearer_token_needs_its_scheme_and_is_never_empty() {
    for (value, token) in [("Bearer a", Some("a")), ("bearer  a", Some("a")), ("Bearer ", None), ("Basic a", None)] {
        let (head, ()) = Request::get("/").header("authorization", value).body(()).unwrap().into_parts();
        assert_eq!(bearer_token(&head).ok(), token);
    }
}
