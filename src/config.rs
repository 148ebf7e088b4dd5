//! Settings of a node by subject. [`Config`](crate::Config) contains one struct of each kind.
//!
//! ```
//! use distribute::Config;
//!
//! let mut config = Config::wan();
//! config.membership.indirect_probes = 5;
//! config.rpc.max_handlers_per_peer = 512;
//! assert!(config.validate().is_ok());
//! ```

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::error::ConfigError;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// Maximum duration of all settings. It keeps sums of durations from overflowing.
pub(crate) const LONGEST: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Returns an error for `field` unless the rule holds.
pub(crate) fn check(is_valid: bool, field: &'static str, rule: &'static str) -> Result<(), ConfigError> {
    if is_valid { Ok(()) } else { Err(ConfigError::new(field, rule)) }
}

/// Checks a duration that must not be zero.
pub(crate) fn check_time(time: Duration, field: &'static str) -> Result<(), ConfigError> {
    check(!time.is_zero(), field, "must be above zero")?;
    check(time <= LONGEST, field, "must not be above a year")
}

/// Checks that a number is above zero.
pub(crate) fn check_count(count: usize, field: &'static str) -> Result<(), ConfigError> {
    check(count > 0, field, "must be above zero")
}

/// Valid sizes of windows that have no other limit.
const WINDOW_SIZES: RangeInclusive<usize> = KIB..=1 << 30;
/// Valid sizes of buffers. A semaphore cannot count to `usize::MAX`.
const BUFFER_SIZES: RangeInclusive<u64> = 1..=1 << 40;

/// Settings of connections: dialling, liveness and limits for slow peers.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ConnectionConfig {
    /// Time limit for the TLS handshake of an incoming connection. Default 5 s. It bounds how long unauthenticated
    /// peers can hold resources.
    pub handshake_timeout: Duration,
    /// Time limit for the HELLO exchange after the TLS handshake, on both sides. Default 5 s.
    pub hello_timeout: Duration,
    /// Delay after the first failed connection attempt. Default 100 ms. The delay doubles with each further failure,
    /// and is reduced at random by up to half.
    pub min_backoff: Duration,
    /// Maximum delay between connection attempts to one peer. Default 5 s.
    pub max_backoff: Duration,
    /// Time without data from the peer after which a ping is sent, while something is outstanding on the connection.
    /// Default 3 s. An unanswered ping is repeated at a sixth of this interval.
    pub ping_interval: Duration,
    /// Interval of pings between a node that cannot be dialled and its relays. Default 20 s. The node closes its other
    /// connections after the same time without use, and they are reopened when they are needed.
    /// This is below the common mapping timeouts of NATs (RFC 4787 requires two minutes, many use 30 s).
    pub keep_alive_interval: Duration,
    /// Time without any response after which a connection with outstanding data counts as lost. Default 10 s. A shorter
    /// time detects a dead peer sooner, but also ends sessions after shorter network interruptions.
    pub liveness_timeout: Duration,
    /// Time within which the older generation of a node name must respond before a new node with that name replaces it.
    /// Default 1 s. If its connection closes gracefully during the check, it is dialled and gets this time again.
    pub generation_check_timeout: Duration,
    /// Interval at which the certificates of all connections are checked again for expiry and trust. Default 1 h. A
    /// connection may outlive the certificate of its peer by this time. A change of the trust settings triggers the
    /// check at once.
    pub trust_recheck_interval: Duration,
    /// Number of peers whose session counters are remembered. Default 32768; at least `max_sessions`.
    pub max_known_peers: usize,
    /// Time within which an incomplete frame must grow by 1 KiB or be completed, and within which a closing connection
    /// must transfer 16 KiB or be closed. Default 30 s. It bounds how long a slow peer can hold a buffer or a
    /// connection.
    pub frame_timeout: Duration,
    /// Time within which a new stream must send its type. Default 10 s.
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
            trust_recheck_interval: Duration::from_secs(60 * 60),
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
#[derive(Clone, Debug, PartialEq)]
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

