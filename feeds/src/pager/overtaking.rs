//! Early pages, with which each audience overtakes the backlog of the shared pages.
//!
//! One search through the backlog finds the audiences that lack a publication. They wait in a line, whose clock counts the
//! bytes of the shared pages. Each early page delays the next turn of its audience by its cost, so quiet audiences go first.
//!
//! An audience without publications also gets an empty page in two cases:
//!
//! - It may be a *straggler*, which was attached during the backlog, usually after a reconnect. Without the page, it would
//!   report its publisher as interrupted for as long as the backlog lasts.
//! - The search has passed a part of the history. Without the page, the audience would get the gaps of the shared pages,
//!   although it has missed nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::audiences::{Audiences, Selector};
use super::draft::{Draft, Drafter, READS_PER_PAGE};
use crate::key::matches;
use crate::log::{Access, Found, size_of_entry};
use crate::protocol::Cursor;

/// Early pages get this many bytes for each byte of the shared pages, which can then leave those values out. If another
/// subscription still needs the values, they cross the path twice, and the shared pages get the larger part instead.
/// Otherwise overlapping subscriptions would never catch up.
const RATIO: usize = 4;

/// Least cost of a page, in bytes and in steps.
const PAGE_COST: usize = 32;

/// Number of visited publications after which early pages wait for the next shared page. It limits their CPU time.
const STEPS: usize = 16 << 10;

#[derive(Default)]
pub(super) struct Overtaking {
    /// Up to this number, only the audiences in the line lack publications.
    searched: u64,
    /// Size of the searched publications since all audiences were last in the line, in bytes.
    searched_size: usize,
    /// Whether an audience without a backlog may not know that it is current.
    has_stragglers: bool,
    turns: BTreeMap<Selector, Turn>,
    line: BTreeSet<(u64, Selector)>,
    /// The clock before and after the last shared page.
    last_clock: u64,
    clock: u64,
    steps: usize,
}

#[derive(Default)]
struct Turn {
    due: u64,
    /// Start of the next page, while the audience is in the line.
    cursor: Option<Cursor>,
}

impl Overtaking {
    pub(super) fn new(shared: u64, has_stragglers: bool) -> Self {
        Self { searched: shared, has_stragglers, ..Self::default() }
    }

    /// Puts an audience into the line, unless it is there.
    fn enqueue(&mut self, selector: &Selector, cursor: Cursor) -> &mut Cursor {
        let turn = self.turns.entry(selector.clone()).or_default();
        if turn.cursor.is_none() {
            turn.due = turn.due.max(self.last_clock);
            self.line.insert((turn.due, selector.clone()));
        }
        turn.cursor.get_or_insert(cursor)
    }

    fn enqueue_all(&mut self, audiences: &Audiences) {
        self.searched_size = 0;
        for selector in audiences.selectors() {
            self.enqueue(selector, Cursor::after(self.searched));
        }
    }

    pub(super) fn on_attached(&mut self, selector: &Selector, after: u64) {
        let cursor = self.enqueue(selector, Cursor::after(self.searched));
        cursor.after = cursor.after.min(after);
        // The new subscription has missed the first pages of the sweep.
        cursor.sweep.take_if(|sweep| after < sweep.until);
    }

    pub(super) fn on_audience_ended(&mut self, selector: Selector) {
        if let Some(turn) = self.turns.remove(&selector) {
            self.line.remove(&(turn.due, selector));
        }
    }

    pub(super) fn on_shared_page(&mut self, page: &Draft) {
        self.last_clock = self.clock;
        self.clock += (page.records.bytes.len() + PAGE_COST) as u64;
        self.searched = self.searched.max(page.cursor.after);
        self.steps = 0;
        debug_assert!(
            self.line
                .iter()
                .all(|(due, selector)| self.turns[selector].due == *due && self.turns[selector].cursor.is_some()),
            "each audience is in the line at most once, and has a cursor there"
        );
    }

    /// Continues the search. All audiences get a page after `max_quiet_size` bytes, so that they stay within the history.
    pub(super) fn search(&mut self, audiences: &Audiences, max_quiet_size: usize, log: &impl Access) {
        let mut are_all_in_line = false;
        for _ in 0..READS_PER_PAGE {
            let Some(batch) = log.get().read(Cursor::after(self.searched), None) else { return };
            for found in &batch.records {
                let cursor = Cursor::after(self.searched);
                let is_hole = found.record.is_hole() || found.number > self.searched + 1;
                if !are_all_in_line && (is_hole || audiences.visit(found, |it| _ = self.enqueue(it, cursor)).is_err()) {
                    self.enqueue_all(audiences);
                    are_all_in_line = true;
                }
                self.searched = found.number;
                self.searched_size = self.searched_size.saturating_add(size_of_entry(&found.record));
            }
            if batch.end == batch.newest {
                if std::mem::take(&mut self.has_stragglers) || self.searched_size > max_quiet_size {
                    self.enqueue_all(audiences);
                }
                return;
            }
        }
    }

    /// Returns the page of the first audience in the line, unless it is the turn of the shared pages.
    pub(super) fn next_page(
        &mut self,
        shared: u64,
        audiences: &mut Audiences,
        drafter: &mut Drafter,
        log: &impl Access,
    ) -> Option<(Selector, Draft)> {
        let (due, selector) = self.line.first().filter(|(due, _)| *due < self.clock && self.steps < STEPS)?.clone();
        let audience = audiences.get(&selector).expect("an ended audience leaves the line");
        let mut cursor = self.turns[&selector].cursor.expect("the audience is in the line");
        cursor.after = cursor.after.max(audience.after).max(shared);
        let seen = audience.seen;
        let pattern = selector.pattern.as_bytes();
        let mut is_repeated = false;
        let accepts = |found: &Found| {
            let is_match = matches(pattern, found.record.key());
            is_repeated = is_repeated || is_match && audiences.any(found, |it| !it.is_map && *it != selector);
            is_match
        };
        // After a lost removal, the next shared page detaches all subscriptions.
        let draft = match selector.is_map {
            true => drafter.sweep(cursor, pattern, seen, accepts, log)?,
            false => drafter.fill(cursor, None, accepts, log)?,
        };
        assert!(draft.cursor.after >= cursor.after, "an audience never goes back");
        audiences.get(&selector)?.after = draft.cursor.after;

        let size = draft.records.bytes.len() + PAGE_COST;
        let cost = match (is_repeated, selector.is_map) {
            (false, _) => size / RATIO,
            // The shared pages bring a map nothing while a subscription of its keys is behind.
            (true, true) => size,
            (true, false) => size * RATIO,
        };
        let due = due.max(self.last_clock) + cost as u64 * self.line.len() as u64;
        self.steps += draft.passed + PAGE_COST;
        self.line.pop_first();
        self.turns.insert(selector.clone(), Turn { due, cursor: None });
        if draft.cursor.after < draft.newest {
            self.enqueue(&selector, draft.cursor);
        }
        Some((selector, draft))
    }
}
