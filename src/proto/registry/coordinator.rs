//! Decision on one claim by its coordinator.
//!
//! ```text
//! claimant ── Claim ──▶ coordinator ── Vote ──▶ two other arbiters        the coordinator is any of the three
//!                            │  ▲──── Yes, No ───┘
//!                             ├── Confirm ──▶ current owner                 only if an arbiter reports an owner
//!                             ├── Release ──▶ owner to be replaced          only for a replacement
//! claimant ◀── Granted ──────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::arbiters::DeferredRequest;
use super::claims::{Claimant, ReceivedClaim, RoundId};
use super::{AfterWrite, NameChangeReason, Output, Registry, RequestPurpose, Timer};
use crate::id::{MailboxId, NodeId};
use crate::proto::registry::bindings::NameRecord;
use crate::wire::directory::registry::{
    Claim, ExpiredClaim, RegistryFrame as Frame, RegistryRequest, RegistryResponse,
};
use crate::wire::directory::replication::{EndReason, EntryState, ReleaseProof};

/// Maximum number of times that a round asks owners whether they still own the name.
const MAX_OWNER_CHECKS: u32 = 8;

/// Maximum duration of a round, as a share of the limit of a request, so that the claimant receives the response in time.
const ROUND_TIMEOUT_SHARE: f64 = 0.75;

/// Decision on one claim.
#[derive(Debug)]
pub(super) struct ClaimRound {
    pub(super) received: ReceivedClaim,
    arbiters: Vec<NodeId>,
    claimed_at: u64,
    after: Option<ReleaseProof>,
    expired: Option<ExpiredClaim>,
    /// Votes of the arbiters that received a request; `None` until they respond.
    votes: BTreeMap<NodeId, Option<bool>>,
    /// Arbiters that are being dialled.
    dialled: BTreeSet<NodeId>,
    /// Owner that must confirm whether it owns the name.
    confirming: Option<MailboxId>,
    owner_checks: u32,
    is_releasing: bool,
    pub(super) due: Instant,
    /// Other claims of the same name, which are decided after this one.
    pub(super) waiting: Vec<ReceivedClaim>,
}

impl Registry {
    /// Decides on a claim, with the other arbiters.
    pub(super) fn coordinate(&mut self, received: ReceivedClaim, now: Instant) {
        let ReceivedClaim { claim_id, claim: Claim { scope, name, has_voted, .. }, .. } = &received;
        let Some(scope_state) = self.scopes.get(scope) else {
            return self.reply(received.from, RegistryResponse::NotInScope, now);
        };
        let arbiters = scope_state.arbiters.for_name(name);
        if !self.is_ready || self.is_leaving || !arbiters.contains(&self.id) {
            return self.reply(received.from, RegistryResponse::NotArbiter, now);
        }
        if !self.has_room(&claim_id.node) {
            return self.reply(received.from, RegistryResponse::Busy, now);
        }
        if !scope_state.arbiters.is_settled(&self.id, name) {
            let scope = scope.clone();
            return self.defer(&scope, DeferredRequest::Claim(received));
        }
        let after = scope_state.names.get(name).and_then(|entry| entry.released());
        // The claimant repeats its claim, so its previous attempt has ended.
        let key = (scope.clone(), name.clone());
        let previous =
            self.round_of_name.get(&key).copied().filter(|id| self.rounds[id].received.claim_id == *claim_id);
        let waiting = previous.and_then(|id| self.take_round(id)).map(|round| round.waiting).unwrap_or_default();
        if let Some(round) = self.round_of_name.get(&key).and_then(|id| self.rounds.get_mut(id)) {
            // Only one claim per node may wait, so that no node can block the others.
            return match round.waiting.iter_mut().find(|other| other.claim_id.node == claim_id.node) {
                Some(same) if same.claim_id == *claim_id => *same = received,
                Some(_) => self.reply(received.from, RegistryResponse::Retry, now),
                None => {
                    self.quotas.add_request(&claim_id.node);
                    round.waiting.push(received);
                }
            };
        }
        self.quotas.add_request(&claim_id.node);
        self.last_round += 1;
        let id = RoundId(self.last_round);
        let claimed_at = self.tick(now);
        let mut votes = BTreeMap::new();
        if *has_voted && arbiters.contains(&claim_id.node) {
            votes.insert(claim_id.node.clone(), Some(true));
        }
        // The vote of one other arbiter makes a majority.
        let others = arbiters.iter().filter(|node| **node != self.id);
        let allowance = others.map(|node| self.delays.allowance(node, now)).min().unwrap_or_default();
        let due = now + (self.params.arbiter_timeout + allowance).mul_f64(ROUND_TIMEOUT_SHARE);
        let round = ClaimRound {
            received,
            arbiters,
            claimed_at,
            after,
            expired: None,
            votes,
            dialled: BTreeSet::new(),
            confirming: None,
            owner_checks: 0,
            is_releasing: false,
            due,
            waiting,
        };
        self.rounds.insert(id, round);
        self.round_of_name.insert(key, id);
        self.timers.insert((due, Timer::Round(id)));
        self.start_voting(id, now);
    }

