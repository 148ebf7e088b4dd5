//! Comparison and repair of replicated state between two nodes.
//!
//! ```text
//! one                              other
//!  |--- digest of all logs in the scope -->|   no response if it is equal
//!  |<-- versions and digests of all logs --|   otherwise
//!  |--- the same ------------------------->|
//!  |<-- requests, entries ---------------->|   for the logs of which the other has newer versions
//! ```

use std::collections::BTreeMap;
use std::time::Instant;

use super::fetch::MAX_FETCHES;
use super::log::{Cursor, hash_log};
use super::peer::{FullSync, NewerLog, PeerProgress, Sources};
use super::replica::Liveness;
use super::{Output, ProtocolViolation, Replication};
use crate::id::NodeId;
use crate::util::trees::IntoTree;
use crate::wire::directory::Text;
use crate::wire::directory::replication::{LogSummary, ReplicationFrame as Frame};

/// Maximum number of remembered logs of which peers have newer versions. All peers share the limit, except for a peer
/// from which this node fetches everything. The next comparison finds the remaining logs.
pub(super) const MAX_OFFERS: usize = 16 * 1024;

/// Number of rounds for which an offer waits for its owner to become a member.
const EARLY_OFFER_ROUNDS: u32 = 4;

/// Maximum size of the log summaries in one frame, in bytes.
const MAX_VECTOR_SIZE: usize = 48 * 1024;

impl Replication {
    /// Returns the digest of all logs in a scope.
    pub(super) fn digest(&self, scope: &Text) -> u64 {
        let own = self.own.get(scope).filter(|own| own.version() > 0).map_or(0, |own| hash_log(&self.id, own));
        own.wrapping_add(self.owners.digest(scope))
    }

    /// Compares state with one peer in each scope, and checks the pending requests.
    pub(super) fn start_comparisons(&mut self, now: Instant) {
        self.fetch_from_late_owners();
        self.check_fetches();
        self.owners.expire_relayed();
        self.owners.trim_tombstones(&self.limits);
        let owners = &self.owners;
        for peer in self.peers.values_mut() {
            peer.request_count = 0;
            let is_syncing = peer.syncing.is_some();
            peer.offers.retain(|(_, owner), _| owners.is_live(owner));
            peer.early_offers.retain(|_, (_, rounds)| {
                *rounds = rounds.saturating_add(1);
                is_syncing || *rounds < EARLY_OFFER_ROUNDS
            });
        }
        self.fetch_omitted(now);
        self.is_copying = std::mem::take(&mut self.has_copied);
        if self.is_copying {
            return self.fetch_offers();
        }
        for peer in self.syncing.clone() {
            self.request_all_vectors(&peer, true);
        }
        let is_due = self.is_comparison_due();
        for scope in self.scopes.clone() {
            let direct = self.peers.iter().filter(|(_, peer)| peer.is_direct() && peer.shares_scope(&scope));
            let direct: Vec<_> = direct.map(|(id, _)| id.clone()).collect();
            if is_due && !direct.is_empty() {
                let at = self.rng.usize(..direct.len());
                self.counters.syncs += 1;
                let frame = Frame::Digest { digest: self.digest(&scope), scope: scope.clone() };
                self.send(&direct[at], frame);
            }
            if !self.connect_hub(&scope, &direct) {
                self.dial_scope_member(&scope, direct.is_empty());
            }
        }
        self.fetch_offers();
    }

    /// Dials a random member of a scope if no member is connected, or if this node has neither a session with that
    /// member nor any of its entries. Otherwise two groups of nodes might never find each other.
    fn dial_scope_member(&mut self, scope: &Text, is_alone: bool) {
        if scope.is_empty() {
            return;
        }
        let members: Vec<_> = self.owners.advertising(scope).collect();
        if members.is_empty() {
            return;
        }
        let member = members[self.rng.usize(..members.len())];
        let is_unknown = !self.peers.contains_key(member) && self.owners.version(member, scope) == 0;
        let is_connected = self.peers.get(member).is_some_and(|peer| peer.is_connected);
        if (is_alone && !is_connected) || is_unknown {
            self.outputs.push_back(Output::Dial { peer: member.name().clone() });
        }
    }

    /// Requests the logs that were omitted because of the limits, once there may be room.
    fn fetch_omitted(&mut self, now: Instant) {
        let own = self.own_size();
        let mut to_request = Vec::new();
        self.has_omitted = false;
        for (node, owner) in &self.owners.nodes {
            let room = self.owners.room(owner.source, own, &self.limits);
            for (scope, replica) in &owner.replicas {
                self.has_omitted |= replica.omitted > 0 && owner.liveness == Liveness::Live;
                if replica.omitted > 0 && replica.omitted <= room {
                    to_request.push((node.clone(), scope.clone()));
                }
            }
        }
        for (owner, scope) in to_request {
            if self.is_direct(&owner) {
                self.repair(&owner, &scope, now);
            } else {
                self.owners.reset_progress(&owner, &scope);
            }
        }
    }

