//! Failures of the tunnel and of UDP, which must cost no call and no session.

use distribute::sim::Conditions;
use distribute::stats::Route;
use distribute::{Bytes, Config, Method};
use kit::transfer::{Load, Transfer, path};
use kit::{ip, millis, secs, until, within};
use tokio::time::sleep;

use super::{Calls, DOUBLE, OFFICE, Site, URL, call_both_ways, is_tunnelled, route};

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn broken_tunnel_continues_on_the_other_server() {
    let site = Site::new(4).await;
    let node = site.join(OFFICE).await;
    let calls = Calls::start(&node, &site.members).await;
    for round in 1..=10 {
        site.world.network.reset_streams(ip(OFFICE));
        sleep(secs(2)).await;
        let server = site.members[round % 2].name().clone();
        assert_eq!(route(&node, &site.members[3]), Some(Route::Tunnelled { server }));
    }
    calls.finish(secs(1)).await;
    assert_eq!(node.stats().tunnels.opened, 11);
    assert_eq!([0, 1].map(|server| site.members[server].stats().tunnels.open), [1, 0]);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn transfers_survive_broken_tunnels() {
    let site = Site::new(4).await;
    let node = site.join(OFFICE).await;
    site.set_path(OFFICE, &path(20, millis(40)));
    let calls = Calls::start(&node, &site.members).await;
    let download = Transfer::start(&site.members[2], &node, Load::Stream);
    let mut transfers = [download, Transfer::start(&node, &site.members[3], Load::Stream)];
    sleep(secs(3)).await;
    for _ in 0..3 {
        site.world.network.reset_streams(ip(OFFICE));
        let before = transfers.each_mut().map(Transfer::received);
        sleep(secs(3)).await;
        for (transfer, before) in transfers.iter_mut().zip(before) {
            assert!(transfer.received() - before > 500_000, "{}", transfer.received() - before);
        }
    }
    drop(transfers);
    calls.finish(millis(1500)).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn server_that_is_killed_frozen_or_stopped_is_replaced() {
    for (fault, limit) in [("kill", 1000), ("freeze", 4500), ("stop", 1000)] {
        let site = Site::new(4).await;
        let node = site.join(OFFICE).await;
        let calls = Calls::start(&node, &site.members[1..]).await;
        match fault {
            "kill" => site.world.network.kill(ip(1)),
            "freeze" => site.world.network.freeze(ip(1)),
            _ => within(secs(2), site.members[0].shutdown()).await,
        }
        calls.finish(millis(limit)).await;
        assert_eq!(site.members[1].stats().tunnels.open, 1, "{fault}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn connections_move_between_udp_and_the_tunnel() {
    let site = Site::new(4).await;
    let node = site.join(OFFICE).await;
    let calls = Calls::start(&node, &site.members).await;
    for blocked_time in [3, 150, 3] {
        site.world.network.block_udp(ip(OFFICE), true);
        sleep(secs(blocked_time)).await;
        assert!(site.members.iter().all(|member| is_tunnelled(&node, member)));
        site.world.network.block_udp(ip(OFFICE), false);
        let is_direct = |member| route(&node, member) == Some(Route::Direct) && !is_tunnelled(member, &node);
        within(secs(70), until("all routes are direct", || site.members.iter().all(is_direct))).await;
    }
    calls.finish(millis(1500)).await;
    assert_eq!(node.stats().peers[0].connection.unwrap().address, site.members[0].local_addr());
    assert_eq!(node.stats().tunnels.opened, 1);
}

/// The node has nothing to send, and its probes are rare.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn idle_node_is_reached_when_udp_fails_in_one_direction() {
    for (from, to) in [(OFFICE, 3), (3, OFFICE)] {
        let site = Site::with(1, 3, |builder| builder.config(Config::wan())).await;
        let node = site.join_with(site.world.builder("office", OFFICE).tunnel(URL).config(Config::wan())).await;
        let member = &site.members[2];
        call_both_ways(&node, member).await;
        sleep(secs(7)).await;
        assert_eq!(route(&node, member), Some(Route::Direct));
        site.world.network.cut_one_way(ip(from), ip(to));
        assert_eq!(member.call(node.name(), DOUBLE, 4).timeout(millis(1500)).await, Ok(8));
        assert!(is_tunnelled(&node, member) && !is_tunnelled(&node, &site.members[1]));
    }
}

/// A laptop leaves the office, where its proxy is.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn sessions_move_to_udp_when_the_tunnel_is_lost_for_good() {
    let site = Site::new(3).await;
    let node = site.join(OFFICE).await;
    sleep(secs(100)).await;
    let calls = Calls::start(&node, &site.members).await;
    site.world.network.set_dns("ingress.example", &[]);
    site.world.network.reset_streams(ip(OFFICE));
    site.world.network.block_udp(ip(OFFICE), false);
    calls.finish(secs(4)).await;
    assert_eq!(node.stats().tunnels.open, 0);
}

#[tokio::test(start_paused = true)]
async fn connection_adapts_to_a_narrower_way() {
    const ECHO: Method<Bytes, Bytes> = Method::new("echo");
    let site = Site::new(3).await;
    let node = site.join(OFFICE).await;
    let member = &site.members[2];
    member.handle(ECHO, async |bytes| bytes).unwrap();
    let body = Bytes::from(vec![7; 100_000]);
    assert!(node.call(member.name(), ECHO, body.clone()).await.unwrap() == body);
    site.set_path(OFFICE, &Conditions::default().latency(millis(20)).mtu(1252));
    site.world.network.block_udp(ip(OFFICE), false);
    until("the route is direct", || route(&node, member) == Some(Route::Direct)).await;
    assert!(node.call(member.name(), ECHO, body.clone()).await.unwrap() == body);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn dial_survives_a_change_of_the_way_at_any_time() {
    for delay in (0..240).step_by(15) {
        for has_udp in [false, true] {
            let site = Site::new(2).await;
            let node = site.join(OFFICE).await;
            site.world.network.block_udp(ip(OFFICE), !has_udp);
            let member = site.world.builder("n", 3).join(site.members[0].name()).start().await.unwrap();
            super::serve(&member);
            let fault = async {
                sleep(millis(delay)).await;
                match has_udp {
                    true => site.world.network.block_udp(ip(OFFICE), true),
                    false => site.world.network.reset_streams(ip(OFFICE)),
                }
            };
            let (result, ()) = tokio::join!(node.call(member.name(), DOUBLE, 1).timeout(secs(3)), fault);
            assert_eq!(result, Ok(2), "after {delay} ms, UDP: {has_udp}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn node_rejoins_after_a_long_outage() {
    for outage in [15, 600] {
        let site = Site::new(3).await;
        let node = site.join(OFFICE).await;
        site.world.network.partition(&[ip(OFFICE)], &[ip(1), ip(2), ip(3)]);
        sleep(secs(outage)).await;
        site.world.network.heal_all();
        within(secs(40), site.members[2].membership().wait_for_alive(4)).await.unwrap();
        within(secs(40), node.membership().wait_for_alive(4)).await.unwrap();
        call_both_ways(&node, &site.members[2]).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn random_faults_cost_no_call() {
    for seed in kit::test_env::seeds(0..3) {
        println!("seed {seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        let site = Site::with(seed, 4, |builder| builder).await;
        let node = site.join(OFFICE).await;
        site.set_path(OFFICE, &Conditions::default().latency(millis(rng.u64(1..40))).loss(rng.f64() / 100.0));
        let calls = Calls::start(&node, &site.members).await;
        for _ in 0..15 {
            for pause in [rng.u64(..800), rng.u64(2000..6000)] {
                match rng.bool() {
                    true => site.world.network.block_udp(ip(OFFICE), rng.bool()),
                    false => site.world.network.reset_streams(ip(OFFICE)),
                }
                sleep(millis(pause)).await;
            }
        }
        calls.finish(secs(5)).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn server_is_left_only_if_it_has_lost_most_members() {
    for (lost, is_left) in [(&[ip(3), ip(4)][..], false), (&[ip(2), ip(3), ip(4)], true)] {
        let site = Site::new(4).await;
        let node = site.join(OFFICE).await;
        let kept: Vec<_> = (1..=4).map(ip).filter(|host| !lost.contains(host)).collect();
        site.world.network.partition(&kept, lost);
        sleep(secs(120)).await;
        call_both_ways(&node, &site.members[1]).await;
        assert_eq!(node.stats().tunnels.opened, if is_left { 2 } else { 1 });
    }
}

#[tokio::test(start_paused = true)]
async fn only_server_returns_under_another_name() {
    let site = Site::with(1, 1, |builder| builder.config(Config::wan())).await;
    let _node = site.join_with(site.distant(OFFICE).config(Config::wan()).tunnel(URL)).await;
    site.world.network.kill(ip(1));
    let server = site.world.builder("new", 2).listen_for_tunnels(super::port_80()).start().await.unwrap();
    within(secs(2), server.membership().wait_for_alive(2)).await.unwrap();
}