/// Flow control and buffers of messages.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct FlowControlConfig {
    /// Size in bytes from which a message, request or response is sent on a QUIC stream of its own, so that it does not
    /// delay smaller ones. Default 64 KiB.
    pub large_message_size: usize,
    /// Initial window of a flow: the number of bytes that one peer may send to one mailbox before the mailbox reads.
    /// Default 32 KiB.
    ///
    /// Each message counts as its body plus 128 bytes. The window grows automatically while the mailbox keeps up with
    /// its senders. A message that is larger than the window waits for credit first.
    pub initial_window: usize,
    /// Maximum window of a flow, in bytes. Default 4 MiB, which allows 320 Mbit/s at a round trip of 100 ms. The total
    /// of all windows is limited by [`window_budget_per_peer`](Self::window_budget_per_peer) and
    /// [`window_budget`](Self::window_budget).
    pub max_window: usize,
    /// Maximum number of mailboxes of this node to which one session may send. Default 8192.
    ///
    /// Together with the initial window, this limits the unread messages of one peer to 256 MiB. At the limit, the
    /// peer's send to another mailbox fails with [`TooManyMailboxes`](crate::error::SendError::TooManyMailboxes) until
    /// one of the mailboxes closes.
    pub max_mailboxes_per_peer: usize,
    /// Number of bytes by which all windows of one peer may grow in total. Default 32 MiB. One mailbox gets at most an
    /// eighth of the free budget, so mailboxes that are no longer read leave a part for others.
    pub window_budget_per_peer: usize,
    /// Number of bytes by which the windows of all peers may grow in total. Default 256 MiB.
    pub window_budget: usize,
    /// Memory for messages of one peer that are larger than their window, in bytes. Default 32 MiB. Further messages
    /// wait until memory is free. One message may exceed the budget. Incomplete frames of the peer may take the same
    /// amount again.
    pub large_message_budget_per_peer: usize,
    /// Memory for messages of all peers that are larger than their window, received or granted, in bytes. Default
    /// 256 MiB.
    ///
    /// Six more budgets have this size: incomplete frames above 64 KiB; data that QUIC buffers while such a frame waits
    /// for memory; smaller incomplete frames together with messages that wait for an earlier one; declared types and
    /// methods; unread frames about names and groups; and the receive windows of all QUIC connections. Peers at one
    /// address get at most half of each.
    ///
    /// In addition, each connection may hold about 200 KiB: a window of 64 KiB, 1 KiB on each stream, and
    /// [`quic.datagram_buffer_size`](crate::config::QuicConfig::datagram_buffer_size). A host with 1000 connections may
    /// therefore use 200 MB more. Each session may also queue 1 MiB about names and groups, and hold 1 MiB of messages
    /// that wait for an earlier one.
    pub large_message_budget: usize,
    /// Send buffer per peer for small messages, in bytes. Small requests and responses have another one of the same
    /// size. Default 1 MiB.
    pub send_buffer_size: usize,
    /// Send buffer per peer for large messages, in bytes. Large requests and responses have another one of the same
    /// size. Default 4 MiB. Data counts until the peer's QUIC implementation has received it. One message always fits.
    pub large_send_buffer_size: usize,
    /// Capacity of a mailbox for messages from its own node, in bytes as counted by
    /// [`Message::heap_size`](crate::Message::heap_size). Default 16 MiB. One message always fits.
    pub mailbox_capacity_bytes: usize,
}

impl Default for FlowControlConfig {
    fn default() -> Self {
        Self {
            large_message_size: 64 * KIB,
            initial_window: 32 * KIB,
            max_window: 4 * MIB,
            max_mailboxes_per_peer: 8 * 1024,
            window_budget_per_peer: 32 * MIB,
            window_budget: 256 * MIB,
            large_message_budget_per_peer: 32 * MIB,
            large_message_budget: 256 * MIB,
            send_buffer_size: MIB,
            large_send_buffer_size: 4 * MIB,
            mailbox_capacity_bytes: 16 * MIB,
        }
    }
}

