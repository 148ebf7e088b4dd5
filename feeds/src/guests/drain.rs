//! Ends handlers when their gate drains, which would otherwise wait for them.

use std::time::Duration;

use distribute::__companion::{Phase, add_duty, runtime};
use distribute::Node;
use distribute::guest::Gate;
use distribute::rpc::StreamResult;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::error::FeedError;
use crate::serve::has_own_publisher;

/// Each running handler has a receiver.
#[derive(Clone, Default)]
pub(super) struct Drain(watch::Sender<bool>);

impl Drain {
    /// Begins with the drain of the gate.
    pub(super) fn for_publishers(gate: &Gate) -> Result<Self, FeedError> {
        let drain = Self::default();
        let sender = drain.0.clone();
        gate.node().before_drain(async move |_| _ = sender.send_replace(true)).map_err(FeedError::of_registry)?;
        Ok(drain)
    }

    /// Begins later if the member stops too, and may publish until then. The gate serves no calls in that time, so it is short.
    pub(super) fn for_subscriptions(gate: &Gate, feed: &str) -> Result<Self, FeedError> {
        let flush = |node| add_duty(node, Phase::Flush, &format!("guests of {feed}")).ok_or(FeedError::Shutdown);
        let of_gate = flush(gate.node())?;
        let of_member = flush(gate.member())?;
        let limit = gate.member().config().shutdown_timeout * 2 / 5;
        let member = gate.member().downgrade();
        let feed = feed.to_owned();
        let drain = Self::default();
        let sender = drain.0.clone();
        runtime(gate.node()).spawn(async move {
            of_gate.reached(Phase::Prepare).await;
            let may_publish = member.upgrade().is_some_and(|it| is_stopping(&it) && has_own_publisher(&it, &feed));
            if may_publish && !sender.is_closed() {
                of_gate.due().await;
                let _ = timeout(limit, of_member.due()).await;
            }
            sender.send_replace(true);
            sender.closed().await;
        });
        Ok(drain)
    }

    pub(super) fn has_begun(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits for the drain, and then for a time.
    pub(super) async fn passed(&self, time: Duration) {
        let mut receiver = self.0.subscribe();
        let _ = receiver.wait_for(|has_begun| *has_begun).await;
        sleep(time).await;
    }

    /// A guest takes any end of the stream as a reason to call again, so only a refusal needs an error.
    pub(super) async fn limit(
        self,
        time: Duration,
        handler: impl Future<Output = Option<StreamResult>>,
    ) -> StreamResult {
        tokio::select! {
            biased;
            () = self.passed(time) => Ok(()),
            ended = handler => ended.unwrap_or(Ok(())),
        }
    }
}

fn is_stopping(node: &Node) -> bool {
    add_duty(node, Phase::Finish, "").is_none()
}
