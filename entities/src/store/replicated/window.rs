//! A limit for the bytes of the updates that are under way.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::operation::Action;
use crate::store::BATCH_SIZE;

/// Size of the largest swap that does not wait, in bytes. One for all shards of a kind has about half of it.
const MAX_URGENT_SIZE: usize = 128 << 10;

/// Admits updates in order, up to one batch or a single larger update. The renewal of a lease overtakes the waiting
/// ones, so it is never behind more than that.
pub(super) struct Window(Arc<Semaphore>);

impl Window {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(BATCH_SIZE)))
    }

    /// Returns the part of a window that an update with this encoded size needs.
    pub(super) fn share(action: &Action, size: usize) -> u32 {
        match action {
            Action::Swap(_) if size <= MAX_URGENT_SIZE => 0,
            _ => size.min(BATCH_SIZE) as u32,
        }
    }

    pub(super) async fn enter(&self, share: u32) -> Option<OwnedSemaphorePermit> {
        if share == 0 {
            return None;
        }
        Some(self.0.clone().acquire_many_owned(share).await.expect("a window is never closed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_swap_overtakes() {
        assert_eq!(Window::share(&Action::Swap(Vec::new()), MAX_URGENT_SIZE), 0);
        assert!(Window::share(&Action::Swap(Vec::new()), MAX_URGENT_SIZE + 1) > 0);
        assert!(Window::share(&Action::Save(Vec::new()), 1) > 0);
    }
}
