//! Connections to nodes behind NATs: requests to relays, standby relays, hole punching, and changes of public addresses.
//!
//! This module connects [`callback`] and [`punch`] to the sessions and to membership. Only the node task can measure a
//! path, so each check is an output, and a result that needs an action comes back as an input.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Node;
use crate::id::{NodeId, NodeName};
use crate::identity::HandshakeRole;
use crate::proto::sessions::{self, Candidates};
use crate::proto::{callback, punch};
use crate::wire::membership::ShortId;
use crate::wire::{ControlFrame, RelayMode, RelayStatus};

/// Interval at which a node with relayed or punched connections pings one of its relays, which reports a change of the
/// public address. Until then, such a change interrupts these connections.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(1500);

/// Number of standby relays of an outbound-only node. They take over if the relay that forwarded the request fails.
const STANDBY_RELAYS: usize = 2;

/// Number of relays that are asked for a connection: twice the default of `kept_connections`, because an outbound-only
/// node may not reach all of its relays. `Membership::ranked_relays` must have room for this number.
const RELAYS_ASKED: usize = 6;

/// Number of further relays that are asked, if this node is connected to them.
const REPLACEMENTS_ASKED: usize = 16;

#[derive(Debug)]
pub(crate) enum Input {
    /// A session uses a new relayed connection. `local` are the addresses of this machine.
    Relayed { peer: NodeId, role: HandshakeRole, rtt: Duration, local: Vec<SocketAddr> },
    /// A session between two outbound-only nodes uses a new direct connection.
    Punched { peer: NodeId, role: HandshakeRole },
    /// Any other session uses a new connection.
    Direct { peer: NodeName },
    /// The last connection to a peer has ended.
    Disconnected { peer: NodeName },
    /// The HELLO of a peer contains the address of this node as the peer sees it.
    Observed { observer: NodeName, address: SocketAddr },
    /// A frame about relays or hole punching has arrived from the address `source`.
    Frame { sender: NodeId, source: SocketAddr, frame: ControlFrame },
    /// Response to [`Output::CheckPath`]: nothing arrives. [`Output::OpenDetour`] follows if a relay helps.
    PathFailed { peer: NodeName },
    /// Response to [`Output::CheckPath`]: neither node has needed the detour for a while.
    PathWorks { peer: NodeName },
    /// Response to [`Output::CheckAddress`]: the connection has another address.
    PeerMoved { peer: NodeName, address: SocketAddr, rtt: Duration },
    /// Response to [`Output::ExpireDetours`]: some expire later.
    DetoursRemain,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Send a frame on the control stream of a connected peer.
    Send { to: NodeId, frame: ControlFrame },
    /// Send a ping to a connected peer, and ignore the pong.
    Ping { peer: NodeName },
    /// Open relay connections to these nodes, then send the response.
    OpenRelays { relays: Vec<NodeName>, to: NodeId, response: ControlFrame },
    /// Check whether the connection to the peer gets no acknowledgements, although this relay reaches the peer.
    ConfirmFailure { peer: NodeId, relay: NodeId },
    /// Treat the direct path to the peer as failed, until a packet arrives on it.
    StartDetour { peer: NodeId },
    /// Open relay connections to these nodes, for the packets of all connections to the peer.
    OpenDetour { peer: NodeId, relays: Vec<NodeName> },
    /// Open a relay connection to this node, for the packets of the relayed connection to the peer.
    OpenStandby { peer: NodeId, relay: NodeName },
    /// Check whether the packets of the peer arrive, if its connection is direct.
    CheckPath { peer: NodeId },
    /// Compare the address of the connection to the peer with the address that a relay has reported.
    CheckAddress { peer: NodeId, address: SocketAddr },
    /// Remove the detours of the paths that are not checked any more.
    ExpireDetours,
    /// Send a packet on each connection to a relay, because this node has a new public address.
    RefreshRelays,
    /// Update the statistics of hole punching.
    Report { peer: NodeName, report: punch::Report },
}

/// The connections of a node that are relayed, punched, or on a detour.
#[derive(Debug, Default)]
pub(super) struct NatPaths {
    paths: BTreeMap<NodeName, Path>,
    pub(super) next_check: Option<Instant>,
    /// Number of checks. The relays take turns.
    checks: usize,
    /// Members have changed since the standby relays were selected.
    pub(super) has_stale_standbys: bool,
    /// A new address was announced since the last check. Each relay reports the same change.
    has_announced: bool,
}

#[derive(Clone, Debug)]
struct Path {
    peer: NodeId,
    kind: PathKind,
}

