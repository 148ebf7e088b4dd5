//! Tests of the monitors of one node, and of two nodes under random orders of events.

mod pairs;

use super::*;

/// The monitors of the node `here`, and the current time.
struct Harness {
    machine: Monitors,
    now: Instant,
}

/// Many monitors of one mailbox: one request covers all immediate notifications, and one request per receiving mailbox
/// covers the ordered ones. One response ends all of them.
#[test]
fn monitors_of_a_mailbox_share_requests_and_response() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    assert_eq!(harness.up(&remote), []);
    assert_eq!(harness.monitor(1, &mailbox(&remote, 7)), [request(&remote, 7, None), count_event(&remote, 1)]);
    assert_eq!(harness.monitor(2, &mailbox(&remote, 7)), [count_event(&remote, 2)]);
    assert_eq!(
        harness.monitor_for_mailbox(3, &mailbox(&remote, 7), 30),
        [request(&remote, 7, Some(30)), count_event(&remote, 3)]
    );
    assert_eq!(harness.monitor_for_mailbox(4, &mailbox(&remote, 7), 30), [count_event(&remote, 4)]);
    assert_eq!(
        harness.monitor_for_mailbox(5, &mailbox(&remote, 7), 31),
        [request(&remote, 7, Some(31)), count_event(&remote, 5)]
    );
    assert_eq!(harness.monitor(6, &mailbox(&remote, 8)), [request(&remote, 8, None), count_event(&remote, 6)]);
    let delivery_point = |number| Some((remote.clone(), number));
    assert_eq!(
        harness.receive_down(&remote, 7, MailboxEnd::Panicked, &[(30, 12), (31, 0)]),
        [
            down_event(1, DownReason::Panicked),
            down_event(2, DownReason::Panicked),
            Output::Event(Event::Down {
                monitor: MonitorId(3),
                reason: DownReason::Panicked,
                delivery_point: delivery_point(12)
            }),
            Output::Event(Event::Down {
                monitor: MonitorId(4),
                reason: DownReason::Panicked,
                delivery_point: delivery_point(12)
            }),
            Output::Event(Event::Down {
                monitor: MonitorId(5),
                reason: DownReason::Panicked,
                delivery_point: delivery_point(0)
            }),
            count_event(&remote, 1),
        ]
    );
    assert_eq!(harness.receive_down(&remote, 7, MailboxEnd::Closed, &[(30, 13)]), [], "each monitor is notified once");
    assert_eq!(harness.cancel(6), [cancellation(&remote, 8, None), count_event(&remote, 0)]);
    assert_eq!(harness.machine.entry_count(), 0);
}

/// Of four monitors, the first is cancelled before the end of the mailbox and the third after it.
#[test]
fn cancelled_monitor_gets_no_down_notification() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    harness.up(&remote);
    for monitor in 1..=4 {
        harness.monitor(monitor, &mailbox(&remote, 7));
    }
    assert_eq!(harness.cancel(1), [count_event(&remote, 3)], "other monitors remain");
    assert_eq!(harness.cancel(1), [], "a second cancel has no effect");
    assert_eq!(harness.cancel(99), [], "the monitor does not exist");
    let outputs = harness.receive_down(&remote, 7, MailboxEnd::Closed, &[]);
    assert_eq!(
        outputs,
        [2, 3, 4]
            .map(|monitor| down_event(monitor, DownReason::Closed))
            .into_iter()
            .chain([count_event(&remote, 0)])
            .collect::<Vec<_>>()
    );
    assert_eq!(harness.cancel(3), [], "the monitor has ended");
    assert_eq!(harness.machine.entry_count(), 0);
}

/// The last monitor of a recipient cancels only the request for that recipient.
#[test]
fn monitor_request_is_cancelled_with_its_last_monitor() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    harness.up(&remote);
    harness.monitor(1, &mailbox(&remote, 7));
    harness.monitor_for_mailbox(2, &mailbox(&remote, 7), 30);
    harness.monitor_for_mailbox(3, &mailbox(&remote, 7), 30);
    assert_eq!(harness.cancel(2), [count_event(&remote, 2)]);
    assert_eq!(harness.cancel(3), [cancellation(&remote, 7, Some(30)), count_event(&remote, 1)]);
    assert_eq!(harness.cancel(1), [cancellation(&remote, 7, None), count_event(&remote, 0)]);
    // The next monitor sends a new request.
    assert_eq!(harness.monitor(4, &mailbox(&remote, 7)), [request(&remote, 7, None), count_event(&remote, 1)]);
}

