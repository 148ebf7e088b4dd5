//! Connections between nodes behind NATs: hole punching, standby relays, detours, and changes of public addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::NodeTask;
use crate::clock::now;
use crate::connection::{ConnectionDriver, UNTRACKED_PING};
use crate::id::{NodeId, NodeName};
use crate::proto::membership::MemberChange;
use crate::proto::node::Input;
use crate::proto::punch;
use crate::proto::sessions::Candidates;
use crate::session::Session;
use crate::sync::lock;
use crate::transport::relayed::detour::PathState;
use crate::wire::membership::ShortId;
use crate::wire::{CloseCode, ControlFrame};

/// Interval at which a node with relayed or punched connections pings one of its relays, which reports a change of the
/// public address. Until then, such a change interrupts these connections.
const CHECK_INTERVAL: Duration = Duration::from_millis(1500);

/// The relayed and punched connections of a node.
#[derive(Debug, Default)]
pub(super) struct NatPaths {
    paths: BTreeMap<NodeName, Path>,
    next_check: Option<Instant>,
    /// Number of checks. The relays take turns.
    checks: usize,
    /// Members have changed since the standby relays were selected.
    has_stale_relays: bool,
    /// A new address was announced since the last check. Each relay reports the same change.
    has_announced: bool,
}

#[derive(Clone, Debug)]
struct Path {
    peer: NodeId,
    is_relayed: bool,
    /// This node dialled the connection.
    is_own: bool,
}

impl NatPaths {
    pub(super) fn on_member_change(&mut self, event: &MemberChange) {
        // A suspected member remains a relay. After its refutation, a failed connection to it is dialled again.
        self.has_stale_relays |= !matches!(event, MemberChange::Suspected { .. });
    }
}

impl NodeTask {
    /// Handles the first or another connection of a session. A relayed one should be replaced by a direct one.
    pub(super) fn path_changed(&mut self, session: &Session, driver: &ConnectionDriver) {
        let (peer, is_relayed) = (session.peer.name().clone(), driver.connection.is_relayed());
        let is_own = self.entries.get(&driver.id).is_some_and(|entry| entry.dialled.is_some());
        let path = Path { peer: session.peer.clone(), is_relayed, is_own };
        self.open_standby_relays(&path);
        if is_relayed || self.shared.flags.not_dialable && session.peer_flags.not_dialable {
            self.check_path(&path, now());
            self.nat.paths.insert(peer.clone(), path);
            self.nat.next_check.get_or_insert_with(|| now() + CHECK_INTERVAL);
        } else {
            self.nat.paths.remove(&peer);
        }
        let input = if is_relayed {
            let local = self.shared.endpoint().map(|endpoint| endpoint.outgoing_addresses());
            lock(&self.shared.punching).set_local(local.unwrap_or_default());
            punch::Input::Relayed { peer, rtt: driver.path().rtt }
        } else {
            punch::Input::Direct { peer }
        };
        lock(&self.shared.punching).handle(input, now());
    }

    /// Handles the end of the last connection to a peer.
    pub(super) fn path_lost(&mut self, peer: &NodeName) {
        self.nat.paths.remove(peer);
        lock(&self.shared.punching).handle(punch::Input::Disconnected { peer: peer.clone() }, now());
    }

    pub(super) fn nat_deadline(&self) -> Option<Instant> {
        lock(&self.shared.punching).poll_timeout().into_iter().chain(self.nat.next_check).min()
    }

    pub(super) fn handle_nat_timeouts(&mut self, now: Instant) {
        lock(&self.shared.punching).handle_timeout(now);
        self.punch();
        if self.nat.next_check.take_if(|due| *due <= now).is_none() {
            return;
        }
        self.nat.has_announced = false;
        self.nat.paths.clone().values().for_each(|path| self.check_path(path, now));
        let has_detours = self.shared.endpoint().is_some_and(|own| own.relayed_socket().detours.remove_expired(now));
        self.nat.next_check = (has_detours || !self.nat.paths.is_empty()).then(|| now + CHECK_INTERVAL);
        if self.nat.paths.is_empty() {
            return;
        }
        self.nat.checks = self.nat.checks.wrapping_add(1);
        let relays = self.node.membership().own_relays();
        if let Some(turn) = self.nat.checks.checked_rem(relays.len()) {
            self.ping_relay(&relays[turn]);
        }
        if std::mem::take(&mut self.nat.has_stale_relays) {
            self.nat.paths.clone().values().for_each(|path| self.open_standby_relays(path));
        }
    }

    /// Keeps a punched connection alive through relays while its path fails, and replaces it if the failure lasts.
    fn check_path(&mut self, path: &Path, now: Instant) {
        let driver = self.connection_to(&path.peer).filter(|driver| !driver.connection.is_relayed());
        let Some((driver, endpoint)) = driver.zip(self.shared.endpoint()) else { return };
        let (peer, address) = (ShortId::of(&path.peer), driver.connection.address());
        match endpoint.relayed_socket().detours.check(peer, address, driver.path().rtt, now) {
            PathState::Works => return,
            PathState::Silent => self.node.handle(Input::PathFailed { peer: path.peer.name().clone() }, now),
            PathState::Detoured => {}
            // The session continues, and its next connection starts through a relay.
            PathState::Broken => driver.stop(CloseCode::IDLE),
        }
        // The pong shows when the direct path works again.
        driver.send_control(ControlFrame::Ping { seq: UNTRACKED_PING });
    }

