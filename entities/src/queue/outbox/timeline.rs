//! The order and the times of the records of an outbox.
//!
//! The name of a record has the time at which its message is due, so a scan finds the messages in the order in which they would
//! have run without an outage. That time is from a clock that never jumps. Each epoch of a shard starts a *series* with a clock
//! of its own, and all records of a series precede those of the next one. A local outbox continues the series that it finds.

use distribute::node::LeaseClock;

use super::order;
use super::outgoing::Stamp;
use super::waiting::Waiting;
use crate::queue::clock::system_time;
use crate::queue::stored::{Delay, Millis};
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

#[derive(Clone, Copy)]
pub(super) struct Timeline {
    clock: LeaseClock,
    /// Is added to the clock, with wrapping.
    offset: Millis,
    /// The series of an earlier outbox, and the first sequence that this one adds to it.
    continued: Option<(u64, u64)>,
}

impl Timeline {
    pub(super) fn new(clock: LeaseClock) -> Self {
        Self { clock, offset: 0, continued: None }
    }

    pub(super) fn continue_after(&mut self, found: Found, first_sequence: u64) {
        let Some((series, Some(sent))) = found.newest else { return };
        let by_system = found.newest_delayed.filter(|(other, ..)| *other == series);
        let by_system = by_system.map_or(0, |(_, sent, start)| sent + system_time().saturating_sub(start));
        self.offset = sent.max(by_system).wrapping_sub(self.clock.now().as_millis() as Millis);
        self.continued = Some((series, first_sequence));
    }

    fn now(&self) -> Millis {
        self.offset.wrapping_add(self.clock.now().as_millis() as Millis)
    }

    pub(super) fn stamp(&self, epoch: u64, sequence: u64) -> Stamp {
        Stamp { series: self.continued.map_or(epoch, |(series, _)| series), due: self.now(), sequence }
    }

    /// Returns the time until a message is due. Only the system's clock knows that for the record of another process.
    pub(super) fn remaining(&self, waiting: &Waiting, epochs: &Epochs) -> Millis {
        let Some(Delay { start, length }) = waiting.delay else { return 0 };
        let is_own = |stamp: &Stamp| match self.continued {
            Some((_, first_sequence)) => stamp.sequence >= first_sequence,
            None => epochs.get(&waiting.record.shard) == Some(&stamp.series),
        };
        match stamp_of(&waiting.record).filter(is_own) {
            Some(stamp) => stamp.due.saturating_sub(self.now()),
            None => length.saturating_sub(system_time().saturating_sub(start)),
        }
    }
}

/// The last sends of earlier outboxes, each with its series and its time in that series.
#[derive(Default)]
pub(super) struct Found {
    newest: Option<(u64, Option<Millis>)>,
    /// Also has the time of the system.
    newest_delayed: Option<(u64, Millis, Millis)>,
}

impl Found {
    pub(super) fn add(&mut self, record: &Record) {
        let Some(series) = numbers(record).next() else { return };
        let delay = Waiting::delay_of(record);
        let sent = stamp_of(record).map(|stamp| stamp.due.saturating_sub(delay.map_or(0, |delay| delay.length)));
        self.newest = self.newest.max(Some((series, sent)));
        if let Some((sent, delay)) = sent.zip(delay) {
            self.newest_delayed = self.newest_delayed.max(Some((series, sent, delay.start)));
        }
    }
}
