//! Sessions: their start, idle time and end, and the callers that wait for one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;

use super::{ConnectionEntry, NodeTask};
use crate::error::{ConnectError, DisconnectReason};
use crate::event_log::DisconnectCause;
use crate::id::{NodeId, NodeName, is_virtual};
use crate::proto::membership::PortEvent;
use crate::proto::node::{Input, nat};
use crate::proto::peer::VerifiedPeer;
use crate::proto::sessions::{self, ConnectionId, SessionId};
use crate::session::Session;
use crate::session::inbox::Gap;
use crate::shared::commands::{PingAnswer, SessionCommand};
use crate::util::clock::now;
use crate::views::sessions::SessionChange;
use crate::wire::{CloseCode, Purpose};

/// A caller that waits for a session, and the start of its wait.
#[derive(Debug)]
struct PendingConnect {
    since: Instant,
    done: oneshot::Sender<Result<Arc<Session>, ConnectError>>,
}

/// Callers that wait for a session, by peer.
#[derive(Debug, Default)]
pub(super) struct PendingConnects(BTreeMap<NodeName, Vec<PendingConnect>>);

impl PendingConnects {
    fn add(&mut self, peer: &NodeName, done: oneshot::Sender<Result<Arc<Session>, ConnectError>>) {
        let waiting = self.0.entry(peer.clone()).or_default();
        // Cancelled callers are removed only when the vector is full. Doing so for each caller takes quadratic time.
        if waiting.len() == waiting.capacity() {
            waiting.retain(|waiter| !waiter.done.is_closed());
            waiting.reserve(waiting.len());
        }
        waiting.push(PendingConnect { since: now(), done });
    }

    /// Requests a session without a caller.
    fn reserve(&mut self, peer: &NodeName) {
        self.0.entry(peer.clone()).or_default();
    }

    fn contains(&self, peer: &NodeName) -> bool {
        self.0.contains_key(peer)
    }

    fn take(&mut self, peer: &NodeName) -> Vec<PendingConnect> {
        self.0.remove(peer).unwrap_or_default()
    }

    fn take_all(&mut self) -> impl Iterator<Item = PendingConnect> + use<> {
        std::mem::take(&mut self.0).into_values().flatten()
    }

    /// Returns the number of waiting callers.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }
}

impl NodeTask {
    pub(super) fn handle_session(&mut self, input: sessions::Input) {
        self.node.handle(Input::Session(input), now());
    }

    pub(super) fn on_session_command(&mut self, command: SessionCommand) {
        match command {
            SessionCommand::Connect { peer, urgent, done } => self.connect(peer, urgent, done),
            SessionCommand::Disconnect { peer } => self.disconnect(peer),
            SessionCommand::Ping { peer, done } => self.ping(&peer, done),
        }
    }

    /// Requests a session for a caller, or for queued data if there is none.
    pub(super) fn connect(
        &mut self,
        peer: NodeName,
        urgent: bool,
        done: Option<oneshot::Sender<Result<Arc<Session>, ConnectError>>>,
    ) {
        if done.is_none() {
            self.shared.sessions.connection_requested(&peer);
        }
        if self.leaving.has_started() {
            // A leaving node dials no more connections.
            if let Some(done) = done {
                let _ = done.send(Err(ConnectError::Shutdown));
            }
            return;
        }
        let session = self.shared.session(&peer);
        let is_closing = session.as_ref().is_some_and(|session| session.is_closing());
        match (session.filter(|session| session.is_connected()), done) {
            (Some(session), Some(done)) => {
                let _ = done.send(Ok(session));
                return;
            }
            (Some(_), None) => {}
            (None, Some(done)) => {
                self.connecting.add(&peer, done);
            }
            (None, None) if is_closing => self.connecting.reserve(&peer),
            (None, None) => {}
        }
        // A new connection would serve the closing session. When that session ends, the pending callers cause another
        // dial.
        if !is_closing {
            self.node.handle(Input::Connect { peer, urgent }, now());
        }
    }

    pub(super) fn disconnect(&mut self, peer: NodeName) {
        if self.shared.session(&peer).is_some_and(|session| !session.is_closing()) {
            self.shared.event_log.forced_disconnect(&peer, DisconnectCause::User);
        }
        self.handle_session(sessions::Input::Disconnect { peer: peer.clone() });
        self.drain_outputs();
        self.complete_connects(&peer, &Err(ConnectError::ConnectionLost));
    }

    pub(super) fn ping(&self, peer: &NodeName, done: oneshot::Sender<Option<oneshot::Receiver<PingAnswer>>>) {
        let driver = self.shared.session(peer).and_then(|session| self.connection_of(&session));
        let _ = done.send(driver.map(|driver| driver.ping()));
    }

