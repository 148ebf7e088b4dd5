//! Claims and votes, as an arbiter sees them.

use std::collections::BTreeSet;
use std::time::Instant;

use super::{RequestId, Timer};
use crate::id::{MailboxId, NodeId};
use crate::wire::directory::Text;
use crate::wire::directory::registry::{Claim, ClaimId, ExpiredClaim};

/// Number of a round, in which this node decides on a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct RoundId(pub(super) u64);

/// Origin of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Claimant {
    Own(RequestId),
    Peer { peer: NodeId, number: u64 },
}

/// A claim with its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReceivedClaim {
    pub(super) from: Claimant,
    pub(super) claim_id: ClaimId,
    pub(super) claim: Claim,
}

impl ReceivedClaim {
    pub(super) fn new(from: Claimant, node: NodeId, claim: Claim) -> Self {
        Self { from, claim_id: ClaimId { node, number: claim.number }, claim }
    }

    pub(super) fn is_of_name(&self, scope: &Text, name: &Text) -> bool {
        self.claim.scope == *scope && self.claim.name == *name
    }

    /// Returns whether this peer sent the claim.
    pub(super) fn is_from(&self, node: &NodeId) -> bool {
        matches!(&self.from, Claimant::Peer { peer, .. } if peer == node)
    }
}

/// A vote that this node cast, or that another arbiter reported during a handover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClaimVote {
    pub(super) claim_id: ClaimId,
    pub(super) serial: u64,
    pub(super) claimed_at: u64,
    /// The coordinator that requested the vote, or the arbiter that cast it and reported it to this node. It may
    /// withdraw the vote.
    pub(super) by: NodeId,
    /// Time at which the vote expires.
    pub(super) due: Instant,
    /// New arbiters to which this node has reported the vote.
    pub(super) reported: BTreeSet<NodeId>,
    /// Whether the binding has arrived here. The vote is then kept only to be reported to new arbiters.
    pub(super) is_bound: bool,
}

impl ClaimVote {
    /// Returns whether the claim has ended. A later claim of the same mailbox has a higher timestamp, because its
    /// node's clock has advanced.
    pub(super) fn is_expired(&self, expired: &ExpiredClaim) -> bool {
        let ExpiredClaim { mailbox, time } = expired;
        self.claim_id.node == *mailbox.node() && self.serial == mailbox.serial() && self.claimed_at <= *time
    }

    /// Returns the node whose quota the vote counts against: the claimant if this node coordinates its claim.
    pub(super) fn requester(&self, own: &NodeId) -> &NodeId {
        if self.by == *own { &self.claim_id.node } else { &self.by }
    }

    pub(super) fn claimant(&self) -> MailboxId {
        MailboxId::new(self.claim_id.node.clone(), self.serial)
    }

    pub(super) fn timer(&self, scope: &Text, name: &Text) -> (Instant, Timer) {
        let scope = scope.clone();
        let name = name.clone();
        let claim_id = self.claim_id.clone();
        let by = self.by.clone();
        (self.due, Timer::Vote { scope, name, claim_id, by })
    }
}
