//! Bootstrap of a cluster: decides when a node is ready.
//!
//! A node becomes ready when it has copied the names and groups of a ready peer, or when it founds the cluster. All
//! ready nodes therefore go back to one founder. Two founders create two clusters, which merge when they meet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::{Duration, Instant};

use crate::id::{NodeId, NodeName};
use crate::proto::rendezvous::MAX_SMALL_CLUSTER;
use crate::util::trees::IntoTree;

/// Maximum number of members that the founder of a large cluster dials per `settle_delay`.
const MAX_DIALS: usize = 256;

/// Time for a new peer to announce that it is ready, in round trips and at most. It covers a lost packet.
const ANNOUNCEMENT_ROUND_TRIPS: u32 = 5;
const MAX_ANNOUNCEMENT_TIME: Duration = Duration::from_secs(20);

/// Rule that selects the founder of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BootstrapPlan {
    /// This node has no seeds, so it founds a cluster.
    Found,
    /// The nodes list each other as seeds. The node with the lowest name founds the cluster once all of them are up
    /// and none is ready.
    Seeds(Vec<NodeName>),
    /// The node with the lowest name founds the cluster once this number of nodes is up, including itself, and none is
    /// ready.
    Expect(usize),
    /// The name of the seed at this host and port is unknown. This node founds no cluster before [`Input::Plan`].
    Unnamed(String),
}

#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// A session with the peer started.
    Up { peer: NodeId },
    /// A new connection has this round trip.
    RoundTrip(Duration),
    /// The session with the peer ended.
    Down { peer: NodeId },
    /// The peer announced that it is ready.
    PeerReady { peer: NodeId },
    /// This node has received all names and groups of the peer.
    Synced { peer: NodeId },
    /// The node became a live member.
    Live { node: NodeId },
    /// The node is no longer a live member.
    Gone { node: NodeId },
    /// Replaces the plan, after a search for the names of seeds.
    Plan(BootstrapPlan),
}

/// Reason why a node is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The copy cannot be complete, because the membership list lacks room for the owners of names.
    ListTooSmall,
    /// The names and groups of this peer are being copied.
    Copying(NodeName),
    /// This seed is not up.
    MissingSeed(NodeName),
    /// No node has responded at this host and port of a seed.
    UnnamedSeed(String),
    TooFewNodes {
        up: usize,
        expected: usize,
    },
    /// This live member has no session, and may be ready.
    Unreachable(NodeName),
    /// This node has the lowest name, so it founds the cluster.
    Founder(NodeName),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ListTooSmall => {
                f.write_str("the cluster has more members than `membership.max_members` of this node")
            }
            Self::Copying(peer) => write!(f, "the names and groups of {peer} are still being copied"),
            Self::MissingSeed(seed) => write!(f, "no peer is ready, and a new cluster needs the seed {seed}"),
            Self::UnnamedSeed(seed) => write!(f, "no peer is ready, and a new cluster needs the seed at {seed}"),
            Self::TooFewNodes { up, expected } => {
                write!(f, "no peer is ready, and {up} of the {expected} nodes for a new cluster are up")
            }
            Self::Unreachable(member) => {
                write!(f, "no peer is ready, and there is no session with the member {member}")
            }
            Self::Founder(peer) => {
                write!(f, "{peer} has the lowest name, but has not founded the cluster; see its log")
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Fetch all names and groups of this peer. [`Input::Synced`] follows.
    SyncWith { peer: NodeId },
    /// Open a session with this member.
    Dial { peer: NodeName },
    /// This node is ready.
    Ready { is_founder: bool },
    /// Notify the peer that this node is ready.
    SendReady { peer: NodeId },
}

/// State machine that decides when one node is ready.
#[derive(Debug)]
pub(crate) struct Bootstrap {
    id: NodeId,
    plan: BootstrapPlan,
    /// Time for which the conditions for founding must hold before this node founds the cluster. Membership lists of
    /// other nodes may still be on their way.
    settle_delay: Duration,
    max_small_cluster: usize,
    is_ready: bool,
    /// Peers with a session, and whether they are ready.
    peers: BTreeMap<NodeId, bool>,
    live: BTreeSet<NodeId>,
    /// Peer from which names and groups are being fetched.
    source: Option<NodeId>,
    due: Option<Instant>,
    /// Time by which the peers of new connections have announced whether they are ready.
    announced_by: Instant,
    /// Time of the next dials. A founder needs a session with each member, and probes reach only its neighbours.
    next_dials: Option<Instant>,
    outputs: VecDeque<Output>,
}

