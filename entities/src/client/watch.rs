//! Live views: the results of a method as a stream.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use distribute::__companion::{Sendable, bare_envelope};
use distribute::error::{CallError, SendError};
use distribute::message::Envelope;
use distribute::{Message, Node};
use futures_util::{Stream, StreamExt, stream};
use serde::{Deserialize, Serialize};

use super::shared_watch::{Source, WatchEvent, WatchId, Watcher};
use super::{CallFuture, EntityCall, Options};
use crate::lock;

impl<R: Sendable> EntityCall<R> {
    /// Watches a method with `&self`. The stream returns its present result, and then each different one after a save.
    ///
    /// A watcher never delays the entity. It skips to the latest result if the state changes faster than the watcher
    /// reads, or more than once per round trip. If each change counts, keep a list of them in the state. A result with
    /// a `HashMap` or `HashSet` needs `PartialEq` to be recognized as unchanged.
    ///
    /// The stream continues through moves, crashes and outages. Each result is that of a call, so it is saved and never
    /// older than the one before. The exception is a host with [`save_every`](crate::Hosting::save_every), where a
    /// watch can show a change that a crash then loses. [`Watch::next`] lists the errors that end the stream.
    ///
    /// # Cost
    /// Equal watches of a node share one stream from the host, and one call after each change. The
    /// [`timeout`](Self::timeout) applies to each of these calls. If it expires, the next call gets more time.
    ///
    /// While nothing changes, a watch sends no requests, and it does not keep the entity in memory. If the host has
    /// reached its [limit of streams](distribute::config::RpcConfig::max_streams), the watch instead calls the method
    /// once or twice per second.
    pub fn watch(self) -> Watch<R> {
        let next = |mut watcher: Watcher| async move {
            let (result, node) = watcher.next().await?;
            Ok((decode(&result, &node)?, watcher))
        };
        Watch::new(Box::new(|| self.join()), next, present)
    }

    /// Like [`watch`](Self::watch), but also reports when the node is cut off from the entity, and waits for the first result
    /// without a limit.
    ///
    /// With the default settings, [`CutOff`](WatchEvent::CutOff) follows about 10 s after the path or all hosts have failed.
    /// It may be the first event. The next one is the present result, also if that has not changed.
    ///
    /// # Example
    /// A gate can take its list of revoked guests from an entity instead of a file. Each gate watches the list, and
    /// reports an error while it is cut off. It keeps its last list during that time, so it still admits the guests
    /// that were revoked since. This needs the feature `guests` of `distribute`.
    ///
    /// ```
    /// use std::time::SystemTime;
    ///
    /// use distribute::guest::{Gate, Revocations};
    /// use distribute::{Message, NodeName};
    /// use distribute_entities::{Entities, WatchEvent, entity};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Default, Serialize, Deserialize, Message)]
    /// #[message(tag = "fleet.stolen")]
    /// struct Stolen(Revocations);
    ///
    /// #[entity]
    /// impl Stolen {
    ///     fn revoke(&mut self, guest: NodeName) {
    ///         self.0.revoke(&guest, SystemTime::now()); // the clock that dates credentials, also in a simulation
    ///     }
    ///
    ///     fn list(&self) -> Revocations {
    ///         self.0.clone()
    ///     }
    /// }
    ///
    /// async fn follow_revocations(gate: &Gate) -> Result<(), distribute::Error> {
    ///     let mut events = Entities::<Stolen>::new(gate.member()).get("all").list().watch_events();
    ///     while let Some(event) = events.next().await {
    ///         match event.inspect_err(|error| gate.set_revocations_error(error))? {
    ///             WatchEvent::Current(list) => gate.set_revocations(list),
    ///             WatchEvent::CutOff(cause) => gate.set_revocations_error(cause),
    ///         }
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn watch_events(self) -> Watch<WatchEvent<R>> {
        let next = |mut watcher: Watcher| async move {
            let event = match watcher.next_event().await? {
                WatchEvent::Current((result, node)) => WatchEvent::Current(decode(&result, &node)?),
                WatchEvent::CutOff(cause) => WatchEvent::CutOff(cause),
            };
            Ok((event, watcher))
        };
        let present_event = |watcher: &Watcher| match watcher.outage() {
            Some(cause) => Some(WatchEvent::CutOff(cause)),
            None => present(watcher).map(WatchEvent::Current),
        };
        Watch::new(Box::new(|| self.join()), next, present_event)
    }

    fn join(self) -> Result<Watcher, CallError> {
        let Some(view) = &self.view else {
            let reason = "only a method with `&self` can be watched".to_owned();
            return Err(CallError::Refused { method: self.client.router.kind.to_owned(), reason, is_permanent: true });
        };
        let arguments = (view.encode_arguments)(&self.arguments).map_err(SendError::from)?.to_bytes();
        let id =
            WatchId { method: (view.method)(), key: self.client.key.clone(), arguments, timeout: self.options.timeout };
        Watcher::new(id, self.client.clone(), Box::new(self))
    }
}

