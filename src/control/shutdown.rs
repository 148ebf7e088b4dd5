//! Graceful shutdown of a node, in this order:
//!
//! 1. The hooks of the application run, while the node works as usual.
//! 2. Leaderships are resigned, each after its holder has released it, so that the next leader need not wait.
//! 3. Names and group memberships are withdrawn, and this node stops deciding on names. No new messages are directed to
//!    this node, and a successor can register a name while handlers still run. Other nodes see the reasons
//!    [`NameChangeReason::NodeLeft`](crate::registry::NameChangeReason::NodeLeft) and
//!    [`LeaveReason::NodeLeft`](crate::groups::LeaveReason::NodeLeft).
//! 4. New calls to methods, and calls of other nodes to actors, are rejected with
//!    [`CallError::ShuttingDown`](crate::error::CallError::ShuttingDown). Messages are still accepted.
//! 5. The node waits until the deadline: for running handlers, and then for actors to handle the messages that have
//!    arrived. They may call other nodes. The deadline moves if steps 1 and 2 have left them too little time. A shutdown
//!    then stops the supervision trees by the same deadline, and waits for the dials of accepted broadcasts.
//! 6. The node notifies the other members that it leaves, so that they do not declare it dead.
//! 7. Unread calls to mailboxes are rejected. Connections close gracefully: accepted messages are written, until the
//!    deadline.
//! 8. Mailboxes, subscriptions and pending operations end, and the socket is closed.
//!
//! Steps 1 to 5 are [`Shared::drain`]; the node task does steps 6 to 8 when it receives [`Command::Stop`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::{ConnectionEntry, NodeTask};
use crate::event_log::target;
use crate::proto::node::directory::Input;
use crate::proto::{node, sessions};
use crate::session::mailbox_calls::ReceivedCall;
use crate::shared::Shared;
use crate::shared::commands::{Command, DirectoryCommand};
use crate::util::clock::now;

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
    /// Running handshakes may finish, until the same deadline.
    Settling(Instant),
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
            LeaveState::Notifying(deadline) | LeaveState::Settling(deadline) => Some(deadline),
            LeaveState::Member | LeaveState::Notified => None,
        }
    }
}

/// Minimum time for connections to write accepted messages, even if the handlers used all of the time.
const MIN_FLUSH_TIME: Duration = Duration::from_secs(1);

impl Shared {
    /// Runs the hooks, rejects new work and waits for running handlers and actors. Returns the number that still run.
    /// Actors continue to accept calls.
    ///
    /// Dropping this future only stops the wait.
    pub(crate) async fn drain(self: &Arc<Self>, hooks: impl Future<Output = ()>, deadline: Instant) -> usize {
        self.drain_for(hooks, deadline, false).await
    }

    async fn drain_for(
        self: &Arc<Self>,
        hooks: impl Future<Output = ()>,
        deadline: Instant,
        is_shutdown: bool,
    ) -> usize {
        let handler_time = deadline.saturating_duration_since(now()).min(self.config.shutdown_timeout);
        hooks.await;
        if self.has_stopped() {
            return self.methods.load().0;
        }
        self.resign_all().await;
        self.query(|done| DirectoryCommand::Withdraw { done }).await;
        self.begin_stop();
        // The node has accepted calls until now, so slow hooks and leaders must not take the time of their handlers.
        let deadline = deadline.max(now() + handler_time);
        if is_shutdown {
            self.mailboxes.actors.reject_calls();
        }
        let running = self.methods.load().0 + self.busy_actors();
        if running > 0 {
            tracing::info!(target: target::NODE, handlers = running, "draining");
        }
        let drained = async {
            tokio::select! {
                biased;
                () = async { self.methods.drained().await; self.actors_drained().await } => {}
                () = self.stopped() => {}
            }
        };
        let is_drained = self.in_runtime(|| timeout_at(deadline.into(), drained)).await.is_ok();
        let running = self.methods.load().0 + if is_drained { 0 } else { self.busy_actors() };
        if running > 0 {
            tracing::warn!(target: target::NODE, handlers = running, "handlers still running at shutdown timeout");
        }
        if is_shutdown {
            let _ = self.in_runtime(|| timeout_at(deadline.into(), self.stop_trees())).await;
        }
        running
    }

