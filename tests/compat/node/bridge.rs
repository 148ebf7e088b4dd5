//! A bridge with each sort of route, and a webhook. Other nodes host the entities and queues, and publish the feed.

use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::http::request::Parts;
use axum::routing::get;
use distribute::Node;
use distribute_entities::{Entities, Queues};
use distribute_http::{Bridge, Empty, Failure, Segment, bearer_token, events, javascript, serve, webhook};
use futures_util::stream;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::entities::Journal;
use crate::feeds::PRICES;
use crate::queues::LINES;
use crate::{LONG, Result};

const TOKEN: &str = "token";

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    match *words {
        // Returns the address of the server.
        ["serve"] => {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = listener.local_addr()?;
            tokio::spawn(serve(listener, router(node), pending::<()>()));
            Ok(json!(address))
        }
        ["webhook", url] => {
            let consumer = Queues::new(node).consumer(LINES, "webhook");
            tokio::spawn(consumer.run(webhook(url, TOKEN)?));
            Ok(Value::Null)
        }
        _ => panic!("unknown command {words:?}"),
    }
}

async fn authenticate(head: Parts) -> std::result::Result<(), Failure> {
    match bearer_token(&head)? {
        TOKEN => Ok(()),
        _ => Err(Failure::unauthenticated("unknown token")),
    }
}

fn router(node: &Node) -> Router {
    let node: &'static Node = Box::leak(Box::new(node.clone()));
    let journal = move || Entities::<Journal>::new(node).get("web");
    let queues = Queues::new(node);
    let hasty = Bridge::new(node, authenticate)
        .timeout(Duration::from_millis(100))
        .call("hang", async |(), _: Empty| Ok(pending::<u8>().await));
    Bridge::new(node, authenticate)
        .timeout(LONG)
        .max_body_size(100)
        .call("append", async move |(), line: Segment| Ok(journal().append(line.to_string()).timeout(LONG).await?))
        .call("send", async move |(), line: String| Ok(queues.send(LINES, "key", &line).timeout(LONG).await?))
        .call("fail", async |(), constructor: String| Err::<(), _>(failure(&constructor)))
        .try_call("halve", async |(), n: u32| Ok(if n.is_multiple_of(2) { Ok(n / 2) } else { Err("odd") }))
        .events("count", async |(), last: u8| Ok(stream::iter((1..=last).map(Ok::<_, Failure>))))
        .events("break", async |(), _: Empty| Ok(stream::iter([Ok(1), Err(Failure::denied("planned"))])))
        .events("view", async move |(), _: Empty| Ok(events::view(journal().lines().timeout(LONG).watch_events())))
        .events("latest", async move |(), _: Empty| Ok(events::latest(PRICES.latest(node, "**").await?)))
        .events("values", async move |(), _: Empty| Ok(events::values(PRICES.subscribe(node, "**").await?)))
        .router()
        .route("/bridge.js", get(javascript))
        .nest("/hasty", hasty.router())
}

fn failure(constructor: &str) -> Failure {
    match constructor {
        "denied" => Failure::denied("planned"),
        "not_found" => Failure::not_found("planned"),
        "unavailable" => Failure::unavailable("planned"),
        _ => Failure::other("planned"),
    }
}
