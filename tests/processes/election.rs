//! Elections among voters in separate processes, over loopback. The leader is killed or frozen, and a fenced resource
//! rejects the writes of former leaders.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use distribute::election::{Fence, FencingToken, Voters};
use distribute::error::StaleToken;
use distribute::{Config, Cookie, Method, Node, NodeId, NodeName};
use kit::ports::reserve_name;
use kit::process::{Process, run_child};
use kit::test_env::is_long;
use kit::{millis, print_measurement, secs};

/// Makes a child join the election.
const OPEN: Method<Vec<NodeName>, ()> = Method::new("open");
/// Returns the leader as observed by a child.
const LEADER: Method<(), Option<(FencingToken, NodeName)>> = Method::new("leader");
/// Returns the reasons for which a child lost its leaderships.
const LOSSES: Method<(), Vec<String>> = Method::new("losses");
/// Writes to the resource, which is in the test's own process, with a fencing token. Returns false if the write was
/// rejected.
const WRITE: Method<(NodeId, FencingToken), bool> = Method::new("write");

const CHILD: &str = "DISTRIBUTE_TEST_VOTER";

/// Configuration with half of the default lease, so that a dead leader is replaced sooner.
fn config() -> Config {
    let mut config = Config::default();
    (config.election.heartbeat_interval, config.election.lease_duration) = (millis(125), millis(750));
    config
}

/// Writes with the token of a leadership for ever, like a thread that does not notice the end of the leadership.
async fn write_forever(node: Node, resource: NodeName, token: FencingToken) {
    loop {
        let _ = node.call(&resource, WRITE, (node.id(), token)).timeout(secs(1)).await;
        tokio::time::sleep(millis(10)).await;
    }
}

/// Entry point of the child processes. Does nothing when it runs as a test.
#[tokio::test]
async fn child() {
    let Ok(arguments) = std::env::var(CHILD) else { return };
    let arguments: Vec<_> = arguments.split('|').collect();
    let [cookie, name, join, directory] = arguments[..] else { panic!("four arguments") };
    let builder = Node::member(name, Cookie::load(cookie).unwrap()).join(join).vote_dir(directory).config(config());
    let node = builder.start().await.unwrap();
    let resource: NodeName = join.parse().unwrap();
    let losses = Arc::new(Mutex::new(Vec::new()));
    let recorded = losses.clone();
    node.handle(LOSSES, move |()| std::future::ready(recorded.lock().unwrap().clone())).unwrap();
    let (handler_node, is_open) = (node.clone(), Arc::new(AtomicBool::new(false)));
    node.handle(OPEN, move |voters| {
        let (node, resource, losses) = (handler_node.clone(), resource.clone(), losses.clone());
        let is_first = !is_open.swap(true, Ordering::SeqCst);
        async move {
            if !is_first {
                return;
            }
            let election = node.election("leader", Voters::new(1, &voters)).await.unwrap();
            let observer = election.clone();
            let _ = node.handle(LEADER, move |()| {
                std::future::ready(observer.leader().map(|leader| (leader.token, leader.node)))
            });
            tokio::spawn(async move {
                loop {
                    let leadership = election.campaign().await.unwrap();
                    tokio::spawn(write_forever(node.clone(), resource.clone(), leadership.token()));
                    let lost = leadership.lost().await;
                    losses.lock().unwrap().push(format!("{lost:?}"));
                }
            });
        }
    })
    .unwrap();
    run_child(node).await;
}

/// A fenced resource that records its writes.
#[derive(Default)]
struct Resource {
    fence: Fence,
    /// For each token: the writer, and the times of its first and last write.
    writers: BTreeMap<FencingToken, (NodeId, Instant, Instant)>,
    /// Number of rejected writes for each token.
    rejected: BTreeMap<FencingToken, u64>,
}

impl Resource {
    fn write(&mut self, by: NodeId, token: FencingToken) -> bool {
        match self.fence.check(token) {
            Ok(()) => {
                let now = Instant::now();
                let (writer, _, last) = self.writers.entry(token).or_insert_with(|| (by.clone(), now, now));
                assert_eq!(*writer, by, "two nodes wrote with {token}");
                *last = now;
                true
            }
            Err(StaleToken { token, .. }) => {
                *self.rejected.entry(token).or_default() += 1;
                false
            }
        }
    }
}

/// Three voters in child processes, and the resource.
struct Cluster {
    node: Node,
    resource: Arc<Mutex<Resource>>,
    children: Vec<Process>,
    directory: tempfile::TempDir,
}

