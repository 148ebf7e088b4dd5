//! Congestion control between nodes on one machine.
//!
//! Such a path loses no packets, so CUBIC (RFC 9438) raises its window until megabytes wait in the queues of the
//! receiver. A small call then waits behind them. This controller is CUBIC with an upper limit.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use super::LOOPBACK_MTU;

/// Limit of the window on a path without delay, in bytes.
const BASE_LIMIT: u64 = 320 * 1024;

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
        Box::new(LimitedCubic { cubic: Arc::new(cubic).build(now, mtu), limit: BASE_LIMIT })
    }
}

struct LimitedCubic {
    cubic: Box<dyn Controller>,
    limit: u64,
}

impl Controller for LimitedCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.limit = BASE_LIMIT.max(MIN_RATE.saturating_mul(rtt.min().as_micros() as u64));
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
        Box::new(Self { cubic: self.cubic.clone_box(), limit: self.limit })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
