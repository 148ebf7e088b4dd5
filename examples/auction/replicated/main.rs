//! The auction site on a replicated store. `cargo run -p replicated-auction` starts three processes with a file each, and
//! prints their addresses. The README of the auction explains the code.

#[path = "../src/auction.rs"]
mod auction;
#[path = "../src/http.rs"]
mod http;
#[path = "../../common/stop.rs"]
mod stop;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};

use axum::BoxError;
use distribute::{Cookie, Node, NodeName};
use distribute_entities::{Entities, ReplicatedStore};
use futures_util::FutureExt;
use tokio::net::TcpListener;
use tokio::process::Command;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

const VOTERS: &str = "a@127.0.0.1:4371,b@127.0.0.1:4372,c@127.0.0.1:4373";

const HELP: &str = "options:
  --data DIRECTORY  place of the cookie, and of a directory for each voter; default replicated-auction-data
  --port PORT       first port for HTTP on 127.0.0.1, or 0 for any; default 8081
  --voters NAMES    separated by commas; default a, b and c on the ports 4371 to 4373 of 127.0.0.1
  --name NAME       runs one node until SIGTERM or the end of its input
  --first-start     lets that node create an empty store";

struct Options {
    data: PathBuf,
    port: u16,
    voters: String,
    name: Option<NodeName>,
    is_first_start: bool,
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
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), BoxError> {
    let mut arguments = pico_args::Arguments::from_env();
    if arguments.contains("--help") {
        println!("{HELP}");
        return Ok(());
    }
    let options = Options {
        data: arguments.opt_value_from_str("--data")?.unwrap_or_else(|| "replicated-auction-data".into()),
        port: arguments.opt_value_from_str("--port")?.unwrap_or(8081),
        voters: arguments.opt_value_from_str("--voters")?.unwrap_or_else(|| VOTERS.to_owned()),
        name: arguments.opt_value_from_str("--name")?,
        is_first_start: arguments.contains("--first-start"),
    };
    if let Some(unknown) = arguments.finish().first() {
        return Err(format!("unknown argument {unknown:?}\n{HELP}").into());
    }
    match &options.name {
        Some(name) => serve(name, &options).await,
        None => start_voters(&options).await,
    }
}

async fn serve(name: &NodeName, options: &Options) -> Result<(), BoxError> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await;
    let listener = listener.map_err(|error| format!("cannot listen on port {}: {error}", options.port))?;
    let directory = options.data.join(name.local());
    std::fs::create_dir_all(&directory)?;
    let voters = Vec::from_iter(options.voters.split(','));
    let cookie = Cookie::load_or_generate(options.data.join("cookie"))?;
    let mut builder = Node::member(name, cookie).bootstrap_expect(voters.len() / 2 + 1);
    for voter in &voters {
        builder = builder.join(*voter);
    }
    let node = builder.start().await?;

    let start = async {
        let path = directory.join("auctions.db");
        let store = match options.is_first_start {
            true => ReplicatedStore::open(&node, path, voters).await?,
            false => ReplicatedStore::open_existing(&node, path, voters).await?,
        };
        Entities::<auction::Auction>::new(&node).host(store.clone()).show_state().wait_for_store().await?;
        Ok::<_, BoxError>(store)
    };
    let mut stop = futures_util::future::select(stop::signal()?.boxed(), stop::end_of_input().boxed());
    tokio::select! {
        store = start => {
            let router = http::router(&node, store?);
            println!("{name} serves http://{} in process {}", listener.local_addr()?, std::process::id());
            distribute_http::serve(listener, router, stop).await;
        }
        _ = &mut stop => {}
    }
    node.shutdown().await; // hands over the auctions and the leadership of the store
    Ok(())
}

async fn start_voters(options: &Options) -> Result<(), BoxError> {
    let stop = stop::signal()?;
    let is_first_start = !options.data.exists();
    let mut children = Vec::new();
    for (name, number) in options.voters.split(',').zip(0..) {
        let port = if options.port == 0 { 0 } else { options.port.saturating_add(number) };
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--name", name, "--voters", &options.voters, "--port", &port.to_string()]);
        command.arg("--data").arg(&options.data).args(is_first_start.then_some("--first-start"));
        children.push(command.stdin(Stdio::piped()).spawn()?);
    }
    stop.await;
    // They stop together, because the last one could save nothing without a quorum.
    children.iter_mut().for_each(|child| drop(child.stdin.take()));
    for mut child in children {
        child.wait().await?;
    }
    Ok(())
}
