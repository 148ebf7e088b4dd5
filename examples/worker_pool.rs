//! A pool of workers on several nodes. Each job goes to a worker with few jobs, and is retried if that worker dies.
//!
//! ```text
//! cargo run --bin worker_pool
//!     three nodes with two workers each, in separate processes, share 60 jobs; one node is killed while it works
//!
//! cargo run --bin worker_pool -- --name client@10.0.0.1 --cookie-file cluster.cookie --jobs 60
//! cargo run --bin worker_pool -- --name worker@10.0.0.2 --cookie-file cluster.cookie \
//!     --join client@10.0.0.1 --workers 2
//!     on two or more hosts: the client waits until there is a worker
//! ```
//!
//! Type `join` or `leave` to let a worker's node act as a cache or not, and a number to ask the cache for that key.

use std::process::ExitCode;
use std::time::Duration;

use distribute::node::NodeBuilder;
use distribute::{Group, Node, Restart};
use tokio::task::JoinSet;

use crate::common::{Result, explain, say};

#[path = "worker_pool/cache.rs"]
mod cache;
mod common;
#[path = "worker_pool/demo.rs"]
mod demo;

const WORKERS: Group<WorkerMessage> = Group::new("workers");
const MAX_PENDING_JOBS: usize = 12;

/// A worker handles one job at a time.
struct Worker;

#[distribute::actor]
impl Worker {
    async fn count_primes(&self, below: u32) -> usize {
        say!("starts job {below}");
        tokio::task::spawn_blocking(move || primes_below(below)).await.expect("no panic")
    }
}

fn primes_below(number: u32) -> usize {
    (2..number).filter(|n| (2..=n.isqrt()).all(|d| !n.is_multiple_of(d))).count()
}

/// Runs one job. The client tries other workers by itself only if the job was not sent. Counting primes twice does no
/// harm, so this function also repeats a job that a dead worker may have started.
async fn run_job(workers: WorkerClient, below: u32) -> Result<()> {
    for _ in 0..10 {
        match workers.count_primes(below).timeout(Duration::from_secs(60)).await {
            Ok(primes) => {
                say!("job {below}: {primes} primes");
                return Ok(());
            }
            Err(error) => say!("job {below} failed: {}", explain(&error)),
        }
    }
    Err(format!("job {below} failed ten times").into())
}

async fn run_jobs(node: &Node, jobs: u32) -> Result<()> {
    let mut changes = node.groups().subscribe(WORKERS);
    while node.groups().count(WORKERS) == 0 && changes.next().await.is_some() {}
    let mut pending = JoinSet::new();
    for job in 1..=jobs {
        if pending.len() == MAX_PENDING_JOBS {
            pending.join_next().await.expect("jobs are pending")??;
        }
        pending.spawn(run_job(WorkerClient::new(node, WORKERS), 1_000 * job));
    }
    pending.join_all().await.into_iter().collect()
}

async fn run(builder: NodeBuilder, Options { workers, jobs }: Options) -> Result<()> {
    let node = builder.start().await?;
    node.ready().await?;
    if let Some(size @ 1..) = workers {
        node.spawn_pool(WORKERS, size, |_index| Worker).restart(Restart::on_panic()).await?;
    }
    say!("node {}", node.name());
    let mut input = common::input();
    match jobs {
        Some(jobs) => run_jobs(&node, jobs).await?,
        None => {
            let service = cache::serve(&node).await?;
            while let Some(command) = input.recv().await {
                if let Err(error) = cache::run_command(&node, &service, command.trim()).await {
                    say!("{}", explain(&*error));
                }
            }
        }
    }
    node.shutdown().await;
    Ok(())
}

#[derive(clap::Args)]
struct Options {
    /// Number of workers on this node
    #[arg(long, value_name = "COUNT")]
    workers: Option<usize>,
    /// Number of jobs to submit
    #[arg(long, value_name = "COUNT")]
    jobs: Option<u32>,
}

#[tokio::main]
async fn main() -> ExitCode {
    common::main(run, demo::run).await
}
