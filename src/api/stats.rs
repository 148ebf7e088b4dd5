//! Statistics of a node.

#[cfg(feature = "metrics")]
pub(crate) mod metrics;
mod table;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::api::rpc::{self, CallStats};
use crate::event_log::EventStats;
use crate::id::{NodeId, NodeName};
use crate::proto::admission::AdmissionStats;
use crate::proto::membership::{MemberState, MembershipStats};
use crate::proto::node::directory::RegistryStats;
use crate::proto::punch::{PunchStats, RelayReason};
use crate::proto::relay::RelayStats;
use crate::session::Session;
use crate::session::traffic::{ProtocolStats, QueueStats, TrafficStats, TunnelStats};
use crate::shared::Shared;
use crate::shared::method_stats::MethodStats;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::wire::DecodeFailure;

/// Statistics of a node since its start, from [`Node::stats`](crate::Node::stats).
///
/// Counters only increase, and totals include sessions that have ended. Gauges describe this moment. The parts are read
/// one after the other, so a message in transit may be counted in one part and not yet in another.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Node};
///
/// let cookie = Cookie::generate();
/// let one = Node::member("one@127.0.0.1:0", cookie.clone()).start().await?;
/// let two = Node::member("two@127.0.0.1:0", cookie).start().await?;
/// let mut texts = two.mailbox::<String>();
/// texts.address().bind(&one).send("seven".into()).await?;
/// assert_eq!(texts.recv().await.as_deref(), Some("seven"));
///
/// let sent = one.stats().traffic.sent;
/// assert_eq!(two.stats().traffic.received, sent);
/// assert_eq!(sent.messages, 1);
/// let stats = one.stats();
/// let [peer] = &stats.peers[..] else { panic!("one peer") };
/// assert_eq!((&peer.id, peer.traffic.sent), (&two.id(), sent));
/// # two.shutdown().await;
/// # one.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # The `metrics` facade
/// With the feature `metrics`, a node publishes these metrics to the [recorder](https://docs.rs/metrics) of the process
/// every 5 seconds and once more when it stops. The recorder may be of `metrics` 0.24 or 0.25.
/// Each metric has the label `node` with the name of the node:
///
/// | name | kind | what |
/// |---|---|---|
/// | `distribute_messages_sent_total` | counter | Messages sent to other nodes |
/// | `distribute_messages_received_total` | counter | Messages received from other nodes |
/// | `distribute_broadcasts_sent_total` | counter | Broadcast messages sent, one for each mailbox |
/// | `distribute_broadcasts_received_total` | counter | Broadcast messages received, one for each mailbox |
/// | `distribute_requests_sent_total` | counter | Requests of calls and casts sent |
/// | `distribute_requests_received_total` | counter | Requests of calls and casts received |
/// | `distribute_responses_sent_total` | counter | Responses, streamed responses and replies sent |
/// | `distribute_responses_received_total` | counter | Responses, streamed responses and replies received |
/// | `distribute_body_bytes_sent_total` | counter | Bytes of payloads sent |
/// | `distribute_body_bytes_received_total` | counter | Bytes of payloads received |
/// | `distribute_messages_local_total` | counter | Messages within the node |
/// | `distribute_messages_full_total` | counter | Messages rejected because a mailbox or send buffer was full |
/// | `distribute_broadcasts_skipped_total` | counter | Broadcast messages that members have missed |
/// | `distribute_messages_undeliverable_total` | counter | Messages received for closed mailboxes |
/// | `distribute_messages_undecodable_total` | counter | Messages that could not be decoded |
/// | `distribute_publications_undecodable_total` | counter | Publications that could not be decoded |
/// | `distribute_values_guessed_total` | counter | Values of another build that were read with a guess |
/// | `distribute_handshakes_accepted_total` | counter | Incoming handshakes accepted |
/// | `distribute_handshakes_failed_total` | counter | Incoming handshakes that failed |
/// | `distribute_handshakes_rejected_total` | counter | Incoming handshakes rejected because of a limit or a timeout |
/// | `distribute_send_blocked_total` | counter | Times that sending to a peer became blocked |
/// | `distribute_send_blocked_microseconds_total` | counter | Time that messages, requests and responses were blocked |
/// | `distribute_calls_made_total` | counter | Calls made |
/// | `distribute_calls_completed_total` | counter | Calls that received a response |
/// | `distribute_calls_failed_total` | counter | Calls that failed, except timeouts |
/// | `distribute_calls_timed_out_total` | counter | Calls that timed out |
/// | `distribute_calls_cancelled_total` | counter | Calls cancelled by the caller |
/// | `distribute_responses_late_total` | counter | Responses that arrived after their call had ended |
/// | `distribute_calls_handled_total` | counter | Handlers started |
/// | `distribute_calls_rejected_total` | counter | Calls rejected because of an unknown method or a shutdown |
/// | `distribute_calls_overloaded_total` | counter | Calls rejected because of a limit |
/// | `distribute_casts_total` | counter | Casts made |
/// | `distribute_casts_failed_total` | counter | Casts to this node that were not handled |
/// | `distribute_handler_panics_total` | counter | Handlers that panicked |
/// | `distribute_actor_panics_total` | counter | Panics of actors |
/// | `distribute_actor_restarts_total` | counter | Restarts of actors |
/// | `distribute_sessions_started_total` | counter | Sessions started |
/// | `distribute_sessions_lost_total` | counter | Sessions lost |
/// | `distribute_forced_disconnects_total` | counter | Sessions that this node ended by force |
/// | `distribute_frames_rejected_total` | counter | Connections closed because of an invalid frame |
/// | `distribute_frames_skipped_total` | counter | Frames of a newer protocol version skipped |
/// | `distribute_connections_rejected_total` | counter | Incoming connections rejected |
/// | `distribute_dials_failed_total` | counter | Dials that failed |
/// | `distribute_duplicate_nodes_rejected_total` | counter | Nodes rejected because their name was in use |
/// | `distribute_membership_packets_dropped_total` | counter | Membership packets dropped |
/// | `distribute_names_lost_total` | counter | Names lost in conflicts |
/// | `distribute_member_deaths_total` | counter | Members declared dead |
/// | `distribute_member_suspicions_total` | counter | Members suspected |
/// | `distribute_member_false_positives_total` | counter | Suspicions and deaths that were refuted |
/// | `distribute_tunnels_opened_total` | counter | Tunnels opened |
/// | `distribute_tunnels_rejected_total` | counter | Tunnels rejected by this server |
/// | `distribute_tunnel_packets_dropped_total` | counter | Packets dropped in tunnels |
/// | `distribute_tunnels` | gauge | Open tunnels |
/// | `distribute_peers_tunnelled` | gauge | Peers whose connection takes a tunnel |
/// | `distribute_sessions` | gauge | Current sessions |
/// | `distribute_peers_blocked` | gauge | Peers to which sending is blocked |
/// | `distribute_send_buffer_bytes` | gauge | Bytes accepted for sending and not written yet |
/// | `distribute_mailboxes` | gauge | Open mailboxes |
/// | `distribute_unread_messages` | gauge | Unread messages in mailboxes |
/// | `distribute_calls_pending` | gauge | Pending calls to other nodes |
/// | `distribute_handlers_running` | gauge | Running handlers |
/// | `distribute_uptime_seconds` | gauge | Time since the start of the node |
/// | `distribute_rtt_seconds` | histogram | Smoothed round-trip times of connections |
///
/// The [`methods`](Self::methods) also have the label `method`:
///
/// | name | kind | what |
/// |---|---|---|
/// | `distribute_method_calls_total` | counter | Calls of a served method that have ended |
/// | `distribute_method_failures_total` | counter | Calls of a served method that failed or returned an error |
/// | `distribute_method_duration_seconds_bucket` | counter | Handlers that took less than `le` seconds |
///
/// The last one has the form that Prometheus's `histogram_quantile` reads. Its label `le` doubles from 16 µs to 16.8 s,
/// and ends with `+Inf`. It appears after the first call of the method.
///
/// # What to watch
/// Start with [`Node::health`](crate::Node::health), which lists the problems that the node has found itself. These
/// figures point to further ones:
/// - If `distribute_member_false_positives_total` grows, members lack CPU time, or the network loses packets.
/// - If `distribute_peers_blocked` stays above 0, a mailbox is not being read, or a path is too slow.
/// - If `distribute_calls_overloaded_total` grows, more handlers run than
///   [`max_handlers`](crate::Config::max_handlers), [`rpc.max_streams`](crate::config::RpcConfig::max_streams) or their
///   limits per peer allow, or their requests need too much memory.
/// - If `distribute_duplicate_nodes_rejected_total` grows, two processes use the same node name.
/// - If [`ConnectionStats::packets_lost`] grows, or a transfer uses only a small part of its path, the socket buffer
///   may be too small, the path may lose or reorder packets, or a window was lowered.
///   [`Config::wan`](crate::Config::wan) describes long and lossy paths.
/// - If [`RelayStats::bytes_dropped`] grows, members send more through this node than
///   [`RelayConfig`](crate::config::RelayConfig) allows, or than the receiver can take.
/// - If [`RelayStats::punches_failed`] grows and calls to a node are slow, no direct connection to it is possible.
///   [`PeerStats::route`] has the reason.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct NodeStats {
    /// Id of the node.
    pub id: NodeId,
    /// Time since the start of the node.
    pub uptime: Duration,
    /// Traffic with all other nodes, in all sessions.
    pub traffic: TrafficStats,
    /// Messages between mailboxes of this node, which use no connection.
    pub local_messages: u64,
    /// Number of open mailboxes.
    pub mailboxes: usize,
    /// Number of unread messages and down notifications in mailboxes.
    pub unread_messages: u64,
    /// Statistics of calls.
    pub calls: CallStats,
    /// Statistics of each method that the node serves, ordered by name. The methods of actors are messages, and are not
    /// listed.
    pub methods: Vec<MethodStats>,
    /// Counters of notable events, such as lost sessions and rejected connections.
    pub events: EventStats,
    /// Statistics of incoming handshakes; see [`AdmissionConfig`](crate::config::AdmissionConfig).
    pub admission: AdmissionStats,
    /// Packets that this node forwards between other members; see [`RelayConfig`](crate::config::RelayConfig).
    pub relay: RelayStats,
    /// Statistics of tunnels.
    pub tunnels: TunnelStats,
    /// Statistics of membership.
    pub membership: MembershipStats,
    /// Statistics of names and groups.
    pub registry: RegistryStats,
    /// Statistics of each session, ordered by peer.
    pub peers: Vec<PeerStats>,
}

