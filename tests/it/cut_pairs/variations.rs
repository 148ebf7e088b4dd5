//! Other directions, roles, networks and events.

use std::assert_matches;
use std::net::SocketAddr;

use super::*;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn session_survives_a_cut_in_each_direction_for_each_role() {
    for (seed, directions) in seeds(10..11).flat_map(|seed| CUTS.map(|directions| (seed, directions))) {
        for outbound_only in [None, Some(2), Some(3)] {
            println!("seed {seed}, cut {directions:?}, outbound-only {outbound_only:?}");
            let world = world(seed);
            let builders = (1..=3).map(|host| match outbound_only == Some(host) {
                true => world.builder("n", host).outbound_only(),
                false => world.builder("n", host),
            });
            let nodes = serve(start_cluster(builders).await);
            keep_calling(&nodes[1], &nodes[2], 1, secs(3)).await;
            cut(&world, directions);
            let longest = keep_calling(&nodes[1], &nodes[2], 1, secs(25)).await;
            print_measurement(format!("a cut delays calls by {longest:.1?}"));
            assert!(is_relayed(&nodes[1], &nodes[2]));
            world.network.heal_all();
            keep_calling(&nodes[1], &nodes[2], 1, RETURN_TIME).await;
            assert_eq!((route(&nodes[1], &nodes[2]), sessions_lost(&nodes)), (Some(Route::Direct), 0));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn first_call_succeeds_across_an_earlier_cut() {
    for (seed, directions) in seeds(20..21).flat_map(|seed| CUTS.map(|directions| (seed, directions))) {
        let world = world(seed);
        cut(&world, directions);
        let nodes = serve(world.cluster(3).await);
        assert!(call(&nodes[1], &nodes[2], 1).await < secs(2), "seed {seed}, {directions:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_call_succeeds_if_only_the_caller_cannot_dial_the_name() {
    let world = world(21);
    cut(&world, CUTS[0]);
    let builders = [world.builder("n", 1), world.builder("n", 2), world.builder_named("n@unknown", ip(3))];
    let nodes = serve(start_cluster(builders).await);
    assert!(call(&nodes[1], &nodes[2], 1).await < secs(2));
    until("the cause is reported", || matches!(reported(&nodes[1], &nodes[2]), Some(ConnectError::NoAddress(_)))).await;
}

#[tokio::test(start_paused = true)]
async fn large_packets_take_the_detour() {
    for mtu in [1252, 1472, 9000] {
        let world = world(22);
        world.network.set_conditions(Conditions::default().latency(millis(1)).mtu(mtu));
        let nodes = serve(world.cluster(3).await);
        keep_calling(&nodes[1], &nodes[2], 100_000, secs(2)).await;
        cut(&world, CUTS[0]);
        keep_calling(&nodes[1], &nodes[2], 100_000, secs(12)).await;
        assert_eq!(sessions_lost(&nodes), 0, "{mtu}");
    }
}

#[tokio::test(start_paused = true)]
async fn path_whose_mtu_falls_below_the_minimum_is_relayed() {
    for (seed, directions) in seeds(39..40).flat_map(|seed| CUTS.map(|directions| (seed, directions))) {
        for mtu in [1100, 1252] {
            println!("seed {seed}, {directions:?}, {mtu}");
            let world = world(seed);
            let nodes = serve(world.cluster(3).await);
            keep_calling(&nodes[1], &nodes[2], 3000, secs(2)).await;
            for (from, to) in directions {
                world.network.set_conditions_between(
                    ip(*from),
                    ip(*to),
                    Conditions::default().latency(millis(1)).mtu(mtu),
                );
            }
            keep_calling(&nodes[1], &nodes[2], 3000, secs(35)).await;
            assert_eq!(reported(&nodes[1], &nodes[2]).is_some(), mtu < 1200);
            assert_eq!(sessions_lost(&nodes), 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_lasting_cut_uses_a_relay_and_replaces_the_connection() {
    for (time, is_forwarded, is_replaced) in
        [(millis(400), false, false), (secs(4), true, false), (secs(9), true, true)]
    {
        let world = world(23);
        let nodes = serve(world.cluster(3).await);
        keep_calling(&nodes[1], &nodes[2], 1, secs(2)).await;
        cut(&world, CUTS[0]);
        let healing = async {
            sleep(time).await;
            world.network.heal_all();
            assert_eq!(is_relayed(&nodes[1], &nodes[2]), is_replaced, "{time:?}");
        };
        tokio::join!(healing, keep_calling(&nodes[1], &nodes[2], 1, secs(20)));
        assert_eq!(nodes[0].stats().relay.bytes_forwarded > 0, is_forwarded, "{time:?}");
        sleep(Config::default().idle_timeout + secs(5)).await;
        assert_eq!(nodes[0].stats().relay.members, 0);
    }
}

/// A packet passes only one relay, so most pairs across the two sites have no path.
#[tokio::test(start_paused = true)]
async fn needed_member_without_any_path_is_reported() {
    let world = world(26);
    let nodes = serve(world.cluster(6).await);
    world.network.partition(&[1, 2, 3].map(ip), &[4, 5, 6].map(ip));
    world.network.heal(ip(1), ip(4));
    sleep(secs(60)).await;
    let (caller, far) = (&nodes[1], &nodes[4]);
    let unreached = |node: &Node| {
        let health = node.health();
        let issues = health.issues().iter();
        Vec::from_iter(issues.filter_map(|issue| match issue {
            HealthIssue::NoPath { peer, .. } => Some(peer.clone()),
            _ => None,
        }))
    };
    call(caller, &nodes[3], 1).await;
    assert!(caller.call(far.name(), ECHO, Bytes::new()).timeout(secs(10)).await.is_err());
    within(secs(5), until("the dial has failed", || unreached(caller) == [far.id()])).await;
    assert_eq!(unreached(&nodes[2]), [], "this node has needed no member");

    world.network.heal_all();
    until("the issue ends", || unreached(caller).is_empty()).await;
    call(caller, far, 1).await;
}

#[tokio::test(start_paused = true)]
async fn idle_pair_is_reported() {
    for is_cut_at_start in [true, false] {
        let world = world(24);
        if is_cut_at_start {
            cut(&world, CUTS[0]);
        }
        let nodes = world.cluster(3).await;
        sleep(secs(10)).await;
        cut(&world, CUTS[0]);
        // Also beyond the idle timeout, and beyond three checks of a name.
        for pause in [15, 120] {
            sleep(secs(pause)).await;
            assert_matches!(nodes[1].health().issues(), [HealthIssue::Relayed { .. }], "{:?}", nodes[1].health());
        }
        assert_eq!(sessions_lost(&nodes), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn group_prefers_members_with_a_direct_path() {
    const SERVERS: Group<()> = Group::new("servers");
    const WHO: Method<(), usize> = Method::new("who");
    let world = world(25);
    cut(&world, CUTS[0]);
    let nodes = world.cluster(3).await;
    let [direct, _relayed] = [0, 2].map(|at| {
        let member = nodes[at].mailbox();
        nodes[at].handle(WHO, move |()| async move { at }).unwrap();
        nodes[at].groups().join(SERVERS, &member).unwrap();
        member
    });
    let caller = &nodes[1];
    until("both have joined", || caller.groups().count(SERVERS) == 2 && is_relayed(caller, &nodes[2])).await;
    for _ in 0..30 {
        assert_eq!(caller.call(SERVERS, WHO, ()).await.unwrap(), 0);
    }
    drop(direct);
    until("one has left", || caller.groups().count(SERVERS) == 1).await;
    assert_eq!(caller.call(SERVERS, WHO, ()).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn relay_bypasses_no_blocked_key() {
    for (blocking, blocked) in [(1, 2), (2, 1)] {
        let world = world(26);
        let nodes = world.cluster(3).await;
        nodes[blocking].trust().block_key(nodes[blocked].trust().fingerprint()).await.unwrap();
        sleep(secs(20)).await;
        assert_matches!(nodes[1].connect(nodes[2].name()).await, Err(ConnectError::Auth(_)));
        assert_eq!(nodes[0].stats().relay.members, 0);

        cut(&world, CUTS[0]);
        for _ in 0..4 {
            nodes[1].connect(nodes[2].name()).await.unwrap_err();
        }
        assert!(nodes[0].stats().relay.bytes_forwarded > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn another_node_at_the_address_is_bypassed_and_reported() {
    let world = world(27);
    cut(&world, CUTS[0]);
    world.network.set_dns("wrong", &[ip(1)]);
    let moved = world.builder_named("n@wrong", ip(3)).config(kit::config_without_probes());
    let nodes = start_cluster([world.builder("n", 1), world.builder("n", 2), moved]).await;
    assert_eq!(nodes[1].connect(nodes[2].name()).await, Ok(nodes[2].id()));
    assert!(is_relayed(&nodes[1], &nodes[2]));
    until("the health has the error", || reported(&nodes[1], &nodes[2]).is_some()).await;
    assert_eq!(reported(&nodes[1], &nodes[2]), Some(ConnectError::Auth(AuthError::NameMismatch)));
}

#[tokio::test(start_paused = true)]
async fn disabled_relay_forwards_nothing() {
    let world = world(28);
    cut(&world, CUTS[0]);
    let mut config = Config::default();
    config.relay.max_rate = 0;
    let nodes =
        start_cluster([world.builder("n", 1).config(config), world.builder("n", 2), world.builder("n", 3)]).await;
    for _ in 0..4 {
        assert_matches!(nodes[1].connect(nodes[2].name()).await, Err(ConnectError::Timeout(_)));
    }
    assert_eq!(nodes[0].stats().relay.members, 0);
}

#[tokio::test(start_paused = true)]
async fn dead_member_causes_no_relay_connections() {
    let world = world(29);
    let nodes = serve(world.cluster(6).await);
    let (dead, others) = nodes.split_last().unwrap();
    sleep(secs(10)).await;
    world.network.kill(ip(6));
    for node in others {
        tokio::spawn(node.call(dead.name(), ECHO, Bytes::new()).into_future());
    }
    let is_dead = |node: &Node| node.membership().member(dead.name()).unwrap().state == MemberState::Dead;
    within(secs(9), until("it is dead", || others.iter().all(is_dead))).await;
    assert!(others.iter().all(|node| node.stats().relay.members == 0));
}

/// The relay that helped first is the only one at that time.
#[tokio::test(start_paused = true)]
async fn session_survives_the_end_of_its_relay() {
    for (seed, is_killed) in seeds(30..31).flat_map(|seed| [(seed, true), (seed, false)]) {
        let world = world(seed);
        cut(&world, CUTS[0]);
        let nodes = serve(world.cluster(3).await);
        keep_calling(&nodes[1], &nodes[2], 1, secs(3)).await;
        let _later = world.builder("n", 4).join(nodes[0].name()).start().await.unwrap();
        keep_calling(&nodes[1], &nodes[2], 1, secs(5)).await;
        match is_killed {
            true => world.network.kill(ip(1)),
            false => nodes[0].shutdown().await,
        }
        keep_calling(&nodes[1], &nodes[2], 1, secs(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn session_survives_the_end_of_its_only_relay_just_after_the_repair() {
    for (time, is_killed) in [(secs(6), true), (secs(8), false)] {
        let world = world(37);
        cut(&world, CUTS[0]);
        let nodes = serve(world.cluster(3).await);
        keep_calling(&nodes[1], &nodes[2], 1, time).await;
        world.network.heal_all();
        match is_killed {
            true => world.network.kill(ip(1)),
            false => nodes[0].shutdown().await,
        }
        keep_calling(&nodes[1], &nodes[2], 20_000, secs(20)).await;
        assert_eq!(sessions_lost(&nodes[1..]), 2 * u64::from(is_killed), "only those with the relay");
    }
}

#[tokio::test(start_paused = true)]
async fn relay_is_used_at_an_address_that_it_does_not_advertise() {
    let world = world(38);
    let inside = SocketAddr::from(([192, 168, 1, 2], 4370));
    let lan = world.network.nat(ip(1), Nat::hard().forward(4370, inside));
    let servers = serve(start_cluster([2, 3].map(|host| world.builder_on(&lan.host([192, 168, 1, host]), "n"))).await);
    lan.cut([192, 168, 1, 3].into(), ip(2));
    let outside = world.builder("n", 2).join(format!("{}:4370", ip(1))).start().await.unwrap();
    within(secs(5), outside.membership().wait_for_alive(3)).await.unwrap();
    call(&outside, &servers[1], 1).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_peer_is_reached() {
    for (seed, is_killed) in seeds(31..32).flat_map(|seed| [(seed, true), (seed, false)]) {
        let world = world(seed);
        cut(&world, CUTS[0]);
        let nodes = serve(world.cluster(3).await);
        call(&nodes[1], &nodes[2], 1).await;
        match is_killed {
            true => world.network.kill(ip(3)),
            false => within(secs(3), nodes[2].shutdown()).await,
        }
        let restarted = world.builder("n", 3).join(nodes[0].name()).start().await.unwrap();
        within(secs(10), restarted.ready()).await.unwrap();
        call(&restarted, &nodes[1], 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cookie_is_rotated_across_a_cut() {
    let world = world(32);
    cut(&world, CUTS[0]);
    let nodes = serve(world.cluster(3).await);
    keep_calling(&nodes[1], &nodes[2], 1, secs(7)).await;
    let cookie = Cookie::generate();
    for node in &nodes {
        node.trust().accept(&cookie).await.unwrap();
    }
    for node in &nodes {
        assert_eq!(node.trust().present(&cookie).await.unwrap().outdated, []);
    }
    keep_calling(&nodes[1], &nodes[2], 1, secs(15)).await;
    assert_eq!(sessions_lost(&nodes), 0);
}

#[tokio::test(start_paused = true)]
async fn two_networks_communicate_through_their_only_common_member() {
    for seed in seeds(33..34) {
        let world = world(seed);
        let nodes = serve(world.cluster(13).await);
        sleep(secs(15)).await;
        world.network.partition(&[2, 3, 4, 5, 6, 7].map(ip), &[8, 9, 10, 11, 12, 13].map(ip));
        sleep(secs(15)).await;
        let pairs = nodes[1..7].iter().flat_map(|from| nodes[7..].iter().map(move |to| (from, to)));
        futures_util::future::join_all(pairs.map(|(from, to)| call(from, to, 1))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn laptop_reaches_all_servers_through_the_only_one_that_it_can_dial() {
    for seed in seeds(34..35) {
        let world = world(seed);
        let servers = serve(world.cluster(9).await);
        world.network.partition(&[ip(100)], &[2, 3, 4, 5, 6, 7, 8, 9].map(ip));
        let host = world.network.nat(ip(100), Nat::hard()).host([192, 168, 1, 2]);
        let laptop = world.builder_on(&host, "laptop").outbound_only().join(servers[0].name());
        let laptop = serve(vec![laptop.start().await.unwrap()]).remove(0);
        within(secs(15), laptop.ready()).await.unwrap();
        for pause in [15, 100] {
            sleep(secs(pause)).await;
            for pair in servers[1..].chunks(2) {
                call(&laptop, &pair[0], 1).await;
                call(&pair[1], &laptop, 1).await;
            }
        }
        assert!(servers.iter().all(|server| server.health().is_healthy()), "seed {seed}");
    }
}

/// Few members of a large cluster are connected to both nodes.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn pairs_of_a_large_cluster_find_relays() {
    let world = world(35);
    for host in 3..=8 {
        world.network.cut(ip(2), ip(host));
    }
    let nodes = serve(world.cluster(36).await);
    sleep(secs(70)).await;
    for to in &nodes[2..8] {
        call(&nodes[1], to, 1).await;
    }
}

/// The recipe of the guide.
#[tokio::test(start_paused = true)]
async fn laptop_reaches_servers_on_a_lan_through_forwarded_ports() {
    for ports in [1, 3] {
        let world = world(36);
        let private = |number: u8| SocketAddr::from(([192, 168, 1, 10 + number], 4370));
        let public = |number: u8| SocketAddr::from((ip(1), 4370 + u16::from(number)));
        let router = (1..=ports).fold(Nat::easy(), |nat, number| nat.forward(public(number).port(), private(number)));
        let lan = world.network.nat(ip(1), router);
        let server = |number| world.builder_on(&lan.host(private(number).ip()), "server").advertise(public(number));
        let servers = serve(start_cluster((1..=3).map(|number| server(number).config(Config::wan()))).await);
        let home = world.network.nat(ip(2), Nat::hard()).host([192, 168, 1, 2]);
        let laptop = world.builder_named("ann@laptop", ip(9)).network(&home).client().outbound_only();
        let laptop = laptop.join(servers[0].name()).join(public(1).to_string()).config(Config::wan());
        let laptop = serve(vec![laptop.start().await.unwrap()]).remove(0);
        within(secs(1), laptop.ready()).await.unwrap();
        assert!(call(&laptop, &servers[0], 1).await < secs(1));
        call(&laptop, &servers[1], 1).await;
        within(secs(30), servers[2].membership().wait_for_alive(4)).await.unwrap();
        call(&servers[2], &laptop, 1).await;
        sleep(secs(15)).await;
        assert_eq!(laptop.health().is_healthy(), ports == 3);
        let has_failed =
            matches!(route(&servers[2], &laptop), Some(Route::Relayed { reason: RelayReason::DialFailed, .. }));
        assert_eq!(has_failed, ports == 1);
    }
}
