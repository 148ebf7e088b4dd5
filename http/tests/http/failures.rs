//! The status and the effect of each error.

use std::collections::BTreeMap;

use axum::response::IntoResponse;
use distribute::error::{CallError, CodecError, SendError};
use distribute::{Effect, Message, Method};
use distribute_entities::{Entities, MemoryStore, Queue, QueueError, Queues, StoreError, entity};
use distribute_feeds::{Feed, FeedError};
use distribute_http::{Empty, Failure};
use kit::log::Log;
use kit::{World, secs};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::adapters::Counter;
use crate::client::{Reply, bridge, node, post};

#[tokio::test]
async fn errors_keep_their_effect_and_hide_their_text() {
    let secret = || "secret".to_owned();
    let cases: [(Failure, _); 21] = [
        (Failure::invalid("no"), (400, "invalid", "not_done")),
        (Failure::denied("no"), (403, "denied", "not_done")),
        (Failure::not_found("no").with_effect(Effect::Done), (404, "not_found", "done")),
        (Failure::conflict("no"), (409, "conflict", "not_done")),
        (Failure::too_many_requests("no"), (429, "too_many_requests", "not_done")),
        (Failure::other(secret()), (502, "failed", "unknown")),
        (Failure::unavailable("no").with_effect(Effect::Unknown), (502, "failed", "unknown")),
        (CallError::NoSuchMethod(secret()).into(), (503, "unavailable", "not_done")),
        (CallError::NotSent(SendError::Timeout(secs(1))).into(), (503, "unavailable", "not_done")),
        (CallError::NotSent(SendError::Shutdown).into(), (503, "unavailable", "not_done")),
        (CallError::PermissionDenied(secret()).into(), (502, "failed", "not_done")),
        (CallError::Panicked.into(), (502, "failed", "unknown")),
        (CallError::ResponseTooLarge.into(), (502, "failed", "done")),
        (CallError::from(CodecError::TooDeep).into(), (400, "invalid", "not_done")),
        (SendError::TooLarge { size: 2, max: 1 }.into(), (413, "too_large", "not_done")),
        (QueueError::Full { queue: secret(), slowest: None }.into(), (503, "unavailable", "not_done")),
        (QueueError::Call(CallError::Timeout(secs(1))).into(), (504, "timeout", "unknown")),
        (StoreError::Unavailable(secret()).into(), (502, "failed", "unknown")),
        (FeedError::Refused(secret()).into(), (502, "failed", "not_done")),
        (FeedError::Timeout { timeout: secs(1), behind: Vec::new() }.into(), (504, "timeout", "unknown")),
        (distribute::Error::from(FeedError::TooLarge { size: 2, max: 1 }).into(), (413, "too_large", "not_done")),
    ];
    for (failure, expected) in cases {
        let case = format!("{failure:?}");
        let reply = Reply::of(failure.into_response()).await;
        assert_eq!(reply.failure(), expected, "{case}");
        assert!(!reply.message().contains("secret"), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn log_has_the_cause_under_the_trace_id_of_the_message() {
    const MISSING: Method<(), ()> = Method::new("missing");
    let (log, _guard) = Log::capture(tracing::Level::WARN);
    let node = node().await;
    let router =
        bridge(&node).call("ask", async move |_, _: Empty| Ok(node.call(node.name(), MISSING, ()).await?)).router();
    let reply = post(&router, "ask", "{}").await;
    let line = log.only("request failed");
    assert_eq!(reply.message(), format!("the service is unavailable; trace id {}", line.field("trace_id")));
    assert_eq!(line.field("route"), "ask");
    assert!(line.field("error").contains("missing"));
}

#[tokio::test(start_paused = true)]
async fn errors_of_handlers_state_that_they_have_run() {
    let router = bridge(&node().await)
        .try_call("divide", async |_, n: u32| Ok(12_u32.checked_div(n).ok_or("zero")))
        .call("panic", async |_, n: u32| Ok(12 / n))
        .call("map", async |_, n: u32| Ok(BTreeMap::from([((n, n), n)])))
        .router();
    assert_eq!(post(&router, "divide", 3).await.value(), 4);
    let reply = post(&router, "divide", 0).await;
    assert_eq!((reply.failure(), &reply.json["error"]), ((422, "rejected", "done"), &json!("zero")));
    assert_eq!(post(&router, "panic", 0).await.failure(), (502, "failed", "unknown"));
    assert_eq!(post(&router, "map", 0).await.failure(), (502, "failed", "done"));
}

#[tokio::test(start_paused = true)]
async fn long_keys_are_invalid_in_all_crates() {
    let node = node().await;
    let counters = Entities::<Counter>::new(&node);
    counters.host(MemoryStore::new()).await.unwrap();
    let queues = Queues::new(&node);
    queues.host(MemoryStore::new()).await.unwrap();
    let publisher = Feed::<u32>::new("feed").publisher(&node).unwrap();
    let router = bridge(&node)
        .call("entity", async move |_, key: String| Ok(counters.get(key).add().await?))
        .call("queue", async move |_, key: String| Ok(queues.send(Queue::<u32>::new("queue"), key, &1).await?))
        .call("feed", async move |_, key: String| Ok(publisher.publish(&key, &1)?))
        .router();
    for route in ["entity", "queue", "feed"] {
        assert_eq!(post(&router, route, json!("k".repeat(255))).await.status, 200, "{route}");
        let reply = post(&router, route, json!("k".repeat(256))).await;
        assert_eq!(reply.failure(), (400, "invalid", "not_done"), "{route}");
        assert!(reply.message().contains("256 bytes, at most 255"), "{reply:?}");
    }
}

#[distribute::service]
trait Archive {
    async fn keep(&self, value: Value);
}

impl Archive for () {
    async fn keep(&self, _: Value) {}
}

/// JSON and the codec have different limits.
#[tokio::test(start_paused = true)]
async fn nested_value_is_accepted_or_invalid() {
    let (web, callee) = World::new(0).pair().await;
    callee.serve(ArchiveServer::new(())).await.unwrap();
    let archive = ArchiveClient::new(&web, callee.name());
    let router = bridge(&web).call("keep", async move |_, value| Ok(archive.keep(value).await?)).router();
    let mut statuses = Vec::new();
    for depth in 1..140 {
        statuses.push(post(&router, "keep", "[".repeat(depth) + &"]".repeat(depth)).await.status);
    }
    statuses.dedup();
    assert_eq!(statuses, [200, 400]);
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "note")]
struct Note(String);

#[entity]
impl Note {
    fn fill(&mut self, size: usize) {
        self.0 = "x".repeat(size);
    }
}

#[tokio::test(start_paused = true)]
async fn large_state_is_too_large() {
    let world = World::new(0);
    let [web, host] = world.cluster(2).await.try_into().unwrap();
    Entities::<Note>::new(&host).host(MemoryStore::new()).await.unwrap();
    let note = Entities::<Note>::new(&web).get("a");
    let router = bridge(&web).call("fill", async move |_, size| Ok(note.fill(size).await?)).router();
    assert_eq!(post(&router, "fill", (1 << 20) - 8).await.status, 200);
    assert_eq!(post(&router, "fill", 1 << 20).await.failure(), (413, "too_large", "unknown"));
}

#[tokio::test(start_paused = true)]
async fn each_route_has_ten_warnings_in_a_minute() {
    let (log, _guard) = Log::capture(tracing::Level::WARN);
    let fail = async |_, _: Empty| Err::<(), _>(Failure::other("planned"));
    let router = bridge(&node().await).call("often", fail).call("rare", fail).router();
    for _ in 0..100 {
        post(&router, "often", "{}").await;
        let _ = Failure::other("of a plain route").into_response();
    }
    tokio::time::sleep(secs(59)).await;
    post(&router, "often", "{}").await;
    post(&router, "rare", "{}").await;
    tokio::time::sleep(secs(1)).await;
    post(&router, "often", "{}").await;
    let lines = log.lines();
    assert_eq!((lines.len(), lines[21].field("omitted")), (22, "91"));
}
