//! The page and its JSON API. Each node serves all auctions.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{get, put};
use axum::{BoxError, Json, Router};
use distribute::Message;
use distribute::error::CallError;
use distribute_entities::{Entities, Key, SqliteStore, StoreError, store};
use futures_util::future::{BoxFuture, Shared};
use futures_util::{StreamExt, TryStreamExt};
use uuid::Uuid;

use crate::auction::{Auction, Bid, Offer, Refusal, Status};

/// Lets a call wait for the successor of a crashed host.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum size of a request, in bytes.
const MAX_BODY_SIZE: usize = 2048;

#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) auctions: Entities<Auction>,
    pub(crate) store: SqliteStore,
    /// Ends the streams of events, for which a shutdown would wait.
    pub(crate) stop: Shared<BoxFuture<'static, ()>>,
}

pub(crate) fn router(site: Site) -> Router {
    Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/auctions", get(list))
        .route("/auctions/{id}", put(open))
        .route("/auctions/{id}/bids", get(bids).post(bid))
        .route("/auctions/{id}/events", get(events))
        .layer(DefaultBodyLimit::max(MAX_BODY_SIZE))
        .with_state(site)
}

async fn list(State(site): State<Site>) -> Result<Json<BTreeMap<Key, Status>>, Failure> {
    let statuses = store::keys(&site.store, Auction::TAG, "").map(|key| async {
        let key = key?;
        let status = site.auctions.get(&key).status().timeout(TIMEOUT).await?;
        Ok((key, status))
    });
    statuses.buffer_unordered(32).try_collect().await.map(Json)
}

async fn open(State(site): State<Site>, Path(id): Path<Uuid>, Json(offer): Json<Offer>) -> Result<(), Failure> {
    Ok(site.auctions.get(id).open(offer).timeout(TIMEOUT).await??)
}

async fn bid(State(site): State<Site>, Path(id): Path<Uuid>, Json(bid): Json<Bid>) -> Result<(), Failure> {
    Ok(site.auctions.get(id).bid(bid).timeout(TIMEOUT).await??)
}

async fn bids(State(site): State<Site>, Path(id): Path<Uuid>) -> Result<Json<Vec<Bid>>, Failure> {
    Ok(Json(site.auctions.get(id).bids().timeout(TIMEOUT).await?))
}

async fn events(State(site): State<Site>, Path(id): Path<Uuid>) -> impl IntoResponse {
    let statuses = site.auctions.get(id).status().watch().take_until(site.stop);
    let events = statuses.map(|status| Ok::<_, BoxError>(Event::default().json_data(status?)?));
    Sse::new(events).keep_alive(KeepAlive::new())
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = if let Self::Refused(_) = self { StatusCode::CONFLICT } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, self.to_string()).into_response()
    }
}
