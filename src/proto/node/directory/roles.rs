//! Whether this node is an arbiter or stands by, and how its peers learn of it. The registry's `selection` has the rules.
//!
//! A `Ready` frame declares its sender an arbiter in all scopes, except those for which a `Role` frame has said
//! otherwise.
//!
//! The members of a scope find each other through the entries of its arbiters. While none is listed, each client
//! *advertises* the scope with the same entry. It has no other effect, because no node counts a client as an arbiter.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::{Directory, Output};
use crate::id::NodeId;
use crate::proto::registry::{self, Listing};
use crate::proto::rendezvous;
use crate::proto::replication::ChangeCause;
use crate::wire::directory::replication::{EndReason, EntryKey, EntryState};
use crate::wire::directory::{DirectoryFrame, RegistryFrame, Text};

/// State of the entry of a node that stands by. The entry of a node that leaves has another reason.
const STANDS_BY: EntryState = EntryState::Gone(EndReason::Closed);

#[derive(Debug, Default)]
pub(super) struct Roles {
    /// Scopes in which this node stands by, with the time at which it becomes an arbiter if too few remain.
    standby: BTreeMap<Text, Option<Instant>>,
    /// Scopes in which a peer stands by, according to its session.
    peers_standing_by: BTreeMap<NodeId, BTreeSet<Text>>,
    /// Scopes that this client advertises.
    advertised: BTreeSet<Text>,
}

impl Roles {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.standby.values().flatten().min().copied()
    }

    pub(super) fn on_session_down(&mut self, peer: &NodeId) {
        self.peers_standing_by.remove(peer);
    }

    fn stands_by(&self, peer: &NodeId, scope: &Text) -> bool {
        self.peers_standing_by.get(peer).is_some_and(|scopes| scopes.contains(scope))
    }
}

impl Directory {
    /// Returns whether this node chooses its role. The peers of an outbound-only node decide whether they count it.
    fn has_choice(&self) -> bool {
        self.bootstrap.is_ready() && !self.is_client && !self.is_withdrawn() && !self.outbound_only.contains(&self.id)
    }

    pub(super) fn declares(&self, scope: &Text) -> bool {
        self.bootstrap.is_ready() && !self.is_client && !self.is_withdrawn() && !self.roles.standby.contains_key(scope)
    }

    /// Takes the first roles of a node that has become ready.
    pub(super) fn take_roles(&mut self) {
        let stands_by = self.has_choice() && self.registry.has_standbys();
        for scope in self.scopes.clone() {
            if stands_by {
                self.roles.standby.insert(scope.clone(), None);
            }
            // With a log, a node that stands by counts for the syncs of later nodes.
            let state = if stands_by { STANDS_BY } else { EntryState::Arbiter };
            self.replication.write("", EntryKey::Arbiter { scope }, state);
        }
    }

    /// Changes at most one role. Returns whether it has done so.
    pub(super) fn update_roles(&mut self, now: Instant) -> bool {
        if self.is_client && self.bootstrap.is_ready() && self.update_advertisement() {
            return true;
        }
        if self.roles.standby.is_empty() && !self.registry.is_large() {
            return false;
        }
        if !self.has_choice() {
            self.roles.standby.values_mut().for_each(|due| *due = None);
            return false;
        }
        let Some(scope) = self.scopes.clone().into_iter().find(|scope| self.must_change(scope, now)) else {
            return false;
        };
        self.change_role(scope);
        true
    }

    /// Starts or stops advertising at most one scope. Returns whether it has done so.
    fn update_advertisement(&mut self) -> bool {
        let is_needed = |scope: &Text| !scope.is_empty() && self.registry.listed(scope).next().is_none();
        let outdated = self.scopes.iter().find(|scope| is_needed(scope) != self.roles.advertised.contains(*scope));
        let Some(scope) = outdated.cloned() else { return false };
        let state = if is_needed(&scope) {
            self.roles.advertised.insert(scope.clone());
            EntryState::Arbiter
        } else {
            self.roles.advertised.remove(&scope);
            EntryState::Gone(EndReason::Unregistered)
        };
        self.replication.write("", EntryKey::Arbiter { scope }, state);
        true
    }

    fn must_change(&mut self, scope: &Text, now: Instant) -> bool {
        let Some(due) = self.roles.standby.get_mut(scope) else { return self.registry.is_surplus(scope) };
        *due = self.registry.promotion_delay(scope).map(|delay| due.unwrap_or(now + delay));
        due.is_some_and(|due| due <= now)
    }

