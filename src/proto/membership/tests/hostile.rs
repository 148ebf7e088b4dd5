//! A hostile peer that belongs to the cluster and sends arbitrary packets. The resources that it can use are limited.

use std::collections::BTreeSet;

use super::*;
use crate::wire::membership::MAX_WHO_IS;

/// Asserts that no collection exceeds its limit.
pub(super) fn assert_bounded(node: &Membership) {
    let (members, params) = (node.table.len(), &node.params);
    assert!(members <= params.max_members && node.table.slots() <= params.max_members);
    assert!(node.peers.len() <= members && node.peers.is_sorted_by_key(|peer| peer.slot));
    assert!(node.probes.len() <= 16, "{} probes", node.probes.len());
    assert!(
        node.urgent_probes.len() <= probe::MAX_URGENT
            && node.forwarded_probes.len() <= 256
            && node.unsent_info_requests.is_empty()
    );
    assert!(node.recent_info_requests.len() <= 1024 && node.queued_syncs.len() <= 16);
    assert!(node.disputed_members.len() <= members && node.publications.len() <= members);
    assert_eq!(node.suspicions.running.len(), node.suspicions.deadlines.len());
    let suspects = node.members().filter(|member| member.state == MemberState::Suspect).count();
    assert_eq!(node.suspicions.running.len(), suspects);
    let removed = node.members().filter(|member| !member.state.is_live() && member.id != node.id).count();
    assert_eq!(node.removed.len(), removed);
    assert!(node.forget_at.len() <= removed, "{} to forget of {removed}", node.forget_at.len());
    assert!(node.updates.publications() <= params.max_publications + params.max_publications / 4);
    let mut waiting = Vec::new();
    node.updates.clone().fill(&mut waiting, usize::MAX, u32::MAX);
    let waiting = frames(&waiting.into()).len();
    assert!(waiting <= members + node.updates.publications(), "{waiting} updates");
    assert!(node.score <= params.max_health_score);
}

/// A node with honest peers and a hostile one, `h`.
fn with_hostile_peer() -> Fixture {
    let mut fixture = Fixture::connected_to(&["a", "b", "c", "h"]);
    fixture.set_behaviour("h", Behaviour::Unresponsive);
    fixture
}

/// Returns the number of bytes that were sent to a peer, and clears the outputs.
fn bytes_to(fixture: &mut Fixture, name: &str) -> usize {
    let sizes = fixture.outputs.iter().map(|(_, output)| match output {
        Output::Send { to, packet, .. } if *to == id(name) => packet.len(),
        _ => 0,
    });
    let all = sizes.sum();
    fixture.outputs.clear();
    all
}

/// A packet is processed up to its first malformed frame. Malformed and truncated frames are counted and have no
/// effect.
#[test]
fn malformed_frames_are_counted_and_ignored() {
    let mut fixture = with_hostile_peer();
    let valid = encode_all(&[alive("a", 1)]);
    let mut rng = fastrand::Rng::with_seed(3);
    for invalid in [&[0x35, 200][..], &[0x30, 1, 0xff], &[0x3f, 0], &[0x3b, 3, 1, 2, 3], &[0x34, 3, 1, 1, 1]] {
        let malformed = fixture.node.counters().malformed;
        fixture.receive_bytes(&id("h"), [invalid, &encode_all(&[alive("a", 1)])].concat().into());
        assert_eq!((fixture.state("a").1, fixture.node.counters().malformed), (0, malformed + 1), "{invalid:?}");
    }
    fixture.receive_bytes(&id("h"), [&valid[..], &[0x35, 200]].concat().into());
    assert_eq!(fixture.state("a").1, 1);
    for size in (0..2000).chain([65_536]) {
        fixture.receive_bytes(&id("h"), std::iter::repeat_with(|| rng.u8(..)).take(size).collect());
    }
    assert!(fixture.node.counters().malformed > 1500);
    assert_bounded(&fixture.node);

    // Packets of unknown nodes are ignored.
    let before = (fixture.node.table.len(), fixture.node.counters().unknown_members);
    fixture.receive("stranger", &[alive("a", 2), SwimFrame::MemberInfo(member_info(id("y"), MemberState::Alive, 0))]);
    assert_eq!(
        (fixture.node.table.len(), fixture.node.counters().unknown_members, fixture.state("a").1),
        (before.0, before.1 + 1, 1)
    );
}

