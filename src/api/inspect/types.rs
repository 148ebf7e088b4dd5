//! Items that the inspection service returns.
//!
//! New fields belong at the end, with a higher `version` and an unchanged `readable_since`: see
//! [`Message`](crate::Message). The fields are plain values, because a nested type cannot get new fields.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use distribute_macros::Message;
use serde::{Deserialize, Serialize};

use super::issues::IssueInfo;
use crate::api::message::types::Message as MessageTrait;
use crate::api::stats::{PeerStats, Route};
use crate::event_log::RecentEvent;
use crate::id::{FencingToken, MailboxId, NodeId, NodeName};
use crate::proto::membership::{Member, MemberState};
use crate::proto::punch::RelayReason;
use crate::shared::method_stats::MethodStats;

/// State of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(crate = crate, tag = "distribute.inspection.node", version = 2, readable_since = 1, previous = NodeInfoV1)]
#[non_exhaustive]
pub struct NodeInfo {
    /// Name and generation of the node.
    pub id: NodeId,
    /// Name of the cluster.
    pub cluster: String,
    /// Version of this library.
    pub version: String,
    /// Time of day according to the node.
    pub time: SystemTime,
    /// Time since the start of the node.
    pub uptime: Duration,
    /// Whether the node is [ready](crate::Node::is_ready).
    pub ready: bool,
    /// Texts of the [issues](crate::membership::HealthIssue) that the node knows. Empty if it is healthy.
    pub issues: Vec<String>,
    /// Usage of limits.
    pub limits: Vec<LimitUsage>,
    /// An entry for each of the [`issues`](Self::issues), in the same order. Use it instead of parsing their texts.
    #[serde(default)]
    pub issue_details: Vec<IssueInfo>,
}

/// [`NodeInfo`] as versions before 0.1.5 have written it, which a stored envelope may contain.
#[derive(Serialize, Deserialize, Message)]
#[message(crate = crate, tag = "distribute.inspection.node")]
struct NodeInfoV1 {
    id: NodeId,
    cluster: String,
    version: String,
    time: SystemTime,
    uptime: Duration,
    ready: bool,
    issues: Vec<String>,
    limits: Vec<LimitUsage>,
}

impl From<NodeInfoV1> for NodeInfo {
    fn from(old: NodeInfoV1) -> Self {
        let NodeInfoV1 { id, cluster, version, time, uptime, ready, issues, limits } = old;
        Self { id, cluster, version, time, uptime, ready, issues, limits, issue_details: Vec::new() }
    }
}

/// Usage of a limit of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LimitUsage {
    /// Path of the setting in [`Config`](crate::Config), for example `rpc.max_request_bytes`.
    pub setting: String,
    /// Current usage; 0 if it is not known.
    pub used: u64,
    /// The limit.
    pub max: u64,
    /// Number of calls, connections, members or entries that the node has rejected or dropped because of the limit
    /// since its start, as far as they are counted.
    pub exceeded: u64,
}

/// Summary of the metrics of a node. The counters start with the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(crate = crate, tag = "distribute.inspection.activity")]
#[non_exhaustive]
pub struct Activity {
    /// Messages sent to other nodes, including broadcasts.
    pub messages_sent: u64,
    /// Messages received from other nodes, including broadcasts.
    pub messages_received: u64,
    /// Calls made, except forwarded calls of the inspection service.
    pub calls_made: u64,
    /// Calls handled, except calls of the inspection service.
    pub calls_handled: u64,
    /// Sum of failed calls, calls rejected because of a limit, undecodable and undeliverable messages, panics, and lost
    /// sessions. Forwarded calls of the inspection service are not included.
    pub errors: u64,
    /// Current number of unread messages in all mailboxes.
    pub unread_messages: u64,
    /// Current number of operations that wait for credit or buffer space.
    pub blocked: u64,
}

/// A session of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(crate = crate, tag = "distribute.inspection.session")]
#[non_exhaustive]
pub struct SessionInfo {
    /// The other node.
    pub peer: NodeId,
    /// State of the peer in the view of the node. `None` if it is not a member.
    pub state: Option<MemberState>,
    /// Address of the peer. `None` without a connection, like the following three fields.
    pub address: Option<SocketAddr>,
    /// Smoothed round-trip time.
    pub rtt: Option<Duration>,
    /// Maximum size of a UDP payload on the path, in bytes.
    pub mtu: Option<u16>,
    /// Time since the node last received data on the connection.
    pub silent_for: Option<Duration>,
    /// UDP packets sent on the connection.
    pub packets_sent: u64,
    /// Sent packets that QUIC considers lost.
    pub packets_lost: u64,
    /// Bytes sent on the connection.
    pub bytes_sent: u64,
    /// Bytes received on the connection.
    pub bytes_received: u64,
    /// Messages sent in the session, including broadcasts.
    pub messages_sent: u64,
    /// Messages received in the session, including broadcasts.
    pub messages_received: u64,
    /// Requests of calls sent in the session.
    pub requests_sent: u64,
    /// Requests of calls received in the session.
    pub requests_received: u64,
    /// Operations that wait for credit or buffer space.
    pub blocked: u64,
    /// Bytes that are accepted for sending and not written yet.
    pub send_buffer: u64,
    /// Bytes of unread messages from the peer.
    pub unread: u64,
    /// Calls to the peer that wait for a response.
    pub pending_calls: u64,
    /// Running handlers for calls from the peer.
    pub handlers: u64,
    /// Member that forwards the packets of a relayed or tunnelled connection: see [`Route`].
    pub relay: Option<NodeName>,
    /// Text of the [`RelayReason`] of the connection. `None` if it is direct, and without a connection.
    pub relay_reason: Option<String>,
    /// Whether the connection is relayed, and the search for a direct path has not finished.
    pub punching: bool,
}

