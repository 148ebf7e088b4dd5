//! Event flow between the state machines of a node. Each state machine has tests of its own.

mod behind_nat;

use std::assert_matches;

use super::*;
use crate::proto::bootstrap::BootstrapPlan;
use crate::proto::membership::{Lifeguard, MemberState};
use crate::proto::{registry, replication};
use crate::wire::Purpose;
use crate::wire::membership::{MemberInfo, SwimFrame};

const PATH: PathInfo = PathInfo { rtt: Duration::from_millis(1), queueing: Duration::ZERO, max_datagram: 1162 };

/// A node under test and the current time.
struct Side {
    node: Node,
    now: Instant,
    /// Flags in the HELLO of the next peers.
    peer_flags: NodeFlags,
}

#[test]
fn new_node_reports_itself_as_first_member() {
    let mut side = side();
    let outputs = side.drain();
    let [Output::Directory(directory::Output::Ready), Output::Event(MemberChange::Joined(own))] = &outputs[..] else {
        panic!("{outputs:?}")
    };
    assert_eq!(own.id, id("a@h:1", 1));
}

/// Order of events: session up, connection up, member joined, then packets to the peer.
#[test]
fn peer_joins_after_its_session_and_connection_are_up() {
    let mut side = side();
    side.drain();
    let connection = side.accept("b@h:1", 7);
    let outputs = side.handle(Input::Ready { connection, path: PATH });
    // The directory also sends frames to the new peer.
    let outputs: Vec<_> = outputs.into_iter().filter(|output| !matches!(output, Output::Directory(_))).collect();
    let [up, active, joined, sent @ ..] = &outputs[..] else { panic!("{outputs:?}") };
    assert_matches!(up, Output::Session(sessions::Output::SessionUp { .. }));
    assert_matches!(active, Output::Session(sessions::Output::Activate { .. }));
    assert_matches!(joined, Output::Event(MemberChange::Joined(member)) if member.id == id("b@h:1", 7));
    assert_matches!(sent, [Output::Send { to, .. }] if *to == id("b@h:1", 7));
    assert_eq!(side.node.membership().last_active(&name("b@h:1")), Some(side.now));
}

#[test]
fn idle_close_disconnects_member_but_keeps_it_alive() {
    let mut side = side();
    let connection = side.up("b@h:1", 7);
    side.handle(Input::Session(sessions::Input::Stopping { connection }));
    assert!(side.node.membership().last_active(&name("b@h:1")).is_some(), "a closing connection still counts");
    side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) });
    assert_eq!(side.node.membership().last_active(&name("b@h:1")), None);
    assert_eq!(side.state("b@h:1"), Some(MemberState::Alive));
}

/// One of two connections remains, so membership is not notified.
#[test]
fn peer_stays_connected_while_one_connection_remains() {
    let mut side = side();
    let first = side.up("b@h:1", 7);
    let second = side.accept("b@h:1", 7);
    side.handle(Input::Ready { connection: second, path: PATH });
    side.handle(Input::Closed { connection: first, code: Some(CloseCode::DUPLICATE_CONNECTION) });
    assert!(side.node.membership().last_active(&name("b@h:1")).is_some());
}

#[test]
fn close_code_determines_the_state_of_the_member() {
    for (code, state, is_dialled) in [
        (Some(CloseCode::SHUTDOWN), MemberState::Left, false),
        (Some(CloseCode::NORMAL), MemberState::Alive, false),
        (Some(CloseCode::STALE_SESSION), MemberState::Alive, true),
        (Some(CloseCode::LIMIT_REACHED), MemberState::Alive, false),
        (Some(CloseCode::LIVENESS_TIMEOUT), MemberState::Alive, true),
        (Some(CloseCode::PROTOCOL_VIOLATION), MemberState::Alive, true),
        (None, MemberState::Alive, true),
    ] {
        let mut side = side();
        let connection = side.up("b@h:1", 7);
        let outputs = side.handle(Input::Closed { connection, code });
        assert_matches!(outputs[0], Output::Session(sessions::Output::SessionEnded { .. }), "{outputs:?}");
        assert_eq!(dials(&outputs).len(), usize::from(is_dialled), "{code:?}: {outputs:?}");
        assert_eq!(side.state("b@h:1"), Some(state), "{code:?}");
    }
}

