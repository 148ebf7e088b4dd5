//! Replication in a session with the owner: snapshots, deltas, tombstones and flow control.

use super::*;

/// When a session starts, both nodes report their versions. Each sends the missing entries, and later ones as they are
/// written.
#[test]
fn peer_receives_snapshot_and_then_changes() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.write("a", bound(1));
    harness.live(&peer);
    let outputs = harness.handle(up(&peer));
    assert_eq!(outputs, [send(&peer, status(0, 0))]);
    assert_eq!(harness.handle(Input::Connected { peer: peer.clone() }), [], "the peer has not reported its versions");

    let own = [entry(1, "a", bound(1))];
    let outputs = harness.receive(&peer, status(0, 0));
    assert_eq!(outputs, [send(&peer, snapshot(1, Some(digest_of(&own)), own.to_vec()))]);
    let acknowledged = Output::Acknowledged { peer: peer.clone(), scope: text(""), version: 1 };
    assert_eq!(harness.receive(&peer, ack(1)), [acknowledged]);
    assert_eq!(harness.node.acknowledged(&peer, ""), 1);

    let outputs = harness.write("b", bound(2));
    let digest = digest_of(&[entry(1, "a", bound(1)), entry(2, "b", bound(2))]);
    let sent = send(&peer, delta(1, 2, Some(digest), vec![entry(2, "b", bound(2))]));
    assert_eq!(outputs, [changed(&id("me"), "b", 2, Some(bound(2)), ChangeCause::Written), sent]);
}

/// Entries that existed before the session are reported as `Synced`, and later ones as `Written`, even if the log was
/// empty before.
#[test]
fn entries_from_before_the_session_are_reported_as_synced() {
    let (mut harness, old, new) = (Harness::new(), id("old"), id("new"));
    harness.connect(&old);
    let first = [entry(4, "a", bound(1))];
    let outputs = harness.receive(&old, snapshot(4, Some(digest_of(&first)), first.to_vec()));
    assert_eq!(outputs, [changed(&old, "a", 4, Some(bound(1)), ChangeCause::Synced), send(&old, ack(4))]);
    let digest = digest_of(&[entry(5, "a", bound(2))]);
    let outputs = harness.receive(&old, delta(4, 5, Some(digest), vec![entry(5, "a", bound(2))]));
    assert_eq!(outputs, [changed(&old, "a", 5, Some(bound(2)), ChangeCause::Written), send(&old, ack(5))]);

    harness.connect(&new);
    assert_eq!(harness.receive(&new, delta(0, 0, Some(0), vec![])), [send(&new, ack(0))]);
    let first = [entry(1, "b", bound(1))];
    let outputs = harness.receive(&new, delta(0, 1, Some(digest_of(&first)), first.to_vec()));
    assert_eq!(outputs, [changed(&new, "b", 1, Some(bound(1)), ChangeCause::Written), send(&new, ack(1))]);

    // Entries that were written between two sessions are reported as `Synced`.
    harness.handle(Input::SessionDown { peer: new.clone() });
    harness.connect(&new);
    let outputs = harness.receive(&new, delta(1, 2, Some(0), vec![entry(2, "b", gone())]));
    assert_eq!(outputs[0], changed(&new, "b", 2, Some(gone()), ChangeCause::Synced));
}

/// A peer with an up-to-date replica receives only the confirmation. A peer with a different one receives the complete
/// log.
#[test]
fn new_session_transfers_only_missing_entries() {
    let own = [entry(1, "a", bound(1)), entry(2, "b", bound(2))];
    let (all, first) = (digest_of(&own), digest_of(&own[..1]));
    let second = vec![own[1].clone()];
    let cases = [
        (2, all, delta(2, 2, Some(all), vec![])),
        (1, first, delta(1, 2, Some(all), second)),
        (2, all ^ 1, snapshot(2, Some(all), own.to_vec())),
        (3, all, snapshot(2, Some(all), own.to_vec())),
        (0, 0, snapshot(2, Some(all), own.to_vec())),
    ];
    for (version, digest, expected) in cases {
        let (mut harness, peer) = (Harness::new(), id("peer"));
        harness.write("a", bound(1));
        harness.write("b", bound(2));
        harness.live(&peer);
        harness.handle(up(&peer));
        harness.handle(Input::Connected { peer: peer.clone() });
        let outputs = harness.receive(&peer, status(version, digest));
        assert_eq!(outputs.last(), Some(&send(&peer, expected)), "after version {version}");
    }
}

