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
//! [`QUIET_TIME`] after an attempt.
//!
//! Some NATs assign a port for each destination. Then the candidates are wrong, and the nodes do not try.
//!
//! If a NAT changes the address of a node, the NAT of the peer drops the packets of their direct connection. The peer
//! learns the new address from one of its relays and dials it, which opens its NAT again.
//!
//! A peer could name the addresses of others, so the number of attempts is limited, per peer and in total. Only
//! the relays of this node determine its own public address.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::id::{NodeName, is_dialable};
use crate::proto::deadlines::Deadlines;
use crate::wire::MAX_CANDIDATES;

/// Time limit for the direct handshake, and for each step before it.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after an attempt in which nothing is sent to the candidates of the peer: the lifetime of a mapping without a
/// response in Linux, which is 30 s, and a margin.
const QUIET_TIME: Duration = Duration::from_secs(35);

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
    /// Hole punching is in progress, or waits because the number of attempts is limited.
    Pending,
    /// [`RelayConfig::hole_punching`](crate::config::RelayConfig::hole_punching) is off on this node.
    Disabled,
    /// The NAT of this node uses another port for each destination.
    HardNat,
    /// The NAT of the peer uses another port for each destination.
    PeerHardNat,
    /// The peer offers no address that this node can dial: it has another IP version, or its hole punching is off.
    NoAddress,
    /// The peer did not respond at its addresses. A hard NAT has this effect too if the cluster has only one relay,
    /// because two are needed to detect it. The attempt is repeated after 1, 5 and then every 30 minutes.
    PunchFailed,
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
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Input {
    /// The session with this peer uses a relayed connection with this round-trip time.
    Relayed { peer: NodeName, rtt: Duration },
    /// The session with this peer uses a direct connection.
    Direct { peer: NodeName },
    /// This peer is no longer connected.
    Disconnected { peer: NodeName },
    /// A relay of this node reports the new address of a directly connected peer.
    AddressChanged { peer: NodeName, address: SocketAddr, rtt: Duration },
    /// The peer has sent its candidates.
    Candidates { peer: NodeName, is_hard_nat: bool, addresses: Vec<SocketAddr> },
    /// The peer has sent `Sync`.
    Sync { peer: NodeName },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    SendCandidates {
        peer: NodeName,
        is_hard_nat: bool,
        addresses: Vec<SocketAddr>,
    },
    SendSync {
        peer: NodeName,
    },
    /// Dial all addresses at once, for at most [`ATTEMPT_TIMEOUT`].
    Dial {
        peer: NodeName,
        addresses: Vec<SocketAddr>,
        rtt: Duration,
    },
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
    observed: BTreeMap<NodeName, SocketAddr>,
    relays: Vec<NodeName>,
    peers: BTreeMap<NodeName, Peer>,
    /// Time of the next step for each peer.
    steps: Deadlines<NodeName>,
    /// Times from which peers without a relayed connection can be forgotten.
    expiries: Deadlines<NodeName>,
    /// Times of the last dials, with the peer if the dial followed a change of its address.
    dials: VecDeque<(Instant, Option<NodeName>)>,
    succeeded: u64,
    failed: u64,
    outputs: VecDeque<Output>,
}

#[derive(Debug)]
struct Peer {
    is_relayed: bool,
    reason: RelayReason,
    rtt: Duration,
    attempt: Option<Attempt>,
    failures: usize,
    /// Earliest time of the next attempt.
    not_before: Instant,
}

#[derive(Debug)]
struct Attempt {
    candidates: Vec<SocketAddr>,
    step: Step,
    /// Time of the next step, or of the failure.
    due: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The nodes exchange candidates.
    Exchange,
    /// The initiator has sent `Sync` and waits before it dials.
    Wait,
    Dial,
}

