//! Streaming calls: order and flow control of their responses, and cancels that arrive before their call.
//!
//! The responses of one call are numbered from 0, because a large one has a QUIC stream of its own, and because the
//! connection may be replaced during the call. [`ResponseSender`] numbers the responses, and [`ResponseReceiver`]
//! delivers them in this order.
//!
//! The caller grants credit in bytes by raising a limit. A response may be sent while the total size of the earlier
//! ones is below the limit. So a response that is larger than the window can still be sent, and a caller that does not
//! read holds at most one window and one response.

use std::collections::{BTreeMap, HashSet, VecDeque};

/// Cost of a response in addition to its body, in bytes: about the size of its queue entry. It bounds the number of
/// small responses.
pub(crate) const RESPONSE_OVERHEAD: u64 = 64;

/// A violation of the protocol by the handler's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("duplicate response")]
    Duplicate,
    #[error("response exceeds its credit")]
    CreditExceeded,
    #[error("response after the end of the stream")]
    AfterEnd,
}

/// The handler's side of one stream of responses.
#[derive(Debug)]
pub(crate) struct ResponseSender {
    limit: u64,
    sent: u64,
    items: u64,
    has_ended: bool,
}

impl ResponseSender {
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, sent: 0, items: 0, has_ended: false }
    }

    /// Returns whether a sender need not wait: there is credit, or the stream has ended.
    pub(crate) fn may_send(&self) -> bool {
        self.sent < self.limit || self.has_ended
    }

    /// Returns the number for the next response, or `None` after the end of the stream.
    pub(crate) fn send(&mut self, body: usize) -> Option<u64> {
        if self.has_ended {
            return None;
        }
        debug_assert!(self.may_send(), "the sender waits for credit");
        let number = self.items;
        self.items += 1;
        self.sent += body as u64 + RESPONSE_OVERHEAD;
        Some(number)
    }

    /// Ends the stream and returns the number of its responses.
    pub(crate) fn end(&mut self) -> u64 {
        self.has_ended = true;
        self.items
    }

    /// Handles a new limit. Returns whether a blocked sender may continue.
    pub(crate) fn on_max_data(&mut self, limit: u64) -> bool {
        let was_blocked = !self.may_send();
        // Limits may overtake each other, so the highest one applies.
        self.limit = self.limit.max(limit);
        was_blocked && self.may_send()
    }
}

/// Result of reading from a stream of responses.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextItem<T, E> {
    Item(T),
    End(E),
    Pending,
}

/// The caller's side of one stream of responses, which ends with an `E`.
#[derive(Debug)]
pub(crate) struct ResponseReceiver<T, E> {
    window: u64,
    limit: u64,
    /// Cost of all responses that have arrived, in bytes.
    received: u64,
    /// Number and cost of the response with the highest number.
    last: Option<(u64, u64)>,
    consumed: u64,
    /// Number of the response that follows the ones in `ready`.
    next: u64,
    ready: VecDeque<(u64, T)>,
    reordered: BTreeMap<u64, (u64, T)>,
    end: Option<(u64, E)>,
}

impl<T, E> ResponseReceiver<T, E> {
    /// Creates the caller's side of a stream with an initial credit of one window.
    pub(crate) fn new(window: u64) -> Self {
        Self {
            window,
            limit: window,
            received: 0,
            last: None,
            consumed: 0,
            next: 0,
            ready: VecDeque::new(),
            reordered: BTreeMap::new(),
            end: None,
        }
    }

