//! Adapter that runs [`Membership`] in the simulator, with numbers for nodes and generations.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::machine::{
    Change, DisconnectKind as SimDisconnectKind, FIRST_GENERATION, Id, Input as SimInput, Machine, MemberStatus,
    Output as SimOutput, Path as SimPath, Priority as SimPriority, State, Transport as SimTransport,
};
use crate::id::{NodeId, NodeName};
use crate::proto::membership::{
    DisconnectKind, Input, Lifeguard, Member, MemberChange, MemberState, Membership, Output, PacketPriority, Params,
    PathInfo, Profile, Transport,
};
use crate::wire::NodeFlags;

/// Parameters of the machines.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    pub(crate) params: Params,
}

impl Default for Tuning {
    /// The defaults for a local network.
    fn default() -> Self {
        let secs = Duration::from_secs;
        let params = Params {
            max_small_cluster: crate::proto::rendezvous::MAX_SMALL_CLUSTER,
            probe_interval: secs(1),
            probe_timeout: Duration::from_millis(500),
            dial_allowance: secs(1),
            indirect_probes: 3,
            max_health_score: 7,
            suspicion_multiplier: 4,
            max_suspicion_multiplier: 6,
            suspicion_confirmations: 2,
            retransmit_multiplier: 4,
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 3,
            gossip_to_dead_time: secs(30),
            sync_interval: secs(30),
            reconnect_interval: secs(10),
            dead_retention: secs(600),
            kept_connections: 3,
            max_members: 16_384,
            max_publications: 256,
            lifeguard: Lifeguard { probe: true, suspicion: true, buddy: true },
            requires_suspicion_before_death: true,
        };
        Self { params }
    }
}

impl Tuning {
    /// The parameters of the measurements in the Lifeguard paper.
    pub fn paper() -> Self {
        let mut tuning = Self::default();
        tuning.params.suspicion_multiplier = 5;
        tuning.params.suspicion_confirmations = 3;
        tuning.params.max_health_score = 8;
        tuning
    }

    pub fn lifeguard(mut self, probe: bool, suspicion: bool, buddy: bool) -> Self {
        self.params.lifeguard = Lifeguard { probe, suspicion, buddy };
        self.params.requires_suspicion_before_death = suspicion;
        self
    }

    pub fn max_health_score(&self) -> u32 {
        self.params.max_health_score
    }

    /// Returns the maximum duration of a suspicion in a cluster of this size, with a margin for late timers.
    pub fn max_suspicion(&self, nodes: u32) -> Duration {
        let lifeguard = if self.params.lifeguard.suspicion { self.params.max_suspicion_multiplier } else { 1 };
        let scale = f64::from(nodes.max(1)).log10().max(1.0);
        let multiplier = f64::from(self.params.suspicion_multiplier * lifeguard);
        self.params.probe_interval.mul_f64(multiplier * scale) + Duration::from_secs(1)
    }
}

/// Data shared by all machines.
#[derive(Debug)]
pub struct Setup {
    params: Params,
    names: Rc<[NodeName]>,
    /// Nodes from this number on cannot be dialled.
    not_dialable_from: u32,
}

impl Setup {
    /// Creates the shared data for up to this number of nodes.
    pub fn new(tuning: Tuning, nodes: u32) -> Self {
        let name = |node| NodeName::parse(&format!("{node}@simulated")).expect("the name is valid");
        Self { params: tuning.params, names: (0..nodes).map(name).collect(), not_dialable_from: u32::MAX }
    }

    fn profile(&self, node: u32) -> Profile {
        let flags = flags(node, self.not_dialable_from);
        Profile { addresses: Vec::new(), flags, metadata: bytes::Bytes::new() }
    }
}

/// `Membership` with numbers instead of names.
#[derive(Debug)]
pub struct MembershipMachine {
    pub(crate) membership: Membership,
    names: Rc<[NodeName]>,
    not_dialable_from: u32,
}

impl MembershipMachine {
    fn id(&self, id: Id) -> NodeId {
        id_of(&self.names, id)
    }

    fn flags(&self, node: u32) -> NodeFlags {
        flags(node, self.not_dialable_from)
    }
}

fn flags(node: u32, not_dialable_from: u32) -> NodeFlags {
    let not_dialable = node >= not_dialable_from;
    NodeFlags { not_dialable, client: false, relay: !not_dialable }
}

fn id_of(names: &[NodeName], id: Id) -> NodeId {
    NodeId::new(names[id.node as usize].clone(), id.generation.into())
}

fn node_index(name: &NodeName) -> u32 {
    name.local().parse().expect("nodes are named by their numbers")
}

fn sim_id(id: &NodeId) -> Id {
    Id { node: node_index(id.name()), generation: u32::try_from(id.born()).expect("generations are small numbers") }
}

fn sim_member(member: &Member) -> MemberStatus {
    let state = match member.state {
        MemberState::Alive => State::Alive,
        MemberState::Suspect => State::Suspect,
        MemberState::Dead => State::Dead,
        MemberState::Left => State::Left,
    };
    MemberStatus { id: sim_id(&member.id), state, incarnation: member.incarnation }
}

fn path_info(path: SimPath) -> PathInfo {
    PathInfo { rtt: path.rtt, queueing: Duration::ZERO, max_datagram: path.max_datagram }
}

impl Machine for MembershipMachine {
    type Setup = Setup;