impl FlowControlConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_count(self.large_message_size, "flow_control.large_message_size")?;
        check(
            WINDOW_SIZES.contains(&self.initial_window),
            "flow_control.initial_window",
            "must be between 1 KiB and 1 GiB",
        )?;
        check(
            (self.initial_window..=1 << 30).contains(&self.max_window),
            "flow_control.max_window",
            "must be between flow_control.initial_window and 1 GiB",
        )?;
        check(
            (1..=u32::MAX as usize).contains(&self.max_mailboxes_per_peer),
            "flow_control.max_mailboxes_per_peer",
            "must be between 1 and 2^32 - 1",
        )?;
        check(
            self.window_budget >= self.window_budget_per_peer,
            "flow_control.window_budget",
            "must not be below flow_control.window_budget_per_peer",
        )?;
        check(
            self.large_message_budget_per_peer as u64 <= 1 << 40,
            "flow_control.large_message_budget_per_peer",
            "must not be above 2^40",
        )?;
        check(
            self.large_message_budget >= self.large_message_budget_per_peer,
            "flow_control.large_message_budget",
            "must not be below flow_control.large_message_budget_per_peer",
        )?;
        for (size, field) in [
            (self.send_buffer_size, "flow_control.send_buffer_size"),
            (self.large_send_buffer_size, "flow_control.large_send_buffer_size"),
        ] {
            check(BUFFER_SIZES.contains(&(size as u64)), field, "must be between 1 and 2^40")?;
        }
        check(
            (1..=1 << 31).contains(&self.mailbox_capacity_bytes),
            "flow_control.mailbox_capacity_bytes",
            "must be between 1 byte and 2 GiB",
        )
    }
}

/// Limits for calls and handlers.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct RpcConfig {
    /// Maximum number of concurrent handlers for one peer. Default 2048, so that a single peer cannot use all of them.
    pub max_handlers_per_peer: usize,
    /// Memory for the requests of all running handlers, in bytes. Default 64 MiB. At the limit, calls fail with
    /// `Overloaded`. One request always fits.
    pub max_request_bytes: usize,
    /// Memory for the requests of the running handlers of one peer, in bytes. Default 32 MiB. One request always fits.
    pub max_request_bytes_per_peer: usize,
    /// Maximum number of pending calls to one peer, and of pending requests to mailboxes of all nodes. Default 16384.
    /// Further calls fail with `Overloaded` before they are sent.
    pub max_pending_calls: usize,
    /// Number of bytes that the handler of a streaming call may send before the caller reads. Default 256 KiB.
    ///
    /// Each streamed response counts as its body plus 64 bytes, and one response may exceed the window. A larger window
    /// increases throughput on connections with high latency. The caller may have to buffer this amount for each stream
    /// that it does not read.
    pub stream_window: usize,
}

impl Default for RpcConfig {
    fn default() -> Self {
        Self {
            max_handlers_per_peer: 2048,
            max_request_bytes: 64 * MIB,
            max_request_bytes_per_peer: 32 * MIB,
            max_pending_calls: 16 * 1024,
            stream_window: 256 * KIB,
        }
    }
}

impl RpcConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_count(self.max_handlers_per_peer, "rpc.max_handlers_per_peer")?;
        check_count(self.max_request_bytes, "rpc.max_request_bytes")?;
        check_count(self.max_request_bytes_per_peer, "rpc.max_request_bytes_per_peer")?;
        check_count(self.max_pending_calls, "rpc.max_pending_calls")?;
        check(WINDOW_SIZES.contains(&self.stream_window), "rpc.stream_window", "must be between 1 KiB and 1 GiB")
    }
}

