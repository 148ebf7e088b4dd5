//! The publisher's side of one call: the patterns of a subscribing node, and its pages.

use std::collections::BTreeMap;
use std::ops::Deref;

use distribute::Bytes;
use distribute::message::Envelope;

use crate::key::{check_pattern, matches};
use crate::log::{Log, size_of_entry};
use crate::protocol::{
    Cursor, Encoded, ITEM_OVERHEAD, OwnPage, PAGE_LEN, PAGE_SIZE, Page, Position, Progress, Record, RecordWriter,
    Request, SubscriptionId, Then, Violation,
};
use crate::tree::Tree;

/// Memory of a pattern beside its text and its inner nodes, in bytes.
const PATTERN_OVERHEAD: usize = 160;

/// Maximum number of nodes that are visited to match one key. After that the key is sent, and the subscriber filters it.
const MATCH_STEPS: usize = 256;

/// Maximum number of reads of the log for one page, so that a rare pattern does not hold up the others.
const READS_PER_PAGE: usize = 16;

/// Maximum number of open reads of one call. Further requests wait in its stream.
const MAX_READS: usize = 1024;

/// Converts a value for a subscriber that lacks its type.
pub(crate) type Untype = fn(&Envelope) -> Bytes;

/// The way to a log, which may change between two uses.
pub(crate) trait Access {
    fn get(&self) -> impl Deref<Target = Log>;
}

pub(crate) struct Pager {
    /// `None` if they have taken too much memory. The shared pages then have all keys.
    patterns: Option<Patterns>,
    /// Number up to which the shared pages are complete. `None` before their start.
    shared: Option<u64>,
    /// The value of `shared` in the last page.
    announced: u64,
    /// Size of the publications that the shared pages have passed since then, in bytes.
    passed_size: usize,
    /// Whether an attached subscription may not have reached the newest publication yet.
    is_behind: bool,
    announced_flush: u64,
    received: Progress,
    history_size: usize,
    headers: Headers,
    reads: BTreeMap<SubscriptionId, Read>,
    /// The first read from this id on has the next turn.
    next_read: SubscriptionId,
}

/// An open request for own pages.
struct Read {
    pattern: String,
    cursor: Cursor,
    is_cursor_known: bool,
    /// In bytes. The page that exceeds it is the last one.
    room: u64,
}

#[derive(Default)]
struct Patterns {
    by_id: BTreeMap<SubscriptionId, String>,
    /// Number of the subscriptions with each pattern.
    counts: Tree<usize>,
    size: usize,
}

/// The headers that the subscriber has received.
struct Headers {
    sent: Vec<Envelope>,
    untype: Option<Untype>,
}

/// A page that is being filled.
struct Draft {
    cursor: Cursor,
    newest: u64,
    records: RecordWriter,
    len: usize,
    /// End of a hole that is not written yet.
    hole: Option<u64>,
    passed_size: usize,
}