    /// Casts the coordinator's own vote, then requests the others.
    fn start_voting(&mut self, id: RoundId, now: Instant) {
        let Some(round) = self.rounds.get(&id) else { return };
        let ReceivedClaim { claim_id, claim: Claim { scope, name, serial, replacing, .. }, .. } =
            round.received.clone();
        let claimed_at = round.claimed_at;
        let own = self.id.clone();
        match self.vote_on(&scope, &name, &claim_id, serial, claimed_at, replacing.as_ref(), (None, None), &own, now) {
            Ok(()) => {
                // A repeated claim keeps the highest timestamp of its votes.
                let votes =
                    self.scopes.get(&scope).and_then(|scope_state| scope_state.names.get(&name)).map(NameRecord::votes);
                let own =
                    votes.into_iter().flatten().filter(|vote| vote.claim_id == claim_id).map(|vote| vote.claimed_at);
                let claimed_at = own.fold(claimed_at, u64::max);
                if let Some(round) = self.rounds.get_mut(&id) {
                    round.claimed_at = claimed_at;
                    round.votes.insert(self.id.clone(), Some(true));
                }
                self.request_votes(id, now);
            }
            Err(Some(rival)) => self.confirm_owner(id, rival, now),
            Err(None) => self.end_round(id, RegistryResponse::NotInScope, now),
        }
    }

    fn request_votes(&mut self, id: RoundId, now: Instant) {
        if self.grant_if_majority(id, now) {
            return;
        }
        let Some(round) = self.rounds.get(&id) else { return };
        let remaining = round.arbiters.iter().filter(|node| !round.votes.contains_key(node));
        let remaining: Vec<NodeId> = remaining.cloned().collect();
        for node in remaining {
            if self.peers.contains(&node) {
                self.request_vote(id, &node, now);
            } else if let Some(round) = self.rounds.get_mut(&id)
                && round.dialled.insert(node.clone())
            {
                self.outputs.push_back(Output::Dial { peer: node.name().clone() });
            }
        }
    }

    fn request_vote(&mut self, id: RoundId, node: &NodeId, now: Instant) {
        let Some(round) = self.rounds.get_mut(&id) else { return };
        round.votes.insert(node.clone(), None);
        let ReceivedClaim { claim_id, claim: Claim { scope, name, serial, replacing, .. }, .. } =
            round.received.clone();
        let claimed_at = round.claimed_at;
        let released = round.after.clone();
        let expired = round.expired.clone();
        let request = RegistryRequest::Vote { scope, name, claim_id, serial, claimed_at, replacing, released, expired };
        self.send_request(node, RequestPurpose::Vote(id), request, self.params.arbiter_timeout, now);
    }

