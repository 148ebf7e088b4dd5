//! The choice among gates that are cut off, dead, far away or refusing.

use distribute::Config;
use distribute::membership::HealthIssue;
use distribute::sim::Conditions;

use super::*;

fn cut_off(site: &Site, gate: &Gate) {
    let host = gate.node().local_addr().ip();
    let others: Vec<_> = site.members.iter().map(|member| member.local_addr().ip()).filter(|ip| *ip != host).collect();
    site.world.network.partition(&[host], &others);
}

async fn check_leaves(guest: &Node, gate: &Gate) {
    let started = Instant::now();
    let has_moved = || guest.health().is_healthy() && !guest.sessions().contains(&gate.node().id());
    within(secs(60), until("the guest is at another gate", has_moved)).await;
    kit::print_measurement(format!("a guest has left its gate after {:?}", started.elapsed()));
    assert_eq!(gate.node().health().issues(), [HealthIssue::GateCutOff]);
    assert!(gate.stats().is_cut_off);
}

#[tokio::test(start_paused = true)]
async fn guest_leaves_a_gate_that_is_cut_off() {
    for (size, config) in [(3, Config::default()), (8, Config::wan())] {
        let mut site = Site::start(1, 0).await;
        site.members =
            kit::start_cluster((0..size).map(|n| site.world.builder("n", 10 + n).config(config.clone()))).await;
        for member in 0..2 {
            serve(site.add(site.gate_builder(member)).await.node());
        }
        let guest = site.guest(meter("pump@site")).await;
        let first = site.gate_of(&guest);
        cut_off(&site, first);
        check_leaves(&guest, first).await;
        site.world.network.heal_all();
        until("the gate has recovered", || first.node().health().is_healthy()).await;
        assert!(guest.call(GATE, WHO, ()).await.is_ok());
        assert_eq!(guest.stats().events.sessions_started, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn guest_stays_until_a_gate_is_better() {
    for has_tunnel in [false, true] {
        let mut site = Site::start(3, 0).await;
        let mut builder =
            Node::guest(meter("pump@site").issue(&site.cookie).unwrap()).network(&site.world.network.host(kit::ip(9)));
        for member in 0..2 {
            let gate = site.add(site.gate_builder(member).listen_for_tunnels(([0, 0, 0, 0], 80).into())).await;
            let url = format!("ws://{}", gate.node().local_addr().ip());
            builder = if has_tunnel { builder.tunnel(&url) } else { builder.join(gate.node().name()) };
        }
        site.world.network.block_udp(kit::ip(9), has_tunnel);
        let guest = connected(builder).await;
        let first = site.gate_of(&guest);
        site.gates.iter().for_each(|gate| cut_off(&site, gate));
        sleep(secs(150)).await;
        assert_eq!(guest.health().issues(), [HealthIssue::GateCutOff]);
        assert_eq!(guest.stats().events.sessions_started, 1);
        site.world.network.heal_all();
        cut_off(&site, first);
        until("a gate has recovered", || site.gates.iter().any(|gate| gate.node().health().is_healthy())).await;
        check_leaves(&guest, first).await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_guest_leaves_a_gate_whose_member_has_never_joined() {
    let mut site = Site::start(1, 1).await;
    site.world.network.cut(kit::ip(1), kit::ip(2));
    site.members.push(site.world.builder("n", 2).join(site.members[0].name()).start().await.unwrap());
    let gate = site.add(site.gate_builder(1)).await;
    sleep(secs(120)).await;
    site.world.network.cut(SHOP, kit::ip(1));
    let guest = site.guest(meter("pump@site")).await;
    site.world.network.heal(SHOP, kit::ip(1));
    check_leaves(&guest, &gate).await;
}

#[tokio::test(start_paused = true)]
async fn cluster_that_has_shrunk_keeps_its_guests() {
    for is_crash in [false, true] {
        let site = Site::start(3, 3).await;
        let guest = site.guest(meter("pump@site")).await;
        let last = site.gate_of(&guest).member();
        for member in site.members.iter().filter(|member| member.name() != last.name()) {
            if is_crash {
                site.world.network.kill(member.local_addr().ip());
            }
            member.shutdown().await;
        }
        sleep(secs(120)).await;
        assert_eq!(guest.health().is_healthy(), !is_crash);
        assert_eq!(guest.stats().events.sessions_started, 1);
        assert_eq!(site.guest(meter("new@site")).await.sessions(), guest.sessions());
    }
}

/// All gates are on one host, so that they share the link to the shop. Nothing else sends packets.
async fn one_host(live: u16, dead: u16) -> Site {
    let mut site = Site::start(1, 0).await;
    for n in 0..live + dead {
        let gate = site.add(site.members[0].gate(format!("gate@10.0.0.1:{}", 5000 + n), site.cookie.clone())).await;
        if n >= live {
            gate.node().shutdown().await;
        }
    }
    site
}

#[tokio::test(start_paused = true)]
async fn more_gates_cost_only_their_probes_on_a_slow_link() {
    for (bandwidth, latency) in [(1125, 500), (1125, 50), (2000, 1000)] {
        let mut times = Vec::new();
        for (live, dead) in [(1, 0), (3, 0), (8, 0), (1, 2)] {
            let site = one_host(live, dead).await;
            site.world.network.set_conditions(Conditions::default().latency(kit::millis(latency)).bandwidth(bandwidth));
            let started = Instant::now();
            let guest = site.guest_builder(&meter("pump@site").issue(&site.cookie).unwrap()).start().await.unwrap();
            within(secs(600), guest.ready()).await.unwrap();
            times.push(started.elapsed());
        }
        kit::print_measurement(format!("time to a gate at {bandwidth} B/s and {latency} ms: {times:?}"));
        assert!(times.iter().all(|time| *time < times[0] + kit::millis(2 * latency + 1000)), "{times:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lasting_refusal_costs_at_most_three_times_the_idle_traffic() {
    const IP_AND_UDP: u64 = 28;
    /// Bytes per second, as `idle_guest_takes_at_most_30_bytes_per_second` prints them.
    const IDLE: u64 = 10;
    let mut site = one_host(1, 1).await;
    site.world.network.set_conditions(Conditions::default().latency(kit::millis(30)));
    _ = site.add(site.members[0].gate("gate@10.0.0.1:6000", Cookie::generate())).await;
    let credential = meter("pump@site").issue(&site.cookie).unwrap();
    site.gates[0].set_revocations(revoked(credential.name()));
    let guest = site.guest_builder(&credential).start().await.unwrap();
    let traffic = || {
        let stats = site.world.network.stats();
        // The statistics lack the sizes of the packets to the dead gate.
        stats.bytes_delivered + 32 * stats.unroutable + IP_AND_UDP * stats.sent
    };
    sleep(secs(1800)).await;
    let before = traffic();
    // Long enough for the turn of a live gate.
    sleep(secs(2100)).await;
    let rate = (traffic() - before) / 2100;
    kit::print_measurement(format!("bytes per second of a refused guest: {rate}"));
    assert!(rate <= 3 * IDLE);
    guest.set_credential(&meter("pump@site").issue(&site.cookie).unwrap()).unwrap();
    within(secs(2), guest.ready()).await.unwrap();
}
