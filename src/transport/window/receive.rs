//! Receive window of a connection, which follows the rate of its path.
//!
//! The window limits the memory for data of the peer that this node has not read yet. It doubles while more than a
//! fraction of it is read in one round trip, and takes that memory from a budget of the node.
//!
//! QUIC cannot take credit back. An unused window therefore shrinks only as further data is read. If the peer sends
//! nothing, only the end of the connection frees the budget: see [`ReceiveWindow::give_to_shortage`].

use std::time::{Duration, Instant};

use crate::util::budget::MemoryShare;

/// Window that each connection of a session has without a budget, in bytes.
pub(crate) const MIN_WINDOW: u64 = 64 * 1024;

/// Growth with which a window starts while most of the budget is free, in bytes. Without it, the first burst of a
/// transfer takes all credit, and calls wait for a round trip.
const HEAD_START: usize = 192 * 1024;

/// Size of the window, as a multiple of the bytes that are read in a round trip. It exceeds the send buffer of the
/// peer, so that a transfer leaves credit for small calls.
const GAIN: u64 = 6;

/// Bytes per round trip that do not count, so that gossip and small calls take nothing from the budget.
const IGNORED: u64 = 16 * 1024;

/// Minimum time over which the rate is measured. The tasks of a node do not run more evenly than this.
const MIN_ROUND: Duration = Duration::from_millis(2);

/// A window is unused if less than a quarter of its growth was needed for this time.
const UNUSED_TIME: Duration = Duration::from_secs(5);

/// Maximum number of bytes by which one read shrinks the window. The peer keeps this credit until the next read.
const MAX_SHRINK: u64 = 64 * 1024;

/// Least growth of an unused window for which its connection is replaced, in bytes.
const MIN_HOARD: u64 = 256 * 1024;

/// Growth of the window that allows the peer one more stream, in bytes. It is the default size of the smallest message
/// that has a stream of its own.
const BYTES_PER_STREAM: u64 = 64 * 1024;

/// Memory for a window beyond its initial size.
#[derive(Debug)]
pub(crate) struct Growth {
    /// For the rate of the path.
    pub(crate) grown: MemoryShare,
    /// For streams that are not read for a while.
    pub(crate) lent: MemoryShare,
    /// Maximum size of the window without `lent`, in bytes.
    pub(crate) max: u64,
}

/// Data that has left QUIC, and waits for earlier data of its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Early {
    pub(crate) bytes: u64,
    /// Number of separate parts.
    pub(crate) runs: u64,
}

/// Limits for QUIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) window: u64,
    pub(crate) streams: u32,
}

/// All sizes are in bytes.
#[derive(Debug)]
pub(crate) struct ReceiveWindow {
    initial: Limits,
    growth: Option<Growth>,
    /// Part of [`Growth::lent`] that streams still need.
    waiting: u64,
    /// Space beyond the budgets, and the number of streams that need it: see [`ReceiveWindow::start_overdraft`].
    overdraft: u64,
    paused: usize,
    early: Early,
    /// Read in order from all streams.
    pub(crate) total: u64,
    round_end: Instant,
    /// Read in the current round.
    read: u64,
    /// Whether the budget has denied growth in the current round.
    is_denied: bool,
    used_at: Instant,
}

impl ReceiveWindow {
    pub(crate) fn new(initial: Limits, mut growth: Option<Growth>, now: Instant) -> Self {
        if let Some(Growth { grown, max, .. }) = &mut growth
            && grown.budget().is_mostly_free()
        {
            grown.try_grow(HEAD_START.min(max.saturating_sub(initial.window) as usize));
        }
        Self {
            initial,
            growth,
            waiting: 0,
            overdraft: 0,
            paused: 0,
            early: Early::default(),
            total: 0,
            round_end: now,
            read: 0,
            is_denied: false,
            used_at: now,
        }
    }

    fn grown(&self) -> u64 {
        self.growth.as_ref().map_or(0, |growth| growth.grown.bytes() as u64)
    }

    fn lent(&self) -> u64 {
        self.growth.as_ref().map_or(0, |growth| growth.lent.bytes() as u64)
    }

    /// Returns the size of the window, including early data.
    pub(crate) fn size(&self) -> u64 {
        self.initial.window.saturating_add(self.grown() + self.lent() + self.overdraft)
    }

