//! Finds out whether the node of a publisher responds. A guest asks its gate.

use distribute::__companion::{self, Grade, response_time};
use distribute::{Node, NodeId};
use tokio::time::{Instant, sleep_until};

use crate::subscription::Options;

#[cfg_attr(not(feature = "guests"), allow(dead_code))]
pub(crate) struct Pinger {
    node: Node,
    feed: String,
    /// A guest has few streams, so it asks about one node at a time.
    turn: tokio::sync::Mutex<()>,
}

impl Pinger {
    pub(crate) fn new(Options { node, feed, .. }: &Options) -> Self {
        Self { node: node.clone(), feed: feed.clone(), turn: tokio::sync::Mutex::default() }
    }

    pub(crate) async fn responds(&self, peer: &NodeId) -> bool {
        #[cfg(feature = "guests")]
        if __companion::is_guest(&self.node) {
            let _turn = self.turn.lock().await;
            return !crate::guests::subscriber::is_silent_for_gate(&self.node, &self.feed, peer).await;
        }
        responds(&self.node, peer).await
    }
}

/// Pings a node. A failure takes the whole timeout, so that the next ping can follow at once.
pub(crate) async fn responds(node: &Node, peer: &NodeId) -> bool {
    let limit = response_time(node, peer, Grade::Silent);
    let started = Instant::now();
    let has_responded = __companion::responds(node, peer.clone(), limit).await;
    if !has_responded {
        sleep_until(started + limit).await;
    }
    has_responded
}
