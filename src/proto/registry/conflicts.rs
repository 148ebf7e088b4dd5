//! Conflicts: two bindings of one name, of which one must be released.
//!
//! The node of the newer claim challenges the node of the older one, which decides. A node releases its own binding
//! only after the other node has confirmed that it owns the name, so a binding never loses to one that no longer
//! exists. Two nodes that cannot reach each other communicate through a third node.

use std::time::Instant;

use super::{
    AfterWrite, ClaimOrder, ConflictId, ConflictRequest, Event, NameChangeReason, Output, Registry, RequestPurpose,
    Resolution, Timer,
};
use crate::id::{MailboxId, NodeId};
use crate::proto::registry::bindings::NodeBinding;
use crate::wire::directory::Text;
use crate::wire::directory::registry::{RegistryFrame as Frame, RegistryRequest, RegistryResponse};
use crate::wire::directory::replication::{EndReason, EntryState, ReleaseProof};

/// A conflict that waits for the resolver.
#[derive(Debug)]
pub(super) struct PendingConflict {
    scope: Text,
    name: Text,
    serial: u64,
    challenger: MailboxId,
    /// Peer that receives the response.
    peer: NodeId,
    number: u64,
}

impl Registry {
    /// Challenges the node of an older binding, repeatedly until the conflict is settled.
    pub(super) fn check_for_older_claim(&mut self, scope: &Text, name: &Text, now: Instant) {
        let key = |number| (scope.clone(), name.clone(), number);
        if self.older_rival(scope, name).is_some()
            && self.sent_challenges.range(key(0)..=key(u64::MAX)).next().is_none()
        {
            self.challenge(scope, name, now);
        }
    }

    /// Returns this node's binding and the oldest binding of the name, if that belongs to another node.
    fn older_rival(&self, scope: &Text, name: &Text) -> Option<(NodeBinding, NodeBinding)> {
        let entry = self.scopes.get(scope)?.names.get(name)?;
        if entry.bindings.len() < 2 {
            return None;
        }
        let own = entry.valid_bindings().find(|bound| bound.owner == self.id)?;
        let rival = entry.valid_bindings().min_by_key(|bound| bound.age())?;
        (rival.owner != self.id).then(|| (own.clone(), rival.clone()))
    }

    fn challenge(&mut self, scope: &Text, name: &Text, now: Instant) {
        let Some((own, rival)) = self.older_rival(scope, name) else { return };
        let scope = scope.clone();
        let name = name.clone();
        if !self.peers.contains(&rival.owner) {
            let is_first = self.rivals_dialled.insert((rival.owner.clone(), scope.clone(), name.clone()));
            if !self.challenge_later(&scope, &name, now) {
                return;
            }
            self.outputs.push_back(Output::Dial { peer: rival.owner.name().clone() });
            if is_first {
                return;
            }
        }
        self.counters.challenges += 1;
        let request = RegistryRequest::Challenge {
            scope: scope.clone(),
            name: name.clone(),
            serial: rival.binding.serial,
            challenger: own.mailbox_id(),
            claimed_at: own.binding.claimed_at,
        };
        // A resolver may need longer than other requests.
        let timeout = CHALLENGE_TIMEOUT_FACTOR * self.params.arbiter_timeout;
        let purpose = RequestPurpose::Challenge { scope, name, serial: rival.binding.serial };
        self.send_request(&rival.owner, purpose, request, timeout, now);
    }

    /// Continues the challenges that waited for a session with this peer.
    pub(super) fn challenge_older_claims(&mut self, peer: &NodeId, now: Instant) {
        let dialled: Vec<_> = self.rivals_dialled.iter().filter(|(rival, _, _)| rival == peer).cloned().collect();
        self.rivals_dialled.retain(|(rival, _, _)| rival != peer);
        for (_, scope, name) in dialled {
            self.check_for_older_claim(&scope, &name, now);
        }
    }

    /// Returns a peer that may be able to reach a node without a session.
    pub(super) fn pick_forwarder(&mut self, to: &NodeId) -> Option<NodeId> {
        let others = self.peers.iter().filter(|peer| *peer != to && self.live.contains(peer));
        let others: Vec<&NodeId> = others.collect();
        (!others.is_empty()).then(|| others[self.rng.usize(..others.len())].clone())
    }

