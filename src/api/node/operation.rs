use std::fmt;
use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::coop::cooperative;

use crate::config::LONGEST;
use crate::shared::Shared;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// An operation with a timeout. Await it; it starts at the first poll.
///
/// The method that returns it states the default timeout, and the result at the timeout. An operation owns its data, so
/// it can be stored and spawned.
#[must_use = "an operation starts when it is awaited"]
pub struct Operation<T> {
    timeout: Duration,
    has_own_timeout: bool,
    start: Box<dyn FnOnce(Duration, bool) -> BoxFuture<T> + Send>,
}

impl<T> Operation<T> {
    /// `start` receives the timeout, and returns a future that observes it.
    pub(crate) fn new<F>(default_timeout: Duration, start: impl FnOnce(Duration) -> F + Send + 'static) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        Self::with_choice(default_timeout, |timeout, _| start(timeout))
    }

    /// Like [`new`](Self::new). `start` also learns whether the caller has set the timeout.
    pub(crate) fn with_choice<F>(
        default_timeout: Duration,
        start: impl FnOnce(Duration, bool) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        let start = |timeout, is_own| Box::pin(cooperative(start(timeout, is_own))) as BoxFuture<T>;
        Self { timeout: default_timeout.min(LONGEST), has_own_timeout: false, start: Box::new(start) }
    }

    /// Sets the timeout. [`Duration::MAX`] means no timeout.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(LONGEST), has_own_timeout: true, ..self }
    }
}

impl<T: Send + 'static> Operation<T> {
    /// Waits for `future`, by default without a timeout. Returns `otherwise` at the timeout.
    pub(crate) fn wait(shared: &Arc<Shared>, otherwise: T, future: impl Future<Output = T> + Send + 'static) -> Self {
        let shared = shared.clone();
        Self::new(LONGEST, move |timeout| async move {
            // Without a timeout there is no timer, which would also advance a paused clock.
            if timeout == LONGEST {
                return future.await;
            }
            shared.in_runtime(|| tokio::time::timeout(timeout, future)).await.unwrap_or(otherwise)
        })
    }
}

impl<T> IntoFuture for Operation<T> {
    type Output = T;
    type IntoFuture = BoxFuture<T>;

    fn into_future(self) -> BoxFuture<T> {
        (self.start)(self.timeout, self.has_own_timeout)
    }
}

impl<T> fmt::Debug for Operation<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operation").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
