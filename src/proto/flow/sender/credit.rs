//! Operations of the sending side for credit and reports.

use std::time::Instant;

use super::{FlowSender, Output};
use crate::wire::credit::{CreditGrant, ReadReport, Tier};

impl<T> FlowSender<T> {
    /// Gives credit to the waiting flows, and demands more for the rest.
    pub(crate) fn settle(&mut self, outputs: &mut Vec<Output<T>>) {
        loop {
            while let Some(mailbox) = self.convoys.released.pop() {
                self.send_waiting(mailbox, outputs);
            }
            let Some(mailbox) = self.commons.balance.next_mailbox() else { break };
            self.accept_waiting(mailbox, true, outputs);
        }
        for tier in Tier::ALL {
            outputs.extend(self.commons.balance.demand(tier).map(Output::DemandCredit));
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
        if self.commons.balance.on_grant(grant, now) {
            for mailbox in self.commons.balance.mailboxes_in(grant.tier) {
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

    /// Gives back idle credit, and returns the sum for the peer. A session without a connection keeps none.
    pub(crate) fn give_back(&mut self) -> Option<u64> {
        self.commons.balance.give_back(self.commons.is_connected)
    }
}
