//! Frames of the control stream.

use std::net::SocketAddr;

use bytes::Bytes;

use super::credit::{CreditDemand, CreditGrant, ReadReport};
use super::layout::{FirstOf, Form, Variants, Wire, codes, layouts};
use super::membership::ShortId;
use super::primitives::{Fields, take_varint};
use super::{CloseCode, Frame, MAX_BROADCAST_RECIPIENTS, WireError};

layouts! {
    /// Frames of the control stream.
    pub(crate) enum ControlFrame {
        /// The dialler has accepted the responder's HELLO.
        0x02 = HelloAck,
        /// Limit of a flow: the total number of bytes that may be sent to the mailbox in this session. `seq` is that of
        /// the last received request of the flow.
        0x03 = MaxData { mailbox: u64, seq: u64, limit: u64 },
        /// The sender has sent `sent` bytes and needs credit up to `limit`. The request with the highest `seq` of a
        /// flow is valid. With shared credit, it asks for the next `MailboxRead`, and `limit - sent` is the window that the
        /// flow needs.
        0x04 = Blocked { mailbox: u64, seq: u64, sent: u64, limit: u64 },
        /// The mailbox does not exist or is closed.
        0x05 = MailboxClosed { mailbox: u64 },
        0x06 = Ping { seq: u64 },
        0x07 = Pong { seq: u64 },
        /// The sender has finished its streams on this connection. `streams` is their number, without this one.
        0x08 = GoAway { code: CloseCode, streams: u64 },
        /// The sender has read all streams that the GOAWAY of the peer counted.
        0x09 = GoAwayAck,
        /// The sender will not send beyond this limit, and ignores `MAX_DATA` frames that were sent before this frame
        /// arrives.
        0x0a = CreditReturned { mailbox: u64, seq: u64, limit: u64 },
        /// Reports whether messages wait for credit at the sender. If they do, the receiver returns credit of cancelled
        /// messages.
        0x0b = CreditScarce { seq: u64, on: bool },
        /// Windows of the sender are small because it has many flows. The receiver returns the credit of unused ones.
        0x0c = ReclaimIdleCredit,
        /// Number of undecodable messages from the receiver since the last frame of this type.
        0x0d = Undecodable { reason: DecodeFailure, messages: u64 },
        /// Acknowledges a broadcast frame. All mailboxes accepted the message, except for the closed ones.
        0x0e = BroadcastAck { id: u64, closed: Vec<u64> as Recipients },
        /// Sent before a GOAWAY. All calls that the sender has started to handle are answered on streams of this
        /// connection, and no others start. Calls without a response at the end were not handled. The frame can be
        /// skipped.
        0x4f = CallsDrained,
        /// Address of the receiver as seen by the sender, after it has changed. HELLO contains the first one.
        0x4a = ObservedAddress { address: SocketAddr },
        /// `from` wants a connection to `to`, an outbound-only node. The receiver is a relay of `to` and forwards the
        /// frame, or is `to` itself.
        0x4b = RelayRequest { from: ShortId, to: ShortId, mode: RelayMode },
        /// Response of `from` to the request of `to`, forwarded in the same way. The relay itself responds with
        /// [`RelayStatus::NotConnected`].
        0x4c = RelayResponse { from: ShortId, to: ShortId, status: RelayStatus },
        /// Addresses at which the sender may be reached by hole punching, and whether its NAT uses another port for
        /// each destination. Sent on relayed connections.
        0x4d = Candidates { is_hard_nat: bool, addresses: Vec<SocketAddr> as FirstOf<MAX_CANDIDATES> },
        /// Start of hole punching: the receiver dials the candidates of the sender now.
        0x4e = Sync,
        /// The NAT of `from` has given it a new address. `to` dials it, so that its own NAT lets the packets of their
        /// direct connection pass again. A relay of `to` forwards the frame, with the address that it sees itself.
        0x50 = AddressChanged { from: ShortId, to: ShortId, address: SocketAddr },
        /// A mailbox does not keep up with a sender that lacks credit, or has caught up. The report with the greatest
        /// `seq` applies. This frame and the next two are only sent to peers with [`Capability::FlowReports`](super::Capability::FlowReports).
        0x3a = MailboxFull { mailbox: u64, seq: u64, on: bool },
        /// Messages that the sender has accepted need this limit, although their mailbox is full or the session closes.
        /// The response is `MaxData` if there is memory for them. Otherwise a closing sender gets `MailboxClosed`.
        0x3b = Promised { mailbox: u64, limit: u64, is_closing: bool },
        /// A large frame on this QUIC stream waits for memory, or has got it. Meanwhile its sender writes no more of it,
        /// and starts no other.
        0x3c = PauseStream { stream: u64, on: bool },
        /// This frame and the next four are only sent to peers with [`Capability::SharedCredit`](super::Capability::SharedCredit).
        0x30 = SharedCredit { grant: CreditGrant },
        0x31 = SharedCreditWanted { demand: CreditDemand },
        /// Sum of the shared credit that the sender has given back in this session.
        0x32 = SharedCreditReturned { total: u64 },
        0x33 = MailboxRead { mailbox: u64, report: ReadReport },
        /// Number of the received broadcast messages in this session, counted for each mailbox.
        0x34 = BroadcastsReceived { total: u64 },
        /// Asks the receiver to check that the name of the sender, or an address that it advertises, leads to it. A
        /// receiver that is busy or has an older version does not respond.
        0x51 = DialBack,
        /// Response to `DialBack`.
        0x52 = DialBackResponse { status: DialBackStatus },
        /// The sender has a zone, and receives casts faster than it completes them. Nodes up to 0.1.2 skip this frame.
        0x53 = CastsPileUp,
        /// A gate tells its guest how badly it is cut off from its cluster, from 0 to 255. Nodes up to 0.1.3 skip this frame.
        0x54 = GateImpaired { impairment: u32 },
    }
}

