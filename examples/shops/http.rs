//! The page of the operator. Each backend serves all shops.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{DefaultBodyLimit, Path, Request};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse};
use axum::routing::{delete, get, post, put};
use axum::{Json, Router, middleware};
use distribute::error::CallError;
use distribute::{Effect, Node, guest};
use distribute_entities::{Entities, WatchEvent};
use distribute_http::{Bridge, Failure, javascript, localhost};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};

use crate::backend::{self, TIMEOUT};
use crate::protocol::{CHAIN, Item, Line, READINGS, ShopId};
use crate::state::{Directory, FIRST_STOCK, Prices, Receipt, Shop};

/// Maximum size of a request, in bytes.
const MAX_BODY_SIZE: usize = 1024;

/// Objects that the page merges into its state.
type Updates = BoxStream<'static, Result<Value, CallError>>;

pub(crate) fn router(node: Node) -> Router {
    // Each handler copies this reference, instead of getting a clone.
    let node: &Node = Box::leak(Box::new(node));
    let bridge = Bridge::new(node, localhost)
        .max_body_size(MAX_BODY_SIZE)
        .events("updates", |(), pattern| updates(node, pattern))
        .call("set-price", |(), (item, cents)| set_price(node, item, cents))
        .call("print", |(), (shop, line)| print(node, shop, line))
        .call("withdraw", |(), shop| withdraw(node, shop));
    // The same operations as REST routes.
    Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/bridge.js", get(javascript))
        .route("/events/{*pattern}", get(async move |Path(pattern)| updates(node, pattern).await.map(to_events)))
        .route("/prices/{item}", put(|Path(item), Json(cents)| set_price(node, item, cents)))
        .route("/tills/{*shop}", post(|Path(shop), Json(line)| print(node, shop, line)))
        .route("/tills/{*shop}", delete(|Path(shop)| withdraw(node, shop)))
        .route("/receipts/{key}", get(|Path(key)| receipt(node, key)))
        .layer(DefaultBodyLimit::max(MAX_BODY_SIZE))
        .layer(middleware::map_request(async |head, request: Request| localhost(head).await.map(|()| request)))
        .merge(bridge.router())
}

fn to_events(updates: Updates) -> impl IntoResponse {
    Sse::new(updates.map_ok(|update| Event::default().data(update.to_string()))).keep_alive(KeepAlive::new())
}

/// The pattern is `**`, `north/**` or `north/oslo/**`. The operator may read all shops.
async fn updates(node: &'static Node, pattern: String) -> Result<Updates, Failure> {
    let readings = READINGS.latest(node, &pattern).await?;
    let readings = readings.map(|(shop, reading)| Ok(json!({ "shop": shop, "reading": reading })));
    let prices = Entities::<Prices>::new(node).get(CHAIN).list().watch_events();
    let prices = prices.map_ok(|event| match event {
        WatchEvent::Current(list) => json!({ "prices": list }),
        WatchEvent::CutOff(_) => json!({ "outage": "The stored values are unavailable." }),
    });
    let withdrawn = Entities::<Directory>::new(node).get(CHAIN).revocations().watch().map_ok(|list| {
        let shops: BTreeMap<_, _> =
            list.iter().map(|(till, time)| (ShopId { till: till.clone() }.to_string(), time)).collect();
        json!({ "withdrawn": shops })
    });
    let shops = follow_shops(node, pattern.trim_end_matches('*').to_owned());
    Ok(stream::select_all([readings.boxed(), prices.boxed(), withdrawn.boxed(), shops]).boxed())
}

/// Follows the present and future shops with a prefix.
fn follow_shops(node: &'static Node, prefix: String) -> Updates {
    let lists = Entities::<Directory>::new(node).get(CHAIN).shops().watch();
    let mut known = BTreeSet::new();
    let streams = lists.map_ok(move |shops| {
        let added = shops.difference(&known).filter(|shop| format!("{shop}/").starts_with(&prefix));
        let updates = stream::select_all(added.flat_map(|shop| [follow_state(node, shop), follow_till(node, shop)]));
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

async fn set_price(node: &Node, item: Item, cents: u32) -> Result<(), Failure> {
    Ok(Entities::<Prices>::new(node).get(CHAIN).set(item, cents).timeout(TIMEOUT).await?)
}

async fn print(node: &Node, shop: String, line: Line) -> Result<String, Failure> {
    Ok(backend::print(node, shop.parse().map_err(Failure::not_found)?, line).await?.join("\n"))
}

/// A till can be stolen before its first report, so an unknown name is also revoked. The error reveals a mistyped one.
async fn withdraw(node: &Node, shop: String) -> Result<(), Failure> {
    let shop: ShopId = shop.parse().map_err(Failure::not_found)?;
    let directory = Entities::<Directory>::new(node).get(CHAIN);
    directory.withdraw(shop.clone()).timeout(TIMEOUT).await?;
    if !directory.shops().timeout(TIMEOUT).await?.contains(&shop) {
        let text = format!("No till of {shop} has ever reported. It is withdrawn, but check the name.");
        return Err(Failure::not_found(text).with_effect(Effect::Done));
    }
    Ok(())
}

async fn receipt(node: &Node, key: String) -> Result<String, Failure> {
    let text = Entities::<Receipt>::new(node).get(key).text().timeout(TIMEOUT).await?;
    text.ok_or_else(|| Failure::not_found("there is no such receipt"))
}
