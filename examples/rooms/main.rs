//! Chat rooms as entities: they survive deployments and crashes of their hosts.
//!
//! Without `--name`, the example starts three hosts as processes, and posts messages to their rooms. It restarts the
//! hosts one by one, kills one, and compares the acknowledged messages with the stored ones. `--help` lists the options.
//!
//! On three machines, with a database that exists:
//!
//! ```text
//! cargo run --bin rooms --features rooms -- --name a@10.0.0.1 --cookie-file cluster.cookie --postgres URL
//! cargo run --bin rooms --features rooms -- --name b@10.0.0.2 --cookie-file cluster.cookie --join a@10.0.0.1 --postgres URL
//! cargo run --bin rooms --features rooms -- --name c@10.0.0.3 --cookie-file cluster.cookie --join a@10.0.0.1 --post 60
//! ```
//!
//! Restart or kill a host while the third node posts. A host stops when its input ends. Without a database server, start
//! one more node with `--serve FILE`, and give the hosts `--remote` with its name.

#[path = "../common/mod.rs"]
mod common;
mod demo;
mod posters;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use distribute::node::stop_signal;
use distribute::{Message, Node, NodeName};
use distribute_entities::{Entities, PostgresStore, RemoteStore, SqliteStore, entity};
use serde::{Deserialize, Serialize};
use tracing_subscriber::prelude::*;

use crate::common::{NodeOptions, Result, say};
use crate::posters::Posters;

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "chat.room")]
struct Room {
    lines: Vec<String>,
}

#[entity]
impl Room {
    /// Returns after the line is stored.
    fn post(&mut self, line: String) {
        self.lines.push(line);
    }

    #[idempotent]
    fn lines(&self) -> Vec<String> {
        self.lines.clone()
    }
}

/// Without the options of a node, the example runs a demo on this host
#[derive(Parser)]
struct Options {
    /// Database of the rooms, such as postgres://user:password@10.0.0.9/chat. Also for the demo
    #[arg(long, value_name = "URL", group = "role")]
    postgres: Option<String>,
    /// File of the rooms, for hosts on one machine
    #[arg(long, value_name = "FILE", group = "role", requires = "NodeOptions")]
    sqlite: Option<PathBuf>,
    /// Node that serves the file of the rooms, for hosts on any machine
    #[arg(long, value_name = "NAME", group = "role", requires = "NodeOptions")]
    remote: Option<NodeName>,
    /// Hosts nothing: serves this file to the hosts
    #[arg(long, value_name = "FILE", group = "role", requires = "NodeOptions")]
    serve: Option<PathBuf>,
    /// Hosts nothing: posts messages for this time, and compares them with the stored ones
    #[arg(long, value_name = "SECONDS", group = "role", requires = "NodeOptions")]
    post: Option<u32>,
    #[command(flatten)]
    node: Option<NodeOptions>,
}

#[tokio::main]
async fn main() -> ExitCode {
    common::exit_code(run().await)
}

async fn run() -> Result<()> {
    let Options { postgres, sqlite, remote, serve, post, node } = Options::parse();
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(log).with(common::log_filter("error,distribute::entities=warn")?).init();
    let Some(options) = node else { return demo::run(postgres).await };
    let hosts = [postgres.map(Role::Postgres), sqlite.map(Role::Sqlite), remote.map(Role::Remote)];
    let Some(role) = &hosts.into_iter().chain([serve.map(Role::Serve), post.map(Role::Post)]).flatten().next() else {
        return Err("a node needs one of --postgres, --sqlite, --remote, --serve and --post; see --help".into());
    };

    let signal = stop_signal()?;
    let node = options.builder()?.start().await?;
    say!("node {}", node.name());
    let done = tokio::select! {
        done = play(&node, role) => done,
        () = signal => Ok(()),
    };
    node.shutdown().await; // moves the rooms to the other hosts
    done
}

enum Role {
    Postgres(String),
    Sqlite(PathBuf),
    Remote(NodeName),
    Serve(PathBuf),
    Post(u32),
}

async fn play(node: &Node, role: &Role) -> Result<()> {
    node.ready().await?;
    let rooms = Entities::<Room>::new(node);
    match role {
        Role::Postgres(url) => rooms.host(PostgresStore::connect_lazy(url)?).wait_for_store().await?,
        Role::Sqlite(file) => rooms.host(SqliteStore::open(file).await?).await?,
        Role::Remote(server) => rooms.host(RemoteStore::new(node, server)).wait_for_store().await?,
        Role::Serve(file) => drop(RemoteStore::serve(node, SqliteStore::open(file).await?).await?),
        Role::Post(seconds) => {
            let posters = Posters::start(node);
            tokio::time::sleep(Duration::from_secs((*seconds).into())).await;
            return posters.compare().await;
        }
    }
    say!("ready; end the input or press Ctrl-C to stop");
    let mut input = common::input();
    while input.recv().await.is_some() {}
    Ok(())
}
