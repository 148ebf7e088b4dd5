//! The code of the user that is running: a handler, an actor or a drain hook.
//!
//! Operations read this state to inherit a deadline and a trace context, and to avoid a wait for their own caller. A task
//! that the user spawns inherits none of it.
//!
//! The handler of a method is cancelled at the deadline of its call, whereas that of an actor continues. Therefore:
//!
//! | running code | its calls and broadcasts | its gathers and multicalls |
//! |---|---|---|
//! | handler of a method | end by its deadline | end early enough for its response |
//! | handler of an actor | have their own timeouts | end early enough for its reply, while its call is open |
//! | drain hook | have their own timeouts | have their own timeouts |

use std::cell::Cell;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::session::handlers::CallState;
use crate::session::mailbox_calls::ReceivedCall;
use crate::trace::TraceContext;

tokio::task_local! {
    static SCOPE: CallScope;
    static ACTOR_CALL: Option<Arc<ReceivedCall>>;
    static HOOKS: HookScope;
}

thread_local! {
    static ACTOR: Cell<Option<ActorKey>> = const { Cell::new(None) };
}

/// The call and the trace context of a task.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallScope {
    call: Option<Arc<CallState>>,
    trace: Option<TraceContext>,
}

impl CallScope {
    pub(crate) fn of(call: Arc<CallState>) -> Self {
        Self { trace: call.trace, call: Some(call) }
    }

    /// Returns the current scope with another trace context.
    #[inline]
    pub(crate) fn with_trace(trace: TraceContext) -> Self {
        Self { call: call(), trace: Some(trace) }
    }

    /// Runs a future within this scope.
    pub(crate) fn run<F: Future>(self, future: F) -> impl Future<Output = F::Output> + use<F> {
        #[cfg(feature = "opentelemetry")]
        let future = crate::trace::otel::Attached { future, trace: self.trace };
        SCOPE.scope(self, future)
    }

    /// Runs a function within this scope.
    pub(crate) fn enter<T>(self, function: impl FnOnce() -> T) -> T {
        #[cfg(feature = "opentelemetry")]
        let _attached = crate::trace::otel::attach(self.trace);
        SCOPE.sync_scope(self, function)
    }
}

/// Returns the earlier of `deadline` and the deadline of the call that this task handles.
pub(crate) fn within_call(deadline: Instant) -> Instant {
    let inherited = SCOPE.try_with(|scope| scope.call.as_ref().map(|call| call.deadline)).ok().flatten();
    inherited.map_or(deadline, |inherited| inherited.min(deadline))
}

/// Returns the call of a method that this task handles.
#[inline]
pub(crate) fn call() -> Option<Arc<CallState>> {
    SCOPE.try_with(|scope| scope.call.clone()).ok().flatten()
}

/// Returns the trace context of the enclosing [`CallScope`].
#[inline]
pub(crate) fn trace() -> Option<TraceContext> {
    SCOPE.try_with(|scope| scope.trace).ok().flatten()
}

/// Identity of an actor among all nodes of the process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ActorKey {
    /// Address of the mailboxes of its node.
    pub(super) mailboxes: usize,
    pub(super) serial: u64,
}

/// Polls an actor. `poll` must not unwind.
pub(super) fn within_actor<T>(actor: ActorKey, poll: impl FnOnce() -> T) -> T {
    let outer = ACTOR.replace(Some(actor));
    let polled = poll();
    ACTOR.set(outer);
    polled
}

/// Returns the actor that this thread is polling.
#[inline]
pub(super) fn actor() -> Option<ActorKey> {
    ACTOR.get()
}

/// Runs the handler of an actor, whose partial results are due before the deadline of `call`.
pub(crate) fn within_actor_call<F: Future>(
    call: Option<Arc<ReceivedCall>>,
    handler: F,
) -> impl Future<Output = F::Output> {
    ACTOR_CALL.scope(call, handler)
}

/// Returns the call that the actor of this task handles.
pub(crate) fn actor_call() -> Option<Arc<ReceivedCall>> {
    ACTOR_CALL.try_with(Clone::clone).ok().flatten()
}

struct HookScope {
    /// Address of the hooks of its node.
    hooks: usize,
    /// Lets the node wait for the hook.
    running: Cell<Option<watch::Receiver<()>>>,
}

/// Runs a drain hook.
pub(crate) fn within_hooks<F: Future>(
    hooks: usize,
    running: watch::Receiver<()>,
    hook: F,
) -> impl Future<Output = F::Output> {
    HOOKS.scope(HookScope { hooks, running: Cell::new(Some(running)) }, hook)
}

/// Returns the address of the hooks to which this task belongs.
pub(crate) fn hooks() -> Option<usize> {
    HOOKS.try_with(|scope| scope.hooks).ok()
}

/// Ends the wait of a node for the hook of this task.
pub(crate) fn exempt_hook() {
    HOOKS.with(|scope| scope.running.set(None));
}
