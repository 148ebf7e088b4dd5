//! The delays in the requests of a forwarder. A section counts a delay from the arrival of its request.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Context;
use super::records::Waiting;
use crate::queue::QueueError;
use crate::queue::item::PAGE_LEN;
use crate::queue::stored::Millis;

/// Time in which a host appends the delayed messages that are due, and thus makes room for others.
pub(super) const RELEASE_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Delays {
    /// The last message for each shard and length of a delay. A faster request must not let the next one pass it.
    last: BTreeMap<(u16, Millis), Sent>,
    /// Reason why delayed messages stay in the outbox until they are due.
    error: Option<QueueError>,
}

struct Sent {
    name: String,
    /// Latest time at which it is due in the queue.
    due: Instant,
}

impl Delays {
    pub(super) fn error(&self) -> Option<&QueueError> {
        self.error.as_ref()
    }

    pub(super) fn set_error(&mut self, error: Option<QueueError>) {
        self.error = error;
    }

    /// Returns the delay for each message. The result is empty if all are due.
    pub(super) fn remaining(&self, messages: &[Waiting], context: &Context<'_>) -> Vec<Millis> {
        let now = context.situation.now;
        let remaining = |waiting| context.clocks.remaining(waiting, now).max(self.after_last(waiting, now.instant));
        let delays: Vec<_> = messages.iter().map(remaining).collect();
        if delays.iter().all(|delay| *delay == 0) { Vec::new() } else { delays }
    }

    /// Returns the least delay that keeps a message behind the last one with an equal delay.
    fn after_last(&self, waiting: &Waiting, now: Instant) -> Millis {
        let last = waiting.delay.and_then(|delay| self.last.get(&(waiting.record.shard, delay.length)));
        // A message whose key was held back may be older than the last one.
        let last = last.filter(|last| last.name < waiting.record.name && now < last.due + RELEASE_TIME);
        last.map_or(0, |last| last.due.saturating_duration_since(now).as_millis() as Millis + 1)
    }

    pub(super) fn on_sent(&mut self, messages: &[Waiting], delays: &[Millis], now: Instant) {
        if self.last.len() > PAGE_LEN {
            self.last.clear();
        }
        for (Waiting { record, delay, .. }, &remaining) in messages.iter().zip(delays) {
            if let Some(delay) = delay.filter(|_| remaining > 0) {
                let due = now + Duration::from_millis(remaining);
                self.last.insert((record.shard, delay.length), Sent { name: record.name.clone(), due });
            }
        }
    }
}
