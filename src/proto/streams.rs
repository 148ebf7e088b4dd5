//! Streaming calls: order and flow control of their items, and cancels that arrive before their call.
//!
//! The streamed requests or responses of one call are its *items*. They are numbered from 0, because the connection may
//! be replaced during the call. [`ItemSender`] numbers the items, and [`ItemReceiver`] delivers them in this order.
//!
//! The reader grants credit in bytes by raising a limit. An item may be sent while the total size of the earlier ones
//! is below the limit. So an item that is larger than the window can still be sent, and a reader that stops holds at
//! most one window and one item.
//!
//! A peer can start many calls, so streams of requests are *strict*: an item may exceed the limit by [`MAX_EXCESS`]. A
//! larger one is sent only when the handler waits for it, and its node has memory for it.
//!
//! A limit never falls. An idle sender returns credit by counting it as sent, so that no limit in flight becomes wrong.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

/// Cost of an item in addition to its body, in bytes: about the size of its queue entry. It bounds the number of small
/// items.
pub(crate) const ITEM_OVERHEAD: u64 = 64;

/// Largest body that needs no permission in a strict stream, in bytes. It is part of the protocol.
pub(crate) const MAX_UNASKED: usize = 16 * 1024;

/// Number of bytes by which the items of a strict stream may exceed its limit.
const MAX_EXCESS: u64 = MAX_UNASKED as u64 + ITEM_OVERHEAD;

/// Least credit that an idle sender returns, in bytes.
const MIN_RETURNED: u64 = 16 * 1024;

/// Size up to which a window grows, in bytes. It fills 1 Gbit/s at a round trip of 150 ms.
const MAX_WINDOW: u64 = 32 * 1024 * 1024;

/// A window grows if it is read within this number of round trips. Credit is granted per half window, and a packet
/// that is lost several times delays the items behind it for a round trip each.
const GROW_WITHIN: f64 = 6.0;

/// A window below the usual size doubles if it is read within this number of round trips. It may have space for only one
/// item, and its sender then idles for some round trips per item, while that waits behind other transfers.
const DOUBLE_SMALL_WITHIN: f64 = 16.0;

/// A window shrinks if reading it takes this number of round trips. Half of it is then still far too large to grow.
const SHRINK_AFTER: f64 = 32.0;

/// Shorter round trips count as this one, because credit also waits for the schedulers of both hosts.
const MIN_RTT: Duration = Duration::from_millis(1);

/// A violation of the protocol by the sender of items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("duplicate item")]
    Duplicate,
    #[error("item exceeds its credit")]
    CreditExceeded,
    #[error("item after the end of the stream")]
    AfterEnd,
}

/// Message of a reader to its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    Limit(u64),
    /// The reader waits for this item, which may exceed the limit.
    Awaited(LargeItem),
}

/// Item that needs the permission of its reader. After a cancelled send, a larger one can have the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LargeItem {
    pub(crate) number: u64,
    /// Size of its body in bytes.
    pub(crate) size: u64,
}

/// Returns whether a permission is sufficient for an item.
fn covers(permitted: Option<LargeItem>, number: u64, body: usize) -> bool {
    permitted.is_some_and(|item| item.number == number && item.size >= body as u64)
}

/// Memory of the reader that an idle sender gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unused {
    /// A number of bytes.
    Credit(u64),
    Permission(LargeItem),
}

/// The sending side of one stream.
#[derive(Debug)]
pub(crate) struct ItemSender {
    limit: u64,
    max_excess: u64,
    sent: u64,
    items: u64,
    /// Last item that was reported as blocked, and last one that the reader has awaited.
    blocked: Option<LargeItem>,
    awaited: Option<LargeItem>,
    has_ended: bool,
    /// The first limit. The reader has this credit without a budget.
    initial: u64,
    /// Values of `sent` and `awaited` at the last [`take_unused`](Self::take_unused).
    checked: (u64, Option<LargeItem>),
    withdrawn: Option<LargeItem>,
}

