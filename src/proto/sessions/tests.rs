//! Tests of the outputs of a single `Sessions`. [`sim`] tests whole networks of them.

mod limits;
mod sim;

use std::assert_matches;
use std::net::IpAddr;

use super::*;
use crate::wire::{NodeFlags, Purpose};

const LIMITS: Limits = Limits {
    min_backoff: Duration::from_millis(100),
    max_backoff: Duration::from_secs(5),
    max_peers: 10,
    max_remembered: 100,
};

/// The `Sessions` under test and the current time.
struct Side {
    sessions: Sessions,
    now: Instant,
}

#[test]
fn second_connect_request_causes_no_second_dial() {
    let mut side = side("a@h");
    assert_eq!(side.connect("b@h"), [dial(2, "b@h", counters(0, 0, 0))]);
    assert_eq!(side.connect("b@h"), []);
    assert_eq!(side.connect("a@h"), [], "a node does not dial itself");
}

#[test]
fn stopping_node_dials_no_candidates() {
    for is_stopping in [false, true] {
        let mut side = side("a@h");
        side.up("b@h", 7);
        if is_stopping {
            side.handle(Input::Shutdown);
        }
        let candidates = Candidates { addresses: vec![([192, 0, 2, 1], 1).into()], rtt: Duration::ZERO };
        assert_eq!(side.handle(Input::Upgrade { peer: name("b@h"), candidates }).is_empty(), is_stopping);
    }
}

#[test]
fn session_starts_when_dialled_handshake_completes() {
    let mut side = side("a@h");
    side.connect("b@h");
    let b = peer(&id("b@h", 7), 2, counters(1, 0, 0));
    assert_eq!(
        side.handle(Input::HelloReceived {
            connection: ConnectionId(2),
            role: HandshakeRole::Dialler,
            peer: b.clone(),
            reported: None
        }),
        [Output::Accept { connection: ConnectionId(2), session: SessionId(4), counters: counters(7, 0, 0) }]
    );
    assert_eq!(
        side.handle(Input::Ready { connection: ConnectionId(2) }),
        [
            Output::SessionUp { session: SessionId(4), peer: b },
            Output::Activate { session: SessionId(4), connection: ConnectionId(2) }
        ]
    );
    assert_eq!(side.connect("b@h"), [], "the peer is connected");
}

#[test]
fn backoff_grows_with_failed_dials_up_to_its_maximum() {
    let mut side = side("a@h");
    for failures in 0..12u32 {
        let dialled = side.connect("b@h");
        let [Output::Dial { connection, .. }] = dialled[..] else { panic!("{dialled:?}") };
        let failed = Output::DialFailed { connection, peer: name("b@h") };
        assert_eq!(side.handle(Input::Closed { connection, code: None }), [failed]);

        assert_eq!(side.connect("b@h"), []);
        let wait = side.sessions.poll_timeout().expect("a dial is due") - side.now;
        let full = (LIMITS.min_backoff * (1 << failures)).min(LIMITS.max_backoff);
        assert!(full / 2 <= wait && wait < full, "{wait:?} after {failures} failures");

        side.now += wait - Duration::from_nanos(1);
        assert_eq!(side.timeout(), []);
        side.now += Duration::from_nanos(1);
        let dialled = side.timeout();
        let [Output::Dial { connection, .. }] = dialled[..] else { panic!("{dialled:?}") };
        // Restores the previous count, so that each iteration adds one failure.
        side.sessions.peers.get_mut(&name("b@h")).expect("known").failures = failures;
        side.handle(Input::Closed { connection, code: None });
        side.now += LIMITS.max_backoff;
    }
}

#[test]
fn idle_session_survives_one_slow_hello_exchange() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) });
    let mut outputs = side.connect("b@h");
    for _ in 0..2 {
        let [Output::Dial { connection, .. }] = outputs[..] else { panic!("{outputs:?}") };
        outputs = side.handle(Input::Closed { connection, code: Some(CloseCode::HELLO_TIMEOUT) });
    }
    assert_matches!(outputs[..], [Output::DialFailed { .. }, Output::SessionEnded { .. }]);
}

#[test]
fn urgent_connect_request_skips_the_backoff() {
    let mut side = side("a@h");
    side.connect("b@h");
    side.handle(Input::Closed { connection: ConnectionId(2), code: None });
    assert_eq!(side.connect("b@h"), []);
    assert_eq!(side.handle(Input::Connect { peer: name("b@h"), urgent: true }), [dial(3, "b@h", counters(0, 0, 0))]);
}

#[test]
fn disconnect_cancels_a_delayed_dial() {
    let mut side = side("a@h");
    side.connect("b@h");
    side.handle(Input::Closed { connection: ConnectionId(2), code: None });
    side.connect("b@h");
    assert_eq!(side.handle(Input::Disconnect { peer: name("b@h") }), []);
    side.now += LIMITS.max_backoff;
    assert_eq!(side.timeout(), []);
}

