//! The few arbiters of a large cluster.
//!
//! In a small cluster, each node that can be dialled is an arbiter. In a large one, most of them *stand by*. Each node
//! decides on its own role, and `arbiters` keeps names unique for any set of declared nodes. This module only keeps that
//! set small, and tells a handover whom else to ask.
//!
//! - An arbiter is *listed*: its log says so. Other nodes may have forged that entry, so it only says whom to ask.
//! - A node takes the role if too few are listed, after a delay that grows with its hash. A join changes nothing.
//! - An arbiter gives up the role if it knows enough arbiters with lower hashes.
//!
//! A handover needs each vote that may still count, and two arbiters hold each vote. It therefore also waits for these
//! *witnesses*, which report all their votes and send their own names before they respond:
//!
//! | witnesses | when |
//! |---|---|
//! | the listed nodes | this node is a new arbiter, and may have no session with the others |
//! | the arbiters that another arbiter names | the two use different sets |
//! | an arbiter that gives up its role | always, because several may do so at once |
//! | all members that could be arbiters | two arbiters have ended within `grant_timeout`, perhaps with both votes |
//!
//! A node that waits for witnesses delays its own response to a handover, so the other node gets their votes too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::{ARBITERS, MAX_DIALS, Output, Registry, Timer};
use crate::id::{NodeId, NodeName};
use crate::proto::rendezvous::{self, MAX_SMALL_CLUSTER};
use crate::wire::directory::Text;
use crate::wire::directory::registry::MAX_NAMED_ARBITERS;

/// Numbers of arbiters. Only tests use others than the default.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArbiterCounts {
    /// Number of nodes up to which all are arbiters. A large cluster is small again at three quarters of it.
    pub(crate) small_cluster: usize,
    /// Number of arbiters per scope in a large cluster.
    pub(crate) large_cluster: usize,
}

impl Default for ArbiterCounts {
    fn default() -> Self {
        Self { small_cluster: MAX_SMALL_CLUSTER, large_cluster: 5 }
    }
}

/// Knowledge about the arbiters of a scope that does not come from sessions.
#[derive(Debug, Default)]
pub(super) struct Selection {
    /// Other live nodes that are listed.
    listed: BTreeSet<NodeId>,
    /// The last arbiter that ended without a handover, and the time at which its votes expire.
    last_loss: Option<(NodeId, Instant)>,
    /// Time until which the next handover must ask all members.
    lacks_votes_until: Option<Instant>,
    /// Time of the first claim that found no declared arbiter.
    searching_since: Option<Instant>,
    /// Whether claims have found no arbiter for longer than listed nodes can be silent and live.
    is_list_false: bool,
    is_introduction_scheduled: bool,
}

/// Nodes other than the arbiters whose response a handover awaits.
#[derive(Debug, Default)]
pub(super) struct Witnesses {
    unasked: BTreeSet<NodeId>,
    asked: BTreeSet<NodeId>,
    /// The handover waits for these only until its time limit.
    unreachable: BTreeSet<NodeId>,
    /// Witnesses that were arbiters.
    retired: BTreeSet<NodeId>,
    /// Whether this node knew no other arbiter. The entry of one may still be on its way.
    awaits_listing: bool,
    /// Numbers of the requests for votes whose responses wait for the witnesses.
    delayed: BTreeMap<NodeId, u64>,
}

impl Witnesses {
    /// Returns whether a response may still arrive.
    pub(super) fn are_pending(&self) -> bool {
        !self.unasked.is_empty() || !self.asked.is_empty() || self.awaits_listing
    }

    pub(super) fn have_responded(&self) -> bool {
        !self.are_pending() && self.unreachable.is_empty()
    }

    pub(super) fn is_asked(&self, node: &NodeId) -> bool {
        self.asked.contains(node)
    }

    fn add(&mut self, node: &NodeId) {
        if !self.asked.contains(node) {
            self.unreachable.remove(node);
            self.unasked.insert(node.clone());
        }
    }

    pub(super) fn remove(&mut self, node: &NodeId) {
        for nodes in [&mut self.unasked, &mut self.asked, &mut self.unreachable, &mut self.retired] {
            nodes.remove(node);
        }
    }