impl ItemSender {
    pub(crate) fn new(limit: u64) -> Self {
        Self {
            limit,
            max_excess: u64::MAX,
            sent: 0,
            items: 0,
            blocked: None,
            awaited: None,
            has_ended: false,
            initial: limit,
            checked: (0, None),
            withdrawn: None,
        }
    }

    pub(crate) fn strict(self) -> Self {
        Self { max_excess: MAX_EXCESS, ..self }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    fn fits(&self, body: usize) -> bool {
        self.sent + body as u64 + ITEM_OVERHEAD <= self.limit.saturating_add(self.max_excess)
    }

    /// Returns whether there is credit for an item with a body of this size.
    pub(crate) fn may_send(&self, body: usize) -> bool {
        self.sent < self.limit && (self.fits(body) || covers(self.awaited, self.items, body))
    }

    /// Returns the next item once, if it is too large to wait only for credit.
    pub(crate) fn take_blocked(&mut self, body: usize) -> Option<LargeItem> {
        let is_new = body > MAX_UNASKED && !self.fits(body) && !covers(self.blocked, self.items, body);
        // The larger size distinguishes the request from a withdrawn one, in any order of their frames.
        let withdrawn = self.withdrawn.filter(|item| item.number == self.items);
        let size = withdrawn.map_or(0, |item| item.size + 1).max(body as u64);
        is_new.then(|| *self.blocked.insert(LargeItem { number: self.items, size }))
    }

    /// Gives up a permission or credit that the stream has not needed since the last call.
    pub(crate) fn take_unused(&mut self) -> Option<Unused> {
        let (sent, awaited) = std::mem::replace(&mut self.checked, (self.sent, self.awaited));
        let is_unused = |item: &mut LargeItem| item.number == self.items && Some(*item) == awaited;
        if let Some(item) = self.blocked.take_if(is_unused) {
            self.awaited = None;
            self.withdrawn = Some(item);
            return Some(Unused::Permission(item));
        }
        let spare = self.limit.saturating_sub(self.sent + self.initial);
        if self.sent - sent >= self.initial || spare < MIN_RETURNED {
            return None;
        }
        self.sent += spare;
        self.checked.0 = self.sent;
        Some(Unused::Credit(spare))
    }

    /// Returns the number for the next item, or `None` after the end of the stream.
    pub(crate) fn send(&mut self, body: usize) -> Option<u64> {
        if self.has_ended {
            return None;
        }
        debug_assert!(self.may_send(body), "the sender waits for credit");
        let number = self.items;
        self.items += 1;
        self.sent += body as u64 + ITEM_OVERHEAD;
        Some(number)
    }

    /// Adds bytes to the last item, if they are within the limit.
    pub(crate) fn extend(&mut self, bytes: usize) -> bool {
        let fits = !self.has_ended && self.sent + bytes as u64 <= self.limit;
        self.sent += if fits { bytes as u64 } else { 0 };
        fits
    }

    /// Ends the stream and returns the number of its items.
    pub(crate) fn end(&mut self) -> u64 {
        self.has_ended = true;
        self.items
    }

    /// Notices may overtake each other, so the highest one applies.
    pub(crate) fn on_notice(&mut self, notice: Notice) {
        match notice {
            Notice::Limit(limit) if self.limit == 0 => {
                self.initial = limit;
                self.limit = limit;
            }
            Notice::Limit(limit) => self.limit = self.limit.max(limit),
            Notice::Awaited(item) => self.awaited = self.awaited.max(Some(item)),
        }
    }
}

/// Result of reading from a stream of items.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextItem<T, E> {
    Item(T),
    End(E),
    Pending,
}

/// The reading side of one stream, which ends with an `E`.
#[derive(Debug)]
pub(crate) struct ItemReceiver<T, E> {
    window: u64,
    limit: u64,
    max_excess: u64,
    /// Item that the sender has reported as blocked, and last one that may exceed the limit.
    blocked: Option<LargeItem>,
    awaited: Option<LargeItem>,
    /// Cost of all items that have arrived, in bytes.
    received: u64,
    /// Number and cost of the item with the highest number.
    last: Option<(u64, u64)>,
    consumed: u64,
    /// Number of the item that follows the ones in `ready`.
    next: u64,
    ready: VecDeque<(u64, T)>,
    reordered: BTreeMap<u64, (u64, T)>,
    end: Option<(u64, E)>,
    /// Whether this side has ended the stream, which the sender does not know yet.
    is_aborted: bool,
}

