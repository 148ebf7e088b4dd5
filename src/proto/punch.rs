//! Hole punching: direct connections between two nodes behind NATs.
//!
//! A NAT lets a packet pass if the node behind it has sent one to the same address before. Therefore both nodes dial each
//! other at the same time. They agree on that time over their relayed connection:
//!
//! 1. The node with the lower name, the initiator, sends its candidates: addresses at which it may be reached.
//! 2. The other node responds with its own candidates.
//! 3. The initiator sends `Sync`, waits for half a round trip, and dials. The other node dials when it receives `Sync`.
//!
//! If a packet arrives before the node behind the NAT has sent one, a Linux NAT assigns that node another port, and the
//! attempt fails. Each further packet renews this mapping. Therefore nothing is sent to a peer's candidates for
//! [`QUIET_TIME`] after a failed attempt.
//!
//! Some NATs assign a port for each destination. Then the candidates are wrong, and the nodes do not try.
//!
//! If a NAT changes the address of a node, the NAT of the peer drops the packets of their direct connection. The peer
//! learns the new address from one of its relays and dials it, which opens its NAT again.
//!
//! A peer could name the addresses of others, so the number of attempts is limited, per peer and in total. Only
//! the relays of this node determine its own public address.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::id::{NodeName, is_dialable};
use crate::proto::deadlines::Deadlines;
use crate::util::trees::IntoTree;
use crate::wire::{ControlFrame, MAX_CANDIDATES};

/// Time limit for the direct handshake, and for each step before it.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after a failed attempt in which nothing is sent to the candidates of the peer: the lifetime of a mapping without a
/// response in Linux, which is 30 s, and a margin.
const QUIET_TIME: Duration = Duration::from_secs(35);

/// Time between a success and the next attempt, for example after a restart of the peer or a new certificate.
const PAUSE_AFTER_SUCCESS: Duration = Duration::from_secs(5);

/// Delays after the first, the second and all further failures.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_secs(60), Duration::from_secs(300), Duration::from_secs(1800)];

/// Maximum number of peers whose candidates are dialled within [`QUIET_TIME`].
const MAX_DIALS: usize = 16;

/// Lower limit of the assumed round-trip time. It limits how often QUIC repeats a packet to a candidate.
const MIN_RTT: Duration = Duration::from_millis(40);

/// Reason why two nodes are connected through a relay and not directly. `Display` explains it in a few words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RelayReason {
    /// A direct dial or hole punching is in progress, or waits because the number of attempts is limited.
    Pending,
    /// [`RelayConfig::hole_punching`](crate::config::RelayConfig::hole_punching) is off on this node.
    Disabled,
    /// The NAT of this node uses another port for each destination.
    HardNat,
    /// The NAT of the peer uses another port for each destination.
    PeerHardNat,
    /// The peer offers no address that this node can dial: it is in another private network, this node has no route for
    /// its IP version, or its hole punching is off.
    NoAddress,
    /// The peer did not respond at its addresses. A hard NAT has this effect too if the cluster has only one relay,
    /// because two are needed to detect it. The attempt is repeated after 1, 5 and then every 30 minutes.
    PunchFailed,
    /// One of the nodes accepts connections, but the dials of the other one fail. On that node,
    /// [`HealthIssue::Relayed`](crate::membership::HealthIssue::Relayed) has their error.
    DialFailed,
}

impl fmt::Display for RelayReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "hole punching has not finished",
            Self::Disabled => "hole punching is off on this node",
            Self::HardNat => "the NAT of this node uses another port for each destination",
            Self::PeerHardNat => "the NAT of the peer uses another port for each destination",
            Self::NoAddress => "the peer has another IP version, or its hole punching is off",
            Self::PunchFailed => "a NAT or firewall dropped the direct packets",
            // The tool compares this text.
            Self::DialFailed => "direct dials fail",
        })
    }
}

/// Events that concern one peer.
#[derive(Debug)]
pub(crate) enum Input {
    /// The session uses a relayed connection with this round-trip time. `local` are the addresses of this machine.
    Relayed { rtt: Duration, local: Vec<SocketAddr> },
    /// The session uses a direct connection.
    Direct,
    /// The peer is no longer connected.
    Disconnected,
    /// A relay of this node reports the new address of the directly connected peer.
    AddressChanged { address: SocketAddr, rtt: Duration },
    /// The peer has sent its candidates.
    Candidates { is_hard_nat: bool, addresses: Vec<SocketAddr> },
    /// The peer has sent `Sync`.
    Sync,
}

