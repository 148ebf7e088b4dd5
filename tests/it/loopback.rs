//! Basic operations over real sockets.

use std::time::Duration;

use distribute::error::{CallError, SendError};
use distribute::node::SessionChange;
use distribute::{Address, Config, Cookie, Effect, Method, Node};
use kit::test_env::is_long;
use kit::{Sessions, down, within};

async fn node(name: &str, cookie: &Cookie) -> Node {
    Node::member(format!("{name}@127.0.0.1:0"), cookie.clone()).start().await.unwrap()
}

/// Two nodes connect, and each lists the other as a peer.
#[tokio::test]
async fn two_nodes_connect() {
    let cookie = Cookie::generate();
    let (a, b) = (node("a", &cookie).await, node("b", &cookie).await);
    assert_eq!(a.connect(b.name()).await.unwrap(), b.id());
    assert_eq!(a.sessions(), [b.id()]);
    let mut events = Sessions::of(&b);
    assert_eq!(events.next().await, Some(SessionChange::Up(a.id())));
    assert_eq!(b.sessions(), [a.id()]);
    let started = std::time::Instant::now();
    let round_trip = b.ping(a.name()).timeout(Duration::from_secs(60)).await.unwrap();
    assert!(round_trip <= started.elapsed());
    a.shutdown().await;
    assert_eq!(events.next().await, Some(down(&a.id(), distribute::node::DisconnectReason::Left)));
    b.shutdown().await;
    assert_eq!(events.next().await, None);
}

/// A node that shuts down immediately after it has connected notifies its peer, which need not wait for the liveness
/// timeout.
#[tokio::test]
async fn shutdown_immediately_after_connect_notifies_peer() {
    let cookie = Cookie::generate();
    let b = node("b", &cookie).await;
    let mut events = Sessions::of(&b);
    for _ in 0..5 {
        let a = node("a", &cookie).await;
        a.connect(b.name()).await.unwrap();
        a.shutdown().await;
        assert_eq!(events.next().await, Some(SessionChange::Up(a.id())));
        let ended = within(Duration::from_secs(5), events.next()).await;
        assert_eq!(ended, Some(down(&a.id(), distribute::node::DisconnectReason::Left)));
    }
}

/// An address is sent in a message to a second node and on to a third one, where it still leads to its mailbox.
#[tokio::test]
async fn forwarded_address_still_reaches_its_mailbox() {
    let cookie = Cookie::generate();
    let (a, b, c) = (node("a", &cookie).await, node("b", &cookie).await, node("c", &cookie).await);
    let mut origin = a.mailbox::<String>();
    let mut relay = b.mailbox::<Address<String>>();
    let mut end = c.mailbox::<Address<String>>();

    let remote = relay.address().bind(&a);
    remote.send(origin.address()).await.unwrap();
    let forwarded = relay.recv().await.unwrap();
    end.address().bind(&b).send(forwarded).await.unwrap();
    let forwarded = end.recv().await.unwrap();
    assert_eq!(forwarded, origin.address());
    forwarded.send("hello".into()).await.unwrap();
    assert_eq!(origin.recv().await.as_deref(), Some("hello"));
}

/// A thousand concurrent calls, a panic, a missing method and a timeout.
#[tokio::test]
async fn calls_return_response_or_typed_error() {
    strict_tokio::expect_panics("deliberate panic");
    const DOUBLE: Method<u64, u64> = Method::new("double");
    const PANIC: Method<u64, u64> = Method::new("panic");
    const NEVER: Method<u64, u64> = Method::new("never");
    const MISSING: Method<u64, u64> = Method::new("missing");
    let cookie = Cookie::generate();
    let (a, b) = (node("a", &cookie).await, node("b", &cookie).await);
    b.handle(DOUBLE, |n| async move { 2 * n }).unwrap();
    b.handle(PANIC, |_| async move { panic!("deliberate panic") }).unwrap();
    b.handle(NEVER, |_| std::future::pending()).unwrap();

    let mut calls = tokio::task::JoinSet::new();
    for n in 0..1000 {
        let (a, to) = (a.clone(), b.name().clone());
        calls.spawn(async move { (n, a.call(&to, DOUBLE, n).await) });
    }
    while let Some(done) = calls.join_next().await {
        let (n, response) = done.unwrap();
        assert_eq!(response, Ok(2 * n));
    }
    assert_eq!(a.call(b.name(), PANIC, 1).await, Err(CallError::Panicked));
    assert_eq!(a.call(b.name(), MISSING, 1).await, Err(CallError::NoSuchMethod("missing".into())));
    let short = Duration::from_millis(50);
    let late = a.call(b.name(), NEVER, 1).timeout(short).await.unwrap_err();
    assert_eq!(late, CallError::Timeout(short));
    assert_eq!(late.effect(), Effect::Unknown);
    assert_eq!(a.call(b.name(), DOUBLE, 4).await, Ok(8));
    b.shutdown().await;
}

