//! Requests for logs, from their owners or from other peers.
//!
//! No timeout repeats a request, because the frames of a session are never lost, and a repetition would only start the
//! transfer again. A peer drops a request if it cannot relay the log any more. A comparison shows this: the peer sends
//! its pending entries before its response. A silent peer keeps its requests until another peer offers the same logs.
//!
//! A long log that a full sync is receiving keeps its source when the owner connects: the entries in flight would be
//! wasted, and the new connection starts with small windows. The owner sends nothing until it gets the `Status` frame.

use std::collections::BTreeSet;

use super::Replication;
use super::peer::NewerLog;
use crate::id::NodeId;
use crate::wire::directory::Text;
use crate::wire::directory::replication::ReplicationFrame as Frame;

/// Maximum number of logs that are requested from one peer at the same time.
pub(super) const MAX_FETCHES: usize = 64;

/// A log that this node awaits from a peer.
#[derive(Clone, Debug)]
pub(super) struct LogFetch {
    pub(super) peer: NodeId,
    /// Version that the peer has reported. Its log has at least this version.
    pub(super) version: u64,
    /// Peer that has offered a later version meanwhile, and that version.
    pub(super) later_offer: Option<(NodeId, u64)>,
    /// Order of the requests, in which a peer serves them.
    number: u64,
    state: FetchState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchState {
    /// The peer has sent a part of this or an earlier log in this round.
    Active,
    Quiet,
    /// A comparison was requested after a quiet round.
    Checked,
}

impl Replication {
    /// Requests a log from a peer, starting after that version.
    pub(super) fn start_fetch(&mut self, peer: &NodeId, scope: &Text, owner: &NodeId, since: u64, version: u64) {
        self.await_log(peer, scope, owner, version);
        self.send(peer, Frame::LogRequest { scope: scope.clone(), owner: owner.clone(), since });
    }

    fn await_log(&mut self, peer: &NodeId, scope: &Text, owner: &NodeId, version: u64) {
        let key = (scope.clone(), owner.clone());
        self.end_fetch(&key, Some(peer));
        self.last_fetch += 1;
        let number = self.last_fetch;
        let state = FetchState::Active;
        self.fetches.insert(key, LogFetch { peer: peer.clone(), version, later_offer: None, number, state });
    }

    /// Stops waiting for a log. A relay other than `source` is asked to skip the rest of it.
    pub(super) fn end_fetch(&mut self, key: &(Text, NodeId), source: Option<&NodeId>) {
        let Some(((scope, owner), LogFetch { peer, version, .. })) = self.fetches.remove_entry(key) else { return };
        if peer != owner && Some(&peer) != source {
            self.send(&peer, Frame::LogRequest { scope, owner, since: version });
        }
    }

    /// Records that a peer is sending its own log, or that of `owner`. Later requests wait behind that log.
    pub(super) fn on_progress(&mut self, from: &NodeId, scope: &Text, owner: Option<&NodeId>) {
        let served = owner.and_then(|owner| self.fetches.get(&(scope.clone(), owner.clone())));
        let first = served.filter(|fetch| fetch.peer == *from).map_or(0, |fetch| fetch.number);
        let fetches = self.fetches.values_mut().filter(|fetch| fetch.peer == *from && fetch.number >= first);
        fetches.for_each(|fetch| fetch.state = FetchState::Active);
    }

    /// Counts the silence of the peers with requests, and starts a comparison with each that was quiet for a round.
    pub(super) fn check_fetches(&mut self) {
        let mut awaited = BTreeSet::new();
        let mut quiet = BTreeSet::new();
        for ((scope, _), fetch) in &mut self.fetches {
            awaited.insert(fetch.peer.clone());
            if fetch.state == FetchState::Quiet {
                quiet.insert((fetch.peer.clone(), scope.clone()));
            }
            fetch.state = if fetch.state == FetchState::Active { FetchState::Quiet } else { FetchState::Checked };
        }
        for (id, peer) in &mut self.peers {
            peer.silence.on_round(awaited.contains(id));
        }
        for (peer, scope) in &quiet {
            self.send_vector_request(peer, scope);
        }
    }

    /// Handles the response to the last comparison: the peer has dropped the requests for which it sent nothing before.
    pub(super) fn remove_dropped_fetches(&mut self, from: &NodeId, scope: &Text) {
        let is_dropped = |(of, _): &(Text, NodeId), fetch: &LogFetch| {
            of == scope && fetch.peer == *from && fetch.state == FetchState::Checked
        };
        let dropped = self.fetches.iter().filter(|(key, fetch)| is_dropped(key, fetch));
        for (key, version) in dropped.map(|(key, fetch)| (key.clone(), fetch.version)).collect::<Vec<_>>() {
            self.fetches.remove(&key);
            if key.1 == *from {
                self.start_fetch(from, scope, from, self.owners.version(from, scope), version);
            } else if let Some(peer) = self.peers.get_mut(from) {
                // The other peers get their turn.
                peer.offers.remove(&key);
            }
        }
    }

