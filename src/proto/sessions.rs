//! Connections and sessions of this node: which peers to dial, which connections to keep, and their sessions.
//!
//! A session is the association of two node generations. It survives the graceful close of a connection and ends when a
//! connection is lost, so both sides must agree on whether it ended. Each side counts the sessions with the peer that
//! it ended itself. HELLO carries this count and the last count received from the peer:
//!
//! - Equal counts: the session continues. The new connection follows an idle close, or both sides dialled at once.
//! - The peer's count is higher than the last one received: the peer ended the session. This side ends it too and
//!   starts the next one.
//! - The peer's count is lower than the last one received: the connection is older than the end of a session, and is
//!   rejected.
//!
//! An end that the peer reported does not raise this side's count, so one broken connection is counted once by each
//! side that noticed it. The counts of a forgotten peer restart from the highest count of any peer.
//!
//! Only one generation of a node name is accepted at a time. A second generation waits until a liveness check of the
//! first has ended. The first generation is the generation with a session, or else the generation that other nodes
//! reported.

mod eviction;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use self::eviction::EvictionOrder;
use crate::error::DisconnectReason;
use crate::id::{NodeId, NodeName, Source};
use crate::identity::HandshakeRole;
use crate::proto::peer::{Rejection, SessionCounters, VerifiedPeer};
use crate::wire::CloseCode;

/// One connection, dialled or accepted. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ConnectionId(pub(crate) u64);

/// One session of this node. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionId(pub(crate) u64);

/// One check whether an older generation still responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LivenessCheckId(u64);

/// The latest generation of a name, as reported by other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReportedGeneration {
    pub(crate) generation: u64,
    pub(crate) is_live: bool,
}

/// Limits for dialling and for remembered peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) min_backoff: Duration,
    pub(crate) max_backoff: Duration,
    /// Maximum number of sessions.
    pub(crate) max_peers: usize,
    /// Maximum number of peers whose counts are remembered, with or without a session.
    pub(crate) max_remembered: usize,
}

/// Addresses at which a peer behind a NAT may be reached, and the expected round-trip time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidates {
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) rtt: Duration,
}

#[derive(Debug)]
pub(crate) enum Input {
    /// A connection is needed. `urgent` skips the backoff.
    Connect {
        peer: NodeName,
        urgent: bool,
    },
    /// Queued data still needs a connection after [`Output::NotDialable`]. The next attempt follows after a backoff.
    ConnectLater {
        peer: NodeName,
    },
    /// The first unused session in [`Sessions::replaceable`], if there is one. A session is in use while calls,
    /// monitors or unread messages depend on it.
    ///
    /// This input must precede [`Input::CheckFinished`], and [`Input::HelloReceived`] if [`Sessions::is_full_for`]
    /// returns true for the peer.
    Unused {
        session: Option<(NodeName, SessionId)>,
    },
    /// An incoming connection has sent its HELLO, or a dial of this node has reached its peer.
    HelloReceived {
        connection: ConnectionId,
        role: HandshakeRole,
        peer: Box<VerifiedPeer>,
        reported: Option<ReportedGeneration>,
    },
    /// HELLO_ACK was sent or received.
    Ready {
        connection: ConnectionId,
    },
    /// The graceful close of the connection has started.
    Stopping {
        connection: ConnectionId,
    },
    /// The connection is closed. `code` is `None` if it was lost or was never established.
    Closed {
        connection: ConnectionId,
        code: Option<CloseCode>,
    },
    CheckFinished {
        check: LivenessCheckId,
        alive: bool,
    },
    /// These relays can forward packets to a peer. A direct dial continues meanwhile.
    ConnectRelayed {
        peer: NodeId,
        relays: Vec<NodeName>,
    },
    Disconnect {
        peer: NodeName,
    },
    /// The credentials of this node have changed since the handshake of this connection, so it must be replaced.
    Outdated {
        connection: ConnectionId,
    },
    /// Try to replace the relayed connection to this peer by a direct one. A failure has no consequences.
    Upgrade {
        peer: NodeName,
        candidates: Candidates,
    },
    /// Like [`Input::Upgrade`], with the name of the peer.
    Redial {
        peer: NodeName,
    },
    /// Other nodes report that this generation has ended. A connection that is being established may disprove it.
    GenerationEnded {
        node: NodeId,
        reason: DisconnectReason,
    },
    Shutdown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    Dial {
        connection: ConnectionId,
        peer: NodeName,
        counters: SessionCounters,
    },
    /// Dial these addresses, all at once.
    DialCandidates {
        connection: ConnectionId,
        peer: NodeName,
        counters: SessionCounters,
        candidates: Candidates,
    },
    /// Dial the peer through these relays.
    DialRelayed {
        connection: ConnectionId,
        peer: NodeId,
        counters: SessionCounters,
        relays: Vec<NodeName>,
    },
    /// The peer cannot be dialled. Pending operations must be notified.
    NotDialable {
        peer: NodeName,
    },
    /// The dial has failed. Pending operations must be notified.
    DialFailed {
        connection: ConnectionId,
        peer: NodeName,
    },
    Accept {
        connection: ConnectionId,
        session: SessionId,
        counters: SessionCounters,
    },
    Reject {
        connection: ConnectionId,
        rejection: Rejection,
    },
    /// The first connection of the session is up.
    SessionUp {
        session: SessionId,
        peer: Box<VerifiedPeer>,
    },
    /// The session sends on this connection from now on.
    Activate {
        session: SessionId,
        connection: ConnectionId,
    },
    /// Close the connection gracefully.
    Stop {
        connection: ConnectionId,
        code: CloseCode,
    },
    /// Close the connection at once.
    Close {
        connection: ConnectionId,
        code: CloseCode,
    },
    SessionEnded {
        session: SessionId,
        peer: NodeId,
        reason: DisconnectReason,
    },
    /// All connections of the session were closed gracefully.
    SessionIdle {
        session: SessionId,
        peer: NodeName,
    },
    /// Check whether the older generation responds: on `connection`, or by dialling it with these counters.
    Check {
        check: LivenessCheckId,
        old: NodeId,
        connection: Option<ConnectionId>,
        counters: SessionCounters,
    },
    /// A second generation of a live node name was rejected.
    DuplicateRejected {
        live: NodeId,
        rejected: NodeId,
    },
}

