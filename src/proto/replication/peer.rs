//! Replication state of one session: progress of each log, entries in flight, and requested logs.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use super::log::{Cursor, Log};
use super::replica::Owners;
use super::{Counters, Limits, Output};
use crate::id::{NodeId, Source};
use crate::wire::services::Text;
use crate::wire::services::replication::{Entries, ReplicationFrame as Frame};

/// Maximum size of the entries in one frame, in bytes.
const MAX_CHUNK_SIZE: usize = 48 * 1024;

/// Approximate size of a frame without its entries and names, in bytes.
const FRAME_OVERHEAD: usize = 64;

/// Maximum number of logs that a peer may request at the same time.
pub(super) const MAX_LOG_REQUESTS: usize = 256;

/// Maximum number of requests per peer, interval and scope.
const MAX_REQUESTS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct PeerProgress {
    pub(super) source: Option<Source>,
    pub(super) is_connected: bool,
    /// Whether the peer violated the protocol. Nothing more is read from it or sent to it.
    pub(super) has_violated: bool,
    /// Whether a frame arrived from the peer since the last round.
    pub(super) has_responded: bool,
    /// Whether it failed to respond to a request for its own log. Until its next frame, the replicas of other peers
    /// count.
    pub(super) is_unresponsive: bool,
    /// The newest versions of its own log that other peers hold, where this node has less.
    pub(super) seen_by_others: BTreeMap<Text, u64>,
    /// This node's own log in each shared scope, once the peer has reported its scopes.
    pub(super) own: Option<BTreeMap<Text, SendProgress>>,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// Logs of other nodes that the peer requested.
    requests: VecDeque<LogRequest>,
    /// Number of requests of the peer in this interval.
    pub(super) request_count: usize,
    /// Number of pending requests for the peer's versions, per scope.
    pub(super) pending_vectors: BTreeMap<Text, usize>,
    /// Logs of other nodes of which the peer has newer versions.
    pub(super) offers: BTreeMap<(Text, NodeId), NewerLog>,
    pub(super) syncing: Option<FullSync>,
}

/// A log of which a peer has a newer version.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewerLog {
    pub(super) version: u64,
    /// Whether the peer's log differs from the replica at the same version.
    pub(super) is_divergent: bool,
}

/// Progress of fetching all logs that a peer has.
#[derive(Debug, Default)]
pub(super) struct FullSync {
    /// Number of pending responses of the peer in each scope; `None` until the peer has reported its scopes.
    pub(super) pending: Option<BTreeMap<Text, usize>>,
    /// Missing logs, and the version that each must reach.
    pub(super) missing: BTreeMap<(Text, NodeId), u64>,
    /// Whether the peer was asked a second time. From then on, logs of nodes that are not live here are not awaited.
    pub(super) is_retry: bool,
}

/// Progress of sending one of this node's logs to the peer.
#[derive(Debug)]
pub(super) struct SendProgress {
    pub(super) cursor: Cursor,
    pub(super) acked: u64,
    /// Time of the last complete transfer that was caused by a difference.
    pub(super) repaired_at: Option<Instant>,
}

/// Entries that the peer has not acknowledged.
#[derive(Debug)]
struct InFlight {
    scope: Text,
    owner: Option<NodeId>,
    bytes: usize,
}

#[derive(Debug)]
struct LogRequest {
    scope: Text,
    owner: NodeId,
    cursor: Cursor,
}

/// The logs to read from.
#[derive(Clone, Copy)]
pub(super) struct Sources<'a> {
    pub(super) own: &'a BTreeMap<Text, Log>,
    pub(super) owners: &'a Owners,
}

impl PeerProgress {
    pub(super) fn new(source: Source) -> Self {
        Self { source: Some(source), ..Self::default() }
    }

    /// Returns whether both nodes belong to that scope.
    pub(super) fn shares_scope(&self, scope: &str) -> bool {
        self.own.as_ref().is_some_and(|own| own.contains_key(scope))
    }

