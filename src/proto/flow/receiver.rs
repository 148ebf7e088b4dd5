//! Receiving side of flows: the operations that both kinds of credit have.

mod account;
mod shared;

pub(crate) use self::shared::{NoticeRequest, SharedOutputs, SharedReceiver};
use super::Violation;
use super::inbound::ReceivedMessages;
use super::per_flow::{self, CreditLimit};
use super::pool::CreditPool;

/// Receiving side of all flows of a session. The HELLO of the peer selects the variant.
#[derive(Debug)]
pub(crate) enum FlowReceiver<T> {
    Shared(SharedReceiver<T>),
    PerFlow(Box<per_flow::Receiver<T>>),
}

/// Result of [`FlowReceiver::settle`].
#[derive(Debug)]
pub(crate) enum Settled {
    Shared(SharedOutputs),
    PerFlow(per_flow::Reports),
}

/// Evaluates the same expression for either variant.
macro_rules! either {
    ($receiver:expr, $it:ident => $result:expr) => {
        match $receiver {
            FlowReceiver::Shared($it) => $result,
            FlowReceiver::PerFlow($it) => $result,
        }
    };
}

impl<T> FlowReceiver<T> {
    pub(crate) fn shared(&mut self) -> Option<&mut SharedReceiver<T>> {
        match self {
            Self::Shared(it) => Some(it),
            Self::PerFlow(_) => None,
        }
    }

    pub(crate) fn per_flow(&mut self) -> Option<&mut per_flow::Receiver<T>> {
        match self {
            Self::Shared(_) => None,
            Self::PerFlow(it) => Some(it),
        }
    }

    /// Accepts messages to an open mailbox. Appends all messages that can now be delivered to `ready`, in order.
    ///
    /// # Errors
    /// A [`Violation`] ends the session.
    #[inline]
    pub(crate) fn receive(&mut self, batch: ReceivedMessages<T>, ready: &mut Vec<T>) -> Result<(), Violation> {
        either!(self, it => it.receive(batch, ready))
    }

    /// Returns the mailboxes that have a flow.
    pub(crate) fn mailboxes(&self) -> Vec<u64> {
        either!(self, it => it.inbound.flows.keys().copied().collect())
    }

    /// Returns whether a message to this mailbox starts a new flow.
    pub(crate) fn opens_flow(&self, mailbox: u64) -> bool {
        either!(self, it => it.inbound.flows.len() < it.limits.max_flows && !it.inbound.flows.contains_key(&mailbox))
    }

    /// Returns the number of the next message to be delivered to this mailbox.
    pub(crate) fn next_number(&self, mailbox: u64) -> u64 {
        either!(self, it => it.inbound.flows.get(&mailbox).map_or(0, |flow| flow.next_number))
    }

    /// Returns the cost of all messages that were received but not read, in bytes.
    pub(crate) fn unread_bytes(&self) -> u64 {
        match self {
            Self::Shared(it) => it.unread_bytes(),
            Self::PerFlow(it) => it.inbound.unread_bytes(),
        }
    }

    /// Returns the cost of the messages that wait for an earlier one, in bytes, as far as it exceeds the credit
    /// from the budgets.
    pub(crate) fn reordered(&self) -> u64 {
        match self {
            Self::Shared(_) => 0,
            Self::PerFlow(it) => it.reordered(),
        }
    }

    /// Returns whether a message waits for an earlier one.
    pub(crate) fn has_early_messages(&self) -> bool {
        either!(self, it => it.inbound.totals.reordered > 0)
    }

    /// Returns the number of delivered messages.
    pub(crate) fn delivered(&self) -> u64 {
        either!(self, it => it.inbound.totals.delivered)
    }

    /// Returns the number of mailboxes that need a periodic check.
    pub(crate) fn watched(&self) -> usize {
        either!(self, it => it.watched())
    }

    /// Handles the peer's request for credit for an open mailbox. New limits are appended to `grants`.
    ///
    /// # Errors
    /// A [`Violation`] ends the session.
    pub(crate) fn on_blocked(
        &mut self,
        mailbox: u64,
        seq: u64,
        sent: u64,
        limit: u64,
        pool: &mut CreditPool,
        grants: &mut Vec<CreditLimit>,
    ) -> Result<(), Violation> {
        match self {
            Self::Shared(it) => it.on_blocked(mailbox, sent, limit),
            Self::PerFlow(it) => it.on_blocked(mailbox, seq, sent, limit, pool, grants),
        }
    }

    /// Records that a mailbox has read or dropped messages of this cost. New limits are appended to `grants`.
    pub(crate) fn read(
        &mut self,
        mailbox: u64,
        messages: u64,
        cost: u64,
        pool: &mut CreditPool,
        grants: &mut Vec<CreditLimit>,
    ) {
        match self {
            Self::Shared(it) => it.read(mailbox, messages, cost),
            Self::PerFlow(it) => it.consumed(mailbox, cost, pool, grants),
        }
    }

    /// Removes the flow of a closed mailbox, and grants its credit to blocked flows. Returns whether the peer must be
    /// notified, because it has a flow to this mailbox.
    pub(crate) fn close(&mut self, mailbox: u64, pool: &mut CreditPool, grants: &mut Vec<CreditLimit>) -> bool {
        match self {
            Self::Shared(it) => it.close(mailbox),
            Self::PerFlow(it) => it.close(mailbox, pool, grants),
        }
    }

    /// Applies the changes since the last call to the pool, and returns their consequences.
    #[inline]
    pub(crate) fn settle(&mut self, pool: &mut CreditPool) -> Settled {
        match self {
            Self::Shared(it) => Settled::Shared(it.settle(pool)),
            Self::PerFlow(it) => Settled::PerFlow(it.settle(pool)),
        }
    }

    /// Returns the unused credit of the session to the pool, because the session has ended.
    pub(crate) fn end(&mut self, pool: &mut CreditPool) {
        either!(self, it => it.end(pool))
    }

    /// Handles a message to a mailbox that is not open. Returns whether the peer must be notified, which is true once
    /// for each remembered mailbox.
    pub(crate) fn reject(&mut self, mailbox: u64) -> bool {
        either!(self, it => it.inbound.reject(mailbox))
    }

    /// Checks that no message is missing, after all streams of the peer have been read.
    ///
    /// # Errors
    /// [`Violation::Gap`] if a message waits for an earlier one that can no longer arrive.
    pub(crate) fn finish(&self) -> Result<(), Violation> {
        either!(self, it => it.inbound.finish())
    }
}
