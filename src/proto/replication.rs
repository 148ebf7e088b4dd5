//! Replication of each node's names and group memberships to the other nodes in the same scope.
//!
//! Each node writes its own log: a map from keys to states, in which each write has the next version. The other nodes
//! hold replicas. A log is sent as the entries above a version, in the order of versions. Deltas, snapshots and repairs
//! therefore use the same frames. They are not queued: entries are read from the log when the window has room.
//!
//! ```text
//! one                            other
//!  |--- versions of your logs ------>|   both, when a session starts
//!  |<-- entries above them ----------|   the last frame says so and has a digest, also without entries
//!  |--- ack ------------------------>|   one for each frame, which makes room for the next
//!  |<-- entries, as they are written-|
//! ```
//!
//! While an owner is connected and responds, only its own log counts. Otherwise the replicas of other nodes count:
//! `sync` finds the newest, and `fetch` requests it. In a large cluster, `spread` announces it.

mod fetch;
mod log;
mod pace;
mod peer;
mod replica;
mod spread;
mod sync;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use self::fetch::LogFetch;
use self::log::Log;
use self::pace::Silence;
use self::peer::{PeerProgress, SendProgress, Sources};
use self::replica::{ApplyResult, Batch, Liveness, Owners};
use self::spread::Spread;
use crate::id::{NodeId, NodeName, Source};
use crate::util::trees::IntoTree;
use crate::wire::directory::Text;
use crate::wire::directory::replication::{
    Entries, Entry, EntryKey, EntryState, OwnLogSummary, ReplicationFrame as Frame,
};

/// Limits and intervals of the replication.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Maximum number of entries of one owner in all scopes, without tombstones. Sending more is a protocol violation.
    pub(crate) max_owner: usize,
    /// Maximum size of the entries of all owners. Each entry counts at least 1, except for tombstones. Entries beyond
    /// the limit are omitted and counted.
    pub(crate) max_total: usize,
    /// Maximum number of tombstones per log. A peer that lacks an older one receives the complete log. With many nodes,
    /// replicas keep fewer tombstones.
    pub(crate) max_tombstones: usize,
    /// Size of the membership list. A full sync does not end while the peer has the logs of more nodes.
    pub(crate) max_members: usize,
    /// Maximum number of unacknowledged bytes per peer.
    pub(crate) window: usize,
    /// Interval between comparisons of the complete state with another node.
    pub(crate) sync_interval: Duration,
}

#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// A session with the peer begins. Nothing from an earlier session is in flight.
    SessionUp {
        peer: NodeId,
        source: Source,
    },
    /// The peer connected or disconnected; its session continues. `Up` does not imply a connection.
    Connected {
        peer: NodeId,
    },
    Disconnected {
        peer: NodeId,
    },
    /// The session ended.
    SessionDown {
        peer: NodeId,
    },
    Frame {
        from: NodeId,
        frame: Frame,
    },
    /// This generation of a node is a live member.
    Live {
        node: NodeId,
    },
    /// The node was declared dead. Its entries are hidden, and kept for its return.
    Dead {
        node: NodeId,
    },
    /// This generation has ended for good, so its entries are void.
    GenerationEnded {
        node: NodeId,
    },
    /// Fetch everything that this peer has, from any source; [`Output::Synced`] follows.
    SyncWith {
        peer: NodeId,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Frames are sent in the order of these outputs, within the session.
    Send { to: NodeId, frame: Frame },
    /// Open a connection to this peer, because no node in a scope is connected.
    Dial { peer: NodeName },
    /// The visible state of an owner's key has changed.
    Changed(Change),
    /// This node has received everything that the peer had at the time of the request.
    Synced { peer: NodeId },
    /// The peer has this node's own log up to that version.
    Acknowledged { peer: NodeId, scope: Text, version: u64 },
    /// The peer violated the protocol: its session must end.
    Violation { peer: NodeId, violation: ProtocolViolation },
}

/// Change of the visible state of one key of one owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) scope: Text,
    pub(crate) owner: NodeId,
    pub(crate) key: EntryKey,
    pub(crate) version: u64,
    /// Written state, including tombstones. `None` if the state is hidden or void, or if the entry is no longer in the
    /// log and its tombstone was not received. In the last case, `version` is that of the log.
    pub(crate) state: Option<EntryState>,
    pub(crate) cause: ChangeCause,
}

/// Reason for a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeCause {
    /// The owner wrote it just now, as far as this node can tell.
    Written,
    /// An existing state that this node learns now: from a snapshot, a repair or the return of the owner.
    Synced,
    /// The owner left, or its generation has ended.
    Left,
    /// The owner was declared dead.
    Died,
}

