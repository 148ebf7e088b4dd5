//! A cluster whose nodes are started, stopped, killed, partitioned and frozen while they handle requests.

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::StartError;
use distribute::sim::Conditions;
use distribute::{Address, Config, Group, Mailbox, MailboxId, Method, Name, Node, NodeId, NodeName};
use kit::{World, ip, lossy, millis, secs};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use self::requests::{RequestResult, send_messages};
use super::model::{Event, Model, SentMessage};

const NAMES: [&str; 8] = ["alpha", "beta", "gamma", "delta", "epsilon", "zeta", "eta", "theta"];
const GROUPS: [&str; 3] = ["red", "green", "blue"];
const DOUBLE: Method<u64, u64> = Method::new("churn.double");

/// Time limit after the last fault until all nodes see each other.
const HEAL_TIMEOUT: Duration = secs(15);

/// Time limit after that until names, groups and monitors are correct on all nodes, and killed nodes are declared dead.
const SETTLE_TIMEOUT: Duration = secs(60);

/// Time limit for any request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

fn name(name: &str) -> Name<Event> {
    Name::parse(name).unwrap()
}

fn group(group: &str) -> Group<Event> {
    Group::parse(group).unwrap()
}

/// A running node with its mailboxes.
pub(super) struct RunningNode {
    pub(super) node: Node,
    pub(super) id: NodeId,
    mailboxes: Vec<Mailbox<Event>>,
    commands: mpsc::UnboundedSender<(SendCommand, PendingSend)>,
    sender_task: JoinHandle<()>,
}

/// A message that a node is to send.
enum SendCommand {
    Broadcast(&'static str, Duration),
    Send(Address<Event>),
}

/// Counts a send until it is completed or cancelled.
struct PendingSend(Arc<AtomicUsize>);

impl PendingSend {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count.clone())
    }
}

impl Drop for PendingSend {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(super) struct Run {
    pub(super) seed: u64,
    pub(super) rng: fastrand::Rng,
    world: World,
    pub(super) nodes: BTreeMap<u8, RunningNode>,
    /// Configuration of each node.
    config: Config,
    model: Model,
    /// Nodes that are shutting down. The shutdown is complete when the task has ended.
    leaving: Vec<(RunningNode, JoinHandle<()>)>,
    /// Hosts of killed nodes. They are cut off, so that no packet of the killed node arrives.
    killed: BTreeSet<u8>,
    frozen: BTreeSet<u8>,
    is_cut: bool,
    /// Whether there were no faults since the last check.
    is_fault_free: bool,
    requests: JoinSet<RequestResult>,
    send_results: Arc<Mutex<Vec<SentMessage>>>,
    /// Number of sends that are not completed yet.
    pending_sends: Arc<AtomicUsize>,
    /// Recently opened mailboxes, some of which are closed.
    recent_mailboxes: Vec<MailboxId>,
    next: u64,
    pub(super) counts: BTreeMap<&'static str, u64>,
}

impl Run {
    pub(super) fn new(seed: u64) -> Self {
        println!("SEED={seed}");
        Self {
            seed,
            rng: fastrand::Rng::with_seed(seed),
            world: World::with_fallback(seed),
            nodes: BTreeMap::new(),
            config: Config::local(),
            model: Model::default(),
            leaving: Vec::new(),
            killed: BTreeSet::new(),
            frozen: BTreeSet::new(),
            is_cut: false,
            is_fault_free: true,
            requests: JoinSet::new(),
            send_results: Arc::default(),
            pending_sends: Arc::default(),
            recent_mailboxes: Vec::new(),
            next: 0,
            counts: BTreeMap::new(),
        }
    }

    fn count(&mut self, label: &'static str) {
        *self.counts.entry(label).or_default() += 1;
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() { None } else { Some(from[self.rng.usize(..from.len())].clone()) }
    }

    pub(super) fn hosts(&self) -> Vec<u8> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn random_host(&mut self) -> u8 {
        let hosts = self.hosts();
        self.pick(&hosts).expect("a node is running")
    }

    /// Returns the lowest unused host number.
    pub(super) fn free_host(&self) -> u8 {
        let leaving = |host: u8| self.leaving.iter().any(|(running, _)| *running.id.name() == name_of(host));
        (1..).find(|host| !self.nodes.contains_key(host) && !leaving(*host)).expect("a host number is free")
    }

