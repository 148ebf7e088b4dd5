//! Limit and backoff of restarts.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// At most `limit` restarts `within` a time window, with delays from `first` to `longest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) limit: u32,
    pub(crate) within: Duration,
    pub(crate) first: Duration,
    pub(crate) longest: Duration,
}

impl Limits {
    pub(crate) const DEFAULT: Self = Self {
        limit: 5,
        within: Duration::from_secs(60),
        first: Duration::from_millis(100),
        longest: Duration::from_secs(10),
    };
}

/// Counts the recent restarts of an actor, or of all children of a supervisor.
#[derive(Debug)]
pub(crate) struct RestartCounter {
    pub(crate) limits: Limits,
    /// Restarts within the time window, oldest first.
    recent: VecDeque<Instant>,
}

impl RestartCounter {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, recent: VecDeque::new() }
    }

    /// Counts a restart and returns the delay before it, or `None` if the limit is reached. `random` is a random number
    /// from 0 to 1.
    pub(crate) fn next(&mut self, now: Instant, random: f64) -> Option<Duration> {
        let Limits { first, longest, .. } = self.limits;
        if self.is_exhausted(now) {
            return None;
        }
        // 2^32 times a duration above a nanosecond exceeds the longest delay.
        let doubled = 1u32.checked_shl(self.recent.len().try_into().unwrap_or(u32::MAX)).unwrap_or(u32::MAX);
        let delay = first.saturating_mul(doubled).min(longest);
        self.recent.push_back(now);
        Some(delay.mul_f64(1.0 - random.clamp(0.0, 1.0) / 2.0))
    }

    /// Returns whether the limit allows no restart now.
    pub(crate) fn is_exhausted(&mut self, now: Instant) -> bool {
        while self.recent.front().is_some_and(|restart| now.saturating_duration_since(*restart) >= self.limits.within) {
            self.recent.pop_front();
        }
        self.recent.len() >= self.limits.limit as usize
    }
}