    pub(super) fn on_unreachable(&mut self, node: &NodeId) {
        self.unreachable.extend(self.asked.take(node));
    }

    pub(super) fn on_time_limit(&mut self) {
        self.awaits_listing = false;
    }

    pub(super) fn take_delayed(&mut self) -> BTreeMap<NodeId, u64> {
        std::mem::take(&mut self.delayed)
    }
}

impl Registry {
    pub(crate) fn is_large(&self) -> bool {
        self.is_large
    }

    /// Returns whether other nodes may stand by: the cluster is or was large, here or on a peer.
    pub(crate) fn has_standbys(&self) -> bool {
        self.has_standbys
    }

    pub(super) fn update_size(&mut self) {
        // All nodes must count the same members, or they disagree on the arbiters at the threshold.
        let is_candidate = !self.params.is_client && !self.is_outbound_only;
        let count = self.candidates.len() + usize::from(is_candidate);
        let small = self.params.counts.small_cluster;
        self.is_large = count > if self.is_large { small - small / 4 } else { small };
        self.has_standbys |= self.is_large;
    }

    /// Returns the listed nodes of a scope, without this one.
    pub(crate) fn listed(&self, scope: &str) -> impl Iterator<Item = &NodeId> {
        self.scopes.get(scope).into_iter().flat_map(|scope| &scope.selection.listed)
    }

    /// Returns the arbiters that this node names to a peer.
    pub(crate) fn named_arbiters(&self, scope: &str) -> Vec<NodeId> {
        self.arbiters(scope).filter(|node| **node != self.id).take(MAX_NAMED_ARBITERS).cloned().collect()
    }

    /// Returns the time after which this node stops standing by, or `None` while there are enough arbiters.
    pub(crate) fn promotion_delay(&self, scope: &str) -> Option<Duration> {
        if !self.is_large {
            // The membership list of a new node may still be arriving.
            return Some(self.params.arbiter_timeout);
        }
        let Selection { listed, is_list_false, .. } = &self.scopes.get(scope)?.selection;
        let unlisted = self.arbiters(scope).filter(|node| !listed.contains(node));
        let needed = self.params.counts.large_cluster;
        if listed.iter().chain(unlisted).take(needed).count() == needed && !is_list_false {
            return None;
        }
        // The expected number of nodes with a lower hash. Each step doubles the number of nodes that take the role, so a
        // scope with few members gets its arbiters soon, and one with many members does not get too many.
        let rank = rendezvous::weight(&self.id, scope) as f64 / u64::MAX as f64 * self.candidates.len() as f64;
        Some(self.params.arbiter_timeout.mul_f64((1.0 + rank).log2() / 2.0))
    }

    /// Returns whether this arbiter can give up its role.
    pub(crate) fn is_surplus(&self, scope: &str) -> bool {
        let Some(arbiters) = self.scopes.get(scope).map(|scope| &scope.arbiters) else { return false };
        let others = self.arbiters(scope).filter(|node| self.candidates.contains(node));
        self.is_large
            && arbiters.len() > self.params.counts.large_cluster
            && arbiters.witnesses().is_none_or(|witnesses| !witnesses.are_pending())
            && !rendezvous::is_among_first(&self.id, others, scope, self.params.counts.large_cluster)
    }

    fn is_arbiter(&self, scope: &str, node: &NodeId) -> bool {
        self.scopes.get(scope).is_some_and(|scope| scope.arbiters.contains(node))
    }

    fn witnesses_mut(&mut self, scope: &str) -> Option<&mut Witnesses> {
        self.scopes.get_mut(scope)?.arbiters.witnesses_mut()
    }

    /// Handles a change of the entry that lists a node.
    pub(super) fn on_listing(&mut self, scope: &Text, node: &NodeId, is_listed: bool, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        if !is_listed {
            scope_state.selection.listed.remove(node);
        } else if self.candidates.contains(node) {
            scope_state.selection.listed.insert(node.clone());
            if self.has_standbys && scope_state.arbiters.is_new(&self.id) {
                self.add_witnesses(scope, std::slice::from_ref(node));
                self.continue_handover(scope, now);
            }
            self.schedule_introduction(scope, now + self.params.arbiter_timeout);
        }
    }

