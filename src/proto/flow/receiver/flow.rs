//! One incoming flow: the order of its messages, its window, and the progress of its reader. Sizes are in bytes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::InboundLimits;
use crate::proto::flow::{MESSAGE_OVERHEAD, Violation};
use crate::wire::credit::{ReadReport, ReaderState};

/// Reads are reported after half of the window, so that many small messages need few reports. Above this step, they are
/// reported after an eighth, so that most of the window can be in flight.
const LARGE_STEP: u64 = 256 * 1024;

/// A window shrinks to the maximum window divided by this number. Below it, a busy reader would lose throughput.
const SHRINK_DIVISOR: u64 = 8;

/// Number of batches for which an empty flow keeps its memory.
const KEPT_BATCHES: usize = 8;

/// Size of the bodies of a broadcast frame. The last recipient frees their credit.
#[derive(Clone, Debug)]
pub(crate) struct BodyCredit(Arc<u64>);

impl BodyCredit {
    pub(super) fn new(size: u64) -> Self {
        Self(Arc::new(size))
    }

    pub(super) fn freed(self) -> u64 {
        Arc::into_inner(self.0).unwrap_or(0)
    }
}

/// Credit of messages that arrived together. They keep their memory until the last one is read.
#[derive(Debug)]
pub(super) struct BatchCredit {
    /// Number of the next message.
    end: u64,
    /// The part that is not shared with other recipients.
    pub(super) own: u64,
    body: Option<BodyCredit>,
}

impl BatchCredit {
    pub(super) fn new(number: u64, messages: u64, cost: u64, body: Option<BodyCredit>) -> Self {
        Self { end: number + messages, own: if body.is_some() { messages * MESSAGE_OVERHEAD } else { cost }, body }
    }

    pub(super) fn freed(self) -> u64 {
        self.own + self.body.map_or(0, BodyCredit::freed)
    }
}

/// Sums over the flows of a session.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// Number of delivered messages.
    pub(super) delivered: u64,
    /// Number of batches that wait for an earlier one.
    pub(super) early: usize,
}

#[derive(Debug)]
pub(super) struct ReceiveFlow<T> {
    pub(super) next_number: u64,
    /// Batches that arrived before an earlier one, by their first numbers. They are boxed, because a map allocates space
    /// for eleven values.
    early: BTreeMap<u64, Box<(T, BatchCredit)>>,
    /// Delivered batches that are not read completely.
    unread: VecDeque<BatchCredit>,
    /// Number of read messages.
    pub(super) read: u64,
    /// Cost of the received messages, and of the read ones.
    pub(super) received: u64,
    pub(super) consumed: u64,
    /// Bytes that the sender had sent when it was last blocked.
    pub(super) sent: u64,
    /// Value of `sent` in a request of the sender, until it is known whether the window was too small.
    pub(super) blocked_at: Option<u64>,
    /// Size of the window that the blocked sender has asked for.
    pub(super) needed_window: u64,
    /// Value of `consumed` when the mailbox last kept up with the sender, or when the window last shrank.
    kept_up_at: u64,
    pub(super) window: u64,
    pub(super) reported: ReadReport,
    /// Whether the sender waits for a report.
    pub(super) is_asked: bool,
    pub(super) is_watched: bool,
    /// At the last check: the number of delivered messages, and of messages that the mailbox had read from all senders.
    pub(super) checked: u64,
    pub(super) mailbox_reads: u64,
    pub(super) quiet_checks: u8,
}

impl<T> ReceiveFlow<T> {
    pub(super) fn new(window: u64) -> Self {
        Self {
            next_number: 0,
            early: BTreeMap::new(),
            unread: VecDeque::new(),
            read: 0,
            received: 0,
            consumed: 0,
            sent: 0,
            blocked_at: None,
            needed_window: 0,
            kept_up_at: 0,
            window,
            reported: ReadReport::default(),
            is_asked: false,
            is_watched: false,
            checked: 0,
            mailbox_reads: 0,
            quiet_checks: 0,
        }
    }

