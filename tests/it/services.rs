//! Services: methods of a trait, called on nodes, names and groups.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::actor::Exit;
use distribute::error::{CallError, CodecError, RegistryError, SendError};
use distribute::groups::Pick;
use distribute::rpc::{StreamResult, StreamSender};
use distribute::tower::{MethodClient, PermissionDenied, ServedCall};
use distribute::{ActorContext, Effect, Group, Message, Method, Name, Node, ReplyTo, Restart};
use kit::{World, ip, millis, secs, within};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tower::{Service, ServiceBuilder};

const WORKERS: Group<()> = Group::new("workers");

#[distribute::service]
trait Worker {
    /// Returns the name of the node that did the work.
    async fn work(&self, id: u64) -> String;
    async fn sum(&self, a: u64, b: u64) -> u64;
    async fn ping(&self);
    async fn count(&self, up_to: u64, numbers: StreamSender<u64>) -> StreamResult;
}

/// Counts how often each piece of work was done.
#[derive(Clone, Debug, Default)]
struct Done(Arc<Mutex<HashMap<u64, u64>>>);

struct MyWorker {
    name: String,
    duration: Duration,
    done: Done,
}

impl Worker for MyWorker {
    async fn work(&self, id: u64) -> String {
        *self.done.0.lock().unwrap().entry(id).or_default() += 1;
        tokio::time::sleep(self.duration).await;
        self.name.clone()
    }

    async fn sum(&self, a: u64, b: u64) -> u64 {
        a + b
    }

    async fn ping(&self) {}

    async fn count(&self, up_to: u64, mut numbers: StreamSender<u64>) -> StreamResult {
        for n in 0..up_to {
            numbers.send(n).await.unwrap();
        }
        Ok(())
    }
}

/// Starts a node with a worker in the group. The first one founds the cluster.
async fn worker(world: &World, host: u8, duration: Duration, done: &Done) -> Node {
    let mut builder = world.builder("worker", host);
    if host > 1 {
        builder = builder.join("worker@10.0.0.1");
    }
    let node = builder.start().await.unwrap();
    node.ready().await.unwrap();
    let worker = MyWorker { name: node.name().to_string(), duration, done: done.clone() };
    node.serve(WorkerServer::new(worker)).in_group(WORKERS).await.unwrap();
    node
}

/// Waits until a node knows this number of members of a group.
async fn see_members<M>(node: &Node, group: Group<M>, count: usize) {
    let mut changes = node.groups().subscribe(group.clone());
    while node.groups().count(group.clone()) < count {
        changes.next().await.expect("the node runs");
    }
}

/// Starts workers with the given durations, and a client that sees them all.
async fn workers(world: &World, durations: &[u64], done: &Done) -> (Vec<Node>, Node) {
    let mut workers = Vec::new();
    for (host, duration) in (1..).zip(durations) {
        workers.push(worker(world, host, millis(*duration), done).await);
    }
    let client = world.builder("client", 100).join("worker@10.0.0.1").start().await.unwrap();
    client.ready().await.unwrap();
    see_members(&client, WORKERS, workers.len()).await;
    (workers, client)
}

/// The worker that answered a call, and the duration of the call.
type Answer = (Result<String, CallError>, Duration);

/// Calls the group from several tasks. Returns the answers, grouped by task.
async fn call(client: &Node, callers: u64, calls: u64) -> Vec<Answer> {
    call_any(&[WorkerClient::new(client, WORKERS)], callers, calls).await
}

/// Like [`call`], with a random one of the clients for each call.
async fn call_any(clients: &[WorkerClient], callers: u64, calls: u64) -> Vec<Answer> {
    let mut tasks = JoinSet::new();
    for caller in 0..callers {
        let (clients, mut random) = (clients.to_vec(), fastrand::Rng::with_seed(caller));
        tasks.spawn(async move {
            let mut results = Vec::new();
            for call in 0..calls {
                let (start, worker) = (Instant::now(), random.choice(&clients).unwrap());
                results.push((worker.work(caller * calls + call).await, start.elapsed()));
            }
            results
        });
    }
    tasks.join_all().await.into_iter().flatten().collect()
}

