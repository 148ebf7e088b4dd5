//! Peers that need many intervals for a transfer, and peers that drop requests.

use super::*;

fn requests(outputs: Vec<Output>) -> Vec<Output> {
    let is_request = |output: &Output| matches!(output, Output::Send { frame: Frame::LogRequest { .. }, .. });
    outputs.into_iter().filter(is_request).collect()
}

/// A node that has requested three entries of `owner` from `relay`.
fn fetching() -> (Harness, NodeId, NodeId) {
    let (mut harness, owner, relay) = (Harness::new(), id("owner"), id("relay"));
    harness.live(&owner);
    harness.connect(&relay);
    assert_eq!(requests(harness.receive(&relay, offer(&relay))), [send(&relay, log_request(&owner, 0))]);
    (harness, owner, relay)
}

fn entries() -> [Entry; 3] {
    [entry(1, "a", bound(1)), entry(2, "b", bound(2)), entry(3, "c", bound(3))]
}

fn offer(from: &NodeId) -> Frame {
    vector(vec![summary(&id("owner"), 3, digest_of(&entries())), summary(from, 0, 0)], false)
}

#[test]
fn late_entries_are_applied_and_not_requested_again() {
    let (mut harness, owner, relay) = fetching();
    let [a, b, c] = entries();
    let last = delta(2, 3, Some(digest_of(&entries())), vec![c]);
    for frame in [snapshot(1, None, vec![a]), delta(1, 2, None, vec![b]), last] {
        (0..20).for_each(|_| assert_eq!(requests(harness.tick()), []));
        assert_eq!(requests(harness.receive(&relay, relayed(frame, &owner))), []);
        assert_eq!(requests(harness.receive(&relay, offer(&relay))), []);
    }
    assert_eq!(harness.names(&owner), ["a", "b", "c"]);
}

#[test]
fn dropped_request_is_repeated_after_a_comparison() {
    let (mut harness, owner, relay) = fetching();
    harness.tick();
    harness.tick();
    assert_eq!(requests(harness.receive(&relay, offer(&relay))), [], "other peers get their turn first");
    assert_eq!(requests(harness.receive(&relay, offer(&relay))), [send(&relay, log_request(&owner, 0))]);
}

#[test]
fn other_peer_takes_over_from_silent_one() {
    let ((mut harness, owner, relay), other) = (fetching(), id("other"));
    harness.connect(&other);
    harness.tick();
    assert_eq!(requests(harness.receive(&other, offer(&other))), []);
    harness.tick();
    let (skip_rest, request) = (send(&relay, log_request(&owner, 3)), send(&other, log_request(&owner, 0)));
    assert_eq!(requests(harness.receive(&other, offer(&other))), [skip_rest, request]);
}

/// A node on a slow path can declare a live owner dead.
#[test]
fn relayed_log_is_completed_and_kept_if_its_owner_returns_soon() {
    for (rounds, kept) in [(replica::RELAYED_RETENTION - 1, 3), (replica::RELAYED_RETENTION, 0)] {
        let (mut harness, owner, relay) = fetching();
        let [first, rest @ ..] = entries();
        harness.receive(&relay, relayed(snapshot(1, None, vec![first]), &owner));
        harness.handle(Input::Dead { node: owner.clone() });
        let outputs = harness.receive(&relay, relayed(delta(1, 3, Some(digest_of(&entries())), rest.into()), &owner));
        assert!(!outputs.iter().any(|output| matches!(output, Output::Changed(_))), "{outputs:?}");
        for _ in 0..rounds {
            harness.tick();
        }
        harness.live(&owner);
        assert_eq!(harness.names(&owner).len(), kept);
    }
}

#[test]
fn sync_awaits_the_log_of_a_dead_owner_only_while_its_relay_offers_it() {
    let (mut harness, owner, relay) = fetching();
    let synced = Output::Synced { peer: relay.clone() };
    harness.handle(Input::SyncWith { peer: relay.clone() });
    harness.receive(&relay, offer(&relay));
    harness.receive(&relay, relayed(snapshot(1, None, entries()[..1].to_vec()), &owner));
    assert!(!harness.handle(Input::Dead { node: owner }).contains(&synced));
    harness.tick();
    harness.tick();
    // The second round has sent two requests: for the quiet transfer, and for the sync.
    let without_owner = || vector(vec![summary(&relay, 0, 0)], false);
    harness.receive(&relay, without_owner());
    assert!(harness.receive(&relay, without_owner()).contains(&synced));
}

