//! The machines of the application: a data centre, and a shop and a device behind NATs.

use std::collections::BTreeMap;

use distribute::guest::Gate;
use distribute::sim::{Conditions, Nat};
use distribute::{Config, Cookie, Error, Node, NodeName};
use distribute_entities::queue::Consumer;
use distribute_entities::{MemoryStore, Queue, Queues, RemoteStore};
use futures_util::future::join_all;
use kit::{World, ip, millis, secs, until, within};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::application;
use super::ledger::Ledger;
use crate::poor_links::{Link, SERVERS, SHOP, client};

pub(super) const SEED: u8 = SERVERS[0];
/// A server that only some events start.
pub(super) const SPARE: u8 = 4;
pub(super) const STORE: u8 = 10;
pub(super) const WORKER: u8 = 20;
pub(super) const DEVICE: u8 = 110;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    /// Three servers, a node for the store, and a worker.
    Apart,
    /// Like `Apart`, but the servers are the voters of a replicated store, and the node for the store is idle.
    #[cfg(feature = "replicated")]
    Voters,
    OneNode,
    /// One node with the smallest `memory_budget`, and with the [idle consumers](Site::idle_consumers).
    SmallMemory,
}

impl Layout {
    fn is_one_node(self) -> bool {
        matches!(self, Self::OneNode | Self::SmallMemory)
    }
}

/// Resources of an idle site, by name.
pub(super) type Idle = BTreeMap<&'static str, u64>;

pub(super) struct Process {
    pub(super) node: Node,
    pub(super) gate: Option<Gate>,
    /// Tasks that issue work. They end before the shutdown.
    pub(super) sources: JoinSet<Result<(), Error>>,
    tasks: JoinSet<Result<(), Error>>,
}

impl Process {
    fn new(node: Node) -> Self {
        Self { node, gate: None, sources: JoinSet::new(), tasks: JoinSet::new() }
    }

    fn assert_no_task_failed(&mut self) {
        while let Some(ended) = self.sources.try_join_next().or_else(|| self.tasks.try_join_next()) {
            ended.unwrap().unwrap();
        }
    }

    async fn stop(mut self) {
        self.assert_no_task_failed();
        self.sources.shutdown().await;
        within(secs(13), self.node.shutdown()).await;
    }
}

pub(super) struct Site {
    pub(super) world: World,
    pub(super) ledger: Ledger,
    pub(super) store: MemoryStore,
    /// The name under which a starting server expects the store.
    pub(super) store_name: NodeName,
    pub(super) processes: BTreeMap<u8, Process>,
    #[cfg(feature = "replicated")]
    disks: tempfile::TempDir,
    layout: Layout,
    guest_cookie: Cookie,
    epoch: Instant,
}

impl Site {
    pub(super) async fn start(seed: u64, layout: Layout) -> Self {
        let world = World::with_fallback(seed);
        world.network.set_conditions(Conditions::default().latency(millis(1)));
        let store_host = if layout.is_one_node() { SEED } else { STORE };
        let mut site = Self {
            world,
            ledger: Ledger::default(),
            store: MemoryStore::new(),
            store_name: format!("server@{}", ip(store_host)).parse().unwrap(),
            processes: BTreeMap::new(),
            #[cfg(feature = "replicated")]
            disks: tempfile::tempdir().unwrap(),
            layout,
            guest_cookie: Cookie::generate(),
            epoch: Instant::now(),
        };
        site.boot(&site.centre()).await;
        let shop = client(&site.world, Link::HardNat, "shop", SHOP).config(site.config());
        let mut shop = Process::new(shop.start().await.unwrap());
        shop.sources.spawn(application::shop(shop.node.clone(), site.ledger.clone()));
        let mut device = Process::new(site.guest(DEVICE).await);
        device.sources.spawn(application::device(device.node.clone(), site.ledger.clone()));
        site.processes.extend([(SHOP, shop), (DEVICE, device)]);
        if layout == Layout::SmallMemory {
            for consumer in site.idle_consumers() {
                consumer.create().await.unwrap();
            }
        }
        // The hosts even out their shards meanwhile.
        sleep(millis(60_100)).await;
        site.ledger.set_open(true);
        site
    }

    pub(super) fn idle_consumers(&self) -> impl Iterator<Item = Consumer<u8>> {
        let queues = Queues::new(self.node(SHOP));
        (0..33).map(move |number| queues.consumer(Queue::parse(format!("idle{number}")).unwrap(), "worker"))
    }

    /// Replaces the worker by an outbound-only node with the same name, which contains the address of [`WORKER`].
    pub(super) async fn move_worker(&mut self, host: u8) {
        self.stop(&[WORKER]).await;
        let builder = self.world.builder_named(&format!("server@{}", ip(WORKER)), ip(host));
        let node = builder.outbound_only().join(self.node(SEED).name()).start().await.unwrap();
        let mut process = Process::new(node.clone());
        process.tasks.spawn(application::worker(node, self.ledger.clone()));
        self.processes.insert(WORKER, process);
    }

