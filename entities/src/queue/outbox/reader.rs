//! The choice of the next records for a section.
//!
//! Saves commit out of order, so each read starts at the first record. A cursor only passes the records of keys that are held
//! back, and returns for each record that is added before it. Plain and delayed messages have different prefixes, so a
//! read merges several scans.

use std::collections::BTreeSet;
use std::time::Instant;

use super::Context;
use super::pace::Limits;
use super::records::{Stored, Waiting, after, end_of_series, is_delayed, order};
use super::refusals::Refusals;
use crate::error::StoreError;
use crate::queue::outgoing::{DELAYED_PREFIX, PREFIX};
use crate::shards::Epochs;
use crate::store::{Record, RecordScan};

#[derive(Default)]
pub(super) struct Reader {
    shards: Vec<u16>,
    /// All records with a lower [`order`] are held back.
    cursor: String,
    /// The lowest [`order`] of the records that were added or freed since the start of the last page.
    unread: Option<String>,
    has_delayed: bool,
    /// Shards that wait until the others have had a turn. Names start with the epoch, so some shards would always be first.
    served: BTreeSet<u16>,
    /// The same before the last read.
    served_before: BTreeSet<u16>,
    /// Present while only due messages are read, because the queue has no space for delayed ones.
    omits_early_until: Option<Instant>,
}

/// A read that waits for a scan.
pub(super) struct Read {
    batch: Limits,
    /// They exceed those of the batch while the read passes records that are held back.
    page: Limits,
    stage: Stage,
}

/// The scans for one page, in their order.
enum Stage {
    /// It is first, so that the next one has each plain message that was sent before one of its messages.
    Delayed,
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

pub(super) enum Next {
    Scan(Read, RecordScan),
    Batch(Vec<Waiting>),
    Damaged(Record, StoreError),
    /// All records are held back.
    Nothing,
}

impl Reader {
    pub(super) fn set_shards(&mut self, epochs: &Epochs) {
        self.shards = epochs.keys().copied().collect();
    }

    pub(super) fn has_unread(&self) -> bool {
        self.unread.is_some()
    }

    pub(super) fn has_delayed(&self) -> bool {
        self.has_delayed
    }

    pub(super) fn on_added(&mut self, record: &Record) {
        self.has_delayed |= is_delayed(record);
        if self.unread.as_deref().is_none_or(|unread| order(record) < unread) {
            self.unread = Some(order(record).to_owned());
        }
    }

    /// Lets the next page start at the first record.
    pub(super) fn rewind(&mut self) {
        self.unread = Some(String::new());
    }

    pub(super) fn omits_early_until(&self) -> Option<Instant> {
        self.omits_early_until
    }

    pub(super) fn omit_early_until(&mut self, until: Instant) {
        self.omits_early_until = Some(until);
    }

    /// Returns true when the time without early messages has ended.
    pub(super) fn include_early_if_due(&mut self, now: Instant) -> bool {
        let is_due = self.omits_early_until.take_if(|until| *until <= now).is_some();
        if is_due {
            self.rewind();
        }
        is_due
    }

    pub(super) fn start(&mut self, limits: Limits, refusals: &Refusals, context: &Context<'_>) -> (Read, RecordScan) {
        self.served_before.clone_from(&self.served);
        self.start_page(limits, limits, refusals, context)
    }

    /// Reads a batch in place of the last one, from the shards whose turn that was.
    pub(super) fn start_again(
        &mut self,
        limits: Limits,
        refusals: &Refusals,
        context: &Context<'_>,
    ) -> (Read, RecordScan) {
        self.served.clone_from(&self.served_before);
        self.start_page(limits, limits, refusals, context)
    }

    fn start_page(
        &mut self,
        batch: Limits,
        page: Limits,
        refusals: &Refusals,
        context: &Context<'_>,
    ) -> (Read, RecordScan) {
        if let Some(unread) = self.unread.take().filter(|unread| *unread < self.cursor) {
            self.cursor = unread;
        }
        // The cursor applies to all shards.
        if !refusals.is_empty() {
            self.served.clear();
        }
        self.first_scan(batch, page, context)
    }

    fn first_scan(&self, batch: Limits, page: Limits, context: &Context<'_>) -> (Read, RecordScan) {
        let (stage, prefix) = if self.has_delayed {
            (Stage::Delayed, DELAYED_PREFIX)
        } else {
            (Stage::Plain { delayed: Vec::new() }, PREFIX)
        };
        (Read { batch, page, stage }, self.scan(prefix, &self.cursor, page, context))
    }

