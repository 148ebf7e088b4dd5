//! Closing sessions, and requests that are never sent, over the in-memory network.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::{CallError, ConnectError, SendError};
use distribute::node::{DEFAULT_PORT, SessionChange};
use distribute::sim::Conditions;
use distribute::{Address, Bytes, Effect, Group, Mailbox, Method, Name, Node, ReplyTo, Retry};
use kit::test_env::is_long;
use kit::{Sessions, World, config_without_probes, ip, millis, next, no_event_within, secs};
use tokio::time::{Instant, sleep};

const NAME: Name<u64> = Name::new("name");
const GROUP: Group<u64> = Group::new("group");
const ECHO: Method<u64, u64> = Method::new("echo");
const STREAM: Method<u64, u64> = Method::new("stream");
const LARGE: Method<(u64, Bytes), ()> = Method::new("large");

/// Starts nodes `a` and `b` on hosts 1 and 2, which are members of one cluster. Without probes, the connection between
/// them carries only the traffic of the test.
async fn two_members(world: &World) -> (Node, Node) {
    let a = world.node_without_probes("a", 1).await;
    let b = world.builder("b", 2).config(config_without_probes()).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    a.membership().wait_for_alive(2).await.unwrap();
    (a, b)
}

/// The requests that a node has handled.
type Handled = Arc<Mutex<Vec<u64>>>;

fn serve(node: &Node) -> Handled {
    let handled = Handled::default();
    let (calls, streams, large) = (handled.clone(), handled.clone(), handled.clone());
    let handle = move |n| {
        calls.lock().unwrap().push(n);
        std::future::ready(n)
    };
    node.handle(ECHO, handle).unwrap();
    let stream = move |n, mut sink: distribute::rpc::StreamSender<u64>| {
        streams.lock().unwrap().push(n);
        async move { Ok(sink.send(n).await?) }
    };
    node.handle_stream(STREAM, stream).unwrap();
    let handle = move |(n, _)| {
        large.lock().unwrap().push(n);
        std::future::ready(())
    };
    node.handle(LARGE, handle).unwrap();
    handled
}

/// While a session closes, an address that was used in it fails once. All other operations wait for the next session.
#[tokio::test(start_paused = true)]
async fn operations_wait_while_a_session_closes() {
    for by_peer in [true, false] {
        let world = World::new(1);
        world.network.set_conditions(Conditions::default().latency(millis(100)));
        let (a, b) = two_members(&world).await;
        serve(&b);
        let mut mailbox = b.mailbox::<u64>();
        b.registry().register(NAME, &mailbox).everywhere().await.unwrap();
        let mut requests = b.mailbox::<ReplyTo<u64>>();
        let (used, fresh) = (mailbox.address().bind(&a), mailbox.address().bind(&a));
        let to_requests = requests.address().bind(&a);
        used.send(0).await.unwrap();
        let mut events = Sessions::of(&a);
        assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));

        tokio::spawn(if by_peer { b.disconnect(a.name()) } else { a.disconnect(b.name()) });
        sleep(millis(150)).await;
        assert_eq!(a.sessions(), [b.id()], "the session is still closing");

        assert_eq!(used.send(1).await, Err(SendError::SessionEnded(b.id())));
        assert_matches!(used.try_send(1).unwrap_err().error, SendError::NotConnected { .. });
        let replying = async { requests.recv().await.unwrap().reply(7).await };
        let registry = a.registry();
        let (again, first, named, called, cast, mailbox_call, replied, connected) = tokio::join!(
            used.send(2),
            fresh.send(3),
            registry.send(NAME, 4),
            a.call(b.name(), ECHO, 5),
            a.call(b.name(), ECHO, 6).cast(),
            to_requests.call(|reply_to| reply_to),
            replying,
            a.connect(b.name()).into_future(),
        );
        assert_eq!((again, first, named), (Ok(()), Ok(()), Ok(())), "by the peer: {by_peer}");
        assert_eq!((called, cast, mailbox_call, replied), (Ok(5), Ok(()), Ok(7), Ok(())), "by the peer: {by_peer}");
        assert_eq!(connected, Ok(b.id()));
        assert_matches!(next(&mut events).await, SessionChange::Down { node, .. } if node == b.id());
        assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
        let mut received = BTreeSet::new();
        while received.len() < 4 {
            received.insert(mailbox.recv().await.unwrap());
        }
        assert_eq!(received, BTreeSet::from([0, 2, 3, 4]));
        assert!(no_event_within(&mut events, secs(1)).await, "the new session stays open");
    }
}

