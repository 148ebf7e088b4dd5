use std::future::poll_fn;
use std::net::IpAddr;
use std::task::Waker;
use std::time::Duration;

use quinn::AsyncUdpSocket;
use tokio::time::timeout;

use super::*;

const PACKET: &[u8] = b"\x40connection id and payload";

const LIMIT: Duration = Duration::from_secs(60);

fn bind() -> Arc<Socket> {
    Arc::new(Socket::new(UdpSocket::bind("127.0.0.1:0").unwrap(), Reports::new(), Arc::default()).unwrap())
}

#[tokio::test]
async fn bursts_of_any_length_are_received_completely() {
    let (socket, sender) = (bind(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let (mut bytes, mut meta) = ([[0; 16]; 32], [RecvMeta::default(); 32]);
    let mut buffers = bytes.each_mut().map(|bytes| IoSliceMut::new(bytes));
    for mut missing in [1, 31, 32, 33, 65] {
        for _ in 0..missing {
            sender.send_to(b"packet", socket.local_addr().unwrap()).unwrap();
        }
        while missing > 0 {
            let received = poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut meta));
            missing -= timeout(LIMIT, received).await.unwrap().unwrap();
        }
    }
}

/// Packets on loopback leave the send buffer at once, so the test sets the flag itself.
#[tokio::test]
async fn duplicate_of_the_socket_exists_only_while_connections_wait() {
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

/// Returns a socket whose address reports a closed port to all other senders. No other test can take the port.
fn closed_port(ip: &str) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((ip, 0))?;
    socket.connect(socket.local_addr()?)?;
    Ok(socket)
}

fn send(socket: &Socket, destination: SocketAddr) {
    socket.try_send(&Transmit { destination, ecn: None, contents: PACKET, segment_size: None, src_ip: None }).unwrap();
}

/// Sends a datagram without reading the error queue. Returns whether the send succeeded.
fn send_raw(socket: &Socket, to: &UdpSocket) -> bool {
    socket2::SockRef::from(&socket.reader).send_to(PACKET, &to.local_addr().unwrap().into()).is_ok()
}

async fn receive(socket: &Socket) {
    let (mut bytes, mut meta) = ([0; 64], [RecvMeta::default()]);
    let received = poll_fn(|context| socket.poll_recv(context, &mut [IoSliceMut::new(&mut bytes)], &mut meta));
    assert_eq!(timeout(LIMIT, received).await.unwrap().unwrap(), 1);
}

fn watch_errors(socket: &Arc<Socket>) {
    let socket = socket.clone();
    tokio::spawn(async move { socket.watch_errors().await });
}

/// Systems without IPv6 test only the first case.
#[tokio::test]
async fn idle_socket_passes_on_reports_for_both_ip_versions() {
    let cases =
        [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("::", "::1"), ("::", "127.0.0.1"), ("::", "::ffff:127.0.0.1")];
    for (own, peer) in cases.into_iter().take(if closed_port("::1").is_ok() { cases.len() } else { 1 }) {
        let bound = crate::transport::bind_udp((own.parse::<IpAddr>().unwrap(), 0).into()).unwrap();
        let socket = Arc::new(Socket::new(bound.into(), Reports::new(), Arc::default()).unwrap());
        watch_errors(&socket);
        let closed = closed_port(peer).unwrap();
        let address = closed.local_addr().unwrap();
        // The second report needs a new event.
        for _ in 0..2 {
            send(&socket, address);
            let reported = timeout(LIMIT, socket.reports.take()).await.unwrap();
            assert_eq!(reported, [SocketAddr::new(address.ip().to_canonical(), address.port())], "{own} to {peer}");
        }
    }
}

#[tokio::test]
async fn reports_do_not_lose_datagrams_for_other_peers() {
    let (socket, closed, healthy) = (bind(), closed_port("127.0.0.1").unwrap(), bind());
    for waiting_reports in 1..20 {
        for _ in 0..waiting_reports {
            while !send_raw(&socket, &closed) {}
        }
        send(&socket, healthy.local_addr().unwrap());
        receive(&healthy).await;
    }
}

#[tokio::test]
async fn report_does_not_fail_a_receive() {
    let (socket, closed, healthy) = (bind(), closed_port("127.0.0.1").unwrap(), bind());
    send(&healthy, socket.local_addr().unwrap());
    send(&socket, closed.local_addr().unwrap());
    receive(&socket).await;
}

