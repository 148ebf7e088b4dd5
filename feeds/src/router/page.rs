//! Checks the responses of one call, and turns them into entries for the buffers.

use std::ops::Range;
use std::sync::Arc;

use distribute::message::Envelope;
use distribute::{Bytes, MailboxId};

use crate::item::{Content, Item};
use crate::key::{check_key, check_pattern, matches, overlaps};
use crate::pager::MAX_READS;
use crate::protocol::{LATE_REMOVALS_LEN, MAX_HEADERS, MAX_PAGE_SIZE, Page, Record, RecordReader, Response, Violation};
use crate::queue::Entry;
use crate::run::Run;

/// Maximum distance between the first and the last byte of a [`Run`] in its page. Its reader copies each value again, which
/// costs more than the run saves for larger values.
const RUN_SIZE: usize = 4 << 10;

/// A page whose records have increasing numbers up to its end.
pub(crate) struct CheckedPage {
    pub(crate) page: Page,
    pub(crate) records: Vec<CheckedRecord>,
    publisher: MailboxId,
    headers: Arc<[Arc<Envelope>]>,
    /// The keys and patterns of all records.
    keys: String,
}

pub(crate) struct CheckedRecord {
    pub(super) number: u64,
    pub(super) kind: RecordKind,
    pub(super) is_replaced: bool,
    /// Places in [`CheckedPage::keys`] and in [`Page::records`].
    key: Range<usize>,
    body: Range<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordKind {
    Value { header: u8 },
    Removed,
    Hole,
    Discarded,
}

impl CheckedPage {
    pub(super) fn key(&self, record: &CheckedRecord) -> &str {
        &self.keys[record.key.clone()]
    }

    /// Returns the entries for the subscriptions with a pattern.
    pub(super) fn entries_for(&self, pattern: &str) -> Vec<Entry> {
        let is_match = |key: &str| matches(pattern.as_bytes(), key.as_bytes());
        let mut entries = Vec::new();
        let mut rest = &self.records[..];
        while let Some(first) = rest.first() {
            let is_wanted = match first.kind {
                RecordKind::Value { .. } | RecordKind::Removed => is_match(self.key(first)),
                RecordKind::Discarded => overlaps(pattern.as_bytes(), self.key(first).as_bytes()),
                RecordKind::Hole => true,
            };
            if is_wanted {
                entries.push(self.take_entry(&mut rest, is_match));
            } else {
                rest = &rest[1..];
            }
        }
        entries
    }

    /// Takes the first record, and the next ones that can form a run with it and whose keys have the same recipients.
    pub(super) fn take_entry(
        &self,
        rest: &mut &[CheckedRecord],
        mut has_same_recipients: impl FnMut(&str) -> bool,
    ) -> Entry {
        let first = &rest[0];
        let joins = |next: &&CheckedRecord| first.can_share_run(next) && has_same_recipients(self.key(next));
        let len = 1 + rest[1..].iter().take_while(joins).count();
        let taken = &rest[..len];
        *rest = &rest[len..];

        let publisher = self.publisher.clone();
        let body_of = |record: &CheckedRecord| &self.page.records[record.body.clone()];
        let key = || self.key(first).to_owned();
        let content = match first.kind {
            RecordKind::Value { header } => {
                let header = self.headers[usize::from(header)].clone();
                if len > 1 {
                    let values = taken.iter().map(|record| (record.number, self.key(record), body_of(record)));
                    return Entry::Run(Run::new(publisher, header, values));
                }
                Content::Value { key: key(), header, body: Bytes::copy_from_slice(body_of(first)) }
            }
            RecordKind::Removed => Content::Removed { key: key() },
            RecordKind::Hole | RecordKind::Discarded => Content::Overrun,
        };
        Entry::Item(Arc::new(Item { publisher, number: first.number, content }))
    }
}

impl CheckedRecord {
    fn can_share_run(&self, later: &Self) -> bool {
        let is_alike = (self.kind, self.is_replaced) == (later.kind, later.is_replaced);
        is_alike && matches!(self.kind, RecordKind::Value { .. }) && later.body.end - self.body.start <= RUN_SIZE
    }
}

pub(crate) struct PageReader {
    publisher: MailboxId,
    headers: Arc<[Arc<Envelope>]>,
    parts: Vec<u8>,
}

impl PageReader {
    pub(crate) fn new(publisher: MailboxId) -> Self {
        Self { publisher, headers: Arc::default(), parts: Vec::new() }
    }

