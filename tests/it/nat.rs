//! Nodes behind NATs, over the in-memory network: which of them are connected directly, which through a relay, and what
//! happens when relays and NATs fail.

mod recovery;

use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use distribute::error::ConnectError;
use distribute::membership::MemberState;
use distribute::node::SessionChange;
use distribute::sim::{Conditions, Nat, Network};
use distribute::stats::{RelayReason, Route};
use distribute::{Bytes, Config, Method, Node};
use kit::test_env::seeds;
use kit::{
    Sessions, World, config_without_probes, ip, lossy, millis, next, no_event_within, print_measurement, secs,
    start_nodes, within,
};
use tokio::time::{Instant, sleep};

const ECHO: Method<u64, u64> = Method::new("echo");

/// Public host numbers of two NATs.
const HOME: u8 = 101;
const OFFICE: u8 = 102;

/// Time within which a relayed connection is replaced by a direct one, if that is possible.
const UPGRADE: Duration = secs(10);

/// Address in a private network. All private networks of these tests use the same addresses.
fn private(last: u8) -> IpAddr {
    Ipv4Addr::new(192, 168, 1, last).into()
}

/// Starts three public members, which relay, on hosts 1 to 3. The network has a latency of 20 ms.
async fn relays(world: &World) -> Vec<Node> {
    public(world, 3, &Config::default()).await
}

async fn public(world: &World, count: u8, config: &Config) -> Vec<Node> {
    world.network.set_conditions(Conditions::default().latency(millis(20)));
    let nodes = start_nodes((1..=count).map(|host| world.builder("relay", host).config(config.clone()))).await;
    nodes.iter().for_each(serve);
    nodes
}

fn serve(node: &Node) {
    node.handle(ECHO, std::future::ready).unwrap();
}

/// Starts an outbound-only node in a private network, and waits until it is ready.
async fn inside(world: &World, home: &Network, host: IpAddr, name: &str) -> Node {
    inside_with(world, home, host, name, Config::default()).await
}

async fn inside_with(world: &World, home: &Network, host: IpAddr, name: &str, config: Config) -> Node {
    let first = format!("relay@{}", ip(1));
    let builder = world.builder_on(&home.host(host), name).config(config);
    let node = builder.outbound_only().join(first.as_str()).start().await.unwrap();
    serve(&node);
    within(secs(30), node.ready()).await.unwrap();
    node
}

/// Starts `a` and `b` behind two NATs, at equal private addresses.
async fn behind(world: &World, nats: [Nat; 2]) -> [Node; 2] {
    let [home, office] = nats;
    let home = world.network.nat(ip(HOME), home);
    let office = world.network.nat(ip(OFFICE), office);
    let a = inside(world, &home, private(2), "a").await;
    let b = inside(world, &office, private(2), "b").await;
    within(secs(10), a.membership().wait_for_alive(5)).await.unwrap();
    [a, b]
}

async fn call(from: &Node, to: &Node) {
    assert_eq!(within(secs(30), from.call(to.name(), ECHO, 7)).await, Ok(7), "{} calls {}", from.name(), to.name());
}

/// Returns how a node is connected to another.
fn route(from: &Node, to: &Node) -> Option<Route> {
    from.stats().peers.into_iter().find(|peer| peer.id == to.id())?.route
}

fn is_relayed(from: &Node, to: &Node) -> bool {
    matches!(route(from, to), Some(Route::Relayed { .. }))
}

/// Checks that two nodes can call each other, and how they are connected some time later, while they continue to use the
/// connection. Their session must not end.
async fn connects(a: &Node, b: &Node, directly: bool) {
    let mut sessions = Sessions::of(a);
    let start = Instant::now();
    call(a, b).await;
    let first = start.elapsed();
    while start.elapsed() < UPGRADE {
        sleep(millis(500)).await;
        call(b, a).await;
    }
    assert_eq!([is_relayed(a, b), is_relayed(b, a)], [!directly; 2], "{:?}", route(a, b));
    println!("first call after {first:?}, then {:?}", route(a, b));
    while let Ok(event) = tokio::time::timeout(secs(1), sessions.next()).await {
        assert!(!matches!(&event, Some(SessionChange::Down { node, .. }) if *node == b.id()), "{event:?}");
    }
}

/// A public member can call a node behind a NAT at any time, because their connection is kept open.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn relay_and_node_behind_nat_call_each_other() {
    for nat in [Nat::easy(), Nat::hard()] {
        let world = World::new(501);
        let relays = relays(&world).await;
        let a = inside(&world, &world.network.nat(ip(HOME), nat), private(2), "a").await;
        let mut sessions = Sessions::of(&relays[0]);
        while next(&mut sessions).await != SessionChange::Up(a.id()) {}
        call(&a, &relays[0]).await;
        for idle in [0, 29, 31, 600] {
            sleep(secs(idle)).await;
            call(&relays[0], &a).await;
        }
    }
}

