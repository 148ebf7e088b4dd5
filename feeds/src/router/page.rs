//! Checks the responses of one call, and turns them into items.

use std::sync::Arc;

use distribute::message::Envelope;
use distribute::{Bytes, MailboxId};

use crate::key::{check_key, check_pattern};
use crate::pager::MAX_READS;
use crate::protocol::{LATE_REMOVALS_LEN, MAX_HEADERS, MAX_PAGE_SIZE, Page, Record, Response, Violation, read_records};
use crate::queue::{Content, Item};

/// A page whose items have increasing numbers up to its end. A hole is an item with [`Content::Overrun`].
pub(crate) struct CheckedPage {
    pub(crate) page: Page,
    pub(crate) items: Vec<Numbered>,
}

#[derive(Clone)]
pub(crate) struct Numbered {
    pub(super) item: Arc<Item>,
    pub(super) is_replaced: bool,
}

pub(crate) struct PageReader {
    publisher: MailboxId,
    headers: Vec<Arc<Envelope>>,
    parts: Vec<u8>,
}

impl PageReader {
    pub(crate) fn new(publisher: MailboxId) -> Self {
        Self { publisher, headers: Vec::new(), parts: Vec::new() }
    }

    pub(crate) fn read(&mut self, response: Response) -> Result<Option<CheckedPage>, Violation> {
        let (Response::Part(records) | Response::Page(Page { records, .. })) = &response else { return Err(Violation) };
        if self.parts.len() + records.len() > MAX_PAGE_SIZE {
            return Err(Violation);
        }
        if !self.parts.is_empty() || matches!(response, Response::Part(_)) {
            self.parts.extend_from_slice(records);
        }
        let Response::Page(page) = response else { return Ok(None) };
        if page.also_for.len() >= MAX_READS || page.late_removals.len() > LATE_REMOVALS_LEN {
            return Err(Violation);
        }
        page.late_removals.iter().try_for_each(|key| check_key(key)).map_err(|_| Violation)?;
        let parts = std::mem::take(&mut self.parts);
        let end = match (&page.own, &page.early) {
            _ if page.is_sweep => page.newest,
            (Some(own), _) => own.next.after,
            (None, Some(early)) => early.next.after,
            (None, None) => page.shared,
        };
        let items = self.items(if parts.is_empty() { &page.records } else { &parts }, end)?;
        Ok(Some(CheckedPage { page, items }))
    }

    /// Each item gets a copy of its bytes, because it would otherwise keep the whole page in memory.
    fn items(&mut self, records: &[u8], end: u64) -> Result<Vec<Numbered>, Violation> {
        let records = read_records(records)?;
        let mut items = Vec::with_capacity(records.len());
        let mut last = 0;
        let mut replaced = 0;
        for (number, record) in records {
            let content = match record {
                Record::Header(bytes) => {
                    self.add_header(bytes)?;
                    continue;
                }
                Record::Replaced => {
                    replaced = number;
                    continue;
                }
                _ if number <= last || number > end => return Err(Violation),
                Record::Hole => Content::Overrun,
                Record::Discarded { pattern } => Content::Discarded { pattern: checked_pattern(pattern)? },
                Record::Removed { key } => Content::Removed { key: checked_key(key)? },
                Record::Value { key, header, body } => {
                    let header = self.headers.get(usize::from(header)).ok_or(Violation)?.clone();
                    Content::Value { key: checked_key(key)?, header, body: Bytes::copy_from_slice(body) }
                }
            };
            last = number;
            let item = Arc::new(Item { publisher: self.publisher.clone(), number, content });
            items.push(Numbered { item, is_replaced: number == replaced });
        }
        Ok(items)
    }

    fn add_header(&mut self, bytes: &[u8]) -> Result<(), Violation> {
        let header = Envelope::from_bytes(Bytes::copy_from_slice(bytes)).map_err(|_| Violation)?;
        if self.headers.len() == MAX_HEADERS {
            return Err(Violation);
        }
        self.headers.push(Arc::new(header.with_body(Bytes::new())));
        Ok(())
    }
}

fn checked_key(bytes: &[u8]) -> Result<String, Violation> {
    let key = str::from_utf8(bytes).map_err(|_| Violation)?;
    check_key(key).map_err(|_| Violation)?;
    Ok(key.to_owned())
}

fn checked_pattern(bytes: &[u8]) -> Result<String, Violation> {
    let pattern = str::from_utf8(bytes).map_err(|_| Violation)?;
    check_pattern(pattern).map_err(|_| Violation)?;
    Ok(pattern.to_owned())
}