    /// Returns the hosts of the data centre.
    pub(super) fn centre(&self) -> Vec<u8> {
        if self.layout.is_one_node() { vec![SEED] } else { [&SERVERS[..], &[STORE, WORKER]].concat() }
    }

    pub(super) fn node(&self, host: u8) -> &Node {
        &self.processes[&host].node
    }

    /// Starts the processes of hosts, and does not wait for their programs.
    pub(super) async fn boot(&mut self, hosts: &[u8]) {
        for &host in hosts {
            let process = self.process(host).await;
            assert!(self.processes.insert(host, process).is_none());
        }
    }

    fn config(&self) -> Config {
        let mut config = Config::default();
        config.memory_budget = (self.layout == Layout::SmallMemory).then_some(137 << 20);
        config
    }

    async fn process(&self, host: u8) -> Process {
        let mut builder = self.world.builder("server", host).config(self.config());
        if host != SEED {
            builder = builder.join(format!("server@{}", ip(SEED)));
        }
        let node = builder.start().await.unwrap();
        let ledger = || self.ledger.clone();
        let mut process = Process::new(node.clone());
        if host == STORE || self.layout.is_one_node() {
            RemoteStore::serve(&node, self.store.clone()).await.unwrap();
        }
        if host == WORKER || self.layout.is_one_node() {
            process.tasks.spawn(application::worker(node.clone(), ledger()));
        }
        if host <= SPARE {
            let gate = node.gate(format!("gate@{}:4371", ip(host)), self.guest_cookie.clone()).start().await.unwrap();
            process.tasks.spawn(application::server(gate.clone(), ledger()));
            self.start_hosts(&mut process);
            process.sources.spawn(application::announcer(node, ledger()));
            process.gate = Some(gate);
        }
        process
    }

    fn start_hosts(&self, process: &mut Process) {
        let node = process.node.clone();
        let ledger = self.ledger.clone();
        let epoch = self.epoch;
        #[cfg(feature = "replicated")]
        if self.layout == Layout::Voters {
            let path = self.disks.path().join(node.name().host());
            process.tasks.spawn(async move {
                let voters = SERVERS.map(|host| format!("server@{}", ip(host)));
                let store = distribute_entities::ReplicatedStore::open(&node, path, voters).await?;
                application::host(node, ledger, store, epoch).await
            });
            return;
        }
        let store = RemoteStore::new(&node, &self.store_name);
        process.tasks.spawn(application::host(node, ledger, store, epoch));
    }

    pub(super) async fn guest(&self, host: u8) -> Node {
        let credential = kit::gates::credential(&format!("device{host}@shop")).call("report").call("queue.sales.send");
        let machine = self.world.network.nat(ip(host), Nat::hard()).host([192, 168, 0, 2]);
        let mut builder = Node::guest(credential.issue(&self.guest_cookie).unwrap()).network(&machine);
        for server in self.centre().into_iter().filter(|host| SERVERS.contains(host)) {
            builder = builder.join(format!("{}:4371", ip(server)));
        }
        builder.start().await.unwrap()
    }

    /// Shuts nodes down together.
    pub(super) async fn stop(&mut self, hosts: &[u8]) {
        join_all(hosts.iter().map(|host| self.processes.remove(host).unwrap().stop())).await;
    }

    pub(super) fn cut_power(&mut self) {
        for host in self.centre() {
            self.world.network.kill(ip(host));
            self.processes.remove(&host).unwrap().assert_no_task_failed();
        }
    }

    pub(super) async fn measure_idle(&self) -> Idle {
        let before = self.world.network.stats().sent;
        sleep(secs(10)).await;
        let stats: Vec<_> = self.processes.values().map(|process| process.node.stats()).collect();
        Idle::from([
            ("datagrams", self.world.network.stats().sent - before),
            ("tasks", Handle::current().metrics().num_alive_tasks() as u64),
            ("mailboxes", stats.iter().map(|node| node.mailboxes as u64).sum()),
            ("bytes of handlers", stats.iter().map(|node| node.calls.handler_bytes as u64).sum()),
        ])
    }

    /// Stops all nodes, and checks that no handler or state of any generation remains.
    pub(super) async fn shut_down(mut self) {
        let hosts: Vec<_> = self.processes.keys().copied().collect();
        self.stop(&hosts).await;
        until("the application is dropped", || self.ledger.users() == 0).await;
        drop(self);
        until("all tasks have ended", || Handle::current().metrics().num_alive_tasks() == 0).await;
    }
}
