//! Exclusion of a failing member from load balancing, as in the outlier detection of Envoy.

use std::time::{Duration, Instant};

use super::Rank;

/// Duration of the ejection at each level. The first is short, because a single failure may be due to its request.
const DURATIONS: [Duration; 5] = [
    Duration::from_millis(125),
    Duration::from_millis(500),
    Duration::from_secs(2),
    Duration::from_secs(8),
    Duration::from_secs(30),
];

/// Failures of a member. After an ejection, it gets one call per duration of the ejection, the *probe*, until a call
/// succeeds. Only a failed probe lengthens the ejection, so concurrent failures are one incident.
#[derive(Debug, Default)]
pub(super) struct Ejection {
    /// Incidents minus later successes.
    level: usize,
    /// Time of the last incident. Calls that started earlier say nothing new.
    incident: Option<Instant>,
    /// Time of the next probe. `None` if a call has succeeded since the incident.
    until: Option<Instant>,
}

impl Ejection {
    pub(super) fn rank(&self, now: Instant) -> Rank {
        match self.until {
            Some(until) if now < until && self.level > 1 => Rank::Bad,
            Some(until) if now < until => Rank::FailedOnce,
            _ => Rank::Good,
        }
    }

    /// Returns whether the member is ejected, or its probe has been due for less than a further ejection.
    pub(super) fn awaits_probe(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until + self.duration())
    }

    /// Records the start of a call. Returns whether it is a probe.
    pub(super) fn start_probe(&mut self, now: Instant) -> bool {
        let is_probe = self.until.is_some_and(|until| until <= now);
        if is_probe {
            self.eject(now);
        }
        is_probe
    }

    pub(super) fn on_failure(&mut self, start: Instant, is_probe: bool, now: Instant) {
        if self.incident <= Some(start) && (is_probe || self.until.is_none()) {
            self.level = (self.level + 1).min(DURATIONS.len());
            self.incident = Some(now);
            self.eject(now);
        }
    }

    /// Records a response. Returns whether it ends the ejection.
    pub(super) fn on_success(&mut self, start: Instant) -> bool {
        if Some(start) < self.incident {
            return false;
        }
        self.level = self.level.saturating_sub(1);
        self.until.take().is_some()
    }

    /// Allows the next probe at once.
    pub(super) fn expire(&mut self, now: Instant) {
        self.until = self.until.map(|until| until.min(now));
    }

    fn eject(&mut self, now: Instant) {
        self.until = Some(now + self.duration());
    }

    fn duration(&self) -> Duration {
        DURATIONS[self.level.saturating_sub(1)]
    }
}
