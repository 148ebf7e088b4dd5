//! Reasons why a sender has no credit.
//!
//! A sender cannot tell a window that has not grown yet from a mailbox that is not read. It therefore keeps the messages
//! of operations that do not wait, until the receiver grants credit or reports the mailbox as full.

use super::{Credit, Receiver};
use crate::proto::flow::MESSAGE_OVERHEAD;
use crate::proto::flow::inbound::ReceiveFlow;
use crate::proto::flow::per_flow::{CreditLimit, Fullness};
use crate::proto::flow::pool::{CreditPool, SHARE_DIVISOR};

impl<T> ReceiveFlow<T, Credit> {
    /// Returns whether only the budget for large messages keeps the sender from its credit.
    fn lacks_budget(&self) -> bool {
        self.state.requested_limit > self.state.limit && self.consumed >= self.sent.max(self.received)
    }
}

impl<T> Receiver<T> {
    /// Returns the number of mailboxes that need [`check_mailboxes`](Self::check_mailboxes).
    pub(crate) fn watched(&self) -> usize {
        self.watched.len()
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
            let Some(flow) = self.inbound.flows.get_mut(&mailbox) else { continue };
            flow.state.is_awaited = is_awaited(mailbox);
            let is_behind = flow.consumed < flow.state.checked_at && !flow.state.is_awaited;
            flow.state.checked_at = flow.received;
            if flow.lacks_budget() && self.may_borrow(mailbox, pool) {
                grants.extend(self.grant_credit(mailbox, pool));
            }
            let flow = &self.inbound.flows[&mailbox];
            let is_read = flow.consumed == flow.received;
            if !is_behind && (!is_read || flow.state.requested_limit > flow.state.limit) {
                self.watched.insert(mailbox);
            }
            let is_full = is_behind || flow.lacks_budget() && !flow.state.is_awaited;
            if is_full || is_read {
                self.report_fullness(mailbox, is_full);
            }
        }
    }

    /// Returns whether a flow may exceed the budgets for large messages. Unread mailboxes must not block one
    /// whose reader waits, and that one returns the credit when its message arrives.
    pub(super) fn may_borrow(&self, mailbox: u64, pool: &CreditPool) -> bool {
        let is_awaited = self.inbound.flows.get(&mailbox).is_some_and(|flow| flow.state.is_awaited);
        let pool = &pool.large_message_credit;
        // Unread mailboxes can exceed each budget by one message.
        let excess = self.limits.max_message + MESSAGE_OVERHEAD;
        is_awaited
            && pool.used.saturating_sub(excess) <= pool.max
            && self.large_message_credit.used.saturating_sub(excess) <= pool.max / 2
    }

    pub(super) fn report_fullness(&mut self, mailbox: u64, on: bool) {
        if let Some(flow) = self.inbound.flows.get_mut(&mailbox).filter(|flow| flow.state.fullness.on != on) {
            flow.state.fullness = Fullness { seq: flow.state.fullness.seq + 1, on };
            self.fullness_reports.push((mailbox, flow.state.fullness));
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
        let (flow, _) = self.inbound.open(mailbox, &self.limits, || Credit::new(self.limits.window)).ok()?;
        let more = limit.saturating_sub(flow.state.limit);
        let excess = self.limits.max_message + MESSAGE_OVERHEAD;
        let allowed = |max: u64| if is_closing { max.saturating_add(excess) } else { max / SHARE_DIVISOR };
        let budgets = [self.large_message_credit, pool.large_message_credit];
        if more > 0 && budgets.iter().any(|budget| budget.used + more > allowed(budget.max)) {
            return None;
        }
        flow.state.limit += more;
        let grant = CreditLimit { mailbox, seq: flow.state.seq, limit: flow.state.limit };
        let window_credit = flow.state.window_credit;
        let large_credit = flow.state.large_message_credit + more;
        self.reserve_credit(mailbox, window_credit, large_credit, pool);
        Some(grant)
    }
}
