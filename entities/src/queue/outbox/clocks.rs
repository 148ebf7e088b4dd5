//! The times of the records of an outbox.
//!
//! The name of a record has the time at which its message is due, so a scan finds the messages in the order in which they would
//! have run without an outage. That time is from the clock of its shard, which never jumps. The records that share a clock are a
//! *series*, and all records of a series precede the next series.
//!
//! The next owner of a shard starts a new series, unless it finds delayed messages. It then continues their clock from the last
//! [`Reading`], and adds the time that the system's clock has advanced since. Each delayed record has a reading. A step
//! of the system's clock outdates them, so the owner then saves a record with a new one.

use std::collections::BTreeMap;
use std::time::Instant;

use super::records::{self, READING_PREFIX, Waiting};
use crate::queue::TARGET;
use crate::queue::stored::{Delay, Millis, Reading, unseal};
use crate::shards::Epochs;
use crate::store::Record;

/// The present time on the clocks of a process.
#[derive(Clone, Copy)]
pub(super) struct Now {
    /// For the timers.
    pub(super) instant: Instant,
    /// It never jumps, and also runs while the machine is suspended.
    pub(super) steady: Millis,
    pub(super) system: Millis,
}

struct Clock {
    /// Epoch of the owner that has started or continued the series.
    epoch: u64,
    series: u64,
    /// Is added to the steady clock, with wrapping.
    offset: Millis,
    /// Whether the store has no reading from after the last step of the system's clock.
    has_unsaved_step: bool,
}

impl Clock {
    fn time(&self, now: Now) -> Millis {
        self.offset.wrapping_add(now.steady)
    }
}

/// The clock of each shard. A lost shard keeps its entry, because its last saves may still need it.
#[derive(Default)]
pub(super) struct Clocks(BTreeMap<u16, Clock>);

impl Clocks {
    pub(super) fn has(&self, shard: u16, epoch: u64) -> bool {
        self.0.get(&shard).is_some_and(|clock| clock.epoch == epoch)
    }

    /// Returns the shards that lack a clock for their epoch.
    pub(super) fn missing(&self, epochs: &Epochs) -> Epochs {
        let pairs = epochs.iter().map(|(shard, epoch)| (*shard, *epoch));
        pairs.filter(|(shard, epoch)| !self.has(*shard, *epoch)).collect()
    }

    /// Gives clocks to the shards whose records were scanned. `owned` has the present epochs.
    pub(super) fn start(&mut self, scanned: &Epochs, findings: &Findings, owned: &Epochs, now: Now) {
        for (&shard, &epoch) in scanned {
            // Another task may have been first, and its clock may be in use.
            if self.has(shard, owned.get(&shard).copied().unwrap_or(epoch)) {
                continue;
            }
            let continued = findings.shards.get(&shard).and_then(|found| found.continuation(now.system));
            if let Some((series, time)) = continued {
                tracing::debug!(target: TARGET, shard, series, time, "outbox continues the clock of delayed messages");
            }
            let (series, time) = continued.unwrap_or((epoch, now.steady));
            let offset = time.wrapping_sub(now.steady);
            self.0.insert(shard, Clock { epoch, series, offset, has_unsaved_step: false });
        }
    }

    pub(super) fn reading(&self, shard: u16, now: Now) -> Option<Reading> {
        let clock = self.0.get(&shard)?;
        Some(Reading { series: clock.series, time: clock.time(now), system: now.system })
    }

    pub(super) fn on_step(&mut self) {
        for clock in self.0.values_mut() {
            clock.has_unsaved_step = true;
        }
    }

    pub(super) fn has_unsaved_step(&self, shard: u16) -> bool {
        self.0.get(&shard).is_some_and(|clock| clock.has_unsaved_step)
    }

    pub(super) fn on_step_saved(&mut self, shard: u16) {
        if let Some(clock) = self.0.get_mut(&shard) {
            clock.has_unsaved_step = false;
        }
    }