/// After the NAT has lost its mappings, calls wait until the caller receives a packet from the new address.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn session_survives_change_of_nat_ports() {
    for nat in [Nat::easy(), Nat::hard()] {
        let world = World::new(502);
        let relays = relays(&world).await;
        let a = inside(&world, &world.network.nat(ip(HOME), nat), private(2), "a").await;
        call(&a, &relays[0]).await;
        let mut sessions = Sessions::of(&a);
        for _ in 0..3 {
            assert_matches!(next(&mut sessions).await, SessionChange::Up(_));
        }
        for _ in 0..5 {
            sleep(secs(25)).await;
            world.network.rebind(ip(HOME));
            // `a` probes three members in a new order in each round, so up to 5 s pass between two probes of one.
            assert_eq!(relays[0].call(a.name(), ECHO, 7).timeout(secs(6)).await, Ok(7));
        }
        assert!(no_event_within(&mut sessions, secs(60)).await);
    }
}

/// The outbound-only node dials the peer on request of a relay.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn node_behind_hard_nat_is_called_back_by_dialable_peer() {
    let world = World::new(503);
    let _relays = relays(&world).await;
    let home = world.network.nat(ip(HOME), Nat::hard());
    let a = inside(&world, &home, private(2), "a").await;
    for host in 4..10 {
        let peer = world.builder("peer", host).join(format!("relay@{}", ip(1)).as_str()).start().await.unwrap();
        serve(&peer);
        peer.ready().await.unwrap();
        connects(&peer, &a, true).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_behind_easy_nats_connect_directly() {
    for nats in [[Nat::easy(), Nat::easy()], [Nat::easy(), Nat::easy()].map(|nat| nat.input_filter(false))] {
        let world = World::new(504);
        let _relays = relays(&world).await;
        let [a, b] = behind(&world, nats).await;
        connects(&a, &b, true).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_behind_hard_nats_connect_through_relay() {
    for nats in [[Nat::easy(), Nat::hard()], [Nat::hard(), Nat::easy()], [Nat::hard(), Nat::hard()]] {
        let expected = if nats[0].hard { RelayReason::HardNat } else { RelayReason::PeerHardNat };
        let world = World::new(505);
        let _relays = relays(&world).await;
        let [a, b] = behind(&world, nats).await;
        connects(&a, &b, false).await;
        assert_matches!(route(&a, &b), Some(Route::Relayed { reason, .. }) if reason == expected);
    }
}

/// Most home routers have no hairpinning, so the nodes use their private addresses.
#[tokio::test(start_paused = true)]
async fn nodes_behind_one_nat_connect_directly() {
    let world = World::new(506);
    let _relays = relays(&world).await;
    let home = world.network.nat(ip(HOME), Nat::easy());
    let a = inside(&world, &home, private(2), "a").await;
    let b = inside(&world, &home, private(3), "b").await;
    connects(&a, &b, true).await;
}

/// Firewalls without address translation, as in most IPv6 networks.
#[tokio::test(start_paused = true)]
async fn nodes_behind_ipv6_firewalls_connect_directly() {
    let world = World::new(507);
    world.network.set_conditions(Conditions::default().latency(millis(20)));
    let address = |n| IpAddr::from(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, n));
    let relay = world.builder_on(&world.network.host(address(1)), "relay").start().await.unwrap();
    let mut nodes = Vec::new();
    for (name, ip) in [("a", address(2)), ("b", address(3))] {
        let host = world.network.nat(ip, Nat::easy()).host(ip);
        let node = world.builder_on(&host, name).outbound_only().join(relay.name()).start().await.unwrap();
        serve(&node);
        node.ready().await.unwrap();
        nodes.push(node);
    }
    connects(&nodes[0], &nodes[1], true).await;
}

/// Messages that are sent from the first connection on, while it moves from the relay to the direct path.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn messages_stay_complete_and_ordered_during_upgrade() {
    for seed in seeds(510..512) {
        let world = World::new(seed);
        let _relays = relays(&world).await;
        let [a, b] = behind(&world, [Nat::easy(), Nat::easy()]).await;
        let (home, office) = (ip(HOME), ip(OFFICE));
        for (from, to) in [(home, office), (office, home)].into_iter().chain((1..=3).map(|relay| (home, ip(relay)))) {
            world.network.set_conditions_between(from, to, lossy().loss(0.02).bandwidth(500_000));
        }
        let mut sessions = Sessions::of(&a);
        let mut inbox = b.mailbox::<(u64, Bytes)>();
        let there = inbox.address().bind(&a);
        let sending = tokio::spawn(async move {
            let start = Instant::now();
            let mut count = 0;
            while start.elapsed() < UPGRADE {
                there.send((count, vec![count as u8; 1000].into())).await.unwrap();
                count += 1;
            }
            there.send((count, Bytes::new())).await.unwrap();
            count
        });
        let (mut received, mut relayed) = (0, 0);
        loop {
            let (number, body) = within(secs(30), inbox.recv()).await.unwrap();
            assert_eq!(number, received, "seed {seed}");
            if body.is_empty() {
                break;
            }
            assert_eq!(body, vec![received as u8; 1000], "seed {seed}");
            relayed += u64::from(is_relayed(&a, &b));
            received += 1;
        }
        let sent = sending.await.unwrap();
        assert_eq!(received, sent, "seed {seed}");
        println!("seed {seed}: {relayed} of {sent} messages arrived before the upgrade");
        assert!(0 < relayed && relayed < sent && !is_relayed(&a, &b), "seed {seed}: {relayed} of {sent}");
        while let Ok(event) = tokio::time::timeout(secs(1), sessions.next()).await {
            assert!(!matches!(event, Some(SessionChange::Down { .. })), "seed {seed}: {event:?}");
        }
    }
}

/// Calls `to` again and again for this time. Returns the time of the slowest call. Panics if the session ends.
async fn longest_pause(from: &Node, to: &Node, time: Duration) -> Duration {
    let mut sessions = Sessions::of(from);
    let (end, mut longest) = (Instant::now() + time, Duration::ZERO);
    while Instant::now() < end {
        let start = Instant::now();
        call(from, to).await;
        longest = longest.max(start.elapsed());
        sleep(millis(500)).await;
    }
    while let Ok(event) = tokio::time::timeout(millis(1), sessions.next()).await {
        assert!(!matches!(&event, Some(SessionChange::Down { node, .. }) if *node == to.id()), "{event:?}");
    }
    longest
}

/// The standby relay takes over, although it has carried nothing for longer than the idle timeout. Then another member
/// becomes the standby.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn relayed_session_survives_deaths_of_all_relays_but_one() {
    let world = World::new(508);
    let relays = public(&world, 4, &Config::default()).await;
    let [a, b] = behind(&world, [Nat::hard(), Nat::hard()]).await;
    within(secs(30), a.membership().wait_for_alive(6)).await.unwrap();
    longest_pause(&a, &b, secs(70)).await;
    for (from, to) in [(&a, &b), (&b, &a), (&a, &b)] {
        let Some(Route::Relayed { relay: Some(relay), .. }) = route(from, to) else { panic!("{:?}", route(from, to)) };
        assert!(relays.iter().any(|node| *node.name() == relay));
        world.network.freeze(relay.host().parse().unwrap());
        let pause = longest_pause(from, to, secs(40)).await;
        assert!(pause < secs(2), "{pause:?}");
    }
}

