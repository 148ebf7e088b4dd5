//! Claims of this node. A claim is sent to one arbiter after another until one decides.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{AfterWrite, ClaimResult, Output, Registry, RequestId, RequestPurpose, Timer};
use crate::error::RegistryError;
use crate::id::{MailboxId, NodeId, NodeName};
use crate::proto::registry::bindings::NodeBinding;
use crate::proto::registry::claims::{Claimant, ReceivedClaim};
use crate::wire::directory::Text;
use crate::wire::directory::registry::{Claim, ClaimId, RegistryFrame as Frame, RegistryRequest, RegistryResponse};
use crate::wire::directory::replication::{Binding, EndReason, EntryState, ReleaseProof};

/// A pending claim of this node.
#[derive(Debug)]
pub(super) struct PendingClaim {
    request: ClaimRequest,
    number: u64,
    deadline: Instant,
    /// Time of the next attempt, while the claim waits.
    retry: Option<Instant>,
    stage: ClaimStage,
    /// Arbiters that did not respond since the last response of any arbiter.
    unresponsive_arbiters: Vec<NodeId>,
    /// Number of times that a coordinator has postponed the claim.
    postponements: u32,
    /// Whether an arbiter has named an owner that this node does not see.
    has_unverified_owner: bool,
}

/// Request of a handle: registers a name for a mailbox of this node.
#[derive(Clone, Debug)]
pub(crate) struct ClaimRequest {
    pub(crate) scope: Text,
    pub(crate) name: Text,
    pub(crate) serial: u64,
    pub(crate) tag: Text,
    pub(crate) metadata: Bytes,
    /// The mailbox from which the name is taken over.
    pub(crate) replacing: Option<MailboxId>,
    pub(crate) timeout: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ClaimStage {
    /// A coordinator is deciding: the peer that received the request with this number, or this node if `None`.
    Sent(Option<u64>),
    /// The coordinator is being dialled.
    Dialling(NodeId),
    /// The claim waits for its next attempt.
    Waiting,
}

/// Minimum delay before a claim is repeated, when another claim is pending or no arbiter is available. The maximum is
/// twice as long.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Number of postponements after which the next attempt skips the coordinator.
const MAX_POSTPONEMENTS: u32 = 10;

impl PendingClaim {
    pub(super) fn new(number: u64, request: ClaimRequest, now: Instant) -> Self {
        Self {
            deadline: now + request.timeout,
            request,
            number,
            retry: None,
            stage: ClaimStage::Waiting,
            unresponsive_arbiters: Vec::new(),
            postponements: 0,
            has_unverified_owner: false,
        }
    }

    pub(super) fn waits_for(&self, peer: &NodeName) -> bool {
        matches!(&self.stage, ClaimStage::Dialling(node) if node.name() == peer)
    }
}

impl Registry {
    pub(super) fn register(&mut self, id: RequestId, claim: PendingClaim, now: Instant) {
        let ClaimRequest { scope, name, replacing, .. } = &claim.request;
        if !self.scopes.contains_key(scope) {
            return self.complete(id, Err(RegistryError::NotInScope(scope.to_string())));
        }
        if self.is_leaving {
            return self.complete(id, Err(RegistryError::Shutdown));
        }
        if !self.is_ready {
            return self.complete(id, Err(RegistryError::NotReady));
        }
        match (replacing, self.own_binding(scope, name)) {
            (Some(old), own) if *old.node() == self.id => {
                return match own {
                    Some(own) if own.binding.serial == old.serial() => {
                        let claimed_at = own.binding.claimed_at;
                        self.bind(id, &claim.request, claimed_at, own.binding.after.clone());
                    }
                    Some(own) => self.complete(id, Err(RegistryError::NotOwner { owner: Some(own.mailbox_id()) })),
                    None => self.complete(id, Err(RegistryError::NotOwner { owner: self.owner(scope, name) })),
                };
            }
            (_, Some(own)) => return self.complete_as_owner(id, &claim.request, &own),
            (_, None) => {}
        }
        if self.own_count + self.claims.len() >= self.params.max_names {
            return self.complete(id, Err(RegistryError::LimitReached { max: self.params.max_names }));
        }
        self.counters.claims += 1;
        self.on_search(scope, now);
        self.timers.insert((claim.deadline, Timer::Deadline(id)));
        self.claims_by_mailbox.insert((claim.request.serial, claim.request.name.clone(), id));
        self.claims.insert(id, claim);
        self.attempt(id, now);
    }

