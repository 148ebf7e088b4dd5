//! Incoming messages of a peer with [credit per flow](crate::proto::flow::per_flow).

use super::Messages;
use crate::proto::flow::per_flow::{Receiver, Reports};
use crate::proto::flow::{CreditLimit, CreditPool, FlowReceiver};
use crate::session::batch::MessageBatch;
use crate::wire::{Capability, CloseCode};

impl Messages<'_> {
    fn with_per_flow<R>(
        self,
        change: impl FnOnce(&mut Receiver<MessageBatch>, &mut CreditPool, &mut Vec<CreditLimit>) -> R,
    ) -> Option<R> {
        self.with_flows(|flows, pool, limits| flows.per_flow().map(|flows| change(flows, pool, limits)))?
    }

    pub(super) fn apply_per_flow(self, limits: &[CreditLimit], reports: Reports) {
        let Reports { mut fullness, scarcity, reclaims } = reports;
        if !self.0.capabilities.has(Capability::FlowReports) {
            fullness.clear();
        }
        if !limits.is_empty() || scarcity.is_some() || reclaims || !fullness.is_empty() {
            self.push_control(|control| {
                control.add_credit(limits);
                control.add_scarcity(scarcity);
                control.add_fullness(&fullness);
                if reclaims {
                    control.reclaim_idle_credit();
                }
            });
        }
    }

    /// Handles the request of a sender that has accepted messages without credit. `is_open` returns whether the
    /// mailbox exists.
    pub(crate) fn on_promised(
        self,
        mailbox: u64,
        limit: u64,
        is_closing: bool,
        is_open: impl FnOnce(&FlowReceiver<MessageBatch>) -> bool,
    ) -> Result<(), CloseCode> {
        let is_refused = self.with_flows(|flows, pool, limits| {
            if is_open(flows)
                && let Some(flows) = flows.per_flow()
            {
                limits.extend(flows.on_promised(mailbox, limit, is_closing, pool));
            }
            is_closing && limits.is_empty()
        });
        if is_refused == Some(true) { self.refuse_mailboxes(&[mailbox]) } else { Ok(()) }
    }

    /// See [`Receiver::check_mailboxes`].
    pub(crate) fn check_mailboxes(self, is_awaited: impl Fn(u64) -> bool) {
        self.with_per_flow(|flows, pool, limits| flows.check_mailboxes(is_awaited, pool, limits));
    }

    pub(crate) fn on_credit_returned(self, mailbox: u64, seq: u64, limit: u64) -> Result<(), CloseCode> {
        let returned =
            self.with_per_flow(|flows, pool, limits| flows.on_credit_returned(mailbox, seq, limit, pool, limits));
        returned.unwrap_or(Ok(())).map_err(|violation| self.on_flow_violation(violation))
    }
}