    /// Opens connections to the relays that the peer has opened too.
    pub(super) fn open_detour(&mut self, peer: &NodeId, relays: Vec<NodeName>) {
        let Some(driver) = self.connection_to(peer) else { return };
        let (done, mut opened) = mpsc::unbounded_channel();
        relays.into_iter().for_each(|relay| self.open_relay(relay, Some(ShortId::of(peer)), done.clone()));
        self.tasks.spawn(async move {
            // QUIC repeats its packets less and less often.
            while opened.recv().await.is_some() {
                driver.send_control(ControlFrame::Ping { seq: UNTRACKED_PING });
            }
        });
    }

    /// Handles a frame about relays or hole punching.
    pub(super) fn on_nat_frame(&mut self, sender: NodeId, frame: ControlFrame) {
        let Some(driver) = self.connection_to(&sender) else { return };
        let peer = sender.name().clone();
        let input = match frame {
            ControlFrame::Candidates { is_hard_nat, addresses } => {
                punch::Input::Candidates { peer, is_hard_nat, addresses }
            }
            ControlFrame::Sync => punch::Input::Sync { peer },
            ControlFrame::ObservedAddress { address } => return self.on_observed_address(&peer, address),
            ControlFrame::AddressChanged { from, to, address } if to == ShortId::of(&self.shared.id()) => {
                let Some(input) = self.moved_peer(&peer, from, address) else { return };
                input
            }
            ControlFrame::AddressChanged { from, to, .. } => {
                // The sender must not choose the address that its peer dials.
                let frame = ControlFrame::AddressChanged { from, to, address: driver.connection.address() };
                return self.node.handle(Input::Relay { from: sender, frame }, now());
            }
            frame => return self.node.handle(Input::Relay { from: sender, frame }, now()),
        };
        lock(&self.shared.punching).handle(input, now());
        self.punch();
    }

    /// Pings all relays of this node. They report its public address if it has changed.
    pub(super) fn refresh_address(&self) {
        self.node.membership().own_relays().iter().for_each(|relay| self.ping_relay(relay));
    }

    fn ping_relay(&self, relay: &NodeName) {
        if let Some(driver) = self.shared.session(relay).and_then(|session| self.connection_of(&session)) {
            driver.send_control(ControlFrame::Ping { seq: UNTRACKED_PING });
        }
    }

    /// Moves the relayed and punched connections to a new public address. QUIC follows only the side that dialled, and
    /// only after a packet from it.
    fn on_observed_address(&mut self, observer: &NodeName, address: SocketAddr) {
        let has_changed = lock(&self.shared.punching).observe(observer, address);
        if !has_changed || std::mem::replace(&mut self.nat.has_announced, true) {
            return;
        }
        self.nat.next_check = Some(now() + CHECK_INTERVAL);
        self.refresh_address();
        for (_, connection, _) in self.relays.connections() {
            // The relay ignores an empty datagram.
            connection.try_send_datagram(bytes::Bytes::new());
        }
        for Path { peer, .. } in self.nat.paths.values().filter(|path| path.is_own && !path.is_relayed) {
            self.send_control(peer, ControlFrame::Ping { seq: UNTRACKED_PING });
            self.node.handle(Input::AddressChanged { peer: peer.clone(), address }, now());
        }
    }

    /// Checks that the report of a new address comes from a relay of this node, and concerns a punched connection.
    fn moved_peer(&self, relay: &NodeName, peer: ShortId, address: SocketAddr) -> Option<punch::Input> {
        let membership = self.node.membership();
        let (peer, _) = membership.live_member(peer).filter(|_| membership.own_relays().contains(relay))?;
        self.nat.paths.get(peer.name()).filter(|path| !path.is_relayed)?;
        let driver = self.connection_to(&peer).filter(|driver| driver.connection.address() != address)?;
        Some(punch::Input::AddressChanged { peer: peer.name().clone(), address, rtt: driver.path().rtt })
    }

    /// Opens the missing relay connections of a relayed connection. The peer selects the same relays.
    fn open_standby_relays(&mut self, path: &Path) {
        if !path.is_relayed {
            return;
        }
        let own = self.shared.id();
        let responder = if path.is_own { &path.peer } else { &own };
        for relay in self.node.standby_relays(responder.name()) {
            if relay != *own.name() && relay != *path.peer.name() {
                self.open_relay(relay, Some(ShortId::of(&path.peer)), mpsc::unbounded_channel().0);
            }
        }
    }

    /// Applies the outputs of hole punching.
    fn punch(&mut self) {
        loop {
            let Some(output) = lock(&self.shared.punching).poll_output() else { return };
            let (peer, frame) = match output {
                punch::Output::SendCandidates { peer, is_hard_nat, addresses } => {
                    (peer, ControlFrame::Candidates { is_hard_nat, addresses })
                }
                punch::Output::SendSync { peer } => (peer, ControlFrame::Sync),
                punch::Output::Dial { peer, addresses, rtt } => {
                    let candidates = Candidates { addresses, rtt };
                    self.node.handle(Input::Upgrade { peer, candidates }, now());
                    continue;
                }
            };
            if let Some(path) = self.nat.paths.get(&peer).filter(|path| path.is_relayed) {
                self.send_control(&path.peer, frame);
            }
        }
    }
}
