//! Guests that move, restart, and use poor links.

use kit::log::Log;

use super::*;

/// Calls a guest from the member of its gate, and returns the name of the gate.
const REACH: Method<NodeName, NodeName> = Method::new("Fleet.reach");

async fn fleet() -> Site {
    let site = Site::start(3, 2).await;
    for gate in &site.gates {
        let node = gate.node().clone();
        serve(&node);
        let reach = move |guest| {
            let call = node.call(guest, WHO, ()).timeout(secs(30));
            async { call.await.unwrap() }
        };
        gate.member().handle(REACH, reach).unwrap();
    }
    site
}

async fn check_reached(site: &Site, guest: &Node) {
    let member = &site.members[0];
    let gate = site.gate_of(guest);
    let hosts = || member.groups().entries(guest::group(guest.name())).into_iter().map(|it| it.mailbox.node().clone());
    within(secs(5), until("the group has only the present gate", || hosts().eq([gate.member().id()]))).await;
    let call = member.call(guest::group(guest.name()), REACH, guest.name().clone());
    assert_eq!(call.timeout(secs(30)).await, Ok(gate.node().name().clone()));
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn member_reaches_a_guest_after_a_new_address_a_lost_gate_and_restarts_in_1970() {
    let site = fleet().await;
    let credential = meter("pump@site").issue(&site.cookie).unwrap();
    let guest = connected(site.guest_builder(&credential)).await;
    serve(&guest);
    check_reached(&site, &guest).await;
    sleep(secs(100)).await;
    site.world.network.rebind(SHOP);
    check_reached(&site, &guest).await;
    assert_eq!(guest.stats().events.sessions_started, 1);

    site.kill_gate_of(&guest);
    assert!(guest.call(GATE, WHO, ()).idempotent().timeout(secs(25)).await.is_ok());
    check_reached(&site, &guest).await;
    for _ in 0..3 {
        site.shop.kill(site.device().ip());
        let guest = within(secs(5), connected(site.guest_builder(&credential).generation(1))).await;
        serve(&guest);
        check_reached(&site, &guest).await;
    }
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn stale_session_ends_and_a_copied_credential_is_logged() {
    let (log, _guard) = Log::capture(tracing::Level::WARN);
    let copies = || log.with_message("guest is connected to two gates; its credential may be copied").len();
    let site = fleet().await;
    let credential = meter("pump@site").issue(&site.cookie).unwrap();
    let at = |gate: usize| Node::guest(credential.clone()).network(&site.device()).join(site.gates[gate].node().name());
    let _killed = connected(at(0)).await;
    site.shop.kill(site.device().ip());
    let guest = connected(at(1)).await;
    serve(&guest);
    check_reached(&site, &guest).await;
    sleep(secs(70)).await;
    assert_eq!(copies(), 0);

    assert_eq!(failure(at(1)).await, ConnectError::NameInUse);
    assert!(site.gates[1].stats().refusals.contains_key("name_in_use"));
    let _copy = connected(at(0)).await;
    until("the copy is logged", || copies() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn calls_continue_at_another_gate_while_a_member_shuts_down() {
    let site = fleet().await;
    let guest = site.guest(meter("pump@site")).await;
    let _stream = guest.call_bidi_stream(GATE, ECHO, ()).await.unwrap();
    let first = site.gate_of(&guest);
    let shutdown = tokio::spawn(first.member().shutdown().into_future());
    while !shutdown.is_finished() || guest.stats().events.sessions_started < 2 {
        assert_eq!(guest.call(GATE, WHO, ()).await.as_ref(), Ok(guest.name()));
        sleep(kit::millis(50)).await;
    }
    assert_ne!(site.gate_of(&guest).node().name(), first.node().name());
}

#[tokio::test(start_paused = true)]
async fn dropped_gate_stops_and_frees_its_port() {
    let mut site = Site::start(1, 1).await;
    let guest = site.guest(meter("pump@site")).await;
    site.gates.clear();
    until("the guest is gone", || !guest.is_ready() && site.members[0].stats().mailboxes == 0).await;
    _ = site.add(site.gate_builder(0)).await;
    within(secs(5), guest.ready()).await.unwrap();
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn guest_works_on_a_poor_link_and_returns_after_an_outage() {
    let site = Site::start(1, 1).await;
    let gate = site.gates[0].node();
    site.world.network.set_conditions(kit::lossy().latency(kit::millis(300)).bandwidth(16_000));
    let guest = site.guest(meter("pump@site")).await;
    serve(gate);
    serve(&guest);
    for _ in 0..3 {
        check_traffic(&guest, gate.name()).await;
        check_traffic(gate, guest.name()).await;
        site.cut_shop();
        within(secs(60), until("the group is empty", || site.members[0].groups().names().is_empty())).await;
        sleep(secs(600)).await;
        site.world.network.heal_all();
        within(secs(30), guest.ready()).await.unwrap();
    }
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn tunnel_is_used_only_without_udp_and_ends_with_a_revocation() {
    let mut site = Site::start(1, 0).await;
    let gate = site.add(site.gate_builder(0).listen_for_tunnels(([0, 0, 0, 0], 80).into())).await;
    let builder = site.guest_builder(&meter("pump@site").issue(&site.cookie).unwrap());
    let guest = connected(builder.network(&site.world.network.host(kit::ip(9))).tunnel("ws://10.0.0.1")).await;
    serve(gate.node());
    serve(&guest);
    assert_eq!(gate.node().stats().tunnels.opened, 0);

    site.world.network.block_udp(kit::ip(9), true);
    until("the guest uses the tunnel", || gate.guests().iter().any(|guest| guest.address.is_none())).await;
    sleep(secs(300)).await;
    assert_eq!(gate.node().stats().tunnels.opened, 1);
    site.world.network.reset_streams(kit::ip(9));
    check_traffic(&guest, gate.node().name()).await;
    check_traffic(gate.node(), guest.name()).await;
    assert_eq!(guest.stats().events.sessions_started, 2);

    gate.set_revocations(revoked(guest.name()));
    within(secs(1), until("the tunnel ends", || gate.node().stats().tunnels.open == 0 && gate.guests().is_empty()))
        .await;
    assert_eq!(
        guest.call(GATE, WHO, ()).idempotent().timeout(secs(60)).await.err().map(|_| guest.is_ready()),
        Some(false)
    );
    assert_eq!(guest.call(GATE, WHO, ()).await, Err(no_gate(GuestRefusal::Revoked)));
    sleep(secs(300)).await;
    assert!(gate.stats().refusals["revoked"] <= 12, "{:?}", gate.stats());
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn idle_guest_takes_at_most_30_bytes_per_second() {
    const IP_AND_UDP: u64 = 28;
    let site = Site::start(1, 1).await;
    serve(site.gates[0].node());
    site.world.network.set_conditions(distribute::sim::Conditions::default().latency(kit::millis(30)));
    let guest = site.guest(meter("pump@site")).await;
    let traffic = || {
        let stats = site.world.network.stats();
        stats.bytes_delivered + IP_AND_UDP * stats.delivered
    };
    let rate = async || {
        sleep(secs(60)).await;
        let before = traffic();
        sleep(secs(3600)).await;
        (traffic() - before) / 3600
    };
    let idle = rate().await;
    let _stream = guest.call_bidi_stream(GATE, ECHO, ()).await.unwrap();
    let with_stream = rate().await;
    kit::print_measurement(format!("bytes per second of a guest: {idle} idle, {with_stream} with an open stream"));
    assert!(idle <= 30 && with_stream <= 40);
    assert_eq!(guest.stats().events.sessions_started, 1);
}
