//! Calls to a group of replicas, of which one dies, hangs or is broken.

#[cfg(feature = "full")]
mod healthy;
mod keys;
#[cfg(feature = "full")]
mod undecodable;

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distribute::error::CallError;
use distribute::{Effect, Group, Mailbox, Method, Node, Retry};
use kit::{World, ip, millis, print_measurement, secs, start_nodes, within};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

const REPLICAS: Group<()> = Group::new("replicas");

/// Returns the number of the replica. Only replica 0 fails.
const WORK: Method<(), Result<usize, ()>> = Method::new("work");

/// Replicas on the hosts from 1, and callers on the hosts from 101, all connected.
struct Cluster {
    world: World,
    replicas: Vec<Node>,
    callers: Vec<Node>,
    _members: Vec<Mailbox<()>>,
}

impl Cluster {
    async fn start(replicas: u8, callers: u8) -> Self {
        let world = World::new(replicas.into());
        let hosts = (1..=replicas).chain(101..101 + callers);
        let mut nodes = start_nodes(hosts.map(|host| world.builder(&format!("n{host}"), host))).await;
        let (callers, replicas) = (nodes.split_off(replicas.into()), nodes);
        let members = replicas.iter().map(|node| node.mailbox()).collect::<Vec<_>>();
        replicas.iter().zip(&members).for_each(|(node, member)| node.groups().join(REPLICAS, member).unwrap());
        for caller in &callers {
            wait_for_members(caller, REPLICAS, replicas.len()).await;
            for replica in &replicas {
                caller.ping(replica.name()).await.unwrap();
            }
        }
        Self { world, replicas, callers, _members: members }
    }

    /// Lets the replicas from `first` on respond after this time.
    fn serve(&self, first: usize, time: Duration) {
        for (number, node) in self.replicas.iter().enumerate().skip(first) {
            node.handle(WORK, move |()| async move {
                if !time.is_zero() {
                    sleep(time).await;
                }
                Ok(number)
            })
            .unwrap();
        }
    }

    /// Makes calls at this interval from each caller.
    async fn load<F>(&self, every: Duration, time: Duration, call: impl Fn(&Node) -> F) -> Calls
    where
        F: IntoFuture<Output = Result<Result<usize, ()>, CallError>, IntoFuture: Send + 'static>,
    {
        let (mut calls, mut ticks, began) = (JoinSet::new(), interval(every), Instant::now());
        while ticks.tick().await < began + time {
            for caller in &self.callers {
                let (call, start) = (call(caller).into_future(), Instant::now());
                calls.spawn(async move { (call.await.ok().and_then(Result::ok), start.elapsed()) });
            }
        }
        Calls(calls.join_all().await)
    }

    async fn calls(&self, every: Duration, time: Duration, method: Method<(), Result<usize, ()>>) -> Calls {
        self.load(every, time, |node| node.call(REPLICAS, method.clone(), ())).await
    }
}

async fn wait_for_members<M: distribute::Message>(node: &Node, group: Group<M>, count: usize) {
    let mut changes = node.groups().subscribe(group.clone());
    while node.groups().count(group.clone()) < count {
        within(secs(60), changes.next()).await;
    }
}

/// Responding replica and duration of each call.
struct Calls(Vec<(Option<usize>, Duration)>);

impl Calls {
    fn failed(&self) -> usize {
        self.0.iter().filter(|(replica, _)| replica.is_none()).count()
    }

    fn slower_than(&self, limit: Duration) -> usize {
        self.0.iter().filter(|(_, time)| *time > limit).count()
    }

    /// Returns the percentage of the calls that this replica answered, or that failed.
    fn percent(&self, of: Option<usize>) -> f64 {
        100.0 * self.0.iter().filter(|(replica, _)| *replica == of).count() as f64 / self.0.len() as f64
    }

    fn print(&self, case: &str) {
        let (calls, failed, slow) = (self.0.len(), self.failed(), self.slower_than(millis(100)));
        let worst = self.0.iter().map(|(_, time)| *time).max().unwrap();
        print_measurement(format!(
            "{case}: of {calls} calls, {failed} failed, {slow} took over 100 ms, at most {worst:?}"
        ));
    }
}