#[test]
fn crossed_dials_keep_connection_of_greater_node_name() {
    for (own, other, is_own_kept) in [("b@h", "a@h", true), ("a@h", "b@h", false)] {
        for is_own_first in [true, false] {
            let mut side = side(own);
            side.connect(other);
            let (dialled, accepted) = (ConnectionId(2), side.sessions.next_connection_id());
            let remote = peer(&id(other, 7), 2, counters(1, 0, 0));
            side.handle(Input::HelloReceived {
                connection: dialled,
                role: HandshakeRole::Dialler,
                peer: remote.clone(),
                reported: None,
            });
            side.handle(Input::HelloReceived {
                connection: accepted,
                role: HandshakeRole::Responder,
                peer: remote,
                reported: None,
            });
            let (first, second) = if is_own_first { (dialled, accepted) } else { (accepted, dialled) };
            let (kept, stopped) = if is_own_kept { (dialled, accepted) } else { (accepted, dialled) };
            side.handle(Input::Ready { connection: first });
            let session = SessionId(5);
            assert_eq!(
                side.handle(Input::Ready { connection: second }),
                [
                    Output::Activate { session, connection: kept },
                    Output::Stop { connection: stopped, code: CloseCode::DUPLICATE_CONNECTION }
                ]
            );
            side.handle(Input::Stopping { connection: stopped });
            assert_eq!(
                side.handle(Input::Closed { connection: stopped, code: Some(CloseCode::DUPLICATE_CONNECTION) }),
                []
            );
        }
    }
}

#[test]
fn newer_of_two_connections_by_same_dialler_is_kept() {
    let mut side = side("a@h");
    let first = side.up("b@h", 7);
    let second = side.accept("b@h", 7, counters(1, 0, 0));
    assert_eq!(
        side.handle(Input::Ready { connection: second }),
        [
            Output::Activate { session: SESSION, connection: second },
            Output::Stop { connection: first, code: CloseCode::DUPLICATE_CONNECTION }
        ]
    );
}

/// The order of the connections, the dialling side and the node names do not matter.
#[test]
fn direct_connection_replaces_relayed_one() {
    for own in ["a@h", "c@h"] {
        for relayed_first in [true, false] {
            let mut side = side(own);
            let sessions = [relayed_first, !relayed_first].map(|is_relayed| {
                let mut remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
                if is_relayed {
                    remote.source = crate::id::relayed_address(7).ip().into();
                }
                let connection = side.sessions.next_connection_id();
                side.handle(Input::HelloReceived {
                    connection,
                    role: HandshakeRole::Responder,
                    peer: remote,
                    reported: None,
                });
                (connection, side.handle(Input::Ready { connection }))
            });
            let [(first, _), (second, outputs)] = sessions;
            let (relayed, direct) = if relayed_first { (first, second) } else { (second, first) };
            assert_eq!(
                outputs,
                [
                    Output::Activate { session: SESSION, connection: direct },
                    Output::Stop { connection: relayed, code: CloseCode::DUPLICATE_CONNECTION }
                ]
            );
        }
    }
}

#[test]
fn outbound_only_peer_is_dialled_through_relays() {
    let mut side = side("a@h");
    side.sessions.set_outbound_only(&name("b@h"), true, side.now);
    assert_eq!(side.connect("b@h"), [Output::NotDialable { peer: name("b@h") }]);
    let relays = vec![name("r@h")];
    let connect = Input::ConnectRelayed { peer: id("b@h", 7), relays: relays.clone() };
    let dialled = side.handle(connect);
    let [Output::DialRelayed { connection, .. }] = dialled[..] else { panic!("{dialled:?}") };
    let counters = counters(0, 0, 0);
    assert_eq!(dialled, [Output::DialRelayed { connection, peer: id("b@h", 7), counters, relays: relays.clone() }]);
    assert_eq!(side.connect("b@h"), [], "one dial is enough");
    assert_eq!(side.handle(Input::ConnectRelayed { peer: id("b@h", 7), relays }), []);
    assert_eq!(
        side.handle(Input::Closed { connection, code: None }),
        [Output::DialFailed { connection, peer: name("b@h") }]
    );
    side.sessions.set_outbound_only(&name("b@h"), false, side.now);
    side.now += LIMITS.max_backoff;
    assert_matches!(side.connect("b@h")[..], [Output::Dial { .. }]);
}

/// When the credentials of a node change, its old connection is used until the new one is up.
#[test]
fn connection_with_outdated_credentials_is_replaced() {
    let mut side = side("a@h");
    let old = side.up("b@h", 7);
    assert_eq!(side.handle(Input::Outdated { connection: old }), [dial(5, "b@h", counters(7, 0, 0))]);
    assert_eq!(side.handle(Input::Outdated { connection: old }), [], "one dial is enough");
    let remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
    side.handle(Input::HelloReceived {
        connection: ConnectionId(5),
        role: HandshakeRole::Dialler,
        peer: remote,
        reported: None,
    });
    assert_eq!(
        side.handle(Input::Ready { connection: ConnectionId(5) }),
        [
            Output::Activate { session: SESSION, connection: ConnectionId(5) },
            Output::Stop { connection: old, code: CloseCode::DUPLICATE_CONNECTION }
        ]
    );
    side.handle(Input::Stopping { connection: old });
    assert_eq!(side.handle(Input::Closed { connection: old, code: Some(CloseCode::DUPLICATE_CONNECTION) }), []);
    assert_eq!(side.handle(Input::Outdated { connection: old }), [], "the connection is closed");
}

