//! Writes to a connection and their acknowledgements, which show whether its path works.
//!
//! quinn reports acknowledged packets only to the congestion controller. Its statistics count ACK frames, which a peer
//! repeats even if it receives nothing.

use std::time::{Duration, Instant};

use super::grade::Grade;
use super::losses::Losses;

/// Time without an acknowledgement after which a path without delay is stalled.
pub(crate) const MIN_STALL: Duration = Grade::Stalled.after(Duration::ZERO);

/// Longest round trip of a path with [`AckRate::Sparse`].
pub(crate) const SHORT_PATH: Duration = Duration::from_millis(2);

/// Number of packets that the peer acknowledges together with [`AckRate::Sparse`].
pub(super) const SPARSE_ACK_PACKETS: u32 = 11;

/// Minimum congestion window with [`AckRate::Sparse`], in packets. With fewer, a sender often waits for the timer of the peer
/// after a loss. More would overflow short queues.
pub(super) const SPARSE_WINDOW_PACKETS: u32 = 17;

/// Frequency of the packets that carry only an acknowledgement. quinn needs it before the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckRate {
    /// After two packets, as in RFC 9000.
    Standard,
    /// After [`SPARSE_ACK_PACKETS`], so that most acknowledgements travel with a response. Small calls gain about 6 %, and
    /// large ones lose 7 % at 100 Mbit/s with a queue of 28 kB. On a longer path, with 10 Mbit/s, 20 ms and 3 % loss, the goodput
    /// would fall from 78 to 64 %.
    Sparse,
}

/// State of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The path works. Without a further acknowledgement, it has another state at this time.
    WorksUntil(Instant),
    /// All writes were acknowledged some time ago. Only another write shows whether the path still works.
    Quiet,
    /// The path is broken, or the peer is paused or dead.
    Stalled,
}

/// Newest acknowledged packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ack {
    /// Time at which the packet was sent.
    pub(crate) sent: Instant,
    pub(crate) received: Instant,
    pub(crate) rtt: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Acks {
    newest: Option<Ack>,
    /// Times of the first and of the last write that no acknowledgement covers.
    unacknowledged: Option<(Instant, Instant)>,
    pinged: Option<Instant>,
    pub(crate) losses: Losses,
    /// Round trip of the present path without a queue of this connection.
    pub(crate) base_rtt: Option<Duration>,
}

impl Acks {
    /// Records that QUIC has accepted data. `began` is a time before it could send the data.
    pub(crate) fn on_write(&mut self, began: Instant) {
        if self.newest.is_none_or(|ack| ack.sent <= began) {
            let (first, last) = self.unacknowledged.unwrap_or((began, began));
            self.unacknowledged = Some((first, last.max(began)));
        }
    }

    /// `in_flight` are the bytes that still wait for an acknowledgement. They count as a write, because QUIC can send the
    /// data of a transfer long after it has accepted it.
    pub(crate) fn on_ack(&mut self, ack: Ack, in_flight: u64) {
        let sent = self.newest.map_or(ack.sent, |newest| newest.sent.max(ack.sent));
        self.newest = Some(Ack { sent, ..ack });
        if in_flight > 0 {
            self.unacknowledged.get_or_insert((sent, sent));
        } else {
            self.unacknowledged.take_if(|(_, last)| *last <= sent);
        }
    }

    /// Records that no packet waits for an acknowledgement. quinn reports no [`Ack`] while it validates a new address.
    pub(crate) fn on_nothing_in_flight(&mut self) {
        self.unacknowledged = None;
    }

    pub(crate) fn delivery(&self, now: Instant) -> Delivery {
        let Some(ack) = self.newest else { return Delivery::Quiet };
        let since = self.unacknowledged.map_or(ack.received, |(first, _)| first.max(ack.received));
        let until = since + Grade::Stalled.after(ack.rtt);
        match self.unacknowledged {
            _ if now < until => Delivery::WorksUntil(until),
            Some(_) => Delivery::Stalled,
            None => Delivery::Quiet,
        }
    }

