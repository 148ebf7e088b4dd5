//! Sizes of the memory budgets of a node. The documentation of [`Config::memory_budget`] has the same table.

use super::check::{KIB, MIB, check};
use super::{Config, FlowControlConfig};
use crate::error::ConfigError;

/// Approximate memory of the reader of a QUIC stream, in bytes.
pub(crate) const READER_COST: usize = 8 * KIB;

/// Upper bound for the size of a frame without its body, in bytes.
pub(crate) const FRAME_OVERHEAD: usize = 4 * KIB;

/// Size of the smallest part of [`Config::memory_budget`], in bytes.
const MIN_PART: usize = 2 * MIB;

/// A memory budget that all peers of a node share. Uses that can wait for each other have separate ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Unread messages and their credit. Without it, only mailboxes that are being read get more.
    MailboxWindows,
    /// Reserves for those mailboxes. Without it, they wait.
    LargeMessages,
    /// Growth of the windows of streams up to `rpc.stream_window`. Without it, they stay small.
    StreamWindows,
    /// Their growth beyond that size.
    LargeStreamWindows,
    /// Streamed requests that exceed their window, until they are read. Without it, they wait.
    LargeRequests,
    /// Readers of streams. Without it, new streaming calls are overloaded.
    StreamReaders,
    /// Incomplete frames above 64 KiB. Without it, they wait.
    LargeFrames,
    /// Smaller ones. Without it, the session ends.
    SmallFrames,
    /// Data in QUIC whose stream waits for memory or for the node task. Without it, the whole connection waits.
    WaitingData,
    /// Growth of the receive windows of connections. Without it, idle connections are replaced.
    ReceiveWindows,
    /// Unacknowledged data beyond 8 MiB per connection. Without it, transfers are slower.
    SentData,
    /// Types and methods that peers have declared. Without it, the session ends.
    Declarations,
    /// Frames about names, groups and monitors that peers have not read. Without it, the session ends.
    DirectoryFrames,
}

impl Pool {
    pub(crate) const ALL: [Self; 13] = [
        Self::MailboxWindows,
        Self::LargeMessages,
        Self::StreamWindows,
        Self::LargeStreamWindows,
        Self::LargeRequests,
        Self::StreamReaders,
        Self::LargeFrames,
        Self::SmallFrames,
        Self::WaitingData,
        Self::ReceiveWindows,
        Self::SentData,
        Self::Declarations,
        Self::DirectoryFrames,
    ];

    /// Returns the value of the setting that sizes this pool.
    pub(crate) fn setting(self, config: &FlowControlConfig) -> usize {
        match self {
            Self::MailboxWindows | Self::StreamWindows | Self::LargeStreamWindows => config.window_budget,
            _ => config.large_message_budget,
        }
    }

    /// Returns its number of parts of [`Config::memory_budget`].
    pub(crate) fn parts(self) -> usize {
        match self {
            Self::StreamReaders | Self::SmallFrames => 4,
            Self::LargeStreamWindows | Self::SentData | Self::Declarations | Self::DirectoryFrames => 1,
            _ => 2,
        }
    }

    /// Returns whether one address must have space for the largest frame.
    fn holds_frames(self) -> bool {
        matches!(self, Self::LargeRequests | Self::LargeFrames | Self::WaitingData)
    }
}

impl Config {
    /// Returns the size of a pool in which one address can have the largest frame, in bytes.
    fn frame_pool_size(&self) -> usize {
        2 * (self.max_message_size + FRAME_OVERHEAD)
    }

    /// Returns the size of one part of a sum, in bytes. The pools of frames may take more than their parts.
    fn part_size(&self, sum: usize) -> usize {
        let (of_frames, others): (Vec<_>, Vec<_>) = Pool::ALL.into_iter().partition(|pool| pool.holds_frames());
        let parts = |pools: &[Pool]| pools.iter().map(|pool| pool.parts()).sum::<usize>();
        let rest = sum.saturating_sub(self.frame_pool_size().saturating_mul(of_frames.len()));
        (sum / parts(&Pool::ALL)).min(rest / parts(&others))
    }

