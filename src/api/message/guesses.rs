//! Reports values that are read with a guess.

use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use crate::codec::shape::{Plan, Remark};
use crate::event_log::EventLog;
use crate::shared::decoding_node;

/// Maximum number of warnings for one pair of shapes.
const MAX_WARNINGS: usize = 32;

/// Counts a value, and logs the guesses of its plan once.
pub(super) fn report(plan: &Plan) {
    /// For envelopes that are decoded without a node.
    static OF_PROCESS: LazyLock<EventLog> = LazyLock::new(EventLog::default);
    let node = decoding_node();
    let log = node.as_ref().map_or(&*OF_PROCESS, |node| &node.event_log);
    log.count_guessed_value();
    if !plan.has_warned.swap(true, Ordering::Relaxed) {
        plan.guesses().take(MAX_WARNINGS).for_each(|Remark { path, text }| log.guess(&path, &text));
    }
}