/// The oldest tombstones are dropped. A peer that has received all of them gets the changes, and any other peer gets
/// the complete log.
#[test]
fn peer_below_the_oldest_version_receives_a_snapshot() {
    for (version, is_reset) in [(3, false), (2, true)] {
        let mut harness = Harness::with(Limits { max_tombstones: 1, ..LIMITS }, &[""]);
        harness.write("a", bound(1));
        harness.write("b", bound(1));
        harness.write("a", gone());
        harness.write("b", gone());
        harness.write("c", bound(1));
        let peer = id("peer");
        harness.live(&peer);
        harness.handle(up(&peer));
        harness.handle(Input::Connected { peer: peer.clone() });
        let outputs = harness.receive(&peer, status(version, 0));
        let live = entry(5, "c", bound(1));
        let digest = Some(digest_of(std::slice::from_ref(&live)));
        let expected = if is_reset {
            snapshot(5, digest, vec![live])
        } else {
            delta(3, 5, digest, vec![entry(4, "b", gone()), live])
        };
        assert_eq!(outputs.last(), Some(&send(&peer, expected)), "after version {version}");
    }
}

/// Entries that are missing in a snapshot are removed when the snapshot is complete, and not before.
#[test]
fn snapshot_removes_entries_only_when_complete() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.connect(&peer);
    let old = [entry(1, "a", bound(1)), entry(2, "b", bound(1)), entry(3, "c", bound(1))];
    harness.receive(&peer, snapshot(3, Some(digest_of(&old)), old.to_vec()));

    // An interrupted snapshot removes nothing, and the next session continues from the last complete state.
    harness.receive(&peer, snapshot(3, None, vec![entry(3, "c", bound(1))]));
    assert_eq!(harness.names(&peer), ["a", "b", "c"]);
    harness.handle(Input::SessionDown { peer: peer.clone() });
    let outputs = harness.handle(up(&peer));
    assert_eq!(outputs, [send(&peer, status(3, digest_of(&old)))]);

    harness.handle(Input::Connected { peer: peer.clone() });
    harness.receive(&peer, status(0, 0));
    let new = [entry(3, "c", bound(1)), entry(7, "a", bound(2)), entry(9, "d", bound(1))];
    let outputs = harness.receive(&peer, snapshot(7, None, new[..2].to_vec()));
    assert_eq!(outputs, [changed(&peer, "a", 7, Some(bound(2)), ChangeCause::Synced), send(&peer, ack(3))]);
    let outputs = harness.receive(&peer, delta(7, 9, Some(digest_of(&new)), new[2..].to_vec()));
    let changes = [
        changed(&peer, "d", 9, Some(bound(1)), ChangeCause::Synced),
        changed(&peer, "b", 9, None, ChangeCause::Synced),
        send(&peer, ack(9)),
    ];
    assert_eq!(outputs, changes);
    assert_eq!(harness.names(&peer), ["a", "c", "d"]);
}

/// A snapshot that is sent while the log changes leads to the latest state.
#[test]
fn log_changes_during_snapshot_reach_the_peer() {
    for seed in 0..20 {
        let limits = Limits { window: 2000, max_tombstones: 3, ..LIMITS };
        let mut net = Net::new(&["a", "b"], limits, seed);
        (0..100).for_each(|n| net.write("a", "", name(&format!("n{n}")), bound(n)));
        net.connect_all(&[("a", "b")]);
        for n in 0..40 {
            net.deliver();
            net.write("a", "", name(&format!("n{}", n * 2)), if n % 3 == 0 { bound(1000) } else { gone() });
        }
        net.run(Duration::ZERO);
        net.assert_converged("");
        assert_eq!(net.violations, []);
    }
}

