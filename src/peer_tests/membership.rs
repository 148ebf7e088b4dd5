//! Tests of the membership between complete nodes, and with protocol violations of a member.

use std::assert_matches;
use std::sync::atomic::Ordering::Relaxed;

use super::fake::{Joined, closed};
use super::*;
use crate::id::max_generation;
use crate::proto::membership::{Member, MemberState};
use crate::views::members::MemberEvent;
use crate::wire::membership::{MemberInfo, SwimFrame};
use crate::wire::{CloseCode, NodeFlags, StreamKind, put_packet};

/// Starts three nodes with probes enabled, and waits until they see each other.
async fn three_members() -> (Network, Cookie, [Node; 3]) {
    let network = Network::new(7);
    let cookie = Cookie::generate();
    let mut nodes = Vec::new();
    for n in 1..=3 {
        nodes.push(probing_node(&network, &cookie, &format!("n{n}@10.0.0.{n}:4370")).await);
    }
    let nodes: [Node; 3] = nodes.try_into().unwrap();
    // The third node learns of the first from the second.
    nodes[0].connect(nodes[1].name()).await.unwrap();
    nodes[2].connect(nodes[1].name()).await.unwrap();
    for node in &nodes {
        wait_for_members(node, nodes.iter().map(|other| (other, MemberState::Alive))).await;
    }
    (network, cookie, nodes)
}

async fn probing_node(network: &Network, cookie: &Cookie, name: &str) -> Node {
    let name = NodeName::parse(name).unwrap();
    let crate::id::HostName::Ip(ip) = name.host_name() else { panic!("{name} has no address") };
    Node::member(name.as_str(), cookie.clone()).network(&network.host(ip)).start().await.unwrap()
}

/// Waits until a node knows exactly these members, in these states.
async fn wait_for_members<'a>(node: &Node, expected: impl IntoIterator<Item = (&'a Node, MemberState)>) {
    let mut expected: Vec<_> = expected.into_iter().map(|(node, state)| (node.id(), state)).collect();
    expected.sort();
    let view = || {
        let members = node.shared().members.snapshot().into_iter();
        members.map(|member| (member.id, member.state)).collect::<Vec<_>>()
    };
    let seen = node.shared().members.wait_for(|_| (view() == expected).then_some(()));
    if timeout(secs(60), seen).await.is_err() {
        panic!("{node:?} sees {:?}, not {expected:?}", view());
    }
}

/// Sends a packet on a membership stream.
async fn send_packet(joined: &Joined, frames: &[SwimFrame]) -> crate::transport::connection::Sender {
    let mut packet = Vec::new();
    frames.iter().for_each(|frame| frame.put(&mut packet));
    let mut bytes = vec![StreamKind::Membership.to_byte()];
    put_packet(&mut bytes, &packet);
    joined.open(&bytes).await
}

fn member_info(id: &NodeId) -> SwimFrame {
    SwimFrame::MemberInfo(MemberInfo {
        id: id.clone(),
        state: MemberState::Alive,
        incarnation: 0,
        profile: 0,
        flags: NodeFlags::default(),
        addresses: vec![],
        metadata: bytes::Bytes::new(),
    })
}

/// A node that joins one member joins all. Probes keep succeeding for longer than the idle timeout.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn three_nodes_stay_connected_without_suspicion() {
    let (_network, _cookie, nodes) = three_members().await;
    let mut events = nodes[0].shared().members.subscribe();
    sleep(secs(180)).await;
    for node in &nodes {
        wait_for_members(node, nodes.iter().map(|other| (other, MemberState::Alive))).await;
        let counters = node.stats().membership;
        assert!(counters.acks > 170 && counters.failures == 0 && counters.suspicions == 0, "{counters:?}");
        assert_eq!(counters.malformed, 0, "{counters:?}");
        assert_eq!(node.sessions().len(), 2);
        let packets = &node.shared().packets;
        assert_eq!((packets.dropped_in.load(Relaxed), packets.dropped_out.load(Relaxed)), (0, 0));
    }
    assert_matches!(events.next().await, Some(MemberEvent::Snapshot(_)));
    assert!(timeout(Duration::from_millis(1), events.next()).await.is_err(), "nothing follows the snapshot");
}

