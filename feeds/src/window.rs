//! The limit for the pages that are on their way to one node.
//!
//! A sent page can be neither replaced nor overtaken. So the window holds only the bytes that the path delivers in two round
//! trips and [`SLACK`], and a backlog stays in the log. The calls of all publishers share it, and each may send one page beyond it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::lock;
use crate::protocol::{PAGE_SIZE, Violation};

/// Sizes of the window, in bytes.
const MIN_SIZE: u64 = 4 << 10;
const FIRST_SIZE: u64 = 32 << 10;
const MAX_SIZE: u64 = 32 << 20;

/// Number of pages on their way up to which a ping measures the round trip of the path.
const FEW_PAGES: u64 = 8;

/// Maximum number of unanswered pings of one call. The pongs of other calls could make room forever.
const MAX_PINGS: usize = 64;

/// Time for busy threads on both nodes.
const SLACK: Duration = Duration::from_millis(100);

/// The part of a window that the calls share. A pong also confirms the earlier pages of the other calls.
pub(crate) struct Path {
    size: u64,
    /// Bytes so far: all, those before the last ping, and those before the last answered ping.
    sent: u64,
    pinged: u64,
    confirmed: u64,
    last_ping: Option<Instant>,
    /// The round trip without the queue that the pages cause.
    round_trip: Duration,
}

impl Path {
    pub(crate) fn new(round_trip: Duration) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { size: FIRST_SIZE, sent: 0, pinged: 0, confirmed: 0, last_ping: None, round_trip }))
    }

    fn has_room(&self) -> bool {
        self.sent - self.confirmed < self.size
    }

    /// A window that a burst has widened must notice a slower path before it is full, so its pings also follow the time.
    fn needs_ping(&self, time: Instant) -> bool {
        let is_recent = self.last_ping.is_some_and(|last| time < last + SLACK);
        let size = if is_recent { self.size } else { self.size.min(FIRST_SIZE) };
        self.sent - self.pinged >= (MIN_SIZE / 2).max(size / 8)
    }
}

/// The window of one call.
pub(crate) struct Window {
    path: Arc<Mutex<Path>>,
    pings: VecDeque<Ping>,
}

struct Ping {
    time: Instant,
    sent: u64,
    unconfirmed: u64,
    is_alone: bool,
}

impl Window {
    pub(crate) fn on(path: Arc<Mutex<Path>>) -> Self {
        Self { path, pings: VecDeque::new() }
    }

    /// A call without room has a ping, so it never waits for another call.
    pub(crate) fn has_room(&self) -> bool {
        self.pings.is_empty() || self.pings.len() < MAX_PINGS && lock(&self.path).has_room()
    }

    /// Returns the size for the next page, in bytes.
    pub(crate) fn page_size(&self) -> usize {
        PAGE_SIZE.min(lock(&self.path).size.max(2 * MIN_SIZE) as usize / 2)
    }

    /// Returns whether a ping must follow the page. Pages without room get none, which limits the number of pings.
    pub(crate) fn on_page(&mut self, bytes: usize, time: Instant) -> bool {
        let mut path = lock(&self.path);
        let had_room = self.pings.len() < MAX_PINGS && path.has_room();
        path.sent += bytes as u64;
        let is_due = had_room && path.needs_ping(time);
        let must_wait = self.pings.is_empty() && !path.has_room();
        if !is_due && !must_wait {
            return false;
        }
        let unconfirmed = path.sent - path.confirmed;
        // The pages of other calls prolong the round trip, unless they are few.
        let is_drained = path.size == MIN_SIZE && unconfirmed <= FEW_PAGES * bytes as u64;
        let is_alone = self.pings.is_empty() && (Arc::strong_count(&self.path) == 1 || is_drained);
        path.pinged = path.sent;
        path.last_ping = Some(time);
        self.pings.push_back(Ping { time, sent: path.sent, unconfirmed, is_alone });
        true
    }

    /// `round_trip` is the present estimate of the connection.
    pub(crate) fn on_pong(&mut self, time: Instant, round_trip: Duration) -> Result<(), Violation> {
        let ping = self.pings.pop_front().ok_or(Violation)?;
        let mut path = lock(&self.path);
        path.confirmed = path.confirmed.max(ping.sent);
        let delay = time.saturating_duration_since(ping.time);
        // Other traffic may have made the path slower for good.
        if ping.is_alone || round_trip < path.round_trip {
            path.round_trip = round_trip.min(delay);
        }
        let target = 2 * path.round_trip + SLACK;
        let fitting = (ping.unconfirmed as f64 * target.div_duration_f64(delay).min(4.0)) as u64;
        let size = if delay <= target { path.size.max(fitting) } else { path.size.min(fitting) };
        path.size = size.clamp(MIN_SIZE, MAX_SIZE);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_window_gets_a_ping_after_100_ms() {
        let mut window = Window::on(Path::new(Duration::ZERO));
        lock(&window.path).size = MAX_SIZE;
        let start = Instant::now();
        let pages = [(4096, 0), (4096, 99), (0, 100), (4095, 999)];
        let pings = pages.map(|(bytes, millis)| window.on_page(bytes, start + Duration::from_millis(millis)));
        assert_eq!(pings, [true, false, true, false]);
    }

    #[test]
    fn size_follows_the_delay_of_a_full_window() {
        for (delay, size) in [(0, 128), (100, 64), (200, 32), (400, 16), (60_000, 4)] {
            let mut window = Window::on(Path::new(Duration::ZERO));
            let now = Instant::now();
            assert!(window.on_page(32 << 10, now));
            assert!(!window.has_room());
            window.on_pong(now + Duration::from_millis(delay), Duration::from_millis(50)).unwrap();
            assert_eq!(lock(&window.path).size, size << 10);
            assert_eq!(window.on_pong(now, Duration::ZERO), Err(Violation));
        }
    }

    #[test]
    fn pongs_of_another_call_make_room_for_64_pings() {
        let path = Path::new(Duration::ZERO);
        let [mut silent, mut other] = [path.clone(), path].map(Window::on);
        let now = Instant::now();
        for _ in 0..MAX_PINGS {
            assert!(silent.has_room() && silent.on_page(8 << 10, now) && other.on_page(8 << 10, now));
            other.on_pong(now + SLACK, Duration::ZERO).unwrap();
        }
        assert!(!silent.has_room() && !silent.on_page(8 << 10, now));
    }

    #[test]
    fn pages_beyond_the_window_get_no_ping() {
        let mut window = Window::on(Path::new(Duration::ZERO));
        assert_eq!((0..1000).filter(|_| window.on_page(4 << 10, Instant::now())).count(), 8);
    }
}
