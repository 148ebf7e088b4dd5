//! Connections: dials, handshakes and closes.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{ConnectionEntry, NodeTask};
use crate::connection::establish::{dial, dial_candidates, has_restarted, is_generation_alive};
use crate::connection::{ConnectionDriver, membership_path};
use crate::error::{AuthError, ConnectError};
use crate::event_log::{connection_span, target};
use crate::id::{NodeId, NodeName, relayed_address};
use crate::identity::HandshakeRole;
use crate::proto::connection::Idle;
use crate::proto::node::{Input, nat};
use crate::proto::peer::{Rejection, SessionCounters, VerifiedPeer};
use crate::proto::sessions::{self, Candidates, ConnectionId, LivenessCheckId, SessionId};
use crate::session::Session;
use crate::shared::Shared;
use crate::shared::commands::{ConnectionCommand, EstablishedConnection, PingAnswer, SetupFailure};
use crate::transport::connection::CloseReason;
use crate::util::clock::now;
use crate::util::tasks::SpawnBoxed;
use crate::wire::membership::ShortId;
use crate::wire::{CloseCode, Purpose};

/// Minimum time between two searches for the connections whose packets a peer does not recognize.
const UNRECOGNIZED_INTERVAL: Duration = Duration::from_millis(10);

impl NodeTask {
    pub(super) fn on_connection_command(&mut self, command: ConnectionCommand) {
        match command {
            ConnectionCommand::Incoming { arrival } => self.on_incoming(*arrival),
            ConnectionCommand::DecideHello { connection, role, peer, decision } => {
                self.decide_hello(connection, role, peer, decision);
            }
            ConnectionCommand::Established { connection, established } => {
                self.connection_established(connection, established);
            }
            ConnectionCommand::SetupFailed { connection, failure } => self.setup_failed(connection, failure),
            ConnectionCommand::Stopping { connection } => self.connection_stopping(connection),
            ConnectionCommand::Closed { connection, end } => self.connection_closed(connection, &end),
            ConnectionCommand::Path(command) => self.on_path_command(command),
            // The check needs a dial.
            ConnectionCommand::Unrecognized { .. } if self.shared.config.role.is_restricted() => {}
            ConnectionCommand::Unrecognized { addresses } => self.check_restarts(&addresses),
            ConnectionCommand::Checked { check, alive } => {
                // Another peer may have replaced the session that was reported before the check.
                self.report_unused_session();
                self.handle_session(sessions::Input::CheckFinished { check, alive });
            }
        }
    }

    pub(super) fn dial(&mut self, connection: ConnectionId, peer: NodeName, counters: SessionCounters) {
        let span = connection_span(connection, crate::event_log::End::Dialled(&peer));
        tracing::debug!(target: target::CONNECTION, parent: &span, %peer, connection = connection.0, "dialling");
        let task = dial(self.shared.clone(), connection, peer, counters);
        self.spawn_dial(connection, tracing::Instrument::instrument(task, span));
    }

    pub(super) fn spawn_dial(&mut self, connection: ConnectionId, dial: impl Future<Output = ()> + Send + 'static) {
        let task = Some(self.tasks.spawn_boxed(dial));
        let dialled = Some(now());
        self.entries.insert(connection, ConnectionEntry { task, dialled, ..ConnectionEntry::default() });
    }

    /// Dials the candidates of a peer behind a NAT.
    pub(super) fn dial_candidates(
        &mut self,
        connection: ConnectionId,
        peer: NodeName,
        counters: SessionCounters,
        candidates: Candidates,
    ) {
        tracing::debug!(target: target::CONNECTION, %peer, connection = connection.0, ?candidates, "hole punching");
        self.spawn_dial(connection, dial_candidates(self.shared.clone(), connection, peer, counters, candidates));
    }

    /// Asks the state machine whether an authenticated peer may connect.
    pub(super) fn decide_hello(
        &mut self,
        connection: ConnectionId,
        role: HandshakeRole,
        peer: Box<VerifiedPeer>,
        decision: oneshot::Sender<Result<SessionCounters, Rejection>>,
    ) {
        // A relay chooses the virtual address, and could give its own connection the address of another peer.
        if peer.source.is_relayed()
            && (peer.purpose == Purpose::Relay || peer.source != relayed_address(ShortId::of(&peer.id).0).ip().into())
        {
            let _ = decision.send(Err(CloseCode::PROTOCOL_VIOLATION.into()));
            return;
        }
        if peer.purpose == Purpose::Relay {
            let _ = decision.send(self.judge_relay(role == HandshakeRole::Dialler, &peer));
            return;
        }
        let Some(entry) = self.entries.get_mut(&connection) else {
            // The connection was abandoned during its handshake.
            let _ = decision.send(Err(CloseCode::STALE_SESSION.into()));
            return;
        };
        entry.decision = Some(decision);
        if self.node.is_full_for(peer.id.name()) {
            self.report_unused_session();
        }
        self.node.handle(Input::HelloReceived { connection, role, peer }, now());
    }

