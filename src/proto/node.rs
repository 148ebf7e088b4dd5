//! State machine of one node: combines its connections, its membership and its directory.
//!
//! The three state machines do not know each other. This module alone forwards events between them:
//!
//! | event | consequence |
//! |---|---|
//! | a connection serves a session | membership: peer connected |
//! | a session has lost its connection | membership: peer disconnected, but alive until now |
//! | a session ended | membership: peer disconnected, with the reason |
//! | a dial failed | membership: dial failed |
//! | membership needs a connection | the peer is dialled at once |
//! | a connection to an outbound-only peer is needed | its relays are asked; if none helps, the dial has failed |
//! | a member died or was superseded | the session with that generation ends before the event is emitted |
//! | a handshake needs room in a full membership list | it is rejected, so every session is with a member |
//! | a handshake shows another generation than membership has | the sessions receive the reported generation |
//!
//! The directory is notified after membership:
//!
//! | event | notification of the directory |
//! |---|---|
//! | a session is up, is connected, is idle or has ended | the same event |
//! | a dial failed | the same event |
//! | another member joined or returned | the member is live |
//! | another member died, left or was forgotten | the member is gone; its session has ended before |
//! | the neighbours have changed | the same event |
//! | a member was superseded | the old generation is gone, then the new one is live |
//!
//! Membership and the directory do not learn of sessions with hidden nodes. [`nat`] adds relays and hole punching, and
//! [`fallback`] uses relays for failed paths.
//!
//! The outputs of the directory precede the membership event. An application that handles the death of a member
//! therefore no longer finds the names of that member.
//!
//! Outputs must be executed in order.

pub(crate) mod directory;
pub(crate) mod fallback;
pub(crate) mod nat;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use self::directory::{Directory, MemberRemoval};
use self::fallback::Fallback;
use self::nat::NatPaths;
use super::membership::{
    self, DisconnectKind, Member, MemberChange, Membership, PacketPriority, Params, PathInfo, Profile, Transport,
};
use crate::error::DisconnectReason;
use crate::id::{NodeId, NodeName};
use crate::identity::HandshakeRole;
use crate::proto::callback::{self, CallBacks};
use crate::proto::peer::{Rejection, VerifiedPeer};
use crate::proto::punch::HolePunching;
use crate::proto::sessions::{self, ConnectionId, Limits, ReportedGeneration, SessionId, Sessions};
use crate::wire::membership::Published;
use crate::wire::{CloseCode, NodeFlags, Purpose};

/// Configuration of a [`Node`].
#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) id: NodeId,
    pub(crate) fingerprint: [u8; 32],
    pub(crate) limits: Limits,
    pub(crate) profile: Profile,
    pub(crate) params: Params,
    pub(crate) directory: directory::DirectorySetup,
    pub(crate) hole_punching: bool,
    /// Whether relays replace failed paths.
    pub(crate) has_fallback: bool,
    pub(crate) connect_timeout: Duration,
    /// Seed of the random number generator.
    pub(crate) seed: u64,
}

/// Inputs of a node. Variants that concern one state machine are documented there.
#[derive(Debug)]
pub(crate) enum Input {
    Connect {
        peer: NodeName,
        urgent: bool,
    },
    HelloReceived {
        connection: ConnectionId,
        role: HandshakeRole,
        peer: Box<VerifiedPeer>,
    },
    /// HELLO_ACK was sent or received. The path has been measured by then.
    Ready {
        connection: ConnectionId,
        path: PathInfo,
    },
    Closed {
        connection: ConnectionId,
        code: Option<CloseCode>,
    },
    Packet {
        from: NodeId,
        transport: Transport,
        path: PathInfo,
        packet: Bytes,
    },
    /// Announce that this node leaves. [`Output::LeaveSent`] follows; then send [`sessions::Input::Shutdown`].
    Leave,
    /// Input for the sessions that has no variant above.
    Session(sessions::Input),
    /// Input for membership that has no variant above, and does not come from the sessions.
    Member(membership::Input),
    Nat(nat::Input),
    Fallback(fallback::Input),
    /// Input for the directory, from handles and connections.
    Directory(directory::Input),
}

