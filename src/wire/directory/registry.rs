//! Frames of the registry: claims of names.

use bytes::Bytes;

use super::replication::ReleaseProof;
use super::{MAX_NAME_METADATA_SIZE, Scope, Text};
use crate::id::{MailboxId, NodeId};
use crate::wire::WireError;
use crate::wire::layout::{Fixed, Form, ToEnd, UpTo, Variants, layouts, size};
use crate::wire::primitives::{Fields, take_u8};

/// Maximum number of other arbiters in [`RegistryFrame::Role`].
pub(crate) const MAX_NAMED_ARBITERS: usize = 64;

layouts! {
    /// Message between two nodes about claims. `clock` is the Lamport time of the sender.
    pub(crate) enum RegistryFrame {
        /// The sender chooses the number, and the response repeats it.
        0x90 = Request { number: u64, clock: u64, request: RegistryRequest },
        0x91 = Response { number: u64, clock: u64, response: RegistryResponse },
        /// The claim was cancelled or not granted.
        0x92 = Withdraw { scope: Text as Scope, name: Text, claim_id: ClaimId, clock: u64 },
        /// Whether the sender is an arbiter, and if so, which others it counts.
        0x93 = Role { scope: Text as Scope, is_arbiter: bool, others: Vec<NodeId> as ToEnd<MAX_NAMED_ARBITERS> },
        /// A [`RegistryRequest::Challenge`] or its response, between two nodes that cannot reach each other. The
        /// receiver is the target, or forwards the frame to it. The frame can be skipped.
        0xd3 = Forward { from: NodeId, to: NodeId, frame: Box<RegistryFrame> as ChallengeFrame },
    }

    /// Identity of a claim: the claiming node and a number that it chose. It is the same for all coordinators and
    /// attempts.
    #[derive(Hash, PartialOrd, Ord)]
    pub(crate) struct ClaimId { node: NodeId, number: u64 }

    /// Statement that a mailbox neither owns nor claims the name at this Lamport time of its node. Its earlier claims
    /// have expired.
    pub(crate) struct ExpiredClaim { mailbox: MailboxId, time: u64 }

    /// Request of one node to another.
    pub(crate) enum RegistryRequest: "request" {
        /// To the coordinator: grants the name to a mailbox of the sender.
        1 = Claim(claim: Claim),
        /// To the other arbiters: requests a vote for the claim.
        2 = Vote {
            scope: Text as Scope,
            name: Text,
            claim_id: ClaimId,
            serial: u64,
            claimed_at: u64,
            replacing: Option<MailboxId>,
            /// Proof that an earlier owner has released the name.
            released: Option<ReleaseProof>,
            /// Identifies votes for an expired claim, which no longer count.
            expired: Option<ExpiredClaim>,
        },
        /// To an owner or claimant: asks whether the mailbox owns the name.
        3 = Confirm { scope: Text as Scope, name: Text, serial: u64 },
        /// To the owner of the older claim: asks it to settle the conflict with a newer owner.
        4 = Challenge { scope: Text as Scope, name: Text, serial: u64, challenger: MailboxId, claimed_at: u64 },
        /// To the owner: releases the name, optionally for a successor.
        5 = Release { scope: Text as Scope, name: Text, serial: u64, successor: Option<MailboxId> },
        /// To the owner: sets the metadata if the binding still has this version.
        6 = Update {
            scope: Text as Scope,
            name: Text,
            serial: u64,
            version: u64,
            metadata: Bytes as UpTo<MAX_NAME_METADATA_SIZE>,
        },
        /// From a new arbiter: asks for the grants without a binding, for names on which the sender now decides.
        7 = PendingGrants { scope: Text as Scope },
    }

    /// Claim of a name for a mailbox of the sender.
    pub(crate) struct Claim {
        scope: Text as Scope,
        name: Text,
        /// Number of the claim in its [`ClaimId`].
        number: u64,
        serial: u64,
        /// The mailbox that the new owner replaces. The claim fails if another mailbox owns the name.
        replacing: Option<MailboxId>,
        /// The claiming node is an arbiter itself and has voted for the claim.
        has_voted: bool,
    }

    /// Response to a [`RegistryRequest`].
    pub(crate) enum RegistryResponse: "response" {
        /// To `Claim`.
        1 = Granted { claimed_at: u64, after: Option<ReleaseProof> },
        2 = Taken { owner: MailboxId, is_confirmed: bool },
        /// Another claim is pending, or this one did not get a majority. The sender should retry.
        3 = Retry,
        /// To requests for arbiters: the node is not an arbiter of the name.
        4 = NotArbiter,
        /// The node is not in the scope.
        5 = NotInScope,
        /// The node has no capacity for the request.
        6 = Busy,
        /// To `Claim` with a predecessor, `Release` and `Update`: the mailbox does not own the name.
        7 = NotOwner { owner: Option<MailboxId> },
        /// To `Vote`.
        8 = Yes,
        9 = No { rival: MailboxId },
        /// To `Confirm` and `Challenge`.
        10 = Owns,
        /// The mailbox claims the name and has no response yet.
        11 = Claiming,
        /// The mailbox does not own the name as of this version of the log.
        12 = Free { version: u64 },
        /// To `Challenge`: the older owner keeps the name, and the challenger must release it.
        13 = KeepsName,
        /// To `Challenge`: the older owner has released the name, and the challenger keeps it.
        14 = GivesUpName { version: u64 },
        /// To `Challenge`: both must release the name.
        15 = KeepNeither,
        /// To `Release`.
        16 = Released { version: u64, claimed_at: u64 },
        /// To `Update`.
        17 = Updated { version: u64 },
        /// To `Update`: the binding has changed since that version.
        18 = Stale { version: u64, metadata: Bytes as UpTo<MAX_NAME_METADATA_SIZE> },
        /// To the request `PendingGrants`.
        19 = PendingGrants {
            /// Digest of the arbiters in the scope, as known to the responding node.
            arbiters: u64 as Fixed,
            pending: Vec<PendingGrant> as ToEnd<{ usize::MAX }>,
        },
    }

    /// A claim for which an arbiter has voted, and whose binding it has not received.
    pub(crate) struct PendingGrant { name: Text, claim_id: ClaimId, serial: u64, claimed_at: u64 }
}

