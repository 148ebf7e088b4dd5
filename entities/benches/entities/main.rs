//! Rates of calls to entities as ratios to their baselines, and the costs of idle entities, timers, watches and scans.
//!
//! `cargo bench -p distribute-entities --bench entities [reads] [saves] [idle] [timers] [watches] [scans]`. The part `saves` needs a database in
//! `POSTGRES_URL`, in which it creates and drops the schema `distribute_bench`. `.ci/postgres run cargo bench -p distribute-entities --bench entities`
//! starts one.
//!
//! The caller and the host are nodes on loopback, each with a thread of its own.

mod scans;
mod timers;
mod watches;

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use distribute::{Bytes, Cookie, Message, Method, Node};
use distribute_entities::store::{Change, Row, Store, Write};
use distribute_entities::{Entities, Key, MemoryStore, PostgresStore, SqliteStore, StoreError, entity};
use kit::figures::{median, resident_kib};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_postgres::NoTls;

const ROUNDS: usize = 5;
const ROUND_TIME: Duration = Duration::from_secs(1);
const KEYS: u64 = 10_000;

const PLAIN: Method<String, u64> = Method::new("plain");

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "bench.counter")]
struct Counter {
    value: u64,
}

#[entity]
impl Counter {
    fn get(&self) -> u64 {
        self.value
    }