/// Version 2 is not in the snapshot, so it may be the tombstone of version 1.
#[test]
fn relay_with_a_snapshot_continues_a_transfer_unless_it_may_lack_a_tombstone() {
    let log = [entry(3, "c", bound(3)), entry(4, "d", bound(4)), entry(5, "e", bound(5))];
    let digest = Some(digest_of(&log));
    for (since, expected) in [
        (1, snapshot(5, digest, log.to_vec())),
        (2, delta(2, 5, digest, log.to_vec())),
        (4, delta(4, 5, digest, log[2..].to_vec())),
    ] {
        let mut harness = Harness::new();
        let [owner, joiner] = ["owner", "joiner"].map(id);
        harness.connect(&owner);
        harness.connect(&joiner);
        harness.receive(&owner, snapshot(4, None, log[..2].to_vec()));
        harness.receive(&owner, delta(4, 5, digest, log[2..].to_vec()));
        assert_eq!(harness.receive(&joiner, log_request(&owner, since)), [send(&joiner, relayed(expected, &owner))]);
    }
}

#[test]
fn owner_continues_the_snapshot_that_a_relay_has_begun() {
    let (mut harness, owner, relay) = fetching();
    let [a, b, _] = entries();
    harness.receive(&relay, relayed(snapshot(1, None, vec![a.clone()]), &owner));
    assert_eq!(harness.handle(up(&owner)), [send(&owner, status(1, digest_of(&[a])))]);
    harness.handle(Input::Connected { peer: owner.clone() });
    harness.receive(&owner, status(0, 0));
    let outputs = harness.receive(&relay, relayed(delta(1, 2, None, vec![b]), &owner));
    assert_eq!(requests(outputs), [send(&relay, log_request(&owner, 3))]);
}

#[test]
fn sync_keeps_the_relay_of_a_long_log_when_its_owner_connects() {
    for relay_fails in [false, true] {
        let (mut harness, relay, owner) = (Harness::new(), id("relay"), id("owner"));
        harness.connect(&relay);
        harness.live(&owner);
        harness.handle(Input::SyncWith { peer: relay.clone() });
        harness.receive(&relay, offer(&relay));
        let [first, rest @ ..] = entries();
        harness.receive(&relay, relayed(snapshot(1, None, vec![first.clone()]), &owner));
        let mut outputs = harness.handle(up(&owner));
        outputs.extend(harness.handle(Input::Connected { peer: owner.clone() }));
        outputs.extend(harness.receive(&owner, status(0, 0)));
        assert_eq!(outputs, []);
        let digest = digest_of(&entries());
        let (outputs, expected) = if relay_fails {
            (harness.handle(Input::SessionDown { peer: relay }), status(1, digest_of(&[first])))
        } else {
            (harness.receive(&relay, relayed(delta(1, 3, Some(digest), rest.into()), &owner)), status(3, digest))
        };
        let to_owner = outputs.into_iter().find(|output| matches!(output, Output::Send { to, .. } if *to == owner));
        assert_eq!(to_owner, Some(send(&owner, expected)));
    }
}

/// An announcement is not repeated, and comparisons are rare.
#[test]
fn version_that_is_announced_during_a_request_is_fetched_afterwards() {
    let (mut harness, owner, relay) = fetching();
    let other = id("other");
    harness.connect(&other);
    let announcement = Frame::Announcement { scope: text(""), logs: vec![summary(&owner, 4, 7)] };
    assert_eq!(requests(harness.receive(&other, announcement)), []);
    let outputs = harness.receive(&relay, relayed(snapshot(3, Some(digest_of(&entries())), entries().into()), &owner));
    assert_eq!(requests(outputs), [send(&other, log_request(&owner, 3))]);
}