    pub(super) fn on_digest(&mut self, from: &NodeId, scope: &Text, digest: u64) {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| peer.shares_scope(scope)) else { return };
        if !peer.count_request() {
            return self.report_violation(from, ProtocolViolation::TooManyRequests);
        }
        if self.is_copying || self.digest(scope) == digest {
            return;
        }
        if self.spread.is_active() {
            self.send_buckets(from, scope, true);
        } else {
            self.request_vector(from, scope);
        }
    }

    /// Requests the versions of a peer's logs in a scope, unless a request is pending.
    fn request_vector(&mut self, peer: &NodeId, scope: &Text) {
        if self.peers.get(peer).is_some_and(|peer| !peer.pending_vectors.contains_key(scope)) {
            self.send_vector_request(peer, scope);
        }
    }

    pub(super) fn sync_with(&mut self, peer: &NodeId) {
        if let Some(state) = self.peers.get_mut(peer).filter(|peer| !peer.has_violated) {
            state.syncing = Some(FullSync::default());
            self.syncing.insert(peer.clone());
            self.send_postponed_statuses();
            self.request_all_vectors(peer, false);
        }
    }

    /// Requests the state of each scope from a peer from which this node fetches everything.
    pub(super) fn request_all_vectors(&mut self, peer: &NodeId, is_retry: bool) {
        let Some(state) = self.peers.get_mut(peer) else { return };
        let Some(scopes) = state.own.as_ref().map(|own| own.keys().cloned().collect::<Vec<_>>()) else { return };
        let Some(syncing) = &mut state.syncing else { return };
        if syncing.pending.as_ref().is_some_and(|pending| !pending.is_empty()) {
            return;
        }
        // A response to an earlier request does not count.
        let pending = scopes
            .iter()
            .map(|scope| (scope.clone(), 1 + state.pending_vectors.get(scope).copied().unwrap_or_default()));
        let is_retry = is_retry && !syncing.is_too_large(&self.limits);
        let missed_before = is_retry.then(|| std::mem::take(&mut syncing.missing));
        let retries = if is_retry { syncing.retries.saturating_add(1) } else { 0 };
        *syncing = FullSync {
            pending: Some(pending.into_tree()),
            missing: BTreeMap::new(),
            retries,
            missed_before,
            ..*syncing
        };
        for scope in scopes {
            self.send_vector_request(peer, &scope);
        }
        self.check_synced(peer);
    }

    pub(super) fn send_vector_request(&mut self, to: &NodeId, scope: &Text) {
        if let Some(peer) = self.peers.get_mut(to) {
            *peer.pending_vectors.entry(scope.clone()).or_default() += 1;
            self.send_vector(to, scope, true);
        }
    }

    /// Handles the last part of a response.
    fn on_vector_complete(&mut self, from: &NodeId, scope: &Text) {
        let count_down = |pending: &mut BTreeMap<Text, usize>| {
            if let Some(count) = pending.get_mut(scope) {
                *count -= 1;
                if *count == 0 {
                    pending.remove(scope);
                }
            }
        };
        let Some(peer) = self.peers.get_mut(from) else { return };
        peer.silence.on_response();
        count_down(&mut peer.pending_vectors);
        peer.syncing.as_mut().and_then(|syncing| syncing.pending.as_mut()).map(count_down);
        if !peer.pending_vectors.contains_key(scope) {
            self.remove_dropped_fetches(from, scope);
        }
    }

    /// Sends the version of each log in a scope. This node's own log comes last and ends the response.
    fn send_vector(&mut self, to: &NodeId, scope: &Text, is_request: bool) {
        let mut frames = Vec::new();
        let mut logs = Vec::new();
        let mut bytes = 0;
        for (owner, replica) in self.owners.live(scope).filter(|(_, replica)| replica.can_relay()) {
            let summary = replica.log.summary(owner);
            let cost = summary.size_bound();
            if bytes + cost > MAX_VECTOR_SIZE {
                frames.push(std::mem::take(&mut logs));
                bytes = 0;
            }
            logs.push(summary);
            bytes += cost;
        }
        logs.push(self.own[scope].summary(&self.id));
        frames.push(logs);
        for logs in frames {
            self.send(to, Frame::LogVector { scope: scope.clone(), logs, is_request });
        }
    }

    pub(super) fn on_vector(
        &mut self,
        from: &NodeId,
        scope: &Text,
        logs: Vec<LogSummary>,
        is_request: bool,
        now: Instant,
    ) {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| peer.shares_scope(scope)) else { return };
        if is_request && !peer.count_request() {
            return self.report_violation(from, ProtocolViolation::TooManyRequests);
        }
        let is_response = !is_request;
        let is_last = logs.iter().any(|summary| summary.owner == *from);
        if let Some(syncing) = peer.syncing.as_mut().filter(|_| is_response && scope.is_empty()) {
            let others = logs.iter().filter(|summary| summary.owner.name() != self.id.name()).count();
            syncing.owners_so_far = syncing.owners_so_far.saturating_add(others);
            if is_last {
                syncing.owners = std::mem::take(&mut syncing.owners_so_far);
            }
        }
        for summary in logs {
            self.compare(from, scope, summary, is_response, now);
        }
        if is_last && is_request {
            self.send_vector(from, scope, false);
        }
        if is_last && is_response {
            self.on_vector_complete(from, scope);
        }
        self.fetch(from);
        self.check_synced(from);
    }

    /// Handles a peer's version of one log.
    pub(super) fn compare(
        &mut self,
        from: &NodeId,
        scope: &Text,
        summary: LogSummary,
        is_response: bool,
        now: Instant,
    ) {
        let LogSummary { owner, version, digest } = summary;
        if owner == self.id {
            return self.compare_own(from, scope, version, digest, now);
        }
        let local_version = self.owners.version(&owner, scope);
        let replica = self.owners.replica(&owner, scope);
        let differs = replica
            .is_some_and(|replica| local_version == version && replica.is_complete() && replica.log.digest() != digest);
        let is_partial = replica.is_some_and(|replica| replica.is_partial);
        if owner == *from && differs {
            self.repair(from, scope, now);
        }
        let is_direct = self.is_direct(&owner);
        let liveness = self.owners.liveness(&owner);
        if is_direct
            && liveness == Liveness::Live
            && local_version < version
            && owner != *from
            && let Some(peer) = self.peers.get_mut(&owner)
        {
            let seen = peer.seen_by_others.entry(scope.clone()).or_default();
            *seen = version.max(*seen);
        }
        let is_arriving = liveness == Liveness::Dead && self.is_arriving_from_relay(&owner);
        let share = (MAX_OFFERS / self.peers.len().max(1)).max(MAX_FETCHES);
        let Some(peer) = self.peers.get_mut(from) else { return };
        let max_offers = if peer.syncing.is_some() { MAX_OFFERS } else { share };
        let is_patient = peer.syncing.as_ref().is_some_and(FullSync::is_patient);
        // The membership update about an unknown owner may still arrive.
        let is_awaited =
            owner == *from || liveness == Liveness::Live || is_arriving || liveness == Liveness::Unknown && is_patient;
        let is_early = liveness != Liveness::Live && (is_awaited || self.spread.is_active());
        if !(is_awaited || is_early) || version == 0 {
            return;
        }
        let key = (scope.clone(), owner);
        if is_response
            && is_awaited
            && let Some(syncing) = &mut peer.syncing
            && let Some(target) = syncing.target(&key, version)
            && (local_version < target || is_partial && is_patient)
            && syncing.missing.len() < MAX_OFFERS
        {
            syncing.missing.insert(key.clone(), target);
        }
        // Two replicas of a third node's log differ, and neither peer is connected to the owner. A random choice makes
        // them converge.
        let is_divergent = differs && !is_direct && self.rng.bool();
        if (local_version < version || is_divergent) && !is_direct && key.1 != *from && peer.offer_count() < max_offers
        {
            let offer = NewerLog { version, is_divergent };
            if is_early {
                peer.early_offers.insert(key, (offer, 0));
            } else {
                peer.offers.insert(key, offer);
            }
            self.offering.insert(from.clone());
        }
    }

    /// Handles a peer's version of this node's own log.
    fn compare_own(&mut self, from: &NodeId, scope: &Text, version: u64, digest: u64, now: Instant) {
        let Some(own) = self.own.get(scope) else { return };
        let is_wrong = version > own.version() || version == own.version() && digest != own.digest();
        if is_wrong {
            self.send_snapshot(from, scope, now);
        }
    }

    /// Sends the complete log to a peer whose replica differs from it, at most once per interval. The replica
    /// differs until the last part has arrived, which is no reason to start again.
    pub(super) fn send_snapshot(&mut self, to: &NodeId, scope: &Text, now: Instant) {
        let interval = self.limits.sync_interval;
        let peer = self.peers.get_mut(to).filter(|peer| !peer.awaits_snapshot(scope));
        let Some(sent) = peer.and_then(|peer| peer.own.as_mut()?.get_mut(scope)) else { return };
        if sent.repaired_at.is_none_or(|last| last + interval <= now) {
            sent.repaired_at = Some(now);
            sent.cursor = Cursor::full();
            self.counters.repairs += 1;
            self.push(to);
        }
    }

    /// Requests the complete log from its owner, at most once per interval.
    pub(super) fn repair(&mut self, owner: &NodeId, scope: &Text, now: Instant) {
        let interval = self.limits.sync_interval;
        let Some(replica) = self.owners.replica_mut(owner, scope) else { return };
        if replica.repaired_at.is_some_and(|last| now < last + interval) {
            return;
        }
        replica.repaired_at = Some(now);
        self.counters.repairs += 1;
        self.start_fetch(owner, scope, owner, 0, 0);
    }

    pub(super) fn on_log_request(&mut self, from: &NodeId, scope: Text, owner: NodeId, since: u64) {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| peer.shares_scope(&scope)) else { return };
        let cursor = if since == 0 { Cursor::full() } else { Cursor::after(since) };
        if owner == self.id {
            let exceeds_limit = !peer.count_request();
            if let Some(sent) = peer.own.as_mut().and_then(|own| own.get_mut(&scope)) {
                sent.cursor = cursor;
            }
            if exceeds_limit {
                return self.report_violation(from, ProtocolViolation::TooManyRequests);
            }
        } else if self.owners.relayable_log(&owner, &scope).is_some_and(|log| since <= log.version())
            && !peer.queue_log_request(scope, owner, cursor)
        {
            return self.report_violation(from, ProtocolViolation::TooManyRequests);
        }
        self.push(from);
    }

    /// Records the progress of a log, which may complete a full sync.
    pub(super) fn on_log_advanced(&mut self, owner: &NodeId, scope: &Text) {
        let Some(replica) = self.owners.replica(owner, scope) else { return };
        let key = (scope.clone(), owner.clone());
        let version = replica.log.version();
        let is_partial = replica.is_partial;
        let mut syncs = self.syncing.iter().filter_map(|peer| self.peers.get(peer)?.syncing.as_ref());
        self.has_copied |= is_partial && syncs.any(|syncing| syncing.missing.get(&key) > Some(&version));
        self.remove_missing(|missing| {
            // A partial replica may lack an old name whose entry has been written again.
            if !is_partial && missing.get(&key).is_some_and(|target| *target <= version) {
                missing.remove(&key);
            }
        });
    }

    /// Extends the wait for unknown owners, because the membership list is still arriving.
    pub(super) fn on_owner_known(&mut self, owner: &NodeId) {
        for peer in &self.syncing {
            if let Some(syncing) = self.peers.get_mut(peer).and_then(|peer| peer.syncing.as_mut())
                && syncing.missing.contains_key(&(Text::default(), owner.clone()))
            {
                syncing.retries = 0;
            }
        }
    }

    /// Stops waiting for the log of a node that has ended.
    pub(super) fn stop_fetching(&mut self, node: &NodeId) {
        self.fetches.retain(|(_, owner), _| owner != node);
        self.remove_missing(|missing| missing.retain(|(_, owner), _| owner != node));
    }

    fn remove_missing(&mut self, remove: impl Fn(&mut BTreeMap<(Text, NodeId), u64>)) {
        for peer in self.syncing.clone() {
            if let Some(syncing) = self.peers.get_mut(&peer).and_then(|state| state.syncing.as_mut()) {
                remove(&mut syncing.missing);
            }
            self.check_synced(&peer);
        }
    }

    fn check_synced(&mut self, peer: &NodeId) {
        let is_done =
            |syncing: &FullSync| syncing.pending.as_ref().is_some_and(BTreeMap::is_empty) && syncing.missing.is_empty();
        if let Some(state) = self.peers.get_mut(peer)
            && state.syncing.as_ref().is_some_and(|syncing| is_done(syncing) && !syncing.is_too_large(&self.limits))
        {
            state.syncing = None;
            self.syncing.remove(peer);
            self.outputs.push_back(Output::Synced { peer: peer.clone() });
        }
    }

    /// Returns whether the logs of that node come from the node itself.
    pub(super) fn is_direct(&self, owner: &NodeId) -> bool {
        self.peers.get(owner).is_some_and(PeerProgress::is_direct)
    }

    pub(super) fn push(&mut self, to: &NodeId) {
        let Self { peers, own, owners, limits, counters, outputs, .. } = self;
        if let Some(peer) = peers.get_mut(to) {
            peer.push(to, Sources { own, owners }, limits, counters, outputs);
        }
    }
}
