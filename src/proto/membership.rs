//! Membership list and failure detection.
//!
//! Implements SWIM (Das, Gupta, Motivala, DSN 2002) with Lifeguard (Dadgar, Phillips, Currey, 2017) over authenticated
//! connections. Each member probes one other member per interval and piggybacks updates on its packets. Syncs on
//! streams repair lost updates. Connections are evidence too: a finished handshake counts as an ack, and a lost
//! connection triggers a probe.
//!
//! | Module | Content |
//! |---|---|
//! | `probe`, `probe_order` | failure detection; order of probes |
//! | `neighbours` | the members that a node of a large cluster probes and gossips to |
//! | `suspicion` | time to refute a suspicion |
//! | `servers` | failure detection while clients vanish |
//! | `ports` | members whose host reports a closed port |
//! | `merge` | precedence of reports about members |
//! | `dissemination`, `publications` | queue of updates to send; values of applications |
//! | `sync` | comparison and repair of membership lists |
//! | `leave` | departure of this node, and of its peers |
//! | `capacity` | room in the membership list |
//! | `relays`, `search` | connections of outbound-only nodes; relays for a failed path |
//! | `table`, `member` | members and their digests; their public types |

mod capacity;
mod dissemination;
mod leave;
pub(crate) mod member;
pub(crate) mod merge;
mod neighbours;
mod ports;
mod probe;
pub(crate) mod probe_order;
pub(crate) mod publications;
mod relays;
mod search;
mod servers;
mod suspicion;
mod sync;
mod table;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use self::capacity::SessionsRequest;
use self::dissemination::UpdateQueue;
use self::leave::Departure;
pub(crate) use self::member::{Member, MemberChange, MemberState, MembershipStats};
use self::neighbours::Neighbours;
pub(crate) use self::ports::PortEvent;
use self::ports::Ports;
use self::probe::{ForwardedProbe, Probe};
use self::probe_order::ProbeOrder;
use self::publications::SeenNumbers;
use self::search::Searches;
use self::suspicion::Suspicions;
use self::sync::{SyncBudget, SyncExchange};
use self::table::{MemberIdentity, Record, Slot, Table};
use crate::config::Config;
use crate::id::{NodeId, NodeName};
use crate::proto::rendezvous::MAX_SMALL_CLUSTER;
use crate::wire::NodeFlags;
use crate::wire::membership::Published;
pub(crate) use crate::wire::membership::{MAX_MEMBER_METADATA_SIZE, MAX_PUBLICATION_SIZE, MAX_TOPIC_LEN};
use crate::wire::membership::{ShortId, SwimFrame, read};

/// Parameters of the membership protocol. All come from `Config`, except for three that only tests and measurements
/// change: `max_small_cluster`, `lifeguard` and `requires_suspicion_before_death`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Params {
    pub(crate) probe_interval: Duration,
    pub(crate) probe_timeout: Duration,
    /// Additional time for a probe that has to dial.
    pub(crate) dial_allowance: Duration,
    /// Number of members ("helpers") that probe an unresponsive member on behalf of this node.
    pub(crate) indirect_probes: usize,
    /// Maximum health score. Intervals grow up to `max_health_score + 1` times their length.
    pub(crate) max_health_score: u32,
    pub(crate) suspicion_multiplier: u32,
    pub(crate) max_suspicion_multiplier: u32,
    /// Number of confirmations that shorten a suspicion to its minimum.
    pub(crate) suspicion_confirmations: usize,
    pub(crate) retransmit_multiplier: u32,
    pub(crate) gossip_interval: Duration,
    pub(crate) gossip_fanout: usize,
    /// Time for which dead members still receive gossip, so that they can refute their death.
    pub(crate) gossip_to_dead_time: Duration,
    pub(crate) sync_interval: Duration,
    /// Interval between attempts to dial dead members, which may only have been partitioned.
    pub(crate) reconnect_interval: Duration,
    /// Time for which dead and departed members are remembered.
    pub(crate) dead_retention: Duration,
    /// Number of connections that an outbound-only node keeps open.
    pub(crate) kept_connections: usize,
    pub(crate) max_members: usize,
    /// Maximum number of queued publications. A quarter of it is available to this node's own.
    pub(crate) max_publications: usize,
    /// Number of members up to which a node probes all of them.
    pub(crate) max_small_cluster: usize,
    pub(crate) lifeguard: Lifeguard,
    /// Whether a death without a preceding suspicion only starts a suspicion, and whether a reported departure is
    /// checked with the member.
    pub(crate) requires_suspicion_before_death: bool,
}