    /// Handles a frame about a conflict that is to be forwarded to a peer, or that a third node has forwarded to this
    /// node.
    pub(super) fn on_forwarded(&mut self, via: NodeId, from: NodeId, to: NodeId, frame: Frame, now: Instant) {
        if to != self.id {
            // Forward only frames of the sender itself, so that no frame travels in circles.
            if from != via || !self.live.contains(&to) || !self.may_forward(now) {
                return;
            }
            self.outputs.push_back(if self.peers.contains(&to) {
                let frame = Frame::Forward { from, to: to.clone(), frame: Box::new(frame) };
                Output::Send { to, frame }
            } else {
                // The sender repeats its request.
                Output::Dial { peer: to.name().clone() }
            });
            return;
        }
        // A node with a session communicates directly.
        if self.peers.contains(&from) || !self.live.contains(&from) {
            return;
        }
        let is_valid = match &frame {
            Frame::Request { request: RegistryRequest::Challenge { challenger, .. }, .. } => *challenger.node() == from,
            Frame::Response { number, .. } => self
                .requests
                .get(number)
                .is_some_and(|request| request.to == from && request.via.as_ref() == Some(&via)),
            _ => false,
        };
        if !is_valid {
            self.counters.malformed += 1;
            return;
        }
        if let Frame::Request { number, .. } = frame {
            self.routes.insert((from.clone(), number), via);
        }
        self.on_frame(from, frame, now);
    }

    /// Counts a forwarded frame, and returns whether the limit allows it.
    fn may_forward(&mut self, now: Instant) -> bool {
        let (since, count) = &mut self.forwards;
        if since.is_none_or(|since| since + self.params.arbiter_timeout <= now) {
            *since = Some(now);
            *count = 0;
        }
        *count += 1;
        *count <= MAX_FORWARDS
    }

    /// Schedules another challenge. Returns `false` if one is already scheduled.
    fn challenge_later(&mut self, scope: &Text, name: &Text, now: Instant) -> bool {
        let is_new = self.challenges.insert((scope.clone(), name.clone()));
        if is_new {
            let timer = Timer::Challenge { scope: scope.clone(), name: name.clone() };
            self.timers.insert((now + self.params.arbiter_timeout, timer));
        }
        is_new
    }

    pub(super) fn on_challenge_response(
        &mut self,
        scope: &Text,
        name: &Text,
        rival: MailboxId,
        response: RegistryResponse,
        now: Instant,
    ) {
        self.rivals_dialled.remove(&(rival.node().clone(), scope.clone(), name.clone()));
        match response {
            RegistryResponse::KeepsName | RegistryResponse::KeepNeither => {
                self.lose_name(scope, name, rival, AfterWrite::Nothing)
            }
            RegistryResponse::GivesUpName { version } | RegistryResponse::Free { version } => {
                if let Some(scope_state) = self.scopes.get_mut(scope) {
                    scope_state.entry(name).confirm_release(ReleaseProof { owner: rival.node().clone(), version });
                }
                let is_free = matches!(response, RegistryResponse::Free { .. });
                let reason = if is_free { NameChangeReason::Unregistered } else { NameChangeReason::Conflict };
                self.update_visible_owner(scope, name, reason);
                if self.older_rival(scope, name).is_some_and(|(_, older)| older.mailbox_id() == rival) {
                    // The release is older than the visible binding of that node.
                    self.challenge_later(scope, name, now);
                } else {
                    self.check_for_older_claim(scope, name, now);
                }
            }
            _ => {
                self.challenge_later(scope, name, now);
            }
        }
    }

    /// Releases this node's binding, because another one wins.
    fn lose_name(&mut self, scope: &Text, name: &Text, winner: MailboxId, then: AfterWrite) {
        let Some(own) = self.own_binding(scope, name) else { return };
        self.counters.lost += 1;
        self.write(scope, name, EntryState::Gone(EndReason::Lost), then);
        let serial = own.binding.serial;
        self.emit(Event::Lost { scope: scope.clone(), name: name.clone(), serial, winner });
    }

