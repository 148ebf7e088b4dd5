//! quinn has no public constructor for the argument of `on_ack`. `tests/it/paths.rs` covers it with whole nodes.

use super::*;

const MTU: u16 = 1400;
const RTT: Duration = Duration::from_millis(40);
const TOLERANT: Algorithm = Algorithm::Remote(CongestionControl::LossTolerant);

/// A controller with a fixed window, which records its calls.
#[derive(Clone, Default)]
struct Fixed(u64, Arc<Mutex<Vec<String>>>);

impl Controller for Fixed {
    fn on_sent(&mut self, _: Instant, bytes: u64, number: u64) {
        lock(&self.1).push(format!("sent {bytes} {number}"));
    }

    fn on_end_acks(&mut self, _: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        lock(&self.1).push(format!("acks {in_flight} {app_limited} {largest:?}"));
    }

    fn on_congestion_event(&mut self, _: Instant, _: Instant, is_persistent: bool, lost: u64) {
        lock(&self.1).push(format!("congestion {is_persistent} {lost}"));
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        lock(&self.1).push(format!("mtu {mtu}"));
    }

    fn window(&self) -> u64 {
        self.0
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = ControllerMetrics::default();
        metrics.ssthresh = Some(7);
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        12_000
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

fn wrap(inner: Fixed, algorithm: Algorithm) -> (Cubic, Instant) {
    let now = Instant::now();
    let mut controller = Cubic::new(Box::new(inner), Congestion::new(algorithm, AckRate::Standard, None), now, MTU);
    controller.rtt = RTT;
    controller.least_ever = RTT;
    controller.on_rtt(RTT);
    (controller, now)
}

/// Ends a round in which `bytes` were acknowledged.
fn round(controller: &mut Cubic, now: &mut Instant, bytes: u64, rtt: Duration) {
    controller.floor.on_ack(*now + rtt, *now, bytes);
    *now += rtt;
    controller.end_round(*now, true);
}

#[test]
fn calls_reach_the_inner_controller() {
    let inner = Fixed(50_000, Arc::default());
    let (controller, now) = wrap(inner.clone(), TOLERANT);
    let mut controller = controller.clone_box();
    controller.on_sent(now, 1, 2);
    controller.on_end_acks(now, 3, true, Some(4));
    controller.on_congestion_event(now, now, true, 5);
    controller.on_mtu_update(1300);
    assert_eq!(*lock(&inner.1), ["sent 1 2", "acks 3 true Some(4)", "congestion true 5", "mtu 1300"]);
    let metrics = controller.metrics();
    assert_eq!((metrics.congestion_window, metrics.ssthresh, controller.initial_window()), (50_000, Some(7), 12_000));
}

#[test]
fn first_local_window_holds_a_probe_and_a_close_but_does_not_flood_a_slow_tunnel() {
    let window = Congestion::new(Algorithm::Local, AckRate::Standard, None).build(Instant::now(), MTU).window();
    assert!(window > 2 * u64::from(MAX_MTU));
    let time_at_one_mbit = Duration::from_micros(8 * window);
    assert!(time_at_one_mbit < crate::config::Config::lan().membership.probe_timeout / 2);
}

#[test]
fn only_the_loss_tolerant_controller_has_a_floor_until_an_outage() {
    for (algorithm, window) in
        [(TOLERANT, 24_000), (Algorithm::Remote(CongestionControl::Cubic), 3000), (Algorithm::Local, 3000)]
    {
        let (mut controller, mut now) = wrap(Fixed(3000, Arc::default()), algorithm);
        round(&mut controller, &mut now, 12_000, RTT);
        assert_eq!(controller.window(), window, "{algorithm:?}");
        controller.on_congestion_event(now, now, true, 1000);
        assert_eq!(controller.window(), 3000);
    }
}

#[test]
fn window_is_limited_unless_the_path_has_delay() {
    let window = |algorithm, micros| {
        let mut controller = wrap(Fixed(1 << 30, Arc::default()), algorithm).0;
        controller.on_rtt(Duration::from_micros(micros));
        controller.window()
    };
    assert_eq!([window(Algorithm::Local, 50), window(Algorithm::Local, 10_000)], [LOCAL_LIMIT, 10_000_000]);
    assert_eq!([window(TOLERANT, 50), window(TOLERANT, 10_000)], [REMOTE_LIMIT, 10_000_000]);
}

#[test]
fn large_window_grows_only_if_it_is_used_and_slowly_behind_a_queue() {
    let (mut controller, mut now) = wrap(Fixed(8_000_000, Arc::default()), TOLERANT);
    let mut ceiling = |bytes, rtt| {
        round(&mut controller, &mut now, bytes, rtt);
        controller.ceiling
    };
    assert_eq!(
        [ceiling(8_000_000, RTT), ceiling(8_000_000, 2 * RTT), ceiling(1_000_000, RTT)],
        [32_000_000, 9_000_000, 4_000_000]
    );
}

#[test]
fn window_holds_several_large_packets() {
    let mut controller = wrap(Fixed(13_000, Arc::default()), TOLERANT).0;
    controller.on_mtu_update(MAX_MTU);
    assert_eq!(controller.window(), 26_000);
}

#[test]
fn window_holds_the_packets_of_a_sparse_ack_while_the_path_is_fast() {
    let congestion = Congestion::new(Algorithm::Local, AckRate::Sparse, None);
    let mut controller = Cubic::new(Box::new(Fixed(3000, Arc::default())), congestion, Instant::now(), MTU);
    controller.rtt = MAX_SPARSE_RTT;
    assert!(controller.window() > 16 * u64::from(MTU));
    controller.rtt += Duration::from_micros(1);
    assert_eq!(controller.window(), 3000);
}

#[test]
fn only_a_long_path_with_a_loss_counts_as_lossy() {
    for (min_rtt, is_long) in [(SHORT_PATH, false), (SHORT_PATH + Duration::from_micros(1), true)] {
        let (mut controller, mut now) = wrap(Fixed::default(), TOLERANT);
        round(&mut controller, &mut now, 100, min_rtt);
        assert_eq!(controller.shared.lossy_rtt(), None);
        controller.on_congestion_event(now, now, false, 100);
        round(&mut controller, &mut now, 100, min_rtt);
        assert_eq!(controller.shared.lossy_rtt(), is_long.then_some(min_rtt));
    }
}

#[test]
fn loss_allows_an_extra_packet_only_on_a_short_path() {
    for (min_rtt, is_allowed) in [(SHORT_PATH, true), (SHORT_PATH + Duration::from_micros(1), false)] {
        let (mut controller, now) = wrap(Fixed::default(), TOLERANT);
        controller.min_rtt = min_rtt;
        controller.on_congestion_event(now, now, false, 1000);
        assert_eq!(controller.shared.has_extra_packet.load(Ordering::Relaxed), is_allowed);
    }
}

#[test]
fn only_quiet_rounds_raise_the_minimum_round_trip() {
    let longer = 5 * RTT;
    for (packets, app_limited, expected) in [(7, true, longer), (7, false, RTT), (8, true, RTT)] {
        let (mut controller, mut now) = wrap(Fixed::default(), TOLERANT);
        controller.rtt = longer;
        for _ in 0..30 {
            controller.floor.on_ack(now + longer, now, packets * u64::from(MTU));
            now += longer;
            controller.end_round(now, app_limited);
        }
        assert_eq!(controller.min_rtt, expected, "{packets} {app_limited}");
    }
}

#[test]
fn call_is_remembered_for_a_time() {
    let (mut controller, now) = wrap(Fixed::default(), TOLERANT);
    assert!(!controller.has_recent_call(now));
    controller.shared.has_call.store(true, Ordering::Relaxed);
    let recent = [0, 1999, 2000].map(|millis| controller.has_recent_call(now + Duration::from_millis(millis)));
    assert_eq!(recent, [true, true, false]);
}
