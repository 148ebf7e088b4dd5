//! Tasks that share their machine code. tokio's code for a task is compiled again for each type of future.

use std::pin::Pin;

use tokio::task::{AbortHandle, JoinSet};

pub(crate) fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(task)
}

/// Like [`tokio::spawn`], at the cost of one more allocation. For tasks that start rarely.
pub(crate) fn spawn_boxed(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(boxed(task));
}

pub(crate) trait SpawnBoxed<T> {
    /// Like [`JoinSet::spawn`], at the cost of one more allocation. For tasks that start rarely.
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxed<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(boxed(task))
    }
}
