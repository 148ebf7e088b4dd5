//! Replication state of one session: progress of each log, entries in flight, and requested logs.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use super::log::{Cursor, Log};
use super::pace::{Silence, Window};
use super::replica::Owners;
use super::{Counters, Limits, Output};
use crate::id::{NodeId, Source};
use crate::wire::directory::Text;
use crate::wire::directory::replication::{Entries, ReplicationFrame as Frame};

/// Maximum size of the entries in one frame, in bytes.
const MAX_CHUNK_SIZE: usize = 48 * 1024;

/// Minimum number of frames into which a window is divided. Each frame shows the peer that the transfer advances.
const FRAMES_PER_WINDOW: usize = 4;

/// Approximate size of a frame without its entries and names, in bytes.
const FRAME_OVERHEAD: usize = 64;

/// Maximum number of logs that a peer may request at the same time.
pub(super) const MAX_LOG_REQUESTS: usize = 256;

/// Maximum number of requests per peer, interval and scope.
const MAX_REQUESTS: usize = 64;

/// Number of comparisons for which a full sync is patient: see [`FullSync::is_patient`].
pub(super) const PATIENT_RETRIES: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct PeerProgress {
    pub(super) source: Option<Source>,
    pub(super) is_connected: bool,
    /// Whether this node has yet to send its `Status`, which must precede its entries.
    pub(super) is_postponed: bool,
    /// Whether the peer violated the protocol. Nothing more is read from it or sent to it.
    pub(super) has_violated: bool,
    /// While the peer is overdue, the replicas of other peers count, and other peers may take over its requests.
    pub(super) silence: Silence,
    /// The newest versions of its own log that other peers hold, where this node has less.
    pub(super) seen_by_others: BTreeMap<Text, u64>,
    /// This node's own log in each shared scope, once the peer has reported its scopes.
    pub(super) own: Option<BTreeMap<Text, SendProgress>>,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    window: Window,
    /// Logs of other nodes that the peer requested.
    requests: VecDeque<LogRequest>,
    /// Number of requests of the peer in this interval.
    pub(super) request_count: usize,
    /// Number of pending requests for the peer's versions, per scope.
    pub(super) pending_vectors: BTreeMap<Text, usize>,
    /// Logs of other nodes of which the peer has newer versions.
    pub(super) offers: BTreeMap<(Text, NodeId), NewerLog>,
    /// The same for owners that are not members yet, with the number of rounds since the offer.
    pub(super) early_offers: BTreeMap<(Text, NodeId), (NewerLog, u32)>,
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
    /// Number of repeated requests since the owner of a missing log last became a member.
    pub(super) retries: u32,
    /// Number of other nodes in the last response for the default scope, and in the response that is arriving.
    pub(super) owners: usize,
    pub(super) owners_so_far: usize,
    /// The missing logs at the time of a repeated request.
    pub(super) missed_before: Option<BTreeMap<(Text, NodeId), u64>>,
}

impl FullSync {
    /// Returns whether the sync awaits the logs of nodes that are not members here, and the rest of partial logs that
    /// have reached their target. Both are usually on their way, but may never arrive.
    pub(super) fn is_patient(&self) -> bool {
        self.retries < PATIENT_RETRIES
    }

    /// Returns whether the membership list lacks room for the owners and this node.
    pub(super) fn is_too_large(&self, limits: &Limits) -> bool {
        self.owners >= limits.max_members
    }

    /// Returns the version that a log must reach if the peer reports `version`. A repeated request raises no target,
    /// or a node on a slow path would never catch up.
    pub(super) fn target(&self, log: &(Text, NodeId), version: u64) -> Option<u64> {
        self.missed_before.as_ref().map_or(Some(version), |before| Some(version.min(*before.get(log)?)))
    }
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
    is_snapshot: bool,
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

    pub(super) fn offer_count(&self) -> usize {
        self.offers.len() + self.early_offers.len()
    }

    /// Returns whether both nodes belong to that scope.
    pub(super) fn shares_scope(&self, scope: &str) -> bool {
        self.own.as_ref().is_some_and(|own| own.contains_key(scope))
    }

    /// Returns whether the peer is connected and has reported its versions.
    pub(super) fn is_open(&self) -> bool {
        self.is_connected && !self.is_postponed && !self.has_violated && self.own.is_some()
    }

    /// Returns whether the peer is the source of its own log.
    pub(super) fn is_direct(&self) -> bool {
        self.is_open() && !self.silence.is_overdue()
    }

    /// Returns whether the peer has yet to acknowledge a part of a snapshot of this node's log.
    pub(super) fn awaits_snapshot(&self, scope: &Text) -> bool {
        self.own.as_ref().and_then(|own| own.get(scope)).is_some_and(|sent| sent.cursor.is_snapshot())
            || self.in_flight.iter().any(|sent| sent.is_snapshot && sent.owner.is_none() && sent.scope == *scope)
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
    pub(super) fn on_ack(&mut self, scope: &Text, owner: Option<&NodeId>, now: Instant) {
        let first = self.in_flight.front().filter(|first| first.scope == *scope && first.owner.as_ref() == owner);
        if let Some(bytes) = first.map(|first| first.bytes) {
            self.in_flight.pop_front();
            self.in_flight_bytes -= bytes;
            self.window.on_ack(bytes, now);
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
        let window = self.window.size(limits.window);
        let max_chunk = MAX_CHUNK_SIZE.min(window / FRAMES_PER_WINDOW);
        let Self { own, in_flight, in_flight_bytes, requests, .. } = self;
        let mut send = |scope: &Text, owner: Option<&NodeId>, log: &Log, cursor: &mut Cursor| {
            let cost = FRAME_OVERHEAD + scope.len() + owner.map_or(0, |owner| owner.name().as_str().len());
            let room = window.saturating_sub(*in_flight_bytes + cost).min(max_chunk);
            let is_window_empty = in_flight.is_empty();
            if room == 0 && !is_window_empty {
                return false;
            }
            let was_snapshot = cursor.is_snapshot();
            let Some(chunk) = log.next_chunk(cursor, room, is_window_empty) else { return false };
            let bytes = cost + chunk.bytes;
            *in_flight_bytes += bytes;
            let is_snapshot = was_snapshot || chunk.is_reset;
            in_flight.push_back(InFlight { scope: scope.clone(), owner: owner.cloned(), bytes, is_snapshot });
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
