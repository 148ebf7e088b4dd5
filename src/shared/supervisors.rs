//! Supervision trees of a node. They have no task: actors and handles drive the state machine under a lock, which also
//! covers the delivery of its orders.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use tokio::sync::{Notify, watch};

use super::{Shared, current};
use crate::event_log::target;
use crate::id::{BySerial, MailboxId};
use crate::proto::restarts::Limits;
use crate::proto::supervisor::{EndCause, EntryId, Input, Order, Output, Strategy, Trees};
use crate::util::clock::{now, sleep_until};
use crate::util::sync::lock;

/// Requests to an actor, or the progress of a supervisor. An actor has one channel for all requests, because it checks
/// them before each message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Signals {
    /// Whether the application has stopped the actor.
    pub(crate) is_stop_requested: bool,
    pub(crate) order: Order,
    /// Set if the next stop is final.
    pub(crate) end: Option<EndCause>,
    /// Number of messages that had arrived when the last round had stopped all its children.
    pub(crate) stale: u64,
    /// Whether the entry has left its tree.
    pub(crate) is_removed: bool,
}

/// Waits until the signals meet a condition, and returns them.
pub(crate) async fn signalled(signals: &watch::Sender<Signals>, condition: fn(&Signals) -> bool) -> Signals {
    let mut receiver = signals.subscribe();
    receiver.wait_for(condition).await.expect("the caller holds a sender").clone()
}

/// Division of the time of a shutdown among children that stop one after the other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turns {
    /// Until this time, each child waits for the later ones.
    pub(crate) ordered_until: Instant,
    /// From this time on, no child waits.
    pub(crate) unordered_from: Instant,
    pub(crate) deadline: Instant,
}

impl Turns {
    /// Between the two times, a turn has half of the remaining time.
    fn end_of_turn(self, now: Instant) -> Instant {
        let half = now + self.deadline.saturating_duration_since(now) / 2;
        half.max(self.ordered_until).min(self.unordered_from)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Supervisors {
    state: Mutex<State>,
    changed: Notify,
    /// Set when a shutdown stops the trees.
    turns: watch::Sender<Option<Turns>>,
    has_lost_order: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    trees: Trees,
    signals: BySerial<watch::Sender<Signals>>,
    /// Supervised actors by the serial of their mailbox.
    actors: BySerial<EntryId>,
    /// The reverse of `actors`.
    mailboxes: BySerial<u64>,
}

impl Shared {
    /// Returns `None` if the parent or the node ends or has ended.
    pub(crate) fn add_supervisor(
        &self,
        parent: Option<EntryId>,
        strategy: Strategy,
        signals: watch::Sender<Signals>,
    ) -> Option<EntryId> {
        let mut state = lock(&self.supervisors.state);
        let id = state.trees.add_supervisor(parent, strategy, now())?;
        state.signals.insert(id, signals);
        self.deliver_orders(state);
        Some(id)
    }

    /// Returns `None` if the parent ends or has ended.
    pub(crate) fn add_supervised_actor(
        &self,
        parent: EntryId,
        serial: u64,
        limits: Limits,
        signals: watch::Sender<Signals>,
    ) -> Option<EntryId> {
        let mut state = lock(&self.supervisors.state);
        let id = state.trees.add_actor(parent, limits, now())?;
        state.signals.insert(id, signals);
        state.actors.insert(serial, id);
        state.mailboxes.insert(id, serial);
        self.deliver_orders(state);
        Some(id)
    }

    pub(crate) fn remove_supervised_actor(&self, serial: u64) {
        let removed = lock(&self.supervisors.state).actors.remove(&serial);
        if let Some(id) = removed {
            self.notify_tree(id, Input::Exited);
        }
    }

    pub(crate) fn notify_tree(&self, id: EntryId, input: Input) {
        let mut state = lock(&self.supervisors.state);
        state.trees.handle(id, input, now());
        self.deliver_orders(state);
    }

    /// Returns whether the caller is an actor below this supervisor.
    pub(crate) fn is_own_supervisor(&self, supervisor: EntryId) -> bool {
        let own_actor = current::actor().filter(|actor| self.mailboxes.is_own_actor(actor.serial));
        let Some(actor) = own_actor else { return false };
        let state = lock(&self.supervisors.state);
        let Some(id) = state.actors.get(&actor.serial) else { return false };
        state.trees.path_to_root(*id).any(|above| above == supervisor)
    }

    /// Begins the final stop of all trees. Returns the signals of their roots.
    pub(crate) fn begin_stop_of_trees(&self) -> Vec<watch::Sender<Signals>> {
        let mut state = lock(&self.supervisors.state);
        let roots = state.trees.shut_down(now());
        let signals = roots.iter().map(|root| state.signals[root].clone()).collect();
        self.deliver_orders(state);
        signals
    }

    /// Stops all trees, and waits for their end.
    pub(crate) async fn stop_trees(&self, turns: Turns) {
        let roots = self.begin_stop_of_trees();
        self.supervisors.turns.send_replace(Some(turns));
        for root in roots {
            signalled(&root, |root| root.is_removed).await;
        }
    }

    /// Runs beside the stop of a child. In a shutdown, it lets the earlier children stop while there is still time for them.
    pub(crate) async fn limit_turn(&self, id: EntryId, actor: &MailboxId) {
        let mut turns = self.supervisors.turns.subscribe();
        let turns = *turns.wait_for(Option::is_some).await.expect("the node has the sender");
        let end = turns.expect("the condition requires them").end_of_turn(now());
        // A timer would add a millisecond for each member of a pool.
        if end > now() {
            sleep_until(Some(end)).await;
        }
        if !self.supervisors.has_lost_order.swap(true, Ordering::Relaxed) {
            tracing::warn!(target: target::ACTOR, %actor, "actor stops too slowly; its siblings no longer wait");
        }
        self.notify_tree(id, Input::Overdue);
    }

    /// Returns whether one actor cannot start before another one has stopped. Both are the serials of their mailboxes.
    pub(crate) fn start_awaits_stop(&self, starting: u64, stopping: u64) -> bool {
        let state = lock(&self.supervisors.state);
        let ids = state.actors.get(&starting).zip(state.actors.get(&stopping));
        ids.is_some_and(|(starting, stopping)| state.trees.start_awaits_stop(*starting, *stopping))
    }

    /// Resolves at the next change of a tree after this call.
    pub(crate) fn trees_changed(&self) -> impl Future<Output = ()> {
        self.supervisors.changed.notified()
    }

    fn deliver_orders(&self, mut state: MutexGuard<'_, State>) {
        while let Some((id, output)) = state.trees.poll_output() {
            let signals = &state.signals[&id];
            match output {
                Output::Order(order) => signals.send_modify(|signals| signals.order = order),
                Output::Ending(cause) => signals.send_modify(|signals| signals.end = Some(cause)),
                Output::Failed => self.event_log.supervisor_failed(id),
                Output::Removed => {
                    signals.send_modify(|signals| signals.is_removed = true);
                    state.signals.remove(&id);
                    state.mailboxes.remove(&id);
                }
                Output::RoundStopped => {
                    if let Some(inbox) = self.mailboxes.inbox(state.mailboxes[&id]) {
                        signals.send_modify(|signals| signals.stale = inbox.arrived());
                    }
                }
            }
        }
        self.supervisors.changed.notify_waiters();
    }
}