    /// Tells the state machine which session a new peer should replace at the limit.
    fn report_unused_session(&mut self) {
        let has_calls = |peer| self.shared.pending_replies.has_calls_to(peer);
        let is_unused =
            |id| self.sessions.get(&id).is_none_or(|session| !session.is_in_use() && !has_calls(&session.peer));
        let session = self.node.replaceable_sessions().find(|(_, id)| is_unused(*id));
        let session = session.map(|(peer, id)| (peer.clone(), id));
        self.handle_session(sessions::Input::Unused { session });
    }

    pub(super) fn accept_hello(&mut self, connection: ConnectionId, session: SessionId, counters: SessionCounters) {
        let Some(entry) = self.entries.get_mut(&connection) else {
            // The connection ended while it waited for the decision.
            return self.node.handle(Input::Closed { connection, code: None }, now());
        };
        debug_assert!(entry.session.is_none(), "a connection belongs to one session");
        entry.session = Some(session);
        self.entries_by_session.insert((session, connection));
        if let Some(decision) = entry.decision.take() {
            let _ = decision.send(Ok(counters));
        }
    }

    pub(super) fn connection_established(&mut self, connection: ConnectionId, established: Box<EstablishedConnection>) {
        if established.purpose == Purpose::Relay {
            return self.relay_accepted(connection, established);
        }
        self.on_own_address_observed(established.observed_address);
        let Some(entry) = self.entries.get_mut(&connection) else {
            return established.connection.close(CloseCode::STALE_SESSION, b"");
        };
        if let Some(admitted) = entry.admitted.take() {
            self.admission.release(admitted);
        }
        let path = membership_path(&established.connection);
        let trust_error = self.shared.no_longer_trusts(&established);
        let is_outdated = established.connection.is_outdated(&self.shared.tls);
        entry.established = Some(established);
        if let Some(error) = trust_error {
            return self.disconnect_untrusted(connection, &error);
        }
        self.node.handle(Input::Ready { connection, path }, now());
        if is_outdated {
            self.handle_session(sessions::Input::Outdated { connection });
        }
    }

    pub(super) fn setup_failed(&mut self, connection: ConnectionId, failure: SetupFailure) {
        if let Some(admitted) = self.entries.get(&connection).and_then(|entry| entry.admitted) {
            self.admission.on_failure(admitted, &failure);
        }
        let SetupFailure { error, code, live_generation } = failure;
        #[cfg(feature = "guests")]
        self.count_unknown_guest(&error);
        if let Some(entry) = self.entries.get_mut(&connection) {
            entry.error = Some(error);
        }
        self.node.handle(Input::Closed { connection, code }, now());
        self.drain_outputs();
        self.forget(connection);
        // Only a node that was a member is superseded. A new node whose name is in use may wait until the name is free.
        if let Some(live) = live_generation
            && self.node.membership().members().nth(1).is_some()
        {
            let own = self.shared.id();
            // The peer has found the successor alive. This node cannot dial an outbound-only one to check that.
            let is_certain = self.shared.flags.not_dialable;
            self.check_superseded(NodeId::new(own.name().clone(), live), is_certain);
        }
    }

    fn connection_stopping(&mut self, connection: ConnectionId) {
        if let Some(driver) = self.entries.get(&connection).and_then(|entry| entry.driver.as_ref())
            && driver.stop_code().keeps_session()
            && let Some(endpoint) = self.shared.endpoint()
        {
            endpoint.round_trips().record(&driver.session.peer, driver.connection.address(), driver.path().rtt);
        }
        self.handle_session(sessions::Input::Stopping { connection });
    }

