//! Settings of connections, their handshakes, relays and QUIC.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::check::{KIB, MIB, check, check_count, check_time};
use super::duration;
use crate::error::ConfigError;

/// Settings of connections: dialling, liveness and limits for slow peers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ConnectionConfig {
    /// Time limit for the TLS handshake of an incoming connection. Default 5 s. It bounds how long unauthenticated
    /// peers can hold resources.
    #[serde(with = "duration")]
    pub handshake_timeout: Duration,
    /// Time limit for the HELLO exchange after the TLS handshake, on both sides. Default 5 s.
    #[serde(with = "duration")]
    pub hello_timeout: Duration,
    /// Delay after the first failed connection attempt. Default 100 ms. The delay doubles with each further failure,
    /// and is reduced at random by up to half.
    #[serde(with = "duration")]
    pub min_backoff: Duration,
    /// Maximum delay between connection attempts to one peer. Default 5 s.
    #[serde(with = "duration")]
    pub max_backoff: Duration,
    /// Time without data from the peer after which a ping is sent, while something is outstanding on the connection.
    /// Default 3 s. While a pong or an acknowledgement is overdue, pings are six times as frequent. A connection therefore
    /// resumes within about half a second after an outage, by default.
    #[serde(with = "duration")]
    pub ping_interval: Duration,
    /// Interval of pings between a node that cannot be dialled and its relays. Default 20 s. The node closes its other
    /// connections after the same time without use, and they are reopened when they are needed.
    /// This is below the common mapping timeouts of NATs (RFC 4787 requires two minutes, many use 30 s).
    #[serde(with = "duration")]
    pub keep_alive_interval: Duration,
    /// Time without any response after which a connection with outstanding data counts as lost. Default 10 s. A shorter
    /// time detects a dead peer sooner, but also ends sessions after shorter network interruptions.
    #[serde(with = "duration")]
    pub liveness_timeout: Duration,
    /// Time within which the older generation of a node name must respond before a new node with that name replaces it.
    /// Default 1 s. On a long path it gets 1.5 round trips, up to half of [`hello_timeout`](Self::hello_timeout). If its
    /// connection closes gracefully during the check, it is dialled and gets this time again.
    #[serde(with = "duration")]
    pub generation_check_timeout: Duration,
    /// Interval at which the certificates of all connections are checked again for expiry and trust. Default 1 h. A
    /// connection may outlive the certificate of its peer by this time. A change of the trust settings triggers the
    /// check at once.
    #[serde(with = "duration")]
    pub trust_recheck_interval: Duration,
    /// Number of peers whose session counters are remembered. Default 32768; at least `max_sessions`.
    pub max_known_peers: usize,
    /// Time within which an incomplete frame must grow by 1 KiB or be completed, and within which a closing connection
    /// must transfer 16 KiB or be closed. Default 30 s. It bounds how long a slow peer can hold a buffer or a
    /// connection.
    ///
    /// For frames and new streams, the time starts again if the connection has delivered 64 KiB on other streams.
    #[serde(with = "duration")]
    pub frame_timeout: Duration,
    /// Time within which a new stream must send its type. Default 10 s.
    #[serde(with = "duration")]
    pub stream_timeout: Duration,
}

impl Default for ConnectionConfig {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(5),
            hello_timeout: Duration::from_secs(5),
            min_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(5),
            ping_interval: Duration::from_secs(3),
            keep_alive_interval: Duration::from_secs(20),
            liveness_timeout: Duration::from_secs(10),
            generation_check_timeout: Duration::from_secs(1),
            trust_recheck_interval: Duration::from_hours(1),
            max_known_peers: 32 * 1024,
            frame_timeout: Duration::from_secs(30),
            stream_timeout: Duration::from_secs(10),
        }
    }
}

impl ConnectionConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_time(self.handshake_timeout, "connection.handshake_timeout")?;
        check_time(self.hello_timeout, "connection.hello_timeout")?;
        check_time(self.min_backoff, "connection.min_backoff")?;
        check_time(self.max_backoff, "connection.max_backoff")?;
        check(
            self.max_backoff >= self.min_backoff,
            "connection.max_backoff",
            "must not be below connection.min_backoff",
        )?;
        check_time(self.ping_interval, "connection.ping_interval")?;
        check_time(self.keep_alive_interval, "connection.keep_alive_interval")?;
        check_time(self.liveness_timeout, "connection.liveness_timeout")?;
        check(
            self.liveness_timeout > self.ping_interval,
            "connection.liveness_timeout",
            "must be above connection.ping_interval",
        )?;
        check_time(self.generation_check_timeout, "connection.generation_check_timeout")?;
        check_time(self.trust_recheck_interval, "connection.trust_recheck_interval")?;
        check(
            self.trust_recheck_interval >= Duration::from_secs(1),
            "connection.trust_recheck_interval",
            "must be at least 1 s",
        )?;
        check_time(self.frame_timeout, "connection.frame_timeout")?;
        check_time(self.stream_timeout, "connection.stream_timeout")
    }
}

