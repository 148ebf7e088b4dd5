//! A limit for the window that keeps the queue of a path short. CUBIC alone fills a queue of any length, and calls wait in it.
//!
//! The limit is the data that the path delivers in a *target* round trip, which is short beside calls and long otherwise. It costs
//! a sender nothing if the queue is its own. If its rate falls, the delay has another cause: another flow, the return path or a
//! longer route. The target is then *lifted* for a time.
//!
//! Senders with the long target keep a round trip of their own near it. So up to its trigger, that target lowers no limit, and each
//! probe that raises the rate raises the limit. A download thus gets its rate while an upload delays its acknowledgements.

use std::time::{Duration, Instant};

/// The long target is this time, or else this multiple of the least RTT that the connection has ever had. All connections on a
/// path must agree on it. If it followed the present RTT, each would take the queue of the others for the path, and add its own.
const LONG_TARGET: Duration = Duration::from_millis(400);
const LONG_FACTOR: u32 = 2;

/// The short target allows a queue of this part of the RTT, and at least this time. It covers the pauses of a busy sender.
const QUEUE_DIVISOR: u32 = 8;
const MIN_QUEUE: Duration = Duration::from_millis(5);

/// A limit starts at this multiple of the queue that its target allows, so that the queue of another limited sender starts none.
/// It starts anew if the RTT rises by the same factor, because the path has then slowed down.
const MARGIN: f64 = 1.5;

/// Highest factor for the limit in one round. The least RTT of a round may be an outlier.
const MAX_GROWTH: f64 = 2.0;

/// With fewer packets, a sender waits for delayed acknowledgements. On a path that is too slow for them, the long target
/// applies, down to the second number.
const EFFICIENT_PACKETS: f64 = 16.0;
const MIN_PACKETS: f64 = 4.0;

/// Share of its best rate that a sender with the short target must keep. Fewer slow rounds in a row may be due to a pause of a node.
const MIN_RATE_SHARE: f64 = 0.875;
const SLOW_ROUNDS: u8 = 3;

/// A round is not slow if its RTT has fallen below this share, because senders that drain a common queue have uneven rates.
const DRAINING_SHARE: f64 = 0.75;

/// Duration of a first lift, in round trips. It doubles while the cause remains.
const LIFTED_ROUNDS: u32 = 16;
const MAX_LIFT: Duration = Duration::from_secs(60);

/// A steady RTT does not show whether the path has room for more, or has become shorter. So the limit is higher by this share in
/// one of some rounds, and more rarely lower.
const PROBE_SHARE: f64 = 0.25;
const UPWARD_PROBE_ROUNDS: u32 = 8;
const DOWNWARD_PROBE_ROUNDS: u32 = 32;
const BETWEEN_UPWARD_PROBES: u32 = UPWARD_PROBE_ROUNDS / 2;

/// Measurements of a round. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) delivered: u64,
    pub(super) duration: Duration,
    pub(super) least_rtt: Duration,
    /// RTT of the present path, without a queue of this connection.
    pub(super) min_rtt: Duration,
    pub(super) least_ever: Duration,
    /// Window without the limit.
    pub(super) window: u64,
    pub(super) mtu: u64,
    pub(super) has_calls: bool,
}

impl Sample {
    /// In bytes per second.
    fn rate(self) -> f64 {
        self.delivered as f64 / self.duration.as_secs_f64()
    }

    fn long_target(self) -> Duration {
        LONG_TARGET.max(LONG_FACTOR * self.least_ever)
    }

    /// Returns the lowest limit, in bytes.
    fn lowest_limit(self) -> f64 {
        let mtu = self.mtu as f64;
        let in_long_target = self.rate() * self.long_target().as_secs_f64();
        in_long_target.min(EFFICIENT_PACKETS * mtu).max(MIN_PACKETS * mtu)
    }
}

#[derive(Clone, Copy, Debug)]
struct Target {
    rtt: Duration,
    /// RTT above which a limit starts.
    trigger: Duration,
    is_long: bool,
}

/// Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
struct Limit {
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
    /// Returns whether a round suggests that the delay is not due to this sender.
    fn is_slow(&self, sample: Sample, target: Target) -> bool {
        if sample.least_rtt < self.least_rtt.mul_f64(DRAINING_SHARE) {
            return false;
        }
        if !target.is_long {
            return sample.least_rtt > target.rtt && sample.rate() < MIN_RATE_SHARE * self.best_rate;
        }
        // Senders with the long target take rate from each other. If one gave up for that, it would fill the queue of all.
        let is_lowest = self.wanted <= MIN_PACKETS * sample.mtu as f64;
        sample.least_rtt > target.trigger && (is_lowest || sample.rate() < self.best_rate / 2.0)
    }
}

