//! Control frames of a session that no connection has taken yet.

use std::collections::{BTreeMap, BTreeSet};

use crate::wire::credit::{CreditDemand, CreditGrant, ReadReport};
use crate::wire::{ControlFrame, DecodeFailure};

/// Queued control frames of the session. Newer values replace older ones.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ControlFrames {
    /// Frames about credit, by mailbox or by tier.
    pub(super) blocked: BTreeMap<u64, ControlFrame>,
    grants: [Option<CreditGrant>; 3],
    pub(super) demands: [Option<CreditDemand>; 3],
    reports: BTreeMap<u64, ReadReport>,
    pub(super) broadcasts_received: Option<u64>,
    closed_mailboxes: BTreeSet<u64>,
    /// Recipients that have discarded messages or casts of the peer.
    pub(super) discarding_mailboxes: BTreeSet<u64>,
    pub(super) discarding_methods: BTreeSet<String>,
    pub(crate) casts_pile_up: bool,
    /// Numbers of undecodable messages from the peer, by reason.
    undecodable: [u64; DecodeFailure::ALL.len()],
    /// Encoded acks for the peer's broadcast frames.
    pub(super) broadcast_acks: Vec<u8>,
}

impl ControlFrames {
    /// Adds grants and reports, unless newer ones are queued. They are created under another lock, so an older one may
    /// arrive after a newer one.
    pub(crate) fn add_credit(&mut self, grants: [Option<CreditGrant>; 3], reports: &[(u64, ReadReport)]) {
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

    /// Adds closed mailboxes of this node. Returns the number of them that the peer has not read.
    pub(crate) fn close_mailboxes(&mut self, mailboxes: &[u64]) -> usize {
        for mailbox in mailboxes {
            self.closed_mailboxes.insert(*mailbox);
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

    /// Returns whether frames need a connection. Counts of messages wait for the next one.
    pub(super) fn is_pending(&self) -> bool {
        !self.blocked.is_empty()
            || !self.reports.is_empty()
            || self.grants.iter().any(Option::is_some)
            || self.demands.iter().any(Option::is_some)
            || !self.closed_mailboxes.is_empty()
            || !self.discarding_mailboxes.is_empty()
            || !self.discarding_methods.is_empty()
            || !self.broadcast_acks.is_empty()
    }

    /// Appends the frames to `bytes`, and removes them.
    pub(super) fn take(&mut self, bytes: &mut Vec<u8>) {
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
        for frame in std::mem::take(&mut self.blocked).into_values() {
            frame.encode(bytes);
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
        for mailbox in std::mem::take(&mut self.discarding_mailboxes) {
            ControlFrame::MessagesDiscarded { mailbox }.encode(bytes);
        }
        for method in std::mem::take(&mut self.discarding_methods) {
            ControlFrame::CastsDiscarded { method }.encode(bytes);
        }
        bytes.append(&mut self.broadcast_acks);
    }
}