/// A changed certificate of the peer decides which of two connections is kept, although the node names would decide
/// otherwise.
#[test]
fn connection_with_changed_peer_certificate_replaces_old() {
    for own in ["a@h", "c@h"] {
        let mut side = side(own);
        side.connect("b@h");
        let remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
        side.handle(Input::HelloReceived {
            connection: ConnectionId(2),
            role: HandshakeRole::Dialler,
            peer: remote.clone(),
            reported: None,
        });
        side.handle(Input::Ready { connection: ConnectionId(2) });
        let newer = side.sessions.next_connection_id();
        let mut remote = remote;
        remote.certificate = [9; 32];
        side.handle(Input::HelloReceived {
            connection: newer,
            role: HandshakeRole::Responder,
            peer: remote,
            reported: None,
        });
        assert_eq!(
            side.handle(Input::Ready { connection: newer }),
            [
                Output::Activate { session: SESSION, connection: newer },
                Output::Stop { connection: ConnectionId(2), code: CloseCode::DUPLICATE_CONNECTION }
            ]
        );
    }
}

/// If the peer rejects the new credentials, the old connection stays open and the dial is repeated.
#[test]
fn old_connection_stays_while_peer_rejects_new_credentials() {
    let mut side = side("a@h");
    let old = side.up("b@h", 7);
    side.handle(Input::Outdated { connection: old });
    for connection in [5, 6, 7] {
        assert_eq!(
            side.handle(Input::Closed { connection: ConnectionId(connection), code: None }),
            [],
            "the session continues"
        );
        side.now = side.sessions.poll_timeout().expect("the dial is repeated");
        assert_eq!(side.timeout(), [dial(connection + 1, "b@h", counters(7, 0, 0))]);
    }
    // After the old connection is closed, there are no further dials.
    side.handle(Input::Closed { connection: ConnectionId(8), code: None });
    assert_eq!(
        side.handle(Input::Closed { connection: old, code: Some(CloseCode::TRUST_CHANGED) }),
        [ended("b@h", 7, DisconnectReason::TrustChanged)]
    );
    side.now += LIMITS.max_backoff;
    assert_eq!(side.timeout(), []);
}

/// This node cannot dial the peer. So it closes the connection, and the peer dials again.
#[test]
fn outdated_connection_to_outbound_only_peer_is_closed() {
    let mut side = side("a@h");
    let connection = side.sessions.next_connection_id();
    let mut remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
    remote.flags.not_dialable = true;
    side.handle(Input::HelloReceived {
        connection,
        role: HandshakeRole::Responder,
        peer: remote.clone(),
        reported: None,
    });
    side.handle(Input::Ready { connection });
    assert_eq!(
        side.handle(Input::Outdated { connection }),
        [Output::Stop { connection, code: CloseCode::CREDENTIALS_CHANGED }]
    );
    let idle = Output::SessionIdle { session: SESSION, peer: name("b@h") };
    assert_eq!(side.handle(Input::Closed { connection, code: Some(CloseCode::CREDENTIALS_CHANGED) }), [idle]);
    let next = side.sessions.next_connection_id();
    side.handle(Input::HelloReceived {
        connection: next,
        role: HandshakeRole::Responder,
        peer: remote,
        reported: None,
    });
    assert_eq!(
        side.handle(Input::Ready { connection: next }),
        [Output::Activate { session: SESSION, connection: next }]
    );
}

#[test]
fn session_continues_after_idle_close() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Stopping { connection });
    assert_eq!(
        side.connect("b@h"),
        [dial(5, "b@h", counters(7, 0, 0))],
        "a closing connection does not prevent a dial"
    );
    assert_eq!(
        side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) }),
        [Output::SessionIdle { session: SESSION, peer: name("b@h") }]
    );
    let remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
    side.handle(Input::HelloReceived {
        connection: ConnectionId(5),
        role: HandshakeRole::Dialler,
        peer: remote,
        reported: None,
    });
    assert_eq!(
        side.handle(Input::Ready { connection: ConnectionId(5) }),
        [Output::Activate { session: SESSION, connection: ConnectionId(5) }]
    );
}

#[test]
fn close_code_determines_reason_of_session_end() {
    for (code, reason) in [
        (None, DisconnectReason::ConnectionLost),
        (Some(CloseCode::LIVENESS_TIMEOUT), DisconnectReason::ConnectionLost),
        (Some(CloseCode::SHUTDOWN), DisconnectReason::Left),
        (Some(CloseCode::NORMAL), DisconnectReason::Disconnected),
        (Some(CloseCode::STALE_SESSION), DisconnectReason::EndedByPeer),
        (Some(CloseCode::TOO_SLOW), DisconnectReason::LimitReached),
        (Some(CloseCode::PROTOCOL_VIOLATION), DisconnectReason::ProtocolViolation),
    ] {
        let mut side = side("a@h");
        let connection = side.up("b@h", 7);
        assert_eq!(side.handle(Input::Closed { connection, code }), [ended("b@h", 7, reason)]);
        assert_eq!(side.connect("b@h"), [dial(5, "b@h", counters(7, 1, 0))]);
    }
}

