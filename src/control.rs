//! The node task.
//!
//! The task decides which connections to dial and keep, and which session each one serves. It owns the state machines
//! of the node ([`proto::node`](crate::proto::node)) and of its elections. It waits for commands, deadlines, incoming
//! connections and packets, never for a socket. Payload does not pass through it: handles and connections exchange it
//! in [`session`](crate::session).

mod admission;
mod conflicts;
mod connections;
pub(crate) mod directory;
mod elections;
mod fallback;
#[cfg(feature = "guests")]
mod guests;
mod leave;
mod membership;
mod nat;
mod ports;
mod reachability;
mod relay;
mod sessions;
mod shutdown;
mod start;
pub(crate) mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

use self::admission::{AdmissionControl, Admitted};
use self::connections::accept;
use self::elections::Elections;
use self::leave::LeaveProgress;
use self::ports::PortChecks;
use self::reachability::Reachability;
use self::relay::RelayConnections;
use self::sessions::PendingConnects;
pub(crate) use self::start::{NodeParts, start};
use self::trust::TrustState;
use crate::connection::ConnectionDriver;
use crate::error::{ConnectError, RegistryError};
use crate::event_log::target;
use crate::proto::node::{self, Input, Output};
use crate::proto::peer::{Rejection, SessionCounters};
use crate::proto::registry::{ClaimResult, RequestId};
use crate::proto::sessions::{ConnectionId, SessionId};
use crate::session::traffic::ProtocolStats;
use crate::session::{Session, SessionConnection};
#[cfg(test)]
use crate::shared::ResourceCount;
use crate::shared::Shared;
use crate::shared::commands::{Command, ConnectionCommand, EstablishedConnection};
use crate::shared::lifecycle::{Failure, Phase};
use crate::shared::node_queue::IncomingPacket;
use crate::util::clock::{now, sleep_until};
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;
use crate::views::sessions::SessionChange;

/// State of the node task.
pub(crate) struct NodeTask {
    shared: Arc<Shared>,
    node: node::Node,
    elections: Elections,
    leaving: LeaveProgress,
    /// Whether a check for another running generation of this node's name is in progress.
    is_checking_superseded: bool,
    entries: BTreeMap<ConnectionId, ConnectionEntry>,
    /// Index of the entries that have a session.
    entries_by_session: BTreeSet<(SessionId, ConnectionId)>,
    sessions: BTreeMap<SessionId, Arc<Session>>,
    connecting: PendingConnects,
    /// Callers that wait for the result of a request.
    requests: BTreeMap<RequestId, oneshot::Sender<Result<ClaimResult, RegistryError>>>,
    trust: TrustState,
    relays: RelayConnections,
    ports: PortChecks,
    reachability: Reachability,
    /// Admission control for incoming connections.
    admission: AdmissionControl,
    tasks: JoinSet<()>,
    /// The task of the tunnels, which outlives the others to carry the last packets.
    tunnel_task: JoinSet<()>,
}

/// State of one connection in the node task.
#[derive(Default)]
struct ConnectionEntry {
    session: Option<SessionId>,
    decision: Option<oneshot::Sender<Result<SessionCounters, Rejection>>>,
    established: Option<Box<EstablishedConnection>>,
    driver: Option<Arc<ConnectionDriver>>,
    task: Option<AbortHandle>,
    /// Start of the dial, if this node dialled.
    dialled: Option<Instant>,
    error: Option<ConnectError>,
    /// Set while an accepted connection is in its handshake.
    admitted: Option<Admitted>,
}

impl ConnectionEntry {
    /// Returns whether the connection has a session, but has not finished its handshake on this node.
    fn is_handshaking(&self) -> bool {
        self.session.is_some() && self.established.is_none() && self.driver.is_none()
    }
}

