//! Inputs and outputs of the sending side.

use crate::proto::flow::{Buffer, MESSAGE_OVERHEAD};
use crate::wire::credit::CreditDemand;

/// Id of a message that waits for credit or buffer space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct BlockedSendId(pub(super) u64);

/// A message that was blocked and is now accepted. It must be written at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AcceptedSend<T> {
    pub(crate) ticket: BlockedSendId,
    pub(crate) mailbox: u64,
    pub(crate) number: u64,
    pub(crate) buffer: Buffer,
    pub(crate) item: T,
}

/// Result of a send request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendResult {
    /// The message is accepted with this number and must be written at once.
    Accepted(u64),
    /// The message waits. [`cancel`](super::FlowSender::cancel) removes it.
    Blocked(BlockedSendId),
    /// There is no credit or no buffer space, and the request does not wait.
    Full,
    /// The mailbox is closed.
    Closed,
    /// The session already has the maximum number of flows that the peer accepts.
    TooManyFlows,
}

/// A request to send a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendRequest {
    pub(crate) mailbox: u64,
    /// Size of the body in bytes.
    pub(crate) body: usize,
    pub(crate) buffer: Buffer,
    /// Whether to wait for credit and buffer space.
    pub(crate) wait: bool,
    /// Whether the message also waits for a connection, so that it can be withdrawn if there is none.
    pub(crate) needs_connection: bool,
    /// Present if several messages share the frame. [`add_shared_frame`](super::FlowSender::add_shared_frame) then counts it.
    pub(crate) shared: Option<SharedBody>,
}

/// Action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output<T> {
    Write(AcceptedSend<T>),
    /// Ask for the next report: `sent` bytes were sent, and the flow needs a window up to `limit`.
    RequestReport {
        mailbox: u64,
        sent: u64,
        limit: u64,
    },
    DemandCredit(CreditDemand),
    /// The blocked messages to this mailbox wait for a reader that does not keep up.
    Full {
        mailbox: u64,
    },
    /// The mailbox is closed, so this blocked message cannot be sent.
    Rejected {
        mailbox: u64,
        ticket: BlockedSendId,
        item: T,
    },
}

impl SendRequest {
    pub(crate) fn new(mailbox: u64, body: usize, buffer: Buffer, wait: bool) -> Self {
        Self { mailbox, body, buffer, wait, needs_connection: false, shared: None }
    }

    pub(super) fn cost(&self) -> u64 {
        self.body as u64 + MESSAGE_OVERHEAD
    }
}

/// The broadcast to which a message belongs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedBody {
    /// Id of each of its messages that waits.
    pub(crate) ticket: BlockedSendId,
    /// Number of messages in a full frame.
    pub(crate) max_recipients: u16,
}

/// The blocked messages to a mailbox.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backlog {
    /// Their cost in bytes.
    pub(crate) cost: u64,
    /// Whether they and one more would fit the empty mailbox.
    pub(crate) fits_mailbox: bool,
}
