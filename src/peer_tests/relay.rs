//! Tests of relayed connections while a member misbehaves.

use std::net::IpAddr;

use super::*;
use crate::api::stats::Route;
use crate::connection::relay;
use crate::shared::commands::RelayCommand;
use crate::sim::{Conditions, Nat};
use crate::wire::membership::ShortId;
use crate::wire::relay::{Part, encode};
use crate::wire::{ControlFrame, Purpose};

/// Returns the time of the slowest of some calls.
async fn slowest_call(from: &Node, to: &Node) -> Duration {
    let mut slowest = Duration::ZERO;
    for n in 0..50 {
        let start = tokio::time::Instant::now();
        assert_eq!(from.call(to.name(), DOUBLE, n).await, Ok(2 * n));
        slowest = slowest.max(start.elapsed());
        sleep(Duration::from_millis(5)).await;
    }
    slowest
}

/// Public members, and two nodes behind NATs. Each path has a latency of 10 ms and a bandwidth of 100 Mbit/s.
struct Sites {
    network: Network,
    cookie: Cookie,
    relays: Vec<Node>,
    a: Node,
    b: Node,
}

impl Sites {
    async fn new(count: u8, nat: Nat, config: Config) -> Self {
        let (network, cookie) = (Network::new(3), Cookie::generate());
        network.set_conditions(Conditions::default().latency(Duration::from_millis(10)).bandwidth(12_500_000));
        let mut relays = Vec::<Node>::new();
        for host in 1..=count {
            let relay = node(&network, &cookie, &format!("r@10.0.0.{host}"), config.clone()).await;
            // These nodes have no periodic syncs, and gossip alone can miss a member.
            for other in &relays {
                relay.connect(other.name()).await.unwrap();
            }
            relays.push(relay);
        }
        let inside = async |name: &str, host: u8| {
            let home = network.nat(IpAddr::from([10, 0, 0, host]), nat.clone());
            let builder = Node::member(name, cookie.clone()).config(without_probes(Config::default()));
            let builder = builder.network(&home.host(IpAddr::from([192, 168, 1, 2]))).outbound_only();
            let node = builder.start().await.unwrap();
            node.handle(DOUBLE, |n| async move { n.wrapping_mul(2) }).unwrap();
            for relay in &relays {
                node.connect(relay.name()).await.unwrap();
            }
            node
        };
        let (a, b) = (inside("a@192.168.1.2", 11).await, inside("b@192.168.1.2", 12).await);
        // The nodes select their relays within `reconnect_interval`.
        sleep(secs(12)).await;
        Self { network, cookie, relays, a, b }
    }

    /// Connects `a` and `b` through relays. Hard NATs prevent a direct connection.
    async fn relayed(count: u8, config: Config) -> Self {
        let sites = Self::new(count, Nat::hard(), config).await;
        sites.a.call(sites.b.name(), DOUBLE, 1).await.unwrap();
        sites
    }

    /// Opens a relay connection with any id. Returns `None` if the relay rejects it.
    async fn pose_as(&self, id: NodeId, port: u16, relay: &Node) -> Option<(Fake, fake::Joined)> {
        let cluster = relay.shared().cluster.as_str();
        let mut fake = Fake::at(&self.network, ([10, 0, 0, 66], port).into(), &self.cookie, cluster, id.name().clone());
        fake.id = id;
        let joined = fake.join_as(relay, |hello| hello.purpose = Purpose::Relay).await.ok()?;
        Some((fake, joined))
    }
}

fn route(from: &Node, to: &Node) -> Option<Route> {
    from.stats().peers.into_iter().find(|peer| peer.id == to.id())?.route
}

