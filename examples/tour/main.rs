//! Tour of the library: a coordinator and three replicas, each in its own process, on this machine.
//!
//! ```text
//! cargo run -p tour -- FILE
//! ```
//!
//! Each part shows one feature, with the code of both sides, and checks its result:
//!
//! | file | content |
//! |---|---|
//! | `service.rs` | calls to a service on all replicas, one of which is killed |
//! | `crash.rs` | detection of that failure, and a monitor |
//! | `messages.rs` | mailboxes that count the words of FILE |
//! | `group.rs` | broadcasts and a gather |
//! | `names.rs` | names with one owner in the cluster |
//! | `leader.rs` | elections and fencing tokens |
//! | `outsider.rs` | a node with another cookie |
//! | `rates.rs` | measurements, only with `--release` |
//!
//! `cluster.rs` starts the nodes. Without FILE, the tour counts the words of README.md. Set `RUST_LOG=distribute=debug` to
//! see the logs of the nodes.

/// Prints a line and ignores a closed standard output.
macro_rules! say {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($text)*);
    }};
}

mod cluster;
mod crash;
mod group;
mod leader;
mod messages;
mod names;
mod output;
mod outsider;
mod process;
mod rates;
mod service;
mod words;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::cluster::Cluster;
use crate::output::{explain, heading};

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

const USAGE: &str =
    "usage: tour [FILE]    counts the words of FILE, by default README.md, in a cluster on this machine";

/// Time limit for every wait of the tour. It is reached only if something is wrong.
const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::main]
async fn main() -> ExitCode {
    let filter: Targets = std::env::var("RUST_LOG").unwrap_or_default().parse().unwrap_or_else(|error| {
        eprintln!("RUST_LOG is ignored: {error}");
        Targets::default()
    });
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(log.with_filter(filter)).init();
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let role: Vec<_> = arguments.iter().map(|argument| argument.to_str().unwrap_or_default()).collect();
    let outcome = match *role {
        // The tour starts its other processes with these arguments.
        ["--counter", name, cookie, join] => replica(name, cookie, join).await,
        ["--outsider", coordinator] => outsider::run(coordinator).await,
        ["--help" | "-h"] => {
            say!("{USAGE}");
            Ok(())
        }
        [] | [_] => {
            let path = arguments.first().map_or_else(words::default_file, PathBuf::from);
            match words::read(&path) {
                Ok(words) => tour(&path, &words).await,
                Err(error) => {
                    eprintln!("tour: cannot read {}: {error}", path.display());
                    return ExitCode::from(2);
                }
            }
        }
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tour: {}", explain(&*error));
            ExitCode::FAILURE
        }
    }
}

/// Runs the coordinator.
async fn tour(path: &Path, words: &[String]) -> Result<()> {
    heading("A cluster of four processes, encrypted by QUIC with TLS 1.3");
    let mut cluster = Cluster::start().await?;
    names::serve(&cluster.node)?;
    group::join(&cluster.node)?;

    heading("A service on three replicas, one of which is killed under load");
    service::survive_crash(&mut cluster).await?;

    heading("Messages and broadcasts");
    say!("The replicas count the words of {}.", path.display());
    let messages_per_second = messages::count(&cluster, words).await?;
    group::broadcast(&cluster.node, words).await?;

    heading("Names");
    names::contest(&cluster).await?;
    let registration = names::register_and_drop(&cluster.node).await?;

    heading("Leaders are frozen and killed");
    leader::fail_leaders(&mut cluster).await?;

    heading("An outsider with another cookie");
    outsider::reject(&cluster.node).await?;

    heading("Rates");
    if cfg!(debug_assertions) {
        say!("A debug build is many times slower. To measure: cargo run --release -p tour");
    } else {
        rates::measure(&cluster, messages_per_second, registration).await?;
    }

    cluster.stop().await?;
    say!("\nThe replicas have left gracefully, and all checks have passed.");
    Ok(())
}

/// Runs a replica until its standard input ends, which happens at the latest when its parent process dies.
async fn replica(name: &str, cookie_file: &str, coordinator: &str) -> Result<()> {
    let node = cluster::join(name, Path::new(cookie_file), coordinator).await?;
    service::serve(&node).await?;
    crash::serve(&node)?;
    names::serve(&node)?;
    group::join(&node)?;
    leader::serve(&node, coordinator.parse()?)?;
    // This comes last, because the coordinator continues when the mailbox has its name.
    messages::serve(&node).await?;
    process::parent_is_done().await;
    node.shutdown().await;
    Ok(())
}

/// Fails if a wait takes longer than [`TIMEOUT`].
async fn within<T>(what: &str, wait: impl IntoFuture<Output = T>) -> Result<T> {
    match tokio::time::timeout(TIMEOUT, wait).await {
        Ok(output) => Ok(output),
        Err(_) => Err(format!("{what} took longer than {TIMEOUT:?}").into()),
    }
}
