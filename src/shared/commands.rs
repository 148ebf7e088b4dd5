//! Commands for the node task.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use crate::error::{AuthError, ConnectError, RegistryError};
use crate::id::{NodeId, NodeName};
use crate::identity::HandshakeRole;
use crate::proto::election::Election;
use crate::proto::membership::Member;
use crate::proto::node::directory;
use crate::proto::peer::{Rejection, SessionCounters, VerifiedPeer};
use crate::proto::registry::{ClaimResult, RequestId};
use crate::proto::sessions::{ConnectionId, LivenessCheckId};
use crate::session::Session;
use crate::transport::connection::{CloseReason, Receiver, Sender};
use crate::transport::{Connection, Incoming};
use crate::views::elections::ElectionState;
use crate::wire::directory::Text;
use crate::wire::membership::Published;
use crate::wire::membership::ShortId;
use crate::wire::{CloseCode, FrameReader, Purpose};

/// Command for the node task, by subject. The channel is unbounded, but the number of senders is limited: connections,
/// and callers that wait for the response.
#[derive(Debug)]
pub(crate) enum Command {
    Session(SessionCommand),
    Connection(ConnectionCommand),
    Relay(RelayCommand),
    Trust(TrustCommand),
    Member(MemberCommand),
    Directory(Box<DirectoryCommand>),
    Election(ElectionCommand),
    /// Stops the node. Connections may write until `by`, or for one step if that ends later.
    Stop {
        by: Instant,
        /// Time for each of the three steps of `control::leave`.
        step_timeout: Duration,
    },
}

/// Implements the conversion of each subject into [`Command`].
macro_rules! subjects {
    ($($subject:ident($command:ident)),*) => {
        $(impl From<$command> for Command {
            fn from(command: $command) -> Self {
                Self::$subject(command)
            }
        })*
    };
}

subjects! {
    Session(SessionCommand), Connection(ConnectionCommand), Relay(RelayCommand), Trust(TrustCommand),
    Member(MemberCommand), Election(ElectionCommand)
}

impl From<DirectoryCommand> for Command {
    fn from(command: DirectoryCommand) -> Self {
        Self::Directory(Box::new(command))
    }
}

/// Command for the session with a peer.
#[derive(Debug)]
pub(crate) enum SessionCommand {
    /// Requests a session. An urgent request does not wait for the backoff.
    Connect {
        peer: NodeName,
        urgent: bool,
        done: Option<oneshot::Sender<Result<Arc<Session>, ConnectError>>>,
    },
    Disconnect {
        peer: NodeName,
    },
    /// The response resolves when the peer answers the ping. It is `None` without a connection.
    Ping {
        peer: NodeName,
        done: oneshot::Sender<Option<oneshot::Receiver<PingAnswer>>>,
    },
}

/// Answer to a ping. If the connection is lost, there is no answer.
#[derive(Debug)]
pub(crate) enum PingAnswer {
    Pong,
    /// The connection closed gracefully before the pong, or there was no connection. The peer may still be running.
    Closed,
}

/// Event of a connection, or of its setup.
#[derive(Debug)]
pub(crate) enum ConnectionCommand {
    Incoming {
        arrival: Box<Incoming>,
    },
    DecideHello {
        connection: ConnectionId,
        role: HandshakeRole,
        peer: Box<VerifiedPeer>,
        decision: oneshot::Sender<Result<SessionCounters, Rejection>>,
    },
    Established {
        connection: ConnectionId,
        established: Box<EstablishedConnection>,
    },
    SetupFailed {
        connection: ConnectionId,
        failure: SetupFailure,
    },
    Stopping {
        connection: ConnectionId,
    },
    Closed {
        connection: ConnectionId,
        end: CloseReason,
    },
    /// Peers at these addresses report that they do not recognize packets of this node.
    Unrecognized {
        addresses: std::collections::HashSet<std::net::SocketAddr>,
    },
    /// Result of a liveness check.
    Checked {
        check: LivenessCheckId,
        alive: bool,
    },
    Path(PathCommand),
}

/// A finding about the path to a peer.
#[derive(Debug)]
pub(crate) enum PathCommand {
    /// A direct dial has no response so far.
    Overdue { peer: NodeName, waited: Duration },
    /// A direct dial has found no path. The response says whether a relay may help its callers.
    Failed { peer: NodeName, error: ConnectError, is_searching: oneshot::Sender<bool> },
    /// A dial has failed for a reason that a relay would not change.
    Rejected { peer: NodeName, error: ConnectError },
    /// A connection gets no acknowledgements.
    Unresponsive { peer: NodeName },
}

