//! Counting of acknowledged packets. quinn reports them only to the congestion controller. Its statistics count ACK
//! frames, which a peer repeats even if it receives nothing.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// Returns the number of packets that the peer has acknowledged, if the connection uses [`CountingCubic`].
pub(super) fn acknowledged_packets(connection: &quinn::Connection) -> u64 {
    connection.congestion_state().into_any().downcast::<Counter>().map_or(0, |counter| counter.packets)
}

/// The default congestion control of quinn, with a count of acknowledged packets.
pub(crate) struct CountingCubic;

impl ControllerFactory for CountingCubic {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Counter { cubic: Arc::new(CubicConfig::default()).build(now, mtu), packets: 0 })
    }
}

struct Counter {
    cubic: Box<dyn Controller>,
    packets: u64,
}

impl Controller for Counter {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool, rtt: &RttEstimator) {
        self.packets += 1;
        self.cubic.on_ack(now, sent, bytes, is_app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), packets: self.packets })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
