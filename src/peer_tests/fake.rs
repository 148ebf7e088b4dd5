//! The attacker: it does the TLS handshake and HELLO exchange like a node, and can send any bytes.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use crate::api::node::handle::Node;
use crate::config::Config;
use crate::id::{ClusterName, HostName, NodeId, NodeName};
use crate::identity::{ClusterKeys, Cookie, HandshakeRole, ProofInput, ResetKey};
use crate::sim::{Host, Network};
use crate::transport::connection::{CloseReason, Receiver, Sender, StreamError};
use crate::transport::tls::Tls;
use crate::transport::{Connection, Endpoint};
use crate::wire::credit::{CreditDemand, CreditGrant, MailboxLimits, Tier};
use crate::wire::directory::{DirectoryFrame, put_numbered};
use crate::wire::gaps::{self, Gap};
use crate::wire::{
    AttemptId, BroadcastHeader, CAPABILITIES, CallFrame, CallHeader, CallSchema, CallSchemaRef, CloseCode,
    ControlFrame, Frame, FrameReader, Hello, MAX_CONTROL, MAX_HELLO, MINOR, MailboxCallHeader, MessageHeader, Mode,
    NodeFlags, Purpose, RequestOptions, ResponseMode, Schema, StreamKind, frame_budget_capability,
    put_call_message_head, put_message_head, put_schema, put_varint,
};

/// Time limit for expected actions of the node.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The largest varint.
pub(crate) const MAX_VARINT: u64 = (1 << 62) - 1;

/// Credit of the highest tier that a node with the default settings gives without a demand, in bytes.
pub(crate) const FREE_CREDIT: usize = 6 * (32 << 10);

/// A peer that follows only the protocol rules that a test needs.
pub(crate) struct Fake {
    pub(crate) host: Host,
    pub(crate) endpoint: Endpoint,
    pub(crate) tls: Tls,
    pub(crate) cluster: ClusterName,
    pub(crate) id: NodeId,
}

impl Fake {
    /// Creates a peer at the address in its name.
    pub(crate) fn new(network: &Network, cookie: &Cookie, cluster: &str, name: &str) -> Self {
        let name = NodeName::parse(name).unwrap();
        let HostName::Ip(ip) = name.host_name() else { panic!("{name} has no address") };
        Self::at(network, (ip, name.port()).into(), cookie, cluster, name)
    }

    /// Creates a peer whose address differs from its name.
    pub(crate) fn at(network: &Network, at: SocketAddr, cookie: &Cookie, cluster: &str, name: NodeName) -> Self {
        let host = network.host(at.ip());
        let cluster = ClusterName::parse(cluster).unwrap();
        // Tests fill the streams that this peer does not read.
        let config = Config::with(|config| config.quic.stream_window = 1_250_000);
        let endpoint = Endpoint::bind((&host).into(), at, ResetKey::random(), &config).unwrap();
        let keys = ClusterKeys::derive(cookie, &cluster);
        let tls = Tls::new(&cluster, &name, Some(keys), None, None).unwrap();
        endpoint.identify(&tls, &config);
        Self { host, endpoint, tls, cluster, id: NodeId::new(name, 1_000) }
    }

    pub(crate) fn name(&self) -> &NodeName {
        self.id.name()
    }

    pub(crate) async fn dial(&self, to: &Node) -> Connection {
        self.endpoint.dial(&self.tls, to.local_addr(), to.name()).await.unwrap()
    }

    pub(crate) async fn accept(&self) -> Connection {
        let accepting = async { self.endpoint.accept().await.unwrap().accept().await.unwrap() };
        timeout(TIMEOUT, accepting).await.expect("the node dials")
    }