    pub(crate) fn limits(&self) -> Limits {
        let streams = self.initial.streams.max((self.grown() / BYTES_PER_STREAM) as u32);
        Limits { window: self.size().saturating_sub(self.early.bytes), streams }
    }

    /// Records data that was read in order.
    pub(crate) fn on_read(&mut self, bytes: u64, now: Instant, rtt: impl FnOnce() -> Duration) {
        self.total += bytes;
        let Some(Growth { grown, lent, max }) = &mut self.growth else { return };
        if now >= self.round_end {
            self.round_end = now + rtt().max(MIN_ROUND);
            self.read = 0;
            self.is_denied = false;
        }
        self.read += bytes;
        let needed = (GAIN * self.read.saturating_sub(IGNORED)).min(*max);
        let shrink = bytes.min(MAX_SHRINK) as usize;
        if self.paused > 0 {
            // The data of the paused streams may fill all of the window but the overdraft.
        } else if self.overdraft > 0 {
            self.overdraft = self.overdraft.saturating_sub(shrink as u64);
        } else if lent.bytes() as u64 > self.waiting {
            lent.shrink_to(lent.bytes().saturating_sub(shrink).max(self.waiting as usize));
        } else if self.used_at + UNUSED_TIME <= now {
            grown.shrink_to(grown.bytes().saturating_sub(shrink).max(HEAD_START));
        }
        loop {
            let size = self.initial.window + grown.bytes() as u64;
            if size >= needed || self.is_denied {
                break;
            }
            self.is_denied = !grown.grow_or_ask(size.min(*max - size) as usize);
        }
        if 4 * needed >= grown.bytes() as u64 {
            self.used_at = now;
        }
    }

    /// Replaces the early data of one stream. Returns false if the peer has left more gaps than lost packets can cause.
    pub(crate) fn replace_early(&mut self, before: Early, after: Early) -> bool {
        self.early.bytes = self.early.bytes - before.bytes + after.bytes;
        self.early.runs = self.early.runs - before.runs + after.runs;
        self.early.runs <= 1024 + self.size() / 1024
    }

    /// Adds space for a stream that is not read for a while, until [`ReceiveWindow::narrow`]. Returns false if the
    /// budget is exhausted.
    pub(crate) fn widen(&mut self, bytes: u64) -> bool {
        let Some(Growth { lent, .. }) = &mut self.growth else { return false };
        let missing = (self.waiting + bytes).saturating_sub(lent.bytes() as u64);
        let has_space = missing == 0 || lent.grow_or_ask(missing as usize);
        if has_space {
            self.waiting += bytes;
        }
        has_space
    }

    /// Adds a quarter of the window without a budget, once for all streams that the peer has paused. Their data may have
    /// filled the window, and quinn returns credit only in eighths of it.
    pub(crate) fn start_overdraft(&mut self) {
        self.paused += 1;
        self.overdraft = self.overdraft.max((self.size() - self.overdraft) / 4);
    }

    pub(crate) fn end_overdraft(&mut self) {
        self.paused -= 1;
    }

    pub(crate) fn narrow(&mut self, bytes: u64) {
        self.waiting -= bytes;
    }

