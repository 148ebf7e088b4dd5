//! Relayed connections without nodes: the relay is a loop in the test.

use std::net::{IpAddr, Ipv4Addr};

use tokio::task::JoinHandle;

use super::*;
use crate::config::Config;
use crate::id::NodeName;
use crate::identity::{Cookie, ResetKey};
use crate::sim::{Conditions, Network};
use crate::transport::tls::Tls;
use crate::transport::tls::tests::tls;
use crate::transport::{Connection, Endpoint};
use crate::wire::{CloseCode, StreamKind};

const A: ShortId = ShortId(10);
const B: ShortId = ShortId(20);

fn ip(last: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, last).into()
}

struct Peer {
    endpoint: Endpoint,
    tls: Tls,
    name: NodeName,
}

impl Peer {
    fn new(network: &Network, cookie: &Cookie, host: u8) -> Self {
        let name = NodeName::parse(&format!("n@10.0.0.{host}")).unwrap();
        let tls = tls(cookie, name.as_str());
        let address = (ip(host), name.port()).into();
        let config = Config::default();
        let endpoint = Endpoint::bind((&network.host(ip(host))).into(), address, ResetKey::random(), &config).unwrap();
        endpoint.identify(&tls, &config);
        Self { endpoint, tls, name }
    }

    /// Opens a relay connection and receives its datagrams. Returns both ends.
    async fn open(&self, relay: &Self) -> (Connection, Connection) {
        let address = relay.endpoint.local_addr().unwrap();
        let accepting = async { relay.endpoint.accept().await.unwrap().accept().await.unwrap() };
        let (connection, accepted) = tokio::join!(self.endpoint.dial_relay(&self.tls, address, &relay.name), accepting);
        let connection = connection.unwrap();
        let (socket, name) = (self.endpoint.relayed_socket().clone(), relay.name.clone());
        socket.add_relay(name.clone(), connection.clone());
        let reading = connection.clone();
        tokio::spawn(async move {
            while let Ok(datagram) = reading.read_datagram().await {
                socket.receive(&name, datagram);
            }
        });
        (connection, accepted)
    }
}

/// Forwards datagrams between A and B.
fn forward(a: Connection, b: Connection) -> [JoinHandle<()>; 2] {
    [(a.clone(), b.clone(), A), (b, a, B)].map(|(from, to, sender)| {
        tokio::spawn(async move {
            while let Ok(datagram) = from.read_datagram().await {
                let RelayDatagram { part, packet, .. } = RelayDatagram::decode(datagram).unwrap();
                for datagram in encode(sender, part, &packet, to.max_datagram_size(), 0) {
                    to.try_send_datagram(datagram);
                }
            }
        })
    })
}

/// Connects A to B through all relays.
async fn connect(a: &Peer, b: &Peer, relays: &[&Peer]) -> (Connection, Connection) {
    for relay in relays {
        a.endpoint.relayed_socket().add_peer(&relay.name, B);
    }
    let accepting = async { b.endpoint.accept().await.unwrap().accept().await.unwrap() };
    let (dialled, accepted) = tokio::join!(a.endpoint.dial_relayed(&a.tls, B, &b.name), accepting);
    let dialled = dialled.unwrap();
    for (peer, connection) in [(a, &dialled), (b, &accepted)] {
        tokio::spawn(peer.endpoint.relayed_socket().clone().select_relay(connection.clone()));
    }
    (dialled, accepted)
}

