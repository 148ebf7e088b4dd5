//! The limit for the pages of a call that are on their way.
//!
//! A sent page can be neither replaced nor overtaken. So the window holds only the bytes that the path delivers in two round
//! trips and [`SLACK`], and a backlog stays in the log.

use std::collections::VecDeque;
use std::time::Duration;

use crate::protocol::{PAGE_SIZE, Violation};

/// Sizes of the window, in bytes.
const MIN_SIZE: u64 = 4 << 10;
const FIRST_SIZE: u64 = 32 << 10;
const MAX_SIZE: u64 = 32 << 20;

/// Time for busy threads on both nodes.
const SLACK: Duration = Duration::from_millis(100);

/// Times are ages of the publisher.
pub(crate) struct Window {
    size: u64,
    /// Bytes of the call so far: all, those before the last ping, and those before the last answered ping.
    sent: u64,
    pinged: u64,
    confirmed: u64,
    pings: VecDeque<Ping>,
    /// The round trip without the queue that this call causes.
    round_trip: Duration,
}

struct Ping {
    time: Duration,
    sent: u64,
    unconfirmed: u64,
    is_alone: bool,
}

impl Window {
    pub(crate) fn new() -> Self {
        Self { size: FIRST_SIZE, sent: 0, pinged: 0, confirmed: 0, pings: VecDeque::new(), round_trip: Duration::ZERO }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.pings.is_empty() || self.sent - self.confirmed < self.size
    }

    /// Returns the size for the next page, in bytes.
    pub(crate) fn page_size(&self) -> usize {
        PAGE_SIZE.min(self.size.max(2 * MIN_SIZE) as usize / 2)
    }

    /// Returns whether a ping must follow the page. Pages beyond the window get none, which limits the number of pings.
    pub(crate) fn on_page(&mut self, bytes: usize, time: Duration) -> bool {
        let had_room = self.has_room();
        self.sent += bytes as u64;
        if !had_room || self.sent - self.pinged < (MIN_SIZE / 2).max(self.size / 8) {
            return false;
        }
        self.pinged = self.sent;
        let unconfirmed = self.sent - self.confirmed;
        self.pings.push_back(Ping { time, sent: self.sent, unconfirmed, is_alone: self.pings.is_empty() });
        true
    }

    /// `round_trip` is the present estimate of the connection.
    pub(crate) fn on_pong(&mut self, time: Duration, round_trip: Duration) -> Result<(), Violation> {
        let ping = self.pings.pop_front().ok_or(Violation)?;
        self.confirmed = ping.sent;
        let delay = time.saturating_sub(ping.time);
        // Other traffic may have made the path slower for good.
        if ping.is_alone || round_trip < self.round_trip {
            self.round_trip = round_trip.min(delay);
        }
        let target = 2 * self.round_trip + SLACK;
        let fitting = (ping.unconfirmed as f64 * target.div_duration_f64(delay).min(4.0)) as u64;
        let size = if delay <= target { self.size.max(fitting) } else { self.size.min(fitting) };
        self.size = size.clamp(MIN_SIZE, MAX_SIZE);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_follows_the_delay_of_a_full_window() {
        for (delay, size) in [(0, 128), (100, 64), (200, 32), (400, 16), (60_000, 4)] {
            let mut window = Window::new();
            assert!(window.on_page(32 << 10, Duration::ZERO));
            assert!(!window.has_room());
            window.on_pong(Duration::from_millis(delay), Duration::from_millis(50)).unwrap();
            assert_eq!(window.size, size << 10);
            assert_eq!(window.on_pong(Duration::ZERO, Duration::ZERO), Err(Violation));
        }
    }

    #[test]
    fn pages_beyond_the_window_get_no_ping() {
        let mut window = Window::new();
        assert_eq!((0..1000).filter(|_| window.on_page(4 << 10, Duration::ZERO)).count(), 8);
    }
}