#[tokio::test(start_paused = true)]
async fn service_is_called_on_node_name_and_group() {
    const WORKER: Name<()> = Name::new("worker");
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let worker = || MyWorker { name: "a".into(), duration: millis(0), done: Done::default() };
    let absent = WorkerClient::new(&b, WORKER).ping().await;
    assert_eq!(absent, Err(CallError::NotSent(SendError::NotFound("worker".into()))));
    b.connect(a.name()).await.unwrap();
    a.ready().await.unwrap();
    let served = a.serve(WorkerServer::new(worker())).named(WORKER).in_group(WORKERS).await.unwrap();
    let again = a.serve(WorkerServer::new(worker())).await.unwrap_err();
    assert_eq!(again, RegistryError::MethodTaken("Worker.work".into()));

    for worker in [WorkerClient::new(&a, a.name()), WorkerClient::new(&b, a.name()), WorkerClient::new(&a, WORKER)] {
        assert_eq!(worker.work(1).await.unwrap(), "a");
        assert_eq!(worker.sum(1, 2).await, Ok(3));
        assert_eq!(worker.ping().await, Ok(()));
        let mut numbers = worker.count(2).await.unwrap();
        assert_eq!([numbers.next().await, numbers.next().await], [Some(Ok(0)), Some(Ok(1))]);
        assert_eq!(numbers.next().await, None);
    }
    served.stop();
    let gone = WorkerClient::new(&a, WORKERS).ping().await;
    assert_eq!(gone, Err(CallError::NotSent(SendError::NotFound("workers".into()))));
    assert_eq!(WorkerClient::new(&b, a.name()).ping().await, Err(CallError::NoSuchMethod("Worker.ping".into())));
}

/// A service is served completely or not at all.
#[tokio::test(start_paused = true)]
async fn failed_service_leaves_no_method() {
    const SUM: Method<u64, u64> = Method::new("Worker.sum");
    let world = World::new(2);
    let node = world.node("a", 1).await;
    let other = node.handle(SUM, |n| async move { n }).unwrap();
    let worker = || MyWorker { name: "a".into(), duration: millis(0), done: Done::default() };
    let error = node.serve(WorkerServer::new(worker())).await.unwrap_err();
    assert_eq!(error, RegistryError::MethodTaken("Worker.sum".into()));
    let client = WorkerClient::new(&node, node.name());
    assert_eq!(client.work(1).await, Err(CallError::NoSuchMethod("Worker.work".into())));
    other.stop();
    node.serve(WorkerServer::new(worker())).await.unwrap();
    assert_eq!(client.work(1).await.unwrap(), "a");
}

/// The trait `Worker` of another binary.
#[distribute::service(name = "Worker")]
trait OtherWorker {
    async fn rest(&self);
    async fn work(&self, id: String) -> String;
    async fn sum(&self, a: u64, b: u64) -> String;
    async fn ping(&self, numbers: StreamSender<u64>) -> StreamResult;
    async fn count(&self, up_to: u32, numbers: StreamSender<u64>) -> StreamResult;
}

/// The errors name the method, and the types of both sides.
#[tokio::test(start_paused = true)]
async fn client_of_another_trait_gets_typed_errors() {
    let (a, b) = World::new(9).pair().await;
    let worker = MyWorker { name: "a".into(), duration: millis(0), done: Done::default() };
    a.serve(WorkerServer::new(worker)).await.unwrap();
    for node in [&a, &b] {
        let client = OtherWorkerClient::new(node, a.name());
        assert_eq!(client.rest().await, Err(CallError::NoSuchMethod("Worker.rest".into())));
        let mismatch = |method: &str, expected: &str, found: &str| CallError::TypeMismatch {
            method: method.into(),
            expected: expected.into(),
            found: found.into(),
        };
        assert_eq!(client.work("7".into()).await, Err(mismatch("Worker.work", "string", "u64")));
        let source = CodecError::Tag { expected: "string".into(), found: "u64".into() };
        assert_eq!(client.sum(1, 2).await, Err(CallError::BadResponse { method: "Worker.sum".into(), source }));
        let mut numbers = client.ping().await.unwrap();
        assert_eq!(numbers.next().await, Some(Err(CallError::StreamMismatch("Worker.ping".into()))));
        let mut numbers = client.count(2).await.unwrap();
        assert_eq!(numbers.next().await, Some(Err(mismatch("Worker.count", "u32", "u64"))));
    }
}

/// Version 2 of the request and the response of `Worker`.
#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(tag = "u64", version = 2)]
struct Number(u128);

#[distribute::service(name = "Worker")]
trait NewerWorker {
    async fn work(&self, id: Number) -> String {
        id.0.to_string()
    }

    async fn sum(&self, a: u64, b: u64) -> Number {
        Number((a + b).into())
    }
}

impl NewerWorker for () {}