    /// Returns the time until a message is due. Only the system's clock knows that for the record of an earlier series.
    pub(super) fn remaining(&self, waiting: &Waiting, now: Now) -> Millis {
        let Some(Delay { start, length }) = waiting.delay else { return 0 };
        match records::stamp(&waiting.record).zip(self.0.get(&waiting.record.shard)) {
            Some((stamp, clock)) if stamp.series == clock.series => stamp.due.saturating_sub(clock.time(now)),
            _ => length.saturating_sub(now.system.saturating_sub(start)),
        }
    }

    /// Returns whether the clock of a shard has the series of a record, and has not reached its time.
    pub(super) fn has_not_reached(&self, shard: u16, record: &Record, now: Now) -> bool {
        let pair = self.0.get(&shard).zip(records::stamp(record));
        pair.is_some_and(|(clock, stamp)| clock.series == stamp.series && clock.time(now) < stamp.due)
    }

    /// Returns whether a message of any series has some of its delay left.
    pub(super) fn is_early(&self, waiting: &Waiting, now: Now) -> bool {
        self.remaining(waiting, now) > 0
    }
}

/// The times in the records that earlier owners of shards have left.
#[derive(Default)]
pub(super) struct Findings {
    shards: BTreeMap<u16, Found>,
    readings: Vec<(Record, Reading)>,
}

impl Findings {
    pub(super) fn add(&mut self, records: &[Record]) {
        for record in records {
            let found = self.shards.entry(record.shard).or_default();
            if !record.name.starts_with(READING_PREFIX) {
                found.add_message(record);
            } else if let Ok(reading) = unseal::<Reading>(&record.name, &record.value) {
                found.add_step(reading);
                self.readings.push((record.clone(), reading));
            }
        }
    }

    pub(super) fn shards(&self) -> Vec<u16> {
        self.shards.keys().copied().collect()
    }

    /// Returns the records of the readings from which no later owner will continue.
    pub(super) fn obsolete(&self) -> impl Iterator<Item = &Record> {
        let obsolete = self.readings.iter().filter(|(record, reading)| !self.shards[&record.shard].needs(*reading));
        obsolete.map(|(record, _)| record)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Sent {
    series: u64,
    /// A record of a release before 0.1.5 has none.
    time: Option<Millis>,
}

/// The findings in one shard.
#[derive(Default)]
struct Found {
    last_send: Option<Sent>,
    /// The last series with a delayed message.
    delayed_series: Option<u64>,
    last_reading: Option<Reading>,
    /// The last reading with a record of its own.
    last_step: Option<Reading>,
}

impl Found {
    fn add_message(&mut self, record: &Record) {
        let Some(series) = records::series(record) else { return };
        let delay = records::delay(record);
        let length = delay.map_or(0, |delay| delay.length);
        let sent = records::stamp(record).map(|stamp| stamp.due.saturating_sub(length));
        self.last_send = self.last_send.max(Some(Sent { series, time: sent }));
        if let Some((time, delay)) = sent.zip(delay) {
            self.delayed_series = self.delayed_series.max(Some(series));
            self.add_reading(Reading { series, time, system: delay.start });
        }
    }

    fn add_reading(&mut self, reading: Reading) {
        self.last_reading = self.last_reading.max(Some(reading));
    }

    fn add_step(&mut self, reading: Reading) {
        self.last_step = self.last_step.max(Some(reading));
        self.add_reading(reading);
    }

    /// Returns whether the record of a reading must stay. A message with a later reading may leave before the older ones.
    fn needs(&self, step: Reading) -> bool {
        self.last_step == Some(step) && self.needed_reading().is_some_and(|needed| needed.series == step.series)
    }

    /// Returns the reading from which the series continues, if it does.
    fn needed_reading(&self) -> Option<Reading> {
        let series = self.last_send?.series;
        self.last_reading.filter(|reading| reading.series == series && self.delayed_series == Some(series))
    }

    /// Returns the series and its present time.
    fn continuation(&self, system: Millis) -> Option<(u64, Millis)> {
        let reading = self.needed_reading()?;
        let Sent { series, time: sent } = self.last_send?;
        let by_system = reading.time.saturating_add(system.saturating_sub(reading.system));
        // The sequences of two owners have no order, so the time must rise.
        Some((series, by_system.max(sent?.saturating_add(1))))
    }
}
