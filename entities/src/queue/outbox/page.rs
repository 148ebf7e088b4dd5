//! One page of the records for a section. Plain and delayed messages have different prefixes, so it merges several scans.

use super::Context;
use super::clocks::Now;
use super::pace::Limits;
use super::records::{Stored, after, end_of_series, order};
use crate::queue::outgoing::{DELAYED_PREFIX, PREFIX};
use crate::store::{Record, RecordScan};

/// The records that a page should have.
pub(super) struct Selection {
    pub(super) shards: Vec<u16>,
    /// The lowest [`order`].
    pub(super) start: String,
    pub(super) limits: Limits,
    pub(super) delayed: Delayed,
}

#[derive(Clone, Copy)]
pub(super) enum Delayed {
    /// The section has no delayed records.
    None,
    /// The page has only the messages that were due at this time. A plain one that is sent during its scans might pass a delayed one.
    DueAt(Now),
    All,
}

/// A page that waits for a scan.
pub(super) struct Page {
    selection: Selection,
    stage: Stage,
}

/// The scans in their order.
enum Stage {
    /// It is first, so that the next one has each plain message that was sent before one of its messages.
    Delayed {
        shards: Vec<u16>,
    },
    Plain {
        delayed: Vec<Stored>,
    },
    /// Finds out whether more plain messages follow. Without it, a steady flow of them would keep the delayed ones here
    /// until they are due.
    BeyondPlain {
        delayed: Vec<Stored>,
        plain: Vec<Stored>,
    },
}

pub(super) enum Progress {
    Scan(Page, RecordScan),
    Complete {
        records: Vec<Stored>,
        /// Whether a scan has found further records, which must wait for another page.
        is_cut: bool,
    },
}

impl Selection {
    fn scan(&self, prefix: &str, start: &str, context: &Context<'_>) -> RecordScan {
        let mut scan = RecordScan::new(self.shards.clone(), &format!("{prefix}{} ", context.section));
        scan.start.push_str(start);
        RecordScan { size: self.limits.size as u32, limit: self.limits.len as u16, ..scan }
    }

    /// Returns the first message that the page must omit, and the time at which it is not due.
    fn first_early(&self, records: &[Stored], context: &Context<'_>) -> Option<(usize, Now)> {
        let Delayed::DueAt(now) = self.delayed else { return None };
        let is_early =
            |stored: &Stored| matches!(stored, Stored::Message(waiting) if context.clocks.is_early(waiting, now));
        records.iter().position(is_early).map(|index| (index, now))
    }

    /// Continues with the delayed messages that may be due although they follow an early one, because they have other clocks.
    ///
    /// If the early one is due at 50, a shard whose clock shows 20 is done. One whose clock shows 90 may have a message for 70.
    fn skip_early(&self, early: &Record, mut shards: Vec<u16>, now: Now, context: &Context<'_>) -> (Stage, RecordScan) {
        shards.retain(|shard| !context.clocks.has_not_reached(*shard, early, now));
        // The clock of its own shard has not reached it, unless that clock belongs to a later series.
        let is_of_earlier_series = !context.clocks.has_not_reached(early.shard, early, now);
        let start = if is_of_earlier_series { end_of_series(early) } else { after(early) };
        let scan = RecordScan { shards: shards.clone(), ..self.scan(DELAYED_PREFIX, &start, context) };
        (Stage::Delayed { shards }, scan)
    }

    /// Merges the scans. Each may have ended before further records, so only those below `end` are complete.
    fn complete(
        &self,
        plain: Vec<Stored>,
        delayed: Vec<Stored>,
        end: Option<String>,
        context: &Context<'_>,
    ) -> Progress {
        let mut records = plain;
        records.extend(delayed);
        let found = records.len();
        records.retain(|stored| Some(order(stored.record())) < end.as_deref());
        let is_cut = records.len() < found;
        records.sort_by(|one, other| order(one.record()).cmp(order(other.record())));
        if let Delayed::DueAt(now) = self.delayed {
            records.retain(|stored| !context.clocks.has_not_reached(stored.record().shard, stored.record(), now));
        }
        Progress::Complete { records, is_cut }
    }
}

impl Page {
    pub(super) fn start(selection: Selection, context: &Context<'_>) -> (Self, RecordScan) {
        let (stage, prefix) = match selection.delayed {
            Delayed::None => (Stage::Plain { delayed: Vec::new() }, PREFIX),
            Delayed::DueAt(_) | Delayed::All => (Stage::Delayed { shards: selection.shards.clone() }, DELAYED_PREFIX),
        };
        let scan = selection.scan(prefix, &selection.start, context);
        (Self { selection, stage }, scan)
    }

    pub(super) fn limits(&self) -> Limits {
        self.selection.limits
    }

    pub(super) fn on_scanned(self, mut found: Vec<Stored>, context: &Context<'_>) -> Progress {
        let Self { selection, stage } = self;
        let (stage, scan) = match stage {
            Stage::Delayed { shards } => match selection.first_early(&found, context) {
                Some((0, now)) => selection.skip_early(found[0].record(), shards, now, context),
                first_early => {
                    found.truncate(first_early.map_or(usize::MAX, |(index, _)| index));
                    (Stage::Plain { delayed: found }, selection.scan(PREFIX, &selection.start, context))
                }
            },
            Stage::Plain { delayed } => match (end_of(&found), end_of(&delayed)) {
                (Some(end_of_plain), Some(end)) if end_of_plain < end => {
                    let scan = RecordScan { limit: 1, ..selection.scan(PREFIX, &end_of_plain, context) };
                    (Stage::BeyondPlain { delayed, plain: found }, scan)
                }
                (end, None) | (_, end) => return selection.complete(found, delayed, end, context),
            },
            Stage::BeyondPlain { delayed, plain } => {
                let end = end_of(if found.is_empty() { &delayed } else { &plain });
                return selection.complete(plain, delayed, end, context);
            }
        };
        Progress::Scan(Self { selection, stage }, scan)
    }
}

/// Returns the lowest [`order`] after the records of a scan.
fn end_of(records: &[Stored]) -> Option<String> {
    records.last().map(|stored| after(stored.record()))
}
