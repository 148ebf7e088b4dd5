//! Recovery from the restart of a relay, and from the failure of a direct path.

use super::*;

/// Calls `to` until it responds.
async fn reach(from: &Node, to: &Node) {
    while from.call(to.name(), ECHO, 7).timeout(secs(1)).await.is_err() {
        sleep(millis(100)).await;
    }
}

/// The relay has no seeds, so the other nodes must find it again.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn nodes_reach_each_other_soon_after_restart_of_only_relay() {
    let config = Config::wan();
    for (seed, downtime) in seeds(530..534).flat_map(|seed| [(seed, secs(1)), (seed, secs(100 + seed % 4 * 5))]) {
        let world = World::new(seed);
        let relays = public(&world, 1, &config).await;
        let home = |host| world.network.nat(ip(host), Nat::hard());
        let a = inside_with(&world, &home(HOME), private(2), "a", config.clone()).await;
        let b = inside_with(&world, &home(OFFICE), private(2), "b", config.clone()).await;
        within(secs(30), reach(&a, &b)).await;
        sleep(secs(seed % 60)).await;
        relays[0].shutdown().await;
        sleep(downtime).await;
        let _relays = public(&world, 1, &config).await;
        let start = Instant::now();
        within(secs(300), async { tokio::join!(reach(&a, &b), reach(&b, &a)) }).await;
        let time = start.elapsed();
        print_measurement(format!("relay down for {downtime:?}: calls work {time:.1?} after its start"));
        assert!(time <= config.membership.reconnect_interval, "seed {seed}, down for {downtime:?}: {time:?}");
    }
}

/// The seed of the node has left for good, and the last relay restarts.
#[tokio::test(start_paused = true)]
async fn node_finds_restarted_relay_that_is_no_seed() {
    let world = World::new(534);
    let relays = public(&world, 2, &Config::default()).await;
    let a = inside(&world, &world.network.nat(ip(HOME), Nat::hard()), private(2), "a").await;
    within(secs(30), reach(&a, &relays[1])).await;
    for relay in &relays {
        relay.shutdown().await;
    }
    let restarted = world.node("relay", 2).await;
    within(secs(11), restarted.membership().wait_for_alive(2)).await.unwrap();
}

/// The relay connections of the first contact are closed by then.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn session_continues_through_relay_when_punched_path_breaks() {
    let (home, office) = (ip(HOME), ip(OFFICE));
    for cuts in [&[(home, office), (office, home)][..], &[(home, office)], &[(office, home)]] {
        let world = World::new(535);
        let (_relays, [a, b]) = sites_without_probes(&world, Nat::easy()).await;
        connects(&a, &b, true).await;
        longest_pause(&a, &b, secs(90)).await;
        cuts.iter().for_each(|(from, to)| world.network.cut_one_way(*from, *to));
        let pause = longest_pause(&a, &b, secs(40)).await;
        print_measurement(format!("punched path breaks in {} directions: calls wait {pause:.1?}", cuts.len()));
        assert!(is_relayed(&a, &b) && is_relayed(&b, &a), "{:?}", route(&a, &b));

        world.network.heal_all();
        longest_pause(&a, &b, secs(120)).await;
        assert_eq!(route(&a, &b), Some(Route::Direct));
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn messages_stay_complete_and_ordered_when_punched_path_breaks() {
    const COUNT: u64 = 3000;
    for seed in seeds(536..538) {
        let world = World::new(seed);
        let _relays = relays(&world).await;
        let [a, b] = behind(&world, [Nat::easy(), Nat::easy()]).await;
        connects(&a, &b, true).await;
        let mut inbox = b.mailbox::<(u64, Bytes)>();
        let there = inbox.address().bind(&a);
        let messages = (0..COUNT).map(|number| (number, vec![number as u8; 2000].into()));
        let sending = tokio::spawn(async move { kit::send_all(&there, messages).await });
        for expected in 0..COUNT {
            if expected == COUNT / 3 {
                world.network.cut(ip(HOME), ip(OFFICE));
            }
            let (number, body) = within(secs(30), inbox.recv()).await.unwrap();
            assert!(number == expected && body == vec![number as u8; 2000], "seed {seed}: message {number}");
        }
        sending.await.unwrap().unwrap();
    }
}

/// Without a relay that works, the direct connection is the only one that the nodes can have.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn punched_connection_is_kept_after_short_outage() {
    for has_relays in [true, false] {
        let world = World::new(539);
        let (_relays, [a, b]) = sites_without_probes(&world, Nat::easy()).await;
        connects(&a, &b, true).await;
        if !has_relays {
            (1..=3).for_each(|host| world.network.freeze(ip(host)));
        }
        world.network.cut(ip(HOME), ip(OFFICE));
        let outage = async {
            sleep(millis(2500)).await;
            world.network.heal_all();
        };
        tokio::join!(outage, longest_pause(&a, &b, secs(20)));
        assert_eq!(route(&a, &b), Some(Route::Direct), "relays work: {has_relays}");
    }
}

