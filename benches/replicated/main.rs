//! The replicated store beside etcd and `SqliteStore`, its pauses, and large states.
//!
//! ```text
//! cargo bench --bench replicated --features replicated -- [writes] [queue] [pauses] [state] [--loopback] [--small]
//! ```
//!
//! The three voters or servers of etcd are processes behind a link with an MTU of 1500, and sync their files in the temporary
//! directory. This process has the writers. `state` needs 25 GB there, or 2.5 GB with `--small`.

mod etcd;
mod load;
mod servers;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use distribute::Bytes;
use distribute_entities::store::{Store, Write};
use distribute_entities::{Entities, Queue, Queues, SqliteStore};
use measure::figures::median;
use measure::{child, hosts, machine};
use tempfile::TempDir;
use tokio::sync::Semaphore;

use crate::etcd::Etcd;
use crate::load::{BODY, KIND, Probe, claim_shards, rate, save};
use crate::servers::{Servers, Setting};

const ROUNDS: usize = 5;
const KEYS: u64 = 10_000;

/// Lets two contenders take turns, and prints the medians of their rates and of the ratio.
async fn compare(name: &str, ours: impl AsyncFn() -> f64, peer: impl AsyncFn() -> f64) {
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let own = ours().await;
        let other = peer().await;
        rounds.push([own, other, own / other]);
    }
    let [own, other, ratio] = [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at]).collect()));
    println!("| {name} | {own:.0} | {other:.0} | {ratio:.2} |");
}

/// Each writer replaces 100 bytes under one of the keys, and waits for the confirmation.
async fn writes() {
    let Some(version) = etcd::version() else { return eprintln!("skipped: {}", etcd::MISSING) };
    let etcd = Etcd::start().await;
    let servers = Servers::replicated(TempDir::new().unwrap()).await;
    let store = servers.store().await;
    claim_shards(&store).await;
    let settings = Entities::<Setting>::new(&servers.client);
    println!("\n| writers | writes per second | {version} | ratio |\n|---|---:|---:|---:|");
    for (writers, count) in [(1, 1000), (256, 20_000)] {
        let client = etcd.client.clone();
        let put = move |number| client.clone().put(number % KEYS);
        let peer = async || rate(writers, count, put.clone()).await;

        let store = store.clone();
        let save = async move |number| save(&store, number % KEYS).await.unwrap();
        compare(&format!("{writers}, `Store::save`"), async || rate(writers, count, save.clone()).await, &peer).await;

        let settings = settings.clone();
        let set = async move |number| settings.get(number % KEYS).set(BODY).await.unwrap();
        compare(&format!("{writers}, entities"), async || rate(writers, count, set.clone()).await, &peer).await;
    }
}

/// 256 senders and one worker, as in the benchmark `queues`.
async fn queue() {
    const ORDERS: Queue<Bytes> = Queue::new("orders");
    const COUNT: u32 = 40_000;
    let measure = async |servers: &Servers| {
        let queues = Queues::new(&servers.client);
        let consumer = queues.consumer(ORDERS, "billing").concurrency(256);
        consumer.create().await.unwrap();
        let handled = Arc::new(Semaphore::new(0));
        let counter = handled.clone();
        tokio::spawn(consumer.run(async move |_| {
            counter.add_permits(1);
            Ok::<_, Infallible>(())
        }));
        async move || {
            let began = Instant::now();
            let queues = queues.clone();
            rate(256, COUNT.into(), async move |number| queues.send(ORDERS, number, &BODY).await.unwrap()).await;
            handled.acquire_many(COUNT).await.unwrap().forget();
            f64::from(COUNT) / began.elapsed().as_secs_f64()
        }
    };
    let replicated = Servers::replicated(TempDir::new().unwrap()).await;
    let plain = Servers::plain().await;
    println!(
        "\n| queue | handled per second | one host with `SqliteStore` | ratio (target 0.33) |\n|---|---:|---:|---:|"
    );
    compare("256 senders", measure(&replicated).await, measure(&plain).await).await;
}

/// Each server has its turn twice. The longest pause is that of the leader.
async fn pauses() {
    let mut servers = Servers::replicated(TempDir::new().unwrap()).await;
    let store = servers.store().await;
    claim_shards(&store).await;
    println!("\n| event | longest pause | failed calls | target |\n|---|---:|---:|---|");

    let writes = Probe::of_store(store.clone());
    for at in [0, 1, 2].repeat(2) {
        servers.stop(at);
        servers.start(at);
        writes.progress().await;
    }
    println!("| rolling restart, writes | {} | 0.5 s, no failed call |", writes.finish());

    let writes = Probe::of_store(store);
    let calls = Probe::of_entities(&servers.client);
    for at in [0, 1, 2].repeat(2) {
        servers.await_share(at);
        servers.kill(at);
        writes.progress().await;
        calls.progress().await;
        servers.start(at);
    }
    println!("| killed voter, writes | {} | 2.5 s |", writes.finish());
    println!("| killed voter, its entities | {} | 8 s |", calls.finish());
}

/// The states have 4,000 bytes, and keys in random order.
async fn state(megabytes: u64) {
    let directory = TempDir::new().unwrap();
    let plain = SqliteStore::open(servers::file(directory.path(), 0)).await.unwrap();
    claim_shards(&plain).await;
    let write = |number: u64| {
        let key = format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        Write { key: key.into(), epoch: 1, sequence: 1, state: Some(vec![number as u8; 4000].into()) }
    };
    for megabyte in (0..megabytes).step_by(10) {
        plain.save(KIND, &Vec::from_iter((megabyte * 250..(megabyte + 10) * 250).map(write))).await.unwrap();
    }
    drop(plain);

    let began = Instant::now();
    let mut servers = Servers::replicated(directory).await;
    let creation = began.elapsed();
    let writes = Probe::of_store(servers.store().await);
    servers.stop(2);
    let restart = servers.start(2);
    servers.stop(2);
    servers.wipe(2);
    let catch_up = servers.start(2);
    writes.progress().await;
    let [sender, receiver] = [0, 2].map(|at| servers.peak_mib(at));
    let pause = writes.finish();
    println!(
        "| {megabytes} MB | {creation:.0?} | {restart:.1?} | {catch_up:.1?} | {sender:.0} MiB | {receiver:.0} MiB | {pause} |"
    );
}

fn main() {
    let has = |word: &str| std::env::args().any(|argument| argument == word);
    let is_selected = |part| has(part) || std::env::args().skip(1).all(|argument| argument.starts_with("--"));
    if !has(child::CHILD) && !has("--loopback") {
        hosts::enter(1500).expect("cannot run `unshare`; try --loopback");
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    if has(child::CHILD) {
        return runtime.block_on(servers::serve());
    }
    println!("{}", machine::describe());
    if is_selected("writes") {
        runtime.block_on(writes());
    }
    if is_selected("queue") {
        runtime.block_on(queue());
    }
    if is_selected("pauses") {
        runtime.block_on(pauses());
    }
    if is_selected("state") {
        println!(
            "\n| state | move from `SqliteStore` | restart | catch-up with an empty disk | peak of the founder | of that voter | longest pause of writes | failed |"
        );
        println!("|---:|---:|---:|---:|---:|---:|---:|---:|");
        runtime.block_on(state(200));
        if !has("--small") {
            runtime.block_on(state(2000));
        }
    }
}
