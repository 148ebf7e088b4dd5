//! Cluster membership over the in-memory network: joins, deaths, partitions, leaves, restarts and publications.

use std::assert_matches;
use std::net::IpAddr;
use std::time::Duration;

use distribute::discovery::Dns;
use distribute::error::{ConnectError, SendError};
use distribute::membership::{Health, HealthIssue, Member, MemberChange, MemberEvent, MemberState};
use distribute::monitor::DownReason;
use distribute::node::{DisconnectReason, SessionChange};
use distribute::sim::Conditions;
use distribute::{Config, Cookie, Group, Method, Name, Node, Subscription, Topic};
use kit::{Sessions, World, down, ip, lossy, millis, next, secs, start_nodes};
use tokio::time::Instant;

const NEWS: Topic<u64> = Topic::new("news");

/// Starts nodes `n` on hosts 1 to `size`, joined through the first. Returns when all see each other.
async fn cluster(world: &World, size: u8) -> Vec<Node> {
    let nodes = start_nodes((1..=size).map(|host| world.builder("n", host))).await;
    wait_for_alive_exactly(&nodes, size.into()).await;
    nodes
}

/// Configuration of a node that is dropped without a shutdown, and whose port must be free soon.
fn short_shutdown() -> Config {
    let mut config = Config::default();
    config.shutdown_timeout = millis(100);
    config
}

/// Waits until each node sees exactly `alive` live members.
async fn wait_for_alive_exactly(nodes: &[Node], alive: usize) {
    for node in nodes {
        let membership = node.membership();
        let seen = membership.wait_until(move |members| members.iter().filter(|m| m.state.is_live()).count() == alive);
        let seen = tokio::time::timeout(secs(300), seen).await;
        assert!(seen.is_ok(), "{} sees {:?}, not {alive}", node.name(), node.membership().alive());
    }
}

/// Waits for a change of the given node's member.
async fn next_change_of(changes: &mut Subscription<MemberEvent>, node: &Node) -> MemberChange {
    let waiting = async {
        loop {
            if let MemberEvent::Change(change) = changes.next().await.unwrap()
                && is_about(&change, node)
            {
                return change;
            }
        }
    };
    tokio::time::timeout(secs(300), waiting).await.expect("a change")
}

fn is_about(change: &MemberChange, node: &Node) -> bool {
    match change {
        MemberChange::Joined(member)
        | MemberChange::Refuted(member)
        | MemberChange::Returned(member)
        | MemberChange::Left(member)
        | MemberChange::Updated(member)
        | MemberChange::Superseded { member, .. }
        | MemberChange::Suspected { member, .. }
        | MemberChange::Died { member, .. } => member.id.name() == node.name(),
        _ => false,
    }
}

fn state(observer: &Node, target: &Node) -> MemberState {
    observer.membership().member(target.name()).unwrap().state
}

fn suspicions(nodes: &[Node]) -> u64 {
    let mut all = 0;
    for node in nodes {
        all += node.stats().membership.suspicions;
    }
    all
}

/// Nodes that join through one seed all see each other and agree on the nominal leader. Quiet minutes cause no
/// suspicions.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn nodes_joined_through_one_seed_see_each_other() {
    let world = World::new(301);
    let started = Instant::now();
    let nodes = cluster(&world, 8).await;
    println!("eight nodes saw each other after {:?}", started.elapsed());
    assert!(started.elapsed() < secs(5));
    tokio::time::sleep(secs(200)).await;
    let alive = nodes[0].membership().alive();
    assert_eq!(alive.len(), 8);
    for node in &nodes {
        assert_eq!(node.membership().alive(), alive);
        assert_eq!(node.membership().nominal_leader().as_ref(), alive.last());
        assert_eq!(node.health(), Health::Healthy);
        let counters = node.stats().membership;
        assert!(counters.probes > 170 && counters.acks + 1 >= counters.probes, "{counters:?}");
        assert_eq!((counters.failures, counters.suspicions, counters.malformed), (0, 0, 0), "{counters:?}");
    }
}

