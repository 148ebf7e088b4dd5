//! The epochs and the phases of the shards.

use std::collections::BTreeMap;

use tokio::sync::watch;

use super::Shards;
use crate::lock;
use crate::phase::Phase;

/// The shards that a node owns, with their epochs.
pub(crate) type Epochs = BTreeMap<u16, u64>;

/// The last epoch of each shard on this host. It leaves the phase `Open` only under the lock of this map.
pub(super) type OwnedShards = BTreeMap<u16, OwnedShard>;

pub(super) struct OwnedShard {
    epoch: u64,
    /// Each receiver keeps the shard busy.
    phase: watch::Sender<Phase>,
    /// Tombstones that this epoch has written.
    deletions: u64,
}

impl OwnedShard {
    fn is_open(&self) -> bool {
        *self.phase.borrow() == Phase::Open
    }
}

impl Shards {
    pub(crate) fn epochs(&self) -> watch::Receiver<Epochs> {
        self.epochs.subscribe()
    }

    pub(super) fn is_open(&self, shard: u16) -> bool {
        self.epochs.borrow().contains_key(&shard)
    }

    pub(super) fn open(&self, shard: u16, epoch: u64) -> watch::Sender<Phase> {
        let phase = watch::Sender::new(Phase::Open);
        let earlier = lock(&self.owned).insert(shard, OwnedShard { epoch, phase: phase.clone(), deletions: 0 });
        debug_assert!(earlier.is_none_or(|earlier| !earlier.is_open()), "a shard has one open epoch");
        self.epochs.send_modify(|epochs| _ = epochs.insert(shard, epoch));
        phase
    }

    /// Lets a shard reach a later phase. Returns `None` if it has never been open.
    pub(super) fn close(&self, shard: u16, phase: Phase) -> Option<watch::Sender<Phase>> {
        self.epochs.send_modify(|epochs| _ = epochs.remove(&shard));
        let owned = lock(&self.owned);
        let sender = &owned.get(&shard)?.phase;
        sender.send_modify(|present| *present = phase.max(*present));
        Some(sender.clone())
    }

    /// Returns the epoch of an open shard, and a receiver that keeps the shard busy.
    pub(super) fn enter(&self, shard: u16) -> Option<(u64, watch::Receiver<Phase>)> {
        let owned = lock(&self.owned);
        let open = owned.get(&shard).filter(|shard| shard.is_open())?;
        Some((open.epoch, open.phase.subscribe()))
    }

    /// Waits until each open shard has been without a busy key.
    pub(crate) async fn been_idle(&self) {
        let phases = Vec::from_iter(lock(&self.owned).values().filter(|it| it.is_open()).map(|it| it.phase.clone()));
        for phase in phases {
            phase.closed().await;
        }
    }

    pub(crate) fn count_deletion(&self, shard: u16) {
        if let Some(shard) = lock(&self.owned).get_mut(&shard) {
            shard.deletions += 1;
        }
    }

    /// Returns an open shard with at least this many deletions, and without a busy key.
    pub(super) fn idle_shard_with(&self, deletions: u64) -> Option<u16> {
        let fits = |shard: &OwnedShard| shard.deletions >= deletions && shard.is_open() && shard.phase.is_closed();
        lock(&self.owned).iter().find(|(_, shard)| fits(shard)).map(|(number, _)| *number)
    }
}
