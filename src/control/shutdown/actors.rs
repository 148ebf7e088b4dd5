//! The actors of a node during its shutdown.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout_at};

use crate::event_log::target;
use crate::session::mailbox_calls::ReceivedCall;
use crate::shared::Shared;
use crate::shared::lifecycle::Phase;
use crate::shared::mailboxes::actors::ActorProgress;
use crate::shared::supervisors::Turns;
use crate::util::trees::IntoTree;

/// Time in which a peer applies the withdrawal of names and groups, in addition to two round trips.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(10);

impl Shared {
    /// Waits until the actors have handled the messages that have arrived. Later messages do not count, because an actor
    /// may never be idle. Then waits for the replies that actors have deferred.
    pub(crate) async fn actors_drained(&self) {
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

    /// Returns the types of the actors with a running handler, unread messages or deferred replies.
    pub(super) fn busy_actors(&self) -> Vec<&'static str> {
        let called: BTreeSet<_> = self.calls_to_actors().iter().map(|call| call.mailbox).into_tree();
        let mut actors = self.mailboxes.actors.backlogs();
        actors.retain(|(mailbox, actor, arrived)| actor.is_behind(*arrived) || called.contains(mailbox));
        actors.iter().map(|(_, actor, _)| actor.type_name).collect()
    }

    /// Returns the running actors that stop in [`Phase::StopActors`].
    fn actors_to_stop(&self) -> Vec<(u64, Arc<ActorProgress>)> {
        let actors = self.mailboxes.actors.backlogs().into_iter().map(|(mailbox, actor, _)| (mailbox, actor));
        actors.filter(|(_, actor)| actor.stops_before_node && !actor.awaits_drain() && !actor.is_down()).collect()
    }

    /// Waits for the messages that peers have sent before they received the withdrawal.
    pub(super) async fn last_messages_arrived(&self) {
        let longest = self.sessions().iter().filter(|session| session.is_connected()).map(|it| it.rtt()).max();
        if let Some(round_trip) = longest
            && !self.actors_to_stop().is_empty()
        {
            self.in_runtime(|| sleep(WITHDRAWAL_DELAY + 2 * round_trip)).await;
        }
    }

    /// Stops the supervision trees, and then the other actors that have a hook `stopping`.
    pub(super) async fn stop_actors(&self, turns: Turns) {
        let deadline = turns.deadline;
        self.lifecycle.enter(Phase::StopActors, deadline);
        if !self.actors_to_stop().is_empty() {
            self.lifecycle.reopen(deadline);
        }
        self.wait_until(turns.unordered_from, self.stop_trees(turns)).await;
        let remaining = self.actors_to_stop();
        for (mailbox, _) in &remaining {
            self.mailboxes.untrack(*mailbox);
            self.shut_mailbox(*mailbox);
        }
        let ended = async {
            for (_, actor) in &remaining {
                actor.ended().await;
            }
        };
        if !self.wait_until(deadline, ended).await {
            let late = self.actors_to_stop();
            let types: BTreeSet<_> = late.iter().map(|(_, actor)| actor.type_name).into_tree();
            tracing::warn!(target: target::NODE, actors = late.len(), ?types, "actors still running at shutdown timeout");
        }
    }

    /// Waits until the actors of a stopped node have dropped their states.
    pub(super) async fn actors_ended(&self) {
        for (_, actor, _) in self.mailboxes.actors.backlogs() {
            actor.ended().await;
        }
    }
}
