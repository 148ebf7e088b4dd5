//! Relay connections: to the relays of this node, and from members for which it forwards packets. The control
//! connections of tunnels are kept with them, because changes of trust apply to both in the same way.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, mpsc};

use super::NodeTask;
use super::connections::idle;
use crate::connection::{ConnectionDriver, establish, relay};
use crate::error::{AuthError, ConnectError};
use crate::event_log::{End, connection_span, target};
use crate::id::{NodeId, NodeName};
use crate::proto::peer::{Rejection, SessionCounters, VerifiedPeer};
use crate::proto::sessions::ConnectionId;
use crate::shared::commands::{EstablishedConnection, RelayCommand, SetupFailure};
use crate::transport::Connection;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;
use crate::wire::membership::ShortId;
use crate::wire::{CloseCode, ControlFrame, RelayStatus};

/// Minimum interval between two connections to a relay that closes them.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// Relay connections of a node.
#[derive(Debug, Default)]
pub(super) struct RelayConnections {
    open: BTreeMap<ConnectionId, RelayConnection>,
    /// Relays that are being dialled, with the callers that wait for them.
    dialling: BTreeMap<NodeName, Vec<PendingRelay>>,
}

#[derive(Debug)]
struct RelayConnection {
    connection: Connection,
    peer: NodeId,
    fingerprint: [u8; 32],
    /// This node dialled the relay.
    is_own: bool,
    opened: Instant,
}

impl RelayConnection {
    fn new(established: &EstablishedConnection, is_own: bool) -> Self {
        let EstablishedConnection { connection, peer, fingerprint, .. } = established;
        Self { connection: connection.clone(), peer: peer.clone(), fingerprint: *fingerprint, is_own, opened: now() }
    }
}

/// A caller that waits for a connection to a relay, and the peer that it wants to reach through it.
#[derive(Debug)]
struct PendingRelay {
    peer: Option<ShortId>,
    done: mpsc::UnboundedSender<Result<(), ConnectError>>,
}

impl RelayConnections {
    /// Returns the established connections with their peers.
    pub(super) fn connections(&self) -> impl Iterator<Item = (ConnectionId, &Connection, &NodeName)> {
        self.open.iter().map(|(id, open)| (*id, &open.connection, open.peer.name()))
    }

    pub(super) fn get(&self, connection: ConnectionId) -> Option<(&Connection, &NodeName)> {
        self.open.get(&connection).map(|open| (&open.connection, open.peer.name()))
    }
}

impl NodeTask {
    pub(super) fn on_relay_command(&mut self, command: RelayCommand) {
        match command {
            RelayCommand::Open { relay, peer, done } => self.open_relay(relay, peer, done),
            RelayCommand::Dialled { connection, relay, outcome } => self.relay_dialled(connection, &relay, outcome),
            #[cfg(feature = "tunnel")]
            RelayCommand::TunnelOpened { established, done } => {
                let _ = done.send(self.tunnel_opened(&established).map(|()| established));
            }
            #[cfg(test)]
            RelayCommand::EnablePunching { done } => {
                self.node.enable_punching(now());
                let _ = done.send(());
            }
        }
    }

    /// Keeps the connections to the relays of this node open, and no others.
    pub(super) fn relays_changed(&self) {
        for entry in self.entries.values() {
            let session = entry.session.and_then(|session| self.sessions.get(&session));
            if let Some((driver, session)) = entry.driver.as_ref().zip(session) {
                let is_relayed = driver.connection.is_relayed();
                driver.set_idle(idle(&self.shared, session, is_relayed, self.node.membership().own_relays()));
            }
        }
    }

    /// Replaces the connection to a relay that has restarted or moved. Nothing else would end it before its idle timeout.
    pub(super) fn on_relay_found(&self, peer: &NodeId, address: SocketAddr) {
        for open in self.relays.open.values().filter(|open| open.is_own && open.peer.name() == peer.name()) {
            let known = open.connection.address();
            if open.peer != *peer || known.is_ipv4() == address.is_ipv4() && known != address {
                tracing::debug!(target: target::CONNECTION, relay = %peer, %address, "relay has restarted or moved");
                open.connection.close(CloseCode::IDLE, b"");
            }
        }
    }

