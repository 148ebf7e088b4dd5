//! Tasks that share their machine code. tokio's code for a task is compiled again for each type of future.

use std::pin::Pin;

use tokio::task::{AbortHandle, JoinSet};

/// Like [`tokio::spawn`], at the cost of one more allocation. For tasks that start rarely.
pub(crate) fn spawn_boxed(task: impl Future<Output = ()> + Send + 'static) {
    let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
    tokio::spawn(task);
}

pub(crate) trait SpawnBoxed {
    /// Like [`JoinSet::spawn`], at the cost of one more allocation. For tasks that start rarely.
    fn spawn_boxed(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle;
}

impl SpawnBoxed for JoinSet<()> {
    fn spawn_boxed(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
        self.spawn(task)
    }
}
