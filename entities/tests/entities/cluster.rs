//! Clusters on the in-memory network.

use std::net::IpAddr;
use std::time::Duration;

use distribute::message::Envelope;
use distribute::sim::{Conditions, Network};
use distribute::{Bytes, Cookie, Node, NodeName};
use distribute_entities::stats::HostStats;
use distribute_entities::store::{Fault, Store, Write};
use distribute_entities::{Entities, Hosting, Key, MemoryStore, RemoteStore};
use kit::{ip, millis, secs, until};

use crate::any_store::AnyStore;
use crate::log::{Log, Probe};

pub(crate) const KIND: &str = "test.log";

/// Time within which the shards of a failed host answer again.
pub(crate) const RECOVERY: Duration = secs(8);

/// Lets hosts reach equal shares within seconds.
pub(crate) fn eager(hosting: Hosting) -> Hosting {
    hosting.balance_delay(Duration::ZERO).max_moves(1024)
}

/// The seed node, which only calls, with the things that the hosts share.
pub(crate) struct Cluster {
    pub(crate) network: Network,
    pub(crate) cookie: Cookie,
    pub(crate) seed: Node,
    pub(crate) logs: Entities<Log>,
    /// A handle without faults.
    pub(crate) store: MemoryStore,
    /// The handle that the seed serves, if the hosts use it through the network.
    pub(crate) served: Option<MemoryStore>,
    /// They replace `store`.
    #[cfg(feature = "replicated")]
    pub(crate) voters: Option<crate::voters::Voters>,
    pub(crate) probe: Probe,
    pub(crate) settings: fn(Hosting) -> Hosting,
}

pub(crate) struct Host {
    pub(crate) node: Node,
    pub(crate) ip: IpAddr,
    pub(crate) logs: Entities<Log>,
    /// The handle of this host, for faults. It is unused if the store is served.
    pub(crate) store: MemoryStore,
}

/// Address of the seed node.
pub(crate) const SEED: u8 = 250;

impl Cluster {
    pub(crate) async fn new() -> Self {
        Self::on(Network::new(1), MemoryStore::new(), SEED).await
    }

    pub(crate) async fn on(network: Network, store: MemoryStore, number: u8) -> Self {
        network.set_conditions(Conditions::default().latency(millis(1)));
        let (cookie, host) = (Cookie::generate(), network.host(ip(number)));
        let seed = Node::member(format!("seed@{}", ip(number)), cookie.clone()).network(&host);
        let seed = seed.start().await.unwrap();
        let logs = Entities::new(&seed);
        Self {
            network,
            cookie,
            seed,
            logs,
            store,
            served: None,
            #[cfg(feature = "replicated")]
            voters: None,
            probe: Probe::default(),
            settings: eager,
        }
    }

    /// Lets the hosts use the store through the seed, so that faults of the network also affect the store.
    pub(crate) async fn with_served_store(self) -> Self {
        let served = self.store.connect();
        RemoteStore::serve(&self.seed, served.clone()).await.unwrap();
        Self { served: Some(served), ..self }
    }

    #[cfg(feature = "replicated")]
    pub(crate) async fn with_voters(self) -> Self {
        Self { voters: Some(crate::voters::Voters::start(&self).await), ..self }
    }

    /// Returns the store for a host whose handle for faults is `own`.
    #[cfg_attr(not(feature = "replicated"), allow(clippy::unused_async))]
    pub(crate) async fn store_for(&self, node: &Node, own: &MemoryStore) -> AnyStore {
        #[cfg(feature = "replicated")]
        if let Some(voters) = &self.voters {
            return AnyStore::Replicated(voters.connect(node).await);
        }
        match self.served {
            Some(_) if node.name() != self.seed.name() => AnyStore::Remote(RemoteStore::new(node, self.seed.name())),
            _ => AnyStore::Memory(own.clone()),
        }
    }

    /// Returns a handle without faults, also of a replicated store.
    pub(crate) async fn reader(&self) -> AnyStore {
        self.store_for(&self.seed, &self.store).await
    }

    /// Starts a node that hosts nothing.
    pub(crate) async fn node(&self, number: u8) -> Node {
        let builder = Node::member(format!("n{number}@{}", ip(number)), self.cookie.clone());
        let node = builder.network(&self.network.host(ip(number))).join(self.seed.name()).start().await.unwrap();
        node.ready().await.unwrap();
        node
    }

    pub(crate) async fn host(&self, number: u8) -> Host {
        let (node, store) = (self.node(number).await, self.store.connect());
        let logs = Entities::new(&node);
        let hosting = logs.host(self.store_for(&node, &store).await);
        (self.settings)(hosting.shared(self.probe.clone())).await.unwrap();
        Host { node, ip: ip(number), logs, store }
    }

    /// Starts hosts with the numbers from 1, and waits until they have equal shares.
    pub(crate) async fn hosts(&self, count: u8) -> Vec<Host> {
        let mut hosts = Vec::new();
        for number in 1..=count {
            hosts.push(self.host(number).await);
        }
        balanced(&hosts).await;
        hosts
    }

    /// Ends a host without any further packet or operation of the store.
    pub(crate) fn crash(&self, host: Host) {
        self.network.kill(host.ip);
        host.store.set_faults(|_| Some(Fault::Hang));
    }

    /// Returns a key that a node hosts.
    pub(crate) async fn key_on(&self, node: &NodeName) -> String {
        for key in (0..200).map(|number| format!("key/{number}")) {
            if self.logs.get(&key).owner().await.unwrap().0 == *node {
                return key;
            }
        }
        panic!("{node} has no shards")
    }

    pub(crate) async fn stored_bytes(&self, key: &str) -> Option<Bytes> {
        self.reader().await.load(KIND, &[key.into()]).await.unwrap().remove(0)
    }

    pub(crate) async fn stored(&self, key: &str) -> Option<Vec<u64>> {
        Some(Envelope::from_bytes(self.stored_bytes(key).await?).unwrap().decode::<Log>().unwrap().numbers)
    }

    /// Returns the epoch of the shard of a key in the store.
    pub(crate) async fn epoch(&self, key: &str) -> u64 {
        let name = format!("shard/{:04}", Key::from(key).shard());
        self.store.rows(KIND, &name).await.unwrap()[0].version
    }

    /// Returns the number of all moves and first assignments.
    pub(crate) async fn moves(&self) -> u64 {
        self.store.rows(KIND, "shard/").await.unwrap().iter().map(|row| row.version).sum()
    }

    /// Puts bytes into the store for a key that no host has written.
    pub(crate) async fn plant(&self, key: &str, state: Bytes) {
        let write = Write { key: key.into(), epoch: self.epoch(key).await, sequence: 0, state: Some(state) };
        assert_eq!(self.store.save(KIND, &[write]).await, Ok(vec![true]));
    }
}

impl Host {
    pub(crate) fn stats(&self) -> HostStats {
        self.logs.stats().unwrap()
    }
}

/// Waits until the hosts serve all shards, and their numbers differ by at most one.
pub(crate) async fn balanced(hosts: &[Host]) {
    until("equal shares", || {
        let shards: Vec<_> = hosts.iter().map(|host| host.stats().shards).collect();
        let share = 1024 / hosts.len() as u64;
        shards.iter().sum::<u64>() == 1024 && shards.iter().all(|count| (share..=share + 1).contains(count))
    })
    .await;
}
