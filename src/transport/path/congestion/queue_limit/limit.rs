//! The size of a limit, and whether it costs the sender rate.
//!
//! Senders with the long target keep a round trip of their own near it. So up to its trigger, that target *tolerates* the delay: it
//! lowers no limit, and each probe that raises the rate raises the limit. A download thus gets its rate while an upload delays its
//! acknowledgements.

use std::time::Duration;

use super::history::{PROBE_SHARE, Round, Sample};
use super::target::{Length, MARGIN, Target};

/// Highest factor for the limit in one round. The least RTT of a round may be an outlier.
const MAX_GROWTH: f64 = 2.0;

/// With fewer packets, a sender waits for delayed acknowledgements. On a path that is too slow for them, the long target
/// applies, down to the second number.
const EFFICIENT_PACKETS: f64 = 16.0;
const MIN_PACKETS: f64 = 4.0;

/// Share of its best rate that a sender with the short target must keep. Fewer slow rounds may be due to a pause of a node.
const MIN_RATE_SHARE: f64 = 0.875;
pub(super) const SLOW_ROUNDS: u8 = 3;

/// A round is not slow if its RTT has fallen below this share, because senders that drain a common queue have uneven rates.
const DRAINING_SHARE: f64 = 0.75;

/// A round that takes more than this many least RTTs shows that the path has slowed down after its first packets.
const STALLED_ROUND: u32 = 8;

#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    Holds,
    /// The delay is not due to this sender.
    CostsRate,
    /// The window causes no queue without the limit.
    NotNeeded,
}

/// Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    length: Length,
    wanted: f64,
    /// The same without a probe.
    fitting: f64,
    /// Falls to `wanted` by half of the acknowledged data. quinn sends no acknowledgements while its window is exceeded, so two
    /// nodes that cut their windows at once would wait for each other.
    falling: f64,
    /// Since the start of the limit.
    best_rate: f64,
    least_rtt: Duration,
    slow_rounds: u8,
}

impl Limit {
    pub(super) fn new(sample: Sample, target: Target) -> Self {
        let wanted = target.bytes_at(sample.rate()).max(lowest_limit(sample));
        Self {
            length: target.length,
            wanted,
            fitting: wanted,
            falling: sample.delivered as f64,
            best_rate: sample.rate(),
            least_rtt: sample.least_rtt,
            slow_rounds: 0,
        }
    }

    /// Returns a new limit that does not undo the fall of this one.
    pub(super) fn restart(self, sample: Sample, target: Target) -> Self {
        let new = Self::new(sample, target);
        Self { falling: new.falling.min(self.bytes() as f64), ..new }
    }

    pub(super) fn length(&self) -> Length {
        self.length
    }

    pub(super) fn bytes(&self) -> u64 {
        self.wanted.max(self.falling) as u64
    }

    /// Returns the bytes to which the limit falls.
    pub(super) fn wanted(&self) -> f64 {
        self.wanted
    }

    pub(super) fn on_ack(&mut self, bytes: u64) {
        self.falling = self.wanted.max(self.falling - bytes as f64 / 2.0);
    }

    /// Returns whether the path has slowed down, so that the best rate is no measure any more.
    pub(super) fn is_outdated(&self, sample: Sample, target: Target) -> bool {
        // If both sides send, the least RTT jumps. A new start would only forget the slow rounds of a limit that cannot fall.
        let can_fall = target.length == Length::Long || self.bytes() as f64 > EFFICIENT_PACKETS * sample.mtu as f64;
        can_fall && sample.least_rtt > self.least_rtt.max(target.rtt).mul_f64(MARGIN)
    }

