//! The actors of a node during its shutdown.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout_at};

use crate::event_log::target;
use crate::session::mailbox_calls::ReceivedCall;
use crate::shared::Shared;
use crate::shared::lifecycle::Phase;
use crate::shared::mailboxes::actors::{ActorProgress, Stopper};
use crate::shared::supervisors::Turns;
use crate::util::clock::now;
use crate::util::trees::IntoTree;

/// Time in which a peer applies the withdrawal of names and groups, in addition to two round trips.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(10);

/// Time in which an idle actor begins its hook.
const MIN_TURN: Duration = Duration::from_millis(2);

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
        actors
            .filter(|(_, actor)| actor.stopper != Stopper::EndOfNode && !actor.awaits_drain() && !actor.is_down())
            .collect()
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

    /// Stops the supervision trees and the other actors that have a hook `stopping`, in the reverse order of their starts.
    pub(super) async fn stop_actors(&self, turns: Turns) {
        let deadline = turns.deadline;
        self.lifecycle.enter(Phase::StopActors, deadline);
        if !self.actors_to_stop().is_empty() {
            self.lifecycle.reopen(deadline);
        }
        let mut remaining = self.actors_to_stop();
        let supervised = remaining.iter().filter(|(_, actor)| actor.stopper == Stopper::Supervisor);
        let last_child = supervised.map(|(_, actor)| actor.start).max();
        remaining.retain(|(_, actor)| last_child.is_some_and(|last| actor.start > last));
        self.begin_stops(&mut remaining, turns).await;
        self.wait_until(turns.unordered_from, self.stop_trees(turns)).await;
        let mut remaining = self.actors_to_stop();
        self.begin_stops(&mut remaining, turns).await;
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

    /// Closes one mailbox after the other, so that a hook still reaches the actors that have started earlier. Actors with a
    /// running handler delay the others by an eighth of the time in all.
    async fn begin_stops(&self, actors: &mut [(u64, Arc<ActorProgress>)], turns: Turns) {
        actors.sort_unstable_by_key(|(_, actor)| Reverse(actor.start));
        let after = |eighths: u32| -> Instant { now() + turns.deadline.saturating_duration_since(now()) / 8 * eighths };
        let (patient_until, ordered_until) = (after(1), after(2));
        for (mailbox, actor) in actors {
            self.mailboxes.untrack(*mailbox);
            self.shut_mailbox(*mailbox);
            if now() < ordered_until {
                self.wait_until(patient_until.max(now() + MIN_TURN), actor.hook_waits()).await;
            }
        }
    }

    /// Waits until the actors of a stopped node have dropped their states.
    pub(super) async fn actors_ended(&self) {
        for (_, actor, _) in self.mailboxes.actors.backlogs() {
            actor.ended().await;
        }
    }
}
