//! Delays between the attempts of an operation that the library repeats on its own.

use std::fmt::Display;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::time::{Sleep, sleep};

use crate::event_log::target;

/// Number of doublings after which each policy has reached its longest delay.
const MAX_DOUBLINGS: u32 = 64;

/// Delays that double from `first` to `longest`. Each one is shortened at random by up to half, so that callers that fail
/// together retry at different times.
#[derive(Clone, Copy, Debug)]
pub struct BackoffPolicy {
    /// Name of the operation in the log.
    pub operation: &'static str,
    /// Upper bound of the first delay.
    pub first: Duration,
    /// Upper bound of all delays.
    pub longest: Duration,
}

/// The delays of one operation.
#[derive(Clone, Debug)]
pub struct Backoff {
    policy: BackoffPolicy,
    failures: u32,
    rng: fastrand::Rng,
}

impl Backoff {
    /// Creates a backoff without a node. Equal seeds give equal delays.
    pub fn with_seed(seed: u64, policy: BackoffPolicy) -> Self {
        Self { policy, failures: 0, rng: fastrand::Rng::with_seed(seed) }
    }

    /// Skips the delays of earlier failures, for a caller that stores only their number.
    #[must_use]
    pub fn after(self, failures: u32) -> Self {
        Self { failures, ..self }
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let BackoffPolicy { first, longest, .. } = self.policy;
        // The jitter of backon adds up to the whole delay.
        let mut delays = ExponentialBuilder::new()
            .with_min_delay(first.min(longest) / 2)
            .with_max_delay(longest / 2)
            .with_jitter()
            .with_jitter_seed(self.rng.u64(..))
            .without_max_times()
            .build();
        let delay = delays.nth(self.failures.min(MAX_DOUBLINGS) as usize).expect("the delays do not end");
        self.failures = self.failures.saturating_add(1);
        delay.min(longest)
    }

    /// Counts and logs a failure, and returns the sleep before the next attempt.
    pub fn wait(&mut self, cause: &dyn Display) -> Sleep {
        let delay = self.next_delay();
        tracing::debug!(target: target::NODE, operation = self.policy.operation, ?delay, cause = cause.to_string(), "waiting to retry");
        sleep(delay)
    }

    /// Starts again with the first delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: BackoffPolicy =
        BackoffPolicy { operation: "test", first: Duration::from_secs(2), longest: Duration::from_secs(10) };

    fn assert_next(backoff: &mut Backoff, seconds: u64) {
        let bound = Duration::from_secs(seconds);
        let delay = backoff.next_delay();
        assert!((bound / 2..=bound).contains(&delay), "{delay:?} for {bound:?}");
    }

    #[test]
    fn delays_double_up_to_the_longest_until_a_reset() {
        for seed in 0..100 {
            let mut backoff = Backoff::with_seed(seed, POLICY);
            for seconds in [2, 4, 8, 10, 10] {
                assert_next(&mut backoff, seconds);
            }
            backoff.reset();
            assert_next(&mut backoff, 2);
            assert_next(&mut backoff.clone().after(2), 8);
            assert_next(&mut backoff.after(u32::MAX), 10);
            assert_next(&mut Backoff::with_seed(seed, BackoffPolicy { first: Duration::MAX, ..POLICY }), 10);
        }
    }

    #[test]
    fn seed_selects_the_first_and_the_longest_delay() {
        for failures in [0, 1000] {
            let delay = |seed| Backoff::with_seed(seed, POLICY).after(failures).next_delay();
            assert_eq!(delay(1), delay(1));
            assert_ne!(delay(1), delay(2));
        }
    }
}