    pub(super) fn apply_session_output(&mut self, output: sessions::Output) {
        use sessions::Output;
        match output {
            Output::Dial { connection, peer, counters } => self.dial(connection, peer, counters),
            Output::DialCandidates { connection, peer, counters, candidates } => {
                self.dial_candidates(connection, peer, counters, candidates);
            }
            Output::DialRelayed { connection, peer, counters, relays } => {
                self.dial_relayed(connection, peer, counters, relays)
            }
            Output::NotDialable { peer } => {
                let error = ConnectError::OutboundOnly(peer.clone());
                self.complete_connects(&peer, &Err(error));
                // The session continues, because the peer may dial. It has requested its connection only once.
                if self.shared.session(&peer).is_some_and(|session| session.is_pending()) {
                    self.handle_session(sessions::Input::ConnectLater { peer });
                }
            }
            Output::DialFailed { connection, peer } => {
                let entry = self.entries.get(&connection);
                let error = entry.and_then(|entry| entry.error.clone()).unwrap_or(ConnectError::ConnectionLost);
                let started = entry.and_then(|entry| entry.dialled);
                self.shared.event_log.dial_failed(&peer, &error);
                self.dial_failed(&peer, started, error);
            }
            Output::Accept { connection, session, counters } => self.accept_hello(connection, session, counters),
            Output::Reject { connection, rejection } => {
                if let Some(decision) = self.entries.get_mut(&connection).and_then(|entry| entry.decision.take()) {
                    let _ = decision.send(Err(rejection));
                }
            }
            Output::SessionUp { session, peer } => self.session_up(session, &peer),
            Output::Activate { session, connection } => self.activate(session, connection),
            Output::Stop { connection, code } => {
                if let Some(driver) = self.driver(connection) {
                    driver.stop(code);
                }
            }
            Output::Close { connection, code } => self.close(connection, code),
            Output::SessionEnded { session, peer, reason } => self.session_ended(session, &peer, reason),
            Output::SessionIdle { session, peer } => self.session_idle(session, peer),
            Output::Check { check, old, connection, counters } => {
                self.check_generation(check, old, connection, counters)
            }
            Output::DuplicateRejected { live, rejected } => {
                self.shared.event_log.duplicate_rejected(&live, &rejected);
                self.shared.events.publish(SessionChange::DuplicateRejected { live, rejected });
            }
        }
    }

    pub(super) fn session_up(&mut self, session: SessionId, peer: &VerifiedPeer) {
        self.shared.event_log.session_up(&peer.id, peer.purpose == Purpose::Hidden);
        let name = peer.id.name().clone();
        self.shared.remember_addresses(&name, &peer.addresses);
        let new_session = self.shared.new_session(session, peer);
        let replaced = self.sessions.insert(session, new_session.clone());
        debug_assert!(replaced.is_none(), "session ids are not reused");
        self.shared.start_session(&new_session);
        self.shared.events.publish(SessionChange::Up(self.shared.members.raise(peer.id.clone())));
    }

    /// Makes this the connection on which the session sends.
    pub(super) fn activate(&mut self, session: SessionId, connection: ConnectionId) {
        let driver = self.driver(connection);
        let Some((session, driver)) = self.sessions.get(&session).cloned().zip(driver) else { return };
        session.attach(driver.clone());
        #[cfg(feature = "guests")]
        self.announce_impairment_to(&session);
        // The driver may be closing already, with its `Stopping` command still queued. It does not detach twice.
        if driver.is_stopping() {
            session.detach(connection, driver.stop_code());
        }
        let name = session.peer.name().clone();
        if !is_virtual(driver.connection.address().ip()) {
            self.on_relay_found(&session.peer, driver.connection.address());
            self.admission.on_connected(&name, driver.connection.address().ip());
            if !session.peer_flags.not_dialable {
                self.shared.set_last_address(&name, driver.connection.address());
            }
            self.on_port_event(PortEvent::Open(session.peer.clone(), driver.connection.address()));
        }
        self.path_changed(&session, &driver);
        if !session.is_closing() {
            self.complete_connects(&name, &Ok(session));
        }
    }

