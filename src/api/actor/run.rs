//! Task of an actor.

use std::any::{Any, type_name};
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::mem::{Discriminant, discriminant};
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::child::{Child, is_interrupted};
use super::exit::{Ended, Status};
use super::hooks::{has_stopping_hook, run_stopping};
use super::overload::{Admission, Overload, has_waited};
use super::restart::Restarts;
use super::timers::Timers;
use super::{Actor, ActorContext, Exit};
use crate::api::message::mailbox::{Mailbox, Received};
use crate::api::message::types::Message;
use crate::event_log::target;
use crate::id::MailboxId;
use crate::session::mailbox_calls::ReceivedCall;
use crate::shared::Shared;
use crate::shared::current::within_actor_call;
use crate::shared::mailboxes::actors::{ActorProgress, Stopper};
use crate::shared::mailboxes::{CloseCause, MailboxSink, Mailboxes, UndecodableMessage};
use crate::shared::supervisors::Signals;
use crate::util::clock::sleep_until;
use crate::wire::ReplyFailure;
use crate::wire::directory::monitor::reason;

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
    pub(super) running: Running,
    pub(super) exit_guard: ExitGuard,
    /// Dropped last, so that the supervisor continues only after the exit is published.
    pub(super) child: Option<Box<Child>>,
}

/// Lets a drain of the node wait for the actor, until it is dropped.
pub(super) struct Running {
    shared: Arc<Shared>,
    serial: u64,
    progress: Arc<ActorProgress>,
}

impl Running {
    pub(super) fn new<A: Actor>(mailbox: &Mailbox<A::Message>, is_supervised: bool) -> Self {
        let shared = mailbox.shared().clone();
        let serial = mailbox.id().serial();
        let stopper = match (is_supervised, has_stopping_hook::<A>()) {
            (true, _) => Stopper::Supervisor,
            (false, true) => Stopper::Node,
            (false, false) => Stopper::EndOfNode,
        };
        let progress = shared.mailboxes.actors.insert(serial, mailbox.queue().clone(), type_name::<A>(), stopper);
        progress.set_down(is_supervised);
        Self { shared, serial, progress }
    }

    fn on_down(&self) {
        self.progress.between_messages();
        self.progress.set_hook_waiting(false);
        self.progress.set_down(true);
    }

