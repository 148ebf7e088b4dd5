//! A map of latest values, and the task that keeps it current.

mod confirmations;
mod row;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use distribute::{MailboxId, Message, Node};
use futures_core::Stream;
use tokio::task::{JoinSet, coop};

use self::table::{Details, Table};
use crate::error::FeedError;
use crate::event::{Change, FeedEvent, Gap};
use crate::lock;
use crate::pinger::Pinger;
use crate::subscription::{Subscribe, Subscription};
use crate::task::Task;

/// The latest value of each key that matches a pattern, created by [`Feed::latest`](crate::Feed::latest).
///
/// A task keeps the map current until it is dropped, so it need not be polled. Put it into an `Arc` to share it. It is
/// also a [`Stream`] of its [changes](Self::next). A key whose value this build cannot decode is missing, and makes
/// the map [incomplete](Self::is_complete).
///
/// # Unreachable publishers
///
/// When a publisher is cut off or has crashed, its values stay in the map and become [outdated](Self::is_outdated).
/// With default settings, this takes about 5 to 11 seconds. The values become current again when the publisher returns.
///
/// The values of a crashed publisher are removed when its node restarts with the same name and port. Otherwise they
/// stay until the cluster forgets the dead node, which is 10 minutes after its death by default
/// (`membership.dead_retention` in the configuration). So give the node of a publisher a fixed port.
///
/// # Several publishers of one key
///
/// The map has a key while any publisher has it. Among several values, it prefers the one that it has received last
/// from a publisher that it can reach. Publishers have no common order, so two nodes may then show different values.
///
/// When a publisher removes the newer value or ends, the older value of another publisher returns only if the node of
/// that publisher responds. This keeps the replaced values of a dead publisher from reappearing.
///
/// # Slow paths
///
/// If the path to a publisher cannot carry all updates, the map skips the values that have been replaced in the
/// meantime. The age of a value is then a few round trips, plus the time to send each changed key once over this map's
/// share of the path.
///
/// The maps of one node that have the same pattern share one copy of each value. Maps with different patterns divide
/// the path among them, and so do all maps of a guest. A map gets only a small share while a [`Subscription`] of its
/// node to the same keys is behind, because that subscription needs each value.
#[must_use = "dropping the map ends its subscription"]
pub struct Latest<T> {
    shared: Arc<Mutex<Shared<T>>>,
    _task: Task,
}

struct Shared<T> {
    table: Table<T>,
    reader: Option<Waker>,
    has_stopped: bool,
}

/// The task's handle. Dropping it ends the changes, also after a panic of a decoder.
struct Writer<T>(Arc<Mutex<Shared<T>>>);

/// Changes the map, and then wakes its reader.
fn change<T, R>(shared: &Mutex<Shared<T>>, change: impl FnOnce(&mut Shared<T>) -> R) -> R {
    let mut shared = lock(shared);
    let result = change(&mut shared);
    let reader = shared.reader.take();
    drop(shared);
    reader.into_iter().for_each(Waker::wake);
    result
}

impl<T> Drop for Writer<T> {
    fn drop(&mut self) {
        change(&self.0, |shared| shared.has_stopped = true);
    }
}

impl<T: Message> Latest<T> {
    pub(crate) async fn start(node: &Node, subscribe: Subscribe<T>) -> Result<Self, FeedError> {
        let pinger = Arc::new(Pinger::new(&subscribe.options));
        let (mut events, publishers) = subscribe.for_map().start().await?;
        let mut awaited = BTreeSet::from_iter(publishers);
        let mut table = Table::new();
        while !awaited.is_empty() {
            let (event, details) = next_event(&mut events).await.ok_or(FeedError::Shutdown)?;
            // A publisher that overruns a map may stay faster than the path.
            if details.has_ended
                || matches!(event.change, Change::Current | Change::Interrupted | Change::Gap(Gap::Overrun))
            {
                awaited.remove(&event.publisher);
            }
            table.apply(event, details);
        }
        let shared = Arc::new(Mutex::new(Shared { table, reader: None, has_stopped: false }));
        Ok(Self { _task: Task::spawn(node, keep_current(pinger, events, Writer(shared.clone()))), shared })
    }
}

async fn next_event<T: Message>(events: &mut Subscription<T>) -> Option<(FeedEvent<T>, Details)> {
    let (event, mut details) = poll_fn(|context| events.poll_event(context, Details::of)).await?;
    details.lacks_latest = matches!(event.change, Change::Current) && events.lacks_latest(&event.publisher);
    Some((event, details))
}