    pub(super) fn session_ended(&mut self, session: SessionId, peer: &NodeId, reason: DisconnectReason) {
        let Some(ended) = self.sessions.remove(&session) else { return };
        // Only an eviction is logged here. A connection that exceeded a limit has another close code, and logs it
        // itself.
        let is_evicted = |entry: &ConnectionEntry| {
            let driver = entry.driver.as_ref();
            driver.is_some_and(|driver| driver.closed_with() == Some(CloseCode::STALE_SESSION))
        };
        if reason == DisconnectReason::LimitReached && self.entries_of(session).all(is_evicted) {
            self.shared.event_log.forced_disconnect(peer, DisconnectCause::Evicted);
        }
        self.shared.event_log.session_ended(peer, ended.is_hidden, reason);
        self.handle_nat(nat::Input::Disconnected { peer: peer.name().clone() });
        if let Some(endpoint) = self.shared.endpoint() {
            endpoint.round_trips().forget(&ended.peer);
        }
        let is_unfinished =
            |entry: &ConnectionEntry| entry.driver.as_ref().is_some_and(|driver| !driver.is_goaway_complete());
        let is_cut_short = reason == DisconnectReason::Disconnected && self.entries_of(session).any(is_unfinished);
        ended.is_lost.store(!reason.is_orderly() || is_cut_short, std::sync::atomic::Ordering::Relaxed);
        self.shared.end_session(&ended, reason);
        #[cfg(feature = "guests")]
        self.end_casts_of_guest(&ended);
        self.shared.pending_replies.session_ended(&ended.peer, session);
        self.shared.events.publish(SessionChange::Down { node: self.shared.members.raise(peer.clone()), reason });
        // Callers that requested a connection while this session was closing need the next session.
        if self.connecting.contains(peer.name()) {
            self.node.handle(Input::Connect { peer: peer.name().clone(), urgent: false }, now());
        }
    }

    /// Handles the end of the last connection of a session.
    pub(super) fn session_idle(&mut self, session: SessionId, peer: NodeName) {
        self.handle_nat(nat::Input::Disconnected { peer: peer.clone() });
        let Some(session) = self.sessions.get(&session) else { return };
        if self.shared.config.role.is_restricted() {
            // Only a connection shows that the credential of a guest is still valid.
            return self.handle_session(sessions::Input::Disconnect { peer });
        }
        let gap = session.gap();
        if gap == Gap::Stays {
            self.shared.event_log.forced_disconnect(&peer, DisconnectCause::Gap);
            return self.handle_session(sessions::Input::Disconnect { peer });
        }
        if gap == Gap::New || session.is_pending() || self.connecting.contains(&peer) {
            self.node.handle(Input::Connect { peer, urgent: false }, now());
        } else {
            session.shrink();
        }
    }

    /// Ends the session of a member that has left without a connection to this node, and fails the callers that wait
    /// for one. Their dial would get no response until its timeout.
    pub(super) fn on_member_left(&mut self, member: &NodeId) {
        let session = self.shared.session(member.name());
        if session.is_some_and(|session| self.entries_of(session.id).next().is_some()) {
            return;
        }
        self.complete_connects(member.name(), &Err(ConnectError::PeerShuttingDown));
        self.handle_session(sessions::Input::GenerationEnded { node: member.clone(), reason: DisconnectReason::Left });
    }

    pub(super) fn complete_connects(&mut self, peer: &NodeName, outcome: &Result<Arc<Session>, ConnectError>) {
        for waiter in self.connecting.take(peer) {
            let _ = waiter.done.send(outcome.clone());
        }
    }

    /// Handles a failed dial. Callers that waited since before its start receive the error. For later callers, the node
    /// dials again, because the reason may no longer apply: membership repeatedly dials unreachable members.
    pub(super) fn dial_failed(&mut self, peer: &NodeName, started: Option<Instant>, error: ConnectError) {
        let is_later = |waiter: &PendingConnect| started.is_some_and(|started| waiter.since > started);
        let (later, earlier): (Vec<_>, Vec<_>) = self.connecting.take(peer).into_iter().partition(is_later);
        for waiter in earlier {
            let _ = waiter.done.send(Err(error.clone()));
        }
        if !later.is_empty() {
            self.connecting.0.insert(peer.clone(), later);
            self.node.handle(Input::Connect { peer: peer.clone(), urgent: true }, now());
        }
    }

    /// Ends all sessions, and the calls and sends that wait for one.
    pub(super) fn end_sessions(&mut self) {
        for session in std::mem::take(&mut self.sessions).into_values() {
            self.shared.event_log.session_ended(&session.peer, session.is_hidden, DisconnectReason::Shutdown);
            self.shared.end_session(&session, DisconnectReason::Shutdown);
            let node = session.peer.clone();
            let reason = DisconnectReason::Shutdown;
            self.shared.events.publish(SessionChange::Down { node, reason });
        }
        self.shared.methods.end();
        self.shared.pending_replies.end_all();
        for waiter in self.connecting.take_all() {
            let _ = waiter.done.send(Err(ConnectError::Shutdown));
        }
    }
}