    /// Sends the claim to the first responsive arbiter.
    fn attempt(&mut self, id: RequestId, now: Instant) {
        let Some(claim) = self.claims.get(&id) else { return };
        let ClaimRequest { scope, name, serial, replacing, .. } = &claim.request;
        let Some(scope_state) = self.scopes.get(scope) else { return };
        let arbiters = self.coordinators(scope, name, !claim.unresponsive_arbiters.is_empty());
        let others = || arbiters.iter().filter(|node| !claim.unresponsive_arbiters.contains(node));
        let can_decide = arbiters.contains(&self.id) && scope_state.arbiters.is_settled(&self.id, name);
        // Prefer other arbiters while this node waits for a handover.
        let target = others().find(|node| **node != self.id || can_decide).or_else(|| others().next()).cloned();
        let Some(target) = target else {
            // No arbiter is known or responsive. Try all of them again after a pause.
            let name = name.clone();
            if let Some(claim) = self.claims.get_mut(&id) {
                claim.unresponsive_arbiters.clear();
            }
            self.dial_likely_arbiters(&name);
            return self.retry_later(id, now);
        };
        let mut request = Claim {
            scope: scope.clone(),
            name: name.clone(),
            number: claim.number,
            serial: *serial,
            replacing: replacing.clone(),
            has_voted: true,
        };
        if target == self.id {
            self.set_stage(id, ClaimStage::Sent(None));
            return self.coordinate(ReceivedClaim::new(Claimant::Own(id), self.id.clone(), request), now);
        }
        if !self.peers.contains(&target) {
            self.outputs.push_back(Output::Dial { peer: target.name().clone() });
            self.set_stage(id, ClaimStage::Dialling(target));
            return self.retry_at(id, now + self.params.arbiter_timeout);
        }
        // With this node's vote and the coordinator's, two of three arbiters agree without another request.
        request.has_voted = can_decide && self.vote_for_own(id, now);
        let request = RegistryRequest::Claim(request);
        let number = self.send_request(&target, RequestPurpose::Claim(id), request, self.params.arbiter_timeout, now);
        self.set_stage(id, ClaimStage::Sent(Some(number)));
    }

    fn set_stage(&mut self, id: RequestId, stage: ClaimStage) {
        if let Some(claim) = self.claims.get_mut(&id) {
            claim.stage = stage;
        }
    }

    fn retry_later(&mut self, id: RequestId, now: Instant) {
        self.set_stage(id, ClaimStage::Waiting);
        let delay = RETRY_DELAY.mul_f64(1.0 + self.rng.f64());
        self.retry_at(id, now + delay);
    }

    fn retry_at(&mut self, id: RequestId, due: Instant) {
        if let Some(claim) = self.claims.get_mut(&id) {
            if let Some(old) = claim.retry.replace(due) {
                self.timers.remove(&(old, Timer::Retry(id)));
            }
            self.timers.insert((due, Timer::Retry(id)));
        }
    }

    /// Continues after a pause, or after a dial that took too long.
    pub(super) fn retry(&mut self, id: RequestId, now: Instant) {
        match self.claims.get(&id).map(|claim| claim.stage.clone()) {
            Some(ClaimStage::Waiting) => self.attempt(id, now),
            Some(ClaimStage::Dialling(_)) => self.next_coordinator(id, None, now),
            _ => {}
        }
    }

