//! Errors of connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::guest::GuestRefusal;
use crate::error::AuthError;
use crate::id::{NodeId, NodeName};

/// There is no connection to a node. Nothing was sent, so the effect is always
/// [`Effect::NotDone`](crate::Effect::NotDone).
///
/// A dial that gets no response fails with [`Timeout`](Self::Timeout), unless the node has found the cause:
/// [`CannotSend`](Self::CannotSend), [`WrongSource`](Self::WrongSource) or [`PathTooNarrow`](Self::PathTooNarrow). None
/// of these errors is permanent. The first two causes are also logged as `no direct path`, and appear in
/// [`Node::health`](crate::Node::health) and in the output of `distribute doctor`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The nodes do not trust each other, or they do not support the same protocol.
    #[error("authentication failed")]
    Auth(#[from] AuthError),
    /// DNS has responded that the host name has no address.
    #[error("host of {0} has no address")]
    NoAddress(NodeName),
    /// The resolver failed or did not respond in time, or the host of a [`Dns`](crate::discovery::Dns) seed has no
    /// address.
    #[error("cannot resolve {host}: {reason}")]
    #[non_exhaustive]
    LookupFailed {
        /// The name that was looked up.
        host: Arc<str>,
        /// The error of the resolver, as text.
        reason: Arc<str>,
    },
    /// The address cannot be dialled: its port is 0, it is unspecified or multicast, or this node is bound to an
    /// address of the other IP version.
    #[error("{0} cannot be dialled: it is no address of a host, or this node is bound to the other IP version")]
    InvalidAddress(SocketAddr),
    /// The peer is an outbound-only node, and no other member could arrange a connection to it.
    ///
    /// Usually the peer has no connection to its relays, because it has stopped, or because its network blocks UDP and
    /// it has no tunnel.
    #[error("{0} accepts no connections, and no relay could arrange one")]
    OutboundOnly(NodeName),
    /// A node responds to small packets at this address, but not to packets of 1200 bytes, the minimum for QUIC. The MTU
    /// of the path must be at least 1228 bytes with IPv4, and 1248 bytes with IPv6.
    #[error("the path to {0} drops UDP payloads of 1200 bytes, which QUIC needs; raise the MTU of its tunnel or VPN")]
    PathTooNarrow(SocketAddr),
    /// The peer did not respond in time. It may be stopped or overloaded, or the network may drop its packets. A node
    /// also ignores an address for a while after many failed handshakes from it.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The peer did not complete the handshake in time.
    #[error("handshake timed out")]
    HandshakeTimeout,
    /// The address belongs to this node.
    #[error("cannot connect to self")]
    ToSelf,
    /// Another live node has the name of this node. On the dialling side, also: another live node has the name of the
    /// peer.
    #[error("another live node has the name")]
    NameInUse,
    /// The peer has reached its limit of connections or sessions.
    #[error("peer accepts no more connections")]
    PeerOverloaded,
    /// This node has reached [`Config::max_sessions`](crate::Config::max_sessions), or its limit of connections with
    /// the peer.
    ///
    /// One peer can have 16 connections, including those that are closing.
    #[error("this node accepts no more sessions or connections")]
    Overloaded,
    /// One of the nodes has reached [`max_members`](crate::config::MembershipConfig::max_members), and the other one is
    /// not in its membership list.
    #[error("the membership list of one of the two nodes is full; raise `membership.max_members` on all nodes")]
    MemberListFull,
    /// The peer is shutting down, or has left the cluster.
    #[error("peer is shutting down or has left the cluster")]
    PeerShuttingDown,
    /// The peer violated the protocol, or reports that this node did.
    #[error("protocol violation")]
    ProtocolViolation,
    /// The connection was lost or closed during the handshake or a ping, for example by
    /// [`Node::disconnect`](crate::Node::disconnect).
    #[error("connection lost")]
    ConnectionLost,
    /// The requested generation of the node has ended. A newer generation has its name.
    #[error("{0} was superseded by a newer generation")]
    Superseded(NodeId),
    /// This node is shutting down, or has left the cluster.
    #[error("node is shutting down or has left the cluster")]
    Shutdown,
    /// The node at the address of a seed has another name. Names are compared as text, so `a@localhost` is not
    /// `a@127.0.0.1`. Only the [join report](crate::Node::join_report) has this error; other dials fail with
    /// [`AuthError::NameMismatch`].
    #[error("the node at the address of {expected} is named {found}; use that name, or only the host and the port")]
    #[non_exhaustive]
    WrongName {
        /// The name that was dialled.
        expected: NodeName,
        /// The name that the node has proved.
        found: NodeName,
    },
    /// The tunnel of this node cannot be opened, or does not lead to the peer. A wrong cookie is [`Auth`](Self::Auth).
    #[error("tunnel {reason}")]
    #[non_exhaustive]
    Tunnel {
        /// The step that failed.
        step: TunnelStep,
        /// The URL or the server, and the cause. It has no credentials of a proxy, and no query of the URL.
        reason: Arc<str>,
    },
    /// A guest and a gate do not accept each other.
    #[error(transparent)]
    Guest(GuestRefusal),
    /// This node is a gate or a guest, and has no session with the other node. Neither of them dials on demand.
    #[error("a gate reaches only its connected guests, and a guest only its present gate")]
    NoSession,
    /// The dial has timed out, because the operating system refuses to send its packets: it has no route, this node is
    /// bound to a loopback address or a lost one, or a local firewall drops them. A later dial may succeed.
    ///
    /// Only Linux reports a local firewall. On an existing connection, a packet that cannot be sent counts as lost, so
    /// a short failure ends no session.
    #[error("this host cannot send to {address}: {reason}")]
    #[non_exhaustive]
    CannotSend {
        /// The address that was dialled.
        // The boxes keep the result of each call small.
        address: Box<SocketAddr>,
        /// The cause and its remedy.
        reason: Arc<str>,
    },
    /// A proxy or a NAT sends the responses of the peer from another address than the dialled one, so QUIC ignores them.
    #[error(
        "the node at {dialled} responds from another address, {found}; let its proxy or NAT respond from the dialled \
         one, with Docker by `-p {dialled}:PORT/udp`"
    )]
    #[non_exhaustive]
    WrongSource {
        /// The address that was dialled.
        dialled: Box<SocketAddr>,
        /// The source address of the responses.
        found: Box<SocketAddr>,
    },
    /// The two nodes run releases of this library that are too far apart. A release works with the one before it, so
    /// upgrade all nodes by one release at a time.
    #[error(
        "the two nodes run releases of `distribute` that are too far apart; upgrade all nodes by one release at a \
         time, and to 0.1.6 before 0.2"
    )]
    UnsupportedVersion,
}

