//! Rolling restart of all nodes of a service under load.

use std::assert_matches;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::{CallError, RegistryError, SendError};
use distribute::membership::{MemberChange, MemberEvent};
use distribute::monitor::DownReason;
use distribute::node::{DisconnectReason, NodeBuilder, SessionChange};
use distribute::registry::{NameChangeReason, NameEvent, NameFilter};
use distribute::sim::Conditions;
use distribute::{Cookie, Error, Method, Name, Node, NodeName, Retry};
use kit::ports::reserve_name;
use kit::{Sessions, World, millis, print_measurement, secs};
use tokio::task::JoinSet;
use tokio::time::Instant;

const NODES: usize = 5;
/// Does the work item with this number, which takes a moment.
const WORK: Method<u64, u64> = Method::new("work");
/// Forwards the work item to another node and returns the result.
const RELAY: Method<u64, Result<u64, String>> = Method::new("relay");

/// The owner of this name does the work that is sent by name.
const PRIMARY: Name<u64> = Name::new("primary");

/// How often each work item was done.
type RunCounts = Arc<Mutex<HashMap<u64, u32>>>;

/// Retries calls that were not done, for as long as a restart may take.
fn retry() -> Retry {
    Retry::new().attempts(1000).max_elapsed(secs(20)).backoff(millis(10), millis(100))
}

fn name_of(index: usize) -> Name<u64> {
    Name::parse(format!("worker/{index}")).unwrap()
}

/// One generation of a node of the service.
struct Worker {
    node: Node,
    tasks: JoinSet<()>,
}

impl Worker {
    async fn start(builder: NodeBuilder, index: usize, done: &RunCounts) -> Self {
        let node = builder.start().await.unwrap();
        let counter = done.clone();
        let work = move |id: u64| {
            let done = counter.clone();
            async move {
                tokio::time::sleep(millis(5 + id % 20)).await;
                *done.lock().unwrap().entry(id).or_default() += 1;
                id
            }
        };
        node.handle(WORK, work).unwrap();
        let (caller, membership, own) = (node.clone(), node.membership(), node.name().clone());
        let relay = move |id: u64| {
            let (caller, membership, own) = (caller.clone(), membership.clone(), own.clone());
            async move {
                let call = retry().run(async || {
                    let others = membership.alive().into_iter().map(|node| node.name().clone());
                    let others: Vec<_> = others.filter(|name| name.local() == own.local() && *name != own).collect();
                    match others.len() {
                        0 => Err(CallError::Overloaded), // it has just started and sees no other node yet
                        all => caller.call(&others[id as usize % all], WORK, id).await,
                    }
                });
                call.await.map_err(|error| error.to_string())
            }
        };
        node.handle(RELAY, relay).unwrap();
        node.ready().await.unwrap();
        let mut tasks = JoinSet::new();
        let own = node.mailbox::<u64>();
        node.registry().register(name_of(index), &own).await.unwrap();
        let (registry, mailbox) = (node.registry(), node.mailbox::<u64>());
        tasks.spawn(async move {
            let _own = own;
            // The first node to register the name after its release keeps it until it stops.
            loop {
                match registry.register(PRIMARY, &mailbox).await {
                    Ok(registration) => return drop(registration.lost().await),
                    Err(RegistryError::Taken { .. }) => {}
                    Err(_) => return,
                }
                let mut changes = registry.subscribe(PRIMARY);
                while registry.entry(PRIMARY).is_some() {
                    if changes.next().await.is_none() {
                        return;
                    }
                }
            }
        });
        Self { node, tasks }
    }

    async fn stop(mut self) {
        self.node.shutdown().await;
        self.tasks.shutdown().await;
    }
}

/// Records how long each name had no owner, as seen by one node.
fn record_gaps(node: &Node) -> Arc<Mutex<BTreeMap<String, Vec<Duration>>>> {
    let gaps = Arc::new(Mutex::new(BTreeMap::<_, Vec<_>>::new()));
    let (mut changes, result) = (node.registry().subscribe(NameFilter::all()), gaps.clone());
    tokio::spawn(async move {
        let mut released = HashMap::new();
        while let Some(event) = changes.next().await {
            let NameEvent::Change(change) = event else { continue };
            match (&change.before, &change.after) {
                (Some(_), None) => {
                    assert_eq!(change.reason, NameChangeReason::NodeLeft, "{change:?}");
                    released.insert(change.name.clone(), Instant::now());
                }
                (None, Some(_)) => {
                    if let Some(since) = released.remove(&change.name) {
                        gaps.lock().unwrap().entry(change.name.to_string()).or_default().push(since.elapsed());
                    }
                }
                _ => {}
            }
        }
    });
    result
}