    /// Continues everything that waited for a session with this peer.
    pub(super) fn resume_for_peer(&mut self, peer: &NodeId, now: Instant) {
        let waiting = self.claims.iter().filter(|(_, claim)| claim.stage == ClaimStage::Dialling(peer.clone()));
        let waiting: Vec<RequestId> = waiting.map(|(id, _)| *id).collect();
        for id in waiting {
            self.attempt(id, now);
        }
        self.send_owner_requests(peer, now);
        self.resume_rounds(peer, now);
        self.on_arbiter_session(peer, now);
    }

    /// Handles a coordinator that does not respond or cannot be reached.
    pub(super) fn next_coordinator(&mut self, id: RequestId, coordinator: Option<NodeId>, now: Instant) {
        let Some(claim) = self.claims.get_mut(&id) else { return };
        let dialled = match &claim.stage {
            ClaimStage::Dialling(node) => Some(node.clone()),
            _ => None,
        };
        claim.unresponsive_arbiters.extend(coordinator.or(dialled));
        self.attempt(id, now);
    }

    pub(super) fn on_claim_response(&mut self, id: RequestId, from: &NodeId, response: RegistryResponse, now: Instant) {
        // A grant for a cancelled claim has no effect, because its votes were withdrawn.
        let Some(claim) = self.claims.get(&id) else { return };
        let is_writing = self.is_writing(&claim.request.scope, &claim.request.name);
        let Some(claim) = self.claims.get_mut(&id) else { return };
        claim.unresponsive_arbiters.retain(|node| node != from);
        match response {
            RegistryResponse::Granted { .. } if is_writing => self.retry_later(id, now),
            RegistryResponse::Granted { claimed_at, after } => {
                let Some(claim) = self.take_claim(id) else { return };
                self.advance_clock(claimed_at, now);
                if let Some(scope_state) = self.scopes.get_mut(&claim.request.scope) {
                    scope_state.selection.on_arbiter_found();
                }
                match self.own_binding(&claim.request.scope, &claim.request.name) {
                    // Another request of this node was faster. It may even have bound the name to another mailbox.
                    Some(own) => {
                        self.withdraw_claim(id, &claim, now);
                        self.complete_as_owner(id, &claim.request, &own);
                    }
                    None => {
                        self.cancel_timers(id, &claim);
                        self.bind(id, &claim.request, claimed_at, after);
                    }
                }
            }
            RegistryResponse::Taken { owner, is_confirmed } => {
                // This node knows that the owner is dead, and the arbiter does not know it yet.
                if *owner.node() != self.id && !self.live.contains(owner.node()) {
                    return self.postpone(id, from, now);
                }
                // An arbiter may be wrong or malicious, so ask another one as well.
                let scope = claim.request.scope.clone();
                let name = claim.request.name.clone();
                let is_verified = *from == self.id || self.visible_owner(&scope, &name).as_ref() == Some(&owner);
                if let Some(claim) =
                    self.claims.get_mut(&id).filter(|claim| !is_verified && !claim.has_unverified_owner)
                {
                    claim.has_unverified_owner = true;
                    claim.unresponsive_arbiters.push(from.clone());
                    self.withdraw_own_vote(id);
                    return self.attempt(id, now);
                }
                let is_replacement = self.claims.get(&id).is_some_and(|claim| claim.request.replacing.is_some());
                let error = if is_replacement {
                    RegistryError::NotOwner { owner: Some(owner) }
                } else {
                    RegistryError::Taken { owner, is_confirmed }
                };
                self.fail(id, error, now);
            }
            RegistryResponse::NotOwner { owner } => self.fail(id, RegistryError::NotOwner { owner }, now),
            RegistryResponse::NotArbiter | RegistryResponse::NotInScope | RegistryResponse::Busy => {
                claim.unresponsive_arbiters.push(from.clone());
                // The peer may know other arbiters than this node does.
                let name = claim.request.name.clone();
                self.dial_likely_arbiters(&name);
                self.retry_later(id, now);
            }
            RegistryResponse::Retry => self.postpone(id, from, now),
            _ => {
                claim.unresponsive_arbiters.push(from.clone());
                self.counters.malformed += 1;
                self.outputs.push_back(Output::Violation { peer: from.clone() });
                self.retry_later(id, now);
            }
        }
    }

