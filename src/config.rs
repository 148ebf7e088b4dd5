//! Configuration of a node: [`Config`] with its presets, and its groups of settings.
//!
//! ```
//! use distribute::Config;
//!
//! let mut config = Config::wan();
//! config.membership.indirect_probes = 5;
//! config.rpc.max_handlers_per_peer = 512;
//! assert!(config.validate().is_ok());
//! ```

pub(crate) mod budgets;
mod check;
mod cluster;
mod connections;
mod duration;
mod limits;
mod role;
#[cfg(test)]
mod tests;
mod traffic;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::check::LONGEST;
use self::check::{check, check_count, check_time};
pub use self::cluster::{ElectionConfig, MembershipConfig, RegistryConfig};
pub use self::connections::{AdmissionConfig, CongestionControl, ConnectionConfig, QuicConfig, RelayConfig};
pub(crate) use self::limits::{CallLimits, Limits, LoweredLimit};
pub(crate) use self::role::Role;
pub use self::traffic::{FlowControlConfig, RpcConfig};
use crate::error::ConfigError;

/// Configuration of a node.
///
/// Every setting has a default. The settings that programs change most often are plain fields. All others are in
/// groups, one for each subject. Limits apply to one node and may differ between nodes. [`Config::validate`] is called
/// when the node starts.
///
/// It can be read from a file through serde. Missing settings have the default, unknown ones are errors, and durations are
/// text such as `"5s"` or `"1min 30s"`. The defaults are those of [`Config::lan`]. To start from another preset,
/// serialize that preset, and edit the result.
///
/// There are three presets for membership timing: [`Config::lan`] (the default), [`Config::wan`] and [`Config::local`].
/// Use the same preset on all nodes of a cluster. A node with shorter suspicion timeouts declares members dead that the
/// other nodes still only suspect.
///
/// ```
/// use std::time::Duration;
/// use distribute::Config;
///
/// let mut config = Config::default();
/// config.connect_timeout = Duration::from_secs(2);
/// config.membership.indirect_probes = 5;
/// assert!(config.validate().is_ok());
/// ```
///
/// # Settings that affect other limits
/// Some settings have a second effect when they differ from their defaults:
///
/// | setting | second effect |
/// |---|---|
/// | [`max_handlers`](Self::max_handlers) | A changed value also limits the streaming calls, unless [`rpc.max_streams`](RpcConfig::max_streams) is set. |
/// | [`rpc.max_handlers_per_peer`](RpcConfig::max_handlers_per_peer) | A changed value also limits the streaming calls of a peer, unless [`rpc.max_streams_per_peer`](RpcConfig::max_streams_per_peer) is set. |
/// | [`quic.send_window`](QuicConfig::send_window), and the budgets in [`flow_control`](Self::flow_control) | A changed value overrides its share of [`memory_budget`](Self::memory_budget). |
/// | [`flow_control.max_mailboxes_per_peer`](FlowControlConfig::max_mailboxes_per_peer) | A changed value is the limit, whereas the default value 8192 stands for 2^20. |
/// | [`flow_control.initial_window`](FlowControlConfig::initial_window) | With a lowered value, a mailbox takes only its window from another node, instead of its whole capacity. |
/// | [`flow_control.max_window`](FlowControlConfig::max_window) | A value below [`mailbox_capacity_bytes`](FlowControlConfig::mailbox_capacity_bytes) lowers that capacity for the messages of other nodes. |
/// | [`flow_control.send_buffer_size`](FlowControlConfig::send_buffer_size) | With a lowered value, broadcasts and `try_send` queue only twice this size. |
///
/// Raising a setting can therefore lower a limit. For example, with `max_handlers` at 8192, a node serves 8192
/// streaming calls instead of 32768. In such a case, the node logs the warning `raised setting lowers a limit` when it
/// starts, together with the remedy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// Time limit for connecting to a node, from the first packet until both sides are ready. Default 5 s.
    ///
    /// A send, a call or a `connect` to a node without a session waits at most this long. If the value is too short,
    /// busy peers and debug builds cannot be reached. If it is too long, callers hang on a host that is down.
    ///
    /// On a slow path, it must cover three round trips. The first dial through a [relay](RelayConfig) takes about 15
    /// round trips to the relay.
    #[serde(with = "duration")]
    pub connect_timeout: Duration,
    /// Timeout of calls, broadcasts and gathers, unless they set another one. Default 5 s, in all presets.
    #[serde(with = "duration")]
    pub call_timeout: Duration,
    /// Maximum time that `shutdown` waits for running handlers and for accepted messages to be flushed. Default 5 s.
    /// [Drain hooks](crate::Node::before_drain) and jobs get the same time before that. The time of the
    /// [later phases](crate::Node::shutdown) grows with it.
    #[serde(with = "duration")]
    pub shutdown_timeout: Duration,
    /// Idle connections are closed after this time. Default 60 s. The session stays open, and the next message
    /// reconnects. Connections between a node that cannot be dialled and its relays are kept open.
    #[serde(with = "duration")]
    pub idle_timeout: Duration,
    /// Maximum size of the body of a message, request or response, in bytes, for sending and receiving. Default 16 MiB.
    ///
    /// To send larger values, raise it on both nodes. The maximum is 1 GiB, or 511 MiB on a 32-bit system.
    pub max_message_size: usize,
    /// Limit for the memory that peers can make this node use, in bytes.
    ///
    /// The limit is the sum of 13 separate limits, the *budgets*. The default is `None`, which leaves the size of each
    /// budget to the settings in [`flow_control`](Self::flow_control). With their defaults, the budgets add up to
    /// 3.3 GiB. Nothing is allocated in advance.
    ///
    /// Without a sum, a process with a memory limit on Linux takes half of that limit, or else the smallest valid sum. That applies
    /// only if the result is lower than the default.
    ///
    /// The sum must be at least 52 MiB, and at least 41 MiB more than six times
    /// [`max_message_size`](Self::max_message_size). With the default size of messages, the minimum is 137 MiB.
    ///
    /// # Memory beyond the sum
    /// The sum is no limit for the whole process. In a container, also leave room for:
    /// - 192 KiB of [credit](FlowControlConfig) for each session, and about 500 bytes for each mailbox to which it has
    ///   sent.
    /// - The memory that [each connection may hold](FlowControlConfig::large_message_budget), and an incomplete value
    ///   of up to 64 KiB for each stream.
    /// - [Send buffers and queued messages](FlowControlConfig::send_buffer_size), the [requests of running
    ///   handlers](RpcConfig::max_request_bytes), and the values that your program has read.
    /// - Two budgets that the streams of queues, feeds and watches have for themselves. Their stream readers take 8 KiB
    ///   for each stream, by default up to 512 MiB. Their large requests have a budget of the same size as the one in
    ///   the table below.
    /// - 8 MiB of unused buffers that are kept for later transfers. After the first large transfer, glibc may also keep
    ///   2 MiB in each arena (see `MALLOC_TRIM_THRESHOLD_`).
    ///
    /// # Effects of a small sum
    /// A small sum limits the number of streams on which one host can send to this node. With the default
    /// `max_message_size`, that is about 500 streams at 137 MiB, and about 2,000 at 256 MiB. At 256 MiB, unread
    /// messages may take 16 MiB, which is enough for one small broadcast to 100,000 members. With a sum of 128 MiB and
    /// messages of up to 4 MiB, one host can send on about 1,200 streams, and have 2.5 MB in flight.
    ///
    /// The sum also lowers `quic.send_window`, and the memory for the incomplete frames of one peer, which
    /// `flow_control.large_message_budget_per_peer` sizes.
    ///
    /// # The budgets
    /// The sum is divided among the budgets in proportion to the column "parts", except that large requests, large
    /// frames and waiting data each get at least twice `max_message_size`. The column "setting" names the field of
    /// [`FlowControlConfig`] that sizes a budget without a sum. If that field differs from its default, it also
    /// overrides the sum for its budgets.
    ///
    /// | budget | what it holds | when it is exhausted | default | setting | parts |
    /// |---|---|---|---:|---|---:|
    /// | mailbox windows | Unread messages and their credit. The recipients of a broadcast share its body. | Only mailboxes that are being read get more. | 256 MiB | `window_budget` | 2 |
    /// | large messages | Reserves for mailboxes that are being read. 25 % is for readers that are waiting. | Senders wait. | 256 MiB | `large_message_budget` | 2 |
    /// | stream windows | The growth of the windows of streams, up to `rpc.stream_window`. | The windows stay small. | 256 MiB | `window_budget` | 2 |
    /// | large stream windows | The growth of these windows beyond that size. | The windows stay small. | 256 MiB | `window_budget` | 1 |
    /// | large requests | Streamed requests above 16 KiB that exceed their window, until they are read. | Senders wait. | 256 MiB | `large_message_budget` | 2 |
    /// | stream readers | 8 KiB for each incoming stream. Without a sum, it has room for all calls of one peer. | Streaming calls fail with `Overloaded`. | 288 MiB | `large_message_budget` | 4 |
    /// | large frames | Incomplete frames above 64 KiB. | The frames wait. | 256 MiB | `large_message_budget` | 2 |
    /// | small frames | Other incomplete messages and calls. | From 75 % on, each connection uses 2 MiB of spare memory. A session ends if its host exceeds its share. | 256 MiB | `large_message_budget` | 4 |
    /// | waiting data | Data in QUIC whose frame is waiting for memory. | The sender pauses its large frames, and the window of its connection grows by 25 %. | 256 MiB | `large_message_budget` | 2 |
    /// | receive windows | The growth of the windows of connections. | Idle connections are replaced. | 256 MiB | `large_message_budget` | 2 |
    /// | sent data | Unacknowledged data beyond 8 MiB per connection. | Transfers are slower. | 256 MiB | `large_message_budget` | 1 |
    /// | declarations | The types and methods that peers have declared. | The session ends. | 256 MiB | `large_message_budget` | 1 |
    /// | directory frames | Frames about names and groups that peers have not read. | The session ends. | 256 MiB | `large_message_budget` | 1 |
    /// | **sum** | | | **3.3 GiB** | | 26 |
    ///
    /// The first two budgets also have a limit for each peer, and each of them has room for one more message of the
    /// maximum size. Of each other budget, the peers at one address get at most half. Unread messages count until they
    /// are read, even after the end of their session.
    pub memory_budget: Option<usize>,
    /// Maximum number of sessions. Default 16384, the same as
    /// [`membership.max_members`](MembershipConfig::max_members).
    ///
    /// At the limit, a new peer replaces an idle session: one without a connection, calls, monitors and unread
    /// messages. The oldest idle session of the address with the most sessions ends first. Without an idle session, the
    /// address with the most sessions loses one of its 16 newest, preferably an unused one, if it has at least two
    /// more than the address of the new peer. Otherwise the new peer is rejected with
    /// [`ConnectError::PeerOverloaded`](crate::error::ConnectError::PeerOverloaded), and a dial of this node fails with
    /// [`ConnectError::Overloaded`](crate::error::ConnectError::Overloaded). An address is an IPv4 address or a
    /// /64 network of IPv6. An idle session takes about 4 KiB.
    pub max_sessions: usize,
    /// Maximum number of concurrent handlers. Default 4096. At the limit, calls fail with `Overloaded` and casts are
    /// dropped.
    ///
    /// Streaming calls have a [limit of their own](RpcConfig::max_streams). So have the methods whose names start with
    /// `distribute.`, such as the inspection: theirs is this one or its default, if that is higher.
    pub max_handlers: usize,
    /// Capacity of a mailbox for the messages of one node. Default 1024. `send` waits while the mailbox is full. Another node
    /// may exceed it within its [window](FlowControlConfig::initial_window).
    pub mailbox_capacity: usize,
    /// Number of unread events after which a subscriber loses events and receives `Lagged`, and of unread publications
    /// after which the oldest are dropped. Default 1024.
    pub event_capacity: usize,
    /// Encodes and decodes messages between mailboxes of this node, as if they came from another node. Default false:
    /// such messages are moved.
    ///
    /// Use it in tests with a single node, to find messages that cannot be sent to other nodes. Sending such a message
    /// then fails with [`SendError::Codec`](crate::error::SendError::Codec) or
    /// [`SendError::TooLarge`](crate::error::SendError::TooLarge). Calls, replies and broadcasts are always encoded.
    pub encode_local: bool,
    /// Set by the builder.
    #[serde(skip)]
    pub(crate) has_tunnel: bool,
    /// Set by the builder.
    #[serde(skip)]
    pub(crate) ignores_tunnel_dates: bool,
    /// Set by the builder.
    #[serde(skip)]
    pub(crate) role: Role,
    /// Serves the [inspection](crate::inspect) of this node to the other nodes, for tools and dashboards. Default true.
    /// While it is not used, it only costs the memory of the latest 512 events.
    ///
    /// A node that is built without the feature `macros` does not serve it.
    pub inspection: bool,
    /// Lets other nodes drain this node and replace its cookie, through the service
    /// [`Management`](crate::manage::Management), which describes the risk. A voter of a replicated store then also sends
    /// backups to the tool. Default false.
    pub management: bool,

    /// Dialling, liveness and limits for slow peers.
    pub connection: ConnectionConfig,
    /// Limits for incoming connections whose peers are not authenticated yet.
    pub admission: AdmissionConfig,
    /// Flow control and buffers of messages.
    pub flow_control: FlowControlConfig,
    /// Limits for calls and handlers.
    pub rpc: RpcConfig,
    /// Failure detection and gossip.
    pub membership: MembershipConfig,
    /// Names, groups and monitors.
    pub registry: RegistryConfig,
    /// Timing and limits of elections.
    pub election: ElectionConfig,
    /// Connections between nodes that cannot reach each other directly.
    pub relay: RelayConfig,
    /// Parameters of the QUIC transport.
    pub quic: QuicConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            call_timeout: Duration::from_secs(5),
            shutdown_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(60),
            max_message_size: 16 << 20,
            memory_budget: None,
            max_sessions: 16 * 1024,
            max_handlers: 4096,
            mailbox_capacity: 1024,
            event_capacity: 1024,
            encode_local: false,
            has_tunnel: false,
            ignores_tunnel_dates: false,
            role: Role::Member,
            inspection: true,
            management: false,
            connection: ConnectionConfig::default(),
            admission: AdmissionConfig::default(),
            flow_control: FlowControlConfig::default(),
            rpc: RpcConfig::default(),
            membership: MembershipConfig::default(),
            registry: RegistryConfig::default(),
            election: ElectionConfig::default(),
            relay: RelayConfig::default(),
            quic: QuicConfig::default(),
        }
    }
}