    fn change_role(&mut self, scope: Text) {
        if self.roles.standby.remove(&scope).is_some() {
            self.replication.write("", EntryKey::Arbiter { scope }, EntryState::Arbiter);
            return;
        }
        self.roles.standby.insert(scope.clone(), None);
        // The other arbiters ask for the votes of this node. All other nodes read its log.
        for peer in self.registry.arbiters(&scope).cloned().collect::<Vec<_>>() {
            self.send_role(&peer, &scope);
        }
        self.replication.write("", EntryKey::Arbiter { scope }, STANDS_BY);
    }

    pub(super) fn send_role(&mut self, to: &NodeId, scope: &Text) {
        if self.bootstrap.is_ready() && *to != self.id {
            let is_arbiter = self.declares(scope);
            let others = if is_arbiter { self.registry.named_arbiters(scope) } else { Vec::new() };
            let role = RegistryFrame::Role { scope: scope.clone(), is_arbiter, others };
            self.send(to.clone(), DirectoryFrame::Registry(role));
        }
    }

    /// Notifies a peer that this node is ready.
    pub(super) fn send_ready(&mut self, peer: NodeId) {
        for scope in self.scopes.clone() {
            if self.registry.is_large() || self.roles.standby.contains_key(&scope) {
                self.send_role(&peer, &scope);
            }
        }
        self.send(peer, DirectoryFrame::Ready);
    }

    /// Counts a ready peer as an arbiter, unless it stands by. Reports of other nodes about it do not count.
    pub(super) fn on_peer_ready(&mut self, peer: &NodeId, now: Instant) {
        for scope in self.scopes.clone() {
            if self.replication.shares_scope(peer, &scope) == Some(true) && !self.roles.stands_by(peer, &scope) {
                self.set_arbiter(scope, peer.clone(), true, now);
            }
        }
    }

    pub(super) fn on_role(&mut self, from: NodeId, scope: Text, is_arbiter: bool, others: Vec<NodeId>, now: Instant) {
        if self.replication.shares_scope(&from, &scope) != Some(true) {
            return;
        }
        let scopes = self.roles.peers_standing_by.entry(from.clone()).or_default();
        if is_arbiter {
            scopes.remove(&scope);
            let is_new = !self.registry.has_declared(&scope, &from);
            self.set_arbiter(scope.clone(), from.clone(), true, now);
            // The peer may not know the role of this node.
            if !self.declares(&scope) || is_new && self.registry.has_declared(&scope, &from) {
                self.send_role(&from, &scope);
            }
        } else {
            scopes.insert(scope.clone());
        }
        let frame = RegistryFrame::Role { scope: scope.clone(), is_arbiter, others };
        self.registry.handle(registry::Input::Frame { from: from.clone(), frame }, now);
        if !is_arbiter {
            self.set_arbiter(scope, from, false, now);
        }
    }

    /// Handles a change of the entry in which a node says whether it is an arbiter.
    pub(super) fn on_role_entry(
        &mut self,
        scope: Text,
        owner: NodeId,
        state: Option<EntryState>,
        cause: ChangeCause,
        now: Instant,
    ) {
        let is_arbiter = state == Some(EntryState::Arbiter);
        if owner == self.id {
            return self.set_arbiter(scope, owner, is_arbiter && !self.is_client, now);
        }
        if !self.scopes.contains(&scope) {
            return;
        }
        let listing = match state {
            Some(EntryState::Arbiter) => Listing::Listed,
            Some(STANDS_BY) => Listing::StandingBy,
            None => Listing::Unlisted,
            Some(_) => Listing::Leaving,
        };
        self.registry.handle(registry::Input::Listing { scope: scope.clone(), node: owner.clone(), listing }, now);
        // Other nodes announce their role in a session. Without a connection, their entries may have been forwarded by
        // any node, which matters only to arbiters.
        let is_leaving = listing == Listing::Leaving && self.replication.is_connected(&owner);
        let is_outdated = !is_arbiter
            && matches!(cause, ChangeCause::Written | ChangeCause::Synced)
            && self.registry.has_standbys()
            && self.registry.has_declared(&scope, &owner);
        if is_leaving || is_outdated && !self.declares(&scope) {
            self.set_arbiter(scope.clone(), owner, false, now);
        } else if is_outdated {
            // The node states its role in its response, or at the start of a session.
            self.outputs.push_back(Output::Dial { peer: owner.name().clone() });
            self.send_role(&owner, &scope);
        }
        let hub = rendezvous::first(self.registry.listed(&scope), &scope, 1).pop().cloned();
        self.replication.set_hub(&scope, hub);
        self.update_fallback_arbiters(now);
    }
}