async fn keep_current<T: Message>(pinger: Arc<Pinger>, mut events: Subscription<T>, writer: Writer<T>) {
    let mut pings = JoinSet::new();
    let mut to_confirm = lock(&writer.0).table.take_to_confirm();
    loop {
        for publisher in to_confirm {
            let pinger = pinger.clone();
            pings.spawn(async move { (pinger.responds(publisher.node()).await, publisher) });
        }
        let input = tokio::select! {
            biased;
            Some(Ok((has_responded, publisher))) = pings.join_next(), if !pings.is_empty() => {
                if has_responded { Input::Confirmed(publisher) } else { Input::Overdue(publisher) }
            }
            event = next_event(&mut events) => match event {
                Some((event, details)) => Input::Event { event, details },
                None => return,
            },
        };
        to_confirm = change(&writer.0, |Shared { table, .. }| {
            match input {
                Input::Event { event, details } => table.apply(event, details),
                Input::Confirmed(publisher) => table.on_confirmed(&publisher),
                Input::Overdue(publisher) => table.on_confirmation_overdue(&publisher),
            }
            table.take_to_confirm()
        });
    }
}

enum Input<T> {
    Event { event: FeedEvent<T>, details: Details },
    Confirmed(MailboxId),
    Overdue(MailboxId),
}

impl<T: Clone> Latest<T> {
    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Option<T> {
        lock(&self.shared).table.get(key).cloned()
    }

    /// Returns a copy of all keys and values.
    pub fn to_map(&self) -> BTreeMap<String, T> {
        lock(&self.shared).table.iter().map(|(key, value)| (key.to_owned(), value.clone())).collect()
    }

    /// Returns whether the map has a key, but all publishers of it are interrupted, or this node has stopped.
    ///
    /// This says nothing about the age of a value: a key that a reachable publisher has stopped updating is not
    /// outdated. Put a time into the value if its age matters.
    pub fn is_outdated(&self, key: &str) -> bool {
        let shared = lock(&self.shared);
        shared.table.is_outdated(key) || shared.has_stopped && shared.table.get(key).is_some()
    }

    /// Returns whether the map has caught up with each publisher that it knows. Check this before you rely on the
    /// absence of a key.
    ///
    /// The map is incomplete while a publisher is unresponsive, still sends its keys, adds keys faster than the path
    /// carries them, lacks `keep_latest`, or has a value that this build cannot decode. It is also incomplete after this
    /// node has stopped. A missing key may then exist.
    /// [`next`](Self::next) returns only for keys, and not when the result of this method changes.
    ///
    /// The map knows no publisher whose node was declared dead before this node first subscribed.
    pub fn is_complete(&self) -> bool {
        let shared = lock(&self.shared);
        shared.table.is_complete() && !shared.has_stopped
    }

    /// Waits for a key that has changed since it was last returned, and returns it with its value, or with `None` if it is
    /// removed. Returns `None` only after the node has stopped.
    ///
    /// At first, all keys count as changed. A key also changes when it becomes outdated or current again. A slow reader skips
    /// the values in between, and gets the keys in turn.
    ///
    /// # Cancel safety
    /// No change is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<(String, Option<T>)> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

/// The state of a map at one moment, for a reader that keeps a copy of it.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// The number of times that the map has become complete, or `None` while it is incomplete.
    pub completions: Option<u64>,
    /// Number of the keys that [`Latest::next`] returns before each key that changes later.
    pub unread: usize,
}

/// Returns the progress of a map.
pub fn progress<T>(map: &Latest<T>) -> Progress {
    let shared = lock(&map.shared);
    Progress {
        completions: shared.table.completions().filter(|_| !shared.has_stopped),
        unread: shared.table.changed_keys(),
    }
}

impl<T: Clone> Stream for Latest<T> {
    type Item = (String, Option<T>);

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let budget = ready!(coop::poll_proceed(context));
        let mut shared = lock(&self.shared);
        let Some(key) = shared.table.take_change() else {
            shared.reader = Some(context.waker().clone());
            return if shared.has_stopped { Poll::Ready(None) } else { Poll::Pending };
        };
        budget.made_progress();
        Poll::Ready(Some((key.to_string(), shared.table.get(&key).cloned())))
    }
}

impl<T> fmt::Debug for Latest<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Latest").finish_non_exhaustive()
    }
}
