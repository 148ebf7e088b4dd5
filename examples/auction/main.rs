//! An auction site with live bids. `cargo run --bin auction --features auction` starts three processes on one SQLite file, and prints their
//! addresses. The README of this example explains the code.

mod auction;
mod http;
#[path = "../common/options.rs"]
mod options;
#[path = "../common/stop.rs"]
mod stop;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};

use axum::BoxError;
use clap::Parser;
use distribute::node::stop_signal;
use distribute_entities::{Entities, SqliteStore};
use futures_util::FutureExt;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;
use tracing_subscriber::filter::LevelFilter;

use crate::options::NodeOptions;

/// Starts three nodes. With the options of a node, it runs only that one, until SIGTERM or the end of its input
#[derive(Parser)]
struct Options {
    /// Place of the store and the cookie
    #[arg(long, value_name = "DIRECTORY", default_value = "auction-data")]
    data: PathBuf,
    /// First port for HTTP on 127.0.0.1, or 0 for any
    #[arg(long, default_value_t = 8081)]
    port: u16,
    #[command(flatten)]
    node: Option<NodeOptions>,
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_max_level(LevelFilter::WARN)
        .log_internal_errors(false)
        .init();
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), BoxError> {
    let options = Options::parse();
    std::fs::create_dir_all(&options.data)?;
    match options.node.clone() {
        Some(node) => serve(node, &options).await,
        None => start_three(&options).await,
    }
}

async fn serve(node: NodeOptions, options: &Options) -> Result<(), BoxError> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await;
    let listener = listener.map_err(|error| format!("cannot listen on port {}: {error}", options.port))?;
    let store = SqliteStore::open(options.data.join("auctions.db")).await?;
    let mut stop = futures_util::future::select(stop_signal()?.boxed(), stop::end_of_input().boxed());
    let node = node.or_cookie_file(&options.data.join("cookie")).builder()?.start().await?;
    let start = async {
        node.ready().await?;
        Entities::<auction::Auction>::new(&node).host(store.clone()).show_state().await?;
        Ok::<_, BoxError>(())
    };
    tokio::select! {
        started = start => {
            started?;
            println!("{} serves http://{}", node.name(), listener.local_addr()?);
            distribute_http::serve(listener, http::router(&node, store), stop).await;
        }
        _ = &mut stop => {}
    }
    node.shutdown().await; // moves the auctions to the other hosts
    Ok(())
}

async fn start_three(options: &Options) -> Result<(), BoxError> {
    let stop = stop_signal()?;
    let mut join = Vec::new();
    let mut children = Vec::new();
    for (name, number) in ["a", "b", "c"].into_iter().zip(0..) {
        let port = if options.port == 0 { 0 } else { options.port.saturating_add(number) };
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--name", &format!("{name}@127.0.0.1:0"), "--port", &port.to_string()]);
        command.arg("--data").arg(&options.data).args(&join);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut output = BufReader::new(child.stdout.take().expect("it is a pipe")).lines();
        let line = output.next_line().await?.ok_or("a node has not started")?;
        println!("{line} in process {}", child.id().unwrap_or_default());
        join = vec!["--join".to_owned(), line.split(' ').take(1).collect()];
        children.push(child);
    }
    stop.await;
    for mut child in children {
        child.wait().await?; // also ends its input
    }
    Ok(())
}
