//! Mappings and filters of NATs.

use std::net::Ipv6Addr;

use tokio::time::sleep;

use super::quic::{echo, quic, serve_echo};
use super::*;

/// An address that exists in all private networks of these tests.
fn private(last: u8) -> IpAddr {
    Ipv4Addr::new(192, 168, 1, last).into()
}

/// Returns the private network of a new NAT at a public address, and the socket at port 1 of its first host.
fn behind(network: &Network, public: u8, nat: Nat) -> (Network, Udp) {
    let inside = network.nat(ip(public), nat);
    inside.set_conditions(plain());
    let socket = inside.host(private(2)).bind(1).unwrap();
    (inside, socket)
}

/// Returns the source address of a datagram, as its receiver sees it.
async fn source(from: &Udp, to: &Udp) -> SocketAddr {
    send(from, to.local_addr().unwrap(), b"hello");
    arrivals(to, Duration::ZERO).await.pop().expect("the datagram arrives").1
}

#[tokio::test(start_paused = true)]
async fn easy_nat_uses_one_port_for_all_destinations() {
    let (network, b, c) = two(1);
    let (inside, a) = behind(&network, 9, Nat::easy());
    assert_eq!([source(&a, &b).await, source(&a, &c).await], [addr(9, 1); 2], "the port of the socket");

    let second = inside.host(private(3)).bind(1).unwrap();
    let port = source(&second, &b).await;
    assert_eq!(port.ip(), ip(9));
    assert_ne!(port, addr(9, 1), "this port belongs to the first host");
    assert_eq!(source(&second, &c).await, port);
    send(&b, port, b"second");
    send(&b, addr(9, 1), b"first");
    assert_eq!((texts(&second).await, texts(&a).await), (vec!["second".into()], vec!["first".into()]));
}

#[tokio::test(start_paused = true)]
async fn hard_nat_uses_another_port_for_each_destination() {
    let (network, b, c) = two(1);
    let (_, a) = behind(&network, 9, Nat::hard());
    let other_port = network.host(ip(1)).bind(2).unwrap();
    let sources = [source(&a, &b).await, source(&a, &c).await, source(&a, &other_port).await];
    assert!(sources[0] != sources[1] && sources[1] != sources[2] && sources[2] != sources[0], "{sources:?}");
    assert_eq!(source(&a, &b).await, sources[0]);
    send(&b, sources[0], b"back");
    assert_eq!(texts(&a).await, ["back"]);
}

#[tokio::test(start_paused = true)]
async fn nat_drops_datagrams_from_addresses_to_which_no_host_has_sent() {
    for nat in [Nat::easy(), Nat::hard(), Nat::easy().input_filter(false)] {
        let (network, b, c) = two(1);
        let (_, a) = behind(&network, 9, nat);
        let public = source(&a, &b).await;
        let other_port = network.host(ip(1)).bind(2).unwrap();
        for socket in [&c, &other_port] {
            send(socket, public, b"unsolicited");
        }
        send(&b, addr(9, 77), b"unmapped port");
        assert!(texts(&a).await.is_empty());
        let stats = network.stats();
        assert_eq!((stats.filtered, stats.sent), (3, accounted(stats)));
    }
}

#[tokio::test(start_paused = true)]
async fn mapping_expires_without_datagrams() {
    let (network, b, _c) = two(1);
    let (_, a) = behind(&network, 9, Nat::easy().mapping_timeout(ms(1000)));
    let public = source(&a, &b).await;
    for _ in 0..3 {
        sleep(ms(999)).await;
        send(&b, public, b"in time");
        assert_eq!(texts(&a).await, ["in time"]);
        sleep(ms(999)).await;
        assert_eq!(source(&a, &b).await, public);
    }
    sleep(ms(1000)).await;
    send(&b, public, b"late");
    assert!(texts(&a).await.is_empty());
    assert_eq!(network.stats().filtered, 1);
}

