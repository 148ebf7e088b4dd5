//! Tests of one machine with scripted peers, and of a few machines with perfect connections.

mod connections;
mod hostile;
mod leave;
mod ports;
mod probes;
mod properties;
mod publications;
mod reports;
#[cfg(target_os = "linux")]
mod speed;
mod suspicions;
mod sync;

use std::collections::BTreeMap;

use super::*;
use crate::wire::membership::{MemberInfo, Summary, encode_all};

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) const PATH: PathInfo =
    PathInfo { rtt: Duration::from_millis(1), queueing: Duration::ZERO, max_datagram: 1162 };

pub(super) fn params() -> Params {
    Params {
        probe_interval: secs(1),
        probe_timeout: millis(500),
        dial_allowance: secs(1),
        indirect_probes: 3,
        max_health_score: 7,
        suspicion_multiplier: 4,
        max_suspicion_multiplier: 6,
        suspicion_confirmations: 2,
        retransmit_multiplier: 4,
        gossip_interval: millis(200),
        gossip_fanout: 3,
        gossip_to_dead_time: secs(30),
        sync_interval: secs(30),
        reconnect_interval: secs(10),
        dead_retention: secs(600),
        kept_connections: 3,
        max_members: 16_384,
        max_publications: 256,
        max_small_cluster: MAX_SMALL_CLUSTER,
        lifeguard: Lifeguard { probe: true, suspicion: true, buddy: true },
        // Accept deaths at once. Deaths without a suspicion have tests of their own.
        requires_suspicion_before_death: false,
    }
}

fn id(name: &str) -> NodeId {
    NodeId::new(format!("{name}@10.0.0.1:1").parse().unwrap(), 1)
}

fn short(name: &str) -> ShortId {
    ShortId::of(&id(name))
}

/// Returns the info of a member with an empty profile.
fn member_info(id: NodeId, state: MemberState, incarnation: u64) -> MemberInfo {
    let (flags, addresses, metadata) = (NodeFlags::default(), vec![], Bytes::new());
    MemberInfo { id, state, incarnation, profile: 0, flags, addresses, metadata }
}

fn alive(name: &str, incarnation: u64) -> SwimFrame {
    SwimFrame::Alive { subject: short(name), incarnation, profile: 0 }
}

fn suspect(name: &str, incarnation: u64, reporter: &str) -> SwimFrame {
    SwimFrame::Suspect { subject: short(name), incarnation, reporter: short(reporter) }
}

fn dead(name: &str, incarnation: u64, reporter: &str) -> SwimFrame {
    SwimFrame::Dead { subject: short(name), incarnation, reporter: short(reporter) }
}

fn left(name: &str, incarnation: u64) -> SwimFrame {
    SwimFrame::Left { subject: short(name), incarnation }
}

/// Behaviour of a scripted peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    /// Responds to pings, sends nacks for others, and refutes reports about itself.
    Healthy,
    /// Sends nothing.
    Unresponsive,
    /// Like `Healthy`, but ignores requests for indirect probes.
    IgnoresPingReq,
    /// Loses all datagrams.
    OnlyStreams,
}

/// One machine, `m`, with scripted peers. Periodic timers are postponed until a test needs them.
struct Fixture {
    now: Instant,
    node: Membership,
    outputs: Vec<(Instant, Output)>,
    behaviours: BTreeMap<NodeId, Behaviour>,
    /// Incarnation of each peer.
    incarnations: BTreeMap<NodeId, u64>,
}

impl Fixture {
    fn new() -> Self {
        Self::with(params(), Profile::default())
    }

    fn with(params: Params, profile: Profile) -> Self {
        let now = Instant::now();
        let node = Membership::new(id("m"), profile, params, 7, now);
        let (outputs, behaviours, incarnations) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        let mut fixture = Self { now, node, outputs, behaviours, incarnations };
        let far = now + secs(1 << 30);
        (fixture.node.next_probe, fixture.node.next_sync, fixture.node.next_reconnect) = (far, far, far);
        fixture.settle();
        fixture
    }

    /// Creates a node that is connected to these peers and idle.
    fn connected_to(names: &[&str]) -> Self {
        let mut fixture = Self::new();
        fixture.connect_all(names);
        fixture
    }