/// Parameters of the membership protocol (SWIM with Lifeguard) and of gossip. Names and defaults follow memberlist
/// where it has the setting.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct MembershipConfig {
    /// Interval between probes. Each probe checks one member, and all members are probed in turn. Default 1 s, as in
    /// memberlist.
    ///
    /// A crash is detected after 1.6 intervals on average, independent of the size of the cluster (SWIM, section 3.1).
    /// The member is declared dead when the suspicion times out. A shorter interval detects crashes sooner and costs
    /// proportionally more packets. If it is too short for busy nodes, live members are suspected.
    pub probe_interval: Duration,
    /// Time within which a member must respond to a probe before other members are asked to probe it. Default 500 ms,
    /// as in memberlist.
    ///
    /// It must be below `probe_interval`, because the indirect probes use the rest of the interval. It should be longer
    /// than the round trip between the most distant members, or every probe becomes indirect.
    pub probe_timeout: Duration,
    /// Additional timeout of a probe that has to connect first. Default 1 s, the time of the first retransmission of a
    /// lost handshake packet (RFC 9002, section 6.2.2). If it is too short, members without a connection are suspected
    /// when a packet is lost.
    pub dial_allowance: Duration,
    /// Number of members that are asked for an indirect probe. Default 3, as in the analysis of the SWIM paper and in
    /// memberlist; at most 32. With 0, every lost packet causes a suspicion. With a high number, a failed switch causes
    /// a burst of probes.
    pub indirect_probes: usize,
    /// Maximum health score of this node. Default 7, as in memberlist (the Lifeguard paper uses 8); at most 100.
    ///
    /// The score rises when the node's own probes fail or when the node is suspected itself. Its probes take `score +
    /// 1` times as long. 0 disables the score, and a node that is short of CPU time then suspects healthy members.
    pub max_health_score: u32,
    /// Minimum suspicion timeout, in probe intervals. With more than ten members it is multiplied by the decimal
    /// logarithm of their number. Default 4, between 1 and 100.
    ///
    /// The default gives 4 s for up to ten members and 12 s for a thousand. It is the value of memberlist (the
    /// Lifeguard paper measured 5). A lower value declares dead members sooner, but also more live ones: in the paper,
    /// 2 causes seven times the false positives of 5, in 57 % of the time.
    pub suspicion_multiplier: u32,
    /// Maximum suspicion timeout, as a multiple of the minimum. Default 6, as in the Lifeguard paper; between 1
    /// and 100.
    ///
    /// A suspicion starts with the maximum timeout, and each confirmation by another member shortens it. A death that
    /// only one node has noticed therefore takes the maximum time. With 1, a single suspicion counts as much as
    /// several.
    pub max_suspicion_multiplier: u32,
    /// Number of confirmations that shorten a suspicion to its minimum timeout. Default 2, which is
    /// `suspicion_multiplier` minus 2, as in memberlist (the Lifeguard paper uses 3); at most 32. A higher number gives
    /// more time to members that only a few others cannot reach. 0 disables the extension of the timeout.
    pub suspicion_confirmations: usize,
    /// Number of times that a node retransmits an update, multiplied by the decimal logarithm of the number of members,
    /// rounded up. Default 4, as in memberlist; between 1 and 100.
    ///
    /// With a lower value, gossip misses members more often, and they receive the update only with the next sync (see
    /// `sync_interval`). A higher value costs more packets, but only while there are updates.
    pub retransmit_multiplier: u32,
    /// Interval at which a node sends updates to other members, in addition to the updates on probes. Default 200 ms,
    /// as in memberlist. An update reaches a thousand members within a second. Without updates, nothing is sent.
    pub gossip_interval: Duration,
    /// Number of members that receive updates in each gossip interval. Default 3, as in memberlist; between 1 and 32.
    pub gossip_fanout: usize,
    /// Time for which dead members still receive updates. Default 30 s, as in memberlist; not above `dead_retention`.
    /// This is how a member that was falsely declared dead learns of it and refutes it. After this time, only
    /// `reconnect_interval` finds the member again.
    pub gossip_to_dead_time: Duration,
    /// Interval at which a node syncs its complete membership state with another member. Default 30 s, as in
    /// memberlist. A sync repairs what gossip missed. It costs one packet if there is no difference.
    pub sync_interval: Duration,
    /// Interval at which dead members are dialled, in case they were only disconnected. Default 10 s (Serf uses 30 s).
    ///
    /// About three live members dial each dead one per interval. A node that sees no other member also tries its seeds
    /// and discovery at this interval (see [`NodeBuilder::join`](crate::node::NodeBuilder::join)). After a partition,
    /// all members see each other after about this time, and at most 15 s later with the default settings.
    pub reconnect_interval: Duration,
    /// Time for which dead members and members that left are remembered. Default 10 min.
    ///
    /// If it is too short, an old update makes a dead member appear alive again. It must therefore be at least the
    /// longest suspicion timeout in a cluster of `max_members`, plus two `sync_interval`. Up to 256 forgotten dead
    /// members are still dialled, eight per `reconnect_interval`, so that longer partitions heal too.
    pub dead_retention: Duration,
    /// Number of members to which a node that cannot be dialled keeps connections open, its relays. Default 3, between 1
    /// and 64. All members can tell which ones these are, and reach the node through them.
    /// Other members probe the node through them. With one, the failure of that member looks like the death of the node.
    pub kept_connections: usize,
    /// Maximum number of known members, including dead ones that are still remembered. Default 16384, between 2 and
    /// 2^18. The name, addresses and metadata of a member take at most 1 KiB, plus the overhead of the tables.
    ///
    /// In a full list, a node that connects replaces a dead member, or else a member without a session. If all members
    /// have sessions, the connection fails with [`MemberListFull`](crate::error::ConnectError::MemberListFull), and the
    /// new node does not become ready. Neither does a node whose own limit is below the size of the cluster.
    pub max_members: usize,
    /// Maximum number of own publications that wait to be sent, and of publications of all members that are being
    /// distributed. Default 256, between 1 and 65536. Each takes at most 1 KiB. At the limit, publishing fails with
    /// [`Full`](crate::error::SendError::Full), and publications of other members are dropped and counted.
    pub max_publications: usize,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self {
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            dial_allowance: Duration::from_secs(1),
            indirect_probes: 3,
            max_health_score: 7,
            suspicion_multiplier: 4,
            max_suspicion_multiplier: 6,
            suspicion_confirmations: 2,
            retransmit_multiplier: 4,
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 3,
            gossip_to_dead_time: Duration::from_secs(30),
            sync_interval: Duration::from_secs(30),
            reconnect_interval: Duration::from_secs(10),
            dead_retention: Duration::from_secs(10 * 60),
            kept_connections: 3,
            max_members: 16 * 1024,
            max_publications: 256,
        }
    }
}

