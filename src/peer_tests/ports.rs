//! Killed nodes whose hosts report closed ports, and false reports about live nodes.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{secs, within};
use crate::api::node::handle::Node;
use crate::config::Config;
use crate::identity::Cookie;
use crate::names::Name;
use crate::proto::monitor::DownReason;
use crate::sim::{Conditions, Nat, Network};

const OWNER: Name<u64> = Name::new("owner");

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn ip(index: usize) -> IpAddr {
    [10, 0, 0, index as u8 + 1].into()
}

struct Cluster {
    network: Network,
    cookie: Cookie,
    config: Config,
    nodes: Vec<Node>,
}

impl Cluster {
    fn new(seed: u64, config: Config, latency: Duration) -> Self {
        let network = Network::new(seed);
        network.set_conditions(Conditions::default().latency(latency));
        Self { network, cookie: Cookie::generate(), config, nodes: Vec::new() }
    }

    /// Starts nodes with the default settings on a local network that reports closed ports.
    async fn of(size: usize, seed: u64) -> Self {
        let cluster = Self::new(seed, Config::default(), millis(1));
        cluster.network.report_closed_ports();
        cluster.grow(size).await
    }

    async fn grow(mut self, size: usize) -> Self {
        while self.nodes.len() < size {
            self.nodes.push(self.start(&self.network, self.nodes.len()).await);
        }
        for node in &self.nodes {
            node.membership().wait_for_alive(size).await.unwrap();
        }
        sleep(secs(10)).await;
        self
    }

    async fn start(&self, network: &Network, index: usize) -> Node {
        let builder = Node::member(format!("n{index}@{}", ip(index)), self.cookie.clone());
        let builder = builder.config(self.config.clone()).network(&network.host(ip(index)));
        if index == 0 { builder } else { builder.join(format!("n0@{}", ip(0))) }.start().await.unwrap()
    }

    /// Kills the last nodes. Returns the time until all others have their down notifications, and one owns the name of a
    /// single victim. After several deaths in a row, the handover of the arbiters may delay a claim.
    async fn kill(&self, count: usize) -> Duration {
        let (survivors, victims) = self.nodes.split_at(self.nodes.len() - count);
        let (owner, heir) = (&victims[count - 1], &survivors[0]);
        let mailbox = owner.mailbox();
        owner.registry().register(OWNER, &mailbox).everywhere().await.unwrap();
        let pairs = survivors.iter().flat_map(|node| victims.iter().map(move |victim| (node, victim)));
        let monitors: Vec<_> = pairs.map(|(node, victim)| node.monitor(victim.name())).collect();
        sleep(secs(3)).await;
        let killed = Instant::now();
        (survivors.len()..self.nodes.len()).for_each(|index| self.network.kill(ip(index)));
        for monitor in monitors {
            assert_eq!(within(secs(60), monitor.into_future()).await.reason, DownReason::NodeDead);
        }
        let notified = killed.elapsed();
        heir.registry().register(OWNER, &heir.mailbox()).await.unwrap();
        if count == 1 { killed.elapsed() } else { notified }
    }

    async fn pause(&self, index: usize, time: Duration) {
        self.network.freeze(ip(index));
        sleep(time).await;
        self.network.thaw(ip(index));
    }