/// The sessions of a dead member end.
#[tokio::test(start_paused = true)]
async fn partitioned_node_is_declared_dead_until_heal() {
    let (network, _cookie, nodes) = three_members().await;
    nodes[0].connect(nodes[2].name()).await.unwrap();
    let mut events = Sessions::of(&nodes[0]);
    network.cut(nodes[0].local_addr().ip(), nodes[2].local_addr().ip());
    network.cut(nodes[1].local_addr().ip(), nodes[2].local_addr().ip());
    for node in &nodes[..2] {
        let states = [MemberState::Alive, MemberState::Alive, MemberState::Dead];
        wait_for_members(node, nodes.iter().zip(states)).await;
        assert!(!node.sessions().contains(&nodes[2].id()));
    }
    let mut reason = None;
    while let Ok(Some(event)) = timeout(secs(1), events.next()).await {
        if let SessionChange::Down { node: id, reason: cause } = event {
            assert_eq!(id, nodes[2].id());
            reason = Some(cause);
        }
    }
    assert_matches!(reason, Some(DisconnectReason::Dead | DisconnectReason::ConnectionLost));
    // It is found again once it is reachable.
    network.heal_all();
    for node in &nodes {
        wait_for_members(node, nodes.iter().map(|other| (other, MemberState::Alive))).await;
    }
}

/// A node that shuts down notifies the others, so that they need not detect it.
#[tokio::test(start_paused = true)]
async fn shutdown_marks_member_as_left() {
    let (_network, _cookie, nodes) = three_members().await;
    // A probe may have started a handshake between these nodes, whose end would delay the shutdown by a second.
    nodes[2].ping(nodes[0].name()).await.unwrap();
    let started = tokio::time::Instant::now();
    nodes[2].shutdown().await;
    assert!(started.elapsed() < secs(1), "{:?}", started.elapsed());
    for node in &nodes[..2] {
        wait_for_members(node, nodes.iter().zip([MemberState::Alive, MemberState::Alive, MemberState::Left])).await;
        let counters = node.stats().membership;
        assert_eq!((counters.suspicions, counters.deaths), (0, 0), "{counters:?}");
    }
}

/// The next generation of a name supersedes the last one, whether that left or vanished.
#[tokio::test(start_paused = true)]
async fn restarted_node_supersedes_its_last_generation() {
    for is_graceful in [true, false] {
        let (network, cookie, [one, two, three]) = three_members().await;
        let start_on = |n: u8| {
            network.set_dns("moving", &[[10, 0, 1, n].into()]);
            let host = network.host([10, 0, 1, n]);
            Node::member("four@moving:4370", cookie.clone()).network(&host).start()
        };
        let first = start_on(1).await.unwrap();
        first.connect(one.name()).await.unwrap();
        let is_seen = |id: NodeId, node: &Node| {
            let members = &node.shared().members;
            members.member(id.name()).is_some_and(|member| member.id == id && member.state == MemberState::Alive)
        };
        let seen = |id: NodeId, node: Node| async move {
            let seen = node.shared().members.wait_for(|_| is_seen(id.clone(), &node).then_some(())).await;
            assert_eq!(seen, Some(()));
        };
        timeout(secs(10), seen(first.id(), two.clone())).await.expect("the first generation is a member");
        if is_graceful {
            first.shutdown().await;
        } else {
            for other in [&one, &two, &three] {
                network.cut(first.local_addr().ip(), other.local_addr().ip());
            }
        }
        let second = start_on(2).await.unwrap();
        assert!(second.id() > first.id());
        second.connect(one.name()).await.unwrap();
        for node in [&one, &two] {
            timeout(secs(10), seen(second.id(), node.clone()))
                .await
                .expect("the second generation supersedes the first");
        }
    }
}

