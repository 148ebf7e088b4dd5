//! The signals that end streams and requests.

use std::time::Duration;

use distribute::{Effect, Node};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Failure;

/// Is set when its sender is dropped.
#[derive(Clone)]
pub(crate) struct Stop(watch::Receiver<()>);

impl Stop {
    pub(crate) fn new() -> (watch::Sender<()>, Self) {
        let (sender, receiver) = watch::channel(());
        (sender, Self(receiver))
    }

    pub(crate) fn at_drain(node: &Node) -> Self {
        let (sender, stop) = Self::new();
        // A node that drains already drops the hook, and with it the sender.
        let _ = node.before_drain(async move |_| drop(sender));
        stop
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.has_changed().is_err()
    }

    pub(crate) async fn wait(mut self) {
        let _ = self.0.changed().await;
    }
}

/// Runs a future until one of the signals is set.
pub(crate) async fn until<T>([one, other]: [Stop; 2], work: impl Future<Output = T>) -> Result<T, Failure> {
    tokio::select! {
        biased;
        () = one.wait() => {}
        () = other.wait() => {}
        result = work => return Ok(result),
    }
    Err(Failure::shutdown().with_effect(Effect::Unknown))
}

/// The stop of [`serve`](crate::serve), which each of its requests has as an extension.
#[derive(Clone)]
pub(crate) struct ServerStop {
    pub(crate) signal: Stop,
    /// Time after the signal for which requests continue.
    pub(crate) timeout: Duration,
}

impl ServerStop {
    /// Returns `None` if the work has not ended at the timeout.
    pub(crate) async fn before_timeout<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let timeout = async {
            self.signal.clone().wait().await;
            sleep(self.timeout).await;
        };
        tokio::select! {
            biased;
            result = work => Some(result),
            () = timeout => None,
        }
    }
}
