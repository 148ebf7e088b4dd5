//! The end of a node's use of a store.

use std::sync::Arc;

use distribute::__companion::{Duty, Phase, add_duty};
use distribute::Node;

use super::DynStore;
use crate::TARGET;

/// Lets a shutdown wait until one user of a store has called [`Store::checkpoint`](super::Store::checkpoint).
pub(crate) struct Checkpoint(Duty);

impl Checkpoint {
    /// Returns `None` if the node is closing.
    pub(crate) fn new(node: &Node) -> Option<Self> {
        add_duty(node, Phase::Closing, "checkpoint of a store").map(Self)
    }

    pub(crate) async fn node_closes(&self) {
        self.0.due().await;
    }

    pub(crate) async fn run(self, store: Arc<dyn DynStore>) {
        if let Err(error) = store.checkpoint().await {
            tracing::warn!(target: TARGET, error = error.to_string(), "checkpoint of the store failed");
        }
        // Before the duty, so that the files are closed when the shutdown returns.
        drop(store);
    }
}
