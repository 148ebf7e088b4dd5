//! Processes on loopback, which are restarted one after another while a client calls their group.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use distribute::{Cookie, Group, Name, Node};
use measure::figures::memory_kib;
use tokio::io::AsyncReadExt;
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::time::sleep;

/// Argument that starts this program as a member. The cookie file, the node name and the seed follow.
pub(crate) const CHILD: &str = "cluster-child";

const WORKERS: Group<()> = Group::new("workers");

const CALL_INTERVAL: Duration = Duration::from_millis(10);

/// The processes share one machine. If 200 start together on two cores, their registrations time out.
const STARTS_AT_ONCE: usize = 10;

/// Time after which a member ends if it cannot join, for example because the benchmark has failed.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

#[distribute::service]
trait Worker {
    async fn double(&self, number: u64) -> u64;
}

struct Doubler;

impl Worker for Doubler {
    async fn double(&self, number: u64) -> u64 {
        2 * number
    }
}

/// Runs a member until its standard input ends. It prints its name when it serves calls, and the number of names that it
/// has lost when it ends.
pub(crate) fn child(arguments: &[String]) {
    Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let builder = Node::member(arguments[1].as_str(), Cookie::load(&arguments[0]).unwrap());
        let node = arguments[2..].iter().fold(builder, |builder, seed| builder.join(seed.as_str()));
        let node = node.start().await.unwrap();
        tokio::time::timeout(JOIN_TIMEOUT, node.ready()).await.unwrap().unwrap();
        let _serving = node.serve(WorkerServer::new(Doubler)).in_group(WORKERS).await.unwrap();
        let mailbox = node.mailbox::<()>();
        node.registry().register(Name::parse(node.id().to_string()).unwrap(), &mailbox).await.unwrap();
        println!("{}", node.name());
        let _ = tokio::io::stdin().read_u8().await;
        node.shutdown().await;
        assert_eq!(node.stats().registry.lost, 0);
    });
}

struct Process(Child);

impl Process {
    fn spawn(cookie: &str, name: &str, seed: Option<&String>) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([CHILD, cookie, name]).args(seed).stdin(Stdio::piped()).stdout(Stdio::piped());
        Self(command.spawn().unwrap())
    }

    /// Waits until the member serves calls, and returns its name.
    fn name(&mut self) -> String {
        BufReader::new(self.0.stdout.take().unwrap()).lines().next().expect("the member has started").unwrap()
    }

    fn stop(&mut self) {
        // This closes standard input first.
        assert!(self.0.wait().unwrap().success());
    }

    fn resident_mb(&self) -> f64 {
        memory_kib(self.0.id(), "VmRSS") * 1024.0 / 1e6
    }
}

pub(crate) fn run(size: usize) {
    let path = std::env::temp_dir().join(format!("distribute-cluster-{}", std::process::id()));
    let (cookie, file) = (Cookie::load_or_generate(&path).unwrap(), path.to_str().unwrap());
    let start = Instant::now();
    let mut processes = vec![Process::spawn(file, "n0@127.0.0.1:0", None)];
    let mut names = vec![processes[0].name()];
    for first in (1..size).step_by(STARTS_AT_ONCE) {
        let numbers = first..size.min(first + STARTS_AT_ONCE);
        processes.extend(numbers.map(|number| Process::spawn(file, &format!("n{number}@127.0.0.1:0"), names.first())));
        names.extend(processes[first..].iter_mut().map(Process::name));
    }
    println!("{size} processes serve calls and have a name after {:.1?}", start.elapsed());

    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let client = Node::member("client@127.0.0.1:0", cookie).join(names[0].as_str()).client();
    let client = runtime.block_on(async { client.start().await }).unwrap();
    let wait_for_all = || {
        let start = Instant::now();
        while client.groups().count(WORKERS) != size || client.registry().count() != size {
            assert!(start.elapsed() < Duration::from_secs(60), "the client lacks members or names");
            std::thread::sleep(CALL_INTERVAL);
        }
    };
    wait_for_all();
    let (stop, stopped) = watch::channel(false);
    let calls = runtime.spawn(call(WorkerClient::new(&client, WORKERS), stopped));
    let start = Instant::now();
    for (number, process) in processes.iter_mut().enumerate() {
        process.stop();
        *process = Process::spawn(file, &names[number], Some(&names[(number + 1) % size]));
        process.name();
        if (number + 1) % 20 == 0 {
            eprintln!("{} restarted after {:.0?}", number + 1, start.elapsed());
        }
    }
    wait_for_all();
    stop.send_replace(true);
    let (mut latencies, failures) = runtime.block_on(calls).unwrap();
    latencies.sort();
    let [p50, p99, max] = [50, 99, 100].map(|share| latencies[(latencies.len() - 1) * share / 100]);
    println!("rolling restart: {:.1?}; {} calls, {failures} failed", start.elapsed(), latencies.len());
    println!("latency: p50 {p50:.1?}, p99 {p99:.1?}, maximum {max:.1?}");
    let stats = client.stats();
    println!("deaths: {}; conflicts of names: {}", stats.membership.deaths, stats.registry.conflicts);
    let resident = processes.iter().map(Process::resident_mb).sum::<f64>() / size as f64;
    println!("resident memory per process: {resident:.1} MB");
    for Process(child) in &mut processes {
        child.kill().and_then(|()| child.wait()).unwrap();
    }
    std::fs::remove_file(path).unwrap();
}

/// Calls the group without retries. Returns the latencies of all calls, and the number of failed ones.
async fn call(workers: WorkerClient, stopped: watch::Receiver<bool>) -> (Vec<Duration>, usize) {
    let (mut latencies, mut failures) = (Vec::new(), 0);
    while !*stopped.borrow() {
        let start = Instant::now();
        match workers.double(21).await {
            Ok(number) => assert_eq!(number, 42),
            Err(error) => {
                eprintln!("call failed: {error}");
                failures += 1;
            }
        }
        latencies.push(start.elapsed());
        sleep(CALL_INTERVAL).await;
    }
    (latencies, failures)
}
