//! The choice of the next records of a lane.
//!
//! Saves commit out of order, so each read starts at the first record. A cursor only passes the records of blocked keys, and
//! returns for each record that is added before it.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;

use super::timeline::end_of_series;
use super::waiting::Waiting;
use super::{Outbox, order};
use crate::error::StoreError;
use crate::queue::item::{PAGE_LEN, PAGE_SIZE};
use crate::queue::name::SectionKey;
use crate::queue::outgoing::{DELAYED_PREFIX, PREFIX};
use crate::shards::Epochs;
use crate::store::{Record, RecordScan};

pub(super) struct Reader {
    outbox: Arc<Outbox>,
    section: SectionKey,
    /// All records with a lower [`order`] are blocked.
    cursor: String,
    /// Shards that wait until the others have had a turn. Names start with the epoch, so some shards would always be first.
    served: BTreeSet<u16>,
    /// The same before the last batch.
    served_before: BTreeSet<u16>,
    /// Present while only due messages are read, because the queue has no space for delayed ones.
    pub(super) only_due_until: Option<Instant>,
}

/// A number of records, and a size in bytes at which no more are added.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) len: usize,
    pub(super) size: usize,
}

pub(super) enum Next {
    Batch(Vec<Waiting>),
    Damaged(Record, StoreError),
    /// The lane has only the records of blocked keys.
    Nothing,
}

impl Reader {
    pub(super) fn new(outbox: Arc<Outbox>, section: SectionKey) -> Self {
        Self {
            outbox,
            section,
            cursor: String::new(),
            served: BTreeSet::new(),
            served_before: BTreeSet::new(),
            only_due_until: None,
        }
    }

    pub(super) async fn next(&mut self, epochs: &Epochs, limits: Limits) -> Result<Next, StoreError> {
        self.served_before.clone_from(&self.served);
        let mut page_limits = limits;
        loop {
            let (unread, has_obstacles) =
                self.outbox.with_lane(&self.section, |lane| (lane.unread.take(), !lane.obstacles.is_empty()));
            if let Some(unread) = unread.filter(|unread| *unread < self.cursor) {
                self.cursor = unread;
            }
            // The cursor applies to all shards.
            if has_obstacles {
                self.served.clear();
            }
            let records = self.read_in_turn(epochs, page_limits).await?;
            match self.select(&records, limits) {
                Next::Nothing if !records.is_empty() => page_limits = Limits { len: PAGE_LEN, size: self.max_size() },
                next => return Ok(next),
            }
        }
    }

    /// Reads a batch in place of the last one, from the shards whose turn that was.
    pub(super) async fn again(&mut self, epochs: &Epochs, limits: Limits) -> Result<Next, StoreError> {
        self.served.clone_from(&self.served_before);
        self.next(epochs, limits).await
    }

    pub(super) fn max_size(&self) -> usize {
        let max_message_size = self.outbox.max_message_size.min(self.outbox.store.max_write_size());
        PAGE_SIZE.min(max_message_size.div_ceil(4))
    }

    fn select(&mut self, records: &[Record], limits: Limits) -> Next {
        let mut decoded = Vec::new();
        let mut damaged = None;
        for record in records {
            match Waiting::decode(record) {
                Ok(waiting) => decoded.push(waiting),
                Err(error) => {
                    damaged = Some(Next::Damaged(record.clone(), error));
                    break;
                }
            }
        }
        // Under one lock, because a key that is unblocked in between would lose its order.
        let lanes = self.outbox.lanes.borrow();
        let lane = &lanes[&self.section];
        if lane.unread.as_ref().is_some_and(|unread| *unread < self.cursor) {
            return Next::Nothing;
        }
        let mut batch = Vec::new();
        let mut size = 0;
        for waiting in decoded {
            if batch.len() >= limits.len || size >= limits.size {
                break;
            }
            if !lane.obstacles.blocks(&waiting.item.key) {
                size += waiting.record.value.len();
                batch.push(waiting);
            } else if batch.is_empty() {
                self.cursor = after(&waiting.record);
            }
        }
        if batch.is_empty() { damaged.unwrap_or(Next::Nothing) } else { Next::Batch(batch) }
    }

    async fn read_in_turn(&mut self, epochs: &Epochs, limits: Limits) -> Result<Vec<Record>, StoreError> {
        loop {
            let shards: Vec<_> = epochs.keys().copied().filter(|shard| !self.served.contains(shard)).collect();
            let records = self.read_both_sorts(&shards, limits).await?;
            if records.len() >= limits.len
                || records.iter().map(|record| record.value.len()).sum::<usize>() >= limits.size
            {
                self.served.extend(records.iter().map(|record| record.shard));
                return Ok(records);
            }
            let has_skipped_shards = !std::mem::take(&mut self.served).is_empty();
            if !records.is_empty() || !has_skipped_shards {
                return Ok(records);
            }
        }
    }

    async fn read_both_sorts(&self, shards: &[u16], limits: Limits) -> Result<Vec<Record>, StoreError> {
        // These are first, so that the second read has each plain message that was sent before one of them.
        let has_delayed = self.outbox.lanes.borrow()[&self.section].has_delayed;
        let delayed = if has_delayed { self.read_delayed(shards, limits).await? } else { Vec::new() };
        let mut records = self.read(PREFIX, &self.cursor, shards, limits).await?;
        // Each page may have ended before further records.
        let Some(mut end) = delayed.last().map(after) else { return Ok(records) };
        if let Some(end_of_plain) = records.last().map(after).filter(|end_of_plain| *end_of_plain < end) {
            // Without this read, a steady flow of plain messages would keep the delayed ones here until they are due.
            let further = self.read(PREFIX, &end_of_plain, shards, Limits { len: 1, ..limits }).await?;
            if !further.is_empty() {
                end = end_of_plain;
            }
        }
        records.extend(delayed);
        records.retain(|record| order(&record.name) < end.as_str());
        records.sort_by(|one, other| order(&one.name).cmp(order(&other.name)));
        Ok(records)
    }

    async fn read_delayed(&self, shards: &[u16], limits: Limits) -> Result<Vec<Record>, StoreError> {
        let is_early = |record: &Record| Waiting::decode(record).is_ok_and(|it| self.outbox.remaining(&it) > 0);
        let mut start = self.cursor.clone();
        loop {
            let mut records = self.read(DELAYED_PREFIX, &start, shards, limits).await?;
            let first_early = self.only_due_until.and_then(|_| records.iter().position(is_early));
            if first_early != Some(0) {
                records.truncate(first_early.unwrap_or(usize::MAX));
                return Ok(records);
            }
            start = end_of_series(&records[0]);
        }
    }

    async fn read(&self, prefix: &str, start: &str, shards: &[u16], limits: Limits) -> Result<Vec<Record>, StoreError> {
        let mut scan = RecordScan::new(shards.to_vec(), &format!("{prefix}{} ", self.section));
        scan.start.push_str(start);
        self.outbox.read(&RecordScan { size: limits.size as u32, limit: limits.len as u16, ..scan }).await
    }
}

/// Returns the lowest [`order`] above that of a record.
fn after(record: &Record) -> String {
    format!("{} ", order(&record.name))
}