#[derive(Debug)]
pub(crate) enum Output {
    /// Send a frame on the relayed connection.
    Send { peer: NodeName, frame: ControlFrame },
    /// Dial all addresses at once, for at most [`ATTEMPT_TIMEOUT`].
    Dial { peer: NodeName, addresses: Vec<SocketAddr>, rtt: Duration },
    /// Call [`PunchStats::record`].
    Report { peer: NodeName, report: Report },
}

/// Progress of hole punching with one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Report {
    Succeeded,
    Reason(RelayReason),
}

/// Numbers of successful and failed attempts, and the reasons other than [`RelayReason::Pending`].
#[derive(Debug, Default)]
pub(crate) struct PunchStats {
    pub(crate) succeeded: u64,
    pub(crate) failed: u64,
    reasons: HashMap<NodeName, RelayReason>,
}

impl PunchStats {
    pub(crate) fn record(&mut self, peer: NodeName, report: Report) {
        self.succeeded += u64::from(report == Report::Succeeded);
        self.failed += u64::from(report == Report::Reason(RelayReason::PunchFailed));
        match report {
            Report::Succeeded | Report::Reason(RelayReason::Pending) => self.reasons.remove(&peer),
            Report::Reason(reason) => self.reasons.insert(peer, reason),
        };
    }

    /// Returns why the connection to a peer is relayed.
    pub(crate) fn reason(&self, peer: &NodeName) -> RelayReason {
        self.reasons.get(peer).copied().unwrap_or(RelayReason::Pending)
    }
}

/// Hole punching of one node.
#[derive(Debug)]
pub(crate) struct HolePunching {
    own: NodeName,
    /// If `false`, this node offers no candidates and dials none.
    is_enabled: bool,
    /// Addresses of this machine.
    local: Vec<SocketAddr>,
    /// Address of this node as seen by each directly connected peer.
    observed: HashMap<NodeName, SocketAddr>,
    relays: Vec<NodeName>,
    peers: BTreeMap<NodeName, Peer>,
    /// Time of the next step for each peer.
    steps: Deadlines<NodeName>,
    /// Times from which peers without a relayed connection can be forgotten.
    expiries: Deadlines<NodeName>,
    /// Times of the last dials, with the peer if the dial followed a change of its address.
    dials: VecDeque<(Instant, Option<NodeName>)>,
    outputs: VecDeque<Output>,
}

#[derive(Debug)]
struct Peer {
    /// Role of this node in the attempts with the peer.
    role: Role,
    state: State,
    rtt: Duration,
    failures: usize,
    /// Earliest time of the next attempt.
    not_before: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Initiator,
    Responder,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// The peer has a direct connection, or none.
    NotRelayed,
    /// The peer has a relayed connection, and no attempt is running.
    Idle,
    /// The nodes exchange candidates.
    Exchange { candidates: Vec<SocketAddr>, until: Instant },
    /// The initiator has sent `Sync` and waits before it dials.
    Wait { candidates: Vec<SocketAddr>, until: Instant },
    /// The candidates are being dialled.
    Dial { until: Instant },
}

