//! State of the nodes to which this node routes calls. None of it ends a session.

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::Shared;
use super::commands::SessionCommand;
use crate::id::NodeId;
use crate::proto::balance::Standing;
use crate::transport::acks::{Delivery, MIN_STALL};

impl Shared {
    /// Returns whether a node should be avoided, and the number of its unfinished calls from this node.
    pub(crate) fn standing(&self, node: &NodeId, now: std::time::Instant) -> Standing {
        let is_suspected = self.members.is_suspected(node.name());
        let Some(session) = self.session(node.name()) else {
            let load = if self.is_own(node) { self.methods.local_calls() } else { 0 };
            return Standing { is_doubtful: is_suspected, load };
        };
        let is_stalled = || session.connection().is_some_and(|it| it.transport().delivery(now) == Delivery::Stalled);
        Standing { is_doubtful: is_suspected || is_stalled(), load: session.calls().waiting() }
    }

    /// Waits until the path to a node is stalled, and returns `true`. Returns `false` at the limit, and if a dial takes
    /// long. Takes at least [`MIN_STALL`].
    ///
    /// A quiet connection is pinged, because the node may have died after it acknowledged the request.
    pub(crate) async fn stalled(&self, node: NodeId, limit: Instant) -> bool {
        let began = Instant::now();
        let mut next = began + MIN_STALL;
        loop {
            self.in_runtime(|| sleep_until(next)).await;
            let now = Instant::now();
            if now >= limit {
                return false;
            }
            next = now + MIN_STALL;
            match self.session(node.name()).and_then(|session| session.connection()) {
                None if self.is_own(&node) => next = limit,
                None if now >= began + 2 * MIN_STALL => return false,
                None => {}
                Some(connection) => match connection.transport().delivery(now.into_std()) {
                    Delivery::Stalled => return true,
                    Delivery::WorksUntil(until) => next = until.into(),
                    Delivery::Quiet if connection.transport().claim_ping(now.into_std()) => {
                        self.command(SessionCommand::Ping { peer: node.name().clone(), done: oneshot::channel().0 });
                    }
                    Delivery::Quiet => {}
                },
            }
            next = next.min(limit);
        }
    }
}
