//! Task of an actor.

use std::any::Any;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::exit::{Ended, Status};
use super::restart::Restarts;
use super::{Actor, ActorContext, Exit};
use crate::api::message::mailbox::{Mailbox, Received};
use crate::api::message::types::Message;
use crate::event_log::target;
use crate::shared::mailboxes::{CloseCause, Mailboxes};
use crate::wire::services::monitor::reason;

/// Creates new state for a restart.
pub(super) type Factory<A> = Box<dyn FnMut() -> A + Send>;

/// An actor and its resources, owned by its task. When the task ends, the fields are dropped in this order.
pub(super) struct Run<A: Actor> {
    /// `None` while the actor waits for its restart.
    pub(super) actor: Option<A>,
    pub(super) make: Option<Factory<A>>,
    pub(super) restarts: Restarts,
    pub(super) context: ActorContext<A::Message>,
    pub(super) mailbox: Mailbox<A::Message>,
    pub(super) exit_guard: ExitGuard,
}

/// Publishes the exit when it is dropped: [`Exit::Killed`] if no other was set.
pub(super) struct ExitGuard {
    pub(super) status: Arc<Status>,
    pub(super) exit: Option<Exit>,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.status.exit.send_replace(Some(self.exit.take().unwrap_or(Exit::Killed)));
    }
}

impl<A: Actor> Run<A> {
    /// Runs the actor until it ends without a restart. Then all fields are dropped.
    pub(super) async fn run(mut self) {
        let exit = self.run_with_restarts().await;
        self.context.shared().event_log.actor_ended(self.context.id(), exit.kind(), exit.is_clean());
        self.mailbox.set_ending(match &exit {
            Exit::Stopped => CloseCause::Closed,
            Exit::Panicked(_) => CloseCause::Panicked,
            Exit::Failed(text) => CloseCause::Failed(reason(text)),
            // The text of a panic may contain parts of a message, so monitors do not receive it.
            Exit::TooManyRestarts(_) | Exit::Killed | Exit::Running => CloseCause::Failed(reason(exit.kind())),
        });
        self.exit_guard.exit = Some(exit);
    }

    async fn run_with_restarts(&mut self) -> Exit {
        loop {
            let mut is_final = false;
            let ended = self.run_once(&mut is_final).await;
            self.drop_state();
            if is_final || !self.restarts.applies_to(&ended) {
                return match ended {
                    Ended::Stopped | Ended::Requested | Ended::Closed => Exit::Stopped,
                    Ended::Failed(reason) => Exit::Failed(reason),
                    Ended::Panicked(text) => Exit::Panicked(text),
                };
            }
            let last = match ended {
                Ended::Panicked(text) => format!("panicked: {text}"),
                Ended::Failed(reason) => reason,
                Ended::Stopped | Ended::Requested | Ended::Closed => "stopped".into(),
            };
            let Some(delay) = self.restarts.next(Instant::now(), fastrand::f64()) else {
                return Exit::TooManyRestarts(last);
            };
            if !wait_for_restart(delay, &self.exit_guard.status, &self.context).await {
                return Exit::Stopped;
            }
            self.exit_guard.status.restarts.fetch_add(1, Ordering::Relaxed);
            self.context.shared().event_log.actor_restarting(self.context.id(), delay);
        }
    }

    /// Handles messages until the actor ends or panics. Sets `is_final` if the actor must not restart, because it was
    /// stopped or its mailbox has closed, even if `stopping` panics afterwards.
    async fn run_once(&mut self, is_final: &mut bool) -> Ended {
        let Self { actor, make, context, mailbox, exit_guard, .. } = self;
        let (shared, serial) = (mailbox.home().clone(), mailbox.id().serial());
        let run = async {
            let actor = match (&mut *actor, make) {
                (Some(actor), _) => actor,
                (none, Some(make)) => none.insert(make()),
                // The policy cannot restart an actor without a factory.
                (None, None) => return Ended::Stopped,
            };
            let ended = handle_messages(actor, context, mailbox, exit_guard.status.stop.subscribe()).await;
            *is_final = matches!(ended, Ended::Requested | Ended::Closed);
            actor.stopping(context).await;
            ended
        };
        let ended = catch_panic(run, &shared.mailboxes, serial).await.unwrap_or_else(Ended::Panicked);
        if matches!(ended, Ended::Panicked(_)) {
            self.exit_guard.status.panics.fetch_add(1, Ordering::Relaxed);
            self.context.shared().event_log.actor_panicked(self.context.id());
        }
        ended
    }

    /// Drops the state and catches a panic.
    fn drop_state(&mut self) {
        let dropped = catch_unwind(AssertUnwindSafe(|| drop(self.actor.take())));
        if dropped.is_err() {
            tracing::warn!(target: target::ACTOR, actor = %self.context.id(), "drop of actor state panicked");
        }
    }
}

/// Waits for the delay before a restart. Returns false if the actor must stop instead.
async fn wait_for_restart<M: Message>(delay: Duration, status: &Status, context: &ActorContext<M>) -> bool {
    let mut stop = status.stop.subscribe();
    tokio::select! {
        biased;
        () = stop_requested(&mut stop) => false,
        () = context.shared().stopped() => false,
        () = sleep_until(context.stop_at()) => false,
        () = tokio::time::sleep(delay) => true,
    }
}

/// Handles messages until the actor ends.
async fn handle_messages<A: Actor>(
    actor: &mut A,
    context: &mut ActorContext<A::Message>,
    mailbox: &mut Mailbox<A::Message>,
    mut stop: watch::Receiver<bool>,
) -> Ended {
    // Discards a request to end from the previous run, which panicked after it.
    context.take_end();
    actor.started(context).await;
    loop {
        if let Some(ended) = context.take_end() {
            return ended;
        }
        // Yields to other tasks even if the mailbox is never empty.
        consume_budget().await;
        let received = tokio::select! {
            biased;
            () = stop_requested(&mut stop) => return Ended::Requested,
            () = sleep_until(context.stop_at()) => return Ended::Requested,
            received = mailbox.recv_result() => received,
        };
        match received {
            None => return Ended::Closed,
            Some(Ok(received)) => handle(actor, received, context).await,
            Some(Err(message)) => {
                context.set_sender(message.from.clone());
                actor.undecodable(&message, context);
            }
        }
    }
}

async fn handle<A: Actor>(actor: &mut A, received: Received<A::Message>, context: &mut ActorContext<A::Message>) {
    let Received { message, from, trace } = received;
    context.set_sender(from);
    let future = actor.handle(message, context);
    match trace {
        Some(trace) => trace.scope(future).await,
        None => future.await,
    }
}

/// Polls a future as the handler of a mailbox. A panic is returned as an error with its text.
async fn catch_panic<F: Future>(future: F, mailboxes: &Mailboxes, serial: u64) -> Result<F::Output, String> {
    let mut future = pin!(future);
    // The future is not polled again after a panic, and the state is dropped.
    poll_fn(|task| {
        let poll = || catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(task)));
        match mailboxes.poll_actor(serial, poll) {
            Ok(poll) => poll.map(Ok),
            Err(panic) => Poll::Ready(Err(text_of(panic.as_ref()))),
        }
    })
    .await
}

async fn stop_requested(stop: &mut watch::Receiver<bool>) {
    // The task itself holds the sender, so `wait_for` cannot fail.
    let _ = stop.wait_for(|stop| *stop).await;
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Returns the text of a panic.
fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no text").to_owned()
}