impl Config {
    /// Preset for members in one region, with round trips of a few milliseconds. This is the default.
    #[must_use]
    pub fn lan() -> Self {
        Self::default()
    }

    /// Preset for members on different continents, or on networks that stall.
    ///
    /// Failures are detected several times later than with [`Config::lan`], with fewer false positives. The settings in
    /// `membership` are taken from memberlist for wide area networks: `probe_interval` 5 s, `probe_timeout` 3 s,
    /// `suspicion_multiplier` 6, `suspicion_confirmations` 4, `gossip_fanout` 4, `gossip_interval` 500 ms,
    /// `gossip_to_dead_time` 60 s and `sync_interval` 60 s. In addition, `dial_allowance` is 3 s and `dead_retention`
    /// 20 min. The timeouts for connecting and handshakes are 10 s, and `connection.generation_check_timeout` is 3 s.
    /// The times in `registry` and `election` are three times as long.
    ///
    /// # Time limits on poor links
    /// Use this preset on all nodes. Start a node on a poor link as a [client](crate::node::NodeBuilder::client), and
    /// raise its [`call_timeout`](Self::call_timeout), which this preset does not change.
    ///
    /// Where a plain call succeeds, the other operations of this library and of entities succeed too, if their timeout
    /// allows for several round trips. Tests check this at a round trip of 1.2 s, on a saturated link, behind a hard
    /// NAT, in a tunnel, and after a start during an outage.
    ///
    /// A few limits do not adapt to the path, and a longer timeout of an operation does not extend them:
    ///
    /// | limit | default | with this preset | must cover |
    /// |---|---|---|---|
    /// | [`connect_timeout`](Self::connect_timeout) | 5 s | 10 s | Three round trips, or about 15 round trips to the relay for the first dial through one. |
    /// | [`election.lease_duration`](ElectionConfig::lease_duration) | 1.5 s | 4.5 s | Several round trips between the voters. Other nodes may be far away. |
    /// | `Hosting::lease_duration` in `distribute-entities` | 5 s | 5 s | Several round trips from a host of entities to its store. Callers may be far away. |
    /// | [`registry.grant_timeout`](RegistryConfig::grant_timeout) | 10 s | 30 s | Two round trips. |
    /// | [`connection.liveness_timeout`](ConnectionConfig::liveness_timeout) | 10 s | 10 s | The longest outage that a session should survive. The session also ends if the peer is declared dead. |
    ///
    /// After a long outage, a node rejoins its cluster within about
    /// [`reconnect_interval`](MembershipConfig::reconnect_interval). Its names and groups return without new
    /// registrations.
    ///
    /// # Long and lossy paths
    /// Transfers adapt to their path with any preset. On a path without loss or jitter, the default settings suit up to
    /// about 1 Gbit/s at a round trip of 150 ms. [`CongestionControl::LossTolerant`] describes the effects of loss,
    /// jitter and other traffic.
    ///
    /// Windows grow to the amount of data that the path holds, within the [memory budgets](Self::memory_budget), and
    /// shrink when they are not used. If a path holds more than 32 MiB, raise these settings on both nodes:
    /// - [`quic.stream_window`](QuicConfig::stream_window) and [`quic.send_window`](QuicConfig::send_window).
    /// - [`flow_control.max_window`](FlowControlConfig::max_window) and
    ///   [`flow_control.window_budget_per_peer`](FlowControlConfig::window_budget_per_peer).
    /// - For streaming calls, also [`rpc.stream_window`](RpcConfig::stream_window), because their windows grow only to
    ///   32 MiB by themselves. A node may then buffer this amount for each stream that it does not read.
    ///
    /// The buffer of the UDP socket holds the packets that arrive while a node is busy. A node requests 2 MiB, and logs
    /// `socket receive buffer is limited` if it gets less. Many Linux systems allow only 208 KiB, so run
    /// `sysctl net.core.rmem_max=2097152` on hosts with fast transfers.
    #[must_use]
    pub fn wan() -> Self {
        let secs = Duration::from_secs;
        let millis = Duration::from_millis;
        Self {
            connect_timeout: secs(10),
            connection: ConnectionConfig {
                handshake_timeout: secs(10),
                hello_timeout: secs(10),
                generation_check_timeout: secs(3),
                ..ConnectionConfig::default()
            },
            membership: MembershipConfig {
                probe_interval: secs(5),
                probe_timeout: secs(3),
                dial_allowance: secs(3),
                suspicion_multiplier: 6,
                suspicion_confirmations: 4,
                gossip_interval: millis(500),
                gossip_fanout: 4,
                gossip_to_dead_time: secs(60),
                sync_interval: secs(60),
                dead_retention: secs(20 * 60),
                ..MembershipConfig::default()
            },
            registry: RegistryConfig {
                timeout: secs(30),
                arbiter_timeout: secs(3),
                handover_timeout: secs(6),
                grant_timeout: secs(30),
                sync_interval: secs(3),
                ..RegistryConfig::default()
            },
            election: ElectionConfig {
                heartbeat_interval: millis(750),
                lease_duration: millis(4500),
                ..ElectionConfig::default()
            },
            ..Self::default()
        }
    }

