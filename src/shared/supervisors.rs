//! Supervision trees of a node. They have no task: actors and handles drive the state machine under a lock, which also
//! covers the delivery of its orders.

use std::sync::{Mutex, MutexGuard};

use tokio::sync::watch;

use super::{Shared, current};
use crate::id::BySerial;
use crate::proto::restarts::Limits;
use crate::proto::supervisor::{EndCause, EntryId, Input, Order, Output, Strategy, Trees};
use crate::util::clock::now;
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
    /// Whether the entry has left its tree.
    pub(crate) is_removed: bool,
}

/// Waits until the signals meet a condition, and returns them.
pub(crate) async fn signalled(signals: &watch::Sender<Signals>, condition: fn(&Signals) -> bool) -> Signals {
    let mut receiver = signals.subscribe();
    receiver.wait_for(condition).await.expect("the caller holds a sender").clone()
}

#[derive(Debug, Default)]
pub(crate) struct Supervisors(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    trees: Trees,
    signals: BySerial<watch::Sender<Signals>>,
    /// Supervised actors by the serial of their mailbox.
    actors: BySerial<EntryId>,
}

impl Shared {
    /// Returns `None` if the parent or the node ends or has ended.
    pub(crate) fn add_supervisor(
        &self,
        parent: Option<EntryId>,
        strategy: Strategy,
        signals: watch::Sender<Signals>,
    ) -> Option<EntryId> {
        let mut state = lock(&self.supervisors.0);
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
        let mut state = lock(&self.supervisors.0);
        let id = state.trees.add_actor(parent, limits, now())?;
        state.signals.insert(id, signals);
        state.actors.insert(serial, id);
        self.deliver_orders(state);
        Some(id)
    }

    pub(crate) fn remove_supervised_actor(&self, serial: u64) {
        let removed = lock(&self.supervisors.0).actors.remove(&serial);
        if let Some(id) = removed {
            self.notify_tree(id, Input::Exited);
        }
    }

    pub(crate) fn notify_tree(&self, id: EntryId, input: Input) {
        let mut state = lock(&self.supervisors.0);
        state.trees.handle(id, input, now());
        self.deliver_orders(state);
    }

    /// Returns whether the caller is an actor below this supervisor.
    pub(crate) fn is_own_supervisor(&self, supervisor: EntryId) -> bool {
        let own_actor = current::actor().filter(|actor| self.mailboxes.is_own_actor(actor.serial));
        let Some(actor) = own_actor else { return false };
        let state = lock(&self.supervisors.0);
        let Some(id) = state.actors.get(&actor.serial) else { return false };
        state.trees.path_to_root(*id).any(|above| above == supervisor)
    }

    /// Begins the final stop of all trees. Returns the signals of their roots.
    pub(crate) fn begin_stop_of_trees(&self) -> Vec<watch::Sender<Signals>> {
        let mut state = lock(&self.supervisors.0);
        let roots = state.trees.shut_down(now());
        let signals = roots.iter().map(|root| state.signals[root].clone()).collect();
        self.deliver_orders(state);
        signals
    }

    /// Stops all trees, and waits for their end.
    pub(crate) async fn stop_trees(&self) {
        for root in self.begin_stop_of_trees() {
            signalled(&root, |root| root.is_removed).await;
        }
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
                }
            }
        }
    }
}