    /// Accepts a response. Returns whether there is something new to read.
    pub(crate) fn receive(&mut self, number: u64, body: usize, item: T) -> Result<bool, Violation> {
        if number < self.next || self.reordered.contains_key(&number) {
            return Err(Violation::Duplicate);
        }
        if self.end.as_ref().is_some_and(|(items, _)| number >= *items) {
            return Err(Violation::AfterEnd);
        }
        let cost = body as u64 + RESPONSE_OVERHEAD;
        let last = self.last.filter(|(last, _)| *last > number).unwrap_or((number, cost));
        // All other responses that have arrived were sent before the one with the highest number.
        if self.received + cost - last.1 >= self.limit {
            return Err(Violation::CreditExceeded);
        }
        self.received += cost;
        self.last = Some(last);
        self.reordered.insert(number, (cost, item));
        let before = self.next;
        while let Some(item) = self.reordered.remove(&self.next) {
            self.ready.push_back(item);
            self.next += 1;
        }
        Ok(self.next > before)
    }

    /// Ends the stream after `items` responses. Returns whether there is something new to read.
    pub(crate) fn finish(&mut self, items: u64, end: E) -> Result<bool, Violation> {
        if self.end.is_some() || items < self.next || self.last.is_some_and(|(last, _)| last >= items) {
            return Err(Violation::AfterEnd);
        }
        self.end = Some((items, end));
        Ok(items == self.next)
    }

    /// Aborts the stream. The responses that arrived in order can still be read, followed by `end`.
    pub(crate) fn abort(&mut self, end: E) {
        if self.end.as_ref().is_none_or(|(items, _)| *items > self.next) {
            self.reordered.clear();
            self.end = Some((self.next, end));
        }
    }

    /// Returns the next response, and the new limit if it should be sent to the handler's node.
    pub(crate) fn take(&mut self) -> (NextItem<T, E>, Option<u64>) {
        if let Some((cost, item)) = self.ready.pop_front() {
            self.consumed += cost;
            let limit = self.consumed + self.window;
            // The limit rises in steps of half a window, so that small responses do not cost a frame each.
            let is_due = self.end.is_none() && limit - self.limit >= self.window.div_ceil(2);
            if is_due {
                self.limit = limit;
            }
            return (NextItem::Item(item), is_due.then_some(limit));
        }
        match self.end.take_if(|(items, _)| *items == self.next) {
            Some((_, end)) => (NextItem::End(end), None),
            None => (NextItem::Pending, None),
        }
    }

    /// Returns the cost of the responses that are buffered for the reader.
    #[cfg(test)]
    fn unread_bytes(&self) -> u64 {
        self.received - self.consumed
    }
}

/// Ids of calls that were cancelled before they arrived. The oldest ids are forgotten.
#[derive(Debug)]
pub(crate) struct EarlyCancels {
    max: usize,
    ids: HashSet<u64>,
    order: VecDeque<u64>,
}

