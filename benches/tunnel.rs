//! The nodes of `benches/tunnel.sh`, which creates their network. The arguments are a cookie file and a role.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use distribute::node::NodeBuilder;
use distribute::stats::Route;
use distribute::{Bytes, Cookie, Method, Node, NodeName};
use measure::figures::median;
use measure::machine;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

const SERVER: &str = "server@203.0.113.1:4370";
const MEMBER: &str = "member@203.0.113.1:4371";
const LISTENER: &str = "203.0.113.1:4370";
const PLAIN_LISTENER: &str = "203.0.113.1:4372";

/// Returns the requested number of bytes.
const FETCH: Method<u64, Bytes> = Method::new("fetch");
const DOWNLOAD: Method<(), Bytes> = Method::new("download");
const CPU_SECONDS: Method<(), f64> = Method::new("cpu-seconds");
const SUSPICIONS: Method<(), u64> = Method::new("suspicions");

const SMALL: u64 = 16;
const LARGE: u64 = 1 << 20;
const CHUNK_SIZE: usize = 32 << 10;
static PAYLOAD: [u8; LARGE as usize] = [7; LARGE as usize];

const ROUNDS: usize = 9;
const ROUND_TIME: Duration = Duration::from_millis(500);
const WARM_UP: Duration = Duration::from_secs(5);
const DOWNLOAD_TIME: Duration = Duration::from_secs(15);
const CALL_INTERVAL: Duration = Duration::from_millis(20);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    let [cookie_file, role, ref rest @ ..] = *arguments else { return eprintln!("run benches/tunnel.sh") };
    let builder = |name: &str| Node::member(name, Cookie::load_or_generate(cookie_file).unwrap());
    match (role, rest) {
        ("server", []) => serve(builder(SERVER).listen_for_tunnels(LISTENER.parse().unwrap())).await,
        ("member", []) => serve(builder(MEMBER).join(SERVER)).await,
        ("cpu", []) => {
            // A hidden node stays in its tunnel although UDP works.
            let direct = builder("direct@203.0.113.1:0").hidden();
            let tunnelled = builder("tunnelled@203.0.113.1:0").hidden().tunnel(format!("ws://{LISTENER}"));
            compare_cpu(direct.start().await.unwrap(), tunnelled.start().await.unwrap()).await;
        }
        ("download", []) => download(builder("laptop@192.168.1.2").outbound_only().join(SERVER)).await,
        ("download", &[url]) => download(builder("laptop@192.168.1.2").tunnel(url)).await,
        ("tcp-server", []) => serve_tcp(),
        ("tcp", []) => download_by_tcp(),
        _ => panic!("unknown arguments {arguments:?}"),
    }
}

fn members() -> [NodeName; 2] {
    [SERVER, MEMBER].map(|name| name.parse().unwrap())
}

async fn serve(builder: NodeBuilder) {
    let node = builder.start().await.unwrap();
    node.handle(FETCH, |size| async move { Bytes::from_static(&PAYLOAD[..size as usize]) }).unwrap();
    node.handle(CPU_SECONDS, |()| async { machine::cpu().as_secs_f64() }).unwrap();
    let observed = node.clone();
    node.handle(SUSPICIONS, move |()| std::future::ready(suspicions(&observed))).unwrap();
    node.handle_stream(DOWNLOAD, |(), mut chunks| async move {
        while chunks.send(Bytes::from_static(&PAYLOAD[..CHUNK_SIZE])).await.is_ok() {}
        Ok(())
    })
    .unwrap();
    node.ready().await.unwrap();
    println!("node {}", node.name());
    std::future::pending().await
}

fn suspicions(node: &Node) -> u64 {
    node.stats().membership.suspicions
}

async fn cpu_seconds_of_all(node: &Node) -> f64 {
    let mut total = 0.0;
    for member in members() {
        total += node.call(&member, CPU_SECONDS, ()).await.unwrap();
    }
    total + machine::cpu().as_secs_f64()
}

