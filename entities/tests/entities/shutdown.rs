//! Work that runs during a shutdown can use all features of its node.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use distribute::actor::{Strategy, from_fn};
use distribute::guest::{GATE, Revocations};
use distribute::rpc::StreamSender;
use distribute::sim::Conditions;
use distribute::{ActorContext, Address, Config, Cookie, Error, Group, Message, Method, Name, Node, ReplyTo};
use distribute_entities::store::Fault;
use distribute_entities::{Entities, EntityContext, LocalOutbox, MemoryStore, Queue, Queues, RemoteStore, entity};
use distribute_feeds::Feed;
use futures_util::future::join_all;
use kit::{ip, millis, secs, within};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::log::Log;
use crate::queues::Inbox;

const JOBS: Queue<u64> = Queue::new("jobs");
const RESULTS: Queue<u64> = Queue::new("results");
const PROGRESS: Feed<u64> = Feed::new("progress");
const ECHO: Method<u64, u64> = Method::new("echo");
const WORK: Method<(), ()> = Method::new("work");
const DESK: Name<ReplyTo<u8>> = Name::new("desk");
const DESKS: Group<ReplyTo<u8>> = Group::new("desks");

/// Starts a node that is the only host, and has the only service and actor.
async fn all_in_one(cluster: &Cluster, shutdown_timeout: Duration) -> Node {
    let mut config = Config::default();
    config.shutdown_timeout = shutdown_timeout;
    let builder = Node::member(format!("all@{}", ip(1)), cluster.cookie.clone()).config(config);
    let node = builder.network(&cluster.network.host(ip(1))).join(cluster.seed.name()).start().await.unwrap();
    node.ready().await.unwrap();
    RemoteStore::serve(&node, cluster.store.clone()).await.unwrap();
    Entities::<Log>::new(&node).host(RemoteStore::new(&node, node.name())).save_every(secs(600)).await.unwrap();
    Queues::new(&node).host(RemoteStore::new(&node, node.name())).await.unwrap();
    node.handle_inline(ECHO, |number| number).unwrap();
    let desk = from_fn((), async |(): &mut (), to: ReplyTo<u8>, _: &ActorContext<_>| to.reply(7).await.unwrap());
    node.spawn(desk).named(DESK).in_group(DESKS).await.unwrap();
    node
}

async fn use_each_feature(node: Node) -> Result<(), Error> {
    let mut own_values = PROGRESS.subscribe(&node, "*").await?.values();
    PROGRESS.publisher(&node)?.publish("k", &1)?;
    own_values.next().await.unwrap().unwrap();
    Entities::<Log>::new(&node).get("k").append(1).await?;
    Entities::<Log>::new(&node).get("k").numbers().watch().next().await.unwrap()?;
    Queues::new(&node).send(RESULTS, "k", &1).await?;
    node.call(node.name(), ECHO, 1).await?;
    node.registry().lookup(DESK)?.call(|to| to).await?;
    node.groups().call(DESKS, |to| to).await?;
    node.gossip().publish(distribute::Topic::new("news"), &1).await?;
    node.spawn(from_fn((), async |(): &mut (), (): (), _: &ActorContext<()>| {})).await?;
    Ok(())
}

#[derive(Clone)]
struct User {
    node: Node,
    outbox: LocalOutbox,
    delay: Duration,
    started: Arc<Notify>,
    results: mpsc::UnboundedSender<Result<(), Error>>,
}

impl User {
    async fn new(node: &Node, delay: Duration) -> (Self, mpsc::UnboundedReceiver<Result<(), Error>>) {
        let (results, received) = mpsc::unbounded_channel();
        let outbox = LocalOutbox::open(node, MemoryStore::new()).await.unwrap();
        (Self { node: node.clone(), outbox, delay, started: Arc::default(), results }, received)
    }

    async fn work(self) {
        self.started.notify_one();
        sleep(self.delay).await;
        let result = use_each_feature(self.node).await;
        self.outbox.send(RESULTS, "k", &2).await.unwrap();
        self.results.send(result).unwrap();
    }