impl Cluster {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cookie = Cookie::load_or_generate(directory.path().join("cookie")).unwrap();
        let node = Node::member("resource@127.0.0.1:0", cookie).start().await.unwrap();
        let resource = Arc::new(Mutex::new(Resource::default()));
        let written = resource.clone();
        let write = move |(by, token)| std::future::ready(written.lock().unwrap().write(by, token));
        node.handle(WRITE, write).unwrap();
        let mut cluster = Self { node, resource, children: Vec::new(), directory };
        for local in ["a", "b", "c"] {
            std::fs::create_dir(cluster.vote_dir(local)).unwrap();
            let child = cluster.start(&reserve_name(local));
            cluster.children.push(child);
        }
        cluster.open_all().await;
        cluster
    }

    fn vote_dir(&self, local: &str) -> PathBuf {
        self.directory.path().join(local)
    }

    fn start(&self, name: &str) -> Process {
        let directory = self.vote_dir(name.split('@').next().unwrap());
        let cookie = self.directory.path().join("cookie");
        let (cookie, directory) = (cookie.to_str().unwrap(), directory.to_str().unwrap());
        let arguments = [cookie, name, self.node.name().as_str(), directory].join("|");
        Process::start("election::child", CHILD, arguments)
    }

    async fn open(&self, index: usize) {
        let voters: Vec<_> = self.children.iter().map(|child| child.name.clone()).collect();
        let started = Instant::now();
        // The session with the previous generation may end during the call.
        while let Err(error) = self.node.call(&self.children[index].name, OPEN, voters.clone()).await {
            assert!(started.elapsed() < secs(20), "{error}");
        }
    }

    async fn open_all(&self) {
        for index in 0..self.children.len() {
            self.open(index).await;
        }
    }

    /// Restarts a child with the same name and its stored vote.
    async fn restart(&mut self, index: usize) {
        let name = self.children[index].name.to_string();
        self.children[index] = self.start(&name);
        self.open(index).await;
    }

    /// Waits for a write with a newer token. Returns the token, the index of the writer and the time of its first
    /// write.
    async fn wait_for_write_after(&self, token: Option<FencingToken>) -> (FencingToken, usize, Instant) {
        let started = Instant::now();
        loop {
            let last = self.resource.lock().unwrap().writers.iter().next_back().map(|(t, w)| (*t, w.clone()));
            if let Some((last, (by, first, _))) = last
                && token.is_none_or(|token| last > token)
            {
                let index = self.children.iter().position(|child| child.name == *by.name()).unwrap();
                return (last, index, first);
            }
            assert!(started.elapsed() < secs(30), "no leader writes");
            tokio::time::sleep(millis(2)).await;
        }
    }

    /// Waits until a child has observed this leadership or a newer one.
    async fn wait_until_observed(&self, index: usize, token: FencingToken) {
        let started = Instant::now();
        loop {
            let known = self.node.call(&self.children[index].name, LEADER, ()).await;
            if known.is_ok_and(|known| known.is_some_and(|(known, _)| known >= token)) {
                return;
            }
            assert!(started.elapsed() < secs(30), "the child does not observe the leader");
            tokio::time::sleep(millis(20)).await;
        }
    }
}

/// Also measures the time from the death of the leader until the first write of the next one.
#[tokio::test]
async fn killed_leader_is_replaced() {
    let kills = if is_long() { 20 } else { 2 };
    let mut cluster = Cluster::new().await;
    let (mut token, mut leader, _) = cluster.wait_for_write_after(None).await;
    let mut times = Vec::new();
    for _ in 0..kills {
        for index in 0..3 {
            cluster.wait_until_observed(index, token).await;
        }
        let killed = Instant::now();
        cluster.children[leader].kill();
        let (next, successor, first) = cluster.wait_for_write_after(Some(token)).await;
        times.push(first - killed);
        cluster.restart(leader).await;
        (token, leader) = (next, successor);
    }
    times.sort();
    print_measurement(format_args!("failover times: {times:.2?}"));
}

/// A leader is frozen and replaced. When it continues, its writes are rejected.
#[tokio::test]
#[cfg_attr(not(unix), ignore = "needs SIGSTOP")]
async fn frozen_leader_cannot_write_after_it_is_replaced() {
    let cluster = Cluster::new().await;
    let (old, frozen, _) = cluster.wait_for_write_after(None).await;
    cluster.children[frozen].stop();
    let (new, successor, _) = cluster.wait_for_write_after(Some(old)).await;
    assert!(new > old && successor != frozen);
    assert_eq!(cluster.resource.lock().unwrap().rejected.get(&old), None);
    cluster.children[frozen].resume();
    let resumed = Instant::now();
    // The writer continues with the old token.
    while cluster.resource.lock().unwrap().rejected.get(&old).copied().unwrap_or_default() < 10 {
        assert!(resumed.elapsed() < secs(30), "no write of the old leader arrived");
        tokio::time::sleep(millis(10)).await;
    }
    cluster.wait_until_observed(frozen, new).await;
    let writer_of = |token| cluster.resource.lock().unwrap().writers[&token].clone();
    assert!(writer_of(old).2 < writer_of(new).1, "an old write was accepted after the first new one");
    let losses = cluster.node.call(&cluster.children[frozen].name, LOSSES, ()).await.unwrap();
    assert_eq!(losses, ["LeaseExpired"], "the lease expires by the leader's own clock");
}

/// Processes are killed and restarted, one by one and all at once. No two leaderships have the same token.
#[tokio::test]
async fn fencing_tokens_are_unique_across_process_kills() {
    let mut cluster = Cluster::new().await;
    let (first, ..) = cluster.wait_for_write_after(None).await;

    for index in 0..3 {
        cluster.children[index].kill();
        cluster.restart(index).await;
    }
    let (second, ..) = cluster.wait_for_write_after(Some(first)).await;
    for index in 0..3 {
        cluster.wait_until_observed(index, second).await;
    }

    cluster.children.iter_mut().for_each(Process::kill);
    let before = cluster.resource.lock().unwrap().fence.newest();
    for index in 0..3 {
        let name = cluster.children[index].name.to_string();
        cluster.children[index] = cluster.start(&name);
    }
    cluster.open_all().await;
    cluster.wait_for_write_after(before).await;
    // A write panics, and poisons the lock, if two nodes use the same token.
    assert!(cluster.resource.lock().unwrap().writers.len() >= 3);
}
