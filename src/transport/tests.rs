use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Wake, Waker};

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::connection::{StreamError, WindowMemory};
use super::*;
use crate::identity::Cookie;
use crate::sim::Conditions;
use crate::util::budget::MemoryBudget;
use crate::wire::{CloseCode, StreamKind};

const MIB: usize = 1024 * 1024;

/// Linux sets `IPV6_V6ONLY` itself when it binds such a socket, so only other systems show the fault in a node.
#[test]
fn socket_for_one_ipv6_address_carries_no_ipv4() {
    let carries = ["::1", "fd00::1", "::", "::ffff:127.0.0.1"].map(|ip| carries_ipv4(ip.parse().unwrap()));
    assert_eq!(carries, [false, false, true, true]);
}

/// The socket has the default of Windows. Without IPv6, there is nothing to test.
#[test]
fn socket_for_all_ipv6_addresses_also_receives_ipv4() {
    let Ok(socket) = socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::DGRAM, None) else { return };
    socket.set_only_v6(true).unwrap();
    let socket = std::net::UdpSocket::from(bind_socket(socket, (Ipv6Addr::UNSPECIFIED, 0).into()).unwrap());
    let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    sender.send_to(b"v4", ("127.0.0.1", socket.local_addr().unwrap().port())).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 2);
}

struct Pair {
    network: sim::Network,
    endpoints: [Endpoint; 2],
    identities: [Tls; 2],
}

fn address(host: usize) -> SocketAddr {
    ([10, 0, 0, 1 + host as u8], 4370).into()
}

impl Pair {
    fn new() -> Self {
        let (network, cookie, config) = (sim::Network::new(1), Cookie::generate(), Config::default());
        let identities = [0, 1].map(|host| tls::tests::tls(&cookie, &format!("n@{}", address(host))));
        let endpoints = [0, 1].map(|host| {
            let on = Network::from(&network.host(address(host).ip()));
            let endpoint = Endpoint::bind(on, address(host), ResetKey::random(), &config).unwrap();
            endpoint.identify(&identities[host], &config);
            endpoint
        });
        Self { network, endpoints, identities }
    }

    /// Returns both ends of a new connection, whose windows take their memory from `budget`.
    async fn connect(&self, budget: &Arc<MemoryBudget>) -> [Connection; 2] {
        let accepting = async { self.endpoints[1].accept().await.unwrap().accept().await.unwrap() };
        let (dialled, accepted) =
            tokio::join!(self.endpoints[0].dial_anyone(&self.identities[0], address(1)), accepting);
        [dialled.unwrap(), accepted].map(|connection| {
            let [receive, unread, send] = [(); 3].map(|()| budget.empty_share(connection.address().ip().into()));
            connection.follow_path(&Config::default().quic, WindowMemory { receive, unread, send });
            connection
        })
    }
}

fn budget() -> Arc<MemoryBudget> {
    MemoryBudget::new(256 * MIB, 0)
}

/// [`Runtime`] tells an endpoint's task from a connection's by this order.
#[tokio::test(start_paused = true)]
async fn quinn_spawns_one_task_with_each_endpoint_and_one_with_each_connection() {
    let pair = Pair::new();
    let tasks = || pair.endpoints.each_ref().map(|endpoint| endpoint.runtime.tasks().len());
    assert_eq!(tasks(), [2, 2]);
    let _connections = pair.connect(&budget()).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(tasks(), [3, 3]);
}

/// A waker that tries to bind the port at the moment of the wake-up.
struct Binder(sim::Host, OnceLock<bool>);

impl Wake for Binder {
    fn wake(self: Arc<Self>) {
        let _ = self.1.set(self.0.bind(address(0).port()).is_ok());
    }
}

/// quinn drops its socket before its runtime, whether an endpoint or a connection is their last owner.
#[tokio::test(start_paused = true)]
async fn port_is_free_when_the_runtime_is_released() {
    for is_connection_last in [false, true] {
        let pair = Pair::new();
        let [connection, _peer] = pair.connect(&budget()).await;
        let Pair { network, endpoints: [endpoint, _other], .. } = pair;
        let binder = Arc::new(Binder(network.host(address(0).ip()), OnceLock::new()));
        let (mut released, waker) = (endpoint.released.clone(), Waker::from(binder.clone()));
        released.mark_unchanged();
        let mut changed = pin!(released.changed());
        assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        let last = (is_connection_last.then_some(connection), (!is_connection_last).then(|| endpoint.quinn.clone()));
        endpoint.abort();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(binder.1.get(), None);
        drop(last);
        assert_eq!(binder.1.get(), Some(&true), "connection last: {is_connection_last}");
    }
}