#[test]
fn higher_session_counter_of_peer_ends_the_old_session() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    let second = side.sessions.next_connection_id();
    let remote = peer(&id("b@h", 7), 2, counters(1, 1, 0));
    assert_eq!(
        side.handle(Input::HelloReceived {
            connection: second,
            role: HandshakeRole::Responder,
            peer: remote.clone(),
            reported: None
        }),
        [
            Output::Close { connection, code: CloseCode::STALE_SESSION },
            ended("b@h", 7, DisconnectReason::EndedByPeer),
            Output::Accept { connection: second, session: SessionId(7), counters: counters(7, 0, 1) }
        ]
    );
    assert_eq!(
        side.handle(Input::Closed { connection, code: Some(CloseCode::STALE_SESSION) }),
        [],
        "the connection belongs to no session"
    );
    assert_eq!(
        side.handle(Input::Ready { connection: second }),
        [
            Output::SessionUp { session: SessionId(7), peer: remote },
            Output::Activate { session: SessionId(7), connection: second }
        ]
    );
}

#[test]
fn hello_with_lower_session_counter_is_rejected() {
    let mut side = side("a@h");
    let connection = side.sessions.next_connection_id();
    side.hello(connection, "b@h", 7, counters(1, 3, 0));
    let late = side.sessions.next_connection_id();
    assert_eq!(side.hello(late, "b@h", 7, counters(1, 2, 0)), [reject(late, CloseCode::STALE_SESSION)]);
}

/// Both sides dialled. One HELLO of the peer was sent before the peer knew this generation, although the other
/// connection is up.
#[test]
fn hello_without_known_generation_keeps_the_session() {
    let mut side = side("a@h");
    side.up("b@h", 7);
    let connection = side.sessions.next_connection_id();
    assert_eq!(
        side.hello(connection, "b@h", 7, counters(0, 0, 0)),
        [Output::Accept { connection, session: SESSION, counters: counters(7, 0, 0) }]
    );
}

#[test]
fn dial_started_before_session_end_is_repeated_once() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Stopping { connection });
    side.connect("b@h");
    assert_eq!(
        side.handle(Input::Closed { connection, code: None }),
        [ended("b@h", 7, DisconnectReason::ConnectionLost)]
    );
    let dialled = ConnectionId(5);
    let remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
    assert_eq!(
        side.handle(Input::HelloReceived {
            connection: dialled,
            role: HandshakeRole::Dialler,
            peer: remote,
            reported: None
        }),
        [reject(dialled, CloseCode::STALE_SESSION)]
    );
    assert_eq!(
        side.handle(Input::Closed { connection: dialled, code: Some(CloseCode::STALE_SESSION) }),
        [dial(7, "b@h", counters(7, 1, 0))]
    );
    assert_eq!(
        side.handle(Input::Closed { connection: ConnectionId(7), code: Some(CloseCode::STALE_SESSION) }),
        [Output::DialFailed { connection: ConnectionId(7), peer: name("b@h") }],
        "the dial is repeated only once"
    );
}

#[test]
fn stale_dial_is_not_repeated_if_peer_is_connected() {
    let mut side = side("b@h");
    side.connect("a@h");
    let connection = side.sessions.next_connection_id();
    side.hello(connection, "a@h", 7, counters(1, 0, 0));
    side.handle(Input::Ready { connection });
    assert_eq!(side.handle(Input::Closed { connection: ConnectionId(2), code: Some(CloseCode::STALE_SESSION) }), []);
    assert_eq!(side.sessions.peers[&name("a@h")].failures, 0);
}

#[test]
fn connection_is_closed_if_session_ended_during_handshake() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    let second = side.accept("b@h", 7, counters(1, 0, 0));
    side.handle(Input::Closed { connection, code: None });
    assert_eq!(
        side.handle(Input::Ready { connection: second }),
        [Output::Close { connection: second, code: CloseCode::STALE_SESSION }]
    );
    assert_eq!(side.handle(Input::Closed { connection: second, code: Some(CloseCode::STALE_SESSION) }), []);
    assert_eq!(side.connect("b@h"), [dial(8, "b@h", counters(7, 1, 0))], "no pending connection prevents the dial");
}

/// The dial is accepted, but the old session ends before its HELLO_ACK is reported.
#[test]
fn dial_is_repeated_if_session_ended_during_handshake() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Stopping { connection });
    side.connect("b@h");
    let remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
    side.handle(Input::HelloReceived {
        connection: ConnectionId(5),
        role: HandshakeRole::Dialler,
        peer: remote,
        reported: None,
    });
    side.handle(Input::Closed { connection, code: None });
    assert_eq!(
        side.handle(Input::Ready { connection: ConnectionId(5) }),
        [
            Output::Close { connection: ConnectionId(5), code: CloseCode::STALE_SESSION },
            dial(8, "b@h", counters(7, 1, 0))
        ]
    );
}

#[test]
fn events_of_connection_without_hello_are_ignored() {
    let mut side = side("a@h");
    side.up("b@h", 7);
    let unknown = side.sessions.next_connection_id();
    assert_eq!(side.handle(Input::Closed { connection: unknown, code: None }), []);
    assert_eq!(side.handle(Input::Ready { connection: unknown }), []);
    assert_eq!(side.handle(Input::Stopping { connection: unknown }), []);
}

