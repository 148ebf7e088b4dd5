//! The last phase of a shutdown, which the node task runs when it receives `Command::Stop`:
//!
//! 1. The node notifies the other members that it leaves, so that they do not declare it dead.
//! 2. Unread calls to mailboxes are rejected. Connections close gracefully, and write their accepted messages.
//! 3. The socket is closed.

use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::shutdown::CLOSING_STEP;
use super::{ConnectionEntry, NodeTask};
use crate::proto::node::directory::{Input, Withdrawal};
use crate::proto::{node, sessions};
use crate::util::clock::now;

/// Progress of leaving the cluster.
#[derive(Debug)]
pub(super) struct LeaveProgress {
    /// Time for each of the three steps.
    pub(super) step_timeout: Duration,
    state: LeaveState,
    /// Callers that wait until this node has left.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Default for LeaveProgress {
    fn default() -> Self {
        Self { step_timeout: CLOSING_STEP, state: LeaveState::Member, waiting: Vec::new() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaveState {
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
            self.leaving.state = LeaveState::Notifying(now() + self.leaving.step_timeout);
            if let Some(endpoint) = self.shared.endpoint() {
                endpoint.announce_stop();
            }
            self.withdraw(Withdrawal::All);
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
    pub(crate) fn withdraw(&mut self, withdrawal: Withdrawal) {
        if withdrawal == Withdrawal::Application {
            self.shared.names.remember_own(&self.shared.id());
        }
        self.shared.groups.withdraw(withdrawal);
        self.handle_directory(Input::Withdraw(withdrawal));
    }

    /// Returns the time at which connections with unwritten data are closed.
    pub(crate) fn connections_deadline(&self, by: Instant) -> Instant {
        by.max(now() + self.leaving.step_timeout)
    }
}
