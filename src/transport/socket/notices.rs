//! Notices: datagrams beside QUIC that explain why a node does not respond.
//!
//! The last 16 bytes of a notice are a nonce of 8 bytes, [`MAGIC`] and the kind. To a node that does not know notices,
//! it is a QUIC packet with an invalid connection id, and is dropped.
//!
//! Notices are not authenticated, so none of them ends a connection. A notice ends a dial only if it repeats the first
//! bytes of its connection id, which QUIC also accepts as proof for a rejection. No response is larger than its request,
//! and no response draws another one.

#[cfg(feature = "internals")]
pub(crate) mod fuzz;

use std::collections::{HashMap, HashSet};
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::batches;
use crate::transport::packets::canonical;
use crate::util::sync::lock;

const MAGIC: [u8; 7] = [0xd1, 0x57, 0x9e, 0x0b, 0x6c, 0xa3, 0x25];

/// Size of a notice without padding, in bytes.
const SMALL: usize = 32;

/// Size of a UDP payload that each path of QUIC must carry, in bytes (RFC 9000, section 14).
const LARGE: usize = 1200;

/// Number of small probes with which a path is tested. All but two must get a response, and none of the large ones, so
/// random loss rarely looks like a narrow path.
const PROBES: u32 = 8;

/// Maximum number of addresses whose [`Notice::Unrecognized`] waits to be handled.
const MAX_UNRECOGNIZED: usize = 64;

type Nonce = [u8; 8];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// Response to a packet whose connection id the node has not made: the sender may be connected to an earlier
    /// process.
    Unrecognized = 1,
    /// Response to the first packet of a dial: the node has left the cluster.
    Stopping = 2,
    /// Request for an echo of the same size.
    Probe = 3,
    Echo = 4,
}

impl Notice {
    pub(crate) fn encode(self, nonce: Nonce) -> [u8; 16] {
        let mut bytes = [self as u8; 16];
        bytes[..8].copy_from_slice(&nonce);
        bytes[8..15].copy_from_slice(&MAGIC);
        bytes
    }

    /// Returns the nonce and the kind of a notice. The kind is `None` if a later version has added it.
    fn decode(datagram: &[u8]) -> Option<(Nonce, Option<Self>)> {
        let (rest, [magic @ .., kind]) = datagram.split_last_chunk::<8>()?;
        let nonce = rest.last_chunk().filter(|_| *magic == MAGIC)?;
        let kinds = [Self::Unrecognized, Self::Stopping, Self::Probe, Self::Echo];
        Some((*nonce, kinds.into_iter().find(|known| *known as u8 == *kind)))
    }
}

/// Notices that one dial has received.
#[derive(Clone, Copy, Debug, Default)]
struct Received {
    is_stopping: bool,
    small_echoes: u32,
    has_large_echo: bool,
    /// Sender of the last small echo.
    source: Option<SocketAddr>,
}

/// State of the notices of one socket.
#[derive(Debug)]
pub(crate) struct Notices {
    /// quinn owns the socket, and decides when its port is free.
    socket: Weak<dyn AsyncUdpSocket>,
    is_stopping: AtomicBool,
    dials: Mutex<HashMap<Nonce, watch::Sender<Received>>>,
    unrecognized: Mutex<HashSet<SocketAddr>>,
    has_unrecognized: Notify,
}

impl Notices {
    /// Handles the notices of a socket. Also returns the socket for quinn, which receives all other datagrams.
    pub(crate) fn wrap(inner: Arc<dyn AsyncUdpSocket>) -> (Arc<Self>, Arc<dyn AsyncUdpSocket>) {
        let (is_stopping, dials, unrecognized, has_unrecognized) = Default::default();
        let notices =
            Arc::new(Self { socket: Arc::downgrade(&inner), is_stopping, dials, unrecognized, has_unrecognized });
        (notices.clone(), Arc::new(Socket { inner, notices }))
    }

