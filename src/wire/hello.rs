//! HELLO, the first frame of each side of a connection.

use std::net::SocketAddr;

use bytes::Bytes;

use super::credit::MailboxLimits;
use super::layout::{Wire, codes, put_list, take_list};
use super::primitives::{
    Fields, finished, put_frame, put_text, take_array, take_be32, take_be64, take_node_name, take_text, take_u8,
};
use super::{Frame, HELLO, MAX_ADDRESSES, WireError};
use crate::id::NodeName;

const HELLO_MAGIC: &[u8; 4] = b"DSTB";

/// Minor version of this wire format. Each release raises it, so that a later one can refuse that release.
pub(crate) const MINOR: u16 = 3;

/// Minor version of the previous release, which is the oldest one that this release accepts.
pub(super) const MIN_MINOR: u16 = 2;

/// Bits of [`Hello::capabilities`] that each node sets. Without them, version 0.1.6 would use a protocol that this one lacks.
pub(crate) const CAPABILITIES: u64 = 0x7f;

/// Position of the byte in [`Hello::capabilities`] that has the memory for the incomplete frames of one peer, as a power
/// of two.
const FRAME_BUDGET_SHIFT: u32 = 56;

/// Range of that exponent.
const MIN_FRAME_BUDGET_BITS: u64 = 16;
const MAX_FRAME_BUDGET_BITS: u64 = 30;

/// Position of the byte in [`Hello::capabilities`] that has the impairment of the present gate of a guest.
const IMPAIRMENT_SHIFT: u32 = 48;

/// Returns the capability that announces memory for incomplete frames. It is rounded down to a power of two.
pub(crate) fn frame_budget_capability(bytes: usize) -> u64 {
    u64::from(bytes.max(1).ilog2()).clamp(MIN_FRAME_BUDGET_BITS, MAX_FRAME_BUDGET_BITS) << FRAME_BUDGET_SHIFT
}

codes! {
    /// Authentication of a node in the HELLO exchange.
    pub(crate) enum Mode: "mode" { Cookie = 1, Pki = 2, Both = 3 }
}

codes! {
    /// Use of a connection, as stated by the dialler.
    pub(crate) enum Purpose: "purpose" {
        /// The connection serves the session of both nodes.
        Session = 1,
        /// The connection carries packets that the responder forwards to other nodes.
        Relay = 2,
        /// The connection serves the session of a hidden node, which is no member.
        Hidden = 3,
        /// The connection authenticates a tunnel. It exists only inside a WebSocket.
        Tunnel = 4,
    }
}

/// First frame of each side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) minor: u16,
    /// 1 for the dialler, 2 for the responder.
    pub(crate) role: u8,
    pub(crate) generation: u64,
    /// [`CAPABILITIES`], and the sender's [frame budget](Self::frame_budget).
    pub(crate) capabilities: u64,
    /// Maximum size of a body that the sender accepts, in bytes.
    pub(crate) max_message: u32,
    pub(crate) codecs: Vec<u8>,
    pub(crate) cluster: String,
    pub(crate) name: NodeName,
    /// Additional addresses at which the sender can be dialled, at most four.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) flags: NodeFlags,
    /// Generation of the receiver to which the two counters refer, or 0 if the sender knows none.
    pub(crate) known_generation: u64,
    /// Number of sessions with the receiver that the sender has ended.
    pub(crate) sessions_ended: u64,
    /// The receiver's own counter, as last seen by the sender.
    pub(crate) peer_sessions_ended: u64,
    /// Initial window of each mailbox of the sender, in bytes.
    pub(crate) initial_window: u32,
    /// Ignored. Version 0.1.6 takes it instead of [`MailboxLimits::flows`] if it is greater.
    pub(crate) max_mailboxes: u32,
    pub(crate) mode: Mode,
    pub(crate) proof: [u8; 32],
    /// Address of the receiver as seen by the sender. `None` on relayed connections.
    pub(crate) observed_address: Option<SocketAddr>,
    pub(crate) purpose: Purpose,
    pub(crate) mailbox_limits: MailboxLimits,
}

/// Role of a node in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeFlags {
    /// Other nodes cannot dial this node, so its connections stay open.
    pub(crate) not_dialable: bool,
    /// The node never acts as an arbiter or voter.
    pub(crate) client: bool,
    /// The node connects other nodes to outbound-only nodes.
    pub(crate) relay: bool,
}

