//! Call frames that no connection has taken yet. A request among them can be withdrawn, and was certainly not executed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::buffer::Size;
use super::items::NewStream;
use crate::id::BySerial;
use crate::proto::flow::SizeClass;
use crate::session::lane::{BUFFER_KEPT, Lane, Large, LargeFrame, move_frames};
use crate::session::schemas::SentSchemas;
use crate::wire::{CallHeader, ResponseMode};

/// Capacity that the list of requests keeps after a burst.
const REQUESTS_KEPT: usize = 1024;

/// Size of the unwritten frames without a body from which a lane gets no copies of cancels, in bytes.
const MAX_COPIES_SIZE: usize = 128 * 1024;

#[derive(Debug)]
pub(crate) struct CallQueue {
    pub(crate) schemas: SentSchemas,
    lanes: Vec<SmallFrames>,
    /// Large frames in the order in which they were queued, each with the id of its call if it is a request.
    pub(super) large: BTreeMap<u64, (LargeFrame, Option<u64>)>,
    /// Keys of the requests in `large`, by the id of their call.
    large_requests: BySerial<u64>,
    /// Frames of [`Lane::Items`].
    pub(crate) streams: VecDeque<NewStream>,
}

/// Frames of one [`Lane::Calls`].
#[derive(Debug, Default)]
struct SmallFrames {
    bytes: Vec<u8>,
    /// Size in the send buffer.
    cost: u64,
    /// Number of bytes of the frames without a cost.
    unmetered: usize,
    /// Requests in `bytes`, sorted by id.
    requests: Vec<Request>,
    /// Number of bytes that belong to withdrawn requests. It is less than half of all bytes, or zero.
    withdrawn: usize,
    /// Whether the writer has been notified of the frames.
    is_announced: bool,
    /// Strictest order since [`CallQueue::take_undeclared`].
    order: Order,
    /// Highest id among all requests so far.
    last_request: u64,
    /// `last_request` at the time of the last [leading](Order::Leading) frame. A request with a higher id follows that frame
    /// on the stream, so its response proves that the frame has arrived.
    leading: Option<u64>,
}

/// Whether frames must stay on the stream of their lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Order {
    /// Requests with one response, responses and replies. With a longer body, they would have another stream too.
    #[default]
    Independent,
    Kept,
    /// Casts and cancels. Their sender cannot wait for their effect, so all later frames stay behind them too, until
    /// the peer has answered a later request. QUIC may need any time to repeat a lost packet, so no timer can replace that.
    Leading,
}

impl Order {
    pub(super) fn of(head: &CallHeader) -> Self {
        match head {
            CallHeader::Request { options, .. } if options.mode == ResponseMode::Unary => Self::Independent,
            CallHeader::Response { .. } | CallHeader::Reply { .. } => Self::Independent,
            CallHeader::Request { options, .. } if options.mode == ResponseMode::None => Self::Leading,
            CallHeader::Cancel { .. } => Self::Leading,
            _ => Self::Kept,
        }
    }
}

/// Frames that were taken without the declarations of their schemas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Undeclared {
    pub(crate) cost: u64,
    pub(crate) order: Order,
    /// Size of the declarations that a new stream needs, in bytes.
    pub(crate) declarations: u64,
}

#[derive(Debug)]
struct Request {
    id: u64,
    at: Range<usize>,
    /// `None` once the request is withdrawn.
    cost: Option<u64>,
}

impl SmallFrames {
    /// Removes a request in amortized logarithmic time. Returns its cost.
    fn withdraw(&mut self, id: u64) -> Option<u64> {
        let at = self.requests.binary_search_by_key(&id, |request| request.id).ok()?;
        let cost = self.requests[at].cost.take()?;
        self.cost -= cost;
        self.withdrawn += self.requests[at].at.len();
        if 2 * self.withdrawn >= self.bytes.len() {
            self.compact();
        }
        Some(cost)
    }

