//! Operations of the sending side for credit per flow.

use super::{CreditLimit, CreditScarcity, Fullness};
use crate::proto::flow::sender::{Credit, FlowSender, Output};

/// Maximum number of flows that one call of [`FlowSender::reclaim_idle_credit`] checks.
const MAX_RECLAIM_BATCH: usize = 64;

impl<T> FlowSender<T> {
    /// Handles a report of the peer. Returns whether the mailbox has become full.
    pub(crate) fn on_fullness(&mut self, mailbox: u64, report: Fullness) -> bool {
        let Credit::PerFlow(grants) = &mut self.commons.credit else { return false };
        if !self.flows.contains_key(&mailbox) {
            return false;
        }
        let fullness = &mut grants.of(mailbox).fullness;
        let was_full = fullness.on;
        *fullness = report.max(*fullness);
        fullness.on && !was_full
    }

    /// Records the credit that the blocked messages of a flow have left, and returns it if the peer needs it.
    pub(in crate::proto::flow) fn check_idle_credit(&mut self, mailbox: u64, outputs: &mut Vec<Output<T>>) {
        let Credit::PerFlow(grants) = &mut self.commons.credit else { return };
        if self.flows.get(&mailbox).is_some_and(|flow| flow.limit > flow.sent + self.initial_window) {
            grants.with_idle_credit.insert(mailbox);
        }
        if grants.scarcity.on {
            self.return_credit(mailbox, outputs);
        }
    }

    /// Handles a new limit for a mailbox.
    pub(crate) fn on_max_data(&mut self, grant: CreditLimit, outputs: &mut Vec<Output<T>>) {
        let Credit::PerFlow(grants) = &mut self.commons.credit else { return };
        let CreditLimit { mailbox, seq, limit } = grant;
        // A limit may arrive after the mailbox has closed, and limits may overtake each other on different connections.
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        // A limit from before the last return of credit is ignored, because it may include the returned credit.
        if limit > flow.limit && seq >= grants.of(mailbox).last_return_seq {
            flow.limit = limit;
            flow.progress_at = None;
            self.send_waiting(mailbox, outputs);
        }
    }

    /// Handles the peer's report on whether its credit is scarce. All messages that are larger than their window share
    /// one budget of the peer. So unused credit of a cancelled message must be returned, or it could block the next
    /// message forever.
    pub(crate) fn on_credit_scarce(&mut self, scarcity: CreditScarcity, outputs: &mut Vec<Output<T>>) {
        let Credit::PerFlow(grants) = &mut self.commons.credit else { return };
        if scarcity.seq > grants.scarcity.seq {
            grants.scarcity = scarcity;
            if scarcity.on {
                let mailboxes: Vec<_> = grants.with_idle_credit.iter().copied().collect();
                for mailbox in mailboxes {
                    self.return_credit(mailbox, outputs);
                }
            }
        }
    }

    /// Gives back the credit of a few flows that have been idle since the last search. The peer requests this when many
    /// flows share its budget and their windows are small.
    pub(crate) fn reclaim_idle_credit(&mut self, outputs: &mut Vec<Output<T>>) {
        let Credit::PerFlow(grants) = &mut self.commons.credit else { return };
        let from_cursor = grants
            .with_idle_credit
            .range(grants.reclaim_cursor..)
            .chain(grants.with_idle_credit.range(..grants.reclaim_cursor));
        let batch: Vec<_> = from_cursor.take(MAX_RECLAIM_BATCH).copied().collect();
        let mut idle = Vec::new();
        for mailbox in batch {
            grants.reclaim_cursor = mailbox + 1;
            let Some(flow) = self.flows.get(&mailbox) else { continue };
            let before = grants.of(mailbox).searched_at.replace(flow.next_number);
            if before == Some(flow.next_number) {
                idle.push(mailbox);
            }
        }
        for mailbox in idle {
            self.return_credit(mailbox, outputs);
        }
    }

    /// Gives back the credit of a flow beyond the initial window, unless a message waits to use it.
    fn return_credit(&mut self, mailbox: u64, outputs: &mut Vec<Output<T>>) {
        let Credit::PerFlow(grants) = &mut self.commons.credit else { return };
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        let reduced_limit = flow.sent + self.initial_window;
        if flow.limit <= reduced_limit {
            grants.with_idle_credit.remove(&mailbox);
        } else if flow.waiting.is_empty() {
            flow.limit = reduced_limit;
            grants.of(mailbox).requested_limit = reduced_limit;
            flow.seq += 1;
            grants.of(mailbox).last_return_seq = flow.seq;
            outputs.push(Output::ReturnCredit { mailbox, seq: flow.seq, limit: reduced_limit });
            grants.with_idle_credit.remove(&mailbox);
        }
    }
}
