//! Simulator for tests: the directories of several nodes and the sessions between them, with a virtual clock and a seed.
//!
//! Sessions deliver frames in order and without loss until they end. Each end notices the end of a session on its own.
//! Membership is simulated with a delay: each observer declares a crashed, frozen or partitioned node dead after some
//! seconds, at its own time. In a *sparse* world, a node has sessions only with its contacts, with its neighbours and with
//! the nodes that it has dialled.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::start_time;
use crate::proto::monitor::{MonitorId, Target};
use crate::proto::node::directory::*;
use crate::proto::registry::{ClaimRequest, ConflictId, ConflictRequest, NameChangeReason, NameOwner, Resolution};
use crate::proto::rendezvous;

/// A process: one generation of a node with its mailboxes and the notifications of its handles.
pub(super) struct Process {
    pub(super) id: NodeId,
    pub(super) directory: Directory,
    /// Sessions of this node by the index of the peer, with the number of the session and the generation of the peer.
    pub(super) sessions: BTreeMap<usize, (u64, NodeId)>,
    pub(super) mailboxes: BTreeSet<u64>,
    tracked: BTreeSet<u64>,
    last: u64,
    pub(super) is_ready: bool,
    pub(super) done: BTreeMap<RequestId, Result<ClaimResult, RegistryError>>,
    pub(super) names: BTreeMap<Text, NameOwner>,
    pub(super) events: Vec<(Text, Option<MailboxId>, NameChangeReason)>,
    pub(super) members: BTreeMap<(Text, MailboxId), u32>,
    pub(super) lost: Vec<(Text, u64, MailboxId)>,
    /// Results of requests and lost names, in order.
    pub(super) notified: Vec<(Instant, Notification)>,
    pub(super) downs: Vec<(MonitorId, DownReason)>,
    pub(super) conflicts: Vec<(ConflictId, ConflictRequest)>,
    pub(super) broken: Vec<NodeId>,
    neighbours: BTreeSet<NodeId>,
    frozen: Option<Vec<Event>>,
    /// Next timeout of the directory. It changes only when it processes an input or a timeout.
    timer: Option<Instant>,
    pub(super) sent_bytes: u64,
}

/// A notification of a handle.
#[derive(Clone, Debug)]
pub(super) enum Notification {
    Done(RequestId),
    Lost(Text, u64),
    Ended(Text, u64),
}

#[derive(Clone, Debug)]
enum Event {
    Deliver {
        from: usize,
        to: usize,
        session: u64,
        frame: Box<DirectoryFrame>,
    },
    /// Both nodes try to open a session, if they can reach each other.
    Connect {
        one: usize,
        other: usize,
    },
    /// Like `Connect`, but the node is notified if a fault has begun since its dial.
    Dial {
        node: usize,
        other: usize,
    },
    /// The observer may declare this generation dead, if it has been unreachable for too long.
    Detect {
        observer: usize,
        subject: usize,
        node_id: NodeId,
    },
    /// The observer loses its session with the subject, if that is still unreachable.
    LoseSession {
        observer: usize,
        subject: usize,
    },
    DialFailed {
        node: usize,
        peer: NodeName,
    },
    /// The observer learns about a member from others.
    Gossip {
        observer: usize,
        subject: usize,
    },
    /// In a sparse world, the node updates its members and its neighbours once per second.
    Probe(usize, NodeId),
    Freeze(usize),
    Thaw(usize),
}

pub(super) struct World {
    pub(super) seed: u64,
    pub(super) rng: fastrand::Rng,
    pub(super) now: Instant,
    pub(super) start: Instant,
    pub(super) nodes: Vec<Option<Process>>,
    names: Vec<NodeName>,
    generations: Vec<u64>,
    queue: BTreeMap<(Instant, u64), Event>,
    last_event: u64,
    last_session: u64,
    /// Arrival time of the last frame in each direction, which keeps the order.
    last_arrival: BTreeMap<(usize, usize), Instant>,
    /// Directed cuts: frames from the first node do not reach the second.
    cuts: BTreeSet<(usize, usize)>,
    /// Frames that wait for the end of a cut.
    blocked: BTreeMap<(usize, usize), Vec<Event>>,
    pub(super) tune: fn(&mut DirectorySetup),
    /// Time within which a new node has a session with nodes other than its contacts, unless one of the two dials. If
    /// it is longer than `SEED_CONNECT_TIME`, members first learn of each other by gossip.
    pub(super) connect_within: Duration,
    pub(super) is_sparse: bool,
    /// Dials that succeed when the frozen node continues: the dialler and that node.
    frozen_dials: BTreeSet<(usize, usize)>,
    /// Maximum latency of a frame.
    pub(super) latency: Duration,
    /// `TRACE=1` prints what nodes do.
    is_tracing: bool,
}

