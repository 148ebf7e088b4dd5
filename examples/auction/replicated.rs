//! The auction site on a replicated store. `cargo run --bin replicated-auction --features replicated-auction` starts three processes with a file each, and
//! prints their addresses. With the arguments `salvage FILE TARGET`, it only copies the file of a voter.
//!
//! Environment variables:
//!
//! - `DISTRIBUTE_NODE_NAME` or `DISTRIBUTE_NODE_FILE`: runs only this node until SIGTERM, with the settings of `Node::from_env`.
//! - `DISTRIBUTE_VOTERS`: names, separated by commas. The default has `a`, `b` and `c` on the ports 4371 to 4373 of 127.0.0.1.
//! - `FIRST_START`: `true` lets the node create an empty store.
//! - `HTTP_ADDRESS`: the default is `127.0.0.1:8081`. Further processes take the next ports, unless the port is 0.
//! - `STORE_FILE`: by default, it and the cookie are created below `DATA_DIR`, which is `replicated-auction-data`.

mod auction;
mod http;
#[path = "../gateway/src/settings.rs"]
mod settings;
#[path = "../common/stop.rs"]
mod stop;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};

use axum::BoxError;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get};
use clap::Parser;
use distribute::node::stop_signal;
use distribute::{Node, NodeName};
use distribute_entities::{Entities, ReplicatedStore};
use futures_util::FutureExt;
use tokio::net::TcpListener;
use tokio::process::Command;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

const LOCAL_VOTERS: [&str; 3] = ["a@127.0.0.1:4371", "b@127.0.0.1:4372", "c@127.0.0.1:4373"];

/// Runs the auction on a replicated store. The settings are environment variables
#[derive(Parser)]
struct Options {
    /// Also stops at the end of the input
    #[arg(long = "child", hide = true)]
    is_child: bool,
    #[command(subcommand)]
    task: Option<Task>,
}

#[derive(clap::Subcommand)]
enum Task {
    /// Only copies the file of a voter
    Salvage { file: PathBuf, target: PathBuf },
}

struct Site {
    voters: Vec<NodeName>,
    data: PathBuf,
    address: SocketAddr,
}

#[tokio::main]
async fn main() -> ExitCode {
    // openraft also reports each failed request, which the health of the node sums up.
    let filter = Targets::new().with_default(LevelFilter::WARN).with_target("openraft", LevelFilter::OFF);
    tracing_subscriber::registry()
        .with(tracing_subscriber::fmt::layer().with_writer(std::io::stderr))
        .with(filter)
        .init();
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("error: {}", settings::explain(&*error));
    ExitCode::FAILURE
}

async fn run() -> Result<(), BoxError> {
    let options = Options::parse();
    if let Some(Task::Salvage { file, target }) = options.task {
        println!("{:?}", ReplicatedStore::salvage(file, target).await?);
        return Ok(());
    }
    let mut voters = settings::list("DISTRIBUTE_VOTERS", NodeName::parse)?;
    if voters.is_empty() {
        voters = LOCAL_VOTERS.into_iter().map(NodeName::parse).collect::<Result<_, _>>()?;
    }
    let data = settings::path("DATA_DIR")?.unwrap_or_else(|| "replicated-auction-data".into());
    let site = Site { voters, data, address: settings::value("HTTP_ADDRESS", "127.0.0.1:8081")? };
    if settings::has_node() { serve(&site, options.is_child).await } else { start_voters(&site).await }
}

async fn serve(site: &Site, is_child: bool) -> Result<(), BoxError> {
    let mut stop = stop_signal()?.boxed();
    let listener = TcpListener::bind(site.address).await.map_err(|error| settings::invalid("HTTP_ADDRESS", &error))?;
    let is_first_start = settings::value("FIRST_START", "false")?;
    let mut builder = settings::node(|| Ok(directory(site.data.clone())?.join("cookie")))?;
    for voter in &site.voters {
        builder = builder.join(voter);
    }
    let node = builder.bootstrap_expect(site.voters.len() / 2 + 1).start().await?;
    let name = node.name();
    let path = match settings::path("STORE_FILE")? {
        Some(path) => path,
        None => directory(site.data.join(name.local()))?.join("auctions.db"),
    };

    let start = async {
        let store = match is_first_start {
            true => ReplicatedStore::open(&node, path, &site.voters).await?,
            false => ReplicatedStore::open_existing(&node, path, &site.voters).await?,
        };
        Entities::<auction::Auction>::new(&node).host(store.clone()).show_state().wait_for_store().await?;
        Ok::<_, BoxError>(store)
    };
    if is_child {
        stop = futures_util::future::select(stop, stop::end_of_input().boxed()).map(drop).boxed();
    }
    tokio::select! {
        store = start => {
            let router = http::router(&node, store?).route("/readyz", readiness(node.clone()));
            println!("{name} serves http://{} in process {}", listener.local_addr()?, std::process::id());
            let stop = futures_util::future::select(stop, node.stopped().boxed()).map(drop);
            distribute_http::serve(listener, router, stop).await;
        }
        () = &mut stop => {}
    }
    node.shutdown().await; // hands over the auctions and the leadership of the store
    Ok(node.stopped().await?)
}

fn readiness(node: Node) -> MethodRouter {
    get(async move || if node.is_serving() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE })
}

fn directory(path: PathBuf) -> Result<PathBuf, String> {
    std::fs::create_dir_all(&path).map_err(|error| settings::invalid("DATA_DIR", &error))?;
    Ok(path)
}

async fn start_voters(site: &Site) -> Result<(), BoxError> {
    let stop = stop_signal()?;
    let is_first_start: bool = settings::value("FIRST_START", if site.data.exists() { "false" } else { "true" })?;
    let mut address = site.address;
    let mut children = Vec::new();
    for name in &site.voters {
        let mut command = Command::new(std::env::current_exe()?);
        command.env("DISTRIBUTE_NODE_NAME", name.as_str()).env("HTTP_ADDRESS", address.to_string());
        command.env("FIRST_START", is_first_start.to_string());
        children.push(command.arg("--child").stdin(Stdio::piped()).spawn()?);
        if address.port() != 0 {
            address.set_port(address.port().saturating_add(1));
        }
    }
    stop.await;
    // They stop together, because the last one could save nothing without a quorum.
    children.iter_mut().for_each(|child| drop(child.stdin.take()));
    for mut child in children {
        child.wait().await?;
    }
    Ok(())
}