    /// Returns a valid HELLO for this connection.
    pub(crate) fn hello(&self, connection: &Connection, role: HandshakeRole) -> Hello {
        let mut hello = Hello {
            minor: MINOR,
            role: role as u8,
            generation: self.id.generation(),
            capabilities: CAPABILITIES | frame_budget_capability(32 << 20),
            max_message: 16 << 20,
            codecs: vec![crate::codec::BINCODE, crate::codec::NAMED],
            cluster: self.cluster.as_str().to_owned(),
            name: self.name().clone(),
            addresses: vec![],
            flags: NodeFlags::default(),
            known_generation: 0,
            sessions_ended: 0,
            peer_sessions_ended: 0,
            initial_window: 64 << 10,
            max_mailboxes: 16 << 10,
            mailbox_limits: MailboxLimits { messages: 1024, bytes: 16 << 20, flows: 1 << 20 },
            mode: Mode::Cookie,
            proof: [0; 32],
            observed_address: Some(connection.address()),
            purpose: Purpose::Session,
        };
        self.prove(connection, &mut hello);
        hello
    }

    /// Computes the proof for the content of the HELLO.
    pub(crate) fn prove(&self, connection: &Connection, hello: &mut Hello) {
        if self.tls.mode() == Mode::Pki {
            hello.mode = Mode::Pki;
            return;
        }
        let peer = connection.peer(&self.tls).unwrap();
        let role =
            if hello.role == HandshakeRole::Dialler as u8 { HandshakeRole::Dialler } else { HandshakeRole::Responder };
        hello.proof = self.tls.hello_key().proof(&ProofInput {
            exporter: &connection.exporter(),
            role,
            name: &hello.name,
            generation: hello.generation,
            own_spki: &self.tls.own_spki(),
            peer_spki: peer.spki(),
        });
    }

    /// Dials a node and completes the handshake.
    pub(crate) async fn join(&self, to: &Node) -> Joined {
        self.join_as(to, |_| {}).await.expect("the node accepts the HELLO")
    }

    /// Dials a node and sends a modified HELLO. Returns the close of the connection if the node rejects it.
    pub(crate) async fn join_as(&self, to: &Node, modify: impl FnOnce(&mut Hello)) -> Result<Joined, Closed> {
        let connection = self.dial(to).await;
        let mut hello = self.hello(&connection, HandshakeRole::Dialler);
        modify(&mut hello);
        self.prove(&connection, &mut hello);
        let (send, mut recv) = open_handshake(&connection, &encode(&hello)).await;
        let Some(hello) = read_hello(&mut recv).await else { return Err(closed(&connection).await) };
        connection.raise_limits(1000, u64::MAX);
        let mut control = open(&connection, &[StreamKind::Control.to_byte()]).await;
        control.write(&control_frame(ControlFrame::HelloAck)).await.unwrap();
        let stream = connection.accept().await.map_err(|_| ());
        let Ok(stream) = stream else { return Err(closed(&connection).await) };
        Ok(Joined {
            connection,
            control,
            frames: Frames::new(stream, MAX_CONTROL),
            hello,
            _handshake_stream: (send, recv),
        })
    }

    /// Accepts a connection from a node and completes the handshake.
    pub(crate) async fn admit(&self) -> Joined {
        self.admit_as(|_| {}).await.expect("the node accepts the HELLO")
    }

    /// Accepts a connection from a node and responds with a modified HELLO. Returns the close of the connection if the
    /// node rejects it.
    pub(crate) async fn admit_as(&self, modify: impl FnOnce(&mut Hello)) -> Result<Joined, Closed> {
        let connection = self.accept().await;
        let (mut send, mut recv) = connection.accept_control().await.unwrap();
        let peer_hello = read_hello(&mut recv).await.unwrap();
        let mut hello = self.hello(&connection, HandshakeRole::Responder);
        hello.known_generation = peer_hello.generation;
        (hello.sessions_ended, hello.peer_sessions_ended) = (peer_hello.peer_sessions_ended, peer_hello.sessions_ended);
        modify(&mut hello);
        self.prove(&connection, &mut hello);
        send.write(&encode(&hello)).await.unwrap();
        connection.raise_limits(1000, u64::MAX);
        let Ok(stream) = connection.accept().await else { return Err(closed(&connection).await) };
        let mut frames = Frames::new(stream, MAX_CONTROL);
        assert_eq!(frames.next_control().await, Some(ControlFrame::HelloAck));
        let control = open(&connection, &[StreamKind::Control.to_byte()]).await;
        Ok(Joined { connection, control, frames, hello: peer_hello, _handshake_stream: (send, recv) })
    }
}