/// The owner writes faster than its entries arrive.
#[test]
fn sync_does_not_chase_later_writes() {
    let (mut harness, owner, peer) = (Harness::new(), id("owner"), id("peer"));
    harness.connect(&owner);
    harness.connect(&peer);
    harness.handle(Input::SyncWith { peer: peer.clone() });
    let response = |version| vector(vec![summary(&owner, version, 7), summary(&peer, 0, 0)], false);
    harness.receive(&peer, response(1));
    harness.tick();
    harness.receive(&peer, response(3));
    let [a, ..] = entries();
    let outputs = harness.receive(&owner, snapshot(1, Some(digest_of(std::slice::from_ref(&a))), vec![a]));
    assert!(outputs.contains(&Output::Synced { peer: peer.clone() }), "{outputs:?}");
}

/// The replica of the peer has a forged version, which it acknowledges until the snapshot is complete.
#[test]
fn repair_that_takes_many_intervals_is_not_started_again() {
    let (mut harness, peer) = (Harness::new(), id("peer"));
    (0..900).for_each(|n| _ = harness.write(&format!("name-{n}"), large(n)));
    let mut frames: VecDeque<_> = harness.connect(&peer).into();
    let mut received = 0;
    while let Some(output) = frames.pop_front() {
        let Output::Send { frame: Frame::Entries(Entries { entries, digest, .. }), .. } = output else { continue };
        received += entries.len();
        assert!(received <= 900);
        harness.now += INTERVAL;
        frames.extend(harness.receive(&peer, ack(if digest.is_some() { 900 } else { 5000 })));
    }
    assert_eq!(received, 900);
}

#[test]
fn dropped_request_is_noticed_while_the_peer_relays_another_log() {
    let ((mut harness, owner, relay), busy) = (fetching(), id("busy"));
    harness.live(&busy);
    let mut written = Vec::new();
    let mut repeated = Vec::new();
    for version in 1..=4 {
        harness.tick();
        written.push(entry(version, &format!("n{version}"), bound(version)));
        let logs = vec![summary(&busy, version, digest_of(&written)), summary(&owner, 3, 7), summary(&relay, 0, 0)];
        repeated.extend(requests(harness.receive(&relay, vector(logs, false))));
        let frame = delta(version - 1, version, Some(digest_of(&written)), written[written.len() - 1..].to_vec());
        harness.receive(&relay, relayed(frame, &busy));
    }
    assert!(repeated.contains(&send(&relay, log_request(&owner, 0))), "{repeated:?}");
}

#[test]
fn owner_that_never_ends_its_log_delays_a_sync_only_for_some_intervals() {
    let (mut harness, owner, peer) = (Harness::new(), id("owner"), id("peer"));
    harness.connect(&owner);
    harness.connect(&peer);
    harness.handle(Input::SyncWith { peer: peer.clone() });
    for retry in 0..=peer::PATIENT_RETRIES {
        harness.receive(&owner, snapshot(3, None, entries().to_vec()));
        let is_synced = harness.receive(&peer, offer(&peer)).contains(&Output::Synced { peer: peer.clone() });
        assert_eq!(is_synced, retry == peer::PATIENT_RETRIES);
        harness.tick();
    }
}

#[test]
fn sync_does_not_end_while_the_cluster_exceeds_the_membership_list() {
    let (mut harness, peer) = (Harness::with(Limits { max_members: 2, ..LIMITS }, &[""]), id("peer"));
    harness.connect(&peer);
    harness.handle(Input::SyncWith { peer: peer.clone() });
    for _ in 0..20 {
        assert_eq!(harness.receive(&peer, offer(&peer)), []);
        assert!(harness.node.is_cluster_too_large());
        harness.tick();
    }
    assert_eq!(harness.receive(&peer, vector(vec![summary(&peer, 0, 0)], false)), [Output::Synced { peer }]);
}

#[test]
fn relayed_snapshot_that_starts_again_removes_its_earlier_entries() {
    let (mut harness, owner, relay) = fetching();
    let (d, e) = (entry(4, "d", bound(4)), entry(6, "e", bound(6)));
    harness.receive(&relay, relayed(snapshot(4, None, vec![d]), &owner));
    harness.receive(&relay, relayed(snapshot(6, Some(digest_of(std::slice::from_ref(&e))), vec![e]), &owner));
    assert_eq!(harness.names(&owner), ["e"]);
}
