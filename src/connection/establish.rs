//! Connection setup, for dialled and accepted connections.
//!
//! Each connection has its own task outside the node task. It runs the TLS handshake and then the HELLO exchange
//! ([`proto::hello`](crate::proto::hello)), in which the node task decides whether to accept the peer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::connection::race::race_addresses;
use crate::connection::readers::kind_of;
use crate::connection::{fallback, relay};
use crate::error::{AuthError, ConnectError};
use crate::event_log::EventLog;
use crate::id::{HostName, NodeId, NodeName, is_dialable};
use crate::identity::HandshakeRole;
use crate::proto::hello::{Handshake, Input, LocalHello, Output, TlsContext};
use crate::proto::peer::{Rejection, SessionCounters, VerifiedPeer};
use crate::proto::punch::{ATTEMPT_TIMEOUT, is_private};
use crate::proto::sessions::{Candidates, ConnectionId};
use crate::shared::Shared;
use crate::shared::commands::{ConnectionCommand, EstablishedConnection, RelayCommand, SessionCommand, SetupFailure};
use crate::transport::connection::{CloseReason, HANDSHAKE_WINDOW, Receiver, StreamError, rejection_error};
use crate::transport::path::faults::Dialled;
use crate::transport::tls::rejection_code;
use crate::transport::{Connection, Endpoint, Incoming};
use crate::wire::{
    CloseCode, ControlFrame, Frame, FrameReader, MAX_CONTROL, MAX_HELLO, Mode, Purpose, StreamKind, WireError,
};

/// Dials a node and runs the handshake, then reports the result to the node task.
pub(crate) async fn dial(shared: Arc<Shared>, id: ConnectionId, name: NodeName, counters: SessionCounters) {
    let dialling = Box::pin(connect_by_name(&shared, id, shared.purpose, &name, counters));
    let outcome = fallback::watch_dial(&shared, &name, dialling).await;
    if outcome.as_ref().is_err_and(|failure| may_be_in_other_network(&shared, &name, &failure.error)) {
        // If the member becomes known meanwhile, its relays are asked, and this failure does not count.
        tokio::time::sleep(shared.config.connect_timeout / 2).await;
    }
    report(&shared, id, outcome);
}

/// Returns whether this member is behind a NAT, and the name may belong to a new member in another private network with
/// the same addresses, or in a network with the other IP version.
fn may_be_in_other_network(shared: &Shared, name: &NodeName, error: &ConnectError) -> bool {
    let is_elsewhere = match error {
        ConnectError::Auth(AuthError::NameMismatch) => {
            matches!(name.host_name(), HostName::Ip(ip) if is_private(ip) && !ip.is_loopback())
        }
        ConnectError::InvalidAddress(address) => is_dialable(*address),
        _ => false,
    };
    let is_behind_nat = shared.flags.not_dialable && shared.purpose == Purpose::Session;
    is_elsewhere && is_behind_nat && shared.members.member(name).is_none()
}

/// Dials all candidates of a peer at once, and runs the handshake on the first connection.
pub(crate) async fn dial_candidates(
    shared: Arc<Shared>,
    id: ConnectionId,
    name: NodeName,
    counters: SessionCounters,
    Candidates { addresses, rtt }: Candidates,
) {
    let dialling = async {
        let Some(endpoint) = shared.endpoint() else { return Err(ConnectError::Shutdown) };
        let mut attempts = JoinSet::new();
        for address in addresses {
            let endpoint = endpoint.clone();
            let shared = shared.clone();
            let name = name.clone();
            attempts.spawn(async move { endpoint.punch(&shared.tls, address, &name, rtt).await });
        }
        drop(endpoint);
        let first = async {
            while let Some(attempt) = attempts.join_next().await {
                if let Ok(Ok(connection)) = attempt {
                    return Some(connection);
                }
            }
            None
        };
        let first = timeout(ATTEMPT_TIMEOUT, first).await;
        first.ok().flatten().ok_or(ConnectError::Timeout(ATTEMPT_TIMEOUT))
    };
    let outcome = connect(&shared, id, shared.purpose, &name, counters, dialling).await;
    report(&shared, id, outcome);
}

