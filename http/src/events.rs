//! Streams for [`Bridge::events`](crate::Bridge::events). Each item is a JSON object whose field `type` names its variant, such
//! as `{"type": "removed", "key": "north/oslo"}`.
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
