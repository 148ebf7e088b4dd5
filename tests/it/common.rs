//! In-memory clusters for tests.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use distribute::error::SendError;
use distribute::node::{DEFAULT_PORT, DisconnectReason, NodeBuilder, SessionChange, SessionEvent};
use distribute::sim::{Conditions, Host, Nat, Network};
use distribute::{Address, Config, Cookie, Event, Message, Node, NodeId, Subscription};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// Nodes on one in-memory network, for tests with a paused clock.
pub(crate) struct World {
    pub(crate) network: Network,
    cookie: Cookie,
}

/// Prints a measured value to stderr directly, because the test harness hides the output of successful tests.
pub(crate) fn print_measurement(measurement: impl std::fmt::Display) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{measurement}");
}

pub(crate) const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(crate) const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Panics if the future does not complete in time.
pub(crate) async fn within<T>(time: Duration, future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(time, future).await.expect("timed out")
}

/// Sends messages in order, until one is not accepted.
pub(crate) async fn send_all<M: Message>(
    to: &Address<M>,
    messages: impl IntoIterator<Item = M>,
) -> Result<(), SendError> {
    for message in messages {
        to.send(message).await?;
    }
    Ok(())
}

/// Returns the address with another message type, as a node with a different binary would see it.
pub(crate) fn retype<A: Message, B: Message>(address: &Address<A>, node: &Node) -> Address<B> {
    let text = serde_json::to_string(address).unwrap();
    serde_json::from_str::<Address<B>>(&text).unwrap().bind(node)
}

/// Returns the IP address of a host number.
pub(crate) fn ip(host: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, host).into()
}

/// Returns poor network conditions: 5 % packet loss, jitter, reordering and duplicates.
pub(crate) fn lossy() -> Conditions {
    Conditions::default().latency(millis(5)).jitter(millis(20)).loss(0.05).duplicate(0.02).reorder(0.05)
}

impl World {
    /// Creates a network whose faults depend on the seed. `RUST_LOG` enables the logs of the nodes.
    pub(crate) fn new(seed: u64) -> Self {
        let filter: Targets = std::env::var("RUST_LOG").unwrap_or_default().parse().unwrap_or_default();
        let log = tracing_subscriber::fmt::layer().with_test_writer().with_filter(filter);
        let _ = tracing_subscriber::registry().with(log).try_init();
        Self { network: Network::new(seed), cookie: Cookie::generate() }
    }

    pub(crate) fn builder(&self, name: &str, host: u8) -> NodeBuilder {
        self.builder_on(&self.network.host(ip(host)), name)
    }

    /// Returns a builder for a node on a host of any network.
    pub(crate) fn builder_on(&self, host: &Host, name: &str) -> NodeBuilder {
        Node::builder(format!("{name}@{}", SocketAddr::new(host.ip(), DEFAULT_PORT)))
            .cookie(self.cookie.clone())
            .network(host)
    }

    /// Returns a builder for a node with another port than the default.
    pub(crate) fn builder_at(&self, name: &str, address: SocketAddr) -> NodeBuilder {
        Node::builder(format!("{name}@{address}")).cookie(self.cookie.clone()).network(&self.network.host(address.ip()))
    }

    pub(crate) async fn node(&self, name: &str, host: u8) -> Node {
        self.builder(name, host).start().await.unwrap()
    }

    /// Starts a node whose host is a DNS name or an IPv6 address.
    pub(crate) async fn node_at(&self, name: &str, host: IpAddr) -> Node {
        let builder = Node::builder(name).cookie(self.cookie.clone()).network(&self.network.host(host));
        builder.start().await.unwrap()
    }

    /// Starts a node that does not probe other nodes.
    pub(crate) async fn node_without_probes(&self, name: &str, host: u8) -> Node {
        self.builder(name, host).config(config_without_probes()).start().await.unwrap()
    }

    /// Like [`World::pair`], but the nodes do not probe each other.
    pub(crate) async fn pair_without_probes(&self) -> (Node, Node) {
        (self.node_without_probes("a", 1).await, self.node_without_probes("b", 2).await)
    }

    /// Starts nodes `a` and `b` on hosts 1 and 2.
    pub(crate) async fn pair(&self) -> (Node, Node) {
        (self.node("a", 1).await, self.node("b", 2).await)
    }

    /// Like [`World::pair`], but `a` is behind a NAT that forwards its port. [`Network::rebind`] changes the source of
    /// its packets.
    pub(crate) async fn pair_with_nat(&self) -> (Node, Node) {
        let address = (ip(1), DEFAULT_PORT).into();
        let private_network = self.network.nat(ip(1), Nat::easy().forward(DEFAULT_PORT, address));
        let a = self.builder("a", 1).network(&private_network.host(ip(1)));
        (a.start().await.unwrap(), self.node("b", 2).await)
    }
}

/// Configuration of a node that does not probe other nodes, so that only the test uses its connections.
pub(crate) fn config_without_probes() -> Config {
    let day = secs(24 * 60 * 60);
    let mut config = Config::default();
    (config.membership.probe_interval, config.membership.sync_interval, config.membership.dead_retention) =
        (day, day, 200 * day);
    config
}

/// The end of a session, as an event.
pub(crate) fn down(node: &NodeId, reason: DisconnectReason) -> SessionChange {
    SessionChange::Down { node: node.clone(), reason }
}

/// Session changes of a node. Sessions that exist at the start are reported as `Up`.
#[derive(Debug)]
pub(crate) struct Sessions {
    events: Subscription<SessionEvent>,
    up: VecDeque<NodeId>,
}

impl Sessions {
    pub(crate) fn of(node: &Node) -> Self {
        Self { events: node.subscribe(), up: VecDeque::new() }
    }

    pub(crate) async fn next(&mut self) -> Option<SessionChange> {
        loop {
            if let Some(node) = self.up.pop_front() {
                return Some(SessionChange::Up(node));
            }
            match self.events.next().await? {
                Event::Snapshot(nodes) => self.up.extend(nodes),
                Event::Change(change) => return Some(change),
                Event::Lagged => {}
            }
        }
    }
}

/// Returns the next event. Panics if there is none within a virtual minute.
pub(crate) async fn next(events: &mut Sessions) -> SessionChange {
    tokio::time::timeout(secs(60), events.next()).await.expect("an event within a minute").expect("the node is running")
}

/// Returns whether no event arrives within this time.
pub(crate) async fn no_event_within(events: &mut Sessions, time: Duration) -> bool {
    tokio::time::timeout(time, events.next()).await.is_err()
}