impl<T, E> ItemReceiver<T, E> {
    /// Creates the reading side of a stream with an initial credit of one window.
    pub(crate) fn new(window: u64) -> Self {
        Self {
            window,
            limit: window,
            max_excess: u64::MAX,
            blocked: None,
            awaited: None,
            received: 0,
            last: None,
            consumed: 0,
            next: 0,
            ready: VecDeque::new(),
            reordered: BTreeMap::new(),
            end: None,
            is_aborted: false,
        }
    }

    pub(crate) fn strict(self) -> Self {
        Self { max_excess: MAX_EXCESS, ..self }
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    /// Records that the sender needs permission for an item. Returns whether the reader must be polled for it.
    pub(crate) fn on_blocked(&mut self, item: LargeItem) -> bool {
        self.blocked = self.blocked.max(Some(item));
        item.number == self.next
    }

    /// Returns the item that the reader would read next, if it needs a permission.
    pub(crate) fn blocked(&self) -> Option<LargeItem> {
        self.blocked.filter(|item| item.number == self.next && self.ready.is_empty() && self.awaited < self.blocked)
    }

    pub(crate) fn permit(&mut self, item: LargeItem) -> Notice {
        self.awaited = self.awaited.max(Some(item));
        Notice::Awaited(item)
    }

    /// Handles the withdrawal of a permission. Returns whether it was the current one.
    pub(crate) fn on_withdrawn(&mut self, item: LargeItem) -> bool {
        self.blocked.take_if(|blocked| *blocked == item);
        self.awaited.take_if(|awaited| *awaited == item).is_some()
    }

    /// Counts returned credit as read, and shrinks the window, but not below `min_window`. Returns the window, and a
    /// notice if later items have used up the rest.
    pub(crate) fn on_credit_returned(
        &mut self,
        bytes: u64,
        min_window: u64,
    ) -> Result<(u64, Option<Notice>), Violation> {
        // Only the last item may exceed the limit.
        if self.received - self.last.map_or(0, |(_, cost)| cost) + bytes >= self.limit {
            return Err(Violation::CreditExceeded);
        }
        self.received += bytes;
        self.consumed += bytes;
        self.window = self.limit.saturating_sub(self.consumed).min(self.window).max(min_window);
        let is_due = self.consumed + self.window / 2 >= self.limit;
        if is_due {
            self.limit = self.consumed + self.window;
        }
        Ok((self.window, is_due.then_some(Notice::Limit(self.limit))))
    }

    /// Drops the unread items and all later ones.
    pub(crate) fn discard(&mut self, end: E) {
        self.abort(end);
        self.ready = VecDeque::new();
    }

    /// Returns whether the stream has ended and all of its items were read.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.ready.is_empty() && self.end.as_ref().is_some_and(|(items, _)| *items == self.next)
    }

    /// Accepts an item. Returns whether there is something new to read.
    pub(crate) fn receive(&mut self, number: u64, body: usize, item: T) -> Result<bool, Violation> {
        if self.is_aborted {
            return Ok(false);
        }
        if number < self.next || self.reordered.contains_key(&number) {
            return Err(Violation::Duplicate);
        }
        if self.end.as_ref().is_some_and(|(items, _)| number >= *items) {
            return Err(Violation::AfterEnd);
        }
        let cost = body as u64 + ITEM_OVERHEAD;
        let last = self.last.filter(|(last, _)| *last > number).unwrap_or((number, cost));
        // All other items that have arrived were sent before the one with the highest number.
        let fits =
            self.received + cost <= self.limit.saturating_add(self.max_excess) || covers(self.awaited, number, body);
        if self.received + cost - last.1 >= self.limit || !fits {
            return Err(Violation::CreditExceeded);
        }
        self.received += cost;
        self.last = Some(last);
        if number > self.next {
            self.reordered.insert(number, (cost, item));
            return Ok(false);
        }
        self.ready.push_back((cost, item));
        self.next += 1;
        while let Some(item) = self.reordered.remove(&self.next) {
            self.ready.push_back(item);
            self.next += 1;
        }
        Ok(true)
    }