    /// Waits, and returns the numbers of suspicions and deaths that the nodes have accepted since their start.
    async fn accusations(&self) -> (u64, u64) {
        sleep(secs(30)).await;
        let stats = self.nodes.iter().map(|node| node.stats().membership);
        stats.fold((0, 0), |(suspicions, deaths), stats| (suspicions + stats.suspicions, deaths + stats.deaths))
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn killed_nodes_are_dead_within_a_second() {
    for (size, victims) in [(2, 1), (3, 1), (4, 1), (13, 1), (3, 2), (7, 4)] {
        let mut times = Vec::new();
        for seed in 0..3 {
            let cluster = Cluster::of(size, seed).await;
            sleep(millis(90 * seed)).await;
            times.push(cluster.kill(victims).await);
        }
        println!("{victims} of {size} nodes: {times:?}");
        assert!(times.iter().all(|time| *time < secs(1)), "{victims} of {size} nodes: {times:?}");
    }
}

/// The packets of the calls draw all reports that the host of the victim allows.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn killed_node_under_load_is_dead_within_a_second() {
    const ECHO: crate::api::rpc::Method<(), ()> = crate::api::rpc::Method::new("echo");
    for (size, callers, latency) in [(2, 1, 1), (3, 1, 1), (3, 2, 1), (3, 2, 40), (7, 6, 1)] {
        let cluster = Cluster::new(1, Config::default(), millis(latency));
        cluster.network.report_closed_ports();
        let cluster = cluster.grow(size).await;
        let victim = &cluster.nodes[size - 1];
        victim.handle(ECHO, |()| async {}).unwrap();
        let mut load = tokio::task::JoinSet::new();
        for caller in &cluster.nodes[..callers] {
            let (caller, victim) = (caller.clone(), victim.name().clone());
            load.spawn(async move {
                loop {
                    tokio::spawn(caller.call(&victim, ECHO, ()).into_future());
                    sleep(millis(5)).await;
                }
            });
        }
        let time = cluster.kill(1).await;
        println!("{callers} callers of {size} nodes, latency {latency} ms: {time:?}");
        assert!(time < secs(1), "{callers} callers of {size} nodes: {time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_reports_a_killed_node_has_time_to_refute() {
    let time = Cluster::new(1, Config::default(), millis(1)).grow(3).await.kill(1).await;
    assert!(time > secs(4), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn one_false_report_does_not_shorten_the_wait_for_a_paused_node() {
    let cluster = Cluster::of(3, 1).await;
    cluster.network.reject_checks(ip(2), 1);
    cluster.pause(2, secs(3)).await;
    assert_eq!(cluster.accusations().await.1, 0);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn false_reports_during_a_short_pause_have_no_effect() {
    let cluster = Cluster::of(3, 1).await;
    cluster.network.reject_checks(ip(2), 2);
    cluster.pause(2, millis(450)).await;
    assert_eq!(cluster.accusations().await, (0, 0));
    // The port is watched again.
    assert!(cluster.kill(1).await < secs(1));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn node_behind_a_firewall_that_rejects_checks_survives_a_pause() {
    for is_rejected_from_start in [true, false] {
        let mut cluster = Cluster::of(if is_rejected_from_start { 2 } else { 3 }, 1).await;
        cluster.network.reject_checks(ip(2), usize::MAX);
        cluster = cluster.grow(3).await;
        for _ in 0..12 {
            cluster.pause(2, secs(2)).await;
            sleep(secs(5)).await;
        }
        assert_eq!(cluster.accusations().await.1, 0);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn false_reports_do_not_end_a_session_whose_path_is_cut_for_a_moment() {
    for cut_off in 0..2 {
        let cluster = Cluster::of(3, 1).await;
        cluster.network.reject_checks(ip(2), 2);
        // The reports still arrive.
        cluster.network.cut_one_way(ip(cut_off), ip(2));
        sleep(secs(2)).await;
        cluster.network.heal_all();
        assert_eq!(cluster.accusations().await.1, 0);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn node_behind_a_nat_watches_a_port_and_survives_a_new_mapping() {
    let mut cluster = Cluster::of(2, 1).await;
    let nat = Nat::easy().forward(4370, (ip(2), 4370).into());
    cluster.nodes.push(cluster.start(&cluster.network.nat(ip(2), nat), 2).await);
    cluster = cluster.grow(4).await;
    cluster.network.rebind(ip(2));
    assert_eq!(cluster.accusations().await.1, 0);
    assert!(cluster.kill(1).await < secs(1));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn node_that_restarts_on_its_port_stays_alive() {
    for delay in [0, 100, 300, 600, 900].map(millis) {
        let mut cluster = Cluster::of(3, 1).await;
        cluster.network.kill(ip(2));
        sleep(delay).await;
        let restarted = cluster.start(&cluster.network, 2).await;
        let _killed = std::mem::replace(&mut cluster.nodes[2], restarted);
        cluster = cluster.grow(3).await;
        for node in &cluster.nodes {
            let member = node.membership().member(cluster.nodes[2].name()).unwrap();
            assert_eq!((member.id, member.incarnation), (cluster.nodes[2].id(), 0), "{delay:?}");
        }
        assert!(cluster.kill(1).await < secs(1), "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn wide_area_settings_allow_a_longer_pause() {
    let cluster = Cluster::new(1, Config::wan(), millis(150));
    cluster.network.report_closed_ports();
    let cluster = cluster.grow(3).await;
    cluster.network.reject_checks(ip(2), 2);
    cluster.pause(2, millis(2500)).await;
    assert_eq!(cluster.accusations().await, (0, 0));
    let time = cluster.kill(1).await;
    println!("dead after {time:?}");
    assert!(time < secs(8), "{time:?}");
}

/// Returns the datagrams and bytes that each idle node sends per second, with the headers of IPv4 and UDP.
async fn idle_traffic(size: usize, has_reports: bool) -> (f64, f64) {
    let cluster = Cluster::new(1, Config::default(), millis(1));
    if has_reports {
        cluster.network.report_closed_ports();
    }
    let cluster = cluster.grow(size).await;
    sleep(secs(20)).await;
    let before = cluster.network.stats();
    sleep(secs(60)).await;
    let after = cluster.network.stats();
    let datagrams = after.delivered - before.delivered;
    let bytes = after.bytes_delivered - before.bytes_delivered + 28 * datagrams;
    (datagrams as f64 / 60.0 / size as f64, bytes as f64 / 60.0 / size as f64)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn checks_cost_each_node_four_small_datagrams_per_second() {
    for size in [3, 13] {
        let (without, with) = (idle_traffic(size, false).await, idle_traffic(size, true).await);
        println!("{size} nodes: {without:.1?} without checks, {with:.1?} with checks");
        assert!((3.5..4.5).contains(&(with.0 - without.0)) && with.1 - without.1 < 150.0, "{without:?}, {with:?}");
    }
}
