//! Arbiters of names and their votes. Rendezvous hashing selects three arbiters for each name.
//!
//! A vote reserves the name until the binding arrives, the claim is withdrawn or the vote expires. Any two majorities
//! of three arbiters overlap, as long as all nodes agree on the arbiters.
//!
//! After a change of the arbiters, nodes may disagree for a while. A node that becomes an arbiter, or gains names
//! because another arbiter is gone, therefore completes a handover before it decides on these names. It asks every
//! other arbiter for its set of arbiters and its votes. The handover ends when each of them has once reported the same
//! set as this node. If two nodes join at the same time, the second one to ask a common arbiter learns of the first,
//! and asks it too. A new arbiter therefore knows all votes that were cast without it, and the arbiters that cast them
//! know the new arbiter.
//!
//! The handover also ends after a time limit, because two arbiters that cannot reach each other never agree on the set.
//! While a live arbiter has not responded, however, the handover continues until all earlier votes have expired. A
//! suspended process therefore delays claims, but does not cause a name to be granted twice.
//!
//! A node counts as an arbiter only while it is a live member, and only if it has declared itself an arbiter in a
//! session with this node. No node can add or remove another.
//!
//! In a large cluster, few nodes declare themselves, and a handover also waits for the witnesses of `selection`.
//!
//! Outbound-only nodes are arbiters only while a scope has fewer than three others: see `proto::node::directory`, which
//! applies this rule to all declarations. A request for votes is a declaration too. If the rule excludes its sender,
//! the response contains the votes, but a set without the sender, so the handover of the sender continues.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::selection::Witnesses;
use super::{ARBITERS, MAX_DIALS, Output, Registry, RequestPurpose, Timer};
use crate::id::{MailboxId, NodeId};
use crate::proto::registry::bindings::NodeBinding;
use crate::proto::registry::claimant::RETRY_DELAY;
use crate::proto::registry::claims::{ClaimVote, ReceivedClaim, RoundId};
use crate::proto::rendezvous;
use crate::util::trees::IntoTree;
use crate::wire::directory::registry::{
    ClaimId, ExpiredClaim, PendingGrant, RegistryFrame as Frame, RegistryRequest, RegistryResponse,
};
use crate::wire::directory::replication::ReleaseProof;
use crate::wire::directory::{MAX_ITEMS, Text};

/// When more than half of `max_claims` is in use, each node is limited to `max_claims / QUOTA_DIVISOR`.
const QUOTA_DIVISOR: usize = 16;

/// Arbiters of one scope.
#[derive(Debug, Default)]
pub(super) struct Arbiters {
    /// Nodes that have declared themselves arbiters in a session with this node.
    declared: BTreeSet<NodeId>,
    /// The live members among them, and this node if it is an arbiter.
    current: BTreeSet<NodeId>,
    /// Sum of the hashes of `current`. Nodes with the same set of arbiters have the same digest.
    digest: u64,
    /// Like `current`, but without the changes for which this node has not completed a handover.
    settled: BTreeSet<NodeId>,
    /// The handover in progress.
    handover: Option<Handover>,
    /// Number of the latest handover. Timers and responses of earlier ones do not advance it.
    epoch: u64,
    /// Time of the last request for the votes of all other arbiters. It may be in the future.
    requested_all_at: Option<Instant>,
    /// Requests that wait for the end of the handover.
    deferred: Vec<DeferredRequest>,
}

/// The wait for the votes of the other arbiters, after this node has gained names.
#[derive(Debug)]
struct Handover {
    started: Instant,
    /// Start of the first handover, if the loss of an arbiter has restarted it.
    first_started: Instant,
    /// Arbiters that have not yet reported the same set of arbiters as this node.
    waiting: BTreeSet<NodeId>,
    /// Peers with a pending request.
    requested: BTreeSet<NodeId>,
    /// Whether an arbiter has reported the same set.
    has_agreement: bool,
    witnesses: Witnesses,
}

#[derive(Debug)]
pub(super) enum DeferredRequest {
    Claim(ReceivedClaim),
    Vote { from: NodeId, number: u64, request: RegistryRequest },
}

impl DeferredRequest {
    /// Returns the node whose quota the request counts against.
    fn node(&self) -> &NodeId {
        match self {
            Self::Claim(claim) => &claim.claim_id.node,
            Self::Vote { from, .. } => from,
        }
    }
}

impl Arbiters {
    /// Returns the arbiters of a name by rendezvous hashing. The first one is the preferred coordinator.
    pub(super) fn for_name(&self, name: &Text) -> Vec<NodeId> {
        select_arbiters(&self.current, name)
    }