/// Dials a node through relays and runs the handshake, then reports the result to the node task.
pub(crate) async fn dial_relayed(
    shared: Arc<Shared>,
    id: ConnectionId,
    peer: NodeId,
    counters: SessionCounters,
    relays: Vec<NodeName>,
) {
    let dialling = relay::dial(&shared, &peer, &relays);
    let outcome = connect(&shared, id, shared.purpose, peer.name(), counters, dialling).await;
    if let Err(SetupFailure { error: error @ ConnectError::Auth(_), .. }) = &outcome {
        fallback::report_rejection(&shared, peer.name(), error);
    }
    report(&shared, id, outcome);
}

/// Opens a connection to a relay, then reports the result to the node task.
pub(crate) async fn dial_relay(shared: Arc<Shared>, id: ConnectionId, relay: NodeName) {
    let outcome = connect_by_name(&shared, id, Purpose::Relay, &relay, SessionCounters::default()).await;
    shared.command(RelayCommand::Dialled { connection: id, relay, outcome });
}

/// Dials the addresses of a node, and runs the handshake on the first connection.
async fn connect_by_name(
    shared: &Arc<Shared>,
    id: ConnectionId,
    purpose: Purpose,
    name: &NodeName,
    counters: SessionCounters,
) -> Result<Box<EstablishedConnection>, SetupFailure> {
    loop {
        let outcome = connect(shared, id, purpose, name, counters, race_addresses(shared, name, purpose)).await;
        // If a certificate is valid for several nodes, another node at the last address may have won the race.
        let codes = [CloseCode::NAME_MISMATCH, CloseCode::TO_SELF, CloseCode::INVALID_PROOF, CloseCode::NOT_ALLOWED];
        let code = outcome.as_ref().err().and_then(|failure| failure.code);
        if !(code.is_some_and(|code| codes.contains(&code)) && shared.forget_last_address(name)) {
            return outcome;
        }
    }
}

/// Runs the handshake on the connection that `dialling` returns.
async fn connect(
    shared: &Arc<Shared>,
    id: ConnectionId,
    purpose: Purpose,
    name: &NodeName,
    counters: SessionCounters,
    dialling: impl Future<Output = Result<Connection, ConnectError>>,
) -> Result<Box<EstablishedConnection>, SetupFailure> {
    let limit = shared.config.connect_timeout;
    let deadline = Instant::now() + limit;
    match timeout_at(deadline, dialling).await {
        Err(_) => Err(SetupFailure::from(shared.timeout_error(name, limit))),
        Ok(Err(error)) => Err(error.into()),
        Ok(Ok(connection)) => {
            let trust = shared.tls.version();
            match channel(shared, &connection) {
                Err(error) => Err(ConnectError::Auth(error).into()),
                Ok(channel) => {
                    let local = LocalHello { purpose, ..shared.local() };
                    let (machine, hello) = Handshake::dial(local, channel, name.clone(), counters);
                    let deadline = deadline.min(Instant::now() + shared.config.connection.hello_timeout);
                    let greeter = HelloExchange {
                        shared,
                        judge: Judge::NodeTask(id),
                        connection,
                        role: HandshakeRole::Dialler,
                        trust,
                    };
                    greeter.run(machine, Some(hello), deadline).await
                }
            }
        }
    }
}

/// Runs the handshake of an incoming connection.
pub(crate) async fn accept(shared: Arc<Shared>, id: ConnectionId, arrival: Incoming) {
    let address = arrival.address();
    let connection = match arrival.accept().await {
        Ok(connection) => connection,
        Err(error) => {
            match &error {
                Some(error) => shared.event_log.connection_rejected(&address, error),
                None => EventLog::setup_failed(&address, &"TLS was not completed"),
            }
            let error = error.map_or(ConnectError::ConnectionLost, ConnectError::Auth);
            return report(&shared, id, Err(error.into()));
        }
    };
    let trust = shared.tls.version();
    let outcome = match channel(&shared, &connection) {
        Err(error) => Err(ConnectError::Auth(error).into()),
        Ok(channel) => {
            let machine = Handshake::respond(shared.local(), channel);
            let deadline = Instant::now() + shared.config.connection.hello_timeout;
            HelloExchange {
                shared: &shared,
                judge: Judge::NodeTask(id),
                connection,
                role: HandshakeRole::Responder,
                trust,
            }
            .run(machine, None, deadline)
            .await
        }
    };
    if let Err(failure) = &outcome {
        match &failure.error {
            ConnectError::Auth(error) => shared.event_log.connection_rejected(&address, error),
            error @ (ConnectError::HandshakeTimeout
            | ConnectError::ProtocolViolation
            | ConnectError::UnsupportedVersion
            | ConnectError::Overloaded
            | ConnectError::MemberListFull
            | ConnectError::PeerOverloaded) => {
                shared.event_log.connection_rejected(&address, error);
            }
            // Simultaneous dials, liveness checks, and conflicts that are reported separately.
            error => EventLog::setup_failed(&address, error),
        }
    }
    report(&shared, id, outcome);
}