impl ConnectError {
    /// Ranks the errors of several addresses of one peer. The error of the dial that got furthest explains most.
    pub(crate) fn progress(&self) -> u8 {
        match self {
            Self::InvalidAddress(_) => 0,
            Self::CannotSend { .. } => 1,
            Self::Timeout(_) => 2,
            _ => 3,
        }
    }

    /// Returns the text of the error, followed by the text of its source.
    pub(crate) fn with_cause(&self) -> String {
        match std::error::Error::source(self) {
            Some(cause) => format!("{self}: {cause}"),
            None => self.to_string(),
        }
    }
}

/// Step of a tunnel, in [`ConnectError::Tunnel`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TunnelStep {
    /// The variable of the proxy is invalid, the proxy is not reachable, or it rejects the request.
    ///
    /// A proxy responds with status 401 or 407 if it needs a password, with 403 if it forbids the port, and with 5xx if
    /// it cannot reach the server.
    Proxy,
    /// There is no TCP connection to the host of the URL, or the node has no URL.
    ///
    /// Usually the host is unknown, or nothing listens on the port.
    Tcp,
    /// The TLS handshake of `wss://` failed, usually because the certificate of the ingress is not trusted or has
    /// another name.
    Tls,
    /// The request for a WebSocket got a response with this status.
    ///
    /// The node does not follow redirects. These are the usual causes:
    /// - 200 or 404: the path of the URL is wrong.
    /// - 401: the ingress needs a password.
    /// - 426: the ingress does not pass on the upgrade to a WebSocket.
    /// - 502 or 503: the ingress has no running server.
    HttpStatus(u16),
    /// There is no valid response, or the WebSocket ended before the authentication.
    ///
    /// Usually the other end is frozen, or is not a node.
    WebSocket,
    /// The tunnel is open, but the peer is no member that its server can connect to.
    Forwarding,
}

retryable!(ConnectError { permanent: Self::InvalidAddress(_) | Self::ToSelf | Self::Shutdown });