    /// Ends the stream after `items` items. Returns whether there is something new to read.
    pub(crate) fn finish(&mut self, items: u64, end: E) -> Result<bool, Violation> {
        if self.is_aborted {
            return Ok(false);
        }
        if self.end.is_some() || items < self.next || self.last.is_some_and(|(last, _)| last >= items) {
            return Err(Violation::AfterEnd);
        }
        self.end = Some((items, end));
        Ok(items == self.next)
    }

    /// Aborts the stream. The items that arrived in order can still be read, followed by `end`.
    pub(crate) fn abort(&mut self, end: E) {
        self.is_aborted = true;
        if self.end.as_ref().is_none_or(|(items, _)| *items > self.next) {
            self.reordered.clear();
            self.end = Some((self.next, end));
        }
    }

    /// Takes the end of a stream without items, if `is_wanted` returns true for it.
    pub(crate) fn take_early_end(&mut self, is_wanted: impl FnOnce(&E) -> bool) -> Option<E> {
        self.end.take_if(|(items, end)| *items == 0 && is_wanted(end)).map(|(_, end)| end)
    }

    /// Returns the next item, and a notice for the sender. When more credit is due, `tune` gets the consumed bytes and
    /// the window. It returns the next window.
    pub(crate) fn take(&mut self, tune: impl FnOnce(u64, u64) -> u64) -> (NextItem<T, E>, Option<Notice>) {
        if let Some((cost, item)) = self.ready.pop_front() {
            self.consumed += cost;
            // The limit rises in steps of half a window, so that small items do not cost a frame each.
            let is_due = self.end.is_none() && self.consumed + self.window / 2 >= self.limit;
            if is_due {
                self.window = tune(self.consumed, self.window);
                self.limit = self.limit.max(self.consumed + self.window);
            }
            return (NextItem::Item(item), is_due.then_some(Notice::Limit(self.limit)));
        }
        if let Some((_, end)) = self.end.take_if(|(items, _)| *items == self.next) {
            return (NextItem::End(end), None);
        }
        (NextItem::Pending, None)
    }

    /// Returns the cost of the items that are buffered for the reader.
    #[cfg(test)]
    fn unread_bytes(&self) -> u64 {
        self.received - self.consumed
    }
}

/// Adapts the window of a stream to its path and its reader.
#[derive(Debug)]
pub(crate) struct WindowTuner {
    initial: u64,
    /// Size that a smaller window gets at once if its stream is fast.
    usual: u64,
    /// Start of the measurement, and the bytes that were consumed until then.
    since: (Instant, u64),
    /// Whether the reader has waited for an item since then.
    was_empty: bool,
}

impl WindowTuner {
    pub(crate) fn new(initial: u64, usual: u64, now: Instant) -> Self {
        Self { initial, usual, since: (now, 0), was_empty: false }
    }

    /// Returns the initial and the usual window.
    pub(crate) fn windows(&self) -> (u64, u64) {
        (self.initial, self.usual)
    }

    /// Excludes returned credit from the measurement.
    pub(crate) fn on_credit_returned(&mut self, bytes: u64) {
        self.since.1 += bytes;
    }

    pub(crate) fn on_empty(&mut self) {
        self.was_empty = true;
    }