#[tokio::test(start_paused = true)]
async fn client_of_another_version_gets_typed_errors() {
    let (old, new) = World::new(15).pair().await;
    let worker = MyWorker { name: "a".into(), duration: millis(0), done: Done::default() };
    old.serve(WorkerServer::new(worker)).await.unwrap();
    new.serve(NewerWorkerServer::new(())).await.unwrap();
    let mismatch = |expected, found| CallError::TypeMismatch {
        method: "Worker.work".into(),
        expected: format!("u64 version {expected}"),
        found: format!("u64 version {found}"),
    };
    assert_eq!(NewerWorkerClient::new(&new, old.name()).work(Number(7)).await, Err(mismatch(2, 1)));
    let client = WorkerClient::new(&old, new.name());
    assert_eq!(client.work(7).await, Err(mismatch(1, 2)));
    let source = CodecError::Version { expected: 1, found: 2 };
    assert_eq!(client.sum(1, 2).await, Err(CallError::BadResponse { method: "Worker.sum".into(), source }));
}

/// Each member is within 20 % of the mean.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn equal_members_of_a_group_get_equal_load() {
    let (world, done) = (World::new(3), Done::default());
    let (_workers, client) = workers(&world, &[5; 4], &done).await;
    let mut loads: HashMap<_, u64> = HashMap::new();
    let calls = if kit::test_env::is_long() { 10_000 } else { 2_000 };
    for (worker, _) in call(&client, 20, calls / 20).await {
        *loads.entry(worker.unwrap()).or_default() += 1;
    }
    let mean = calls / 4;
    assert!(loads.len() == 4 && loads.values().all(|load| load.abs_diff(mean) <= mean / 5), "{loads:?}");
}

/// The 99th percentile of the latency is at most half of that with random selection.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn slow_member_of_a_group_is_avoided() {
    let (world, done) = (World::new(4), Done::default());
    let (workers, client) = workers(&world, &[10, 10, 10, 100], &done).await;
    let p99 = |mut answers: Vec<Answer>| {
        assert!(answers.iter().all(|(worker, _)| worker.is_ok()));
        answers.sort_by_key(|(_, duration)| *duration);
        answers[answers.len() * 99 / 100].1
    };
    let balanced = p99(call(&client, 20, 100).await);
    let clients: Vec<_> = workers.iter().map(|worker| WorkerClient::new(&client, worker.name())).collect();
    let random = p99(call_any(&clients, 20, 10).await);
    assert!(balanced <= random / 2, "balanced: {balanced:?}, random: {random:?}");
}

/// Calls that the killed member had received fail with an unknown effect. Later calls go to the others.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn killed_member_costs_each_caller_at_most_one_call() {
    let (world, done) = (World::new(5), Done::default());
    let (workers, client) = workers(&world, &[5; 3], &done).await;
    let killing = async {
        tokio::time::sleep(millis(100)).await;
        world.network.freeze(ip(3));
    };
    let (results, ()) = tokio::join!(call(&client, 10, 100), killing);
    let errors: Vec<_> = results.iter().filter_map(|(result, _)| result.as_ref().err()).collect();
    assert!(!errors.is_empty() && errors.iter().all(|error| error.effect() == Effect::Unknown), "{errors:?}");
    for caller in results.chunks(100) {
        // A call that is repeated has waited for the killed member before.
        let affected: Vec<_> = caller.iter().filter(|(result, time)| result.is_err() || *time > millis(100)).collect();
        assert!(affected.len() <= 1, "{affected:?}");
    }
    // Each attempt counts as a call.
    let repeated = client.stats().calls.made as usize - results.len();
    assert!(errors.len() + repeated <= 10, "{repeated} calls were repeated");
    let done = done.0.lock().unwrap();
    assert!(done.values().all(|times| *times == 1), "a request ran twice");
    drop(workers);
}

#[tokio::test(start_paused = true)]
async fn new_member_of_a_group_is_called_within_a_second() {
    let (world, done) = (World::new(6), Done::default());
    let (_workers, client) = workers(&world, &[5, 5], &done).await;
    call(&client, 4, 50).await;
    let third = worker(&world, 3, millis(5), &done).await;
    let worker = WorkerClient::new(&client, WORKERS);
    within(secs(1), async { while worker.work(1_000).await.unwrap() != third.name().as_str() {} }).await;
}

