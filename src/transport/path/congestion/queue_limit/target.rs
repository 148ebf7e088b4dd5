//! The round trips that a limit aims at.

use std::time::Duration;

/// The long target is this time, or else this multiple of the least RTT that the connection has ever had. All connections on a
/// path must agree on it. If it followed the present RTT, each would take the queue of the others for the path, and add its own.
const LONG_TARGET: Duration = Duration::from_millis(400);
const LONG_FACTOR: u32 = 2;

/// The short target allows a queue of this part of the RTT, and at least this time. It covers the pauses of a busy sender.
const QUEUE_DIVISOR: u32 = 8;
const MIN_QUEUE: Duration = Duration::from_millis(5);

/// A limit starts at this multiple of the queue that its target allows, so that the queue of another limited sender starts none.
/// It starts anew if the RTT rises by the same factor, because the path has then slowed down.
pub(super) const MARGIN: f64 = 1.5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Length {
    /// For a transfer beside calls.
    Short,
    Long,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub(super) length: Length,
    pub(super) rtt: Duration,
    /// RTT above which a limit starts.
    pub(super) trigger: Duration,
}

impl Target {
    pub(super) fn short(base_rtt: Duration) -> Self {
        let queue = MIN_QUEUE.max(base_rtt / QUEUE_DIVISOR);
        Self::new(Length::Short, base_rtt, queue)
    }

    pub(super) fn long(least_ever: Duration) -> Self {
        let rtt = LONG_TARGET.max(LONG_FACTOR * least_ever);
        Self::new(Length::Long, least_ever, rtt - least_ever)
    }

    fn new(length: Length, base_rtt: Duration, queue: Duration) -> Self {
        Self { length, rtt: base_rtt + queue, trigger: base_rtt + queue.mul_f64(MARGIN) }
    }

    /// Returns the bytes that a rate in bytes per second delivers in this round trip.
    pub(super) fn bytes_at(self, rate: f64) -> f64 {
        rate * self.rtt.as_secs_f64()
    }
}
