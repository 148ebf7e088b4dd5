//! Whole nodes on the in-memory network, with a round trip of 2 ms. Hosts report closed ports, so nodes check them.
//!
//! Traffic is that of the delivered datagrams, with their IP and UDP headers. The traffic of an event is that of the 30 s
//! from its start, without the idle traffic.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use distribute::sim::{Conditions, Nat, Network};
use distribute::{Cookie, Group, Mailbox, Name, Node};
use measure::machine;
use tokio::time::{Instant, sleep, sleep_until};

use crate::HEAP;

const GROUP: Group<u64> = Group::new("all");

/// Time after which the connections of the start have closed as idle.
const SETTLE: Duration = Duration::from_secs(90);

/// Duration of a measurement of traffic.
const WINDOW: Duration = Duration::from_secs(30);

const TIMEOUT: Duration = Duration::from_secs(900);

const HEADERS_SIZE: u64 = 28;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) has_loss: bool,
    pub(crate) has_nats: bool,
    pub(crate) has_partitions: bool,
}

struct Member {
    node: Node,
    /// Public address.
    ip: IpAddr,
    mailbox: Mailbox<u64>,
}

struct Cluster {
    network: Network,
    cookie: Cookie,
    options: Options,
    members: Vec<Member>,
    size: usize,
    /// Start in virtual time, in real time and in CPU time.
    started: (Instant, std::time::Instant, Duration),
    /// Bytes per second and node.
    idle_rate: f64,
    rows: Vec<(&'static str, String)>,
}

/// Returns the title and the value of each row of the table.
pub(crate) fn run(size: usize, options: Options) -> Vec<(&'static str, String)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let network = Network::new(1);
        network.relay_around_cuts();
        let loss = if options.has_loss { 0.01 } else { 0.0 };
        network.set_conditions(Conditions::default().latency(Duration::from_micros(500)).loss(loss));
        network.report_closed_ports();
        let started = (Instant::now(), std::time::Instant::now(), machine::cpu());
        let (cookie, members, rows) = (Cookie::generate(), Vec::new(), Vec::new());
        let mut cluster = Cluster { network, cookie, options, members, size, started, idle_rate: 0.0, rows };
        let heap = HEAP.allocated();
        cluster.form().await;
        cluster.idle(heap).await;
        cluster.changes().await;
        cluster.crashes().await;
        if options.has_partitions {
            cluster.partitions().await;
        }
        let (wall, cpu) = (started.1.elapsed().as_secs_f64(), (machine::cpu() - started.2).as_secs_f64());
        cluster.report("whole run: real time; CPU time", format!("{wall:.0} s; {cpu:.0} s"));
        cluster.rows
    })
}

fn name(text: String) -> Name<u64> {
    Name::parse(text).unwrap()
}

fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

impl Cluster {
    fn log(&self, text: &str) {
        let (time, wall, cpu) = (self.started.0.elapsed(), self.started.1.elapsed(), machine::cpu() - self.started.2);
        eprintln!("{} nodes, at {time:.1?} (real {wall:.0?}, CPU {cpu:.0?}): {text}", self.size);
    }

    fn report(&mut self, title: &'static str, value: String) {
        self.log(&format!("{title}: {value}"));
        self.rows.push((title, value));
    }

    /// Returns the bytes that have been delivered so far.
    fn bytes(&self) -> f64 {
        let stats = self.network.stats();
        (stats.bytes_delivered + HEADERS_SIZE * stats.delivered) as f64
    }

    /// Returns the time until the condition holds on each node.
    async fn until_all(&self, what: &str, condition: impl Fn(&Node) -> bool) -> Duration {
        let (start, mut logged) = (Instant::now(), std::time::Instant::now());
        let mut waiting: Vec<_> = self.members.iter().map(|member| &member.node).collect();
        loop {
            while waiting.pop_if(|node| condition(node)).is_some() {}
            if waiting.is_empty() {
                return start.elapsed();
            }
            assert!(start.elapsed() < TIMEOUT, "not in time: {what}");
            if logged.elapsed() > Duration::from_secs(10) {
                logged = std::time::Instant::now();
                self.log(&format!("{what}: waiting for {}", waiting.iter().filter(|node| !condition(node)).count()));
            }
            sleep(Duration::from_millis(2)).await;
        }
    }

