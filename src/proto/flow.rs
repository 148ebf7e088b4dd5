//! Message flows of a session: numbering, ordering and flow control.
//!
//! QUIC preserves no order between streams or connections, so the messages to each mailbox are numbered from 0 within
//! the session. [`FlowSender`] numbers the messages that it accepts. [`FlowReceiver`] delivers them in this order,
//! for any order of arrival, and buffers messages that arrive early.
//!
//! Credit bounds the memory that a sender can occupy at the receiver. It is counted in bytes over the whole session, like
//! the limits of [RFC 9000, section 4]. Each message costs the size of its body plus [`MESSAGE_OVERHEAD`]. A mailbox that is
//! not read never blocks a mailbox whose reader waits.
//!
//! All flows of a session pay from one account, and the body of a broadcast is paid once per frame. The account has three
//! limits, one for each [`Tier`]. When unread messages have taken the memory of the first tier, only mailboxes that are being
//! read get more, and after that only single messages for readers that wait.
//!
//! The sender divides the credit. It learns from [reports](crate::wire::credit::ReadReport) how much a mailbox has read,
//! and stops at the capacity of the mailbox or at the window of the flow, whichever is larger. Neither reserves memory, so
//! an idle flow costs nothing, and the receiver checks only the highest limit of the account.
//!
//! The accounts of all sessions of a node draw on one [`CreditPool`].
//!
//! [RFC 9000, section 4]: https://www.rfc-editor.org/rfc/rfc9000#section-4

mod buffer;
mod pool;
pub(crate) mod receiver;
pub(crate) mod sender;
pub(crate) mod stall;
#[cfg(test)]
mod tests;

use std::collections::{HashSet, VecDeque};

pub(crate) use self::buffer::{Buffer, SizeClass};
pub(crate) use self::pool::CreditPool;
pub(crate) use self::receiver::{
    BodyCredit, FlowReceiver, InboundLimits, NoticeRequest, ReceivedMessages, ReceiverOutputs,
};
pub(crate) use self::sender::{
    AcceptedSend, Backlog, BlockedSendId, FlowSender, Output, SendRequest, SendResult, SharedBody,
};
use crate::id::BySerial;
use crate::wire::credit::Tier;

/// Cost of a message in addition to its body, in bytes: its slot in a queue that may be half empty, and its allocation.
/// It bounds the number of small messages.
pub(crate) const MESSAGE_OVERHEAD: u64 = 128;

/// Returns whether a message with a body of this size, in bytes, is sent on a QUIC stream of its own.
pub(crate) fn is_large(body: usize, threshold: usize) -> bool {
    body >= threshold
}

/// Returns the space that a broadcast to `recipients` mailboxes takes in the send buffer, in bytes. It uses as much
/// credit of each mailbox as a single message.
pub(crate) fn broadcast_cost(body: usize, recipients: usize) -> u64 {
    // At most two numbers of 8 bytes for each mailbox.
    body as u64 + MESSAGE_OVERHEAD + 16 * recipients as u64
}

/// Returns the credit of a tier that needs no request and no budget, in bytes.
fn free_credit(tier: Tier, initial_window: u64) -> u64 {
    (4 + tier as u64) * initial_window
}

/// Numbers of broadcasts by mailbox of one peer.
#[derive(Debug, Default)]
pub(crate) struct BroadcastCounts(BySerial<u64>);

impl BroadcastCounts {
    /// No report removes closed mailboxes, so the older half is dropped at this number.
    const MAX_MAILBOXES: usize = 1 << 19;

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn add(&mut self, mailbox: u64, count: u64) {
        if count > 0 {
            *self.0.entry(mailbox).or_default() += count;
        }
        if self.0.len() > Self::MAX_MAILBOXES {
            let mut mailboxes: Vec<_> = self.0.keys().copied().collect();
            mailboxes.sort_unstable();
            self.0.retain(|mailbox, _| *mailbox > mailboxes[Self::MAX_MAILBOXES / 2]);
        }
    }

    pub(crate) fn merge(&mut self, mut other: Self) {
        if other.0.len() > self.0.len() {
            std::mem::swap(self, &mut other);
        }
        for (mailbox, count) in other.0 {
            self.add(mailbox, count);
        }
    }

    fn take(&mut self, mailbox: u64) -> u64 {
        self.0.remove(&mailbox).unwrap_or(0)
    }
}

/// A violation of flow control by the peer, which ends the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("duplicate message number")]
    Duplicate,
    #[error("message exceeds its credit")]
    CreditExceeded,
    #[error("announced message is too large")]
    TooLarge,
    #[error("too many mailboxes in one session")]
    TooManyFlows,
}

/// A bounded set that removes its oldest entries.
#[derive(Debug)]
struct RecentSet {
    max: usize,
    /// The values, also in the order of their insertion. Most sessions have none.
    values: Option<Box<(HashSet<u64>, VecDeque<u64>)>>,
}

impl RecentSet {
    fn new(max: usize) -> Self {
        Self { max, values: None }
    }

    fn contains(&self, value: u64) -> bool {
        self.values.as_deref().is_some_and(|(set, _)| set.contains(&value))
    }

    /// Inserts a value and returns whether it is new.
    fn insert(&mut self, value: u64) -> bool {
        let (set, order) = &mut **self.values.get_or_insert_default();
        if !set.insert(value) {
            return false;
        }
        order.push_back(value);
        if order.len() > self.max
            && let Some(oldest) = order.pop_front()
        {
            set.remove(&oldest);
        }
        true
    }
}
