//! Events of entities.

use distribute::__companion::explain;
use distribute_entities::{Watch, WatchEvent};
use futures_util::{Stream, StreamExt};
use schemars::JsonSchema;
use serde::Serialize;

use crate::Failure;
use crate::warnings::{WarningLimit, warn_limited};

/// A change of a live view.
///
/// Requires the feature `entities`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
#[schemars(rename = "ViewOf{T}")]
#[non_exhaustive]
pub enum ViewEvent<T> {
    /// The view is current.
    Current {
        /// Its value.
        value: T,
    },
    /// The last value may be outdated, until the next one arrives.
    CutOff,
}

/// Returns the events of [`watch_events`](distribute_entities::EntityCall::watch_events). The cause of an outage is only logged.
///
/// Requires the feature `entities`.
pub fn view<T>(watch: Watch<WatchEvent<T>>) -> impl Stream<Item = Result<ViewEvent<T>, Failure>> {
    watch.map(|event| match event? {
        WatchEvent::Current(value) => Ok(ViewEvent::Current { value }),
        WatchEvent::CutOff(cause) => {
            warn_limited!(WarningLimit::admit_on_thread(), error = explain(&cause), "view is cut off");
            Ok(ViewEvent::CutOff)
        }
    })
}
