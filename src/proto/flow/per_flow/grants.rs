//! The sender's state of credit per flow.

use std::collections::BTreeSet;

use super::{CreditScarcity, Fullness};
use crate::id::BySerial;

#[derive(Debug, Default)]
pub(super) struct FlowGrants {
    /// Highest limit that was requested since the last return of credit.
    pub(super) requested_limit: u64,
    /// Number of the next message at the last search for idle credit.
    pub(super) searched_at: Option<u64>,
    /// Sequence number of the last return of credit.
    pub(super) last_return_seq: u64,
    pub(super) fullness: Fullness,
}

#[derive(Debug, Default)]
pub(in crate::proto::flow) struct Grants {
    /// Only open flows have an entry.
    flows: BySerial<FlowGrants>,
    /// Flows that may have unused credit beyond the initial window.
    pub(super) with_idle_credit: BTreeSet<u64>,
    /// Mailbox at which the next search for idle credit starts.
    pub(super) reclaim_cursor: u64,
    /// Last report of the peer on whether its credit is scarce.
    pub(super) scarcity: CreditScarcity,
}

impl Grants {
    pub(super) fn of(&mut self, mailbox: u64) -> &mut FlowGrants {
        self.flows.entry(mailbox).or_default()
    }

    /// Returns whether the peer has reported a mailbox as full.
    pub(crate) fn is_full(&self, mailbox: u64) -> bool {
        self.flows.get(&mailbox).is_some_and(|flow| flow.fullness.on)
    }

    /// Records that a flow needs a limit. Returns false if an earlier request covers it.
    pub(crate) fn request(&mut self, mailbox: u64, limit: u64) -> bool {
        let flow = self.of(mailbox);
        let is_higher = limit > flow.requested_limit;
        flow.requested_limit = flow.requested_limit.max(limit);
        is_higher
    }

    pub(crate) fn remove(&mut self, mailbox: u64) {
        self.flows.remove(&mailbox);
        self.with_idle_credit.remove(&mailbox);
    }
}