    /// Awaits entries from their owners if other peers have them and this node lacks them.
    ///
    /// Usually the owner has sent them in the meantime. If not, its connection may be broken. Only a request can tell,
    /// because an owner without changes sends nothing either.
    pub(super) fn fetch_from_late_owners(&mut self) {
        let mut late = Vec::new();
        for (owner, peer) in &mut self.peers {
            let is_direct = peer.is_direct();
            for (scope, version) in std::mem::take(&mut peer.seen_by_others) {
                let local_version = self.owners.version(owner, &scope);
                if is_direct && local_version < version && !self.fetches.contains_key(&(scope.clone(), owner.clone())) {
                    late.push((owner.clone(), scope, local_version, version));
                }
            }
        }
        for (owner, scope, local_version, version) in late {
            if self.owners.replica(&owner, &scope).is_some_and(|replica| replica.is_synced && !replica.is_partial) {
                self.start_fetch(&owner, &scope, &owner, local_version, version);
            } else {
                // The owner is sending its log, and would repeat the entries in flight.
                self.await_log(&owner, &scope, &owner, version);
            }
        }
    }

    /// Requests the offered logs from all peers.
    pub(super) fn fetch_offers(&mut self) {
        self.offering.retain(|id| self.peers.get(id).is_some_and(|peer| peer.offer_count() > 0));
        debug_assert!(self.peers.iter().all(|(id, peer)| peer.offer_count() == 0 || self.offering.contains(id)));
        for peer in &self.offering.clone() {
            self.fetch(peer);
        }
    }

    /// Requests the logs of a new member that peers have offered before.
    pub(super) fn fetch_early_offers(&mut self, owner: &NodeId) {
        for id in self.offering.clone() {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            let keys = self.scopes.iter().map(|scope| (scope.clone(), owner.clone()));
            let early: Vec<_> = keys.filter_map(|key| peer.early_offers.remove_entry(&key)).collect();
            if !early.is_empty() {
                peer.offers.extend(early.into_iter().map(|(key, (offer, _))| (key, offer)));
                self.fetch(&id);
            }
        }
    }

    /// Requests a version that a peer has offered during an earlier request, unless that has delivered it.
    pub(super) fn fetch_from(&mut self, from: &NodeId, key: (Text, NodeId), version: u64) {
        if let Some(peer) = self.peers.get_mut(from) {
            peer.offers.entry(key).or_insert(NewerLog { version, is_divergent: false });
            self.offering.insert(from.clone());
            self.fetch(from);
        }
    }

    /// Requests the logs of which a peer has newer versions and that the owner cannot provide, up to a limit.
    pub(super) fn fetch(&mut self, from: &NodeId) {
        if !self.peers.get(from).is_some_and(|peer| peer.is_direct() && !peer.offers.is_empty()) {
            return;
        }
        let mut pending = self.fetches.values().filter(|fetch| fetch.peer == *from).count();
        while pending < MAX_FETCHES
            && let Some((key, offer)) = self.peers.get_mut(from).and_then(|peer| peer.offers.pop_first())
        {
            let (scope, owner) = &key;
            let local_version = self.owners.version(owner, scope);
            let is_useful = local_version < offer.version || offer.is_divergent && local_version == offer.version;
            if !is_useful || !self.owners.is_live(owner) || self.is_direct(owner) {
                continue;
            }
            if self.fetches.get(&key).is_none_or(|fetch| !self.is_direct(&fetch.peer)) {
                pending += 1;
                let since = if offer.is_divergent { 0 } else { local_version };
                self.start_fetch(from, scope, owner, since, offer.version);
            } else if let Some(fetch) = self.fetches.get_mut(&key)
                && fetch.later_offer.as_ref().map_or(fetch.version, |(_, version)| *version) < offer.version
            {
                fetch.later_offer = Some((from.clone(), offer.version));
            }
        }
    }

    /// Returns whether another peer has sent a part of a log of this owner, and the rest is requested.
    pub(super) fn is_arriving_from_relay(&self, owner: &NodeId) -> bool {
        self.scopes.iter().any(|scope| self.relay_in_transfer(scope, owner).is_some())
    }

    fn relay_in_transfer(&self, scope: &Text, owner: &NodeId) -> Option<&NodeId> {
        let fetch = self.fetches.get(&(scope.clone(), owner.clone()))?;
        let is_partial = self.owners.replica(owner, scope)?.is_partial;
        (is_partial && fetch.peer != *owner).then_some(&fetch.peer)
    }

    /// Returns whether a full sync is receiving a long log of this owner from another peer.
    pub(super) fn is_being_relayed(&self, owner: &NodeId) -> bool {
        let is_relayed = |scope| self.relay_in_transfer(scope, owner).is_some_and(|relay| self.is_direct(relay));
        !self.syncing.is_empty() && !self.syncing.contains(owner) && self.scopes.iter().any(is_relayed)
    }

    /// Makes the owners whose logs are not relayed any more the sources of these logs.
    pub(super) fn send_postponed_statuses(&mut self) {
        let due: Vec<_> = self.postponed.iter().filter(|owner| !self.is_being_relayed(owner)).cloned().collect();
        for owner in due {
            self.postponed.remove(&owner);
            self.send_status(&owner);
            if let Some(peer) = self.peers.get_mut(&owner) {
                peer.is_postponed = false;
            }
            self.push(&owner);
        }
    }
}
