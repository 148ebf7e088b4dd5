//! A host in the phases of its node's shutdown.
//!
//! The host announces its departure at once, so that it gets no more shards and a served store waits for it. If another host
//! stays, the shards move before the actors stop, which their methods may call. Otherwise this host serves them to the end.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use distribute::__private::{Duty, Phase, add_duty};
use distribute::Node;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::Host;
use crate::ownership::{Input, Keep};
use crate::{TARGET, lock};

/// The phases in which a host gives its shards to others, and in which it leaves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Phases {
    moves: Phase,
    leaves: Phase,
}

impl Phases {
    pub(super) const OF_ENTITIES: Self = Self { moves: Phase::Prepare, leaves: Phase::HandOver };

    /// Queues stay for the jobs of their node, and for the messages of its entities and outboxes.
    pub(crate) const OF_QUEUES: Self = Self { moves: Phase::Finish, leaves: Phase::Flush };
}

pub(super) struct Departure {
    methods: Duty,
    leave: Duty,
    shutdown_timeout: Duration,
}

impl Departure {
    /// Returns `None` if the node is draining.
    pub(super) fn new(host: &Host, node: &Node) -> Option<Self> {
        let subject = format!("host of {}", host.kind.name);
        Some(Self {
            methods: add_duty(node, Phase::Prepare, &subject)?,
            leave: add_duty(node, host.settings.phases.leaves, &subject)?,
            shutdown_timeout: node.config().shutdown_timeout,
        })
    }

    /// The driver drops this future when the host has left.
    pub(super) async fn run(self, host: &Host, inputs: mpsc::UnboundedSender<Input>) -> Infallible {
        let Self { methods, leave, shutdown_timeout } = self;
        leave.reached(Phase::Prepare).await;
        let began = Instant::now();
        // The process may be killed before the later phases.
        host.defers_from.send_replace(Duration::MAX);
        let _ = inputs.send(Input::Retire(Keep::All));

        let move_shards = async {
            leave.reached(host.settings.phases.moves).await;
            let _ = inputs.send(Input::Retire(Keep::WithoutSuccessor));
        };
        let finish_methods = async {
            let _ = timeout_at(methods.due().await, host.methods.ended_within(host.settings.move_timeout)).await;
            drop(methods);
        };
        tokio::join!(biased; move_shards, finish_methods);
        leave.reached(Phase::Finish).await;
        host.timers.stop();

        let time = leave.due().await.saturating_duration_since(Instant::now());
        // The rest of the phase is for the last saves, and for the rows.
        *lock(&host.methods_until) = Some(Instant::now() + time * 4 / 5);
        let _ = timeout(time / 4, host.outbox.flushed()).await;
        host.drain.notify_one();

        sleep_until(began + shutdown_timeout).await;
        host.lease_ended().await;
        tracing::warn!(target: TARGET, kind = host.kind.name, error = host.no_lease_reason(), "host cannot hand its shards over");
        drop(leave);
        pending().await
    }
}

impl Host {
    /// Returns the time that running methods get if their shard closes now.
    pub(super) fn move_timeout(&self) -> Duration {
        let remaining = lock(&self.methods_until).map(|until| until.saturating_duration_since(Instant::now()));
        self.settings.move_timeout.min(remaining.unwrap_or(Duration::MAX))
    }
}