/// The response to the first request has no delivery point for a mailbox whose request was sent later. The second
/// response has it. It reports that there is no such mailbox, but the mailbox is known to have closed.
#[test]
fn monitor_request_crossing_a_response_gets_its_own() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    harness.up(&remote);
    harness.monitor(1, &mailbox(&remote, 7));
    harness.monitor_for_mailbox(2, &mailbox(&remote, 7), 30);
    assert_eq!(
        harness.receive_down(&remote, 7, MailboxEnd::Closed, &[]),
        [down_event(1, DownReason::Closed), count_event(&remote, 1)]
    );
    assert_eq!(
        harness.monitor(3, &mailbox(&remote, 7)),
        [down_event(3, DownReason::Closed)],
        "the end is already known"
    );
    let down = Output::Event(Event::Down {
        monitor: MonitorId(2),
        reason: DownReason::Closed,
        delivery_point: Some((remote.clone(), 5)),
    });
    assert_eq!(harness.receive_down(&remote, 7, MailboxEnd::NotFound, &[(30, 5)]), [down, count_event(&remote, 0)]);
    assert_eq!(harness.machine.entry_count(), 0);
}

/// A known end is reported even if the session is lost before the last response.
#[test]
fn known_mailbox_end_is_reported_after_session_loss() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    harness.up(&remote);
    harness.monitor_for_mailbox(1, &mailbox(&remote, 7), 30);
    assert_eq!(harness.receive_down(&remote, 7, MailboxEnd::Panicked, &[]), []);
    assert_eq!(harness.down(&remote, DownReason::Disconnected), [down_event(1, DownReason::Panicked)]);
}

/// Every end of a session, for each kind of monitor.
#[test]
fn end_of_a_session_notifies_its_monitors() {
    for reason in [DownReason::Disconnected, DownReason::NodeLeft, DownReason::NodeDead, DownReason::Superseded] {
        let mut harness = Harness::new();
        let (remote, other) = (id("there", 1), id("other", 1));
        harness.up(&remote);
        harness.up(&other);
        harness.monitor(1, &mailbox(&remote, 7));
        harness.monitor_for_mailbox(2, &mailbox(&remote, 7), 30);
        harness.monitor(3, &Target::Node(remote.clone()));
        harness.monitor_until_dead(4, &mailbox(&remote, 7));
        harness.monitor_until_dead(5, &Target::Node(remote.clone()));
        harness.monitor(6, &mailbox(&other, 7));
        let ended: &[u64] = if reason == DownReason::Disconnected { &[3, 1, 2] } else { &[3, 5, 1, 4, 2] };
        let events: Vec<_> = ended.iter().map(|monitor| down_event(*monitor, reason.clone())).collect();
        assert_eq!(harness.down(&remote, reason.clone()), events, "{reason:?}");
        assert_eq!(harness.down(&remote, reason.clone()), [], "{reason:?}: the session has already ended");
        let waits = reason == DownReason::Disconnected;
        assert_eq!(harness.machine.poll_timeout(), waits.then(|| harness.now + REDIAL_DELAY), "{reason:?}");
    }
}

