//! Control frames of a session that no connection has taken yet.

use std::collections::{BTreeMap, BTreeSet};

use crate::proto::flow::{CreditLimit, CreditScarcity, Fullness};
use crate::wire::credit::{CreditDemand, CreditGrant, ReadReport};
use crate::wire::{ControlFrame, DecodeFailure};

/// Queued control frames of the session. Newer values replace older ones.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ControlFrames {
    /// `MaxData`, `Blocked` and `CreditReturned`, by mailbox.
    max_data: BTreeMap<u64, CreditLimit>,
    pub(super) blocked: BTreeMap<u64, ControlFrame>,
    pub(super) returned: BTreeMap<u64, ControlFrame>,
    /// `Promised` and `MailboxFull`, by mailbox.
    pub(super) promised: BTreeMap<u64, ControlFrame>,
    fullness: BTreeMap<u64, Fullness>,
    /// Frames of shared credit, by tier or by mailbox.
    grants: [Option<CreditGrant>; 3],
    pub(super) demands: [Option<CreditDemand>; 3],
    reports: BTreeMap<u64, ReadReport>,
    pub(super) broadcasts_received: Option<u64>,
    closed_mailboxes: BTreeSet<u64>,
    credit_scarce: Option<CreditScarcity>,
    reclaims_credit: bool,
    pub(crate) casts_pile_up: bool,
    /// Numbers of undecodable messages from the peer, by reason.
    undecodable: [u64; DecodeFailure::ALL.len()],
    /// Encoded acks for the peer's broadcast frames.
    pub(super) broadcast_acks: Vec<u8>,
}

impl ControlFrames {
    /// Adds credit limits. They are created under another lock, so an older one may arrive after a newer one. The
    /// newest is kept.
    pub(crate) fn add_credit(&mut self, limits: &[CreditLimit]) {
        for limit in limits {
            let newest = self.max_data.entry(limit.mailbox).or_insert(*limit);
            if (limit.seq, limit.limit) > (newest.seq, newest.limit) {
                *newest = *limit;
            }
        }
    }

    /// Adds a change of the scarcity of credit, unless a newer one is queued.
    pub(crate) fn add_scarcity(&mut self, scarcity: Option<CreditScarcity>) {
        if scarcity.is_some_and(|new| self.credit_scarce.is_none_or(|newest| newest.seq < new.seq)) {
            self.credit_scarce = scarcity;
        }
    }

    /// Adds reports on mailboxes, unless newer ones are queued.
    pub(crate) fn add_fullness(&mut self, reports: &[(u64, Fullness)]) {
        for (mailbox, report) in reports {
            let newest = self.fullness.entry(*mailbox).or_default();
            *newest = (*newest).max(*report);
        }
    }

    /// Adds grants and reports of shared credit, unless newer ones are queued.
    pub(crate) fn add_shared(&mut self, grants: [Option<CreditGrant>; 3], reports: &[(u64, ReadReport)]) {
        for (queued, grant) in self.grants.iter_mut().zip(grants) {
            *queued = queued.iter().copied().chain(grant).max_by_key(|grant| (grant.seq, grant.is_served, grant.limit));
        }
        for (mailbox, report) in reports {
            let newest = self.reports.entry(*mailbox).or_default();
            if report.seq > newest.seq {
                *newest = *report;
            }
        }
    }

    pub(crate) fn reclaim_idle_credit(&mut self) {
        self.reclaims_credit = true;
    }

    /// Adds closed mailboxes of this node. Returns the number of them that the peer has not read.
    pub(crate) fn close_mailboxes(&mut self, mailboxes: &[u64]) -> usize {
        for mailbox in mailboxes {
            self.closed_mailboxes.insert(*mailbox);
            self.max_data.remove(mailbox);
            self.fullness.remove(mailbox);
            self.reports.remove(mailbox);
        }
        self.closed_mailboxes.len()
    }

    pub(crate) fn count_undecodable(&mut self, reason: DecodeFailure) {
        self.undecodable[reason as usize - 1] += 1;
    }

    /// Adds acks of broadcast frames, each with its mailboxes that do not exist. Returns the size of the acks that the
    /// peer has not read, in bytes.
    pub(crate) fn ack_broadcasts(&mut self, delivered: Vec<(u64, Vec<u64>)>) -> usize {
        for (id, closed) in delivered {
            ControlFrame::BroadcastAck { id, closed }.encode(&mut self.broadcast_acks);
        }
        self.broadcast_acks.len()
    }

    /// Returns whether frames need a connection. Counts of messages and the reclaim of credit wait for the next one.
    pub(super) fn is_pending(&self) -> bool {
        !self.max_data.is_empty()
            || !self.blocked.is_empty()
            || !self.returned.is_empty()
            || !self.promised.is_empty()
            || !self.fullness.is_empty()
            || !self.reports.is_empty()
            || self.grants.iter().any(Option::is_some)
            || self.demands.iter().any(Option::is_some)
            || !self.closed_mailboxes.is_empty()
            || !self.broadcast_acks.is_empty()
            || self.credit_scarce.is_some()
    }

    /// Appends the frames to `bytes`, and removes them.
    pub(super) fn take(&mut self, bytes: &mut Vec<u8>) {
        for CreditLimit { mailbox, seq, limit } in std::mem::take(&mut self.max_data).into_values() {
            ControlFrame::MaxData { mailbox, seq, limit }.encode(bytes);
        }
        // Reports first, so that a grant finds all recipients of a broadcast ready.
        for (mailbox, report) in std::mem::take(&mut self.reports) {
            ControlFrame::MailboxRead { mailbox, report }.encode(bytes);
        }
        for grant in self.grants.iter_mut().filter_map(Option::take) {
            ControlFrame::SharedCredit { grant }.encode(bytes);
        }
        for demand in self.demands.iter_mut().filter_map(Option::take) {
            ControlFrame::SharedCreditWanted { demand }.encode(bytes);
        }
        if let Some(total) = self.broadcasts_received.take() {
            ControlFrame::BroadcastsReceived { total }.encode(bytes);
        }
        // A flow may return credit and then need it again, so `Blocked` follows `CreditReturned`.
        let returned = std::mem::take(&mut self.returned);
        let blocked = std::mem::take(&mut self.blocked);
        returned.into_values().chain(blocked.into_values()).for_each(|frame| frame.encode(bytes));
        for frame in std::mem::take(&mut self.promised).into_values() {
            frame.encode(bytes);
        }
        for (mailbox, Fullness { seq, on }) in std::mem::take(&mut self.fullness) {
            ControlFrame::MailboxFull { mailbox, seq, on }.encode(bytes);
        }
        if let Some(CreditScarcity { seq, on }) = self.credit_scarce.take() {
            ControlFrame::CreditScarce { seq, on }.encode(bytes);
        }
        if std::mem::take(&mut self.reclaims_credit) {
            ControlFrame::ReclaimIdleCredit.encode(bytes);
        }
        if std::mem::take(&mut self.casts_pile_up) {
            ControlFrame::CastsPileUp.encode(bytes);
        }
        for (reason, messages) in DecodeFailure::ALL.into_iter().zip(std::mem::take(&mut self.undecodable)) {
            if messages > 0 {
                ControlFrame::Undecodable { reason, messages }.encode(bytes);
            }
        }
        for mailbox in std::mem::take(&mut self.closed_mailboxes) {
            ControlFrame::MailboxClosed { mailbox }.encode(bytes);
        }
        bytes.append(&mut self.broadcast_acks);
    }
}
