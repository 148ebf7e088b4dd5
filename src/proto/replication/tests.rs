//! Tests of the replication of one node whose peers the test plays, and of several nodes that are connected by ordered
//! channels.

mod convergence;
mod hostile;
mod sessions;
mod slow;
#[cfg(target_os = "linux")]
mod speed;
mod sync;

use std::collections::{BTreeSet, btree_map};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::wire::directory::replication::{Binding, EndReason, GroupMembership, LogSummary};

const INTERVAL: Duration = Duration::from_secs(10);

const LIMITS: Limits = Limits {
    max_owner: 1000,
    max_total: 10_000,
    max_tombstones: 100,
    max_members: 100_000,
    window: 256 * 1024,
    sync_interval: INTERVAL,
};

fn id(name: &str) -> NodeId {
    node_id(name, 1)
}

fn node_id(name: &str, generation: u64) -> NodeId {
    NodeId::new(format!("{name}@10.0.0.1:1").parse().unwrap(), generation)
}

/// Starts a session with the peer. Nodes share a host if their names begin with the same letter.
fn up(peer: &NodeId) -> Input {
    let host = peer.name().as_str().as_bytes()[0];
    Input::SessionUp { peer: peer.clone(), source: IpAddr::from([10, 0, 0, host]).into() }
}

fn text(text: &str) -> Text {
    text.into()
}

fn name(name: &str) -> EntryKey {
    EntryKey::Name(name.into())
}

fn bound(serial: u64) -> EntryState {
    let (tag, metadata) = (text("tag"), Bytes::from_static(b"metadata"));
    EntryState::Bound(Arc::new(Binding { serial, claimed_at: serial, after: None, tag, metadata }))
}

/// A binding that counts as 5 entries.
fn large(serial: u64) -> EntryState {
    let EntryState::Bound(binding) = bound(serial) else { unreachable!() };
    EntryState::Bound(Arc::new(Binding { metadata: vec![0; 1024].into(), ..Binding::clone(&binding) }))
}

fn gone() -> EntryState {
    EntryState::Gone(EndReason::Unregistered)
}

fn entry(version: u64, key: &str, state: EntryState) -> Entry {
    Entry { version, key: name(key), state }
}

fn changed(owner: &NodeId, key: &str, version: u64, state: Option<EntryState>, cause: ChangeCause) -> Output {
    Output::Changed(Change { scope: text(""), owner: owner.clone(), key: name(key), version, state, cause })
}

/// Digest of a log with these entries.
fn digest_of(entries: &[Entry]) -> u64 {
    let mut log = Log::default();
    entries.iter().for_each(|entry| log.insert(entry.version, entry.key.clone(), entry.state.clone(), 100));
    log.digest()
}

/// Replication of one node. The test plays its peers.
struct Harness {
    node: Replication,
    now: Instant,
}

impl Harness {
    fn new() -> Self {
        Self::with(LIMITS, &[""])
    }

    fn with(limits: Limits, scopes: &[&str]) -> Self {
        let now = Instant::now();
        let scopes: Vec<_> = scopes.iter().copied().map(Text::from).collect();
        Self { node: Replication::new(id("me"), &scopes, limits, 1, now), now }
    }

    fn handle(&mut self, input: Input) -> Vec<Output> {
        self.node.handle(input, self.now);
        self.outputs()
    }

    fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.node.poll_output()).collect()
    }

    fn receive(&mut self, from: &NodeId, frame: Frame) -> Vec<Output> {
        self.handle(Input::Frame { from: from.clone(), frame })
    }

    fn live(&mut self, node: &NodeId) {
        self.handle(Input::Live { node: node.clone() });
    }

    /// Connects a live peer that belongs to the default scope and has no entries of this node.
    fn connect(&mut self, peer: &NodeId) -> Vec<Output> {
        self.live(peer);
        self.handle(up(peer));
        self.handle(Input::Connected { peer: peer.clone() });
        self.receive(peer, status(0, 0))
    }

    fn tick(&mut self) -> Vec<Output> {
        self.now = self.node.poll_timeout().unwrap();
        self.node.handle_timeout(self.now);
        self.outputs()
    }

    fn write(&mut self, key: &str, state: EntryState) -> Vec<Output> {
        self.node.write("", name(key), state);
        self.outputs()
    }

    /// Returns the visible names of that node.
    fn names(&self, owner: &NodeId) -> Vec<String> {
        let names = self.node.visible("", owner).map(|(key, ..)| key);
        names.map(|key| if let EntryKey::Name(name) = key { name.to_string() } else { format!("{key:?}") }).collect()
    }
}

