//! Comparison and repair between nodes.

use super::*;

/// In a large cluster, a single difference does not cause an exchange of all summaries.
#[test]
fn neighbours_exchange_only_the_buckets_that_differ() {
    let names: Vec<_> = (0..200).map(|number| format!("n{number}")).collect();
    let mut net = Net::new(&names.iter().map(String::as_str).collect::<Vec<_>>(), LIMITS, 1);
    let (one, other) = (id("n0"), id("n1"));
    let write = |net: &mut Net, owner: &str, key, readers: &[&NodeId]| {
        net.write(owner, "", name(key), bound(1));
        for reader in readers {
            net.connect(&id(owner), reader);
            net.settle();
            net.cut(&id(owner), reader);
        }
    };
    names[2..].iter().for_each(|owner| write(&mut net, owner, "common", &[&one, &other]));
    write(&mut net, "n2", "a", &[&one]);
    write(&mut net, "n3", "b", &[&other]);
    for (node, neighbour) in [(&one, &other), (&other, &one)] {
        net.nodes.get_mut(node).unwrap().0.set_neighbours(vec![neighbour.clone()]);
    }
    net.bytes = 0;
    net.connect(&one, &other);
    net.run(INTERVAL);
    assert_eq!(
        [net.visible_entries(&other, "", &id("n2")).len(), net.visible_entries(&one, "", &id("n3")).len()],
        [2, 2]
    );
    assert!(net.bytes < 3_000, "{} bytes", net.bytes);
}

/// Nodes with equal state exchange only a digest.
#[test]
fn nodes_with_equal_state_exchange_only_a_digest() {
    let names = ["a", "b", "c", "d"];
    let mut net = Net::new(&names, LIMITS, 1);
    for a in names {
        net.write(a, "", name(a), bound(1));
        names.iter().filter(|b| a < **b).for_each(|b| net.connect(&id(a), &id(b)));
    }
    net.run(INTERVAL * 2);
    net.bytes = 0;
    net.run(INTERVAL * 10);
    assert!(net.bytes > 0);
    assert!(net.bytes < 4 * 10 * 100, "{} bytes in 40 rounds", net.bytes);
}

/// A node without a session with the owner receives the owner's entries through a third node, within three intervals.
#[test]
fn third_node_forwards_entries_across_a_cut_connection() {
    for seed in 0..50 {
        let mut net = Net::new(&["a", "b", "c"], LIMITS, seed);
        net.connect_all(&[("a", "b"), ("b", "c"), ("a", "c")]);
        net.write("c", "", name("old"), bound(1));
        net.run(INTERVAL);
        net.cut(&id("a"), &id("c"));
        net.write("c", "", name("new"), bound(2));
        net.write("c", "", name("old"), gone());
        net.changes.clear();
        net.run(INTERVAL * 3);
        net.assert_converged("");
        net.write("c", "", name("newer"), bound(3));
        net.run(INTERVAL * 3);
        net.assert_converged("");
        // The first changes fill a gap. Later ones count as new writes.
        let changes = net.changes.iter().filter(|(at, _)| *at == id("a")).map(|(_, change)| change.cause);
        assert_eq!(
            changes.collect::<Vec<_>>(),
            [ChangeCause::Synced, ChangeCause::Synced, ChangeCause::Written],
            "seed {seed}"
        );
    }
}

/// A broken connection keeps its session for a while. In the meantime, the entries of the peer arrive through a third
/// node, even if only one direction is broken.
#[test]
fn entries_bypass_broken_connection_before_session_ends() {
    let (a, b) = (id("a"), id("b"));
    for cut in [vec![(a.clone(), b.clone())], vec![(b.clone(), a.clone())], vec![(a.clone(), b.clone()), (b, a)]] {
        for seed in 0..20 {
            let mut net = Net::new(&["a", "b", "c"], LIMITS, seed);
            net.connect_all(&[("a", "b"), ("b", "c"), ("a", "c")]);
            net.write("a", "", name("old"), bound(1));
            net.run(INTERVAL);
            net.cut.extend(cut.clone());
            net.write("a", "", name("new"), bound(2));
            net.write("a", "", name("old"), gone());
            net.write("b", "", name("other"), bound(3));
            net.run(INTERVAL * 11);
            net.assert_converged("");
            // The connection works again before it is closed.
            net.cut.clear();
            net.write("a", "", name("old"), bound(4));
            net.run(Duration::ZERO);
            net.assert_converged("");
            assert_eq!(net.violations, [], "seed {seed}");
        }
    }
}

