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
/// text such as `"5s"` or `"1min 30s"`.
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
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// Time limit for connecting to a node, from the first packet until both sides are ready. Default 5 s.
    ///
    /// A send, a call or a `connect` to a node without a session waits at most this long. If the value is too short,
    /// busy peers and debug builds cannot be reached. If it is too long, callers hang on a host that is down.
    #[serde(with = "duration")]
    pub connect_timeout: Duration,
    /// Timeout of calls, broadcasts and gathers, unless they set another one. Default 5 s.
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
    pub max_message_size: usize,
    /// Sum of the 13 memory budgets that peers can fill, in bytes. Default `None`: the settings in
    /// [`flow_control`](Self::flow_control) size them, to 3.3 GiB in total. Nothing is allocated in advance.
    ///
    /// The sum must be at least 52 MiB, and 41 MiB more than six times [`max_message_size`](Self::max_message_size):
    /// 137 MiB with its default. It also lowers `quic.send_window`, `flow_control.window_budget_per_peer` and
    /// `flow_control.large_message_budget_per_peer`, except for the mailbox credit of peers from version 0.1.3 on. Each
    /// budget setting that differs from its default overrides the sum for its own budgets.
    ///
    /// It is no limit for the process. Initial credit, send buffers and the requests of running handlers have their own
    /// settings. With 128 MiB and messages of up to 4 MiB, one host can send on about 1,200 streams, and have
    /// 2.5 MB in flight. The streams of queues, feeds and watches have memory outside of the sum.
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
    pub(crate) strict_names: bool,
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
    pub inspection: bool,
    /// Lets other nodes drain this node and replace its cookie, through the service
    /// [`Management`](crate::manage::Management), which describes the risk. Default false.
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
            strict_names: false,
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