    /// Handles a coordinator that postpones the claim.
    fn postpone(&mut self, id: RequestId, from: &NodeId, now: Instant) {
        self.withdraw_own_vote(id);
        if let Some(claim) = self.claims.get_mut(&id) {
            claim.postponements += 1;
            if claim.postponements.is_multiple_of(MAX_POSTPONEMENTS) {
                claim.unresponsive_arbiters.push(from.clone());
            }
        }
        self.retry_later(id, now);
    }

    /// Completes a claim for a name that this node already owns.
    fn complete_as_owner(&mut self, id: RequestId, request: &ClaimRequest, own: &NodeBinding) {
        let follows = own.binding.after.as_ref().map(|after| &after.owner);
        let is_same = own.binding.serial == request.serial;
        let result = match &request.replacing {
            // The name was bound by an earlier attempt whose response came late.
            None if is_same => Ok(ClaimResult::Bound { version: own.version }),
            Some(old) if is_same && follows == Some(old.node()) => Ok(ClaimResult::Bound { version: own.version }),
            None => Err(RegistryError::Taken { owner: own.mailbox_id(), is_confirmed: true }),
            Some(_) => Err(RegistryError::NotOwner { owner: Some(own.mailbox_id()) }),
        };
        self.complete(id, result);
    }

    /// Publishes the binding in this node's log.
    fn bind(&mut self, id: RequestId, request: &ClaimRequest, claimed_at: u64, after: Option<ReleaseProof>) {
        let ClaimRequest { scope, name, serial, tag, metadata, .. } = request;
        let binding = Binding { serial: *serial, claimed_at, after, tag: tag.clone(), metadata: metadata.clone() };
        self.counters.granted += 1;
        self.write(scope, name, EntryState::Bound(Arc::new(binding)), AfterWrite::Bound { id, serial: *serial });
    }

    /// Fails a request.
    pub(super) fn fail(&mut self, id: RequestId, error: RegistryError, now: Instant) {
        if self.remove_request(id, now) {
            self.complete(id, Err(error));
        }
    }

    /// Fails a request with a timeout error. The request may still have taken effect.
    pub(super) fn fail_with_timeout(&mut self, id: RequestId, now: Instant) {
        let claim = self.claims.get(&id).map(|claim| claim.request.timeout);
        let timeout = claim.or_else(|| self.owner_requests.get(&id).map(|request| request.timeout));
        self.fail(id, RegistryError::Timeout(timeout.unwrap_or_default()), now);
    }

    /// Cancels a request whose caller no longer waits for it.
    pub(super) fn cancel(&mut self, id: RequestId, now: Instant) {
        self.remove_request(id, now);
    }

    /// Removes a claim or a request to an owner. Returns whether it was pending.
    fn remove_request(&mut self, id: RequestId, now: Instant) -> bool {
        let was_owner_request = self.forget_owner_request(id);
        let Some(claim) = self.take_claim(id) else { return was_owner_request };
        self.withdraw_claim(id, &claim, now);
        true
    }

    fn cancel_timers(&mut self, id: RequestId, claim: &PendingClaim) {
        self.timers.remove(&(claim.deadline, Timer::Deadline(id)));
        if let Some(retry) = claim.retry {
            self.timers.remove(&(retry, Timer::Retry(id)));
        }
    }

    /// Removes all state of a claim that was not bound.
    fn withdraw_claim(&mut self, id: RequestId, claim: &PendingClaim, now: Instant) {
        self.cancel_timers(id, claim);
        let claim_id = ClaimId { node: self.id.clone(), number: claim.number };
        // Otherwise the votes of the arbiters, including this node, would block the name until they expire.
        let ClaimRequest { scope, name, .. } = &claim.request;
        self.withdraw_votes(scope, name, &claim_id);
        let own = self.id.clone();
        self.on_withdrawal(&own, scope, name, &claim_id, now);
        if let ClaimStage::Sent(Some(number)) = claim.stage {
            self.take_request(number);
        }
    }