/// A monitor with `until_dead` outlives a session. Its node is redialled after a delay, and the request is repeated in
/// the next session.
#[test]
fn monitor_until_dead_continues_in_the_next_session() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    harness.live(&remote);
    harness.up(&remote);
    harness.monitor_until_dead(1, &mailbox(&remote, 7));
    harness.handle(Input::Start {
        monitor: MonitorId(2),
        target: mailbox(&remote, 7),
        mailbox: Some(30),
        until_dead: true,
    });
    assert_eq!(harness.down(&remote, DownReason::Disconnected), []);
    let dial = Output::Dial { peer: remote.name().clone() };
    assert_eq!(harness.advance(REDIAL_DELAY - Duration::from_millis(1)), []);
    assert_eq!(harness.advance(Duration::from_millis(1)), std::slice::from_ref(&dial));
    assert_eq!(harness.advance(REDIAL_DELAY), [], "one dial at a time");
    assert_eq!(
        harness.handle(Input::DialFailed { peer: remote.name().clone() }),
        [],
        "the node is still a live member"
    );
    assert_eq!(harness.advance(REDIAL_DELAY), [dial]);
    assert_eq!(
        harness.up(&remote),
        [request(&remote, 7, None), request(&remote, 7, Some(30)), count_event(&remote, 2)]
    );
    assert_eq!(
        harness.receive_down(&remote, 7, MailboxEnd::NotFound, &[(30, 0)]),
        [
            down_event(1, DownReason::NotFound),
            Output::Event(Event::Down {
                monitor: MonitorId(2),
                reason: DownReason::NotFound,
                delivery_point: Some((remote.clone(), 0))
            }),
            count_event(&remote, 0),
        ]
    );
    assert_eq!(harness.advance(REDIAL_DELAY), []);
    assert_eq!(harness.machine.poll_timeout(), None);
    assert_eq!(harness.machine.entry_count(), 0);
}

/// Peers are not redialled for monitors that have ended.
#[test]
fn peer_without_monitors_is_not_redialled() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    harness.live(&remote);
    harness.up(&remote);
    harness.monitor_until_dead(1, &mailbox(&remote, 7));
    harness.down(&remote, DownReason::Disconnected);
    assert_eq!(harness.cancel(1), [], "there is no session to send on");
    assert_eq!(harness.advance(REDIAL_DELAY), []);
    assert_eq!(harness.machine.poll_timeout(), None);
}

/// Without a session, all monitors of a node share one dial. Its failure has a different meaning for each kind.
#[test]
fn failed_dial_notifies_monitors_of_unreachable_node() {
    let mut harness = Harness::new();
    let (non_member, member) = (id("stranger", 1), id("member", 1));
    harness.live(&member);
    for (first, node) in [(10, &non_member), (20, &member)] {
        assert_eq!(harness.monitor(first, &mailbox(node, 7)), [Output::Dial { peer: node.name().clone() }]);
        assert_eq!(harness.monitor_until_dead(first + 1, &mailbox(node, 7)), []);
        assert_eq!(harness.monitor(first + 2, &Target::Node(node.clone())), []);
    }
    assert_eq!(
        harness.handle(Input::DialFailed { peer: non_member.name().clone() }),
        [
            down_event(12, DownReason::Disconnected),
            down_event(10, DownReason::Disconnected),
            down_event(11, DownReason::NodeDead)
        ]
    );
    assert_eq!(
        harness.handle(Input::DialFailed { peer: member.name().clone() }),
        [down_event(22, DownReason::Disconnected), down_event(20, DownReason::Disconnected)]
    );
    // This monitor ends only when the membership list declares the node dead.
    assert_eq!(harness.ended(&member, DownReason::NodeDead), [down_event(21, DownReason::NodeDead)]);
    harness.advance(REDIAL_DELAY);
    assert_eq!(harness.machine.entry_count(), 0);
}

/// A failed dial does not affect an existing session.
#[test]
fn failed_dial_does_not_affect_an_existing_session() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    harness.up(&remote);
    harness.monitor(1, &mailbox(&remote, 7));
    assert_eq!(harness.handle(Input::DialFailed { peer: remote.name().clone() }), []);
    assert_eq!(
        harness.receive_down(&remote, 7, MailboxEnd::Closed, &[]),
        [down_event(1, DownReason::Closed), count_event(&remote, 0)]
    );
}

/// A member that has ended is not dialled. The reason is remembered until the member returns.
#[test]
fn new_monitor_of_ended_member_reports_its_end_reason() {
    for reason in [DownReason::NodeDead, DownReason::NodeLeft, DownReason::Superseded] {
        let mut harness = Harness::new();
        let remote = id("there", 1);
        harness.live(&remote);
        harness.monitor_until_dead(1, &Target::Node(remote.clone()));
        assert_eq!(harness.ended(&remote, reason.clone()), [down_event(1, reason.clone())]);
        assert_eq!(harness.monitor(2, &mailbox(&remote, 7)), [down_event(2, reason.clone())]);
        assert_eq!(harness.monitor_until_dead(3, &Target::Node(remote.clone())), [down_event(3, reason)]);
        harness.handle(Input::DialFailed { peer: remote.name().clone() });
        harness.live(&remote);
        assert_eq!(harness.monitor(4, &mailbox(&remote, 7)), [Output::Dial { peer: remote.name().clone() }]);
    }
}

