//! Frames of the control stream.

use std::net::SocketAddr;

use bytes::Bytes;

use super::credit::{CreditDemand, CreditGrant, ReadReport};
use super::layout::{FirstOf, Form, UpTo, Variants, Wire, codes, layouts};
use super::membership::ShortId;
use super::primitives::{Fields, take_varint};
use super::{CloseCode, Frame, MAX_BROADCAST_RECIPIENTS, MAX_TAG, WireError};

layouts! {
    /// Frames of the control stream.
    pub(crate) enum ControlFrame {
        /// The dialler has accepted the responder's HELLO.
        0x02 = HelloAck,
        /// Asks for the next `MailboxRead`. The sender has sent `sent` bytes, and `limit - sent` is the window that the flow
        /// needs. `seq` is ignored.
        0x04 = Blocked { mailbox: u64, seq: u64, sent: u64, limit: u64 },
        /// The mailbox does not exist or is closed.
        0x05 = MailboxClosed { mailbox: u64 },
        0x06 = Ping { seq: u64 },
        0x07 = Pong { seq: u64 },
        /// The sender has finished its streams on this connection. `streams` is their number, without this one.
        0x08 = GoAway { code: CloseCode, streams: u64 },
        /// The sender has read all streams that the GOAWAY of the peer counted.
        0x09 = GoAwayAck,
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
        /// A large frame on this QUIC stream waits for memory, or has got it. Meanwhile its sender writes no more of it,
        /// and starts no other.
        0x3c = PauseStream { stream: u64, on: bool },
        0x30 = SharedCredit { grant: CreditGrant },
        0x31 = SharedCreditWanted { demand: CreditDemand },
        /// Sum of the shared credit that the sender has given back in this session.
        0x32 = SharedCreditReturned { total: u64 },
        0x33 = MailboxRead { mailbox: u64, report: ReadReport },
        /// Number of the received broadcast messages in this session, counted for each mailbox.
        0x34 = BroadcastsReceived { total: u64 },
        /// Asks the receiver to check that the name of the sender, or an address that it advertises, leads to it. A
        /// receiver that is busy does not respond.
        0x51 = DialBack,
        /// Response to `DialBack`.
        0x52 = DialBackResponse { status: DialBackStatus },
        /// The sender has a zone, and receives casts faster than it completes them.
        0x53 = CastsPileUp,
        /// A gate tells its guest how badly it is cut off from its cluster, from 0 to 255.
        0x54 = GateImpaired { impairment: u32 },
        /// Messages of the receiver to this mailbox will not be read, or are still unread at the shutdown of the sender.
        0x55 = MessagesDiscarded { mailbox: u64 },
        /// The sender has rejected casts of the receiver to this method.
        0x56 = CastsDiscarded { method: String as UpTo<MAX_TAG> },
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
