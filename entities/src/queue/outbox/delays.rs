//! The delays in the requests of a forwarder.
//!
//! A section counts a delay from the arrival of its request, and the outbox knows only that this was before the response. So a
//! message gets at least the delay that keeps it behind the last one with its shard, key and length, even if that arrived late.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Context;
use super::last_due::{Due, LastDue};
use super::records::Waiting;
use crate::queue::item::MessageId;
use crate::queue::stored::Millis;
use crate::queue::{QueueError, TARGET};

/// Time in which a host appends the delayed messages that are due, and thus makes room for others.
pub(super) const RELEASE_TIME: Duration = Duration::from_secs(1);

pub(super) struct Delays {
    /// The number of its forwarder.
    forwarder: u64,
    last_due: LastDue,
    /// The messages that the section has confirmed since the last removal. Sending them again does not change their times.
    confirmed: BTreeSet<MessageId>,
    /// Reason why delayed messages stay in the outbox until they are due.
    error: Option<QueueError>,
}

impl Delays {
    pub(super) fn new(forwarder: u64, last_due: LastDue) -> Self {
        Self { forwarder, last_due, confirmed: BTreeSet::new(), error: None }
    }

    pub(super) fn into_last_due(self) -> LastDue {
        self.last_due
    }

    pub(super) fn error(&self) -> Option<&QueueError> {
        self.error.as_ref()
    }

    pub(super) fn set_error(&mut self, error: Option<QueueError>) {
        self.error = error;
    }

    /// Returns the delay for each message. The result is empty if all are due.
    pub(super) fn remaining(&self, messages: &[Waiting], context: &Context<'_>) -> Vec<Millis> {
        let now = context.situation.now;
        let remaining = |waiting| context.clocks.remaining(waiting, now).max(self.after_last(waiting, now.steady));
        let delays: Vec<_> = messages.iter().map(remaining).collect();
        if delays.iter().all(|delay| *delay == 0) { Vec::new() } else { delays }
    }

    /// Returns the least delay that keeps a message behind the last one.
    fn after_last(&self, waiting: &Waiting, now: Millis) -> Millis {
        let Some(last) = waiting.delay.and_then(|_| self.last_due.get(waiting)) else { return 0 };
        // After a burst, the section may not have appended the last message yet. But any delay lets the next plain message pass,
        // so an outbox that has been empty does not allow for that.
        let margin = if last.forwarder == self.forwarder { RELEASE_TIME.as_millis() as Millis } else { 0 };
        if now < last.time + margin { last.time.saturating_sub(now) + 1 } else { 0 }
    }

    pub(super) fn on_sent(&mut self, messages: &[Waiting], delays: &[Millis], context: &Context<'_>) {
        let now = context.situation.now;
        let mut max_lateness = 0;
        for (waiting, &delay) in messages.iter().zip(delays) {
            if delay > 0 && self.confirmed.insert(waiting.item.id) {
                let due = Due { time: now.steady + delay, forwarder: self.forwarder };
                self.last_due.set(waiting, due, now.steady);
                max_lateness = max_lateness.max(delay.saturating_sub(context.clocks.remaining(waiting, now)));
            }
        }
        if max_lateness > 0 {
            let max_lateness = Duration::from_millis(max_lateness);
            tracing::debug!(target: TARGET, section = %context.section, ?max_lateness, "outbox may have extended delays by the time of its requests");
        }
    }

    pub(super) fn on_removed(&mut self) {
        self.confirmed.clear();
    }
}