    fn connect_all(&mut self, names: &[&str]) {
        names.iter().for_each(|name| self.connect(&id(name)));
        self.clear_pending();
        // The handshakes do not acknowledge later probes.
        self.run(millis(1));
    }

    /// Discards queued updates, syncs and recorded outputs.
    fn clear_pending(&mut self) {
        (self.node.updates, self.node.exchange, self.node.next_gossip) = (UpdateQueue::default(), None, None);
        self.node.queued_syncs.clear();
        self.outputs.clear();
    }

    fn connect(&mut self, peer: &NodeId) {
        self.handle(Input::Connected {
            peer: peer.clone(),
            addresses: vec![],
            flags: NodeFlags::default(),
            path: PATH,
        });
    }

    fn disconnect(&mut self, name: &str, reason: DisconnectKind) {
        self.handle(Input::Disconnected { peer: id(name), reason });
    }

    fn handle(&mut self, input: Input) {
        self.node.handle(input, self.now);
        self.settle();
    }

    /// Delivers a packet from a peer.
    fn receive(&mut self, from: &str, frames: &[SwimFrame]) {
        self.receive_from(&id(from), frames);
    }

    fn receive_from(&mut self, from: &NodeId, frames: &[SwimFrame]) {
        self.receive_bytes(from, encode_all(frames));
    }

    fn receive_bytes(&mut self, from: &NodeId, packet: Bytes) {
        self.handle(Input::Packet { from: from.clone(), transport: Transport::Datagram, path: PATH, packet });
    }

    /// Delivers the member info of these members from a peer.
    fn receive_member_info(&mut self, by: &str, names: &[&str]) {
        for name in names {
            self.receive(by, &[SwimFrame::MemberInfo(member_info(id(name), MemberState::Alive, 0))]);
        }
    }

    fn slot(&self, name: &str) -> Slot {
        self.node.table.by_name(id(name).name()).unwrap()
    }

    fn probe(&mut self, name: &str) {
        self.node.probe_soon(self.slot(name), self.now);
        self.settle();
    }

    fn settle(&mut self) {
        while let Some(output) = self.node.poll_output() {
            if let Output::Send { to, transport, packet, .. } = &output
                && let Some(response) = self.respond(to, *transport, packet)
            {
                let (from, transport) = (to.clone(), *transport);
                self.node
                    .handle(Input::Packet { from, transport, path: PATH, packet: encode_all(&response) }, self.now);
            }
            self.outputs.push((self.now, output));
        }
    }

    fn respond(&mut self, of: &NodeId, transport: Transport, packet: &Bytes) -> Option<Vec<SwimFrame>> {
        let behaviour = self.behaviours.get(of).copied().unwrap_or(Behaviour::Healthy);
        if behaviour == Behaviour::Unresponsive
            || (behaviour == Behaviour::OnlyStreams && transport == Transport::Datagram)
        {
            return None;
        }
        let own = self.incarnations.entry(of.clone()).or_default();
        let mut response = Vec::new();
        for frame in frames(packet) {
            match frame {
                SwimFrame::Ping { seq, .. } => response.push(SwimFrame::Ack { seq, incarnation: *own }),
                SwimFrame::PingReq { seq, .. } if behaviour == Behaviour::Healthy => {
                    response.push(SwimFrame::Nack { seq })
                }
                SwimFrame::Suspect { subject, incarnation, .. }
                | SwimFrame::Dead { subject, incarnation, .. }
                | SwimFrame::Left { subject, incarnation }
                    if subject == ShortId::of(of) && incarnation >= *own =>
                {
                    *own = incarnation + 1;
                    response.push(SwimFrame::Alive { subject, incarnation: *own, profile: 0 });
                }
                _ => {}
            }
        }
        (!response.is_empty()).then_some(response)
    }

