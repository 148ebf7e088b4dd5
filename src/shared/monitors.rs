//! Monitors of this node.
//!
//! An immediate down notification goes directly to the waiting task. An in-band one goes to a mailbox, after all
//! messages that the target's node sent before it. The session keeps it until they are delivered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::oneshot;

use crate::id::NodeId;
use crate::proto::monitor::{self, DownReason, MonitorId, Target};
use crate::proto::node::directory::Input;
use crate::session::Session;
use crate::shared::Shared;
use crate::shared::commands::DirectoryCommand;
use crate::util::sync::lock;

/// The active monitors of a node.
#[derive(Debug, Default)]
pub(crate) struct PendingMonitors {
    last: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    waiting: BTreeMap<MonitorId, Waiter>,
    /// Monitors whose notifications go to a mailbox of this node.
    by_mailbox: BTreeMap<u64, BTreeSet<MonitorId>>,
    is_closed: bool,
}

/// Receiver of a down notification.
enum Waiter {
    Future(oneshot::Sender<DownReason>),
    Mailbox {
        mailbox: u64,
        deliver: Deliver,
        /// The session that keeps the notification, and the number up to which messages precede it.
        parked: Option<(Weak<Session>, u64)>,
    },
}

/// Enqueues a notification in a mailbox.
pub(crate) type Deliver = Box<dyn FnOnce(DownReason) + Send>;

impl std::fmt::Debug for Waiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Future(_) => f.write_str("Prompt"),
            Self::Mailbox { mailbox, parked, .. } => {
                f.debug_struct("InBand").field("mailbox", mailbox).field("parked", parked).finish_non_exhaustive()
            }
        }
    }
}

impl Waiter {
    fn notify(self, reason: DownReason) {
        match self {
            Self::Future(waiting) => drop(waiting.send(reason)),
            Self::Mailbox { deliver, .. } => deliver(reason),
        }
    }
}

impl State {
    fn remove(&mut self, monitor: MonitorId) -> Option<Waiter> {
        let waiter = self.waiting.remove(&monitor)?;
        if let Waiter::Mailbox { mailbox, .. } = &waiter
            && let Some(monitors) = self.by_mailbox.get_mut(mailbox)
        {
            monitors.remove(&monitor);
            if monitors.is_empty() {
                self.by_mailbox.remove(mailbox);
            }
        }
        Some(waiter)
    }
}

impl PendingMonitors {
    /// Ends all monitors because the node has stopped, and notifies the waiting tasks.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        let waiting = std::mem::take(&mut state.waiting);
        state.by_mailbox.clear();
        drop(state);
        waiting.into_values().for_each(|waiter| waiter.notify(DownReason::Disconnected));
    }

    /// Delivers a notification that a session has kept.
    pub(crate) fn deliver(&self, monitor: MonitorId, reason: DownReason) {
        let waiter = lock(&self.state).remove(monitor);
        if let Some(waiter) = waiter {
            waiter.notify(reason);
        }
    }

    pub(crate) fn is_waiting(&self, monitor: MonitorId) -> bool {
        lock(&self.state).waiting.contains_key(&monitor)
    }

    /// Returns the number of entries in both tables, to detect leaks.
    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        let state = lock(&self.state);
        state.waiting.len() + state.by_mailbox.len()
    }
}

impl Shared {
    /// Starts a monitor. The receiver gets the reason as soon as it is known.
    pub(crate) fn monitor(&self, target: Target, until_dead: bool) -> (MonitorId, oneshot::Receiver<DownReason>) {
        let (waiting, reason) = oneshot::channel();
        (self.start_monitor(target, Waiter::Future(waiting), until_dead), reason)
    }

    /// Starts a monitor with an in-band notification to a mailbox of this node.
    pub(crate) fn monitor_for_mailbox(
        &self,
        target: Target,
        mailbox: u64,
        until_dead: bool,
        deliver: Deliver,
    ) -> MonitorId {
        self.start_monitor(target, Waiter::Mailbox { mailbox, deliver, parked: None }, until_dead)
    }

    fn start_monitor(&self, target: Target, waiter: Waiter, until_dead: bool) -> MonitorId {
        let monitor = MonitorId(self.monitors.last.fetch_add(1, Ordering::Relaxed));
        let mut state = lock(&self.monitors.state);
        if state.is_closed {
            drop(state);
            waiter.notify(DownReason::Disconnected);
            return monitor;
        }
        let mailbox = match &waiter {
            Waiter::Future(_) => None,
            Waiter::Mailbox { mailbox, .. } => Some(*mailbox),
        };
        if let Some(mailbox) = mailbox {
            state.by_mailbox.entry(mailbox).or_default().insert(monitor);
        }
        state.waiting.insert(monitor, waiter);
        drop(state);
        if let Target::Mailbox(mailbox_id) = &target
            && self.is_own(mailbox_id.node())
        {
            // Registered here and not later in the node task, so that the next close of the mailbox reports its reason.
            self.mailboxes.track(mailbox_id.serial());
        }
        self.command(DirectoryCommand::Input(Input::Monitor(monitor::Input::Start {
            monitor,
            target,
            mailbox,
            until_dead,
        })));
        monitor
    }

    /// Cancels a monitor. No notification follows.
    pub(crate) fn cancel_monitor(&self, monitor: MonitorId) {
        let waiter = lock(&self.monitors.state).remove(monitor);
        match waiter {
            // The monitor has ended, and its notification waits for earlier messages.
            Some(Waiter::Mailbox { mailbox, parked: Some((session, number)), .. }) => {
                if let Some(session) = session.upgrade() {
                    lock(&session.inbox).cancel_down(mailbox, number, monitor);
                }
            }
            Some(_) => self.command(DirectoryCommand::Input(Input::Monitor(monitor::Input::Cancel { monitor }))),
            None => {}
        }
    }

    /// Cancels the monitors whose notifications go to a mailbox.
    pub(crate) fn cancel_monitors(&self, mailbox: u64) {
        let monitors = lock(&self.monitors.state).by_mailbox.get(&mailbox).cloned();
        monitors.into_iter().flatten().for_each(|monitor| self.cancel_monitor(monitor));
    }

    /// Completes a monitor.
    pub(crate) fn on_down(&self, monitor: MonitorId, reason: DownReason, cut: Option<(NodeId, u64)>) {
        let session = cut.and_then(|(peer, number)| {
            let session = self.session(peer.name()).filter(|session| session.peer == peer)?;
            Some((session, number))
        });
        // Without a session, all of its messages are already delivered.
        let Some((session, number)) = session else { return self.monitors.deliver(monitor, reason) };
        let mut state = lock(&self.monitors.state);
        let Some(Waiter::Mailbox { mailbox, parked, .. }) = state.waiting.get_mut(&monitor) else { return };
        *parked = Some((Arc::downgrade(&session), number));
        let mailbox = *mailbox;
        drop(state);
        let is_waiting = || self.monitors.is_waiting(monitor);
        let due = lock(&session.inbox).defer_down(mailbox, number, monitor, reason, is_waiting);
        if let Some(reason) = due {
            self.monitors.deliver(monitor, reason);
        }
    }
}
