//! Detection of the actors that need a running node for their end.

use std::any::TypeId;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::{Actor, ActorContext};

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
