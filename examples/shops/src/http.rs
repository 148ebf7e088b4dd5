//! The page of the operator. Each backend serves all shops.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use distribute::error::CallError;
use distribute::{Node, guest};
use distribute_entities::{Entities, WatchEvent};
use distribute_feeds::FeedError;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use shops::backend::{self, TIMEOUT};
use shops::protocol::{CHAIN, Item, READINGS, ShopId};
use shops::state::{Directory, FIRST_STOCK, Prices, Receipt, Shop};
use shops::{Error, explain};

/// Maximum size of a request, in bytes.
const MAX_BODY_SIZE: usize = 1024;

/// Objects that the page merges into its state.
type Updates = BoxStream<'static, Result<Value, CallError>>;

pub(crate) fn router(node: Node) -> Router {
    Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/events/{*pattern}", get(events))
        .route("/prices/{item}", put(set_price))
        .route("/tills/{*shop}", post(print).delete(withdraw))
        .route("/receipts/{key}", get(receipt))
        .layer(DefaultBodyLimit::max(MAX_BODY_SIZE))
        .with_state(node)
}

/// The pattern is `**`, `north/**` or `north/oslo/**`.
async fn events(State(node): State<Node>, Path(pattern): Path<String>) -> Result<impl IntoResponse, Failure> {
    let readings = READINGS.latest(&node, &pattern).await.map_err(|error| match error {
        FeedError::InvalidPattern(_) => Failure(StatusCode::BAD_REQUEST, error.to_string()),
        _ => error.into(),
    })?;
    let readings = readings.map(|(shop, reading)| Ok(json!({ "shop": shop, "reading": reading })));
    let prices = Entities::<Prices>::new(&node).get(CHAIN).list().watch_events();
    let prices = prices.map_ok(|event| match event {
        WatchEvent::Current(list) => json!({ "prices": list }),
        WatchEvent::CutOff(cause) => json!({ "outage": cause.to_string() }),
    });
    let withdrawn = Entities::<Directory>::new(&node).get(CHAIN).revocations().watch().map_ok(|list| {
        let shops: BTreeMap<_, _> =
            list.iter().map(|(till, time)| (ShopId { till: till.clone() }.to_string(), time)).collect();
        json!({ "withdrawn": shops })
    });
    let shops = follow_shops(node, pattern.trim_end_matches('*').to_owned());
    let updates = stream::select_all([readings.boxed(), prices.boxed(), withdrawn.boxed(), shops]);
    Ok(Sse::new(updates.map_ok(|update| Event::default().data(update.to_string()))).keep_alive(KeepAlive::new()))
}

/// Follows the present and future shops with a prefix.
fn follow_shops(node: Node, prefix: String) -> Updates {
    let lists = Entities::<Directory>::new(&node).get(CHAIN).shops().watch();
    let mut known = BTreeSet::new();
    let streams = lists.map_ok(move |shops| {
        let added = shops.difference(&known).filter(|shop| format!("{shop}/").starts_with(&prefix));
        let updates = stream::select_all(added.flat_map(|shop| [follow_state(&node, shop), follow_till(&node, shop)]));
        known = shops;
        updates
    });
    streams.try_flatten_unordered(None).boxed()
}

fn follow_state(node: &Node, shop: &ShopId) -> Updates {
    let key = shop.to_string();
    let states = Entities::<Shop>::new(node).get(shop).state().watch();
    let updates = states.map_ok(move |state| {
        let stock = Item::ALL.map(|item| state.stock.get(&item).copied().unwrap_or(FIRST_STOCK));
        json!({ "shop": key, "stock": stock, "lastReading": state.last_reading, "receipt": state.last_receipt })
    });
    updates.boxed()
}

/// A till is online while a backend is in its group.
fn follow_till(node: &Node, shop: &ShopId) -> Updates {
    let key = shop.to_string();
    let groups = node.groups();
    let group = guest::group(&shop.till);
    let changes = groups.subscribe(group.clone());
    changes.map(move |_| Ok(json!({ "shop": key, "isOnline": groups.count(group.clone()) > 0 }))).boxed()
}

async fn set_price(State(node): State<Node>, Path(item): Path<Item>, Json(cents): Json<u32>) -> Result<(), Failure> {
    Ok(Entities::<Prices>::new(&node).get(CHAIN).set(item, cents).timeout(TIMEOUT).await?)
}

async fn print(
    State(node): State<Node>,
    Path(shop): Path<String>,
    Json(line): Json<String>,
) -> Result<String, Failure> {
    Ok(backend::print(&node, parse(&shop)?, line).await?.join("\n"))
}

/// A till can be stolen before its first report, so an unknown name is also revoked. The error reveals a mistyped one.
async fn withdraw(State(node): State<Node>, Path(shop): Path<String>) -> Result<(), Failure> {
    let shop = parse(&shop)?;
    let directory = Entities::<Directory>::new(&node).get(CHAIN);
    directory.withdraw(shop.clone()).timeout(TIMEOUT).await?;
    if !directory.shops().timeout(TIMEOUT).await?.contains(&shop) {
        let text = format!("No till of {shop} has ever reported. It is withdrawn, but check the name.");
        return Err(Failure(StatusCode::NOT_FOUND, text));
    }
    Ok(())
}

async fn receipt(State(node): State<Node>, Path(key): Path<String>) -> Result<String, Failure> {
    let text = Entities::<Receipt>::new(&node).get(key).text().timeout(TIMEOUT).await?;
    text.ok_or_else(|| Failure(StatusCode::NOT_FOUND, "there is no such receipt".to_owned()))
}

fn parse(shop: &str) -> Result<ShopId, Failure> {
    shop.parse().map_err(|error| Failure(StatusCode::NOT_FOUND, error))
}

struct Failure(StatusCode, String);

impl<E: Into<Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, explain(&*error.into()))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}