/// Checks whether this generation of a node still responds at the address of its name. The HELLO contains the current
/// session counters, because other values would end the session.
pub(crate) async fn is_generation_alive(shared: Arc<Shared>, old: NodeId, counters: SessionCounters) -> bool {
    let deadline = Instant::now() + shared.config.connection.generation_check_timeout;
    let asking = async {
        if shared.members.member(old.name()).is_some_and(|member| member.id == old && member.outbound_only) {
            // Only its relays reach it.
            let (done, connected) = oneshot::channel();
            shared.command(SessionCommand::Connect { peer: old.name().clone(), urgent: true, done: Some(done) });
            return Some(connected.await.ok()?.ok()?.peer == old);
        }
        let connection = race_addresses(&shared, old.name(), Purpose::Session).await.ok()?;
        Some(generation_at(&shared, &connection, old.name(), counters).await? == old)
    };
    timeout_at(deadline, asking).await.ok().flatten().unwrap_or(false)
}

/// Checks whether another generation of a peer responds at the address of its connection.
pub(crate) async fn has_restarted(
    shared: &Shared,
    peer: &NodeId,
    address: SocketAddr,
    counters: SessionCounters,
) -> bool {
    let asking = async {
        let connection = shared.endpoint()?.dial(&shared.tls, address, peer.name()).await.ok()?;
        generation_at(shared, &connection, peer.name(), counters).await
    };
    timeout(shared.config.connect_timeout, asking).await.ok().flatten().is_some_and(|found| found != *peer)
}

/// Returns the id in the HELLO of the peer, and closes the connection.
async fn generation_at(
    shared: &Shared,
    connection: &Connection,
    name: &NodeName,
    counters: SessionCounters,
) -> Option<NodeId> {
    let channel = channel(shared, connection).ok()?;
    let (mut machine, hello) = Handshake::dial(shared.local(), channel, name.clone(), counters);
    let Output::Send(hello) = hello else { return None };
    let (mut send, mut recv) = connection.open_control().await.ok()?;
    send.write(&hello).await.ok()?;
    let outputs = machine.handle(Input::Frame(read_frame(&mut recv).await.ok()?));
    connection.close(CloseCode::NORMAL, b"");
    outputs.into_iter().find_map(|output| match output {
        Output::Decide(peer) => Some(peer.id),
        _ => None,
    })
}

/// Checks whether another generation of this node's name responds at the address of the name and rejects this one.
pub(crate) async fn is_superseded(shared: Arc<Shared>) -> bool {
    let deadline = Instant::now() + shared.config.connection.generation_check_timeout;
    let asking = async {
        let name = shared.id().name().clone();
        let connection = race_addresses(&shared, &name, Purpose::Session).await.ok()?;
        let channel = channel(&shared, &connection).ok()?;
        let (_, hello) = Handshake::dial(shared.local(), channel, name, SessionCounters::default());
        let Output::Send(hello) = hello else { return None };
        let (mut send, _recv) = connection.open_control().await.ok()?;
        send.write(&hello).await.ok()?;
        Some(connection.closed().await.code() == Some(CloseCode::NAME_IN_USE))
    };
    timeout_at(deadline, asking).await.ok().flatten().unwrap_or(false)
}

fn report(shared: &Shared, connection: ConnectionId, outcome: Result<Box<EstablishedConnection>, SetupFailure>) {
    shared.command(match outcome {
        Ok(established) => ConnectionCommand::Established { connection, established },
        Err(failure) => ConnectionCommand::SetupFailed { connection, failure },
    });
}

impl From<CloseReason> for SetupFailure {
    fn from(end: CloseReason) -> Self {
        let CloseReason::Closed { code, reason, by_peer } = end else {
            return match end {
                CloseReason::Auth(error) => ConnectError::Auth(error).into(),
                _ => ConnectError::ConnectionLost.into(),
            };
        };
        let error = rejection_error(code, &reason, by_peer);
        let generation = <[u8; 8]>::try_from(reason).ok().filter(|_| by_peer).map(u64::from_be_bytes);
        Self { error, code: Some(code), live_generation: generation.filter(|_| code == CloseCode::NAME_IN_USE) }
    }
}

