//! Time of the last acknowledgement. quinn reports acknowledged packets only to the congestion controller. Its statistics
//! count ACK frames, which a peer repeats even if it receives nothing.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// Returns the time at which the acknowledgement of the newest delivered packet was due, if the connection uses
/// [`AckTimingCubic`].
///
/// An acknowledgement can arrive much later, after an outage. It then shows only that the path worked before the outage.
pub(super) fn last_acknowledgement(connection: &quinn::Connection) -> Option<Instant> {
    connection.congestion_state().into_any().downcast::<AckTimer>().ok()?.acknowledged
}

/// The default congestion control of quinn, with the time of the last acknowledgement.
pub(crate) struct AckTimingCubic;

impl ControllerFactory for AckTimingCubic {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(AckTimer { cubic: Arc::new(CubicConfig::default()).build(now, mtu), acknowledged: None })
    }
}

struct AckTimer {
    cubic: Box<dyn Controller>,
    acknowledged: Option<Instant>,
}

impl Controller for AckTimer {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool, rtt: &RttEstimator) {
        self.acknowledged = self.acknowledged.max(Some(now.min(sent + rtt.get())));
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
        Box::new(Self { cubic: self.cubic.clone_box(), acknowledged: self.acknowledged })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
