//! Spreading of changes in a large cluster, where an owner is connected to few nodes.
//!
//! A node whose replica has advanced announces the new version to its neighbours, which request the entries that they
//! lack. This is the lazy push of Plumtree (Leitão et al., SRDS 2007). Comparisons then only repair exceptions, so they
//! become ever rarer while nothing changes. They exchange only the summaries of the logs in buckets that differ.
//!
//! The members of another scope than the default one may not be neighbours. Those with few peers in the scope keep a
//! connection to one of its arbiters, the *hub*. If no arbiter can be dialled, the hub is a client or an outbound-only
//! node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::log::hash_log;
use super::{Output, ProtocolViolation, Replication};
use crate::id::NodeId;
use crate::proto::rendezvous;
use crate::util::trees::IntoTree;
use crate::wire::directory::Text;
use crate::wire::directory::replication::{LOG_BUCKETS, LogSummary, ReplicationFrame as Frame};

/// Minimum time between two announcements. It passes again for each [`LOGS_PER_FRAME`] logs, which limits their rate.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of logs in one frame. They fit even with the longest node names.
const LOGS_PER_FRAME: usize = 128;

/// Number of peers in a scope with which a node needs no connection to the hub.
const MIN_SCOPE_PEERS: usize = 4;

/// Number of rounds after which a node uses its connection to the hub, so that it is not closed as idle.
const HUB_ROUNDS: u64 = 15;

#[derive(Debug, Default)]
pub(super) struct Spread {
    /// Empty in a small cluster.
    neighbours: BTreeSet<NodeId>,
    hubs: HashMap<Text, NodeId>,
    /// Logs that have advanced since the last announcement, by scope, each with the peer that sent it.
    advanced: BTreeMap<Text, BTreeMap<NodeId, NodeId>>,
    /// Earliest time of the next announcement.
    next_announcement: Option<Instant>,
    round: u64,
    /// Number of rounds since the last change of a log, a member or a connection.
    quiet_rounds: u64,
    /// Sum of the digests of all scopes in the last round.
    digest: u64,
}

impl Spread {
    pub(super) fn is_active(&self) -> bool {
        !self.neighbours.is_empty()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next_announcement.filter(|_| !self.advanced.is_empty())
    }

    /// Makes comparisons frequent again, because announcements may have been missed.
    pub(super) fn on_change(&mut self) {
        self.quiet_rounds = 0;
    }
}

fn bucket(owner: &NodeId) -> usize {
    (rendezvous::weight(owner, "") % LOG_BUCKETS as u64) as usize
}

impl Replication {
    pub(crate) fn set_neighbours(&mut self, neighbours: Vec<NodeId>) {
        self.spread.neighbours = neighbours.into_iter().into_tree();
        self.spread.on_change();
    }

    pub(crate) fn set_hub(&mut self, scope: &Text, hub: Option<NodeId>) {
        match hub.filter(|_| !scope.is_empty()) {
            Some(hub) => self.spread.hubs.insert(scope.clone(), hub),
            None => self.spread.hubs.remove(scope),
        };
    }

    /// Schedules the announcement of a log. A node that copies all logs announces none, because its neighbours have them.
    pub(super) fn announce_soon(&mut self, scope: &Text, owner: &NodeId, source: &NodeId, now: Instant) {
        if self.spread.is_active() && self.syncing.is_empty() {
            self.spread.advanced.entry(scope.clone()).or_default().insert(owner.clone(), source.clone());
            self.spread.next_announcement.get_or_insert(now);
        }
    }

    pub(super) fn announce(&mut self, now: Instant) {
        let mut count = 0;
        for (scope, advanced) in std::mem::take(&mut self.spread.advanced) {
            let logs = advanced.into_iter().filter_map(|(owner, source)| {
                Some((self.owners.relayable_log(&owner, &scope)?.summary(&owner), source))
            });
            let logs: Vec<_> = logs.collect();
            count += logs.len();
            let peers: Vec<_> =
                if scope.is_empty() { self.spread.neighbours.iter().collect() } else { self.peers.keys().collect() };
            let accepts = |id: &&NodeId| {
                let peer = self.peers.get(*id);
                peer.is_some_and(|peer| peer.is_open() && peer.shares_scope(&scope))
            };
            for peer in peers.into_iter().filter(accepts).cloned().collect::<Vec<_>>() {
                let news = logs.iter().filter(|(log, source)| *source != peer && log.owner != peer);
                self.send_summaries(&peer, &scope, &news.map(|(log, _)| log.clone()).collect::<Vec<_>>());
            }
        }
        self.spread.next_announcement = Some(now + ANNOUNCEMENT_INTERVAL * (1 + count / LOGS_PER_FRAME) as u32);
    }