/// Returns the TLS data to which the HELLO exchange is bound: the certificates that both sides presented on this
/// connection, checked against the current trust settings. If the peer is no longer trusted, the connection is closed
/// with [`CloseCode::TRUST_CHANGED`].
fn channel(shared: &Shared, connection: &Connection) -> Result<TlsContext, AuthError> {
    let peer = connection.peer(&shared.tls).inspect_err(|_| connection.close(CloseCode::TRUST_CHANGED, b""))?;
    let cluster = shared.cluster.clone();
    let own = connection.own();
    Ok(TlsContext {
        exporter: connection.exporter(),
        own_spki: *own.spki(),
        peer_spki: *peer.spki(),
        peer_id: peer.generation_key(),
        peer_certificate: peer.hash(),
        peer_address: connection.address(),
        mode: own.mode(),
        own_key: own.hello_key().cloned(),
        peer_keys: peer.proofs().to_vec(),
        check_name: Box::new(move |name| peer.admits(&cluster, name).map_err(|error| rejection_code(&error))),
    })
}

/// Dials the control connection of a tunnel, at whose other end any node of the cluster is accepted.
#[cfg(feature = "tunnel")]
pub(super) async fn dial_tunnel(
    shared: &Arc<Shared>,
    address: SocketAddr,
    gate_impairment: u8,
) -> Result<Box<EstablishedConnection>, SetupFailure> {
    let connection = shared.endpoint().ok_or(ConnectError::Shutdown)?.dial_anyone(&shared.tls, address).await?;
    let trust = shared.tls.version();
    let channel = channel(shared, &connection).map_err(ConnectError::Auth)?;
    let local = LocalHello { purpose: Purpose::Tunnel, gate_impairment, ..shared.local() };
    let (machine, hello) = Handshake::identify(local, channel, SessionCounters::default());
    let exchange =
        HelloExchange { shared, judge: Judge::Tunnel(&|_| Ok(())), connection, role: HandshakeRole::Dialler, trust };
    exchange.run(machine, Some(hello), Instant::now() + shared.config.connection.hello_timeout).await
}

/// Runs the handshake of the control connection of a tunnel, on its server.
#[cfg(feature = "tunnel")]
pub(super) async fn accept_tunnel(
    shared: &Arc<Shared>,
    incoming: Incoming,
    admit: AdmitTunnel<'_>,
) -> Result<Box<EstablishedConnection>, SetupFailure> {
    let connection =
        incoming.accept().await.map_err(|error| error.map_or(ConnectError::ConnectionLost, ConnectError::Auth))?;
    let trust = shared.tls.version();
    let channel = channel(shared, &connection).map_err(ConnectError::Auth)?;
    let machine = Handshake::respond(shared.local(), channel);
    let exchange =
        HelloExchange { shared, judge: Judge::Tunnel(admit), connection, role: HandshakeRole::Responder, trust };
    exchange.run(machine, None, Instant::now() + shared.config.connection.hello_timeout).await
}

type AdmitTunnel<'a> = &'a (dyn Fn(&VerifiedPeer) -> Result<(), CloseCode> + Sync);

/// Source of the decision whether an authenticated peer is accepted.
#[derive(Clone, Copy)]
enum Judge<'a> {
    NodeTask(ConnectionId),
    #[cfg_attr(not(feature = "tunnel"), expect(dead_code))]
    Tunnel(AdmitTunnel<'a>),
}

/// HELLO exchange of one connection.
struct HelloExchange<'a> {
    shared: &'a Arc<Shared>,
    judge: Judge<'a>,
    connection: Connection,
    role: HandshakeRole,
    /// Version of the trust settings with which the certificate was checked.
    trust: u64,
}

