//! A queue on SQLite beside JetStream, and its large backlogs.
//!
//! ```text
//! cargo bench --bench queues -- [rate] [latency] [backlog] [--loopback]
//! .ci/postgres run cargo bench --bench queues -- transaction --loopback     PostgreSQL beside a long transaction
//! ```
//!
//! The host or `nats-server` is another process, behind a link with an MTU of 1500. This process has 256 senders of 100 bytes,
//! which each wait for their confirmation, and one worker. Both use TLS, and files in the temporary directory.

mod jetstream;
mod ours;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use distribute::Bytes;
use measure::figures::median;
use measure::{child, hosts, machine, nats_server};
use tempfile::TempDir;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::jetstream::JetStream;
use crate::ours::Ours;

const ROUNDS: usize = 7;
const SENDERS: u32 = 256;
const BODY: Bytes = Bytes::from_static(&[7; 100]);

/// Gets a permit for each handled message.
type Handled = Arc<Semaphore>;

/// Sends messages with the numbers below `count`.
async fn send_all<F: Future<Output = ()> + Send>(count: u32, send: impl FnOnce(u32) -> F + Clone + Send + 'static) {
    let mut senders = JoinSet::new();
    for first in 0..SENDERS.min(count) {
        let send = send.clone();
        senders.spawn(async move {
            for number in (first..count).step_by(SENDERS as usize) {
                send.clone()(number).await;
            }
        });
    }
    senders.join_all().await;
}

/// Returns the handled messages per second.
async fn rate(count: u32, handled: &Handled, sending: impl Future<Output = ()>) -> f64 {
    let started = Instant::now();
    sending.await;
    handled.acquire_many(count).await.unwrap().forget();
    f64::from(count) / started.elapsed().as_secs_f64()
}

async fn compare(program: &Path, version: &str) {
    const COUNT: u32 = 50_000;
    let directory = TempDir::new().unwrap();
    let ours = Ours::start(directory.path(), None).await;
    let handled = ours.work();
    let mut peers = vec![("its default, without a sync", COUNT, JetStream::start(program, "").await)];
    if version.split('.').nth(1).and_then(|minor| minor.parse::<u32>().ok()) >= Some(10) {
        peers.push(("`sync_interval: always`", COUNT / 10, JetStream::start(program, "sync_interval: always").await));
    } else {
        println!("{version} cannot sync each write. The queue syncs before each confirmation.");
    }
    println!("\n| JetStream with | handled per second | JetStream | ratio |\n|---|---:|---:|---:|");
    for (name, count, peer) in peers {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let own = rate(COUNT, &handled, ours.send(COUNT)).await;
            let other = rate(count, &peer.handled, peer.send(count)).await;
            rounds.push([own, other, own / other]);
        }
        let [own, other, ratio] = [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at]).collect()));
        println!("| {name} | {own:.0} | {other:.0} | {ratio:.2} |");
    }
    ours.stop().await;
}

async fn latency() {
    let directory = TempDir::new().unwrap();
    let ours = Ours::start(directory.path(), None).await;
    let handled = ours.work();
    let mut times = Vec::new();
    for _ in 0..200 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        times.push(1000.0 / rate(1, &handled, ours.send(1)).await);
    }
    times.sort_by(f64::total_cmp);
    println!("\nidle queue, from the send to the handler: p50 {:.1} ms, p99 {:.1} ms", times[100], times[197]);
    ours.stop().await;
}

/// Each phase has a new host. The last one has only the ids in its memory.
async fn backlog() {
    println!("\n| backlog | drained per second | peak memory of the host | with only its ids |\n|---:|---:|---:|---:|");
    for count in [100_000, 1_000_000, 100_000] {
        let directory = TempDir::new().unwrap();
        let filling = Ours::start(directory.path(), None).await;
        filling.send(count).await;
        filling.stop().await;

        let draining = Ours::start(directory.path(), None).await;
        let rate = rate(count, &draining.work(), async {}).await;
        let peak = draining.stop().await;
        let ids = Ours::start(directory.path(), None).await.stop().await;
        println!("| {count} | {rate:.0} | {peak:.0} MiB | {ids:.0} MiB |");
    }
}

/// An open transaction keeps PostgreSQL from removing old versions of rows.
async fn beside_transaction(url: &str) {
    const COUNT: u32 = 20_000;
    let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client
        .batch_execute("DROP SCHEMA IF EXISTS distribute_bench CASCADE; CREATE SCHEMA distribute_bench")
        .await
        .unwrap();
    let directory = TempDir::new().unwrap();
    let ours = Ours::start(directory.path(), Some(format!("{url}?options=-csearch_path%3Ddistribute_bench"))).await;
    let handled = ours.work();
    println!("\n| age of the transaction | handled per second | sent by entities |\n|---:|---:|---:|");
    let mut begun = None::<Instant>;
    for round in 0..10 {
        if round == 2 {
            client.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT txid_current()").await.unwrap();
            begun = Some(Instant::now());
        }
        let direct = rate(COUNT, &handled, ours.send(COUNT)).await;
        let of_entities = rate(COUNT, &handled, ours.send_from_entities(COUNT)).await;
        println!("| {:.0?} | {direct:.0} | {of_entities:.0} |", begun.map(|begun| begun.elapsed()).unwrap_or_default());
    }
    ours.stop().await;
    client.batch_execute("COMMIT; DROP SCHEMA distribute_bench CASCADE").await.unwrap();
}

fn main() {
    let has = |word: &str| std::env::args().any(|argument| argument == word);
    let is_selected = |part| has(part) || std::env::args().skip(1).all(|argument| argument.starts_with("--"));
    if !has(child::CHILD) && !has("--loopback") {
        hosts::enter(1500).expect("cannot run `unshare`; try --loopback");
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    if has(child::CHILD) {
        return runtime.block_on(ours::host());
    }
    println!("{}", machine::describe());
    if is_selected("rate") {
        match nats_server::find_server() {
            Some((program, version)) => runtime.block_on(compare(program, &version)),
            None => eprintln!("skipped: {}", nats_server::MISSING),
        }
    }
    if is_selected("latency") {
        runtime.block_on(latency());
    }
    if is_selected("backlog") {
        runtime.block_on(backlog());
    }
    if has("transaction") {
        runtime.block_on(beside_transaction(
            &std::env::var("POSTGRES_URL").expect("`.ci/postgres run` sets POSTGRES_URL"),
        ));
    }
}