    pub(super) fn len(&self) -> usize {
        self.current.len()
    }

    pub(super) fn contains(&self, node: &NodeId) -> bool {
        self.current.contains(node)
    }

    /// Returns whether this node is an arbiter that has not completed its first handover.
    pub(super) fn is_new(&self, id: &NodeId) -> bool {
        self.current.contains(id) && !self.settled.contains(id)
    }

    /// Returns the witnesses of the handover in progress.
    pub(super) fn witnesses(&self) -> Option<&Witnesses> {
        self.handover.as_ref().map(|handover| &handover.witnesses)
    }

    pub(super) fn witnesses_mut(&mut self) -> Option<&mut Witnesses> {
        self.handover.as_mut().map(|handover| &mut handover.witnesses)
    }

    /// Returns whether this node has completed the handover for a name. It must be an arbiter of the name.
    pub(super) fn is_settled(&self, id: &NodeId, name: &Text) -> bool {
        debug_assert!(self.handover.is_some() || self.settled == self.current);
        self.handover.is_none()
            || self.settled.contains(id) && rendezvous::is_among_first(id, &self.settled, name, ARBITERS)
    }

    #[cfg(test)]
    pub(super) fn pending(&self) -> usize {
        self.deferred.len() + usize::from(self.handover.is_some())
    }
}

/// Number of pending requests and of votes without a binding, by requesting node.
#[derive(Debug, Default)]
pub(super) struct Quotas {
    nodes: BTreeMap<NodeId, usize>,
    /// Claims that are being decided, and requests that wait for another claim or for a handover.
    requests: usize,
}

impl Quotas {
    fn used_by(&self, requester: &NodeId) -> usize {
        self.nodes.get(requester).copied().unwrap_or_default()
    }

    pub(super) fn add_request(&mut self, requester: &NodeId) {
        self.requests += 1;
        *self.nodes.entry(requester.clone()).or_default() += 1;
    }

    pub(super) fn remove_request(&mut self, requester: &NodeId) {
        self.requests -= 1;
        self.subtract(requester);
    }

    fn add_vote(&mut self, vote: &ClaimVote, own: &NodeId) {
        *self.nodes.entry(vote.requester(own).clone()).or_default() += 1;
    }

    /// Stops counting a vote that is bound or dropped.
    pub(super) fn remove_vote(&mut self, vote: &ClaimVote, own: &NodeId) {
        if !vote.is_bound {
            self.subtract(vote.requester(own));
        }
    }