/// `wait_for_alive` returns when the node sees the given number of members, and not before.
#[tokio::test(start_paused = true)]
async fn wait_for_alive_ends_when_enough_members_joined() {
    let world = World::new(302);
    let one = world.node("n", 1).await;
    let membership = one.membership();
    let mut ready = tokio::spawn(async move { membership.wait_for_alive(3).await });
    let two = world.builder("n", 2).join(one.name()).start().await.unwrap();
    wait_for_alive_exactly(&[one.clone(), two.clone()], 2).await;
    assert!(tokio::time::timeout(secs(30), &mut ready).await.is_err(), "only two members are alive");
    let three = world.builder("n", 3).join(two.name()).start().await.unwrap();
    let seen = tokio::time::timeout(secs(10), ready).await.unwrap().unwrap().unwrap();
    assert_eq!(seen, [one.id(), two.id(), three.id()]);
}

/// One of five nodes stops responding. The other four declare it dead within seconds, and suspect no other node.
#[tokio::test(start_paused = true)]
async fn unresponsive_node_is_declared_dead_by_all() {
    let world = World::new(303);
    let nodes = cluster(&world, 5).await;
    tokio::time::sleep(secs(20)).await;
    let (dead, survivors) = nodes.split_last().unwrap();
    let mut changes: Vec<_> = survivors.iter().map(|node| node.membership().subscribe()).collect();
    world.network.freeze(ip(5));
    let started = Instant::now();
    for changes in &mut changes {
        assert_matches!(next_change_of(changes, dead).await, MemberChange::Suspected { .. });
    }
    println!("all suspected it after {:?}", started.elapsed());
    assert!(started.elapsed() < secs(10));
    for changes in &mut changes {
        assert_matches!(next_change_of(changes, dead).await, MemberChange::Died { .. });
    }
    println!("all declared it dead after {:?}", started.elapsed());
    assert!(started.elapsed() < secs(30));
    for node in survivors {
        assert!(survivors.iter().all(|other| state(node, other) == MemberState::Alive));
        assert_matches!(node.health(), Health::Degraded(_));
        assert_eq!(node.membership().alive().len(), 4);
    }
}

/// A partition shorter than the shortest suspicion kills no member. In a longer one, each side continues alone. After
/// the heal all nodes see each other again, with the same generations and without manual steps.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn members_return_after_partition_heals() {
    let world = World::new(304);
    let nodes = cluster(&world, 5).await;
    tokio::time::sleep(secs(20)).await;
    let before = nodes[0].membership().alive();
    let (minority, majority): (Vec<_>, Vec<_>) = ((1..=2).map(ip).collect(), (3..=5).map(ip).collect());
    world.network.partition(&minority, &majority);
    tokio::time::sleep(secs(3)).await;
    world.network.heal_all();
    tokio::time::sleep(secs(40)).await;
    for node in &nodes {
        let counters = node.stats().membership;
        assert_eq!(counters.deaths, 0, "{} {counters:?}", node.name());
        assert_eq!(node.membership().alive(), before);
    }
    world.network.partition(&minority, &majority);
    wait_for_alive_exactly(&nodes[..2], 2).await;
    wait_for_alive_exactly(&nodes[2..], 3).await;
    assert!(!nodes[0].membership().has_quorum(5) && nodes[4].membership().has_quorum(5));
    tokio::time::sleep(secs(120)).await;
    world.network.heal_all();
    let started = Instant::now();
    wait_for_alive_exactly(&nodes, 5).await;
    println!("healed after {:?}", started.elapsed());
    assert!(started.elapsed() < secs(60), "within two sync intervals: {:?}", started.elapsed());
    for node in &nodes {
        assert_eq!(node.membership().alive(), before, "the same generations");
    }
}

/// Two nodes that declared each other dead reconnect after the heal.
#[tokio::test(start_paused = true)]
async fn two_isolated_nodes_reconnect_after_heal() {
    let world = World::new(305);
    let nodes = cluster(&world, 2).await;
    world.network.cut(ip(1), ip(2));
    wait_for_alive_exactly(&nodes, 1).await;
    assert_eq!(nodes[0].health(), Health::Isolated(vec![HealthIssue::Alone, died(&nodes[1])]));
    world.network.heal_all();
    let started = Instant::now();
    wait_for_alive_exactly(&nodes, 2).await;
    assert!(started.elapsed() < secs(60), "{:?}", started.elapsed());
}

fn died(node: &Node) -> HealthIssue {
    HealthIssue::Died(vec![node.id()])
}