    async fn start(&mut self, number: usize) -> Node {
        let ip = IpAddr::from(Ipv4Addr::from_bits(0x0a00_0001 + number as u32));
        let is_behind_nat = self.options.has_nats && number % 4 == 3;
        let host = match is_behind_nat {
            true => self.network.nat(ip, Nat::easy()).host([192, 168, 1, 2]),
            false => self.network.host(ip),
        };
        let builder = Node::member(format!("n{number}@{}", host.ip()), self.cookie.clone()).network(&host);
        let builder = self.members.first().into_iter().fold(builder, |builder, seed| builder.join(seed.node.name()));
        let node = if is_behind_nat { builder.outbound_only() } else { builder }.start().await.unwrap();
        self.members.push(Member { mailbox: node.mailbox(), node: node.clone(), ip });
        node
    }

    async fn form(&mut self) {
        let (size, start) = (self.size, Instant::now());
        for number in 0..size {
            self.start(number).await;
        }
        let registrations = self.members.iter().enumerate().map(async |(number, Member { node, mailbox, .. })| {
            node.ready().await.unwrap();
            let ready = start.elapsed();
            node.groups().join(GROUP, mailbox).unwrap();
            node.registry().register(name(format!("node/{number}")), mailbox).await.unwrap();
            ready
        });
        let is_complete = |node: &Node| node.registry().count() == size && node.groups().count(GROUP) == size;
        let (ready, formed) =
            tokio::join!(futures_util::future::join_all(registrations), self.until_all("forming", is_complete));
        self.report("all ready", seconds(ready.into_iter().max().unwrap()));
        let traffic = self.bytes() / size as f64 / 1e3;
        self.report("all have all names and groups; traffic", format!("{}; {traffic:.0} kB", seconds(formed)));
    }

    async fn idle(&mut self, heap_before: usize) {
        for _ in 0..SETTLE.as_secs() / 15 {
            sleep(Duration::from_secs(15)).await;
            self.log("waiting for unused connections to close");
        }
        let (bytes, cpu, size) = (self.bytes(), machine::cpu(), self.size as f64);
        sleep(WINDOW).await;
        self.idle_rate = (self.bytes() - bytes) / size / WINDOW.as_secs_f64();
        let cpu = (machine::cpu() - cpu).as_secs_f64() / size / WINDOW.as_secs_f64();
        let heap = HEAP.allocated().saturating_sub(heap_before) as f64 / size;
        let (mut connections, mut most, mut suspicions) = (0, 0, 0);
        for Member { node, .. } in &self.members {
            let stats = node.stats();
            let count = stats.peers.iter().filter(|peer| peer.connection.is_some()).count();
            (connections, most) = (connections + count, most.max(count));
            suspicions += stats.membership.refutations;
            assert_eq!(stats.registry.lost, 0);
        }
        self.report("idle traffic", format!("{:.0} B/s", self.idle_rate));
        self.report("idle connections: mean; maximum", format!("{:.1}; {most}", connections as f64 / size));
        self.report("idle CPU time", format!("{:.2} ms/s", cpu * 1e3));
        self.report("heap", format!("{:.1} MB", heap / 1e6));
        self.report("false suspicions so far, in the cluster", suspicions.to_string());
    }

    /// Returns the traffic per node of the event that started at this time and count of bytes, in kB.
    async fn traffic_since(&self, (start, bytes): (Instant, f64)) -> f64 {
        sleep_until(start + WINDOW).await;
        ((self.bytes() - bytes) / self.members.len() as f64 - self.idle_rate * start.elapsed().as_secs_f64()) / 1e3
    }

