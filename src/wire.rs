//! Frames: the wire format of a connection, except for message bodies.
//!
//! A stream starts with its kind (one byte), followed by frames. A frame has a type (one byte), a length ([RFC 9000,
//! section 16] varint) and a body. A peer skips unknown types with the bit [`SKIPPABLE`]; any other unknown type ends
//! the session. The codec is written by hand because the input comes from peers that may be hostile: lengths are
//! checked before anything is stored, and no allocation depends on a received number.
//!
//! [RFC 9000, section 16]: https://www.rfc-editor.org/rfc/rfc9000#section-16

mod calls;
mod control;
pub(crate) mod credit;
pub(crate) mod directory;
pub(crate) mod election;
mod hello;
mod layout;
pub(crate) mod membership;
mod messages;
mod primitives;
mod reader;
pub(crate) mod relay;
mod schema;
#[cfg(feature = "tunnel")]
pub(crate) mod tunnel;

use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::calls::{
    CallFrame, CallHeader, CallSchemaRef, CallStatus, ReplyFailure, RequestOptions, ResponseMode,
};
pub(crate) use self::control::{ControlFrame, DecodeFailure, DialBackStatus, MAX_CANDIDATES, RelayMode, RelayStatus};
pub(crate) use self::hello::{CAPABILITIES, Hello, MINOR, Mode, NodeFlags, Purpose, frame_budget_capability};
pub(crate) use self::messages::{
    AttemptId, BroadcastFrame, BroadcastHeader, MailboxCallHeader, MessageFrame, MessageHeader, MessageStreamFrame,
    batch, gaps, put_call_message_head, put_message_head, put_schema,
};
pub(crate) use self::primitives::put_varint;
use self::primitives::{put_frame, skip};
pub(crate) use self::reader::FrameReader;
pub(crate) use self::schema::{CallSchema, Cause, ExpectedResponse, Explanation, MAX_DECLARATION, Schema};
pub(crate) use crate::trace::TraceContext;

/// A shared name, group, scope or tag.
pub(crate) type Text = Arc<str>;

/// Bit in the type of a frame or the kind of a stream that lets a peer skip it if unknown.
pub(crate) const SKIPPABLE: u8 = 0x40;

/// Type of the single frame in a HELLO exchange.
pub(crate) const HELLO: u8 = 0x01;

/// Maximum number of additional addresses of a node.
const MAX_ADDRESSES: usize = 4;

/// Maximum size of a HELLO, in bytes.
pub(crate) const MAX_HELLO: usize = 4096;

/// Maximum size of a control frame's body, in bytes.
pub(crate) const MAX_CONTROL: usize = 64 * 1024;

/// Upper bound for the overhead of a frame around a message body, in bytes.
pub(crate) const MAX_OVERHEAD: usize = 1024;

/// Maximum size of a body that a sender keeps apart from longer ones, in bytes. Receivers do not depend on it.
pub(crate) const MAX_SHORT_BODY: usize = 4096;

/// Maximum length of a tag or method name, in bytes.
pub(crate) const MAX_TAG: usize = 255;

/// Error returned for invalid input from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("truncated frame")]
    Truncated,
    #[error("trailing bytes in a frame")]
    Trailing,
    #[error("frame of {0} bytes is too long for its type")]
    TooLong(u64),
    #[error("value out of range: {0}")]
    Value(&'static str),
    #[error("unknown frame type {0:#04x}")]
    UnknownFrame(u8),
    #[error("minor version {0} is too old")]
    OldVersion(u16),
}

/// Application close codes, sent in QUIC's CONNECTION_CLOSE.
///
/// Some end a graceful close, after both sides have read all data. The others end the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct CloseCode(pub(crate) u32);

