//! The limits that result from the settings. Only this file gives a setting another meaning when it differs from its default.
//!
//! These rules are released. Add no further one: a new setting that can be unset is an `Option`.

use super::Config;
use super::budgets::{Pool, READER_COST};
use super::check::MIB;

const DEFAULT_MAX_STREAMS: usize = 32 * 1024;
const DEFAULT_MAX_STREAMS_PER_PEER: usize = 16 * 1024;

/// Default number of mailboxes to which a session may send. No node has more group memberships.
const DEFAULT_MAX_FLOWS: usize = 1 << 20;

/// Effective limits of a node. Sizes are in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) calls: CallLimits,
    pub(crate) calls_per_peer: CallLimits,
    /// Number of mailboxes to which one peer may send.
    pub(crate) flows: usize,
    /// Memory for the unread messages of one peer, and its reserve for mailboxes that are being read.
    /// [`Config::memory_budget`] does not lower them, because readers that wait have a reserve of their own.
    pub(crate) window_budget_per_peer: usize,
    pub(crate) reserve_per_peer: usize,
    /// Memory for the incomplete frames of one peer.
    frames_per_peer: usize,
    /// Number and size of the messages that a peer may have in a mailbox, regardless of its window.
    pub(crate) mailbox_messages: usize,
    pub(crate) mailbox_size: usize,
    /// Whether the messages that a session holds may use `burst_memory`.
    pub(crate) holds_bursts: bool,
    /// Memory for this node's own bursts of messages that wait for credit. Dials have the same amount. Like send buffers, it
    /// is no part of [`Config::memory_budget`].
    pub(crate) burst_memory: usize,
    /// Memory for the readers of the streams of queues, feeds and watches. One address gets half of it. It is no part of
    /// [`Config::memory_budget`], whose smallest value has no space for hundreds of queues.
    pub(crate) library_reader_memory: usize,
    /// Number of peers whose session counters are remembered: at least one for each session.
    pub(crate) known_peers: usize,
    send_window: usize,
    /// Indexed by [`Pool`].
    pools: [usize; Pool::ALL.len()],
}

/// Numbers of concurrent handlers, and the memory for the requests of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallLimits {
    pub(crate) unary: usize,
    /// Unary methods of this library.
    pub(crate) system: usize,
    pub(crate) streams: usize,
    /// Streams of queues, feeds and watches.
    pub(crate) library_streams: usize,
    pub(crate) request_memory: usize,
}

/// A setting above its default that results in a lower limit than the default does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoweredLimit {
    pub(crate) setting: &'static str,
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) remedy: &'static str,
}

#[derive(Clone, Copy)]
struct Setting {
    value: usize,
    default: usize,
}

impl Setting {
    fn of(config: &Config, field: impl Fn(&Config) -> usize) -> Self {
        Self { value: field(config), default: field(&Config::default()) }
    }

    fn changed(self) -> Option<usize> {
        (self.value != self.default).then_some(self.value)
    }

    fn is_lowered(self) -> bool {
        self.value < self.default
    }
}

impl CallLimits {
    fn new(handlers: Setting, streams: Option<usize>, default_streams: usize, request_memory: usize) -> Self {
        let streams = streams.or_else(|| handlers.changed()).unwrap_or(default_streams);
        Self {
            unary: handlers.value,
            system: handlers.value.max(handlers.default),
            streams,
            library_streams: streams.max(default_streams),
            request_memory,
        }
    }
}

/// A budget of one peer, with and without the effect of [`Config::memory_budget`].
struct PeerBudget {
    scaled: usize,
    unscaled: usize,
}

impl PeerBudget {
    fn new(config: &Config, pools: &[usize], pool: Pool, field: fn(&Config) -> usize) -> Self {
        let Setting { value, default } = Setting::of(config, field);
        let peers = pool.setting(&Config::default().flow_control) / default;
        let share = default.min(pools[pool as usize] / peers);
        // A stored result of `Node::config` may contain the share, and must give another node the same limits.
        if config.memory_budget.is_some() && (value == default || value == share) {
            Self { scaled: share, unscaled: default }
        } else {
            Self { scaled: value, unscaled: value }
        }
    }
}

fn pool_size(config: &Config, pool: Pool, per_peer: CallLimits) -> usize {
    let setting = Setting::of(config, |it| pool.setting(&it.flow_control));
    match config.memory_budget {
        Some(sum) if setting.changed().is_none() => config.share_of(sum, pool),
        _ if pool == Pool::StreamReaders => {
            let calls = config.rpc.max_pending_calls.saturating_add(per_peer.unary);
            let streams = calls.max(per_peer.streams).min(1 << 16);
            setting.value.max(2 * streams * READER_COST)
        }
        _ => setting.value,
    }
}

