//! Streams for [`Bridge::events`](crate::Bridge::events) that follow a live view or a feed.
//!
//! Requires the feature `entities` or `feeds`.
//!
//! Each item is a JSON object whose field `type` names its variant, such as `{"type": "removed", "key": "north/oslo"}`.
//!
//! | adapter | `type` | other fields | meaning |
//! |---|---|---|---|
//! | `view` | `current` | `value` | The present value of the view. |
//! | | `cut_off` | | The last value may be outdated, until the next one arrives. |
//! | `latest` | `reset` | | The first item. The client clears its map. |
//! | | `value` | `key`, `value`, `is_outdated` | A key is new or has changed. |
//! | | `removed` | `key` | A key was removed. |
//! | | `incomplete` | | Keys may be missing, until `complete` arrives. |
//! | | `complete` | | The client has all keys, after the first ones or after `incomplete`. |
//! | `values` | `value` | `key`, `value` | A value was published. |
//! | | `removed` | `key` | A key was removed. |
//! | | `gap` | | Publications may be missing before the next one. |
//! | | `reset` | | A publisher starts again, so the next values may repeat earlier ones. |
//! | | `interrupted` | | A publisher is unreachable, until `resumed` arrives. |
//! | | `resumed` | | All unreachable publishers have ended, or the client has caught up with them. |
//!
//! These streams never send `end`. A client that reconnects starts a new stream, and misses the values in between.

#[cfg(feature = "feeds")]
mod feeds;
#[cfg(feature = "entities")]
mod view;

#[cfg(feature = "feeds")]
pub use self::feeds::{LatestEvent, ValueEvent, latest, values};
#[cfg(feature = "entities")]
pub use self::view::{ViewEvent, view};