/// The number of remembered ends is limited.
#[test]
fn number_of_remembered_node_ends_is_limited() {
    let mut harness = Harness::new();
    for n in 0..=MAX_ENDED_NODES as u64 {
        harness.ended(&id(&format!("n{n}"), 1), DownReason::NodeDead);
    }
    assert_eq!(harness.monitor(1, &mailbox(&id("n1", 1), 7)), [down_event(1, DownReason::NodeDead)]);
    let oldest = id("n0", 1);
    assert_eq!(harness.monitor(2, &mailbox(&oldest, 7)), [Output::Dial { peer: oldest.name().clone() }]);
    // Repeated ends of one node are remembered once.
    for _ in 0..2 * MAX_ENDED_NODES {
        harness.ended(&id("n2", 1), DownReason::NodeDead);
    }
    assert_eq!(harness.machine.ended.order.len(), MAX_ENDED_NODES);
    assert_eq!(harness.machine.ended.reasons.len(), MAX_ENDED_NODES);
}

/// A member leaves while its last messages are in flight. Immediate notifications are sent at once. Ordered ones follow
/// when the session has ended, with the same reason.
#[test]
fn ordered_down_of_leaving_node_waits_for_session_end() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    harness.live(&remote);
    harness.up(&remote);
    harness.monitor(1, &mailbox(&remote, 7));
    harness.monitor_for_mailbox(2, &mailbox(&remote, 7), 30);
    assert_eq!(
        harness.ended(&remote, DownReason::NodeLeft),
        [down_event(1, DownReason::NodeLeft), count_event(&remote, 1)]
    );
    assert_eq!(harness.down(&remote, DownReason::Disconnected), [down_event(2, DownReason::NodeLeft)]);
    assert_eq!(harness.machine.entry_count(), 0);
}

/// Addresses of an earlier generation are invalid. The node learns this from a session with the later generation, from
/// membership or by dialling.
#[test]
fn monitor_of_an_earlier_generation_reports_superseded() {
    let (old, new) = (id("there", 1), id("there", 2));
    for until_dead in [false, true] {
        let monitor =
            |monitor| Input::Start { monitor: MonitorId(monitor), target: mailbox(&old, 7), mailbox: None, until_dead };
        let mut harness = Harness::new();
        assert_eq!(harness.handle(monitor(1)), [Output::Dial { peer: old.name().clone() }]);
        assert_eq!(harness.up(&new), [down_event(1, DownReason::Superseded)]);
        assert_eq!(harness.handle(monitor(2)), [down_event(2, DownReason::Superseded)]);

        let mut harness = Harness::new();
        harness.handle(monitor(1));
        assert_eq!(harness.live(&new), [down_event(1, DownReason::Superseded)]);
        assert_eq!(harness.handle(monitor(2)), [down_event(2, DownReason::Superseded)]);
        assert_eq!(harness.up(&new), []);
        assert_eq!(harness.machine.entry_count(), 0);
    }
}

/// While there is a session with an earlier generation, the later one cannot be monitored.
#[test]
fn later_generation_is_not_monitored_during_old_session() {
    let (old, new) = (id("there", 1), id("there", 2));
    let mut harness = Harness::new();
    harness.up(&old);
    assert_eq!(harness.monitor(1, &mailbox(&new, 7)), [down_event(1, DownReason::Disconnected)]);
    assert_eq!(harness.monitor_until_dead(2, &mailbox(&new, 7)), []);
    assert_eq!(harness.down(&old, DownReason::Superseded), []);
    assert_eq!(harness.advance(REDIAL_DELAY), [Output::Dial { peer: new.name().clone() }]);
    assert_eq!(harness.up(&new), [request(&new, 7, None), count_event(&new, 1)]);
}

