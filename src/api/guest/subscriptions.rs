//! The subscriptions of a guest, which show whether a gate that is cut off still serves it.

use std::sync::Arc;

use crate::api::node::handle::Node;
use crate::shared::Shared;

/// A subscription with at least one publisher. It counts until it is dropped.
#[doc(hidden)]
#[derive(Debug)]
pub struct GuestSubscription {
    shared: Arc<Shared>,
    is_current: bool,
}

impl GuestSubscription {
    /// A subscription is current if its gate reaches all its publishers.
    pub fn new(guest: &Node, is_current: bool) -> Self {
        let shared = guest.shared().clone();
        if let Some(uplink) = shared.uplink() {
            uplink.change_subscriptions(|subscriptions| *subscriptions.count(is_current) += 1);
        }
        Self { shared, is_current }
    }

    /// Returns the argument of [`new`](Self::new).
    pub fn is_current(&self) -> bool {
        self.is_current
    }
}

impl Drop for GuestSubscription {
    fn drop(&mut self) {
        if let Some(uplink) = self.shared.uplink() {
            uplink.change_subscriptions(|subscriptions| *subscriptions.count(self.is_current) -= 1);
        }
    }
}