/// The connections and sessions of one node.
#[derive(Debug)]
pub(crate) struct Sessions {
    id: NodeId,
    fingerprint: [u8; 32],
    limits: Limits,
    rng: fastrand::Rng,
    peers: BTreeMap<NodeName, PeerRecord>,
    connections: BTreeMap<ConnectionId, NodeName>,
    checks: BTreeMap<LivenessCheckId, NodeName>,
    /// Names of the peers without a session.
    without_session: BTreeSet<NodeName>,
    eviction_order: EvictionOrder,
    /// See [`Input::Unused`].
    unused: Option<(NodeName, SessionId)>,
    dials_due: BTreeSet<(Instant, NodeName)>,
    /// Highest number of sessions that this node ended with any one peer.
    max_ended: u64,
    last_id: u64,
    /// Number of closed connections. It orders the sessions by the time since which they are idle.
    closed_count: u64,
    is_stopping: bool,
    outputs: VecDeque<Output>,
}

/// State of one node name.
#[derive(Debug)]
struct PeerRecord {
    /// Generation and key fingerprint of the last accepted handshake.
    generation: Option<(u64, [u8; 32])>,
    /// Number of sessions with the peer that this node has ended.
    ended: u64,
    /// The peer's count of ended sessions, as last received.
    seen_ended: u64,
    session: Option<SessionRecord>,
    connections: Vec<ConnectionRecord>,
    is_dial_requested: bool,
    failures: u32,
    dial_after: Option<Instant>,
    not_dialable: bool,
    check: Option<LivenessCheck>,
}

#[derive(Debug)]
struct SessionRecord {
    id: SessionId,
    is_up: bool,
    /// `disconnect` was called while the last connection was already closing for another reason.
    is_disconnecting: bool,
    /// Value of `closed_count` when the last established connection closed. `None` if the session is not idle.
    idle_since: Option<u64>,
    /// Network source of the peer's last HELLO.
    source: Source,
}

#[derive(Debug)]
struct ConnectionRecord {
    id: ConnectionId,
    /// This node dialled the connection.
    is_outgoing: bool,
    state: State,
    /// Certificate from the peer's handshake: see [`VerifiedPeer::certificate`].
    certificate: [u8; 32],
    /// The credentials of one side have changed since the handshake. The connection is used until its replacement is
    /// up.
    is_outdated: bool,
    /// The packets pass through a relay.
    is_relayed: bool,
    /// The dial may replace a relayed connection. Its failure does not count, and no other dial waits for it.
    is_optional: bool,
}

impl ConnectionRecord {
    fn new(id: ConnectionId, is_outgoing: bool, state: State) -> Self {
        Self { id, is_outgoing, state, certificate: [0; 32], is_outdated: false, is_relayed: false, is_optional: false }
    }

