//! Scenarios with clusters of the real membership protocol.

use std::time::Duration;

use bytes::Bytes;

use super::tests::{secs, start_time};
use super::{
    FIRST_GENERATION, Fault, GENERATION_STEP, Id, Machine, MembershipMachine, Network, Rules, Settings, Setup, Sim,
    State, Tuning,
};
use crate::id::{NodeId, NodeName};
use crate::wire::membership::{MemberInfo, MemberState, ShortId, SwimFrame, encode_all};

/// Time after a partition within which all members are live again, with the default settings.
pub(super) const HEAL_TIMEOUT: Duration = secs(15);

pub(super) fn rules(tuning: Tuning, nodes: u32) -> Rules {
    // A member that responded within the last interval, which grows with the health score, is not yet declared dead.
    // Clocks also differ.
    let margin = secs(1) * (tuning.max_health_score() + 1);
    Rules {
        max_suspicion: tuning.max_suspicion(nodes).mul_f64(1.1) + margin,
        max_health_score: tuning.max_health_score(),
    }
}

fn settings(tuning: Tuning, nodes: u32) -> Settings {
    Settings { rules: Some(rules(tuning, nodes)), ..Settings::default() }
}

fn empty(seed: u64, nodes: u32, tuning: Tuning) -> Sim<MembershipMachine> {
    Sim::new(seed, Setup::new(tuning, nodes), settings(tuning, nodes), start_time())
}

/// Starts nodes that know each other, and runs them for a short while.
fn cluster_with(seed: u64, nodes: u32, tuning: Tuning) -> Sim<MembershipMachine> {
    let mut sim = empty(seed, nodes, tuning);
    sim.start(nodes);
    sim.run_for(secs(5));
    sim
}

fn cluster(seed: u64, nodes: u32) -> Sim<MembershipMachine> {
    cluster_with(seed, nodes, Tuning::default())
}

/// Returns the minimum duration of a suspicion in a cluster of this size.
fn min_suspicion(nodes: u32) -> Duration {
    secs(4).mul_f64(f64::from(nodes).log10().max(1.0))
}

/// Without faults there are no events, and the traffic is small.
#[test]
fn cluster_without_faults_has_no_suspicions() {
    let mut sim = cluster(1, 20);
    sim.run_for(secs(120));
    let report = sim.report();
    assert_eq!((report.suspicions, report.false_positives, report.faults.count(Fault::NotConnected)), (0, 0, 0));
    // One ping and one ack per second and member.
    let per_second = report.total_messages() as f64 / 125.0 / 20.0;
    assert!((1.8..2.3).contains(&per_second), "{per_second}");
}

#[test]
#[ignore = "slow"]
fn idle_members_of_a_large_cluster_open_no_connections() {
    let mut sim = cluster(1, 200);
    sim.clear_report();
    sim.run_for(secs(130));
    let report = sim.report();
    assert_eq!((report.handshakes, report.suspicions), (0, 0));
    let per_second = report.total_messages() as f64 / 130.0 / 200.0;
    assert!((1.8..2.3).contains(&per_second), "{per_second}");
}

/// Each helper of an indirect probe would need a handshake.
#[test]
fn lost_packets_cause_few_handshakes_in_a_large_cluster() {
    let mut sim = cluster(1, 100);
    (0..100).for_each(|node| sim.loss_in(node, 0.01));
    sim.clear_report();
    sim.run_for(secs(30));
    assert!(sim.report().handshakes < 30, "{}", sim.report().handshakes);
}

/// Most of the crashed nodes have no surviving neighbour at first.
#[test]
fn few_survivors_of_a_large_cluster_declare_the_others_dead() {
    let mut sim = cluster(2, 100);
    (10..100).for_each(|node| sim.crash(node));
    assert!(sim.converge_within(secs(180)).is_some());
    assert_eq!(sim.report().false_positives, 0);
}