/// Statistics of a session with one peer.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PeerStats {
    /// Id of the peer.
    pub id: NodeId,
    /// State of the peer in the membership list. `None` if the list does not contain this generation.
    pub state: Option<MemberState>,
    /// Time since this node last received data on the connection. `None` without a connection, or if nothing was
    /// received on it yet.
    pub silent_for: Option<Duration>,
    /// Traffic with the peer in this session.
    pub traffic: TrafficStats,
    /// Messages from the peer that mailboxes of this node could not decode.
    pub undecodable: u64,
    /// Messages from this node that mailboxes of the peer could not decode, as far as the peer has reported them.
    pub rejected: RejectedMessages,
    /// Current queues.
    pub queues: QueueStats,
    /// Number of calls to the peer that wait for a response, including streaming calls.
    pub pending_calls: usize,
    /// Number of streaming calls among the pending calls.
    pub pending_streams: usize,
    /// Number of running handlers for calls from the peer.
    pub handlers: usize,
    /// Current connection. `None` while disconnected.
    pub connection: Option<ConnectionStats>,
    /// Route of the current connection. `None` while disconnected.
    pub route: Option<Route>,
    /// Whether a relay carries the packets of a direct connection, because its path fails. If that lasts for some seconds, a
    /// relayed connection replaces it.
    pub is_detoured: bool,
}