impl HolePunching {
    pub(crate) fn new(own: NodeName, is_enabled: bool) -> Self {
        Self {
            own,
            is_enabled,
            local: Vec::new(),
            observed: BTreeMap::new(),
            relays: Vec::new(),
            peers: BTreeMap::new(),
            steps: Deadlines::new(),
            expiries: Deadlines::new(),
            dials: VecDeque::new(),
            succeeded: 0,
            failed: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Sets the addresses of this machine.
    pub(crate) fn set_local(&mut self, addresses: Vec<SocketAddr>) {
        self.local = addresses;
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

    /// Returns the numbers of successful and failed attempts.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.succeeded, self.failed)
    }

    /// Returns why the connection to a peer is relayed.
    pub(crate) fn reason(&self, peer: &NodeName) -> RelayReason {
        self.peers.get(peer).map_or(RelayReason::Pending, |peer| peer.reason)
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.steps.earliest()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        for name in self.steps.take_due(now) {
            let Some(peer) = self.peers.get_mut(&name) else { continue };
            match peer.attempt.as_ref().map(|attempt| attempt.step) {
                None => {
                    peer.attempt = Some(Attempt::new(Vec::new(), now));
                    self.send_candidates(&name);
                }
                Some(Step::Wait) => self.dial(&name, now),
                Some(step) => {
                    if step == Step::Dial {
                        self.failed += 1;
                        peer.reason = RelayReason::PunchFailed;
                    }
                    peer.fail(self.own < name, now);
                }
            }
            self.schedule(&name);
        }
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        let (Input::Relayed { peer, .. }
        | Input::Direct { peer }
        | Input::Disconnected { peer }
        | Input::AddressChanged { peer, .. }
        | Input::Candidates { peer, .. }
        | Input::Sync { peer }) = &input;
        let name = peer.clone();
        self.apply(input, now);
        self.schedule(&name);
    }

    /// Updates the deadlines of a peer after a change of its state.
    fn schedule(&mut self, name: &NodeName) {
        let Some(peer) = self.peers.get(name) else { return };
        self.steps.set(name, peer.due(self.own < *name));
        self.expiries.set(name, (!peer.is_relayed).then_some(peer.not_before));
    }

    fn apply(&mut self, input: Input, now: Instant) {
        match input {
            Input::Relayed { peer, rtt } => {
                for name in self.expiries.take_due(now) {
                    self.peers.remove(&name);
                }
                let reason = RelayReason::Pending;
                let new = Peer { is_relayed: true, reason, rtt, attempt: None, failures: 0, not_before: now };
                let peer = self.peers.entry(peer).or_insert(new);
                (peer.is_relayed, peer.rtt) = (true, rtt);
            }
            Input::Direct { peer } => {
                let Some(peer) = self.peers.get_mut(&peer) else { return };
                self.succeeded += u64::from(peer.attempt.take().is_some_and(|attempt| attempt.step == Step::Dial));
                (peer.is_relayed, peer.reason, peer.failures) = (false, RelayReason::Pending, 0);
            }
            Input::Disconnected { peer } => {
                self.observed.remove(&peer);
                if let Some(peer) = self.peers.get_mut(&peer) {
                    (peer.is_relayed, peer.attempt) = (false, None);
                }
            }
            Input::AddressChanged { peer, address, rtt } => {
                let addresses = self.usable(&[address]);
                if self.is_enabled && !addresses.is_empty() && self.may_dial(Some(&peer), now) {
                    self.outputs.push_back(Output::Dial { peer, addresses, rtt: rtt.max(MIN_RTT) });
                }
            }
            Input::Candidates { peer, is_hard_nat, addresses } => {
                self.on_candidates(&peer, is_hard_nat, &addresses, now);
            }
            Input::Sync { peer } => {
                let attempt = self.peers.get(&peer).and_then(|known| known.attempt.as_ref());
                if self.own > peer && attempt.is_some_and(|attempt| attempt.step == Step::Exchange) {
                    self.dial(&peer, now);
                }
            }
        }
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
        let shares_nat = self.shares_nat(&candidates);
        let is_initiator = self.own < *name;
        let Some(peer) = self.peers.get_mut(name).filter(|peer| peer.is_relayed) else { return };
        peer.reason = obstacle.unwrap_or(RelayReason::Pending);
        match &mut peer.attempt {
            Some(attempt) if attempt.step == Step::Exchange => {
                attempt.candidates = candidates;
                if !is_initiator {
                    return;
                }
                if obstacle.is_some() {
                    // The networks may change later.
                    peer.failures = RETRY_DELAYS.len();
                    return peer.fail(true, now);
                }
                (attempt.step, attempt.due) = (Step::Wait, now + peer.rtt / 2);
                if shares_nat {
                    // The first ones did not contain the local addresses.
                    self.send_candidates(name);
                }
                self.outputs.push_back(Output::SendSync { peer: name.clone() });
            }
            None if !is_initiator && peer.not_before <= now => {
                // If this is not possible, the initiator does not continue.
                peer.attempt = Some(Attempt::new(candidates, now));
                self.send_candidates(name);
            }
            _ => {}
        }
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

    fn dial(&mut self, name: &NodeName, now: Instant) {
        let attempt = self.peers.get(name).and_then(|peer| peer.attempt.as_ref());
        let may_dial = attempt.is_some_and(|attempt| !attempt.candidates.is_empty()) && self.may_dial(None, now);
        let Some(peer) = self.peers.get_mut(name) else { return };
        let Some(attempt) = peer.attempt.as_mut().filter(|_| may_dial) else { return peer.fail(self.own < *name, now) };
        (attempt.step, attempt.due) = (Step::Dial, now + ATTEMPT_TIMEOUT);
        peer.not_before = attempt.due + QUIET_TIME;
        let (addresses, rtt) = (attempt.candidates.clone(), peer.rtt.max(MIN_RTT));
        self.outputs.push_back(Output::Dial { peer: name.clone(), addresses, rtt });
    }

    fn send_candidates(&mut self, name: &NodeName) {
        let theirs = self.peers.get(name).and_then(|peer| peer.attempt.as_ref());
        let shares_nat = theirs.is_some_and(|attempt| self.shares_nat(&attempt.candidates));
        let local = self.local.iter().filter(|address| shares_nat || !is_private(address.ip()));
        let addresses: BTreeSet<_> = self.public_addresses().chain(local).copied().collect();
        let addresses = addresses.into_iter().filter(|_| self.is_enabled).take(MAX_CANDIDATES).collect();
        let is_hard_nat = self.is_hard_nat();
        self.outputs.push_back(Output::SendCandidates { peer: name.clone(), is_hard_nat, addresses });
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
    /// Returns the time of the next call to [`HolePunching::handle_timeout`].
    fn due(&self, is_initiator: bool) -> Option<Instant> {
        match &self.attempt {
            Some(attempt) => Some(attempt.due),
            None => (self.is_relayed && is_initiator).then_some(self.not_before),
        }
    }

    /// Ends an attempt. Only the initiator repeats it.
    fn fail(&mut self, is_initiator: bool, now: Instant) {
        self.attempt = None;
        if !is_initiator {
            return;
        }
        let delay = RETRY_DELAYS[self.failures.min(RETRY_DELAYS.len() - 1)];
        self.failures += 1;
        self.not_before = now + delay;
    }
}

impl Attempt {
    fn new(candidates: Vec<SocketAddr>, now: Instant) -> Self {
        Self { candidates, step: Step::Exchange, due: now + ATTEMPT_TIMEOUT }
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
        self.peers.values_mut().for_each(|peer| (peer.attempt, peer.not_before) = (None, now));
        let names: Vec<_> = self.peers.keys().cloned().collect();
        names.iter().for_each(|name| self.schedule(name));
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
        in_flight: VecDeque<(Instant, usize, Input)>,
        /// Time, node, and addresses of each dial.
        dials: Vec<(Duration, usize, Vec<SocketAddr>)>,
    }

    impl Pair {
        fn new(observed: [&[&str]; 2]) -> Self {
            let now = Instant::now();
            let mut nodes = [1, 2].map(|host| HolePunching::new(name(host), true));
            for (node, (observed, peer)) in nodes.iter_mut().zip(observed.into_iter().zip([2, 1])) {
                node.set_local(vec![address("192.168.1.5:4370"), address("[2001:db8::5]:4370")]);
                for (observer, observed) in (10..).zip(observed) {
                    node.relays.push(name(observer));
                    node.observe(&name(observer), address(observed));
                }
                node.handle(Input::Relayed { peer: name(peer), rtt: RTT }, now);
            }
            Self { now, nodes, in_flight: VecDeque::new(), dials: Vec::new() }
        }

        fn run(&mut self, time: Duration) {
            let (start, end) = (self.now, self.now + time);
            loop {
                for (at, node) in self.nodes.iter_mut().enumerate() {
                    while let Some(output) = node.poll_output() {
                        let peer = name(at as u8 + 1);
                        let input = match output {
                            Output::SendCandidates { is_hard_nat, addresses, .. } => {
                                Input::Candidates { peer, is_hard_nat, addresses }
                            }
                            Output::SendSync { .. } => Input::Sync { peer },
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
                    self.nodes[to].handle(input, self.now);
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
            node.handle(Input::Direct { peer: name(peer) }, pair.now);
            assert_eq!((node.counts(), node.poll_timeout()), ((1, 0), None));
        }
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
        pair.run(Duration::from_secs(3 * 3600));
        let starts: Vec<_> = pair.dials.iter().filter(|(_, node, _)| *node == 0).map(|(at, ..)| at.as_secs()).collect();
        assert_eq!(starts[..5], [0, 63, 366, 2169, 3972]);
        assert_eq!(pair.dials.len(), 2 * starts.len(), "both dial each time");
        assert_eq!(pair.nodes[0].counts(), (0, starts.len() as u64));
    }

    #[test]
    fn nodes_do_not_dial_through_a_hard_nat() {
        let hard: &[&str] = &["203.0.113.1:5000", "203.0.113.1:5001"];
        let easy: &[&str] = &["198.51.100.1:6000", "198.51.100.1:6000"];
        for observed in [[hard, easy], [easy, hard], [hard, hard]] {
            let mut pair = Pair::new(observed);
            pair.run(Duration::from_secs(4 * 3600));
            assert_eq!(pair.dials, []);
        }
    }

    #[test]
    fn both_nodes_know_why_the_connection_stays_relayed() {
        use RelayReason::*;
        let reasons = |second: &[&str], change: fn(&mut [HolePunching; 2])| {
            let mut pair = Pair::new([&["203.0.113.1:5000"], second]);
            change(&mut pair.nodes);
            assert_eq!(pair.nodes[0].reason(&name(2)), Pending);
            pair.run(Duration::from_secs(10));
            ([pair.nodes[0].reason(&name(2)), pair.nodes[1].reason(&name(1))], pair.dials.len())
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
            node.handle(Input::AddressChanged { peer: name(3), address: address(text), rtt: RTT }, now);
            node.poll_output().is_some()
        };
        assert!(!is_dialled("192.168.1.1:80", now));
        assert!(is_dialled("198.51.100.1:1", now));
        assert!(!is_dialled("198.51.100.1:2", now + QUIET_TIME / 2));
        assert!(is_dialled("198.51.100.1:2", now + QUIET_TIME));
    }

    /// A hostile peer repeats all frames. It can neither choose private addresses nor cause more attempts.
    #[test]
    fn peer_cannot_direct_traffic_at_others() {
        let start = Instant::now();
        let mut node = HolePunching::new(name(200), true);
        node.set_relays(vec![name(250)]);
        node.observe(&name(250), address("203.0.113.1:5000"));
        let mut dials = Vec::new();
        for step in 0..10_000 {
            let now = start + step * Duration::from_millis(10);
            node.handle_timeout(now);
            for peer in 1..100 {
                let peer = name(peer);
                let addresses = (1..20).map(|port| ([198, 51, 100, 9], port).into());
                let addresses =
                    [address("192.168.1.1:80"), address("127.0.0.1:80")].into_iter().chain(addresses).collect();
                if step % 100 == 0 {
                    node.handle(Input::Disconnected { peer: peer.clone() }, now);
                }
                node.handle(Input::Relayed { peer: peer.clone(), rtt: RTT }, now);
                node.handle(Input::Candidates { peer: peer.clone(), is_hard_nat: false, addresses }, now);
                node.handle(Input::Sync { peer }, now);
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