/// A member whose connection was lost is probed by a dial. When the dial fails, indirect probes start at once.
#[test]
fn failed_dial_starts_indirect_probes() {
    let mut side = side();
    side.up("c@h:1", 7);
    let connection = side.up("b@h:1", 7);
    let dialled = side.handle(Input::Closed { connection, code: None });
    let [connection] = dials(&dialled)[..] else { panic!("{dialled:?}") };
    let outputs = side.handle(Input::Closed { connection, code: None });
    let is_dial_failure = |output: &Output| matches!(output, Output::Session(sessions::Output::DialFailed { .. }));
    let is_expected = |output: &Output| matches!(output, Output::Send { to, .. } if *to == id("c@h:1", 7));
    assert!(is_dial_failure(&outputs[0]) && outputs[1..].iter().any(is_expected), "{outputs:?}");
}

/// The session of a dead member ends before the event, so that handlers of the event find no session.
#[test]
fn session_ends_before_member_death_is_reported() {
    let mut side = side();
    let connection = side.up("b@h:1", 7);
    let outputs = side.until(|output| matches!(output, Output::Event(MemberChange::Died { .. })));
    let [.., close, ended, died] = &outputs[..] else { panic!("{outputs:?}") };
    assert_matches!(close, Output::Session(sessions::Output::Close { connection: closed, .. })
        if *closed == connection);
    let is_dead =
        matches!(ended, Output::Session(sessions::Output::SessionEnded { reason: DisconnectReason::Dead, .. }));
    assert!(is_dead, "{ended:?}");
    assert_matches!(died, Output::Event(MemberChange::Died { member, .. }) if member.id == id("b@h:1", 7));
    assert_eq!(side.node.membership().last_active(&name("b@h:1")), None);
}

/// C reports a later generation of B, and B does not respond.
#[test]
fn session_ends_before_superseded_generation_is_reported() {
    let mut side = side();
    side.up("b@h:1", 7);
    side.up("c@h:1", 7);
    side.now += Duration::from_secs(3);
    side.receive_report("c@h:1", &id("b@h:1", 9), MemberState::Alive);
    let outputs = side.until(|output| matches!(output, Output::Event(MemberChange::Superseded { .. })));
    let [.., ended, replaced] = &outputs[..] else { panic!("{outputs:?}") };
    let is_superseded =
        matches!(ended, Output::Session(sessions::Output::SessionEnded { reason: DisconnectReason::Superseded, .. }));
    assert!(is_superseded, "{ended:?}");
    assert_matches!(replaced, Output::Event(MemberChange::Superseded { old, .. }) if *old == id("b@h:1", 7));
}

/// The cluster remembers a later generation of this node, which is not running.
#[test]
fn own_generation_is_raised_without_ending_sessions() {
    let mut side = side();
    side.up("b@h:1", 7);
    side.receive_report("b@h:1", &id("a@h:1", 4), MemberState::Dead);
    side.directory_inputs();
    let outputs = side.handle(Input::Member(membership::Input::NotSuperseded));
    let new_id = outputs.iter().find_map(|output| match output {
        Output::GenerationRaised { id } => Some(id),
        _ => None,
    });
    let new_id = new_id.unwrap_or_else(|| panic!("{outputs:?}"));
    assert_eq!((new_id, new_id.generation()), (&id("a@h:1", 1), 5));
    assert_eq!(side.directory_inputs(), [""; 0]);
    assert!(side.node.membership().last_active(&name("b@h:1")).is_some());
}

#[test]
fn later_generation_of_this_node_is_reported() {
    let mut side = side();
    side.up("b@h:1", 7);
    let outputs = side.receive_report("b@h:1", &id("a@h:1", 2), MemberState::Alive);
    assert_matches!(&outputs[..], [Output::Superseded { by }] if *by == id("a@h:1", 2));
}