    /// Starts a node that joins through up to three running nodes.
    pub(super) async fn start(&mut self, host: u8) {
        assert!(!self.nodes.contains_key(&host), "SEED={}", self.seed);
        let mut seeds = self.hosts();
        self.rng.shuffle(&mut seeds);
        seeds.truncate(3);
        let deadline = Instant::now() + secs(60);
        let node = loop {
            let builder = self.world.builder("n", host).config(self.config.clone());
            let builder = seeds.iter().fold(builder, |builder, host| builder.join(name_of(*host)));
            match builder.start().await {
                Ok(node) => break node,
                // The port is in use until the previous generation, which is cut off, has ended.
                Err(StartError::Bind { .. }) if Instant::now() < deadline => self.pause(millis(500)).await,
                Err(error) => panic!("SEED={}: {error:?}", self.seed),
            }
        };
        if self.killed.remove(&host) {
            self.isolate(host, false);
        }
        node.handle(DOUBLE, |n| async move {
            sleep(millis(n % 40)).await;
            n.wrapping_mul(2)
        })
        .unwrap();
        let (commands, receiver) = mpsc::unbounded_channel();
        let id = node.id();
        let sender_task = tokio::spawn(send_messages(id.clone(), node.groups(), receiver, self.send_results.clone()));
        self.nodes.insert(host, RunningNode { id, mailboxes: Vec::new(), commands, sender_task, node });
        self.count("start");
    }

    /// Shuts the node on this host down.
    pub(super) fn stop(&mut self, host: u8) {
        let running = self.nodes.remove(&host).expect("the node is running");
        let node = running.node.clone();
        self.model.close(|mailbox_id| *mailbox_id.node() == running.id);
        self.leaving.push((running, tokio::spawn(async move { node.shutdown().await })));
        self.count("stop");
    }

    /// Kills the node on this host. Its peers receive no notification.
    pub(super) fn kill(&mut self, host: u8) {
        let running = self.nodes.remove(&host).expect("the node is running");
        self.killed.insert(host);
        self.isolate(host, true);
        self.remove_node(running);
        self.count("kill");
    }

    fn remove_node(&mut self, running: RunningNode) {
        running.sender_task.abort();
        self.model.close(|mailbox_id| *mailbox_id.node() == running.id);
    }

    /// Cuts a host off from all others, or reconnects it to all hosts whose nodes were not killed.
    fn isolate(&self, host: u8, is_cut: bool) {
        for other in (1..=MAX_HOST).filter(|other| *other != host) {
            if is_cut {
                self.world.network.cut(ip(host), ip(other));
            } else if !self.killed.contains(&other) {
                self.world.network.heal(ip(host), ip(other));
            }
        }
    }

    pub(super) fn cut(&mut self, one: &[u8], other: &[u8]) {
        let ips = |hosts: &[u8]| hosts.iter().map(|host| ip(*host)).collect::<Vec<_>>();
        self.world.network.partition(&ips(one), &ips(other));
        (self.is_cut, self.is_fault_free) = (true, false);
        self.count("cut");
    }

    /// Drops all packets in one direction.
    fn cut_one_way(&mut self, from: u8, to: u8) {
        self.world.network.cut_one_way(ip(from), ip(to));
        (self.is_cut, self.is_fault_free) = (true, false);
        self.count("cut one way");
    }

    /// Loses, reorders and duplicates packets.
    fn lose_packets(&mut self) {
        self.world.network.set_conditions(lossy());
        (self.is_cut, self.is_fault_free) = (true, false);
        self.count("lose");
    }

    pub(super) fn freeze(&mut self, host: u8) {
        self.world.network.freeze(ip(host));
        self.frozen.insert(host);
        self.is_fault_free = false;
        self.count("freeze");
    }

    /// Ends all partitions, packet loss and freezes.
    pub(super) fn heal(&mut self) {
        self.world.network.set_conditions(Conditions::default());
        self.world.network.heal_all();
        for host in &self.killed {
            self.isolate(*host, true);
        }
        for host in std::mem::take(&mut self.frozen) {
            self.world.network.thaw(ip(host));
        }
        self.is_cut = false;
        self.count("heal");
    }

    /// Lets the given time pass, while mailboxes are read.
    pub(super) async fn pause(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep(millis(20).min(end - Instant::now())).await;
            self.collect_results();
        }
    }

