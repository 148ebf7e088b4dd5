//! Events of feeds.

use std::collections::{BTreeSet, VecDeque};
use std::task::Poll;

use distribute::{MailboxId, Message};
use distribute_feeds::__private::{Progress, poll_with_end, progress, replays};
use distribute_feeds::{Change, FeedEvent, Latest, Subscription};
use futures_util::{Stream, StreamExt, stream};
use schemars::JsonSchema;
use serde::Serialize;

use crate::Failure;

/// Number of ended publishers whose return a stream notices.
const MAX_ENDED: usize = 256;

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
    /// The client has the keys of all publishers. This follows the first keys, and each `incomplete`.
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
    /// All unreachable publishers have ended, or the client has caught up with them.
    Resumed,
    /// A publisher starts again, so the next values may repeat earlier ones. Clear a list of its values, or open the stream
    /// again.
    Reset,
}

/// Returns the events with which a client keeps a copy of a new map. A slow client skips replaced values.
///
/// Requires the feature `feeds`.
pub fn latest<T: Clone>(mut map: Latest<T>) -> impl Stream<Item = Result<LatestEvent<T>, Failure>> {
    let mut completeness = Completeness::New;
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
        let status = completeness.after_poll(progress(&map), change.is_some());
        if change.is_none() && status.is_none() {
            return Poll::Pending;
        }
        Poll::Ready(Some(stream::iter(change.into_iter().chain(status))))
    });
    until_shutdown(stream::iter([LatestEvent::Reset]).chain(changes.flatten()))
}

/// The state of the client's copy. A `u64` is the number of times that the map itself has become complete.
#[derive(Clone, Copy)]
enum Completeness {
    New,
    Incomplete,
    /// Has the number of changes that were unread when the map became complete, and still are. A busy map always has others.
    CatchingUp(u64, usize),
    Complete(u64),
}

impl Completeness {
    fn after_poll<T>(&mut self, progress: Progress, has_change: bool) -> Option<LatestEvent<T>> {
        let Progress { completions, unread } = progress;
        let (next, event) = match (*self, completions) {
            (Self::Complete(known), Some(present)) if known == present => return None,
            // The map may have been incomplete between two polls.
            (Self::Complete(_), Some(present)) if unread > 0 => {
                (Self::CatchingUp(present, unread), Some(LatestEvent::Incomplete))
            }
            (Self::Complete(_), Some(present)) => (Self::Complete(present), None),
            (Self::Incomplete, None) => return None,
            (_, None) => (Self::Incomplete, Some(LatestEvent::Incomplete)),
            (Self::CatchingUp(known, missing), Some(present)) if known == present => {
                Self::missing(present, unread.min(missing - usize::from(has_change)))
            }
            (_, Some(present)) => Self::missing(present, unread),
        };
        *self = next;
        event
    }

    fn missing<T>(completions: u64, changes: usize) -> (Self, Option<LatestEvent<T>>) {
        match changes {
            0 => (Self::Complete(completions), Some(LatestEvent::Complete)),
            _ => (Self::CatchingUp(completions, changes), None),
        }
    }
}

/// Returns each publication of a subscription, and the gaps. For a map, use [`latest`], which also removes the keys of a
/// publisher that has ended.
///
/// Requires the feature `feeds`.
pub fn values<T: Message>(mut subscription: Subscription<T>) -> impl Stream<Item = Result<ValueEvent<T>, Failure>> {
    let mut publishers = Publishers { replays: replays(&subscription), ..Publishers::default() };
    let events = stream::poll_fn(move |context| poll_with_end(&mut subscription, context));
    until_shutdown(events.flat_map(move |(event, has_ended)| {
        let events = publishers.translate(event, has_ended);
        stream::iter(events.into_iter().flatten())
    }))
}

#[derive(Default)]
struct Publishers {
    replays: bool,
    interrupted: BTreeSet<MailboxId>,
    /// A publisher that was cut off for long counts as ended, and then returns as a new one, with its history.
    ended: VecDeque<MailboxId>,
}

impl Publishers {
    fn translate<T>(&mut self, event: FeedEvent<T>, has_ended: bool) -> [Option<ValueEvent<T>>; 2] {
        let FeedEvent { publisher, change } = event;
        match change {
            Change::Value { key, value } => [self.on_return(&publisher), Some(ValueEvent::Value { key, value })],
            Change::Removed { key } => [self.on_return(&publisher), Some(ValueEvent::Removed { key })],
            Change::Gap(_) => [Some(ValueEvent::Gap), None],
            Change::Interrupted => {
                let is_first = self.interrupted.is_empty();
                self.interrupted.insert(publisher);
                [is_first.then_some(ValueEvent::Interrupted), None]
            }
            Change::Current => [self.on_resumed(&publisher), None],
            Change::Cleared if has_ended => {
                let resumed = self.on_resumed(&publisher);
                if self.replays {
                    self.remember(publisher);
                }
                [resumed, None]
            }
            Change::Cleared => [Some(ValueEvent::Reset), None],
        }
    }

    fn on_resumed<T>(&mut self, publisher: &MailboxId) -> Option<ValueEvent<T>> {
        let was_interrupted = self.interrupted.remove(publisher);
        (was_interrupted && self.interrupted.is_empty()).then_some(ValueEvent::Resumed)
    }

    fn remember(&mut self, publisher: MailboxId) {
        if self.ended.len() == MAX_ENDED {
            self.ended.pop_front();
        }
        self.ended.push_back(publisher);
    }

    fn on_return<T>(&mut self, publisher: &MailboxId) -> Option<ValueEvent<T>> {
        let index = self.ended.iter().position(|ended| ended == publisher)?;
        self.ended.remove(index);
        Some(ValueEvent::Reset)
    }
}

/// A feed ends only with its node. The event `end` would keep a client from reconnecting.
fn until_shutdown<T>(events: impl Stream<Item = T>) -> impl Stream<Item = Result<T, Failure>> {
    events.map(Ok).chain(stream::iter([Err(Failure::shutdown())]))
}
