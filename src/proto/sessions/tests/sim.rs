//! Seeded simulation of two or three `Sessions` in a network that delays, cuts and reorders.
//!
//! The node task, the handshake and the graceful close are modelled by their guarantees: the frames of one connection
//! arrive in order, a close may overtake them, and the events of one connection are reported in order and once. Each
//! connection is labelled with the two HELLOs of its handshake, and a session takes the label of its first connection.
//! The invariants are about labels: a session uses only connections with its label, and a label that has ended never
//! returns.

use super::*;
use crate::test_env::seeds;

/// Generations, keys and session counts of both sides, as sent in their HELLOs. The node with the lesser name comes
/// first.
type Label = [(u64, u8, u64); 2];

struct Sim {
    rng: fastrand::Rng,
    now: Instant,
    step: u64,
    nodes: Vec<Node>,
    wires: Vec<SimConnection>,
    trace: Vec<String>,
    generations: u8,
    /// All generations that have existed. Reports about them may be outdated.
    reported_nodes: Vec<NodeId>,
}

struct Node {
    id: NodeId,
    fingerprint: [u8; 32],
    /// Number of the certificate that the node uses.
    certificate: u8,
    limits: Limits,
    machine: Sessions,
    sessions: BTreeMap<NodeName, SimSession>,
    /// Time at which each label ended at this node.
    ended: BTreeMap<Label, u64>,
    /// Peers for which an operation waits until there is a session or the dial has failed.
    waiting: BTreeSet<NodeName>,
    ends: BTreeMap<ConnectionId, (usize, usize)>,
    checks: Vec<(LivenessCheckId, NodeId, Option<ConnectionId>)>,
}

/// An established session at one of its nodes.
struct SimSession {
    id: SessionId,
    label: Option<Label>,
    active: Option<ConnectionId>,
}

/// One connection, dialled by side 0.
struct SimConnection {
    nodes: [usize; 2],
    /// Counters for the dialler's HELLO, until the connection is established.
    connecting: Option<SessionCounters>,
    cut: bool,
    ends: [End; 2],
    /// Content of each side's HELLO and the time at which it was sent.
    hello: [Option<(u64, u8, u64, u64)>; 2],
    /// Frames in flight to each side.
    frames: [VecDeque<Frame>; 2],
    close: [Option<Rejection>; 2],
}

#[derive(Default)]
struct End {
    connection: Option<ConnectionId>,
    open: bool,
    reported: bool,
    is_ready: bool,
    session: Option<SessionId>,
    /// Number of the certificate that this side used.
    certificate: u8,
    /// Reports that this node's own `Sessions` has not received yet.
    local: VecDeque<LocalEvent>,
    stop: Option<CloseCode>,
    has_received_goaway: bool,
    has_sent_ack: bool,
    has_received_ack: bool,
}

#[derive(Clone, Debug)]
enum Frame {
    Hello(Box<VerifiedPeer>),
    HelloAck,
    GoAway(CloseCode),
    GoAwayAck,
}

#[derive(Clone, Debug)]
enum LocalEvent {
    Ready,
    Stopping,
    Closed(Option<CloseCode>),
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Connect(usize),
    Deliver(usize, usize),
    DeliverClose(usize, usize),
    Report(usize, usize),
    DetectLoss(usize, usize),
    FinishCheck(usize),
    Timeout(usize),
}