/// Command for connections to relays, and for connections through them.
#[derive(Debug)]
pub(crate) enum RelayCommand {
    /// Opens a connection to a relay, unless there is one. Packets to `peer` are sent through this relay.
    Open {
        relay: NodeName,
        peer: Option<ShortId>,
        done: mpsc::UnboundedSender<Result<(), ConnectError>>,
    },
    Dialled {
        connection: ConnectionId,
        relay: NodeName,
        outcome: Result<Box<EstablishedConnection>, SetupFailure>,
    },
    /// Registers the control connection of a tunnel, and returns it if its peer is still trusted.
    #[cfg(feature = "tunnel")]
    TunnelOpened {
        established: Box<EstablishedConnection>,
        done: oneshot::Sender<Result<Box<EstablishedConnection>, ConnectError>>,
    },
    /// Turns hole punching on.
    #[cfg(test)]
    EnablePunching {
        done: oneshot::Sender<()>,
    },
}

/// Command after a change of the credentials of this node, or of its trust in others.
#[derive(Debug)]
pub(crate) enum TrustCommand {
    /// Checks all connections. `disconnected` receives the peers whose connections were closed or will be. `replaced`
    /// resolves when no connection uses outdated credentials.
    Recheck { disconnected: Option<oneshot::Sender<Vec<NodeName>>>, replaced: Option<oneshot::Sender<()>> },
    /// The peer of a connection is no longer trusted.
    Untrusted { connection: ConnectionId, error: AuthError },
    /// Returns the peers with connections that use outdated credentials of this node.
    Outdated { done: oneshot::Sender<Vec<NodeName>> },
}

/// Command for this node as a member of the cluster.
#[derive(Debug)]
pub(crate) enum MemberCommand {
    /// No other running generation of this node's name was found.
    NotSuperseded,
    /// Asks a member whether it reaches this node under its name.
    CheckReachability,
    SetMetadata {
        metadata: Bytes,
    },
    /// Publishes a value. The response is false if the buffer is full.
    Publish {
        topic: String,
        body: Published,
        done: oneshot::Sender<bool>,
    },
    /// Leaves the cluster. The response is sent after the other members have been notified.
    Leave {
        done: oneshot::Sender<()>,
    },
    /// Declares that a dead member has left. The response is the member with this name afterwards.
    #[cfg_attr(not(feature = "macros"), allow(dead_code, reason = "only the management sends it"))]
    ForceLeave {
        member: NodeId,
        done: oneshot::Sender<Option<Member>>,
    },
}

/// Command for names, groups and monitors.
#[derive(Debug)]
pub(crate) enum DirectoryCommand {
    Input(directory::Input),
    /// Input that results in a response.
    Request {
        id: RequestId,
        input: directory::Input,
        done: oneshot::Sender<Result<ClaimResult, RegistryError>>,
    },
    CancelRequest {
        id: RequestId,
    },
    /// Releases names and group memberships.
    Withdraw {
        withdrawal: directory::Withdrawal,
        done: oneshot::Sender<()>,
    },
}

/// Command for an election of this node.
#[derive(Debug)]
pub(crate) enum ElectionCommand {
    Open {
        state: Arc<ElectionState>,
        machine: Box<Election>,
    },
    /// `done` is notified when no write of the vote is running.
    Close {
        name: Text,
        done: oneshot::Sender<()>,
    },
    Stand {
        name: Text,
        campaign: u64,
    },
    /// Ends a campaign or leadership, and optionally transfers the leadership to a voter.
    Yield {
        name: Text,
        campaign: u64,
        to: Option<NodeName>,
    },
    /// Result of writing the vote.
    Written {
        name: Text,
        is_written: bool,
    },
}

/// Connection after its handshake, with the streams that are already open.
#[derive(Debug)]
pub(crate) struct EstablishedConnection {
    pub(crate) connection: Connection,
    pub(crate) control: Sender,
    /// The peer's control stream, if its HELLO_ACK arrived on it, and the data after that frame.
    pub(crate) peer_control: Option<(Receiver, FrameReader)>,
    pub(crate) peer: NodeId,
    pub(crate) purpose: Purpose,
    /// See [`VerifiedPeer::fingerprint`].
    pub(crate) fingerprint: [u8; 32],
    /// Address of this node as seen by the peer.
    pub(crate) observed_address: Option<std::net::SocketAddr>,
    /// Version of the trust settings under which the peer was accepted.
    pub(crate) trust: u64,
    /// Session counters of this node. They stay the same until the session ends.
    pub(crate) counters: SessionCounters,
}

/// Reason why a connection setup failed.
#[derive(Debug)]
pub(crate) struct SetupFailure {
    pub(crate) error: ConnectError,
    pub(crate) code: Option<CloseCode>,
    /// The generation in [`CloseCode::NAME_IN_USE`], if the peer sent it.
    pub(crate) live_generation: Option<u64>,
}

impl From<ConnectError> for SetupFailure {
    fn from(error: ConnectError) -> Self {
        Self { error, code: None, live_generation: None }
    }
}