/// Repeated false reports about this node leave it alive, and no collection exceeds its limit.
#[test]
fn repeated_false_reports_are_refuted_within_limits() {
    let mut fixture = with_hostile_peer();
    for incarnation in 0..5_000 {
        fixture
            .receive("h", &[suspect("m", incarnation, "h"), left("m", incarnation), dead("m", u32::MAX.into(), "h")]);
    }
    assert_eq!(fixture.state("m").0, MemberState::Alive);
    assert_bounded(&fixture.node);
}

/// The member info of each unknown member is requested once, up to a limit, and again after a while.
#[test]
fn requests_for_unknown_members_are_bounded() {
    let mut fixture = with_hostile_peer();
    let invent = |fixture: &mut Fixture, n: u64| {
        let subjects = (0..50).map(|m| ShortId(n * 50 + m));
        let updates: Vec<_> =
            subjects.map(|subject| SwimFrame::Alive { subject, incarnation: 0, profile: 0 }).collect();
        fixture.receive("h", &updates);
    };
    let requested = |fixture: &mut Fixture| {
        let sent = fixture.sent_to("h").into_iter();
        sent.filter_map(|frame| if let SwimFrame::WhoIs(subjects) = frame { Some(subjects) } else { None })
            .flatten()
            .count()
    };
    (0..2).for_each(|_| invent(&mut fixture, 0));
    assert_eq!(requested(&mut fixture), 50);
    (0..2_000).for_each(|n| invent(&mut fixture, n));
    assert_eq!(requested(&mut fixture), 1024 - 50);
    assert_bounded(&fixture.node);
    fixture.run(millis(5_001));
    fixture.outputs.clear();
    invent(&mut fixture, 0);
    assert_eq!((requested(&mut fixture), fixture.node.table.len()), (50, 5));
}

/// Members without an address that can be dialled are rejected.
#[test]
fn member_without_dialable_address_is_rejected() {
    let mut fixture = with_hostile_peer();
    let undialable =
        ["x@0.0.0.0:1", "x@[::]:1", "x@224.0.0.1:1", "x@[ff02::1]:1", "x@10.0.0.1:0", "x@255.255.255.255:1"];
    for (n, name) in undialable.iter().enumerate() {
        let x = NodeId::new(name.parse().unwrap(), 1);
        for addresses in [vec![], vec!["0.0.0.0:0".parse().unwrap(), "224.0.0.1:9".parse().unwrap()]] {
            fixture.receive(
                "h",
                &[SwimFrame::MemberInfo(MemberInfo { addresses, ..member_info(x.clone(), MemberState::Alive, 0) })],
            );
            assert_eq!((fixture.node.member(x.name()), fixture.node.live()), (None, 5 + n), "{name}");
        }
        // It has another address that can be dialled.
        let addresses = vec!["10.0.0.9:1".parse().unwrap()];
        fixture.receive(
            "h",
            &[SwimFrame::MemberInfo(MemberInfo { addresses, ..member_info(x.clone(), MemberState::Alive, 0) })],
        );
        assert!(fixture.node.member(x.name()).is_some());
    }
    assert_eq!(fixture.node.counters().implausible, 2 * undialable.len() as u64);
}

