//! Actors in whole nodes: names, restarts, exits and monitors.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::actor::{Exit, Resource, from_fn};
use distribute::error::{CallError, CodecError, RegistryError, SendError, TryRecvError};
use distribute::limits::MAX_FAILURE_REASON_LEN;
use distribute::membership::Member;
use distribute::message::UndecodableMessage;
use distribute::monitor::{Down, DownReason};
use distribute::registry::NameFamily;
use distribute::sim::Conditions;
use distribute::trace::TraceContext;
use distribute::{
    Actor, ActorContext, ActorRef, Address, Config, Group, Mailbox, MailboxId, Message, Name, Node, ReplyTo, Restart,
};
use kit::{World, ip, millis, retype, secs, within};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

const ADDER: Name<Job> = Name::new("adder");
const ADDERS: NameFamily<Job> = NameFamily::new("adder");
const WORKERS: Group<Job> = Group::new("workers");

/// Messages of the actors in these tests.
#[derive(Debug, Serialize, Deserialize)]
enum Job {
    Add(u64),
    Total(ReplyTo<u64>),
    /// Adds the number after a delay.
    AddAfter(u64, Duration),
    Panic,
    Fail(String),
    Stop,
    StopAfter(Duration),
    CancelStop,
    Monitor(MailboxId),
    #[serde(skip)]
    Down(Down),
}

impl Message for Job {
    const TAG: &'static str = "test.job";
    const VERSION: u32 = 1;
}

/// Log entry of an actor.
#[derive(Clone, Debug, PartialEq, Eq)]
enum LogEntry {
    Started,
    Added(u64),
    Down(DownReason),
    Undecodable,
    Stopping,
    Dropped,
}

struct Adder {
    total: u64,
    log: mpsc::UnboundedSender<LogEntry>,
}

impl Adder {
    fn new(log: &mpsc::UnboundedSender<LogEntry>) -> Self {
        Self { total: 0, log: log.clone() }
    }

    fn add(&mut self, number: u64) {
        self.total += number;
        self.record(LogEntry::Added(number));
    }

    fn record(&self, entry: LogEntry) {
        let _ = self.log.send(entry);
    }
}

impl Drop for Adder {
    fn drop(&mut self) {
        self.record(LogEntry::Dropped);
    }
}

impl Actor for Adder {
    type Message = Job;

    async fn started(&mut self, _: &ActorContext<Job>) {
        self.record(LogEntry::Started);
    }

    async fn handle(&mut self, job: Job, context: &ActorContext<Job>) {
        match job {
            Job::Add(number) => self.add(number),
            Job::Total(reply_to) => reply_to.reply(self.total).await.unwrap(),
            Job::AddAfter(number, time) => {
                tokio::time::sleep(time).await;
                self.add(number);
            }
            // Panics without printing a message.
            Job::Panic => std::panic::resume_unwind(Box::new("deliberate panic")),
            Job::Fail(reason) => context.fail(reason),
            Job::Stop => context.stop(),
            Job::StopAfter(time) => context.stop_after(time),
            Job::CancelStop => context.cancel_stop(),
            Job::Monitor(mailbox_id) => drop(context.monitor(mailbox_id, Job::Down)),
            Job::Down(down) => self.record(LogEntry::Down(down.reason)),
        }
    }

    fn undecodable(&mut self, _: &UndecodableMessage, _: &ActorContext<Job>) {
        self.record(LogEntry::Undecodable);
    }

    async fn stopping(&mut self, _: &ActorContext<Job>) {
        self.record(LogEntry::Stopping);
    }
}

type ActorLog = mpsc::UnboundedReceiver<LogEntry>;

fn adder() -> (Adder, ActorLog) {
    let (log, entries) = mpsc::unbounded_channel();
    (Adder::new(&log), entries)
}

/// Returns the log entries since the last call.
fn take_entries(log: &mut ActorLog) -> Vec<LogEntry> {
    std::iter::from_fn(|| log.try_recv().ok()).collect()
}

async fn wait_for_exit(actor: &ActorRef<Job>) -> Exit {
    within(secs(60), actor.wait()).await
}

async fn total(address: &Address<Job>) -> u64 {
    within(secs(60), address.call(Job::Total)).await.unwrap()
}

/// Starts one node and waits until it is ready.
async fn one_node(seed: u64) -> (World, Node) {
    let world = World::new(seed);
    let node = world.node("a", 1).await;
    node.ready().await.unwrap();
    (world, node)
}

/// Starts two nodes of one cluster and waits until they see each other.
async fn two_nodes(seed: u64) -> (World, Node, Node) {
    let (world, a) = one_node(seed).await;
    let b = world.builder("b", 2).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    for node in [&a, &b] {
        node.membership().wait_for_alive(2).await.unwrap();
    }
    (world, a, b)
}

/// A peer sends 3, 4 and 5, and requests the sum after each. The actor continues after its handle is dropped.
#[tokio::test(start_paused = true)]
async fn actor_handles_messages_in_order() {
    let (_world, a, b) = two_nodes(1201).await;
    let (state, mut log) = adder();
    drop(a.spawn(state).named(ADDER).await.unwrap());
    let remote = within(secs(5), b.registry().wait_for(ADDER)).await.unwrap();
    for (number, sum) in [(3, 3), (4, 7), (5, 12)] {
        remote.send(Job::Add(number)).await.unwrap();
        assert_eq!(total(&remote).await, sum);
    }
    assert_eq!(take_entries(&mut log), [LogEntry::Started, LogEntry::Added(3), LogEntry::Added(4), LogEntry::Added(5)]);
}

/// A handler that stops its actor discards the queued messages, and later sends fail.
#[tokio::test(start_paused = true)]
async fn actor_stopped_by_handler_discards_queued_messages() {
    let (_world, node) = one_node(1202).await;
    let (state, mut log) = adder();
    let actor = node.spawn(state).await.unwrap();
    assert_eq!(actor.exit(), None);
    for job in [Job::Add(1), Job::Stop, Job::Add(2)] {
        actor.address().send(job).await.unwrap();
    }
    assert_eq!(wait_for_exit(&actor).await, Exit::Stopped);
    assert!(actor.exit().unwrap().is_clean());
    assert_eq!(take_entries(&mut log), [LogEntry::Started, LogEntry::Added(1), LogEntry::Stopping, LogEntry::Dropped]);
    assert_eq!(actor.address().send(Job::Add(3)).await, Err(SendError::MailboxClosed(actor.id().clone())));
    assert_eq!((actor.stop().await, actor.drain().await), (Exit::Stopped, Exit::Stopped), "after the exit");
}