    fn add(&mut self) -> u64 {
        self.value += 1;
        self.value
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn main() {
    if let Ok(count) = std::env::var("IDLE_ENTITIES") {
        return runtime().block_on(activate(count.parse().unwrap()));
    }
    if let Ok(path) = std::env::var(scans::STORE_VARIABLE) {
        return runtime().block_on(scans::measure(&path));
    }
    let parts: Vec<_> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let is_selected = |part: &str| parts.is_empty() || parts.iter().any(|selected| selected == part);
    if is_selected("reads") {
        runtime().block_on(reads());
    }
    if is_selected("saves") {
        runtime().block_on(saves_in_sqlite());
        match std::env::var("POSTGRES_URL") {
            Ok(url) => runtime().block_on(saves_in_postgres(url)),
            Err(_) => println!("saves in PostgreSQL: not measured, because POSTGRES_URL is not set"),
        }
    }
    if is_selected("idle") {
        idle();
    }
    if is_selected("timers") {
        runtime().block_on(timers::run());
    }
    if is_selected("watches") {
        runtime().block_on(watches::run());
    }
    if is_selected("scans") {
        runtime().block_on(scans::run());
    }
}

/// A caller in this thread, and a host in another one.
struct Pair {
    caller: Node,
    host: Node,
    cookie: Cookie,
    _stop: oneshot::Sender<()>,
}

impl Pair {
    async fn start(prepare: impl AsyncFnOnce(&Node) + Send + 'static) -> Self {
        let (cookie, (started, host), (stop, stopped)) = (Cookie::generate(), oneshot::channel(), oneshot::channel());
        let builder = Node::member("host@127.0.0.1:0", cookie.clone());
        std::thread::spawn(move || {
            runtime().block_on(async {
                let node = builder.start().await.unwrap();
                prepare(&node).await;
                started.send(node).unwrap();
                let _ = stopped.await;
            })
        });
        let host = host.await.unwrap();
        let caller = Node::member("caller@127.0.0.1:0", cookie.clone()).join(host.name()).start().await.unwrap();
        caller.ready().await.unwrap();
        Self { caller, host, cookie, _stop: stop }
    }

    /// Returns the calls per second of callers that go through all keys.
    async fn rate(&self, callers: u64, call: Call) -> f64 {
        let started = Instant::now();
        let caller = |first: u64| {
            let (node, host, counters) = (self.caller.clone(), self.host.id(), Entities::<Counter>::new(&self.caller));
            async move {
                let mut calls = 0;
                while started.elapsed() < ROUND_TIME {
                    let key = (first * KEYS / callers + calls) % KEYS;
                    match call {
                        Call::Plain(method) => node.call(&host, Method::<_, u64>::new(method), key.to_string()).await,
                        Call::Get => counters.get(key).get().await,
                        Call::Add => counters.get(key).add().await,
                    }
                    .unwrap();
                    calls += 1;
                }
                calls
            }
        };
        let calls: u64 = (0..callers).map(caller).collect::<JoinSet<_>>().join_all().await.into_iter().sum();
        calls as f64 / started.elapsed().as_secs_f64()
    }

    /// Alternates between the calls after a round of warming up, and returns their median rates.
    async fn compare<const N: usize>(&self, callers: u64, calls: [Call; N]) -> [f64; N] {
        let mut rates = calls.map(|_| Vec::new());
        for _ in 0..=ROUNDS {
            for (call, rates) in calls.iter().zip(&mut rates) {
                rates.push(self.rate(callers, *call).await);
            }
        }
        rates.map(|rates| median(rates[1..].to_vec()))
    }

    async fn stop(self) {
        self.caller.shutdown().await;
        self.host.shutdown().await;
    }
}

#[derive(Clone, Copy)]
enum Call {
    Plain(&'static str),
    Get,
    Add,
}

async fn reads() {
    let pair = Pair::start(async |node| {
        node.handle(PLAIN, async |key| key.len() as u64).unwrap();
        Entities::<Counter>::new(node).host(MemoryStore::new()).await.unwrap();
    })
    .await;
    for callers in [64, 1] {
        let [plain, entity] = pair.compare(callers, [Call::Plain("plain"), Call::Get]).await;
        println!("reads, {callers} callers: {entity:.0}/s, plain calls {plain:.0}/s, ratio {:.2}", entity / plain);
    }
    pair.stop().await;
}

async fn saves_in_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let store = SqliteStore::open(directory.path().join("store.db")).await.unwrap();
    let pair = Pair::start(async |node| Entities::<Counter>::new(node).host(store).await.unwrap()).await;
    let [entity] = pair.compare(256, [Call::Add]).await;
    println!("saves in SQLite, 256 callers: {entity:.0}/s");
    pair.stop().await;
}

/// The baseline is a plain call whose handler runs one prepared `UPDATE`, with the better of two sizes of its pool.
async fn saves_in_postgres(url: String) {
    const POOLS: [(&str, usize); 2] = [("update.8", 8), ("update.64", 64)];
    async fn connect(config: &tokio_postgres::Config) -> tokio_postgres::Client {
        let (client, connection) = config.connect(NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }
    let mut config: tokio_postgres::Config = url.parse().unwrap();
    let admin = connect(config.options("-c search_path=distribute_bench")).await;
    let tables = format!(
        "DROP SCHEMA IF EXISTS distribute_bench CASCADE; CREATE SCHEMA distribute_bench;
         CREATE TABLE counters (key text PRIMARY KEY, value bigint NOT NULL) WITH (fillfactor = 80);
         INSERT INTO counters SELECT key, 0 FROM generate_series(0, {KEYS}) key; ANALYZE counters"
    );
    admin.batch_execute(&tables).await.unwrap();
    let pair = Pair::start(async move |node| {
        for (method, size) in POOLS {
            let mut pool = Vec::new();
            for _ in 0..size {
                let client = connect(&config).await;
                let update = client.prepare("UPDATE counters SET value = value + 1 WHERE key = $1 RETURNING value");
                pool.push((update.await.unwrap(), client));
            }
            let pool = Arc::new((tokio::sync::Semaphore::new(size), std::sync::Mutex::new(pool)));
            let handler = move |key: String| {
                let pool = pool.clone();
                async move {
                    let _permit = pool.0.acquire().await.unwrap();
                    let (update, client) = pool.1.lock().unwrap().pop().unwrap();
                    let value: i64 = client.query_one(&update, &[&key]).await.unwrap().get(0);
                    pool.1.lock().unwrap().push((update, client));
                    value as u64
                }
            };
            node.handle(Method::new(method), handler).unwrap();
        }
        let store = PostgresStore::connect_with(config, NoTls).await.unwrap();
        Entities::<Counter>::new(node).host(store).await.unwrap();
    })
    .await;
    let [small, large, entity] = pair.compare(256, [Call::Plain(POOLS[0].0), Call::Plain(POOLS[1].0), Call::Add]).await;
    let counters = Entities::<Counter>::new(&pair.host).stats().unwrap().counters;
    println!(
        "saves in PostgreSQL, 256 callers: {entity:.0}/s in batches of {}; one UPDATE per call {small:.0}/s with 8 \
         connections and {large:.0}/s with 64; ratio {:.2}",
        counters.saves / counters.save_batches,
        entity / small.max(large)
    );
    pair.stop().await;
    admin.batch_execute("DROP SCHEMA distribute_bench CASCADE").await.unwrap();
}

/// Each measurement has a process of its own, because the allocator keeps freed memory.
fn idle() {
    let measure = |count: u64| {
        let run = || {
            let mut child = Command::new(std::env::current_exe().unwrap());
            let output = child.env("IDLE_ENTITIES", count.to_string()).output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            let text = String::from_utf8(output.stdout).unwrap();
            text.split_whitespace().map(|number| number.parse().unwrap()).collect::<Vec<f64>>()
        };
        let runs = [run(), run(), run()];
        let [seconds, bytes] = [0, 1].map(|at| median(runs.iter().map(|run| run[at]).collect()));
        let (rate, each) = (count as f64 / seconds, bytes / count as f64 - (KEY_LEN + size_of::<Counter>()) as f64);
        println!(
            "{count} idle entities: activated in {seconds:.2} s ({rate:.0}/s), {each:.0} bytes each beside key and state"
        );
        (seconds, bytes)
    };
    let (small, large) = (measure(100_000), measure(1_000_000));
    println!(
        "ten times the entities: {:.1} times the time, {:.1} times the memory",
        large.0 / small.0,
        large.1 / small.1
    );
}

/// The length of a UUID. Keys of up to 23 bytes take less memory, because they need no allocation.
const KEY_LEN: usize = 36;

/// Prints the seconds and the bytes of resident memory for this many entities.
async fn activate(count: u64) {
    let node = Node::member("host@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
    let counters = Entities::<Counter>::new(&node);
    counters.host(Forgetful(MemoryStore::new())).max_active(2_000_000).await.unwrap();
    counters.get("warm").add().await.unwrap();
    let (started, before) = (Instant::now(), resident_kib());
    let caller = |first: u64| {
        let counters = counters.clone();
        async move {
            for key in (first..count).step_by(64) {
                counters.get(format!("{key:0KEY_LEN$}")).add().await.unwrap();
            }
        }
    };
    (0..64).map(caller).collect::<JoinSet<_>>().join_all().await;
    println!("{} {}", started.elapsed().as_secs_f64(), (resident_kib() - before) * 1024.0);
    assert_eq!(counters.stats().unwrap().active, count + 1);
}

/// A store whose states take no memory of this process.
struct Forgetful(MemoryStore);

impl Store for Forgetful {
    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        self.0.rows(kind, prefix).await
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        self.0.swap(kind, changes).await
    }

    async fn load(&self, _: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        Ok(vec![None; keys.len()])
    }

    async fn save(&self, _: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        Ok(vec![true; writes.len()])
    }
}