/// If two nodes cannot reach each other but other nodes reach both, neither is declared dead.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn member_reachable_through_others_stays_alive() {
    let world = World::new(306);
    let nodes = cluster(&world, 4).await;
    world.network.cut_one_way(ip(1), ip(2));
    world.network.cut(ip(3), ip(4));
    tokio::time::sleep(secs(180)).await;
    for node in &nodes {
        assert_eq!(node.membership().alive().len(), 4, "{}", node.name());
        assert_eq!(node.stats().membership.deaths, 0);
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn packet_loss_causes_no_deaths() {
    let world = World::new(307);
    let nodes = cluster(&world, 5).await;
    world.network.set_conditions(lossy());
    tokio::time::sleep(secs(120)).await;
    world.network.set_conditions(Conditions::default().latency(millis(10)).loss(0.25));
    tokio::time::sleep(secs(30)).await;
    for node in &nodes {
        let counters = node.stats().membership;
        assert_eq!(counters.deaths, 0, "{counters:?}");
    }
    println!("{} suspicions, all cleared", suspicions(&nodes));
}

/// A node that leaves is removed at once, without a suspicion, and returns with a new generation.
#[tokio::test(start_paused = true)]
async fn leave_is_visible_at_once() {
    let world = World::new(308);
    let mut nodes = cluster(&world, 4).await;
    let suspicions_before = suspicions(&nodes);
    let mut changes: Vec<_> = nodes[..3].iter().map(|node| node.membership().subscribe()).collect();
    let leaver = nodes.pop().unwrap();
    let (old, started) = (leaver.id(), Instant::now());
    leaver.shutdown().await;
    for changes in &mut changes {
        assert_matches!(next_change_of(changes, &leaver).await, MemberChange::Left(_));
    }
    assert!(started.elapsed() < secs(2), "{:?}", started.elapsed());
    // Generations come from the system clock, which a paused test does not advance.
    let restarted = world.builder("n", 4).join(nodes[0].name()).generation(old.generation() + 1).start().await.unwrap();
    for changes in &mut changes {
        let MemberChange::Joined(member) = next_change_of(changes, &restarted).await else { panic!("expected a join") };
        assert_eq!(member.id, restarted.id());
    }
    tokio::time::sleep(secs(60)).await;
    assert_eq!(suspicions(&nodes), suspicions_before);
    assert!(nodes.iter().all(|node| state(node, &restarted) == MemberState::Alive));
}

/// A node that restarts before its failure is detected supersedes its old generation at once on all nodes, even if its
/// clock went back.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn restarted_node_supersedes_old_generation() {
    for step in [1, -3_600_000_000_i64] {
        let world = World::new(309);
        let mut nodes = cluster(&world, 3).await;
        nodes.push(world.builder("n", 4).join(nodes[0].name()).config(short_shutdown()).start().await.unwrap());
        wait_for_alive_exactly(&nodes, 4).await;
        tokio::time::sleep(secs(10)).await;
        let mut changes: Vec<_> = nodes[..3].iter().map(|node| node.membership().subscribe()).collect();
        let old = nodes.pop().unwrap();
        let generation = old.id().generation().saturating_add_signed(step);
        world.network.freeze(ip(4));
        drop(old);
        // Its last packets are lost, and its port is free for the next generation.
        tokio::time::sleep(millis(2500)).await;
        world.network.thaw(ip(4));
        let restarted = world.builder("n", 4).join(nodes[0].name()).generation(generation).start().await.unwrap();
        let started = Instant::now();
        for changes in &mut changes {
            loop {
                match next_change_of(changes, &restarted).await {
                    MemberChange::Superseded { member, .. } | MemberChange::Joined(member) => {
                        assert_eq!(member.state, MemberState::Alive);
                        break;
                    }
                    MemberChange::Suspected { .. } | MemberChange::Left(_) => {}
                    other => panic!("{other:?}"),
                }
            }
        }
        println!("the new generation was seen by all after {:?}", started.elapsed());
        assert!(started.elapsed() < secs(5), "{:?}", started.elapsed());
        tokio::time::sleep(secs(60)).await;
        for node in &nodes {
            assert_eq!(node.membership().member(restarted.name()).unwrap().id, restarted.id());
            assert_eq!(state(node, &restarted), MemberState::Alive);
        }
    }
}