/// The bytes in flight to an unresponsive peer stay within the window. Each ack makes room for more.
#[test]
fn window_limits_bytes_in_flight() {
    let limits = Limits { window: 100 * 1024, ..LIMITS };
    let (mut harness, peer) = (Harness::with(limits, &[""]), id("peer"));
    for n in 0..10_000 {
        harness.write(&format!("name-{n}"), bound(n));
    }
    let mut frames: VecDeque<_> = harness.connect(&peer).into();
    let mut received = 0;
    let mut acks = 0;
    while let Some(Output::Send { frame, .. }) = frames.pop_front() {
        let state = &harness.node.peers[&peer];
        assert!(state.in_flight_bytes() <= limits.window && state.in_flight_bytes() > 0);
        assert!(size(&frame) <= 49 * 1024);
        let Frame::Entries(Entries { entries, upto, .. }) = frame else { panic!("{frame:?}") };
        received += entries.len();
        acks += 1;
        let outputs = harness.receive(&peer, ack(upto));
        frames.extend(outputs.into_iter().filter(|output| matches!(output, Output::Send { .. })));
    }
    assert_eq!(received, 10_000);
    assert!(acks > 5, "{acks} frames");
    assert_eq!(harness.node.peers[&peer].in_flight_bytes(), 0);

    // With a window that is smaller than an entry, entries are sent one at a time.
    let mut net = Net::new(&["a", "b"], Limits { window: 1, ..LIMITS }, 1);
    (0..50).for_each(|n| net.write("a", "", name(&format!("n{n}")), bound(n)));
    net.connect_all(&[("a", "b")]);
    net.settle();
    net.assert_converged("");
}

/// Entries are sent only while the peer is connected. After a reconnect, sending continues where it stopped.
#[test]
fn entries_are_sent_only_while_peer_is_connected() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    harness.connect(&peer);
    harness.receive(&peer, ack(0));
    harness.handle(Input::Disconnected { peer: peer.clone() });
    assert_eq!(harness.write("a", bound(1)), [changed(&id("me"), "a", 1, Some(bound(1)), ChangeCause::Written)]);
    harness.write("b", bound(1));
    let both = [entry(1, "a", bound(1)), entry(2, "b", bound(1))];
    let outputs = harness.handle(Input::Connected { peer: peer.clone() });
    assert_eq!(outputs, [send(&peer, delta(0, 2, Some(digest_of(&both)), both.to_vec()))]);
}

/// The entries of a dead node are hidden. They are visible again when it returns, without another transfer.
#[test]
fn entries_of_a_returning_node_reappear_without_transfer() {
    let mut net = Net::new(&["a", "b"], LIMITS, 1);
    (0..100).for_each(|n| net.write("a", "", name(&format!("n{n}")), bound(n)));
    net.connect_all(&[("a", "b")]);
    net.settle();
    net.assert_converged("");

    net.cut(&id("a"), &id("b"));
    net.changes.clear();
    net.handle(&id("b"), Input::Dead { node: id("a") });
    assert_eq!(net.visible_entries(&id("b"), "", &id("a")).len(), 0);
    assert_eq!(net.changes.iter().filter(|(_, change)| change.cause == ChangeCause::Died).count(), 100);

    (net.bytes, net.entries) = (0, 0);
    net.changes.clear();
    net.connect_all(&[("a", "b")]);
    net.settle();
    net.handle(&id("b"), Input::Live { node: id("a") });
    net.settle();
    net.assert_converged("");
    assert_eq!(net.changes.iter().filter(|(_, change)| change.cause == ChangeCause::Synced).count(), 100);
    assert_eq!(net.entries, 0);
    assert!(net.bytes < 300, "{} bytes", net.bytes);
}