impl Sim {
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let now = start();
        let count = rng.usize(2..=3);
        let mut sim = Self {
            rng,
            now,
            step: 0,
            nodes: Vec::new(),
            wires: Vec::new(),
            trace: Vec::new(),
            generations: 0,
            reported_nodes: Vec::new(),
        };
        for n in 0..count {
            let name = NodeName::parse(["a@sim", "b@sim", "c@sim"][n]).unwrap();
            let limits = Limits {
                min_backoff: Duration::from_millis(100),
                max_backoff: Duration::from_secs(5),
                max_peers: 10,
                max_remembered: sim.rng.usize(1..=3),
            };
            let node = sim.new_node(NodeId::new(name, 1000), limits);
            sim.nodes.push(node);
        }
        sim
    }

    fn new_node(&mut self, id: NodeId, limits: Limits) -> Node {
        self.generations += 1;
        self.reported_nodes.push(id.clone());
        let fingerprint = [self.generations; 32];
        Node {
            machine: Sessions::new(id.clone(), fingerprint, limits, self.rng.u64(..)),
            id,
            fingerprint,
            certificate: 1,
            limits,
            sessions: BTreeMap::new(),
            ended: BTreeMap::new(),
            waiting: BTreeSet::new(),
            ends: BTreeMap::new(),
            checks: Vec::new(),
        }
    }

    fn note(&mut self, text: String) {
        self.trace.push(format!("{:4} {text}", self.step));
    }

    fn index_of(&self, name: &NodeName) -> usize {
        self.nodes.iter().position(|node| node.id.name() == name).expect("every name has a node")
    }

    fn input(&mut self, n: usize, input: Input) {
        let text = format!("{} <- {input:?}", self.nodes[n].id);
        self.note(text);
        self.nodes[n].machine.handle(input, self.now);
        self.drain(n);
    }

    fn request_connection(&mut self, n: usize, peer: NodeName, urgent: bool) {
        if self.nodes[n].sessions.get(&peer).is_none_or(|established| established.active.is_none()) {
            self.nodes[n].waiting.insert(peer.clone());
        }
        self.input(n, Input::Connect { peer, urgent });
    }

    fn drain(&mut self, n: usize) {
        while let Some(output) = self.nodes[n].machine.poll_output() {
            let text = format!("{} -> {output:?}", self.nodes[n].id);
            self.note(text);
            self.apply(n, output);
        }
    }

    fn apply(&mut self, n: usize, output: Output) {
        match output {
            Output::Dial { connection, peer, counters } | Output::DialCandidates { connection, peer, counters, .. } => {
                let to = self.index_of(&peer);
                assert_ne!(to, n, "a node dialled itself");
                let certificate = self.nodes[n].certificate;
                let dialler = End { connection: Some(connection), open: true, certificate, ..End::default() };
                self.nodes[n].ends.insert(connection, (self.wires.len(), 0));
                self.wires.push(SimConnection {
                    nodes: [n, to],
                    connecting: Some(counters),
                    cut: false,
                    ends: [dialler, End::default()],
                    hello: [None, None],
                    frames: [VecDeque::new(), VecDeque::new()],
                    close: [None, None],
                });
            }
            Output::DialRelayed { .. } => unreachable!("all nodes can be dialled"),
            Output::NotDialable { peer } | Output::DialFailed { peer, .. } => {
                self.nodes[n].waiting.remove(&peer);
            }
            Output::Accept { connection, session, counters } => {
                let (w, side) = self.nodes[n].ends[&connection];
                assert!(!self.wires[w].ends[side].reported, "a connection was accepted after its end");
                if !self.wires[w].ends[side].open {
                    return;
                }
                self.wires[w].ends[side].session = Some(session);
                if side == 1 {
                    self.hello(w, side, counters);
                } else {
                    self.wires[w].frames[1].push_back(Frame::HelloAck);
                    self.wires[w].ends[0].local.push_back(LocalEvent::Ready);
                }
            }
            Output::Reject { connection, rejection } => {
                let (w, side) = self.nodes[n].ends[&connection];
                self.close(w, side, rejection);
            }
            Output::SessionUp { session, peer } => {
                let established = SimSession { id: session, label: None, active: None };
                let existing = self.nodes[n].sessions.insert(peer.id.name().clone(), established);
                assert!(existing.is_none(), "two sessions with one peer are up");
            }
            Output::Activate { session, connection } => self.activate(n, session, connection),
            Output::Stop { connection, code } => {
                let (w, side) = self.nodes[n].ends[&connection];
                self.begin_stop(w, side, code);
            }
            Output::Close { connection, code } => {
                let (w, side) = self.nodes[n].ends[&connection];
                let is_ready = self.wires[w].ends[side].is_ready;
                self.close(w, side, code.into());
                // The close of a connection that is not established may be reported at once.
                if !is_ready && self.rng.bool() {
                    self.report(w, side);
                }
            }
            Output::SessionEnded { session, peer, .. } => {
                let established = self.nodes[n].sessions.remove(peer.name()).expect("only established sessions end");
                assert_eq!(established.id, session);
                let label = established.label.expect("a session has had a connection");
                self.nodes[n].ended.insert(label, self.step);
                if self.nodes[n].waiting.contains(peer.name()) {
                    self.request_connection(n, peer.name().clone(), false);
                }
            }
            Output::SessionIdle { session, peer } => {
                assert_eq!(self.nodes[n].sessions.get(&peer).map(|established| established.id), Some(session));
                if self.nodes[n].waiting.contains(&peer) || self.rng.u8(..4) == 0 {
                    self.request_connection(n, peer, false);
                }
            }
            Output::Check { check, old, connection, .. } => self.nodes[n].checks.push((check, old, connection)),
            Output::DuplicateRejected { .. } => {}
        }
    }

    fn activate(&mut self, n: usize, session: SessionId, connection: ConnectionId) {
        let (w, side) = self.nodes[n].ends[&connection];
        let label = self.label(w).expect("a connection is up after both HELLOs");
        let peer = self.wires[w].nodes[1 - side];
        let name = self.nodes[peer].id.name().clone();
        assert_eq!(
            self.wires[w].ends[side].session,
            Some(session),
            "a connection serves another session than it was accepted for"
        );
        let node = &mut self.nodes[n];
        let established = node.sessions.get_mut(&name).expect("only a session that is up has connections");
        assert_eq!(established.id, session);
        let existing = *established.label.get_or_insert(label);
        assert_eq!(existing, label, "a session uses a connection of another session");
        established.active = Some(connection);
        node.waiting.remove(&name);
        assert!(!node.ended.contains_key(&label), "an ended session came back");
        let sent_at = self.wires[w].hello[1 - side].expect("the peer has sent HELLO").3;
        if let Some(ended_at) = self.nodes[peer].ended.get(&label) {
            assert!(*ended_at >= sent_at, "the peer had ended the session before it sent HELLO on this connection");
        }
    }

    fn label(&self, w: usize) -> Option<Label> {
        let wire = &self.wires[w];
        let [dialler, responder] =
            [wire.hello[0]?, wire.hello[1]?].map(|(generation, key, ended, _)| (generation, key, ended));
        Some(if wire.nodes[0] < wire.nodes[1] { [dialler, responder] } else { [responder, dialler] })
    }

    /// Sends the HELLO of this side.
    fn hello(&mut self, w: usize, side: usize, counters: SessionCounters) {
        let node = &self.nodes[self.wires[w].nodes[side]];
        let mut peer = peer(&node.id, node.fingerprint[0], counters);
        peer.certificate = [self.wires[w].ends[side].certificate; 32];
        self.wires[w].hello[side] = Some((node.id.generation(), node.fingerprint[0], counters.ended, self.step));
        self.wires[w].frames[1 - side].push_back(Frame::Hello(peer));
    }

    fn close(&mut self, w: usize, side: usize, rejection: Rejection) {
        let end = &mut self.wires[w].ends[side];
        if !std::mem::take(&mut end.open) {
            return;
        }
        end.local.clear();
        end.local.push_back(LocalEvent::Closed(Some(rejection.code)));
        self.wires[w].connecting = None;
        self.wires[w].close[1 - side] = Some(rejection);
    }

    fn begin_stop(&mut self, w: usize, side: usize, code: CloseCode) {
        let end = &mut self.wires[w].ends[side];
        if !end.open || end.stop.is_some() {
            return;
        }
        end.stop = Some(code);
        end.local.push_back(LocalEvent::Stopping);
        self.wires[w].frames[1 - side].push_back(Frame::GoAway(code));
        let n = self.wires[w].nodes[side];
        let connection = self.wires[w].ends[side].connection;
        // The connection is detached from its session at once. The report follows later.
        self.nodes[n]
            .sessions
            .values_mut()
            .filter(|established| established.active == connection)
            .for_each(|established| established.active = None);
    }

    fn advance_stop(&mut self, w: usize, side: usize) {
        let end = &mut self.wires[w].ends[side];
        let Some(code) = end.stop else { return };
        if end.has_received_goaway && !end.has_sent_ack {
            end.has_sent_ack = true;
            self.wires[w].frames[1 - side].push_back(Frame::GoAwayAck);
        }
        let end = &mut self.wires[w].ends[side];
        if end.open && end.has_sent_ack && end.has_received_ack {
            end.open = false;
            end.local.push_back(LocalEvent::Closed(Some(code)));
            self.wires[w].close[1 - side] = Some(code.into());
        }
    }

    fn actions(&self) -> Vec<Action> {
        let mut actions = Vec::new();
        for (w, wire) in self.wires.iter().enumerate() {
            if wire.connecting.is_some() {
                actions.push(Action::Connect(w));
            }
            for side in 0..2 {
                let end = &wire.ends[side];
                if !end.local.is_empty() {
                    actions.push(Action::Report(w, side));
                }
                if wire.cut && end.open {
                    actions.push(Action::DetectLoss(w, side));
                }
                if wire.cut || (!end.open && end.connection.is_some()) {
                    continue;
                }
                let is_readable = |frame: &Frame| !matches!(frame, Frame::GoAway(_) | Frame::GoAwayAck) || end.is_ready;
                if wire.frames[side].front().is_some_and(is_readable) {
                    actions.push(Action::Deliver(w, side));
                }
                if wire.close[side].is_some() && end.open {
                    actions.push(Action::DeliverClose(w, side));
                }
            }
        }
        for (n, node) in self.nodes.iter().enumerate() {
            if !node.checks.is_empty() {
                actions.push(Action::FinishCheck(n));
            }
            if node.machine.poll_timeout().is_some() {
                actions.push(Action::Timeout(n));
            }
        }
        actions
    }

    fn run(&mut self, action: Action, is_reliable: bool) {
        match action {
            Action::Connect(w) => {
                let counters = self.wires[w].connecting.take().expect("the action is enabled");
                if !is_reliable && self.rng.u8(..6) == 0 {
                    self.wires[w].ends[0].open = false;
                    self.wires[w].ends[0].local.push_back(LocalEvent::Closed(None));
                } else {
                    self.hello(w, 0, counters);
                }
            }
            Action::Deliver(w, side) => self.deliver(w, side),
            Action::DeliverClose(w, side) => {
                let Rejection { code, .. } = self.wires[w].close[side].take().expect("the action is enabled");
                let end = &mut self.wires[w].ends[side];
                end.open = false;
                end.local.push_back(LocalEvent::Closed(Some(code)));
            }
            Action::Report(w, side) => self.report(w, side),
            Action::DetectLoss(w, side) => {
                self.wires[w].ends[side].open = false;
                self.wires[w].connecting = None;
                self.wires[w].ends[side].local.push_back(LocalEvent::Closed(None));
            }
            Action::FinishCheck(n) => {
                let at = self.rng.usize(..self.nodes[n].checks.len());
                let (check, old, connection) = self.nodes[n].checks.swap_remove(at);
                let is_running = self.nodes[self.index_of(old.name())].id == old;
                let is_reachable = connection.is_none_or(|connection| {
                    let (w, side) = self.nodes[n].ends[&connection];
                    let wire = &self.wires[w];
                    !wire.cut && wire.ends[side].open && wire.ends[1 - side].open
                });
                self.input(n, Input::CheckFinished { check, alive: is_running && is_reachable });
            }
            Action::Timeout(n) => {
                let due = self.nodes[n].machine.poll_timeout().expect("the action is enabled");
                self.now = self.now.max(due);
                self.nodes[n].machine.handle_timeout(self.now);
                self.drain(n);
            }
        }
    }

    fn deliver(&mut self, w: usize, side: usize) {
        let n = self.wires[w].nodes[side];
        match self.wires[w].frames[side].pop_front().expect("the action is enabled") {
            Frame::Hello(peer) => {
                let role = if side == 0 { HandshakeRole::Dialler } else { HandshakeRole::Responder };
                if side == 1 {
                    let connection = self.nodes[n].machine.next_connection_id();
                    self.nodes[n].ends.insert(connection, (w, 1));
                    let certificate = self.nodes[n].certificate;
                    self.wires[w].ends[1] =
                        End { connection: Some(connection), open: true, certificate, ..End::default() };
                }
                let connection = self.wires[w].ends[side].connection.expect("the connection has an id");
                let reported = self.reported(peer.id.name());
                self.input(n, Input::HelloReceived { connection, role, peer, reported });
            }
            Frame::HelloAck => self.wires[w].ends[side].local.push_back(LocalEvent::Ready),
            Frame::GoAway(code) => {
                self.begin_stop(w, side, code);
                let end = &mut self.wires[w].ends[side];
                end.has_received_goaway = true;
                if end.stop.is_some_and(|own| own.keeps_session() && !code.keeps_session()) {
                    end.stop = Some(code);
                }
                self.advance_stop(w, side);
            }
            Frame::GoAwayAck => {
                self.wires[w].ends[side].has_received_ack = true;
                self.advance_stop(w, side);
            }
        }
    }

    /// Returns a report about a name. It may be outdated, and wrong about whether the generation is live.
    fn reported(&mut self, name: &NodeName) -> Option<ReportedGeneration> {
        let reported: Vec<_> =
            self.reported_nodes.iter().filter(|id| id.name() == name).map(NodeId::generation).collect();
        let generation = reported[self.rng.usize(..reported.len())];
        let is_live = self.rng.bool();
        self.rng.bool().then_some(ReportedGeneration { generation, is_live })
    }

    fn report(&mut self, w: usize, side: usize) {
        let n = self.wires[w].nodes[side];
        let end = &mut self.wires[w].ends[side];
        let Some(report) = end.local.pop_front() else { return };
        let connection = end.connection.expect("the connection has an id");
        let input = match report {
            LocalEvent::Ready => {
                end.is_ready = true;
                Input::Ready { connection }
            }
            LocalEvent::Stopping => Input::Stopping { connection },
            LocalEvent::Closed(code) => {
                assert!(!std::mem::replace(&mut end.reported, true), "an end is reported once");
                Input::Closed { connection, code }
            }
        };
        if matches!(input, Input::Closed { .. }) {
            let sessions = self.nodes[n].sessions.values_mut();
            sessions
                .filter(|established| established.active == Some(connection))
                .for_each(|established| established.active = None);
        }
        let is_outdated = self.wires[w].ends[side].certificate != self.nodes[n].certificate;
        let is_ready = matches!(input, Input::Ready { .. });
        self.input(n, input);
        if is_ready && is_outdated {
            self.input(n, Input::Outdated { connection });
        }
    }

    /// Changes the certificate of a node.
    fn change_certificate(&mut self, n: usize) {
        self.nodes[n].certificate += 1;
        self.note(format!("{} presents {}", self.nodes[n].id, self.nodes[n].certificate));
        let active: Vec<_> = self.nodes[n]
            .ends
            .iter()
            .filter(|(connection, (w, side))| {
                let end = &self.wires[*w].ends[*side];
                end.connection == Some(**connection) && end.is_ready && !end.reported && end.stop.is_none()
            })
            .map(|(connection, _)| *connection)
            .collect();
        for connection in active {
            self.input(n, Input::Outdated { connection });
        }
    }

    /// Simulates an action of a user, or a failure.
    fn inject_event(&mut self) {
        let n = self.rng.usize(..self.nodes.len());
        let other = (n + self.rng.usize(1..self.nodes.len())) % self.nodes.len();
        let peer = self.nodes[other].id.name().clone();
        let open: Vec<_> = (0..self.wires.len())
            .flat_map(|w| [(w, 0), (w, 1)])
            .filter(|(w, side)| self.wires[*w].ends[*side].open && !self.wires[*w].cut)
            .collect();
        let wire = (!open.is_empty()).then(|| open[self.rng.usize(..open.len())]);
        match (self.rng.u8(..21), wire) {
            (0..=8, _) => {
                let urgent = self.rng.bool();
                self.request_connection(n, peer, urgent);
            }
            (9, _) => {
                self.nodes[n].waiting.remove(&peer);
                self.input(n, Input::Disconnect { peer });
            }
            (10..=11, Some((w, _))) => {
                self.note(format!("wire {w} is cut"));
                self.wires[w].cut = true;
            }
            (12..=13, Some((w, side))) if self.wires[w].ends[side].is_ready => {
                self.note(format!("wire {w} times out at side {side}"));
                self.close(w, side, CloseCode::LIVENESS_TIMEOUT.into());
            }
            (14..=17, Some((w, side))) if self.wires[w].ends[side].is_ready => {
                self.note(format!("wire {w} is idle at side {side}"));
                self.begin_stop(w, side, CloseCode::IDLE);
            }
            (18, _) => self.restart(n),
            (19, _) => {
                let node = self.nodes[other].id.clone();
                self.input(n, Input::GenerationEnded { node, reason: DisconnectReason::Dead });
            }
            (20, _) => self.change_certificate(n),
            _ => {}
        }
    }

    fn restart(&mut self, n: usize) {
        let old = self.nodes[n].id.clone();
        let generation = match self.rng.u8(..4) {
            0 => old.generation() - self.rng.u64(0..3),
            _ => old.generation() + self.rng.u64(1..3),
        };
        let is_graceful = self.rng.u8(..3) == 0;
        for wire in &mut self.wires {
            for side in 0..2 {
                if wire.nodes[side] != n {
                    continue;
                }
                if wire.ends[side].connection.is_none() {
                    // The dial has not reached the old generation yet, so it can reach the new one.
                    wire.cut |= wire.connecting.is_none();
                    continue;
                }
                if side == 0 {
                    wire.connecting = None;
                }
                if std::mem::take(&mut wire.ends[side].open) {
                    wire.close[1 - side] = Some(CloseCode::SHUTDOWN.into());
                    wire.cut |= !is_graceful;
                }
                // Data that the dead node had not read is lost.
                wire.frames[side].clear();
                wire.ends[side].local.clear();
                wire.ends[side].connection = Some(ConnectionId(0));
            }
        }
        let limits = self.nodes[n].limits;
        self.nodes[n] = self.new_node(NodeId::new(old.name().clone(), generation), limits);
        self.note(format!("{old} restarts as {}", self.nodes[n].id));
    }

    /// Checks the invariants that hold after every event.
    fn check(&self) {
        for node in &self.nodes {
            let machine = &node.machine;
            let listed: usize = machine.peers.values().map(|record| record.connections.len()).sum();
            assert_eq!(listed, machine.connections.len());
            let without_session = machine.peers.iter().filter(|(_, record)| record.session.is_none());
            assert!(without_session.map(|(name, _)| name).eq(&machine.without_session));
            let mut order = EvictionOrder::default();
            for (name, record) in &machine.peers {
                if let Some(session) = record.session.as_ref().filter(|session| session.is_up) {
                    order.insert(name, session);
                    let is_established = |it: &ConnectionRecord| matches!(it.state, State::Up | State::Stopping);
                    assert_eq!(session.idle_since.is_none(), record.connections.iter().any(is_established));
                }
            }
            assert_eq!(order, machine.eviction_order);
            for (name, record) in &machine.peers {
                for connection in &record.connections {
                    assert_eq!(machine.connections.get(&connection.id), Some(name));
                    let (w, side) = node.ends[&connection.id];
                    assert!(!self.wires[w].ends[side].reported, "a connection is kept after its end");
                }
                let is_up = record.session.as_ref().is_some_and(|session| session.is_up);
                let up = record.connections.iter().filter(|connection| connection.state == State::Up).count();
                assert!(up <= usize::from(is_up), "{up} connections are up");
                let half_up = record.session.is_some() && !is_up;
                assert!(
                    !half_up || !record.connections.is_empty(),
                    "a session that never came up outlives its connections"
                );
                let session = record.session.as_ref().filter(|session| session.is_up).map(|session| session.id);
                assert_eq!(session, node.sessions.get(name).map(|established| established.id));
                let is_connecting = record.connections.iter().any(|connection| !connection.needs_replacement());
                let is_due = machine.dials_due.iter().any(|(_, due)| due == name);
                assert!(!record.is_dial_requested || is_connecting || is_due, "a requested connection is forgotten");
            }
        }
    }

    /// Processes all pending events.
    fn settle(&mut self) {
        for _ in 0..2000 {
            let actions = self.actions();
            if actions.is_empty() {
                return;
            }
            self.step += 1;
            let action = actions[self.rng.usize(..actions.len())];
            self.run(action, true);
            self.check();
        }
        panic!("events are still pending after 2000 steps");
    }

    /// Checks that no connection uses an outdated certificate once no events are pending.
    fn check_certificates(&self) {
        for node in &self.nodes {
            for connection in node.machine.peers.values().flat_map(|record| &record.connections) {
                let (w, side) = node.ends[&connection.id];
                let certificate = self.wires[w].ends[side].certificate;
                assert_eq!(certificate, node.certificate, "{} kept an outdated connection", node.id);
                assert!(!connection.is_outdated);
            }
        }
    }

    /// Simulates a run without failures in which no session is ended. Connections open and close, and certificates
    /// change.
    fn run_without_failures(&mut self) {
        for _ in 0..self.rng.usize(20..150) {
            self.step += 1;
            let actions = self.actions();
            if actions.is_empty() || self.rng.u8(..5) == 0 {
                let n = self.rng.usize(..self.nodes.len());
                let other = (n + self.rng.usize(1..self.nodes.len())) % self.nodes.len();
                let peer = self.nodes[other].id.name().clone();
                if self.rng.bool() { self.request_connection(n, peer, false) } else { self.change_certificate(n) }
            } else {
                let action = actions[self.rng.usize(..actions.len())];
                self.run(action, true);
            }
            self.check();
        }
        self.settle();
        self.check_certificates();
        for node in &self.nodes {
            assert_eq!(node.waiting, BTreeSet::new(), "operations of {} still wait", node.id);
            assert!(node.ended.is_empty(), "{} lost a session", node.id);
        }
    }

    fn run_with_failures(&mut self) {
        for _ in 0..self.rng.usize(20..150) {
            self.step += 1;
            let actions = self.actions();
            if actions.is_empty() || self.rng.u8(..5) == 0 {
                self.inject_event();
            } else {
                let action = actions[self.rng.usize(..actions.len())];
                self.run(action, false);
            }
            self.check();
        }
        self.note("failures stop".to_owned());
        self.settle();
        for node in &self.nodes {
            assert_eq!(node.waiting, BTreeSet::new(), "operations of {} still wait", node.id);
        }
        self.check_certificates();
        for (n, m) in [(0, 1), (0, 2), (1, 2)] {
            if m < self.nodes.len() {
                self.connect_and_check(n, m);
            }
        }
    }

    /// Requests a connection, and checks that both sides then have one with the same session.
    fn connect_and_check(&mut self, n: usize, m: usize) {
        let (n, m) = if self.rng.bool() { (n, m) } else { (m, n) };
        let [one, other] = [n, m].map(|n| self.nodes[n].id.name().clone());
        // The first dials may find outdated counts, an ended generation, or an old session that must end first. Other
        // nodes may also report one later generation after another.
        for _ in 0..8 {
            self.request_connection(n, other.clone(), false);
            if self.rng.bool() {
                self.request_connection(m, one.clone(), true);
            }
            self.settle();
            if self.nodes[n].waiting.is_empty() && self.nodes[n].sessions.contains_key(&other) {
                break;
            }
        }
        let [here, there] = [(n, &other), (m, &one)].map(|(n, name)| {
            let node = &self.nodes[n];
            let established =
                node.sessions.get(name).unwrap_or_else(|| panic!("{} has no session with {name}", node.id));
            let connection = established.active.unwrap_or_else(|| panic!("{} has no connection to {name}", node.id));
            let record = &node.machine.peers[name];
            assert_eq!(record.connections.len(), 1, "{} has other connections to {name}", node.id);
            (established.label, node.ends[&connection].0, (record.ended, record.seen_ended), record.generation)
        });
        assert_eq!(here.0, there.0, "two sessions");
        assert_eq!(here.1, there.1, "two connections");
        assert_eq!(here.2, (there.2.1, there.2.0), "the sides disagree on the session counts");
        assert_eq!(here.3.map(|generation| generation.0), Some(self.nodes[m].id.generation()));
        assert_eq!(there.3.map(|generation| generation.0), Some(self.nodes[n].id.generation()));
    }
}

/// After any sequence of events, a requested connection leads to one session on which both sides agree.
#[test]
#[ignore = "slow"]
fn both_peers_agree_on_one_session_after_random_events() {
    for_each_seed(Sim::run_with_failures);
}

/// Certificates change at any time, with any dials. No session ends because of it, and no connection is left behind.
#[test]
#[ignore = "slow"]
fn certificate_change_ends_no_session() {
    for_each_seed(Sim::run_without_failures);
}

fn for_each_seed(scenario: impl Fn(&mut Sim)) {
    let seeds = seeds(0..300);
    let is_single = seeds.end - seeds.start == 1;
    for seed in seeds {
        let mut sim = Sim::new(seed);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| scenario(&mut sim)));
        if let Err(panic) = outcome {
            let shown = if is_single { sim.trace.len() } else { sim.trace.len().min(40) };
            eprintln!("{}", sim.trace[sim.trace.len() - shown..].join("\n"));
            eprintln!("failed with SEED={seed}");
            std::panic::resume_unwind(panic);
        }
    }
}
