//! Clusters that are too large for a connection between each pair of members.

use std::time::Duration;

use distribute::sim::{Conditions, Nat};
use distribute::{Group, Mailbox, Method, Name, Node};
use kit::test_env::seeds;
use kit::{World, ip, millis, secs};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const SIZE: u8 = 48;
const ALL: Group<()> = Group::new("all");

struct Cluster {
    world: World,
    /// Each node with its host and a mailbox that has a name and is in the group.
    members: Vec<(u8, Node, Mailbox<()>)>,
}

fn name(text: impl std::fmt::Display) -> Name<()> {
    Name::parse(format!("name/{text}")).unwrap()
}

fn connections(node: &Node) -> usize {
    node.stats().peers.iter().filter(|peer| peer.connection.is_some()).count()
}

impl Cluster {
    /// Starts all nodes together. With `has_nats`, each fourth one is behind a NAT.
    async fn start(seed: u64, has_nats: bool) -> Self {
        let world = World::with_fallback(seed);
        world.network.report_closed_ports();
        Self::start_in(world, has_nats).await
    }

    async fn start_in(world: World, has_nats: bool) -> Self {
        world.network.set_conditions(Conditions::default().latency(millis(1)));
        let (mut starts, mut first) = (JoinSet::new(), None);
        for host in 1..=SIZE {
            let builder = if has_nats && host % 4 == 0 {
                let private = world.network.nat(ip(host), Nat::easy()).host([192, 168, 1, host]);
                world.builder_on(&private, "n").outbound_only()
            } else {
                world.builder("n", host)
            };
            let node = first.iter().fold(builder, |builder, first| builder.join(first)).start().await.unwrap();
            first.get_or_insert_with(|| node.name().clone());
            starts.spawn(async move {
                node.ready().await.unwrap();
                let mailbox = node.mailbox();
                node.groups().join(ALL, &mailbox).unwrap();
                node.registry().register(name(host), &mailbox).await.unwrap();
                (host, node, mailbox)
            });
        }
        let mut cluster = Self { world, members: starts.join_all().await };
        cluster.members.sort_by_key(|(host, ..)| *host);
        cluster.within(secs(5), |node| cluster.is_complete(node)).await;
        cluster
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.members.iter().map(|(_, node, _)| node)
    }

    /// Returns whether a node has exactly the running members, with their names and group memberships.
    fn is_complete(&self, node: &Node) -> bool {
        [node.membership().alive().len(), node.registry().count(), node.groups().count(ALL)] == [self.members.len(); 3]
    }

    async fn within(&self, limit: Duration, condition: impl Fn(&Node) -> bool) {
        let start = Instant::now();
        while let Some(node) = self.nodes().find(|node| !condition(node)) {
            assert!(start.elapsed() < limit, "not within {limit:?} on {}", node.name());
            sleep(limit / 50).await;
        }
    }

    /// Returns the bytes per node so far, with the headers of IP and UDP.
    fn traffic(&self) -> u64 {
        let stats = self.world.network.stats();
        (stats.bytes_delivered + 28 * stats.delivered) / u64::from(SIZE)
    }

    /// Removes a member, of which no more packets arrive.
    fn crash(&mut self, index: usize, closes_port: bool) {
        let (host, node, _) = self.members.remove(index);
        if closes_port {
            self.world.network.kill(ip(host));
        } else {
            self.world.network.partition(&[ip(host)], &(1..=SIZE).map(ip).collect::<Vec<_>>());
        }
        tokio::spawn(async move { node.shutdown().await });
    }

