//! The records of one page.
//!
//! A *sweep* visits the keys of a map in a fixed order, and takes the last publication of each changed one. In the order of
//! publication, a key that changes faster than the path can follow would move to the end again and again, and never be sent.
//!
//! A sweep can bring a value that is ahead of the shared pages. These therefore mark the publications that are replaced, or
//! the map would go back to an older value.

use distribute::Bytes;
use distribute::message::Envelope;

use super::late_removals::LateRemovals;
use crate::key::matches;
use crate::log::{Access, Found, size_of_entry};
use crate::protocol::{Cursor, Encoded, PAGE_LEN, Record, RecordWriter, Sweep};

/// Maximum number of reads of the log for one page, so that a rare pattern does not hold up the others.
pub(super) const READS_PER_PAGE: usize = 16;

/// Maximum number of removals in a page of a sweep whose keys the map has never had. They only hide the values of dead
/// publishers, and short-lived keys would fill the path with them.
const MAX_UNSEEN_REMOVALS: usize = 64;

/// Converts a value for a subscriber that lacks its type.
pub(crate) type Untype = fn(&Envelope) -> Bytes;

/// The headers that the subscriber has received.
struct Headers {
    sent: Vec<Envelope>,
    untype: Option<Untype>,
}

/// A page that is being filled.
#[derive(Default)]
pub(super) struct Draft {
    pub(super) cursor: Cursor,
    pub(super) newest: u64,
    pub(super) records: RecordWriter,
    pub(super) len: usize,
    pub(super) is_sweep: bool,
    pub(super) lacks_keys: bool,
    /// Size of a first value that exceeds the page. It does not count, or small values would wait for several large ones.
    oversize: usize,
    /// End of a hole that is not written yet.
    hole: Option<u64>,
    /// Number of the visited publications, and their memory in bytes.
    pub(super) passed: usize,
    pub(super) passed_size: usize,
}

impl Draft {
    pub(super) fn new(cursor: Cursor, newest: u64) -> Self {
        Self { cursor, newest, ..Self::default() }
    }

    fn write_hole(&mut self) {
        if let Some(end) = self.hole.take() {
            self.records.push(end, &Record::Hole.encode());
        }
    }
}

/// Fills the pages of one call. Keys are matched without the log, so that no pattern delays the publisher.
pub(super) struct Drafter {
    headers: Headers,
    /// Maximum size of a page with several publications, in bytes.
    pub(super) page_size: usize,
    /// Whether the call has had a map. Only then does the subscriber need, and understand, [`Record::Replaced`].
    pub(super) marks_replaced: bool,
    /// `None` if the subscriber does not understand them.
    pub(super) late_removals: Option<LateRemovals>,
}

impl Drafter {
    pub(super) fn new(page_size: usize, untype: Option<Untype>) -> Self {
        Self { headers: Headers { sent: Vec::new(), untype }, page_size, marks_replaced: false, late_removals: None }
    }

    fn is_full(&self, len: usize, size_with_next: usize) -> bool {
        len == PAGE_LEN || len > 0 && size_with_next > self.page_size
    }

    /// Returns the next publications, or `None` if the log has discarded a removal that the reader needs. A pattern only speeds
    /// up the read.
    pub(super) fn fill(
        &mut self,
        cursor: Cursor,
        pattern: Option<&[u8]>,
        mut accepts: impl FnMut(&Found) -> bool,
        log: &impl Access,
    ) -> Option<Draft> {
        let mut draft = Draft::new(cursor, cursor.after);
        let mut batch = log.get().read(cursor, pattern)?;
        for reads in 1.. {
            draft.newest = batch.newest;
            // The subscriber compares the pattern of a hole with its own ones.
            let pass = |found: &Found| self.pass(&mut draft, found, found.record.is_hole() || accepts(found), log);
            if !batch.records.iter().all(pass) {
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
    fn pass(&mut self, draft: &mut Draft, found: &Found, is_match: bool, log: &impl Access) -> bool {
        let Found { number, ref record, is_replaced } = *found;
        if is_match && self.is_full(draft.len, draft.records.bytes.len() - draft.oversize + record.len()) {
            return false;
        }
        if number > draft.cursor.complete_after() + 1 {
            draft.hole = Some(number - 1);
        }
        if is_match {
            draft.write_hole();
            if is_replaced && self.marks_replaced {
                draft.records.push(number, &Record::Replaced.encode());
            }
            self.headers.write(number, record, &mut draft.records, log);
            if draft.len == 0 && record.len() > self.page_size && self.headers.untype.is_none() {
                draft.oversize = record.len();
            }
            draft.len += 1;
        }
        draft.cursor.after = number;
        draft.passed += 1;
        draft.passed_size += size_of_entry(record);
        true
    }

    /// Like [`fill`](Self::fill) for a map: continues its sweep, or starts one. Before this sweep, the map has got no key whose
    /// first publication is after the number `seen`.
    pub(super) fn sweep(
        &mut self,
        cursor: Cursor,
        pattern: &[u8],
        seen: u64,
        mut accepts: impl FnMut(&Found) -> bool,
        log: &impl Access,
    ) -> Option<Draft> {
        let Sweep { until, slot } = cursor.sweep.unwrap_or_else(|| Sweep { until: log.get().newest(), slot: 0 });
        let mut draft = Draft { is_sweep: true, ..Draft::default() };
        let mut next = Some(slot);
        let mut taken = Vec::new();
        let mut size = 0;
        let mut unseen_removals = 0;
        'page: for _ in 0..READS_PER_PAGE {
            let Some(slot) = next else { break };
            let (changes, rest) = log.get().sweep(cursor, Sweep { until, slot }, pattern)?;
            next = rest;
            draft.passed += changes.len();
            for changed in changes {
                let found = Found { number: changed.number, record: changed.record, is_replaced: false };
                let is_unseen = found.record.is_removal() && changed.first > seen.max(cursor.after);
                if !accepts(&found) {
                    continue;
                }
                if is_unseen && unseen_removals == MAX_UNSEEN_REMOVALS {
                    if let Some(late) = &mut self.late_removals {
                        late.push(found.record);
                    }
                    continue;
                }
                size += found.record.len();
                if self.is_full(taken.len(), size) {
                    next = Some(changed.slot);
                    break 'page;
                }
                unseen_removals += usize::from(is_unseen);
                taken.push(found);
            }
        }
        taken.sort_unstable_by_key(|found| found.number);
        debug_assert!(taken.is_sorted_by(|one, next| one.number < next.number), "a sweep visits each key once");
        for found in &taken {
            self.headers.write(found.number, &found.record, &mut draft.records, log);
        }
        draft.len = taken.len();
        draft.newest = log.get().newest();
        if next.is_none() && until < draft.newest {
            let overdue = log.get().overdue_after(until);
            draft.lacks_keys = overdue.iter().any(|record| matches(pattern, record.key()));
        }
        draft.cursor = match next {
            Some(slot) => Cursor { sweep: Some(Sweep { until, slot }), ..cursor },
            None => Cursor::after(until.max(cursor.after)),
        };
        Some(draft)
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
