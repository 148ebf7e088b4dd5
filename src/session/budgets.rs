//! Memory that all sessions of a node share.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use crate::budget::MemoryBudget;
use crate::config::Config;
use crate::id::Source;
use crate::proto::flow::CreditPool;
use crate::proto::sessions::SessionId;
use crate::session::calls::budgets::StreamBudgets;
use crate::transport::connection::WindowMemory;
use crate::wire::{MAX_DECLARATION, MAX_OVERHEAD};

/// Memory that each session may use for queued service frames, and for messages that wait for an earlier one, in bytes.
/// A session that needs more takes parts of this size from the budgets of the node. These are limited per host, because
/// a member can use any number of names.
pub(crate) const BUDGET_STEP: usize = 1024 * 1024;

/// Memory that all sessions of a node share.
#[derive(Debug)]
pub(crate) struct NodeBudgets {
    /// Credit for windows beyond the first one of each flow. Locked after the inbox of a session.
    pub(crate) credit: Mutex<CreditPool>,
    /// Incomplete large frames.
    pub(crate) large_frames: Arc<MemoryBudget>,
    /// Incomplete small frames, and the received bytes of large frames that wait for memory.
    pub(crate) small_frames: Arc<MemoryBudget>,
    /// Data that QUIC buffers for streams that wait for memory or for the node task. It is separate, because otherwise a frame could
    /// wait for memory that it holds itself.
    pub(crate) unread: Arc<MemoryBudget>,
    /// Receive window of a stream, in bytes.
    pub(crate) stream_window: u32,
    /// Schemas and methods that peers have declared.
    pub(crate) schemas: Arc<MemoryBudget>,
    /// Service frames that peers have not read.
    pub(crate) services: Arc<MemoryBudget>,
    pub(crate) streams: StreamBudgets,
    /// Receive windows of all connections.
    pub(crate) windows: Arc<MemoryBudget>,
    /// Unacknowledged data of all connections.
    sent: Arc<MemoryBudget>,
}

impl NodeBudgets {
    pub(crate) fn new(config: &Config) -> Arc<Self> {
        let (total, max_frame) = (config.flow_control.large_message_budget, config.max_message_size + MAX_OVERHEAD);
        Arc::new(Self {
            credit: Mutex::new(CreditPool::new(config.flow_control.window_budget as u64, total as u64)),
            large_frames: MemoryBudget::new(total, max_frame),
            small_frames: MemoryBudget::new(total, BUDGET_STEP),
            unread: MemoryBudget::new(total, max_frame.min(config.quic.stream_window as usize)),
            stream_window: config.quic.stream_window,
            schemas: MemoryBudget::new(total, MAX_DECLARATION),
            services: MemoryBudget::new(total, BUDGET_STEP),
            streams: StreamBudgets::new(config),
            windows: MemoryBudget::new(total, 0),
            sent: MemoryBudget::new(total, 0),
        })
    }

    /// Returns the memory for a new connection to this address.
    pub(crate) fn window_memory(&self, source: Source) -> WindowMemory {
        let [receive, unread, send] =
            [&self.windows, &self.unread, &self.sent].map(|budget| budget.empty_share(source));
        WindowMemory { receive, unread, send }
    }
}

/// Changes of the credit pool that affect other sessions.
#[derive(Debug, Default)]
pub(crate) struct PoolChange {
    affected: BTreeSet<u64>,
}

impl PoolChange {
    pub(crate) fn of(pool: &mut CreditPool) -> Self {
        let mut affected = pool.take_unblocked_sessions();
        affected.extend(pool.take_sessions_to_report());
        Self { affected }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.affected.is_empty()
    }

    /// Returns the sessions that may receive more credit, or may have to notify their peers.
    pub(crate) fn affected(&self) -> impl Iterator<Item = SessionId> {
        self.affected.iter().copied().map(SessionId)
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.affected.extend(other.affected);
    }
}