/// Limits for incoming connections whose peers are not authenticated yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AdmissionConfig {
    /// Maximum number of concurrent incoming handshakes. Further connections are rejected. Default 128, which takes
    /// about 3.5 MiB.
    ///
    /// When a quarter of them are in use, new peers must first validate their address, which costs a round trip. A
    /// source (an IPv4 address or a /64 network of IPv6) with ten rejected handshakes within ten seconds is ignored for
    /// ten seconds, unless it is the address of a known member.
    /// [`NodeStats::admission`](crate::stats::NodeStats::admission) counts the results.
    pub max_handshakes: usize,
    /// Number of additional handshakes that are reserved for the addresses of known members. Default 32. Without them,
    /// a flood of unauthenticated connections keeps members from reconnecting.
    pub reserved_handshakes: usize,
    /// Maximum number of incoming connection attempts that wait to be processed. Default 256. QUIC drops the packets of
    /// further attempts.
    pub max_incoming: usize,
    /// Maximum number of buffered bytes per waiting connection attempt. Default 16 KiB.
    pub incoming_buffer_size: usize,
    /// Maximum number of buffered bytes of all waiting connection attempts. Default 4 MiB. See
    /// [`incoming_buffer_size`](Self::incoming_buffer_size).
    pub total_incoming_buffer_size: usize,
}

impl Default for AdmissionConfig {
    fn default() -> Self {
        Self {
            max_handshakes: 128,
            reserved_handshakes: 32,
            max_incoming: 256,
            incoming_buffer_size: 16 * KIB,
            total_incoming_buffer_size: 4 * MIB,
        }
    }
}

impl AdmissionConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_count(self.max_handshakes, "admission.max_handshakes")?;
        check_count(self.max_incoming, "admission.max_incoming")?;
        check(
            self.incoming_buffer_size >= 1500,
            "admission.incoming_buffer_size",
            "must hold a packet, which has up to 1500 bytes",
        )?;
        check(
            self.total_incoming_buffer_size >= self.incoming_buffer_size,
            "admission.total_incoming_buffer_size",
            "must not be below admission.incoming_buffer_size",
        )
    }
}