    /// Returns the connection to a peer.
    pub(super) fn connection_to(&self, peer: &NodeId) -> Option<Arc<ConnectionDriver>> {
        let session = self.shared.session(peer.name()).filter(|session| session.peer == *peer)?;
        self.connection_of(&session)
    }

    /// Opens a connection to a relay, unless there is one.
    pub(super) fn open_relay(
        &mut self,
        relay: NodeName,
        peer: Option<ShortId>,
        done: mpsc::UnboundedSender<Result<(), ConnectError>>,
    ) {
        let Some(endpoint) = self.shared.endpoint().filter(|_| !self.leaving.has_started()) else {
            let _ = done.send(Err(ConnectError::Shutdown));
            return;
        };
        if endpoint.relayed_socket().has_relay(&relay) {
            if let Some(peer) = peer {
                endpoint.relayed_socket().add_peer(&relay, peer);
            }
            let _ = done.send(Ok(()));
            return;
        }
        let waiting = self.relays.dialling.entry(relay.clone()).or_default();
        waiting.push(PendingRelay { peer, done });
        if waiting.len() == 1 {
            let connection = self.node.next_connection_id();
            self.tasks.spawn_boxed(establish::dial_relay(self.shared.clone(), connection, relay));
        }
    }

    /// Opens connections to relays, so that another node can dial this one through them, then responds to the node that
    /// forwarded the request.
    pub(super) fn open_relays(&mut self, relays: Vec<NodeName>, to: &NodeId, response: ControlFrame) {
        let Some(driver) = self.connection_to(to) else { return };
        self.refresh_address();
        let shared = self.shared.clone();
        self.tasks.spawn_boxed(async move {
            let response = match (relay::open(&shared, &relays, None).await, response) {
                (Err(_), ControlFrame::RelayResponse { from, to, .. }) => {
                    ControlFrame::RelayResponse { from, to, status: RelayStatus::Refused }
                }
                (_, response) => response,
            };
            driver.send_control(response);
        });
    }

    /// Dials a node through relays.
    pub(super) fn dial_relayed(
        &mut self,
        connection: ConnectionId,
        peer: NodeId,
        counters: SessionCounters,
        relays: Vec<NodeName>,
    ) {
        self.refresh_address();
        let span = connection_span(connection, End::Dialled(peer.name()));
        tracing::debug!(target: target::CONNECTION, parent: &span, %peer, connection = connection.0, ?relays, "dialling through relays");
        let task = establish::dial_relayed(self.shared.clone(), connection, peer, counters, relays);
        self.spawn_dial(connection, tracing::Instrument::instrument(task, span));
    }

    /// Handles the result of dialling a relay.
    pub(super) fn relay_dialled(
        &mut self,
        connection: ConnectionId,
        relay: &NodeName,
        outcome: Result<Box<EstablishedConnection>, SetupFailure>,
    ) {
        let waiting = self.relays.dialling.remove(relay).unwrap_or_default();
        let Some(endpoint) = self.shared.endpoint() else { return };
        let socket = endpoint.relayed_socket();
        let established = outcome.map_err(|failure| failure.error);
        let checked = established
            .and_then(|established| self.check_relay(&established).map(|()| established).map_err(Into::into));
        let outcome = match checked {
            Ok(established) => {
                socket.add_relay(relay.clone(), established.connection.clone());
                waiting.iter().filter_map(|waiting| waiting.peer).for_each(|peer| socket.add_peer(relay, peer));
                self.relays.open.insert(connection, RelayConnection::new(&established, true));
                self.tasks.spawn_boxed(relay::receive(self.shared.clone(), connection, established));
                Ok(())
            }
            Err(error) => {
                tracing::debug!(target: target::CONNECTION, %relay, error = error.to_string(), "no connection to relay");
                socket.remove_relay(relay);
                Err(error)
            }
        };
        for PendingRelay { done, .. } in waiting {
            let _ = done.send(outcome.clone());
        }
    }