    /// Returns the time since which a write waits, and nothing was acknowledged.
    pub(crate) fn silent_since(&self) -> Option<Instant> {
        let (first, _) = self.unacknowledged?;
        Some(self.newest.map_or(first, |ack| first.max(ack.received)))
    }

    /// Returns the time at which the next acknowledgement is expected, if a write waits for one.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let (first, _) = self.unacknowledged?;
        Some(first.max(self.last_due()?) + self.newest?.rtt)
    }

    /// Returns the arrival of the last acknowledgement, if its packet has taken at least this time.
    pub(crate) fn last_delayed(&self, delay: Duration) -> Option<Instant> {
        self.newest.filter(|ack| ack.sent + delay <= ack.received).map(|ack| ack.received)
    }

    /// Returns `true` once in [`MIN_STALL`], so that all waiting calls together send one ping.
    pub(crate) fn claim_ping(&mut self, now: Instant) -> bool {
        let is_due = self.pinged.is_none_or(|pinged| pinged + MIN_STALL <= now);
        if is_due {
            self.pinged = Some(now);
        }
        is_due
    }

    /// Returns the time at which the acknowledgement of the newest delivered packet was due.
    ///
    /// An acknowledgement can arrive much later, after an outage. It then shows only that the path worked before the
    /// outage.
    pub(crate) fn last_due(&self) -> Option<Instant> {
        self.newest.map(|ack| ack.received.min(ack.sent + ack.rtt))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A path with a round trip of 5 ms, which stalls after 90 ms.
    fn path() -> (Acks, impl Fn(u64) -> Instant, impl Fn(u64, u64) -> Ack) {
        let start = Instant::now();
        let at = move |millis| start + Duration::from_millis(millis);
        let ack = move |sent, received| Ack { sent: at(sent), received: at(received), rtt: Duration::from_millis(5) };
        let mut acks = Acks::default();
        acks.on_ack(ack(0, 5), 0);
        (acks, at, ack)
    }

    #[test]
    fn path_stalls_after_its_oldest_unacknowledged_write() {
        let (mut acks, at, ack) = path();
        assert_eq!(acks.delivery(at(1000)), Delivery::Quiet);
        acks.on_write(at(1000));
        acks.on_write(at(1080));
        assert_eq!([1089, 1090].map(|now| acks.delivery(at(now))), [Delivery::WorksUntil(at(1090)), Delivery::Stalled]);
        acks.on_ack(ack(1080, 1400), 0);
        assert_eq!([1400, 1490].map(|now| acks.delivery(at(now))), [Delivery::WorksUntil(at(1490)), Delivery::Quiet]);
    }

    #[test]
    fn acknowledgement_of_an_older_write_only_delays_the_stall() {
        let (mut acks, at, ack) = path();
        acks.on_write(at(1000));
        acks.on_write(at(1003));
        acks.on_ack(ack(1000, 1005), 0);
        assert_eq!([1094, 1095].map(|now| acks.delivery(at(now))), [Delivery::WorksUntil(at(1095)), Delivery::Stalled]);
    }

    #[test]
    fn path_stalls_if_the_rest_of_a_long_write_is_not_acknowledged() {
        let (mut acks, at, ack) = path();
        acks.on_ack(ack(1500, 1505), 1200);
        assert_eq!(acks.next_due(), Some(at(1510)));
        assert_eq!(acks.delivery(at(1595)), Delivery::Stalled);
    }

    #[test]
    fn acknowledgement_from_before_an_outage_does_not_postpone_the_next_one() {
        let (mut acks, at, ack) = path();
        acks.on_ack(ack(1000, 3000), 1200);
        assert_eq!(acks.next_due(), Some(at(1010)));
    }

    #[test]
    fn write_that_is_recorded_after_its_acknowledgement_causes_no_stall() {
        let (mut acks, at, ack) = path();
        acks.on_ack(ack(1001, 1006), 0);
        acks.on_write(at(1000));
        assert_eq!(acks.delivery(at(2000)), Delivery::Quiet);
    }
}