impl HelloExchange<'_> {
    async fn run(
        self,
        mut machine: Handshake,
        first: Option<Output>,
        deadline: Instant,
    ) -> Result<Box<EstablishedConnection>, SetupFailure> {
        let counters = async {
            match self.exchange_hello(&mut machine, first).await {
                Ok(established) => Ok(established),
                Err(Some(failure)) => Err(failure),
                // The close reason of the connection contains the error.
                Err(None) => Err(self.connection.closed().await.into()),
            }
        };
        if let Ok(outcome) = timeout_at(deadline, counters).await {
            if let Err(failure) = &outcome {
                self.shared.record_if_unsupported(self.connection.address(), &failure.error);
            }
            return outcome;
        }
        let rejection = machine.handle(Input::Deadline).into_iter().find_map(|output| match output {
            Output::Reject(rejection) => Some(rejection),
            _ => None,
        });
        // The peer completed the HELLO exchange, but does not allow this node to open streams.
        Err(self.refuse(rejection.unwrap_or_else(|| CloseCode::HELLO_TIMEOUT.into())))
    }

    /// Converts a stream error to a setup failure, or `None` if the connection has ended.
    fn broke(&self, error: StreamError) -> Option<SetupFailure> {
        match error {
            StreamError::ConnectionEnded => None,
            StreamError::Reset => Some(self.refuse(CloseCode::PROTOCOL_VIOLATION.into())),
        }
    }

    fn refuse(&self, Rejection { code, reason }: Rejection) -> SetupFailure {
        self.connection.close(code, &reason);
        SetupFailure { code: Some(code), ..rejection_error(code, &reason, false).into() }
    }

    /// Runs the state machine until the handshake is complete. Returns `Err(None)` if the connection has ended.
    async fn exchange_hello(
        &self,
        machine: &mut Handshake,
        first: Option<Output>,
    ) -> Result<Box<EstablishedConnection>, Option<SetupFailure>> {
        let (mut send, mut recv) = match self.role {
            HandshakeRole::Dialler => self.connection.open_control().await,
            HandshakeRole::Responder => self.connection.accept_control().await,
        }
        .map_err(|error| self.broke(error))?;
        let mut outputs: std::collections::VecDeque<_> = first.into_iter().collect();
        let mut next = ExpectedFrame::Hello;
        let mut control = None;
        let mut peer_control = None;
        let mut established = None;
        loop {
            let Some(output) = outputs.pop_front() else {
                let input = match next {
                    ExpectedFrame::Hello => {
                        Input::Frame(read_frame(&mut recv).await.map_err(|error| self.broke(error))?)
                    }
                    ExpectedFrame::Ready => {
                        peer_control = self.read_ready().await?;
                        match &peer_control {
                            Some(_) => Input::HelloAck,
                            None => Input::Frame(Err(WireError::Value("READY"))),
                        }
                    }
                };
                outputs.extend(machine.handle(input));
                continue;
            };
            match output {
                Output::Send(hello) => {
                    send.write(&hello).await.map_err(|error| self.broke(error))?;
                    if self.role == HandshakeRole::Responder {
                        next = ExpectedFrame::Ready;
                    }
                }
                Output::Decide(peer) => {
                    let id = peer.id.clone();
                    let VerifiedPeer { purpose, fingerprint, observed_address, .. } = *peer;
                    if let Some(key) = machine.proved_by() {
                        self.connection.set_proof_key(key.clone());
                    }
                    let mut decision = self.judge(peer).await;
                    // The trust settings may have changed during the exchange.
                    let trust = self.shared.tls.version();
                    if decision.is_ok()
                        && trust != self.trust
                        && let Err(error) = self.connection.recheck(&self.shared.tls, &self.shared.cluster, id.name())
                    {
                        tracing::debug!(peer = %id.name(), error = error.to_string(), "peer no longer trusted");
                        decision = Err(CloseCode::TRUST_CHANGED.into());
                    }
                    let counters = decision.as_ref().copied().unwrap_or_default();
                    established = Some((id, purpose, fingerprint, observed_address, trust, counters));
                    if decision.is_ok() {
                        self.raise_limits(purpose);
                    }
                    outputs.extend(machine.handle(Input::Decision(decision)));
                }
                Output::SendHelloAck => {
                    let mut bytes = Vec::new();
                    ControlFrame::HelloAck.encode(&mut bytes);
                    let mut stream = self.open_control().await?;
                    stream.write(&bytes).await.map_err(|error| self.broke(error))?;
                    control = Some(stream);
                }
                Output::Up => {
                    send.finish();
                    let control = match control {
                        Some(control) => control,
                        None => self.open_control().await?,
                    };
                    let Some((peer, purpose, fingerprint, observed_address, trust, counters)) = established else {
                        return Err(None);
                    };
                    return Ok(Box::new(EstablishedConnection {
                        connection: self.connection.clone(),
                        control,
                        peer_control,
                        peer,
                        purpose,
                        fingerprint,
                        observed_address,
                        trust,
                        counters,
                    }));
                }
                Output::Reject(rejection) => return Err(Some(self.refuse(rejection))),
            }
        }
    }

    fn raise_limits(&self, purpose: Purpose) {
        match purpose {
            Purpose::Session | Purpose::Hidden => {
                let memory = self.shared.sessions.budgets.window_memory(self.connection.address().ip().into());
                self.connection.follow_path(&self.shared.config.quic, memory);
            }
            // Only the control stream, because packets are sent as datagrams or beside the connection.
            Purpose::Relay | Purpose::Tunnel => self.connection.raise_limits(1, HANDSHAKE_WINDOW.into()),
        }
    }

    async fn open_control(&self) -> Result<crate::transport::connection::Sender, Option<SetupFailure>> {
        self.connection.open(StreamKind::Control).await.map_err(|error| self.broke(error))
    }

    /// Requests the decision about the peer.
    async fn judge(&self, peer: Box<VerifiedPeer>) -> Result<SessionCounters, Rejection> {
        #[cfg(feature = "guests")]
        let peer = super::guests::admit(self.shared, &self.connection, peer)?;
        let connection = match (self.judge, peer.purpose == Purpose::Tunnel) {
            (Judge::NodeTask(connection), false) => connection,
            (Judge::Tunnel(admit), true) => {
                admit(&peer)?;
                return Ok(SessionCounters::default());
            }
            _ => return Err(CloseCode::PROTOCOL_VIOLATION.into()),
        };
        #[cfg(feature = "guests")]
        let name = peer.id.name().clone();
        let (decision, answer) = oneshot::channel();
        self.shared.command(ConnectionCommand::DecideHello { connection, role: self.role, peer, decision });
        let answer = answer.await;
        #[cfg(feature = "guests")]
        if let Ok(Err(Rejection { code: CloseCode::NAME_IN_USE, .. })) = answer {
            self.shared.refuse_guest(&name, "name_in_use", "it is connected already; its credential may be copied");
        }
        answer.unwrap_or_else(|_| Err(CloseCode::SHUTDOWN.into()))
    }

    /// Returns the dialler's control stream after its HELLO_ACK, or `None` if another frame comes first.
    async fn read_ready(&self) -> Result<Option<(Receiver, FrameReader)>, Option<SetupFailure>> {
        let mut stream = self.connection.accept().await.map_err(|error| self.broke(error))?;
        let limit: Duration = self.shared.config.connection.hello_timeout;
        let splitter =
            kind_of(&mut stream, limit, MAX_CONTROL, StreamKind::Control).await.map_err(|error| self.broke(error))?;
        let Some(mut splitter) = splitter else { return Ok(None) };
        loop {
            match splitter.next_frame() {
                Err(_) => return Ok(None),
                Ok(Some(frame)) => match ControlFrame::decode(frame) {
                    Ok(Some(ControlFrame::HelloAck)) => return Ok(Some((stream, splitter))),
                    // A later protocol version may send other frames here.
                    Ok(None) => continue,
                    _ => return Ok(None),
                },
                Ok(None) => match stream.read().await.map_err(|error| self.broke(error))? {
                    Some(chunk) => splitter.push(chunk),
                    None => return Ok(None),
                },
            }
        }
    }
}

