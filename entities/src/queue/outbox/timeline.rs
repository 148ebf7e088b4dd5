//! The order and the times of the records of an outbox.
//!
//! The name of a record has the time at which its message is due, so a scan finds the messages in the order in which they would
//! have run without an outage. That time is from a clock that never jumps. The records of a shard that share a clock are a
//! *series*, and all records of a series precede the next series. An owner that finds delayed messages continues their series.

use std::collections::BTreeMap;

use super::order;
use super::waiting::Waiting;
use crate::queue::outgoing::Stamp;
use crate::queue::stored::{Delay, Millis, Reading};
use crate::shards::Epochs;
use crate::store::Record;

/// Returns `None` for a record of a release before 0.1.5, which has no time.
fn stamp_of(record: &Record) -> Option<Stamp> {
    let [series, due, sequence, _index, _shard] = numbers(record).collect::<Vec<_>>()[..] else { return None };
    Some(Stamp { series, due, sequence })
}

fn numbers(record: &Record) -> impl Iterator<Item = u64> {
    order(&record.name).split(' ').map_while(|number| u64::from_str_radix(number, 16).ok())
}

/// Returns an order that is above the series of a record, and below the next one.
pub(super) fn end_of_series(record: &Record) -> String {
    format!("{}~", order(&record.name).split(' ').next().unwrap_or_default())
}

/// The present time on both clocks of a process.
#[derive(Clone, Copy)]
pub(super) struct Now {
    pub(super) steady: Millis,
    pub(super) system: Millis,
}

struct Timeline {
    /// Epoch of the owner that has started or continued the series.
    epoch: u64,
    series: u64,
    /// Is added to the steady clock, with wrapping.
    offset: Millis,
}

impl Timeline {
    fn time(&self, now: Now) -> Millis {
        self.offset.wrapping_add(now.steady)
    }
}

/// The series of each shard. A lost shard keeps its entry, because its last saves may still need it.
#[derive(Default)]
pub(super) struct Timelines(BTreeMap<u16, Timeline>);

impl Timelines {
    pub(super) fn has(&self, shard: u16, epoch: u64) -> bool {
        self.0.get(&shard).is_some_and(|timeline| timeline.epoch == epoch)
    }

    pub(super) fn of_other_epochs(&self, epochs: &Epochs) -> Epochs {
        let pairs = epochs.iter().map(|(shard, epoch)| (*shard, *epoch));
        pairs.filter(|(shard, epoch)| !self.has(*shard, *epoch)).collect()
    }

    pub(super) fn start(&mut self, shard: u16, epoch: u64, found: Option<&Found>, now: Now) {
        let continued = found.and_then(|found| found.continuation(now.system));
        let (series, time) = continued.unwrap_or((epoch, now.steady));
        self.0.insert(shard, Timeline { epoch, series, offset: time.wrapping_sub(now.steady) });
    }

    pub(super) fn reading(&self, shard: u16, now: Now) -> Option<Reading> {
        let timeline = self.0.get(&shard)?;
        Some(Reading { series: timeline.series, time: timeline.time(now), system: now.system })
    }

    /// Returns the time until a message is due. Only the system's clock knows that for the record of an earlier series.
    pub(super) fn remaining(&self, waiting: &Waiting, now: Now) -> Millis {
        let Some(Delay { start, length }) = waiting.delay else { return 0 };
        match stamp_of(&waiting.record).zip(self.0.get(&waiting.record.shard)) {
            Some((stamp, timeline)) if stamp.series == timeline.series => stamp.due.saturating_sub(timeline.time(now)),
            _ => length.saturating_sub(now.system.saturating_sub(start)),
        }
    }
}

/// The times in the records of a shard's earlier owners.
#[derive(Default)]
pub(super) struct Found {
    /// The last series with a message, and the time of its last send.
    last_send: Option<(u64, Option<Millis>)>,
    /// The last series with a delayed message.
    delayed_series: Option<u64>,
    /// Each delayed message has a reading too.
    last_reading: Option<Reading>,
}

impl Found {
    pub(super) fn add_message(&mut self, record: &Record) {
        let Some(series) = numbers(record).next() else { return };
        let delay = Waiting::delay_of(record);
        let length = delay.map_or(0, |delay| delay.length);
        let sent = stamp_of(record).map(|stamp| stamp.due.saturating_sub(length));
        self.last_send = self.last_send.max(Some((series, sent)));
        if let Some((time, delay)) = sent.zip(delay) {
            self.delayed_series = self.delayed_series.max(Some(series));
            self.add_reading(Reading { series, time, system: delay.start });
        }
    }

    pub(super) fn add_reading(&mut self, reading: Reading) {
        self.last_reading = self.last_reading.max(Some(reading));
    }

    /// Returns the reading from which the series continues, if it does.
    pub(super) fn needed_reading(&self) -> Option<Reading> {
        let (series, _) = self.last_send?;
        self.last_reading.filter(|reading| reading.series == series && self.delayed_series == Some(series))
    }

    /// Returns the series and its present time.
    fn continuation(&self, system: Millis) -> Option<(u64, Millis)> {
        let reading = self.needed_reading()?;
        let (series, sent) = self.last_send?;
        let by_system = reading.time.saturating_add(system.saturating_sub(reading.system));
        // The sequences of two owners have no order, so the time must rise.
        Some((series, by_system.max(sent?.saturating_add(1))))
    }
}