fn status(version: u64, digest: u64) -> Frame {
    Frame::Status { scopes: vec![OwnLogSummary { scope: text(""), version, digest }] }
}

/// Entries of the sender's own log.
fn delta(since: u64, upto: u64, digest: Option<u64>, entries: Vec<Entry>) -> Frame {
    Frame::Entries(Entries { scope: text(""), owner: None, since, upto, is_reset: false, digest, entries })
}

fn snapshot(upto: u64, digest: Option<u64>, entries: Vec<Entry>) -> Frame {
    Frame::Entries(Entries { scope: text(""), owner: None, since: 0, upto, is_reset: true, digest, entries })
}

/// Turns a frame about the sender's own log into a relayed one.
fn relayed(frame: Frame, of: &NodeId) -> Frame {
    match frame {
        Frame::Entries(Entries { scope, since, upto, is_reset, digest, entries, .. }) => {
            Frame::Entries(Entries { scope, owner: Some(of.clone()), since, upto, is_reset, digest, entries })
        }
        frame => frame,
    }
}

fn ack(version: u64) -> Frame {
    Frame::Ack { scope: text(""), owner: None, version }
}

fn vector(logs: Vec<LogSummary>, is_request: bool) -> Frame {
    Frame::LogVector { scope: text(""), logs, is_request }
}

fn summary(owner: &NodeId, version: u64, digest: u64) -> LogSummary {
    LogSummary { owner: owner.clone(), version, digest }
}

fn log_request(owner: &NodeId, since: u64) -> Frame {
    Frame::LogRequest { scope: text(""), owner: owner.clone(), since }
}

fn send(to: &NodeId, frame: Frame) -> Output {
    Output::Send { to: to.clone(), frame }
}

fn violation(peer: &NodeId, violation: ProtocolViolation) -> Output {
    Output::Violation { peer: peer.clone(), violation }
}

/// Returns the number of sent entries of all logs.
fn entries_in(outputs: &[Output]) -> usize {
    let entries = outputs.iter().map(|output| match output {
        Output::Send { frame: Frame::Entries(Entries { entries, .. }), .. } => entries.len(),
        _ => 0,
    });
    entries.sum()
}

/// Approximate size of a frame on the wire, in bytes.
fn size(frame: &Frame) -> usize {
    let node = |node: &NodeId| node.name().as_str().len() + 9;
    match frame {
        Frame::Status { scopes } => {
            4 + scopes.iter().map(|own_summary| 1 + own_summary.scope.len() + 16).sum::<usize>()
        }
        Frame::Entries(Entries { scope, owner, entries, .. }) => {
            let bytes: usize = entries.iter().map(Entry::size_bound).sum();
            32 + scope.len() + owner.as_ref().map_or(0, node) + bytes
        }
        Frame::Ack { scope, owner, .. } => 12 + scope.len() + owner.as_ref().map_or(0, node),
        Frame::Digest { scope, .. } => 11 + scope.len(),
        Frame::Buckets { scope, digests, .. } => 5 + scope.len() + 8 * digests.len(),
        Frame::LogVector { scope, logs, .. } | Frame::Announcement { scope, logs } => {
            4 + scope.len() + logs.iter().map(|summary| node(&summary.owner) + 16).sum::<usize>()
        }
        Frame::LogRequest { scope, owner, .. } => 11 + scope.len() + node(owner),
    }
}

/// The state that a subscriber derives from the changes of a node.
#[derive(Debug, Default)]
struct View(BTreeMap<(Text, NodeId, EntryKey), (u64, EntryState)>);

