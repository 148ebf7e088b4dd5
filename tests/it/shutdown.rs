//! Graceful shutdown of a node.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use distribute::error::{CallError, RegistryError};
use distribute::groups::{GroupChange, GroupEvent, LeaveReason};
use distribute::membership::{MemberChange, MemberEvent};
use distribute::monitor::DownReason;
use distribute::node::{DisconnectReason, SessionChange};
use distribute::registry::{NameChangeReason, NameEvent};
use distribute::{Group, Method, Name, Node};
use kit::{Sessions, World, down, ip, millis, next, secs, start_cluster, within};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

const SERVICE: Name<u64> = Name::new("service");
const WORKERS: Group<u64> = Group::new("workers");
/// Responds when the test permits it.
const GATED: Method<u64, u64> = Method::new("gated");
const ECHO: Method<u64, u64> = Method::new("echo");

/// Starts three nodes. Returns when they are ready and see each other.
async fn three_members(world: &World) -> [Node; 3] {
    let builders = [world.builder("a", 1), world.builder("b", 2), world.builder("c", 3)];
    start_cluster(builders).await.try_into().unwrap()
}

/// Serves [`GATED`]. Each handler waits for a permit of the returned semaphore.
fn serve_gated(node: &Node) -> Arc<Semaphore> {
    let gate = Arc::new(Semaphore::new(0));
    let permits = gate.clone();
    let serving = node.handle(GATED, move |n| {
        let permits = permits.clone();
        async move {
            permits.acquire().await.unwrap().forget();
            n + 1
        }
    });
    serving.unwrap();
    gate
}

/// Starts a call and waits until it has reached its handler.
async fn start_gated_call(from: &Node, to: &Node) -> tokio::task::JoinHandle<Result<u64, CallError>> {
    let served = to.stats().calls.handled;
    let call = tokio::spawn(from.call(to.name(), GATED, 1).timeout(secs(60)).into_future());
    while to.stats().calls.handled == served {
        tokio::time::sleep(millis(1)).await;
    }
    call
}

/// Order of a shutdown, as seen by other nodes: names and group memberships are released, new calls are rejected, the
/// running call completes, the node leaves, and its session ends.
#[tokio::test(start_paused = true)]
async fn shutdown_ends_names_then_calls_then_sessions() {
    let world = World::new(1);
    let [a, b, c] = three_members(&world).await;
    let service = b.mailbox::<u64>();
    let registration = b.registry().register(SERVICE, &service).everywhere().await.unwrap();
    b.groups().join(WORKERS, &service).unwrap();
    a.call(b.name(), GATED, 1).await.unwrap_err();
    let gate = serve_gated(&b);
    let mut names = a.registry().subscribe(SERVICE);
    assert_matches!(names.next().await, Some(NameEvent::Snapshot(names)) if names.len() == 1);
    let mut groups = a.groups().subscribe(WORKERS);
    assert_matches!(groups.next().await, Some(GroupEvent::Snapshot(members)) if members.len() == 1);
    let mut sessions = Sessions::of(&a);
    for _ in 0..2 {
        assert_matches!(next(&mut sessions).await, SessionChange::Up(_));
    }
    let mut members = a.membership().subscribe();
    let monitor = a.monitor(b.id());
    let running = start_gated_call(&a, &b).await;

    let stopping = tokio::spawn({
        let b = b.clone();
        async move { b.shutdown().await }
    });
    // All events have the same reason.
    let Some(NameEvent::Change(change)) = names.next().await else { panic!() };
    assert_eq!((change.after, change.reason), (None, NameChangeReason::NodeLeft));
    let Some(GroupEvent::Change(GroupChange::Left { member, reason, .. })) = groups.next().await else { panic!() };
    assert_eq!((member.mailbox, reason), (service.id(), LeaveReason::NodeLeft));
    assert_eq!(registration.lost().await, None, "the name is released without a conflict");
    assert!(!running.is_finished() && !stopping.is_finished(), "handlers still run");
    assert_eq!(a.call(b.name(), ECHO, 1).await, Err(CallError::ShuttingDown));
    assert_eq!(b.call(b.name(), ECHO, 1).await, Err(CallError::ShuttingDown));
    assert_eq!(b.registry().register(SERVICE, &service).await.unwrap_err(), RegistryError::Shutdown);
    assert_eq!(b.groups().join(WORKERS, &service), Err(RegistryError::Shutdown));
    // Other nodes can take over the name at once.
    let successor = c.mailbox::<u64>();
    c.registry().register(SERVICE, &successor).timeout(secs(3)).everywhere().await.unwrap();
    assert_eq!(a.registry().lookup(SERVICE).unwrap().id(), &successor.id());
    assert!(!running.is_finished() && !stopping.is_finished(), "handlers still run");
    // The node is still a member, and still receives messages.
    assert!(a.membership().alive().contains(&b.id()));
    service.address().bind(&a).send(7).await.unwrap();

    gate.add_permits(1);
    assert_eq!(running.await.unwrap(), Ok(2));
    stopping.await.unwrap();
    assert_eq!(next(&mut sessions).await, down(&b.id(), DisconnectReason::Left));
    assert_eq!(timeout(secs(5), monitor).await.unwrap().reason, DownReason::NodeLeft);
    loop {
        match members.next().await.unwrap() {
            MemberEvent::Change(MemberChange::Left(member)) if member.id == b.id() => break,
            MemberEvent::Change(MemberChange::Suspected { member, .. } | MemberChange::Died { member, .. }) => {
                panic!("{member:?} is suspected or dead")
            }
            _ => {}
        }
    }
}

