//! The times after which a peer that acknowledges nothing counts as unresponsive.
//!
//! They decide about routes, relays and waits, also in entities, queues and feeds. Only membership decides whether a node is dead.

use std::time::Duration;

/// How sure it is that a peer does not respond. The more a wrong guess costs, the higher is the grade that an action needs.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grade {
    /// Three acknowledgements are missing, each of which the peer may delay by 25 ms. Calls prefer other nodes.
    Stalled,
    /// QUIC has repeated its packets in vain. Work continues without the peer, and packets also take other paths.
    Silent,
    /// The path has failed. The node searches for a relay, and gives up what waits for the peer.
    Failed,
}

impl Grade {
    /// Returns the time without an acknowledgement that leads to this grade, on a path with this round trip.
    pub(crate) const fn after(self, rtt: Duration) -> Duration {
        let (millis, round_trips) = match self {
            Self::Stalled => (75, 3),
            Self::Silent => (400, 4),
            Self::Failed => (750, 4),
        };
        Duration::from_millis(millis).saturating_add(rtt.saturating_mul(round_trips))
    }
}