/// Route of the packets between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Route {
    /// The packets go directly to the peer, except while [`PeerStats::is_detoured`].
    Direct,
    /// A member forwards the packets, because no direct path was found.
    Relayed {
        /// The member that forwards the packets. `None` after the loss of the last relay, until another one is connected.
        relay: Option<NodeName>,
        /// Reason why the connection is not direct.
        reason: RelayReason,
    },
    /// The packets take a tunnel. Only its two ends report this route: for other members the peer is behind a NAT.
    Tunnelled {
        /// The member that serves the tunnel, or served the last one.
        server: NodeName,
    },
}

impl PeerStats {
    /// Returns whether a send waits for credit or for buffer space, because the peer or the network is too slow.
    ///
    /// The start and end of this condition are logged, and [`TrafficStats::blocked`] counts it.
    pub fn is_blocked(&self) -> bool {
        self.queues.blocked > 0
    }
}

/// Numbers of messages that a peer could not decode, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RejectedMessages {
    /// The mailbox expects messages of another type.
    pub tag: u64,
    /// The mailbox cannot read this version of the type.
    pub version: u64,
    /// The content is malformed, or would need too much memory.
    pub malformed: u64,
}

/// Statistics of a connection since it was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionStats {
    /// Address of the peer. It is a virtual one unless the [`Route`] is direct.
    pub address: SocketAddr,
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Maximum size of a UDP payload that QUIC has found for the path, in bytes. It starts at 1200 and grows within
    /// some round trips.
    pub mtu: u16,
    /// UDP packets that this node sent.
    pub packets_sent: u64,
    /// Sent packets that QUIC considers lost.
    pub packets_lost: u64,
    /// Bytes in sent UDP packets, including the overhead of frames and QUIC.
    pub bytes_sent: u64,
    /// Bytes in received UDP packets, with the same overhead.
    pub bytes_received: u64,
}