    pub(crate) fn read(&mut self, response: Response) -> Result<Option<CheckedPage>, Violation> {
        let (Response::Part(records) | Response::Page(Page { records, .. })) = &response else { return Err(Violation) };
        if self.parts.len() + records.len() > MAX_PAGE_SIZE {
            return Err(Violation);
        }
        if !self.parts.is_empty() || matches!(response, Response::Part(_)) {
            self.parts.extend_from_slice(records);
        }
        let Response::Page(mut page) = response else { return Ok(None) };
        if page.also_for.len() >= MAX_READS || page.late_removals.len() > LATE_REMOVALS_LEN {
            return Err(Violation);
        }
        page.late_removals.iter().try_for_each(|key| check_key(key)).map_err(|_| Violation)?;
        if !self.parts.is_empty() {
            page.records = std::mem::take(&mut self.parts).into();
        }
        self.check_records(page).map(Some)
    }

    fn check_records(&mut self, page: Page) -> Result<CheckedPage, Violation> {
        let end = match (&page.own, &page.early) {
            _ if page.is_sweep => page.newest,
            (Some(own), _) => own.next.after,
            (None, Some(early)) => early.next.after,
            (None, None) => page.shared,
        };
        let mut reader = RecordReader::new(&page.records);
        let mut records = Vec::new();
        let mut keys = String::new();
        let mut last = 0;
        let mut replaced = 0;
        while let Some((number, record)) = reader.next()? {
            let (kind, key, body_len) = match record {
                Record::Header(bytes) => {
                    self.add_header(bytes)?;
                    continue;
                }
                Record::Replaced => {
                    replaced = number;
                    continue;
                }
                _ if number <= last || number > end => return Err(Violation),
                Record::Hole => (RecordKind::Hole, "", 0),
                Record::Discarded { pattern } => (RecordKind::Discarded, checked_pattern(pattern)?, 0),
                Record::Removed { key } => (RecordKind::Removed, checked_key(key)?, 0),
                Record::Value { header, .. } if usize::from(header) >= self.headers.len() => return Err(Violation),
                Record::Value { key, header, body } => (RecordKind::Value { header }, checked_key(key)?, body.len()),
            };
            last = number;
            keys.push_str(key);
            let key = keys.len() - key.len()..keys.len();
            let body_end = page.records.len() - reader.remaining();
            records.push(CheckedRecord {
                number,
                kind,
                is_replaced: number == replaced,
                key,
                body: body_end - body_len..body_end,
            });
        }
        Ok(CheckedPage { page, records, publisher: self.publisher.clone(), headers: self.headers.clone(), keys })
    }

    fn add_header(&mut self, bytes: &[u8]) -> Result<(), Violation> {
        let header = Envelope::from_bytes(Bytes::copy_from_slice(bytes)).map_err(|_| Violation)?;
        if self.headers.len() == MAX_HEADERS {
            return Err(Violation);
        }
        let header = Arc::new(header.with_body(Bytes::new()));
        self.headers = self.headers.iter().cloned().chain([header]).collect();
        Ok(())
    }
}

fn checked_key(bytes: &[u8]) -> Result<&str, Violation> {
    str::from_utf8(bytes).ok().filter(|key| check_key(key).is_ok()).ok_or(Violation)
}

fn checked_pattern(bytes: &[u8]) -> Result<&str, Violation> {
    str::from_utf8(bytes).ok().filter(|pattern| check_pattern(pattern).is_ok()).ok_or(Violation)
}