    /// Continues the rounds that waited for a session with this arbiter.
    pub(super) fn resume_rounds(&mut self, peer: &NodeId, now: Instant) {
        let waiting = self.rounds.iter_mut().filter_map(|(id, round)| round.dialled.remove(peer).then_some(*id));
        let waiting: Vec<RoundId> = waiting.collect();
        for id in waiting {
            let Some(round) = self.rounds.get(&id) else { continue };
            let is_peer = |mailbox_id: &&MailboxId| mailbox_id.node() == peer;
            if round.is_releasing {
                if let Some(old) = round.received.claim.replacing.as_ref().filter(is_peer).cloned() {
                    self.request_release(id, &old, now);
                }
            } else if let Some(rival) = round.confirming.as_ref().filter(is_peer).cloned() {
                self.confirm_owner(id, rival, now);
            } else {
                self.request_vote(id, peer, now);
            }
        }
    }

    pub(super) fn on_vote_response(
        &mut self,
        id: RoundId,
        from: NodeId,
        response: Option<RegistryResponse>,
        now: Instant,
    ) {
        let Some(round) = self.rounds.get_mut(&id) else {
            return;
        };
        match response {
            Some(RegistryResponse::Yes) => {
                round.votes.insert(from, Some(true));
                self.grant_if_majority(id, now);
            }
            Some(RegistryResponse::No { rival }) => {
                round.votes.insert(from, Some(false));
                if round.confirming.is_none() && !round.is_releasing {
                    self.confirm_owner(id, rival, now);
                }
            }
            // The node is not an arbiter or cannot be reached. The other votes may be enough.
            Some(_) | None => {
                round.votes.insert(from, Some(false));
                self.fail_without_majority(id, now);
            }
        }
    }

    fn majority(round: &ClaimRound) -> usize {
        round.arbiters.len() / 2 + 1
    }

    /// Grants the claim if a majority has voted for it. For a replacement, requests the release first. Returns `false`
    /// if the round is unchanged.
    fn grant_if_majority(&mut self, id: RoundId, now: Instant) -> bool {
        let Some(round) = self.rounds.get_mut(&id) else { return true };
        let yes = round.votes.values().filter(|vote| **vote == Some(true)).count();
        if yes < Self::majority(round) || round.is_releasing {
            return false;
        }
        round.confirming = None;
        let claimed_at = round.claimed_at;
        let after = round.after.clone();
        match round.received.claim.replacing.clone() {
            None => self.end_round(id, RegistryResponse::Granted { claimed_at, after }, now),
            Some(old) => {
                round.is_releasing = true;
                self.request_release(id, &old, now);
            }
        }
        true
    }

    fn fail_without_majority(&mut self, id: RoundId, now: Instant) {
        let Some(round) = self.rounds.get(&id) else { return };
        let no = round.votes.values().filter(|vote| **vote == Some(false)).count();
        let is_voting = round.confirming.is_none() && !round.is_releasing;
        if is_voting && round.arbiters.len() - no < Self::majority(round) {
            self.end_round(id, RegistryResponse::Retry, now);
        }
    }

    /// Makes the owner that is being replaced release the name, now that a majority has accepted the successor.
    fn request_release(&mut self, id: RoundId, old: &MailboxId, now: Instant) {
        let Some(round) = self.rounds.get(&id) else { return };
        let ReceivedClaim { claim_id, claim: Claim { scope, name, serial, .. }, .. } = round.received.clone();
        let successor = MailboxId::new(claim_id.node, serial);
        if let Some((version, claimed_at)) = self.transfer_to(&scope, &name, old, successor.node()) {
            // The log shows that the name was released. The response came too late for an earlier round.
            return self.on_release_response(
                id,
                old.node(),
                Some(RegistryResponse::Released { version, claimed_at }),
                now,
            );
        }
        if *old.node() == self.id {
            let own = self.own_binding(&scope, &name).filter(|own| own.binding.serial == old.serial());
            let Some(own) = own else { return self.fail_replacement(id, now) };
            let claimed_at = own.binding.claimed_at;
            let ended = EndReason::Replaced { by: successor.node().clone(), old: own.binding };
            return self.write(
                &scope,
                &name,
                EntryState::Gone(ended),
                AfterWrite::Transferred { round: id, claimed_at, successor },
            );
        }
        if !self.live.contains(old.node()) {
            return self.fail_replacement(id, now);
        }
        if !self.peers.contains(old.node()) {
            if let Some(round) = self.rounds.get_mut(&id) {
                round.dialled.insert(old.node().clone());
            }
            return self.outputs.push_back(Output::Dial { peer: old.node().name().clone() });
        }
        let request = RegistryRequest::Release { scope, name, serial: old.serial(), successor: Some(successor) };
        self.send_request(old.node(), RequestPurpose::Release(id), request, self.params.arbiter_timeout, now);
    }