    pub(super) fn connection_closed(&mut self, connection: ConnectionId, end: &CloseReason) {
        if self.relay_closed(connection) {
            return;
        }
        let driver = self.entries.get(&connection).and_then(|entry| entry.driver.as_ref());
        // If this node closed the connection, its own reason counts, and not an error that followed from the close.
        let code = match *end {
            CloseReason::Closed { by_peer: false, code, .. } => {
                driver.and_then(|driver| driver.closed_with()).or(Some(code))
            }
            // The peer no longer knows the connection. After an agreed close, only the packet with the close code was
            // lost. If the peer has restarted instead, its next HELLO ends the session.
            CloseReason::Forgotten => {
                driver.filter(|driver| driver.is_goaway_complete()).map(|driver| driver.stop_code())
            }
            _ => end.code(),
        };
        let is_goaway_complete = driver.is_some_and(|driver| driver.is_goaway_complete());
        if driver.is_some_and(|driver| driver.is_drained()) {
            self.mark_drained(connection);
        }
        // If the peer closes the connection before all data was read, the session is broken, even if the close code
        // would keep it.
        let code = code
            .map(|code| if code.keeps_session() && !is_goaway_complete { CloseCode::PROTOCOL_VIOLATION } else { code });
        let closed_gracefully = driver.filter(|_| is_goaway_complete).cloned();
        if let Some(driver) = &closed_gracefully
            && self.entries_of(driver.session.id).count() == 1
        {
            driver.session.with_outbox(|outbox| outbox.on_flushed());
        }
        self.node.handle(Input::Closed { connection, code }, now());
        self.drain_outputs();
        // This comes after the outputs, so that the callers see whether the session has ended.
        if let Some(driver) = closed_gracefully {
            driver.resolve_pings();
        }
        self.forget(connection);
    }

    /// Marks the session as drained, after its connection has delivered all responses. This is unknown if the session
    /// has another connection.
    pub(super) fn mark_drained(&self, connection: ConnectionId) {
        let Some(session) = self.entries.get(&connection).and_then(|entry| entry.session) else { return };
        if let (1, Some(session)) = (self.entries_of(session).count(), self.sessions.get(&session)) {
            session.drained();
        }
    }

    pub(super) fn forget(&mut self, connection: ConnectionId) {
        let Some(entry) = self.entries.remove(&connection) else { return };
        if let Some(session) = entry.session {
            let was_indexed = self.entries_by_session.remove(&(session, connection));
            debug_assert!(was_indexed);
        }
        if let Some(admitted) = entry.admitted {
            self.admission.release(admitted);
        }
    }

    pub(super) fn connection_of(&self, session: &Session) -> Option<Arc<ConnectionDriver>> {
        let current = session.connection().and_then(|current| self.entries.get(&current.id())?.driver.clone());
        current.or_else(|| self.entries_of(session.id).find_map(|entry| entry.driver.clone()))
    }

    pub(super) fn entries_of(&self, session: SessionId) -> impl Iterator<Item = &ConnectionEntry> {
        let connections = self.entries_by_session.range((session, ConnectionId(0))..=(session, ConnectionId(u64::MAX)));
        connections.filter_map(|(_, connection)| self.entries.get(connection))
    }

    /// Returns the driver of a connection, and starts it on first use.
    pub(super) fn driver(&mut self, connection: ConnectionId) -> Option<Arc<ConnectionDriver>> {
        let entry = self.entries.get_mut(&connection)?;
        if entry.driver.is_none() {
            let session = self.sessions.get(&entry.session?)?;
            let established = entry.established.take()?;
            let is_relayed = established.connection.is_relayed();
            if is_relayed && let Some(endpoint) = self.shared.endpoint() {
                self.tasks.spawn_boxed(endpoint.relayed_socket().clone().select_relay(established.connection.clone()));
            }
            if let Some(address) = established.observed_address.filter(|_| self.shared.flags.not_dialable) {
                let observer = session.peer.name().clone();
                self.node.handle(Input::Nat(nat::Input::Observed { observer, address }), now());
            }
            let idle = idle(&self.shared, session, is_relayed, self.node.membership().own_relays());
            entry.task = None;
            let span = crate::event_log::End::Peer { peer: &session.peer, is_dialled: entry.dialled.is_some() };
            let task = (connection_span(connection, span), &mut self.tasks);
            entry.driver = Some(ConnectionDriver::start(connection, *established, session, &self.shared, idle, task));
        }
        entry.driver.clone()
    }

    pub(super) fn close(&mut self, connection: ConnectionId, code: CloseCode) {
        let Some(entry) = self.entries.get_mut(&connection) else { return };
        if let Some(driver) = &entry.driver {
            // The task of the connection reports its end.
            return driver.close(code);
        }
        if let Some(established) = entry.established.take() {
            established.connection.close(code, b"");
        } else if let Some(decision) = entry.decision.take() {
            let _ = decision.send(Err(code.into()));
            return;
        }
        if let Some(task) = entry.task.take() {
            task.abort();
        }
        entry.error = Some(match code {
            CloseCode::SHUTDOWN => ConnectError::Shutdown,
            CloseCode::TRUST_CHANGED => ConnectError::Auth(AuthError::TrustChanged),
            _ => ConnectError::ConnectionLost,
        });
        self.node.handle(Input::Closed { connection, code: Some(code) }, now());
        self.drain_outputs();
        self.forget(connection);
    }