/// Selects the keys of a page.
#[derive(Clone, Copy)]
enum Filter<'a> {
    One(&'a [u8]),
    Shared(Option<&'a Patterns>),
}

impl Pager {
    pub(crate) fn new(history_size: usize, untype: Option<Untype>) -> Self {
        Self {
            patterns: Some(Patterns::default()),
            shared: None,
            announced: 0,
            passed_size: 0,
            is_behind: true,
            announced_flush: 0,
            received: Progress::default(),
            history_size,
            headers: Headers { sent: Vec::new(), untype },
            reads: BTreeMap::new(),
            next_read: SubscriptionId(0),
        }
    }

    /// Returns the memory of the patterns, in bytes.
    pub(crate) fn patterns_size(&self) -> usize {
        self.patterns.as_ref().map_or(0, |patterns| patterns.size + patterns.counts.inner_size())
    }

    /// Frees the patterns. The subscriber gets all keys from now on.
    pub(crate) fn stop_filtering(&mut self) {
        self.patterns = None;
    }

    /// Returns the number up to which the subscriber lacks nothing.
    pub(crate) fn progress(&self) -> u64 {
        match self.shared {
            Some(shared) if self.received.are_all_attached && self.received.number >= self.announced => shared,
            _ => self.received.number,
        }
    }

    /// Returns whether the shared pages have started, and have not reached this number.
    pub(crate) fn is_before(&self, newest: u64) -> bool {
        self.shared.is_some_and(|shared| shared < newest)
    }

    pub(crate) fn takes_requests(&self) -> bool {
        self.reads.len() < MAX_READS
    }

    pub(crate) fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    pub(crate) fn on_request(&mut self, request: Request, log: &impl Access) -> Result<(), Violation> {
        if let Request::Attach { pattern, .. } | Request::Read { pattern, .. } = &request {
            check_pattern(pattern).map_err(|_| Violation)?;
        }
        match (request, self.shared) {
            (Request::Attach { id, pattern }, None) => self.attach(id, pattern),
            (Request::Start { after }, None) if after <= log.get().newest() => {
                self.shared = Some(after);
                self.announced = after;
            }
            (Request::Detach { id }, _) => self.detach(id),
            (Request::Read { id, pattern, from, room }, Some(_)) => {
                let cursor = log.get().cursor_at(from).ok_or(Violation)?;
                self.detach(id);
                self.reads.insert(id, Read { pattern, cursor, is_cursor_known: matches!(from, Position::At(_)), room });
            }
            (Request::Progress(received), _) => self.received = received,
            _ => return Err(Violation),
        }
        Ok(())
    }

    fn attach(&mut self, id: SubscriptionId, pattern: String) {
        self.detach(id);
        let Some(patterns) = &mut self.patterns else { return };
        *patterns.counts.get_or_insert(pattern.as_bytes(), 0) += 1;
        patterns.size += size_of_pattern(&pattern);
        patterns.by_id.insert(id, pattern);
    }

    fn detach(&mut self, id: SubscriptionId) {
        self.received.are_all_attached = false;
        self.reads.remove(&id);
        let Some(patterns) = &mut self.patterns else { return };
        let Some(pattern) = patterns.by_id.remove(&id) else { return };
        patterns.size -= size_of_pattern(&pattern);
        match patterns.counts.get_mut(pattern.as_bytes()) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = patterns.counts.remove(pattern.as_bytes()),
        }
    }

    /// Returns a page for the read whose turn it is.
    pub(crate) fn own_page(&mut self, log: &impl Access) -> Option<Page> {
        let shared = self.shared?;
        let id = *self.reads.range(self.next_read..).chain(&self.reads).next()?.0;
        self.next_read = SubscriptionId(id.0.wrapping_add(1));
        let Read { pattern, cursor, is_cursor_known, room } = self.reads.remove(&id)?;
        let without_records = |cursor| Draft { newest: log.get().newest(), ..Draft::new(cursor) };
        // A new subscription waits for its cursor, so that goes ahead of a large page.
        let filled = match is_cursor_known {
            true => Draft::fill(cursor, Filter::One(pattern.as_bytes()), &mut self.headers, log),
            false => Some(without_records(cursor)),
        };
        let is_reset = filled.is_none();
        let draft = filled.unwrap_or_else(|| {
            let latest = log.get().cursor_of_latest();
            without_records(latest)
        });
        let next = draft.cursor;
        let rest = room.checked_sub((draft.records.bytes.len() + draft.len * ITEM_OVERHEAD) as u64);
        let then = if next.after >= shared.max(next.snapshot) {
            self.attach(id, pattern);
            self.is_behind |= next.after < draft.newest;
            Then::SharedPages
        } else if let Some(room) = rest.filter(|_| !is_reset) {
            self.reads.insert(id, Read { pattern, cursor: next, is_cursor_known: true, room });
            Then::NextPage
        } else {
            Then::NextRead
        };
        Some(Page { own: Some(OwnPage { id, next, then }), is_reset, ..self.announce(shared, draft) })
    }

    /// Advances the shared pages, and returns one if the subscriber needs it. `flush` is the number for which a flush waits.
    /// If the publisher has ended, the page that reaches its newest publication is the last one.
    pub(crate) fn shared_page(&mut self, flush: u64, has_ended: bool, log: &impl Access) -> Option<Page> {
        let cursor = Cursor::after(self.shared?);
        let at_end = || Draft::new(Cursor::after(log.get().newest()));
        let filled = match &self.patterns {
            Some(patterns) if patterns.by_id.is_empty() => Some(at_end()),
            patterns => Draft::fill(cursor, Filter::Shared(patterns.as_ref()), &mut self.headers, log),
        };
        let is_reset = filled.is_none();
        if is_reset {
            self.patterns = Some(Patterns::default());
        }
        let draft = filled.unwrap_or_else(at_end);
        let shared = draft.cursor.after;
        self.shared = Some(shared);
        self.passed_size += draft.passed_size;

        let is_current = shared == draft.newest;
        let has_news = is_reset || !draft.records.bytes.is_empty() || is_current && (self.is_behind || has_ended);
        // Otherwise the cursor of a quiet pattern would leave the history, and a reconnect would report a gap.
        let is_cursor_old = self.passed_size > self.history_size / 4;
        let is_flushed = self.announced_flush < flush && flush <= shared;
        if !has_news && !is_cursor_old && !is_flushed {
            return None;
        }
        self.is_behind = !is_current;
        if is_flushed {
            self.announced_flush = flush;
        }
        Some(Page { is_reset, is_last: has_ended && is_current, ..self.announce(shared, draft) })
    }

    fn announce(&mut self, shared: u64, draft: Draft) -> Page {
        self.announced = shared;
        self.passed_size = 0;
        let records = draft.records.bytes.into();
        Page {
            own: None,
            shared,
            newest: draft.newest,
            is_reset: false,
            flush: self.announced_flush,
            is_last: false,
            records,
        }
    }
}

