//! Results of the HELLO exchange, which sessions use.

use std::net::SocketAddr;

use crate::id::{NodeId, Source};
use crate::wire::credit::MailboxLimits;
use crate::wire::{CloseCode, NodeFlags, Purpose};

/// A peer that has been authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VerifiedPeer {
    pub(crate) id: NodeId,
    /// Distinguishes nodes with the same name and generation.
    pub(crate) fingerprint: [u8; 32],
    /// Hash of the peer's credentials: its certificate, and the cookie of its proof. Either may change without the
    /// other.
    pub(crate) certificate: [u8; 32],
    /// Network source of the peer.
    pub(crate) source: Source,
    pub(crate) counters: SessionCounters,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) flags: NodeFlags,
    pub(crate) max_message: u32,
    pub(crate) initial_window: u32,
    pub(crate) mailbox_limits: MailboxLimits,
    /// Memory for the incomplete frames of one session, in bytes.
    pub(crate) frame_budget: usize,
    /// Address of this node as seen by the peer.
    pub(crate) observed_address: Option<SocketAddr>,
    pub(crate) purpose: Purpose,
    /// The permissions of the guest, on both ends of its connection.
    #[cfg(feature = "guests")]
    pub(crate) grant: Option<std::sync::Arc<crate::identity::guest::Grant>>,
    /// Impairment of the gate that a guest wants to leave, or 0.
    #[cfg(feature = "guests")]
    pub(crate) gate_impairment: u8,
}

/// Counters of one side about its sessions with the peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionCounters {
    /// The peer's generation to which the counters apply, or 0 if none is known.
    pub(crate) known_generation: u64,
    /// Number of sessions with the peer that this side has ended.
    pub(crate) ended: u64,
    /// The peer's value of `ended`, as far as this side has received it.
    pub(crate) seen_ended: u64,
}

/// Reason why a connection is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(crate) code: CloseCode,
    /// Reason bytes of the close frame: empty, the generation for [`CloseCode::NAME_IN_USE`], or the name of a limit.
    pub(crate) reason: Vec<u8>,
}

impl Rejection {
    /// Returns the rejection of a peer for which the membership list has no room.
    pub(crate) fn member_list_full() -> Self {
        Self { code: CloseCode::LIMIT_REACHED, reason: b"members".to_vec() }
    }
}

impl From<CloseCode> for Rejection {
    fn from(code: CloseCode) -> Self {
        Self { code, reason: Vec::new() }
    }
}
