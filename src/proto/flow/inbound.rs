//! Incoming flows with either kind of credit: their order, and the size of their windows.

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use super::{RecentSet, Violation};
use crate::id::BySerial;

/// Number of closed mailboxes for which this side remembers that it notified the peer. It must be lower than the number
/// that the peer remembers. Otherwise the peer could forget a closed mailbox, send to it again and receive no response.
const MAX_REJECTED_MAILBOXES: usize = 1024;

/// The limit of a flow rises by half of its window at a time, so that many small messages need few `MAX_DATA` frames.
/// Above this step in bytes, it rises by an eighth, so that most of the window can be in flight.
const LARGE_STEP: u64 = 256 * 1024;

/// A window shrinks to the maximum window divided by this number. Below it, a busy reader would lose throughput.
const SHRINK_DIVISOR: u64 = 8;

/// Limits of the receiving side of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InboundLimits {
    /// Initial window of a flow, in bytes. It is always available without a request.
    pub(crate) window: u64,
    /// Maximum window of a flow, in bytes.
    pub(crate) max_window: u64,
    /// Maximum number of flows.
    pub(crate) max_flows: usize,
    /// Maximum size of a message body, in bytes.
    pub(crate) max_message: u64,
    /// Credit for all windows together beyond their initial size, in bytes.
    pub(crate) max_windows: u64,
    /// Credit for messages that are larger than their window, in bytes. One such message may exceed it.
    pub(crate) max_large: u64,
}

/// Size of the bodies of a broadcast frame, in bytes. The last recipient frees their credit.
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

/// Messages with consecutive numbers that arrived together.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedMessages<T> {
    pub(crate) mailbox: u64,
    /// Number of the first message.
    pub(crate) number: u64,
    pub(crate) messages: u64,
    /// Cost of all messages in bytes: their bodies, and [`MESSAGE_OVERHEAD`](super::MESSAGE_OVERHEAD) for each.
    pub(crate) cost: u64,
    /// Present for a broadcast with shared credit.
    pub(crate) body: Option<BodyCredit>,
    pub(crate) item: T,
}

/// Messages that arrived before an earlier one.
#[derive(Debug)]
struct EarlyBatch<T> {
    messages: u64,
    cost: u64,
    item: T,
}

/// Sums over the flows of a session.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// Number of delivered messages.
    pub(super) delivered: u64,
    /// Cost of the messages that wait for an earlier one, in bytes.
    pub(super) reordered: u64,
}

/// One flow. `C` is the state of its kind of credit. Sizes are in bytes.
#[derive(Debug)]
pub(super) struct ReceiveFlow<T, C> {
    pub(super) next_number: u64,
    /// By their first numbers. They are boxed, because a map allocates space for eleven values.
    reordered: BTreeMap<u64, Box<EarlyBatch<T>>>,
    pub(super) received: u64,
    pub(super) consumed: u64,
    /// Bytes that the sender had sent when it was last blocked.
    pub(super) sent: u64,
    /// Value of `sent` in a request for credit, until it is known whether the window was too small.
    pub(super) blocked_at: Option<u64>,
    /// Value of `consumed` when the mailbox last kept up with the sender, or when the window last shrank.
    kept_up_at: u64,
    /// Current size of the window, which is granted while the budgets suffice.
    pub(super) window: u64,
    pub(super) state: C,
}

impl<T, C> ReceiveFlow<T, C> {
    fn new(window: u64, state: C) -> Self {
        Self {
            next_number: 0,
            reordered: BTreeMap::new(),
            received: 0,
            consumed: 0,
            sent: 0,
            blocked_at: None,
            kept_up_at: 0,
            window,
            state,
        }
    }

    /// Checks that none of the `messages` from `number` on has arrived before.
    #[inline]
    pub(super) fn check_new(&self, number: u64, messages: u64) -> Result<(), Violation> {
        let before = self.reordered.range(..number + messages).next_back();
        let overlaps = before.is_some_and(|(first, early)| first + early.messages > number);
        if number < self.next_number || overlaps { Err(Violation::Duplicate) } else { Ok(()) }
    }

