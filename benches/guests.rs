//! Many guests on three members: their cost beside that of hidden nodes, and their return after a gate is killed.
//!
//! `cargo bench --bench guests [-- GUESTS]`. Each member is a process with one thread. This process has all guests, each with
//! one subscription, and takes about 4 GB for 10,000 of them.

use std::process::Command;
use std::time::{Duration, Instant};

use distribute::election::Voters;
use distribute::guest::{GuestCredential, Revocations};
use distribute::{Cookie, Node, NodeName};
use distribute_feeds::{Feed, Latest};
use futures_util::{StreamExt, stream};
use kit::ports::reserve_name;
use measure::child::{CHILD, Process, answer, read};
use measure::{figures, machine};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use serde::{Deserialize, Serialize};

const PRICES: Feed<u64> = Feed::new("prices").keep_latest();

/// Two intervals of the keep-alive.
const IDLE_TIME: Duration = Duration::from_secs(40);

#[derive(Serialize, Deserialize)]
struct Setup {
    cookie: String,
    members: [String; 3],
    own: usize,
}

#[derive(Serialize, Deserialize)]
struct Report {
    kib: f64,
    cpu: f64,
    guests: u64,
    leadership: Option<String>,
}

fn main() {
    if std::env::args().any(|argument| argument == CHILD) { member() } else { guests() }
}

#[tokio::main]
async fn guests() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let count = std::env::args().find_map(|argument| argument.parse().ok()).unwrap_or(10_000);
    let mut cluster = Cluster::start();
    let empty = cluster.sum(|report| report.kib);
    let mut guests = Vec::new();
    let mut kib = 0.0;
    println!("| guests | KiB per guest | one value to all |\n|---:|---:|---:|");
    for count in [count / 10, 3 * count / 10, count] {
        let started = stream::iter(guests.len()..count).map(|number| cluster.guest(number)).buffer_unordered(16);
        guests.extend(started.collect::<Vec<_>>().await);
        let spread = cluster.publish(count as u64, &mut guests).await;
        kib = (cluster.sum(|report| report.kib) - empty) / count as f64;
        println!("| {count} | {kib:.0} | {spread:.2?} |");
    }

    let cpu = cluster.sum(|report| report.cpu);
    tokio::time::sleep(IDLE_TIME).await;
    println!(
        "\nidle: the members take {:.2} cores",
        (cluster.sum(|report| report.cpu) - cpu) / IDLE_TIME.as_secs_f64()
    );

    let leadership = report(&mut cluster.members[0]).leadership;
    let mut victim = cluster.members.pop().unwrap();
    let displaced = report(&mut victim).guests;
    kill_process(Pid::from_raw(victim.id() as i32).unwrap(), Signal::KILL).unwrap();
    let cpu = machine::cpu().as_secs_f64();
    let returned = cluster.publish(0, &mut guests).await;
    let load = (machine::cpu().as_secs_f64() - cpu) / returned.as_secs_f64();
    let has_stayed = leadership.is_some() && report(&mut cluster.members[0]).leadership == leadership;
    println!(
        "a gate with {displaced} guests is killed: all have the next value after {returned:.1?}; the leader stays: {has_stayed}"
    );
    println!("meanwhile, the guests take {load:.2} cores");
    drop(guests);
    drop(cluster);

    // Last, because glibc touches the large receive buffers of new nodes once it has freed one.
    let hidden = kib_per_hidden_node(count / 10).await;
    println!("a hidden node without calls takes {hidden:.0} KiB; a guest takes {:.2} times that", kib / hidden);
}

async fn kib_per_hidden_node(count: usize) -> f64 {
    let mut cluster = Cluster::start();
    let empty = cluster.sum(|report| report.kib);
    let mut nodes = Vec::new();
    for number in 0..count {
        let builder = Node::member(format!("hidden-{number}@127.0.0.1:0"), cluster.cookie.clone());
        let node = builder.hidden().start().await.unwrap();
        node.ping(&cluster.names[number % 3].parse().unwrap()).await.unwrap();
        nodes.push(node);
    }
    (cluster.sum(|report| report.kib) - empty) / count as f64
}

struct Cluster {
    cookie: Cookie,
    names: [String; 3],
    gates: Vec<NodeName>,
    members: Vec<Process>,
}

fn report(member: &mut Process) -> Report {
    member.ask(&None::<u64>)
}

impl Cluster {
    fn start() -> Self {
        let cookie = Cookie::generate();
        let names = ["a", "b", "c"].map(reserve_name);
        let mut members = Vec::new();
        let mut gates = Vec::new();
        for own in 0..3 {
            let mut member = Process::start(Command::new(std::env::current_exe().unwrap()));
            gates.push(member.ask(&Setup { cookie: cookie.reveal(), members: names.clone(), own }));
            members.push(member);
        }
        Self { cookie, names, gates, members }
    }

    fn sum(&mut self, value: fn(Report) -> f64) -> f64 {
        self.members.iter_mut().map(report).map(value).sum()
    }

    async fn guest(&self, number: usize) -> Latest<u64> {
        let credential = GuestCredential::builder(format!("till-{number}@shop"), None).call("feed.prices.subscribe");
        let builder = Node::guest(credential.issue(&self.cookie).unwrap());
        let node = self.gates.iter().fold(builder, |builder, gate| builder.join(gate)).start().await.unwrap();
        PRICES.latest(&node, "*").await.unwrap()
    }

    /// Returns the time until all guests have a value.
    async fn publish(&mut self, price: u64, guests: &mut [Latest<u64>]) -> Duration {
        let started = Instant::now();
        let _: Report = self.members[0].ask(&Some(price));
        for prices in guests {
            while prices.get("tea") != Some(price) {
                prices.next().await.unwrap();
            }
        }
        started.elapsed()
    }
}

/// Publishes each price of its input, and answers each line with a report. The first member leads.
#[tokio::main(flavor = "current_thread")]
async fn member() {
    let Setup { cookie, members, own } = read(std::io::stdin().lock()).unwrap();
    let cookie = Cookie::from_text(cookie).unwrap();
    let node = Node::member(&members[own], cookie.clone()).join(&members[0]).start().await.unwrap();
    let election = node.election("leader", Voters::new(1, &members).in_memory(1)).await.unwrap();
    if own == 0 {
        let election = election.clone();
        tokio::spawn(async move {
            let _leadership = election.campaign().await.unwrap();
            std::future::pending::<()>().await;
        });
    }
    let gate = node.gate("gate@127.0.0.1:0", cookie).start().await.unwrap();
    gate.set_revocations(Revocations::default());
    PRICES.allow_subscribing(&gate, |_| ["*"]).unwrap();
    let prices = PRICES.publisher(&node).unwrap();
    answer(gate.node().name());
    while let Some(price) = tokio::task::spawn_blocking(|| read(std::io::stdin().lock())).await.unwrap() {
        if let Some(price) = price {
            prices.publish("tea", &price).unwrap();
        }
        answer(Report {
            kib: figures::resident_kib(),
            cpu: machine::cpu().as_secs_f64(),
            guests: gate.stats().guests,
            leadership: election.leader().map(|leader| leader.token.to_string()),
        });
    }
}
