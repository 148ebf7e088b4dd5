//! The task of one lane of an outbox.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distribute::error::CallError;
use tokio::time::sleep;

use super::{Epochs, Lane, Outbox, PREFIX, STORE_TIMEOUT, within};
use crate::error::explain;
use crate::queue::item::{GUEST_PAGE_LEN, Items, MessageId, PAGE_LEN, PAGE_SIZE};
use crate::queue::name::SectionKey;
use crate::queue::protocol::{Command, Source};
use crate::queue::stored::{HoldId, unseal};
use crate::queue::{QueueError, TARGET};
use crate::store::{Record, RecordRemoval, RecordScan};

/// Bounds of the pause after a failure.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Longest pause after a gate has refused a message for a lasting reason.
const MAX_REFUSED_PAUSE: Duration = Duration::from_secs(30);

/// Limit for the time of one request, which doubles after each timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(1800);

/// Size of the first batch, in bytes. It doubles with each success, so a slow path is not flooded.
const FIRST_BATCH_SIZE: usize = 16 << 10;

pub(super) struct Forwarder {
    outbox: Arc<Outbox>,
    section: SectionKey,
    batch_size: usize,
    timeout: Duration,
    /// Shards that wait until the others have had a turn. Names start with the epoch, so some shards would always be first.
    served: BTreeSet<u16>,
    /// Lets the section keep the ids of `unremoved`.
    hold: HoldId,
    /// Names and shards of the records that were sent, and that this or another outbox may send again.
    unremoved: BTreeMap<String, u16>,
    /// A hold whose records are removed.
    released: Option<HoldId>,
}

impl Forwarder {
    pub(super) fn new(outbox: Arc<Outbox>, section: SectionKey) -> Self {
        Self {
            timeout: outbox.requests.default_timeout(),
            outbox,
            section,
            batch_size: FIRST_BATCH_SIZE,
            served: BTreeSet::new(),
            hold: HoldId(MessageId::random()),
            unremoved: BTreeMap::new(),
            released: None,
        }
    }

    pub(super) async fn run(mut self) {
        let mut pause = MIN_PAUSE;
        loop {
            self.change_lane(|lane| lane.has_additions = false);
            match self.forward_batch().await {
                Ok(true) => pause = MIN_PAUSE,
                Ok(false) if self.try_end().await => return,
                Ok(false) => {}
                Err(error) => {
                    let is_refused = self.outbox.requests.is_of_guest() && error.is_permanent();
                    pause = pause.min(if is_refused { MAX_REFUSED_PAUSE } else { MAX_PAUSE });
                    self.on_failure(error);
                    sleep(pause).await;
                    pause *= 2;
                }
            }
        }
    }

    fn change_lane(&self, change: impl FnOnce(&mut Lane)) {
        self.outbox.change(|lanes| change(lanes.get_mut(&self.section).expect("only its task removes a lane")));
    }

    /// Returns false if the lane has no records.
    async fn forward_batch(&mut self) -> Result<bool, QueueError> {
        let epochs = self.outbox.epochs.borrow().clone();
        let records = self.read(&epochs).await?;
        if records.is_empty() {
            return Ok(false);
        }
        let items = records.iter().map(|record| unseal(&record.name, &record.value)).collect::<Result<_, _>>()?;
        // The next owner of a shard may need this hold, so it is left to expire.
        if self.unremoved.len() > 2 * PAGE_LEN || self.unremoved.values().any(|shard| !epochs.contains_key(shard)) {
            self.replace_hold();
        }
        self.unremoved.extend(records.iter().map(|record| (record.name.clone(), record.shard)));
        let source = Source::Outbox { hold: self.hold, released: self.released };
        self.outbox.requests.ask(&self.section, Command::Append { items: Items(items), source }, self.timeout).await?;
        self.released = None;
        self.remove(&records, &epochs).await?;
        if self.unremoved.is_empty() {
            self.released = Some(self.replace_hold());
        }
        self.batch_size = (2 * self.batch_size).clamp(FIRST_BATCH_SIZE, PAGE_SIZE);
        Ok(true)
    }

    fn replace_hold(&mut self) -> HoldId {
        self.unremoved.clear();
        std::mem::replace(&mut self.hold, HoldId(MessageId::random()))
    }

    async fn read(&mut self, epochs: &Epochs) -> Result<Vec<Record>, QueueError> {
        let max_message_size = self.outbox.max_message_size.min(self.outbox.store.dyn_max_write_size());
        let size = self.batch_size.min(max_message_size.div_ceil(4));
        let limit = if self.outbox.requests.is_of_guest() { GUEST_PAGE_LEN } else { PAGE_LEN };
        loop {
            let shards = epochs.keys().copied().filter(|shard| !self.served.contains(shard)).collect();
            let scan = RecordScan::new(shards, &format!("{PREFIX}{} ", self.section));
            let records = self.outbox.read(&RecordScan { size: size as u32, limit: limit as u16, ..scan }).await?;
            if records.len() == limit || records.iter().map(|record| record.value.len()).sum::<usize>() >= size {
                self.served.extend(records.iter().map(|record| record.shard));
                return Ok(records);
            }
            let has_skipped_shards = !std::mem::take(&mut self.served).is_empty();
            if !records.is_empty() || !has_skipped_shards {
                return Ok(records);
            }
        }
    }

    async fn remove(&mut self, records: &[Record], epochs: &Epochs) -> Result<(), QueueError> {
        let removal = |Record { shard, name, .. }: &Record| RecordRemoval {
            shard: *shard,
            epoch: epochs.get(shard).copied().unwrap_or(0),
            name: name.clone(),
        };
        let removals: Vec<_> = records.iter().map(removal).collect();
        let passed = within(STORE_TIMEOUT, self.outbox.store.dyn_remove_records(self.outbox.kind, &removals)).await?;
        if passed != vec![true; records.len()] {
            self.replace_hold();
            return Err(QueueError::Displaced);
        }
        for record in records {
            self.unremoved.remove(&record.name);
        }
        self.change_lane(|lane| {
            lane.error = None;
            records.iter().for_each(|record| lane.remove(record.shard, record.value.len() as u64));
        });
        Ok(())
    }

    fn on_failure(&mut self, error: QueueError) {
        // One message suffices to find out whether the obstacle remains.
        self.batch_size = 1;
        match error {
            QueueError::Displaced => return self.outbox.fenced.notify_one(),
            QueueError::Call(CallError::Timeout(_)) => self.timeout = MAX_TIMEOUT.min(self.timeout.saturating_mul(2)),
            _ => {}
        }
        let queue = self.section.queue();
        let is_known =
            self.outbox.lanes.borrow().iter().any(|(section, lane)| section.queue() == queue && lane.error.is_some());
        if !is_known && error != QueueError::shutdown() {
            tracing::warn!(target: TARGET, kind = self.outbox.kind, queue, error = explain(&error), "outbox cannot forward messages");
        }
        self.change_lane(|lane| lane.error = Some(error));
        self.outbox.lanes.send_modify(|_| ());
    }

    /// Removes the lane, unless it has new records.
    async fn try_end(&mut self) -> bool {
        if self.outbox.lanes.borrow()[&self.section].has_additions {
            return false;
        }
        if let Some(hold) = self.released.take() {
            // Otherwise the hold expires.
            let _ = self.outbox.requests.ask(&self.section, Command::Release(hold), self.timeout).await;
        }
        let mut has_ended = false;
        self.outbox.change(|lanes| {
            has_ended = !lanes[&self.section].has_additions;
            if has_ended {
                lanes.remove(&self.section);
            }
        });
        has_ended
    }
}
