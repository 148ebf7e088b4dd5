//! Congestion control: quinn's CUBIC (RFC 9438), with a [floor] and limits for its window.
//!
//! quinn reports acknowledgements and the MTU only to the controller, so it also passes them on.
//!
//! A short path loses few packets, so CUBIC raises its window until megabytes wait in the queues of the receiver. A
//! small call then waits behind them. The window therefore has a limit that depends on the delay of the path. Another
//! one [drains](drain) the long queue of a slow path, and a third keeps a [short queue](short_queue) for calls.

mod drain;
mod floor;
mod short_queue;
#[cfg(test)]
mod tests;
mod tolerance;

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;
use tokio::sync::Notify;

use self::drain::{Drain, Sample};
use self::floor::{Floor, RoundEnd};
use self::short_queue::ShortQueue;
use super::acks::{Ack, AckRate, Acks, SHORT_PATH, SPARSE_WINDOW_PACKETS};
use super::mtu::{ETHERNET_MTU, MAX_MTU, MtuRecorder};
use crate::config::CongestionControl;
use crate::util::budget::MemoryShare;
use crate::util::sync::lock;

/// Limit of the window within one machine, in bytes. It trades the rate of a transfer for the latency of calls, whose
/// p99 it halves (`--bench traffic`).
const LOCAL_LIMIT: u64 = 320 * 1024;

/// Limit of the window between hosts on a path without delay, in bytes.
const REMOTE_LIMIT: u64 = 1024 * 1024;

/// Rate that the limits allow on a path with delay, in bytes per microsecond. A local address may lead to a tunnel.
const MIN_RATE: u64 = 1000;

/// Limit of the growth in a round with a standing queue, as a share of the window. See HyStart++ (RFC 9406).
const QUEUE_GROWTH_DIVISOR: u64 = 8;

/// A window of more than [`SMALL_WINDOW_PACKETS`] grows to at most this multiple of the data of the last round. Slow start
/// needs that much. A slower start would leave most of a long path to a CUBIC flow for minutes.
const MAX_UNUSED: u64 = 4;
const SMALL_WINDOW_PACKETS: u64 = 512;

/// Minimum window with an MTU above Ethernet's, in packets. quinn-proto 0.11.19 never sends the close of
/// a connection whose window is full, and the peer then waits for its liveness timeout
/// (<https://github.com/quinn-rs/quinn/issues/2785>).
const MIN_LARGE_PACKETS: u64 = 4;

/// Round trip up to which [`SPARSE_WINDOW_PACKETS`] applies. On a slower path, that minimum would only fill a queue.
const MAX_SPARSE_RTT: Duration = Duration::from_millis(10);

/// Time after a short call for which the queue of the path stays short.
const CALL_MEMORY: Duration = Duration::from_secs(2);

/// Size of QUIC's send buffer, in windows. Data stays there until all earlier data of its stream is acknowledged,
/// which takes several round trips if packets and their repetitions are lost.
const BUFFER_WINDOWS: u64 = 3;
const LOSSY_BUFFER_WINDOWS: u64 = 8;

/// Size of QUIC's send buffer that each connection may use without a budget, in bytes.
pub(crate) const UNMETERED_BUFFER: u64 = 8 * 1024 * 1024;

/// Rules for the window of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Algorithm {
    /// For a peer on this machine.
    Local,
    Remote(CongestionControl),
}

/// State that one connection shares with its controllers. quinn builds a new controller if the IP address of the peer
/// changes.
#[derive(Debug)]
pub(crate) struct Congestion {
    algorithm: Algorithm,
    ack_rate: AckRate,
    mtus: Option<MtuRecorder>,
    pub(crate) acks: Mutex<Acks>,
    /// Notified by each loss while the path loses most of the data.
    pub(crate) lossy: Notify,
    /// Minimum round trip at the last loss on a long path in microseconds, or zero.
    lossy_rtt: AtomicU64,
    /// Whether a short call was written in the current round.
    pub(crate) has_call: AtomicBool,
    /// Whether the next packet may exceed the window.
    pub(crate) has_extra_packet: AtomicBool,
    buffer_size: AtomicU64,
    /// Budget for the send buffer beyond [`UNMETERED_BUFFER`]. The controller returns it when the buffer is empty.
    pub(crate) buffer_memory: Mutex<Option<MemoryShare>>,
}

