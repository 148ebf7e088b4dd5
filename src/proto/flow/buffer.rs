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

/// Large frames whose sizes are between the same two powers of two. No class waits for the end of another one's frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SizeClass(u8);

impl SizeClass {
    /// Beside other classes, a class may exceed a full buffer by this part of it, or by one frame. With a single short
    /// frame, it would lose its turns until the next one has a stream.
    pub(crate) const SPARE_DIVISOR: u64 = 8;

    pub(crate) fn of(bytes: u64) -> Self {
        Self(bytes.max(1).ilog2() as u8)
    }

    /// Removes this class from a list once.
    pub(crate) fn remove_from(self, classes: &mut Vec<Self>) {
        if let Some(at) = classes.iter().position(|class| *class == self) {
            classes.swap_remove(at);
        }
    }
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
    /// The class of each large frame.
    classes: Vec<SizeClass>,
}

impl SendBuffer {
    pub(super) fn new(max: u64) -> Self {
        Self { used: 0, max, written: 0, clock: 0, waiting: BTreeSet::new(), classes: Vec::new() }
    }

    /// Returns whether a message may be added. The last one may exceed the limit, so a message of any size fits an
    /// empty buffer.
    #[inline]
    pub(super) fn has_space(&self) -> bool {
        self.used < self.max
    }

    /// Returns whether a frame of this cost may be added.
    #[inline]
    pub(super) fn admits(&self, cost: u64) -> bool {
        self.has_space() || self.has_spare_for(cost)
    }

    pub(super) fn has_spare_for(&self, cost: u64) -> bool {
        let similar = self.classes.iter().filter(|class| **class == SizeClass::of(cost)).count();
        similar < self.classes.len() && similar as u64 * cost < self.max.div_ceil(SizeClass::SPARE_DIVISOR)
    }

    #[inline]
    pub(super) fn add_frame(&mut self, cost: u64, kind: Buffer) {
        self.used += cost;
        if kind == Buffer::Large {
            self.classes.push(SizeClass::of(cost));
        }
    }

    /// Returns the mailboxes of the waiting flows in the order of their turns.
    pub(super) fn waiting(&self) -> impl Iterator<Item = u64> {
        self.waiting.iter().map(|(_, mailbox)| *mailbox)
    }

    /// Counts a message against the share of its flow. The caller adds its frame.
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
        SizeClass::of(cost).remove_from(&mut self.classes);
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