type Join = Box<dyn FnOnce() -> Result<Watcher, CallError> + Send>;

/// The stream and [`Watch::get`] share it, because either of them may start the watch.
enum Stage {
    New(Join),
    Started(Result<Watcher, CallError>),
}

impl Stage {
    fn watcher(&mut self) -> Result<Watcher, CallError> {
        let watcher = match std::mem::replace(self, Self::Started(Err(CallError::Panicked))) {
            Self::New(join) => join(),
            Self::Started(watcher) => watcher,
        };
        *self = Self::Started(watcher.clone());
        watcher
    }
}

fn present<R: Sendable>(watcher: &Watcher) -> Option<R> {
    let (result, node) = watcher.present()?;
    decode(&result, &node).ok()
}

/// Watchers share a result in its encoded form, because it need not be `Clone`.
#[derive(Serialize, Deserialize)]
struct Shared<R>(R);

impl<R: Sendable> Message for Shared<R> {
    const TAG: &'static str = "output";
    const VERSION: u32 = 1;
}

fn decode<R: Sendable>(result: &Envelope, node: &Node) -> Result<R, CallError> {
    Ok(result.decode_on::<Shared<R>>(node).map_err(SendError::from)?.0)
}

impl<R: Sendable> Source for EntityCall<R> {
    fn read(&self, timeout: Duration, is_first: bool) -> CallFuture<Envelope> {
        let is_refresh = !is_first && self.view.as_ref().is_some_and(|view| view.has_timers);
        let options = Options { timeout, retry: None, is_idempotent: true, is_refresh };
        let call = (self.start)(self.client.clone(), self.arguments.clone(), options);
        Box::pin(async move { Ok(bare_envelope(&Shared(call.await?)).map_err(SendError::from)?) })
    }

    fn is_equal(&self, one: &Envelope, other: &Envelope, node: &Node) -> bool {
        let (Some(view), Ok(one), Ok(other)) = (&self.view, decode(one, node), decode(other, node)) else {
            return false;
        };
        (view.is_equal)(&one, &other)
    }
}

type Results<R> = Pin<Box<dyn Stream<Item = Result<R, CallError>> + Send>>;

/// The results of a [watched](EntityCall::watch) method. Also a [`Stream`]. It starts with its first read, which needs a tokio
/// runtime, and does not keep the node running.
#[must_use = "a watch starts when it is read"]
pub struct Watch<R> {
    /// The mutex only makes the type `Sync`.
    results: Mutex<Results<R>>,
    /// The stream owns it, so the watch ends after an error.
    stage: Weak<Mutex<Stage>>,
    present: fn(&Watcher) -> Option<R>,
}

impl<R: 'static> Watch<R> {
    fn new<F>(join: Join, next: fn(Watcher) -> F, present: fn(&Watcher) -> Option<R>) -> Self
    where
        F: Future<Output = Result<(R, Watcher), CallError>> + Send + 'static,
    {
        let owned = Arc::new(Mutex::new(Stage::New(join)));
        let stage = Arc::downgrade(&owned);
        let results = stream::try_unfold((owned, None::<Watcher>), move |(stage, watcher)| async move {
            let watcher = watcher.map_or_else(|| lock(&stage).watcher(), Ok)?;
            let (result, watcher) = next(watcher).await?;
            Ok(Some((result, (stage, Some(watcher)))))
        });
        Self { results: Mutex::new(Box::pin(results.fuse())), stage, present }
    }
}

impl<R> Watch<R> {
    /// Returns the latest result that this node has, without waiting. It follows the entity also if nothing calls
    /// [`next`](Self::next), and takes no item from that stream. Each call decodes the result.
    ///
    /// Returns `None` before the first result, so await `next` once at the start. It is also `None` after an error that `next`
    /// would return. During an outage, a [`watch`](EntityCall::watch) keeps its last result, and
    /// [`watch_events`](EntityCall::watch_events) has `CutOff`.
    pub fn get(&self) -> Option<R> {
        let stage = self.stage.upgrade()?;
        let watcher = lock(&stage).watcher().ok()?;
        (self.present)(&watcher)
    }

    /// Waits for the next result. Returns `None` only after an error.
    ///
    /// # Errors
    /// The error of the [call](EntityCall#errors) if it is permanent, if the method panics, if the node has stopped, or if
    /// [`watch`](EntityCall::watch) has no first result within its timeout, or within 30 s if that is longer.
    /// `Refused` for a method with `&mut self`, which does not run.
    ///
    /// # Cancel safety
    /// No result is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<R, CallError>> {
        StreamExt::next(self).await
    }
}

impl<R> Stream for Watch<R> {
    type Item = Result<R, CallError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        lock(&self.results).as_mut().poll_next(context)
    }
}

impl<R> fmt::Debug for Watch<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}