#[derive(Clone, Copy, Debug)]
struct Lift {
    until: Instant,
    duration: Duration,
    /// Whether the long target is lifted too.
    is_complete: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueLimit {
    /// Basis of the short target: the minimum RTT, or more if a limit has failed to reach that.
    base_rtt: Duration,
    rounds: u32,
    /// Number of rounds with a downward probe that are still to come.
    downward_rounds: u8,
    /// In bytes per second.
    last_rate: f64,
    /// Least RTTs of the last rounds. A probe raises at most two of them.
    rtts: [Duration; 3],
    limit: Option<Limit>,
    /// The last lift, which may be over.
    lift: Option<Lift>,
}

impl QueueLimit {
    pub(super) fn bytes(&self) -> u64 {
        self.limit.map_or(u64::MAX, |limit| limit.wanted.max(limit.falling) as u64)
    }

    pub(super) fn on_ack(&mut self, bytes: u64) {
        if let Some(limit) = &mut self.limit {
            limit.falling = limit.wanted.max(limit.falling - bytes as f64 / 2.0);
        }
    }

    /// Adapts the limit after a round with enough data for a queue.
    pub(super) fn end_round(&mut self, sample: Sample, now: Instant) {
        let has_risen = sample.rate() > (1.0 + PROBE_SHARE / 2.0) * self.last_rate;
        self.record(sample);
        let Some(target) = self.target(sample, now) else { return };
        let has_slowed_down = |limit: Limit| sample.least_rtt > limit.least_rtt.max(target.rtt).mul_f64(MARGIN);
        if sample.least_rtt > target.trigger && self.limit.is_none_or(has_slowed_down) {
            return self.start(sample, target);
        }
        let steady_rtt = self.steady_rtt();
        let is_tolerated = target.is_long && steady_rtt <= target.trigger;
        let gain = self.gain(target, is_tolerated && has_risen);
        let Some(limit) = &mut self.limit else { return };
        let is_slow = limit.is_slow(sample, target);
        limit.least_rtt = limit.least_rtt.min(sample.least_rtt);
        let has_queue = sample.least_rtt > target.rtt;
        // An unused limit stays, so that the next transfer does not fill the queue at once.
        if !has_queue && (sample.delivered as f64) < limit.wanted / 2.0 {
            return;
        }
        limit.best_rate = limit.best_rate.max(sample.rate());
        limit.slow_rounds = if is_slow { limit.slow_rounds + 1 } else { 0 };
        // If both sides send, acknowledgements come in bursts, and the least RTT hides much of a long queue.
        let rtt = if target.is_long { sample.duration.max(sample.least_rtt) } else { sample.least_rtt };
        let change = target.rtt.div_duration_f64(rtt).min(MAX_GROWTH);
        let mut fitting = (change * sample.delivered as f64).max(sample.lowest_limit());
        if is_tolerated {
            let proven = if has_risen { sample.rate() * steady_rtt.as_secs_f64() } else { 0.0 };
            fitting = fitting.max(limit.fitting).max(proven);
        }
        limit.fitting = fitting;
        limit.wanted = (gain * fitting).max(sample.lowest_limit());
        if limit.slow_rounds == SLOW_ROUNDS {
            self.lift(sample, target, now);
        } else if !has_queue && fitting >= sample.window as f64 {
            tracing::debug!(target: "distribute::connection", rtt = ?sample.least_rtt, "queue limit is not needed");
            self.limit = None;
        }
    }

    fn record(&mut self, sample: Sample) {
        self.rounds = self.rounds.wrapping_add(1);
        self.rtts = [sample.least_rtt, self.rtts[0], self.rtts[1]];
        self.last_rate = sample.rate();
        self.downward_rounds = match self.rounds % DOWNWARD_PROBE_ROUNDS {
            // A limit shows its effect only in the round after the next one.
            _ if sample.least_rtt < self.base_rtt => 2,
            BETWEEN_UPWARD_PROBES => 1,
            _ => self.downward_rounds.saturating_sub(1),
        };
        self.base_rtt = self.base_rtt.min(sample.least_rtt).max(sample.min_rtt);
    }

    fn steady_rtt(&self) -> Duration {
        self.rtts.into_iter().fold(Duration::MAX, Duration::min)
    }

    /// Returns `None` while both targets are lifted.
    fn target(&self, sample: Sample, now: Instant) -> Option<Target> {
        let lift = self.lift.filter(|lift| now < lift.until);
        if lift.is_some_and(|lift| lift.is_complete) {
            return None;
        }
        let short = self.base_rtt + MIN_QUEUE.max(self.base_rtt / QUEUE_DIVISOR);
        let long = sample.long_target();
        // If the route has grown beyond the long target, only the short one can hold.
        let has_long_failed = self.lift.is_some_and(|last| last.is_complete);
        let is_long = !sample.has_calls || lift.is_some() || (short >= long && !has_long_failed);
        let (base, rtt) = if is_long { (sample.least_ever, long) } else { (self.base_rtt, short) };
        Some(Target { rtt, trigger: base + (rtt - base).mul_f64(MARGIN), is_long })
    }