/// A loop that repeats a send does not block the runtime while the peer shuts down.
#[tokio::test(start_paused = true)]
async fn send_loop_does_not_spin_during_peer_shutdown() {
    let world = World::new(2);
    world.network.set_conditions(Conditions::default().latency(millis(20)));
    let (a, b) = two_members(&world).await;
    let remote = b.mailbox::<u64>().address().bind(&a);
    let mailbox: Mailbox<u64> = b.mailbox();
    let address = mailbox.address().bind(&a);
    drop(remote);
    address.send(0).await.unwrap();
    let stopping = tokio::spawn(async move { b.shutdown().await });
    let (mut ended, mut rejected) = (0, 0);
    let started = Instant::now();
    while started.elapsed() < secs(30) {
        match address.send(1).await {
            Ok(()) => {}
            Err(SendError::SessionEnded(_)) => ended += 1,
            Err(_) => rejected += 1,
        }
        assert!(ended + rejected < 1000, "{ended} and {rejected} errors in {:?}", started.elapsed());
    }
    assert_eq!(ended, 1);
    stopping.await.unwrap();
}

/// The session survives the loss of any packets while an idle connection closes.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn session_survives_packet_loss_during_idle_close() {
    let world = World::new(3);
    world.network.set_conditions(Conditions::default().latency(millis(20)));
    let (a, b) = world.pair_without_probes().await;
    let mailbox = b.mailbox::<u64>();
    let remote = mailbox.address().bind(&a);
    remote.send(0).await.unwrap();
    let mut events = [Sessions::of(&a), Sessions::of(&b)];
    for events in &mut events {
        assert_matches!(next(events).await, SessionChange::Up(_));
    }
    for lost in (0..160).step_by(if is_long() { 10 } else { 30 }) {
        for (from, to) in [(1, 2), (2, 1)] {
            remote.send(lost).await.unwrap();
            sleep(secs(60) + millis(lost)).await;
            world.network.cut_one_way(ip(from), ip(to));
            sleep(secs(1)).await;
            world.network.heal_all();
            for events in &mut events {
                let is_quiet = no_event_within(events, secs(15)).await;
                assert!(is_quiet, "packets from host {from} are lost {lost} ms after the connection became idle");
            }
        }
    }
}

/// Returns nodes `a` and `b`, 100 ms before `a` receives the GOAWAY for their idle connection. Packets from `a` are
/// lost for 200 ms, so `b` receives a ping together with the end of the close, and sends no pong.
async fn pair_before_idle_close(world: &World) -> (Node, Node) {
    world.network.set_conditions(Conditions::default().latency(millis(20)));
    let mut config = config_without_probes();
    config.idle_timeout = secs(30);
    // The liveness ping after the call is the last use of the connection.
    let closes_after = config.connection.ping_interval + config.idle_timeout;
    let a = world.node_without_probes("a", 1).await;
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    b.handle(ECHO, |n| async move { n }).unwrap();
    a.connect(b.name()).await.unwrap();
    // The pings that follow the handshake must be over, because they would move the idle close.
    sleep(secs(10)).await;
    a.call(b.name(), ECHO, 1).await.unwrap();
    sleep(closes_after - millis(100)).await;
    let network = world.network.clone();
    network.cut_one_way(ip(1), ip(2));
    tokio::spawn(async move {
        sleep(millis(200)).await;
        network.heal_all();
    });
    (a, b)
}

#[tokio::test(start_paused = true)]
async fn ping_succeeds_while_peer_closes_idle_connection() {
    let (a, b) = pair_before_idle_close(&World::new(3)).await;
    let round_trip = a.ping(b.name()).await.unwrap();
    assert!((millis(40)..millis(60)).contains(&round_trip), "{round_trip:?}");
}

#[tokio::test(start_paused = true)]
async fn pending_ping_does_not_reconnect_after_disconnect() {
    let (a, b) = pair_before_idle_close(&World::new(3)).await;
    let (pong, ()) = tokio::join!(a.ping(b.name()).into_future(), async {
        // The GOAWAY has arrived, and the close is not complete.
        sleep(millis(150)).await;
        a.disconnect(b.name()).await;
    });
    assert_eq!((pong, a.sessions()), (Err(ConnectError::ConnectionLost), vec![]));
}