    pub(super) fn adapt(&mut self, round: Round, target: Target) -> Verdict {
        let sample = round.sample;
        self.length = target.length;
        let is_slow = self.is_slow(sample, target);
        self.least_rtt = self.least_rtt.min(sample.least_rtt);
        let has_queue = sample.least_rtt > target.rtt;
        // An unused limit stays, so that the next transfer does not fill the queue at once.
        if !has_queue && (sample.delivered as f64) < self.wanted / 2.0 {
            return Verdict::Holds;
        }
        self.best_rate = self.best_rate.max(sample.rate());
        if is_slow {
            self.slow_rounds += 1;
        } else if !has_queue || target.length == Length::Long {
            // A probe also raises the rate on a route that is longer than the short target, so only the RTT clears that target.
            self.slow_rounds = 0;
        }
        self.fitting = self.fit(round, target);
        self.wanted = (gain(round, target) * self.fitting).max(lowest_limit(sample));
        if self.slow_rounds == SLOW_ROUNDS {
            Verdict::CostsRate
        } else if !has_queue && self.fitting >= sample.window as f64 {
            Verdict::NotNeeded
        } else {
            Verdict::Holds
        }
    }

    /// Returns the limit with which the long target takes over from the short one. That has kept the best rate too low.
    pub(super) fn widen_to(self, long: Target) -> Self {
        let fitting = self.widened_for(long.rtt);
        Self { length: long.length, wanted: fitting, fitting, slow_rounds: 0, ..self }
    }

    /// Returns the bytes that let the sender regain and exceed its best rate at a round trip.
    pub(super) fn widened_for(&self, rtt: Duration) -> f64 {
        let at_best_rate = self.best_rate * rtt.as_secs_f64();
        self.wanted.max(MAX_GROWTH * at_best_rate)
    }

    /// Returns whether a round suggests that the delay is not due to this sender.
    fn is_slow(&self, sample: Sample, target: Target) -> bool {
        if sample.least_rtt < self.least_rtt.mul_f64(DRAINING_SHARE) {
            return false;
        }
        match target.length {
            Length::Short => sample.least_rtt > target.rtt && sample.rate() < MIN_RATE_SHARE * self.best_rate,
            // Senders with the long target take rate from each other. If one gave up for that, it would fill the queue of all.
            Length::Long => {
                let is_lowest = self.wanted <= MIN_PACKETS * sample.mtu as f64;
                sample.least_rtt > target.trigger && (is_lowest || sample.rate() < self.best_rate / 2.0)
            }
        }
    }

    /// Returns the bytes that the path would deliver in the target round trip.
    fn fit(&self, round: Round, target: Target) -> f64 {
        let sample = round.sample;
        let rtt = match target.length {
            Length::Short => sample.least_rtt.max(sample.duration / STALLED_ROUND),
            // If both sides send, acknowledgements come in bursts, and the least RTT hides much of a long queue.
            Length::Long => sample.duration.max(sample.least_rtt),
        };
        let change = target.rtt.div_duration_f64(rtt).min(MAX_GROWTH);
        let fitting = (change * sample.delivered as f64).max(lowest_limit(sample));
        if !is_tolerated(round, target) {
            return fitting;
        }
        let proven = if round.has_risen { sample.rate() * round.steady_rtt.as_secs_f64() } else { 0.0 };
        fitting.max(self.fitting).max(proven)
    }
}

fn is_tolerated(round: Round, target: Target) -> bool {
    target.length == Length::Long && round.steady_delay <= target.trigger
}

/// Returns the factor for the limit in the next round.
fn gain(round: Round, target: Target) -> f64 {
    let may_have_room = round.has_risen && is_tolerated(round, target);
    if round.is_downward_probe_due && target.length == Length::Short {
        1.0 - PROBE_SHARE
    } else if may_have_room && round.sample.duration <= target.trigger {
        // Beside the queue of its peer, a sender may need fifty times its limit.
        MAX_GROWTH
    } else if round.is_upward_probe_due || may_have_room {
        1.0 + PROBE_SHARE
    } else {
        1.0
    }
}

/// In bytes.
fn lowest_limit(sample: Sample) -> f64 {
    let mtu = sample.mtu as f64;
    let in_long_target = Target::long(sample.least_ever).bytes_at(sample.rate());
    in_long_target.min(EFFICIENT_PACKETS * mtu).max(MIN_PACKETS * mtu)
}
