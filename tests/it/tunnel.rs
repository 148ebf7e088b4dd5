//! Tunnels. Except in `sockets`, the network is in memory, with a round trip of 40 ms to the tunnelled node.

mod admission;
mod faults;
mod members;
#[cfg(feature = "full")]
mod rates;
mod sockets;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::node::NodeBuilder;
use distribute::sim::Conditions;
use distribute::stats::Route;
use distribute::{Method, Node};
use kit::{World, ip, millis, secs, start_cluster, within};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const DOUBLE: Method<u64, u64> = Method::new("double");

/// Leads to both servers.
const URL: &str = "ws://ingress.example/tunnel";

/// Host of the first tunnelled node.
const OFFICE: u8 = 100;

/// Members on the hosts from 1, of which the first two serve tunnels.
struct Site {
    world: World,
    members: Vec<Node>,
}

fn port_80() -> SocketAddr {
    ([0, 0, 0, 0], 80).into()
}

fn serve(node: &Node) {
    node.handle(DOUBLE, async |n| 2 * n).unwrap();
}

fn route(from: &Node, to: &Node) -> Option<Route> {
    from.stats().peers.into_iter().find(|peer| peer.id == to.id())?.route
}

fn is_tunnelled(from: &Node, to: &Node) -> bool {
    matches!(route(from, to), Some(Route::Tunnelled { .. }))
}

async fn call_both_ways(a: &Node, b: &Node) {
    assert_eq!(a.call(b.name(), DOUBLE, 1).await, Ok(2), "{} calls {}", a.name(), b.name());
    assert_eq!(b.call(a.name(), DOUBLE, 2).await, Ok(4), "{} calls {}", b.name(), a.name());
}

impl Site {
    async fn new(size: u8) -> Self {
        Self::with(1, size, |builder| builder).await
    }

    async fn with(seed: u64, size: u8, change: impl Fn(NodeBuilder) -> NodeBuilder) -> Self {
        let world = World::new(seed);
        world.network.set_dns("ingress.example", &[ip(1), ip(2)]);
        let builders = (1..=size).map(|host| match host {
            1 | 2 => world.builder("n", host).listen_for_tunnels(port_80()),
            _ => world.builder("n", host),
        });
        let members = start_cluster(builders.map(change)).await;
        members.iter().for_each(serve);
        Self { world, members }
    }

    fn set_path(&self, host: u8, conditions: &Conditions) {
        for member in 1..OFFICE {
            self.world.network.set_conditions_between(ip(host), ip(member), conditions.clone());
            self.world.network.set_conditions_between(ip(member), ip(host), conditions.clone());
        }
    }

    /// Returns a builder for a distant host without UDP.
    fn distant(&self, host: u8) -> NodeBuilder {
        self.world.network.block_udp(ip(host), true);
        self.set_path(host, &Conditions::default().latency(millis(20)));
        self.world.builder("office", host)
    }

    async fn join(&self, host: u8) -> Node {
        self.join_with(self.distant(host).tunnel(URL)).await
    }

    async fn join_with(&self, builder: NodeBuilder) -> Node {
        let node = builder.start().await.unwrap();
        serve(&node);
        within(secs(2), node.ready()).await.unwrap();
        let knows = |member: &Node| member.membership().member(node.name()).is_some();
        kit::until("all members list the node", || self.members.iter().all(knows)).await;
        node
    }
}

/// Continuous calls between a node and members, in both directions.
struct Calls {
    tasks: JoinSet<()>,
    longest: Arc<Mutex<Duration>>,
    sessions: kit::Sessions,
    members: Vec<Node>,
}

impl Calls {
    async fn start(node: &Node, members: &[Node]) -> Self {
        let mut tasks = JoinSet::new();
        let longest = Arc::new(Mutex::new(Duration::ZERO));
        for member in members {
            call_both_ways(node, member).await;
            for (from, to) in [(node.clone(), member.clone()), (member.clone(), node.clone())] {
                let longest = longest.clone();
                tasks.spawn(async move {
                    for n in 0.. {
                        let start = Instant::now();
                        assert_eq!(from.call(to.name(), DOUBLE, n).await, Ok(2 * n), "to {}", to.name());
                        let wait = start.elapsed().max(*longest.lock().unwrap());
                        *longest.lock().unwrap() = wait;
                        sleep(millis(50)).await;
                    }
                });
            }
        }
        Self { tasks, longest, sessions: kit::Sessions::of(node), members: members.to_vec() }
    }

    /// Checks that no call has failed or taken longer than `limit`, and that no session has ended.
    async fn finish(mut self, limit: Duration) {
        // A call that hangs needs this time to fail.
        sleep(secs(6)).await;
        assert!(self.tasks.try_join_next().is_none(), "a call has failed");
        while let Ok(change) = tokio::time::timeout(millis(1), self.sessions.next()).await {
            if let distribute::node::SessionChange::Down { node, reason } = change.unwrap() {
                assert!(self.members.iter().all(|member| member.id() != node), "{node}: {reason:?}");
            }
        }
        let longest = *self.longest.lock().unwrap();
        println!("longest call: {longest:?}");
        assert!(longest <= limit, "{longest:?}");
    }
}