/// A node without a connection to the current generation probes it before it accepts another one.
#[tokio::test(start_paused = true)]
async fn duplicate_of_unconnected_member_is_rejected() {
    let mut world = World::new().await;
    let c = node(&world.network, &world.cookie, "c@10.0.0.3:4370", Config::default()).await;
    c.connect(world.b.name()).await.unwrap();
    wait_for_members(&world.a, [&world.a, &world.b, &c].map(|node| (node, MemberState::Alive))).await;
    assert_eq!(world.a.sessions(), [world.b.id()]);
    let at = "10.0.0.9:4370".parse().unwrap();
    let mut duplicate = Fake::at(&world.network, at, &world.cookie, "default", c.name().clone());
    for generation in [1, c.id().generation() + 1] {
        duplicate.id = NodeId::new(c.name().clone(), generation);
        let close = duplicate.join_as(&world.a, |_| {}).await.err().unwrap();
        assert_eq!(close.code, CloseCode::NAME_IN_USE);
        let conflict = SessionChange::DuplicateRejected { live: c.id(), rejected: duplicate.id.clone() };
        assert_eq!(world.next_event().await, conflict);
    }
    // The name no longer responds.
    world.network.cut(world.a.local_addr().ip(), c.local_addr().ip());
    duplicate.id = NodeId::new(c.name().clone(), 1);
    let joined = duplicate.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(duplicate.id.clone()));
    drop(joined);
}

/// A member reports repeatedly that newer generations of two nodes have started. No other node runs under their names,
/// so their session continues, and each raises its generation.
#[tokio::test(start_paused = true)]
async fn forged_newer_generation_does_not_end_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let mut streams = Vec::new();
    for _ in 0..3 {
        let later = [&world.a, &world.b].map(|node| NodeId::new(node.name().clone(), node.id().generation() + 1));
        streams.push(send_packet(&joined, &later.each_ref().map(member_info)).await);
        match world.next_event().await {
            SessionChange::GenerationChanged(id) => assert_eq!(id.generation(), later[0].generation() + 1),
            event => panic!("{event:?}"),
        }
        let is_raised = |member: &Member| member.id.generation() > later[1].generation();
        let members = &world.a.shared().members;
        let raised = members.wait_for(|members| members.member(later[1].name()).filter(is_raised));
        assert_eq!(timeout(secs(10), raised).await.unwrap().unwrap().id, world.b.id());
        world.wait_for_traffic().await;
    }
    world.assert_no_event().await;
}

/// An attacker connects to one node under the name of an absent node, and reports that name to another, with the
/// highest generation that they accept. The honest node can still return, whether its clock is right or ten years off.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn forged_high_generation_does_not_lock_out_node() {
    const DECADE: i64 = 10 * 365 * 86_400 * 1_000_000;
    for offset in [0, -DECADE, DECADE] {
        let (network, cookie, nodes) = three_members().await;
        let now = nodes[0].id().generation();
        let victim = NodeName::parse("x@10.0.0.8:4370").unwrap();
        let at = "10.0.0.9:4370".parse().unwrap();
        let mut fake = Fake::at(&network, at, &cookie, "default", victim.clone());
        let rejected = fake.join_as(&nodes[0], |hello| hello.generation = (1 << 62) - 1).await.err().unwrap();
        assert_eq!(rejected.code, CloseCode::PROTOCOL_VIOLATION);
        fake.id = NodeId::new(victim.clone(), max_generation(now));
        let joined = fake.join(&nodes[0]).await;
        let forger =
            Fake::at(&network, "10.0.0.10:4370".parse().unwrap(), &cookie, "default", "y@10.0.0.10".parse().unwrap());
        let forging = forger.join(&nodes[1]).await;
        let forged = [(1 << 62) - 1, u64::MAX, max_generation(now)].map(|generation| {
            let id = NodeId::new(victim.clone(), generation);
            [member_info(&id), member_info(&NodeId::new(victim.clone(), now).raised_to(generation))]
        });
        let _stream = send_packet(&forging, forged.as_flattened()).await;
        sleep(secs(1)).await;
        joined.connection.close_as(1, b"");
        forging.connection.close_as(1, b"");
        drop((joined, forging, fake, forger));

        let builder = Node::member(victim.as_str(), cookie.clone()).network(&network.host([10, 0, 0, 8]));
        let builder = builder.join(nodes[0].name()).generation(now.saturating_add_signed(offset));
        let honest = builder.start().await.unwrap();
        let started = tokio::time::Instant::now();
        for node in &nodes {
            let is_back = |member: &Member| member.id == honest.id() && member.state == MemberState::Alive;
            let seen = node.shared().members.wait_for(|members| members.member(&victim).filter(is_back));
            assert!(timeout(secs(15), seen).await.is_ok(), "{offset}: {:?}", node.shared().members.member(&victim));
            assert_eq!(node.connect(&victim).await, Ok(honest.id()), "{offset}");
        }
        println!("a clock {offset} us off: seen by all after {:?}", started.elapsed());
        sleep(secs(60)).await;
        for node in &nodes {
            let member = node.shared().members.member(&victim).unwrap();
            assert_eq!((member.id, member.state), (honest.id(), MemberState::Alive), "{offset}");
        }
    }
}

