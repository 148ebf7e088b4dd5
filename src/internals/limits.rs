//! Thresholds and budgets, for the search over mixed traffic.

use crate::api::node::handle::Node;
use crate::config::budgets::Pool;
use crate::config::{Config, Limits};
use crate::session::calls::MAX_BATCHES;
use crate::session::calls::items::FULL_BATCH;
use crate::session::outbox::FULL_BUFFER;
use crate::transport::connection::MAX_LIGHT_WRITE;

/// Values at which the handling of traffic changes.
pub struct Thresholds {
    /// In bytes.
    pub sizes: Vec<usize>,
    /// Numbers of flows, or of their values.
    pub counts: Vec<usize>,
}

pub fn thresholds(config: &Config) -> Thresholds {
    let config = config.clone().with_scaled_budgets();
    let limits = Limits::resolve(&config);
    // Most constants and default settings are powers of two.
    let mut sizes: Vec<usize> = (7..=28).map(|bits| 1 << bits).collect();
    sizes.extend([MAX_LIGHT_WRITE, FULL_BATCH, FULL_BUFFER, config.max_message_size, config.quic.send_window as usize]);
    sizes.extend([config.flow_control.window_budget_per_peer, config.flow_control.large_message_budget_per_peer]);
    for pool in Pool::ALL {
        // One address gets half of a pool.
        sizes.extend([limits.pool(pool), limits.pool(pool) / 2]);
    }
    sizes.sort_unstable();
    sizes.dedup();
    let mut counts: Vec<usize> = (0..=14).map(|bits| 1 << bits).collect();
    counts.extend([MAX_BATCHES, config.quic.message_streams - 1, limits.calls_per_peer.streams]);
    Thresholds { sizes, counts }
}

/// Returns the names of the budgets that are not empty, with their bytes in use.
pub fn used_budgets(node: &Node) -> Vec<(String, usize)> {
    let used = Pool::ALL.map(|pool| (format!("{pool:?}"), node.shared().sessions.budgets.used(pool)));
    used.into_iter().filter(|(_, bytes)| *bytes > 0).collect()
}
