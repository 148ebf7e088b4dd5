//! Feeds for guests. Each publisher and subscription of a guest is one call to its gate, whose member uses the feed.

// On the gate.
mod ledger;
mod publishing;
mod subscribing;

// On the guest.
pub(crate) mod forwarder;
mod retry;
pub(crate) mod subscriber;

mod protocol;

use std::time::Duration;

use distribute::__companion::GuestCall;
use distribute::guest::Gate;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::error::FeedError;

/// Ends handlers when their gate drains, which would otherwise wait for them.
#[derive(Clone)]
struct Drain(watch::Receiver<()>);

impl Drain {
    fn of(gate: &Gate) -> Result<Self, FeedError> {
        let (sender, receiver) = watch::channel(());
        gate.node().before_drain(async move |_| drop(sender)).map_err(FeedError::of_registry)?;
        Ok(Self(receiver))
    }

    /// Waits for the drain, and then for a time.
    async fn passed(&mut self, time: Duration) {
        let _ = self.0.changed().await;
        sleep(time).await;
    }

    async fn limit(mut self, time: Duration, handler: impl Future<Output = Option<()>>) {
        tokio::select! {
            biased;
            () = self.passed(time) => {}
            _ = handler => {}
        }
    }
}

/// Waits until the rate of a guest allows messages.
async fn pace(guest: &GuestCall, messages: usize, bytes: usize) {
    guest.pace(messages, bytes, Duration::MAX).await;
}