/// All nodes declare a crashed node dead within the time that follows from the parameters, and no other node.
#[test]
#[ignore = "slow"]
fn all_members_declare_a_crashed_node_dead_in_time() {
    for (nodes, seeds) in [(3, 8), (10, 8), (100, 3)] {
        for seed in 0..seeds {
            let mut sim = cluster(seed, nodes);
            sim.crash(1);
            sim.run_until(|sim| sim.all_see(1, State::Dead), secs(60)).unwrap();
            let report = sim.report();
            let first = report.crashes[0].first.unwrap();
            let all = report.crashes[0].all.unwrap();
            // A probe must fail, which takes an interval, and a node must first choose the crashed one.
            let min = min_suspicion(nodes);
            assert!(first > min && first < min + secs(9), "{nodes} nodes: first detection after {first:?}");
            assert!(all - first < secs(3), "{nodes} nodes: first detection after {first:?}, last after {all:?}");
            assert_eq!(report.false_positives, 0);
            assert!(sim.is_converged());
        }
    }
}

/// In a small cluster a crash is suspected within ten seconds. The helpers send nacks, so no health score rises.
#[test]
fn nacks_keep_health_scores_low_after_a_crash() {
    let mut sim = cluster(2, 5);
    sim.crash(3);
    let suspected = sim.run_until(|sim| sim.all_see(3, State::Suspect), secs(10));
    assert!(suspected.is_some());
    let mut scores = 0;
    for _ in 0..20 {
        sim.run_for(secs(1));
        scores += sim.running().filter_map(|node| sim.machine(node)).map(Machine::score).sum::<u32>();
    }
    assert!(scores <= 2, "{scores}");
}

#[test]
fn unconfirmed_suspicion_lasts_for_the_maximum_time() {
    let mut sim = cluster(4, 8);
    sim.partition(&[0]);
    // Each suspicion starts at least one probe after the cut.
    sim.run_for(secs(24));
    assert!((1..8).all(|node| sim.state(0, node) != Some(State::Dead)));
    assert!(sim.state(0, 1).is_some());
    assert!(
        (1..8).all(|node| sim.state(node, 0) == Some(State::Dead)),
        "confirmations shorten the suspicion on the other side"
    );
    sim.run_for(secs(90));
    assert_eq!(sim.live_count(0), 1);
    sim.heal();
    sim.converge_within(HEAL_TIMEOUT).unwrap();
}

/// When two of three nodes lose one direction of their connection, the third one's indirect probes keep both alive.
#[test]
fn one_way_connection_loss_causes_no_deaths() {
    for seed in 0..6 {
        let mut sim = cluster(seed, 3);
        sim.cut(0, 1);
        sim.run_for(secs(180));
        assert!(sim.report().faults.count(Fault::Cut) > 50);
        assert_eq!(sim.report().false_positives, 0);
        sim.heal();
        sim.run_for(secs(30));
        assert!((0..3).all(|node| sim.all_see(node, State::Alive)));
    }
}

/// A partition that is shorter than the minimum suspicion causes no deaths.
#[test]
fn short_partition_causes_no_deaths() {
    for seed in 0..5 {
        let mut sim = cluster(seed, 10);
        sim.partition(&[0, 1, 2]);
        sim.run_for(secs(3));
        sim.heal();
        sim.run_for(secs(60));
        assert_eq!(sim.report().false_positives, 0);
        assert!(sim.report().faults.count(Fault::Partitioned) > 0 && sim.is_converged());
    }
}

/// Each side of a long partition declares the other dead. After the heal all members return in the same generations.
#[test]
fn members_return_in_same_generation_after_long_partition() {
    for (seed, cut) in [(1, 3), (2, 5), (3, 1)] {
        let mut sim = cluster(seed, 10);
        let side: Vec<u32> = (0..cut).collect();
        sim.partition(&side);
        let dropped =
            |sim: &Sim<MembershipMachine>| sim.live_count(0) == cut as usize && sim.live_count(9) == 10 - cut as usize;
        sim.run_until(dropped, secs(120)).unwrap();
        sim.run_for(secs(60));
        assert_eq!(sim.distinct_views(), 2);
        sim.heal();
        let took = sim.converge_within(HEAL_TIMEOUT).unwrap();
        assert!(
            (0..10).all(|node| sim.generation_and_state(0, node) == Some((FIRST_GENERATION, State::Alive))),
            "after {took:?}"
        );
    }
}