#[test]
fn connection_lost_during_handshake_leaves_no_session() {
    let mut side = side("a@h");
    let connection = side.accept("b@h", 7, counters(1, 0, 0));
    assert_eq!(side.handle(Input::Closed { connection, code: None }), []);
    assert!(side.sessions.peers[&name("b@h")].is_idle());
}

#[test]
fn new_generation_is_rejected_if_the_old_one_responds() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    let newcomer = side.sessions.next_connection_id();
    let outputs = side.hello(newcomer, "b@h", 8, counters(0, 0, 0));
    let [Output::Check { check, ref old, connection: Some(on), .. }] = outputs[..] else { panic!("{outputs:?}") };
    assert_eq!((old, on), (&id("b@h", 7), connection));
    let another = side.sessions.next_connection_id();
    assert_eq!(side.hello(another, "b@h", 9, counters(0, 0, 0)), [], "only one check runs at a time");
    assert_eq!(
        side.handle(Input::CheckFinished { check, alive: true }),
        [
            reject(newcomer, CloseCode::NAME_IN_USE),
            Output::DuplicateRejected { live: id("b@h", 7), rejected: id("b@h", 8) },
            reject(another, CloseCode::NAME_IN_USE),
            Output::DuplicateRejected { live: id("b@h", 7), rejected: id("b@h", 9) },
        ]
    );
}

#[test]
fn end_of_old_generation_is_reported_before_the_new_one_joins() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    let newcomer = side.sessions.next_connection_id();
    let outputs = side.hello(newcomer, "b@h", 8, counters(0, 4, 0));
    let [Output::Check { check, .. }] = outputs[..] else { panic!("{outputs:?}") };
    let outputs = side.handle(Input::CheckFinished { check, alive: false });
    let [_, _, Output::Accept { session, .. }] = outputs[..] else { panic!("{outputs:?}") };
    assert_eq!(
        outputs,
        [
            Output::Close { connection, code: CloseCode::STALE_SESSION },
            ended("b@h", 7, DisconnectReason::Superseded),
            Output::Accept { connection: newcomer, session, counters: counters(8, 1, 4) }
        ]
    );
}

#[test]
fn session_lost_while_newer_generation_waits_is_superseded() {
    for (generation, reason) in [(8, DisconnectReason::Superseded), (6, DisconnectReason::ConnectionLost)] {
        let mut side = side("a@h");
        let connection = side.up("b@h", 7);
        let newcomer = side.sessions.next_connection_id();
        side.hello(newcomer, "b@h", generation, counters(0, 0, 0));
        assert_eq!(side.handle(Input::Closed { connection, code: None }), [ended("b@h", 7, reason)]);
    }
}

#[test]
fn old_generation_without_connection_is_checked_by_dial() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Stopping { connection });
    side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) });
    let newcomer = side.sessions.next_connection_id();
    let outputs = side.hello(newcomer, "b@h", 8, counters(0, 0, 0));
    assert_matches!(&outputs[..], [Output::Check { connection: None, .. }]);
}

#[test]
fn new_generation_disconnected_during_check_is_dropped() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    let newcomer = side.sessions.next_connection_id();
    let outputs = side.hello(newcomer, "b@h", 8, counters(0, 0, 0));
    let [Output::Check { check, .. }] = outputs[..] else { panic!("{outputs:?}") };
    side.handle(Input::Closed { connection: newcomer, code: None });
    assert_eq!(
        side.handle(Input::CheckFinished { check, alive: false }),
        [Output::Close { connection, code: CloseCode::STALE_SESSION }, ended("b@h", 7, DisconnectReason::Superseded)]
    );
    let dialled = side.connect("b@h");
    assert_matches!(&dialled[..], [Output::Dial { .. }]);
}

/// During the liveness check the old session ends, and a dial reaches the new generation. The late result does not
/// apply to it.
#[test]
fn late_check_result_does_not_end_the_next_session() {
    for alive in [false, true] {
        let mut side = side("a@h");
        let connection = side.up("b@h", 7);
        let newcomer = side.sessions.next_connection_id();
        let outputs = side.hello(newcomer, "b@h", 8, counters(0, 0, 0));
        let [Output::Check { check, .. }] = outputs[..] else { panic!("{outputs:?}") };
        side.handle(Input::Closed { connection, code: None });
        let dialled = side.connect("b@h");
        let [Output::Dial { connection: dialled, .. }] = dialled[..] else { panic!("{dialled:?}") };
        let remote = peer(&id("b@h", 8), 8, counters(1, 0, 1));
        side.handle(Input::HelloReceived {
            connection: dialled,
            role: HandshakeRole::Dialler,
            peer: remote,
            reported: None,
        });
        side.handle(Input::Ready { connection: dialled });
        let outputs = side.handle(Input::CheckFinished { check, alive });
        assert_matches!(outputs[..], [Output::Accept { connection, .. }] if connection == newcomer);
    }
}

