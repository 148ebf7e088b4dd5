//! The choice of the next batch for a section.
//!
//! Saves commit out of order, so each read starts at the first record. A cursor only passes the records of keys that are held
//! back, and returns for each record that is added before it.

use std::collections::BTreeSet;
use std::time::Instant;

use super::Context;
use super::pace::Limits;
use super::page::{Page, Progress, Selection};
use super::records::{Stored, Waiting, after, is_delayed, key, order};
use super::refusals::Refusals;
use crate::error::StoreError;
use crate::shards::Epochs;
use crate::store::{Record, RecordScan};

#[derive(Default)]
pub(super) struct Reader {
    /// The shards that it reads.
    epochs: Epochs,
    /// All records with a lower [`order`] are held back or omitted.
    cursor: String,
    news: News,
    has_delayed: bool,
    /// Shards that wait until the others have had a turn. Names start with the epoch, so some shards would always be first.
    served: BTreeSet<u16>,
    /// Until then, it omits the delayed messages, because the queue has no space for them.
    end_of_omission: Option<Instant>,
}

/// The records that were added or freed since the start of the last page.
#[derive(Default)]
enum News {
    #[default]
    None,
    /// None, and all other records are held back.
    Exhausted,
    /// The lowest [`order`] among them.
    From(String),
}

/// A read that waits for a scan.
pub(super) struct Read {
    batch_limits: Limits,
    page: Page,
}

pub(super) enum Next {
    Scan(Read, RecordScan),
    Batch(Vec<Waiting>),
    Damaged(Record, StoreError),
    /// No record is left that is not held back.
    Nothing,
}

impl Reader {
    pub(super) fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    pub(super) fn set_epochs(&mut self, epochs: Epochs) {
        self.epochs = epochs;
    }

    fn first_unread(&self) -> Option<&str> {
        match &self.news {
            News::From(order) => Some(order),
            News::None | News::Exhausted => None,
        }
    }

    pub(super) fn has_unread(&self) -> bool {
        self.first_unread().is_some()
    }

    pub(super) fn is_exhausted(&self) -> bool {
        matches!(self.news, News::Exhausted)
    }

    pub(super) fn on_exhausted(&mut self) {
        assert!(!self.has_unread(), "a new record is read before a wait");
        self.news = News::Exhausted;
    }

    /// A record that is held back needs no read, because each key that is freed [rewinds](Self::rewind) the reader.
    pub(super) fn on_added(&mut self, record: &Record, refusals: &Refusals) {
        self.has_delayed |= is_delayed(record);
        let is_held_back = !refusals.is_empty() && key(record).is_some_and(|key| refusals.holds_back(&key));
        if !is_held_back && self.first_unread().is_none_or(|unread| order(record) < unread) {
            self.news = News::From(order(record).to_owned());
        }
    }

    /// Lets the next page start at the first record.
    pub(super) fn rewind(&mut self) {
        self.news = News::From(String::new());
    }

    pub(super) fn end_of_omission(&self) -> Option<Instant> {
        self.end_of_omission
    }

    pub(super) fn omit_delayed_until(&mut self, end: Instant) {
        self.end_of_omission = Some(end);
    }

    /// Returns true when the time without delayed messages has ended.
    pub(super) fn end_omission_if_due(&mut self, now: Instant) -> bool {
        let is_due = self.end_of_omission.take_if(|end| *end <= now).is_some();
        if is_due {
            self.rewind();
        }
        is_due
    }

    pub(super) fn start(&mut self, limits: Limits, refusals: &Refusals, context: &Context<'_>) -> (Read, RecordScan) {
        let (page, scan) = self.start_page(limits, refusals, context);
        (Read { batch_limits: limits, page }, scan)
    }

    fn start_page(&mut self, limits: Limits, refusals: &Refusals, context: &Context<'_>) -> (Page, RecordScan) {
        if let News::From(unread) = &mut self.news {
            self.cursor = std::mem::take(&mut self.cursor).min(std::mem::take(unread));
            self.news = News::None;
        }
        // The cursor applies to all shards.
        if !refusals.is_empty() {
            self.served.clear();
        }
        let shards = self.epochs.keys().copied().filter(|shard| !self.served.contains(shard)).collect();
        let with_delayed = self.has_delayed && self.end_of_omission.is_none();
        Page::start(Selection { shards, start: self.cursor.clone(), limits, with_delayed }, context)
    }

    pub(super) fn on_scanned(
        &mut self,
        read: Read,
        found: Vec<Stored>,
        refusals: &Refusals,
        context: &Context<'_>,
    ) -> Next {
        let Read { batch_limits, page } = read;
        let mut page_limits = page.limits();
        let (records, is_cut) = match page.on_scanned(found, context) {
            Progress::Scan(page, scan) => return Next::Scan(Read { batch_limits, page }, scan),
            Progress::Complete { records, is_cut } => (records, is_cut),
        };
        let has_omitted_shards = self.take_turns(&records, page_limits, is_cut);
        if records.is_empty() && !has_omitted_shards {
            return Next::Nothing;
        }
        if !records.is_empty() {
            if let Some(next) = self.select(records, batch_limits, refusals) {
                return next;
            }
            // Many further records may be held back.
            page_limits = Limits::largest(context.situation.max_request_size);
        }
        let (page, scan) = self.start_page(page_limits, refusals, context);
        Next::Scan(Read { batch_limits, page }, scan)
    }

    /// Lets the shards of a full or cut page wait for the others. Returns whether the page has omitted shards that may now follow.
    fn take_turns(&mut self, records: &[Stored], limits: Limits, is_cut: bool) -> bool {
        let size: usize = records.iter().map(|stored| stored.record().value.len()).sum();
        let is_full = records.len() >= limits.len || size >= limits.size;
        if is_full || (is_cut && !records.is_empty()) {
            self.served.extend(records.iter().map(|stored| stored.record().shard));
            return false;
        }
        !std::mem::take(&mut self.served).is_empty()
    }

    /// Returns `None` if another page must be read.
    fn select(&mut self, records: Vec<Stored>, limits: Limits, refusals: &Refusals) -> Option<Next> {
        // A key that was freed during the scan has earlier records.
        if self.first_unread().is_some_and(|unread| unread < self.cursor.as_str()) {
            return None;
        }
        let mut batch = Vec::new();
        let mut size = 0;
        for stored in records {
            match stored {
                _ if batch.len() >= limits.len || size >= limits.size => break,
                Stored::Damaged(record, error) if batch.is_empty() => return Some(Next::Damaged(record, error)),
                Stored::Damaged(..) => break,
                Stored::Message(waiting) if !refusals.holds_back(&waiting.item.key) => {
                    size += waiting.record.value.len();
                    batch.push(waiting);
                }
                Stored::Message(waiting) if batch.is_empty() => self.cursor = after(&waiting.record),
                Stored::Message(_) => {}
            }
        }
        (!batch.is_empty()).then_some(Next::Batch(batch))
    }
}