impl Limits {
    pub(crate) fn resolve(config: &Config) -> Self {
        let Config { rpc, flow_control, .. } = config;
        let handlers = Setting::of(config, |it| it.max_handlers);
        let calls = CallLimits::new(handlers, rpc.max_streams, DEFAULT_MAX_STREAMS, rpc.max_request_bytes);
        let handlers = Setting::of(config, |it| it.rpc.max_handlers_per_peer);
        let calls_per_peer = CallLimits::new(
            handlers,
            rpc.max_streams_per_peer,
            DEFAULT_MAX_STREAMS_PER_PEER,
            rpc.max_request_bytes_per_peer,
        );

        let pools = Pool::ALL.map(|pool| pool_size(config, pool, calls_per_peer));
        let windows =
            PeerBudget::new(config, &pools, Pool::MailboxWindows, |it| it.flow_control.window_budget_per_peer);
        let large =
            PeerBudget::new(config, &pools, Pool::LargeMessages, |it| it.flow_control.large_message_budget_per_peer);
        let send_window = PeerBudget::new(config, &pools, Pool::ReceiveWindows, |it| it.quic.send_window as usize);
        let flows = Setting::of(config, |it| it.flow_control.max_mailboxes_per_peer);
        let has_small_window = Setting::of(config, |it| it.flow_control.initial_window).is_lowered();
        let library_readers = calls.library_streams.saturating_mul(2 * READER_COST);
        Self {
            calls,
            calls_per_peer,
            flows: flows.changed().unwrap_or(DEFAULT_MAX_FLOWS),
            window_budget_per_peer: windows.unscaled,
            reserve_per_peer: large.unscaled,
            frames_per_peer: large.scaled,
            mailbox_messages: if has_small_window { 0 } else { config.mailbox_capacity },
            mailbox_size: flow_control.mailbox_capacity_bytes.min(flow_control.max_window),
            holds_bursts: !Setting::of(config, |it| it.flow_control.send_buffer_size).is_lowered(),
            burst_memory: pools[Pool::SentData as usize].max(64 * MIB),
            library_reader_memory: library_readers.max(pools[Pool::StreamReaders as usize]),
            known_peers: config.connection.max_known_peers.max(config.max_sessions),
            send_window: send_window.scaled.max(MIB).min(config.quic.send_window as usize),
            pools,
        }
    }

    /// Returns the size of a pool.
    pub(crate) fn pool(&self, pool: Pool) -> usize {
        self.pools[pool as usize]
    }
}

impl Config {
    /// Lowers the unchanged budgets per peer to their usual shares of the pools of [`Config::memory_budget`].
    pub(crate) fn with_scaled_budgets(mut self) -> Self {
        let limits = Limits::resolve(&self);
        self.flow_control.large_message_budget_per_peer = limits.frames_per_peer;
        self.quic.send_window = limits.send_window as u32;
        self
    }

    /// Returns the budget for a process with a memory limit: half of it, or else the least. `None` if that would save nothing.
    pub(crate) fn budget_within(&self, limit: usize) -> Option<usize> {
        let limits = Limits::resolve(self);
        let without_budget = Pool::ALL.into_iter().fold(0, |sum: usize, pool| sum.saturating_add(limits.pool(pool)));
        let with = |budget| Self { memory_budget: Some(budget), ..self.clone() };
        let least = (limit / 2..without_budget).step_by(MIB).find(|sum| with(*sum).validate_memory_budget().is_ok());
        least.filter(|budget| with(*budget).validate().is_ok())
    }

    /// Returns the raised settings that lower a limit.
    pub(crate) fn lowered_limits(&self) -> Vec<LoweredLimit> {
        const USE_SUM: &str = "remove this setting, so that memory_budget sizes its budgets";
        let limits = Limits::resolve(self);
        let check = |setting, remedy, field: fn(&mut Self) -> &mut usize, limit: fn(&Limits) -> usize| {
            let default = *field(&mut Self::default());
            let mut unchanged = self.clone();
            let value = std::mem::replace(field(&mut unchanged), default);
            let from = limit(&Limits::resolve(&unchanged));
            let to = limit(&limits);
            (value > default && to < from).then_some(LoweredLimit { setting, from, to, remedy })
        };
        let lowered = [
            check("max_handlers", "set rpc.max_streams", |it| &mut it.max_handlers, |it| it.calls.streams),
            check(
                "rpc.max_handlers_per_peer",
                "set rpc.max_streams_per_peer",
                |it| &mut it.rpc.max_handlers_per_peer,
                |it| it.calls_per_peer.streams,
            ),
            check(
                "flow_control.max_mailboxes_per_peer",
                "remove this setting",
                |it| &mut it.flow_control.max_mailboxes_per_peer,
                |it| it.flows,
            ),
            check(
                "flow_control.window_budget",
                USE_SUM,
                |it| &mut it.flow_control.window_budget,
                |it| it.pool(Pool::MailboxWindows),
            ),
            check(
                "flow_control.large_message_budget",
                USE_SUM,
                |it| &mut it.flow_control.large_message_budget,
                |it| it.pool(Pool::SmallFrames),
            ),
        ];
        lowered.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests;