    /// Handles a challenge from the node of a newer claim. Returns `None` if the response follows later.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_challenge(
        &mut self,
        from: &NodeId,
        number: u64,
        scope: &Text,
        name: &Text,
        serial: u64,
        challenger: &MailboxId,
        claimed_at: u64,
    ) -> Option<RegistryResponse> {
        if challenger.node() != from {
            // A node may only challenge for its own mailboxes.
            self.counters.malformed += 1;
            self.outputs.push_back(Output::Violation { peer: from.clone() });
            return None;
        }
        let own_version = match self.scopes.get(scope) {
            Some(scope_state) => scope_state.own_version,
            None => return Some(RegistryResponse::NotInScope),
        };
        let own = self.own_binding(scope, name);
        let older = own.as_ref().filter(|own| own.binding.serial == serial && own.age() < (claimed_at, from));
        let Some(older) = older.cloned() else {
            return Some(RegistryResponse::Free { version: own.map_or(own_version, |own| own.version - 1) });
        };
        let newer =
            self.scopes.get(scope).and_then(|scope_state| scope_state.names.get(name)?.binding_of(from)).cloned();
        if *self.policy_of(name) == ClaimOrder::Oldest {
            return Some(RegistryResponse::KeepsName);
        }
        // The binding of the challenger has not arrived yet. The challenger repeats its request.
        let Some(newer) = newer else { return Some(RegistryResponse::Retry) };
        let older_wins = match self.policy_of(name) {
            rule @ (ClaimOrder::Oldest | ClaimOrder::Newest | ClaimOrder::Priority(_)) => {
                rule.wins_over(&older, &newer)
            }
            ClaimOrder::Resolver => {
                self.start_resolver(from, number, scope, name, &older, &newer, challenger);
                return None;
            }
        };
        if older_wins {
            return Some(RegistryResponse::KeepsName);
        }
        self.lose_name(scope, name, challenger.clone(), AfterWrite::Yielded { peer: from.clone(), number });
        None
    }

    #[expect(clippy::too_many_arguments, reason = "they are the fields of the conflict")]
    fn start_resolver(
        &mut self,
        from: &NodeId,
        number: u64,
        scope: &Text,
        name: &Text,
        older: &NodeBinding,
        newer: &NodeBinding,
        challenger: &MailboxId,
    ) {
        let same = self
            .conflicts
            .values_mut()
            .find(|pending| pending.scope == *scope && pending.name == *name && pending.challenger == *challenger);
        if let Some(pending) = same {
            // The challenge was repeated. The resolver is already running.
            let last = std::mem::replace(&mut pending.number, number);
            if last != number {
                self.routes.remove(&(from.clone(), last));
            }
            return;
        }
        if self.conflicts.len() >= self.params.max_claims {
            return self.respond(from.clone(), number, RegistryResponse::Busy);
        }
        self.last_conflict += 1;
        let id = ConflictId(self.last_conflict);
        let pending = PendingConflict {
            scope: scope.clone(),
            name: name.clone(),
            serial: older.binding.serial,
            challenger: challenger.clone(),
            peer: from.clone(),
            number,
        };
        self.conflicts.insert(id, pending);
        let older = older.to_name_owner();
        let newer = newer.to_name_owner();
        let conflict = ConflictRequest { scope: scope.clone(), name: name.clone(), older, newer };
        self.emit(Event::Conflict { id, conflict });
    }

    pub(super) fn on_resolution(&mut self, id: ConflictId, resolution: Resolution) {
        let Some(conflict) = self.conflicts.remove(&id) else { return };
        let PendingConflict { scope, name, serial, challenger, peer, number } = conflict;
        let is_owner = self.own_binding(&scope, &name).is_some_and(|own| own.binding.serial == serial);
        if !is_owner {
            let version = self.scopes.get(&scope).map_or(0, |scope_state| scope_state.own_version);
            return self.respond(peer, number, RegistryResponse::Free { version });
        }
        match resolution {
            Resolution::KeepOlder => self.respond(peer, number, RegistryResponse::KeepsName),
            Resolution::KeepNewer => self.lose_name(&scope, &name, challenger, AfterWrite::Yielded { peer, number }),
            Resolution::KeepNeither => {
                self.lose_name(&scope, &name, challenger, AfterWrite::Nothing);
                self.respond(peer, number, RegistryResponse::KeepNeither);
            }
        }
    }
}

/// Maximum number of frames that this node forwards per `arbiter_timeout`. More could fill the buffers of the receiver.
const MAX_FORWARDS: usize = 1024;

/// Timeout of a challenge, as a multiple of the timeout of other requests.
const CHALLENGE_TIMEOUT_FACTOR: u32 = 4;