async fn send(from: &Connection, to: &Connection, len: usize) {
    to.raise_limits(10, 8 << 20);
    let sending = async {
        let mut stream = from.open(StreamKind::Messages).await.unwrap();
        stream.write(&vec![7; len]).await.unwrap();
        stream.finish_and_wait().await.unwrap();
    };
    let receiving = async {
        let mut stream = to.accept().await.unwrap();
        let mut received = 0;
        while let Some(chunk) = stream.read().await.unwrap() {
            received += chunk.len();
        }
        assert_eq!(received, len + 1);
    };
    tokio::join!(sending, receiving);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn relayed_connection_transfers_data_at_any_mtu() {
    for (mtu, loss) in [(1200, 0.0), (1232, 0.0), (1472, 0.0), (1472, 0.01)] {
        let network = Network::new(1);
        network.set_conditions(Conditions::default().latency(Duration::from_millis(5)).mtu(mtu).loss(loss));
        let cookie = Cookie::generate();
        let [relay, a, b] = [1, 2, 3].map(|host| Peer::new(&network, &cookie, host));
        let (_, from_a) = a.open(&relay).await;
        let (_, from_b) = b.open(&relay).await;
        forward(from_a, from_b);
        let (dialled, accepted) = connect(&a, &b, &[&relay]).await;
        assert!(dialled.is_relayed() && accepted.is_relayed());
        assert_eq!((peer_at(dialled.address()), peer_at(accepted.address())), (B, A));
        send(&dialled, &accepted, 1 << 20).await;
        send(&accepted, &dialled, 1 << 20).await;
        // QUIC does not repeat a lost close.
        network.set_conditions(Conditions::default().latency(Duration::from_millis(5)).mtu(mtu));
        dialled.close(CloseCode::NORMAL, b"");
        assert_eq!(accepted.closed().await.code(), Some(CloseCode::NORMAL));
    }
}

/// Each restart of a peer gives it another id, so a relay connection that stays in use carries packets of ever more.
#[tokio::test(start_paused = true)]
async fn new_peer_replaces_silent_ones_at_the_limit() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    let [relay, node] = [1, 2].map(|host| Peer::new(&network, &cookie, host));
    let _connection = node.open(&relay).await;
    let socket = node.endpoint.relayed_socket();
    let relay_of = |peer| socket.relay_of(relayed_address(peer));
    let last = MAX_PEERS as u64;
    // The first peer has a connection.
    lock(&socket.state).routes.insert(ShortId(0), Route::default());
    for peer in 0..=last {
        let datagram = encode(ShortId(peer), Part::Whole, &[0; 8], 100, 0).next().unwrap();
        socket.receive(&relay.name, datagram);
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    let kept: Vec<_> = (0..=last).filter(|peer| relay_of(*peer).is_some()).collect();
    assert_eq!(kept, Vec::from_iter([0].into_iter().chain(EVICTED_PEERS as u64 + 1..=last)));
    assert_eq!(lock(&socket.state).relays[&relay.name].peers.len(), kept.len());
    socket.remove_relay(&relay.name);
    assert!(lock(&socket.state).relays_by_peer.is_empty());
}

#[tokio::test(start_paused = true)]
async fn part_of_a_lost_packet_does_not_corrupt_a_later_packet_with_its_number() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    let [relay, node] = [1, 2].map(|host| Peer::new(&network, &cookie, host));
    let _connection = node.open(&relay).await;
    let socket = node.endpoint.relayed_socket();
    socket.receive(&relay.name, encode(A, Part::Whole, &[1; 100], 70, 7).next().unwrap());
    tokio::time::advance(PART_TIMEOUT).await;
    encode(A, Part::Whole, &[2; 100], 70, 7).for_each(|part| socket.receive(&relay.name, part));
    assert_eq!(lock(&socket.state).arrived, [(A, Bytes::from_static(&[2; 100]))]);
}

/// The first relay disappears without a notification.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn relayed_connection_survives_the_loss_of_a_relay() {
    let network = Network::new(1);
    network.set_conditions(Conditions::default().latency(Duration::from_millis(20)));
    let cookie = Cookie::generate();
    let [first, second, a, b] = [1, 2, 3, 4].map(|host| Peer::new(&network, &cookie, host));
    let relays = [&first, &second];
    for relay in relays {
        let (_, from_a) = a.open(relay).await;
        let (_, from_b) = b.open(relay).await;
        forward(from_a, from_b);
    }
    let (dialled, accepted) = connect(&a, &b, &relays).await;
    send(&dialled, &accepted, 1 << 20).await;
    let relay_of = |peer: &Peer, connection: &Connection| peer.endpoint.relayed_socket().relay_of(connection.address());
    assert_eq!(relay_of(&a, &dialled), Some(first.name.clone()));

    network.freeze(ip(1));
    let lost = now();
    send(&dialled, &accepted, 1000).await;
    let pause = now() - lost;
    assert!((Duration::from_secs(1)..Duration::from_secs(2)).contains(&pause), "{pause:?}");
    send(&accepted, &dialled, 1 << 20).await;
    assert_eq!(relay_of(&b, &accepted), Some(second.name.clone()));
}

/// The relay delivers a packet, and keeps its acknowledgement for three seconds.
#[tokio::test(start_paused = true)]
async fn late_acknowledgement_does_not_count_as_recent() {
    let network = Network::new(1);
    network.set_conditions(Conditions::default().latency(Duration::from_millis(10)));
    let cookie = Cookie::generate();
    let [relay, a, b] = [1, 2, 3].map(|host| Peer::new(&network, &cookie, host));
    let (_, from_a) = a.open(&relay).await;
    let (_, from_b) = b.open(&relay).await;
    let [to_b, to_a] = forward(from_a.clone(), from_b.clone());
    let (dialled, accepted) = connect(&a, &b, &[&relay]).await;
    send(&dialled, &accepted, 1000).await;
    let last = || lock(&dialled.congestion.acks).last_due();
    let before = last();

    to_a.abort();
    dialled.try_send_datagram(Bytes::from_static(b"delivered"));
    accepted.read_datagram().await.unwrap();
    to_b.abort();
    tokio::time::sleep(Duration::from_secs(3)).await;
    // Only the direction to A resumes, so that no newer packet of A is acknowledged.
    let [to_b, _to_a] = forward(from_a, from_b);
    to_b.abort();
    accepted.try_send_datagram(Bytes::from_static(b"after the acknowledgement"));
    dialled.read_datagram().await.unwrap();
    assert!(last() > before);
    assert!(!is_recent(last(), now()));
}

