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
//! The manual is `docs/guide/http.md` in the package `distribute`. Enable the features `entities` and `feeds` if the
//! handlers use these crates.

// The builder, the server, and the work for one request.
mod bridge;
mod endpoint;
mod openapi;
mod request;
mod server;
mod slots;
mod stop;
mod stream;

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

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;

pub use crate::auth::{bearer_token, localhost};
pub use crate::bridge::Bridge;
pub use crate::failure::Failure;
pub use crate::server::serve;
pub use crate::values::{Empty, Segment};
#[cfg(feature = "entities")]
pub use crate::webhook::{JobBody, webhook};

/// Handler for axum that returns the JavaScript module for pages: `router.route("/bridge.js", get(javascript))`.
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

/// The programs in the guide compile.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/http.md")]
struct Guide;