/// Starts three relays, and `a` and `b` behind NATs. As in a large cluster, no probes pass between these nodes.
async fn sites_without_probes(world: &World, nat: Nat) -> (Vec<Node>, [Node; 2]) {
    let relays = public(world, 3, &config_without_probes()).await;
    let a =
        inside_with(world, &world.network.nat(ip(HOME), nat.clone()), private(2), "a", config_without_probes()).await;
    let b = inside_with(world, &world.network.nat(ip(OFFICE), nat), private(2), "b", config_without_probes()).await;
    sleep(secs(12)).await;
    (relays, [a, b])
}

/// After hole punching, `b` is the dialling side, because it has the greater name.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn session_survives_new_address_of_dialling_side() {
    for (nat, is_caller) in [(Nat::easy(), true), (Nat::easy(), false), (Nat::hard(), true), (Nat::hard(), false)] {
        let world = World::new(509);
        let (_relays, [a, b]) = sites_without_probes(&world, nat.clone()).await;
        connects(&a, &b, !nat.hard).await;
        world.network.rebind(ip(OFFICE));
        let (from, to) = if is_caller { (&b, &a) } else { (&a, &b) };
        let pause = longest_pause(from, to, secs(20)).await;
        assert!(pause < millis(4500), "{pause:?}");
        assert_eq!(is_relayed(&a, &b), nat.hard);
    }
}

/// QUIC follows only the dialling side to a new address, so the connection is replaced.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn session_survives_new_address_of_accepting_side() {
    let world = World::new(509);
    let (_relays, [a, b]) = sites_without_probes(&world, Nat::easy()).await;
    connects(&a, &b, true).await;
    world.network.rebind(ip(HOME));
    longest_pause(&a, &b, secs(120)).await;
    assert_eq!(route(&a, &b), Some(Route::Direct));
}