    /// Returns another size for the window, at most once per window that is read.
    pub(crate) fn on_credit_due(
        &mut self,
        consumed: u64,
        window: u64,
        now: Instant,
        rtt: impl FnOnce() -> Duration,
    ) -> Option<u64> {
        let windows = (consumed - self.since.1) as f64 / window as f64;
        if windows < 1.0 {
            return None;
        }
        let round_trips = now.saturating_duration_since(self.since.0).div_duration_f64(rtt().max(MIN_RTT)) / windows;
        self.since = (now, consumed);
        let was_empty = std::mem::take(&mut self.was_empty);
        if was_empty && round_trips < GROW_WITHIN {
            Some((2 * window).min(MAX_WINDOW).max(self.usual).max(window))
        } else if was_empty && round_trips < DOUBLE_SMALL_WITHIN && window < self.usual {
            Some((2 * window).min(self.usual))
        } else {
            (round_trips > SHRINK_AFTER).then_some((window / 2).max(self.initial))
        }
    }
}

/// Ids of calls that were cancelled before they arrived. A peer numbers its calls in sequence, so the ids are kept in blocks
/// of 64. The oldest block is forgotten.
#[derive(Debug)]
pub(crate) struct EarlyCancels {
    max_blocks: usize,
    /// One bit for each id, by the number of the block.
    blocks: HashMap<u64, u64>,
    order: VecDeque<u64>,
}

impl EarlyCancels {
    pub(crate) fn new(max_blocks: usize) -> Self {
        Self { max_blocks, blocks: HashMap::new(), order: VecDeque::new() }
    }

    /// Returns the block of an id, and its bit.
    fn locate(id: u64) -> (u64, u64) {
        (id / 64, 1 << (id % 64))
    }

    pub(crate) fn remember(&mut self, id: u64) {
        let (block, bit) = Self::locate(id);
        if let Some(bits) = self.blocks.get_mut(&block) {
            *bits |= bit;
            return;
        }
        if self.order.len() == self.max_blocks
            && let Some(oldest) = self.order.pop_front()
        {
            self.blocks.remove(&oldest);
        }
        self.blocks.insert(block, bit);
        self.order.push_back(block);
    }

    /// Returns whether this id was cancelled, and forgets it.
    pub(crate) fn take(&mut self, id: u64) -> bool {
        let (block, bit) = Self::locate(id);
        let Some(bits) = self.blocks.get_mut(&block) else { return false };
        let was_cancelled = *bits & bit != 0;
        *bits &= !bit;
        was_cancelled
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn receiver(window: u64) -> ItemReceiver<u64, &'static str> {
        ItemReceiver::new(window)
    }

    #[test]
    fn streamed_responses_are_delivered_in_order() {
        let mut stream = receiver(1000);
        assert_eq!(stream.take(|_, window| window).0, NextItem::Pending);
        assert_eq!(stream.receive(1, 1, 11), Ok(false));
        assert_eq!(stream.receive(2, 1, 12), Ok(false));
        assert_eq!(stream.take(|_, window| window).0, NextItem::Pending);
        assert_eq!(stream.receive(0, 1, 10), Ok(true));
        assert_eq!(stream.finish(4, "done"), Ok(false));
        for item in 10..13 {
            assert_eq!(stream.take(|_, window| window).0, NextItem::Item(item));
        }
        assert_eq!(stream.take(|_, window| window).0, NextItem::Pending, "one response is in flight");
        assert_eq!(stream.receive(3, 1, 13), Ok(true));
        assert_eq!(stream.take(|_, window| window).0, NextItem::Item(13));
        assert_eq!(stream.take(|_, window| window).0, NextItem::End("done"));
    }

    #[test]
    fn streamed_responses_repeated_or_after_end_are_rejected() {
        let mut stream = receiver(1000);
        assert_eq!(stream.receive(0, 1, 0), Ok(true));
        assert_eq!(stream.receive(0, 1, 0), Err(Violation::Duplicate));
        assert_eq!(stream.receive(2, 1, 0), Ok(false));
        assert_eq!(stream.receive(2, 1, 0), Err(Violation::Duplicate));
        assert_eq!(stream.finish(2, "too few"), Err(Violation::AfterEnd));
        assert_eq!(stream.finish(3, "done"), Ok(false));
        assert_eq!(stream.receive(3, 1, 0), Err(Violation::AfterEnd));
        assert_eq!(stream.finish(3, "again"), Err(Violation::AfterEnd));
    }