impl View {
    fn apply(&mut self, change: &Change) {
        let key = (change.scope.clone(), change.owner.clone(), change.key.clone());
        match &change.state {
            Some(state) if !log::is_tombstone(state) => _ = self.0.insert(key, (change.version, state.clone())),
            _ => _ = self.0.remove(&key),
        }
    }
}

/// Nodes that are connected by channels.
struct Net {
    now: Instant,
    rng: fastrand::Rng,
    nodes: BTreeMap<NodeId, (Replication, View)>,
    /// Sessions, with the lower id first, and whether they are connected.
    sessions: BTreeMap<(NodeId, NodeId), bool>,
    /// Directions in which no frame arrives, although the session is connected.
    cut: BTreeSet<(NodeId, NodeId)>,
    channels: BTreeMap<(NodeId, NodeId), VecDeque<Frame>>,
    changes: Vec<(NodeId, Change)>,
    synced: Vec<(NodeId, NodeId)>,
    dialled: Vec<(NodeId, NodeName)>,
    violations: Vec<(NodeId, NodeId, ProtocolViolation)>,
    bytes: usize,
    entries: usize,
}

impl Net {
    /// Creates nodes that are all members of the cluster and have no sessions.
    fn new(names: &[&str], limits: Limits, seed: u64) -> Self {
        let ids: Vec<_> = names.iter().map(|name| (id(name), vec![text("")])).collect();
        Self::with(&ids, limits, seed)
    }

    fn with(ids: &[(NodeId, Vec<Text>)], limits: Limits, seed: u64) -> Self {
        let mut net = Self {
            now: Instant::now(),
            rng: fastrand::Rng::with_seed(seed),
            nodes: BTreeMap::new(),
            sessions: BTreeMap::new(),
            cut: BTreeSet::new(),
            channels: BTreeMap::new(),
            changes: Vec::new(),
            synced: Vec::new(),
            dialled: Vec::new(),
            violations: Vec::new(),
            bytes: 0,
            entries: 0,
        };
        for (id, scopes) in ids {
            let seed = net.rng.u64(..);
            net.nodes
                .insert(id.clone(), (Replication::new(id.clone(), scopes, limits, seed, net.now), View::default()));
        }
        for (id, _) in ids {
            for (other, _) in ids {
                net.handle(id, Input::Live { node: other.clone() });
            }
        }
        net
    }

    fn node(&self, name: &str) -> &Replication {
        &self.nodes[&id(name)].0
    }

    fn handle(&mut self, at: &NodeId, input: Input) {
        self.nodes.get_mut(at).unwrap().0.handle(input, self.now);
        self.drain(at);
    }

    fn write(&mut self, at: &str, scope: &str, key: EntryKey, state: EntryState) {
        self.nodes.get_mut(&id(at)).unwrap().0.write(scope, key, state);
        self.drain(&id(at));
    }

    fn drain(&mut self, at: &NodeId) {
        while let Some(output) = self.nodes.get_mut(at).unwrap().0.poll_output() {
            match output {
                Output::Send { to, frame } => {
                    assert!(self.sessions.contains_key(&pair(at, &to)), "{at} sends {frame:?} without a session");
                    self.bytes += size(&frame);
                    self.entries +=
                        if let Frame::Entries(Entries { entries, .. }) = &frame { entries.len() } else { 0 };
                    self.channels.entry((at.clone(), to)).or_default().push_back(frame);
                }
                Output::Changed(change) => {
                    self.nodes.get_mut(at).unwrap().1.apply(&change);
                    self.changes.push((at.clone(), change));
                }
                Output::Synced { peer } => self.synced.push((at.clone(), peer)),
                Output::Dial { peer } => self.dialled.push((at.clone(), peer)),
                Output::Acknowledged { .. } => {}
                Output::Violation { peer, violation } => self.violations.push((at.clone(), peer, violation)),
            }
        }
    }

    fn connect(&mut self, a: &NodeId, b: &NodeId) {
        if let btree_map::Entry::Vacant(vacant) = self.sessions.entry(pair(a, b)) {
            vacant.insert(true);
            for (at, peer) in [(a, b), (b, a)] {
                self.handle(at, up(peer));
                self.handle(at, Input::Connected { peer: peer.clone() });
            }
        }
    }