/// The candidates must contain the new address, although no keep-alive has reported it.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn nodes_connect_directly_after_change_of_nat_ports() {
    let world = World::new(513);
    let (_relays, [a, b]) = sites_without_probes(&world, Nat::easy()).await;
    world.network.rebind(ip(HOME));
    connects(&a, &b, true).await;
}

/// The caller first dials the private address in the name. This is its own address, or no node has it.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn call_reaches_member_behind_nat_that_is_not_known_yet() {
    for host in [2, 3] {
        let world = World::new(514);
        let relays = relays(&world).await;
        let a = inside(&world, &world.network.nat(ip(HOME), Nat::easy()), private(2), "a").await;
        let host = world.network.nat(ip(OFFICE), Nat::easy()).host(private(host));
        let b = world.builder_on(&host, "b").outbound_only().join(relays[0].name()).start().await.unwrap();
        call(&b, &a).await;
    }
}

/// Returns the members that have no connection to a node, and the others.
fn split_by_connection<'a>(members: &'a [Node], node: &Node) -> (Vec<&'a Node>, Vec<&'a Node>) {
    members.iter().partition(|member| route(member, node).is_none())
}

/// Two sites use the same name. The member cannot dial the first node to check whether it still runs.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn second_node_with_name_of_member_behind_nat_is_rejected() {
    let world = World::new(515);
    let members = public(&world, 5, &config_without_probes()).await;
    let a =
        inside_with(&world, &world.network.nat(ip(HOME), Nat::easy()), private(2), "a", config_without_probes()).await;
    sleep(secs(60)).await;
    let (unconnected, _) = split_by_connection(&members, &a);
    assert_eq!(unconnected.len(), 2);
    let host = world.network.nat(ip(OFFICE), Nat::easy()).host(private(2));
    let twin = world.builder_on(&host, "a").outbound_only().start().await.unwrap();
    for member in unconnected {
        assert_eq!(twin.connect(member.name()).await, Err(ConnectError::NameInUse));
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn member_behind_nat_that_dies_with_its_relays_is_declared_dead() {
    let world = World::new(516);
    let members = public(&world, 5, &Config::default()).await;
    let a =
        inside_with(&world, &world.network.nat(ip(HOME), Nat::easy()), private(2), "a", config_without_probes()).await;
    sleep(secs(30)).await;
    for member in &members {
        a.disconnect(member.name()).await;
    }
    sleep(secs(30)).await;
    let (survivors, relays) = split_by_connection(&members, &a);
    assert_eq!(survivors.len(), 2);
    world.network.partition(&[ip(HOME)], &[1, 2, 3, 4, 5].map(ip));
    relays.iter().for_each(|relay| world.network.freeze(relay.name().host().parse().unwrap()));
    sleep(secs(120)).await;
    for survivor in survivors {
        let member = survivor.membership().members().into_iter().find(|member| member.id == a.id());
        assert_eq!(member.map(|member| member.state), Some(MemberState::Dead));
    }
}

/// Idle traffic of a cluster in a minute, per member: packets, bytes and open connections.
fn idle_load(members: u8, behind_nats: u8) -> [u64; 3] {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let world = World::new(520);
        let first = world.node("n1", 1).await;
        let mut nodes = vec![first.clone()];
        for host in 2..=members {
            let name = format!("n{host}");
            let builder = if host <= members - behind_nats {
                world.builder(&name, host)
            } else {
                world.builder_on(&world.network.nat(ip(host), Nat::easy()).host(private(2)), &name).outbound_only()
            };
            nodes.push(builder.join(first.name()).start().await.unwrap());
        }
        for node in &nodes {
            within(secs(120), node.membership().wait_for_alive(members.into())).await.unwrap();
        }
        sleep(secs(120)).await;
        let before = world.network.stats();
        sleep(secs(60)).await;
        let after = world.network.stats();
        let peers = nodes.iter().flat_map(|node| node.stats().peers);
        let connections = peers.filter(|peer| peer.connection.is_some()).count() as u64;
        let total = [after.sent - before.sent, after.bytes_delivered - before.bytes_delivered, connections];
        total.map(|count| count / u64::from(members))
    })
}

/// A quarter of the members is behind NATs. The benchmark `nat` measures this with 200 members.
#[test]
#[cfg(feature = "full")]
#[ignore = "slow"]
fn nats_increase_idle_load_by_at_most_a_fifth() {
    let members = 12;
    let (public, mixed) = (idle_load(members, 0), idle_load(members, members / 4));
    print_measurement(format!(
        "{members} members, idle packets, bytes and connections per member and minute: {public:?}, with NATs {mixed:?}"
    ));
    assert!(public.iter().zip(mixed).all(|(public, mixed)| mixed * 5 <= public * 6), "{public:?}, with NATs {mixed:?}");
}