    #[test]
    fn response_sender_stops_when_credit_is_used_up() {
        let window = 2 * ITEM_OVERHEAD;
        let (mut callee, mut caller) = (ItemSender::new(window), receiver(window));
        assert_eq!((callee.send(0), callee.may_send(0)), (Some(0), true));
        assert_eq!((callee.send(1 << 20), callee.may_send(0)), (Some(1), false));
        assert_eq!(caller.receive(1, 1 << 20, 1), Ok(false), "the large one may overtake");
        assert_eq!(caller.receive(0, 0, 0), Ok(true));
        assert_eq!(caller.receive(2, 0, 2), Err(Violation::CreditExceeded));
        let first = Notice::Limit(window + ITEM_OVERHEAD);
        assert_eq!(caller.take(|_, window| window), (NextItem::Item(0), Some(first)));
        callee.on_notice(first);
        assert!(!callee.may_send(0), "the large one is not read yet");
        let (item, limit) = caller.take(|_, window| window);
        assert_eq!(item, NextItem::Item(1));
        callee.on_notice(limit.unwrap());
        callee.on_notice(first);
        assert!(callee.may_send(0), "an older grant changes nothing");
        assert_eq!((callee.end(), callee.send(1)), (2, None), "nothing follows the end");
    }

    #[test]
    fn large_item_of_a_strict_stream_is_sent_only_to_a_waiting_reader() {
        const LARGE: usize = 1 << 20;
        let (mut sender, mut reader) = (ItemSender::new(1000).strict(), receiver(1000).strict());
        assert_eq!(reader.receive(sender.send(1).unwrap(), 1, 10), Ok(true));
        assert!(sender.may_send(MAX_UNASKED) && !sender.may_send(LARGE));
        let large = LargeItem { number: 1, size: LARGE as u64 };
        assert_eq!([sender.take_blocked(LARGE), sender.take_blocked(LARGE)], [Some(large), None]);
        assert_eq!(reader.receive(1, LARGE, 11), Err(Violation::CreditExceeded));
        reader.on_blocked(large);
        assert_eq!(reader.blocked(), None);
        assert_eq!(reader.take(|_, window| window), (NextItem::Item(10), None));
        assert_eq!(reader.blocked(), Some(large));
        sender.on_notice(reader.permit(large));
        assert_eq!(reader.blocked(), None);
        assert!(!sender.may_send(LARGE + 1) && sender.take_blocked(LARGE + 1).is_some());
        assert_eq!(reader.receive(1, LARGE + 1, 11), Err(Violation::CreditExceeded));
        assert_eq!(reader.receive(sender.send(LARGE).unwrap(), LARGE, 11), Ok(true));
        sender.on_notice(reader.take(|_, window| window).1.unwrap());
        assert!(sender.may_send(1) && !sender.may_send(LARGE), "the permission is for one item");
        assert_eq!(reader.receive(2, LARGE, 12), Err(Violation::CreditExceeded));
    }

    #[test]
    fn window_grows_for_a_waiting_reader_and_shrinks_for_a_slow_one() {
        let (mut now, mut consumed, rtt) = (Instant::now(), 0, Duration::from_millis(100));
        let mut tuner = WindowTuner::new(1000, 16_000, now);
        let mut read = |window, round_trips, was_empty| {
            (now, consumed) = (now + rtt * round_trips, consumed + window);
            if was_empty {
                tuner.on_empty();
            }
            tuner.on_credit_due(consumed, window, now, || rtt)
        };
        assert_eq!([read(1000, 1, true), read(16_000, 5, true)], [Some(16_000), Some(32_000)]);
        assert_eq!([read(32_000, 1, false), read(32_000, 7, true)], [None, None]);
        assert_eq!([read(1000, 15, true), read(12_000, 15, true)], [Some(2000), Some(16_000)]);
        assert_eq!([read(1000, 17, true), read(1000, 15, false), read(16_000, 15, true)], [None; 3]);
        assert_eq!([read(32_000, 33, true), read(1500, 33, false)], [Some(16_000), Some(1000)]);
        assert_eq!(read(MAX_WINDOW, 1, true), Some(MAX_WINDOW));
    }