/// A partitioned node was superseded. When the partition heals, it detects this, reports it and stops.
#[tokio::test(start_paused = true)]
async fn superseded_node_stops_after_heal() {
    let network = Network::new(7);
    let cookie = Cookie::generate();
    let one = probing_node(&network, &cookie, "n1@10.0.0.1:4370").await;
    let start_on = |n: u8, generation| {
        network.set_dns("moving", &[[10, 0, 1, n].into()]);
        let builder = Node::member("two@moving:4370", cookie.clone()).network(&network.host([10, 0, 1, n]));
        builder.join(one.name().as_str()).generation(generation).start()
    };
    let first = start_on(1, 1000).await.unwrap();
    wait_for_members(&one, [(&one, MemberState::Alive), (&first, MemberState::Alive)]).await;
    let mut events = Sessions::of(&first);
    network.cut(one.local_addr().ip(), first.local_addr().ip());
    let second = start_on(2, 2000).await.unwrap();
    wait_for_members(&one, [(&one, MemberState::Alive), (&second, MemberState::Alive)]).await;
    sleep(secs(60)).await;
    assert!(!first.shared().is_stopping(), "the partitioned node keeps running");
    network.heal_all();
    let superseded = async {
        while let Some(event) = events.next().await {
            if let SessionChange::Superseded(by) = event {
                return Some(by);
            }
        }
        None
    };
    assert_eq!(timeout(secs(60), superseded).await.expect("the node is notified"), Some(second.id()));
    timeout(secs(10), first.shared().stopped()).await.expect("the node stops");
    wait_for_members(&one, [(&one, MemberState::Alive), (&second, MemberState::Alive)]).await;
    assert!(!second.shared().is_stopping());
}

/// Malformed packets are counted; malformed data around packets is a violation of the stream protocol.
#[tokio::test(start_paused = true)]
async fn malformed_packet_does_not_end_session_but_stream_does() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    assert!(joined.connection.send_datagram(vec![0x1d; 100].into()));
    assert!(joined.connection.send_datagram(bytes::Bytes::new()));
    let kind = StreamKind::Membership.to_byte();
    let mut good = vec![kind];
    put_packet(&mut good, &[0x1d; 100]);
    put_packet(&mut good, &vec![0x1d; crate::wire::MAX_CONTROL]);
    put_packet(&mut good, &[]);
    let stream = joined.open(&good).await;
    assert!(joined.responds_to_ping(1).await);
    while world.a.stats().membership.malformed < 3 {
        sleep(Duration::from_millis(10)).await;
    }
    assert!(joined.responds_to_ping(2).await);
    stream.finish();
    joined.connection.close_as(1, b"");
    assert_eq!(world.next_event().await, down(&fake.id, DisconnectReason::Left));

    let mut too_large = vec![kind];
    put_packet(&mut too_large, &vec![0; crate::wire::MAX_CONTROL + 1]);
    for (case, bytes, code) in [
        ("an unknown frame", vec![kind, 0x3e, 0], CloseCode::PROTOCOL_VIOLATION),
        ("a frame of calls", vec![kind, 0x22, 1, 0], CloseCode::PROTOCOL_VIOLATION),
        ("a packet too large", too_large, CloseCode::FRAME_TOO_LARGE),
    ] {
        let joined = fake.join(&world.a).await;
        let _stream = joined.open(&bytes).await;
        assert_eq!(closed(&joined.connection).await.code, code, "{case}");
        world.expect_up_then_down(&fake.id, DisconnectReason::ProtocolViolation, case).await;
    }
    world.wait_for_traffic().await;
}