/// The clock of a node was behind when it started, and the cluster remembers a higher generation of its name. The node
/// raises its generation, and all existing addresses, names, monitors and calls continue to work.
#[tokio::test(start_paused = true)]
async fn addresses_work_after_generation_is_raised() {
    const COUNTER: Name<u64> = Name::new("counter");
    const COUNTERS: Group<u64> = Group::new("counters");
    const WAIT: Method<u64, u64> = Method::new("wait");
    let world = World::new(311);
    let one = world.node("n", 1).await;
    let first = world.builder("n", 2).join(one.name()).start().await.unwrap();
    wait_for_alive_exactly(std::slice::from_ref(&one), 2).await;
    let before = first.id().generation();
    first.shutdown().await;

    let restarted = world.builder("n", 2).generation(1).start().await.unwrap();
    let mut inbox = restarted.mailbox::<u64>();
    let (address, mailbox_id) = (inbox.address(), inbox.id());
    let _registration = restarted.registry().register(COUNTER, &inbox).await.unwrap();
    restarted.groups().join(COUNTERS, &inbox).unwrap();
    let mut monitors = vec![restarted.monitor(&address)];
    restarted
        .handle(WAIT, |n| async move {
            tokio::time::sleep(secs(2)).await;
            n
        })
        .unwrap();
    let mut events = Sessions::of(&restarted);
    one.connect(restarted.name()).await.unwrap();
    monitors.push(one.monitor(&address.bind(&one)));
    let call = tokio::spawn({
        let (one, restarted) = (one.clone(), restarted.id());
        async move { one.call(&restarted, WAIT, 7).await }
    });
    let raised = async {
        loop {
            match events.next().await.unwrap() {
                SessionChange::Up(_) => {}
                SessionChange::GenerationChanged(id) => return id,
                event => panic!("{event:?}"),
            }
        }
    };
    let raised = tokio::time::timeout(secs(15), raised).await.expect("a greater generation");
    assert!(raised.generation() > before && restarted.id().generation() > before);
    assert_eq!((&raised, mailbox_id.node()), (&restarted.id(), &restarted.id()), "the old and the raised id are equal");
    assert_eq!(call.await.unwrap(), Ok(7), "a pending call completes");

    let found = tokio::time::timeout(secs(15), one.registry().wait_for(COUNTER)).await.unwrap().unwrap();
    assert_eq!(found.id(), &mailbox_id);
    for (n, address) in [address.clone(), address.bind(&one), found].into_iter().enumerate() {
        address.send(n as u64).await.unwrap();
        assert_eq!(inbox.recv().await, Some(n as u64));
    }
    assert_eq!(restarted.groups().members(COUNTERS).len(), 1);
    let membership = one.membership();
    let is_seen = move |members: &[Member]| members.iter().any(|member| member.id == raised);
    assert!(membership.wait_until(is_seen).timeout(secs(15)).await.is_some());
    tokio::time::sleep(secs(60)).await;
    assert_eq!(one.groups().members(COUNTERS).len(), 1);
    for monitor in &mut monitors {
        assert!(tokio::time::timeout(secs(1), monitor).await.is_err(), "the mailbox is open");
    }
    drop(inbox);
    for monitor in monitors {
        assert_eq!(tokio::time::timeout(secs(15), monitor).await.unwrap().reason, DownReason::Closed);
    }
}

/// The metadata of a member reaches all nodes, including nodes that join later.
#[tokio::test(start_paused = true)]
async fn member_metadata_reaches_all_nodes() {
    let world = World::new(310);
    let mut nodes = cluster(&world, 4).await;
    nodes[0].membership().set_metadata("zone=a").unwrap();
    nodes[0].membership().set_metadata("zone=b").unwrap();
    nodes.push(world.builder("n", 5).join(nodes[3].name()).start().await.unwrap());
    for node in &nodes {
        let name = nodes[0].name().clone();
        let seen = node.membership();
        let seen =
            seen.wait_until(move |members| members.iter().any(|m| *m.id.name() == name && m.metadata == "zone=b"));
        assert!(tokio::time::timeout(secs(60), seen).await.is_ok(), "{}", node.name());
    }
    assert!(nodes[0].membership().set_metadata(vec![0; 512]).is_ok());
    assert!(nodes[0].membership().set_metadata(vec![0; 513]).is_err());
}