/// Returns how much longer the slowest call takes during a flood. Each attacker sends `packets[0]` packets in 4 ms to `a`,
/// and `packets[1]` to `b`.
async fn delay_by_flood(config: Config, attackers: u8, packets: [usize; 2]) -> Duration {
    let Sites { network, cookie, relays, a, b } = &Sites::relayed(1, config).await;
    let quiet = slowest_call(a, b).await;
    let mut rogues = Vec::new();
    let targets = [a, b].map(|node| ShortId::of(&node.id()));
    for host in 100..100 + attackers {
        let rogue = node(network, cookie, &format!("f@10.0.0.{host}"), Config::default()).await;
        for target in targets {
            relay::open(rogue.shared(), std::slice::from_ref(relays[0].name()), Some(target)).await.unwrap();
        }
        rogues.push(rogue);
    }
    let flood = tokio::spawn(async move {
        loop {
            for endpoint in rogues.iter().map(|rogue| rogue.shared().endpoint().unwrap()) {
                for (target, packets) in targets.into_iter().zip(packets) {
                    endpoint.relayed_socket().spray(target, packets);
                }
            }
            sleep(Duration::from_millis(4)).await;
        }
    });
    let flooded = slowest_call(a, b).await;
    flood.abort();
    let stats = relays[0].stats().relay;
    println!("slowest call {quiet:?}, then {flooded:?}; {stats:?}");
    assert!(stats.bytes_dropped > 1_000_000, "{stats:?}");
    flooded.saturating_sub(quiet)
}

/// The flood exceeds the rate that the relay forwards for one member. The path from the relay has space for that rate.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn flood_through_a_relay_does_not_delay_relayed_calls() {
    assert!(delay_by_flood(Config::default(), 1, [0, 20]).await < Duration::from_millis(20));
}

/// The rates are a 32nd of the defaults, so that the test needs fewer packets.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn members_that_use_up_the_rate_of_a_relay_delay_calls_by_less_than_50_ms() {
    let config =
        Config::with(|config| (config.relay.max_rate_per_member, config.relay.max_rate) = (128 << 10, 1 << 20));
    assert!(delay_by_flood(config, 12, [1, 1]).await < Duration::from_millis(50));
}

/// The relay drops the packets of the two nodes, and sends invented ones in their names. Each relay tries this in turn.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn relay_cannot_attract_traffic_with_forged_packets() {
    for forger in 0..2 {
        let Sites { network, relays, a, b, .. } = &Sites::relayed(2, Config::default()).await;
        slowest_call(a, b).await;
        let name = relays[forger].name().clone();
        network.freeze(name.host().parse().unwrap());
        let victims = [(a, b), (b, a)].map(|(node, peer)| (node.shared().endpoint().unwrap(), ShortId::of(&peer.id())));
        let forging = tokio::spawn(async move {
            loop {
                for (endpoint, peer) in &victims {
                    let forged = encode(*peer, Part::Whole, &[0x40; 50], 100, 0).next().unwrap();
                    endpoint.relayed_socket().receive(&name, forged);
                }
                sleep(Duration::from_millis(20)).await;
            }
        });
        let first = slowest_call(a, b).await;
        sleep(secs(3)).await;
        let later = slowest_call(b, a).await;
        // The first probe of QUIC after a second of silence uses all relays. The intervals of the probes double.
        assert!(first < Duration::from_millis(2200), "{first:?}");
        assert!(later < Duration::from_millis(50), "{later:?}");
        forging.abort();
    }
}

/// With the cookie, the attacker can create a certificate for the name of `a`, but not with the key of `a`.
#[tokio::test(start_paused = true)]
async fn member_cannot_replace_relay_connection_of_another() {
    let sites = Sites::relayed(1, Config::default()).await;
    let Sites { relays, a, b, .. } = &sites;
    assert!(sites.pose_as(a.id(), 1, &relays[0]).await.is_none());
    let handshakes = relays[0].stats().admission;
    let _successor = sites.pose_as(NodeId::new(a.name().clone(), a.id().born() + 1), 2, &relays[0]).await;
    assert!(slowest_call(a, b).await < Duration::from_millis(50));
    assert_eq!(relays[0].stats().admission.admitted, handshakes.admitted + 1, "`a` did not have to reconnect");
}

#[tokio::test(start_paused = true)]
async fn one_host_cannot_take_all_connections_of_a_relay() {
    let sites = Sites::new(1, Nat::hard(), Config::with(|config| config.relay.max_connections = 4)).await;
    let mut held = Vec::new();
    for port in 1..=4 {
        let id = NodeId::new(NodeName::parse(&format!("f@10.0.0.66:{port}")).unwrap(), 1);
        held.push(sites.pose_as(id, port, &sites.relays[0]).await.unwrap());
    }
    assert_eq!(sites.a.call(sites.b.name(), DOUBLE, 1).await, Ok(2));
}