    fn scan(&self, prefix: &str, start: &str, limits: Limits, context: &Context<'_>) -> RecordScan {
        let shards = self.shards.iter().copied().filter(|shard| !self.served.contains(shard)).collect();
        let mut scan = RecordScan::new(shards, &format!("{prefix}{} ", context.section));
        scan.start.push_str(start);
        RecordScan { size: limits.size as u32, limit: limits.len as u16, ..scan }
    }

    pub(super) fn on_page(
        &mut self,
        read: Read,
        found: Vec<Stored>,
        refusals: &Refusals,
        context: &Context<'_>,
    ) -> Next {
        let Read { batch, page, stage } = read;
        let records = match stage {
            Stage::Delayed => {
                let (stage, scan) = self.after_delayed(found, page, context);
                return Next::Scan(Read { batch, page, stage }, scan);
            }
            Stage::Plain { delayed } => match (end_of(&found), end_of(&delayed)) {
                (_, None) => found,
                (Some(end_of_plain), Some(end)) if end_of_plain < end => {
                    let scan = self.scan(PREFIX, &end_of_plain, Limits { len: 1, ..page }, context);
                    return Next::Scan(Read { batch, page, stage: Stage::BeyondPlain { delayed, plain: found } }, scan);
                }
                (_, end) => merge(found, delayed, end),
            },
            Stage::BeyondPlain { delayed, plain } => {
                let end = end_of(if found.is_empty() { &delayed } else { &plain });
                merge(plain, delayed, end)
            }
        };
        let is_empty = records.is_empty();
        let has_omitted_shards = self.take_turns(&records, page);
        let (read, scan) = match self.select(records, batch, refusals) {
            Next::Nothing if !is_empty => {
                self.start_page(batch, Limits::largest(context.situation.max_request_size), refusals, context)
            }
            Next::Nothing if has_omitted_shards => self.first_scan(batch, page, context),
            next => return next,
        };
        Next::Scan(read, scan)
    }

    fn after_delayed(&self, mut delayed: Vec<Stored>, page: Limits, context: &Context<'_>) -> (Stage, RecordScan) {
        let is_early = |stored: &Stored| match stored {
            Stored::Message(waiting) => context.clocks.is_early(waiting, context.situation.now),
            Stored::Damaged(..) => false,
        };
        match self.omits_early_until.and_then(|_| delayed.iter().position(is_early)) {
            Some(0) => {
                return (Stage::Delayed, self.scan(DELAYED_PREFIX, &end_of_series(delayed[0].record()), page, context));
            }
            Some(first_early) => delayed.truncate(first_early),
            None => {}
        }
        (Stage::Plain { delayed }, self.scan(PREFIX, &self.cursor, page, context))
    }

    /// Lets the shards of a full page wait for the others. Returns whether the page has omitted shards that may now follow.
    fn take_turns(&mut self, records: &[Stored], page: Limits) -> bool {
        let size: usize = records.iter().map(|stored| stored.record().value.len()).sum();
        if records.len() >= page.len || size >= page.size {
            self.served.extend(records.iter().map(|stored| stored.record().shard));
            return false;
        }
        !std::mem::take(&mut self.served).is_empty()
    }

    fn select(&mut self, records: Vec<Stored>, limits: Limits, refusals: &Refusals) -> Next {
        // A key that was freed during the scan has earlier records.
        if self.unread.as_ref().is_some_and(|unread| *unread < self.cursor) {
            return Next::Nothing;
        }
        let mut batch = Vec::new();
        let mut size = 0;
        for stored in records {
            match stored {
                _ if batch.len() >= limits.len || size >= limits.size => break,
                Stored::Damaged(record, error) if batch.is_empty() => return Next::Damaged(record, error),
                Stored::Damaged(..) => break,
                Stored::Message(waiting) if !refusals.holds_back(&waiting.item.key) => {
                    size += waiting.record.value.len();
                    batch.push(waiting);
                }
                Stored::Message(waiting) if batch.is_empty() => self.cursor = after(&waiting.record),
                Stored::Message(_) => {}
            }
        }
        if batch.is_empty() { Next::Nothing } else { Next::Batch(batch) }
    }
}

/// Returns the lowest [`order`] above those of a page.
fn end_of(page: &[Stored]) -> Option<String> {
    page.last().map(|stored| after(stored.record()))
}

/// Each page may have ended before further records, so only those below `end` are complete.
fn merge(mut records: Vec<Stored>, delayed: Vec<Stored>, end: Option<String>) -> Vec<Stored> {
    records.extend(delayed);
    records.retain(|stored| Some(order(stored.record())) < end.as_deref());
    records.sort_by(|one, other| order(one.record()).cmp(order(other.record())));
    records
}