/// A member that sends packets faster than they can be read loses only its own packets.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn flood_of_packets_does_not_disturb_others() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let mut ping = Vec::new();
    SwimFrame::Ping { seq: 1, incarnation: 0 }.put(&mut ping);
    let mut stream = joined.open(&[StreamKind::Membership.to_byte()]).await;
    let mut frames = Vec::new();
    (0..1000).for_each(|_| put_packet(&mut frames, &ping));
    for _ in 0..50 {
        for _ in 0..100 {
            joined.connection.send_datagram(ping.clone().into());
        }
        stream.write(&frames).await.unwrap();
        world.wait_for_traffic().await;
    }
    assert!(joined.responds_to_ping(1).await, "the node still responds");
    // A stream loses nothing.
    while world.a.stats().membership.packets_received < 50_000 {
        sleep(Duration::from_millis(10)).await;
    }
    world.a.shared().sessions().iter().for_each(|session| assert!(session.connection().is_some()));
    world.wait_for_traffic().await;
}

/// A member that reads nothing costs no more memory than the limit of its queue.
#[tokio::test(start_paused = true)]
async fn data_for_an_unresponsive_reader_is_bounded() {
    use crate::proto::membership::{PacketPriority, Transport};

    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let session = world.a.shared().session(fake.name()).unwrap();
    let connection = driver(&session);
    world.network.cut(world.a.local_addr().ip(), fake.host.ip());
    let dropped = || world.a.shared().packets.dropped_out.load(Relaxed);
    let packet = bytes::Bytes::from(vec![0; 1000]);
    for _ in 0..1000 {
        connection.send_packet(Transport::Datagram, PacketPriority::Gossip, packet.clone());
        connection.send_packet(Transport::Datagram, PacketPriority::Probe, packet.clone());
        tokio::task::yield_now().await;
    }
    assert!(dropped() > 1800, "{}", dropped());
    let before = dropped();
    let large = bytes::Bytes::from(vec![0; 64 * 1024]);
    for _ in 0..1000 {
        connection.send_packet(Transport::Stream, PacketPriority::Sync, large.clone());
        tokio::task::yield_now().await;
    }
    assert!(dropped() - before > 700, "{}", dropped() - before);
    drop(joined);
}

/// A datagram that is too large for the path is sent on the stream.
#[tokio::test(start_paused = true)]
async fn oversized_packet_falls_back_to_stream() {
    use crate::proto::membership::{PacketPriority, Transport};

    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let connection = driver(&world.a.shared().session(fake.name()).unwrap());
    let max = connection.path().max_datagram;
    assert!((1162..1452).contains(&max), "{max}");
    connection.send_packet(Transport::Datagram, PacketPriority::Probe, vec![0x7e; 1453].into());
    let reading = async {
        loop {
            let mut frames = fake::Frames::new(joined.connection.accept().await.unwrap(), 1 << 20);
            frames.read_kind().await.unwrap();
            if frames.kind() == Some(StreamKind::Directory) {
                tokio::spawn(async move { while frames.next().await.is_some() {} });
                continue;
            }
            while let Some(frame) = frames.next().await {
                if frame.body.len() == 1453 {
                    return frames.kind();
                }
            }
        }
    };
    assert_eq!(timeout(secs(5), reading).await.unwrap(), Some(StreamKind::Membership));
}