    /// Responds to all further dials with [`Notice::Stopping`].
    pub(crate) fn announce_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Waits for [`Notice::Unrecognized`], and returns its senders.
    pub(crate) async fn unrecognized(&self) -> HashSet<SocketAddr> {
        self.has_unrecognized.notified().await;
        std::mem::take(&mut lock(&self.unrecognized))
    }

    /// Collects the notices for a dial whose first connection id begins with `nonce`.
    pub(crate) fn listen(&self, nonce: Nonce) -> DialNotices<'_> {
        let (sender, received) = watch::channel(Received::default());
        lock(&self.dials).insert(nonce, sender);
        DialNotices { notices: self, nonce, received }
    }

    /// Sends a notice of `size` bytes. It is lost if the socket is not writable.
    fn send(&self, notice: Notice, nonce: Nonce, size: usize, to: &RecvMeta) {
        let mut contents = vec![0; size - 16];
        // The first byte of a QUIC packet with a short header.
        contents[0] = 0x40;
        contents.extend(notice.encode(nonce));
        let transmit =
            Transmit { destination: to.addr, ecn: None, contents: &contents, segment_size: None, src_ip: to.dst_ip };
        let _ = self.socket.upgrade().map(|socket| socket.try_send(&transmit));
    }

    fn on_datagram(&self, datagram: &mut [u8], from: &RecvMeta) {
        let size = datagram.len();
        let Some((nonce, notice)) = Notice::decode(datagram) else {
            // An Initial packet has the first byte of its connection id at offset 6 (RFC 9000, section 17.2.2).
            if size >= LARGE
                && datagram[0] & 0xb0 == 0x80
                && self.is_stopping.load(Ordering::Relaxed)
                && let Some(nonce) = datagram[6..].first_chunk()
            {
                self.send(Notice::Stopping, *nonce, SMALL, from);
            }
            return;
        };
        // quinn must not respond to it.
        datagram.fill(0);
        let record = |change: &dyn Fn(&mut Received)| {
            if let Some(dial) = lock(&self.dials).get(&nonce) {
                dial.send_modify(change);
            }
        };
        match notice {
            Some(Notice::Unrecognized) => {
                let mut senders = lock(&self.unrecognized);
                if senders.len() < MAX_UNRECOGNIZED {
                    senders.insert(SocketAddr::new(from.addr.ip().to_canonical(), from.addr.port()));
                    self.has_unrecognized.notify_one();
                }
            }
            Some(Notice::Stopping) => record(&|received| received.is_stopping = true),
            Some(Notice::Probe) if matches!(size, SMALL | LARGE) => self.send(Notice::Echo, nonce, size, from),
            Some(Notice::Echo) if size == LARGE => record(&|received| received.has_large_echo = true),
            Some(Notice::Echo) => record(&|received| {
                received.small_echoes = received.small_echoes.saturating_add(1);
                received.source = Some(canonical(from.addr));
            }),
            Some(Notice::Probe) | None => {}
        }
    }
}

/// The notices for one dial.
pub(crate) struct DialNotices<'a> {
    notices: &'a Notices,
    nonce: Nonce,
    received: watch::Receiver<Received>,
}