/// A partition that lasts longer than dead members are remembered ends when a node dials a forgotten seed node.
#[test]
fn forgotten_members_return_when_a_seed_node_is_dialled() {
    let mut tuning = Tuning::default();
    tuning.params.dead_retention = secs(60);
    let settings = Settings { seed_redial_interval: Some(secs(30)), ..settings(tuning, 6) };
    let mut sim: Sim<MembershipMachine> = Sim::new(3, Setup::new(tuning, 6), settings, start_time());
    sim.start_alone(6);
    (1..6).for_each(|node| sim.join(node, 0));
    sim.join(0, 5);
    sim.converge_within(secs(10)).unwrap();
    sim.set_metadata(5, Bytes::from_static(b"old"));
    sim.run_for(secs(5));
    sim.partition(&[4, 5]);
    sim.run_until(
        |sim| sim.generation_and_state(0, 5).is_none() && sim.generation_and_state(5, 0).is_none(),
        secs(300),
    )
    .unwrap();
    sim.set_metadata(5, Bytes::from_static(b"new"));
    sim.heal();
    sim.converge_within(secs(60)).unwrap();
    let metadata = |observer: u32| {
        let name = NodeName::parse("5@simulated").unwrap();
        sim.machine(observer).unwrap().membership.member(&name).unwrap().metadata
    };
    assert!((0..6).all(|observer| metadata(observer) == "new"));
}

/// A new generation supersedes the old one as soon as it connects, and updates about the old one do not affect it.
#[test]
fn restarted_node_supersedes_its_old_generation() {
    let mut sim = cluster(5, 10);
    // Other nodes may or may not suspect the old generation yet.
    for pause in [0, 2, 5, 20] {
        sim.crash(4);
        sim.run_for(secs(pause));
        sim.restart(4, 0);
        sim.run_for(Duration::from_millis(10));
        assert_eq!(sim.generation_and_state(0, 4), Some((sim.id(4).generation, State::Alive)));
        sim.converge_within(secs(2)).unwrap();
        sim.run_for(secs(60));
        assert!(sim.is_converged() && sim.report().false_positives == 0);
    }
    assert_eq!(sim.id(4).generation, FIRST_GENERATION + 4 * GENERATION_STEP);
    sim.crash(4);
    sim.restart_stepped_back(4, 0);
    sim.converge_within(secs(5)).unwrap();
    assert_eq!(sim.generation_and_state(0, 4), Some((FIRST_GENERATION + 4 * GENERATION_STEP - 1, State::Alive)));
}

/// A leave spreads as fast as any update and is not reported as a death. The node may join again.
#[test]
fn leave_spreads_quickly_and_is_not_reported_as_death() {
    for seed in 0..5 {
        let mut sim = cluster(seed, 30);
        sim.leave(7);
        sim.converge_within(secs(2)).unwrap();
        sim.run_for(secs(60));
        assert!(sim.all_see(7, State::Left));
        let report = sim.report();
        assert_eq!((report.false_positives, report.suspicions, report.crashes.len()), (0, 0, 0));
        sim.restart(7, 0);
        sim.converge_within(secs(5)).unwrap();
    }
}

#[test]
fn isolated_node_can_leave() {
    let mut sim = empty(1, 2, Tuning::default());
    sim.start_alone(2);
    sim.leave(1);
    sim.run_for(secs(10));
    assert!(!sim.is_running(1) && sim.live_count(0) == 1);
}

#[test]
fn hundred_nodes_join_at_once_through_one_seed_node() {
    let nodes = 100;
    let mut sim = empty(1, nodes, Tuning::default());
    sim.start_alone(nodes);
    (1..nodes).for_each(|node| sim.join(node, 0));
    sim.converge_within(secs(5)).unwrap();
    assert_eq!(sim.report().suspicions, 0);
}

/// A quarter, or a third, of all nodes crash together: exactly these are removed.
#[test]
#[ignore = "slow"]
fn only_crashed_nodes_die_when_many_crash_together() {
    for (seed, share) in [(1, 4), (2, 3)] {
        let mut sim = cluster(seed, 60);
        (0..60 / share).for_each(|node| sim.crash(node));
        sim.converge_within(secs(90)).unwrap();
        assert_eq!(sim.report().false_positives, 0);
        assert_eq!(sim.report().full_detections().len(), (60 / share) as usize);
    }
}

