//! The entities of a host follow its shards, and leave memory when they are idle.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::activations::{Admissions, Slot, reject};
use super::kind::drop_all;
use super::{Host, timers};
use crate::error::HostError;
use crate::phase::Phase;
use crate::protocol::Rejection;
use crate::shards::{Closing, ShardUser};
use crate::stats::HostStats;
use crate::{BoxFuture, lock};

/// Number of entities that are passivated without letting other tasks run.
const PASSIVATIONS_AT_ONCE: usize = 256;

impl ShardUser for Host {
    fn check_support(&self) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move {
            if self.kind.has_timers {
                self.shards.check_methods(|| timers::try_each_method(self)).await?;
            }
            Ok(())
        })
    }

    fn stats(&self) -> HostStats {
        let mut stats = self.shards.stats();
        stats.timers = self.kind.has_timers.then(|| self.timers.stats(self.now(), stats.shards > 0));
        stats.outbox = Some(self.outbox.stats());
        stats.active = lock(&self.activations).len() as u64;
        stats.max_active = self.settings.max_active as u64;
        stats.waiting = (self.settings.max_waiting - self.waiting.available_permits()) as u64;
        stats.activation_error = lock(&self.activation_error).clone();
        stats.unreadable = Some(lock(&self.unreadable).len() as u64);
        stats
    }

    fn spawn_tasks(self: Arc<Self>, tasks: &mut JoinSet<()>) {
        tasks.spawn(self.outbox.clone().forward());
        tasks.spawn(self.outbox.clone().scan_gained_shards());
        if self.kind.has_timers {
            tasks.spawn(timers::run(self.clone()));
            tasks.spawn(timers::indexing::run(self.clone()));
        }
        tasks.spawn(passivate(self.clone()));
        tasks.spawn(self.end_streams_without_lease());
    }

    fn on_lease_gained(&self) {
        self.timers.read_again();
    }

    fn on_opened(&self, shard: u16, epoch: u64, phase: watch::Sender<Phase>) {
        lock(&self.activations).open(shard, epoch, phase);
        self.timers.read_again();
    }

    fn on_closing(&self, closing: &Closing) {
        let Closing { shard, deadline, .. } = *closing;
        let admissions = Admissions { calls: Vec::new(), open_until: deadline, deadline };
        let jobs = lock(&self.activations).close(shard, admissions).expect("only an open shard is closed");
        self.watched.end(shard);
        drop_all(jobs.into_iter().map(|job| {
            let _ = job.reply.send(Err(Rejection::Moved));
            job.run
        }));
    }

    fn try_stop(&self, closing: &Closing) -> Option<Duration> {
        // Under this lock, neither an admitted call nor another epoch starts.
        let mut activations = lock(&self.activations);
        if closing.is_discarded() {
            return None;
        }
        let remaining = closing.try_stop(activations.admissions(closing.shard)?.deadline);
        if remaining.is_none() {
            let slots = activations.stop(closing.shard);
            drop(activations);
            clear(slots);
        }
        remaining
    }

    fn on_discarded(&self, shard: u16) {
        let slots = lock(&self.activations).stop(shard);
        clear(slots);
        self.watched.end(shard);
        lock(&self.unreadable).retain(|(listed, _)| *listed != shard);
    }

    fn on_departure(&self) {
        // The process may be killed before the later phases.
        self.defers_from.send_replace(Duration::MAX);
    }

    fn flushed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // Each running load, method or save may still add messages.
            self.shards.been_idle().await;
            self.outbox.flushed().await;
        })
    }

    fn on_stopped(&self) {
        self.slot.on_stopped(self);
    }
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

/// Removes the entities that have been idle for the timeout.
async fn passivate(host: Arc<Host>) {
    let idle_timeout = host.settings.idle_timeout;
    loop {
        sleep((idle_timeout / 8).clamp(Duration::from_millis(10), Duration::from_secs(1))).await;
        let Some(since) = host.shards.clock.now().checked_sub(idle_timeout) else { continue };
        loop {
            let idle: Vec<_> = {
                let mut activations = lock(&host.activations);
                std::iter::from_fn(|| activations.passivate_idle(since)).take(PASSIVATIONS_AT_ONCE).collect()
            };
            if idle.is_empty() {
                break;
            }
            host.shards.count(|counters| counters.passivations += idle.len() as u64);
            drop_all(idle);
            tokio::task::yield_now().await;
        }
    }
}
