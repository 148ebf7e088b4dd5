//! The nodes that a tunnelled node reaches.

use std::net::IpAddr;

use distribute::discovery::Seed;
use distribute::node::DisconnectReason;
use distribute::sim::Nat;
use distribute::{Cookie, Group, Name, Node};
use kit::{Sessions, World, ip, secs, start_cluster, until, within};
use tokio::time::sleep;

use super::{Calls, DOUBLE, OFFICE, Site, URL, call_both_ways, is_tunnelled, port_80, serve};

#[tokio::test(start_paused = true)]
async fn names_groups_and_the_leave_pass_through_a_tunnel() {
    const NAME: Name<u64> = Name::new("desk");
    const GROUP: Group<u64> = Group::new("desks");
    let site = Site::new(4).await;
    let node = site.join(OFFICE).await;
    assert_eq!(node.join_report().await.connected().next().unwrap().0, site.members[0].name());
    let member = &site.members[3];
    let mut mailbox = node.mailbox::<u64>();
    node.registry().register(NAME, &mailbox).await.unwrap();
    node.groups().join(GROUP, &mailbox).unwrap();
    until("the member has the group", || member.groups().members(GROUP).len() == 1).await;
    member.registry().send(NAME, 7).await.unwrap();
    assert_eq!(mailbox.recv().await, Some(7));

    let mut sessions = Sessions::of(member);
    let mut inbox = member.mailbox::<u64>();
    inbox.address().bind(&node).send(8).await.unwrap();
    // An unanswered test of UDP delays the end by a second, like any dial.
    within(secs(2), node.shutdown()).await;
    assert_eq!(inbox.recv().await, Some(8));
    while within(secs(1), sessions.next()).await.unwrap() != kit::down(&node.id(), DisconnectReason::Left) {}
    within(secs(1), until("the tunnel is closed", || site.members[0].stats().tunnels.open == 0)).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn nodes_that_accept_no_connections_reach_each_other() {
    let site = Site::new(4).await;
    let node = site.join(OFFICE).await;
    let home = site.world.network.nat(ip(200), Nat::easy()).host([192, 168, 1, 2]);
    let behind_nat = site.world.builder_on(&home, "home").outbound_only().join(site.members[0].name());
    let others = [site.join(OFFICE + 1).await, site.join_with(behind_nat).await];
    node.membership().wait_for_alive(7).await.unwrap();
    let calls = Calls::start(&node, &others).await;
    for _ in 0..3 {
        sleep(secs(5)).await;
        site.world.network.reset_streams(ip(OFFICE));
    }
    calls.finish(secs(2)).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn hidden_node_uses_only_the_tunnel() {
    let site = Site::new(3).await;
    let tool = site.world.builder("tool", OFFICE).hidden().tunnel(URL).start().await.unwrap();
    assert_eq!(&tool.identify(Seed::Tunnel).await.unwrap(), site.members[0].name());
    for member in &site.members {
        assert_eq!(tool.call(member.name(), DOUBLE, 1).await, Ok(2));
    }
    sleep(secs(200)).await;
    assert!(site.members.iter().all(|member| is_tunnelled(&tool, member)));
    assert_eq!(tool.stats().tunnels.opened, 1);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn member_is_reached_after_a_restart_at_a_new_address() {
    for has_udp in [false, true] {
        let site = Site::new(2).await;
        let node = site.join(OFFICE).await;
        site.world.network.block_udp(ip(OFFICE), !has_udp);
        for host in 3..6 {
            site.world.network.set_dns("pod.internal", &[ip(host)]);
            let pod = site.world.node_at("n@pod.internal", ip(host)).await;
            serve(&pod);
            pod.connect(site.members[0].name()).await.unwrap();
            let is_known = || node.membership().member(pod.name()).is_some_and(|member| member.id == pod.id());
            until("the node lists the pod", is_known).await;
            call_both_ways(&node, &pod).await;
            pod.shutdown().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tunnel_works_with_ipv6() {
    let world = World::new(1);
    let host = |last| world.network.host(IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, last]));
    world.network.block_udp(host(3).ip(), true);
    let server = world.builder_on(&host(1), "n").listen_for_tunnels(port_80());
    let tunnelled = world.builder_on(&host(3), "n").tunnel("ws://[2001:db8::1]");
    let nodes = start_cluster([server, world.builder_on(&host(2), "n"), tunnelled]).await;
    nodes.iter().for_each(serve);
    call_both_ways(&nodes[2], &nodes[0]).await;
    call_both_ways(&nodes[2], &nodes[1]).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn node_reaches_all_members_of_a_large_cluster() {
    let site = Site::new(36).await;
    let node = site.join(OFFICE).await;
    // In the second round, idle connections and their paths have ended.
    for pause in [0, 45] {
        sleep(secs(pause)).await;
        for member in &site.members {
            call_both_ways(member, &node).await;
        }
    }
    assert!(site.members.iter().chain([&node]).all(|node| node.stats().membership.suspicions == 0));
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn cookie_rotates_under_a_tunnel() {
    let site = Site::with(1, 3, |builder| builder).await;
    let [old, new] = [site.world.cookie.clone(), Cookie::generate()];
    let node = site.join(OFFICE).await;
    let calls = Calls::start(&node, &site.members).await;
    let all = || site.members.iter().chain([&node]).map(Node::trust);
    for trust in all() {
        trust.accept(&new).await.unwrap();
    }
    for trust in all() {
        trust.present(&new).await.unwrap();
    }
    for trust in all() {
        trust.forget(&old).await.unwrap();
    }
    calls.finish(secs(3)).await;
}

#[tokio::test(start_paused = true)]
async fn unusable_urls_are_skipped() {
    let site = Site::new(2).await;
    let stranger = site.world.with_cookie(Cookie::generate()).builder("n", 3).listen_for_tunnels(port_80());
    let _stranger = stranger.start().await.unwrap();
    site.world.network.freeze(ip(4));
    let urls = ["ws://10.0.0.3", "ws://10.0.0.4", "ws://unknown.example", "ws://10.0.0.2:81", "ws://10.0.0.2"];
    let node = site.join_with(urls.into_iter().fold(site.distant(OFFICE), |builder, url| builder.tunnel(url))).await;
    assert_eq!(&node.identify(Seed::Tunnel).await.unwrap(), site.members[1].name());
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn node_with_tunnel_only_sends_no_udp() {
    let site = Site::new(3).await;
    let mut config = distribute::Config::default();
    config.relay.tunnel_only = true;
    let mut nodes = Vec::new();
    for host in [OFFICE, OFFICE + 1] {
        nodes.push(site.join_with(site.distant(host).config(config.clone()).tunnel(URL)).await);
    }
    call_both_ways(&nodes[1], &nodes[0]).await;
    sleep(secs(70)).await;
    assert_eq!(site.world.network.stats().cut, 0);
}

/// The members learn of the node before it is connected to its relays.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn node_is_reached_as_soon_as_it_is_listed() {
    for has_tunnel in [true, false] {
        let site = Site::new(12).await;
        let builder = site.distant(OFFICE);
        site.set_path(OFFICE, &distribute::sim::Conditions::default().latency(kit::millis(100)));
        site.world.network.block_udp(ip(OFFICE), has_tunnel);
        let builder =
            if has_tunnel { builder.tunnel(URL) } else { builder.outbound_only().join(site.members[0].name()) };
        let node = builder.start().await.unwrap();
        serve(&node);
        let mut calls = tokio::task::JoinSet::new();
        for member in site.members.clone() {
            let name = node.name().clone();
            calls.spawn(async move {
                member.membership().wait_for_alive(13).await.unwrap();
                member.call(&name, DOUBLE, 1).await
            });
        }
        assert_eq!(calls.join_all().await, vec![Ok(2); 12], "tunnel: {has_tunnel}");
    }
}

#[tokio::test(start_paused = true)]
async fn address_of_a_member_is_a_seed_behind_the_tunnel() {
    let site = Site::new(3).await;
    let node = site.distant(OFFICE).tunnel(URL).join("10.0.0.3").start().await.unwrap();
    assert_eq!(within(secs(2), node.join_report()).await.connected().count(), 2);
    let error = site.distant(OFFICE + 1).join("ws://u:secret@h").start().await.unwrap_err();
    let text = format!("{error:?}");
    assert!(text.contains("NodeBuilder::tunnel") && !text.contains("secret"), "{text}");
}