impl RegistryRequest {
    pub(crate) fn scope(&self) -> &Text {
        match self {
            Self::Claim(Claim { scope, .. })
            | Self::Vote { scope, .. }
            | Self::Confirm { scope, .. }
            | Self::Challenge { scope, .. }
            | Self::Release { scope, .. }
            | Self::Update { scope, .. }
            | Self::PendingGrants { scope } => scope,
        }
    }
}

impl PendingGrant {
    /// Returns the encoded size in bytes.
    pub(crate) fn size_bound(&self) -> usize {
        size(self)
    }
}

impl RegistryFrame {
    /// Returns whether this is a [`RegistryRequest::Challenge`] or a possible response to it. Only these are forwarded.
    pub(crate) fn is_challenge(&self) -> bool {
        match self {
            Self::Request { request, .. } => matches!(request, RegistryRequest::Challenge { .. }),
            Self::Response { response, .. } => matches!(
                response,
                RegistryResponse::KeepsName
                    | RegistryResponse::GivesUpName { .. }
                    | RegistryResponse::KeepNeither
                    | RegistryResponse::Free { .. }
                    | RegistryResponse::Retry
                    | RegistryResponse::Busy
                    | RegistryResponse::NotInScope
            ),
            Self::Withdraw { .. } | Self::Role { .. } | Self::Forward { .. } => false,
        }
    }
}

/// A frame for which [`RegistryFrame::is_challenge`] returns `true`.
struct ChallengeFrame;

impl Form<Box<RegistryFrame>> for ChallengeFrame {
    fn put(frame: &Box<RegistryFrame>, out: &mut impl Fields) {
        debug_assert!(frame.is_challenge(), "{frame:?}");
        out.bytes(&[frame.code()]);
        frame.put_fields(out);
    }

    fn take(body: &mut Bytes) -> Result<Box<RegistryFrame>, WireError> {
        // Only requests and responses, so that the input cannot nest frames without limit.
        let frame = match take_u8(body)? {
            kind @ (0x90 | 0x91) => RegistryFrame::take_fields(kind, body)?,
            _ => return Err(WireError::Value("forwarded frame")),
        };
        if frame.is_challenge() { Ok(Box::new(frame)) } else { Err(WireError::Value("forwarded frame")) }
    }
}