/// A connection after a successful handshake.
pub(crate) struct Joined {
    pub(crate) connection: Connection,
    /// Control stream to the node.
    pub(crate) control: Sender,
    /// Control stream from the node.
    pub(crate) frames: Frames,
    pub(crate) hello: Hello,
    pub(crate) _handshake_stream: (Sender, Receiver),
}

impl Joined {
    /// Opens a stream whose first byte is its kind, writes to it and leaves it open.
    pub(crate) async fn open(&self, bytes: &[u8]) -> Sender {
        open(&self.connection, bytes).await
    }

    /// Opens a stream for the streamed values of a call, writes frames to it and leaves it open.
    pub(crate) async fn open_items(&self, frames: &[u8]) -> Sender {
        let opening = timeout(TIMEOUT, self.connection.open_items());
        let mut stream = opening.await.expect("the node allows a stream").unwrap();
        // The node may close the connection during the write.
        let _ = stream.write(&[&[StreamKind::Items.to_byte()], frames].concat()).await;
        stream
    }

    /// Asks for as much credit as the node gives. It then replaces the credit that it frees, without a further demand.
    pub(crate) async fn take_credit(&mut self) {
        let demand = CreditDemand { tier: Tier::Any, seq: 1, first: 0, total: MAX_VARINT };
        self.control(ControlFrame::SharedCreditWanted { demand }).await;
        loop {
            if let ControlFrame::SharedCredit { grant } = self.frames.next_control().await.expect("a grant") {
                return assert!(grant.is_served, "{grant:?}");
            }
        }
    }

    /// Sets the node's limit of credit in all tiers, and waits until the node knows it.
    pub(crate) async fn grant(&mut self, limit: u64) {
        let grant = CreditGrant { tier: Tier::Any, seq: MAX_VARINT, is_served: true, limit };
        self.control(ControlFrame::SharedCredit { grant }).await;
        assert!(self.responds_to_ping(0).await);
    }

    /// Returns the control frames that arrive within a time, and responds to the pings among them.
    pub(crate) async fn listen(&mut self, time: Duration) -> Vec<ControlFrame> {
        let (deadline, mut frames) = (Instant::now() + time, Vec::new());
        while let Ok(frame) = timeout_at(deadline, self.frames.next_control()).await {
            match frame.expect("the connection stays open") {
                ControlFrame::Ping { seq } => self.control(ControlFrame::Pong { seq }).await,
                frame => frames.push(frame),
            }
        }
        frames
    }

    pub(crate) async fn control(&mut self, frame: ControlFrame) {
        self.control.write(&control_frame(frame)).await.unwrap();
    }

    /// Returns whether the node still responds to pings.
    pub(crate) async fn responds_to_ping(&mut self, seq: u64) -> bool {
        if self.control.write(&control_frame(ControlFrame::Ping { seq })).await.is_err() {
            return false;
        }
        while let Some(frame) = self.frames.next_control().await {
            if frame == (ControlFrame::Pong { seq }) {
                return true;
            }
        }
        false
    }
}

/// Returns the node's next stream, or `None` if there is none. Streams of membership and directory are read and ignored.
pub(crate) async fn next_stream(connection: &Connection) -> Option<Frames> {
    loop {
        let mut frames = Frames::new(connection.accept().await.ok()?, 1 << 20);
        frames.read_kind().await?;
        if !matches!(frames.kind(), Some(StreamKind::Membership | StreamKind::Directory)) {
            return Some(frames);
        }
        tokio::spawn(async move { while frames.next().await.is_some() {} });
    }
}

/// How a node closed a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Closed {
    pub(crate) code: CloseCode,
    pub(crate) reason: Vec<u8>,
    /// Time until the connection was closed.
    pub(crate) after: Duration,
}

