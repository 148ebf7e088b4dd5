//! Names of routes and schemas.

use std::panic::{AssertUnwindSafe, catch_unwind};

use axum::Router;
use distribute_http::Empty;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::client::{Reply, bridge, head, node, send};

#[derive(Serialize, Deserialize, JsonSchema)]
struct Tree {
    #[serde(rename(serialize = "written", deserialize = "read"))]
    children: Vec<Self>,
}

#[derive(Serialize, JsonSchema)]
struct TreeInput(bool);

#[tokio::test(start_paused = true)]
async fn requests_and_responses_never_share_a_schema() {
    let document = bridge(&node().await).call("grow", async |_, tree: Tree| Ok((tree, TreeInput(true)))).openapi();
    let schemas = &document["components"]["schemas"];
    let request = &document["paths"]["/grow"]["post"]["requestBody"]["content"]["application/json"]["schema"];
    assert_eq!(request["$ref"], "#/components/schemas/TreeInput2");
    assert_eq!(&schemas["TreeInput2"]["properties"]["read"]["items"], request);
    assert_eq!(schemas["Tree"]["properties"]["written"]["items"]["$ref"], "#/components/schemas/Tree");
    assert_eq!(schemas["TreeInput"]["type"], "boolean");
}

#[tokio::test(start_paused = true)]
async fn document_of_a_nested_router_names_its_prefix() {
    let bridge = bridge(&node().await).call("a/b", async |_, _: Empty| Ok(()));
    let mut expected = bridge.openapi();
    expected["servers"] = json!([{ "url": "/api" }]);
    let router = Router::new().nest("/api", bridge.router());
    assert_eq!(Reply::of(send(&router, head("api/openapi.json").method("GET"), "").await).await.value(), expected);
}

#[tokio::test(start_paused = true)]
async fn invalid_and_taken_names_panic() {
    let node = node().await;
    let handler = async |_, _: Empty| Ok(());
    let panics =
        |name| catch_unwind(AssertUnwindSafe(|| bridge(&node).call("a", handler).call(name, handler))).is_err();
    for name in ["a", "", "/b", "b/{id}", "b c", "openapi.json"] {
        assert!(panics(name), "{name}");
    }
    assert!(!panics("v1/Rooms.set-topic_2"));
}

#[tokio::test(start_paused = true)]
async fn similar_names_have_different_ids() {
    let handler = async |_, _: Empty| Ok(());
    let document = bridge(&node().await).call("a/b", handler).call("a.b", handler).openapi();
    assert_eq!(["/a/b", "/a.b"].map(|path| &document["paths"][path]["post"]["operationId"]), ["a.b", "a.b2"]);
}

#[tokio::test(start_paused = true)]
async fn two_bridges_share_a_router() {
    let node = node().await;
    let handler = async |_, _: Empty| Ok(());
    let public = bridge(&node).call("public", handler).router_without_openapi();
    let router = bridge(&node).call("private", handler).router().merge(public);
    for route in ["public", "private"] {
        assert_eq!(send(&router, head(route), "{}").await.status(), 200);
    }
}