    /// Adds new messages, and passes all batches that are now in order to `deliver`.
    #[inline]
    pub(super) fn insert(
        &mut self,
        number: u64,
        messages: u64,
        cost: u64,
        item: T,
        totals: &mut Totals,
        mut deliver: impl FnMut(&mut C, T),
    ) {
        debug_assert!(number >= self.next_number, "duplicates are rejected first");
        self.received += cost;
        if number > self.next_number {
            self.reordered.insert(number, Box::new(EarlyBatch { messages, cost, item }));
            totals.reordered += cost;
            return;
        }
        self.next_number += messages;
        deliver(&mut self.state, item);
        while let Some(early) = self.reordered.remove(&self.next_number) {
            totals.reordered -= early.cost;
            self.next_number += early.messages;
            deliver(&mut self.state, early.item);
        }
        totals.delivered += self.next_number - number;
    }

    /// Removes the batches that wait for an earlier one.
    pub(super) fn take_reordered(&mut self) -> impl Iterator<Item = T> {
        std::mem::take(&mut self.reordered).into_values().map(|early| early.item)
    }

    /// Returns the number of read bytes after which the sender gets more of its window.
    pub(super) fn step(&self) -> u64 {
        (self.window / 8).max(LARGE_STEP).min(self.window / 2)
    }

    pub(super) fn keeps_up(&self) -> bool {
        self.received - self.consumed <= self.window / 4
    }

    /// Halves the window if more than a quarter of it has stayed unread while two windows were read. The mailbox then limits
    /// the rate, and not the path.
    pub(super) fn shrink(&mut self, limits: &InboundLimits) {
        if self.keeps_up() {
            self.kept_up_at = self.consumed;
        } else if self.consumed - self.kept_up_at >= 2 * self.window {
            let min = limits.window.max(limits.max_window / SHRINK_DIVISOR);
            self.window = (self.window / 2).max(min.min(self.window));
            self.kept_up_at = self.consumed;
        }
    }
}

/// The incoming flows of a session.
#[derive(Debug)]
pub(super) struct Inbound<T, C> {
    pub(super) flows: BySerial<ReceiveFlow<T, C>>,
    pub(super) totals: Totals,
    rejected: RecentSet,
}

impl<T, C> Inbound<T, C> {
    pub(super) fn new() -> Self {
        Self { flows: BySerial::default(), totals: Totals::default(), rejected: RecentSet::new(MAX_REJECTED_MAILBOXES) }
    }

    /// Returns the flow to a mailbox, and creates it if necessary.
    #[inline]
    pub(super) fn open(
        &mut self,
        mailbox: u64,
        limits: &InboundLimits,
        state: impl FnOnce() -> C,
    ) -> Result<(&mut ReceiveFlow<T, C>, &mut Totals), Violation> {
        let is_full = self.flows.len() >= limits.max_flows;
        let flow = match self.flows.entry(mailbox) {
            Entry::Occupied(flow) => flow.into_mut(),
            Entry::Vacant(_) if is_full => return Err(Violation::TooManyFlows),
            Entry::Vacant(entry) => entry.insert(ReceiveFlow::new(limits.window, state())),
        };
        Ok((flow, &mut self.totals))
    }

    pub(super) fn remove(&mut self, mailbox: u64) -> Option<ReceiveFlow<T, C>> {
        let flow = self.flows.remove(&mailbox)?;
        self.totals.reordered -= flow.reordered.values().map(|early| early.cost).sum::<u64>();
        Some(flow)
    }

    /// Returns true once for each remembered mailbox that is not open.
    pub(super) fn reject(&mut self, mailbox: u64) -> bool {
        self.rejected.insert(mailbox)
    }

    pub(super) fn unread_bytes(&self) -> u64 {
        self.flows.values().map(|flow| flow.received - flow.consumed).sum()
    }

    /// Fails if a message waits for an earlier one.
    pub(super) fn finish(&self) -> Result<(), Violation> {
        if self.flows.values().any(|flow| !flow.reordered.is_empty()) { Err(Violation::Gap) } else { Ok(()) }
    }
}
