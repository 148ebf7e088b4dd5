//! Graceful shutdown of a node, in this order:
//!
//! 1. Leaderships are resigned, each after its holder has released it, so that the next leader need not wait.
//! 2. Names and group memberships are withdrawn, and this node stops deciding on names. No new messages are directed to
//!    this node, and a successor can register a name while handlers still run. Other nodes see the reasons
//!    [`NameChangeReason::NodeLeft`](crate::registry::NameChangeReason::NodeLeft) and
//!    [`LeaveReason::NodeLeft`](crate::groups::LeaveReason::NodeLeft).
//! 3. New calls are rejected with [`CallError::ShuttingDown`](crate::error::CallError::ShuttingDown). Messages are
//!    still accepted.
//! 4. The node waits for running handlers until the deadline. They may call other nodes.
//! 5. The node notifies the other members that it leaves, so that they do not declare it dead.
//! 6. Connections close gracefully: accepted messages are written, until the deadline.
//! 7. Mailboxes, subscriptions and pending operations end, and the socket is closed.
//!
//! Steps 1 to 4 are [`Shared::drain`]; the node task does steps 5 to 7 when it receives [`Command::Stop`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::NodeTask;
use crate::clock::now;
use crate::event_log::target;
use crate::proto::node;
use crate::proto::node::services::Input;
use crate::shared::Shared;
use crate::shared::commands::{Command, ServiceCommand};

/// Time limit for notifying the other members that this node leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Progress of leaving the cluster.
#[derive(Debug, Default)]
pub(super) struct LeaveProgress {
    state: LeaveState,
    /// Callers that wait until this node has left.
    waiting: Vec<oneshot::Sender<()>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LeaveState {
    #[default]
    Member,
    /// The other members are being notified, until this deadline at the latest.
    Notifying(Instant),
    /// The connections are being closed.
    Notified,
}

impl LeaveProgress {
    pub(super) fn has_started(&self) -> bool {
        self.state != LeaveState::Member
    }

    /// Returns whether the other members have been notified.
    pub(super) fn is_announced(&self) -> bool {
        self.state == LeaveState::Notified
    }

    /// Returns the time until which the members may be notified.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.state {
            LeaveState::Notifying(deadline) => Some(deadline),
            LeaveState::Member | LeaveState::Notified => None,
        }
    }
}

/// Minimum time for connections to write accepted messages, even if the handlers used all of the time.
const MIN_FLUSH_TIME: Duration = Duration::from_secs(1);

impl Shared {
    /// Rejects new work and waits for running handlers until the deadline. Returns the number that still run.
    ///
    /// Dropping this future only stops the wait.
    pub(crate) async fn drain(self: &Arc<Self>, deadline: Instant) -> usize {
        if self.has_stopped() {
            return self.methods.load().0;
        }
        self.resign_all().await;
        self.query(|done| ServiceCommand::Withdraw { done }).await;
        self.begin_stop();
        let (running, _) = self.methods.load();
        if running > 0 {
            tracing::info!(target: target::NODE, handlers = running, "draining");
        }
        let drained = async {
            tokio::select! {
                () = self.methods.drained() => {}
                () = self.stopped() => {}
            }
        };
        let _ = self.in_runtime(|| timeout_at(deadline.into(), drained)).await;
        let (running, _) = self.methods.load();
        if running > 0 {
            tracing::warn!(target: target::NODE, handlers = running, "handlers still running at shutdown timeout");
        }
        running
    }

    /// Runs the whole shutdown, with a deadline for handlers and unwritten messages. If this future is dropped, the
    /// shutdown continues without waiting for handlers.
    pub(crate) async fn shut_down(self: &Arc<Self>, deadline: Instant) {
        struct StopOnDrop<'a>(&'a Shared, Instant);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.command(Command::Stop { by: self.1 });
            }
        }
        let stop = StopOnDrop(self, deadline);
        self.drain(deadline).await;
        drop(stop);
        self.stopped().await;
    }

    /// Returns the deadline of a shutdown that begins now.
    pub(crate) fn shutdown_deadline(&self) -> Instant {
        now() + self.config.shutdown_timeout
    }
}

impl NodeTask {
    /// Leaves the cluster, and notifies the caller afterwards.
    pub(super) fn leave(&mut self, done: oneshot::Sender<()>) {
        self.leaving.waiting.push(done);
        if self.leaving.is_announced() { self.on_leave_sent() } else { self.send_leave() }
    }

    /// Notifies the other members that this node leaves, unless this was done before.
    pub(super) fn send_leave(&mut self) {
        if !self.leaving.has_started() {
            self.resign_elections();
            self.leaving.state = LeaveState::Notifying(now() + LEAVE_TIMEOUT);
            if let Some(endpoint) = self.shared.endpoint() {
                endpoint.announce_stop();
            }
            self.withdraw();
            self.node.handle(node::Input::Leave, now());
        }
    }

    /// Starts the graceful close of all connections, which still write their queued data.
    pub(super) fn on_leave_sent(&mut self) {
        if !self.leaving.is_announced() {
            self.leaving.state = LeaveState::Notified;
            self.node.handle(node::Input::Shutdown, now());
        }
        for done in self.leaving.waiting.drain(..) {
            let _ = done.send(());
        }
    }

    /// Withdraws the names and group memberships of this node.
    pub(crate) fn withdraw(&mut self) {
        self.shared.groups.withdraw();
        self.handle_service(Input::Withdraw);
    }

    /// Returns the time at which connections with unwritten data are closed.
    pub(crate) fn connections_deadline(by: Instant) -> Instant {
        by.max(now() + MIN_FLUSH_TIME)
    }
}