    /// Checks that none of the `messages` from `number` on has arrived before.
    #[inline]
    pub(super) fn check_new(&self, number: u64, messages: u64) -> Result<(), Violation> {
        let before = self.early.range(..number + messages).next_back();
        let overlaps = before.is_some_and(|(_, early)| early.1.end > number);
        if number < self.next_number || overlaps { Err(Violation::Duplicate) } else { Ok(()) }
    }

    /// Adds a new batch, and appends all batches that are now in order to `ready`.
    #[inline]
    pub(super) fn insert(&mut self, number: u64, batch: (T, BatchCredit), totals: &mut Totals, ready: &mut Vec<T>) {
        debug_assert!(number >= self.next_number, "duplicates are rejected first");
        if number > self.next_number {
            self.early.insert(number, Box::new(batch));
            totals.early += 1;
            return;
        }
        self.deliver(batch, ready);
        while let Some(early) = self.early.remove(&self.next_number) {
            totals.early -= 1;
            self.deliver(*early, ready);
        }
        totals.delivered += self.next_number - number;
    }

    #[inline]
    fn deliver(&mut self, (item, credit): (T, BatchCredit), ready: &mut Vec<T>) {
        self.next_number = credit.end;
        ready.push(item);
        self.unread.push_back(credit);
    }

    /// Drops the batches that wait for an earlier one, and returns the freed credit.
    pub(super) fn drop_early(&mut self, totals: &mut Totals) -> u64 {
        totals.early -= self.early.len();
        std::mem::take(&mut self.early).into_values().map(|early| early.1.freed()).sum()
    }

    /// Drops all batches, and returns the freed credit.
    pub(super) fn close(mut self, totals: &mut Totals) -> u64 {
        self.drop_early(totals) + self.unread.into_iter().map(BatchCredit::freed).sum::<u64>()
    }

    /// Records that the mailbox has read messages of this cost, and returns the freed credit.
    #[inline]
    pub(super) fn on_read(&mut self, messages: u64, cost: u64, limits: &InboundLimits) -> u64 {
        self.consumed += cost;
        self.read += messages;
        let batches = self.unread.iter().take_while(|batch| batch.end <= self.read).count();
        let freed = self.unread.drain(..batches).map(BatchCredit::freed).sum();
        if self.unread.is_empty() {
            self.unread.shrink_to(KEPT_BATCHES);
        }
        self.widen(limits.max_window);
        self.shrink(limits);
        freed
    }

    pub(super) fn is_read(&self) -> bool {
        self.read == self.next_number
    }

    pub(super) fn has_unreported_reads(&self) -> bool {
        self.read > self.reported.messages
    }

    /// Returns whether the sender waits, although all of its messages are read.
    pub(super) fn lacks_memory(&self) -> bool {
        self.is_asked && self.consumed == self.sent && self.is_read()
    }

    pub(super) fn state_after_read(&self) -> ReaderState {
        if self.reported.reader.is_late() && !self.is_read() { ReaderState::Behind } else { ReaderState::Reading }
    }

    /// Returns the number of read bytes after which the sender gets more of its window.
    pub(super) fn step(&self) -> u64 {
        (self.window / 8).max(LARGE_STEP).min(self.window / 2)
    }

    /// Sets the window to twice the size at which the sender was blocked, if the mailbox catches up with those messages.
    pub(super) fn widen(&mut self, max: u64) {
        let Some(read_at) = self.blocked_at.filter(|read_at| self.consumed >= *read_at) else { return };
        if self.received - self.consumed <= self.needed_window / 4 {
            self.window = self.window.max(max.min(2 * self.needed_window));
            self.blocked_at = None;
        } else if self.consumed >= read_at + self.needed_window {
            self.blocked_at = None;
        }
    }

    /// Halves the window if more than a quarter of it has stayed unread while two windows were read. The mailbox then limits
    /// the rate, and not the path.
    fn shrink(&mut self, limits: &InboundLimits) {
        if self.received - self.consumed <= self.window / 4 {
            self.kept_up_at = self.consumed;
        } else if self.consumed - self.kept_up_at >= 2 * self.window {
            let min = limits.window.max(limits.max_window / SHRINK_DIVISOR);
            self.window = (self.window / 2).max(min.min(self.window));
            self.kept_up_at = self.consumed;
        }
    }
}