/// Waits until the node closes the connection.
pub(crate) async fn closed(connection: &Connection) -> Closed {
    let started = Instant::now();
    let end = timeout(TIMEOUT, connection.closed()).await.expect("the node closes the connection");
    let CloseReason::Closed { code, reason, by_peer: true } = end else { panic!("{end:?}") };
    Closed { code, reason, after: started.elapsed() }
}

pub(crate) async fn open(connection: &Connection, bytes: &[u8]) -> Sender {
    let mut stream = connection.open_mute().await.unwrap();
    // The node may close the connection during the write.
    let _ = stream.write(bytes).await;
    stream
}

/// Opens the handshake stream and writes to it.
pub(crate) async fn open_handshake(connection: &Connection, bytes: &[u8]) -> (Sender, Receiver) {
    let (mut send, recv) = connection.open_control().await.unwrap();
    let _ = send.write(bytes).await;
    (send, recv)
}

/// Reads a node's HELLO. Returns `None` if there is none.
pub(crate) async fn read_hello(recv: &mut Receiver) -> Option<Hello> {
    let mut reader = FrameReader::new(MAX_HELLO);
    loop {
        match reader.next_frame().unwrap() {
            Some(frame) => return Some(Hello::decode(frame).unwrap()),
            None => reader.push(timeout(TIMEOUT, recv.read()).await.expect("a HELLO or an end").ok()??),
        }
    }
}

/// Reader for the frames of a node's stream.
pub(crate) struct Frames {
    stream: Receiver,
    reader: FrameReader,
    kind: Option<u8>,
}

impl Frames {
    pub(crate) fn new(stream: Receiver, max: usize) -> Self {
        Self { stream, reader: FrameReader::new(max), kind: None }
    }

    /// Waits for the first bytes, which include the kind of the stream.
    pub(crate) async fn read_kind(&mut self) -> Option<()> {
        if self.kind.is_none() { self.read_chunk().await } else { Some(()) }
    }

    async fn read_chunk(&mut self) -> Option<()> {
        let read = timeout(TIMEOUT, self.stream.read()).await.expect("a frame or an end");
        let mut chunk = match read {
            Ok(Some(chunk)) => chunk,
            Ok(None) | Err(StreamError::ConnectionEnded | StreamError::Reset) => return None,
        };
        if self.kind.is_none() {
            self.kind = Some(chunk.split_to(1)[0]);
        }
        self.reader.push(chunk);
        Some(())
    }

    /// Returns the next frame, or `None` at the end of the stream.
    pub(crate) async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.reader.next_frame().unwrap() {
                return Some(frame);
            }
            self.read_chunk().await?;
        }
    }

    /// Stops the stream, so that the node stops writing.
    pub(crate) fn stop(self) {
        self.stream.stop();
    }

    pub(crate) fn kind(&self) -> Option<StreamKind> {
        self.kind.and_then(StreamKind::from_byte)
    }

    pub(crate) async fn next_control(&mut self) -> Option<ControlFrame> {
        ControlFrame::decode(self.next().await?).unwrap()
    }

    /// Returns the next frame of a call stream that is not a declaration.
    pub(crate) async fn next_call(&mut self) -> Option<CallFrame> {
        loop {
            match CallFrame::decode(self.next().await?).unwrap() {
                Some(CallFrame { head: CallHeader::Schema { .. }, .. }) => {}
                frame => return frame,
            }
        }
    }
}

pub(crate) fn encode(hello: &Hello) -> Vec<u8> {
    let mut bytes = Vec::new();
    hello.encode(&mut bytes);
    bytes
}

/// Encodes a frame of any kind.
pub(crate) fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&header(kind, body.len() as u64)[..], body].concat()
}

pub(crate) fn header(kind: u8, len: u64) -> Vec<u8> {
    let mut bytes = vec![kind];
    put_varint(&mut bytes, len);
    bytes
}

pub(crate) fn control_frame(frame: ControlFrame) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    bytes
}