    #[test]
    fn aborted_stream_keeps_responses_before_gap() {
        let mut stream = receiver(1000);
        stream.receive(0, 1, 10).unwrap();
        stream.receive(2, 1, 12).unwrap();
        stream.abort("lost");
        assert_eq!([stream.receive(1, 1, 11), stream.finish(3, "done")], [Ok(false); 2], "these were in flight");
        assert_eq!(stream.take(|_, window| window).0, NextItem::Item(10));
        assert_eq!(stream.take(|_, window| window).0, NextItem::End("lost"));
        let mut complete = receiver(1000);
        complete.finish(0, "done").unwrap();
        complete.abort("lost");
        assert_eq!(complete.take(|_, window| window).0, NextItem::End("done"), "it had ended before");
    }

    #[test]
    fn oldest_early_cancel_is_dropped_at_limit() {
        let mut cancelled = EarlyCancels::new(2);
        for id in [63, 64, 64, 127, 128] {
            cancelled.remember(id);
        }
        assert_eq!([63, 64, 65, 127, 128, 128].map(|id| cancelled.take(id)), [false, true, false, true, true, false]);
        assert_eq!([cancelled.order.len(), cancelled.blocks.len()], [2, 2]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// For any order of arrival, a correct sender is never rejected. All responses arrive once and in order, and
        /// the caller never holds more than one window and one response.
        #[test]
        fn valid_streams_deliver_all_responses_in_order(
            bodies in vec(prop_oneof![0..40usize, 0..5000usize], 0..60),
            window in 64..2000u64,
            choices in vec(any::<prop::sample::Index>(), 1..400),
        ) {
            let largest = bodies.iter().max().map_or(0, |largest| *largest as u64) + ITEM_OVERHEAD;
            let (mut callee, mut caller) = (ItemSender::new(window), ItemReceiver::<usize, ()>::new(window));
            let (mut sent, mut read) = (0, 0);
            let (mut in_flight, mut grants) = (Vec::new(), Vec::new());
            let mut has_ended = false;
            for choice in choices.iter().cycle().take(20_000) {
                match choice.index(4) {
                    0 if sent < bodies.len() && callee.may_send(0) => {
                        in_flight.push((callee.send(bodies[sent]).unwrap(), sent));
                        sent += 1;
                    }
                    0 if sent == bodies.len() && !has_ended => {
                        has_ended = true;
                        prop_assert!(caller.finish(callee.end(), ()).is_ok());
                    }
                    1 if !in_flight.is_empty() => {
                        let (number, at) = in_flight.swap_remove(choice.index(in_flight.len()));
                        prop_assert!(caller.receive(number, bodies[at], at).is_ok());
                    }
                    2 if !grants.is_empty() => {
                        callee.on_notice(grants.swap_remove(choice.index(grants.len())));
                    }
                    _ => {
                        let (next, grant) = caller.take(|_, window| window);
                        grants.extend(grant);
                        match next {
                            NextItem::Item(at) => {
                                prop_assert_eq!(at, read);
                                read += 1;
                            }
                            NextItem::End(()) => {
                                prop_assert_eq!(read, bodies.len());
                                return Ok(());
                            }
                            NextItem::Pending => {}
                        }
                    }
                }
                prop_assert!(caller.unread_bytes() < window + largest);
            }
            // The random schedule may omit one of the four steps. A fair one must then reach the end.
            for _ in 0..=bodies.len() {
                while sent < bodies.len() && callee.may_send(0) {
                    in_flight.push((callee.send(bodies[sent]).unwrap(), sent));
                    sent += 1;
                }
                for (number, at) in in_flight.drain(..) {
                    prop_assert!(caller.receive(number, bodies[at], at).is_ok());
                }
                while let (NextItem::Item(at), grant) = caller.take(|_, window| window) {
                    prop_assert_eq!(at, read);
                    read += 1;
                    grants.extend(grant);
                }
                for grant in grants.drain(..) {
                    callee.on_notice(grant);
                }
            }
            prop_assert_eq!(read, bodies.len());
        }

        /// Items and notices overtake each other, and the window changes at random.
        #[test]
        fn strict_streams_deliver_all_items(
            bodies in vec(prop_oneof![0..40usize, 16_000..17_000usize, 0..100_000usize], 0..40),
            seed: u64,
        ) {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut sender, mut reader) = (ItemSender::new(1000).strict(), ItemReceiver::<usize, ()>::new(1000).strict());
            let (mut sent, mut read, mut items, mut blocked, mut notices) = (0, 0, vec![], vec![], vec![]);
            for _ in 0..20_000 {
                match random.u8(..5) {
                    0 if sent < bodies.len() && sender.may_send(bodies[sent]) => {
                        items.push((sender.send(bodies[sent]).unwrap(), sent));
                        sent += 1;
                    }
                    0 if sent < bodies.len() => blocked.extend(sender.take_blocked(bodies[sent])),
                    1 if !items.is_empty() => {
                        let (number, at) = items.swap_remove(random.usize(..items.len()));
                        prop_assert!(reader.receive(number, bodies[at], at).is_ok());
                    }
                    2 if !blocked.is_empty() => _ = reader.on_blocked(blocked.swap_remove(random.usize(..blocked.len()))),
                    3 if !notices.is_empty() => sender.on_notice(notices.swap_remove(random.usize(..notices.len()))),
                    _ => {
                        let (next, notice) = reader.take(|_, _| random.u64(1000..200_000));
                        notices.extend(notice);
                        notices.extend(reader.blocked().map(|item| reader.permit(item)));
                        read += usize::from(next == NextItem::Item(read));
                    }
                }
            }
            prop_assert_eq!(read, bodies.len());
        }

        /// For any input, the memory that the caller uses is bounded.
        #[test]
        fn hostile_streams_use_bounded_memory(
            items in vec((0..50u64, 0..3000usize), 0..200),
            window in 64..2000u64,
        ) {
            let mut caller = ItemReceiver::<(), ()>::new(window);
            for (number, body) in items {
                if caller.receive(number, body, ()).is_err() {
                    break;
                }
                prop_assert!(caller.unread_bytes() < window + 3000 + ITEM_OVERHEAD);
            }
        }
    }