    /// Returns whether the peer is connected and has reported its versions.
    fn is_open(&self) -> bool {
        self.is_connected && !self.has_violated && self.own.is_some()
    }

    /// Returns whether the peer is the source of its own log.
    pub(super) fn is_direct(&self) -> bool {
        self.is_open() && !self.is_unresponsive
    }

    /// Counts a request, and returns whether the limit allows it.
    pub(super) fn count_request(&mut self) -> bool {
        let scopes = self.own.as_ref().map_or(0, BTreeMap::len);
        self.request_count += 1;
        self.request_count <= MAX_REQUESTS * scopes
    }

    /// Handles a request for the log of another node, if the limit allows one more.
    pub(super) fn queue_log_request(&mut self, scope: Text, owner: NodeId, cursor: Cursor) -> bool {
        if let Some(request) = self.requests.iter_mut().find(|request| request.scope == scope && request.owner == owner)
        {
            request.cursor = cursor;
            return true;
        }
        let has_room = self.requests.len() < MAX_LOG_REQUESTS;
        if has_room {
            self.requests.push_back(LogRequest { scope, owner, cursor });
        }
        has_room
    }

    /// Handles an acknowledgement, if it matches the oldest entries in flight.
    pub(super) fn on_ack(&mut self, scope: &Text, owner: Option<&NodeId>) {
        let first = self.in_flight.front().filter(|first| first.scope == *scope && first.owner.as_ref() == owner);
        if let Some(bytes) = first.map(|first| first.bytes) {
            self.in_flight.pop_front();
            self.in_flight_bytes -= bytes;
        }
    }

    #[cfg(test)]
    pub(super) fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    /// Sends as many entries as the window allows.
    pub(super) fn push(
        &mut self,
        to: &NodeId,
        sources: Sources<'_>,
        limits: &Limits,
        counters: &mut Counters,
        outputs: &mut VecDeque<Output>,
    ) {
        if !self.is_open() {
            return;
        }
        let Self { own, in_flight, in_flight_bytes, requests, .. } = self;
        let mut send = |scope: &Text, owner: Option<&NodeId>, log: &Log, cursor: &mut Cursor| {
            let cost = FRAME_OVERHEAD + scope.len() + owner.map_or(0, |owner| owner.name().as_str().len());
            let room = limits.window.saturating_sub(*in_flight_bytes + cost).min(MAX_CHUNK_SIZE);
            let is_window_empty = in_flight.is_empty();
            if room == 0 && !is_window_empty {
                return false;
            }
            let Some(chunk) = log.next_chunk(cursor, room, is_window_empty) else { return false };
            let bytes = cost + chunk.bytes;
            *in_flight_bytes += bytes;
            in_flight.push_back(InFlight { scope: scope.clone(), owner: owner.cloned(), bytes });
            counters.entries_sent += chunk.entries.len() as u64;
            counters.snapshots_sent += u64::from(chunk.is_reset);
            let frame = Frame::Entries(Entries {
                scope: scope.clone(),
                owner: owner.cloned(),
                since: chunk.since,
                upto: chunk.upto,
                is_reset: chunk.is_reset,
                digest: chunk.digest,
                entries: chunk.entries,
            });
            outputs.push_back(Output::Send { to: to.clone(), frame });
            true
        };
        for (scope, sent) in own.iter_mut().flatten() {
            let log = &sources.own[scope];
            while send(scope, None, log, &mut sent.cursor) {}
        }
        while let Some(request) = requests.front_mut() {
            // Incomplete logs and logs of nodes that are not live are not relayed; the peer requests them elsewhere.
            if let Some(log) = sources.owners.relayable_log(&request.owner, &request.scope) {
                while send(&request.scope, Some(&request.owner), log, &mut request.cursor) {}
                if !request.cursor.is_done() {
                    break;
                }
            }
            requests.pop_front();
        }
    }
}