impl ConnectionStats {
    /// Returns the fraction of sent packets that were lost, between 0 and 1.
    pub fn packet_loss(&self) -> f64 {
        if self.packets_sent == 0 {
            return 0.0;
        }
        (self.packets_lost as f64 / self.packets_sent as f64).min(1.0)
    }
}

/// Collects the statistics of a node.
pub(crate) fn node_stats(shared: &Arc<Shared>) -> NodeStats {
    let (traffic, live) = shared.sessions.totals.snapshot();
    let mut peers: Vec<_> = live
        .into_iter()
        .filter(|(session, _)| !session.is_ended())
        .map(|(session, traffic)| peer_stats(shared, &session, traffic))
        .collect();
    peers.sort_unstable_by(|a, b| a.id.cmp(&b.id));
    let PunchStats { succeeded: punches_succeeded, failed: punches_failed, .. } = *lock(&shared.punch_stats);
    let holding = shared.mailboxes.holding();
    let ProtocolStats { membership, registry, admission } = *lock(&shared.protocol_stats);
    NodeStats {
        id: shared.id(),
        uptime: shared.started.elapsed(),
        traffic,
        local_messages: holding.local,
        mailboxes: holding.open,
        unread_messages: holding.unread,
        calls: rpc::stats(shared),
        methods: shared.methods.stats(),
        events: shared.event_log.stats(&shared.packets),
        admission,
        relay: RelayStats { punches_succeeded, punches_failed, ..lock(&shared.relay).stats() },
        #[cfg(feature = "tunnel")]
        tunnels: shared.tunnels.stats(),
        #[cfg(not(feature = "tunnel"))]
        tunnels: TunnelStats::default(),
        membership,
        registry: shared.names.add_counters(registry),
        peers,
    }
}

/// Collects the statistics of a session.
pub(crate) fn peer_stats(shared: &Shared, session: &Arc<Session>, traffic: TrafficStats) -> PeerStats {
    let member = shared.members.member(session.peer.name()).filter(|member| member.id == session.peer);
    let connection = session.connection();
    let last_received = connection.as_ref().and_then(|connection| connection.last_received());
    let route = connection.as_ref().map(|connection| {
        let connection = connection.transport();
        #[cfg(feature = "tunnel")]
        if shared.tunnels.routes.udp_address(connection.address()).is_none() {
            let server = lock(&shared.tunnels.server).clone();
            return Route::Tunnelled { server: server.unwrap_or_else(|| shared.id().name().clone()) };
        }
        if !connection.is_relayed() {
            return Route::Direct;
        }
        let relay = shared.endpoint().and_then(|endpoint| endpoint.relayed_socket().relay_of(connection.address()));
        let reason = match session.path_failure() {
            Some(_) => RelayReason::DialFailed,
            // The peer would otherwise have dialled this node.
            None if session.peer_flags.not_dialable && shared.expects_direct_path(session) => RelayReason::DialFailed,
            None => lock(&shared.punch_stats).reason(session.peer.name()),
        };
        Route::Relayed { relay, reason }
    });
    let is_detoured = connection.as_ref().zip(shared.endpoint()).is_some_and(|(connection, endpoint)| {
        endpoint.relayed_socket().detours.is_in_use(connection.transport().address(), now())
    });
    let rejected = |reason| session.refusals.count(reason);
    PeerStats {
        id: session.peer.clone(),
        state: member.map(|member| member.state),
        silent_for: last_received.map(|at| now().saturating_duration_since(at)),
        traffic,
        undecodable: session.unreadable(),
        rejected: RejectedMessages {
            tag: rejected(DecodeFailure::Tag),
            version: rejected(DecodeFailure::Version),
            malformed: rejected(DecodeFailure::Malformed),
        },
        queues: session.queues(),
        pending_calls: session.calls().waiting(),
        pending_streams: session.calls().streams(),
        handlers: session.calls().handlers().handlers(),
        connection: connection.map(|connection| {
            let path = connection.transport().path();
            let address = connection.transport().address();
            #[cfg(feature = "tunnel")]
            let address = shared.tunnels.routes.udp_address(address).unwrap_or(address);
            ConnectionStats {
                address,
                rtt: path.rtt,
                mtu: path.mtu,
                packets_sent: path.packets_sent,
                packets_lost: path.packets_lost,
                bytes_sent: path.bytes_sent,
                bytes_received: path.bytes_received,
            }
        }),
        route,
        is_detoured,
    }
}