    fn send_summaries(&mut self, to: &NodeId, scope: &Text, logs: &[LogSummary]) {
        for logs in logs.chunks(LOGS_PER_FRAME) {
            self.send(to, Frame::Announcement { scope: scope.clone(), logs: logs.to_vec() });
        }
    }

    pub(super) fn on_announcement(&mut self, from: &NodeId, scope: &Text, logs: Vec<LogSummary>, now: Instant) {
        if !self.peers.get(from).is_some_and(|peer| peer.shares_scope(scope)) {
            return;
        }
        for summary in logs {
            let log = self.owners.replica(&summary.owner, scope).map(|replica| &replica.log);
            let is_known = log.is_some_and(|log| {
                log.version() > summary.version || (log.version(), log.digest()) == (summary.version, summary.digest)
            });
            if !is_known {
                self.compare(from, scope, summary, false, now);
            }
        }
        self.fetch(from);
    }

    /// Counts a round, and returns whether it has comparisons. In a large cluster, each pause is twice as long as the
    /// previous one.
    pub(super) fn is_comparison_due(&mut self) -> bool {
        let digest = self.scopes.iter().map(|scope| self.digest(scope)).fold(0, u64::wrapping_add);
        if std::mem::replace(&mut self.spread.digest, digest) != digest || !self.fetches.is_empty() {
            self.spread.on_change();
        }
        self.spread.round += 1;
        self.spread.quiet_rounds += 1;
        !self.spread.is_active() || self.spread.quiet_rounds.is_power_of_two()
    }

    fn bucket_digests(&self, scope: &Text) -> Vec<u64> {
        let own = self.own.get(scope).filter(|own| own.version() > 0).map(|own| (&self.id, hash_log(&self.id, own)));
        let mut digests = vec![0_u64; LOG_BUCKETS];
        for (owner, hash) in self.owners.live(scope).map(|(owner, replica)| (owner, replica.hash)).chain(own) {
            let digest = &mut digests[bucket(owner)];
            *digest = digest.wrapping_add(hash);
        }
        digests
    }

    pub(super) fn send_buckets(&mut self, to: &NodeId, scope: &Text, is_request: bool) {
        self.send(to, Frame::Buckets { scope: scope.clone(), is_request, digests: self.bucket_digests(scope) });
    }

    /// Announces the logs in the buckets that differ.
    pub(super) fn on_buckets(&mut self, from: &NodeId, scope: &Text, theirs: &[u64], is_request: bool) {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| peer.shares_scope(scope)) else { return };
        if !peer.count_request() {
            return self.report_violation(from, ProtocolViolation::TooManyRequests);
        }
        let own = self.bucket_digests(scope);
        if own == theirs {
            return;
        }
        let differs = |owner| theirs.get(bucket(owner)) != own.get(bucket(owner));
        let replicas = self.owners.live(scope).filter(|(owner, replica)| replica.can_relay() && differs(owner));
        let logs: Vec<_> = replicas.map(|(owner, replica)| replica.log.summary(owner)).collect();
        self.send_summaries(from, scope, &logs);
        if is_request {
            self.send(from, Frame::Buckets { scope: scope.clone(), is_request: false, digests: own });
        }
    }

    /// Keeps a connection to the hub of a scope if this node has few other peers in it. Returns false if there is no hub
    /// to rely on.
    pub(super) fn connect_hub(&mut self, scope: &Text, peers: &[NodeId]) -> bool {
        if scope.is_empty() || !self.spread.is_active() {
            return false;
        }
        if let Some(hub) = self.spread.hubs.get(scope).cloned() {
            return self.keep_connection(hub, scope, peers);
        }
        let Some(hub) = rendezvous::first(self.owners.advertising(scope), scope, 1).pop().cloned() else {
            return false;
        };
        let is_connected = self.keep_connection(hub, scope, peers);
        // Outbound-only arbiters are not listed, so each one needs a session with all others.
        let is_arbiter = self.own[""].advertises(&Text::default());
        is_connected && !is_arbiter
    }

    fn keep_connection(&mut self, hub: NodeId, scope: &Text, peers: &[NodeId]) -> bool {
        // Among nodes that are connected only to each other, the one with the lowest hash keeps the connection.
        let others = || peers.iter().filter(|peer| **peer != hub);
        let own = rendezvous::weight(&self.id, scope);
        if others().count() >= MIN_SCOPE_PEERS && others().any(|peer| rendezvous::weight(peer, scope) < own) {
            return true;
        }
        if !self.is_connected(&hub) {
            self.outputs.push_back(Output::Dial { peer: hub.name().clone() });
            return false;
        }
        if self.spread.round.is_multiple_of(HUB_ROUNDS) && peers.contains(&hub) {
            self.send(&hub, Frame::LogVector { scope: scope.clone(), is_request: false, logs: Vec::new() });
        }
        true
    }
}