    /// Removes the bytes of the withdrawn requests.
    fn compact(&mut self) {
        let mut kept_from = 0;
        let mut removed = 0;
        self.requests.sort_unstable_by_key(|request| request.at.start);
        self.requests.retain_mut(|Request { at, cost, .. }| {
            if cost.is_some() {
                *at = at.start - removed..at.end - removed;
            } else {
                self.bytes.copy_within(kept_from..at.start, kept_from - removed);
                kept_from = at.end;
                removed += at.len();
            }
            cost.is_some()
        });
        self.requests.sort_unstable_by_key(|request| request.id);
        self.bytes.drain(kept_from - removed..kept_from);
        debug_assert_eq!(removed, self.withdrawn);
        self.withdrawn = 0;
    }
}

/// Returns the lane for the short frames of a call, among this number of lanes.
pub(super) fn short_lane(key: u64, lanes: usize) -> usize {
    (key % lanes as u64) as usize
}

impl CallQueue {
    /// Creates a queue with `lanes` lanes for short frames, and one for medium ones.
    pub(crate) fn new(lanes: usize, schemas: SentSchemas) -> Self {
        let lanes = (0..=lanes).map(|_| SmallFrames::default()).collect();
        Self { schemas, lanes, large: BTreeMap::new(), large_requests: BySerial::default(), streams: VecDeque::new() }
    }

    /// Returns the number of the lane for a call. Frames with the same key and size keep their order on one
    /// connection, unless they are [independent](Order::Independent).
    pub(super) fn lane_of(&self, key: u64, size: Size) -> usize {
        let last = self.lanes.len() - 1;
        if size == Size::Medium { last } else { short_lane(key, last) }
    }

    /// Returns the other lanes on which a request could overtake the cancel of a call.
    pub(super) fn lanes_for_copies(&self, id: u64) -> Vec<usize> {
        let own = self.lane_of(id, Size::Short);
        let needs_copy = |frames: &SmallFrames| frames.last_request > 0 && frames.unmetered < MAX_COPIES_SIZE;
        (0..self.lanes.len()).filter(|lane| *lane != own && needs_copy(&self.lanes[*lane])).collect()
    }

    /// Queues the small frame that `put` writes. `request` is the id of its call if it is a request.
    ///
    /// `announce` is called until the writer of the lane knows about its frames, and returns whether it does.
    pub(super) fn push(
        &mut self,
        lane: usize,
        cost: u64,
        request: Option<u64>,
        put: impl FnOnce(&mut SentSchemas, &mut Vec<u8>) -> Order,
        announce: impl FnOnce() -> bool,
    ) {
        let frames = &mut self.lanes[lane];
        let start = frames.bytes.len();
        let order = put(&mut self.schemas, &mut frames.bytes);
        frames.order = frames.order.max(order);
        frames.cost += cost;
        frames.unmetered += if cost == 0 { frames.bytes.len() - start } else { 0 };
        if let Some(id) = request {
            frames.last_request = frames.last_request.max(id);
            // Ids are assigned under another lock, so a request may follow a few later ones.
            let at = frames.requests.iter().rposition(|earlier| earlier.id < id).map_or(0, |at| at + 1);
            frames.requests.insert(at, Request { id, at: start..frames.bytes.len(), cost: Some(cost) });
        }
        if order == Order::Leading {
            frames.leading = Some(frames.last_request);
        }
        frames.is_announced = start > 0 && frames.is_announced || announce();
    }

    /// Queues a large frame. `request` is the id of its call if it is a request.
    pub(super) fn push_large(&mut self, frame: LargeFrame, request: Option<u64>) {
        let key = self.large.last_key_value().map_or(0, |(last, _)| last + 1);
        self.large.insert(key, (frame, request));
        self.large_requests.extend(request.map(|id| (id, key)));
    }

    /// Returns the size of the frames of a lane that take no buffer space, in bytes.
    pub(super) fn unmetered(&self, lane: usize) -> usize {
        self.lanes[lane].unmetered
    }

    fn has_large(&self) -> bool {
        !self.large.is_empty()
    }

    /// Returns the lanes that have frames.
    pub(crate) fn filled(&self) -> impl Iterator<Item = Lane> {
        let small = (0..self.lanes.len()).filter(|lane| !self.lanes[*lane].bytes.is_empty()).map(Lane::Calls);
        small
            .chain(self.has_large().then_some(Lane::Large(Large::Call)))
            .chain((!self.streams.is_empty()).then_some(Lane::Items))
    }