    fn new(setup: &Setup, id: Id, seed: u64, now: Instant) -> Self {
        let own = id_of(&setup.names, id);
        let membership = Membership::new(own, setup.profile(id.node), setup.params, seed, now);
        Self { membership, names: setup.names.clone(), not_dialable_from: setup.not_dialable_from }
    }

    fn template(setup: &Setup, nodes: u32, now: Instant) -> Self {
        let mut template = Self::new(setup, Id { node: 0, generation: FIRST_GENERATION }, 0, now);
        let path = PathInfo { rtt: Duration::from_millis(1), queueing: Duration::ZERO, max_datagram: 1_162 };
        for node in 1..nodes {
            let peer = template.id(Id { node, generation: FIRST_GENERATION });
            let flags = template.flags(node);
            let connected = Input::Connected { peer: peer.clone(), addresses: Vec::new(), flags, path };
            template.membership.handle(connected, now);
            template.membership.handle(Input::Disconnected { peer, reason: DisconnectKind::Idle }, now);
            while template.membership.poll_output().is_some() {}
        }
        template
    }

    fn fork(&self, id: Id, seed: u64, now: Instant) -> Self {
        let membership = self.membership.fork(&self.id(id), seed, now);
        Self { membership, names: self.names.clone(), not_dialable_from: self.not_dialable_from }
    }

    fn handle(&mut self, input: SimInput, now: Instant) {
        let input = match input {
            SimInput::Packet { from, transport, path: sim_path, packet } => {
                let transport = if transport == SimTransport::Stream { Transport::Stream } else { Transport::Datagram };
                Input::Packet { from: self.id(from), transport, path: path_info(sim_path), packet }
            }
            SimInput::Connected { peer, path: sim_path } => Input::Connected {
                peer: self.id(peer),
                addresses: Vec::new(),
                flags: self.flags(peer.node),
                path: path_info(sim_path),
            },
            SimInput::Disconnected { peer, reason } => {
                let reason = match reason {
                    SimDisconnectKind::Idle => DisconnectKind::Idle,
                    SimDisconnectKind::Left => DisconnectKind::Left,
                    SimDisconnectKind::Requested => DisconnectKind::Requested,
                    SimDisconnectKind::Lost => DisconnectKind::Lost,
                };
                Input::Disconnected { peer: self.id(peer), reason }
            }
            SimInput::DialFailed { node } => Input::DialFailed { peer: self.names[node as usize].clone() },
            SimInput::PeerActive { peer, at } => Input::PeerActive { peer: self.id(peer), at },
            SimInput::SetMetadata { metadata } => Input::SetMetadata { metadata },
            SimInput::Publish { topic, body } => Input::Publish { topic, body: body.into() },
            SimInput::Leave => Input::Leave,
            SimInput::NotSuperseded => Input::NotSuperseded,
        };
        self.membership.handle(input, now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.membership.handle_timeout(now);
    }

    fn poll_output(&mut self) -> Option<SimOutput> {
        Some(match self.membership.poll_output()? {
            Output::Send { to, transport, priority, packet } => {
                let transport = match transport {
                    Transport::Datagram => SimTransport::Datagram,
                    Transport::Stream => SimTransport::Stream,
                };
                let priority = match priority {
                    PacketPriority::Probe => SimPriority::Probe,
                    PacketPriority::Gossip => SimPriority::Gossip,
                    PacketPriority::Sync => SimPriority::Sync,
                };
                SimOutput::Send { to: node_index(to.name()), transport, priority, packet }
            }
            Output::Dial { peer } => SimOutput::Dial { node: node_index(&peer) },
            Output::Event(event) => sim_event(&event),
            Output::Publication { body, .. } => SimOutput::Publication { body: body.envelope },
            Output::Superseded { .. } => SimOutput::Superseded,
            // The process is the same, even if its generation was raised.
            Output::GenerationRaised { id } => SimOutput::GenerationRaised { generation: sim_id(&id).generation },
            Output::LeaveSent => SimOutput::LeaveSent,
            Output::RelaysChanged | Output::Reached { .. } | Output::CheckPort(_) | Output::ProcessEnded(_) => {
                return self.poll_output();
            }
        })
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.membership.poll_timeout()
    }

    fn probes_about_to_fail(&self, now: Instant) -> Vec<Id> {
        self.membership.probes_about_to_fail(now).iter().map(sim_id).collect()
    }

    fn for_each_member(&self, visit: &mut dyn FnMut(MemberStatus)) {
        self.membership.members().for_each(|member| visit(sim_member(&member)));
    }

    fn live(&self) -> usize {
        self.membership.live()
    }

    fn score(&self) -> u32 {
        self.membership.score()
    }
}

fn sim_event(event: &MemberChange) -> SimOutput {
    let (change, status) = match event {
        MemberChange::Joined(member) => (Change::Joined, sim_member(member)),
        MemberChange::Superseded { old, member } => {
            (Change::Superseded { old: sim_id(old).generation }, sim_member(member))
        }
        MemberChange::Suspected { member, .. } => (Change::Suspected, sim_member(member)),
        MemberChange::Refuted(member) => (Change::Refuted, sim_member(member)),
        MemberChange::Died { member, .. } => (Change::Died, sim_member(member)),
        MemberChange::Returned(member) => (Change::Returned, sim_member(member)),
        MemberChange::Left(member) => (Change::Left, sim_member(member)),
        MemberChange::Updated(member) => (Change::Updated, sim_member(member)),
        MemberChange::Forgotten(id) => {
            (Change::Forgotten, MemberStatus { id: sim_id(id), state: State::Dead, incarnation: 0 })
        }
    };
    SimOutput::Event { change, status }
}