/// Monitors of this node's own mailboxes and generation need no frames.
#[test]
fn local_mailbox_is_monitored_without_frames() {
    let mut harness = Harness::new();
    let own = id("here", 5);
    assert_eq!(harness.monitor(1, &mailbox(&own, 7)), [Output::Track { serial: 7 }]);
    assert_eq!(harness.monitor_for_mailbox(2, &mailbox(&own, 7), 30), []);
    assert_eq!(
        harness.closed(7, MailboxEnd::Closed),
        [down_event(1, DownReason::Closed), down_event(2, DownReason::Closed)]
    );
    assert_eq!(harness.closed(7, MailboxEnd::Closed), []);
    assert_eq!(harness.monitor(3, &mailbox(&own, 7)), [Output::Track { serial: 7 }]);
    assert_eq!(harness.closed(7, MailboxEnd::NotFound), [down_event(3, DownReason::NotFound)]);

    assert_eq!(harness.monitor(4, &mailbox(&own, 8)), [Output::Track { serial: 8 }]);
    assert_eq!(harness.cancel(4), []);
    assert_eq!(harness.machine.entry_count(), 0);

    assert_eq!(harness.monitor_until_dead(5, &Target::Node(id("here", 4))), [down_event(5, DownReason::Superseded)]);
}

/// Two peers and this node monitor one mailbox. It is tracked once, and each node is notified once, for the mailboxes
/// in its requests.
#[test]
fn closed_mailbox_is_reported_to_each_node_once() {
    let mut harness = Harness::new();
    let (near, far) = (id("near", 1), id("far", 1));
    harness.up(&near);
    harness.up(&far);
    assert_eq!(harness.receive_request(&near, 7, None), [Output::Track { serial: 7 }]);
    assert_eq!(harness.receive_request(&near, 7, Some(40)), []);
    assert_eq!(harness.receive_request(&near, 7, Some(41)), []);
    assert_eq!(harness.receive_request(&near, 7, Some(41)), [], "a repeated request has no effect");
    assert_eq!(harness.receive_request(&far, 7, Some(40)), []);
    assert_eq!(harness.monitor(1, &mailbox(&id("here", 5), 7)), []);
    assert_eq!(harness.receive_cancel(&near, 7, Some(40)), []);
    let delivery_point = |mailbox| DeliveryPoint { mailbox, number: 0 };
    let down = |delivery_points| Frame::Down { serial: 7, gone: MailboxEnd::Closed, delivery_points };
    assert_eq!(
        harness.closed(7, MailboxEnd::Closed),
        [
            Output::Send { to: far.clone(), frame: down(vec![delivery_point(40)]) },
            down_event(1, DownReason::Closed),
            Output::Send { to: near.clone(), frame: down(vec![delivery_point(41)]) },
        ]
    );
    assert_eq!(harness.machine.entry_count(), 0);
    // A request that comes too late tracks the mailbox again, which reports that there is none.
    assert_eq!(harness.receive_request(&far, 7, None), [Output::Track { serial: 7 }]);
    let down = Frame::Down { serial: 7, gone: MailboxEnd::NotFound, delivery_points: vec![] };
    assert_eq!(harness.closed(7, MailboxEnd::NotFound), [Output::Send { to: far, frame: down }]);
}

