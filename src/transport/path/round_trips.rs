//! Round-trip times of gracefully closed connections, for the next handshake with the same address.
//!
//! Without an estimate, QUIC repeats a lost handshake packet after 1 s and after 3 s (RFC 9002, section 6.2.2). A few
//! lost packets then exceed `connect_timeout`, and the failed dial ends a session that an open connection would have kept.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use crate::id::NodeId;
use crate::transport::packets::canonical;
use crate::util::sync::lock;

/// Lowest estimate. A handshake also takes the CPU time of the peer.
const MIN_ESTIMATE: Duration = Duration::from_millis(20);

/// Highest estimate. It allows five attempts within 5 s. Packets are repeated in vain only on paths above 300 ms.
const MAX_ESTIMATE: Duration = Duration::from_millis(100);

/// Maximum number of remembered addresses.
const MAX_ADDRESSES: usize = 16 * 1024;

#[derive(Debug, Default)]
pub(crate) struct RoundTrips(Mutex<BTreeMap<SocketAddr, (NodeId, Duration)>>);

impl RoundTrips {
    pub(crate) fn record(&self, peer: &NodeId, address: SocketAddr, rtt: Duration) {
        let mut estimates = lock(&self.0);
        if estimates.len() == MAX_ADDRESSES && !estimates.contains_key(&canonical(address)) {
            estimates.pop_first();
        }
        estimates.insert(canonical(address), (peer.clone(), rtt.clamp(MIN_ESTIMATE, MAX_ESTIMATE)));
    }

    pub(crate) fn estimate(&self, address: SocketAddr) -> Option<Duration> {
        lock(&self.0).get(&canonical(address)).map(|(_, rtt)| *rtt)
    }

    /// Removes the estimate for a peer whose session has ended, so that dials of a dead host send few packets.
    pub(crate) fn forget(&self, peer: &NodeId) {
        lock(&self.0).retain(|_, (other, _)| other != peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer() -> NodeId {
        NodeId::new("a@10.0.0.1:1".parse().unwrap(), 1)
    }

    fn address(port: usize) -> SocketAddr {
        ([10, 0, 0, 1], port as u16).into()
    }

    #[test]
    fn estimates_are_clamped() {
        let round_trips = RoundTrips::default();
        for (measured, expected) in [(19, 20), (21, 21), (99, 99), (101, 100)] {
            round_trips.record(&peer(), "[::ffff:10.0.0.1]:1".parse().unwrap(), Duration::from_millis(measured));
            assert_eq!(round_trips.estimate(address(1)), Some(Duration::from_millis(expected)));
        }
        round_trips.forget(&peer());
        assert_eq!(round_trips.estimate(address(1)), None);
    }

    #[test]
    fn number_of_addresses_is_limited() {
        let round_trips = RoundTrips::default();
        for count in 1..=MAX_ADDRESSES + 1 {
            round_trips.record(&peer(), address(count), MIN_ESTIMATE);
            assert!(round_trips.estimate(address(count)).is_some());
            assert_eq!(lock(&round_trips.0).len(), count.min(MAX_ADDRESSES));
        }
    }
}
