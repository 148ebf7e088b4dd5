//! Waiting for a signal of the operating system, and for the end of a node.

mod listening;

use std::fmt::Display;
use std::future::pending;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use self::listening::{Waiter, further_signal, listen};
use crate::api::node::handle::Node;
use crate::api::outline::outline;
use crate::error::StopError;
use crate::event_log::target;
use crate::shared::lifecycle::Failure;

/// Keeps the code [in the library](crate::api::outline).
type Stopping = Pin<Box<dyn Future<Output = Result<(), StopError>> + Send>>;

/// Time in which a second signal counts as the first one. `timeout`, for example, signals both its child and its group.
const ECHO_TIME: Duration = Duration::from_millis(50);

/// Returns a future that ends at a signal to stop. Use it for a server of your own; [`Node::run`] stops a node.
///
/// On Unix, the signals are SIGTERM and SIGINT. On Linux, SIGHUP is one too, unless it is ignored as under `nohup`, or the program
/// has installed a handler for it before. On Windows, they are Ctrl-C, Ctrl-Break and the closing of the console.
///
/// The first call installs the handlers. Until then, a signal ends the process without a shutdown, and process 1 of a container
/// ignores it. From then on, no signal is lost: one that arrives while no such future exists ends the next one.
///
/// ```no_run
/// # async fn serve() {}
/// # async fn run() -> Result<(), distribute::Error> {
/// let signal = distribute::node::stop_signal()?;
/// tokio::select! {
///     () = signal => {}
///     () = serve() => {}
/// }
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`StopError::Signal`] if the system refuses a handler.
///
/// # Panics
/// Panics outside of a tokio runtime with I/O.
///
/// # Cancel safety
/// If the future is dropped before it has ended, the next one gets the signal.
#[doc(alias = "SIGTERM")]
#[doc(alias = "ctrl_c")]
pub fn stop_signal() -> Result<impl Future<Output = ()> + Send + 'static, StopError> {
    listen(Waiter::Program).map(outline).map_err(StopError::Signal)
}

impl Node {
    /// Runs the work of a program until it ends or a [signal](stop_signal) arrives, and then runs the
    /// [`shutdown`](Self::shutdown). It also returns if the node stops for another reason.
    ///
    /// After a signal, the work continues until the node has stopped, and is dropped then. An error that it returns meanwhile is
    /// only logged, because the shutdown lets waits and calls fail. Return the result from `main`, so that a supervisor restarts a
    /// failed process.
    ///
    /// ```no_run
    /// #[tokio::main]
    /// async fn main() -> Result<(), distribute::Error> {
    ///     let node = distribute::Node::from_env()?.start().await?;
    ///     node.run(async {
    ///         node.ready().await?;
    ///         // Serve, host and work here.
    ///         Ok(node.stopped().await?)
    ///     })
    ///     .await
    /// }
    /// ```
    ///
    /// # Errors
    /// The errors of [`stopped`](Self::stopped) and of [`stop_signal`], or else that of the work. [`StopError::Interrupted`] if a
    /// second signal arrives during the shutdown.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime with I/O.
    ///
    /// # Cancel safety
    /// If the future is dropped, a shutdown that has begun continues as [`shutdown`](Self::shutdown) describes.
    pub fn run<E, W>(&self, work: W) -> impl Future<Output = Result<(), E>> + use<E, W>
    where
        E: From<StopError> + Display,
        W: Future<Output = Result<(), E>>,
    {
        let node = self.clone();
        let signal = listen(Waiter::Node).map(outline).map_err(StopError::Signal);
        async move {
            let mut work = pin!(work);
            let result = tokio::select! {
                biased;
                () = signal? => None,
                result = &mut work => Some(result),
                _ = node.end() => Some(Ok(())),
            };
            if let Some(result) = result {
                node.stop_in_order(false).await?;
                return result;
            }
            let finish = async {
                if let Err(error) = work.await {
                    tracing::info!(target: target::NODE, error = error.to_string(), "work has failed during the shutdown");
                }
                pending().await
            };
            tokio::select! {
                biased;
                never = finish => never,
                result = node.stop_in_order(true) => Ok(result?),
            }
        }
    }

    /// Like [`run`](Self::run), for a program that has finished starting and has no further work.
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
    /// The errors of [`run`](Self::run).
    ///
    /// # Panics
    /// Panics outside of a tokio runtime with I/O.
    ///
    /// # Cancel safety
    /// As for [`run`](Self::run).
    pub fn run_until_signal(&self) -> impl Future<Output = Result<(), StopError>> + Send + 'static {
        Box::pin(self.run(self.stopped())) as Stopping
    }

    /// Runs the shutdown, unless a further signal ends the wait for it.
    fn stop_in_order(&self, has_signal: bool) -> Stopping {
        let node = self.clone();
        let interruption = async move {
            if !has_signal {
                listen(Waiter::Node).map_err(StopError::Signal)?.await;
            }
            tracing::debug!(target: target::NODE, "signal received");
            sleep(ECHO_TIME).await;
            further_signal().await.map_err(StopError::Signal)?;
            Err(StopError::Interrupted)
        };
        Box::pin(async move {
            tokio::select! {
                biased;
                () = node.shutdown().into_future() => node.end().await,
                result = interruption => result,
            }
        })
    }

    /// Waits until this node has stopped. The future neither stops the node nor keeps it running.
    ///
    /// It succeeds after a [`shutdown`](Self::shutdown), and after the last `Node` was dropped. See [`run`](Self::run) for
    /// an example.
    ///
    /// A program that awaits this has finished starting, so `distribute ready` succeeds from then on if the node
    /// [is serving](Self::is_serving).
    ///
    /// # Errors
    /// [`StopError::Superseded`] or [`StopError::Aborted`] if the node has stopped by itself.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the node.
    pub fn stopped(&self) -> impl Future<Output = Result<(), StopError>> + Send + 'static {
        let (shared, end) = (self.shared().clone(), self.end());
        outline(async move {
            shared.has_program_started.store(true, Ordering::Relaxed);
            end.await
        })
    }

    fn end(&self) -> impl Future<Output = Result<(), StopError>> + Send + 'static {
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