/// Nodes recognize a relay connection by the length of its first id, so no dial may leave the length to quinn.
#[tokio::test(start_paused = true)]
async fn length_of_the_first_connection_id_marks_relay_connections() {
    for (dial, len) in [(Dial::Node, 20), (Dial::Traversal, 20), (Dial::Relay, 16)] {
        let Pair { endpoints: [from, to], identities: [tls, _], .. } = Pair::new();
        tokio::select! {
            _ = from.connect(&tls, address(1), None, PathKind::Direct, dial) => unreachable!("nothing accepts it"),
            incoming = to.accept() => assert_eq!(incoming.unwrap().incoming.orig_dst_cid().len(), len),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn probe_tells_short_paths_from_long_and_broken_ones() {
    for (micros, loss, is_short) in [(0, 0.0, true), (1000, 0.0, true), (2100, 0.0, false), (0, 1.0, false)] {
        let pair = Pair::new();
        pair.network.set_conditions(Conditions::default().latency(Duration::ZERO));
        let outwards = Conditions::default().latency(Duration::from_micros(micros)).loss(loss);
        pair.network.set_conditions_between(address(0).ip(), address(1).ip(), outwards);
        let start = tokio::time::Instant::now();
        let probe = pair.endpoints[0].notices.listen([7; 8]);
        assert_eq!(probe.echoes_within(address(1), SHORT_PATH).await, is_short, "{micros} µs, loss of {loss}");
        assert!(start.elapsed() <= SHORT_PATH);
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_stream_is_reset() {
    let pair = Pair::new();
    let [from, to] = pair.connect(&budget()).await;
    let sender = from.open(StreamKind::Messages).await.unwrap();
    let mut receiver = to.accept().await.unwrap();
    assert!(receiver.read().await.unwrap().is_some());
    drop(sender);
    assert_eq!(receiver.read().await, Err(StreamError::Reset));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn stream_survives_a_burst_of_losses_in_a_large_window() {
    send_through_a_burst_of_losses(Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn stream_that_is_not_read_survives_a_burst_of_losses() {
    send_through_a_burst_of_losses(Duration::from_secs(10)).await;
}

/// The burst leaves thousands of gaps. Afterwards, the idle sender holds nothing of the budget, and its buffer is small.
async fn send_through_a_burst_of_losses(unread_for: Duration) {
    const LEN: usize = 48 * MIB;
    let (pair, budget) = (Pair::new(), budget());
    let path = Conditions::default().latency(Duration::from_millis(50));
    pair.network.set_conditions(path.clone());
    let [from, to] = pair.connect(&budget).await;
    let (mut calls, _reader) = (from.open(StreamKind::Calls).await.unwrap(), to.accept().await.unwrap());
    let data = Bytes::from((0..251).collect::<Vec<u8>>().repeat(LEN / 251));
    let sending = async {
        let mut stream = from.open(StreamKind::Messages).await.unwrap();
        stream.write_chunk(data.clone()).await.unwrap();
        stream.finish_and_wait().await.unwrap();
    };
    let receiving = async {
        let (mut stream, mut pieces, mut received) = (to.accept().await.unwrap(), VecDeque::new(), Vec::new());
        if !unread_for.is_zero() {
            let _widened = to.widen(LEN as u64).unwrap();
            let _ = tokio::time::timeout(unread_for, stream.hold(LEN as u64)).await;
        }
        while stream.read_many(&mut pieces).await.unwrap() {
            pieces.drain(..).for_each(|piece| received.extend_from_slice(&piece));
        }
        assert!(received[1..] == data);
    };
    let losing = async {
        while from.path().bytes_sent < 32 * MIB as u64 {
            sleep(Duration::from_millis(1)).await;
        }
        pair.network.set_conditions_between(address(0).ip(), address(1).ip(), path.clone().loss(0.4));
        sleep(Duration::from_millis(150)).await;
        pair.network.set_conditions_between(address(0).ip(), address(1).ip(), path.clone());
    };
    tokio::join!(sending, receiving, losing);
    assert!(pair.network.stats().lost > 2000, "{:?}", pair.network.stats());
    assert_eq!(buffer_memory(&from), 0);
    let written = calls.try_write(&data).unwrap();
    assert!(written as u64 <= path::congestion::UNMETERED_BUFFER, "{written} bytes without a budget");
}

fn buffer_memory(connection: &Connection) -> usize {
    connection.congestion.buffer_memory.lock().unwrap().as_ref().unwrap().bytes()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn blocked_writers_share_the_path_and_delay_no_urgent_write() {
    let pair = Pair::new();
    let rtt = Duration::from_millis(40);
    pair.network.set_conditions(Conditions::default().latency(rtt / 2).bandwidth(1_000_000).queue(20_000));
    let [from, to] = pair.connect(&budget()).await;
    let (mut tasks, counts) = (JoinSet::new(), Arc::new(Mutex::new([0; 20])));
    for index in 0..20 {
        let (mut sender, counts) = (from.open(StreamKind::Messages).await.unwrap(), counts.clone());
        let mut receiver = to.accept().await.unwrap();
        tasks.spawn(async move { while sender.write_chunk(vec![0; MIB].into()).await.is_ok() {} });
        tasks.spawn(async move {
            while let Ok(Some(chunk)) = receiver.read().await {
                counts.lock().unwrap()[index] += chunk.len();
            }
        });
    }
    sleep(Duration::from_secs(1)).await;
    let (mut urgent, before) = (from.open(StreamKind::Calls).await.unwrap(), *counts.lock().unwrap());
    for _ in 0..300 {
        assert!(pin!(urgent.write(&[0; 10])).poll(&mut Context::from_waker(Waker::noop())).is_ready());
        sleep(Duration::from_millis(10)).await;
    }
    from.close(CloseCode::NORMAL, b"");
    let after = *counts.lock().unwrap();
    assert!(after.iter().zip(before).all(|(after, before)| after - before > 90_000), "{before:?} {after:?}");
}

/// The calls fill megabytes of the buffer, which take minutes on this path.
#[tokio::test(start_paused = true)]
async fn control_frame_does_not_wait_until_the_buffer_of_calls_is_empty() {
    let pair = Pair::new();
    pair.network
        .set_conditions(Conditions::default().latency(Duration::from_millis(20)).bandwidth(100_000).queue(5000));
    let [from, to] = pair.connect(&budget()).await;
    to.raise_limits(10, MIB as u64);
    let mut control = from.open(StreamKind::Control).await.unwrap();
    let mut calls = from.open(StreamKind::Calls).await.unwrap();
    let (_control, mut reader) = (to.accept().await.unwrap(), to.accept().await.unwrap());
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { while calls.write(&[0; 60_000]).await.is_ok() {} });
    tasks.spawn(async move { while reader.read().await.is_ok() {} });
    sleep(Duration::from_secs(2)).await;
    for _ in 0..5 {
        // The peer grants credit for an eighth of its window at a time.
        tokio::time::timeout(Duration::from_secs(3), control.write(&[0; 10])).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn writer_that_opens_streams_without_pause_leaves_one_for_others() {
    let pair = Pair::new();
    let [from, to] = pair.connect(&budget()).await;
    let (mut tasks, greedy) = (JoinSet::new(), from.clone());
    tasks.spawn(async move {
        while let Ok(stream) = greedy.open(StreamKind::LargeMessage).await {
            stream.finish();
        }
    });
    tasks.spawn(async move {
        while let Ok(mut stream) = to.accept().await {
            while let Ok(Some(_)) = stream.read().await {}
            sleep(Duration::from_millis(1)).await;
        }
    });
    sleep(Duration::from_millis(100)).await;
    tokio::time::timeout(Duration::from_millis(100), from.open(StreamKind::Calls)).await.unwrap().unwrap();
}

/// The first chunk is late, so the sender repeats it. A copy of it waits in QUIC after the first read.
#[tokio::test(start_paused = true)]
async fn stream_that_was_held_after_a_spurious_retransmission_ends_with_its_data() {
    let pair = Pair::new();
    let [from, to] = pair.connect(&budget()).await;
    sleep(Duration::from_secs(1)).await;
    pair.network.set_conditions(Conditions::default().latency(Duration::from_millis(500)));
    let mut sender = from.open(StreamKind::Messages).await.unwrap();
    sender.write(b"first").await.unwrap();
    sleep(Duration::from_millis(10)).await;
    pair.network.set_conditions(Conditions::default());
    sleep(Duration::from_secs(1)).await;
    let mut receiver = to.accept().await.unwrap();
    assert_eq!(&receiver.read().await.unwrap().unwrap()[1..], b"first");
    assert!(to.connection.stats().frame_rx.stream > 1, "no copy has arrived");
    let _ = tokio::time::timeout(Duration::from_secs(1), receiver.hold(16 * MIB as u64)).await;
    sender.write(b"second").await.unwrap();
    sender.finish();
    let reading = async {
        let mut rest = Vec::new();
        while let Some(chunk) = receiver.read().await.unwrap() {
            rest.extend_from_slice(&chunk);
        }
        rest
    };
    assert_eq!(tokio::time::timeout(Duration::from_secs(5), reading).await.unwrap(), b"second");
}
