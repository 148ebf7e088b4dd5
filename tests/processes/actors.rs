//! An actor pool in several processes, one of which is killed.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use distribute::actor::ActorPool;
use distribute::error::CallError;
use distribute::monitor::DownReason;
use distribute::{Actor, ActorContext, Config, Cookie, Group, Message, Method, Node, NodeName, ReplyTo, Restart};
use kit::process::{Process, run_child};
use kit::{millis, secs};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

const WORKERS: Group<Work> = Group::new("workers");

/// Waits until the local members of the pool have restarted this often, and returns their number of restarts.
const RESTARTS: Method<u64, u64> = Method::new("restarts");

const CHILD: &str = "DISTRIBUTE_TEST_POOL";

#[derive(Debug, Serialize, Deserialize)]
enum Work {
    Double(u64, ReplyTo<u64>),
    Never(ReplyTo<u64>),
    Panic,
}

impl Message for Work {
    const TAG: &'static str = "test.work";
    const VERSION: u32 = 1;
}

/// Keeps the `ReplyTo` of calls to which it never replies.
struct Worker(Vec<ReplyTo<u64>>);

impl Actor for Worker {
    type Message = Work;

    async fn handle(&mut self, work: Work, _: &ActorContext<Work>) {
        match work {
            Work::Double(number, reply_to) => drop(reply_to.reply(2 * number).await),
            Work::Never(reply_to) => self.0.push(reply_to),
            // Panics without printing a message, because there are hundreds of panics.
            Work::Panic => std::panic::resume_unwind(Box::new("deliberate panic")),
        }
    }
}

/// Starts a node with its members of the pool. Short timeouts detect an unresponsive or dead peer within seconds.
async fn start(name: &str, cookie: Cookie, join: Option<&str>, members: usize) -> (Node, ActorPool<Work>) {
    let mut config = Config::local();
    (config.connection.ping_interval, config.connection.liveness_timeout) = (millis(500), secs(2));
    (config.membership.probe_interval, config.membership.max_suspicion_multiplier) = (millis(400), 2);
    let mut builder = Node::member(name, cookie).config(config);
    if let Some(join) = join {
        builder = builder.join(join);
    }
    let node = builder.start().await.unwrap();
    node.ready().await.unwrap();
    let policy = Restart::on_panic().backoff(millis(10), millis(100));
    let pool = node.spawn_pool(WORKERS, members, |_| Worker(Vec::new())).restart(policy).await.unwrap();
    let handler_pool = pool.clone();
    node.handle(RESTARTS, move |min| {
        let pool = handler_pool.clone();
        async move {
            while pool.restarts() < min {
                tokio::time::sleep(millis(5)).await;
            }
            pool.restarts()
        }
    })
    .unwrap();
    (node, pool)
}

/// Entry point of the child processes. Does nothing when it runs as a test.
#[tokio::test]
async fn child() {
    let Ok(arguments) = std::env::var(CHILD) else { return };
    let arguments: Vec<_> = arguments.split('|').collect();
    let [cookie, name, join, members] = arguments[..] else { panic!("four arguments") };
    let (node, _pool) = start(name, Cookie::load(cookie).unwrap(), Some(join), members.parse().unwrap()).await;
    run_child(node).await;
}

async fn within_limit<T>(case: &str, wait: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(secs(120), wait).await.unwrap_or_else(|_| panic!("{case} took too long"))
}

/// Waits until this node lists `members` members.
async fn wait_for_members(node: &Node, members: usize) {
    let mut changes = node.groups().subscribe(WORKERS);
    let seen = async {
        while node.groups().count(WORKERS) != members {
            changes.next().await.expect("the node is running");
        }
    };
    within_limit(&format!("{members} members"), seen).await;
}

/// Calls each member and returns the results with the node of the member.
async fn call_all(node: &Node) -> Vec<(NodeName, Result<(), CallError>)> {
    let mut calls = JoinSet::new();
    for (number, member) in (0..).zip(node.groups().members(WORKERS)) {
        calls.spawn(async move {
            let doubled = member.call(move |reply_to| Work::Double(number, reply_to)).timeout(secs(120)).await;
            (member.node().name().clone(), doubled.map(|doubled| assert_eq!(doubled, 2 * number)))
        });
    }
    calls.join_all().await
}