    async fn assert_changes_spread_at_once(&self) {
        for (number, (_, node, mailbox)) in self.members.iter().enumerate().step_by(11) {
            let name = name(format!("more/{number}"));
            let registration = node.registry().register(name.clone(), mailbox).await.unwrap();
            self.within(millis(250), |node| node.registry().entry(name.clone()).is_some()).await;
            registration.unregister().await.unwrap();
            self.within(millis(250), |node| self.is_complete(node)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn cost_of_a_node_does_not_grow_with_the_cluster() {
    let mut cluster = Cluster::start(1, false).await;
    // Steady changes of members and names keep no other connections open than those to the neighbours.
    for round in 0..8 {
        let (_, node, mailbox) = &cluster.members[40];
        node.membership().set_metadata(format!("round {round}")).unwrap();
        node.registry().register(name("steady"), mailbox).await.unwrap().unregister().await.unwrap();
        sleep(secs(10)).await;
    }
    let total: usize = cluster.nodes().map(connections).sum();
    assert!(total <= 16 * usize::from(SIZE), "{total} ends of connections");
    let before = cluster.traffic();
    sleep(secs(20)).await;
    let idle = cluster.traffic() - before;
    assert!(idle < 20 * 400, "{idle} bytes in 20 s");

    cluster.assert_changes_spread_at_once().await;
    sleep(secs(5)).await;
    let (start, before) = (Instant::now(), cluster.traffic());
    cluster.crash(45, false);
    cluster.within(secs(11), |node| cluster.is_complete(node)).await;
    tokio::time::sleep_until(start + secs(20)).await;
    let crash = cluster.traffic() - before - idle;
    assert!(crash < 20_000, "{crash} bytes");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn steady_changes_in_a_scope_keep_few_connections_open() {
    let world = World::with_fallback(4);
    world.network.set_conditions(Conditions::default().latency(millis(1)));
    let mut nodes = vec![world.builder("n", 1).scope("eu").start().await.unwrap()];
    for host in 2..=SIZE {
        nodes.push(world.builder("n", host).scope("eu").join(nodes[0].name()).start().await.unwrap());
    }
    for (number, node) in nodes.iter().enumerate() {
        node.ready().await.unwrap();
        for other in &nodes[..number] {
            node.connect(other.name()).await.unwrap();
        }
    }
    for round in 0..16 {
        let (owner, name) = (&nodes[40 + round % 2], name(round));
        let mailbox = owner.mailbox();
        owner.registry().in_scope("eu").unwrap().register(name.clone(), &mailbox).await.unwrap();
        for node in &nodes {
            node.registry().in_scope("eu").unwrap().wait_for(name.clone()).timeout(millis(250)).await.unwrap();
        }
        sleep(secs(10)).await;
    }
    let total: usize = nodes.iter().map(connections).sum();
    assert!(total <= 18 * usize::from(SIZE), "{total} ends of connections");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn killed_members_are_dead_everywhere_within_a_second() {
    for seed in seeds(2..3) {
        let mut cluster = Cluster::start(seed, false).await;
        for _ in 0..8 {
            sleep(secs(3)).await;
            cluster.crash(cluster.members.len() - 1, true);
            cluster.within(secs(1), |node| cluster.is_complete(node)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn members_behind_nats_receive_all_changes_and_are_probed() {
    let mut cluster = Cluster::start(3, true).await;
    sleep(secs(30)).await;
    cluster.assert_changes_spread_at_once().await;
    for (_, changed, _) in &cluster.members[..8] {
        changed.membership().set_metadata("changed").unwrap();
        let has_change = |node: &Node| node.membership().member(changed.name()).unwrap().metadata == "changed";
        cluster.within(secs(2), has_change).await;
    }
    assert!(cluster.nodes().all(|node| node.stats().membership.suspicions == 0));
    cluster.crash(39, false);
    cluster.within(secs(14), |node| cluster.is_complete(node)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn nodes_find_each_other_in_a_scope_without_arbiters() {
    for seed in seeds(5..6) {
        let world = World::with_fallback(seed);
        world.network.set_conditions(Conditions::default().latency(millis(1)));
        let mut nodes = kit::start_cluster((1..=30).map(|host| world.builder("n", host))).await;
        let first = nodes[0].name().clone();
        let arbiter = world.builder("n", 31).scope("abandoned").join(&first).start().await.unwrap();
        let scopes = [("a", 2), ("b", 2), ("c", 2), ("abandoned", 4), ("nat clients", 2), ("nat", 4)];
        let mut members = Vec::new();
        for (scope, size) in scopes {
            for _ in 0..size {
                let host = 32 + members.len() as u8;
                let builder = if scope.starts_with("nat") {
                    let private = world.network.nat(ip(host), Nat::easy()).host([192, 168, 1, host]);
                    world.builder_on(&private, "n").outbound_only()
                } else {
                    world.builder("n", host)
                };
                let builder = if scope == "nat" { builder } else { builder.client() };
                let node = builder.scope(scope).join(&first).start().await.unwrap();
                members.push((scope, size, node.groups().in_scope(scope).unwrap(), node.mailbox::<()>()));
                nodes.push(node);
            }
        }
        // The second round follows the close of all idle connections.
        for (group, pause) in [(ALL, secs(0)), (Group::new("later"), secs(150))] {
            sleep(pause).await;
            for (_, _, groups, mailbox) in &members {
                groups.join(group.clone(), mailbox).unwrap();
            }
            let start = Instant::now();
            for (scope, size, groups, _) in &members {
                kit::until(scope, || groups.count(group.clone()) == *size).await;
                assert!(start.elapsed() < secs(10), "seed {seed}, {scope}: {:?}", start.elapsed());
            }
            arbiter.shutdown().await;
        }
    }
}

/// Shuts all but `staying` nodes down within `period`, while the others call their group.
async fn shut_down_together(seed: u64, staying: usize, period: Duration, has_nats: bool) {
    const ECHO: Method<u64, u64> = Method::new("echo");
    let case = format!("seed {seed}, {staying} stay, {period:?}, NATs: {has_nats}");
    let mut cluster = Cluster::start_in(World::with_fallback(seed), has_nats).await;
    for node in cluster.nodes() {
        node.handle(ECHO, |n| async move { n }).unwrap();
    }
    // Only the connections to neighbours remain.
    sleep(secs(70)).await;
    let mut rng = fastrand::Rng::with_seed(seed);
    rng.shuffle(&mut cluster.members);
    let mut shutdowns = JoinSet::new();
    for (_, node, mailbox) in cluster.members.split_off(staying) {
        let delay = period.mul_f64(rng.f64());
        shutdowns.spawn(async move {
            sleep(delay).await;
            node.shutdown().await;
            drop(mailbox);
        });
    }
    let mut calls = JoinSet::new();
    for round in 0..30 {
        for node in cluster.nodes() {
            let node = node.clone();
            calls.spawn(async move {
                sleep(millis(5 * round * round)).await;
                let start = Instant::now();
                let result = node.call(ALL, ECHO, round).await;
                (start.elapsed(), round, result.err())
            });
        }
    }
    let start = Instant::now();
    kit::until(&case, || cluster.nodes().all(|node| cluster.is_complete(node))).await;
    let took = start.elapsed();
    let calls = calls.join_all().await;
    let slowest = calls.iter().map(|(time, ..)| *time).max().unwrap();
    let failed: Vec<_> = calls.iter().filter(|(.., error)| error.is_some()).collect();
    let deaths: u64 = cluster.nodes().map(|node| node.stats().membership.deaths).sum();
    let outcome = format!("{case}: {deaths} deaths, known after {took:?}, slowest call {slowest:?}, errors {failed:?}");
    kit::print_measurement(&outcome);
    assert!(deaths == 0 && failed.is_empty(), "{outcome}");
    assert!(took < period + secs(1) && slowest < secs(1), "{outcome}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn members_that_shut_down_together_are_not_declared_dead() {
    let cases = [(6, 0, false), (6, 100, false), (8, 0, true), (14, 0, false), (6, 2000, false), (8, 100, true)];
    for seed in seeds(0..6) {
        let (staying, period, has_nats) = cases[seed as usize % cases.len()];
        shut_down_together(seed, staying, millis(period), has_nats).await;
    }
}