/// Records events that a rolling restart must not cause: dead or superseded members, and lost sessions.
fn alarms(node: &Node) -> Arc<Mutex<Vec<String>>> {
    let alarms = Arc::new(Mutex::new(Vec::new()));
    let (mut members, member_alarms) = (node.membership().subscribe(), alarms.clone());
    tokio::spawn(async move {
        while let Some(event) = members.next().await {
            if let MemberEvent::Change(event @ (MemberChange::Died { .. } | MemberChange::Superseded { .. })) = event {
                member_alarms.lock().unwrap().push(format!("{event:?}"));
            }
        }
    });
    let (mut sessions, session_alarms) = (Sessions::of(node), alarms.clone());
    tokio::spawn(async move {
        while let Some(event) = sessions.next().await {
            match event {
                SessionChange::Up(_)
                | SessionChange::Down { reason: DisconnectReason::Left | DisconnectReason::Shutdown, .. } => {}
                event => session_alarms.lock().unwrap().push(format!("{event:?}")),
            }
        }
    });
    alarms
}

/// Callers on a node that is not restarted. They call nodes directly, by name, and through another node.
struct Load {
    callers: JoinSet<Vec<(u64, Result<u64, Error>)>>,
    is_stopped: Arc<AtomicBool>,
}

impl Load {
    fn start(node: &Node, names: &[NodeName], callers: usize, next: &Arc<AtomicU64>) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let mut load = JoinSet::new();
        for _ in 0..callers {
            for route in 0..3 {
                let (node, registry, names) = (node.clone(), node.registry(), names.to_vec());
                let (next, is_stopped) = (next.clone(), is_stopped.clone());
                load.spawn(async move {
                    let mut outcomes = vec![];
                    while !is_stopped.load(Ordering::Relaxed) {
                        let id = next.fetch_add(1, Ordering::Relaxed);
                        let to = &names[id as usize % names.len()];
                        let outcome = match route {
                            0 => retry().run(async || Ok(node.call(to, WORK, id).await?)).await,
                            1 => {
                                let by_name = async || {
                                    let primary = registry.entry(PRIMARY).ok_or(RegistryError::NotFound)?;
                                    Ok(node.call(primary.owner.node(), WORK, id).await?)
                                };
                                retry().run(by_name).await
                            }
                            _ => {
                                let relayed = retry().run(async || node.call(to, RELAY, id).timeout(secs(20)).await);
                                match relayed.await {
                                    Ok(response) => Ok(response.expect("the relayed call succeeds")),
                                    Err(error) => Err(error.into()),
                                }
                            }
                        };
                        outcomes.push((id, outcome));
                    }
                    outcomes
                });
            }
        }
        Self { callers: load, is_stopped }
    }

    async fn stop(self) -> Vec<(u64, Result<u64, Error>)> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.callers.join_all().await.into_iter().flatten().collect()
    }
}

/// Waits until the callers have made 20 more calls per node.
async fn wait_for_calls(next: &AtomicU64) {
    let before = next.load(Ordering::Relaxed);
    while next.load(Ordering::Relaxed) < before + 20 * NODES as u64 {
        tokio::time::sleep(millis(10)).await;
    }
}

