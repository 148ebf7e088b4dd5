//! UDP socket for Linux. Unlike the socket of quinn, it also receives the reports of closed ports.

mod errors;

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};

use nix::errno::Errno;
use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::ports::Reports;
use crate::transport::path::faults::PathFaults;
use crate::util::handoff;
use crate::util::sync::lock;

/// Maximum number of attempts to send a datagram. An ICMP message about any earlier datagram fails one attempt.
const SEND_ATTEMPTS: usize = 4;

/// Size of a read up to which the task of the endpoint also runs the connections, in bytes. More work is worth the wake-up of
/// another thread.
const MAX_DIRECT_READ: usize = 32 * 1024;

#[derive(Debug)]
pub(crate) struct Socket {
    /// Registered only for reading. Otherwise each sent packet wakes a thread, when it leaves the send buffer.
    reader: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Maximum number of packets in a batch. The limit of `state` falls to 1 after any `EINVAL`, which a single
    /// destination can cause, for example with a blackhole route.
    max_segments: AtomicUsize,
    reports: Arc<Reports>,
    faults: Arc<PathFaults>,
    /// Whether a send has failed because the buffer was full.
    is_full: AtomicBool,
    /// Duplicate of the socket, which the waiting connections share. One registration cannot serve all waits: after an
    /// ICMP message, tokio reports it as writable forever.
    writer: Mutex<Weak<tokio::net::UdpSocket>>,
}

impl Socket {
    /// A task must run [`Socket::watch_errors`].
    pub(crate) fn new(socket: UdpSocket, reports: Arc<Reports>, faults: Arc<PathFaults>) -> io::Result<Self> {
        errors::enable(&socket);
        let state = UdpSocketState::new((&socket).into())?;
        #[allow(deprecated, reason = "it is sound, because the socket owns its descriptor and is never replaced")]
        let reader = AsyncFd::with_interest(socket, Interest::READABLE)?;
        let max_segments = AtomicUsize::new(state.max_gso_segments());
        Ok(Self {
            reader,
            state,
            max_segments,
            reports,
            faults,
            is_full: AtomicBool::new(false),
            writer: Mutex::default(),
        })
    }

    /// Keeps the error queue empty. Its entries do not wake the reader of the socket.
    pub(crate) async fn watch_errors(&self) {
        let read = |socket: &UdpSocket| {
            if errors::read(socket, &self.reports) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        };
        while self.reader.async_io(Interest::ERROR, read).await.is_ok() {
            tokio::task::yield_now().await;
        }
    }

    /// Sends a datagram. The only error is `WouldBlock`.
    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        for attempt in 1..=SEND_ATTEMPTS {
            match self.state.try_send((&self.reader).into(), transmit) {
                // The queue of the interface has dropped the datagram, which congestion control must notice.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => return Ok(()),
                Err(error) if may_lack_offload(&error) && transmit.segment_size.is_some() => {
                    return self.send_first_packet(transmit);
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    errors::read(&self.reader, &self.reports);
                    if attempt == SEND_ATTEMPTS {
                        self.record_failure(transmit, &error);
                    }
                }
                Err(error) => return Err(error),
                Ok(()) => {
                    self.faults.on_sent(transmit.destination);
                    break;
                }
            }
        }
        Ok(())
    }

    #[cold]
    fn record_failure(&self, transmit: &Transmit<'_>, error: &io::Error) {
        // Probes of the MTU may be too large, and a closed port concerns an earlier datagram.
        if matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EMSGSIZE | Errno::ECONNREFUSED)) {
            return;
        }
        if let Ok(bound) = self.reader.get_ref().local_addr() {
            self.faults.on_send_failed(transmit.src_ip.unwrap_or_else(|| bound.ip()), transmit.destination, error);
        }
    }

    /// Sends the first packet of a rejected batch, and ends segmentation offload if that works. QUIC repeats the others.
    fn send_first_packet(&self, batch: &Transmit<'_>) -> io::Result<()> {
        let contents = batch.segment_size.and_then(|size| batch.contents.get(..size)).unwrap_or(batch.contents);
        let packet = Transmit { contents, segment_size: None, ..*batch };
        if self.state.try_send((&self.reader).into(), &packet).is_err() {
            return self.send(&packet);
        }
        self.max_segments.store(1, Ordering::Relaxed);
        Ok(())
    }

    /// Waits for space in the send buffer.
    async fn writable(self: Arc<Self>) {
        // An error would end the connection. Without a free descriptor, the send is repeated later instead.
        match self.writer() {
            Ok(writer) => drop(writer.writable().await),
            Err(_) => tokio::time::sleep(std::time::Duration::from_millis(1)).await,
        }
        // The registration stays ready, so the next wait needs a new one.
        *lock(&self.writer) = Weak::new();
        self.is_full.store(false, Ordering::Relaxed);
    }

    fn writer(&self) -> io::Result<Arc<tokio::net::UdpSocket>> {
        let mut shared = lock(&self.writer);
        if let Some(writer) = shared.upgrade() {
            return Ok(writer);
        }
        let writer = Arc::new(tokio::net::UdpSocket::from_std(self.reader.as_fd().try_clone_to_owned()?.into())?);
        *shared = Arc::downgrade(&writer);
        Ok(writer)
    }
}

/// Returns whether a driver without segmentation offload can cause this error.
fn may_lack_offload(error: &io::Error) -> bool {
    matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EIO | Errno::EINVAL))
}

impl quinn::AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn quinn::UdpPoller>> {
        Box::pin(Poller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.reports.on_send(transmit);
        self.send(transmit).inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readiness = ready!(self.reader.poll_read_ready(context))?;
            // Errors concern earlier packets, and QUIC ignores them.
            let Ok(Ok(received)) = readiness.try_io(|socket| self.state.recv(socket.into(), buffers, meta)) else {
                continue;
            };
            // A batch ends early at an empty queue, or at an error that arrives during the call. That error and each
            // later datagram cause a new event, which this does not clear.
            if received < buffers.len().min(BATCH_SIZE) {
                readiness.clear_ready();
            }
            let size: usize = meta[..received].iter().map(|datagram| datagram.len).sum();
            handoff::set_direct(size <= MAX_DIRECT_READ);
            return Poll::Ready(Ok(received));
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.reader.get_ref().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.max_segments.load(Ordering::Relaxed)
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Lets one connection wait for space in the send buffer.
struct Poller {
    socket: Arc<Socket>,
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl quinn::UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, waiting } = self.get_mut();
        if socket.is_full.load(Ordering::Relaxed) {
            ready!(waiting.get_or_insert_with(|| Box::pin(socket.clone().writable())).as_mut().poll(context));
        }
        *waiting = None;
        Poll::Ready(Ok(()))
    }
}

impl std::fmt::Debug for Poller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Poller")
    }
}

#[cfg(test)]
mod tests;
