//! Three further nodes of a [`Cluster`] with a replicated store, and their random faults.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;

use distribute::sim::Network;
use distribute::{Cookie, Node, NodeName};
use distribute_entities::ReplicatedStore;
use fastrand::Rng;
use futures_util::future::join_all;
use kit::{ip, secs, until, within};
use tempfile::TempDir;

use crate::cluster::Cluster;

const HOSTS: [u8; 3] = [201, 202, 203];

pub(crate) struct Voters {
    network: Network,
    cookie: Cookie,
    seed: NodeName,
    nodes: BTreeMap<u8, Node>,
    root: TempDir,
}

fn name(host: u8) -> String {
    format!("voter@{}", ip(host))
}

impl Voters {
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        let mut voters = Self {
            network: cluster.network.clone(),
            cookie: cluster.cookie.clone(),
            seed: cluster.seed.name().clone(),
            nodes: BTreeMap::new(),
            root: tempfile::tempdir().unwrap(),
        };
        voters.start_nodes().await;
        let create = async |(host, node): (&u8, &Node)| {
            ReplicatedStore::open(node, voters.path(*host), HOSTS.map(name)).await.unwrap();
        };
        within(secs(60), join_all(voters.nodes.iter().map(create))).await;
        voters
    }

    /// Returns the handle of a node without a file.
    pub(crate) async fn connect(&self, node: &Node) -> ReplicatedStore {
        let path = self.root.path().join("none");
        within(secs(60), ReplicatedStore::open_existing(node, path, HOSTS.map(name))).await.unwrap()
    }

    /// Starts a fault, and returns its name.
    pub(crate) async fn disturb(&mut self, random: &mut Rng) -> &'static str {
        let mut hosts = HOSTS;
        random.shuffle(&mut hosts);
        let [host, other, third] = hosts;
        match random.u8(..6) {
            0 => {
                self.nodes.remove(&host).unwrap().shutdown().await;
                "restarted voters"
            }
            1 => {
                self.crash(host).await;
                "crashed voters"
            }
            2 => {
                self.crash(host).await;
                fs::remove_dir_all(self.path(host).parent().unwrap()).unwrap();
                "wiped voters"
            }
            3 => {
                self.network.freeze(ip(host));
                "frozen voters"
            }
            4 => {
                self.network.partition(&[ip(host)], &[ip(other), ip(third)]);
                "cut voters"
            }
            _ => {
                self.crash(host).await;
                self.crash(other).await;
                "lost quorums"
            }
        }
    }

    /// Waits until all three vote again. The caller has healed the network.
    pub(crate) async fn repair(&mut self) {
        HOSTS.into_iter().for_each(|host| self.network.thaw(ip(host)));
        let started = self.start_nodes().await;
        let open = async |host: u8| {
            ReplicatedStore::open_existing(&self.nodes[&host], self.path(host), HOSTS.map(name)).await.unwrap();
        };
        within(secs(60), join_all(started.into_iter().map(open))).await;
    }

    /// Returns the hosts that had no node.
    async fn start_nodes(&mut self) -> Vec<u8> {
        let missing: Vec<_> = HOSTS.into_iter().filter(|host| !self.nodes.contains_key(host)).collect();
        for &host in &missing {
            let builder = Node::member(name(host), self.cookie.clone()).network(&self.network.host(ip(host)));
            self.nodes.insert(host, builder.join(&self.seed).start().await.unwrap());
        }
        missing
    }

    async fn crash(&mut self, host: u8) {
        self.network.kill(ip(host));
        self.nodes.remove(&host);
        let lock = File::open(self.path(host).with_extension("db-voter")).unwrap();
        until("the file is closed", || lock.try_lock().is_ok()).await;
    }

    fn path(&self, host: u8) -> PathBuf {
        let directory = self.root.path().join(host.to_string());
        fs::create_dir_all(&directory).unwrap();
        directory.join("store.db")
    }
}