    /// Returns whether the peer has much unused credit from a budget that another connection lacks. The caller must
    /// then close the connection.
    pub(crate) fn give_to_shortage(&self, now: Instant) -> bool {
        let Some(Growth { grown, lent, .. }) = &self.growth else { return false };
        let is_unused = self.used_at + UNUSED_TIME <= now && self.waiting == 0 && self.paused == 0;
        is_unused
            && [grown, lent].into_iter().any(|share| share.bytes() as u64 >= MIN_HOARD && share.give_to_shortage())
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::Arc;

    use super::*;
    use crate::util::budget::MemoryBudget;

    const MIB: u64 = 1024 * 1024;
    const START: u64 = MIN_WINDOW + HEAD_START as u64;
    const RTT: Duration = Duration::from_millis(100);

    struct Path {
        window: ReceiveWindow,
        now: Instant,
    }

    impl Path {
        fn new(budget: &Arc<MemoryBudget>, host: u8) -> Self {
            let share = || budget.empty_share(IpAddr::from([10, 0, 0, host]).into());
            let (growth, now) = (Growth { grown: share(), lent: share(), max: 64 * MIB }, Instant::now());
            Self { window: ReceiveWindow::new(Limits { window: MIN_WINDOW, streams: 64 }, Some(growth), now), now }
        }

        /// Reads `bytes` in each of `rounds` round trips, and returns the window.
        fn read(&mut self, bytes: u64, rounds: u32) -> u64 {
            for _ in 0..rounds {
                self.now += RTT;
                (0..bytes / 8192).for_each(|_| self.window.on_read(8192, self.now, || RTT));
            }
            self.window.limits().window
        }
    }

    fn budget() -> Arc<MemoryBudget> {
        MemoryBudget::new(256 * MIB as usize, 0)
    }

    #[test]
    fn window_follows_the_rate_in_both_directions() {
        let budget = budget();
        let mut path = Path::new(&budget, 1);
        assert_eq!([16 * 1024, MIB, 20 * MIB].map(|bytes| path.read(bytes, 3)), [START, 8 * MIB, 64 * MIB]);
        assert_eq!(path.window.limits().streams, 1023);
        assert_eq!(path.read(MIB / 2, 40), 64 * MIB, "a short pause changes nothing");
        assert!((3 * MIB..13 * MIB).contains(&path.read(MIB / 2, 200)));
        assert_eq!(path.read(8192, 2000), START);
        assert_eq!(budget.free(), 256 * MIB as usize - HEAD_START);
    }

    #[test]
    fn windows_of_one_host_are_bounded() {
        let budget = budget();
        let mut paths: Vec<_> = (0..1000).map(|_| Path::new(&budget, 9)).collect();
        let sum: u64 = paths.iter_mut().map(|path| path.read(MIB, 1)).sum();
        assert!((120 * MIB..=128 * MIB + 1000 * MIN_WINDOW).contains(&sum), "{sum}");
        assert_eq!(Path::new(&budget, 8).read(MIB, 1), 8 * MIB, "other hosts are not limited");
        drop(paths);
        assert_eq!(Path::new(&budget, 9).read(20 * MIB, 1), 64 * MIB);
    }

    #[test]
    fn idle_windows_leave_most_of_the_budget() {
        let budget = budget();
        let _idle: Vec<_> = (0..10_000).map(|host| Path::new(&budget, host as u8)).collect();
        assert_eq!(Path::new(&budget, 1).read(20 * MIB, 1), 64 * MIB);
        assert!(budget.free() as u64 > 220 * MIB);
    }

    #[test]
    fn only_a_large_unused_window_is_given_to_a_shortage() {
        let budget = budget();
        let [mut small, mut large, mut widened] = [1, 2, 3].map(|host| Path::new(&budget, host));
        small.read(32 * 1024, 1);
        large.read(MIB, 1);
        assert!(widened.window.widen(100 * MIB));
        let gives = |path: &Path, time| path.window.give_to_shortage(path.now + time);
        assert!(!gives(&large, UNUSED_TIME), "nothing is lacking");
        assert!(!Path::new(&budget, 4).window.widen(120 * MIB));
        assert!(!gives(&small, UNUSED_TIME) && !gives(&large, RTT) && !gives(&widened, UNUSED_TIME));
        widened.window.narrow(100 * MIB);
        assert!(gives(&large, UNUSED_TIME) && gives(&widened, UNUSED_TIME));
    }

    #[test]
    fn widened_window_holds_its_budget_until_the_credit_is_used() {
        let budget = budget();
        let mut path = Path::new(&budget, 1);
        for _ in 0..3 {
            assert!(path.window.widen(MIB));
            path.window.narrow(MIB);
        }
        assert_eq!((path.window.limits().window, budget.free() + HEAD_START), (START + MIB, 255 << 20));
        assert!(!path.window.widen(129 * MIB));
        assert_eq!((path.read(8192, 128), budget.free() + HEAD_START), (START, 256 << 20));
    }

    #[test]
    fn early_data_takes_a_part_of_the_window() {
        let mut window = Path::new(&budget(), 1).window;
        let early = Early { bytes: 10_000, runs: 1000 };
        assert!(window.replace_early(Early::default(), early));
        assert_eq!(window.limits().window, START - 10_000);
        assert!(!window.replace_early(Early::default(), early), "too many gaps");
    }
}
