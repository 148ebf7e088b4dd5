//! Events of feeds.

use std::collections::BTreeSet;
use std::task::Poll;

use distribute::Message;
use distribute_feeds::{Change, Latest, Subscription};
use futures_util::{Stream, StreamExt, stream};
use schemars::JsonSchema;
use serde::Serialize;

use crate::Failure;

/// A change of a map of latest values.
///
/// Requires the feature `feeds`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
#[schemars(rename = "LatestOf{T}")]
#[non_exhaustive]
pub enum LatestEvent<T> {
    /// The first event. Clear the map, because keys may have been removed since an earlier stream.
    Reset,
    /// A key is new or has changed.
    Value {
        /// The key.
        key: String,
        /// Its value.
        value: T,
        /// Whether all publishers of the key are unreachable.
        is_outdated: bool,
    },
    /// A key was removed.
    Removed {
        /// The key.
        key: String,
    },
    /// Keys may be missing, for example because a publisher is unreachable.
    Incomplete,
    /// The map has caught up with all publishers again.
    Complete,
}

/// A publication, or a gap between publications.
///
/// Requires the feature `feeds`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
#[schemars(rename = "ValueOf{T}")]
#[non_exhaustive]
pub enum ValueEvent<T> {
    /// A value was published.
    Value {
        /// The key.
        key: String,
        /// The value.
        value: T,
    },
    /// A key was removed.
    Removed {
        /// The key.
        key: String,
    },
    /// Publications may be missing before the next one.
    Gap,
    /// A publisher is unreachable, so its publications are late.
    Interrupted,
    /// All unreachable publishers have returned or ended.
    Resumed,
}

/// Returns the events with which a client keeps a copy of a new map. A slow client skips replaced values.
///
/// Requires the feature `feeds`.
pub fn latest<T: Clone>(mut map: Latest<T>) -> impl Stream<Item = Result<LatestEvent<T>, Failure>> {
    let mut is_complete = true;
    let changes = stream::poll_fn(move |context| {
        // The poll comes first, so that each later change of the map wakes the task.
        let change = match map.poll_next_unpin(context) {
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some((key, Some(value)))) => {
                Some(LatestEvent::Value { is_outdated: map.is_outdated(&key), key, value })
            }
            Poll::Ready(Some((key, None))) => Some(LatestEvent::Removed { key }),
            Poll::Pending => None,
        };
        let was_complete = std::mem::replace(&mut is_complete, map.is_complete());
        let status = match (was_complete, is_complete) {
            (true, false) => Some(LatestEvent::Incomplete),
            (false, true) => Some(LatestEvent::Complete),
            _ if change.is_none() => return Poll::Pending,
            _ => None,
        };
        Poll::Ready(Some(stream::iter(change.into_iter().chain(status))))
    });
    until_shutdown(stream::iter([LatestEvent::Reset]).chain(changes.flatten()))
}

/// Returns each publication of a subscription, and the gaps. For a map, use [`latest`], which also removes the keys of a
/// publisher that has ended.
///
/// Requires the feature `feeds`.
pub fn values<T: Message>(subscription: Subscription<T>) -> impl Stream<Item = Result<ValueEvent<T>, Failure>> {
    let mut interrupted = BTreeSet::new();
    until_shutdown(subscription.flat_map(move |event| {
        let status = if let Change::Interrupted = event.change {
            let is_first = interrupted.is_empty();
            interrupted.insert(event.publisher);
            is_first.then_some(ValueEvent::Interrupted)
        } else {
            let was_interrupted = interrupted.remove(&event.publisher);
            (was_interrupted && interrupted.is_empty()).then_some(ValueEvent::Resumed)
        };
        let change = match event.change {
            Change::Value { key, value } => Some(ValueEvent::Value { key, value }),
            Change::Removed { key } => Some(ValueEvent::Removed { key }),
            Change::Gap(_) => Some(ValueEvent::Gap),
            Change::Interrupted | Change::Current | Change::Cleared => None,
        };
        stream::iter(status.into_iter().chain(change))
    }))
}

/// A feed ends only with its node. The event `end` would keep a client from reconnecting.
fn until_shutdown<T>(events: impl Stream<Item = T>) -> impl Stream<Item = Result<T, Failure>> {
    events.map(Ok).chain(stream::iter([Err(Failure::shutdown())]))
}
