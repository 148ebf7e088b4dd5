//! Response times of peers, which extend the time limits of requests to them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::id::NodeId;

/// A limit grows by this multiple of the response time. A claim takes up to two round trips, and queues vary.
const DELAY_FACTOR: u32 = 3;

/// Time for which a slow response counts. It may be due to a pause of the peer.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(60);

/// Has an entry for each peer with a session that has been slow.
#[derive(Debug)]
pub(super) struct Delays {
    /// The configured limits cover shorter response times.
    min_delay: Duration,
    max_allowance: Duration,
    peers: HashMap<NodeId, PeerDelay>,
}

#[derive(Debug, Default)]
struct PeerDelay {
    /// Measured at the start of the last connection.
    round_trip: Duration,
    /// Duration and end of the last request.
    sample: Option<(Duration, Instant)>,
    /// Number and start of a request that has timed out.
    overdue: Option<(u64, Instant)>,
}

impl Delays {
    /// No limit exceeds `grant_timeout`, because the votes for a later grant would have expired.
    pub(super) fn new(arbiter_timeout: Duration, grant_timeout: Duration) -> Self {
        let max_allowance = grant_timeout.saturating_sub(arbiter_timeout);
        Self { min_delay: arbiter_timeout / 4, max_allowance, peers: HashMap::new() }
    }

    /// Returns the time that a peer gets in addition to a configured limit.
    pub(super) fn allowance(&self, peer: &NodeId, now: Instant) -> Duration {
        let Some(peer) = self.peers.get(peer) else { return Duration::ZERO };
        let sample = peer.sample.filter(|(_, end)| now < *end + SAMPLE_LIFETIME);
        match sample.map_or(peer.round_trip, |(time, _)| time) {
            delay if delay < self.min_delay => Duration::ZERO,
            delay => delay.saturating_mul(DELAY_FACTOR).min(self.max_allowance),
        }
    }

    pub(super) fn on_connection(&mut self, peer: &NodeId, round_trip: Duration) {
        if let Some(peer) = self.entry(peer, round_trip) {
            peer.round_trip = round_trip;
        }
    }

    pub(super) fn on_response(&mut self, peer: &NodeId, sent: Instant, now: Instant) {
        let time = now.saturating_duration_since(sent);
        if let Some(peer) = self.entry(peer, time) {
            peer.sample = Some((time, now));
            peer.overdue = None;
        }
    }

    /// Keeps an earlier request while its response may still come, because that arrives first.
    pub(super) fn on_timeout(&mut self, peer: &NodeId, number: u64, sent: Instant) {
        let overdue = &mut self.peers.entry(peer.clone()).or_default().overdue;
        overdue.take_if(|(_, earlier)| *earlier + self.max_allowance < sent);
        overdue.get_or_insert((number, sent));
    }

    pub(super) fn on_late_response(&mut self, peer: &NodeId, number: u64, now: Instant) {
        let overdue = self.peers.get(peer).and_then(|peer| peer.overdue);
        if let Some((_, sent)) = overdue.filter(|(overdue, _)| *overdue == number) {
            self.on_response(peer, sent, now);
        }
    }

    pub(super) fn on_session_end(&mut self, peer: &NodeId) {
        self.peers.remove(peer);
    }

    fn entry(&mut self, peer: &NodeId, delay: Duration) -> Option<&mut PeerDelay> {
        if delay < self.min_delay {
            self.peers.get_mut(peer)
        } else {
            Some(self.peers.entry(peer.clone()).or_default())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn start() -> (Delays, NodeId, Instant) {
        (Delays::new(SECOND, 10 * SECOND), NodeId::new("b@h:1".parse().unwrap(), 1), Instant::now())
    }

    #[test]
    fn allowance_follows_a_long_round_trip_up_to_the_grant_timeout() {
        let (mut delays, peer, now) = start();
        for (round_trip, allowance) in [(249, 0), (250, 750), (2999, 8997), (u64::MAX, 9000), (1, 0)] {
            delays.on_connection(&peer, Duration::from_millis(round_trip));
            assert_eq!(delays.allowance(&peer, now).as_millis(), allowance);
        }
    }

    #[test]
    fn late_response_counts_for_a_minute_or_until_a_fast_one() {
        let (mut delays, peer, sent) = start();
        let now = sent + 2 * SECOND;
        delays.on_timeout(&peer, 1, sent);
        delays.on_timeout(&peer, 2, sent + SECOND);
        assert_eq!(delays.allowance(&peer, now), Duration::ZERO);
        delays.on_late_response(&peer, 1, now);
        assert_eq!(delays.allowance(&peer, now + 59 * SECOND), 6 * SECOND);
        assert_eq!(delays.allowance(&peer, now + 60 * SECOND), Duration::ZERO);
        delays.on_response(&peer, now, now);
        assert_eq!(delays.allowance(&peer, now), Duration::ZERO);
    }
}
