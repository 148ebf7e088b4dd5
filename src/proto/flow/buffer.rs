//! Space between the acceptance of a message and QUIC. Flows that wait for it get equal numbers of bytes.

use std::collections::BTreeSet;

/// Number of bytes by which a waiting flow may be ahead of the others, and still get space together with them.
const MAX_LEAD: u64 = 16 * 1024;

/// Send buffer of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Buffer {
    Small,
    /// The message has a QUIC stream of its own.
    Large,
    /// A short message overtakes the backlog of other flows.
    Express,
}

/// Use of a [`SendBuffer`] by one flow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// Value of [`SendBuffer::clock`] at which the flow has its next turn.
    due: u64,
    /// Value of [`SendBuffer::written`] at which its last message leaves the buffer, if the buffer keeps the order.
    end: u64,
}

/// All sizes are in bytes.
#[derive(Debug)]
pub(super) struct SendBuffer {
    pub(super) used: u64,
    pub(super) max: u64,
    written: u64,
    /// Share that each waiting flow has got.
    clock: u64,
    /// Turns and mailboxes of the flows whose first blocked message has credit.
    waiting: BTreeSet<(u64, u64)>,
}

impl SendBuffer {
    pub(super) fn new(max: u64) -> Self {
        Self { used: 0, max, written: 0, clock: 0, waiting: BTreeSet::new() }
    }

    /// Returns whether a message may be added. The last one may exceed the limit, so a message of any size fits an
    /// empty buffer.
    #[inline]
    pub(super) fn has_space(&self) -> bool {
        self.used < self.max
    }

    /// Counts a message against the share of its flow. The caller adds its frame to `used`.
    #[inline]
    pub(super) fn charge(&self, usage: &mut Usage, cost: u64) {
        // Space that no other flow needs is no debt.
        let is_free = self.used < self.max / 2 && self.waiting.is_empty();
        usage.due = cost + if is_free { self.clock } else { usage.due.max(self.clock) };
        usage.end = self.written + self.used + cost;
    }

    /// Returns whether a flow has nothing in the buffer, or uses less than its share.
    #[inline]
    pub(super) fn is_light(&self, usage: Usage) -> bool {
        usage.end <= self.written || usage.due < self.clock
    }

    /// Returns whether a flow has messages in the buffer or waits for it.
    pub(super) fn is_used_by(&self, mailbox: u64, usage: Usage) -> bool {
        usage.end > self.written || self.waiting.contains(&(usage.due, mailbox))
    }

    pub(super) fn start_waiting(&mut self, mailbox: u64, usage: &mut Usage) {
        usage.due = usage.due.max(self.clock);
        self.waiting.insert((usage.due, mailbox));
    }

    pub(super) fn stop_waiting(&mut self, mailbox: u64, usage: Usage) {
        self.waiting.remove(&(usage.due, mailbox));
    }

    pub(super) fn on_written(&mut self, cost: u64) {
        self.used = self.used.saturating_sub(cost);
        self.written += cost;
        if let Some((due, _)) = self.waiting.first().filter(|_| self.has_space()) {
            self.clock = self.clock.max(*due);
        }
    }

    /// Takes the next flow that gets space. The flows with a lead wait for the next write.
    pub(super) fn take_due(&mut self) -> Option<u64> {
        let (due, _) = self.waiting.first()?;
        if !self.has_space() || *due > self.clock + MAX_LEAD {
            return None;
        }
        self.waiting.pop_first().map(|(_, mailbox)| mailbox)
    }
}