/// This node knows B only through C.
#[test]
fn handshake_is_checked_against_membership() {
    let mut side = side();
    for peer in ["c@h:1", "d@h:1"] {
        side.up(peer, 7);
    }
    side.receive_report("c@h:1", &id("b@h:1", 9), MemberState::Alive);
    let connection = side.node.next_connection_id();
    let outputs = side.hello(connection, "b@h:1", 8);
    let is_expected = |output: &Output| matches!(output, Output::Session(sessions::Output::Check { old, connection: None, .. }) if *old == id("b@h:1", 9));
    assert!(outputs.iter().any(is_expected), "{outputs:?}");

    // One report is not enough.
    for peer in ["c@h:1", "d@h:1"] {
        side.receive_report(peer, &id("b@h:1", 9), MemberState::Left);
    }
    let connection = side.node.next_connection_id();
    let outputs = side.hello(connection, "b@h:1", 8);
    let is_accepted = matches!(outputs.last(), Some(Output::Session(sessions::Output::Accept { .. })));
    assert!(is_accepted, "{outputs:?}");
}

/// The acks of the peer are lost, but its application data arrives.
#[test]
fn member_that_sends_messages_is_not_suspected() {
    for is_active in [false, true] {
        let mut side = side();
        side.up("b@h:1", 7);
        let end = side.now + Duration::from_secs(20);
        let mut was_suspected = false;
        while side.now < end {
            side.now = side.node.poll_timeout().expect("membership always has a timer").max(side.now);
            if is_active {
                for peer in side.node.probes_about_to_fail(side.now) {
                    side.handle(Input::Member(membership::Input::PeerActive { peer, at: side.now }));
                }
            }
            let outputs = side.timeout();
            was_suspected |=
                outputs.iter().any(|output| matches!(output, Output::Event(MemberChange::Suspected { .. })));
        }
        assert_eq!(was_suspected, !is_active);
    }
}

#[test]
fn leave_is_sent_before_it_is_reported() {
    let mut side = side();
    side.up("b@h:1", 7);
    let outputs = side.handle(Input::Leave);
    let sent = outputs.iter().position(|output| matches!(output, Output::Send { .. }));
    assert!(sent.is_some(), "{outputs:?}");
    assert_matches!(outputs.last(), Some(Output::LeaveSent), "{outputs:?}");
}

#[test]
fn user_requests_reach_membership() {
    let mut side = side();
    side.up("b@h:1", 7);
    let outputs = side.handle(Input::Member(membership::Input::SetMetadata { metadata: Bytes::from_static(b"m") }));
    let is_update =
        |output: &Output| matches!(output, Output::Event(MemberChange::Updated(own)) if own.metadata[..] == *b"m");
    assert!(outputs.iter().any(is_update), "{outputs:?}");
    let outputs = side.handle(Input::Member(membership::Input::Publish {
        topic: "t".to_owned(),
        body: Bytes::from_static(b"f").into(),
    }));
    assert_matches!(&outputs[..], [Output::Publication { from, .. }] if *from == id("a@h:1", 1));
}

/// The directory is notified of sessions, connections and live members, in this order.
#[test]
fn directory_is_notified_of_session_start_and_end() {
    let mut side = side();
    let b = id("b@h:1", 7);
    let connection = side.accept("b@h:1", 7);
    assert!(side.directory_inputs().is_empty(), "the session is not up yet");
    side.handle(Input::Ready { connection, path: PATH });
    assert_eq!(side.directory_inputs(), ["session up b@h:1/7", "connected b@h:1/7", "live b@h:1/7"]);
    side.handle(Input::Session(sessions::Input::Stopping { connection }));
    side.handle(Input::Closed { connection, code: Some(CloseCode::IDLE) });
    assert_eq!(side.directory_inputs(), ["idle b@h:1/7"]);
    let connection = side.accept("b@h:1", 7);
    side.handle(Input::Ready { connection, path: PATH });
    assert_eq!(side.directory_inputs(), ["connected b@h:1/7"]);
    side.handle(Input::Closed { connection, code: Some(CloseCode::PROTOCOL_VIOLATION) });
    assert_eq!(side.directory_inputs(), ["session down b@h:1/7 ProtocolViolation"]);
    assert!(side.node.membership().member(b.name()).is_some(), "a member outlives its session");
}