    /// Returns the factor for the limit in the next round.
    fn gain(&self, target: Target, may_have_room: bool) -> f64 {
        if self.downward_rounds > 0 && !target.is_long {
            1.0 - PROBE_SHARE
        } else if may_have_room || self.rounds.is_multiple_of(UPWARD_PROBE_ROUNDS) {
            1.0 + PROBE_SHARE
        } else {
            1.0
        }
    }

    fn start(&mut self, sample: Sample, target: Target) {
        let rtt = sample.least_rtt;
        let wanted = (sample.rate() * target.rtt.as_secs_f64()).max(sample.lowest_limit());
        tracing::debug!(target: "distribute::connection", ?rtt, target = ?target.rtt, bytes = wanted as u64, "queue limit starts");
        let falling = sample.delivered as f64;
        self.limit =
            Some(Limit { wanted, fitting: wanted, falling, best_rate: sample.rate(), least_rtt: rtt, slow_rounds: 0 });
    }

    fn lift(&mut self, sample: Sample, target: Target, now: Instant) {
        let duration = match self.lift {
            Some(last) if now < last.until + MAX_LIFT => 2 * last.duration,
            _ => LIFTED_ROUNDS * sample.least_rtt,
        };
        let duration = duration.min(MAX_LIFT);
        tracing::debug!(target: "distribute::connection", target = ?target.rtt, ?duration, "queue limit costs rate, and is lifted");
        self.lift = Some(Lift { until: now + duration, duration, is_complete: target.is_long });
        let limit = self.limit.take().expect("only a limit is lifted");
        self.base_rtt = self.base_rtt.max(self.steady_rtt());
        if !target.is_long {
            let fitting = limit.wanted.max(limit.best_rate * sample.long_target().as_secs_f64());
            self.limit = Some(Limit { wanted: fitting, fitting, slow_rounds: 0, ..limit });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1000;

    struct Sender {
        limit: QueueLimit,
        now: Instant,
        /// In milliseconds.
        min_rtt: u64,
        has_calls: bool,
    }

    impl Sender {
        fn new(min_rtt: u64, has_calls: bool) -> Self {
            Self { limit: QueueLimit::default(), now: Instant::now(), min_rtt, has_calls }
        }

        /// Returns a sender of 5 packets per millisecond beside calls, with a limit of 225 packets.
        fn limited() -> Self {
            let mut sender = Self::new(40, true);
            assert_eq!(sender.round(400, 80), Some(225));
            sender
        }

        /// Ends a round with an RTT in milliseconds, and returns the wanted limit in packets.
        fn round(&mut self, packets: u64, rtt: u64) -> Option<u64> {
            let rtt = Duration::from_millis(rtt);
            self.now += rtt;
            let sample = Sample {
                delivered: packets * MTU,
                duration: rtt,
                least_rtt: rtt,
                min_rtt: Duration::from_millis(self.min_rtt),
                least_ever: Duration::from_millis(self.min_rtt),
                window: 400 * MTU,
                mtu: MTU,
                has_calls: self.has_calls,
            };
            self.limit.end_round(sample, self.now);
            self.limit.limit.map(|limit| (limit.wanted / MTU as f64).round() as u64)
        }

        fn is_lifted(&self) -> bool {
            self.limit.lift.is_some_and(|lift| self.now < lift.until)
        }

        /// Runs rounds in which the delay does not depend on the limit, and returns the duration of the lift.
        fn fail(&mut self, rtt: u64) -> Duration {
            for packets in [400, 190, 100, 50] {
                self.round(packets, rtt);
            }
            assert!(self.is_lifted());
            self.limit.lift.unwrap().duration
        }
    }

    #[test]
    fn limit_starts_above_one_and_a_half_times_the_allowed_queue() {
        for (min_rtt, has_calls, highest) in [(40, false, 580), (400, false, 1000), (80, true, 95), (10, true, 17)] {
            let starts = |rtt| Sender::new(min_rtt, has_calls).round(400, rtt).is_some();
            assert_eq!([highest, highest + 1].map(starts), [false, true], "{min_rtt} ms");
        }
    }

    #[test]
    fn limit_has_enough_packets_unless_they_exceed_the_long_target() {
        let limits = [41, 30, 9].map(|packets| Sender::new(40, true).round(packets, 1000));
        assert_eq!(limits, [16, 12, 4].map(Some));
    }

    #[test]
    fn limit_falls_by_half_of_the_acknowledged_data() {
        let mut limit = Sender::limited().limit;
        let windows = [0, 100, 300].map(|packets| {
            limit.on_ack(packets * MTU);
            limit.bytes() / MTU
        });
        assert_eq!(windows, [400, 350, 225]);
    }

    #[test]
    fn used_limit_grows_and_ends_without_a_queue() {
        assert_eq!([112, 113].map(|packets| Sender::limited().round(packets, 40)), [Some(225), Some(127)]);
        assert_eq!([355, 356].map(|packets| Sender::limited().round(packets, 40)), [Some(399), None]);
    }

    #[test]
    fn steady_limit_probes_in_both_directions() {
        let mut sender = Sender::limited();
        let limits: Vec<_> = (0..32).map(|_| sender.round(200, 45).unwrap()).collect();
        let count = |packets| limits.iter().filter(|limit| **limit == packets).count();
        assert_eq!([150, 200, 250].map(count), [1, 27, 4]);
    }

    #[test]
    fn long_target_lowers_the_limit_only_above_its_trigger() {
        let limits = [580, 581].map(|rtt| {
            let mut sender = Sender::new(40, false);
            [(300, 600), (200, rtt), (200, rtt)].map(|(packets, rtt)| sender.round(packets, rtt))[2]
        });
        assert_eq!(limits, [Some(200), Some(138)]);
    }

    #[test]
    fn rise_of_the_rate_raises_the_limit_beyond_the_long_target() {
        let limits = [224, 228].map(|packets| {
            let mut sender = Sender::new(40, false);
            [(300, 600), (200, 500), (packets, 500)].map(|(packets, rtt)| sender.round(packets, rtt))[2]
        });
        assert_eq!(limits, [Some(200), Some(285)]);
    }

    #[test]
    fn long_target_is_lifted_only_above_its_trigger_and_at_half_of_the_rate() {
        for (packets, rtt, is_lifted) in [(193, 581, true), (194, 581, false), (100, 580, false)] {
            let mut sender = Sender::new(40, false);
            sender.round(400, 600);
            for _ in 0..SLOW_ROUNDS {
                sender.round(packets, rtt);
            }
            assert_eq!(sender.is_lifted(), is_lifted, "{packets} packets in {rtt} ms");
        }
    }

    #[test]
    fn rounds_that_drain_the_queue_are_not_slow() {
        for (rtt, is_limited) in [(1499, true), (1500, false)] {
            let mut sender = Sender::new(40, false);
            let limits =
                [(400, 2000), (100, 2000), (100, 2000), (100, rtt)].map(|(packets, rtt)| sender.round(packets, rtt));
            assert_eq!(limits[3].is_some(), is_limited, "{rtt} ms");
        }
    }

    #[test]
    fn limit_is_lifted_after_three_slow_rounds_in_a_row() {
        let mut sender = Sender::limited();
        for packets in [349, 349, 351, 349, 349, 349] {
            assert!(!sender.is_lifted());
            sender.round(packets, 80);
        }
        assert!(sender.is_lifted());
    }

    #[test]
    fn path_that_slows_down_lifts_nothing() {
        for (rtt, is_lifted) in [(120, true), (121, false)] {
            let mut sender = Sender::limited();
            for _ in 0..SLOW_ROUNDS {
                sender.round(225, rtt);
            }
            assert_eq!(sender.is_lifted(), is_lifted, "{rtt} ms");
        }
    }

    #[test]
    fn lift_of_the_short_target_leaves_the_long_one() {
        let mut sender = Sender::new(40, true);
        sender.fail(200);
        assert_eq!(sender.round(50, 100), Some(800), "the best rate for the time of the long target");
        sender.fail(600);
        assert_eq!(sender.round(400, 2000), None);
    }

    #[test]
    fn lift_doubles_while_its_cause_remains() {
        let mut sender = Sender::new(40, false);
        let mut lift_after = |seconds| {
            sender.now += Duration::from_secs(seconds);
            sender.fail(625).as_secs()
        };
        assert_eq!([0, 10, 20, 40, 117, 118].map(&mut lift_after), [10, 20, 40, 60, 60, 10]);
    }

    #[test]
    fn short_target_replaces_a_long_one_that_has_failed() {
        let mut sender = Sender::new(40, true);
        sender.fail(600);
        let lift = sender.fail(600);
        sender.now += lift;
        assert_eq!([712, 750].map(|rtt| sender.round(400, rtt)), [None, Some(360)]);
    }

    #[test]
    fn short_target_follows_a_delay_that_no_limit_removes() {
        let mut sender = Sender::new(40, true);
        let lift = sender.fail(200);
        sender.now += lift;
        sender.limit.limit = None;
        assert_eq!([237, 250].map(|rtt| sender.round(400, rtt)), [None, Some(360)]);
        // The downward probe continues as long as it finds a shorter RTT.
        assert_eq!(sender.round(320, 160), Some(270));
    }
}