    /// Whether this connection is closing, outdated or an optional dial, and so does not prevent a new dial.
    fn needs_replacement(&self) -> bool {
        match self.state {
            State::Dialling => self.is_optional,
            State::Accepted { .. } => false,
            State::Up => self.is_outdated,
            State::Stopping => true,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Dialling,
    /// Accepted and waiting for HELLO_ACK, with the session counts at that time.
    Accepted {
        ended: u64,
        seen_ended: u64,
        peer: Box<VerifiedPeer>,
    },
    Up,
    Stopping,
}

#[derive(Debug)]
struct LivenessCheck {
    /// The generation that is checked.
    old: OldGeneration,
    newcomers: Vec<Newcomer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OldGeneration {
    /// A generation with a session.
    Connected((u64, [u8; 32])),
    /// A generation known only from reports of other nodes.
    Reported(u64),
}

impl OldGeneration {
    fn generation(self) -> u64 {
        match self {
            Self::Connected((generation, _)) | Self::Reported(generation) => generation,
        }
    }
}

/// A connection that waits to be accepted. It may belong to another generation of a known name.
#[derive(Debug)]
struct Newcomer {
    connection: ConnectionId,
    role: HandshakeRole,
    peer: Box<VerifiedPeer>,
    reported: Option<ReportedGeneration>,
}

/// Maximum number of connections per peer, including closing ones. A correct peer has two after simultaneous dials, and
/// the ones that a network failure left behind.
const MAX_CONNECTIONS: usize = 16;

/// Maximum number of connections that wait for one liveness check.
const MAX_NEWCOMERS: usize = 4;

/// Number of sessions of the largest source that are searched for an unused one, newest first.
const MAX_NEWEST_CANDIDATES: usize = 16;

impl Sessions {
    /// Creates the state of a node with this identity. `seed` seeds the jitter of the backoff.
    pub(crate) fn new(id: NodeId, fingerprint: [u8; 32], limits: Limits, seed: u64) -> Self {
        Self {
            id,
            fingerprint,
            limits,
            rng: fastrand::Rng::with_seed(seed),
            peers: BTreeMap::new(),
            connections: BTreeMap::new(),
            checks: BTreeMap::new(),
            without_session: BTreeSet::new(),
            eviction_order: EvictionOrder::default(),
            unused: None,
            dials_due: BTreeSet::new(),
            max_ended: 0,
            last_id: 1,
            closed_count: 0,
            is_stopping: false,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the id for an incoming connection whose peer is not known yet.
    pub(crate) fn next_connection_id(&mut self) -> ConnectionId {
        ConnectionId(self.allocate_id())
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.dials_due.first().map(|(due, _)| *due)
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        while let Some((due, peer)) = self.dials_due.pop_first() {
            if due > now {
                self.dials_due.insert((due, peer));
                return;
            }
            if self.peers.get(&peer).is_some_and(|record| record.is_dial_requested) {
                self.connect(peer, false, now);
            }
        }
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::Connect { peer, urgent } => self.connect(peer, urgent, now),
            Input::ConnectLater { peer } => self.connect_later(peer, now),
            Input::Unused { session } => self.unused = session,
            Input::HelloReceived { connection, role, peer, reported } => {
                self.resolve_generations(Newcomer { connection, role, peer, reported })
            }
            Input::Ready { connection } => self.on_ready(connection, now),
            Input::Stopping { connection } => self.on_stopping(connection),
            Input::Closed { connection, code } => self.on_closed(connection, code, now),
            Input::CheckFinished { check, alive } => self.on_check_finished(check, alive),
            Input::ConnectRelayed { peer, relays } => self.connect_relayed(peer, relays),
            Input::Disconnect { peer } => self.disconnect(&peer),
            Input::Outdated { connection } => self.on_outdated(connection, now),
            Input::Upgrade { peer, candidates } => self.upgrade(peer, Some(candidates)),
            Input::Redial { peer } => self.upgrade(peer, None),
            Input::GenerationEnded { node, reason } => self.on_generation_ended(&node, reason),
            Input::Shutdown => self.shutdown(),
        }
    }

    pub(crate) fn session_of(&self, peer: &NodeName) -> Option<SessionId> {
        Some(self.peers.get(peer)?.session.as_ref()?.id)
    }

    /// Whether another session must end before one with this peer can start.
    pub(crate) fn is_full_for(&self, peer: &NodeName) -> bool {
        let has_session = self.peers.get(peer).is_some_and(|record| record.session.is_some());
        !has_session && self.peers.len() - self.without_session.len() >= self.limits.max_peers
    }

    /// Returns the sessions that may end to make room for a new peer, in order of preference.
    ///
    /// Idle sessions come first, ordered by the number of sessions of their source and then by idle time. The newest
    /// sessions of the largest source follow.
    pub(crate) fn replaceable(&self) -> impl Iterator<Item = (&NodeName, SessionId)> {
        let idle = self.eviction_order.idle().filter(|name| self.is_without_connection(name));
        let newest = self.eviction_order.largest().take(MAX_NEWEST_CANDIDATES);
        idle.chain(newest).filter_map(|name| Some((name, self.session_of(name)?)))
    }

    fn is_without_connection(&self, name: &NodeName) -> bool {
        self.peers.get(name).is_some_and(|record| record.connections.is_empty() && !record.is_dial_requested)
    }

    /// Records whether a peer cannot be dialled, from the membership list. A handshake with the peer also shows it.
    pub(crate) fn set_outbound_only(&mut self, peer: &NodeName, is_outbound_only: bool, now: Instant) {
        if !is_outbound_only && !self.peers.contains_key(peer) {
            return;
        }
        let record = self.record_mut(peer);
        let was_dialable = !std::mem::replace(&mut record.not_dialable, is_outbound_only);
        if was_dialable && is_outbound_only && record.is_dial_requested {
            // The dial started before the member was known.
            let dials = record.connections.iter_mut().filter(|connection| connection.state == State::Dialling);
            dials.for_each(|dial| dial.is_optional = true);
            self.connect(peer.clone(), true, now);
        }
    }

    /// Returns whether an operation waits for a connection to this peer.
    pub(crate) fn is_dial_requested(&self, peer: &NodeName) -> bool {
        self.peers.get(peer).is_some_and(|record| record.is_dial_requested)
    }

    /// Returns the fingerprint of a node, if this node has a session with it.
    pub(crate) fn fingerprint_of(&self, node: &NodeId) -> Option<[u8; 32]> {
        let record = self
            .peers
            .get(node.name())
            .filter(|record| record.session.as_ref().is_some_and(|session| session.is_up))?;
        record.generation.filter(|(generation, _)| *generation == node.born()).map(|(_, fingerprint)| fingerprint)
    }

    fn allocate_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the record of a name, and creates it if necessary. At the limit, an unused record is removed first.
    fn record_mut(&mut self, name: &NodeName) -> &mut PeerRecord {
        if !self.peers.contains_key(name) {
            if self.peers.len() >= self.limits.max_remembered
                && let Some(idle) = self.without_session.iter().find(|name| self.peers[*name].is_idle()).cloned()
            {
                self.peers.remove(&idle);
                self.without_session.remove(&idle);
            }
            self.without_session.insert(name.clone());
        }
        self.peers.entry(name.clone()).or_insert(PeerRecord {
            generation: None,
            ended: self.max_ended,
            seen_ended: 0,
            session: None,
            connections: Vec::new(),
            is_dial_requested: false,
            failures: 0,
            dial_after: None,
            not_dialable: false,
            check: None,
        })
    }

    fn connect(&mut self, peer: NodeName, urgent: bool, now: Instant) {
        if self.is_stopping || peer == *self.id.name() {
            return;
        }
        let record = self.record_mut(&peer);
        let is_connected =
            record.connections.iter().any(|connection| connection.state == State::Up && !connection.is_outdated);
        if is_connected {
            return;
        }
        record.is_dial_requested = true;
        let is_connecting = record.connections.iter().any(|connection| !connection.needs_replacement());
        if is_connecting {
            return;
        }
        if record.not_dialable {
            record.is_dial_requested = false;
            self.outputs.push_back(Output::NotDialable { peer });
            return;
        }
        if let Some(after) = record.dial_after
            && !urgent
            && after > now
        {
            self.dials_due.insert((after, peer));
            return;
        }
        let connection = ConnectionId(self.allocate_id());
        let record = self.record_mut(&peer);
        record.connections.push(ConnectionRecord::new(connection, true, State::Dialling));
        let counters = record.counters();
        self.connections.insert(connection, peer.clone());
        self.outputs.push_back(Output::Dial { connection, peer, counters });
    }

    fn connect_later(&mut self, peer: NodeName, now: Instant) {
        let record = self.record_mut(&peer);
        record.is_dial_requested = true;
        let due = match record.dial_after.filter(|after| *after > now) {
            Some(after) => after,
            None => self.back_off(&peer, now),
        };
        self.dials_due.insert((due, peer));
    }

    /// Counts a failure, and returns the time of the next attempt.
    fn back_off(&mut self, name: &NodeName, now: Instant) -> Instant {
        let Limits { min_backoff, max_backoff, .. } = self.limits;
        let jitter = 0.5 + self.rng.f64() / 2.0;
        let record = self.record_mut(name);
        record.failures = record.failures.saturating_add(1);
        let factor = 1u32 << record.failures.saturating_sub(1).min(16);
        *record.dial_after.insert(now + min_backoff.saturating_mul(factor).min(max_backoff).mul_f64(jitter))
    }

    fn upgrade(&mut self, peer: NodeName, candidates: Option<Candidates>) {
        let connection = ConnectionId(self.allocate_id());
        let Some(record) = self.peers.get_mut(&peer) else { return };
        // Dials with a long timeout must leave room for the connections of the peer.
        let has_room = record.connections.len() < MAX_CONNECTIONS / 2;
        if self.is_stopping || !has_room || !record.connections.iter().any(|connection| connection.state == State::Up) {
            return;
        }
        record
            .connections
            .push(ConnectionRecord { is_optional: true, ..ConnectionRecord::new(connection, true, State::Dialling) });
        let counters = record.counters();
        self.connections.insert(connection, peer.clone());
        self.outputs.push_back(match candidates {
            Some(candidates) => Output::DialCandidates { connection, peer, counters, candidates },
            None => Output::Dial { connection, peer, counters },
        });
    }

    fn connect_relayed(&mut self, peer: NodeId, relays: Vec<NodeName>) {
        let connection = ConnectionId(self.allocate_id());
        let is_stopping = self.is_stopping;
        let record = self.record_mut(peer.name());
        let is_direct_dial = |other: &ConnectionRecord| other.state == State::Dialling && !other.is_relayed;
        if is_stopping || !record.connections.iter().all(|other| other.needs_replacement() || is_direct_dial(other)) {
            return;
        }
        record.is_dial_requested = true;
        let dial = ConnectionRecord::new(connection, true, State::Dialling);
        record.connections.push(ConnectionRecord { is_relayed: true, ..dial });
        let counters = record.counters();
        self.connections.insert(connection, peer.name().clone());
        self.outputs.push_back(Output::DialRelayed { connection, peer, counters, relays });
    }

    fn reject(&mut self, connection: ConnectionId, rejection: impl Into<Rejection>) {
        self.outputs.push_back(Output::Reject { connection, rejection: rejection.into() });
    }

    /// Admits or rejects a connection, or parks it until another generation of its name has been checked.
    fn resolve_generations(&mut self, newcomer: Newcomer) {
        let Newcomer { connection, role, ref peer, reported } = newcomer;
        if self.is_stopping {
            return self.reject(connection, CloseCode::SHUTDOWN);
        }
        if role == HandshakeRole::Dialler && !self.connections.contains_key(&connection) {
            // The dial was cancelled before it completed.
            return self.reject(connection, CloseCode::STALE_SESSION);
        }
        if peer.id.name() == self.id.name() {
            if peer.id == self.id && peer.fingerprint == self.fingerprint {
                return self.reject(connection, CloseCode::TO_SELF);
            }
            self.reject(connection, CloseCode::NAME_IN_USE);
            return self
                .outputs
                .push_back(Output::DuplicateRejected { live: self.id.clone(), rejected: peer.id.clone() });
        }
        let next_check = LivenessCheckId(self.allocate_id());
        let own_generation = self.id.born();
        if self.is_full_for(peer.id.name()) && self.session_to_end_for(peer.source).is_none() {
            return self.reject(connection, CloseCode::LIMIT_REACHED);
        }
        let record = self.record_mut(peer.id.name());
        let generation = (peer.id.born(), peer.fingerprint);
        let active =
            record.connections.iter().find(|connection| connection.state == State::Up).map(|connection| connection.id);
        let is_up = record.session.as_ref().is_some_and(|session| session.is_up);
        // A completed handshake takes precedence over reports of other nodes.
        let other_reported = reported.filter(|reported| !is_up && reported.generation != generation.0);
        let previous = record.generation.filter(|previous| *previous != generation);
        let is_checking = previous.is_some() && record.check.is_some();
        let old = match (previous, other_reported) {
            (Some(previous), _) if is_up || is_checking => Some(OldGeneration::Connected(previous)),
            (_, Some(reported)) if reported.is_live => Some(OldGeneration::Reported(reported.generation)),
            _ => None,
        };
        // A dial that reached another generation, while no connection to the old one is up, is itself the liveness
        // check.
        let is_checked_by_dial = role == HandshakeRole::Dialler && active.is_none();
        if let Some(old) = old.filter(|_| !is_checked_by_dial) {
            let name = peer.id.name().clone();
            let is_new = record.check.is_none();
            let counters = record.counters();
            let check = record.check.get_or_insert(LivenessCheck { old, newcomers: Vec::new() });
            if check.newcomers.len() >= MAX_NEWCOMERS {
                return self.reject(connection, CloseCode::LIMIT_REACHED);
            }
            check.newcomers.push(newcomer);
            if is_new {
                let old = NodeId::new(name.clone(), old.generation());
                self.checks.insert(next_check, name);
                self.outputs.push_back(Output::Check { check: next_check, old, connection: active, counters });
            }
            return;
        }
        // The running process may have the lower generation, because its clock may have been set back.
        if previous.is_some() {
            let name = peer.id.name().clone();
            let seen_ended = peer.counters.ended;
            self.end_session(&name, DisconnectReason::Superseded, false);
            let record = self.record_mut(&name);
            record.generation = Some(generation);
            record.seen_ended = seen_ended;
        }
        self.admit(connection, role, newcomer.peer, own_generation);
    }

    /// Compares the session counts, after the generation of the peer is settled.
    fn admit(&mut self, connection: ConnectionId, role: HandshakeRole, peer: Box<VerifiedPeer>, own_generation: u64) {
        let name = peer.id.name().clone();
        let record = self.record_mut(&name);
        let peer_counters = peer.counters;
        let knows_own_generation = peer_counters.known_generation == own_generation;
        if record.generation.is_none() {
            record.generation = Some((peer.id.born(), peer.fingerprint));
            record.seen_ended = peer_counters.ended;
        }
        // A peer whose count is lower than the last one received uses a connection from before the end of a session.
        if peer_counters.ended < record.seen_ended {
            return self.reject(connection, CloseCode::STALE_SESSION);
        }
        if role == HandshakeRole::Dialler && (!knows_own_generation || peer_counters.seen_ended != record.ended) {
            // This side ended a session after it had sent its HELLO, or the peer expects another generation.
            return self.reject(connection, CloseCode::STALE_SESSION);
        }
        if peer_counters.ended > record.seen_ended {
            record.seen_ended = peer_counters.ended;
            self.end_session(&name, DisconnectReason::EndedByPeer, false);
        }
        let next_session = SessionId(self.allocate_id());
        if role == HandshakeRole::Responder && self.record_mut(&name).connections.len() >= MAX_CONNECTIONS {
            return self.reject(connection, CloseCode::LIMIT_REACHED);
        }
        // This check comes last, so that no session ends for a peer that is then rejected.
        if self.is_full_for(&name) {
            let Some(ended) = self.session_to_end_for(peer.source) else {
                return self.reject(connection, CloseCode::LIMIT_REACHED);
            };
            self.end_session(&ended, DisconnectReason::LimitReached, true);
        }
        let record = self.record_mut(&name);
        record.not_dialable = peer.flags.not_dialable;
        let source = peer.source;
        let session = record.session.get_or_insert(SessionRecord {
            id: next_session,
            is_up: false,
            is_disconnecting: false,
            idle_since: None,
            source,
        });
        let session = session.id;
        let counters = record.counters();
        let certificate = peer.certificate;
        let is_relayed = peer.source.is_relayed();
        let state = State::Accepted { ended: record.ended, seen_ended: record.seen_ended, peer };
        match record.connections.iter_mut().find(|entry| entry.id == connection) {
            Some(entry) => (entry.state, entry.certificate, entry.is_relayed) = (state, certificate, is_relayed),
            None => record.connections.push(ConnectionRecord {
                certificate,
                is_relayed,
                ..ConnectionRecord::new(connection, role == HandshakeRole::Dialler, state)
            }),
        }
        self.without_session.remove(&name);
        self.update_session(&name, |session| session.source = source);
        self.connections.insert(connection, name);
        self.outputs.push_back(Output::Accept { connection, session, counters });
    }

    fn on_ready(&mut self, connection: ConnectionId, now: Instant) {
        let Some(name) = self.connections.get(&connection).cloned() else { return };
        let own_is_greater = *self.id.name() > name;
        let record = self.record_mut(&name);
        let ended = record.ended;
        let seen_ended = record.seen_ended;
        let Some(entry) = record.connections.iter_mut().find(|entry| entry.id == connection) else { return };
        let State::Accepted { ended: ended_at_accept, seen_ended: seen_at_accept, peer } = entry.state.clone() else {
            return;
        };
        let is_same_generation = record.generation == Some((peer.id.born(), peer.fingerprint));
        let is_current = is_same_generation && (ended, seen_ended) == (ended_at_accept, seen_at_accept);
        let Some(session) = record.session.as_ref().filter(|_| is_current) else {
            // The session for which this connection was accepted has ended since.
            self.outputs.push_back(Output::Close { connection, code: CloseCode::STALE_SESSION });
            return self.on_closed(connection, Some(CloseCode::STALE_SESSION), now);
        };
        entry.state = State::Up;
        let session_id = session.id;
        let is_first = !session.is_up;
        record.is_dial_requested = false;
        record.failures = 0;
        record.dial_after = None;
        // If the peer's certificate has changed, this connection replaces those with the old one.
        for other in record.connections.iter_mut().filter(|other| other.id != connection && other.state == State::Up) {
            other.is_outdated |= other.certificate != peer.certificate;
        }
        // Both sides prefer a direct connection to a relayed one. After simultaneous dials, they keep the connection
        // dialled by the node with the greater name. Of two connections dialled by the same side, they keep the later
        // one.
        let best = record
            .connections
            .iter()
            .filter(|connection| connection.state == State::Up)
            .max_by_key(|connection| {
                (
                    !connection.is_outdated,
                    !connection.is_relayed,
                    connection.is_outgoing == own_is_greater,
                    connection.id,
                )
            })
            .map(|connection| connection.id);
        let duplicates: Vec<_> = record
            .connections
            .iter_mut()
            .filter(|connection| connection.state == State::Up && Some(connection.id) != best)
            .map(|connection| {
                connection.state = State::Stopping;
                connection.id
            })
            .collect();
        self.update_session(&name, |session| (session.is_up, session.idle_since) = (true, None));
        if is_first {
            self.outputs.push_back(Output::SessionUp { session: session_id, peer });
        }
        if let Some(best) = best {
            self.outputs.push_back(Output::Activate { session: session_id, connection: best });
        }
        for connection in duplicates {
            self.outputs.push_back(Output::Stop { connection, code: CloseCode::DUPLICATE_CONNECTION });
        }
    }

    fn on_outdated(&mut self, connection: ConnectionId, now: Instant) {
        let Some(name) = self.connections.get(&connection).cloned() else { return };
        let record = self.record_mut(&name);
        let not_dialable = record.not_dialable;
        let Some(entry) =
            record.connections.iter_mut().find(|entry| entry.id == connection && entry.state == State::Up)
        else {
            return;
        };
        if not_dialable {
            // The peer dials again itself when it has no connection.
            entry.state = State::Stopping;
            return self.outputs.push_back(Output::Stop { connection, code: CloseCode::CREDENTIALS_CHANGED });
        }
        entry.is_outdated = true;
        self.connect(name, true, now);
    }

    fn on_stopping(&mut self, connection: ConnectionId) {
        let Some(name) = self.connections.get(&connection).cloned() else { return };
        let record = self.record_mut(&name);
        if let Some(entry) =
            record.connections.iter_mut().find(|entry| entry.id == connection && entry.state == State::Up)
        {
            entry.state = State::Stopping;
        }
    }

    fn on_closed(&mut self, connection: ConnectionId, code: Option<CloseCode>, now: Instant) {
        for name in self.checks.values() {
            if let Some(check) = self.peers.get_mut(name).and_then(|record| record.check.as_mut()) {
                check.newcomers.retain(|newcomer| newcomer.connection != connection);
            }
        }
        let Some(name) = self.connections.get(&connection).cloned() else { return };
        let Some(entry) = self.remove_connection(&name, connection) else { return };
        let is_stopping = self.is_stopping;
        self.closed_count += 1;
        let order = self.closed_count;
        let record = self.record_mut(&name);
        match entry.state {
            State::Dialling | State::Accepted { .. } => {
                if entry.is_outgoing && !entry.is_optional {
                    self.on_dial_failed(&name, connection, code, now);
                } else if record.is_dial_requested {
                    self.connect(name.clone(), false, now);
                }
                self.remove_unestablished_session(&name);
            }
            State::Up | State::Stopping => {
                let is_superseded = record.has_newer_generation();
                if entry.is_outdated && record.connections.iter().all(ConnectionRecord::needs_replacement) {
                    // A replacement is needed only if an operation requests it.
                    record.is_dial_requested = false;
                }
                match code {
                    Some(code) if code.keeps_session() => {
                        if record.session.as_ref().is_some_and(|session| session.is_disconnecting) {
                            return self.end_session(&name, DisconnectReason::Disconnected, true);
                        }
                        // A closing connection may still deliver data of the session.
                        let has_no_connection = !record
                            .connections
                            .iter()
                            .any(|connection| matches!(connection.state, State::Up | State::Stopping));
                        if let Some(session) = record.session.as_ref().filter(|_| has_no_connection) {
                            let session = session.id;
                            self.update_session(&name, |session| session.idle_since = Some(order));
                            self.outputs.push_back(Output::SessionIdle { session, peer: name });
                        }
                    }
                    _ if is_stopping => self.end_session(&name, DisconnectReason::Shutdown, true),
                    // A restarted node resets the connections of its previous generation, perhaps before the liveness
                    // check ends.
                    None | Some(CloseCode::LIVENESS_TIMEOUT) if is_superseded => {
                        self.end_session(&name, DisconnectReason::Superseded, true)
                    }
                    code => self.end_session(&name, disconnect_reason(code), true),
                }
            }
        }
    }

    /// Starts the backoff. A dial that failed only because the session counts or the generation had changed is repeated
    /// at once. So is one whose HELLO exchange was too slow, if a session depends on it: the peer is reachable.
    fn on_dial_failed(&mut self, name: &NodeName, connection: ConnectionId, code: Option<CloseCode>, now: Instant) {
        let record = self.record_mut(name);
        let is_needed = record.is_dial_requested && record.session.as_ref().is_some_and(|session| session.is_up);
        let is_transient =
            code == Some(CloseCode::STALE_SESSION) || is_needed && code == Some(CloseCode::HELLO_TIMEOUT);
        if is_transient && record.failures == 0 {
            if record.is_dial_requested {
                record.failures = 1;
                self.connect(name.clone(), true, now);
            }
            return;
        }
        let dial_after = self.back_off(name, now);
        let record = self.record_mut(name);
        if record.is_dial_requested
            && record.connections.iter().any(|connection| connection.state == State::Up && connection.is_outdated)
        {
            // The old connection stays in use, because the peer may come to trust the new credentials.
            self.dials_due.insert((dial_after, name.clone()));
            return;
        }
        // An incoming connection from the peer may still come up. Otherwise the pending operations fail, and later ones
        // wait for the next dial.
        if record.connections.iter().all(|connection| connection.state == State::Stopping) {
            record.is_dial_requested = false;
            let has_no_connection = record.connections.is_empty();
            self.outputs.push_back(Output::DialFailed { connection, peer: name.clone() });
            if has_no_connection {
                // The session has no connection and the peer is unreachable, so the last messages may be lost.
                let reason =
                    if self.is_stopping { DisconnectReason::Shutdown } else { DisconnectReason::ConnectionLost };
                self.end_session(name, reason, true);
            }
        }
    }

    fn on_check_finished(&mut self, check: LivenessCheckId, alive: bool) {
        let Some(name) = self.checks.remove(&check) else { return };
        let record = self.record_mut(&name);
        let Some(check) = record.check.take() else { return };
        // The result applies to the generation that was checked, which may have been replaced since.
        let is_current = match check.old {
            OldGeneration::Connected(old) => record.generation == Some(old),
            OldGeneration::Reported(_) => !record.session.as_ref().is_some_and(|session| session.is_up),
        };
        if is_current && !alive {
            self.end_session(&name, DisconnectReason::Superseded, true);
        }
        let old = check.old.generation();
        for mut newcomer in check.newcomers {
            let is_checked_generation =
                matches!(check.old, OldGeneration::Reported(_)) && newcomer.peer.id.born() == old;
            if is_current && alive && !is_checked_generation {
                // A node with an earlier generation has been superseded. The reason carries the live generation to it.
                let is_earlier = newcomer.peer.id.born() < old;
                let reason = if is_earlier { old.to_be_bytes().to_vec() } else { Vec::new() };
                self.reject(newcomer.connection, Rejection { code: CloseCode::NAME_IN_USE, reason });
                let live = NodeId::new(name.clone(), old);
                self.outputs.push_back(Output::DuplicateRejected { live, rejected: newcomer.peer.id });
                continue;
            }
            // Each waiting connection causes at most one check of a reported generation.
            if let Some(reported) = newcomer.reported.as_mut().filter(|reported| reported.generation == old) {
                reported.is_live = false;
            }
            self.resolve_generations(newcomer);
        }
    }

    fn disconnect(&mut self, peer: &NodeName) {
        let Some(record) = self.peers.get_mut(peer) else { return };
        record.is_dial_requested = false;
        let was_stopping = record.connections.iter().any(|connection| connection.state == State::Stopping);
        let mut was_up = false;
        for connection in &mut record.connections {
            match connection.state {
                State::Up => {
                    connection.state = State::Stopping;
                    was_up = true;
                    self.outputs.push_back(Output::Stop { connection: connection.id, code: CloseCode::NORMAL });
                }
                State::Stopping => {}
                State::Dialling | State::Accepted { .. } => {
                    self.outputs.push_back(Output::Close { connection: connection.id, code: CloseCode::NORMAL });
                }
            }
        }
        match &mut record.session {
            Some(session) if was_up || was_stopping => session.is_disconnecting = true,
            _ => self.end_session(peer, DisconnectReason::Disconnected, true),
        }
    }

    fn on_generation_ended(&mut self, node: &NodeId, reason: DisconnectReason) {
        let record = self.peers.get(node.name()).and_then(|record| record.generation);
        if record.is_some_and(|(generation, _)| generation == node.born()) {
            self.end_session(node.name(), reason, true);
        }
    }

    fn shutdown(&mut self) {
        self.is_stopping = true;
        for record in self.peers.values_mut() {
            record.is_dial_requested = false;
            for connection in &mut record.connections {
                let id = connection.id;
                self.outputs.push_back(match connection.state {
                    State::Up | State::Stopping => Output::Stop { connection: id, code: CloseCode::SHUTDOWN },
                    State::Dialling | State::Accepted { .. } => {
                        Output::Close { connection: id, code: CloseCode::SHUTDOWN }
                    }
                });
            }
        }
    }

    /// Ends the session of a name, if there is one, and closes its connections. `is_counted` raises this side's count.
    fn end_session(&mut self, name: &NodeName, reason: DisconnectReason, is_counted: bool) {
        let Some(record) = self.peers.get_mut(name) else { return };
        let Some(session) = record.session.take() else { return };
        if !session.is_up {
            // Nothing was sent in this session, so the counts stay unchanged and its connections remain valid.
            record.session = Some(session);
            return;
        }
        self.without_session.insert(name.clone());
        self.eviction_order.remove(&session);
        // The user requested the end, so this remains the reason even if the connection was lost afterwards.
        let reason = if session.is_disconnecting { DisconnectReason::Disconnected } else { reason };
        if is_counted {
            record.ended += 1;
            self.max_ended = self.max_ended.max(record.ended);
        }
        let established: Vec<_> = record
            .connections
            .extract_if(.., |connection| matches!(connection.state, State::Up | State::Stopping))
            .map(|connection| connection.id)
            .collect();
        for connection in established {
            self.connections.remove(&connection);
            self.outputs.push_back(Output::Close { connection, code: CloseCode::STALE_SESSION });
        }
        let generation = record.generation.map_or(0, |(generation, _)| generation);
        let peer = NodeId::new(name.clone(), generation);
        self.outputs.push_back(Output::SessionEnded { session: session.id, peer, reason });
    }

    /// Changes the session of a name, and its place in the order of eviction.
    fn update_session(&mut self, name: &NodeName, update: impl FnOnce(&mut SessionRecord)) {
        let Some(session) = self.peers.get_mut(name).and_then(|record| record.session.as_mut()) else { return };
        self.eviction_order.remove(session);
        update(session);
        self.eviction_order.insert(name, session);
    }

    /// Returns the peer whose session must end to make room for a new peer from this source, if there is one.
    ///
    /// A session that is connected or in use ends only if its source has at least two more sessions than the source of
    /// the new peer. Thus one host cannot take all sessions by using many names.
    fn session_to_end_for(&self, source: Source) -> Option<NodeName> {
        let unused = self.unused.as_ref().filter(|(name, id)| self.session_of(name) == Some(*id)).map(|(name, _)| name);
        if self.eviction_order.has_larger_source_than(source) {
            unused.or_else(|| self.eviction_order.largest().next()).cloned()
        } else {
            unused.filter(|name| self.is_without_connection(name)).cloned()
        }
    }

    /// Removes a session that was never established once its connections are closed.
    fn remove_unestablished_session(&mut self, name: &NodeName) {
        let record = self.record_mut(name);
        if record.connections.is_empty() && record.session.take_if(|session| !session.is_up).is_some() {
            self.without_session.insert(name.clone());
        }
    }

    fn remove_connection(&mut self, name: &NodeName, connection: ConnectionId) -> Option<ConnectionRecord> {
        self.connections.remove(&connection)?;
        let record = self.peers.get_mut(name)?;
        let at = record.connections.iter().position(|entry| entry.id == connection)?;
        Some(record.connections.remove(at))
    }
}

impl PeerRecord {
    fn counters(&self) -> SessionCounters {
        SessionCounters {
            known_generation: self.generation.map_or(0, |(generation, _)| generation),
            ended: self.ended,
            seen_ended: self.seen_ended,
        }
    }

    /// Whether a later generation of the name waits to be accepted.
    fn has_newer_generation(&self) -> bool {
        let (Some((generation, _)), Some(check)) = (self.generation, &self.check) else { return false };
        check.newcomers.iter().any(|newcomer| newcomer.peer.id.generation() > generation)
    }

    fn is_idle(&self) -> bool {
        self.session.is_none() && self.connections.is_empty() && !self.is_dial_requested && self.check.is_none()
    }
}

fn disconnect_reason(code: Option<CloseCode>) -> DisconnectReason {
    match code {
        Some(CloseCode::SHUTDOWN) => DisconnectReason::Left,
        Some(CloseCode::NORMAL) => DisconnectReason::Disconnected,
        Some(CloseCode::STALE_SESSION) => DisconnectReason::EndedByPeer,
        Some(CloseCode::LIMIT_REACHED | CloseCode::TOO_SLOW) => DisconnectReason::LimitReached,
        Some(CloseCode::TRUST_CHANGED) => DisconnectReason::TrustChanged,
        None | Some(CloseCode::LIVENESS_TIMEOUT) => DisconnectReason::ConnectionLost,
        Some(_) => DisconnectReason::ProtocolViolation,
    }
}

#[cfg(test)]
mod tests;