impl From<&Config> for Params {
    fn from(config: &Config) -> Self {
        Self {
            probe_interval: config.membership.probe_interval,
            probe_timeout: config.membership.probe_timeout,
            dial_allowance: config.membership.dial_allowance,
            indirect_probes: config.membership.indirect_probes,
            max_health_score: config.membership.max_health_score,
            suspicion_multiplier: config.membership.suspicion_multiplier,
            max_suspicion_multiplier: config.membership.max_suspicion_multiplier,
            suspicion_confirmations: config.membership.suspicion_confirmations,
            retransmit_multiplier: config.membership.retransmit_multiplier,
            gossip_interval: config.membership.gossip_interval,
            gossip_fanout: config.membership.gossip_fanout,
            gossip_to_dead_time: config.membership.gossip_to_dead_time,
            sync_interval: config.membership.sync_interval,
            reconnect_interval: config.membership.reconnect_interval,
            dead_retention: config.membership.dead_retention,
            kept_connections: config.membership.kept_connections,
            max_members: config.membership.max_members,
            max_publications: config.membership.max_publications,
            max_small_cluster: MAX_SMALL_CLUSTER,
            lifeguard: Lifeguard { probe: true, suspicion: true, buddy: true },
            requires_suspicion_before_death: true,
        }
    }
}

/// The three extensions of Lifeguard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lifeguard {
    /// The health score scales the probe intervals and timeouts.
    pub(crate) probe: bool,
    /// Suspicions start with a long timeout, which confirmations shorten.
    pub(crate) suspicion: bool,
    /// Suspected members are notified first.
    pub(crate) buddy: bool,
}

/// Data that a node publishes about itself, in addition to its id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Profile {
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) flags: NodeFlags,
    pub(crate) metadata: Bytes,
}

/// Properties of the network path to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathInfo {
    pub(crate) rtt: Duration,
    /// The part of `rtt` that exceeds the least round trip, mostly because transfers fill a queue.
    pub(crate) queueing: Duration,
    /// Current maximum size of a datagram to the peer, in bytes.
    pub(crate) max_datagram: usize,
}

/// Reason why a peer has no connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DisconnectKind {
    /// Both sides agreed to close it, so the peer was alive at this moment.
    Idle,
    /// The peer left the cluster.
    Left,
    /// A user of either side requested it, or a limit was reached. It implies nothing about the peer.
    Requested,
    /// The connection failed or timed out, or a peer violated the protocol.
    Lost,
}

#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// A packet from a peer, received in a datagram or on a stream.
    Packet {
        from: NodeId,
        transport: Transport,
        path: PathInfo,
        packet: Bytes,
    },
    /// A connection to this generation of the peer is up.
    Connected {
        peer: NodeId,
        addresses: Vec<SocketAddr>,
        flags: NodeFlags,
        path: PathInfo,
    },
    /// The peer has no connection any more.
    Disconnected {
        peer: NodeId,
        reason: DisconnectKind,
    },
    /// A handshake was rejected because the list of this node or of the peer is full.
    NoRoom,
    /// A dial failed.
    DialFailed {
        peer: NodeName,
    },
    /// Data of the peer's application arrived at this time.
    PeerActive {
        peer: NodeId,
        at: Instant,
    },
    Port(PortEvent),
    SetMetadata {
        metadata: Bytes,
    },
    /// Publishes a value. Beyond the limit it is dropped and counted; check [`Membership::has_room`] first.
    Publish {
        topic: String,
        body: Published,
    },
    /// Announces that this node leaves. [`Output::LeaveSent`] follows.
    Leave,
    /// Declares that a dead member has left. Has no effect on a live or connected one.
    ForceLeave {
        member: NodeId,
    },
    /// Response to [`Output::Superseded`]: no other generation of this node is running.
    NotSuperseded,
}

/// Transport of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Datagram,
    /// On a stream: retransmitted until it arrives or the connection is lost.
    Stream,
}

/// Priority of a packet when not all packets can be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PacketPriority {
    /// Pings, acks and reports about the probed member.
    Probe,
    /// Updates and publications.
    Gossip,
    /// Syncs.
    Sync,
}

#[derive(Clone, Debug)]
pub(crate) enum Output {
    /// Sends a packet to a connected peer. It is dropped if the connection has been lost meanwhile.
    Send {
        to: NodeId,
        transport: Transport,
        priority: PacketPriority,
        packet: Bytes,
    },
    /// Requests a connection to this member at once. [`Input::Connected`] or [`Input::DialFailed`] follows.
    Dial {
        peer: NodeName,
    },
    Event(MemberChange),
    /// A publication, delivered once.
    Publication {
        from: NodeId,
        topic: String,
        body: Published,
    },
    /// Peers report a later generation of this node. The caller checks whether it is running.
    Superseded {
        by: NodeId,
    },
    /// The generation of this node has been raised.
    GenerationRaised {
        id: NodeId,
    },
    /// The leave message has been sent to peers.
    LeaveSent,
    /// [`Membership::own_relays`] has changed.
    RelaysChanged,
    /// A member has responded to the indirect probe of a helper that forwards packets.
    Reached {
        member: NodeId,
        relay: NodeId,
    },
    /// Requests a datagram to this address, which draws [`PortEvent::Closed`] if its port is closed.
    CheckPort(SocketAddr),
    /// The member that has just died had a closed port, so its process has ended.
    ProcessEnded(NodeId),
}

