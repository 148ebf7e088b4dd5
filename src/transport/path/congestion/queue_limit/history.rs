//! The measurements of the last rounds, and the schedule of the probes. Both continue without a limit.

use std::time::Duration;

/// A steady RTT does not show whether the path has room for more, or has become shorter. So the limit is higher by this share in
/// one of some rounds, and more rarely lower.
pub(super) const PROBE_SHARE: f64 = 0.25;
const UPWARD_PROBE_ROUNDS: u32 = 8;
const DOWNWARD_PROBE_ROUNDS: u32 = 32;
const BETWEEN_UPWARD_PROBES: u32 = UPWARD_PROBE_ROUNDS / 2;

/// Measurements of a round. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) delivered: u64,
    pub(crate) duration: Duration,
    pub(crate) least_rtt: Duration,
    /// RTT of the present path, without a queue of this connection.
    pub(crate) min_rtt: Duration,
    pub(crate) least_ever: Duration,
    /// Window without the limit.
    pub(crate) window: u64,
    pub(crate) mtu: u64,
    pub(crate) has_calls: bool,
}

impl Sample {
    /// In bytes per second.
    pub(super) fn rate(self) -> f64 {
        self.delivered as f64 / self.duration.as_secs_f64()
    }
}

/// A sample, compared with the earlier ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub(super) sample: Sample,
    /// Whether the rate has risen by half of an upward probe.
    pub(super) has_risen: bool,
    /// RTT without the effect of probes.
    pub(super) steady_rtt: Duration,
    /// The same, or the duration of the rounds if that is much longer. If both sides send, the least RTT hides much of a queue.
    pub(super) steady_delay: Duration,
    pub(super) is_upward_probe_due: bool,
    pub(super) is_downward_probe_due: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct History {
    base_rtt: Duration,
    rounds: u32,
    /// Number of rounds with a downward probe that are still to come.
    downward_rounds: u8,
    /// In bytes per second.
    last_rate: f64,
    /// Least RTTs of the last rounds. A probe raises at most two of them.
    rtts: [Duration; 3],
    durations: [Duration; 3],
}

impl History {
    pub(super) fn record(&mut self, sample: Sample) -> Round {
        let has_risen = sample.rate() > (1.0 + PROBE_SHARE / 2.0) * self.last_rate;
        self.last_rate = sample.rate();
        self.rounds = self.rounds.wrapping_add(1);
        self.rtts = [sample.least_rtt, self.rtts[0], self.rtts[1]];
        self.durations = [sample.duration, self.durations[0], self.durations[1]];
        self.downward_rounds = match self.rounds % DOWNWARD_PROBE_ROUNDS {
            // A limit falls during one round, and shows its effect two rounds later.
            _ if sample.least_rtt < self.base_rtt => 3,
            BETWEEN_UPWARD_PROBES => 1,
            _ => self.downward_rounds.saturating_sub(1),
        };
        self.base_rtt = self.base_rtt.min(sample.least_rtt).max(sample.min_rtt);
        let steady_rtt = self.steady_rtt();
        let duration = self.durations.into_iter().fold(Duration::MAX, Duration::min);
        // Beyond that, two small windows wait for each other on an empty path, and a lower limit would prolong it.
        let duration = duration.min(2 * steady_rtt);
        Round {
            sample,
            has_risen,
            steady_rtt,
            steady_delay: if duration > steady_rtt.mul_f64(1.0 + PROBE_SHARE) { duration } else { steady_rtt },
            is_upward_probe_due: self.rounds.is_multiple_of(UPWARD_PROBE_ROUNDS),
            is_downward_probe_due: self.downward_rounds > 0,
        }
    }

    /// Returns the basis of the short target: the minimum RTT, or more if a limit has failed to reach that.
    pub(super) fn base_rtt(&self) -> Duration {
        self.base_rtt
    }

    /// Counts the present delay as a part of the path, because a limit has not removed it.
    pub(super) fn accept_delay(&mut self) {
        self.base_rtt = self.base_rtt.max(self.steady_rtt());
    }

    fn steady_rtt(&self) -> Duration {
        self.rtts.into_iter().fold(Duration::MAX, Duration::min)
    }
}