/// A node that receives nothing for 20 s in every 40 s dies and returns, and no other node dies. After the last fault
/// it returns as soon as any other.
#[test]
#[ignore = "slow"]
fn flapping_node_causes_no_other_deaths() {
    let mut sim = cluster(6, 50);
    for _ in 0..6 {
        sim.loss_in(3, 1.0);
        sim.run_for(secs(20));
        assert!(sim.all_see(3, State::Dead));
        sim.loss_in(3, 0.0);
        sim.converge_within(HEAL_TIMEOUT).unwrap();
        sim.run_for(secs(5));
    }
    assert_eq!(sim.report().false_positives_among_healthy, 0);
}

/// A node that loses most of its incoming or outgoing packets causes no death of other nodes.
#[test]
#[ignore = "slow"]
fn node_with_heavy_packet_loss_causes_no_other_deaths() {
    for (seed, is_ingress) in [(1, true), (2, false)] {
        let mut sim = cluster(seed, 30);
        if is_ingress {
            sim.loss_in(3, 0.8);
        } else {
            sim.loss_out(3, 0.8);
        }
        sim.run_for(secs(200));
        let report = sim.report();
        println!("{} false positives, {} returns", report.false_positives, report.flaps);
        assert_eq!(report.false_positives_among_healthy, 0);
    }
}

/// With packet loss everywhere, suspicions are as rare as the probabilities predict, and no node dies.
#[test]
#[ignore = "slow"]
fn packet_loss_on_all_nodes_causes_no_deaths() {
    for loss in [0.01, 0.05, 0.10, 0.25, 0.50] {
        let mut sim = cluster(9, 20);
        sim.network().loss = loss;
        sim.run_for(secs(60));
        let report = sim.report();
        let passes: f64 = 1.0 - loss;
        // The direct probe and all three indirect ones fail, each in either direction.
        let odds = (1.0 - passes.powi(2)) * (1.0 - passes.powi(4)).powi(3);
        let probes = sim.running().filter_map(|node| sim.machine(node));
        let (probes, failures) = probes
            .map(|machine| machine.membership.counters())
            .fold((0, 0), |sum, counters| (sum.0 + counters.probes, sum.1 + counters.failures));
        let rate = failures as f64 / probes as f64;
        assert!(rate <= odds + 3.0 * (odds / probes as f64).sqrt(), "{rate} {odds}");
        assert_eq!(report.false_positives, 0, "at a loss of {loss}");
        assert!(report.faults.count(Fault::Lost) > 0);
    }
}

/// Nodes whose network is blocked declare others dead. With Lifeguard they first raise their own health score.
#[test]
#[ignore = "slow"]
fn lifeguard_reduces_false_positives_of_blocked_nodes() {
    let run = |tuning: Tuning| {
        let mut sim = cluster_with(8, 64, tuning);
        for _ in 0..6 {
            (0..8).for_each(|node| sim.block(node, secs(12)));
            sim.run_for(secs(30));
        }
        sim.report()
    };
    let swim = run(Tuning::paper().lifeguard(false, false, false)).false_positives_healthy;
    let lifeguard = run(Tuning::paper()).false_positives_healthy;
    assert!(swim > 100 && lifeguard * 50 <= swim, "{lifeguard} of {swim}");
}

/// Nodes that pause for less than a suspicion are suspected, but not declared dead.
#[test]
#[ignore = "slow"]
fn pause_shorter_than_a_suspicion_causes_no_deaths() {
    let mut sim = cluster(8, 64);
    for _ in 0..10 {
        (0..8).for_each(|node| sim.freeze(node, secs(6)));
        sim.run_for(secs(9));
    }
    let report = sim.report();
    assert!(report.suspicions > 1_000 && report.faults.count(Fault::LateTimer) > 0);
    assert_eq!((report.false_positives, report.false_positives_healthy), (0, 0));
}

#[test]
#[ignore = "slow"]
fn slow_nodes_cause_no_deaths_of_others() {
    let mut sim = cluster(8, 100);
    (0..8).for_each(|node| sim.slow(node, Duration::from_millis(150)));
    sim.run_for(secs(60));
    let report = sim.report();
    println!(
        "false {} healthy {} suspicions {}",
        report.false_positives, report.false_positives_healthy, report.suspicions
    );
    assert!(report.faults.count(Fault::Slowed) > 1_000);
    assert_eq!(report.false_positives_healthy, 0);
}

