//! The processes that host entities and queues, and the node that uses them.

use std::io::stdin;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use distribute::node::NodeBuilder;
use distribute::{Bytes, Cookie, Message, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, Queues, ReplicatedStore, SqliteStore, entity};
use measure::child::{Process, answer, read};
use measure::figures::memory_kib;
use measure::hosts;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "bench.setting")]
pub(crate) struct Setting {
    value: Bytes,
    changes: u64,
}

#[entity]
impl Setting {
    #[idempotent]
    pub(crate) fn set(&mut self, value: Bytes) {
        self.value = value;
        self.changes += 1;
    }
}

pub(crate) fn file(directory: &Path, at: usize) -> PathBuf {
    let disk = directory.join(at.to_string());
    std::fs::create_dir_all(&disk).unwrap();
    disk.join("store.db")
}

fn builder(name: &str, directory: &Path, names: &[String]) -> NodeBuilder {
    let builder = Node::member(name, Cookie::load_or_generate(directory.join("cookie")).unwrap());
    names.iter().fold(builder, |builder, seed| builder.join(seed))
}

/// The event for which a server delays its answer.
#[derive(Serialize, Deserialize)]
enum Wait {
    Store,
    Share,
}

/// Runs in a child. A single server has a `SqliteStore`.
pub(crate) async fn serve() {
    let (directory, names, at): (PathBuf, Vec<String>, usize) = read(stdin().lock()).unwrap();
    let node = builder(&names[at], &directory, &names).start().await.unwrap();
    answer(());
    let path = file(&directory, at);
    match names.len() {
        1 => host(&node, SqliteStore::open(path).await.unwrap(), 1024).await,
        _ => host(&node, ReplicatedStore::open(&node, path, &names).await.unwrap(), 1024 / 3).await,
    }
    node.shutdown().await;
}

async fn host(node: &Node, store: impl Store + Clone, share: u64) {
    let settings = Entities::<Setting>::new(node);
    settings.host(store.clone()).balance_delay(Duration::ZERO).max_moves(1024).wait_for_store().await.unwrap();
    Queues::new(node).host(store).balance_delay(Duration::ZERO).max_moves(1024).wait_for_store().await.unwrap();
    while let Some(wait) = spawn_blocking(|| read(stdin().lock())).await.unwrap() {
        while matches!(wait, Wait::Share) && settings.stats().unwrap().shards < share {
            sleep(Duration::from_millis(50)).await;
        }
        answer(());
    }
}

pub(crate) struct Servers {
    pub(crate) client: Node,
    names: Vec<String>,
    processes: Vec<Option<Process>>,
    directory: TempDir,
}

impl Servers {
    pub(crate) async fn replicated(directory: TempDir) -> Self {
        Self::new(directory, 3).await
    }

    pub(crate) async fn plain() -> Self {
        Self::new(TempDir::new().unwrap(), 1).await
    }

    async fn new(directory: TempDir, count: usize) -> Self {
        let name =
            |_| format!("server@{}:{}", hosts::far_address(), kit::ports::reserve_address(hosts::own_address()).port());
        let names: Vec<_> = (0..count).map(name).collect();
        let client = builder(&format!("client@{}:0", hosts::own_address()), directory.path(), &names).client();
        let mut processes: Vec<_> = (0..count).map(|at| spawn(directory.path(), &names, at)).collect();
        processes.iter_mut().for_each(|process| process.ask(&Wait::Share));
        let client = client.start().await.unwrap();
        client.ready().await.unwrap();
        Self { client, names, processes: processes.into_iter().map(Some).collect(), directory }
    }

    pub(crate) async fn store(&self) -> ReplicatedStore {
        ReplicatedStore::open_existing(&self.client, self.directory.path().join("none"), &self.names).await.unwrap()
    }

    /// Returns the time until the server votes.
    pub(crate) fn start(&mut self, at: usize) -> Duration {
        let began = Instant::now();
        self.processes[at].insert(spawn(self.directory.path(), &self.names, at)).ask::<()>(&Wait::Store);
        began.elapsed()
    }

    /// Waits until a server has its share of the entities.
    pub(crate) fn await_share(&mut self, at: usize) {
        self.processes[at].as_mut().unwrap().ask(&Wait::Share)
    }

    pub(crate) fn stop(&mut self, at: usize) {
        self.processes[at] = None;
    }

    pub(crate) fn kill(&mut self, at: usize) {
        let process = self.processes[at].take().unwrap();
        assert!(Command::new("kill").args(["-KILL", &process.id().to_string()]).status().unwrap().success());
    }

    pub(crate) fn wipe(&self, at: usize) {
        std::fs::remove_dir_all(file(self.directory.path(), at).parent().unwrap()).unwrap();
    }

    pub(crate) fn peak_mib(&self, at: usize) -> f64 {
        memory_kib(self.processes[at].as_ref().unwrap().id(), "VmHWM") / 1024.0
    }
}

impl Drop for Servers {
    /// The last server would wait for a quorum.
    fn drop(&mut self) {
        for at in 0..self.processes.len() {
            if self.processes[at].is_some() {
                self.kill(at);
            }
        }
    }
}

fn spawn(directory: &Path, names: &[String], at: usize) -> Process {
    let mut process = Process::start(hosts::far_command(&std::env::current_exe().unwrap()));
    process.ask::<()>(&(directory, names, at));
    process
}