/// Maximum number of addresses in [`ControlFrame::Candidates`].
pub(crate) const MAX_CANDIDATES: usize = 8;

codes! {
    /// Result of a [`ControlFrame::DialBack`].
    pub(crate) enum DialBackStatus: "dial-back status" {
        Reached = 0,
        /// The lookup of the host failed, or found no address.
        NoAddress = 1,
        NoResponse = 2,
        /// Another node responded.
        OtherNode = 3,
    }
}

codes! {
    /// Connection that a [`ControlFrame::RelayRequest`] asks for.
    pub(crate) enum RelayMode: "relay mode" {
        /// The receiver dials the requesting node.
        CallBack = 1,
        /// Both nodes open a relay connection to the relay, and the requesting node dials through it.
        Relay = 2,
    }
}

codes! {
    /// Result of a [`ControlFrame::RelayRequest`].
    pub(crate) enum RelayStatus: "relay status" {
        /// The node dials, or has a relay connection.
        Accepted = 1,
        /// The relay has no connection to the node.
        NotConnected = 2,
        /// The node does not know the requesting node, or cannot reach it in the requested way.
        Refused = 3,
    }
}

impl ControlFrame {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.put_frame(out);
    }

    /// Returns false for a frame that belongs to the other kind of credit.
    pub(crate) fn suits(&self, shares_credit: bool) -> bool {
        match self {
            Self::MaxData { .. }
            | Self::CreditReturned { .. }
            | Self::CreditScarce { .. }
            | Self::ReclaimIdleCredit
            | Self::MailboxFull { .. }
            | Self::Promised { .. } => !shares_credit,
            Self::SharedCredit { .. }
            | Self::SharedCreditWanted { .. }
            | Self::SharedCreditReturned { .. }
            | Self::MailboxRead { .. }
            | Self::BroadcastsReceived { .. } => shares_credit,
            _ => true,
        }
    }

    /// Decodes a frame. Returns `None` if it can be skipped.
    pub(crate) fn decode(frame: Frame) -> Result<Option<Self>, WireError> {
        Self::take_frame(frame)
    }
}

codes! {
    /// Reason why a mailbox cannot decode a message.
    pub(crate) enum DecodeFailure: "reason" { Tag = 1, Version = 2, Malformed = 3 }
}

impl Wire for CloseCode {
    fn put(&self, out: &mut impl Fields) {
        self.0.put(out);
    }

    fn take(body: &mut Bytes) -> Result<Self, WireError> {
        u32::take(body).map(Self)
    }
}

/// Some recipients of a broadcast, after their count.
struct Recipients;

impl Form<Vec<u64>> for Recipients {
    fn put(mailboxes: &Vec<u64>, out: &mut impl Fields) {
        (mailboxes.len() as u64).put(out);
        for mailbox in mailboxes {
            mailbox.put(out);
        }
    }

    fn take(body: &mut Bytes) -> Result<Vec<u64>, WireError> {
        let count = take_varint(body)?;
        if count > MAX_BROADCAST_RECIPIENTS as u64 {
            return Err(WireError::Value("number of recipients"));
        }
        (0..count).map(|_| take_varint(body)).collect()
    }
}
