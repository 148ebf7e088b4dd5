//! Memory that the streaming calls of all sessions share. Each use has a budget of its own, because streams can keep
//! their parts for as long as they are open.

use std::sync::Arc;

use crate::budget::MemoryBudget;
use crate::config::Config;

/// Approximate memory of the reader of a QUIC stream, in bytes.
pub(crate) const READER_COST: usize = 8 * 1024;

#[derive(Debug)]
pub(crate) struct StreamBudgets {
    /// Growth of windows up to `rpc.stream_window`, and beyond it.
    pub(super) windows: [Arc<MemoryBudget>; 2],
    /// Streamed requests that exceed their window, until their handler reads the next one.
    pub(super) large_items: Arc<MemoryBudget>,
    /// Readers of QUIC streams of items. One host gets enough for the calls that one session can have.
    pub(crate) readers: Arc<MemoryBudget>,
}

impl StreamBudgets {
    pub(crate) fn new(config: &Config) -> Self {
        let calls = config.rpc.max_pending_calls.saturating_add(config.rpc.max_handlers_per_peer).min(1 << 16);
        Self {
            windows: [(); 2].map(|()| MemoryBudget::new(config.flow_control.window_budget, 0)),
            large_items: MemoryBudget::new(config.flow_control.large_message_budget, config.max_message_size),
            readers: MemoryBudget::new(config.flow_control.large_message_budget, calls * READER_COST),
        }
    }
}
