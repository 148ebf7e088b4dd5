//! Operations of the sending side for shared credit.

use std::time::Instant;

use super::balance::Balance;
use super::{Credit, FlowSender, Output};
use crate::wire::credit::{CreditGrant, MailboxLimits, ReadReport, Tier};

impl<T> FlowSender<T> {
    /// Switches to shared credit, before the first message.
    pub(crate) fn share_credit(&mut self, limits: MailboxLimits) {
        self.commons.credit = Credit::Shared(Balance::new(limits, self.initial_window));
        self.max_flows = self.max_flows.max(limits.flows as usize);
    }

    /// Gives shared credit to the waiting flows, and demands more for the rest.
    pub(crate) fn settle(&mut self, outputs: &mut Vec<Output<T>>) {
        loop {
            while let Some(mailbox) = self.convoys.released.pop() {
                self.send_waiting(mailbox, outputs);
            }
            let Some(mailbox) = self.commons.credit.balance().and_then(Balance::next_mailbox) else { break };
            self.accept_waiting(mailbox, true, outputs);
        }
        let Credit::Shared(balance) = &mut self.commons.credit else { return };
        for tier in Tier::ALL {
            outputs.extend(balance.demand(tier).map(Output::DemandSharedCredit));
        }
        while let Some(mailbox) = self.commons.late.pop() {
            if let Some(flow) = self.flows.get(&mailbox)
                && flow.first_request().is_some_and(|first| flow.is_full(&self.commons, &first))
            {
                outputs.push(Output::Full { mailbox });
            }
        }
    }

    pub(crate) fn on_grant(&mut self, grant: CreditGrant, now: Instant, outputs: &mut Vec<Output<T>>) {
        let Credit::Shared(balance) = &mut self.commons.credit else { return };
        if balance.on_grant(grant, now) {
            for mailbox in balance.mailboxes_in(grant.tier) {
                self.send_waiting(mailbox, outputs);
            }
        }
    }

    pub(crate) fn on_report(&mut self, mailbox: u64, report: ReadReport, now: Instant, outputs: &mut Vec<Output<T>>) {
        let Some(flow) = self.flows.get_mut(&mailbox).filter(|flow| flow.report.seq < report.seq) else { return };
        let messages = report.messages.min(flow.next_number);
        let cost = report.cost.min(flow.sent);
        flow.report = ReadReport { messages, cost, ..report };
        flow.limit = flow.limit.max(cost + report.window);
        flow.progress_at = Some(now);
        flow.has_asked = false;
        flow.skip.take_if(|skip| messages >= skip.until);
        if flow.skip.is_some() {
            flow.request_report(mailbox, 0, outputs);
        }
        self.send_waiting(mailbox, outputs);
    }

    /// Gives back idle shared credit, and returns the sum for the peer. A session without a connection keeps none.
    pub(crate) fn give_back(&mut self) -> Option<u64> {
        self.commons.credit.balance_mut()?.give_back(self.commons.is_connected)
    }
}