/// Small and large messages arrive in the order of sending.
#[tokio::test]
async fn small_and_large_messages_arrive_in_order() {
    let cookie = Cookie::generate();
    let (a, b) = (node("a", &cookie).await, node("b", &cookie).await);
    let mut inbox = b.mailbox::<distribute::Bytes>();
    let remote = inbox.address().bind(&a);
    let sending = tokio::spawn(async move {
        for n in 0..60u8 {
            let size = if n % 3 == 0 { 2_000_000 } else { 1 };
            remote.send(vec![n; size].into()).await.unwrap();
        }
    });
    for n in 0..60u8 {
        let message = inbox.recv().await.unwrap();
        assert_eq!(message[0], n);
    }
    sending.await.unwrap();
}

/// After a session has ended, the next send to an address that was used in it fails once.
#[tokio::test]
async fn send_after_session_end_fails_once() {
    let cookie = Cookie::generate();
    let (a, b) = (node("a", &cookie).await, node("b", &cookie).await);
    let mut inbox = b.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    remote.send(1).await.unwrap();
    assert_eq!(inbox.recv().await, Some(1));
    a.disconnect(b.name()).await;
    assert_eq!(remote.send(2).await, Err(SendError::SessionEnded(b.id())));
    remote.send(3).await.unwrap();
    assert_eq!(inbox.recv().await, Some(3));
}

/// A message that is accepted just before shutdown, as the first on its stream, is still delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepted_messages_survive_shutdown() {
    let cookie = Cookie::generate();
    let b = node("b", &cookie).await;
    for round in 0..if is_long() { 20 } else { 8 } {
        let a = node("a", &cookie).await;
        a.ping(b.name()).timeout(Duration::from_secs(5)).await.unwrap();
        let mut inbox = b.mailbox::<u64>();
        inbox.address().bind(&a).send(round).await.unwrap();
        a.shutdown().await;
        assert_eq!(within(Duration::from_secs(5), inbox.recv()).await, Some(round), "round {round}");
    }
}

/// Nodes with DNS names choose their bind address themselves and are reachable by name.
#[tokio::test]
async fn nodes_named_by_dns_connect() {
    let cookie = Cookie::generate();
    let start = |name: &str| Node::member(name, cookie.clone()).start();
    let (a, b) = (start("a@localhost:0").await.unwrap(), start("b@localhost:0").await.unwrap());
    assert_eq!(a.connect(b.name()).await, Ok(b.id()));
}

/// Without IPv6, there is nothing to test.
#[tokio::test]
async fn nodes_with_ipv6_addresses_connect() {
    if std::net::UdpSocket::bind("[::1]:0").is_err() {
        return;
    }
    let cookie = Cookie::generate();
    let start = |name: &str| Node::member(name, cookie.clone()).start();
    let (a, b) = (start("a@[::1]:0").await.unwrap(), start("b@[::1]:0").await.unwrap());
    assert_eq!(a.connect(b.name()).await, Ok(b.id()));
}

/// Local sends are bounded in messages and in bytes. A message that exceeds the limit is accepted if the mailbox is
/// empty.
#[tokio::test]
async fn local_sends_are_bounded_in_messages_and_bytes() {
    let mut config = Config::default();
    (config.mailbox_capacity, config.flow_control.mailbox_capacity_bytes) = (10, 1_000_000);
    let start = Node::member("a@127.0.0.1:0", Cookie::generate()).config(config).start();
    let node = start.await.unwrap();
    let is_full = |error: SendError| matches!(error, SendError::Full);

    let mut small = node.mailbox::<u8>();
    let to = small.address();
    (0..10).for_each(|n| to.try_send(n).unwrap());
    assert!(is_full(to.try_send(10).unwrap_err().error));
    assert_eq!(small.recv().await, Some(0));

    let mut large = node.mailbox::<Vec<Vec<u8>>>();
    let to = large.address();
    (0..3).for_each(|_| to.try_send(vec![vec![0; 150_000]; 2]).unwrap());
    assert!(is_full(to.try_send(vec![vec![0; 150_000]; 2]).unwrap_err().error));
    for _ in 0..3 {
        assert!(large.recv().await.is_some());
    }
    to.try_send(vec![vec![0; 2_000_000]]).unwrap();
    assert!(is_full(to.try_send(Vec::new()).unwrap_err().error));
    let waiting = tokio::spawn(async move { to.send(Vec::new()).await });
    assert!(large.recv().await.is_some());
    assert_eq!(waiting.await.unwrap(), Ok(()));
    assert_eq!(large.recv().await, Some(Vec::new()));
}

#[tokio::test]
async fn node_starts_at_once_with_the_port_and_the_votes_of_a_dropped_one() {
    let (cookie, votes) = (Cookie::generate(), tempfile::tempdir().unwrap());
    let start = |name: &str| Node::member(name, cookie.clone()).vote_dir(votes.path()).start();
    let peer = Node::member("peer@127.0.0.1:0", cookie.clone()).start().await.unwrap();
    let mut node = start("n@127.0.0.1:0").await.unwrap();
    for has_same_port in [true, false] {
        node.connect(peer.name()).await.unwrap();
        let name = if has_same_port { node.name().to_string() } else { "n@127.0.0.1:0".to_owned() };
        drop(node);
        node = start(&name).await.unwrap();
    }
}