/// Kind of a path, with the role of this node in its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathKind {
    Relayed(HandshakeRole),
    Punched(HandshakeRole),
    /// An ordinary direct path, while it fails.
    Detoured,
}

impl NatPaths {
    fn kind(&self, peer: &NodeName) -> Option<PathKind> {
        self.paths.get(peer).map(|path| path.kind)
    }

    fn is_punched(&self, peer: &NodeName) -> bool {
        matches!(self.kind(peer), Some(PathKind::Punched(_)))
    }
}

impl Node {
    pub(super) fn emit(&mut self, output: Output) {
        self.outputs.push_back(super::Output::Nat(output));
    }

    pub(super) fn on_nat_input(&mut self, input: Input, now: Instant) {
        match input {
            Input::Relayed { peer, role, rtt, local } => {
                if !self.is_dialable(&self.name) || !self.is_dialable(peer.name()) {
                    self.punching.handle(peer.name(), punch::Input::Relayed { rtt, local }, now);
                }
                self.on_relayed(peer.name(), now);
                self.add_path(Path { peer, kind: PathKind::Relayed(role) }, now);
            }
            Input::Punched { peer, role } => {
                self.punching.handle(peer.name(), punch::Input::Direct, now);
                self.add_path(Path { peer, kind: PathKind::Punched(role) }, now);
            }
            Input::Direct { peer } => {
                self.punching.handle(&peer, punch::Input::Direct, now);
                self.nat.paths.remove(&peer);
                self.fallback.forget(&peer);
                self.membership.set_relayed(&peer, false);
            }
            Input::Disconnected { peer } => {
                self.punching.handle(&peer, punch::Input::Disconnected, now);
                self.nat.paths.remove(&peer);
            }
            Input::Observed { observer, address } => _ = self.punching.observe(&observer, address),
            Input::Frame { sender, source, frame } => self.on_nat_frame(sender, source, frame, now),
            Input::PathFailed { peer } if self.nat.kind(&peer) != Some(PathKind::Detoured) => {
                _ = self.call_back(&peer, now)
            }
            Input::PathWorks { peer } if self.nat.kind(&peer) == Some(PathKind::Detoured) => {
                self.nat.paths.remove(&peer);
                self.membership.set_relayed(&peer, false);
            }
            Input::PathFailed { .. } | Input::PathWorks { .. } => {}
            Input::PeerMoved { peer, address, rtt } => {
                self.punching.handle(&peer, punch::Input::AddressChanged { address, rtt }, now);
            }
            Input::DetoursRemain => _ = self.nat.next_check.get_or_insert(now + CHECK_INTERVAL),
        }
    }

    fn add_path(&mut self, path: Path, now: Instant) {
        self.open_standby_relays(&path);
        self.emit(Output::CheckPath { peer: path.peer.clone() });
        self.nat.paths.insert(path.peer.name().clone(), path);
        self.nat.next_check.get_or_insert(now + CHECK_INTERVAL);
    }

    /// Lets an ordinary direct connection take a detour, because one of its nodes has found that its path fails.
    pub(super) fn start_detour(&mut self, peer: &NodeId, now: Instant) {
        let is_direct = self.nat.kind(peer.name()).is_none_or(|kind| kind == PathKind::Detoured);
        if is_direct && self.is_connected(peer.name()) && self.may_fall_back(peer.name()) {
            self.membership.set_relayed(peer.name(), true);
            self.emit(Output::StartDetour { peer: peer.clone() });
            self.add_path(Path { peer: peer.clone(), kind: PathKind::Detoured }, now);
        }
    }

    /// Checks all paths, and asks the next relay for the public address of this node.
    pub(super) fn check_paths(&mut self, now: Instant) {
        let paths: Vec<_> = self.nat.paths.values().cloned().collect();
        for path in &paths {
            self.emit(Output::CheckPath { peer: path.peer.clone() });
        }
        self.emit(Output::ExpireDetours);
        self.nat.next_check = None;
        self.nat.has_announced = false;
        if paths.is_empty() {
            return;
        }
        self.nat.next_check = Some(now + CHECK_INTERVAL);
        self.nat.checks = self.nat.checks.wrapping_add(1);
        let relays = self.membership.own_relays();
        if let Some(turn) = self.nat.checks.checked_rem(relays.len()) {
            self.emit(Output::Ping { peer: relays[turn].clone() });
        }
        if std::mem::take(&mut self.nat.has_stale_standbys) {
            for path in &paths {
                self.open_standby_relays(path);
            }
        }
    }

