//! Hosts as processes under load, with the default settings.

use std::path::Path;
use std::time::{Duration, Instant};

use distribute::{Cookie, Node, NodeName};
use distribute_entities::{Entities, PostgresStore, RemoteStore, SqliteStore};
use kit::millis;
use kit::ports::reserve_name;
use kit::process::{Process, run_child};
use tempfile::TempDir;
use tokio::task::{JoinSet, block_in_place};

use crate::cluster::RECOVERY;
use crate::history::Load;
use crate::log::Log;

/// Variable with the name of a child, its cookie file, its seed, its role and its store, one in each line.
const OPTIONS: &str = "ENTITIES_TEST_NODE";

/// Entry point of the child process, not a test of its own.
#[tokio::test]
async fn child() {
    let Ok(options) = std::env::var(OPTIONS) else { return };
    let [name, cookie, seed, role, store] = options.lines().collect::<Vec<_>>()[..] else { panic!("{options}") };
    let node = Node::member(name, Cookie::load(cookie).unwrap()).join(seed).start().await.unwrap();
    node.ready().await.unwrap();
    let logs = Entities::<Log>::new(&node);
    if role == "server" {
        RemoteStore::serve(&node, SqliteStore::open(store).await.unwrap()).await.unwrap();
    } else if store.starts_with("postgres") {
        logs.host(PostgresStore::connect(store).await.unwrap()).await.unwrap();
    } else if Path::new(store).is_absolute() {
        logs.host(SqliteStore::open(store).await.unwrap()).await.unwrap();
    } else {
        logs.host(RemoteStore::new(&node, &store.parse().unwrap())).await.unwrap();
    }
    run_child(node).await;
}

/// The node of the test, which starts the others and calls them.
struct Parent {
    directory: TempDir,
    node: Node,
}

impl Parent {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cookie = Cookie::load_or_generate(directory.path().join("cookie")).unwrap();
        Self { directory, node: Node::member("test@127.0.0.1:0", cookie).start().await.unwrap() }
    }

    fn file(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().unwrap().to_owned()
    }

    fn start(&self, name: &str, role: &str, store: &str) -> Process {
        let options = [name, &self.file("cookie"), self.node.name().as_str(), role, store].join("\n");
        block_in_place(|| Process::start("processes::child", OPTIONS, options))
    }
}

/// Three hosts under load.
pub(crate) struct Processes {
    parent: Parent,
    store: String,
    hosts: Vec<Process>,
    logs: Entities<Log>,
    load: Load,
}

impl Processes {
    pub(crate) async fn start(store: String) -> Self {
        Self::start_with(Parent::new().await, store)
    }

    fn start_with(parent: Parent, store: String) -> Self {
        let (logs, load) = (Entities::new(&parent.node), Load::new(48, millis(30)));
        let mut processes = Self { parent, store, hosts: Vec::new(), logs, load };
        (0..3).for_each(|_| processes.add_host());
        (0..8).for_each(|seed| processes.load.add_caller(&processes.logs, seed));
        processes
    }

    fn add_host(&mut self) {
        self.hosts.push(self.parent.start("host@127.0.0.1:0", "host", &self.store));
    }

    pub(crate) async fn restart_each(&mut self) {
        for _ in 0..3 {
            self.load.progress(100).await;
            let mut oldest = self.hosts.remove(0);
            // This closes its input.
            assert!(block_in_place(|| oldest.child.wait()).unwrap().success());
            self.add_host();
        }
        self.load.progress(100).await;
        assert_eq!(self.load.failures(), []);
    }

    /// Removes the host of the first key from the list.
    async fn victim(&mut self) -> Process {
        let (owner, _): (NodeName, _) = self.logs.get(0).owner().await.unwrap();
        self.hosts.remove(self.hosts.iter().position(|host| host.name == owner).unwrap())
    }

    async fn assert_recovery(&self, signal: &str) {
        let recovery = self.load.read_all(&self.logs).await;
        println!("all keys have answered {recovery:.1?} after {signal}");
        assert!(recovery <= RECOVERY, "{recovery:?} after {signal}");
        self.load.progress(50).await;
    }

    /// Changes keys of all hosts, which are not part of the history.
    pub(crate) async fn assert_changes_within(&self, limit: Duration, event: &str) {
        let started = Instant::now();
        let change = |key| self.logs.get(format!("probe/{key}")).append(0).idempotent().timeout(limit).into_future();
        for result in (0..24).map(change).collect::<JoinSet<_>>().join_all().await {
            result.unwrap_or_else(|error| panic!("after {event}: {error}"));
        }
        println!("all keys have changed {:.1?} after {event}", started.elapsed());
        self.load.progress(100).await;
    }

    pub(crate) async fn kill_one(&mut self) {
        self.victim().await.kill();
        self.assert_recovery("SIGKILL").await;
        self.add_host();
    }

    /// The value of `guard` exists while the signal is sent.
    pub(crate) async fn stop_one<T>(&mut self, guard: impl FnOnce() -> T) {
        let victim = self.victim().await;
        block_in_place(|| {
            let _guard = guard();
            victim.stop();
        });
        self.assert_recovery("SIGSTOP").await;
        victim.resume();
        self.hosts.push(victim);
        self.load.progress(100).await;
    }

    /// Checks the history against the state that a new host loads, after all others have left.
    pub(crate) async fn check(mut self) {
        self.load.progress(100).await;
        self.load.stop().await;
        for mut host in self.hosts.drain(..) {
            assert!(block_in_place(|| host.child.wait()).unwrap().success());
        }
        self.add_host();
        let summary = self.load.check(&self.logs).await;
        println!("{} acknowledged changes, {} failed calls", summary.acknowledged, summary.failures.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn processes_that_share_a_file_lose_nothing() {
    let parent = Parent::new().await;
    let file = parent.file("store.db");
    let mut processes = Processes::start_with(parent, file.clone());
    processes.restart_each().await;
    processes.kill_one().await;
    // A process that is stopped within a write would keep the lock of the file.
    let lock = || {
        let connection = rusqlite::Connection::open(&file).unwrap();
        connection.execute_batch("BEGIN IMMEDIATE").unwrap();
        connection
    };
    processes.stop_one(lock).await;
    processes.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn processes_with_a_served_file_lose_nothing() {
    let (parent, name) = (Parent::new().await, reserve_name("store"));
    let (file, name) = (parent.file("store.db"), name.to_string());
    let mut server = parent.start(&name, "server", &file);
    let mut processes = Processes::start_with(parent, name.clone());
    processes.restart_each().await;
    processes.kill_one().await;
    processes.stop_one(|| ()).await;
    server.kill();
    let _server = processes.parent.start(&name, "server", &file);
    processes.check().await;
}
