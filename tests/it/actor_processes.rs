//! An actor pool in several processes, one of which is killed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use distribute::actor::ActorPool;
use distribute::error::CallError;
use distribute::monitor::DownReason;
use distribute::{Actor, ActorContext, Config, Cookie, Group, Message, Method, Node, NodeName, ReplyTo, Restart};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::children::{Process, run_child};
use crate::common::{millis, secs};

const CREW: Group<Work> = Group::new("crew");

/// Waits until the local members of the pool have restarted this often, and returns their number of restarts.
const RESTARTS: Method<u64, u64> = Method::new("restarts");

const CHILD: &str = "DISTRIBUTE_TEST_CREW";

#[derive(Debug, Serialize, Deserialize)]
enum Work {
    Double(u64, ReplyTo<u64>),
    Never(ReplyTo<u64>),
    Poison,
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
            Work::Poison => std::panic::resume_unwind(Box::new("as it should")),
        }
    }
}

/// Starts a node with its members of the pool. Short timeouts detect an unresponsive or dead peer within seconds.
async fn start(name: &str, cookie: Cookie, join: Option<&str>, members: usize) -> (Node, ActorPool<Work>) {
    let mut config = Config::local();
    (config.connection.ping_interval, config.connection.liveness_timeout) = (millis(500), secs(2));
    (config.membership.probe_interval, config.membership.max_suspicion_multiplier) = (millis(400), 2);
    let mut builder = Node::builder(name).cookie(cookie).config(config);
    if let Some(join) = join {
        builder = builder.join(join);
    }
    let node = builder.start().await.unwrap();
    node.ready().await.unwrap();
    let policy = Restart::on_panic().backoff(millis(10), millis(100));
    let pool = node.spawn_pool(CREW, members, |_| Worker(Vec::new())).restart(policy).await.unwrap();
    let of_pool = pool.clone();
    node.handle(RESTARTS, move |least| {
        let pool = of_pool.clone();
        async move {
            while pool.restarts() < least {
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

async fn in_time<T>(what: &str, wait: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(secs(120), wait).await.unwrap_or_else(|_| panic!("{what} took too long"))
}

/// Waits until this node lists `members` members.
async fn until_count(node: &Node, members: usize) {
    let mut changes = node.groups().subscribe(CREW);
    let seen = async {
        while node.groups().count(CREW) != members {
            changes.next().await.expect("the node is running");
        }
    };
    in_time(&format!("{members} members"), seen).await;
}

/// Calls each member and returns the results with the node of the member.
async fn ask_all(node: &Node) -> Vec<(NodeName, Result<(), CallError>)> {
    let mut asking = JoinSet::new();
    for (number, member) in (0..).zip(node.groups().members(CREW)) {
        asking.spawn(async move {
            let doubled = member.call(move |reply_to| Work::Double(number, reply_to)).timeout(secs(120)).await;
            (member.node().name().clone(), doubled.map(|doubled| assert_eq!(doubled, 2 * number)))
        });
    }
    asking.join_all().await
}

/// A thousand workers run in three processes. Workers that panic restart once and are counted on their own node. Then
/// one process is killed. Pending calls to its workers fail, the other workers continue to respond, and the dead
/// workers leave the group.
#[tokio::test]
async fn killed_process_fails_only_calls_to_its_workers() {
    let began = Instant::now();
    let directory = tempfile::tempdir().unwrap();
    let cookie_file = directory.path().join("cookie");
    let cookie = Cookie::load_or_generate(&cookie_file).unwrap();
    let (node, pool) = start("parent@127.0.0.1:0", cookie, None, 334).await;
    let child = |name, members| {
        let arguments = [cookie_file.to_str().unwrap(), name, node.name().as_str(), members].join("|");
        // The child prints its name when it is ready, which requires this node to run. The wait must therefore not
        // block.
        tokio::task::spawn_blocking(move || Process::start("actor_processes::child", CHILD, arguments))
    };
    let (one, two) = (child("one@127.0.0.1:0", "333"), child("two@127.0.0.1:0", "333"));
    let (one, mut two) = (one.await.unwrap(), two.await.unwrap());
    until_count(&node, 1000).await;
    let all = ask_all(&node).await;
    assert_eq!((all.len(), all.iter().filter(|(_, answer)| answer.is_err()).count()), (1000, 0));
    println!("a thousand answered {:?} after the start", began.elapsed());

    // Every third worker panics, on all nodes.
    let members = node.groups().members(CREW);
    for member in members.iter().step_by(3) {
        member.send(Work::Poison).await.unwrap();
    }
    let mut restarts = 0;
    for at in [node.name(), &one.name, &two.name] {
        let poisoned = members.iter().step_by(3).filter(|member| member.node().name() == at).count() as u64;
        let counted = node.call(at, RESTARTS, poisoned).timeout(secs(120)).await.unwrap();
        assert_eq!(counted, poisoned, "{at}");
        restarts += counted;
    }
    assert_eq!(restarts, 334);
    let again = ask_all(&node).await;
    assert_eq!((again.len(), again.iter().filter(|(_, answer)| answer.is_err()).count()), (1000, 0), "in their places");
    assert!(pool.members().iter().all(|member| member.exit().is_none()));
    println!("all answered again {:?} after the start", began.elapsed());

    // Calls without a response are pending at all workers of the process that is killed, and at one other worker.
    let on_two = |mailbox_id: &distribute::MailboxId| *mailbox_id.node().name() == two.name;
    let watch = node.monitor(members.iter().find(|member| on_two(member.id())).unwrap());
    let mut waiting = JoinSet::new();
    for member in members.iter().filter(|member| on_two(member.id())) {
        let member = member.clone();
        waiting.spawn(async move { member.call(Work::Never).timeout(secs(120)).await });
    }
    let survivor = members.iter().find(|member| *member.node().name() == one.name).cloned().unwrap();
    let mut unaffected = tokio::spawn(async move { survivor.call(Work::Never).timeout(secs(3)).await });
    // The pending calls have arrived, because later messages to the same mailboxes have been handled.
    assert!(ask_all(&node).await.iter().all(|(_, answer)| answer.is_ok()));
    two.child.kill().unwrap();
    let killed = Instant::now();
    let outcomes = in_time("the end of all questions", waiting.join_all()).await;
    assert_eq!(outcomes.len(), 333);
    for outcome in outcomes {
        assert!(matches!(&outcome, Err(CallError::Disconnected(node)) if *node.name() == two.name), "{outcome:?}");
    }
    assert!(matches!(in_time("a notice", watch).await.reason, DownReason::Disconnected | DownReason::NodeDead));
    println!("all who waited were told {:?} after the kill", killed.elapsed());

    // New calls succeed for the remaining workers and fail with a typed error for the dead ones.
    for (at, answer) in ask_all(&node).await {
        let is_right = if at == two.name {
            matches!(answer, Err(CallError::NotSent(_) | CallError::Disconnected(_)))
        } else {
            answer.is_ok()
        };
        assert!(is_right, "{at}: {answer:?}");
    }
    until_count(&node, 667).await;
    println!("its workers were no members any more {:?} after the kill", killed.elapsed());
    let survivors: BTreeSet<_> =
        members.iter().map(|member| member.id()).filter(|mailbox_id| !on_two(mailbox_id)).cloned().collect();
    let left = node.groups().members(CREW);
    assert_eq!(left.iter().map(|member| member.id().clone()).collect::<BTreeSet<_>>(), survivors);
    assert!(ask_all(&node).await.iter().all(|(_, answer)| answer.is_ok()));
    let asked: Result<u64, CallError> = in_time("a timeout", &mut unaffected).await.unwrap();
    assert_eq!(asked, Err(CallError::Timeout(Duration::from_secs(3))), "nobody else's question ended");
    println!("the whole took {:?}", began.elapsed());
}
