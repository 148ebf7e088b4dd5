//! Reports of closed ports.
//!
//! A host responds to a datagram for a closed port with the ICMP message "port unreachable", which quotes the start of
//! the datagram. Linux sends each host a burst of six such reports, and then one per second. The packets of a busy
//! connection draw all of them, so the reports for the socket of the endpoint are the only reliable ones.
//!
//! Anyone can forge a report. It counts only if it quotes bytes that a sender off the path cannot guess: the connection
//! id of a packet that was sent to this address, or the secret of a check (RFC 8085, section 5.2).

#![cfg_attr(not(any(target_os = "linux", feature = "sim")), allow(dead_code, reason = "no socket passes on reports"))]

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;
use tokio::sync::Notify;

use crate::util::sync::lock;

/// Size of a check, in bytes: a zero and a secret. Nodes drop it without a response, because it is too short for QUIC.
pub(crate) const CHECK_LEN: usize = 5;

/// Number of bytes at the start of a datagram that a report must quote: the first byte and the connection id.
pub(crate) const QUOTE_LEN: usize = 9;

/// Number of fingerprints of sent datagrams. A collision loses only the reports that are in flight.
const FINGERPRINTS: usize = 1024;

/// Maximum number of reports that wait for the node task.
const MAX_WAITING: usize = 256;

/// The valid reports for one socket.
pub(crate) struct Reports {
    key: RandomState,
    sent: Box<[AtomicU64]>,
    /// All fingerprints, on an in-memory network. Collisions in `sent` depend on secrets, so a run would not repeat.
    all_sent: Option<Mutex<HashSet<u64>>>,
    waiting: Mutex<Vec<SocketAddr>>,
    has_waiting: Notify,
}

impl Reports {
    pub(crate) fn new() -> Arc<Self> {
        Self::with(None)
    }

    /// Like [`new`](Self::new), but it forgets no datagram.
    #[cfg(feature = "sim")]
    pub(crate) fn exact() -> Arc<Self> {
        Self::with(Some(Mutex::default()))
    }

    fn with(all_sent: Option<Mutex<HashSet<u64>>>) -> Arc<Self> {
        let sent = (0..FINGERPRINTS).map(|_| AtomicU64::new(0)).collect();
        Arc::new(Self {
            key: RandomState::new(),
            sent,
            all_sent,
            waiting: Mutex::default(),
            has_waiting: Notify::new(),
        })
    }

    /// Records a datagram before it is sent.
    pub(crate) fn on_send(&self, transmit: &Transmit<'_>) {
        // Most datagrams write nothing, so threads do not compete for the cache line.
        if let Some((slot, fingerprint)) = self.fingerprint(transmit.destination, transmit.contents)
            && slot.load(Ordering::Relaxed) != fingerprint
        {
            slot.store(fingerprint, Ordering::Relaxed);
            if let Some(all_sent) = &self.all_sent {
                lock(all_sent).insert(fingerprint);
            }
        }
    }

    /// Handles the report that a datagram which began with `quote` has found the port of `address` closed.
    pub(crate) fn on_report(&self, address: SocketAddr, quote: &[u8]) {
        let Some((slot, quoted)) = self.fingerprint(address, quote) else { return };
        let was_sent = match &self.all_sent {
            Some(all_sent) => lock(all_sent).contains(&quoted),
            None => slot.load(Ordering::Relaxed) == quoted,
        };
        if was_sent {
            let mut waiting = lock(&self.waiting);
            if waiting.len() < MAX_WAITING {
                waiting.push(canonical(address));
                self.has_waiting.notify_one();
            }
        }
    }

    /// Waits for reports, and returns the address of each. Cancel safe.
    pub(crate) async fn take(&self) -> Vec<SocketAddr> {
        self.has_waiting.notified().await;
        std::mem::take(&mut lock(&self.waiting))
    }