/// Connections between nodes that cannot reach each other directly.
///
/// Two nodes behind NATs are connected through a *relay*, a member that both can reach. Then they try to open a direct
/// connection, which works with most home routers. Sessions move from one connection to the other without losing
/// anything.
///
/// A relay learns which nodes communicate, when, and how much. The traffic is encrypted between the two nodes. If a
/// cookie is the only authentication, a malicious relay can nevertheless read and change it, because each member can
/// create a certificate for any name. Certificates of a PKI prevent this.
///
/// # Nodes behind NATs
/// A NAT passes incoming packets only from addresses to which its node has sent. To open both NATs, two nodes therefore
/// dial each other at the same moment, which is called *hole punching*. The result depends on the networks:
///
/// | situation | connection |
/// |---|---|
/// | One of the nodes can be dialled. | It is direct. |
/// | Both are behind NATs or firewalls. | It starts through a relay, and becomes direct within a second if the NATs allow it. |
/// | Both are behind the same NAT. | It starts through a relay, and becomes direct between their private addresses. |
/// | One NAT uses another port for each destination, as in many company networks and mobile networks. This is a *hard* NAT. | It stays on a relay. |
///
/// [`PeerStats::route`](crate::stats::PeerStats::route) shows whether a connection is direct, and the reason if it is
/// not. A direct connection is faster, and costs the relay nothing. To get one despite a hard NAT, forward a UDP port
/// to one of the nodes, use the public address in its name, and do not make it outbound-only.
///
/// Sessions continue when a relay fails, and when a NAT changes its public address. If the direct path between two NATs
/// fails, its packets pass through a relay within a few seconds, and a relayed connection replaces it if the failure
/// lasts. Without a working relay, the session ends after [`liveness_timeout`](ConnectionConfig::liveness_timeout), and
/// the next call starts a new one. If the only member that can be dialled restarts, the other nodes reach each other
/// again within [`reconnect_interval`](crate::config::MembershipConfig::reconnect_interval).
///
/// # When a direct path fails
/// A firewall rule or a missing route can separate two members that both reach a third one, in one direction or in
/// both. The third member then relays their packets. Their calls wait for 1 to 2 s and about 15 round trips, but their
/// session continues. They try a direct connection again every 10 s. Packets pass through at most one relay.
///
/// A path also counts as failed if it loses more than 80 % of the data, for example because its MTU has become too
/// small. This takes a few seconds longer to notice.
///
/// A relay is slower and has a limited rate, so you should repair the path. From about 10 s after the failure:
/// - Calls to a group prefer the members with a direct path.
/// - The node that cannot dial its peer reports [`HealthIssue::Relayed`](crate::membership::HealthIssue::Relayed), and
///   logs `member reachable only through a relay` with the error.
/// - `distribute doctor` reports the two nodes as an `unreachable-pair`.
///
/// A firewall between two members is therefore no access control. Use an [allow list](crate::node::NodeBuilder::allow)
/// or a [blocked key](crate::trust::Trust), which also apply through a relay.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RelayConfig {
    /// Maximum number of bytes per second that this node forwards for one member. Default 4 MiB. Packets beyond the
    /// limit are dropped, and the two nodes adapt to it as to a slow network.
    ///
    /// Keep it below the bandwidth of your slowest site. Otherwise one member can fill the network of that site, and delay
    /// the calls of others.
    pub max_rate_per_member: u64,
    /// Maximum number of bytes per second that this node forwards for all members. Default 32 MiB. With 0, this node
    /// forwards nothing. Nodes that cannot be dialled never do. At the limit, each host gets at least an equal share.
    pub max_rate: u64,
    /// Maximum number of members for which this node forwards packets at the same time. Default 256. Further members
    /// use other relays.
    pub max_connections: usize,
    /// Whether this node tries to replace relayed connections by direct ones. Default true. This sends a few packets to
    /// addresses that the peer reports.
    pub hole_punching: bool,
    /// Maximum number of authenticated tunnels that this node serves, with the feature `tunnel`. Default 256. Each takes two
    /// file descriptors. Further nodes get [`PeerOverloaded`](crate::error::ConnectError::PeerOverloaded), and try again. The
    /// rates above do not apply to tunnels.
    pub max_tunnels: usize,
    /// Whether a node with a tunnel keeps all connections in it, even if UDP works. Default false. Set it if the network
    /// throttles UDP, or forbids attempts with it.
    pub tunnel_only: bool,
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            max_rate_per_member: 4 * MIB as u64,
            max_rate: 32 * MIB as u64,
            max_connections: 256,
            hole_punching: true,
            max_tunnels: 256,
            tunnel_only: false,
        }
    }
}

impl RelayConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check(self.max_rate_per_member > 0, "relay.max_rate_per_member", "must be above 0")?;
        check_count(self.max_tunnels, "relay.max_tunnels")?;
        check_count(self.max_connections, "relay.max_connections")
    }
}

/// Algorithm that adapts the rate of a connection to its path. It applies to the data that this node sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CongestionControl {
    /// CUBIC that does not take random loss for congestion, unless the path has a standing queue. This is the default.
    ///
    /// It shares a congested path with TCP about equally at a round trip of 40 ms, and gets the smaller share at
    /// 150 ms. Behind a rate limit that drops packets without queueing them, it takes more than TCP. Choose
    /// [`Cubic`](Self::Cubic) if that matters.
    ///
    /// Most of the following figures come from a simulated network:
    /// - **Random loss** of up to 5 % costs less than a tenth of the rate of a transfer of 100 Mbit/s at a round trip of
    ///   40 ms. At 1 Gbit/s and 150 ms, a loss of 1 % already costs more than half of the rate.
    /// - **Reordered packets** add to the random loss only if they are late by more than 37.5 % of a round trip, or by
    ///   more than 128 packets.
    /// - **Jitter** of 5 ms hardly slows a transfer of 100 Mbit/s. At 1 Gbit/s it costs most of the rate, because
    ///   packets arrive more than 128 packets late. Jitter also hides a short queue, so a node takes more than TCP on a
    ///   path with such a queue.
    ///
    /// A transfer also makes room for other work. While small calls run on the same connection, they overtake its data,
    /// and the transfer keeps the queue of the network short. This includes calls to mailboxes, but no plain messages. A
    /// transfer also slows down to empty a very long queue. Neither helps if other traffic fills the queue.
    #[default]
    LossTolerant,
    /// Plain CUBIC (RFC 9438), the default of TCP on most systems. It treats each lost packet as congestion.
    Cubic,
}