/// Both have forgotten that they are outbound-only, so each dials an address in its own network.
#[tokio::test(start_paused = true)]
async fn dial_that_reaches_the_wrong_node_falls_back_to_a_relay() {
    let other_cookie = distribute::Identity::from(distribute::Cookie::generate());
    let ca = kit::ca::Ca::root("other");
    let signed = ca.sign(&[], &["distribute://default/c@192.168.1.2:4370", "distribute://default/c@192.168.1.3:4370"]);
    let certificate = distribute::Identity::from_pem_bytes(ca.root_pem(), signed.chain_pem(), signed.key_pem())
        .certificate_names(distribute::trust::CertificateNames::Uri);
    for (other_address, stranger) in [(2, None), (3, None), (3, Some(other_cookie)), (3, Some(certificate))] {
        let world = World::with_fallback(540);
        let relays = public(&world, 1, &Config::default()).await;
        let homes = [HOME, OFFICE].map(|host| world.network.nat(ip(host), Nat::easy()));
        let mut nodes = Vec::new();
        let mut strangers = Vec::new();
        for (home, name, own, other) in [(&homes[0], "a", 2, other_address), (&homes[1], "b", other_address, 2)] {
            let node = world.builder_on(&home.host(private(own)), name).join(relays[0].name()).start().await.unwrap();
            serve(&node);
            within(secs(30), node.ready()).await.unwrap();
            nodes.push(node);
            if let Some(identity) = &stranger {
                let stranger =
                    Node::member(format!("c@{}", private(other)), identity.clone()).network(&home.host(private(other)));
                strangers.push(stranger.start().await.unwrap());
            }
        }
        within(secs(10), nodes[0].membership().wait_for_alive(3)).await.unwrap();
        connects(&nodes[0], &nodes[1], false).await;
    }
}

/// Starts one relay, and two nodes behind hard NATs that have called each other.
async fn with_one_relay(world: &World, config: Config) -> (Vec<Node>, Node, Node) {
    let relays = public(world, 1, &config).await;
    let home = |host| world.network.nat(ip(host), Nat::hard());
    let a = inside_with(world, &home(HOME), private(2), "a", config.clone()).await;
    let b = inside_with(world, &home(OFFICE), private(2), "b", config).await;
    within(secs(30), reach(&a, &b)).await;
    (relays, a, b)
}

/// The relay ignores a second request within a second, as after two renewals of a certificate.
#[tokio::test(start_paused = true)]
async fn only_relay_arranges_two_connections_in_quick_succession() {
    let world = World::new(541);
    let (_relays, a, b) = with_one_relay(&world, config_without_probes()).await;
    for _ in 0..3 {
        a.disconnect(b.name()).await;
        assert_eq!(a.call(b.name(), ECHO, 7).timeout(secs(2)).await, Ok(7));
    }
}

#[tokio::test(start_paused = true)]
async fn message_of_an_idle_session_arrives_after_its_relay_has_failed_for_a_while() {
    let world = World::new(542);
    let mut config = config_without_probes();
    config.idle_timeout = secs(5);
    let (_relays, a, b) = with_one_relay(&world, config).await;
    let mut mailbox = b.mailbox::<u64>();
    let address = mailbox.address().bind(&a);
    address.send(1).await.unwrap();
    assert_eq!(within(secs(5), mailbox.recv()).await, Some(1));
    sleep(secs(20)).await;
    assert_eq!(route(&a, &b), None);
    assert!(a.sessions().contains(&b.id()));

    world.network.cut(ip(1), ip(OFFICE));
    address.send(2).await.unwrap();
    sleep(secs(4)).await;
    world.network.heal_all();
    assert_eq!(within(secs(15), mailbox.recv()).await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn statistics_show_a_detour_while_it_lasts() {
    let world = World::new(543);
    let _relays = relays(&world).await;
    let [a, b] = behind(&world, [Nat::easy(), Nat::easy()]).await;
    connects(&a, &b, true).await;
    let is_detoured = || a.stats().peers.iter().any(|peer| peer.is_detoured);
    assert!(!is_detoured());
    world.network.cut(ip(HOME), ip(OFFICE));
    call(&a, &b).await;
    assert!(is_detoured() && !is_relayed(&a, &b));
    world.network.heal_all();
    connects(&a, &b, true).await;
    assert!(!is_detoured());
}

#[tokio::test(start_paused = true)]
async fn restarted_node_connects_directly_again_at_once() {
    let world = World::new(544);
    let _relays = relays(&world).await;
    let homes = [HOME, OFFICE].map(|host| world.network.nat(ip(host), Nat::easy()));
    let b = inside(&world, &homes[1], private(2), "b").await;
    for _ in 0..2 {
        let a = inside(&world, &homes[0], private(2), "a").await;
        within(secs(10), a.membership().wait_for_alive(5)).await.unwrap();
        connects(&a, &b, true).await;
        a.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn homes_reach_each_other_soon_after_their_relay_has_moved() {
    const RELAY: &str = "cloud@relay.test";
    let world = World::new(560);
    let start_relay = async |host| {
        world.network.set_dns("relay.test", &[ip(host)]);
        world.node_at(RELAY, ip(host)).await
    };
    let start_home = async |name, nat| {
        let host = world.network.nat(ip(nat), Nat::hard()).host(private(2));
        let node = world.builder_on(&host, name).outbound_only().join(RELAY).start().await.unwrap();
        serve(&node);
        node
    };
    let _relay = start_relay(1).await;
    let (a, b) = (start_home("a", HOME).await, start_home("b", OFFICE).await);
    within(secs(30), reach(&a, &b)).await;
    world.network.kill(ip(1));
    let relay = start_relay(2).await;
    within(secs(60), relay.membership().wait_for_alive(3)).await.unwrap();
    within(secs(10), async { tokio::join!(reach(&a, &b), reach(&b, &a)) }).await;
}
