//! One page of the records for a section. Plain and delayed messages have different prefixes, so it merges several scans.

use super::Context;
use super::pace::Limits;
use super::records::{Stored, after, order};
use crate::queue::outgoing::{DELAYED_PREFIX, PREFIX};
use crate::store::RecordScan;

/// The records that a page should have.
pub(super) struct Selection {
    pub(super) shards: Vec<u16>,
    /// The lowest [`order`].
    pub(super) start: String,
    pub(super) limits: Limits,
    pub(super) with_delayed: bool,
}

/// A page that waits for a scan.
pub(super) struct Page {
    selection: Selection,
    stage: Stage,
}

/// The scans in their order.
enum Stage {
    /// It is first, so that the next one has each plain message that was sent before one of its messages.
    Delayed,
    Plain {
        delayed: Vec<Stored>,
    },
    /// Finds out whether more plain messages follow. Without it, a steady flow of them would keep the delayed ones here.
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
}

impl Page {
    pub(super) fn start(selection: Selection, context: &Context<'_>) -> (Self, RecordScan) {
        let (stage, prefix) = match selection.with_delayed {
            true => (Stage::Delayed, DELAYED_PREFIX),
            false => (Stage::Plain { delayed: Vec::new() }, PREFIX),
        };
        let scan = selection.scan(prefix, &selection.start, context);
        (Self { selection, stage }, scan)
    }

    pub(super) fn limits(&self) -> Limits {
        self.selection.limits
    }

    pub(super) fn on_scanned(self, found: Vec<Stored>, context: &Context<'_>) -> Progress {
        let Self { selection, stage } = self;
        let (stage, scan) = match stage {
            Stage::Delayed => (Stage::Plain { delayed: found }, selection.scan(PREFIX, &selection.start, context)),
            Stage::Plain { delayed } => match (end_of(&found), end_of(&delayed)) {
                (Some(end_of_plain), Some(end)) if end_of_plain < end => {
                    let scan = RecordScan { limit: 1, ..selection.scan(PREFIX, &end_of_plain, context) };
                    (Stage::BeyondPlain { delayed, plain: found }, scan)
                }
                (end, None) | (_, end) => return merge(found, delayed, end),
            },
            Stage::BeyondPlain { delayed, plain } => {
                let end = end_of(if found.is_empty() { &delayed } else { &plain });
                return merge(plain, delayed, end);
            }
        };
        Progress::Scan(Self { selection, stage }, scan)
    }
}

/// Each scan may have ended before further records, so only those below `end` are complete.
fn merge(plain: Vec<Stored>, delayed: Vec<Stored>, end: Option<String>) -> Progress {
    let mut records = plain;
    records.extend(delayed);
    let found = records.len();
    records.retain(|stored| Some(order(stored.record())) < end.as_deref());
    let is_cut = records.len() < found;
    records.sort_by(|one, other| order(one.record()).cmp(order(other.record())));
    Progress::Complete { records, is_cut }
}

/// Returns the lowest [`order`] after the records of a scan.
fn end_of(records: &[Stored]) -> Option<String> {
    records.last().map(|stored| after(stored.record()))
}
