//! A limit for the window while the path has a long queue.
//!
//! CUBIC fills a queue of any length. If a path slows down and keeps its buffer, calls then wait for seconds. The limit
//! halves in each round with a long queue. If that does not help, another flow fills the queue or the route has changed,
//! and the limit is lifted for a time.

use std::time::{Duration, Instant};

/// A queue is long if the least RTT of a round exceeds both this time and this multiple of the minimum RTT. CUBIC needs
/// a queue of up to one round trip. The time is absolute, so that all connections on a path react together.
const LONG_RTT: Duration = Duration::from_millis(600);
const LONG_FACTOR: f64 = 2.25;

/// A sender with fewer packets in a round does not start to drain.
const MIN_ROUND_PACKETS: u64 = 8;
const MIN_LIMIT_PACKETS: u64 = 2;

/// After this number of halvings in a row, each one must shrink the RTT to this share. The first ones may only end the
/// overflow of the queue.
const TRIAL_ROUNDS: u8 = 3;
const MIN_EFFECT: f64 = 0.75;

/// Time for which a limit without effect is lifted.
const RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Drain {
    #[default]
    Unlimited,
    Limited {
        limit: u64,
        long_rounds: u8,
        /// Of the last round.
        rtt: Duration,
    },
    Lifted {
        until: Instant,
    },
}

/// Measurements of a round. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) delivered: u64,
    pub(super) least_rtt: Duration,
    /// Of the whole connection.
    pub(super) min_rtt: Duration,
    /// Window without the limit.
    pub(super) window: u64,
    pub(super) mtu: u64,
}

impl Drain {
    /// Returns the limit in bytes.
    pub(super) fn limit(self) -> u64 {
        match self {
            Self::Limited { limit, .. } => limit,
            Self::Unlimited | Self::Lifted { .. } => u64::MAX,
        }
    }

    pub(super) fn end_round(&mut self, sample: Sample, now: Instant) {
        let Sample { delivered, least_rtt, min_rtt, window, mtu } = sample;
        let long_rtt = LONG_RTT.max(min_rtt.mul_f64(LONG_FACTOR));
        let is_long = least_rtt > long_rtt;
        let halved = (self.limit().min(delivered) / 2).max(MIN_LIMIT_PACKETS * mtu);
        *self = match *self {
            Self::Lifted { until } if now < until => return,
            Self::Limited { long_rounds: TRIAL_ROUNDS.., rtt, .. }
                if is_long && least_rtt > rtt.mul_f64(MIN_EFFECT) =>
            {
                Self::Lifted { until: now + RETRY_DELAY }
            }
            Self::Limited { long_rounds, .. } if is_long => {
                Self::Limited { limit: halved, long_rounds: long_rounds + 1, rtt: least_rtt }
            }
            Self::Limited { limit, .. } if limit < window => {
                let is_empty = least_rtt < min_rtt + (long_rtt - min_rtt) / 8;
                let step = if is_empty { limit / 2 } else { mtu };
                // An unused limit stays, so that the next transfer does not fill the queue at once.
                let limit = if 2 * delivered < limit { limit } else { limit + step };
                Self::Limited { limit, long_rounds: 0, rtt: least_rtt }
            }
            _ if is_long && delivered >= MIN_ROUND_PACKETS * mtu => {
                Self::Limited { limit: halved, long_rounds: 1, rtt: least_rtt }
            }
            _ => Self::Unlimited,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(packets: u64, least_rtt: u64, min_rtt: u64) -> Sample {
        let [least_rtt, min_rtt] = [least_rtt, min_rtt].map(Duration::from_millis);
        Sample { delivered: packets, least_rtt, min_rtt, window: 100, mtu: 1 }
    }

    fn limit_after(drain: &mut Drain, sample: Sample, now: Instant) -> Option<u64> {
        drain.end_round(sample, now);
        Some(drain.limit()).filter(|limit| *limit != u64::MAX)
    }

    #[test]
    fn only_a_busy_sender_drains_and_only_a_long_queue() {
        let cases = [
            (8, 601, 40, Some(4)),
            (8, 600, 40, None),
            (7, 601, 40, None),
            (8, 901, 400, Some(4)),
            (8, 900, 400, None),
        ];
        for (packets, rtt, min_rtt, limit) in cases {
            assert_eq!(limit_after(&mut Drain::default(), sample(packets, rtt, min_rtt), Instant::now()), limit);
        }
    }

    #[test]
    fn used_limit_grows_fast_only_while_the_queue_is_empty() {
        for (limit, packets, rtt, next) in
            [(40, 20, 109, Some(60)), (40, 20, 110, Some(41)), (40, 19, 40, Some(40)), (100, 100, 40, None)]
        {
            let mut drain = Drain::Limited { limit, long_rounds: 1, rtt: LONG_RTT };
            assert_eq!(limit_after(&mut drain, sample(packets, rtt, 40), Instant::now()), next);
        }
    }

    #[test]
    fn limit_is_lifted_for_a_minute_if_the_queue_stays() {
        let start = Instant::now();
        let mut drain = Drain::default();
        let mut round =
            |rtt, second| limit_after(&mut drain, sample(100, rtt, 40), start + Duration::from_secs(second));
        assert_eq!([4000, 4000, 4000, 3000].map(|rtt| round(rtt, 0)), [50, 25, 12, 6].map(Some));
        assert_eq!([0, 59, 60].map(|second| round(2251, second)), [None, None, Some(50)]);
    }
}