async fn compare_cpu(direct: Node, tunnelled: Node) {
    let [server, member] = members();
    println!("| work | UDP | to the server | ratio | through the server | ratio |\n|---|---:|---:|---:|---:|---:|");
    for (title, callers, size) in [("call, 1 caller", 1, SMALL), ("call, 64 callers", 64, SMALL), ("1 MiB", 1, LARGE)] {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            rounds.push([
                cpu_micros_per_call(&direct, &server, callers, size).await,
                cpu_micros_per_call(&tunnelled, &server, callers, size).await,
                cpu_micros_per_call(&tunnelled, &member, callers, size).await,
            ]);
        }
        let time = |path: usize| median(rounds.iter().map(|round| round[path]).collect());
        let ratio = |path: usize| median(rounds.iter().map(|round| round[path] / round[0]).collect());
        let cells = |path| format!("{:.1} µs | {:.2}", time(path), ratio(path));
        println!("| {title} | {:.1} µs | {} | {} |", time(0), cells(1), cells(2));
    }
    for peer in tunnelled.stats().peers {
        assert!(matches!(peer.route, Some(Route::Tunnelled { .. })), "route to {}: {:?}", peer.id, peer.route);
    }
}

async fn cpu_micros_per_call(node: &Node, peer: &NodeName, callers: usize, size: u64) -> f64 {
    let before = cpu_seconds_of_all(node).await;
    let end = Instant::now() + ROUND_TIME;
    let tasks: JoinSet<_> = (0..callers).map(|_| count_calls(node.clone(), peer.clone(), size, end)).collect();
    let calls: u32 = tasks.join_all().await.into_iter().sum();
    let after = cpu_seconds_of_all(node).await;
    (after - before) * 1e6 / f64::from(calls)
}

async fn count_calls(node: Node, peer: NodeName, size: u64, end: Instant) -> u32 {
    let mut calls = 0;
    while Instant::now() < end {
        node.call(&peer, FETCH, size).await.unwrap();
        calls += 1;
    }
    calls
}

/// Downloads from the member behind the server, calls the same member meanwhile, and prints the rest of a row.
async fn download(builder: NodeBuilder) {
    let node = builder.start().await.unwrap();
    node.ready().await.unwrap();
    let [_, member] = members();
    let start = Instant::now() + WARM_UP;
    let (rate, calls) = tokio::join!(download_mbit(&node, &member, start), call_millis(&node, &member, start));
    let longest = calls.iter().copied().fold(0.0, f64::max);
    let mut suspicions = suspicions(&node);
    for member in members() {
        suspicions += node.call(&member, SUSPICIONS, ()).await.unwrap();
    }
    println!("| {rate:.2} | {:.0} ms | {longest:.0} ms | {suspicions} |", median(calls));
}

/// Downloads at once, and returns the rate after `start`.
async fn download_mbit(node: &Node, peer: &NodeName, start: Instant) -> f64 {
    let mut chunks = node.call_stream(peer, DOWNLOAD, ()).await.unwrap();
    let mut bytes = 0;
    while let Ok(chunk) = timeout_at(start + DOWNLOAD_TIME, chunks.next()).await {
        let chunk = chunk.unwrap().unwrap();
        if Instant::now() >= start {
            bytes += chunk.len();
        }
    }
    bytes as f64 * 8e-6 / DOWNLOAD_TIME.as_secs_f64()
}

/// Returns the durations of small calls after `start`.
async fn call_millis(node: &Node, peer: &NodeName, start: Instant) -> Vec<f64> {
    sleep_until(start).await;
    let mut durations = Vec::new();
    while start.elapsed() < DOWNLOAD_TIME {
        let sent = Instant::now();
        node.call(peer, FETCH, SMALL).timeout(DOWNLOAD_TIME).await.unwrap();
        durations.push(sent.elapsed().as_secs_f64() * 1e3);
        sleep(CALL_INTERVAL).await;
    }
    durations
}

fn serve_tcp() {
    let (mut stream, _) = TcpListener::bind(PLAIN_LISTENER).unwrap().accept().unwrap();
    while stream.write_all(&PAYLOAD).is_ok() {}
}

/// Prints the rest of a row for a plain TCP stream.
fn download_by_tcp() {
    let mut stream = TcpStream::connect(PLAIN_LISTENER).unwrap();
    let start = Instant::now() + WARM_UP;
    let mut bytes = 0;
    while start.elapsed() < DOWNLOAD_TIME {
        let size = stream.read(&mut [0; CHUNK_SIZE]).unwrap();
        if Instant::now() >= start {
            bytes += size;
        }
    }
    println!("| {:.2} | | | |", bytes as f64 * 8e-6 / start.elapsed().as_secs_f64());
}
