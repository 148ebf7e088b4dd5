//! Values that are closed exactly once.

use std::fmt;
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, PoisonError};

use crate::event_log::target;
use crate::util::tasks::spawn_boxed;

/// A value that is closed exactly once, when its owner ends for any reason.
///
/// Store it in the state of an [`Actor`](super::Actor). The resource is closed when it is dropped, and the state is
/// dropped when the actor stops, fails, panics or is killed, and when its node or runtime shuts down. A panic of the
/// closing function is caught.
///
/// Use it also for a helper actor that you spawn in [`started`](super::Actor::started). An actor continues when its
/// [`ActorRef`](super::ActorRef) is dropped, so each restart would otherwise add another helper.
/// `Resource::new(helper, |helper| helper.kill())` ends the helper with the state. That skips the helper's hook
/// `stopping`. To run the hook, also await the helper's [`stop`](super::ActorRef::stop) in the owner's `stopping`. For
/// a task, keep a `JoinSet` of tokio in the state instead.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::sync::{Arc, atomic::{AtomicU32, Ordering}};
/// use distribute::actor::{Resource, from_fn};
/// use distribute::{ActorContext, Cookie, Node};
///
/// async fn write(log: &mut Resource<Vec<u8>>, line: String, _: &ActorContext<String>) {
///     log.extend(line.bytes());
/// }
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let closed = Arc::new(AtomicU32::new(0));
/// let count = closed.clone();
/// let log = Resource::new(Vec::new(), move |_lines| drop(count.fetch_add(1, Ordering::Relaxed)));
/// let writer = node.spawn(from_fn(log, write)).await?;
/// writer.kill();
/// writer.wait().await;
/// assert_eq!(closed.load(Ordering::Relaxed), 1);
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// Here it ends a helper together with the state of the actor that has spawned it:
///
/// ```rust
/// use distribute::actor::Resource;
/// use distribute::{Actor, ActorRef, Node};
///
/// async fn spawn_helper<A: Actor>(node: &Node, helper: A) -> Result<Resource<ActorRef<A::Message>>, distribute::Error> {
///     Ok(Resource::new(node.spawn(helper).await?, |helper| helper.kill()))
/// }
/// ```
pub struct Resource<T> {
    /// `None` after it is closed.
    held: Option<Held<T>>,
}

struct Held<T> {
    value: T,
    /// The mutex only makes the type `Sync`.
    close: Mutex<Close<T>>,
}

type Close<T> = Box<dyn FnOnce(T) + Send>;

impl<T> Resource<T> {
    /// Creates a resource from a value and the function that closes it.
    pub fn new(value: T, close: impl FnOnce(T) + Send + 'static) -> Self {
        Self { held: Some(Held { value, close: Mutex::new(Box::new(close)) }) }
    }

    /// Closes the resource.
    pub fn close(self) {
        drop(self);
    }
}

impl<T: Send + 'static> Resource<T> {
    /// Closes the resource when a future completes, for example a [`Monitor`](crate::monitor::Monitor). If the current
    /// runtime shuts down first, the resource is closed then.
    ///
    /// # Panics
    /// Panics if called outside of a tokio runtime.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::actor::Resource;
    /// use distribute::{Cookie, Node};
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let owner = node.mailbox::<u64>();
    /// let (tell, closed) = tokio::sync::oneshot::channel();
    /// Resource::new(tell, |tell| drop(tell.send("closed"))).until(node.monitor(&owner));
    /// drop(owner);
    /// assert_eq!(closed.await, Ok("closed"));
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn until<F>(self, end: F)
    where
        F: Future + Send + 'static,
    {
        spawn_boxed(async move {
            let _held = self;
            let _ = end.await;
        });
    }
}

impl<T> Drop for Resource<T> {
    fn drop(&mut self) {
        let Some(Held { value, close }) = self.held.take() else { return };
        let close = close.into_inner().unwrap_or_else(PoisonError::into_inner);
        // The drop may be caused by a panic, and a second panic would abort the process.
        if catch_unwind(AssertUnwindSafe(|| close(value))).is_err() {
            tracing::warn!(target: target::ACTOR, "close function of a resource panicked");
        }
    }
}

impl<T> Deref for Resource<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.held.as_ref().expect("only `drop` takes the value").value
    }
}

impl<T> DerefMut for Resource<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.held.as_mut().expect("only `drop` takes the value").value
    }
}

impl<T: fmt::Debug> fmt::Debug for Resource<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resource").field("value", &**self).finish_non_exhaustive()
    }
}
