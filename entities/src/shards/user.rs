//! The interface from the shards to the code that works on their keys.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::closing::Closing;
use crate::BoxFuture;
use crate::error::HostError;
use crate::phase::Phase;
use crate::stats::HostStats;

/// The defaults suit a user that only has [owned keys](super::OwnedKey), which follow the phase of their shard themselves.
pub(crate) trait ShardUser: Send + Sync + 'static {
    /// Fails if the store or the node lacks something that the user needs. It runs before the host takes shards.
    fn check_support(&self) -> BoxFuture<'_, Result<(), HostError>>;

    /// Returns the statistics of the shards, with the values of the user.
    fn stats(&self) -> HostStats;

    /// Starts the tasks that end with the host.
    fn spawn_tasks(self: Arc<Self>, _tasks: &mut JoinSet<()>) {}

    fn on_lease_gained(&self) {}

    /// Each receiver of the phase keeps the shard busy. The user does not change the phase.
    fn on_opened(&self, _shard: u16, _epoch: u64, _phase: watch::Sender<Phase>) {}

    fn on_closing(&self, _closing: &Closing) {}

    /// Stops a closing shard, or returns the remaining time of its work.
    fn try_stop(&self, closing: &Closing) -> Option<Duration> {
        closing.try_stop(closing.deadline)
    }

    /// Reports that a shard has reached its last phase. It need not have been open.
    fn on_discarded(&self, _shard: u16) {}

    /// Reports that the node has begun to drain.
    fn on_departure(&self) {}

    /// Waits for the work that should end before the host leaves.
    fn flushed(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn on_stopped(&self) {}
}
