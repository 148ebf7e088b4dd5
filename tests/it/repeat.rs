//! The seed of an in-memory network repeats a run of whole nodes.

use std::sync::mpsc;

use distribute::election::Voters;
use distribute::sim::Nat;
use distribute::{Group, Method, Name, Node, Retry};
use kit::test_env::seeds;
use kit::{World, ip, lossy, millis, secs, start_nodes};
use tokio::time::{Instant, sleep};

const WORKERS: Group<()> = Group::new("workers");
const OWNER: Name<()> = Name::new("owner");
const WHO: Method<(), String> = Method::new("who");

/// Events of a run with their times.
#[derive(Clone)]
struct Journal {
    start: Instant,
    lines: mpsc::Sender<String>,
}

impl Journal {
    fn add(&self, node: &Node, event: impl std::fmt::Debug) {
        self.lines.send(format!("{:?} {}: {event:?}", self.start.elapsed(), node.id())).unwrap();
    }
}

async fn follow_members(node: Node, journal: Journal) {
    let mut events = node.membership().subscribe();
    while let Some(event) = events.next().await {
        journal.add(&node, event);
    }
}

async fn work(node: Node, journal: Journal) {
    let name = node.name().to_string();
    node.handle(WHO, move |()| std::future::ready(name.clone())).unwrap();
    let mailbox = node.mailbox();
    node.groups().join(WORKERS, &mailbox).unwrap();
    journal.add(&node, node.registry().register(OWNER, &mailbox).await.err());
    loop {
        journal.add(&node, node.call(WORKERS, WHO, ()).retry(Retry::new()).await);
        sleep(millis(700)).await;
    }
}

async fn campaign(node: Node, journal: Journal) {
    let voters = Voters::new(1, ["n@10.0.0.1", "n@10.0.0.2", "n@10.0.0.3"]).in_memory(1);
    let election = node.election("leader", voters).await.unwrap();
    while let Ok(leadership) = election.campaign().await {
        journal.add(&node, leadership.token());
        journal.add(&node, leadership.lost().await);
    }
}

/// Returns the events of a cluster with NATs and lost packets, during a partition, a crash, a restart and a shutdown.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(seed: u64) -> Vec<String> {
    let world = World::new(seed);
    world.network.set_conditions(lossy());
    world.network.report_closed_ports();
    let (lines, recorded) = mpsc::channel();
    let journal = Journal { start: Instant::now(), lines };

    let public = (1..=5).map(|host| world.builder("n", host));
    let private = (6..=7).map(|host| {
        let host = world.network.nat(ip(host), Nat::easy()).host([192, 168, 1, host]);
        world.builder_on(&host, "n").outbound_only()
    });
    let nodes = start_nodes(public.chain(private)).await;
    for node in &nodes {
        tokio::spawn(follow_members(node.clone(), journal.clone()));
        tokio::spawn(work(node.clone(), journal.clone()));
    }
    for voter in &nodes[..3] {
        tokio::spawn(campaign(voter.clone(), journal.clone()));
    }

    sleep(secs(10)).await;
    world.network.partition(&[ip(1)], &[2, 3, 4, 5, 6, 7].map(ip));
    sleep(secs(20)).await;
    world.network.heal_all();
    world.network.kill(ip(4));
    sleep(secs(5)).await;
    let restarted = world.builder("n", 4).join(nodes[1].name()).start().await.unwrap();
    nodes[4].shutdown().await;
    sleep(secs(10)).await;
    journal.add(&restarted, world.network.stats());
    recorded.try_iter().collect()
}

#[test]
#[cfg(feature = "full")]
#[ignore = "slow"]
fn same_seed_repeats_events_and_traffic() {
    let mut of_previous_seed = Vec::new();
    for seed in seeds(0..2) {
        let first = run(seed);
        let second = run(seed);
        assert!(first.iter().any(|line| line.contains("Suspected")), "seed {seed}: the faults had no effect");
        assert_eq!(first.iter().zip(&second).find(|(one, other)| one != other), None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
        assert_ne!(first, of_previous_seed);
        of_previous_seed = first;
    }
}

#[tokio::test(start_paused = true)]
async fn generations_rise_and_follow_the_paused_clock() {
    let world = World::new(1);
    let first = world.node("n", 1).await.id();
    world.network.kill(ip(1));
    assert!(world.node("n", 1).await.id().is_later_than(&first));
    sleep(secs(60)).await;
    assert_eq!(world.node("n", 2).await.id().generation() - first.generation(), 60_000_000);
}