    /// Waits until the actors have handled the messages that have arrived. Later messages do not count, because an actor
    /// may never be idle. Then waits for the replies that actors have deferred.
    async fn actors_drained(&self) {
        for (_, actor, arrived) in self.mailboxes.actors.backlogs() {
            actor.caught_up(arrived).await;
        }
        for call in self.calls_to_actors() {
            let _ = self.in_runtime(|| timeout_at(call.deadline, call.settled())).await;
        }
    }

    /// Returns the calls of other nodes to actors for which this node has work to do.
    fn calls_to_actors(&self) -> Vec<Arc<ReceivedCall>> {
        let now = tokio::time::Instant::now();
        let is_actor = |mailbox| self.mailboxes.actors.get(mailbox).is_some_and(|actor| !actor.awaits_drain());
        let calls = self.sessions().into_iter().flat_map(|session| session.open_mailbox_calls());
        calls.filter(|call| call.deadline > now && !call.is_settled() && is_actor(call.mailbox)).collect()
    }

    /// Returns the number of actors with a running handler, unread messages or deferred replies.
    fn busy_actors(&self) -> usize {
        let backlogs = self.mailboxes.actors.backlogs().into_iter();
        let behind = backlogs.filter(|(_, actor, arrived)| actor.is_behind(*arrived)).map(|(mailbox, ..)| mailbox);
        behind.chain(self.calls_to_actors().iter().map(|call| call.mailbox)).collect::<BTreeSet<_>>().len()
    }

    /// Runs the whole shutdown, with a deadline for handlers and unwritten messages. `hooks` is its first step. If this
    /// future is dropped, the shutdown continues without waiting for hooks and handlers.
    pub(crate) async fn shut_down(self: &Arc<Self>, hooks: impl Future<Output = ()>, deadline: Instant) {
        struct StopOnDrop<'a>(&'a Shared, Instant);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.command(Command::Stop { by: self.1 });
            }
        }
        let stop = StopOnDrop(self, deadline);
        self.drain_for(hooks, deadline, true).await;
        let _ = self.in_runtime(|| timeout_at(deadline.into(), self.dials_finished())).await;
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
        if self.leaving.is_announced() { self.finish_leave() } else { self.send_leave() }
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

    pub(super) fn on_leave_sent(&mut self) {
        if let LeaveState::Notifying(deadline) = self.leaving.state {
            self.leaving.state = LeaveState::Settling(deadline);
        }
    }

    /// Finishes the leave as soon as no session has a handshake or a second connection. A peer may have sent calls on
    /// them, and only the graceful close of a single connection shows that they were not executed.
    pub(super) fn finish_leave_if_settled(&mut self) {
        let is_settled = |entry: &ConnectionEntry| {
            !entry.is_handshaking() && entry.session.is_none_or(|session| self.entries_of(session).count() == 1)
        };
        if matches!(self.leaving.state, LeaveState::Settling(_)) && self.entries.values().all(is_settled) {
            self.finish_leave();
            self.drain_outputs();
        }
    }

    /// Starts the graceful close of all connections, which still write their queued data.
    pub(super) fn finish_leave(&mut self) {
        if !self.leaving.is_announced() {
            self.leaving.state = LeaveState::Notified;
            self.sessions.values().for_each(|session| session.close_mailbox_calls());
            self.handle_session(sessions::Input::Shutdown);
        }
        for done in self.leaving.waiting.drain(..) {
            let _ = done.send(());
        }
    }

    /// Withdraws the names and group memberships of this node.
    pub(crate) fn withdraw(&mut self) {
        self.shared.groups.withdraw();
        self.handle_directory(Input::Withdraw);
    }

    /// Returns the time at which connections with unwritten data are closed.
    pub(crate) fn connections_deadline(by: Instant) -> Instant {
        by.max(now() + MIN_FLUSH_TIME)
    }
}
