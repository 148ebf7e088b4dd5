//! The end of one epoch of a shard on this host.
//!
//! A shard moves when its methods have ended, and these may wait for calls to the same shard. Such a call is rejected like
//! any other. Its caller then asks for an *admission*, and repeats it.

use std::sync::Arc;
use std::time::Duration;

use distribute::CallContext;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Host;
use super::activations::{Admissions, Slot, reject};
use super::kind::drop_all;
use crate::lock;
use crate::phase::Phase;
use crate::protocol::{NestedCall, Rejection};

/// Maximum number of unused admissions of a shard.
const MAX_ADMISSIONS: usize = 64;

/// The methods of all kinds on a node that have awaited something, and have not ended.
#[derive(Default)]
pub(super) struct WaitingMethods(watch::Sender<()>);

impl WaitingMethods {
    /// Counts a method until the result is dropped.
    pub(super) fn enter(&self) -> watch::Receiver<()> {
        self.0.subscribe()
    }

    pub(super) fn are_waiting(&self) -> bool {
        !self.0.is_closed()
    }

    pub(super) async fn ended_within(&self, limit: Duration) {
        let _ = timeout(limit, self.0.closed()).await;
    }
}

impl Host {
    pub(super) fn admit(self: Arc<Self>, call: NestedCall) -> bool {
        let Some(context) = CallContext::current().filter(|_| call.key.check().is_ok()) else { return false };
        let now = self.clock.now();
        let mut activations = lock(&self.activations);
        let Some(admissions) = activations.admissions(call.key.shard()) else { return false };
        if admissions.calls.len() == MAX_ADMISSIONS || !call.delays_a_move && now >= admissions.open_until {
            return false;
        }
        if !call.delays_a_move {
            admissions.deadline = now + self.move_timeout();
        }
        admissions.calls.push((call.key, context.caller().clone()));
        true
    }
}

/// A shard that has rejected its queued calls. Each one has a task, so a slow shard delays no other.
pub(super) struct Closing {
    host: Arc<Host>,
    shard: u16,
    phase: watch::Sender<Phase>,
}

impl Closing {
    pub(super) fn start(host: &Arc<Host>, shard: u16) -> Self {
        let deadline = host.clock.now() + host.move_timeout();
        let admissions = Admissions { calls: Vec::new(), open_until: deadline, deadline };
        let (jobs, phase) = lock(&host.activations).close(shard, admissions).expect("only an open shard is closed");
        host.watched.end(shard);
        host.epochs.send_modify(|epochs| _ = epochs.remove(&shard));
        drop_all(jobs.into_iter().map(|job| {
            let _ = job.reply.send(Err(Rejection::Moved));
            job.run
        }));
        Self { host: host.clone(), shard, phase }
    }

    /// Waits for the methods and saves. Without a successor, any method of this node may still need the shard.
    pub(super) async fn finish(self, has_successor: bool) {
        let Self { host, phase, .. } = &self;
        if !has_successor {
            host.methods.ended_within(host.move_timeout()).await;
        }
        while let Some(remaining) = self.try_stop() {
            let _ = timeout(remaining, phase.closed()).await;
        }
        let _ = timeout(host.settings.lease_duration, phase.closed()).await;
        phase.send_replace(Phase::Ended);
        host.count(|counters| counters.shards_released += 1);
    }

    /// Stops the shard, or returns the remaining time of its busy entities.
    fn try_stop(&self) -> Option<Duration> {
        let mut activations = lock(&self.host.activations);
        // After it was discarded, the shard may have another epoch.
        if *self.phase.borrow() != Phase::Closing {
            return None;
        }
        let remaining = activations.admissions(self.shard)?.deadline.saturating_sub(self.host.clock.now());
        if self.phase.receiver_count() > 0 && !remaining.is_zero() {
            return Some(remaining);
        }
        let slots = activations.stop(self.shard, Phase::Stopped);
        drop(activations);
        clear(slots);
        None
    }
}

/// Ends all work on a shard at once.
pub(super) fn discard(host: &Host, shard: u16) {
    let slots = lock(&host.activations).stop(shard, Phase::Ended);
    clear(slots);
    host.watched.end(shard);
    host.epochs.send_modify(|epochs| _ = epochs.remove(&shard));
    host.forget_unreadable(shard);
}

/// Rejects the queued calls of a shard, and drops its idle entities.
fn clear(slots: Vec<Slot>) {
    drop_all(slots.into_iter().map(|slot| match slot {
        Slot::Busy(queue, _) => {
            reject(queue, &Rejection::Moved);
            None
        }
        slot => Some(slot),
    }));
}