impl Bootstrap {
    pub(crate) fn new(id: NodeId, plan: BootstrapPlan, settle_delay: Duration, now: Instant) -> Self {
        let peers = BTreeMap::new();
        let live = BTreeSet::new();
        let outputs = VecDeque::new();
        let mut this = Self {
            id,
            plan,
            settle_delay,
            max_small_cluster: MAX_SMALL_CLUSTER,
            is_ready: false,
            peers,
            live,
            source: None,
            due: None,
            announced_by: now,
            next_dials: None,
            outputs,
        };
        if matches!(this.plan, BootstrapPlan::Found | BootstrapPlan::Expect(0 | 1)) {
            this.become_ready(true);
        }
        this.advance(now);
        this
    }

    pub(crate) fn with_max_small_cluster(self, max_small_cluster: usize) -> Self {
        Self { max_small_cluster, ..self }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due.into_iter().chain(self.next_dials).min()
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::Up { peer } => {
                if self.is_ready {
                    self.outputs.push_back(Output::SendReady { peer: peer.clone() });
                }
                self.peers.insert(peer, false);
            }
            Input::RoundTrip(round_trip) => {
                let wait = round_trip.saturating_mul(ANNOUNCEMENT_ROUND_TRIPS).min(MAX_ANNOUNCEMENT_TIME);
                self.announced_by = self.announced_by.max(now + wait);
            }
            Input::Down { peer } => {
                self.peers.remove(&peer);
                self.source.take_if(|source| *source == peer);
            }
            Input::PeerReady { peer } => {
                if let Some(is_ready) = self.peers.get_mut(&peer) {
                    *is_ready = true;
                }
            }
            Input::Synced { peer } => {
                if self.source.as_ref() == Some(&peer) {
                    self.become_ready(false);
                }
            }
            Input::Live { node } => drop(self.live.insert(node)),
            Input::Gone { node } => drop(self.live.remove(&node)),
            Input::Plan(plan) => self.plan = plan,
        }
        self.advance(now);
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.next_dials.take_if(|due| *due <= now).is_some() {
            let members = self.live.iter().filter(|node| **node != self.id && !self.peers.contains_key(node));
            self.outputs.extend(members.take(MAX_DIALS).map(|node| Output::Dial { peer: node.name().clone() }));
            self.advance(now);
        }
        if self.due.is_some_and(|due| due <= now) {
            self.due = None;
            if self.should_found_cluster() {
                self.become_ready(true);
            }
        }
    }

    fn become_ready(&mut self, is_founder: bool) {
        self.is_ready = true;
        self.due = None;
        self.next_dials = None;
        self.source = None;
        self.outputs.push_back(Output::Ready { is_founder });
        self.outputs.extend(self.peers.keys().map(|peer| Output::SendReady { peer: peer.clone() }));
    }

    /// Starts to sync with a ready peer, or starts the timer for founding the cluster.
    fn advance(&mut self, now: Instant) {
        if self.is_ready {
            return;
        }
        if self.source.is_none()
            && let Some((peer, _)) = self.peers.iter().find(|(_, is_ready)| **is_ready)
        {
            self.source = Some(peer.clone());
            self.outputs.push_back(Output::SyncWith { peer: peer.clone() });
        }
        let must_dial = self.source.is_none() && self.live.len() >= self.max_small_cluster && self.has_lowest_name();
        self.next_dials = must_dial.then(|| self.next_dials.unwrap_or(now + self.settle_delay));
        if !self.should_found_cluster() {
            self.due = None;
        } else {
            self.due = Some(self.due.unwrap_or(now + self.settle_delay).max(self.announced_by));
        }
    }

    /// Whether all expected nodes are up, none is ready, and this node has the lowest name.
    fn should_found_cluster(&self) -> bool {
        !self.is_ready && self.has_lowest_name() && self.obstacle().is_none()
    }

    fn has_lowest_name(&self) -> bool {
        self.live.first().into_iter().chain(self.peers.keys().next()).all(|node| node.name() >= self.id.name())
    }

    /// Returns why this node is not ready. `None` if it is, or if it is about to found the cluster.
    pub(crate) fn obstacle(&self) -> Option<Obstacle> {
        if self.is_ready {
            return None;
        }
        if let Some(source) = &self.source {
            return Some(Obstacle::Copying(source.name().clone()));
        }
        let own = self.id.name();
        let others = || self.peers.keys().chain(&self.live).filter(|node| node.name() != own);
        let missing = match &self.plan {
            BootstrapPlan::Found => None,
            BootstrapPlan::Unnamed(seed) => Some(Obstacle::UnnamedSeed(seed.clone())),
            BootstrapPlan::Seeds(names) => {
                let is_up = |name: &NodeName| name == own || self.peers.keys().any(|peer| peer.name() == name);
                names.iter().find(|name| !is_up(name)).cloned().map(Obstacle::MissingSeed)
            }
            BootstrapPlan::Expect(expected) => {
                let up = others().into_tree::<BTreeSet<_>>().len() + 1;
                (up < *expected).then_some(Obstacle::TooFewNodes { up, expected: *expected })
            }
        };
        let unreachable = || self.live.iter().find(|node| **node != self.id && !self.peers.contains_key(node));
        let founder = || others().map(NodeId::name).filter(|name| *name < own).min();
        missing
            .or_else(|| unreachable().map(|node| Obstacle::Unreachable(node.name().clone())))
            .or_else(|| founder().cloned().map(Obstacle::Founder))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTLE_DELAY: Duration = Duration::from_secs(1);

    fn node(text: &str) -> NodeId {
        NodeId::new(NodeName::parse(text).unwrap(), 1)
    }

    fn seeds(names: &[&str]) -> BootstrapPlan {
        BootstrapPlan::Seeds(names.iter().map(|name| NodeName::parse(name).unwrap()).collect())
    }

    fn outputs(bootstrap: &mut Bootstrap) -> Vec<Output> {
        std::iter::from_fn(|| bootstrap.poll_output()).collect()
    }

    fn up(bootstrap: &mut Bootstrap, peer: &str, now: Instant) {
        bootstrap.handle(Input::Live { node: node(peer) }, now);
        bootstrap.handle(Input::Up { peer: node(peer) }, now);
    }

    #[test]
    fn node_without_seeds_founds_and_informs_joining_nodes() {
        let now = Instant::now();
        let mut a = Bootstrap::new(node("a@h"), BootstrapPlan::Found, SETTLE_DELAY, now);
        assert_eq!(outputs(&mut a), [Output::Ready { is_founder: true }]);
        up(&mut a, "b@h", now);
        assert_eq!(outputs(&mut a), [Output::SendReady { peer: node("b@h") }]);
    }

    #[test]
    fn joining_node_is_ready_after_sync_with_ready_node() {
        let now = Instant::now();
        let mut b = Bootstrap::new(node("b@h"), seeds(&["a@h"]), SETTLE_DELAY, now);
        up(&mut b, "a@h", now);
        assert_eq!(outputs(&mut b), []);
        b.handle(Input::PeerReady { peer: node("a@h") }, now);
        assert_eq!(outputs(&mut b), [Output::SyncWith { peer: node("a@h") }]);
        b.handle(Input::Synced { peer: node("a@h") }, now);
        assert_eq!(outputs(&mut b), [Output::Ready { is_founder: false }, Output::SendReady { peer: node("a@h") }]);
        assert!(b.is_ready());
    }

    #[test]
    fn joining_node_syncs_with_next_peer_after_disconnect() {
        let now = Instant::now();
        let mut c = Bootstrap::new(node("c@h"), seeds(&["a@h", "b@h"]), SETTLE_DELAY, now);
        for peer in ["a@h", "b@h"] {
            up(&mut c, peer, now);
            c.handle(Input::PeerReady { peer: node(peer) }, now);
        }
        assert_eq!(outputs(&mut c), [Output::SyncWith { peer: node("a@h") }]);
        c.handle(Input::Down { peer: node("a@h") }, now);
        assert_eq!(outputs(&mut c), [Output::SyncWith { peer: node("b@h") }]);
        c.handle(Input::Synced { peer: node("a@h") }, now);
        assert!(!c.is_ready(), "a is no longer the source of the sync");
    }

    /// Among nodes that list each other, only the one with the lowest name founds the cluster, after all are up and
    /// the settle delay has passed.
    #[test]
    fn lowest_name_founds_cluster_among_mutual_seeds() {
        let now = Instant::now();
        let names = ["a@h", "b@h", "c@h"];
        for own in names {
            let others: Vec<&str> = names.into_iter().filter(|name| *name != own).collect();
            let mut bootstrap = Bootstrap::new(node(own), seeds(&others), SETTLE_DELAY, now);
            up(&mut bootstrap, others[0], now);
            assert_eq!(bootstrap.poll_timeout(), None, "one seed is not up yet");
            up(&mut bootstrap, others[1], now);
            assert_eq!(bootstrap.poll_timeout(), (own == "a@h").then_some(now + SETTLE_DELAY), "{own}");
            bootstrap.handle_timeout(now + SETTLE_DELAY - Duration::from_nanos(1));
            assert!(!bootstrap.is_ready(), "the settle delay has not passed yet");
            bootstrap.handle_timeout(now + SETTLE_DELAY);
            assert_eq!(bootstrap.is_ready(), own == "a@h", "{own}");
        }
    }

    /// A known member without a session may be ready. A restarted node that cannot reach it must not found a cluster.
    #[test]
    fn founding_waits_for_sessions_with_all_live_members() {
        let now = Instant::now();
        let mut a = Bootstrap::new(node("a@h"), seeds(&["b@h"]), SETTLE_DELAY, now);
        up(&mut a, "b@h", now);
        assert!(a.poll_timeout().is_some());
        a.handle(Input::Live { node: node("z@h") }, now);
        assert_eq!(a.poll_timeout(), None);
        a.handle(Input::Up { peer: node("z@h") }, now);
        assert!(a.poll_timeout().is_some());
        a.handle(Input::PeerReady { peer: node("z@h") }, now);
        assert_eq!((a.poll_timeout(), outputs(&mut a)), (None, vec![Output::SyncWith { peer: node("z@h") }]));
    }

    #[test]
    fn obstacle_names_the_next_missing_step() {
        let now = Instant::now();
        let name = |name| node(name).name().clone();
        let mut b = Bootstrap::new(node("b@h"), seeds(&["a@h"]), SETTLE_DELAY, now);
        assert_eq!(b.obstacle(), Some(Obstacle::MissingSeed(name("a@h"))));
        up(&mut b, "a@h", now);
        for (input, obstacle) in [
            (Input::Live { node: node("c@h") }, Some(Obstacle::Unreachable(name("c@h")))),
            (Input::Gone { node: node("c@h") }, Some(Obstacle::Founder(name("a@h")))),
            (Input::PeerReady { peer: node("a@h") }, Some(Obstacle::Copying(name("a@h")))),
            (Input::Synced { peer: node("a@h") }, None),
        ] {
            b.handle(input.clone(), now);
            assert_eq!(b.obstacle(), obstacle, "after {input:?}");
        }
    }

    #[test]
    fn node_founds_cluster_once_expected_nodes_are_up() {
        let now = Instant::now();
        let mut a = Bootstrap::new(node("a@h"), BootstrapPlan::Expect(3), SETTLE_DELAY, now);
        up(&mut a, "b@h", now);
        assert_eq!(a.poll_timeout(), None);
        up(&mut a, "c@h", now);
        a.handle_timeout(now + SETTLE_DELAY);
        assert_eq!(outputs(&mut a)[0], Output::Ready { is_founder: true });
        let alone = Bootstrap::new(node("a@h"), BootstrapPlan::Expect(1), SETTLE_DELAY, now);
        assert!(alone.is_ready());
    }
}