    /// Returns when the job runs.
    async fn start_job(&self) {
        let queues = Queues::new(&self.node);
        let user = self.clone();
        tokio::spawn(queues.consumer(JOBS, "a").attempts(1).run(async move |_| {
            user.work().await;
            Ok::<_, Error>(())
        }));
        queues.send(JOBS, "k", &1).await.unwrap();
        self.started.notified().await;
    }
}

impl distribute::Actor for User {
    type Message = ();

    async fn handle(&mut self, (): (), _: &ActorContext<()>) {}

    async fn stopping(&mut self, _: &ActorContext<()>) {
        self.clone().work().await;
    }
}

/// Checks with a new host that the store has the results of [`User::work`], and no job.
async fn assert_stored(cluster: &Cluster, case: &str) {
    assert_eq!(cluster.stored("k").await, Some(vec![1]), "{case}");
    let queues = Queues::new(&cluster.seed);
    within(secs(1), queues.host(cluster.store.clone())).await.unwrap();
    let mut results = Inbox::of(&queues.consumer(RESULTS, "a"));
    assert_eq!([results.next().await.value, results.next().await.value], [1, 2], "{case}");
    let jobs = queues.consumer(JOBS, "a").stats().await.unwrap().unwrap_or_default();
    assert_eq!((jobs.backlog, jobs.dead_letters), (0, 0), "{case}");
}

async fn open_stream(from: &Node, to: &Node) -> impl Sized + use<> {
    const ENDLESS: Method<(), ()> = Method::new("endless");
    let handler = async |(), mut items: StreamSender<()>| {
        items.send(()).await.unwrap();
        pending().await
    };
    to.handle_stream(ENDLESS, handler).unwrap();
    let mut items = from.call_stream(to.name(), ENDLESS, ()).idle_timeout(None).await.unwrap();
    items.next().await.unwrap().unwrap();
    items
}