    /// Makes random requests for the given time, on average ten per second and node.
    pub(super) async fn run_load(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.random_request();
            let pause = 200_000 / self.nodes.len() as u64;
            let pause = Duration::from_micros(self.rng.u64(..pause));
            sleep(pause).await;
            self.collect_results();
        }
    }

    /// Partitions the cluster at random and heals it, `times` times, with requests before and after each heal.
    pub(super) async fn partitions(&mut self, times: u8) {
        for _ in 0..times {
            let mut hosts = self.hosts();
            self.rng.shuffle(&mut hosts);
            let (one, other) = hosts.split_at(self.rng.usize(1..hosts.len()));
            self.cut(one, other);
            let (cut, healed) = (self.rng.u64(..30), self.rng.u64(..10));
            self.run_load(millis(500)).await;
            self.pause(secs(cut)).await;
            self.heal();
            self.run_load(millis(500)).await;
            self.pause(secs(healed)).await;
        }
    }

    /// Returns whether the node on this host may end. A ready node must remain, because new nodes wait for one when
    /// they join.
    fn may_end(&self, host: u8) -> bool {
        let is_ready = |(other, running): (&u8, &RunningNode)| *other != host && running.node.is_ready();
        self.nodes.len() > 2 && self.nodes.iter().any(is_ready)
    }

    /// Makes a few random requests, or starts, stops or disturbs a node or the network.
    pub(super) async fn random_step(&mut self, max: usize) {
        let host = self.random_host();
        let hosts = self.hosts();
        match self.rng.u16(..1_000) {
            0..30 if hosts.len() < max => {
                let host = self.free_host();
                self.start(host).await;
            }
            30..42 if self.may_end(host) => self.stop(host),
            42..60 if self.may_end(host) => self.kill(host),
            60..80 if !self.is_cut => {
                let (one, other): (Vec<u8>, Vec<u8>) = hosts.iter().partition(|_| self.rng.bool());
                self.cut(&one, &other);
            }
            80..95 if !self.is_cut && hosts.len() > 1 => {
                let other = self.pick(&hosts.into_iter().filter(|other| *other != host).collect::<Vec<_>>());
                let other = other.expect("another node is running");
                if self.rng.bool() { self.cut(&[host], &[other]) } else { self.cut_one_way(host, other) }
            }
            95..105 if !self.is_cut => self.lose_packets(),
            105..120 => self.heal(),
            120..135 if self.frozen.is_empty() => self.freeze(host),
            135..160 => {
                let time = self.rng.u64(2..30);
                self.pause(secs(time)).await;
            }
            _ => {
                for _ in 0..self.rng.u8(1..5) {
                    self.random_request();
                }
            }
        }
        let time = self.rng.u64(..150);
        self.pause(millis(time)).await;
    }

    /// Returns the index of a random mailbox on this host. Opens a new one if there are few.
    fn random_mailbox(&mut self, host: u8) -> usize {
        let count = self.nodes[&host].mailboxes.len();
        if count < 3 || count < 6 && self.rng.u8(..8) == 0 {
            let running = self.nodes.get_mut(&host).expect("the node is running");
            let mailbox = running.node.mailbox();
            self.model.open.insert(mailbox.id());
            self.recent_mailboxes.push(mailbox.id());
            if self.recent_mailboxes.len() > 100 {
                self.recent_mailboxes.remove(0);
            }
            running.mailboxes.push(mailbox);
            return count;
        }
        self.rng.usize(..count)
    }

    fn close(&mut self, mut mailbox: Mailbox<Event>) {
        let mailbox_id = mailbox.id();
        while let Ok(event) = mailbox.try_recv() {
            self.model.record_received(&mailbox_id, event);
        }
        self.model.close(|id| *id == mailbox_id);
    }

    /// Collects all messages that have arrived and the results of all completed requests.
    pub(super) fn collect_results(&mut self) {
        let leaving = self.leaving.iter_mut().map(|(running, _)| running);
        for running in self.nodes.values_mut().chain(leaving) {
            for mailbox in &mut running.mailboxes {
                let mailbox_id = mailbox.id();
                while let Ok(event) = mailbox.try_recv() {
                    self.model.record_received(&mailbox_id, event);
                }
            }
        }
        self.model.poll();
        while let Some(response) = self.requests.try_join_next() {
            self.check_result(response.expect("no request panics"));
        }
        let stopped: Vec<_> = self.leaving.extract_if(.., |(_, shutdown)| shutdown.is_finished()).collect();
        for (running, _) in stopped {
            self.remove_node(running);
        }
        self.model.sent.append(&mut self.send_results.lock().unwrap());
    }

    fn is_running(&self, id: &NodeId) -> bool {
        self.nodes.values().any(|running| running.id == *id)
    }

    /// Heals the network, waits until all requests have completed, and checks the state of the cluster.
    pub(super) async fn settle_and_check(&mut self) {
        if self.is_cut || !self.frozen.is_empty() {
            self.heal();
        }
        let healed = Instant::now();
        while let Err(error) = self.check_members() {
            assert!(healed.elapsed() < HEAL_TIMEOUT, "SEED={}: {error}", self.seed);
            self.pause(millis(100)).await;
        }
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        while !self.requests.is_empty() || self.pending_sends.load(Ordering::Relaxed) > 0 || !self.leaving.is_empty() {
            assert!(Instant::now() < deadline, "SEED={}: requests are still pending", self.seed);
            self.pause(millis(100)).await;
        }
        assert_eq!(self.model.removing.len(), 0, "SEED={}", self.seed);
        let (started, mut is_reported) = (Instant::now(), false);
        while let Err(error) = self.check() {
            let waited = started.elapsed();
            assert!(waited < SETTLE_TIMEOUT, "SEED={}: {error}", self.seed);
            if !is_reported && waited > SETTLE_TIMEOUT / 5 {
                println!("SEED={}: after {waited:?} still: {error}", self.seed);
                is_reported = true;
            }
            self.pause(millis(250)).await;
        }
        // The state must remain correct.
        self.pause(secs(3)).await;
        if let Err(error) = self.check() {
            panic!("SEED={}: the state became wrong again: {error}", self.seed);
        }
        let live = self.live();
        self.model.discard_checked(&live);
        self.is_fault_free = true;
    }

    fn live(&self) -> BTreeSet<NodeId> {
        self.nodes.values().map(|running| running.id.clone()).collect()
    }

    /// Checks that all nodes see each other. Nodes that were killed recently may still be visible.
    fn check_members(&self) -> Result<(), String> {
        let live = self.live();
        for RunningNode { node, id, .. } in self.nodes.values() {
            let alive: BTreeSet<_> = node.membership().alive().into_iter().collect();
            if !alive.is_superset(&live) {
                return Err(format!("{id} sees {alive:?}, not all of {live:?}"));
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        let live = self.live();
        let names = self.nodes.values().next().map(|running| running.node.registry().entries()).unwrap_or_default();
        for RunningNode { node, id, .. } in self.nodes.values() {
            let ensure = |label: &str, holds: bool| if holds { Ok(()) } else { Err(format!("{id}: {label}")) };
            ensure("is another generation", node.id() == *id)?;
            let alive: BTreeSet<_> = node.membership().alive().into_iter().collect();
            ensure(&format!("sees {alive:?}, not {live:?}"), alive == live)?;
            ensure("is not ready", node.is_ready())?;
            let peers = node.sessions();
            ensure(&format!("has sessions with {peers:?}"), peers.iter().all(|peer| live.contains(peer)))?;
            let stats = node.stats().calls;
            let open = (stats.pending, stats.pending_mailbox_calls, stats.handlers, stats.handler_bytes);
            ensure(&format!("waits for calls: {open:?}"), open == (0, 0, 0, 0))?;
            let entries = node.registry().entries();
            ensure(&format!("has {entries:?}, not {names:?}"), entries == names)?;
            ensure("counts its names wrongly", node.registry().count() == names.len())?;
            for group_name in GROUPS {
                let members = node.groups().entries(group(group_name));
                let members: BTreeMap<_, _> =
                    members.into_iter().map(|member| (member.mailbox, member.count)).collect();
                let joined = self.model.joined.iter().filter(|((key, _), _)| *key == group_name);
                let joined: BTreeMap<_, _> =
                    joined.map(|((_, mailbox_id), times)| (mailbox_id.clone(), *times)).collect();
                ensure(&format!("in {group_name} sees {members:?}, not {joined:?}"), members == joined)?;
            }
            let groups: BTreeSet<_> = self.model.joined.keys().map(|(key, _)| *key).collect();
            ensure("lists other groups", node.groups().names().iter().map(|key| &**key).eq(groups))?;
        }
        self.model.check(&live, &names, self.is_fault_free)
    }

    /// Stops all nodes and checks that no task is left.
    pub(super) async fn end(mut self, tasks: usize) {
        self.settle_and_check().await;
        for host in self.hosts() {
            self.stop(host);
        }
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let alive = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        while !self.leaving.is_empty() || alive() > tasks {
            assert!(Instant::now() < deadline, "SEED={}: {} tasks are left of {tasks}", self.seed, alive());
            self.pause(millis(100)).await;
        }
        println!("SEED={}: {:?}", self.seed, self.counts);
    }
}

/// Highest host number.
const MAX_HOST: u8 = 40;

fn name_of(host: u8) -> NodeName {
    NodeName::parse(&format!("n@10.0.0.{host}")).unwrap()
}