/// Result of a handler that waits for its own actor.
#[derive(Debug, PartialEq)]
enum WaitResult {
    Sent(Result<(), SendError>),
    Called(Result<u64, CallError>),
    Ended(Exit),
}

/// Sends more messages to itself than its mailbox holds, calls itself, and stops itself.
struct SelfCaller {
    own_ref: Arc<Mutex<Option<ActorRef<Job>>>>,
    results: mpsc::UnboundedSender<WaitResult>,
}

impl Actor for SelfCaller {
    type Message = Job;

    async fn handle(&mut self, job: Job, context: &ActorContext<Job>) {
        let report = |result| self.results.send(result).unwrap();
        match job {
            Job::Add(messages) => {
                for _ in 0..messages {
                    report(WaitResult::Sent(context.address().send(Job::CancelStop).await));
                }
                // A separate task may wait for the actor.
                let address = context.address().clone();
                tokio::spawn(async move { address.send(Job::Stop).await });
            }
            Job::Stop => {
                report(WaitResult::Called(context.address().call(Job::Total).await));
                let own_ref = self.own_ref.lock().unwrap().clone().unwrap();
                report(WaitResult::Ended(own_ref.wait().await));
                report(WaitResult::Ended(own_ref.stop().await));
            }
            _ => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handler_cannot_wait_for_its_own_actor() {
    let world = World::new(1217);
    let mut config = Config::default();
    config.mailbox_capacity = 2;
    let node = world.builder("a", 1).config(config).start().await.unwrap();
    let (results, mut received) = mpsc::unbounded_channel();
    let own_ref = Arc::new(Mutex::new(None));
    let actor = node.spawn(SelfCaller { own_ref: own_ref.clone(), results }).await.unwrap();
    *own_ref.lock().unwrap() = Some(actor.clone());
    actor.address().send(Job::Add(3)).await.unwrap();
    assert_eq!(wait_for_exit(&actor).await, Exit::Stopped);
    let deadlock = SendError::Deadlock(actor.id().clone());
    let expected = [
        WaitResult::Sent(Ok(())),
        WaitResult::Sent(Ok(())),
        WaitResult::Sent(Err(deadlock.clone())),
        WaitResult::Called(Err(CallError::NotSent(deadlock))),
        WaitResult::Ended(Exit::Running),
        WaitResult::Ended(Exit::Running),
    ];
    assert_eq!(std::iter::from_fn(|| received.try_recv().ok()).collect::<Vec<_>>(), expected);
}

/// A stopped actor finishes the current message and discards the rest. A drained actor handles all queued messages and
/// accepts no more.
#[tokio::test(start_paused = true)]
async fn stop_discards_waiting_messages_and_drain_handles_them() {
    let (_world, node) = one_node(1203).await;
    for drains in [false, true] {
        let (state, mut log) = adder();
        let actor = node.spawn(state).await.unwrap();
        actor.address().send(Job::AddAfter(1, secs(5))).await.unwrap();
        actor.address().send(Job::AddAfter(2, secs(5))).await.unwrap();
        tokio::time::sleep(secs(1)).await;
        let (started, other) = (Instant::now(), actor.clone());
        let ending = tokio::spawn(async move { if drains { other.drain().await } else { other.stop().await } });
        tokio::time::sleep(secs(1)).await;
        assert_eq!(actor.exit(), None, "the handler is still running");
        let late = actor.address().send(Job::Add(9)).await;
        assert_eq!(late.is_err(), drains, "a mailbox that is drained is closed at once");
        assert_eq!(ending.await.unwrap(), Exit::Stopped);
        assert_eq!(started.elapsed(), secs(if drains { 9 } else { 4 }));
        let handled = [LogEntry::Added(1)].into_iter().chain(drains.then_some(LogEntry::Added(2)));
        let all = [LogEntry::Started].into_iter().chain(handled).chain([LogEntry::Stopping, LogEntry::Dropped]);
        assert_eq!(take_entries(&mut log), all.collect::<Vec<_>>());
    }
}

/// Dropping the future of a stop does not cancel the stop.
#[tokio::test(start_paused = true)]
async fn actor_stops_even_if_stop_future_is_dropped() {
    let (_world, node) = one_node(1204).await;
    let (state, mut log) = adder();
    let actor = node.spawn(state).await.unwrap();
    actor.address().send(Job::AddAfter(1, secs(5))).await.unwrap();
    tokio::time::sleep(secs(1)).await;
    assert!(timeout(secs(1), actor.stop()).await.is_err());
    assert_eq!(wait_for_exit(&actor).await, Exit::Stopped);
    assert!(take_entries(&mut log).contains(&LogEntry::Added(1)));
}

/// Returns a function that registers the mailbox of a spawn under a name and records its id.
fn register_and_record(
    mailbox_id: &Arc<Mutex<Option<MailboxId>>>,
) -> impl FnOnce(&Node, &Mailbox<Job>) -> distribute::registry::Register<Job> + use<> {
    let mailbox_id = mailbox_id.clone();
    move |node, mailbox| {
        *mailbox_id.lock().unwrap() = Some(mailbox.id());
        node.registry().register(ADDER, mailbox)
    }
}

/// An actor whose name is taken never runs, and its mailbox is closed.
#[tokio::test(start_paused = true)]
async fn spawn_with_taken_name_starts_no_actor() {
    let (_world, a, b) = two_nodes(1205).await;
    let (state, _) = adder();
    let first = a.spawn(state).named(ADDER).await.unwrap();
    within(secs(5), b.registry().wait_for(ADDER)).await.unwrap();
    for node in [&a, &b] {
        let ((state, mut log), mailbox_id) = (adder(), Arc::default());
        let second =
            within(secs(30), node.spawn(state).register_with(register_and_record(&mailbox_id)).in_group(WORKERS)).await;
        match second {
            Err(RegistryError::Taken { owner, .. }) => assert_eq!(owner, *first.id()),
            other => panic!("{other:?}"),
        }
        assert_eq!(take_entries(&mut log), [LogEntry::Dropped], "the actor never started");
        let mailbox_id = mailbox_id.lock().unwrap().clone().unwrap();
        assert_eq!(within(secs(5), node.monitor(&mailbox_id)).await.reason, DownReason::NotFound);
        assert_eq!(node.groups().count(WORKERS), 0);
    }
    assert_eq!(a.registry().entry(ADDER).unwrap().owner, *first.id());
    first.stop().await;
    let (state, _) = adder();
    within(secs(30), b.spawn(state).named(ADDER)).await.expect("the name is free again");
}

/// A spawn that is cancelled while its name is being claimed leaves no actor and no mailbox.
#[tokio::test(start_paused = true)]
async fn cancelled_spawn_leaves_no_actor_or_mailbox() {
    let (world, a, b) = two_nodes(1206).await;
    // With three nodes, a claim needs the vote of another node, so it takes at least one round trip.
    let c = world.builder("c", 3).join(a.name()).start().await.unwrap();
    within(secs(30), c.ready()).await.unwrap();
    a.membership().wait_for_alive(3).await.unwrap();
    world.network.set_conditions(Conditions::default().latency(millis(100)));
    let ((state, mut log), mailbox_id) = (adder(), Arc::default());
    let spawning = a.spawn(state).register_with(register_and_record(&mailbox_id)).into_future();
    assert!(timeout(millis(50), spawning).await.is_err(), "the claim is pending");
    assert_eq!(take_entries(&mut log), [LogEntry::Dropped]);
    let mailbox_id = mailbox_id.lock().unwrap().clone().unwrap();
    assert_eq!(within(secs(5), a.monitor(&mailbox_id)).await.reason, DownReason::NotFound);
    tokio::time::sleep(secs(1)).await;
    let (state, _) = adder();
    let other = within(secs(60), b.spawn(state).named(ADDER)).await.expect("the name is free");
    assert_eq!(b.registry().entry(ADDER).unwrap().owner, *other.id());
}

/// A node that is shutting down spawns no actors.
#[tokio::test(start_paused = true)]
async fn stopped_node_spawns_no_actor() {
    let (_world, node) = one_node(1207).await;
    node.shutdown().await;
    let (state, mut log) = adder();
    assert_eq!(node.spawn(state).await.unwrap_err(), RegistryError::Shutdown);
    assert_eq!(take_entries(&mut log), [LogEntry::Dropped]);
    let (_, make) = counting_factory();
    assert_eq!(node.spawn_pool(WORKERS, 1, make).await.unwrap_err(), RegistryError::Shutdown);
}

/// Returns a factory of adders, and the number of adders that it has created.
fn counting_factory() -> (Arc<AtomicUsize>, impl Fn(usize) -> Adder + Send + Sync + Clone + 'static) {
    let made = Arc::new(AtomicUsize::new(0));
    let count = made.clone();
    (made, move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        adder().0
    })
}

/// Each member of a pool is reachable by its name and through the group, from any node.
#[tokio::test(start_paused = true)]
async fn pool_members_are_reachable_by_name_and_group() {
    let (_world, a, b) = two_nodes(1208).await;
    let (made, make) = counting_factory();
    let pool = within(secs(30), a.spawn_pool(WORKERS, 5, make).named_each(ADDERS)).await.unwrap();
    assert_eq!(pool.members().len(), 5);
    for (index, member) in pool.members().iter().enumerate() {
        let remote = within(secs(5), b.registry().wait_for(ADDERS.name(index).unwrap())).await.unwrap();
        assert_eq!(remote.id(), member.id());
        remote.send(Job::Add(index as u64)).await.unwrap();
        assert_eq!(total(&remote).await, index as u64, "each member has its own state");
    }
    assert_eq!(made.load(Ordering::Relaxed), 5);
    let members: BTreeSet<MailboxId> = b.groups().members(WORKERS).iter().map(|member| member.id().clone()).collect();
    assert_eq!(members, pool.members().iter().map(|member| member.id().clone()).collect());
    assert_eq!(within(secs(5), pool.stop()).await, vec![Exit::Stopped; 5]);
    assert_eq!(a.groups().count(WORKERS), 0);
}

/// A pool is spawned completely or not at all.
#[tokio::test(start_paused = true)]
async fn pool_is_spawned_completely_or_not_at_all() {
    let (world, node) = one_node(1209).await;
    let (made, make) = counting_factory();
    let (state, _) = adder();
    let third = node.spawn(state).named(ADDERS.name(2).unwrap()).await.unwrap();
    let error = within(secs(30), node.spawn_pool(WORKERS, 4, make.clone()).named_each(ADDERS)).await.unwrap_err();
    assert_matches!(&error, RegistryError::Taken { owner, .. } if owner == third.id());
    assert_eq!((node.groups().count(WORKERS), made.load(Ordering::Relaxed)), (0, 0));
    third.stop().await;
    let pool = within(secs(30), node.spawn_pool(WORKERS, 4, make.clone()).named_each(ADDERS)).await.unwrap();
    assert_eq!((pool.members().len(), node.groups().count(WORKERS)), (4, 4));

    let mut config = Config::default();
    config.registry.max_group_memberships = 3;
    let small = world.builder("small", 9).config(config).start().await.unwrap();
    assert_eq!(small.spawn_pool(WORKERS, 4, make.clone()).await.unwrap_err(), RegistryError::LimitReached { max: 3 });
    assert_eq!(small.groups().local_members(WORKERS), []);
    small.spawn_pool(WORKERS, 3, make.clone()).await.expect("three fit");
    let long = NameFamily::parse("x".repeat(253)).unwrap();
    assert_matches!(
        node.spawn_pool(WORKERS, 11, make).named_each(long).await,
        Err(RegistryError::InvalidName(_)),
        "the index has two digits"
    );
}

/// An actor that panics restarts with the same mailbox. It keeps its name, group and monitors. The message that caused
/// the panic is not handled again, and the messages behind it are.
#[tokio::test(start_paused = true)]
async fn restarted_actor_keeps_its_mailbox() {
    let (_world, a, b) = two_nodes(1210).await;
    let (log, mut entries) = mpsc::unbounded_channel();
    let make = move || Adder::new(&log);
    let actor = a.spawn(make()).named(ADDER).in_group(WORKERS).restart(Restart::on_panic(), make).await.unwrap();
    let remote = within(secs(5), b.registry().wait_for(ADDER)).await.unwrap();
    let monitored = b.mailbox::<u64>();
    for job in [Job::Monitor(monitored.id()), Job::Add(1), Job::Panic, Job::Add(2)] {
        remote.send(job).await.unwrap();
    }
    assert_eq!(total(&remote).await, 2, "a fresh state");
    assert_eq!((actor.restarts(), actor.panics(), actor.exit()), (1, 1, None));
    let before_restart = [LogEntry::Started, LogEntry::Added(1), LogEntry::Dropped];
    assert_eq!(take_entries(&mut entries), [&before_restart[..], &[LogEntry::Started, LogEntry::Added(2)]].concat());
    assert_eq!(b.registry().entry(ADDER).unwrap().owner, *actor.id());
    assert_eq!(b.groups().members(WORKERS), [actor.address().clone()]);
    drop(monitored);
    assert_eq!(within(secs(5), entries.recv()).await, Some(LogEntry::Down(DownReason::Closed)), "the monitor is kept");
    // The restart is counted in the statistics and does not disturb the connection to the peer.
    let counters = a.stats().events;
    assert_eq!((counters.actor_panics, counters.actor_restarts), (1, 1));
    assert_eq!(a.sessions(), [b.id()]);
}

/// During the backoff of a restart, messages wait in the mailbox up to its capacity. The backoff doubles and stays
/// within its bounds.
#[tokio::test(start_paused = true)]
async fn messages_wait_in_mailbox_during_restart_backoff() {
    let world = World::new(1211);
    let mut config = Config::default();
    config.mailbox_capacity = 8;
    let node = world.builder("a", 1).config(config).start().await.unwrap();
    let policy = Restart::on_panic().limit(10, secs(600)).backoff(secs(2), secs(5));
    let (log, mut entries) = mpsc::unbounded_channel();
    let make = move || Adder::new(&log);
    let actor = node.spawn(make()).restart(policy, make).await.unwrap();
    for (times, longest) in [2, 4, 5, 5].map(secs).into_iter().enumerate() {
        actor.address().send(Job::Panic).await.unwrap();
        while entries.recv().await != Some(LogEntry::Dropped) {}
        let panicked_at = Instant::now();
        let mut waiting = 0;
        while actor.address().try_send(Job::Add(1)).is_ok() {
            waiting += 1;
        }
        assert_eq!((waiting, actor.restarts()), (8, times as u64));
        assert_eq!(entries.recv().await, Some(LogEntry::Started));
        let pause = panicked_at.elapsed();
        assert!(longest / 2 <= pause && pause <= longest + millis(1), "{pause:?} of {longest:?}");
        assert_eq!(total(actor.address()).await, 8, "all queued messages are handled");
        assert_eq!(actor.restarts(), times as u64 + 1);
    }
}

/// An actor that exceeds the maximum number of restarts within the window ends and reports the reason.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn actor_ends_after_too_many_restarts() {
    let (_world, a, b) = two_nodes(1212).await;
    let policy = Restart::on_panic().limit(2, secs(60)).backoff(secs(1), secs(1));
    let actor = a.spawn(adder().0).named(ADDER).restart(policy, || adder().0).await.unwrap();
    let monitor = b.monitor(&actor);
    // The two restarts of the first minute no longer count after it.
    for pause in [0, 0, 61, 0, 0] {
        tokio::time::sleep(secs(pause)).await;
        actor.address().send(Job::Panic).await.unwrap();
        tokio::time::sleep(secs(2)).await;
    }
    let exit = Exit::TooManyRestarts("panicked: deliberate panic".into());
    assert_eq!((actor.exit(), actor.restarts(), actor.panics()), (Some(exit), 4, 5));
    let down = within(secs(5), monitor).await;
    assert_eq!(down.reason, DownReason::Failed("too many restarts".into()));
    let (state, _) = adder();
    within(secs(30), b.spawn(state).named(ADDER)).await.expect("its name is free");
}

/// Effect of each restart policy on each kind of exit.
#[tokio::test(start_paused = true)]
async fn restart_policies_apply_to_panic_failure_and_stop() {
    let (_world, node) = one_node(1213).await;
    let panicked = || Some(Exit::Panicked("deliberate panic".into()));
    let failed = || Some(Exit::Failed("out of stock".into()));
    let cases = [
        (Restart::never(), [panicked(), failed(), Some(Exit::Stopped)]),
        (Restart::on_panic(), [None, failed(), Some(Exit::Stopped)]),
        (Restart::on_failure(), [None, None, Some(Exit::Stopped)]),
        (Restart::always(), [None, None, None]),
    ];
    for (policy, exits) in cases {
        let ends = [Job::Panic, Job::Fail("out of stock".into()), Job::Stop];
        for (job, exit) in ends.into_iter().zip(exits) {
            let case = format!("{policy:?} after {job:?}");
            let actor = node.spawn(adder().0).restart(policy.clone(), || adder().0).await.unwrap();
            actor.address().send(job).await.unwrap();
            tokio::time::sleep(secs(1)).await;
            assert_eq!(actor.exit(), exit, "{case}");
            assert_eq!(actor.restarts(), u64::from(exit.is_none()), "{case}");
            if exit.is_none() {
                actor.address().send(Job::Add(7)).await.unwrap();
                assert_eq!(total(actor.address()).await, 7, "{case}: after the restart");
                assert_eq!(actor.stop().await, Exit::Stopped, "{case}: a stop by the handle is final");
            }
        }
    }
}

/// An actor that is stopped during its backoff does not restart, whether the stop comes from a handle, its lifetime or
/// its node.
#[tokio::test(start_paused = true)]
async fn stop_during_restart_backoff_prevents_restart() {
    let (_world, node) = one_node(1214).await;
    let policy = || Restart::on_panic().backoff(secs(100), secs(100));
    for case in ["stop", "time", "drain", "shutdown"] {
        let (state, mut log) = adder();
        let actor = node.spawn(state).restart(policy(), || panic!("unexpected restart")).await.unwrap();
        if case == "time" {
            actor.address().send(Job::StopAfter(secs(5))).await.unwrap();
        }
        actor.address().send(Job::Panic).await.unwrap();
        while log.recv().await != Some(LogEntry::Dropped) {}
        let started = Instant::now();
        let exit = match case {
            "stop" => actor.stop().await,
            "time" => actor.wait().await,
            "drain" => {
                // A drain must handle the queued messages, so it waits for the restart.
                let drained = timeout(secs(40), actor.drain()).await;
                assert!(drained.is_err(), "the drain waits for the backoff");
                actor.stop().await
            }
            _ => {
                node.shutdown().await;
                actor.wait().await
            }
        };
        assert_eq!((exit, actor.restarts()), (Exit::Stopped, 0), "{case}");
        assert!(started.elapsed() <= secs(45), "{case}");
    }
}

/// A panic in the start, the factory or the destructor of an actor is contained.
#[tokio::test(start_paused = true)]
async fn panic_in_any_actor_callback_is_contained() {
    strict_tokio::expect_panics("deliberate panic");
    struct PanicsIn {
        callback: &'static str,
    }
    impl Drop for PanicsIn {
        fn drop(&mut self) {
            assert_ne!(self.callback, "drop", "deliberate panic");
        }
    }
    impl Actor for PanicsIn {
        type Message = u64;
        async fn started(&mut self, _: &ActorContext<u64>) {
            assert_ne!(self.callback, "start", "deliberate panic");
        }
        async fn handle(&mut self, _: u64, context: &ActorContext<u64>) {
            assert_ne!(self.callback, "handle", "deliberate panic");
            // Only an actor that would restart anyway restarts after a panic of its hook.
            if self.callback == "stopping" { context.fail("deliberate failure") } else { context.stop() }
        }
        fn undecodable(&mut self, _: &UndecodableMessage, _: &ActorContext<u64>) {
            panic!("deliberate panic")
        }
        async fn stopping(&mut self, _: &ActorContext<u64>) {
            assert_ne!(self.callback, "stopping", "deliberate panic");
        }
    }
    let (_world, a, b) = two_nodes(1215).await;
    let policy = Restart::on_failure().limit(2, secs(60));
    for callback in ["start", "handle", "stopping", "undecodable"] {
        let actor =
            a.spawn(PanicsIn { callback }).restart(policy.clone(), move || PanicsIn { callback }).await.unwrap();
        let remote = actor.address().bind(&b);
        for _ in 0..3 {
            let sent = match callback {
                "undecodable" => retype::<_, String>(&remote, &b).send(String::new()).await,
                _ => remote.send(1).await,
            };
            assert!(sent.is_ok() || callback == "start");
        }
        let exit = within(secs(60), actor.wait()).await;
        assert_matches!(exit, Exit::TooManyRestarts(_), "{callback}");
        assert_eq!((actor.restarts(), actor.panics()), (2, 3), "{callback}");
    }
    // An actor that was asked to stop does not restart.
    for drains in [false, true] {
        let spawn =
            a.spawn(PanicsIn { callback: "stopping" }).restart(policy.clone(), || PanicsIn { callback: "stopping" });
        let actor = spawn.await.unwrap();
        let exit = within(secs(60), async { if drains { actor.drain().await } else { actor.stop().await } }).await;
        assert_matches!(exit, Exit::Panicked(_));
        assert_eq!((actor.restarts(), actor.panics()), (0, 1));
    }
    let actor = a
        .spawn(PanicsIn { callback: "handle" })
        .restart(policy, || panic!("deliberate panic of a factory"))
        .await
        .unwrap();
    actor.address().send(1).await.unwrap();
    let exit = within(secs(60), actor.wait()).await;
    assert_eq!(exit, Exit::TooManyRestarts("panicked: deliberate panic of a factory".into()));
    let actor = a.spawn(PanicsIn { callback: "drop" }).await.unwrap();
    actor.address().send(1).await.unwrap();
    assert_eq!(within(secs(60), actor.wait()).await, Exit::Stopped);
    assert_eq!(a.sessions(), [b.id()], "the node keeps running");
}

/// Local and remote monitors receive the reason for the exit.
#[tokio::test(start_paused = true)]
async fn monitors_receive_the_exit_reason_of_an_actor() {
    let (_world, a, b) = two_nodes(1216).await;
    // The 256th byte of this reason is in the middle of a character.
    let long = format!("{}é and more", "x".repeat(MAX_FAILURE_REASON_LEN - 1));
    let cut = "x".repeat(MAX_FAILURE_REASON_LEN - 1);
    let failed = |reason: &str| DownReason::Failed(reason.into());
    let ends: [(Option<Job>, Exit, DownReason); 6] = [
        (Some(Job::Stop), Exit::Stopped, DownReason::Closed),
        (Some(Job::Panic), Exit::Panicked("deliberate panic".into()), DownReason::Panicked),
        (Some(Job::Fail("out of stock".into())), Exit::Failed("out of stock".into()), failed("out of stock")),
        (Some(Job::Fail(String::new())), Exit::Failed(String::new()), failed("")),
        (Some(Job::Fail(long.clone())), Exit::Failed(long), failed(&cut)),
        (None, Exit::Killed, failed("killed")),
    ];
    for (job, exit, reason) in ends {
        let actor = a.spawn(adder().0).await.unwrap();
        let (mut local, mut remote) = (a.mailbox::<Job>(), b.mailbox::<Job>());
        local.monitor(&actor, Job::Down);
        remote.monitor(&actor, Job::Down);
        let monitors = [a.monitor(&actor), b.monitor(&actor)];
        tokio::time::sleep(secs(1)).await;
        match job {
            Some(job) => actor.address().send(job).await.unwrap(),
            None => actor.kill(),
        }
        assert_eq!(wait_for_exit(&actor).await, exit);
        let mut downs = Vec::new();
        for monitor in monitors {
            downs.push(within(secs(5), monitor).await);
        }
        for mailbox in [&mut local, &mut remote] {
            match within(secs(5), mailbox.recv()).await {
                Some(Job::Down(down)) => downs.push(down),
                other => panic!("expected a down notification, got {other:?}"),
            }
        }
        for down in downs {
            assert_eq!(down.reason, reason, "{exit:?}");
        }
    }
}

/// An actor that is killed before its task has started is also reported as killed to its monitors.
#[tokio::test(start_paused = true)]
async fn actor_killed_before_its_start_exits_as_killed() {
    let (_world, node) = one_node(1231).await;
    let (sender, monitor) = tokio::sync::oneshot::channel();
    let (state, mut log) = adder();
    let actor = node
        .spawn(state)
        .register_with(move |node, mailbox| {
            sender.send(node.monitor(mailbox)).unwrap();
            node.registry().register(ADDER, mailbox)
        })
        .await
        .unwrap();
    actor.kill();
    assert_eq!(wait_for_exit(&actor).await, Exit::Killed);
    let down = within(secs(5), monitor.await.unwrap()).await;
    assert_eq!(down.reason, DownReason::Failed("killed".into()));
    assert_eq!(take_entries(&mut log), [LogEntry::Dropped], "no callback ran");
}

/// A mailbox without an actor can also fail.
#[tokio::test(start_paused = true)]
async fn failed_mailbox_reports_its_reason_to_monitors() {
    let (_world, a, b) = two_nodes(1217).await;
    let mailbox = a.mailbox::<u64>();
    let monitors = [a.monitor(&mailbox), b.monitor(&mailbox)];
    tokio::time::sleep(secs(1)).await;
    mailbox.fail("the disk is full");
    for monitor in monitors {
        let down = within(secs(5), monitor).await;
        assert_eq!(down.reason, DownReason::Failed("the disk is full".into()));
    }
}

/// An actor handles its queued messages when its node shuts down, and exits normally. It does not keep its node
/// running.
#[tokio::test(start_paused = true)]
async fn actor_handles_queued_messages_at_node_shutdown() {
    let (world, a, b) = two_nodes(1218).await;
    let (state, mut log) = adder();
    let actor = a.spawn(state).await.unwrap();
    let monitor = b.monitor(&actor);
    actor.address().send(Job::AddAfter(1, secs(20))).await.unwrap();
    actor.address().send(Job::Add(2)).await.unwrap();
    tokio::time::sleep(secs(1)).await;
    a.shutdown().await;
    assert_eq!(actor.exit(), None, "the shutdown does not wait for the actor");
    assert_eq!(wait_for_exit(&actor).await, Exit::Stopped);
    assert_eq!(
        take_entries(&mut log),
        [LogEntry::Started, LogEntry::Added(1), LogEntry::Added(2), LogEntry::Stopping, LogEntry::Dropped]
    );
    assert_eq!(within(secs(30), monitor).await.reason, DownReason::NodeLeft);

    // An actor does not keep a node running after the last handle is dropped.
    let node = world.node("c", 3).await;
    let has_node = Arc::new(Mutex::new(Vec::new()));
    let seen = has_node.clone();
    let recorder = from_fn(seen, async |seen: &mut Arc<Mutex<Vec<bool>>>, (): (), context: &ActorContext<()>| {
        seen.lock().unwrap().push(context.node().is_some());
    });
    let actor = node.spawn(recorder).await.unwrap();
    actor.address().send(()).await.unwrap();
    tokio::time::sleep(secs(1)).await;
    actor.address().send(()).await.unwrap();
    drop(node);
    assert_eq!(within(secs(30), actor.wait()).await, Exit::Stopped);
    assert_eq!(*has_node.lock().unwrap(), [true, false]);
}

/// An actor ends when it loses its name together with its mailbox.
#[tokio::test(start_paused = true)]
async fn actor_stops_after_losing_name_conflict() {
    let (world, a, b) = two_nodes(1219).await;
    world.network.cut(ip(1), ip(2));
    for node in [&a, &b] {
        let is_alone = |members: &[Member]| members.iter().filter(|member| member.state.is_live()).count() == 1;
        within(secs(60), node.membership().wait_until(is_alone)).await.unwrap();
    }
    let claim = |node: &Node, mailbox: &Mailbox<Job>| node.registry().register(ADDER, mailbox);
    let on_a = within(secs(30), a.spawn(adder().0).register_with(claim)).await.unwrap();
    let on_b = within(secs(30), b.spawn(adder().0).register_with(claim)).await.unwrap();
    world.network.heal(ip(1), ip(2));
    let (exit, loser, winner) = within(secs(120), async {
        tokio::select! {
            exit = on_a.wait() => (exit, &on_a, &on_b),
            exit = on_b.wait() => (exit, &on_b, &on_a),
        }
    })
    .await;
    assert_eq!(exit, Exit::Stopped);
    assert!(loser.registration().unwrap().is_lost() && !winner.registration().unwrap().is_lost());
    tokio::time::sleep(secs(60)).await;
    assert_eq!(winner.exit(), None);
}

/// Counts how often it is closed.
#[derive(Clone, Default)]
struct CloseCounter(Arc<AtomicUsize>);

impl CloseCounter {
    fn resource(&self) -> Resource<u64> {
        let count = self.0.clone();
        Resource::new(0, move |_| _ = count.fetch_add(1, Ordering::SeqCst))
    }

    fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

async fn handle_with_resource(resource: &mut Resource<u64>, job: Job, context: &ActorContext<Job>) {
    match job {
        Job::Add(number) => **resource += number,
        Job::AddAfter(_, time) => tokio::time::sleep(time).await,
        Job::Panic => panic!("deliberate panic"),
        Job::Fail(reason) => context.fail(reason),
        Job::Stop => context.stop(),
        _ => {}
    }
}

/// The resources of an actor are closed exactly once, however it ends, and before its exit is reported.
#[tokio::test(start_paused = true)]
async fn resource_is_closed_once_for_every_kind_of_exit() {
    strict_tokio::expect_panics("deliberate panic");
    let (_world, node) = one_node(1220).await;
    for case in ["stop", "drain", "Stop", "Fail", "Panic", "kill", "kill in handler", "not started", "shutdown"] {
        let closes = CloseCounter::default();
        let owner = from_fn(closes.resource(), handle_with_resource);
        if case == "not started" {
            let actor = node.spawn(owner).await.unwrap();
            actor.kill();
            assert_eq!((wait_for_exit(&actor).await, closes.count()), (Exit::Killed, 1), "{case}");
            continue;
        }
        let actor = node.spawn(owner).await.unwrap();
        let send = async |job| actor.address().send(job).await.unwrap();
        send(Job::Add(1)).await;
        tokio::time::sleep(secs(1)).await;
        assert_eq!((closes.count(), actor.exit()), (0, None), "{case}");
        match case {
            "stop" => drop(actor.stop().await),
            "drain" => drop(actor.drain().await),
            "Stop" => send(Job::Stop).await,
            "Fail" => send(Job::Fail("out of stock".into())).await,
            "Panic" => send(Job::Panic).await,
            "kill" => actor.kill(),
            "kill in handler" => {
                send(Job::AddAfter(1, secs(100))).await;
                tokio::time::sleep(secs(1)).await;
                actor.kill();
            }
            _ => node.shutdown().await,
        }
        wait_for_exit(&actor).await;
        assert_eq!(closes.count(), 1, "{case}");
        tokio::time::sleep(secs(200)).await;
        assert_eq!(closes.count(), 1, "{case}");
    }
}

/// After a restart, an actor has new resources. The old ones are closed.
#[tokio::test(start_paused = true)]
async fn restarted_actor_closes_its_old_resource() {
    strict_tokio::expect_panics("deliberate panic");
    let (_world, node) = one_node(1221).await;
    let closes = CloseCounter::default();
    let again = closes.clone();
    let make = move || from_fn(again.resource(), handle_with_resource);
    let actor = node.spawn(make()).restart(Restart::on_panic(), make).await.unwrap();
    for restarts in 1..=3 {
        actor.address().send(Job::Panic).await.unwrap();
        tokio::time::sleep(secs(2)).await;
        assert_eq!((closes.count(), actor.restarts()), (restarts, restarts as u64));
    }
    actor.stop().await;
    assert_eq!(closes.count(), 4);
}

/// Resources are closed when the runtime shuts down, whether the actor is running or has not started yet.
#[test]
fn resource_is_closed_when_the_runtime_shuts_down() {
    let closes = CloseCounter::default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let (node, actor) = runtime.block_on(async {
        let (_world, node) = one_node(1222).await;
        let actor = node.spawn(from_fn(closes.resource(), handle_with_resource)).await.unwrap();
        actor.address().send(Job::AddAfter(1, secs(1000))).await.unwrap();
        tokio::time::sleep(secs(1)).await;
        node.spawn(from_fn(closes.resource(), handle_with_resource)).await.unwrap();
        (node, actor)
    });
    assert_eq!(closes.count(), 0);
    drop(runtime);
    assert_eq!((closes.count(), actor.exit()), (2, Some(Exit::Killed)));
    drop(node);
}

/// A resource is closed once: manually, at the end of a lifetime, or at once if the lifetime has already ended. A panic
/// while closing is contained.
#[tokio::test(start_paused = true)]
async fn resource_is_closed_when_its_monitored_owner_ends() {
    strict_tokio::expect_panics("deliberate panic");
    strict_tokio::expect_panics("close failed");
    let (_world, node) = one_node(1223).await;
    let closes = CloseCounter::default();
    closes.resource().close();
    assert_eq!(closes.count(), 1);
    let owner = node.mailbox::<u64>();
    closes.resource().until(node.monitor(&owner));
    tokio::time::sleep(secs(10)).await;
    assert_eq!(closes.count(), 1);
    let mailbox_id = owner.id();
    drop(owner);
    tokio::time::sleep(secs(1)).await;
    assert_eq!(closes.count(), 2);
    closes.resource().until(node.monitor(&mailbox_id));
    tokio::time::sleep(secs(1)).await;
    assert_eq!(closes.count(), 3, "the owner had already ended");
    let actor = node.spawn(from_fn(Resource::new(0, |_| panic!("close failed")), handle_with_resource)).await.unwrap();
    actor.address().send(Job::Panic).await.unwrap();
    assert_eq!(wait_for_exit(&actor).await, Exit::Panicked("deliberate panic".into()), "a second panic does not abort");
}

/// An actor stops at the timeout that it sets, unless it sets another one first. The timeout survives a restart.
#[tokio::test(start_paused = true)]
async fn actor_stops_after_its_own_timeout() {
    let (_world, node) = one_node(1224).await;
    let started = Instant::now();
    let policy = Restart::always().backoff(millis(10), millis(10));
    let actor = node.spawn(adder().0).restart(policy, || adder().0).await.unwrap();
    let send = async |job| actor.address().send(job).await.unwrap();
    send(Job::StopAfter(secs(10))).await;
    tokio::time::sleep(secs(9)).await;
    send(Job::StopAfter(secs(10))).await;
    send(Job::Panic).await;
    assert_eq!(wait_for_exit(&actor).await, Exit::Stopped, "no restart follows");
    assert_eq!((started.elapsed().as_secs(), actor.restarts()), (19, 1));

    // An actor that is handling a message finishes it. An actor that clears its timeout continues.
    let (state, mut log) = adder();
    let actor = node.spawn(state).await.unwrap();
    let send = async |job| actor.address().send(job).await.unwrap();
    send(Job::StopAfter(secs(10))).await;
    send(Job::CancelStop).await;
    send(Job::StopAfter(Duration::MAX)).await;
    tokio::time::sleep(secs(100)).await;
    send(Job::StopAfter(secs(10))).await;
    send(Job::AddAfter(1, secs(30))).await;
    send(Job::Add(2)).await;
    let started = Instant::now();
    assert_eq!(wait_for_exit(&actor).await, Exit::Stopped);
    assert_eq!((started.elapsed().as_secs(), take_entries(&mut log).contains(&LogEntry::Added(2))), (30, false));
}

/// A handler knows the sender, and messages that it sends belong to the trace of the message that it handles.
#[tokio::test(start_paused = true)]
async fn handler_has_sender_and_trace_of_each_message() {
    let (_world, a, b) = two_nodes(1225).await;
    let mut replies = a.mailbox::<String>();
    let relay = from_fn(replies.address(), async |to: &mut Address<String>, _: u64, context: &ActorContext<u64>| {
        to.send(context.sender().to_string()).await.unwrap();
    });
    let relay = a.spawn(relay).await.unwrap();
    let trace: TraceContext = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
    let remote = relay.address().bind(&b);
    trace.scope(remote.send(1)).await.unwrap();
    let first = within(secs(5), replies.recv_from()).await.unwrap();
    assert_eq!((first.message, first.trace), (b.id().to_string(), Some(trace)));
    relay.address().send(2).await.unwrap();
    let second = within(secs(5), replies.recv_from()).await.unwrap();
    assert_eq!((second.message, second.trace), (a.id().to_string(), None), "the context is not reused");
}

/// An order in the version of this binary, and in a later version.
#[derive(Debug, Serialize, Deserialize)]
struct Order(u64);

impl Message for Order {
    const TAG: &'static str = "test.order";
    const VERSION: u32 = 1;
}

#[derive(Serialize, Deserialize)]
struct OrderV2(String, u64);

impl Message for OrderV2 {
    const TAG: &'static str = "test.order";
    const VERSION: u32 = 2;
}

/// Has the tag and version of an order, but another layout.
#[derive(Serialize, Deserialize)]
struct BadOrder(u64, String);

impl Message for BadOrder {
    const TAG: &'static str = "test.order";
    const VERSION: u32 = 1;
}

/// Sends `each` messages of every undecodable kind, then an order.
async fn send_garbage(orders: &Address<Order>, from: &Node, each: u64) {
    let (other, later, bad) =
        (retype::<_, String>(orders, from), retype::<_, OrderV2>(orders, from), retype::<_, BadOrder>(orders, from));
    for n in 0..each {
        other.send("an order".into()).await.unwrap();
        later.send(OrderV2("urgent".into(), n)).await.unwrap();
        bad.send(BadOrder(n, "x".into())).await.unwrap();
    }
    orders.bind(from).send(Order(7)).await.unwrap();
}

/// A thousand undecodable messages from a peer with other types and versions are all reported, and the valid message
/// behind them is handled, within a virtual second.
#[tokio::test(start_paused = true)]
async fn undecodable_message_is_reported_and_skipped() {
    let world = World::new(1226);
    let node_reports = Arc::new(AtomicU64::new(0));
    let count = node_reports.clone();
    let hook = move |_: &UndecodableMessage| _ = count.fetch_add(1, Ordering::Relaxed);
    let a = world.builder("a", 1).on_undecodable(hook).start().await.unwrap();
    let b = world.node("b", 2).await;
    let (mut orders, mailbox_reports) = (a.mailbox::<Order>(), Arc::new(Mutex::new(Vec::new())));
    let recorded = mailbox_reports.clone();
    orders.on_undecodable(move |undecodable| recorded.lock().unwrap().push(undecodable.clone()));
    let sending = {
        let (remote, b) = (orders.address(), b.clone());
        tokio::spawn(async move { send_garbage(&remote, &b, 334).await })
    };
    let started = Instant::now();
    assert_eq!(orders.recv().await.map(|order| order.0), Some(7));
    assert!(started.elapsed() < secs(1), "{:?}", started.elapsed());
    sending.await.unwrap();
    assert_eq!((orders.undecodable(), node_reports.load(Ordering::Relaxed)), (1002, 1002));
    let mailbox_reports = std::mem::take(&mut *mailbox_reports.lock().unwrap());
    assert_eq!(mailbox_reports.len(), 1002);
    for (undecodable, n) in mailbox_reports.iter().zip((0..3).cycle()) {
        assert_eq!((&undecodable.from, &undecodable.mailbox), (&b.id(), &orders.id()));
        let is_expected = match n {
            0 => matches!(undecodable.error, CodecError::Tag { .. }),
            1 => matches!(undecodable.error, CodecError::Version { .. }),
            _ => !matches!(undecodable.error, CodecError::Tag { .. } | CodecError::Version { .. }),
        };
        assert!(is_expected, "{undecodable:?}");
    }
}

/// `recv_result` returns undecodable messages as errors, in order.
#[tokio::test(start_paused = true)]
async fn recv_result_returns_undecodable_messages() {
    let world = World::new(1227);
    let (a, b) = world.pair().await;
    let mut orders = a.mailbox::<Order>();
    send_garbage(&orders.address(), &b, 1).await;
    let mut next = async || within(secs(5), orders.recv_result()).await.unwrap();
    assert_matches!(next().await, Err(undecodable) if undecodable.tag == "string");
    assert_matches!(next().await, Err(undecodable) if undecodable.version == 2);
    assert_matches!(next().await, Err(undecodable) if undecodable.version == 1);
    let received = next().await.unwrap();
    assert_eq!((received.message.0, received.from), (7, b.id()));
    // Dropping the future loses no message.
    assert!(timeout(secs(1), orders.recv_result()).await.is_err());
    send_garbage(&orders.address(), &b, 1).await;
    assert_eq!(within(secs(5), orders.recv()).await.unwrap().0, 7);
    assert_eq!((orders.undecodable(), orders.try_recv().unwrap_err()), (6, TryRecvError::Empty));
    a.shutdown().await;
    assert!(orders.recv_result().await.is_none());
}

/// An actor is notified of undecodable messages. It continues by default and may stop.
#[tokio::test(start_paused = true)]
async fn actor_is_notified_of_undecodable_messages() {
    struct Counter {
        undecodable: u64,
        max: u64,
    }
    impl Actor for Counter {
        type Message = Order;
        async fn handle(&mut self, order: Order, context: &ActorContext<Order>) {
            context.fail(format!("{} undecodable before {}", self.undecodable, order.0));
        }
        fn undecodable(&mut self, _: &UndecodableMessage, context: &ActorContext<Order>) {
            assert_eq!(context.sender().name().local(), "b");
            self.undecodable += 1;
            if self.undecodable == self.max {
                context.fail("limit reached");
            }
        }
    }
    let world = World::new(1228);
    let (a, b) = world.pair().await;
    for (max, reason) in [(3001, "3000 undecodable before 7"), (3000, "limit reached")] {
        let counter = a.spawn(Counter { undecodable: 0, max }).await.unwrap();
        let _ = send_garbage(counter.address(), &b, 1000).await;
        assert_eq!(within(secs(60), counter.wait()).await, Exit::Failed(reason.into()));
    }
}

/// An actor whose mailbox is never empty yields to other tasks, also on a single thread.
#[test]
fn busy_actor_yields_to_other_tasks() {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (_world, node) = one_node(1229).await;
            let busy = from_fn((), async |(): &mut (), n: u64, context: &ActorContext<u64>| {
                context.address().try_send(n + 1).unwrap();
            });
            let busy = node.spawn(busy).await.unwrap();
            busy.address().send(0).await.unwrap();
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            sender.send(busy.stop().await).unwrap();
        });
    });
    assert_eq!(receiver.recv_timeout(secs(30)), Ok(Exit::Stopped), "other tasks run");
}

/// A call to an actor fails at once when the actor panics or has ended.
#[tokio::test(start_paused = true)]
async fn call_to_ended_actor_fails_at_once() {
    strict_tokio::expect_panics("deliberate panic");
    let (_world, a, b) = two_nodes(1230).await;
    let actor = a
        .spawn(from_fn((), async |(): &mut (), _: Job, _: &ActorContext<Job>| panic!("deliberate panic")))
        .await
        .unwrap();
    let remote = actor.address().bind(&b);
    let started = Instant::now();
    assert_eq!(remote.call(Job::Total).await, Err(CallError::MailboxClosed(actor.id().clone())));
    assert_matches!(remote.call(Job::Total).await, Err(CallError::NotSent(SendError::MailboxClosed(_))));
    assert!(started.elapsed() < secs(1), "{:?}", started.elapsed());
}