/// The log of a responsive owner counts, regardless of the reports of other peers.
#[test]
fn false_report_about_a_log_is_checked_with_its_owner() {
    let (mut harness, owner, attacker) = (Harness::new(), id("owner"), id("liar"));
    harness.connect(&owner);
    harness.connect(&attacker);
    let first = [entry(1, "a", bound(1))];
    harness.receive(&owner, snapshot(1, Some(digest_of(&first)), first.to_vec()));
    let mut requests = 0;
    for _ in 0..10 {
        let outputs = harness.receive(&attacker, vector(vec![summary(&owner, 9, 7), summary(&attacker, 0, 0)], false));
        assert_eq!(outputs, []);
        let outputs = harness.tick();
        assert!(
            outputs.iter().all(
                |output| !matches!(output, Output::Send { to, frame: Frame::LogRequest { .. } } if *to == attacker)
            )
        );
        if outputs.contains(&send(&owner, log_request(&owner, 1))) {
            requests += 1;
            harness.receive(&owner, delta(1, 1, Some(digest_of(&first)), vec![]));
        }
    }
    assert_eq!((requests, harness.names(&owner)), (10, vec!["a".to_owned()]));
}

/// A node with an outdated replica does not restore removed entries, with or without their tombstones.
#[test]
fn outdated_replica_does_not_restore_removed_entries() {
    for max_tombstones in [100, 0] {
        for seed in 0..20 {
            let mut net = Net::new(&["a", "b", "c"], Limits { max_tombstones, ..LIMITS }, seed);
            net.connect_all(&[("a", "b"), ("b", "c"), ("a", "c")]);
            net.write("a", "", name("stays"), bound(1));
            net.write("a", "", name("goes"), bound(1));
            net.run(Duration::ZERO);
            net.cut(&id("a"), &id("c"));
            net.cut(&id("b"), &id("c"));
            net.write("a", "", name("goes"), gone());
            net.run(Duration::ZERO);
            net.cut(&id("a"), &id("b"));
            net.changes.clear();
            net.connect_all(&[("b", "c")]);
            net.run(INTERVAL * 3);
            assert_eq!(net.visible_entries(&id("b"), "", &id("a")).len(), 1);
            assert_eq!(net.visible_entries(&id("c"), "", &id("a")).len(), 1);
            assert!(net.changes.iter().all(|(at, _)| *at == id("c")), "{:?}", net.changes);
        }
    }
}

/// While the owner is connected, relayed entries are ignored. When it is disconnected, they are applied.
#[test]
fn relayed_entries_are_ignored_while_owner_is_connected() {
    let (mut harness, owner, relay) = (Harness::new(), id("owner"), id("relay"));
    let first = [entry(1, "a", bound(1))];
    harness.connect(&owner);
    harness.connect(&relay);
    harness.receive(&owner, snapshot(1, Some(digest_of(&first)), first.to_vec()));
    let more = [entry(1, "a", bound(1)), entry(2, "b", bound(1))];
    let offer = || vector(vec![summary(&owner, 2, digest_of(&more)), summary(&relay, 0, 0)], false);
    assert_eq!(harness.receive(&relay, offer()), []);

    harness.handle(Input::Disconnected { peer: owner.clone() });
    assert_eq!(harness.receive(&relay, offer()), [send(&relay, log_request(&owner, 1))]);
    assert_eq!(harness.receive(&relay, offer()), [], "the log is already requested");

    // The owner reconnects before the response arrives. Only its own entries count, and contradicting ones are counted.
    harness.handle(Input::Connected { peer: owner.clone() });
    let forged = relayed(delta(1, 2, None, vec![entry(2, "b", bound(9))]), &owner);
    let response = Frame::Ack { scope: text(""), owner: Some(owner.clone()), version: 1 };
    let skip_rest = send(&relay, log_request(&owner, 2));
    assert_eq!(harness.receive(&relay, forged.clone()), [skip_rest, send(&relay, response)]);
    assert_eq!(harness.node.counters().entries_contradicted, 0, "no local entry contradicts it");
    harness.receive(&owner, delta(1, 2, Some(digest_of(&more)), more[1..].to_vec()));
    harness.receive(&relay, forged);
    assert_eq!(harness.node.counters().entries_contradicted, 1);
    assert_eq!(harness.node.visible("", &owner).nth(1), Some((&name("b"), 2, &bound(1))));
}