/// Subscribers receive membership events, and all nodes receive a publication, also with real sockets.
#[tokio::test]
async fn membership_and_gossip_work_over_real_sockets() {
    let cookie = Cookie::generate();
    let one = Node::member("one@127.0.0.1:0", cookie.clone()).start().await.unwrap();
    let two = Node::member("two@127.0.0.1:0", cookie).join(one.name().as_str()).start().await.unwrap();
    let publications = one.shared().publications.subscribe("t").unwrap();
    for node in [&one, &two] {
        wait_for_members(node, [&one, &two].map(|other| (other, MemberState::Alive))).await;
    }
    let (done, accepted) = tokio::sync::oneshot::channel();
    let body = bytes::Bytes::from_static(b"text");
    two.shared().command(crate::shared::commands::MemberCommand::Publish {
        topic: "t".to_owned(),
        body: body.clone().into(),
        done,
    });
    assert_eq!(accepted.await, Ok(true));
    let publication = std::future::poll_fn(|context| publications.poll_next(context));
    let publication = timeout(secs(10), publication).await.unwrap().unwrap();
    assert_eq!((publication.from, publication.body.envelope), (two.id(), body));
    two.shutdown().await;
    wait_for_members(&one, [(&one, MemberState::Alive), (&two, MemberState::Left)]).await;
    one.shutdown().await;
}

/// The lists of all nodes are full, and the new nodes find no room for most real members in the list of their seed.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn invented_members_do_not_keep_real_nodes_apart() {
    const NAME: crate::Name<u64> = crate::Name::new("service");
    let (max_members, invented) = if crate::test_env::is_long() { (16 * 1024, 17_000) } else { (300, 400) };
    let (network, cookie) = (Network::new(8), Cookie::generate());
    let start = async |host: u8| {
        let builder = Node::member(format!("real@10.0.0.{host}"), cookie.clone());
        let builder = builder.config(Config::with(|config| config.membership.max_members = max_members));
        let builder = if host == 1 { builder } else { builder.join("real@10.0.0.1") };
        let node = builder.network(&network.host([10, 0, 0, host])).start().await.unwrap();
        within(secs(60), node.ready()).await.unwrap();
        node
    };
    let mut nodes = vec![start(1).await];
    let attacker = Fake::new(&network, &cookie, nodes[0].shared().cluster.as_str(), "mallory@10.0.0.66:4370");
    let joined = attacker.join(&nodes[0]).await;
    let id = |n: usize| NodeId::new(format!("invented{n}@10.1.{}.{}", n / 250, 1 + n % 250).parse().unwrap(), 1);
    let infos: Vec<_> = (0..invented).map(|n| member_info(&id(n))).collect();
    let mut streams = Vec::new();
    for packet in infos.chunks(1000) {
        streams.push(send_packet(&joined, packet).await);
    }
    within(secs(10), nodes[0].membership().wait_for_alive(max_members).into_future()).await.unwrap();
    for host in 2..=6 {
        nodes.push(start(host).await);
    }

    let mailboxes: Vec<_> = nodes.iter().map(Node::mailbox::<u64>).collect();
    let mut owners = Vec::new();
    for (node, mailbox) in nodes.iter().zip(&mailboxes).rev() {
        match node.registry().register(NAME, mailbox).timeout(secs(30)).await {
            Ok(_) => owners.push(mailbox.id()),
            Err(error) => assert_matches!(error, crate::error::RegistryError::Taken { .. }),
        }
    }
    assert_eq!(owners.len(), 1, "{owners:?}");
    for node in &nodes {
        let knows_all = |members: &crate::views::members::MemberView| {
            nodes.iter().all(|other| members.member(other.name()).is_some()).then_some(())
        };
        within(secs(30), node.shared().members.wait_for(knows_all)).await.unwrap();
        let owner = within(secs(10), node.registry().wait_for(NAME).into_future()).await.unwrap();
        assert_eq!(*owner.id(), owners[0]);
    }
}
