//! The hook `stopping`, for which an actor needs a running node.

use std::any::TypeId;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::task::coop::has_budget_remaining;

use super::{Actor, ActorContext};
use crate::shared::mailboxes::actors::ActorProgress;

/// Future of the default [`Actor::stopping`].
pub(super) struct NoHook;

impl Future for NoHook {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
}

/// Returns whether an actor implements [`Actor::stopping`].
pub(super) fn has_stopping_hook<A: Actor>() -> bool {
    fn result_of<'a, A: Actor, F>(_: impl FnOnce(&'a mut A, &'a ActorContext<A::Message>) -> F) -> TypeId {
        typeid::of::<F>()
    }
    result_of(A::stopping) != TypeId::of::<NoHook>()
}

/// Runs a hook `stopping`, and tells a shutdown when it waits. A yield to other tasks is no wait, and neither is
/// a call to a local actor, which the hook may need again.
pub(super) fn run_stopping<'a>(
    mut hook: Pin<&'a mut (dyn Future<Output = ()> + Send + 'a)>,
    progress: &'a ActorProgress,
) -> impl Future<Output = ()> + Send + 'a {
    poll_fn(move |task| {
        let polled = hook.as_mut().poll(task);
        if polled.is_pending() && has_budget_remaining() && Arc::strong_count(&progress.local_calls) == 1 {
            progress.set_hook_waiting(true);
        }
        polled
    })
}