/// The `relay_reason` of a tunnelled connection. Other versions compare it, so it must stay the same.
const TUNNELLED: &str = "the packets take a tunnel instead of UDP";

impl SessionInfo {
    /// Returns whether the connection takes a tunnel. [`relay`](Self::relay) is then the server of the tunnel.
    pub fn is_tunnelled(&self) -> bool {
        self.relay_reason.as_deref() == Some(TUNNELLED)
    }
}

impl From<PeerStats> for SessionInfo {
    fn from(stats: PeerStats) -> Self {
        let PeerStats { id, state, silent_for, traffic, queues, connection, .. } = stats;
        let packets = |count: fn(&crate::api::stats::ConnectionStats) -> u64| connection.as_ref().map_or(0, count);
        let punching = matches!(stats.route, Some(Route::Relayed { reason: RelayReason::Pending, .. }));
        let (relay, relay_reason) = match stats.route {
            Some(Route::Relayed { relay, reason }) => (relay, Some(reason.to_string())),
            Some(Route::Tunnelled { server }) => (Some(server), Some(TUNNELLED.to_owned())),
            Some(Route::Direct) | None => (None, None),
        };
        Self {
            peer: id,
            state,
            address: connection.map(|connection| connection.address),
            rtt: connection.map(|connection| connection.rtt),
            mtu: connection.map(|connection| connection.mtu),
            silent_for,
            packets_sent: packets(|connection| connection.packets_sent),
            packets_lost: packets(|connection| connection.packets_lost),
            bytes_sent: packets(|connection| connection.bytes_sent),
            bytes_received: packets(|connection| connection.bytes_received),
            messages_sent: traffic.sent.messages + traffic.sent.broadcasts,
            messages_received: traffic.received.messages + traffic.received.broadcasts,
            requests_sent: traffic.sent.requests,
            requests_received: traffic.received.requests,
            blocked: queues.blocked,
            send_buffer: queues.send_buffer + queues.large_send_buffer + queues.call_buffer,
            unread: queues.unread,
            pending_calls: stats.pending_calls as u64,
            handlers: stats.handlers as u64,
            relay,
            relay_reason,
            punching,
        }
    }
}

/// A name and its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(crate = crate, tag = "distribute.inspection.name")]
#[non_exhaustive]
pub struct NameInfo {
    /// The name.
    pub name: String,
    /// The mailbox that owns the name.
    pub owner: MailboxId,
    /// Tag of the messages that the mailbox accepts.
    pub tag: String,
    /// Metadata of the registration.
    pub metadata: Bytes,
}

/// The members of a group on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(crate = crate, tag = "distribute.inspection.group")]
#[non_exhaustive]
pub struct GroupInfo {
    /// Name of the group.
    pub name: String,
    /// The node.
    pub node: NodeId,
    /// Number of members on the node.
    pub members: u64,
}

/// An open mailbox of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(crate = crate, tag = "distribute.inspection.mailbox")]
#[non_exhaustive]
pub struct MailboxInfo {
    /// Id of the mailbox.
    pub id: MailboxId,
    /// Tag of the messages that it accepts.
    pub tag: String,
    /// Number of unread messages.
    pub unread: u64,
    /// Type of the actor that reads the mailbox, as the compiler names it. `None` if no actor does.
    pub actor: Option<String>,
}

/// An election that is open on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(crate = crate, tag = "distribute.inspection.election")]
#[non_exhaustive]
pub struct ElectionInfo {
    /// Name of the election.
    pub name: String,
    /// The voters.
    pub voters: Vec<NodeName>,
    /// Whether the node is a voter.
    pub voter: bool,
    /// The leader, as far as the node knows.
    pub leader: Option<NodeName>,
    /// Fencing token of the leader.
    pub token: Option<FencingToken>,
}

impl MessageTrait for Member {
    const TAG: &'static str = "distribute.inspection.member";
    const VERSION: u32 = 1;
}

impl MessageTrait for MethodStats {
    const TAG: &'static str = "distribute.inspection.method";
    const VERSION: u32 = 1;
}

impl MessageTrait for RecentEvent {
    const TAG: &'static str = "distribute.inspection.event";
    const VERSION: u32 = 1;
}
