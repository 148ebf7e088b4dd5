//! Cost of names: lookups, registrations, and the replication of many names.
//!
//! `cargo bench --bench registry [-- lookup | claims | many | monitors]` runs the named part, or all of them.
//!
//! - `lookup`: nanoseconds per lookup among 100,000 names, alone and while a writer continuously changes names.
//! - `claims`: in clusters of 2, 5 and 20 nodes over loopback, in this process: the latency of one registration, the
//!   time until every node finds the name, and the registrations per second of 64 parallel tasks.
//! - `many`: 100,000 names on three nodes, in a separate process: memory per name and node, the time and bytes until a
//!   fourth node is ready, and the bytes per second of the idle cluster, with and without the names.
//! - `monitors`: 10,000 monitors of one remote mailbox: the time from its close until the last down notification.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use distribute::internals::set_name;
use distribute::registry::{NameEvent, NameFamily, NameFilter};
use distribute::{Cookie, Mailbox, Name, Node};
use measure::figures::{median, percentile, resident_kib};
use tokio::task::JoinSet;

const NUMBERS: NameFamily<u64> = NameFamily::new("number");
const MANY: usize = 100_000;
/// Number of parallel registrations.
const PARALLEL: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(120);

fn main() {
    let part = std::env::args().skip(1).find(|argument| !argument.starts_with("--"));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    if part.as_deref() == Some("many-child") {
        return runtime.block_on(many());
    }
    let is_wanted = |name| part.as_deref().is_none_or(|part| part == name);
    if is_wanted("lookup") {
        runtime.block_on(lookup());
    }
    if is_wanted("claims") {
        println!("\nclaims: default settings, one process, loopback");
        println!("{:>6} {:>12} {:>12} {:>16} {:>16}", "nodes", "p50", "p99", "everywhere p50", "registrations/s");
        for size in [2, 5, 20] {
            runtime.block_on(claims(size));
        }
    }
    if is_wanted("monitors") {
        runtime.block_on(monitors());
    }
    if is_wanted("many") {
        println!("\nmany: {MANY} names among three nodes");
        let status = std::process::Command::new(std::env::current_exe().unwrap()).arg("many-child").status();
        assert!(status.unwrap().success());
    }
}

fn name(n: usize) -> Name<u64> {
    NUMBERS.name(n).unwrap()
}

async fn monitors() {
    const MONITORS: usize = 10_000;
    let cookie = Cookie::generate();
    let remote = Node::member("remote@127.0.0.1:0", cookie.clone()).start().await.unwrap();
    let local = Node::member("local@127.0.0.1:0", cookie).join(remote.name()).start().await.unwrap();
    local.ready().await.unwrap();
    let mut rounds = Vec::new();
    for _ in 0..5 {
        let monitored = remote.mailbox::<u64>();
        let mailbox_id = monitored.id();
        let mut downs: JoinSet<Instant> = (0..MONITORS)
            .map(|_| {
                let monitor = local.monitor(&mailbox_id);
                async move {
                    assert_eq!(monitor.await.reason, distribute::monitor::DownReason::Closed);
                    Instant::now()
                }
            })
            .collect();
        // This request is handled after the monitors, so its response shows that they are active.
        let result = local.registry().unregister(name(0), &mailbox_id).await;
        assert!(result.is_err(), "the name is not registered");
        let started = Instant::now();
        drop(monitored);
        let mut last = started;
        while let Some(notified) = downs.join_next().await {
            last = last.max(notified.unwrap());
        }
        rounds.push((last - started).as_secs_f64() * 1e3);
    }
    println!("\nmonitors: {MONITORS} of one mailbox, all fired {:.1} ms after it closed (median of 5)", median(rounds));
    local.shutdown().await;
    remote.shutdown().await;
}