/// This node has never met a node with this name, but others report a live one. It is checked at the address in its
/// name.
#[test]
fn reported_generation_is_checked_before_another_joins() {
    let mut side = side("a@h");
    let newcomer = side.sessions.next_connection_id();
    let outputs = side.hello_with_report(newcomer, 8, Some((7, true)));
    let [Output::Check { check, ref old, connection: None, .. }] = outputs[..] else { panic!("{outputs:?}") };
    assert_eq!(old, &id("b@h", 7));
    let another = side.sessions.next_connection_id();
    assert_eq!(side.hello_with_report(another, 9, Some((7, true))), [], "only one check runs at a time");
    assert_eq!(
        side.handle(Input::CheckFinished { check, alive: true }),
        [
            reject(newcomer, CloseCode::NAME_IN_USE),
            Output::DuplicateRejected { live: id("b@h", 7), rejected: id("b@h", 8) },
            reject(another, CloseCode::NAME_IN_USE),
            Output::DuplicateRejected { live: id("b@h", 7), rejected: id("b@h", 9) },
        ]
    );
}

/// The order of the generations does not matter, because the clock may have been set back between them.
#[test]
fn new_generation_joins_if_the_reported_one_does_not_respond() {
    for generation in [6, 8] {
        let mut side = side("a@h");
        let newcomer = side.sessions.next_connection_id();
        let outputs = side.hello_with_report(newcomer, generation, Some((7, true)));
        let [Output::Check { check, .. }] = outputs[..] else { panic!("{outputs:?}") };
        let outputs = side.handle(Input::CheckFinished { check, alive: false });
        assert_matches!(outputs[..], [Output::Accept { connection, .. }] if connection == newcomer);
    }
}

#[test]
fn dead_generation_does_not_block_other_generations() {
    for reported in [6, 7, 8, u64::MAX] {
        let mut side = side("a@h");
        let connection = side.sessions.next_connection_id();
        let outputs = side.hello_with_report(connection, 7, Some((reported, false)));
        assert_matches!(outputs[..], [Output::Accept { .. }], "{reported}: {outputs:?}");
    }
}

#[test]
fn handshake_outranks_reports_of_others() {
    let mut side = side("a@h");
    side.up("b@h", 7);
    let second = side.sessions.next_connection_id();
    let outputs = side.hello_with_report(second, 7, Some((9, true)));
    assert_matches!(outputs[..], [Output::Accept { .. }]);
}

/// The dial went to the address in the name and reached the new generation, so the old one needs no check.
#[test]
fn dialled_peer_is_accepted_without_liveness_check() {
    for reported in [6, 8] {
        let mut side = side("a@h");
        side.connect("b@h");
        let remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
        let reported = Some(ReportedGeneration { generation: reported, is_live: true });
        let outputs = side.handle(Input::HelloReceived {
            connection: ConnectionId(2),
            role: HandshakeRole::Dialler,
            peer: remote,
            reported,
        });
        assert_matches!(outputs[..], [Output::Accept { .. }]);
    }
}

/// While a reported generation is checked, it connects itself. It then has a session on which it can be checked.
#[test]
fn generation_connecting_during_its_check_is_checked_again() {
    let mut side = side("a@h");
    let newcomer = side.sessions.next_connection_id();
    let outputs = side.hello_with_report(newcomer, 8, Some((7, true)));
    let [Output::Check { check, .. }] = outputs[..] else { panic!("{outputs:?}") };
    let connection = side.up("b@h", 7);
    let outputs = side.handle(Input::CheckFinished { check, alive: false });
    let [Output::Check { ref old, connection: Some(on), .. }] = outputs[..] else { panic!("{outputs:?}") };
    assert_eq!((old, on), (&id("b@h", 7), connection));
}

#[test]
fn only_the_session_of_the_ended_generation_ends() {
    for (generation, reason) in [(6, None), (7, Some(DisconnectReason::Dead)), (8, None)] {
        let mut side = side("a@h");
        let connection = side.up("b@h", 7);
        let outputs =
            side.handle(Input::GenerationEnded { node: id("b@h", generation), reason: DisconnectReason::Dead });
        match reason {
            None => assert_eq!(outputs, []),
            Some(reason) => {
                assert_eq!(
                    outputs,
                    [Output::Close { connection, code: CloseCode::STALE_SESSION }, ended("b@h", 7, reason)]
                );
                assert_eq!(
                    side.connect("b@h"),
                    [dial(5, "b@h", counters(7, 1, 0))],
                    "the report may be a false positive"
                );
            }
        }
    }
}

/// A peer may dial repeatedly without ever completing the close of its old connections. The number of its connections
/// is limited, and other peers can still connect.
#[test]
fn number_of_connections_per_peer_is_limited() {
    let mut side = side("a@h");
    let first = side.up("b@h", 7);
    for _ in 1..MAX_CONNECTIONS {
        let connection = side.accept("b@h", 7, counters(1, 0, 0));
        side.handle(Input::Ready { connection });
    }
    let connection = side.sessions.next_connection_id();
    assert_eq!(side.hello(connection, "b@h", 7, counters(1, 0, 0)), [reject(connection, CloseCode::LIMIT_REACHED)]);
    side.up("c@h", 7);
    side.handle(Input::Closed { connection: first, code: Some(CloseCode::DUPLICATE_CONNECTION) });
    side.accept("b@h", 7, counters(1, 0, 0));
}

#[test]
fn number_of_generations_waiting_for_a_check_is_limited() {
    let mut side = side("a@h");
    side.up("b@h", 7);
    for n in 0..MAX_NEWCOMERS as u64 {
        let connection = side.sessions.next_connection_id();
        side.hello(connection, "b@h", 8 + n, counters(0, 0, 0));
    }
    let connection = side.sessions.next_connection_id();
    assert_eq!(side.hello(connection, "b@h", 99, counters(0, 0, 0)), [reject(connection, CloseCode::LIMIT_REACHED)]);
}

