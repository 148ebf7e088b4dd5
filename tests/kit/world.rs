//! In-memory clusters for tests.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use distribute::node::{DEFAULT_PORT, NodeBuilder};
use distribute::sim::{Conditions, Host, Nat, Network};
use distribute::{Config, Cookie, Node};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::{millis, secs, within};

/// Nodes on one in-memory network, for tests with a paused clock.
pub struct World {
    pub network: Network,
    pub cookie: Cookie,
}

/// Returns the IP address of a host number.
pub fn ip(host: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, host).into()
}

/// Returns poor network conditions: 5 % packet loss, jitter, reordering and duplicates.
pub fn lossy() -> Conditions {
    Conditions::default().latency(millis(5)).jitter(millis(20)).loss(0.05).duplicate(0.02).reorder(0.05)
}

impl World {
    /// Creates a network whose faults depend on the seed. `RUST_LOG` enables the logs of the nodes.
    pub fn new(seed: u64) -> Self {
        let filter: Targets = std::env::var("RUST_LOG").unwrap_or_default().parse().unwrap_or_default();
        let log = tracing_subscriber::fmt::layer().with_test_writer();
        // With a filter of the layer, the registry would still create the spans that any thread captures.
        let _ = tracing_subscriber::registry().with(filter).with(log).try_init();
        Self { network: Network::new(seed), cookie: Cookie::generate() }
    }

    /// Like [`World::new`], but members use relays for failed paths, as on a real network.
    pub fn with_fallback(seed: u64) -> Self {
        let world = Self::new(seed);
        world.network.relay_around_cuts();
        world
    }

    /// Returns the same network for nodes with another cookie.
    pub fn with_cookie(&self, cookie: Cookie) -> Self {
        Self { network: self.network.clone(), cookie }
    }

    pub fn builder(&self, name: &str, host: u8) -> NodeBuilder {
        self.builder_on(&self.network.host(ip(host)), name)
    }

    /// Returns a builder for a node on a host of any network.
    pub fn builder_on(&self, host: &Host, name: &str) -> NodeBuilder {
        Node::member(format!("{name}@{}", SocketAddr::new(host.ip(), DEFAULT_PORT)), self.cookie.clone()).network(host)
    }

    /// Returns a builder for a node with another port than the default.
    pub fn builder_at(&self, name: &str, address: SocketAddr) -> NodeBuilder {
        Node::member(format!("{name}@{address}"), self.cookie.clone()).network(&self.network.host(address.ip()))
    }

    pub async fn node(&self, name: &str, host: u8) -> Node {
        self.builder(name, host).start().await.unwrap()
    }

    /// Starts nodes `n` on the hosts from 1, and waits until they are ready and see each other.
    pub async fn cluster(&self, size: u8) -> Vec<Node> {
        start_cluster((1..=size).map(|host| self.builder("n", host))).await
    }

    /// Returns a builder for a node whose name need not contain the address of its host.
    pub fn builder_named(&self, name: &str, host: IpAddr) -> NodeBuilder {
        Node::member(name, self.cookie.clone()).network(&self.network.host(host))
    }

    /// Starts a node whose host is a DNS name or an IPv6 address.
    pub async fn node_at(&self, name: &str, host: IpAddr) -> Node {
        self.builder_named(name, host).start().await.unwrap()
    }

    /// Starts a node that does not probe other nodes.
    pub async fn node_without_probes(&self, name: &str, host: u8) -> Node {
        self.builder(name, host).config(config_without_probes()).start().await.unwrap()
    }

    /// Like [`World::pair`], but the nodes do not probe each other.
    pub async fn pair_without_probes(&self) -> (Node, Node) {
        (self.node_without_probes("a", 1).await, self.node_without_probes("b", 2).await)
    }

    /// Starts nodes `a` and `b` on hosts 1 and 2.
    pub async fn pair(&self) -> (Node, Node) {
        (self.node("a", 1).await, self.node("b", 2).await)
    }

    /// Like [`World::pair`], but `a` is behind a NAT that forwards its port. [`Network::rebind`] changes the source of
    /// its packets.
    pub async fn pair_with_nat(&self) -> (Node, Node) {
        let address = (ip(1), DEFAULT_PORT).into();
        let private_network = self.network.nat(ip(1), Nat::easy().forward(DEFAULT_PORT, address));
        let a = self.builder("a", 1).network(&private_network.host(ip(1)));
        (a.start().await.unwrap(), self.node("b", 2).await)
    }
}

/// Starts nodes with the first one as the seed of the others, and does not wait until they have joined.
pub async fn start_nodes(builders: impl IntoIterator<Item = NodeBuilder>) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for mut builder in builders {
        if let Some(seed) = nodes.first() {
            builder = builder.join(seed.name());
        }
        nodes.push(builder.start().await.unwrap());
    }
    nodes
}

/// Like [`start_nodes`], but waits until the nodes are ready and see each other.
pub async fn start_cluster(builders: impl IntoIterator<Item = NodeBuilder>) -> Vec<Node> {
    let nodes = start_nodes(builders).await;
    for node in &nodes {
        within(secs(30), node.ready()).await.unwrap();
        within(secs(30), node.membership().wait_for_alive(nodes.len())).await.unwrap();
    }
    nodes
}

/// Configuration of a node that does not probe other nodes, so that only the test uses its connections.
pub fn config_without_probes() -> Config {
    let day = secs(24 * 60 * 60);
    let mut config = Config::default();
    (config.membership.probe_interval, config.membership.sync_interval, config.membership.dead_retention) =
        (day, day, 200 * day);
    config
}