/// Protocol violation of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolViolation {
    #[error("entries of a scope that the peer is not in")]
    WrongScope,
    #[error("contradictory versions of its own log")]
    InvalidVersions,
    #[error("too many entries")]
    TooManyEntries,
    #[error("too many open requests")]
    TooManyRequests,
}

/// Counters of the replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) entries_sent: u64,
    pub(crate) entries_received: u64,
    /// Relayed entries that contradict the owner.
    pub(crate) entries_contradicted: u64,
    /// Size of the entries that were omitted because of the limits.
    pub(crate) entries_dropped: u64,
    pub(crate) snapshots_sent: u64,
    pub(crate) repairs: u64,
    pub(crate) syncs: u64,
}

/// This node's own log in each scope, and its replicas of other nodes' logs.
#[derive(Debug)]
pub(crate) struct Replication {
    id: NodeId,
    limits: Limits,
    rng: fastrand::Rng,
    /// Scopes to which this node belongs.
    scopes: Vec<Text>,
    own: BTreeMap<Text, Log>,
    owners: Owners,
    peers: BTreeMap<NodeId, PeerProgress>,
    /// Peers with a full sync in progress.
    syncing: BTreeSet<NodeId>,
    /// Peers that may have offers. `fetch_offers` removes the peers that have none.
    offering: BTreeSet<NodeId>,
    /// Peers to which this node has not sent its `Status` yet: see `fetch`.
    postponed: BTreeSet<NodeId>,
    spread: Spread,
    /// Requested logs.
    fetches: BTreeMap<(Text, NodeId), LogFetch>,
    last_fetch: u64,
    /// Whether a full sync has received a part of a long log in this round.
    has_copied: bool,
    /// The same for the previous round. Comparisons pause then, because they would only take bandwidth.
    is_copying: bool,
    /// Whether entries of live nodes were missing because of the limits, at the start of this round.
    has_omitted: bool,
    next_round: Instant,
    outputs: VecDeque<Output>,
    counters: Counters,
}