    /// Preset for members on one machine, for example in development.
    ///
    /// Failures are detected sooner than with [`Config::lan`]. The settings in `membership` are taken from memberlist
    /// for loopback: `probe_timeout` 200 ms, `indirect_probes` 1, `suspicion_multiplier` 3, `suspicion_confirmations`
    /// 1, `retransmit_multiplier` 2, `gossip_interval` 100 ms, `gossip_to_dead_time` 15 s and `sync_interval` 15 s.
    #[must_use]
    pub fn local() -> Self {
        Self {
            membership: MembershipConfig {
                probe_timeout: Duration::from_millis(200),
                indirect_probes: 1,
                suspicion_multiplier: 3,
                suspicion_confirmations: 1,
                retransmit_multiplier: 2,
                gossip_interval: Duration::from_millis(100),
                gossip_to_dead_time: Duration::from_secs(15),
                sync_interval: Duration::from_secs(15),
                ..MembershipConfig::default()
            },
            ..Self::default()
        }
    }

    /// Checks that the settings are valid and consistent.
    ///
    /// On a 32-bit system, 511 MiB is the maximum of `max_message_size`, and in `flow_control` of the send buffers,
    /// `mailbox_capacity_bytes` and `large_message_budget_per_peer`.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with the path of an invalid setting and the rule that it breaks.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check_time(self.connect_timeout, "connect_timeout")?;
        check(self.call_timeout <= LONGEST, "call_timeout", "must not be above a year")?;
        check(self.shutdown_timeout <= LONGEST, "shutdown_timeout", "must not be above a year")?;
        check_time(self.idle_timeout, "idle_timeout")?;
        check((1..=1 << 30).contains(&self.max_message_size), "max_message_size", "must be between 1 byte and 1 GiB")?;
        check_count(self.max_sessions, "max_sessions")?;
        check_count(self.max_handlers, "max_handlers")?;
        check_count(self.mailbox_capacity, "mailbox_capacity")?;
        check_count(self.event_capacity, "event_capacity")?;
        self.connection.validate()?;
        self.admission.validate()?;
        self.validate_memory_budget()?;
        self.clone().with_scaled_budgets().flow_control.validate()?;
        self.validate_permits(tokio::sync::Semaphore::MAX_PERMITS)?;
        self.rpc.validate()?;
        self.membership.validate()?;
        self.registry.validate()?;
        self.election.validate()?;
        self.relay.validate()?;
        self.quic.validate()?;