/// The session with the previous generation has ended, so nothing prevents another one.
#[test]
fn lower_generation_is_accepted_after_session_end() {
    for generation in [6, 7] {
        let mut side = side("a@h");
        let connection = side.up("b@h", 7);
        side.handle(Input::Closed { connection, code: None });
        let connection = side.sessions.next_connection_id();
        // The same generation with a different key is a different node too.
        let remote = peer(&id("b@h", generation), 99, counters(1, 0, 0));
        let outputs = side.handle(Input::HelloReceived {
            connection,
            role: HandshakeRole::Responder,
            peer: remote,
            reported: None,
        });
        assert_matches!(outputs[..], [Output::Accept { .. }]);
    }
}

#[test]
fn peer_with_own_node_name_is_rejected() {
    let mut side = side("a@h");
    for (generation, key, code) in
        [(1, 1, CloseCode::TO_SELF), (1, 9, CloseCode::NAME_IN_USE), (2, 1, CloseCode::NAME_IN_USE)]
    {
        let connection = side.sessions.next_connection_id();
        let (live, rejected) = (id("a@h", 1), id("a@h", generation));
        let remote = peer(&rejected, key, counters(0, 0, 0));
        let conflict = (code == CloseCode::NAME_IN_USE).then_some(Output::DuplicateRejected { live, rejected });
        let expected: Vec<_> = [reject(connection, code)].into_iter().chain(conflict).collect();
        assert_eq!(
            side.handle(Input::HelloReceived {
                connection,
                role: HandshakeRole::Responder,
                peer: remote,
                reported: None
            }),
            expected
        );
    }
}

#[test]
fn outbound_only_peer_is_not_dialled() {
    let mut side = side("a@h");
    let connection = side.sessions.next_connection_id();
    let mut remote = peer(&id("b@h", 7), 2, counters(1, 0, 0));
    remote.flags.not_dialable = true;
    side.handle(Input::HelloReceived { connection, role: HandshakeRole::Responder, peer: remote, reported: None });
    side.handle(Input::Ready { connection });
    side.handle(Input::Closed { connection, code: None });
    assert_eq!(side.connect("b@h"), [Output::NotDialable { peer: name("b@h") }]);
    let connection = side.accept("b@h", 7, counters(1, 0, 1));
    assert_eq!(side.connect("b@h"), [], "the peer is already connecting");
    assert_eq!(side.handle(Input::Closed { connection, code: None }).len(), 1);
}

#[test]
fn disconnect_drains_established_connections_and_closes_others() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    let pending = side.accept("b@h", 7, counters(1, 0, 0));
    assert_eq!(
        side.handle(Input::Disconnect { peer: name("b@h") }),
        [
            Output::Stop { connection, code: CloseCode::NORMAL },
            Output::Close { connection: pending, code: CloseCode::NORMAL }
        ]
    );
    side.handle(Input::Closed { connection: pending, code: Some(CloseCode::NORMAL) });
    assert_eq!(
        side.handle(Input::Closed { connection, code: Some(CloseCode::NORMAL) }),
        [ended("b@h", 7, DisconnectReason::Disconnected)]
    );
    assert_eq!(side.handle(Input::Disconnect { peer: name("b@h") }), []);
    assert_eq!(side.handle(Input::Disconnect { peer: name("c@h") }), []);
}

#[test]
fn disconnect_ends_idle_and_closing_sessions() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Stopping { connection });
    assert_eq!(side.handle(Input::Disconnect { peer: name("b@h") }), []);
    assert_eq!(
        side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) }),
        [ended("b@h", 7, DisconnectReason::Disconnected)]
    );

    let mut side = self::side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Stopping { connection });
    side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) });
    assert_eq!(side.handle(Input::Disconnect { peer: name("b@h") }), [ended("b@h", 7, DisconnectReason::Disconnected)]);
    assert_eq!(side.connect("b@h"), [dial(5, "b@h", counters(7, 1, 0))]);
}

#[test]
fn failed_dial_ends_an_idle_session() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Stopping { connection });
    side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) });
    side.connect("b@h");
    assert_eq!(
        side.handle(Input::Closed { connection: ConnectionId(5), code: None }),
        [
            Output::DialFailed { connection: ConnectionId(5), peer: name("b@h") },
            ended("b@h", 7, DisconnectReason::ConnectionLost)
        ]
    );
}

#[test]
fn failed_dial_beside_a_closing_connection_keeps_the_session() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.handle(Input::Stopping { connection });
    side.connect("b@h");
    assert_eq!(
        side.handle(Input::Closed { connection: ConnectionId(5), code: None }),
        [Output::DialFailed { connection: ConnectionId(5), peer: name("b@h") }]
    );
    assert_eq!(
        side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) }),
        [Output::SessionIdle { session: SESSION, peer: name("b@h") }]
    );
}

