//! UDP socket for Linux, with fewer system calls and wake-ups than the socket of quinn.
//!
//! tokio registers its sockets for reading and writing. Linux reports a UDP socket as writable after each sent packet,
//! which wakes an idle thread of the runtime. This socket is registered for writing only while its buffer is full.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::sync::lock;

/// Maximum number of buffers that one system call fills. Each one costs time even if it stays empty.
const MAX_BATCH: usize = 8;

#[derive(Debug)]
pub(super) struct Socket {
    reader: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Whether a send has failed because the buffer was full.
    is_full: AtomicBool,
    /// Duplicate of the socket that is registered for writing. The waiting connections share it.
    writer: Mutex<Weak<tokio::net::UdpSocket>>,
}

impl Socket {
    pub(super) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        #[allow(
            deprecated,
            reason = "unsound only if the descriptor is closed or replaced; `reader` owns and keeps it"
        )]
        let reader = AsyncFd::with_interest(socket, Interest::READABLE)?;
        Ok(Self { reader, state, is_full: AtomicBool::new(false), writer: Mutex::default() })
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
        let writer = Arc::new(tokio::net::UdpSocket::from_std(self.reader.get_ref().try_clone()?)?);
        *shared = Arc::downgrade(&writer);
        Ok(writer)
    }
}

impl quinn::AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn quinn::UdpPoller>> {
        Box::pin(Poller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // The only error is `WouldBlock`.
        self.state.send((&self.reader).into(), transmit).inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let batch = buffers.len().min(MAX_BATCH);
        let buffers = &mut buffers[..batch];
        loop {
            let mut readable = ready!(self.reader.poll_read_ready(context))?;
            // Errors concern earlier packets, and QUIC ignores them.
            if let Ok(Ok(received)) = readable.try_io(|socket| self.state.recv(socket.into(), buffers, meta)) {
                // After an incomplete batch the socket is empty. The next packet makes it ready again.
                if received < batch {
                    readable.clear_ready();
                }
                return Poll::Ready(Ok(received));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.reader.get_ref().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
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
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use quinn::AsyncUdpSocket;

    use super::*;

    fn bind() -> Arc<Socket> {
        Arc::new(Socket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap())
    }

    #[tokio::test]
    async fn bursts_of_any_length_are_received_completely() {
        let (socket, sender) = (bind(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let (mut bytes, mut meta) = ([[0; 16]; 32], [RecvMeta::default(); 32]);
        let mut buffers = bytes.each_mut().map(|bytes| IoSliceMut::new(bytes));
        for mut missing in 1..=2 * MAX_BATCH + 1 {
            for _ in 0..missing {
                sender.send_to(b"packet", socket.local_addr().unwrap()).unwrap();
            }
            while missing > 0 {
                let received = poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut meta));
                missing -= tokio::time::timeout(std::time::Duration::from_secs(60), received).await.unwrap().unwrap();
            }
        }
    }

    /// Packets on loopback leave the send buffer at once, so the test sets the flag itself.
    #[tokio::test]
    async fn socket_is_registered_for_writing_only_while_connections_wait() {
        let socket = bind();
        let mut pollers = [(); 2].map(|()| socket.clone().create_io_poller());
        socket.is_full.store(true, Ordering::Relaxed);
        for poller in &mut pollers {
            assert!(poller.as_mut().poll_writable(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        let writer = lock(&socket.writer).clone();
        assert_eq!(writer.strong_count(), 2);
        for poller in &mut pollers {
            poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
        }
        assert_eq!(writer.strong_count(), 0);
    }
}
