//! Larger batches for segmentation offload.
//!
//! quinn passes at most ten packets to the socket at once, and returns to the scheduler after twenty. The system takes
//! up to 64 KiB in one call, and a call costs it more than its packets. The batches of one connection are therefore
//! joined while its task runs, and sent before the task returns. This gains 8 % for calls of 1 MiB (`--bench ordinary`).

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{EcnCodepoint, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// Maximum size of a batch in bytes, below the limit of a UDP payload.
const MAX_BATCH: usize = 65_000;

/// Number of packets from which more are likely to follow. Fewer are sent without a copy.
const MIN_PACKETS: usize = 8;

thread_local! {
    static COLLECTOR: RefCell<Collector> = RefCell::default();
}

#[derive(Default)]
struct Collector {
    /// Whether this thread is polling a [`Batching`].
    is_active: bool,
    batch: Option<Batch>,
    /// Empty buffer for the next batch.
    spare: Vec<u8>,
}

struct Batch {
    socket: Arc<dyn AsyncUdpSocket>,
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    src_ip: Option<IpAddr>,
    packet_size: usize,
    /// Maximum size of `contents`.
    max: usize,
    contents: Vec<u8>,
}

impl Batch {
    /// All packets must have the same size, except for a shorter last one.
    fn accepts(&self, next: &Transmit<'_>) -> bool {
        (self.destination, self.ecn, self.src_ip) == (next.destination, next.ecn, next.src_ip)
            && self.contents.len().is_multiple_of(self.packet_size)
            && next.segment_size.map_or(next.contents.len() <= self.packet_size, |size| size == self.packet_size)
            && self.contents.len() + next.contents.len() <= self.max
    }

    /// Returns false if the socket is full. QUIC treats other errors as lost packets.
    fn try_send(&self) -> bool {
        let Self { destination, ecn, src_ip, .. } = *self;
        let transmit =
            Transmit { destination, ecn, contents: &self.contents, segment_size: Some(self.packet_size), src_ip };
        !self.socket.try_send(&transmit).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

impl Collector {
    /// Sends the batch. Returns false if the socket is full.
    fn flush(&mut self) -> bool {
        if let Some(sent) = self.batch.take_if(|batch| batch.try_send()) {
            self.spare = sent.contents;
            self.spare.clear();
        }
        self.batch.is_none()
    }
}

/// Sends packets, or adds them to the batch of the running [`Batching`].
pub(crate) fn send(socket: &Arc<dyn AsyncUdpSocket>, transmit: &Transmit<'_>) -> io::Result<()> {
    let is_collected = COLLECTOR.with_borrow_mut(|collector| {
        if let Some(batch) = collector.batch.as_mut().filter(|batch| batch.accepts(transmit)) {
            batch.contents.extend_from_slice(transmit.contents);
            return Ok(true);
        }
        if !collector.flush() {
            return Err(io::ErrorKind::WouldBlock);
        }
        let Transmit { destination, ecn, contents, segment_size: Some(packet_size), src_ip } = *transmit else {
            return Ok(false);
        };
        let max = MAX_BATCH.min(packet_size * socket.max_transmit_segments());
        if collector.is_active && (MIN_PACKETS * packet_size..=max / 2).contains(&contents.len()) {
            let mut buffer = std::mem::take(&mut collector.spare);
            buffer.extend_from_slice(contents);
            let socket = socket.clone();
            collector.batch = Some(Batch { socket, destination, ecn, src_ip, packet_size, max, contents: buffer });
        }
        Ok(collector.batch.is_some())
    })?;
    if is_collected { Ok(()) } else { socket.try_send(transmit) }
}

type Waiting = Option<Box<(Batch, Pin<Box<dyn UdpPoller>>)>>;

/// Task of a connection, whose batches are joined.
pub(crate) struct Batching {
    /// Batch that waits for space in the socket. It is dropped before the task, which reports that the port is free.
    unsent: Waiting,
    task: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Batching {
    pub(crate) fn new(task: Pin<Box<dyn Future<Output = ()> + Send>>) -> Self {
        Self { unsent: None, task }
    }

    fn send_unsent(&mut self, context: &mut Context<'_>) {
        while let Some((batch, poller)) = self.unsent.as_deref_mut()
            && let Poll::Ready(writable) = poller.as_mut().poll_writable(context)
        {
            if writable.is_err() || batch.try_send() {
                self.unsent = None;
            }
        }
    }
}

/// Ends the collection, also after a panic.
struct Collecting;

impl Drop for Collecting {
    fn drop(&mut self) {
        COLLECTOR.with_borrow_mut(|collector| {
            collector.is_active = false;
            collector.batch = None;
        });
    }
}

impl Future for Batching {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.send_unsent(context);
        if self.unsent.is_some() {
            // The task still handles its timers and the packets of the peer.
            return self.task.as_mut().poll(context);
        }
        COLLECTOR.with_borrow_mut(|collector| collector.is_active = true);
        let _collecting = Collecting;
        let mut polled = self.task.as_mut().poll(context);
        let has_more =
            |batch: &Batch| (2 * MIN_PACKETS * batch.packet_size..=batch.max / 2).contains(&batch.contents.len());
        if polled.is_pending() && COLLECTOR.with_borrow(|collector| collector.batch.as_ref().is_some_and(has_more)) {
            polled = self.task.as_mut().poll(context);
        }
        let unsent =
            COLLECTOR.with_borrow_mut(|collector| if collector.flush() { None } else { collector.batch.take() });
        if let Some(batch) = unsent {
            let poller = batch.socket.clone().create_io_poller();
            self.unsent = Some(Box::new((batch, poller)));
            self.send_unsent(context);
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::IoSliceMut;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Waker;

    use quinn::udp::RecvMeta;

    use super::*;

    /// Records the port, size and last byte of each batch.
    #[derive(Debug, Default)]
    struct Socket {
        sent: Mutex<Vec<(u16, usize, u8)>>,
        is_full: AtomicBool,
    }

    #[derive(Debug)]
    struct Poller(Arc<Socket>);

    impl UdpPoller for Poller {
        fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            if self.0.is_full.load(Ordering::Relaxed) { Poll::Pending } else { Poll::Ready(Ok(())) }
        }
    }

    impl AsyncUdpSocket for Socket {
        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            Box::pin(Poller(self))
        }

        fn try_send(&self, Transmit { destination, contents, .. }: &Transmit<'_>) -> io::Result<()> {
            if self.is_full.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.sent.lock().unwrap().push((destination.port(), contents.len(), contents[contents.len() - 1]));
            Ok(())
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            _: &mut [IoSliceMut<'_>],
            _: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn max_transmit_segments(&self) -> usize {
            64
        }
    }

    /// Returns a task that sends two of the batches in each poll, as quinn does: port, size of a packet, total size.
    fn sender(socket: &Arc<Socket>, batches: &'static [(u16, usize, usize)]) -> Batching {
        let (socket, mut batches) = (socket.clone() as Arc<dyn AsyncUdpSocket>, batches.iter().zip(0..));
        Batching::new(Box::pin(poll_fn(move |_| {
            for (&(port, size, len), number) in batches.by_ref().take(2) {
                let (destination, segment_size) = (([127, 0, 0, 1], port).into(), (len > size).then_some(size));
                let transmit =
                    Transmit { destination, ecn: None, contents: &vec![number; len], segment_size, src_ip: None };
                send(&socket, &transmit).unwrap();
            }
            Poll::Pending
        })))
    }

    fn poll(task: &mut Batching, socket: &Socket) -> Vec<(u16, usize, u8)> {
        assert!(Pin::new(task).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        std::mem::take(&mut socket.sent.lock().unwrap())
    }

    #[test]
    fn only_batches_of_equal_packets_to_one_address_are_joined() {
        const FULL: (u16, usize, usize) = (1, 1400, 14_000);
        let socket = Arc::default();
        let sent = |batches| poll(&mut sender(&socket, batches), &socket);
        assert_eq!(sent(&[FULL; 6]), [(1, 56_000, 3)]);
        assert_eq!(sent(&[FULL, (1, 1400, 100)]), [(1, 14_100, 1)]);
        assert_eq!(sent(&[(1, 1400, 13_999), FULL]), [(1, 13_999, 0), (1, 14_000, 1)]);
        assert_eq!(sent(&[FULL, (2, 1400, 14_000)]), [(1, 14_000, 0), (2, 14_000, 1)]);
        assert_eq!(sent(&[FULL, (1, 1200, 12_000)]), [(1, 14_000, 0), (1, 12_000, 1)]);
        assert_eq!(sent(&[FULL, (1, 3000, 3000)]), [(1, 14_000, 0), (1, 3000, 1)], "a probe of the MTU");
        assert_eq!(sent(&[(1, 6500, 65_000); 2]), [(1, 65_000, 0), (1, 65_000, 1)]);
    }

    #[test]
    fn batch_waits_for_space_in_the_socket() {
        let socket = Arc::new(Socket { is_full: AtomicBool::new(true), ..Socket::default() });
        let mut task = sender(&socket, &[(1, 1400, 14_000); 2]);
        assert_eq!([poll(&mut task, &socket), poll(&mut task, &socket)], [[], []]);
        socket.is_full.store(false, Ordering::Relaxed);
        assert_eq!(poll(&mut task, &socket), [(1, 28_000, 1)]);
    }
}