fn size_of_pattern(pattern: &str) -> usize {
    2 * pattern.len() + PATTERN_OVERHEAD
}

impl Filter<'_> {
    fn accepts(self, key: &[u8]) -> bool {
        match self {
            Self::One(pattern) => matches(pattern, key),
            Self::Shared(None) => true,
            Self::Shared(Some(patterns)) => {
                let mut is_match = false;
                patterns.counts.patterns_for(key, MATCH_STEPS, |_| is_match = true).is_err() || is_match
            }
        }
    }
}

impl Draft {
    fn new(cursor: Cursor) -> Self {
        Self { cursor, newest: cursor.after, records: RecordWriter::default(), len: 0, hole: None, passed_size: 0 }
    }

    /// Returns `None` if the log has discarded a removal that the reader needs. Keys are matched without the log, so that
    /// no pattern delays the publisher.
    fn fill(cursor: Cursor, filter: Filter<'_>, headers: &mut Headers, log: &impl Access) -> Option<Self> {
        let mut draft = Self::new(cursor);
        let pattern = if let Filter::One(pattern) = filter { Some(pattern) } else { None };
        let mut batch = log.get().read(cursor, pattern)?;
        for reads in 1.. {
            draft.newest = batch.newest;
            if !batch.records.iter().all(|(number, record)| draft.pass(*number, record, filter, headers, log)) {
                break;
            }
            draft.cursor.after = batch.end;
            if batch.end == batch.newest || reads == READS_PER_PAGE {
                break;
            }
            let Some(next) = log.get().read(draft.cursor, None) else { break };
            batch = next;
        }
        draft.write_hole();
        Some(draft)
    }

    /// Moves the cursor over a record, and writes it if it matches. Returns false if the page is full.
    fn pass(
        &mut self,
        number: u64,
        record: &Encoded,
        filter: Filter<'_>,
        headers: &mut Headers,
        log: &impl Access,
    ) -> bool {
        let is_match = !record.is_hole() && filter.accepts(record.key());
        let is_full = self.len == PAGE_LEN || self.len > 0 && self.records.bytes.len() + record.len() > PAGE_SIZE;
        if is_match && is_full {
            return false;
        }
        if record.is_hole() {
            self.hole = Some(number);
        } else if number > self.cursor.complete_after() + 1 {
            self.hole = Some(number - 1);
        }
        if is_match {
            self.write_hole();
            headers.write(number, record, &mut self.records, log);
            self.len += 1;
        }
        self.cursor.after = number;
        self.passed_size += size_of_entry(record);
        true
    }

    fn write_hole(&mut self) {
        if let Some(end) = self.hole.take() {
            self.records.push(end, &Record::Hole.encode());
        }
    }
}

impl Headers {
    /// Writes a publication, after its header if the subscriber lacks that.
    fn write(&mut self, number: u64, record: &Encoded, out: &mut RecordWriter, log: &impl Access) {
        let Record::Value { key, header, body } = record.record() else { return out.push(number, record) };
        while self.sent.len() <= header.into() {
            let next = log.get().headers()[self.sent.len()].clone();
            let bytes = match self.untype {
                None => next.to_bytes(),
                Some(_) => Envelope::new(&Bytes::new()).expect("bytes need no encoding").to_bytes(),
            };
            out.push(number, &Record::Header(&bytes).encode());
            self.sent.push(next);
        }
        let Some(untype) = self.untype else { return out.push(number, record) };
        let envelope = self.sent[usize::from(header)].clone().with_body(Bytes::copy_from_slice(body));
        out.push(number, &Record::Value { key, header, body: &untype(&envelope) }.encode());
    }
}