async fn lookup() {
    // Rounds are short, so that most of them run without interruption by other processes.
    const ROUNDS: u64 = 1_001;
    const LOOKUPS: u32 = 1_000;
    /// Number of names that fit in the CPU cache.
    const FEW: usize = 100;
    println!("lookup: among {MANY} names, median of {ROUNDS} rounds of {LOOKUPS}");
    let node = Node::member("n@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
    let names: Vec<_> = (0..MANY).map(name).collect();
    for (n, name) in names.iter().enumerate() {
        set_name(&node, name.name(), Some(n as u64 + 1));
    }
    let measure = |among: usize| {
        let rounds = (0..ROUNDS).map(|round| {
            let mut rng = fastrand::Rng::with_seed(round);
            let registry = node.registry();
            // The names are built before the measurement, because callers usually have them.
            let wanted: Vec<_> = (0..LOOKUPS).map(|_| NUMBERS.name(rng.usize(..among)).unwrap()).collect();
            let started = Instant::now();
            for name in wanted {
                assert!(std::hint::black_box(registry.lookup(name)).is_ok());
            }
            started.elapsed().as_secs_f64() * 1e9 / f64::from(LOOKUPS)
        });
        median(rounds.collect())
    };
    let alone = [FEW, MANY].map(&measure);
    let is_stopped = Arc::new(AtomicBool::new(false));
    let writer = std::thread::spawn({
        let (node, is_stopped, names) = (node.clone(), is_stopped.clone(), names.clone());
        move || {
            let mut changes = 0_u64;
            while !is_stopped.load(Ordering::Relaxed) {
                // The owner differs each time, so that each call is a change.
                set_name(&node, names[changes as usize % MANY].name(), Some(changes + (1 << 20)));
                changes += 1;
            }
            changes
        }
    });
    let started = Instant::now();
    let beside = [FEW, MANY].map(&measure);
    let time = started.elapsed().as_secs_f64();
    is_stopped.store(true, Ordering::Relaxed);
    let changes = writer.join().unwrap() as f64 / time;
    println!("{:<24}{:>10} {:>16} {:>8}", "", "alone", "beside a writer", "ratio");
    for (case, alone, beside) in [("100 of them", alone[0], beside[0]), ("any of them", alone[1], beside[1])] {
        println!("{case:<24}{alone:>7.0} ns {beside:>13.0} ns {:>7.2}x", beside / alone);
    }
    println!("{:<24}{:>10.2} M changes/s", "the writer", changes / 1e6);
    node.shutdown().await;
}

/// Starts a cluster and waits until all nodes are ready and see each other.
async fn cluster(cookie: &Cookie, size: usize) -> Vec<Node> {
    let mut nodes = vec![Node::member("n0@127.0.0.1:0", cookie.clone()).start().await.unwrap()];
    for n in 1..size {
        let builder = Node::member(format!("n{n}@127.0.0.1:0"), cookie.clone()).join(nodes[0].name());
        nodes.push(builder.start().await.unwrap());
    }
    for node in &nodes {
        tokio::time::timeout(TIMEOUT, node.ready()).await.expect("ready in time").unwrap();
        tokio::time::timeout(TIMEOUT, node.membership().wait_for_alive(size)).await.expect("a full view in time");
    }
    nodes
}

async fn claims(size: usize) {
    const SEQUENTIAL: usize = 300;
    const CONCURRENT: usize = 6_400;
    let nodes = cluster(&Cookie::generate(), size).await;
    let mailboxes: Vec<_> = nodes.iter().map(|node| node.mailbox::<u64>()).collect();
    let mut subscriptions: Vec<_> = nodes.iter().map(|node| node.registry().subscribe(NameFilter::all())).collect();
    for subscription in &mut subscriptions {
        assert!(matches!(subscription.next().await, Some(NameEvent::Snapshot(_))));
    }
    let (mut latencies, mut everywhere) = (Vec::new(), Vec::new());
    for n in 0..SEQUENTIAL {
        let (name, at) = (name(n), n % size);
        let started = Instant::now();
        nodes[at].registry().register(name.clone(), &mailboxes[at]).await.unwrap();
        latencies.push(started.elapsed().as_secs_f64() * 1e6);
        for subscription in &mut subscriptions {
            loop {
                match subscription.next().await {
                    Some(NameEvent::Change(change)) if *change.name == *name.name() => break,
                    Some(_) => {}
                    None => panic!("a node has stopped"),
                }
            }
        }
        everywhere.push(started.elapsed().as_secs_f64() * 1e6);
    }
    drop(subscriptions);
    let started = Instant::now();
    register_all(&nodes, &mailboxes, SEQUENTIAL..SEQUENTIAL + CONCURRENT).await;
    let rate = CONCURRENT as f64 / started.elapsed().as_secs_f64();
    let p99 = percentile(latencies.clone(), 99);
    println!("{size:>6} {:>9.0} us {p99:>9.0} us {:>13.0} us {rate:>16.0}", median(latencies), median(everywhere));
    shutdown(nodes).await;
}

/// Registers names in parallel, with a limit of [`PARALLEL`], on each node in turn.
async fn register_all(nodes: &[Node], mailboxes: &[Mailbox<u64>], numbers: std::ops::Range<usize>) {
    let mut claims = JoinSet::new();
    for n in numbers {
        if claims.len() >= PARALLEL {
            claims.join_next().await.unwrap().unwrap();
        }
        let at = n % nodes.len();
        let claim = nodes[at].registry().register(name(n), &mailboxes[at]).timeout(TIMEOUT);
        claims.spawn(async move { drop(claim.await.unwrap()) });
    }
    claims.join_all().await;
}

async fn many() {
    const IDLE: Duration = Duration::from_secs(20);
    let cookie = Cookie::generate();
    let nodes = cluster(&cookie, 3).await;
    let mailboxes: Vec<_> = nodes.iter().map(|node| node.mailbox::<u64>()).collect();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let (bytes, memory) = (loopback_bytes(), resident_kib());
    tokio::time::sleep(IDLE).await;
    let idle = loopback_bytes() - bytes;
    let started = Instant::now();
    register_all(&nodes, &mailboxes, 0..MANY).await;
    for node in &nodes {
        let mut subscription = node.registry().subscribe(NameFilter::all());
        while node.registry().count() < MANY {
            tokio::time::timeout(TIMEOUT, subscription.next()).await.expect("in time");
        }
    }
    println!("  registered, and known to all, in        {:>10.1} s", started.elapsed().as_secs_f64());
    let per_name = (resident_kib() - memory) * 1024.0 / (MANY * nodes.len()) as f64;
    println!("  memory per name and node                {per_name:>10.0} B");

    tokio::time::sleep(Duration::from_secs(5)).await;
    let bytes = loopback_bytes();
    tokio::time::sleep(IDLE).await;
    let idle_with = loopback_bytes() - bytes;
    let per_second = |bytes: u64| bytes as f64 / IDLE.as_secs_f64() / nodes.len() as f64;
    println!(
        "  an idle second of one node              {:>10.0} B, {:.0} B without names",
        per_second(idle_with),
        per_second(idle)
    );

    let bytes = loopback_bytes();
    let started = Instant::now();
    let late = Node::member("late@127.0.0.1:0", cookie).join(nodes[0].name()).start().await.unwrap();
    tokio::time::timeout(TIMEOUT, late.ready()).await.expect("ready in time").unwrap();
    println!("  a new node is ready after               {:>10.2} s", started.elapsed().as_secs_f64());
    assert_eq!(late.registry().count(), MANY);
    let per_name = (loopback_bytes() - bytes) as f64 / MANY as f64;
    println!("  bytes per name for the join             {per_name:>10.0} B");
    late.shutdown().await;
    shutdown(nodes).await;
}

async fn shutdown(nodes: Vec<Node>) {
    let shutdowns: JoinSet<_> = nodes.into_iter().map(|node| async move { node.shutdown().await }).collect();
    shutdowns.join_all().await;
}

/// Returns the number of bytes sent on the loopback device, by all processes. The machine should be idle.
fn loopback_bytes() -> u64 {
    let devices = std::fs::read_to_string("/proc/net/dev").unwrap();
    let line = devices.lines().find_map(|line| line.trim().strip_prefix("lo:")).expect("a loopback device");
    line.split_whitespace().nth(8).unwrap().parse().unwrap()
}