/// Time limit for the tasks of a stopped node to release its socket.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeTask {
    async fn run(
        mut self,
        mut commands: mpsc::UnboundedReceiver<Command>,
        mut packets: mpsc::Receiver<IncomingPacket>,
    ) {
        let accepting = self.tasks.spawn_boxed(accept(self.shared.clone()));
        self.tasks.spawn_boxed(trust::recheck_periodically(self.shared.clone()));
        let pause_threshold = self.node.membership().pause_threshold();
        let mut stop_by = None;
        let mut deadline = None;
        self.drain_outputs();
        loop {
            let election = self.elections.poll_timeout(&self.shared.leaders);
            let timeouts = [self.node.poll_timeout(), election, self.leaving.deadline(), deadline];
            let timeout = timeouts.into_iter().flatten().min();
            self.shared.expect_node_task(timeout, pause_threshold);
            // No branch waits, so the loop always reacts to the next event.
            tokio::select! {
                biased;
                () = sleep_until(timeout) => {
                    // Read the packets that have already arrived first: a member that is about to time out may have
                    // responded.
                    self.drain_packets(&mut packets);
                    self.handle_timeout();
                    if deadline.is_some_and(|deadline| now() >= deadline) {
                        break;
                    }
                }
                Some(command) = commands.recv() => {
                    if let Command::Stop { by, step_timeout } = &command
                        && stop_by.is_none()
                    {
                        tracing::info!(target: target::NODE, "node stopping");
                        stop_by = Some(*by);
                        self.leaving.step_timeout = *step_timeout;
                        accepting.abort();
                    }
                    if matches!(command, Command::Connection(ConnectionCommand::Closed { .. })) {
                        // The packets of a connection arrived before it ended.
                        self.drain_packets(&mut packets);
                    }
                    self.handle(command);
                }
                Some(packet) = packets.recv() => self.on_packet(packet),
                Some(events) = self.ports.next() => events.into_iter().for_each(|event| self.on_port_event(event)),
                Some(_) = self.tasks.join_next() => {}
            }
            self.drain_outputs();
            self.finish_leave_if_settled();
            self.notify_replaced();
            let protocol_stats = ProtocolStats {
                membership: *self.node.membership().counters(),
                registry: self.node.registry_stats(),
                admission: self.admission.counters(),
            };
            let before = std::mem::replace(&mut *lock(&self.shared.protocol_stats), protocol_stats);
            if before.registry.entries_dropped < protocol_stats.registry.entries_dropped {
                self.shared.event_log.entries_dropped();
            }
            if before.membership.members_dropped < protocol_stats.membership.members_dropped {
                self.on_member_list_full();
            }
            debug_assert!(self.admission.open() <= self.entries.len(), "a handshake slot has outlived its connection");
            debug_assert!(self.entries_by_session.len() <= self.entries.len());
            #[cfg(test)]
            self.count_resources();
            if deadline.is_none() && self.leaving.is_announced() {
                deadline = stop_by.map(|by| self.connections_deadline(by));
            }
            if deadline.is_some() && self.entries.is_empty() {
                break;
            }
        }
        self.finish(commands).await;
    }

    fn handle_timeout(&mut self) {
        let now = now();
        // Application data does not pass through this task, but it also proves that a peer is alive.
        for peer in self.node.probes_about_to_fail(now) {
            let Some(driver) = self.connection_to(&peer) else { continue };
            // So do the acknowledgements of a queue that holds up the probe.
            let acknowledged = driver.connection.last_delayed_ack(self.shared.config.membership.probe_timeout);
            if let Some(at) = driver.last_received().max(acknowledged) {
                self.node.handle(Input::Member(crate::proto::membership::Input::PeerActive { peer, at }), now);
            }
        }
        self.node.handle_timeout(now);
        self.handle_election_timeouts();
        self.shared.members.set_score(self.node.membership().score());
        self.shared.names.set_status(self.node.registry_status());
        if self.leaving.deadline().is_some_and(|due| due <= now) {
            self.finish_leave();
        }
    }

    /// Handles the packets that have already arrived, but no later ones.
    fn drain_packets(&mut self, packets: &mut mpsc::Receiver<IncomingPacket>) {
        for _ in 0..packets.len() {
            let Ok(packet) = packets.try_recv() else { return };
            self.on_packet(packet);
        }
    }

    fn handle(&mut self, command: Command) {
        match command {
            Command::Session(command) => self.on_session_command(command),
            Command::Connection(command) => self.on_connection_command(command),
            Command::Relay(command) => self.on_relay_command(command),
            Command::Trust(command) => self.on_trust_command(command),
            Command::Member(command) => self.on_member_command(command),
            Command::Directory(command) => self.on_directory_command(*command),
            Command::Election(command) => self.on_election_command(command),
            Command::Stop { .. } => {
                self.shared.lifecycle.enter(Phase::Closing, now());
                self.send_leave();
            }
        }
    }

    fn apply_output(&mut self, output: Output) {
        match output {
            Output::Session(output) => {
                self.check_for_full_member_list(&output);
                self.apply_session_output(output);
            }
            Output::Send { to, transport, priority, packet } => {
                // A closing connection still carries datagrams, and its membership stream until the end.
                match self.connection_to(&to) {
                    Some(driver) => driver.send_packet(transport, priority, packet),
                    None => self.shared.packets.dropped_out(1),
                }
            }
            Output::Event(event) => self.on_member_change(event),
            Output::Publication { from, topic, body } => self.shared.publications.deliver(from, &topic, body),
            Output::Superseded { by } => self.check_superseded(by, false),
            Output::GenerationRaised { id } => {
                tracing::warn!(target: target::NODE, node = %id, "clock was behind; node continues with a new generation");
                *self.shared.id.write().unwrap_or_else(PoisonError::into_inner) = id.clone();
                self.set_election_id(&id);
                self.shared.events.publish(SessionChange::GenerationChanged(id));
            }
            Output::LeaveSent => self.on_leave_sent(),
            Output::CheckPort(address) => self.ports.check(address),
            Output::ProcessEnded(member) => self.shared.members.on_process_ended(&member),
            Output::RelaysChanged => self.relays_changed(),
            Output::Nat(output) => self.apply_nat_output(output),
            Output::Directory(output) => self.apply_directory_output(output),
        }
    }

    #[cfg(test)]
    fn count_resources(&self) {
        let mut resources = lock(&self.shared.resources);
        *resources = ResourceCount {
            entries: self.entries.len(),
            handshakes: self.admission.open(),
            handshakes_most: resources.handshakes_most.max(self.admission.open()),
            sessions: self.sessions.len(),
            waiting: self.connecting.len(),
        };
    }

    fn drain_outputs(&mut self) {
        while let Some(output) = self.node.poll_output() {
            self.apply_output(output);
        }
    }

    /// Closes the socket gracefully, after the connections have closed or their time limit has passed. [`Drop`] ends
    /// everything else.
    async fn finish(mut self, commands: mpsc::UnboundedReceiver<Command>) {
        self.end_sessions();
        self.tasks.shutdown().await;
        // Commands and entries hold connections, which keep the socket open.
        drop(commands);
        self.entries.clear();
        self.relays = RelayConnections::default();
        let endpoint = lock(&self.shared.endpoint).take();
        if let Some(endpoint) = endpoint {
            endpoint.close_connections(self.leaving.step_timeout).await;
            self.tunnel_task.shutdown().await;
            endpoint.release(RELEASE_TIMEOUT).await;
        }
    }
}

/// Ends everything that handles wait for, regardless of how the node task ends: after a shutdown, with its runtime, or
/// by a panic.
impl Drop for NodeTask {
    fn drop(&mut self) {
        let shared = &self.shared;
        if !shared.is_closing() {
            shared.lifecycle.fail(Failure::Aborted);
        }
        shared.lifecycle.enter(Phase::Closing, now());
        if let Some(endpoint) = lock(&shared.endpoint).take() {
            endpoint.abort();
        }
        self.end_sessions();
        let shared = &self.shared;
        // Close the monitors first, because a closed mailbox accepts no down notifications.
        shared.monitors.close();
        shared.leaders.close();
        shared.mailboxes.close_all();
        shared.begin_stop_of_trees();
        shared.events.close();
        shared.members.close();
        shared.publications.close();
        shared.names.close();
        shared.groups.close();
        shared.release_callbacks();
        tracing::info!(target: target::NODE, "node stopped");
        shared.lifecycle.enter(Phase::Stopped, now());
    }
}
