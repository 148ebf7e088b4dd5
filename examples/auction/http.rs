//! The page and its JSON API. Each node serves all auctions.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Path, Request};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse};
use axum::routing::{get, post, put};
use axum::{BoxError, Json, Router, middleware};
use distribute::{Message, Node};
use distribute_entities::Entities;
use distribute_entities::store::{self, Store};
use distribute_http::{Bridge, Empty, Failure, events, javascript, localhost};
use futures_util::{StreamExt, TryStreamExt};
use uuid::Uuid;

use crate::auction::{Auction, Refusal, Status};

/// Lets a call wait for the successor of a crashed host.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum size of a request, in bytes.
const MAX_BODY_SIZE: usize = 2048;

pub(crate) fn router(node: &Node, store: impl Store) -> Router {
    // Each handler copies these references, instead of getting a clone.
    let (auctions, store) = &*Box::leak(Box::new((Entities::<Auction>::new(node), store)));
    let open = async move |id: Uuid, offer| Ok(auctions.get(id).open(offer).timeout(TIMEOUT).await?);
    let bid = async move |id: Uuid, bid| Ok(auctions.get(id).bid(bid).timeout(TIMEOUT).await?);
    let bids = async move |id: Uuid| auctions.get(id).bids().timeout(TIMEOUT).await.map_err(Failure::from);

    let bridge = Bridge::new(node, localhost)
        .max_body_size(MAX_BODY_SIZE)
        .call("list", async move |(), _: Empty| list(auctions, store).await)
        .try_call("open", async move |(), (id, offer)| open(id, offer).await)
        .try_call("bid", async move |(), (id, new)| bid(id, new).await)
        .events("status", async move |(), id: Uuid| Ok(events::view(auctions.get(id).status().watch_events())));

    // The same operations as REST routes.
    let events = async move |Path(id): Path<Uuid>| {
        let statuses = auctions.get(id).status().watch();
        let events = statuses.map(|status| Ok::<_, BoxError>(Event::default().json_data(status?)?));
        Sse::new(events).keep_alive(KeepAlive::new())
    };
    Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/bridge.js", get(javascript))
        .route("/auctions", get(async move || list(auctions, store).await.map(Json)))
        .route("/auctions/{id}", put(async move |Path(id), Json(offer)| open(id, offer).await.map(conflict)))
        .route("/auctions/{id}/bids", post(async move |Path(id), Json(new)| bid(id, new).await.map(conflict)))
        .route("/auctions/{id}/bids", get(async move |Path(id)| bids(id).await.map(Json)))
        .route("/auctions/{id}/events", get(events))
        .layer(DefaultBodyLimit::max(MAX_BODY_SIZE))
        .layer(middleware::map_request(async |head, request: Request| localhost(head).await.map(|()| request)))
        .merge(bridge.router())
}

async fn list(auctions: &Entities<Auction>, store: &impl Store) -> Result<BTreeMap<String, Status>, Failure> {
    let statuses = store::keys(store, Auction::TAG, "").map(|key| async {
        let key = key?;
        let status = auctions.get(&key).status().timeout(TIMEOUT).await?;
        Ok((key.to_string(), status))
    });
    statuses.buffer_unordered(32).try_collect().await
}

fn conflict(result: Result<(), Refusal>) -> impl IntoResponse {
    result.map_err(|refusal| (StatusCode::CONFLICT, refusal.to_string()))
}
