//! A task that ends with its handle.

use distribute::__companion::runtime;
use distribute::Node;
use tokio::task::AbortHandle;

/// A task that is aborted when this is dropped.
pub(crate) struct Task(AbortHandle);

impl Task {
    pub(crate) fn spawn(node: &Node, future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(runtime(node).spawn(future).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
