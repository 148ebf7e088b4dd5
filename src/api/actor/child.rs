//! The side of an actor in a supervision tree: it reports to its supervisor, and obeys the orders.

use std::future::{Future, pending};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::exit::{Ended, Exit, Status};
use super::restart::{Restart, Restarts};
use super::supervisor::Supervisor;
use crate::error::RegistryError;
use crate::id::MailboxId;
use crate::proto::supervisor::{EndCause, EntryId, Failure, Input, Order};
use crate::shared::Shared;
use crate::shared::mailboxes::actors::ActorProgress;
use crate::shared::supervisors::{Signals, signalled};
use crate::util::clock::{now, sleep_until};

/// The futures of a child are boxed, so that they enlarge neither the task nor the code of each type of actor.
type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Place of an actor in a tree. Dropping it removes the actor from the tree.
pub(super) struct Child {
    shared: Arc<Shared>,
    id: EntryId,
    mailbox: MailboxId,
    status: Arc<Status>,
}

impl Child {
    pub(super) fn new(
        supervisor: &Supervisor,
        shared: &Arc<Shared>,
        mailbox: MailboxId,
        policy: &Restart,
        status: &Arc<Status>,
    ) -> Result<Box<Self>, RegistryError> {
        if !supervisor.belongs_to(shared) {
            return Err(RegistryError::NotLocal(mailbox));
        }
        let parent = supervisor.id().ok_or(RegistryError::SupervisorEnded)?;
        let added = shared.add_supervised_actor(parent, mailbox.serial(), policy.limits, status.signals.clone());
        let id = added.ok_or(RegistryError::SupervisorEnded)?;
        Ok(Box::new(Self { shared: shared.clone(), id, mailbox, status: status.clone() }))
    }

    pub(super) fn on_started(&self) {
        self.shared.notify_tree(self.id, Input::Started);
    }

    /// Reports a failure before the hook `stopping`, during which siblings may fail for the same cause.
    pub(super) fn on_stopping(&self, ended: &Ended) {
        if matches!(ended, Ended::Failed(_) | Ended::Stopped) {
            self.shared.notify_tree(self.id, Input::Failing);
        }
    }

    /// Returns whether the application or the supervisor has stopped the actor permanently.
    pub(super) fn must_end(&self) -> bool {
        let signals = self.status.signals.borrow();
        signals.is_stop_requested || signals.end.is_some()
    }

    /// Reports the end of a run, after the state was dropped. Breaks if the actor does not restart.
    pub(super) fn on_ended(&self, ended: Ended, is_final: bool, restarts: &Restarts) -> ControlFlow<Exit> {
        let Signals { is_stop_requested, end, .. } = self.status.signals.borrow().clone();
        if let (Some(cause), Ended::Interrupted) = (&end, &ended) {
            return ControlFlow::Break(Exit::of_tree(cause));
        }
        if is_final || is_stop_requested || end.is_some() || !restarts.applies_to(&ended) {
            return ControlFlow::Break(ended.into_exit());
        }
        let failure = match ended {
            Ended::Interrupted | Ended::Cancelled => None,
            ended => Some(Failure { reason: ended.into_reason(), jitter: self.shared.choices.fork().f64() }),
        };
        self.shared.notify_tree(self.id, Input::Stopped(failure));
        ControlFlow::Continue(())
    }

    /// Waits until the actor may start, and returns the delay of its order. Breaks if the actor must end instead.
    ///
    /// `discard` receives each new value of [`Signals::stale`].
    pub(super) fn wait_for_turn<'a>(
        &'a self,
        stop_at: Option<Instant>,
        discard: &'a mut (dyn FnMut(u64) + Send),
    ) -> Boxed<'a, ControlFlow<Exit, Duration>> {
        Box::pin(async move {
            let turn = tokio::select! {
                biased;
                _ = self.until(|signals| signals.is_stop_requested) => ControlFlow::Break(Exit::Stopped),
                () = self.shared.stopped() => ControlFlow::Break(Exit::Stopped),
                () = sleep_until(stop_at) => ControlFlow::Break(Exit::Stopped),
                turn = self.obey_while_idle() => turn,
                never = self.follow_stale(discard) => never,
            };
            let stale = self.status.signals.borrow().stale;
            discard(stale);
            turn
        })
    }

    async fn follow_stale(&self, discard: &mut (dyn FnMut(u64) + Send)) -> ! {
        let mut signals = self.status.signals.subscribe();
        loop {
            let stale = signals.borrow_and_update().stale;
            discard(stale);
            signals.changed().await.expect("the status has the sender");
        }
    }

    async fn obey_while_idle(&self) -> ControlFlow<Exit, Duration> {
        loop {
            let Signals { order, end, .. } = self.until(|signals| signals.order != Order::Wait).await;
            match (order, end) {
                (Order::Start { delay: Duration::ZERO }, _) => return ControlFlow::Continue(Duration::ZERO),
                (Order::Start { delay }, _) => tokio::select! {
                    biased;
                    _ = self.until(has_stop_order) => {}
                    () = sleep(delay) => return ControlFlow::Continue(delay),
                },
                (_, Some(cause)) => return ControlFlow::Break(Exit::of_tree(&cause)),
                (_, None) => self.shared.notify_tree(self.id, Input::Stopped(None)),
            }
        }
    }

    /// Polls a run of the actor until it ends, or exceeds the stop timeout.
    pub(super) fn supervise<'a>(
        &'a self,
        run: Pin<&'a mut (dyn Future<Output = Ended> + Send + 'a)>,
        progress: &'a ActorProgress,
    ) -> Boxed<'a, Ended> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = self.stop_timed_out(progress) => {
                    self.shared.event_log.actor_cancelled(&self.mailbox);
                    Ended::Cancelled
                }
                ended = run => ended,
            }
        })
    }

    async fn stop_timed_out(&self, progress: &ActorProgress) {
        let Order::Stop { deadline } = self.until(has_stop_order).await.order else {
            unreachable!("the condition requires this order");
        };
        let timeout = async {
            // A timer would round a timeout of zero up.
            if deadline > now() {
                sleep_until(Some(deadline)).await;
            }
        };
        tokio::select! {
            biased;
            () = self.prepare_final_stop(progress) => pending().await,
            () = timeout => {}
            never = self.limit_turn() => never,
        }
    }

    async fn limit_turn(&self) -> ! {
        self.shared.limit_turn(self.id, &self.mailbox).await;
        pending().await
    }

    /// Closes the mailbox for a shutdown. Resolves only if the actor has left its tree, and must not be cancelled.
    async fn prepare_final_stop(&self, progress: &ActorProgress) {
        let signals = self.until(|signals| signals.end.is_some()).await;
        if signals.end == Some(EndCause::Shutdown) {
            self.shared.shut_mailbox(self.mailbox.serial());
        }
        // The node waits for the tree, so the tree must not wait for an actor that waits for the node.
        progress.until_awaits_drain(true).await;
        self.shared.remove_supervised_actor(self.mailbox.serial());
    }

    async fn until(&self, condition: fn(&Signals) -> bool) -> Signals {
        signalled(&self.status.signals, condition).await
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.shared.remove_supervised_actor(self.mailbox.serial());
    }
}

/// Returns whether the supervisor forbids the next message. At a shutdown, the actor drains its mailbox instead.
pub(super) fn is_interrupted(signals: &Signals) -> bool {
    has_stop_order(signals) && signals.end != Some(EndCause::Shutdown)
}

fn has_stop_order(signals: &Signals) -> bool {
    matches!(signals.order, Order::Stop { .. })
}