#[tokio::test(start_paused = true)]
async fn each_handler_and_hook_uses_each_feature() {
    for case in ["job", "hook", "handler", "child", "actor"] {
        let cluster = Cluster::new().await;
        let node = all_in_one(&cluster, secs(5)).await;
        let mut progress = PROGRESS.subscribe(&cluster.seed, "*").await.unwrap().values();
        let (user, mut results) = User::new(&node, secs(3)).await;
        match case {
            "job" => user.start_job().await,
            "hook" => node.before_drain(|_| user.work()).unwrap(),
            "handler" => {
                let started = user.started.clone();
                node.handle(WORK, move |()| user.clone().work()).unwrap();
                tokio::spawn(cluster.seed.call(node.name(), WORK, ()).into_future());
                started.notified().await;
            }
            "child" => _ = node.spawn(user).under(&node.supervisor(Strategy::OneForOne)).await.unwrap(),
            _ => _ = node.spawn(user).await.unwrap(),
        }
        within(secs(4), node.shutdown()).await;
        results.try_recv().expect(case).expect(case);
        assert_eq!(within(secs(1), progress.next()).await.unwrap().unwrap().1, 1, "{case}");
        assert_stored(&cluster, case).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn job_on_a_host_gets_the_time_of_the_shutdown() {
    // The setting, the timeout of the operation, and the time for jobs, in seconds.
    for (setting, operation, limit) in [(5, 5, 4), (60, 60, 58), (5, 60, 58)] {
        for time in [secs(limit) - millis(300), secs(limit) + millis(300)] {
            let (log, _guard) = kit::log::Log::capture(tracing::Level::WARN);
            let cluster = Cluster::new().await;
            let node = all_in_one(&cluster, secs(setting)).await;
            Queues::new(&cluster.seed).host(cluster.store.clone()).await.unwrap();
            let (user, mut results) = User::new(&node, time).await;
            user.start_job().await;
            node.shutdown().timeout(secs(operation)).await;
            let is_dropped = time > secs(limit);
            assert_eq!(results.try_recv().is_err(), is_dropped, "{time:?}");
            assert_eq!(log.with_message("jobs dropped at shutdown timeout").len(), usize::from(is_dropped));
            let jobs = Queues::new(&cluster.seed).consumer(JOBS, "a").stats().await.unwrap().unwrap();
            assert_eq!((jobs.backlog, jobs.dead_letters), (is_dropped.into(), 0), "{time:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn child_saves_although_a_hook_a_stream_and_a_sibling_hang() {
    let (log, _guard) = kit::log::Log::capture(tracing::Level::WARN);
    let cluster = Cluster::new().await;
    let node = all_in_one(&cluster, secs(5)).await;
    node.before_drain(|_| pending()).unwrap();
    let _stream = open_stream(&cluster.seed, &node).await;
    let root = node.supervisor(Strategy::OneForOne);
    let (user, mut results) = User::new(&node, millis(300)).await;
    node.spawn(user.clone()).under(&root).await.unwrap();
    node.spawn(User { delay: secs(3600), ..user }).under(&root).await.unwrap();
    within(secs(13), node.shutdown()).await;
    results.try_recv().unwrap().unwrap();
    assert_stored(&cluster, "").await;
    assert!(log.only("handlers still running at shutdown timeout").field("methods").contains("endless"));
    assert!(log.only("actors still running at shutdown timeout").field("types").contains("User"));
}

#[tokio::test(start_paused = true)]
async fn shutdown_takes_13_seconds_if_everything_hangs() {
    let (log, _guard) = kit::log::Log::capture(tracing::Level::WARN);
    let cluster = Cluster::new().await;
    let node = all_in_one(&cluster, secs(5)).await;
    node.before_drain(|_| pending()).unwrap();
    let _stream = open_stream(&node, &node).await;
    let (user, _results) = User::new(&node, secs(3600)).await;
    user.start_job().await;
    node.spawn(user).await.unwrap();
    cluster.store.set_faults(|_| Some(Fault::Hang));
    let began = Instant::now();
    let cut = async {
        sleep(secs(11)).await;
        cluster.network.cut(ip(1), cluster.seed.local_addr().ip());
    };
    tokio::join!(node.shutdown(), cut);
    assert!(began.elapsed() <= millis(13_020), "{:?}", began.elapsed());
    assert_eq!(log.with_message("host cannot hand its shards over").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn dropped_shutdown_still_hands_over() {
    let cluster = Cluster::new().await;
    let node = all_in_one(&cluster, secs(5)).await;
    let _stream = open_stream(&cluster.seed, &node).await;
    let (user, _results) = User::new(&node, Duration::ZERO).await;
    user.clone().work().await;
    timeout(secs(1), node.shutdown()).await.unwrap_err();
    within(secs(2), node.mailbox::<()>().recv()).await;
    assert_stored(&cluster, "").await;
}

#[tokio::test(start_paused = true)]
async fn served_store_waits_for_the_work_of_a_host_that_stops_with_it() {
    let cluster = Cluster::new().await.with_served_store().await;
    let hosts = cluster.hosts(2).await;
    let key = cluster.key_on(hosts[1].node.name()).await;
    cluster.network.set_conditions(Conditions::default().latency(millis(20)));
    let log = hosts[0].logs.get(&key);
    let hook = async move |_| {
        sleep(secs(4)).await;
        log.append(1).await.unwrap();
    };
    hosts[0].node.before_drain(hook).unwrap();
    let nodes = [&cluster.seed, &hosts[0].node, &hosts[1].node];
    within(secs(7), join_all(nodes.map(|node| node.shutdown().into_future()))).await;
    assert_eq!(hosts[0].stats().counters.store_errors, 0);
    assert_eq!(cluster.stored(&key).await, Some(vec![1]));
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.visitor")]
struct Visitor;

#[entity]
impl Visitor {
    async fn knock(&self, context: &EntityContext) -> bool {
        sleep(millis(100)).await;
        context.shared::<Address<()>>().unwrap().send(()).await.is_ok()
    }

    async fn visit(&self, context: &EntityContext) {
        context.shared::<User>().unwrap().clone().work().await;
    }
}

#[tokio::test(start_paused = true)]
async fn method_of_an_entity_uses_each_feature() {
    let cluster = Cluster::new().await;
    let node = all_in_one(&cluster, secs(5)).await;
    let (user, mut results) = User::new(&node, secs(1)).await;
    Entities::<Visitor>::new(&node).host(cluster.store.clone()).shared(user.clone()).await.unwrap();
    let call = tokio::spawn(Entities::<Visitor>::new(&cluster.seed).get("k").visit().into_future());
    user.started.notified().await;
    node.shutdown().await;
    call.await.unwrap().unwrap();
    results.try_recv().unwrap().unwrap();
    assert_stored(&cluster, "").await;
}

#[tokio::test(start_paused = true)]
async fn calls_to_and_from_a_guest_finish_during_the_shutdown() {
    let cluster = Cluster::new().await;
    let node = cluster.node(1).await;
    let cookie = Cookie::generate();
    let gate = node.gate(format!("gate@{}:4371", ip(1)), cookie.clone()).start().await.unwrap();
    gate.set_revocations(Revocations::default());
    let credential = kit::gates::credential("pump@site").serve("echo").call("work").issue(&cookie).unwrap();
    let guest = Node::guest(credential).network(&cluster.network.host(ip(2))).join(gate.node().name());
    let guest = kit::gates::connected(guest).await;
    guest.handle_inline(ECHO, |number| number).unwrap();
    gate.node().handle(WORK, |()| sleep(millis(4900))).unwrap();
    let from_guest = tokio::spawn(guest.call(GATE, WORK, ()).into_future());
    let (started, mut has_started) = mpsc::unbounded_channel();
    let forward = move |number| {
        started.send(()).unwrap();
        let call = gate.node().call(guest.name(), ECHO, number);
        async move {
            sleep(millis(3500)).await;
            call.await.unwrap()
        }
    };
    node.handle(ECHO, forward).unwrap();
    let call = tokio::spawn(cluster.seed.call(node.name(), ECHO, 7).into_future());
    has_started.recv().await;
    node.shutdown().await;
    assert_eq!(call.await.unwrap(), Ok(7));
    assert_eq!(from_guest.await.unwrap(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn outbox_without_a_host_does_not_delay_the_shutdown() {
    let cluster = Cluster::new().await;
    let outbox = LocalOutbox::open(&cluster.seed, MemoryStore::new()).await.unwrap();
    outbox.send(RESULTS, "k", &1).await.unwrap();
    within(millis(100), cluster.seed.shutdown()).await;
    assert_ne!(outbox.stats().size, 0);
}

#[tokio::test(start_paused = true)]
async fn last_host_starts_no_job_or_method_that_would_miss_its_services_and_actors() {
    let cluster = Cluster::new().await;
    let node = all_in_one(&cluster, secs(5)).await;
    let _stream = open_stream(&cluster.seed, &node).await;
    let (user, _results) = User::new(&node, secs(1)).await;
    let actor = node.spawn(user).await.unwrap();
    Entities::<Visitor>::new(&node).host(cluster.store.clone()).shared(actor.address().clone()).await.unwrap();
    let queues = Queues::new(&cluster.seed);
    for key in 0..200 {
        queues.send(JOBS, key, &key).await.unwrap();
    }
    let consumer = queues.consumer(JOBS, "a").attempts(1);
    let caller = cluster.seed.clone();
    let callee = node.id();
    let worker = consumer.run(async move |_| {
        sleep(millis(700)).await;
        caller.call(callee, ECHO, 1).await.map(drop)
    });
    let knocks = async {
        loop {
            match Entities::<Visitor>::new(&cluster.seed).get("k").knock().await {
                Ok(has_reached_the_actor) => assert!(has_reached_the_actor),
                Err(error) => assert_eq!(error.effect(), distribute::Effect::NotDone),
            }
        }
    };
    let shutdown = async {
        sleep(secs(1)).await;
        node.shutdown().await;
    };
    tokio::select! {
        biased;
        () = shutdown => {}
        _ = worker => unreachable!(),
        () = knocks => unreachable!(),
    }
    queues.host(cluster.store.clone()).await.unwrap();
    let stats = consumer.stats().await.unwrap().unwrap();
    assert_eq!((stats.backlog, stats.dead_letters), (200 - 32, 0));
}

#[tokio::test(start_paused = true)]
async fn concurrent_drain_leaves_the_features_to_the_actors() {
    let cluster = Cluster::new().await;
    let node = all_in_one(&cluster, secs(5)).await;
    let (user, mut results) = User::new(&node, secs(1)).await;
    node.spawn(user).await.unwrap();
    tokio::join!(biased; node.drain(), node.shutdown());
    results.try_recv().unwrap().unwrap();
    assert_stored(&cluster, "").await;
}

#[tokio::test(start_paused = true)]
async fn actors_that_keep_calling_their_node_do_not_delay_its_shutdown() {
    let node = Cluster::new().await.seed;
    node.handle(WORK, |()| sleep(millis(100))).unwrap();
    let poll = async |(): &mut (), (): (), context: &ActorContext<()>| {
        let Some(node) = context.node() else { return };
        if node.call(node.name(), WORK, ()).await.is_ok() {
            let _ = context.address().try_send(());
        }
    };
    for _ in 0..2 {
        node.spawn(from_fn((), poll)).await.unwrap().address().send(()).await.unwrap();
        sleep(millis(50)).await;
    }
    within(millis(500), node.shutdown()).await;
}

#[tokio::test(start_paused = true)]
async fn first_shutdown_sets_the_deadline_for_all_callers() {
    for case in ["second call", "dropped second call", "dropped first call", "drain"] {
        let cluster = Cluster::new().await;
        let node = all_in_one(&cluster, secs(5)).await;
        let (user, mut results) = User::new(&node, secs(60)).await;
        user.start_job().await;
        let patience = if case == "dropped first call" { secs(1) } else { secs(62) };
        let first = timeout(patience, node.shutdown().timeout(secs(70)));
        let second = async {
            match case {
                "drain" => assert_eq!(node.drain().await, 0),
                "dropped second call" => assert!(timeout(secs(1), node.shutdown()).await.is_err()),
                _ => node.shutdown().await,
            }
        };
        let _ = tokio::join!(biased; first, second);
        results.try_recv().expect(case).expect(case);
        assert_stored(&cluster, case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn child_saves_although_the_handler_that_awaits_the_shutdown_is_dropped() {
    let cluster = Cluster::new().await;
    let node = all_in_one(&cluster, secs(5)).await;
    let (user, mut results) = User::new(&node, secs(1)).await;
    node.spawn(user).under(&node.supervisor(Strategy::OneForOne)).await.unwrap();
    let own = node.clone();
    node.handle(WORK, move |()| own.shutdown().into_future()).unwrap();
    cluster.seed.call(node.name(), WORK, ()).timeout(secs(1)).await.unwrap_err();
    within(secs(3), node.mailbox::<()>().recv()).await;
    results.try_recv().unwrap().unwrap();
    assert_stored(&cluster, "").await;
}

/// An actor whose hook runs a future.
struct OnStop(Option<futures_util::future::BoxFuture<'static, ()>>);

impl distribute::Actor for OnStop {
    type Message = ();

    async fn handle(&mut self, (): (), _: &ActorContext<()>) {}

    async fn stopping(&mut self, _: &ActorContext<()>) {
        self.0.take().unwrap().await;
    }
}

#[tokio::test(start_paused = true)]
async fn hook_uses_the_last_hosts_after_a_drain() {
    for pause in [0, 60] {
        let cluster = Cluster::new().await;
        let node = all_in_one(&cluster, secs(5)).await;
        let outbox = LocalOutbox::open(&node, MemoryStore::new()).await.unwrap();
        let log = Entities::<Log>::new(&node).get("k");
        let queues = Queues::new(&node);
        log.numbers().await.unwrap();
        let hook = async move {
            log.append(1).await.unwrap();
            queues.send(RESULTS, "k", &1).await.unwrap();
            outbox.send(RESULTS, "k", &2).await.unwrap();
        };
        node.spawn(OnStop(Some(Box::pin(hook)))).await.unwrap();
        node.drain().await;
        sleep(secs(pause)).await;
        within(secs(1), node.shutdown()).await;
        assert_stored(&cluster, &format!("after {pause} s")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn host_that_has_returned_serves_no_other_node_and_hands_over() {
    let cluster = Cluster::new().await;
    let host = cluster.hosts(1).await.remove(0);
    let own = host.logs.get("k");
    let others = Entities::<Log>::new(&cluster.seed);
    others.get("k").append(1).await.unwrap();
    let store = cluster.store.clone();
    let hook = async move {
        own.append(2).await.unwrap();
        others.get("k").append(0).timeout(millis(500)).await.unwrap_err();
        others.host(store).await.unwrap();
        within(secs(2), others.get("k").append(3)).await.unwrap();
        own.append(4).await.unwrap();
    };
    host.node.spawn(OnStop(Some(Box::pin(hook)))).await.unwrap();
    host.node.drain().await;
    host.node.shutdown().await;
    assert_eq!(cluster.stored("k").await, Some(vec![1, 2, 3, 4]));
}

#[tokio::test(start_paused = true)]
async fn hosts_that_have_drained_together_serve_the_hooks_of_each_other() {
    let cluster = Cluster::new().await;
    let hosts = cluster.hosts(3).await;
    let all_have_saved = Arc::new(tokio::sync::Barrier::new(hosts.len()));
    for host in &hosts {
        let log = host.logs.get("k");
        let all_have_saved = all_have_saved.clone();
        let hook = async move {
            log.append(1).await.unwrap();
            all_have_saved.wait().await;
        };
        host.node.spawn(OnStop(Some(Box::pin(hook)))).await.unwrap();
    }
    join_all(hosts.iter().map(|host| host.node.drain().into_future())).await;
    let shutdowns = hosts.iter().map(|host| host.node.shutdown().into_future());
    within(secs(3), join_all(shutdowns)).await;
    assert_eq!(cluster.stored("k").await, Some(vec![1; 3]));
}

#[tokio::test(start_paused = true)]
async fn successor_of_a_process_that_exits_after_its_drain_waits_for_no_lease() {
    let cluster = Cluster::new().await;
    let node = all_in_one(&cluster, secs(5)).await;
    let (user, _results) = User::new(&node, Duration::ZERO).await;
    user.clone().work().await;
    node.spawn(user).await.unwrap();
    node.drain().await;
    Queues::new(&node).send(RESULTS, "k", &3).timeout(secs(1)).await.unwrap_err();
    cluster.network.kill(ip(1));
    within(secs(1), assert_stored(&cluster, "")).await;
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.reminder")]
struct Reminder(Option<std::time::SystemTime>);

#[entity]
impl Reminder {
    fn set(&mut self) {
        self.0 = Some(std::time::UNIX_EPOCH);
    }

    #[timer(at = self.0)]
    fn remind(&mut self, context: &EntityContext) {
        self.0 = None;
        context.send(RESULTS, "k", &1);
        context.shared::<Arc<Notify>>().unwrap().notify_one();
    }
}

#[tokio::test(start_paused = true)]
async fn flush_includes_the_running_save_of_a_timer() {
    for save_time in [5, 200] {
        let cluster = Cluster::new().await;
        let queues = Queues::new(&cluster.seed);
        queues.host(cluster.store.connect()).await.unwrap();
        let node = cluster.node(1).await;
        let store = cluster.store.connect();
        let has_run = Arc::new(Notify::new());
        let reminders = Entities::<Reminder>::new(&node);
        reminders.host(store.clone()).shared(has_run.clone()).await.unwrap();
        store.set_faults(move |_| Some(Fault::Delay(millis(save_time))));
        reminders.get("k").set().await.unwrap();
        has_run.notified().await;
        node.shutdown().await;
        assert_eq!(queues.stats(RESULTS).await.unwrap().retained, 1, "{save_time} ms");
    }
}

/// Starts three jobs and a handler, which each take `work` seconds. Returns their node a second later, and the finished jobs.
async fn busy_node(cluster: &Cluster, work: u64) -> (Node, mpsc::UnboundedReceiver<()>) {
    use distribute_entities::{Queue, Queues};

    const JOBS: Queue<u64> = Queue::new("test.long");
    const WAIT: Method<u64, ()> = Method::new("wait");
    let queues = Queues::new(&cluster.seed);
    queues.host(cluster.store.clone()).await.unwrap();
    let node = cluster.node(1).await;
    let (finish, finished) = mpsc::unbounded_channel();
    let consumer = Queues::new(&node).consumer(JOBS, "worker");
    tokio::spawn(consumer.run(async move |_| {
        sleep(secs(work)).await;
        finish.send(())
    }));
    node.handle(WAIT, |time| sleep(secs(time))).unwrap();
    for key in 0..3 {
        queues.send(JOBS, key, &key).await.unwrap();
    }
    tokio::spawn(cluster.seed.call(node.name(), WAIT, work).timeout(secs(200)).into_future());
    sleep(secs(1)).await;
    (node, finished)
}

/// Starts a drain of 70 s, and a shutdown a second later. Returns the result of the drain, the number of finished jobs, and the
/// duration of the shutdown in seconds.
async fn shut_down_during_a_drain(work: u64, timeout: Option<u64>, is_dropped: bool) -> (usize, usize, u64) {
    let cluster = Cluster::new().await;
    let (node, finished) = busy_node(&cluster, work).await;
    let drain = tokio::spawn(node.drain().timeout(secs(70)).into_future());
    sleep(secs(1)).await;
    let began = Instant::now();
    let shutdown = timeout.map_or_else(|| node.shutdown(), |timeout| node.shutdown().timeout(secs(timeout)));
    let limit = if is_dropped { secs(1) } else { secs(200) };
    let _ = tokio::time::timeout(limit, shutdown).await;
    node.stopped().await.unwrap();
    (drain.await.unwrap(), finished.len(), began.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_a_running_drain_unless_it_has_a_timeout() {
    for is_dropped in [false, true] {
        assert_eq!(shut_down_during_a_drain(60, None, is_dropped).await, (0, 3, 58));
    }
    let (cut, finished, time) = shut_down_during_a_drain(60, Some(5), false).await;
    assert!((cut, finished) == (4, 0) && time <= 13, "{cut} {finished} {time}");
    let (cut, finished, time) = shut_down_during_a_drain(150, None, false).await;
    assert!((cut, finished) == (4, 0) && (69..90).contains(&time), "{cut} {finished} {time}");
}

#[tokio::test(start_paused = true)]
async fn shutdown_completes_a_drain_that_is_no_longer_polled() {
    for limit in [secs(70), Duration::MAX] {
        let cluster = Cluster::new().await;
        let (node, finished) = busy_node(&cluster, 20).await;
        let mut drain = node.drain().timeout(limit).into_future();
        timeout(secs(2), &mut drain).await.unwrap_err();
        within(secs(18), node.shutdown()).await;
        assert_eq!((drain.await, finished.len()), (0, 3));
    }
}

#[tokio::test(start_paused = true)]
async fn second_drain_cuts_a_longer_one_only_with_a_timeout() {
    for (has_timeout, cut, jobs) in [(false, 0, 3), (true, 3, 0)] {
        let cluster = Cluster::new().await;
        let (node, finished) = busy_node(&cluster, 20).await;
        let long = node.drain().timeout(secs(70)).into_future();
        let short = if has_timeout { node.drain().timeout(secs(3)) } else { node.drain() };
        let (long, _) = tokio::join!(biased; long, async { short.await });
        assert_eq!((long, finished.len()), (cut, jobs));
    }
}
