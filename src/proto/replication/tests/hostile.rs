//! Malicious and faulty peers.

use super::*;
use crate::proto::replication::sync::MAX_OFFERS;

/// Every protocol violation is reported, and later frames of the peer are ignored.
#[test]
fn replication_protocol_violations_are_reported() {
    let arbiter = Entry { version: 1, key: EntryKey::Arbiter { scope: text("x") }, state: EntryState::Arbiter };
    let in_scope = |scope: &str, entries: Vec<Entry>| {
        let (scope, upto) = (text(scope), entries.last().map_or(0, |entry| entry.version));
        Frame::Entries(Entries { scope, owner: None, since: 0, upto, is_reset: false, digest: None, entries })
    };
    let mismatched =
        Entry { version: 1, key: name("a"), state: EntryState::Joined(GroupMembership { count: 1, tag: text("") }) };
    let cases = [
        (in_scope("y", vec![]), Some(ProtocolViolation::WrongScope)),
        (in_scope("z", vec![]), Some(ProtocolViolation::WrongScope)),
        (in_scope("x", vec![]), None),
        (in_scope("x", vec![arbiter.clone()]), Some(ProtocolViolation::WrongScope)),
        (in_scope("", vec![arbiter]), None),
        (in_scope("", vec![mismatched]), Some(ProtocolViolation::InvalidVersions)),
        (delta(2, 1, None, vec![]), Some(ProtocolViolation::InvalidVersions)),
        (delta(0, 1, None, vec![entry(2, "a", bound(1))]), Some(ProtocolViolation::InvalidVersions)),
        (
            delta(0, 2, None, vec![entry(2, "a", bound(1)), entry(1, "b", bound(1))]),
            Some(ProtocolViolation::InvalidVersions),
        ),
        (
            delta(0, 2, None, vec![entry(2, "a", bound(1)), entry(2, "b", bound(1))]),
            Some(ProtocolViolation::InvalidVersions),
        ),
        (delta(0, 2, None, vec![entry(0, "a", bound(1))]), Some(ProtocolViolation::InvalidVersions)),
        (snapshot(1, Some(7), vec![entry(1, "a", bound(1))]), Some(ProtocolViolation::InvalidVersions)),
    ];
    for (frame, violation) in cases {
        let (mut harness, peer) = (Harness::with(LIMITS, &["", "x", "y"]), id("peer"));
        harness.live(&peer);
        harness.handle(up(&peer));
        harness.handle(Input::Connected { peer: peer.clone() });
        let own_summary = |scope: &str| OwnLogSummary { scope: text(scope), version: 0, digest: 0 };
        harness.receive(&peer, Frame::Status { scopes: vec![own_summary(""), own_summary("x"), own_summary("z")] });
        let outputs = harness.receive(&peer, frame.clone());
        let found = outputs.iter().find_map(|output| match output {
            Output::Violation { violation, .. } => Some(*violation),
            _ => None,
        });
        assert_eq!(found, violation, "{frame:?}");
        assert_eq!(harness.receive(&peer, frame).is_empty(), violation.is_some());
    }
}

/// The number of entries per node is limited, over all scopes together.
#[test]
fn number_of_entries_per_node_is_limited() {
    let limits = Limits { max_owner: 3, ..LIMITS };
    let (mut harness, peer, relay) = (Harness::with(limits, &[""]), id("peer"), id("relay"));
    let entries = |count: u64| (1..=count).map(|n| entry(n, &format!("n{n}"), bound(n))).collect::<Vec<_>>();
    harness.connect(&peer);
    let three = entries(3);
    assert_eq!(harness.receive(&peer, snapshot(3, Some(digest_of(&three)), three)).last(), Some(&send(&peer, ack(3))));
    let outputs = harness.receive(&peer, delta(3, 5, None, vec![entry(4, "n1", gone()), entry(5, "m", bound(1))]));
    assert_eq!(outputs.last(), Some(&send(&peer, ack(5))), "one entry replaces another");
    let outputs = harness.receive(&peer, delta(5, 6, None, vec![entry(6, "n4", bound(1))]));
    assert_eq!(outputs, [violation(&peer, ProtocolViolation::TooManyEntries)]);
    assert_eq!(harness.names(&peer).len(), 3);

    // A relay is not responsible for the size of the log. The remaining entries are omitted.
    let other = id("other");
    harness.connect(&relay);
    harness.live(&other);
    let four = entries(4);
    let digest = digest_of(&four);
    harness.receive(&relay, vector(vec![summary(&other, 4, digest), summary(&relay, 0, 0)], false));
    let outputs = harness.receive(&relay, relayed(snapshot(4, Some(digest), four), &other));
    assert!(!outputs.contains(&violation(&relay, ProtocolViolation::TooManyEntries)));
    assert_eq!((harness.names(&other).len(), harness.node.counters().entries_dropped), (3, 1));
}