/// The rejection arrives after the caller has received its stream.
#[tokio::test(start_paused = true)]
async fn rejected_streaming_call_goes_to_another_member() {
    let (world, done) = (World::new(16), Done::default());
    let (_workers, client) = workers(&world, &[0], &done).await;
    let without_service = client.mailbox();
    client.groups().join(WORKERS, &without_service).unwrap();
    for _ in 0..30 {
        let mut numbers = WorkerClient::new(&client, WORKERS).count(2).await.unwrap();
        assert_eq!([numbers.next().await, numbers.next().await], [Some(Ok(0)), Some(Ok(1))]);
        assert_eq!(numbers.next().await, None);
    }
    assert_eq!(client.stats().calls.rejected, 1, "the member is ejected");

    let mut rejected = client.call_stream(WORKERS, Method::<u64, u64>::new("absent"), 0).await.unwrap();
    assert_eq!(rejected.next().await, Some(Err(CallError::NoSuchMethod("absent".into()))));
    assert_eq!(rejected.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn cast_to_unreachable_member_goes_to_another_one() {
    let (world, done) = (World::new(17), Done::default());
    let (workers, client) = workers(&world, &[0, 0], &done).await;
    client.disconnect(workers[1].name()).await;
    world.network.cut(ip(100), ip(2));
    let start = Instant::now();
    for id in 0..30 {
        WorkerClient::new(&client, WORKERS).work(id).timeout(millis(400)).cast().await.unwrap();
    }
    assert!((millis(200)..millis(400)).contains(&start.elapsed()), "one cast waits for half of its timeout");
}

/// A request that an overloaded member rejects is sent to the others, until all have rejected it.
#[tokio::test(start_paused = true)]
async fn sequential_calls_with_large_responses_need_one_handler() {
    const READ: Method<u32, Vec<u8>> = Method::new("read");
    let world = World::new(7);
    let mut config = distribute::Config::default();
    config.max_handlers = 1;
    config.rpc.max_handlers_per_peer = 1;
    let server = world.builder("server", 1).config(config).start().await.unwrap();
    server.handle(READ, async |size| vec![0; size as usize]).unwrap();
    let client = world.builder("client", 2).start().await.unwrap();
    for size in (60_000..300_000).step_by(11_000) {
        let response = client.call(server.name(), READ, size).await;
        assert_eq!(response.map(|bytes| bytes.len()), Ok(size as usize));
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_group_rejects_call_before_its_deadline() {
    const WORK: Method<(), ()> = Method::new("work");
    let world = World::new(7);
    let started = Arc::new(Semaphore::new(0));
    let mut nodes = Vec::new();
    for host in 1..=2 {
        let mut config = distribute::Config::default();
        config.max_handlers = 1;
        config.rpc.max_handlers_per_peer = 1;
        let node = world.builder("worker", host).join("worker@10.0.0.1").config(config).start().await.unwrap();
        node.ready().await.unwrap();
        let started = started.clone();
        node.handle(WORK, move |()| {
            started.add_permits(1);
            std::future::pending()
        })
        .unwrap();
        let mailbox = node.mailbox::<()>();
        node.groups().join(WORKERS, &mailbox).unwrap();
        nodes.push((node, mailbox));
    }
    let client = world.builder("client", 100).join("worker@10.0.0.1").start().await.unwrap();
    client.ready().await.unwrap();
    see_members(&client, WORKERS, 2).await;
    let running: Vec<_> =
        nodes.iter().map(|(node, _)| tokio::spawn(client.call(node.name(), WORK, ()).into_future())).collect();
    let _both = started.acquire_many(2).await.unwrap();
    let start = Instant::now();
    assert_eq!(client.call(WORKERS, WORK, ()).await, Err(CallError::Overloaded));
    assert!(start.elapsed() < secs(1));
    drop(running);
}

#[derive(Debug, Default)]
struct Counter {
    sum: i64,
    restarts: u64,
}

#[distribute::actor]
impl Counter {
    fn add(&mut self, n: i64) -> i64 {
        self.sum += n;
        self.sum
    }

    async fn stop(&self, context: &ActorContext<CounterMessage>, after: Duration) {
        tokio::time::sleep(after).await;
        context.stop();
    }

    fn fail(&self) {
        panic!("as asked, after {} restarts", self.restarts);
    }

    async fn started(&mut self, _context: &ActorContext<CounterMessage>) {
        self.restarts += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn actor_is_called_by_reference_name_and_group() {
    strict_tokio::expect_panics("as asked");
    const COUNTER: Name<CounterMessage> = Name::new("counter");
    const COUNTERS: Group<CounterMessage> = Group::new("counters");
    let world = World::new(8);
    let (a, b) = (world.node("a", 1).await, world.builder("b", 2).join("a@10.0.0.1").start().await.unwrap());
    b.ready().await.unwrap();
    assert_eq!(Counter::default().add(2), 2, "the type works without a node");
    let spawn = a.spawn(Counter::default()).named(COUNTER).in_group(COUNTERS);
    let counter = spawn.restart(Restart::on_panic(), Counter::default).await.unwrap();
    b.registry().wait_for(COUNTER).await.unwrap();
    see_members(&b, COUNTERS, 1).await;
    let clients = [
        CounterClient::new(&a, &counter),
        CounterClient::new(&b, counter.address()),
        CounterClient::new(&b, COUNTER),
        CounterClient::new(&b, COUNTERS),
    ];
    for (client, sum) in clients.iter().zip(1..) {
        assert_eq!(client.add(1).await, Ok(sum));
    }
    clients[1].add(1).cast().await.unwrap();
    assert_eq!(clients[1].add(0).await, Ok(5), "messages of one client are handled in order");
    assert_eq!(clients[0].fail().timeout(secs(1)).await, Err(CallError::Panicked));
    assert_eq!(clients[3].add(1).await, Ok(1), "a restarted actor begins with a new state");
    assert_eq!(clients[2].stop(millis(1)).await, Ok(()));
    assert_eq!(counter.wait().await, Exit::Stopped);
}

#[derive(Debug)]
struct Member {
    number: u64,
    duration: Duration,
}

const MEMBERS: Group<MemberMessage> = Group::new("members");

#[distribute::actor]
impl Member {
    async fn number(&self) -> u64 {
        tokio::time::sleep(self.duration).await;
        self.number
    }

    /// Calls the group to which this actor belongs.
    async fn other(&self, context: &ActorContext<MemberMessage>) -> Option<u64> {
        MemberClient::new(&context.node()?, MEMBERS).number().await.ok()
    }
}

#[tokio::test(start_paused = true)]
async fn slow_actor_of_a_group_is_avoided() {
    let node = World::new(10).node("a", 1).await;
    let member = |number| Member { number: number as u64, duration: millis(if number == 0 { 50 } else { 5 }) };
    node.spawn_pool(MEMBERS, 4, member).await.unwrap();
    let mut callers = JoinSet::new();
    for _ in 0..8 {
        let client = MemberClient::new(&node, MEMBERS);
        callers.spawn(async move {
            let mut slow = 0;
            for _ in 0..100 {
                slow += u64::from(client.number().await.unwrap() == 0);
            }
            slow
        });
    }
    let slow: u64 = callers.join_all().await.into_iter().sum();
    assert!(slow < 40, "{slow} of 800 calls went to the slow actor");
}

/// An actor that waits for itself would wait forever.
#[tokio::test(start_paused = true)]
async fn actor_that_calls_its_group_reaches_another_member() {
    let node = World::new(11).node("a", 1).await;
    let member = |number| Member { number: number as u64, duration: millis(0) };
    let pool = node.spawn_pool(MEMBERS, 2, member).await.unwrap();
    let first = MemberClient::new(&node, &pool.members()[0]);
    for _ in 0..20 {
        assert_eq!(first.other().await, Ok(Some(1)));
    }
}

/// A request with some data. The mailbox answers only if there is a `ReplyTo`.
type Request = (Vec<u8>, Option<ReplyTo<usize>>);

/// The message need not be cloned, whether it was already encoded or not.
#[tokio::test(start_paused = true)]
async fn message_that_full_mailbox_rejects_goes_to_another_member() {
    let world = World::new(12);
    let (a, b) = (world.node("a", 1).await, world.builder("b", 2).join("a@10.0.0.1").start().await.unwrap());
    b.ready().await.unwrap();
    for (name, full, working) in [("full-here", &a, &b), ("full-there", &b, &a)] {
        let group = Group::<Request>::parse(name).unwrap();
        let (stuck, mut worker) = (full.mailbox(), working.mailbox());
        full.groups().join(group.clone(), &stuck).unwrap();
        working.groups().join(group.clone(), &worker).unwrap();
        tokio::spawn(async move {
            while let Some((data, Some(reply_to))) = worker.recv().await {
                reply_to.reply(data.len()).await.unwrap();
            }
        });
        see_members(&a, group.clone(), 2).await;
        let address = stuck.address().bind(&a);
        while tokio::time::timeout(secs(1), address.send((vec![0; 1000], None))).await.is_ok() {}
        // The full mailbox may delay a call for half of its timeout.
        let mut delay = Duration::ZERO;
        while delay < secs(2) {
            let start = Instant::now();
            let reply = a.groups().call(group.clone(), |reply_to| (vec![0; 1000], Some(reply_to)));
            assert_eq!(reply.timeout(secs(4)).await, Ok(1000));
            delay = start.elapsed();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn least_loaded_member_has_no_pending_call() {
    let node = World::new(13).node("a", 1).await;
    let mut mailboxes = [node.mailbox::<ReplyTo<u64>>(), node.mailbox()];
    let group = Group::parse("idle").unwrap();
    for mailbox in &mailboxes {
        node.groups().join(group.clone(), mailbox).unwrap();
    }
    let call = tokio::spawn(node.groups().call(group.clone(), |reply_to| reply_to).into_future());
    let [one, two] = &mut mailboxes;
    let (reply_to, idle) = tokio::select! {
        reply_to = one.recv() => (reply_to, two.address()),
        reply_to = two.recv() => (reply_to, one.address()),
    };
    for _ in 0..20 {
        assert_eq!(node.groups().pick(group.clone(), Pick::LeastLoaded), Some(idle.clone()));
    }
    reply_to.unwrap().reply(7).await.unwrap();
    assert_eq!(call.await.unwrap(), Ok(7));
}

/// Calls that the middleware rejects are not executed.
#[tokio::test(start_paused = true)]
async fn middleware_denies_and_limits_calls() {
    let (a, b) = World::new(14).pair().await;
    let done = Done::default();
    let worker = |duration| WorkerServer::new(MyWorker { name: "a".into(), duration, done: done.clone() });
    let owner = a.id();
    let authorize = move |call: ServedCall| {
        let is_allowed = call.method() != "Worker.ping" || *call.context().caller() == owner;
        if is_allowed { Ok(call) } else { Err(PermissionDenied) }
    };
    let middleware = ServiceBuilder::new().filter(authorize).load_shed().concurrency_limit(1);
    let served = a.serve(worker(secs(1))).layer(middleware).await.unwrap();
    // A call on the own node starts before one from another node arrives.
    let (local, client) = (WorkerClient::new(&a, a.name()), WorkerClient::new(&b, a.name()));
    assert_eq!(local.ping().await, Ok(()));
    let denied = client.ping().await.unwrap_err();
    assert_eq!((denied.effect(), denied), (Effect::NotDone, CallError::PermissionDenied("Worker.ping".into())));
    let (first, second) = tokio::join!(local.work(1).into_future(), client.work(2).into_future());
    assert_eq!((first, second), (Ok("a".into()), Err(CallError::Overloaded)));
    let mut numbers = client.count(2).await.unwrap();
    assert_eq!([numbers.next().await, numbers.next().await], [Some(Ok(0)), Some(Ok(1))]);
    assert_eq!(numbers.next().await, None);
    let mut sum = MethodClient::new(&b, a.name(), WorkerClient::SUM);
    assert_eq!(sum.call((1, 2)).await, Ok(3));
    served.stop();

    // Without `load_shed`, calls wait for the ones before them, at most until their deadline.
    a.serve(worker(secs(1))).layer(ServiceBuilder::new().concurrency_limit(1)).await.unwrap();
    let waiting = client.work(4).timeout(millis(500));
    let (first, second) = tokio::join!(local.work(3).into_future(), waiting.into_future());
    assert_eq!((first, second), (Ok("a".into()), Err(CallError::Timeout(millis(500)))));
    assert_eq!(client.work(5).await, Ok("a".into()));
    let mut done: Vec<_> = done.0.lock().unwrap().keys().copied().collect();
    done.sort_unstable();
    assert_eq!(done, [1, 3, 5]);
}

#[tokio::test(start_paused = true)]
async fn node_that_has_shut_down_serves_nothing() {
    #[distribute::service]
    trait Empty {
        async fn nothing(&self);
    }

    impl Empty for () {
        async fn nothing(&self) {}
    }

    let node = World::new(1).node("a", 1).await;
    node.shutdown().await;
    let method = Method::<(), ()>::new("nothing");
    let results = [
        node.handle(method.clone(), async |()| ()),
        node.handle_inline(method.clone(), |()| ()),
        node.handle_stream(method, async |(), _| Ok(())),
        node.serve(EmptyServer::new(())).await,
    ];
    assert!(results.iter().all(|result| matches!(result, Err(RegistryError::Shutdown))));
}