/// Encodes a directory frame with a number.
pub(crate) fn directory_frame(number: u64, directory: &DirectoryFrame) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_numbered(&mut bytes, number, directory);
    bytes
}

pub(crate) fn call_frame(head: &CallHeader, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    head.put(&mut bytes, body.len());
    [bytes, body.to_vec()].concat()
}

/// Declaration of the type `u64`.
pub(crate) fn number_schema() -> Schema {
    Schema { tag: "u64".to_owned(), version: 1, readable_since: 1, codec: crate::codec::BINCODE, shape: None }
}

pub(crate) fn schema_frame(id: u64, schema: &Schema) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_schema(&mut bytes, id, schema);
    bytes
}

pub(crate) fn message_frame(mailbox: u64, number: u64, schema: u64, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let body = bytes::Bytes::copy_from_slice(body);
    put_message_head(&mut bytes, &MessageHeader { mailbox, number, schema, trace: None }, body.len());
    bytes.extend_from_slice(&body);
    bytes
}

pub(crate) fn broadcast_frame(id: u64, schema: u64, to: Vec<(u64, u64)>, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    BroadcastHeader { id, schema, trace: None, to }.put(&mut bytes, body.len());
    bytes.extend_from_slice(body);
    bytes
}

/// Encodes the message of a call to a mailbox.
pub(crate) fn mailbox_call_frame(mailbox: u64, number: u64, schema: u64, body: &[u8]) -> Vec<u8> {
    let id = AttemptId { serial: number, attempt: 0 };
    let call = MailboxCallHeader { id, timeout_us: MAX_VARINT, remaining_us: MAX_VARINT, has_copies: false };
    let mut bytes = Vec::new();
    put_call_message_head(&mut bytes, &call, &MessageHeader { mailbox, number, schema, trace: None }, body.len());
    [&bytes, body].concat()
}

pub(crate) fn batch_frame(mailbox: u64, number: u64, schema: u64, bodies: &[&[u8]]) -> Vec<u8> {
    frame(0x15, &batch([mailbox, number, schema], bodies))
}

pub(crate) fn broadcast_batch_frame(schema: u64, to: &[(u64, u64)], bodies: &[&[u8]]) -> Vec<u8> {
    let head = [BroadcastHeader::NO_ACK, schema, to.len() as u64];
    frame(0x18, &batch(head.into_iter().chain(to.iter().flat_map(|(mailbox, number)| [*mailbox, *number])), bodies))
}

fn batch(head: impl IntoIterator<Item = u64>, bodies: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in head {
        put_varint(&mut bytes, field);
    }
    for body in bodies {
        bytes.extend_from_slice(&(body.len() as u16).to_be_bytes());
        bytes.extend_from_slice(body);
    }
    bytes
}

/// Wraps a frame in gaps, each with its mailbox and its position.
pub(crate) fn after_gaps(positions: &[(u64, u64)], mut frame: Vec<u8>) -> Vec<u8> {
    let positions: Vec<_> = positions.iter().map(|&(mailbox, position)| Gap { mailbox, position }).collect();
    gaps::wrap(&mut frame, 0, &positions, 0);
    frame
}

pub(crate) fn call(id: u64, method: &str, timeout_ms: u64) -> Vec<u8> {
    call_as(id, method, timeout_ms, ResponseMode::Unary, &[21])
}

/// Encodes a complete call.
pub(crate) fn call_as(id: u64, method: &str, timeout_ms: u64, mode: ResponseMode, body: &[u8]) -> Vec<u8> {
    call_frame(
        &CallHeader::Request {
            id,
            call_schema: literal_schema(method),
            timeout_ms,
            options: RequestOptions { mode, trace: None },
        },
        body,
    )
}

/// Declaration of a method's requests or responses of type `u64`.
pub(crate) fn literal_schema(method: &str) -> CallSchemaRef {
    CallSchemaRef::Literal(Box::new(CallSchema { method: method.to_owned(), schema: number_schema(), response: None }))
}
