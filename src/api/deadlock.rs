//! Waits for a local actor that would last until a timeout.
//!
//! - The handler of the actor awaits a drain or shutdown of its node, which waits for hooks, handlers and actors.
//! - The actor waits for its restart, and its supervisor first waits for the end of the caller.

use std::future::pending;

use crate::api::rpc::CallContext;
use crate::shared::mailboxes::actors::AwaitingDrain;
use crate::shared::{Shared, current};

/// Resolves if the caller must stop waiting for the actor of a local mailbox, because the caller is a hook or the
/// handler of a method. Another actor can go on waiting, because it is exempt from the drain meanwhile.
pub(crate) async fn drain_deadlock(shared: &Shared, serial: u64) {
    // Found before the first wait, because `gather` then moves its calls to other tasks.
    let own = shared.mailboxes.own_actor();
    let is_awaited = own.is_some() || is_hook_or_handler();
    let Some(actor) = is_awaited.then(|| shared.mailboxes.actors.get(serial)).flatten() else { return pending().await };
    loop {
        actor.until_awaits_drain(true).await;
        let Some(own) = own.clone() else { return };
        let _exempt = AwaitingDrain::new(own);
        actor.until_awaits_drain(false).await;
    }
}

/// Resolves if the caller is an actor that must stop before the actor of a local mailbox can start.
pub(crate) async fn restart_deadlock(shared: &Shared, serial: u64) {
    let Some(own) = shared.mailboxes.own_actor() else { return pending().await };
    let Some(actor) = shared.mailboxes.actors.get(serial) else { return pending().await };
    loop {
        actor.until_down().await;
        let changed = shared.trees_changed();
        if shared.start_awaits_stop(serial, own.serial) {
            return;
        }
        changed.await;
    }
}

/// Returns whether [`drain_deadlock`] would resolve at once.
pub(crate) fn is_drain_deadlock(shared: &Shared, serial: u64) -> bool {
    is_hook_or_handler()
        && shared.mailboxes.own_actor().is_none()
        && shared.mailboxes.actors.get(serial).is_some_and(|actor| actor.awaits_drain())
}

fn is_hook_or_handler() -> bool {
    CallContext::current().is_some() || current::hooks().is_some()
}
