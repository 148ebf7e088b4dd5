//! Lanes: the queues of outgoing frames. Each lane has one writer on the connection.

use bytes::Bytes;
use tokio::sync::oneshot;

use super::calls::classes::Member;
use crate::proto::flow::SizeClass;

/// Queue of outgoing frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Control,
    /// One of the `quic.message_streams`.
    Messages(usize),
    /// One of the `quic.call_streams`.
    Calls(usize),
    Directory,
    /// Frames that have a stream each.
    Large(Large),
    /// Streaming calls whose items need a stream.
    Items,
    /// Membership packets, which the connection queues itself.
    Packets,
}

/// Kind of a frame that has a stream of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Large {
    Message,
    Call,
}

/// Direction of a value within its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Request,
    Response,
}

/// Result of taking frames from a lane.
#[derive(Debug)]
pub(crate) enum Take<T> {
    Frames(T),
    Empty,
    /// Another connection sends the next frames, or the session is closing and has none.
    Detached,
}

/// Everything that the stream of a large frame carries.
#[derive(Debug)]
pub(crate) struct LargeFrame {
    /// The declaration of its schema, and the frame without its body.
    pub(crate) head: Vec<u8>,
    pub(crate) body: Bytes,
    pub(crate) class: SizeClass,
    /// The receiver of a message, or the first recipient of a broadcast.
    pub(crate) mailbox: Option<u64>,
    /// Present for the frame of a call.
    pub(crate) member: Option<Box<Member>>,
    /// Size in the send buffer, in bytes.
    pub(crate) cost: u64,
    /// Closed when the frame is not needed any more, and notified when it is written. `None` for a frame that is
    /// always sent.
    pub(crate) on_written: Option<oneshot::Sender<()>>,
}

/// Capacity that each of the two buffers of a lane keeps while no frames are queued, in bytes.
pub(crate) const BUFFER_KEPT: usize = 64 * 1024;

/// Appends `frames` to `bytes`, without a copy if `bytes` is empty.
pub(super) fn move_frames(frames: &mut Vec<u8>, bytes: &mut Vec<u8>) {
    if bytes.is_empty() { std::mem::swap(bytes, frames) } else { bytes.append(frames) }
}