    /// Withdraws a small request. Returns its cost, or `None` if a connection has already taken it.
    pub(super) fn withdraw(&mut self, id: u64, size: Size) -> Option<u64> {
        let lane = self.lane_of(id, size);
        self.lanes[lane].withdraw(id)
    }

    pub(super) fn withdraw_large(&mut self, id: u64) -> Option<LargeFrame> {
        self.large.remove(&self.large_requests.remove(&id)?).map(|(frame, _)| frame)
    }

    /// Moves the frames of a lane into `bytes`, and returns their cost. `declared` is the number of schemas that are
    /// declared on the stream.
    pub(crate) fn take(&mut self, lane: usize, declared: &mut usize, bytes: &mut Vec<u8>) -> Option<u64> {
        let frames = &mut self.lanes[lane];
        if frames.bytes.is_empty() {
            // The writer is about to wait, so the memory of a burst is released.
            frames.bytes.shrink_to(BUFFER_KEPT);
            frames.requests.shrink_to(REQUESTS_KEPT);
            return None;
        }
        if frames.withdrawn > 0 {
            frames.compact();
        }
        frames.requests.clear();
        frames.unmetered = 0;
        self.schemas.declare(declared, bytes);
        move_frames(&mut frames.bytes, bytes);
        Some(std::mem::take(&mut frames.cost))
    }

    /// Like [`take`](Self::take), for a writer that selects the stream afterwards. `answered` is the highest id among the
    /// short requests of the lane that the peer has answered.
    pub(crate) fn take_undeclared(&mut self, lane: usize, answered: u64, bytes: &mut Vec<u8>) -> Option<Undeclared> {
        let mut all = usize::MAX;
        let cost = self.take(lane, &mut all, bytes)?;
        let frames = &mut self.lanes[lane];
        let mut order = std::mem::take(&mut frames.order);
        if frames.leading.is_some_and(|last_request| answered <= last_request) {
            order = Order::Leading;
        }
        Some(Undeclared { cost, order, declarations: self.schemas.size })
    }

    /// Returns the key of the first large frame that is in none of these classes.
    pub(crate) fn next_large(&self, skipped: &[SizeClass]) -> Option<u64> {
        self.large.iter().find(|(_, (frame, _))| !skipped.contains(&frame.class)).map(|(key, _)| *key)
    }

    pub(crate) fn take_large(&mut self, skipped: &[SizeClass]) -> Option<LargeFrame> {
        let (frame, request) = self.large.remove(&self.next_large(skipped)?)?;
        request.and_then(|id| self.large_requests.remove(&id));
        Some(frame)
    }

    /// Releases the memory of empty buffers.
    pub(crate) fn shrink(&mut self) {
        for frames in &mut self.lanes {
            frames.bytes.shrink_to_fit();
        }
        self.large_requests.shrink_to_fit();
        self.streams.shrink_to_fit();
    }