/// A shutdown waits for handlers only until its deadline. Closing the connections takes little longer.
#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_handlers_until_deadline() {
    let world = World::new(2);
    let [a, b, c] = three_members(&world).await;
    let _gate = serve_gated(&b);
    let running = start_gated_call(&a, &b).await;
    let started = Instant::now();
    b.shutdown().await;
    println!("a shutdown with a handler that does not end took {:?}", started.elapsed());
    assert!((secs(5)..secs(7)).contains(&started.elapsed()), "{:?}", started.elapsed());
    let error = running.await.unwrap().unwrap_err();
    assert_matches!(error, CallError::Cancelled | CallError::Disconnected(_));

    // The same while the peer is unreachable.
    let _gate = serve_gated(&c);
    let _running = start_gated_call(&a, &c).await;
    world.network.cut(ip(1), ip(3));
    let started = Instant::now();
    c.shutdown().await;
    println!("with an unreachable peer it took {:?}", started.elapsed());
    assert!((secs(5)..=secs(8) + millis(10)).contains(&started.elapsed()), "{:?}", started.elapsed());
}

/// During a shutdown, running handlers may still call other nodes, even those without a session.
#[tokio::test(start_paused = true)]
async fn running_handlers_can_call_other_nodes_during_shutdown() {
    let world = World::new(3);
    let [a, b, _c] = three_members(&world).await;
    let outsider = world.node("far", 9).await;
    outsider.handle(ECHO, |n| async move { n }).unwrap();
    let mut inbox = outsider.mailbox::<u64>();
    let (caller, name, remote) = (b.clone(), outsider.name().clone(), inbox.address().bind(&b));
    let gate = Arc::new(Semaphore::new(0));
    let permits = gate.clone();
    b.handle(GATED, move |n| {
        let (caller, name, remote, permits) = (caller.clone(), name.clone(), remote.clone(), permits.clone());
        async move {
            permits.acquire().await.unwrap().forget();
            remote.send(n).await.unwrap();
            caller.call(&name, ECHO, 10 * n).await.unwrap()
        }
    })
    .unwrap();
    let running = start_gated_call(&a, &b).await;
    let stopping = tokio::spawn({
        let b = b.clone();
        async move { b.shutdown().await }
    });
    while a.call(b.name(), ECHO, 1).await != Err(CallError::ShuttingDown) {
        tokio::time::sleep(millis(1)).await;
    }
    gate.add_permits(1);
    assert_eq!(running.await.unwrap(), Ok(10));
    assert_eq!(inbox.recv().await, Some(1));
    stopping.await.unwrap();
}

/// A drained node remains a member and keeps its connections until it shuts down.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn drained_node_remains_a_member() {
    let world = World::new(4);
    let [a, b, _c] = three_members(&world).await;
    let mut service = b.mailbox::<u64>();
    b.registry().register(SERVICE, &service).everywhere().await.unwrap();
    let gate = serve_gated(&b);
    let running = start_gated_call(&a, &b).await;
    assert_eq!(b.drain().await, 1, "one handler is running");
    assert!(a.registry().lookup(SERVICE).is_err());
    let draining = tokio::spawn({
        let b = b.clone();
        async move { b.drain().await }
    });
    gate.add_permits(1);
    assert_eq!(draining.await.unwrap(), 0);
    assert_eq!(running.await.unwrap(), Ok(2));
    tokio::time::sleep(secs(120)).await;
    assert!(a.membership().alive().contains(&b.id()), "two minutes later");
    service.address().bind(&a).send(1).await.unwrap();
    assert_eq!(within(secs(1), service.recv()).await, Some(1));
    assert_eq!(a.call(b.name(), ECHO, 1).await, Err(CallError::ShuttingDown));
    b.shutdown().await;
    assert_eq!(b.drain().await, 0, "no handler runs after the shutdown");
}

/// A shutdown continues when its future is dropped, at any point.
#[tokio::test(start_paused = true)]
async fn shutdown_continues_when_future_is_dropped() {
    for after in [Duration::ZERO, millis(1), secs(2)] {
        let world = World::new(5);
        let [a, b, _c] = three_members(&world).await;
        let service = b.mailbox::<u64>();
        b.registry().register(SERVICE, &service).everywhere().await.unwrap();
        let _gate = serve_gated(&b);
        let _running = start_gated_call(&a, &b).await;
        let mut sessions = Sessions::of(&a);
        assert!(timeout(after, b.shutdown()).await.is_err(), "{after:?}");
        while next(&mut sessions).await != down(&b.id(), DisconnectReason::Left) {}
        assert!(a.registry().lookup(SERVICE).is_err());
        b.shutdown().await;
    }
}

/// Thousands of names are released with their node within 2 s.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn drain_releases_thousands_of_names_within_seconds() {
    let world = World::new(6);
    let [a, b, _c] = three_members(&world).await;
    let service = b.mailbox::<u64>();
    let mut claims = tokio::task::JoinSet::new();
    for n in 0..2_000u64 {
        claims.spawn(b.registry().register(Name::parse(format!("service/{n}")).unwrap(), &service).into_future());
    }
    for claim in claims.join_all().await {
        claim.unwrap();
    }
    while a.registry().count() < 2_000 {
        tokio::time::sleep(millis(10)).await;
    }
    let (started, real) = (Instant::now(), std::time::Instant::now());
    b.drain().await;
    let elapsed = real.elapsed();
    while a.registry().count() > 0 {
        tokio::time::sleep(millis(1)).await;
    }
    println!("2,000 names were released in {elapsed:?}, and removed on a peer after {:?}", started.elapsed());
    assert!(started.elapsed() < secs(2), "{:?}", started.elapsed());
    b.shutdown().await;
}