    fn on_nat_frame(&mut self, sender: NodeId, source: SocketAddr, frame: ControlFrame, now: Instant) {
        let own = ShortId::of(self.membership.id());
        match frame {
            ControlFrame::Candidates { is_hard_nat, addresses } => {
                self.punching.handle(sender.name(), punch::Input::Candidates { is_hard_nat, addresses }, now);
            }
            ControlFrame::Sync => self.punching.handle(sender.name(), punch::Input::Sync, now),
            ControlFrame::ObservedAddress { address } => self.on_observed_address(sender.name(), address, now),
            ControlFrame::AddressChanged { from, to, address } if to == own => {
                // Only a relay of this node can report a new address, and only for a punched connection.
                if self.membership.own_relays().contains(sender.name())
                    && let Some((peer, _)) = self.membership.live_member(from)
                    && self.nat.is_punched(peer.name())
                {
                    self.emit(Output::CheckAddress { peer, address });
                }
            }
            // The sender must not choose the address that its peer dials.
            ControlFrame::AddressChanged { from, to, .. } => {
                self.on_relay_frame(sender, from, ControlFrame::AddressChanged { from, to, address: source }, now);
            }
            ControlFrame::RelayRequest { to, mode: RelayMode::Relay, .. }
                if to == own && !self.accepts_relay(&sender) => {}
            ControlFrame::RelayRequest { from, to, mode: RelayMode::Relay }
                if to != own && (self.is_behind_relay(from) || self.is_behind_relay(to)) =>
            {
                let frame = ControlFrame::RelayResponse { from: to, to: from, status: RelayStatus::NotConnected };
                self.emit(Output::Send { to: sender, frame });
            }
            ControlFrame::RelayRequest { from, .. } | ControlFrame::RelayResponse { from, .. } => {
                self.on_relay_frame(sender, from, frame, now);
            }
            _ => {}
        }
    }

    /// Returns whether a member may make this node open a relay connection to it. Such a member can disturb relayed
    /// connections, so a node that depends on them accepts only its own relays.
    fn accepts_relay(&mut self, member: &NodeId) -> bool {
        if self.fallback.is_enabled && self.is_dialable(&self.name) {
            return self.membership.is_direct_relay(member);
        }
        let is_ranked = self.membership.ranked_relays().iter().take(RELAYS_ASKED).any(|relay| relay == member);
        is_ranked || self.membership.own_relays().contains(member.name())
    }

    /// Returns whether a member is connected only through a relay, and therefore cannot use this node as one.
    fn is_behind_relay(&self, member: ShortId) -> bool {
        let kind = self.membership.live_member(member).and_then(|(member, _)| self.nat.kind(member.name()));
        matches!(kind, Some(PathKind::Relayed(_) | PathKind::Detoured))
    }

    fn on_relay_frame(&mut self, sender: NodeId, origin: ShortId, frame: ControlFrame, now: Instant) {
        let member = self.membership.live_member(origin);
        if member.is_none() {
            // The requester may have joined a moment ago. It repeats the request.
            self.membership.ask_about(&sender, origin, now);
        }
        self.call_backs.handle(callback::Input::Frame { sender, frame, origin: member }, now);
    }

    /// Moves the relayed and punched connections to a new public address. QUIC follows only the side that dialled, and
    /// only after a packet from it.
    fn on_observed_address(&mut self, observer: &NodeName, address: SocketAddr, now: Instant) {
        let has_changed = self.punching.observe(observer, address);
        if !has_changed || self.nat.has_announced {
            return;
        }
        self.nat.next_check = Some(now + CHECK_INTERVAL);
        self.nat.has_announced = true;
        self.emit(Output::RefreshRelays);
        let is_movable = |path: &&Path| path.kind == PathKind::Punched(HandshakeRole::Dialler);
        for Path { peer, .. } in self.nat.paths.values().filter(is_movable).cloned().collect::<Vec<_>>() {
            self.emit(Output::Ping { peer: peer.name().clone() });
            let relays = self.membership.relays_of(peer.name(), STANDBY_RELAYS);
            let relays = relays.into_iter().map(|(relay, _)| relay).collect();
            self.call_backs.handle(callback::Input::AddressChanged { peer, address, relays }, now);
        }
    }

    /// Asks the relays of an outbound-only peer for a connection. Returns `false` if it has none.
    pub(super) fn call_back(&mut self, peer: &NodeName, now: Instant) -> bool {
        let Some(member) = self.membership.member(peer).filter(|member| member.state.is_live()) else { return false };
        // Each waiting call or message gets here, and selecting relays reads the whole membership list.
        if self.call_backs.is_requesting(peer) {
            return true;
        }
        let relays = self.relays_to_ask(peer);
        if relays.is_empty() {
            return false;
        }
        let input = match self.fallback.lacks_path(peer) {
            true => callback::Input::ConnectRelayed { peer: member.id, relays },
            false => callback::Input::Connect { peer: member.id, relays },
        };
        self.call_backs.handle(input, now);
        true
    }