/// The reason of a failure is sent before the down notification, once to each node. Locally, the notification contains
/// it.
#[test]
fn failure_reason_is_in_the_down_notification() {
    let mut harness = Harness::new();
    let far = id("far", 1);
    harness.up(&far);
    harness.receive_request(&far, 7, Some(40));
    harness.monitor(1, &mailbox(&id("here", 5), 7));
    let send = |frame| Output::Send { to: far.clone(), frame };
    assert_eq!(
        harness.failed(7, "no paper"),
        [
            send(Frame::Failed { serial: 7, reason: "no paper".into() }),
            send(Frame::Down {
                serial: 7,
                gone: MailboxEnd::Closed,
                delivery_points: vec![DeliveryPoint { mailbox: 40, number: 0 }]
            }),
            Output::Event(Event::Down { monitor: MonitorId(1), reason: failure("no paper"), delivery_point: None }),
        ]
    );
    assert_eq!(harness.machine.entry_count(), 0);

    // The monitoring side reports the reason to immediate and ordered monitors, and to monitors that start after the
    // response.
    harness.monitor(2, &mailbox(&far, 8));
    harness.monitor_for_mailbox(3, &mailbox(&far, 8), 30);
    harness.monitor_for_mailbox(4, &mailbox(&far, 8), 31);
    let failed = |serial, reason: &str| Frame::Failed { serial, reason: reason.into() };
    assert_eq!(harness.receive(&far, failed(8, "no ink")), [], "the down notification has not arrived");
    let down = |monitor, delivery_point: Option<u64>| {
        Output::Event(Event::Down {
            monitor: MonitorId(monitor),
            reason: failure("no ink"),
            delivery_point: delivery_point.map(|number| (far.clone(), number)),
        })
    };
    assert_eq!(
        harness.receive_down(&far, 8, MailboxEnd::Closed, &[(30, 5)]),
        [down(2, None), down(3, Some(5)), count_event(&far, 1)]
    );
    assert_eq!(harness.monitor(5, &mailbox(&far, 8)), [down(5, None)]);
    assert_eq!(
        harness.receive_down(&far, 8, MailboxEnd::NotFound, &[(31, 5)]),
        [down(4, Some(5)), count_event(&far, 0)]
    );
    assert_eq!(harness.machine.entry_count(), 0);
}

/// A reason without a monitor is not kept. A reason for a mailbox that did not close is ignored.
#[test]
fn failure_reason_without_a_failure_is_ignored() {
    let mut harness = Harness::new();
    let far = id("far", 1);
    harness.up(&far);
    for serial in 0..100 {
        assert_eq!(harness.receive(&far, Frame::Failed { serial, reason: "ignored".into() }), []);
    }
    assert_eq!(harness.machine.entry_count(), 0);
    for (gone, reason) in [(MailboxEnd::Panicked, DownReason::Panicked), (MailboxEnd::NotFound, DownReason::NotFound)] {
        harness.monitor(1, &mailbox(&far, 7));
        harness.receive(&far, Frame::Failed { serial: 7, reason: "ignored".into() });
        assert_eq!(harness.receive_down(&far, 7, gone, &[]), [down_event(1, reason), count_event(&far, 0)]);
    }
    harness.monitor(1, &mailbox(&far, 7));
    assert_eq!(
        harness.receive_down(&far, 7, MailboxEnd::Closed, &[]),
        [down_event(1, DownReason::Closed), count_event(&far, 0)],
        "the reason was removed with its monitor"
    );
    harness.monitor(1, &mailbox(&far, 7));
    harness.receive(&far, Frame::Failed { serial: 7, reason: "ignored".into() });
    assert_eq!(harness.down(&far, DownReason::Disconnected), [down_event(1, DownReason::Disconnected)]);
    assert_eq!(harness.machine.entry_count(), 0);
}

/// The number of monitors per peer is limited. Cancelled and ended ones do not count.
#[test]
fn peer_beyond_its_monitor_limit_is_disconnected() {
    let mut harness = Harness::new();
    let (near, far) = (id("near", 1), id("far", 1));
    harness.up(&near);
    harness.up(&far);
    for serial in 0..MAX as u64 {
        assert_eq!(harness.receive_request(&near, serial, None), [Output::Track { serial }]);
    }
    assert_eq!(harness.receive_request(&near, 0, None), [], "a repeated request does not count");
    assert_eq!(harness.receive_request(&near, 0, Some(1)), [Output::Violation { peer: near.clone() }]);
    assert_eq!(harness.receive_request(&near, MAX as u64, None), [Output::Violation { peer: near.clone() }]);
    assert_eq!(harness.receive_request(&far, 0, Some(1)), [], "others have room");
    harness.receive_cancel(&near, 1, None);
    harness.receive_cancel(&near, 1, None);
    assert_eq!(harness.receive_request(&near, 0, Some(1)), []);
    assert_eq!(harness.receive_request(&near, 0, Some(2)), [Output::Violation { peer: near.clone() }]);
    harness.closed(2, MailboxEnd::Closed);
    assert_eq!(harness.receive_request(&near, 0, Some(2)), []);
    assert_eq!(harness.down(&near, DownReason::Disconnected), []);
    assert_eq!(harness.down(&far, DownReason::Disconnected), []);
    assert_eq!(harness.machine.entry_count(), 0);
    assert_eq!(harness.closed(0, MailboxEnd::Closed), []);
}

