//! Waiting for a signal of the operating system, and for the end of a node.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::sleep;

use crate::api::node::handle::Node;
use crate::api::outline::outline;
use crate::error::StopError;
use crate::event_log::target;
use crate::shared::lifecycle::Failure;

/// Time in which a second signal counts as the first one. `timeout`, for example, signals both its child and its group.
const ECHO_TIME: Duration = Duration::from_millis(50);

/// Returns a future that ends at SIGTERM or Ctrl-C. On Windows, it ends at Ctrl-C or when the console closes.
///
/// Use it if your program has a loop or a server of its own, or waits before it serves. Otherwise
/// [`Node::run_until_signal`] is shorter.
///
/// The call installs the handlers, so the future also notices a signal that precedes its first poll. **Call it before any
/// long wait.** Until then, a signal ends the process without a shutdown, and process 1 of a container ignores it. The
/// handlers stay after the future is dropped, so these signals never again end the process by themselves.
///
/// ```no_run
/// use distribute::node::stop_signal;
/// use distribute::{Error, Node};
///
/// async fn work(node: &Node) -> Result<(), Error> {
///     node.ready().await?; // waits for the cluster
///     Ok(node.stopped().await?)
/// }
///
/// #[tokio::main]
/// async fn main() -> Result<(), Error> {
///     let signal = stop_signal()?;
///     let node = Node::from_env()?.start().await?;
///     let result = tokio::select! {
///         () = signal => Ok(()),
///         result = work(&node) => result,
///     };
///     node.shutdown().await;
///     result
/// }
/// ```
///
/// # Errors
/// [`StopError::Signal`] if the system refuses a handler.
///
/// # Panics
/// Panics outside of a tokio runtime with I/O.
///
/// # Cancel safety
/// A signal is not lost while the future exists, so a loop can pin it and poll it in each `select!`.
#[doc(alias = "SIGTERM")]
#[doc(alias = "ctrl_c")]
pub fn stop_signal() -> Result<impl Future<Output = ()> + Send + 'static, StopError> {
    listen().map(outline).map_err(StopError::Signal)
}

fn listen() -> io::Result<impl Future<Output = ()> + Send + Sync> {
    #[cfg(unix)]
    let (mut terminate, mut interrupt) = {
        use tokio::signal::unix::{SignalKind, signal};
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
    };
    #[cfg(windows)]
    let (mut terminate, mut interrupt) = (tokio::signal::windows::ctrl_close()?, tokio::signal::windows::ctrl_c()?);
    Ok(async move {
        tokio::select! {
            biased;
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

impl Node {
    /// Waits for SIGTERM or Ctrl-C, and then runs the [`shutdown`](Self::shutdown). It also returns if the node stops
    /// for another reason.
    ///
    /// Return its error from `main`, so that a supervisor restarts the process. The call installs the handlers of
    /// [`stop_signal`]. If your program first waits for its cluster or a store, use that function instead.
    ///
    /// ```no_run
    /// #[tokio::main]
    /// async fn main() -> Result<(), distribute::Error> {
    ///     let node = distribute::Node::from_env()?.start().await?;
    ///     node.run_until_signal().await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// The errors of [`stopped`](Self::stopped) and of [`stop_signal`]. [`StopError::Interrupted`] if a second signal
    /// arrives during the shutdown.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime with I/O.
    ///
    /// # Cancel safety
    /// If the future is dropped, a shutdown that has begun continues as [`shutdown`](Self::shutdown) describes.
    pub fn run_until_signal(&self) -> impl Future<Output = Result<(), StopError>> + Send + 'static {
        self.clone().run_until(stop_signal())
    }

    /// Keeps the code [in the library](crate::api::outline).
    fn run_until(
        self,
        signal: Result<impl Future<Output = ()> + Send + 'static, StopError>,
    ) -> Pin<Box<dyn Future<Output = Result<(), StopError>> + Send>> {
        Box::pin(async move {
            let signal = signal?;
            tokio::select! {
                biased;
                result = self.stopped() => return result,
                () = signal => tracing::debug!(target: target::NODE, "signal received"),
            }
            tokio::select! {
                biased;
                () = self.shutdown().into_future() => self.stopped().await,
                result = second_signal() => result.and(Err(StopError::Interrupted)),
            }
        })
    }

    /// Waits until this node has stopped. The future neither stops the node nor keeps it running.
    ///
    /// It succeeds after a [`shutdown`](Self::shutdown), and after the last `Node` was dropped. See [`stop_signal`] for
    /// an example.
    ///
    /// # Errors
    /// [`StopError::Superseded`] or [`StopError::Aborted`] if the node has stopped by itself.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the node.
    pub fn stopped(&self) -> impl Future<Output = Result<(), StopError>> + Send + 'static {
        let shared = self.shared().clone();
        outline(async move {
            shared.stopped().await;
            match shared.lifecycle.failure() {
                None => Ok(()),
                Some(Failure::Superseded(by)) => Err(StopError::Superseded(by.clone())),
                Some(Failure::Aborted) => Err(StopError::Aborted),
            }
        })
    }
}

async fn second_signal() -> Result<(), StopError> {
    sleep(ECHO_TIME).await;
    stop_signal()?.await;
    Ok(())
}