    #[test]
    fn sender_returns_credit_only_if_it_has_sent_less_than_its_first_window() {
        for (cost, spare, is_returned) in
            [(999, MIN_RETURNED, true), (1000, MIN_RETURNED, false), (999, MIN_RETURNED - 1, false)]
        {
            let mut sender = ItemSender::new(1000);
            sender.on_notice(Notice::Limit(cost + 1000 + spare));
            sender.send((cost - ITEM_OVERHEAD) as usize);
            assert_eq!(sender.take_unused(), is_returned.then_some(Unused::Credit(spare)));
        }
    }

    #[test]
    fn returned_credit_may_arrive_before_or_after_later_items() {
        for is_overtaken in [false, true] {
            let mut receiver = ItemReceiver::<(), ()>::new(100_000);
            let read = |receiver: &mut ItemReceiver<_, _>| {
                receiver.receive(0, 5000, ()).unwrap();
                receiver.take(|_, window| window).1
            };
            let early = is_overtaken.then(|| read(&mut receiver)).flatten();
            let (window, notice) = receiver.on_credit_returned(99_000, 1000).unwrap();
            let notice = early.or(notice).or_else(|| read(&mut receiver));
            assert_eq!((window, notice), (1000, Some(Notice::Limit(105_000 + ITEM_OVERHEAD))));
        }
    }

    #[test]
    fn sender_cannot_return_more_credit_than_it_has() {
        let is_valid = |bytes| ItemReceiver::<(), ()>::new(1000).on_credit_returned(bytes, 100).is_ok();
        assert_eq!([999, 1000, (1 << 62) - 1].map(is_valid), [true, false, false]);
    }
}
