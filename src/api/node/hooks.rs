//! Hooks that run before a node drains.

use std::future::Future;
use std::pin::Pin;
use std::sync::Mutex;
use std::time::Instant;

use tokio::sync::watch;
use tokio::time::timeout_at;

use crate::event_log::target;
use crate::shared::{Shared, current};
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::{boxed, spawn_boxed};

/// A hook, which starts at its first poll.
pub(super) type Hook = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The hooks of a node.
pub(super) struct DrainHooks {
    /// `None` once the hooks have started.
    waiting: Mutex<Option<Vec<Hook>>>,
    /// Has one receiver for each running hook.
    running: watch::Sender<()>,
}

impl DrainHooks {
    pub(super) fn new() -> Self {
        Self { waiting: Mutex::new(Some(Vec::new())), running: watch::Sender::new(()) }
    }

    /// Adds a hook. Returns false if the hooks have started.
    pub(super) fn add(&self, hook: Hook) -> bool {
        let Some(waiting) = &mut *lock(&self.waiting) else { return false };
        waiting.push(hook);
        true
    }

    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// The shutdown would otherwise wait for a hook that waits for the shutdown.
    pub(super) fn exempt_own_hook(&self) {
        if current::hooks() == Some(self.address()) {
            current::exempt_hook();
        }
    }

    /// Starts the hooks unless they have started, and waits for their end until the deadline. The hooks continue if the
    /// future is dropped.
    pub(super) async fn run(&self, shared: &Shared, deadline: Instant) {
        let address = self.address();
        // A hook that drains its node would wait for itself.
        if current::hooks() == Some(address) {
            return;
        }
        let deadline = deadline.min(now() + shared.config.shutdown_timeout).into();
        let hooks: Vec<_> = {
            // Counted under the lock, so that a concurrent drain finds them running.
            let mut waiting = lock(&self.waiting);
            waiting.take().into_iter().flatten().map(|hook| (hook, self.running.subscribe())).collect()
        };
        if shared.has_stopped() {
            return;
        }
        for (hook, running) in hooks {
            let supervise = async move {
                let mut task = tokio::spawn(boxed(current::within_hooks(address, running, hook)));
                match timeout_at(deadline, &mut task).await {
                    Ok(Err(error)) if error.is_panic() => tracing::warn!(target: target::NODE, "drain hook panicked"),
                    Ok(_) => {}
                    Err(_) => {
                        task.abort();
                        tracing::warn!(target: target::NODE, "drain hook cancelled at shutdown timeout");
                    }
                }
            };
            shared.in_runtime(|| spawn_boxed(supervise));
        }
        if !self.running.is_closed() {
            let _ = shared.in_runtime(|| timeout_at(deadline, self.running.closed())).await;
        }
    }
}
