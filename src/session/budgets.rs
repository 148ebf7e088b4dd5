//! Memory that all sessions of a node share.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use crate::config::budgets::{FRAME_OVERHEAD, Pool};
use crate::config::{Config, Limits};
use crate::id::Source;
use crate::proto::flow::CreditPool;
use crate::proto::sessions::SessionId;
use crate::transport::connection::WindowMemory;
use crate::util::budget::MemoryBudget;
use crate::wire::{MAX_DECLARATION, MAX_OVERHEAD};

/// Memory that each session may use for queued directory frames, in bytes. A session that needs more takes parts of this
/// size from the budget of the node. That is limited per host, because a member can use any number of names.
pub(crate) const BUDGET_STEP: usize = 1024 * 1024;

const _: () = assert!(MAX_OVERHEAD <= FRAME_OVERHEAD);

/// Memory that all sessions of a node share. [`Pool`] describes each budget.
#[derive(Debug)]
pub(crate) struct NodeBudgets {
    /// Credit of mailboxes beyond their initial windows. Locked after the inbox of a session.
    pub(crate) credit: Mutex<CreditPool>,
    pub(crate) stream_windows: Arc<MemoryBudget>,
    pub(crate) large_stream_windows: Arc<MemoryBudget>,
    pub(crate) large_requests: Arc<MemoryBudget>,
    pub(crate) readers: Arc<MemoryBudget>,
    /// The last two budgets again, for the streams of queues, feeds and watches.
    pub(crate) library_requests: Arc<MemoryBudget>,
    pub(crate) library_readers: Arc<MemoryBudget>,
    pub(crate) large_frames: Arc<MemoryBudget>,
    pub(crate) small_frames: Arc<MemoryBudget>,
    pub(crate) unread: Arc<MemoryBudget>,
    pub(crate) windows: Arc<MemoryBudget>,
    sent: Arc<MemoryBudget>,
    /// See [`Limits::burst_memory`].
    pub(crate) bursts: Arc<MemoryBudget>,
    pub(crate) schemas: Arc<MemoryBudget>,
    pub(crate) directory: Arc<MemoryBudget>,
    /// Receive window of a QUIC stream, in bytes.
    pub(crate) stream_window: u32,
}

impl NodeBudgets {
    pub(crate) fn new(config: &Config, limits: &Limits) -> Arc<Self> {
        let max_frame = config.max_message_size + MAX_OVERHEAD;
        let credit = |pool| limits.pool(pool) as u64;
        let budget = |pool, largest| MemoryBudget::new(limits.pool(pool), largest);
        let pool = CreditPool::new(credit(Pool::MailboxWindows), credit(Pool::LargeMessages));
        Arc::new(Self {
            credit: Mutex::new(pool.with_space_for(max_frame as u64)),
            stream_windows: budget(Pool::StreamWindows, 0),
            large_stream_windows: budget(Pool::LargeStreamWindows, 0),
            large_requests: budget(Pool::LargeRequests, config.max_message_size),
            readers: budget(Pool::StreamReaders, 0),
            library_requests: budget(Pool::LargeRequests, config.max_message_size),
            library_readers: MemoryBudget::new(limits.library_reader_memory, 0),
            large_frames: budget(Pool::LargeFrames, max_frame),
            small_frames: budget(Pool::SmallFrames, BUDGET_STEP),
            unread: budget(Pool::WaitingData, max_frame.min(config.quic.stream_window as usize)),
            windows: budget(Pool::ReceiveWindows, 0),
            sent: budget(Pool::SentData, 0),
            bursts: MemoryBudget::new(limits.burst_memory, 0),
            schemas: budget(Pool::Declarations, MAX_DECLARATION),
            directory: budget(Pool::DirectoryFrames, BUDGET_STEP),
            stream_window: config.quic.stream_window,
        })
    }

    /// Returns the bytes that are taken from a pool.
    #[cfg(feature = "internals")]
    pub(crate) fn used(&self, pool: Pool) -> usize {
        let (windows, large_messages) = crate::util::sync::lock(&self.credit).granted();
        match pool {
            Pool::MailboxWindows => windows as usize,
            Pool::LargeMessages => large_messages as usize,
            Pool::StreamWindows => self.stream_windows.used(),
            Pool::LargeStreamWindows => self.large_stream_windows.used(),
            Pool::LargeRequests => self.large_requests.used(),
            Pool::StreamReaders => self.readers.used(),
            Pool::LargeFrames => self.large_frames.used(),
            Pool::SmallFrames => self.small_frames.used(),
            Pool::WaitingData => self.unread.used(),
            Pool::ReceiveWindows => self.windows.used(),
            Pool::SentData => self.sent.used(),
            Pool::Declarations => self.schemas.used(),
            Pool::DirectoryFrames => self.directory.used(),
        }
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
    pub(crate) fn of(pool: &CreditPool) -> Self {
        let mut affected = BTreeSet::new();
        affected.extend(pool.admitted_sessions());
        Self { affected }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.affected.is_empty()
    }

    /// Returns the sessions whose demands can be served now.
    pub(crate) fn affected(&self) -> impl Iterator<Item = SessionId> {
        self.affected.iter().copied().map(SessionId)
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.affected.extend(other.affected);
    }
}