    /// Closes the connections to these addresses if another generation of the peer responds there. A process that has
    /// restarted with other secrets cannot reset them itself.
    fn check_restarts(&mut self, addresses: &HashSet<SocketAddr>) {
        for driver in self.entries.values().filter_map(|entry| entry.driver.as_ref()) {
            let address = driver.connection.address();
            if !addresses.contains(&address) || driver.is_checking_restart.swap(true, Ordering::Relaxed) {
                continue;
            }
            let relays = self.relays.connections().map(|(_, connection, _)| connection);
            let relays: Vec<_> = relays.filter(|relay| relay.address() == address).cloned().collect();
            let shared = self.shared.clone();
            let driver = driver.clone();
            self.tasks.spawn_boxed(async move {
                if has_restarted(&shared, &driver.session.peer, address, driver.counters).await {
                    for relay in &relays {
                        relay.close(CloseCode::LIVENESS_TIMEOUT, b"");
                    }
                    return driver.close(CloseCode::LIVENESS_TIMEOUT);
                }
                // Forged reports must not cause many handshakes.
                tokio::time::sleep(shared.config.connection.generation_check_timeout).await;
                driver.is_checking_restart.store(false, Ordering::Relaxed);
            });
        }
    }

    pub(super) fn check_generation(
        &mut self,
        check: LivenessCheckId,
        old: NodeId,
        connection: Option<ConnectionId>,
        counters: SessionCounters,
    ) {
        tracing::debug!(target: target::CONFLICT, node = %old, "checking previous generation");
        let driver = connection.and_then(|connection| self.driver(connection));
        let rtt = driver.as_ref().map_or(Duration::ZERO, |driver| driver.path().rtt);
        let ping = driver.map(|driver| driver.ping());
        let shared = self.shared.clone();
        self.tasks.spawn_boxed(async move {
            let config = &shared.config.connection;
            // The new generation waits for the result within its handshake.
            let limit = config.generation_check_timeout.max((rtt * 3 / 2).min(config.hello_timeout / 2));
            let answer = match ping {
                Some(answer) => tokio::time::timeout(limit, answer).await.ok().and_then(Result::ok),
                None => Some(PingAnswer::Closed),
            };
            let alive = match answer {
                Some(PingAnswer::Pong) => true,
                Some(PingAnswer::Closed) => is_generation_alive(shared.clone(), old, counters).await,
                None => false,
            };
            shared.command(ConnectionCommand::Checked { check, alive });
        });
    }
}

/// Returns whether an unused connection of the session is closed or kept alive. `relays` are the relays of this node.
pub(super) fn idle(shared: &Shared, session: &Session, is_relayed: bool, relays: &[NodeName]) -> Idle {
    let timeout = shared.config.idle_timeout;
    let ping_interval = shared.config.connection.keep_alive_interval;
    if is_relayed {
        Idle::Close(timeout)
    } else if session.is_hidden || relays.contains(session.peer.name()) {
        // Membership does not report the end of a hidden node, and relays must be able to reach this node.
        Idle::KeepAlive(ping_interval)
    } else if shared.flags.not_dialable {
        // Without traffic, a NAT may forget the connection.
        Idle::Close(timeout.min(ping_interval))
    } else if session.peer_flags.not_dialable {
        // The peer closes the connection, or sends pings.
        Idle::Close(timeout.max(3 * ping_interval))
    } else {
        Idle::Close(timeout)
    }
}

/// Passes incoming handshakes, and reports of unrecognized packets, to the node task.
pub(super) async fn accept(shared: Arc<Shared>) {
    let Some(endpoint) = shared.endpoint() else { return };
    let accepting = async {
        while let Some(arrival) = endpoint.accept().await {
            shared.command(ConnectionCommand::Incoming { arrival: Box::new(arrival) });
        }
    };
    let reporting = async {
        loop {
            shared.command(ConnectionCommand::Unrecognized { addresses: endpoint.unrecognized().await });
            tokio::time::sleep(UNRECOGNIZED_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = accepting => {}
        () = reporting => {}
    }
}