/// Entries beyond the total limit are omitted, and requested again only when there is room.
#[test]
fn total_number_of_entries_is_limited() {
    let limits = Limits { max_total: 20, ..LIMITS };
    let mut net = Net::new(&["a", "b"], limits, 1);
    (0..9).for_each(|n| net.write("a", "", name(&format!("a{n}")), bound(n)));
    (0..3).for_each(|n| net.write("b", "", name(&format!("b{n}")), bound(n)));
    net.connect_all(&[("a", "b")]);
    net.run(Duration::ZERO);
    assert_eq!(net.visible_entries(&id("a"), "", &id("b")).len(), 3);
    assert_eq!(net.visible_entries(&id("b"), "", &id("a")).len(), 8);
    assert_eq!(net.node("b").counters().entries_dropped, 1);
    net.entries = 0;
    net.run(INTERVAL * 10);
    assert_eq!((net.entries, &net.violations[..]), (0, &[][..]));

    (0..3).for_each(|n| net.write("a", "", name(&format!("a{n}")), gone()));
    net.run(INTERVAL * 3);
    net.assert_converged("");
}

/// Relayed logs are ignored if their owner is not live, if they were not requested, or if they are this node's own.
#[test]
fn unrequested_log_is_rejected() {
    let (mut harness, peer, other) = (Harness::new(), id("peer"), id("other"));
    harness.connect(&peer);
    let first = vec![entry(1, "a", bound(1))];
    let frame = |of: &NodeId| relayed(snapshot(1, Some(digest_of(&first)), first.clone()), of);
    let response = |of: &NodeId, version| send(&peer, Frame::Ack { scope: text(""), owner: Some(of.clone()), version });
    assert_eq!(harness.receive(&peer, frame(&other)), [response(&other, 0)], "the owner is unknown");
    harness.live(&other);
    assert_eq!(harness.receive(&peer, frame(&other)), [response(&other, 0)], "the log was not requested");
    harness.write("mine", bound(1));
    harness.receive(&peer, ack(1));
    assert_eq!(harness.receive(&peer, frame(&id("me"))), [response(&id("me"), 1)]);
    assert_eq!(harness.node.counters().entries_contradicted, 1);
    assert_eq!((harness.names(&other).len(), harness.names(&id("me"))), (0, vec!["mine".into()]));
}

/// A peer that acknowledges versions that were never written receives the complete log, at most once per interval.
#[test]
fn implausible_acknowledgement_causes_one_full_transfer() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.write("a", bound(1));
    harness.connect(&peer);
    harness.receive(&peer, ack(1));
    let own = vec![entry(1, "a", bound(1))];
    let all = send(&peer, snapshot(1, Some(digest_of(&own)), own));
    assert_eq!(harness.receive(&peer, ack(1000)).first(), Some(&all));
    assert_eq!(harness.receive(&peer, ack(u64::MAX)), []);
    assert_eq!(harness.node.acknowledged(&peer, ""), 1);
    harness.now += INTERVAL;
    assert_eq!(harness.receive(&peer, vector(vec![summary(&id("me"), 1, 7)], false)), [all]);
}

