//! Notifications that usually have no receiver.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// A [`Notify`] that takes no lock until a task has waited for it. The condition must use [`Ordering::SeqCst`].
#[derive(Debug, Default)]
pub(crate) struct LazyNotify {
    has_waited: AtomicBool,
    notify: Notify,
}

impl LazyNotify {
    pub(crate) fn notify(&self) {
        if self.has_waited.load(Ordering::SeqCst) {
            self.notify.notify_waiters();
        }
    }

    pub(crate) async fn wait_until(&self, condition: impl Fn() -> bool) {
        self.has_waited.store(true, Ordering::SeqCst);
        loop {
            // Created before the check, so that no notification is missed.
            let notified = self.notify.notified();
            if condition() {
                return;
            }
            notified.await;
        }
    }
}