impl Congestion {
    pub(crate) fn new(algorithm: Algorithm, ack_rate: AckRate, mtus: Option<MtuRecorder>) -> Arc<Self> {
        Arc::new(Self {
            algorithm,
            ack_rate,
            mtus,
            acks: Mutex::default(),
            lossy: Notify::new(),
            lossy_rtt: AtomicU64::new(0),
            has_call: AtomicBool::new(false),
            has_extra_packet: AtomicBool::new(false),
            buffer_size: AtomicU64::new(0),
            buffer_memory: Mutex::default(),
        })
    }

    /// Returns the minimum round trip of a long path that has lost a packet.
    pub(crate) fn lossy_rtt(&self) -> Option<Duration> {
        let micros = self.lossy_rtt.load(Ordering::Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    /// Returns the size of the send buffer that keeps the path full, in bytes.
    pub(crate) fn buffer_size(&self) -> u64 {
        self.buffer_size.load(Ordering::Relaxed)
    }
}

impl ControllerFactory for Congestion {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut cubic = CubicConfig::default();
        if self.algorithm == Algorithm::Local {
            // Leaves space for the close beside a probe of the MTU. The address may belong to a tunnel server, where a
            // larger first burst would delay the probes of membership on a slow path.
            cubic.initial_window(MIN_LARGE_PACKETS * u64::from(MAX_MTU));
        }
        Box::new(Cubic::new(Arc::new(cubic).build(now, mtu), self, now, mtu))
    }
}

/// All sizes are in bytes.
struct Cubic {
    cubic: Box<dyn Controller>,
    floor: Floor,
    drain: Drain,
    short_queue: ShortQueue,
    last_call: Option<Instant>,
    mtu: u16,
    /// Limit for the delay of the path.
    limit: u64,
    /// Limit for the growth in the current round.
    ceiling: u64,
    /// Acknowledged in the last round.
    delivered: u64,
    /// Sent and neither acknowledged nor lost. Until the next ACK frame, it includes packets that need no acknowledgement.
    in_flight: u64,
    /// Smoothed round trip.
    rtt: Duration,
    min_rtt: Duration,
    /// Last packet of the ACK frame that quinn is handling, and the minimum RTT.
    batch: Option<(Ack, Duration)>,
    /// Acknowledged by that frame.
    batch_size: u64,
    shared: Arc<Congestion>,
}

impl Cubic {
    fn new(cubic: Box<dyn Controller>, shared: Arc<Congestion>, now: Instant, mtu: u16) -> Self {
        let floor = Floor::new(cubic.initial_window(), mtu, now);
        let limit = LOCAL_LIMIT;
        let ceiling = u64::MAX;
        Self {
            cubic,
            floor,
            drain: Drain::default(),
            short_queue: ShortQueue::default(),
            last_call: None,
            mtu,
            limit,
            ceiling,
            delivered: 0,
            in_flight: 0,
            rtt: Duration::ZERO,
            min_rtt: Duration::ZERO,
            batch: None,
            batch_size: 0,
            shared,
        }
    }

    fn has_floor(&self) -> bool {
        self.shared.algorithm == Algorithm::Remote(CongestionControl::LossTolerant)
    }

    fn floor(&self) -> u64 {
        if self.has_floor() { self.floor.window() } else { 0 }
    }

    fn queue_limit(&self) -> u64 {
        self.drain.limit().min(self.short_queue.limit())
    }

    fn has_recent_call(&mut self, now: Instant) -> bool {
        if self.shared.has_call.swap(false, Ordering::Relaxed) {
            self.last_call = Some(now);
        }
        self.last_call.is_some_and(|last| now < last + CALL_MEMORY)
    }

    fn min_packets(&self) -> u64 {
        match self.shared.ack_rate {
            AckRate::Sparse if self.rtt <= MAX_SPARSE_RTT => SPARSE_WINDOW_PACKETS.into(),
            _ if self.mtu > ETHERNET_MTU => MIN_LARGE_PACKETS,
            _ => 0,
        }
    }

    fn update_limit(&mut self, min_rtt: Duration) {
        self.min_rtt = min_rtt;
        let limit = if self.shared.algorithm == Algorithm::Local { LOCAL_LIMIT } else { REMOTE_LIMIT };
        self.limit = limit.max(MIN_RATE.saturating_mul(min_rtt.as_micros() as u64));
    }

