//! Carries the [timelines](super::timeline) of an outbox from one owner of a shard to the next.
//!
//! Only the system's clock measures the time between two owners. Each delayed record has its time. A step of that clock
//! outdates them, so the outbox then adds a record with a new [`Reading`].

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use distribute::__companion::Backoff;
use tokio::time::sleep;

use super::timeline::{Found, Now};
use super::waiting::Waiting;
use super::{AFTER_FAILURE, Outbox, STORE_TIMEOUT, within};
use crate::error::StoreError;
use crate::lock;
use crate::queue::TARGET;
use crate::queue::clock::{MIN_STEP, Steps, system_time};
use crate::queue::outgoing::{DELAYED_PREFIX, Outgoing, PREFIX};
use crate::queue::stored::{Millis, Reading, seal, unseal};
use crate::shards::Epochs;
use crate::store::{Record, RecordWrite};

/// These names have no space, so no release takes them for messages.
const READING_PREFIX: &str = "outbox-time/";

/// The start of that prefix and of [`DELAYED_PREFIX`].
const TIMED_PREFIX: &str = "outbox-";

fn record_of(shard: u16, reading: Reading) -> Record {
    let name = format!("{READING_PREFIX}{:016x}/{:012x}/{shard:03x}", reading.series, reading.time);
    Record { shard, value: seal(&name, &reading), name }
}

impl Outbox {
    fn now(&self) -> Now {
        Now { steady: self.clock.now().as_millis() as Millis, system: system_time() }
    }

    pub(super) fn remaining(&self, waiting: &Waiting) -> Millis {
        if waiting.delay.is_none() {
            return 0;
        }
        lock(&self.timelines).remaining(waiting, self.now())
    }

    /// Returns the records for a write that starts next. Like that write, it waits while the store is unavailable.
    pub(crate) async fn stamp(&self, outgoing: Outgoing, shard: u16, epoch: u64, sequence: u64) -> Vec<Record> {
        if !lock(&self.timelines).has(shard, epoch) {
            // The scan of all gained shards may take seconds.
            let epoch = self.epochs.borrow().get(&shard).copied().unwrap_or(epoch);
            let mut backoff = Backoff::of_weak(self.requests.node(), AFTER_FAILURE);
            while let Err(error) = self.start_timelines(&[(shard, epoch)].into()).await
                && !error.is_permanent()
            {
                backoff.wait(&error).await;
            }
        }
        let reading = lock(&self.timelines).reading(shard, self.now());
        outgoing.into_records(shard, reading.expect("the shard has got a timeline"), sequence)
    }

    /// Gives each shard a timeline for its epoch.
    pub(in crate::queue) async fn resume(&self, epochs: &Epochs) -> Result<(), StoreError> {
        let _resuming = self.resuming.lock().await;
        self.start_timelines(epochs).await
    }

    /// After a permanent error, the shards start new series, so that their saves can continue.
    async fn start_timelines(&self, epochs: &Epochs) -> Result<(), StoreError> {
        let gained = lock(&self.timelines).of_other_epochs(epochs);
        let result = match self.find(&gained).await {
            Err(error) if !error.is_permanent() => return Err(error),
            result => result,
        };
        let owned = self.epochs.borrow().clone();
        for (shard, epoch) in &gained {
            let mut timelines = lock(&self.timelines);
            // Another task may have been first, and its timeline may be in use.
            if !timelines.has(*shard, *owned.get(shard).unwrap_or(epoch)) {
                let found = result.as_ref().ok().and_then(|(found, _)| found.get(shard));
                timelines.start(*shard, *epoch, found, self.now());
            }
        }
        let (_, obsolete) =
            result.inspect_err(|error| tracing::debug!(target: TARGET, %error, "outbox starts new series"))?;
        if !obsolete.is_empty() {
            // Otherwise the next owner removes them.
            let _ = self.remove_records(&obsolete.iter().collect::<Vec<_>>(), epochs).await;
        }
        Ok(())
    }

    /// Also returns the records of the readings that are obsolete.
    async fn find(&self, epochs: &Epochs) -> Result<(BTreeMap<u16, Found>, Vec<Record>), StoreError> {
        let mut found = BTreeMap::<u16, Found>::new();
        let mut readings = Vec::new();
        let add_timed = |records: &[Record]| {
            for record in records {
                let found = found.entry(record.shard).or_default();
                if record.name.starts_with(DELAYED_PREFIX) {
                    found.add_message(record);
                    // A new plain message must not pass it before `add_stored` has run.
                    self.change(|lanes| _ = self.mark_unread(lanes, record));
                } else if let Ok(reading) = unseal::<Reading>(&record.name, &record.value) {
                    found.add_reading(reading);
                    readings.push((record.clone(), reading));
                }
            }
        };
        self.scan(epochs.keys().copied().collect(), TIMED_PREFIX, add_timed).await?;

        let with_times = found.keys().copied().collect();
        let add_plain = |records: &[Record]| {
            for record in records {
                found.entry(record.shard).or_default().add_message(record);
            }
        };
        self.scan(with_times, PREFIX, add_plain).await?;

        readings.retain(|(record, reading)| found[&record.shard].needed_reading() != Some(*reading));
        Ok((found, readings.into_iter().map(|(record, _)| record).collect()))
    }

    pub(super) async fn save_steps(&self) -> Infallible {
        let mut steps = Steps::new(self.clock);
        let mut is_unsaved = false;
        loop {
            sleep(Duration::from_millis(MIN_STEP)).await;
            is_unsaved |= steps.take();
            if is_unsaved {
                is_unsaved = self.save_readings().await.is_err_and(|error| !error.is_permanent());
            }
        }
    }

    async fn save_readings(&self) -> Result<(), StoreError> {
        let mut shards = BTreeSet::new();
        for lane in self.lanes.borrow().values().filter(|lane| lane.has_delayed) {
            shards.extend(lane.sizes.iter().filter(|(_, size)| **size > 0).map(|(shard, _)| *shard));
        }
        let epochs = self.epochs.borrow().clone();
        let write = |shard| {
            let reading = lock(&self.timelines).reading(shard, self.now())?;
            Some(RecordWrite::without_state(shard, *epochs.get(&shard)?, vec![record_of(shard, reading)]))
        };
        let writes: Vec<_> = shards.into_iter().filter_map(write).collect();
        if !writes.is_empty() {
            tracing::debug!(target: TARGET, kind = self.kind, shards = writes.len(), "outbox saves a step of the clock");
            within(STORE_TIMEOUT, self.store.save_with_records(self.kind, &writes)).await?;
        }
        Ok(())
    }
}