/// A wrong port would look like a hard NAT.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn member_that_is_no_relay_cannot_change_the_candidates() {
    let Sites { relays, a, b, .. } = &Sites::new(4, Nat::easy(), Config::default()).await;
    // `a` closes the connection to the fourth member.
    sleep(secs(40)).await;
    let liar = relays.iter().find(|member| route(member, a).is_none()).unwrap();
    liar.connect(a.name()).await.unwrap();
    let lie = ControlFrame::ObservedAddress { address: ([10, 0, 0, 11], 9).into() };
    driver(&liar.shared().session(a.name()).unwrap()).push_control(lie);
    slowest_call(a, b).await;
    assert_eq!(route(a, b), Some(Route::Direct));
}

/// For two minutes, `a` reports eight ports of a third party as its candidates, twice per second.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn spoofed_candidates_cause_few_packets_to_a_third_party() {
    let Sites { network, a, b, relays: _relays, .. } = &Sites::relayed(1, Config::default()).await;
    let victim = network.host([198, 51, 100, 9]).ip();
    let _sockets: Vec<_> = (1..=8).map(|port| network.host(victim).bind(port).unwrap()).collect();
    network.cut(IpAddr::from([10, 0, 0, 12]), victim);
    for _ in 0..240 {
        a.call(b.name(), DOUBLE, 1).await.unwrap();
        let connection = driver(&a.shared().session(b.name()).unwrap());
        let addresses = (1..=8).map(|port| (victim, port).into()).collect();
        connection.push_control(ControlFrame::Candidates { is_hard_nat: false, addresses });
        connection.push_control(ControlFrame::Sync);
        sleep(Duration::from_millis(460)).await;
    }
    let packets = network.stats().cut;
    println!("{packets} packets to the third party");
    assert!((1..=120 * 3).contains(&packets), "{packets}");
}

/// Both nodes send as fast as they can. Hole punching starts after each has received a thousand messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn messages_stay_complete_and_ordered_during_upgrade_over_real_sockets() {
    let cookie = Cookie::generate();
    let config = Config::with(|config| config.relay.hole_punching = false);
    let builder =
        |name| Node::member(format!("{name}@127.0.0.1:0"), cookie.clone()).config(without_probes(config.clone()));
    let relay = builder("relay").start().await.unwrap();
    let a = builder("a").outbound_only().join(relay.name()).start().await.unwrap();
    let b = builder("b").outbound_only().join(relay.name()).start().await.unwrap();
    for node in [&a, &b] {
        node.membership().wait_for_alive(3).await.unwrap();
    }
    a.connect(b.name()).await.unwrap();
    let mut streams = [(&a, &b), (&b, &a)].map(|(from, to)| {
        let inbox = to.mailbox::<(u64, bytes::Bytes)>();
        let address = inbox.address().bind(from);
        tokio::spawn(async move {
            let mut number = 0;
            while address.send((number, vec![number as u8; 1000].into())).await.is_ok() {
                number += 1;
            }
        });
        (inbox, 0)
    });
    let mut receive = async |count| {
        for _ in 0..count {
            for (inbox, next) in &mut streams {
                let message = timeout(secs(60), inbox.recv()).await.unwrap();
                assert_eq!(message, Some((*next, vec![*next as u8; 1000].into())));
                *next += 1;
            }
        }
    };
    receive(1000).await;
    assert!(relay.stats().relay.bytes_forwarded > 2_000_000);
    for node in [&b, &a] {
        node.shared().query(|done| RelayCommand::EnablePunching { done }).await.unwrap();
    }
    let upgrade = async {
        while [route(&a, &b), route(&b, &a)] != [Some(Route::Direct), Some(Route::Direct)] {
            receive(100).await;
        }
    };
    timeout(secs(120), upgrade).await.unwrap();
    // More than the largest window, so these include all messages that were in flight.
    receive(5000).await;
}