/// Membership state machine of one node.
#[derive(Debug)]
pub(crate) struct Membership {
    id: NodeId,
    own: Slot,
    params: Params,
    rng: fastrand::Rng,
    table: Table,
    peers: Peers,
    order: ProbeOrder,
    neighbours: Neighbours,
    probes: Vec<Probe>,
    /// Members that are probed out of turn as soon as another probe ends.
    urgent_probes: VecDeque<Slot>,
    forwarded_probes: Vec<ForwardedProbe>,
    searches: Searches,
    /// Members to which this outbound-only node keeps connections.
    own_relays: Vec<NodeName>,
    /// Cache of [`Membership::ranked_relays`], and the value of [`Table::changes`] for which it is valid.
    ranked_relays: Vec<NodeId>,
    ranked_at: Option<u64>,
    /// Members that this outbound-only node has failed to dial in the current `reconnect_interval`.
    unreachable: BTreeSet<Slot>,
    seq: u32,
    score: u32,
    suspicions: Suspicions,
    ports: Ports,
    updates: UpdateQueue,
    /// Dead and departed members, with the time of their death or departure.
    removed: BTreeMap<Slot, Instant>,
    /// The same members, by the time at which they are forgotten.
    forget_at: BTreeSet<(Instant, Slot)>,
    /// Names of members that were forgotten while dead, because a partition may last longer than `dead_retention`.
    forgotten_dead: Vec<NodeName>,
    publications: HashMap<Slot, SeenNumbers>,
    publication_number: u64,
    exchange: Option<SyncExchange>,
    queued_syncs: VecDeque<Slot>,
    /// Whether a sync that this node started has completed, since its start or the departure of its peers.
    is_synced: bool,
    /// Members whose info was requested recently, oldest first.
    recent_info_requests: VecDeque<(ShortId, Instant)>,
    /// Requests for member info that the current input has caused, with the peer to ask.
    unsent_info_requests: Vec<(Slot, ShortId)>,
    next_probe: Instant,
    /// Time of the last input without a pause, while clients fail. Their confirmed suspicions often move a deadline into the
    /// past, and each apparent pause would cancel the probes of servers.
    running_at: Instant,
    next_gossip: Option<Instant>,
    last_gossip: Instant,
    next_sync: Instant,
    next_reconnect: Instant,
    /// Earliest time at which the departure of a peer starts another search for members.
    next_search: Instant,
    /// Members with a session, connected or not.
    with_session: BTreeSet<Slot>,
    /// Unknown nodes with which a peer has a session, in the current `reconnect_interval`.
    introduced: BTreeSet<ShortId>,
    /// Unconfirmed reports that a live member has left or was superseded. They are accepted if the member does not
    /// respond.
    disputed_members: BTreeMap<Slot, DisputedReport>,
    /// Whether the current packet reports this node as suspect, dead or left.
    is_refutation_due: bool,
    has_left: bool,
    /// Set while this node waits for the acks of its leave message.
    departure: Option<Departure>,
    /// Highest reported generation of this node's name, while the caller checks whether that generation exists.
    reported_generation: Option<u64>,
    /// Start time of this node in microseconds since 1970, and the matching instant.
    started: (u64, Instant),
    outputs: VecDeque<Output>,
    counters: MembershipStats,
}

/// A member with a connection.
#[derive(Clone, Copy, Debug)]
struct ConnectedMember {
    slot: Slot,
    path: PathInfo,
    is_relayed: bool,
    /// Time of the last response or application data.
    last_active: Instant,
    /// Time of the last ping from the member.
    last_ping: Option<Instant>,
    /// Time at which this node last started a sync with the member.
    last_sync: Option<Instant>,
    sync_budget: SyncBudget,
    sessions_request: Option<SessionsRequest>,
}

/// A report that a live member has left or was superseded.
#[derive(Debug)]
struct DisputedReport {
    report: Record,
    reporter: ShortId,
}

/// Connected members, sorted by slot.
type Peers = Vec<ConnectedMember>;

/// A timer that fires late by more than this share of the probe interval indicates that the process was paused.
const PAUSE_THRESHOLD: f64 = 0.5;