#[test]
fn shutdown_closes_all_connections_and_rejects_new_ones() {
    let mut side = side("a@h");
    let connection = side.up("b@h", 7);
    side.connect("c@h");
    assert_eq!(
        side.handle(Input::Shutdown),
        [
            Output::Stop { connection, code: CloseCode::SHUTDOWN },
            Output::Close { connection: ConnectionId(5), code: CloseCode::SHUTDOWN }
        ]
    );
    assert_eq!(side.connect("d@h"), []);
    let newcomer = side.sessions.next_connection_id();
    assert_eq!(side.hello(newcomer, "d@h", 7, counters(0, 0, 0)), [reject(newcomer, CloseCode::SHUTDOWN)]);
    assert_eq!(
        side.handle(Input::Closed { connection, code: Some(CloseCode::SHUTDOWN) }),
        [ended("b@h", 7, DisconnectReason::Shutdown)],
        "the local shutdown is the reason"
    );
}

/// The id of the session that the first [`Side::up`] creates.
const SESSION: SessionId = SessionId(4);

impl Side {
    fn handle(&mut self, input: Input) -> Vec<Output> {
        self.sessions.handle(input, self.now);
        std::iter::from_fn(|| self.sessions.poll_output()).collect()
    }

    fn timeout(&mut self) -> Vec<Output> {
        self.sessions.handle_timeout(self.now);
        std::iter::from_fn(|| self.sessions.poll_output()).collect()
    }

    fn connect(&mut self, peer: &str) -> Vec<Output> {
        self.handle(Input::Connect { peer: name(peer), urgent: false })
    }

    fn hello(
        &mut self,
        connection: ConnectionId,
        peer_name: &str,
        generation: u64,
        counters: SessionCounters,
    ) -> Vec<Output> {
        let key = if generation == 7 { 2 } else { generation as u8 };
        let peer = peer(&id(peer_name, generation), key, counters);
        self.handle(Input::HelloReceived { connection, role: HandshakeRole::Responder, peer, reported: None })
    }

    /// Receives a HELLO from `b@h`, of which other nodes have reported `reported`.
    fn hello_with_report(
        &mut self,
        connection: ConnectionId,
        generation: u64,
        reported: Option<(u64, bool)>,
    ) -> Vec<Output> {
        let key = if generation == 7 { 2 } else { generation as u8 };
        let peer = peer(&id("b@h", generation), key, counters(1, 0, 0));
        let reported = reported.map(|(generation, is_live)| ReportedGeneration { generation, is_live });
        self.handle(Input::HelloReceived { connection, role: HandshakeRole::Responder, peer, reported })
    }

    /// Returns an accepted connection that waits for HELLO_ACK.
    fn accept(&mut self, peer_name: &str, generation: u64, counters: SessionCounters) -> ConnectionId {
        let connection = self.sessions.next_connection_id();
        let accepted = self.hello(connection, peer_name, generation, counters);
        assert_matches!(accepted.last(), Some(Output::Accept { .. }), "{accepted:?}");
        connection
    }

    /// Returns an established connection.
    fn up(&mut self, peer_name: &str, generation: u64) -> ConnectionId {
        let connection = self.accept(peer_name, generation, counters(1, 0, 0));
        let up = self.handle(Input::Ready { connection });
        assert_matches!(up[..], [Output::SessionUp { .. }, Output::Activate { .. }]);
        connection
    }
}

fn side(own: &str) -> Side {
    with_limits(own, LIMITS)
}

fn with_limits(own: &str, limits: Limits) -> Side {
    Side { sessions: Sessions::new(id(own, 1), [1; 32], limits, 1), now: start() }
}

/// Returns an arbitrary start time. Only differences of times matter.
fn start() -> Instant {
    Instant::now()
}

fn name(text: &str) -> NodeName {
    NodeName::parse(text).expect("a name")
}

fn id(text: &str, generation: u64) -> NodeId {
    NodeId::new(name(text), generation)
}

fn counters(known_generation: u64, ended: u64, seen_ended: u64) -> SessionCounters {
    SessionCounters { known_generation, ended, seen_ended }
}

fn dial(connection: u64, peer: &str, counters: SessionCounters) -> Output {
    Output::Dial { connection: ConnectionId(connection), peer: name(peer), counters }
}

fn reject(connection: ConnectionId, code: CloseCode) -> Output {
    Output::Reject { connection, rejection: code.into() }
}

fn ended(peer: &str, generation: u64, reason: DisconnectReason) -> Output {
    Output::SessionEnded { session: SESSION, peer: id(peer, generation), reason }
}

fn peer_from(host: u8, peer_name: &str) -> Box<VerifiedPeer> {
    let mut remote = peer(&id(peer_name, 7), 2, counters(1, 0, 0));
    remote.source = IpAddr::from([10, 0, 0, host]).into();
    remote
}

fn peer(id: &NodeId, key: u8, counters: SessionCounters) -> Box<VerifiedPeer> {
    Box::new(VerifiedPeer {
        #[cfg(feature = "guests")]
        grant: None,
        #[cfg(feature = "guests")]
        gate_impairment: 0,
        id: id.clone(),
        fingerprint: [key; 32],
        certificate: [1; 32],
        source: IpAddr::from([10, 0, 0, 1]).into(),
        counters,
        addresses: vec![],
        flags: NodeFlags::default(),
        max_message: 1,
        initial_window: 1,
        mailbox_limits: Default::default(),
        frame_budget: 1 << 20,
        observed_address: None,
        purpose: Purpose::Session,
    })
}
