//! Nodes, their tokio runtimes, and their ports.

use std::assert_matches;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use distribute::actor::from_fn;
use distribute::election::{StepDownReason, Voters};
use distribute::error::{CallError, ConnectError, IdentityError, RegistryError, SendError, StartError};
use distribute::monitor::DownReason;
use distribute::registry::NameFilter;
use distribute::{ActorContext, Cookie, Group, Message, Method, Name, Node, ReplyTo};
use kit::ports::{is_free, reserve_name};
use kit::test_env::is_long;
use kit::{Sessions, World};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

const SERVICE: Name<u64> = Name::new("service");
const UNUSED: Name<u64> = Name::new("unused");
const SERVERS: Group<Request> = Group::new("servers");
const DOUBLE: Method<u64, u64> = Method::new("double");
const COUNT: Method<u64, u64> = Method::new("count");
const NEVER: Method<u64, u64> = Method::new("never");
const NEVER_STREAM: Method<u64, u64> = Method::new("never.stream");

/// Time after which a wait counts as endless.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Request(ReplyTo<u64>);

impl Message for Request {
    const TAG: &'static str = "test.request";
    const VERSION: u32 = 1;
}

async fn reply(_: &mut (), Request(reply_to): Request, _: &ActorContext<Request>) {
    reply_to.reply(1).await.unwrap();
}

/// Runs a future on this thread, without a runtime.
fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let (mut future, started) = (pin!(future), Instant::now());
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        assert!(started.elapsed() < TIMEOUT, "the future never completes");
        thread::park_timeout(TIMEOUT);
    }
}

/// Polls a future once on this thread, and continues it on another.
fn spawn_pending(future: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    let mut future = Box::pin(future);
    let polled = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(polled.is_pending(), "the future is ready too early");
    thread::spawn(move || block_on(future))
}

/// Starts two connected nodes of one cluster, on loopback.
async fn pair() -> [Node; 2] {
    let cookie = Cookie::generate();
    let a = Node::member(reserve_name("a"), cookie.clone()).start().await.unwrap();
    let b = Node::member(reserve_name("b"), cookie).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    for node in [&a, &b] {
        node.handle(DOUBLE, |n| async move { 2 * n }).unwrap();
        let counting = node.handle_stream(COUNT, |n, mut sink| async move {
            for n in 0..n {
                sink.send(n).await.unwrap();
            }
            Ok(())
        });
        counting.unwrap();
        node.handle(NEVER, |_| std::future::pending()).unwrap();
        node.handle_stream(NEVER_STREAM, |_, _| std::future::pending()).unwrap();
    }
    [a, b]
}

#[test]
fn operations_work_outside_of_a_runtime() {
    let runtime = Runtime::new().unwrap();
    let [a, b] = runtime.block_on(pair());
    block_on(async {
        a.disconnect(b.name()).await;
        a.connect(b.name()).await.unwrap();
        a.ping(b.name()).timeout(TIMEOUT).await.unwrap();
        assert!(a.membership().ping_all().timeout(TIMEOUT).await.iter().all(|(_, result)| result.is_ok()));
        a.join_report().timeout(TIMEOUT).await;

        let mut inbox = b.mailbox::<u64>();
        let registration = b.registry().register(SERVICE, &inbox).await.unwrap();
        let remote = a.registry().wait_for(SERVICE).timeout(TIMEOUT).await.unwrap();
        remote.send(1).await.unwrap();
        assert_eq!(inbox.recv().await, Some(1));
        registration.unregister().await.unwrap();

        for callee in [&a, &b] {
            assert_eq!(a.call(callee.name(), DOUBLE, 2).await, Ok(4));
            a.call(callee.name(), DOUBLE, 2).cast().await.unwrap();
            let mut numbers = a.call_stream(callee.name(), COUNT, 2).await.unwrap();
            assert_eq!([numbers.next().await, numbers.next().await], [Some(Ok(0)), Some(Ok(1))]);
            assert_eq!(numbers.next().await, None);
        }
        assert_eq!(a.multicall([a.name(), b.name()], DOUBLE, 3).await, [Ok(6), Ok(6)]);

        let actor = a.spawn(from_fn((), reply)).in_group(SERVERS).await.unwrap();
        assert_eq!(actor.address().call(Request).await, Ok(1));
        assert_eq!(a.groups().gather(SERVERS, Request).await.len(), 1);
        actor.stop().await;

        let election = a.election("sole", Voters::new(1, [a.name()]).in_memory(1)).await.unwrap();
        let leadership = election.campaign().await.unwrap();
        drop(leadership);
        a.trust().accept(&Cookie::generate()).await.unwrap();

        assert_eq!(a.drain().await, 0);
        a.shutdown().await;
        b.shutdown().await;
    });
    assert!(is_free(a.local_addr()) && is_free(b.local_addr()));
}