/// Parameters of the QUIC transport.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct QuicConfig {
    /// Number of message streams per connection. Small messages are distributed over them by mailbox. Default 8, at
    /// most 16. If there are several, one is for messages up to 4 KiB that overtake the backlog of other mailboxes.
    pub message_streams: usize,
    /// Number of streams per connection that carry requests and responses up to 4 KiB. Default 1, at most 8. Other
    /// small ones share one more stream.
    ///
    /// With more streams, fewer calls share a packet. A long path with loss needs no higher value: overlapping calls get up
    /// to 16 further streams there.
    ///
    /// A lost packet therefore delays only a few other calls. Each streaming call has a stream of its own.
    pub call_streams: usize,
    /// Number of large messages that are passed to QUIC concurrently on one connection. The same number applies to
    /// large requests and responses. Default 4, at most 8. It applies to the sizes between two powers of two. The
    /// number in flight follows the path. Messages of such sizes to one mailbox are passed one after the other.
    pub large_message_streams: usize,
    /// Idle timeout of QUIC, a fallback for the liveness checks of this library. Default 90 s.
    #[serde(with = "duration")]
    pub idle_timeout: Duration,
    /// Number of concurrent streams that a peer may open after its HELLO. Default 64. Each takes about 66 bytes per
    /// connection from the start. A connection whose receive window has grown allows one stream for each 64 KiB of
    /// it, if that is more.
    pub max_streams: u32,
    /// Maximum receive window of a stream, in bytes. Default 32 MiB, the data in flight at 1 Gbit/s and 268 ms.
    /// All streams share the window of their connection: see [`send_window`](Self::send_window).
    pub stream_window: u32,
    /// Maximum number of unacknowledged bytes that this node sends on one connection, and maximum receive window of a
    /// connection. Default 64 MiB.
    ///
    /// Both start at 256 KiB or less, and follow the amount of data that the path carries in a round trip. They take their
    /// memory from [budgets](crate::config::FlowControlConfig::large_message_budget) of the node.
    ///
    /// QUIC cannot take back the window of a peer that sends nothing. If another connection lacks that memory, the node
    /// therefore closes the idle connection, and its session continues. Only a
    /// [hidden](crate::node::NodeBuilder::hidden) node keeps its window until it disconnects.
    pub send_window: u32,
    /// Buffer for received datagrams, in bytes per connection. Default 64 KiB.
    pub datagram_buffer_size: usize,
    /// Maximum UDP payload that path MTU discovery tries, in bytes. Default 6500, which is also the maximum: with
    /// segmentation offload, ten segments must fit in 64 KiB. On Linux, the search ends at the MTU of the interface.
    /// If the system does not report that MTU, as on macOS and Windows, the search ends at 1452.
    /// The setting does not apply between nodes on one machine.
    ///
    /// Large packets save CPU time. A node remembers the size for a host if it is the maximum or the size for Ethernet.
    /// Otherwise each connection searches again, which sends up to 40 kB. If the path stops carrying large packets, the
    /// connection falls back to 1200 bytes, and the next connection searches again.
    /// [`ConnectionStats::mtu`](crate::stats::ConnectionStats::mtu) has the current size.
    pub max_mtu: u16,
    /// Congestion control between hosts. Default [`CongestionControl::LossTolerant`].
    /// With [`CongestionControl::Cubic`], short paths also keep the standard rate of acknowledgements, even within a host.
    pub congestion_control: CongestionControl,
}

impl Default for QuicConfig {
    fn default() -> Self {
        Self {
            message_streams: 8,
            call_streams: 1,
            large_message_streams: 4,
            idle_timeout: Duration::from_secs(90),
            max_streams: 64,
            stream_window: 32 * MIB as u32,
            send_window: 64 * MIB as u32,
            datagram_buffer_size: 64 * KIB,
            max_mtu: 6500,
            congestion_control: CongestionControl::default(),
        }
    }
}

impl QuicConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_time(self.idle_timeout, "quic.idle_timeout")?;
        check(self.max_streams >= 48, "quic.max_streams", "must be at least 48: message, call and control streams")?;
        check((1200..=6500).contains(&self.max_mtu), "quic.max_mtu", "must be between 1200 and 6500")?;
        check((1..=16).contains(&self.message_streams), "quic.message_streams", "must be between 1 and 16")?;
        check((1..=8).contains(&self.call_streams), "quic.call_streams", "must be between 1 and 8")?;
        check((1..=8).contains(&self.large_message_streams), "quic.large_message_streams", "must be between 1 and 8")
    }
}