impl DialNotices<'_> {
    pub(crate) fn is_stopping(&self) -> bool {
        self.received.borrow().is_stopping
    }

    /// Returns the address from which the probes of [`is_path_narrow`](Self::is_path_narrow) have returned.
    pub(crate) fn source(&self) -> Option<SocketAddr> {
        self.received.borrow().source
    }

    /// Waits for [`Notice::Stopping`].
    pub(crate) async fn stopping(&self) {
        // The sender lives as long as this value.
        let _ = self.received.clone().wait_for(|received| received.is_stopping).await;
    }

    fn destination(&self, mut addr: SocketAddr) -> RecvMeta {
        let own = self.notices.socket.upgrade().and_then(|socket| socket.local_addr().ok());
        if let (SocketAddr::V4(peer), Some(SocketAddr::V6(_))) = (addr, own) {
            addr.set_ip(peer.ip().to_ipv6_mapped().into());
        }
        RecvMeta { addr, ..RecvMeta::default() }
    }

    /// Sends a small probe.
    pub(crate) fn probe(&self, address: SocketAddr) {
        self.notices.send(Notice::Probe, self.nonce, SMALL, &self.destination(address));
    }

    /// Waits until a small probe has returned.
    pub(crate) async fn echoed(&self) {
        let _ = self.received.clone().wait_for(|received| received.small_echoes > 0).await;
    }

    /// Tests whether a probe returns within this time.
    pub(crate) async fn echoes_within(self, address: SocketAddr, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        self.probe(address);
        let echo = timeout_at(deadline, self.echoed()).await;
        echo.is_ok() && Instant::now() <= deadline
    }

    /// Tests whether the path carries small datagrams, but none of the size that QUIC needs. The probes start after a
    /// quarter of `limit`, so most dials send none, and the result is known before `limit`.
    pub(crate) async fn is_path_narrow(&self, address: SocketAddr, limit: Duration) -> bool {
        let to = self.destination(address);
        sleep(limit / 4).await;
        for round in 0..PROBES {
            let received = *self.received.borrow();
            if received.has_large_echo || round == PROBES / 2 && received.small_echoes == 0 {
                return false;
            }
            if received.small_echoes > 0 {
                self.notices.send(Notice::Probe, self.nonce, LARGE, &to);
            }
            self.notices.send(Notice::Probe, self.nonce, SMALL, &to);
            sleep(limit / (2 * PROBES)).await;
        }
        sleep(limit / PROBES).await;
        let received = *self.received.borrow();
        received.small_echoes >= PROBES - 2 && !received.has_large_echo
    }
}

impl Drop for DialNotices<'_> {
    fn drop(&mut self) {
        lock(&self.notices.dials).remove(&self.nonce);
    }
}

#[derive(Debug)]
struct Socket {
    inner: Arc<dyn AsyncUdpSocket>,
    notices: Arc<Notices>,
}

impl AsyncUdpSocket for Socket {
    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = ready!(self.inner.poll_recv(context, buffers, meta))?;
        for (buffer, meta) in buffers.iter_mut().zip(&*meta).take(received) {
            buffer[..meta.len]
                .chunks_mut(meta.stride.max(1))
                .for_each(|datagram| self.notices.on_datagram(datagram, meta));
        }
        Poll::Ready(Ok(received))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        batches::send(&self.inner, transmit)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::identity::ResetKey;
    use crate::transport::Endpoint;
    use crate::transport::rogue::first_datagram;

    #[tokio::test(start_paused = true)]
    async fn only_probes_get_a_response_and_it_is_not_larger() {
        let network = crate::sim::Network::new(1);
        let (address, sender) = (([10, 0, 0, 1], 4370).into(), network.host([10, 0, 0, 2]));
        let host = network.host([10, 0, 0, 1]);
        let _endpoint = Endpoint::bind((&host).into(), address, ResetKey::random(), &Config::default()).unwrap();
        for (kind, size) in (0..=5).flat_map(|kind| [16, 17, SMALL, 100, LARGE].map(|size| (kind, size))) {
            let mut request = [&vec![0x41; size - 16][..], &Notice::Probe.encode([7; 8])].concat();
            request[size - 1] = kind;
            let response = first_datagram(&sender, 9, Some((address, &request)));
            let response = tokio::time::timeout(Duration::from_secs(1), response).await.ok();
            let is_probe = kind == Notice::Probe as u8 && matches!(size, SMALL | LARGE);
            let response = response.map(|response| (response.len(), Notice::decode(&response)));
            assert_eq!(response, is_probe.then_some((size, Some(([7; 8], Some(Notice::Echo))))), "{kind}, {size}");
        }
    }
}