#[test]
fn directory_is_notified_of_failed_dials() {
    let mut side = side();
    side.drain();
    let outputs = side.handle(Input::Connect { peer: name("b@h:1"), urgent: true });
    let [connection] = dials(&outputs)[..] else { panic!("{outputs:?}") };
    side.handle(Input::Closed { connection, code: None });
    assert_eq!(side.directory_inputs(), ["dial failed b@h:1"]);
}

/// The session of a dead member has ended and its names are gone before the event is emitted.
#[test]
fn directory_processes_a_death_before_subscribers() {
    let mut side = side();
    side.up("b@h:1", 7);
    side.directory_inputs();
    let outputs = side.until(|output| matches!(output, Output::Event(MemberChange::Died { .. })));
    let directory_inputs = side.directory_inputs_at();
    let ended = outputs.len() - 2;
    let is_end = matches!(&outputs[ended], Output::Session(sessions::Output::SessionEnded { .. }));
    assert!(is_end, "{outputs:?}");
    let last: Vec<_> = directory_inputs.iter().map(|(_, input)| input.as_str()).collect();
    assert_eq!(last, ["session down b@h:1/7 Dead", "gone b@h:1/7 Died"]);
    // Relative to the outputs since the last drain, which ended with the death.
    let before = |at: usize| directory_inputs[at].0;
    assert_eq!(before(0), before(1), "no output lies between the two inputs");

    let connection = side.accept("b@h:1", 7);
    side.handle(Input::Ready { connection, path: PATH });
    let directory_inputs = side.directory_inputs();
    assert_eq!(directory_inputs[..2], ["session up b@h:1/7", "connected b@h:1/7"], "{directory_inputs:?}");
}

#[test]
fn directory_is_notified_of_members_without_a_session() {
    let mut side = side();
    for peer in ["c@h:1", "d@h:1"] {
        side.up(peer, 7);
    }
    side.directory_inputs();
    side.receive_report("c@h:1", &id("b@h:1", 7), MemberState::Alive);
    assert_eq!(side.directory_inputs(), ["live b@h:1/7"]);
    side.now += Duration::from_secs(3);
    side.receive_report("c@h:1", &id("b@h:1", 9), MemberState::Alive);
    assert_eq!(side.directory_inputs(), ["gone b@h:1/7 Replaced", "live b@h:1/9"]);
    side.receive_report("c@h:1", &id("b@h:1", 9), MemberState::Left);
    assert_eq!(side.directory_inputs(), Vec::<String>::new(), "one report is not enough");
    side.receive_report("d@h:1", &id("b@h:1", 9), MemberState::Left);
    assert_eq!(side.directory_inputs(), ["gone b@h:1/9 Left"]);
    // Dead and departed members are remembered for ten minutes.
    side.until_within(
        Duration::from_secs(660),
        |output| matches!(output, Output::Event(MemberChange::Forgotten(node)) if *node == id("b@h:1", 9)),
    );
    let directory_inputs = side.directory_inputs();
    assert_eq!(
        directory_inputs.iter().filter(|input| input.contains("b@h:1")).collect::<Vec<_>>(),
        ["gone b@h:1/9 Forgotten"]
    );
}

#[test]
fn session_down_precedes_generation_change_for_directory() {
    let mut side = side();
    side.up("b@h:1", 7);
    side.up("c@h:1", 7);
    side.directory_inputs();
    side.now += Duration::from_secs(3);
    side.receive_report("c@h:1", &id("b@h:1", 9), MemberState::Alive);
    side.until(|output| matches!(output, Output::Event(MemberChange::Superseded { .. })));
    let directory_inputs = side.directory_inputs();
    assert_eq!(directory_inputs, ["session down b@h:1/7 Superseded", "gone b@h:1/7 Replaced", "live b@h:1/9"]);
}