/// Ten thousand invented members fill the list up to its limit. They die and are replaced by new members.
#[test]
fn invented_members_die_and_free_their_slots() {
    let mut params = params();
    params.max_members = 1000;
    let mut fixture = Fixture::with(params, Profile::default());
    fixture.connect_all(&["a", "b", "h"]);
    for n in 0..10_000 {
        fixture.receive_member_info("h", &[&format!("n{n}")]);
    }
    assert_eq!((fixture.node.table.len(), fixture.node.counters().members_dropped), (1000, 10_000 - 996));
    fixture.connect(&id("new"));
    assert_eq!((fixture.state("new").0, fixture.node.table.len()), (MemberState::Alive, 1000));
    assert_bounded(&fixture.node);
    // The invented members do not respond.
    fixture.node.next_probe = fixture.now;
    for _ in 0..30 {
        fixture.run(secs(1));
        for dial in fixture.dials() {
            fixture.handle(Input::DialFailed { peer: dial });
        }
        fixture.outputs.clear();
        assert_bounded(&fixture.node);
    }
    fixture.run(secs(60));
    assert!(fixture.node.counters().deaths > 5);
    fixture.receive_member_info("a", &["later"]);
    assert_eq!(fixture.state("later").0, MemberState::Alive);
    assert!(["a", "b"].iter().all(|name| fixture.state(name).0 == MemberState::Alive));
}

#[test]
fn peer_introduces_few_members_to_a_full_list_and_only_on_request() {
    let mut fixture = Fixture::with(Params { max_members: 300, ..params() }, Profile::default());
    fixture.connect_all(&["a", "h"]);
    let names: Vec<_> = (0..1000).map(|n| format!("x{n}")).collect();
    let introduce = |fixture: &mut Fixture| {
        fixture.outputs.clear();
        fixture.receive("h", &[SwimFrame::Sessions(names.iter().map(|name| short(name)).collect())]);
        names.iter().for_each(|name| fixture.receive_member_info("h", &[name]));
        fixture.dials().len()
    };
    (0..297).for_each(|n| fixture.receive_member_info("a", &[&format!("n{n}")]));
    assert_eq!(introduce(&mut fixture), 0, "this node has not asked the peer");
    assert_eq!(introduce(&mut fixture), 64, "it asked after the first member without room");
    assert_eq!(introduce(&mut fixture), 0);
    assert_eq!(fixture.state("a").0, MemberState::Alive);
    assert_bounded(&fixture.node);
}

/// Members that join, die, return and leave repeatedly are remembered only once.
#[test]
#[ignore = "slow"]
fn departed_nodes_leave_no_entries() {
    let mut params = params();
    params.max_members = 100;
    let mut fixture = Fixture::with(params, Profile::default());
    fixture.connect_all(&["a", "h"]);
    fixture.receive_member_info("h", &["x"]);
    for n in 0..5_000 {
        fixture.receive("h", &[dead("x", n, "h"), alive("x", n + 1)]);
        let name = format!("n{n}");
        fixture.receive_member_info("h", &[&name]);
        fixture.receive("h", &[left(&name, 0)]);
        fixture.outputs.clear();
    }
    assert_bounded(&fixture.node);
    fixture.run(secs(700));
    assert_eq!((fixture.node.table.len(), fixture.node.removed.len(), fixture.node.forget_at.len()), (4, 0, 0));
}

/// The number of concurrent indirect probes for a peer is limited, and all of them end.
#[test]
fn concurrent_indirect_probes_are_bounded() {
    let mut fixture = with_hostile_peer();
    let names: Vec<_> = (0..300).map(|n| format!("n{n}")).collect();
    names.iter().for_each(|name| fixture.receive_member_info("a", &[name]));
    fixture.outputs.clear();
    for seq in 0..20_000 {
        fixture.receive("h", &[SwimFrame::PingReq { seq, target: short(&names[seq as usize % 300]) }]);
    }
    assert_bounded(&fixture.node);
    assert!(fixture.dials().len() <= 256);
    fixture.run(secs(10));
    assert!(fixture.node.forwarded_probes.is_empty());
    // Honest peers are served again.
    fixture.outputs.clear();
    fixture.receive("a", &[SwimFrame::PingReq { seq: 1, target: short("b") }]);
    assert!(fixture.sent_to("a").contains(&SwimFrame::Ack { seq: 1, incarnation: 0 }));
}