    /// Handles the end of a relay connection. Returns `false` if this was another connection.
    ///
    /// A connection that was in use is replaced, because it may be the only path to a peer.
    pub(super) fn relay_closed(&mut self, connection: ConnectionId) -> bool {
        let Some(closed) = self.relays.open.remove(&connection) else { return false };
        let Some(endpoint) = self.shared.endpoint().filter(|_| closed.is_own) else { return true };
        let socket = endpoint.relayed_socket();
        let is_in_use =
            socket.last_used(closed.peer.name()).is_some_and(|at| at + self.shared.config.idle_timeout > now());
        if is_in_use && !self.leaving.has_started() {
            let shared = self.shared.clone();
            let reopen_at = closed.opened + REOPEN_INTERVAL;
            self.tasks.spawn_boxed(async move {
                tokio::time::sleep_until(reopen_at.into()).await;
                let _ = relay::open(&shared, std::slice::from_ref(closed.peer.name()), None).await;
            });
        } else {
            socket.remove_relay(closed.peer.name());
        }
        true
    }

    /// Decides whether a member may open a relay connection to this node. Connections of this node to its relays are
    /// always wanted.
    pub(super) fn judge_relay(&self, is_own: bool, peer: &VerifiedPeer) -> Result<SessionCounters, Rejection> {
        if self.leaving.has_started() {
            return Err(CloseCode::SHUTDOWN.into());
        }
        if is_own {
            return Ok(SessionCounters::default());
        }
        if self.is_impostor(&peer.id, peer.fingerprint) {
            return Err(CloseCode::NAME_IN_USE.into());
        }
        let has_room =
            self.shared.flags.relay && lock(&self.shared.relay).has_room_for(ShortId::of(&peer.id), peer.source);
        if has_room { Ok(SessionCounters::default()) } else { Err(CloseCode::LIMIT_REACHED.into()) }
    }

    /// Returns whether a node with another key has this id. With a cookie, every member can claim any id. The node with
    /// the session has precedence, and otherwise the node with the first relay connection.
    fn is_impostor(&self, id: &NodeId, fingerprint: [u8; 32]) -> bool {
        let first = || self.relays.open.values().find(|open| open.peer == *id).map(|open| open.fingerprint);
        self.node.fingerprint_of(id).or_else(first).is_some_and(|known| known != fingerprint)
    }

    /// Starts to forward the packets of a member.
    pub(super) fn relay_accepted(&mut self, connection: ConnectionId, established: Box<EstablishedConnection>) {
        self.forget(connection);
        if self.check_relay(&established).is_err() {
            return;
        }
        if self.is_impostor(&established.peer, established.fingerprint) {
            return established.connection.close(CloseCode::NAME_IN_USE, b"");
        }
        let member = ShortId::of(&established.peer);
        let source = established.connection.address().ip().into();
        let ready = Arc::new(Notify::new());
        self.relays.open.insert(connection, RelayConnection::new(&established, false));
        let surplus = lock(&self.shared.relay).connected(member, source, connection.0, ready.clone(), now());
        if let Some(surplus) = surplus.and_then(|surplus| self.relays.open.get(&ConnectionId(surplus))) {
            surplus.connection.close(CloseCode::LIMIT_REACHED, b"");
        }
        self.tasks.spawn_boxed(relay::forward(self.shared.clone(), connection, established, ready));
    }

    #[cfg(feature = "tunnel")]
    fn tunnel_opened(&mut self, established: &EstablishedConnection) -> Result<(), ConnectError> {
        self.check_relay(established)?;
        let id = self.node.next_connection_id();
        self.relays.open.insert(id, RelayConnection::new(established, false));
        let shared = self.shared.clone();
        let connection = established.connection.clone();
        self.tasks.spawn_boxed(async move {
            let end = connection.closed().await;
            shared.command(crate::shared::commands::ConnectionCommand::Closed { connection: id, end });
        });
        Ok(())
    }

    /// Closes a new relay connection if the trust has changed during its handshake.
    fn check_relay(&self, established: &EstablishedConnection) -> Result<(), AuthError> {
        self.shared.no_longer_trusts(established).map_or(Ok(()), |error| {
            established.connection.close(CloseCode::TRUST_CHANGED, b"");
            Err(error)
        })
    }
}