impl MembershipConfig {
    /// Returns the longest suspicion timeout in a cluster of `max_members`, before rounding.
    fn longest_suspicion(&self) -> Duration {
        let scale = (self.max_members as f64).log10().max(1.0);
        let multiplier = f64::from(self.suspicion_multiplier) * f64::from(self.max_suspicion_multiplier);
        self.probe_interval.mul_f64(scale * multiplier)
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_time(self.probe_interval, "membership.probe_interval")?;
        check_time(self.probe_timeout, "membership.probe_timeout")?;
        check(
            self.probe_timeout < self.probe_interval,
            "membership.probe_timeout",
            "must be below membership.probe_interval",
        )?;
        check(self.dial_allowance <= LONGEST, "membership.dial_allowance", "must not be above a year")?;
        check(self.indirect_probes <= 32, "membership.indirect_probes", "must not be above 32")?;
        check(self.max_health_score <= 100, "membership.max_health_score", "must not be above 100")?;
        for (multiplier, field) in [
            (self.suspicion_multiplier, "membership.suspicion_multiplier"),
            (self.max_suspicion_multiplier, "membership.max_suspicion_multiplier"),
            (self.retransmit_multiplier, "membership.retransmit_multiplier"),
        ] {
            check((1..=100).contains(&multiplier), field, "must be between 1 and 100")?;
        }
        check(self.suspicion_confirmations <= 32, "membership.suspicion_confirmations", "must not be above 32")?;
        check_time(self.gossip_interval, "membership.gossip_interval")?;
        check((1..=32).contains(&self.gossip_fanout), "membership.gossip_fanout", "must be between 1 and 32")?;
        check(
            self.gossip_to_dead_time <= self.dead_retention,
            "membership.gossip_to_dead_time",
            "must not be above membership.dead_retention",
        )?;
        check_time(self.sync_interval, "membership.sync_interval")?;
        check_time(self.reconnect_interval, "membership.reconnect_interval")?;
        check((2..=1 << 18).contains(&self.max_members), "membership.max_members", "must be between 2 and 2^18")?;
        check_time(self.dead_retention, "membership.dead_retention")?;
        check(
            self.dead_retention >= self.longest_suspicion() + 2 * self.sync_interval,
            "membership.dead_retention",
            "must not be below the longest suspicion, which grows with membership.max_members, and two \
             membership.sync_interval",
        )?;
        check((1..=64).contains(&self.kept_connections), "membership.kept_connections", "must be between 1 and 64")?;
        check(
            (1..=1 << 16).contains(&self.max_publications),
            "membership.max_publications",
            "must be between 1 and 65536",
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
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct RelayConfig {
    /// Maximum number of bytes per second that this node forwards for one member. Default 4 MiB. Packets beyond the
    /// limit are dropped, and the two nodes adapt to it as to a slow network.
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
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            max_rate_per_member: 4 * MIB as u64,
            max_rate: 32 * MIB as u64,
            max_connections: 256,
            hole_punching: true,
        }
    }
}

impl RelayConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check(self.max_rate_per_member > 0, "relay.max_rate_per_member", "must be above 0")?;
        check_count(self.max_connections, "relay.max_connections")
    }
}

