//! Membership of separate processes over loopback, when one of them is killed, stopped or restarted.

use std::assert_matches;
use std::time::Instant;

use distribute::membership::{Member, MemberChange, MemberEvent, MemberState, Membership};
use distribute::{Config, Cookie, Method, Node, NodeName, Subscription};
use kit::ports::reserve_name;
use kit::process::{Process, run_child};
use kit::{millis, secs};

/// Returns the names of all members that the node has suspected so far.
const SUSPECTED: Method<(), Vec<String>> = Method::new("suspected");
/// Responds once the node sees the member in the given state, with at least this generation and incarnation. Returns
/// both.
const WAIT_FOR: Method<(NodeName, String, u64, u64), (u64, u64)> = Method::new("wait_for");

const CHILD: &str = "DISTRIBUTE_TEST_MEMBER";

/// Nodes of one cluster, in the test's own process and in child processes.
struct Cluster {
    node: Node,
    cookie_file: std::path::PathBuf,
    _directory: tempfile::TempDir,
}

/// Configuration with twice as many probes as the default, so that a dead process is detected sooner.
fn config() -> Config {
    let mut config = Config::default();
    (config.membership.probe_interval, config.membership.probe_timeout) = (millis(500), millis(250));
    config
}

async fn start(name: &str, cookie: Cookie, join: Option<&str>, generation: Option<u64>) -> Node {
    let mut builder = Node::member(name, cookie).config(config());
    if let Some(join) = join {
        builder = builder.join(join);
    }
    if let Some(generation) = generation {
        builder = builder.generation(generation);
    }
    let node = builder.start().await.unwrap();
    let (membership, suspected) = (node.membership(), std::sync::Arc::new(std::sync::Mutex::new(Vec::new())));
    let (mut changes, seen) = (membership.subscribe(), suspected.clone());
    tokio::spawn(async move {
        while let Some(change) = changes.next().await {
            if let MemberEvent::Change(MemberChange::Suspected { member, .. }) = change {
                seen.lock().unwrap().push(member.id.name().to_string());
            }
        }
    });
    node.handle(SUSPECTED, move |()| std::future::ready(suspected.lock().unwrap().clone())).unwrap();
    node.handle(WAIT_FOR, move |(name, state, generation, incarnation)| {
        let membership = membership.clone();
        async move {
            let is_wanted = move |member: &&Member| {
                *member.id.name() == name
                    && format!("{:?}", member.state) == state
                    && member.id.generation() >= generation
                    && member.incarnation >= incarnation
            };
            let is_seen = is_wanted.clone();
            let members = membership.wait_until(move |members| members.iter().any(|member| is_seen(&member))).await;
            let seen = members.iter().flatten().find(is_wanted).map(|m| (m.id.generation(), m.incarnation));
            seen.unwrap_or_default()
        }
    })
    .unwrap();
    node
}

/// Entry point of the child processes, not a test of its own. Runs until its standard input is closed.
#[tokio::test]
async fn child() {
    let Ok(arguments) = std::env::var(CHILD) else { return };
    let arguments: Vec<_> = arguments.split('|').collect();
    let [cookie, name, join, generation] = arguments[..] else { panic!("four arguments") };
    let node = start(name, Cookie::load(cookie).unwrap(), Some(join), generation.parse().ok()).await;
    run_child(node).await;
}

impl Cluster {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cookie_file = directory.path().join("cookie");
        let cookie = Cookie::load_or_generate(&cookie_file).unwrap();
        Self { node: start("parent@127.0.0.1:0", cookie, None, None).await, cookie_file, _directory: directory }
    }

    fn child(&self, name: &str, generation: Option<u64>) -> Process {
        let generation = generation.map_or_else(String::new, |generation| generation.to_string());
        let arguments = [self.cookie_file.to_str().unwrap(), name, self.node.name().as_str(), &generation].join("|");
        Process::start("membership::child", CHILD, arguments)
    }

    /// Starts the parent and two children. Returns when all see each other.
    async fn with_two_children() -> (Self, Process, Process) {
        let cluster = Self::new().await;
        let (one, two) = (cluster.child("one@127.0.0.1:0", None), cluster.child(&reserve_name("two"), None));
        within_limit("forming the cluster", cluster.membership().wait_for_alive(3)).await;
        for child in [&one, &two] {
            for target in [&one, &two] {
                cluster.wait_for_state(&child.name, &target.name, "Alive").await;
            }
        }
        (cluster, one, two)
    }

    fn membership(&self) -> Membership {
        self.node.membership()
    }

    /// Waits until a child sees a member in the given state. Returns its generation and incarnation.
    async fn wait_for_state(&self, observer: &NodeName, target: &NodeName, state: &str) -> (u64, u64) {
        self.wait_for_member(observer, target, state, 0, 0).await
    }

    /// Like `wait_for_state`, with a minimum generation and incarnation.
    async fn wait_for_member(
        &self,
        observer: &NodeName,
        target: &NodeName,
        state: &str,
        generation: u64,
        incarnation: u64,
    ) -> (u64, u64) {
        let wanted = (target.clone(), state.to_owned(), generation, incarnation);
        let seen = self.node.call(observer, WAIT_FOR, wanted).timeout(secs(40)).await;
        seen.unwrap_or_else(|error| panic!("{observer} does not see {target} {state}: {error}"))
    }

    async fn suspected(&self, observer: &NodeName) -> Vec<String> {
        self.node.call(observer, SUSPECTED, ()).await.unwrap()
    }
}

