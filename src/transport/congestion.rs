//! Congestion control between nodes on one machine.
//!
//! Such a path loses no packets, so CUBIC (RFC 9438) raises its window until megabytes wait in the queues of the
//! receiver. A small call then waits behind them. This controller is CUBIC with an upper limit, which is higher while
//! the connection carries only large frames.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use super::LOOPBACK_MTU;

/// Limit of the window on a path without delay, in bytes. It trades the rate of a transfer for the latency of calls.
const LOW_LIMIT: u64 = 320 * 1024;

/// Replaces [`LOW_LIMIT`] if no small frame was written for [`LOW_LIMIT_TIME`].
const HIGH_LIMIT: u64 = 1024 * 1024;

const LOW_LIMIT_TIME: Duration = Duration::from_secs(1);

/// Rate that the limit allows on a path with delay, in bytes per microsecond. A local address may lead to a tunnel.
const MIN_RATE: u64 = 1000;

pub(super) struct LocalCongestion;

impl ControllerFactory for LocalCongestion {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        // The default window holds one packet of `LOOPBACK_MTU`. quinn-proto 0.11.19 never sends the close of a
        // connection whose window is full, and the peer then waits for its liveness timeout
        // (https://github.com/quinn-rs/quinn/issues/2785).
        let mut cubic = CubicConfig::default();
        cubic.initial_window(10 * u64::from(LOOPBACK_MTU));
        let cubic = Arc::new(cubic).build(now, mtu);
        Box::new(LimitedCubic { cubic, limit: LOW_LIMIT, low_until: now, small_frames: SmallFrames::default() })
    }
}

/// Notifies the controller of a connection that small frames were written. If the IP address of the peer changes, quinn
/// builds a new controller, which always uses [`HIGH_LIMIT`].
#[derive(Clone, Debug, Default)]
pub(super) struct SmallFrames(Arc<AtomicBool>);

impl SmallFrames {
    /// Returns `None` for a controller that is not from [`LocalCongestion`].
    pub(super) fn of(controller: Box<dyn Controller>) -> Option<Self> {
        Some(controller.into_any().downcast::<LimitedCubic>().ok()?.small_frames)
    }

    pub(super) fn on_write(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct LimitedCubic {
    cubic: Box<dyn Controller>,
    limit: u64,
    low_until: Instant,
    small_frames: SmallFrames,
}

impl LimitedCubic {
    fn update_limit(&mut self, now: Instant, min_rtt: Duration) {
        if self.small_frames.0.swap(false, Ordering::Relaxed) {
            self.low_until = now + LOW_LIMIT_TIME;
        }
        let limit = if now < self.low_until { LOW_LIMIT } else { HIGH_LIMIT };
        self.limit = limit.max(MIN_RATE.saturating_mul(min_rtt.as_micros() as u64));
    }
}

impl Controller for LimitedCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.update_limit(now, rtt.min());
        // A window that grew beyond the limit would not react to losses.
        let is_limited = app_limited || self.cubic.window() >= self.limit;
        self.cubic.on_ack(now, sent, bytes, is_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().min(self.limit)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), small_frames: self.small_frames.clone(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_low_after_small_frames_unless_the_path_has_delay() {
        let start = Instant::now();
        let controller = Arc::new(LocalCongestion).build(start, LOOPBACK_MTU);
        let small_frames = SmallFrames::of(controller.clone_box()).unwrap();
        let mut controller = controller.into_any().downcast::<LimitedCubic>().unwrap();
        let mut limit = |time, min_rtt| {
            controller.update_limit(start + time, Duration::from_micros(min_rtt));
            controller.limit
        };
        assert_eq!(limit(Duration::ZERO, 50), HIGH_LIMIT);
        small_frames.on_write();
        assert_eq!([limit(Duration::ZERO, 50), limit(LOW_LIMIT_TIME / 2, 50)], [LOW_LIMIT; 2]);
        assert_eq!(limit(LOW_LIMIT_TIME / 2, 10_000), 10_000_000);
        assert_eq!(limit(LOW_LIMIT_TIME, 50), HIGH_LIMIT);
    }
}