impl EarlyCancels {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, ids: HashSet::new(), order: VecDeque::new() }
    }

    pub(crate) fn remember(&mut self, id: u64) {
        if !self.ids.insert(id) {
            return;
        }
        self.order.push_back(id);
        if self.order.len() > self.max
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
    }

    /// Returns whether this id was cancelled, and forgets it.
    pub(crate) fn take(&mut self, id: u64) -> bool {
        if self.ids.is_empty() || !self.ids.remove(&id) {
            return false;
        }
        self.order.retain(|other| *other != id);
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn receiver(window: u64) -> ResponseReceiver<u64, &'static str> {
        ResponseReceiver::new(window)
    }

    #[test]
    fn streamed_responses_are_delivered_in_order() {
        let mut stream = receiver(1000);
        assert_eq!(stream.take().0, NextItem::Pending);
        assert_eq!(stream.receive(1, 1, 11), Ok(false));
        assert_eq!(stream.receive(2, 1, 12), Ok(false));
        assert_eq!(stream.take().0, NextItem::Pending);
        assert_eq!(stream.receive(0, 1, 10), Ok(true));
        assert_eq!(stream.finish(4, "done"), Ok(false));
        for item in 10..13 {
            assert_eq!(stream.take().0, NextItem::Item(item));
        }
        assert_eq!(stream.take().0, NextItem::Pending, "one response is in flight");
        assert_eq!(stream.receive(3, 1, 13), Ok(true));
        assert_eq!(stream.take().0, NextItem::Item(13));
        assert_eq!(stream.take().0, NextItem::End("done"));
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
        let window = 2 * RESPONSE_OVERHEAD;
        let (mut callee, mut caller) = (ResponseSender::new(window), receiver(window));
        assert_eq!((callee.send(0), callee.may_send()), (Some(0), true));
        assert_eq!((callee.send(1 << 20), callee.may_send()), (Some(1), false));
        assert_eq!(caller.receive(1, 1 << 20, 1), Ok(false), "the large one may overtake");
        assert_eq!(caller.receive(0, 0, 0), Ok(true));
        assert_eq!(caller.receive(2, 0, 2), Err(Violation::CreditExceeded));
        assert_eq!(caller.take(), (NextItem::Item(0), Some(window + RESPONSE_OVERHEAD)));
        assert!(!callee.on_max_data(window + RESPONSE_OVERHEAD), "the large one is not read yet");
        let (item, limit) = caller.take();
        assert_eq!(item, NextItem::Item(1));
        assert!(callee.on_max_data(limit.unwrap()));
        assert!(!callee.on_max_data(0), "an older grant changes nothing");
        assert!(callee.may_send());
        assert_eq!((callee.end(), callee.send(1)), (2, None), "nothing follows the end");
    }

    #[test]
    fn aborted_stream_keeps_responses_before_gap() {
        let mut stream = receiver(1000);
        stream.receive(0, 1, 10).unwrap();
        stream.receive(2, 1, 12).unwrap();
        stream.abort("lost");
        assert_eq!(stream.take().0, NextItem::Item(10));
        assert_eq!(stream.take().0, NextItem::End("lost"));
        let mut complete = receiver(1000);
        complete.finish(0, "done").unwrap();
        complete.abort("lost");
        assert_eq!(complete.take().0, NextItem::End("done"), "it had ended before");
    }

    #[test]
    fn oldest_early_cancel_is_dropped_at_limit() {
        let mut cancelled = EarlyCancels::new(2);
        for id in [1, 2, 2, 3] {
            cancelled.remember(id);
        }
        assert_eq!([1, 2, 3, 3].map(|id| cancelled.take(id)), [false, true, true, false]);
        assert!(cancelled.order.is_empty() && cancelled.ids.is_empty());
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
            let largest = bodies.iter().max().map_or(0, |largest| *largest as u64) + RESPONSE_OVERHEAD;
            let (mut callee, mut caller) = (ResponseSender::new(window), ResponseReceiver::<usize, ()>::new(window));
            let (mut sent, mut read) = (0, 0);
            let (mut in_flight, mut grants) = (Vec::new(), Vec::new());
            let mut has_ended = false;
            for choice in choices.iter().cycle().take(20_000) {
                match choice.index(4) {
                    0 if sent < bodies.len() && callee.may_send() => {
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
                        callee.on_max_data(grants.swap_remove(choice.index(grants.len())));
                    }
                    _ => {
                        let (next, grant) = caller.take();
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
                while sent < bodies.len() && callee.may_send() {
                    in_flight.push((callee.send(bodies[sent]).unwrap(), sent));
                    sent += 1;
                }
                for (number, at) in in_flight.drain(..) {
                    prop_assert!(caller.receive(number, bodies[at], at).is_ok());
                }
                while let (NextItem::Item(at), grant) = caller.take() {
                    prop_assert_eq!(at, read);
                    read += 1;
                    grants.extend(grant);
                }
                for grant in grants.drain(..) {
                    callee.on_max_data(grant);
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
            let mut caller = ResponseReceiver::<(), ()>::new(window);
            for (number, body) in items {
                if caller.receive(number, body, ()).is_err() {
                    break;
                }
                prop_assert!(caller.unread_bytes() < window + 3000 + RESPONSE_OVERHEAD);
            }
        }
    }
}
