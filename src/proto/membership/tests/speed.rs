//! Cost of an update in small and large clusters.

use super::*;
use crate::util::clock::thread_cpu_time;

fn packet(frame: &SwimFrame) -> Input {
    Input::Packet { from: id("a"), transport: Transport::Datagram, path: PATH, packet: encode_all([frame]) }
}

/// Measures the CPU time to process these frames.
fn receive(fixture: &mut Fixture, inputs: Vec<Input>) -> Duration {
    let start = thread_cpu_time();
    for input in inputs {
        fixture.node.handle(input, fixture.now);
        while fixture.node.poll_output().is_some() {}
    }
    thread_cpu_time() - start
}

/// Measures the CPU time per update in a cluster of this size.
fn cost(members: usize, updates: usize) -> Duration {
    let mut fixture = Fixture::connected_to(&["a"]);
    let names: Vec<_> = (0..members).map(|n| format!("n{n}")).collect();
    let introduce = |name: &String| packet(&SwimFrame::MemberInfo(member_info(id(name), MemberState::Alive, 0)));
    let took = receive(&mut fixture, names.iter().map(introduce).collect());
    println!("{members} members were added in {took:?}");
    assert_eq!(fixture.node.live(), members + 2);

    // Every member is suspected and refutes the suspicion in turn.
    let (subjects, reporter): (Vec<_>, _) = (names.iter().map(|name| short(name)).collect(), short("a"));
    let update = |n: usize| {
        let (subject, incarnation) = (subjects[n / 2 % members], (n / 2 / members) as u64);
        packet(&match n % 2 {
            0 => SwimFrame::Suspect { subject, incarnation, reporter },
            _ => SwimFrame::Alive { subject, incarnation: incarnation + 1, profile: 0 },
        })
    };
    let batch = updates / 10;
    let costs =
        (0..10).map(|n| receive(&mut fixture, (n * batch..(n + 1) * batch).map(update).collect()) / batch as u32);
    let best = costs.min().expect("ten batches");
    println!("{best:?} for an update of one of {members} members");
    let counters = fixture.node.counters();
    assert_eq!((counters.suspicions, counters.false_positives), (updates as u64 / 2, updates as u64 / 2));
    best
}

/// An update costs about the same in a cluster of ten times the size, because no code iterates over all members.
#[test]
#[ignore = "slow"]
fn update_cost_does_not_grow_with_cluster_size() {
    let (small, large) = (cost(1_000, 10_000), cost(10_000, 20_000));
    assert!(large < 4 * small, "{small:?} {large:?}");
}