    /// Returns the possible relays of an outbound-only peer, and whether each forwards packets.
    pub(super) fn relays_to_ask(&self, peer: &NodeName) -> Vec<(NodeId, bool)> {
        let mut relays = self.membership.relays_of(peer, RELAYS_ASKED);
        relays.retain(|(relay, _)| *relay.name() != self.name);
        if self.fallback.is_enabled {
            // The peer replaces the relays that it cannot reach.
            let others = self.membership.direct_relays_for(peer).into_iter().map(|relay| (relay.clone(), true));
            let others: Vec<_> = others.filter(|relay| !relays.contains(relay)).take(REPLACEMENTS_ASKED).collect();
            relays.extend(others);
        }
        relays
    }

    /// Returns the relays to which both ends of a relayed connection keep relay connections. `node` has accepted it.
    pub(super) fn standby_relays(&self, node: &NodeName) -> Vec<NodeName> {
        let relays = self.membership.relays_of(node, STANDBY_RELAYS).into_iter().filter(|(_, forwards)| *forwards);
        relays.map(|(relay, _)| relay.name().clone()).collect()
    }

    /// Opens the missing relay connections of a relayed connection. The peer selects the same relays.
    fn open_standby_relays(&mut self, Path { peer, kind }: &Path) {
        let responder = match kind {
            PathKind::Punched(_) | PathKind::Detoured => return,
            PathKind::Relayed(HandshakeRole::Dialler) => peer.name(),
            PathKind::Relayed(HandshakeRole::Responder) => &self.name,
        };
        for relay in self.standby_relays(responder) {
            if relay != self.name && relay != *peer.name() {
                self.emit(Output::OpenStandby { peer: peer.clone(), relay });
            }
        }
    }

    /// Returns the relays for a connection to an outbound-only node. `first` has forwarded the request. The standby relays
    /// follow, and both ends compute the same ones.
    fn forwarding_relays(&self, node: &NodeName, first: NodeName) -> Vec<NodeName> {
        let mut relays = self.standby_relays(node);
        relays.retain(|relay| *relay != first && *relay != self.name);
        relays.insert(0, first);
        relays
    }

    pub(super) fn on_callback_output(&mut self, output: callback::Output, now: Instant) {
        match output {
            callback::Output::Send { to, frame } => self.emit(Output::Send { to, frame }),
            callback::Output::Dial { peer, urgent } => {
                self.sessions.handle(sessions::Input::Connect { peer, urgent }, now);
            }
            callback::Output::DialRelayed { peer, relay } => {
                let relays = self.forwarding_relays(peer.name(), relay);
                if self.is_connected(peer.name()) {
                    self.emit(Output::OpenDetour { peer: peer.clone(), relays: relays.clone() });
                }
                self.sessions.handle(sessions::Input::ConnectRelayed { peer, relays }, now);
            }
            callback::Output::Bypass { peer, relay } => self.bypass(peer, relay, now),
            callback::Output::OpenRelays { relay, requester, response } => {
                // A requester whose path has failed may not reach the standby relays, so only this one justifies the response.
                let relays = match self.may_fall_back(requester.name()) {
                    true => vec![relay.name().clone()],
                    false => self.forwarding_relays(&self.name, relay.name().clone()),
                };
                self.start_detour(&requester, now);
                self.emit(Output::OpenRelays { relays, to: relay, response });
            }
            callback::Output::Failed { peer } => self.on_session_output(sessions::Output::NotDialable { peer }, now),
        }
    }

    pub(super) fn on_punch_output(&mut self, output: punch::Output, now: Instant) {
        match output {
            punch::Output::Send { peer, frame } => {
                let path = self.nat.paths.get(&peer).expect("hole punching sends only to relayed peers");
                self.emit(Output::Send { to: path.peer.clone(), frame });
            }
            punch::Output::Dial { peer, addresses, rtt } => {
                self.sessions.handle(sessions::Input::Upgrade { peer, candidates: Candidates { addresses, rtt } }, now);
            }
            punch::Output::Report { peer, report } => self.emit(Output::Report { peer, report }),
        }
    }
}

#[cfg(test)]
impl Node {
    /// Turns hole punching on, and allows the next attempts now.
    pub(crate) fn enable_punching(&mut self, now: Instant) {
        self.punching.enable(now);
    }
}