/// During constant joins, crashes and leaves the table holds no more entries than there are names.
#[test]
#[ignore = "slow"]
fn member_table_stays_bounded_during_churn() {
    let mut sim = empty(5, 60, Tuning::default());
    sim.start(40);
    for round in 0..20u32 {
        let one = 1 + round;
        let other = 21 + round % 19;
        let new = sim.start_alone(1);
        sim.join(new, 0);
        if sim.is_running(one) {
            sim.crash(one);
        }
        if sim.is_running(other) && round % 2 == 0 {
            sim.leave(other);
        }
        sim.run_for(secs(2));
        if round % 3 == 0 {
            sim.restart(one, 0);
        }
    }
    sim.converge_within(secs(90)).unwrap();
    assert_eq!(sim.report().false_positives, 0);
    let mut known = 0;
    sim.machine(0).unwrap().for_each_member(&mut |_| known += 1);
    assert!(known <= 60, "{known}");
}

/// All nodes but one restart repeatedly. No old generation remains.
#[test]
fn repeated_restarts_leave_no_old_generations() {
    let mut sim = cluster(5, 8);
    for _ in 0..50 {
        (1..8).for_each(|node| sim.crash(node));
        (1..8).for_each(|node| sim.restart(node, 0));
        sim.run_for(secs(3));
    }
    sim.converge_within(secs(10)).unwrap();
    let mut known = 0;
    sim.machine(0).unwrap().for_each_member(&mut |_| known += 1);
    assert_eq!(known, 8);
}

/// An isolated node finds its peer again as soon as the peer responds.
#[test]
fn isolated_node_finds_its_peer_after_heal() {
    let mut sim = cluster(5, 2);
    sim.partition(&[1]);
    sim.run_until(|sim| sim.live_count(0) == 1 && sim.live_count(1) == 1, secs(60)).unwrap();
    sim.run_for(secs(120));
    sim.heal();
    sim.converge_within(HEAL_TIMEOUT).unwrap();
    // The same when the peer returns with another generation.
    sim.crash(1);
    sim.run_until(|sim| sim.live_count(0) == 1, secs(60)).unwrap();
    sim.restart(1, 0);
    sim.converge_within(secs(30)).unwrap();
}

fn id(node: u32, generation: u32) -> NodeId {
    NodeId::new(NodeName::parse(&format!("{node}@simulated")).unwrap(), generation.into())
}

fn short(node: u32) -> ShortId {
    ShortId::of(&id(node, FIRST_GENERATION))
}

/// False and outdated reports change nothing that a single refutation does not correct.
#[test]
fn false_and_outdated_reports_are_refuted_or_ignored() {
    let mut sim = cluster(5, 6);
    let all_alive = |sim: &Sim<MembershipMachine>| (0..6).all(|node| sim.all_see(node, State::Alive));
    let handle = |sim: &mut Sim<MembershipMachine>, from: Id, frame: SwimFrame| {
        sim.forge(from, 0, encode_all([&frame]));
        sim.run_for(secs(10));
    };
    let peer = Id { node: 1, generation: FIRST_GENERATION };
    let reporter = short(1);
    // About an unknown node.
    handle(&mut sim, peer, SwimFrame::Dead { subject: short(99), incarnation: 3, reporter });
    assert!(all_alive(&sim) && sim.live_count(0) == 6 && sim.report().false_positives == 0);
    // From an unknown node.
    let unknown = Id { node: 2, generation: FIRST_GENERATION + 7 };
    handle(&mut sim, unknown, SwimFrame::Dead { subject: short(3), incarnation: 3, reporter });
    assert!(all_alive(&sim) && sim.report().false_positives == 0);
    // About this node's own death, with slightly and extremely high incarnations.
    handle(&mut sim, peer, SwimFrame::Dead { subject: short(0), incarnation: 5, reporter });
    assert!(all_alive(&sim));
    handle(&mut sim, peer, SwimFrame::Dead { subject: short(0), incarnation: u64::MAX >> 2, reporter });
    assert!(all_alive(&sim));
    let refutations = sim.machine(0).unwrap().membership.counters().refutations;
    assert!(refutations <= 2, "{refutations}");
    // A member is falsely reported to have left: it refutes the report, or the report is ignored.
    handle(&mut sim, peer, SwimFrame::Left { subject: short(4), incarnation: 0 });
    assert!(all_alive(&sim), "{:?}", sim.generation_and_state(0, 4));
    // About a superseded generation.
    sim.crash(5);
    sim.restart(5, 0);
    sim.converge_within(secs(10)).unwrap();
    let replayed = MemberInfo {
        id: id(5, FIRST_GENERATION),
        state: MemberState::Alive,
        incarnation: 9,
        profile: 3,
        flags: crate::wire::NodeFlags::default(),
        addresses: Vec::new(),
        metadata: Bytes::new(),
    };
    handle(&mut sim, peer, SwimFrame::MemberInfo(replayed));
    assert_eq!(sim.generation_and_state(0, 5), Some((FIRST_GENERATION + GENERATION_STEP, State::Alive)));
    assert!(sim.is_converged());
}