impl HolePunching {
    pub(crate) fn new(own: NodeName, is_enabled: bool) -> Self {
        Self {
            own,
            is_enabled,
            local: Vec::new(),
            observed: HashMap::new(),
            relays: Vec::new(),
            peers: BTreeMap::new(),
            steps: Deadlines::new(),
            expiries: Deadlines::new(),
            dials: VecDeque::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Sets the relays of this node.
    pub(crate) fn set_relays(&mut self, relays: Vec<NodeName>) {
        self.relays = relays;
    }

    /// Records the address from which a directly connected peer receives the packets of this node. Returns whether the
    /// peer is a relay and has reported another address before.
    pub(crate) fn observe(&mut self, observer: &NodeName, address: SocketAddr) -> bool {
        let previous = self.observed.insert(observer.clone(), address);
        previous.is_some_and(|previous| previous != address) && self.relays.contains(observer)
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.steps.earliest()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        for name in self.steps.take_due(now) {
            let peer = self.peers.get_mut(&name).expect("a peer with a step is not forgotten");
            match std::mem::replace(&mut peer.state, State::Idle) {
                State::NotRelayed => unreachable!("only relayed peers have steps"),
                State::Idle => self.exchange(&name, Vec::new(), now),
                State::Exchange { .. } => peer.fail(now),
                State::Wait { candidates, .. } => self.dial(&name, candidates, now),
                State::Dial { .. } => {
                    peer.fail(now);
                    self.report(&name, Report::Reason(RelayReason::PunchFailed));
                }
            }
            self.schedule(&name);
        }
    }

    pub(crate) fn handle(&mut self, name: &NodeName, input: Input, now: Instant) {
        match input {
            Input::Relayed { rtt, local } => {
                self.local = local;
                for expired in self.expiries.take_due(now) {
                    let peer = self.peers.remove(&expired);
                    debug_assert!(peer.is_some_and(|peer| peer.state == State::NotRelayed));
                    self.report(&expired, Report::Reason(RelayReason::Pending));
                }
                let role = if self.own < *name { Role::Initiator } else { Role::Responder };
                let new = Peer { role, state: State::Idle, rtt, failures: 0, not_before: now };
                let peer = self.peers.entry(name.clone()).or_insert(new);
                peer.rtt = rtt;
                if peer.state == State::NotRelayed {
                    peer.state = State::Idle;
                }
            }
            Input::Direct => {
                let Some(peer) = self.peers.get_mut(name) else { return };
                peer.failures = 0;
                match std::mem::replace(&mut peer.state, State::NotRelayed) {
                    State::Dial { .. } => {
                        peer.not_before = now + PAUSE_AFTER_SUCCESS;
                        self.report(name, Report::Succeeded);
                    }
                    _ => self.report(name, Report::Reason(RelayReason::Pending)),
                }
            }
            Input::Disconnected => {
                self.observed.remove(name);
                let Some(peer) = self.peers.get_mut(name) else { return };
                peer.state = State::NotRelayed;
            }
            Input::AddressChanged { address, rtt } => {
                let addresses = self.usable(&[address]);
                if self.is_enabled && !addresses.is_empty() && self.may_dial(Some(name), now) {
                    self.outputs.push_back(Output::Dial { peer: name.clone(), addresses, rtt: rtt.max(MIN_RTT) });
                }
            }
            Input::Candidates { is_hard_nat, addresses } => self.on_candidates(name, is_hard_nat, &addresses, now),
            Input::Sync => {
                let Some(peer) = self.peers.get(name) else { return };
                if let (Role::Responder, State::Exchange { candidates, .. }) = (peer.role, &peer.state) {
                    self.dial(name, candidates.clone(), now);
                }
            }
        }
        self.schedule(name);
    }

    /// Updates the deadlines of a peer after a change of its state.
    fn schedule(&mut self, name: &NodeName) {
        let Some(peer) = self.peers.get(name) else { return };
        let (step, expiry) = match peer.state {
            State::NotRelayed => (None, Some(peer.not_before)),
            State::Idle => ((peer.role == Role::Initiator).then_some(peer.not_before), None),
            State::Exchange { until, .. } | State::Wait { until, .. } | State::Dial { until } => (Some(until), None),
        };
        self.steps.set(name, step);
        self.expiries.set(name, expiry);
    }

    fn report(&mut self, name: &NodeName, report: Report) {
        self.outputs.push_back(Output::Report { peer: name.clone(), report });
    }

    fn on_candidates(&mut self, name: &NodeName, is_hard_nat: bool, addresses: &[SocketAddr], now: Instant) {
        let mut candidates = self.usable(addresses);
        let obstacles = [
            (!self.is_enabled, RelayReason::Disabled),
            (self.is_hard_nat(), RelayReason::HardNat),
            (is_hard_nat, RelayReason::PeerHardNat),
            (candidates.is_empty(), RelayReason::NoAddress),
        ];
        let obstacle = obstacles.into_iter().find_map(|(applies, reason)| applies.then_some(reason));
        if obstacle.is_some() {
            candidates.clear();
        }
        let Some(peer) = self.peers.get_mut(name).filter(|peer| peer.state != State::NotRelayed) else { return };
        match (peer.role, &mut peer.state) {
            // If there is an obstacle, the initiator does not continue.
            (Role::Responder, State::Idle) if peer.not_before <= now => self.exchange(name, candidates, now),
            (Role::Responder, State::Exchange { candidates: known, .. }) => *known = candidates,
            (Role::Initiator, State::Exchange { .. }) if obstacle.is_some() => {
                // The networks may change later.
                peer.failures = RETRY_DELAYS.len();
                peer.fail(now);
            }
            (Role::Initiator, State::Exchange { .. }) => {
                peer.state = State::Wait { candidates: candidates.clone(), until: now + peer.rtt / 2 };
                if self.shares_nat(&candidates) {
                    // The first ones did not contain the local addresses.
                    self.send_candidates(name, &candidates);
                }
                self.outputs.push_back(Output::Send { peer: name.clone(), frame: ControlFrame::Sync });
            }
            _ => {}
        }
        self.report(name, Report::Reason(obstacle.unwrap_or(RelayReason::Pending)));
    }

    /// Starts an attempt. The initiator does not have the `candidates` of the peer yet.
    fn exchange(&mut self, name: &NodeName, candidates: Vec<SocketAddr>, now: Instant) {
        self.send_candidates(name, &candidates);
        let peer = self.peers.get_mut(name).expect("only known peers start attempts");
        debug_assert!(peer.state == State::Idle && peer.not_before <= now, "one attempt in the quiet time");
        peer.state = State::Exchange { candidates, until: now + ATTEMPT_TIMEOUT };
    }

    /// Counts a dial if the limits allow it. `moved` is the peer if the dial follows a change of its address.
    fn may_dial(&mut self, moved: Option<&NodeName>, now: Instant) -> bool {
        self.dials.retain(|(at, _)| now < *at + QUIET_TIME);
        let is_repeated = moved.is_some() && self.dials.iter().any(|(_, peer)| peer.as_ref() == moved);
        let may_dial = !is_repeated && self.dials.len() < MAX_DIALS;
        if may_dial {
            self.dials.push_back((now, moved.cloned()));
        }
        may_dial
    }

    fn dial(&mut self, name: &NodeName, addresses: Vec<SocketAddr>, now: Instant) {
        let may_dial = !addresses.is_empty() && self.may_dial(None, now);
        let peer = self.peers.get_mut(name).expect("a peer with an attempt is not forgotten");
        if !may_dial {
            return peer.fail(now);
        }
        let until = now + ATTEMPT_TIMEOUT;
        peer.state = State::Dial { until };
        peer.not_before = until + QUIET_TIME;
        self.outputs.push_back(Output::Dial { peer: name.clone(), addresses, rtt: peer.rtt.max(MIN_RTT) });
    }

    /// Sends the candidates of this node to a peer whose candidates are `theirs`.
    fn send_candidates(&mut self, name: &NodeName, theirs: &[SocketAddr]) {
        let shares_nat = self.shares_nat(theirs);
        let local = self.local.iter().filter(|address| shares_nat || !is_private(address.ip()));
        let addresses: BTreeSet<_> = self.public_addresses().chain(local).copied().into_tree();
        let addresses = addresses.into_iter().filter(|_| self.is_enabled).take(MAX_CANDIDATES).collect();
        let frame = ControlFrame::Candidates { is_hard_nat: self.is_hard_nat(), addresses };
        self.outputs.push_back(Output::Send { peer: name.clone(), frame });
    }

    /// Returns the addresses of this node as its relays see them.
    fn public_addresses(&self) -> impl Iterator<Item = &SocketAddr> {
        self.relays.iter().filter_map(|relay| self.observed.get(relay))
    }

    /// Returns whether different relays see different ports of this node.
    fn is_hard_nat(&self) -> bool {
        let mut ports = BTreeMap::new();
        self.public_addresses()
            .any(|address| *ports.entry(address.ip()).or_insert_with(|| address.port()) != address.port())
    }

    /// Returns whether a peer with these candidates is behind the same NAT.
    fn shares_nat(&self, candidates: &[SocketAddr]) -> bool {
        self.public_addresses().any(|own| candidates.iter().any(|candidate| candidate.ip() == own.ip()))
    }

    /// Returns the candidates of a peer that this node may dial. Private addresses are included only if the peer reports
    /// the public address of this node, or if the relays are in a private network too.
    fn usable(&self, addresses: &[SocketAddr]) -> Vec<SocketAddr> {
        let is_private_network = self.public_addresses().any(|own| is_private(own.ip()));
        let may_be_private = is_private_network || self.shares_nat(addresses);
        let has_version = |address: &SocketAddr| {
            self.public_addresses().chain(&self.local).any(|own| own.is_ipv4() == address.is_ipv4())
        };
        let usable = addresses.iter().copied().filter(|address| is_dialable(*address) && has_version(address));
        usable.filter(|address| may_be_private || !is_private(address.ip())).take(MAX_CANDIDATES).collect()
    }
}

impl Peer {
    /// Ends an attempt. Only the initiator repeats it.
    fn fail(&mut self, now: Instant) {
        self.state = State::Idle;
        if self.role == Role::Initiator {
            self.not_before = now + RETRY_DELAYS[self.failures.min(RETRY_DELAYS.len() - 1)];
            self.failures += 1;
        }
    }
}

/// Returns whether an address belongs to a private network or to this machine.
pub(crate) fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
impl HolePunching {
    /// Turns hole punching on, and allows the next attempts now.
    pub(crate) fn enable(&mut self, now: Instant) {
        self.is_enabled = true;
        let relayed = self.peers.values_mut().filter(|peer| peer.state != State::NotRelayed);
        relayed.for_each(|peer| (peer.state, peer.not_before) = (State::Idle, now));
        let names: Vec<_> = self.peers.keys().cloned().collect();
        for name in &names {
            self.schedule(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(40);

    fn name(host: u8) -> NodeName {
        NodeName::parse(&format!("n@10.0.0.{host}")).expect("a name")
    }

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    /// Two nodes behind NATs, with a relayed connection.
    struct Pair {
        now: Instant,
        nodes: [HolePunching; 2],
        stats: [PunchStats; 2],
        in_flight: VecDeque<(Instant, usize, Input)>,
        /// Time, node, and addresses of each dial.
        dials: Vec<(Duration, usize, Vec<SocketAddr>)>,
    }

    impl Pair {
        fn new(observed: [&[&str]; 2]) -> Self {
            let now = Instant::now();
            let mut nodes = [1, 2].map(|host| HolePunching::new(name(host), true));
            for (node, (observed, peer)) in nodes.iter_mut().zip(observed.into_iter().zip([2, 1])) {
                let local = vec![address("192.168.1.5:4370"), address("[2001:db8::5]:4370")];
                for (observer, observed) in (10..).zip(observed) {
                    node.relays.push(name(observer));
                    node.observe(&name(observer), address(observed));
                }
                node.handle(&name(peer), Input::Relayed { rtt: RTT, local }, now);
            }
            Self { now, nodes, stats: Default::default(), in_flight: VecDeque::new(), dials: Vec::new() }
        }

        fn run(&mut self, time: Duration) {
            let (start, end) = (self.now, self.now + time);
            loop {
                for (at, node) in self.nodes.iter_mut().enumerate() {
                    while let Some(output) = node.poll_output() {
                        let input = match output {
                            Output::Send { frame: ControlFrame::Candidates { is_hard_nat, addresses }, .. } => {
                                Input::Candidates { is_hard_nat, addresses }
                            }
                            Output::Send { frame, .. } => {
                                assert_eq!(frame, ControlFrame::Sync);
                                Input::Sync
                            }
                            Output::Report { peer, report } => {
                                self.stats[at].record(peer, report);
                                continue;
                            }
                            Output::Dial { addresses, rtt, .. } => {
                                assert_eq!(rtt, RTT);
                                self.dials.push((self.now - start, at, addresses));
                                continue;
                            }
                        };
                        self.in_flight.push_back((self.now + RTT / 2, 1 - at, input));
                    }
                }
                let arrival = self.in_flight.front().map(|(due, ..)| *due);
                let timeouts = self.nodes.iter().filter_map(HolePunching::poll_timeout);
                let Some(next) = timeouts.chain(arrival).min().filter(|next| *next < end) else { break };
                self.now = self.now.max(next);
                if arrival == Some(next) {
                    let (_, to, input) = self.in_flight.pop_front().expect("it has arrived");
                    self.nodes[to].handle(&name(2 - to as u8), input, self.now);
                } else {
                    self.nodes.iter_mut().for_each(|node| node.handle_timeout(self.now));
                }
            }
            self.now = end;
        }
    }

    #[test]
    fn both_nodes_dial_at_the_same_time() {
        let mut pair = Pair::new([&["203.0.113.1:5000"; 2], &["198.51.100.1:6000"; 2]]);
        pair.run(Duration::from_secs(1));
        let candidates = |observed| vec![address(observed), address("[2001:db8::5]:4370")];
        let due = RTT * 3 / 2;
        let [first, second] = [(due, 0, candidates("198.51.100.1:6000")), (due, 1, candidates("203.0.113.1:5000"))];
        pair.dials.sort();
        assert_eq!(pair.dials, [first, second]);

        for (node, peer) in pair.nodes.iter_mut().zip([2, 1]) {
            node.handle(&name(peer), Input::Direct, pair.now);
            assert_eq!(node.poll_timeout(), None);
        }
        pair.run(RTT);
        assert_eq!(pair.stats.map(|stats| (stats.succeeded, stats.failed)), [(1, 0); 2]);
    }

    #[test]
    fn success_allows_the_next_attempt_after_a_short_pause() {
        let mut pair = Pair::new([&["203.0.113.1:5000"], &["198.51.100.1:6000"]]);
        pair.run(Duration::from_secs(1));
        for (node, peer) in pair.nodes.iter_mut().zip([2, 1]) {
            node.handle(&name(peer), Input::Direct, pair.now);
            node.handle(&name(peer), Input::Relayed { rtt: RTT, local: Vec::new() }, pair.now);
        }
        pair.run(PAUSE_AFTER_SUCCESS - RTT);
        assert_eq!(pair.dials.len(), 2);
        pair.run(4 * RTT);
        assert_eq!(pair.dials.len(), 4);
    }

    #[test]
    fn reason_is_forgotten_with_the_peer() {
        let mut pair = Pair::new([&["203.0.113.1:5000"], &["198.51.100.1:6000"]]);
        pair.run(Duration::from_secs(10));
        pair.nodes[0].handle(&name(2), Input::Disconnected, pair.now);
        pair.run(RETRY_DELAYS[0]);
        assert_eq!(pair.stats[0].reason(&name(2)), RelayReason::PunchFailed);
        pair.nodes[0].handle(&name(0), Input::Relayed { rtt: RTT, local: Vec::new() }, pair.now);
        pair.run(RTT);
        assert_eq!((pair.stats[0].reasons.len(), pair.nodes[0].peers.len()), (0, 1));
    }

    #[test]
    fn nodes_behind_one_nat_exchange_local_addresses() {
        let mut pair = Pair::new([&["203.0.113.1:5000"], &["203.0.113.1:6000"]]);
        pair.run(Duration::from_secs(1));
        assert_eq!(pair.dials.len(), 2);
        assert!(pair.dials.iter().all(|(.., addresses)| addresses.contains(&address("192.168.1.5:4370"))));
    }

    #[test]
    fn failed_attempt_is_repeated_after_1_5_and_30_minutes() {
        let mut pair = Pair::new([&["203.0.113.1:5000"], &["198.51.100.1:6000"]]);
        pair.run(Duration::from_hours(3));
        let starts: Vec<_> = pair.dials.iter().filter(|(_, node, _)| *node == 0).map(|(at, ..)| at.as_secs()).collect();
        assert_eq!(starts[..5], [0, 63, 366, 2169, 3972]);
        assert_eq!(pair.dials.len(), 2 * starts.len(), "both dial each time");
        assert_eq!((pair.stats[0].succeeded, pair.stats[0].failed), (0, starts.len() as u64));
    }

    #[test]
    fn nodes_do_not_dial_through_a_hard_nat() {
        let hard: &[&str] = &["203.0.113.1:5000", "203.0.113.1:5001"];
        let easy: &[&str] = &["198.51.100.1:6000", "198.51.100.1:6000"];
        for observed in [[hard, easy], [easy, hard], [hard, hard]] {
            let mut pair = Pair::new(observed);
            pair.run(Duration::from_hours(4));
            assert_eq!(pair.dials, []);
        }
    }

    #[test]
    fn both_nodes_know_why_the_connection_stays_relayed() {
        use RelayReason::*;
        let reasons = |second: &[&str], change: fn(&mut [HolePunching; 2])| {
            let mut pair = Pair::new([&["203.0.113.1:5000"], second]);
            change(&mut pair.nodes);
            assert_eq!(pair.stats[0].reason(&name(2)), Pending);
            pair.run(Duration::from_secs(10));
            ([pair.stats[0].reason(&name(2)), pair.stats[1].reason(&name(1))], pair.dials.len())
        };
        let easy = "198.51.100.1:6000";
        assert_eq!(reasons(&[easy], |_| {}), ([PunchFailed; 2], 2));
        assert_eq!(reasons(&[easy, "198.51.100.1:6001"], |_| {}), ([PeerHardNat, HardNat], 0));
        assert_eq!(reasons(&[easy], |nodes| nodes[0].is_enabled = false), ([Disabled, NoAddress], 0));
        assert_eq!(reasons(&[easy], |nodes| nodes[1].is_enabled = false), ([NoAddress, Disabled], 0));
        let one_version = |nodes: &mut [HolePunching; 2]| nodes.iter_mut().for_each(|node| node.local.clear());
        assert_eq!(reasons(&["[2001:db8::7]:6000"], one_version), ([NoAddress; 2], 0));
    }

    #[test]
    fn new_address_of_a_peer_is_dialled_once_in_the_quiet_time() {
        let Pair { now, nodes: [mut node, _], .. } = Pair::new([&["203.0.113.1:5000"], &[]]);
        let mut is_dialled = |text, now| {
            node.handle(&name(3), Input::AddressChanged { address: address(text), rtt: RTT }, now);
            node.poll_output().is_some()
        };
        assert!(!is_dialled("192.168.1.1:80", now));
        assert!(is_dialled("198.51.100.1:1", now));
        assert!(!is_dialled("198.51.100.1:2", now + QUIET_TIME / 2));
        assert!(is_dialled("198.51.100.1:2", now + QUIET_TIME));
    }

    /// A hostile peer repeats all frames. It can neither choose private addresses nor cause more attempts.
    #[test]
    #[ignore = "slow"]
    fn peer_cannot_direct_traffic_at_others() {
        let start = Instant::now();
        let mut node = HolePunching::new(name(200), true);
        node.set_relays(vec![name(250)]);
        node.observe(&name(250), address("203.0.113.1:5000"));
        let mut dials = Vec::new();
        let peers: Vec<_> = (1..100).map(name).collect();
        let mut addresses = vec![address("192.168.1.1:80"), address("127.0.0.1:80")];
        addresses.extend((1..20).map(|port| SocketAddr::from(([198, 51, 100, 9], port))));
        for step in 0..10_000 {
            let now = start + step * Duration::from_millis(10);
            node.handle_timeout(now);
            for peer in &peers {
                if step % 100 == 0 {
                    node.handle(peer, Input::Disconnected, now);
                }
                node.handle(peer, Input::Relayed { rtt: RTT, local: Vec::new() }, now);
                node.handle(peer, Input::Candidates { is_hard_nat: false, addresses: addresses.clone() }, now);
                node.handle(peer, Input::Sync, now);
            }
            while let Some(output) = node.poll_output() {
                let Output::Dial { peer, addresses, .. } = output else { continue };
                assert!(addresses.len() <= MAX_CANDIDATES && addresses.iter().all(|at| !is_private(at.ip())));
                dials.push((now, peer));
            }
        }
        assert!(!dials.is_empty());
        for (at, peer) in &dials {
            let soon: Vec<_> = dials.iter().filter(|(other, _)| *other >= *at && *other < *at + QUIET_TIME).collect();
            assert!(soon.len() <= MAX_DIALS);
            assert_eq!(soon.iter().filter(|(_, other)| other == peer).count(), 1);
        }
    }
}
