//! Connections between nodes behind NATs: measures paths for [`nat`](crate::proto::node::nat), and applies its outputs.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::NodeTask;
use crate::connection::{ConnectionDriver, UNTRACKED_PING};
use crate::id::{NodeId, NodeName};
use crate::identity::HandshakeRole;
use crate::proto::node;
use crate::proto::node::nat::{Input, Output};
use crate::session::Session;
use crate::transport::relayed::detour::PathState;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;
use crate::wire::ControlFrame;
use crate::wire::membership::ShortId;

const PING: ControlFrame = ControlFrame::Ping { seq: UNTRACKED_PING };

impl NodeTask {
    pub(super) fn handle_nat(&mut self, input: Input) {
        self.node.handle(node::Input::Nat(input), now());
    }

    /// Reports the path of the first or another connection of a session.
    pub(super) fn path_changed(&mut self, session: &Session, driver: &ConnectionDriver) {
        let peer = session.peer.clone();
        let is_dialled = self.entries.get(&driver.id).is_some_and(|entry| entry.dialled.is_some());
        let role = if is_dialled { HandshakeRole::Dialler } else { HandshakeRole::Responder };
        self.shared.record_reached(&peer);
        if !driver.connection.is_relayed() {
            self.on_direct_path(session, driver);
        }
        self.handle_nat(if driver.connection.is_relayed() {
            let local = self.shared.endpoint().map(|endpoint| endpoint.outgoing_addresses()).unwrap_or_default();
            Input::Relayed { peer, role, rtt: driver.path().rtt, local }
        } else if self.shared.flags.not_dialable && session.peer_flags.not_dialable {
            Input::Punched { peer, role }
        } else {
            Input::Direct { peer: peer.name().clone() }
        });
    }

    pub(super) fn apply_nat_output(&mut self, output: Output) {
        match output {
            Output::Send { to, frame } => {
                if let Some(driver) = self.connection_to(&to) {
                    driver.send_control(frame);
                }
            }
            Output::Ping { peer } => self.send_ping(&peer),
            Output::OpenRelays { relays, to, response } => self.open_relays(relays, &to, response),
            Output::ConfirmFailure { peer, relay } => self.confirm_failure(peer, relay),
            Output::StartDetour { peer } => {
                if let Some((driver, endpoint)) = self.direct_connection_to(&peer).zip(self.shared.endpoint()) {
                    endpoint.relayed_socket().detours.start(ShortId::of(&peer), driver.connection.address(), now());
                }
            }
            Output::OpenDetour { peer, relays } => self.open_detour(&peer, relays),
            Output::OpenStandby { peer, relay } => {
                self.open_relay(relay, Some(ShortId::of(&peer)), mpsc::unbounded_channel().0);
            }
            Output::CheckPath { peer } => self.check_path(&peer),
            Output::CheckAddress { peer, address } => {
                if let Some(driver) = self.connection_to(&peer).filter(|driver| driver.connection.address() != address)
                {
                    self.handle_nat(Input::PeerMoved { peer: peer.name().clone(), address, rtt: driver.path().rtt });
                }
            }
            Output::ExpireDetours => {
                if self.shared.endpoint().is_some_and(|own| own.relayed_socket().detours.remove_expired(now())) {
                    self.handle_nat(Input::DetoursRemain);
                }
            }
            Output::RefreshRelays => {
                self.refresh_address();
                for (_, connection, _) in self.relays.connections() {
                    // The relay ignores an empty datagram.
                    connection.try_send_datagram(bytes::Bytes::new());
                }
            }
            Output::Report { peer, report } => lock(&self.shared.punch_stats).record(peer, report),
        }
    }

    /// Returns the connection that is not relayed. It may still be closing after its replacement.
    fn direct_connection_to(&self, peer: &NodeId) -> Option<Arc<ConnectionDriver>> {
        let current = self.connection_to(peer)?;
        let others = self.entries_of(current.session.id).filter_map(|entry| entry.driver.clone());
        [current].into_iter().chain(others).find(|driver| !driver.connection.is_relayed())
    }

    /// Keeps a direct connection alive through relays while its path fails, and replaces it if the failure lasts.
    fn check_path(&mut self, peer: &NodeId) {
        let Some((driver, endpoint)) = self.direct_connection_to(peer).zip(self.shared.endpoint()) else { return };
        let address = driver.connection.address();
        let rtt = driver.path().rtt;
        match endpoint.relayed_socket().detours.check(ShortId::of(peer), address, rtt, now()) {
            PathState::Works => return self.handle_nat(Input::PathWorks { peer: peer.name().clone() }),
            PathState::PeerCutOff => return,
            PathState::Silent => self.handle_nat(Input::PathFailed { peer: peer.name().clone() }),
            PathState::Detoured => {}
            // The session continues, and its next connection starts through a relay.
            PathState::Broken => self.replace_broken(&driver),
        }
        // The pong shows when the direct path works again.
        driver.send_control(PING);
    }

    /// Opens connections to the relays that the peer has opened too.
    fn open_detour(&mut self, peer: &NodeId, relays: Vec<NodeName>) {
        let (done, mut opened) = mpsc::unbounded_channel();
        for relay in relays {
            self.open_relay(relay, Some(ShortId::of(peer)), done.clone());
        }
        let Some(driver) = self.connection_to(peer) else { return };
        self.tasks.spawn_boxed(async move {
            // QUIC repeats its packets less and less often.
            while opened.recv().await.is_some() {
                driver.send_control(PING);
            }
        });
    }

    /// Pings all relays of this node. They report its public address if it has changed.
    pub(super) fn refresh_address(&self) {
        for relay in self.node.membership().own_relays() {
            self.send_ping(relay);
        }
    }

    fn send_ping(&self, peer: &NodeName) {
        if let Some(driver) = self.shared.session(peer).and_then(|session| self.connection_of(&session)) {
            driver.send_control(PING);
        }
    }
}