/// Returns a node with a thousand further members, and the encoded size of their info in bytes.
fn with_large_table() -> (Fixture, usize) {
    let mut fixture = with_hostile_peer();
    let names: Vec<_> = (0..1000).map(|n| format!("n{n}")).collect();
    names.iter().for_each(|name| fixture.receive_member_info("a", &[name]));
    fixture.clear_pending();
    let size = |name: &String| SwimFrame::MemberInfo(member_info(id(name), MemberState::Alive, 0)).len();
    (fixture, names.iter().map(size).sum())
}

/// A peer receives each member info once per request, and all of them at most twice per interval.
#[test]
fn member_info_responses_per_peer_are_bounded() {
    let (mut fixture, table) = with_large_table();
    // The budget is renewed every second, even with a long probe interval.
    fixture.node.params.probe_interval = secs(3600);
    let all: Vec<_> = (0..1000).map(|n| short(&format!("n{n}"))).collect();
    fixture.receive("h", &[SwimFrame::WhoIs(vec![all[0]; MAX_WHO_IS])]);
    assert!(bytes_to(&mut fixture, "h") < 100);
    for _ in 0..100 {
        fixture.receive("h", &[SwimFrame::WhoIs(all.clone())]);
    }
    let bytes = bytes_to(&mut fixture, "h");
    assert!(bytes >= table - 1000 && bytes < 3 * table, "{bytes} bytes of a table of {table}");
    // Other peers have their own limit, and the limit of this one is reset after an interval.
    fixture.receive("a", &[SwimFrame::WhoIs(all.clone())]);
    assert!(bytes_to(&mut fixture, "a") >= table - 1000);
    fixture.run(secs(1));
    fixture.outputs.clear();
    fixture.receive("h", &[SwimFrame::WhoIs(all)]);
    assert!(bytes_to(&mut fixture, "h") >= table - 1000);
}

/// A peer without any members receives all of them once for each sync that it started, and it may start one per
/// interval.
#[test]
fn peer_may_start_one_sync_per_interval() {
    let (mut fixture, table) = with_large_table();
    let summaries = SwimFrame::Summaries { buckets: 1, of: vec![0], summaries: vec![] };
    let digest = SwimFrame::Digest { members: 1, digest: 1 };
    // No sync has been started.
    fixture.receive("h", std::slice::from_ref(&summaries));
    assert_eq!(bytes_to(&mut fixture, "h"), 0);
    let mut packet = vec![digest.clone()];
    packet.extend(vec![summaries; 1000]);
    fixture.receive("h", &packet);
    let bytes = bytes_to(&mut fixture, "h");
    assert!(bytes >= table && bytes < table + 4096, "{bytes} bytes of a table of {table}");
    (0..100).for_each(|_| fixture.receive("h", &packet));
    let bytes = bytes_to(&mut fixture, "h");
    assert!(bytes < 100, "{bytes} bytes");
    fixture.run(secs(1));
    fixture.outputs.clear();
    fixture.receive("h", &packet);
    assert!(bytes_to(&mut fixture, "h") >= table);
}

/// A packet with a thousand requests gets few responses, so that one peer cannot use up the queued updates.
#[test]
fn packet_with_many_probes_gets_few_responses() {
    for request in [SwimFrame::Ping { seq: 1, incarnation: 0 }, SwimFrame::PingReq { seq: 1, target: short("m") }] {
        let (mut fixture, _) = with_large_table();
        fixture.receive_member_info("a", &["x"]);
        fixture.outputs.clear();
        fixture.receive("h", &vec![request; 1000]);
        let responses = fixture.outputs.iter().filter(|(_, output)| matches!(output, Output::Send { .. })).count();
        assert!((1..=8).contains(&responses), "{responses} responses");
        assert!(!fixture.node.updates.is_empty());
    }
}