/// A relay invents versions that the owner never wrote. They are removed when the owner reconnects.
#[test]
fn owner_corrects_forged_entries() {
    let mut net = Net::new(&["a", "b", "c"], LIMITS, 1);
    net.write("c", "", name("true"), bound(1));
    net.connect_all(&[("a", "c")]);
    net.settle();
    net.set_connected(&id("a"), &id("c"), false);
    let (a, b, c) = (id("a"), id("b"), id("c"));
    net.sessions.insert(pair(&a, &b), false);
    net.handle(&a, up(&b));
    net.handle(&a, Input::Connected { peer: b.clone() });
    net.handle(&a, Input::Frame { from: b.clone(), frame: status(0, 0) });
    let frame = vector(vec![summary(&c, 1000, 7), summary(&b, 0, 0)], false);
    net.handle(&a, Input::Frame { from: b.clone(), frame });
    let frame = relayed(delta(1, 1000, Some(7), vec![entry(1000, "lie", bound(1))]), &c);
    net.handle(&a, Input::Frame { from: b, frame });
    assert_eq!(net.visible_entries(&a, "", &c).len(), 2);
    net.set_connected(&a, &c, true);
    net.write("c", "", name("next"), bound(1));
    net.settle();
    assert_eq!(net.visible_entries(&a, "", &c), net.visible_entries(&c, "", &c));
}

/// A relayed snapshot that arrives after newer entries from the owner restores no removed entries.
#[test]
fn late_relayed_snapshot_restores_no_removed_entries() {
    for is_late in [true, false] {
        let limits = Limits { max_tombstones: 0, ..LIMITS };
        let (mut harness, owner, relay) = (Harness::with(limits, &[""]), id("owner"), id("relay"));
        harness.connect(&owner);
        harness.connect(&relay);
        harness.handle(Input::Disconnected { peer: owner.clone() });
        let old = [entry(1, "a", bound(1)), entry(2, "b", bound(1))];
        let offer = vector(vec![summary(&owner, 2, digest_of(&old)), summary(&relay, 0, 0)], false);
        assert_eq!(harness.receive(&relay, offer), [send(&relay, log_request(&owner, 0))]);
        if is_late {
            harness.handle(Input::Connected { peer: owner.clone() });
            harness.receive(&owner, delta(0, 3, None, vec![entry(2, "b", bound(1)), entry(3, "a", gone())]));
            harness.handle(Input::Disconnected { peer: owner.clone() });
        }
        harness.receive(&relay, relayed(snapshot(2, Some(digest_of(&old)), old.to_vec()), &owner));
        let expected: &[&str] = if is_late { &["b"] } else { &["a", "b"] };
        assert_eq!(harness.names(&owner), expected);
    }
}

/// An incomplete log is neither offered nor relayed.
#[test]
fn incomplete_log_is_not_relayed() {
    let (mut harness, owner, peer) = (Harness::new(), id("owner"), id("peer"));
    harness.connect(&owner);
    harness.connect(&peer);
    harness.receive(&peer, ack(0));
    let first = [entry(3, "a", bound(1))];
    harness.receive(&owner, snapshot(3, Some(digest_of(&first)), first.to_vec()));
    let request = || vector(vec![summary(&peer, 0, 0)], true);
    let response = |logs: &[LogSummary]| send(&peer, vector([logs, &[summary(&id("me"), 0, 0)]].concat(), false));
    assert_eq!(harness.receive(&peer, request()), [response(&[summary(&owner, 3, digest_of(&first))])]);
    assert_eq!(entries_in(&harness.receive(&peer, log_request(&owner, 1))), 1);
    harness.receive(&peer, Frame::Ack { scope: text(""), owner: Some(owner.clone()), version: 3 });

    harness.receive(&owner, snapshot(7, None, vec![entry(7, "b", bound(1))]));
    assert_eq!(harness.receive(&peer, request()), [response(&[])]);
    harness.handle(Input::SessionDown { peer: owner.clone() });
    assert_eq!(harness.receive(&peer, request()), [response(&[])], "the replica stays incomplete");
    assert_eq!(harness.receive(&peer, log_request(&owner, 1)), []);

    harness.connect(&owner);
    let all = [entry(3, "a", bound(1)), entry(7, "b", bound(1)), entry(8, "c", bound(1))];
    harness.receive(&owner, delta(3, 8, Some(digest_of(&all)), all[1..].to_vec()));
    assert_eq!(harness.receive(&peer, request()), [response(&[summary(&owner, 8, digest_of(&all))])]);
}