/// Each burst starts only when the last one has arrived, so no later event makes up for a lost wake-up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_wake_up_is_lost_beside_floods_errors_and_waiting_writers() {
    let (socket, sender, closed) = (bind(), bind(), Arc::new(closed_port("127.0.0.1").unwrap()));
    watch_errors(&socket);
    let (mut bytes, mut meta) = ([[0; 64]; 32], [RecvMeta::default(); 32]);
    let mut buffers = bytes.each_mut().map(|bytes| IoSliceMut::new(bytes));
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..1000 {
        let (mut missing, errors) = (rng.usize(1..70), rng.usize(..8));
        let (sender, address) = (sender.clone(), socket.local_addr().unwrap());
        tokio::task::spawn_blocking(move || (0..missing).for_each(|_| send(&sender, address)));
        let (writer, closed) = (socket.clone(), closed.clone());
        let writing = tokio::spawn(async move {
            let mut poller = writer.clone().create_io_poller();
            for _ in 0..errors {
                send_raw(&writer, &closed);
                writer.is_full.store(true, Ordering::Relaxed);
                poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
            }
        });
        while missing > 0 {
            let received = poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut meta));
            missing -= timeout(LIMIT, received).await.unwrap().unwrap();
        }
        timeout(LIMIT, writing).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn reports_do_not_stay_in_the_receive_buffer() {
    let (socket, closed, healthy) = (bind(), closed_port("127.0.0.1").unwrap(), bind());
    socket2::SockRef::from(&socket.reader).set_recv_buffer_size(200_000).unwrap();
    // More than the buffer holds, and more than one batch. These reports are not valid.
    for _ in 0..4000 {
        send_raw(&socket, &closed);
    }
    watch_errors(&socket);
    let repeat = async {
        loop {
            send(&healthy, socket.local_addr().unwrap());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = receive(&socket) => {}
        () = repeat => {}
    }
    assert!(timeout(Duration::ZERO, socket.reports.take()).await.is_err());
}

#[tokio::test]
async fn datagram_that_is_too_large_is_dropped() {
    let (socket, healthy) = (bind(), bind());
    let (destination, contents) = (healthy.local_addr().unwrap(), &[0x40; 65_530]);
    socket.try_send(&Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None }).unwrap();
    send(&socket, destination);
    receive(&healthy).await;
}

/// Sends `packets` packets of one byte in one call.
fn send_batch(socket: &Socket, destination: SocketAddr, packets: usize) {
    let contents = &vec![0x40; packets];
    socket.try_send(&Transmit { destination, ecn: None, contents, segment_size: Some(1), src_ip: None }).unwrap();
}

/// Port 0 causes `EINVAL`, like a blackhole route.
#[tokio::test]
async fn invalid_destination_does_not_end_segmentation_offload() {
    let socket = bind();
    let segments = socket.max_transmit_segments();
    let invalid = ([127, 0, 0, 1], 0).into();
    send(&socket, invalid);
    assert_eq!(socket.max_transmit_segments(), segments);
    send_batch(&socket, invalid, 2);
    assert_eq!(socket.max_transmit_segments(), segments);
}

/// Too many segments cause `EINVAL`, like a driver without segmentation offload.
#[tokio::test]
async fn segmentation_offload_ends_if_only_batches_fail() {
    let (socket, healthy) = (bind(), bind());
    send_batch(&socket, healthy.local_addr().unwrap(), 10_000);
    assert_eq!(socket.max_transmit_segments(), 1);
    receive(&healthy).await;
}

#[test]
fn receive_buffer_is_logged_only_if_it_is_smaller_than_requested() {
    let socket = socket2::Socket::from(UdpSocket::bind("127.0.0.1:0").unwrap());
    socket.set_recv_buffer_size(50_000).unwrap();
    // With a single subscriber, tracing asks only the thread that reaches an event first whether it is enabled.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let log = |requested| {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap()).finish();
        tracing::subscriber::with_default(subscriber, || crate::transport::log_small_buffer(&socket, requested));
        std::fs::read_to_string(file).unwrap()
    };
    assert_eq!(log(50_000), "");
    assert!(log(50_001).contains("socket receive buffer is limited size=50000 requested=50001"));
}