/// The entries of a node that is not a member yet are kept, and become visible when it joins.
#[test]
fn entries_received_before_join_appear_when_node_joins() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    let first = [entry(1, "a", bound(1))];
    harness.handle(up(&peer));
    harness.handle(Input::Connected { peer: peer.clone() });
    harness.receive(&peer, status(0, 0));
    let outputs = harness.receive(&peer, snapshot(1, Some(digest_of(&first)), first.to_vec()));
    assert_eq!(outputs, [send(&peer, ack(1))]);
    assert_eq!(harness.names(&peer), [""; 0]);
    let outputs = harness.handle(Input::Live { node: peer.clone() });
    assert_eq!(outputs, [changed(&peer, "a", 1, Some(bound(1)), ChangeCause::Synced)]);
    assert_eq!(harness.handle(Input::Live { node: peer.clone() }), [], "the node was already live");

    // If the node never becomes a member, its entries are removed when its session ends.
    let never = id("never");
    harness.handle(up(&never));
    harness.receive(&never, status(0, 0));
    harness.receive(&never, snapshot(1, Some(digest_of(&first)), first.to_vec()));
    assert_eq!(harness.node.owners.size, 2);
    harness.handle(Input::SessionDown { peer: never });
    assert_eq!(harness.node.owners.size, 1);
}

/// The end of a generation removes its entries. The next generation starts with an empty log.
#[test]
fn entries_are_removed_when_their_generation_ends() {
    let (mut harness, old, new) = (Harness::new(), node_id("peer", 1), node_id("peer", 2));
    harness.connect(&old);
    let first = [entry(9, "a", bound(1))];
    harness.receive(&old, snapshot(9, Some(digest_of(&first)), first.to_vec()));
    harness.handle(Input::SessionDown { peer: old.clone() });
    let outputs = harness.handle(Input::GenerationEnded { node: old.clone() });
    assert_eq!(outputs, [changed(&old, "a", 9, None, ChangeCause::Left)]);
    assert_eq!(harness.names(&old), [""; 0]);
    assert_eq!(harness.node.owners.size, 0);

    harness.live(&new);
    assert_eq!(harness.handle(up(&new))[..], [send(&new, status(0, 0))]);

    // The removal of hidden entries is not reported again.
    harness.handle(Input::Connected { peer: new.clone() });
    harness.receive(&new, status(0, 0));
    harness.receive(&new, snapshot(9, Some(digest_of(&first)), first.to_vec()));
    let outputs = harness.handle(Input::Dead { node: new.clone() });
    assert_eq!(outputs, [changed(&new, "a", 9, None, ChangeCause::Died)]);
    assert_eq!(harness.handle(Input::GenerationEnded { node: new }), []);
}

/// Each scope has its own logs, which are sent only to nodes in that scope.
#[test]
fn logs_are_replicated_only_within_their_scope() {
    let scopes = |scopes: &[&str]| scopes.iter().copied().map(Text::from).collect::<Vec<_>>();
    let ids = [(id("a"), scopes(&["", "x"])), (id("b"), scopes(&["", "x", "y"])), (id("c"), scopes(&["", "y"]))];
    let mut net = Net::with(&ids, LIMITS, 1);
    net.connect_all(&[("a", "b"), ("b", "c"), ("a", "c")]);
    net.settle();
    net.write("a", "x", name("n"), bound(1));
    net.write("b", "y", name("n"), bound(2));
    net.write("c", "", name("n"), bound(3));
    net.run(INTERVAL * 3);
    ["", "x", "y"].into_iter().for_each(|scope| net.assert_converged(scope));
    assert_eq!(net.node("c").owners("y").collect::<Vec<_>>(), [&id("b")]);
    assert_eq!(net.node("a").shares_scope(&id("c"), "x"), Some(false));
    assert_eq!(net.node("a").shares_scope(&id("b"), "x"), Some(true));
    assert_eq!(net.node("a").shares_scope(&id("d"), "x"), None);
    assert!(!net.node("a").is_in_scope("y"));
    assert_eq!(net.violations, []);
}