impl Wire for NodeFlags {
    fn put(&self, out: &mut impl Fields) {
        out.bytes(&[u8::from(self.not_dialable) | u8::from(self.client) << 1 | u8::from(self.relay) << 2]);
    }

    /// Unknown bits are ignored.
    fn take(body: &mut Bytes) -> Result<Self, WireError> {
        let byte = take_u8(body)?;
        Ok(Self { not_dialable: byte & 1 != 0, client: byte & 2 != 0, relay: byte & 4 != 0 })
    }
}

pub(super) const MAX_CODECS: usize = 16;

impl Hello {
    /// Returns the impairment of the gate that the sender wants to leave, or 0.
    #[cfg(feature = "guests")]
    pub(crate) fn gate_impairment(&self) -> u8 {
        (self.capabilities >> IMPAIRMENT_SHIFT) as u8
    }

    pub(crate) fn with_gate_impairment(self, impairment: u8) -> Self {
        Self { capabilities: self.capabilities | u64::from(impairment) << IMPAIRMENT_SHIFT, ..self }
    }

    /// Returns the memory that the sender has for the incomplete frames of one peer, in bytes.
    pub(crate) fn frame_budget(&self) -> usize {
        1 << (self.capabilities >> FRAME_BUDGET_SHIFT).clamp(MIN_FRAME_BUDGET_BITS, MAX_FRAME_BUDGET_BITS)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut body = Vec::with_capacity(256);
        body.extend_from_slice(HELLO_MAGIC);
        body.extend_from_slice(&self.minor.to_be_bytes());
        body.push(self.role);
        body.extend_from_slice(&self.generation.to_be_bytes());
        body.extend_from_slice(&self.capabilities.to_be_bytes());
        body.extend_from_slice(&self.max_message.to_be_bytes());
        put_list(&mut body, &self.codecs, MAX_CODECS);
        put_text(&mut body, &self.cluster);
        put_text(&mut body, self.name.as_str());
        put_list(&mut body, &self.addresses, MAX_ADDRESSES);
        self.flags.put(&mut body);
        for value in [self.known_generation, self.sessions_ended, self.peer_sessions_ended] {
            body.extend_from_slice(&value.to_be_bytes());
        }
        body.extend_from_slice(&self.initial_window.to_be_bytes());
        body.extend_from_slice(&self.max_mailboxes.to_be_bytes());
        self.mode.put(&mut body);
        body.extend_from_slice(&self.proof);
        self.observed_address.put(&mut body);
        self.purpose.put(&mut body);
        self.mailbox_limits.put(&mut body);
        put_frame(out, HELLO, body.len(), |out| out.extend_from_slice(&body));
    }

    /// Decodes a HELLO. Additional fields of later minor versions are ignored.
    pub(crate) fn decode(frame: Frame) -> Result<Self, WireError> {
        if frame.kind != HELLO {
            return Err(WireError::UnknownFrame(frame.kind));
        }
        let mut body = frame.body;
        if &take_array::<4>(&mut body)? != HELLO_MAGIC {
            return Err(WireError::Value("magic"));
        }
        let minor = u16::from_be_bytes(take_array(&mut body)?);
        if minor < MIN_MINOR {
            return Err(WireError::OldVersion(minor));
        }
        let role = take_u8(&mut body)?;
        let generation = take_be64(&mut body)?;
        let capabilities = take_be64(&mut body)?;
        let max_message = take_be32(&mut body)?;
        let codecs = take_list(&mut body, MAX_CODECS)?;
        let cluster = take_text(&mut body, crate::id::MAX_CLUSTER_NAME_LEN)?;
        let name = take_node_name(&mut body)?;
        let addresses = take_list(&mut body, MAX_ADDRESSES)?;
        let flags = NodeFlags::take(&mut body)?;
        let hello = Self {
            minor,
            role,
            generation,
            capabilities,
            max_message,
            codecs,
            cluster,
            name,
            addresses,
            flags,
            known_generation: take_be64(&mut body)?,
            sessions_ended: take_be64(&mut body)?,
            peer_sessions_ended: take_be64(&mut body)?,
            initial_window: take_be32(&mut body)?,
            max_mailboxes: take_be32(&mut body)?,
            mode: Mode::take(&mut body)?,
            proof: take_array(&mut body)?,
            observed_address: Wire::take(&mut body)?,
            purpose: Purpose::take(&mut body)?,
            mailbox_limits: Wire::take(&mut body)?,
        };
        if minor <= MINOR {
            finished(&body)?;
        }
        Ok(hello)
    }
}
