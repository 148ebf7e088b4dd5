//! A limit for the window that keeps the queue of the path short, while calls run beside a transfer.
//!
//! The limit is the data that the path delivers in a little more than its minimum RTT. It costs a sender nothing if the queue is
//! its own. If its rate falls, another flow fills the queue or the route has changed, and the limit is lifted for a time.

use std::time::Duration;

use super::drain::Sample;

/// The queue may take this part of the minimum RTT, and at least this time. It covers the pauses of a busy sender.
const QUEUE_DIVISOR: u32 = 5;
const MIN_QUEUE: Duration = Duration::from_millis(5);

/// With a lower limit, a sender would wait for delayed acknowledgements.
const MIN_PACKETS: u64 = 16;

/// Share of its best rate that a limited sender must keep. Fewer slow rounds in a row may be due to a pause of a node.
const MIN_RATE_SHARE: f64 = 0.875;
const SLOW_ROUNDS: u8 = 3;

/// The limit grows by at least this share times the number of rounds with a short queue. If the route has become longer, the
/// RTT may stay just below the target although the queue is empty.
const MIN_STEP: f64 = 0.005;

/// Number of rounds for which the limit is lifted.
const LIFTED_ROUNDS: u16 = 256;

/// Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum ShortQueue {
    #[default]
    Unlimited,
    Limited {
        limit: u64,
        /// The limit at the best rate.
        best: u64,
        slow_rounds: u8,
        short_rounds: u8,
    },
    Lifted {
        rounds: u16,
    },
}

impl ShortQueue {
    pub(super) fn limit(self) -> u64 {
        match self {
            Self::Limited { limit, .. } => limit,
            Self::Unlimited | Self::Lifted { .. } => u64::MAX,
        }
    }

    /// `duration` is that of the round.
    pub(super) fn end_round(&mut self, sample: Sample, duration: Duration, has_calls: bool) {
        let Sample { delivered, least_rtt, min_rtt, window, mtu } = sample;
        let target = min_rtt + MIN_QUEUE.max(min_rtt / QUEUE_DIVISOR);
        let is_long = least_rtt > target;
        let fitting = (delivered as f64 * target.div_duration_f64(duration)) as u64;
        *self = match *self {
            Self::Lifted { rounds: rounds @ 2.. } => Self::Lifted { rounds: rounds - 1 },
            _ if !has_calls => Self::Unlimited,
            Self::Limited { best, slow_rounds, .. } if is_long => {
                let lowest = (MIN_RATE_SHARE * best as f64) as u64;
                match if fitting < lowest { slow_rounds + 1 } else { 0 } {
                    SLOW_ROUNDS => Self::Lifted { rounds: LIFTED_ROUNDS },
                    slow_rounds => Self::Limited {
                        limit: fitting.max(lowest),
                        best: best.max(fitting),
                        slow_rounds,
                        short_rounds: 0,
                    },
                }
            }
            Self::Limited { limit, best, short_rounds, .. } if limit < window => {
                // A change shows only in the round after the next one, so each round makes half of it.
                let growth = target.div_duration_f64(least_rtt).sqrt();
                let growth = growth.max(1.0 + MIN_STEP * f64::from(short_rounds));
                let short_rounds = short_rounds.saturating_add(1);
                Self::Limited { limit: (limit as f64 * growth) as u64, best, slow_rounds: 0, short_rounds }
            }
            _ if is_long && fitting >= MIN_PACKETS * mtu => {
                Self::Limited { limit: fitting, best: fitting, slow_rounds: 0, short_rounds: 0 }
            }
            _ => Self::Unlimited,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1000;

    /// Ends a round, and returns the limit in packets. Times are in milliseconds.
    fn round(queue: &mut ShortQueue, packets: u64, [min_rtt, rtt]: [u64; 2], has_calls: bool) -> Option<u64> {
        let [min_rtt, least_rtt] = [min_rtt, rtt].map(Duration::from_millis);
        let sample = Sample { delivered: packets * MTU, least_rtt, min_rtt, window: 400 * MTU, mtu: MTU };
        queue.end_round(sample, least_rtt, has_calls);
        (queue.limit() < u64::MAX).then(|| queue.limit() / MTU)
    }

    fn limited() -> ShortQueue {
        let mut queue = ShortQueue::default();
        assert_eq!(round(&mut queue, 400, [40, 96], true), Some(200));
        queue
    }

    #[test]
    fn limit_needs_calls_a_queue_and_enough_packets() {
        let starts = |packets, rtts| round(&mut ShortQueue::default(), packets, rtts, true).is_some();
        assert_eq!([[40, 48], [40, 49], [10, 15], [10, 16]].map(|rtts| starts(100, rtts)), [false, true, false, true]);
        assert_eq!([31, 32].map(|packets| starts(packets, [40, 96])), [false, true]);
        assert_eq!(round(&mut limited(), 400, [40, 96], false), None);
    }

    #[test]
    fn limit_grows_and_ends_without_a_queue() {
        let mut queue = limited();
        let limits = [(); 9].map(|()| round(&mut queue, 200, [40, 40], true));
        assert_eq!([limits[0], limits[8]], [Some(219), None]);
    }

    #[test]
    fn limit_grows_and_ends_if_the_rtt_stays_at_the_target() {
        let mut queue = limited();
        let limits = [(); 19].map(|()| round(&mut queue, 200, [40, 48], true));
        assert_eq!([limits[0], limits[2], limits[18]], [Some(200), Some(203), None]);
    }

    #[test]
    fn limit_that_costs_rate_is_lifted_for_a_time() {
        let mut queue = limited();
        let mut run = |packets| round(&mut queue, packets, [40, 96], true);
        assert_eq!([349, 349, 350, 349, 349].map(&mut run), [Some(175); 5]);
        assert!((0..LIFTED_ROUNDS).all(|_| run(349).is_none()));
        assert_eq!(run(300), Some(150));
    }
}