enum ExpectedFrame {
    Hello,
    Ready,
}

/// Reads the first frame of a HELLO stream.
async fn read_frame(recv: &mut Receiver) -> Result<Result<Frame, WireError>, StreamError> {
    let mut splitter = FrameReader::new(MAX_HELLO);
    loop {
        match splitter.next_frame() {
            Ok(Some(frame)) => return Ok(Ok(frame)),
            Err(error) => return Ok(Err(error)),
            Ok(None) => match recv.read().await? {
                Some(chunk) => splitter.push(chunk),
                None => return Ok(Err(WireError::Truncated)),
            },
        }
    }
}

/// The nodes that [`identify_address`] accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Accepted {
    /// Nodes that may connect.
    Allowed,
    /// Also nodes whose names the allow list lacks.
    Authenticated,
}

/// Returns the name of the node at an address, and remembers the address for that name. The connection is used only for
/// this.
pub(crate) async fn identify_address(
    shared: &Arc<Shared>,
    address: SocketAddr,
    accepted: Accepted,
) -> Result<NodeName, ConnectError> {
    let endpoint = shared.endpoint().ok_or(ConnectError::Shutdown)?;
    let identified = identify_from(shared, endpoint, address, accepted).await;
    let (name, addresses) = identified.inspect_err(|error| shared.report_path_fault(Dialled::Address, error))?;
    shared.add_addresses(&name, addresses.into_iter().chain([address]));
    Ok(name)
}