/// Starts another node `b` on its own host.
async fn second_b(world: &World) -> Node {
    let builder = world.builder("b", 2).network(&world.network.host(ip(3)));
    builder.bind((ip(3), DEFAULT_PORT).into()).start().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn duplicate_is_rejected_while_running_node_closes_its_connection() {
    for is_disconnecting in [false, true] {
        let world = World::new(3);
        let (a, b) = pair_before_idle_close(&world).await;
        let duplicate = second_b(&world).await;
        let (connected, ()) = tokio::join!(duplicate.connect(a.name()).into_future(), async {
            if is_disconnecting {
                // `a` has started its check, and the idle close has not begun.
                sleep(millis(70)).await;
                b.disconnect(a.name()).await;
            }
        });
        assert_eq!(connected, Err(ConnectError::NameInUse), "disconnecting: {is_disconnecting}");
    }
}

#[tokio::test(start_paused = true)]
async fn successor_is_accepted_if_node_is_unreachable_after_closing_its_connection() {
    let world = World::new(3);
    let (a, _b) = pair_before_idle_close(&world).await;
    // The small packets of the close arrive, but the first packet of a new connection does not.
    world.network.set_conditions_between(ip(1), ip(2), Conditions::default().latency(millis(20)).mtu(1000));
    assert_eq!(second_b(&world).await.connect(a.name()).await, Ok(a.id()));
}

/// Sends requests of every kind to an unreachable node, and checks that none took effect.
async fn assert_requests_not_done(a: &Node, b: &Node, to_requests: &Address<ReplyTo<u64>>, time: Duration) {
    let started = Instant::now();
    let call = async { a.call(b.name(), ECHO, 1).timeout(time).await.unwrap_err().effect() };
    let multicall = async { a.multicall([b.name()], ECHO, 2).timeout(time).await.remove(0).unwrap_err().effect() };
    let stream = async {
        match a.call_stream(b.name(), STREAM, 4).timeout(time).await {
            Ok(mut stream) => stream.next().await.unwrap().unwrap_err().effect(),
            Err(error) => error.effect(),
        }
    };
    let large =
        async { a.call(b.name(), LARGE, (5, vec![0; 1 << 20].into())).timeout(time).await.unwrap_err().effect() };
    let mailbox_call = async { to_requests.call(|reply_to| reply_to).timeout(time).await.unwrap_err().effect() };
    let cancelled = async {
        let call = tokio::time::timeout(millis(500), a.call(b.name(), ECHO, 6));
        assert!(call.await.is_err());
        Effect::NotDone
    };
    let effects = tokio::join!(call, multicall, stream, large, mailbox_call, cancelled);
    let effects = [effects.0, effects.1, effects.2, effects.3, effects.4, effects.5];
    assert_eq!(effects, [Effect::NotDone; 6], "call, multicall, stream, large call, mailbox call, dropped call");
    assert!(started.elapsed() < time + millis(10), "{:?}", started.elapsed());
}

/// A request that was never handed to a connection fails as not done, and is not sent later. This holds without a
/// session, and in a session whose connection was closed.
#[tokio::test(start_paused = true)]
async fn unsent_requests_fail_as_not_done() {
    for has_session in [false, true] {
        let world = World::new(4);
        let (a, b) = two_members(&world).await;
        let handled = serve(&b);
        let (mut mailbox, mut requests) = (b.mailbox::<u64>(), b.mailbox::<ReplyTo<u64>>());
        b.groups().join(GROUP, &mailbox).unwrap();
        let (remote, to_requests) = (mailbox.address().bind(&a), requests.address().bind(&a));
        remote.send(0).await.unwrap();
        assert_eq!(mailbox.recv().await, Some(0));
        if has_session {
            sleep(secs(90)).await;
        } else {
            a.disconnect(b.name()).await;
        }
        assert_eq!(a.sessions().len(), usize::from(has_session));
        world.network.cut(ip(1), ip(2));
        assert_requests_not_done(&a, &b, &to_requests, secs(1)).await;
        if has_session {
            let report = a.groups().broadcast(GROUP, &1).timeout(secs(1)).await.unwrap();
            assert_eq!((report.len(), report.count(distribute::groups::Delivery::NotConnected)), (1, 1));
        } else {
            let cast = a.call(b.name(), ECHO, 3).timeout(secs(1)).cast().await;
            assert_eq!(cast.unwrap_err().effect(), Effect::NotDone);
        }
        world.network.heal_all();
        sleep(secs(30)).await;
        assert_eq!(a.call(b.name(), ECHO, 7).await, Ok(7));
        assert_eq!(*handled.lock().unwrap(), [7], "session: {has_session}");
        assert!(mailbox.try_recv().is_err() && requests.try_recv().is_err());
    }
}

/// If a session ends because its peer cannot be dialled, its requests fail as not done.
#[tokio::test(start_paused = true)]
async fn unsent_requests_fail_as_not_done_when_session_ends() {
    let world = World::new(5);
    let (a, b) = two_members(&world).await;
    let requests = b.mailbox::<ReplyTo<u64>>();
    let to_requests = requests.address().bind(&a);
    sleep(secs(90)).await;
    assert_eq!(a.sessions(), [b.id()]);
    world.network.cut(ip(1), ip(2));
    assert_requests_not_done(&a, &b, &to_requests, secs(20)).await;
}

/// Calls that time out before the node is reachable again are retried.
#[tokio::test(start_paused = true)]
async fn retry_continues_until_node_is_reachable() {
    for has_session in [false, true] {
        let world = World::new(6);
        let (a, b) = world.pair_without_probes().await;
        let handled = serve(&b);
        if has_session {
            assert_eq!(a.call(b.name(), ECHO, 0).await, Ok(0));
            sleep(secs(90)).await;
        }
        world.network.cut(ip(1), ip(2));
        let (a, to) = (a.clone(), b.name().clone());
        let calling = tokio::spawn(async move {
            let retry = Retry::new().attempts(20);
            retry.run(async || a.call(&to, ECHO, 1).timeout(secs(1)).await).await
        });
        sleep(secs(3)).await;
        world.network.heal_all();
        assert_eq!(calling.await.unwrap(), Ok(1));
        assert_eq!(handled.lock().unwrap().iter().filter(|n| **n == 1).count(), 1);
    }
}

/// With more requests than the buffers and the path can hold, unsent requests fail with `Effect::NotDone` and never
/// run.
#[tokio::test(start_paused = true)]
async fn request_reported_as_not_done_never_runs() {
    for (size, calls) in [(48 * 1024, 400), (2 << 20, 20)] {
        let world = World::new(7);
        let (a, b) = world.pair_without_probes().await;
        let handled = serve(&b);
        assert_eq!(a.call(b.name(), ECHO, 1000).await, Ok(1000));
        world.network.freeze(ip(2));
        let mut calling = tokio::task::JoinSet::new();
        for n in 0..calls {
            let (a, to) = (a.clone(), b.name().clone());
            calling.spawn(async move { (n, a.call(&to, LARGE, (n, vec![0; size].into())).timeout(secs(1)).await) });
        }
        let (mut unsent, mut unknown) = (BTreeSet::new(), 0);
        while let Some(call) = calling.join_next().await {
            let (n, outcome) = call.unwrap();
            let error = outcome.unwrap_err();
            assert!(!error.is_permanent(), "{error}");
            match error.effect() {
                Effect::NotDone => drop(unsent.insert(n)),
                _ => unknown += 1,
            }
        }
        world.network.thaw(ip(2));
        assert_eq!(a.call(b.name(), ECHO, 1001).await, Ok(1001));
        assert!(!unsent.is_empty() && unknown > 0, "{} of {calls} were not sent", unsent.len());
        let ran: BTreeSet<_> = handled.lock().unwrap().iter().copied().filter(|n| *n < 1000).collect();
        assert!(ran.is_disjoint(&unsent), "{ran:?} ran, {unsent:?} were not sent");
    }
}

/// The error contains the cause: the dial timed out.
#[tokio::test(start_paused = true)]
async fn call_timeout_during_dial_reports_not_connected() {
    let world = World::new(8);
    let (a, b) = world.pair_without_probes().await;
    world.network.cut(ip(1), ip(2));
    let called = a.call(b.name(), ECHO, 1).timeout(secs(1)).await;
    let source = Some(ConnectError::Timeout(secs(1)));
    assert_eq!(called, Err(CallError::NotSent(SendError::NotConnected { node: b.name().clone(), source })));
}
