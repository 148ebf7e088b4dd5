//! Reasons for the end of a session.

/// Reason for the end of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DisconnectReason {
    /// The connection was lost, the peer was unresponsive, or the dial for an idle session failed. The node may still
    /// be alive.
    #[doc(alias = "noconnection")]
    ConnectionLost,
    /// The cluster declared the node dead: it responded to no member, and did not refute the suspicion in time.
    Dead,
    /// The node left the cluster or shut down.
    Left,
    /// One of the nodes disconnected on request of the application.
    Disconnected,
    /// The peer had already ended the session, and this node had not received the notification.
    EndedByPeer,
    /// A newer generation of the node replaced it.
    Superseded,
    /// One of the nodes violated the protocol.
    ProtocolViolation,
    /// One of the nodes reached a limit of memory or sessions, or took too long to send or read a frame.
    LimitReached,
    /// One of the nodes no longer trusts the other: its cookie was removed, its certificate expired or was revoked, its
    /// key was blocked, or it was removed from the allow list.
    TrustChanged,
    /// This node left the cluster or shut down.
    Shutdown,
}

impl DisconnectReason {
    /// Returns whether one of the nodes has ended the session on purpose.
    pub(crate) fn is_orderly(self) -> bool {
        matches!(self, Self::Left | Self::Disconnected | Self::Shutdown)
    }
}