/// Like [`identify_address`], from a new port. A load balancer sends all packets from one port to the same node.
pub(crate) async fn identify_from_new_port(
    shared: &Arc<Shared>,
    address: SocketAddr,
    accepted: Accepted,
) -> Result<NodeName, ConnectError> {
    let endpoint = shared.endpoint().filter(|_| !shared.config.has_tunnel);
    let Some(Ok(endpoint)) = endpoint.map(|endpoint| endpoint.with_new_port()) else {
        return identify_address(shared, address, accepted).await;
    };
    let (name, addresses) = identify_from(shared, endpoint, address, accepted).await?;
    // For a live member, the address of a balancer would only lead later dials to other nodes.
    if !shared.members.member(&name).is_some_and(|member| member.state.is_live()) {
        shared.add_addresses(&name, addresses.into_iter().chain([address]));
    }
    Ok(name)
}

/// Returns the name of the node at an address, and the addresses that it advertises.
async fn identify_from(
    shared: &Arc<Shared>,
    endpoint: Endpoint,
    address: SocketAddr,
    accepted: Accepted,
) -> Result<(NodeName, Vec<SocketAddr>), ConnectError> {
    if shared.config.role.is_restricted() {
        return Err(ConnectError::NoSession);
    }
    let broken = |_| ConnectError::ConnectionLost;
    let asking = async {
        let connection = endpoint.dial_anyone(&shared.tls, address).await?;
        let mut channel = channel(shared, &connection)?;
        if accepted == Accepted::Authenticated {
            // The allow list is checked only after the certificate has matched the name.
            let check = channel.check_name;
            channel.check_name = Box::new(move |name| match check(name) {
                Err(CloseCode::NOT_ALLOWED) => Ok(()),
                result => result,
            });
        }
        // A peer with a session rejects a HELLO that does not match it, so the peer must be identified by its
        // certificate. With a cookie, the certificate belongs to one node. A PKI certificate may be valid for several
        // names, but such peers send their name.
        let mut met = shared.known_names();
        met.retain(|name| (channel.check_name)(name).is_ok());
        // Another process may have the name of this node, which only its HELLO shows.
        let own = shared.id().name().clone();
        let is_cookie = channel.mode == Mode::Cookie;
        if is_cookie && let Some(met) = met.pop_if(|met| *met != own) {
            connection.close(CloseCode::NORMAL, b"");
            return Ok((met, Vec::new()));
        }
        let (mut machine, hello) = Handshake::identify(shared.local(), channel, SessionCounters::default());
        let Output::Send(hello) = hello else { return Err(ConnectError::ProtocolViolation) };
        let (mut send, mut recv) = connection.open_control().await.map_err(broken)?;
        send.write(&hello).await.map_err(broken)?;
        let Ok(frame) = read_frame(&mut recv).await else {
            // The close reason contains the error.
            let SetupFailure { error, code, .. } = connection.closed().await.into();
            let likely = met.into_iter().max_by_key(|name| shared.address_score(name, address));
            return match likely.filter(|_| code == Some(CloseCode::STALE_SESSION)) {
                Some(met) => Ok((met, Vec::new())),
                None if is_cookie && error == ConnectError::ToSelf => Ok((own, Vec::new())),
                None => Err(error),
            };
        };
        let outputs = machine.handle(Input::Frame(frame));
        connection.close(CloseCode::NORMAL, b"");
        match outputs.into_iter().next() {
            Some(Output::Decide(peer)) => Ok((peer.id.name().clone(), peer.addresses)),
            Some(Output::Reject(Rejection { code, reason })) => Err(rejection_error(code, &reason, false)),
            _ => Err(ConnectError::ProtocolViolation),
        }
    };
    let limit = shared.config.connect_timeout;
    let identified = timeout(limit, asking).await;
    if let Ok(Err(error)) = &identified {
        shared.record_if_unsupported(address, error);
    }
    identified.unwrap_or_else(|_| Err(endpoint.faults().get(address).unwrap_or(ConnectError::Timeout(limit))))
}