    /// Advances the time. Timers that are due at the end fire.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(due) = self.node.poll_timeout().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.node.handle_timeout(self.now);
            assert!(self.node.poll_timeout().is_none_or(|next| next > self.now), "the timer is due again at once");
            self.settle();
        }
        self.now = end;
    }

    /// Returns all frames that were sent since the last call.
    fn sent(&mut self) -> Vec<(NodeId, Transport, SwimFrame)> {
        let mut sent = Vec::new();
        for (_, output) in self.outputs.extract_if(.., |(_, output)| matches!(output, Output::Send { .. })) {
            if let Output::Send { to, transport, packet, .. } = output {
                sent.extend(frames(&packet).into_iter().map(|frame| (to.clone(), transport, frame)));
            }
        }
        sent
    }

    fn sent_to(&mut self, name: &str) -> Vec<SwimFrame> {
        let sent = self.sent().into_iter().filter(|(to, _, _)| *to == id(name));
        sent.map(|(_, _, frame)| frame).collect()
    }

    fn events(&mut self) -> Vec<MemberChange> {
        let events = self.outputs.extract_if(.., |(_, output)| matches!(output, Output::Event(_)));
        let events =
            events.filter_map(|(_, output)| if let Output::Event(event) = output { Some(event) } else { None });
        events.collect()
    }

    fn dials(&mut self) -> Vec<NodeName> {
        let dials = self.outputs.extract_if(.., |(_, output)| matches!(output, Output::Dial { .. }));
        dials.filter_map(|(_, output)| if let Output::Dial { peer } = output { Some(peer) } else { None }).collect()
    }

    fn member(&self, name: &str) -> Member {
        self.node.member(id(name).name()).unwrap()
    }

    fn state(&self, name: &str) -> (MemberState, u64) {
        let member = self.member(name);
        (member.state, member.incarnation)
    }

    fn set_behaviour(&mut self, name: &str, behaviour: Behaviour) {
        self.behaviours.insert(id(name), behaviour);
    }

    /// Returns the time until a member is declared dead, if that happens within a minute.
    fn time_until_death(&mut self, name: &str) -> Option<Duration> {
        let start = self.now;
        self.outputs.clear();
        self.run(secs(60));
        let death = self.outputs.iter().find(
            |(_, output)| matches!(output, Output::Event(MemberChange::Died { member, .. }) if member.id == id(name)),
        );
        death.map(|(when, _)| *when - start)
    }
}

fn frames(packet: &Bytes) -> Vec<SwimFrame> {
    read(packet.clone()).map(|frame| frame.expect("sent frames are well-formed")).collect()
}

/// A few connected nodes whose packets arrive at once.
struct Cluster {
    now: Instant,
    nodes: BTreeMap<NodeName, Membership>,
    events: Vec<(NodeId, MemberChange)>,
    /// Received publications: receiver, origin and value.
    publications: Vec<(NodeId, NodeId, Bytes)>,
    unresponsive: Vec<NodeId>,
    /// Number of packets and bytes sent.
    packets: usize,
    bytes: usize,
    largest_packet: usize,
    /// Number of further packets that arrive. The rest is lost.
    limit: Option<usize>,
}

impl Cluster {
    fn new(names: &[&str]) -> Self {
        let now = Instant::now();
        let (events, publications, unresponsive) = (Vec::new(), Vec::new(), Vec::new());
        let mut cluster = Self {
            now,
            nodes: BTreeMap::new(),
            events,
            publications,
            unresponsive,
            packets: 0,
            bytes: 0,
            largest_packet: 0,
            limit: None,
        };
        for (seed, name) in names.iter().enumerate() {
            let node = Membership::new(id(name), Profile::default(), params(), seed as u64, now);
            cluster.nodes.insert(node.id().name().clone(), node);
        }
        for (n, first) in names.iter().enumerate() {
            names[..n].iter().for_each(|second| cluster.connect(first, second));
        }
        cluster.settle();
        cluster
    }

    fn connect(&mut self, first: &str, second: &str) {
        for (at, peer) in [(first, second), (second, first)] {
            let connected =
                Input::Connected { peer: id(peer), addresses: vec![], flags: NodeFlags::default(), path: PATH };
            self.handle(&id(at), connected);
        }
    }

    fn node(&mut self, name: &str) -> &mut Membership {
        self.nodes.get_mut(id(name).name()).unwrap()
    }

    fn handle(&mut self, node: &NodeId, input: Input) {
        let now = self.now;
        self.nodes.get_mut(node.name()).unwrap().handle(input, now);
    }

    /// Delivers packets until none is left.
    fn settle(&mut self) {
        let mut steps = 0;
        while self.step() {
            steps += 1;
            assert!(steps < 1000, "the nodes do not stop sending packets");
        }
    }