/// Settings of names, groups and monitors.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct RegistryConfig {
    /// Maximum number of group memberships of this node's mailboxes. Repeated joins of a mailbox count once. Default
    /// 65536, which takes about 20 MiB on each node of the cluster. Further joins fail.
    pub max_group_memberships: usize,
    /// Timeout for registering, unregistering, replacing or updating a name. Default 10 s. It should be several times
    /// [`arbiter_timeout`](Self::arbiter_timeout), the time after which an unresponsive arbiter is replaced. Otherwise
    /// operations fail when an arbiter dies at the wrong moment.
    pub timeout: Duration,
    /// Time within which an arbiter or the current owner of a name must respond before the claim continues without it.
    /// Default 1 s; less than [`timeout`](Self::timeout). If it is too short, busy arbiters are skipped. If it is long,
    /// each claim that meets a dead arbiter is delayed by this time.
    pub arbiter_timeout: Duration,
    /// Maximum time that a new arbiter waits until all arbiters know the same arbiters and have reported their votes,
    /// which takes a few round trips. Default 2 s.
    ///
    /// The loss of an arbiter restarts the wait, up to twice this time in total. While an arbiter is alive but
    /// unresponsive, the wait lasts up to [`grant_timeout`](Self::grant_timeout). Claims wait for it if two of the
    /// three arbiters of the name are new. With a shorter time, a name may be granted twice while members join and
    /// leave, and one of the grants is then revoked.
    pub handover_timeout: Duration,
    /// Time for which an unused grant reserves a name for its claimant. Default 10 s; not below
    /// [`timeout`](Self::timeout), or the name may be granted to another node while a slow claimant is still
    /// registering it.
    pub grant_timeout: Duration,
    /// Timeout of a [`ConflictResolver`](crate::registry::ConflictResolver). Default 1 s. After the timeout, the older
    /// claim keeps the name, which is logged and counted.
    pub resolver_timeout: Duration,
    /// Maximum number of names of this node's mailboxes, in all scopes. Default 131,072. Further registrations fail
    /// with [`LimitReached`](crate::error::RegistryError::LimitReached). Not above
    /// [`max_entries_per_peer`](Self::max_entries_per_peer), the number of entries that other nodes accept.
    pub max_names: usize,
    /// Maximum number of claims of other nodes that this node handles as an arbiter. Default 65,536. Further claims are
    /// deferred. When more than half are in use, the claims of a node that has more than a sixteenth are deferred too.
    pub max_claims: usize,
    /// Maximum number of names and group memberships that are accepted from one other node. Default 2^18; not above
    /// [`max_entries`](Self::max_entries).
    ///
    /// More entries are a protocol violation, which ends the session. Use the same value on all nodes. Otherwise some
    /// nodes accept entries that others reject.
    pub max_entries_per_peer: usize,
    /// Maximum number of names and group memberships of all nodes. Default 2^20, which take at most 600 MB.
    ///
    /// An entry counts once more for each 256 bytes of its text and metadata. Entries beyond the limit are ignored by
    /// this node, logged, and counted in
    /// [`RegistryStats::entries_dropped`](crate::stats::RegistryStats::entries_dropped). The nodes of one host may not
    /// use more entries than remain free, so they get at most half of the total. The same limit applies to all nodes
    /// together with which this node never had a session.
    pub max_entries: usize,
    /// Maximum number of tombstones per node and scope. Default 4096. A node that missed more removals receives the
    /// complete state again. This node keeps at most 16 times as many tombstones of all other nodes together.
    pub max_tombstones: usize,
    /// Maximum number of bytes about names and memberships in flight to one peer. Default 256 KiB, between 16 KiB and
    /// 1 GiB. With a larger window, a new node becomes ready sooner on connections with high latency. On a slow path,
    /// the window shrinks to the data of one or two seconds, and to at least 16 KiB.
    pub replication_window: usize,
    /// Interval at which a node syncs its names and memberships with another node. Default 1 s. A sync costs one small
    /// frame if there is no difference.
    pub sync_interval: Duration,
    /// Maximum number of mailboxes of this node that one peer may monitor. Default 131,072. More monitors are a
    /// protocol violation, which ends the session. All peers together may have eight times as many. Beyond that, the
    /// session of the peer with the most monitors is ended.
    pub max_monitors_per_peer: usize,
}