    fn connect_all(&mut self, pairs: &[(&str, &str)]) {
        pairs.iter().for_each(|(a, b)| self.connect(&id(a), &id(b)));
    }

    /// Ends the session and drops the frames in flight.
    fn cut(&mut self, a: &NodeId, b: &NodeId) {
        if self.sessions.remove(&pair(a, b)).is_some() {
            for (at, peer) in [(a, b), (b, a)] {
                self.channels.remove(&(at.clone(), peer.clone()));
                self.handle(at, Input::SessionDown { peer: peer.clone() });
            }
        }
    }

    /// Connects or disconnects a session. Frames in flight are kept.
    fn set_connected(&mut self, a: &NodeId, b: &NodeId, is_connected: bool) {
        let present = self.sessions.get_mut(&pair(a, b));
        if present.is_some_and(|present| std::mem::replace(present, is_connected) != is_connected) {
            for (at, peer) in [(a, b), (b, a)] {
                let peer = peer.clone();
                self.handle(at, if is_connected { Input::Connected { peer } } else { Input::Disconnected { peer } });
            }
        }
    }

    /// Delivers one frame from a random channel.
    fn deliver(&mut self) -> bool {
        let is_open = |ends: &(NodeId, NodeId)| {
            self.sessions.get(&pair(&ends.0, &ends.1)) == Some(&true) && !self.cut.contains(ends)
        };
        let ready = self.channels.iter().filter(|(ends, frames)| is_open(ends) && !frames.is_empty());
        let ready: Vec<_> = ready.map(|(ends, _)| ends.clone()).collect();
        if ready.is_empty() {
            return false;
        }
        let ends = &ready[self.rng.usize(..ready.len())];
        let frame = self.channels.get_mut(ends).unwrap().pop_front().unwrap();
        self.handle(&ends.1, Input::Frame { from: ends.0.clone(), frame });
        true
    }

    fn settle(&mut self) {
        while self.deliver() {}
    }

    /// Advances the time. All frames arrive immediately.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.settle();
        while let Some((at, due)) = self.next_timeout().filter(|(_, due)| *due <= end) {
            self.now = due;
            self.nodes.get_mut(&at).unwrap().0.handle_timeout(due);
            self.drain(&at);
            self.settle();
        }
        self.now = end;
    }

    fn next_timeout(&self) -> Option<(NodeId, Instant)> {
        let due = self.nodes.iter().map(|(id, (node, _))| (node.poll_timeout().unwrap(), id));
        due.min().map(|(due, id)| (id.clone(), due))
    }

    /// Returns the owner's entries that are visible at a node, and checks that its changes lead to the same state.
    fn visible_entries(&self, at: &NodeId, scope: &str, owner: &NodeId) -> BTreeMap<EntryKey, (u64, EntryState)> {
        let (node, view) = &self.nodes[at];
        let visible = node.visible(scope, owner);
        let visible: BTreeMap<_, _> =
            visible.map(|(key, version, state)| (key.clone(), (version, state.clone()))).collect();
        let changes =
            view.0.iter().filter(|((log_scope, log_owner, _), _)| **log_scope == *scope && log_owner == owner);
        let changes: BTreeMap<_, _> = changes.map(|((_, _, key), seen)| (key.clone(), seen.clone())).collect();
        assert_eq!(visible, changes, "the entries of {owner} at {at} differ from the reported changes");
        visible
    }

    /// Checks that all nodes in the scope see the same entries of every owner as the owner itself.
    fn assert_converged(&self, scope: &str) {
        for at in self.nodes.keys().filter(|at| self.nodes[*at].0.is_in_scope(scope)) {
            for owner in self.nodes.keys() {
                assert_eq!(
                    self.visible_entries(at, scope, owner),
                    self.visible_entries(owner, scope, owner),
                    "{at} of {owner}"
                );
            }
        }
    }
}

fn pair(a: &NodeId, b: &NodeId) -> (NodeId, NodeId) {
    if a < b { (a.clone(), b.clone()) } else { (b.clone(), a.clone()) }
}
