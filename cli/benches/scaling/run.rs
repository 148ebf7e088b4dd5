//! The measurement of one row.

use std::alloc::System;
use std::any::Any;
use std::fmt::Debug;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use cap::Cap;
use distribute::{Cookie, Mailbox, Name, Node};
use distribute_entities::SqliteStore;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use tempfile::TempDir;

#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);

const RUNS: usize = 5;
pub(crate) const PATIENCE: Duration = Duration::from_secs(600);

/// Awaits the operations, with this many at a time.
pub(crate) async fn all<T, E: Debug>(
    at_once: usize,
    operations: impl Iterator<Item: IntoFuture<Output = Result<T, E>>>,
) -> Vec<T> {
    stream::iter(operations).map(IntoFuture::into_future).buffer_unordered(at_once).try_collect().await.unwrap()
}

pub(crate) fn name(number: u64) -> Name<u64> {
    Name::parse(format!("{number}/name")).unwrap()
}

/// The nodes of one run, and its measurement.
pub(crate) struct Run {
    pub(crate) nodes: Vec<Node>,
    pub(crate) directory: TempDir,
    pub(crate) size: u64,
    start: (Instant, usize),
    /// The time, and the bytes that the work has left on the heap.
    cost: (Duration, usize),
}

impl Run {
    async fn new(size: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cookie = Cookie::load_or_generate(directory.path().join("cluster.cookie")).unwrap();
        let builder = |name| {
            let votes = directory.path().join(name);
            std::fs::create_dir(&votes).unwrap();
            Node::member(format!("{name}@127.0.0.1:0"), cookie.clone()).vote_dir(votes)
        };
        let mut nodes = vec![builder("a").start().await.unwrap()];
        for name in ["b", "c"] {
            nodes.push(builder(name).join(nodes[0].name()).start().await.unwrap());
        }
        for node in &nodes {
            node.ready().await.unwrap();
            node.membership().wait_for_alive(3).await.unwrap();
        }
        Self { nodes, directory, size, start: (Instant::now(), HEAP.allocated()), cost: Default::default() }
    }

    /// Leaves the preparation so far out of the measurement.
    pub(crate) fn begin(&mut self) {
        self.start = (Instant::now(), HEAP.allocated());
    }

    /// Ends the measurement. The time includes dropping the results.
    pub(crate) fn end(&mut self, results: impl Any) {
        let bytes = HEAP.allocated().saturating_sub(self.start.1);
        drop(results);
        self.cost = (self.start.0.elapsed(), bytes);
    }

    pub(crate) fn each<T>(&self, work: impl FnMut(u64) -> T) -> Vec<T> {
        (0..self.size).map(work).collect()
    }

    pub(crate) fn mailboxes(&self) -> Vec<Mailbox<u64>> {
        self.each(|_| self.nodes[0].mailbox())
    }

    pub(crate) async fn register(&self, at_once: usize) -> Vec<Mailbox<u64>> {
        let mailboxes = self.mailboxes();
        let registry = self.nodes[0].registry();
        all(at_once, (0..).zip(&mailboxes).map(|(number, mailbox)| registry.register(name(number), mailbox))).await;
        mailboxes
    }

    pub(crate) async fn file(&self) -> SqliteStore {
        SqliteStore::open(self.directory.path().join("store.db")).await.unwrap()
    }

    pub(crate) async fn tool(&mut self, arguments: Vec<String>) {
        let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_distribute")));
        command
            .current_dir(&self.directory)
            .args(["--node", self.nodes[0].name().as_str()])
            .args(arguments)
            .stdout(Stdio::null());
        self.begin();
        assert!(tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap().success());
        self.end(());
    }
}

pub(crate) async fn row(name: &str, size: u64, work: impl AsyncFn(&mut Run)) {
    let selected: Vec<_> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    if !selected.is_empty() && !selected.iter().any(|part| name.contains(part)) {
        return;
    }
    let mut medians = Vec::new();
    for size in [size, 10 * size] {
        let mut costs = Vec::new();
        for _ in 0..RUNS {
            let mut run = Run::new(size).await;
            work(&mut run).await;
            costs.push(run.cost);
            join_all(run.nodes.iter().map(|node| node.shutdown().into_future())).await;
        }
        costs.sort_unstable();
        medians.push(costs[RUNS / 2]);
    }
    let each =
        |(time, bytes): (Duration, usize), size: u64| format!("{:.1?}, {} B", time / size as u32, bytes as u64 / size);
    let factor = medians[1].0.div_duration_f64(medians[0].0);
    println!("| {name} | {size} | {} | {} | {factor:.0} |", each(medians[0], size), each(medians[1], 10 * size));
}