impl Membership {
    /// Creates a membership list that contains only this node. The first output is its own [`MemberChange::Joined`].
    /// `seed` makes all random choices reproducible.
    pub(crate) fn new(id: NodeId, profile: Profile, params: Params, seed: u64, now: Instant) -> Self {
        let mut table = Table::new();
        let short = ShortId::of(&id);
        // A handshake implies version 0. A higher version tells peers that they lack the metadata.
        let version = u64::from(!profile.metadata.is_empty());
        let identity = Arc::new(MemberIdentity { id: id.clone(), short, version, profile });
        let own = table.insert(Record { identity, state: MemberState::Alive, incarnation: 0 });
        let mut this = Self::with_table(id, own, table, params, seed, now);
        this.emit(own, MemberChange::Joined);
        this
    }

    /// Creates the state of another member with the same membership list. Simulators use it to start ten thousand nodes
    /// that know each other. Connections, probes and queues are not copied. The table is copied on write.
    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn fork(&self, id: &NodeId, seed: u64, now: Instant) -> Self {
        let own = self.table.by_id(id).expect("the id is in the membership list");
        let mut this = Self::with_table(id.clone(), own, self.table.clone(), self.params, seed, now);
        this.is_synced = true;
        this
    }

    fn with_table(id: NodeId, own: Slot, table: Table, params: Params, seed: u64, now: Instant) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        // Spread the timers of nodes that start at the same time.
        let mut phase = |interval: Duration| now + interval.mul_f64(rng.f64());
        let next_probe = phase(params.probe_interval);
        let next_sync = phase(params.sync_interval);
        let next_reconnect = phase(params.reconnect_interval);
        Self {
            started: (id.born(), now),
            id,
            own,
            params,
            order: ProbeOrder::new(&mut rng),
            neighbours: Neighbours::default(),
            rng,
            table,
            peers: Peers::new(),
            probes: Vec::new(),
            urgent_probes: VecDeque::new(),
            forwarded_probes: Vec::new(),
            searches: Searches::default(),
            own_relays: Vec::new(),
            ranked_relays: Vec::new(),
            ranked_at: None,
            unreachable: BTreeSet::new(),
            seq: 0,
            score: 0,
            suspicions: Suspicions::default(),
            ports: Ports::default(),
            updates: UpdateQueue::default(),
            removed: BTreeMap::new(),
            forget_at: BTreeSet::new(),
            forgotten_dead: Vec::new(),
            publications: HashMap::new(),
            publication_number: 0,
            exchange: None,
            queued_syncs: VecDeque::new(),
            is_synced: false,
            recent_info_requests: VecDeque::new(),
            unsent_info_requests: Vec::new(),
            next_probe,
            running_at: now,
            next_gossip: None,
            last_gossip: now,
            next_sync,
            next_reconnect,
            next_search: now,
            with_session: BTreeSet::new(),
            introduced: BTreeSet::new(),
            disputed_members: BTreeMap::new(),
            is_refutation_due: false,
            has_left: false,
            departure: None,
            reported_generation: None,
            outputs: VecDeque::new(),
            counters: MembershipStats::default(),
        }
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        if self.has_weak_clients() && !self.was_paused(now) {
            self.running_at = now;
        }
        match input {
            Input::Packet { from, transport, path, packet } => self.on_packet(&from, transport, path, packet, now),
            Input::Connected { peer, addresses, flags, path } => self.on_connected(peer, addresses, flags, path, now),
            Input::Disconnected { peer, reason } => self.on_disconnected(&peer, reason, now),
            Input::NoRoom => self.counters.members_dropped += 1,
            Input::DialFailed { peer } => {
                if let Some(slot) = self.table.by_name(&peer) {
                    self.on_dial_failed(slot);
                    self.on_relay_unreachable(slot);
                    if let Some(departure) = &mut self.departure {
                        departure.on_unreachable(slot);
                    }
                }
            }
            Input::PeerActive { peer, at } => {
                if let Some(slot) = self.table.by_id(&peer) {
                    self.on_activity(slot, at);
                }
            }
            Input::Port(event) => self.on_port_event(event, now),
            Input::SetMetadata { metadata } => self.set_metadata(metadata, now),
            Input::Publish { topic, body } => self.publish(topic, body, now),
            Input::Leave => self.leave(now),
            Input::ForceLeave { member } => self.force_leave(&member, now),
            Input::NotSuperseded => self.on_not_superseded(now),
        }
        self.flush(now);
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.was_paused(now) {
            self.on_process_pause(now);
        }
        self.probe_timeouts(now);
        self.suspicion_timeouts(now);
        self.remove_expired(now);
        if self.exchange.is_some_and(|exchange| exchange.deadline <= now) {
            self.exchange = None;
            self.start_queued_sync(now);
        }
        if self.has_left {
            self.next_probe = now + self.params.probe_interval;
            self.next_sync = now + self.params.sync_interval;
            self.next_reconnect = now + self.params.reconnect_interval;
        }
        if self.next_probe <= now {
            self.next_probe = now + self.params.probe_interval * self.scale();
            self.probe_next(now);
            self.probe_server(now);
        }
        if self.next_gossip.is_some_and(|due| due <= now) {
            self.gossip(now);
            self.last_gossip = now;
            self.next_gossip = (!self.updates.is_empty()).then(|| now + self.params.gossip_interval);
        }
        if self.next_sync <= now {
            self.next_sync = now + self.params.sync_interval * sync::scale(self.table.live());
            self.sync_with_random_peer(now);
        }
        if self.next_reconnect <= now {
            self.next_reconnect = now + self.params.reconnect_interval;
            self.reconnect(now);
            self.prune_ports(now);
        }
        self.flush(now);
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let periodic = [self.next_probe, self.next_sync, self.next_reconnect].into_iter();
        let optional = [
            self.next_gossip,
            self.probe_deadline(),
            self.departure.as_ref().map(Departure::due),
            self.suspicions.deadlines.first().map(|(due, _)| *due),
            self.forget_at.first().map(|(due, _)| *due),
            self.exchange.map(|exchange| exchange.deadline),
        ];
        periodic.chain(optional.into_iter().flatten()).min()
    }

    /// Returns the peers that are about to be declared suspect or dead. Report their latest application data with
    /// [`Input::PeerActive`] before calling [`Membership::handle_timeout`].
    pub(crate) fn probes_about_to_fail(&self, now: Instant) -> Vec<NodeId> {
        let suspected = self.suspicions.deadlines.iter().take_while(|(due, _)| *due <= now).map(|(_, slot)| *slot);
        let slots = self.expired_probe_targets(now).chain(suspected).filter(|slot| self.peer(*slot).is_some());
        slots.filter_map(|slot| self.table.get(slot)).map(|record| record.identity.id.clone()).collect()
    }

    pub(crate) fn id(&self) -> &NodeId {
        &self.id
    }

    /// Returns the member with this name, in its current generation.
    pub(crate) fn member(&self, name: &NodeName) -> Option<Member> {
        self.table.by_name(name).and_then(|slot| self.table.get(slot)).map(Member::from)
    }

    /// Returns all known members in no particular order, including this node and dead and departed members.
    pub(crate) fn members(&self) -> impl Iterator<Item = Member> + '_ {
        self.table.iter().map(|(_, record)| record.into())
    }

    /// Returns the number of live members, including this node.
    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn live(&self) -> usize {
        self.table.live()
    }

    /// Returns the delay of a timer from which the process counts as paused.
    pub(crate) fn pause_threshold(&self) -> Duration {
        self.params.probe_interval.mul_f64(PAUSE_THRESHOLD)
    }

    fn was_paused(&self, now: Instant) -> bool {
        self.poll_timeout().is_some_and(|due| now > due.max(self.running_at) + self.pause_threshold())
    }

    /// Returns the health score of this node. 0 is healthy.
    pub(crate) fn score(&self) -> u32 {
        self.score
    }

    /// Returns whether this node can queue another publication.
    pub(crate) fn has_room(&self) -> bool {
        self.updates.own_publications() < self.params.max_publications / 4
    }

    /// Returns the time of the last response or application data of a peer, or `None` if it is not connected.
    #[cfg(test)]
    pub(crate) fn last_active(&self, peer: &NodeName) -> Option<Instant> {
        self.table.by_name(peer).and_then(|slot| self.peer(slot)).map(|peer| peer.last_active)
    }

    pub(crate) fn counters(&self) -> &MembershipStats {
        &self.counters
    }

    fn own_short_id(&self) -> ShortId {
        self.table.get(self.own).map_or(ShortId(0), |record| record.identity.short)
    }

    fn own_incarnation(&self) -> u64 {
        self.table.get(self.own).map_or(0, |record| record.incarnation)
    }

    fn is_live(&self, slot: Slot) -> bool {
        self.table.get(slot).is_some_and(Record::is_live)
    }

    fn peer(&self, slot: Slot) -> Option<&ConnectedMember> {
        self.peers.binary_search_by_key(&slot, |peer| peer.slot).ok().map(|at| &self.peers[at])
    }

    fn peer_mut(&mut self, slot: Slot) -> Option<&mut ConnectedMember> {
        self.peers.binary_search_by_key(&slot, |peer| peer.slot).ok().map(|at| &mut self.peers[at])
    }

    fn remove_peer(&mut self, slot: Slot) {
        if let Ok(at) = self.peers.binary_search_by_key(&slot, |peer| peer.slot) {
            self.peers.remove(at);
        }
    }

    fn on_activity(&mut self, slot: Slot, at: Instant) {
        if let Some(peer) = self.peer_mut(slot) {
            peer.last_active = peer.last_active.max(at);
        }
    }

    /// Returns whether the peer responded within the last probe interval.
    fn was_recently_active(&self, slot: Slot, now: Instant) -> bool {
        let interval = self.params.probe_interval * self.scale();
        self.peer(slot).is_some_and(|peer| peer.last_active + interval > now)
    }

    // Incoming packets.

    fn on_packet(&mut self, from: &NodeId, transport: Transport, path: PathInfo, packet: Bytes, now: Instant) {
        self.counters.packets_received += 1;
        self.counters.bytes_received += packet.len() as u64;
        let Some(slot) = self.table.by_id(from) else {
            self.counters.unknown_members += 1;
            return;
        };
        if let Some(peer) = self.peer_mut(slot) {
            peer.path = path;
        }
        let mut requests = 0;
        let mut next_shape = Bytes::new();
        for frame in read(packet) {
            let shape = std::mem::take(&mut next_shape);
            requests += usize::from(frame.as_ref().is_ok_and(is_request));
            match frame {
                Ok(SwimFrame::Shape(shape)) => next_shape = shape,
                Ok(SwimFrame::Publication { origin, number, topic, body }) => {
                    self.on_publication(slot, origin, number, topic, Published { envelope: body, shape }, now);
                }
                Ok(frame) if requests <= MAX_REQUESTS_PER_PACKET => self.on_frame(slot, transport, frame, now),
                _ => {
                    self.counters.malformed += 1;
                    break;
                }
            }
        }
        if std::mem::take(&mut self.is_refutation_due)
            && let Some(own) = self.table.get(self.own)
        {
            let subject = own.identity.short;
            let incarnation = own.incarnation;
            let profile = own.identity.version;
            self.send(
                slot,
                Transport::Stream,
                PacketPriority::Probe,
                &[SwimFrame::Alive { subject, incarnation, profile }],
            );
        }
    }

    fn on_frame(&mut self, from: Slot, transport: Transport, frame: SwimFrame, now: Instant) {
        match frame {
            SwimFrame::Ping { seq, incarnation } => {
                self.apply_alive(from, incarnation, None, from, now);
                self.on_ping(from, transport, seq, now);
            }
            SwimFrame::Ack { seq, incarnation } => {
                // An ack from a helper carries the incarnation of the probed member.
                let is_direct = self.is_direct_ack(from, seq);
                if is_direct {
                    self.apply_alive(from, incarnation, None, from, now);
                }
                self.on_ack(from, seq, incarnation, now);
                self.on_search_ack(from, seq);
                if let Some(departure) = &mut self.departure {
                    departure.on_ack(from, seq);
                }
            }
            SwimFrame::PingReq { seq, target } => self.on_ping_req(from, seq, target, now),
            SwimFrame::Nack { seq } => self.on_nack(from, seq),
            SwimFrame::PortClosed { subject } => self.on_port_closed(from, subject, now),
            SwimFrame::WhoIs(subjects) => self.on_who_is(from, &subjects, now),
            SwimFrame::WhoHasSession => self.on_who_has_session(from, now),
            SwimFrame::Sessions(subjects) => self.on_sessions(from, subjects),
            SwimFrame::Alive { .. } | SwimFrame::Suspect { .. } | SwimFrame::Dead { .. } | SwimFrame::Left { .. } => {
                self.on_update(frame, from, now)
            }
            SwimFrame::MemberInfo(info) => {
                if self.accepts_report(from, self.table.by_name(info.id.name())) {
                    self.on_member_info(info, from, now);
                }
            }
            SwimFrame::Shape(_) | SwimFrame::Publication { .. } => unreachable!("`on_packet` handles them together"),
            SwimFrame::Digest { members, digest } => self.on_digest(from, members, digest, now),
            SwimFrame::Buckets(buckets) => self.on_buckets(from, &buckets, now),
            SwimFrame::Summaries { buckets, of, summaries } => self.on_summaries(from, buckets, &of, &summaries, now),
        }
    }

    /// Returns whether a peer may report on `subject`, which is `None` for an unknown member. Dead and departed members
    /// may report only on themselves and on this node. After a partition, this lets both refute their deaths.
    fn accepts_report(&self, from: Slot, subject: Option<Slot>) -> bool {
        self.is_live(from) || subject.is_some_and(|slot| slot == from || slot == self.own)
    }

    /// Handles a new connection to this generation of a peer. It counts as an ack.
    fn on_connected(&mut self, id: NodeId, addresses: Vec<SocketAddr>, flags: NodeFlags, path: PathInfo, now: Instant) {
        if id.name() == self.id.name() {
            return;
        }
        let short = ShortId::of(&id);
        let profile = Profile { addresses, flags, metadata: Bytes::new() };
        let identity = Arc::new(MemberIdentity { id, short, version: 0, profile });
        let known = self.table.by_name(identity.id.name());
        let mut record_to_correct = None;
        let slot = match known.and_then(|slot| self.table.get(slot).map(|record| (slot, record))) {
            None => {
                let record = Record { identity, state: MemberState::Alive, incarnation: 0 };
                let Some(slot) = self.add_member(record, true) else { return };
                slot
            }
            Some((slot, record)) => {
                if record.identity.id != identity.id {
                    // The connection proves which generation is running, even if the clock of the peer was wrong.
                    record_to_correct = Some(record.clone()).filter(|old| old.identity.id.is_later_than(&identity.id));
                    self.replace(slot, Record { identity, state: MemberState::Alive, incarnation: 0 });
                } else if !self.with_session.contains(&slot) && record.identity.profile != identity.profile {
                    // Digests contain only the version of a profile. If another member forged the content, the peer
                    // corrects it.
                    record_to_correct = Some(record.clone());
                }
                slot
            }
        };
        let is_new_member = known.is_none();
        self.with_session.insert(slot);
        if let Err(at) = self.peers.binary_search_by_key(&slot, |peer| peer.slot) {
            let peer = ConnectedMember {
                slot,
                path,
                is_relayed: false,
                last_active: now,
                last_ping: None,
                last_sync: None,
                sync_budget: SyncBudget::default(),
                sessions_request: None,
            };
            self.peers.insert(at, peer);
        }
        if let Some(peer) = self.peer_mut(slot) {
            peer.path = path;
            peer.last_active = now;
        }
        self.ack_by_handshake(slot, short, now);
        if self.has_left {
            return self.send_departure(&[slot], now);
        }
        if let Some(old) = record_to_correct {
            self.send(slot, Transport::Stream, PacketPriority::Sync, &[sync::member_info(&old)]);
        }
        self.notify_subject(slot);
        // A sync also gives the peer the missing data about this node.
        if is_new_member || !self.is_synced || !self.is_live(slot) || self.is_neighbour(slot) {
            self.sync_with(slot, now);
        }
        if !self.updates.is_empty() {
            self.gossip_soon(now, self.params.gossip_interval);
        }
    }

    fn on_disconnected(&mut self, id: &NodeId, reason: DisconnectKind, now: Instant) {
        let Some(slot) = self.table.by_id(id) else { return };
        self.remove_peer(slot);
        if reason != DisconnectKind::Idle {
            self.with_session.remove(&slot);
        }
        self.cancel_sync(slot, now);
        if let Some(departure) = &mut self.departure {
            departure.on_unreachable(slot);
        }
        match reason {
            DisconnectKind::Idle | DisconnectKind::Requested => self.redial_for_probe(slot),
            DisconnectKind::Left => {
                let incarnation = self.table.get(slot).map_or(0, |record| record.incarnation);
                self.apply_left(slot, incarnation, slot, now);
            }
            DisconnectKind::Lost => {
                self.redial_for_probe(slot);
                if !self.accept_disputed_report(slot, now) && self.is_live(slot) {
                    self.probe_soon(slot, now);
                }
            }
        }
        self.connect_relays();
    }

    fn dial(&mut self, slot: Slot) {
        let Some(record) = self.table.get(slot) else { return };
        self.counters.dials += 1;
        self.outputs.push_back(Output::Dial { peer: record.identity.id.name().clone() });
    }

    // Timers.

    /// Checks whether dead members were only partitioned. On average [`DIALLERS`] live members dial each of them per
    /// interval: an isolated node dials all, and a large cluster does not flood a crashed member. A sync with another
    /// member shows whether only this node suspects a member or declared it dead.
    ///
    /// An outbound-only node without a relay dials all of them, and also the members that left: after a restart, they
    /// cannot dial it.
    fn reconnect(&mut self, now: Instant) {
        self.retry_relays();
        let connected: Vec<_> = self.peers.iter().map(|peer| peer.slot).collect();
        for slot in connected {
            self.notify_subject(slot);
        }
        self.introduced.clear();
        if self.table.live() >= self.params.max_members && !self.peers.is_empty() {
            let peer = self.peers[self.rng.usize(..self.peers.len())].slot;
            self.request_sessions(peer, now);
        }
        // A partition may have kept the suspicion from the suspected members.
        let suspected: Vec<_> = self.suspicions.deadlines.iter().map(|(_, slot)| *slot).collect();
        let has_suspects = !suspected.is_empty();
        for slot in suspected {
            if let Some(suspicion) = self.refutable_report(slot) {
                self.queue_frame(slot, &suspicion);
            }
        }
        let lacks_relay = !self.is_dialable(self.own) && self.ranked_relays().is_empty();
        let Self { table, removed, forgotten_dead, rng, .. } = self;
        forgotten_dead.retain(|name| table.by_name(name).is_none());
        let removed = removed.keys().filter_map(|slot| table.get(*slot));
        let dead = removed.filter(|record| record.state == MemberState::Dead || lacks_relay);
        let is_any_missing = has_suspects || !forgotten_dead.is_empty() || dead.clone().next().is_some();
        let dialable = dead.filter(|record| !record.identity.profile.flags.not_dialable);
        rng.shuffle(forgotten_dead);
        let names =
            dialable.map(|record| record.identity.id.name()).chain(forgotten_dead.iter().take(MAX_FORGOTTEN_DIALS));
        let chance = if lacks_relay { 1.0 } else { DIALLERS / table.live() as f64 };
        let mut due: Vec<_> = names.filter(|_| rng.f64() < chance).cloned().collect();
        rng.shuffle(&mut due);
        due.truncate(MAX_RECONNECTS);
        self.counters.dials += due.len() as u64;
        self.outputs.extend(due.into_iter().map(|peer| Output::Dial { peer }));
        if is_any_missing {
            self.sync_with_random_peer(now);
        }
    }

    // Requests of users.

    fn set_metadata(&mut self, metadata: Bytes, now: Instant) {
        if self.table.get(self.own).is_some_and(|record| record.identity.profile.metadata == metadata) {
            return;
        }
        self.change_identity(|identity| {
            identity.version += 1;
            identity.profile.metadata = metadata;
        });
        self.emit(self.own, MemberChange::Updated);
        self.queue_member_info(self.own);
        self.gossip_soon(now, Duration::ZERO);
    }

    fn change_identity(&mut self, change: impl FnOnce(&mut MemberIdentity)) {
        self.table.update(self.own, |record| {
            let MemberIdentity { id, short, version, profile } = &*record.identity;
            let mut identity =
                MemberIdentity { id: id.clone(), short: *short, version: *version, profile: profile.clone() };
            change(&mut identity);
            record.identity = Arc::new(identity);
        });
    }

    /// Handles the result that no other node runs under this name: raises the generation above all that peers remember.
    fn on_not_superseded(&mut self, now: Instant) {
        let Some(reported_generation) = self.reported_generation.take() else { return };
        self.id = self.id.clone().raised_to(reported_generation.saturating_add(1).max(self.id.generation()));
        let id = self.id.clone();
        self.outputs.push_back(Output::GenerationRaised { id: id.clone() });
        self.change_identity(|identity| {
            identity.id = id;
            identity.version = identity.version.saturating_add(1);
        });
        self.emit(self.own, MemberChange::Updated);
        self.queue_member_info(self.own);
        self.gossip_soon(now, Duration::ZERO);
        // Messages do not carry the raised generation, so their receivers need it before the next round of gossip.
        let info = self.table.get(self.own).map(sync::member_info);
        for peer in self.peers.iter().map(|peer| peer.slot).collect::<Vec<_>>() {
            self.send(peer, Transport::Datagram, PacketPriority::Probe, info.as_slice());
        }
    }
}

/// Returns whether a frame is a request, which causes a response.
fn is_request(frame: &SwimFrame) -> bool {
    use SwimFrame::{Buckets, Digest, Ping, PingReq, Summaries, WhoHasSession, WhoIs};
    matches!(
        frame,
        Ping { .. } | PingReq { .. } | WhoIs(_) | WhoHasSession | Digest { .. } | Buckets(_) | Summaries { .. }
    )
}

/// Maximum number of requests per packet. Regular packets contain one.
const MAX_REQUESTS_PER_PACKET: usize = 8;

/// Average number of live members that dial each dead member per interval.
const DIALLERS: f64 = 3.0;

/// Maximum number of dials to dead members per interval.
const MAX_RECONNECTS: usize = 64;

/// Maximum number of forgotten members that are still dialled. At the limit a random one is replaced, so that members
/// that crashed for good do not displace partitioned ones.
const MAX_FORGOTTEN_DEAD: usize = 256;

/// Maximum number of dials to forgotten members per interval. Most of them may never return.
const MAX_FORGOTTEN_DIALS: usize = 8;

#[cfg(test)]
mod tests;
