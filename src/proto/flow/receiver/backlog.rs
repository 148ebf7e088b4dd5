//! Reasons why a sender has no credit.
//!
//! A sender cannot tell a window that has not grown yet from a mailbox that is not read. It therefore keeps the messages
//! of operations that do not wait, until the receiver grants credit or reports the mailbox as full.

use super::{CreditPool, FlowReceiver, ReceiveFlow, SHARE_DIVISOR};
use crate::proto::flow::{CreditLimit, Fullness, MESSAGE_OVERHEAD};

impl<T> ReceiveFlow<T> {
    /// Returns whether only the budget for large messages keeps the sender from its credit.
    fn lacks_budget(&self) -> bool {
        self.requested_limit > self.limit && self.consumed >= self.sent.max(self.received)
    }
}

impl<T> FlowReceiver<T> {
    /// Returns the number of mailboxes that need [`check_mailboxes`](Self::check_mailboxes), or with shared credit
    /// [`check_readers`](Self::check_readers).
    pub(crate) fn watched(&self) -> usize {
        self.shared
            .as_ref()
            .map_or(self.watched.len(), |shared| shared.watched.len().max(shared.account.is_starved().into()))
    }

    pub(crate) fn take_fullness_reports(&mut self) -> Vec<(u64, Fullness)> {
        std::mem::take(&mut self.fullness_reports)
    }

    /// Reports the watched mailboxes as full that have left a message unread since the last call. `is_awaited` returns
    /// whether the reader of a mailbox waits for a message.
    pub(crate) fn check_mailboxes(
        &mut self,
        is_awaited: impl Fn(u64) -> bool,
        pool: &mut CreditPool,
        grants: &mut Vec<CreditLimit>,
    ) {
        for mailbox in std::mem::take(&mut self.watched) {
            let Some(flow) = self.flows.get_mut(&mailbox) else { continue };
            flow.is_awaited = is_awaited(mailbox);
            let is_behind = flow.consumed < flow.checked_at && !flow.is_awaited;
            flow.checked_at = flow.received;
            if flow.lacks_budget() && self.may_borrow(mailbox, pool) {
                grants.extend(self.grant_credit(mailbox, pool));
            }
            let flow = &self.flows[&mailbox];
            let is_read = flow.consumed == flow.received;
            if !is_behind && (!is_read || flow.requested_limit > flow.limit) {
                self.watched.insert(mailbox);
            }
            let is_full = is_behind || flow.lacks_budget() && !flow.is_awaited;
            if is_full || is_read {
                self.report_fullness(mailbox, is_full);
            }
        }
    }

    /// Returns whether a flow may exceed the budgets for large messages. Unread mailboxes must not block one
    /// whose reader waits, and that one returns the credit when its message arrives.
    pub(super) fn may_borrow(&self, mailbox: u64, pool: &CreditPool) -> bool {
        let is_awaited = self.flows.get(&mailbox).is_some_and(|flow| flow.is_awaited);
        let pool = &pool.large_message_credit;
        // Unread mailboxes can exceed each budget by one message.
        let excess = self.limits.max_message + MESSAGE_OVERHEAD;
        is_awaited
            && pool.used.saturating_sub(excess) <= pool.max
            && self.large_message_credit.used.saturating_sub(excess) <= pool.max / 2
    }

    pub(super) fn report_fullness(&mut self, mailbox: u64, on: bool) {
        if let Some(flow) = self.flows.get_mut(&mailbox).filter(|flow| flow.fullness.on != on) {
            flow.fullness = Fullness { seq: flow.fullness.seq + 1, on };
            self.fullness_reports.push((mailbox, flow.fullness));
        }
    }

    /// Grants credit for messages that the sender has accepted, even if the mailbox is not read. They may fill an eighth of
    /// the budgets for large messages, or all of them if the session is closing. Returns `None` beyond that.
    pub(crate) fn on_promised(
        &mut self,
        mailbox: u64,
        limit: u64,
        is_closing: bool,
        pool: &mut CreditPool,
    ) -> Option<CreditLimit> {
        if self.opens_flow(mailbox) {
            self.flows.insert(mailbox, ReceiveFlow::new(self.limits.window));
        }
        let flow = self.flows.get_mut(&mailbox)?;
        let more = limit.saturating_sub(flow.limit);
        let excess = self.limits.max_message + MESSAGE_OVERHEAD;
        let allowed = |max: u64| if is_closing { max.saturating_add(excess) } else { max / SHARE_DIVISOR };
        let budgets = [self.large_message_credit, pool.large_message_credit];
        if more > 0 && budgets.iter().any(|budget| budget.used + more > allowed(budget.max)) {
            return None;
        }
        flow.limit += more;
        let grant = CreditLimit { mailbox, seq: flow.seq, limit: flow.limit };
        let window_credit = flow.window_credit;
        let large_credit = flow.large_message_credit + more;
        self.reserve_credit(mailbox, window_credit, large_credit, pool);
        Some(grant)
    }
}