    fn schedule_introduction(&mut self, scope: &Text, due: Instant) {
        if self.has_standbys
            && self.is_arbiter(scope, &self.id)
            && let Some(scope_state) = self.scopes.get_mut(scope)
            && !std::mem::replace(&mut scope_state.selection.is_introduction_scheduled, true)
        {
            self.timers.insert((due, Timer::Introduction { scope: scope.clone() }));
        }
    }

    /// Contacts the listed nodes that have not declared themselves, for example after a partition.
    pub(super) fn introduce(&mut self, scope: &Text, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        scope_state.selection.is_introduction_scheduled = false;
        let unknown = self.listed(scope).filter(|node| !self.is_arbiter(scope, node));
        let mut unknown: Vec<_> = unknown.cloned().collect();
        if unknown.is_empty() || !self.is_arbiter(scope, &self.id) {
            return;
        }
        self.rng.shuffle(&mut unknown);
        for peer in unknown.into_iter().take(MAX_DIALS) {
            self.outputs.push_back(if self.peers.contains(&peer) {
                Output::SendRole { scope: scope.clone(), peer }
            } else {
                Output::Dial { peer: peer.name().clone() }
            });
        }
        self.schedule_introduction(scope, now + self.params.grant_timeout);
    }

    /// Handles the role of a peer, after a declaration is added and before one is removed.
    pub(super) fn on_role(&mut self, from: &NodeId, scope: &Text, is_arbiter: bool, others: &[NodeId], now: Instant) {
        self.has_standbys = true;
        if is_arbiter && self.is_arbiter(scope, from) {
            self.add_witnesses(scope, others);
        } else if !is_arbiter && self.is_arbiter(scope, from) {
            self.change_arbiters(scope, from, false, now);
            if let Some(witnesses) = self.witnesses_mut(scope) {
                witnesses.add(from);
                witnesses.retired.insert(from.clone());
            }
        }
        self.continue_handover(scope, now);
    }