/// An extremely high publication number does not suppress publications of others.
#[test]
fn extreme_numbers_suppress_no_publications() {
    let mut fixture = with_hostile_peer();
    let publication = |origin, number| SwimFrame::Publication {
        origin: short(origin),
        number,
        topic: "t".into(),
        body: Bytes::new(),
    };
    // The highest number that a packet holds. It suppresses no later publication, but publications of its sender may
    // arrive twice.
    let max_number = (1 << 62) - 1;
    fixture.receive(
        "h",
        &[
            publication("h", max_number),
            publication("h", 0),
            publication("h", max_number),
            publication("a", 1),
            publication("a", 64),
            publication("a", 0),
        ],
    );
    let publications =
        fixture.outputs.iter().filter(|(_, output)| matches!(output, Output::Publication { .. })).count();
    assert_eq!(publications, 5);
    let (huge, max_seq) = (max_number, u32::MAX);
    fixture.receive(
        "h",
        &[
            SwimFrame::Ping { seq: max_seq, incarnation: huge },
            SwimFrame::Ack { seq: max_seq, incarnation: huge },
            SwimFrame::Nack { seq: max_seq },
            SwimFrame::Alive { subject: short("a"), incarnation: 0, profile: huge },
            SwimFrame::Digest { members: max_number, digest: u64::MAX },
            SwimFrame::MemberInfo(MemberInfo { profile: huge, ..member_info(id("z"), MemberState::Suspect, huge) }),
            SwimFrame::MemberInfo(MemberInfo { profile: huge, ..member_info(id("m"), MemberState::Alive, huge) }),
            SwimFrame::MemberInfo(member_info(NodeId::new(id("y").name().clone(), u64::MAX), MemberState::Alive, 0)),
        ],
    );
    fixture.run(secs(120));
    assert_eq!(fixture.state("m").0, MemberState::Alive);
    assert_bounded(&fixture.node);
}

/// Generates a well-formed packet with arbitrary content.
fn random_packet(rng: &mut fastrand::Rng, ids: &[(NodeId, ShortId)]) -> Bytes {
    let mut packet = Vec::new();
    for _ in 0..rng.usize(1..4) {
        let (member, known) = ids[rng.usize(..ids.len())].clone();
        let subject = if rng.u8(..) < 16 { ShortId(rng.u64(..)) } else { known };
        let reporter = ids[rng.usize(..ids.len())].1;
        let incarnation = if rng.u8(..) < 4 { rng.u64(..1 << 62) } else { rng.u64(..6) };
        let number = rng.u32(..) >> rng.u32(..32);
        let profile = u64::from(number % 4);
        let state = [MemberState::Alive, MemberState::Suspect, MemberState::Dead, MemberState::Left][rng.usize(..4)];
        let buckets = 1 << if rng.u8(..) < 8 { rng.u32(..9) } else { rng.u32(..4) };
        match rng.u8(..14) {
            0 => SwimFrame::Ping { seq: number, incarnation },
            1 => SwimFrame::Ack { seq: number % 64, incarnation },
            2 => SwimFrame::PingReq { seq: number, target: subject },
            3 => SwimFrame::Nack { seq: number % 64 },
            4 => SwimFrame::WhoIs((0..rng.usize(..8)).map(|_| ids[rng.usize(..ids.len())].1).collect()),
            5 => SwimFrame::Alive { subject, incarnation, profile },
            6 => SwimFrame::Suspect { subject, incarnation, reporter },
            7 => SwimFrame::Dead { subject, incarnation, reporter },
            8 => SwimFrame::Left { subject, incarnation },
            9 => SwimFrame::MemberInfo(MemberInfo { profile, ..member_info(member, state, incarnation) }),
            10 => SwimFrame::Publication {
                origin: subject,
                number: number.into(),
                topic: "t".into(),
                body: vec![0; 100].into(),
            },
            11 => SwimFrame::Digest { members: number.into(), digest: rng.u64(..4) },
            12 => SwimFrame::Buckets((0..buckets).map(|_| rng.u64(..4)).collect()),
            _ => {
                let summary = |rng: &mut fastrand::Rng| {
                    let subject = ids[rng.usize(..ids.len())].1;
                    Summary { subject, state, incarnation, profile }
                };
                let summaries = (0..rng.usize(..10)).map(|_| summary(rng)).collect();
                SwimFrame::Summaries { buckets, of: (0..buckets).filter(|_| rng.u8(..) < 64).collect(), summaries }
            }
        }
        .put(&mut packet);
    }
    if rng.u8(..) < 8 {
        packet.truncate(rng.usize(..=packet.len()));
    }
    packet.into()
}

