//! Sends requests to a router without a socket.

use axum::Router;
use axum::body::{Body, BodyDataStream};
use axum::http::Request;
use axum::http::request::{Builder, Parts};
use axum::response::Response;
use distribute::Node;
use distribute_http::{Bridge, Failure, bearer_token};
use futures_util::StreamExt;
use kit::World;
use serde_json::Value;
use tower::ServiceExt;

pub(crate) async fn node() -> Node {
    World::new(0).node("web", 1).await
}

/// The user is the token.
pub(crate) fn bridge(node: &Node) -> Bridge<String> {
    Bridge::new(node, async |head: Parts| Ok::<_, Failure>(bearer_token(&head)?.to_owned()))
}

pub(crate) fn head(route: &str) -> Builder {
    Request::post(format!("/{route}")).header("authorization", "Bearer user").header("content-type", "application/json")
}

pub(crate) async fn send(router: &Router, head: Builder, body: impl Into<Body>) -> Response {
    router.clone().oneshot(head.body(body.into()).unwrap()).await.unwrap()
}

pub(crate) async fn post(router: &Router, route: &str, body: impl ToString) -> Reply {
    Reply::of(send(router, head(route), body.to_string()).await).await
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) json: Value,
}

impl Reply {
    pub(crate) async fn of(response: Response) -> Self {
        assert_eq!(response.headers()["content-type"], "application/json");
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        Self { status, json: serde_json::from_slice(&body).unwrap() }
    }

    #[track_caller]
    pub(crate) fn value(self) -> Value {
        assert_eq!(self.status, 200, "{}", self.json);
        self.json
    }

    /// Returns the status, the code and the effect.
    #[track_caller]
    pub(crate) fn failure(&self) -> (u16, &str, &str) {
        (self.status, self.json["code"].as_str().unwrap(), self.json["effect"].as_str().unwrap())
    }

    pub(crate) fn message(&self) -> &str {
        self.json["message"].as_str().unwrap()
    }
}

pub(crate) struct Events(BodyDataStream);

impl Events {
    pub(crate) async fn open(router: &Router, route: &str) -> Self {
        Self::of(send(router, head(route), "{}").await)
    }

    pub(crate) fn of(response: Response) -> Self {
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self(response.into_body().into_data_stream())
    }

    pub(crate) async fn text(&mut self) -> Option<String> {
        Some(String::from_utf8(self.0.next().await?.unwrap().into()).unwrap())
    }

    /// Returns the name and the data of the next event.
    pub(crate) async fn next(&mut self) -> (String, Value) {
        for _ in 0..100 {
            if let Some(event) = self.text().await.unwrap().strip_prefix("event: ") {
                let (name, data) = event.split_once("\ndata: ").unwrap();
                return (name.to_owned(), serde_json::from_str(data).unwrap());
            }
        }
        panic!("the stream has only comments");
    }

    pub(crate) async fn item(&mut self) -> Value {
        let (name, data) = self.next().await;
        assert_eq!(name, "item", "{data}");
        data
    }

    /// Skips the items, and returns the failure that ends the stream.
    pub(crate) async fn failure(mut self) -> Value {
        loop {
            let (name, data) = self.next().await;
            if name != "item" {
                assert_eq!((name.as_str(), self.text().await), ("failure", None));
                assert_eq!(data["effect"], "unknown");
                return data;
            }
        }
    }
}
