//! Publish and subscribe for clusters of [`distribute`], with wildcards, latest values and recovery.
//!
//! A [`Feed`] carries values of one type under keys such as `eu/tea`. It needs no broker: each [`Publisher`] keeps its recent
//! values in memory, and the subscribing nodes read them from there.
//!
//! ```
//! use distribute::{Cookie, Node};
//! use distribute_feeds::Feed;
//!
//! const PRICES: Feed<u64> = Feed::new("shop.prices").keep_latest();
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), distribute::Error> {
//! let node = Node::member("shop@127.0.0.1:0", Cookie::generate()).start().await?;
//! let prices = PRICES.publisher(&node)?;
//! prices.publish("eu/tea", &499)?;
//!
//! let mut values = PRICES.subscribe(&node, "eu/*").await?.values(); // on any node
//! assert_eq!(values.next().await, Some(Ok(("eu/tea".to_owned(), 499))));
//! # node.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! | to read | use |
//! |---|---|
//! | each value, and the gaps between them | [`Subscription::values`] |
//! | a map of the latest values | [`Feed::latest`] |
//! | also removals, and the state of each publisher | [`Subscription`] |
//!
//! # Features
//!
//! - `guests` lets guests publish and subscribe through their gate. Both the guests and the gates need this feature.
//!   See `Feed::allow_publishing` and `Feed::allow_subscribing`.
//! - `metrics` exports the metrics below through the crate `metrics`.
//! - `aws-lc-rs`, which is the default, and `ring` select the TLS provider of [`distribute`].
//!
//! # Metrics
//!
//! Each metric has the labels `node` and `feed`. A subscribing node counts its gaps in `distribute_feeds_gaps_total`.
//! The label `reason` of that counter names the variant of [`Gap`]: `overrun`, `undecodable`, `publisher_lost` or
//! `reconnected`.
//!
//! A publishing node updates the following gauges every 5 seconds. If it has several publishers of one feed, each gauge
//! has the highest value among them. [`Publisher::stats`] returns the figures of a single publisher.
//!
//! | gauge | meaning |
//! |---|---|
//! | `distribute_feeds_lag` | Number of publications by which the slowest live subscriber is behind. |
//! | `distribute_feeds_history` | Number of publications in the history. A higher lag can cause a gap. |
//! | `distribute_feeds_subscribers` | Number of subscribing nodes. |
//! | `distribute_feeds_latest_bytes` | Memory of the latest values, which [`Feed::max_latest_size`] limits. |
//!
//! The log events of this crate have the target `distribute::feeds`.
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(test)]
extern crate strict_tokio as tokio;

// Handles of the user.
mod feed;
mod latest;
mod publisher;
mod subscription;

// Tasks.
#[cfg(feature = "guests")]
mod guests;
mod serve;
mod subscriber;
mod task;

// State that handles and tasks share.
#[cfg(feature = "metrics")]
mod metrics;
mod source;

// State machines without I/O.
mod log;
mod pager;
mod queue;
mod router;
mod window;

// Values.
mod error;
mod event;
mod item;
mod key;
mod pinger;
mod protocol;
mod resumption;
mod run;
pub mod stats;
mod tree;

use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};

pub use crate::error::FeedError;
pub use crate::event::{Change, FeedEvent, Gap};
pub use crate::feed::{Feed, FeedShapes};
pub use crate::latest::Latest;
pub use crate::publisher::{Flush, Publisher};
pub use crate::subscription::{Subscribe, Subscription, Values};

/// For the command-line tool and the bridge. Not part of the public API.
#[doc(hidden)]
pub mod __private {
    pub use crate::key::check_pattern;
    pub use crate::latest::{Progress, progress};
    pub use crate::protocol::{PUBLISHERS_PREFIX, STATS, SUBSCRIBERS_PREFIX};
    pub use crate::subscription::{poll_with_end, replays, untyped};
}

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Target of the log events.
const TARGET: &str = "distribute::feeds";

/// Locks a mutex. No code of the user that could leave its value half changed runs under these locks.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The programs in the guide compile and run.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/feeds.md")]
struct Guide;
