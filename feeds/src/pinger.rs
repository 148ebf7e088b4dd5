//! Finds out whether the node of a publisher responds. A guest asks its gate.

use distribute::__companion::silence;
use distribute::{Node, NodeId};
use tokio::time::{Instant, sleep_until};

use crate::subscriber::start::response_timeout;
use crate::subscription::Options;

#[cfg_attr(not(feature = "guests"), allow(dead_code))]
pub(crate) struct Pinger {
    node: Node,
    feed: String,
    pattern: String,
    /// A guest has few streams, so it asks about one node at a time.
    turn: tokio::sync::Mutex<()>,
}

impl Pinger {
    pub(crate) fn new(Options { node, feed, pattern, .. }: &Options) -> Self {
        Self { node: node.clone(), feed: feed.clone(), pattern: pattern.clone(), turn: tokio::sync::Mutex::default() }
    }

    pub(crate) async fn responds(&self, peer: &NodeId) -> bool {
        #[cfg(feature = "guests")]
        if distribute::__companion::is_guest(&self.node) {
            let _turn = self.turn.lock().await;
            return !crate::guests::subscriber::is_silent_for_gate(&self.node, &self.feed, &self.pattern, peer).await;
        }
        responds(&self.node, peer).await
    }
}

/// Pings a node. A failure takes the whole timeout, so that the next ping can follow at once.
pub(crate) async fn responds(node: &Node, peer: &NodeId) -> bool {
    let limit = response_timeout(node, peer);
    let started = Instant::now();
    // Any acknowledgement counts. The response alone could come from a later generation.
    let _ = node.ping(peer.name()).timeout(limit).await;
    let has_responded = silence(node, peer).is_some_and(|silence| silence <= started.elapsed());
    if !has_responded {
        sleep_until(started + limit).await;
    }
    has_responded
}