/// The monitors of all peers have a common limit. Beyond it, the session of the peer with the most monitors is closed,
/// not that of the last one to send a request.
#[test]
fn monitors_of_all_peers_have_a_common_limit() {
    let mut harness = Harness::new();
    let greedy: Vec<_> = (0..8).map(|n| id(&format!("greedy{n}"), 1)).collect();
    let modest = id("modest", 1);
    harness.up(&modest);
    for peer in &greedy {
        harness.up(peer);
        (0..MAX as u64).for_each(|serial| drop(harness.receive_request(peer, serial, None)));
    }
    let outputs = harness.receive_request(&modest, 0, None);
    let [Output::Violation { peer }] = &outputs[..] else { panic!("{outputs:?}") };
    assert!(greedy.contains(peer));
    harness.down(peer, DownReason::Disconnected);
    assert_eq!(harness.receive_request(&modest, 1, None), [], "there is room again");
    harness.closed(0, MailboxEnd::Closed);
    harness.receive_cancel(&modest, 1, None);
    greedy.iter().chain([&modest]).for_each(|peer| drop(harness.down(peer, DownReason::Disconnected)));
    assert_eq!((harness.machine.entry_count(), harness.machine.peer_monitor_count), (0, 0));
}

/// Frames without a session and unexpected responses are ignored.
#[test]
fn unexpected_monitor_frames_are_ignored() {
    let mut harness = Harness::new();
    let remote = id("there", 1);
    assert_eq!(harness.receive_request(&remote, 7, None), []);
    harness.up(&remote);
    assert_eq!(harness.receive_request(&id("there", 2), 7, None), [], "another generation");
    assert_eq!(harness.receive_down(&remote, 7, MailboxEnd::Closed, &[(1, u64::MAX)]), []);
    assert_eq!(harness.receive_cancel(&remote, 7, None), []);
    harness.monitor_for_mailbox(1, &mailbox(&remote, 7), 30);
    assert_eq!(harness.receive_cancel(&remote, 7, Some(30)), [], "a peer cannot cancel this node's monitor");
    let down = Output::Event(Event::Down {
        monitor: MonitorId(1),
        reason: DownReason::Closed,
        delivery_point: Some((remote.clone(), 3)),
    });
    assert_eq!(
        harness.receive_down(&remote, 7, MailboxEnd::Closed, &[(30, 3), (30, 4), (31, 5)]),
        [down, count_event(&remote, 0)]
    );
    assert_eq!(harness.machine.entry_count(), 0);
}

/// Monitors of many generations use no memory after their end.
#[test]
#[ignore = "slow"]
fn monitors_of_many_dead_generations_use_no_memory() {
    const MANY: u64 = 20_000;
    let mut harness = Harness::new();
    let current = id("there", 10 * MANY);
    let old = |n| id("there", 1 + n);
    let mut notified = 0;
    for n in 0..MANY {
        harness.monitor(n, &mailbox(&old(n), 7));
    }
    assert_eq!(harness.machine.monitors.len() as u64, MANY);
    notified += harness.handle(Input::DialFailed { peer: current.name().clone() }).len();
    harness.up(&current);
    for n in MANY..2 * MANY {
        notified += harness.monitor_until_dead(n, &Target::Node(old(n))).len();
    }
    assert_eq!(notified as u64, 2 * MANY);
    assert_eq!(harness.machine.entry_count(), 0);
    for n in 0..2 * MANY {
        harness.ended(&id(&format!("n{n}"), 1), DownReason::NodeDead);
    }
    assert_eq!(harness.machine.entry_count(), 0);
    assert_eq!((harness.machine.live.len(), harness.machine.ended.order.len()), (0, MAX_ENDED_NODES));
}

const MAX: usize = 4;

impl Harness {
    fn new() -> Self {
        Self { machine: Monitors::new(id("here", 5), MAX), now: Instant::now() }
    }