impl Side {
    /// Returns the inputs of the directory since the last call, each with the number of outputs before it.
    fn directory_inputs_at(&mut self) -> Vec<(usize, String)> {
        let describe = |input| match input {
            directory::Input::SessionUp { peer, .. } => format!("session up {}", short(&peer)),
            directory::Input::Connected { peer } => format!("connected {}", short(&peer)),
            directory::Input::Idle { peer } => format!("idle {}", short(&peer)),
            directory::Input::SessionDown { peer, reason } => format!("session down {} {reason:?}", short(&peer)),
            directory::Input::DialFailed { peer } => format!("dial failed {peer}"),
            directory::Input::Live { node, .. } => format!("live {}", short(&node)),
            directory::Input::Gone { node, how } => format!("gone {} {how:?}", short(&node)),
            other => panic!("{other:?} is no event of connections and members"),
        };
        std::mem::take(&mut self.node.directory_inputs).into_iter().map(|(at, input)| (at, describe(input))).collect()
    }

    fn directory_inputs(&mut self) -> Vec<String> {
        self.directory_inputs_at().into_iter().map(|(_, input)| input).collect()
    }

    fn drain(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.node.poll_output()).collect()
    }

    fn handle(&mut self, input: Input) -> Vec<Output> {
        self.node.handle(input, self.now);
        self.drain()
    }

    fn timeout(&mut self) -> Vec<Output> {
        self.node.handle_timeout(self.now);
        self.drain()
    }

    /// Advances the time until this output appears, and returns all outputs up to it.
    fn until(&mut self, is_done: impl Fn(&Output) -> bool) -> Vec<Output> {
        self.until_within(Duration::from_secs(60), is_done)
    }

    fn until_within(&mut self, timeout: Duration, is_done: impl Fn(&Output) -> bool) -> Vec<Output> {
        let end = self.now + timeout;
        loop {
            self.now = self.node.poll_timeout().expect("membership always has a timer").max(self.now);
            assert!(self.now < end, "the expected output did not appear");
            let mut outputs = self.timeout();
            if let Some(at) = outputs.iter().position(&is_done) {
                outputs.truncate(at + 1);
                return outputs;
            }
        }
    }

    fn hello(&mut self, connection: ConnectionId, peer_name: &str, generation: u64) -> Vec<Output> {
        let peer = Box::new(VerifiedPeer {
            #[cfg(feature = "guests")]
            grant: None,
            #[cfg(feature = "guests")]
            gate_impairment: 0,
            id: id(peer_name, generation),
            fingerprint: [generation as u8; 32],
            certificate: [1; 32],
            source: std::net::IpAddr::from([10, 0, 0, 1]).into(),
            counters: crate::proto::peer::SessionCounters { known_generation: 1, ended: 0, seen_ended: 0 },
            addresses: vec![],
            flags: self.peer_flags,
            max_message: 1,
            initial_window: 1,
            mailbox_limits: Default::default(),
            frame_budget: 1 << 20,
            observed_address: None,
            purpose: Purpose::Session,
        });
        self.handle(Input::HelloReceived { connection, role: HandshakeRole::Responder, peer })
    }

    /// Creates a connection that waits for HELLO_ACK.
    fn accept(&mut self, peer_name: &str, generation: u64) -> ConnectionId {
        let connection = self.node.next_connection_id();
        let outputs = self.hello(connection, peer_name, generation);
        let is_accepted = matches!(outputs.last(), Some(Output::Session(sessions::Output::Accept { .. })));
        assert!(is_accepted, "{outputs:?}");
        connection
    }

    /// Creates an established connection.
    fn up(&mut self, peer_name: &str, generation: u64) -> ConnectionId {
        let connection = self.accept(peer_name, generation);
        self.handle(Input::Ready { connection, path: PATH });
        connection
    }

    /// Receives a packet in which one member reports another.
    fn receive_report(&mut self, reporter: &str, id: &NodeId, state: MemberState) -> Vec<Output> {
        let info = MemberInfo {
            id: id.clone(),
            state,
            incarnation: 0,
            profile: 0,
            flags: NodeFlags::default(),
            addresses: vec![],
            metadata: Bytes::new(),
        };
        let mut packet = Vec::new();
        SwimFrame::MemberInfo(info).put(&mut packet);
        let from = self::id(reporter, 7);
        self.handle(Input::Packet { from, transport: Transport::Stream, path: PATH, packet: packet.into() })
    }

    fn state(&self, peer_name: &str) -> Option<MemberState> {
        self.node.membership().member(&name(peer_name)).map(|member| member.state)
    }
}