    fn end_round(&mut self, now: Instant) {
        let cubic = self.cubic.window();
        let RoundEnd { delivered, has_queue, least_rtt, duration } = self.floor.end_round(now, cubic);
        self.delivered = delivered;
        if let Some(mtus) = &self.shared.mtus {
            mtus.on_round();
        }
        if self.has_floor() {
            let mtu = u64::from(self.mtu);
            self.floor.limit_to(self.limit);
            let min_rtt = self.batch.map_or(least_rtt, |(_, min_rtt)| min_rtt);
            let window = cubic.max(self.floor());
            let sample = Sample { delivered, least_rtt, min_rtt, window, mtu };
            self.drain.end_round(sample, now);
            // On a short path, the delays of busy nodes would look like a queue.
            let has_calls = min_rtt > SHORT_PATH && self.has_recent_call(now);
            self.short_queue.end_round(sample, duration, has_calls);
            // quinn also raises a window that flow control keeps the sender from using.
            self.ceiling = match has_queue {
                true => (cubic + (cubic / QUEUE_GROWTH_DIVISOR).max(2 * mtu)).min(2 * delivered),
                false => (MAX_UNUSED * delivered).max(SMALL_WINDOW_PACKETS * mtu),
            };
        }
    }

    fn buffer_size(&self) -> u64 {
        let windows = if self.floor() > 2 * self.cubic.window() { LOSSY_BUFFER_WINDOWS } else { BUFFER_WINDOWS };
        // A window stays large when it is not used. The buffer shrinks, but leaves space for the rate to rise.
        (windows * self.window()).min(UNMETERED_BUFFER.max(windows * 4 * self.delivered))
    }
}

// A method that a later quinn adds must reach CUBIC too.
#[deny(clippy::missing_trait_methods)]
impl Controller for Cubic {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
        self.in_flight += bytes;
        self.shared.has_extra_packet.store(false, Ordering::Relaxed);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.rtt = rtt.get();
        let newest = self.batch.map_or(sent, |(ack, _)| ack.sent.max(sent));
        self.batch = Some((Ack { sent: newest, received: now, rtt: rtt.get() }, rtt.min()));
        self.batch_size += bytes;
        // The window of CUBIC is in use if a sender has passed it, with the help of the floor.
        let is_unused = app_limited && !(self.has_floor() && self.delivered >= self.cubic.window());
        // A window that grew beyond the limit would not react to losses.
        let is_limited = is_unused || self.cubic.window() >= self.limit.min(self.ceiling).min(self.queue_limit());
        self.cubic.on_ack(now, sent, bytes, is_limited, rtt);
        if self.floor.on_ack(now, sent, bytes) {
            self.end_round(now);
        }
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest);
        self.in_flight = in_flight;
        match self.batch.take() {
            Some((ack, min_rtt)) => {
                let mut acks = lock(&self.shared.acks);
                acks.on_ack(ack, in_flight);
                acks.losses.on_acknowledged(std::mem::take(&mut self.batch_size), in_flight);
                drop(acks);
                self.floor.on_ack_frame(now.saturating_duration_since(ack.sent));
                self.update_limit(min_rtt);
            }
            None if in_flight == 0 => lock(&self.shared.acks).on_nothing_in_flight(),
            None => {}
        }
        if in_flight == 0 && app_limited {
            self.delivered = 0;
            if let Some(memory) = &mut *lock(&self.shared.buffer_memory) {
                memory.shrink_to(0);
            }
        }
        self.shared.buffer_size.store(self.buffer_size(), Ordering::Relaxed);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        self.in_flight = self.in_flight.saturating_sub(lost_bytes);
        self.floor.on_congestion(now, sent, lost_bytes);
        if is_persistent {
            self.floor.limit_to(2 * u64::from(self.mtu));
        }
        if self.min_rtt > SHORT_PATH {
            self.shared.lossy_rtt.store(self.min_rtt.as_micros() as u64, Ordering::Relaxed);
        }
        let losses = &mut lock(&self.shared.acks).losses;
        losses.on_lost(lost_bytes, now);
        if losses.duration().is_some() {
            self.shared.lossy.notify_one();
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
        self.floor.set_mtu(mtu);
        self.mtu = mtu;
        if let Some(mtus) = &self.shared.mtus {
            mtus.record(mtu);
        }
    }

    fn window(&self) -> u64 {
        let minimum = self.min_packets() * u64::from(self.mtu);
        let window = self.cubic.window().max(self.floor()).min(self.queue_limit()).max(minimum).min(self.limit);
        if self.shared.has_extra_packet.load(Ordering::Relaxed) {
            // quinn sends a packet only if the data in flight then stays below the window.
            return window.max(self.in_flight + u64::from(self.mtu) + 1);
        }
        window
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.cubic.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), shared: self.shared.clone(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