/// A publication reaches every live node once, including the publisher, even with packet loss. Oversized publications
/// are rejected.
#[tokio::test(start_paused = true)]
async fn publication_reaches_each_node_once() {
    let world = World::new(311);
    let nodes = cluster(&world, 6).await;
    tokio::time::sleep(secs(10)).await;
    world.network.set_conditions(lossy());
    let mut readers: Vec<_> = nodes.iter().map(|node| node.gossip().subscribe(NEWS)).collect();
    for (n, node) in nodes.iter().enumerate() {
        node.gossip().publish(NEWS, &(n as u64)).await.unwrap();
    }
    for reader in &mut readers {
        let mut seen = Vec::new();
        while seen.len() < nodes.len() {
            let publication =
                tokio::time::timeout(secs(30), reader.next()).await.expect("every publication arrives").unwrap();
            assert_eq!(publication.from, nodes[publication.value as usize].id());
            seen.push(publication.value);
        }
        seen.sort_unstable();
        assert_eq!(seen, [0, 1, 2, 3, 4, 5]);
        assert!(tokio::time::timeout(secs(30), reader.next()).await.is_err(), "no publication arrives twice");
    }
    const LONG: Topic<Vec<u8>> = Topic::new("long");
    let error = nodes[0].gossip().publish(LONG, &vec![0; 1024]).await.unwrap_err();
    assert_matches!(error, SendError::TooLarge { max: 1024, .. });
}

/// Publications beyond the limit are rejected until earlier ones have spread.
#[tokio::test(start_paused = true)]
async fn publish_beyond_limit_is_rejected() {
    let world = World::new(312);
    let nodes = cluster(&world, 3).await;
    let gossip = nodes[0].gossip();
    let mut accepted = 0;
    while gossip.publish(NEWS, &1).await.is_ok() {
        accepted += 1;
        assert!(accepted <= 256);
    }
    assert_matches!(gossip.publish(NEWS, &1).await, Err(SendError::Full));
    tokio::time::sleep(secs(30)).await;
    assert_eq!(gossip.publish(NEWS, &2).await, Ok(()));
}

/// A node of another cluster that takes over a member's address is not accepted as a member, even with the same
/// cookie.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn node_of_other_cluster_at_member_address_is_rejected() {
    let world = World::new(313);
    let nodes = cluster(&world, 2).await;
    let crashed = world.builder("n", 3).join(nodes[0].name()).config(short_shutdown()).start().await.unwrap();
    wait_for_alive_exactly(&nodes, 3).await;
    world.network.freeze(ip(3));
    wait_for_alive_exactly(&nodes, 2).await;
    drop(crashed);
    tokio::time::sleep(secs(3)).await;
    world.network.thaw(ip(3));
    let outsider = world.builder("n", 3).cluster("other").join(nodes[0].name()).start().await.unwrap();
    let error = nodes[0].connect(outsider.name()).await.unwrap_err();
    assert_matches!(error, ConnectError::Auth(_));
    tokio::time::sleep(secs(120)).await;
    assert_eq!(outsider.membership().alive(), [outsider.id()]);
    wait_for_alive_exactly(&nodes, 2).await;
}

/// An outbound-only node is a normal member. It keeps connections open, and is declared dead when none of them
/// responds.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn outbound_only_node_is_a_member() {
    let world = World::new(314);
    let mut nodes = cluster(&world, 4).await;
    let outbound = world.builder("outbound", 9).outbound_only().join(nodes[0].name()).start().await.unwrap();
    nodes.push(outbound.clone());
    wait_for_alive_exactly(&nodes, 5).await;
    tokio::time::sleep(secs(300)).await;
    wait_for_alive_exactly(&nodes, 5).await;
    let connected = outbound.stats().peers.iter().filter(|peer| peer.connection.is_some()).count();
    assert!(connected >= 3, "{connected} connections are kept");
    assert_eq!(suspicions(&nodes), 0);
    // One of its connections stops responding, but other members still reach it.
    world.network.cut(ip(1), ip(9));
    tokio::time::sleep(secs(60)).await;
    assert_eq!(state(&nodes[2], &outbound), MemberState::Alive);
    world.network.freeze(ip(9));
    wait_for_alive_exactly(&nodes[..4], 4).await;
}