    fn drain(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.machine.poll_output()).collect()
    }

    fn handle(&mut self, input: Input) -> Vec<Output> {
        self.machine.handle(input, self.now);
        self.drain()
    }

    fn advance(&mut self, time: Duration) -> Vec<Output> {
        self.now += time;
        self.machine.handle_timeout(self.now);
        self.drain()
    }

    fn monitor(&mut self, monitor: u64, target: &Target) -> Vec<Output> {
        self.handle(Input::Start {
            monitor: MonitorId(monitor),
            target: target.clone(),
            mailbox: None,
            until_dead: false,
        })
    }

    fn monitor_until_dead(&mut self, monitor: u64, target: &Target) -> Vec<Output> {
        self.handle(Input::Start {
            monitor: MonitorId(monitor),
            target: target.clone(),
            mailbox: None,
            until_dead: true,
        })
    }

    fn monitor_for_mailbox(&mut self, monitor: u64, target: &Target, mailbox: u64) -> Vec<Output> {
        let mailbox = Some(mailbox);
        self.handle(Input::Start { monitor: MonitorId(monitor), target: target.clone(), mailbox, until_dead: false })
    }

    fn cancel(&mut self, monitor: u64) -> Vec<Output> {
        self.handle(Input::Cancel { monitor: MonitorId(monitor) })
    }

    fn closed(&mut self, serial: u64, gone: MailboxEnd) -> Vec<Output> {
        self.handle(Input::Closed { serial, gone, reason: None })
    }

    fn failed(&mut self, serial: u64, reason: &str) -> Vec<Output> {
        self.handle(Input::Closed { serial, gone: MailboxEnd::Closed, reason: Some(reason.into()) })
    }

    fn up(&mut self, peer: &NodeId) -> Vec<Output> {
        self.handle(Input::SessionUp { peer: peer.clone() })
    }

    fn down(&mut self, peer: &NodeId, reason: DownReason) -> Vec<Output> {
        self.handle(Input::SessionDown { peer: peer.clone(), reason })
    }

    fn live(&mut self, node: &NodeId) -> Vec<Output> {
        self.handle(Input::Live { node: node.clone() })
    }

    fn ended(&mut self, node: &NodeId, reason: DownReason) -> Vec<Output> {
        self.handle(Input::Ended { node: node.clone(), reason })
    }

    fn receive(&mut self, from: &NodeId, frame: Frame) -> Vec<Output> {
        self.handle(Input::Frame { from: from.clone(), frame })
    }

    fn receive_request(&mut self, from: &NodeId, serial: u64, mailbox: Option<u64>) -> Vec<Output> {
        self.receive(from, Frame::Start { serial, mailbox })
    }

    fn receive_cancel(&mut self, from: &NodeId, serial: u64, mailbox: Option<u64>) -> Vec<Output> {
        self.receive(from, Frame::Stop { serial, mailbox })
    }

    fn receive_down(
        &mut self,
        from: &NodeId,
        serial: u64,
        gone: MailboxEnd,
        delivery_points: &[(u64, u64)],
    ) -> Vec<Output> {
        let delivery_points =
            delivery_points.iter().map(|&(mailbox, number)| DeliveryPoint { mailbox, number }).collect();
        self.receive(from, Frame::Down { serial, gone, delivery_points })
    }
}

fn id(name: &str, generation: u64) -> NodeId {
    NodeId::new(NodeName::parse(&format!("{name}@h:1")).unwrap(), generation)
}

fn mailbox(node: &NodeId, serial: u64) -> Target {
    Target::Mailbox(MailboxId::new(node.clone(), serial))
}

fn request(to: &NodeId, serial: u64, mailbox: Option<u64>) -> Output {
    Output::Send { to: to.clone(), frame: Frame::Start { serial, mailbox } }
}

fn cancellation(to: &NodeId, serial: u64, mailbox: Option<u64>) -> Output {
    Output::Send { to: to.clone(), frame: Frame::Stop { serial, mailbox } }
}

fn down_event(monitor: u64, reason: DownReason) -> Output {
    Output::Event(Event::Down { monitor: MonitorId(monitor), reason, delivery_point: None })
}

fn failure(reason: &str) -> DownReason {
    DownReason::Failed(reason.into())
}

fn count_event(peer: &NodeId, monitors: usize) -> Output {
    Output::Event(Event::CountChanged { peer: peer.clone(), monitors })
}
