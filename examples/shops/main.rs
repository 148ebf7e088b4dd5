//! A chain of shops. `cargo run --bin shops --features shops` starts three backends and five tills, and prints the address of a page.
//! The README of this example explains the code.

#[cfg(test)]
extern crate strict_tokio as tokio;

mod backend;
#[cfg(test)]
#[path = "../../tests/shops.rs"]
mod chain;
mod http;
mod launcher;
#[path = "../common/options.rs"]
mod node_options;
mod options;
mod protocol;
mod state;
#[path = "../common/stop.rs"]
mod stop;
mod till;

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use distribute::guest::GuestCredential;
use distribute::node::{NodeBuilder, stop_signal};
use distribute::{Cookie, Node};
use distribute_entities::{Queues, RemoteStore, SqliteStore};
use distribute_http::{serve, webhook};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tracing_subscriber::filter::LevelFilter;

use crate::options::{BackendOptions, Options, Role};
use crate::protocol::{Item, SALES, ShopId};
use crate::till::RegisterClient;

type Error = Box<dyn std::error::Error + Send + Sync>;

const CREDENTIAL: &str = "till.guest";
const GUEST_COOKIE: &str = "guests.cookie";

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_max_level(LevelFilter::WARN)
        .log_internal_errors(false)
        .init();
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("error: {}", explain(&*error));
    ExitCode::FAILURE
}

async fn run() -> Result<(), Error> {
    let options = Options::parse();
    std::fs::create_dir_all(&options.data)?;
    match &options.role {
        None => launcher::run(&options).await,
        Some(Role::Backend(backend)) => run_backend(backend, &options).await,
        Some(Role::Till { gates }) => run_till(gates, &options).await,
        Some(Role::Issue { shop }) => issue(shop, &options.data).map(|file| println!("wrote {}", file.display())),
    }
}

/// Reserves a directory until the file is dropped. A second till would take over the outbox of the first.
fn lock(data: &Path) -> Result<File, Error> {
    let file = File::create(data.join("lock"))?;
    file.try_lock().map_err(|error| format!("another process may use {}: {error}", data.display()))?;
    Ok(file)
}

fn issue(shop: &ShopId, data: &Path) -> Result<PathBuf, Error> {
    let credential = backend::issue(shop, &Cookie::load_or_generate(data.join(GUEST_COOKIE))?)?;
    let directory = data.join(shop.to_string());
    std::fs::create_dir_all(&directory)?;
    let file = directory.join(CREDENTIAL);
    credential.save(&file)?;
    Ok(file)
}

async fn run_backend(BackendOptions { node, gate, store }: &BackendOptions, options: &Options) -> Result<(), Error> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await;
    let listener = listener.map_err(|error| format!("cannot listen on port {}: {error}", options.port))?;
    // A later backend needs copies of the first one's cookies.
    let is_first = node.is_first();
    let cookie = if is_first { Cookie::load_or_generate } else { Cookie::load };
    let node = node.clone().or_cookie_file(&options.data.join("cluster.cookie")).builder()?.start().await?;
    let gate = node.gate(gate, cookie(options.data.join(GUEST_COOKIE))?).inspection().closed().start().await?;
    if !is_first && !options.is_child {
        eprintln!("joining the cluster");
    }
    let mut tasks = match store {
        Some(server) => backend::start(gate.clone(), RemoteStore::new(&node, server)).await?,
        None => {
            let store = SqliteStore::open(options.data.join("shops.db")).await?;
            RemoteStore::serve(&node, store.clone()).await?;
            backend::start(gate.clone(), store).await?
        }
    };
    if let Some(url) = &options.webhook {
        let token = std::env::var("WEBHOOK_TOKEN").map_err(|_| "--webhook needs the variable WEBHOOK_TOKEN")?;
        let worker = Queues::new(&node).consumer(SALES, "books").attempts(None).run(webhook(url, &token)?);
        tasks.spawn(async { Ok(worker.await?) });
    }
    let started = format!("{} with {} serves http://{}", node.name(), gate.node().name(), listener.local_addr()?);
    let mut result = Ok(());
    let stop = async { result = wait_for_stop(&mut tasks, &started, options).await };
    serve(listener, http::router(node.clone()), stop).await;
    node.shutdown().await;
    result
}

async fn run_till(gates: &[String], options: &Options) -> Result<(), Error> {
    let credential = GuestCredential::load(options.data.join(CREDENTIAL))?;
    let _lock = lock(&options.data)?;
    let node = gates.iter().fold(Node::guest(credential.clone()), NodeBuilder::join).start().await?;
    let store = SqliteStore::open(options.data.join("outbox.db")).await?;
    let mut till = till::start(&node, store, options.data.join("prices.json"), credential.issued()).await?;
    till.tasks.spawn(simulate_customers(till.register));
    let started = format!("{} sells", ShopId { till: node.name().clone() });
    let result = wait_for_stop(&mut till.tasks, &started, options).await;
    node.shutdown().await;
    result
}

async fn simulate_customers(register: RegisterClient) -> Result<(), Error> {
    loop {
        tokio::time::sleep(Duration::from_millis(fastrand::u64(1000..4000))).await;
        let item = Item::ALL[fastrand::usize(..Item::ALL.len())];
        match register.sell(item, fastrand::u16(1..4)).await {
            Ok(Ok(_)) => {}
            Ok(Err(reason)) => eprintln!("cannot sell: {reason}"),
            Err(error) => eprintln!("the register has not responded: {error}"),
        }
    }
}

async fn wait_for_stop(tasks: &mut JoinSet<Result<(), Error>>, started: &str, options: &Options) -> Result<(), Error> {
    let signal = stop_signal()?;
    println!("{started}");
    tokio::select! {
        () = signal => Ok(()),
        () = stop::end_of_input(), if options.is_child => Ok(()),
        Some(result) = tasks.join_next() => result?,
    }
}

/// Returns the text of an error with all its causes.
fn explain(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {}", explain(cause)))
}
