//! Further streams for the short calls of a lane, so that a lost packet delays only the calls in it.
//!
//! The stream changes with each write, so calls share packets as on one stream. The streams exist only while calls overlap on a
//! long path that has lost a packet.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum number of these streams on one connection. Each peer allows at least 48 streams.
pub(super) const MAX_STREAMS: usize = 16;

/// Number of round trips after a write in which its repetition may still hold up the stream.
const REPAIR_ROUND_TRIPS: u32 = 3;

/// Each stream repeats the declarations of the session. On new streams, they may take this number of bytes, and this part
/// of the bytes of the calls, so that they do not fill a slow path.
const FREE_DECLARATIONS: u64 = 2048;
const DECLARATION_DIVISOR: u64 = 4;

#[derive(Debug)]
pub(super) struct Stream<S> {
    pub(super) sender: S,
    /// Number of schemas that have been declared on the stream.
    pub(super) declared: usize,
    written_at: Instant,
}

/// A write of frames.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) now: Instant,
    pub(super) min_rtt: Duration,
    /// Size of the declarations that a new stream needs, in bytes.
    pub(super) declarations: u64,
    /// The lane's part of [`MAX_STREAMS`].
    pub(super) max_streams: usize,
}

#[derive(Debug)]
pub(super) struct Spread<S> {
    /// In the order of their last writes.
    streams: VecDeque<Stream<S>>,
    last_write: Option<Instant>,
    /// Bytes of calls that have not paid for declarations yet.
    savings: u64,
    /// Whether two writes were in flight together since [`take_idle`](Self::take_idle).
    has_overlapped: bool,
}

impl<S> Spread<S> {
    pub(super) fn new() -> Self {
        let savings = FREE_DECLARATIONS * DECLARATION_DIVISOR;
        Self { streams: VecDeque::new(), last_write: None, savings, has_overlapped: false }
    }

    /// Records bytes of calls on any stream of the lane.
    pub(super) fn count(&mut self, bytes: u64) {
        self.savings += bytes;
    }

    /// Selects the stream for a write. Returns `None` if there is none. `open` must not wait.
    pub(super) fn select(&mut self, write: Write, open: impl FnOnce() -> Option<S>) -> Option<&mut Stream<S>> {
        let Write { now, min_rtt, declarations, max_streams } = write;
        let overlaps = self.last_write.is_some_and(|last| now < last + min_rtt);
        self.last_write = Some(now);
        self.has_overlapped |= overlaps;
        let are_busy = self.streams.front().is_none_or(|oldest| now < oldest.written_at + REPAIR_ROUND_TRIPS * min_rtt);
        let price = declarations * DECLARATION_DIVISOR;
        let may_open = overlaps && are_busy && self.streams.len() < max_streams && price <= self.savings;
        let stream = if may_open && let Some(sender) = open() {
            self.savings -= price;
            Stream { sender, declared: 0, written_at: now }
        } else {
            Stream { written_at: now, ..self.streams.pop_front()? }
        };
        self.streams.push_back(stream);
        self.streams.back_mut()
    }

    pub(super) fn selected(&mut self) -> Option<&mut S> {
        self.streams.back_mut().map(|stream| &mut stream.sender)
    }

    /// Removes the streams if no writes have overlapped since the last call.
    pub(super) fn take_idle(&mut self) -> VecDeque<Stream<S>> {
        if std::mem::take(&mut self.has_overlapped) { VecDeque::new() } else { self.take_all() }
    }

    pub(super) fn take_all(&mut self) -> VecDeque<Stream<S>> {
        std::mem::take(&mut self.streams)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes 100 times at an interval in milliseconds. Returns the number of streams.
    fn run(spread: &mut Spread<()>, interval: u64, declarations: u64, opened: Option<()>) -> usize {
        let mut now = spread.last_write.unwrap_or_else(Instant::now);
        for _ in 0..100 {
            now += Duration::from_millis(interval);
            let write = Write { now, min_rtt: Duration::from_millis(40), declarations, max_streams: MAX_STREAMS };
            let is_selected = spread.select(write, || opened).is_some();
            assert_eq!(is_selected, !spread.streams.is_empty());
        }
        spread.streams.len()
    }

    #[test]
    fn number_of_streams_follows_the_overlapping_writes() {
        let streams = [40, 39, 20, 19, 1].map(|interval| run(&mut Spread::new(), interval, 0, Some(())));
        assert_eq!(streams, [0, 4, 6, 7, MAX_STREAMS]);
    }

    #[test]
    fn calls_pay_for_the_declarations_of_new_streams() {
        let mut spread = Spread::new();
        assert_eq!(run(&mut spread, 1, 1024, None), 0);
        assert_eq!(run(&mut spread, 1, 1024, Some(())), 2);
        spread.count(4095);
        assert_eq!(run(&mut spread, 1, 1024, Some(())), 2);
        spread.count(1);
        assert_eq!(run(&mut spread, 1, 1024, Some(())), 3);
    }

    #[test]
    fn streams_end_when_writes_no_longer_overlap() {
        let mut spread = Spread::new();
        run(&mut spread, 20, 0, Some(()));
        assert!(spread.take_idle().is_empty());
        run(&mut spread, 40, 0, Some(()));
        assert_eq!(spread.take_idle().len(), 6);
        assert_eq!(spread.streams.capacity(), 0);
    }
}
