//! The record of all work of the application.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex};

use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Row {
    Calls,
    Streams,
    Messages,
    Broadcasts,
    Feeds,
    Entities,
    Watches,
    Timers,
    ShortJobs,
    LongJobs,
    Outboxes,
    Guests,
    Actors,
}

impl Row {
    pub(super) const ALL: [Self; 13] = {
        use Row::*;
        [
            Calls, Streams, Messages, Broadcasts, Feeds, Entities, Watches, Timers, ShortJobs, LongJobs, Outboxes,
            Guests, Actors,
        ]
    };
}

/// Position of an item in its row.
pub(super) type Id = u32;

/// One call, message, value or job.
pub(super) struct Item {
    pub(super) issued: Instant,
    pub(super) starts: u32,
    pub(super) done: Option<Instant>,
    /// The error or the gap that the application has seen for it.
    pub(super) error: Option<String>,
}

pub(super) type Rows = BTreeMap<Row, Vec<Item>>;

#[derive(Clone, Default)]
pub(super) struct Ledger(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    is_open: bool,
    /// Whether the jobs of a failing neighbour succeed again.
    is_repaired: bool,
    rows: Rows,
}

impl Ledger {
    pub(super) fn set_open(&self, is_open: bool) {
        self.0.lock().unwrap().is_open = is_open;
    }

    pub(super) fn repair_service(&self) {
        self.0.lock().unwrap().is_repaired = true;
    }

    pub(super) fn is_repaired(&self) -> bool {
        self.0.lock().unwrap().is_repaired
    }

    /// Adds an item, unless the application is idle.
    pub(super) fn issue(&self, row: Row) -> Option<Id> {
        let mut state = self.0.lock().unwrap();
        if !state.is_open {
            return None;
        }
        let items = state.rows.entry(row).or_default();
        items.push(Item { issued: Instant::now(), starts: 0, done: None, error: None });
        Some(items.len() as Id - 1)
    }

    fn change(&self, row: Row, id: Id, change: impl FnOnce(&mut Item)) {
        if let Some(item) = self.0.lock().unwrap().rows.entry(row).or_default().get_mut(id as usize) {
            change(item);
        }
    }

    pub(super) fn start(&self, row: Row, id: Id) {
        self.change(row, id, |item| item.starts += 1);
    }

    pub(super) fn finish(&self, row: Row, id: Id) {
        self.change(row, id, |item| _ = item.done.get_or_insert_with(Instant::now));
    }

    pub(super) fn deliver(&self, row: Row, id: Id) {
        self.start(row, id);
        self.finish(row, id);
    }

    pub(super) fn fail(&self, row: Row, id: Id, error: impl Display) {
        self.change(row, id, |item| item.error = Some(error.to_string()));
    }

    /// Records a gap, which accounts for up to `size` of the missing items.
    pub(super) fn report_gap(&self, row: Row, size: usize, cause: impl Display) {
        let mut state = self.0.lock().unwrap();
        let items = state.rows.entry(row).or_default();
        for item in items.iter_mut().filter(|item| item.done.is_none() && item.error.is_none()).take(size) {
            item.error = Some(cause.to_string());
        }
    }

    pub(super) fn take(&self) -> Rows {
        std::mem::take(&mut self.0.lock().unwrap().rows)
    }

    /// Returns the number of other handles, which the handlers and states of the application own.
    pub(super) fn users(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}