impl Default for RegistryConfig {
    fn default() -> Self {
        Self {
            max_group_memberships: 1 << 16,
            timeout: Duration::from_secs(10),
            arbiter_timeout: Duration::from_secs(1),
            handover_timeout: Duration::from_secs(2),
            grant_timeout: Duration::from_secs(10),
            resolver_timeout: Duration::from_secs(1),
            max_names: 128 * 1024,
            max_claims: 64 * 1024,
            max_entries_per_peer: 1 << 18,
            max_entries: 1 << 20,
            max_tombstones: 4096,
            replication_window: 256 * KIB,
            sync_interval: Duration::from_secs(1),
            max_monitors_per_peer: 128 * 1024,
        }
    }
}

impl RegistryConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_time(self.timeout, "registry.timeout")?;
        check_time(self.arbiter_timeout, "registry.arbiter_timeout")?;
        check(self.arbiter_timeout < self.timeout, "registry.arbiter_timeout", "must be below registry.timeout")?;
        check_time(self.handover_timeout, "registry.handover_timeout")?;
        check_time(self.grant_timeout, "registry.grant_timeout")?;
        check(self.grant_timeout >= self.timeout, "registry.grant_timeout", "must not be below registry.timeout")?;
        check_time(self.resolver_timeout, "registry.resolver_timeout")?;
        check_time(self.sync_interval, "registry.sync_interval")?;
        check_count(self.max_names, "registry.max_names")?;
        check(
            self.max_names <= self.max_entries_per_peer,
            "registry.max_names",
            "must not be above registry.max_entries_per_peer",
        )?;
        check(
            (1..=1 << 20).contains(&self.max_group_memberships),
            "registry.max_group_memberships",
            "must be between 1 and 2^20",
        )?;
        check_count(self.max_claims, "registry.max_claims")?;
        check(
            self.max_entries_per_peer <= self.max_entries,
            "registry.max_entries_per_peer",
            "must not be above registry.max_entries",
        )?;
        check_count(self.max_tombstones, "registry.max_tombstones")?;
        check_count(self.max_monitors_per_peer, "registry.max_monitors_per_peer")?;
        check(
            (16 * KIB..=1 << 30).contains(&self.replication_window),
            "registry.replication_window",
            "must be between 16 KiB and 1 GiB",
        )
    }
}