    /// Notifies all arbiters that the claim has ended.
    pub(super) fn withdraw_votes(&mut self, scope: &Text, name: &Text, claim_id: &ClaimId) {
        for peer in self.coordinators(scope, name, false).into_iter().filter(|peer| self.peers.contains(peer)) {
            let scope = scope.clone();
            let name = name.clone();
            let claim_id = claim_id.clone();
            let frame = Frame::Withdraw { scope, name, claim_id, clock: self.clock };
            self.outputs.push_back(Output::Send { to: peer, frame });
        }
    }

    /// Casts this node's vote for its own claim. This node must be an arbiter that can decide on the name.
    fn vote_for_own(&mut self, id: RequestId, now: Instant) -> bool {
        let Some(claim) = self.claims.get(&id) else { return false };
        let ClaimRequest { scope, name, serial, replacing, .. } = claim.request.clone();
        let claim_id = ClaimId { node: self.id.clone(), number: claim.number };
        let claimed_at = self.tick(now);
        let own = self.id.clone();
        self.vote_on(&scope, &name, &claim_id, serial, claimed_at, replacing.as_ref(), (None, None), &own, now).is_ok()
    }

    fn withdraw_own_vote(&mut self, id: RequestId) {
        let Some(claim) = self.claims.get(&id) else { return };
        let scope = claim.request.scope.clone();
        let name = claim.request.name.clone();
        let claim_id = ClaimId { node: self.id.clone(), number: claim.number };
        self.forget_votes(&scope, &name, |vote| vote.claim_id == claim_id);
    }

    pub(super) fn claims_name(&self, scope: &Text, name: &Text, serial: u64) -> bool {
        let mut claims = self.claims_of(serial, name.clone()).take_while(|(other, _)| *other == name);
        claims.any(|(_, id)| self.claims[&id].request.scope == *scope)
    }

    /// Returns the claims of a mailbox in the order of their names, from one name on.
    fn claims_of(&self, serial: u64, first: Text) -> impl Iterator<Item = (&Text, RequestId)> {
        let claims = self.claims_by_mailbox.range((serial, first, RequestId(0))..);
        claims.take_while(move |(other, ..)| *other == serial).map(|(_, name, id)| (name, *id))
    }

    fn take_claim(&mut self, id: RequestId) -> Option<PendingClaim> {
        let claim = self.claims.remove(&id)?;
        self.claims_by_mailbox.remove(&(claim.request.serial, claim.request.name.clone(), id));
        Some(claim)
    }

    /// Releases the names and cancels the claims of a mailbox that has closed.
    pub(super) fn on_mailbox_closed(&mut self, serial: u64, now: Instant) {
        let names: Vec<_> = self.own_names.get(&serial).into_iter().flatten().cloned().collect();
        for (scope, name) in names {
            self.write(&scope, &name, EntryState::Gone(EndReason::Closed), AfterWrite::Nothing);
        }
        self.end_transfers_of(serial);
        let claims: Vec<RequestId> = self.claims_of(serial, Text::default()).map(|(_, id)| id).collect();
        let mailbox = MailboxId::new(self.id.clone(), serial);
        for id in claims {
            self.fail(id, RegistryError::MailboxClosed(mailbox.clone()), now);
        }
    }

    /// Releases all names and claims, because this node is leaving.
    pub(super) fn withdraw(&mut self, now: Instant) {
        self.is_leaving = true;
        let names: Vec<_> = self.own_names.values().flatten().cloned().collect();
        for (scope, name) in names {
            self.write(&scope, &name, EntryState::Gone(EndReason::Left), AfterWrite::Nothing);
        }
        let claims: Vec<RequestId> = self.claims.keys().copied().collect();
        for id in claims {
            self.fail(id, RegistryError::Shutdown, now);
        }
    }
}
