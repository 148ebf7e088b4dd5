//! Opens a cluster of [`distribute`] to browsers and to programs in other languages.
//!
//! A [`Bridge`] builds an axum router from typed handlers. It adds authentication, JSON, [failures](Failure) that state their
//! effect, [server-sent events](Bridge::events) and an [OpenAPI document](Bridge::openapi).
//!
//! ```
//! use distribute::{Cookie, Method, Node};
//! use distribute_http::{Bridge, localhost};
//!
//! const DOUBLE: Method<u32, u64> = Method::new("double");
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), distribute::Error> {
//! let node = Node::member("web@127.0.0.1:0", Cookie::generate()).start().await?;
//! node.handle(DOUBLE, async |n| 2 * u64::from(n))?;
//!
//! // `POST /double` with the body `21` returns `42`.
//! let router: axum::Router = Bridge::new(&node, localhost)
//!     .call("double", async move |(), n: u32| Ok(node.call(node.name(), DOUBLE, n).await?))
//!     .router();
//! # Ok(()) }
//! ```
//!
//! Any server can run the router, and [`serve`] is one with settings for streams. Pages import the module
//! [`javascript`].
//!
//! # Features
//!
//! Enable `entities` and `feeds` if your handlers use these crates. Without the features, `?` still converts their
//! errors, but an invalid key or a large value does not get its own [status](Failure#statuses-and-codes).
//!
//! - `entities` adds `events::view` for the live views of entities, and `webhook` for the jobs of queues.
//! - `feeds` adds `events::latest` and `events::values`.
//! - `aws-lc-rs`, which is the default, and `ring` select the TLS provider of [`distribute`].
#![cfg_attr(docsrs, feature(doc_cfg))]

// The builder, the server, and the work for one request.
mod bridge;
mod endpoint;
mod openapi;
mod request;
mod rules;
mod server;
mod slots;
mod stop;
mod stream;
mod warnings;

// Parts for handlers, pages and workers.
mod auth;
#[cfg(any(feature = "entities", feature = "feeds"))]
pub mod events;
#[cfg(feature = "entities")]
mod webhook;

// Values.
mod classify;
mod failure;
mod values;

use std::sync::{Mutex, MutexGuard, PoisonError};

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;

pub use crate::auth::{bearer_token, localhost};
pub use crate::bridge::Bridge;
pub use crate::failure::Failure;
pub use crate::server::{Server, serve};
pub use crate::values::{Empty, Segment};
#[cfg(feature = "entities")]
pub use crate::webhook::{JobBody, webhook};

/// Longest duration of a setting, so that no sum of times overflows.
const MAX_TIMEOUT: std::time::Duration = std::time::Duration::from_hours(365 * 24);

/// Handler for axum that returns the JavaScript module for pages: `router.route("/bridge.js", get(javascript))`.
///
/// A page needs this module for streams, because `EventSource` cannot send a token. Serve the page from the same origin
/// as the bridge, unless you add CORS. The module has two functions:
///
/// - `call(url, request, options)` returns the response, or throws a failure with the fields of a [`Failure`].
/// - `events(url, request, options)` yields the items of a stream, and throws its failure. With the option
///   `onReconnect`, it passes the failure to that function and starts a new stream, unless the request is invalid or
///   not permitted. A reconnect is always a gap.
///
/// The option `headers` can be an object, or a function if your tokens expire.
///
/// An integer of 2^53 or more arrives as a `BigInt`, and a request can contain one. A `Number` of that size may already be
/// rounded, so it is sent as a float, which an integer field rejects.
///
/// A stream ends when the user leaves its page, because the browser keeps that page and its connections. If the user returns,
/// that is a reconnect like any other.
///
/// The module has no dependencies, so a page with a build of its own can also copy it:
///
/// ```js
#[doc = include_str!("bridge.js")]
/// ```
#[allow(clippy::unused_async, reason = "a handler is an async function")]
pub async fn javascript() -> impl IntoResponse {
    ([(CONTENT_TYPE, "text/javascript; charset=utf-8")], include_str!("bridge.js"))
}

/// Target of the log events.
const TARGET: &str = "distribute::http";

const JSON: &str = "application/json";
const EVENT_STREAM: &str = "text/event-stream";

/// Locks a mutex whose value stays valid in a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The programs in the guide compile.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/http.md")]
struct Guide;