    fn on_discarded(&self, messages: u64) {
        self.progress.between_messages();
        if messages > 0 {
            let actor = MailboxId::new(self.shared.id(), self.serial);
            tracing::info!(target: target::ACTOR, %actor, messages, "unread messages discarded");
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let messages = self.progress.unread();
        if messages > 0 && self.shared.lifecycle.is_shutting_down() {
            let actor = MailboxId::new(self.shared.id(), self.serial);
            tracing::warn!(target: target::ACTOR, %actor, messages, "unread messages discarded");
        }
        self.shared.mailboxes.actors.remove(self.serial);
    }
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
        let ControlFlow::Break(exit) = self.run_with_restarts().await;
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

    async fn run_with_restarts(&mut self) -> ControlFlow<Exit, Infallible> {
        if let Some(child) = &self.child {
            child.wait_for_turn(None, &mut |_| {}).await?;
        }
        loop {
            let mut end = EndOfRun::default();
            self.running.progress.set_down(false);
            let ended = self.run_once(&mut end).await;
            self.drop_state();
            let arrived = self.mailbox.queue().arrived();
            let discards_unread = self.restarts.discards_unread;
            let mut discard = |arrived| {
                if discards_unread {
                    self.running.on_discarded(self.mailbox.discard(arrived));
                }
            };
            let stop_at = self.context.stop_at();
            let delay = match &self.child {
                Some(child) => {
                    child.on_ended(ended, end.is_final, &self.restarts)?;
                    self.running.on_down();
                    child.wait_for_turn(stop_at, &mut discard).await?
                }
                None => {
                    let delay = restart_delay(ended, end, &mut self.restarts, &self.running.shared)?;
                    self.running.on_down();
                    discard(arrived);
                    wait_for_restart(delay, stop_at, &self.exit_guard.status, &self.running.shared).await?;
                    delay
                }
            };
            self.exit_guard.status.restarts.fetch_add(1, Ordering::Relaxed);
            self.context.shared().event_log.actor_restarting(self.context.id(), delay);
        }
    }

    /// Handles messages until the actor ends or panics.
    async fn run_once(&mut self, end: &mut EndOfRun) -> Ended {
        let Self { actor, make, restarts, context, mailbox, running, exit_guard, child } = self;
        let child = child.as_deref();
        let shared = mailbox.shared().clone();
        let serial = mailbox.id().serial();
        let run = async {
            let work = pin!(async {
                let actor = match (&mut *actor, make) {
                    (Some(actor), _) => actor,
                    (none, Some(make)) => none.insert(make()),
                    // The policy cannot restart an actor without a factory.
                    (None, None) => return Ended::Stopped,
                };
                let signals = exit_guard.status.signals.subscribe();
                let ended = handle_messages(actor, context, mailbox, &running.progress, signals, child).await;
                end.is_final = matches!(ended, Ended::Requested | Ended::Closed);
                if let Some(child) = child {
                    child.on_stopping(&ended);
                }
                if has_stopping_hook::<A>() && ended != Ended::Closed && end.is_last(&ended, restarts, child) {
                    // The name stays, so that a successor starts only after the hook has saved the state.
                    shared.refuse_messages(serial);
                    mailbox.report_unread();
                    running.on_discarded(mailbox.discard(mailbox.queue().arrived()));
                }
                run_stopping(pin!(actor.stopping(context)), &running.progress).await;
                ended
            });
            // Cancelled work is dropped within this block, where a panic is still caught.
            match child {
                Some(child) => child.supervise(work, &running.progress).await,
                None => work.await,
            }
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

/// Facts from before the hook `stopping`, which hold even if it panics.
#[derive(Default)]
struct EndOfRun {
    /// Whether the actor was stopped, or its policy has no restart for this end.
    is_final: bool,
    /// Time for which the limit of restarts was checked.
    checked_at: Option<Instant>,
}

impl EndOfRun {
    /// Returns whether the actor will not restart. It then stays that way.
    fn is_last(&mut self, ended: &Ended, restarts: &mut Restarts, child: Option<&Child>) -> bool {
        self.is_final |= !restarts.applies_to(ended);
        self.is_final
            || match child {
                Some(child) => child.must_end(),
                None => restarts.is_exhausted(*self.checked_at.insert(Instant::now())),
            }
    }
}

/// Counts the restart of an actor without a supervisor, and returns its delay. Breaks if the actor does not restart.
fn restart_delay(ended: Ended, end: EndOfRun, restarts: &mut Restarts, shared: &Shared) -> ControlFlow<Exit, Duration> {
    if end.is_final || !restarts.applies_to(&ended) {
        return ControlFlow::Break(ended.into_exit());
    }
    let jitter = shared.choices.fork().f64();
    match restarts.next(end.checked_at.unwrap_or_else(Instant::now), jitter) {
        Some(delay) => ControlFlow::Continue(delay),
        None => ControlFlow::Break(Exit::TooManyRestarts(ended.into_reason())),
    }
}

/// Waits for the delay before a restart. Breaks if the actor must stop instead.
async fn wait_for_restart(
    delay: Duration,
    stop_at: Option<Instant>,
    status: &Status,
    shared: &Shared,
) -> ControlFlow<Exit> {
    let mut signals = status.signals.subscribe();
    tokio::select! {
        biased;
        _ = stop_requested(&mut signals) => ControlFlow::Break(Exit::Stopped),
        () = shared.stopped() => ControlFlow::Break(Exit::Stopped),
        () = sleep_until(stop_at) => ControlFlow::Break(Exit::Stopped),
        () = tokio::time::sleep(delay) => ControlFlow::Continue(()),
    }
}

/// Handles messages until the actor ends.
async fn handle_messages<A: Actor>(
    actor: &mut A,
    context: &mut ActorContext<A::Message>,
    mailbox: &mut Mailbox<A::Message>,
    progress: &ActorProgress,
    mut signals: watch::Receiver<Signals>,
    child: Option<&Child>,
) -> Ended {
    // Discards a request to end from the previous run, which panicked after it.
    context.take_end();
    actor.started(context).await;
    if let Some(ended) = context.take_end() {
        return ended;
    }
    if let Some(child) = child {
        child.on_started();
    }
    let mut overload = Overload::new();
    let mut timers = A::__HAS_TIMERS.then(Timers::new);
    loop {
        if let Some(ended) = context.take_end() {
            return ended;
        }
        // Timers and messages take turns.
        if A::__HAS_TIMERS
            && let Some(timers) = &mut timers
            && let Some(timer) = timers.next(&actor.__times())
        {
            actor.__run_timer(timer.0, context).await;
            if let Some(ended) = context.take_end() {
                return ended;
            }
            timers.on_finished(context.id(), timer, &actor.__times());
        }
        progress.between_messages();
        // Yields to other tasks even if the mailbox is never empty.
        consume_budget().await;
        let received = tokio::select! {
            biased;
            ended = stop_requested(&mut signals) => return ended,
            () = sleep_until(context.stop_at()) => return Ended::Requested,
            received = next_message(mailbox, progress) => received,
            () = Timers::wait(&mut timers), if A::__HAS_TIMERS => continue,
        };
        context.add_missed(mailbox.take_missed());
        let call = mailbox.take_call();
        progress.set_current_call(call.as_ref());
        match (received, call.filter(|_| A::SKIPS_LATE_CALLS)) {
            (None, _) => return Ended::Closed,
            (Some(Ok(received)), call) => handle(actor, received, call, &mut overload, context).await,
            (Some(Err(message)), _) => {
                context.set_sender(message.from.clone());
                actor.undecodable(&message, context);
            }
        }
    }
}

/// Waits for the next message, and records the messages that the mailbox skips meanwhile.
async fn next_message<M: Message>(
    mailbox: &mut Mailbox<M>,
    progress: &ActorProgress,
) -> Option<Result<Received<M>, Box<UndecodableMessage>>> {
    let mut next = pin!(mailbox.recv_result());
    poll_fn(|task| {
        let polled = next.as_mut().poll(task);
        if polled.is_pending() {
            progress.between_messages();
        }
        polled
    })
    .await
}

/// Handles a message, unless it belongs to a `call` that is too late.
async fn handle<A: Actor>(
    actor: &mut A,
    Received { message, from, trace }: Received<A::Message>,
    call: Option<Arc<ReceivedCall>>,
    overload: &mut Overload<Discriminant<A::Message>>,
    context: &mut ActorContext<A::Message>,
) {
    let mut admitted = None;
    if let Some(call) = &call {
        let method = discriminant(&message);
        let now = Instant::now();
        match overload.admit(&method, call, now) {
            Admission::Expired => return call.end(),
            Admission::TooLate => return call.reject(ReplyFailure::Overloaded, Box::new(message)),
            Admission::Handle => {}
        }
        // Only needed after a wait, and unknown once the call has its reply.
        let rtt = if has_waited(call, now) { call.rtt() } else { Duration::ZERO };
        admitted = Some((method, call, rtt, now));
    }
    context.set_sender(from);
    #[cfg(feature = "opentelemetry")]
    let method = A::__method(&message);
    let future = within_actor_call(call.clone(), actor.handle(message, context));
    match trace {
        #[cfg(feature = "opentelemetry")]
        Some(trace) => tracing::Instrument::instrument(trace.scope(future), span(method, context.id(), trace)).await,
        #[cfg(not(feature = "opentelemetry"))]
        Some(trace) => trace.scope(future).await,
        None => future.await,
    }
    if let Some((method, call, rtt, start)) = admitted {
        overload.handled(method, call, rtt, start);
    }
}

#[cfg(feature = "opentelemetry")]
fn span(method: &str, actor: &MailboxId, parent: crate::trace::TraceContext) -> tracing::Span {
    let span = tracing::info_span!(
        target: target::CALL,
        parent: None,
        "message",
        %actor,
        trace_id = %parent.trace_id(),
        otel.name = method,
        otel.kind = "server",
    );
    crate::trace::otel::start_call(&span, method, Some(parent));
    span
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

/// Waits until the application or the supervisor stops the actor.
async fn stop_requested(signals: &mut watch::Receiver<Signals>) -> Ended {
    // The task itself holds the sender, so `wait_for` cannot fail.
    match signals.wait_for(|signals| signals.is_stop_requested || is_interrupted(signals)).await {
        Ok(signals) if !signals.is_stop_requested => Ended::Interrupted,
        _ => Ended::Requested,
    }
}

/// Returns the text of a panic.
fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no text").to_owned()
}