    /// Records that an arbiter has ended or is leaving, before it is removed.
    pub(super) fn on_arbiter_lost(&mut self, scope: &Text, node: &NodeId, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope).filter(|_| self.has_standbys) else { return };
        let arbiters = &scope_state.arbiters;
        let selection = &mut scope_state.selection;
        let is_retired = arbiters.witnesses().is_some_and(|witnesses| witnesses.retired.contains(node));
        if !arbiters.contains(node) && !selection.listed.contains(node) && !is_retired {
            return;
        }
        let expires = now + self.params.grant_timeout;
        let previous = selection.last_loss.replace((node.clone(), expires));
        if previous.is_some_and(|(other, expires)| other != *node && now < expires) {
            selection.lacks_votes_until = Some(expires);
        }
    }

    /// Removes a node that has ended from the list and from the witnesses.
    pub(super) fn forget_listed(&mut self, scope: &Text, node: &NodeId) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        scope_state.selection.listed.remove(node);
        if let Some(witnesses) = scope_state.arbiters.witnesses_mut() {
            witnesses.remove(node);
        }
    }

    pub(super) fn on_witness_unreachable(&mut self, peer: &NodeName, now: Instant) {
        for scope in self.scopes.keys().cloned().collect::<Vec<_>>() {
            let Some(witnesses) = self.witnesses_mut(&scope) else { continue };
            if let Some(node) = witnesses.asked.iter().find(|node| node.name() == peer).cloned() {
                witnesses.on_unreachable(&node);
                self.continue_handover(&scope, now);
            }
        }
    }

    /// Selects the witnesses of a node that has become an arbiter.
    pub(super) fn select_first_witnesses(&mut self, scope: &Text, now: Instant) {
        let listed: Vec<_> = self.listed(scope).cloned().collect();
        let is_first = listed.is_empty() && self.arbiters(scope).all(|node| *node == self.id);
        let Some(scope_state) = self.scopes.get_mut(scope).filter(|_| self.has_standbys) else { return };
        if is_first && (scope.is_empty() || scope_state.selection.last_loss.is_some()) {
            // There have been arbiters, and all of them have ended.
            scope_state.selection.lacks_votes_until = Some(now + self.params.grant_timeout);
        }
        if let Some(witnesses) = scope_state.arbiters.witnesses_mut() {
            witnesses.awaits_listing = is_first;
        }
        self.add_witnesses(scope, &listed);
        self.schedule_introduction(scope, now + self.params.grant_timeout);
    }

    fn add_witnesses(&mut self, scope: &Text, nodes: &[NodeId]) {
        let new = nodes.iter().filter(|node| self.candidates.contains(node) && !self.is_arbiter(scope, node));
        let new: Vec<_> = new.collect();
        if let Some(witnesses) = self.witnesses_mut(scope) {
            for node in new {
                witnesses.add(node);
            }
        }
    }

    /// Asks the next witnesses. When none is left, responds to the delayed requests, and may complete the handover.
    pub(super) fn continue_handover(&mut self, scope: &Text, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        if scope_state.arbiters.witnesses().is_none() {
            return;
        }
        if scope_state.selection.lacks_votes_until.take().is_some_and(|until| now < until) {
            self.add_witnesses(scope, &self.candidates.iter().cloned().collect::<Vec<_>>());
        }
        while let Some(witnesses) = self.witnesses_mut(scope).filter(|witnesses| witnesses.asked.len() < MAX_DIALS)
            && let Some(node) = witnesses.unasked.pop_first()
        {
            witnesses.asked.insert(node.clone());
            self.request_pending_grants(scope, &node, now);
        }
        if let Some(witnesses) = self.witnesses_mut(scope).filter(|witnesses| !witnesses.are_pending()) {
            let delayed = witnesses.take_delayed();
            self.respond_with_votes(scope, delayed);
        }
        self.finish_handover_if_complete(scope, now);
    }

    /// Responds to a request for votes, as soon as the witnesses have responded.
    pub(super) fn on_pending_grants_request(&mut self, from: NodeId, number: u64, scope: &Text) {
        match self.witnesses_mut(scope).filter(|witnesses| witnesses.are_pending()) {
            // A later request of the peer belongs to a later handover.
            Some(witnesses) => _ = witnesses.delayed.insert(from, number),
            None => self.respond_with_votes(scope, [(from, number)]),
        }
    }

    pub(super) fn respond_with_votes(&mut self, scope: &Text, requests: impl IntoIterator<Item = (NodeId, u64)>) {
        for (from, number) in requests {
            let response = self.pending_grants(&from, scope);
            self.respond(from, number, response);
        }
    }

    /// Returns the nodes to which a claim may be sent, in order. A node that stands by knows most arbiters only from the
    /// list. With `prefers_declared`, those come last.
    pub(super) fn coordinators(&self, scope: &Text, name: &Text, prefers_declared: bool) -> Vec<NodeId> {
        let Some(scope_state) = self.scopes.get(scope) else { return Vec::new() };
        let declared = scope_state.arbiters.for_name(name);
        if !self.has_standbys || scope_state.arbiters.contains(&self.id) {
            return declared;
        }
        let listed = scope_state.selection.listed.iter().filter(|node| !scope_state.arbiters.contains(node));
        let all = self.arbiters(scope).chain(listed);
        let likely = rendezvous::first(all, name, ARBITERS).into_iter().cloned().collect();
        let (mut first, mut rest) = if prefers_declared { (declared, likely) } else { (likely, declared) };
        rest.retain(|node| !first.contains(node));
        first.append(&mut rest);
        first
    }

    /// Records that a claim looks for an arbiter. If none has declared itself for twice `grant_timeout`, a member may
    /// have invented the listed ones.
    pub(super) fn on_search(&mut self, scope: &Text, now: Instant) {
        let Some(scope_state) = self.scopes.get_mut(scope).filter(|_| self.is_large) else { return };
        if scope_state.arbiters.len() == 0 {
            let since = *scope_state.selection.searching_since.get_or_insert(now);
            scope_state.selection.is_list_false = since + 2 * self.params.grant_timeout <= now;
        }
    }
}

impl Selection {
    pub(super) fn on_arbiter_found(&mut self) {
        self.searching_since = None;
        self.is_list_false = false;
    }
}