impl Replication {
    /// The first of the scopes is the default one, whose name is empty.
    pub(crate) fn new(id: NodeId, scopes: &[Text], limits: Limits, seed: u64, now: Instant) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let phase = limits.sync_interval.mul_f64(rng.f64());
        Self {
            id,
            limits,
            rng,
            scopes: scopes.to_vec(),
            own: scopes.iter().map(|scope| (scope.clone(), Log::default())).into_tree(),
            owners: Owners::default(),
            peers: BTreeMap::new(),
            syncing: BTreeSet::new(),
            offering: BTreeSet::new(),
            postponed: BTreeSet::new(),
            spread: Spread::default(),
            fetches: BTreeMap::new(),
            last_fetch: 0,
            has_copied: false,
            is_copying: false,
            has_omitted: false,
            next_round: now + phase,
            outputs: VecDeque::new(),
            counters: Counters::default(),
        }
    }

    /// Writes an entry to this node's log and returns its version. This node must belong to the scope.
    pub(crate) fn write(&mut self, scope: &str, key: EntryKey, state: EntryState) -> u64 {
        let (scope, _) = self.own.get_key_value(scope).expect("a scope of this node");
        let scope = scope.clone();
        let log = self.own.get_mut(&scope).expect("the scope exists");
        let version = log.write(key.clone(), state.clone(), self.limits.max_tombstones);
        let owner = self.id.clone();
        let state = Some(state);
        let cause = ChangeCause::Written;
        self.outputs.push_back(Output::Changed(Change { scope, owner, key, version, state, cause }));
        let Self { peers, own, owners, limits, counters, outputs, .. } = self;
        for (id, peer) in peers {
            peer.push(id, Sources { own, owners }, limits, counters, outputs);
        }
        version
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::SessionUp { peer, source } => self.on_session_up(peer, PeerProgress::new(source)),
            Input::Connected { peer } => {
                self.spread.on_change();
                if let Some(state) = self.peers.get_mut(&peer) {
                    state.is_connected = true;
                    state.silence = Silence::default();
                    self.push(&peer);
                    self.fetch(&peer);
                }
            }
            Input::Disconnected { peer } => {
                if let Some(state) = self.peers.get_mut(&peer) {
                    state.is_connected = false;
                }
            }
            Input::SessionDown { peer } => self.on_session_down(&peer),
            Input::Frame { from, frame } => self.on_frame(&from, frame, now),
            Input::Live { node } => self.on_live(node, now),
            Input::Dead { node } => self.on_dead(&node),
            Input::GenerationEnded { node } => self.on_generation_ended(&node),
            Input::SyncWith { peer } => self.sync_with(&peer),
        }
        self.send_postponed_statuses();
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.next_round <= now {
            self.next_round = now + self.limits.sync_interval;
            self.start_comparisons(now);
            self.send_postponed_statuses();
        }
        if self.spread.deadline().is_some_and(|due| due <= now) {
            self.announce(now);
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        Some(self.spread.deadline().map_or(self.next_round, |due| due.min(self.next_round)))
    }

    /// Returns the keys of this node's group memberships in one scope.
    pub(crate) fn own_members(&self, scope: &str) -> Vec<EntryKey> {
        let own = self.own.get(scope).into_iter().flat_map(Log::visible).map(|(key, ..)| key);
        own.filter(|key| matches!(key, EntryKey::Member { .. })).cloned().collect()
    }

    pub(crate) fn own_version(&self, scope: &str) -> u64 {
        self.own.get(scope).map_or(0, Log::version)
    }

    /// Returns the size of this node's entries in all scopes.
    fn own_size(&self) -> usize {
        self.own.values().map(Log::size).sum()
    }

    /// Returns how much of this node's own log the peer has acknowledged in this session.
    pub(crate) fn acknowledged(&self, peer: &NodeId, scope: &str) -> u64 {
        let sent = self.peers.get(peer).and_then(|peer| peer.own.as_ref()?.get(scope));
        sent.map_or(0, |sent| sent.acked)
    }

    pub(crate) fn is_connected(&self, peer: &NodeId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.is_connected)
    }

    /// Returns the visible entries of this node or of another live node, without tombstones.
    #[cfg(test)]
    pub(crate) fn visible(&self, scope: &str, owner: &NodeId) -> impl Iterator<Item = (&EntryKey, u64, &EntryState)> {
        let own = (*owner == self.id).then(|| self.own.get(scope)).flatten();
        let is_live = self.owners.is_live(owner);
        let other = self.owners.replica(owner, scope).filter(|_| is_live).map(|replica| &replica.log);
        own.or(other).into_iter().flat_map(Log::visible)
    }

    /// Returns this node and the live nodes that have entries in the scope.
    #[cfg(test)]
    pub(crate) fn owners<'a>(&'a self, scope: &'a str) -> impl Iterator<Item = &'a NodeId> {
        let own = self.own.get(scope).filter(|own| own.visible_len() > 0).map(|_| &self.id);
        let live = self.owners.live(scope).filter(|(_, replica)| replica.log.visible_len() > 0);
        own.into_iter().chain(live.map(|(owner, _)| owner))
    }

    #[cfg(test)]
    pub(crate) fn is_in_scope(&self, scope: &str) -> bool {
        self.own.contains_key(scope)
    }

    /// Returns whether a peer with a session belongs to a scope of this node, or `None` until the peer has reported its
    /// scopes.
    pub(crate) fn shares_scope(&self, peer: &NodeId, scope: &str) -> Option<bool> {
        let peer = self.peers.get(peer).filter(|peer| peer.own.is_some())?;
        Some(peer.shares_scope(scope))
    }

    /// Returns whether a full sync cannot end, because the cluster has more members than this node can know.
    pub(crate) fn is_cluster_too_large(&self) -> bool {
        let mut syncs = self.syncing.iter().filter_map(|peer| self.peers.get(peer)?.syncing.as_ref());
        syncs.any(|syncing| syncing.is_too_large(&self.limits))
    }

    pub(crate) fn has_omitted_entries(&self) -> bool {
        self.has_omitted
    }

    pub(crate) fn counters(&self) -> Counters {
        self.counters
    }

    fn send(&mut self, to: &NodeId, frame: Frame) {
        self.outputs.push_back(Output::Send { to: to.clone(), frame });
    }

    fn report_violation(&mut self, peer: &NodeId, violation: ProtocolViolation) {
        if let Some(state) = self.peers.get_mut(peer).filter(|peer| !peer.has_violated) {
            state.has_violated = true;
            self.outputs.push_back(Output::Violation { peer: peer.clone(), violation });
        }
    }

    fn on_session_up(&mut self, peer: NodeId, mut progress: PeerProgress) {
        self.on_session_down(&peer);
        if self.is_being_relayed(&peer) {
            progress.is_postponed = true;
            self.postponed.insert(peer.clone());
        } else {
            self.send_status(&peer);
        }
        self.peers.insert(peer, progress);
    }

    /// Reports to a peer which versions of its logs this node has, so that the peer sends the rest.
    fn send_status(&mut self, peer: &NodeId) {
        let summaries = self.scopes.iter().map(|scope| {
            let log = self.owners.replica(peer, scope).map(|replica| &replica.log);
            let (version, digest) = log.map_or((0, 0), |log| (log.version(), log.digest()));
            OwnLogSummary { scope: scope.clone(), version, digest }
        });
        let frame = Frame::Status { scopes: summaries.collect() };
        self.send(peer, frame);
    }

    fn on_session_down(&mut self, peer: &NodeId) {
        self.peers.remove(peer);
        self.syncing.remove(peer);
        self.offering.remove(peer);
        self.postponed.remove(peer);
        self.fetches.retain(|_, fetch| fetch.peer != *peer);
        self.owners.cancel_snapshots(peer);
        if let Some(owner) = self.owners.nodes.get_mut(peer) {
            owner.replicas.values_mut().for_each(|replica| replica.is_synced = false);
        }
        // The peer never became a member, so membership never reports its end.
        if self.owners.liveness(peer) == Liveness::Unknown {
            self.owners.remove(peer);
        }
    }

    fn on_live(&mut self, node: NodeId, now: Instant) {
        if node == self.id || self.owners.is_live(&node) {
            return;
        }
        self.owners.show(&node);
        self.on_owner_known(&node);
        self.owners.report(&node, ChangeCause::Synced, &mut self.outputs);
        self.spread.on_change();
        for scope in self.scopes.clone() {
            if self.owners.version(&node, &scope) > 0 {
                self.announce_soon(&scope, &node, &node, now);
            }
        }
        self.fetch_early_offers(&node);
    }

    fn on_dead(&mut self, node: &NodeId) {
        if self.owners.is_live(node) {
            self.owners.report(node, ChangeCause::Died, &mut self.outputs);
        }
        self.owners.hide(node);
        // A transfer on a slow path delays probes and refutations, so the owner may return in a moment. If it is really
        // dead, its relay drops the request.
        if !self.is_arriving_from_relay(node) {
            self.stop_fetching(node);
        }
        if self.fetches.is_empty() && self.syncing.is_empty() {
            self.owners.drop_relayed(node);
        }
    }

    fn on_generation_ended(&mut self, node: &NodeId) {
        if self.owners.is_live(node) {
            self.owners.report(node, ChangeCause::Left, &mut self.outputs);
        }
        self.owners.remove(node);
        self.stop_fetching(node);
    }

    fn on_frame(&mut self, from: &NodeId, frame: Frame, now: Instant) {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| !peer.has_violated) else { return };
        let source = peer.source;
        match frame {
            Frame::Status { scopes } => self.on_status(from, scopes),
            Frame::Entries(Entries { scope, owner, since, upto, is_reset, digest, entries }) => {
                peer.silence.on_response();
                // A peer sends changes of its own log also if it has dropped the requests for other logs.
                if owner.is_some() || digest.is_none() {
                    self.on_progress(from, &scope, owner.as_ref());
                }
                self.counters.entries_received += entries.len() as u64;
                let fetch = owner.as_ref().and_then(|owner| self.fetches.get(&(scope.clone(), owner.clone())));
                let min_version = fetch.filter(|fetch| fetch.peer == *from).map_or(0, |fetch| fetch.version);
                let log_owner = owner.as_ref().unwrap_or(from);
                let batch = Batch {
                    scope: &scope,
                    owner: log_owner,
                    from,
                    source,
                    since,
                    upto,
                    is_reset,
                    digest,
                    entries,
                    min_version,
                };
                self.on_entries(batch, owner.as_ref(), now);
            }
            Frame::Ack { scope, owner, version } => self.on_ack(from, &scope, owner, version, now),
            Frame::Digest { scope, digest } => self.on_digest(from, &scope, digest),
            Frame::LogVector { scope, logs, is_request } => self.on_vector(from, &scope, logs, is_request, now),
            Frame::LogRequest { scope, owner, since } => self.on_log_request(from, scope, owner, since),
            Frame::Announcement { scope, logs } => self.on_announcement(from, &scope, logs, now),
            Frame::Buckets { scope, is_request, digests } => self.on_buckets(from, &scope, &digests, is_request),
        }
    }

    /// Handles the versions that the peer reports, and sends the entries after them.
    fn on_status(&mut self, from: &NodeId, scopes: Vec<OwnLogSummary>) {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| peer.own.is_none()) else { return };
        let mut logs = BTreeMap::new();
        for OwnLogSummary { scope, version, digest } in scopes {
            let Some(own) = self.own.get(&scope) else { continue };
            let (cursor, is_valid) = own.cursor(version, digest);
            let acked = if is_valid { version } else { 0 };
            self.counters.repairs += u64::from(!is_valid && version > 0);
            if acked > 0 {
                let peer = from.clone();
                let scope = scope.clone();
                self.outputs.push_back(Output::Acknowledged { peer, scope, version });
            }
            logs.insert(scope, SendProgress { cursor, acked, repaired_at: None });
        }
        peer.own = Some(logs);
        self.push(from);
        self.request_all_vectors(from, false);
    }

    fn on_entries(&mut self, batch: Batch<'_>, relayed: Option<&NodeId>, now: Instant) {
        let from = batch.from;
        let owner = batch.owner;
        let scope = batch.scope;
        if !self.peers.get(from).is_some_and(|peer| peer.shares_scope(scope)) {
            return self.report_violation(from, ProtocolViolation::WrongScope);
        }
        if let Err(violation) = batch.check() {
            return self.report_violation(from, violation);
        }
        let is_from_owner = owner == from;
        let is_last = batch.digest.is_some();
        let key = (scope.clone(), owner.clone());
        let is_requested = self.fetches.get(&key).is_some_and(|fetch| fetch.peer == *from);
        let is_accepted = is_from_owner || is_requested && !self.is_direct(owner);
        let before = self.owners.version(owner, scope);
        let outcome = if is_accepted {
            let own = self.own_size();
            let Self { owners, limits, counters, outputs, .. } = self;
            Some(owners.apply(batch, limits, own, &mut counters.entries_dropped, outputs))
        } else {
            self.count_contradictions(owner, scope, &batch.entries);
            None
        };
        let later_offer = self.fetches.get(&key).filter(|_| is_last).and_then(|fetch| fetch.later_offer.clone());
        match outcome {
            Some(ApplyResult::Violation(violation)) => return self.report_violation(from, violation),
            Some(ApplyResult::Complete) => self.end_fetch(&key, Some(from)),
            Some(ApplyResult::Differs) => {
                self.end_fetch(&key, Some(from));
                if is_from_owner {
                    self.repair(owner, scope, now);
                }
            }
            // Request the missing entries from the owner, but only once. Gaps in relayed logs are repaired by the next
            // comparison.
            Some(ApplyResult::Gap) if is_from_owner && !is_requested => {
                let local_version = self.owners.version(owner, scope);
                self.start_fetch(owner, scope, owner, local_version, local_version);
            }
            // The owner has become the source.
            None if is_requested => self.end_fetch(&key, is_last.then_some(from)),
            Some(ApplyResult::Partial | ApplyResult::Gap) | None => {}
        }
        let version = if *owner == self.id { self.own_version(scope) } else { self.owners.version(owner, scope) };
        self.send(from, Frame::Ack { scope: scope.clone(), owner: relayed.cloned(), version });
        if outcome.is_some() {
            self.on_log_advanced(owner, scope);
            self.fetch(from);
            if let Some((peer, version)) = later_offer {
                self.fetch_from(&peer, key, version);
            }
            if is_last && version > before {
                self.announce_soon(scope, owner, from, now);
            }
        }
    }

    /// Counts relayed entries that contradict the log that this node has.
    fn count_contradictions(&mut self, owner: &NodeId, scope: &str, entries: &[Entry]) {
        let own = (*owner == self.id).then(|| self.own.get(scope)).flatten();
        let Some(log) = own.or_else(|| Some(&self.owners.replica(owner, scope)?.log)) else { return };
        let contradicts = |entry: &&Entry| {
            let local = log.at(entry.version);
            let is_unwritten = own.is_some() && entry.version > log.version();
            is_unwritten || local.is_some_and(|local| local != (&entry.key, &entry.state))
        };
        self.counters.entries_contradicted += entries.iter().filter(contradicts).count() as u64;
    }

    fn on_ack(&mut self, from: &NodeId, scope: &Text, owner: Option<NodeId>, version: u64, now: Instant) {
        let Some(peer) = self.peers.get_mut(from) else { return };
        peer.on_ack(scope, owner.as_ref(), now);
        if owner.is_none()
            && let Some(sent) = peer.own.as_mut().and_then(|own| own.get_mut(scope))
        {
            let own = self.own.get(scope).map_or(0, Log::version);
            if version > own {
                self.send_snapshot(from, scope, now);
            } else if version > sent.acked {
                sent.acked = version;
                let peer = from.clone();
                let scope = scope.clone();
                self.outputs.push_back(Output::Acknowledged { peer, scope, version });
            }
        }
        self.push(from);
    }
}

#[cfg(test)]
mod tests;
