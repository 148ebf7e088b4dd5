//! Compares a run with the same program without the event.
//!
//! - Work that does not need the disturbed part succeeds, starts once, and is at most [`Expected::delay`] later.
//! - Other work is done within [`RECOVERY`] after the event, or the application has seen an error or a gap for it.
//! - From then on, all work has its former rate and speed.
//! - Afterwards, tasks, mailboxes, the memory of handlers and the idle traffic are as before.

use std::time::Duration;

use kit::secs;
use tokio::time::Instant;

use super::events::Expected;
use super::ledger::{Item, Row, Rows};
use super::site::Idle;

pub(super) const RECOVERY: Duration = secs(40);

/// Time after the recovery for which the work continues, and the delay that it may then have.
pub(super) const STEADY_TIME: Duration = secs(10);
const STEADY_DELAY: Duration = secs(1);

pub(super) struct Run {
    pub(super) expected: Expected,
    /// End of the event.
    pub(super) ended: Instant,
    pub(super) rows: Rows,
    pub(super) idle: Idle,
}

impl Run {
    pub(super) fn check_row(&self, row: Row, usual: &Self) -> Result<(), String> {
        let time = |item: &Item| item.done.unwrap_or_else(|| panic!("{row:?} fails without an event")) - item.issued;
        let usual_time = usual.rows[&row].iter().map(time).max().unwrap();
        let mut faults = Vec::new();
        for item in &self.rows[&row] {
            if let Err(fault) = self.check_item(row, item, usual_time) {
                let offset = (item.issued - self.ended).as_secs_f64() - (self.ended - item.issued).as_secs_f64();
                faults.push(format!("from {offset:+.1} s after the end of the event, {fault}"));
            }
        }
        if let Some(first) = faults.first() {
            return Err(format!("{} of {} items; the first one, {first}", faults.len(), self.rows[&row].len()));
        }
        let [steady, usual] = [self, usual].map(|run| run.rows[&row].iter().filter(|item| run.is_steady(item)).count());
        if 10 * steady < 9 * usual {
            return Err(format!("{steady} items after the recovery, instead of {usual}"));
        }
        Ok(())
    }

    fn is_steady(&self, item: &Item) -> bool {
        item.issued >= self.ended + RECOVERY
    }

    fn check_item(&self, row: Row, item: &Item, usual_time: Duration) -> Result<(), String> {
        let is_disturbed = self.expected.disturbed.contains(&row) && !self.is_steady(item);
        let due = match is_disturbed {
            true => self.ended + RECOVERY + STEADY_DELAY,
            false if self.is_steady(item) => item.issued + STEADY_DELAY,
            false => item.issued + self.expected.delay,
        };
        if item.starts > 1 && !(is_disturbed && self.expected.repeated.contains(&row)) {
            return Err(format!("has started {} times", item.starts));
        }
        match (item.done, &item.error) {
            (Some(done), _) if done > due + usual_time => Err(format!("has taken {:?}", done - item.issued)),
            (Some(_), _) => Ok(()),
            (None, Some(_)) if is_disturbed => Ok(()),
            (None, Some(error)) => Err(format!("has failed: {error}")),
            (None, None) => Err("is missing without an error or a gap".to_owned()),
        }
    }

    /// The margin is for connections that have not become idle yet, and for other owners of the shards.
    pub(super) fn check_idle(&self, usual: &Self) -> Result<(), String> {
        for (name, found) in &self.idle {
            let usual = usual.idle[name];
            if 4 * found > 5 * usual {
                return Err(format!("{found} {name} afterwards, instead of {usual}"));
            }
        }
        Ok(())
    }
}