    fn subtract(&mut self, requester: &NodeId) {
        if let Some(count) = self.nodes.get_mut(requester) {
            *count -= 1;
            if *count == 0 {
                self.nodes.remove(requester);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.nodes.len() + self.requests
    }
}

fn select_arbiters(nodes: &BTreeSet<NodeId>, name: &Text) -> Vec<NodeId> {
    rendezvous::first(nodes, name, ARBITERS).into_iter().cloned().collect()
}

impl Registry {
    #[cfg(test)]
    pub(super) fn digest(&self, scope: &str) -> u64 {
        self.scopes[scope].arbiters.digest
    }

    /// Returns the live arbiters of a scope.
    pub(crate) fn arbiters(&self, scope: &str) -> impl Iterator<Item = &NodeId> {
        self.scopes.get(scope).into_iter().flat_map(|scope| &scope.arbiters.current)
    }

    pub(crate) fn has_declared(&self, scope: &str, node: &NodeId) -> bool {
        self.scopes.get(scope).is_some_and(|scope| scope.arbiters.declared.contains(node))
    }

    /// Records whether a node has declared itself an arbiter. The node may be this one.
    pub(super) fn on_declaration(&mut self, scope: &Text, node: &NodeId, is_arbiter: bool, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        if is_arbiter {
            scope_state.arbiters.declared.insert(node.clone());
        } else {
            scope_state.arbiters.declared.remove(node);
        }
        let is_counted = is_arbiter && (*node == self.id || self.live.contains(node));
        self.set_arbiter(scope, node, is_counted, now);
    }

    /// Counts a live member as an arbiter if it has declared itself one.
    pub(super) fn on_arbiter_alive(&mut self, node: &NodeId, now: Instant) {
        let scopes = self.scopes.iter().filter(|(_, scope_state)| scope_state.arbiters.declared.contains(node));
        let scopes: Vec<Text> = scopes.map(|(scope, _)| scope.clone()).collect();
        for scope in &scopes {
            self.set_arbiter(scope, node, true, now);
        }
        self.dial_for_handover(1);
    }

    /// Removes the declarations of a node.
    pub(super) fn forget_arbiter(&mut self, node: &NodeId, now: Instant) {
        let scopes: Vec<Text> = self.scopes.keys().cloned().collect();
        for scope in &scopes {
            self.on_declaration(scope, node, false, now);
        }
    }

    /// Adds a node to the arbiters or removes it.
    pub(super) fn set_arbiter(&mut self, scope: &Text, node: &NodeId, is_arbiter: bool, now: Instant) {
        self.change_arbiters(scope, node, is_arbiter, now);
        self.continue_handover(scope, now);
    }

    /// Like [`Self::set_arbiter`], but the handover cannot end before `continue_handover`.
    pub(super) fn change_arbiters(&mut self, scope: &Text, node: &NodeId, is_arbiter: bool, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        let arbiters = &mut scope_state.arbiters;
        let has_changed =
            if is_arbiter { arbiters.current.insert(node.clone()) } else { arbiters.current.remove(node) };
        if !has_changed {
            return;
        }
        if is_arbiter {
            scope_state.selection.on_arbiter_found();
        }
        let hash = rendezvous::weight(node, "");
        arbiters.digest =
            if is_arbiter { arbiters.digest.wrapping_add(hash) } else { arbiters.digest.wrapping_sub(hash) };
        if is_arbiter && *node != self.id {
            // A new arbiter only takes names from others, so this node gains none.
            arbiters.settled.insert(node.clone());
            if let Some(handover) = &mut arbiters.handover {
                handover.waiting.insert(node.clone());
                handover.witnesses.remove(node);
                self.request_pending_grants(scope, node, now);
            }
            return;
        }
        if !arbiters.current.contains(&self.id) {
            arbiters.settled.remove(node);
            if arbiters.handover.is_some() {
                // Another request for votes would declare this node an arbiter again.
                self.finish_handover(scope, now);
            }
            return;
        }
        self.start_handover(scope, now);
        if is_arbiter {
            self.select_first_witnesses(scope, now);
        }
    }

    /// Requests the votes of all other arbiters, at most once per `arbiter_timeout`, because an arbiter may come and go
    /// many times.
    fn start_handover(&mut self, scope: &Text, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        let arbiters = &mut scope_state.arbiters;
        let waiting: BTreeSet<NodeId> = arbiters.current.iter().filter(|node| **node != self.id).cloned().into_tree();
        let is_scheduled = arbiters.requested_all_at > Some(now);
        if let Some(handover) = arbiters.handover.as_mut().filter(|_| is_scheduled) {
            // The requests are already scheduled.
            handover.waiting = waiting;
            handover.has_agreement = false;
            return;
        }
        arbiters.epoch += 1;
        let epoch = arbiters.epoch;
        let request_at = arbiters.requested_all_at.map_or(now, |last| now.max(last + self.params.arbiter_timeout));
        if !waiting.is_empty() {
            arbiters.requested_all_at = Some(request_at);
        }
        let first_started = arbiters.handover.as_ref().map_or(now, |handover| handover.first_started);
        let witnesses = arbiters.handover.take().map(|handover| handover.witnesses).unwrap_or_default();
        arbiters.handover = Some(Handover {
            started: now,
            first_started,
            waiting: waiting.clone(),
            requested: BTreeSet::new(),
            has_agreement: false,
            witnesses,
        });
        let due = (first_started + 2 * self.params.handover_timeout).min(request_at + self.params.handover_timeout);
        self.timers.insert((due, Timer::Handover { scope: scope.clone(), epoch }));
        for node in waiting {
            if request_at > now {
                self.timers.insert((request_at, Timer::PendingGrants { scope: scope.clone(), epoch, node }));
            } else {
                self.request_pending_grants(scope, &node, now);
            }
        }
        self.dial_for_handover(MAX_DIALS);
    }

    /// Requests the votes of a peer, unless a request is pending.
    pub(super) fn request_pending_grants(&mut self, scope: &Text, node: &NodeId, now: Instant) {
        let Some(arbiters) = self.scopes.get_mut(scope).map(|scope_state| &mut scope_state.arbiters) else { return };
        if !self.peers.contains(node) {
            return self.dial_members(vec![node.clone()]);
        }
        if arbiters.handover.as_mut().is_some_and(|handover| handover.requested.insert(node.clone())) {
            let purpose = RequestPurpose::PendingGrants { scope: scope.clone(), epoch: arbiters.epoch };
            self.send_request(
                node,
                purpose,
                RegistryRequest::PendingGrants { scope: scope.clone() },
                self.params.grant_timeout,
                now,
            );
        }
    }

    /// Repeats the request to an arbiter that reported another set, or sends a delayed one.
    pub(super) fn on_pending_grants_timer(&mut self, scope: &Text, epoch: u64, peer: &NodeId, now: Instant) {
        let Some(arbiters) = self.scopes.get(scope).map(|scope_state| &scope_state.arbiters) else { return };
        let is_waiting = arbiters.handover.as_ref().is_some_and(|handover| handover.waiting.contains(peer));
        if is_waiting && epoch == arbiters.epoch
            || arbiters.witnesses().is_some_and(|witnesses| witnesses.is_asked(peer))
        {
            self.request_pending_grants(scope, peer, now);
        }
    }

    /// Continues the handovers that wait for a session with this peer.
    pub(super) fn on_arbiter_session(&mut self, peer: &NodeId, now: Instant) {
        // An arbiter declares itself before it responds.
        let scopes = self.scopes.iter().filter(|(_, scope_state)| scope_state.arbiters.handover.is_some());
        let scopes: Vec<Text> = scopes.map(|(scope, _)| scope.clone()).collect();
        for scope in &scopes {
            self.request_pending_grants(scope, peer, now);
        }
        self.dial_for_handover(1);
    }

    /// Dials members during a handover. A new arbiter needs a session with every other arbiter, and in a small
    /// cluster only a session shows which members are arbiters.
    pub(super) fn dial_for_handover(&mut self, count: usize) {
        if !self.is_large && self.scopes.values().any(|scope_state| scope_state.arbiters.handover.is_some()) {
            let members: Vec<NodeId> = self.uncontacted_members().iter().take(count).cloned().collect();
            self.dial_members(members);
        }
    }

    /// Dials the members that are most likely the arbiters of a name. In a large cluster, the list shows them.
    pub(super) fn dial_likely_arbiters(&mut self, name: &Text) {
        if !self.is_large {
            self.dial_members(select_arbiters(self.uncontacted_members(), name));
        }
    }

    /// Returns the live members that have no session with this node and have not been dialled to find arbiters.
    fn uncontacted_members(&self) -> &BTreeSet<NodeId> {
        debug_assert!(self.live.iter().filter(|node| self.is_uncontacted(node)).eq(&self.uncontacted));
        &self.uncontacted
    }

    fn is_uncontacted(&self, node: &NodeId) -> bool {
        *node != self.id && self.live.contains(node) && !self.peers.contains(node) && !self.dialled.contains_key(node)
    }

    pub(super) fn update_uncontacted(&mut self, node: &NodeId) {
        if self.is_uncontacted(node) {
            self.uncontacted.insert(node.clone());
        } else {
            self.uncontacted.remove(node);
        }
    }

    fn dial_members(&mut self, members: Vec<NodeId>) {
        for node in members {
            self.outputs.push_back(Output::Dial { peer: node.name().clone() });
            self.uncontacted.remove(&node);
            self.dialled.insert(node, true);
        }
    }

    /// Returns whether a live arbiter has yet to respond or to be reached. For a new arbiter, every dialled member may
    /// be an arbiter.
    fn awaits_response(&self, scope: &Text) -> bool {
        let Some(arbiters) = self.scopes.get(scope).map(|scope_state| &scope_state.arbiters) else { return false };
        let is_new = !arbiters.settled.contains(&self.id);
        let mut dialled = self.dialled.iter().filter(|(node, is_pending)| **is_pending && self.live.contains(node));
        arbiters
            .handover
            .as_ref()
            .is_some_and(|handover| !handover.requested.is_empty() || handover.witnesses.are_pending())
            || dialled.any(|(node, _)| is_new || arbiters.current.contains(node))
    }

    pub(super) fn on_pending_grants(
        &mut self,
        scope: &Text,
        epoch: u64,
        from: &NodeId,
        response: Option<RegistryResponse>,
        now: Instant,
    ) {
        if let Some(witnesses) = self.scopes.get_mut(scope).and_then(|scope_state| scope_state.arbiters.witnesses_mut())
        {
            match response {
                Some(RegistryResponse::Busy) => {}
                Some(_) => witnesses.remove(from),
                None => witnesses.on_unreachable(from),
            }
        }
        self.apply_pending_grants(scope, epoch, from, response, now);
        self.continue_handover(scope, now);
    }

    fn apply_pending_grants(
        &mut self,
        scope: &Text,
        epoch: u64,
        from: &NodeId,
        response: Option<RegistryResponse>,
        now: Instant,
    ) {
        let Some(arbiters) = self.scopes.get_mut(scope).map(|scope_state| &mut scope_state.arbiters) else { return };
        let is_current = arbiters.epoch == epoch;
        if let Some(handover) = arbiters.handover.as_mut().filter(|_| is_current) {
            handover.requested.remove(from);
        }
        let (peer_digest, pending) = match response {
            Some(RegistryResponse::PendingGrants { arbiters, pending }) => (Some(arbiters), pending),
            Some(RegistryResponse::Busy) => (None, Vec::new()),
            // The handover waits for this arbiter until the time limit.
            _ => return,
        };
        for PendingGrant { name, claim_id, serial, claimed_at } in pending {
            let entry = self.scopes.get(scope).and_then(|scope_state| scope_state.names.get(&name));
            let is_bound = entry.is_some_and(|entry| entry.binding_of(&claim_id.node).is_some());
            // The arbiter may not know yet that the claimant is dead.
            let is_live = claim_id.node == self.id || self.live.contains(&claim_id.node);
            if is_live && !is_bound && self.has_room(from) {
                self.store_vote(scope, &name, claim_id, serial, claimed_at, from, now);
            }
        }
        let Some(arbiters) = self.scopes.get_mut(scope).map(|scope_state| &mut scope_state.arbiters) else { return };
        let digest = arbiters.digest;
        let Some(handover) = arbiters.handover.as_mut() else { return };
        if peer_digest == Some(digest) {
            handover.has_agreement |= is_current && handover.waiting.remove(from);
            return;
        }
        // One of the two nodes does not know all arbiters yet, or the peer is busy.
        let delay = RETRY_DELAY.max(now.saturating_duration_since(handover.started) / 2);
        self.timers.insert((now + delay, Timer::PendingGrants { scope: scope.clone(), epoch, node: from.clone() }));
    }

    pub(super) fn finish_handover_if_complete(&mut self, scope: &Text, now: Instant) {
        let handover = self.scopes.get(scope).and_then(|scope_state| scope_state.arbiters.handover.as_ref());
        let handover = handover.filter(|handover| handover.witnesses.have_responded());
        // A node that joined a cluster and knows no other arbiter has not found them yet.
        let is_alone = self.is_founder || self.live.iter().all(|node| *node == self.id);
        if handover.is_some_and(|handover| handover.waiting.is_empty() && (handover.has_agreement || is_alone)) {
            self.finish_handover(scope, now);
        }
    }

    pub(super) fn on_handover_timeout(&mut self, scope: &Text, epoch: u64, now: Instant) {
        let arbiters = self.scopes.get_mut(scope).map(|scope_state| &mut scope_state.arbiters);
        let arbiters = arbiters.filter(|arbiters| arbiters.epoch == epoch);
        let Some(handover) = arbiters.and_then(|arbiters| arbiters.handover.as_mut()) else { return };
        handover.witnesses.on_time_limit();
        let deadline = handover.first_started + self.params.grant_timeout;
        if now < deadline && self.awaits_response(scope) {
            let timer = Timer::Handover { scope: scope.clone(), epoch };
            self.timers.insert((deadline.min(now + RETRY_DELAY), timer));
            self.continue_handover(scope, now);
        } else {
            self.finish_handover(scope, now);
        }
    }

    /// Completes the handover: this node now decides on all names that it gained.
    fn finish_handover(&mut self, scope: &Text, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        let delayed = scope_state.arbiters.handover.take().map(|mut handover| handover.witnesses.take_delayed());
        scope_state.arbiters.settled = scope_state.arbiters.current.clone();
        let deferred = std::mem::take(&mut scope_state.arbiters.deferred);
        self.respond_with_votes(scope, delayed.unwrap_or_default());
        for deferred in deferred {
            self.quotas.remove_request(deferred.node());
            match deferred {
                DeferredRequest::Claim(claim) => self.coordinate(claim, now),
                DeferredRequest::Vote { from, number, request } => self.on_vote_request(from, number, request, now),
            }
        }
    }

    /// Removes the requests of a node whose session ended.
    pub(super) fn forget_requests_of(&mut self, peer: &NodeId, now: Instant) {
        self.forget_requests(|claim| claim.is_from(peer), |from, _| from == peer, now);
    }

    /// Removes claims, and vote requests that wait for a handover.
    fn forget_requests(
        &mut self,
        is_claim: impl Fn(&ReceivedClaim) -> bool,
        is_vote: impl Fn(&NodeId, &RegistryRequest) -> bool,
        now: Instant,
    ) {
        for scope_state in self.scopes.values_mut() {
            let should_remove = |deferred: &mut DeferredRequest| match deferred {
                DeferredRequest::Claim(claim) => is_claim(claim),
                DeferredRequest::Vote { from, request, .. } => is_vote(from, request),
            };
            let removed = scope_state.arbiters.deferred.extract_if(.., should_remove);
            removed.for_each(|deferred| self.quotas.remove_request(deferred.node()));
        }
        for round in self.rounds.values_mut() {
            let removed = round.waiting.extract_if(.., |claim| is_claim(claim));
            removed.for_each(|claim| self.quotas.remove_request(&claim.claim_id.node));
        }
        let removed = self.rounds.iter().filter(|(_, round)| is_claim(&round.received)).map(|(id, _)| *id);
        let removed: Vec<RoundId> = removed.collect();
        for id in removed {
            self.drop_round(id, now);
        }
    }

    /// Returns this node's votes for names of which the requesting member is an arbiter, or would be one if it counted.
    /// A witness returns all its votes, because it does not follow the changes of the arbiters.
    pub(super) fn pending_grants(&mut self, from: &NodeId, scope: &Text) -> RegistryResponse {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return RegistryResponse::NotInScope };
        let mut room = MAX_ITEMS;
        let mut pending = Vec::new();
        let is_live = self.live.contains(from);
        let arbiters = &scope_state.arbiters.current;
        let is_witness = self.has_standbys && !arbiters.contains(&self.id);
        let is_arbiter =
            |name: &&Text| is_live && (is_witness || rendezvous::is_among_first(from, arbiters, name, ARBITERS));
        let names: Vec<&Text> = scope_state.voted.iter().filter(is_arbiter).collect();
        // Votes without a binding come first, because nothing else protects their claims.
        for (name, is_bound) in names.iter().map(|name| (*name, false)).chain(names.iter().map(|name| (*name, true))) {
            let Some(entry) = scope_state.names.get_mut(name) else { continue };
            let mut claim_ids = BTreeSet::new();
            for vote in entry.votes_mut().iter_mut().filter(|vote| vote.is_bound == is_bound) {
                vote.reported.insert(from.clone());
                if !claim_ids.insert(vote.claim_id.clone()) {
                    continue;
                }
                let name = name.clone();
                let claim_id = vote.claim_id.clone();
                let serial = vote.serial;
                let claimed_at = vote.claimed_at;
                let vote = PendingGrant { name, claim_id, serial, claimed_at };
                match room.checked_sub(vote.size_bound()) {
                    Some(left) => room = left,
                    None if is_bound => break,
                    // The sender repeats its request.
                    None => return RegistryResponse::Busy,
                }
                pending.push(vote);
            }
        }
        RegistryResponse::PendingGrants { arbiters: scope_state.arbiters.digest, pending }
    }

    /// Votes for a claim, or returns the mailbox that owns or claims the name.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn vote_on(
        &mut self,
        scope: &Text,
        name: &Text,
        claim_id: &ClaimId,
        serial: u64,
        claimed_at: u64,
        replacing: Option<&MailboxId>,
        proofs: (Option<&ReleaseProof>, Option<&ExpiredClaim>),
        by: &NodeId,
        now: Instant,
    ) -> Result<(), Option<MailboxId>> {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return Err(None) };
        let (released, expired) = proofs;
        let entry = scope_state.entry(name);
        let is_claimant = |mailbox_id: &MailboxId| *mailbox_id.node() == claim_id.node && mailbox_id.serial() == serial;
        // Only the owner itself can void its binding. A release that the coordinator reports counts for this vote only.
        let is_released = |bound: &NodeBinding| released.is_some_and(|released| bound.is_released_by(released));
        let is_other = |mailbox_id: &MailboxId| !is_claimant(mailbox_id) && Some(mailbox_id) != replacing;
        let rival =
            entry.valid_bindings().filter(|bound| !is_released(bound)).map(NodeBinding::mailbox_id).find(is_other);
        if let Some(rival) = rival {
            self.prune_name(scope, name);
            return Err(Some(rival));
        }
        // The other arbiters granted the claim, and its binding arrived before this request. A vote would outlast the
        // claim.
        let is_bound = entry.binding_of(&claim_id.node).is_some_and(|bound| {
            let follows = bound.binding.after.as_ref().map(|after| &after.owner);
            let is_successor = replacing.is_some() && follows == replacing.map(MailboxId::node);
            bound.binding.serial == serial && (claimed_at <= bound.binding.claimed_at || is_successor)
        });
        if is_bound {
            return Ok(());
        }
        let is_expired = |vote: &ClaimVote| expired.is_some_and(|expired| vote.is_expired(expired));
        // The owner that is being replaced may have a vote here if its binding has not arrived.
        let is_rival = |vote: &&ClaimVote| {
            vote.claim_id != *claim_id && !vote.is_bound && !is_expired(vote) && Some(&vote.claimant()) != replacing
        };
        if let Some(vote) = entry.votes().iter().find(is_rival) {
            return Err(Some(vote.claimant()));
        }
        self.drop_votes(scope, name, |vote| vote.claim_id != *claim_id && is_expired(vote));
        self.store_vote(scope, name, claim_id.clone(), serial, claimed_at, by, now);
        Ok(())
    }

    /// Stores a vote of this node, or one that another arbiter reported.
    #[expect(clippy::too_many_arguments, reason = "they are the fields of one vote")]
    fn store_vote(
        &mut self,
        scope: &Text,
        name: &Text,
        claim_id: ClaimId,
        serial: u64,
        claimed_at: u64,
        by: &NodeId,
        now: Instant,
    ) {
        // The claimant adopts the clock of this node, so a later report that the claim has ended has a higher
        // timestamp.
        self.advance_clock(claimed_at, now);
        let claimed_at = claimed_at.min(self.clock);
        let old = self.drop_votes(scope, name, |vote| vote.claim_id == claim_id && vote.by == *by);
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        // A repeated claim keeps the highest timestamp of its votes.
        let same = scope_state.entry(name).votes().iter().chain(&old).filter(|vote| vote.claim_id == claim_id);
        let claimed_at = same.map(|vote| vote.claimed_at).fold(claimed_at, u64::max);
        let reported = old.into_iter().flat_map(|vote| vote.reported).into_tree();
        let due = now + self.params.grant_timeout;
        let vote = ClaimVote { claim_id, serial, claimed_at, by: by.clone(), due, reported, is_bound: false };
        self.timers.insert(vote.timer(scope, name));
        self.vote_count += 1;
        self.quotas.add_vote(&vote, &self.id);
        scope_state.voted.insert(name.clone());
        scope_state.entry(name).add_vote(vote);
    }

    /// Removes and returns votes without notifying other arbiters.
    pub(super) fn drop_votes(
        &mut self,
        scope: &Text,
        name: &Text,
        should_remove: impl Fn(&ClaimVote) -> bool,
    ) -> Vec<ClaimVote> {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return Vec::new() };
        let Some(entry) = scope_state.names.get_mut(name) else { return Vec::new() };
        let dropped = entry.take_votes(should_remove);
        if entry.votes().is_empty() {
            scope_state.voted.remove(name);
        }
        for vote in &dropped {
            self.vote_count -= 1;
            self.quotas.remove_vote(vote, &self.id);
            self.timers.remove(&vote.timer(scope, name));
        }
        dropped
    }

    /// Removes votes and notifies the new arbiters to which they were reported.
    pub(super) fn forget_votes(&mut self, scope: &Text, name: &Text, should_remove: impl Fn(&ClaimVote) -> bool) {
        for vote in self.drop_votes(scope, name, should_remove) {
            let entry = self.scopes.get(scope).and_then(|scope_state| scope_state.names.get(name));
            if entry.is_some_and(|entry| entry.votes().iter().any(|other| other.claim_id == vote.claim_id)) {
                continue;
            }
            for peer in vote.reported.into_iter().filter(|peer| self.peers.contains(peer)) {
                let scope = scope.clone();
                let name = name.clone();
                let claim_id = vote.claim_id.clone();
                let frame = Frame::Withdraw { scope, name, claim_id, clock: self.clock };
                self.outputs.push_back(Output::Send { to: peer, frame });
            }
        }
        self.prune_name(scope, name);
    }

    /// Handles a withdrawal. From the claimant, it ends the claim and removes all votes for it. From a coordinator, it
    /// removes only the votes that this coordinator requested.
    pub(super) fn on_withdrawal(&mut self, from: &NodeId, scope: &Text, name: &Text, claim_id: &ClaimId, now: Instant) {
        let is_claimant = *from == claim_id.node;
        let is_claim =
            |claim: &ReceivedClaim| is_claimant && claim.claim_id == *claim_id && claim.is_of_name(scope, name);
        let is_vote = |by: &NodeId, request: &RegistryRequest| {
            let RegistryRequest::Vote { scope: vote_scope, name: vote_name, claim_id: id, .. } = request else {
                return false;
            };
            (vote_scope, vote_name, id) == (scope, name, claim_id) && (is_claimant || by == from)
        };
        // Remove the votes first, because ending a round starts the next claim of the name at once.
        self.forget_votes(scope, name, |vote| vote.claim_id == *claim_id && (is_claimant || vote.by == *from));
        self.forget_requests(is_claim, is_vote, now);
    }

    /// Removes the votes for the claims of a node that has ended.
    pub(super) fn forget_votes_for(&mut self, scope: &Text, node: &NodeId) {
        let Some(scope_state) = self.scopes.get(scope) else { return };
        for name in scope_state.voted.clone() {
            self.forget_votes(scope, &name, |vote| vote.claim_id.node == *node);
        }
    }

    /// Returns whether this node accepts another claim or vote request from that node. When more than half of the
    /// capacity is in use, each node is limited to a quota, so that no node can block the others.
    pub(super) fn has_room(&self, requester: &NodeId) -> bool {
        let used = self.quotas.requests + self.vote_count;
        let max = self.params.max_claims;
        used < max && (used <= max / 2 || self.quotas.used_by(requester) <= max / QUOTA_DIVISOR)
    }

    pub(super) fn on_vote_request(&mut self, from: NodeId, number: u64, request: RegistryRequest, now: Instant) {
        let RegistryRequest::Vote { scope, name, claim_id, serial, claimed_at, replacing, released, expired } =
            &request
        else {
            return;
        };
        let Some(scope_state) = self.scopes.get(scope) else {
            return self.respond(from, number, RegistryResponse::NotInScope);
        };
        let arbiters = scope_state.arbiters.for_name(name);
        if !self.is_ready || self.is_leaving || !arbiters.contains(&self.id) || !arbiters.contains(&from) {
            return self.respond(from, number, RegistryResponse::NotArbiter);
        }
        if !self.has_room(&from) {
            return self.respond(from, number, RegistryResponse::Busy);
        }
        if !scope_state.arbiters.is_settled(&self.id, name) {
            let scope = scope.clone();
            return self.defer(&scope, DeferredRequest::Vote { from, number, request });
        }
        let proofs = (released.as_ref(), expired.as_ref());
        let vote = self.vote_on(scope, name, claim_id, *serial, *claimed_at, replacing.as_ref(), proofs, &from, now);
        let response = match vote {
            Ok(()) => RegistryResponse::Yes,
            Err(Some(rival)) => RegistryResponse::No { rival },
            Err(None) => RegistryResponse::NotInScope,
        };
        self.respond(from, number, response);
    }

    pub(super) fn defer(&mut self, scope: &Text, deferred: DeferredRequest) {
        if let Some(scope_state) = self.scopes.get_mut(scope) {
            self.quotas.add_request(deferred.node());
            scope_state.arbiters.deferred.push(deferred);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeName;

    fn nodes(count: u64) -> BTreeSet<NodeId> {
        (0..count).map(|n| NodeId::new(NodeName::parse(&format!("n{n}@h:1")).unwrap(), 1)).collect()
    }

    /// Each node is an arbiter for an equal share of the names. An additional node takes over only its own share.
    #[test]
    fn names_are_spread_evenly_and_move_only_to_new_nodes() {
        let (ten, eleven) = (nodes(10), nodes(11));
        let newcomer = eleven.difference(&ten).next().unwrap();
        let mut share: BTreeMap<NodeId, u32> = BTreeMap::new();
        for n in 0..10_000 {
            let name: Text = format!("name/{n}").into();
            let (before, after) = (select_arbiters(&ten, &name), select_arbiters(&eleven, &name));
            before.iter().for_each(|node| *share.entry(node.clone()).or_default() += 1);
            let stayed: Vec<_> = after.iter().filter(|node| *node != newcomer).collect();
            assert!(before.iter().zip(stayed).all(|(one, other)| one == other), "{name}");
        }
        assert!(share.values().all(|share| (2_800..3_200).contains(share)), "{share:?}");
    }

    #[test]
    fn check_of_one_node_agrees_with_selection() {
        for count in [1, 3, 4, 20] {
            let all = nodes(count);
            for name in (0..100).map(|n| Text::from(format!("name/{n}"))) {
                let selected = select_arbiters(&all, &name);
                for node in &all {
                    let others = all.iter().filter(|other| *other != node);
                    assert_eq!(rendezvous::is_among_first(node, &all, &name, ARBITERS), selected.contains(node));
                    assert_eq!(rendezvous::is_among_first(node, others, &name, ARBITERS), selected.contains(node));
                }
            }
        }
    }

    #[test]
    fn name_has_three_arbiters_or_all_nodes_if_fewer() {
        assert_eq!(select_arbiters(&nodes(0), &"x".into()), []);
        assert_eq!(select_arbiters(&nodes(2), &"x".into()).len(), 2);
        assert_eq!(select_arbiters(&nodes(4), &"x".into()).len(), 3);
    }
}