    /// Returns `None` if others can guess the datagram. The sender of a first packet chooses the id in the long header
    /// of the response, and notices begin with zeros.
    fn fingerprint(&self, address: SocketAddr, datagram: &[u8]) -> Option<(&AtomicU64, u64)> {
        let (first, rest) = datagram[..datagram.len().min(QUOTE_LEN)].split_first()?;
        let id = rest.iter().rev().fold(0, |id, byte| id << 8 | u64::from(*byte));
        let fingerprint = (first & 0x80 == 0 && id != 0).then(|| self.key.hash_one((canonical(address), id)))?;
        Some((&self.sent[fingerprint as usize % FINGERPRINTS], fingerprint))
    }

    /// Returns the check for an address. Its secret reveals nothing about the checks for other addresses.
    fn check(&self, address: SocketAddr) -> [u8; CHECK_LEN] {
        let [a, b, c, d, ..] = self.key.hash_one(address).to_le_bytes();
        [0, a, b, c, d]
    }
}

impl std::fmt::Debug for Reports {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reports")
    }
}

/// Returns an address as connections return it. IPv6 sockets write IPv4 addresses in mapped form.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Sender of checks and receiver of reports. It does not keep the socket open.
#[derive(Clone, Debug)]
pub(crate) struct PortChecker {
    pub(crate) reports: Arc<Reports>,
    pub(crate) socket: Weak<dyn AsyncUdpSocket>,
}

impl PortChecker {
    /// Sends a datagram that draws a report if the port is closed. It is lost if the socket is not writable.
    pub(crate) fn check(&self, destination: SocketAddr) {
        let contents = &self.reports.check(destination);
        let transmit = Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None };
        let _ = self.socket.upgrade().map(|socket| socket.try_send(&transmit));
    }

    /// Waits for reports, and returns the address of each. Cancel safe.
    pub(crate) async fn closed(&self) -> Vec<SocketAddr> {
        self.reports.take().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: &[u8] = b"\x40connection id and payload";

    fn address(port: u16) -> SocketAddr {
        ([10, 0, 0, 1], port).into()
    }

    fn after_send(contents: &[u8]) -> Arc<Reports> {
        let reports = Reports::new();
        reports.on_send(&Transmit { destination: address(1), ecn: None, contents, segment_size: None, src_ip: None });
        reports
    }

    fn is_accepted(sent: &[u8], address: SocketAddr, quote: &[u8]) -> bool {
        let reports = after_send(sent);
        reports.on_report(address, quote);
        !lock(&reports.waiting).is_empty()
    }

    #[test]
    fn report_must_quote_a_datagram_that_was_sent_to_its_address() {
        assert!(is_accepted(PACKET, address(1), PACKET) && is_accepted(PACKET, address(1), &PACKET[..QUOTE_LEN]));
        assert!(is_accepted(PACKET, "[::ffff:10.0.0.1]:1".parse().unwrap(), PACKET));
        assert!(!is_accepted(PACKET, address(2), PACKET) && !is_accepted(PACKET, ([10, 0, 0, 2], 1).into(), PACKET));
        assert!((0..QUOTE_LEN).all(|len| !is_accepted(PACKET, address(1), &PACKET[..len])));
        for index in 1..QUOTE_LEN {
            let mut quote = PACKET.to_vec();
            quote[index] ^= 1;
            assert!(!is_accepted(PACKET, address(1), &quote), "{index}");
        }
    }

    #[test]
    fn report_about_a_predictable_datagram_is_ignored() {
        for datagram in [&b"\xc0\0\0\0\x01\x08chosen id"[..], b"\x40\0\0\0\0\0\0\0\0notice"] {
            assert!(!is_accepted(datagram, address(1), datagram));
        }
    }

    #[test]
    fn secret_of_a_check_depends_on_the_endpoint_and_the_address() {
        let (one, other) = (Reports::new(), Reports::new());
        assert!(one.check(address(1)) != one.check(address(2)) && one.check(address(1)) != other.check(address(1)));
    }

    #[test]
    fn waiting_reports_are_limited() {
        let reports = after_send(PACKET);
        (0..2 * MAX_WAITING).for_each(|_| reports.on_report(address(1), PACKET));
        assert_eq!(lock(&reports.waiting).len(), MAX_WAITING);
    }
}