    /// Allocated bytes of the buffers.
    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.lanes.iter().map(|frames| frames.bytes.capacity()).sum()
    }

    /// Removes all frames. Returns the ids of the requests among them, and the large frames. Dropping these wakes tasks.
    pub(crate) fn end(&mut self) -> (Vec<u64>, Vec<LargeFrame>) {
        self.streams.clear();
        let small = self.lanes.iter_mut().flat_map(|frames| std::mem::take(frames).requests);
        let small = small.filter(|request| request.cost.is_some()).map(|request| request.id);
        let ids = small.chain(std::mem::take(&mut self.large_requests).into_keys()).collect();
        (ids, std::mem::take(&mut self.large).into_values().map(|(frame, _)| frame).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn push(queue: &mut CallQueue, id: u64, is_request: bool) {
        let put = |_: &mut SentSchemas, bytes: &mut Vec<u8>| {
            bytes.extend(id.to_be_bytes());
            Order::Kept
        };
        queue.push(0, 1, is_request.then_some(id), put, || true);
    }

    #[test]
    fn frames_stay_behind_a_cast_until_a_later_request_is_answered() {
        let mut queue = CallQueue::new(1, SentSchemas::default());
        let mut write = |id, order, answered| {
            let put = |_: &mut SentSchemas, bytes: &mut Vec<u8>| {
                bytes.push(0);
                order
            };
            queue.push(0, 1, Some(id), put, || true);
            queue.take_undeclared(0, answered, &mut Vec::new()).unwrap().order
        };
        // Two threads have queued these frames in another order than that of their ids.
        assert_eq!(write(2, Order::Independent, 0), Order::Independent);
        assert_eq!(write(1, Order::Leading, 0), Order::Leading);
        assert_eq!(write(3, Order::Independent, 2), Order::Leading);
        assert_eq!(write(4, Order::Independent, 3), Order::Independent);
    }

    #[test]
    fn cancel_is_copied_to_lanes_with_requests_below_128_kib() {
        let mut queue = CallQueue::new(2, SentSchemas::default());
        push(&mut queue, 0, false);
        assert!(queue.lanes_for_copies(1).is_empty());
        push(&mut queue, 2, true);
        assert!(queue.lanes_for_copies(2).is_empty());
        queue.lanes[0].unmetered = 128 * 1024 - 1;
        assert_eq!(queue.lanes_for_copies(1), [0]);
        queue.lanes[0].unmetered += 1;
        assert!(queue.lanes_for_copies(1).is_empty());
    }

    #[test]
    fn cast_before_the_first_loss_orders_the_next_write() {
        let mut queue = CallQueue::new(1, SentSchemas::default());
        let put = |_: &mut SentSchemas, bytes: &mut Vec<u8>| {
            bytes.push(0);
            Order::Leading
        };
        queue.push(0, 1, Some(0), put, || true);
        queue.take(0, &mut 0, &mut Vec::new()).unwrap();
        for (id, expected) in [(1, Order::Leading), (2, Order::Kept)] {
            push(&mut queue, id, true);
            assert_eq!(queue.take_undeclared(0, id - 1, &mut Vec::new()).unwrap().order, expected);
        }
    }

    /// A queue that removed each request at once would move 16,384 times half of its bytes.
    #[test]
    fn withdrawing_all_requests_moves_each_byte_about_once() {
        const CALLS: u64 = 16_384;
        for order in [|n| n, |n| CALLS - 1 - n, |n| n * 7919 % CALLS] {
            let mut queue = CallQueue::new(1, SentSchemas::default());
            (0..CALLS).for_each(|id| push(&mut queue, id, true));
            let mut visited = 0;
            for id in (0..CALLS).map(order) {
                let before = queue.lanes[0].bytes.len();
                assert_eq!(queue.withdraw(id, Size::Short), Some(1));
                visited += if queue.lanes[0].bytes.len() == before { 0 } else { before };
            }
            assert!(visited <= 2 * 8 * CALLS as usize, "{visited}");
            assert_eq!(queue.filled().next(), None);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn other_frames_keep_their_order(steps in prop::collection::vec((0..20u64, any::<bool>()), 0..100)) {
            let (mut queue, mut expected) = (CallQueue::new(1, SentSchemas::default()), Vec::new());
            let mut unused: Vec<u64> = (0..20).collect();
            for (id, is_request) in steps {
                if unused.extract_if(.., |unused| *unused == id).count() > 0 {
                    push(&mut queue, id, is_request);
                    expected.push((id, is_request));
                } else {
                    let removed = expected.extract_if(.., |frame| *frame == (id, true)).count();
                    prop_assert_eq!(queue.withdraw(id, Size::Short).unwrap_or(0), removed as u64);
                }
            }
            let mut bytes = Vec::new();
            prop_assert_eq!(queue.take(0, &mut 0, &mut bytes).unwrap_or(0), expected.len() as u64);
            prop_assert_eq!(bytes, expected.iter().flat_map(|(id, _)| id.to_be_bytes()).collect::<Vec<_>>());
            prop_assert!((0..20).all(|id| queue.withdraw(id, Size::Short).is_none()));
        }
    }
}