/// A member falsely reports to all others that node 0 has left. They ask node 0, and it stays alive for all of them.
#[test]
fn false_leave_report_does_not_remove_a_member() {
    for nodes in [4, 40] {
        let mut sim = cluster(5, nodes);
        let attacker = Id { node: 1, generation: FIRST_GENERATION };
        for to in 2..nodes {
            sim.forge(attacker, to, encode_all([&SwimFrame::Left { subject: short(0), incarnation: 0 }]));
        }
        assert_eq!(sim.run_until(|sim| !sim.all_see(0, State::Alive), secs(30)), None, "{nodes} nodes");
    }
}

/// An old update that reports a dead member as alive does not bring it back.
#[test]
fn outdated_update_does_not_revive_a_dead_member() {
    let mut sim = cluster(5, 6);
    sim.crash(5);
    sim.converge_within(secs(30)).unwrap();
    let peer = Id { node: 1, generation: FIRST_GENERATION };
    sim.forge(peer, 0, encode_all([&SwimFrame::Alive { subject: short(5), incarnation: 0, profile: 0 }]));
    sim.forge(peer, 0, encode_all([&SwimFrame::Suspect { subject: short(5), incarnation: 0, reporter: short(1) }]));
    assert_eq!(sim.state(0, 5), Some(State::Dead));
    sim.run_for(secs(120));
    assert!(sim.is_converged() && sim.report().flaps == 0);
}

/// An interrupted sync leaves a consistent state, and the next one completes it.
#[test]
#[ignore = "slow"]
fn interrupted_sync_is_completed_by_the_next_one() {
    for millis in [2, 3, 4, 5, 6, 8] {
        let mut sim = empty(millis, 101, Tuning::default());
        sim.start(100);
        sim.run_for(secs(3));
        let new = sim.start_alone(1);
        sim.join(new, 0);
        sim.run_for(Duration::from_millis(millis));
        sim.partition(&[new]);
        sim.run_for(secs(3));
        sim.check_table(new);
        sim.heal();
        sim.converge_within(secs(90)).unwrap();
    }
}

/// Lost probes cause no suspicion while application data arrives.
#[test]
fn received_messages_count_as_activity() {
    let mut sim = cluster(5, 3);
    sim.network().datagram_loss = 0.9;
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
        sim.start_traffic(from, to, Duration::from_millis(100));
    }
    sim.run_for(secs(120));
    let report = sim.report();
    assert_eq!((report.false_positives, report.suspicions), (0, 0));
}

#[test]
fn publication_reaches_every_node_once() {
    let mut sim = cluster(5, 60);
    (0..5).for_each(|node| sim.publish(node));
    sim.run_for(secs(5));
    for spread in sim.report().publications {
        assert_eq!(spread.arrivals.len(), 59);
        assert!(spread.until(0.5) < Some(Duration::from_millis(500)) && spread.until(1.0) < Some(secs(2)));
    }
}

/// A bad network: intercontinental latencies, jitter, duplicates and reordered packets.
#[test]
fn high_latency_and_packet_loss_cause_no_deaths() {
    let mut sim = cluster(5, 30);
    *sim.network() = Network {
        latency: (Duration::from_millis(10), Duration::from_millis(120)),
        jitter: Duration::from_millis(80),
        loss: 0.03,
        duplicate: 0.05,
        reorder: 0.05,
        ..Network::default()
    };
    sim.run_for(secs(120));
    assert_eq!(sim.report().false_positives, 0);
    sim.crash(3);
    sim.converge_within(secs(60)).unwrap();
}