fn short(id: &NodeId) -> String {
    format!("{}/{}", id.name(), id.generation())
}

fn dials(outputs: &[Output]) -> Vec<ConnectionId> {
    let dial = |output: &Output| match output {
        Output::Session(sessions::Output::Dial { connection, .. }) => Some(*connection),
        _ => None,
    };
    outputs.iter().filter_map(dial).collect()
}

fn side() -> Side {
    side_with(|_| {})
}

fn side_with(change: impl FnOnce(&mut Setup)) -> Side {
    let second = Duration::from_secs(1);
    let params = Params {
        probe_interval: second,
        probe_timeout: second / 2,
        dial_allowance: second,
        indirect_probes: 3,
        max_health_score: 7,
        suspicion_multiplier: 4,
        max_suspicion_multiplier: 6,
        suspicion_confirmations: 2,
        retransmit_multiplier: 4,
        gossip_interval: second / 5,
        gossip_fanout: 3,
        gossip_to_dead_time: 30 * second,
        sync_interval: 30 * second,
        reconnect_interval: 10 * second,
        dead_retention: 600 * second,
        kept_connections: 3,
        max_members: 100,
        max_publications: 256,
        max_small_cluster: crate::proto::rendezvous::MAX_SMALL_CLUSTER,
        lifeguard: Lifeguard { probe: true, suspicion: true, buddy: true },
        requires_suspicion_before_death: true,
    };
    let limits = Limits { min_backoff: second / 10, max_backoff: 5 * second, max_peers: 10, max_remembered: 100 };
    let id = id("a@h:1", 1);
    let (profile, directory) = (Profile::default(), directory());
    let mut setup = Setup {
        id,
        fingerprint: [1; 32],
        limits,
        profile,
        params,
        directory,
        hole_punching: true,
        has_fallback: true,
        connect_timeout: Duration::from_secs(5),
        seed: 1,
    };
    change(&mut setup);
    // An arbitrary start time; only differences matter.
    let now = Instant::now();
    Side { node: Node::new(setup, now), now, peer_flags: NodeFlags::default() }
}

fn name(text: &str) -> NodeName {
    NodeName::parse(text).expect("a name")
}

fn id(text: &str, generation: u64) -> NodeId {
    NodeId::new(name(text), generation)
}

/// Configuration of a node that forms its own cluster.
fn directory() -> directory::DirectorySetup {
    let second = Duration::from_secs(1);
    directory::DirectorySetup {
        scopes: Vec::new(),
        plan: BootstrapPlan::Found,
        settle: second,
        is_outbound_only: false,
        registry: registry::Params {
            rule: registry::ClaimOrder::Oldest,
            rules: Default::default(),
            arbiter_timeout: second,
            handover_timeout: 2 * second,
            grant_timeout: 10 * second,
            max_names: 100,
            max_claims: 100,
            is_client: false,
            counts: Default::default(),
        },
        replication: replication::Limits {
            max_owner: 100,
            max_total: 1000,
            max_tombstones: 10,
            max_members: 100,
            window: 64 * 1024,
            sync_interval: second,
        },
        max_monitors: 100,
    }
}