/// Time within which a new node has a session with its contacts, unless nodes meet slowly.
const SEED_CONNECT_TIME: Duration = Duration::from_millis(5);

/// Timeout of requests.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn text(name: &str) -> Text {
    name.into()
}

pub(super) fn setup(plan: BootstrapPlan) -> DirectorySetup {
    DirectorySetup {
        scopes: Vec::new(),
        plan,
        settle: Duration::from_secs(1),
        is_outbound_only: false,
        registry: registry::Params {
            rule: registry::ClaimOrder::Oldest,
            rules: Default::default(),
            arbiter_timeout: Duration::from_secs(1),
            handover_timeout: Duration::from_secs(2),
            grant_timeout: Duration::from_secs(10),
            max_names: 100_000,
            max_claims: 10_000,
            is_client: false,
            counts: Default::default(),
        },
        replication: replication::Limits {
            max_owner: 200_000,
            max_total: 1_000_000,
            max_tombstones: 1_000,
            max_members: 100_000,
            window: 256 * 1024,
            sync_interval: Duration::from_secs(1),
        },
        max_monitors: 100_000,
    }
}

/// Makes a node of a sparse world treat more than eight nodes as a large cluster.
pub(super) fn large_above_eight(setup: &mut DirectorySetup) {
    setup.registry.counts.small_cluster = 8;
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let now = start_time();
        Self {
            seed,
            rng: fastrand::Rng::with_seed(seed),
            now,
            start: now,
            nodes: Vec::new(),
            names: Vec::new(),
            generations: Vec::new(),
            queue: BTreeMap::new(),
            last_event: 0,
            last_session: 0,
            last_arrival: BTreeMap::new(),
            cuts: BTreeSet::new(),
            blocked: BTreeMap::new(),
            tune: |_| {},
            connect_within: SEED_CONNECT_TIME,
            is_sparse: false,
            frozen_dials: BTreeSet::new(),
            latency: Duration::from_millis(2),
            is_tracing: std::env::var("TRACE").is_ok(),
        }
    }

    /// Starts this number of nodes. The first one forms the cluster and the others join it. All are ready afterwards.
    pub(super) fn cluster(seed: u64, count: usize) -> Self {
        Self::cluster_with(seed, count, |_| {})
    }

    pub(super) fn cluster_with(seed: u64, count: usize, tune: fn(&mut DirectorySetup)) -> Self {
        Self { tune, ..Self::new(seed) }.with_nodes(count)
    }

    pub(super) fn sparse_cluster(seed: u64, count: usize, tune: fn(&mut DirectorySetup)) -> Self {
        Self { tune, is_sparse: true, ..Self::new(seed) }.with_nodes(count)
    }

    fn with_nodes(mut self, count: usize) -> Self {
        for _ in 0..count {
            self.add();
        }
        self.run_until("all are ready", 30, |world| world.all().all(|process| process.is_ready));
        // Time for the handovers of the arbiters to complete.
        self.run_for(Duration::from_secs(3));
        self
    }

    /// Starts another node, which joins the first.
    pub(super) fn add(&mut self) -> usize {
        let index = self.nodes.len();
        let plan = if index == 0 { BootstrapPlan::Found } else { BootstrapPlan::Seeds(vec![self.names[0].clone()]) };
        self.add_with(plan)
    }

    pub(super) fn add_with(&mut self, plan: BootstrapPlan) -> usize {
        let index = self.nodes.len();
        self.names.push(NodeName::parse(&format!("n{index:02}@h:1")).expect("a name"));
        self.generations.push(0);
        self.nodes.push(None);
        self.start_process(index, plan);
        index
    }

    pub(super) fn name(&self, node: usize) -> NodeName {
        self.names[node].clone()
    }

    /// Starts a process with the next generation of its name.
    pub(super) fn start_process(&mut self, node: usize, plan: BootstrapPlan) {
        assert!(self.nodes[node].is_none(), "a name has one process at a time");
        // The time of day, as in a real node.
        let time = (self.now - self.start).as_micros() as u64;
        self.generations[node] = time.max(self.generations[node] + 1);
        let id = NodeId::new(self.names[node].clone(), self.generations[node]);
        let contacts = if let BootstrapPlan::Seeds(names) = &plan { names.clone() } else { Vec::new() };
        let mut setup = setup(plan);
        (self.tune)(&mut setup);
        let directory = Directory::new(id.clone(), setup, self.rng.u64(..), self.now);
        self.nodes[node] = Some(Process {
            id: id.clone(),
            directory,
            sessions: BTreeMap::new(),
            mailboxes: BTreeSet::new(),
            tracked: BTreeSet::new(),
            last: 0,
            is_ready: false,
            done: BTreeMap::new(),
            names: BTreeMap::new(),
            events: Vec::new(),
            members: BTreeMap::new(),
            lost: Vec::new(),
            notified: Vec::new(),
            downs: Vec::new(),
            conflicts: Vec::new(),
            broken: Vec::new(),
            neighbours: BTreeSet::new(),
            frozen: None,
            timer: None,
            sent_bytes: 0,
        });
        if self.is_sparse {
            let phase = Duration::from_millis(self.rng.u64(0..1_000));
            self.schedule(phase, Event::Probe(node, id.clone()));
        }
        self.handle(node, Input::Live { node: id, may_be_arbiter: true });
        self.drain(node);
        for other in 0..self.nodes.len() {
            if other == node {
                continue;
            }
            let is_contact = contacts.contains(&self.names[other]);
            let is_slow = self.connect_within > SEED_CONNECT_TIME;
            let contact = SEED_CONNECT_TIME.max(self.connect_within / 4);
            let within = if is_contact { contact } else { self.connect_within };
            if is_contact || !self.is_sparse {
                self.schedule_connect(node, other, within.as_millis() as u64);
            }
            if is_slow || self.is_sparse {
                for (observer, subject) in [(node, other), (other, node)] {
                    let after = Duration::from_millis(self.rng.u64(0..500));
                    self.schedule(after, Event::Gossip { observer, subject });
                }
            }
        }
    }

    pub(super) fn restart(&mut self, node: usize) {
        let other = usize::from(node == 0);
        let plan = BootstrapPlan::Seeds(vec![self.names[other].clone()]);
        self.start_process(node, plan);
    }

    /// Crashes the node.
    pub(super) fn crash(&mut self, node: usize) {
        let Some(process) = self.nodes[node].take() else { return };
        for observer in 0..self.nodes.len() {
            self.schedule_detect(observer, node, process.id.clone());
        }
    }

    /// Ends the node, whose host reports the closed port. Observers declare it dead within a second.
    pub(super) fn kill(&mut self, node: usize) {
        let Some(process) = self.nodes[node].take() else { return };
        for observer in 0..self.nodes.len() {
            let after = Duration::from_millis(self.rng.u64(500..750));
            self.schedule(after, Event::Detect { observer, subject: node, node_id: process.id.clone() });
        }
    }

    /// Makes the node leave and stop.
    pub(super) fn stop(&mut self, node: usize) {
        self.handle(node, Input::Withdraw(Withdrawal::All));
        // Time for its last frames to arrive.
        self.run_for(Duration::from_millis(20));
        let Some(process) = self.nodes[node].take() else { return };
        for observer in 0..self.nodes.len() {
            if self.can_reach(node, observer) && self.nodes[observer].is_some() {
                self.end_session(observer, node, DisconnectReason::Left);
                self.handle(observer, Input::Gone { node: process.id.clone(), how: MemberRemoval::Left });
            } else {
                self.schedule_detect(observer, node, process.id.clone());
            }
        }
    }

    pub(super) fn freeze(&mut self, node: usize) {
        let Some(process) = &mut self.nodes[node] else { return };
        process.frozen.get_or_insert_default();
        let id = process.id.clone();
        for observer in 0..self.nodes.len() {
            self.schedule_detect(observer, node, id.clone());
        }
    }

    pub(super) fn thaw(&mut self, node: usize) {
        let Some(events) = self.nodes[node].as_mut().and_then(|process| process.frozen.take()) else { return };
        // Precedes everything else that arrives now.
        for event in events {
            self.apply_event(event);
        }
        for other in 0..self.nodes.len() {
            if !self.is_sparse {
                self.schedule_connect(node, other, 2_000);
            } else if self.frozen_dials.remove(&(other, node)) {
                self.schedule_connect(node, other, 500);
            }
        }
    }

    /// Freezes a node for a while. Up to four seconds are too short for a declared death.
    pub(super) fn pause(&mut self, node: usize, after: Duration, length: Duration) {
        self.schedule(after, Event::Freeze(node));
        self.schedule(after + length, Event::Thaw(node));
    }

    /// Drops all traffic between the two sides.
    pub(super) fn cut(&mut self, side: &[usize]) {
        for one in 0..self.nodes.len() {
            for other in 0..self.nodes.len() {
                if side.contains(&one) != side.contains(&other) {
                    self.cuts.insert((one, other));
                    if let Some(id) = self.nodes[other].as_ref().map(|process| process.id.clone()) {
                        self.schedule_detect(one, other, id);
                    }
                }
            }
        }
    }

    /// Cuts the connection between two nodes. Others reach both, so neither is declared dead.
    pub(super) fn cut_pair(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.cuts.insert((from, to));
            let after = Duration::from_millis(self.rng.u64(9_000..11_000));
            self.schedule(after, Event::LoseSession { observer: from, subject: to });
        }
    }

    pub(super) fn heal(&mut self) {
        self.cuts.clear();
        // Precedes everything else that arrives now.
        for event in std::mem::take(&mut self.blocked).into_values().flatten() {
            self.apply_event(event);
        }
        for one in 0..self.nodes.len() {
            for other in 0..one {
                // If only one end has noticed the end of a session, the other one does with its next frame.
                let has_session = |node: usize, peer| {
                    self.nodes[node].as_ref().is_some_and(|process| process.sessions.contains_key(&peer))
                };
                if !self.is_sparse || has_session(one, other) != has_session(other, one) {
                    self.schedule_connect(one, other, 2_000);
                }
            }
        }
    }

    fn can_reach(&self, from: usize, to: usize) -> bool {
        !self.cuts.contains(&(from, to))
    }

    fn is_unresponsive(&self, subject: usize, observer: usize) -> bool {
        let is_frozen = self.nodes[subject].as_ref().is_none_or(|process| process.frozen.is_some());
        is_frozen || !self.can_reach(subject, observer)
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.last_event += 1;
        self.queue.insert((self.now + after, self.last_event), event);
    }

    fn schedule_connect(&mut self, one: usize, other: usize, within_ms: u64) {
        let after = Duration::from_millis(self.rng.u64(0..within_ms) + 1);
        self.schedule(after, Event::Connect { one, other });
    }

    fn schedule_detect(&mut self, observer: usize, subject: usize, node_id: NodeId) {
        if observer != subject {
            let after = Duration::from_millis(self.rng.u64(4_000..6_000));
            self.schedule(after, Event::Detect { observer, subject, node_id });
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Process> {
        self.nodes.iter().flatten()
    }

    pub(super) fn process(&self, node: usize) -> &Process {
        self.nodes[node].as_ref().expect("the node is running")
    }

    // Commands of handles.

    pub(super) fn open(&mut self, node: usize) -> u64 {
        let process = self.nodes[node].as_mut().expect("the node is running");
        process.last += 1;
        process.mailboxes.insert(process.last);
        process.last
    }

    pub(super) fn mailbox_id(&self, node: usize, serial: u64) -> MailboxId {
        MailboxId::new(self.process(node).id.clone(), serial)
    }

    pub(super) fn close(&mut self, node: usize, serial: u64) {
        let Some(process) = &mut self.nodes[node] else { return };
        process.mailboxes.remove(&serial);
        if process.tracked.remove(&serial) {
            self.handle(node, Input::Closed { serial, gone: MailboxEnd::Closed, reason: None });
        }
    }

    pub(super) fn request(&mut self, node: usize, input: impl FnOnce(RequestId) -> Input) -> RequestId {
        self.last_event += 1;
        let id = RequestId(self.last_event);
        self.handle(node, input(id));
        id
    }

    pub(super) fn register(&mut self, node: usize, name: &str, serial: u64) -> RequestId {
        self.register_as(node, name, serial, None)
    }

    pub(super) fn register_as(
        &mut self,
        node: usize,
        name: &str,
        serial: u64,
        replacing: Option<MailboxId>,
    ) -> RequestId {
        let (scope, tag, metadata) = (text(""), text("u64"), Bytes::new());
        let request = ClaimRequest { scope, name: text(name), serial, tag, metadata, replacing, timeout: TIMEOUT };
        self.request(node, |id| Input::Registry(registry::Input::Register { id, request }))
    }

    pub(super) fn unregister(&mut self, node: usize, name: &str, owner: MailboxId) -> RequestId {
        let (scope, name) = (text(""), text(name));
        let unregister = |id| registry::Input::Unregister { id, scope, name, owner, timeout: TIMEOUT };
        self.request(node, |id| Input::Registry(unregister(id)))
    }

    pub(super) fn update(
        &mut self,
        node: usize,
        name: &str,
        owner: MailboxId,
        version: u64,
        metadata: Bytes,
    ) -> RequestId {
        let (scope, name) = (text(""), text(name));
        let update = |id| registry::Input::Update { id, scope, name, owner, version, metadata, timeout: TIMEOUT };
        self.request(node, |id| Input::Registry(update(id)))
    }

    pub(super) fn resolve(&mut self, node: usize, id: ConflictId, resolution: Resolution) {
        self.handle(node, Input::Registry(registry::Input::Resolved { id, resolution }));
    }

    pub(super) fn join(&mut self, node: usize, group: &str, serial: u64, count: u32) {
        self.handle(node, Input::Join { scope: text(""), group: text(group), serial, tag: text("u64"), count });
    }

    pub(super) fn monitor(&mut self, node: usize, target: Target) -> MonitorId {
        self.last_event += 1;
        let monitor = MonitorId(self.last_event);
        let input = monitor::Input::Start { monitor, target, mailbox: None, until_dead: false };
        self.handle(node, Input::Monitor(input));
        monitor
    }

    /// Runs until the request has a result.
    pub(super) fn result(&mut self, node: usize, id: RequestId) -> Result<ClaimResult, RegistryError> {
        self.run_until("the request has a result", 30, |world| world.process(node).done.contains_key(&id));
        self.process(node).done[&id].clone()
    }

    pub(super) fn owner(&self, node: usize, name: &str) -> Option<MailboxId> {
        self.process(node).names.get(name).map(|owner| owner.mailbox_id.clone())
    }

    // Time.

    pub(super) fn handle(&mut self, node: usize, input: Input) {
        let now = self.now;
        if self.is_tracing && !matches!(input, Input::Frame { .. }) {
            println!("{:>9.4} {node} <- {input:?}", (now - self.start).as_secs_f64());
        }
        if let Some(process) = &mut self.nodes[node] {
            process.directory.handle(input, now);
            self.drain(node);
        }
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.step(end) {}
        self.now = end;
    }

    pub(super) fn run_until(&mut self, what: &str, seconds: u64, mut condition: impl FnMut(&Self) -> bool) {
        let end = self.now + Duration::from_secs(seconds);
        while !condition(self) {
            assert!(self.step(end), "seed {}: not within {seconds} s: {what}", self.seed);
        }
    }

    /// Runs the next event before `end`. Returns false if there is none.
    pub(super) fn step(&mut self, end: Instant) -> bool {
        let timer = self.nodes.iter().enumerate().filter_map(|(node, process)| {
            let process = process.as_ref().filter(|process| process.frozen.is_none())?;
            Some((process.timer?, node))
        });
        let timer = timer.min();
        let event = self.queue.first_key_value().map(|((at, _), _)| *at);
        match (timer, event) {
            (Some((due, node)), at) if at.is_none_or(|at| due < at) => {
                if due > end {
                    return false;
                }
                self.now = self.now.max(due);
                let now = self.now;
                if let Some(process) = &mut self.nodes[node] {
                    process.directory.handle_timeout(now);
                }
                self.drain(node);
                true
            }
            (_, Some(at)) if at <= end => {
                let Some((_, event)) = self.queue.pop_first() else { return false };
                self.now = self.now.max(at);
                self.apply_event(event);
                true
            }
            _ => false,
        }
    }

    fn apply_event(&mut self, event: Event) {
        match event {
            Event::Deliver { from, to, session, .. } => {
                if !self.can_reach(from, to) {
                    self.blocked.entry((from, to)).or_default().push(event);
                    return;
                }
                let Some(process) = &mut self.nodes[to] else { return };
                if let Some(frozen) = &mut process.frozen {
                    frozen.push(event);
                    return;
                }
                let Event::Deliver { frame, .. } = event else { return };
                if let Some((_, from)) = process.sessions.get(&from).filter(|(number, _)| *number == session) {
                    let from = from.clone();
                    self.handle(to, Input::Frame { from, frame: *frame });
                } else if self.is_sparse {
                    self.schedule_connect(from, to, 5);
                }
            }
            Event::Connect { one, other } => self.connect(one, other),
            Event::Dial { node, other } => {
                self.connect(node, other);
                if self.nodes[node].as_ref().is_some_and(|process| !process.sessions.contains_key(&other)) {
                    self.schedule(Duration::from_secs(1), Event::DialFailed { node, peer: self.name(other) });
                }
            }
            Event::Detect { observer, subject, node_id } => {
                let same = self.nodes[subject].as_ref().is_some_and(|process| process.id == node_id);
                if same && !self.is_unresponsive(subject, observer) {
                    return;
                }
                let Some(process) = &self.nodes[observer] else { return };
                if process.frozen.is_some() {
                    let after = Duration::from_secs(1);
                    return self.schedule(after, Event::Detect { observer, subject, node_id });
                }
                if process.directory.live.contains(&node_id) {
                    if process.sessions.get(&subject).is_some_and(|(_, peer)| *peer == node_id) {
                        self.end_session(observer, subject, DisconnectReason::Dead);
                    }
                    self.handle(observer, Input::Gone { node: node_id, how: MemberRemoval::Died });
                }
            }
            Event::LoseSession { observer, subject } => {
                if !self.can_reach(subject, observer) {
                    self.end_session(observer, subject, DisconnectReason::ConnectionLost);
                }
            }
            Event::DialFailed { node, peer } => {
                let has_session = |process: &Process| process.sessions.values().any(|(_, id)| *id.name() == peer);
                if !self.nodes[node].as_ref().is_some_and(has_session) {
                    self.handle(node, Input::DialFailed { peer });
                }
            }
            Event::Probe(node, id) => self.probe(node, id),
            Event::Gossip { observer, subject } if self.is_sparse => self.learn(observer, subject),
            Event::Gossip { observer, subject } => {
                let node_id = self.nodes[subject].as_ref().map(|process| process.id.clone());
                let is_unknown = |node_id: &NodeId| {
                    self.nodes[observer].as_ref().is_some_and(|process| !process.directory.live.contains(node_id))
                };
                if let Some(node) = node_id.filter(is_unknown) {
                    self.handle(observer, Input::Live { node, may_be_arbiter: self.is_dialable(subject) });
                }
            }
            Event::Freeze(node) => self.freeze(node),
            Event::Thaw(node) => self.thaw(node),
        }
    }

    /// Reports a running node to an observer that can reach it. A frozen node does not refute its death.
    fn learn(&mut self, observer: usize, subject: usize) {
        let (Some(process), Some(other)) = (&self.nodes[observer], &self.nodes[subject]) else { return };
        let (node, directory) = (other.id.clone(), &process.directory);
        let stays_dead = other.frozen.is_some() && directory.dead.get(node.name()) == Some(&node);
        if process.frozen.is_some()
            || stays_dead
            || !self.can_reach(subject, observer)
            || directory.live.contains(&node)
        {
            return;
        }
        if let Some(stale) = directory.live.iter().find(|id| id.name() == node.name()).cloned() {
            self.end_session(observer, subject, DisconnectReason::Superseded);
            self.handle(observer, Input::Gone { node: stale, how: MemberRemoval::Replaced });
        }
        self.handle(observer, Input::Live { node, may_be_arbiter: self.is_dialable(subject) });
    }

    /// Connects a node to its neighbours on two rings.
    fn probe(&mut self, node: usize, id: NodeId) {
        if self.nodes[node].as_ref().is_none_or(|process| process.id != id) {
            return;
        }
        self.schedule(Duration::from_secs(1), Event::Probe(node, id.clone()));
        if self.process(node).frozen.is_some() {
            return;
        }
        if !self.process(node).directory.live.iter().eq(self.all().map(|process| &process.id)) {
            (0..self.nodes.len()).for_each(|subject| self.learn(node, subject));
        }
        let (own, mut neighbours) = (rendezvous::weight(&id, "ring"), BTreeSet::new());
        let others = self.process(node).directory.live.iter();
        let others = others.map(|other| (rendezvous::weight(other, "ring").wrapping_sub(own), other));
        let others: Vec<_> = others.filter(|(ahead, _)| *ahead != 0).collect();
        for factor in [1, 0x9e37_79b9_7f4a_7c15] {
            let ahead = |(ahead, _): &&(u64, _)| ahead.wrapping_mul(factor);
            let nearest = others.iter().min_by_key(ahead).into_iter().chain(others.iter().max_by_key(ahead));
            neighbours.extend(nearest.map(|(_, other)| (*other).clone()));
        }
        for neighbour in &neighbours {
            if !self.process(node).directory.replication.is_connected(neighbour) {
                self.apply_output(node, Output::Dial { peer: neighbour.name().clone() });
            }
        }
        if self.process(node).neighbours != neighbours {
            self.handle(node, Input::Neighbours(neighbours.iter().cloned().collect()));
            self.nodes[node].as_mut().expect("the node is running").neighbours = neighbours;
        }
    }

    /// Returns whether a node reports that it can be dialled. The simulated network does not enforce it.
    fn is_dialable(&self, node: usize) -> bool {
        let process = self.process(node);
        !process.directory.outbound_only.contains(&process.id)
    }

    fn end_session(&mut self, node: usize, peer: usize, reason: DisconnectReason) {
        let ended = self.nodes[node].as_mut().and_then(|process| process.sessions.remove(&peer));
        if let Some((_, peer)) = ended {
            self.handle(node, Input::SessionDown { peer, reason });
        }
    }

    fn connect(&mut self, one: usize, other: usize) {
        if one == other || !self.can_reach(one, other) || !self.can_reach(other, one) {
            return;
        }
        let (Some(a), Some(b)) = (&self.nodes[one], &self.nodes[other]) else { return };
        if a.frozen.is_some() || b.frozen.is_some() {
            return;
        }
        let number = |process: &Process, peer| process.sessions.get(&peer).map(|(number, _)| *number);
        if number(a, other).is_some() && number(a, other) == number(b, one) {
            return;
        }
        let ids = [a.id.clone(), b.id.clone()];
        // Report the unnoticed end of the previous session first.
        for (node, peer) in [(one, other), (other, one)] {
            self.end_session(node, peer, DisconnectReason::EndedByPeer);
        }
        self.last_session += 1;
        let session = self.last_session;
        for (node, peer, node_id) in [(one, other, ids[1].clone()), (other, one, ids[0].clone())] {
            let stale =
                self.process(node).directory.live.iter().find(|id| id.name() == node_id.name() && **id != node_id);
            if let Some(stale) = stale.cloned() {
                self.handle(node, Input::Gone { node: stale, how: MemberRemoval::Replaced });
            }
            let Some(process) = &mut self.nodes[node] else { continue };
            process.sessions.insert(peer, (session, node_id.clone()));
            let is_known = process.directory.live.contains(&node_id);
            let source = IpAddr::from((peer as u32).to_be_bytes()).into();
            self.handle(node, Input::SessionUp { peer: node_id.clone(), source, is_client: false });
            if !is_known {
                self.handle(node, Input::Live { node: node_id.clone(), may_be_arbiter: self.is_dialable(peer) });
            }
            self.handle(node, Input::Connected { peer: node_id });
        }
    }

    fn drain(&mut self, node: usize) {
        while let Some(output) = self.nodes[node].as_mut().and_then(|process| process.directory.poll_output()) {
            self.apply_output(node, output);
        }
        if let Some(process) = &mut self.nodes[node] {
            process.timer = process.directory.poll_timeout();
        }
    }

    fn apply_output(&mut self, node: usize, output: Output) {
        if self.is_tracing && !matches!(output, Output::Send { frame: DirectoryFrame::Replication(_), .. }) {
            println!("{:>9.4} {node}: {output:?}", (self.now - self.start).as_secs_f64());
        }
        let index_of = |name: &NodeName| self.names.iter().position(|other| other == name);
        match output {
            Output::Send { to, frame } => {
                let Some(peer) = index_of(to.name()) else { return };
                let Some(process) = &mut self.nodes[node] else { return };
                process.sent_bytes += encoded_len(&frame);
                let Some((session, _)) = process.sessions.get(&peer).cloned() else { return };
                let after = Duration::from_micros(self.rng.u64(100..self.latency.as_micros() as u64));
                let last = self.last_arrival.get(&(node, peer)).copied().unwrap_or(self.now);
                let at = (self.now + after).max(last);
                self.last_arrival.insert((node, peer), at);
                self.last_event += 1;
                let frame = Box::new(frame);
                self.queue.insert((at, self.last_event), Event::Deliver { from: node, to: peer, session, frame });
            }
            Output::Dial { peer } => {
                let Some(other) = index_of(&peer) else { return };
                let is_reachable = self.can_reach(node, other) && self.can_reach(other, node);
                let is_running = self.nodes[other].as_ref().is_some_and(|process| process.frozen.is_none());
                if is_reachable && is_running {
                    let after = Duration::from_millis(self.rng.u64(0..5) + 1);
                    self.schedule(after, Event::Dial { node, other });
                } else {
                    // A frozen process responds when it continues.
                    let is_frozen = is_reachable && self.nodes[other].is_some();
                    if is_frozen {
                        self.frozen_dials.insert((node, other));
                    }
                    let after = Duration::from_secs(if is_frozen { 5 } else { 1 });
                    self.schedule(after, Event::DialFailed { node, peer });
                }
            }
            Output::Track { serial } => {
                let Some(process) = &mut self.nodes[node] else { return };
                if process.mailboxes.contains(&serial) {
                    process.tracked.insert(serial);
                } else {
                    self.handle(node, Input::Closed { serial, gone: MailboxEnd::NotFound, reason: None });
                }
            }
            output => {
                let (seed, now) = (self.seed, self.now);
                if let Some(process) = &mut self.nodes[node] {
                    process.record(seed, now, output);
                }
            }
        }
    }
}

impl Process {
    fn record(&mut self, seed: u64, now: Instant, output: Output) {
        match output {
            Output::Registry(registry::Event::Done { id, result }) => {
                self.notified.push((now, Notification::Done(id)));
                let old = self.done.insert(id, result);
                assert_eq!(old, None, "seed {seed}: a request has one result");
            }
            Output::Registry(registry::Event::NameChanged { name, owner, reason, .. }) => {
                let old = self.names.get(&name);
                assert!(
                    old.is_some() || owner.is_some(),
                    "seed {seed}: {name} has no owner before or after the change: {reason:?}"
                );
                assert_ne!(old, owner.as_ref(), "seed {seed}: nothing changed: {name}, {reason:?}");
                self.events.push((name.clone(), owner.as_ref().map(|owner| owner.mailbox_id.clone()), reason));
                match owner {
                    Some(owner) => drop(self.names.insert(name, owner)),
                    None => drop(self.names.remove(&name)),
                }
            }
            Output::Member { group, mailbox_id, count, .. } => {
                if count > 0 {
                    self.members.insert((group, mailbox_id), count);
                } else {
                    self.members.remove(&(group, mailbox_id));
                }
            }
            Output::Registry(registry::Event::Lost { name, serial, winner, .. }) => {
                self.notified.push((now, Notification::Lost(name.clone(), serial)));
                self.lost.push((name, serial, winner));
            }
            Output::Registry(registry::Event::RegistrationEnded { name, serial, .. }) => {
                self.notified.push((now, Notification::Ended(name, serial)));
            }
            Output::Registry(registry::Event::Conflict { id, conflict }) => self.conflicts.push((id, conflict)),
            Output::Monitor(monitor::Event::Down { monitor, reason, .. }) => {
                assert!(
                    self.downs.iter().all(|(notified, _)| *notified != monitor),
                    "seed {seed}: a monitor ends once"
                );
                self.downs.push((monitor, reason));
            }
            Output::Ready => self.is_ready = true,
            Output::Violation { peer } => self.broken.push(peer),
            Output::Monitor(monitor::Event::CountChanged { .. }) => {}
            Output::Send { .. } | Output::Dial { .. } | Output::Track { .. } => unreachable!("handled before"),
        }
    }
}

fn encoded_len(frame: &DirectoryFrame) -> u64 {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    bytes.len() as u64
}