    /// Ends a replacement whose old owner no longer has the name or cannot be reached.
    fn fail_replacement(&mut self, id: RoundId, now: Instant) {
        let Some(round) = self.rounds.get(&id) else { return };
        let old = round.received.claim.replacing.clone();
        let owner = self.owner(&round.received.claim.scope, &round.received.claim.name);
        let response = if owner == old && owner.is_some() {
            RegistryResponse::Retry
        } else {
            RegistryResponse::NotOwner { owner }
        };
        self.end_round(id, response, now);
    }

    pub(super) fn on_release_response(
        &mut self,
        id: RoundId,
        from: &NodeId,
        response: Option<RegistryResponse>,
        now: Instant,
    ) {
        match response {
            Some(RegistryResponse::Released { version, claimed_at }) => {
                let after = Some(ReleaseProof { owner: from.clone(), version });
                self.end_round(id, RegistryResponse::Granted { claimed_at, after }, now);
            }
            Some(RegistryResponse::NotOwner { owner }) => self.end_round(id, RegistryResponse::NotOwner { owner }, now),
            Some(_) | None => self.end_round(id, RegistryResponse::Retry, now),
        }
    }

    /// Asks the apparent owner whether it owns or claims the name.
    fn confirm_owner(&mut self, id: RoundId, rival: MailboxId, now: Instant) {
        let Some(round) = self.rounds.get_mut(&id) else { return };
        round.owner_checks += 1;
        if round.owner_checks > MAX_OWNER_CHECKS {
            return self.end_round(id, RegistryResponse::Retry, now);
        }
        round.confirming = Some(rival.clone());
        let scope = round.received.claim.scope.clone();
        let name = round.received.claim.name.clone();
        if *rival.node() == self.id {
            let response = self.confirm(&scope, &name, rival.serial());
            let own = self.id.clone();
            return self.on_confirm_response(id, &own, Some(response), self.clock, now);
        }
        if round.received.claim_id.node == *rival.node() && round.received.claim.serial == rival.serial() {
            // The vote is for an earlier claim of the same mailbox, so the claimant can retry.
            return self.end_round(id, RegistryResponse::Retry, now);
        }
        if !self.peers.contains(rival.node()) {
            round.dialled.insert(rival.node().clone());
            return self.outputs.push_back(Output::Dial { peer: rival.node().name().clone() });
        }
        let request = RegistryRequest::Confirm { scope, name, serial: rival.serial() };
        self.send_request(rival.node(), RequestPurpose::Confirm(id), request, self.params.arbiter_timeout, now);
    }

    /// Handles the response of the apparent owner. `time` is its Lamport time.
    pub(super) fn on_confirm_response(
        &mut self,
        id: RoundId,
        from: &NodeId,
        response: Option<RegistryResponse>,
        time: u64,
        now: Instant,
    ) {
        let Some(round) = self.rounds.get_mut(&id) else { return };
        let Some(rival) = round.confirming.take_if(|rival| rival.node() == from) else { return };
        match response {
            Some(RegistryResponse::Owns) if round.received.claim.replacing.as_ref() == Some(&rival) => {
                self.end_round(id, RegistryResponse::Retry, now);
            }
            Some(RegistryResponse::Owns) if round.received.claim.replacing.is_some() => {
                self.end_round(id, RegistryResponse::NotOwner { owner: Some(rival) }, now);
            }
            Some(RegistryResponse::Owns) => {
                self.end_round(id, RegistryResponse::Taken { owner: rival, is_confirmed: true }, now)
            }
            Some(RegistryResponse::Free { version } | RegistryResponse::GivesUpName { version }) => {
                let after = ReleaseProof { owner: from.clone(), version };
                round.after = Some(after.clone());
                let expired = ExpiredClaim { mailbox: rival, time };
                round.expired = Some(expired.clone());
                // Request the denied votes again, now with the proof of the release.
                round.votes.retain(|_, vote| *vote == Some(true));
                let scope = round.received.claim.scope.clone();
                let name = round.received.claim.name.clone();
                let claim_id = round.received.claim_id.clone();
                if let Some(scope_state) = self.scopes.get_mut(&scope) {
                    scope_state.entry(&name).confirm_release(after);
                    self.forget_votes(&scope, &name, |vote| vote.claim_id != claim_id && vote.is_expired(&expired));
                }
                self.update_visible_owner(&scope, &name, NameChangeReason::Unregistered);
                self.start_voting(id, now);
            }
            Some(RegistryResponse::Claiming) => self.end_round(id, RegistryResponse::Retry, now),
            Some(_) | None => {
                self.end_round(id, RegistryResponse::Taken { owner: rival, is_confirmed: false }, now);
            }
        }
    }