    /// Returns the size of a pool within a sum, in bytes.
    pub(super) fn share_of(&self, sum: usize, pool: Pool) -> usize {
        let share = self.part_size(sum) * pool.parts();
        if pool.holds_frames() { share.max(self.frame_pool_size()) } else { share }
    }

    pub(crate) fn validate_memory_budget(&self) -> Result<(), ConfigError> {
        check(
            self.memory_budget.is_none_or(|sum| self.part_size(sum) >= MIN_PART),
            "memory_budget",
            "must be at least 52 MiB, and 41 MiB more than six times max_message_size",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Limits;

    fn config(sum: usize, max_message_size: usize) -> Config {
        Config { memory_budget: Some(sum), max_message_size, ..Config::default() }
    }

    fn sum(config: &Config) -> usize {
        Pool::ALL.into_iter().map(|pool| Limits::resolve(config).pool(pool)).sum()
    }

    #[test]
    fn table_of_the_documentation_lists_each_pool_and_their_sum() {
        let docs = include_str!("../config.rs").lines().filter_map(|line| line.trim_start().strip_prefix("/// "));
        let mut rows = docs.skip_while(|line| !line.starts_with("| budget |")).skip(2);
        let defaults = Config::default();
        let marked = FlowControlConfig { window_budget: 0, ..FlowControlConfig::default() };
        for pool in Pool::ALL {
            let cells: Vec<_> = rows.next().unwrap().split('|').map(str::trim).collect();
            let setting = if pool.setting(&marked) == 0 { "`window_budget`" } else { "`large_message_budget`" };
            assert_eq!(cells[1].replace(' ', ""), format!("{pool:?}").to_lowercase());
            assert_eq!(
                cells[4..7],
                [&format!("{} MiB", Limits::resolve(&defaults).pool(pool) / MIB), setting, &pool.parts().to_string()]
            );
        }
        assert!(rows.next().unwrap().contains(&format!("**{:.1} GiB**", sum(&defaults) as f64 / (1 << 30) as f64)));
    }

    #[test]
    fn pools_add_up_to_the_memory_budget() {
        for (budget, message) in [(52 * MIB, MIB), (128 * MIB, 4 * MIB), (137 * MIB, 16 * MIB), (usize::MAX, MIB)] {
            let config = config(budget, message);
            assert_eq!(config.validate(), Ok(()));
            assert!(budget - sum(&config) < 26);
        }
    }

    #[test]
    fn derived_budget_lies_between_the_least_and_the_default() {
        let derived =
            [64, 256, 1024, 4000].map(|limit| Config::default().budget_within(limit * MIB).map(|sum| sum / MIB));
        assert_eq!(derived, [Some(137), Some(137), Some(512), Some(2000)]);
        assert_eq!(Config::default().budget_within(usize::MAX), None);
    }

    #[test]
    fn memory_budget_that_is_too_small_is_rejected() {
        for (budget, message) in [(0, 1), (52 * MIB - 1, MIB), (136 * MIB, 16 * MIB)] {
            assert!(config(budget, message).validate().unwrap_err().to_string().contains("memory_budget"));
        }
    }

    #[test]
    fn changed_settings_override_the_memory_budget() {
        let mut config = config(104 * MIB, MIB);
        let scaled = config.clone().with_scaled_budgets();
        assert_eq!(scaled.flow_control.window_budget_per_peer, 64 * MIB);
        assert_eq!(scaled.flow_control.large_message_budget_per_peer, MIB);
        assert_eq!(scaled.quic.send_window as usize, 2 * MIB);
        config.flow_control.large_message_budget = 16 * MIB;
        config.flow_control.window_budget_per_peer = 5 * MIB;
        assert_eq!(config.validate(), Ok(()));
        assert_eq!(
            [Pool::LargeFrames, Pool::MailboxWindows].map(|pool| Limits::resolve(&config).pool(pool)),
            [16 * MIB, 8 * MIB]
        );
        assert_eq!(config.with_scaled_budgets().flow_control.window_budget_per_peer, 5 * MIB);
    }
}