/// Timing and limits of elections.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ElectionConfig {
    /// Interval between the heartbeats of a leader. Default 250 ms. Six heartbeats fit in a lease, so a lost packet
    /// does not end it. A shorter interval costs more packets.
    pub heartbeat_interval: Duration,
    /// Duration of a leader's lease. Default 1.5 s; at least three `heartbeat_interval` and two round trips.
    ///
    /// A voter that receives no heartbeat becomes a candidate after a random time between one and two leases. A shorter
    /// lease replaces a dead leader sooner, but also replaces slow ones. All voters of an election must have the same
    /// `lease_duration` and `max_clock_drift_ppm`, because votes with other values do not count. Stop all voters before
    /// you change it.
    pub lease_duration: Duration,
    /// Maximum difference in speed between the clocks of two voters, in parts per million. Default 10,000, which is one
    /// per cent; at most 200,000.
    ///
    /// Clocks that NTP slews stay well below the default, unless they are configured to slew at the maximum rate.
    /// Voters extend the lease by this margin, and leaders shorten it. With a greater difference, two leaders may
    /// overlap in time, but their fencing tokens are still ordered.
    pub max_clock_drift_ppm: u32,
    /// Maximum number of elections in which this node is a member. Default 64, between 1 and 4096. Each election costs
    /// its voters one packet per heartbeat.
    pub max_elections: usize,
}

impl Default for ElectionConfig {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(250),
            lease_duration: Duration::from_millis(1500),
            max_clock_drift_ppm: 10_000,
            max_elections: 64,
        }
    }
}

impl ElectionConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_time(self.heartbeat_interval, "election.heartbeat_interval")?;
        check_time(self.lease_duration, "election.lease_duration")?;
        check(
            self.heartbeat_interval <= self.lease_duration / 3,
            "election.lease_duration",
            "must not be below three election.heartbeat_interval",
        )?;
        check(self.max_clock_drift_ppm <= 200_000, "election.max_clock_drift_ppm", "must not be above 200,000")?;
        check((1..=4096).contains(&self.max_elections), "election.max_elections", "must be between 1 and 4096")
    }
}

/// Parameters of the QUIC transport.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct QuicConfig {
    /// Number of message streams per connection. Small messages are distributed over them by mailbox. Default 8, at
    /// most 16.
    pub message_streams: usize,
    /// Number of streams per connection that carry small requests and responses. Default 1, at most 8.
    ///
    /// With more streams, a lost packet delays fewer calls, but fewer calls share a packet.
    pub call_streams: usize,
    /// Number of large messages that are written to one connection concurrently. The same number applies to large
    /// requests and responses. Default 4, at most 8.
    pub large_message_streams: usize,
    /// Idle timeout of QUIC, a fallback for the liveness checks of this library. Default 90 s.
    pub idle_timeout: Duration,
    /// Maximum number of concurrent streams that a peer may open after its HELLO. Default 64. Each takes about 66 bytes
    /// per connection from the start.
    pub max_streams: u32,
    /// Receive window of a stream, in bytes. Default 1.25 MB, which allows 100 Mbit/s at a round trip of 100 ms.
    pub stream_window: u32,
    /// Maximum number of unacknowledged bytes that this node sends on one connection. Default 8 MiB.
    pub send_window: u32,
    /// Buffer for received datagrams, in bytes per connection. Default 64 KiB.
    pub datagram_buffer_size: usize,
    /// Maximum UDP payload that path MTU discovery tries, in bytes. Default 1452, which fits Ethernet; at most 6500.
    /// With segmentation offload, ten segments must fit in 64 KiB, and larger packets would be lost. Between nodes on
    /// one machine it is always 6500.
    pub max_mtu: u16,
}

impl Default for QuicConfig {
    fn default() -> Self {
        Self {
            message_streams: 8,
            call_streams: 1,
            large_message_streams: 4,
            idle_timeout: Duration::from_secs(90),
            max_streams: 64,
            stream_window: 1_250_000,
            send_window: 8 * MIB as u32,
            datagram_buffer_size: 64 * KIB,
            max_mtu: 1452,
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
