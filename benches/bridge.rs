//! Compares the bridge with handwritten axum routes: `cargo bench --bench bridge --features bridge`.
//!
//! A child process has the server and a second node, which serves the calls and publishes the events.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Request, StatusCode};
use axum::response::sse::{Event, Sse};
use axum::routing::post;
use axum::{Json, Router};
use distribute::{Cookie, Message, Method, Node};
use distribute_feeds::Feed;
use distribute_http::{Bridge, Empty, Failure, bearer_token, events};
use futures_util::StreamExt;
use futures_util::future::join_all;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use measure::child::{self, Process};
use measure::{figures, machine, ratios, rounds};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

const ROUNDS: usize = 15;
const ROUND_TIME: Duration = Duration::from_millis(500);
const CALLERS: usize = 32;
const STREAMS: usize = 1000;
const EVENTS: usize = 100;
const EVENT_INTERVAL: Duration = Duration::from_millis(100);

const PRICE: Method<Order, u64> = Method::new("price");

/// The times of the publications, in seconds since 1970.
const TICKS: Feed<f64> = Feed::new("ticks");

#[derive(Serialize, Deserialize, Message, JsonSchema)]
struct Order {
    customer: String,
    item: String,
    pieces: u64,
}

#[derive(Serialize, Deserialize)]
enum Task {
    Address,
    /// Returns the share of a core that the process has used meanwhile.
    Publish,
}

fn main() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let runtime = Runtime::new().unwrap();
    if std::env::args().any(|argument| argument == child::CHILD) {
        return runtime.block_on(serve());
    }
    let mut server = Process::start(Command::new(std::env::current_exe().unwrap()));
    let pool = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build_http();
    let client = Client { pool, address: server.ask(&Task::Address) };
    println!("{}, loopback\n", machine::describe());

    let mut routes = ["bridge", "plain"];
    let rates = rounds::take_turns(&mut routes, ROUNDS, |route| runtime.block_on(client.rate(route)));
    let ratio = ratios::quartiles(rates[0].iter().zip(&rates[1]).map(|(bridge, plain)| bridge / plain));
    println!("{CALLERS} callers: {:.0} calls per second", figures::median(rates[0].clone()));
    println!("ratio to a plain route: {}; the target is 0.90\n", ratios::format(ratio));

    println!(
        "| {STREAMS} streams, 10 events per second | delivered | p50, ms | p99, ms | cores |\n|---|---:|---:|---:|---:|"
    );
    for route in routes {
        let open = |_| runtime.block_on(client.post(&format!("{route}/ticks"), "{}"));
        let readers: Vec<_> = (0..STREAMS).map(open).map(|body| runtime.spawn(read_delays(body))).collect();
        let cores: f64 = server.ask(&Task::Publish);
        let delays: Vec<_> = runtime.block_on(join_all(readers)).into_iter().flat_map(Result::unwrap).collect();
        let [p50, p99] = [50, 99].map(|percent| figures::percentile(delays.clone(), percent));
        println!("| {route} | {} of {} | {p50:.0} | {p99:.0} | {cores:.2} |", delays.len(), STREAMS * EVENTS);
    }
}

fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

struct Client {
    pool: hyper_util::client::legacy::Client<HttpConnector, String>,
    address: SocketAddr,
}

impl Client {
    async fn post(&self, path: &str, body: &str) -> Body {
        let head = Request::post(format!("http://{}/{path}", self.address));
        let head = head.header("authorization", "Bearer token").header("content-type", "application/json");
        let response = self.pool.request(head.body(body.to_owned()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 200);
        Body::new(response.into_body())
    }

    async fn rate(&self, route: &str) -> f64 {
        let path = format!("{route}/price");
        let start = Instant::now();
        let call = async |_| {
            let mut calls = 0.0;
            while start.elapsed() < ROUND_TIME {
                let body = self.post(&path, r#"{"customer":"customer-42","item":"green tea","pieces":2}"#).await;
                assert_eq!(axum::body::to_bytes(body, 100).await.unwrap(), "600");
                calls += 1.0;
            }
            calls
        };
        join_all((0..CALLERS).map(call)).await.iter().sum::<f64>() / start.elapsed().as_secs_f64()
    }
}

/// Returns the delay of each event, in milliseconds.
async fn read_delays(body: Body) -> Vec<f64> {
    let mut chunks = body.into_data_stream().take_until(tokio::time::sleep(Duration::from_secs(60))).boxed();
    let mut text = String::new();
    let mut delays = Vec::new();
    while delays.len() < EVENTS
        && let Some(chunk) = chunks.next().await
    {
        text += str::from_utf8(&chunk.unwrap()).unwrap();
        let Some((lines, rest)) = text.rsplit_once('\n') else { continue };
        for data in lines.lines().filter_map(|line| line.strip_prefix("data: ")) {
            let event: Value = serde_json::from_str(data).unwrap();
            delays.extend(event["value"].as_f64().map(|published| 1000.0 * (now() - published)));
        }
        text = rest.to_owned();
    }
    delays
}

async fn serve() {
    let cookie = Cookie::generate();
    let shop = Node::member("shop@127.0.0.1:0", cookie.clone()).start().await.unwrap();
    shop.handle(PRICE, async |order| 300 * order.pieces).unwrap();
    let publisher = TICKS.publisher(&shop).unwrap();
    let web = Node::member("web@127.0.0.1:0", cookie).join(shop.name()).start().await.unwrap();
    web.ready().await.unwrap();
    let (web, shop) = &*Box::leak(Box::new((web, shop)));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = bridge(web, shop).merge(plain(web, shop));
    tokio::spawn(distribute_http::serve(listener, router, std::future::pending::<()>()));
    while let Some(task) = child::read(std::io::stdin().lock()) {
        match task {
            Task::Address => child::answer(address),
            Task::Publish => {
                let (start, cpu) = (Instant::now(), machine::cpu());
                let mut ticks = tokio::time::interval(EVENT_INTERVAL);
                for _ in 0..EVENTS {
                    ticks.tick().await;
                    publisher.publish("tick", &now()).unwrap();
                }
                child::answer((machine::cpu() - cpu).div_duration_f64(start.elapsed()));
            }
        }
    }
}

fn bridge(web: &'static Node, shop: &'static Node) -> Router {
    let authenticate = async |head: Parts| match bearer_token(&head)? {
        "token" => Ok(()),
        _ => Err(Failure::unauthenticated("unknown token")),
    };
    Bridge::new(web, authenticate)
        .call("bridge/price", async move |(), order| Ok(web.call(shop.name(), PRICE, order).await?))
        .events("bridge/ticks", async move |(), _: Empty| Ok(events::values(TICKS.subscribe(web, "**").await?)))
        .router()
}

fn plain(web: &'static Node, shop: &'static Node) -> Router {
    let price = async move |headers: HeaderMap, Json(order)| {
        if headers.get("authorization").is_none_or(|value| value != "Bearer token") {
            return Err(StatusCode::UNAUTHORIZED);
        }
        web.call(shop.name(), PRICE, order).await.map(Json).map_err(|_| StatusCode::BAD_GATEWAY)
    };
    let ticks = async move |_: Json<Empty>| {
        let values = TICKS.subscribe(web, "**").await.unwrap().values().map(Result::unwrap);
        Sse::new(values.map(|(key, value)| Event::default().json_data(json!({ "key": key, "value": value }))))
    };
    Router::new().route("/plain/price", post(price)).route("/plain/ticks", post(ticks))
}
