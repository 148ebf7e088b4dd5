//! Finds the records that earlier owners of a shard have left.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Outbox;
use crate::error::StoreError;
use crate::queue::TARGET;
use crate::queue::outbox::records::{is_delayed, removal};
use crate::queue::outgoing::PREFIX;
use crate::shards::Epochs;
use crate::store::RecordScan;

/// Start of the names under which releases 0.1.5 and 0.1.6 note a step of the clock. They need it for their delayed messages.
const STEP_PREFIX: &str = "outbox-time/";

/// Time after a failed scan of gained shards. A store that lacks records may get them with an update of its server.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(30);

impl Outbox {
    /// Finds the records that earlier owners of the shards have left.
    pub(crate) async fn scan_gained_shards(self: Arc<Self>) {
        let mut changes = self.epochs.clone();
        let mut scanned = Epochs::new();
        loop {
            let epochs = changes.borrow_and_update().clone();
            scanned.retain(|shard, epoch| epochs.get(shard) == Some(epoch));
            self.machine.send_modify(|machine| machine.keep_shards(&scanned));
            let gained = epochs.keys().copied().filter(|shard| !scanned.contains_key(shard)).collect();
            match self.add_stored(gained).await {
                Ok(()) if changes.changed().await.is_err() => return,
                Ok(()) => scanned = epochs,
                Err(StoreError::Unsupported(_)) => sleep(PAUSE_AFTER_REFUSAL).await,
                Err(error) if error.is_permanent() => {
                    tracing::warn!(target: TARGET, kind = self.kind, error = error.to_string(), "cannot read the outbox");
                    sleep(PAUSE_AFTER_REFUSAL).await;
                }
                Err(_) => sleep(PAUSE_AFTER_FAILURE).await,
            }
        }
    }

    /// Starts to forward the stored records of shards.
    pub(in crate::queue) async fn add_stored(&self, shards: Vec<u16>) -> Result<(), StoreError> {
        // The start of all prefixes.
        let mut scan = RecordScan::new(shards, PREFIX.trim_end());
        let epochs = self.epochs.borrow().clone();
        let mut has_delayed = false;
        loop {
            let records = self.read(&scan).await?;
            let Some(last) = records.last() else { return Ok(()) };
            scan.continue_after(last);
            self.on_added(&records);
            // The steps are last in the order of the names.
            has_delayed |= records.iter().any(is_delayed);
            let steps = records.iter().filter(|record| !has_delayed && record.name.starts_with(STEP_PREFIX));
            let removals: Vec<_> = steps.map(|record| removal(record, &epochs)).collect();
            if !removals.is_empty() {
                // Otherwise the next owner removes them.
                let _ = self.remove(&removals).await;
            }
        }
    }
}
