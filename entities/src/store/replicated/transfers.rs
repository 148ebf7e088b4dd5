//! The snapshots that a voter is sending.
//!
//! openraft cancels a transfer whenever its leader misses a quorum or loses an election, so a long one might never end. Each
//! therefore has a task of its own. A snapshot has only committed entries, so it stays valid under any later leader.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tokio::task::JoinHandle;

use super::format::VoterId;
use crate::lock;

#[derive(Default)]
pub(super) struct Transfers {
    running: Mutex<BTreeMap<VoterId, Transfer>>,
    /// The recipient and the cause of the last transfer, if it has failed.
    pub(super) failure: Mutex<Option<(VoterId, String)>>,
    /// The disk has space for only one copy of the state.
    pub(super) copy_turn: tokio::sync::Mutex<()>,
}

/// It ends on drop.
struct Transfer {
    /// The snapshot has at least the entries up to this one.
    index: u64,
    task: JoinHandle<()>,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Transfers {
    pub(super) fn start(&self, recipient: VoterId, index: u64, send: impl Future<Output = ()> + Send + 'static) {
        lock(&self.running).insert(recipient, Transfer { index, task: tokio::spawn(send) });
    }

    pub(super) fn is_running(&self, recipient: VoterId) -> bool {
        lock(&self.running).get(&recipient).is_some_and(|transfer| !transfer.task.is_finished())
    }

    /// Ends the transfers to all other recipients.
    pub(super) fn keep(&self, is_wanted: impl Fn(VoterId) -> bool) {
        lock(&self.running).retain(|id, transfer| is_wanted(*id) && !transfer.task.is_finished());
    }

    /// Returns the last entry that each recipient is sure to get.
    pub(super) fn last_entries(&self) -> Vec<u64> {
        lock(&self.running).values().map(|transfer| transfer.index).collect()
    }

    pub(super) fn has_copy(&self) -> bool {
        self.copy_turn.try_lock().is_err()
    }
}