/// The number of requests is limited. Requests within the limit are served.
#[test]
fn excessive_requests_are_violations() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.connect(&peer);
    let request = || vector(vec![summary(&peer, 0, 0)], true);
    for _ in 0..64 {
        assert_eq!(harness.receive(&peer, request()), [send(&peer, vector(vec![summary(&id("me"), 0, 0)], false))]);
    }
    assert_eq!(harness.receive(&peer, request()), [violation(&peer, ProtocolViolation::TooManyRequests)]);

    // The limit applies per interval.
    let peer = id("patient");
    harness.connect(&peer);
    for _ in 0..3 {
        (0..64).for_each(|_| _ = harness.receive(&peer, Frame::Digest { scope: text(""), digest: 7 }));
        assert!(!harness.tick().contains(&violation(&peer, ProtocolViolation::TooManyRequests)));
    }

    // These requests cannot be served yet, because the peer sends no acks.
    let mut harness = Harness::with(Limits { window: 1, max_owner: 1000, ..LIMITS }, &[""]);
    harness.write("a", bound(1));
    let source = id("source");
    harness.connect(&source);
    let first = vec![entry(1, "a", bound(1))];
    for n in 0..257 {
        let owner = id(&format!("n{n}"));
        harness.live(&owner);
        let digest = digest_of(&first);
        harness.receive(&source, vector(vec![summary(&owner, 1, digest), summary(&source, 0, 0)], false));
        harness.receive(&source, relayed(snapshot(1, Some(digest), first.clone()), &owner));
    }
    let greedy = id("greedy");
    harness.connect(&greedy);
    for n in 0..256 {
        assert_eq!(harness.receive(&greedy, log_request(&id(&format!("n{n}")), 0)), []);
    }
    assert_eq!(harness.receive(&greedy, log_request(&id("n7"), 0)), [], "a repeated request does not count");
    assert_eq!(harness.receive(&greedy, log_request(&id("unknown"), 0)), []);
    assert_eq!(
        harness.receive(&greedy, log_request(&id("n256"), 0)),
        [violation(&greedy, ProtocolViolation::TooManyRequests)]
    );
}

/// A peer invents nodes with tombstones. Few of them are kept, and none after the nodes are declared dead.
#[test]
fn tombstones_of_invented_nodes_are_limited() {
    let (mut harness, attacker) = (Harness::new(), id("liar"));
    harness.connect(&attacker);
    let invented: Vec<_> = (0..200).map(|n| id(&format!("invented{n}"))).collect();
    let keys: Vec<_> = (1..=LIMITS.max_tombstones as u64).map(|n| (n, format!("name{n}"))).collect();
    let kept = |harness: &Harness| {
        let replicas = harness.node.owners.nodes.values().filter_map(|owner| owner.replicas.get(""));
        replicas
            .map(|replica| keys.iter().filter(|(_, key)| replica.log.get(&name(key)).is_some()).count())
            .sum::<usize>()
    };
    for owner in &invented {
        harness.live(owner);
        let removals: Vec<_> = keys.iter().map(|(version, key)| entry(*version, key, gone())).collect();
        let upto = removals.len() as u64;
        harness.receive(&attacker, vector(vec![summary(owner, upto, 0), summary(&attacker, 0, 0)], false));
        harness.receive(&attacker, relayed(delta(0, upto, Some(0), removals), owner));
    }
    assert!(kept(&harness) > 0);
    harness.tick();
    assert!(kept(&harness) <= 16 * LIMITS.max_tombstones, "{}", kept(&harness));

    let name = vec![entry(101, "name", bound(1))];
    harness.receive(&attacker, vector(vec![summary(&invented[0], 101, 7), summary(&attacker, 0, 0)], false));
    harness.receive(&attacker, relayed(delta(100, 101, Some(digest_of(&name)), name), &invented[0]));
    assert_eq!(harness.node.owners.size, 1);
    for owner in &invented {
        harness.handle(Input::Dead { node: owner.clone() });
    }
    assert_eq!((kept(&harness), harness.node.owners.size), (0, 0));
}

/// A peer invents nodes with many names. There is still room for names that arrive from their owners.
#[test]
fn names_of_invented_nodes_leave_room_for_others() {
    let limits = Limits { max_total: 100, ..LIMITS };
    let (mut harness, attacker, honest) = (Harness::with(limits, &[""]), id("liar"), id("honest"));
    harness.connect(&attacker);
    let names: Vec<_> = (1..=50).map(|n| entry(n, &format!("name{n}"), bound(n))).collect();
    let digest = digest_of(&names);
    let invented = ["invented0", "invented1", "invented2"].map(id);
    let offer = |owner: &NodeId| vector(vec![summary(owner, 50, digest), summary(&attacker, 0, 0)], false);
    for owner in &invented {
        harness.live(owner);
        harness.receive(&attacker, offer(owner));
        harness.receive(&attacker, relayed(snapshot(50, Some(digest), names.clone()), owner));
    }
    assert_eq!(harness.node.owners.size, 50);
    harness.tick();
    for owner in &invented {
        assert_eq!(harness.receive(&attacker, offer(owner)), [], "entries without room are not requested again");
    }
    harness.connect(&honest);
    let own = names[..25].to_vec();
    harness.receive(&honest, snapshot(25, Some(digest_of(&own)), own));
    assert_eq!(harness.names(&honest).len(), 25);
}