    /// Delivers the packets in transit. Returns false if there are none.
    fn step(&mut self) -> bool {
        let mut sent = Vec::new();
        for node in self.nodes.values_mut() {
            while let Some(output) = node.poll_output() {
                match output {
                    Output::Send { to, transport, packet, .. } => {
                        self.packets += 1;
                        self.bytes += packet.len();
                        self.largest_packet = self.largest_packet.max(packet.len());
                        sent.push((node.id().clone(), to, transport, packet));
                    }
                    Output::Event(event) => self.events.push((node.id().clone(), event)),
                    Output::Publication { from, body, .. } => {
                        self.publications.push((node.id().clone(), from, body.envelope))
                    }
                    _ => {}
                }
            }
        }
        let is_quiet = sent.is_empty();
        for (from, to, transport, packet) in sent {
            if self.limit.is_some_and(|limit| limit == 0) {
                continue;
            }
            self.limit = self.limit.map(|limit| limit - 1);
            if !self.unresponsive.contains(&from) && !self.unresponsive.contains(&to) {
                self.handle(&to, Input::Packet { from, transport, path: PATH, packet });
            }
        }
        !is_quiet
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let due = self.nodes.values().filter(|node| !self.unresponsive.contains(node.id()));
            let Some(due) = due.filter_map(Membership::poll_timeout).min().filter(|due| *due <= end) else { break };
            self.now = due;
            for node in self.nodes.values_mut().filter(|node| !self.unresponsive.contains(node.id())) {
                if node.poll_timeout().is_some_and(|next| next <= due) {
                    node.handle_timeout(due);
                }
            }
            self.settle();
        }
        self.now = end;
    }

    fn state(&self, at: &str, of: &str) -> MemberState {
        self.nodes[id(at).name()].member(id(of).name()).unwrap().state
    }
}

#[test]
fn healthy_members_are_never_suspected() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d", "e"]);
    cluster.run(secs(600));
    for node in cluster.nodes.values() {
        let counters = node.counters();
        assert_eq!((counters.failures, counters.suspicions, node.score(), node.live()), (0, 0, 0, 5));
        assert!(counters.probes > 500 && counters.acks == counters.probes, "{counters:?}");
    }
    assert!(cluster.events.iter().all(|(_, event)| matches!(event, MemberChange::Joined(_))));
}

/// All nodes suspect an unresponsive member and then declare it dead, and no other member.
#[test]
fn unresponsive_member_is_suspected_then_declared_dead() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d", "e"]);
    cluster.run(secs(10));
    cluster.events.clear();
    cluster.unresponsive.push(id("e"));
    cluster.run(secs(30));
    for at in ["a", "b", "c", "d"] {
        assert_eq!(cluster.state(at, "e"), MemberState::Dead);
        assert_eq!(cluster.nodes[id(at).name()].live(), 4);
    }
    let about: Vec<_> = cluster.events.iter().map(|(_, event)| event.clone()).collect();
    assert_eq!(about.len(), 8, "{about:#?}");
    assert!(about.iter().all(|event| match event {
        MemberChange::Suspected { member, .. } | MemberChange::Died { member, .. } => member.id == id("e"),
        _ => false,
    }));
}

/// A node that was falsely declared dead refutes this at once, and returns in the same generation.
#[test]
fn falsely_dead_member_refutes_and_returns() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    cluster.unresponsive.push(id("c"));
    cluster.run(secs(30));
    assert_eq!(cluster.state("a", "c"), MemberState::Dead);
    cluster.unresponsive.clear();
    cluster.run(secs(30));
    assert_eq!(cluster.state("a", "c"), MemberState::Alive);
    assert_eq!(cluster.state("b", "c"), MemberState::Alive);
    assert!(cluster.node("a").member(id("c").name()).unwrap().incarnation >= 1);
    let returned =
        cluster.events.iter().filter(|(_, event)| matches!(event, MemberChange::Returned(m) if m.id == id("c")));
    assert_eq!(returned.count(), 2);
}

/// All nodes report that a leaving node has left, and none suspects it.
#[test]
fn leaving_node_is_reported_as_left() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    cluster.run(secs(2));
    cluster.events.clear();
    cluster.handle(&id("c"), Input::Leave);
    cluster.settle();
    assert_eq!((cluster.state("a", "c"), cluster.state("b", "c")), (MemberState::Left, MemberState::Left));
    cluster.run(secs(60));
    assert!(cluster.events.iter().all(|(_, event)| matches!(event, MemberChange::Left(_))), "{:?}", cluster.events);
}
