//! A limit for the window that keeps the queue of a path short. CUBIC alone fills a queue of any length, and calls wait in it.
//!
//! The limit is the data that the path delivers in a [target] round trip, which is short beside calls and long otherwise. It costs
//! a sender nothing if the queue is its own. If its rate falls, the delay has another cause: another flow, the return path or a
//! longer route. The target is then *lifted* for a time. While the short one is lifted, the long one applies.
//!
//! | [`Mode`] | purpose | ends |
//! |---|---|---|
//! | `Free` | leaves the window to CUBIC while the queue is short | in `Limited`, if the round trip exceeds the trigger of the target |
//! | `Limited` | holds the round trip at the target | in `Free` if CUBIC needs no limit, and in `Suspended` if the long target costs rate |
//! | `Suspended` | competes with a delay that no limit removes, and lets the window grow in steps | in `Limited`, with the lift of the long target |

mod history;
mod limit;
mod target;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

pub(super) use self::history::Sample;
use self::history::{History, PROBE_SHARE, Round};
use self::limit::{Limit, Verdict};
use self::target::{Length, Target};

/// Duration of a first lift, in round trips. It doubles while the cause remains.
const LIFTED_ROUNDS: u32 = 16;
const MAX_LIFT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default)]
enum Mode {
    #[default]
    Free,
    Limited(Limit),
    Suspended {
        until: Instant,
        /// The window of CUBIC may be many times the last limit. If the delay is the queue of the peer, that would add seconds to it.
        bytes: f64,
    },
}

/// A time without one of the targets.
#[derive(Clone, Copy, Debug)]
struct Lift {
    target: Length,
    until: Instant,
    duration: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueLimit {
    mode: Mode,
    history: History,
    /// It may be over.
    last_lift: Option<Lift>,
}

impl QueueLimit {
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.mode, Mode::Free)
    }

    pub(super) fn bytes(&self) -> u64 {
        match &self.mode {
            Mode::Limited(limit) => limit.bytes(),
            Mode::Suspended { bytes, .. } => *bytes as u64,
            Mode::Free => u64::MAX,
        }
    }

    pub(super) fn on_ack(&mut self, bytes: u64) {
        if let Mode::Limited(limit) = &mut self.mode {
            limit.on_ack(bytes);
        }
    }

    /// Adapts the limit after a round with enough data for a queue.
    pub(super) fn end_round(&mut self, sample: Sample, now: Instant) {
        let round = self.history.record(sample);
        let target = self.choose_target(sample, now);
        self.mode = match self.mode {
            Mode::Suspended { until, bytes } if now < until => {
                Mode::Suspended { until, bytes: bytes.max(next_step(sample)) }
            }
            Mode::Free if sample.least_rtt <= target.trigger => Mode::Free,
            // After a suspension, the window of CUBIC may hold many seconds of the path.
            Mode::Free | Mode::Suspended { .. } => start(Limit::new(sample, target), sample, target),
            Mode::Limited(limit) if limit.is_outdated(sample, target) => {
                start(limit.restart(sample, target), sample, target)
            }
            Mode::Limited(limit) if limit.length() == Length::Short && !sample.has_calls => {
                Mode::Limited(limit.widen_to(target))
            }
            Mode::Limited(limit) => self.adapt(limit, round, target, now),
        };
    }

    fn choose_target(&self, sample: Sample, now: Instant) -> Target {
        let short = Target::short(self.history.base_rtt());
        let long = Target::long(sample.least_ever);
        match self.last_lift {
            _ if !sample.has_calls => long,
            Some(lift) if now < lift.until => long,
            // If the route has grown beyond the long target, only the short one can hold.
            Some(Lift { target: Length::Long, .. }) => short,
            _ if short.rtt >= long.rtt => long,
            _ => short,
        }
    }

    fn adapt(&mut self, mut limit: Limit, round: Round, target: Target, now: Instant) -> Mode {
        match limit.adapt(round, target) {
            Verdict::Holds => Mode::Limited(limit),
            Verdict::CostsRate => self.lift(limit, round, target, now),
            Verdict::NotNeeded => {
                tracing::debug!(target: "distribute::connection", rtt = ?round.sample.least_rtt, "queue limit is not needed");
                Mode::Free
            }
        }
    }

    fn lift(&mut self, limit: Limit, round: Round, target: Target, now: Instant) -> Mode {
        // The short target is also lifted for the queue of a peer, which says nothing against the long one.
        let last_lift = self.last_lift.filter(|last| target.length == Length::Short || last.target == Length::Long);
        let duration = match last_lift {
            Some(last) if now < last.until + MAX_LIFT => 2 * last.duration,
            _ => LIFTED_ROUNDS * round.sample.least_rtt,
        };
        let duration = duration.min(MAX_LIFT);
        tracing::debug!(target: "distribute::connection", target = ?target.rtt, ?duration, "queue limit costs rate, and is lifted");
        let until = now + duration;
        self.last_lift = Some(Lift { target: target.length, until, duration });
        self.history.accept_delay();
        match target.length {
            Length::Short => Mode::Limited(limit.widen_to(Target::long(round.sample.least_ever))),
            Length::Long => Mode::Suspended { until, bytes: limit.widened_for(round.sample.least_rtt) },
        }
    }
}

/// Returns the bytes for the round after this one in [`Mode::Suspended`].
fn next_step(sample: Sample) -> f64 {
    let delivered = sample.delivered as f64;
    // quinn stays below the window, so a step of one packet would send no more.
    let least_step = 2.0 * sample.mtu as f64;
    delivered + least_step.max(PROBE_SHARE * delivered)
}

fn start(limit: Limit, sample: Sample, target: Target) -> Mode {
    let bytes = limit.wanted() as u64;
    tracing::debug!(target: "distribute::connection", rtt = ?sample.least_rtt, target = ?target.rtt, bytes, "queue limit starts");
    Mode::Limited(limit)
}