/// Actions that a node requests.
#[derive(Debug)]
pub(crate) enum Output {
    Session(sessions::Output),
    Send {
        to: NodeId,
        transport: Transport,
        priority: PacketPriority,
        packet: Bytes,
    },
    Event(MemberChange),
    Publication {
        from: NodeId,
        topic: String,
        body: Published,
    },
    /// Peers report a later generation of this node as live. The caller checks whether it exists.
    Superseded {
        by: NodeId,
    },
    /// The generation of this node has been raised.
    GenerationRaised {
        id: NodeId,
    },
    LeaveSent,
    /// Send a datagram that draws a report if this port is closed.
    CheckPort(SocketAddr),
    /// The process of a dead member has ended.
    ProcessEnded(NodeId),
    /// The connections to be kept open have changed: see [`Membership::own_relays`].
    RelaysChanged,
    Nat(nat::Output),
    Directory(directory::Output),
}

/// Connections, membership and directory of one node.
#[derive(Debug)]
pub(crate) struct Node {
    /// Name of the node, which is the same in all generations.
    name: NodeName,
    sessions: Sessions,
    membership: Membership,
    call_backs: CallBacks,
    punching: HolePunching,
    nat: NatPaths,
    fallback: Fallback,
    directory: Directory,
    /// Peer of each open session.
    peers: HashMap<SessionId, ConnectedPeer>,
    /// Peers of sessions for messages and calls only, because one of the two nodes is hidden.
    hidden: BTreeSet<NodeId>,
    /// Peers of the handshakes for which room in the membership list is reserved.
    joining: HashMap<ConnectionId, NodeName>,
    /// Sessions that have a connection.
    connected: BTreeSet<SessionId>,
    /// Members have changed since this node selected its relays.
    has_stale_relays: bool,
    /// Path of the most recent connection.
    path: PathInfo,
    outputs: VecDeque<Output>,
    /// Connection and member events that the directory received, each with the number of outputs that preceded it.
    #[cfg(test)]
    directory_inputs: Vec<(usize, directory::Input)>,
}

/// Data of a peer that membership receives on each new connection.
#[derive(Debug)]
struct ConnectedPeer {
    id: NodeId,
    addresses: Vec<SocketAddr>,
    flags: NodeFlags,
}

impl ConnectedPeer {
    fn connected_input(&self, path: PathInfo) -> membership::Input {
        let Self { id, addresses, flags } = self;
        membership::Input::Connected { peer: id.clone(), addresses: addresses.clone(), flags: *flags, path }
    }
}

impl Node {
    pub(crate) fn new(setup: Setup, now: Instant) -> Self {
        let Setup {
            id,
            fingerprint,
            limits,
            profile,
            params,
            directory,
            hole_punching,
            has_fallback,
            connect_timeout,
            seed,
        } = setup;
        let mut rng = fastrand::Rng::with_seed(seed);
        let name = id.name().clone();
        let sessions = Sessions::new(id.clone(), fingerprint, limits, rng.u64(..));
        let directory = Directory::new(id.clone(), directory, rng.u64(..), now);
        let call_backs = CallBacks::new(&id, !profile.flags.not_dialable).with_connect_timeout(connect_timeout);
        let punching = HolePunching::new(name.clone(), hole_punching);
        let membership = Membership::new(id, profile, params, rng.u64(..), now);
        let path = PathInfo::default();
        let mut node = Self {
            name,
            sessions,
            membership,
            call_backs,
            punching,
            nat: NatPaths::default(),
            fallback: Fallback::new(has_fallback),
            directory,
            peers: HashMap::new(),
            hidden: BTreeSet::new(),
            joining: HashMap::new(),
            connected: BTreeSet::new(),
            has_stale_relays: false,
            path,
            outputs: VecDeque::new(),
            #[cfg(test)]
            directory_inputs: Vec::new(),
        };
        node.settle(now);
        node
    }