impl CloseCode {
    /// The user closed the connection.
    pub(crate) const NORMAL: Self = Self(0x00);
    pub(crate) const SHUTDOWN: Self = Self(0x01);
    pub(crate) const IDLE: Self = Self(0x02);
    /// This side has new credentials. The next connection continues the session.
    pub(crate) const CREDENTIALS_CHANGED: Self = Self(0x03);
    pub(crate) const HELLO_TIMEOUT: Self = Self(0x10);
    pub(crate) const INVALID_PROOF: Self = Self(0x11);
    pub(crate) const NAME_MISMATCH: Self = Self(0x12);
    /// If the generation of the responder is newer, the close reason contains it as 8 bytes.
    pub(crate) const NAME_IN_USE: Self = Self(0x13);
    pub(crate) const TO_SELF: Self = Self(0x14);
    pub(crate) const PROTOCOL_VIOLATION: Self = Self(0x15);
    pub(crate) const FRAME_TOO_LARGE: Self = Self(0x16);
    /// The peer is no longer trusted.
    pub(crate) const TRUST_CHANGED: Self = Self(0x17);
    pub(crate) const LIMIT_REACHED: Self = Self(0x18);
    pub(crate) const UNSUPPORTED_VERSION: Self = Self(0x19);
    pub(crate) const MODE_MISMATCH: Self = Self(0x1a);
    /// Both nodes dialled at the same time. The other connection serves the session.
    pub(crate) const DUPLICATE_CONNECTION: Self = Self(0x1b);
    pub(crate) const TOO_SLOW: Self = Self(0x1c);
    /// This side has ended more sessions than the HELLO of the peer states.
    pub(crate) const STALE_SESSION: Self = Self(0x1d);
    /// The peer did not respond to pings.
    pub(crate) const LIVENESS_TIMEOUT: Self = Self(0x1f);
    /// The peer is not on the allow list.
    pub(crate) const NOT_ALLOWED: Self = Self(0x20);
    /// A gate refuses a guest. The close reason has the cause as one byte.
    pub(crate) const GUEST_REFUSED: Self = Self(0x21);

    /// Returns `true` for a graceful close after which the session continues.
    pub(crate) fn keeps_session(self) -> bool {
        matches!(self, Self::IDLE | Self::CREDENTIALS_CHANGED | Self::DUPLICATE_CONNECTION)
    }
}

impl From<WireError> for CloseCode {
    fn from(error: WireError) -> Self {
        match error {
            WireError::TooLong(_) => Self::FRAME_TOO_LARGE,
            _ => Self::PROTOCOL_VIOLATION,
        }
    }
}

/// Kind of a stream, from its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// Frames about the connection and the session. This is the first stream of each side.
    Control,
    /// Schemas and messages that are too small for a stream of their own.
    Messages,
    /// Calls, responses, streamed responses, and their control frames.
    Calls,
    /// A single large message.
    LargeMessage,
    /// A single large call, response, streamed response or reply. The stream is reset when the receiver no longer needs
    /// it.
    LargeCall,
    /// Membership packets that are too large for a datagram or must not be lost.
    Membership,
    /// Frames about names, groups and monitors, numbered across all connections of the session.
    Directory,
    /// The streamed requests or responses of one call. This is a bidirectional
    /// stream that is used one way. It is reset when the receiver does not need it any more.
    Items,
}

impl StreamKind {
    pub(crate) fn to_byte(self) -> u8 {
        match self {
            Self::Control => 1,
            Self::Messages => 2,
            Self::Calls => 3,
            Self::LargeMessage => 4,
            Self::LargeCall => 5,
            Self::Membership => 6,
            Self::Directory => 7,
            Self::Items => 8,
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        let kinds = [
            Self::Control,
            Self::Messages,
            Self::Calls,
            Self::LargeMessage,
            Self::LargeCall,
            Self::Membership,
            Self::Directory,
            Self::Items,
        ];
        kinds.into_iter().find(|kind| kind.to_byte() == byte)
    }
}

/// Maximum number of recipients in one broadcast frame.
pub(crate) const MAX_BROADCAST_RECIPIENTS: usize = 4096;

/// Upper bound for the size of one recipient in a broadcast frame, in bytes.
pub(crate) const MAX_RECIPIENT_SIZE: usize = 16;

const PACKET: u8 = 0x3f;

/// Writes a membership packet as a frame.
pub(crate) fn put_packet(out: &mut Vec<u8>, packet: &[u8]) {
    put_frame(out, PACKET, packet.len(), |out| out.extend_from_slice(packet));
}

/// Returns the packet in a frame of a membership stream, or `None` if the frame can be skipped.
pub(crate) fn packet(frame: Frame) -> Result<Option<Bytes>, WireError> {
    if frame.kind == PACKET { Ok(Some(frame.body)) } else { skip(frame.kind) }
}

/// A frame whose body is not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) body: Bytes,
}

#[cfg(test)]
pub(crate) mod tests;