/// A host has several sessions, each with the maximum number of names. There is still room for other hosts.
#[test]
fn nodes_of_one_host_leave_room_for_others() {
    let limits = Limits { max_owner: 25, max_total: 100, ..LIMITS };
    let (mut harness, honest) = (Harness::with(limits, &[""]), id("honest"));
    let names: Vec<_> = (1..=25).map(|n| entry(n, &format!("name{n}"), bound(n))).collect();
    let peers: Vec<_> = (0..4).map(|n| id(&format!("liar{n}"))).chain([honest.clone()]).collect();
    for peer in &peers {
        harness.connect(peer);
        harness.receive(peer, snapshot(25, Some(digest_of(&names)), names.clone()));
    }
    assert_eq!(harness.names(&honest).len(), 25);
    let of_one_host: usize = peers[..4].iter().map(|peer| harness.names(peer).len()).sum();
    assert_eq!((of_one_host, harness.node.counters().entries_dropped), (50, 50));
}

/// Entries with large metadata count more than once. If there is no room for an update, the name is hidden.
#[test]
fn metadata_counts_towards_the_limit() {
    let limits = Limits { max_total: 100, ..LIMITS };
    let mut net = Net::new(&["a", "b"], limits, 1);
    (0..20).for_each(|n| net.write("a", "", name(&format!("a{n}")), large(n)));
    net.connect_all(&[("a", "b")]);
    net.run(Duration::ZERO);
    assert_eq!(net.visible_entries(&id("b"), "", &id("a")).len(), 10);
    assert_eq!(net.node("b").counters().entries_dropped, 50);

    (0..20).for_each(|n| net.write("a", "", name(&format!("a{n}")), bound(n)));
    net.run(INTERVAL * 3);
    net.assert_converged("");

    (0..20).for_each(|n| net.write("a", "", name(&format!("a{n}")), large(n)));
    net.run(INTERVAL * 3);
    assert!((1..=10).contains(&net.visible_entries(&id("b"), "", &id("a")).len()));
    assert!(net.node("b").owners.size <= 50);
}

/// The number of remembered logs of which peers have newer versions is limited for all peers together.
#[test]
fn total_number_of_log_offers_is_limited() {
    let mut harness = Harness::new();
    let owners: Vec<_> = (0..2500).map(|n| id(&format!("n{n}"))).collect();
    owners.iter().for_each(|owner| harness.live(owner));
    let peers: Vec<_> = (0..40).map(|n| id(&format!("peer{n}"))).collect();
    peers.iter().for_each(|peer| drop(harness.connect(peer)));
    for peer in &peers {
        harness.receive(peer, vector(owners.iter().map(|owner| summary(owner, 1, 7)).collect(), false));
    }
    let offers = harness.node.peers.values().map(|peer| peer.offer_count()).sum::<usize>();
    assert!((1..=MAX_OFFERS).contains(&offers), "{offers}");
}

/// In a large cluster, an announcement may arrive before the membership update about its owner.
#[test]
fn announcements_of_unknown_owners_are_limited_and_expire() {
    let mut harness = Harness::new();
    let peers: Vec<_> = (0..40).map(|n| id(&format!("peer{n}"))).collect();
    peers.iter().for_each(|peer| drop(harness.connect(peer)));
    harness.node.set_neighbours(peers.clone());
    let logs: Vec<_> = (0..2500).map(|n| summary(&id(&format!("n{n}")), 1, 7)).collect();
    for peer in &peers {
        assert_eq!(harness.receive(peer, Frame::Announcement { scope: text(""), logs: logs.clone() }), []);
    }
    let offers = |harness: &Harness| harness.node.peers.values().map(|peer| peer.offer_count()).sum::<usize>();
    assert!((1..=MAX_OFFERS).contains(&offers(&harness)), "{}", offers(&harness));
    (0..30).for_each(|_| drop(harness.tick()));
    assert_eq!(offers(&harness), 0);
}