/// Completes the dials to honest members, and fails all others.
fn complete_dials(fixture: &mut Fixture) {
    let dials = fixture.dials();
    fixture.outputs.clear();
    for peer in dials {
        let honest = ["a", "b", "c"].map(id).into_iter().find(|honest| *honest.name() == peer);
        match honest {
            Some(honest) => fixture.connect(&honest),
            None => fixture.handle(Input::DialFailed { peer }),
        }
    }
}

/// After 30,000 arbitrary packets no collection exceeds its limit, and the node still detects crashes.
#[test]
#[ignore = "slow"]
fn crashes_are_detected_after_a_flood_of_packets() {
    let mut params = params();
    params.max_members = 200;
    let mut fixture = Fixture::with(params, Profile::default());
    fixture.connect_all(&["a", "b", "c", "h"]);
    fixture.node.next_probe = fixture.now;
    fixture.node.next_sync = fixture.now;
    fixture.node.next_reconnect = fixture.now;
    let mut ids: Vec<_> = ["a", "b", "c", "h", "m"].map(id).into();
    for n in 0..400 {
        ids.push(NodeId::new(id(&format!("n{}", n % 300)).name().clone(), 1 + n / 300));
    }
    let ids: Vec<_> = ids.into_iter().map(|id| (id.clone(), ShortId::of(&id))).collect();
    let mut rng = fastrand::Rng::with_seed(11);
    for n in 0..30_000 {
        let packet = random_packet(&mut rng, &ids);
        fixture.receive_bytes(&id("h"), packet);
        if n % 60 == 0 {
            fixture.run(millis(50));
            assert_bounded(&fixture.node);
        }
        complete_dials(&mut fixture);
    }
    let counters = *fixture.node.counters();
    let counts = [
        counters.suspicions,
        counters.refutations,
        counters.false_positives,
        counters.deaths,
        counters.malformed,
        counters.implausible,
        counters.unknown_members,
        counters.probes,
        counters.syncs,
    ];
    assert!(counts.iter().all(|count| *count > 0), "{counters:?}");
    assert_eq!(fixture.state("m").0, MemberState::Alive);
    // The attack has ended. Honest members refute the reports about them.
    let run = |fixture: &mut Fixture, seconds| {
        for _ in 0..seconds {
            fixture.run(secs(1));
            complete_dials(fixture);
        }
    };
    run(&mut fixture, 120);
    let honest = ["a", "b", "c"].map(|name| fixture.state(name).0);
    assert_eq!(honest, [MemberState::Alive; 3]);
    fixture.set_behaviour("c", Behaviour::Unresponsive);
    run(&mut fixture, 400);
    assert_eq!(fixture.state("c").0, MemberState::Dead);
    assert_eq!(["a", "b"].map(|name| fixture.state(name).0), [MemberState::Alive; 2]);
    let live: BTreeSet<_> =
        fixture.node.members().filter(|member| member.state.is_live()).map(|member| member.id).collect();
    assert!(live.is_superset(&["a", "b", "m"].map(id).into()), "{live:?}");
    assert_bounded(&fixture.node);
}