async fn within_limit<T>(case: &str, wait: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(secs(40), wait).await.unwrap_or_else(|_| panic!("{case} took too long"))
}

/// Waits for a change of one member.
async fn next_change_of(changes: &mut Subscription<MemberEvent>, name: &NodeName) -> MemberChange {
    within_limit("a change", async {
        loop {
            let MemberEvent::Change(change) = changes.next().await.unwrap() else { continue };
            if member_of(&change).is_some_and(|member| member.id.name() == name) {
                return change;
            }
        }
    })
    .await
}

fn member_of(change: &MemberChange) -> Option<&Member> {
    match change {
        MemberChange::Joined(member)
        | MemberChange::Refuted(member)
        | MemberChange::Returned(member)
        | MemberChange::Left(member)
        | MemberChange::Updated(member)
        | MemberChange::Superseded { member, .. }
        | MemberChange::Suspected { member, .. }
        | MemberChange::Died { member, .. } => Some(member),
        _ => None,
    }
}

/// One of three nodes is killed. The other two declare it dead, and suspect no other node.
#[tokio::test]
async fn killed_member_is_declared_dead() {
    let (cluster, one, mut two) = Cluster::with_two_children().await;
    let mut changes = cluster.membership().subscribe();
    two.kill();
    let killed = Instant::now();
    assert_matches!(next_change_of(&mut changes, &two.name).await, MemberChange::Suspected { .. });
    let suspected = killed.elapsed();
    assert_matches!(next_change_of(&mut changes, &two.name).await, MemberChange::Died { .. });
    let dead = killed.elapsed();
    cluster.wait_for_state(&one.name, &two.name, "Dead").await;
    println!("suspected after {suspected:?}, dead after {dead:?}, by both after {:?}", killed.elapsed());
    assert_eq!(cluster.suspected(&one.name).await, [two.name.to_string()]);
}

/// A process that is stopped for less than the shortest suspicion is not declared dead.
#[tokio::test]
#[cfg_attr(not(unix), ignore = "needs SIGSTOP")]
async fn briefly_stopped_process_refutes_suspicion() {
    let (cluster, one, two) = Cluster::with_two_children().await;
    let mut changes = cluster.membership().subscribe();
    two.stop();
    assert_matches!(next_change_of(&mut changes, &two.name).await, MemberChange::Suspected { .. });
    two.resume();
    let change = next_change_of(&mut changes, &two.name).await;
    assert_matches!(change, MemberChange::Refuted(_));
    cluster.wait_for_member(&one.name, &two.name, "Alive", 0, 1).await;
}

/// A process that is stopped for longer is declared dead. When it continues, it refutes its death and returns with the
/// same generation.
#[tokio::test]
#[cfg_attr(not(unix), ignore = "needs SIGSTOP")]
async fn resumed_process_refutes_death_and_keeps_generation() {
    let (cluster, one, two) = Cluster::with_two_children().await;
    let before = cluster.wait_for_state(&one.name, &two.name, "Alive").await;
    two.stop();
    cluster.wait_for_state(&one.name, &two.name, "Dead").await;
    let membership = cluster.membership();
    let name = two.name.clone();
    let is_dead = move |member: &Member| *member.id.name() == name && member.state == MemberState::Dead;
    within_limit("detecting the death", membership.wait_until(move |members| members.iter().any(&is_dead))).await;
    let mut changes = membership.subscribe();
    two.resume();
    let continued = Instant::now();
    assert_matches!(next_change_of(&mut changes, &two.name).await, MemberChange::Returned(_));
    let after = cluster.wait_for_member(&one.name, &two.name, "Alive", 0, before.1 + 1).await;
    println!("alive {:?} after SIGCONT", continued.elapsed());
    assert_eq!(after.0, before.0, "the same generation");
}

/// A node whose clock went back an hour before a restart returns on all nodes.
#[tokio::test]
async fn clock_that_stepped_back_does_not_block_a_restart() {
    const HOUR: u64 = 3_600_000_000;
    let (cluster, one, mut two) = Cluster::with_two_children().await;
    let (before, _) = cluster.wait_for_state(&one.name, &two.name, "Alive").await;
    two.kill();
    let restarted = Instant::now();
    let successor = cluster.child(two.name.as_str(), Some(before - HOUR));
    cluster.wait_for_member(&one.name, &successor.name, "Alive", before + 1, 0).await;
    let is_back = move |member: &Member| member.id.generation() > before && member.state == MemberState::Alive;
    let (membership, name) = (cluster.membership(), successor.name.clone());
    within_limit(
        "detecting the restart",
        membership.wait_until(move |members| members.iter().any(|m| *m.id.name() == name && is_back(m))),
    )
    .await;
    println!("alive on all nodes {:?} after the restart", restarted.elapsed());
}
