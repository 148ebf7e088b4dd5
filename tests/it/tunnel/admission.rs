//! The nodes that get a tunnel, and the nodes to which it leads.

use std::assert_matches;

use distribute::discovery::Seed;
use distribute::error::{AuthError, ConnectError, StartError, TunnelStep};
use distribute::{Config, Cookie};
use kit::{ip, secs, until, within};
use tokio::time::sleep;

use super::{DOUBLE, OFFICE, Site, URL, call_both_ways, port_80};

#[tokio::test(start_paused = true)]
async fn wrong_cookie_is_named_and_does_not_lock_out_its_address() {
    let site = Site::new(1).await;
    let stranger = site.world.with_cookie(Cookie::generate()).builder_at("stranger", (ip(OFFICE), 1).into());
    let stranger = stranger.tunnel(URL).start().await.unwrap();
    let report = within(secs(1), stranger.join_report()).await;
    assert_eq!(report.failed().collect::<Vec<_>>(), [(&Seed::Tunnel, &ConnectError::Auth(AuthError::WrongCookie))]);
    until("many attempts have failed", || site.members[0].stats().tunnels.rejected > 15).await;
    assert!(!stranger.is_ready(), "it must not start a cluster of its own");
    site.join(OFFICE).await;
}

#[tokio::test(start_paused = true)]
async fn revocation_on_the_server_ends_the_forwarding() {
    let site = Site::new(3).await;
    let node = site.join_with(site.distant(OFFICE).tunnel("ws://10.0.0.1")).await;
    let [server, _, member] = &site.members[..] else { unreachable!() };
    call_both_ways(&node, member).await;
    let handled = member.stats().calls.handled;
    server.trust().block_key(node.trust().fingerprint()).await.unwrap();
    assert!(node.call(member.name(), DOUBLE, 1).timeout(secs(1)).await.is_err());
    assert_eq!(member.stats().calls.handled, handled);
    assert_eq!(server.stats().tunnels.open, 0);
    assert_matches!(node.identify(Seed::Tunnel).await, Err(ConnectError::Auth(_)));
    server.trust().unblock_key(node.trust().fingerprint()).await.unwrap();
    call_both_ways(&node, member).await;
}

#[tokio::test(start_paused = true)]
async fn channels_lead_only_to_members_that_the_server_has_authenticated() {
    let site = Site::new(3).await;
    let outsider = site.world.node("outsider", 9).await;
    site.world.network.cut(ip(1), ip(3));
    let tool = site.distant(OFFICE).hidden().tunnel(URL).start().await.unwrap();
    for (peer, text) in [(&outsider, "has no live member"), (&site.members[2], "cannot connect to")] {
        let error = tool.connect(peer.name()).await.unwrap_err();
        assert_matches!(error, ConnectError::Tunnel { step: TunnelStep::Forwarding, .. });
        assert!(error.to_string().contains(text), "{error}");
    }
    assert_eq!(outsider.stats().admission.admitted, 0);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn channel_closes_when_the_server_has_lost_its_member() {
    let site = Site::new(2).await;
    let [server, member] = &site.members[..] else { unreachable!() };
    let tool = site.distant(OFFICE).hidden().tunnel(URL).start().await.unwrap();
    assert_eq!(tool.call(member.name(), DOUBLE, 1).await, Ok(2));
    server.trust().block_key(member.trust().fingerprint()).await.unwrap();
    until("the member is dead", || !server.membership().member(member.name()).unwrap().state.is_live()).await;
    sleep(secs(20)).await;
    assert!(tool.call(member.name(), DOUBLE, 1).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn full_server_rejects_a_tunnel_until_another_one_ends() {
    let mut config = Config::default();
    config.relay.max_tunnels = 2;
    let site = Site::with(1, 1, |builder| builder.config(config.clone())).await;
    let admitted = [site.join(OFFICE).await, site.join(OFFICE + 1).await];
    let third = site.distant(OFFICE + 2).tunnel(URL).start().await.unwrap();
    assert_eq!(third.identify(Seed::Tunnel).await, Err(ConnectError::PeerOverloaded));
    admitted[0].shutdown().await;
    within(secs(3), third.ready()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_name_has_at_most_four_tunnels() {
    let site = Site::new(1).await;
    let mut twins = Vec::new();
    for port in 1..=5 {
        let twin = site.distant(OFFICE).bind((ip(OFFICE), port).into()).hidden().tunnel(URL).start().await.unwrap();
        assert_eq!(twin.identify(Seed::Tunnel).await.is_ok(), port <= 4);
        twins.push(twin);
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_settings_fail_the_start() {
    let site = Site::new(3).await;
    assert_eq!(site.members[2].tunnel_addr(), None);
    let builder = || site.world.builder_at("x", (ip(1), 1).into());
    for invalid in [builder().tunnel("ws://user:secret@h:0"), builder().tunnel(URL).listen_for_tunnels(port_80())] {
        let error = invalid.start().await.unwrap_err();
        assert!(matches!(error, StartError::InvalidTunnel { .. }) && !format!("{error:?}").contains("secret"));
    }
    let error = builder().listen_for_tunnels(port_80()).start().await.unwrap_err();
    assert_matches!(error, StartError::ListenForTunnels { .. });
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn near_server_that_rejects_a_node_does_not_hide_a_distant_one() {
    for urls in [&[URL][..], &["ws://10.0.0.1", "ws://10.0.0.2"]] {
        let mut config = Config::wan();
        config.relay.max_tunnels = 1;
        let site = Site::with(1, 2, |builder| builder.config(config.clone())).await;
        let _first = site.join(OFFICE + 1).await;
        let builder = urls.iter().fold(site.distant(OFFICE).config(config), |builder, url| builder.tunnel(*url));
        let long = distribute::sim::Conditions::default().latency(kit::millis(500));
        site.world.network.set_conditions_between(ip(OFFICE), ip(2), long);
        within(secs(15), builder.start().await.unwrap().ready()).await.unwrap();
    }
}