/// The round trip exceeds the least time of [`Grade::Failed`], but acknowledgements arrive all the time during a transfer.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn transfer_on_a_slow_path_uses_one_relay() {
    const SIZE: usize = 4 << 20;
    let network = Network::new(1);
    network.set_conditions(Conditions::default().latency(Duration::from_millis(300)));
    let cookie = Cookie::generate();
    let [first, second, a, b] = [1, 2, 3, 4].map(|host| Peer::new(&network, &cookie, host));
    let mut uplinks = Vec::new();
    for relay in [&first, &second] {
        let (uplink, from_a) = a.open(relay).await;
        let (_, from_b) = b.open(relay).await;
        forward(from_a, from_b);
        uplinks.push(uplink);
    }
    let (dialled, accepted) = connect(&a, &b, &[&first, &second]).await;
    send(&dialled, &accepted, SIZE).await;
    let sent: u64 = uplinks.iter().map(|uplink| uplink.connection.stats().udp_tx.bytes).sum();
    assert!(sent < SIZE as u64 * 3 / 2, "{sent} bytes for {SIZE}");
}

/// Returns the time of a transfer over 100 Mbit/s with a round trip of 40 ms, directly and through a relay.
async fn transfer_times(mtu: usize) -> [Duration; 2] {
    const SIZE: usize = 16 << 20;
    let network = Network::new(1);
    let path = Conditions::default().bandwidth(12_500_000).mtu(mtu);
    network.set_conditions(path.clone().latency(Duration::from_millis(10)));
    for (from, to) in [(2, 3), (3, 2)] {
        network.set_conditions_between(ip(from), ip(to), path.clone().latency(Duration::from_millis(20)));
    }
    let cookie = Cookie::generate();
    let [relay, a, b] = [1, 2, 3].map(|host| Peer::new(&network, &cookie, host));
    let (_, from_a) = a.open(&relay).await;
    let (_, from_b) = b.open(&relay).await;
    forward(from_a, from_b);

    let address = b.endpoint.local_addr().unwrap();
    let accepting = async { b.endpoint.accept().await.unwrap().accept().await.unwrap() };
    let (dialled, accepted) = tokio::join!(a.endpoint.dial(&a.tls, address, &b.name), accepting);
    let direct = (dialled.unwrap(), accepted);
    let relayed = connect(&a, &b, &[&relay]).await;
    let mut times = [Duration::ZERO; 2];
    for (time, (dialled, accepted)) in times.iter_mut().zip([direct, relayed]) {
        let start = now();
        send(&dialled, &accepted, SIZE).await;
        *time = now() - start;
    }
    times
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn relayed_connection_is_almost_as_fast_as_a_direct_one() {
    for (mtu, share) in [(1472, 0.9), (1232, 0.9)] {
        let [direct, relayed] = transfer_times(mtu).await;
        let ratio = direct.as_secs_f64() / relayed.as_secs_f64();
        println!("MTU {mtu}: direct {direct:?}, relayed {relayed:?}, ratio {ratio:.3}");
        assert!(ratio > share, "{ratio} at an MTU of {mtu}");
    }
}

/// A relay sees the connection ids of both endpoints of a node. It presents one to the other endpoint, which does not
/// know it, and passes the response on to the peer (RFC 9000, section 21.11).
#[tokio::test(start_paused = true)]
async fn relay_cannot_obtain_the_reset_token_of_a_relayed_connection() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    let [a, b, relay] = [1, 2, 3].map(|host| Peer::new(&network, &cookie, host));
    let (from_a, from_b) = (a.open(&relay).await.1, b.open(&relay).await.1);
    let forwarding = forward(from_a.clone(), from_b.clone());
    let (dialled, accepted) = connect(&a, &b, &[&relay]).await;
    send(&dialled, &accepted, 100).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    forwarding.iter().for_each(JoinHandle::abort);

    assert!(dialled.send_datagram(vec![0; 100].into()));
    let packet = RelayDatagram::decode(from_a.read_datagram().await.unwrap()).unwrap().packet;
    let (host, address) = (network.host(ip(3)), b.endpoint.local_addr().unwrap());
    let response = crate::transport::rogue::first_datagram(&host, 9, Some((address, &packet)));
    if let Ok(response) = tokio::time::timeout(Duration::from_secs(1), response).await {
        for datagram in encode(B, Part::Whole, &response, from_a.max_datagram_size(), 0) {
            assert!(from_a.try_send_datagram(datagram));
        }
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(dialled.is_open());
}
