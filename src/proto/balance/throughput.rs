//! Rate at which a member completes calls.

use std::time::{Duration, Instant};

/// A member may have the unfinished calls that it completes in this multiple of the usual response time, or in
/// [`MIN_BACKLOG_TIME`]. This limits its queue before any latency shows it, and lets its share grow while it has none.
const BACKLOG_FACTOR: f64 = 1.5;
const MIN_BACKLOG_TIME: Duration = Duration::from_millis(250);

/// Responses of one method on one member. Of a stream, the first one counts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Throughput {
    per_second: f64,
    updated: Option<Instant>,
    /// Moving average, or zero before the first response.
    pub(super) response_time: Duration,
}

impl Throughput {
    pub(super) fn on_response(&mut self, time: Duration, now: Instant) {
        self.response_time = if self.response_time.is_zero() { time } else { (self.response_time * 7 + time) / 8 };
        self.per_second = self.rate(1.0, now);
        self.updated = Some(now);
    }

    /// Returns the moving rate per second, with this number of further responses.
    fn rate(&self, responses: f64, now: Instant) -> f64 {
        let horizon = self.response_time.max(MIN_BACKLOG_TIME);
        let elapsed = self.updated.map_or(Duration::ZERO, |updated| now.saturating_duration_since(updated));
        (self.per_second * horizon.as_secs_f64() + responses) / (horizon + elapsed).as_secs_f64()
    }

    /// Returns the number of unfinished calls that are no backlog. The own response time may include a queue.
    pub(super) fn capacity(&self, other: &Self, now: Instant) -> usize {
        let time = self.response_time.min(other.response_time).mul_f64(BACKLOG_FACTOR).max(MIN_BACKLOG_TIME);
        (self.rate(0.0, now) * time.as_secs_f64()) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_is_the_throughput_of_a_short_time_or_of_one_and_a_half_responses() {
        let millis = Duration::from_millis;
        for (own_time, other_time, capacity) in [(10, 10, 22), (1000, 0, 22), (1000, 1000, 136), (3000, 1000, 136)] {
            let mut now = Instant::now();
            let mut own = Throughput::default();
            for _ in 0..5000 {
                now += millis(11);
                own.on_response(millis(own_time), now);
            }
            let other = Throughput { response_time: millis(other_time), ..own };
            assert_eq!(own.capacity(&other, now), capacity);
        }
    }
}