/// Each comparison hashes all logs.
#[test]
fn excessive_comparisons_of_buckets_are_violations() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.connect(&peer);
    let buckets = || Frame::Buckets { scope: text(""), is_request: false, digests: vec![7] };
    (0..64).for_each(|_| assert_eq!(harness.receive(&peer, buckets()), []));
    assert_eq!(harness.receive(&peer, buckets()), [violation(&peer, ProtocolViolation::TooManyRequests)]);
}

/// Random frames never cause a panic or exceed a limit.
#[test]
#[ignore = "slow"]
fn random_frames_cause_no_panic_and_exceed_no_limit() {
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let limits = Limits { max_owner: 8, max_total: 16, max_tombstones: 4, window: 500, ..LIMITS };
        let mut harness = Harness::with(limits, &["", "x"]);
        let ids = [id("me"), id("a"), id("b"), node_id("b", 2), id("c")];
        if seed % 2 == 1 {
            harness.node.set_neighbours(ids[1..].to_vec());
        }
        for _ in 0..400 {
            let peer = ids[rng.usize(1..ids.len())].clone();
            let (other, scope) = (ids[rng.usize(..ids.len())].clone(), text(["", "x", "y"][rng.usize(..3)]));
            let number = |rng: &mut fastrand::Rng| [rng.u64(..12), u64::MAX][usize::from(rng.u8(..40) == 0)];
            let (first, second) = (number(&mut rng), number(&mut rng));
            let owner = rng.bool().then(|| other.clone());
            let input = match rng.u8(..22) {
                0 => up(&peer),
                1 => Input::Connected { peer },
                2 => Input::Disconnected { peer },
                3 => Input::SessionDown { peer },
                4 | 5 => Input::Live { node: other },
                6 => Input::Dead { node: other },
                7 => Input::GenerationEnded { node: other },
                8 => Input::SyncWith { peer },
                kind => {
                    let own_summary =
                        |scope: &str| OwnLogSummary { scope: text(scope), version: first, digest: second };
                    let frame = match kind {
                        9 | 10 => Frame::Status { scopes: vec![own_summary(""), own_summary("x"), own_summary("y")] },
                        11 => Frame::Ack { scope, owner, version: first },
                        12 => Frame::Digest { scope, digest: second },
                        13 => Frame::LogRequest { scope, owner: other, since: first },
                        14 | 15 => {
                            let logs = vec![summary(&other, first, second), summary(&peer, second, first)];
                            Frame::LogVector { scope, logs, is_request: rng.bool() }
                        }
                        16 => Frame::Announcement { scope, logs: vec![summary(&other, first, second)] },
                        17 => Frame::Buckets { scope, is_request: rng.bool(), digests: vec![second; rng.usize(..=64)] },
                        _ => {
                            let (since, upto) = (first.min(second), first.max(second));
                            let versions: BTreeSet<_> = (0..3).map(|_| rng.u64(..12)).collect();
                            let entries = versions.into_iter().filter(|version| since < *version && *version <= upto);
                            let entries = entries.map(|version| {
                                let state = if rng.bool() { gone() } else { bound(rng.u64(..3)) };
                                entry(version, &rng.u8(..20).to_string(), state)
                            });
                            let entries = entries.collect();
                            let (digest, is_reset) = (rng.bool().then_some(second), rng.u8(..4) == 0);
                            let since = if is_reset { 0 } else { since };
                            Frame::Entries(Entries { scope, owner, since, upto, is_reset, digest, entries })
                        }
                    };
                    Input::Frame { from: peer, frame }
                }
            };
            harness.handle(input);
            if rng.u8(..10) == 0 {
                harness.write(&rng.u8(..4).to_string(), if rng.bool() { gone() } else { bound(1) });
            }
            if rng.u8(..20) == 0 {
                harness.tick();
            }
            let logs = harness.node.owners.nodes.values().map(|owner| owner.visible_len());
            assert_eq!(logs.sum::<usize>(), harness.node.owners.size);
            assert!(harness.node.owners.size <= limits.max_total);
            assert!(harness.node.owners.nodes.values().all(|owner| owner.visible_len() <= limits.max_owner));
        }
    }
}