    async fn changes(&mut self) {
        const CHANGES: usize = 10;
        let (before, mut times) = ((Instant::now(), self.bytes()), Vec::new());
        for change in 0..CHANGES {
            let Member { node, mailbox, .. } = &self.members[(change * 37 + 3) % self.size];
            let text = format!("change/{change}");
            times.push(if change % 2 == 0 {
                let name = name(text);
                node.registry().register(name.clone(), mailbox).await.unwrap();
                self.until_all("name", |node| node.registry().entry(name.clone()).is_some()).await
            } else {
                let group = Group::<u64>::parse(text).unwrap();
                node.groups().join(group.clone(), mailbox).unwrap();
                self.until_all("group", |node| node.groups().count(group.clone()) == 1).await
            });
            sleep(Duration::from_secs(1)).await;
        }
        times.sort();
        let traffic = self.traffic_since(before).await / CHANGES as f64;
        let times = format!("{}; {}", seconds(times[CHANGES / 2]), seconds(times[CHANGES - 1]));
        self.report("a name or group change reaches all: median; maximum", times);
        self.report("traffic for one change", format!("{traffic:.1} kB"));

        let before = (Instant::now(), self.bytes());
        let joiner = self.start(self.size).await;
        let is_known = |node: &Node| joiner.is_ready() && node.membership().member(joiner.name()).is_some();
        let time = seconds(self.until_all("join", is_known).await);
        let traffic = self.traffic_since(before).await;
        self.report("a new node is ready and known to all; traffic", format!("{time}; {traffic:.1} kB"));
    }

    /// Removes a member, and returns the time until all others have declared it dead, with the traffic.
    async fn crash(&mut self, index: usize, closes_port: bool) -> (Duration, f64) {
        let before = (Instant::now(), self.bytes());
        let Member { node: crashed, ip, .. } = self.members.remove(index);
        if closes_port {
            self.network.kill(ip);
        } else {
            self.network.partition(&[ip], &self.members.iter().map(|member| member.ip).collect::<Vec<_>>());
        }
        let name = crashed.name().clone();
        tokio::spawn(async move { crashed.shutdown().await });
        let is_dead = |node: &Node| node.membership().member(&name).is_none_or(|member| !member.state.is_live());
        (self.until_all("crash", is_dead).await, self.traffic_since(before).await)
    }

    async fn crashes(&mut self) {
        // Apart from the seed, the arbiters have the most sessions.
        let by_sessions = |cluster: &Self| {
            let mut indices: Vec<_> = (1..cluster.members.len()).collect();
            let is_public = |member: &Member| member.node.name().host().parse() == Ok(member.ip);
            indices.retain(|index| is_public(&cluster.members[*index]));
            indices.sort_by_cached_key(|index| cluster.members[*index].node.stats().peers.len());
            indices
        };
        let (mut times, mut traffic) = (Vec::new(), Vec::new());
        for round in 0..3 {
            let behind_nat = self.members.iter().position(|member| member.node.name().host() == "192.168.1.2");
            let indices = by_sessions(self);
            let index = behind_nat.filter(|_| round == 0).unwrap_or(indices[indices.len() / 2]);
            let (time, bytes) = self.crash(index, false).await;
            times.push(time);
            traffic.push(bytes);
        }
        times.sort();
        traffic.sort_by(f64::total_cmp);
        self.report(
            "a crash is known to all: median; maximum",
            format!("{}; {}", seconds(times[1]), seconds(times[2])),
        );
        self.report("traffic for one crash: median; maximum", format!("{:.1} kB; {:.1} kB", traffic[1], traffic[2]));
        let (time, traffic) = self.crash(*by_sessions(self).last().unwrap(), false).await;
        self.report("crash of an arbiter", format!("{}; {traffic:.1} kB", seconds(time)));
        let (time, traffic) = self.crash(by_sessions(self)[0], true).await;
        self.report("killed process, whose host reports it", format!("{}; {traffic:.1} kB", seconds(time)));
    }

    async fn partitions(&mut self) {
        let ips: Vec<_> = self.members.iter().map(|member| member.ip).collect();
        let names = self.members[0].node.registry().count();
        let (one, other) = ips.split_at(ips.len() / 2);
        let (mut splits, mut heals) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            self.network.partition(one, other);
            let is_split = |node: &Node| node.membership().alive().len() <= other.len();
            splits.push(seconds(self.until_all("partition", is_split).await));
            self.network.heal_all();
            let is_whole =
                |node: &Node| node.registry().count() == names && node.membership().alive().len() == ips.len();
            heals.push(seconds(self.until_all("heal", is_whole).await));
            sleep(WINDOW).await;
        }
        self.report("each half has declared the other dead", splits.join("; "));
        self.report("all members and names are back", heals.join("; "));
    }
}