/// The NAT decides when a datagram arrives, not when it is sent. Therefore two hosts behind easy NATs reach each other
/// if both send.
#[tokio::test(start_paused = true)]
async fn hosts_behind_easy_nats_reach_each_other_if_both_send() {
    let network = Network::new(1);
    network.set_conditions(plain().latency(ms(20)));
    let nats = [Nat::easy(), Nat::easy().input_filter(false)];
    let [(_, a), (_, b)] = [(8, nats[0].clone()), (9, nats[1].clone())].map(|(ip, nat)| behind(&network, ip, nat));
    assert_eq!(a.local_addr().unwrap(), b.local_addr().unwrap());
    send(&a, addr(9, 1), b"a");
    sleep(ms(10)).await;
    send(&b, addr(8, 1), b"b");
    assert_eq!(arrivals(&b, ms(10)).await, [(10, addr(8, 1), b"a".to_vec())]);
    assert_eq!(arrivals(&a, ms(10)).await, [(10, addr(9, 1), b"b".to_vec())]);
}

/// Linux without firewall rules remembers the source of an unsolicited datagram.
#[tokio::test(start_paused = true)]
async fn unsolicited_datagram_changes_port_without_input_filter() {
    for has_filter in [true, false] {
        let (network, b, c) = two(1);
        let (_, a) = behind(&network, 9, Nat::easy().input_filter(has_filter));
        send(&b, addr(9, 1), b"too early");
        assert_eq!(source(&a, &b).await == addr(9, 1), has_filter);
        assert_eq!(source(&a, &c).await, addr(9, 1), "other destinations are not affected");

        send(&b, addr(9, 1), b"answer to the expected port");
        assert_eq!(texts(&a).await.len(), usize::from(has_filter));
        sleep(Duration::from_secs(29)).await;
        send(&b, addr(9, 1), b"renews the memory of the NAT");
        sleep(Duration::from_secs(29)).await;
        texts(&a).await;
        assert_eq!(source(&a, &b).await == addr(9, 1), has_filter);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(source(&a, &b).await, addr(9, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn rebind_changes_public_ports() {
    for nat in [Nat::easy(), Nat::hard()] {
        let (network, b, _c) = two(1);
        let (_, a) = behind(&network, 9, nat);
        let first = source(&a, &b).await;
        network.set_conditions(plain().latency(ms(10)));
        send(&b, first, b"in flight");
        network.set_conditions(plain().latency(ms(5)));
        send(&b, first, b"arrived");
        sleep(ms(5)).await;
        network.rebind(ip(9));
        network.set_conditions(plain());
        let second = source(&a, &b).await;
        assert_ne!(second, first);
        send(&b, first, b"to the previous port");
        send(&b, second, b"to the new port");
        sleep(ms(5)).await;
        assert_eq!(texts(&a).await, ["arrived", "to the new port"]);
        assert_eq!(network.stats().filtered, 2);
        network.rebind(ip(9));
        assert!(![first, second].contains(&source(&a, &b).await));
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "no NAT has the address 10.0.0.1")]
async fn rebind_panics_without_nat() {
    let (network, _a, _b) = two(1);
    network.rebind(ip(1));
}

#[tokio::test(start_paused = true)]
async fn forwarded_port_accepts_all_datagrams() {
    for nat in [Nat::easy(), Nat::hard()] {
        let (network, b, c) = two(1);
        let (_, a) = behind(&network, 9, nat.forward(80, SocketAddr::new(private(2), 1)));
        send(&b, addr(9, 80), b"hello");
        assert_eq!(texts(&a).await, ["hello"]);
        let own = source(&a, &c).await;
        assert_ne!(own, addr(9, 80));
        for _ in 0..2 {
            assert_eq!(source(&a, &b).await, addr(9, 80), "the response comes from this port");
            network.rebind(ip(9));
        }
        assert_ne!(source(&a, &c).await, own);
        send(&c, addr(9, 80), b"the host continues to use its own port");
        assert_eq!(texts(&a).await.len(), 1);
        assert_ne!(source(&a, &c).await, addr(9, 80));
    }
}

#[tokio::test(start_paused = true)]
async fn hosts_behind_one_nat_reach_each_other() {
    for hairpinning in [false, true] {
        let network = Network::new(1);
        network.set_conditions(plain());
        let (inside, a) = behind(&network, 9, Nat::easy().hairpinning(hairpinning));
        let b = inside.host(private(3)).bind(2).unwrap();
        assert_eq!(source(&a, &b).await, SocketAddr::new(private(2), 1), "directly");
        for _ in 0..2 {
            send(&a, addr(9, 2), b"a");
            send(&b, addr(9, 1), b"b");
        }
        let expected: &[_] = if hairpinning { &[addr(9, 1)] } else { &[] };
        let sources: Vec<_> = arrivals(&b, Duration::ZERO).await.into_iter().map(|(_, from, _)| from).collect();
        assert_eq!(sources, expected, "the first datagram opens the way for the other direction");
        assert_eq!(texts(&a).await.len(), if hairpinning { 2 } else { 0 });
    }
}

#[tokio::test(start_paused = true)]
async fn nat_can_be_behind_another_nat() {
    let (network, b, _c) = two(1);
    let carrier = network.nat(ip(9), Nat::easy());
    carrier.set_conditions(plain());
    let (home, a) = behind(&carrier, 1, Nat::easy());
    let neighbour = carrier.host(ip(3)).bind(1).unwrap();
    assert_eq!(source(&a, &neighbour).await, addr(1, 1));
    let (fabric_b, at_b) = (network.host(ip(50)).bind(7).unwrap(), addr(50, 7));
    assert_eq!(source(&a, &fabric_b).await, addr(9, 1));
    network.set_conditions(plain().latency(ms(5)));
    send(&fabric_b, addr(9, 1), b"back");
    assert_eq!(arrivals(&a, ms(10)).await, [(5, at_b, b"back".to_vec())]);
    send(&b, addr(9, 1), b"unsolicited");
    assert!(arrivals(&a, ms(10)).await.is_empty());
    drop(home);
}

/// A host with a firewall has the address of its NAT.
#[tokio::test(start_paused = true)]
async fn nat_with_equal_addresses_is_a_firewall() {
    let network = Network::new(1);
    network.set_conditions(plain());
    let hosts = [1, 2].map(|n| IpAddr::from(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, n)));
    let [a, b] = hosts.map(|ip| network.nat(ip, Nat::easy()).host(ip).bind(1).unwrap());
    send(&a, b.local_addr().unwrap(), b"dropped");
    assert!(texts(&b).await.is_empty());
    assert_eq!(source(&b, &a).await, b.local_addr().unwrap());
    assert_eq!(source(&a, &b).await, a.local_addr().unwrap());
}

#[tokio::test(start_paused = true)]
async fn cuts_apply_to_one_network() {
    let (network, b, _c) = two(1);
    let (home, a) = behind(&network, 8, Nat::easy());
    let (office, c) = behind(&network, 9, Nat::easy());
    let second = home.host(private(3)).bind(2).unwrap();
    home.cut(private(2), private(3));
    send(&a, SocketAddr::new(private(3), 2), b"cut");
    assert!(texts(&second).await.is_empty());
    office.host(private(3));

    home.cut(private(2), ip(1));
    send(&a, addr(1, 1), b"cut");
    assert!(texts(&b).await.is_empty());
    for socket in [&second, &c] {
        source(socket, &b).await;
    }
    assert_eq!(network.stats().cut, 2);
    home.heal_all();
    network.cut(ip(8), ip(1));
    for socket in [&a, &second] {
        send(socket, addr(1, 1), b"cut");
    }
    source(&c, &b).await;
    assert_eq!(network.stats().cut, 4);
    network.heal_all();
    assert_eq!(source(&a, &b).await, addr(8, 1));
    home.cut_one_way(ip(1), private(2));
    send(&b, addr(8, 1), b"cut");
    assert!(texts(&a).await.is_empty());
    assert_eq!(network.stats().cut, 5);
}

#[tokio::test(start_paused = true)]
async fn quic_survives_a_rebind() {
    let network = Network::new(1);
    let home = network.nat(ip(9), Nat::easy());
    let (server, client) = quic(&network.host(ip(1)), &home.host(private(2)));
    let connecting = client.connect(addr(1, 4370), "node").unwrap();
    let accepted = async { server.accept().await.unwrap().await.unwrap() };
    let (dialled, accepted) = tokio::join!(async { connecting.await.unwrap() }, accepted);
    for _ in 0..2 {
        let before = accepted.remote_address();
        network.rebind(ip(9));
        let receive = async {
            let (_send, mut recv) = accepted.accept_bi().await.unwrap();
            recv.read_to_end(100).await.unwrap()
        };
        let say = async {
            let (mut send, _recv) = dialled.open_bi().await.unwrap();
            send.write_all(b"still here").await.unwrap();
            send.finish().unwrap();
            send.stopped().await.ok();
        };
        assert_eq!(tokio::join!(receive, say).0, b"still here");
        assert_ne!(accepted.remote_address(), before);
        assert_eq!(accepted.remote_address().ip(), ip(9));
    }
}

#[tokio::test(start_paused = true)]
async fn host_with_forwarded_port_accepts_connections_after_rebind() {
    let network = Network::new(1);
    let home = network.nat(ip(9), Nat::easy().forward(4370, SocketAddr::new(private(2), 4370)));
    let (server, client) = quic(&home.host(private(2)), &network.host(ip(1)));
    tokio::spawn(serve_echo(server));
    let before = client.connect(addr(9, 4370), "node").unwrap().await.unwrap();
    network.rebind(ip(9));
    echo(&before, b"accepted connections continue").await;
    let after = client.connect(addr(9, 4370), "node").unwrap().await.unwrap();
    echo(&after, b"new connections are accepted").await;
}

#[tokio::test(start_paused = true)]
async fn blocked_nat_drops_only_the_datagrams_that_pass_it() {
    let (network, b, _) = two(1);
    let (inside, a) = behind(&network, 9, Nat::easy());
    let neighbour = inside.host(private(3)).bind(1).unwrap();
    let mapping = source(&a, &b).await;
    network.block_udp(ip(9), true);
    send(&a, addr(1, 1), b"out");
    send(&b, mapping, b"in");
    send(&neighbour, a.local_addr().unwrap(), b"inside");
    assert_eq!(texts(&a).await, ["inside"]);
    assert!(texts(&b).await.is_empty());
    assert_eq!(network.stats().cut, 2);

    network.block_udp(ip(9), false);
    assert_eq!(source(&a, &b).await, mapping);
}

#[tokio::test(start_paused = true)]
async fn faults_of_a_nat_apply_to_the_hosts_behind_it() {
    let (network, b, _) = two(1);
    let (carrier, _) = behind(&network, 9, Nat::easy());
    let (home, a) = behind(&carrier, 8, Nat::easy());
    let mapping = source(&a, &b).await;
    network.freeze(ip(9));
    send(&a, addr(1, 1), b"out");
    send(&b, mapping, b"in");
    assert!(texts(&a).await.is_empty());
    assert!(texts(&b).await.is_empty());

    network.thaw(ip(9));
    assert_eq!(texts(&a).await, ["in"]);
    assert_eq!(texts(&b).await, ["out"]);

    assert!(home.host(private(2)).bind(1).is_err());
    network.kill(ip(9));
    assert!(home.host(private(2)).bind(1).is_ok());
}