/// If a replica differs from the owner's log at the same version, the complete log is requested, at most once per
/// interval.
#[test]
fn replica_with_wrong_digest_requests_the_complete_log() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.connect(&peer);
    let first = [entry(1, "a", bound(1))];
    harness.receive(&peer, snapshot(1, Some(digest_of(&first)), first.to_vec()));
    assert_eq!(
        harness.receive(&peer, delta(1, 1, Some(7), vec![])),
        [send(&peer, log_request(&peer, 0)), send(&peer, ack(1))]
    );
    assert_eq!(harness.receive(&peer, delta(1, 1, Some(7), vec![])), [send(&peer, ack(1))]);
    harness.now += INTERVAL - Duration::from_millis(1);
    assert_eq!(harness.receive(&peer, delta(1, 1, Some(7), vec![])), [send(&peer, ack(1))]);
    harness.now += Duration::from_millis(1);
    assert_eq!(harness.receive(&peer, delta(1, 1, Some(7), vec![])).len(), 2);
    assert_eq!(harness.node.counters().repairs, 2);
}

/// Entries after a gap are not applied. The missing part is requested once.
#[test]
fn missing_part_of_a_log_is_requested_once() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.connect(&peer);
    let second = || delta(1, 2, None, vec![entry(2, "b", bound(1))]);
    assert_eq!(harness.receive(&peer, second()), [send(&peer, log_request(&peer, 0)), send(&peer, ack(0))]);
    assert_eq!(harness.receive(&peer, second()), [send(&peer, ack(0))]);
    let first = [entry(1, "a", bound(1))];
    harness.receive(&peer, snapshot(1, Some(digest_of(&first)), first.to_vec()));
    harness.receive(&peer, second());
    assert_eq!(harness.names(&peer), ["a", "b"]);
}

/// `Synced` follows after all logs of a peer have arrived: its own and its replicas.
#[test]
fn sync_completes_after_all_logs_of_peer_arrive() {
    for seed in 0..3 {
        let names: Vec<_> = (0..150).map(|n| format!("n{n}")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let mut net = Net::new(&names, LIMITS, seed);
        for other in &names[2..] {
            net.write(other, "", name(other), bound(1));
            net.connect(&id("n0"), &id(other));
            net.settle();
            net.cut(&id("n0"), &id(other));
        }
        net.write("n0", "", name("n0"), bound(1));
        let (joiner, member) = (id("n1"), id("n0"));
        net.connect(&joiner, &member);
        net.handle(&joiner, Input::SyncWith { peer: member.clone() });
        while net.synced.is_empty() {
            assert!(net.deliver());
        }
        assert_eq!(net.synced, [(joiner.clone(), member)]);
        for other in names {
            assert_eq!(net.visible_entries(&joiner, "", &id(other)).len(), usize::from(other != "n1"), "of {other}");
        }
    }
}

/// The sync waits for nodes that are not members yet, until they join or for some intervals. It does not wait for dead
/// nodes.
#[test]
fn sync_waits_some_intervals_for_nodes_to_become_members() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    let (late, dead, never) = (id("late"), id("dead"), id("never"));
    harness.connect(&peer);
    harness.live(&dead);
    harness.handle(Input::Dead { node: dead.clone() });
    let me = summary(&id("me"), 0, 0);
    assert_eq!(harness.handle(Input::SyncWith { peer: peer.clone() }), [send(&peer, vector(vec![me.clone()], true))]);
    let first = [entry(1, "a", bound(1))];
    let digest = digest_of(&first);
    let logs =
        vec![summary(&dead, 1, digest), summary(&late, 1, digest), summary(&never, 1, digest), summary(&peer, 0, 0)];
    assert_eq!(harness.receive(&peer, vector(logs.clone(), false)), []);
    let outputs = harness.handle(Input::Live { node: late.clone() });
    assert_eq!(outputs, [send(&peer, log_request(&late, 0))]);
    let outputs = harness.receive(&peer, relayed(snapshot(1, Some(digest), first.to_vec()), &late));
    assert!(!outputs.contains(&Output::Synced { peer: peer.clone() }));
    let again = vector(vec![summary(&late, 1, digest), me], true);
    for retry in 1..=peer::PATIENT_RETRIES {
        assert!(harness.tick().contains(&send(&peer, again.clone())));
        let synced = (retry == peer::PATIENT_RETRIES).then(|| Output::Synced { peer: peer.clone() });
        assert_eq!(harness.receive(&peer, vector(logs.clone(), false)), Vec::from_iter(synced));
    }

    harness.handle(Input::SyncWith { peer: peer.clone() });
    assert_eq!(harness.handle(Input::SessionDown { peer: peer.clone() }), []);
    assert_eq!(harness.handle(Input::SyncWith { peer }), [], "there is no session");
}

