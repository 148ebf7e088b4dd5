use super::limit::SLOW_ROUNDS;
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
        let Mode::Limited(limit) = self.limit.mode else { return None };
        Some((limit.wanted() / MTU as f64).round() as u64)
    }

    fn is_lifted(&self) -> bool {
        self.limit.last_lift.is_some_and(|lift| self.now < lift.until)
    }

    /// Runs rounds in which the delay does not depend on the limit, and returns the duration of the lift.
    fn fail(&mut self, rtt: u64) -> Duration {
        for packets in [400, 190, 100, 50] {
            self.round(packets, rtt);
        }
        assert!(self.is_lifted());
        self.limit.last_lift.unwrap().duration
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
    assert_eq!(limits, [Some(200), Some(456)]);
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
fn limit_is_lifted_after_three_slow_rounds() {
    let mut sender = Sender::limited();
    for packets in [349, 349, 351, 349] {
        assert!(!sender.is_lifted());
        sender.round(packets, 80);
    }
    assert!(sender.is_lifted());
}

#[test]
fn round_at_the_short_target_clears_the_slow_rounds() {
    for (rtt, is_lifted) in [(45, false), (46, true)] {
        let mut sender = Sender::limited();
        for (packets, rtt) in [(260, 60), (260, 60), (225, rtt), (260, 60)] {
            sender.round(packets, rtt);
        }
        assert_eq!(sender.is_lifted(), is_lifted, "{rtt} ms");
    }
}

#[test]
fn shorter_rtt_is_followed_by_three_downward_probes() {
    let mut sender = Sender::limited();
    for _ in 0..3 {
        sender.round(200, 45);
    }
    sender.min_rtt = 35;
    let limits = [(175, 35), (200, 40), (200, 40), (200, 40)].map(|(packets, rtt)| sender.round(packets, rtt));
    assert_eq!(limits, [150, 150, 150, 250].map(Some));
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
    assert_eq!(sender.round(50, 100), Some(1600), "twice the best rate for the time of the long target");
    assert_eq!(sender.fail(600), LIFTED_ROUNDS * Duration::from_millis(600), "it is the first lift of this target");
    assert_eq!(sender.round(400, 2000), None);
}

#[test]
fn limit_widens_when_the_calls_end() {
    let mut sender = Sender::limited();
    sender.has_calls = false;
    assert_eq!(sender.round(20, 400), Some(4000), "twice the best rate for the time of the long target");
}

#[test]
fn window_grows_in_steps_while_the_long_target_is_lifted() {
    let mut sender = Sender::new(40, false);
    let lift = sender.fail(1000);
    assert_eq!(sender.limit.bytes(), 800 * MTU, "twice the best rate for the present round trip");
    let mut limit_after = |packets| {
        sender.round(packets, 1000);
        sender.limit.bytes() / MTU
    };
    assert_eq!([640, 644, 800, 100].map(&mut limit_after), [800, 805, 1000, 1000]);
    sender.now += lift;
    assert_eq!([100, 200].map(|packets| sender.round(packets, 100)), [Some(400), None]);
}

#[test]
fn step_of_a_small_window_has_room_for_another_packet() {
    let limits = [4, 8, 12].map(|packets| {
        let mut sender = Sender::new(40, false);
        sender.limit.mode = Mode::Suspended { until: sender.now + MAX_LIFT, bytes: 0.0 };
        sender.round(packets, 1000);
        sender.limit.bytes() / MTU
    });
    assert_eq!(limits, [6, 10, 15]);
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
    assert_eq!([712, 750].map(|rtt| sender.round(400, rtt)), [Some(379), Some(360)]);
}

#[test]
fn short_target_follows_a_delay_that_no_limit_removes() {
    let mut sender = Sender::new(40, true);
    let lift = sender.fail(200);
    sender.now += lift;
    sender.limit.mode = Mode::Free;
    assert_eq!([237, 250].map(|rtt| sender.round(400, rtt)), [None, Some(360)]);
    // The downward probe continues as long as it finds a shorter RTT.
    assert_eq!(sender.round(320, 160), Some(270));
}

#[test]
fn jump_of_the_rtt_starts_a_short_limit_anew_only_if_it_can_fall() {
    for (packets, is_lifted) in [(28, true), (29, false)] {
        let mut sender = Sender::new(40, true);
        sender.round(packets, 80);
        sender.limit.on_ack(packets * MTU);
        for _ in 0..SLOW_ROUNDS {
            sender.round(16, 200);
        }
        assert_eq!(sender.is_lifted(), is_lifted, "{packets} packets");
    }
}