/// A thousand workers run in three processes. Workers that panic restart once and are counted on their own node. Then
/// one process is killed. Pending calls to its workers fail, the other workers continue to respond, and the dead
/// workers leave the group.
#[tokio::test]
async fn killed_process_fails_only_calls_to_its_workers() {
    let started = Instant::now();
    let directory = tempfile::tempdir().unwrap();
    let cookie_file = directory.path().join("cookie");
    let cookie = Cookie::load_or_generate(&cookie_file).unwrap();
    let (node, pool) = start("parent@127.0.0.1:0", cookie, None, 334).await;
    let child = |name, members| {
        let arguments = [cookie_file.to_str().unwrap(), name, node.name().as_str(), members].join("|");
        // The child prints its name when it is ready, which requires this node to run. The wait must therefore not
        // block.
        tokio::task::spawn_blocking(move || Process::start("actors::child", CHILD, arguments))
    };
    let (one, two) = (child("one@127.0.0.1:0", "333"), child("two@127.0.0.1:0", "333"));
    let (one, mut two) = (one.await.unwrap(), two.await.unwrap());
    wait_for_members(&node, 1000).await;
    let all = call_all(&node).await;
    assert_eq!((all.len(), all.iter().filter(|(_, result)| result.is_err()).count()), (1000, 0));
    println!("1,000 workers replied {:?} after the start", started.elapsed());

    // Every third worker panics, on all nodes.
    let members = node.groups().members(WORKERS);
    for member in members.iter().step_by(3) {
        member.send(Work::Panic).await.unwrap();
    }
    let mut restarts = 0;
    for node_name in [node.name(), &one.name, &two.name] {
        let panicked = members.iter().step_by(3).filter(|member| member.node().name() == node_name).count() as u64;
        let counted = node.call(node_name, RESTARTS, panicked).timeout(secs(120)).await.unwrap();
        assert_eq!(counted, panicked, "{node_name}");
        restarts += counted;
    }
    assert_eq!(restarts, 334);
    let again = call_all(&node).await;
    assert_eq!((again.len(), again.iter().filter(|(_, result)| result.is_err()).count()), (1000, 0), "after restarts");
    assert!(pool.members().iter().all(|member| member.exit().is_none()));
    println!("all workers replied again {:?} after the start", started.elapsed());

    // Calls without a response are pending at all workers of the process that is killed, and at one other worker.
    let name_of_two = two.name.clone();
    let on_two = |mailbox_id: &distribute::MailboxId| *mailbox_id.node().name() == name_of_two;
    let monitor = node.monitor(members.iter().find(|member| on_two(member.id())).unwrap());
    let mut waiting = JoinSet::new();
    for member in members.iter().filter(|member| on_two(member.id())) {
        let member = member.clone();
        waiting.spawn(async move { member.call(Work::Never).timeout(secs(120)).await });
    }
    let survivor = members.iter().find(|member| *member.node().name() == one.name).cloned().unwrap();
    let mut unaffected = tokio::spawn(async move { survivor.call(Work::Never).timeout(secs(3)).await });
    // The pending calls have arrived, because later messages to the same mailboxes have been handled.
    assert!(call_all(&node).await.iter().all(|(_, result)| result.is_ok()));
    two.kill();
    let killed = Instant::now();
    let outcomes = within_limit("the pending calls", waiting.join_all()).await;
    assert_eq!(outcomes.len(), 333);
    for outcome in outcomes {
        assert_matches!(&outcome, Err(CallError::Disconnected(node)) if *node.name() == two.name);
    }
    assert_matches!(
        within_limit("the down notification", monitor).await.reason,
        DownReason::Disconnected | DownReason::NodeDead
    );
    println!("all pending calls failed {:?} after the kill", killed.elapsed());

    // New calls succeed for the remaining workers and fail with a typed error for the dead ones.
    for (node_name, result) in call_all(&node).await {
        let is_expected = if node_name == two.name {
            matches!(result, Err(CallError::NotSent(_) | CallError::Disconnected(_)))
        } else {
            result.is_ok()
        };
        assert!(is_expected, "{node_name}: {result:?}");
    }
    wait_for_members(&node, 667).await;
    println!("the dead workers left the group {:?} after the kill", killed.elapsed());
    let survivors: BTreeSet<_> =
        members.iter().map(|member| member.id()).filter(|mailbox_id| !on_two(mailbox_id)).cloned().collect();
    let remaining = node.groups().members(WORKERS);
    assert_eq!(remaining.iter().map(|member| member.id().clone()).collect::<BTreeSet<_>>(), survivors);
    assert!(call_all(&node).await.iter().all(|(_, result)| result.is_ok()));
    let survivor_result: Result<u64, CallError> = within_limit("a timeout", &mut unaffected).await.unwrap();
    assert_eq!(
        survivor_result,
        Err(CallError::Timeout(Duration::from_secs(3))),
        "a call to a live worker stays pending"
    );
    println!("total time: {:?}", started.elapsed());
}
