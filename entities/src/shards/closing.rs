//! The end of one epoch of a shard on this host.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use super::Shards;
use crate::phase::Phase;

/// The methods of all kinds on a node that have awaited something, and have not ended.
#[derive(Default)]
pub(crate) struct WaitingMethods(watch::Sender<()>);

impl WaitingMethods {
    /// Counts a method until the result is dropped.
    pub(crate) fn enter(&self) -> watch::Receiver<()> {
        self.0.subscribe()
    }

    pub(super) fn are_waiting(&self) -> bool {
        !self.0.is_closed()
    }

    pub(super) async fn ended_within(&self, limit: Duration) {
        let _ = timeout(limit, self.0.closed()).await;
    }
}

/// A shard that moves away. Each one has a task, so a slow shard delays no other.
pub(crate) struct Closing {
    shards: Arc<Shards>,
    pub(crate) shard: u16,
    /// Time of the lease clock at which running work is dropped, unless the user allows more.
    pub(crate) deadline: Duration,
    phase: watch::Sender<Phase>,
}

impl Closing {
    pub(super) fn start(shards: &Arc<Shards>, shard: u16) -> Self {
        let deadline = shards.clock.now() + shards.move_timeout();
        let phase = shards.close(shard, Phase::Closing).expect("only an open shard is closed");
        Self { shards: shards.clone(), shard, deadline, phase }
    }

    /// Waits for the methods and saves. Without a successor, any method of this node may still need the shard.
    pub(super) async fn finish(self, has_successor: bool, try_stop: impl Fn(&Self) -> Option<Duration>) {
        let Self { shards, phase, .. } = &self;
        if !has_successor {
            shards.methods.ended_within(shards.move_timeout()).await;
        }
        while let Some(remaining) = try_stop(&self) {
            let _ = timeout(remaining, phase.closed()).await;
        }
        let _ = timeout(shards.settings.lease_duration, phase.closed()).await;
        phase.send_replace(Phase::Ended);
        shards.count(|counters| counters.shards_released += 1);
    }

    /// After it was discarded, the shard may have another epoch.
    pub(crate) fn is_discarded(&self) -> bool {
        *self.phase.borrow() == Phase::Ended
    }

    /// Stops the shard, or returns the time that its busy keys have until a deadline.
    pub(crate) fn try_stop(&self, deadline: Duration) -> Option<Duration> {
        let remaining = deadline.saturating_sub(self.shards.clock.now());
        if self.phase.receiver_count() > 0 && !remaining.is_zero() && !self.is_discarded() {
            return Some(remaining);
        }
        self.phase.send_modify(|present| *present = Phase::Stopped.max(*present));
        None
    }
}