    /// Returns the id of an accepted connection whose peer is not yet known.
    pub(crate) fn next_connection_id(&mut self) -> ConnectionId {
        self.sessions.next_connection_id()
    }

    /// Returns whether [`sessions::Input::Unused`] is required before the handshake with this peer completes.
    pub(crate) fn is_full_for(&self, peer: &NodeName) -> bool {
        self.sessions.is_full_for(peer)
    }

    /// Returns the sessions that may end to make room for a new peer, in order of preference.
    pub(crate) fn replaceable_sessions(&self) -> impl Iterator<Item = (&NodeName, SessionId)> {
        self.sessions.replaceable()
    }

    /// Returns the fingerprint of a node, if this node has a session with it.
    pub(crate) fn fingerprint_of(&self, node: &NodeId) -> Option<[u8; 32]> {
        self.sessions.fingerprint_of(node)
    }

    /// Returns whether the session with a peer has a connection, which may be closing.
    fn is_connected(&self, peer: &NodeName) -> bool {
        self.sessions.session_of(peer).is_some_and(|session| self.connected.contains(&session))
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    pub(crate) fn registry_status(&self) -> directory::RegistryStatus {
        self.directory.status()
    }

    pub(crate) fn registry_stats(&self) -> directory::RegistryStats {
        self.directory.stats()
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let sessions = self.sessions.poll_timeout();
        let membership = self.membership.poll_timeout();
        let timeouts = [sessions, membership, self.call_backs.poll_timeout(), self.directory.poll_timeout()];
        let of_paths = [self.punching.poll_timeout(), self.nat.next_check, self.fallback.poll_timeout()];
        timeouts.into_iter().chain(of_paths).flatten().min()
    }

    /// Returns the peers whose [`membership::Input::PeerActive`] is required before [`Node::handle_timeout`].
    pub(crate) fn probes_about_to_fail(&self, now: Instant) -> Vec<NodeId> {
        self.membership.probes_about_to_fail(now)
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.sessions.poll_timeout().is_some_and(|due| due <= now) {
            self.sessions.handle_timeout(now);
            self.settle(now);
        }
        if self.membership.poll_timeout().is_some_and(|due| due <= now) {
            self.membership.handle_timeout(now);
            if let Some(neighbours) = self.membership.take_changed_neighbours() {
                self.notify_directory(directory::Input::Neighbours(neighbours), now);
            }
            self.settle(now);
        }
        if self.call_backs.poll_timeout().is_some_and(|due| due <= now) {
            self.call_backs.handle_timeout(now);
            self.settle(now);
        }
        if self.directory.poll_timeout().is_some_and(|due| due <= now) {
            self.directory.handle_timeout(now);
            self.settle(now);
        }
        self.punching.handle_timeout(now);
        self.handle_fallback_timeout(now);
        self.settle(now);
        if self.nat.next_check.is_some_and(|due| due <= now) {
            self.check_paths(now);
        }
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        let sessions = &mut self.sessions;
        let membership = &mut self.membership;
        match input {
            Input::Connect { peer, urgent } => {
                if let Some(is_outbound_only) = membership.is_outbound_only(&peer).filter(|_| peer != self.name) {
                    sessions.set_outbound_only(&peer, is_outbound_only, now);
                }
                sessions.handle(sessions::Input::Connect { peer: peer.clone(), urgent }, now);
                self.on_connection_wanted(&peer, now);
            }
            Input::HelloReceived { connection, peer, .. }
                if peer.purpose != Purpose::Hidden
                    && !membership.has_room_for(peer.id.name(), self.joining.values()) =>
            {
                membership.handle(membership::Input::NoRoom, now);
                let rejection = Rejection::member_list_full();
                self.outputs.push_back(Output::Session(sessions::Output::Reject { connection, rejection }));
            }
            Input::HelloReceived { connection, role, peer } => {
                if peer.purpose != Purpose::Hidden {
                    self.joining.insert(connection, peer.id.name().clone());
                }
                let reported = membership.member(peer.id.name()).as_ref().map(ReportedGeneration::from);
                sessions.handle(sessions::Input::HelloReceived { connection, role, peer, reported }, now);
            }
            Input::Ready { connection, path } => {
                self.path = path;
                self.joining.remove(&connection);
                sessions.handle(sessions::Input::Ready { connection }, now);
            }
            Input::Closed { connection, code } => {
                self.joining.remove(&connection);
                sessions.handle(sessions::Input::Closed { connection, code }, now);
            }
            Input::Packet { from, .. } | Input::Directory(directory::Input::Frame { from, .. })
                if self.hidden.contains(&from) => {}
            Input::Packet { from, transport, path, packet } => {
                membership.handle(membership::Input::Packet { from, transport, path, packet }, now);
            }
            Input::Leave => {
                // Withdraw first, so that no node waits for the vote of this one.
                self.directory.handle(directory::Input::Withdraw(directory::Withdrawal::All), now);
                self.settle(now);
                self.membership.handle(membership::Input::Leave, now);
            }
            Input::Session(input) => sessions.handle(input, now),
            Input::Member(input) => membership.handle(input, now),
            Input::Nat(input) => self.on_nat_input(input, now),
            Input::Fallback(input) => self.on_fallback_input(input, now),
            Input::Directory(input) => self.directory.handle(input, now),
        }
        self.settle(now);
    }

    /// Forwards the outputs of each state machine to the others until none is left. Connection events come first, so
    /// that the other machines know about every new and ended session before their own outputs are handled.
    fn settle(&mut self, now: Instant) {
        loop {
            self.drain_sessions(now);
            if let Some(output) = self.call_backs.poll_output() {
                self.on_callback_output(output, now);
                continue;
            }
            if let Some(output) = self.punching.poll_output() {
                self.on_punch_output(output, now);
                continue;
            }
            self.drain_directory();
            match self.membership.poll_output() {
                Some(output) => self.on_membership_output(output, now),
                // Once for all events of a packet, because the selection reads the whole membership list.
                None if std::mem::take(&mut self.has_stale_relays) => self.membership.connect_relays(),
                None => return,
            }
        }
    }

    fn drain_directory(&mut self) {
        self.outputs.extend(std::iter::from_fn(|| self.directory.poll_output()).map(Output::Directory));
    }

    fn drain_sessions(&mut self, now: Instant) {
        while let Some(output) = self.sessions.poll_output() {
            match output {
                sessions::Output::NotDialable { peer } if self.call_back(&peer, now) => {}
                output => self.on_session_output(output, now),
            }
        }
    }

    fn on_session_output(&mut self, output: sessions::Output, now: Instant) {
        if let sessions::Output::Reject { connection, .. } = &output {
            self.joining.remove(connection);
        }
        if let sessions::Output::DialFailed { peer, .. } = &output {
            self.fallback.on_dial_failed(peer);
        }
        let peer_of = |session| self.peers.get(session).map(|peer: &ConnectedPeer| peer.id.clone());
        let relaying = match &output {
            sessions::Output::Activate { session, .. } => {
                peer_of(session).map(|peer| callback::Input::Connected { peer })
            }
            sessions::Output::SessionIdle { session, .. } | sessions::Output::SessionEnded { session, .. } => {
                peer_of(session).map(|peer| callback::Input::Disconnected { peer })
            }
            sessions::Output::DialFailed { peer, .. } => Some(callback::Input::DialFailed { peer: peer.clone() }),
            _ => None,
        };
        if let Some(input) = relaying {
            self.call_backs.handle(input, now);
        }
        // Inputs for membership and for the directory.
        let (member, directory) = match &output {
            sessions::Output::SessionUp { peer, .. } if peer.purpose == Purpose::Hidden => {
                self.hidden.insert(peer.id.clone());
                (None, None)
            }
            sessions::Output::SessionUp { session, peer } => {
                let VerifiedPeer { id, addresses, flags, source, .. } = &**peer;
                let peer = ConnectedPeer { id: id.clone(), addresses: addresses.clone(), flags: *flags };
                self.peers.insert(*session, peer);
                let peer = id.clone();
                let source = *source;
                let is_client = flags.client;
                (None, Some(directory::Input::SessionUp { peer, source, is_client }))
            }
            sessions::Output::Activate { session, .. } => {
                self.connected.insert(*session);
                let peer = self.peers.get(session);
                if let Some(peer) = peer {
                    let input = directory::Input::RoundTrip { peer: peer.id.clone(), round_trip: self.path.rtt };
                    self.directory.handle(input, now);
                }
                let connected = peer.map(|peer| directory::Input::Connected { peer: peer.id.clone() });
                (peer.map(|peer| peer.connected_input(self.path)), connected)
            }
            sessions::Output::SessionIdle { session, .. } => {
                self.connected.remove(session);
                let peer = peer_of(session);
                let disconnected =
                    peer.clone().map(|peer| membership::Input::Disconnected { peer, reason: DisconnectKind::Idle });
                (disconnected, peer.map(|peer| directory::Input::Idle { peer }))
            }
            sessions::Output::SessionEnded { session, peer, reason } => {
                self.connected.remove(session);
                self.hidden.remove(peer);
                let peer = self.peers.remove(session).map(|peer| peer.id);
                let disconnected =
                    peer.clone().map(|peer| membership::Input::Disconnected { peer, reason: disconnect_kind(*reason) });
                (disconnected, peer.map(|peer| directory::Input::SessionDown { peer, reason: *reason }))
            }
            sessions::Output::DialFailed { peer, .. } | sessions::Output::NotDialable { peer } => (
                Some(membership::Input::DialFailed { peer: peer.clone() }),
                Some(directory::Input::DialFailed { peer: peer.clone() }),
            ),
            sessions::Output::Dial { .. }
            | sessions::Output::DialCandidates { .. }
            | sessions::Output::DialRelayed { .. }
            | sessions::Output::Accept { .. }
            | sessions::Output::Reject { .. }
            | sessions::Output::Stop { .. }
            | sessions::Output::Close { .. }
            | sessions::Output::Check { .. }
            | sessions::Output::DuplicateRejected { .. } => (None, None),
        };
        self.outputs.push_back(Output::Session(output));
        if let Some(input) = member {
            self.membership.handle(input, now);
        }
        if let Some(input) = directory {
            self.notify_directory(input, now);
        }
    }

    fn on_membership_output(&mut self, output: membership::Output, now: Instant) {
        let output = match output {
            membership::Output::Dial { peer } => {
                return self.sessions.handle(sessions::Input::Connect { peer, urgent: true }, now);
            }
            membership::Output::Reached { member, relay } => return self.on_reached(member, relay, now),
            membership::Output::Event(event) => {
                // End the session first, so that handlers of the event find no session with the dead member.
                let ended = match &event {
                    MemberChange::Died { member, .. } => Some((member.id.clone(), DisconnectReason::Dead)),
                    MemberChange::Superseded { old, .. } => Some((old.clone(), DisconnectReason::Superseded)),
                    _ => None,
                };
                if let Some((node, reason)) = ended {
                    self.sessions.handle(sessions::Input::GenerationEnded { node, reason }, now);
                    self.drain_sessions(now);
                }
                self.on_member_change(&event, now);
                Output::Event(event)
            }
            membership::Output::Send { to, transport, priority, packet } => {
                Output::Send { to, transport, priority, packet }
            }
            membership::Output::Publication { from, topic, body } => Output::Publication { from, topic, body },
            membership::Output::Superseded { by } => Output::Superseded { by },
            membership::Output::GenerationRaised { id } => Output::GenerationRaised { id },
            membership::Output::LeaveSent => Output::LeaveSent,
            membership::Output::CheckPort(address) => Output::CheckPort(address),
            membership::Output::ProcessEnded(member) => Output::ProcessEnded(member),
            membership::Output::RelaysChanged => {
                self.punching.set_relays(self.membership.own_relays().to_vec());
                Output::RelaysChanged
            }
        };
        self.outputs.push_back(output);
    }

    fn notify_directory(&mut self, input: directory::Input, now: Instant) {
        #[cfg(test)]
        self.directory_inputs.push((self.outputs.len(), input.clone()));
        self.directory.handle(input, now);
    }

    /// Notifies the directory of a membership event. Its outputs precede the event.
    fn on_member_change(&mut self, event: &MemberChange, now: Instant) {
        let gone = match event {
            MemberChange::Died { member, .. } => Some((&member.id, MemberRemoval::Died)),
            MemberChange::Left(member) => Some((&member.id, MemberRemoval::Left)),
            MemberChange::Superseded { old, .. } => Some((old, MemberRemoval::Replaced)),
            MemberChange::Forgotten(node) => Some((node, MemberRemoval::Forgotten)),
            _ => None,
        };
        let live = match event {
            MemberChange::Joined(member) | MemberChange::Returned(member) | MemberChange::Superseded { member, .. } => {
                Some(member)
            }
            // Monitors compare generations, so they need the raised one.
            MemberChange::Updated(member) if member.state.is_live() && member.id.generation() > member.id.born() => {
                Some(member)
            }
            _ => None,
        };
        // A suspected member remains a relay. After its refutation, a failed connection to it is dialled again.
        self.nat.has_stale_standbys |= !matches!(event, MemberChange::Suspected { .. });
        self.has_stale_relays |= gone.is_some() || live.is_some();
        if let Some(member) = live.filter(|member| member.outbound_only) {
            self.call_backs.handle(callback::Input::Joined { peer: member.id.name().clone() }, now);
        }
        if let Some(member) = live.filter(|member| self.sessions.is_dial_requested(member.id.name())) {
            self.sessions.set_outbound_only(member.id.name(), member.outbound_only, now);
        }
        if let Some((node, how)) = gone.filter(|(node, _)| *node.name() != self.name) {
            // A restart repairs no path.
            if live.is_none() {
                self.fallback.forget(node.name());
            }
            self.notify_directory(directory::Input::Gone { node: node.clone(), how }, now);
        }
        if let Some(member) = live.filter(|member| *member.id.name() != self.name) {
            let node = member.id.clone();
            let may_be_arbiter = !member.client && !member.outbound_only;
            self.notify_directory(directory::Input::Live { node, may_be_arbiter }, now);
        }
        self.drain_directory();
    }
}

impl From<&Member> for ReportedGeneration {
    fn from(member: &Member) -> Self {
        Self { generation: member.id.born(), is_live: member.state.is_live() }
    }
}

/// Converts the reason for the end of a session to the event for membership.
fn disconnect_kind(reason: DisconnectReason) -> DisconnectKind {
    match reason {
        DisconnectReason::Left => DisconnectKind::Left,
        // A peer that ended the session may have declared this node dead. A probe finds out.
        DisconnectReason::ConnectionLost | DisconnectReason::ProtocolViolation | DisconnectReason::EndedByPeer => {
            DisconnectKind::Lost
        }
        // Membership already knows about dead and superseded members. In the other cases the peer may be healthy.
        DisconnectReason::Dead
        | DisconnectReason::Superseded
        | DisconnectReason::Disconnected
        | DisconnectReason::LimitReached
        | DisconnectReason::TrustChanged
        | DisconnectReason::Shutdown => DisconnectKind::Requested,
    }
}

#[cfg(test)]
mod tests;