    /// Handles a round in which some responses did not arrive in time.
    pub(super) fn on_round_timeout(&mut self, id: RoundId, now: Instant) {
        let Some(round) = self.rounds.get(&id) else { return };
        let response = match &round.confirming {
            Some(rival) => RegistryResponse::Taken { owner: rival.clone(), is_confirmed: false },
            None => RegistryResponse::Retry,
        };
        self.end_round(id, response, now);
    }

    /// Resumes claims that waited for a round. The first one starts a new round, and the others wait for it. The queue
    /// avoids recursion when many rounds end at once.
    fn resume(&mut self, waiting: Vec<ReceivedClaim>, now: Instant) {
        for claim in &waiting {
            self.quotas.remove_request(&claim.claim_id.node);
        }
        self.resumed.extend(waiting);
        if std::mem::replace(&mut self.is_resuming, true) {
            return;
        }
        while let Some(claim) = self.resumed.pop_front() {
            self.coordinate(claim, now);
        }
        self.is_resuming = false;
    }

    fn take_round(&mut self, id: RoundId) -> Option<ClaimRound> {
        let round = self.rounds.remove(&id)?;
        self.round_of_name.remove(&(round.received.claim.scope.clone(), round.received.claim.name.clone()));
        self.timers.remove(&(round.due, Timer::Round(id)));
        self.quotas.remove_request(&round.received.claim_id.node);
        Some(round)
    }

    /// Ends a round whose outcome is no longer needed.
    pub(super) fn drop_round(&mut self, id: RoundId, now: Instant) {
        if let Some(round) = self.take_round(id) {
            self.resume(round.waiting, now);
        }
    }

    fn end_round(&mut self, id: RoundId, response: RegistryResponse, now: Instant) {
        let Some(round) = self.take_round(id) else { return };
        if !matches!(response, RegistryResponse::Granted { .. }) {
            // Votes for a denied claim would block other claims.
            let ReceivedClaim { claim_id, claim: Claim { scope, name, .. }, .. } = &round.received;
            let own = self.id.clone();
            self.forget_votes(scope, name, |vote| vote.claim_id == *claim_id && vote.by == own);
            for (voter, _) in round.votes.iter().filter(|(voter, _)| **voter != self.id && **voter != claim_id.node) {
                if self.peers.contains(voter) {
                    let scope = scope.clone();
                    let name = name.clone();
                    let claim_id = claim_id.clone();
                    let frame = Frame::Withdraw { scope, name, claim_id, clock: self.clock };
                    self.outputs.push_back(Output::Send { to: voter.clone(), frame });
                }
            }
        }
        self.reply(round.received.from, response, now);
        self.resume(round.waiting, now);
    }

    fn reply(&mut self, claimant: Claimant, response: RegistryResponse, now: Instant) {
        match claimant {
            Claimant::Peer { peer, number } => self.respond(peer, number, response),
            Claimant::Own(id) => {
                let own = self.id.clone();
                self.on_claim_response(id, &own, response, now);
            }
        }
    }
}
