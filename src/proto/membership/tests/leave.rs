//! Departures from a large cluster.

use super::*;

/// Creates a cluster of `size` members, in which this node is connected to `p0` and the next ones.
fn cluster(size: usize, peers: usize, behaviour: Behaviour) -> Fixture {
    let names: Vec<_> = (0..size - 1).map(|number| format!("p{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let mut fixture = Fixture::connected_to(&names[..peers]);
    fixture.receive_member_info("p0", &names[peers..]);
    names[..peers].iter().for_each(|name| fixture.set_behaviour(name, behaviour));
    fixture.clear_pending();
    fixture
}

fn is_done(fixture: &Fixture) -> bool {
    fixture.outputs.iter().any(|(_, output)| matches!(output, Output::LeaveSent))
}

fn let_leave(fixture: &mut Fixture, peers: std::ops::Range<usize>) {
    peers.for_each(|number| fixture.disconnect(&format!("p{number}"), DisconnectKind::Left));
}

#[test]
fn node_waits_for_acks_only_if_the_cluster_was_large_within_30_seconds() {
    for (size, since, waits) in [(32, 0, false), (33, 0, true), (33, 29, true), (33, 30, false)] {
        let mut fixture = cluster(size, 8, Behaviour::Unresponsive);
        let_leave(&mut fixture, 0..1);
        fixture.run(secs(since));
        fixture.handle(Input::Leave);
        assert_eq!(is_done(&fixture), !waits, "{size} members, {since} s");
    }
}

#[test]
fn leaving_node_dials_only_if_fewer_than_eight_peers_stay() {
    for peers in [7, 8] {
        let mut fixture = cluster(50, peers, Behaviour::Healthy);
        fixture.handle(Input::Leave);
        assert_eq!((fixture.dials().len(), is_done(&fixture)), (8 - peers, peers == 8));
    }
}

#[test]
fn node_whose_peers_leave_too_notifies_the_other_members() {
    let mut fixture = cluster(50, 10, Behaviour::Unresponsive);
    fixture.handle(Input::Leave);
    let_leave(&mut fixture, 0..10);
    let dials = fixture.dials();
    assert_eq!(dials.len(), 39);
    fixture.connect(&id("p20"));
    let sent = fixture.sent_to("p20");
    assert!(sent[..10].contains(&left("p3", 0)) && sent[10] == left("m", 0), "{sent:?}");
    assert!(!is_done(&fixture));
    dials.into_iter().for_each(|peer| fixture.handle(Input::DialFailed { peer }));
    assert!(is_done(&fixture));
}

#[test]
fn departure_without_responses_is_limited_in_time_and_dials() {
    let mut fixture = cluster(400, 10, Behaviour::Unresponsive);
    fixture.handle(Input::Leave);
    for (time, dials) in [(199, 0), (1, 64), (599, 128)] {
        fixture.run(millis(time));
        assert_eq!((fixture.dials().len(), is_done(&fixture)), (dials, false));
    }
    fixture.run(millis(1));
    assert!(is_done(&fixture));
}

#[test]
fn at_most_128_departures_are_handed_over() {
    for departures in [127, 128, 129] {
        let mut fixture = cluster(150, 140, Behaviour::Healthy);
        let_leave(&mut fixture, 0..departures);
        fixture.clear_pending();
        fixture.handle(Input::Leave);
        assert_eq!(fixture.sent_to("p139").iter().position(|frame| *frame == left("m", 0)), Some(departures.min(128)));
    }
}

#[test]
fn node_with_fewer_than_two_remaining_peers_searches_once() {
    let mut fixture = cluster(50, 3, Behaviour::Healthy);
    for (peer, dials) in [(0, 0), (1, 46), (2, 0)] {
        let_leave(&mut fixture, peer..peer + 1);
        assert_eq!(fixture.dials().len(), dials);
    }
}