/// All members move to other addresses, one after the other, with new names. Nodes still find them through a DNS name.
#[tokio::test(start_paused = true)]
async fn moved_node_is_found_through_dns() {
    let world = World::new(315);
    let set_dns =
        |hosts: &[u8]| world.network.set_dns("shop.internal", &hosts.iter().copied().map(ip).collect::<Vec<IpAddr>>());
    let start = |host: u8| world.builder("n", host).discover(Dns::new("shop.internal:4370").unwrap()).start();
    set_dns(&[1]);
    let (one, two) = (start(1).await.unwrap(), start(2).await.unwrap());
    wait_for_alive_exactly(&[one.clone(), two.clone()], 2).await;
    // The two nodes are cut off from each other, and one moves to an address that the other has never seen.
    world.network.cut(ip(1), ip(2));
    wait_for_alive_exactly(&[one.clone(), two.clone()], 1).await;
    one.shutdown().await;
    let moved = start(7).await.unwrap();
    set_dns(&[7]);
    let started = Instant::now();
    wait_for_alive_exactly(&[two, moved], 2).await;
    println!("found after {:?}", started.elapsed());
    assert!(started.elapsed() < secs(30), "{:?}", started.elapsed());
}

/// A health check pings all members concurrently and returns which of them responded in time.
#[tokio::test(start_paused = true)]
async fn health_check_pings_all_members() {
    let world = World::new(316);
    let nodes = cluster(&world, 5).await;
    world.network.freeze(ip(5));
    let started = Instant::now();
    let results = nodes[0].membership().ping_all().timeout(secs(2)).await;
    assert!(started.elapsed() <= millis(2100), "{:?}", started.elapsed());
    let responded: Vec<_> = results.iter().map(|(_, result)| result.is_ok()).collect();
    assert_eq!(responded, [true, true, true, false]);
}

/// Invalid configurations are rejected at start.
#[tokio::test]
async fn invalid_config_is_rejected_at_start() {
    for change in [
        |config: &mut Config| config.membership.probe_timeout = config.membership.probe_interval + millis(1),
        |config: &mut Config| config.membership.suspicion_multiplier = 0,
        |config: &mut Config| config.membership.gossip_interval = Duration::ZERO,
        |config: &mut Config| config.membership.dead_retention = secs(1),
    ] {
        let mut config = Config::default();
        change(&mut config);
        let error = Node::member("n@127.0.0.1:0", Cookie::generate()).config(config).start().await;
        assert!(error.is_err());
    }
    for preset in [Config::lan(), Config::wan(), Config::local()] {
        assert_eq!(preset.validate(), Ok(()));
    }
    assert_eq!(Config::lan(), Config::default());
}

/// A hidden node calls members and exchanges messages with them, and no member lists it.
#[tokio::test(start_paused = true)]
async fn hidden_node_is_no_member() {
    const ECHO: Method<u64, u64> = Method::new("echo");
    let world = World::new(21);
    let a = world.node("a", 1).await;
    let b = world.builder("b", 2).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    let tool = world.builder("tool", 3).hidden().start().await.unwrap();
    let mut sessions = Sessions::of(&b);
    assert_eq!(next(&mut sessions).await, SessionChange::Up(a.id()));
    b.handle(ECHO, |n| async move { n }).unwrap();
    assert_eq!(tool.call(b.name(), ECHO, 7).await, Ok(7));
    assert_eq!(next(&mut sessions).await, SessionChange::Up(tool.id()));
    let mut numbers = tool.mailbox::<u64>();
    numbers.address().bind(&b).send(8).await.unwrap();
    assert_eq!(numbers.recv().await, Some(8));

    // Long enough for gossip, syncs of the membership lists, and probes.
    tokio::time::sleep(secs(60)).await;
    for node in [&a, &b] {
        assert_eq!(node.membership().alive(), [a.id(), b.id()]);
        assert_eq!(node.health(), Health::Healthy);
    }
    assert_eq!(tool.membership().alive(), [tool.id()]);
    assert_eq!(tool.sessions(), [b.id()]);

    tool.shutdown().await;
    assert_eq!(next(&mut sessions).await, down(&tool.id(), DisconnectReason::Left));
    assert_eq!(a.membership().members().len(), 2);
}
