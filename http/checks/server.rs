//! The processes of `check.py`. Each prints its name and its URL, and runs until the end of its input.
//!
//! Arguments: `DIRECTORY PORT [host] [join=SEED].. [webhook=URL]`

use std::alloc::System;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;

use axum::http::request::Parts;
use axum::response::Html;
use axum::routing::{get, post};
use axum::{BoxError, Router};
use cap::Cap;
use distribute::node::NodeBuilder;
use distribute::{Cookie, Message, Node};
use distribute_entities::{Entities, Queue, Queues, SqliteStore, entity};
use distribute_feeds::Feed;
use distribute_http::{Bridge, Empty, Failure, Segment, bearer_token, events, javascript, serve, webhook};
use futures_util::{StreamExt, stream};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::TcpListener;
use uuid::Uuid;

#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);

const TOKEN: &str = "token";
const LEVELS: Feed<u16> = Feed::new("levels").keep_latest();
const ORDERS: Queue<u16> = Queue::new("orders");

/// Has the features of serde that are hard to describe.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
struct Drawing {
    id: Uuid,
    #[serde(flatten)]
    entry: Entry,
    shape: Shape,
    #[serde(rename(serialize = "written", deserialize = "read"))]
    text: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<Self>,
    #[serde(default)]
    details: Value,
    fill: Option<Fill>,
    sizes: Option<BTreeMap<u8, Größe>>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Stroke {
    #[schemars(range(min = 1))]
    width: i32,
    #[serde(default)]
    is_dashed: bool,
    #[serde(flatten)]
    shape: Shape,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Mark {
    layer: u8,
    #[serde(flatten)]
    shape: Shape,
    #[serde(flatten)]
    tool: Tool,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(tag = "tool")]
enum Tool {
    Pen,
    Brush { hairs: u8 },
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Note {
    page: u8,
    #[serde(flatten)]
    content: Content,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
enum Content {
    Entry(Entry),
    Text(Text),
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Text {
    text: String,
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Shape {
    Point,
    Circle { radius: f64 },
    Label(Entry),
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
enum Fill {
    Clear,
    Gray(u8),
    Pattern { shape: Shape },
    Mixed(Vec<Self>),
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
enum Größe {
    /// A comment changes the schema of a variant.
    Small,
    /// So does this one.
    Large,
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
struct Entry {
    key: Segment,
    number: u16,
}

#[derive(Serialize, Deserialize, JsonSchema)]
enum Refusal {
    TooLow { best: u16 },
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "record")]
struct Record(u16);

#[entity]
impl Record {
    fn raise(&mut self, number: u16) -> Result<u16, Refusal> {
        if number <= self.0 {
            return Err(Refusal::TooLow { best: self.0 });
        }
        Ok(std::mem::replace(&mut self.0, number))
    }

    fn best(&self) -> u16 {
        self.0
    }
}

/// Returns the present time in seconds, with 50 kB.
fn large_view() -> Result<(f64, String), Failure> {
    let time = SystemTime::UNIX_EPOCH.elapsed().map_err(Failure::other)?;
    Ok((time.as_secs_f64(), "x".repeat(50_000)))
}

fn router(node: &'static Node) -> Result<Router, BoxError> {
    // A browser also adds the cookie to the requests of a page on another port.
    let authenticate = async |head: Parts| {
        let has_cookie = head.headers.get("cookie").is_some_and(|cookie| cookie == "login=1");
        if has_cookie || [TOKEN, "demo"].contains(&bearer_token(&head)?) {
            Ok(())
        } else {
            Err(Failure::unauthenticated("unknown token"))
        }
    };
    let publisher = LEVELS.publisher(node)?;
    let remover = publisher.clone();
    let record = move |key: Segment| Entities::<Record>::new(node).get(key);
    let queues = Queues::new(node);
    let router = Bridge::new(node, authenticate)
        .call("echo", async |(), drawing: Drawing| Ok(drawing))
        .call("stroke", async |(), stroke: Stroke| Ok(stroke))
        .call("mark", async |(), mark: Mark| Ok(mark))
        .call("note", async |(), note: Note| Ok(note))
        .call("next", async |(), number: u64| Ok(number.wrapping_add(1)))
        .call("heap", async |(), _: Empty| Ok(HEAP.allocated()))
        .try_call("raise", async move |(), Entry { key, number }| Ok(record(key).raise(number).await?))
        .call("publish", async move |(), Entry { key, number }| Ok(publisher.publish(&key, &number)?))
        .call("remove", async move |(), key: Segment| Ok(remover.remove(&key)?))
        .call("order", async move |(), Entry { key, number }| Ok(queues.send(ORDERS, key, &number).id(number).await?))
        .events("once", async |(), drawing: Drawing| Ok(stream::iter([Ok(drawing), Err(Failure::denied("only once"))])))
        .events("best", async move |(), key| Ok(events::view(record(key).best().watch_events()).take(1)))
        .events("endless/map", async move |(), _: Empty| Ok(events::latest(LEVELS.latest(node, "**").await?)))
        .events("endless/values", async move |(), _: Empty| Ok(events::values(LEVELS.subscribe(node, "**").await?)))
        .events("endless/view", async |(), _: Empty| Ok(stream::repeat_with(large_view)))
        // The routes of the guide.
        .call("report", async |(), _: Value| Ok(()))
        .events("readings", async move |(), _: Empty| Ok(events::latest(LEVELS.latest(node, "**").await?)))
        .router();
    Ok(router
        .route("/plain", post(async |body: String| body))
        .route("/", get(Html(include_str!("page.html"))))
        .route("/bridge.js", get(javascript)))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<_> = std::env::args().collect();
    let [_, data, port, options @ ..] = &arguments[..] else { return Err("run this program through check.py".into()) };
    let values = |prefix| options.iter().filter_map(move |option| option.strip_prefix(prefix));
    let data = Path::new(data);

    let builder = Node::member("server@127.0.0.1:0", Cookie::load_or_generate(data.join("cookie"))?);
    // Each subscription can leave a tombstone. With this limit, their table is full after the warm-up of the check `memory`.
    let builder = builder.configure(|config| config.registry.max_tombstones = 64);
    let node: &Node = Box::leak(Box::new(values("join=").fold(builder, NodeBuilder::join).start().await?));
    node.ready().await?;
    if options.iter().any(|option| option == "host") {
        let store = SqliteStore::open(data.join("store.db")).await?;
        Entities::<Record>::new(node).host(store.clone()).wait_for_store().await?;
        Queues::new(node).host(store).wait_for_store().await?;
    }
    for url in values("webhook=") {
        tokio::spawn(Queues::new(node).consumer(ORDERS, "python").attempts(None).run(webhook(url, TOKEN)?));
    }

    let listener = TcpListener::bind(format!("127.0.0.1:{port}")).await?;
    println!("{} http://{}", node.name(), listener.local_addr()?);
    serve(listener, router(node)?, tokio::io::copy(&mut tokio::io::stdin(), &mut tokio::io::sink())).await;
    node.shutdown().await;
    Ok(())
}