/// Stops replica 0 under load. Its host reports nothing.
async fn silent_replica(callers: u8, every: Duration, work: Duration, method: Method<(), Result<usize, ()>>) -> Calls {
    let cluster = Cluster::start(3, callers).await;
    cluster.serve(0, work);
    let fault = async {
        sleep(millis(1001)).await;
        cluster.world.network.freeze(ip(1));
    };
    let (calls, ()) = tokio::join!(cluster.calls(every, secs(5), method.clone()), fault);
    calls.print(&format!(
        "silent replica, {callers} callers, handlers of {work:?}, idempotent: {}",
        method.is_idempotent()
    ));
    calls
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn silent_replica_fails_one_or_two_calls_of_each_caller() {
    assert!((1..=2).contains(&silent_replica(1, millis(2), Duration::ZERO, WORK).await.failed()));
    assert!((1..=10).contains(&silent_replica(10, millis(200), Duration::ZERO, WORK).await.failed()));
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn silent_replica_fails_no_idempotent_call() {
    for (callers, every, work) in [(1, 2, 0), (1, 2, 40), (10, 200, 0)] {
        let calls = silent_replica(callers, millis(every), millis(work), WORK.idempotent()).await;
        assert_eq!((calls.failed(), calls.slower_than(millis(250))), (0, 0));
        assert!(calls.slower_than(millis(75)) > 0, "no call went to the silent replica");
    }
}

/// The handlers take so long that silence shows nothing.
#[tokio::test(start_paused = true)]
async fn new_calls_avoid_a_stalled_path_whose_session_continues() {
    let cluster = Cluster::start(3, 1).await;
    cluster.serve(0, secs(1));
    let caller = &cluster.callers[0];
    cluster.world.network.cut(ip(1), ip(101));
    let direct = tokio::spawn(caller.call(cluster.replicas[0].name(), WORK, ()).into_future());
    sleep(millis(100)).await;
    let heal = async {
        sleep(millis(500)).await;
        cluster.world.network.heal_all();
    };
    let (calls, ()) = tokio::join!(cluster.calls(millis(5), millis(400), WORK), heal);
    assert_eq!((calls.percent(Some(0)), calls.failed()), (0.0, 0));
    assert_eq!(direct.await.unwrap(), Ok(Ok(0)));
    assert!(cluster.calls(millis(5), millis(400), WORK).await.percent(Some(0)) > 20.0);
}

/// After the acknowledgement of its request, the caller has nothing to write.
#[tokio::test(start_paused = true)]
async fn idempotent_call_leaves_a_replica_that_stops_during_the_handler() {
    let cluster = Cluster::start(2, 1).await;
    cluster.serve(1, Duration::ZERO);
    let network = cluster.world.network.clone();
    let hang = move |()| {
        let network = network.clone();
        async move {
            sleep(millis(40)).await;
            network.freeze(ip(1));
            pending().await
        }
    };
    cluster.replicas[0].handle(WORK, hang).unwrap();
    let mut slowest = Duration::ZERO;
    for _ in 0..40 {
        let start = Instant::now();
        assert_eq!(cluster.callers[0].call(REPLICAS, WORK, ()).idempotent().await, Ok(Ok(1)));
        slowest = slowest.max(start.elapsed());
    }
    assert!((millis(75)..=millis(250)).contains(&slowest), "{slowest:?}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn replica_that_cannot_send_to_the_caller_is_avoided() {
    let cluster = Cluster::start(3, 1).await;
    cluster.serve(0, Duration::ZERO);
    cluster.calls(millis(10), secs(1), WORK).await;
    cluster.world.network.cut_one_way(ip(1), ip(101));
    let calls = cluster.calls(millis(10), secs(60), WORK).await;
    calls.print("replica cannot send to the caller");
    assert!(calls.failed() <= 3 && calls.slower_than(millis(100)) <= 10);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn replica_that_fails_at_once_does_not_attract_calls() {
    for (replicas, panics) in [(2, true), (3, true), (5, true), (2, false), (3, false), (5, false)] {
        let cluster = Cluster::start(replicas, 1).await;
        cluster.serve(1, millis(20));
        // Unlike `panic!`, this prints nothing.
        let fail = move |()| if panics { std::panic::resume_unwind(Box::new(())) } else { Err(()) };
        cluster.replicas[0].handle_inline(WORK, fail).unwrap();
        cluster.calls(millis(10), secs(1), WORK).await;
        let calls = cluster.calls(millis(10), secs(4), WORK).await;
        calls.print(&format!("one of {replicas} fails at once, panics: {panics}"));
        assert!(calls.percent(None) <= if panics { 1.0 } else { 100.0 / f64::from(replicas) });
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn replica_that_hangs_is_avoided_if_the_caller_has_its_own_timeout() {
    let cluster = Cluster::start(3, 1).await;
    cluster.serve(1, millis(20));
    cluster.replicas[0].handle(WORK, |()| pending()).unwrap();
    let call = |node: &Node| {
        let call = timeout(millis(100), node.call(REPLICAS, WORK, ()));
        async { call.await.unwrap_or(Err(CallError::Cancelled)) }
    };
    let calls = cluster.load(millis(10), secs(10), call).await;
    calls.print("replica hangs");
    assert!((0.1..=2.0).contains(&calls.percent(None)));
    let calls = cluster.load(millis(500), secs(40), |node| node.call(REPLICAS, WORK, ()).idempotent()).await;
    assert_eq!(calls.failed(), 0, "an idempotent call goes on after half of its timeout");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn replica_is_used_again_soon_after_a_stall() {
    let cluster = Cluster::start(3, 1).await;
    cluster.serve(0, Duration::ZERO);
    let call = |node: &Node| node.call(REPLICAS, WORK, ()).timeout(millis(250));
    let stall = async {
        sleep(secs(1)).await;
        cluster.world.network.freeze(ip(1));
        sleep(millis(400)).await;
        cluster.world.network.thaw(ip(1));
    };
    assert!(tokio::join!(cluster.load(millis(2), millis(2400), call), stall).0.failed() > 0);
    assert!(cluster.load(millis(2), millis(600), call).await.percent(Some(0)) > 20.0);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn replica_with_another_type_is_avoided_for_that_method_only() {
    const OTHER: Method<(), Result<usize, ()>> = Method::new("other");
    let cluster = Cluster::start(3, 1).await;
    cluster.serve(1, millis(20));
    cluster.replicas[0].handle_inline(Method::<String, ()>::new("work"), drop).unwrap();
    for (number, node) in cluster.replicas.iter().enumerate() {
        node.handle_inline(OTHER, move |()| Ok(number)).unwrap();
    }
    let burst: JoinSet<_> = (0..300).map(|_| cluster.callers[0].call(REPLICAS, WORK, ()).into_future()).collect();
    assert!(burst.join_all().await.iter().all(Result::is_ok));
    let (work, other) =
        tokio::join!(cluster.calls(millis(10), secs(3), WORK), cluster.calls(millis(10), secs(3), OTHER));
    assert_eq!((work.failed(), other.failed()), (0, 0));
    assert!(other.percent(Some(0)) > 30.0);
}

#[tokio::test(start_paused = true)]
async fn open_streams_count_as_load() {
    const FEED: Method<(), usize> = Method::new("feed");
    let cluster = Cluster::start(2, 1).await;
    for (number, node) in cluster.replicas.iter().enumerate() {
        node.handle_stream(FEED, move |(), mut feed| async move {
            feed.send(number).await.unwrap();
            pending().await
        })
        .unwrap();
    }
    let (caller, mut streams) = (&cluster.callers[0], Vec::new());
    for _ in 0..10 {
        streams.push(caller.call_stream(cluster.replicas[0].name(), FEED, ()).await.unwrap());
    }
    let mut counts = [10, 0];
    for _ in 0..20 {
        let mut stream = caller.call_stream(REPLICAS, FEED, ()).await.unwrap();
        counts[stream.next().await.unwrap().unwrap()] += 1;
        streams.push(stream);
    }
    assert_eq!(counts, [15, 15]);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn only_idempotent_calls_run_twice_and_their_error_keeps_the_unknown_effect() {
    let cluster = Cluster::start(6, 1).await;
    let runs = Arc::new(AtomicUsize::new(0));
    let handles: Vec<_> = (cluster.replicas.iter())
        .map(|node| {
            let runs = runs.clone();
            let fail = move |()| std::panic::resume_unwind(Box::new(runs.fetch_add(1, Ordering::Relaxed)));
            node.handle_inline(WORK, fail).unwrap()
        })
        .collect();
    let call = || cluster.callers[0].call(REPLICAS, WORK, ());
    assert_eq!((call().retry(Retry::new()).await, runs.swap(0, Ordering::Relaxed)), (Err(CallError::Panicked), 1));
    assert_eq!((call().idempotent().await, runs.swap(0, Ordering::Relaxed)), (Err(CallError::Panicked), 3));
    handles.into_iter().skip(1).for_each(|handle| handle.stop());
    for _ in 0..10 {
        sleep(secs(10)).await;
        assert_eq!(call().idempotent().await.unwrap_err().effect(), Effect::Unknown);
    }
    runs.store(0, Ordering::Relaxed);
    let direct = cluster.callers[0].call(cluster.replicas[0].name(), WORK.idempotent(), ());
    assert_eq!(
        (direct.retry(Retry::new().attempts(4)).await, runs.load(Ordering::Relaxed)),
        (Err(CallError::Panicked), 4)
    );
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn retries_do_not_multiply_an_overload() {
    let cluster = Cluster::start(10, 1).await;
    let caller = &cluster.callers[0];
    for node in &cluster.replicas {
        let full = tower::filter::FilterLayer::new(|_| Err::<distribute::tower::ServedCall, _>("full"));
        node.serve(NumberServer::new(Replica(0))).layer(full).await.unwrap();
    }
    let call = |node: &Node| NumberClient::new(node, REPLICAS).number().retry(Retry::new());
    assert_eq!(call(caller).await, Err(CallError::Overloaded));
    let requests = caller.stats().traffic.sent.requests;
    cluster.load(millis(10), secs(5), call).await;
    let more = caller.stats().traffic.sent.requests - requests;
    print_measurement(format!("requests to ten full replicas: {requests} for one call with `Retry`, {more} for 500"));
    // Five attempts, ten tokens, and three more tokens during the delays.
    assert!((10..=18).contains(&requests) && more <= 600);
}

#[tokio::test(start_paused = true)]
async fn retries_of_a_burst_succeed_while_the_server_makes_progress() {
    let world = World::new(1);
    let mut config = distribute::Config::default();
    config.max_handlers = 16;
    let (caller, server) = (world.node("a", 1).await, world.builder("b", 2).config(config).start().await.unwrap());
    let work = |()| async {
        sleep(millis(10)).await;
        Ok(0)
    };
    server.handle(WORK, work).unwrap();
    let call = |_| caller.call(server.name(), WORK, ()).retry(Retry::new()).into_future();
    let results = (0..200).map(call).collect::<JoinSet<_>>().join_all().await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn slow_handlers_cause_few_retries() {
    let cluster = Cluster::start(3, 1).await;
    cluster.serve(0, secs(4));
    assert_eq!(cluster.calls(millis(10), secs(10), WORK.idempotent()).await.failed(), 0);
    assert!(cluster.callers[0].stats().traffic.sent.requests <= 1150);
}

#[distribute::service]
trait Number {
    #[idempotent]
    async fn number(&self) -> Result<usize, ()>;

    #[idempotent]
    async fn numbers(&self, numbers: distribute::rpc::StreamSender<usize>) -> distribute::rpc::StreamResult;
}

struct Replica(usize);

impl Number for Replica {
    async fn number(&self) -> Result<usize, ()> {
        Ok(self.0)
    }

    async fn numbers(&self, mut numbers: distribute::rpc::StreamSender<usize>) -> distribute::rpc::StreamResult {
        let _ = numbers.send(self.0).await;
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn idempotent_methods_of_a_service_leave_a_silent_replica() {
    for is_stream in [false, true] {
        let cluster = Cluster::start(2, 1).await;
        for (number, node) in cluster.replicas.iter().enumerate() {
            node.serve(NumberServer::new(Replica(number))).await.unwrap();
        }
        cluster.world.network.freeze(ip(1));
        let call = |node: &Node| {
            let client = NumberClient::new(node, REPLICAS);
            async move {
                if is_stream { client.numbers().await?.next().await.unwrap().map(Ok) } else { client.number().await }
            }
        };
        let calls = cluster.load(millis(1), millis(50), call).await;
        assert_eq!((calls.percent(Some(1)), calls.slower_than(millis(250))), (100.0, 0));
        assert!(calls.slower_than(millis(75)) > 0, "no call went to the silent replica");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn quiet_idempotent_stream_moves_to_a_replica_that_has_joined_since() {
    const FOLLOW: Method<(), ()> = Method::new("follow").idempotent();
    let cluster = Cluster::start(1, 2).await;
    let [caller, late] = &cluster.callers[..] else { unreachable!() };
    let stay_quiet = |(), responses| async move {
        let _responses = responses;
        pending().await
    };
    cluster.replicas[0].handle_stream(FOLLOW, stay_quiet).unwrap();
    late.handle_stream(FOLLOW, |(), mut responses| async move {
        responses.send(()).await.unwrap();
        Ok(())
    })
    .unwrap();
    let mut stream = caller.call_stream(REPLICAS, FOLLOW, ()).idle_timeout(None).await.unwrap();
    let member = late.mailbox();
    late.groups().join(REPLICAS, &member).unwrap();
    assert!(timeout(secs(10), stream.next()).await.is_err());
    cluster.world.network.freeze(ip(1));
    assert_eq!(within(secs(1), stream.next()).await, Some(Ok(())));
}