/// When the runtime ends, pending operations fail, later ones fail too, and the ports are free.
#[test]
fn operations_fail_when_the_runtime_of_their_node_has_ended() {
    let runtime = Runtime::new().unwrap();
    let [a, b] = runtime.block_on(pair());
    let mut inbox = a.mailbox::<u64>();
    let remote_inbox = b.mailbox::<u64>();
    let address = remote_inbox.address().bind(&a);
    let registration = runtime.block_on(async {
        address.send(1).await.unwrap();
        a.registry().register(SERVICE, &inbox).await.unwrap()
    });
    let requests = b.mailbox::<Request>();
    let to_requests = requests.address().bind(&a);
    let mut numbers = runtime.block_on(async { a.call_stream(b.name(), NEVER_STREAM, 1).await.unwrap() });
    let (wait_for, monitor) = (a.registry().wait_for(UNUSED), a.monitor(b.id()));
    let [local, remote] = [&a, &b].map(|callee| a.call(callee.name(), NEVER, 1).timeout(2 * TIMEOUT));
    let (mut sessions, mut members) = (Sessions::of(&a), a.membership().subscribe());
    let (mut names, mut groups) = (a.registry().subscribe(NameFilter::all()), a.groups().subscribe_all());
    let waiting = [
        spawn_pending(async move { assert_matches!(wait_for.await, Err(RegistryError::Shutdown)) }),
        spawn_pending(async move { assert_eq!(monitor.await.reason, DownReason::Disconnected) }),
        spawn_pending(async move { assert_eq!(inbox.recv().await, None) }),
        spawn_pending(async move { assert_matches!(numbers.next().await, Some(Err(CallError::Disconnected(_)))) }),
        spawn_pending(async move { assert_matches!(to_requests.call(Request).await, Err(CallError::Disconnected(_))) }),
        spawn_pending(async move { assert_matches!(remote.await, Err(CallError::Disconnected(_))) }),
        spawn_pending(async move { assert!(local.await.is_err()) }),
        spawn_pending(async move { while sessions.next().await.is_some() {} }),
        spawn_pending(async move { while members.next().await.is_some() {} }),
        spawn_pending(async move { while names.next().await.is_some() {} }),
        spawn_pending(async move { while groups.next().await.is_some() {} }),
    ];
    let leadership = runtime.block_on(async {
        let election = a.election("sole", Voters::new(1, [a.name()]).in_memory(1)).await.unwrap();
        election.campaign().await.unwrap()
    });
    // These futures are polled again only after the end of the runtime, as on a slow thread.
    let lease = leadership.lease();
    let mut losses: Vec<_> = (0..16).map(|_| Box::pin(lease.lost())).collect();
    for loss in &mut losses {
        assert!(loss.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    drop(runtime);
    losses.into_iter().for_each(|loss| assert_eq!(block_on(loss), StepDownReason::Shutdown));
    assert!(is_free(a.local_addr()) && is_free(b.local_addr()), "a port is in use");
    waiting.into_iter().for_each(|waiting| waiting.join().unwrap());

    let operations = async {
        assert_matches!(address.send(1).await, Err(SendError::SessionEnded(_) | SendError::Shutdown));
        assert_eq!(address.send(1).await, Err(SendError::Shutdown));
        assert_eq!(a.connect(b.name()).await, Err(ConnectError::Shutdown));
        assert_eq!(a.ping(b.name()).timeout(TIMEOUT).await, Err(ConnectError::Shutdown));
        a.disconnect(b.name()).await;
        a.membership().leave().await;
        assert!(a.stats().peers.is_empty() && a.membership().ping_all().timeout(TIMEOUT).await.is_empty());

        let mut mailbox = a.mailbox::<u64>();
        assert_eq!(mailbox.recv().await, None);
        assert_eq!(a.registry().register(UNUSED, &mailbox).await.unwrap_err(), RegistryError::Shutdown);
        assert_eq!(registration.unregister().await, Err(RegistryError::Shutdown));
        assert_matches!(a.registry().wait_for(SERVICE).await, Err(RegistryError::Shutdown));
        assert_eq!(a.monitor(b.id()).await.reason, DownReason::Disconnected);
        assert!(a.ready().await.is_err());

        let stopped = Err(CallError::NotSent(SendError::Shutdown));
        assert_eq!(a.call(b.name(), DOUBLE, 2).await, stopped);
        assert_eq!(a.call(a.name(), DOUBLE, 2).await, Err(CallError::ShuttingDown));
        let responses = a.multicall([b.name(), a.name()], DOUBLE, 2).await;
        assert_eq!(responses, [stopped, Err(CallError::ShuttingDown)]);
        assert_matches!(a.spawn(from_fn((), reply)).await, Err(RegistryError::Shutdown));
        assert!(a.election("sole", Voters::new(1, [a.name()]).in_memory(1)).await.is_err());
        assert_matches!(a.trust().accept(&Cookie::generate()).await, Err(IdentityError::Shutdown));
        assert_eq!(a.drain().await, 0);
        a.shutdown().await;
    };
    block_on(operations);
    // The same operations inside another runtime.
    Runtime::new().unwrap().block_on(async {
        assert_eq!(b.connect(a.name()).await, Err(ConnectError::Shutdown));
        assert_eq!(b.call(b.name(), DOUBLE, 2).await, Err(CallError::ShuttingDown));
        assert_eq!(b.multicall([b.name()], DOUBLE, 2).await, [Err(CallError::ShuttingDown)]);
        b.shutdown().await;
    });
}

#[test]
fn call_on_another_runtime_times_out_while_the_runtime_of_its_node_is_not_running() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let [a, b] = runtime.block_on(pair());
    let _pending = runtime.block_on(async {
        a.connect(b.name()).await.unwrap();
        let mut calls: Vec<_> = (0..16).map(|_| a.call(b.name(), NEVER, 1).timeout(TIMEOUT).into_future()).collect();
        for call in &mut calls {
            assert!(call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        tokio::task::yield_now().await;
        calls
    });
    let (timeout, other) = (Duration::from_millis(300), Runtime::new().unwrap());
    let call = other.spawn(a.call(b.name(), NEVER, 1).timeout(timeout).into_future());
    assert_eq!(block_on(call).unwrap(), Err(SendError::Timeout(timeout).into()));
}

/// A node can start on the port of an earlier node as soon as that node has shut down or failed to start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg(feature = "full")]
async fn port_is_free_after_shutdown() {
    let [a, b] = pair().await;
    let address = a.local_addr();
    let cookie = Cookie::generate();
    b.shutdown().await;
    a.shutdown().await;
    for round in 0..if is_long() { 20 } else { 8 } {
        let start = || Node::member(a.name(), cookie.clone());
        let node = start().start().await.unwrap_or_else(|error| panic!("start {round}: {error:?}"));
        let peer = Node::member("peer@127.0.0.1:0", cookie.clone()).start().await.unwrap();
        peer.connect(node.name()).await.unwrap();
        node.shutdown().await;
        assert!(is_free(address), "after shutdown {round}");
        let failed = start().vote_dir("/no/such/directory").start().await;
        assert_matches!(failed, Err(StartError::VoteDir(_)));
        assert!(is_free(address), "after failed start {round}");
    }
}

/// Wakers of user tasks run in the node task, so a panic in a waker ends the node.
#[tokio::test(start_paused = true)]
async fn operations_fail_promptly_after_node_task_panic() {
    strict_tokio::expect_panics("a waker panics");
    struct Panics;
    impl Wake for Panics {
        fn wake(self: Arc<Self>) {
            panic!("a waker panics");
        }
    }
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let mut inbox = a.mailbox::<u64>();
    let mut events = Sessions::of(&a);
    let next = pin!(events.next());
    assert!(next.poll(&mut Context::from_waker(&Arc::new(Panics).into())).is_pending());
    assert_eq!(a.connect(b.name()).await, Err(ConnectError::Shutdown));
    assert_eq!(inbox.recv().await, None);
    a.shutdown().await;
    // quinn's tasks end in the meantime.
    tokio::time::sleep(Duration::from_millis(1)).await;
    let again = world.node("a", 1).await;
    again.connect(b.name()).await.unwrap();
}
