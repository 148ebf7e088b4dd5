//! Measures messages, calls and streams between two nodes, through the public API.
//!
//! ```text
//! cargo run --release --bin bench
//!     between two processes on loopback
//!
//! cargo run --release --bin bench -- --name bench@10.0.0.1 --cookie-file cluster.cookie --wait
//! cargo run --release --bin bench -- --name bench@10.0.0.2 --cookie-file cluster.cookie --join 10.0.0.1 --peer bench@10.0.0.1
//!     between two hosts
//! ```

#[path = "../common/mod.rs"]
mod common;
mod counts;
mod loads;
mod report;
mod run;
#[path = "../common/stop.rs"]
mod stop;
mod waiting;

use std::process::{ExitCode, Stdio};
use std::time::Duration;

use clap::Parser;
use common::{NodeOptions, Result, say};
use distribute::node::NodeBuilder;
use distribute::{Cookie, Node};
use tokio::process::Command;
use tracing_subscriber::filter::{FilterExt, filter_fn};
use tracing_subscriber::prelude::*;

/// Measures messages, calls and streams. A run fills the link for 25 seconds or more, and slows down all other traffic.
/// Without the options of a node, it uses two processes on loopback. Each side joins as a client, and two sides need no
/// other node. A name must begin with `bench`, so that it displaces no other node
#[derive(Parser)]
struct Options {
    /// Waits for any number of runs, one at a time, until Ctrl-C
    #[arg(long = "wait")]
    is_waiting: bool,
    /// Measures the path to that waiting node. The part before the @ is enough if it is unique
    #[arg(long, value_name = "NODE")]
    peer: Option<String>,
    /// Duration of each row after its warm-up, up to 60. The default is 2, or 25 round trips
    #[arg(long = "seconds", value_name = "N", value_parser = duration)]
    duration: Option<Duration>,
    /// Prints JSON instead of the table
    #[arg(long = "json")]
    is_json: bool,
    /// Runs the second process on loopback
    #[arg(long = "child", hide = true)]
    is_child: bool,
    #[command(flatten)]
    options: Option<NodeOptions>,
}

const PREFIX: &str = "bench";

/// A cancelled load may still fill a slow link, and its delivery is not worth waiting for.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> ExitCode {
    common::exit_code(run().await)
}

async fn run() -> Result<()> {
    let Options { is_waiting, peer, duration, is_json, is_child, options } = Options::parse();
    if is_child {
        return wait_as_child().await;
    }
    start_logs()?;
    let report = match (options, is_waiting, peer) {
        (None, false, None) => measure_loopback(duration).await?,
        (Some(options), false, Some(peer)) => measure(start(options.builder()?).await?, &peer, duration).await?,
        (Some(options), true, None) => return wait(start(options.builder()?).await?).await,
        _ => return Err("each host needs --name or --node-file, and either --wait or --peer; see --help".into()),
    };
    say!("{}", if is_json { serde_json::to_string_pretty(&report)? } else { report.to_string() });
    Ok(())
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.1..=60.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("expected a number from 0.1 to 60")
}

/// Shows warnings, and the library's hint at a small socket buffer, which has a lower level.
fn start_logs() -> Result<()> {
    let is_about_buffer =
        filter_fn(|event| event.target() == "distribute::node" && event.fields().field("requested").is_some());
    let filter = common::log_filter("warn")?.or(is_about_buffer);
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    tracing_subscriber::registry().with(log.with_filter(filter)).init();
    Ok(())
}

async fn start(builder: NodeBuilder) -> Result<Node> {
    if let Some(name) = builder.node_name().filter(|name| !name.local().starts_with(PREFIX)) {
        let own = format!("{PREFIX}-{}", name.as_str().rsplit_once(':').unwrap_or_default().0);
        return Err(format!(
            "{name} may be the name of a running node, so this side needs one that begins with `{PREFIX}`. With a cookie, \
             add `--name {own}:PORT` with a free port. With certificates, write a node file for that name with `distribute node new`"
        )
        .into());
    }
    Ok(builder.client().configure(|config| config.max_message_size = 2 * loads::LARGE).start().await?)
}

async fn wait(node: Node) -> Result<()> {
    let running = node.run_until_signal();
    waiting::serve(&node, |line| say!("{line}")).await?;
    say!("node {}", node.name());
    let name = node.name();
    let is_alone = node.join_report().await.connected().next().is_none();
    let join = if is_alone { format!(" No seed has responded, so add --join {name}") } else { String::new() };
    say!("Waiting for runs with --peer {name}.{join}");
    Ok(running.await?)
}

async fn measure(node: Node, peer: &str, duration: Option<Duration>) -> Result<report::Report> {
    let stopped = distribute::node::stop_signal()?;
    let report = tokio::select! {
        report = run::run(&node, peer, duration) => report,
        () = stopped => Err("the run was interrupted".into()),
    };
    node.shutdown().timeout(SHUTDOWN_TIMEOUT).await;
    report
}

async fn measure_loopback(duration: Option<Duration>) -> Result<report::Report> {
    let cookie = Cookie::generate();
    let node = start(Node::member("bench@127.0.0.1:0", cookie.clone())).await?;
    let settings = [
        ("DISTRIBUTE_NODE_NAME", "bench-far@127.0.0.1:0"),
        ("DISTRIBUTE_SEEDS", node.name().as_str()),
        ("DISTRIBUTE_COOKIE", &cookie.reveal()),
    ];
    let mut command = Command::new(std::env::current_exe()?);
    // The variables of a real node must not lead the child into its cluster.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("DISTRIBUTE_")) {
        command.env_remove(name);
    }
    let _child = command.arg("--child").envs(settings).stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
    measure(node.clone(), "bench-far", duration).await
}

async fn wait_as_child() -> Result<()> {
    let node = start(Node::from_env()?).await?;
    waiting::serve(&node, |_| {}).await?;
    stop::end_of_input().await;
    Ok(())
}
