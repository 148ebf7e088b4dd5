//! Publications of applications.

use super::*;

fn publication(origin: &str, number: u64) -> SwimFrame {
    SwimFrame::Publication { origin: short(origin), number, topic: "t".into(), body: number.to_string().into() }
}

fn publish(fixture: &mut Fixture, body: &str) {
    fixture.handle(Input::Publish { topic: "t".into(), body: Bytes::copy_from_slice(body.as_bytes()).into() });
}

/// Returns the delivered publications by origin.
fn delivered(fixture: &mut Fixture) -> Vec<(NodeId, Bytes)> {
    let outputs = std::mem::take(&mut fixture.outputs).into_iter();
    outputs
        .filter_map(|(_, output)| {
            if let Output::Publication { from, body, .. } = output { Some((from, body.envelope)) } else { None }
        })
        .collect()
}

/// Each publication is delivered once, independent of duplicates, order and sender.
#[test]
fn each_publication_is_delivered_once() {
    let mut fixture = Fixture::connected_to(&["a", "b"]);
    for number in [3, 1, 3, 2, 1, 66, 65, 2, 66] {
        for reporter in ["a", "b"] {
            fixture.receive(reporter, &[publication("a", number)]);
        }
    }
    let delivered: Vec<_> = delivered(&mut fixture)
        .into_iter()
        .map(|(from, body)| (from, String::from_utf8(body.to_vec()).unwrap()))
        .collect();
    assert_eq!(delivered, ["3", "1", "2", "66", "65"].map(|body| (id("a"), body.to_owned())));
}

/// The publisher also receives its own publication, exactly once. Without peers nothing is queued.
#[test]
fn publisher_receives_its_own_publication_once() {
    let mut fixture = Fixture::new();
    publish(&mut fixture, "alone");
    assert_eq!(delivered(&mut fixture), [(id("m"), Bytes::from("alone"))]);
    assert!(fixture.node.updates.is_empty());

    fixture.connect_all(&["a"]);
    publish(&mut fixture, "value");
    fixture.receive(
        "a",
        &[SwimFrame::Publication { origin: short("m"), number: 2, topic: "t".into(), body: "value".into() }],
    );
    assert_eq!(delivered(&mut fixture), [(id("m"), Bytes::from("value"))]);
}

#[test]
fn publication_reaches_all_members_once() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d", "e", "f"]);
    cluster.run(secs(5));
    for n in 0..20 {
        cluster.handle(&id("a"), Input::Publish { topic: "t".into(), body: n.to_string().into() });
        cluster.run(millis(50));
    }
    cluster.run(secs(5));
    let mut seen: Vec<_> =
        cluster.publications.iter().map(|(at, from, body)| (at.clone(), from.clone(), body.clone())).collect();
    seen.sort();
    seen.dedup();
    assert_eq!((cluster.publications.len(), seen.len()), (6 * 20, 6 * 20));
    assert!(seen.iter().all(|(_, from, _)| *from == id("a")));
}

/// A node's own publications may use a quarter of the queue, and publications of other nodes the rest. Publications
/// that do not fit are delivered but not forwarded.
#[test]
fn publication_queue_is_bounded() {
    let mut fixture = Fixture::connected_to(&["a"]);
    for n in 0..64 {
        assert!(fixture.node.has_room(), "{n}");
        fixture.node.handle(Input::Publish { topic: "t".into(), body: Bytes::new().into() }, fixture.now);
    }
    assert!(!fixture.node.has_room());
    publish(&mut fixture, "too many");
    assert_eq!((fixture.node.counters().publications_dropped, fixture.node.updates.own_publications()), (1, 64));
    fixture.outputs.clear();
    for number in 1..=1000 {
        fixture.receive("a", &[publication("a", number)]);
    }
    assert_eq!((delivered(&mut fixture).len(), fixture.node.updates.publications()), (1000, 256));
    assert_eq!(fixture.node.counters().publications_dropped, 1 + 1000 - 192);
    // Once they have been sent, there is room again.
    fixture.run(secs(60));
    assert_eq!((fixture.node.updates.publications(), fixture.node.has_room()), (0, true));
}

/// A publication of an unknown origin triggers a request for its member info. The next one is delivered.
#[test]
fn publication_of_unknown_origin_requests_member_info() {
    let mut fixture = Fixture::connected_to(&["a"]);
    fixture.receive("a", &[publication("x", 1)]);
    assert_eq!(fixture.sent(), [(id("a"), Transport::Datagram, SwimFrame::WhoIs(vec![short("x")]))]);
    assert_eq!(delivered(&mut fixture), []);
    fixture.receive_member_info("a", &["x"]);
    fixture.receive("a", &[publication("x", 1)]);
    assert_eq!(delivered(&mut fixture), [(id("x"), Bytes::from("1"))]);
}

/// Member updates are sent before publications, however many of these are queued.
#[test]
fn updates_are_sent_before_publications() {
    let mut fixture = Fixture::connected_to(&["a"]);
    for number in 1..=200 {
        fixture.receive(
            "a",
            &[SwimFrame::Publication { origin: short("a"), number, topic: "t".into(), body: vec![0; 1000].into() }],
        );
    }
    fixture.outputs.clear();
    fixture.receive("a", &[suspect("a", 0, "x"), SwimFrame::Ping { seq: 1, incarnation: 0 }]);
    let sent = fixture.sent();
    let ack = sent.iter().position(|(_, _, frame)| matches!(frame, SwimFrame::Ack { .. })).unwrap();
    assert!(!matches!(sent[ack + 1].2, SwimFrame::Publication { .. }), "{sent:?}");
}

/// A new generation of an origin starts its numbers again.
#[test]
fn restarted_node_publishes_again() {
    let mut fixture = Fixture::connected_to(&["a", "x"]);
    fixture.receive("a", &[publication("x", 500)]);
    let later = NodeId::new(id("x").name().clone(), 2);
    fixture.connect(&later);
    fixture.outputs.clear();
    fixture.receive("a", &[publication("x", 501)]);
    fixture.receive(
        "a",
        &[SwimFrame::Publication { origin: ShortId::of(&later), number: 1, topic: "t".into(), body: "new".into() }],
    );
    assert_eq!(delivered(&mut fixture), [(later, Bytes::from("new"))]);
}
