//! A counter that exists once in the cluster: a named actor, which another node starts when the counter's node dies.
//!
//! ```text
//! cargo run --bin counter
//!     starts three nodes; the counter panics and restarts, then its process is killed and another node takes over
//!
//! cargo run --bin counter -- --name one@10.0.0.1 --cookie-file cluster.cookie
//! cargo run --bin counter -- --name two@10.0.0.2 --cookie-file cluster.cookie --join one@10.0.0.1
//!     on two hosts: type `add NUMBER`, `get`, or `fail`
//! ```
//!
//! The sum is kept in memory, and is lost with the process. During a partition, each side of the cluster may have a
//! counter, because names are unique only among nodes that can reach each other.

use std::process::ExitCode;
use std::time::Duration;

use distribute::error::RegistryError;
use distribute::node::NodeBuilder;
use distribute::{Name, Node, Restart};

use crate::common::{Result, explain, say};

mod common;
#[path = "counter/demo.rs"]
mod demo;

const COUNTER: Name<CounterMessage> = Name::new("counter");

#[derive(Default)]
struct Counter {
    sum: i64,
}

#[distribute::actor]
impl Counter {
    /// Adds a number and returns the sum.
    fn add(&mut self, number: i64) -> i64 {
        self.sum = self.sum.wrapping_add(number);
        self.sum
    }

    fn fail(&self) {
        panic!("failure on request");
    }
}

/// Keeps a counter running in the cluster: starts one here unless another node has it.
async fn keep_running(node: &Node) -> Result<()> {
    loop {
        match node.spawn(Counter::default()).named(COUNTER).restart(Restart::on_panic(), Counter::default).await {
            Ok(counter) => {
                say!("* the counter is here");
                say!("* the counter has ended: {}", counter.wait().await);
            }
            Err(RegistryError::Taken { owner, .. }) => {
                say!("* the counter is on {}", owner.node().name());
                say!("* the counter is down: {:?}", node.monitor_until_dead(owner).await.reason);
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Sends a command to the counter, on any node, and returns the sum.
async fn execute(node: &Node, line: &str) -> Result<i64> {
    // The counter may be moving to another node.
    node.registry().wait_for(COUNTER).timeout(Duration::from_secs(5)).await?;
    let counter = CounterClient::new(node, COUNTER);
    match line.split_once(' ').unwrap_or((line, "")) {
        ("add", number) => return Ok(counter.add(number.parse()?).await?),
        ("fail", _) => counter.fail().cast().await?,
        ("get", _) => {}
        _ => return Err("type `add NUMBER`, `get` or `fail`".into()),
    }
    Ok(counter.add(0).await?)
}

async fn prompt(node: &Node) {
    let mut input = common::input();
    while let Some(line) = input.recv().await {
        match execute(node, &line).await {
            Ok(sum) => say!("sum {sum}"),
            Err(error) => say!("error: {}", explain(&*error)),
        }
    }
}

async fn run(builder: NodeBuilder, (): ()) -> Result<()> {
    let node = builder.start().await?;
    say!("node {}", node.name());
    node.ready().await?;
    tokio::select! {
        result = keep_running(&node) => result?,
        () = prompt(&node) => node.shutdown().await,
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    common::main(run, demo::run).await
}