/// Restarts all nodes one after the other, and checks the results of the callers and the events on the observers.
async fn rolling_restart(
    builder: impl Fn(Option<&NodeName>, usize) -> NodeBuilder,
    observers: &[Node],
    callers: usize,
) {
    let done = RunCounts::default();
    let mut workers = Vec::new();
    let mut names = Vec::new();
    for index in 0..NODES {
        let worker = Worker::start(builder(None, index).join(observers[0].name()), index, &done).await;
        names.push(worker.node.name().clone());
        workers.push(worker);
    }
    for observer in observers {
        observer.ready().await.unwrap();
        observer.membership().wait_for_alive(NODES + observers.len()).await.unwrap();
        observer.registry().wait_for(PRIMARY).await.unwrap();
    }
    let (gaps, alarms) = (record_gaps(&observers[0]), observers.iter().map(alarms).collect::<Vec<_>>());
    let next = Arc::new(AtomicU64::new(0));
    let loads: Vec<_> = observers.iter().map(|node| Load::start(node, &names, callers, &next)).collect();
    wait_for_calls(&next).await;

    for (index, name) in names.iter().enumerate() {
        let old = workers.remove(0);
        let monitors: Vec<_> = observers.iter().map(|node| node.monitor(old.node.id())).collect();
        let started = Instant::now();
        old.stop().await;
        let stopped = started.elapsed();
        let new = Worker::start(builder(Some(name), index).join(observers[0].name()), index, &done).await;
        println!("{name} stopped within {stopped:?}, and was back after {:?}", started.elapsed());
        for monitor in monitors {
            assert_eq!(monitor.await.reason, DownReason::NodeLeft);
        }
        workers.push(new);
        // Wait for more calls before the next restart.
        wait_for_calls(&next).await;
    }

    let mut outcomes = Vec::new();
    for load in loads {
        outcomes.extend(load.stop().await);
    }
    let done = done.lock().unwrap().clone();
    let failed: Vec<_> = outcomes.iter().filter(|(_, outcome)| outcome.is_err()).collect();
    let twice = done.iter().filter(|(_, times)| **times != 1).count();
    println!("{} calls, {} pieces of work done, {twice} not once, {} failed", outcomes.len(), done.len(), failed.len());
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(twice, 0, "work was done twice");
    assert_eq!(done.len(), outcomes.len(), "each work item has one response");
    assert!(outcomes.iter().all(|(id, outcome)| outcome.as_ref().is_ok_and(|response| response == id)));
    let gaps = gaps.lock().unwrap().clone();
    for (name, times) in &gaps {
        print_measurement(format_args!("{name} had no owner for {times:?}"));
    }
    assert_eq!(gaps.iter().filter(|(name, _)| name.starts_with("worker/")).count(), NODES);
    assert!(gaps.contains_key(PRIMARY.name()), "the primary was restarted too");
    assert!(gaps.values().flatten().all(|time| *time < secs(8)), "{gaps:?}");
    for alarms in alarms {
        let alarms = alarms.lock().unwrap().clone();
        assert!(alarms.is_empty(), "{alarms:?}");
    }
    for worker in workers {
        worker.stop().await;
    }
}

/// With retries of calls that were not done, no call fails, no work is done twice, and no node is declared dead.
#[tokio::test(start_paused = true)]
async fn rolling_restart_causes_no_failed_calls() {
    let world = World::new(1);
    let observers = [world.node("x", 11).await, world.builder("y", 12).join("x@10.0.0.11").start().await.unwrap()];
    let builder = |_: Option<&NodeName>, index: usize| world.builder("n", index as u8 + 1);
    rolling_restart(builder, &observers, 3).await;
}

/// The same over real sockets, where the port must be free for the next generation at once.
#[tokio::test]
async fn rolling_restart_over_real_sockets_causes_no_failed_calls() {
    let cookie = Cookie::generate();
    let start = |name: &str| Node::member(name, cookie.clone());
    let x = start("x@127.0.0.1:0").start().await.unwrap();
    let builder =
        |name: Option<&NodeName>, _: usize| start(&name.map_or_else(|| reserve_name("n"), NodeName::to_string));
    rolling_restart(builder, &[x], 2).await;
}

/// Without retries, callers see errors when a node stops, and these say that the call was not done. This includes
/// calls that were in transit when the node stopped, over a path with a longer delay than the shutdown.
#[tokio::test(start_paused = true)]
async fn calls_without_retry_fail_as_not_done_on_shutdown() {
    let world = World::new(2);
    world.network.set_conditions(Conditions::default().latency(millis(40)));
    let x = world.node("x", 11).await;
    let done = RunCounts::default();
    let worker = Worker::start(world.builder("n", 1).join(x.name()), 0, &done).await;
    let (to, next) = (worker.node.name().clone(), Arc::new(AtomicU64::new(0)));
    let mut callers = JoinSet::new();
    for _ in 0..50 {
        let (x, to, next) = (x.clone(), to.clone(), next.clone());
        callers.spawn(async move {
            for completed in 0.. {
                let id = next.fetch_add(1, Ordering::Relaxed);
                match x.call(&to, WORK, id).await {
                    Ok(_) => {}
                    Err(error) => return (id, completed, error),
                }
                tokio::time::sleep(millis(id % 7)).await;
            }
            unreachable!()
        });
    }
    tokio::time::sleep(secs(2)).await;
    worker.stop().await;
    let ends = callers.join_all().await;
    let completed: usize = ends.iter().map(|(_, completed, _)| completed).sum();
    let rejected = ends.iter().filter(|(_, _, error)| *error == CallError::ShuttingDown).count();
    println!("{completed} calls succeeded and {} failed, {rejected} of them with ShuttingDown", ends.len());
    let done = done.lock().unwrap();
    for (id, _, error) in &ends {
        assert_matches!(error, CallError::ShuttingDown | CallError::NotSent(SendError::NotConnected { .. }));
        assert!(!done.contains_key(id), "{error:?}, but it was done");
    }
    assert_eq!(done.len(), completed);
}