/// A response to an earlier request does not complete the sync.
#[test]
fn response_to_earlier_request_does_not_complete_sync() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.connect(&peer);
    harness.receive(&peer, Frame::Digest { scope: text(""), digest: 7 });
    harness.handle(Input::SyncWith { peer: peer.clone() });
    let response = || vector(vec![summary(&peer, 0, 0)], false);
    assert_eq!(harness.receive(&peer, response()), []);
    assert_eq!(harness.receive(&peer, response()), [Output::Synced { peer }]);
}

/// A node that is alone in a scope dials a member of it. So does a node that has never received the log of a member.
/// Otherwise two groups of nodes could stay separate.
#[test]
fn node_without_peers_in_its_scope_dials_a_member() {
    let scopes = |scopes: &[&str]| scopes.iter().copied().map(Text::from).collect::<Vec<_>>();
    let all = scopes(&["", "x"]);
    let ids = [(id("a"), all.clone()), (id("b"), scopes(&[""])), (id("c"), all)];
    let mut net = Net::with(&ids, LIMITS, 1);
    net.write("c", "", EntryKey::Arbiter { scope: text("x") }, EntryState::Arbiter);
    net.write("c", "x", name("n"), bound(1));
    net.connect_all(&[("a", "b"), ("b", "c")]);
    net.run(INTERVAL * 4);
    assert!(net.dialled.contains(&(id("a"), id("c").name().clone())));
    assert!(net.dialled.iter().all(|(at, _)| *at == id("a")), "{:?}", net.dialled);
    net.connect_all(&[("a", "c")]);
    net.dialled.clear();
    net.run(INTERVAL * 4);
    net.assert_converged("x");
    assert_eq!(net.dialled, []);
}

/// The digest of a scope is kept as a sum, which must follow each change of a replica and of its owner.
#[test]
fn digest_counts_only_nonempty_logs_of_live_owners() {
    let mut harness = Harness::new();
    let digest = |harness: &Harness| harness.node.digest(&text(""));
    let owner = id("owner");
    harness.connect(&owner);
    let first = [entry(1, "a", bound(1))];
    harness.receive(&owner, snapshot(1, Some(digest_of(&first)), first.to_vec()));
    let complete = digest(&harness);
    assert_ne!(complete, 0);
    harness.handle(Input::Dead { node: owner.clone() });
    assert_eq!(digest(&harness), 0);
    harness.live(&owner);
    assert_eq!(digest(&harness), complete);

    harness.receive(&owner, delta(1, 2, Some(0), vec![entry(2, "a", gone())]));
    let released = digest(&harness);
    harness.node.owners.reset_progress(&owner, "");
    assert!(![0, complete, released].contains(&digest(&harness)));
    harness.node.owners.trim_tombstones(&Limits { max_tombstones: 0, ..LIMITS });
    assert_eq!(digest(&harness), 0, "the log is empty");

    harness.receive(&owner, snapshot(1, Some(digest_of(&first)), first.to_vec()));
    assert_eq!(digest(&harness), complete);
    harness.handle(Input::GenerationEnded { node: owner });
    assert_eq!(digest(&harness), 0);
}

#[test]
fn one_of_the_members_of_a_scope_that_know_only_each_other_dials_the_hub() {
    let (members, hub, scope) = (["a", "b", "c", "d", "e"].map(id), id("hub"), text("eu"));
    let dials_hub = |member: &&NodeId| {
        let mut node = Replication::new((*member).clone(), &[text(""), scope.clone()], LIMITS, 1, Instant::now());
        node.set_neighbours(vec![id("outside")]);
        node.set_hub(&scope, Some(hub.clone()));
        node.connect_hub(&scope, &members.iter().filter(|peer| peer != member).cloned().collect::<Vec<_>>());
        std::iter::from_fn(|| node.poll_output()).any(|output| output == Output::Dial { peer: hub.name().clone() })
    };
    assert_eq!(members.iter().filter(dials_hub).count(), 1);
}