        check(
            self.mailbox_capacity <= self.flow_control.mailbox_capacity_bytes,
            "mailbox_capacity",
            "must not be above flow_control.mailbox_capacity_bytes",
        )?;
        let quic_idle_timeout = self.quic_idle_timeout();
        check(
            quic_idle_timeout > self.connection.liveness_timeout,
            "quic.idle_timeout",
            "must be above connection.liveness_timeout, or QUIC gives up first",
        )?;
        check(
            quic_idle_timeout > self.connection.keep_alive_interval,
            "quic.idle_timeout",
            "must be above connection.keep_alive_interval",
        )
    }

    /// Checks the sizes that become permits of semaphores, which panic above their maximum.
    fn validate_permits(&self, max_permits: usize) -> Result<(), ConfigError> {
        let flow = &self.flow_control;
        // The last MiB is for the header of a frame.
        let max_size = max_permits - (check::MIB - 1);
        for (size, field) in [
            (self.max_message_size, "max_message_size"),
            (flow.large_message_budget_per_peer, "flow_control.large_message_budget_per_peer"),
            (flow.send_buffer_size, "flow_control.send_buffer_size"),
            (flow.large_send_buffer_size, "flow_control.large_send_buffer_size"),
            (flow.mailbox_capacity_bytes, "flow_control.mailbox_capacity_bytes"),
        ] {
            check(size <= max_size, field, "must not be above 511 MiB on a 32-bit system")?;
        }
        Ok(())
    }

    /// Returns the effective idle timeout of QUIC. It follows `idle_timeout`, because this library closes idle
    /// connections itself, in an orderly way.
    pub(crate) fn quic_idle_timeout(&self) -> Duration {
        self.quic.idle_timeout.max(self.idle_timeout.mul_f64(1.5))
    }

    /// Returns the time after which a dial fails with a cause that it has found, while its callers still wait.
    pub(crate) fn diagnosis_timeout(&self) -> Duration {
        self.connect_timeout - self.connect_timeout / 10
    }
}

#[cfg(test)]
impl Config {
    /// Returns the default configuration with changes.
    pub(crate) fn with(change: impl FnOnce(&mut Self)) -> Self {
        let mut config = Self::default();
        change(&mut config);
        config
    }
}
