//! Dials that fail: their errors, and their cost for the dialled node.

use super::*;
use crate::sim::Conditions;

async fn pair(network: &Network) -> (Node, Node) {
    let cookie = Cookie::generate();
    let a = node(network, &cookie, "a@10.0.0.1", Config::default()).await;
    (a, node(network, &cookie, "b@10.0.0.2", Config::default()).await)
}

#[tokio::test(start_paused = true)]
async fn dial_to_node_that_has_left_returns_peer_shutting_down() {
    for was_connected in [false, true] {
        let (a, b) = pair(&Network::new(1)).await;
        if was_connected {
            a.connect(b.name()).await.unwrap();
        }
        b.membership().leave().await;
        sleep(secs(5)).await;
        assert_eq!(a.connect(b.name()).await, Err(ConnectError::PeerShuttingDown));
    }
}

/// The dialler has a DNS name, so it is bound to `[::]` if the system has IPv6.
#[tokio::test]
async fn notice_of_node_that_has_left_arrives_on_real_sockets() {
    let cookie = Cookie::generate();
    let a = Node::member("a@a.invalid:0", cookie.clone()).start().await.unwrap();
    let b = Node::member("b@127.0.0.1:0", cookie).start().await.unwrap();
    b.membership().leave().await;
    assert_eq!(a.connect(b.name()).await, Err(ConnectError::PeerShuttingDown));
}

/// A peer that does not respond keeps the node in each step of its shutdown for a while.
#[tokio::test(start_paused = true)]
async fn dial_to_stopping_node_returns_peer_shutting_down() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    network.set_conditions(Conditions::default().latency(Duration::from_millis(20)));
    let mut nodes = Vec::new();
    for host in 1..=3 {
        nodes.push(node(&network, &cookie, &format!("n@10.0.0.{host}"), Config::default()).await);
    }
    let [a, b, silent] = nodes.try_into().unwrap();
    silent.connect(b.name()).await.unwrap();
    sleep(secs(1)).await;
    network.cut(b.local_addr().ip(), silent.local_addr().ip());
    let name = b.name().clone();
    let stopping = tokio::spawn(async move { b.shutdown().await });
    let mut rejected = 0;
    loop {
        sleep(Duration::from_millis(10)).await;
        let result = a.connect(&name).await;
        if stopping.is_finished() {
            break;
        }
        assert_eq!(result, Err(ConnectError::PeerShuttingDown), "after {rejected} dials");
        rejected += 1;
    }
    assert!(rejected >= 10, "{rejected}");
}

#[tokio::test(start_paused = true)]
async fn limit_of_the_dialler_is_not_blamed_on_the_peer() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    let full = node(&network, &cookie, "full@10.0.0.1", Config::with(|config| config.max_sessions = 1)).await;
    let first = node(&network, &cookie, "n@10.0.0.2", Config::default()).await;
    let second = node(&network, &cookie, "n@10.0.0.3", Config::default()).await;
    full.connect(first.name()).await.unwrap();
    assert_eq!(full.connect(second.name()).await, Err(ConnectError::Overloaded));
    assert_eq!(second.connect(full.name()).await, Err(ConnectError::PeerOverloaded));
}

/// The peer closes the connection before it has completed the TLS handshake, so QUIC hides the close code.
#[tokio::test(start_paused = true)]
async fn handshake_that_the_peer_abandons_is_no_protocol_violation() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    network.set_conditions(Conditions::default().latency(Duration::from_millis(20)));
    let a = node(&network, &cookie, "a@10.0.0.1", Config::default()).await;
    let peer = Fake::new(&network, &cookie, "default", "b@10.0.0.2:4370");
    let abandoning = async { timeout(Duration::from_millis(1), peer.endpoint.accept().await.unwrap().accept()).await };
    assert_eq!(tokio::join!(a.connect(peer.name()), abandoning).0, Err(ConnectError::ConnectionLost));
}

#[tokio::test(start_paused = true)]
async fn path_that_is_too_narrow_for_quic_is_named() {
    for (forth, back) in [(1199, 1199), (576, 1500), (1500, 1000)] {
        let network = Network::new(1);
        let (a, b) = pair(&network).await;
        let [from, to] = [&a, &b].map(|node| node.local_addr().ip());
        let path = |mtu| Conditions::default().latency(Duration::from_millis(50)).mtu(mtu);
        network.set_conditions_between(from, to, path(forth));
        network.set_conditions_between(to, from, path(back));
        let error = a.connect(b.name()).await.unwrap_err();
        assert_eq!(error, ConnectError::PathTooNarrow(b.local_addr()), "{forth}, {back}");
        let error = a.identify(crate::discovery::Seed::Address(b.local_addr())).await.unwrap_err();
        assert_eq!(error, ConnectError::PathTooNarrow(b.local_addr()), "{forth}, {back}");
    }
}

#[tokio::test(start_paused = true)]
async fn unresponsive_peer_is_not_taken_for_a_narrow_path() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    let a = node(&network, &cookie, "a@10.0.0.1", Config::default()).await;
    // Its socket responds, but it accepts no handshake.
    let ignoring = Fake::new(&network, &cookie, "default", "b@10.0.0.2:4370");
    for name in [ignoring.name(), &"absent@10.0.0.3".parse().unwrap()] {
        assert_eq!(a.connect(name).await, Err(ConnectError::Timeout(secs(5))));
    }
}

#[tokio::test(start_paused = true)]
async fn close_of_abandoned_dial_draws_no_retry() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    network.set_conditions(Conditions::default().latency(Duration::from_millis(1)));
    let hub = node(&network, &cookie, "hub@10.0.0.1", Config::default()).await;
    let outsider = Fake::new(&network, &Cookie::generate(), "default", "x@10.0.0.9:4370");
    // After this failure, the address must be validated.
    outsider.endpoint.dial(&outsider.tls, hub.local_addr(), hub.name()).await.unwrap_err();
    sleep(secs(1)).await;
    let before = hub.stats().admission;

    network.cut(hub.local_addr().ip(), outsider.host.ip());
    let dial = outsider.endpoint.knock(&outsider.tls, hub.local_addr(), hub.name());
    sleep(Duration::from_millis(100)).await;
    network.heal_all();
    drop(dial);
    sleep(secs(5)).await;
    assert_eq!(hub.stats().admission, before);
}

/// The first flight of a dial has two packets, and each may draw a Retry.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn nodes_with_old_cookie_draw_at_most_two_retries_per_dial() {
    for is_one_host in [false, true] {
        let (network, old) = (Network::new(1), Cookie::generate());
        network.set_conditions(Conditions::default().latency(Duration::from_millis(1)));
        let hub = node(&network, &Cookie::generate(), "hub@10.0.0.1", Config::default()).await;
        let mut nodes = Vec::new();
        for n in 0..20 {
            let host = network.host([10, 0, 1, if is_one_host { 1 } else { n + 1 }]);
            let builder = Node::member(format!("n@{}:{}", host.ip(), 5000 + u16::from(n)), old.clone()).network(&host);
            nodes.push(builder.join(hub.name()).start().await.unwrap());
        }
        sleep(secs(60)).await;
        let dials: u64 = nodes.iter().map(|node| node.stats().events.dials_failed).sum();
        let stats = hub.stats().admission;
        println!("one host: {is_one_host}; {dials} dials in a minute; {stats:?}");
        assert!(stats.retries_sent <= 2 * (dials + 20), "{dials} dials: {stats:?}");
    }
}
