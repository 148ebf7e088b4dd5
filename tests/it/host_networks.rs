//! Addresses, routes and proxies of a host, with real sockets.

use std::assert_matches;
use std::net::UdpSocket;

use distribute::discovery::Seed;
use distribute::error::{CallError, ConnectError, SendError};
use distribute::membership::HealthIssue;
use distribute::{Config, Cookie, Effect, Method, Node, NodeName};
use kit::log::Log;
use kit::namespace::{configure, enter};
use kit::proxy::{Proxy, Source};
use kit::{millis, secs, within};
use tracing::Level;

const NOTHING: Method<(), ()> = Method::new("nothing");

fn has_path_fault(node: &Node) -> bool {
    node.health().issues().iter().any(|issue| matches!(issue, HealthIssue::PathFault { .. }))
}

/// Waits until `server` receives the packets of `laptop` from this IP address.
async fn wait_for_source(server: &Node, laptop: &Node, ip: &str) {
    let inspection = distribute::inspect::InspectionClient::new(laptop, server.name());
    within(secs(60), async {
        loop {
            let sessions = inspection.sessions(Default::default()).timeout(secs(60)).await.unwrap().items;
            if sessions[0].address.unwrap().ip().to_string() == ip {
                return;
            }
            tokio::time::sleep(millis(100)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn outbound_only_node_uses_the_address_in_its_name_while_the_host_has_it() {
    if !enter("host_networks::outbound_only_node_uses_the_address_in_its_name_while_the_host_has_it") {
        return;
    }
    let cookie = Cookie::generate();
    let builder = |name| Node::member(name, cookie.clone()).config(Config::wan());
    configure("address add 192.0.2.1/32 dev lo");
    let server = builder("s@192.0.2.1").start().await.unwrap();
    builder("l@192.0.2.9").start().await.unwrap_err();
    builder("l@192.0.2.9").outbound_only().bind(([192, 0, 2, 9], 0).into()).start().await.unwrap_err();
    let local = builder("l@127.0.1.1").outbound_only().start().await.unwrap();
    assert!(local.local_addr().ip().is_loopback());

    let laptop = builder("l@192.0.2.9").outbound_only().join(server.name()).start().await.unwrap();
    wait_for_source(&server, &laptop, "192.0.2.1").await;
    for (change, source) in [("add", "192.0.2.9"), ("delete", "192.0.2.1"), ("add", "192.0.2.9")] {
        configure(&format!("address {change} 192.0.2.9/32 dev lo"));
        wait_for_source(&server, &laptop, source).await;
    }
    assert_eq!(laptop.stats().events.sessions_ended, 0);
    laptop.shutdown().await;
    UdpSocket::bind("192.0.2.9:4370").unwrap();
    UdpSocket::bind(laptop.local_addr()).unwrap();
}

#[tokio::test]
#[cfg(feature = "full")]
async fn outbound_only_node_leaves_an_interface_that_is_down_or_unplugged() {
    if !enter("host_networks::outbound_only_node_leaves_an_interface_that_is_down_or_unplugged") {
        return;
    }
    let cookie = Cookie::generate();
    let builder = |name| Node::member(name, cookie.clone()).config(Config::wan());
    configure("address add 192.0.2.1/32 dev lo");
    configure("link add name cable type veth peer name switch");
    configure("address add 192.0.2.9/32 dev cable");
    configure("link set switch up");
    let server = builder("s@192.0.2.1").start().await.unwrap();
    let laptop = builder("l@192.0.2.9").outbound_only().join(server.name()).start().await.unwrap();
    for (change, source) in [("cable down", "192.0.2.1"), ("cable up", "192.0.2.9"), ("switch down", "192.0.2.1")] {
        configure(&format!("link set {change}"));
        wait_for_source(&server, &laptop, source).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failure_to_send_is_in_the_error_the_log_and_the_health() {
    if !enter("host_networks::failure_to_send_is_in_the_error_the_log_and_the_health") {
        return;
    }
    configure("address add 192.0.2.1/32 dev lo");
    configure("route add prohibit 198.51.100.2");
    configure("route add blackhole 198.51.100.3");
    for (name, peer, remedy) in [
        ("l@127.0.1.1", "198.51.100.1", "loopback address 127.0.1.1"),
        ("l@192.0.2.1", "198.51.100.1", "add a route"),
        ("l@any.invalid", "198.51.100.1", "add a route"),
        ("l@192.0.2.1", "198.51.100.2", "firewall"),
        ("l@192.0.2.1", "198.51.100.3", "add a route"),
        ("l@192.0.2.9", "192.0.2.1", "has lost"),
    ] {
        let (log, _guard) = Log::capture(Level::WARN);
        configure("address add 192.0.2.9/32 dev lo");
        let node = Node::member(name, Cookie::generate()).start().await.unwrap();
        configure("address delete 192.0.2.9/32 dev lo");
        let target: NodeName = format!("s@{peer}").parse().unwrap();
        let failed = node.call(&target, NOTHING, ()).timeout(secs(1)).await.unwrap_err();
        assert_eq!((failed.effect(), failed.is_permanent()), (Effect::NotDone, false));
        let CallError::NotSent(SendError::NotConnected { source: Some(error), .. }) = failed else {
            panic!("{failed:?}")
        };
        assert!(error.to_string().contains(remedy), "{name} to {peer}: {error}");
        assert_eq!(node.connect(&target).await.unwrap_err(), error);
        assert_eq!(node.ping(&target).await.unwrap_err(), error);
        assert_eq!(node.identify(peer.parse().unwrap()).await.unwrap_err(), error);
        assert_eq!(log.only("no direct path").field("error"), error.to_string());
        assert!(has_path_fault(&node));
        node.shutdown().await;
    }
}

#[tokio::test]
async fn short_failure_to_send_ends_no_session() {
    if !enter("host_networks::short_failure_to_send_ends_no_session") {
        return;
    }
    let (log, _guard) = Log::capture(Level::INFO);
    let cookie = Cookie::generate();
    let builder = |name| Node::member(name, cookie.clone()).config(Config::wan());
    configure("address add 192.0.2.1/32 dev lo");
    configure("address add 192.0.2.2/32 dev lo");
    let a = builder("a@192.0.2.1").start().await.unwrap();
    let b = builder("b@192.0.2.2").start().await.unwrap();
    a.ping(b.name()).await.unwrap();
    configure("address delete 192.0.2.2/32 dev lo");
    let error = a.ping(b.name()).timeout(secs(1)).await.unwrap_err();
    assert_matches!(error, ConnectError::CannotSend { .. });
    assert!(!log.with_message("packet not sent").is_empty());
    configure("address add 192.0.2.2/32 dev lo");
    a.ping(b.name()).await.unwrap();
    assert_eq!(a.stats().events.sessions_ended, 0);
    assert!(!has_path_fault(&a));
}

#[tokio::test]
async fn response_from_another_address_is_in_the_error_the_log_and_the_health() {
    let (log, _guard) = Log::capture(Level::WARN);
    let cookie = Cookie::generate();
    let a = Node::member("a@127.0.0.1:0", cookie.clone()).start().await.unwrap();
    let b = Node::member("b@127.0.0.1:0", cookie).config(Config::wan()).start().await.unwrap();
    let inside = a.local_addr();
    let proxy = Proxy::start(Source::Other, move |_| inside).await;
    let name: NodeName = format!("a@{}", proxy.address).parse().unwrap();
    let (named, unnamed) = tokio::join!(b.connect(&name), b.identify(Seed::Address(proxy.address)));
    let error = named.unwrap_err();
    assert_matches!(&error, ConnectError::WrongSource { dialled, .. } if **dialled == proxy.address);
    assert_eq!(unnamed.unwrap_err(), error);
    assert_eq!(log.only("no direct path").field("error"), error.to_string());
    assert!(has_path_fault(&b));
}

#[tokio::test]
#[cfg(feature = "full")]
async fn members_behind_such_proxies_communicate_through_a_third_one() {
    let cookie = Cookie::generate();
    let builder = |name: &str| Node::member(name, cookie.clone()).config(Config::wan());
    let third = builder("c@127.0.0.1:0").start().await.unwrap();
    let container = async |name| {
        let inside = kit::ports::reserve_address([127, 0, 0, 1]);
        let proxy = Proxy::start(Source::Other, move |_| inside).await;
        let builder = builder(&format!("{name}@{}", proxy.address)).bind(inside).join(third.name());
        (builder.start().await.unwrap(), proxy)
    };
    let (a, _proxy) = container("a").await;
    let (b, _proxy) = container("b").await;
    b.handle(NOTHING, async |()| ()).unwrap();
    within(secs(60), a.membership().wait_for_alive(3)).await.unwrap();
    a.call(b.name(), NOTHING, ()).timeout(secs(60)).await.unwrap();
    assert!(third.stats().relay.bytes_forwarded > 0);
}

#[tokio::test]
async fn node_joins_through_a_balancer_that_keeps_its_first_flow_on_the_node_itself() {
    for expects_others in [false, true] {
        let cookie = Cookie::generate();
        let running = Node::member("z@127.0.0.1:0", cookie.clone()).start().await.unwrap();
        let other = running.local_addr();
        let mut is_first = true;
        let select = move |sender| if std::mem::take(&mut is_first) { sender } else { other };
        let balancer = Proxy::start(Source::Dialled, select).await;
        let builder = Node::member("a@127.0.0.1:0", cookie).join(balancer.address.to_string());
        let builder = if expects_others { builder.bootstrap_expect(2) } else { builder };
        let node = builder.start().await.unwrap();
        within(secs(60), node.ready()).await.unwrap();
        assert!(node.membership().member(running.name()).is_some());
    }
}
